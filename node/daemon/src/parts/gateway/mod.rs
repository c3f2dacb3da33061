//! The VPN gateway on this node. Apps reach the network through it, and keep their connections when the
//! active node fails (B1 to B9).
//!
//! | Module | Contents |
//! |---|---|
//! | `follow` | Starts and stops the gateway according to policy and group state, and expires federations (shared logins) |
//! | `gatekeeper`, `credentials`, `certificates`, `radius` | Client authentication |
//! | `peers`, `endpoints` | WireGuard, and endpoint resolution for the handshakes that it initiates |
//! | `wires`, `routes` | Packet channels to the workers, and routes to clients and peers |
//! | `unreachable` | Kernel routes that keep the node's own packets for tunnels from leaving unencrypted |
//! | `copies` | Replication of federations and peers between nodes |
//! | `secret` | The secret that the gateways of all nodes share |
//! | `counts`, `report` | Counters and status output |
//!
//! The per-packet code is in the `tidegate-tunnels` crate.

mod certificates;
mod copies;
mod counts;
mod credentials;
mod endpoints;
mod follow;
mod gatekeeper;
mod peers;
mod radius;
pub(crate) mod report;
mod routes;
mod secret;
mod unreachable;
mod wires;

pub(crate) use follow::follow;

use crate::parts::flowlog::{Logs, TunnelRecord};
use arc_swap::ArcSwapOption;
use counts::GatewayCounts;
use gatekeeper::{Certificates, Checks};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Instant;
use tidegate_api::lock;
use tidegate_dataplane::time::Started;
use tidegate_gateway::federation::TunnelId;
use tidegate_gateway::federations::Federations;
use tidegate_gateway::tally::Tally;
use tidegate_rules::{GatewaySettings, WireGuardSettings};
use tidegate_tunnels::Tunnels;
use tokio::runtime::Handle;
use tokio::sync::watch;

/// The tunnel gateway's current settings.
struct Settings {
    policy: Arc<GatewaySettings>,
    certificates: Certificates,
    /// The RADIUS shared secret, or the reason why it is unavailable.
    radius_secret: Result<Vec<u8>, String>,
    /// An error message for each CA for client certificates that cannot be used.
    unusable: Vec<String>,
}

/// The gateway state, shared by its tasks and the API handlers.
pub(crate) struct Gateway {
    me: Weak<Gateway>,
    started: Started,
    /// The runtime for tunnel encryption, separate from the control plane's threads.
    runtime: Handle,
    settings: ArcSwapOption<Settings>,
    /// The WireGuard device's settings, or `None` if there is no device.
    peer_settings: watch::Sender<Option<Arc<WireGuardSettings>>>,
    federations: Mutex<Federations>,
    tunnels: Arc<Tunnels>,
    checks: Checks,
    counts: GatewayCounts,
    logs: Arc<Logs>,
    /// The start time and log record of each tunnel that has been logged as up.
    logged: Mutex<BTreeMap<TunnelId, (Instant, TunnelRecord)>>,
    /// Count of the tunnels that are still being established (B4).
    short_lived: Mutex<Tally>,
    /// Incremented to signal changes to federations (shared logins) that must be replicated.
    changes: watch::Sender<u64>,
    /// The reason why a gateway that the policy configures is not running.
    problem: Mutex<Option<String>>,
    /// Why the kernel's routes for tunnel prefixes could not be updated.
    route_problem: Mutex<Option<String>>,
}

impl Gateway {
    /// Creates an idle gateway.
    pub(crate) fn new(started: Started, workers: u16, runtime: Handle, logs: Arc<Logs>) -> Arc<Gateway> {
        Arc::new_cyclic(|me| Gateway {
            me: me.clone(),
            started,
            runtime,
            settings: ArcSwapOption::empty(),
            peer_settings: watch::Sender::default(),
            federations: Mutex::default(),
            tunnels: Tunnels::new(started, workers),
            checks: Checks::default(),
            counts: GatewayCounts::default(),
            logs,
            logged: Mutex::default(),
            short_lived: Mutex::default(),
            changes: watch::Sender::default(),
            problem: Mutex::default(),
            route_problem: Mutex::default(),
        })
    }

    /// Returns true if a gateway that the policy configures is not running.
    pub(crate) fn has_problem(&self) -> bool {
        lock(&self.problem).is_some()
    }

    /// Returns true if the RADIUS secret is needed but could not be read. The caller retries, because the
    /// file may be fixed at any time.
    fn lacks_secret(&self) -> bool {
        let settings = self.settings.load();
        settings.as_ref().is_some_and(|it| !it.policy.radius.is_empty() && it.radius_secret.is_err())
    }

    fn me(&self) -> Weak<Gateway> {
        self.me.clone()
    }

    /// Wakes the tasks that replicate changes to federations (shared logins) to other nodes.
    fn tell_others(&self) {
        self.changes.send_modify(|changes| *changes += 1);
    }

    /// Counts a tunnel as short-lived (being established) until the returned guard is dropped.
    fn begin_tunnel(self: &Arc<Self>) -> ShortLived {
        lock(&self.short_lived).add();
        ShortLived(self.clone())
    }
}

struct ShortLived(Arc<Gateway>);

impl Drop for ShortLived {
    fn drop(&mut self) {
        lock(&self.0.short_lived).take();
    }
}
