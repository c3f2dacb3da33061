//! Tracks TCP connections that open and close in the XDP fast path
//! (`docs/internals/express-lane.md#opening-and-closing`). The handshake and FIN flags that the fast path
//! records update the session's state and timeout, and are reported to watchers and peers, as `track` does
//! for a segment.

use crate::engine::Book;
use crate::session::{State, tcp};
use crate::table::SlotId;
use crate::time::Now;

/// The TCP states that a connection can reach in the fast path, in order. The fast path never skips one.
const STEPS: [State; 4] = [State::Established, State::HalfClosed, State::TimeWait, State::Closed];

impl Book {
    /// Applies the TCP state changes of all sessions in which the fast path has recorded new handshake or FIN
    /// flags. The sweep calls this at most once per millisecond. Call it before inspecting sessions or
    /// changing the policy.
    pub fn follow_lanes(&mut self, now: Now) {
        (self.clock, self.followed_at) = (now, now);
        self.sessions.settle_left();
        let used = self.sessions.slots_used();
        self.sessions.express.marks().take(used, |slot| {
            if slot.0 < used && self.sessions.hot(slot).in_use() {
                self.follow_lane(slot);
            }
        });
    }

    /// Merges the fast path's counters and TCP state into the session. This may end the session (J6
    /// `fin_invalidate`).
    #[inline]
    pub(in crate::engine) fn follow_lane(&mut self, slot: SlotId) {
        self.sessions.catch_up(slot);
        if self.sessions.cold(slot).unfollowed != 0 {
            self.follow_facts(slot);
            self.end_if_over(slot);
        }
    }

    /// Updates the session's state and timeout from the TCP flags that the fast path recorded, and notifies
    /// watchers and peers. Does not end the session.
    #[cold]
    pub(super) fn follow_facts(&mut self, slot: SlotId) {
        let cold = self.sessions.counted_mut(slot);
        cold.unfollowed = 0;
        let [first, reply] = cold.wings.map(|wing| wing.bits);
        let (state, base) = (tcp::derive(first, reply), tcp::derive_base(first, reply));
        let before = State::from_u8(self.sessions.hot(slot).state);
        // The intermediate states matter only while an operator is watching session events.
        let last = if self.watched { base } else { before };
        for step in STEPS.into_iter().filter(|step| before < *step && *step <= last) {
            let from = self.sessions.hot(slot).state;
            self.sessions.follow(slot, step, self.tcp_class_in(slot, step));
            self.report_change(slot, from);
        }
        let class = self.tcp_class_in(slot, base);
        self.sessions.follow(slot, state, class);
        if state < State::Closed {
            self.sessions.express.go_on(slot, self.sessions.expiry.expiry_ms(class)[0]);
        } else {
            self.sessions.leave_lane(slot);
        }
        if state != before {
            self.note_if_over(slot);
        }
        self.log_change(slot);
    }
}
