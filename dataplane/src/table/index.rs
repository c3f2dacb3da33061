//! The hash index of the session table: a bucketized cuckoo hash that maps hashes to slots, using 64-byte
//! buckets of 16-bit tags.
//!
//! Each entry is stored in one of two buckets, preferably the first. A bucket's ten tags are compared in a
//! few 64-bit operations, so probing a bucket costs little more than one cache miss. Each bucket counts the
//! entries that spilled from it into their second bucket. While that count is zero, a lookup can skip the
//! second bucket, so a flood of new flows costs one cache miss per flow instead of two.
//!
//! If both buckets are full, existing entries are displaced to their alternate buckets. The breadth-first
//! search for a displacement path is bounded, which bounds the insertion time. Displacement recomputes an
//! entry's hash from its session, but is rare at the design load factor.

use super::TableError;
use super::memory::ZeroedArray;
use arrayvec::ArrayVec;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

#[cfg(test)]
mod tests;

/// Entries per bucket: the number of tags (2 bytes) and slot numbers (4 bytes) that fit in a cache line.
const LANES: usize = 10;

/// Average entries per bucket, in tenths, when the table is full. At 6.5 of 10, about one entry in fifty is
/// in its second bucket, and the index takes 9.9 bytes per session.
const LOAD_TENTHS: usize = 65;

/// Maximum number of buckets in a displacement search. This covers the new entry's two buckets and about two
/// further levels.
const SEARCH_MAX: usize = 128;

/// Mask for the slot number in an entry. The top bit is unused.
const SLOT_MASK: u32 = (1 << 31) - 1;

/// The lowest bit of each 16-bit field of a `u64`.
const ONES: u64 = 0x0001_0001_0001_0001;
/// All but the highest bit of each 16-bit field of a `u64`.
const LOW15: u64 = 0x7fff_7fff_7fff_7fff;

/// Mask for the tags in `tags[2]`. The upper half of that element counts spilled entries.
const THIRD: u64 = 0xffff_ffff;
/// The value to add to `tags[2]` to count one spilled entry.
const SPILLED_ONE: u64 = 1 << 32;

/// Ten index entries in one cache line. Tag 0 marks an empty position. The upper half of `tags[2]` counts the
/// spilled entries, which have this as their first bucket but are stored in their second.
#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C, align(64))]
struct Bucket {
    tags: [u64; 3],
    slots: [u32; LANES],
}

const _: () = assert!(size_of::<Bucket>() == 64);

/// A bitmask of the positions in a bucket whose tag matched. Iteration starts at the lowest set bit.
#[derive(Clone, Copy)]
struct LaneSet(u64);

impl LaneSet {
    #[inline]
    fn first(self) -> Option<usize> {
        // Tag `l` of `tags[w]` is represented by bit `16 * l + 12 + w`.
        let bit = self.0.trailing_zeros() as usize;
        (self.0 != 0).then_some(((bit & 3) << 2) + (bit >> 4))
    }
}

impl Iterator for LaneSet {
    type Item = usize;

    #[inline]
    fn next(&mut self) -> Option<usize> {
        let lane = self.first();
        self.0 &= self.0.wrapping_sub(1);
        lane
    }
}

impl Bucket {
    /// Returns the positions in the bucket whose tag equals `tag`.
    #[inline]
    fn lanes(&self, tag: u16) -> LaneSet {
        let wanted = u64::from(tag) * ONES;
        let zero_lanes = |word: u64| {
            let x = word ^ wanted;
            // Sets the top bit of each 16-bit field that is zero. No carry crosses into the next field.
            !(((x & LOW15) + LOW15) | x | LOW15)
        };
        let [a, b, c] = self.tags;
        LaneSet((zero_lanes(a) >> 3) | (zero_lanes(b) >> 2) | ((zero_lanes(c) & THIRD) >> 1))
    }

    #[inline]
    fn empty_lane(&self) -> Option<usize> {
        self.lanes(0).first()
    }

    #[inline]
    fn has_spilled(&self) -> bool {
        self.tags[2] >= SPILLED_ONE
    }

    #[inline]
    fn tag(&self, lane: usize) -> u16 {
        (self.tags[lane >> 2] >> ((lane & 3) << 4)) as u16
    }

    #[inline]
    fn set(&mut self, lane: usize, tag: u16, entry: u32) {
        let shift = (lane & 3) << 4;
        let word = &mut self.tags[lane >> 2];
        *word = (*word & !(0xffff << shift)) | (u64::from(tag) << shift);
        self.slots[lane] = entry;
    }
}

/// The two candidate buckets of an entry, and its tag.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(super) struct Places {
    pub(super) first: u32,
    second: u32,
    tag: u16,
}

/// A node of the displacement search: the entry at position `lane` in the bucket of step `parent` could move
/// to `bucket`.
#[derive(Clone, Copy)]
struct DisplacementStep {
    bucket: u32,
    parent: u8,
    lane: u8,
}

