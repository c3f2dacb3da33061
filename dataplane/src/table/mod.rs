//! The session table of one shard: a hash index over a slab of fixed size.
//!
//! The capacity is reserved at startup and never grows. When the table is full, new sessions are refused
//! (J14). Each session has one hot cache line, which every packet reads and writes, and two cold cache lines.
//! The index maps the keyed hash of the canonical key to a slot.
//!
//! The table never reads a clock, evicts a session in favour of another, or allocates after [`Table::new`].
//! It also does not decide which sessions have expired: the engine supplies that predicate.
//!
//! There are three kinds of lookup, none of which has side effects:
//!
//! - [`Table::find`] looks up one key.
//! - [`Table::lookup_batch`] looks up a batch of keys with overlapping cache misses.
//! - [`Table::sweep_slice`] scans a range of slots for the expiry sweep.

mod hash;
mod hot;
mod index;
mod lookup;
mod memory;
mod sweep;
#[cfg(test)]
mod tests;

pub use hash::{TupleHasher, shard_of};
pub use hot::{HotLine, PolicyStamp, flag};
pub use sweep::SweepStep;

use crate::addr::Key;
use crate::session::record::Cold;
use index::Index;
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
    /// in [`Table::probe_failures`].
    #[error(
        "cannot add the session: the session table has free slots, but its hash index has too many \
         collisions"
    )]
    NoPlace,
}

/// The session table of one shard.
///
/// Create it with [`Table::try_new`], and call [`Table::make_resident`] before traffic arrives. For each
/// packet, compute [`Table::hash`] and pass it to [`Table::find`] or [`Table::lookup_batch`]. If there is no
/// session, call [`Table::insert`] and fill in the new slot through [`Table::both_mut`]. To expire sessions,
/// call [`Table::sweep_slice`] periodically and [`Table::remove`] the slots that it returns.
pub struct Table {
    hasher: TupleHasher,
    index: Index,
    hot: ZeroedArray<HotLine>,
    cold: ZeroedArray<Cold>,
    capacity: u32,
    in_use: u32,
    /// The first slot that was never used. The memory from this slot onwards is still zero.
    fresh_from: u32,
    /// Head of the free list: the slot number plus one, or 0 if the list is empty. Each freed slot holds the
    /// next link in `egress[0]`, in the same encoding.
    freed_head: u32,
    probe_failures: u64,
}

impl Table {
    /// Creates a table for `capacity` sessions. `hash_key` is the key of the index hash and must be chosen at
    /// random on each start.
    ///
    /// This reserves all memory, 202 bytes per session. Pages become resident on first use unless
    /// [`Table::make_resident`] is called.
    pub fn try_new(capacity: u32, hash_key: [u64; 2]) -> Result<Self, TableError> {
        if capacity == 0 || capacity > CAPACITY_MAX {
            return Err(TableError::Capacity(capacity));
        }
        Ok(Table {
            hasher: TupleHasher::new(hash_key),
            index: Index::new(capacity)?,
            hot: ZeroedArray::zeroed(capacity as usize)?,
            cold: ZeroedArray::zeroed(capacity as usize)?,
            capacity,
            in_use: 0,
            fresh_from: 0,
            freed_head: 0,
            probe_failures: 0,
        })
    }

