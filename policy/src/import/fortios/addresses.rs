//! Resolves IPv4 and IPv6 addresses and address groups to the prefixes that they certainly match and the
//! prefixes that they may match.

use super::super::ImportRefusal;
use super::super::junos::prefixes;
use super::tables::{Entry, Vdom};
use super::{DEPTH_MAX, Doubt, Reading, keys};
use crate::read_objects::PREFIXES_MAX;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::rc::Rc;

/// Limit on the total number of prefixes processed for all addresses and groups. Each group counts the
/// prefixes of its nested groups again.
const WORK_MAX: usize = 8 * PREFIXES_MAX;
/// A wildcard address is expanded only if its mask has at most this many don't-care bits between the fixed
/// bits, which yields 4,096 prefixes.
const WILDCARD_BITS_MAX: u32 = 12;
/// Address objects without a subnet that FortiOS fills in dynamically. Any other `ipmask` or `ipprefix`
/// object without a subnet matches all addresses.
const FILLED_BY_DEVICE: [&str; 2] = ["FABRIC_DEVICE", "FIREWALL_AUTH_PORTAL_ADDRESS"];

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Family {
    V4,
    V6,
}

/// A list of prefixes, which becomes at most one address set.
#[derive(Debug)]
pub(super) struct Prefixes {
    /// If empty, rules list the prefixes inline instead of referring to an address set.
    pub(super) name: String,
    /// Sorted in ascending order, and disjoint.
    pub(super) nets: Vec<IpNet>,
    /// The set name or inline prefixes that rules use for this list, cached on first use.
    pub(super) written: OnceCell<Vec<String>>,
}

/// A resolved address or address group, as a lower and an upper bound on the addresses that it matches.
#[derive(Debug)]
pub(super) struct Address {
    surely: Rc<Prefixes>,
    possibly: Rc<Prefixes>,
    /// The unsupported constructs that make `surely` and `possibly` differ.
    pub(super) doubts: BTreeSet<Doubt>,
}

