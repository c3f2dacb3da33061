//! The token buckets of the bandwidth limits, which all shards of a node share without locks.
//!
//! A bucket is the time at which it is full again (GCRA). Its key selects two cells of a fixed array. A packet is
//! charged to both, and the earlier time counts, as in a count-min sketch. No key is ever evicted, so other keys cannot
//! free a host from its limit. They slow it down only if they keep both of its cells busy.

use super::sketch::KeyHash;
use crate::splitmix;
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use tidegate_rules::BitRate;

/// 4 MiB.
const CELLS: usize = 1 << 19;
/// A bucket holds at least this much of its rate, so that it does not overflow during a retransmission timeout.
const BURST_NS_MIN: u64 = 250_000_000;

/// The rate and size of a kind of bucket.
#[derive(Clone, Copy, Debug)]
pub(super) struct BucketShape {
    picoseconds_per_byte: u64,
    burst_ns: u64,
    /// Separates the buckets of one key. It depends on the rate, so that a new rate starts with a full bucket.
    salt: u64,
}

impl BucketShape {
    pub(super) fn new(rate: BitRate, burst_bytes_min: u32, kind: u8) -> BucketShape {
        let picoseconds_per_byte: u64 = 8_000_000_000_000_u64.div_ceil(rate.0);
        BucketShape {
            picoseconds_per_byte,
            burst_ns: BURST_NS_MIN.max(picoseconds_per_byte * u64::from(burst_bytes_min) / 1_000),
            salt: splitmix::finalize(rate.0 << 8 | u64::from(kind)),
        }
    }

    fn cost_ns(&self, bytes: u16) -> u64 {
        (self.picoseconds_per_byte * u64::from(bytes)).div_ceil(1_000)
    }
}

/// The cells. There are none until [`ByteBuckets::allocate`] is called.
#[derive(Debug, Default)]
pub(super) struct ByteBuckets {
    cells: OnceLock<Box<[AtomicU64]>>,
}

impl ByteBuckets {
    /// Allocates the cells. Later calls have no effect.
    pub(super) fn allocate(&self) {
        self.cells.get_or_init(|| (0..CELLS).map(|_| AtomicU64::new(0)).collect());
    }

    pub(super) fn bucket<'a>(&'a self, key: KeyHash, shape: &'a BucketShape) -> Option<Bucket<'a>> {
        let (cells, hash): (&[AtomicU64], u64) = (self.cells.get()?, splitmix::finalize(key.0 ^ shape.salt));
        // The cells are in different halves, so that they never coincide.
        let cells: [&AtomicU64; 2] =
            [&cells[hash as usize % (CELLS / 2)], &cells[CELLS / 2 + (hash >> 32) as usize % (CELLS / 2)]];
        Some(Bucket { cells, shape })
    }
}

pub(super) struct Bucket<'a> {
    cells: [&'a AtomicU64; 2],
    shape: &'a BucketShape,
}

impl Bucket<'_> {
    /// Returns true if the bucket owes less than `overdraft` bytes. A packet of any size then passes, so that short
    /// packets cannot starve long ones.
    pub(super) fn has_tokens(&self, now_ns: u64, overdraft: u16) -> bool {
        let empty_at_ns: u64 = now_ns + self.shape.burst_ns + self.shape.cost_ns(overdraft);
        self.cells.iter().any(|cell| cell.load(Relaxed) < empty_at_ns)
    }

    /// Takes tokens. Workers that do so at the same moment can overdraw the bucket, but never by more than one burst.
    pub(super) fn take(&self, now_ns: u64, bytes: u16) {
        let (cost_ns, latest_ns): (u64, u64) = (self.shape.cost_ns(bytes), now_ns + 2 * self.shape.burst_ns);
        for cell in self.cells {
            let _ = cell.try_update(Relaxed, Relaxed, |full_at_ns: u64| {
                (full_at_ns < latest_ns).then(|| latest_ns.min(full_at_ns.max(now_ns) + cost_ns))
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debt_never_exceeds_one_burst() {
        // Fails if the packets of keys that share a cell, or of concurrent workers, can starve a host.
        let (buckets, shape) = (ByteBuckets::default(), BucketShape::new(BitRate(80_000_000), 0, 0));
        buckets.allocate();
        let bucket = buckets.bucket(KeyHash(1), &shape).unwrap();
        (0..10_000).for_each(|_| bucket.take(0, u16::MAX));
        assert_eq!([BURST_NS_MIN, BURST_NS_MIN + 1].map(|now| bucket.has_tokens(now, 0)), [false, true]);
    }
}
