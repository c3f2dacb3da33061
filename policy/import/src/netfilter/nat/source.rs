//! Converts the decisions of postrouting NAT chains to `[[source_nat]]` tables and pools.

use super::super::decisions::{
    FlowDecision, Verdict, build_overlap_index, flows_captured_by_widening, flows_reaching_decision,
    widen_to_zones,
};
use super::super::encoding::{self, IpFamily};
use super::super::flows::{FLOW_KIND_UNTRANSLATED, FlowAxis, FlowSet, LimitExceeded};
use super::super::objects::ObjectWriter;
use super::super::overlaps::OverlapIndex;
use super::super::ranges::RangeSet;
use super::{IPV6_NAT_REASON, NatWriter, ipv4_address_list};
use crate::draft::{DraftNatPool, DraftSourceNat};
use crate::report::{ImportReport, TrafficEffect};
use tidegate_rules::NAT_POOL_ADDRESSES_MAX;

const HAIRPIN_REASON: &str = "this hairpin NAT rule is not needed for the port forward to work. Tidegate changes the \
    source address only of clients on the server's own interface, so the server may see other source addresses than \
    before";
const OTHER_CONDITIONS_REASON: &str = "Tidegate's source NAT can match only on zones and addresses, but this rule has \
    other conditions; matching traffic is denied";

/// How a decision relates to the `[[source_nat]]` table that would represent it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TableFit {
    /// The table changes the translation of no other flow.
    Exact,
    /// The table would also translate other flows, but Tidegate's own hairpin NAT replaces it.
    ReplacedByHairpinNat,
    /// The table would change the translation of other flows.
    TooWide,
}