/// Resolves address names and caches the results.
#[derive(Debug)]
pub(super) struct Addresses<'t> {
    vdom: Vdom<'t>,
    known: BTreeMap<(Family, &'t str), Rc<Address>>,
    /// Cache of negated lists, keyed by the names in the list.
    negated: BTreeMap<(Family, &'t [String]), Rc<Address>>,
    work: usize,
}

impl Family {
    pub(super) fn all(self) -> IpNet {
        match self {
            Family::V4 => Ipv4Net::default().into(),
            Family::V6 => Ipv6Net::default().into(),
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Family::V4 => "IPv4",
            Family::V6 => "IPv6",
        }
    }

    pub(super) fn has(self, net: &IpNet) -> bool {
        self.all().contains(net)
    }

    /// Returns the complement of `nets` within this address family.
    fn others(self, nets: &[IpNet]) -> Vec<IpNet> {
        prefixes::others(nets).into_iter().filter(|net| self.has(net)).collect()
    }
}

impl Prefixes {
    pub(super) fn new(name: &str, nets: Vec<IpNet>) -> Rc<Self> {
        // Taking the complement twice sorts and merges the prefixes.
        let nets = if nets.len() > 1 { prefixes::others(&prefixes::others(&nets)) } else { nets };
        Rc::new(Prefixes { name: name.to_owned(), nets, written: OnceCell::new() })
    }

    /// Returns the last prefix in the list that overlaps `net`.
    fn at(&self, net: &IpNet) -> Option<&IpNet> {
        let behind = self.nets.partition_point(|own| own.network() <= net.broadcast());
        self.nets[..behind].last().filter(|own| own.contains(net) || net.contains(*own))
    }
}

/// Returns true if `net` overlaps any of the sets.
pub(super) fn touch(sets: &[Rc<Prefixes>], net: &IpNet) -> bool {
    sets.iter().any(|set| set.at(net).is_some())
}

/// Returns true if a single one of the sets contains all of `net`.
pub(super) fn hold(sets: &[Rc<Prefixes>], net: &IpNet) -> bool {
    sets.iter().any(|set| set.at(net).is_some_and(|own| own.contains(net)))
}

/// Returns the IPv4 prefixes of the sets.
pub(super) fn v4(sets: &[Rc<Prefixes>]) -> impl Iterator<Item = &IpNet> {
    sets.iter().flat_map(|set| &set.nets).filter(|net| matches!(net, IpNet::V4(_)))
}

/// Parses `192.0.2.0 255.255.255.0` or `192.0.2.0/24`. Host bits are preserved.
pub(super) fn subnet(words: &[String]) -> Option<IpNet> {
    match words {
        [one] => one.parse().ok().or_else(|| {
            let (address, mask) = one.split_once('/').unwrap_or((one, ""));
            if mask.is_empty() { prefixes::parse(address) } else { masked(address, mask) }
        }),
        [address, mask] => masked(address, mask),
        _ => None,
    }
}

fn masked(address: &str, mask: &str) -> Option<IpNet> {
    IpNet::with_netmask(IpAddr::V4(address.parse().ok()?), IpAddr::V4(mask.parse().ok()?)).ok()
}

impl Address {
    fn exact(name: &str, nets: Vec<IpNet>) -> Self {
        let both = Prefixes::new(name, nets);
        Address { surely: both.clone(), possibly: both, doubts: BTreeSet::new() }
    }

    /// Returns an address that may match the prefixes in `possibly`, but is not certain to match anything.
    pub(super) fn unknown(possibly: Vec<IpNet>, doubts: impl IntoIterator<Item = Doubt>) -> Self {
        let (surely, possibly) = (Prefixes::new("", Vec::new()), Prefixes::new("", possibly));
        Address { surely, possibly, doubts: doubts.into_iter().collect() }
    }

    pub(super) fn read(&self, reading: Reading) -> &Rc<Prefixes> {
        if reading == Reading::Surely { &self.surely } else { &self.possibly }
    }
}

impl<'t> Addresses<'t> {
    pub(super) fn new(vdom: Vdom<'t>) -> Self {
        Addresses { vdom, known: BTreeMap::new(), negated: BTreeMap::new(), work: 0 }
    }

    /// Resolves the name of an address or address group. `line` is the line that refers to the name.
    pub(super) fn find(
        &mut self,
        family: Family,
        name: &'t str,
        line: u32,
    ) -> Result<Rc<Address>, ImportRefusal> {
        self.within(family, name, line, 0)
    }

    /// Returns the complement of `members` within the address family. `names` are the names of the members,
    /// and serve as the cache key.
    pub(super) fn negated(
        &mut self,
        family: Family,
        (names, members): (&'t [String], &[Rc<Address>]),
        line: u32,
    ) -> Result<Rc<Address>, ImportRefusal> {
        if let Some(known) = self.negated.get(&(family, names)) {
            return Ok(known.clone());
        }
        let name = format!("not-{}", names.first().map_or("", String::as_str));
        let everything = Rc::new(Address::exact("", vec![family.all()]));
        let found = self.join(family, &name, (&[everything], members), line)?;
        Ok(self.negated.entry((family, names)).or_insert(Rc::new(found)).clone())
    }

    fn within(
        &mut self,
        family: Family,
        name: &'t str,
        line: u32,
        depth: usize,
    ) -> Result<Rc<Address>, ImportRefusal> {
        if let Some(known) = self.known.get(&(family, name)) {
            return Ok(known.clone());
        }
        let [single, group] = match family {
            Family::V4 => ["firewall address", "firewall addrgrp"],
            Family::V6 => ["firewall address6", "firewall addrgrp6"],
        };
        let found = match (self.vdom.entry(single, name), self.vdom.entry(group, name)) {
            (Some(entry), _) => {
                let found = single_address(family, entry);
                self.spend(found.possibly.nets.len(), entry.line)?;
                found
            }
            (_, Some(entry)) if depth == DEPTH_MAX => {
                let said = format!(
                    "address group {name} contains itself or is nested more than {DEPTH_MAX} levels deep"
                );
                return Err(ImportRefusal::new(entry.line, said)
                    .help("remove the member that leads back to this group, or reduce the nesting"));
            }
            (_, Some(entry)) => self.group(family, entry, depth)?,
            _ if name == "all" => Address::exact(name, vec![family.all()]),
            _ if name == "none" => Address::exact(name, Vec::new()),
            _ => {
                let doubt =
                    Doubt::new(line, format!("address or address group `{name}` is not defined in the file"));
                Address::unknown(vec![family.all()], [doubt])
            }
        };
        Ok(self.known.entry((family, name)).or_insert(Rc::new(found)).clone())
    }

    fn group(&mut self, family: Family, entry: &'t Entry, depth: usize) -> Result<Address, ImportRefusal> {
        let unread = keys::ADDRESS_GROUP.unread(entry, "an address group").conditions;
        if !unread.is_empty() {
            return Ok(Address::unknown(vec![family.all()], unread));
        }
        let mut all = |key: &str| -> Result<Vec<_>, ImportRefusal> {
            entry
                .list(key)
                .iter()
                .map(|name| self.within(family, name, entry.line_of(key), depth + 1))
                .collect()
        };
        let members = all("member")?;
        let excluded =
            if entry.word("exclude") == Some("disable") { Vec::new() } else { all("exclude-member")? };
        self.join(family, &entry.name, (&members, &excluded), entry.line)
    }

    /// Returns the union of `members` minus the union of `excluded`.
    fn join(
        &mut self,
        family: Family,
        name: &str,
        (members, excluded): (&[Rc<Address>], &[Rc<Address>]),
        line: u32,
    ) -> Result<Address, ImportRefusal> {
        let parts = || members.iter().chain(excluded);
        let size = |part: &Rc<Address>| part.surely.nets.len() + part.possibly.nets.len() + part.doubts.len();
        self.spend(parts().map(size).sum(), line)?;
        let nets = |parts: &[Rc<Address>], reading| -> Vec<IpNet> {
            parts.iter().flat_map(|part| part.read(reading).nets.iter().copied()).collect()
        };
        // An address certainly matches if it is certainly a member and cannot be excluded. It may match if it
        // may be a member and is not certainly excluded.
        let left = |reading, opposite| match excluded {
            [] => nets(members, reading),
            _ => family.others(&[family.others(&nets(members, reading)), nets(excluded, opposite)].concat()),
        };
        // Deduplicate the reasons, because a block list can have thousands of members.
        let mut reasons = BTreeSet::new();
        let doubts = parts().flat_map(|part| &part.doubts).filter(|doubt| reasons.insert(&doubt.reason));
        let doubts: BTreeSet<Doubt> = doubts.cloned().collect();
        let surely = left(Reading::Surely, Reading::Possibly);
        if doubts.is_empty() {
            return Ok(Address::exact(name, surely));
        }
        let possibly = Prefixes::new(&format!("{name}-wider"), left(Reading::Possibly, Reading::Surely));
        Ok(Address { surely: Prefixes::new(name, surely), possibly, doubts })
    }

    fn spend(&mut self, prefixes: usize, line: u32) -> Result<(), ImportRefusal> {
        self.work += prefixes;
        if self.work <= WORK_MAX {
            return Ok(());
        }
        let said = format!(
            "the addresses and address groups expand to more than {WORK_MAX} prefixes in total, which is the \
             limit for an import"
        );
        Err(ImportRefusal::new(line, said)
            .help("use large groups directly in policies instead of nesting them in other groups"))
    }
}

fn single_address(family: Family, entry: &Entry) -> Address {
    let unknown = |key: &str, reason: String| {
        Address::unknown(vec![family.all()], [Doubt::new(entry.line_of(key), reason)])
    };
    let key = if family == Family::V4 { "subnet" } else { "ip6" };
    let kind =
        entry.word("type").unwrap_or(if entry.word("start-ip").is_some() { "iprange" } else { "ipmask" });
    let (key, nets) = match kind {
        "ipmask" | "ipprefix" | "interface-subnet" if entry.word(key).is_some() => {
            (key, subnet(entry.list(key)).map(|net| vec![net.trunc()]))
        }
        "ipmask" | "ipprefix" if FILLED_BY_DEVICE.contains(&entry.name.as_str()) => {
            return unknown(
                "type",
                format!(
                    "address {} is filled in dynamically by FortiOS, so the import \
                     cannot tell what it matches",
                    entry.name
                ),
            );
        }
        "ipmask" | "ipprefix" => (key, entry.word("wildcard").is_none().then(|| vec![family.all()])),
        "iprange" => {
            let first = entry.word("start-ip").unwrap_or(if family == Family::V4 { "0.0.0.0" } else { "::" });
            ("start-ip", entry.word("end-ip").and_then(|last| prefixes::range(first, last)))
        }
        "wildcard" => ("wildcard", wildcard(entry.list("wildcard"))),
        _ => return unknown("type", format!("addresses of type {kind} are not supported")),
    };
    let unread = keys::ADDRESS.unread(entry, "an address").conditions;
    match nets.filter(|nets| nets.iter().all(|net| family.has(net))) {
        None => {
            unknown(key, format!("`set {key}` in address {} cannot be converted to prefixes", entry.name))
        }
        Some(nets) if unread.is_empty() => Address::exact(&entry.name, nets),
        Some(nets) => Address::unknown(nets, unread),
    }
}

/// Expands a wildcard address such as `10.0.0.1 255.0.255.255` to prefixes. Returns `None` if the address is
/// invalid or needs too many prefixes.
fn wildcard(words: &[String]) -> Option<Vec<IpNet>> {
    let [address, mask] = words else { return None };
    let wildcard = crate::import::junos::prefixes::Wildcard::parse(&format!("{address}/{mask}"))?;
    (wildcard.count() <= 1 << WILDCARD_BITS_MAX).then(|| wildcard.prefixes().collect())
}
