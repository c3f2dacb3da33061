//! A policy lengthens the timeouts of idle sessions at once (F7). So that a rollback can undo that, each such session
//! remembers the timeout of its last packet.

use super::Sessions;
use crate::names::TimeoutClassId;
use crate::table::SlotId;
use crate::time::Now;

/// An entry holds the time of the policy change above a timeout class. 0 means none, so unused pages need no memory.
const CLASS_BITS: u32 = u16::BITS;

impl Sessions {
    /// Call this before lengthening the session's timeout for a policy that was activated at `activated_at`.
    pub(in crate::engine) fn note_lengthening(&mut self, slot: SlotId, activated_at: Now, now: Now) {
        if self.lengthened_timeouts.is_empty() {
            self.lengthened_timeouts = vec![0; self.table.capacity() as usize];
        }
        if self.class_before_lengthening(slot, now).is_none() {
            let class = self.table.cold_lines(slot).service_timeout_class;
            self.lengthened_timeouts[slot.0 as usize] = activated_at.0 << CLASS_BITS | u64::from(class.0);
        }
    }

    /// Returns the timeout class of the session's last packet, if a policy has lengthened the timeout since.
    pub(in crate::engine) fn class_before_lengthening(
        &self,
        slot: SlotId,
        now: Now,
    ) -> Option<TimeoutClassId> {
        let class = self.remembered_class(slot)?;
        let lengthened_at = Now(self.lengthened_timeouts[slot.0 as usize] >> CLASS_BITS);
        let idle_ms = u64::from(self.table.hot(slot).idle_ms(now.wrapping_ms_u32()));
        (idle_ms >= now.ms_since(lengthened_at)).then_some(class)
    }

    pub(in crate::engine) fn remembered_class(&self, slot: SlotId) -> Option<TimeoutClassId> {
        self.lengthened_timeouts
            .get(slot.0 as usize)
            .filter(|it| **it != 0)
            .map(|it| TimeoutClassId(*it as u16))
    }

    #[inline]
    pub(super) fn forget_lengthening(&mut self, slot: SlotId) {
        if let Some(entry) = self.lengthened_timeouts.get_mut(slot.0 as usize).filter(|it| **it != 0) {
            *entry = 0;
        }
    }
}
