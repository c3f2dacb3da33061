//! Finds shadowed rules: rules that can never match, because a single earlier rule matches all their flows.
//!
//! A covering rule must match every flow of the shadowed rule. Looking up one sample flow in the matcher
//! therefore yields a few candidates. Only these candidates are compared in full: zones, prefixes of each
//! kind of flow, protocols and ports.
//!
//! The matcher omits the rules that this module finds, so a wrong finding changes what the policy permits.

use crate::report::DiagnosticCollector;
use std::borrow::Cow;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use tidegate_rules::addr::{Addr, Tuple};
use tidegate_rules::{Action, FlowToMatch, Matcher, Nat64, Nat64Prefix, Nat64Reach};
use tidegate_rules::{AddressRef, ApplicationTerm, PolicyFile, PortRange, Rule, ZoneRef};
use tidegate_rules::{RangesByFamily, ranges_by_family};

/// Maximum number of range and term comparisons in one check. Beyond this, the search stops with a warning.
const SHADOW_SEARCH_COMPARISONS_MAX: u64 = 20_000_000;

/// The address ranges of a rule's source or destination in one address family. `None` means any address.
type RuleAddressRanges<'a> = Option<Vec<Cow<'a, [(u128, u128)]>>>;

/// The full IPv4 and IPv6 address ranges, in the representation of [`Addr`].
const FULL_RANGE_BY_FAMILY: [(u128, u128); 2] = [(0xffff << 32, 0xffff_ffff_ffff), (0, u128::MAX)];

/// Indices into [`FULL_RANGE_BY_FAMILY`] and [`RangesByFamily`].
const V4: usize = 0;
const V6: usize = 1;

/// The flows that a rule's addresses select independently of all others.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum FlowKind {
    /// Both hosts have addresses of this family.
    Native(usize),
    Nat64(Nat64Prefix),
}

/// The entries of a source or a destination that decide for one kind of flow, and the family in which they do.
type Side<'a> = (&'a [AddressRef], usize);

/// Warns about enabled rules that never match, until the work budget (`SHADOW_SEARCH_COMPARISONS_MAX`) runs out. Returns a map
/// from the index of each such rule to the index of the rule that shadows it, or to `None` if the rule's
/// source and destination share no address family.
pub(super) fn find_shadowed_rules(
    policy_file: &PolicyFile,
    matcher: &Matcher,
    r: &mut DiagnosticCollector<'_>,
) -> BTreeMap<u32, Option<u32>> {
    let mut found = BTreeMap::new();
    let ranges_by_address_set: Vec<RangesByFamily> =
        policy_file.address_sets.iter().map(|s| ranges_by_family(&s.prefixes)).collect();
    let nat64_reach: Vec<Nat64Reach> = policy_file.nat64_reach_by_rule();
    let finder =
        ShadowFinder { policy_file, ranges_by_address_set, nat64_reach, comparison_count: Cell::new(0) };
    finder.warn_about_useless_nat64_entries(matcher, r);
    for (i, rule) in policy_file.rules.iter().enumerate().filter(|(_, rule)| rule.enabled) {
        if finder.is_comparison_budget_exceeded() {
            r.warn(
                rule.text_offset,
                "the check for shadowed rules skipped this rule and all later rules, because the policy \
                 is too large. This does not affect how the rules are enforced",
                None,
            );
            break;
        }
        let kinds: Vec<FlowKind> = finder.kinds_of_flows(i as u32);
        if kinds.is_empty() {
            found.insert(i as u32, None);
            let message = format!(
                "rule `{}` never matches: its source is IPv4-only and its destination is IPv6-only, or \
                 the reverse",
                rule.name
            );
            r.warn(rule.text_offset, message, "use IPv4 on both sides, or IPv6 on both sides".to_string());
            continue;
        }
        let Some(covering_index) = finder.find_shadowing_rule(i as u32, &kinds, matcher) else { continue };
        found.insert(i as u32, Some(covering_index));
        let covering_rule = &policy_file.rules[covering_index as usize];
        let message = format!(
            "rule `{}` never matches: it is shadowed by rule `{}` on line {}",
            rule.name, covering_rule.name, covering_rule.line
        );
        let help = if covering_rule.action == rule.action {
            format!("remove the shadowed rule: `{}` has the same action", covering_rule.name)
        } else {
            format!("move the shadowed rule before `{}`, or remove it", covering_rule.name)
        };
        r.warn(rule.text_offset, message, help);
    }
    found
}

