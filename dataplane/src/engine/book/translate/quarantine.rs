//! Delays the reuse of NAT tuples.
//!
//! When a session ends, its packets may still be in flight, and an unreachable member may still be forwarding
//! it. Its NAT tuple is therefore quarantined, and only the same host may reuse it during that time. A reset
//! or closed connection stays in the table until its timeout (J5), but releases its NAT tuple much earlier.

use crate::addr::Tuple;
use crate::engine::Book;
use crate::nat::QuarantinedEnds;
use crate::planted::{Fault, is_planted};
use crate::session::record::mark;
use crate::session::{EndReason, State};
use crate::table::SlotId;
use crate::time::Now;
use std::collections::VecDeque;

/// Normal quarantine period, which covers packets still in flight.
const QUARANTINE_MS: u64 = 1_000;
/// Quarantine period after all unreachable members have returned, long enough for them to receive the session
/// deletions.
const QUARANTINE_AFTER_SILENCE_MS: u64 = 10_000;
/// Idle time after which a reset or closed connection releases its NAT tuple.
const OVER_MS: u32 = 10_000;
/// Limit on quarantined tuples, and separately on finished connections waiting to release theirs. Beyond the
/// limit, the oldest are released early.
const QUARANTINED_MAX: usize = 65_536;

/// NAT tuples of finished sessions that cannot be reused yet.
#[derive(Default)]
pub(super) struct Quarantine {
    /// Quarantined tuples with their release times.
    until: VecDeque<(Now, QuarantinedEnds)>,
    /// Tuples of sessions that an unreachable member may still be forwarding. They wait until all members are
    /// back.
    awaiting: VecDeque<QuarantinedEnds>,
    /// Time at which a member last became unreachable. Unreachable members do not know sessions created
    /// later.
    silence_since: Now,
    /// Reset or closed connections, each with the time at which to check whether it has stayed idle.
    over: VecDeque<(Now, SlotId)>,
}

impl Quarantine {
    pub(super) fn reserve(&mut self) {
        self.until.reserve(QUARANTINED_MAX.saturating_sub(self.until.len()));
        self.over.reserve(QUARANTINED_MAX.saturating_sub(self.over.len()));
    }

    /// Handles a change of the cluster view. `is_quieter` means that a member has just become unreachable,
    /// and `lacks_members` that at least one member is unreachable.
    pub(super) fn heed(&mut self, is_quieter: bool, lacks_members: bool, now: Now) {
        if is_quieter {
            self.silence_since = now;
            // The member may have become unreachable slightly earlier, and missed the deletions of the
            // sessions whose tuples are now in quarantine.
            self.awaiting.extend(self.until.drain(..).map(|(_, ends)| ends));
        }
        if !lacks_members {
            let until = Now(now.0 + QUARANTINE_AFTER_SILENCE_MS);
            self.until.extend(self.awaiting.drain(..).map(|ends| (until, ends)));
        }
    }
}

impl Book {
    /// Releases the session's full-cone mappings and its NAT tuple. A dynamically allocated tuple is
    /// quarantined first. Call this before removing the session.
    #[inline]
    pub(in crate::engine) fn quarantine_outside_ends(&mut self, slot: SlotId) {
        if let Some(ends) = self.outside_ends(slot) {
            self.leave_cone(slot);
            self.quarantine_ends(slot, &ends);
        }
    }

    fn quarantine_ends(&mut self, slot: SlotId, ends: &Tuple) {
        let first = self.sessions.first_tuple(slot);
        let (hash, home, host) =
            (self.sessions.hash(&ends.canonical().0), self.home(slot), self.host_hash(&first));
        let was_allocated =
            ends.src != first.src && !self.nat().is_some_and(|nat| nat.is_own_address(ends.src));
        let created_ms = self.sessions.cold(slot).created_ms as i64;
        let lacks_members = self.view.as_ref().is_some_and(|view| view.lacks_members);
        let replies = &self.translation.replies;
        let Some(place) = replies.quarantine(hash, home, host) else { return };
        if !was_allocated || is_planted(Fault::PortsNeverRest) {
            // The tuple was not allocated dynamically, so any flow that maps to it may reuse it immediately.
            return replies.release(place);
        }
        let quarantine = &mut self.translation.quarantine;
        if quarantine.until.len() + quarantine.awaiting.len() >= QUARANTINED_MAX
            && let Some(oldest) =
                quarantine.awaiting.pop_front().or_else(|| quarantine.until.pop_front().map(|(_, ends)| ends))
        {
            replies.release(oldest);
        }
        match lacks_members && created_ms <= quarantine.silence_since.0 as i64 {
            true => quarantine.awaiting.push_back(place),
            false => quarantine.until.push_back((Now(self.clock.0 + QUARANTINE_MS), place)),
        }
    }

