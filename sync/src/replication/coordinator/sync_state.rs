//! This node's sync state and its transitions.

use super::{CoordinatorCommand, CoordinatorEvent, ReplicationCoordinator};
use crate::live_peer::LivePeer;
use crate::replication::ResyncReason;
use crate::replication::heartbeat::Heartbeat;
use tidegate_dataplane::session::owner::NodeIncarnation;
use tidegate_dataplane::time::Now;

/// A node that reaches no peer is in its first sync for at least this long.
pub(super) const MEMBER_WAIT_MIN_MS: u64 = 3_000;
/// The longest wait before a node that is out of sync repeats its request for a resync.
const RESYNC_REQUEST_WAIT_MAX_MS: u64 = 120_000;

/// Whether this node has the sessions of its peers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SessionSyncState {
    /// This node has all sessions that its peers own.
    InSync,
    /// This node is missing sessions, or may be.
    Waiting {
        /// Start of the wait to become in sync, from which timeouts are measured.
        since: Now,
        reason: SyncWaitReason,
    },
}

/// The reason why a node is not in sync.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, strum::IntoStaticStr)]
#[strum(const_into_str)]
pub enum SyncWaitReason {
    /// The node has just started.
    #[strum(serialize = "start")]
    Startup,
    /// The process or a worker stalled.
    #[strum(serialize = "paused")]
    Stalled,
    /// The node was on the minority side of a partition.
    #[strum(serialize = "cut_off")]
    Partitioned,
}

impl ReplicationCoordinator {
    /// Returns how long to wait for unreachable members: ten detection times, but at least 3 s.
    pub fn missing_member_timeout_ms(&self) -> u64 {
        (10 * u64::from(self.failure_detector.timers().detection_ms)).max(MEMBER_WAIT_MIN_MS)
    }

    /// Returns true if this node is not, or no longer, waiting for unreachable members to appear.
    pub(super) fn is_member_wait_over(&self, now: Now) -> bool {
        let SessionSyncState::Waiting { since, .. } = self.sync_state else { return true };
        self.is_cluster_member
            && (self.member_state_by_peer.is_empty()
                || now.ms_since(since) >= self.missing_member_timeout_ms())
    }

    /// Takes this node out of sync after a stall of the process or a worker. Peers may have declared the node
    /// dead, and their messages may still be queued.
    pub(super) fn on_local_stall(&mut self, gap_ms: u64, now: Now) {
        self.stall_count += 1;
        self.stall_ended_at = Some(now);
        self.failure_detector.start_stall_grace_period(now);
        self.sync_state = match self.sync_state {
            // The node is already out of sync. Keep its timeout running, without counting the time of the
            // stall.
            SessionSyncState::Waiting { since, reason } => {
                SessionSyncState::Waiting { since: Now(since.0 + gap_ms), reason }
            }
            SessionSyncState::InSync => {
                SessionSyncState::Waiting { since: now, reason: SyncWaitReason::Stalled }
            }
        };
    }

    pub(super) fn is_recovering_from_stall(&self) -> bool {
        matches!(self.sync_state, SessionSyncState::Waiting { reason: SyncWaitReason::Stalled, .. })
    }

    /// Invalidates a peer's completed resync if the peer has restarted, or if its heartbeat does not list
    /// this node during recovery from a stall. In the second case the peer has declared this node dead and
    /// advertised that, so the updates that it has sent since are incomplete. `known_incarnation` is the
    /// peer's previously known incarnation.
    pub(super) fn invalidate_stale_resync(
        &mut self,
        heartbeat: &Heartbeat,
        known_incarnation: Option<NodeIncarnation>,
    ) {
        let is_recovering_from_stall = self.is_recovering_from_stall();
        if let Some(member) = self.member_state_by_peer.get_mut(&heartbeat.sender.node) {
            if known_incarnation.is_some_and(|incarnation| incarnation != heartbeat.sender) {
                member.resync_completed_by_incarnation = member
                    .resync_completed_by_incarnation
                    .filter(|incarnation| *incarnation == heartbeat.sender.incarnation);
            }
            // Those heartbeats may have been lost, so a lost link counts too, unless the peer stalled as well.
            let has_run_alone = std::mem::take(&mut member.has_lost_link_in_stall) && heartbeat.in_sync;
            if is_recovering_from_stall && (has_run_alone || !heartbeat.lists_peer(self.local_incarnation)) {
                member.resync_completed_by_incarnation = None;
            }
        }
    }

