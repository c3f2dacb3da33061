//! Reports FortiOS tables and settings outside the firewall policies that affect traffic but are not
//! imported.

use super::super::report::{Effect, ImportReport};
use super::tables::Vdom;

/// Unsupported tables and their descriptions. A `firewall` table that is neither here nor in [`OBJECTS`] is
/// reported by its path alone.
const TABLES: [(&str, &str); 15] = [
    ("firewall central-snat-map", "central NAT"),
    ("firewall DoS-policy", "DoS policies"),
    ("firewall DoS-policy6", "DoS policies"),
    ("firewall interface-policy", "interface policies"),
    ("firewall interface-policy6", "interface policies"),
    ("firewall multicast-policy", "multicast policies"),
    ("firewall proxy-policy", "proxy policies"),
    ("firewall security-policy", "NGFW security policies"),
    ("firewall shaping-policy", "traffic shaping"),
    ("router policy", "policy routes"),
    ("system sdwan/service", "SD-WAN rules"),
    ("system virtual-wan-link/service", "SD-WAN rules"),
    ("system virtual-wire-pair", "virtual wire pairs"),
    ("vpn ipsec phase1", "IPsec tunnels"),
    ("vpn ipsec phase1-interface", "IPsec tunnels"),
];

/// Name prefixes of `firewall` tables that have no effect unless a policy refers to their entries.
const OBJECTS: [&str; 21] = [
    "address6-template",
    "city",
    "country",
    "decrypted-traffic-mirror",
    "internet-service",
    "ippool",
    "ldb-monitor",
    "multicast-address",
    "network-service-dynamic",
    "on-demand-sniffer",
    "profile-",
    "proxy-addr",
    "region",
    "schedule",
    "service",
    "shaper",
    "sniffer",
    "ssh ",
    "ssl",
    "vendor-mac",
    "wildcard-fqdn",
];

/// Unsupported settings, as (table, key, value that needs no report).
const SETTINGS: [(&str, &str, &str); 21] = [
    ("system settings", "central-nat", "disable"),
    ("system settings", "ngfw-mode", "profile-based"),
    ("system settings", "opmode", "nat"),
    ("system settings", "asymroute", "disable"),
    ("system settings", "asymroute-icmp", "disable"),
    ("system settings", "asymroute6", "disable"),
    ("system settings", "tcp-session-without-syn", "disable"),
    ("system settings", "strict-src-check", "disable"),
    ("system settings", "block-land-attack", "disable"),
    ("system global", "anti-replay", "strict"),
    ("system global", "check-protocol-header", "loose"),
    ("system global", "check-reset-range", "disable"),
    ("system global", "tcp-halfclose-timer", "120"),
    ("system global", "tcp-halfopen-timer", "10"),
    ("system global", "tcp-timewait-timer", "1"),
    ("system global", "udp-idle-timer", "180"),
    ("system interface", "tcp-mss", "0"),
    ("system interface", "drop-fragment", "disable"),
    ("system interface", "scan-botnet-connections", "disable"),
    ("system interface", "vrf", "0"),
    ("system interface", "ipmac", "disable"),
];

/// Adds the VDOM's unsupported tables and settings to the report.
pub(super) fn tell(vdom: Vdom<'_>, report: &mut ImportReport) {
    for (path, table) in vdom.other_tables() {
        let Some(first) = table.entries().find(|entry| entry.word("status") != Some("disable")) else {
            continue;
        };
        let is_object = |rest: &str| OBJECTS.iter().any(|begin| rest.starts_with(begin));
        let said = match TABLES.iter().find(|(known, _)| *known == path) {
            Some((_, what)) => {
                format!("`config {}` ({what}) is not imported", path.replace('/', "` > `config "))
            }
            None if path.strip_prefix("firewall ").is_some_and(|rest| !is_object(rest)) => {
                format!("`config {path}` is not imported")
            }
            None => continue,
        };
        report.finding(first.line, &said, Effect::Missing, None);
    }
    for (path, key, plain) in SETTINGS {
        let entries = vdom.table(path).into_iter().flat_map(|table| table.entries().chain([&table.own]));
        let its = entries
            .filter(|entry| vdom.name.is_empty() || entry.word("vdom").is_none_or(|its| its == vdom.name));
        for entry in its.filter(|entry| entry.word(key).is_some_and(|value| value != plain)) {
            let said = format!("`set {key}` in `config {path}` is not imported");
            report.finding(entry.line_of(key), &said, Effect::Missing, None);
            report.not_taken.push((
                entry.line_of(key),
                format!(
                    "the FortiOS setting `{key}` affects traffic, but Tidegate ignores it. Check \
                    whether your network depends on this setting"
                ),
            ));
        }
    }
}

/// Reports per-service timeouts in a VDOM without policies, from which only `config system session-ttl` is
/// imported.
pub(super) fn tell_without_rules(vdom: Vdom<'_>, report: &mut ImportReport) {
    for service in vdom.entries("firewall service custom") {
        if service.word("session-ttl").is_some_and(|ttl| ttl != "0") {
            let said = "per-service `session-ttl` is not imported; set `inactivity_timeout` in an \
                [[application]] instead";
            report.finding(service.line_of("session-ttl"), said, Effect::Missing, None);
        }
    }
}
