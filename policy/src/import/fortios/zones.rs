//! Creates a Tidegate zone for each FortiOS zone, and for each interface that is not in a zone.

use super::super::ImportRefusal;
use super::super::draft::{DraftGroup, NameBook};
use super::super::report::Effect;
use super::addresses::subnet;
use super::output::Output;
use super::tables::{Entry, Vdom};
use super::{Doubt, keys};

use crate::read_objects::ZONES_MAX;
use ipnet::{IpNet, Ipv4Net};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use tidegate_rules::{ADDRESSES_MAX, TUNNEL_ZONE};

/// The wildcard zone name, in both FortiOS and Tidegate.
pub(super) const ANY: &str = "any";
/// The default zone of SD-WAN members.
const SDWAN: &str = "virtual-wan-link";

/// A FortiOS interface.
#[derive(Debug)]
struct Interface<'t> {
    name: &'t str,
    /// `None` if the file refers to the interface but does not define it.
    entry: Option<&'t Entry>,
    /// The static address and its prefix length.
    address: Option<Ipv4Net>,
}

/// A zone of the imported policy.
#[derive(Debug, Default)]
pub(super) struct Zone<'t> {
    pub(super) name: String,
    interfaces: Vec<Interface<'t>>,
    /// True if the zone has `set intrazone allow`.
    pub(super) allows_within: bool,
    /// Unsupported conditions that FortiOS imposes on flows from this zone.
    pub(super) conditions: Vec<Doubt>,
}

#[derive(Debug)]
pub(super) struct Zones<'t> {
    /// Keyed by the FortiOS zone or interface name.
    all: BTreeMap<&'t str, Zone<'t>>,
    /// Maps each member interface to its FortiOS zone.
    members: BTreeMap<&'t str, &'t str>,
}

impl<'t> Interface<'t> {
    fn new(vdom: Vdom<'t>, name: &'t str) -> Self {
        let entry = vdom.entry("system interface", name);
        let fixed = entry.filter(|entry| entry.word("mode").is_none_or(|mode| mode == "static"));
        let address = fixed.and_then(|entry| match subnet(entry.list("ip"))? {
            IpNet::V4(net) if can_be_held(net.addr()) => Some(net),
            _ => None,
        });
        Interface { name, entry, address }
    }

    /// Returns true if the interface gets its address dynamically, for example by DHCP, and is not
    /// administratively down. Also returns true if the interface is not defined in the file.
    fn is_dynamic(&self) -> bool {
        self.entry.is_none_or(|entry| {
            entry.word("mode").is_some_and(|mode| mode != "static") && entry.word("status") != Some("down")
        })
    }
}

impl<'t> Zone<'t> {
    /// Returns the entry of each interface; `None` for an interface that the file only names.
    pub(super) fn interface_entries(&self) -> impl Iterator<Item = Option<&'t Entry>> {
        self.interfaces.iter().map(|interface| interface.entry)
    }
}

impl<'t> Zones<'t> {
    pub(super) fn read(vdom: Vdom<'t>) -> Result<Self, ImportRefusal> {
        let mut zones = Zones { all: BTreeMap::new(), members: BTreeMap::new() };
        for entry in vdom.entries("system zone") {
            let zone = zones.all.entry(&entry.name).or_default();
            zone.allows_within = entry.word("intrazone") == Some("allow");
            zone.conditions = keys::ZONE.unread(entry, "a zone").conditions;
            entry.list("interface").iter().for_each(|name| zones.join(vdom, name, &entry.name));
        }
        for member in
            vdom.entries("system sdwan/members").chain(vdom.entries("system virtual-wan-link/members"))
        {
            if let Some(name) = member.word("interface") {
                zones.join(vdom, name, member.word("zone").unwrap_or(SDWAN));
            }
        }
        let policies = vdom.entries("firewall policy").chain(vdom.entries("firewall policy6"));
        let named = policies.flat_map(|policy| [policy.list("srcintf"), policy.list("dstintf")]).flatten();
        let named: BTreeSet<&str> = named.map(String::as_str).collect();
        // Skip unused interfaces, of which a device typically has many.
        let in_use = vdom.entries("system interface").filter(|entry| {
            let is_its = vdom.name.is_empty() || entry.word("vdom").is_none_or(|its| its == vdom.name);
            let interface = Interface::new(vdom, &entry.name);
            let has_address = interface.address.is_some()
                || entry.word("ipv6 ip6-address").is_some_and(|own| own != "::/0");
            is_its
                && (has_address
                    || interface.is_dynamic()
                    || named.contains(ANY) && entry.word("type") == Some("tunnel"))
        });
        for name in in_use.map(|entry| entry.name.as_str()).chain(named.iter().copied()) {
            if name != ANY && !zones.members.contains_key(name) {
                let alone = || Zone { interfaces: vec![Interface::new(vdom, name)], ..Zone::default() };
                zones.all.entry(name).or_insert_with(alone);
            }
        }
        if zones.all.len() > ZONES_MAX {
            let said = format!(
                "the configuration needs {} zones, but the limit is {ZONES_MAX}; each interface that is not \
                 in a zone counts as one zone",
                zones.all.len()
            );
            return Err(
                ImportRefusal::new(0, said).help("group interfaces into zones with `config system zone`")
            );
        }
        zones.assign_names_and_conditions();
        Ok(zones)
    }

