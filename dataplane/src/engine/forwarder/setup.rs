//! Handles the first packet of a flow: route lookup, policy evaluation and session creation.

use super::path_checks::{fails_reverse_path_check, is_reply_forbidden, new_flow_requires_ipsec};
use crate::addr::Addr;
use crate::drops::DropReason;
use crate::engine::alg::PinholeMatch;
use crate::engine::egress::{EgressError, egress_for_route};
use crate::engine::forwarder::nat::NatFlowParams;
use crate::engine::limits::{LimitHit, LimitKind, NewFlow};
use crate::engine::nat::NatReservation;
use crate::engine::packet_context::{PacketContext, is_opening_packet};
use crate::engine::{EngineEvent, Forwarder, Frame, RefusedFlow, ShardState, Verdict};
use crate::names::ZoneId;
use crate::packet::build::IcmpErrorKind;
use crate::packet::{Fragment, L4, TcpHeaderFields, tcp_flags};
use crate::route::{Egress, EgressId, PortId, RouteResolution, TUNNEL_PORT};
use crate::session::record::{ColdLines, SessionId};
use crate::session::replica::NatEndpoints;
use crate::session::tcp::{self, ConnectionTracker, TrackingResult};
use crate::session::uplink::SessionUplink;
use crate::session::{Direction, EndReason, State};
use crate::table::SlotId;
use crate::time::Now;
use tidegate_rules::{Action, PolicyDecision, SetupAck};

/// A new flow that has passed every check and may get a session.
struct AdmittedFlow {
    to_zone: ZoneId,
    decision: PolicyDecision,
    /// The ALG pinhole that admits the flow, if any.
    pinhole_match: Option<Box<PinholeMatch>>,
    egress_id: EgressId,
    egress: Egress,
    uplink: SessionUplink,
    /// The flow's NAT tuple, which must be either assigned to the session or cancelled.
    nat_reservation: Option<NatReservation>,
    /// The closed session whose tuple the flow reuses.
    replaced_session_slot: Option<SlotId>,
}

/// The zone and interface through which a first packet would leave.
#[derive(Clone, Copy)]
pub(in crate::engine) struct FirstPacketEgress {
    pub(in crate::engine) to_zone: ZoneId,
    pub(in crate::engine) out_port: PortId,
}

