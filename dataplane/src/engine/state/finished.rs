//! Decides which sessions are finished or abandoned, so that a new flow may displace them
//! (`docs/internals/overload.md#finished-sessions`).

use crate::addr::{Tuple, proto};
use crate::engine::limits::{PortRange, Shortage};
use crate::engine::state::borrowers::LimitCheck;
use crate::engine::state::dummy_sessions::is_dummy;
use crate::session::record::{ColdLines, cold_flag, count_flag, local_flag};
use crate::session::{State, tcp};
use crate::table::{HotLine, SlotId};

/// Maximum number of slots that a prediction examines.
const PREDICTION_SLOTS_MAX: u32 = 65_536;

impl LimitCheck<'_> {
    /// Returns true if a session could be displaced. Changes nothing.
    pub(in crate::engine) fn has_finished_session(&self, shortage: Shortage) -> bool {
        self.slots_for_prediction().any(|slot| self.is_displaceable(slot, &shortage))
    }

    pub(super) fn slots_for_prediction(&self) -> impl Iterator<Item = SlotId> {
        let slots: u32 = self.sessions.slot_high_water_mark();
        (0..slots).step_by(slots.div_ceil(PREDICTION_SLOTS_MAX).max(1) as usize).map(SlotId)
    }

    /// Returns true for a closed or reset connection that this node owns and may displace. A refused handshake is not
    /// a connection, and one in `TimeWait` may still have to retransmit data.
    #[inline]
    pub(super) fn is_dead_connection(&self, slot: SlotId, hot: &HotLine) -> bool {
        matches!(State::from_u8(hot.connection_state), State::Closed | State::Reset)
            && Shortage::Slots.looks_finished(hot, self.clock)
            && self.sessions.cold_lines(slot).counted_in & count_flag::HANDSHAKE == 0
            && self.ownership().is_local_owner(slot)
            && self.is_displaceable(slot, &Shortage::Slots)
    }

    /// Returns false for most sessions that cannot be displaced, usually from the hot line alone.
    #[inline]
    pub(super) fn is_candidate(&self, slot: SlotId, hot: &HotLine, shortage: &Shortage) -> bool {
        (shortage.looks_finished(hot, self.clock) || self.ownership().is_abandoned(slot, hot, self.clock))
            && shortage.may_be_eased_by(hot)
    }

    pub(super) fn is_displaceable(&self, slot: SlotId, shortage: &Shortage) -> bool {
        if !self.is_candidate(slot, self.sessions.hot(slot), shortage) {
            return false;
        }
        let (hot, cold) = self.sessions.snapshot_including_fastpath(slot);
        let is_finished = shortage.looks_finished(&hot, self.clock) && self.is_finished(slot, &hot, &cold);
        if !is_finished && !self.ownership().is_abandoned(slot, &hot, self.clock) {
            return false;
        }
        let is_closed = is_finished && State::from_u8(hot.connection_state).is_closing();
        let Some(flow) = self
            .evaluator()
            .flow_of_session(slot)
            .filter(|it| is_closed || !it.decision.may_use_session_reserve)
        else {
            return false;
        };
        let ignores_share: bool =
            hot.protocol == proto::TCP || self.ownership().is_orphan(slot, &hot, self.clock);
        match shortage {
            Shortage::Slots => {
                ignores_share
                    || self.limits.source_share_hit(self.sessions, &flow).is_some()
                    || self.limits.destination_share_hit(self.sessions, &flow).is_some()
            }
            Shortage::PortShare(range) => {
                self.has_reusable_port(slot, range)
                    && (ignores_share
                        || self
                            .nat
                            .port_share_hit(
                                self.sessions,
                                self.routes,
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
                    && (self.ownership().is_sole_forwarder(slot) || self.ownership().is_in_sync())
                    && has_usual_timeout()
            }
        }
    }

    /// Returns true if the session has a port in the range that any other host could get.
    fn has_reusable_port(&self, slot: SlotId, range: &PortRange) -> bool {
        let (Some(tuple), Some(nat)) = (self.nat.nat_tuple(self.sessions, slot), self.nat.nat_rules()) else {
            return false;
        };
        let is_local: bool = self.nat.is_local_snat_address(self.routes, tuple.src);
        self.sessions.cold_lines(slot).counted_in & count_flag::NAT_PORT != 0
            && self.sessions.cold_lines(slot).flags & cold_flag::FULL_CONE == 0
            && Tuple { src_port: 0, ..tuple } == range.nat_tuple
            && range.ports.contains_port(tuple.src_port)
            && !nat.is_forwarded_port(tuple.src, tuple.src_port, tuple.protocol, is_local)
            && (range.is_active_address
                || !self.nat.must_hold_nat_tuple(self.sessions, self.cluster_view.as_deref(), slot))
    }
}
