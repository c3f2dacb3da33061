//! An HA pair with a WireGuard gateway, and `wireguard-go` peers.

use serde_json::Value;
use tidegate_lab::lab::{
    DEFAULT_POLICY, GatewayCredentials, Routing, VIRTUAL_GROUP_TOML, VpnClientHost, WireGuardGo,
};
use tidegate_lab::sys::{Netns, run_in};

use super::cluster::start_cluster;
use super::replication::wait_in_sync;
use super::{TestLab, lab_name_prefix, wait_for, wait_until};

pub const SERVER_IP: &str = "10.81.2.10";
/// `add-peer` arguments that route the server's networks through the tunnel.
pub const SERVER_ROUTE_ARGS: [&str; 4] = ["--route", "10.81.2.0/24", "--route", "fd81:2::/64"];
/// Policy rule that permits traffic from the server's zone to the peers.
const TO_PEERS_RULE: &str = r#"
[[rule]]
name = "to-peers"
from = "inside"
to = "tunnel"
source = "any"
destination = "any"
application = "any"
action = "permit"
"#;

/// Two nodes and a witness, with WireGuard configured.
pub struct WireGuardLab {
    pub lab: TestLab,
    pub credentials: GatewayCredentials,
}

/// A `wireguard-go` peer on its own host.
pub struct WireGuardPeer {
    pub wireguard_go: WireGuardGo,
    /// The peer's address inside the tunnel.
    pub address: String,
    /// JSON output of `add-peer`.
    pub add_peer_output: Value,
    // Declared last, so that `wireguard-go` stops before its namespace is deleted.
    pub host: VpnClientHost,
}

impl WireGuardLab {
    /// Starts the lab. The zones and rules in `rules` go before the tunnel rules.
    pub fn start(test_name: &str, rules: &str) -> WireGuardLab {
        let credentials =
            GatewayCredentials::new(&format!("{}{test_name}", lab_name_prefix(std::process::id()))).unwrap();
        let policy = format!(
            "{DEFAULT_POLICY}{VIRTUAL_GROUP_TOML}{rules}{TO_PEERS_RULE}{}",
            credentials.wireguard_policy()
        );
        let lab = start_cluster(test_name, 2, true, |spec| {
            (spec.routing, spec.policy, spec.extra_node_config) =
                (Routing::Virtual, Some(policy), credentials.wireguard_node_config());
        });
        wait_in_sync(&lab);
        let gateway = WireGuardLab { lab, credentials };
        wait_until("peers are served", || gateway.gateway_status(1)["serves"] == true);
        gateway
    }

    /// Returns the output of `gateway show` on `node`.
    pub fn gateway_status(&self, node: u32) -> Value {
        self.lab.member(node).get("/v1/gateway").unwrap_or_default()
    }

    /// Returns the counter `name` from the `wireguard` section of `gateway show`.
    pub fn counter(&self, node: u32, name: &str) -> u64 {
        wait_for("the gateway answers", || self.gateway_status(node)["wireguard"][name].as_u64())
    }

    pub fn drop_count(&self, reason: &str) -> u64 {
        let metrics = self.lab.member(self.active_node()).metrics().unwrap();
        metrics.sum("tidegate_gateway_dropped_packets_total", &[("reason", reason)]).unwrap() as u64
    }

    /// Returns the peer's entry in `gateway sessions`, or null if there is none.
    pub fn peer_session(&self, node: u32, name: &str) -> Value {
        let sessions = self.lab.member(node).get("/v1/gateway/sessions").unwrap_or_default();
        sessions["peers"]
            .as_array()
            .and_then(|peers| peers.iter().find(|peer| peer["name"] == name))
            .cloned()
            .unwrap_or_default()
    }

    /// Returns the active node. Node 1 must be running, because it is the one queried.
    pub fn active_node(&self) -> u32 {
        wait_for("a holder", || self.lab.member(1).group_view(1).ok()?.active_node)
    }

    /// Exports the policy, edits it with `change` and applies it. Returns the error output on failure.
    pub fn edit_policy(&self, change: impl FnOnce(String) -> String) -> Result<(), String> {
        let node = self.lab.member(1);
        let file = node
            .write_file("edited.toml", &change(node.tidegate(&["policy", "export"]).unwrap().stdout))
            .unwrap();
        let applied = node.tidegate(&["policy", "apply", &file.display().to_string()]).unwrap();
        if applied.success { Ok(()) } else { Err(applied.stderr) }
    }

    /// Runs `gateway add-peer --apply` and returns its output.
    pub fn add_peer(&self, name: &str, arguments: &[&str]) -> Value {
        let add_peer_output = self
            .lab
            .member(1)
            .json(&[&["gateway", "add-peer", name, "--apply"], arguments].concat())
            .unwrap();
        assert!(add_peer_output["revision"].is_u64(), "{add_peer_output}");
        add_peer_output
    }

    /// Adds a peer and starts it on `host`. `change` can edit the peer's configuration file.
    pub fn start_peer_on(
        &self,
        host: VpnClientHost,
        name: &str,
        arguments: &[&str],
        change: impl FnOnce(&str) -> String,
    ) -> WireGuardPeer {
        let add_peer_output = self.add_peer(name, &[&SERVER_ROUTE_ARGS, arguments].concat());
        let wireguard_go = WireGuardGo::start(
            host.netns(),
            &self.credentials.file_path("."),
            &change(add_peer_output["file"].as_str().unwrap()),
        )
        .unwrap();
        WireGuardPeer {
            wireguard_go,
            address: add_peer_output["addresses"][0].as_str().unwrap().to_owned(),
            add_peer_output,
            host,
        }
    }

    /// Adds a peer on the client's segment, and waits until it can ping the server.
    pub fn connect_peer(&self, name: &str, host_number: u8) -> WireGuardPeer {
        let peer = self.start_peer_on(
            self.lab.add_vpn_client_host(name, host_number).unwrap(),
            name,
            &[],
            str::to_owned,
        );
        wait_until("the peer reaches the server", || ping_once(peer.netns(), &[SERVER_IP]));
        peer
    }
}

impl WireGuardPeer {
    pub fn netns(&self) -> &Netns {
        self.host.netns()
    }
}

/// Returns true if a single ping gets a reply.
pub fn ping_once(netns: &Netns, arguments: &[&str]) -> bool {
    run_in(Some(netns), "ping", &[&["-c", "1", "-W", "1"], arguments].concat()).unwrap().success
}
