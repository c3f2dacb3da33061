//! Handles address list changes. Only sessions with an endpoint among the changed addresses are re-evaluated
//! and removed from the XDP fast path.

use crate::engine::{BATCH_MAX, Book, Forwarder};
use crate::table::{HotLine, SlotId};
use arrayvec::ArrayVec;
use std::sync::Arc;
use tidegate_rules::AddressRanges;

/// Duration of one table scan, in ms. A list change that arrives just after a scan has started must wait for
/// the next scan, so it can take twice this long to apply.
const WALK_MS: u64 = 300;
/// Range for the number of slots scanned per call. The minimum makes a call worthwhile, and the maximum
/// bounds the delay to the next batch.
const SLICE: std::ops::RangeInclusive<u64> = 256..=65_536;
/// Maximum number of sessions re-evaluated per call.
const FOUND_MAX: usize = 1_024;

/// The state of a table scan in progress.
pub(in crate::engine) struct ListWalk {
    changed: Arc<AddressRanges>,
    next: u32,
}

impl Forwarder {
    /// Starts a scan that re-evaluates the sessions with an endpoint in `changed`. Returns false if the
    /// previous scan is still running, in which case the caller must retry.
    pub fn judge_sessions_of(&mut self, changed: Arc<AddressRanges>) -> bool {
        let is_idle = self.list_walk.is_none();
        self.list_walk.get_or_insert(ListWalk { changed, next: 0 });
        is_idle
    }

    /// Advances the scan in proportion to `elapsed_ms`.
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
        // Rules match the address after destination NAT, so check that address too.
        let is_concerned = |slot, hot: &HotLine| {
            changed.holds(hot.low)
                || changed.holds(hot.high)
                || translates && changed.holds(book.real_tuple(slot).dst)
        };
        let step = book.sessions.sweep_slice_at(next, slice, is_concerned, &mut found);
        found.iter().for_each(|slot| book.unjudge(*slot));
        for slots in found.chunks(BATCH_MAX) {
            // Skip freed slots: ending a control connection also ends its data connections.
            let live: ArrayVec<_, BATCH_MAX> =
                slots.iter().copied().filter(|slot| book.sessions.hot(*slot).in_use()).collect();
            self.judge_again(book, &live);
        }
        self.list_walk = (step.next != 0).then_some(ListWalk { changed, next: step.next });
    }
}
