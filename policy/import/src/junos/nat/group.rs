//! Converts the interface and `proxy-arp` addresses that NAT uses to virtual addresses of a redundancy group.

use super::super::super::draft::{DraftGroup, NameAllocator};
use super::super::super::report::TrafficEffect;
use super::super::interfaces::{LogicalInterfaces, with_default_unit_number};
use super::super::policies::RuleWriter;
use super::super::tree::{ConfigTree, StatementId};
use super::flows::includes_zone;
use super::values::{self, address_count};
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use tidegate_rules::{GROUP_ADDRESSES_MAX, NAT_POOL_ADDRESSES_MAX};

/// An address for which the Junos device answers ARP.
#[derive(Debug)]
struct ArpAddress {
    /// The logical interface that has the address. `zone` is the zone of that interface.
    logical_interface: String,
    zone: Option<String>,
    nat_usage: AddressNatUsage,
}

/// Describes how NAT rules use an address. The redundancy group's addresses are sorted in this order, so that
/// the address for source NAT with `address = "group"` comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum AddressNatUsage {
    InterfaceNat,
    Used,
    Unused,
}

/// All addresses for which the Junos device answers ARP.
#[derive(Debug, Default)]
pub(super) struct ArpAnsweredAddresses {
    by_address: BTreeMap<Ipv4Addr, ArpAddress>,
    /// Each `proxy-arp` statement with its IPv4 addresses. Invalid addresses are omitted, and so are prefixes
    /// that would take the total above `NAT_POOL_ADDRESSES_MAX`.
    proxy_arp_statements: Vec<(StatementId, Vec<Ipv4Addr>)>,
    /// Source line of `security nat`.
    security_nat_line: u32,
}

impl ArpAnsweredAddresses {
    pub(super) fn new(tree: &ConfigTree<'_>, nat_node: StatementId, units: &LogicalInterfaces<'_>) -> Self {
        let mut arp_addresses = ArpAnsweredAddresses {
            security_nat_line: tree.line(nat_node),
            ..ArpAnsweredAddresses::default()
        };
        for (name, unit) in units.iter() {
            unit.addresses
                .iter()
                .chain(&unit.virtual_addresses)
                .for_each(|address| arp_addresses.add(*address, name, unit.zone));
        }
        let mut remaining = NAT_POOL_ADDRESSES_MAX;
        for interface in tree.statements_at(nat_node, &["proxy-arp", "interface"]) {
            let name = with_default_unit_number(tree.word(interface));
            for statement in tree.statements_at(interface, &["address"]) {
                let words = [vec![tree.word(statement)], values::descendant_words(tree, statement)].concat();
                let mut addresses = Vec::new();
                for net in values::parse_addresses(&words).unwrap_or_default() {
                    let (IpNet::V4(v4), Some(rest)) = (net, remaining.checked_sub(address_count(net))) else {
                        continue;
                    };
                    remaining = rest;
                    addresses
                        .extend((v4.network().to_bits()..=v4.broadcast().to_bits()).map(Ipv4Addr::from_bits));
                }
                addresses.iter().for_each(|address| arp_addresses.add(*address, &name, units.zone_of(&name)));
                arp_addresses.proxy_arp_statements.push((statement, addresses));
            }
        }
        arp_addresses
    }

    fn add(&mut self, address: Ipv4Addr, unit: &str, zone: Option<&str>) {
        let new_entry = || ArpAddress {
            logical_interface: unit.to_owned(),
            zone: zone.map(str::to_owned),
            nat_usage: AddressNatUsage::Unused,
        };
        self.by_address.entry(address).or_insert_with(new_entry);
    }

    /// Returns true if the device answers ARP for every address in the prefix.
    pub(super) fn answers_arp_for_all(&self, net: IpNet) -> bool {
        ipv4_range(net).is_some_and(|range| self.by_address.range(range).count() == address_count(net))
    }

    /// Returns true if the device answers ARP in `zone` for any address in the prefix.
    pub(super) fn answers_for_prefix_in_zone(&self, net: IpNet, zone: &str) -> bool {
        ipv4_range(net).is_some_and(|range| {
            self.by_address.range(range).any(|(_, entry)| entry.zone.as_deref() == Some(zone))
        })
    }

    /// Marks the firewall's addresses in `nets` as used for destination NAT from `zones`. If a prefix also
    /// covers addresses that are not the firewall's own, the firewall's addresses in other zones are not
    /// marked.
    pub(super) fn mark_dnat_addresses(&mut self, zones: &[String], nets: &[IpNet]) {
        for net in nets {
            let is_local = self.answers_arp_for_all(*net);
            self.mark_used_by_nat(*net, |entry| {
                is_local || entry.zone.as_ref().is_none_or(|zone| includes_zone(zones, zone))
            });
        }
    }

