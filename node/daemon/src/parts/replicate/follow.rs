//! Starts and stops replication as the node joins and leaves a cluster, and passes on changes to the members,
//! policy and names.

use super::coordinate::{CoordinatorThread, ToCoordinator};
use super::links::LinkHandler;
use super::membership::{members, taking_part};
use super::nat_ports;
use super::session_sync::session_sync;
use super::{Replication, lock};
use crate::parts::core::NodeCore;
use crate::parts::membership::EnforcedView;
use crate::parts::policy::PolicyStore;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidegate_dataplane::engine::{Engine, ReplicationConfig, ReplicationMemory};
use tidegate_dataplane::port_blocks::PortBlocks;
use tidegate_dataplane::session::owner::{Boot, ClusterView};
use tidegate_dataplane::time::Now;
use tidegate_sync::format::Format;
use tidegate_sync::replication::ToShard;
use tidegate_sync::replication::coordinator::{Coordinator, CoordinatorConfig};
use tidegate_sync::replication::detect::DetectConfig;
use tidegate_sync_net::cluster::Cluster;
use tidegate_sync_net::replicate::{Exchange, ExchangeConfig, ExchangeError, Wiring};
use tidegate_workers::engine_with_sync::EngineWithSync;
use tokio::sync::watch;

/// Interval for polling the policy's settings and for retrying a failed start.
const LOOK: Duration = Duration::from_secs(1);
/// Timeout for enabling replication in a worker, which may have to scan many sessions.
const ENABLE_MAX: Duration = Duration::from_secs(60);
/// Maximum time that a departing node waits for peers to acknowledge its final session updates.
const FAREWELL_MAX: Duration = Duration::from_secs(3);
/// Interval at which a departing node checks whether peers have acknowledged its final session updates.
const FAREWELL_LOOK: Duration = Duration::from_millis(10);
/// Session slots that a worker scans per call for the final session updates, to bound packet latency.
const FAREWELL_SLOTS: u32 = 16_384;

/// Runs replication for each successive cluster membership of this node. Does not return in normal operation.
pub(crate) async fn follow(core: Arc<NodeCore>, replication: Arc<Replication>) {
    let mut memberships = core.membership.watch();
    loop {
        let cluster = memberships.borrow_and_update().clone();
        let Some(cluster) = cluster else {
            if memberships.changed().await.is_err() {
                return;
            }
            continue;
        };
        let member = async {
            match core.is_witness() {
                true => super::witness::member(&replication, cluster).await,
                false => member(&replication, cluster, core.membership.views()).await,
            }
        };
        let ended = tokio::select! {
            () = member => true,
            changed = memberships.changed() => {
                drop(changed);
                false
            }
        };
        replication.rest().await;
        if ended {
            // The node was removed or fenced. Wait for a new membership.
            drop(memberships.changed().await);
        }
    }
}

/// Runs replication until this cluster membership ends.
async fn member(replication: &Arc<Replication>, cluster: Cluster, policies: watch::Receiver<EnforcedView>) {
    let Ok(number) = u16::try_from(cluster.id().0) else {
        tracing::error!("this node cannot replicate sessions: its node ID exceeds the limit of 65535");
        return std::future::pending().await;
    };
    replication.wanted.store(true, Ordering::Relaxed);
    while let Err(why) = replication.enable().await {
        tracing::error!("cannot start session replication: {why}");
        tokio::time::sleep(LOOK).await;
    }
    let drawn = |cluster: &Cluster| cluster.state().borrow().nat_ports.drawn_by(cluster.id());
    if drawn(&cluster).is_empty() {
        // The node has just joined. The NAT ports that it allocated while standalone now belong to other
        // nodes.
        replication.allocate_from(PortBlocks::NONE);
    }
    let me = Boot { node: number, boot: replication.origin.boot };
    let mut standing = cluster.standing();
    if standing.wait_for(taking_part).await.is_err() {
        return;
    }
    replication.forget_unread();
    let (full, witnesses) = members(&cluster);
    replication.tell(ToCoordinator::Members(full, witnesses));
    replication.tell(ToCoordinator::Detect(detect(&replication.policy)));
    let exchange = loop {
        match replication.start(me, &cluster) {
            Ok(exchange) => break exchange,
            Err(why) => tracing::error!("cannot start session replication: {why}"),
        }
        tokio::time::sleep(LOOK).await;
    };
    tracing::info!(node = number, boot = me.boot, "session replication started");
    *lock(&replication.exchange) = Some(exchange);
    tokio::select! {
        () = hand_on(replication, &cluster, policies) => {}
        () = nat_ports::let_go(replication, &cluster) => {}
    }
}

