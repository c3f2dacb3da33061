//! Node-wide table of FTP control sessions (parents) that have data connections (children). A parent and its
//! children may be in different shards.
//!
//! A child's shard records the time of the child's last packet here, and the parent's shard uses that time to
//! keep the parent alive. When a parent is cleared, its shard sets a flag here, and the children's shards end
//! the children.

use crate::addr::Tuple;
use crate::session::record::SessionId;
use crate::table::SlotId;
use arrayvec::ArrayVec;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Maximum number of children or parents processed per call. This bounds the time for which the lock is held.
pub(super) const LOOK_MAX: usize = 64;

/// A control session that has at least one child.
#[derive(Debug)]
struct ParentEntry {
    /// Original-direction tuple of the parent.
    tuple: Tuple,
    /// The shard that stores the parent.
    shard: u16,
    /// Number of children in this node's session tables.
    children: u32,
    /// Time at which this node last saw a packet of any child, or `None` if it has seen none.
    seen_ms: Option<u32>,
    /// True if an operator cleared the parent, so its children must end too.
    is_cleared: bool,
}

/// The parent entries of all shards of a node.
#[derive(Debug, Default)]
pub(super) struct ParentTable {
    count: AtomicU32,
    book: Mutex<BTreeMap<SessionId, ParentEntry>>,
}

/// A child's slot, its parent's ID, and the time of the child's last packet if that packet passed through
/// this node.
pub(super) type SeenChild = (SlotId, SessionId, Option<u32>);

impl ParentTable {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.count.load(Ordering::Acquire) == 0
    }

    /// Locks the table. Ignores poisoning, because the table is consistent after every statement.
    fn lock(&self) -> MutexGuard<'_, BTreeMap<SessionId, ParentEntry>> {
        self.book.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers one more child of `parent`, and creates the parent's entry if necessary.
    pub(super) fn join(&self, parent: SessionId, tuple: Tuple, shard: u16) {
        let family = || ParentEntry { tuple, shard, children: 0, seen_ms: None, is_cleared: false };
        self.lock().entry(parent).or_insert_with(family).children += 1;
        self.count.fetch_add(1, Ordering::Release);
    }

    /// Unregisters one child of `parent`, and removes the parent's entry with its last child.
    pub(super) fn leave(&self, parent: SessionId) {
        let mut book = self.lock();
        let Some(family) = book.get_mut(&parent) else { return };
        family.children -= 1;
        if family.children == 0 {
            book.remove(&parent);
        }
        self.count.fetch_sub(1, Ordering::Release);
    }

    /// Records that an operator cleared `parent`, so that its children end too.
    pub(super) fn clear(&self, parent: SessionId) {
        if let Some(family) = self.lock().get_mut(&parent) {
            family.is_cleared = true;
        }
    }

    /// Records the last-seen times of `children`. Returns the slots of the children whose parent was cleared.
    pub(super) fn note(&self, children: &[SeenChild]) -> ArrayVec<SlotId, LOOK_MAX> {
        let mut book = self.lock();
        let mut cleared = ArrayVec::new();
        for (slot, parent, seen_ms) in children {
            let Some(family) = book.get_mut(parent) else { continue };
            let is_younger =
                |seen: &u32| family.seen_ms.is_none_or(|known| seen.wrapping_sub(known) as i32 > 0);
            if let Some(seen_ms) = seen_ms.filter(is_younger) {
                family.seen_ms = Some(seen_ms);
            }
            if family.is_cleared && !cleared.is_full() {
                cleared.push(*slot);
            }
        }
        cleared
    }

    /// Scans up to `LOOK_MAX` entries and returns the parents in `shard` that have child activity, each with
    /// the time of the latest child packet. `behind` is the cursor: the last entry visited, or `None` once
    /// the scan is complete.
    pub(super) fn parents(
        &self,
        shard: u16,
        behind: &mut Option<SessionId>,
    ) -> ArrayVec<(SessionId, Tuple, u32), LOOK_MAX> {
        let book = self.lock();
        let from = behind.map_or(Bound::Unbounded, Bound::Excluded);
        let mut looked = 0;
        let mut found = ArrayVec::new();
        for (id, family) in book.range((from, Bound::Unbounded)).take(LOOK_MAX) {
            (*behind, looked) = (Some(*id), looked + 1);
            if let Some(seen_ms) = family.seen_ms.filter(|_| family.shard == shard) {
                found.push((*id, family.tuple, seen_ms));
            }
        }
        if looked < LOOK_MAX {
            *behind = None;
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(counter: u64) -> SessionId {
        SessionId { origin: 1, boot: 1, counter }
    }

    /// Fails if removing one of several children removes the parent's entry, if an older timestamp overwrites
    /// a newer one, or if the scan returns parents of another shard.
    #[test]
    fn a_family_lives_as_long_as_a_child() {
        let families = ParentTable::default();
        for _ in 0..2 {
            families.join(id(1), Tuple::default(), 3);
        }
        assert_eq!(families.parents(3, &mut None).len(), 0, "no packet yet");
        families.note(&[
            (SlotId(1), id(1), Some(50)),
            (SlotId(2), id(1), Some(40)),
            (SlotId(3), id(9), None),
        ]);
        assert_eq!(families.parents(3, &mut None).as_slice(), [(id(1), Tuple::default(), 50)]);
        assert_eq!(families.parents(2, &mut None).len(), 0);
        families.clear(id(1));
        families.leave(id(1));
        assert_eq!(families.note(&[(SlotId(2), id(1), None)]).as_slice(), [SlotId(2)]);
        families.leave(id(1));
        assert!(families.is_empty() && families.lock().is_empty());
    }

    /// Fails if a scan that is split across calls misses a parent or never finishes.
    #[test]
    fn a_walk_comes_by_all_of_them() {
        let families = ParentTable::default();
        (0..200).for_each(|n| families.join(id(n), Tuple::default(), (n % 2) as u16));
        (0..200).for_each(|n| drop(families.note(&[(SlotId(0), id(n), Some(1))])));
        let (mut behind, mut found) = (None, 0);
        for _ in 0..4 {
            found += families.parents(1, &mut behind).len();
        }
        assert_eq!((found, behind), (100, None));
    }
}