    /// Like [`Table::try_new`], but panics on error.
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
        self.index.make_resident()?;
        self.hot.make_resident()?;
        self.cold.make_resident()
    }

    /// Returns the maximum number of sessions.
    pub fn capacity(&self) -> u32 {
        self.capacity
    }

    /// Returns the number of sessions.
    pub fn len(&self) -> u32 {
        self.in_use
    }

    pub fn is_empty(&self) -> bool {
        self.in_use == 0
    }

    /// Returns the number of insertions that failed although a slot was free ([`InsertError::NoPlace`]).
    pub fn probe_failures(&self) -> u64 {
        self.probe_failures
    }

    /// Returns the address space of all arrays in bytes, which is an upper bound on the table's resident
    /// size.
    pub fn reserved_bytes(&self) -> usize {
        self.index.bytes() + self.hot.bytes() + self.cold.bytes()
    }

    /// Returns one more than the highest slot number ever used. A scan of the table can stop there.
    pub fn slots_used(&self) -> u32 {
        self.fresh_from
    }

    /// Returns the hot lines of all slots ever used, including freed slots. Check [`HotLine::in_use`].
    #[inline]
    pub fn hot_lines(&self) -> &[HotLine] {
        &self.hot.all()[..self.fresh_from as usize]
    }

    /// Returns the table's hasher, so that packet steering can use the same hash.
    pub fn hasher(&self) -> TupleHasher {
        self.hasher
    }

    /// Returns the keyed hash that the lookup and insert functions take as an argument.
    #[inline]
    pub fn hash(&self, key: &Key) -> u64 {
        self.hasher.hash(key)
    }

    /// Returns the hot cache line of a slot.
    #[inline]
    pub fn hot(&self, slot: SlotId) -> &HotLine {
        &self.hot.all()[slot.0 as usize]
    }

    /// Returns the hot cache line of a slot for writing. The caller must not change the key or
    /// [`flag::IN_USE`].
    #[inline]
    pub fn hot_mut(&mut self, slot: SlotId) -> &mut HotLine {
        &mut self.hot.all_mut()[slot.0 as usize]
    }

    /// Returns the cold cache lines of a slot. A freed slot still holds the data of its last session.
    #[inline]
    pub fn cold(&self, slot: SlotId) -> &Cold {
        &self.cold.all()[slot.0 as usize]
    }

    /// Returns the cold cache lines of a slot for writing.
    #[inline]
    pub fn cold_mut(&mut self, slot: SlotId) -> &mut Cold {
        &mut self.cold.all_mut()[slot.0 as usize]
    }

    /// Returns the hot and cold cache lines of a slot for writing.
    #[inline]
    pub fn both_mut(&mut self, slot: SlotId) -> (&mut HotLine, &mut Cold) {
        (&mut self.hot.all_mut()[slot.0 as usize], &mut self.cold.all_mut()[slot.0 as usize])
    }

    /// Allocates a slot for `key`, which must not be in the table. Writes the key and marks the slot as in
    /// use. All other fields are zero, for the caller to fill in.
    pub fn insert(&mut self, key: &Key, hash: u64) -> Result<SlotId, InsertError> {
        debug_assert_eq!(hash, self.hash(key));
        debug_assert!(self.find(key, hash).is_none(), "the session is in the table already");
        let slot = match self.freed_head {
            0 if self.fresh_from == self.capacity => return Err(InsertError::Full),
            0 => self.fresh_from,
            head => head - 1,
        };
        let (hasher, hot) = (self.hasher, self.hot.all());
        let places = self.index.places(hash);
        if !self.index.insert(places, slot, |other| hasher.hash(&hot[other as usize].key())) {
            self.probe_failures += 1;
            return Err(InsertError::NoPlace);
        }
        let line = &mut self.hot.all_mut()[slot as usize];
        if self.freed_head == 0 {
            self.fresh_from += 1;
        } else {
            self.freed_head = line.egress[0];
            // Only a reused slot needs clearing. The cold lines of a fresh slot are already zero.
            self.cold.all_mut()[slot as usize] = Cold::default();
        }
        *line = HotLine::for_key(key);
        self.in_use += 1;
        Ok(SlotId(slot))
    }

    /// Removes the session in `slot`, which becomes the next slot to be reused. Returns false, and changes
    /// nothing, if the slot holds no session.
    pub fn remove(&mut self, slot: SlotId) -> bool {
        let Some(line) = self.hot.all_mut().get_mut(slot.0 as usize).filter(|line| line.in_use()) else {
            return false;
        };
        let places = self.index.places(self.hasher.hash(&line.key()));
        let found = self.index.remove(places, slot.0);
        debug_assert!(found, "a session without an index entry");
        *line = HotLine { egress: [self.freed_head, 0], ..HotLine::default() };
        self.freed_head = slot.0 + 1;
        self.in_use -= 1;
        true
    }
}
