//! The index that finds NAT sessions from their reply packets.
//!
//! A session belongs to the worker selected by the hash of its original tuple. After NAT, the reply tuple has
//! a different hash, so replies can arrive at any worker. All workers share this index to locate the session.
//! The index is sized for all sessions of the node, and is allocated only once a policy uses NAT.
//!
//! Each entry is an atomic `u64` in one of two candidate buckets. Two flows on one node never get the same
//! translated tuple: a reservation checks for an existing entry, including one that another worker inserts
//! concurrently. Partitioned nodes can still allocate the same tuple twice. Once both sessions are on this
//! node, the newer session keeps the tuple.
//!
//! To create a mapping, reserve the tuple with `reserve_tuple` and bind it to the session with `bind_to_session`. Use
//! `insert_replica` for a session that another node translated, and `find` to look up a reply.

use crate::addr::{Addr, Tuple};
use crate::nat::full_cone::FullConeTable;
use crate::nat::public_ports::PublicPorts;
use crate::table::SlotId;
use std::hint::black_box;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::sync::{Mutex, OnceLock};
use zerocopy::FromZeros;

/// Number of entries per bucket.
const BUCKET_ENTRIES: usize = 8;
/// Average number of sessions per bucket when all session tables are full. At this load, almost every entry
/// fits into one of its two buckets.
const SESSIONS_PER_BUCKET_WHEN_FULL: u64 = 4;

/// Entry layout, from the most significant bit: hash tag, shard, slot plus one. A slot field of 0 means that
/// the tuple is reserved but not bound to a session.
const HASH_TAG_SHIFT: u32 = 38;
const ENTRY_SHARD_SHIFT: u32 = 32;
const ENTRY_SHARD_MASK: u64 = (1 << (HASH_TAG_SHIFT - ENTRY_SHARD_SHIFT)) - 1;
/// Marks a quarantined tuple, which has no session but is kept for the internal host that last used it. No
/// session table has enough slots to use this bit. The other bits below the tag identify that host.
const QUARANTINED_FLAG: u64 = 1 << 31;
/// Marks a tuple whose quarantine continues only for the sake of an unreachable member.
const HELD_FLAG: u64 = 1 << 30;

/// A hash bucket, one cache line in size.
#[derive(FromZeros)]
#[repr(C, align(64))]
struct ReplyIndexBucket([AtomicU64; BUCKET_ENTRIES]);

#[derive(Default)]
struct ReplyIndexStorage {
    buckets: Vec<ReplyIndexBucket>,
    /// The translated tuple of each slot of each shard, as two values: the addresses, then the ports and
    /// protocol.
    packed_nat_tuples: Vec<AtomicU64>,
    /// The creation order of the session in each slot. A newer session has a greater value.
    creation_order_by_slot: Vec<AtomicU64>,
    public_ports: PublicPorts,
}

/// The location of a session: its shard and slot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SessionLocation {
    pub(crate) shard: u16,
    pub(crate) slot: SlotId,
}

/// Maps translated tuples to sessions. The index is empty until [`ReplyIndex::allocate_memory`] allocates its
/// memory.
pub struct ReplyIndex {
    shard_count: u16,
    /// Number of slots in the largest shard.
    slots_in_largest_shard: u32,
    storage: OnceLock<ReplyIndexStorage>,
    /// Sessions that lost their translated tuple to a newer session. `displaced_session_count` is the length of this
    /// list, readable without the lock.
    displaced_sessions: Mutex<Vec<SessionLocation>>,
    displaced_session_count: AtomicU32,
    /// Full-cone NAT mappings.
    pub(crate) full_cone_mappings: FullConeTable,
    /// Bitmap of the UDP ports on which local programs are listening.
    local_udp_port_bitmap: Box<[AtomicU64]>,
}

/// The position of an entry in the index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ReplyIndexPosition(u32);

/// Handle for a quarantined NAT tuple. Until it is released, only the internal host that last used the tuple
/// can reserve it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct QuarantinedTuple {
    reply_index_position: ReplyIndexPosition,
    reply_index_entry: u64,
}

