//! Runs the replication coordinator on the heartbeat thread: feeds it messages and executes its commands. The
//! coordinator decides which peers are alive and when a resync is needed.

use super::{NodeReplicationState, lock};
use crate::redundancy::GroupManager;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tidegate_dataplane::session::owner::NodeIncarnation;
use tidegate_dataplane::time::Now;
use tidegate_sync::groups::OperatorRequest;
use tidegate_sync::replication::coordinator::{
    CoordinatorCommand, CoordinatorEvent, Departure, ReplicationCoordinator,
};
use tidegate_sync::replication::failure_detector::DetectorConfig;
use tidegate_sync::replication::heartbeat::Heartbeat;
use tidegate_sync::replication::{ReceiverFeedback, ResyncReason, ShardEvent, ShardMessage};
use tidegate_sync_net::replicate::HeartbeatHandler;

/// A worker, and with it the node, counts as hung when its loop stalls for this many times the failure
/// detection time. `MIN_WORKER_HANG_TIMEOUT_MS` is the lower bound, because a command can legitimately block a worker for a
/// while.
const HANG_TIMEOUT_DETECTION_TIME_MULTIPLE: u64 = 2;
const MIN_WORKER_HANG_TIMEOUT_MS: u64 = 200;
/// Maximum age of the published coordinator status.
const STATUS_PUBLISH_INTERVAL_MS: u64 = 50;

/// A message to the coordinator.
pub(super) enum CoordinatorMessage {
    /// An event from the shard of the given worker.
    ShardEvent(u16, ShardEvent),
    /// A link to a peer came up: the peer's incarnation, the link number, and the peer's uptime in milliseconds.
    LinkUp(NodeIncarnation, u64, u64),
    /// A link went down: the node id and the link number.
    LinkDown(u16, u64),
    /// A peer reports whether it has capacity for this node's sessions.
    PeerCapacity(u16, bool),
    /// A peer or an operator requests a resync to the given node.
    ResyncToPeer(u16, ResyncReason),
    /// An operator requests a resync from the given node.
    ResyncFromPeer(u16),
    /// The ids of the forwarding nodes, and the ids of the witnesses that exchange heartbeats.
    SetMembers(Vec<u16>, Vec<u16>),
    /// The failure detection settings of the active policy.
    SetDetectorConfig(DetectorConfig),
    /// The latest committed policy revision, and the revision that all workers enforce. 0 means none.
    SetPolicyRevisions { committed: u32, enforced: u32 },
    /// An operator command for a redundancy group.
    GroupRequest(OperatorRequest),
}

/// A worker's loop counter and the time at which it last changed.
#[derive(Clone, Copy, Default)]
struct WorkerLoopProgress {
    loop_count: u64,
    loop_count_changed_at: Now,
}

/// The state of the heartbeat thread on a node.
pub(super) struct CoordinatorThread {
    replication: Arc<NodeReplicationState>,
    coordinator: ReplicationCoordinator,
    group_manager: GroupManager,
    worker_progress: Vec<WorkerLoopProgress>,
    /// Resync requests and capacity reports that have not been sent on a link's back channel yet, with their
    /// destination node.
    unsent_receiver_feedback: Vec<(u16, ReceiverFeedback)>,
    status_published_at: Option<Now>,
    /// Takes the place of the coordinator once this node has announced its shutdown.
    departure: Option<Departure>,
}

impl CoordinatorThread {
    pub(super) fn new(
        replication: Arc<NodeReplicationState>,
        mut coordinator: ReplicationCoordinator,
        now: Now,
    ) -> CoordinatorThread {
        if replication.awaits_saved_sessions.swap(false, Ordering::Relaxed) {
            coordinator.await_saved_sessions();
        }
        let worker_progress = vec![
            WorkerLoopProgress { loop_count: 0, loop_count_changed_at: now };
            usize::from(replication.workers.worker_count())
        ];
        let NodeReplicationState { redundancy, journal, workers, .. } = &*replication;
        let me = coordinator.local_incarnation();
        let group_manager = GroupManager::new(redundancy.clone(), journal.clone(), workers.clone(), me);
        let mut thread = CoordinatorThread {
            replication,
            coordinator,
            group_manager,
            worker_progress,
            unsent_receiver_feedback: Vec::new(),
            status_published_at: None,
            departure: None,
        };
        thread.execute_commands_and_publish_status(now);
        thread
    }

