//! What of the node itself the zones may reach: `services` of the policy, kept by two tables of the kernel's packet filter.
//!
//! | file | holds |
//! |---|---|
//! | here | follows policy, ports and members, and counts what is refused |
//! | `table` | the tables as `nft` reads them |
//! | `owned` | the table that nobody else can change while the daemon runs |
//! | `kernel` | what the kernel has of them, and of other firewalls |
//! | `connections` | who is connected to the node itself, so that nobody locks themselves out |
//!
//! Only the kernel sees all of this traffic: the XDP program hands it over before a worker could judge it.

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

/// How often members are looked at: policy and ports tell of their changes.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// How often the tables' counts are read.
const COUNT_INTERVAL: Duration = Duration::from_secs(5);
/// Between a change by somebody else and the look at it: two programs that both want their way must not take a processor.
const CHANGE_PAUSE: Duration = Duration::from_millis(100);
/// More than a socket holds.
const CHANGES_AT_ONCE: usize = 4_096;
/// A member has its policy a moment after its start. Until then the table of the run before counts.
const POLICY_MAX: Duration = Duration::from_secs(20);
/// Where other members reach a node if nothing else is written; heartbeats use the port after it.
const CLUSTER_PORT: u16 = 7400;

/// How the table does, for those who show it.
#[derive(Debug, Default)]
pub(crate) struct Services {
    refused: AtomicU64,
    trouble: Mutex<Option<String>>,
    /// Tables of other firewalls.
    firewalls: Mutex<Vec<String>>,
}

impl Services {
    /// Why the services of the policy are not in force.
    pub(crate) fn trouble(&self) -> Option<String> {
        lock(&self.trouble).clone()
    }

    /// Who else has a say on what reaches the node.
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

    /// How `drops` and the metrics call it, the packets, and a sentence.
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

/// What the kernel's tables were made from.
struct Loaded {
    policy: Option<Arc<PolicyInForce>>,
    guarded: Guarded,
    /// Whether there are any.
    is_there: bool,
    /// What the lasting one must hold, as `nft` lists it.
    contents: Option<Vec<String>>,
}

struct Keeper {
    core: Arc<NodeCore>,
    services: Arc<Services>,
    loaded: Option<Loaded>,
    owned: Option<OwnedTable>,
    /// Packets that tables before have refused.
    before: u64,
    retry_at: Option<Instant>,
    counted_at: Option<Instant>,
}

/// Keeps the kernel's table as policy, ports and members want it.
pub(crate) async fn follow(core: Arc<NodeCore>, services: Arc<Services>) {
    let (mut policies, mut updates) = (core.delivery.policies(), core.mirror.updates());
    let mut lists = core.lists.addresses();
    let mut tick = tokio::time::interval(LOOK_INTERVAL);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut keeper =
        Keeper { core, services, loaded: None, owned: None, before: 0, retry_at: None, counted_at: None };
    // Without it a table that is gone is still missed when the counts are read.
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
                // One look is enough for all that is told until now.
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
    /// Looks whether the lasting table is still the one that was loaded, in each rule.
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
            // They are replaced with their counts.
            self.count().await;
        }
        match nft(&["-f", "-"], &table::lasting(rules.as_deref())).await {
            Ok(_) => self.services.note(None),
            // Without `nft` there never was a table.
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
            // The lasting one may be somebody else's again by now.
            contents =
                kernel::contents(if self.owned.is_some() { table::OWNED } else { table::LASTING }).await;
            let refused = find().await.unwrap_or_default().refused;
            self.before = self.services.refused.load(Ordering::Relaxed).saturating_sub(refused);
        } else {
            lock(&self.services.firewalls).clear();
        }
        self.loaded = Some(Loaded { policy, guarded, is_there, contents });
    }

    /// Puts these rules into the table that the daemon owns, unless it has them.
    async fn own(&mut self, rules: Option<&str>) {
        if self.owned.as_ref().is_some_and(|owned| owned.has(rules)) {
            return;
        }
        // Meanwhile the lasting one holds.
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

    /// Reads what the tables have refused; `false`: one is gone.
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

/// Which interfaces belong to which zone, and who may reach the cluster's ports.
fn guarded(core: &NodeCore) -> Guarded {
    let config = &core.config;
    let update = core.mirror.updates().borrow().clone();
    let ports = config.ports.iter().enumerate().filter_map(|(i, port)| {
        let link = update.derived.ports.get(i).and_then(|state| state.link.as_ref());
        let interface = match (link, &port.select) {
            (Some(link), _) => link.name.clone(),
            // It may come any moment.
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