impl ReplyIndex {
    /// Creates an index for a node with `shard_count` shards of at most `capacity` sessions each.
    pub fn new(shard_count: u16, slots_in_largest_shard: u32) -> ReplyIndex {
        ReplyIndex {
            shard_count,
            slots_in_largest_shard,
            storage: OnceLock::new(),
            displaced_sessions: Mutex::default(),
            displaced_session_count: AtomicU32::new(0),
            full_cone_mappings: FullConeTable::default(),
            local_udp_port_bitmap: (0..1 << 10).map(|_| AtomicU64::new(0)).collect(),
        }
    }

    /// Replaces the set of UDP ports on which local programs are listening. NAT does not allocate these ports
    /// on the node's own addresses.
    pub fn set_local_udp_ports(&self, ports: impl IntoIterator<Item = u16>) {
        let mut bitmap = vec![0; self.local_udp_port_bitmap.len()];
        ports.into_iter().for_each(|port| bitmap[usize::from(port / 64)] |= 1_u64 << (port % 64));
        self.local_udp_port_bitmap.iter().zip(bitmap).for_each(|(cell, word)| cell.store(word, Relaxed));
    }

    /// Returns true if a local program is listening on this UDP port.
    pub(crate) fn is_local_udp_port(&self, port: u16) -> bool {
        self.local_udp_port_bitmap[usize::from(port / 64)].load(Relaxed) >> (port % 64) & 1 == 1
    }

    /// Allocates the index on the first call: 48 bytes per session slot of the node, which become resident on
    /// first use. Returns false if the memory could not be allocated, in which case every NAT allocation
    /// fails.
    pub fn allocate_memory(&self) -> bool {
        let memory = self.storage.get_or_init(|| {
            let sessions = u64::from(self.slots_in_largest_shard) * u64::from(self.shard_count);
            let bucket_count =
                usize::try_from(sessions.div_ceil(SESSIONS_PER_BUCKET_WHEN_FULL) + 1).unwrap_or(usize::MAX);
            let array_len =
                |words_per_session: u64| usize::try_from(words_per_session * sessions).unwrap_or(usize::MAX);
            let [tuples, creation_orders] = [array_len(2), array_len(1)].map(AtomicU64::new_vec_zeroed);
            match (ReplyIndexBucket::new_vec_zeroed(bucket_count), tuples, creation_orders) {
                (Ok(buckets), Ok(packed_nat_tuples), Ok(creation_order_by_slot)) => ReplyIndexStorage {
                    buckets,
                    packed_nat_tuples,
                    creation_order_by_slot,
                    public_ports: PublicPorts::new(array_len(1)),
                },
                _ => ReplyIndexStorage::default(),
            }
        });
        !memory.buckets.is_empty()
    }

    pub(crate) fn public_ports(&self) -> Option<&PublicPorts> {
        self.storage.get().map(|memory| &memory.public_ports)
    }

    /// Returns true once `allocate_memory` has been called, that is, if NAT has ever been in use.
    pub(crate) fn is_memory_allocated(&self) -> bool {
        self.storage.get().is_some()
    }

    /// Returns the session whose translated tuple is `nat_tuple`. `hash` is the hash of the tuple's canonical
    /// key.
    pub(crate) fn find(&self, hash: u64, nat_tuple: &Tuple) -> Option<SessionLocation> {
        let memory = self.storage.get()?;
        let packed = pack_tuple(nat_tuple)?;
        let entries = memory
            .candidate_buckets(hash)
            .into_iter()
            .flat_map(|bucket| memory.buckets.get(bucket))
            .flat_map(|bucket| &bucket.0);
        let mut locations = entries.filter_map(|entry| decode_entry(entry.load(Acquire), hash));
        locations.find(|location| self.session_has_nat_tuple(memory, *location, packed))
    }

    fn session_has_nat_tuple(
        &self,
        memory: &ReplyIndexStorage,
        location: SessionLocation,
        packed: [u64; 2],
    ) -> bool {
        let stored = self.stored_tuple(memory, location);
        stored.is_some_and(|cells| [cells[0].load(Relaxed), cells[1].load(Relaxed)] == packed)
    }

