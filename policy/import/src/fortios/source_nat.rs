//! Writes the `[[source_nat]]` rules.
//!
//! FortiOS configures source NAT in each policy, whereas Tidegate has separate NAT rules that match on zones
//! and addresses. The NAT rules need to be correct only for permitted flows, so one rule suffices for a zone
//! pair whose policies all have the same NAT setting.

use super::super::draft::{DraftSourceNat, NameAllocator};
use super::super::report::TrafficEffect;
use super::UnsupportedConstruct;
use super::addresses::{self, AddressFamily, PrefixSet};
use super::destination_nat::VipImportOutcome;
use super::output::ImportOutput;
use super::policy::SourceNatMode;
use super::pools::{IpPool, WrittenPools};
use super::rules::PermittedFlows;
use super::vips::{ExternalAddress, Ipv4Range, VipTable};
use super::zones::{ANY_ZONE, ZoneTable};
use ipnet::{IpNet, Ipv4Net};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use tidegate_rules::NAT_RULES_PER_KIND_MAX;

/// Maximum number of policies per zone pair that may get their own NAT rule. Also the maximum number of later
/// policies that each of them is checked against for overlap. Exceeding either limit is reported.
const MAX_POLICIES_PER_ZONE_PAIR: usize = 2 * NAT_RULES_PER_KIND_MAX;

type PrefixSets = Vec<Rc<PrefixSet>>;

/// A source NAT rule before its address sets and pool have been named.
#[derive(Clone, Debug)]
struct SnatRule<'t> {
    name: String,
    /// Source line of the first policy that the rule covers.
    line: u32,
    from_zone: String,
    to_zone: String,
    source_prefix_sets: PrefixSets,
    destination_prefix_sets: PrefixSets,
    mode: SourceNatMode<'t>,
}

pub(super) fn write_snat_rules<'t>(
    permits: &[PermittedFlows<'_, 't>],
    vips: &VipTable<'t>,
    outcomes: &[VipImportOutcome],
    zones: &ZoneTable<'t>,
    out: &mut ImportOutput<'_>,
) {
    let mut rules = Vec::new();
    let mut pairs = group_by_zone_pair(permits);
    while let Some(((from, to), pair_permits)) =
        (rules.len() <= NAT_RULES_PER_KIND_MAX).then(|| pairs.next()).flatten()
    {
        rules.extend(rules_for_zone_pair(from, to, &pair_permits, out));
    }
    if let Some(first) = rules.get(NAT_RULES_PER_KIND_MAX) {
        let SnatRule { from_zone, to_zone, line, .. } = first;
        let message = format!(
            "source NAT needs more than {NAT_RULES_PER_KIND_MAX} rules, which is the limit. The excess rules are \
             skipped, and their flows are forwarded untranslated. The first skipped rule is from zone \
             {from_zone} to zone {to_zone}"
        );
        out.report_missing_feature(&UnsupportedConstruct::new(*line, message));
        rules.truncate(NAT_RULES_PER_KIND_MAX);
    }
    // A `keep` (no NAT) rule is needed only if a later translating rule, such as one for zone `any`, would
    // otherwise match its flows.
    let mut later_nat_pairs: Vec<(String, String)> = Vec::new();
    let zones_overlap = |a: &str, b: &str| a == b || a == ANY_ZONE || b == ANY_ZONE;
    rules.reverse();
    rules.retain(|rule| {
        if rule.mode != SourceNatMode::Keep {
            later_nat_pairs.push((rule.from_zone.clone(), rule.to_zone.clone()));
        }
        later_nat_pairs
            .iter()
            .any(|(from, to)| zones_overlap(from, &rule.from_zone) && zones_overlap(to, &rule.to_zone))
    });
    rules.reverse();
    let rules = insert_vip_rules(rules, vips, outcomes, out);
    append_to_draft(&rules, zones, out);
}

