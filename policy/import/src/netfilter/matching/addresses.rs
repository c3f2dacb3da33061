//! Matches conditions on addresses, whose values at a hook depend on NAT.

use super::super::decisions::Verdict;
use super::super::encoding::{self, IpFamily};
use super::super::flows::{
    FLOW_KIND_TO_ROUTER, FLOW_KIND_UNTRANSLATED, FlowAxis, FlowSet, LimitExceeded, subtract_all,
};
use super::super::ranges::RangeSet;
use super::super::ruleset::{MatchCondition, PacketSide};
use super::{
    ConditionEvalContext, FlowPath, FlowsAndUncertaintyReason, UNKNOWN_ROUTER_ADDRESSES_REASON,
    to_certain_matches,
};

const ONLY_SOME_ROUTER_ADDRESSES_REASON: &str = "Tidegate cannot limit a service to only some of the firewall's addresses. If \
    this rule is meant for every address of the firewall, import again and list those addresses with \
    `--address`";
const PRE_DNAT_MATCH_REASON: &str = "the rule matches on the destination before DNAT, but Tidegate rules see only the \
    translated address and port";
const SKIPPED_SNAT_REASON: &str =
    "the rule matches on the address after source NAT, which depends on a NAT rule that was skipped";

impl ConditionEvalContext<'_> {
    pub(super) fn match_address(
        &self,
        side: PacketSide,
        addresses: &RangeSet,
    ) -> Result<Vec<FlowsAndUncertaintyReason>, LimitExceeded> {
        match (self.is_server_side(side), self.has_public_address_at_hook(side)) {
            (true, true) => self.match_before_dnat(FlowAxis::Destination, addresses),
            (true, false) => Ok(self.match_server_address(addresses)),
            (false, true) => self.match_source_after_uncertain_snat(addresses),
            (false, false) => Ok(self.match_axis(FlowAxis::Source, addresses)),
        }
    }

    /// Returns the flows whose packets are addressed to one of the router's own addresses at this hook.
    pub(super) fn match_local_destination(&self) -> Result<Vec<FlowsAndUncertaintyReason>, LimitExceeded> {
        Ok(match (self.path, self.zones.router_addresses()) {
            (FlowPath::ToRouter, _) => self.all_flows_if(!self.is_reply()),
            (FlowPath::Transit, _) if !self.has_public_address_at_hook(PacketSide::Destination) => Vec::new(),
            (FlowPath::Undetermined, None) => {
                self.match_axis(FlowAxis::FlowKind, &RangeSet::from_values([FLOW_KIND_TO_ROUTER]))
            }
            (_, Some(router_addresses)) => {
                self.match_condition(&MatchCondition::Address(PacketSide::Destination, router_addresses))?
            }
            (FlowPath::Transit, None) => {
                let translated: Vec<FlowSet> = match self.is_reply() {
                    true => self.nat_mappings.snat_decisions.iter().map(|d| d.flows.clone()).collect(),
                    false => self.nat_mappings.port_forwards.iter().map(|f| f.after_dnat.clone()).collect(),
                };
                let maybe_translated: &[FlowSet] =
                    if self.is_reply() { &self.nat_mappings.flows_of_skipped_snat_rules } else { &[] };
                translated
                    .into_iter()
                    .chain(maybe_translated.iter().cloned())
                    .map(|flows| (flows, Some(UNKNOWN_ROUTER_ADDRESSES_REASON.into())))
                    .collect()
            }
        })
    }

    /// Returns the flows whose server has one of these addresses. For traffic to the router, the match is
    /// uncertain unless it covers all of the router's addresses in the family.
    fn match_server_address(&self, addresses: &RangeSet) -> Vec<FlowsAndUncertaintyReason> {
        if self.path != FlowPath::ToRouter {
            return self.match_axis(FlowAxis::Destination, addresses);
        }
        let match_family = |family: IpFamily| {
            let configured = self
                .zones
                .router_addresses()
                .map(|router_addresses| router_addresses.intersect(&family.all_encoded_addresses()))
                .filter(|router_addresses| !router_addresses.is_empty());
            let router_addresses = configured
                .unwrap_or_else(|| encoding::unicast_addresses().intersect(&family.all_encoded_addresses()));
            let flows = self
                .all_flows
                .restrict_axis(FlowAxis::Source, &family.all_encoded_addresses())
                .filter(|_| addresses.overlaps(&router_addresses))?;
            Some((
                flows,
                (!addresses.covers(&router_addresses)).then(|| ONLY_SOME_ROUTER_ADDRESSES_REASON.into()),
            ))
        };
        [IpFamily::V4, IpFamily::V6].into_iter().filter_map(match_family).collect()
    }

    /// Returns the flows whose original destination address or service, before DNAT, is in `values`.
    pub(super) fn match_before_dnat(
        &self,
        axis: FlowAxis,
        values: &RangeSet,
    ) -> Result<Vec<FlowsAndUncertaintyReason>, LimitExceeded> {
        match (self.path, axis) {
            (FlowPath::Transit, _) => {}
            (_, FlowAxis::Destination) => return Ok(self.match_server_address(values)),
            _ => return Ok(self.match_axis(axis, values)),
        }
        let mut matches = to_certain_matches(
            self.all_flows
                .restrict_axis(FlowAxis::FlowKind, &RangeSet::from_values([FLOW_KIND_UNTRANSLATED]))
                .and_then(|f| f.restrict_axis(axis, values)),
        );
        let port_forwards = &self.nat_mappings.port_forwards;
        self.budget.spend(port_forwards.len())?;
        for forward in port_forwards.iter().filter(|forward| forward.before_dnat[axis].overlaps(values)) {
            self.budget.spend(port_forwards.len())?;
            let mut overlapping =
                port_forwards.iter().filter(|other| other.after_dnat.overlaps(&forward.after_dnat));
            let uncertainty =
                overlapping.find(|other| !values.covers(&other.before_dnat[axis])).map(|other| {
                    let is_local = axis == FlowAxis::Destination
                        && !other.before_dnat[FlowAxis::FlowKind].contains(FLOW_KIND_UNTRANSLATED);
                    if is_local { UNKNOWN_ROUTER_ADDRESSES_REASON } else { PRE_DNAT_MATCH_REASON }.into()
                });
            matches.push((forward.after_dnat.clone(), uncertainty));
        }
        Ok(matches)
    }

    /// Returns the flows whose source address after SNAT is in `addresses`. The match is uncertain for flows to
    /// which a skipped source NAT rule may apply.
    fn match_source_after_uncertain_snat(
        &self,
        addresses: &RangeSet,
    ) -> Result<Vec<FlowsAndUncertaintyReason>, LimitExceeded> {
        let unknown: &[FlowSet] = &self.nat_mappings.flows_of_skipped_snat_rules;
        let mut matches: Vec<FlowsAndUncertaintyReason> = Vec::new();
        for (flows, uncertainty) in self.match_source_after_snat(addresses)? {
            let known: Vec<FlowSet> = subtract_all(vec![flows], unknown, self.budget)?;
            matches.extend(known.into_iter().map(|flows| (flows, uncertainty.clone())));
        }
        self.budget.spend(unknown.len())?;
        for flows in unknown {
            if IpFamily::from_addresses(&flows[FlowAxis::Source])
                .is_none_or(|family| addresses.overlaps(&family.all_encoded_addresses()))
            {
                matches.push((flows.clone(), Some(SKIPPED_SNAT_REASON.into())));
            }
        }
        Ok(matches)
    }

    /// Returns the flows whose source address is in `addresses` after the imported source NAT rules.
    fn match_source_after_snat(
        &self,
        addresses: &RangeSet,
    ) -> Result<Vec<FlowsAndUncertaintyReason>, LimitExceeded> {
        let snat_decisions = &self.nat_mappings.snat_decisions;
        let matching_sources =
            self.all_flows.restrict_axis(FlowAxis::Source, addresses).into_iter().collect();
        let untranslated =
            subtract_all(matching_sources, snat_decisions.iter().map(|source| &source.flows), self.budget)?;
        let mut matches: Vec<FlowsAndUncertaintyReason> =
            untranslated.into_iter().map(|flows| (flows, None)).collect();
        for source in snat_decisions {
            let primary_address = |i: u128| {
                self.zones
                    .addresses_by_interface
                    .get(i as usize)?
                    .iter()
                    .find(|a| encoding::decode_address(**a).is_ipv4())
            };
            let public_addresses = match source.verdict {
                Verdict::Snat((first, last)) => RangeSet::from_range(first, last),
                _ => match source.flows[FlowAxis::Egress]
                    .values()
                    .map(primary_address)
                    .collect::<Option<Vec<_>>>()
                {
                    Some(interface_addresses) => {
                        RangeSet::from_values(interface_addresses.into_iter().copied())
                    }
                    None => encoding::unicast_addresses().intersect(&IpFamily::V4.all_encoded_addresses()),
                },
            };
            if addresses.overlaps(&public_addresses) {
                matches.push((
                    source.flows.clone(),
                    (!addresses.covers(&public_addresses)).then(|| UNKNOWN_ROUTER_ADDRESSES_REASON.into()),
                ));
            }
        }
        Ok(matches)
    }

    /// Matches membership in an ipset. The match is certain only if a policy rule can name the set as an address
    /// list.
    pub(super) fn match_ipset(&self, side: PacketSide, name: &str) -> Vec<FlowsAndUncertaintyReason> {
        let explanation: &str = if self.is_nat {
            ", and NAT rules cannot use address lists"
        } else if self.path != FlowPath::Transit {
            ", and zone services cannot use address lists"
        } else if self.has_public_address_at_hook(side) {
            ", and an address list cannot match the public address of a flow that may be translated"
        } else if !self.use_address_lists {
            "; `--address-lists` converts it to an address list"
        } else if let Some(bit) = self.lists.bit(name, self.is_server_side(side)) {
            return to_certain_matches(self.all_flows.restrict_to_list(bit));
        } else {
            ", and the ruleset uses too many ipsets to convert them all to address lists"
        };
        let reason: String = format!("iptables-save does not show the contents of ipset {name}{explanation}");
        vec![(self.all_flows.clone(), Some(reason.into()))]
    }
}
