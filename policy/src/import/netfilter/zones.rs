//! The interfaces that a ruleset tells apart, and the zones that they are in.

use super::super::ImportRefusal;
use super::super::draft::NameBook;
use super::numbers;
use super::ranges::Ranges;
use super::ruleset::Ruleset;
use crate::read_objects::ZONES_MAX;
use std::collections::BTreeSet;
use std::net::IpAddr;

/// The interface of the router itself: no port has it.
const LOOPBACK: &str = "lo";
const NAME_EACH: &str = "list each forwarding interface once, by its full name: --zone lan=eth1,eth2";

/// A zone with its interfaces.
#[derive(Debug)]
pub(super) struct ImportedZone {
    pub(super) name: String,
    /// Indexes of its interfaces.
    pub(super) members: Ranges,
}

/// Interfaces, each in one zone.
#[derive(Debug, Default)]
pub(super) struct Zones {
    /// A name that ends with `*` stands for all that begin so, and have no entry of their own.
    interfaces: Vec<String>,
    pub(super) zones: Vec<ImportedZone>,
    /// The addresses of each interface, as far as they were told.
    pub(super) addresses: Vec<Vec<u128>>,
    /// Wildcards of the ruleset, with the place of the first rule that has each.
    pub(super) wildcards: Vec<(String, u32)>,
}

impl Zones {
    /// The zones that were asked for, then one for each other interface that the ruleset names. If none were asked
    /// for, wildcards get zones too, and so do all interfaces that it does not name.
    pub(super) fn new(
        ruleset: &Ruleset,
        asked: &[(String, Vec<String>)],
        addresses: &[(String, Vec<IpAddr>)],
    ) -> Result<Zones, ImportRefusal> {
        let (mut zones, mut names) = (Zones::default(), NameBook::default());
        for (name, interfaces) in asked {
            if names.name(name, |_| true) != *name {
                let help = "use each zone name only once. A name may contain letters, digits, `_`, `-` and \
                     `.`, and must not be `any`. Example: --zone lan=eth1,eth2";
                let said = if asked.iter().filter(|(other, _)| other == name).count() > 1 {
                    format!("duplicate zone name `{name}` in the `--zone` options")
                } else {
                    format!("invalid zone name `{name}`")
                };
                return Err(ImportRefusal::new(0, said).help(help));
            }
            if let Some(odd) = interfaces.iter().find(|name| *name == LOOPBACK || name.ends_with(['*', '+']))
            {
                let said = format!(
                    "`{odd}` cannot be in a zone: wildcards and the loopback interface are not allowed"
                );
                return Err(ImportRefusal::new(0, said).help(NAME_EACH));
            }
            zones.add(name.clone(), interfaces)?;
        }
        let mut named = Vec::new();
        let mut seen = BTreeSet::new();
        for chain in ruleset.tables.iter().flat_map(|table| table.chains.values()) {
            let devices = chain.base.iter().flat_map(|base| &base.only).map(|test| (test, chain.place));
            let tests = chain.rules.iter().flat_map(|rule| rule.tests.iter().map(|test| (test, rule.place)));
            for (test, place) in devices.chain(tests) {
                test.interfaces(&mut |name| named.extend(seen.insert(name).then_some((name, place))));
            }
        }
        named.extend(addresses.iter().map(|(name, _)| (name.as_str(), 0)).chain([("*", 0)]));
        for (name, place) in named {
            let is_wildcard = name.ends_with('*');
            if is_wildcard && name != "*" {
                zones.wildcards.push((name.to_owned(), place));
            }
            let is_known = name == LOOPBACK || zones.interfaces.iter().any(|known| known == name);
            if !is_known && (asked.is_empty() || !is_wildcard) {
                let wanted = if name == "*" { "other" } else { name.trim_end_matches('*') };
                zones.add(names.name(wanted, |_| true), &[name.to_owned()])?;
            }
        }
        let of = |interface: &String| {
            let its = addresses.iter().filter(|(name, _)| name == interface).flat_map(|(_, all)| all);
            its.copied().map(numbers::of_address).collect()
        };
        zones.addresses = zones.interfaces.iter().map(of).collect();
        Ok(zones)
    }

    fn add(&mut self, name: String, interfaces: &[String]) -> Result<(), ImportRefusal> {
        let first = self.interfaces.len();
        let wrong = |said: String| Err(ImportRefusal::new(0, said).help(NAME_EACH));
        for interface in interfaces {
            if self.interfaces.contains(interface) {
                return wrong(format!("interface {interface} is listed twice"));
            }
            self.interfaces.push(interface.clone());
        }
        if interfaces.is_empty() {
            return wrong(format!("zone {name} has no interfaces"));
        }
        if self.interfaces.len() > ZONES_MAX {
            let said = format!(
                "the import supports no more than {ZONES_MAX} interfaces, and this ruleset needs more"
            );
            return Err(ImportRefusal::new(0, said)
                .help("import the ruleset without the tables for containers and virtual machines"));
        }
        let members = Ranges::span(first as u128, self.interfaces.len() as u128 - 1);
        self.zones.push(ImportedZone { name, members });
        Ok(())
    }

    pub(super) fn interface_count(&self) -> usize {
        self.interfaces.len()
    }

    /// The interfaces that a name or a wildcard fits.
    pub(super) fn matching(&self, pattern: &str) -> Ranges {
        let fits =
            |name: &str| pattern.strip_suffix('*').map_or(name == pattern, |start| name.starts_with(start));
        Ranges::of((0..).zip(&self.interfaces).filter(|(_, name)| fits(name)).map(|(i, _)| i))
    }

    /// All interfaces of the zones that have one of these.
    pub(super) fn whole(&self, interfaces: &Ranges) -> Ranges {
        if self.zones.len() == self.interfaces.len() {
            return interfaces.clone();
        }
        self.of(interfaces).flat_map(|zone| zone.members.iter()).collect()
    }

    /// The zones of these interfaces, as a policy writes them.
    pub(super) fn names(&self, interfaces: &Ranges) -> Vec<String> {
        let names: Vec<_> = self.of(interfaces).map(|zone| zone.name.clone()).collect();
        if names.len() == self.zones.len() { vec!["any".to_owned()] } else { names }
    }

    /// The addresses of the router, if they were told.
    pub(super) fn own(&self) -> Option<Ranges> {
        Some(Ranges::of(self.addresses.iter().flatten().copied())).filter(|own| !own.is_empty())
    }

    /// The interfaces of a zone, for people.
    pub(super) fn describe(&self, zone: &ImportedZone) -> String {
        let names = zone.members.numbers().filter_map(|i| self.interfaces.get(i as usize));
        names.map(|name| if name == "*" { "all others" } else { name }).collect::<Vec<_>>().join(", ")
    }

    fn of<'z>(&'z self, interfaces: &'z Ranges) -> impl Iterator<Item = &'z ImportedZone> {
        self.zones.iter().filter(|zone| zone.members.overlaps(interfaces))
    }
}
