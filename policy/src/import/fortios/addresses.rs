//! Addresses and their groups, of both families: what each surely holds, and what it may hold.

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

/// Most prefixes that are looked at for all groups together: each group holds all of those within it.
const WORK_MAX: usize = 8 * PREFIXES_MAX;
/// A wildcard with up to so many free bits between its fixed ones is written out: 4,096 prefixes.
const WILDCARD_BITS_MAX: u32 = 12;
/// Objects without a subnet that the device fills itself. Any other one without it is every address.
const FILLED_BY_DEVICE: [&str; 2] = ["FABRIC_DEVICE", "FIREWALL_AUTH_PORTAL_ADDRESS"];

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Family {
    V4,
    V6,
}

/// What becomes one address set.
#[derive(Debug)]
pub(super) struct Prefixes {
    /// Empty: rules name the prefixes themselves.
    pub(super) name: String,
    /// Ascending, and none overlaps with another.
    pub(super) nets: Vec<IpNet>,
    /// What rules write for it, once one has.
    pub(super) written: OnceCell<Vec<String>>,
}

/// An address or a group.
#[derive(Debug)]
pub(super) struct Address {
    surely: Rc<Prefixes>,
    possibly: Rc<Prefixes>,
    /// Why the two differ.
    pub(super) doubts: BTreeSet<Doubt>,
}

/// Looks names up, each once.
#[derive(Debug)]
pub(super) struct Addresses<'t> {
    vdom: Vdom<'t>,
    known: BTreeMap<(Family, &'t str), Rc<Address>>,
    /// By the names that are negated.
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

    /// The addresses of the family that are in none of these.
    fn others(self, nets: &[IpNet]) -> Vec<IpNet> {
        prefixes::others(nets).into_iter().filter(|net| self.has(net)).collect()
    }
}

impl Prefixes {
    pub(super) fn new(name: &str, nets: Vec<IpNet>) -> Rc<Self> {
        // The complement of the complement: sorted and joined.
        let nets = if nets.len() > 1 { prefixes::others(&prefixes::others(&nets)) } else { nets };
        Rc::new(Prefixes { name: name.to_owned(), nets, written: OnceCell::new() })
    }

    /// The one of them that overlaps with a prefix; the last, if several do.
    fn at(&self, net: &IpNet) -> Option<&IpNet> {
        let behind = self.nets.partition_point(|own| own.network() <= net.broadcast());
        self.nets[..behind].last().filter(|own| own.contains(net) || net.contains(*own))
    }
}

/// Whether some address of a prefix is in these sets.
pub(super) fn touch(sets: &[Rc<Prefixes>], net: &IpNet) -> bool {
    sets.iter().any(|set| set.at(net).is_some())
}

/// Whether all of a prefix is in one of these sets.
pub(super) fn hold(sets: &[Rc<Prefixes>], net: &IpNet) -> bool {
    sets.iter().any(|set| set.at(net).is_some_and(|own| own.contains(net)))
}

/// The prefixes of these sets that are of IPv4.
pub(super) fn v4(sets: &[Rc<Prefixes>]) -> impl Iterator<Item = &IpNet> {
    sets.iter().flat_map(|set| &set.nets).filter(|net| matches!(net, IpNet::V4(_)))
}

/// `192.0.2.0 255.255.255.0` or `192.0.2.0/24`, with the bits of the host.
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

    /// One of which nothing is sure.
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

    /// What a name in a line stands for.
    pub(super) fn find(
        &mut self,
        family: Family,
        name: &'t str,
        line: u32,
    ) -> Result<Rc<Address>, ImportRefusal> {
        self.within(family, name, line, 0)
    }

    /// Every address of a family that is in none of these, which have those names.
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

    /// The members without the excluded ones.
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
        // What is surely left is what is surely in it, without all that may be excluded.
        let left = |reading, opposite| match excluded {
            [] => nets(members, reading),
            _ => family.others(&[family.others(&nets(members, reading)), nets(excluded, opposite)].concat()),
        };
        // Each reason once: a block list has thousands of names.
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

/// The prefixes of `10.0.0.1 255.0.255.255`.
fn wildcard(words: &[String]) -> Option<Vec<IpNet>> {
    let [address, mask] = words else { return None };
    let wildcard = crate::import::junos::prefixes::Wildcard::parse(&format!("{address}/{mask}"))?;
    (wildcard.count() <= 1 << WILDCARD_BITS_MAX).then(|| wildcard.prefixes().collect())
}
