//! Ends a UDP session soon after "port unreachable" (J9). The delay serves peers that open their port a moment
//! late, as in hole punching or a call's early media.

use crate::engine::ShardState;
use crate::session::EndReason;
use crate::session::record::SessionId;
use crate::table::SlotId;
use crate::time::Now;
use std::collections::VecDeque;

const DELAY_MS: u64 = 4_000;
/// Beyond this number, the oldest session is checked early.
const WAITING_SESSIONS_MAX: usize = 16_384;

struct WaitingSession {
    slot: SlotId,
    id: SessionId,
    /// This node's packet counts when the error arrived.
    packets: [u64; 2],
    ends_at: Now,
}

/// The sessions that have received the error, oldest first.
pub(super) struct UnreachablePorts(VecDeque<WaitingSession>);

impl Default for UnreachablePorts {
    fn default() -> Self {
        UnreachablePorts(VecDeque::with_capacity(WAITING_SESSIONS_MAX))
    }
}

impl UnreachablePorts {
    pub(super) fn record(&mut self, state: &mut ShardState, slot: SlotId) {
        let cold = state.sessions.cold_lines(slot);
        let ends_at = Now(state.clock.0 + DELAY_MS);
        self.0.push_back(WaitingSession { slot, id: cold.id(), packets: cold.packets_by_direction, ends_at });
        if self.0.len() == WAITING_SESSIONS_MAX {
            self.end_oldest_if_unused(state);
        }
    }

    #[inline]
    pub(super) fn end_unused_sessions(&mut self, state: &mut ShardState) {
        while self.0.front().is_some_and(|it| it.ends_at <= state.clock) {
            self.end_oldest_if_unused(state);
        }
    }

    fn end_oldest_if_unused(&mut self, state: &mut ShardState) {
        let Some(WaitingSession { slot, id, packets, .. }) = self.0.pop_front() else { return };
        let (hot, cold) = state.sessions.snapshot_including_fastpath(slot);
        // Peers report a flow's second packet and first reply at once, but later packets too late for this decision.
        if hot.in_use()
            && (cold.id(), cold.packets_by_direction) == (id, packets)
            && (state.ownership().is_sole_forwarder(slot)
                || matches!(state.replication.peer_packets_and_bytes(slot).0, [0 | 1, 0]))
        {
            state.ending().end_session(slot, EndReason::Closed);
        }
    }
}
