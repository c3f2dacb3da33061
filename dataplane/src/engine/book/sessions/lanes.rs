//! What the express lane means for the sessions of the table (`docs/internals/express-lane.md`).
//!
//! A session in the lane goes on without its engine. So whoever looks one up first takes over what the lane has counted, and
//! whoever changes one takes it out.

use super::Sessions;
use crate::express::{LaneNews, LanePosition};
use crate::names::ClassId;
use crate::session::State;
use crate::session::record::{Cold, WingFacts};
use crate::session::tcp::{max_fast_path_lag, phase, phase_of};
use crate::table::{HotLine, SlotId};

impl Sessions {
    /// Takes over what the lane has counted of a session.
    #[inline]
    pub(in crate::engine) fn catch_up(&mut self, slot: SlotId) {
        if self.express.holds(slot) {
            self.take_news(slot);
        }
    }

    /// The same for a range of slots.
    pub(in crate::engine) fn catch_up_all(&mut self, slots: std::ops::Range<u32>) {
        let mut from = slots.start;
        while let Some(slot) = self.express.next_held(from, slots.end) {
            self.take_news(slot);
            from = slot.0 + 1;
        }
    }

    #[cold]
    fn take_news(&mut self, slot: SlotId) {
        if let Some(news) = self.express.take(slot) {
            let (hot, cold) = self.table.both_mut(slot);
            news.join(hot, cold);
        }
    }

    /// Takes a session out of the lane: its packets come to the engine again.
    #[inline]
    pub(in crate::engine) fn leave_lane(&mut self, slot: SlotId) {
        if self.express.holds(slot) {
            self.express.leave(slot, self.table.cold(slot).id());
            self.take_news(slot);
        }
    }

    /// Returns true if the engine has forwarded so much data in direction `wing` that the XDP program, which has not seen
    /// that data, could accept a segment or an acknowledgement from before the window.
    pub(in crate::engine) fn is_fast_path_behind(&self, slot: SlotId, wing: usize) -> bool {
        let wings: &[WingFacts; 2] = &self.table.cold(slot).wings;
        self.express.sent(slot, wing).is_some_and(|sent: u32| {
            // The program runs concurrently, so it may also be ahead.
            wings[wing].seq_max.wrapping_sub(sent) as i32 > max_fast_path_lag(&wings[1 - wing]) as i32
        })
    }

    /// Packets that were on their way by a lane while its session left it.
    #[inline]
    pub(in crate::engine) fn settle_left(&mut self) {
        while let Some((slot, id)) = self.express.next_left() {
            if self.express.holds(slot) {
                // What it has counted is of the session that has it now.
                continue;
            }
            let is_there = self.table.hot(slot).in_use() && self.table.cold(slot).id() == id;
            match self.express.take(slot) {
                Some(news) if is_there => {
                    let (hot, cold) = self.table.both_mut(slot);
                    news.join(hot, cold);
                }
                _ => {}
            }
        }
    }

    /// A session as it is, with what the lane has counted of it. For who only looks.
    pub(in crate::engine) fn as_seen(&self, slot: SlotId) -> (HotLine, Cold) {
        let (mut hot, mut cold) = (*self.table.hot(slot), *self.table.cold(slot));
        if let Some(news) = self.express.look(slot) {
            LaneNews::join(&news, &mut hot, &mut cold);
        }
        (hot, cold)
    }

    /// A packet restarts the idle timer.
    #[inline]
    pub(in crate::engine) fn see(&mut self, slot: SlotId, now_ms32: u32) {
        self.table.hot_mut(slot).last_seen_ms = now_ms32;
    }

    /// A session gets the state and the class that the facts of its lane lead to. It stays in the lane.
    pub(in crate::engine) fn follow(&mut self, slot: SlotId, state: State, class: ClassId) {
        let hot = self.table.hot_mut(slot);
        (hot.state, hot.class) = (state as u8, class);
    }

    /// The lines that packets are counted in, and where the wings of a connection are.
    #[inline]
    pub(in crate::engine) fn counted_mut(&mut self, slot: SlotId) -> &mut Cold {
        self.table.cold_mut(slot)
    }

    /// Where a wing is, as the lane goes on from it.
    pub(in crate::engine) fn position(&self, slot: SlotId, wing: usize) -> LanePosition {
        let (hot, cold) = (self.table.hot(slot), self.table.cold(slot));
        let facts = &cold.wings[wing];
        // Only of TCP it matters which wing it was.
        let seen_ms = if cold.tcp_seen_ms[wing] == 0 { hot.last_seen_ms } else { cold.tcp_seen_ms[wing] };
        let phase = phase_of(facts, &cold.wings[1 - wing]);
        LanePosition {
            seen_ms,
            sent: facts.seq_max,
            // What it has not said yet will be just this.
            acked: if phase & phase::OWES_ACK == 0 { facts.ack_max } else { cold.wings[1 - wing].seq_max },
            edge: facts.edge_max,
            window: facts.window_max,
            phase,
        }
    }
}
