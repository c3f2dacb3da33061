//! The steps for a packet that has a session. The fast path forwards most such packets before they reach the engine.

use crate::drops::DropReason;
use crate::engine::alg::rewrite_ftp_server_address;
use crate::engine::egress::EgressError;
use crate::engine::packet_context::PacketContext;
use crate::engine::state::router::Arrival;
use crate::engine::state::track::TrackResult;
use crate::engine::{Forwarder, Frame, ShardState, Verdict, hot_flag};
use crate::packet::{L4, tcp_flags};
use crate::route::Egress;
use crate::session::record::local_flag;
use crate::session::{Direction, EndReason, tcp};
use crate::table::SlotId;
use crate::time::Now;

impl Forwarder {
    /// Processes a packet of an existing session (J1: both directions use the same session). Returns `Err` with
    /// the verdict if a step decides that this session does not forward the packet.
    #[inline]
    pub(super) fn process_session_packet<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frame: &mut F,
        ctx: &PacketContext,
        slot: SlotId,
        now: Now,
    ) -> Result<Verdict, Verdict> {
        let direction = Direction::from_is_reply(
            state.sessions.hot(slot).is_original_low_to_high() != ctx.is_low_to_high,
        );
        self.check_session_still_valid(state, frame, ctx, (slot, direction), now)?;
        let egress = self.find_usable_egress(state, frame, ctx, (slot, direction), now)?;
        let translation = state.sessions.translation(slot);
        self.transmitter(state).check_ttl_and_mtu(frame.data(), ctx, &egress, translation, now)?;
        let slot = self.session_of_segment(state, frame, ctx, (slot, direction), now)?;
        let idle_ms = now.wrapping_ms_u32().wrapping_sub(state.sessions.hot(slot).last_seen_ms);
        let track_result = self.track_and_police(state, frame, ctx, (slot, direction), now)?;
        let verdict = self.forward_in_session(state, frame, ctx, (slot, direction), &egress);
        if verdict == translation.verdict_if_forwarded(egress.port) {
            if track_result == TrackResult::NeedsAlg && direction == Direction::Reply && !egress.is_relay {
                rewrite_ftp_server_address(&state.sessions, &state.nat, frame.data_mut(), ctx, slot);
            }
            if state.sessions.fastpath_shard().is_enabled_on_both_ports(ctx.ingress_port, egress.port) {
                state.offloader().try_offload(slot, direction, ctx.ingress_port, idle_ms);
            }
        }
        state.ending().end_if_closed(slot);
        Ok(verdict)
    }

    /// Checks that the session may still forward a packet from this zone, under the current policy.
    #[inline(always)]
    fn check_session_still_valid<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frame: &mut F,
        ctx: &PacketContext,
        (slot, direction): (SlotId, Direction),
        now: Now,
    ) -> Result<(), Verdict> {
        if let Some(verdict) = self.follow_or_refuse_arrival(state, frame, ctx, (slot, direction), now) {
            return Err(verdict);
        }
        if state.sessions.hot(slot).flags & hot_flag::AWAITING_PEER_ACK != 0
            && let Some(verdict) = self.queue_behind_held_packet(state, frame, ctx)
        {
            return Err(verdict);
        }
        if state.evaluator().needs_reevaluation(slot) && !self.reevaluate_on_packet(state, slot) {
            return Err(Verdict::Drop(DropReason::PolicyRevoked));
        }
        if state.nat.is_nat_mismatch(&state.sessions, slot, direction, ctx) {
            return Err(Verdict::Drop(DropReason::NatMismatch));
        }
        Ok(())
    }

    /// Returns the packet's egress, if the session's zones and NAT mapping fit it.
    #[inline(always)]
    fn find_usable_egress<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frame: &mut F,
        ctx: &PacketContext,
        (slot, direction): (SlotId, Direction),
        now: Now,
    ) -> Result<Egress, Verdict> {
        let egress = self.session_egress(state, slot, direction, ctx).map_err(|error| {
            self.handle_session_without_egress(state, frame, ctx, (slot, direction), error, now)
        })?;
        if state.sessions.cold_lines(slot).has_local_flag(local_flag::WATCHED_FOR_STALL)
            && let Some(verdict) = self.end_if_stalled(state, frame, ctx, (slot, direction), now)
        {
            return Err(verdict);
        }
        // The flow needs a new session if replies to its NAT mapping would arrive on another interface or not at all.
        if direction == Direction::Original
            && !(self.nat_selector().is_nat_valid_on_egress(state.nat_view(), slot, egress.port)
                && state.nat.ensure_nat_mapping(
                    &mut state.sessions,
                    state.cluster_view.as_deref(),
                    slot,
                    state.clock,
                ))
        {
            state.ending().end_session(slot, EndReason::Denied);
            return Err(self.process_first_packet(state, frame, ctx, None, now));
        }
        if egress.zone != Some(state.sessions.hot(slot).ingress_zones[direction.opposite()]) {
            return Err(Verdict::Drop(DropReason::ZoneMismatch));
        }
        Ok(egress)
    }

    /// Updates the connection's state for a packet that fits it, and applies the bandwidth limit.
    #[inline(always)]
    fn track_and_police<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frame: &mut F,
        ctx: &PacketContext,
        (slot, direction): (SlotId, Direction),
        now: Now,
    ) -> Result<TrackResult, Verdict> {
        let previous_state = state.sessions.hot(slot).connection_state;
        let track_result = state.tracker().track_packet(slot, direction, ctx, now);
        match track_result {
            TrackResult::Accepted => {}
            TrackResult::NeedsAlg => state.parse_ftp_control(frame.data(), ctx, slot, direction, now),
            TrackResult::NewConnection => {
                return Err(self.process_first_packet(state, frame, ctx, Some(slot), now));
            }
            // The rest of the handshake may have passed through a peer, whose record is in flight.
            TrackResult::Refused(reason @ DropReason::TcpEarlyData)
                if !state.sessions.is_local_only(slot) =>
            {
                return Err(self.park_or_drop_segment(state, frame, ctx, reason, now));
            }
            TrackResult::Refused(reason) => return Err(Verdict::Drop(reason)),
        }
        state.reporter().report_state_change(slot, previous_state);
        if !state.tracker().police_counted_packet(slot, direction, ctx) {
            state.ending().end_if_closed(slot);
            return Err(Verdict::Drop(DropReason::BandwidthLimit));
        }
        Ok(track_result)
    }

    /// Moves the session if the packet has arrived on a new path that the routes allow. Returns a verdict if the session
    /// cannot forward a packet from there.
    #[inline(always)]
    fn follow_or_refuse_arrival<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frame: &mut F,
        ctx: &PacketContext,
        (slot, direction): (SlotId, Direction),
        now: Now,
    ) -> Option<Verdict> {
        if state.sessions.hot(slot).ingress_zones[direction] == ctx.zone
            && !ctx.is_prefix_translated
            && !state.router().is_reply_on_other_port(slot, direction, ctx)
        {
            return None;
        }
        match state.router().check_arrival(slot, direction, ctx, ctx.addressed(frame.data())) {
            Arrival::Expected => None,
            Arrival::Moves(path) => {
                state.path_follower().move_session(slot, path, direction, Some(ctx.zone));
                None
            }
            Arrival::PathLost => {
                let reason = DropReason::ZoneMismatch;
                Some(self.process_packet_without_path(state, frame, ctx, (slot, direction), reason, now))
            }
            Arrival::WrongZone => Some(Verdict::Drop(DropReason::ZoneMismatch)),
        }
    }

    fn handle_session_without_egress<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frame: &mut F,
        ctx: &PacketContext,
        (slot, direction): (SlotId, Direction),
        error: EgressError,
        now: Now,
    ) -> Verdict {
        match error {
            EgressError::Drop(reason @ (DropReason::UplinkLost | DropReason::ZoneMismatch)) => {
                self.process_packet_without_path(state, frame, ctx, (slot, direction), reason, now)
            }
            EgressError::Drop(reason @ DropReason::PolicyRevoked) => Verdict::Drop(reason),
            error => {
                let key = state.nat.route_key(&state.sessions, slot, direction, Some(ctx.ingress_port));
                self.transmitter(state).handle_egress_error(frame.data(), ctx, &key, error, now)
            }
        }
    }

    /// Returns the session that must track the packet. This is `slot`, unless a TCP segment belongs to a newer connection
    /// with the same ports. Returns `Err` with the verdict if that connection has no session here.
    #[inline(always)]
    fn session_of_segment<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frame: &F,
        ctx: &PacketContext,
        (mut slot, direction): (SlotId, Direction),
        now: Now,
    ) -> Result<SlotId, Verdict> {
        let L4::Tcp(segment) = &ctx.packet.l4_info else { return Ok(slot) };
        if segment.flags & tcp_flags::SYN != 0 {
            if let Some(syn) = state.observe_reconnection(slot, direction, ctx) {
                slot = self
                    .replace_lost_connection(state, slot, syn, ctx, now)
                    .ok_or(Verdict::Drop(DropReason::TcpNoSession))?;
            }
            if tcp::is_syn_ack_for_other_syn(
                &state.sessions.cold_lines(slot).tracking_by_direction,
                direction,
                segment,
            ) && self.try_park(state, frame, ctx, DropReason::TcpOutOfWindow, now)
            {
                // The segment answers a newer connection, whose session a peer has yet to replicate.
                return Err(Verdict::Consumed);
            }
        }
        if state.is_ahead_of_replacement(slot, direction, segment) {
            // If the old session forwarded this segment, the new one would never complete its handshake.
            return Err(self.park_or_drop_segment(state, frame, ctx, DropReason::TcpOutOfWindow, now));
        }
        Ok(slot)
    }

    /// Holds a segment until a peer's record arrives, or drops it if it cannot wait.
    fn park_or_drop_segment<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frame: &F,
        ctx: &PacketContext,
        reason: DropReason,
        now: Now,
    ) -> Verdict {
        if self.try_park(state, frame, ctx, reason, now) { Verdict::Consumed } else { Verdict::Drop(reason) }
    }
}
