//! Single and batched session lookup.
//!
//! A lookup in a large table causes two or three cache misses, each of which takes longer than all of the
//! computation. A batch is therefore processed in phases, so that within a phase the cache misses of all
//! packets overlap. Each phase prefetches with ordinary loads whose results are unused. [`black_box`]
//! prevents the compiler from removing those loads.

use super::index::Places;
use super::{SlotId, Table};
use crate::addr::Key;
use arrayvec::ArrayVec;
use std::hint::black_box;

/// Number of lookups that pass through the phases together. This is several times the CPU's limit on
/// outstanding cache misses, but small enough for the lines to stay in the L1 cache until they are used.
const GROUP: usize = 64;

/// Marks a lookup without a candidate. It is greater than any valid slot number.
const NONE: u32 = u32::MAX;

impl Table {
    /// Returns the slot of the session with this key. `hash` must be the key's [`Table::hash`].
    #[inline]
    pub fn find(&self, key: &Key, hash: u64) -> Option<SlotId> {
        let hot = self.hot.all();
        let places = self.index.places(hash);
        self.index.view().find(places, |slot| hot[slot as usize].holds(key)).map(SlotId)
    }

    /// Looks up a batch of keys and stores the slot for `keys[i]` in `out[i]`. `hashes[i]` must be that key's
    /// [`Table::hash`]. Afterwards, the hot lines of the sessions found are in the CPU cache.
    ///
    /// # Panics
    ///
    /// Panics if the three slices differ in length.
    pub fn lookup_batch(&self, keys: &[Key], hashes: &[u64], out: &mut [Option<SlotId>]) {
        assert!(keys.len() == hashes.len() && keys.len() == out.len());
        let groups = keys.chunks(GROUP).zip(hashes.chunks(GROUP)).zip(out.chunks_mut(GROUP));
        for ((keys, hashes), out) in groups {
            self.lookup_group(keys, hashes, out);
        }
    }

    /// Prefetches the cold lines of the given slots so that their cache misses overlap. Call this before
    /// updating the packet counters for a batch.
    pub fn touch_cold(&self, slots: &[Option<SlotId>]) {
        let cold = self.cold.all();
        let mut sum = 0;
        for slot in slots.iter().flatten() {
            let cold = &cold[slot.0 as usize];
            sum ^= u64::from(cold.wings[0].isn) ^ cold.bytes[1];
        }
        black_box(sum);
    }

    fn lookup_group(&self, keys: &[Key], hashes: &[u64], out: &mut [Option<SlotId>]) {
        let hot = self.hot.all();
        let index = self.index.view();
        let n = hashes.len();
        let mut places = [Places::default(); GROUP];
        let mut candidates = [NONE; GROUP];

        // Prefetch the first buckets. The computation has its own loop, because the CPU keeps more loads in
        // flight when there are fewer instructions between them.
        for (places, hash) in places.iter_mut().zip(hashes) {
            *places = self.index.places(*hash);
        }
        let sum = places[..n].iter().fold(0, |sum, places| sum ^ index.touch_first(*places));
        black_box(sum);

        // Check the second bucket only if the first has no matching tag and has spilled entries.
        let mut seconds: ArrayVec<u8, GROUP> = ArrayVec::new();
        for (i, (places, candidate)) in places[..n].iter().zip(&mut candidates).enumerate() {
            match index.first_candidate(*places) {
                Some(slot) => *candidate = slot,
                None if index.has_spilled(*places) => seconds.push(i as u8),
                None => (),
            }
        }
        let second = |i: &u8| places[usize::from(*i)];
        black_box(seconds.iter().fold(0, |sum, i| sum ^ index.touch_second(second(i))));
        for i in &seconds {
            candidates[usize::from(*i)] = index.second_candidate(second(i)).unwrap_or(NONE);
        }

        // Prefetch the hot lines of the candidates.
        let lines = candidates[..n].iter().filter_map(|slot| hot.get(*slot as usize));
        let sum = lines.fold(0, |sum, line| sum ^ line.last_seen_ms);
        black_box(sum);

        // Compare the full keys. About one lookup in 6,500 matches a tag by chance, and falls back to
        // checking all entries.
        for (i, out) in out.iter_mut().enumerate() {
            *out = match candidates[i] {
                NONE => None,
                slot if hot[slot as usize].holds(&keys[i]) => Some(SlotId(slot)),
                _ => self.find(&keys[i], hashes[i]),
            };
        }
    }
}
