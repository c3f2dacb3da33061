//! The VPN gateway on this node. Apps reach the network through it, and keep their connections when the
//! active node fails (B1 to B9).
//!
//! | Module | Contents |
//! |---|---|
//! | `reconcile` | Starts and stops the gateway according to policy and group state, and expires federations |
//! | `authentication`, `credentials`, `certificates`, `radius` | Client authentication |
//! | `peers`, `endpoints` | WireGuard, and endpoint resolution for the handshakes that it initiates |
//! | `ports`, `routes` | Packet channels to the workers, and routes to clients and peers |
//! | `unreachable` | Kernel routes that keep the node's own packets for tunnels from leaving unencrypted |
//! | `node_device`, `node_access` | The TUN device for the node's own traffic, and the services that peers may reach |
//! | `private_key` | The WireGuard key file, and the public keys that this node can serve |
//! | `replication` | Replication of federations and peers between nodes |
//! | `secret` | The secret that the gateways of all nodes share |
//! | `counters`, `report` | Counters and status output |
//!
//! A federation is a VPN login that several apps share, each with its own tunnel. The per-packet code is in
//! the `tidegate-tunnels` crate.

mod authentication;
mod certificates;
mod counters;
mod credentials;
mod endpoints;
mod node_access;
mod node_device;
mod peers;
mod ports;
mod private_key;
mod radius;
mod reconcile;
mod replication;
pub(crate) mod report;
mod routes;
pub(crate) mod saved_peers;
mod secret;
mod unreachable;

pub(crate) use reconcile::run_gateway;
pub(crate) use routes::tunnel_routes;

use crate::telemetry::flowlog::{FlowLogs, TunnelRecord};
use arc_swap::ArcSwapOption;
use authentication::Authenticators;
use certificates::CertificateGroups;
use counters::GatewayCounters;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, Weak};
use std::time::Instant;
use tidegate_dataplane::time::UptimeClock;
use tidegate_gateway::federation::TunnelId;
use tidegate_gateway::federations::FederationTable;
use tidegate_gateway::gauge::PeakGauge;
use tidegate_rules::{GatewaySettings, WireGuardSettings};
use tidegate_tunnels::VpnTunnelRegistry;
use tidegate_util::lock;
use tokio::runtime::Handle;
use tokio::sync::watch;

/// The tunnel gateway's current settings.
struct ActiveSettings {
    policy_settings: Arc<GatewaySettings>,
    certificate_auth_groups: CertificateGroups,
    /// The RADIUS shared secret, or the reason why it is unavailable.
    radius_secret: Result<Vec<u8>, String>,
    /// An error message for each CA for client certificates that cannot be used.
    ca_errors: Vec<String>,
}

/// The gateway state, shared by its tasks and the API handlers.
pub(crate) struct Gateway {
    self_weak: Weak<Gateway>,
    clock: UptimeClock,
    /// The runtime for tunnel encryption, separate from the control plane's threads.
    runtime: Handle,
    settings: ArcSwapOption<ActiveSettings>,
    /// The WireGuard device's settings, or `None` if there is no device.
    wireguard_settings: watch::Sender<Option<Arc<WireGuardSettings>>>,
    federations: Mutex<FederationTable>,
    tunnels: Arc<VpnTunnelRegistry>,
    authenticators: Authenticators,
    counters: GatewayCounters,
    flow_logs: Arc<FlowLogs>,
    /// The start time and log record of each tunnel that has been logged as up.
    logged_tunnels: Mutex<BTreeMap<TunnelId, (Instant, TunnelRecord)>>,
    /// Count of the tunnels that are still being established (B4).
    tunnels_being_established: Mutex<PeakGauge>,
    /// Incremented to signal changes to federations (shared logins) that must be replicated.
    federation_change_signal: watch::Sender<u64>,
    /// The reason why a gateway that the policy configures is not running.
    startup_error: Mutex<Option<String>>,
    /// Why the kernel's routes or the TUN device for tunnel prefixes could not be set up.
    kernel_route_error: Mutex<Option<String>>,
}

impl Gateway {
    /// Creates an idle gateway.
    pub(crate) fn new(
        clock: UptimeClock,
        workers: u16,
        runtime: Handle,
        flow_logs: Arc<FlowLogs>,
    ) -> Arc<Gateway> {
        Arc::new_cyclic(|self_weak| Gateway {
            self_weak: self_weak.clone(),
            clock,
            runtime,
            settings: ArcSwapOption::empty(),
            wireguard_settings: watch::Sender::default(),
            federations: Mutex::default(),
            tunnels: VpnTunnelRegistry::new(clock, workers),
            authenticators: Authenticators::default(),
            counters: GatewayCounters::default(),
            flow_logs,
            logged_tunnels: Mutex::default(),
            tunnels_being_established: Mutex::default(),
            federation_change_signal: watch::Sender::default(),
            startup_error: Mutex::default(),
            kernel_route_error: Mutex::default(),
        })
    }

    /// Returns true if a gateway that the policy configures is not running.
    pub(crate) fn has_startup_error(&self) -> bool {
        lock(&self.startup_error).is_some()
    }

    /// Returns why a packet for `address` cannot enter a WireGuard tunnel, or `None` if it may be able to.
    pub(crate) fn missing_tunnel_reason(
        &self,
        settings: &WireGuardSettings,
        address: IpAddr,
    ) -> Option<String> {
        match self.tunnels.wireguard().with_device(|device, _| device.has_ever_connected(address))? {
            Some(true) => None,
            Some(false) => Some(format!(
                "the WireGuard peer for {address} has never connected and has no `endpoint`, so the gateway \
                 cannot reach it"
            )),
            None => {
                let is_in_pool: bool = settings.peer_address_pool.iter().any(|pool| pool.contains(&address));
                is_in_pool.then(|| format!("no WireGuard peer has the address {address}"))
            }
        }
    }

    /// Returns true if the RADIUS secret is needed but could not be read. The caller retries, because the
    /// file may be fixed at any time.
    fn is_radius_secret_missing(&self) -> bool {
        let settings = self.settings.load();
        settings.as_ref().is_some_and(|it| !it.policy_settings.radius.is_empty() && it.radius_secret.is_err())
    }

    fn weak_ref(&self) -> Weak<Gateway> {
        self.self_weak.clone()
    }

    /// Wakes the tasks that replicate changes to federations (shared logins) to other nodes.
    fn wake_federation_replication(&self) {
        self.federation_change_signal.send_modify(|federation_changes| *federation_changes += 1);
    }

    /// Counts a tunnel as being established until the returned guard is dropped.
    fn track_pending_tunnel(self: &Arc<Self>) -> PendingTunnelGuard {
        lock(&self.tunnels_being_established).increment();
        PendingTunnelGuard(self.clone())
    }
}

struct PendingTunnelGuard(Arc<Gateway>);

impl Drop for PendingTunnelGuard {
    fn drop(&mut self) {
        lock(&self.0.tunnels_being_established).decrement();
    }
}
