//! Starts and stops replication as the node joins and leaves a cluster, and passes on changes to the members,
//! policy and names.

use super::coordinator_thread::{CoordinatorMessage, CoordinatorThread};
use super::links::LinkHandler;
use super::membership::{node_and_witness_ids, participates_in_replication};
use super::nat_ports;
use super::session_sync::new_session_sync;
use super::{NodeReplicationState, lock};
use crate::core::NodeCore;
use crate::core::membership::PolicyEnforcement;
use crate::policy::PolicyStore;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidegate_dataplane::engine::{Engine, ReplicationConfig, ReplicationMemory, SessionFilter, ShardState};
use tidegate_dataplane::nat::port_blocks::PortBlocks;
use tidegate_dataplane::session::owner::{ClusterLivenessView, NodeIncarnation};
use tidegate_dataplane::time::Now;
use tidegate_sync::replication::ShardMessage;
use tidegate_sync::replication::coordinator::{CoordinatorConfig, DepartureOutcome, ReplicationCoordinator};
use tidegate_sync::replication::failure_detector::DetectorConfig;
use tidegate_sync_net::cluster::LocalClusterMember;
use tidegate_sync_net::replicate::{
    ReplicationStartError, ReplicationTransport, ReplicationTransportConfig, TransportCallbacks,
};
use tidegate_workers::replicated_engine::ReplicatedEngine;
use tokio::sync::watch;

/// Interval for polling the policy's settings and for retrying a failed start.
const SETTINGS_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for enabling replication in a worker, which may have to scan many sessions.
const REPLICATION_ENABLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time that a departing node waits for peers to acknowledge its final session updates.
const SHUTDOWN_SESSION_SYNC_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval at which a node checks whether peers have acknowledged its flushed session updates.
const FLUSH_ACK_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Session slots that a worker scans per call for unreported packets, to bound packet latency.
const FLUSH_SLOTS_PER_STEP: u32 = 16_384;

/// Runs replication for each successive cluster membership of this node. Does not return in normal operation.
pub(crate) async fn run_replication(core: Arc<NodeCore>, replication: Arc<NodeReplicationState>) {
    let mut memberships = core.membership.subscribe_to_cluster_handle();
    loop {
        let cluster = memberships.borrow_and_update().clone();
        let Some(cluster) = cluster else {
            if memberships.changed().await.is_err() {
                return;
            }
            continue;
        };
        let member_task = async {
            match core.is_witness() {
                true => super::witness::run_as_witness(&replication, cluster).await,
                false => run_as_member(&replication, cluster, core.membership.subscribe_enforcement()).await,
            }
        };
        let ended = tokio::select! {
            () = member_task => true,
            changed = memberships.changed() => {
                drop(changed);
                false
            }
        };
        replication.reset_to_standalone().await;
        if ended {
            // The node was removed or fenced. Wait for a new membership.
            drop(memberships.changed().await);
        }
    }
}

/// Runs replication until this cluster membership ends.
async fn run_as_member(
    replication: &Arc<NodeReplicationState>,
    cluster: LocalClusterMember,
    enforcement_updates: watch::Receiver<PolicyEnforcement>,
) {
    let Ok(node_id) = u16::try_from(cluster.local_node_id().0) else {
        tracing::error!("this node cannot replicate sessions: its node ID exceeds the limit of 65535");
        return std::future::pending().await;
    };
    replication.should_run_coordinator.store(true, Ordering::Relaxed);
    while let Err(error) = replication.install_shard_replicators().await {
        tracing::error!("cannot start session replication: {error}");
        tokio::time::sleep(SETTINGS_POLL_INTERVAL).await;
    }
    let usable_ports = |cluster: &LocalClusterMember| {
        cluster.subscribe_state().borrow().nat_ports.blocks_usable_by(cluster.local_node_id())
    };
    if usable_ports(&cluster).is_empty() {
        // The node has just joined. The NAT ports that it allocated while standalone now belong to other
        // nodes.
        replication.set_nat_ports(PortBlocks::NONE);
    }
    let me = NodeIncarnation { node: node_id, incarnation: replication.engine_params.incarnation };
    let mut membership_state = cluster.subscribe_membership_state();
    if membership_state.wait_for(participates_in_replication).await.is_err() {
        return;
    }
    replication.discard_coordinator_messages();
    let (nodes, witnesses) = node_and_witness_ids(&cluster);
    replication.send_to_coordinator(CoordinatorMessage::SetMembers(nodes, witnesses));
    replication.send_to_coordinator(CoordinatorMessage::SetDetectorConfig(failure_detector_config(
        &replication.policy,
    )));
    let transport = loop {
        match replication.start_transport(me, &cluster) {
            Ok(transport) => break transport,
            Err(error) => tracing::error!("cannot start session replication: {error}"),
        }
        tokio::time::sleep(SETTINGS_POLL_INTERVAL).await;
    };
    tracing::info!(node = node_id, boot = me.incarnation, "session replication started");
    *lock(&replication.transport) = Some(transport);
    tokio::select! {
        () = propagate_cluster_state(replication, &cluster, enforcement_updates) => {}
        () = nat_ports::release_reassigned_ports(replication, &cluster) => {}
    }
}