    /// Reserves the translated tuple with this `hash` for `host_hash`, a hash of the internal address, port
    /// and protocol. Returns `None` if the tuple may be in use (an entry has the same tag), or if both
    /// buckets are full. A host can reclaim its own quarantined tuple.
    pub(crate) fn reserve_tuple(&self, hash: u64, host_hash: u64) -> Option<ReplyIndexPosition> {
        let memory = self.storage.get()?;
        let (buckets, reserved) = (memory.candidate_buckets(hash), hash_tag(hash) << HASH_TAG_SHIFT);
        match memory.count_tag_matches(buckets, hash) {
            0 => {}
            1 => {
                let own: u64 = encode_quarantined_entry(hash, host_hash);
                return [own, own | HELD_FLAG]
                    .into_iter()
                    .find_map(|it| memory.replace_entry(buckets, it, reserved));
            }
            _ => return None,
        }
        let position = memory.insert_entry(buckets, reserved)?;
        // Another worker may be reserving the same tuple concurrently. Each inserts its entry before it
        // counts again, so at least one of them sees the conflict.
        if memory.count_tag_matches(buckets, hash) > 1 {
            self.free_entry(position);
            return None;
        }
        Some(position)
    }

    /// Prevents reservations of the tuple with this `hash`, without directing replies to the session. Does
    /// nothing if the buckets are half full, because the index is sized for one entry per session.
    pub(crate) fn occupy_if_space(&self, hash: u64, location: SessionLocation) {
        let Some(memory) = self.storage.get() else { return };
        let buckets: [usize; 2] = memory.candidate_buckets(hash);
        if memory.entries(buckets).filter(|entry| entry.load(Relaxed) != 0).count() < BUCKET_ENTRIES {
            memory.insert_entry(buckets, encode_entry(hash, location));
        }
    }

    /// Binds the reserved tuple `nat_tuple` to the session at `location`, so that replies find the session.
    /// `creation_order` is greater for a newer session.
    pub(crate) fn bind_to_session(
        &self,
        position: ReplyIndexPosition,
        hash: u64,
        location: SessionLocation,
        nat_tuple: &Tuple,
        creation_order: u64,
    ) {
        let Some(memory) = self.storage.get() else { return };
        self.store_nat_tuple(memory, location, nat_tuple, creation_order);
        if let Some(entry) = memory.entry_at(position) {
            entry.store(encode_entry(hash, location), Release);
        }
    }

    /// Indexes a session that another node translated. If a session already has the same tuple, the older of
    /// the two is displaced. In the rare case that both buckets are full, the tuple is recorded, but `find`
    /// does not return the session.
    pub(crate) fn insert_replica(
        &self,
        hash: u64,
        location: SessionLocation,
        nat_tuple: &Tuple,
        creation_order: u64,
    ) {
        let Some(memory) = self.storage.get() else { return };
        let Some(packed) = self.store_nat_tuple(memory, location, nat_tuple, creation_order) else { return };
        let buckets = memory.candidate_buckets(hash);
        if memory.insert_entry(buckets, encode_entry(hash, location)).is_none() {
            return;
        }
        // The entry is inserted before this scan, so at least one of two concurrent callers sees the other's
        // entry.
        for entry in memory.entries(buckets) {
            let other = self::decode_entry(entry.load(SeqCst), hash).filter(|other| *other != location);
            let Some(other) = other.filter(|other| self.session_has_nat_tuple(memory, *other, packed)) else {
                continue;
            };
            let other_is_newer = memory
                .creation_order_by_slot
                .get(self.global_slot_index(other))
                .is_some_and(|order| order.load(Relaxed) > creation_order);
            self.evict_nat_collision_loser(memory, hash, if other_is_newer { location } else { other });
        }
    }

    fn evict_nat_collision_loser(&self, memory: &ReplyIndexStorage, hash: u64, loser: SessionLocation) {
        let loser_entry = encode_entry(hash, loser);
        let entries = memory.entries(memory.candidate_buckets(hash));
        entries.for_each(|entry| _ = entry.compare_exchange(loser_entry, 0, SeqCst, Relaxed));
        self.displaced_sessions.lock().unwrap_or_else(|poisoned| poisoned.into_inner()).push(loser);
        self.displaced_session_count.fetch_add(1, Release);
    }