    fn handle_message(&mut self, message: CoordinatorMessage, now: Now) {
        let c = &mut self.coordinator;
        match message {
            CoordinatorMessage::LinkUp(incarnation, link, uptime_ms) => {
                c.on_link_up(incarnation, link, now);
                c.on_peer_uptime(incarnation, uptime_ms, now);
            }
            CoordinatorMessage::LinkDown(node, link) => c.on_link_down(node, link, now),
            CoordinatorMessage::PeerCapacity(node, has_capacity) => {
                c.set_peer_has_capacity(node, has_capacity)
            }
            CoordinatorMessage::ResyncToPeer(node, reason) => c.on_resync_request(node, reason, now),
            CoordinatorMessage::ResyncFromPeer(node) => self
                .unsent_receiver_feedback
                .push((node, ReceiverFeedback::ResyncRequest { reason: ResyncReason::Operator })),
            CoordinatorMessage::SetMembers(nodes, witnesses) => {
                c.set_members(&nodes, now);
                c.set_witnesses(&witnesses, now);
                lock(&self.replication.peer_slots).set_members(nodes);
            }
            CoordinatorMessage::GroupRequest(request) => {
                c.with_election_view(|view| self.group_manager.handle_operator_request(request, view, now))
            }
            CoordinatorMessage::SetDetectorConfig(config) => c.set_detector_config(config, now),
            CoordinatorMessage::SetPolicyRevisions { committed, enforced } => {
                c.set_policy_revisions(committed, enforced, now)
            }
            CoordinatorMessage::ShardEvent(shard, event) => self.handle_shard_event(shard, event, now),
        }
    }

    fn handle_shard_event(&mut self, shard: u16, event: ShardEvent, now: Now) {
        let c = &mut self.coordinator;
        let node = |peer| self.replication.node_for_peer(peer);
        match event {
            ShardEvent::ResyncApplied { peer, link, number, .. } => {
                if let Some(node) = node(peer) {
                    c.on_resync_applied(shard, node, link, number, now);
                }
            }
            ShardEvent::ResyncProgress { peer, sessions, .. } => {
                if let Some(node) = node(peer) {
                    c.on_resync_progress(shard, node, sessions, now);
                }
            }
            ShardEvent::ResyncAcked { peer, number, .. } => {
                if let Some(node) = node(peer) {
                    c.on_resync_acked(node, number);
                }
            }
            ShardEvent::ResyncNeeded { peer, reason, last_resync_number, .. } => match node(peer) {
                Some(node) if reason.requires_request_to_peer() => {
                    self.unsent_receiver_feedback.push((node, ReceiverFeedback::ResyncRequest { reason }))
                }
                Some(node) => c.schedule_resync(node, last_resync_number, now),
                None => {}
            },
            ShardEvent::TableFull { peer, .. } | ShardEvent::CapacityRestored { peer, .. } => {
                let has_capacity = matches!(event, ShardEvent::CapacityRestored { .. });
                if let Some(node) = node(peer) {
                    c.set_shard_capacity_for_node(shard, node, has_capacity, now);
                    self.unsent_receiver_feedback.push((
                        node,
                        if has_capacity {
                            ReceiverFeedback::CapacityRestored
                        } else {
                            ReceiverFeedback::TableFull
                        },
                    ));
                }
            }
            ShardEvent::Stalled { duration_ms } => {
                tracing::warn!(
                    worker = shard,
                    ms = duration_ms,
                    "a worker stalled for {duration_ms} ms and may have missed session updates from peers. Its idle \
                     sessions will not expire until it has caught up"
                );
                c.on_worker_stall(now);
            }
            // The worker acknowledges batches itself.
            ShardEvent::BatchApplied { .. } => {}
        }
    }

    /// Samples the workers' loop counters, and returns true if no worker is hung.
    fn check_workers_running(&mut self, now: Now) -> bool {
        let detection = u64::from(self.coordinator.cluster_view().failure_detection_ms);
        let hang_timeout_ms =
            (HANG_TIMEOUT_DETECTION_TIME_MULTIPLE * detection).max(MIN_WORKER_HANG_TIMEOUT_MS);
        let counts = self.replication.workers.worker_loop_counts();
        self.worker_progress.iter_mut().zip(counts).fold(true, |all, (progress, loop_count)| {
            if loop_count != progress.loop_count {
                *progress = WorkerLoopProgress { loop_count, loop_count_changed_at: now };
            }
            all && now.ms_since(progress.loop_count_changed_at) < hang_timeout_ms
        })
    }

