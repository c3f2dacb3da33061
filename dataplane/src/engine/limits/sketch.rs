//! Session counters that all shards of a node share, stored in a count-min sketch.
//!
//! A key has two counters, and its estimate is the smaller one. The estimate is never too low, and is too
//! high only if other keys collide with both counters (Cormode and Muthukrishnan, "An improved data stream
//! summary: the count-min sketch"). Both counters are in the same cache line.

use std::sync::OnceLock;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

/// Each cache line holds this many counters of each of the two rows.
const COUNTERS_PER_HALF_LINE: usize = 8;

/// The keyed hash of something that is counted, such as a source address in a zone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) struct KeyHash(pub(super) u64);

impl KeyHash {
    /// Returns a second key with counters of its own in the same cache line.
    pub(in crate::engine) fn sibling(self) -> KeyHash {
        KeyHash(self.0 ^ (1 << 61 | 1 << 58))
    }
}

/// Whether a session is added to a count or removed from it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) enum CountChange {
    Add,
    Remove,
}

#[derive(Debug, Default)]
#[repr(align(64))]
struct CounterLine([[AtomicU32; COUNTERS_PER_HALF_LINE]; 2]);

/// A count-min sketch. It counts nothing until [`CountSketch::allocate`] is called.
#[derive(Debug, Default)]
pub(in crate::engine) struct CountSketch {
    lines: OnceLock<Box<[CounterLine]>>,
}

impl CountSketch {
    /// Allocates at least `counters` counters of four bytes. Later calls have no effect.
    pub(super) fn allocate(&self, counters: usize) {
        let lines: usize = (counters / (2 * COUNTERS_PER_HALF_LINE)).next_power_of_two();
        self.lines.get_or_init(|| (0..lines).map(|_| CounterLine::default()).collect());
    }

    #[inline]
    fn counters(&self, KeyHash(hash): KeyHash) -> Option<[&AtomicU32; 2]> {
        let lines: &[CounterLine] = self.lines.get()?;
        let CounterLine([first_row, second_row]) = &lines[hash as usize & (lines.len() - 1)];
        Some([&first_row[(hash >> 61) as usize], &second_row[(hash >> 58) as usize % COUNTERS_PER_HALF_LINE]])
    }

    /// Returns the key's count, which may be slightly too high.
    #[inline]
    pub(in crate::engine) fn count(&self, key: KeyHash) -> u32 {
        self.counters(key).map_or(0, |[first, second]| first.load(Relaxed).min(second.load(Relaxed)))
    }

    /// Changes the key's count by one. Each `Remove` must follow an `Add` of the same key.
    #[inline]
    pub(in crate::engine) fn change(&self, key: KeyHash, change: CountChange) {
        for counter in self.counters(key).into_iter().flatten() {
            match change {
                CountChange::Add => _ = counter.fetch_add(1, Relaxed),
                CountChange::Remove => {
                    let previous: u32 = counter.fetch_sub(1, Relaxed);
                    debug_assert!(previous > 0, "a session was removed from a count that did not include it");
                }
            }
        }
    }

    /// Returns true if every counter is zero.
    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        let lines = self.lines.get().into_iter().flatten();
        lines.flat_map(|line| line.0.as_flattened()).all(|counter| counter.load(Relaxed) == 0)
    }
}
