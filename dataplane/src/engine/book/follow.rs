//! Connections that open and close in the express lane (`docs/internals/express-lane.md#opening-and-closing`): state, timeout,
//! watchers and other nodes follow the facts that the lane has added, as they follow a segment in `track`.

use crate::engine::Book;
use crate::session::{State, tcp};
use crate::table::SlotId;
use crate::time::Now;

/// The states that the lane leads a connection to. It leaves out none of them.
const STEPS: [State; 4] = [State::Established, State::HalfClosed, State::TimeWait, State::Closed];

impl Book {
    /// Follows all connections that the lane has marked. The sweep does so once in a millisecond; whoever is about to look at
    /// sessions or to change the policy does it first.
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

    /// Takes over all that the lane knows of a session. That may end it (J6 `fin_invalidate`).
    #[inline]
    pub(in crate::engine) fn follow_lane(&mut self, slot: SlotId) {
        self.sessions.catch_up(slot);
        if self.sessions.cold(slot).unfollowed != 0 {
            self.follow_facts(slot);
            self.end_if_over(slot);
        }
    }

    /// Draws the conclusions from the facts that the lane has added to a session, short of ending it.
    #[cold]
    pub(super) fn follow_facts(&mut self, slot: SlotId) {
        let cold = self.sessions.counted_mut(slot);
        cold.unfollowed = 0;
        let [first, reply] = cold.wings.map(|wing| wing.bits);
        let (state, base) = (tcp::derive(first, reply), tcp::derive_base(first, reply));
        let before = State::from_u8(self.sessions.hot(slot).state);
        // Only a watcher needs the states in between.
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
