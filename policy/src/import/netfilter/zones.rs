//! Assigns the interfaces that a ruleset distinguishes to zones.

use super::super::ImportRefusal;
use super::super::draft::NameBook;
use super::numbers;
use super::ranges::Ranges;
use super::ruleset::Ruleset;
use crate::read_objects::ZONES_MAX;
use std::collections::BTreeSet;
use std::net::IpAddr;

/// The loopback interface, which is never part of a zone.
const LOOPBACK: &str = "lo";
const NAME_EACH: &str = "list each forwarding interface once, by its full name: --zone lan=eth1,eth2";

#[derive(Debug)]
pub(super) struct ImportedZone {
    pub(super) name: String,
    /// Indexes into `Zones::interfaces`.
    pub(super) members: Ranges,
}

/// The imported interfaces and zones. Each interface belongs to exactly one zone.
#[derive(Debug, Default)]
pub(super) struct Zones {
    /// Interface names. A name that ends with `*` covers all interfaces with that prefix that have no entry
    /// of their own.
    interfaces: Vec<String>,
    pub(super) zones: Vec<ImportedZone>,
    /// The addresses that the user supplied for each interface, by interface index.
    pub(super) addresses: Vec<Vec<u128>>,
    /// The interface wildcards in the ruleset, each with the location number of the first rule that uses it.
    pub(super) wildcards: Vec<(String, u32)>,
}

impl Zones {
    /// Creates the zones requested in `asked`, then one zone for each other interface that the ruleset or
    /// `addresses` names, except loopback. If `asked` is empty, each wildcard also gets a zone, and one more
    /// zone covers all interfaces that the ruleset does not name.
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

    /// Returns the indexes of the interfaces that match a name or wildcard.
    pub(super) fn matching(&self, pattern: &str) -> Ranges {
        let fits =
            |name: &str| pattern.strip_suffix('*').map_or(name == pattern, |start| name.starts_with(start));
        Ranges::of((0..).zip(&self.interfaces).filter(|(_, name)| fits(name)).map(|(i, _)| i))
    }

    /// Expands a set of interfaces to all interfaces of the zones that they belong to.
    pub(super) fn whole(&self, interfaces: &Ranges) -> Ranges {
        if self.zones.len() == self.interfaces.len() {
            return interfaces.clone();
        }
        self.of(interfaces).flat_map(|zone| zone.members.iter()).collect()
    }

    /// Returns the zone names for these interfaces, or `any` if they span all zones.
    pub(super) fn names(&self, interfaces: &Ranges) -> Vec<String> {
        let names: Vec<_> = self.of(interfaces).map(|zone| zone.name.clone()).collect();
        if names.len() == self.zones.len() { vec!["any".to_owned()] } else { names }
    }

    /// Returns the router's own addresses, or `None` if the user supplied none.
    pub(super) fn own(&self) -> Option<Ranges> {
        Some(Ranges::of(self.addresses.iter().flatten().copied())).filter(|own| !own.is_empty())
    }

    /// Formats a zone's interfaces as a comma-separated list for display.
    pub(super) fn describe(&self, zone: &ImportedZone) -> String {
        let names = zone.members.numbers().filter_map(|i| self.interfaces.get(i as usize));
        names.map(|name| if name == "*" { "all others" } else { name }).collect::<Vec<_>>().join(", ")
    }

    fn of<'z>(&'z self, interfaces: &'z Ranges) -> impl Iterator<Item = &'z ImportedZone> {
        self.zones.iter().filter(|zone| zone.members.overlaps(interfaces))
    }
}
