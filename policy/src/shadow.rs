//! Finds shadowed rules: rules that can never match, because a single earlier rule matches all their flows.
//!
//! A covering rule must match every flow of the shadowed rule. Looking up one sample flow in the matcher
//! therefore yields a few candidates. Only these candidates are compared in full: zones, prefixes of each
//! address family, protocols and ports.

use crate::report::DiagnosticCollector;
use std::borrow::Cow;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use tidegate_rules::addr::{Addr, Tuple};
use tidegate_rules::{AddressRef, ApplicationTerm, PolicyFile, PortRange, Rule, ZoneRef};
use tidegate_rules::{FlowToMatch, Matcher};
use tidegate_rules::{RangesByFamily, ranges_by_family};

/// Maximum number of range and term comparisons in one check. Beyond this, the search stops with a warning.
const SHADOW_SEARCH_COMPARISONS_MAX: u64 = 20_000_000;

/// The address ranges of a rule's source or destination in one address family. `None` means any address.
type RuleAddressRanges<'a> = Option<Vec<Cow<'a, [(u128, u128)]>>>;

/// The full IPv4 and IPv6 address ranges, in the representation of [`Addr`].
const FULL_RANGE_BY_FAMILY: [(u128, u128); 2] = [(0xffff << 32, 0xffff_ffff_ffff), (0, u128::MAX)];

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
    let finder = ShadowFinder { policy_file, ranges_by_address_set, comparison_count: Cell::new(0) };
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
        if finder.common_address_family(rule).is_none() {
            found.insert(i as u32, None);
            let message = format!(
                "rule `{}` never matches: its source is IPv4-only and its destination is IPv6-only, or \
                 the reverse",
                rule.name
            );
            r.warn(rule.text_offset, message, "use IPv4 on both sides, or IPv6 on both sides".to_string());
            continue;
        }
        let Some(covering_index) = finder.find_shadowing_rule(i as u32, matcher) else { continue };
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
    comparison_count: Cell<u64>,
}

impl ShadowFinder<'_> {
    /// Returns the first earlier enabled rule that covers rule `index`.
    fn find_shadowing_rule(&self, index: u32, matcher: &Matcher) -> Option<u32> {
        let rule = &self.policy_file.rules[index as usize];
        let (tuple, from_zone, to_zone) = self.sample_tuple_and_zones(rule)?;
        let prefix_position = matcher.prefix_position(&tuple);
        let covering = matcher.first_match(
            FlowToMatch { from_zone, to_zone, tuple: &tuple },
            prefix_position,
            index,
            |candidate| {
                (!self.is_comparison_budget_exceeded()
                    && self.rule_covers(&self.policy_file.rules[candidate as usize], rule))
                .then_some(())
            },
        );
        covering.map(|(rule, ())| rule)
    }

    /// Builds a sample flow that the rule matches, as a tuple with source and destination zones. It prefers
    /// addresses from the rule's narrow ranges, so that few other rules match the flow.
    fn sample_tuple_and_zones(&self, rule: &Rule) -> Option<(Tuple, u16, u16)> {
        let family = self.common_address_family(rule)?;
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
        let address = |side: &[AddressRef]| match self.address_ranges(side, family) {
            None => Some(FULL_RANGE_BY_FAMILY[family].0),
            Some(lists) => {
                let firsts = lists.iter().filter_map(|l| l.first());
                firsts.min_by_key(|(first, last)| last - first).map(|(first, _)| *first)
            }
        };
        let tuple = Tuple {
            src: Addr(address(&rule.source)?),
            dst: Addr(address(&rule.destination)?),
            src_port: term.map_or(0, |t| t.source_ports.first),
            dst_port: term.map_or(0, |t| t.destination_ports.first),
            // No term uses protocol 0, so only a rule with application `any` matches it.
            protocol: term.map_or(0, |t| t.protocol),
        };
        Some((tuple, zone(rule.from)?, zone(rule.to)?))
    }

    /// Returns an address family (0 for IPv4, 1 for IPv6) that occurs in both the rule's source and its
    /// destination.
    fn common_address_family(&self, rule: &Rule) -> Option<usize> {
        (0..2).find(|f| {
            self.has_addresses_in_family(&rule.source, *f)
                && self.has_addresses_in_family(&rule.destination, *f)
        })
    }

    fn has_addresses_in_family(&self, side: &[AddressRef], family: usize) -> bool {
        self.address_ranges(side, family).is_none_or(|lists| lists.iter().any(|l| !l.is_empty()))
    }

    /// Returns true if rule `a` matches every flow that rule `b` matches. May return false for a covering
    /// rule if the work budget runs out.
    fn rule_covers(&self, a: &Rule, b: &Rule) -> bool {
        self.count_comparisons(1);
        // An address list can become empty, and a schedule can close, so such a rule never covers another rule.
        !a.is_dynamic()
            && (b.matches_only_dnat_flows || !a.matches_only_dnat_flows)
            && self.is_zone_covered(b.from, a.from)
            && self.is_zone_covered(b.to, a.to)
            && self.are_applications_covered(b, a)
            && (0..2)
                .filter(|f| {
                    self.has_addresses_in_family(&b.source, *f)
                        && self.has_addresses_in_family(&b.destination, *f)
                })
                .all(|f| {
                    self.are_addresses_covered(&b.source, &a.source, f)
                        && self.are_addresses_covered(&b.destination, &a.destination, f)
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
                    Some(Cow::Owned(if family == 0 { v4 } else { v6 }))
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
