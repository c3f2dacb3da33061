//! The unfinished TCP handshakes of a shard, in order of arrival. Replicas and handshakes that the server has
//! refused with a RST are included.
//!
//! The handshakes are spread over 64 circular, doubly linked lists by a hash of their destination. The oldest
//! handshake to one destination is therefore near the head of its list, and the oldest of all is one of the
//! 64 heads.

use crate::addr::Addr;
use crate::splitmix;
use crate::table::{SlotId, TableError, ZeroedArray};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

const LISTS: u32 = 64;

/// The neighbours of a list node. Node `n` is the sentinel of list `n` if `n < LISTS`, and otherwise belongs
/// to slot `n - LISTS`.
#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct Links {
    older: u32,
    newer: u32,
}

pub(in crate::engine) struct HandshakeQueue {
    links: ZeroedArray<Links>,
    len: u32,
    hash_key: u64,
}

impl HandshakeQueue {
    pub(super) fn new(session_capacity: u32, hash_key: u64) -> Result<HandshakeQueue, TableError> {
        let mut links: ZeroedArray<Links> = ZeroedArray::zeroed(session_capacity as usize + LISTS as usize)?;
        for (list, sentinel) in (0..LISTS).zip(links.as_mut_slice()) {
            *sentinel = Links { older: list, newer: list };
        }
        Ok(HandshakeQueue { links, len: 0, hash_key })
    }

    /// Prefaults the memory, so that no packet incurs a page fault.
    pub(in crate::engine) fn make_resident(&self) -> Result<(), TableError> {
        self.links.make_resident()
    }

    #[inline]
    pub(in crate::engine) fn len(&self) -> u32 {
        self.len
    }

    fn list_of(&self, destination: Addr) -> u32 {
        let high: u64 = splitmix::finalize((destination.0 >> 64) as u64 ^ self.hash_key);
        splitmix::finalize(high ^ destination.0 as u64) as u32 % LISTS
    }

    /// Appends a slot that is not in the queue.
    pub(super) fn push(&mut self, slot: SlotId, destination: Addr) {
        let (sentinel, node): (u32, u32) = (self.list_of(destination), slot.0 + LISTS);
        let links: &mut [Links] = self.links.as_mut_slice();
        let newest: u32 = std::mem::replace(&mut links[sentinel as usize].older, node);
        links[newest as usize].newer = node;
        links[node as usize] = Links { older: newest, newer: sentinel };
        self.len += 1;
    }

    /// Removes a slot that is in the queue.
    pub(super) fn remove(&mut self, slot: SlotId) {
        let links: &mut [Links] = self.links.as_mut_slice();
        let Links { older, newer }: Links = links[(slot.0 + LISTS) as usize];
        links[older as usize].newer = newer;
        links[newer as usize].older = older;
        self.len -= 1;
    }

    /// Returns the oldest handshake of each list that is not empty.
    pub(in crate::engine) fn list_heads(&self) -> impl Iterator<Item = SlotId> {
        self.links.as_slice()[..LISTS as usize].iter().filter_map(|sentinel| slot_of(sentinel.newer))
    }

    /// Returns the handshakes to `destination`, oldest first, mixed with those to other destinations that
    /// share its list.
    pub(in crate::engine) fn list_for(&self, destination: Addr) -> impl Iterator<Item = SlotId> {
        let links: &[Links] = self.links.as_slice();
        let oldest: Option<SlotId> = slot_of(links[self.list_of(destination) as usize].newer);
        std::iter::successors(oldest, |slot| slot_of(links[(slot.0 + LISTS) as usize].newer))
    }
}

/// Returns the slot of a list node, or `None` for a sentinel.
fn slot_of(node: u32) -> Option<SlotId> {
    node.checked_sub(LISTS).map(SlotId)
}
