//! Keeps the session table consistent with the XDP fast path (`docs/internals/express-lane.md`).
//!
//! Packets of an offloaded session bypass the engine. Code that reads such a session must first merge the
//! fast path's counters and state, and code that modifies it must first remove it from the fast path.

use super::Sessions;
use crate::express::{LaneNews, LanePosition};
use crate::names::ClassId;
use crate::session::State;
use crate::session::record::{Cold, WingFacts};
use crate::session::tcp::{max_fast_path_lag, phase, phase_of};
use crate::table::{HotLine, SlotId};

impl Sessions {
    /// Merges the fast path's counters and state into the session, if it is offloaded.
    #[inline]
    pub(in crate::engine) fn catch_up(&mut self, slot: SlotId) {
        if self.express.holds(slot) {
            self.take_news(slot);
        }
    }

    /// Like `catch_up`, for every offloaded session in `slots`.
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

    /// Removes the session from the fast path and merges its counters. Its packets go to the engine again.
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
            // The XDP program runs concurrently, so its sequence number may also be ahead of the engine's.
            wings[wing].seq_max.wrapping_sub(sent) as i32 > max_fast_path_lag(&wings[1 - wing]) as i32
        })
    }

    /// Merges the counters of packets that the XDP program was still forwarding when their session was
    /// removed from the fast path. If the session has ended since, they are not added to any session.
    #[inline]
    pub(in crate::engine) fn settle_left(&mut self) {
        while let Some((slot, id)) = self.express.next_left() {
            if self.express.holds(slot) {
                // The slot has been offloaded again, so the counters belong to its current session.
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

    /// Returns a snapshot of the session that includes the fast path's counters and state. Modifies nothing.
    pub(in crate::engine) fn as_seen(&self, slot: SlotId) -> (HotLine, Cold) {
        let (mut hot, mut cold) = (*self.table.hot(slot), *self.table.cold(slot));
        if let Some(news) = self.express.look(slot) {
            LaneNews::join(&news, &mut hot, &mut cold);
        }
        (hot, cold)
    }

    /// Restarts the session's idle timer without removing it from the fast path.
    #[inline]
    pub(in crate::engine) fn see(&mut self, slot: SlotId, now_ms32: u32) {
        self.table.hot_mut(slot).last_seen_ms = now_ms32;
    }

    /// Sets the state and timeout class derived from the TCP flags that the fast path saw. The session stays
    /// offloaded.
    pub(in crate::engine) fn follow(&mut self, slot: SlotId, state: State, class: ClassId) {
        let hot = self.table.hot_mut(slot);
        (hot.state, hot.class) = (state as u8, class);
    }

    /// Returns the session's cold data for per-packet updates (counters and TCP sequence state), without
    /// removing the session from the fast path.
    #[inline]
    pub(in crate::engine) fn counted_mut(&mut self, slot: SlotId) -> &mut Cold {
        self.table.cold_mut(slot)
    }

    /// Returns the TCP sequence state of direction `wing`, from which the fast path continues.
    pub(in crate::engine) fn position(&self, slot: SlotId, wing: usize) -> LanePosition {
        let (hot, cold) = (self.table.hot(slot), self.table.cold(slot));
        let facts = &cold.wings[wing];
        // Only TCP keeps a last-seen time per direction.
        let seen_ms = if cold.tcp_seen_ms[wing] == 0 { hot.last_seen_ms } else { cold.tcp_seen_ms[wing] };
        let phase = phase_of(facts, &cold.wings[1 - wing]);
        LanePosition {
            seen_ms,
            sent: facts.seq_max,
            // If this side has not acknowledged the other side's SYN yet, use the acknowledgement number that
            // it will send.
            acked: if phase & phase::OWES_ACK == 0 { facts.ack_max } else { cold.wings[1 - wing].seq_max },
            edge: facts.edge_max,
            window: facts.window_max,
            phase,
        }
    }
}
