//! Finds the first rule that matches a flow.
//!
//! Each of four dimensions (zone pair, service, source and destination) yields a few sets of candidate rules.
//! The result is the first rule in the intersection of the dimensions' unions whose application also matches
//! the source port, which no dimension covers. Lookups do not allocate.
//!
//! [`crate::order`] renumbers the rules so that rules matching the same flows are adjacent. Entire bitmap
//! words then drop out of the intersection.

use crate::addr::{Addr, Tuple};
use crate::bitmaps::{RuleBitmaps, RuleBitmapsBuilder, RuleSetId};
use crate::error::CompileError;
use crate::intervals::{IntervalIndex, NestedRange, for_each_port_prefix, prefix_bounds};
use crate::model::{PolicyFile, Rule};
use crate::nat64::Nat64Reach;
use crate::nat64_entry::Nat64Prefix;
use crate::objects::{AddressRef, PortRange, ZoneRef};
use crate::order::RuleOrder;
use arrayvec::ArrayVec;
use std::collections::BTreeMap;
use std::hint::black_box;

/// A flow to match against the rules. Zones are indices into the policy's zone list.
#[derive(Clone, Copy, Debug)]
pub struct FlowToMatch<'a> {
    /// The source zone.
    pub from_zone: u16,
    /// The destination zone.
    pub to_zone: u16,
    /// The tuple of the original direction.
    pub tuple: &'a Tuple,
    /// For a NAT64 flow, the IPv6 address to which its client has sent. It is ignored for any other flow.
    pub addressed: &'a Addr,
}

/// The positions of a flow's addresses in one policy's prefix index (see [`crate::Policy::lookup_prefix_positions`]).
#[derive(Clone, Copy, Default, Debug)]
pub struct FlowPrefixPositions {
    source_position: u32,
    destination_position: u32,
}

/// The source or destination zone dimension: the rule sets for `any` and for each zone.
#[derive(Debug)]
struct ZoneDimension {
    wildcard_rules: Box<[RuleSetId]>,
    rule_sets_by_zone: Box<[Box<[RuleSetId]>]>,
}

/// The source or destination address dimension. Each family has its own index, because `::/0` must not match
/// IPv4 addresses.
#[derive(Debug)]
struct AddressDimension {
    ipv4_intervals: IntervalIndex<u32>,
    ipv6_intervals: IntervalIndex<u128>,
}

/// The destination port index of one protocol.
#[derive(Debug)]
struct ProtocolPortIndex {
    protocol: u8,
    destination_port_index: IntervalIndex<u16>,
}

/// The service dimension: application `any`, and destination ports for each protocol in use.
#[derive(Debug)]
struct ServiceDimension {
    wildcard_rules: Option<RuleSetId>,
    port_indexes_by_protocol: Box<[ProtocolPortIndex]>,
}

/// The rules that match NAT64 flows beyond their addresses ([`Nat64Reach`]).
#[derive(Debug)]
struct Nat64Sets {
    widened_rules: Option<RuleSetId>,
    rules_containing_prefix: BTreeMap<Nat64Prefix, RuleSetId>,
}

/// The sets of one address: one for each prefix length, one for `any`, and one of [`Nat64Sets`].
type AddressSets = ArrayVec<RuleSetId, { 129 + 2 }>;

/// The compiled rules of one policy.
#[derive(Debug)]
pub struct Matcher {
    rule_order: RuleOrder,
    bitmaps: RuleBitmaps,
    from_zone: ZoneDimension,
    to_zone: ZoneDimension,
    source: AddressDimension,
    destination: AddressDimension,
    services: ServiceDimension,
    nat64: Nat64Sets,
}

impl Matcher {
    /// Compiles the rules that are enabled and not listed in `file.shadowed`.
    pub fn new(file: &PolicyFile) -> Result<Self, CompileError> {
        let rule_order = RuleOrder::new(file);
        let mut sets = RuleBitmapsBuilder::new(rule_order.len());
        let from_zone = ZoneDimension::new(file, &rule_order, &mut sets, |r| r.from)?;
        let to_zone = ZoneDimension::new(file, &rule_order, &mut sets, |r| r.to)?;
        let source = AddressDimension::new(file, &rule_order, &mut sets, |r| &r.source)?;
        let destination = AddressDimension::new(file, &rule_order, &mut sets, |r| &r.destination)?;
        let services = ServiceDimension::new(file, &rule_order, &mut sets)?;
        let nat64 = Nat64Sets::new(file, &rule_order, &mut sets)?;
        let bitmaps = sets.finish();
        Ok(Matcher { rule_order, bitmaps, from_zone, to_zone, source, destination, services, nat64 })
    }

