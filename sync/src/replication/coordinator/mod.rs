//! Node-wide replication control. The coordinator computes the cluster view, decides whether this node is in
//! sync, makes the shards relay the last updates of a dead peer, and schedules resyncs.
//!
//! [`ReplicationCoordinator`] is a state machine without I/O. The caller passes in events together with `now`, and after
//! each batch of calls drains the resulting commands with [`ReplicationCoordinator::poll_command`]. The caller must also
//! call [`ReplicationCoordinator::tick`] several times per heartbeat interval, because a long gap between calls is
//! treated as a process stall.
//!
//! Each node decides for itself whether it is **in sync** and advertises the same state to all peers, so that
//! their views agree. A node becomes in sync:
//!
//! - immediately, if it is the only full member (a member that is not a witness);
//! - when every live in-sync peer has completed a resync to the node's current incarnation;
//! - after a timeout, if no live peer is in sync. The timeout gives unreachable members time to appear.
//!
//! A node is out of sync:
//!
//! - after a stall, until every live in-sync peer has either received the node's heartbeats without
//!   interruption or completed a resync;
//! - after a partition, if its side had fewer in-sync nodes than the other side and its replication links
//!   broke;
//! - while its session table has no capacity for the sessions that live peers own;
//! - until it has restored or discarded the sessions that it saved before a restart;
//! - at its start, while restored sessions travel between it and a peer that goes first;
//! - while any of its workers is not running.
//!
//! A broken replication link changes nothing by itself while heartbeats continue: no node is dead, and having
//! one in-sync node fewer would gain nothing.

mod command;
mod handover;
mod links;
mod outgoing_resyncs;
mod policy_confirmation;
mod restart;
mod status;
mod sync_state;
#[cfg(test)]
mod tests;

pub use command::{CoordinatorCommand, CoordinatorEvent};
pub use handover::RestoreState;
pub use restart::{Departure, DepartureOutcome, PeerAtSave, RestoreDecision};
pub use status::{CoordinatorPeerStatus, CoordinatorStatus, UptimeReport};
pub use sync_state::{SessionSyncState, SyncWaitReason};

use super::failure_detector::{DetectorConfig, FailureDetector};
use super::heartbeat::Heartbeat;
use crate::groups::{ElectionClusterView, GroupAdvert};
use crate::live_peer::LivePeer;
use arrayvec::ArrayVec;
use outgoing_resyncs::StartedResync;
use policy_confirmation::PolicyFreshnessCheck;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use tidegate_dataplane::session::owner::{ClusterLivenessView, NODES_MAX, NodeIncarnation, RestartProgress};
use tidegate_dataplane::time::Now;

/// Maximum number of queued commands. The oldest is dropped if the caller never polls. View changes and peer
/// deaths cannot fill the queue between two polls.
const MAX_QUEUED_COMMANDS: usize = 1_024;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CoordinatorConfig {
    /// Failure detection timers.
    pub failure_detector_config: DetectorConfig,
    /// Number of local shards (one per worker). A resync is complete when all of them have applied it.
    pub shard_count: u16,
}

/// Link and resync state of a full member (not a witness). Heartbeat state is in the [`FailureDetector`].
#[derive(Clone, Default, Debug)]
struct MemberReplicationState {
    /// The peer's incarnation and the link number, while a replication link is up.
    incarnation_and_link_number: Option<(u32, u64)>,
    /// The peer incarnation that completed a resync to this node. Cleared when the peer restarts, or when
    /// this node finds that it missed updates during a stall or partition.
    resync_completed_by_incarnation: Option<u32>,
    /// Set from the loss of the link during recovery from a stall until the peer's next heartbeat.
    has_lost_link_in_stall: bool,
    /// Number of the replication link that carried the resync recorded in `resync_completed_by_incarnation`.
    completed_resync_link_number: u64,
    partially_applied_resync: Option<PartiallyAppliedResync>,
    /// When this node last requested a resync from the peer or saw one progress, and how many milliseconds it then
    /// waits before its next request.
    last_resync_request: Option<(Now, u64)>,
    /// Sessions received in the peer's incomplete resync, by local shard.
    resynced_sessions_by_shard: BTreeMap<u16, u64>,
    latest_outgoing_resync: Option<StartedResync>,
    /// The time since which a resync to the peer has been waiting to start.
    resync_pending_since: Option<Now>,
    /// The peer reported that it has no capacity for this node's sessions.
    is_table_full: bool,
    /// Local shards that have no capacity for the peer's sessions.
    local_shards_without_capacity: BTreeSet<u16>,
    /// Set from this node's restore until the peer has acknowledged a resync that began after it.
    is_owed_restored_sessions: bool,
    /// Set once the peer is known to have no saved sessions that this node lacks.
    has_nothing_to_restore: bool,
    /// The peer's latest incarnation that has been in sync.
    last_synced_incarnation: Option<u32>,
    uptime_report: Option<UptimeReport>,
}

