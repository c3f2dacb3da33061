//! The batch pipeline: parses and hashes all packets, prefetches their sessions, then processes the packets
//! one by one.

use super::node_traffic::tunnel_to_node_verdict;
use super::prefix_nat::reverse_prefix_translation;
use crate::addr::{SessionKey, Tuple};
use crate::drops::DropReason;
use crate::engine::alg::rewrite_ftp_server_address;
use crate::engine::egress::EgressError;
use crate::engine::packet_context::PacketContext;
use crate::engine::path::route_key;
use crate::engine::state::router::Arrival;
use crate::engine::state::track::TrackResult;
use crate::engine::{BATCH_MAX, Forwarder, Frame, ShardState, Verdict, hot_flag};
use crate::names::ZoneId;
use crate::packet::{self, L4, Packet, ParseOptions, tcp_flags};
use crate::route::{PortId, QUIC_GATEWAY_PORT, RouteKey, WIREGUARD_PORT};
use crate::session::record::local_flag;
use crate::session::{Direction, EndReason, tcp};
use crate::table::{HotLine, SlotId, shard_for_flow_hash};
use crate::time::Now;
use arrayvec::ArrayVec;
use tidegate_rules::FlowPrefixPositions;

impl Forwarder {
    /// Processes a batch of frames and fills `verdicts` with one verdict per frame, in order. Frames beyond
    /// [`BATCH_MAX`] are ignored. Frames are rewritten in place for transmission, whereas frames that must
    /// wait or go to another worker are not modified.
    pub fn process_batch<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frames: &mut [F],
        verdicts: &mut ArrayVec<Verdict, BATCH_MAX>,
        now: Now,
    ) {
        state.clock = now;
        state.sessions.expiry_mut().advance_clock(now);
        state.sessions.fastpath_mut().begin_batch(now.wrapping_ms_u32(), frames.len() < BATCH_MAX);
        verdicts.clear();
        if self.taps.is_some() {
            return self.process_batch_with_taps(state, frames, verdicts, now);
        }
        let mut contexts: ArrayVec<PacketContext, BATCH_MAX> = ArrayVec::new();
        let mut keys: ArrayVec<SessionKey, BATCH_MAX> = ArrayVec::new();
        let mut hashes: ArrayVec<u64, BATCH_MAX> = ArrayVec::new();
        for (batch_index, frame) in frames.iter_mut().take(BATCH_MAX).enumerate() {
            match self.classify_frame(state, frame, batch_index as u8, now) {
                Ok(ctx) => {
                    // Placeholder, overwritten below.
                    verdicts.push(Verdict::Consumed);
                    keys.push(ctx.key);
                    hashes.push(ctx.session_key_hash);
                    contexts.push(ctx);
                }
                Err(verdict) => {
                    let verdict = self.answer_if_for_virtual_address(state, frame, verdict, now);
                    verdicts.push(self.count_verdict(state, verdict));
                }
            }
        }
        let mut slots = [None; BATCH_MAX];
        state.sessions.lookup_batch(&keys, &hashes, &mut slots[..keys.len()]);
        state.sessions.prefetch_cold(&slots[..keys.len()]);
        state.nat.prefetch_nat_tuples(&state.sessions, &slots[..keys.len()]);
        slots.iter().flatten().for_each(|slot| state.ending().merge_fastpath_state(*slot));
        self.lookup_prefixes_for_new_flows(state, &mut contexts, &slots);
        let ids_allocated = state.session_ids_allocated;
        for (ctx, slot) in contexts.iter().zip(slots) {
            let i = usize::from(ctx.batch_index);
            let slot = self.revalidate_batch_lookup(state, ctx, slot, ids_allocated);
            let verdict = self.process_packet(state, &mut frames[i], ctx, slot, now);
            if let Verdict::Drop(reason) = verdict {
                self.recent_drops.record(ctx, reason, now);
            }
            verdicts[i] = self.count_verdict(state, verdict);
        }
    }

    /// Returns the final verdict for a frame that `classify_frame` did not assign to a flow. This is `verdict`,
    /// unless the frame would be dropped and is an ARP, neighbour discovery or ping message for a virtual
    /// address.
    #[inline]
    pub(in crate::engine) fn answer_if_for_virtual_address<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frame: &mut F,
        verdict: Verdict,
        now: Now,
    ) -> Verdict {
        let may_be_for_virtual_address = matches!(verdict, Verdict::Drop(_)) && self.has_virtual_addresses();
        if may_be_for_virtual_address {
            self.handle_on_link_control_message(state, frame, verdict, now)
        } else {
            verdict
        }
    }

    /// Looks up the policy prefixes for all new flows at once, so that these cache misses also overlap.
    fn lookup_prefixes_for_new_flows(
        &self,
        state: &ShardState,
        contexts: &mut [PacketContext],
        slots: &[Option<SlotId>],
    ) {
        let Some(policy) = &state.policy else { return };
        let is_new = |(_, slot): &(&mut PacketContext, &Option<SlotId>)| slot.is_none();
        let mut new_flows: ArrayVec<&mut PacketContext, BATCH_MAX> =
            contexts.iter_mut().zip(slots).filter(is_new).map(|(ctx, _)| ctx).collect();
        if new_flows.is_empty() {
            return;
        }
        let tuples: ArrayVec<Tuple, BATCH_MAX> = new_flows.iter().map(|ctx| ctx.tuple).collect();
        state.nat.prefetch_usual_ports(&tuples);
        let mut positions = [FlowPrefixPositions::default(); BATCH_MAX];
        policy.lookup_prefix_positions(&tuples, &mut positions[..tuples.len()]);
        for (ctx, position) in new_flows.iter_mut().zip(positions) {
            ctx.policy_prefix_position = Some(position);
        }
    }

    pub(in crate::engine) fn count_verdict(&mut self, state: &mut ShardState, verdict: Verdict) -> Verdict {
        match verdict {
            Verdict::Drop(reason) => state.counters.drops.increment(reason),
            Verdict::Handover(_) => state.counters.packets_passed_between_workers += 1,
            _ => {}
        }
        verdict
    }

    /// Parses a frame, reverses NAT and computes the session key. Returns `Err` with the verdict if the frame
    /// needs no further session lookup: it is invalid, belongs to another shard, is a fragment that must
    /// wait, or was already handled as multicast or VPN gateway traffic.
    pub(in crate::engine) fn classify_frame<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frame: &mut F,
        batch_index: u8,
        now: Now,
    ) -> Result<PacketContext, Verdict> {
        let ingress_port = frame.port();
        if matches!(ingress_port, QUIC_GATEWAY_PORT | WIREGUARD_PORT) {
            return Err(self.forward_from_gateway(state, frame, now));
        }
        let Some(info) = state.routes.port(ingress_port) else {
            return Err(Verdict::Drop(DropReason::NoZone));
        };
        let data = frame.data();
        if data.len() >= 6 && data[..6] != info.mac.0 && !self.accept_virtual_mac(frame, info.mac, now) {
            return Err(self.forward_multicast(state, frame, batch_index, now));
        }
        let data = frame.data();
        let options = ParseOptions { accepts_partial_checksums: info.accepts_partial_checksums };
        let mut packet: Packet = match packet::parse(data, options) {
            Ok(packet) => packet,
            Err(reason) => return Err(self.handle_unparsable_frame(state, data, ingress_port, reason, now)),
        };
        if packet.has_vlan {
            return Err(Verdict::Drop(DropReason::VlanTransit));
        }
        let Some(zone) = state.routes.host_zone(info, packet.tuple.src) else {
            return Err(Verdict::Drop(DropReason::NoZone));
        };
        if let Some(fragment) = packet.fragmentation.info() {
            packet.tuple = self.resolve_fragment_tuple(state, frame, &packet, &fragment, zone, now)?;
        }
        if let Some(verdict) = self.relay_to_active_node(state, frame, &packet, now) {
            return Err(verdict);
        }
        if let Some(verdict) = self.gateway_ingress_verdict(state, &packet, now) {
            return Err(verdict);
        }
        if matches!(packet.l4_info, L4::IcmpQuery { is_reply: true })
            && let Some(event) = self.virtual_addresses.probe_reply(frame.data(), &packet)
        {
            state.reporter().push_event(event);
            return Err(Verdict::Consumed);
        }
        self.packet_context(state, packet, ingress_port, zone, batch_index)
    }

    /// Reverses NAT and computes the session key. Returns `Err` with the verdict if the packet belongs to
    /// another shard, or cannot have a session.
    #[inline(always)]
    pub(super) fn packet_context(
        &self,
        state: &ShardState,
        mut packet: Packet,
        ingress_port: PortId,
        zone: ZoneId,
        batch_index: u8,
    ) -> Result<PacketContext, Verdict> {
        let is_prefix_translated = reverse_prefix_translation(state, &mut packet);
        let is_nat_undone = self.undo_nat_for_lookup(state, &mut packet)?;
        let tuple = match &packet.l4_info {
            L4::IcmpError(error) => error.quoted_tuple,
            L4::IcmpOther { .. } => return Err(Verdict::Drop(DropReason::IcmpErrorUnmatched)),
            _ => packet.tuple,
        };
        let (key, is_low_to_high) = tuple.key_and_forward_flag();
        let session_key_hash = state.sessions.hash(&key);
        let shard = shard_for_flow_hash(session_key_hash, state.config.shard_count);
        if shard != state.config.shard_index {
            return Err(Verdict::Handover(shard));
        }
        Ok(PacketContext {
            packet,
            tuple,
            key,
            is_low_to_high,
            session_key_hash,
            ingress_port,
            zone,
            policy_prefix_position: None,
            batch_index,
            is_nat_undone,
            is_prefix_translated,
        })
    }

    /// Revalidates a lookup from the start of the batch. An earlier packet in the batch may have freed or
    /// reused the slot, or created the session.
    #[inline]
    fn revalidate_batch_lookup(
        &self,
        state: &ShardState,
        ctx: &PacketContext,
        slot: Option<SlotId>,
        ids_allocated_before: u64,
    ) -> Option<SlotId> {
        match slot {
            Some(s) if state.sessions.hot(s).matches_key(&ctx.key) => Some(s),
            None if state.session_ids_allocated == ids_allocated_before => None,
            _ => state.sessions.find(&ctx.key, ctx.session_key_hash),
        }
    }

    pub(in crate::engine) fn process_packet<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frame: &mut F,
        ctx: &PacketContext,
        slot: Option<SlotId>,
        now: Now,
    ) -> Verdict {
        if state.is_policy_stale() {
            return Verdict::Drop(DropReason::PolicyStale);
        }
        let slot = match slot {
            Some(s) if state.sessions.is_expired(s, now) => {
                state.ending().expire_session(s);
                None
            }
            other => other,
        };
        if slot.is_none()
            && let Some(verdict) = tunnel_to_node_verdict(state, ctx, now)
        {
            return verdict;
        }
        if let L4::IcmpError(error) = ctx.packet.l4_info {
            return self.forward_icmp_error(state, frame, ctx, &error, slot, now);
        }
        match slot {
            Some(s) => self.process_session_packet(state, frame, ctx, s, now),
            None => self.process_first_packet(state, frame, ctx, None, now),
        }
    }

    /// Processes a packet of an existing session (J1: both directions use the same session).
    fn process_session_packet<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frame: &mut F,
        ctx: &PacketContext,
        mut slot: SlotId,
        now: Now,
    ) -> Verdict {
        let hot = state.sessions.hot(slot);
        let direction: Direction =
            Direction::from_is_reply(hot.is_original_low_to_high() != ctx.is_low_to_high);
        if hot.ingress_zones[direction] != ctx.zone
            || ctx.is_prefix_translated
            || state.router().is_reply_on_other_port(slot, direction, ctx)
        {
            match state.router().check_arrival(slot, direction, ctx, ctx.addressed(frame.data())) {
                Arrival::Expected => {}
                Arrival::Moves(path) => {
                    state.path_follower().move_session(slot, path, direction, Some(ctx.zone))
                }
                Arrival::PathLost => {
                    return self.process_packet_without_path(
                        state,
                        frame,
                        ctx,
                        (slot, direction),
                        DropReason::ZoneMismatch,
                        now,
                    );
                }
                Arrival::WrongZone => return Verdict::Drop(DropReason::ZoneMismatch),
            }
        }
        if state.sessions.hot(slot).flags & hot_flag::AWAITING_PEER_ACK != 0
            && let Some(verdict) = self.queue_behind_held_packet(state, frame, ctx)
        {
            return verdict;
        }
        if state.evaluator().needs_reevaluation(slot) && !self.reevaluate_on_packet(state, slot) {
            return Verdict::Drop(DropReason::PolicyRevoked);
        }
        if state.nat.is_nat_mismatch(&state.sessions, slot, direction, ctx) {
            return Verdict::Drop(DropReason::NatMismatch);
        }
        let egress = match self.session_egress(state, slot, direction, ctx) {
            Ok(egress) => egress,
            Err(EgressError::Drop(reason @ (DropReason::UplinkLost | DropReason::ZoneMismatch))) => {
                return self.process_packet_without_path(state, frame, ctx, (slot, direction), reason, now);
            }
            Err(EgressError::Drop(reason @ DropReason::PolicyRevoked)) => return Verdict::Drop(reason),
            Err(error) => {
                let real: Tuple = state.nat.tuple_with_real_addresses(&state.sessions, slot);
                let key: RouteKey = route_key(&real, direction, Some(ctx.ingress_port));
                return self.handle_egress_error(state, frame.data(), ctx, &key, error, now);
            }
        };
        if state.sessions.cold_lines(slot).has_local_flag(local_flag::WATCHED_FOR_STALL)
            && let Some(verdict) = self.end_if_stalled(state, frame, ctx, (slot, direction), now)
        {
            return verdict;
        }
        if direction == Direction::Original
            && !(self.is_nat_valid_on_egress(state, slot, egress.port)
                && state.nat.ensure_nat_mapping(
                    &mut state.sessions,
                    state.cluster_view.as_deref(),
                    slot,
                    state.clock,
                ))
        {
            // The session's NAT mapping is no longer usable: replies would arrive on another interface or not
            // at all. Start a new session.
            state.ending().end_session(slot, EndReason::Denied);
            return self.process_first_packet(state, frame, ctx, None, now);
        }
        if egress.zone != Some(state.sessions.hot(slot).ingress_zones[direction.opposite()]) {
            return Verdict::Drop(DropReason::ZoneMismatch);
        }
        if let Some(verdict) = self.reject_if_ttl_expired(state, frame.data(), ctx, now) {
            return verdict;
        }
        if self.exceeds_mtu(ctx, &egress) && ctx.packet.dont_fragment {
            return self.reject_packet_exceeding_mtu(state, frame.data(), ctx, &egress, now);
        }
        if let L4::Tcp(segment) = &ctx.packet.l4_info
            && segment.flags & tcp_flags::SYN != 0
            && let Some(syn) = state.observe_reconnection(slot, direction, ctx)
        {
            let Some(new_slot) = self.replace_lost_connection(state, slot, syn, ctx, now) else {
                return Verdict::Drop(DropReason::TcpNoSession);
            };
            slot = new_slot;
        }
        if let L4::Tcp(segment) = &ctx.packet.l4_info
            && segment.flags & tcp_flags::SYN != 0
            && tcp::is_syn_ack_for_other_syn(
                &state.sessions.cold_lines(slot).tracking_by_direction,
                direction,
                segment,
            )
            && self.try_park(state, frame, ctx, DropReason::TcpOutOfWindow, now)
        {
            // The segment answers a newer connection, whose session a peer has yet to replicate.
            return Verdict::Consumed;
        }
        if let L4::Tcp(segment) = &ctx.packet.l4_info
            && state.is_ahead_of_replacement(slot, direction, segment)
        {
            // If the old session forwarded this segment, the new one would never complete its handshake.
            let reason = DropReason::TcpOutOfWindow;
            return if self.try_park(state, frame, ctx, reason, now) {
                Verdict::Consumed
            } else {
                Verdict::Drop(reason)
            };
        }
        let HotLine { connection_state: previous_state, last_seen_ms, .. } = *state.sessions.hot(slot);
        let track_result = state.tracker().track_packet(slot, direction, ctx, now);
        match track_result {
            TrackResult::Accepted => {}
            TrackResult::NeedsAlg => state.parse_ftp_control(frame.data(), ctx, slot, direction, now),
            TrackResult::NewConnection => {
                return self.process_first_packet(state, frame, ctx, Some(slot), now);
            }
            // The rest of the handshake may have passed through a peer, whose record is in flight.
            TrackResult::Refused(reason @ DropReason::TcpEarlyData)
                if !state.sessions.is_local_only(slot) && self.try_park(state, frame, ctx, reason, now) =>
            {
                return Verdict::Consumed;
            }
            TrackResult::Refused(reason) => return Verdict::Drop(reason),
        }
        state.reporter().report_state_change(slot, previous_state);
        let nat_rewrite = state.nat.nat_rewrite(&state.sessions, slot, direction);
        let verdict =
            self.forward_packet(state, frame, ctx, (slot, direction), &egress, nat_rewrite.as_ref());
        if track_result == TrackResult::NeedsAlg
            && direction == Direction::Reply
            && !egress.is_relay
            && verdict == Verdict::Transmit(egress.port)
        {
            rewrite_ftp_server_address(&state.sessions, &state.nat, frame.data_mut(), ctx, slot);
        }
        if verdict == Verdict::Transmit(egress.port)
            && state.sessions.fastpath_shard().is_enabled_on_both_ports(ctx.ingress_port, egress.port)
        {
            state.offloader().try_offload(
                slot,
                direction,
                ctx.ingress_port,
                now.wrapping_ms_u32().wrapping_sub(last_seen_ms),
            );
        }
        state.ending().end_if_closed(slot);
        verdict
    }
}
