//! Writes the `[[destination_nat]]` rules for the VIPs that policies refer to.
//!
//! A FortiOS policy matches a VIP, but a Tidegate rule matches only the mapped server. If two VIPs map to the
//! same server and port ("twins"), a rule that permits one would also permit the other. The NAT rules of such
//! VIPs therefore match only the flows that their own policies permit.

use super::super::draft::{DraftDestinationNat, NameAllocator};
use super::super::report::TrafficEffect;
use super::UnsupportedConstruct;
use super::addresses::{self, AddressFamily, PrefixSet};
use super::output::{ImportOutput, format_prefix};
use super::policy::ResolvedPolicy;
use super::terms::{self, ServiceTerm};
use super::vips::{ExternalAddress, Vip, VipTable, VipTarget};
use super::zones::{self, ANY_ZONE, ZoneTable};
use ipnet::IpNet;
use std::collections::BTreeSet;
use std::rc::Rc;
use tidegate_rules::NAT_RULES_PER_KIND_MAX;
use tidegate_rules::addr::proto;

/// The result of importing a VIP.
#[derive(Clone, Debug)]
pub(super) enum VipImportOutcome {
    /// The VIP is disabled, or no enabled policy refers to it.
    Unused,
    /// The NAT rules match all flows of the VIP.
    Complete(VipTarget),
    /// The NAT rules match only the flows that the VIP's policies permit.
    Narrowed(VipTarget),
    /// The VIP could not be imported, and its flows are not translated.
    NotImported(UnsupportedConstruct),
}

/// The match criteria of a destination NAT rule. For a translated VIP, one rule is written for each external
/// address.
#[derive(Debug)]
struct DnatMatch {
    from_zone: String,
    /// Empty matches any source.
    source: Vec<String>,
    service_term: ServiceTerm,
    /// True if the rule leaves the destination unchanged, which prevents later NAT rules from translating the
    /// flows.
    is_nat_exemption: bool,
}

impl VipImportOutcome {
    pub(super) fn imported_target(&self) -> Option<VipTarget> {
        match self {
            VipImportOutcome::Complete(target) | VipImportOutcome::Narrowed(target) => Some(*target),
            _ => None,
        }
    }
}

