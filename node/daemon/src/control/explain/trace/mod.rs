//! Traces a flow's first packet through one node. Makes the same decisions as the engines, in the same order,
//! and describes each step.

mod ingress;
mod path_checks;
mod this_node;

use super::address_lists;
use super::invalid_addresses;
use super::limits::{self, PermittedFlow};
use super::local_delivery::LocalDeliveryState;
use super::source_nat;
use super::uplink::{self, Hop, RoutedFlow, SessionPin};
use tidegate_api::{ExplainStep, Explanation};
use tidegate_dataplane::addr::{Addr, Mac, Tuple};
use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::engine::{LimitHit, NewFlow};
use tidegate_dataplane::names::{NameRegistry, ZoneId};
use tidegate_dataplane::route::{
    PortId, PortInfo, Route, RouteKey, RouteResolution, RouteSnapshot, TUNNEL_PORT,
};
use tidegate_gateway::drops::TunnelDropReason;
use tidegate_netlink::OwnPacketPath;
use tidegate_rules::{Action, Policy, PolicyDecision, PolicyFile};
use tidegate_sync::cluster::lists::AddressLists;

/// The label of the step that reports that this node is the flow's sender.
pub(super) const LOCAL_SENDER_STEP_KIND: &str = "sender";

/// Why the node's own packets for a tunnel are refused.
const OWN_PACKETS_REFUSED: &str = "only the active VPN gateway can send its own packets through a tunnel, and it needs /dev/net/tun for that";

/// The node state that a trace depends on.
pub(super) struct FlowTracer<'a> {
    pub(super) routes: &'a RouteSnapshot,
    pub(super) names: &'a NameRegistry,
    pub(super) policy: &'a Policy,
    /// The current address lists. No history of them is kept.
    pub(super) address_lists: &'a AddressLists,
    /// The parsed source of `policy`.
    pub(super) policy_file: &'a PolicyFile,
    /// Local state that applies if the flow is addressed to this node.
    pub(super) local_delivery_state: &'a LocalDeliveryState,
    /// True if this node does not enforce the committed policy yet, and therefore refuses new flows.
    pub(super) is_behind_committed_policy: bool,
    /// The limit that the flow would reach, according to the workers.
    pub(super) predicted_limit_hit: Option<LimitHit>,
    /// The uplink of the flow's session, if the flow already has one on this node.
    pub(super) session_pin: Option<SessionPin>,
    /// True if `policy` is an earlier revision. The trace then ends after rule evaluation, without the steps
    /// for the uplink, the neighbour, the session limits and source NAT.
    pub(super) is_past_revision: bool,
}

/// The result of the egress route lookup.
struct EgressHop<'a> {
    port: &'a PortInfo,
    next_hop: Addr,
    zone: Option<ZoneId>,
    /// The next hop's MAC address, or `None` if it is unresolved.
    mac: Option<Mac>,
}

/// Signals that the trace has reached its outcome early.
struct TraceEndedEarly;

/// The result of a trace.
#[derive(Default)]
pub(super) struct FlowTrace {
    pub(super) explanation: Explanation,
    /// The interface and address of a neighbour whose MAC address is unresolved, if any.
    pub(super) missing_neighbour: Option<(PortId, Addr)>,
    /// The flow, if the trace got as far as the limits.
    pub(super) permitted_flow: Option<PermittedFlow>,
}

impl FlowTrace {
    fn add_step(&mut self, kind: &str, description: impl Into<String>) {
        self.explanation.steps.push(ExplainStep {
            kind: kind.to_owned(),
            description: description.into(),
            fails: false,
        });
    }

    fn add_failed_step(&mut self, kind: &str, description: impl Into<String>) {
        self.add_step(kind, description);
        self.explanation.steps.iter_mut().last().into_iter().for_each(|step| step.fails = true);
    }

    fn drop_at_step(
        &mut self,
        kind: &str,
        description: impl Into<String>,
        reason: DropReason,
    ) -> TraceEndedEarly {
        self.add_failed_step(kind, description);
        self.finish_dropped(reason.name())
    }

