//! Describes each decision that the engine has reported.

use super::{FlowTrace, FlowTracer, format_endpoint};
use crate::core::display::bandwidth_limit_details;
use crate::explain::{address_lists, limits, nat64, schedules};
use tidegate_api::UplinkDetails;
use tidegate_dataplane::addr::{Addr, Tuple};
use tidegate_dataplane::engine::{FlowQuery, FlowStep, LimitHit, PathRule, UplinkRole};
use tidegate_dataplane::route::{PortId, Route, RouteKey, TUNNEL_PORT};
use tidegate_rules::{Action, Flow, NamedLimit, PolicyDecision};

impl FlowTracer<'_> {
    pub(super) fn describe_step(&self, query: &FlowQuery, step: FlowStep, trace: &mut FlowTrace) {
        match step {
            FlowStep::ExistingSession => trace.has_session = true,
            FlowStep::Path(rule) => trace.add_step("path", describe_path_rule(rule)),
            FlowStep::Translation(real) => {
                trace.real = real;
                trace.add_step("translation", describe_translation(&query.tuple, &real));
            }
            FlowStep::SourceAccepted
                if self.policy.reverse_path(trace.zones[0]) == tidegate_rules::ReversePath::Strict =>
            {
                let (source, zone) = (query.tuple.src, self.names.zone_name(trace.zones[0]));
                trace.add_step("reverse_path", format!("the route back to {source} leads into zone {zone}"));
            }
            FlowStep::SourceAccepted => {}
            FlowStep::Route { port, next_hop } => self.describe_route(query, port, next_hop, trace),
            FlowStep::Zones(zones) => {
                trace.zones = zones;
                trace.add_step("zones", zones.map(|zone| self.names.zone_name(zone)).join(" -> "));
            }
            FlowStep::Nat64Entry(index) => {
                let name: &str = self.policy_file.nat64.get(index).map_or("?", |it| &it.source_nat.name);
                trace.add_step("nat64", format!("the entry {name} translates the flow to IPv4"));
            }
            FlowStep::Nat64Refused(refusal) => {
                trace.add_failed_step("nat64", nat64::describe_refusal(refusal, &query.tuple, &trace.real))
            }
            FlowStep::Rule(decision) if decision.is_address_blocked => {}
            FlowStep::Rule(decision) => self.describe_rule(query, decision, trace),
            FlowStep::Uplink { port, next_hop, role } => {
                self.describe_uplink(query, port, next_hop, role, trace)
            }
            FlowStep::Neighbour(mac) => {
                let (_, next_hop) = trace.next_hop.unwrap_or_default();
                trace.add_step("neighbour", format!("{next_hop} is at {mac}"));
            }
            FlowStep::Limit(hit) => self.describe_limit(hit, trace),
            FlowStep::PublicSource(address) => {
                let kind: &str = if self.is_virtual_address(address) {
                    ", a virtual address"
                } else if self.routes.is_local_address(address) {
                    ", an address of the egress interface"
                } else {
                    ""
                };
                trace.add_step("leaves_as", format!("source address translated to {address}{kind}"));
            }
        }
    }

    fn describe_route(&self, query: &FlowQuery, port: PortId, next_hop: Addr, trace: &mut FlowTrace) {
        let key = RouteKey::new(&trace.real, Some(query.ingress));
        let via: String = if next_hop == key.dst { String::new() } else { format!(", next hop {next_hop}") };
        let choice: String = match self.routes.route(&key) {
            _ if trace.has_session => ", as for the existing session".to_owned(),
            Some(Route::Via(hops)) if hops.len() > 1 => {
                format!("; the route has {} ECMP next hops, so other flows may use another one", hops.len())
            }
            _ => String::new(),
        };
        let rule: Option<&str> = self.routes.diverting_rule(&key).filter(|_| !trace.has_session);
        let rule: String = rule.map(|text| format!(", by routing rule `{text}`")).unwrap_or_default();
        let hairpin: &str = if port == query.ingress && port != TUNNEL_PORT {
            "; the packet leaves by its ingress interface (hairpin routing, which is supported)"
        } else {
            ""
        };
        trace.next_hop = Some((port, next_hop));
        trace.add_step("route", format!("interface {}{via}{rule}{choice}{hairpin}", self.port_name(port)));
    }

    fn describe_rule(&self, query: &FlowQuery, decision: PolicyDecision, trace: &mut FlowTrace) {
        trace.decision = Some(decision);
        let real: Tuple = trace.real;
        let revision: String = self.revision().map_or("candidate".to_owned(), |it| format!("revision {it}"));
        let index: Option<usize> = self.policy.rules().iter().position(|rule| Some(rule.id) == decision.rule);
        let flow = Flow::translated(trace.zones, &query.tuple, &real);
        let retired: &str = address_lists::describe_retired_match(self.policy, flow);
        let skipped: Vec<String> =
            schedules::describe_skipped_rules(self.policy, self.policy_file, self.time, flow, index);
        let is_timed: bool = index.is_some_and(|index| self.policy_file.rules[index].timing.is_some());
        if self.time.is_none() && (is_timed || !skipped.is_empty()) {
            trace.add_uncertainty("the result can change once the cluster's time is known");
        }
        skipped.into_iter().for_each(|description| trace.add_step("schedule", description));
        let Some(index) = index else {
            let [from, to] = trace.zones.map(|zone| self.names.zone_name(zone));
            return trace.add_failed_step(
                "rule",
                format!(
                    "no rule from zone {from} to zone {to} matches (policy {revision}): denied \
                     by default{retired}"
                ),
            );
        };
        let rule = &self.policy.rules()[index];
        let timing = schedules::describe_timing(self.policy_file, &self.policy_file.rules[index], self.time);
        let name = format!("{}/{}/{}", rule.from_zone, rule.to_zone, rule.name);
        let action = match decision.action {
            Action::Permit => "permit",
            Action::Deny => "deny",
            Action::Reject => "reject",
        };
        let list_matches =
            address_lists::describe_matching_entries(self.policy_file, self.address_lists, rule, &real);
        let description = format!(
            "{name}, line {} of {revision}: {action}{list_matches}{}{timing}{retired}",
            rule.line,
            nat64::describe_reach(self.policy_file, index, flow)
        );
        (trace.explanation.rule, trace.explanation.rule_line_number) = (Some(name), Some(rule.line));
        match decision.action {
            Action::Permit => {
                trace.add_step("rule", description);
                if let Some(limit) = self.named_limit(trace).filter(|it| it.has_bandwidth()) {
                    trace.add_step("bandwidth", bandwidth_limit_details(limit).to_string());
                }
            }
            Action::Deny | Action::Reject => trace.add_failed_step("rule", description),
        }
    }

    fn describe_uplink(
        &self,
        query: &FlowQuery,
        port: PortId,
        next_hop: Addr,
        role: UplinkRole,
        trace: &mut FlowTrace,
    ) {
        let by_best_route = |consequence: &str| {
            format!(
                "no route to {} uses interface {}, so replies follow the best route{consequence}",
                query.tuple.src,
                self.port_name(query.ingress)
            )
        };
        let remark: String = match (role, trace.has_session) {
            (UplinkRole::DroppedReplies, _) => {
                by_best_route(" into another zone, and are dropped as `zone_mismatch`")
            }
            (UplinkRole::Requests, true) => "the existing session uses this uplink".to_owned(),
            (UplinkRole::Requests, false) => "a new session starts on this uplink".to_owned(),
            (_, true) => "the existing session's replies use this uplink".to_owned(),
            (UplinkRole::RepliesByBestRoute, false) if port != query.ingress => by_best_route(""),
            (_, false) => "replies leave by the interface on which the connection arrives".to_owned(),
        };
        let is_gateway: bool = ![trace.real.src, trace.real.dst].contains(&next_hop);
        let uplink = UplinkDetails {
            port: Some(self.port_name(port).to_owned()),
            gateway: is_gateway.then(|| next_hop.to_string()),
            is_lost: false,
        };
        trace.add_step("uplink", format!("{uplink}; {remark}"));
        trace.explanation.uplink = Some(uplink);
    }

    /// Reports the limit that the flow would reach, or otherwise the named limit that applies to it.
    fn describe_limit(&self, hit: Option<LimitHit>, trace: &mut FlowTrace) {
        if let Some(hit) = hit {
            let kind: &str = if limits::is_table_limit(&hit) { "table" } else { "limit" };
            match limits::describe_reached_limit(hit, self.policy) {
                (description, true) => trace.add_failed_step(kind, description),
                (description, false) => trace.add_step(kind, description),
            }
        } else if let Some(limit) =
            self.named_limit(trace).filter(|it| it.restricts_sessions() || !it.has_bandwidth())
        {
            trace.add_step("limit", limits::describe_unreached_limit(limit));
        }
    }

    fn named_limit(&self, trace: &FlowTrace) -> Option<&NamedLimit> {
        self.policy.named_limit(trace.decision?.limit?)
    }
}

