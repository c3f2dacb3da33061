//! An HA pair with a WireGuard gateway, and `wireguard-go` peers.

use serde_json::Value;
use tidegate_lab::lab::{DEFAULT_POLICY, GatewayKit, Outsider, Routing, StockWireGuard, VIRTUAL_GROUP};
use tidegate_lab::sys::{Netns, run_in};

use super::cluster::cluster;
use super::repl::wait_in_sync;
use super::{TestLab, eventually, prefix, until};

pub const SERVER: &str = "10.81.2.10";
/// `add-peer` arguments that route the server's networks through the tunnel.
pub const TO_SERVER: [&str; 4] = ["--route", "10.81.2.0/24", "--route", "fd81:2::/64"];
/// Policy rule that permits traffic from the server's zone to the peers.
const BACK: &str = r#"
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
    pub kit: GatewayKit,
}

/// A `wireguard-go` peer on its own host.
pub struct Peer {
    pub stock: StockWireGuard,
    /// The peer's address inside the tunnel.
    pub address: String,
    /// JSON output of `add-peer`.
    pub added: Value,
    // Declared last, so that `wireguard-go` stops before its namespace is deleted.
    pub host: Outsider,
}

impl WireGuardLab {
    /// Starts the lab. The zones and rules in `rules` go before the tunnel rules.
    pub fn start(test: &str, rules: &str) -> WireGuardLab {
        let kit = GatewayKit::new(&format!("{}{test}", prefix(std::process::id()))).unwrap();
        let policy = format!("{DEFAULT_POLICY}{VIRTUAL_GROUP}{rules}{BACK}{}", kit.wireguard_policy());
        let lab = cluster(test, 2, true, |spec| {
            (spec.routing, spec.policy, spec.node_extra) =
                (Routing::Virtual, Some(policy), kit.wireguard_node_extra());
        });
        wait_in_sync(&lab);
        let it = WireGuardLab { lab, kit };
        until("peers are served", || it.show(1)["serves"] == true);
        it
    }

    /// Returns the output of `gateway show` on `node`.
    pub fn show(&self, node: u32) -> Value {
        self.lab.at(node).json(&["gateway", "show"]).unwrap_or_default()
    }

    /// Returns the counter `of` from the `wireguard` section of `gateway show`.
    pub fn count(&self, node: u32, of: &str) -> u64 {
        eventually("the gateway answers", || self.show(node)["wireguard"][of].as_u64())
    }

    pub fn dropped(&self, reason: &str) -> u64 {
        let metrics = self.lab.at(self.holder()).metrics().unwrap();
        metrics.sum("tidegate_gateway_dropped_packets_total", &[("reason", reason)]).unwrap() as u64
    }

    /// Returns the peer's entry in `gateway sessions`, or null if there is none.
    pub fn session(&self, node: u32, name: &str) -> Value {
        let all = self.lab.at(node).json(&["gateway", "sessions"]).unwrap_or_default();
        all["peers"]
            .as_array()
            .and_then(|peers| peers.iter().find(|it| it["name"] == name))
            .cloned()
            .unwrap_or_default()
    }

    /// Returns the active node. Node 1 must be running, because it is the one queried.
    pub fn holder(&self) -> u32 {
        eventually("a holder", || self.lab.at(1).held_group(1).ok()?.holder)
    }

    /// Exports the policy, edits it with `change` and applies it. Returns the error output on failure.
    pub fn edit(&self, change: impl FnOnce(String) -> String) -> Result<(), String> {
        let node = self.lab.at(1);
        let file =
            node.file("edited.toml", &change(node.tidegate(&["policy", "export"]).unwrap().stdout)).unwrap();
        let applied = node.tidegate(&["policy", "apply", &file.display().to_string()]).unwrap();
        if applied.success { Ok(()) } else { Err(applied.stderr) }
    }

    /// Runs `gateway add-peer --apply` and returns its output.
    pub fn add_peer(&self, name: &str, arguments: &[&str]) -> Value {
        let added =
            self.lab.at(1).json(&[&["gateway", "add-peer", name, "--apply"], arguments].concat()).unwrap();
        assert!(added["revision"].is_u64(), "{added}");
        added
    }

    /// Adds a peer and starts it on `host`. `change` can edit the peer's configuration file.
    pub fn peer_on(
        &self,
        host: Outsider,
        name: &str,
        arguments: &[&str],
        change: impl FnOnce(&str) -> String,
    ) -> Peer {
        let added = self.add_peer(name, &[&TO_SERVER, arguments].concat());
        let stock = StockWireGuard::start(
            host.netns(),
            &self.kit.file("."),
            &change(added["file"].as_str().unwrap()),
        )
        .unwrap();
        Peer { stock, address: added["addresses"][0].as_str().unwrap().to_owned(), added, host }
    }

    /// Adds a peer on the client's segment, and waits until it can ping the server.
    pub fn peer(&self, name: &str, number: u8) -> Peer {
        let peer = self.peer_on(self.lab.outsider(name, number).unwrap(), name, &[], str::to_owned);
        until("the peer reaches the server", || pings(peer.netns(), &[SERVER]));
        peer
    }
}

impl Peer {
    pub fn netns(&self) -> &Netns {
        self.host.netns()
    }
}

/// Returns true if a single ping gets a reply.
pub fn pings(from: &Netns, arguments: &[&str]) -> bool {
    run_in(Some(from), "ping", &[&["-c", "1", "-W", "1"], arguments].concat()).unwrap().success
}