    fn join(&mut self, vdom: Vdom<'t>, interface: &'t str, zone: &'t str) {
        if self.members.insert(interface, zone).is_none() {
            self.all.entry(zone).or_default().interfaces.push(Interface::new(vdom, interface));
        }
    }

    fn assign_names_and_conditions(&mut self) {
        let mut names = NameBook::default();
        for (name, zone) in &mut self.all {
            zone.name = names.name(name, |name| name != TUNNEL_ZONE);
            for entry in zone.interfaces.iter().filter_map(|interface| interface.entry) {
                if entry.word("security-mode").is_some_and(|mode| mode != "none") {
                    let reason = format!(
                        "interface {} requires hosts to authenticate (`set security-mode`), but Tidegate \
                         does not support this",
                        entry.name
                    );
                    zone.conditions.push(Doubt::new(entry.line_of("security-mode"), reason));
                }
            }
        }
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Zone<'t>> {
        self.all.values()
    }

    /// Returns the zone for a FortiOS zone or interface name, and true if the name covers the entire zone.
    pub(super) fn find(&self, name: &str) -> Option<(&Zone<'t>, bool)> {
        if let Some(zone) = self.all.get(name) {
            return Some((zone, true));
        }
        let zone = self.all.get(self.members.get(name)?)?;
        Some((zone, zone.interfaces.len() == 1))
    }

    /// Returns the zone with a connected subnet that contains the address range, if there is exactly one.
    /// Routes are not imported, so other addresses may be in any zone.
    pub(super) fn behind(&self, first: Ipv4Addr, last: Ipv4Addr) -> Option<&str> {
        let has = |interface: &Interface<'_>| {
            interface.address.is_some_and(|net| net.contains(&first) && net.contains(&last))
        };
        let mut all = self.all().filter(|zone| zone.interfaces.iter().any(has));
        all.next().filter(|_| all.next().is_none()).map(|zone| zone.name.as_str())
    }

    /// Returns the static address of an interface.
    pub(super) fn address_of(&self, name: &str) -> Option<Ipv4Addr> {
        let (zone, _) = self.find(name)?;
        zone.interfaces.iter().find(|interface| interface.name == name)?.address.map(|net| net.addr())
    }

    /// Returns the static interface addresses of a Tidegate zone, or of all zones for [`ANY`]. The result is
    /// empty if any of the interfaces gets its address dynamically, because a redundancy group can have only
    /// static addresses.
    pub(super) fn fixed_addresses(&self, zone: &str) -> Vec<Ipv4Addr> {
        let its =
            || self.all().filter(|own| zone == ANY || own.name == zone).flat_map(|zone| &zone.interfaces);
        match its().any(Interface::is_dynamic) {
            true => Vec::new(),
            false => its().filter_map(|interface| interface.address).map(|net| net.addr()).collect(),
        }
    }

    /// Writes a redundancy group whose virtual addresses are the interface addresses that NAT uses, and the
    /// public NAT addresses in connected subnets. Writes nothing if there are none.
    pub(super) fn write_group(&self, out: &mut Output<'_>) {
        let mut addresses = BTreeMap::new();
        let (mut ports, mut held) = (NameBook::default(), BTreeSet::new());
        for (zone, interface) in
            self.all().flat_map(|zone| zone.interfaces.iter().map(move |own| (zone, own)))
        {
            let Some(net) = interface.address else { continue };
            let is_seen = out.own_addresses.contains(&zone.name) || out.own_addresses.contains(ANY);
            // Addresses outside the connected subnet are routed to the firewall and need no ARP. The
            // interface address goes first, because source NAT with `address = "group"` uses the first
            // address.
            let others = out.answered.range(net.network()..=net.broadcast()).copied();
            let all = is_seen.then_some(net.addr()).into_iter().chain(others).filter(|one| can_be_held(*one));
            let all: Vec<String> = all
                .filter(|one| held.insert(*one) && held.len() <= ADDRESSES_MAX)
                .map(|one| one.to_string())
                .collect();
            if !all.is_empty() {
                addresses.insert(ports.name(&interface.name.replace('.', "_"), |_| true), all);
            }
        }
        if held.len() > ADDRESSES_MAX {
            let said = format!(
                "NAT uses {} public addresses, but redundancy groups can have at most {ADDRESSES_MAX} \
                 virtual addresses; no node will answer ARP requests for the addresses beyond that limit",
                held.len()
            );
            let first = self.all().flat_map(|zone| &zone.interfaces).find_map(|interface| interface.entry);
            out.report.finding(first.map_or(0, |entry| entry.line), &said, Effect::Missing, None);
        }
        if !addresses.is_empty() {
            let said = "Public addresses were imported as virtual addresses of a redundancy group, not as \
                interface addresses. In the [[group]] table, replace the FortiOS interface names with your \
                [[port]] names";
            out.report.remarks.push(said.to_owned());
            out.draft.group.push(DraftGroup { id: 1, addresses });
        }
    }
}

/// Returns the intersection of two zone lists, either of which may be [`ANY`].
pub(super) fn common(one: &[String], other: &[String]) -> Vec<String> {
    match (one, other) {
        ([any], rest) | (rest, [any]) if any == ANY => rest.to_vec(),
        _ => one.iter().filter(|zone| other.contains(zone)).cloned().collect(),
    }
}

/// Returns true if the address is valid as a virtual address of a redundancy group.
fn can_be_held(address: Ipv4Addr) -> bool {
    matches!(address.octets(), [1..224, ..]) && !address.is_loopback() && !address.is_link_local()
}
