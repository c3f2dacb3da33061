//! Status reporting for the coordinator.

use super::{ReplicationCoordinator, SessionSyncState, SyncWaitReason};
use crate::replication::failure_detector::{PeerAdvertisedState, PeerHeartbeatState};
use tidegate_dataplane::session::owner::NodeIncarnation;
use tidegate_dataplane::time::Now;

/// A snapshot of the coordinator's state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CoordinatorStatus {
    /// This node's current incarnation.
    pub local_incarnation: NodeIncarnation,
    /// Whether this node advertises that it is in sync.
    pub in_sync: bool,
    /// The reason why this node is waiting to become in sync, or `None` if it is not waiting.
    pub sync_wait_reason: Option<SyncWaitReason>,
    /// Live in-sync peers that have not yet completed a resync to this node, by node number.
    pub peers_with_incoming_resync_pending: Vec<u16>,
    /// Whether the session table has no capacity for some sessions that live peers own.
    pub is_table_full: bool,
    /// Whether the saved sessions of one live node have yet to reach another.
    pub is_restoring: bool,
    /// Whether unreachable members have had their time to appear.
    pub is_member_wait_over: bool,
    /// Whether all local workers are running.
    pub all_workers_running: bool,
    /// Number of process or worker stalls longer than the failure detection time.
    pub stall_count: u64,
    /// Number of heartbeats ignored because they came from an old incarnation.
    pub old_incarnation_heartbeats: u64,
    /// All other full members, sorted by node number.
    pub peers: Vec<CoordinatorPeerStatus>,
}

/// This node's view of one other full member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CoordinatorPeerStatus {
    pub node: u16,
    /// The peer's incarnation, if known.
    pub incarnation: Option<u32>,
    /// State derived from the peer's own heartbeats.
    pub heartbeat_state: PeerHeartbeatState,
    /// Whether the peer is alive, according to its own heartbeats or those of a third node.
    pub alive: bool,
    /// Whether the peer is reachable only from a third node.
    pub is_only_indirectly_reachable: bool,
    /// Whether the peer is alive, advertises that it is in sync, and has capacity for this node's sessions.
    pub in_sync: bool,
    /// Whether the peer reported that it has no capacity for this node's sessions.
    pub is_table_full: bool,
    /// Number of the replication link, or `None` while the link is down.
    pub link_number: Option<u64>,
    /// Whether the peer's current incarnation has completed a resync to this node.
    pub resync_complete: bool,
    /// Sessions received so far, while a resync from the peer is incomplete.
    pub resync_received_sessions: Option<u64>,
    /// The state that the peer advertises. `None` unless heartbeats flow in both directions and the peer's
    /// workers are running.
    pub advertised_state: Option<PeerAdvertisedState>,
    /// Time since the peer's latest heartbeat arrived.
    pub last_heartbeat_age_ms: Option<u64>,
    /// `None` until the peer has connected.
    pub uptime_report: Option<UptimeReport>,
}

/// The uptime that an incarnation of a peer reported on its first link.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UptimeReport {
    pub(super) incarnation: u32,
    pub(super) uptime_ms: u64,
    pub(super) received_at: Now,
}

impl ReplicationCoordinator {
    pub fn status(&self, now: Now) -> CoordinatorStatus {
        let sync_wait_reason = match self.sync_state {
            SessionSyncState::InSync => None,
            SessionSyncState::Waiting { reason, .. } => Some(reason),
        };
        CoordinatorStatus {
            local_incarnation: self.local_incarnation,
            in_sync: self.is_in_sync(),
            sync_wait_reason,
            peers_with_incoming_resync_pending: self.peers_yet_to_resync(),
            is_table_full: self.is_full_for_live_peer(),
            is_restoring: self.cluster_view.restart.is_handover_running,
            is_member_wait_over: self.is_member_wait_over(now),
            all_workers_running: self.all_workers_running,
            stall_count: self.stall_count,
            old_incarnation_heartbeats: self.failure_detector.old_incarnation_heartbeats_ignored(),
            peers: self.member_state_by_peer.keys().map(|node| self.peer_report(*node, now)).collect(),
        }
    }

    fn peer_report(&self, node: u16, now: Now) -> CoordinatorPeerStatus {
        let detector_state = self.failure_detector.peer_state_and_heartbeat_age(node, now);
        let alive_peer = self.alive_peers.iter().find(|peer| peer.id.node == node);
        let member = self.member_state_by_peer.get(&node);
        let incarnation =
            alive_peer.map(|peer| peer.id.incarnation).or(detector_state.map(|(it, ..)| it.incarnation));
        let is_table_full = member.is_some_and(|m| m.is_table_full);
        CoordinatorPeerStatus {
            node,
            incarnation,
            heartbeat_state: detector_state.map_or(PeerHeartbeatState::Unknown, |(_, state, _)| state),
            alive: alive_peer.is_some(),
            is_only_indirectly_reachable: alive_peer.is_some_and(|peer| !peer.is_directly_reachable),
            in_sync: alive_peer.is_some_and(|peer| peer.in_sync) && !is_table_full,
            is_table_full,
            link_number: member.and_then(|m| m.incarnation_and_link_number).map(|(_, link)| link),
            resync_complete: member.is_some_and(|m| {
                m.resync_completed_by_incarnation.is_some()
                    && m.resync_completed_by_incarnation == incarnation
            }),
            resync_received_sessions: member
                .and_then(|m| m.resynced_sessions_by_shard.values().copied().reduce(|a, b| a + b)),
            advertised_state: self.failure_detector.advertised_state(node),
            last_heartbeat_age_ms: detector_state.and_then(|(_, _, age)| age),
            uptime_report: member.and_then(|m| m.uptime_report),
        }
    }
}
