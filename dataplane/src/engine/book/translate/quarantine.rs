//! When outside ends are for others again.
//!
//! Packets of a session may be on their way when it ends, and a member that is silent may go on with it. So its ends are in quarantine: until
//! then only the host that had them may have them again. A connection that was reset or closed stays listed for its timeout
//! (J5), and gives its ends back long before.

use crate::addr::Tuple;
use crate::engine::Book;
use crate::nat::QuarantinedEnds;
use crate::planted::{Fault, is_planted};
use crate::session::record::mark;
use crate::session::{EndReason, State};
use crate::table::SlotId;
use crate::time::Now;
use std::collections::VecDeque;

/// For how long: packets may still be on their way.
const QUARANTINE_MS: u64 = 1_000;
/// The same once a member is back that was silent: by then it has heard what is over.
const QUARANTINE_AFTER_SILENCE_MS: u64 = 10_000;
/// How long a connection that was reset or closed keeps its ends without a packet.
const OVER_MS: u32 = 10_000;
/// Most ends in quarantine, and most connections that will give theirs back. Beyond it the oldest ones do so early.
const QUARANTINED_MAX: usize = 65_536;

/// Ends of sessions that are over.
#[derive(Default)]
pub(super) struct Quarantine {
    /// Those that leave it then.
    until: VecDeque<(Now, QuarantinedEnds)>,
    /// Of sessions that a silent member may go on with.
    awaiting: VecDeque<QuarantinedEnds>,
    /// Since when no more members have fallen silent. Of younger sessions they know nothing.
    silence_since: Now,
    /// Connections that were reset or closed, and when to look whether they have been silent since.
    over: VecDeque<(Now, SlotId)>,
}

impl Quarantine {
    pub(super) fn reserve(&mut self) {
        self.until.reserve(QUARANTINED_MAX.saturating_sub(self.until.len()));
        self.over.reserve(QUARANTINED_MAX.saturating_sub(self.over.len()));
    }

    /// The members that this node hears have changed.
    pub(super) fn heed(&mut self, is_quieter: bool, lacks_members: bool, now: Now) {
        if is_quieter {
            self.silence_since = now;
            // It may have fallen silent a little earlier.
            self.awaiting.extend(self.until.drain(..).map(|(_, ends)| ends));
        }
        if !lacks_members {
            let until = Now(now.0 + QUARANTINE_AFTER_SILENCE_MS);
            self.until.extend(self.awaiting.drain(..).map(|ends| (until, ends)));
        }
    }
}

impl Book {
    /// A session is about to leave the table.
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
            // Whoever comes with the same ends again gets them.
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

    /// The state of a connection has changed.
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

    /// The use of a connection's ends has ended, if it is over and idle for that long. Otherwise: how much longer it will take.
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

    /// Whether a session has the ends that its packets leave with. One that has given them up takes them again if they are
    /// free: a reset may have been forged.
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

    /// Ends sessions whose outside ends a later one has, that another node made: the two did not hear each other.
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

    /// Ends whose quarantine is over are for all, and connections that are over give up theirs.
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
