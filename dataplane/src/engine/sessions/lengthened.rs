//! A policy lengthens the timeouts of idle sessions at once (F7). So that a rollback can undo that, each such session
//! remembers two timeout classes: that of its last packet, and that before the latest change.

use super::Sessions;
use crate::names::TimeoutClassId;
use crate::table::SlotId;
use crate::time::Now;

/// The time of the first policy change or 0 for none, the milliseconds from then to the latest change, and the two
/// classes. Unlike a struct, a tuple of zeros needs no memory until it is written.
pub(super) type Lengthening = (u64, u32, [u16; 2]);

impl Sessions {
    /// Call this before lengthening the session's timeout for a policy that was activated at `activated_at`.
    pub(in crate::engine) fn note_lengthening(&mut self, slot: SlotId, activated_at: Now, now: Now) {
        if self.lengthened_timeouts.is_empty() {
            self.lengthened_timeouts = vec![(0, 0, [0; 2]); self.table.capacity() as usize];
        }
        let class = self.table.cold_lines(slot).service_timeout_class.0;
        let is_first: bool = self.class_before_lengthenings(slot, Now(0), now).is_none();
        let (first_at, latest_ms, classes) = &mut self.lengthened_timeouts[slot.0 as usize];
        if is_first {
            (*first_at, classes[0]) = (activated_at.0, class);
        }
        (*latest_ms, classes[1]) =
            (activated_at.ms_since(Now(*first_at)).try_into().unwrap_or(u32::MAX), class);
    }

    /// Returns the class that the session had before the policies since `since` lengthened it, unless it has had a packet
    /// after that.
    pub(in crate::engine) fn class_before_lengthenings(
        &self,
        slot: SlotId,
        since: Now,
        now: Now,
    ) -> Option<TimeoutClassId> {
        let classes: [TimeoutClassId; 2] = self.remembered_classes(slot)?;
        let (first_at, latest_ms, _) = self.lengthened_timeouts[slot.0 as usize];
        let change: usize =
            [first_at, first_at + u64::from(latest_ms)].iter().position(|at| *at >= since.0)?;
        let idle_ms = u64::from(self.table.hot(slot).idle_ms(now.wrapping_ms_u32()));
        (idle_ms >= now.ms_since(Now(first_at))).then_some(classes[change])
    }

    /// Returns true if a policy has ever lengthened the timeout of an idle session.
    pub(in crate::engine) fn has_lengthened_timeouts(&self) -> bool {
        !self.lengthened_timeouts.is_empty()
    }

    pub(in crate::engine) fn remembered_classes(&self, slot: SlotId) -> Option<[TimeoutClassId; 2]> {
        let (at, _, classes) = self.lengthened_timeouts.get(slot.0 as usize)?;
        (*at != 0).then(|| classes.map(TimeoutClassId))
    }

    #[inline]
    pub(super) fn forget_lengthening(&mut self, slot: SlotId) {
        if let Some((at @ 1.., ..)) = self.lengthened_timeouts.get_mut(slot.0 as usize) {
            *at = 0;
        }
    }
}
