//! The session table of one shard: a hash index over a slab of fixed size.
//!
//! The capacity is reserved at startup and never grows. When the table is full, new sessions are refused
//! (J14). Each session has one hot cache line, which every packet reads and writes, and two cold cache lines.
//! A third array holds the uplinks, which only route lookups read. The index maps the keyed hash of the canonical key to a slot.
//!
//! The table never reads a clock, evicts a session in favour of another, or allocates after
//! [`SessionTable::new`]. It also does not decide which sessions have expired: the engine supplies that
//! predicate.
//!
//! There are three kinds of lookup, none of which has side effects:
//!
//! - [`SessionTable::find`] looks up one key.
//! - [`SessionTable::lookup_batch`] looks up a batch of keys with overlapping cache misses.
//! - [`SessionTable::sweep_slice`] scans a range of slots for the expiry sweep.

mod hash;
mod hot;
mod index;
mod lookup;
mod memory;
mod sweep;
#[cfg(test)]
mod tests;

pub use hash::{TupleHasher, shard_for_flow_hash};
pub use hot::{HotLine, PolicyActivationStamp, flag};
pub use sweep::SweepProgress;

use crate::addr::SessionKey;
use crate::session::record::ColdLines;
use crate::session::uplink::UplinkEntry;
use index::SessionHashIndex;
pub(crate) use memory::ZeroedArray;

/// The index of a slot in the table. A slot is reused after its session is removed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SlotId(pub u32);

/// Maximum capacity of one table. An index entry has 31 bits for the slot number.
pub const CAPACITY_MAX: u32 = 1 << 31;

/// An error while creating a table or making it resident.
#[derive(Debug, thiserror::Error)]
pub enum TableError {
    /// The capacity is 0 or above [`CAPACITY_MAX`].
    #[error("invalid session table capacity {0}: must be between 1 and {CAPACITY_MAX}")]
    Capacity(u32),
    /// The kernel refused to provide the memory.
    #[error("the request for {bytes} bytes failed with \"{source}\"; lower `table.capacity`")]
    Memory {
        /// Size of the requested array.
        bytes: usize,
        source: std::io::Error,
    },
}

/// The reason why a session could not be inserted. In both cases the packet is dropped as "table full" (J14).
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum InsertError {
    /// All slots are in use.
    #[error("the session table is full")]
    Full,
    /// A slot is free, but the index's bounded displacement search found no position for the entry. Counted
    /// in [`SessionTable::index_full_failures`].
    #[error(
        "cannot add the session: the session table has free slots, but its hash index has too many \
         collisions"
    )]
    IndexFull,
}

/// The session table of one shard.
///
/// Create it with [`SessionTable::try_new`], and call [`SessionTable::make_resident`] before traffic arrives.
/// For each packet, compute [`SessionTable::hash`] and pass it to [`SessionTable::find`] or
/// [`SessionTable::lookup_batch`]. If there is no session, call [`SessionTable::insert`] and fill in the new
/// slot through [`SessionTable::hot_and_cold_mut`]. To expire sessions, call [`SessionTable::sweep_slice`]
/// periodically and [`SessionTable::remove`] the slots that it returns.
pub struct SessionTable {
    hasher: TupleHasher,
    hash_index: SessionHashIndex,
    hot_lines: ZeroedArray<HotLine>,
    cold_lines: ZeroedArray<ColdLines>,
    uplinks: ZeroedArray<UplinkEntry>,
    capacity: u32,
    session_count: u32,
    /// The first slot that was never used. The memory from this slot onwards is still zero.
    first_unused_slot: u32,
    /// The slots below this number are used first, because they have fast-path entries.
    preferred_slots: u32,
    /// Heads of the free lists of the preferred and of the other slots: the slot number plus one, or 0 if the list is
    /// empty. Each freed slot holds the next link in `egress_ids[0]`, in the same encoding.
    free_list_heads: [u32; 2],
    inserts_beyond_preferred_slots: u64,
    index_full_failures: u64,
}

