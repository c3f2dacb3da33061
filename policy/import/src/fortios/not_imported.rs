//! Classifies the tables that the import does not convert, and reports those that affect traffic.

use super::super::report::{BANDWIDTH_ADVICE, ImportReport, TrafficEffect};
use super::keys::UnsupportedSettings;
use super::output::ImportOutput;
use super::tables::{ConfigEntry, ConfigTable, Vdom};
use super::{UnsupportedConstruct, system_keys};
use std::collections::BTreeSet;

const TRAFFIC_SHAPING: &str = "traffic shaping";

/// Path prefixes of the features that are not imported and close nothing, each with its description.
const UNSUPPORTED_TABLES: [(&str, &str); 25] = [
    ("firewall access-proxy", "ZTNA"),
    ("firewall central-", "central NAT"),
    ("firewall consolidated policy", "consolidated policies"),
    ("firewall dnstranslation", "DNS translation"),
    ("firewall explicit-proxy-policy", "proxy policies"),
    ("firewall identity-based-route", "policy routes"),
    ("firewall ip-translation", "SCTP address translation"),
    ("firewall ipv6-eh-filter", "checks of IPv6 extension headers"),
    ("firewall multicast-policy", "multicast policies"),
    ("firewall policy46", "NAT46"),
    ("firewall policy64", "NAT64"),
    ("firewall proxy-policy", "proxy policies"),
    ("firewall security-policy", "NGFW security policies"),
    ("firewall shaping-policy", TRAFFIC_SHAPING),
    ("firewall vip4", "NAT46"),
    ("firewall vip6", "IPv6 NAT"),
    ("router policy", "policy routes"),
    ("system nat64", "NAT64"),
    ("system pcp-server", "Port Control Protocol"),
    ("system sdwan/service", "SD-WAN rules"),
    ("system virtual-wan-link/service", "SD-WAN rules"),
    ("system virtual-wire-pair", "virtual wire pairs"),
    ("user quarantine/targets", "quarantined hosts"),
    ("vpn ipsec manualkey", "IPsec tunnels"),
    ("vpn ipsec phase1", "IPsec tunnels"),
];

/// The tables that need no report, as the first word of the path and the prefixes of the remainder. These
/// tables are read elsewhere, define objects that have no effect unless a policy refers to them, or configure
/// something that cannot affect a verdict: links, routing, hardware, logging, logins, managed devices, and
/// services that the FortiGate itself provides.
const TABLES_WITHOUT_EFFECT: [(&str, &str); 4] = [
    (
        "firewall",
        "interface-policy ipmacbinding ttl-policy address6-template auth-portal carrier-endpoint city \
         country decrypted-traffic-mirror explicit-proxy-addr global gtp internet-service ippool \
         ldb-monitor mms-profile multicast-address network-service-dynamic on-demand-sniffer pfcp profile- \
         proxy-addr region schedule service shaper shaping-profile sniff ssh ssl traffic-class vendor-mac \
         vipgrp wildcard-fqdn",
    ),
    (
        "system",
        "admin global session-helper settings snmp sdwan virtual-wan-link 3g-modem accprofile acme \
         affinity- alarm alias api-user arp-table auto central-management cloud-service cluster-sync \
         console csf custom-language ddns dedicated-mgmt device-upgrade dhcp dns dscp-based-priority \
         email-server evpn external-resource fabric-vpn federated-upgrade fips-cc fm forti fsso-polling \
         ftm-push geneve geoip- gre-tunnel ha health-check ike ipam ipip-tunnel ips ipv6-neighbor-cache \
         ipv6-tunnel isf-queue-profile link-monitor lldp lte-modem mac-address-table management-tunnel \
         mem-mgr mobile-tunnel modem nd-proxy netflow network-visibility ngfw-settings np ntp \
         object-tagging password-policy physical-switch pppoe-interface probe-response proxy-arp ptp \
         replacemsg resource-limits saml sdn- security-rating sflow sit-tunnel smc-ntp sms-server \
         speed-test ssh-config sso- standalone-cluster storage stp switch-interface tos-based-priority vdom \
         virtual-switch vne- vxlan wccp",
    ),
    (
        "router",
        "access-list aspath-list auth-path bfd bgp community-list extcommunity-list isis key-chain \
         multicast ospf prefix-list rip route-map setting static",
    ),
    ("vpn", "certificate ipsec kmip-server l2tp ocvpn pptp qkd ssl"),
];

/// First words of the paths of security profiles, proxies, users, logging and managed devices. None of these
/// tables affects a verdict unless a policy or an interface refers to it.
const TABLE_GROUPS_WITHOUT_EFFECT: &str = "alertemail antivirus application authentication automation casb \
    certificate cifs client-reputation credential-store diameter-filter dlp dnsfilter dpdk emailfilter \
    endpoint-control extender extender-controller extension-controller file-filter ftp-proxy global gtp gui \
    icap imp2p ips log monitoring netscan nsxt pfcp report rule sctp-filter spamfilter ssh-filter \
    switch-controller telemetry-controller user vdom videofilter virtual-patch voip waf wanopt web-proxy \
    webfilter wireless-controller ztna";

/// The effect on traffic of a table that the import does not convert.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum TableEffect {
    Harmless,
    /// A feature that closes nothing, with its description.
    MissingFeature(&'static str),
    /// An unknown `firewall` table, which may drop traffic.
    UnknownFilter,
    /// Any other unknown table.
    Unknown,
}