/// Writes the destination NAT rules. Returns one result for each VIP, in the order of `vips.entries`.
pub(super) fn write_dnat_rules(
    policies: &[ResolvedPolicy<'_>],
    vips: &VipTable<'_>,
    zones: &ZoneTable<'_>,
    out: &mut ImportOutput<'_>,
) -> Vec<VipImportOutcome> {
    let mut users: Vec<Vec<&ResolvedPolicy<'_>>> = vec![Vec::new(); vips.entries.len()];
    for policy in policies.iter().filter(|policy| policy.is_enabled) {
        policy.vip_indices.iter().for_each(|at| users[*at].push(policy));
    }
    let is_used =
        |at: usize| !users[at].is_empty() && vips.entries[at].config_entry.value("status") != Some("disable");
    let importable = (0..vips.entries.len()).filter(|at| is_used(*at) && vips.entries[*at].target.is_ok());
    let importable: Vec<usize> = importable.take(NAT_RULES_PER_KIND_MAX).collect();
    let mut writer = DnatWriter { name_allocator: NameAllocator::default(), is_rule_limit_exceeded: false };
    let mut outcomes = Vec::new();
    for (at, vip) in vips.entries.iter().enumerate() {
        let limit_exceeded = || {
            UnsupportedConstruct::new(
                vip.config_entry.line,
                format!(
                    "VIPs beyond the limit of {NAT_RULES_PER_KIND_MAX} destination NAT rules are not imported"
                ),
            )
        };
        let mut outcome = match vip.target.clone() {
            _ if !is_used(at) => VipImportOutcome::Unused,
            Err(cause) => VipImportOutcome::NotImported(cause),
            Ok(_) if writer.is_rule_limit_exceeded || !importable.contains(&at) => {
                VipImportOutcome::NotImported(limit_exceeded())
            }
            Ok(target) => {
                let is_conflicting_twin = |other: &&usize| {
                    vip.overlaps_after_nat(&vips.entries[**other])
                        && !are_same_policies(&users[at], &users[**other])
                };
                let twins: Vec<_> = importable
                    .iter()
                    .filter(is_conflicting_twin)
                    .map(|other| (&vips.entries[*other], &users[*other][..]))
                    .collect();
                let (matches, outcome) = match twins.is_empty() {
                    true => (criteria_for_all_vip_flows(vip), VipImportOutcome::Complete(target)),
                    false => (
                        criteria_for_permitted_vip_flows(at, vip, target, &twins, policies, zones, out),
                        VipImportOutcome::Narrowed(target),
                    ),
                };
                if writer.write_vip_rules(vip, &matches, Some(target), out) {
                    outcome
                } else {
                    VipImportOutcome::NotImported(limit_exceeded())
                }
            }
        };
        // FortiOS uses the first matching VIP. Flows of this VIP that are not translated must not fall
        // through to a later VIP.
        let mut later = importable.iter().filter(|later| **later > at).map(|later| &vips.entries[*later]);
        let may_fall_through = !matches!(outcome, VipImportOutcome::Complete(_))
            && vip.config_entry.value("status") != Some("disable");
        if let Some(later) = later.find(|later| may_fall_through && vip.overlaps(later)) {
            writer.write_vip_rules(vip, &criteria_for_all_vip_flows(vip), None, out);
            if outcome.imported_target().is_none() {
                let message = format!(
                    "VIP `{0}` loses some or all of its traffic. It overlaps VIP `{1}`, which has priority \
                     but was not imported. Tidegate does not forward traffic that matches both VIPs",
                    later.config_entry.name, vip.config_entry.name
                );
                let cause = UnsupportedConstruct::new(vip.config_entry.line, message);
                out.report_missing_feature(&cause);
                // Fortinet's documents disagree on whether a VIP that no policy refers to still captures
                // flows. Assume that it does, and treat it as a VIP that could not be imported.
                if matches!(outcome, VipImportOutcome::Unused) {
                    outcome = VipImportOutcome::NotImported(cause);
                }
            }
        }
        report_vip_and_record_arp(vip, &outcome, zones, out);
        outcomes.push(outcome);
    }
    outcomes
}

fn report_vip_and_record_arp(
    vip: &Vip<'_>,
    outcome: &VipImportOutcome,
    zones: &ZoneTable<'_>,
    out: &mut ImportOutput<'_>,
) {
    match outcome {
        VipImportOutcome::Unused => {
            return out.mark_not_imported(&UnsupportedConstruct::new(
                vip.config_entry.line,
                "the VIP is skipped because it is disabled or no enabled policy uses it",
            ));
        }
        VipImportOutcome::NotImported(_) => return,
        _ => {}
    }
    vip.widened_to_zone_reason.iter().for_each(|cause| out.report_missing_feature(cause));
    if let ExternalAddress::Addresses(range) = vip.external_address {
        let interface_address =
            zones.interface_address(vip.config_entry.value("extintf").unwrap_or_default());
        let answers_arp = vip.config_entry.value("arp-reply") != Some("disable");
        out.proxy_arp_addresses
            .extend(range.addresses().filter(|address| answers_arp || Some(*address) == interface_address));
    }
}

/// Returns true if both lists contain the same policies. VIPs that are used by the same policies need not be
/// distinguished.
fn are_same_policies(policies: &[&ResolvedPolicy<'_>], other: &[&ResolvedPolicy<'_>]) -> bool {
    policies.iter().map(|policy| &policy.name).eq(other.iter().map(|policy| &policy.name))
}

/// Returns criteria that match all flows of the VIP, or a superset if a NAT rule cannot express them exactly.
fn criteria_for_all_vip_flows(vip: &Vip<'_>) -> Vec<DnatMatch> {
    let source: Vec<String> =
        PrefixSet::new("", vip.source_filter.clone()).nets.iter().map(format_prefix).collect();
    let matches_for_zone = |from: &String| {
        vip.external_terms
            .iter()
            .map(|term| DnatMatch {
                from_zone: from.clone(),
                source: source.clone(),
                service_term: widen_to_nat_matchable_term(*term),
                is_nat_exemption: false,
            })
            .collect::<Vec<_>>()
    };
    vip.source_zones.iter().flat_map(matches_for_zone).collect()
}

/// Returns criteria that reproduce the permit and deny decisions of the VIP's policies, in policy order.
/// `twins` lists the other VIPs that map to the same server and port, each with the policies that refer to
/// it.
fn criteria_for_permitted_vip_flows(
    at: usize,
    vip: &Vip<'_>,
    target: VipTarget,
    twins: &[(&Vip<'_>, &[&ResolvedPolicy<'_>])],
    policies: &[ResolvedPolicy<'_>],
    zones: &ZoneTable<'_>,
    out: &mut ImportOutput<'_>,
) -> Vec<DnatMatch> {
    let twin_terms: Vec<ServiceTerm> = twins.iter().flat_map(|(twin, _)| twin.mapped_terms()).collect();
    let twin_name = twins.first().map_or("", |(twin, _)| twin.config_entry.name.as_str());
    let message = format!(
        "VIPs `{}` and `{twin_name}` map to the same server and port, and Tidegate rules cannot tell them apart. \
         Some traffic that FortiOS permitted to the first VIP may now be denied",
        vip.config_entry.name
    );
    let cause = UnsupportedConstruct::new(vip.config_entry.line, message);
    let permits = twins.iter().flat_map(|(_, users)| *users).filter(|policy| policy.is_permit());
    let twin_destination_zones: BTreeSet<&String> = permits.flat_map(|policy| &policy.to_zones).collect();
    let server_zone = zones.find_connected_zone(target.server_addresses.0, target.server_addresses.1);
    let applies_to_vip = |policy: &&ResolvedPolicy<'_>| {
        policy.vip_indices.contains(&at) || policy.deny_covers_entire_vip(vip, target).is_some()
    };
    let mut matches = Vec::new();
    for policy in policies
        .iter()
        .filter(|policy| policy.is_enabled && policy.can_match_some_flow())
        .filter(applies_to_vip)
    {
        let is_nat_exemption = !policy.is_permit();
        // NAT rules cannot match on the destination zone, so skip policies whose destination zone is not the
        // server's.
        let targets_zone = |zone: &str| policy.to_zones.iter().any(|to| to == zone || to == ANY_ZONE);
        if server_zone.is_some_and(|zone| !targets_zone(zone)) {
            continue;
        }
        let may_miss_server_zone =
            server_zone.is_none() && !twin_destination_zones.iter().all(|zone| targets_zone(zone));
        // NAT rules cannot depend on the time either.
        let is_timed: bool = policy.timing.is_timed();
        if (may_miss_server_zone || is_timed) && !is_nat_exemption {
            out.report_rule_difference(&cause, TrafficEffect::PermitsLess, &policy.name);
            continue;
        }
        // The firewall rule for this deny policy also denies flows of the other VIPs that map to the same
        // server and port.
        if is_nat_exemption
            && (is_timed
                || policy.vip_indices.contains(&at)
                || server_zone.is_none() && !targets_zone(ANY_ZONE))
        {
            out.report_rule_difference(&cause, TrafficEffect::DeniesMore, &policy.name);
        }
        // NAT rules cannot use address lists, so a deny applies to all sources and a permit omits the list.
        let mut sources: Vec<Rc<PrefixSet>> = policy.source_prefix_sets.clone();
        if policy.source_host_lists.iter().any(|hosts| hosts.family == AddressFamily::V4) {
            if is_nat_exemption {
                sources = vec![PrefixSet::new("", vec![AddressFamily::V4.any_prefix()])];
                out.report_rule_difference(&cause, TrafficEffect::DeniesMore, &policy.name);
            } else {
                out.report_rule_difference(&cause, TrafficEffect::PermitsLess, &policy.name);
            }
        }
        let Some(source) = intersect_with_vip_sources(vip, &sources, out) else { continue };
        if is_nat_exemption && policy.is_deny_widened {
            let message: String = format!(
                "if you delete this deny rule, also delete its [[destination_nat]] rules for VIP `{}`, if there \
                 are any. They have `address = \"keep\"`",
                vip.config_entry.name
            );
            out.report.add_finding(
                policy.config_entry.line,
                &message,
                TrafficEffect::DeniesMore,
                Some(&policy.name),
            );
        }
        let mut terms = BTreeSet::new();
        for term in policy.services.iter().flat_map(|service| policy.post_nat_service_terms(service, vip)) {
            if !term.is_expressible_as_destination_nat() && is_nat_exemption {
                out.report_rule_difference(&cause, TrafficEffect::DeniesMore, &policy.name);
            } else if !term.is_expressible_as_destination_nat()
                && !terms::intersect_service_terms(&[widen_to_nat_matchable_term(term)], &twin_terms)
                    .is_empty()
            {
                out.report_rule_difference(&cause, TrafficEffect::PermitsLess, &policy.name);
                continue;
            }
            terms.insert(widen_to_nat_matchable_term(
                term.with_port_offset(target.port_offset.wrapping_neg()),
            ));
        }
        for from in zones::intersect_zone_lists(&policy.from_zones, &vip.source_zones) {
            let to_match = |term: &ServiceTerm| DnatMatch {
                from_zone: from.clone(),
                source: source.clone(),
                service_term: *term,
                is_nat_exemption,
            };
            matches.extend(terms.iter().map(to_match));
        }
    }
    while matches.pop_if(|last| last.is_nat_exemption).is_some() {}
    matches
}

