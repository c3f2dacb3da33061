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
const MARKS_PER_CACHE_LINE: u32 = 64;
/// Number of 64-bit words that hold `MARKS_PER_CACHE_LINE` marks: one cache line.
const CACHE_LINE_WORDS: usize = 8;
/// Number of fast-path entries that one page covers.
pub(super) const ENTRIES_PER_MARK_PAGE: u32 = MARKS_PER_CACHE_LINE * MARKS_PER_CACHE_LINE;
/// Size of a page of marks, in 64-bit words.
pub const DIRTY_MARK_PAGE_WORDS: usize = (1 + MARKS_PER_CACHE_LINE as usize) * CACHE_LINE_WORDS;

/// Returns the number of mark pages for a shard with `entries` fast-path entries.
pub fn mark_page_count(entries: u32) -> u32 {
    entries.div_ceil(ENTRIES_PER_MARK_PAGE)
}

/// The mark pages of one shard.
#[derive(Clone, Copy, Default)]
pub(crate) struct DirtyMarks(pub(super) &'static [AtomicU64]);

impl DirtyMarks {
    /// Clears the marks of at least the first `slots` slots, and calls `on_marked` for every marked slot. An
    /// entry that changes concurrently is marked again.
    pub(crate) fn drain(self, slots: u32, mut on_marked: impl FnMut(SlotId)) {
        for (page, words) in (0..mark_page_count(slots)).zip(self.0.as_chunks::<DIRTY_MARK_PAGE_WORDS>().0) {
            let line = |number: u32| &words[number as usize * CACHE_LINE_WORDS..][..CACHE_LINE_WORDS];
            drain_marks_in_cache_line(line(0), |group| {
                drain_marks_in_cache_line(line(1 + group), |entry| {
                    on_marked(SlotId(page * ENTRIES_PER_MARK_PAGE + group * MARKS_PER_CACHE_LINE + entry))
                });
            });
        }
    }
}

/// Clears the bytes that are set to 1, and calls `on_marked` with the index of each one.
fn drain_marks_in_cache_line(words: &[AtomicU64], mut on_marked: impl FnMut(u32)) {
    for (first, word) in (0..).step_by(8).zip(words).filter(|(_, word)| word.load(Relaxed) != 0) {
        let mut marks = word.swap(0, Acquire);
        while marks != 0 {
            on_marked(first + marks.trailing_zeros() / 8);
            marks &= marks - 1;
        }
    }
}