fn classify_table(path: &str) -> TableEffect {
    if let Some((_, description)) = UNSUPPORTED_TABLES.iter().find(|(prefix, _)| path.starts_with(*prefix)) {
        return TableEffect::MissingFeature(description);
    }
    let (group, rest): (&str, &str) = path.split_once([' ', '/']).unwrap_or((path, ""));
    let is_listed: bool = TABLES_WITHOUT_EFFECT.iter().any(|(known, prefixes)| {
        *known == group && prefixes.split_whitespace().any(|prefix| rest.starts_with(prefix))
    });
    if is_listed || TABLE_GROUPS_WITHOUT_EFFECT.split_whitespace().any(|known| known == group) {
        TableEffect::Harmless
    } else if group == "firewall" {
        TableEffect::UnknownFilter
    } else {
        TableEffect::Unknown
    }
}

/// Returns the path, first line and effect of each unconverted table that is neither empty nor disabled.
fn active_tables(vdom: Vdom<'_>) -> impl Iterator<Item = (String, u32, TableEffect)> {
    vdom.unimported_tables().filter_map(|(path, table)| {
        let first: &ConfigEntry = first_active_entry(table)?;
        Some((format!("`config {}`", path.replace('/', "` > `config ")), first.line, classify_table(path)))
    })
}

fn first_active_entry(table: &ConfigTable) -> Option<&ConfigEntry> {
    let settings: Option<&ConfigEntry> = Some(&table.top_level_settings).filter(|it| !it.settings.is_empty());
    table.entries().chain(settings).find(|entry| entry.value("status") != Some("disable"))
}

/// Returns the `firewall` tables that the import does not know.
pub(super) fn unknown_firewall_tables(vdom: Vdom<'_>) -> Vec<UnsupportedConstruct> {
    active_tables(vdom)
        .filter(|(.., effect)| *effect == TableEffect::UnknownFilter)
        .map(|(path, line, _)| {
            UnsupportedConstruct::new(
                line,
                format!("the import does not know {path}, which may drop traffic"),
            )
        })
        .collect()
}

/// Reports the VDOM's tables and global settings that are not imported and close nothing.
pub(super) fn report_unsupported_tables_and_settings(vdom: Vdom<'_>, out: &mut ImportOutput<'_>) {
    for (path, line, effect) in active_tables(vdom) {
        let message: String = match effect {
            TableEffect::MissingFeature(TRAFFIC_SHAPING) => {
                format!("{path} ({TRAFFIC_SHAPING}) is not imported. {BANDWIDTH_ADVICE}")
            }
            TableEffect::MissingFeature(description) => format!("{path} ({description}) is not imported"),
            TableEffect::Unknown => format!("{path} is not imported. Check whether it restricts traffic"),
            TableEffect::Harmless | TableEffect::UnknownFilter => continue,
        };
        out.report.add_finding(line, &message, TrafficEffect::NotImported, None);
    }
    if let Some(table) = vdom.table("system global") {
        let unsupported: UnsupportedSettings = system_keys::GLOBAL_SETTINGS_SCHEMA
            .find_unsupported(&table.top_level_settings, "`config system global`");
        unsupported.into_all().for_each(|cause| out.report_missing_feature(&cause));
    }
    for route in vdom
        .enabled_entries("router static")
        .chain(vdom.enabled_entries("router static6"))
        .filter(|route| route.is_enabled("blackhole"))
    {
        let message: &str = "blackhole routes are not imported. Add them to the routing table of each node";
        out.report_missing_feature(&UnsupportedConstruct::new(route.line_of("blackhole"), message));
    }
    report_session_helpers(vdom, out.report);
}

/// Reports how the session helpers differ from Tidegate's only helper, which is for FTP on TCP port 21.
fn report_session_helpers(vdom: Vdom<'_>, report: &mut ImportReport) {
    let Some(table) = vdom.table("system session-helper") else { return };
    let mut has_default_ftp: bool = false;
    let mut missing: BTreeSet<String> = BTreeSet::new();
    for helper in table.entries() {
        match ["name", "protocol", "port"].map(|key| helper.value(key).unwrap_or("?")) {
            ["ftp", "6", "21"] => has_default_ftp = true,
            ["ftp", _, port] => missing.extend([format!("ftp on port {port}")]),
            [name, ..] => missing.extend([name.to_owned()]),
        }
    }
    let line: u32 = table.top_level_settings.line;
    if !missing.is_empty() {
        let message: String = format!(
            "these session helpers are not imported, so their related connections need rules of their own: {}",
            Vec::from_iter(missing).join(", ")
        );
        report.add_finding(line, &message, TrafficEffect::NotImported, None);
    }
    if !has_default_ftp {
        let message: &str = "`config system session-helper` has no FTP helper for port 21, but Tidegate \
            permits the data connections of FTP sessions. To prevent that, use an application with `alg = \
            \"ignore\"`";
        report.add_finding(line, message, TrafficEffect::NotImported, None);
    }
}

/// Reports per-service timeouts in a VDOM without policies, from which only `config system session-ttl` is
/// imported.
pub(super) fn report_service_timeouts(vdom: Vdom<'_>, report: &mut ImportReport) {
    for service in vdom.entries("firewall service custom") {
        if service.value("session-ttl").is_some_and(|ttl| ttl != "0") {
            let message = "per-service `session-ttl` is not imported; set `inactivity_timeout` in an \
                [[application]] instead";
            report.add_finding(service.line_of("session-ttl"), message, TrafficEffect::NotImported, None);
        }
    }
}
