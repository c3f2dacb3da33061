//! The order of rules in the bitmaps.
//!
//! The cost of intersecting rule sets is proportional to the number of 64-bit words that are non-empty in all
//! sets. In file order almost no word is empty, and 10,000 rules cost 20 to 40 times as much as 10. This
//! module therefore clusters rules that match the same flows:
//!
//! - Rules that are narrow in the same dimensions form a group. There are at most 32 groups.
//! - Each group is sorted by its dimensions. The primary key is the dimension that makes flows touch the
//!   fewest words. This is not always the dimension with the fewest matching rules, because the services that
//!   match a flow sort next to each other, whereas its address sets do not.
//! - The sequence is split into words of 64 rules. Rules within a word are in file order, and words are
//!   sorted by their first rule. A search can thus stop at the first word that starts after the best match so
//!   far.

use crate::intervals::{RangesByFamily, prefix_bounds, ranges_by_family};
use crate::model::{PolicyFile, Rule};
use crate::objects::{AddressRef, ApplicationRef, ApplicationTerm, PortRange, ZoneRef};
use ipnet::IpNet;
use std::cmp::{Ordering, Reverse};
use strum::VariantArray;

/// An IPv4 prefix of at most this length is treated like `any` when rules are grouped.
const BROAD_V4_PREFIX_LEN: u8 = 8;
/// Like `BROAD_V4_PREFIX_LEN`, for IPv6.
const BROAD_V6_PREFIX_LEN: u8 = 16;
/// A range of at least this many ports is treated like `any` when rules are grouped.
const BROAD_PORT_RANGE_WIDTH: u32 = 1024;
/// Maximum number of rules per group whose addresses and ports serve as sample flows for comparing sort
/// orders.
const MAX_SAMPLES_PER_RULE_GROUP: usize = 8;

/// Marks an unused bitmap position, which pads a word that has fewer than 64 rules.
const PADDING_RULE_INDEX: u32 = u32::MAX;

/// The mapping between bitmap positions and rules.
#[derive(Debug)]
pub(crate) struct RuleOrder {
    /// The file index of the rule at each position, or `PADDING_RULE_INDEX`.
    rule_index_by_position: Box<[u32]>,
}

/// A sort key for rules.
#[derive(Clone, Copy, PartialEq, Eq, Debug, VariantArray)]
enum RuleSortKey {
    Zones,
    Service,
    Source,
    Destination,
}

impl RuleSortKey {
    const ALL: [RuleSortKey; Self::VARIANTS.len()] = *Self::VARIANTS.as_array().unwrap();
}

impl RuleOrder {
    /// Orders the rules that are enabled and not known to be shadowed.
    pub(crate) fn new(file: &PolicyFile) -> Self {
        let broad_sets: Vec<bool> =
            file.address_sets.iter().map(|s| s.prefixes.iter().any(is_broad_prefix)).collect();
        let broad_applications: Vec<bool> = (0..file.applications.len())
            .map(|i| is_broad_application(file, ApplicationRef::Custom(i as u16)))
            .collect();
        let mut groups: [Vec<u32>; 32] = Default::default();
        let rules = (0u32..).zip(&file.rules);
        for (i, rule) in rules.filter(|(i, rule)| rule.enabled && !file.shadowed_rules.contains_key(i)) {
            groups[broad_dimension_mask(file, rule, &broad_sets, &broad_applications)].push(i);
        }
        let sorter = RuleSorter::new(file);
        let mut sequence = Vec::new();
        for mut group in groups {
            if group.len() > 64 {
                sorter.sort(&mut group);
            }
            sequence.extend(group);
        }
        sequence.resize(sequence.len().next_multiple_of(64), PADDING_RULE_INDEX);
        let mut words: Vec<&mut [u32]> = sequence.chunks_mut(64).collect();
        words.iter_mut().for_each(|word| word.sort_unstable());
        words.sort_unstable();
        RuleOrder { rule_index_by_position: words.concat().into() }
    }

    /// Returns the number of positions, including padding.
    pub(crate) fn len(&self) -> usize {
        self.rule_index_by_position.len()
    }

