//! Forwards ICMP errors that relate to an existing session.

use super::egress::request_neighbour_resolution;
use super::ipsec::requires_ipsec;
use super::nat64::has_source_in_prefix;
use crate::addr::proto;
use crate::drops::DropReason;
use crate::engine::egress::EgressError;
use crate::engine::packet_context::PacketContext;
use crate::engine::{Forwarder, Frame, ShardState, Verdict};
use crate::packet::IcmpError;
use crate::session::Direction;
use crate::session::tcp::seq_le;
use crate::table::SlotId;
use crate::time::Now;

/// The largest unscaled TCP window. An ICMP error may quote a sequence number this far below the highest one
/// sent, even if the receiver's window is unknown.
const MAX_UNSCALED_WINDOW: u32 = 65_535;

impl Forwarder {
    /// Forwards an ICMP error using the session of the packet that it quotes, in the opposite direction to
    /// that packet (RFC 5508 section 4). The error may be forged, so it restarts no timer and changes no
    /// session state. The exception is that an unreachable error from the destination host can end a UDP
    /// session (J9, see `is_udp_unreachable_from_destination`).
    pub(in crate::engine) fn forward_icmp_error<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frame: &mut F,
        ctx: &PacketContext,
        error: &IcmpError,
        slot: Option<SlotId>,
        now: Now,
    ) -> Verdict {
        let unmatched = Verdict::Drop(DropReason::IcmpErrorUnmatched);
        let Some(slot) = slot else {
            let parked = self.try_park(state, frame, ctx, DropReason::IcmpErrorUnmatched, now);
            return if parked { Verdict::Consumed } else { unmatched };
        };
        let hot = state.sessions.hot(slot);
        let quoted_dir: Direction =
            Direction::from_is_reply(hot.is_original_low_to_high() != ctx.is_low_to_high);
        let error_dir: Direction = quoted_dir.opposite();

        let is_wrong_zone = hot.ingress_zones[error_dir] != ctx.zone
            && !state.router().is_relayed_to_local_tunnel(slot, error_dir, ctx);
        if is_wrong_zone
            || ctx.packet.tuple.dst != error.quoted_tuple.src
            || has_source_in_prefix(state, &ctx.packet)
        {
            return unmatched;
        }
        if state.nat.is_nat_mismatch(&state.sessions, slot, error_dir, ctx) {
            return Verdict::Drop(DropReason::NatMismatch);
        }
        if let Some(seq) = error.quoted_tcp_seq
            && !is_plausible_quoted_seq(state, slot, quoted_dir, seq)
        {
            return unmatched;
        }
        if state.evaluator().needs_reevaluation(slot) && !self.reevaluate_on_packet(state, slot) {
            return Verdict::Drop(DropReason::PolicyRevoked);
        }
        // The error goes to the endpoint that direction `error_dir` leads to, so it uses that direction's route.
        let egress = match self.session_egress(state, slot, error_dir, ctx) {
            Ok(egress) => egress,
            Err(EgressError::AwaitNeighbour(verdict)) => {
                request_neighbour_resolution(&mut state.on_link(), verdict);
                return verdict;
            }
            Err(EgressError::Drop(reason)) => return Verdict::Drop(reason),
        };
        if egress.zone != Some(state.sessions.hot(slot).ingress_zones[quoted_dir]) {
            return Verdict::Drop(DropReason::ZoneMismatch);
        }
        // The error may come from a router, whose address is not one of the session's.
        if requires_ipsec(&state.routes, ctx, egress.port) {
            return Verdict::Drop(DropReason::IpsecRequired);
        }
        if ctx.packet.ttl <= 1 {
            return Verdict::Drop(DropReason::TtlExpired);
        }
        if !state.sessions.translation(slot).can_forward_error(&ctx.packet, egress.mtu) {
            return Verdict::Drop(DropReason::TooBig);
        }
        if !state.tracker().police_packet(slot, error_dir, ctx) {
            return Verdict::Drop(DropReason::BandwidthLimit);
        }
        let nat_rewrite = state.nat.nat_rewrite_for_icmp_error(&state.sessions, slot, error_dir, ctx);
        let verdict = self.transmitter(state).forward_packet(
            frame,
            ctx,
            (slot, error_dir),
            &egress,
            nat_rewrite.as_ref(),
            None,
        );
        // Keep a session that uses source NAT, because an ICMP error must not end a NAT mapping: the remote
        // host may be about to listen (RFC 4787, REQ-12).
        let uses_snat = state
            .nat
            .nat_tuple(&state.sessions, slot)
            .is_some_and(|nat_tuple| nat_tuple.src != state.sessions.original_tuple(slot).src);
        if quoted_dir == Direction::Original && is_udp_unreachable_from_destination(ctx, error) && !uses_snat
        {
            self.unreachable_ports.record(state, slot);
        }
        verdict
    }
}

/// Returns true if the sender in `direction` can have sent sequence number `seq`, which an off-path
/// attacker would have to guess.
///
/// If that direction passes through another node, the check uses the acknowledgements and window of the
/// opposite direction. If the connection has just moved here from another node, it uses the last
/// unconfirmed segment.
fn is_plausible_quoted_seq(state: &ShardState, slot: SlotId, direction: Direction, seq: u32) -> bool {
    let directions = &state.sessions.cold_lines(slot).tracking_by_direction;
    let (own, other) = (&directions[direction], &directions[direction.opposite()]);
    let window = other.window_max.max(MAX_UNSCALED_WINDOW);
    let seq_in_range = |from: u32, to: u32| seq_le(from.wrapping_sub(window), seq) && seq_le(seq, to);
    let unverified_end =
        state.replication.unverified_segments(slot).and_then(|segments| segments.segment_end(direction));
    seq_in_range(own.seq_max, own.seq_max)
        || (other.ack_max != 0 && seq_in_range(other.ack_max, other.window_right_edge))
        || unverified_end.is_some_and(|end| seq_in_range(end, end))
}

/// Returns true if the destination host of a UDP packet itself reports port unreachable or, for IPv4,
/// protocol unreachable. Such an error about the original direction can end the session, unless that uses
/// source NAT (J9).
///
/// Only that host can know that nothing is listening, so the same error from a router is forwarded without
/// ending the session. TCP has its own close mechanism.
fn is_udp_unreachable_from_destination(ctx: &PacketContext, error: &IcmpError) -> bool {
    let is_unreachable =
        matches!((ctx.packet.is_v4, error.icmp_type, error.code), (true, 3, 2 | 3) | (false, 1, 4));
    is_unreachable
        && error.quoted_tuple.protocol == proto::UDP
        && ctx.packet.tuple.src == error.quoted_tuple.dst
}