    /// Schedules the release of the NAT tuple if the connection is now reset or closed. Call this after a
    /// state change.
    #[inline]
    pub(in crate::engine) fn note_if_over(&mut self, slot: SlotId) {
        if self.has_finished(slot) && self.sessions.cold(slot).marks & mark::TRANSLATED != 0 {
            if self.translation.quarantine.over.len() >= QUARANTINED_MAX
                && let Some((_, oldest)) = self.translation.quarantine.over.pop_front()
            {
                self.give_up_ends(oldest, 0);
            }
            let then = Now(self.clock.0 + u64::from(OVER_MS));
            self.translation.quarantine.over.push_back((then, slot));
        }
    }

    fn has_finished(&self, slot: SlotId) -> bool {
        matches!(State::from_u8(self.sessions.hot(slot).state), State::Closed | State::Reset)
    }

    /// Releases the NAT tuple of a reset or closed connection that has been idle for `idle_ms`. Returns the
    /// remaining milliseconds if the connection has not been idle that long, and `None` otherwise.
    fn give_up_ends(&mut self, slot: SlotId, idle_ms: u32) -> Option<u32> {
        let (hot, marks) = (self.sessions.hot(slot), self.sessions.cold(slot).marks);
        if !hot.in_use()
            || !self.has_finished(slot)
            || marks & (mark::TRANSLATED | mark::ENDS_RELEASED) != mark::TRANSLATED
        {
            return None;
        }
        let left = idle_ms.saturating_sub(hot.idle_ms(self.clock.ms32()));
        if left == 0 {
            self.quarantine_outside_ends(slot);
            self.sessions.cold_mut(slot).marks |= mark::ENDS_RELEASED;
            self.sessions.leave_lane(slot);
        }
        Some(left).filter(|left| *left > 0)
    }

    /// Reacquires the session's NAT address and port if they were released after a close or a RST, which may
    /// have been forged. Returns false if they are no longer available.
    pub(in crate::engine) fn has_its_ends(&mut self, slot: SlotId) -> bool {
        if self.sessions.cold(slot).marks & mark::ENDS_RELEASED == 0 {
            return true;
        }
        let first = self.sessions.first_tuple(slot);
        let taken = self.outside_ends(slot).and_then(|ends| self.take_ends(&first, ends));
        if let Some(outside) = &taken {
            self.sessions.cold_mut(slot).marks &= !mark::ENDS_RELEASED;
            self.set_outside_ends(slot, outside);
            self.note_if_over(slot);
        }
        taken.is_some()
    }

    /// Ends sessions that lost their NAT tuple to a newer session from another node. This happens when two
    /// nodes allocate the same tuple while they cannot reach each other. A reset or closed connection is only
    /// marked as having released its tuple.
    #[inline]
    pub(in crate::engine) fn end_displaced(&mut self) {
        for slot in self.translation.replies.take_displaced(self.config.shard) {
            let ends = Some(slot).filter(|slot| self.sessions.hot(*slot).in_use());
            let Some(ends) = ends.and_then(|slot| self.outside_ends(slot)) else { continue };
            let hash = self.sessions.hash(&ends.canonical().0);
            if self.translation.replies.leads_to(hash, self.home(slot)) {
                continue;
            }
            if self.has_finished(slot) {
                self.sessions.cold_mut(slot).marks |= mark::ENDS_RELEASED;
            } else {
                self.end(slot, EndReason::Denied);
            }
        }
    }

    /// Frees the NAT tuples whose quarantine has expired, and releases those of finished connections that
    /// have been idle long enough.
    #[inline]
    pub(in crate::engine) fn release_quarantined_ends(&mut self) {
        while let Some((until, ends)) = self.translation.quarantine.until.front()
            && *until <= self.clock
        {
            self.translation.replies.release(*ends);
            self.translation.quarantine.until.pop_front();
        }
        while let Some((then, slot)) = self.translation.quarantine.over.front().copied()
            && then <= self.clock
        {
            self.translation.quarantine.over.pop_front();
            if let Some(left) = self.give_up_ends(slot, OVER_MS) {
                let then = Now(self.clock.0 + u64::from(left));
                self.translation.quarantine.over.push_back((then, slot));
            }
        }
    }
}
