//! Converts netfilter's per-packet conditions to the sets of flows that they match.
//!
//! A policy matches flows by their real addresses. Netfilter matches packets as they appear at a hook:
//! replies have source and destination swapped, and packets carry public addresses before DNAT and after
//! SNAT.

mod addresses;

use super::super::schedules::UNKNOWN_TIME_ZONE_REASON;
use super::decisions::FlowDecision;
use super::encoding::{self, ICMP_QUERY_AND_REPLY_TYPES, PROTOCOLS_WITH_PORTS, TCP};
use super::flows::{
    FLOW_KIND_DNAT, FlowAxis, FlowSet, LOCAL_AXES, LimitExceeded, WorkBudget, merge_flow_sets, subtract_all,
};
use super::lists::ListRegistry;
use super::ranges::RangeSet;
use super::ruleset::{
    DynamicList, Guard, Hook, MatchCondition, PRIORITY_CONNTRACK, PRIORITY_DSTNAT, PRIORITY_SRCNAT,
    PacketSide,
};
use super::zones::ZoneMap;
use std::collections::BTreeSet;
use std::rc::Rc;

pub(super) const UNKNOWN_ROUTER_ADDRESSES_REASON: &str =
    "the rule depends on the router's own addresses; specify them with `--address`";

/// The classes of packets in a flow that netfilter may treat differently.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum PacketClass {
    First,
    /// The client's packets after the first.
    Later,
    Replies,
}

/// Flows that have added one of their addresses to a [`DynamicList`].
pub(super) struct ListedFlows {
    pub(super) list: Rc<str>,
    /// True for the server's address, and false for the client's.
    pub(super) is_server: bool,
    pub(super) flows: Vec<FlowSet>,
}

/// Distinguishes transit flows from flows to the router itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum FlowPath {
    Transit,
    ToRouter,
    /// Not yet determined, because destination NAT has not been applied.
    Undetermined,
}

impl FlowPath {
    /// Returns the hooks whose filter chains see this class of packets.
    pub(super) fn hooks(self, packet_class: PacketClass) -> &'static [Hook] {
        match (self, packet_class) {
            (FlowPath::ToRouter, PacketClass::Replies) => &[Hook::Output, Hook::Postrouting],
            (FlowPath::ToRouter, _) => &[Hook::Input, Hook::Prerouting],
            _ => &[Hook::Forward, Hook::Prerouting, Hook::Postrouting],
        }
    }
}

/// Identifies the guard conditions that a packet violates together.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum GuardId<'r> {
    /// One guard, by its address in memory. Equal guards in different rules count their traffic separately.
    Single(*const Guard),
    /// All reverse-path checks.
    ReversePath,
    /// All matches on the ipset with this name, which rules fill.
    FilledIpset(&'r str),
}

impl GuardId<'_> {
    pub(super) fn of(guard: &Rc<Guard>) -> Self {
        if **guard == Guard::ReversePath { GuardId::ReversePath } else { GuardId::Single(Rc::as_ptr(guard)) }
    }
}

/// A port forward, described by its flows before and after destination NAT.
#[derive(Debug)]
pub(super) struct PortForward {
    pub(super) before_dnat: FlowSet,
    pub(super) after_dnat: FlowSet,
}

/// The NAT that the router performs.
#[derive(Debug, Default)]
pub(super) struct NatMappings {
    pub(super) port_forwards: Vec<PortForward>,
    /// Disjoint decisions for the flows whose source is translated.
    pub(super) snat_decisions: Vec<FlowDecision>,
    /// The flows whose source address after SNAT is unknown, because a skipped rule may apply to them.
    pub(super) flows_of_skipped_snat_rules: Vec<FlowSet>,
}

/// Flows that match a condition, and optionally the reason why the import cannot tell whether they really
/// match.
pub(super) type FlowsAndUncertaintyReason = (FlowSet, Option<Rc<str>>);