    /// Changes the outcome of a forwarded flow, because no tunnel leads to its destination.
    pub(super) fn drop_without_tunnel(&mut self, description: String) {
        self.add_failed_step("tunnel", description);
        self.finish_dropped(TunnelDropReason::NoTunnel.name());
    }

    fn finish_dropped(&mut self, reason: &str) -> TraceEndedEarly {
        self.explanation.drop_reason = Some(reason.to_owned());
        self.end_with_outcome("dropped")
    }

    fn finish_as_local_delivery(&mut self, description: String) -> TraceEndedEarly {
        self.add_step("route", description);
        self.end_with_outcome("local")
    }

    fn end_with_outcome(&mut self, outcome: &str) -> TraceEndedEarly {
        self.explanation.outcome = outcome.to_owned();
        TraceEndedEarly
    }
}

impl FlowTracer<'_> {
    /// Traces the first packet of a flow that arrives on `ingress`. If `ingress` is `None`, the interface of the
    /// route back to the source is assumed, or the uplink to which the destination address belongs.
    pub(super) fn trace(&self, tuple: &Tuple, ingress: Option<PortId>) -> FlowTrace {
        let mut steps = FlowTrace::default();
        steps.explanation.outcome = "forwarded".to_owned();
        steps.explanation.policy_revision = Some(self.policy.revision());
        let _ = self.trace_steps(tuple, ingress, &mut steps);
        steps
    }

    fn trace_steps(
        &self,
        tuple: &Tuple,
        ingress: Option<PortId>,
        steps: &mut FlowTrace,
    ) -> Result<(), TraceEndedEarly> {
        if self.routes.is_local_address(tuple.src) {
            let description = "this node's own address; policy rules do not apply to packets that the node itself \
                        sends";
            steps.add_step(LOCAL_SENDER_STEP_KIND, format!("{} is {description}", tuple.src));
            match self.local_delivery_state.path_to_destination {
                OwnPacketPath::Ordinary => {}
                OwnPacketPath::Tunnel => {
                    steps.add_step("route", format!("{} is reached through a VPN tunnel", tuple.dst))
                }
                OwnPacketPath::Refused => {
                    steps.add_failed_step(
                        "route",
                        format!("{} is unreachable: {OWN_PACKETS_REFUSED}", tuple.dst),
                    );
                }
            }
            return Err(steps.end_with_outcome("local"));
        }
        if self.is_delivered_to_kernel(tuple, ingress) {
            return Err(self.trace_local_delivery(tuple, ingress, steps));
        }
        if self.group_with_address(tuple.dst).is_none()
            && let Some(reason) = invalid_addresses::parser_drop_reason(tuple)
        {
            return Err(steps.drop_at_step("addresses", reason.describe().trim(), reason));
        }
        let has_explicit_ingress = ingress.is_some();
        let (ingress, from) = self.trace_ingress(tuple, ingress, steps)?;
        let post_dnat = self.trace_destination_nat(tuple, from, steps)?;
        if !has_explicit_ingress && post_dnat == *tuple && self.are_both_endpoints_on_link(tuple, ingress) {
            let description = format!(
                "{} is on the same subnet as the source, so the packet does not pass through the firewall",
                tuple.dst
            );
            steps.add_step("route", description);
            return Err(steps.end_with_outcome("direct"));
        }
        self.trace_reverse_path(&post_dnat, tuple.dst, from, steps)?;
        let key: RouteKey = RouteKey { src: post_dnat.src, dst: post_dnat.dst, ingress_port: Some(ingress) };
        let EgressHop { port, next_hop, zone, mac } =
            self.trace_egress(&key, self.routes.flow_hash(&post_dnat), steps)?;
        let Some(to) = zone.and_then(|zone| self.to_policy_zone_id(zone)) else {
            let description =
                format!("egress interface {} is not in any zone, so the packet is dropped", port.name);
            return Err(steps.drop_at_step("zones", description, DropReason::NoZone));
        };
        steps.add_step("zones", format!("{} -> {}", self.policy_zone_name(from), self.policy_zone_name(to)));
        if self.is_behind_committed_policy {
            let description =
                "this node refuses new flows until it has activated the cluster's latest policy";
            return Err(steps.drop_at_step("policy", description, DropReason::PolicyBehind));
        }
        let decision = self.trace_rule_match(&post_dnat, post_dnat != *tuple, from, to, steps)?;
        if self.is_past_revision {
            return Ok(());
        }
        let routed_flow: RoutedFlow = RoutedFlow {
            public_destination: tuple.dst,
            post_dnat,
            is_translated_on_arrival: post_dnat != *tuple,
            ingress,
            egress: Hop::towards(post_dnat.dst, port.id, next_hop),
        };
        self.trace_forbidden_reply(&routed_flow, steps)?;
        self.trace_ipsec(tuple, &routed_flow, steps)?;
        self.trace_uplink(&routed_flow, steps)?;
        match mac {
            Some(mac) => steps.add_step("neighbour", format!("{next_hop} is at {mac}")),
            None => {
                steps.missing_neighbour = Some((port.id, next_hop));
                let description = format!(
                    "cannot resolve the MAC address of {next_hop} on interface {}: no ARP or NDP reply",
                    port.name
                );
                return Err(steps.drop_at_step("neighbour", description, DropReason::NeighbourUnresolved));
            }
        }
        let flow: NewFlow = NewFlow { from_zone: from, tuple: post_dnat, decision };
        steps.permitted_flow = Some(PermittedFlow { flow, to_zone: to, out_port: port.id });
        self.trace_limits(&decision, steps)?;
        let interface_address: Option<Addr> = self.routes.interface_address_towards(&key, port.id, next_hop);
        if let Some(nat) = self.policy.nat_rules()
            && let Some(source) =
                source_nat::describe_public_source(nat, &post_dnat, from, to, interface_address)
        {
            steps.add_step("leaves_as", format!("source address translated to {source}"));
        }
        Ok(())
    }

    fn trace_uplink(&self, flow: &RoutedFlow, steps: &mut FlowTrace) -> Result<(), TraceEndedEarly> {
        let Some((details, description)) = uplink::describe_uplink(self.routes, flow, self.session_pin)
        else {
            return Ok(());
        };
        if steps.explanation.uplink.insert(details).is_lost {
            return Err(steps.drop_at_step("uplink", description, DropReason::UplinkLost));
        }
        steps.add_step("uplink", description);
        Ok(())
    }

    /// Checks that the route back to the source leads into the ingress zone, if that zone requires it.
    fn trace_reverse_path(
        &self,
        post_dnat: &Tuple,
        addressed: Addr,
        from: ZoneId,
        steps: &mut FlowTrace,
    ) -> Result<(), TraceEndedEarly> {
        if !self.policy.checks_reverse_path(from) {
            return Ok(());
        }
        let (source, zone_name): (Addr, &str) = (post_dnat.src, self.policy_zone_name(from));
        // The routes use the daemon's zone IDs, which differ from those of a past policy.
        let zone: Option<ZoneId> = self.names.find_zone(zone_name);
        if zone
            .is_some_and(|zone| self.routes.is_reverse_path_in_zone(source, post_dnat.dst, addressed, zone))
        {
            steps.add_step("reverse_path", format!("the route back to {source} leads into zone {zone_name}"));
            return Ok(());
        }
        let description: String = format!(
            "no route back to {source} leads into zone {zone_name}, which has `reverse_path = true`; the \
             source address is forged, or a route is missing"
        );
        Err(steps.drop_at_step("reverse_path", description, DropReason::ReversePath))
    }

    /// Reports the limit that the flow would reach, or otherwise the named limit that applies to it.
    fn trace_limits(&self, decision: &PolicyDecision, steps: &mut FlowTrace) -> Result<(), TraceEndedEarly> {
        let Some(hit) = self.predicted_limit_hit else {
            if let Some(limit) = decision.limit.and_then(|index| self.policy.named_limit(index)) {
                steps.add_step("limit", limits::describe_unreached_limit(limit));
            }
            return Ok(());
        };
        let step_kind: &str = if limits::is_table_limit(&hit) { "table" } else { "limit" };
        let (description, is_refused): (String, bool) = limits::describe_reached_limit(hit, self.policy);
        if is_refused {
            return Err(steps.drop_at_step(step_kind, description, hit.kind.drop_reason()));
        }
        steps.add_step(step_kind, description);
        Ok(())
    }

    /// Applies destination NAT and prefix translation, and returns the tuple with the server's real address.
    /// Stops the trace if the destination after translation is a virtual address, a local address or a public
    /// NAT address.
    fn trace_destination_nat(
        &self,
        tuple: &Tuple,
        from: ZoneId,
        steps: &mut FlowTrace,
    ) -> Result<Tuple, TraceEndedEarly> {
        let nat = self.policy.nat_rules().filter(|_| tuple.dst.is_v4() && !self.is_for_gateway(tuple));
        let is_interface_address =
            nat.is_some_and(|nat| nat.uses_interface_addresses()) && self.routes.is_local_address(tuple.dst);
        let post_dnat = nat
            .and_then(|nat| nat.translate_destination(from, tuple, is_interface_address))
            .map(|post_dnat| post_dnat.tuple);
        if let Some(post_dnat) = post_dnat {
            steps.add_step(
                "translation",
                format!(
                    "destination NAT translates {} to {}",
                    format_endpoint(tuple.dst, tuple.dst_port),
                    format_endpoint(post_dnat.dst, post_dnat.dst_port)
                ),
            );
        }
        let prefix_translated = self
            .policy
            .nat_rules()
            .and_then(|nat| nat.prefix_nat_to_private(tuple.dst))
            .map(|dst| Tuple { dst, ..*tuple });
        if let Some(translated) = prefix_translated {
            steps.add_step(
                "translation",
                format!("prefix translation maps {} to the internal address {}", tuple.dst, translated.dst),
            );
        }
        let post_dnat = post_dnat.or(prefix_translated).unwrap_or(*tuple);
        if self.group_with_address(post_dnat.dst).is_some() {
            return Err(self.trace_virtual_address(&post_dnat, from, steps));
        }
        if nat.is_some_and(|nat| nat.is_snat_address(post_dnat.dst)) {
            let description = format!(
                "{} is a public NAT address, and no port forwarding rule matches the packet",
                post_dnat.dst
            );
            return Err(steps.drop_at_step("translation", description, DropReason::NatMismatch));
        }
        if is_interface_address && post_dnat == *tuple {
            let description = format!(
                "{} is a local address of this node, but no process is listening on port {} and no port \
                 forwarding rule matches the packet",
                post_dnat.dst, post_dnat.dst_port
            );
            return Err(steps.drop_at_step("translation", description, DropReason::NatMismatch));
        }
        if self.routes.is_local_address(post_dnat.dst) {
            let description = format!(
                "NAT translates the destination to {}, this node's own address; port forwarding to the node \
                 itself is not supported",
                post_dnat.dst
            );
            return Err(steps.drop_at_step("route", description, DropReason::ForThisNode));
        }
        Ok(post_dnat)
    }

    /// Looks up the egress route. The uplink of an existing session takes precedence over the best route.
    fn trace_egress(
        &self,
        key: &RouteKey,
        hash: u64,
        steps: &mut FlowTrace,
    ) -> Result<EgressHop<'_>, TraceEndedEarly> {
        if let Some(SessionPin::Outbound(Hop { port, gateway: Some(next_hop) })) = self.session_pin
            && let Some(info) = self.routes.port(port)
        {
            let description: String =
                format!("interface {}, next hop {next_hop}, as for the existing session", info.name);
            steps.add_step("route", description);
            let mac: Option<Mac> = self.routes.neighbour_mac(port, next_hop);
            return Ok(EgressHop { port: info, next_hop, zone: info.zone, mac });
        }
        let (port, next_hop, egress) = match self.routes.resolve_route(key, hash) {
            RouteResolution::Routed { port, next_hop, egress } => (port, next_hop, egress),
            RouteResolution::Drop(reason) => {
                return Err(steps.drop_at_step(
                    "route",
                    format!("cannot reach {}: {}", key.dst, reason.describe().trim()),
                    reason,
                ));
            }
        };
        let Some(info) = self.routes.port(port).filter(|info| info.up) else {
            let description = format!("the route to {} uses an interface that is down", key.dst);
            return Err(steps.drop_at_step("route", description, DropReason::PortDown));
        };
        let via_text = if next_hop == key.dst { String::new() } else { format!(", next hop {next_hop}") };
        let ecmp_text = match self.routes.route(key) {
            Some(Route::Via(hops)) if hops.len() > 1 => {
                format!("; the route has {} ECMP next hops, so other flows may use another one", hops.len())
            }
            _ => String::new(),
        };
        let hairpin_text = if Some(port) == key.ingress_port && port != TUNNEL_PORT {
            "; the packet leaves by its ingress interface (hairpin routing, which is supported)"
        } else {
            ""
        };
        steps.add_step("route", format!("interface {}{via_text}{ecmp_text}{hairpin_text}", info.name));
        let egress = egress.and_then(|id| self.routes.resolve_egress(id));
        let zone = egress.map_or(self.routes.host_zone(info, key.dst), |egress| egress.zone);
        Ok(EgressHop { port: info, next_hop, zone, mac: egress.map(|egress| egress.dst_mac) })
    }

    fn trace_blocked_prefixes(&self, flow: &Tuple, steps: &mut FlowTrace) -> Result<(), TraceEndedEarly> {
        address_lists::describe_blocked_prefix(self.address_lists, &[flow.src, flow.dst])
            .map_or(Ok(()), |description| Err(steps.drop_at_step("block", description, DropReason::Blocked)))
    }

    fn trace_rule_match(
        &self,
        post_dnat: &Tuple,
        is_dnat: bool,
        from: ZoneId,
        to: ZoneId,
        steps: &mut FlowTrace,
    ) -> Result<PolicyDecision, TraceEndedEarly> {
        self.trace_blocked_prefixes(post_dnat, steps)?;
        let decision = self.policy.evaluate_with_dnat_flag(from, to, post_dnat, is_dnat);
        let retired: &str =
            address_lists::describe_retired_match(self.policy, [from, to], post_dnat, is_dnat);
        let revision = self.policy.revision();
        let rule = decision.rule.and_then(|id| self.policy.rules().iter().find(|rule| rule.id == id));
        let Some(rule) = rule else {
            let (from, to) = (self.policy_zone_name(from), self.policy_zone_name(to));
            let description = format!(
                "no rule from zone {from} to zone {to} matches (policy revision {revision}): denied \
                 by default{retired}"
            );
            return Err(steps.drop_at_step("rule", description, DropReason::PolicyDefault));
        };
        let name = format!("{}/{}/{}", rule.from_zone, rule.to_zone, rule.name);
        let action = match decision.action {
            Action::Permit => "permit",
            Action::Deny => "deny",
            Action::Reject => "reject",
        };
        let list_matches =
            address_lists::describe_matching_entries(self.policy_file, self.address_lists, rule, post_dnat);
        let description =
            format!("{name}, line {} of revision {revision}: {action}{list_matches}{retired}", rule.line);
        (steps.explanation.rule, steps.explanation.rule_line_number) = (Some(name), Some(rule.line));
        match decision.action {
            Action::Permit => {
                steps.add_step("rule", description);
                Ok(decision)
            }
            Action::Deny => Err(steps.drop_at_step("rule", description, DropReason::PolicyDeny)),
            Action::Reject => Err(steps.drop_at_step("rule", description, DropReason::PolicyReject)),
        }
    }

    /// Maps an interface's zone ID, which comes from the daemon's name table, to the policy's ID for the same
    /// zone.
    fn to_policy_zone_id(&self, zone: ZoneId) -> Option<ZoneId> {
        let name = self.names.zone_name(zone);
        self.policy.zones().iter().find(|zone| *zone.name == *name).map(|zone| zone.id)
    }

    /// Returns the name for one of the policy's zone IDs.
    fn policy_zone_name(&self, zone: ZoneId) -> &str {
        self.policy.zones().iter().find(|it| it.id == zone).map_or("?", |zone| &zone.name)
    }
}

/// Formats an address and port. A port of 0 is omitted.
pub(super) fn format_endpoint(address: Addr, port: u16) -> String {
    match (address.to_ip(), port) {
        (ip, 0) => ip.to_string(),
        (ip, port) => std::net::SocketAddr::new(ip, port).to_string(),
    }
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod uplink_tests;