impl SessionTable {
    /// Creates a table for `capacity` sessions. `hash_key` is the key of the index hash and must be chosen at
    /// random on each start.
    ///
    /// This reserves all memory, 210 bytes per session. Pages become resident on first use unless
    /// [`SessionTable::make_resident`] is called.
    pub fn try_new(capacity: u32, hash_key: [u64; 2]) -> Result<Self, TableError> {
        if capacity == 0 || capacity > CAPACITY_MAX {
            return Err(TableError::Capacity(capacity));
        }
        Ok(SessionTable {
            hasher: TupleHasher::new(hash_key),
            hash_index: SessionHashIndex::new(capacity)?,
            hot_lines: ZeroedArray::zeroed(capacity as usize)?,
            cold_lines: ZeroedArray::zeroed(capacity as usize)?,
            uplinks: ZeroedArray::zeroed(capacity as usize)?,
            capacity,
            session_count: 0,
            first_unused_slot: 0,
            preferred_slots: capacity,
            free_list_heads: [0; 2],
            inserts_beyond_preferred_slots: 0,
            index_full_failures: 0,
        })
    }

    /// Like [`SessionTable::try_new`], but panics on error.
    ///
    /// # Panics
    ///
    /// Panics if the capacity is out of range or the kernel refuses the memory.
    pub fn new(capacity: u32, hash_key: [u64; 2]) -> Self {
        Self::try_new(capacity, hash_key).unwrap_or_else(|error| panic!("{error}"))
    }

    /// Prefaults the entire table (J14: allocated at startup). No packet then waits for a page fault, and a
    /// memory shortage appears now instead of under load. Does nothing before Linux 5.14.
    pub fn make_resident(&self) -> Result<(), TableError> {
        self.hash_index.make_resident()?;
        self.hot_lines.make_resident()?;
        self.cold_lines.make_resident()?;
        self.uplinks.make_resident()
    }

    /// Makes new sessions use the first `count` slots whenever one is free. Call this before the first removal.
    pub fn prefer_first_slots(&mut self, count: u32) {
        self.preferred_slots = count;
    }

    /// Returns the number of insertions that found all preferred slots in use.
    pub fn inserts_beyond_preferred_slots(&self) -> u64 {
        self.inserts_beyond_preferred_slots
    }

    /// Returns the maximum number of sessions.
    pub fn capacity(&self) -> u32 {
        self.capacity
    }

    /// Returns the number of sessions.
    pub fn len(&self) -> u32 {
        self.session_count
    }

    pub fn is_empty(&self) -> bool {
        self.session_count == 0
    }

    /// Returns the number of insertions that failed although a slot was free ([`InsertError::IndexFull`]).
    pub fn index_full_failures(&self) -> u64 {
        self.index_full_failures
    }

    /// Returns the address space of all arrays in bytes, which is an upper bound on the table's resident
    /// size.
    pub fn reserved_bytes(&self) -> usize {
        self.hash_index.reserved_bytes()
            + self.hot_lines.reserved_bytes()
            + self.cold_lines.reserved_bytes()
            + self.uplinks.reserved_bytes()
    }

    /// Returns one more than the highest slot number ever used. A scan of the table can stop there.
    pub fn slot_high_water_mark(&self) -> u32 {
        self.first_unused_slot
    }

    /// Returns the hot lines of all slots ever used, including freed slots. Check [`HotLine::in_use`].
    #[inline]
    pub fn hot_lines(&self) -> &[HotLine] {
        &self.hot_lines.as_slice()[..self.first_unused_slot as usize]
    }

    /// Returns the keyed hash that the lookup and insert functions take as an argument.
    #[inline]
    pub fn hash(&self, key: &SessionKey) -> u64 {
        self.hasher.hash(key)
    }

    /// Returns the hot cache line of a slot.
    #[inline]
    pub fn hot(&self, slot: SlotId) -> &HotLine {
        &self.hot_lines.as_slice()[slot.0 as usize]
    }