/// The context in which conditions are evaluated: one class of packets, as seen by a base chain.
#[derive(Clone, Copy)]
pub(super) struct ConditionEvalContext<'v> {
    /// The set of all flows under consideration.
    pub(super) all_flows: &'v FlowSet,
    pub(super) zones: &'v ZoneMap,
    pub(super) nat_mappings: &'v NatMappings,
    pub(super) budget: &'v WorkBudget,
    pub(super) lists: &'v ListRegistry,
    /// True if ipsets become address lists.
    pub(super) use_address_lists: bool,
    pub(super) is_time_zone_known: bool,
    pub(super) ipsets_filled_by_rules: &'v BTreeSet<String>,
    pub(super) listed_flows: &'v [ListedFlows],
    /// The guards that the packets violate. Ordinary traffic violates none.
    pub(super) violated_guards: &'v BTreeSet<GuardId<'v>>,
    pub(super) path: FlowPath,
    pub(super) packet_class: PacketClass,
    pub(super) hook: Hook,
    pub(super) chain_priority: i64,
    /// True if the base chain is a NAT chain.
    pub(super) is_nat: bool,
}

impl ConditionEvalContext<'_> {
    /// Restricts `matches` to the flows that satisfy all `conditions`.
    pub(super) fn restrict_by_conditions(
        &self,
        mut matches: Vec<FlowsAndUncertaintyReason>,
        conditions: &[MatchCondition],
    ) -> Result<Vec<FlowsAndUncertaintyReason>, LimitExceeded> {
        for condition in conditions {
            if matches.is_empty() {
                break;
            }
            let (satisfying, mut common) = (self.match_condition(condition)?, Vec::new());
            for (a, uncertainty) in &matches {
                for (b, other_uncertainty) in &satisfying {
                    common.extend(
                        a.intersect(b, self.budget)?
                            .map(|flows| (flows, uncertainty.clone().or(other_uncertainty.clone()))),
                    );
                }
            }
            matches = common;
        }
        Ok(matches)
    }

    /// Returns the flows whose packets satisfy `condition` in this context.
    fn match_condition(
        &self,
        condition: &MatchCondition,
    ) -> Result<Vec<FlowsAndUncertaintyReason>, LimitExceeded> {
        self.budget.spend(4)?;
        Ok(match condition {
            MatchCondition::Constant(is_match) => self.all_flows_if(*is_match),
            MatchCondition::Unsupported(reason) => vec![(self.all_flows.clone(), Some(reason.clone()))],
            MatchCondition::Not(condition) => self.match_not(condition)?,
            MatchCondition::All(conditions) => {
                self.restrict_by_conditions(self.all_flows_if(true), conditions)?
            }
            MatchCondition::Any(conditions) => self.match_any(conditions)?,
            MatchCondition::Family(family) => {
                self.match_axis(FlowAxis::Source, &family.all_encoded_addresses())
            }
            MatchCondition::Interface(side, name) => self.match_interface(*side, name)?,
            MatchCondition::Address(side, addresses) => self.match_address(*side, addresses)?,
            MatchCondition::Protocol(protocols) => {
                self.match_axis(FlowAxis::Service, &encoding::services_of_protocols(protocols))
            }
            MatchCondition::Port(side, ports) => self.match_port(*side, ports)?,
            MatchCondition::IcmpType(protocol, types) => self.match_icmp_type(*protocol, types),
            MatchCondition::TcpFlags(flag_results) => self.match_tcp_flags(flag_results),
            MatchCondition::State { .. }
            | MatchCondition::Reply
            | MatchCondition::Dnat
            | MatchCondition::OriginalAddress(_)
            | MatchCondition::OriginalPort(_)
                if self.is_before_conntrack() =>
            {
                vec![(
                    self.all_flows.clone(),
                    Some("the rule matches on connection state, but its chain runs before conntrack".into()),
                )]
            }
            MatchCondition::State { new, established } => {
                self.all_flows_if(if self.packet_class == PacketClass::First { *new } else { *established })
            }
            MatchCondition::Reply => self.all_flows_if(self.is_reply()),
            MatchCondition::Dnat
                if self.packet_class == PacketClass::First
                    && self.has_public_address_at_hook(PacketSide::Destination) =>
            {
                Vec::new()
            }
            MatchCondition::Dnat => {
                self.match_axis(FlowAxis::FlowKind, &RangeSet::from_values([FLOW_KIND_DNAT]))
            }
            MatchCondition::OriginalAddress(addresses) => {
                self.match_before_dnat(FlowAxis::Destination, addresses)?
            }
            MatchCondition::OriginalPort(ports) => self.match_before_dnat(
                FlowAxis::Service,
                &encoding::encode_services(PROTOCOLS_WITH_PORTS, ports),
            )?,
            MatchCondition::BroadcastOrMulticast => Vec::new(),
            MatchCondition::LocalDestination => self.match_local_destination()?,
            MatchCondition::Violates(guard) => self.all_flows_if(match **guard {
                // Every connection exceeds a maximum of zero.
                Guard::SessionsPerSource { max: 0, .. } | Guard::SessionsPerDestination { max: 0 } => true,
                _ => self.violated_guards.contains(&GuardId::of(guard)),
            }),
            MatchCondition::InIpset(side, name) if self.ipsets_filled_by_rules.contains(&**name) => {
                match self.violated_guards.contains(&GuardId::FilledIpset(name)) {
                    true => self.all_flows_if(true),
                    false => self.match_listed_flows(&DynamicList::new(
                        "ipset",
                        name,
                        *side == PacketSide::Destination,
                    ))?,
                }
            }
            MatchCondition::InIpset(side, name) => self.match_ipset(*side, name),
            MatchCondition::Time(axis, values) => self.match_time(*axis, values),
            MatchCondition::AddedItself(list) => self.match_listed_flows(list)?,
        })
    }

    fn match_time(&self, axis: FlowAxis, values: &RangeSet) -> Vec<FlowsAndUncertaintyReason> {
        let reason: &str = if values.covers(&self.all_flows[axis]) {
            return self.all_flows_if(true);
        } else if self.is_nat {
            "Tidegate's NAT rules cannot depend on the time"
        } else if self.path != FlowPath::Transit {
            "access to the node itself cannot depend on the time"
        } else if LOCAL_AXES.contains(&axis) && !self.is_time_zone_known {
            UNKNOWN_TIME_ZONE_REASON
        } else {
            return self.match_axis(axis, values);
        };
        vec![(self.all_flows.clone(), Some(reason.into()))]
    }

    fn match_listed_flows(
        &self,
        list: &DynamicList,
    ) -> Result<Vec<FlowsAndUncertaintyReason>, LimitExceeded> {
        self.budget.spend(self.listed_flows.len())?;
        let reason: Rc<str> =
            format!("the flow adds its own address to {}, so it counts as a member", list.name).into();
        let is_in_list =
            |it: &&ListedFlows| it.list == list.name && it.is_server == self.is_server_side(list.side);
        let members = self.listed_flows.iter().filter(is_in_list).flat_map(|it| &it.flows);
        // An entry outlives the time at which it was added.
        Ok(members.map(|flows| (flows.at_any_time(), Some(reason.clone()))).collect())
    }

    /// Returns the complement of the flows that satisfy `condition`. An uncertain match stays uncertain.
    fn match_not(&self, condition: &MatchCondition) -> Result<Vec<FlowsAndUncertaintyReason>, LimitExceeded> {
        let mut matches: Vec<FlowsAndUncertaintyReason> = self.match_condition(condition)?;
        let rest: Vec<FlowSet> =
            subtract_all(vec![self.all_flows.clone()], matches.iter().map(|(flows, _)| flows), self.budget)?;
        matches.retain(|(_, uncertainty)| uncertainty.is_some());
        Ok(rest.into_iter().map(|flows| (flows, None)).chain(matches).collect())
    }

    /// Returns the flows that satisfy at least one of `conditions`, with the certain matches first.
    fn match_any(
        &self,
        conditions: &[MatchCondition],
    ) -> Result<Vec<FlowsAndUncertaintyReason>, LimitExceeded> {
        let mut certain: Vec<FlowSet> = Vec::new();
        let mut uncertain: Vec<FlowsAndUncertaintyReason> = Vec::new();
        for condition in conditions {
            for (flows, uncertainty) in self.match_condition(condition)? {
                if uncertainty.is_none() { certain.push(flows) } else { uncertain.push((flows, uncertainty)) }
            }
        }
        let merged: Vec<FlowSet> = merge_flow_sets(certain, self.budget)?;
        Ok(merged.into_iter().map(|flows| (flows, None)).chain(uncertain).collect())
    }

    /// Matches the packet's input or output interface. If the packet has no such interface at this hook, only
    /// the wildcard `*` matches.
    fn match_interface(
        &self,
        side: PacketSide,
        name: &str,
    ) -> Result<Vec<FlowsAndUncertaintyReason>, LimitExceeded> {
        let is_interface_known: bool = match side {
            PacketSide::Source => {
                self.hook != Hook::Output && (self.path == FlowPath::Transit || !self.is_reply())
            }
            PacketSide::Destination => !matches!(self.hook, Hook::Prerouting | Hook::Input),
        };
        self.budget.spend(self.zones.interface_count() / 8)?;
        Ok(match is_interface_known {
            true => self.match_axis(
                if self.is_server_side(side) { FlowAxis::Egress } else { FlowAxis::Ingress },
                &self.zones.matching_interfaces(name),
            ),
            false => self.all_flows_if(name == "*"),
        })
    }

    fn match_port(
        &self,
        side: PacketSide,
        ports: &RangeSet,
    ) -> Result<Vec<FlowsAndUncertaintyReason>, LimitExceeded> {
        if !self.is_server_side(side) {
            let with_ports: Option<FlowSet> = self.all_flows.restrict_axis(
                FlowAxis::Service,
                &encoding::services_of_protocols(&RangeSet::from_values(PROTOCOLS_WITH_PORTS)),
            );
            return Ok(to_certain_matches(
                with_ports.and_then(|flows| flows.restrict_axis(FlowAxis::SourcePort, ports)),
            ));
        }
        let services: RangeSet = encoding::encode_services(PROTOCOLS_WITH_PORTS, ports);
        match self.has_public_address_at_hook(side) {
            true => self.match_before_dnat(FlowAxis::Service, &services),
            false => Ok(self.match_axis(FlowAxis::Service, &services)),
        }
    }

    /// Returns the ICMP queries whose type is in `types`. For replies, compares the type of the reply instead.
    fn match_icmp_type(&self, protocol: u128, types: &RangeSet) -> Vec<FlowsAndUncertaintyReason> {
        let is_listed = |(query_protocol, query, reply): &(u128, u128, u128)| {
            *query_protocol == protocol && types.contains(if self.is_reply() { *reply } else { *query })
        };
        let queries: RangeSet = RangeSet::from_values(
            ICMP_QUERY_AND_REPLY_TYPES.into_iter().filter(is_listed).map(|(_, query, _)| query),
        );
        self.match_axis(FlowAxis::Service, &encoding::encode_services([protocol], &queries))
    }

    /// Matches TCP flows. `flag_results` holds the condition's result for SYN, SYN+ACK, ACK and PSH+ACK. The
    /// match is uncertain if the results differ among the segments that this packet class can contain.
    fn match_tcp_flags(&self, flag_results: &[bool; 4]) -> Vec<FlowsAndUncertaintyReason> {
        let segments: &[bool] = match self.packet_class {
            PacketClass::First => &flag_results[..1],
            PacketClass::Replies => &flag_results[1..],
            PacketClass::Later => &flag_results[2..],
        };
        let uncertainty: Option<Rc<str>> =
            segments.contains(&false).then(|| "Tidegate rules cannot match on TCP flags".into());
        let tcp: Option<FlowSet> = self.all_flows.restrict_axis(
            FlowAxis::Service,
            &encoding::services_of_protocols(&RangeSet::from_values([TCP])),
        );
        tcp.filter(|_| segments.contains(&true)).map(|flows| (flows, uncertainty)).into_iter().collect()
    }

    fn is_reply(&self) -> bool {
        self.packet_class == PacketClass::Replies
    }

    /// Returns true if this endpoint of the packet is the flow's server.
    pub(super) fn is_server_side(&self, side: PacketSide) -> bool {
        (side == PacketSide::Destination) != self.is_reply()
    }

    /// Returns true if the chain may see packets before connection tracking does.
    fn is_before_conntrack(&self) -> bool {
        self.chain_priority <= PRIORITY_CONNTRACK && matches!(self.hook, Hook::Prerouting | Hook::Output)
    }

    /// Returns true if this endpoint of a transit packet has its public address at the current hook: the
    /// destination before DNAT, or the source after SNAT. Returns false on any other path.
    fn has_public_address_at_hook(&self, side: PacketSide) -> bool {
        self.path == FlowPath::Transit
            && match side {
                PacketSide::Destination => {
                    self.hook == Hook::Prerouting && self.chain_priority <= PRIORITY_DSTNAT
                }
                PacketSide::Source => {
                    self.hook == Hook::Postrouting && self.chain_priority >= PRIORITY_SRCNAT
                }
            }
    }

    fn all_flows_if(&self, is_match: bool) -> Vec<FlowsAndUncertaintyReason> {
        to_certain_matches(is_match.then(|| self.all_flows.clone()))
    }

    fn match_axis(&self, axis: FlowAxis, values: &RangeSet) -> Vec<FlowsAndUncertaintyReason> {
        to_certain_matches(self.all_flows.restrict_axis(axis, values))
    }
}

