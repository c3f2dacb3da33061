//! Delays the reuse of NAT tuples.
//!
//! When a session ends, its packets may still be in flight, and an unreachable member may still be forwarding
//! it. Its NAT tuple is therefore quarantined, and only the same host may reuse it during that time. A reset
//! or closed connection stays in the table until its timeout (J5), but releases its NAT tuple much earlier.
//!
//! A tuple that an unreachable member may know is *held* after its quarantine. The active node of a virtual
//! address may take such a tuple.

use super::{NatReservation, NatState, source_endpoint_hash};
use crate::addr::Tuple;
use crate::engine::sessions::Sessions;
use crate::injected_bug::{InjectedBug, is_injected};
use crate::nat::index::QuarantinedTuple;
use crate::session::State;
use crate::session::owner::ClusterLivenessView;
use crate::session::record::cold_flag;
use crate::table::SlotId;
use crate::time::Now;
use std::collections::VecDeque;

/// Normal quarantine period, which covers packets still in flight.
const QUARANTINE_MS: u64 = 1_000;
/// Quarantine period after all unreachable members have returned, long enough for them to receive the session
/// deletions, and for a repair to restore the sessions whose deletion they refuse.
const QUARANTINE_AFTER_PARTITION_MS: u64 = 30_000;
/// Idle time after which a reset or closed connection releases its NAT tuple.
const CLOSED_SESSION_NAT_RELEASE_MS: u32 = 10_000;
/// Limit on quarantined tuples, and separately on finished connections waiting to release theirs. Beyond the
/// limit, the oldest are released early.
const QUARANTINED_TUPLES_MAX: usize = 65_536;

/// NAT tuples of finished sessions that cannot be reused yet.
#[derive(Default)]
pub(super) struct NatTupleQuarantine {
    /// Quarantined tuples with their release times, each with true if it must be held afterwards.
    tuples_with_release_time: VecDeque<(Now, QuarantinedTuple, bool)>,
    /// Tuples of sessions that an unreachable member may still be forwarding. They wait until all members are
    /// back.
    tuples_held_for_unreachable_members: VecDeque<QuarantinedTuple>,
    /// Time at which the held tuples are released, or `None` while a member is unreachable.
    held_until: Option<Now>,
    /// Time at which a member last became unreachable. Unreachable members do not know sessions created
    /// later.
    member_last_unreachable_at: Now,
    /// Reset or closed connections, each with the time at which to check whether it has stayed idle.
    closed_session_idle_checks: VecDeque<(Now, SlotId)>,
}

impl NatTupleQuarantine {
    pub(super) fn preallocate(&mut self) {
        self.tuples_with_release_time
            .reserve(QUARANTINED_TUPLES_MAX.saturating_sub(self.tuples_with_release_time.len()));
        self.closed_session_idle_checks
            .reserve(QUARANTINED_TUPLES_MAX.saturating_sub(self.closed_session_idle_checks.len()));
    }

    /// Handles a change of the cluster view. `member_lost` means that a member has just become unreachable,
    /// and `has_unreachable_members` that at least one member is unreachable.
    pub(super) fn handle_view_change(&mut self, member_lost: bool, has_unreachable_members: bool, now: Now) {
        if member_lost {
            self.member_last_unreachable_at = now;
            // The member may have become unreachable slightly earlier, and missed the deletions of the
            // sessions whose tuples are now in quarantine.
            self.tuples_with_release_time.iter_mut().for_each(|(_, _, must_hold)| *must_hold = true);
        }
        self.held_until = self
            .held_until
            .filter(|_| !member_lost)
            .or(Some(Now(now.0 + QUARANTINE_AFTER_PARTITION_MS)))
            .filter(|_| !has_unreachable_members);
    }
}

impl NatState {
    /// Releases the session's full-cone mappings and its NAT tuple. A dynamically allocated tuple is
    /// quarantined first. Call this before removing the session.
    #[inline]
    pub(in crate::engine) fn release_nat_mapping(
        &mut self,
        sessions: &mut Sessions,
        cluster_view: Option<&ClusterLivenessView>,
        slot: SlotId,
        now: Now,
    ) {
        if let Some(nat_tuple) = self.nat_tuple(sessions, slot) {
            self.uncount_port(sessions, slot, &nat_tuple);
            self.release_full_cone(sessions, slot);
            self.quarantine_nat_tuple(sessions, cluster_view, slot, &nat_tuple, now);
        }
    }