impl Forwarder {
    /// Handles a packet that matches no session, and creates one if the policy permits (J1). `replaced_slot`
    /// is a closed session whose tuple a new SYN reuses (J6). That session ends only when the new one is
    /// created.
    pub(in crate::engine) fn process_first_packet<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frame: &mut F,
        ctx: &PacketContext,
        replaced_slot: Option<SlotId>,
        now: Now,
    ) -> Verdict {
        if self.accept_challenge_response(state, ctx, now) {
            return Verdict::Consumed;
        }
        let dnat_destination = state.new_flow_dnat_destination(ctx, now);
        if (state.nat.may_be_unreplicated_nat_reply(&state.routes, ctx, dnat_destination.as_ref())
            || self.may_be_unreplicated_prefix_reply(state, ctx))
            && self.try_park(state, frame, ctx, DropReason::NatMismatch, now)
        {
            // The packet may be a reply to a flow that another node translated.
            return Verdict::Consumed;
        }
        let dnat_ctx = dnat_destination.map(|dnat_destination| ctx.with_dnat_tuple(dnat_destination.tuple));
        let ctx = dnat_ctx.as_ref().unwrap_or(ctx);
        if let Some(verdict) = self.pre_policy_verdict(state, frame, ctx, now) {
            return verdict;
        }
        match self.admit_flow(state, frame, ctx, replaced_slot, now) {
            Ok(flow) => self.create_session_and_forward(state, frame, ctx, flow, now),
            Err(verdict) => verdict,
        }
    }

    /// Handles the packets without a session that never reach the policy: later fragments, packets for the
    /// node's own, virtual or NAT addresses, packets that cannot open a flow, and packets that fail the
    /// reverse-path check. Returns `None` for any other.
    #[inline]
    fn pre_policy_verdict<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frame: &mut F,
        ctx: &PacketContext,
        now: Now,
    ) -> Option<Verdict> {
        if ctx.packet.l4_info == L4::LaterFragment {
            return Some(self.handle_sessionless_fragment(state, frame, ctx, now));
        }
        let virtual_address_verdict = self.handle_virtual_address_flow(state, frame, ctx, now);
        if ctx.is_nat_undone || state.nat.is_snat_address(&state.routes, ctx.tuple.dst) {
            // The packet is for a public NAT address but has no session: it is a ping of that address, a late
            // reply, or unsolicited. There is no inside host to route it to.
            let is_reply = |verdict: &Verdict| matches!(verdict, Verdict::Transmit(_));
            return Some(
                virtual_address_verdict
                    .filter(is_reply)
                    .unwrap_or_else(|| self.drop_unmatched_nat_packet(state, frame.data(), ctx, now)),
            );
        }
        if let Some(verdict) = virtual_address_verdict {
            return Some(verdict);
        }
        if let Some(reason) = self.first_packet_drop_reason(state, ctx) {
            return Some(self.handle_sessionless_packet(state, frame, ctx, reason, now));
        }
        if state.routes.is_local_address(ctx.tuple.dst) {
            return Some(Verdict::Drop(DropReason::ForThisNode));
        }
        fails_reverse_path_check(state, frame.data(), ctx).then_some(Verdict::Drop(DropReason::ReversePath))
    }

    /// Routes a new flow, checks it against the policy, the TTL, the MTU and the session limits, and reserves
    /// its NAT tuple. Returns `Err` with the packet's verdict if no session is to be created.
    #[inline]
    fn admit_flow<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frame: &mut F,
        ctx: &PacketContext,
        replaced_session_slot: Option<SlotId>,
        now: Now,
    ) -> Result<AdmittedFlow, Verdict> {
        let route: RouteResolution = Self::route_first_packet(state, ctx, now);
        let (route_port, next_hop): (PortId, Addr) = match route {
            RouteResolution::Routed { port, next_hop, .. } => (port, next_hop),
            RouteResolution::Drop(reason) => {
                let error: EgressError = EgressError::Drop(reason);
                return Err(self.handle_egress_error(state, frame.data(), ctx, &ctx.route_key(), error, now));
            }
        };
        // Resolve a missing neighbour only after the policy has permitted the flow.
        let egress_result: Result<(EgressId, Egress), EgressError> = egress_for_route(&state.routes, route);
        let (to_zone, out_port): (Option<ZoneId>, PortId) = match &egress_result {
            Ok((_, egress)) => (egress.zone, egress.port),
            Err(_) => (state.routes.host_zone_by_port_id(route_port, ctx.tuple.dst), route_port),
        };
        let Some(to_zone) = to_zone else { return Err(Verdict::Drop(DropReason::NoZone)) };
        let (decision, pinhole_match) = self.evaluate_first_packet(
            state,
            frame,
            ctx,
            FirstPacketEgress { to_zone, out_port },
            replaced_session_slot.is_none(),
            now,
        )?;
        if is_reply_forbidden(state, frame.data(), ctx, route_port) {
            return Err(Verdict::Drop(DropReason::ReversePath));
        }
        let flow: NewFlow = NewFlow { from_zone: ctx.zone, tuple: ctx.tuple, decision };
        // The answer to a challenge is recognised only if its tuple has no session. An FTP data connection
        // needs no challenge, because its control connection has proved the address.
        if replaced_session_slot.is_none()
            && pinhole_match.is_none()
            && let Some(reason) = self.challenge_syn_if_flooded(state, frame.data(), ctx, &flow, now)
        {
            return Err(Verdict::Drop(reason));
        }
        let (egress_id, egress) = match egress_result {
            Ok(resolved) => resolved,
            Err(error) => {
                return Err(self.handle_egress_error(state, frame.data(), ctx, &ctx.route_key(), error, now));
            }
        };
        if let Some(verdict) = self.reject_if_ttl_expired(state, frame.data(), ctx, now) {
            return Err(verdict);
        }
        if self.exceeds_mtu(ctx, &egress) && ctx.packet.dont_fragment {
            return Err(self.reject_packet_exceeding_mtu(state, frame.data(), ctx, &egress, now));
        }
        state.admit_session(&flow, replaced_session_slot).map_err(Verdict::Drop)?;
        let alg_source = pinhole_match.as_ref().and_then(|pinhole_match| pinhole_match.active_ftp_source());
        let nat_params = NatFlowParams {
            to_zone,
            out_port: route_port,
            next_hop,
            alg_source,
            replaced_slot: replaced_session_slot,
        };
        let nat_reservation = match self.allocate_nat_tuple(state, ctx, &flow, &nat_params, now) {
            Ok(reservation) => reservation,
            Err(reason) => {
                if reason == DropReason::NatPortsExhausted {
                    state.report_limit_hit(LimitHit::new(LimitKind::NatPortsExhausted, &flow, 0, 0));
                    // Tell the sender that no NAT port is available (RFC 5508, REQ-8).
                    self.send_icmp_error(
                        state,
                        frame.data(),
                        &ctx.packet,
                        ctx.ingress_port,
                        IcmpErrorKind::AdminProhibited,
                        now,
                    );
                }
                return Err(Verdict::Drop(reason));
            }
        };
        let nat_tuple = nat_reservation.as_ref().map(NatReservation::tuple);
        if new_flow_requires_ipsec(state, frame.data(), ctx, (to_zone, route_port), nat_tuple) {
            nat_reservation.iter().for_each(|reservation| state.nat.cancel_nat_reservation(reservation));
            return Err(Verdict::Drop(DropReason::IpsecRequired));
        }
        Ok(AdmittedFlow {
            to_zone,
            decision,
            pinhole_match,
            egress_id,
            egress,
            uplink: Self::uplink_for_new_session(state, frame.data(), ctx, route_port, next_hop),
            nat_reservation,
            replaced_session_slot,
        })
    }

    /// Creates and logs the session of an admitted flow. Then forwards the first packet, or holds it until
    /// peers acknowledge the session.
    #[inline]
    fn create_session_and_forward<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frame: &mut F,
        ctx: &PacketContext,
        flow: AdmittedFlow,
        now: Now,
    ) -> Verdict {
        let AdmittedFlow {
            to_zone,
            decision,
            pinhole_match,
            egress_id,
            egress,
            uplink,
            nat_reservation,
            replaced_session_slot,
        } = flow;
        let replaced_id = replaced_session_slot.map(|old| {
            let id = state.sessions.cold_lines(old).id();
            state.end_session(old, EndReason::Superseded);
            id
        });
        let Some(slot) = self.create_session(state, ctx, to_zone, &decision, egress_id, now) else {
            nat_reservation
                .into_iter()
                .for_each(|reservation| state.nat.cancel_nat_reservation(&reservation));
            let flow: NewFlow = NewFlow { from_zone: ctx.zone, tuple: ctx.tuple, decision };
            return Verdict::Drop(state.report_limit_hit(state.table_hit(&flow)));
        };
        if let Some(reservation) = nat_reservation {
            state.nat.assign_nat_tuple(&mut state.sessions, slot, &reservation);
        }
        if uplink != SessionUplink::Unpinned {
            state.pin_session(slot, uplink, matches!(uplink, SessionUplink::Outbound { .. }));
        }
        state.assign_limit(slot, decision.limit);
        if pinhole_match.is_some_and(|pinhole_match| !state.consume_pinhole(slot, &pinhole_match)) {
            return Verdict::Drop(DropReason::PolicyDefault);
        }
        self.count_rule_hit(&decision, now);
        state.replication.log_new_session(
            &state.sessions,
            &mut state.counters.replication,
            slot,
            replaced_id,
            state.clock,
        );
        // The gateway's node can tell a relayed packet's zone only from its session.
        let required_ack: SetupAck = if egress.is_relay { SetupAck::All } else { decision.setup_ack };
        if required_ack != SetupAck::None
            && let Some(verdict) = self.hold_first_packet(state, frame, ctx, slot, required_ack, now)
        {
            return verdict;
        }
        let cold = state.sessions.cold_mut(slot);
        cold.packets_by_direction[Direction::Original] = 1;
        cold.bytes_by_direction[Direction::Original] = u64::from(ctx.packet.ip_len());
        cold.ingress_ports_plus_1[Direction::Original] = ctx.ingress_port.0 + 1;
        state.report_session_created(slot);
        let nat_rewrite = state.nat.nat_rewrite(&state.sessions, slot, Direction::Original);
        self.forward_packet(state, frame, ctx, (slot, Direction::Original), &egress, nat_rewrite.as_ref())
    }

    /// Returns the drop reason if the packet cannot create a session, whatever the rules permit.
    pub(in crate::engine) fn first_packet_drop_reason(
        &self,
        state: &ShardState,
        ctx: &PacketContext,
    ) -> Option<DropReason> {
        let Some(policy) = &state.policy else { return Some(DropReason::NoPolicy) };
        match &ctx.packet.l4_info {
            // The checksum of a fragmented segment cannot be verified here, so it must not create a session.
            L4::Tcp(_) if ctx.packet.fragmentation != Fragment::Unfragmented => {
                Some(DropReason::TcpNoSession)
            }
            L4::Tcp(segment) => {
                let syn =
                    segment.flags & (tcp_flags::SYN | tcp_flags::ACK | tcp_flags::RST) == tcp_flags::SYN;
                let reset = segment.flags & tcp_flags::RST != 0;
                let tcp = policy.tcp();
                let syn_check =
                    if ctx.ingress_port == TUNNEL_PORT { tcp.syn_check_in_tunnel } else { tcp.syn_check };
                let mid_stream = !syn_check && segment.flags & tcp_flags::ACK != 0 && !reset;
                if !syn && !mid_stream {
                    return Some(DropReason::TcpNoSession);
                }
                let has_early_data = policy.tcp().strict_syn_check && segment.payload_len > 0;
                has_early_data.then_some(DropReason::TcpEarlyData)
            }
            L4::IcmpQuery { is_reply: true } => Some(DropReason::IcmpReplyUnmatched),
            _ => None,
        }
    }

    /// Evaluates the policy for a first packet. If an ALG pinhole matches, returns the parent session's
    /// decision and the pinhole instead (J12). On refusal, counts the rule hit, logs and answers the packet
    /// as configured, and returns `Err` with the verdict. If `may_park` is true, a possible early packet is
    /// parked instead of refused.
    pub(in crate::engine) fn evaluate_first_packet<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frame: &F,
        ctx: &PacketContext,
        target: FirstPacketEgress,
        may_park: bool,
        now: Now,
    ) -> Result<(PolicyDecision, Option<Box<PinholeMatch>>), Verdict> {
        let FirstPacketEgress { to_zone, out_port }: FirstPacketEgress = target;
        if let Some(pinhole_match) = state.find_pinhole(ctx, to_zone, now) {
            return Ok((pinhole_match.decision, Some(pinhole_match)));
        }
        let Some(policy) = &state.policy else { return Err(Verdict::Drop(DropReason::NoPolicy)) };
        if self.is_policy_behind {
            return Err(Verdict::Drop(DropReason::PolicyBehind));
        }
        let decision = match ctx.policy_prefix_position {
            Some(position) => policy.evaluate_with_prefix_position(
                ctx.zone,
                to_zone,
                &ctx.tuple,
                ctx.is_dnat_or_prefix_translated(),
                position,
            ),
            None => policy.evaluate_with_dnat_flag(
                ctx.zone,
                to_zone,
                &ctx.tuple,
                ctx.is_dnat_or_prefix_translated(),
            ),
        };
        let reason = match decision.action {
            Action::Permit => return Ok((decision, None)),
            _ if decision.is_address_blocked => DropReason::Blocked,
            Action::Deny if decision.rule.is_none() => DropReason::PolicyDefault,
            Action::Deny => DropReason::PolicyDeny,
            Action::Reject => DropReason::PolicyReject,
        };
        if may_park && self.try_park(state, frame, ctx, reason, now) {
            return Err(Verdict::Consumed);
        }
        if decision.action == Action::Reject && (is_opening_packet(ctx) || self.may_reject_sessionless(state))
        {
            self.reject_first_packet(state, frame.data(), ctx, now);
        }
        self.count_rule_hit(&decision, now);
        self.recent_drops.set_pending_policy_denial(ctx, to_zone, out_port, &decision, reason);
        if decision.should_log {
            state.push_session_event(EngineEvent::Refused(RefusedFlow {
                refused_at: now,
                action: decision.action,
                tuple: ctx.packet.tuple,
                post_dnat_tuple: NatEndpoints::from_tuple(&ctx.tuple).filter(|_| ctx.has_dnat_tuple()),
                zones: [ctx.zone, to_zone],
                ingress_and_egress_ports: [Some(ctx.ingress_port), Some(out_port)],
                rule: decision.rule,
                application: decision.application,
                ip_len: ctx.packet.ip_len(),
            }));
        }
        Err(Verdict::Drop(reason))
    }

    /// Creates a session, or returns `None` if the table is full. The caller must assign its NAT tuple, if it
    /// has one, and then its limit.
    pub(in crate::engine) fn create_session(
        &mut self,
        state: &mut ShardState,
        ctx: &PacketContext,
        to_zone: ZoneId,
        decision: &PolicyDecision,
        egress_id: EgressId,
        now: Now,
    ) -> Option<SlotId> {
        let slot = state.sessions.insert(&ctx.key, ctx.session_key_hash).ok()?;
        let serial = state.session_ids_allocated * u64::from(state.config.shard_count)
            + u64::from(state.config.shard_index);
        state.session_ids_allocated += 1;
        state.counters.sessions_created += 1;
        let mut cold = ColdLines {
            policy_revision: state.policy_revision(),
            rule: decision.rule.unwrap_or_default(),
            application: decision.application,
            id_origin_node: state.config.node_id,
            id_incarnation: state.config.incarnation,
            id_counter: SessionId::counter_from_uptime_and_serial(now, serial),
            created_ms: now.0,
            ..ColdLines::default()
        };
        let session_state = match &ctx.packet.l4_info {
            L4::Tcp(segment) => self.init_tcp_tracking(state, &mut cold, segment, now),
            _ => State::OneWay,
        };
        let (stamp, generation) = (state.policy_stamp, state.routes.generation());
        let hot = state.sessions.init_slot(slot, ctx.is_low_to_high, cold);
        hot.connection_state = session_state as u8;
        hot.ingress_zones = [ctx.zone, to_zone];
        hot.last_seen_ms = now.wrapping_ms_u32();
        hot.egress_ids = [egress_id.0, EgressId::UNRESOLVED.0];
        hot.egress_route_generation = generation;
        hot.policy_stamp = stamp;
        state.set_rule_logging_enabled(slot, decision.should_log);
        state.set_replicated(slot, decision.is_replicated);
        state.alg.set_ftp_control(
            &mut state.sessions,
            &state.nat,
            &state.routes,
            &mut state.counters.alg,
            slot,
            decision.is_ftp_control,
        );
        state.set_service_timeout_class(slot, decision.timeout_class);
        state.update_timeout_class(slot);
        Some(slot)
    }

    /// Initializes TCP tracking from the first segment, and returns the session state. The segment is a SYN
    /// or, if the SYN check is off, any ACK without RST. The check is `tcp.syn_check_in_tunnel` for packets
    /// from a tunnel, and `tcp.syn_check` otherwise.
    fn init_tcp_tracking(
        &mut self,
        state: &mut ShardState,
        cold: &mut ColdLines,
        segment: &TcpHeaderFields,
        now: Now,
    ) -> State {
        let (directions, last_seen_locally_ms) =
            (&mut cold.tracking_by_direction, &mut cold.tcp_last_seen_locally_ms);
        let mut tracker = ConnectionTracker {
            directions,
            last_seen_locally_ms,
            unverified_segments: None,
            resumed_local_seq_tracking: false,
        };
        if tracker.observe_segment(Direction::Original, segment, now.wrapping_ms_u32(), false)
            == TrackingResult::Learned
        {
            state.counters.tcp_window_bounds_relearned += 1;
        }
        tcp::derive_state(
            cold.tracking_by_direction[0].tcp_tracking_flags,
            cold.tracking_by_direction[1].tcp_tracking_flags,
        )
    }
}
