//! The tunnel gateway on this node: apps reach the network through it, and keep their connections when the node that has
//! it dies (B1 to B9).
//!
//! | file | holds |
//! |---|---|
//! | `follow` | starts and stops it as policy and group say, and ages federations |
//! | `gatekeeper`, `credentials`, `certificates`, `radius` | who is let in |
//! | `peers`, `endpoints` | WireGuard; where the peers are that it calls first |
//! | `wires`, `routes` | its ports to the workers; where the addresses of clients and peers lead |
//! | `unreachable` | kernel routes that keep the node's own packets for tunnels from leaving unencrypted |
//! | `copies` | what other nodes hear of federations and peers, and tell |
//! | `secret` | what the gateways of all nodes have in common |
//! | `counts`, `report` | numbers, and what is shown |
//!
//! What each packet passes is a crate of its own, `tidegate-tunnels`.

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

/// What the gateway goes by now.
struct Settings {
    policy: Arc<GatewaySettings>,
    certificates: Certificates,
    /// What it shares with RADIUS servers, or why it shares nothing.
    radius_secret: Result<Vec<u8>, String>,
    /// CAs that let nobody in, with the reason.
    unusable: Vec<String>,
}

/// The gateway, shared by its tasks and those who show it.
pub(crate) struct Gateway {
    me: Weak<Gateway>,
    started: Started,
    /// Where tunnels are encrypted: not on the threads of the control side.
    runtime: Handle,
    settings: ArcSwapOption<Settings>,
    /// What the device of WireGuard goes by; `None`: there is none.
    peer_settings: watch::Sender<Option<Arc<WireGuardSettings>>>,
    federations: Mutex<Federations>,
    tunnels: Arc<Tunnels>,
    checks: Checks,
    counts: GatewayCounts,
    logs: Arc<Logs>,
    /// Tunnels that are up, as the log was told.
    logged: Mutex<BTreeMap<TunnelId, (Instant, TunnelRecord)>>,
    /// Tunnels that are not up yet (B4).
    short_lived: Mutex<Tally>,
    /// Changes of federations that others have to hear of.
    changes: watch::Sender<u64>,
    /// Why it does not run although the policy wants it.
    problem: Mutex<Option<String>>,
    /// Why the kernel's routes for tunnel prefixes could not be updated.
    route_problem: Mutex<Option<String>>,
}

impl Gateway {
    /// A gateway that does nothing yet.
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

    /// Whether something of it does not run although the policy wants it.
    pub(crate) fn has_problem(&self) -> bool {
        lock(&self.problem).is_some()
    }

    /// Somebody may mend the file at any time.
    fn lacks_secret(&self) -> bool {
        let settings = self.settings.load();
        settings.as_ref().is_some_and(|it| !it.policy.radius.is_empty() && it.radius_secret.is_err())
    }

    fn me(&self) -> Weak<Gateway> {
        self.me.clone()
    }

    /// Something about federations has changed.
    fn tell_others(&self) {
        self.changes.send_modify(|changes| *changes += 1);
    }

    /// A tunnel begins; it is no longer short-lived when the guard is dropped.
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