    /// Returns the file index of the rule at `position`, which must not be padding.
    #[inline]
    pub(crate) fn rule_index_at(&self, position: u32) -> u32 {
        self.rule_index_by_position[position as usize]
    }

    /// Returns the file index of a word's first rule. The result increases with `word`.
    #[inline]
    pub(crate) fn first_rule_in_word(&self, word: u32) -> u32 {
        self.rule_index_by_position[word as usize * 64]
    }

    /// Returns the rules that have a position, each with its position, in ascending order.
    pub(crate) fn rules_with_positions<'f>(
        &self,
        file: &'f PolicyFile,
    ) -> impl Iterator<Item = (u32, &'f Rule)> {
        let positions =
            self.rule_index_by_position.iter().enumerate().filter(|(_, rule)| **rule != PADDING_RULE_INDEX);
        positions.map(|(at, rule)| (at as u32, &file.rules[*rule as usize]))
    }
}

/// Sorts the rules within a group.
struct RuleSorter<'a> {
    policy_file: &'a PolicyFile,
    address_set_ranges: Vec<RangesByFamily>,
}

impl<'a> RuleSorter<'a> {
    fn new(policy_file: &'a PolicyFile) -> Self {
        RuleSorter {
            policy_file,
            address_set_ranges: policy_file
                .address_sets
                .iter()
                .map(|set| ranges_by_family(&set.prefixes))
                .collect(),
        }
    }

    fn sort(&self, group: &mut [u32]) {
        let rule = |i: u32| &self.policy_file.rules[i as usize];
        let samples =
            group.iter().step_by(group.len().div_ceil(MAX_SAMPLES_PER_RULE_GROUP)).map(|i| rule(*i));
        // For each sample and dimension, find the rules in the group that match the sample's flow.
        let matches: Vec<[Vec<bool>; 4]> = samples
            .map(|sample| {
                RuleSortKey::ALL.map(|dimension| {
                    let is_match = self.sample_flow_predicate(dimension, sample);
                    group.iter().map(|i| is_match(rule(*i))).collect()
                })
            })
            .collect();
        let match_count = |d: &usize| {
            matches.iter().map(|h| h[*d].iter().filter(|matches| **matches).count()).sum::<usize>()
        };
        let mut dimensions = [0, 1, 2, 3];
        dimensions.sort_by_cached_key(match_count);
        let sequences = dimensions.iter().map(|first| {
            let others = dimensions.iter().filter(|d| *d != first);
            let order: Vec<_> = [first].into_iter().chain(others).map(|d| RuleSortKey::ALL[*d]).collect();
            let mut sequence: Vec<usize> = (0..group.len()).collect();
            sequence.sort_by(|a, b| {
                let compare_by =
                    |dimension: &RuleSortKey| self.compare(*dimension, rule(group[*a]), rule(group[*b]));
                order.iter().map(compare_by).find(|order| order.is_ne()).unwrap_or(Ordering::Equal)
            });
            sequence
        });
        let best = sequences.min_by_key(|sequence| {
            matches.iter().map(|h| count_examined_bitmap_words(sequence, h)).sum::<usize>()
        });
        let sorted: Vec<u32> = best.into_iter().flatten().map(|at| group[at]).collect();
        group.copy_from_slice(&sorted);
    }

    fn compare(&self, dimension: RuleSortKey, a: &Rule, b: &Rule) -> Ordering {
        match dimension {
            RuleSortKey::Zones => (a.from, a.to).cmp(&(b.from, b.to)),
            RuleSortKey::Service => self.service_sort_key(a).cmp(&self.service_sort_key(b)),
            RuleSortKey::Source => a.source.cmp(&b.source),
            RuleSortKey::Destination => a.destination.cmp(&b.destination),
        }
    }

    /// Returns the service sort key: the protocol and destination ports of the first term. Wider ranges sort
    /// first.
    fn service_sort_key(&self, rule: &Rule) -> Option<(u8, u16, Reverse<u16>)> {
        let first = self.application_terms(rule).next()?;
        Some((first.protocol, first.destination_ports.first, Reverse(first.destination_ports.last)))
    }