/// Returns the intersection of `sources` and the VIP's source filter, or `None` if it is empty.
fn intersect_with_vip_sources(
    vip: &Vip<'_>,
    sources: &[Rc<PrefixSet>],
    out: &mut ImportOutput<'_>,
) -> Option<Vec<String>> {
    if vip.source_filter.is_empty() {
        return (!sources.is_empty()).then(|| out.address_list(sources));
    }
    let filter = [PrefixSet::new("", vip.source_filter.clone())];
    // If two prefixes overlap, one contains the other.
    let policy_nets = addresses::ipv4_prefixes(sources).filter(|net| addresses::any_contains(&filter, net));
    let intersection: Vec<IpNet> = policy_nets
        .chain(vip.source_filter.iter().filter(|net| addresses::any_contains(sources, net)))
        .copied()
        .collect();
    (!intersection.is_empty()).then(|| out.address_list(&[PrefixSet::new("", intersection)]))
}

/// Returns the smallest superset of `term` that a NAT rule can match.
fn widen_to_nat_matchable_term(term: ServiceTerm) -> ServiceTerm {
    match term.protocol {
        proto::TCP | proto::UDP => {
            ServiceTerm::from_protocol_and_destination_ports(term.protocol, term.destination_ports)
        }
        protocol => ServiceTerm::from_protocol(protocol),
    }
}

