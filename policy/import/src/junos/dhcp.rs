//! Finds the zones in which the firewall is a DHCP server or relay. `host-inbound-traffic` does not show that,
//! because a DHCP client needs the same keywords.

use super::interfaces::{LogicalInterfaces, with_default_unit_number};
use super::tree::{ConfigTree, StatementId, is_partial_export};
use ipnet::Ipv4Net;
use std::collections::BTreeSet;

pub(super) const DHCP_SERVICE: &str = "dhcp-server";
/// Tidegate has no name for the port of DHCPv6 servers and relays.
pub(super) const DHCPV6_SERVICE: &str = "udp/547";

/// The zones in which the servers and relays of one DHCP version listen.
pub(super) struct DhcpListeners<'a> {
    pub(super) service: &'static str,
    pub(super) zones: BTreeSet<&'a str>,
    /// True if a server or relay may listen in other zones too.
    pub(super) may_have_other_zones: bool,
}

impl<'a> DhcpListeners<'a> {
    /// Returns the listeners for DHCP and for DHCPv6.
    pub(super) fn find(tree: &ConfigTree<'_>, root: StatementId, units: &LogicalInterfaces<'a>) -> [Self; 2] {
        let [mut v4, mut v6] = [DHCP_SERVICE, DHCPV6_SERVICE].map(|service| DhcpListeners {
            service,
            zones: BTreeSet::new(),
            may_have_other_zones: is_partial_export(tree),
        });
        for instance in tree.statements_at(root, &["routing-instances"]).chain([root]) {
            for path in
                [&["system", "services", "dhcp-local-server"][..], &["forwarding-options", "dhcp-relay"]]
            {
                let Some(daemon) = tree.find_active_path(instance, path) else { continue };
                tree.statements_at(daemon, &["group"])
                    .for_each(|group| v4.add_interfaces(tree, group, units));
                tree.statements_at(daemon, &["dhcpv6", "group"])
                    .for_each(|group| v6.add_interfaces(tree, group, units));
            }
            if let Some(helper) = tree.find_active_path(instance, &["forwarding-options", "helpers", "bootp"])
            {
                v4.add_interfaces(tree, helper, units);
                // A server outside the `interface` statements is not tied to an interface.
                v4.may_have_other_zones |= tree.find_active_path(helper, &["server"]).is_some();
            }
            for pool in tree.statements_at(instance, &["system", "services", "dhcp", "pool"]) {
                v4.add_legacy_pool(tree.word(pool), units);
            }
        }
        [v4, v6]
    }

    fn add_interfaces(&mut self, tree: &ConfigTree<'_>, parent: StatementId, units: &LogicalInterfaces<'a>) {
        for interface in tree.statements_at(parent, &["interface"]) {
            if !tree.contains_any_word(interface, &["exclude", "no-listen"]) {
                let zone: Option<&str> = units.zone_of(tree.word(interface));
                self.may_have_other_zones |= zone.is_none() || tree.contains_any_word(interface, &["upto"]);
                self.zones.extend(zone);
            }
        }
    }

    /// Adds a pool of `system services dhcp`, which serves the interfaces that have an address in its subnet.
    fn add_legacy_pool(&mut self, subnet: &str, units: &LogicalInterfaces<'a>) {
        let subnet: Option<Ipv4Net> = subnet.parse().ok();
        let zones: Vec<&str> = units
            .iter()
            .filter(|(_, unit)| unit.addresses.iter().any(|ip| subnet.is_some_and(|net| net.contains(ip))))
            .filter_map(|(_, unit)| unit.zone)
            .collect();
        self.may_have_other_zones |= zones.is_empty();
        self.zones.extend(zones);
    }
}

/// Returns true if a logical interface gets an IPv4 or IPv6 address through DHCP.
pub(super) fn is_dhcp_client(tree: &ConfigTree<'_>, root: StatementId, interface: &str) -> bool {
    with_default_unit_number(interface)
        .split_once('.')
        .and_then(|(name, unit)| tree.find_active_path(root, &["interfaces", name, "unit", unit, "family"]))
        .is_some_and(|families| tree.contains_any_word(families, &["dhcp", "dhcp-client", "dhcpv6-client"]))
}