    /// Executes the coordinator's pending commands, updates the redundancy groups and publishes the status.
    fn execute_commands_and_publish_status(&mut self, now: Now) {
        let replication = self.replication.clone();
        let mut had_commands = false;
        while let Some(command) = self.coordinator.poll_command() {
            had_commands = true;
            match command {
                CoordinatorCommand::SetView(view) => {
                    replication.cluster_view.store(Some(view.clone()));
                    replication.broadcast_to_shards(|| ShardMessage::SetView(view.clone()));
                }
                CoordinatorCommand::PeerDied { incarnation } => {
                    if let Some(peer) = replication.peer_index(incarnation.node) {
                        replication.broadcast_to_shards(|| ShardMessage::PeerDied { peer, incarnation });
                    }
                }
                CoordinatorCommand::StartResync { node, number } => {
                    if let Some(peer) = replication.peer_index(node) {
                        replication.broadcast_to_shards(|| ShardMessage::StartResync { peer, number });
                    }
                }
                CoordinatorCommand::RequestResync { node, reason } => {
                    self.unsent_receiver_feedback.push((node, ReceiverFeedback::ResyncRequest { reason }));
                }
                CoordinatorCommand::ResumeAgeing => {
                    replication.broadcast_to_shards(|| ShardMessage::ResumeAgeing)
                }
                CoordinatorCommand::ConfirmPolicy { confirmed_at } => {
                    replication.broadcast_to_shards(|| ShardMessage::ConfirmPolicy(confirmed_at));
                }
                CoordinatorCommand::LogEvent(event) => {
                    replication.journal.record_coordinator_event(&event);
                    log_event(event);
                }
            }
        }
        self.send_feedback();
        let should_publish = had_commands
            || self.status_published_at.is_none_or(|at| now.ms_since(at) >= STATUS_PUBLISH_INTERVAL_MS);
        self.group_manager.evaluate_election(&self.coordinator, should_publish, now);
        if should_publish {
            self.status_published_at = Some(now);
            replication.coordinator_status.store(Some(Arc::new(self.coordinator.status(now))));
        }
    }

    /// Sends the queued back-channel messages. Keeps those that cannot be sent yet, and discards those for
    /// peers without a link.
    fn send_feedback(&mut self) {
        if self.unsent_receiver_feedback.is_empty() {
            return;
        }
        let links = lock(&self.replication.links_by_node);
        self.unsent_receiver_feedback.retain(|(node, feedback)| {
            links.get(node).is_some_and(|link| link.feedback_sender.send(feedback.to_frame()).is_err())
        });
    }
}

fn log_event(event: CoordinatorEvent) {
    match event {
        CoordinatorEvent::PeerDown { .. }
        | CoordinatorEvent::Partitioned
        | CoordinatorEvent::Stalled { .. } => {
            tracing::warn!("{event}")
        }
        CoordinatorEvent::PeerUp { .. } | CoordinatorEvent::InSync => tracing::info!("{event}"),
    }
}

impl HeartbeatHandler for CoordinatorThread {
    fn on_heartbeat(&mut self, heartbeat: &Heartbeat, now: Now) {
        if let Some(departure) = &mut self.departure {
            return departure.on_heartbeat(heartbeat);
        }
        self.group_manager.on_heartbeat(heartbeat);
        self.coordinator.on_heartbeat(heartbeat, now);
        self.execute_commands_and_publish_status(now);
    }

    fn tick(&mut self, now: Now) {
        self.coordinator.set_restore_state(self.replication.restore_state(), now);
        loop {
            let next = lock(&self.replication.coordinator_receiver).try_recv();
            match next {
                Ok(message) => self.handle_message(message, now),
                Err(_) => break,
            }
        }
        let workers_running = self.check_workers_running(now);
        // The casts cannot truncate: a table has at most 50 million slots.
        let table = self.replication.workers.session_table_usage(0);
        let [owned, used, capacity] =
            [table.owned_sessions, table.used_slots, table.capacity].map(|n| n as u32);
        self.coordinator.set_advertised_state(workers_running, owned, used, capacity);
        self.coordinator.tick(now);
        self.group_manager.slow_peers = self.replication.peers_with_slow_acks();
        self.execute_commands_and_publish_status(now);
    }

    fn fill_heartbeat(&mut self, heartbeat: &mut Heartbeat, now: Now) {
        self.coordinator.fill_heartbeat(heartbeat, now);
        self.group_manager.fill_heartbeat(heartbeat);
        heartbeat.forwarding_adverts = self
            .coordinator
            .failure_detector()
            .outgoing_forwarding_adverts(self.replication.redundancy.forwarding_advert(now));
    }

    fn poll_departure(&mut self, now: Now) -> bool {
        let departure: &Departure = self.departure.get_or_insert_with(|| {
            self.group_manager.release_groups();
            self.coordinator.departure(now)
        });
        let Some(outcome) = departure.outcome(now) else { return false };
        *lock(&self.replication.departure_outcome) = Some(outcome);
        true
    }

    fn interval_ms(&self) -> u32 {
        self.coordinator.heartbeat_interval_ms()
    }
}
