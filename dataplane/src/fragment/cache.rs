//! The fragment cache: a fixed-size hash table of incomplete datagrams, which expires and evicts the oldest
//! first.

use super::units::{Lies, Units};
use super::{
    Datagram, DatagramKey, FragmentCheck, FragmentConfig, FragmentCounters, FragmentNote, Settled,
    WAITING_MAX,
};
use crate::drops::DropReason;
use crate::packet::FragmentPiece;
use crate::time::Now;
use arrayvec::ArrayVec;

/// Null index in the bucket chains, the free list and the age list.
const NONE: u32 = u32::MAX;
/// Capacity of the queue that `next_settled` drains. If the queue overflows, the datagram's waiting fragments
/// stay queued until they time out.
const SETTLED_MAX: usize = 128;
/// Maximum number of entries that one call to `expire` removes.
const EXPIRE_MAX: usize = 256;

struct DatagramEntry {
    key: Option<DatagramKey>,
    /// Arrival time of the earliest fragment received, at any offset.
    since: Now,
    generation: u32,
    /// Next entry in the same hash bucket, or in the free list.
    chain: u32,
    older: u32,
    newer: u32,
    bucket: u32,
    /// Ports and protocol from the first fragment; `None` until that fragment arrives.
    note: Option<FragmentNote>,
    /// Total payload length in bytes; `None` until the last fragment arrives.
    end: Option<u32>,
    /// Highest end offset of any fragment so far, in bytes.
    reach: u32,
    /// Number of 8-byte units received.
    units: u32,
    next_header: u8,
    /// Number of fragments that are waiting for the first fragment.
    waiting: u8,
    /// Set once the datagram is rejected. All further fragments are dropped with this reason.
    refused: Option<DropReason>,
}

/// A fixed-capacity cache that tracks incomplete datagrams. See the `fragment` module for the design.
///
/// Call `check` for each fragment, drain `next_settled` to release waiting fragments, and call `expire`
/// periodically.
pub struct FragmentCache {
    entries: Box<[DatagramEntry]>,
    units: Box<[Units]>,
    buckets: Box<[u32]>,
    free: u32,
    oldest: u32,
    newest: u32,
    in_use: u32,
    timeout_ms: u64,
    settled: ArrayVec<Settled, SETTLED_MAX>,
    counters: FragmentCounters,
}

impl FragmentCache {
    /// Allocates the cache and prefaults its memory. Fails if there is not enough memory.
    pub fn try_new(config: FragmentConfig) -> Result<Self, std::collections::TryReserveError> {
        let n = config.datagrams.clamp(1, 1 << 24);
        let buckets = filled(n.next_power_of_two() as usize * 2, || NONE)?;
        let mut link = 0;
        let entries = filled(n as usize, || {
            link += 1;
            DatagramEntry::free(if link == n { NONE } else { link })
        })?;
        Ok(FragmentCache {
            entries,
            units: filled(n as usize, || Units::RESIDENT)?,
            buckets,
            free: 0,
            oldest: NONE,
            newest: NONE,
            in_use: 0,
            timeout_ms: u64::from(config.timeout_ms),
            settled: ArrayVec::new(),
            counters: FragmentCounters::default(),
        })
    }