    fn quarantine_nat_tuple(
        &mut self,
        sessions: &Sessions,
        cluster_view: Option<&ClusterLivenessView>,
        slot: SlotId,
        nat_tuple: &Tuple,
        now: Now,
    ) {
        let original = sessions.original_tuple(slot);
        let hash = sessions.hash(&nat_tuple.key_and_forward_flag().0);
        self.reply_index.prefetch_buckets(hash);
        let (location, host_hash) = (self.session_location(slot), source_endpoint_hash(sessions, &original));
        let was_allocated = nat_tuple.src != original.src
            && !self.nat_rules().is_some_and(|nat| nat.is_static_public_address(nat_tuple.src));
        let must_hold: bool = self.must_hold_nat_tuple(sessions, cluster_view, slot);
        let reply_index = &self.reply_index;
        let Some(quarantined) = reply_index.quarantine_tuple(hash, location, host_hash) else { return };
        if !was_allocated || is_injected(InjectedBug::PortQuarantineSkipped) {
            // The tuple was not allocated dynamically, so any flow that maps to it may reuse it immediately.
            return reply_index.release_quarantine(quarantined);
        }
        let quarantine = &mut self.quarantine;
        if quarantine.tuples_with_release_time.len() + quarantine.tuples_held_for_unreachable_members.len()
            >= QUARANTINED_TUPLES_MAX
            && let Some(oldest) = quarantine
                .tuples_held_for_unreachable_members
                .pop_front()
                .or_else(|| quarantine.tuples_with_release_time.pop_front().map(|(_, entry, _)| entry))
        {
            reply_index.release_quarantine(oldest);
        }
        quarantine.tuples_with_release_time.push_back((Now(now.0 + QUARANTINE_MS), quarantined, must_hold));
    }

    /// Returns true if an unreachable member may know the session, and so may still use its NAT tuple.
    pub(in crate::engine) fn must_hold_nat_tuple(
        &self,
        sessions: &Sessions,
        cluster_view: Option<&ClusterLivenessView>,
        slot: SlotId,
    ) -> bool {
        cluster_view.is_some_and(|view| view.has_unreachable_members)
            && sessions.cold_lines(slot).created_ms as i64
                <= self.quarantine.member_last_unreachable_at.0 as i64
    }

    /// Like `reserve_nat_tuple`, but succeeds only for a tuple that is held for an unreachable member.
    pub(in crate::engine) fn reserve_held_nat_tuple(
        &self,
        sessions: &Sessions,
        flow: &Tuple,
        nat_tuple: Tuple,
    ) -> Option<NatReservation> {
        let was_held: bool =
            self.reply_index.release_if_held(sessions.hash(&nat_tuple.key_and_forward_flag().0));
        was_held.then(|| self.reserve_nat_tuple(sessions, flow, nat_tuple))?
    }

    /// Schedules the release of the NAT tuple if the connection is now reset or closed. Call this after a
    /// state change.
    #[inline]
    pub(in crate::engine) fn schedule_nat_release(
        &mut self,
        sessions: &mut Sessions,
        cluster_view: Option<&ClusterLivenessView>,
        slot: SlotId,
        now: Now,
    ) {
        if is_closed_or_reset(sessions, slot) && sessions.cold_lines(slot).flags & cold_flag::HAS_NAT != 0 {
            if self.quarantine.closed_session_idle_checks.len() >= QUARANTINED_TUPLES_MAX
                && let Some((_, oldest)) = self.quarantine.closed_session_idle_checks.pop_front()
            {
                self.release_nat_if_idle(sessions, cluster_view, oldest, 0, now);
            }
            let check_at = Now(now.0 + u64::from(CLOSED_SESSION_NAT_RELEASE_MS));
            self.quarantine.closed_session_idle_checks.push_back((check_at, slot));
        }
    }