impl NatWriter<'_> {
    pub(in super::super) fn write_source_nat(
        &mut self,
        decisions: &[FlowDecision],
        all_flows: &FlowSet,
        objects: &mut ObjectWriter<'_>,
        report: &mut ImportReport,
    ) -> Result<(), LimitExceeded> {
        let decisions: Vec<FlowDecision> = self.remove_hairpin_decisions(decisions, all_flows, report)?;
        let overlap_index: OverlapIndex = build_overlap_index(&decisions);
        for (i, decision) in decisions.iter().enumerate() {
            self.work_budget.current_location_id.set(decision.location_id);
            self.work_budget.spend(decisions.len() - i)?;
            let later_snat = decisions[i + 1..].iter().filter(|next| is_snat(next));
            if decision.verdict == Verdict::Accept
                && !later_snat.clone().any(|next| next.flows.overlaps(&decision.flows))
            {
                continue;
            }
            let wider: FlowSet = self.widen_for_snat(&decision.flows, all_flows);
            let is_v6: bool = IpFamily::from_addresses(&wider[FlowAxis::Source]) == Some(IpFamily::V6);
            let address: Result<String, Option<&str>> = match decision.verdict {
                Verdict::Accept if is_v6 => continue,
                verdict if verdict.is_deny_or_reject() => Err(decision.deny_widening_reason.as_deref()),
                _ if is_v6 => Err(Some(IPV6_NAT_REASON)),
                _ if self.table_fit(&decisions, &overlap_index, i, &wider)? != TableFit::Exact => {
                    Err(Some(OTHER_CONDITIONS_REASON))
                }
                Verdict::Snat(addresses) => self.snat_address(addresses, &wider, objects).map_err(Some),
                Verdict::Masquerade => Ok("interface".to_owned()),
                _ => Ok("keep".to_owned()),
            };
            let reached: Vec<FlowSet> =
                flows_reaching_decision(&decisions, i, decision.flows.clone(), self.work_budget)?;
            let address: String = match address {
                Ok(address) => address,
                Err(reason) => {
                    self.report_imported_as_deny(decision, reason, report);
                    self.transit_deny_decisions.extend(reached.into_iter().map(|flows| FlowDecision {
                        verdict: Verdict::Deny,
                        deny_widening_reason: reason.map(Into::into),
                        ..decision.with_flows(flows)
                    }));
                    continue;
                }
            };
            if is_snat(decision) {
                self.record_translated_flows(decision, reached);
            }
            match self.split_off_exempt_zones(&wider, FlowAxis::Egress, later_snat) {
                Some((exempt, to_any_zone)) => {
                    self.write_snat_tables(decision.location_id, &exempt, "keep", objects)?;
                    self.write_snat_tables(decision.location_id, &to_any_zone, &address, objects)?;
                }
                None => self.write_snat_tables(decision.location_id, &wider, &address, objects)?,
            }
        }
        Ok(())
    }

    /// Returns `decisions` without the hairpin rules that no table can express, and reports those rules.
    fn remove_hairpin_decisions(
        &mut self,
        decisions: &[FlowDecision],
        all_flows: &FlowSet,
        report: &mut ImportReport,
    ) -> Result<Vec<FlowDecision>, LimitExceeded> {
        let overlap_index: OverlapIndex = build_overlap_index(decisions);
        let mut kept: Vec<FlowDecision> = Vec::new();
        for (i, decision) in decisions.iter().enumerate() {
            let wider: FlowSet = self.widen_for_snat(&decision.flows, all_flows);
            if !is_snat(decision)
                || self.table_fit(decisions, &overlap_index, i, &wider)? != TableFit::ReplacedByHairpinNat
            {
                kept.push(decision.clone());
                continue;
            }
            let name: &str = self.ruleset.rule_or_chain_name(decision.location_id);
            report.add_finding(decision.location_id, HAIRPIN_REASON, TrafficEffect::NotImported, Some(name));
            let reached: Vec<FlowSet> =
                flows_reaching_decision(decisions, i, decision.flows.clone(), self.work_budget)?;
            self.record_translated_flows(decision, reached);
        }
        Ok(kept)
    }

    /// Classifies decision `i`, whose table would match the flows in `wider`.
    fn table_fit(
        &self,
        decisions: &[FlowDecision],
        overlap_index: &OverlapIndex,
        i: usize,
        wider: &FlowSet,
    ) -> Result<TableFit, LimitExceeded> {
        if flows_captured_by_widening(decisions, overlap_index, i, wider, self.work_budget)?.is_empty() {
            return Ok(TableFit::Exact);
        }
        self.work_budget.spend(self.nat_mappings.port_forwards.len())?;
        Ok(if self.is_hairpin(&decisions[i].flows) {
            TableFit::ReplacedByHairpinNat
        } else {
            TableFit::TooWide
        })
    }

    /// Returns true for the flows of a typical hairpin rule: from a host to itself, only through port forwards, or
    /// to the port of a forwarded server.
    fn is_hairpin(&self, flows: &FlowSet) -> bool {
        let destinations: &RangeSet = &flows[FlowAxis::Destination];
        let is_to_itself: bool =
            flows[FlowAxis::Source] == *destinations && destinations.values().nth(1).is_none();
        let is_specific: bool = !flows[FlowAxis::FlowKind].contains(FLOW_KIND_UNTRANSLATED)
            || !destinations
                .covers(&encoding::unicast_addresses().intersect(&IpFamily::V4.all_encoded_addresses()));
        // The forward may be limited to other clients than the hairpin rule, so compare only the server side.
        let reaches_server = |server: &FlowSet| {
            [FlowAxis::Destination, FlowAxis::Service]
                .into_iter()
                .all(|axis| server[axis].overlaps(&flows[axis]))
        };
        is_to_itself
            || is_specific
                && self.nat_mappings.port_forwards.iter().any(|forward| reaches_server(&forward.after_dnat))
    }

    /// Records the flows whose source the original ruleset translates, for filter rules that run after NAT.
    fn record_translated_flows(&mut self, decision: &FlowDecision, reached: Vec<FlowSet>) {
        self.nat_mappings.snat_decisions.extend(reached.into_iter().map(|flows| decision.with_flows(flows)));
    }

    /// Returns the smallest superset of `flows` that a `[[source_nat]]` table can match.
    fn widen_for_snat(&self, flows: &FlowSet, all_flows: &FlowSet) -> FlowSet {
        [FlowAxis::FlowKind, FlowAxis::Service, FlowAxis::SourcePort]
            .into_iter()
            .fold(widen_to_zones(flows, self.zones), |flows, axis| {
                flows.replace_axis(axis, all_flows[axis].clone()).unwrap_or(flows)
            })
    }

    /// Writes one table for each pair of zones in `flows`.
    fn write_snat_tables(
        &mut self,
        location_id: u32,
        flows: &FlowSet,
        address: &str,
        objects: &mut ObjectWriter<'_>,
    ) -> Result<(), LimitExceeded> {
        let source: Vec<String> = ipv4_address_list(&flows[FlowAxis::Source], objects)?;
        let destination: Vec<String> = ipv4_address_list(&flows[FlowAxis::Destination], objects)?;
        for from in self.zones.zone_names(&flows[FlowAxis::Ingress]) {
            for to in self.zones.zone_names(&flows[FlowAxis::Egress]) {
                let name: String =
                    self.allocate_nat_table_name(location_id, objects.draft_policy.source_nat.len())?;
                objects.draft_policy.source_nat.push(DraftSourceNat {
                    name,
                    from_zone: from.clone(),
                    to_zone: to,
                    source: source.clone(),
                    destination: destination.clone(),
                    translated_address: address.to_owned(),
                });
            }
        }
        Ok(())
    }

    /// Returns the `address` value of a `[[source_nat]]` table for a range of public addresses, and writes a
    /// pool if needed.
    fn snat_address(
        &mut self,
        (first, last): (u128, u128),
        flows: &FlowSet,
        objects: &mut ObjectWriter<'_>,
    ) -> Result<String, &'static str> {
        let primary_address = |i: u128| {
            let interface_addresses = self.zones.addresses_by_interface.get(i as usize)?;
            interface_addresses.iter().copied().find(|address| encoding::decode_address(*address).is_ipv4())
        };
        if first == last && flows[FlowAxis::Egress].values().all(|i| primary_address(i) == Some(first)) {
            return Ok("interface".to_owned());
        }
        if let Some((_, name)) =
            self.pool_ranges_and_names.iter().find(|(addresses, _)| *addresses == (first, last))
        {
            return Ok(name.clone());
        }
        let addresses = RangeSet::from_range(first, last);
        if IpFamily::from_addresses(&addresses) != Some(IpFamily::V4) || addresses.is_empty() {
            return Err(IPV6_NAT_REASON);
        }
        let used_addresses: u128 =
            self.pool_ranges_and_names.iter().map(|((first, last), _)| last - first + 1).sum();
        if self.pool_ranges_and_names.iter().any(|((a, b), _)| *a <= last && first <= *b)
            || used_addresses + last - first >= NAT_POOL_ADDRESSES_MAX as u128
        {
            return Err(
                "this rule's public addresses overlap another NAT pool, or exceed the limit of 65536 \
                 addresses for all pools; matching traffic is denied",
            );
        }
        let name =
            self.name_allocator.allocate(&format!("pool-{}", encoding::decode_address(first)), |_| true);
        let pool = DraftNatPool {
            name: name.clone(),
            addresses: encoding::format_prefixes(&addresses),
            full_cone: false,
        };
        objects.draft_policy.nat_pool.push(pool);
        self.pool_ranges_and_names.push(((first, last), name.clone()));
        Ok(name)
    }
}

fn is_snat(decision: &FlowDecision) -> bool {
    matches!(decision.verdict, Verdict::Snat(_) | Verdict::Masquerade)
}