    /// Checks a fragment against the earlier fragments of its datagram, records it, and returns the verdict.
    ///
    /// `hash` is a keyed hash of `key`. `first` holds the ports and protocol if this is the datagram's first
    /// fragment, and is `None` otherwise.
    pub fn check(
        &mut self,
        key: &DatagramKey,
        hash: u64,
        piece: &FragmentPiece,
        first: Option<FragmentNote>,
        now: Now,
    ) -> FragmentCheck {
        let slot = match self.find(key, hash, now) {
            Some(slot) => slot,
            None => self.add(key, hash, piece.next_header, now),
        };
        if let Some(reason) = self.entry(slot).refused {
            return FragmentCheck::Drop(reason);
        }
        if let Err(reason) = self.fit(slot, piece) {
            if reason != DropReason::FragmentDuplicate {
                self.refuse(slot, reason);
            }
            return FragmentCheck::Drop(reason);
        }
        if let Some(note) = first {
            self.entry_mut(slot).note = Some(note);
            self.settle(slot, Ok(note));
        }
        let entry = self.entry_mut(slot);
        let Some(note) = entry.note else {
            if entry.waiting == WAITING_MAX {
                return FragmentCheck::Drop(DropReason::FragmentQueueFull);
            }
            entry.waiting += 1;
            let until = Now(entry.since.0 + self.timeout_ms);
            return FragmentCheck::Await { datagram: self.name(slot), until };
        };
        if entry.end.is_some_and(|end| entry.units == end.div_ceil(8)) {
            self.counters.completed += 1;
            self.remove(slot);
        }
        FragmentCheck::Forward(note)
    }

    /// Removes up to `EXPIRE_MAX` datagrams that have timed out. Their waiting fragments are not reported,
    /// because those have their own deadline.
    pub fn expire(&mut self, now: Now) {
        for _ in 0..EXPIRE_MAX {
            if self.oldest == NONE || !self.is_over(self.oldest, now) {
                return;
            }
            self.counters.expired += u64::from(self.entry(self.oldest).refused.is_none());
            self.remove(self.oldest);
        }
    }

    /// Dequeues a datagram whose waiting fragments can now be forwarded or must be dropped.
    pub fn next_settled(&mut self) -> Option<Settled> {
        self.settled.pop()
    }

    /// Returns the number of datagrams in the cache: incomplete ones, and rejected ones that have not expired
    /// yet.
    pub fn in_use(&self) -> u32 {
        self.in_use
    }

    /// Returns the maximum number of incomplete datagrams.
    pub fn capacity(&self) -> u32 {
        self.entries.len() as u32
    }

    pub fn counters(&self) -> &FragmentCounters {
        &self.counters
    }

    /// Records a fragment in the entry at `slot`. Returns the drop reason, and leaves the entry unchanged, if
    /// the fragment duplicates, overlaps or contradicts earlier ones.
    fn fit(&mut self, slot: u32, piece: &FragmentPiece) -> Result<(), DropReason> {
        let end = piece.offset + piece.len;
        let (first_unit, end_unit) = (piece.offset / 8, end.div_ceil(8));
        let (entry, units) = (&mut self.entries[slot as usize], &mut self.units[slot as usize]);
        let contradicts = match (entry.end, piece.more) {
            (Some(whole), true) => end >= whole,
            (Some(whole), false) => end != whole,
            (None, true) => false,
            // All earlier fragments had the more-fragments flag set, so the last one must end beyond them.
            (None, false) => end <= entry.reach,
        };
        if contradicts || piece.next_header != entry.next_header {
            return Err(DropReason::FragmentInconsistent);
        }
        match units.place(first_unit, end_unit) {
            Lies::Again => return Err(DropReason::FragmentDuplicate),
            Lies::Across => return Err(DropReason::FragmentOverlap),
            Lies::Apart => {}
        }
        units.add(first_unit, end_unit);
        entry.units += end_unit - first_unit;
        entry.reach = entry.reach.max(end);
        if !piece.more {
            entry.end = Some(end);
        }
        Ok(())
    }

    /// Rejects a datagram: its waiting fragments, and any that arrive before the entry expires, are dropped.
    fn refuse(&mut self, slot: u32, reason: DropReason) {
        self.counters.refused += 1;
        self.entry_mut(slot).refused = Some(reason);
        self.settle(slot, Err(reason));
    }

    /// Queues the outcome for the datagram's waiting fragments, if there are any.
    fn settle(&mut self, slot: u32, outcome: Result<FragmentNote, DropReason>) {
        if std::mem::take(&mut self.entry_mut(slot).waiting) > 0 {
            // If the queue is full, the fragments wait until their timeout, which is bounded.
            let _ = self.settled.try_push(Settled { datagram: self.name(slot), outcome });
        }
    }

