//! Handles the first packet of a flow: acts on the decision of `new_flow`, and creates the session.

use crate::drops::DropReason;
use crate::engine::alg::PinholeMatch;
use crate::engine::egress::{EgressError, egress_for_route};
use crate::engine::forwarder::ipsec::new_flow_requires_ipsec;
use crate::engine::forwarder::logged_denials::DenialRecord;
use crate::engine::forwarder::nat::NatFlowParams;
use crate::engine::forwarder::new_flow::{FirstPacketEgress, PermittedFlow, Refusal};
use crate::engine::forwarder::park::may_reject_sessionless;
use crate::engine::limits::{LimitHit, LimitKind, NewFlow};
use crate::engine::nat::NatReservation;
use crate::engine::packet_context::{PacketContext, is_opening_packet};
use crate::engine::state::counters::{EngineCounters, ReversePathDrop};
use crate::engine::translation::Translation;
use crate::engine::{EngineEvent, Forwarder, Frame, RefusedFlow, ShardState, Verdict};
use crate::names::ZoneId;
use crate::packet::build::IcmpErrorKind;
use crate::packet::{L4, TcpHeaderFields};
use crate::route::{Egress, EgressId};
use crate::session::record::{ColdLines, SessionId, local_flag};
use crate::session::tcp::{ConnectionTracker, TrackingResult};
use crate::session::uplink::{SessionPath, SessionUplink};
use crate::session::{Direction, EndReason, State, tcp};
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
    path: SessionPath,
    /// The flow's NAT tuple, which must be either assigned to the session or cancelled.
    nat_reservation: Option<NatReservation>,
    /// The closed session whose tuple the flow reuses.
    replaced_session_slot: Option<SlotId>,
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
        let dnat_destination = state.evaluator().new_flow_dnat_destination(ctx, now);
        if (state.nat.may_be_unreplicated_nat_reply(&state.routes, ctx, dnat_destination.as_ref())
            || dnat_destination.is_none() && self.may_be_unreplicated_prefix_reply(state, ctx))
            && self.try_park(state, frame, ctx, DropReason::NatMismatch, now)
        {
            // The packet may be a reply to a flow that another node translated.
            return Verdict::Consumed;
        }
        let dnat_ctx = dnat_destination.map(|dnat_destination| ctx.with_dnat_tuple(dnat_destination.tuple));
        let ctx = dnat_ctx.as_ref().unwrap_or(ctx);
        if ctx.packet.l4_info == L4::LaterFragment {
            return self.handle_sessionless_fragment(state, frame, ctx, now);
        }
        match self.admit_flow(state, frame, ctx, replaced_slot, now) {
            Ok(flow) => self.create_session_and_forward(state, frame, ctx, flow, now),
            Err(verdict) => verdict,
        }
    }

    /// Drops a packet that starts no session, and answers or parks it as `refusal` requires. A denied packet is
    /// parked only if `may_park` is true.
    pub(super) fn refuse_first_packet<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frame: &F,
        ctx: &PacketContext,
        refusal: Refusal,
        may_park: bool,
        now: Now,
    ) -> Verdict {
        let reason: DropReason = refusal.drop_reason();
        if reason == DropReason::ReversePath {
            let (received, real, ingress_port) = (ctx.packet.tuple, ctx.tuple, ctx.ingress_port);
            state.counters.last_reverse_path_drop =
                Some(ReversePathDrop { at: now, received, real, ingress_port });
        }
        match refusal {
            Refusal::NatAddress => self.drop_unmatched_nat_packet(state, frame.data(), ctx, now),
            Refusal::CannotOpen(_) => self.handle_sessionless_packet(state, frame, ctx, reason, now),
            Refusal::Unroutable(_) => self.transmitter(state).handle_egress_error(
                frame.data(),
                ctx,
                &ctx.route_key(),
                EgressError::Drop(reason),
                now,
            ),
            Refusal::Denied(..) if may_park && self.try_park(state, frame, ctx, reason, now) => {
                Verdict::Consumed
            }
            Refusal::Denied(decision, target) => {
                self.report_denial(state, frame.data(), ctx, decision, target, now)
            }
            Refusal::Nat64(refusal) if self.decider().may_answer_refusal(state, ctx, refusal) => {
                self.transmitter(state).send_reset_or_unreachable(frame.data(), ctx, now);
                Verdict::Drop(reason)
            }
            Refusal::VirtualAddress | Refusal::Nat64(_) | Refusal::Silent(_) => Verdict::Drop(reason),
        }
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
        let addressed = ctx.addressed(frame.data());
        let permitted =
            self.decider().decide_new_flow(state, ctx, addressed, now, |_| {}).map_err(|refusal| {
                let may_park = replaced_session_slot.is_none();
                self.virtual_addresses
                    .answer_virtual_address_ping(&mut state.on_link(), frame, ctx, now)
                    .unwrap_or_else(|| self.refuse_first_packet(state, frame, ctx, refusal, may_park, now))
            })?;
        let nat_params = NatFlowParams::new(&permitted, replaced_session_slot);
        let PermittedFlow { route, hop, source_scope, decision, pinhole_match } = permitted;
        let (flow, data) = (NewFlow { from_zone: ctx.zone, tuple: ctx.tuple, decision }, frame.data());
        // The answer to a challenge is recognised only if its tuple has no session. An FTP data connection
        // needs no challenge, because its control connection has proved the address.
        if replaced_session_slot.is_none()
            && pinhole_match.is_none()
            && let Some(reason) = self.challenge_syn_if_flooded(state, data, ctx, &flow, now)
        {
            return Err(Verdict::Drop(reason));
        }
        let (egress_id, egress) = egress_for_route(&state.routes, route).map_err(|error| {
            self.transmitter(state).handle_egress_error(data, ctx, &ctx.route_key(), error, now)
        })?;
        self.transmitter(state).check_ttl_and_mtu(
            data,
            ctx,
            &egress,
            Translation::of_flow(&ctx.tuple),
            now,
        )?;
        state.admission().admit_session(&flow, replaced_session_slot).map_err(Verdict::Drop)?;
        let nat_reservation = self.reserve_nat_tuple(state, data, ctx, &flow, &nat_params, now)?;
        let nat_tuple = nat_reservation.as_ref().map(NatReservation::tuple);
        if new_flow_requires_ipsec(state, ctx, addressed, &hop, nat_tuple) {
            nat_reservation.iter().for_each(|reservation| state.nat.cancel_nat_reservation(reservation));
            return Err(Verdict::Drop(DropReason::IpsecRequired));
        }
        Ok(AdmittedFlow {
            to_zone: hop.zone,
            decision,
            pinhole_match,
            egress_id,
            egress,
            path: state.router().paths().initial_path(ctx, addressed, &hop, source_scope),
            nat_reservation,
            replaced_session_slot,
        })
    }

    /// Reserves the flow's NAT tuple, if it needs one. Tells the sender if no port is available (RFC 5508, REQ-8).
    #[inline(always)]
    fn reserve_nat_tuple(
        &mut self,
        state: &mut ShardState,
        data: &[u8],
        ctx: &PacketContext,
        flow: &NewFlow,
        params: &NatFlowParams,
        now: Now,
    ) -> Result<Option<NatReservation>, Verdict> {
        self.nat_selector().allocate_nat_tuple(&mut state.admission(), ctx, flow, params, now).map_err(
            |reason| {
                if reason == DropReason::NatPortsExhausted {
                    state.admission().report_limit_hit(LimitHit::new(
                        LimitKind::NatPortsExhausted,
                        flow,
                        0,
                        0,
                    ));
                    let kind = IcmpErrorKind::AdminProhibited;
                    self.transmitter(state).send_icmp_error(data, &ctx.packet, ctx.ingress_port, kind, now);
                }
                Verdict::Drop(reason)
            },
        )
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
            path,
            nat_reservation,
            replaced_session_slot,
        } = flow;
        // The search for a NAT port may have displaced the closed session.
        let replaced_id = replaced_session_slot.filter(|old| state.sessions.hot(*old).in_use()).map(|old| {
            let id = state.sessions.cold_lines(old).id();
            state.ending().end_session(old, EndReason::Superseded);
            id
        });
        let Some(slot) = create_session(state, ctx, to_zone, &decision, egress_id, now) else {
            nat_reservation
                .into_iter()
                .for_each(|reservation| state.nat.cancel_nat_reservation(&reservation));
            let flow: NewFlow = NewFlow { from_zone: ctx.zone, tuple: ctx.tuple, decision };
            let hit = state.limit_check().table_hit(&flow);
            return Verdict::Drop(state.admission().report_limit_hit(hit));
        };
        if let Some(reservation) = nat_reservation {
            state.nat.assign_nat_tuple(&mut state.sessions, slot, &reservation);
        }
        state.nat.protect_original_tuple(&mut state.sessions, slot);
        state.path_follower().store_path(slot, path, matches!(path.uplink, SessionUplink::Outbound { .. }));
        state.settings().assign_limit(slot, decision.limit);
        if pinhole_match.is_some_and(|pinhole_match| !state.ending().consume_pinhole(slot, &pinhole_match)) {
            return Verdict::Drop(DropReason::PolicyDefault);
        }
        self.rule_hits.count_decision(&decision, now);
        state.replication.log_new_session(
            &state.sessions,
            &mut state.counters.replication,
            slot,
            replaced_id,
            state.clock,
        );
        let cold = state.sessions.cold_mut(slot);
        cold.packets_by_direction[Direction::Original] = 1;
        cold.bytes_by_direction[Direction::Original] = u64::from(ctx.packet.ip_len());
        cold.ingress_ports_plus_1[Direction::Original] = ctx.ingress_port.0 + 1;
        state.report_session_created(slot, Some((ctx.ingress_port, frame.data())));
        // The gateway's node can tell a relayed packet's zone only from its session.
        let required_ack: SetupAck = if egress.is_relay { SetupAck::All } else { decision.setup_ack };
        if (required_ack != SetupAck::None || self.could_reply_open_session_on_peer(state, slot, egress.port))
            && let Some(verdict) = self.hold_first_packet(state, frame, ctx, slot, required_ack, now)
        {
            return verdict;
        }
        if !state.tracker().police_counted_packet(slot, Direction::Original, ctx) {
            return Verdict::Drop(DropReason::BandwidthLimit);
        }
        self.forward_in_session(state, frame, ctx, (slot, Direction::Original), &egress)
    }

    /// Counts the rule hit for a denied packet, and logs and answers the packet as configured.
    fn report_denial(
        &mut self,
        state: &mut ShardState,
        data: &[u8],
        ctx: &PacketContext,
        decision: PolicyDecision,
        target: FirstPacketEgress,
        now: Now,
    ) -> Verdict {
        let (FirstPacketEgress { to_zone, out_port }, reason) =
            (target, Refusal::Denied(decision, target).drop_reason());
        if decision.action == Action::Reject && (is_opening_packet(ctx) || may_reject_sessionless(state)) {
            self.transmitter(state).send_reset_or_unreachable(data, ctx, now);
            // J1: a mid-stream segment also resets its receiver.
            if !is_opening_packet(ctx) {
                _ = self.send_reset_to_receiver(state, ctx, now);
            }
        }
        self.rule_hits.count_decision(&decision, now);
        self.recent_drops.set_pending_policy_denial(ctx, to_zone, out_port, &decision, reason);
        let tuple_hash = || {
            let (key, is_low_to_high) = ctx.packet.tuple.key_and_forward_flag();
            // An operator who edits the rule expects a record of the new verdict.
            let verdict: u64 =
                u64::from(decision.rule.map_or(u32::MAX, |it| it.0)) << 8 | decision.action as u64;
            state.sessions.hash(&key) ^ crate::splitmix::finalize(verdict << 1 | u64::from(is_low_to_high))
        };
        if decision.should_log
            && let Some(record) = self.logged_denials.record(tuple_hash(), now)
        {
            let source_mac = state.sender_mac(ctx.ingress_port, data);
            state.reporter().push_session_event(EngineEvent::Refused(RefusedFlow {
                source_mac,
                refused_at: now,
                action: decision.action,
                tuple: ctx.packet.tuple,
                post_dnat_tuple: Some(ctx.tuple).filter(|real| *real != ctx.packet.tuple),
                zones: [ctx.zone, to_zone],
                ingress_and_egress_ports: [Some(ctx.ingress_port), Some(out_port)],
                rule: decision.rule,
                application: decision.application,
                ip_len: ctx.packet.ip_len(),
                is_repeat: record == DenialRecord::Repeat,
            }));
        }
        Verdict::Drop(reason)
    }
}

