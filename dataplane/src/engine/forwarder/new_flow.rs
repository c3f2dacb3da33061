//! Decides what happens to the first packet of a flow, up to the session limits. Nothing here changes any state,
//! so forwarding and `explain` run the same code. Each step is reported to an observer, which forwarding leaves
//! empty.

use super::{FlowDecider, nat64};
use crate::addr::Addr;
use crate::drops::DropReason;
use crate::engine::ShardState;
use crate::engine::alg::PinholeMatch;
use crate::engine::flow_steps::{FlowStep, Nat64Refusal};
use crate::engine::packet_context::PacketContext;
use crate::engine::path::FirstHop;
use crate::names::ZoneId;
use crate::packet::{Fragment, L4, tcp_flags};
use crate::route::{OfferedHops, PortId, RouteKey, RouteResolution, RouteScope, TUNNEL_PORT};
use crate::time::Now;
use tidegate_rules::{Action, Flow, Policy, PolicyDecision, ReversePath, TimedRules};

/// A flow that has a route and that the policy permits.
pub(super) struct PermittedFlow {
    pub(super) route: RouteResolution,
    pub(super) hop: FirstHop,
    /// The scope of the route back to the source. A forged source has none, so the replies never follow it into its
    /// real zone.
    pub(super) source_scope: RouteScope,
    pub(super) decision: PolicyDecision,
    /// The ALG pinhole that admits the flow, if any.
    pub(super) pinhole_match: Option<Box<PinholeMatch>>,
}

/// The zone and interface through which a first packet would leave.
#[derive(Clone, Copy)]
pub(super) struct FirstPacketEgress {
    pub(super) to_zone: ZoneId,
    pub(super) out_port: PortId,
}

/// The reason why a packet starts no session. It also determines how the sender is answered.
#[derive(Clone, Copy)]
pub(super) enum Refusal {
    /// The packet is for a public NAT address: it is a ping of that address, a late reply, or unsolicited.
    NatAddress,
    VirtualAddress,
    Nat64(Nat64Refusal),
    /// This kind of packet can only continue a flow.
    CannotOpen(DropReason),
    Unroutable(DropReason),
    Denied(PolicyDecision, FirstPacketEgress),
    Silent(DropReason),
}

impl Refusal {
    pub(super) fn drop_reason(self) -> DropReason {
        match self {
            Refusal::NatAddress => DropReason::NatMismatch,
            Refusal::VirtualAddress => DropReason::VirtualAddress,
            Refusal::Nat64(_) => DropReason::Nat64Refused,
            Refusal::CannotOpen(reason) | Refusal::Unroutable(reason) | Refusal::Silent(reason) => reason,
            Refusal::Denied(decision, _) if decision.is_address_blocked => DropReason::Blocked,
            Refusal::Denied(decision, _) if decision.action == Action::Reject => DropReason::PolicyReject,
            Refusal::Denied(decision, _) if decision.rule.is_none() => DropReason::PolicyDefault,
            Refusal::Denied(..) => DropReason::PolicyDeny,
        }
    }
}

