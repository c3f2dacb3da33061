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
//! To create a mapping, reserve the tuple with `take` and bind it to the session with `lead`. Use `enter` for
//! a session that another node translated, and `find` to look up a reply.

use crate::addr::{Addr, Tuple};
use crate::full_cone::FullCones;
use crate::table::SlotId;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::sync::{Mutex, OnceLock};
use zerocopy::FromZeros;

/// Number of entries per bucket.
const ENTRIES: usize = 8;
/// Average number of sessions per bucket when all session tables are full. At this load, almost every entry
/// fits into one of its two buckets.
const LOAD: u64 = 4;

/// Entry layout, from the most significant bit: hash tag, shard, slot plus one. A slot field of 0 means that
/// the tuple is reserved but not bound to a session.
const TAG_AT: u32 = 38;
const SHARD_AT: u32 = 32;
const SHARD_MASK: u64 = (1 << (TAG_AT - SHARD_AT)) - 1;
/// Marks a quarantined tuple, which has no session but is kept for the internal host that last used it. No
/// session table has enough slots to use this bit. The other bits below the tag identify that host.
const QUARANTINED: u64 = 1 << 31;

/// A hash bucket, one cache line in size.
#[derive(FromZeros)]
#[repr(C, align(64))]
struct Line([AtomicU64; ENTRIES]);

struct Memory {
    lines: Vec<Line>,
    /// The translated tuple of each slot of each shard, as two values: the addresses, then the ports and
    /// protocol.
    ends: Vec<AtomicU64>,
    /// The creation order of the session in each slot. A newer session has a greater value.
    births: Vec<AtomicU64>,
}

/// The location of a session: its shard and slot.
pub(crate) type Home = (u16, SlotId);

/// Maps translated tuples to sessions. The index is empty until [`ReplyIndex::open`] allocates its memory.
pub struct ReplyIndex {
    shards: u16,
    /// Number of slots in the largest shard.
    capacity: u32,
    memory: OnceLock<Memory>,
    /// Sessions that lost their translated tuple to a newer session. `displacements` is the length of this
    /// list, readable without the lock.
    displaced: Mutex<Vec<Home>>,
    displacements: AtomicU32,
    /// Full-cone NAT mappings.
    pub(crate) cones: FullCones,
    /// Bitmap of the UDP ports on which local programs are listening.
    programs: Box<[AtomicU64]>,
}

/// The position of an entry in the index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct EntryPlace(u32);

/// Handle for a quarantined NAT tuple. Until it is released, only the internal host that last used the tuple
/// can reserve it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct QuarantinedEnds {
    place: EntryPlace,
    word: u64,
}

impl ReplyIndex {
    /// Creates an index for a node with `shards` shards of at most `capacity` sessions each.
    pub fn new(shards: u16, capacity: u32) -> ReplyIndex {
        ReplyIndex {
            shards,
            capacity,
            memory: OnceLock::new(),
            displaced: Mutex::default(),
            displacements: AtomicU32::new(0),
            cones: FullCones::default(),
            programs: (0..1 << 10).map(|_| AtomicU64::new(0)).collect(),
        }
    }

    /// Replaces the set of UDP ports on which local programs are listening. NAT does not allocate these ports
    /// on the node's own addresses.
    pub fn set_ports_of_programs(&self, ports: impl IntoIterator<Item = u16>) {
        let mut words = vec![0; self.programs.len()];
        ports.into_iter().for_each(|port| words[usize::from(port / 64)] |= 1_u64 << (port % 64));
        self.programs.iter().zip(words).for_each(|(ports, word)| ports.store(word, Relaxed));
    }

    /// Returns true if a local program is listening on this UDP port.
    pub(crate) fn is_of_program(&self, port: u16) -> bool {
        self.programs[usize::from(port / 64)].load(Relaxed) >> (port % 64) & 1 == 1
    }

