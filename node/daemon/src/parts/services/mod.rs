//! Enforces the policy's `services`, which restrict access from each zone to the node itself, with two
//! nftables tables.
//!
//! | File | Responsibility |
//! |---|---|
//! | this file | Tracks the policy, interfaces and members, and counts dropped packets |
//! | `table` | Generates the tables in `nft` syntax |
//! | `owned` | The table that no other program can change while the daemon runs |
//! | `kernel` | Queries the kernel for these tables and for other firewalls |
//! | `connections` | Lists connections to the node, to prevent an operator lockout |
//!
//! Only the kernel sees all of this traffic, because the XDP program passes it on before a worker could
//! evaluate it.

pub(crate) mod connections;
mod kernel;
mod owned;
mod table;

use crate::parts::core::NodeCore;
use crate::parts::policy::PolicyInForce;
use futures::FutureExt;
use kernel::{contents, find, nft};
use owned::OwnedTable;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use table::Guarded;
use tidegate_api::lock;
use tidegate_config::Select;
use tidegate_netlink::FilterChanges;
use tokio::time::Instant;

/// Polling interval for cluster membership changes. Policy and interface changes take effect without polling.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval for reading the tables' counters.
const COUNT_INTERVAL: Duration = Duration::from_secs(5);
/// Delay before checking another program's change to the nftables table, so that two programs fighting over
/// the table do not saturate a CPU.
const CHANGE_PAUSE: Duration = Duration::from_millis(100);
/// Maximum number of nftables change notifications drained at once. This exceeds what the netlink socket can
/// buffer.
const CHANGES_AT_ONCE: usize = 4_096;
/// Maximum wait for a policy after startup, since a cluster member gets its policy slightly later. The
/// nftables table from the previous run applies meanwhile.
const POLICY_MAX: Duration = Duration::from_secs(20);
/// The default cluster port. Heartbeats use the next port.
const CLUSTER_PORT: u16 = 7400;

/// Enforcement state of `services`, for status reporting.
#[derive(Debug, Default)]
pub(crate) struct Services {
    refused: AtomicU64,
    trouble: Mutex<Option<String>>,
    /// Tables of other firewalls.
    firewalls: Mutex<Vec<String>>,
}

impl Services {
    /// Returns the reason that the policy's `services` are not enforced.
    pub(crate) fn trouble(&self) -> Option<String> {
        lock(&self.trouble).clone()
    }

    /// Returns a warning if another firewall also filters traffic to the node.
    pub(crate) fn other_firewalls(&self) -> Option<String> {
        let tables = lock(&self.firewalls).join("`, `");
        (!tables.is_empty()).then(|| {
            format!(
                "another firewall (nftables: `{tables}`) may block connections to this node that the \
                 policy's `services` permit; allow them in that firewall too, or disable it"
            )
        })
    }

    fn note(&self, trouble: Option<String>) {
        let mut now = lock(&self.trouble);
        if *now != trouble {
            match &trouble {
                Some(why) => tracing::error!("{why}"),
                None => tracing::info!("the policy's `services` are enforced"),
            }
            *now = trouble;
        }
    }

    /// Returns the drop reason's name for `drops` and the metrics, the packet count and a description.
    pub(crate) fn refused(&self) -> (&'static str, u64, &'static str) {
        let packets = self.refused.load(Ordering::Relaxed);
        (
            "service",
            packets,
            "The packet was addressed to the node itself, but the zone's `services` do not permit it. \
             This counter also includes the node's own traffic to or from addresses blocked with \
             `tidegate block`.",
        )
    }
}

/// The inputs from which the kernel's tables were last generated.
struct Loaded {
    policy: Option<Arc<PolicyInForce>>,
    guarded: Guarded,
    /// False if no tables were needed.
    is_there: bool,
    /// The expected contents of the persistent table, as `nft` lists them.
    contents: Option<Vec<String>>,
}

struct Keeper {
    core: Arc<NodeCore>,
    services: Arc<Services>,
    loaded: Option<Loaded>,
    owned: Option<OwnedTable>,
    /// Packets dropped by tables that have since been replaced.
    before: u64,
    retry_at: Option<Instant>,
    counted_at: Option<Instant>,
}

/// Keeps the kernel's tables consistent with the policy, the interfaces and the members.
pub(crate) async fn follow(core: Arc<NodeCore>, services: Arc<Services>) {
    let (mut policies, mut updates) = (core.delivery.policies(), core.mirror.updates());
    let mut lists = core.lists.addresses();
    let mut tick = tokio::time::interval(LOOK_INTERVAL);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut keeper =
        Keeper { core, services, loaded: None, owned: None, before: 0, retry_at: None, counted_at: None };
    // Without notifications, a deleted table is still detected when the counters are read.
    let changes = FilterChanges::listen().ok();
    let changed = async || match &changes {
        Some(changes) => changes.of_table(table::LASTING).await,
        None => std::future::pending().await,
    };
    loop {
        policies.borrow_and_update();
        updates.borrow_and_update();
        keeper.settle().await;
        tokio::select! {
            () = changed() => {
                tokio::time::sleep(CHANGE_PAUSE).await;
                // Drain the pending notifications, since one comparison covers them all.
                (0..CHANGES_AT_ONCE).find(|_| tokio::task::unconstrained(changed()).now_or_never().is_none());
                keeper.compare().await;
            }
            Ok(()) = policies.changed() => {}
            Ok(()) = updates.changed() => {}
            Ok(()) = lists.changed() => {}
            _ = tick.tick() => {}
        }
    }
}