    fn application_terms(&self, rule: &Rule) -> impl Iterator<Item = &ApplicationTerm> {
        rule.application
            .iter()
            .flat_map(|application| self.policy_file.application_terms(*application).unwrap_or_default())
    }

    /// Returns a predicate that tests whether a rule matches, in one dimension, a representative flow of
    /// `sample`.
    fn sample_flow_predicate(
        &self,
        dimension: RuleSortKey,
        sample: &Rule,
    ) -> Box<dyn Fn(&Rule) -> bool + '_> {
        match dimension {
            RuleSortKey::Zones => {
                let (from, to) = (sample.from, sample.to);
                let overlaps = |a, b| a == ZoneRef::Any || b == ZoneRef::Any || a == b;
                Box::new(move |rule| overlaps(rule.from, from) && overlaps(rule.to, to))
            }
            RuleSortKey::Service => {
                let term = self.application_terms(sample).next().copied();
                Box::new(move |rule| {
                    let Some(term) = term else { return true };
                    rule.application.contains(&ApplicationRef::Any)
                        || self.application_terms(rule).any(|t| {
                            t.protocol == term.protocol
                                && t.destination_ports.contains(term.destination_ports.first)
                        })
                })
            }
            RuleSortKey::Source => self.address_predicate(&sample.source, |rule| &rule.source),
            RuleSortKey::Destination => self.address_predicate(&sample.destination, |rule| &rule.destination),
        }
    }

    fn address_predicate(
        &self,
        sample: &[AddressRef],
        side: fn(&Rule) -> &[AddressRef],
    ) -> Box<dyn Fn(&Rule) -> bool + '_> {
        let first = sample.first().and_then(|address| self.policy_file.address_prefixes(address)?.first());
        let Some((address, v4)) = first.map(|p| (prefix_bounds(p).0, p.addr().is_ipv4())) else {
            return Box::new(|_| true);
        };
        let sets: Vec<bool> = self
            .address_set_ranges
            .iter()
            .map(|set| ranges_contain(&set[usize::from(!v4)], address))
            .collect();
        Box::new(move |rule| {
            side(rule).iter().any(|entry| match entry {
                AddressRef::Any => true,
                AddressRef::Set(i) => sets[*i as usize],
                AddressRef::Prefix(p) => {
                    let (first, last) = prefix_bounds(p);
                    p.addr().is_ipv4() == v4 && first <= address && address <= last
                }
            })
        })
    }
}

/// Returns the number of words in `sequence` that a lookup must examine, namely those with a matching rule in
/// every dimension.
fn count_examined_bitmap_words(sequence: &[usize], matches: &[Vec<bool>; 4]) -> usize {
    let is_examined = |word: &&[usize]| matches.iter().all(|matches| word.iter().any(|at| matches[*at]));
    sequence.chunks(64).filter(is_examined).count()
}

/// Returns true if one of the sorted `ranges` contains `address`.
fn ranges_contain(ranges: &[(u128, u128)], address: u128) -> bool {
    let after = ranges.partition_point(|(first, _)| *first <= address);
    after.checked_sub(1).is_some_and(|i| address <= ranges[i].1)
}

/// Returns a bitmask of the dimensions in which a rule matches everything or nearly everything.
fn broad_dimension_mask(
    file: &PolicyFile,
    rule: &Rule,
    broad_sets: &[bool],
    broad_applications: &[bool],
) -> usize {
    let address = |side: &[AddressRef]| {
        side.iter().any(|a| match a {
            AddressRef::Any => true,
            AddressRef::Set(i) => broad_sets[*i as usize],
            AddressRef::Prefix(p) => is_broad_prefix(p),
        })
    };
    let service = rule.application.iter().any(|a| match a {
        ApplicationRef::Custom(i) => broad_applications[usize::from(*i)],
        other => is_broad_application(file, *other),
    });
    [
        rule.from == ZoneRef::Any,
        rule.to == ZoneRef::Any,
        address(&rule.source),
        address(&rule.destination),
        service,
    ]
    .iter()
    .fold(0, |bits, is_broad| bits << 1 | usize::from(*is_broad))
}

