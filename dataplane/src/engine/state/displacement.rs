//! Ends the oldest unfinished TCP handshakes, and finished sessions, to free their slots and ports.

use crate::addr::{Addr, proto};
use crate::engine::limits::{PortRange, Shortage, is_idle_candidate};
use crate::engine::nat::{NatReservation, is_closed_or_reset};
use crate::engine::replication::NETWORK_DELAY_MARGIN_MS;
use crate::engine::state::borrowers::{Admission, LimitCheck};
use crate::session::record::{cold_flag, count_flag};
use crate::session::replica::DeletionClaim;
use crate::session::{EndReason, State};
use crate::table::SlotId;
use crate::time::Now;
use std::ops::Range;

/// Maximum number of candidates per displacement that turn out to have completed in the XDP fast path.
const COMPLETED_CANDIDATES_MAX: usize = 32;
/// Maximum number of excess handshakes that one call of the sweep ends.
const TRIMMED_PER_SWEEP_MAX: usize = 256;
const DEAD_CONNECTIONS_PER_SWEEP_MAX: usize = 1024;

impl Admission<'_> {
    /// Removes the oldest handshake to `destination`, or the oldest of all if that is `None`. Returns false if
    /// it is younger than `age_ms_min`, if there is none, or if peers could not keep up with another deletion.
    ///
    /// Only the owner may end a session, so another node's handshake is only discarded here. If it completes
    /// after all, its owner replicates it again.
    #[cold]
    pub(super) fn displace_oldest_handshake(&mut self, destination: Option<Addr>, age_ms_min: u64) -> bool {
        self.displace_handshake(|check| {
            let oldest: Option<SlotId> =
                destination.map_or_else(|| check.oldest_handshake(), |it| check.oldest_handshake_to(it));
            oldest.filter(|slot| check.sessions.cold_lines(*slot).age_ms(check.clock) >= age_ms_min)
        })
    }

    /// Like `displace_oldest_handshake`, for the handshake that `select` returns.
    #[cold]
    pub(super) fn displace_handshake(&mut self, select: impl Fn(&LimitCheck<'_>) -> Option<SlotId>) -> bool {
        // A node that was paused does not know yet which handshakes have completed.
        if self.sessions.expiry_times().is_ageing_suspended() {
            return false;
        }
        for _ in 0..COMPLETED_CANDIDATES_MAX {
            let Some(slot) = select(&self.limit_check()) else { return false };
            self.sessions.unoffload(slot);
            self.ending().merge_fastpath_state(slot);
            if !self.sessions.hot(slot).in_use() {
                return true;
            }
            if self.sessions.cold_lines(slot).counted_in & count_flag::HANDSHAKE == 0 {
                continue;
            }
            let notifies_peers: bool = self.replication.is_enabled()
                && !self.sessions.is_local_only(slot)
                && self.ownership().is_local_owner(slot);
            if notifies_peers && !self.sweep_cursor.take_deletion_token() {
                return false;
            }
            self.ending().expire_session(slot);
            self.admission_state.last_displacement_at = Some(self.clock);
            return true;
        }
        false
    }

    /// Ends this node's oldest handshakes while they exceed `half_open_percent` or a flood of them occupies
    /// the reserve. New flows displace handshakes themselves, so an excess comes from replicas or from a
    /// change of policy.
    #[inline]
    pub(in crate::engine) fn trim_excess_handshakes(&mut self) {
        for _ in 0..TRIMMED_PER_SWEEP_MAX {
            let has_excess: bool = self.limits.handshakes().len() > self.sessions.handshakes_max()
                || self.sessions.len() > self.sessions.unreserved_slots()
                    && self.limit_check().is_flooded_with_handshakes();
            let owns_oldest = || {
                self.limit_check()
                    .oldest_handshake()
                    .is_some_and(|slot| self.ownership().is_local_owner(slot))
            };
            if !has_excess || !owns_oldest() || !self.displace_oldest_handshake(None, 0) {
                return;
            }
        }
    }

    /// Ends the oldest finished session that eases the shortage. Returns false if none was found.
    #[cold]
    pub(in crate::engine) fn displace_finished_session(&mut self, shortage: Shortage) -> bool {
        self.claim_finished_session(shortage).map(|slot| self.end_finished_session(slot)).is_some()
    }

    /// Ends the oldest finished session in an exhausted range, and reserves its port. The session has been idle
    /// for as long as a quarantine lasts.
    #[cold]
    pub(in crate::engine) fn take_port_of_finished_session(
        &mut self,
        range: PortRange,
    ) -> Option<NatReservation> {
        let slot: SlotId = self.claim_finished_session(Shortage::Ports(range))?;
        let reservation =
            self.nat.inherit_nat_tuple(self.sessions, slot, self.nat.nat_tuple(self.sessions, slot)?);
        self.end_finished_session(slot);
        reservation
    }

    /// Settles a session whose NAT tuple a peer has given to another session.
    ///
    /// The peer may have displaced it: the record of the port's next session can reach another worker before the
    /// deletion reaches this one. After a partition, no deletion follows, so the owner ends a UDP session itself.
    pub(super) fn yield_nat_tuple(&mut self, slot: SlotId) {
        let (hot, _) = self.sessions.snapshot_including_fastpath(slot);
        // A packet that the peer reported looks newer here than it does there.
        let is_idle: bool =
            is_idle_candidate(&hot, true, Now(self.clock.0 + u64::from(NETWORK_DELAY_MARGIN_MS)));
        if is_closed_or_reset(self.sessions, slot)
            || self.sessions.is_past_timeout(slot, self.clock)
            || is_idle && (hot.protocol == proto::TCP || !self.ownership().is_local_owner(slot))
        {
            self.sessions.cold_mut(slot).flags |= cold_flag::NAT_RELEASED;
        } else if is_idle && self.ownership().may_be_displaced_by_peers(slot) {
            self.end_finished_session(slot);
        } else {
            self.ending().end_session(slot, EndReason::Denied);
        }
    }

    fn claim_finished_session(&mut self, shortage: Shortage) -> Option<SlotId> {
        // A node that was paused does not know yet which sessions have continued elsewhere.
        if self.sessions.expiry_times().is_ageing_suspended() {
            return None;
        }
        let mut searches = std::mem::take(&mut self.admission_state.candidate_searches);
        let found = searches.find(
            shortage,
            self.sessions,
            self.clock,
            // Orphans go last, so that an open connection has the most time to retransmit.
            |slot, hot| {
                self.limit_check()
                    .is_candidate(slot, hot, &shortage)
                    .then(|| shortage.looks_finished(hot, self.clock))
            },
            |slot| self.limit_check().is_displaceable(slot, &shortage),
        );
        self.admission_state.candidate_searches = searches;
        found.filter(|_| !self.replication.is_enabled() || self.sweep_cursor.take_deletion_token())
    }

    /// Ends the dead connections in `slots` if the low watermark is reached (J20). The sweep calls this.
    pub(in crate::engine) fn end_dead_connections(&mut self, slots: Range<u32>) {
        if !self.sessions.pressure().has_reached_low_watermark
            || self.sessions.expiry_times().is_ageing_suspended()
        {
            return;
        }
        let mut ended: usize = 0;
        for slot in slots.map(SlotId) {
            if self.limit_check().is_dead_connection(slot, self.sessions.hot(slot)) {
                if ended == DEAD_CONNECTIONS_PER_SWEEP_MAX || !self.sweep_cursor.take_spare_deletion_token() {
                    return;
                }
                self.end_finished_session(slot);
                ended += 1;
            }
        }
    }

    fn end_finished_session(&mut self, slot: SlotId) {
        self.counters.sessions_displaced += 1;
        self.sessions.merge_if_offloaded(slot);
        if self.ownership().is_abandoned(slot, self.sessions.hot(slot), self.clock) {
            return self.ending().end_session(slot, EndReason::Aged);
        }
        // A peer that has seen a later packet refuses an expiry. The other reasons are final.
        let reason: EndReason = match State::from_u8(self.sessions.hot(slot).connection_state) {
            State::Reset => EndReason::Reset,
            State::TimeWait | State::Closed => EndReason::Closed,
            _ => EndReason::Aged,
        };
        let needs_claim: bool =
            self.sessions.hot(slot).protocol == proto::UDP && !self.ownership().is_sole_forwarder(slot);
        self.ending().end_session_with_claim(
            slot,
            reason,
            needs_claim.then_some(DeletionClaim::Displacement),
        );
    }

    /// Ends sessions that lost their NAT tuple to a newer session from another node. This happens when two
    /// nodes allocate the same tuple while they cannot reach each other.
    #[inline]
    pub(in crate::engine) fn end_displaced_nat_sessions(&mut self) {
        for slot in self.nat.take_nat_conflict_slots() {
            if self.nat.has_lost_nat_tuple_conflict(self.sessions, slot) {
                self.yield_nat_tuple(slot);
            }
        }
    }
}
