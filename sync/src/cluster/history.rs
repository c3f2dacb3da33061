//! A copy-on-write queue that is cheap to clone.
//!
//! Readers hold the cluster state while the next log entry is applied, so every commit modifies a clone of
//! the state. A history consists of pages that its clones share. A change copies only one page, regardless of
//! the length of the history.

use serde::ser::SerializeSeq;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

/// Entries per page. This is the square root of the longest history, which balances the pages to share on a
/// clone against the entries to copy on a change.
pub(super) const ENTRIES_PER_PAGE: usize = 64;

/// A queue of entries, oldest first. It serializes exactly like a plain sequence.
#[derive(Clone)]
pub struct PagedQueue<T> {
    /// All pages except the last are full, and no page is empty.
    pages: VecDeque<Arc<Vec<T>>>,
    /// Number of removed entries at the start of the first page. They are freed together with that page.
    removed_entries_in_first_page: usize,
}

impl<T> PagedQueue<T> {
    pub fn len(&self) -> usize {
        self.pages.back().map_or(0, |last| {
            (self.pages.len() - 1) * ENTRIES_PER_PAGE + last.len() - self.removed_entries_in_first_page
        })
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the entry at the given index, where 0 is the oldest.
    pub fn get(&self, index: usize) -> Option<&T> {
        let at = index.checked_add(self.removed_entries_in_first_page)?;
        self.pages.get(at / ENTRIES_PER_PAGE)?.get(at % ENTRIES_PER_PAGE)
    }

    /// Returns the oldest entry.
    pub fn front(&self) -> Option<&T> {
        self.get(0)
    }

    /// Returns the newest entry.
    pub fn back(&self) -> Option<&T> {
        self.get(self.len().checked_sub(1)?)
    }

    /// Iterates over the entries, oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &T> + ExactSizeIterator {
        (self.removed_entries_in_first_page..self.removed_entries_in_first_page + self.len())
            .map(|at| &self.pages[at / ENTRIES_PER_PAGE][at % ENTRIES_PER_PAGE])
    }

    pub fn clear(&mut self) {
        *self = PagedQueue::default();
    }

    /// Removes the oldest entry, if there is one.
    pub(super) fn drop_front(&mut self) {
        self.removed_entries_in_first_page += usize::from(!self.is_empty());
        if self.removed_entries_in_first_page == ENTRIES_PER_PAGE {
            self.pages.pop_front();
            self.removed_entries_in_first_page = 0;
        }
    }
}

impl<T: Clone> PagedQueue<T> {
    /// Like [`Self::get`], but mutable. Copies the entry's page first if it is shared with a clone.
    pub(super) fn get_mut(&mut self, index: usize) -> Option<&mut T> {
        let at = index.checked_add(self.removed_entries_in_first_page)?;
        Arc::make_mut(self.pages.get_mut(at / ENTRIES_PER_PAGE)?).get_mut(at % ENTRIES_PER_PAGE)
    }

    /// Appends an entry.
    pub(super) fn push_back(&mut self, entry: T) {
        match self.pages.back_mut().filter(|last| last.len() < ENTRIES_PER_PAGE) {
            Some(last) => Arc::make_mut(last).push(entry),
            None => self.pages.push_back(Arc::new(vec![entry])),
        }
    }
}

impl<T> Default for PagedQueue<T> {
    fn default() -> Self {
        PagedQueue { pages: VecDeque::new(), removed_entries_in_first_page: 0 }
    }
}

/// Compares only the entries. Page boundaries differ on a node that has loaded a snapshot.
impl<T: PartialEq> PartialEq for PagedQueue<T> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl<T: Eq> Eq for PagedQueue<T> {}

impl<T: fmt::Debug> fmt::Debug for PagedQueue<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

impl<T: Serialize> Serialize for PagedQueue<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut sequence = serializer.serialize_seq(Some(self.len()))?;
        self.iter().try_for_each(|entry| sequence.serialize_element(entry))?;
        sequence.end()
    }
}

impl<'de, T: Deserialize<'de> + Clone> Deserialize<'de> for PagedQueue<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut history = PagedQueue::default();
        Vec::deserialize(deserializer)?.into_iter().for_each(|entry| history.push_back(entry));
        Ok(history)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;
    use proptest::prelude::*;

    proptest! {
        /// Fails if an entry is lost or reappears at a page boundary, if a change is visible in an earlier
        /// clone, or if the serialized bytes differ from those of a plain queue, which stores hold.
        #[test]
        fn history_behaves_like_plain_queue(
            steps in prop::collection::vec((0..3_u8, 0..3 * ENTRIES_PER_PAGE), 1..24),
        ) {
            let (mut history, mut plain) = (PagedQueue::default(), VecDeque::new());
            let mut copies = Vec::new();
            for (step, (kind, count)) in steps.into_iter().enumerate() {
                match kind {
                    0 => (0..count).for_each(|n| {
                        history.push_back((step, n));
                        plain.push_back((step, n));
                    }),
                    1 => (0..count).for_each(|_| {
                        history.drop_front();
                        plain.pop_front();
                    }),
                    _ => {
                        history.get_mut(count).into_iter().for_each(|it| it.1 += 1_000);
                        plain.get_mut(count).into_iter().for_each(|it| it.1 += 1_000);
                    }
                }
                copies.push((history.clone(), plain.clone()));
            }
            for (history, plain) in copies {
                prop_assert!(history.iter().eq(&plain));
                prop_assert_eq!((history.front(), history.back()), (plain.front(), plain.back()));
                prop_assert_eq!((history.len(), history.get(plain.len())), (plain.len(), None));
                let bytes = codec::encode(&plain);
                prop_assert_eq!(&codec::encode(&history), &bytes);
                prop_assert_eq!(codec::decode::<PagedQueue<(usize, usize)>, { 1 << 20 }>(&bytes).unwrap(), history);
            }
        }
    }
}