    /// Allocates the index on the first call: 40 bytes per session slot of the node, which become resident on
    /// first use. Returns false if the memory could not be allocated, in which case every NAT allocation
    /// fails.
    pub fn open(&self) -> bool {
        let memory = self.memory.get_or_init(|| {
            let sessions = u64::from(self.capacity) * u64::from(self.shards);
            let lines = usize::try_from(sessions.div_ceil(LOAD) + 1).unwrap_or(usize::MAX);
            let words = |each: u64| usize::try_from(each * sessions).unwrap_or(usize::MAX);
            let [ends, births] = [words(2), words(1)].map(AtomicU64::new_vec_zeroed);
            match (Line::new_vec_zeroed(lines), ends, births) {
                (Ok(lines), Ok(ends), Ok(births)) => Memory { lines, ends, births },
                _ => Memory { lines: Vec::new(), ends: Vec::new(), births: Vec::new() },
            }
        });
        !memory.lines.is_empty()
    }

    /// Returns true once `open` has been called, that is, if NAT has ever been in use.
    pub(crate) fn is_open(&self) -> bool {
        self.memory.get().is_some()
    }

    /// Returns the session whose translated tuple is `leaving`. `hash` is the hash of the tuple's canonical
    /// key.
    pub(crate) fn find(&self, hash: u64, leaving: &Tuple) -> Option<Home> {
        let memory = self.memory.get()?;
        let words = ends_words(leaving)?;
        let entries =
            memory.places(hash).into_iter().flat_map(|line| memory.lines.get(line)).flat_map(|line| &line.0);
        let mut homes = entries.filter_map(|entry| home(entry.load(Acquire), hash));
        homes.find(|home| self.has_ends(memory, *home, words))
    }

    fn has_ends(&self, memory: &Memory, home: Home, words: [u64; 2]) -> bool {
        let ends = self.ends(memory, home);
        ends.is_some_and(|at| [at[0].load(Relaxed), at[1].load(Relaxed)] == words)
    }

    /// Reserves the translated tuple with this `hash` for `host`, a hash of the internal address, port and
    /// protocol. Returns `None` if the tuple may be in use (an entry has the same tag), or if both buckets
    /// are full. A host can reclaim its own quarantined tuple.
    pub(crate) fn take(&self, hash: u64, host: u64) -> Option<EntryPlace> {
        let memory = self.memory.get()?;
        let (lines, taken) = (memory.places(hash), tag(hash) << TAG_AT);
        match memory.count(lines, hash) {
            0 => {}
            1 => return memory.swap(lines, quarantined(hash, host), taken),
            _ => return None,
        }
        let place = memory.put(lines, taken)?;
        // Another worker may be reserving the same tuple concurrently. Each inserts its entry before it
        // counts again, so at least one of them sees the conflict.
        if memory.count(lines, hash) > 1 {
            self.give_back(place);
            return None;
        }
        Some(place)
    }

    /// Binds the reserved tuple `leaving` to the session at `home`, so that replies find the session. `born`
    /// is the session's creation order.
    pub(crate) fn lead(&self, place: EntryPlace, hash: u64, home: Home, leaving: &Tuple, born: u64) {
        let Some(memory) = self.memory.get() else { return };
        self.note(memory, home, leaving, born);
        if let Some(entry) = memory.entry(place) {
            entry.store(entry_of(hash, home), Release);
        }
    }

    /// Indexes a session that another node translated. If a session already has the same tuple, the older of
    /// the two is displaced. In the rare case that both buckets are full, the tuple is recorded, but `find`
    /// does not return the session.
    pub(crate) fn enter(&self, hash: u64, home: Home, leaving: &Tuple, born: u64) {
        let Some(memory) = self.memory.get() else { return };
        let Some(words) = self.note(memory, home, leaving, born) else { return };
        let lines = memory.places(hash);
        if memory.put(lines, entry_of(hash, home)).is_none() {
            return;
        }
        // The entry is inserted before this scan, so at least one of two concurrent callers sees the other's
        // entry.
        for entry in memory.entries(lines) {
            let other = self::home(entry.load(SeqCst), hash).filter(|other| *other != home);
            let Some(other) = other.filter(|other| self.has_ends(memory, *other, words)) else { continue };
            let is_later = memory.births.get(self.place(other)).is_some_and(|at| at.load(Relaxed) > born);
            self.displace(memory, hash, if is_later { home } else { other });
        }
    }

