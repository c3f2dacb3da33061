//! Keeps the session table consistent with the XDP fast path (`docs/internals/fast-path.md`).
//!
//! Packets of an offloaded session bypass the engine. Code that reads such a session must first merge the
//! fast path's counters and state, and code that modifies it must first remove it from the fast path.

use super::Sessions;
use crate::fastpath::{FastPathDirState, FastPathSessionUpdate};
use crate::names::TimeoutClassId;
use crate::session::record::{ColdLines, DirectionState};
use crate::session::tcp::{PeerTcpState, fastpath_phase, max_fastpath_seq_lag, merge_peer_state, phase};
use crate::session::{Direction, State};
use crate::table::{HotLine, SlotId};

impl Sessions {
    /// Merges the fast path's counters and state into the session, if it is offloaded.
    #[inline]
    pub(in crate::engine) fn merge_if_offloaded(&mut self, slot: SlotId) {
        if self.fastpath_shard.is_offloaded(slot) {
            self.merge_fastpath_update(slot);
        }
    }

    /// Like `merge_if_offloaded`, for every offloaded session in `slots`.
    pub(in crate::engine) fn merge_offloaded_range(&mut self, slots: std::ops::Range<u32>) {
        let mut from = slots.start;
        while let Some(slot) = self.fastpath_shard.next_offloaded(from, slots.end) {
            self.merge_fastpath_update(slot);
            from = slot.0 + 1;
        }
    }

    #[cold]
    fn merge_fastpath_update(&mut self, slot: SlotId) {
        if let Some(update) = self.fastpath_shard.take_counter_update(slot) {
            let (hot, cold) = self.table.hot_and_cold_mut(slot);
            update.merge_into(hot, cold);
        }
    }

    /// Removes the session from the fast path and merges its counters. Its packets go to the engine again.
    #[inline]
    pub(in crate::engine) fn unoffload(&mut self, slot: SlotId) {
        if self.fastpath_shard.is_offloaded(slot) {
            self.fastpath_shard.unoffload(slot, self.table.cold_lines(slot).id());
            self.merge_fastpath_update(slot);
        }
    }

    /// Removes a connection from the fast path, unless a peer's report only advances a direction that passes elsewhere.
    pub(in crate::engine) fn unoffload_if_outdated_by(&mut self, slot: SlotId, report: &PeerTcpState<'_>) {
        if !self.fastpath_shard.is_offloaded(slot) {
            return;
        }
        let (before, mut after): (&ColdLines, ColdLines) =
            (self.table.cold_lines(slot), *self.table.cold_lines(slot));
        merge_peer_state(&mut after.tracking_by_direction, &mut after.tcp_last_seen_locally_ms, report);
        let relevant = |cold: &ColdLines| {
            (
                cold.tcp_last_seen_locally_ms,
                cold.tracking_by_direction.map(|it| (it.tcp_tracking_flags, it.window_scale_plus_1)),
            )
        };
        if relevant(before) != relevant(&after)
            || self.table.hot(slot).connection_state != State::Established as u8
        {
            self.unoffload(slot);
        }
    }

    /// Returns true if the engine has sent so much data in `direction` that the XDP program, which never saw
    /// that data, could accept a segment or an acknowledgement from before the window.
    pub(in crate::engine) fn is_fastpath_tcp_seq_stale(&self, slot: SlotId, direction: Direction) -> bool {
        let directions: &[DirectionState; 2] = &self.table.cold_lines(slot).tracking_by_direction;
        self.fastpath_shard.next_seq(slot, direction).is_some_and(|sent: u32| {
            // The XDP program runs concurrently, so its sequence number may also be ahead of the engine's.
            directions[direction].seq_max.wrapping_sub(sent) as i32
                > max_fastpath_seq_lag(&directions[direction.opposite()]) as i32
        })
    }

    /// Merges the counters of packets that the XDP program was still forwarding when their session was
    /// removed from the fast path. If the session has ended since, they are not added to any session.
    #[inline]
    pub(in crate::engine) fn merge_unoffloaded_counters(&mut self) {
        while let Some((slot, id)) = self.fastpath_shard.pop_recently_closed() {
            if self.fastpath_shard.is_offloaded(slot) {
                // The slot has been offloaded again, so the counters belong to its current session.
                continue;
            }
            let still_exists = self.table.hot(slot).in_use() && self.table.cold_lines(slot).id() == id;
            match self.fastpath_shard.take_counter_update(slot) {
                Some(update) if still_exists => {
                    let (hot, cold) = self.table.hot_and_cold_mut(slot);
                    update.merge_into(hot, cold);
                }
                _ => {}
            }
        }
    }

    /// Returns a snapshot of the session that includes the fast path's counters and state. Modifies nothing.
    pub(in crate::engine) fn snapshot_including_fastpath(&self, slot: SlotId) -> (HotLine, ColdLines) {
        let (mut hot, mut cold) = (*self.table.hot(slot), *self.table.cold_lines(slot));
        if let Some(update) = self.fastpath_shard.peek_update(slot) {
            FastPathSessionUpdate::merge_into(&update, &mut hot, &mut cold);
        }
        (hot, cold)
    }

    /// Restarts the session's idle timer without removing it from the fast path.
    #[inline]
    pub(in crate::engine) fn restart_idle_timer(&mut self, slot: SlotId, now_ms32: u32) {
        self.table.hot_mut(slot).last_seen_ms = now_ms32;
    }

    /// Sets the state and timeout class derived from the TCP flags that the fast path saw. The session stays
    /// offloaded.
    pub(in crate::engine) fn set_state_keep_offloaded(
        &mut self,
        slot: SlotId,
        state: State,
        class: TimeoutClassId,
    ) {
        let hot = self.table.hot_mut(slot);
        (hot.connection_state, hot.timeout_class) = (state as u8, class);
    }

    /// Returns the session's cold data for per-packet updates (counters and TCP sequence state), without
    /// removing the session from the fast path.
    #[inline]
    pub(in crate::engine) fn cold_mut_keep_offloaded(&mut self, slot: SlotId) -> &mut ColdLines {
        self.table.cold_mut(slot)
    }

    /// Returns the TCP sequence state of direction `direction`, from which the fast path continues.
    pub(in crate::engine) fn fastpath_dir_state(
        &self,
        slot: SlotId,
        direction: Direction,
    ) -> FastPathDirState {
        let (hot, cold) = (self.table.hot(slot), self.table.cold_lines(slot));
        let dir_state = &cold.tracking_by_direction[direction];
        // Only TCP keeps a last-seen time per direction.
        let last_seen_ms = if cold.tcp_last_seen_locally_ms[direction] == 0 {
            hot.last_seen_ms
        } else {
            cold.tcp_last_seen_locally_ms[direction]
        };
        let tcp_phase = fastpath_phase(dir_state, &cold.tracking_by_direction[direction.opposite()]);
        FastPathDirState {
            last_seen_ms,
            next_seq: dir_state.seq_max,
            // If this side has not acknowledged the other side's SYN yet, use the acknowledgement number that
            // it will send.
            highest_ack: if tcp_phase & phase::HANDSHAKE_ACK_PENDING == 0 {
                dir_state.ack_max
            } else {
                cold.tracking_by_direction[direction.opposite()].seq_max
            },
            window_right_edge: dir_state.window_right_edge,
            max_window: dir_state.window_max,
            tcp_phase,
        }
    }
}
