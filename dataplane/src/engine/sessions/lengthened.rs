//! A policy lengthens the timeouts of idle sessions at once (F7). So that a rollback can undo that, each such session
//! remembers two timeout classes: that of its last packet, and that before the latest change.

use super::Sessions;
use crate::names::TimeoutClassId;
use crate::table::SlotId;
use crate::time::Now;

/// The time of the first policy change, or 0 for none, and the two classes. Unlike a struct, a tuple of zeros needs no
/// memory until it is written.
pub(super) type Lengthening = (u64, [u16; 2]);

impl Sessions {
    /// Call this before lengthening the session's timeout for a policy that was activated at `activated_at`.
    pub(in crate::engine) fn note_lengthening(&mut self, slot: SlotId, activated_at: Now, now: Now) {
        if self.lengthened_timeouts.is_empty() {
            self.lengthened_timeouts = vec![(0, [0; 2]); self.table.capacity() as usize];
        }
        let class = self.table.cold_lines(slot).service_timeout_class.0;
        match self.classes_before_lengthening(slot, now) {
            Some(_) => self.lengthened_timeouts[slot.0 as usize].1[1] = class,
            None => self.lengthened_timeouts[slot.0 as usize] = (activated_at.0, [class; 2]),
        }
    }

    /// Returns the two classes, unless the session has had a packet since.
    pub(in crate::engine) fn classes_before_lengthening(
        &self,
        slot: SlotId,
        now: Now,
    ) -> Option<[TimeoutClassId; 2]> {
        let idle_ms = u64::from(self.table.hot(slot).idle_ms(now.wrapping_ms_u32()));
        self.remembered_classes(slot)
            .filter(|_| idle_ms >= now.ms_since(Now(self.lengthened_timeouts[slot.0 as usize].0)))
    }

    pub(in crate::engine) fn remembered_classes(&self, slot: SlotId) -> Option<[TimeoutClassId; 2]> {
        let (at, classes) = self.lengthened_timeouts.get(slot.0 as usize)?;
        (*at != 0).then(|| classes.map(TimeoutClassId))
    }

    #[inline]
    pub(super) fn forget_lengthening(&mut self, slot: SlotId) {
        if let Some((at @ 1.., _)) = self.lengthened_timeouts.get_mut(slot.0 as usize) {
            *at = 0;
        }
    }
}