    /// Drains and returns the shard's slots whose sessions lost their translated tuple to a newer session.
    #[inline]
    pub(crate) fn take_displaced_sessions(&self, shard: u16) -> Vec<SlotId> {
        if self.displaced_session_count.load(Acquire) == 0 {
            Vec::new()
        } else {
            self.take_displaced_sessions_slow(shard)
        }
    }

    #[cold]
    fn take_displaced_sessions_slow(&self, shard: u16) -> Vec<SlotId> {
        let mut displaced = self.displaced_sessions.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        let slots: Vec<SlotId> = displaced
            .extract_if(.., |location| location.shard == shard)
            .map(|location| location.slot)
            .collect();
        self.displaced_session_count.fetch_sub(slots.len() as u32, Release);
        slots
    }

    /// Stores a session's translated tuple and creation order, and returns the tuple in packed form.
    fn store_nat_tuple(
        &self,
        memory: &ReplyIndexStorage,
        location: SessionLocation,
        nat_tuple: &Tuple,
        creation_order: u64,
    ) -> Option<[u64; 2]> {
        let (stored, packed) = (self.stored_tuple(memory, location)?, pack_tuple(nat_tuple)?);
        stored.iter().zip(packed).for_each(|(cell, word)| cell.store(word, Relaxed));
        memory.creation_order_by_slot.get(self.global_slot_index(location))?.store(creation_order, Relaxed);
        Some(packed)
    }

    /// Loads the translated tuples of these sessions into the cache, so that the cache misses overlap.
    pub(crate) fn prefetch_nat_tuples(&self, locations: impl Iterator<Item = SessionLocation>) {
        let Some(memory) = self.storage.get() else { return };
        let tuples = locations.filter_map(|location| self.stored_tuple(memory, location));
        black_box(tuples.fold(0, |sum, [addresses, _]| sum ^ addresses.load(Relaxed)));
    }

    /// Loads both buckets of the tuple with this `hash` into the cache.
    #[inline]
    pub(crate) fn prefetch_buckets(&self, hash: u64) {
        let Some(memory) = self.storage.get() else { return };
        let buckets = memory.candidate_buckets(hash).into_iter().filter_map(|it| memory.buckets.get(it));
        black_box(buckets.fold(0, |sum, bucket| sum ^ bucket.0[0].load(Relaxed)));
    }

    /// Returns the translated tuple of a session.
    pub(crate) fn nat_tuple_of(&self, location: SessionLocation) -> Option<Tuple> {
        let [addresses, ports_and_protocol] = self.stored_tuple(self.storage.get()?, location)?;
        let (addresses, ports_and_protocol) = (addresses.load(Relaxed), ports_and_protocol.load(Relaxed));
        let address = |word: u64| Addr::from_v4((word as u32).to_be_bytes());
        Some(Tuple {
            src: address(addresses >> 32),
            dst: address(addresses),
            src_port: (ports_and_protocol >> 32) as u16,
            dst_port: (ports_and_protocol >> 16) as u16,
            protocol: ports_and_protocol as u8,
        })
    }

    /// Unbinds the translated tuple from a session but keeps the tuple reserved. Returns `None` if the
    /// session had no entry.
    pub(crate) fn unbind_from_session(
        &self,
        hash: u64,
        location: SessionLocation,
    ) -> Option<ReplyIndexPosition> {
        let memory = self.storage.get()?;
        memory.replace_entry(
            memory.candidate_buckets(hash),
            encode_entry(hash, location),
            hash_tag(hash) << HASH_TAG_SHIFT,
        )
    }

    /// Unbinds the translated tuple from a session and quarantines it: only `host_hash` can reserve the tuple
    /// until [`ReplyIndex::release_quarantine`] is called. Returns `None` if the session had no entry.
    pub(crate) fn quarantine_tuple(
        &self,
        hash: u64,
        location: SessionLocation,
        host_hash: u64,
    ) -> Option<QuarantinedTuple> {
        let (memory, reply_index_entry) = (self.storage.get()?, encode_quarantined_entry(hash, host_hash));
        memory
            .replace_entry(memory.candidate_buckets(hash), encode_entry(hash, location), reply_index_entry)
            .map(|reply_index_position| QuarantinedTuple { reply_index_position, reply_index_entry })
    }