    /// Looks up the addresses of a batch of flows in the prefix index, and prefetches their rule sets.
    #[inline]
    pub(crate) fn lookup_prefix_positions(&self, flows: &[Tuple], positions: &mut [FlowPrefixPositions]) {
        // Searching and reading use separate loops, so that the cache misses of all flows overlap.
        for (flow, position) in flows.iter().zip(&mut *positions) {
            position.source_position = self.source.find_interval(flow.src);
            position.destination_position = self.destination.find_interval(flow.dst);
        }
        let unions = |flow: &Tuple, position: &FlowPrefixPositions| {
            [
                self.source.sets_for_interval(flow.src, position.source_position),
                self.destination.sets_for_interval(flow.dst, position.destination_position),
            ]
        };
        let mut sum = 0;
        for (flow, position) in flows.iter().zip(&*positions) {
            for union in unions(flow, position) {
                sum ^= union.first().copied().unwrap_or_default();
            }
        }
        for (flow, position) in flows.iter().zip(&*positions) {
            for union in unions(flow, position) {
                sum ^= self.bitmaps.prefetch(union);
            }
        }
        black_box(sum);
    }

    /// Looks up the addresses of one flow in the prefix index.
    #[inline]
    pub fn prefix_position(&self, flow: &Tuple) -> FlowPrefixPositions {
        FlowPrefixPositions {
            source_position: self.source.find_interval(flow.src),
            destination_position: self.destination.find_interval(flow.dst),
        }
    }

    /// Finds the first rule in file order, with an index below `rule_limit`, that matches the flow's zones,
    /// addresses, protocol and destination port and for which `visit` returns `Some`. Returns the rule's
    /// index and that value.
    #[inline]
    pub fn first_match<T>(
        &self,
        flow: FlowToMatch<'_>,
        position: FlowPrefixPositions,
        rule_limit: u32,
        mut visit: impl FnMut(u32) -> Option<T>,
    ) -> Option<(u32, T)> {
        let mut sources = self.source.sets_for_interval(flow.tuple.src, position.source_position);
        let mut destinations =
            self.destination.sets_for_interval(flow.tuple.dst, position.destination_position);
        let extended: [AddressSets; 2];
        if flow.tuple.is_nat64() {
            extended = self.nat64.extend(sources, destinations, *flow.addressed);
            (sources, destinations) = (&extended[0], &extended[1]);
        }
        // The most selective dimensions come first.
        let unions = [
            self.services.candidate_sets(flow.tuple),
            sources,
            destinations,
            self.from_zone.candidate_sets(flow.from_zone),
            self.to_zone.candidate_sets(flow.to_zone),
        ];
        let mut best = rule_limit;
        let mut found = None;
        for s in 0..self.bitmaps.word_summaries_per_set() {
            let mut words = intersect_union_bits(&unions, |union| self.bitmaps.union_summary(union, s));
            while words != 0 {
                let bit = words.trailing_zeros();
                words &= words - 1;
                let word = s as u32 * 64 + bit;
                // Words are sorted by their first rule, so no later word has a better match.
                if self.rule_order.first_rule_in_word(word) >= best {
                    return found;
                }
                let mut rules = intersect_union_bits(&unions, |union| self.bitmaps.union_word(union, s, bit));
                while rules != 0 {
                    let rule = self.rule_order.rule_index_at(word * 64 + rules.trailing_zeros());
                    rules &= rules - 1;
                    if rule >= best {
                        break;
                    }
                    if let Some(value) = visit(rule) {
                        best = rule;
                        found = Some((rule, value));
                        break;
                    }
                }
            }
        }
        found
    }
}