/// The array of buckets. It stores slot numbers and never accesses the sessions itself.
pub(super) struct Index {
    buckets: ZeroedArray<Bucket>,
    count: u32,
}

impl Index {
    /// Creates an index for `capacity` entries at the design load factor.
    pub(super) fn new(capacity: u32) -> Result<Self, TableError> {
        // The two extra buckets ensure that every entry has two choices, and give headroom to small tables,
        // where the load is less even.
        let count = (capacity as usize * 10).div_ceil(LOAD_TENTHS) + 2;
        let buckets = ZeroedArray::zeroed(count)?;
        Ok(Index { buckets, count: count as u32 })
    }

    /// Returns the reserved address space in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.buckets.bytes()
    }

    /// Prefaults the pages of the buckets. See [`super::Table::make_resident`].
    pub(super) fn make_resident(&self) -> Result<(), TableError> {
        self.buckets.make_resident()
    }

    /// Returns the two buckets and the tag for a hash.
    ///
    /// The buckets come from the high bits of the hash's two halves, by multiply and shift, which works for
    /// any bucket count. The tag comes from the low byte of each half. Tag and buckets are independent for up
    /// to 2^24 buckets.
    #[inline]
    pub(super) fn places(&self, hash: u64) -> Places {
        let (low, high) = (hash & 0xffff_ffff, hash >> 32);
        let first = ((low * u64::from(self.count)) >> 32) as u32;
        let mut second = ((high * u64::from(self.count)) >> 32) as u32;
        if second == first {
            second = if first + 1 == self.count { 0 } else { first + 1 };
        }
        let tag = ((low as u16) << 8) | (high as u16 & 0xff);
        Places { first, second, tag: tag.max(1) }
    }

    /// Borrows the buckets for a batch of lookups.
    #[inline]
    pub(super) fn view(&self) -> IndexView<'_> {
        IndexView { buckets: self.buckets.all() }
    }

    /// Adds an entry. Returns false if the bounded displacement search finds no free position. `hash_of` must
    /// return the hash of the session in a given slot.
    pub(super) fn insert(&mut self, places: Places, slot: u32, hash_of: impl Fn(u32) -> u64) -> bool {
        let room = |index: &Self, at: u32| Some((at, index.buckets.all()[at as usize].empty_lane()?));
        let found = room(self, places.first)
            .or_else(|| room(self, places.second))
            .or_else(|| self.make_room(places, hash_of));
        let Some((at, lane)) = found else { return false };
        let buckets = self.buckets.all_mut();
        buckets[at as usize].set(lane, places.tag, slot);
        if at != places.first {
            buckets[places.first as usize].tags[2] += SPILLED_ONE;
        }
        true
    }

    /// Removes the entry for `slot`. Returns false if there is none, which indicates a bug in the table.
    pub(super) fn remove(&mut self, places: Places, slot: u32) -> bool {
        let buckets = self.buckets.all_mut();
        for at in [places.first, places.second] {
            let bucket = &mut buckets[at as usize];
            let lane = bucket.lanes(places.tag).find(|lane| bucket.slots[*lane] == slot);
            if let Some(lane) = lane {
                bucket.set(lane, 0, 0);
                if at != places.first {
                    buckets[places.first as usize].tags[2] -= SPILLED_ONE;
                }
                return true;
            }
        }
        false
    }

    /// Frees a position in one of the two candidate buckets by moving entries to their alternate buckets.
    /// Returns the bucket and the position. The search finds the shortest path first, so no entry moves
    /// twice.
    fn make_room(&mut self, places: Places, hash_of: impl Fn(u32) -> u64) -> Option<(u32, usize)> {
        let mut steps: ArrayVec<DisplacementStep, SEARCH_MAX> = ArrayVec::new();
        steps.push(DisplacementStep { bucket: places.first, parent: 0, lane: 0 });
        steps.push(DisplacementStep { bucket: places.second, parent: 1, lane: 0 });
        let mut at = 0;
        while at < steps.len() {
            let from = steps[at].bucket;
            for lane in 0..LANES {
                let to = self.other_bucket(from, lane, &hash_of);
                if let Some(free) = self.buckets.all()[to as usize].empty_lane() {
                    return Some(self.shift(&steps, (at, lane), (to, free), &hash_of));
                }
                // If the queue is full, the search continues with only the steps already queued.
                let _ = steps.try_push(DisplacementStep { bucket: to, parent: at as u8, lane: lane as u8 });
            }
            at += 1;
        }
        None
    }

    /// Returns the alternate bucket of the entry at position `lane` in bucket `from`.
    fn other_bucket(&self, from: u32, lane: usize, hash_of: impl Fn(u32) -> u64) -> u32 {
        let places = self.places(hash_of(self.buckets.all()[from as usize].slots[lane] & SLOT_MASK));
        if places.first == from { places.second } else { places.first }
    }

    /// Moves each entry on the displacement path into the position that the next step vacated, starting at
    /// `leaf`. Returns the bucket and position that become free at the root of the path.
    fn shift(
        &mut self,
        steps: &[DisplacementStep],
        leaf: (usize, usize),
        free: (u32, usize),
        hash_of: impl Fn(u32) -> u64,
    ) -> (u32, usize) {
        let (mut at, mut lane) = leaf;
        let (mut to, mut to_lane) = free;
        loop {
            let from = steps[at].bucket;
            self.move_entry((from, lane), (to, to_lane), &hash_of);
            if at < 2 {
                return (from, lane);
            }
            (to, to_lane) = (from, lane);
            lane = usize::from(steps[at].lane);
            at = usize::from(steps[at].parent);
        }
    }

    fn move_entry(&mut self, from: (u32, usize), to: (u32, usize), hash_of: impl Fn(u32) -> u64) {
        let source = self.buckets.all()[from.0 as usize];
        let entry = source.slots[from.1];
        let first = self.places(hash_of(entry & SLOT_MASK)).first;
        let buckets = self.buckets.all_mut();
        buckets[to.0 as usize].set(to.1, source.tag(from.1), entry);
        buckets[from.0 as usize].set(from.1, 0, 0);
        let counter = &mut buckets[first as usize].tags[2];
        if from.0 == first {
            *counter += SPILLED_ONE;
        } else {
            *counter -= SPILLED_ONE;
        }
    }
}

