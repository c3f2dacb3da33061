//! The features that `--soak` adds to the pair: a backup uplink, a WireGuard peer, a virtual service and a limit.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use super::traffic::ChaosTraffic;
use crate::LabError;
use crate::lab::{GatewayCredentials, Lab, PeerKeys, VpnClientHost, WIREGUARD_ENDPOINT, WireGuardGo};
use crate::sys::deadline::{Deadline, check_failed};
use crate::sys::{StopFlag, run_in};
use crate::traffic::{TcpEcho, check_echo, connect};

const POLICY_TOML: &str = include_str!("soak.toml");
const REMOTE_ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 1);
const PEER_ADDRESS: &str = "10.98.0.1/32";
const SERVICE_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 81, 2, 254);
const SERVICE_PORT: u16 = 7_100;
const SERVICE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct SoakFeatures {
    pub(super) credentials: GatewayCredentials,
    peer_keys: PeerKeys,
    peer: Option<(WireGuardGo, VpnClientHost)>,
    services: Vec<TcpEcho>,
}

impl SoakFeatures {
    pub(super) fn new(lab_name: &str) -> Result<SoakFeatures, LabError> {
        let (credentials, peer_keys) = (GatewayCredentials::new(lab_name)?, PeerKeys::new()?);
        Ok(SoakFeatures { credentials, peer_keys, peer: None, services: Vec::new() })
    }

    /// Prepares the network and the nodes, and applies `policy` with the features. Returns that policy.
    pub(super) fn install(&mut self, lab: &Lab, policy: &str, stop: &StopFlag) -> Result<String, LabError> {
        lab.wire_second_uplink(stop)?;
        lab.client().ip(&format!("address add {REMOTE_ADDRESS} dev lo"))?;
        lab.client().set_sysctl("net/ipv4/conf/all/arp_announce", "2")?;
        lab.restart_with_second_uplink("outside", stop)?;
        for node in [1, 2].map(|number| lab.member(number).netns()) {
            self.services.push(TcpEcho::start(&node, (Ipv4Addr::UNSPECIFIED, SERVICE_PORT).into())?);
        }
        let policy: String = policy
            .replace("addresses = {", "addresses = { wan2 = \"10.82.1.254\",")
            .replace("name = \"inside\"\n", "name = \"inside\"\nlimit = \"hosts\"\n")
            + POLICY_TOML
            + &self.credentials.wireguard_policy()
            + &self.peer_keys.peer_toml("laptop", PEER_ADDRESS);
        let file: String = lab.member(1).write_file("soak.toml", &policy)?.display().to_string();
        Deadline::new(stop).poll_until_ok("policy apply", || {
            lab.member(1)
                .tidegate(&["policy", "apply", &file, "--yes"])
                .map(|it| (!it.success).then_some(it.stderr))
        })?;
        set_primary_uplink(lab, true, stop)?;
        Ok(policy)
    }

    /// Adds connections through the tunnel, and some that start on the backup uplink and must stay there.
    pub(super) fn start_traffic(
        &mut self,
        lab: &Lab,
        traffic: &mut ChaosTraffic,
        stop: &StopFlag,
    ) -> Result<(), LabError> {
        let host: VpnClientHost = lab.add_vpn_client_host("laptop", 120)?;
        let config: String = format!(
            "[Interface]\nPrivateKey = {}\nAddress = {PEER_ADDRESS}\n\
             [Peer]\nPublicKey = {}\nEndpoint = {WIREGUARD_ENDPOINT}\nAllowedIPs = 10.81.2.0/24\n",
            self.peer_keys.private.reveal_base64(),
            self.credentials.wireguard_keys.public
        );
        let tunnel = WireGuardGo::start(host.netns(), &self.credentials.file_path("."), &config)?;
        traffic.add_path(
            "WireGuard",
            host.netns(),
            &lab.server(),
            SocketAddr::from(([10, 81, 2, 10], 7_003)),
        )?;
        self.peer = Some((tunnel, host));
        set_primary_uplink(lab, false, stop)?;
        traffic.add_path("backup uplink", &lab.server(), &lab.client(), (REMOTE_ADDRESS, 7_004).into())?;
        set_primary_uplink(lab, true, stop)
    }
}

pub(super) fn wait_for_virtual_service(lab: &Lab, stop: &StopFlag) -> Result<(), LabError> {
    Deadline::new(stop).poll_until_ok("the virtual service", || {
        let echo = connect(&lab.server(), (SERVICE_ADDRESS, SERVICE_PORT).into(), SERVICE_TIMEOUT)
            .and_then(|mut stream| check_echo(&mut stream, b"?", SERVICE_TIMEOUT));
        Ok(echo.err().map(|error| error.to_string()))
    })
}

/// Makes the primary provider carry or drop the traffic to the Internet, and waits until both nodes have noticed.
pub(super) fn set_primary_uplink(lab: &Lab, is_up: bool, stop: &StopFlag) -> Result<(), LabError> {
    let (verdict, state) = if is_up { ("accept", "up") } else { ("drop", "down") };
    let rules: String = format!(
        "add table ip provider; add chain ip provider input {{ type filter hook input priority 0; }}; \
         flush chain ip provider input; add rule ip provider input iifname eth0 ip daddr {REMOTE_ADDRESS} {verdict}"
    );
    let output = run_in(Some(&lab.client()), "nft", &[&rules])?;
    output.success.then_some(()).ok_or_else(|| check_failed(output.stderr))?;
    [1, 2].into_iter().try_for_each(|node| {
        Deadline::new(stop).poll_until_ok("the uplinks", || {
            let uplinks = lab.member(node).status()?["uplinks"].take();
            Ok((uplinks[0]["state"] != state || uplinks[1]["state"] != "up").then(|| uplinks.to_string()))
        })
    })
}
