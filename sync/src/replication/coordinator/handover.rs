//! Sends a node's restored sessions to its peers, in a resync (`docs/internals/replication-exchange.md#saved-sessions`).
//!
//! The resync fills the link, so new flows would fail if they used both of its ends. Only one of the two nodes is
//! therefore in sync until it has ended.

use super::{MemberReplicationState, ReplicationCoordinator};
use tidegate_dataplane::time::Now;

/// The state of the sessions that this node saved before it started.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RestoreState {
    /// The node stays out of sync, so that it neither allocates their NAT ports nor resets their connections.
    Pending,
    /// They are in the table, but not in the change log.
    NeedsHandover,
    /// There are none.
    Done,
}

impl RestoreState {
    /// Returns the state once the file has been restored or discarded. `sessions_read` is 0 for a discarded one.
    pub fn after(sessions_read: usize) -> RestoreState {
        match sessions_read > 0 {
            true => RestoreState::NeedsHandover,
            false => RestoreState::Done,
        }
    }
}

impl MemberReplicationState {
    /// Replaces any running resync, because it lacks restored sessions or would have to be repeated.
    fn restart_handover(&mut self, now: Now) {
        (self.latest_outgoing_resync, self.resync_pending_since) = (None, Some(now));
        self.is_owed_restored_sessions = true;
    }
}

impl ReplicationCoordinator {
    /// May be repeated. Only the change from `Pending` to `NeedsHandover` starts the handover.
    pub fn set_restore_state(&mut self, state: RestoreState, now: Now) {
        let was_pending = std::mem::replace(&mut self.is_restore_pending, state == RestoreState::Pending);
        if was_pending && state == RestoreState::NeedsHandover {
            self.member_state_by_peer.values_mut().for_each(|member| member.restart_handover(now));
        }
    }

    /// Call this when the owners change. The peers would otherwise ask for another resync once they are ready.
    pub(super) fn restart_unfinished_handovers(&mut self) {
        let unfinished = self.member_state_by_peer.values_mut().filter(|it| it.is_owed_restored_sessions);
        unfinished.for_each(|member| member.restart_handover(self.last_input_at));
    }

    pub(super) fn owes_restored_sessions_to(&self, node: u16) -> bool {
        self.member_state_by_peer
            .get(&node)
            .is_some_and(|it| self.is_restore_pending || it.is_owed_restored_sessions)
    }

    pub(super) fn is_owed_restored_sessions_by(&self, node: u16) -> bool {
        self.failure_detector.peers_owed_restored_sessions_by(node).any(|it| it == self.local_incarnation)
    }

    pub(super) fn is_handover_running(&self) -> bool {
        self.alive_peers.iter().any(|peer| {
            // A third member does not report whether a starting peer has a file.
            !(peer.is_directly_reachable || peer.in_sync)
                || self.owes_restored_sessions_to(peer.id.node)
                || self.failure_detector.peers_owed_restored_sessions_by(peer.id.node).next().is_some()
        })
    }

    /// Returns true if a node that started `waited_ms` ago must stay out of sync because of a handover.
    pub(super) fn must_await_handover(&self, waited_ms: u64) -> bool {
        let has_in_sync_peer = self.alive_peers.iter().any(|peer| peer.in_sync);
        self.alive_peers.iter().any(|peer| {
            let node = peer.id.node;
            let (owes, is_owed) =
                (self.owes_restored_sessions_to(node), self.is_owed_restored_sessions_by(node));
            if peer.in_sync {
                return owes || is_owed;
            }
            // Of two nodes with files, the lower ID goes first. A peer that is stuck in its restore must not keep the
            // site down.
            is_owed
                && !(owes && self.local_incarnation.node < node)
                && !has_in_sync_peer
                && waited_ms < 2 * self.missing_member_timeout_ms()
        })
    }

    /// Returns true if this node has restored sessions to send, and no member can bring it others.
    pub(super) fn may_forward_during_handover(&self) -> bool {
        let members = &self.member_state_by_peer;
        members.values().any(|it| it.is_owed_restored_sessions)
            && members.iter().all(|(node, member)| {
                self.alive_peers.iter().any(|peer| peer.id.node == *node)
                    || member.last_synced_incarnation.is_some()
                        && member.resync_completed_by_incarnation == member.last_synced_incarnation
            })
    }
}