fn describe_path_rule(rule: PathRule) -> String {
    let (row, result): (u8, &str) = match rule {
        PathRule::Unchanged => (1, "takes its ordinary route"),
        PathRule::ArrivalInterface => (1, "is answered through the interface on which it arrived"),
        PathRule::Stays => (2, "stays on its uplink, which is up"),
        PathRule::Moves => (3, "moves to the best route"),
        PathRule::StaysWhileWorking => (4, "stays on its uplink while it gets replies"),
        PathRule::StaysWithoutAlternative => {
            (4, "stays on its uplink, because the best route is down or denies it")
        }
        PathRule::NotKept => (4, "is about to end, because `keep_sessions` excludes it"),
        PathRule::Ends => (5, "is about to end, so that the host can start again on the best route"),
        PathRule::Waits => (6, "waits for its route to return"),
    };
    format!("the session {result} (row {row} of the path table in session-behaviour.md)")
}

fn describe_translation(received: &Tuple, real: &Tuple) -> String {
    if real.is_nat64() {
        let embedded: Tuple = received.with_embedded_destination();
        let dnat: Option<String> =
            (embedded != *real).then(|| format!(", and {}", describe_dnat(&embedded, real)));
        format!(
            "in the NAT64 prefix, {} stands for {}{}",
            received.dst,
            embedded.dst,
            dnat.unwrap_or_default()
        )
    } else if received.dst.is_v4() {
        describe_dnat(received, real)
    } else {
        format!("prefix translation maps {} to the internal address {}", received.dst, real.dst)
    }
}

fn describe_dnat(received: &Tuple, real: &Tuple) -> String {
    let [public, server] = [received, real].map(|tuple| format_endpoint(tuple.dst, tuple.dst_port));
    format!("destination NAT translates {public} to {server}")
}