    /// Marks addresses as used for source or static NAT.
    pub(super) fn mark_nat_public_addresses(&mut self, nets: &[IpNet]) {
        nets.iter().for_each(|net| self.mark_used_by_nat(*net, |_| true));
    }

    /// Marks the address that `address = "group"` must translate to.
    pub(super) fn mark_interface_nat_address(&mut self, address: Ipv4Addr) {
        self.by_address.entry(address).and_modify(|entry| entry.nat_usage = AddressNatUsage::InterfaceNat);
    }

    fn mark_used_by_nat(&mut self, net: IpNet, should_mark: impl Fn(&ArpAddress) -> bool) {
        let Some(range) = ipv4_range(net) else { return };
        for (_, entry) in self.by_address.range_mut(range).filter(|(_, entry)| should_mark(entry)) {
            entry.nat_usage = entry.nat_usage.min(AddressNatUsage::Used);
        }
    }

    /// Writes the redundancy group, listing each used address once under its interface.
    pub(super) fn write_redundancy_group(self, rule_writer: &mut RuleWriter<'_, '_, '_>) {
        self.report_unused_proxy_arp(rule_writer);
        let mut used: Vec<_> =
            self.by_address.iter().filter(|(_, entry)| entry.nat_usage != AddressNatUsage::Unused).collect();
        used.sort_by_key(|(_, entry)| entry.nat_usage);
        if let Some((first, _)) = used.get(GROUP_ADDRESSES_MAX) {
            let message = format!(
                "redundancy groups can have at most {GROUP_ADDRESSES_MAX} virtual addresses, so the import skips \
                 {} of the addresses (starting at {first}). No node answers ARP for a skipped address. \
                 Route those addresses to the nodes",
                used.len() - GROUP_ADDRESSES_MAX
            );
            rule_writer.report.add_finding(
                self.security_nat_line,
                &message,
                TrafficEffect::NotImported,
                None,
            );
            used.truncate(GROUP_ADDRESSES_MAX);
        }
        let units: BTreeSet<_> =
            used.iter().map(|(_, entry)| (&entry.logical_interface, &entry.zone)).collect();
        let (mut names, mut addresses) = (NameAllocator::default(), BTreeMap::new());
        for (unit, zone) in &units {
            let base_name = match zone {
                Some(zone)
                    if units.iter().filter(|(_, unit_zone)| unit_zone.as_ref() == Some(zone)).count()
                        == 1 =>
                {
                    rule_writer.get_or_create_zone(zone)
                }
                _ => (*unit).clone(),
            };
            let unit_addresses = used
                .iter()
                .filter(|(_, entry)| entry.logical_interface == **unit)
                .map(|(address, _)| address.to_string());
            addresses
                .insert(names.allocate(&base_name.replace('.', "_"), |_| true), unit_addresses.collect());
        }
        if addresses.is_empty() {
            return;
        }
        let message = "The public NAT addresses were imported as virtual addresses of a [[group]]. The import \
            had to guess the interface names in the group's `addresses` table. Replace each name with the \
            matching [[port]] name from node.toml";
        rule_writer.report.remarks.push(message.to_owned());
        rule_writer.draft_policy.group.push(DraftGroup { id: 1, addresses });
    }

    /// Reports `proxy-arp` addresses that no NAT rule uses. Packets to a virtual address terminate at the
    /// firewall, so a redundancy group cannot do proxy ARP for hosts behind it.
    fn report_unused_proxy_arp(&self, rule_writer: &mut RuleWriter<'_, '_, '_>) {
        let is_unused = |address: &&Ipv4Addr| {
            self.by_address.get(address).is_none_or(|it| it.nat_usage == AddressNatUsage::Unused)
        };
        for (statement, addresses) in &self.proxy_arp_statements {
            let (line, unused) =
                (rule_writer.tree.line(*statement), addresses.iter().filter(is_unused).count());
            if unused == addresses.len() {
                let message = "these `proxy-arp` addresses are skipped because no imported NAT rule uses them; \
                     no node answers ARP for them";
                rule_writer.report.add_finding(line, message, TrafficEffect::NotImported, None);
                rule_writer.pending_import_statuses.push((*statement, message.to_owned()));
            } else if unused > 0 {
                rule_writer.report.notes_with_line_numbers.push((
                    line,
                    format!(
                        "the import skips {unused} of these `proxy-arp` addresses because no imported NAT \
                         rule uses them. No node answers ARP for a skipped address"
                    ),
                ));
            }
        }
    }
}

/// Returns the address range of an IPv4 prefix, or `None` for IPv6.
fn ipv4_range(net: IpNet) -> Option<std::ops::RangeInclusive<Ipv4Addr>> {
    match (net.network(), net.broadcast()) {
        (IpAddr::V4(first), IpAddr::V4(last)) => Some(first..=last),
        _ => None,
    }
}
