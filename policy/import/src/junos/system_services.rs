//! Finds the settings under `system` and `snmp` that restrict who can reach a daemon of the firewall. These
//! hierarchies are read from the main configuration, also for a logical system.

use super::super::report::{ImportReport, TrafficEffect};
use super::interfaces::{LogicalInterfaces, with_default_unit_number};
use super::restrictions::Restriction;
use super::tree::{ConfigTree, ROOT, StatementId, is_partial_export};
use std::collections::BTreeSet;

/// The daemons that run only if they are configured: the Tidegate service, its port and its Junos hierarchy.
const DAEMONS: [(&str, &str, &[&str]); 6] = [
    ("ssh", "22", &["system", "services", "ssh"]),
    ("telnet", "23", &["system", "services", "telnet"]),
    ("ftp", "21", &["system", "services", "ftp"]),
    ("http", "80", &["system", "services", "web-management", "http"]),
    ("https", "443", &["system", "services", "web-management", "https"]),
    ("snmp", "161", &["snmp"]),
];
/// The space-separated options of these daemons that do not depend on the client's address or interface.
const HARMLESS_OPTIONS: &str = "root-login protocol-version ciphers macs key-exchange hostkey-algorithm \
    hostkey-algorithm-list fingerprint-hash client-alive-count-max client-alive-interval rekey sftp-server \
    max-sessions-per-connection max-pre-authentication-packets tcp-forwarding no-tcp-forwarding \
    allow-tcp-forwarding no-passwords no-password-authentication no-challenge-response no-public-keys \
    authentication-order log-key-changes system-generated-certificate local-certificate \
    pki-local-certificate name description location contact engine-id view trap-group trap-options \
    traceoptions health-monitor rmon filter-duplicates filter-interfaces client-list nonvolatile \
    stats-cache-lifetime routing-instance-access";
/// Options that restrict the clients of a daemon wherever they are nested in its hierarchy.
const RESTRICTING_OPTIONS: [&str; 3] = ["port", "interface", "access-list"];

/// Returns true if the file shows that Junos does not run the daemon of a service.
pub(super) fn is_service_disabled(tree: &ConfigTree<'_>, service: &str) -> bool {
    !is_partial_export(tree)
        && DAEMONS
            .iter()
            .any(|(name, _, path)| *name == service && tree.find_active_path(ROOT, path).is_none())
}

/// Returns the settings that may deny access to a service, and reports the daemons' rate limits.
pub(super) fn find_restrictions(
    tree: &ConfigTree<'_>,
    root: StatementId,
    units: &LogicalInterfaces<'_>,
    report: &mut ImportReport,
) -> Vec<Restriction> {
    let restrict = |id: StatementId, service: &'static str| {
        let parent: &str = tree.parent(id).map_or("", |parent| tree.word(parent));
        let description: String = format!("the settings of `{parent} {}`", tree.word(id));
        Restriction { service: Some(service), ..Restriction::on_services(tree.line(id), description) }
    };
    let restrict_to_interfaces = |list: StatementId, service: &'static str| -> Vec<Restriction> {
        let zones: Vec<String> = zones_with_unlisted_interfaces(tree, root, units, list);
        zones.into_iter().map(|zone| Restriction { zone: Some(zone), ..restrict(list, service) }).collect()
    };
    let mut found: Vec<Restriction> = Vec::new();
    let login: Option<StatementId> = tree
        .find_active_path(ROOT, &["system", "login"])
        .filter(|login| tree.contains_any_word(*login, &["allow-sources", "deny-sources"]));
    for (service, port, path) in DAEMONS {
        found.extend(login.filter(|_| service != "snmp").map(|login| restrict(login, service)));
        for option in tree.statements_at(ROOT, path) {
            match tree.word(option) {
                // These statements are checked together below.
                "community" | "v3" if service == "snmp" => {}
                _ if tree.contains_any_word(option, &RESTRICTING_OPTIONS) => {
                    found.push(restrict(option, service))
                }
                "interface" => found.extend(restrict_to_interfaces(option, service)),
                "port" if tree.statements_at(option, &[]).all(|value| tree.word(value) == port) => {}
                word @ ("connection-limit" | "rate-limit") => {
                    let message: String = format!(
                        "the `{word}` of {service} is not imported; set it in the daemon on each node"
                    );
                    report.add_finding(tree.line(option), &message, TrafficEffect::NotImported, None);
                }
                word if HARMLESS_OPTIONS.split(' ').any(|harmless| harmless == word) => {}
                _ => found.push(restrict(option, service)),
            }
        }
    }
    if let Some(snmp) = tree.find_active_path(ROOT, &["snmp"]).filter(|snmp| !answers_any_client(tree, *snmp))
    {
        let description: String = "`snmp` without a community or user that accepts all clients".to_owned();
        found.push(Restriction { description, ..restrict(snmp, "snmp") });
    }
    found.extend(tree.find_active_path(ROOT, &["system", "ntp", "restrict"]).map(|id| restrict(id, "ntp")));
    if let Some(list) = tree.find_active_path(ROOT, &["system", "services", "dns", "dns-proxy", "interface"])
    {
        found.extend(restrict_to_interfaces(list, "dns"));
    }
    found
}

/// Returns true if an SNMPv3 user or a community accepts requests from every address.
fn answers_any_client(tree: &ConfigTree<'_>, snmp: StatementId) -> bool {
    let is_unrestricted = |community: StatementId| {
        !tree.contains_any_word(community, &["clients", "client-list-name"])
            && tree.statements_at(community, &[]).all(|id| ["authorization", "view"].contains(&tree.word(id)))
    };
    tree.find_active_path(snmp, &["v3", "usm"]).is_some()
        || tree.statements_at(snmp, &["community"]).any(is_unrestricted)
}

/// Returns the zones that have no known interface, or an interface that is not under `list`.
fn zones_with_unlisted_interfaces(
    tree: &ConfigTree<'_>,
    root: StatementId,
    units: &LogicalInterfaces<'_>,
    list: StatementId,
) -> Vec<String> {
    let listed: BTreeSet<String> =
        tree.statements_at(list, &[]).map(|name| with_default_unit_number(tree.word(name))).collect();
    let is_covered = |zone: &str| {
        units.in_zone(zone).next().is_some() && units.in_zone(zone).all(|(name, _)| listed.contains(name))
    };
    tree.statements_at(root, &["security", "zones", "security-zone"])
        .map(|zone| tree.word(zone))
        .filter(|zone| !is_covered(zone))
        .map(str::to_owned)
        .collect()
}