    /// Releases the NAT tuple of a reset or closed connection that has been idle for `idle_ms`. Returns the
    /// remaining milliseconds if the connection has not been idle that long, and `None` otherwise.
    fn release_nat_if_idle(
        &mut self,
        sessions: &mut Sessions,
        cluster_view: Option<&ClusterLivenessView>,
        slot: SlotId,
        idle_ms: u32,
        now: Now,
    ) -> Option<u32> {
        let (hot, cold_flags) = (sessions.hot(slot), sessions.cold_lines(slot).flags);
        if !hot.in_use()
            || !is_closed_or_reset(sessions, slot)
            || cold_flags & (cold_flag::HAS_NAT | cold_flag::NAT_RELEASED) != cold_flag::HAS_NAT
        {
            return None;
        }
        let remaining_ms = idle_ms.saturating_sub(hot.idle_ms(now.wrapping_ms_u32()));
        if remaining_ms == 0 {
            self.release_nat_mapping(sessions, cluster_view, slot, now);
            sessions.cold_mut(slot).flags |= cold_flag::NAT_RELEASED;
            sessions.unoffload(slot);
        }
        Some(remaining_ms).filter(|remaining_ms| *remaining_ms > 0)
    }

    /// Reacquires the session's NAT address and port if they were released after a close or a RST, which may
    /// have been forged. Returns false if they are no longer available.
    pub(in crate::engine) fn ensure_nat_mapping(
        &mut self,
        sessions: &mut Sessions,
        cluster_view: Option<&ClusterLivenessView>,
        slot: SlotId,
        now: Now,
    ) -> bool {
        if sessions.cold_lines(slot).flags & cold_flag::NAT_RELEASED == 0 {
            return true;
        }
        let original = sessions.original_tuple(slot);
        let reserved = self
            .nat_tuple(sessions, slot)
            .and_then(|nat_tuple| self.reserve_nat_tuple(sessions, &original, nat_tuple));
        if let Some(reservation) = &reserved {
            sessions.cold_mut(slot).flags &= !cold_flag::NAT_RELEASED;
            self.assign_nat_tuple(sessions, slot, reservation);
            self.schedule_nat_release(sessions, cluster_view, slot, now);
        }
        reserved.is_some()
    }

    /// Frees the NAT tuples whose quarantine has expired, and releases those of finished connections that
    /// have been idle long enough.
    #[inline]
    pub(in crate::engine) fn expire_nat_quarantine(
        &mut self,
        sessions: &mut Sessions,
        cluster_view: Option<&ClusterLivenessView>,
        now: Now,
    ) {
        let (quarantine, index) = (&mut self.quarantine, &self.reply_index);
        while let Some((release_at, entry, must_hold)) = quarantine.tuples_with_release_time.front().copied()
            && release_at <= now
        {
            quarantine.tuples_with_release_time.pop_front();
            match must_hold {
                true => quarantine.tuples_held_for_unreachable_members.extend(index.hold_tuple(entry)),
                false => index.release_quarantine(entry),
            }
        }
        while quarantine.held_until.is_some_and(|until| until <= now)
            && let Some(entry) = quarantine.tuples_held_for_unreachable_members.pop_front()
        {
            index.release_quarantine(entry);
        }
        while let Some((check_at, slot)) = self.quarantine.closed_session_idle_checks.front().copied()
            && check_at <= now
        {
            self.quarantine.closed_session_idle_checks.pop_front();
            if let Some(remaining_ms) =
                self.release_nat_if_idle(sessions, cluster_view, slot, CLOSED_SESSION_NAT_RELEASE_MS, now)
            {
                let check_at = Now(now.0 + u64::from(remaining_ms));
                self.quarantine.closed_session_idle_checks.push_back((check_at, slot));
            }
        }
    }

    /// Returns true if the slot holds a translated session whose NAT tuple now belongs to another session.
    pub(in crate::engine) fn has_lost_nat_tuple_conflict(&self, sessions: &Sessions, slot: SlotId) -> bool {
        let live_slot = Some(slot).filter(|slot| sessions.hot(*slot).in_use());
        let Some(nat_tuple) = live_slot.and_then(|slot| self.nat_tuple(sessions, slot)) else { return false };
        let hash = sessions.hash(&nat_tuple.key_and_forward_flag().0);
        !self.reply_index.has_entry_for_session(hash, self.session_location(slot))
    }

    /// Takes the slots of the sessions that may have lost their NAT tuple to a session from another node.
    #[inline]
    pub(in crate::engine) fn take_nat_conflict_slots(&self) -> Vec<SlotId> {
        self.reply_index.take_displaced_sessions(self.shard)
    }
}

pub(in crate::engine) fn is_closed_or_reset(sessions: &Sessions, slot: SlotId) -> bool {
    matches!(State::from_u8(sessions.hot(slot).connection_state), State::Closed | State::Reset)
}