    /// Marks a quarantined tuple as held. Returns `None` if its host has reserved it again.
    pub(crate) fn hold_tuple(&self, handle: QuarantinedTuple) -> Option<QuarantinedTuple> {
        let held = QuarantinedTuple { reply_index_entry: handle.reply_index_entry | HELD_FLAG, ..handle };
        let entry: &AtomicU64 = self.storage.get()?.entry_at(handle.reply_index_position)?;
        entry
            .compare_exchange(handle.reply_index_entry, held.reply_index_entry, Release, Relaxed)
            .ok()
            .map(|_| held)
    }

    /// Frees the tuple with this `hash` if it is held, whichever worker holds it. Returns true if it was.
    pub(crate) fn release_if_held(&self, hash: u64) -> bool {
        let flags: u64 = QUARANTINED_FLAG | HELD_FLAG;
        let free_if_held =
            |entry: u64| (entry >> HASH_TAG_SHIFT == hash_tag(hash) && entry & flags == flags).then_some(0);
        self.storage.get().is_some_and(|memory| {
            memory
                .entries(memory.candidate_buckets(hash))
                .any(|it| it.try_update(SeqCst, SeqCst, free_if_held).is_ok())
        })
    }

    /// Ends a quarantine and frees the tuple, unless its host has reserved it again.
    pub(crate) fn release_quarantine(&self, handle: QuarantinedTuple) {
        if let Some(entry) =
            self.storage.get().and_then(|memory| memory.entry_at(handle.reply_index_position))
        {
            let _ = entry.compare_exchange(handle.reply_index_entry, 0, Release, Relaxed);
        }
    }

    /// Returns true if the index has an entry that directs replies to this session.
    pub(crate) fn has_entry_for_session(&self, hash: u64, location: SessionLocation) -> bool {
        let expected = encode_entry(hash, location);
        let memory = self.storage.get();
        memory.is_some_and(|memory| {
            memory.entries(memory.candidate_buckets(hash)).any(|e| e.load(Relaxed) == expected)
        })
    }

    /// Frees an entry, so that its tuple can be allocated again.
    pub(crate) fn free_entry(&self, position: ReplyIndexPosition) {
        if let Some(entry) = self.storage.get().and_then(|memory| memory.entry_at(position)) {
            entry.store(0, Release);
        }
    }

    /// Returns the node-wide index of a session slot.
    fn global_slot_index(&self, location: SessionLocation) -> usize {
        usize::from(location.shard) * self.slots_in_largest_shard as usize + location.slot.0 as usize
    }

    fn stored_tuple<'m>(
        &self,
        memory: &'m ReplyIndexStorage,
        location: SessionLocation,
    ) -> Option<&'m [AtomicU64; 2]> {
        let first = 2 * self.global_slot_index(location);
        memory.packed_nat_tuples.get(first..first + 2)?.first_chunk()
    }
}

impl ReplyIndexStorage {
    /// Returns the indexes of the two candidate buckets for `hash`.
    fn candidate_buckets(&self, hash: u64) -> [usize; 2] {
        let bucket_index = |half: u64| ((half * self.buckets.len() as u64) >> 32) as usize;
        let [first, second] = [bucket_index(hash & 0xffff_ffff), bucket_index(hash >> 32)];
        // The buckets must differ, or their entries would be counted twice.
        [first, if second == first { (first + 1) % self.buckets.len().max(1) } else { second }]
    }

    fn entries(&self, buckets: [usize; 2]) -> impl Iterator<Item = &AtomicU64> {
        buckets.into_iter().flat_map(|bucket| self.buckets.get(bucket)).flat_map(|bucket| &bucket.0)
    }