    fn displace(&self, memory: &Memory, hash: u64, loser: Home) {
        let lost = entry_of(hash, loser);
        let entries = memory.entries(memory.places(hash));
        entries.for_each(|entry| _ = entry.compare_exchange(lost, 0, SeqCst, Relaxed));
        self.displaced.lock().unwrap_or_else(|poisoned| poisoned.into_inner()).push(loser);
        self.displacements.fetch_add(1, Release);
    }

    /// Drains and returns the shard's slots whose sessions lost their translated tuple to a newer session.
    #[inline]
    pub(crate) fn take_displaced(&self, shard: u16) -> Vec<SlotId> {
        if self.displacements.load(Acquire) == 0 { Vec::new() } else { self.take_displaced_now(shard) }
    }

    #[cold]
    fn take_displaced_now(&self, shard: u16) -> Vec<SlotId> {
        let mut displaced = self.displaced.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        let own: Vec<SlotId> =
            displaced.extract_if(.., |(of, _)| *of == shard).map(|(_, slot)| slot).collect();
        self.displacements.fetch_sub(own.len() as u32, Release);
        own
    }

    /// Stores a session's translated tuple and creation order, and returns the tuple in packed form.
    fn note(&self, memory: &Memory, home: Home, leaving: &Tuple, born: u64) -> Option<[u64; 2]> {
        let (ends, words) = (self.ends(memory, home)?, ends_words(leaving)?);
        ends.iter().zip(words).for_each(|(end, word)| end.store(word, Relaxed));
        memory.births.get(self.place(home))?.store(born, Relaxed);
        Some(words)
    }

    /// Returns the translated tuple of a session.
    pub(crate) fn ends_of(&self, home: Home) -> Option<Tuple> {
        let [addresses, rest] = self.ends(self.memory.get()?, home)?;
        let (addresses, rest) = (addresses.load(Relaxed), rest.load(Relaxed));
        let address = |word: u64| Addr::from_v4((word as u32).to_be_bytes());
        Some(Tuple {
            src: address(addresses >> 32),
            dst: address(addresses),
            src_port: (rest >> 32) as u16,
            dst_port: (rest >> 16) as u16,
            protocol: rest as u8,
        })
    }

    /// Unbinds the translated tuple from a session but keeps the tuple reserved. Returns `None` if the
    /// session had no entry.
    pub(crate) fn take_from(&self, hash: u64, home: Home) -> Option<EntryPlace> {
        let memory = self.memory.get()?;
        memory.swap(memory.places(hash), entry_of(hash, home), tag(hash) << TAG_AT)
    }

    /// Unbinds the translated tuple from a session and quarantines it: only `host` can reserve the tuple
    /// until [`ReplyIndex::release`] is called. Returns `None` if the session had no entry.
    pub(crate) fn quarantine(&self, hash: u64, home: Home, host: u64) -> Option<QuarantinedEnds> {
        let (memory, word) = (self.memory.get()?, quarantined(hash, host));
        memory
            .swap(memory.places(hash), entry_of(hash, home), word)
            .map(|place| QuarantinedEnds { place, word })
    }

    /// Ends a quarantine and frees the tuple, unless its host has reserved it again.
    pub(crate) fn release(&self, ends: QuarantinedEnds) {
        if let Some(entry) = self.memory.get().and_then(|memory| memory.entry(ends.place)) {
            let _ = entry.compare_exchange(ends.word, 0, Release, Relaxed);
        }
    }

    /// Returns true if the index has an entry that directs replies to this session.
    pub(crate) fn leads_to(&self, hash: u64, home: Home) -> bool {
        let own = entry_of(hash, home);
        let memory = self.memory.get();
        memory.is_some_and(|memory| memory.entries(memory.places(hash)).any(|e| e.load(Relaxed) == own))
    }

    /// Frees an entry, so that its tuple can be allocated again.
    pub(crate) fn give_back(&self, place: EntryPlace) {
        if let Some(entry) = self.memory.get().and_then(|memory| memory.entry(place)) {
            entry.store(0, Release);
        }
    }

    /// Returns the node-wide index of a session slot.
    fn place(&self, (shard, slot): Home) -> usize {
        usize::from(shard) * self.capacity as usize + slot.0 as usize
    }