fn to_certain_matches(flows: Option<FlowSet>) -> Vec<FlowsAndUncertaintyReason> {
    flows.map(|flows| (flows, None)).into_iter().collect()
}

/// Returns the flows of `remaining` that remain in a chain after the flows in `returned` have returned from it. Flows
/// that only may have returned remain, marked as uncertain.
pub(super) fn subtract_returned_flows(
    remaining: Vec<FlowsAndUncertaintyReason>,
    returned: Vec<FlowsAndUncertaintyReason>,
    context: ConditionEvalContext<'_>,
) -> Result<Vec<FlowsAndUncertaintyReason>, LimitExceeded> {
    let (maybe_returned, certainly_returned): (Vec<_>, Vec<_>) =
        returned.into_iter().partition(|(_, uncertainty)| uncertainty.is_some());
    let certainly_returned =
        merge_flow_sets(certainly_returned.into_iter().map(|(flows, _)| flows).collect(), context.budget)?;
    let mut rest = Vec::new();
    for (flows, uncertainty) in remaining {
        let staying = subtract_all(vec![flows], &certainly_returned, context.budget)?;
        if uncertainty.is_some() {
            rest.extend(staying.into_iter().map(|flows| (flows, uncertainty.clone())));
            continue;
        }
        let mut uncertain: Vec<(FlowSet, Option<Rc<str>>)> = Vec::new();
        for flows in &staying {
            for (maybe_flows, reason) in &maybe_returned {
                uncertain.extend(
                    flows.intersect(maybe_flows, context.budget)?.map(|flows| (flows, reason.clone())),
                );
            }
        }
        let certain = subtract_all(staying, maybe_returned.iter().map(|(flows, _)| flows), context.budget)?;
        rest.extend(certain.into_iter().map(|flows| (flows, None)).chain(uncertain));
    }
    Ok(rest)
}