fn is_broad_prefix(prefix: &IpNet) -> bool {
    prefix.prefix_len() <= if prefix.addr().is_ipv4() { BROAD_V4_PREFIX_LEN } else { BROAD_V6_PREFIX_LEN }
}

fn is_broad_application(file: &PolicyFile, application: ApplicationRef) -> bool {
    let broad = |ports: PortRange| ports.port_count() >= BROAD_PORT_RANGE_WIDTH;
    file.application_terms(application).is_none_or(|terms| terms.iter().any(|t| broad(t.destination_ports)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Action, AddressRef};

    /// Builds a rule that denies traffic from one prefix (`None` for any source) to another.
    fn rule(source: Option<String>, destination: &str) -> Rule {
        let prefix = |text: &str| AddressRef::Prefix(text.parse().unwrap());
        Rule {
            name: destination.into(),
            from: ZoneRef::Any,
            to: ZoneRef::Any,
            source: vec![source.map_or(AddressRef::Any, |text| prefix(&text))],
            destination: vec![prefix(destination)],
            application: vec![ApplicationRef::Any],
            action: Action::Deny,
            session_ttl: None,
            is_logging_enabled: false,
            tcp_rst: false,
            skips_tcp_checks: false,
            replicate_sessions: None,
            setup_ack: None,
            may_use_session_reserve: false,
            limit: crate::RuleLimit::FromZone,
            matches_only_dnat_flows: false,
            list_conditions: [None, None],
            timing: None,
            enabled: true,
            description: None,
            line: 1,
            text_offset: 0,
        }
    }

    /// Returns the sorted indices of the rules that have a bitmap position.
    fn positioned_rules(order: &RuleOrder, file: &PolicyFile) -> Vec<u32> {
        let mut rules: Vec<u32> =
            order.rules_with_positions(file).map(|(at, _)| order.rule_index_at(at)).collect();
        rules.sort_unstable();
        rules
    }

    /// Fails if a rule is lost or duplicated, a disabled rule gets a position, rules or words are out of
    /// order, or the rules for one destination are scattered.
    #[test]
    fn similar_rules_are_clustered_in_sorted_words() {
        let rules = (0..1000).map(|i| {
            let source = (i % 2 == 1).then(|| format!("10.0.0.{}/32", i % 250));
            Rule { enabled: i != 6, ..rule(source, &format!("10.0.{}.0/24", i % 8)) }
        });
        let file = PolicyFile { rules: rules.collect(), ..PolicyFile::default() };
        let order = RuleOrder::new(&file);
        assert_eq!(order.len(), 1024);
        let words: Vec<&[u32]> = order.rule_index_by_position.chunks(64).collect();
        assert!(words.is_sorted() && words.iter().all(|word| word.is_sorted()));
        assert!((0..16).all(|w| order.first_rule_in_word(w) == words[w as usize][0]));
        assert_eq!(positioned_rules(&order, &file), (0..1000).filter(|i| *i != 6).collect::<Vec<_>>());
        // Each of these four destinations has 125 rules with source `any`, which span at most three words.
        for destination in [0, 2, 4, 6] {
            let has_destination =
                |word: &&&[u32]| word.iter().any(|r| *r != PADDING_RULE_INDEX && r % 8 == destination);
            assert!(words.iter().filter(has_destination).count() <= 3);
        }
    }

    /// Fails if shadowed rules are included in the bitmaps, or if a rule that can match is omitted.
    #[test]
    fn shadowed_rules_get_no_position() {
        let rules = (0..500).map(|i| rule(None, &format!("10.0.0.{}/32", i % 250)));
        let shadowed_rules = (1..500).step_by(2).map(|i| (i, Some(0))).collect();
        let file = PolicyFile { rules: rules.collect(), shadowed_rules, ..PolicyFile::default() };
        let order = RuleOrder::new(&file);
        assert_eq!(positioned_rules(&order, &file), (0..500).step_by(2).collect::<Vec<_>>());
    }
}