    fn ends<'m>(&self, memory: &'m Memory, home: Home) -> Option<&'m [AtomicU64; 2]> {
        let first = 2 * self.place(home);
        memory.ends.get(first..first + 2)?.first_chunk()
    }
}

impl Memory {
    /// Returns the indexes of the two candidate buckets for `hash`.
    fn places(&self, hash: u64) -> [usize; 2] {
        let line = |half: u64| ((half * self.lines.len() as u64) >> 32) as usize;
        let [first, second] = [line(hash & 0xffff_ffff), line(hash >> 32)];
        // The buckets must differ, or their entries would be counted twice.
        [first, if second == first { (first + 1) % self.lines.len().max(1) } else { second }]
    }

    fn entries(&self, lines: [usize; 2]) -> impl Iterator<Item = &AtomicU64> {
        lines.into_iter().flat_map(|line| self.lines.get(line)).flat_map(|line| &line.0)
    }

    /// Atomically replaces the entry `from` with `to` and returns its position, or `None` if neither bucket
    /// contains `from`.
    fn swap(&self, lines: [usize; 2], from: u64, to: u64) -> Option<EntryPlace> {
        lines.into_iter().find_map(|line| {
            let is_it = |entry: &AtomicU64| entry.compare_exchange(from, to, SeqCst, Relaxed).is_ok();
            let at = self.lines.get(line)?.0.iter().position(is_it)?;
            Some(EntryPlace((line * ENTRIES + at) as u32))
        })
    }

    fn count(&self, lines: [usize; 2], hash: u64) -> usize {
        self.entries(lines).filter(|entry| entry.load(SeqCst) >> TAG_AT == tag(hash)).count()
    }

    /// Inserts an entry, preferring the emptier bucket so that both are rarely full. Returns `None` if both
    /// are full.
    fn put(&self, [first, second]: [usize; 2], word: u64) -> Option<EntryPlace> {
        let used = |line: usize| {
            self.lines
                .get(line)
                .map_or(ENTRIES, |line| line.0.iter().filter(|e| e.load(Relaxed) != 0).count())
        };
        let lines = if used(second) < used(first) { [second, first] } else { [first, second] };
        lines.into_iter().find_map(|line| {
            let free = |entry: &AtomicU64| entry.compare_exchange(0, word, SeqCst, Relaxed).is_ok();
            let at = self.lines.get(line)?.0.iter().position(free)?;
            Some(EntryPlace((line * ENTRIES + at) as u32))
        })
    }

    fn entry(&self, place: EntryPlace) -> Option<&AtomicU64> {
        self.lines.get(place.0 as usize / ENTRIES)?.0.get(place.0 as usize % ENTRIES)
    }
}

/// Returns a nonzero 26-bit tag from the low bits of both halves of the hash. The high bits select the
/// buckets.
fn tag(hash: u64) -> u64 {
    (hash & 0x1fff) << 13 | (hash >> 32 & 0x1fff) | 1
}

fn entry_of(hash: u64, (shard, slot): Home) -> u64 {
    tag(hash) << TAG_AT | u64::from(shard) << SHARD_AT | u64::from(slot.0 + 1)
}

/// Encodes the entry for a tuple that is quarantined for `host`.
fn quarantined(hash: u64, host: u64) -> u64 {
    tag(hash) << TAG_AT | host >> (u64::BITS - TAG_AT) | QUARANTINED
}

/// Decodes the session location from an entry. Returns `None` if the tag does not match `hash`, or if the
/// entry is free, only reserved, or quarantined.
fn home(entry: u64, hash: u64) -> Option<Home> {
    let slot = (entry as u32).checked_sub(1)?;
    (entry >> TAG_AT == tag(hash) && entry & QUARANTINED == 0)
        .then_some(((entry >> SHARD_AT & SHARD_MASK) as u16, SlotId(slot)))
}

