//! A fixed-size map from key hashes to deadlines, which all shards of a node share without locks.
//!
//! Each key has a bucket of four entries. A new key replaces the entry with the earliest deadline, so under
//! pressure the map forgets the entries that matter least. An entry is identified by 12 further bits of the
//! hash, so fewer than one lookup in 1,000 finds another key's entry even in a full bucket.

use super::sketch::KeyHash;
use crate::time::Now;
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// 262,144 entries in 2 MiB.
const BUCKETS: usize = 1 << 16;
/// The low bits of an entry hold its deadline, and the remaining high bits its tag.
const DEADLINE_MASK: u64 = (1 << 52) - 1;

/// Deadlines are measured in ticks of 250 ns, which lets an entry hold 35 years of uptime.
pub(super) const TICKS_PER_S: u64 = 4_000_000;

pub(super) fn ticks(now: Now) -> u64 {
    now.0 * (TICKS_PER_S / 1_000)
}

#[derive(Debug, Default)]
#[repr(align(32))]
struct Bucket([AtomicU64; 4]);

/// The map. It stores nothing until [`DeadlineMap::allocate`] is called.
#[derive(Debug, Default)]
pub(super) struct DeadlineMap {
    buckets: OnceLock<Box<[Bucket]>>,
}

impl DeadlineMap {
    /// Allocates the entries. Later calls have no effect.
    pub(super) fn allocate(&self) {
        self.buckets.get_or_init(|| (0..BUCKETS).map(|_| Bucket::default()).collect());
    }

    fn bucket(&self, key: KeyHash) -> &[AtomicU64] {
        self.buckets.get().map_or(&[], |buckets| &buckets[key.0 as usize % BUCKETS].0)
    }

    /// Returns the key's deadline in ticks, or 0 if the key has none.
    pub(super) fn deadline(&self, key: KeyHash) -> u64 {
        self.bucket(key)
            .iter()
            .map(|entry| deadline_if_tag_matches(entry.load(Relaxed), key))
            .max()
            .unwrap_or(0)
    }

    /// Replaces the key's deadline with the result of `update`, which receives 0 if the key has none.
    pub(super) fn update(&self, key: KeyHash, update: impl Fn(u64) -> u64) {
        let rank = |entry: &&AtomicU64| {
            let entry: u64 = entry.load(Relaxed);
            (std::cmp::Reverse(deadline_if_tag_matches(entry, key)), entry & DEADLINE_MASK)
        };
        if let Some(entry) = self.bucket(key).iter().min_by_key(rank) {
            let _ = entry.try_update(Relaxed, Relaxed, |old: u64| {
                Some(key.0 & !DEADLINE_MASK | update(deadline_if_tag_matches(old, key)).min(DEADLINE_MASK))
            });
        }
    }
}

fn deadline_if_tag_matches(entry: u64, key: KeyHash) -> u64 {
    if (entry ^ key.0) & !DEADLINE_MASK == 0 { entry & DEADLINE_MASK } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_bucket_forgets_earliest_deadline() {
        // Fails if keys in one bucket share a deadline, or if a new key evicts a later deadline.
        let map = DeadlineMap::default();
        map.allocate();
        let key = |tag: u64| KeyHash(tag << 52 | 7);
        for (tag, deadline) in [(1, 40), (2, 10), (3, 30), (4, 20), (5, 50)] {
            map.update(key(tag), |old| old + deadline);
        }
        map.update(key(3), |old| old + 5);
        assert_eq!([1, 2, 3, 4, 5].map(|tag| map.deadline(key(tag))), [40, 0, 35, 20, 50]);
    }
}
