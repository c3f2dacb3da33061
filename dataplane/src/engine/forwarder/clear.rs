//! Clears sessions at an operator's request (J10).

use super::revocation::{RevocationTrigger, would_be_readmitted_in_reverse};
use crate::engine::{ChildSessionFilter, Forwarder, SessionFilter, ShardState};
use crate::session::EndReason;
use crate::table::SlotId;
use crate::time::Now;

impl Forwarder {
    /// Like [`ShardState::clear_sessions_without_resets`], but resets the connections that would otherwise continue in reverse.
    /// Stops early if the outbox is full.
    pub fn clear_sessions(
        &mut self,
        state: &mut ShardState,
        cursor: u32,
        scan_max: u32,
        filter: &SessionFilter,
        now: Now,
    ) -> (Option<u32>, u32) {
        clear_sessions_after(state, cursor, scan_max, filter, now, &mut |state, slot| {
            !would_be_readmitted_in_reverse(&state.ending(), slot)
                || self.resetter(state).reset_both_endpoints(slot, RevocationTrigger::Sweep)
        })
    }
}

impl ShardState {
    /// Ends the matching live sessions that this node owns in up to `scan_max` slots from `cursor` (J10).
    /// Their FTP data connections end shortly afterwards, unless the filter has `ChildSessionFilter::Excluded`.
    /// Returns the next cursor (`None` at the end of the table) and the number of sessions cleared.
    /// `session clear` uses [`Forwarder::clear_sessions`] instead.
    pub fn clear_sessions_without_resets(
        &mut self,
        cursor: u32,
        scan_max: u32,
        filter: &SessionFilter,
        now: Now,
    ) -> (Option<u32>, u32) {
        clear_sessions_after(self, cursor, scan_max, filter, now, &mut |_, _| true)
    }
}

/// Calls `prepare` before it clears each session. If that returns false, the next cursor is the session's slot.
fn clear_sessions_after(
    state: &mut ShardState,
    cursor: u32,
    scan_max: u32,
    filter: &SessionFilter,
    now: Now,
    prepare: &mut dyn FnMut(&mut ShardState, SlotId) -> bool,
) -> (Option<u32>, u32) {
    state.clock = now;
    let (end, next) = state.sessions.scan_end_and_next_cursor(cursor, scan_max);
    let mut cleared = 0;
    for slot in (cursor..end).map(SlotId) {
        if state.inspector().is_live_and_matches_filter(slot, filter, now)
            && state.ownership().may_revoke(slot)
        {
            if !prepare(state, slot) {
                return (Some(slot.0), cleared);
            }
            if filter.child_session_filter != ChildSessionFilter::Excluded {
                state.alg.mark_parent_cleared(&state.sessions, slot);
            }
            state.ending().end_session(slot, EndReason::Cleared);
            cleared += 1;
        }
    }
    (next, cleared)
}
