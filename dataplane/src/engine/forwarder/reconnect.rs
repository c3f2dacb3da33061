//! Replaces the session of an established connection whose two endpoints have lost it, and reconnect with the
//! same ports.
//!
//! A SYN alone may be forged, so it is only remembered. An endpoint that still has the connection never answers
//! it with a SYN-ACK (RFC 5961 section 4), so such an answer proves that the old connection is gone.

use crate::engine::packet_context::{PacketContext, is_opening_packet};
use crate::engine::{Forwarder, ShardState};
use crate::packet::{Fragment, L4, Packet, TcpHeaderFields, tcp_flags};
use crate::route::EgressId;
use crate::session::record::SessionId;
use crate::session::tcp::track_flag;
use crate::session::{Direction, EndReason, State};
use crate::table::SlotId;
use crate::time::Now;

/// Number of SYNs that a worker remembers. A newer one may replace a SYN that has not been answered yet.
const REMEMBERED_SYNS: usize = 1_024;

pub(super) struct ReconnectingSyns(Box<[Option<(SessionId, TcpHeaderFields)>]>);

impl Default for ReconnectingSyns {
    fn default() -> Self {
        ReconnectingSyns(vec![None; REMEMBERED_SYNS].into())
    }
}

impl ReconnectingSyns {
    /// Observes a segment with the SYN flag. Returns the remembered SYN if the segment is its SYN-ACK.
    #[cold]
    pub(super) fn observe(
        &mut self,
        state: &ShardState,
        slot: SlotId,
        direction: Direction,
        ctx: &PacketContext,
    ) -> Option<TcpHeaderFields> {
        let (L4::Tcp(segment), Fragment::Unfragmented) = (ctx.packet.l4_info, ctx.packet.fragmentation)
        else {
            return None;
        };
        let is_open: bool = matches!(
            State::from_u8(state.sessions.hot(slot).connection_state),
            State::Established | State::HalfClosed
        );
        // A pinhole admits only one connection.
        if !is_open || state.alg.parent_of(slot).is_some() {
            return None;
        }
        let (cold, entry) = (state.sessions.cold_lines(slot), &mut self.0[slot.0 as usize % REMEMBERED_SYNS]);
        if direction == Direction::Original {
            if is_opening_packet(ctx) && segment.seq != cold.tracking_by_direction[direction].isn {
                *entry = Some((cold.id(), segment));
            }
            return None;
        }
        let is_answered = |(id, syn): &mut (SessionId, TcpHeaderFields)| {
            *id == cold.id()
                && segment.flags & (tcp_flags::ACK | tcp_flags::RST) == tcp_flags::ACK
                && (1..=syn.sequence_space_len()).contains(&segment.ack.wrapping_sub(syn.seq))
        };
        entry.take_if(is_answered).map(|(_, syn)| syn)
    }
}

impl Forwarder {
    /// Replaces the session with one that `syn` has opened, and returns its slot. The zones, the path and the NAT
    /// tuple stay, because the SYN has already used them. `syn_ack` is the server's answer.
    #[cold]
    pub(super) fn replace_lost_connection(
        &mut self,
        state: &mut ShardState,
        old: SlotId,
        syn: TcpHeaderFields,
        syn_ack: &PacketContext,
        now: Now,
    ) -> Option<SlotId> {
        let decision = state.decision_if_permitted(old)?;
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
        state.end_session(old, EndReason::Superseded);
        let ctx = PacketContext {
            packet: Packet { l4_info: L4::Tcp(syn), ..syn_ack.packet },
            is_low_to_high: !syn_ack.is_low_to_high,
            zone,
            ..*syn_ack
        };
        let Some(slot) = self.create_session(state, &ctx, to_zone, &decision, EgressId::UNRESOLVED, now)
        else {
            reservation.iter().for_each(|it| state.nat.cancel_nat_reservation(it));
            return None;
        };
        state.sessions.cold_mut(slot).ingress_ports_plus_1 = ingress_ports;
        reservation.iter().for_each(|it| state.nat.assign_nat_tuple(&mut state.sessions, slot, it));
        state.store_path(slot, entry.path(), entry.was_offered());
        state.assign_limit(slot, decision.limit);
        self.count_rule_hit(&decision, now);
        state.replication.log_new_session(
            &state.sessions,
            &mut state.counters.replication,
            slot,
            Some(old_id),
            now,
        );
        state.report_session_created(slot);
        Some(slot)
    }
}
