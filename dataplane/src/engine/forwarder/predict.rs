//! Tells `explain` what the engine would do with a packet. It runs the decisions of the packet path, and changes
//! nothing.

use super::ipsec::new_flow_requires_ipsec;
use super::nat::NatFlowParams;
use super::new_flow::{PermittedFlow, Refusal};
use super::node_traffic::tunnel_to_node_verdict;
use super::prefix_nat::{first_packet_tuple, reverse_prefix_translation};
use super::process::packet_context;
use crate::addr::{Addr, Tuple, proto};
use crate::drops::DropReason;
use crate::engine::flow_steps::{FlowOutcome, FlowPrediction, FlowQuery, FlowStep, UplinkRole};
use crate::engine::packet_context::{PacketContext, is_opening_packet};
use crate::engine::path::{PathRule, SessionRoute, UPLINK_LOST};
use crate::engine::state::router::Arrival;
use crate::engine::{Forwarder, LimitKind, NewFlow, ShardState, Verdict};
use crate::names::ZoneId;
use crate::packet::{Fragment, L4, Packet, TcpHeaderFields, tcp_flags};
use crate::route::{PortId, RouteKey, RouteResolution};
use crate::session::record::local_flag;
use crate::session::uplink::SessionUplink;
use crate::session::{Direction, State};
use crate::table::SlotId;
use crate::time::Now;
use tidegate_rules::Action;

impl Forwarder {
    /// Returns the decisions for a packet, or `None` if another shard would handle it.
    pub fn predict_flow(&self, state: &ShardState, query: &FlowQuery, now: Now) -> Option<FlowPrediction> {
        let without_steps = |outcome: FlowOutcome| Some(FlowPrediction { steps: Vec::new(), outcome });
        let Some(zone) = state.routes.host_zone_by_port_id(query.ingress, query.tuple.src) else {
            return without_steps(FlowOutcome::Dropped(DropReason::NoZone));
        };
        let packet: Packet = opening_packet(query.tuple);
        match self.gateway_ingress_verdict(state, &packet, now) {
            Some(Verdict::Drop(reason @ DropReason::Blocked)) => {
                return without_steps(FlowOutcome::Dropped(reason));
            }
            Some(_) => return without_steps(FlowOutcome::VpnGateway),
            None => {}
        }
        let (ctx, session) = if query.is_source_port_assumed {
            (context_without_session(state, packet, query.ingress, zone), None)
        } else {
            let ctx: PacketContext = packet_context(state, packet, query.ingress, zone, 0).ok()?;
            let session = continued_session(state, &ctx, now);
            (ctx, session)
        };
        let mut predictor =
            Predictor { forwarder: self, state, received: query.tuple, now, steps: Vec::new() };
        let outcome = match session {
            _ if state.is_policy_stale() => Err(DropReason::PolicyStale),
            Some((slot, direction)) => predictor.session_packet(&ctx, slot, direction),
            None => predictor.first_packet(&ctx),
        };
        Some(FlowPrediction { steps: predictor.steps, outcome: outcome.unwrap_or_else(FlowOutcome::Dropped) })
    }
}

struct Predictor<'a> {
    forwarder: &'a Forwarder,
    state: &'a ShardState,
    /// The packet's tuple before any translation.
    received: Tuple,
    now: Now,
    steps: Vec<FlowStep>,
}