/// Creates a session, or returns `None` if the table is full. The caller must assign its NAT tuple, if it
/// has one, and then its limit.
pub(super) fn create_session(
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
        policy_revision: state.evaluator().policy_revision(),
        rule: decision.rule.unwrap_or_default(),
        application: decision.application,
        id_origin_node: state.config.node_id,
        id_incarnation: state.config.incarnation,
        id_counter: SessionId::counter_from_uptime_and_serial(now, serial),
        created_ms: now.0,
        ..ColdLines::default()
    };
    cold.set_local_flag(local_flag::TCP_UNCHECKED, decision.skips_tcp_checks);
    cold.set_local_flag(local_flag::SERVER_IS_PEER, state.is_connection_to_peer(&ctx.tuple));
    let session_state = match &ctx.packet.l4_info {
        L4::Tcp(segment) => init_tcp_tracking(&mut state.counters, &mut cold, segment, now),
        _ => State::OneWay,
    };
    let (stamp, generation) = (state.activation.stamp, state.routing.egress_generation);
    state.routing.usage.add_host(ctx.tuple.src);
    state.routing.usage.add_host(ctx.tuple.dst);
    state.routing.usage.add_egress(egress_id);
    let hot = state.sessions.init_slot(slot, ctx.is_low_to_high, session_state, cold);
    hot.ingress_zones = [ctx.zone, to_zone];
    hot.last_seen_ms = now.wrapping_ms_u32();
    hot.egress_ids = [egress_id.0, EgressId::UNRESOLVED.0];
    hot.egress_route_generation = generation;
    hot.policy_stamp = stamp;
    // A new slot is not logged, is replicated, and has no ALG.
    if decision.should_log {
        state.sessions.set_rule_logging_enabled(slot, true);
    }
    if !decision.is_replicated {
        state.settings().set_replicated(slot, false);
    }
    if decision.is_ftp_control {
        state.alg.set_ftp_control(
            &mut state.sessions,
            &state.nat,
            &state.routes,
            &mut state.counters.alg,
            slot,
            true,
        );
    }
    state.settings().set_service_timeout_class(slot, decision.timeout_class);
    state.settings().update_timeout_class(slot);
    Some(slot)
}

/// Initializes TCP tracking from the first segment, and returns the session state. The segment is a SYN,
/// unless the SYN check is off.
fn init_tcp_tracking(
    counters: &mut EngineCounters,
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
        counters.tcp_window_bounds_relearned += 1;
    }
    tcp::derive_state(
        cold.tracking_by_direction[0].tcp_tracking_flags,
        cold.tracking_by_direction[1].tcp_tracking_flags,
    )
}