impl Keeper {
    /// Schedules a reload if the persistent table differs in any rule from what was loaded.
    async fn compare(&mut self) {
        let Some(wanted) = self.loaded.as_ref().map(|loaded| &loaded.contents) else { return };
        if contents(table::LASTING).await != *wanted {
            self.load_again();
        }
    }

    fn load_again(&mut self) {
        tracing::warn!(
            "another program removed or changed an nftables table that enforces the policy's `services`; \
             reloading the table"
        );
        self.loaded = None;
    }

    async fn settle(&mut self) {
        let policy = self.core.policy.current();
        if self.loaded.is_none() && policy.is_none() && self.core.started.elapsed() < POLICY_MAX {
            return;
        }
        let guarded = guarded(&self.core);
        let is_same = |loaded: &Loaded| {
            loaded.guarded == guarded
                && loaded.policy.as_ref().map(Arc::as_ptr) == policy.as_ref().map(Arc::as_ptr)
        };
        let is_there = self.loaded.as_ref().is_some_and(|loaded| loaded.is_there);
        if is_there && self.counted_at.is_none_or(|at| at.elapsed() >= COUNT_INTERVAL) && !self.count().await
        {
            self.load_again();
        }
        if self.loaded.as_ref().is_some_and(is_same) {
            return self.services.note(None);
        }
        if self.retry_at.is_some_and(|at| Instant::now() < at) {
            return;
        }
        let rules = policy.as_ref().and_then(|policy| table::rules(&policy.file, &guarded));
        if is_there && self.loaded.is_some() {
            // Read the counters first, because replacing the tables resets them.
            self.count().await;
        }
        match nft(&["-f", "-"], &table::lasting(rules.as_deref())).await {
            Ok(_) => self.services.note(None),
            // No table is needed, and without `nft` there cannot be one to remove.
            Err(_) if rules.is_none() && !is_there => {}
            Err(why) => {
                let why = format!(
                    "the policy's `services` are not enforced (they restrict access to this node itself): \
                     {why}"
                );
                self.services.note(Some(why));
                self.retry_at = Some(Instant::now() + COUNT_INTERVAL);
                return;
            }
        }
        self.retry_at = None;
        self.own(rules.as_deref()).await;
        let (is_there, mut contents) = (rules.is_some(), None);
        if is_there {
            // Read the expected contents from the owned table if there is one, because another program may
            // already have changed the persistent table.
            contents =
                kernel::contents(if self.owned.is_some() { table::OWNED } else { table::LASTING }).await;
            let refused = find().await.unwrap_or_default().refused;
            self.before = self.services.refused.load(Ordering::Relaxed).saturating_sub(refused);
        } else {
            lock(&self.services.firewalls).clear();
        }
        self.loaded = Some(Loaded { policy, guarded, is_there, contents });
    }

    /// Replaces the owned table if its rules differ. `None` removes it.
    async fn own(&mut self, rules: Option<&str>) {
        if self.owned.as_ref().is_some_and(|owned| owned.has(rules)) {
            return;
        }
        // The persistent table enforces the rules until the new owned table is loaded.
        if let Some(before) = self.owned.take() {
            before.remove().await;
        }
        let Some(rules) = rules else { return };
        match OwnedTable::load(rules).await {
            Ok(owned) => self.owned = Some(owned),
            Err(why) => tracing::warn!(
                "cannot protect Tidegate's nftables table against changes by other programs ({why}). If \
                 another program flushes the ruleset, the policy's `services` stop being enforced for a \
                 few seconds, until Tidegate reloads the table"
            ),
        }
    }

    /// Updates the drop count and the list of other firewalls. Returns false if a table is missing or the
    /// query fails.
    async fn count(&mut self) -> bool {
        self.counted_at = Some(Instant::now());
        let Ok(found) = find().await else { return false };
        self.services.refused.store(self.before + found.refused, Ordering::Relaxed);
        *lock(&self.services.firewalls) = found.firewalls;
        let is_owned_gone = self.owned.is_some() && !found.is_owned_there;
        if is_owned_gone {
            self.owned = None;
        }
        !is_owned_gone && found.is_lasting_there
    }
}

/// Collects the node-specific inputs of the tables, such as the zone of each interface and the members'
/// addresses.
fn guarded(core: &NodeCore) -> Guarded {
    let config = &core.config;
    let update = core.mirror.updates().borrow().clone();
    let ports = config.ports.iter().enumerate().filter_map(|(i, port)| {
        let link = update.derived.ports.get(i).and_then(|state| state.link.as_ref());
        let interface = match (link, &port.select) {
            (Some(link), _) => link.name.clone(),
            // Create rules for the interface although it does not exist yet, because it can appear at any
            // moment.
            (None, Select::Interface(name)) => name.clone(),
            (None, _) => return None,
        };
        Some((interface, port.zone.clone()))
    });
    let mut listens: BTreeSet<u16> = config.cluster.listen.iter().map(|address| address.port()).collect();
    let mut members = BTreeSet::new();
    if let Some(cluster) = core.membership.cluster() {
        let state = cluster.state().borrow().clone();
        for (id, member) in &state.members {
            match *id == cluster.id() {
                true => listens.extend(member.addresses.iter().map(|address| address.port())),
                false => members.extend(member.addresses.iter().map(|address| address.ip())),
            }
        }
    }
    if listens.is_empty() {
        listens.insert(CLUSTER_PORT);
    }
    let heartbeats: Vec<u16> = listens.iter().map(|port| port.saturating_add(1)).collect();
    listens.extend(heartbeats);
    Guarded {
        ports: ports.collect(),
        members,
        cluster: listens,
        metrics: config.metrics_listen.map(|address| address.port()),
        blocked: core.lists.in_force().blocks.values().map(|block| block.prefix).collect(),
    }
}
