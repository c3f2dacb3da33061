//! Runs the WireGuard device according to the policy, the node configuration and the redundancy group state,
//! and reports peer status.

use super::Gateway;
use super::ports::GatewayPorts;
use super::private_key::read_matching_key;
use crate::core::NodeCore;
use crate::telemetry::flowlog::TunnelRecord;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::{GatewayClearRequest, WireGuardPeerStatus, WireGuardStatus};
use tidegate_dataplane::time::Now;
use tidegate_gateway::wireguard::{Device, PeerEvent, PeerStatus};
use tidegate_rules::{PublicKey, SecretKey, WireGuardPeer, WireGuardSettings};
use tidegate_util::unix_ms;

/// The group name that the session log uses for WireGuard peers.
const WIREGUARD_LOG_GROUP_NAME: &str = "wireguard";
/// Maximum delay before the end of a tunnel is logged.
const TUNNEL_LOG_DELAY_MAX: Duration = Duration::from_secs(1);

/// Applies the WireGuard settings, and serves peers if `is_active` says that this node is active for their group.
/// This is cheap if nothing has changed.
///
/// If a new key or port cannot be used, the running device keeps its key and its tunnels. That device still
/// follows the policy's peers and the group state, so that a removed peer loses access.
pub(super) async fn apply_wireguard_settings(
    core: &NodeCore,
    gateway: &Gateway,
    desired: Option<&Arc<WireGuardSettings>>,
    is_active: bool,
    ports: &mut GatewayPorts,
) -> Result<(), String> {
    let Some(desired) = desired else {
        stop_device(gateway);
        return Ok(());
    };
    let running: Option<(PublicKey, u16)> =
        gateway.wireguard_settings.borrow().as_ref().map(|it| (it.public_key, it.port));
    if running != Some((desired.public_key, desired.port))
        && let Err(error) = replace_device(core, gateway, desired, ports).await
    {
        let Some((public_key, port)) = running else { return Err(error) };
        let fallback: Arc<WireGuardSettings> =
            Arc::new(WireGuardSettings { public_key, port, ..WireGuardSettings::clone(desired) });
        // Reuse equal settings, so that the peers are not reloaded on every retry.
        let current: Option<Arc<WireGuardSettings>> = gateway.wireguard_settings.borrow().clone();
        configure_device(gateway, &current.filter(|it| *it == fallback).unwrap_or(fallback), is_active);
        return Err(format!("{error}. Until then, this node keeps using the previous key, {public_key}"));
    }
    configure_device(gateway, desired, is_active);
    Ok(())
}

/// Starts a device with the key for `desired`. Stops the running device only once nothing can fail any more.
async fn replace_device(
    core: &NodeCore,
    gateway: &Gateway,
    desired: &WireGuardSettings,
    ports: &mut GatewayPorts,
) -> Result<(), String> {
    let key: SecretKey = read_matching_key(core, &desired.public_key)?;
    let [inner, outer] = ports.ensure_wireguard_ports(core, gateway).await?;
    stop_device(gateway);
    gateway.tunnels.wireguard().start_device(key, inner, outer);
    tracing::info!(group = desired.redundancy_group.0, port = desired.port, "WireGuard is listening");
    Ok(())
}

/// Stops the device, if there is one, and logs the end of its tunnels.
fn stop_device(gateway: &Gateway) {
    let Some(mut device) = gateway.tunnels.wireguard().stop_device() else { return };
    device.deactivate(gateway.clock.now());
    device
        .take_events()
        .into_iter()
        .for_each(|event| gateway.flow_logs.log_tunnel(&tunnel_log_record(event)));
    gateway.wireguard_settings.send_replace(None);
}

/// Gives the device the peers of `settings`, and activates or deactivates it.
fn configure_device(gateway: &Gateway, settings: &Arc<WireGuardSettings>, is_active: bool) {
    let before: Option<Arc<WireGuardSettings>> = gateway.wireguard_settings.borrow().clone();
    if !before.is_some_and(|before| Arc::ptr_eq(&before, settings)) {
        gateway.tunnels.wireguard().with_device_mut(|device, now| device.set_peers(&settings.peers, now));
        gateway.wireguard_settings.send_replace(Some(settings.clone()));
    }
    gateway.tunnels.wireguard().with_device_mut(|device, now| match (is_active, device.is_active()) {
        (true, false) => device.activate(now, unix_ms()),
        (false, true) => device.deactivate(now),
        _ => {}
    });
}

