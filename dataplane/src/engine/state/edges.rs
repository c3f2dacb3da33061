//! Decides whether this node resets a connection that only the time denies
//! (`docs/internals/rule-search.md#timed-rules`). The cluster may have a newer policy that permits the connection, and
//! unlike a deletion, a reset cannot be refused.

use crate::addr::proto;
use crate::engine::state::borrowers::Ending;
use crate::injected_bug::{InjectedBug, is_injected};
use crate::session::{EndReason, State};
use crate::table::SlotId;

/// Time that a node waits for a newer policy before it lets its peers judge its connections.
const NEWER_POLICY_WAIT_MS: u64 = 5_000;

/// What a node does with a session that only the time denies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) enum EdgeAction {
    /// End the session, with resets if it is an open connection.
    End,
    /// Keep the session, which forwards nothing. The sweep finds it again.
    Pause,
    /// End the session without resets. Each peer refuses the deletion or sends them.
    LeaveToPeers,
}

impl Ending<'_> {
    pub(in crate::engine) fn edge_action(&mut self, slot: SlotId) -> EdgeAction {
        self.leave_fastpath(slot);
        if !self.is_resettable(slot) || self.may_reset_by_time(self.is_last_router_of(slot)) {
            return EdgeAction::End;
        }
        let has_peer: bool = self.cluster_view.as_ref().is_some_and(|view| view.alive_nodes().len() > 1);
        let has_waited: bool =
            self.clock.ms_since(self.activation.newest_revision_changed_at) >= NEWER_POLICY_WAIT_MS;
        if has_peer && has_waited && self.lacks_newest_policy() && self.is_replicated(slot) {
            EdgeAction::LeaveToPeers
        } else {
            EdgeAction::Pause
        }
    }

    /// Returns true if this node may reset a connection because of the time. Without a quorum it cannot know that its
    /// policy is current, so it resets only what depends on it anyway.
    pub(in crate::engine) fn may_reset_by_time(&self, is_last_router: bool) -> bool {
        let has_quorum: bool = self.cluster_view.as_ref().is_none_or(|view| view.has_quorum)
            || is_injected(InjectedBug::QuorumAssumed);
        !self.activation.is_stale
            && !self.lacks_newest_policy()
            && (has_quorum || self.reset_queue.is_active_for_any_group || is_last_router)
    }

    /// Queues the resets if the session is an open connection. Returns false if the queue is full.
    pub(in crate::engine) fn queue_edge_resets(&mut self, slot: SlotId) -> bool {
        if !self.is_resettable(slot) {
            return true;
        }
        if !self.reset_queue.has_room_for_session() {
            return false;
        }
        let resets = self.resets_for(slot, EndReason::Denied);
        for reset in resets.resets {
            self.limits.shared().remember_reset(&reset.segment.tuple.reversed(), self.clock);
        }
        self.push_resets(resets, true);
        true
    }

    fn is_resettable(&self, slot: SlotId) -> bool {
        let hot = self.sessions.hot(slot);
        hot.protocol == proto::TCP && !State::from_u8(hot.connection_state).is_closing()
    }

    fn lacks_newest_policy(&self) -> bool {
        self.cluster_view
            .as_ref()
            .is_some_and(|view| self.evaluator().lacks_revision(view.newest_policy_revision))
    }

    /// Returns true if the policy has no groups, and this node has forwarded the session's last packet.
    fn is_last_router_of(&self, slot: SlotId) -> bool {
        self.policy.as_ref().is_some_and(|policy| policy.groups().is_empty())
            && self.replication.has_forwarded_last_packet(self.sessions, slot)
    }
}
