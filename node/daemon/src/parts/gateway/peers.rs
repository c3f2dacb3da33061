//! Runs the WireGuard device according to the policy, the node configuration and the redundancy group state,
//! and reports peer status.

use super::Gateway;
use super::secret::{KEY_BYTES_MAX, read_private};
use super::wires::Wires;
use crate::parts::core::NodeCore;
use crate::parts::flowlog::TunnelRecord;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::{GatewayClear, PeerShow, WireGuardShow};
use tidegate_dataplane::time::Now;
use tidegate_gateway::wireguard::{Device, PeerEvent, PeerStatus, public_key};
use tidegate_rules::{PublicKey, SecretKey, WireGuardPeer, WireGuardSettings};
use tidegate_tunnels::wireguard::unix_ms;

/// The group name that the session log uses for WireGuard peers.
const LOG_GROUP: &str = "wireguard";
/// Maximum delay before the end of a tunnel is logged.
const LOG_WITHIN: Duration = Duration::from_secs(1);

/// Applies the WireGuard settings, and serves peers if `holds` says that this node is active for their group.
/// This is cheap if nothing has changed.
pub(super) async fn go_by(
    core: &NodeCore,
    gateway: &Gateway,
    (wanted, holds): (Option<&Arc<WireGuardSettings>>, bool),
    wires: &mut Wires,
) -> Result<(), String> {
    let (wireguard, before) = (gateway.tunnels.wireguard(), gateway.peer_settings.borrow().clone());
    let identity = |it: &WireGuardSettings| (it.public_key, it.port);
    let goes_on = before.as_deref().map(identity) == wanted.map(|it| identity(it));
    if !goes_on && let Some(mut device) = wireguard.stop() {
        device.let_go(gateway.started.reading());
        device.take_events().into_iter().for_each(|event| gateway.logs.tunnel(&record(event)));
        gateway.peer_settings.send_replace(None);
    }
    let Some(wanted) = wanted else { return Ok(()) };
    if !goes_on {
        let key = read_key(core.config.gateway.wireguard_key.as_deref(), &wanted.public_key)?;
        let [inner, outer] = wires.wireguard(core, gateway).await?;
        wireguard.start(key, inner, outer);
        tracing::info!(group = wanted.group.0, port = wanted.port, "WireGuard is listening");
    }
    if !before.is_some_and(|before| Arc::ptr_eq(&before, wanted)) {
        wireguard.change(|device, now| device.go_by(&wanted.peers, now));
        gateway.peer_settings.send_replace(Some(wanted.clone()));
    }
    wireguard.change(|device, now| match (holds, device.serves()) {
        (true, false) => device.take_over(now, unix_ms()),
        (false, true) => device.let_go(now),
        _ => {}
    });
    Ok(())
}

/// Reads the private key and checks that it matches the policy's public key.
fn read_key(file: Option<&Path>, wanted: &PublicKey) -> Result<SecretKey, String> {
    let file = file.ok_or(
        "the policy has a [wireguard] section, but this node has no WireGuard private key; set \
         `wireguard_key` under [gateway] in node.toml to the path of the key file",
    )?;
    let unusable =
        |why: String| format!("cannot use the WireGuard private key file {}: {why}", file.display());
    let text = read_private(file, KEY_BYTES_MAX).map_err(unusable)?;
    let key = String::from_utf8_lossy(&text)
        .trim()
        .parse::<SecretKey>()
        .map_err(|why| unusable(why.to_string()))?;
    match public_key(&key) {
        own if own == *wanted => Ok(key),
        own => Err(format!(
            "the WireGuard private key in {} does not match the policy. It has the public key {own}, but \
             the policy expects {wanted}. Install the matching private key on all nodes",
            file.display()
        )),
    }
}

/// Logs tunnels as they come up and go down, with their peers' addresses. Never returns.
pub(super) async fn log_tunnels(gateway: &Gateway) {
    let wireguard = gateway.tunnels.wireguard();
    let mut changes = wireguard.changes();
    loop {
        // A new tunnel signals a change, but key expiry does not, so also poll.
        let _ = tokio::time::timeout(LOG_WITHIN, changes.changed()).await;
        let events = wireguard.change(|device, _| device.take_events()).unwrap_or_default();
        events.into_iter().for_each(|event| gateway.logs.tunnel(&record(event)));
        tokio::time::sleep(LOG_WITHIN / 100).await;
    }
}

fn prefixes(peer: &WireGuardPeer) -> Vec<String> {
    let is_host = |prefix: &ipnet::IpNet| prefix.prefix_len() == prefix.max_prefix_len();
    peer.allowed.iter().map(|it| if is_host(it) { it.addr().to_string() } else { it.to_string() }).collect()
}

fn record(event: PeerEvent) -> TunnelRecord {
    TunnelRecord {
        user: event.settings.name.to_string(),
        group: LOG_GROUP.to_owned(),
        device: None,
        app: String::new(),
        source: event.source.to_string(),
        addresses: prefixes(&event.settings),
        duration_s: event.duration_ms.map(|ms| ms as f64 / 1e3),
    }
}

fn show(peer: PeerStatus, now: Now) -> PeerShow {
    let [(rx_packets, rx_bytes), (tx_packets, tx_bytes)] = peer.traffic;
    PeerShow {
        name: peer.settings.name.to_string(),
        public_key: peer.settings.public_key.to_string(),
        zone: peer.settings.zone.to_string(),
        allowed: prefixes(&peer.settings),
        endpoint: peer.endpoint.map(|endpoint| endpoint.to_string()),
        connected: peer.handshake.is_some(),
        handshake_s: peer.handshake.map(|at| now.since(at) as f64 / 1e3),
        rx_packets,
        rx_bytes,
        tx_packets,
        tx_bytes,
    }
}

impl Gateway {
    /// Returns the status of all peers, sorted by name.
    pub(super) fn peers(&self) -> Vec<PeerShow> {
        // Format the strings after releasing the device, so that packets are not delayed.
        let all = self.tunnels.wireguard().look(|device, now| (device.peers().collect::<Vec<_>>(), now));
        let (mut peers, now) = all.unwrap_or_default();
        peers.sort_by(|a, b| a.settings.name.cmp(&b.settings.name));
        peers.into_iter().map(|peer| show(peer, now)).collect()
    }

    /// Returns the WireGuard status. `addresses` are the addresses at which peers reach the gateway.
    pub(super) fn show_wireguard(
        &self,
        settings: &WireGuardSettings,
        addresses: Vec<String>,
    ) -> WireGuardShow {
        let numbers = self.tunnels.wireguard().look(|device, _| (device.connected(), device.handshakes()));
        let (connected, handshakes) = numbers.unwrap_or_default();
        WireGuardShow {
            addresses,
            public_key: settings.public_key.to_string(),
            peers: settings.peers.len() as u64,
            connected: connected as u64,
            calls: handshakes.calls,
            calls_answered: handshakes.calls_answered,
            responses: handshakes.responses,
            cookies: handshakes.cookies,
        }
    }

    /// Closes the tunnels of the selected peers and forgets their last known endpoints. Returns the number of
    /// tunnels that were up.
    pub(super) fn clear_peers(&self, wanted: &GatewayClear) -> u64 {
        let is_meant = |peer: &WireGuardPeer| wanted.all || wanted.peer.as_deref() == Some(&*peer.name);
        self.tunnels.wireguard().change(|device: &mut Device, now| device.clear(is_meant, now)).unwrap_or(0)
            as u64
    }
}