struct ShadowFinder<'a> {
    policy_file: &'a PolicyFile,
    ranges_by_address_set: Vec<RangesByFamily>,
    nat64_reach: Vec<Nat64Reach>,
    comparison_count: Cell<u64>,
}

impl ShadowFinder<'_> {
    /// Warns about each `[[nat64]]` entry whose flows no rule can permit.
    fn warn_about_useless_nat64_entries(&self, matcher: &Matcher, r: &mut DiagnosticCollector<'_>) {
        let can_permit = |entry: &Nat64, index: u32, rule: &Rule| {
            self.count_comparisons(1);
            rule.enabled
                && rule.action == Action::Permit
                && entry.shares_zones_with(rule)
                && self.do_addresses_overlap(&entry.source_nat.source, &rule.source, V6)
                && self.do_addresses_overlap(&entry.source_nat.destination, &rule.destination, V4)
                && self.find_shadowing_rule(index, &[FlowKind::Nat64(entry.prefix)], matcher).is_none()
        };
        for entry in &self.policy_file.nat64 {
            let mut rules = (0..).zip(&self.policy_file.rules);
            if !rules
                .any(|(index, rule)| self.is_comparison_budget_exceeded() || can_permit(entry, index, rule))
            {
                let help: &str = "rules see the IPv6 client and the IPv4 server: add a permit rule whose `source` \
                    has the clients' IPv6 addresses and whose `destination` has IPv4 addresses, or is \"any\". It \
                    must come before any rule that denies them all";
                let message: String =
                    format!("no rule permits the flows of nat64 `{}`", entry.source_nat.name);
                r.warn(entry.text_offset, message, help.to_owned());
            }
        }
    }

    fn do_addresses_overlap(&self, a: &[AddressRef], b: &[AddressRef], family: usize) -> bool {
        let (Some(a), Some(b)) = (self.address_ranges(a, family), self.address_ranges(b, family)) else {
            return self.has_addresses((a, family)) && self.has_addresses((b, family));
        };
        a.iter().flat_map(|list| list.iter()).any(|(first, last)| {
            self.count_comparisons(b.len() as u64);
            b.iter().any(|list| {
                list.get(list.partition_point(|(_, end)| end < first)).is_some_and(|(start, _)| start <= last)
            })
        })
    }

    /// Returns the first earlier enabled rule that covers the flows of these `kinds` in rule `index`.
    fn find_shadowing_rule(&self, index: u32, kinds: &[FlowKind], matcher: &Matcher) -> Option<u32> {
        let (tuple, from_zone, to_zone) = self.sample_tuple_and_zones(index, kinds[0])?;
        let addressed: Addr = match kinds[0] {
            FlowKind::Native(_) => tuple.dst,
            FlowKind::Nat64(prefix) => prefix.embed(tuple.dst),
        };
        let prefix_position = matcher.prefix_position(&tuple);
        let covering = matcher.first_match(
            FlowToMatch { from_zone, to_zone, tuple: &tuple, addressed: &addressed },
            prefix_position,
            index,
            |candidate| {
                (!self.is_comparison_budget_exceeded() && self.rule_covers(candidate, index, kinds))
                    .then_some(())
            },
        );
        covering.map(|(rule, ())| rule)
    }

    /// Builds a sample flow that the rule matches, as a tuple with source and destination zones. It prefers
    /// addresses from the rule's narrow ranges, so that few other rules match the flow.
    fn sample_tuple_and_zones(&self, index: u32, kind: FlowKind) -> Option<(Tuple, u16, u16)> {
        let (rule, [source, destination]) =
            (&self.policy_file.rules[index as usize], self.sides(index, kind));
        let zone = |z| match z {
            ZoneRef::Zone(i) => Some(i),
            ZoneRef::Any if self.policy_file.zones.is_empty() => None,
            ZoneRef::Any => Some(0),
        };
        let term = rule
            .application
            .first()
            .and_then(|a| self.policy_file.application_terms(*a))
            .and_then(|t| t.first());
        let address = |(side, family): Side<'_>| match self.address_ranges(side, family) {
            None => Some(FULL_RANGE_BY_FAMILY[family].0),
            Some(lists) => {
                let firsts = lists.iter().filter_map(|l| l.first());
                firsts.min_by_key(|(first, last)| last - first).map(|(first, _)| *first)
            }
        };
        let tuple = Tuple {
            src: Addr(address(source)?),
            dst: Addr(address(destination)?),
            src_port: term.map_or(0, |t| t.source_ports.first),
            dst_port: term.map_or(0, |t| t.destination_ports.first),
            // No term uses protocol 0, so only a rule with application `any` matches it.
            protocol: term.map_or(0, |t| t.protocol),
        };
        Some((tuple, zone(rule.from)?, zone(rule.to)?))
    }

    /// Returns the kinds of flows for which both the source and the destination of rule `index` have addresses.
    fn kinds_of_flows(&self, index: u32) -> Vec<FlowKind> {
        let rule: &Rule = &self.policy_file.rules[index as usize];
        let entries = self.policy_file.nat64.iter().filter(|entry| entry.shares_zones_with(rule));
        let kinds: BTreeSet<FlowKind> = entries
            .map(|entry| FlowKind::Nat64(entry.prefix))
            .chain([V4, V6].map(FlowKind::Native))
            .collect();
        let is_matched =
            |kind: &FlowKind| self.sides(index, *kind).into_iter().all(|it| self.has_addresses(it));
        kinds.into_iter().filter(is_matched).collect()
    }

    /// Returns the source and the destination of rule `index`, as they apply to a kind of flow.
    fn sides(&self, index: u32, kind: FlowKind) -> [Side<'_>; 2] {
        const ANY: &[AddressRef] = &[AddressRef::Any];
        let Rule { source, destination, .. } = &self.policy_file.rules[index as usize];
        match kind {
            FlowKind::Native(family) => [(source, family), (destination, family)],
            FlowKind::Nat64(prefix) => {
                let reach: &Nat64Reach = &self.nat64_reach[index as usize];
                [
                    (if reach.is_widened { ANY } else { source }, V6),
                    (if reach.contained_prefixes.contains(&prefix) { ANY } else { destination }, V4),
                ]
            }
        }
    }

    fn has_addresses(&self, (side, family): Side<'_>) -> bool {
        self.address_ranges(side, family).is_none_or(|lists| lists.iter().any(|l| !l.is_empty()))
    }

    /// Returns true if rule `outer` matches every flow of these `kinds` that rule `inner` matches. May return
    /// false for a covering rule if the work budget runs out.
    fn rule_covers(&self, outer: u32, inner: u32, kinds: &[FlowKind]) -> bool {
        let [a, b]: [&Rule; 2] = [outer, inner].map(|index| &self.policy_file.rules[index as usize]);
        self.count_comparisons(1);
        // An address list can become empty, and a schedule can close, so such a rule never covers another rule.
        !a.is_dynamic()
            && (b.matches_only_dnat_flows || !a.matches_only_dnat_flows)
            && self.is_zone_covered(b.from, a.from)
            && self.is_zone_covered(b.to, a.to)
            && self.are_applications_covered(b, a)
            && kinds.iter().all(|kind| {
                let mut sides = self.sides(inner, *kind).into_iter().zip(self.sides(outer, *kind));
                sides.all(|((inner, family), (outer, _))| self.are_addresses_covered(inner, outer, family))
            })
    }

    fn is_zone_covered(&self, inner: ZoneRef, outer: ZoneRef) -> bool {
        outer == ZoneRef::Any || inner == outer || self.policy_file.zones.len() == 1
    }

    fn are_addresses_covered(&self, inner: &[AddressRef], outer: &[AddressRef], family: usize) -> bool {
        let Some(outer_lists) = self.address_ranges(outer, family) else { return true };
        self.count_comparisons((inner.len() + outer.len()) as u64);
        let outer_entries: BTreeSet<_> = outer.iter().collect();
        let rest: Vec<_> = inner.iter().copied().filter(|a| !outer_entries.contains(a)).collect();
        let Some(inner_lists) = self.address_ranges(&rest, family) else {
            return self.is_address_range_covered(FULL_RANGE_BY_FAMILY[family], &outer_lists);
        };
        inner_lists
            .iter()
            .flat_map(|l| l.iter())
            .all(|range| self.is_address_range_covered(*range, &outer_lists))
    }

    /// Returns true if the union of `lists` covers the entire range. Also returns false if the work budget
    /// runs out.
    fn is_address_range_covered(
        &self,
        (first, last): (u128, u128),
        lists: &[Cow<'_, [(u128, u128)]>],
    ) -> bool {
        let mut at = first;
        loop {
            self.count_comparisons(lists.len() as u64);
            if self.is_comparison_budget_exceeded() {
                return false;
            }
            let range_ends = lists.iter().filter_map(|l| {
                let after = l.partition_point(|(start, _)| *start <= at);
                l.get(after.checked_sub(1)?).map(|(_, end)| *end).filter(|end| *end >= at)
            });
            match range_ends.max() {
                Some(end) if end >= last => return true,
                Some(end) => at = end + 1,
                None => return false,
            }
        }
    }

    fn are_applications_covered(&self, inner: &Rule, outer: &Rule) -> bool {
        let terms = |rule: &Rule| -> Option<Vec<ApplicationTerm>> {
            let lists: Option<Vec<_>> =
                rule.application.iter().map(|a| self.policy_file.application_terms(*a)).collect();
            lists.map(|lists| lists.concat())
        };
        let Some(outer) = terms(outer) else { return true };
        let Some(inner) = terms(inner) else { return false };
        inner.iter().all(|term| {
            self.count_comparisons(outer.len() as u64);
            let overlapping: Vec<_> = outer.iter().filter(|o| terms_overlap(term, o)).collect();
            self.count_comparisons((overlapping.len() * overlapping.len()) as u64);
            !self.is_comparison_budget_exceeded() && is_application_term_covered(term, &overlapping)
        })
    }

    /// Returns the ranges of a rule's source or destination in one address family, as one list per entry.
    fn address_ranges(&self, side: &[AddressRef], family: usize) -> RuleAddressRanges<'_> {
        side.iter()
            .map(|address| match address {
                AddressRef::Any => None,
                AddressRef::Set(i) => {
                    Some(Cow::Borrowed(self.ranges_by_address_set[*i as usize][family].as_slice()))
                }
                AddressRef::Prefix(p) => {
                    let [v4, v6] = ranges_by_family(std::slice::from_ref(p));
                    Some(Cow::Owned(if family == V4 { v4 } else { v6 }))
                }
            })
            .collect()
    }

    fn count_comparisons(&self, comparisons: u64) {
        self.comparison_count.set(self.comparison_count.get().saturating_add(comparisons));
    }

    fn is_comparison_budget_exceeded(&self) -> bool {
        self.comparison_count.get() > SHADOW_SEARCH_COMPARISONS_MAX
    }
}