    fn name(&self, slot: u32) -> Datagram {
        Datagram(u64::from(self.entry(slot).generation) << 32 | u64::from(slot))
    }

    fn is_over(&self, slot: u32, now: Now) -> bool {
        now.since(self.entry(slot).since) >= self.timeout_ms
    }

    fn find(&mut self, key: &DatagramKey, hash: u64, now: Now) -> Option<u32> {
        let mut slot = self.buckets[self.bucket(hash)];
        while slot != NONE && self.entry(slot).key.as_ref() != Some(key) {
            slot = self.entry(slot).chain;
        }
        if slot == NONE {
            return None;
        }
        if self.is_over(slot, now) {
            self.counters.expired += u64::from(self.entry(slot).refused.is_none());
            self.remove(slot);
            return None;
        }
        Some(slot)
    }

    fn bucket(&self, hash: u64) -> usize {
        // The low bits are independent of the choice of worker, because `shard_of` mixes all bits of the
        // hash.
        hash as usize & (self.buckets.len() - 1)
    }

    /// Creates an entry and returns its slot. Evicts the oldest entry if the cache is full.
    fn add(&mut self, key: &DatagramKey, hash: u64, next_header: u8, now: Now) -> u32 {
        if self.free == NONE {
            self.counters.evicted += u64::from(self.entry(self.oldest).refused.is_none());
            self.settle(self.oldest, Err(DropReason::FragmentEvicted));
            self.remove(self.oldest);
        }
        let bucket = self.bucket(hash);
        let (slot, newest) = (self.free, self.newest);
        let chain = std::mem::replace(&mut self.buckets[bucket], slot);
        let entry = self.entry_mut(slot);
        let next_free = entry.chain;
        *entry = DatagramEntry {
            key: Some(*key),
            since: now,
            generation: entry.generation.wrapping_add(1),
            chain,
            older: newest,
            bucket: bucket as u32,
            next_header,
            ..DatagramEntry::free(chain)
        };
        self.units[slot as usize].clear();
        self.free = next_free;
        self.newest = slot;
        match newest {
            NONE => self.oldest = slot,
            older => self.entry_mut(older).newer = slot,
        }
        self.in_use += 1;
        slot
    }

    fn remove(&mut self, slot: u32) {
        let DatagramEntry { bucket, chain, older, newer, .. } = *self.entry(slot);
        let mut at = self.buckets[bucket as usize];
        if at == slot {
            self.buckets[bucket as usize] = chain;
        } else {
            while self.entry(at).chain != slot {
                at = self.entry(at).chain;
            }
            self.entry_mut(at).chain = chain;
        }
        match older {
            NONE => self.oldest = newer,
            older => self.entry_mut(older).newer = newer,
        }
        match newer {
            NONE => self.newest = older,
            newer => self.entry_mut(newer).older = older,
        }
        let free = self.free;
        let entry = self.entry_mut(slot);
        entry.key = None;
        entry.chain = free;
        self.free = slot;
        self.in_use -= 1;
    }

    fn entry(&self, slot: u32) -> &DatagramEntry {
        &self.entries[slot as usize]
    }

    fn entry_mut(&mut self, slot: u32) -> &mut DatagramEntry {
        &mut self.entries[slot as usize]
    }
}

impl DatagramEntry {
    fn free(chain: u32) -> DatagramEntry {
        DatagramEntry {
            key: None,
            since: Now(0),
            generation: 0,
            chain,
            older: NONE,
            newer: NONE,
            bucket: 0,
            note: None,
            end: None,
            reach: 0,
            units: 0,
            next_header: 0,
            waiting: 0,
            refused: None,
        }
    }
}

fn filled<T>(n: usize, make: impl FnMut() -> T) -> Result<Box<[T]>, std::collections::TryReserveError> {
    let mut all = Vec::new();
    all.try_reserve_exact(n)?;
    all.extend(std::iter::repeat_with(make).take(n));
    Ok(all.into_boxed_slice())
}