impl Predictor<'_> {
    fn first_packet(&mut self, ctx: &PacketContext) -> Result<FlowOutcome, DropReason> {
        let Predictor { forwarder, state, received, now, .. } = *self;
        if tunnel_to_node_verdict(state, ctx, now).is_some() {
            return Ok(FlowOutcome::ThisNode);
        }
        let ctx = &ctx.with_dnat_tuple(
            state.evaluator().new_flow_dnat_destination(ctx, now).map_or(ctx.tuple, |real| real.tuple),
        );
        self.add_translation(ctx.tuple);
        let permitted: PermittedFlow =
            match forwarder
                .decider()
                .decide_new_flow(state, ctx, received.dst, now, |step| self.steps.push(step))
            {
                Ok(permitted) => permitted,
                Err(_)
                    if forwarder.virtual_addresses.is_virtual_address_ping(state.policy.as_deref(), ctx) =>
                {
                    return Ok(FlowOutcome::AnsweredPing);
                }
                Err(refusal) => {
                    match refusal {
                        Refusal::Denied(decision, _) => self.steps.push(FlowStep::Rule(decision)),
                        Refusal::Nat64(reason) => self.steps.push(FlowStep::Nat64Refused(reason)),
                        _ => {}
                    }
                    return Err(refusal.drop_reason());
                }
            };
        self.add_initial_uplink(ctx, &permitted);
        self.add_neighbour(permitted.route)?;
        let flow = NewFlow { from_zone: ctx.zone, tuple: ctx.tuple, decision: permitted.decision };
        let nat = forwarder.nat_selector().predict_nat_source(
            &state.limit_check(),
            ctx,
            &flow,
            &NatFlowParams::new(&permitted, None),
            now,
        );
        let hits =
            [state.limit_check().predict_session_limit_hit(&flow, now), nat.ok().and_then(|(_, hit)| hit)];
        // A limit that refuses the flow takes precedence over one that challenges or only logs it.
        let hit =
            hits.into_iter().flatten().min_by_key(|hit| (hit.is_log_only, hit.kind == LimitKind::SynFlood));
        self.steps.push(FlowStep::Limit(hit));
        if let Some(hit) = hit.filter(|hit| !hit.is_log_only && hit.kind != LimitKind::SynFlood) {
            return Err(hit.kind.drop_reason());
        }
        let sent: Tuple = nat?.0.map_or_else(
            || first_packet_tuple(&state.nat, ctx, permitted.hop.zone),
            |src| Tuple { src, ..ctx.tuple },
        );
        if new_flow_requires_ipsec(state, ctx, received.dst, &permitted.hop, Some(sent)) {
            return Err(DropReason::IpsecRequired);
        }
        Ok(self.forwarded_from(sent.src))
    }

    fn session_packet(
        &mut self,
        ctx: &PacketContext,
        slot: SlotId,
        direction: Direction,
    ) -> Result<FlowOutcome, DropReason> {
        let state: &ShardState = self.state;
        self.steps.push(FlowStep::ExistingSession);
        let mut zones: [ZoneId; 2] = state.sessions.hot(slot).ingress_zones;
        match state.router().check_arrival(slot, direction, ctx, self.received.dst) {
            Arrival::Expected => {}
            Arrival::Moves(_) => zones[direction] = ctx.zone,
            Arrival::PathLost | Arrival::WrongZone => return Err(DropReason::ZoneMismatch),
        }
        if state.nat.is_nat_mismatch(&state.sessions, slot, direction, ctx) {
            return Err(DropReason::NatMismatch);
        }
        let sent: Tuple = state.nat.sent_tuple(&state.sessions, slot, direction);
        self.add_translation(Tuple { src: self.received.src, src_port: self.received.src_port, ..sent });
        let route: SessionRoute = state.router().session_route(slot, direction, Some(ctx.ingress_port));
        let outgoing = Direction::from_is_reply(matches!(route.path.uplink, SessionUplink::Inbound { .. }));
        self.steps.push(FlowStep::Path(match route.resolution {
            RouteResolution::Routed { .. } if direction != outgoing && route.rule == PathRule::Unchanged => {
                state.router().current_route(slot, outgoing).rule
            }
            _ => route.rule,
        }));
        match route.resolution {
            RouteResolution::Routed { port, next_hop, .. } => {
                self.steps.push(FlowStep::Route { port, next_hop })
            }
            RouteResolution::Drop(reason) => return Err(reason),
        }
        zones[direction.opposite()] = route.new_zone.unwrap_or(zones[direction.opposite()]);
        let decision = state
            .evaluator()
            .policy_input_in_zones(slot, zones)
            .evaluate(state.policy().ok_or(DropReason::NoPolicy)?);
        self.steps.extend([FlowStep::Zones(zones), FlowStep::Rule(decision)]);
        match route.path.uplink {
            SessionUplink::Unpinned => {}
            SessionUplink::Outbound { .. } => self.add_uplink(
                state.router().current_route(slot, Direction::Original).resolution,
                UplinkRole::Requests,
            ),
            SessionUplink::Inbound { .. } => {
                let replies: SessionRoute = state.router().current_route(slot, Direction::Reply);
                if replies.resolution == UPLINK_LOST && zones == state.sessions.hot(slot).ingress_zones {
                    return Err(DropReason::UplinkLost);
                }
                let server_port: Option<PortId> = state.sessions.ingress_ports(slot)[Direction::Reply];
                self.add_reply_uplink(
                    &replies,
                    &state.nat.policy_tuple(&state.sessions, slot),
                    &state.nat.route_key(&state.sessions, slot, Direction::Reply, server_port),
                );
            }
        }
        self.add_neighbour(route.resolution)?;
        Ok(self.forwarded_from(sent.src))
    }

    fn add_translation(&mut self, real: Tuple) {
        self.steps.extend((real != self.received).then_some(FlowStep::Translation(real)));
    }

    fn add_initial_uplink(&mut self, ctx: &PacketContext, flow: &PermittedFlow) {
        let (paths, hop) = (self.state.router().paths(), &flow.hop);
        match paths.initial_path(ctx, self.received.dst, hop, flow.source_scope).uplink {
            SessionUplink::Unpinned => {}
            SessionUplink::Outbound { .. } => self.add_uplink(flow.route, UplinkRole::Requests),
            SessionUplink::Inbound { .. } => self.add_reply_uplink(
                &paths.route_first_reply(ctx, self.received.dst, hop, flow.source_scope),
                &ctx.tuple,
                &ctx.reply_route_key(Some(hop.port)),
            ),
        }
    }

    fn add_reply_uplink(&mut self, route: &SessionRoute, real: &Tuple, key: &RouteKey) {
        match route.resolution {
            RouteResolution::Drop(DropReason::ZoneMismatch) => {
                let routes = &self.state.routes;
                self.add_uplink(
                    routes.resolve_route(key, routes.flow_hash(real)),
                    UplinkRole::DroppedReplies,
                );
            }
            resolution if route.is_pinned => self.add_uplink(resolution, UplinkRole::RepliesByArrival),
            resolution => self.add_uplink(resolution, UplinkRole::RepliesByBestRoute),
        }
    }

    fn add_uplink(&mut self, route: RouteResolution, role: UplinkRole) {
        if let RouteResolution::Routed { port, next_hop, .. } = route {
            self.steps.push(FlowStep::Uplink { port, next_hop, role });
        }
    }

    fn add_neighbour(&mut self, route: RouteResolution) -> Result<(), DropReason> {
        let RouteResolution::Routed { egress: Some(id), .. } = route else {
            return Err(DropReason::NeighbourUnresolved);
        };
        self.steps.push(FlowStep::Neighbour(
            self.state.routes.resolve_egress(id).ok_or(DropReason::PortDown)?.dst_mac,
        ));
        Ok(())
    }

    fn forwarded_from(&mut self, source: Addr) -> FlowOutcome {
        self.steps.extend((source != self.received.src).then_some(FlowStep::PublicSource(source)));
        FlowOutcome::Forwarded
    }
}

