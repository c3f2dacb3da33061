//! Converts the decisions of NAT chains to `[[destination_nat]]` and `[[source_nat]]` tables.
//!
//! Flows whose translation cannot be reproduced are denied, so that they neither pass untranslated nor fall
//! through to a later table.

mod source;

use super::super::draft::{DraftDestinationNat, DraftPolicy, NameAllocator};
use super::super::report::{ImportReport, TrafficEffect};
use super::decisions::{
    FlowDecision, Verdict, build_overlap_index, flows_captured_by_widening, flows_reaching_decision,
    widen_to_zones,
};
use super::encoding::{self, IpFamily, MAX_PORT, TCP, UDP};
use super::flows::{
    FLOW_KIND_DNAT, FLOW_KIND_TO_ROUTER, FLOW_KIND_UNTRANSLATED, FlowAxis, FlowSet, LimitExceeded, WorkBudget,
};
use super::matching::{NatMappings, PortForward, UNKNOWN_ROUTER_ADDRESSES_REASON};
use super::objects::ObjectWriter;
use super::ranges::RangeSet;
use super::ruleset::{NatTarget, Ruleset};
use super::zones::ZoneMap;
use crate::draft::format_port_range;
use tidegate_rules::NAT_RULES_PER_KIND_MAX;

/// Maximum length of a list in `[[destination_nat]]`.
const MAX_DNAT_LIST_LEN: usize = 64;
/// Up to this many port ranges are written as separate tables instead of one table with a port list.
const MAX_DNAT_RANGES_WRITTEN_SEPARATELY: usize = 4;
/// Up to this many zones get a table each. Beyond that, exempting the other zones may need fewer tables.
const MAX_ZONES_LISTED_SEPARATELY: usize = 3;
const NAT_RULE_LIMIT_DESCRIPTION: &str = "NAT rules than a policy can hold";
const IPV6_NAT_REASON: &str = "IPv6 NAT cannot be imported";

/// The `protocol`, `destination_port` and `port` fields of a `[[destination_nat]]` table.
type DnatProtocolAndPortFields = (Vec<String>, Vec<String>, Option<u16>);

/// Writes the NAT tables, and collects the flows that must be denied.
pub(super) struct NatWriter<'n> {
    pub(super) ruleset: &'n Ruleset,
    pub(super) zones: &'n ZoneMap,
    pub(super) work_budget: &'n WorkBudget,
    pub(super) name_allocator: NameAllocator,
    pub(super) nat_mappings: NatMappings,
    /// Transit flows that must be denied.
    pub(super) transit_deny_decisions: Vec<FlowDecision>,
    /// Flows to the router itself that must be denied.
    pub(super) to_router_deny_decisions: Vec<FlowDecision>,
    /// Flows to the router's own addresses that port forwards redirect.
    pub(super) port_forward_decisions: Vec<FlowDecision>,
    pub(super) pool_ranges_and_names: Vec<((u128, u128), String)>,
}