/// Passes the cluster's committed state to the workers and the coordinator, until the membership ends.
async fn propagate_cluster_state(
    replication: &NodeReplicationState,
    cluster: &LocalClusterMember,
    mut enforcement_updates: watch::Receiver<PolicyEnforcement>,
) {
    let (mut state, mut membership_state) = (cluster.subscribe_state(), cluster.subscribe_membership_state());
    let mut tick = tokio::time::interval(SETTINGS_POLL_INTERVAL);
    let mut last_members = None;
    let (mut settings, mut format, mut ports, mut revisions) = (None, None, None, None);
    loop {
        let committed_format = state.borrow().format;
        if format.replace(committed_format) != Some(committed_format) {
            replication.broadcast_to_shards(|| ShardMessage::SetFormat(committed_format));
        }
        // Set the NAT ports only after the workers have the list of live nodes (the cluster view), from which
        // they learn that peers may have sessions on these ports.
        let usable_ports = state.borrow().nat_ports.blocks_usable_by(cluster.local_node_id());
        if ports.replace(usable_ports) != Some(usable_ports) {
            replication.set_nat_ports(usable_ports);
        }
        let members = Some(node_and_witness_ids(cluster));
        if last_members != members {
            last_members.clone_from(&members);
            if let Some((nodes, witnesses)) = members {
                replication.send_to_coordinator(CoordinatorMessage::SetMembers(nodes, witnesses));
            }
        }
        let current_settings = failure_detector_config(&replication.policy);
        if settings.replace(current_settings) != Some(current_settings) {
            replication.send_to_coordinator(CoordinatorMessage::SetDetectorConfig(current_settings));
        }
        let enforcement = enforcement_updates.borrow_and_update().clone();
        let [committed, enforced] = [enforcement.committed_revision, enforcement.enforced_revision]
            .map(|key| key.map_or(0, |(revision, _)| revision));
        if revisions.replace((committed, enforced)) != Some((committed, enforced)) {
            replication.send_to_coordinator(CoordinatorMessage::SetPolicyRevisions { committed, enforced });
        }
        tokio::select! {
            changed = enforcement_updates.changed() => if changed.is_err() { return },
            changed = state.changed() => if changed.is_err() { return },
            changed = membership_state.changed() => {
                if changed.is_err() || !participates_in_replication(&membership_state.borrow()) {
                    return;
                }
            }
            _ = tick.tick() => {}
        }
    }
}

/// Returns the failure detection settings of the active policy, or the defaults if there is none.
fn failure_detector_config(policy: &PolicyStore) -> DetectorConfig {
    policy.active_policy().map_or_else(DetectorConfig::default, |active_policy| {
        let settings = active_policy.policy.replication();
        DetectorConfig {
            interval_ms: settings.heartbeat_interval_ms,
            max_missed_heartbeats: settings.heartbeat_misses,
        }
    })
}

impl NodeReplicationState {
    /// Installs a replication shard in every worker. Does nothing after the first success.
    async fn install_shard_replicators(&self) -> Result<(), String> {
        if self.shard_inboxes.get().is_some() {
            return Ok(());
        }
        let mut inboxes = Vec::new();
        for worker in 0..self.workers.worker_count() {
            let (sync, inbox) = new_session_sync(worker, &self.workers, self.coordinator_sender.clone());
            let capacity = self
                .workers
                .run_on_worker(worker, |engine, _| engine.shard_state.session_count_and_capacity().1)
                .await;
            let capacity = capacity.map_err(|e| e.to_string())?;
            let memory =
                tokio::task::spawn_blocking(move || ReplicationMemory::new_prefaulted(capacity)).await;
            let memory = memory.map_err(|e| e.to_string())?.map_err(|e| e.to_string())?;
            let parts = Arc::new(Mutex::new(Some((sync, memory))));
            let install = move |pipeline: &mut ReplicatedEngine, _| {
                if let Some((sync, memory)) = lock(&parts).take() {
                    pipeline.engine.enable_replication_with_memory(ReplicationConfig::default(), memory);
                    pipeline.replicator = Some(Box::new(sync));
                }
            };
            let enabled =
                self.workers.run_on_replicated_engine(REPLICATION_ENABLE_TIMEOUT, worker, install).await;
            enabled.map_err(|e| e.to_string())?;
            inboxes.push(inbox);
        }
        if self.shard_inboxes.set(inboxes).is_ok() {
            self.send_name_table_to_shards();
        }
        Ok(())
    }

    /// Discards messages that were queued for a previous coordinator.
    fn discard_coordinator_messages(&self) {
        let inbox = lock(&self.coordinator_receiver);
        while inbox.try_recv().is_ok() {}
    }