/// The buckets, borrowed once for many lookups.
#[derive(Clone, Copy)]
pub(super) struct IndexView<'a> {
    buckets: &'a [Bucket],
}

impl IndexView<'_> {
    /// Reads the first bucket in order to prefetch it.
    #[inline]
    pub(super) fn touch_first(self, places: Places) -> u64 {
        self.buckets[places.first as usize].tags[0]
    }

    /// Reads the second bucket in order to prefetch it.
    #[inline]
    pub(super) fn touch_second(self, places: Places) -> u64 {
        self.buckets[places.second as usize].tags[0]
    }

    /// Returns the slot of the first entry with a matching tag in the first bucket.
    #[inline]
    pub(super) fn first_candidate(self, places: Places) -> Option<u32> {
        self.candidate(places.first, places.tag)
    }

    /// Returns the slot of the first entry with a matching tag in the second bucket.
    #[inline]
    pub(super) fn second_candidate(self, places: Places) -> Option<u32> {
        self.candidate(places.second, places.tag)
    }

    /// Returns true if any entry has spilled from the first bucket, so that a lookup must also check the
    /// second.
    #[inline]
    pub(super) fn has_spilled(self, places: Places) -> bool {
        self.buckets[places.first as usize].has_spilled()
    }

    #[inline]
    fn candidate(self, at: u32, tag: u16) -> Option<u32> {
        let bucket = &self.buckets[at as usize];
        bucket.lanes(tag).first().map(|lane| bucket.slots[lane] & SLOT_MASK)
    }

    /// Returns the first slot with a matching tag for which `accept` returns true.
    #[inline]
    pub(super) fn find(self, places: Places, mut accept: impl FnMut(u32) -> bool) -> Option<u32> {
        for at in [places.first, places.second] {
            let bucket = &self.buckets[at as usize];
            for lane in bucket.lanes(places.tag) {
                let slot = bucket.slots[lane] & SLOT_MASK;
                if accept(slot) {
                    return Some(slot);
                }
            }
            if !bucket.has_spilled() {
                break;
            }
        }
        None
    }
}

#[cfg(test)]
impl Index {
    /// Counts the entries.
    pub(super) fn entries(&self) -> usize {
        let used = |b: &Bucket| (0..LANES).filter(|lane| b.tag(*lane) != 0).count();
        self.buckets.all().iter().map(used).sum()
    }

    /// Counts the entries that are stored in their second bucket.
    ///
    /// # Panics
    ///
    /// Panics if the spill counter of a bucket is wrong.
    pub(super) fn spilled(&self, hash_of: impl Fn(u32) -> u64) -> usize {
        let buckets = self.buckets.all();
        let mut counts = vec![0; buckets.len()];
        for (at, bucket) in buckets.iter().enumerate() {
            for lane in (0..LANES).filter(|lane| bucket.tag(*lane) != 0) {
                let first = self.places(hash_of(bucket.slots[lane] & SLOT_MASK)).first as usize;
                counts[first] += u64::from(first != at);
            }
        }
        for (bucket, count) in buckets.iter().zip(&counts) {
            assert_eq!(bucket.tags[2] >> 32, *count, "a wrong count of spilled entries");
        }
        counts.iter().sum::<u64>() as usize
    }
}