impl NatWriter<'_> {
    pub(super) fn write_destination_nat(
        &mut self,
        decisions: &[FlowDecision],
        objects: &mut ObjectWriter<'_>,
        report: &mut ImportReport,
    ) -> Result<(), LimitExceeded> {
        let router_addresses = self.zones.router_addresses();
        let last_dnat = decisions.iter().rposition(|decision| matches!(decision.verdict, Verdict::Dnat(_)));
        let overlap_index = build_overlap_index(decisions);
        for (i, decision) in decisions.iter().enumerate() {
            self.work_budget.current_location_id.set(decision.location_id);
            let is_local = !decision.flows[FlowAxis::FlowKind].contains(FLOW_KIND_UNTRANSLATED);
            if is_local && !decision.flows[FlowAxis::Destination].overlaps(&encoding::unicast_addresses()) {
                continue;
            }
            let mut later = decisions.get(i + 1..=last_dnat.unwrap_or(0)).unwrap_or_default().iter();
            let wider = self.widen_for_dnat(&decision.flows);
            self.work_budget.spend(later.len())?;
            let shadows_later_nat =
                later.any(|next| matches!(next.verdict, Verdict::Dnat(_)) && next.flows.overlaps(&wider));
            if decision.verdict == Verdict::Accept && !shadows_later_nat {
                continue;
            }
            let is_v6 = IpFamily::from_addresses(&wider[FlowAxis::Source]) == Some(IpFamily::V6);
            let is_exact = decision.verdict.is_deny_or_reject()
                || flows_captured_by_widening(decisions, &overlap_index, i, &wider, self.work_budget)?
                    .is_empty();
            let unsupported_reason: Option<&str> =
                unsupported_dnat_reason(decision, &wider, is_exact, router_addresses.as_ref());
            if let (Verdict::Dnat(target), None) = (decision.verdict, unsupported_reason) {
                let later_dnat =
                    decisions[i + 1..].iter().filter(|next| matches!(next.verdict, Verdict::Dnat(_)));
                match self.split_off_exempt_zones(&wider, FlowAxis::Ingress, later_dnat) {
                    Some((exempt, from_any_zone)) => {
                        self.write_dnat_tables(decision.location_id, &exempt, None, objects)?;
                        self.write_dnat_tables(decision.location_id, &from_any_zone, Some(target), objects)?;
                    }
                    None => self.write_dnat_tables(decision.location_id, &wider, Some(target), objects)?,
                }
                self.record_port_forward(&wider, target);
                for flows in flows_reaching_decision(decisions, i, wider, self.work_budget)? {
                    self.port_forward_decisions.extend(
                        self.flows_addressed_to_router(&flows).map(|flows| decision.with_flows(flows)),
                    );
                }
                continue;
            }
            if shadows_later_nat && !is_v6 {
                self.write_dnat_tables(decision.location_id, &wider, None, objects)?;
            }
            if unsupported_reason.is_none() && !decision.verdict.is_deny_or_reject() {
                continue;
            }
            // If a `keep` table was written to exempt these flows from later port forwards, it covers the
            // widened flows. None of them is translated, so all must be denied.
            let flows = if shadows_later_nat && !is_v6 { wider } else { decision.flows.clone() };
            let is_wider = flows != decision.flows;
            let reason = decision
                .deny_widening_reason
                .as_deref()
                .or(unsupported_reason)
                .or(is_wider.then_some(
                "this rule blocks some of the traffic to a port forward. Tidegate cannot check all of the \
                 rule's conditions, so it blocks more traffic than the original rule did",
            ));
            self.report_imported_as_deny(decision, reason, report);
            for flows in flows_reaching_decision(decisions, i, flows, self.work_budget)? {
                let denial = |flows| FlowDecision {
                    verdict: Verdict::Deny,
                    deny_widening_reason: reason.map(Into::into),
                    ..decision.with_flows(flows)
                };
                if flows[FlowAxis::FlowKind].contains(FLOW_KIND_UNTRANSLATED) {
                    self.transit_deny_decisions.extend(
                        flows
                            .replace_axis(FlowAxis::FlowKind, RangeSet::from_values([FLOW_KIND_UNTRANSLATED]))
                            .map(denial),
                    );
                }
                self.to_router_deny_decisions.extend(self.flows_addressed_to_router(&flows).map(denial));
            }
        }
        Ok(())
    }

    /// Appends a no-op table that uses `interface` if a public NAT address may be one of the router's own. A
    /// node translates its interface addresses only if some table uses `interface`.
    pub(super) fn append_noop_interface_nat_table(
        &mut self,
        objects: &mut ObjectWriter<'_>,
    ) -> Result<(), LimitExceeded> {
        let router_addresses = self.zones.router_addresses().unwrap_or_else(encoding::unicast_addresses);
        let uses_router_address = self
            .pool_ranges_and_names
            .iter()
            .any(|((first, last), _)| router_addresses.overlaps(&RangeSet::from_range(*first, *last)))
            || self
                .nat_mappings
                .port_forwards
                .iter()
                .any(|forward| router_addresses.overlaps(&forward.before_dnat[FlowAxis::Destination]));
        if !uses_router_address || nat_uses_interface_keyword(&objects.draft_policy) {
            return Ok(());
        }
        if objects.draft_policy.destination_nat.len() >= NAT_RULES_PER_KIND_MAX {
            return Err(LimitExceeded {
                location_id: self.work_budget.current_location_id.get(),
                resource_description: NAT_RULE_LIMIT_DESCRIPTION,
            });
        }
        objects.draft_policy.destination_nat.push(DraftDestinationNat {
            name: self.name_allocator.allocate("own-addresses", |_| true),
            from_zone: "any".to_owned(),
            destination: vec!["interface".to_owned()],
            translated_address: "keep".to_owned(),
            ..Default::default()
        });
        Ok(())
    }

    /// Restates "all zones but a few" on an interface axis as two sets: the flows of the other zones, which need
    /// `keep` tables, and the flows of all zones. Returns `None` if that saves no tables, or if the `keep` tables
    /// could hide one of the `later` translations.
    fn split_off_exempt_zones<'d>(
        &self,
        flows: &FlowSet,
        axis: FlowAxis,
        mut later: impl Iterator<Item = &'d FlowDecision>,
    ) -> Option<(FlowSet, FlowSet)> {
        let all_interfaces: RangeSet =
            RangeSet::from_range(0, self.zones.interface_count().checked_sub(1)? as u128);
        let exempt: FlowSet = flows.replace_axis(axis, all_interfaces.subtract(&flows[axis]))?;
        let [listed_count, exempt_count]: [usize; 2] =
            [flows, &exempt].map(|flows| self.zones.zone_names(&flows[axis]).len());
        let is_shorter: bool = listed_count > MAX_ZONES_LISTED_SEPARATELY.max(exempt_count + 1);
        // A table for one of the router's own addresses also matches the flows that name that address.
        let hidden: FlowSet = exempt.replace_axis(
            FlowAxis::FlowKind,
            RangeSet::from_values([FLOW_KIND_UNTRANSLATED, FLOW_KIND_DNAT, FLOW_KIND_TO_ROUTER]),
        )?;
        if !is_shorter || later.any(|next| next.flows.overlaps(&hidden)) {
            return None;
        }
        Some((exempt, flows.replace_axis(axis, all_interfaces)?))
    }

    /// Returns the flows that may be addressed to the router, widened to all destinations because zone
    /// services do not match on the destination address.
    fn flows_addressed_to_router(&self, flows: &FlowSet) -> Option<FlowSet> {
        let router_addresses = self.zones.router_addresses().unwrap_or_else(encoding::unicast_addresses);
        let flows = flows
            .restrict_axis(FlowAxis::FlowKind, &RangeSet::from_values([FLOW_KIND_TO_ROUTER]))?
            .restrict_axis(FlowAxis::Destination, &router_addresses)?;
        flows
            .replace_axis(FlowAxis::FlowKind, RangeSet::from_values([FLOW_KIND_UNTRANSLATED]))?
            .replace_axis(FlowAxis::Destination, RangeSet::from_range(0, u128::MAX))
    }

    fn report_imported_as_deny(
        &self,
        decision: &FlowDecision,
        reason: Option<&str>,
        report: &mut ImportReport,
    ) {
        if let Some(reason) = reason {
            report.add_finding(
                decision.location_id,
                reason,
                TrafficEffect::ImportedAsDeny,
                Some(self.ruleset.rule_or_chain_name(decision.location_id)),
            );
        }
    }

    /// Allocates a name for the next NAT table. `table_count` is the current number of tables. Fails if the limit
    /// is reached.
    fn allocate_nat_table_name(
        &mut self,
        location_id: u32,
        table_count: usize,
    ) -> Result<String, LimitExceeded> {
        if table_count >= NAT_RULES_PER_KIND_MAX {
            return Err(LimitExceeded { location_id, resource_description: NAT_RULE_LIMIT_DESCRIPTION });
        }
        Ok(self.ruleset.allocate_policy_entry_name(location_id, &mut self.name_allocator))
    }

    /// Returns the smallest superset of `flows` that a `[[destination_nat]]` table can match.
    fn widen_for_dnat(&self, flows: &FlowSet) -> FlowSet {
        let services = &flows[FlowAxis::Service];
        let other_protocols = encoding::split_by_protocol(services).into_iter().map(|(protocol, _)| protocol);
        let other_protocols =
            RangeSet::from_values(other_protocols.filter(|protocol| !matches!(*protocol, TCP | UDP)));
        let is_local = !flows[FlowAxis::FlowKind].contains(FLOW_KIND_UNTRANSLATED);
        let is_any_destination = flows[FlowAxis::Destination]
            .covers(&encoding::unicast_addresses().intersect(&IpFamily::V4.all_encoded_addresses()));
        let kinds = if is_local && is_any_destination {
            vec![FLOW_KIND_TO_ROUTER]
        } else {
            vec![FLOW_KIND_UNTRANSLATED, FLOW_KIND_TO_ROUTER]
        };
        let wider = [
            (
                FlowAxis::Service,
                services.union(
                    &encoding::services_of_protocols(&other_protocols).intersect(&encoding::all_services()),
                ),
            ),
            (FlowAxis::SourcePort, RangeSet::from_range(0, MAX_PORT)),
            (FlowAxis::FlowKind, RangeSet::from_values(kinds)),
        ];
        let widen = |flows: FlowSet, (axis, values)| flows.replace_axis(axis, values).unwrap_or(flows);
        wider.into_iter().fold(widen_to_zones(flows, self.zones), widen)
    }

    /// Writes the `[[destination_nat]]` tables that translate `flows` to `target`, or `keep` tables, which
    /// leave them untranslated, if `target` is `None`.
    fn write_dnat_tables(
        &mut self,
        location_id: u32,
        flows: &FlowSet,
        target: Option<NatTarget>,
        objects: &mut ObjectWriter<'_>,
    ) -> Result<(), LimitExceeded> {
        let v4 = IpFamily::V4.all_encoded_addresses();
        let ipv4_destinations = flows[FlowAxis::Destination].intersect(&v4);
        let destination = match flows[FlowAxis::FlowKind].contains(FLOW_KIND_UNTRANSLATED) {
            _ if ipv4_destinations.is_empty() => return Ok(()),
            false => vec!["interface".to_owned()],
            true if ipv4_destinations == v4 => vec!["any".to_owned()],
            true => encoding::format_prefixes(&ipv4_destinations),
        };
        let source = ipv4_address_list(&flows[FlowAxis::Source], objects)?;
        let address = target
            .map_or("keep".to_owned(), |target| encoding::decode_address(target.address_range.0).to_string());
        for (protocol, destination_port, port) in
            dnat_port_fields(flows, target.and_then(|target| target.port_range)).unwrap_or_default()
        {
            for from in self.zones.zone_names(&flows[FlowAxis::Ingress]) {
                let name =
                    self.allocate_nat_table_name(location_id, objects.draft_policy.destination_nat.len())?;
                objects.draft_policy.destination_nat.push(DraftDestinationNat {
                    name,
                    from_zone: from,
                    source: source.clone(),
                    destination: destination.clone(),
                    protocol: protocol.clone(),
                    destination_port: destination_port.clone(),
                    translated_address: address.clone(),
                    translated_port: port,
                });
            }
        }
        Ok(())
    }

    /// Records a port forward with its translated flows, which are the flows that filter rules see.
    fn record_port_forward(&mut self, before_dnat: &FlowSet, target: NatTarget) {
        let services = match target.port_range {
            Some((port, last)) if port == last => {
                let protocols =
                    encoding::split_by_protocol(&before_dnat[FlowAxis::Service]).into_iter().map(|(p, _)| p);
                encoding::encode_services(protocols, &RangeSet::from_values([port]))
            }
            _ => before_dnat[FlowAxis::Service].clone(),
        };
        let after_dnat =
            before_dnat.replace_axis(FlowAxis::FlowKind, RangeSet::from_values([FLOW_KIND_DNAT]));
        let after_dnat = after_dnat.and_then(|flows| {
            flows.replace_axis(FlowAxis::Destination, RangeSet::from_values([target.address_range.0]))
        });
        let after_dnat = after_dnat.and_then(|flows| flows.replace_axis(FlowAxis::Service, services));
        self.nat_mappings.port_forwards.extend(
            after_dnat.map(|after_dnat| PortForward { before_dnat: before_dnat.clone(), after_dnat }),
        );
    }
}