/// A resync from a peer that some local shards have yet to apply.
#[derive(Clone, Debug)]
struct PartiallyAppliedResync {
    /// Number of the replication link that carries the resync.
    link_number: u64,
    resync_number: u64,
    shards_done_applying: BTreeSet<u16>,
}

/// The values from which the cluster view is built. The view is rebuilt only when they change.
#[derive(Clone, Debug, PartialEq)]
struct ClusterViewInputs {
    alive_peers: ArrayVec<LivePeer, NODES_MAX>,
    /// True if this node is in sync.
    is_local_node_in_sync: bool,
    failure_detection_ms: u32,
    has_unreachable_members: bool,
    has_quorum: bool,
    newest_policy_revision: u32,
    restart: RestartProgress,
}

/// Tracks peer liveness, the cluster view and this node's sync state.
///
/// Configure the membership with `set_members` and `set_witnesses`. Then pass in heartbeats (`on_heartbeat`),
/// link changes (`on_link_up`, `on_link_down`), shard events (`on_resync_applied`, `set_shard_capacity_for_node`,
/// `schedule_resync`) and the time (`tick`). After each batch of calls, drain `poll_command`. Use
/// `fill_heartbeat` to fill in outgoing heartbeats.
#[derive(Debug)]
pub struct ReplicationCoordinator {
    local_incarnation: NodeIncarnation,
    shard_count: u16,
    failure_detector: FailureDetector,
    /// All other full members, which excludes witnesses. Empty until the membership is known.
    member_state_by_peer: BTreeMap<u16, MemberReplicationState>,
    /// Nodes that have a link but are not known to be full members. The membership change may arrive later.
    linked_non_members: BTreeMap<u16, MemberReplicationState>,
    /// Members that only vote. Their heartbeats report which other nodes are alive.
    witness_nodes: BTreeSet<u16>,
    /// Node numbers of all full members, including this node if it is one.
    member_nodes: BTreeSet<u16>,
    is_cluster_member: bool,
    is_restore_pending: bool,
    awaits_saved_sessions: bool,
    sync_state: SessionSyncState,
    /// True if a peer has failed during the current wait to become in sync, before it had sent its sessions.
    has_lost_resync_sender: bool,
    all_workers_running: bool,
    /// Usage of the local session table, as advertised in heartbeats.
    owned_sessions: u32,
    used_session_slots: u32,
    session_capacity: u32,
    /// Time of the latest input to the coordinator. A long gap until the next one indicates a process stall.
    last_input_at: Now,
    stall_count: u64,
    /// When the last stall ended.
    stall_ended_at: Option<Now>,
    /// All live members, including witnesses. `alive_peers` holds only the full members.
    alive_peers_and_witnesses: ArrayVec<LivePeer, NODES_MAX>,
    alive_peers: ArrayVec<LivePeer, NODES_MAX>,
    cluster_view: Arc<ClusterLivenessView>,
    last_cluster_view_inputs: Option<ClusterViewInputs>,
    last_allocated_resync_number: u64,
    commands: VecDeque<CoordinatorCommand>,
    policy_freshness_check: PolicyFreshnessCheck,
}

