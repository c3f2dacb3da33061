//! Reports the services that a FortiGate provides without `allowaccess`, which the imported policy blocks.

use super::UnsupportedConstruct;
use super::output::ImportOutput;
use super::tables::Vdom;
use super::zones::ZoneTable;

const BLOCKED_REASON: &str = "the FortiGate itself provided the services below, which are now blocked. To \
    provide one on the nodes, run its daemon and add it to the zone's `services`";

/// The settings that enable a service on an interface, each with the name of the service.
const INTERFACE_SETTINGS: [(&str, &str); 5] = [
    ("dhcp-relay-service", "dhcp-server"),
    ("ipv6 dhcp6-relay-service", "udp/547"),
    ("vrrp", "vrrp"),
    ("explicit-web-proxy", "web proxy"),
    ("explicit-ftp-proxy", "FTP proxy"),
];

/// The tables that have entries only if a routing protocol runs, each with the name of the service.
const ROUTING_TABLES: [(&str, &str); 8] = [
    ("router bgp/neighbor", "bgp"),
    ("router bgp/neighbor-range", "bgp"),
    ("router ospf/area", "ospf"),
    ("router ospf6/area", "ospf"),
    ("router rip/network", "RIP"),
    ("router ripng/interface", "RIPng"),
    ("router multicast/interface", "pim"),
    ("router bfd/neighbor", "bfd"),
];

pub(super) fn report_blocked_services(vdom: Vdom<'_>, zones: &ZoneTable<'_>, out: &mut ImportOutput<'_>) {
    let settings = |path: &str| vdom.table(path).map(|table| &table.top_level_settings);
    let mut blocked: Vec<(String, u32)> = Vec::new();
    // An interface without a zone is unused, or belongs to another VDOM.
    let mut add_on_interfaces = |service: &str, interfaces: &[String], line: u32| {
        let found = interfaces.iter().filter_map(|name| zones.find_by_zone_or_interface(name));
        blocked.extend(found.map(|(zone, _)| (format!("{service} (zone {})", zone.name), line)));
    };
    for (path, service) in [("system dhcp server", "dhcp-server"), ("system dhcp6 server", "udp/547")] {
        for server in vdom.enabled_entries(path) {
            add_on_interfaces(service, server.values("interface"), server.line);
        }
    }
    for server in vdom.entries("system dns-server") {
        add_on_interfaces("dns", std::slice::from_ref(&server.name), server.line);
    }
    for interface in vdom.entries("system interface") {
        for (key, service) in INTERFACE_SETTINGS {
            if interface.value(key).is_some_and(|value| value != "disable") {
                add_on_interfaces(service, std::slice::from_ref(&interface.name), interface.line_of(key));
            }
        }
    }
    if let Some(ntp) = settings("system ntp").filter(|ntp| ntp.is_enabled("server-mode")) {
        add_on_interfaces("ntp", ntp.values("interface"), ntp.line);
    }
    if let Some(vpn) = settings("vpn ssl settings").filter(|vpn| vpn.value("status") != Some("disable")) {
        add_on_interfaces("SSL VPN", vpn.values("source-interface"), vpn.line);
    }
    for (path, service) in [("vpn l2tp", "L2TP"), ("vpn pptp", "PPTP")] {
        let vpn = settings(path).filter(|vpn| vpn.is_enabled("status"));
        blocked.extend(vpn.map(|vpn| (service.to_owned(), vpn.line)));
    }
    for (path, service) in ROUTING_TABLES {
        blocked.extend(vdom.entries(path).next().map(|entry| (service.to_owned(), entry.line)));
    }
    // The report merges equal labels only if they are adjacent.
    blocked.sort();
    for (label, line) in blocked {
        out.report_blocked_service(&UnsupportedConstruct::new(line, BLOCKED_REASON), &label);
    }
}