/// Logs tunnels as they come up and go down, with their peers' addresses. Never returns.
pub(super) async fn log_wireguard_tunnel_events(gateway: &Gateway) {
    let wireguard = gateway.tunnels.wireguard();
    let mut changes = wireguard.subscribe_replicated_state_changes();
    loop {
        // A new tunnel signals a change, but key expiry does not, so also poll.
        let _ = tokio::time::timeout(TUNNEL_LOG_DELAY_MAX, changes.changed()).await;
        let events = wireguard.with_device_mut(|device, _| device.take_events()).unwrap_or_default();
        events.into_iter().for_each(|event| gateway.flow_logs.log_tunnel(&tunnel_log_record(event)));
        tokio::time::sleep(TUNNEL_LOG_DELAY_MAX / 100).await;
    }
}

fn format_allowed_prefixes(peer: &WireGuardPeer) -> Vec<String> {
    let is_host = |prefix: &ipnet::IpNet| prefix.prefix_len() == prefix.max_prefix_len();
    peer.allowed_ips
        .iter()
        .map(|it| if is_host(it) { it.addr().to_string() } else { it.to_string() })
        .collect()
}

fn tunnel_log_record(event: PeerEvent) -> TunnelRecord {
    TunnelRecord {
        user: event.peer_settings.name.to_string(),
        auth_group: WIREGUARD_LOG_GROUP_NAME.to_owned(),
        device: None,
        app: String::new(),
        outer_address: event.peer_address.to_string(),
        inner_addresses: format_allowed_prefixes(&event.peer_settings),
        duration_s: event.tunnel_lifetime_ms_if_closed.map(|ms| ms as f64 / 1e3),
    }
}

fn peer_status(peer: PeerStatus, now: Now) -> WireGuardPeerStatus {
    let [(rx_packets, rx_bytes), (tx_packets, tx_bytes)] = peer.rx_tx_packets_and_bytes;
    WireGuardPeerStatus {
        name: peer.settings.name.to_string(),
        public_key: peer.settings.public_key.to_string(),
        zone: peer.settings.zone.to_string(),
        allowed_ips: format_allowed_prefixes(&peer.settings),
        endpoint: peer.endpoint.map(|endpoint| endpoint.to_string()),
        connected: peer.is_connected,
        handshake_age_s: peer.latest_handshake.map(|at| now.ms_since(at) as f64 / 1e3),
        rx_packets,
        rx_bytes,
        tx_packets,
        tx_bytes,
    }
}

impl Gateway {
    /// Returns the status of all peers, sorted by name.
    pub(super) fn peer_statuses(&self) -> Vec<WireGuardPeerStatus> {
        // Format the strings after releasing the device, so that packets are not delayed.
        let snapshot = self
            .tunnels
            .wireguard()
            .with_device(|device, now| (device.peer_statuses().collect::<Vec<_>>(), now));
        let (mut peers, now) = snapshot.unwrap_or_default();
        peers.sort_by(|a, b| a.settings.name.cmp(&b.settings.name));
        peers.into_iter().map(|peer| peer_status(peer, now)).collect()
    }

    /// Returns the WireGuard status. `addresses` are the addresses at which peers reach the gateway.
    pub(super) fn wireguard_status(
        &self,
        settings: &WireGuardSettings,
        addresses: Vec<String>,
    ) -> WireGuardStatus {
        let counts = self
            .tunnels
            .wireguard()
            .with_device(|device, _| (device.connected_peer_count(), device.handshake_counts()));
        let (connected, handshakes) = counts.unwrap_or_default();
        WireGuardStatus {
            listen_addresses: addresses,
            public_key: settings.public_key.to_string(),
            peers: settings.peers.len() as u64,
            connected_peers: connected as u64,
            initiations_sent: handshakes.initiations_sent,
            initiations_answered: handshakes.valid_responses_received,
            handshake_responses_sent: handshakes.responses_sent,
            cookie_replies_sent: handshakes.cookie_replies_sent,
            clock_lead_s: self.wireguard_clock_lead_s(),
        }
    }

    /// Closes the tunnels of the selected peers and forgets their last known endpoints. Returns the number of
    /// tunnels that were up.
    pub(super) fn disconnect_peers(&self, request: &GatewayClearRequest) -> u64 {
        let is_selected =
            |peer: &WireGuardPeer| request.all || request.wireguard_peer.as_deref() == Some(&*peer.name);
        self.tunnels
            .wireguard()
            .with_device_mut(|device: &mut Device, now| device.disconnect_peers(is_selected, now))
            .unwrap_or(0) as u64
    }
}
