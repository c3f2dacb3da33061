//! Tracks the frames that are lent to the kernel, with one bit per frame number.
//!
//! Each socket has a ledger. The ledger verifies that a frame returned by a ring was actually lent, because
//! accepting any other frame would duplicate it. It also identifies the frames to recover when the socket is
//! closed.

use std::ops::Range;

/// A set of frame numbers.
#[derive(Clone, Debug)]
pub(crate) struct FrameLedger {
    bitmap: Box<[u64]>,
    /// The frame number of the first bit.
    first: u32,
    len: u32,
}

impl FrameLedger {
    /// Creates an empty set for these frame numbers.
    pub(crate) fn new(frames: Range<u32>) -> FrameLedger {
        FrameLedger { bitmap: vec![0; frames.len().div_ceil(64)].into(), first: frames.start, len: 0 }
    }

    /// Returns the index of the frame's word, and its bit in that word.
    #[inline]
    fn locate(&self, frame: u32) -> (usize, u64) {
        let index = frame.wrapping_sub(self.first);
        (index as usize / 64, 1 << (index % 64))
    }

    /// Adds a frame. Returns true if it was absent.
    #[inline]
    pub(crate) fn insert(&mut self, frame: u32) -> bool {
        let (word, bit) = self.locate(frame);
        let absent = self.bitmap[word] & bit == 0;
        self.bitmap[word] |= bit;
        self.len += u32::from(absent);
        absent
    }

    /// Removes a frame. Returns true if it was present.
    #[inline]
    pub(crate) fn remove(&mut self, frame: u32) -> bool {
        let (word, bit) = self.locate(frame);
        let Some(word) = self.bitmap.get_mut(word) else { return false };
        let present = *word & bit != 0;
        *word &= !bit;
        self.len -= u32::from(present);
        present
    }

    pub(crate) fn len(&self) -> u32 {
        self.len
    }

    /// Iterates over the frame numbers in ascending order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = u32> + '_ {
        self.bitmap.iter().enumerate().flat_map(move |(i, word)| {
            let mut rest = *word;
            std::iter::from_fn(move || {
                (rest != 0).then(|| {
                    let bit = rest.trailing_zeros();
                    rest &= rest - 1;
                    self.first + i as u32 * 64 + bit
                })
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Fails if `insert` or `remove` misreports whether the frame was present, or the count drifts.
    #[test]
    fn insert_and_remove_report_membership() {
        let mut ledger = FrameLedger::new(1000..1130);
        assert!(ledger.insert(1000) && ledger.insert(1129) && ledger.insert(1064));
        assert!(!ledger.insert(1064), "the second loan of a frame shows");
        assert_eq!(ledger.len(), 3);
        assert_eq!(ledger.iter().collect::<Vec<_>>(), [1000, 1064, 1129]);
        assert!(ledger.remove(1064));
        assert!(!ledger.remove(1064), "the second return of a frame shows");
        assert!(!ledger.remove(100_000) && !ledger.remove(0), "a number outside of the area is nobody's");
        assert_eq!(ledger.iter().collect::<Vec<_>>(), [1000, 1129]);
        assert_eq!(ledger.len(), 2);
    }
}