/// Passes the cluster's committed state to the workers and the coordinator, until the membership ends.
async fn hand_on(replication: &Replication, cluster: &Cluster, mut policies: watch::Receiver<EnforcedView>) {
    let (mut state, mut standing) = (cluster.state(), cluster.standing());
    let mut look = tokio::time::interval(LOOK);
    let mut last_members = None;
    let (mut settings, mut format, mut ports, mut revisions) = (None, None, None, None);
    loop {
        let agreed = state.borrow().format;
        if format.replace(agreed) != Some(agreed) {
            replication.peers_read_format_1.store(agreed > Format::FIRST, Ordering::Relaxed);
            replication.broadcast(|| ToShard::Format(agreed));
        }
        // Set the NAT ports only after the workers have the cluster view, from which they learn that peers
        // may have sessions on these ports.
        let drawn = state.borrow().nat_ports.drawn_by(cluster.id());
        if ports.replace(drawn) != Some(drawn) {
            replication.allocate_from(drawn);
        }
        let members = Some(members(cluster));
        if last_members != members {
            last_members.clone_from(&members);
            if let Some((full, witnesses)) = members {
                replication.tell(ToCoordinator::Members(full, witnesses));
            }
        }
        let now = detect(&replication.policy);
        if settings.replace(now) != Some(now) {
            replication.tell(ToCoordinator::Detect(now));
        }
        let view = policies.borrow_and_update().clone();
        let [agreed, enforced] =
            [view.agreed, view.enforced].map(|key| key.map_or(0, |(revision, _)| revision));
        if revisions.replace((agreed, enforced)) != Some((agreed, enforced)) {
            replication.tell(ToCoordinator::Policy { agreed, enforced });
        }
        tokio::select! {
            changed = policies.changed() => if changed.is_err() { return },
            changed = state.changed() => if changed.is_err() { return },
            changed = standing.changed() => {
                if changed.is_err() || !taking_part(&standing.borrow()) {
                    return;
                }
            }
            _ = look.tick() => {}
        }
    }
}

/// Returns the failure detection settings of the active policy, or the defaults if there is none.
fn detect(policy: &PolicyStore) -> DetectConfig {
    policy.current().map_or_else(DetectConfig::default, |in_force| {
        let settings = in_force.policy.replication();
        DetectConfig { interval_ms: settings.heartbeat_interval_ms, misses: settings.heartbeat_misses }
    })
}

impl Replication {
    /// Installs a replication shard in every worker. Does nothing after the first success.
    async fn enable(&self) -> Result<(), String> {
        if self.inboxes.get().is_some() {
            return Ok(());
        }
        let mut inboxes = Vec::new();
        for worker in 0..self.workers.count() {
            let (sync, inbox) = session_sync(worker, &self.workers, self.to_coordinator.clone());
            let capacity = self.workers.call(worker, |engine, _| engine.book.occupancy().1).await;
            let capacity = capacity.map_err(|e| e.to_string())?;
            let memory = tokio::task::spawn_blocking(move || ReplicationMemory::resident(capacity)).await;
            let memory = memory.map_err(|e| e.to_string())?.map_err(|e| e.to_string())?;
            let parts = Arc::new(Mutex::new(Some((sync, memory))));
            let enable = move |with_sync: &mut EngineWithSync, _| {
                if let Some((sync, memory)) = lock(&parts).take() {
                    with_sync.engine.replicate_with(ReplicationConfig::default(), memory);
                    with_sync.exchange = Some(Box::new(sync));
                }
            };
            let enabled = self.workers.call_with_sync(ENABLE_MAX, worker, enable).await;
            enabled.map_err(|e| e.to_string())?;
            inboxes.push(inbox);
        }
        if self.inboxes.set(inboxes).is_ok() {
            self.send_names();
        }
        Ok(())
    }

