//! Decides which sessions are finished, and displaces them when a new flow would otherwise be refused
//! (`docs/internals/overload.md#finished-sessions`).

use crate::addr::{Tuple, proto};
use crate::engine::ShardState;
use crate::engine::limits::{PortRange, Shortage, is_idle_candidate};
use crate::engine::nat::{NatReservation, is_closed_or_reset};
use crate::engine::replication::NETWORK_DELAY_MARGIN_MS;
use crate::engine::state::dummy_sessions::is_dummy;
use crate::session::record::{ColdLines, cold_flag, count_flag, local_flag};
use crate::session::replica::DeletionClaim;
use crate::session::{EndReason, State, tcp};
use crate::table::{HotLine, SlotId};
use crate::time::Now;

/// Maximum number of slots that a prediction examines.
const PREDICTION_SLOTS_MAX: u32 = 65_536;

impl ShardState {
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
            self.nat.inherit_nat_tuple(&self.sessions, slot, self.nat.nat_tuple(&self.sessions, slot)?);
        self.end_finished_session(slot);
        reservation
    }

    /// Returns true if a session could be displaced. Changes nothing.
    pub(in crate::engine) fn has_finished_session(&self, shortage: Shortage) -> bool {
        let slots: u32 = self.sessions.slot_high_water_mark();
        (0..slots)
            .step_by(slots.div_ceil(PREDICTION_SLOTS_MAX).max(1) as usize)
            .any(|slot| self.is_displaceable(SlotId(slot), &shortage))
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
        if is_closed_or_reset(&self.sessions, slot)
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
        let found =
            searches.find(shortage, &self.sessions, self.clock, |slot| self.is_displaceable(slot, &shortage));
        self.admission_state.candidate_searches = searches;
        found.filter(|_| !self.replication.is_enabled() || self.sweep_cursor.take_deletion_token())
    }

    fn end_finished_session(&mut self, slot: SlotId) {
        // A peer that has seen a later packet refuses an expiry. The other reasons are final.
        let reason: EndReason = match State::from_u8(self.sessions.hot(slot).connection_state) {
            State::Reset => EndReason::Reset,
            State::TimeWait | State::Closed => EndReason::Closed,
            _ => EndReason::Aged,
        };
        let needs_claim: bool =
            self.sessions.hot(slot).protocol == proto::UDP && !self.ownership().is_sole_forwarder(slot);
        self.counters.sessions_displaced += 1;
        self.ending().end_session_with_claim(
            slot,
            reason,
            needs_claim.then_some(DeletionClaim::Displacement),
        );
    }

    fn is_displaceable(&self, slot: SlotId, shortage: &Shortage) -> bool {
        if !shortage.may_be_eased_by(self.sessions.hot(slot), self.clock) {
            return false;
        }
        let (hot, cold) = self.sessions.snapshot_including_fastpath(slot);
        if !shortage.may_be_eased_by(&hot, self.clock) || !self.is_finished(slot, &hot, &cold) {
            return false;
        }
        let Some(flow) =
            self.evaluator().flow_of_session(slot).filter(|it| !it.decision.may_use_session_reserve)
        else {
            return false;
        };
        let is_tcp: bool = hot.protocol == proto::TCP;
        match shortage {
            Shortage::Slots => {
                is_tcp
                    || self.limits.source_share_hit(&self.sessions, &flow).is_some()
                    || self.limits.destination_share_hit(&self.sessions, &flow).is_some()
            }
            Shortage::PortShare(range) => {
                self.has_reusable_port(slot, range)
                    && (is_tcp
                        || self
                            .nat
                            .port_share_hit(
                                &self.sessions,
                                &self.routes,
                                &flow,
                                range.nat_tuple.src,
                                range.ports,
                            )
                            .is_some())
            }
            Shortage::Ports(range) => self.has_reusable_port(slot, range),
        }
    }

    /// Returns true if an idle session is unlikely to carry another packet, and this node may decide that.
    fn is_finished(&self, slot: SlotId, hot: &HotLine, cold: &ColdLines) -> bool {
        if cold.flags & (cold_flag::FULL_CONE | cold_flag::MULTICAST) != 0 || is_dummy(hot) {
            return false;
        }
        let flags: [u8; 2] = cold.tracking_by_direction.map(|it| it.tcp_tracking_flags);
        match State::from_u8(hot.connection_state) {
            State::Established | State::HalfClosed => false,
            State::TimeWait | State::Closed => true,
            State::Reset => {
                !cold.has_local_flag(local_flag::ACTIVE_AFTER_RESET) || tcp::have_both_sent_fin(flags)
            }
            State::SynSent | State::SynReceived => {
                tcp::is_in_tcp_handshake(flags[0], flags[1]) && self.ownership().is_local_owner(slot)
            }
            State::OneWay | State::Replied => {
                let has_usual_timeout = || {
                    self.policy
                        .as_ref()
                        .zip(self.evaluator().timeout_class(slot))
                        .is_some_and(|(policy, class)| !policy.is_udp_timeout_lengthened(&class))
                };
                // A replica without packet counts may belong to a long flow.
                self.ownership().packets_on_all_nodes(slot, cold).into_iter().max() == Some(1)
                    && (self.ownership().is_sole_forwarder(slot)
                        || self.replication.peers_support_supplements && self.ownership().is_in_sync())
                    && has_usual_timeout()
            }
        }
    }

    /// Returns true if the session has a port in the range that any other host could get.
    fn has_reusable_port(&self, slot: SlotId, range: &PortRange) -> bool {
        let (Some(tuple), Some(nat)) = (self.nat.nat_tuple(&self.sessions, slot), self.nat.nat_rules())
        else {
            return false;
        };
        let is_local: bool = self.nat.is_local_snat_address(&self.routes, tuple.src);
        self.sessions.cold_lines(slot).counted_in & count_flag::NAT_PORT != 0
            && Tuple { src_port: 0, ..tuple } == range.nat_tuple
            && range.ports.contains_port(tuple.src_port)
            && !nat.is_forwarded_port(tuple.src, tuple.src_port, tuple.protocol, is_local)
            && (range.is_active_address
                || !self.nat.must_hold_nat_tuple(&self.sessions, self.cluster_view.as_deref(), slot))
    }
}
