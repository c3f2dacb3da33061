//! Replaces the session of an established connection whose two endpoints have lost it, and reconnect with the
//! same ports.

use crate::engine::forwarder::setup::create_session;
use crate::engine::packet_context::PacketContext;
use crate::engine::state::reconnect::RememberedSyn;
use crate::engine::{Forwarder, ShardState};
use crate::packet::{L4, Packet};
use crate::route::EgressId;
use crate::session::tcp::track_flag;
use crate::session::{Direction, EndReason};
use crate::table::SlotId;
use crate::time::Now;

impl Forwarder {
    /// Replaces the session with one that `syn` has opened, and returns its slot. The zones, the path and the NAT
    /// tuple stay, because the SYN has already used them. `syn_ack` is the server's answer.
    #[cold]
    pub(super) fn replace_lost_connection(
        &mut self,
        state: &mut ShardState,
        old: SlotId,
        syn: RememberedSyn,
        syn_ack: &PacketContext,
        now: Now,
    ) -> Option<SlotId> {
        let decision = state.evaluator().decision_if_permitted(old)?;
        let ([zone, to_zone], entry) =
            (state.sessions.hot(old).ingress_zones, state.sessions.uplink_entry(old));
        let reservation = match state.nat.nat_tuple(&state.sessions, old) {
            Some(nat_tuple) => Some(state.nat.inherit_nat_tuple(&state.sessions, old, nat_tuple)?),
            None => None,
        };
        // Peers accept the replacement only of a connection that has finished.
        let cold = state.sessions.cold_mut(old);
        cold.tracking_by_direction[Direction::Original].tcp_tracking_flags |= track_flag::RST;
        let (old_id, ingress_ports) = (cold.id(), cold.ingress_ports_plus_1);
        state.ending().end_session(old, EndReason::Superseded);
        let ctx = PacketContext {
            packet: Packet { l4_info: L4::Tcp(syn.segment), ..syn_ack.packet },
            is_low_to_high: !syn_ack.is_low_to_high,
            zone,
            ..*syn_ack
        };
        let Some(slot) = create_session(state, &ctx, to_zone, &decision, EgressId::UNRESOLVED, now) else {
            reservation.iter().for_each(|it| state.nat.cancel_nat_reservation(it));
            return None;
        };
        let cold = state.sessions.cold_mut(slot);
        cold.ingress_ports_plus_1 = ingress_ports;
        if syn.is_from_peer {
            cold.tcp_last_seen_locally_ms[Direction::Original] = 0;
        }
        reservation.iter().for_each(|it| state.nat.assign_nat_tuple(&mut state.sessions, slot, it));
        state.path_follower().store_path(slot, entry.path(), entry.was_offered());
        state.settings().assign_limit(slot, decision.limit);
        self.rule_hits.count_decision(&decision, now);
        state.replication.log_new_session(
            &state.sessions,
            &mut state.counters.replication,
            slot,
            Some(old_id),
            now,
        );
        if syn.is_from_peer {
            state.replication.log_ignoring_min_age(
                &state.sessions,
                &mut state.counters.replication,
                slot,
                now,
            );
        }
        state.report_session_created(slot, None);
        Some(slot)
    }
}
