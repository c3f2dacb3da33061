//! Finds shadowed rules: rules that can never match, because a single earlier rule matches all their flows.
//!
//! A covering rule must match every flow of the shadowed rule. Looking up one sample flow in the matcher
//! therefore yields a few candidates. Only these candidates are compared in full: zones, prefixes of each
//! address family, protocols and ports.

use crate::report::Reporter;
use std::borrow::Cow;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use tidegate_rules::addr::{Addr, Tuple};
use tidegate_rules::{AddressRef, PolicyFile, PortRange, Rule, Term, ZoneRef};
use tidegate_rules::{Flow, Matcher};
use tidegate_rules::{PrefixesByFamily, families};

/// Maximum number of range and term comparisons in one check. Beyond this, the search stops with a warning.
const WORK_MAX: u64 = 20_000_000;

/// The address ranges of a rule's source or destination in one address family. `None` means any address.
type ShadowSide<'a> = Option<Vec<Cow<'a, [(u128, u128)]>>>;

/// The full IPv4 and IPv6 address ranges, in the representation of [`Addr`].
const WHOLE: [(u128, u128); 2] = [(0xffff << 32, 0xffff_ffff_ffff), (0, u128::MAX)];

/// Warns about enabled rules that never match, until the work budget (`WORK_MAX`) runs out. Returns a map
/// from the index of each such rule to the index of the rule that shadows it, or to `None` if the rule's
/// source and destination share no address family.
pub(super) fn find(file: &PolicyFile, matcher: &Matcher, r: &mut Reporter<'_>) -> BTreeMap<u32, Option<u32>> {
    let mut found = BTreeMap::new();
    let sets: Vec<PrefixesByFamily> = file.address_sets.iter().map(|s| families(&s.prefixes)).collect();
    let finder = Finder { file, sets, work: Cell::new(0) };
    for (i, rule) in file.rules.iter().enumerate().filter(|(_, rule)| rule.enabled) {
        if finder.given_up() {
            r.warn(
                rule.at,
                "the check for shadowed rules skipped this rule and all later rules, because the policy \
                 is too large. This does not affect how the rules are enforced",
                None,
            );
            break;
        }
        if finder.family(rule).is_none() {
            found.insert(i as u32, None);
            let message = format!(
                "rule `{}` never matches: its source is IPv4-only and its destination is IPv6-only, or \
                 the reverse",
                rule.name
            );
            r.warn(rule.at, message, "use IPv4 on both sides, or IPv6 on both sides".to_string());
            continue;
        }
        let Some(by) = finder.shadowed_by(i as u32, matcher) else { continue };
        found.insert(i as u32, Some(by));
        let by = &file.rules[by as usize];
        let message = format!(
            "rule `{}` never matches: it is shadowed by rule `{}` on line {}",
            rule.name, by.name, by.line
        );
        let help = if by.action == rule.action {
            format!("remove the shadowed rule: `{}` has the same action", by.name)
        } else {
            format!("move the shadowed rule before `{}`, or remove it", by.name)
        };
        r.warn(rule.at, message, help);
    }
    found
}

struct Finder<'a> {
    file: &'a PolicyFile,
    sets: Vec<PrefixesByFamily>,
    work: Cell<u64>,
}

