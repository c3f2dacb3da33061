//! Address lists have changed: only sessions with an end in the change are judged again, and leave the express lane.

use crate::engine::{BATCH_MAX, Book, Forwarder};
use crate::table::{HotLine, SlotId};
use arrayvec::ArrayVec;
use std::sync::Arc;
use tidegate_rules::AddressRanges;

/// How long a walk over the table takes, in ms. A change that has just missed one is in force after two.
const WALK_MS: u64 = 300;
/// Most slots that one call looks at, so that no batch waits long; and the fewest that are worth a call.
const SLICE: std::ops::RangeInclusive<u64> = 256..=65_536;
/// Most sessions that one call judges.
const FOUND_MAX: usize = 1_024;

/// A walk over the table that is under way.
pub(in crate::engine) struct ListWalk {
    changed: Arc<AddressRanges>,
    next: u32,
}

impl Forwarder {
    /// Has the sessions judged again that have an end among these addresses. `false`: the walk before is not over; ask again.
    pub fn judge_sessions_of(&mut self, changed: Arc<AddressRanges>) -> bool {
        let is_idle = self.list_walk.is_none();
        self.list_walk.get_or_insert(ListWalk { changed, next: 0 });
        is_idle
    }

    /// Goes on by what that time is worth.
    #[inline]
    pub(in crate::engine) fn walk_for_lists(&mut self, book: &mut Book, elapsed_ms: u64) {
        if elapsed_ms > 0
            && let Some(walk) = self.list_walk.take()
        {
            self.walk_on(book, walk, elapsed_ms);
        }
    }

    fn walk_on(&mut self, book: &mut Book, ListWalk { changed, next }: ListWalk, elapsed_ms: u64) {
        let slice = (elapsed_ms * u64::from(book.sessions.slots_used())).div_ceil(WALK_MS);
        let slice = slice.clamp(*SLICE.start(), *SLICE.end()) as u32;
        let mut found: ArrayVec<SlotId, FOUND_MAX> = ArrayVec::new();
        let translates = book.nat().is_some();
        // Rules go by the server that a flow is led to.
        let is_concerned = |slot, hot: &HotLine| {
            changed.holds(hot.low)
                || changed.holds(hot.high)
                || translates && changed.holds(book.real_tuple(slot).dst)
        };
        let step = book.sessions.sweep_slice_at(next, slice, is_concerned, &mut found);
        found.iter().for_each(|slot| book.unjudge(*slot));
        for slots in found.chunks(BATCH_MAX) {
            // A control connection takes its data connections along.
            let live: ArrayVec<_, BATCH_MAX> =
                slots.iter().copied().filter(|slot| book.sessions.hot(*slot).in_use()).collect();
            self.judge_again(book, &live);
        }
        self.list_walk = (step.next != 0).then_some(ListWalk { changed, next: step.next });
    }
}