/// Packs a tuple into two `u64` values. Returns `None` unless the tuple is IPv4.
fn ends_words(t: &Tuple) -> Option<[u64; 2]> {
    let [src, dst] = [t.src.to_v4()?, t.dst.to_v4()?].map(|octets| u64::from(u32::from_be_bytes(octets)));
    let ports = u64::from(t.src_port) << 32 | u64::from(t.dst_port) << 16;
    Some([src << 32 | dst, ports | u64::from(t.protocol)])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::addr::proto;
    use crate::table::TupleHasher;
    use std::net::IpAddr;

    fn ends(port: u16) -> (u64, Tuple) {
        let ip = |text: &str| Addr::from(text.parse::<IpAddr>().unwrap());
        let tuple = Tuple {
            src: ip("192.0.2.1"),
            dst: ip("198.51.100.7"),
            src_port: port,
            dst_port: 443,
            protocol: proto::TCP,
        };
        (TupleHasher::new([5, 6]).hash(&tuple.canonical().0), tuple)
    }

    // Fails if a tuple is allocated twice, resolves to the wrong session, or is lost when the session tables
    // are full.
    #[test]
    fn every_session_of_full_tables_has_ends_of_its_own() {
        let index = ReplyIndex::new(4, 5_000);
        assert!(index.take(ends(1).0, 7).is_none(), "there is no memory yet");
        index.open();
        let homes = (0..20_000_u32).map(|n| ((n % 4) as u16, SlotId(n / 4)));
        let taken: Vec<_> = (2_000_u16..)
            .zip(homes)
            .filter_map(|(port, home)| {
                let (hash, tuple) = ends(port);
                let place = index.take(hash, 7)?;
                assert!(index.take(hash, 7).is_none() && index.find(hash, &tuple).is_none());
                index.lead(place, hash, home, &tuple, 1);
                Some((port, home))
            })
            .collect();
        // A tuple whose tag collides with another entry counts as in use, and NAT would allocate a different
        // port.
        assert!(taken.len() >= 19_990, "{}", taken.len());
        for (port, home) in &taken {
            let (hash, tuple) = ends(*port);
            assert_eq!(index.find(hash, &tuple), Some(*home));
            assert_eq!(index.ends_of(*home), Some(tuple));
        }
        let (port, home) = taken[7];
        let (hash, tuple) = ends(port);
        let quarantine = index.quarantine(hash, home, 7 << 40).unwrap();
        assert!(
            index.find(hash, &tuple).is_none() && index.take(hash, 8 << 40).is_none(),
            "they are in quarantine"
        );
        let again = index.take(hash, 7 << 40).expect("its host may have them again");
        index.release(quarantine);
        assert!(index.take(hash, 8 << 40).is_none(), "they are taken");
        index.lead(again, hash, home, &tuple, 1);
        index.release(index.quarantine(hash, home, 7 << 40).unwrap());
        assert!(index.take(hash, 8 << 40).is_some());
    }

    // Fails if replies go to whichever session was indexed first, or if the older session keeps using the
    // tuple that it lost.
    #[test]
    fn the_later_of_two_sessions_keeps_the_ends_that_both_were_given() {
        let index = ReplyIndex::new(2, 100);
        assert!(index.open());
        let (old, new) = ((0, SlotId(3)), (1, SlotId(5)));
        for (port, order) in [(2_000, [(old, 1), (new, 2)]), (2_001, [(new, 2), (old, 1)])] {
            let (hash, tuple) = ends(port);
            order.into_iter().for_each(|(home, born)| index.enter(hash, home, &tuple, born));
            assert_eq!(index.find(hash, &tuple), Some(new));
            assert_eq!((index.take_displaced(1), index.take_displaced(0)), (vec![], vec![old.1]));
            assert!(index.take_displaced(0).is_empty());
        }
    }

    // Fails if two workers that reserve the same tuple concurrently both succeed.
    #[test]
    fn of_two_workers_at_most_one_gets_the_same_ends() {
        let index = ReplyIndex::new(2, 40_000);
        index.open();
        let take = || {
            (1_000_u16..31_000)
                .map(|port| index.take(ends(port).0, u64::from(port)).is_some())
                .collect::<Vec<_>>()
        };
        let (one, other) = std::thread::scope(|scope| {
            let other = scope.spawn(take);
            (take(), other.join().unwrap())
        });
        assert!(one.iter().zip(&other).all(|(a, b)| !(*a && *b)));
        assert!(one.iter().zip(&other).filter(|(a, b)| **a || **b).count() > 29_000);
    }
}