/// Returns the reason why `[[destination_nat]]` tables cannot reproduce a decision, or `None` if they can. `wider`
/// holds the flows that the tables would match. `is_exact` is false if matching those would change the verdict
/// of other flows.
fn unsupported_dnat_reason(
    decision: &FlowDecision,
    wider: &FlowSet,
    is_exact: bool,
    router_addresses: Option<&RangeSet>,
) -> Option<&'static str> {
    let is_local: bool = !decision.flows[FlowAxis::FlowKind].contains(FLOW_KIND_UNTRANSLATED);
    let is_v6: bool = IpFamily::from_addresses(&wider[FlowAxis::Source]) == Some(IpFamily::V6);
    match decision.verdict {
        Verdict::Dnat(_) if is_v6 => Some(IPV6_NAT_REASON),
        Verdict::Dnat(NatTarget { address_range: (first, last), .. }) if first != last => {
            Some("destination NAT to more than one server is not supported; matching traffic is denied")
        }
        Verdict::Dnat(NatTarget { address_range: (server, _), .. })
            if !encoding::unicast_addresses().contains(server)
                || router_addresses.is_some_and(|router_addresses| router_addresses.contains(server)) =>
        {
            Some("redirecting traffic to the node itself is not supported; matching traffic is denied")
        }
        Verdict::Dnat(NatTarget { address_range: (server, _), .. })
            if !encoding::decode_address(server).is_ipv4() =>
        {
            Some(IPV6_NAT_REASON)
        }
        Verdict::Dnat(target) if dnat_port_fields(wider, target.port_range).is_none() => Some(
            "the import can convert a port mapping only if it maps at most 64 TCP or UDP ports to a \
             single port; matching traffic is denied",
        ),
        _ if !is_exact && is_local && wider[FlowAxis::FlowKind].contains(FLOW_KIND_UNTRANSLATED) => {
            Some(UNKNOWN_ROUTER_ADDRESSES_REASON)
        }
        _ if !is_exact => Some(
            "Tidegate's destination NAT can match only on zone, addresses, protocol and destination \
             port, but this rule has other conditions; matching traffic is denied",
        ),
        _ => None,
    }
}

