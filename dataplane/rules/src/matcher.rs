//! Finds the first rule that matches a flow.
//!
//! Each of four dimensions (zone pair, service, source and destination) yields a few sets of candidate rules.
//! The result is the first rule in the intersection of the dimensions' unions whose application also matches
//! the source port, which no dimension covers. Lookups do not allocate.
//!
//! [`crate::order`] renumbers the rules so that rules matching the same flows are adjacent. Entire bitmap
//! words then drop out of the intersection.

use crate::addr::{Addr, Tuple};
use crate::bitmaps::{Bitmaps, Builder, SetId};
use crate::error::CompileError;
use crate::intervals::{Intervals, Nested, port_prefixes, prefix_bounds};
use crate::model::{PolicyFile, Rule};
use crate::objects::{AddressRef, PortRange, ZoneRef};
use crate::order::RuleOrder;
use std::collections::BTreeMap;
use std::hint::black_box;

/// A flow to match against the rules. Zones are indices into the policy's zone list.
#[derive(Clone, Copy, Debug)]
pub struct Flow<'a> {
    /// The source zone.
    pub from: u16,
    /// The destination zone.
    pub to: u16,
    /// The tuple of the original direction.
    pub tuple: &'a Tuple,
}

/// The positions of a flow's addresses in one policy's prefix index (see [`crate::Policy::place`]).
#[derive(Clone, Copy, Default, Debug)]
pub struct PrefixPlace {
    source: u32,
    destination: u32,
}

/// The source or destination zone dimension: the rule sets for `any` and for each zone.
#[derive(Debug)]
struct ZoneSide {
    any: Box<[SetId]>,
    zones: Box<[Box<[SetId]>]>,
}

/// The source or destination address dimension. Each family has its own index, because `::/0` must not match
/// IPv4 addresses.
#[derive(Debug)]
struct AddressSide {
    v4: Intervals<u32>,
    v6: Intervals<u128>,
}

/// The destination port index of one protocol.
#[derive(Debug)]
struct ServicePorts {
    protocol: u8,
    index: Intervals<u16>,
}

/// The service dimension: application `any`, and destination ports for each protocol in use.
#[derive(Debug)]
struct Services {
    any: Option<SetId>,
    protocols: Box<[ServicePorts]>,
}

/// The compiled rules of one policy.
#[derive(Debug)]
pub struct Matcher {
    order: RuleOrder,
    bitmaps: Bitmaps,
    from: ZoneSide,
    to: ZoneSide,
    source: AddressSide,
    destination: AddressSide,
    services: Services,
}

impl Matcher {
    /// Compiles the rules that are enabled and not listed in `file.shadowed`.
    pub fn new(file: &PolicyFile) -> Result<Self, CompileError> {
        let order = RuleOrder::new(file);
        let mut sets = Builder::new(order.len());
        let from = ZoneSide::new(file, &order, &mut sets, |r| r.from)?;
        let to = ZoneSide::new(file, &order, &mut sets, |r| r.to)?;
        let source = AddressSide::new(file, &order, &mut sets, |r| &r.source)?;
        let destination = AddressSide::new(file, &order, &mut sets, |r| &r.destination)?;
        let services = Services::new(file, &order, &mut sets)?;
        Ok(Matcher { order, bitmaps: sets.finish(), from, to, source, destination, services })
    }

    /// Looks up the addresses of a batch of flows in the prefix index, and prefetches their rule sets.
    #[inline]
    pub(crate) fn place(&self, flows: &[Tuple], places: &mut [PrefixPlace]) {
        // Searching and reading use separate loops, so that the cache misses of all flows overlap.
        for (flow, place) in flows.iter().zip(&mut *places) {
            place.source = self.source.interval(flow.src);
            place.destination = self.destination.interval(flow.dst);
        }
        let unions = |flow: &Tuple, place: &PrefixPlace| {
            [self.source.around(flow.src, place.source), self.destination.around(flow.dst, place.destination)]
        };
        let mut sum = 0;
        for (flow, place) in flows.iter().zip(&*places) {
            for union in unions(flow, place) {
                sum ^= union.first().copied().unwrap_or_default();
            }
        }
        for (flow, place) in flows.iter().zip(&*places) {
            for union in unions(flow, place) {
                sum ^= self.bitmaps.touch(union);
            }
        }
        black_box(sum);
    }

    /// Looks up the addresses of one flow in the prefix index.
    #[inline]
    pub fn place_one(&self, flow: &Tuple) -> PrefixPlace {
        PrefixPlace {
            source: self.source.interval(flow.src),
            destination: self.destination.interval(flow.dst),
        }
    }

