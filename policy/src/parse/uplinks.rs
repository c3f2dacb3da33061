//! Parses `[[uplink]]`.

use crate::location::{quote_for_message, truncate_and_escape};
use crate::parse::groups::name_error;
use crate::parse::keys::UPLINK_KEYS;
use crate::parse::objects::{IndexByName, open_named_tables};
use crate::reader::{TomlSection, start_offset};
use crate::report::DiagnosticCollector;
use std::net::IpAddr;
use tidegate_rules::{KeepSessions, UPLINKS_MAX, Uplink};

const TARGETS_MAX: usize = 8;
pub(super) const KEEP_SESSIONS: [(&str, KeepSessions); 3] =
    [("all", KeepSessions::All), ("tcp", KeepSessions::Tcp), ("none", KeepSessions::None)];

/// Returns one uplink for each gateway, in file order.
pub(crate) fn parse_uplinks(root: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> Vec<Uplink> {
    let mut uplinks: Vec<Uplink> = Vec::new();
    for (section, name) in
        open_named_tables(root, "uplink", UPLINK_KEYS, UPLINKS_MAX, &mut IndexByName::new(), r)
    {
        section.description(r);
        section.require("interface", "add interface = \"...\", the name of a [[port]]", r);
        section.require("gateway", "add gateway = \"192.0.2.254\", the provider's router", r);
        let port = parse_port(&section, r);
        let gateways = parse_hosts(&section, "gateway", r);
        let targets = parse_targets(&section, &gateways, r);
        let priority = section.integer("priority", r).unwrap_or(1) as u8;
        let weight = section.integer("weight", r).unwrap_or(1) as u8;
        let hold_s = section.integer("hold_s", r).unwrap_or(10);
        let keep_sessions =
            section.read_keyword("keep_sessions", &KEEP_SESSIONS, r).unwrap_or(KeepSessions::All);
        let table = parse_table(&section, &uplinks, r);
        for (index, &(at, gateway)) in gateways.iter().enumerate() {
            let is_same_family = |address: &IpAddr| address.is_ipv6() == gateway.is_ipv6();
            if gateways[..index].iter().any(|(_, earlier)| is_same_family(earlier)) {
                let message = format!("{} has two gateways in one address family", section.diagnostic_label);
                r.error(at, message, format!("give {gateway} an [[uplink]] of its own"));
                break;
            }
            if let Some(other) = uplinks.iter().find(|it| (&*it.port, it.gateway) == (&*port, gateway)) {
                let message =
                    format!("uplink `{}` already uses the gateway {gateway} on this interface", other.name);
                r.error_unless_committed(at, message, "correct `interface` or `gateway`".to_owned());
            }
            uplinks.push(Uplink {
                name: name.clone().unwrap_or_default(),
                port: port.as_str().into(),
                gateway,
                targets: targets.iter().copied().filter(is_same_family).collect(),
                priority,
                weight,
                hold_s,
                keep_sessions,
                table,
            });
        }
    }
    uplinks
}

/// A stored revision may have an invalid name, which is returned in a form that is safe to print.
fn parse_port(section: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> String {
    let Some((at, port)) = section.string_with_offset("interface", r) else { return String::new() };
    let Some((message, help)) = name_error(port, "port") else { return port.to_owned() };
    r.error_unless_committed(at, message, help);
    truncate_and_escape(port)
}

fn parse_table(
    section: &TomlSection<'_>,
    earlier: &[Uplink],
    r: &mut DiagnosticCollector<'_>,
) -> Option<u32> {
    let value = section.get("table")?;
    let at: usize = start_offset(value);
    if let Some(name) = value.get_ref().as_str().filter(|it| it.trim().parse::<u32>().is_err()) {
        let message =
            format!("`table` in {} is the name {}", section.diagnostic_label, quote_for_message(name));
        let help: &str =
            "write the table's number from rt_tables, such as 100, because names can differ between nodes";
        r.error(at, message, help.to_owned());
        return None;
    }
    let table: u32 = section.integer("table", r)?;
    let owner: String = match (table, earlier.iter().find(|it| it.table == Some(table))) {
        (252..=255, _) => "the kernel".to_owned(),
        (7400..=7499, _) => "Tidegate's own routes".to_owned(),
        (_, Some(other)) => format!("uplink `{}`", other.name),
        (_, None) => return Some(table),
    };
    let help: &str = "choose an unused table outside 252 to 255 and 7400 to 7499, such as 100";
    r.error(at, format!("routing table {table} is reserved for {owner}"), help.to_owned());
    None
}

fn parse_targets(
    section: &TomlSection<'_>,
    gateways: &[(usize, IpAddr)],
    r: &mut DiagnosticCollector<'_>,
) -> Vec<IpAddr> {
    let (targets, label) = (parse_hosts(section, "targets", r), &section.diagnostic_label);
    if let Some((at, _)) = targets.get(TARGETS_MAX) {
        r.error(
            *at,
            format!("{label} has more than {TARGETS_MAX} targets"),
            "remove some targets".to_owned(),
        );
    }
    for (at, target) in targets.iter().take(TARGETS_MAX).filter(|_| !gateways.is_empty()) {
        if gateways.iter().all(|(_, gateway)| gateway.is_ipv6() != target.is_ipv6()) {
            let message = format!("{label} has no gateway in the address family of the target {target}");
            r.error(*at, message, "add such an address to `gateway`, or remove the target".to_owned());
        }
    }
    targets.into_iter().map(|(_, target)| target).collect()
}

/// Reads unicast addresses, each with its byte offset.
fn parse_hosts(
    section: &TomlSection<'_>,
    key: &str,
    r: &mut DiagnosticCollector<'_>,
) -> Vec<(usize, IpAddr)> {
    let is_host = |it: &IpAddr| {
        !(it.is_unspecified() || it.is_loopback() || it.is_multicast() || *it == IpAddr::from([255; 4]))
    };
    let mut hosts = Vec::new();
    for (at, text) in section.strings(key, r).unwrap_or_default() {
        match text.parse().ok().map(|it: IpAddr| it.to_canonical()).filter(is_host) {
            Some(address) => hosts.push((at, address)),
            None => r.error(
                at,
                format!("{} in `{key}` is not the IP address of a host", quote_for_message(text)),
                "write an address without a prefix length, such as \"192.0.2.254\" or \"fe80::1\"".to_owned(),
            ),
        }
    }
    hosts
}