/// Returns true if any NAT table uses the address keyword `interface`, which a cluster rejects.
pub(super) fn nat_uses_interface_keyword(draft: &DraftPolicy) -> bool {
    let sources = draft.source_nat.iter().map(|table| &table.translated_address);
    sources
        .chain(draft.destination_nat.iter().flat_map(|table| &table.destination))
        .any(|address| address == "interface")
}

/// Returns the address list for the IPv4 part of `addresses`. The list is empty if it covers all of IPv4.
fn ipv4_address_list(
    addresses: &RangeSet,
    objects: &mut ObjectWriter<'_>,
) -> Result<Vec<String>, LimitExceeded> {
    let v4 = IpFamily::V4.all_encoded_addresses();
    if addresses.covers(&v4) { Ok(Vec::new()) } else { objects.address_list(&addresses.intersect(&v4)) }
}

/// Returns the protocol and port fields of the tables that match the services of `flows` and translate them
/// to the port range `target_ports`. Returns `None` if the mapping cannot be expressed.
fn dnat_port_fields(
    flows: &FlowSet,
    target_ports: Option<(u128, u128)>,
) -> Option<Vec<DnatProtocolAndPortFields>> {
    if target_ports.is_none() && flows[FlowAxis::Service].covers(&encoding::all_services()) {
        return Some(vec![DnatProtocolAndPortFields::default()]);
    }
    let (mut fields, mut portless_protocols) = (Vec::new(), Vec::new());
    for (protocol, ports) in encoding::split_by_protocol(&flows[FlowAxis::Service]) {
        let name = match protocol {
            TCP => "tcp".to_owned(),
            UDP => "udp".to_owned(),
            _ if target_ports.is_some() => return None,
            _ => protocol.to_string(),
        };
        // The kernel keeps the port if it is within the target range, and otherwise chooses a port from that
        // range.
        let remapped =
            target_ports.filter(|(first, last)| !RangeSet::from_range(*first, *last).covers(&ports));
        match remapped {
            Some((port, last))
                if port == last && port > 0 && ports.values().nth(MAX_DNAT_LIST_LEN).is_none() =>
            {
                fields.extend(
                    ports
                        .values()
                        .map(|from| (vec![name.clone()], vec![from.to_string()], Some(port as u16))),
                );
            }
            Some(_) => return None,
            None if !matches!(protocol, TCP | UDP) || ports.iter().eq([(0, MAX_PORT)]) => {
                portless_protocols.push(name)
            }
            None => {
                let texts: Vec<_> = ports.iter().map(format_port_range).collect();
                let ports_per_table =
                    if texts.len() <= MAX_DNAT_RANGES_WRITTEN_SEPARATELY { 1 } else { MAX_DNAT_LIST_LEN };
                fields.extend(
                    texts.chunks(ports_per_table).map(|ports| (vec![name.clone()], ports.to_vec(), None)),
                );
            }
        }
    }
    fields.extend(
        portless_protocols.chunks(MAX_DNAT_LIST_LEN).map(|protocols| (protocols.to_vec(), Vec::new(), None)),
    );
    Some(fields)
}