impl ReplicationCoordinator {
    /// Creates a coordinator that has no peers and is not in sync. The first queued command passes the shards
    /// a cluster view without peers.
    pub fn new(local_incarnation: NodeIncarnation, config: CoordinatorConfig, now: Now) -> Self {
        let detection_ms: u32 = config.failure_detector_config.detection_ms();
        let mut cluster_view = ClusterLivenessView::new(local_incarnation, [], [], detection_ms);
        cluster_view.has_quorum = false;
        let cluster_view = Arc::new(cluster_view);
        ReplicationCoordinator {
            local_incarnation,
            shard_count: config.shard_count.max(1),
            failure_detector: FailureDetector::new(local_incarnation, config.failure_detector_config),
            member_state_by_peer: BTreeMap::new(),
            linked_non_members: BTreeMap::new(),
            witness_nodes: BTreeSet::new(),
            member_nodes: BTreeSet::new(),
            is_cluster_member: false,
            is_restore_pending: false,
            awaits_saved_sessions: false,
            sync_state: SessionSyncState::Waiting { since: now, reason: SyncWaitReason::Startup },
            all_workers_running: true,
            owned_sessions: 0,
            used_session_slots: 0,
            session_capacity: 0,
            last_input_at: now,
            has_lost_resync_sender: false,
            stall_count: 0,
            stall_ended_at: None,
            alive_peers_and_witnesses: ArrayVec::new(),
            alive_peers: ArrayVec::new(),
            commands: VecDeque::from([CoordinatorCommand::SetView(cluster_view.clone())]),
            cluster_view,
            last_cluster_view_inputs: None,
            last_allocated_resync_number: 0,
            policy_freshness_check: PolicyFreshnessCheck::default(),
        }
    }

    /// Applies the heartbeat interval and miss count of a new policy.
    pub fn set_detector_config(&mut self, detector: DetectorConfig, now: Now) {
        self.advance_clock(now);
        self.failure_detector.configure(detector);
        self.reevaluate_cluster_view(now);
    }

    /// Sets the full members of the cluster, which excludes witnesses. `nodes` includes this node if it is a
    /// member.
    pub fn set_members(&mut self, nodes: &[u16], now: Now) {
        self.advance_clock(now);
        self.is_cluster_member = nodes.contains(&self.local_incarnation.node);
        self.member_nodes = nodes.iter().copied().collect();
        let is_peer = |node: &u16| nodes.contains(node) && *node != self.local_incarnation.node;
        self.member_state_by_peer.retain(|node, _| is_peer(node));
        let ReplicationCoordinator {
            failure_detector,
            member_state_by_peer,
            linked_non_members,
            witness_nodes,
            ..
        } = self;
        failure_detector
            .retain_members(|node| member_state_by_peer.contains_key(&node) || witness_nodes.contains(&node));
        for node in nodes.iter().copied().filter(is_peer) {
            let unconfirmed = linked_non_members.remove(&node);
            // Take the incarnation from the link only for a new member. For an existing member, heartbeats
            // may already have reported a newer one.
            if let Some((incarnation, _)) = unconfirmed.as_ref().and_then(|s| s.incarnation_and_link_number) {
                failure_detector.set_incarnation(NodeIncarnation { node, incarnation });
            }
            member_state_by_peer.entry(node).or_insert_with(|| unconfirmed.unwrap_or_default());
        }
        self.reevaluate_cluster_view(now);
    }

    /// Sets the members that only vote.
    pub fn set_witnesses(&mut self, nodes: &[u16], now: Now) {
        self.advance_clock(now);
        self.witness_nodes = nodes.iter().copied().collect();
        let ReplicationCoordinator { failure_detector, member_state_by_peer, witness_nodes, .. } = self;
        failure_detector
            .retain_members(|node| member_state_by_peer.contains_key(&node) || witness_nodes.contains(&node));
        self.reevaluate_cluster_view(now);
    }

    /// Processes a heartbeat. The caller must have authenticated it and checked that it is newer than all
    /// earlier heartbeats of that incarnation.
    pub fn on_heartbeat(&mut self, heartbeat: &Heartbeat, now: Now) {
        self.advance_clock(now);
        if self.member_state_by_peer.contains_key(&heartbeat.sender.node) {
            let known_incarnation = self
                .failure_detector
                .peer_state_and_heartbeat_age(heartbeat.sender.node, now)
                .map(|(incarnation, ..)| incarnation);
            self.failure_detector.on_heartbeat(heartbeat, now);
            self.invalidate_stale_resync(heartbeat, known_incarnation);
            self.reevaluate_cluster_view(now);
        } else if self.witness_nodes.contains(&heartbeat.sender.node) {
            self.failure_detector.on_heartbeat(heartbeat, now);
            self.reevaluate_cluster_view(now);
        }
    }

