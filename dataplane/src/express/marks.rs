//! Lanes in which a connection has opened or closed: the XDP program marks them, and their engine takes the marks.
//!
//! A page has a byte for each of 4,096 lanes, and in front of them one for each group of 64. So an engine that finds nothing has read one
//! cache line of each page. A lane is marked once however often it changes, so there is no bound to reach.

use crate::table::SlotId;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed};

/// Lanes of a group, and groups of a page.
const MARKS: u32 = 64;
/// Words that hold so many marks.
const LINE_WORDS: usize = 8;
/// Lanes of a page.
pub(super) const PAGE_LANES: u32 = MARKS * MARKS;
/// Words of a page of marks.
pub const MARK_PAGE_WORDS: usize = (1 + MARKS as usize) * LINE_WORDS;

/// Pages that a shard with so many lanes has.
pub fn mark_pages(lanes: u32) -> u32 {
    lanes.div_ceil(PAGE_LANES)
}

/// The pages of one shard.
#[derive(Clone, Copy, Default)]
pub(crate) struct LaneMarks(pub(super) &'static [AtomicU64]);

impl LaneMarks {
    /// Takes the marks of the first so many slots, at least. A lane that changes meanwhile is marked again.
    pub(crate) fn take(self, slots: u32, mut each: impl FnMut(SlotId)) {
        for (page, words) in (0..mark_pages(slots)).zip(self.0.chunks_exact(MARK_PAGE_WORDS)) {
            let line = |number: u32| &words[number as usize * LINE_WORDS..][..LINE_WORDS];
            take_line(line(0), |group| {
                take_line(line(1 + group), |lane| each(SlotId(page * PAGE_LANES + group * MARKS + lane)));
            });
        }
    }
}

/// Clears the bytes that are 1, and tells which they were.
fn take_line(words: &[AtomicU64], mut each: impl FnMut(u32)) {
    for (first, word) in (0..).step_by(8).zip(words).filter(|(_, word)| word.load(Relaxed) != 0) {
        let mut marks = word.swap(0, Acquire);
        while marks != 0 {
            each(first + marks.trailing_zeros() / 8);
            marks &= marks - 1;
        }
    }
}
