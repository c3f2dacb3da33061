//! Incremental scans of the session table, one range of slots at a time.
//!
//! The table only iterates, and the engine's predicate decides which sessions have expired. A scan reads only
//! the hot lines, in memory order, so hardware prefetching keeps the cost to a few nanoseconds per session.

use super::{HotLine, SessionTable, SlotId};
use arrayvec::ArrayVec;

/// The progress made by one step of the sweep.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SweepProgress {
    /// The slot at which the next step starts, or 0 if the sweep has passed the highest slot ever used.
    pub next_slot: u32,
    /// Number of slots examined.
    pub slots_visited: u32,
}

impl SessionTable {
    /// Like [`SessionTable::sweep_slice_passing_slot_id`], but the predicate receives only the hot line.
    #[inline]
    pub fn sweep_slice<const N: usize>(
        &self,
        from: u32,
        count: u32,
        mut expired: impl FnMut(&HotLine) -> bool,
        found: &mut ArrayVec<SlotId, N>,
    ) -> SweepProgress {
        self.sweep_slice_passing_slot_id(from, count, |_, line| expired(line), found)
    }

    /// Scans at most `count` slots starting at `from`, and appends the sessions for which `predicate` returns
    /// true to `found`.
    ///
    /// Stops early when `found` is full, in which case the next step resumes after the last slot found. After
    /// the highest slot ever used, the sweep wraps to 0.
    #[inline]
    pub fn sweep_slice_passing_slot_id<const N: usize>(
        &self,
        from: u32,
        count: u32,
        mut predicate: impl FnMut(SlotId, &HotLine) -> bool,
        found: &mut ArrayVec<SlotId, N>,
    ) -> SweepProgress {
        let end = from.saturating_add(count).min(self.first_unused_slot);
        let Some(lines) = self.hot_lines.as_slice().get(from as usize..end as usize) else {
            return SweepProgress { next_slot: 0, slots_visited: 0 };
        };
        if found.is_full() {
            return SweepProgress { next_slot: from, slots_visited: 0 };
        }
        let mut slots_visited = end - from;
        for (line, slot) in lines.iter().zip(from..) {
            if line.in_use() & predicate(SlotId(slot), line) {
                found.push(SlotId(slot));
                if found.is_full() {
                    slots_visited = slot + 1 - from;
                    break;
                }
            }
        }
        let next_slot = from + slots_visited;
        SweepProgress {
            next_slot: if next_slot == self.first_unused_slot { 0 } else { next_slot },
            slots_visited,
        }
    }
}