/// Returns each zone pair with the permit rules that may match its flows, in rule order. Pairs with `any`
/// follow the more specific pairs that they include. Pairs without translated flows are omitted.
fn group_by_zone_pair<'a, 'p, 't>(
    permits: &'a [PermittedFlows<'p, 't>],
) -> impl Iterator<Item = ((&'a str, &'a str), Vec<&'a PermittedFlows<'p, 't>>)> {
    // If all flows into a zone have the same NAT setting, the source zone is irrelevant.
    let mut by_destination: BTreeMap<&str, Vec<&PermittedFlows<'_, 't>>> = BTreeMap::new();
    permits.iter().for_each(|permit| by_destination.entry(&permit.to_zone).or_default().push(permit));
    let have_same_mode = |group: &[&PermittedFlows<'_, 't>]| {
        group.windows(2).all(|window| source_nat_mode(window[0]) == source_nat_mode(window[1]))
            && group.windows(2).any(|window| window[0].from_zone != window[1].from_zone)
    };
    let uniform_destinations: BTreeSet<&str> = by_destination
        .iter()
        .filter(|(_, group)| !by_destination.contains_key(ANY_ZONE) && have_same_mode(group))
        .map(|(to, _)| *to)
        .collect();
    let mut indices_by_pair: BTreeMap<(&str, &str), Vec<usize>> = BTreeMap::new();
    for (at, permit) in permits.iter().enumerate() {
        let from =
            if uniform_destinations.contains(permit.to_zone.as_str()) { ANY_ZONE } else { &permit.from_zone };
        indices_by_pair.entry((from, &permit.to_zone)).or_default().push(at);
    }
    let has_nat =
        |indices: &[usize]| indices.iter().any(|at| source_nat_mode(&permits[*at]) != SourceNatMode::Keep);
    let nat_pairs: BTreeSet<(&str, &str)> =
        indices_by_pair.iter().filter(|(_, indices)| has_nat(indices)).map(|(pair, _)| *pair).collect();
    let mut pairs: BTreeSet<(&str, &str)> = indices_by_pair.keys().copied().collect();
    for (from, _) in indices_by_pair.keys().filter(|(_, to)| *to == ANY_ZONE) {
        pairs
            .extend(indices_by_pair.keys().filter(|(from, _)| *from == ANY_ZONE).map(|(_, to)| (*from, *to)));
    }
    let mut pairs: Vec<(&str, &str)> = pairs.into_iter().collect();
    pairs.sort_by_key(|(from, to)| (*from == ANY_ZONE, *to == ANY_ZONE));
    pairs.into_iter().filter_map(move |(from, to)| {
        let covering_pairs =
            BTreeSet::from([(from, to), (from, ANY_ZONE), (ANY_ZONE, to), (ANY_ZONE, ANY_ZONE)]);
        covering_pairs.iter().any(|pair| nat_pairs.contains(pair)).then(|| {
            let mut indices: Vec<usize> = covering_pairs
                .iter()
                .filter_map(|pair| indices_by_pair.get(pair))
                .flatten()
                .copied()
                .collect();
            indices.sort_unstable();
            ((from, to), indices.into_iter().map(|at| &permits[at]).collect())
        })
    })
}