/// Returns the session that the packet would continue. A session that is closed, has stalled, or that the policy
/// is about to end, says nothing about the flow's prospects.
fn continued_session(state: &ShardState, ctx: &PacketContext, now: Now) -> Option<(SlotId, Direction)> {
    let slot: SlotId = state.sessions.find(&ctx.key, ctx.session_key_hash)?;
    let hot = state.sessions.hot(slot);
    let direction = Direction::from_is_reply(hot.is_original_low_to_high() != ctx.is_low_to_high);
    let has_stalled: bool = hot.protocol != proto::TCP
        && direction == Direction::Original
        && state.sessions.cold_lines(slot).has_local_flag(local_flag::WATCHED_FOR_STALL)
        && state.routing.stall_timers.as_slice()[slot.0 as usize].has_expired(now)
        && state.router().current_route(slot, direction).rule == PathRule::StaysWhileWorking;
    let is_live: bool = !has_stalled
        && !state.sessions.is_expired(slot, now)
        && !State::from_u8(hot.connection_state).is_closing()
        && state.evaluator().policy_decision(slot)?.action == Action::Permit;
    (is_live && (direction == Direction::Original || ctx.is_nat_undone || !is_opening_packet(ctx)))
        .then_some((slot, direction))
}

fn context_without_session(
    state: &ShardState,
    mut packet: Packet,
    ingress_port: PortId,
    zone: ZoneId,
) -> PacketContext {
    let is_prefix_translated: bool = reverse_prefix_translation(state, &mut packet);
    let (key, is_low_to_high) = packet.tuple.key_and_forward_flag();
    PacketContext {
        packet,
        tuple: packet.tuple,
        key,
        is_low_to_high,
        session_key_hash: state.sessions.hash(&key),
        ingress_port,
        zone,
        policy_prefix_position: None,
        batch_index: 0,
        is_nat_undone: false,
        is_prefix_translated,
    }
}

/// Returns the parsed headers of a packet that opens the flow. The packet has no frame, and so no offsets.
fn opening_packet(tuple: Tuple) -> Packet {
    let l4_info: L4 = match tuple.protocol {
        proto::TCP => L4::Tcp(TcpHeaderFields { flags: tcp_flags::SYN, ..TcpHeaderFields::default() }),
        proto::UDP => L4::Udp,
        proto::ICMP | proto::ICMPV6 => L4::IcmpQuery { is_reply: false },
        _ => L4::Other,
    };
    Packet {
        l3_offset: 0,
        l4_offset: 0,
        ip_end_offset: 0,
        is_v4: tuple.dst.is_v4(),
        ttl: u8::MAX,
        dont_fragment: true,
        has_vlan: false,
        fragmentation: Fragment::Unfragmented,
        tuple,
        l4_info,
        pending_checksum: None,
        pending_sctp_crc: None,
    }
}