    fn start_transport(
        self: &Arc<Self>,
        me: NodeIncarnation,
        cluster: &LocalClusterMember,
    ) -> Result<ReplicationTransport, ReplicationStartError> {
        let shard_count = self.workers.worker_count();
        let config = CoordinatorConfig { failure_detector_config: DetectorConfig::default(), shard_count };
        let now = self.now();
        self.cluster_view.store(Some(Arc::new(ClusterLivenessView::new(
            me,
            [],
            [],
            config.failure_detector_config.detection_ms(),
        ))));
        let coordinator_thread =
            CoordinatorThread::new(self.clone(), ReplicationCoordinator::new(me, config, now), now);
        let transport_config = ReplicationTransportConfig {
            incarnation: me.incarnation,
            stream_count: shard_count,
            clock: self.engine_params.clock,
            heartbeat_thread_name: "heartbeat".to_owned(),
        };
        let callbacks = TransportCallbacks {
            link_observer: Arc::new(LinkHandler(self.clone())),
            heartbeat_handler: Box::new(coordinator_thread),
        };
        cluster.start_replication(transport_config, callbacks)
    }

    /// Stops replication and returns the shards to standalone operation.
    async fn reset_to_standalone(&self) {
        self.stop_transport().await;
        self.should_run_coordinator.store(false, Ordering::Relaxed);
        self.coordinator_status.store(None);
        if let Some(view) = self.cluster_view.swap(None) {
            let alone = Arc::new(ClusterLivenessView::standalone(view.local_node));
            self.broadcast_to_shards(|| ShardMessage::SetView(alone.clone()));
            self.broadcast_to_shards(|| ShardMessage::ResumeAgeing);
            self.broadcast_to_shards(|| ShardMessage::ConfirmPolicy(Now(u64::MAX)));
        }
        lock(&self.links_by_node).clear();
        *lock(&self.peer_counters_by_node) = BTreeMap::new();
    }

    /// Sends the final session updates to the peers, then announces this node's departure. Returns `None` if this
    /// node was not replicating.
    pub(crate) async fn flush_and_stop(&self) -> Option<DepartureOutcome> {
        let has_peers = self.cluster_view().is_some_and(|view| view.alive_nodes().len() > 1);
        if has_peers
            && tokio::time::timeout(
                SHUTDOWN_SESSION_SYNC_TIMEOUT,
                self.flush_unsent_session_activity(None, u32::MAX),
            )
            .await
            .is_err()
        {
            tracing::warn!(
                "timed out sending the final session counters to the other nodes; their packet counts for \
                 some firewall sessions may be too low"
            );
        }
        self.stop_transport().await;
        let outcome = lock(&self.departure_outcome).take();
        outcome.filter(|_| self.should_run_coordinator())
    }

    /// Replicates sessions with unreported packets, and waits for the peers' acknowledgements. With a filter, only
    /// matching replicas are sent. Each worker stops once it has reached `sessions_max`.
    pub(crate) async fn flush_unsent_session_activity(
        &self,
        filter: Option<Arc<SessionFilter>>,
        sessions_max: u32,
    ) {
        let workers = 0..self.workers.worker_count();
        futures::future::join_all(workers.map(|it| self.flush_worker(it, filter.clone(), sessions_max)))
            .await;
    }

    async fn flush_worker(&self, worker: u16, filter: Option<Arc<SessionFilter>>, sessions_max: u32) {
        let (mut cursor, mut sent, mut log_head): (Option<u32>, u32, u64) = (Some(0), 0, 0);
        while let Some(from) = cursor.filter(|_| sent < sessions_max) {
            let filter = filter.clone();
            let step = move |engine: &mut Engine, now: Now| {
                let state: &mut ShardState = &mut engine.shard_state;
                let is_selected = |state: &ShardState, slot| {
                    filter.as_ref().is_none_or(|it| state.inspector().is_matching_replica(slot, it, now))
                };
                (
                    state.replicate_unsent_activity(from, FLUSH_SLOTS_PER_STEP, &is_selected, now),
                    state.change_log_head(),
                )
            };
            let Ok(((count, next), head)) = self.workers.run_on_worker(worker, step).await else { return };
            (cursor, sent, log_head) = (next, sent + count, head);
        }
        while (sent > 0 || filter.is_none()) && !self.is_change_log_acked(worker, log_head).await {
            tokio::time::sleep(FLUSH_ACK_POLL_INTERVAL).await;
        }
    }

    /// Returns true if all connected peers have acknowledged the worker's change log up to `log_end`
    /// (exclusive), or if the worker does not respond.
    pub(super) async fn is_change_log_acked(&self, worker: u16, log_end: u64) -> bool {
        let all_acked = move |pipeline: &mut ReplicatedEngine, _| {
            let status = pipeline
                .replicator
                .as_ref()
                .map(|replicator| replicator.status(&pipeline.engine.shard_state));
            let mut connected_peers =
                status.iter().flat_map(|s| &s.peers).filter(|peer| peer.link_number.is_some());
            connected_peers.all(|peer| peer.acked_below_seq >= log_end)
        };
        self.workers
            .run_on_replicated_engine(SHUTDOWN_SESSION_SYNC_TIMEOUT, worker, all_acked)
            .await
            .unwrap_or(true)
    }

    /// Stops the replication links and heartbeats, and announces this node's departure, so that peers take
    /// over immediately.
    async fn stop_transport(&self) {
        let transport = lock(&self.transport).take();
        if let Some(transport) = transport {
            transport.stop().await;
        }
    }
}