/// Returns the bitwise AND of `bits` over all unions.
#[inline]
fn intersect_union_bits(unions: &[&[RuleSetId]; 5], mut bits: impl FnMut(&[RuleSetId]) -> u64) -> u64 {
    let mut all = u64::MAX;
    for union in unions {
        all &= bits(union);
        if all == 0 {
            break;
        }
    }
    all
}

/// Stores a set unless it is empty.
fn store_set_if_non_empty(
    sets: &mut RuleBitmapsBuilder,
    rules: Vec<u32>,
) -> Result<Option<RuleSetId>, CompileError> {
    if rules.is_empty() { Ok(None) } else { sets.store_set(rules).map(Some) }
}

impl Nat64Sets {
    fn new(
        file: &PolicyFile,
        order: &RuleOrder,
        sets: &mut RuleBitmapsBuilder,
    ) -> Result<Self, CompileError> {
        let reach: Vec<Nat64Reach> = file.nat64_reach_by_rule();
        let mut store = |is_member: &dyn Fn(&Nat64Reach) -> bool| {
            let is_selected = |at: &u32| reach.get(order.rule_index_at(*at) as usize).is_some_and(is_member);
            let positions = order.rules_with_positions(file).map(|(at, _)| at);
            store_set_if_non_empty(sets, positions.filter(is_selected).collect())
        };
        let mut rules_containing_prefix = BTreeMap::new();
        for prefix in file.nat64_prefixes() {
            let rules: Option<RuleSetId> = store(&|it| it.contained_prefixes.contains(&prefix))?;
            rules_containing_prefix.extend(rules.map(|rules| (prefix, rules)));
        }
        Ok(Nat64Sets { widened_rules: store(&|it| it.is_widened)?, rules_containing_prefix })
    }

    /// Adds these sets to those of a flow's two addresses.
    #[cold]
    #[inline(never)]
    fn extend(&self, sources: &[RuleSetId], destinations: &[RuleSetId], addressed: Addr) -> [AddressSets; 2] {
        let containing: Option<RuleSetId> =
            self.rules_containing_prefix.get(&Nat64Prefix::of(addressed)).copied();
        [(sources, self.widened_rules), (destinations, containing)]
            .map(|(own, more)| own.iter().copied().chain(more).collect())
    }
}

impl ZoneDimension {
    fn new(
        file: &PolicyFile,
        order: &RuleOrder,
        sets: &mut RuleBitmapsBuilder,
        side: impl Fn(&Rule) -> ZoneRef,
    ) -> Result<Self, CompileError> {
        let mut any = Vec::new();
        let mut zones = vec![Vec::new(); file.zones.len()];
        for (i, rule) in order.rules_with_positions(file) {
            match side(rule) {
                ZoneRef::Any => any.push(i),
                ZoneRef::Zone(z) => zones[usize::from(z)].push(i),
            }
        }
        let any = store_set_if_non_empty(sets, any)?;
        let with_any = |rules| Ok(any.into_iter().chain(store_set_if_non_empty(sets, rules)?).collect());
        Ok(ZoneDimension {
            wildcard_rules: any.into_iter().collect(),
            rule_sets_by_zone: zones.into_iter().map(with_any).collect::<Result<_, CompileError>>()?,
        })
    }

    #[inline]
    fn candidate_sets(&self, zone: u16) -> &[RuleSetId] {
        self.rule_sets_by_zone.get(usize::from(zone)).unwrap_or(&self.wildcard_rules)
    }
}

