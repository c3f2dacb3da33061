//! A restored session is *dormant* until any node sees its next packet. Its hosts may have given it up during the
//! downtime, so it counts towards no configured limit.

use super::Sessions;
use crate::table::SlotId;

impl Sessions {
    #[inline]
    pub(in crate::engine) fn is_dormant(&self, slot: SlotId) -> bool {
        self.dormant_bitmap.get(slot.0 as usize / 64).is_some_and(|word| word >> (slot.0 % 64) & 1 != 0)
    }

    pub(in crate::engine) fn mark_dormant(&mut self, slot: SlotId) {
        self.dormant_bitmap.resize((self.table.capacity() as usize).div_ceil(64), 0);
        self.dormant_bitmap[slot.0 as usize / 64] |= 1 << (slot.0 % 64);
    }

    /// Returns true if the session was dormant.
    #[inline]
    pub(in crate::engine) fn wake(&mut self, slot: SlotId) -> bool {
        let was_dormant = self.is_dormant(slot);
        if was_dormant {
            self.dormant_bitmap[slot.0 as usize / 64] ^= 1 << (slot.0 % 64);
        }
        was_dormant
    }
}