/// Returns the NAT rules of one zone pair. The last rule matches all remaining flows of the pair.
fn rules_for_zone_pair<'t>(
    from: &str,
    to: &str,
    permits: &[&PermittedFlows<'_, 't>],
    out: &mut ImportOutput<'_>,
) -> Vec<SnatRule<'t>> {
    let any_ipv4 = || vec![PrefixSet::new("", vec![AddressFamily::V4.any_prefix()])];
    let to_rule = |permit: &PermittedFlows<'_, 't>| SnatRule {
        name: permit.policy.map_or("intrazone".to_owned(), |policy| policy.name.clone()),
        line: permit.policy.map_or(1, |policy| policy.config_entry.line),
        from_zone: from.to_owned(),
        to_zone: to.to_owned(),
        source_prefix_sets: permit.source_prefix_sets.clone(),
        destination_prefix_sets: permit.destination_prefix_sets.clone(),
        mode: source_nat_mode(permit),
    };
    let candidates: Vec<(SnatRule<'t>, bool)> =
        permits.iter().map(|permit| (to_rule(permit), permit.permits_all_services)).collect();
    let Some((last, _)) = candidates.last() else { return Vec::new() };
    let same_mode_tail_len = candidates.iter().rev().take_while(|(rule, _)| rule.mode == last.mode).count();
    let mut rules: Vec<SnatRule<'t>> = Vec::new();
    for (at, (rule, permits_all_services)) in candidates[..candidates.len() - same_mode_tail_len]
        .iter()
        .enumerate()
        .take(MAX_POLICIES_PER_ZONE_PAIR)
    {
        // NAT rules cannot match on services. If a policy for some services has a different NAT setting from
        // a later policy that covers all its addresses and all services, use the later policy's setting,
        // which affects more flows.
        let mut differing =
            candidates[at + 1..].iter().filter(|(later, _)| !permits_all_services && later.mode != rule.mode);
        let compared = differing.by_ref().take(MAX_POLICIES_PER_ZONE_PAIR);
        let mut conflicts: Vec<&(SnatRule<'t>, bool)> =
            compared.filter(|(later, _)| rule.overlaps(later)).collect();
        conflicts.extend(differing.next());
        let wider = conflicts
            .iter()
            .find(|(later, permits_all_services)| *permits_all_services && later.contains(rule));
        let (loser, winner) = match (wider, conflicts.first()) {
            (Some((wider, _)), _) => (rule, wider),
            (_, Some((conflict, _))) => (conflict, rule),
            _ => (rule, rule),
        };
        if !conflicts.is_empty() {
            let is_timed: bool = permits[at].policy.is_some_and(|policy| policy.timing.is_timed());
            let criterion: &str = if is_timed { "time, on the service" } else { "service" };
            let message = format!(
                "some traffic of policy {0} may now use the source NAT setting of policy {1}. This happens \
                 where their addresses overlap, because Tidegate's source NAT rules cannot match on the \
                 {criterion} or on an address list",
                loser.name, winner.name
            );
            out.report.add_finding(loser.line, &message, TrafficEffect::NotImported, Some(&loser.name));
        }
        match rules.last_mut() {
            _ if wider.is_some() => {}
            Some(previous)
                if previous.mode == rule.mode
                    && are_same_prefix_set_instances(
                        &previous.destination_prefix_sets,
                        &rule.destination_prefix_sets,
                    ) =>
            {
                previous.source_prefix_sets.extend_from_slice(&rule.source_prefix_sets);
            }
            _ => rules.push(rule.clone()),
        }
    }
    if let Some((rule, _)) =
        candidates[..candidates.len() - same_mode_tail_len].get(MAX_POLICIES_PER_ZONE_PAIR)
    {
        let message = format!(
            "some traffic from zone {from} to zone {to} may get the wrong source NAT address. These zones \
             have too many FortiOS policies to import each NAT setting. Check the source NAT for policy {} \
             and later policies",
            rule.name
        );
        out.report_missing_feature(&UnsupportedConstruct::new(rule.line, message));
    }
    while rules.pop_if(|rule| rule.mode == last.mode).is_some() {}
    rules.push(SnatRule {
        name: format!("{from}-to-{to}"),
        source_prefix_sets: any_ipv4(),
        destination_prefix_sets: any_ipv4(),
        ..last.clone()
    });
    rules
}

/// Inserts source NAT rules for outbound connections of the servers behind VIPs. A server whose VIP has no
/// port forwarding uses the VIP's external address instead of the interface address. With `nat-source-vip`,
/// the server of any VIP does so, and the VIP also overrides an IP pool. Flows without source NAT are not
/// affected.
fn insert_vip_rules<'t>(
    rules: Vec<SnatRule<'t>>,
    vips: &VipTable<'t>,
    outcomes: &[VipImportOutcome],
    out: &mut ImportOutput<'_>,
) -> Vec<SnatRule<'t>> {
    let mut free_slots = NAT_RULES_PER_KIND_MAX - rules.len();
    let mut extended = Vec::new();
    for rule in rules {
        for (vip, outcome) in vips.entries.iter().zip(outcomes) {
            let (ExternalAddress::Addresses(range), Some(target)) =
                (vip.external_address, outcome.imported_target())
            else {
                continue;
            };
            let applies = match rule.mode {
                SourceNatMode::Keep => false,
                SourceNatMode::Interface if !vip.config_entry.is_enabled("portforward") => true,
                _ => vip.config_entry.is_enabled("nat-source-vip"),
            };
            let egress_zones =
                super::zones::intersect_zone_lists(&vip.source_zones, std::slice::from_ref(&rule.to_zone));
            for (external, server) in
                range.addresses().zip(target.server_addresses.addresses()).filter(|_| applies)
            {
                let server = IpNet::from(Ipv4Net::from(server));
                for to in
                    egress_zones.iter().filter(|_| addresses::any_contains(&rule.source_prefix_sets, &server))
                {
                    if free_slots == 0 {
                        let message = format!(
                            "some servers behind VIP {} no longer use the VIP's address for outbound \
                             connections. The import reached the limit of {NAT_RULES_PER_KIND_MAX} source NAT rules",
                            vip.config_entry.name
                        );
                        out.report_missing_feature(&UnsupportedConstruct::new(
                            vip.config_entry.line,
                            message,
                        ));
                        continue;
                    }
                    free_slots -= 1;
                    extended.push(SnatRule {
                        name: vip.config_entry.name.clone(),
                        to_zone: to.clone(),
                        source_prefix_sets: vec![PrefixSet::new("", vec![server])],
                        mode: SourceNatMode::Pool(IpPool {
                            entry: vip.config_entry,
                            range: Ipv4Range(external, external),
                        }),
                        ..rule.clone()
                    });
                }
            }
        }
        extended.push(rule);
    }
    extended
}