/// Returns true if some flow matches both terms.
fn terms_overlap(a: &ApplicationTerm, b: &ApplicationTerm) -> bool {
    let are_disjoint = |p: PortRange, q: PortRange| p.last < q.first || q.last < p.first;
    a.protocol == b.protocol
        && !are_disjoint(a.source_ports, b.source_ports)
        && !are_disjoint(a.destination_ports, b.destination_ports)
}

/// Returns true if `terms`, each of which overlaps `inner`, together cover every flow of `inner`. Splits the
/// destination ports at the terms' boundaries, and checks the union of the source ports in each interval.
fn is_application_term_covered(inner: &ApplicationTerm, terms: &[&ApplicationTerm]) -> bool {
    let last = u32::from(inner.destination_ports.last);
    let mut at = u32::from(inner.destination_ports.first);
    while at <= last {
        let matching: Vec<_> = terms.iter().filter(|t| t.destination_ports.contains(at as u16)).collect();
        let mut sources: Vec<_> = matching.iter().map(|t| t.source_ports).collect();
        sources.sort_unstable();
        let mut next_uncovered_port = u32::from(inner.source_ports.first);
        for source in sources {
            if u32::from(source.first) <= next_uncovered_port {
                next_uncovered_port = next_uncovered_port.max(u32::from(source.last) + 1);
            }
        }
        if next_uncovered_port <= u32::from(inner.source_ports.last) {
            return false;
        }
        // The set of matching terms does not change until the next boundary.
        let range_ends = matching.iter().map(|t| u32::from(t.destination_ports.last) + 1);
        let range_starts = terms.iter().map(|t| u32::from(t.destination_ports.first)).filter(|s| *s > at);
        at = range_ends.chain(range_starts).min().unwrap_or(last + 1);
    }
    true
}
