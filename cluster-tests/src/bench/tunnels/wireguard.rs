//! WireGuard throughput. A `wireguard-go` client connects either to Tidegate's gateway or to another
//! `wireguard-go` on a node with kernel forwarding.

use std::net::SocketAddr;

use super::super::{BenchResult, Scale};
use super::stand::{Stand, until};
use super::{NAME, throughput};
use crate::LabError;
use crate::lab::{
    DEFAULT_POLICY, Forwarder, GatewayKit, Lab, LabSpec, PeerKeys, StockWireGuard, VIRTUAL_GROUP,
    WIREGUARD_AT,
};
use crate::sys::Stop;

const PEER: &str = "wireguard-go";
/// The client's address inside the tunnel.
const CLIENT: &str = "10.98.0.1/32";

/// Measures both gateways alternately.
pub(super) fn run(scale: &Scale, stop: &Stop, progress: &mut dyn FnMut(&str)) -> BenchResult {
    progress(&format!("{NAME}: connecting one peer of WireGuard each"));
    let keys = PeerKeys::new()?;
    throughput::run([ours(&keys, stop)?, theirs(&keys, stop)?], ("WireGuard", PEER), scale, stop, progress)
}

fn ours(client: &PeerKeys, stop: &Stop) -> Result<Stand, LabError> {
    let name = format!("b{}-wg", std::process::id());
    let kit = GatewayKit::new(&name)?;
    let policy =
        format!("{DEFAULT_POLICY}{VIRTUAL_GROUP}{}{}", kit.wireguard_policy(), client.table("bench", CLIENT));
    let spec = LabSpec { policy: Some(policy), node_extra: kit.wireguard_node_extra(), ..LabSpec::new(name) };
    let mut lab = Lab::up(spec, stop, |_| ())?;
    until("the gateway serves peers", stop, || Ok(lab.json(&["gateway", "show"])?["serves"] == true))?;
    let (server, stock) = (lab.daemon()?.process(), vec![connect(&lab, &kit, client, WIREGUARD_AT)?]);
    Ok(Stand { programs: Vec::new(), stock, kit, server, lab })
}

fn theirs(client: &PeerKeys, stop: &Stop) -> Result<Stand, LabError> {
    let name = format!("b{}-wggo", std::process::id());
    let kit = GatewayKit::new(&name)?;
    let lab = Lab::up(LabSpec { forwarder: Forwarder::Kernel, ..LabSpec::new(name) }, stop, |_| ())?;
    let (key, port) = (kit.keys.private.reveal(), WIREGUARD_AT.port());
    let file = format!(
        "[Interface]\nPrivateKey = {key}\nListenPort = {port}\n[Peer]\nPublicKey = {}\nAllowedIPs = {CLIENT}\n",
        client.public
    );
    let gateway = StockWireGuard::start(&lab.node(), &kit.file("."), &file)?;
    let server = gateway.process().ok_or_else(|| LabError::Check(format!("{PEER} has ended at once")))?;
    let address = lab
        .plan()
        .gateways
        .outside
        .ipv4
        .parse()
        .map_err(|_| LabError::Check("the node has no address".into()))?;
    let stock = vec![gateway, connect(&lab, &kit, client, SocketAddr::new(address, port))?];
    Ok(Stand { programs: Vec::new(), stock, kit, server, lab })
}

fn connect(
    lab: &Lab,
    kit: &GatewayKit,
    keys: &PeerKeys,
    gateway: SocketAddr,
) -> Result<StockWireGuard, LabError> {
    let file = format!(
        "[Interface]\nPrivateKey = {}\nAddress = {CLIENT}\n[Peer]\nPublicKey = {}\nEndpoint = {gateway}\nAllowedIPs = {}/32\n",
        keys.private.reveal(),
        kit.keys.public,
        lab.plan().server.ipv4
    );
    StockWireGuard::start(&lab.client(), &kit.file("."), &file)
}
