//! Matches flows against the `[[nat64]]` entries, and determines their effect on deny rules.

use crate::addr::{Addr, Tuple};
use crate::lists::AddressRanges;
use crate::model::{Action, PolicyFile, Rule};
use crate::names::{IdsExhausted, NameRegistry, ZoneId};
use crate::nat64_entry::{Nat64, Nat64Prefix};
use crate::objects::{AddressRef, ZoneRef};
use crate::source_nat::SourceNatAddress;
use ipnet::IpNet;
use std::collections::BTreeSet;

impl Nat64 {
    /// Returns true if a flow can match the zones of both this entry and the rule.
    pub fn shares_zones_with(&self, rule: &Rule) -> bool {
        [(self.source_nat.from, rule.from), (self.source_nat.to, rule.to)]
            .into_iter()
            .all(|(own, other)| own == other || own == ZoneRef::Any || other == ZoneRef::Any)
    }
}

/// The NAT64 flows that a deny or reject rule matches, although its addresses do not contain their two hosts.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Nat64Reach {
    /// True if the rule's sources are all fixed IPv4 addresses. It then matches every NAT64 client, because a host
    /// could otherwise escape it through its IPv6 address.
    pub is_widened: bool,
    /// The prefixes that the rule's destination contains. It matches every server that is reached through them.
    pub contained_prefixes: BTreeSet<Nat64Prefix>,
}

impl PolicyFile {
    pub fn nat64_prefixes(&self) -> BTreeSet<Nat64Prefix> {
        self.nat64.iter().map(|entry| entry.prefix).collect()
    }

    /// Returns the reach of each rule, in file order. The result is empty without `[[nat64]]`.
    pub fn nat64_reach_by_rule(&self) -> Vec<Nat64Reach> {
        let prefixes: BTreeSet<Nat64Prefix> = self.nat64_prefixes();
        if prefixes.is_empty() {
            return Vec::new();
        }
        let reach_of = |nets: &[IpNet]| Nat64Reach {
            is_widened: nets.iter().all(|net| net.addr().is_ipv4()),
            contained_prefixes: prefixes
                .iter()
                .copied()
                .filter(|prefix| nets.iter().any(|net| net.contains(&prefix.to_net())))
                .collect(),
        };
        // A large set may appear in many rules, so each is read only once.
        let by_set: Vec<Nat64Reach> = self.address_sets.iter().map(|set| reach_of(&set.prefixes)).collect();
        // A side with an address list is `Any` here.
        let by_address = |address: &AddressRef| match *address {
            AddressRef::Any => Nat64Reach::default(),
            AddressRef::Set(set) => by_set[set as usize].clone(),
            AddressRef::Prefix(net) => reach_of(&[net]),
        };
        let by_rule = |rule: &Rule| match rule.action {
            Action::Permit => Nat64Reach::default(),
            Action::Deny | Action::Reject => Nat64Reach {
                is_widened: rule.source.iter().all(|it| by_address(it).is_widened),
                contained_prefixes: rule
                    .destination
                    .iter()
                    .flat_map(|it| by_address(it).contained_prefixes)
                    .collect(),
            },
        };
        self.rules.iter().map(by_rule).collect()
    }
}

/// The compiled `[[nat64]]` entries.
#[derive(Debug)]
pub struct Nat64Rules {
    prefixes: Box<[Nat64Prefix]>,
    entries: Box<[CompiledEntry]>,
}

#[derive(Debug)]
struct CompiledEntry {
    prefix: Nat64Prefix,
    /// The source and the destination zone. `None` matches any zone.
    zones: [Option<ZoneId>; 2],
    /// The clients and the servers. `None` matches any address.
    hosts: [Option<AddressRanges>; 2],
    address: SourceNatAddress,
}

impl Nat64Rules {
    pub(crate) fn new(file: &PolicyFile, names: &mut NameRegistry) -> Result<Nat64Rules, IdsExhausted> {
        let mut zone = |zone: ZoneRef| match zone {
            ZoneRef::Any => Ok(None),
            zone => names.intern_zone(file.zone_name(zone)).map(Some),
        };
        let ranges = |side: &[AddressRef]| {
            let prefixes: Option<Vec<_>> = side.iter().map(|it| file.address_prefixes(it)).collect();
            prefixes.map(|prefixes| AddressRanges::from_prefixes(&prefixes.concat()))
        };
        let entries = file.nat64.iter().map(|Nat64 { prefix, source_nat, .. }| {
            Ok(CompiledEntry {
                prefix: *prefix,
                zones: [zone(source_nat.from)?, zone(source_nat.to)?],
                hosts: [ranges(&source_nat.source), ranges(&source_nat.destination)],
                address: source_nat.address,
            })
        });
        Ok(Nat64Rules {
            prefixes: file.nat64_prefixes().into_iter().collect(),
            entries: entries.collect::<Result<_, IdsExhausted>>()?,
        })
    }

    /// Returns true if `address` is in the prefix of any entry.
    #[inline]
    pub fn has_address(&self, address: Addr) -> bool {
        self.prefixes.contains(&Nat64Prefix::of(address))
    }

    /// Returns the index of the first entry for a flow between `zones` whose client has sent to `addressed`, and the
    /// public address that it gives. `real` has the client and the real server.
    pub fn first_match(
        &self,
        zones: [ZoneId; 2],
        addressed: Addr,
        real: &Tuple,
    ) -> Option<(usize, SourceNatAddress)> {
        let matches = |entry: &CompiledEntry| {
            entry.prefix == Nat64Prefix::of(addressed)
                && entry.zones.iter().zip(zones).all(|(own, zone)| own.is_none_or(|own| own == zone))
                && entry
                    .hosts
                    .iter()
                    .zip([real.src, real.dst])
                    .all(|(ranges, host)| ranges.as_ref().is_none_or(|ranges| ranges.contains(host)))
        };
        self.entries.iter().position(matches).map(|index| (index, self.entries[index].address))
    }

    pub fn has_entry_from(&self, zone: ZoneId) -> bool {
        self.entries_from(zone).next().is_some()
    }

    pub(crate) fn prefixes_from(&self, zone: ZoneId) -> Vec<Nat64Prefix> {
        let mut seen: BTreeSet<Nat64Prefix> = BTreeSet::new();
        self.entries_from(zone).map(|it| it.prefix).filter(|prefix| seen.insert(*prefix)).collect()
    }

    fn entries_from(&self, zone: ZoneId) -> impl Iterator<Item = &CompiledEntry> {
        self.entries.iter().filter(move |it| it.zones[0].is_none_or(|own| own == zone))
    }

    /// Returns the destination zone of each entry, or `None` for any zone.
    pub(crate) fn destination_zones(&self) -> impl Iterator<Item = Option<ZoneId>> {
        self.entries.iter().map(|entry| entry.zones[1])
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }
}