impl FlowDecider<'_> {
    /// Decides on a packet without a session. `ctx` has the tuple after NAT64 and destination NAT, and `addressed` is the
    /// destination before any translation.
    #[inline]
    pub(super) fn decide_new_flow(
        &self,
        state: &ShardState,
        ctx: &PacketContext,
        addressed: Addr,
        now: Now,
        observe: impl FnMut(FlowStep),
    ) -> Result<PermittedFlow, Refusal> {
        self.check_nat64_hosts(state, ctx).map_err(Refusal::Nat64)?;
        if ctx.is_nat_undone || state.nat.is_snat_address(&state.routes, ctx.tuple.dst) {
            return Err(Refusal::NatAddress);
        }
        if self.nat.virtual_addresses.is_virtual_address(ctx.tuple.dst) {
            return Err(Refusal::VirtualAddress);
        }
        if let Some(reason) = first_packet_drop_reason(state, ctx) {
            return self
                .permit_without_tcp_checks(state, ctx, addressed, now)
                .or_else(|| self.permit_moved_login(state, ctx, addressed, now))
                .ok_or(Refusal::CannotOpen(reason));
        }
        if state.routes.is_local_address(ctx.tuple.dst) {
            return Err(Refusal::Silent(DropReason::ForThisNode));
        }
        let policy: &Policy = state.policy.as_ref().ok_or(Refusal::Silent(DropReason::NoPolicy))?;
        self.route_and_evaluate(state, policy, ctx, addressed, now, observe)
    }

    /// Returns the flow of a TCP segment that is no plain SYN, if its rule has `tcp_checks = false`.
    #[cold]
    fn permit_without_tcp_checks(
        &self,
        state: &ShardState,
        ctx: &PacketContext,
        addressed: Addr,
        now: Now,
    ) -> Option<PermittedFlow> {
        let policy = state.policy().filter(|policy| policy.tcp().has_unchecked_rules)?;
        let is_segment: bool =
            matches!(ctx.packet.l4_info, L4::Tcp(_)) && ctx.packet.fragmentation == Fragment::Unfragmented;
        if !is_segment || state.routes.is_local_address(ctx.tuple.dst) {
            return None;
        }
        self.route_and_evaluate(state, policy, ctx, addressed, now, |_| {})
            .ok()
            .filter(|flow| flow.decision.skips_tcp_checks)
    }

    /// Returns the flow of a mid-stream segment for a peer's own address, if a group has `balance`. The connection has no
    /// session if its host used that peer when it began. The peer would reset a translated segment.
    #[cold]
    fn permit_moved_login(
        &self,
        state: &ShardState,
        ctx: &PacketContext,
        addressed: Addr,
        now: Now,
    ) -> Option<PermittedFlow> {
        let policy: &Policy = state.policy().filter(|_| state.has_balanced_ports())?;
        let L4::Tcp(segment) = &ctx.packet.l4_info else { return None };
        if segment.flags & (tcp_flags::SYN | tcp_flags::ACK | tcp_flags::RST) != tcp_flags::ACK
            || ctx.packet.fragmentation != Fragment::Unfragmented
            || ctx.is_dnat_or_prefix_translated()
            || !state.is_connection_to_peer(&ctx.tuple)
            || state.routes.is_local_address(ctx.tuple.dst)
        {
            return None;
        }
        self.route_and_evaluate(state, policy, ctx, addressed, now, |_| {})
            .ok()
            .filter(|flow| self.nat.keeps_source_address(state.nat_view(), ctx, flow, now))
    }

    /// Checks the path of a transit flow in both directions, and evaluates `policy` for it.
    #[inline]
    pub(super) fn route_and_evaluate(
        &self,
        state: &ShardState,
        policy: &Policy,
        ctx: &PacketContext,
        addressed: Addr,
        now: Now,
        mut observe: impl FnMut(FlowStep),
    ) -> Result<PermittedFlow, Refusal> {
        if state.router().paths().fails_reverse_path_check(policy, ctx, addressed) {
            return Err(Refusal::Silent(DropReason::ReversePath));
        }
        observe(FlowStep::SourceAccepted);
        let (route, scope): (RouteResolution, RouteScope) = route_first_packet(state, ctx, now);
        let (port, next_hop, egress) = match route {
            RouteResolution::Routed { port, next_hop, egress, .. } => (port, next_hop, egress),
            RouteResolution::Drop(reason) => return Err(Refusal::Unroutable(reason)),
        };
        observe(FlowStep::Route { port, next_hop });
        let (zone, out_port): (Option<ZoneId>, PortId) =
            match egress.and_then(|id| state.routes.resolve_egress(id)) {
                Some(egress) => (egress.zone, egress.port),
                None => (state.routes.host_zone_by_port_id(port, ctx.tuple.dst), port),
            };
        let hop: FirstHop =
            FirstHop { port, next_hop, scope, zone: zone.ok_or(Refusal::Silent(DropReason::NoZone))? };
        observe(FlowStep::Zones([ctx.zone, hop.zone]));
        if ctx.tuple.is_nat64() {
            observe(FlowStep::Nat64Entry(nat64::find_entry(state, ctx, &hop).map_err(Refusal::Nat64)?));
        }
        // An announced data connection has the decision of its control connection (J12).
        let pinhole_match: Option<Box<PinholeMatch>> = state.evaluator().find_pinhole(ctx, hop.zone, now);
        let decision: PolicyDecision = match &pinhole_match {
            Some(pinhole_match) => pinhole_match.decision,
            None => self.evaluate_rules(policy, ctx, FirstPacketEgress { to_zone: hop.zone, out_port })?,
        };
        observe(FlowStep::Rule(decision));
        if state.peer_access.is_refused_peer_service(policy, ctx) {
            return Err(Refusal::Silent(DropReason::PeerService));
        }
        let reply: RouteKey = ctx.reply_route_key(Some(hop.port));
        let hops_back: Option<OfferedHops<'_>> = state.routes.offered_hops(&reply).ok();
        let source_scope: RouteScope = hops_back.map_or(RouteScope::Unknown, |hops| {
            state.routes.scope_of_hops_in_zone(hops, reply.dst, ctx.zone)
        });
        // A pinhole admits only the host of a running connection, from that connection's zone.
        let is_exempt: bool = decision.skips_tcp_checks || pinhole_match.is_some();
        if self.has_forged_source(state, policy, ctx, is_exempt, hops_back)
            || state.router().paths().is_reply_forbidden(ctx, addressed, &hop)
        {
            return Err(Refusal::Silent(DropReason::ReversePath));
        }
        Ok(PermittedFlow { route, hop, source_scope, decision, pinhole_match })
    }

    /// Returns true if the source is an address of the firewall, or belongs to an inside network of another zone. This
    /// follows the rules, because one with `tcp_checks = false` declares that its replies take another path. Its flows
    /// are exempt from the narrow check.
    #[inline(always)]
    pub(super) fn has_forged_source(
        &self,
        state: &ShardState,
        policy: &Policy,
        ctx: &PacketContext,
        is_exempt: bool,
        hops_back: Option<OfferedHops<'_>>,
    ) -> bool {
        let source: Addr = ctx.packet.tuple.src;
        let is_translated: bool = ctx.is_dnat_or_prefix_translated();
        // A host that connects to the public address of one uplink may leave through another, and return translated.
        let may_have_returned = || is_translated && state.nat.is_snat_address(&state.routes, source);
        let is_own = || {
            (self.nat.virtual_addresses.is_virtual_address(source) || state.routes.is_local_address(source))
                && !may_have_returned()
        };
        match policy.reverse_path(ctx.zone) {
            ReversePath::Off => false,
            // The route to a virtual address leads into its zone, so the strict check has passed it.
            ReversePath::Strict => is_own(),
            ReversePath::Narrow if is_exempt => false,
            ReversePath::Narrow => {
                hops_back.is_some_and(|hops| {
                    state.routes.is_inside_other_zone(
                        hops,
                        ctx.tuple.src,
                        ctx.zone,
                        &state.known_providers,
                        is_translated,
                    )
                }) || is_own()
            }
        }
    }

    #[inline(always)]
    pub(super) fn evaluate_rules(
        &self,
        policy: &Policy,
        ctx: &PacketContext,
        target: FirstPacketEgress,
    ) -> Result<PolicyDecision, Refusal> {
        if self.is_policy_behind {
            return Err(Refusal::Silent(DropReason::PolicyBehind));
        }
        let flow: Flow<'_> = ctx.flow(target.to_zone);
        let decision: PolicyDecision = match ctx.policy_prefix_position {
            Some(position) => policy.search(flow, position, TimedRules::Active),
            None => policy.evaluate_with_timed_rules(flow, TimedRules::Active),
        };
        if decision.action == Action::Permit { Ok(decision) } else { Err(Refusal::Denied(decision, target)) }
    }
}