    /// Atomically replaces the entry `from` with `to` and returns its position, or `None` if neither bucket
    /// contains `from`.
    fn replace_entry(&self, buckets: [usize; 2], from: u64, to: u64) -> Option<ReplyIndexPosition> {
        buckets.into_iter().find_map(|bucket| {
            // An exchange locks the cache line even if it fails, so read first.
            let try_replace = |entry: &AtomicU64| {
                entry.load(Relaxed) == from && entry.compare_exchange(from, to, SeqCst, Relaxed).is_ok()
            };
            let at = self.buckets.get(bucket)?.0.iter().position(try_replace)?;
            Some(ReplyIndexPosition((bucket * BUCKET_ENTRIES + at) as u32))
        })
    }

    fn count_tag_matches(&self, buckets: [usize; 2], hash: u64) -> usize {
        self.entries(buckets).filter(|entry| entry.load(SeqCst) >> HASH_TAG_SHIFT == hash_tag(hash)).count()
    }

    /// Inserts an entry, preferring the emptier bucket so that both are rarely full. Returns `None` if both
    /// are full.
    fn insert_entry(&self, [first, second]: [usize; 2], value: u64) -> Option<ReplyIndexPosition> {
        let used = |bucket: usize| {
            self.buckets
                .get(bucket)
                .map_or(BUCKET_ENTRIES, |bucket| bucket.0.iter().filter(|e| e.load(Relaxed) != 0).count())
        };
        let buckets = if used(second) < used(first) { [second, first] } else { [first, second] };
        self.replace_entry(buckets, 0, value)
    }

    fn entry_at(&self, position: ReplyIndexPosition) -> Option<&AtomicU64> {
        self.buckets.get(position.0 as usize / BUCKET_ENTRIES)?.0.get(position.0 as usize % BUCKET_ENTRIES)
    }
}

/// Returns a nonzero 26-bit tag from the low bits of both halves of the hash. The high bits select the
/// buckets.
fn hash_tag(hash: u64) -> u64 {
    (hash & 0x1fff) << 13 | (hash >> 32 & 0x1fff) | 1
}

fn encode_entry(hash: u64, location: SessionLocation) -> u64 {
    hash_tag(hash) << HASH_TAG_SHIFT
        | u64::from(location.shard) << ENTRY_SHARD_SHIFT
        | u64::from(location.slot.0 + 1)
}

/// Encodes the entry for a tuple that is quarantined for `host_hash`.
fn encode_quarantined_entry(hash: u64, host_hash: u64) -> u64 {
    hash_tag(hash) << HASH_TAG_SHIFT
        | host_hash >> (u64::BITS - HASH_TAG_SHIFT) & !HELD_FLAG
        | QUARANTINED_FLAG
}

/// Decodes the session location from an entry. Returns `None` if the tag does not match `hash`, or if the
/// entry is free, only reserved, or quarantined.
fn decode_entry(entry: u64, hash: u64) -> Option<SessionLocation> {
    let slot = (entry as u32).checked_sub(1)?;
    (entry >> HASH_TAG_SHIFT == hash_tag(hash) && entry & QUARANTINED_FLAG == 0).then_some(SessionLocation {
        shard: (entry >> ENTRY_SHARD_SHIFT & ENTRY_SHARD_MASK) as u16,
        slot: SlotId(slot),
    })
}