    /// Records that a local shard has applied a complete resync from `node`.
    pub fn on_resync_applied(
        &mut self,
        shard: u16,
        node: u16,
        link_number: u64,
        resync_number: u64,
        now: Now,
    ) {
        self.advance_clock(now);
        let shards = usize::from(self.shard_count);
        let in_range = shard < self.shard_count;
        let Some(member) = self.member_state_mut(node) else { return };
        let Some((incarnation, current_link)) = member.incarnation_and_link_number.filter(|_| in_range)
        else {
            return;
        };
        if current_link != link_number {
            return;
        }
        let is_same = member
            .partially_applied_resync
            .as_ref()
            .is_some_and(|resync| resync.link_number == link_number && resync.resync_number == resync_number);
        let is_newer = member
            .partially_applied_resync
            .as_ref()
            .is_none_or(|resync| resync_number > resync.resync_number);
        if !is_same && is_newer {
            member.partially_applied_resync = Some(PartiallyAppliedResync {
                link_number,
                resync_number,
                shards_done_applying: BTreeSet::new(),
            });
        }
        if let Some(resync) = member.partially_applied_resync.as_mut().filter(|_| is_same || is_newer) {
            resync.shards_done_applying.insert(shard);
            if resync.shards_done_applying.len() == shards {
                (member.resync_completed_by_incarnation, member.completed_resync_link_number) =
                    (Some(incarnation), link_number);
                (member.partially_applied_resync, member.last_resync_request) = (None, None);
                member.resynced_sessions_by_shard.clear();
            }
        }
        self.reevaluate_cluster_view(now);
    }

    /// Records whether a local shard has capacity for the sessions that `node` owns.
    pub fn set_shard_capacity_for_node(&mut self, shard: u16, node: u16, has_capacity: bool, now: Now) {
        self.advance_clock(now);
        let in_range = shard < self.shard_count;
        if let Some(member) = self.member_state_mut(node).filter(|_| in_range) {
            match has_capacity {
                true => member.local_shards_without_capacity.remove(&shard),
                false => member.local_shards_without_capacity.insert(shard),
            };
        }
        self.reevaluate_cluster_view(now);
    }

    /// Records a peer's report of whether it has capacity for the sessions that this node owns.
    pub fn set_peer_has_capacity(&mut self, node: u16, has_capacity: bool) {
        if let Some(member) = self.member_state_mut(node) {
            member.is_table_full = !has_capacity;
        }
    }

    /// Records that a worker stalled for longer than the failure detection time. Takes this node out of sync,
    /// and starts the confirmation that the worker's policy is still current.
    pub fn on_worker_stall(&mut self, now: Now) {
        self.advance_clock(now);
        self.on_local_stall(0, now);
        self.mark_policy_stale(false, now);
        self.reevaluate_cluster_view(now);
    }

    /// Sets the local state that heartbeats advertise: whether all workers are running, the number of
    /// sessions that this node owns, and the used and total slots of the session table.
    pub fn set_advertised_state(&mut self, workers_ok: bool, owned: u32, used: u32, capacity: u32) {
        let used = used.min(capacity);
        self.owned_sessions = owned.min(used);
        self.used_session_slots = used;
        self.session_capacity = capacity;
        self.all_workers_running = workers_ok;
    }

    /// Runs the timers.
    pub fn tick(&mut self, now: Now) {
        self.advance_clock(now);
        self.reevaluate_cluster_view(now);
    }

    /// Removes and returns the oldest queued command.
    pub fn poll_command(&mut self) -> Option<CoordinatorCommand> {
        self.commands.pop_front()
    }

