//! Dirty marks for fast-path entries. The XDP program marks an entry when its TCP connection opens or closes,
//! and the engine collects the marks.
//!
//! A page has one byte for each of 4,096 entries, preceded by one summary byte per group of 64. When nothing
//! is marked, the engine reads only one cache line per page. An entry has a single mark however often it
//! changes, so the marks cannot overflow.

use crate::table::SlotId;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed};

/// Number of entries per group, and of groups per page.
const MARKS: u32 = 64;
/// Number of 64-bit words that hold `MARKS` marks: one cache line.
const LINE_WORDS: usize = 8;
/// Number of fast-path entries that one page covers.
pub(super) const PAGE_LANES: u32 = MARKS * MARKS;
/// Size of a page of marks, in 64-bit words.
pub const MARK_PAGE_WORDS: usize = (1 + MARKS as usize) * LINE_WORDS;

/// Returns the number of mark pages for a shard with `lanes` fast-path entries.
pub fn mark_pages(lanes: u32) -> u32 {
    lanes.div_ceil(PAGE_LANES)
}

/// The mark pages of one shard.
#[derive(Clone, Copy, Default)]
pub(crate) struct LaneMarks(pub(super) &'static [AtomicU64]);

impl LaneMarks {
    /// Clears the marks of at least the first `slots` slots, and calls `each` for every marked slot. An entry
    /// that changes concurrently is marked again.
    pub(crate) fn take(self, slots: u32, mut each: impl FnMut(SlotId)) {
        for (page, words) in (0..mark_pages(slots)).zip(self.0.chunks_exact(MARK_PAGE_WORDS)) {
            let line = |number: u32| &words[number as usize * LINE_WORDS..][..LINE_WORDS];
            take_line(line(0), |group| {
                take_line(line(1 + group), |lane| each(SlotId(page * PAGE_LANES + group * MARKS + lane)));
            });
        }
    }
}

/// Clears the bytes that are set to 1, and calls `each` with the index of each one.
fn take_line(words: &[AtomicU64], mut each: impl FnMut(u32)) {
    for (first, word) in (0..).step_by(8).zip(words).filter(|(_, word)| word.load(Relaxed) != 0) {
        let mut marks = word.swap(0, Acquire);
        while marks != 0 {
            each(first + marks.trailing_zeros() / 8);
            marks &= marks - 1;
        }
    }
}