    /// Invalidates the completed resyncs if this node was waiting for a peer in `before` that has since died or
    /// fallen out of sync. The other peers have inherited its sessions, which their resyncs did not include.
    pub(super) fn detect_lost_resync_sender(&mut self, before: &[LivePeer]) {
        let is_lost = |sender: &LivePeer| {
            self.is_yet_to_resync(sender)
                && !self.alive_peers.iter().any(|peer| peer.id == sender.id && peer.in_sync)
        };
        if self.sync_state == SessionSyncState::InSync {
            return;
        }
        let Some(lost_node) = before.iter().find(|peer| is_lost(peer)).map(|peer| peer.id.node) else {
            return;
        };
        for (_, member) in self.member_state_by_peer.iter_mut().filter(|(node, _)| **node != lost_node) {
            self.has_lost_resync_sender |= member.resync_completed_by_incarnation.take().is_some();
        }
    }

    /// Detects the end of a partition, when in-sync peers that are not in `before` become alive. If they
    /// outnumber the in-sync nodes on this side, this node goes out of sync, unless its links to them stayed
    /// up throughout.
    pub(super) fn detect_partition_end(&mut self, before: &[LivePeer], now: Now) {
        if self.sync_state != SessionSyncState::InSync {
            return;
        }
        let was_on_this_side =
            |incarnation: NodeIncarnation| before.iter().any(|peer| peer.id == incarnation);
        let other_side = self.alive_peers.iter().filter(|peer| peer.in_sync && !was_on_this_side(peer.id));
        let missed_updates = other_side.clone().any(|peer| self.may_have_missed_updates(peer.id));
        let this_side_count = 1 + before.iter().filter(|peer| peer.in_sync).count();
        if missed_updates && other_side.count() > this_side_count {
            self.mark_partitioned(now);
        }
    }

    /// Returns true if updates from this incarnation may have been lost, because it has not completed a
    /// resync over the current link.
    fn may_have_missed_updates(&self, incarnation: NodeIncarnation) -> bool {
        self.member_state_by_peer.get(&incarnation.node).is_none_or(|m| {
            m.resync_completed_by_incarnation != Some(incarnation.incarnation)
                || m.incarnation_and_link_number
                    .is_none_or(|(_, link)| link != m.completed_resync_link_number)
        })
    }

    fn mark_partitioned(&mut self, now: Now) {
        self.sync_state = SessionSyncState::Waiting { since: now, reason: SyncWaitReason::Partitioned };
        for member in self.member_state_by_peer.values_mut() {
            member.resync_completed_by_incarnation = None;
        }
        self.queue_command(CoordinatorCommand::LogEvent(CoordinatorEvent::Partitioned));
    }