impl Finder<'_> {
    /// Returns the first earlier enabled rule that covers rule `index`.
    fn shadowed_by(&self, index: u32, matcher: &Matcher) -> Option<u32> {
        let rule = &self.file.rules[index as usize];
        let (tuple, from, to) = self.sample(rule)?;
        let place = matcher.place_one(&tuple);
        let covering = matcher.first(Flow { from, to, tuple: &tuple }, place, index, |candidate| {
            (!self.given_up() && self.covers(&self.file.rules[candidate as usize], rule)).then_some(())
        });
        covering.map(|(rule, ())| rule)
    }

    /// Builds a sample flow that the rule matches, as a tuple with source and destination zones. It prefers
    /// addresses from the rule's narrow ranges, so that few other rules match the flow.
    fn sample(&self, rule: &Rule) -> Option<(Tuple, u16, u16)> {
        let family = self.family(rule)?;
        let zone = |z| match z {
            ZoneRef::Zone(i) => Some(i),
            ZoneRef::Any if self.file.zones.is_empty() => None,
            ZoneRef::Any => Some(0),
        };
        let term = rule.application.first().and_then(|a| self.file.terms(*a)).and_then(|t| t.first());
        let address = |side: &[AddressRef]| match self.side(side, family) {
            None => Some(WHOLE[family].0),
            Some(lists) => {
                let firsts = lists.iter().filter_map(|l| l.first());
                firsts.min_by_key(|(first, last)| last - first).map(|(first, _)| *first)
            }
        };
        let tuple = Tuple {
            src: Addr(address(&rule.source)?),
            dst: Addr(address(&rule.destination)?),
            src_port: term.map_or(0, |t| t.source.first),
            dst_port: term.map_or(0, |t| t.destination.first),
            // No term uses protocol 0, so only a rule with application `any` matches it.
            protocol: term.map_or(0, |t| t.protocol),
        };
        Some((tuple, zone(rule.from)?, zone(rule.to)?))
    }

    /// Returns an address family (0 for IPv4, 1 for IPv6) that occurs in both the rule's source and its
    /// destination.
    fn family(&self, rule: &Rule) -> Option<usize> {
        (0..2).find(|f| self.has(&rule.source, *f) && self.has(&rule.destination, *f))
    }

    fn has(&self, side: &[AddressRef], family: usize) -> bool {
        self.side(side, family).is_none_or(|lists| lists.iter().any(|l| !l.is_empty()))
    }

    /// Returns true if rule `a` matches every flow that rule `b` matches. May return false for a covering
    /// rule if the work budget runs out.
    fn covers(&self, a: &Rule, b: &Rule) -> bool {
        self.spend(1);
        // An address list can become empty at any time, so a rule that uses one never covers another rule.
        !a.has_lists()
            && (b.translated || !a.translated)
            && self.zone_within(b.from, a.from)
            && self.zone_within(b.to, a.to)
            && self.services_within(b, a)
            && (0..2).filter(|f| self.has(&b.source, *f) && self.has(&b.destination, *f)).all(|f| {
                self.side_within(&b.source, &a.source, f)
                    && self.side_within(&b.destination, &a.destination, f)
            })
    }

    fn zone_within(&self, inner: ZoneRef, outer: ZoneRef) -> bool {
        outer == ZoneRef::Any || inner == outer || self.file.zones.len() == 1
    }

    fn side_within(&self, inner: &[AddressRef], outer: &[AddressRef], family: usize) -> bool {
        let Some(outer_lists) = self.side(outer, family) else { return true };
        self.spend((inner.len() + outer.len()) as u64);
        let known: BTreeSet<_> = outer.iter().collect();
        let rest: Vec<_> = inner.iter().copied().filter(|a| !known.contains(a)).collect();
        let Some(inner_lists) = self.side(&rest, family) else {
            return self.range_within(WHOLE[family], &outer_lists);
        };
        inner_lists.iter().flat_map(|l| l.iter()).all(|range| self.range_within(*range, &outer_lists))
    }

    /// Returns true if the union of `lists` covers the entire range. Also returns false if the work budget
    /// runs out.
    fn range_within(&self, (first, last): (u128, u128), lists: &[Cow<'_, [(u128, u128)]>]) -> bool {
        let mut at = first;
        loop {
            self.spend(lists.len() as u64);
            if self.given_up() {
                return false;
            }
            let reach = lists.iter().filter_map(|l| {
                let after = l.partition_point(|(start, _)| *start <= at);
                l.get(after.checked_sub(1)?).map(|(_, end)| *end).filter(|end| *end >= at)
            });
            match reach.max() {
                Some(end) if end >= last => return true,
                Some(end) => at = end + 1,
                None => return false,
            }
        }
    }

    fn services_within(&self, inner: &Rule, outer: &Rule) -> bool {
        let terms = |rule: &Rule| -> Option<Vec<Term>> {
            let lists: Option<Vec<_>> = rule.application.iter().map(|a| self.file.terms(*a)).collect();
            lists.map(|lists| lists.concat())
        };
        let Some(outer) = terms(outer) else { return true };
        let Some(inner) = terms(inner) else { return false };
        inner.iter().all(|term| {
            self.spend(outer.len() as u64);
            let near: Vec<_> = outer.iter().filter(|o| meet(term, o)).collect();
            self.spend((near.len() * near.len()) as u64);
            !self.given_up() && term_within(term, &near)
        })
    }

    /// Returns the ranges of a rule's source or destination in one address family, as one list per entry.
    fn side(&self, side: &[AddressRef], family: usize) -> ShadowSide<'_> {
        side.iter()
            .map(|address| match address {
                AddressRef::Any => None,
                AddressRef::Set(i) => Some(Cow::Borrowed(self.sets[*i as usize][family].as_slice())),
                AddressRef::Prefix(p) => {
                    let [v4, v6] = families(std::slice::from_ref(p));
                    Some(Cow::Owned(if family == 0 { v4 } else { v6 }))
                }
            })
            .collect()
    }

    fn spend(&self, work: u64) {
        self.work.set(self.work.get().saturating_add(work));
    }

    fn given_up(&self) -> bool {
        self.work.get() > WORK_MAX
    }
}

/// Returns true if some flow matches both terms.
fn meet(a: &Term, b: &Term) -> bool {
    let apart = |p: PortRange, q: PortRange| p.last < q.first || q.last < p.first;
    a.protocol == b.protocol && !apart(a.source, b.source) && !apart(a.destination, b.destination)
}

/// Returns true if `terms`, each of which overlaps `inner`, together cover every flow of `inner`. Splits the
/// destination ports at the terms' boundaries, and checks the union of the source ports in each interval.
fn term_within(inner: &Term, terms: &[&Term]) -> bool {
    let last = u32::from(inner.destination.last);
    let mut at = u32::from(inner.destination.first);
    while at <= last {
        let here: Vec<_> = terms.iter().filter(|t| t.destination.contains(at as u16)).collect();
        let mut sources: Vec<_> = here.iter().map(|t| t.source).collect();
        sources.sort_unstable();
        let mut need = u32::from(inner.source.first);
        for source in sources {
            if u32::from(source.first) <= need {
                need = need.max(u32::from(source.last) + 1);
            }
        }
        if need <= u32::from(inner.source.last) {
            return false;
        }
        // The set of matching terms does not change until the next boundary.
        let ends = here.iter().map(|t| u32::from(t.destination.last) + 1);
        let starts = terms.iter().map(|t| u32::from(t.destination.first)).filter(|s| *s > at);
        at = ends.chain(starts).min().unwrap_or(last + 1);
    }
    true
}