    /// Fills in this node's current state in an outgoing heartbeat.
    pub fn fill_heartbeat(&self, heartbeat: &mut Heartbeat, now: Now) {
        heartbeat.sender = self.local_incarnation;
        heartbeat.in_sync = self.is_in_sync();
        heartbeat.workers_ok = self.all_workers_running;
        heartbeat.owned_sessions = self.owned_sessions;
        heartbeat.used_slots = self.used_session_slots;
        heartbeat.session_capacity = self.session_capacity;
        heartbeat.view_digest = self.cluster_view.owner_candidates_digest();
        heartbeat.seen_peers = self.failure_detector.seen_peers(now);
        for peer in &mut heartbeat.seen_peers {
            peer.is_owed_restored_sessions = self.owes_restored_sessions_to(peer.incarnation.node);
        }
        heartbeat.timers = Some(self.failure_detector.config().timers());
        heartbeat.policy_revision = self.committed_policy_revision();
    }

    /// Returns true if this node has all the sessions that it would need after a failover and all its workers
    /// are running.
    pub fn is_in_sync(&self) -> bool {
        self.sync_state == SessionSyncState::InSync
            && self.all_workers_running
            && !self.is_full_for_live_peer()
    }

    /// Returns true if a local shard has no capacity for the sessions of a live peer. Dead peers do not
    /// count, because their sessions have new owners.
    fn is_full_for_live_peer(&self) -> bool {
        let has_full_shard = |peer: &LivePeer| {
            self.member_state_by_peer
                .get(&peer.id.node)
                .is_some_and(|m| !m.local_shards_without_capacity.is_empty())
        };
        self.alive_peers.iter().any(has_full_shard)
    }

    /// Returns this node's current incarnation.
    pub fn local_incarnation(&self) -> NodeIncarnation {
        self.local_incarnation
    }

    /// Returns the number of sessions that `node` owned according to its last heartbeat, even if the node has
    /// since died.
    pub fn last_advertised_session_count(&self, node: u16) -> Option<u32> {
        self.failure_detector.last_advertised_owned_sessions(node)
    }

