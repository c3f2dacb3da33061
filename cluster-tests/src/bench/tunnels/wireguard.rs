//! WireGuard throughput and server CPU time. A `wireguard-go` client connects either to Tidegate's gateway or
//! to another `wireguard-go` on a node with kernel forwarding.

use std::net::SocketAddr;

use super::super::report::BenchRow;
use super::super::{BenchResult, BenchScale};
use super::testbed::{TunnelTestbed, wait_until};
use super::{server_cpu, throughput};
use crate::LabError;
use crate::lab::{
    DEFAULT_POLICY, Forwarder, GatewayCredentials, Lab, LabSpec, PeerKeys, VIRTUAL_GROUP_TOML,
    WIREGUARD_ENDPOINT, WireGuardGo,
};
use crate::sys::StopFlag;

pub const NAME: &str = "wireguard";
const BASELINE_NAME: &str = "wireguard-go";
/// The client's address inside the tunnel.
const CLIENT_TUNNEL_ADDRESS: &str = "10.98.0.1/32";

/// Measures both gateways alternately.
pub fn run(scale: &BenchScale, stop: &StopFlag, progress: &mut dyn FnMut(&str)) -> BenchResult {
    progress(&format!("{NAME}: connecting one peer of WireGuard each"));
    let keys = PeerKeys::new()?;
    let mut testbeds: [TunnelTestbed; 2] =
        [start_tidegate_gateway(&keys, stop)?, start_wireguard_go_gateway(&keys, stop)?];
    let labels: (&str, &str) = ("WireGuard", BASELINE_NAME);
    let mut rows: Vec<BenchRow> = throughput::run(&mut testbeds, labels, scale, stop, progress)?;
    rows.extend(server_cpu::run(&testbeds, labels, scale, stop, progress)?);
    Ok(rows)
}

fn start_tidegate_gateway(client: &PeerKeys, stop: &StopFlag) -> Result<TunnelTestbed, LabError> {
    let name = format!("b{}-wg", std::process::id());
    let credentials = GatewayCredentials::new(&name)?;
    let policy = format!(
        "{DEFAULT_POLICY}{VIRTUAL_GROUP_TOML}{}{}",
        credentials.wireguard_policy(),
        client.peer_toml("bench", CLIENT_TUNNEL_ADDRESS)
    );
    let spec = LabSpec {
        policy: Some(policy),
        extra_node_config: credentials.wireguard_node_config(),
        ..LabSpec::new(name)
    };
    let mut lab = Lab::up(spec, stop, |_| ())?;
    wait_until("the gateway serves peers", stop, || Ok(lab.get("/v1/gateway")?["serves"] == true))?;
    let (server_process, wireguard_go) =
        (lab.daemon()?.process(), vec![start_client(&lab, &credentials, client, WIREGUARD_ENDPOINT)?]);
    Ok(TunnelTestbed { programs: Vec::new(), wireguard_go, _credentials: credentials, server_process, lab })
}

fn start_wireguard_go_gateway(client: &PeerKeys, stop: &StopFlag) -> Result<TunnelTestbed, LabError> {
    let name = format!("b{}-wggo", std::process::id());
    let credentials = GatewayCredentials::new(&name)?;
    let lab = Lab::up(LabSpec { forwarder: Forwarder::Kernel, ..LabSpec::new(name) }, stop, |_| ())?;
    let (key, port) = (credentials.wireguard_keys.private.reveal_base64(), WIREGUARD_ENDPOINT.port());
    let config = format!(
        "[Interface]\nPrivateKey = {key}\nListenPort = {port}\n[Peer]\nPublicKey = {}\nAllowedIPs = {CLIENT_TUNNEL_ADDRESS}\n",
        client.public
    );
    let gateway = WireGuardGo::start(&lab.node(), &credentials.file_path("."), &config)?;
    let server_process = gateway
        .process()
        .ok_or_else(|| LabError::CheckFailed(format!("{BASELINE_NAME} has ended at once")))?;
    let address = lab
        .plan()
        .gateways
        .outside
        .ipv4
        .parse()
        .map_err(|_| LabError::CheckFailed("the node has no address".into()))?;
    let wireguard_go =
        vec![gateway, start_client(&lab, &credentials, client, SocketAddr::new(address, port))?];
    Ok(TunnelTestbed { programs: Vec::new(), wireguard_go, _credentials: credentials, server_process, lab })
}

fn start_client(
    lab: &Lab,
    credentials: &GatewayCredentials,
    keys: &PeerKeys,
    gateway: SocketAddr,
) -> Result<WireGuardGo, LabError> {
    let config = format!(
        "[Interface]\nPrivateKey = {}\nAddress = {CLIENT_TUNNEL_ADDRESS}\n[Peer]\nPublicKey = {}\nEndpoint = {gateway}\nAllowedIPs = {}/32\n",
        keys.private.reveal_base64(),
        credentials.wireguard_keys.public,
        lab.plan().server.ipv4
    );
    WireGuardGo::start(&lab.client(), &credentials.file_path("."), &config)
}