/// Returns the drop reason if the packet cannot create a session, whatever the rules permit.
pub(super) fn first_packet_drop_reason(state: &ShardState, ctx: &PacketContext) -> Option<DropReason> {
    let Some(policy) = &state.policy else { return Some(DropReason::NoPolicy) };
    match &ctx.packet.l4_info {
        // The checksum of a fragmented segment cannot be verified here, so it must not create a session.
        L4::Tcp(_) if ctx.packet.fragmentation != Fragment::Unfragmented => Some(DropReason::TcpNoSession),
        L4::Tcp(segment) => {
            let syn = segment.flags & (tcp_flags::SYN | tcp_flags::ACK | tcp_flags::RST) == tcp_flags::SYN;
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

/// Routes the first packet of a flow. An FTP data connection takes the uplink of its control connection.
#[inline(always)]
fn route_first_packet(state: &ShardState, ctx: &PacketContext, now: Now) -> (RouteResolution, RouteScope) {
    if state.alg.has_pinholes()
        && let Some((uplink, public_source)) = state.alg.announced_uplink(&state.sessions, ctx, now)
        && let Some(route @ RouteResolution::Routed { port, .. }) =
            state.router().paths().route_like_parent(&ctx.route_key(), uplink, public_source)
    {
        let zone: Option<ZoneId> = state.routes.host_zone_by_port_id(port, ctx.tuple.dst);
        return (
            route,
            zone.map_or(RouteScope::Unknown, |zone| state.routes.scope_in_zone(&ctx.route_key(), zone)),
        );
    }
    state.routes.resolve_route_with_scope(&ctx.route_key(), state.routes.flow_hash(&ctx.tuple))
}
