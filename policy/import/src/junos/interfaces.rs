//! Reads logical interfaces with their zones, routing instances and IPv4 addresses.

use super::tree::{ConfigTree, StatementId};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

/// The routing instance of interfaces that are not assigned to another instance.
pub(super) const DEFAULT_ROUTING_INSTANCE: &str = "default";

/// A logical interface, such as `ge-0/0/0.0`.
#[derive(Debug, Default)]
pub(super) struct LogicalInterface<'a> {
    pub(super) zone: Option<&'a str>,
    routing_instance: Option<&'a str>,
    /// The IPv4 addresses. The primary address, which `source-nat interface` uses, comes first.
    pub(super) addresses: Vec<Ipv4Addr>,
    /// VRRP virtual addresses.
    pub(super) virtual_addresses: Vec<Ipv4Addr>,
    /// True if the interface is disabled or has only non-IPv4 address families.
    pub(super) ipv4_disabled: bool,
}

/// The logical interfaces that forward transit traffic, keyed by name including the unit number.
#[derive(Debug)]
pub(super) struct LogicalInterfaces<'a>(BTreeMap<String, LogicalInterface<'a>>);

impl<'a> LogicalInterfaces<'a> {
    pub(super) fn new(tree: &'a ConfigTree<'_>, root: StatementId) -> Self {
        let mut units: BTreeMap<String, LogicalInterface<'a>> = BTreeMap::new();
        for interface in tree.statements_at(root, &["interfaces"]) {
            for unit in tree.statements_at(interface, &["unit"]) {
                let name = format!("{}.{}", tree.word(interface), tree.word(unit));
                units.insert(name, read_unit(tree, interface, unit));
            }
        }
        let mut default_zone = None;
        for zone in tree.statements_at(root, &["security", "zones", "security-zone"]) {
            for name in tree.statements_at(zone, &["interfaces"]).map(|name| tree.word(name)) {
                match name {
                    "all" => default_zone = Some(tree.word(zone)),
                    name => {
                        units.entry(with_default_unit_number(name)).or_default().zone = Some(tree.word(zone))
                    }
                }
            }
        }
        for instance in tree.statements_at(root, &["routing-instances"]) {
            for name in tree.statements_at(instance, &["interface"]) {
                units.entry(with_default_unit_number(tree.word(name))).or_default().routing_instance =
                    Some(tree.word(instance));
            }
        }
        units.retain(|name, _| !is_loopback_or_management(name));
        units.values_mut().for_each(|unit| unit.zone = unit.zone.or(default_zone));
        LogicalInterfaces(units)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, &LogicalInterface<'a>)> {
        self.0.iter().map(|(name, unit)| (name.as_str(), unit))
    }

    pub(super) fn in_zone(&self, zone: &str) -> impl Iterator<Item = (&str, &LogicalInterface<'a>)> {
        self.iter().filter(move |(_, unit)| zone == "any" || unit.zone == Some(zone))
    }

    /// Returns the logical units of a physical interface.
    pub(super) fn units_of(&self, name: &str) -> impl Iterator<Item = (&String, &LogicalInterface<'a>)> {
        // `/` follows `.` in ASCII, so this range covers all names with the prefix.
        self.0.range(format!("{name}.")..format!("{name}/"))
    }

    pub(super) fn zone_of(&self, name: &str) -> Option<&'a str> {
        self.0.get(&with_default_unit_number(name))?.zone
    }

    /// Returns the zones of a routing instance. All interfaces of a zone belong to the same instance.
    pub(super) fn zones_in_instance(&self, instance: &str) -> impl Iterator<Item = &'a str> {
        let members = self
            .0
            .values()
            .filter(move |unit| unit.routing_instance.unwrap_or(DEFAULT_ROUTING_INSTANCE) == instance);
        members.filter_map(|unit| unit.zone)
    }
}

/// Appends the default unit 0 to an interface name that has no unit number.
pub(super) fn with_default_unit_number(name: &str) -> String {
    if name.contains('.') { name.to_owned() } else { format!("{name}.0") }
}

/// Returns true for `lo0` and management interfaces, which do not forward transit traffic.
pub(super) fn is_loopback_or_management(name: &str) -> bool {
    ["lo0", "fxp", "em", "me0", "vme"].iter().any(|prefix| name.starts_with(prefix))
}

fn read_unit<'a>(tree: &ConfigTree<'_>, interface: StatementId, unit: StatementId) -> LogicalInterface<'a> {
    let parse_host = |id: StatementId| tree.word(id).split('/').next()?.parse::<Ipv4Addr>().ok();
    let address_nodes = || tree.statements_at(unit, &["family", "inet", "address"]);
    // If no address is marked `primary`, the lowest address is the primary one.
    let ranked = address_nodes()
        .filter_map(|id| Some((tree.find_active_path(id, &["primary"]).is_none(), parse_host(id)?)));
    let mut ranked: Vec<_> = ranked.collect();
    ranked.sort_unstable();
    let vrrp_groups = address_nodes().flat_map(|address| tree.statements_at(address, &["vrrp-group"]));
    let is_disabled = [interface, unit].iter().any(|id| tree.find_active_path(*id, &["disable"]).is_some());
    let has_only_other_families = tree.find_active_path(unit, &["family"]).is_some()
        && tree.find_active_path(unit, &["family", "inet"]).is_none();
    LogicalInterface {
        addresses: ranked.into_iter().map(|(_, address)| address).collect(),
        virtual_addresses: vrrp_groups
            .flat_map(|id| tree.statements_at(id, &["virtual-address"]))
            .filter_map(parse_host)
            .collect(),
        ipv4_disabled: is_disabled || has_only_other_families,
        ..LogicalInterface::default()
    }
}