    /// Finds the first rule in file order, with an index below `before`, that matches the flow's zones,
    /// addresses, protocol and destination port and for which `visit` returns `Some`. Returns the rule's
    /// index and that value.
    #[inline]
    pub fn first<T>(
        &self,
        flow: Flow<'_>,
        place: PrefixPlace,
        before: u32,
        mut visit: impl FnMut(u32) -> Option<T>,
    ) -> Option<(u32, T)> {
        // The most selective dimensions come first.
        let unions = [
            self.services.union(flow.tuple),
            self.source.around(flow.tuple.src, place.source),
            self.destination.around(flow.tuple.dst, place.destination),
            self.from.union(flow.from),
            self.to.union(flow.to),
        ];
        let mut best = before;
        let mut found = None;
        for s in 0..self.bitmaps.stride() {
            let mut words = intersect(&unions, |union| self.bitmaps.summary(union, s));
            while words != 0 {
                let bit = words.trailing_zeros();
                words &= words - 1;
                let word = s as u32 * 64 + bit;
                // Words are sorted by their first rule, so no later word has a better match.
                if self.order.first_rule(word) >= best {
                    return found;
                }
                let mut rules = intersect(&unions, |union| self.bitmaps.word(union, s, bit));
                while rules != 0 {
                    let rule = self.order.rule(word * 64 + rules.trailing_zeros());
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
fn intersect(unions: &[&[SetId]; 5], mut bits: impl FnMut(&[SetId]) -> u64) -> u64 {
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
fn store(sets: &mut Builder, rules: Vec<u32>) -> Result<Option<SetId>, CompileError> {
    if rules.is_empty() { Ok(None) } else { sets.add(rules).map(Some) }
}

impl ZoneSide {
    fn new(
        file: &PolicyFile,
        order: &RuleOrder,
        sets: &mut Builder,
        side: impl Fn(&Rule) -> ZoneRef,
    ) -> Result<Self, CompileError> {
        let mut any = Vec::new();
        let mut zones = vec![Vec::new(); file.zones.len()];
        for (i, rule) in order.rules(file) {
            match side(rule) {
                ZoneRef::Any => any.push(i),
                ZoneRef::Zone(z) => zones[usize::from(z)].push(i),
            }
        }
        let any = store(sets, any)?;
        let with_any = |rules| Ok(any.into_iter().chain(store(sets, rules)?).collect());
        Ok(ZoneSide {
            any: any.into_iter().collect(),
            zones: zones.into_iter().map(with_any).collect::<Result<_, CompileError>>()?,
        })
    }

    #[inline]
    fn union(&self, zone: u16) -> &[SetId] {
        self.zones.get(usize::from(zone)).unwrap_or(&self.any)
    }
}

impl AddressSide {
    fn new(
        file: &PolicyFile,
        order: &RuleOrder,
        sets: &mut Builder,
        side: impl Fn(&Rule) -> &[AddressRef],
    ) -> Result<Self, CompileError> {
        let mut any = Vec::new();
        // Group rules by address set first, so that a set of 100,000 prefixes used in 1,000 rules yields only
        // 100,000 entries.
        let mut by_address: BTreeMap<AddressRef, Vec<u32>> = BTreeMap::new();
        for (i, rule) in order.rules(file) {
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
        let mut holders: Vec<((u128, u128), bool, u32)> = Vec::new();
        for (n, (address, _)) in addresses.iter().enumerate() {
            for prefix in file.prefixes(address).unwrap_or_default() {
                holders.push((prefix_bounds(prefix), prefix.addr().is_ipv4(), n as u32));
            }
        }
        holders.sort_unstable();
        holders.dedup();
        let (mut v4, mut v6) = (Vec::new(), Vec::new());
        let mut known: BTreeMap<Vec<u32>, SetId> = BTreeMap::new();
        for same in holders.chunk_by(|a, b| a.0 == b.0 && a.1 == b.1) {
            let who: Vec<u32> = same.iter().map(|h| h.2).collect();
            let set = match known.get(&who) {
                Some(set) => *set,
                None => {
                    let set = sets.add(who.iter().flat_map(|n| addresses[*n as usize].1).copied())?;
                    known.insert(who, set);
                    set
                }
            };
            let ((first, last), is_v4, _) = same[0];
            if is_v4 {
                v4.push(Nested { first: first as u32, last: last as u32, set });
            } else {
                v6.push(Nested { first, last, set });
            }
        }
        let any = store(sets, any)?;
        Ok(AddressSide { v4: Intervals::new(v4, any, sets), v6: Intervals::new(v6, any, sets) })
    }

    #[inline]
    fn interval(&self, address: Addr) -> u32 {
        if address.is_v4() { self.v4.interval(address.0 as u32) } else { self.v6.interval(address.0) }
    }

    #[inline]
    fn around(&self, address: Addr, interval: u32) -> &[SetId] {
        if address.is_v4() { self.v4.around(interval) } else { self.v6.around(interval) }
    }
}

impl Services {
    fn new(file: &PolicyFile, order: &RuleOrder, sets: &mut Builder) -> Result<Self, CompileError> {
        let mut any = Vec::new();
        let mut by_ports: BTreeMap<(u8, PortRange), Vec<u32>> = BTreeMap::new();
        for (i, rule) in order.rules(file) {
            for application in &rule.application {
                let Some(terms) = file.terms(*application) else {
                    if any.last() != Some(&i) {
                        any.push(i);
                    }
                    continue;
                };
                for term in terms {
                    port_prefixes(term.destination, |ports| {
                        let rules = by_ports.entry((term.protocol, ports)).or_default();
                        if rules.last() != Some(&i) {
                            rules.push(i);
                        }
                    });
                }
            }
        }
        let mut protocols: BTreeMap<u8, Vec<Nested<u16>>> = BTreeMap::new();
        for ((protocol, ports), rules) in by_ports {
            let set = sets.add(rules)?;
            let range = Nested { first: ports.first, last: ports.last, set };
            protocols.entry(protocol).or_default().push(range);
        }
        let any = store(sets, any)?;
        let protocols = protocols
            .into_iter()
            .map(|(protocol, ranges)| ServicePorts { protocol, index: Intervals::new(ranges, any, sets) })
            .collect();
        Ok(Services { any, protocols })
    }

    #[inline]
    fn union(&self, tuple: &Tuple) -> &[SetId] {
        match self.protocols.iter().find(|p| p.protocol == tuple.protocol) {
            Some(ports) => ports.index.holding(tuple.dst_port),
            None => self.any.as_slice(),
        }
    }
}