    /// Moves this node to the in-sync state if the conditions in the coordinator's module documentation are
    /// met. Otherwise requests the missing resyncs that peers do not send by themselves.
    pub(super) fn update_sync_state(&mut self, now: Now) {
        let SessionSyncState::Waiting { since, reason } = self.sync_state else { return };
        if !self.is_cluster_member {
            return;
        }
        let missing = self.peers_yet_to_resync();
        let has_in_sync_peer = self.alive_peers.iter().any(|peer| peer.in_sync);
        let waited_ms = now.ms_since(since);
        let ready = match (reason, has_in_sync_peer) {
            // Allow one detection time for heartbeats to reveal that a peer declared this node dead.
            (SyncWaitReason::Stalled, true) => missing.is_empty() && waited_ms >= self.failure_detection_ms(),
            (_, true) => missing.is_empty(),
            // Every live peer has been detected after three detection times.
            (SyncWaitReason::Stalled, false) => {
                self.member_state_by_peer.is_empty() || waited_ms >= 3 * self.failure_detection_ms()
            }
            (_, false) => self.is_member_wait_over(now) || self.may_forward_during_handover(),
        };
        let awaits_handover = reason == SyncWaitReason::Startup && self.must_await_handover(waited_ms);
        if ready && !self.is_restore_pending && !awaits_handover {
            (self.sync_state, self.has_lost_resync_sender) = (SessionSyncState::InSync, false);
            self.queue_command(CoordinatorCommand::LogEvent(CoordinatorEvent::InSync));
            self.queue_command(CoordinatorCommand::ResumeAgeing);
        } else if let Some(reason) = self.resync_request_reason(reason) {
            self.request_resyncs(&missing, reason, now);
        }
    }

    /// Returns the live in-sync peers that have not yet completed a resync to this node.
    pub(super) fn peers_yet_to_resync(&self) -> Vec<u16> {
        self.alive_peers.iter().filter(|peer| self.is_yet_to_resync(peer)).map(|peer| peer.id.node).collect()
    }

    pub(super) fn is_yet_to_resync(&self, peer: &LivePeer) -> bool {
        peer.in_sync
            && self
                .member_state_by_peer
                .get(&peer.id.node)
                .is_none_or(|m| m.resync_completed_by_incarnation != Some(peer.id.incarnation))
    }

    fn failure_detection_ms(&self) -> u64 {
        u64::from(self.failure_detector.timers().detection_ms)
    }

    /// Records how many sessions a local shard has received in the running resync from `node`, and postpones the
    /// next request for one.
    pub fn on_resync_progress(&mut self, shard: u16, node: u16, sessions: u64, now: Now) {
        let first_wait_ms = self.missing_member_timeout_ms();
        let is_handover = self.is_owed_restored_sessions_by(node);
        if let Some(member) = self.member_state_mut(node) {
            // The resyncs before a handover lacked the restored sessions.
            member.resync_completed_by_incarnation.take_if(|_| is_handover);
            member.resynced_sessions_by_shard.insert(shard, sessions);
            member.last_resync_request.get_or_insert((now, first_wait_ms)).0 = now;
        }
    }

    fn request_resyncs(&mut self, nodes: &[u16], reason: ResyncReason, now: Now) {
        // The wait doubles, because a resync that does not fit into the table never completes.
        let first_wait_ms = self.missing_member_timeout_ms();
        for node in nodes {
            let Some(member) = self.member_state_by_peer.get_mut(node) else { continue };
            let due = member.last_resync_request.is_none_or(|(at, wait_ms)| now.ms_since(at) >= wait_ms)
                && member.partially_applied_resync.is_none();
            if due && member.incarnation_and_link_number.is_some() {
                let wait_ms = member.last_resync_request.map_or(first_wait_ms, |(_, wait_ms)| 2 * wait_ms);
                member.last_resync_request = Some((now, wait_ms.min(RESYNC_REQUEST_WAIT_MAX_MS)));
                self.queue_command(CoordinatorCommand::RequestResync { node: *node, reason });
            }
        }
    }

    /// Returns the reason to put in a resync request. The first resync after startup needs no request, because
    /// peers send one to every new incarnation.
    fn resync_request_reason(&self, reason: SyncWaitReason) -> Option<ResyncReason> {
        match reason {
            SyncWaitReason::Startup => {
                self.has_lost_resync_sender.then_some(ResyncReason::SessionOriginNodeDied)
            }
            SyncWaitReason::Stalled => Some(ResyncReason::Stalled),
            SyncWaitReason::Partitioned => Some(ResyncReason::Partitioned),
        }
    }
}