    /// Calls `read` with the membership and liveness state that redundancy group elections use.
    pub fn with_election_view<T>(&self, read: impl FnOnce(&ElectionClusterView<'_>) -> T) -> T {
        let adverts: ArrayVec<(u16, &[GroupAdvert]), NODES_MAX> =
            self.failure_detector.group_adverts().take(NODES_MAX).collect();
        let resigned_nodes: ArrayVec<u16, NODES_MAX> =
            self.failure_detector.nodes_with_workers_down().take(NODES_MAX).collect();
        read(&ElectionClusterView {
            members: &self.member_nodes,
            witnesses: &self.witness_nodes,
            live_peers: &self.alive_peers_and_witnesses,
            has_fresh_heartbeats: self.failure_detector.has_fresh_heartbeats(self.last_input_at),
            nodes_with_workers_down: &resigned_nodes,
            adverts: &adverts,
            probe_observations: &[],
            candidates_worse_than_local: &[],
            candidate_ranks: &[],
            slow_peers: &[],
            in_sync: self.is_in_sync(),
            is_restoring: self.is_handover_running(),
            resumed_from_stall_at: self.stall_ended_at,
            failure_detection_ms: u64::from(self.failure_detector.timers().detection_ms),
            missing_member_timeout_ms: self.missing_member_timeout_ms(),
        })
    }

    pub fn failure_detector(&self) -> &FailureDetector {
        &self.failure_detector
    }

    pub fn cluster_view(&self) -> &Arc<ClusterLivenessView> {
        &self.cluster_view
    }

    /// Returns the effective heartbeat interval.
    pub fn heartbeat_interval_ms(&self) -> u32 {
        self.failure_detector.timers().interval_ms
    }

    /// Advances the clock and detects a process stall. Must run before any other input is processed.
    fn advance_clock(&mut self, now: Now) {
        let gap_ms = now.ms_since(self.last_input_at);
        self.last_input_at = self.last_input_at.max(now);
        if gap_ms > u64::from(self.failure_detector.timers().detection_ms) {
            self.queue_command(CoordinatorCommand::LogEvent(CoordinatorEvent::Stalled {
                duration_ms: gap_ms,
            }));
            self.on_local_stall(gap_ms, now);
            self.mark_policy_stale(true, now);
        }
    }

    fn queue_command(&mut self, command: CoordinatorCommand) {
        if self.commands.len() == MAX_QUEUED_COMMANDS {
            self.commands.pop_front();
        }
        self.commands.push_back(command);
    }

    /// Recomputes liveness, sync state and the view, and queues the resulting commands.
    fn reevaluate_cluster_view(&mut self, now: Now) {
        self.failure_detector.mark_timed_out_peers_silent(now);
        self.alive_peers_and_witnesses = self.failure_detector.alive_peers(now);
        let mut alive = self.alive_peers_and_witnesses.clone();
        alive.retain(|peer| self.member_state_by_peer.contains_key(&peer.id.node));
        let before = std::mem::replace(&mut self.alive_peers, alive);
        self.detect_lost_resync_sender(&before);
        self.detect_partition_end(&before, now);
        self.update_sync_state(now);
        self.track_peer_restores(now);
        self.confirm_policy_if_current(now);
        let (dead, newly_alive) =
            (peers_excluding(&before, &self.alive_peers), peers_excluding(&self.alive_peers, &before));
        for peer in &dead {
            self.queue_command(CoordinatorCommand::LogEvent(CoordinatorEvent::PeerDown {
                incarnation: peer.id,
            }));
        }
        for peer in &newly_alive {
            self.queue_command(CoordinatorCommand::LogEvent(CoordinatorEvent::PeerUp {
                incarnation: peer.id,
            }));
        }
        self.update_cluster_view();
        // `PeerDied` must follow the view that excludes the dead peers, whose updates this node now has to
        // relay.
        for peer in &dead {
            self.queue_command(CoordinatorCommand::PeerDied { incarnation: peer.id });
        }
        self.start_resyncs(now);
    }

    /// Rebuilds the view and publishes it if it has changed.
    fn update_cluster_view(&mut self) {
        let has_unreachable_members = self.member_state_by_peer.len() > self.alive_peers.len();
        let (has_quorum, newest_policy_revision) = (self.reaches_majority(), self.newest_policy_revision());
        let restart = RestartProgress {
            awaits_saved_sessions: self.awaits_saved_sessions,
            owes_restored_sessions: self.member_state_by_peer.iter().any(|(node, member)| {
                member.incarnation_and_link_number.is_some() && self.owes_restored_sessions_to(*node)
            }),
            is_handover_running: self.is_handover_running(),
        };
        let view_inputs: ClusterViewInputs = ClusterViewInputs {
            alive_peers: self.alive_peers.clone(),
            is_local_node_in_sync: self.is_in_sync(),
            failure_detection_ms: self.failure_detector.timers().detection_ms,
            has_unreachable_members,
            has_quorum,
            newest_policy_revision,
            restart,
        };
        if self.last_cluster_view_inputs.as_ref() == Some(&view_inputs) {
            return;
        }
        self.last_cluster_view_inputs = Some(view_inputs);
        let in_sync = self.alive_peers.iter().filter(|peer| peer.in_sync).map(|peer| peer.id);
        let local = self.is_in_sync().then_some(self.local_incarnation);
        let detection_ms = self.failure_detector.timers().detection_ms;
        let alive = self.alive_peers.iter().map(|peer| peer.id);
        let mut view =
            ClusterLivenessView::new(self.local_incarnation, alive, in_sync.chain(local), detection_ms);
        (view.has_unreachable_members, view.restart) = (has_unreachable_members, restart);
        (view.has_quorum, view.newest_policy_revision) = (has_quorum, newest_policy_revision);
        if view.owner_candidates() != self.cluster_view.owner_candidates() {
            self.restart_unfinished_handovers();
        }
        if view != *self.cluster_view {
            self.cluster_view = Arc::new(view);
            self.queue_command(CoordinatorCommand::SetView(self.cluster_view.clone()));
        }
    }
}

/// Returns the incarnations that are in `nodes` but not in `excluded`.
fn peers_excluding(nodes: &[LivePeer], excluded: &[LivePeer]) -> ArrayVec<LivePeer, NODES_MAX> {
    nodes.iter().filter(|a| excluded.iter().all(|b| a.id != b.id)).copied().take(NODES_MAX).collect()
}