struct DnatWriter {
    name_allocator: NameAllocator,
    /// True once a VIP has exceeded the NAT rule limit. Later VIPs then get no rules, because their rules
    /// might capture the flows of that VIP.
    is_rule_limit_exceeded: bool,
}

impl DnatWriter {
    /// Writes all NAT rules of a VIP. Writes nothing and returns false if this or an earlier VIP exceeds the
    /// NAT rule limit. If `target` is `None`, the rules leave the destination unchanged.
    fn write_vip_rules(
        &mut self,
        vip: &Vip<'_>,
        matches: &[DnatMatch],
        target: Option<VipTarget>,
        out: &mut ImportOutput<'_>,
    ) -> bool {
        let rules_per_match =
            target.map_or(1, |target| target.server_addresses.last_address_offset() as usize + 1);
        self.is_rule_limit_exceeded |= out.draft.destination_nat.len()
            + rules_per_match.saturating_mul(matches.len().max(1))
            > NAT_RULES_PER_KIND_MAX;
        if self.is_rule_limit_exceeded {
            return false;
        }
        let address_pairs: Vec<(Vec<String>, String)> = match (vip.external_address, target) {
            (ExternalAddress::Addresses(range), Some(target)) => {
                let pairs = range.addresses().zip(target.server_addresses.addresses());
                pairs.map(|(external, server)| (vec![external.to_string()], server.to_string())).collect()
            }
            (ExternalAddress::Addresses(range), None) => {
                vec![(range.prefixes().iter().map(format_prefix).collect(), "keep".to_owned())]
            }
            (_, target) => {
                let server = target.map_or("keep".to_owned(), |target| target.server_addresses.0.to_string());
                vec![(vec!["interface".to_owned()], server)]
            }
        };
        let port_offset = target.map_or(0, |target| target.port_offset);
        for (DnatMatch { from_zone, source, service_term, is_nat_exemption }, (destination, address)) in
            matches.iter().flat_map(|criteria| address_pairs.iter().map(move |pair| (criteria, pair)))
        {
            let protocol = match service_term.protocol {
                0 => None,
                proto::TCP => Some("tcp".to_owned()),
                proto::UDP => Some("udp".to_owned()),
                other => Some(other.to_string()),
            };
            out.draft.destination_nat.push(DraftDestinationNat {
                name: self.name_allocator.allocate(&vip.config_entry.name, |_| true),
                from_zone: from_zone.clone(),
                source: source.clone(),
                destination: destination.clone(),
                protocol: protocol.into_iter().collect(),
                destination_port: terms::format_ports(service_term.destination_ports).into_iter().collect(),
                translated_address: if *is_nat_exemption { "keep".to_owned() } else { address.clone() },
                translated_port: (port_offset != 0 && !is_nat_exemption)
                    .then(|| service_term.with_port_offset(port_offset).destination_ports.0),
            });
        }
        true
    }
}