impl AddressDimension {
    fn new(
        file: &PolicyFile,
        order: &RuleOrder,
        sets: &mut RuleBitmapsBuilder,
        side: impl Fn(&Rule) -> &[AddressRef],
    ) -> Result<Self, CompileError> {
        let mut any = Vec::new();
        // Group rules by address set first, so that a set of 100,000 prefixes used in 1,000 rules yields only
        // 100,000 entries.
        let mut by_address: BTreeMap<AddressRef, Vec<u32>> = BTreeMap::new();
        for (i, rule) in order.rules_with_positions(file) {
            let addresses = side(rule);
            if addresses.contains(&AddressRef::Any) {
                any.push(i);
                continue;
            }
            for address in addresses {
                let rules = by_address.entry(*address).or_default();
                if rules.last() != Some(&i) {
                    rules.push(i);
                }
            }
        }
        let addresses: Vec<_> = by_address.iter().collect();
        let mut prefix_entries: Vec<((u128, u128), bool, u32)> = Vec::new();
        for (n, (address, _)) in addresses.iter().enumerate() {
            for prefix in file.address_prefixes(address).unwrap_or_default() {
                prefix_entries.push((prefix_bounds(prefix), prefix.addr().is_ipv4(), n as u32));
            }
        }
        prefix_entries.sort_unstable();
        prefix_entries.dedup();
        let (mut v4, mut v6) = (Vec::new(), Vec::new());
        let mut sets_by_addresses: BTreeMap<Vec<u32>, RuleSetId> = BTreeMap::new();
        for same_prefix in prefix_entries.chunk_by(|a, b| a.0 == b.0 && a.1 == b.1) {
            let address_indices: Vec<u32> = same_prefix.iter().map(|h| h.2).collect();
            let rule_set = match sets_by_addresses.get(&address_indices) {
                Some(set) => *set,
                None => {
                    let set = sets
                        .store_set(address_indices.iter().flat_map(|n| addresses[*n as usize].1).copied())?;
                    sets_by_addresses.insert(address_indices, set);
                    set
                }
            };
            let ((first, last), is_v4, _) = same_prefix[0];
            if is_v4 {
                v4.push(NestedRange { first: first as u32, last: last as u32, rule_set });
            } else {
                v6.push(NestedRange { first, last, rule_set });
            }
        }
        let any = store_set_if_non_empty(sets, any)?;
        Ok(AddressDimension {
            ipv4_intervals: IntervalIndex::new(v4, any, sets),
            ipv6_intervals: IntervalIndex::new(v6, any, sets),
        })
    }

    #[inline]
    fn find_interval(&self, address: Addr) -> u32 {
        if address.is_v4() {
            self.ipv4_intervals.find_interval(address.0 as u32)
        } else {
            self.ipv6_intervals.find_interval(address.0)
        }
    }

    #[inline]
    fn sets_for_interval(&self, address: Addr, interval: u32) -> &[RuleSetId] {
        if address.is_v4() {
            self.ipv4_intervals.sets_for_interval(interval)
        } else {
            self.ipv6_intervals.sets_for_interval(interval)
        }
    }
}

impl ServiceDimension {
    fn new(
        file: &PolicyFile,
        order: &RuleOrder,
        sets: &mut RuleBitmapsBuilder,
    ) -> Result<Self, CompileError> {
        let mut any = Vec::new();
        let mut by_ports: BTreeMap<(u8, PortRange), Vec<u32>> = BTreeMap::new();
        for (i, rule) in order.rules_with_positions(file) {
            for application in &rule.application {
                let Some(terms) = file.application_terms(*application) else {
                    if any.last() != Some(&i) {
                        any.push(i);
                    }
                    continue;
                };
                for term in terms {
                    for_each_port_prefix(term.destination_ports, |ports| {
                        let rules = by_ports.entry((term.protocol, ports)).or_default();
                        if rules.last() != Some(&i) {
                            rules.push(i);
                        }
                    });
                }
            }
        }
        let mut protocols: BTreeMap<u8, Vec<NestedRange<u16>>> = BTreeMap::new();
        for ((protocol, ports), rules) in by_ports {
            let rule_set = sets.store_set(rules)?;
            let range = NestedRange { first: ports.first, last: ports.last, rule_set };
            protocols.entry(protocol).or_default().push(range);
        }
        let wildcard_rules = store_set_if_non_empty(sets, any)?;
        let port_indexes_by_protocol = protocols
            .into_iter()
            .map(|(protocol, ranges)| ProtocolPortIndex {
                protocol,
                destination_port_index: IntervalIndex::new(ranges, wildcard_rules, sets),
            })
            .collect();
        Ok(ServiceDimension { wildcard_rules, port_indexes_by_protocol })
    }

    #[inline]
    fn candidate_sets(&self, tuple: &Tuple) -> &[RuleSetId] {
        match self.port_indexes_by_protocol.iter().find(|p| p.protocol == tuple.protocol) {
            Some(ports) => ports.destination_port_index.rule_sets_for_value(tuple.dst_port),
            None => self.wildcard_rules.as_slice(),
        }
    }
}