fn append_to_draft(rules: &[SnatRule<'_>], zones: &ZoneTable<'_>, out: &mut ImportOutput<'_>) {
    let (mut pools, mut names) = (WrittenPools::default(), NameAllocator::default());
    // Write the pools first, because an interface address that is in a pool cannot also be used through
    // `address = "group"`.
    let write_pool = |rule: &SnatRule<'_>| {
        if let SourceNatMode::Pool(pool) = rule.mode { pools.get_or_write_pool(pool, out) } else { None }
    };
    let pool_names: Vec<Option<String>> = rules.iter().map(write_pool).collect();
    for (rule, pool) in rules.iter().zip(pool_names) {
        let address = match rule.mode {
            SourceNatMode::Keep => "keep".to_owned(),
            _ => pool.unwrap_or_else(|| interface_nat_address(rule, zones, &pools, out)),
        };
        let [source, destination] = [&rule.source_prefix_sets, &rule.destination_prefix_sets].map(|side| {
            if addresses::any_contains(side, &AddressFamily::V4.any_prefix()) {
                Vec::new()
            } else {
                out.address_list(side)
            }
        });
        let (name, from, to) =
            (names.allocate(&rule.name, |_| true), rule.from_zone.clone(), rule.to_zone.clone());
        out.draft.source_nat.push(DraftSourceNat {
            name,
            from_zone: from,
            to_zone: to,
            source,
            destination,
            translated_address: address,
        });
    }
}

/// Returns the `address` value that corresponds to the egress interface's address: `interface`, `group`, or
/// the name of a pool that contains the address.
fn interface_nat_address(
    rule: &SnatRule<'_>,
    zones: &ZoneTable<'_>,
    pools: &WrittenPools,
    out: &mut ImportOutput<'_>,
) -> String {
    let static_addresses = zones.static_addresses(&rule.to_zone);
    if static_addresses.is_empty() {
        return "interface".to_owned();
    }
    let Some((range, pool)) = static_addresses
        .iter()
        .find_map(|address| pools.find_overlapping_pool(Ipv4Range(*address, *address)))
    else {
        out.interface_nat_zones.insert(rule.to_zone.clone());
        return "group".to_owned();
    };
    if range.last_address_offset() > 0 || static_addresses.len() > 1 {
        let message = format!(
            "source NAT from zone {} to zone {} may now use any address in IP pool `{pool}`, not just the \
             interface address. The pool overlaps the interface address. To fix this, remove the overlap in \
             FortiOS and import again",
            rule.from_zone, rule.to_zone
        );
        out.report_missing_feature(&UnsupportedConstruct::new(rule.line, message));
    }
    out.proxy_arp_addresses.extend(static_addresses);
    pool
}

fn source_nat_mode<'t>(permit: &PermittedFlows<'_, 't>) -> SourceNatMode<'t> {
    permit.policy.map_or(SourceNatMode::Keep, |policy| policy.source_nat)
}

fn are_same_prefix_set_instances(sets: &PrefixSets, other: &PrefixSets) -> bool {
    sets.len() == other.len() && sets.iter().zip(other).all(|(a, b)| Rc::ptr_eq(a, b))
}

impl SnatRule<'_> {
    fn overlaps(&self, other: &SnatRule<'_>) -> bool {
        let sets_overlap = |sets: &PrefixSets, other: &PrefixSets| {
            addresses::ipv4_prefixes(sets).any(|net| addresses::any_overlaps(other, net))
        };
        sets_overlap(&self.source_prefix_sets, &other.source_prefix_sets)
            && sets_overlap(&self.destination_prefix_sets, &other.destination_prefix_sets)
    }

    fn contains(&self, other: &SnatRule<'_>) -> bool {
        let contains = |sets: &PrefixSets, other: &PrefixSets| {
            addresses::ipv4_prefixes(other).all(|net| addresses::any_contains(sets, net))
        };
        contains(&self.source_prefix_sets, &other.source_prefix_sets)
            && contains(&self.destination_prefix_sets, &other.destination_prefix_sets)
    }
}