    /// Returns the hot cache line of a slot for writing. The caller must not change the key or
    /// [`flag::IN_USE`].
    #[inline]
    pub fn hot_mut(&mut self, slot: SlotId) -> &mut HotLine {
        &mut self.hot_lines.as_mut_slice()[slot.0 as usize]
    }

    /// Returns the cold cache lines of a slot. A freed slot still holds the data of its last session.
    #[inline]
    pub fn cold_lines(&self, slot: SlotId) -> &ColdLines {
        &self.cold_lines.as_slice()[slot.0 as usize]
    }

    /// Returns the cold cache lines of a slot for writing.
    #[inline]
    pub fn cold_mut(&mut self, slot: SlotId) -> &mut ColdLines {
        &mut self.cold_lines.as_mut_slice()[slot.0 as usize]
    }

    /// Returns the hot and cold cache lines of a slot for writing.
    #[inline]
    pub fn hot_and_cold_mut(&mut self, slot: SlotId) -> (&mut HotLine, &mut ColdLines) {
        (
            &mut self.hot_lines.as_mut_slice()[slot.0 as usize],
            &mut self.cold_lines.as_mut_slice()[slot.0 as usize],
        )
    }

    #[inline]
    pub fn uplink_entry(&self, slot: SlotId) -> UplinkEntry {
        self.uplinks.as_slice()[slot.0 as usize]
    }

    #[inline]
    pub fn uplink_entry_mut(&mut self, slot: SlotId) -> &mut UplinkEntry {
        &mut self.uplinks.as_mut_slice()[slot.0 as usize]
    }

    /// Allocates a slot for `key`, which must not be in the table. Writes the key and marks the slot as in
    /// use. All other fields are zero, for the caller to fill in.
    pub fn insert(&mut self, key: &SessionKey, hash: u64) -> Result<SlotId, InsertError> {
        debug_assert_eq!(hash, self.hash(key));
        debug_assert!(self.find(key, hash).is_none(), "the session is in the table already");
        let slot = match self.free_list_heads {
            [0, 0] if self.first_unused_slot == self.capacity => return Err(InsertError::Full),
            [0, 0] => self.first_unused_slot,
            [0, head] | [head, _] => head - 1,
        };
        let (hasher, hot) = (self.hasher, self.hot_lines.as_slice());
        let candidates = self.hash_index.candidate_buckets(hash);
        if !self.hash_index.insert(candidates, slot, |other| hasher.hash(&hot[other as usize].key())) {
            self.index_full_failures += 1;
            return Err(InsertError::IndexFull);
        }
        let line = &mut self.hot_lines.as_mut_slice()[slot as usize];
        let is_beyond = slot >= self.preferred_slots;
        self.inserts_beyond_preferred_slots += u64::from(is_beyond);
        if slot == self.first_unused_slot {
            self.first_unused_slot += 1;
        } else {
            self.free_list_heads[usize::from(is_beyond)] = line.egress_ids[0];
            // Only a reused slot needs clearing. The cold lines of a fresh slot are already zero.
            self.cold_lines.as_mut_slice()[slot as usize] = ColdLines::default();
            self.uplinks.as_mut_slice()[slot as usize] = UplinkEntry::default();
        }
        *line = HotLine::for_key(key);
        self.session_count += 1;
        Ok(SlotId(slot))
    }

    /// Removes the session in `slot`. Returns false, and changes nothing, if the slot holds no session.
    pub fn remove(&mut self, slot: SlotId) -> bool {
        let Some(line) = self.hot_lines.as_mut_slice().get_mut(slot.0 as usize).filter(|line| line.in_use())
        else {
            return false;
        };
        let candidates = self.hash_index.candidate_buckets(self.hasher.hash(&line.key()));
        let found = self.hash_index.remove(candidates, slot.0);
        debug_assert!(found, "a session without an index entry");
        let head = &mut self.free_list_heads[usize::from(slot.0 >= self.preferred_slots)];
        *line = HotLine { egress_ids: [*head, 0], ..HotLine::default() };
        *head = slot.0 + 1;
        self.session_count -= 1;
        true
    }
}