    /// Discards messages that were queued for a previous coordinator.
    fn forget_unread(&self) {
        let inbox = lock(&self.for_coordinator);
        while inbox.try_recv().is_ok() {}
    }

    fn start(self: &Arc<Self>, me: Boot, cluster: &Cluster) -> Result<Exchange, ExchangeError> {
        let shards = self.workers.count();
        let config = CoordinatorConfig { detect: DetectConfig::default(), shards };
        let now = self.now();
        self.view.store(Some(Arc::new(ClusterView::new(me, [], [], config.detect.detection_ms()))));
        let core = CoordinatorThread::new(self.clone(), Coordinator::new(me, config, now), now);
        let exchange = ExchangeConfig {
            boot: me.boot,
            streams: shards,
            started: self.origin.started,
            thread: "heartbeat".to_owned(),
        };
        let wiring = Wiring { links: Arc::new(LinkHandler(self.clone())), heart: Box::new(core) };
        cluster.exchange(exchange, wiring)
    }

    /// Stops replication and returns the shards to standalone operation.
    async fn rest(&self) {
        self.stop().await;
        self.wanted.store(false, Ordering::Relaxed);
        self.status.store(None);
        if let Some(view) = self.view.swap(None) {
            let alone = Arc::new(ClusterView::alone(view.me));
            self.broadcast(|| ToShard::View(alone.clone()));
            self.broadcast(|| ToShard::Resume);
            self.broadcast(|| ToShard::PolicyInForce(Now(u64::MAX)));
        }
        lock(&self.links).clear();
        *lock(&self.counted) = BTreeMap::new();
    }

    /// Sends the final session updates to the peers, then announces this node's departure.
    pub(crate) async fn leave(&self) {
        let has_peers = self.view().is_some_and(|view| view.alive().len() > 1);
        if has_peers && tokio::time::timeout(FAREWELL_MAX, self.send_unsent()).await.is_err() {
            tracing::warn!(
                "timed out sending the final session counters to the other nodes; their packet counts for \
                 some firewall sessions may be too low"
            );
        }
        self.stop().await;
    }

    /// Replicates every session with unreported packets, and waits for the peers' acknowledgements.
    async fn send_unsent(&self) {
        for worker in 0..self.workers.count() {
            let tell = |engine: &mut Engine, now: Now, place: u32| {
                let next = engine.book.send_unsent(place, FAREWELL_SLOTS, now);
                (engine.book.log_head(), next)
            };
            let mut told = 0;
            if self.workers.walk(worker, tell, |head| told = head).await.is_err() {
                continue;
            }
            while !self.is_heard(worker, told).await {
                tokio::time::sleep(FAREWELL_LOOK).await;
            }
        }
    }

    /// Returns true if all connected peers have acknowledged the worker's change log up to `below`
    /// (exclusive), or if the worker does not respond.
    pub(super) async fn is_heard(&self, worker: u16, below: u64) -> bool {
        let ask = move |with_sync: &mut EngineWithSync, _| {
            let status = with_sync.exchange.as_ref().map(|exchange| exchange.status(&with_sync.engine.book));
            let mut linked = status.iter().flat_map(|s| &s.peers).filter(|peer| peer.link.is_some());
            linked.all(|peer| peer.acked >= below)
        };
        self.workers.call_with_sync(FAREWELL_MAX, worker, ask).await.unwrap_or(true)
    }

    /// Stops the replication links and heartbeats, and announces this node's departure, so that peers take
    /// over immediately.
    async fn stop(&self) {
        let exchange = lock(&self.exchange).take();
        if let Some(exchange) = exchange {
            exchange.stop().await;
        }
    }
}
