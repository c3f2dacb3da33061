//! Reads logical interfaces with their zones, routing instances and IPv4 addresses.

use super::tree::{Id, WordTree};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

/// The routing instance of interfaces that are not assigned to another instance.
pub(super) const MAIN_INSTANCE: &str = "default";

/// A logical interface, such as `ge-0/0/0.0`.
#[derive(Debug, Default)]
pub(super) struct Unit<'a> {
    pub(super) zone: Option<&'a str>,
    instance: Option<&'a str>,
    /// The IPv4 addresses. The primary address, which `source-nat interface` uses, comes first.
    pub(super) addresses: Vec<Ipv4Addr>,
    /// VRRP virtual addresses.
    pub(super) virtual_addresses: Vec<Ipv4Addr>,
    /// True if the interface is disabled or has only non-IPv4 address families.
    pub(super) lacks_ipv4: bool,
}

/// The logical interfaces that forward transit traffic, keyed by name including the unit number.
#[derive(Debug)]
pub(super) struct Units<'a>(BTreeMap<String, Unit<'a>>);

impl<'a> Units<'a> {
    pub(super) fn new(tree: &'a WordTree<'_>, top: Id) -> Self {
        let mut units: BTreeMap<String, Unit<'a>> = BTreeMap::new();
        for interface in tree.said(top, &["interfaces"]) {
            for unit in tree.said(interface, &["unit"]) {
                let name = format!("{}.{}", tree.word(interface), tree.word(unit));
                units.insert(name, read(tree, interface, unit));
            }
        }
        let mut of_all = None;
        for zone in tree.said(top, &["security", "zones", "security-zone"]) {
            for name in tree.said(zone, &["interfaces"]).map(|name| tree.word(name)) {
                match name {
                    "all" => of_all = Some(tree.word(zone)),
                    name => units.entry(full_name(name)).or_default().zone = Some(tree.word(zone)),
                }
            }
        }
        for instance in tree.said(top, &["routing-instances"]) {
            for name in tree.said(instance, &["interface"]) {
                units.entry(full_name(tree.word(name))).or_default().instance = Some(tree.word(instance));
            }
        }
        units.retain(|name, _| !is_own(name));
        units.values_mut().for_each(|unit| unit.zone = unit.zone.or(of_all));
        Units(units)
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (&str, &Unit<'a>)> {
        self.0.iter().map(|(name, unit)| (name.as_str(), unit))
    }

    pub(super) fn of_zone(&self, zone: &str) -> impl Iterator<Item = (&str, &Unit<'a>)> {
        self.all().filter(move |(_, unit)| zone == "any" || unit.zone == Some(zone))
    }

    /// Returns the logical units of a physical interface.
    pub(super) fn of_interface(&self, name: &str) -> impl Iterator<Item = (&String, &Unit<'a>)> {
        // `/` follows `.` in ASCII, so this range covers all names with the prefix.
        self.0.range(format!("{name}.")..format!("{name}/"))
    }

    pub(super) fn zone_of(&self, name: &str) -> Option<&'a str> {
        self.0.get(&full_name(name))?.zone
    }

    /// Returns the zones of a routing instance. All interfaces of a zone belong to the same instance.
    pub(super) fn zones_in(&self, instance: &str) -> impl Iterator<Item = &'a str> {
        let its = self.0.values().filter(move |unit| unit.instance.unwrap_or(MAIN_INSTANCE) == instance);
        its.filter_map(|unit| unit.zone)
    }
}

/// Appends the default unit 0 to an interface name that has no unit number.
pub(super) fn full_name(name: &str) -> String {
    if name.contains('.') { name.to_owned() } else { format!("{name}.0") }
}

/// Returns true for `lo0` and management interfaces, which do not forward transit traffic.
pub(super) fn is_own(name: &str) -> bool {
    ["lo0", "fxp", "em", "me0", "vme"].iter().any(|own| name.starts_with(own))
}

fn read<'a>(tree: &WordTree<'_>, interface: Id, unit: Id) -> Unit<'a> {
    let host = |id: Id| tree.word(id).split('/').next()?.parse::<Ipv4Addr>().ok();
    let said = || tree.said(unit, &["family", "inet", "address"]);
    // If no address is marked `primary`, the lowest address is the primary one.
    let ranked = said().filter_map(|id| Some((tree.at(id, &["primary"]).is_none(), host(id)?)));
    let mut ranked: Vec<_> = ranked.collect();
    ranked.sort_unstable();
    let groups = said().flat_map(|address| tree.said(address, &["vrrp-group"]));
    let is_off = [interface, unit].iter().any(|id| tree.at(*id, &["disable"]).is_some());
    let has_others_only =
        tree.at(unit, &["family"]).is_some() && tree.at(unit, &["family", "inet"]).is_none();
    Unit {
        addresses: ranked.into_iter().map(|(_, address)| address).collect(),
        virtual_addresses: groups
            .flat_map(|id| tree.said(id, &["virtual-address"]))
            .filter_map(host)
            .collect(),
        lacks_ipv4: is_off || has_others_only,
        ..Unit::default()
    }
}