/// Packs a tuple into two `u64` values. Returns `None` unless the tuple is IPv4.
fn pack_tuple(tuple: &Tuple) -> Option<[u64; 2]> {
    let [src, dst] =
        [tuple.src.to_v4()?, tuple.dst.to_v4()?].map(|octets| u64::from(u32::from_be_bytes(octets)));
    let ports = u64::from(tuple.src_port) << 32 | u64::from(tuple.dst_port) << 16;
    Some([src << 32 | dst, ports | u64::from(tuple.protocol)])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::addr::proto;
    use crate::table::TupleHasher;
    use std::net::IpAddr;

    fn hashed_tuple(port: u16) -> (u64, Tuple) {
        let ip = |text: &str| Addr::from(text.parse::<IpAddr>().unwrap());
        let tuple = Tuple {
            src: ip("192.0.2.1"),
            dst: ip("198.51.100.7"),
            src_port: port,
            dst_port: 443,
            protocol: proto::TCP,
        };
        (TupleHasher::new([5, 6]).hash(&tuple.key_and_forward_flag().0), tuple)
    }

    // Fails if a tuple is allocated twice, resolves to the wrong session, or is lost when the session tables
    // are full.
    #[test]
    fn full_tables_get_unique_nat_tuples() {
        let index = ReplyIndex::new(4, 5_000);
        assert!(index.reserve_tuple(hashed_tuple(1).0, 7).is_none(), "there is no memory yet");
        index.allocate_memory();
        let locations =
            (0..20_000_u32).map(|n| SessionLocation { shard: (n % 4) as u16, slot: SlotId(n / 4) });
        let bound: Vec<_> = (2_000_u16..)
            .zip(locations)
            .filter_map(|(port, location)| {
                let (hash, tuple) = hashed_tuple(port);
                let position = index.reserve_tuple(hash, 7)?;
                assert!(index.reserve_tuple(hash, 7).is_none() && index.find(hash, &tuple).is_none());
                index.bind_to_session(position, hash, location, &tuple, 1);
                Some((port, location))
            })
            .collect();
        // A tuple whose tag collides with another entry counts as in use, and NAT would allocate a different
        // port.
        assert!(bound.len() >= 19_990, "{}", bound.len());
        for (port, location) in &bound {
            let (hash, tuple) = hashed_tuple(*port);
            assert_eq!(index.find(hash, &tuple), Some(*location));
            assert_eq!(index.nat_tuple_of(*location), Some(tuple));
        }
        let (port, location) = bound[7];
        let (hash, tuple) = hashed_tuple(port);
        let quarantine = index.quarantine_tuple(hash, location, 7 << 40).unwrap();
        assert!(
            index.find(hash, &tuple).is_none() && index.reserve_tuple(hash, 8 << 40).is_none(),
            "they are in quarantine"
        );
        let reclaimed = index.reserve_tuple(hash, 7 << 40).expect("its host may have them again");
        index.release_quarantine(quarantine);
        assert!(index.reserve_tuple(hash, 8 << 40).is_none(), "they are taken");
        index.bind_to_session(reclaimed, hash, location, &tuple, 1);
        index.release_quarantine(index.quarantine_tuple(hash, location, 7 << 40).unwrap());
        assert!(index.reserve_tuple(hash, 8 << 40).is_some());
    }

    // Fails if replies go to whichever session was indexed first, or if the older session keeps using the
    // tuple that it lost.
    #[test]
    fn newer_session_keeps_duplicate_tuple() {
        let index = ReplyIndex::new(2, 100);
        assert!(index.allocate_memory());
        let (old, new) =
            (SessionLocation { shard: 0, slot: SlotId(3) }, SessionLocation { shard: 1, slot: SlotId(5) });
        for (port, order) in [(2_000, [(old, 1), (new, 2)]), (2_001, [(new, 2), (old, 1)])] {
            let (hash, tuple) = hashed_tuple(port);
            order.into_iter().for_each(|(location, creation_order)| {
                index.insert_replica(hash, location, &tuple, creation_order)
            });
            assert_eq!(index.find(hash, &tuple), Some(new));
            assert_eq!(
                (index.take_displaced_sessions(1), index.take_displaced_sessions(0)),
                (vec![], vec![old.slot])
            );
            assert!(index.take_displaced_sessions(0).is_empty());
        }
    }

    // Fails if two workers that reserve the same tuple concurrently both succeed.
    #[test]
    fn concurrent_reservations_never_both_succeed() {
        let index = ReplyIndex::new(2, 40_000);
        index.allocate_memory();
        let reserve_all = || {
            (1_000_u16..31_000)
                .map(|port| index.reserve_tuple(hashed_tuple(port).0, u64::from(port)).is_some())
                .collect::<Vec<_>>()
        };
        let (one, other) = std::thread::scope(|scope| {
            let other = scope.spawn(reserve_all);
            (reserve_all(), other.join().unwrap())
        });
        assert!(one.iter().zip(&other).all(|(a, b)| !(*a && *b)));
        assert!(one.iter().zip(&other).filter(|(a, b)| **a || **b).count() > 29_000);
    }
}
