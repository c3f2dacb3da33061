//! Parses `balance` in `[[group]]`, and rejects the settings with which a host could not change its node.

use crate::location::quote_for_message;
use crate::reader::{TomlSection, start_offset};
use crate::report::DiagnosticCollector;
use std::collections::BTreeSet;
use std::sync::Arc;
use tidegate_rules::{
    Action, BALANCED_ADDRESSES_MAX, PolicyFile, ProtocolSet, RedundancyGroup, SourceNatAddress,
};

pub(super) fn parse_balanced_ports(
    section: &TomlSection<'_>,
    r: &mut DiagnosticCollector<'_>,
) -> Vec<Arc<str>> {
    let names = section.strings("balance", r).unwrap_or_default();
    names.into_iter().map(|(_, name)| name.into()).collect()
}

/// The policy must have no errors so far, so that each `[[group]]` table has become a group.
pub(crate) fn check_balance(root: &TomlSection<'_>, file: &PolicyFile, r: &mut DiagnosticCollector<'_>) {
    let mut balanced: BTreeSet<&str> = BTreeSet::new();
    for ((_, table), group) in root.array_of_tables("group", "group", r).into_iter().zip(&file.groups) {
        let Some(at) = table.get("balance").map(start_offset) else { continue };
        let label: String = format!("`balance` in group {}", group.id.0);
        for port in &group.balanced_ports {
            let (problem, help): (String, &str) = match group.address_count_on(port) {
                0 => (
                    "on which the group has no address".into(),
                    "name only ports from the group's `addresses`",
                ),
                count if count > BALANCED_ADDRESSES_MAX => (
                    format!("on which the group has more than {BALANCED_ADDRESSES_MAX} addresses"),
                    "move the addresses that are no gateways to another group",
                ),
                _ if !balanced.insert(port) => {
                    ("which is already balanced".into(), "name each port only once")
                }
                _ => continue,
            };
            r.error(
                at,
                format!("{label} names port {}, {problem}", quote_for_message(port)),
                help.to_owned(),
            );
        }
        for (setting, reason) in conflicts(file) {
            r.error(
                at,
                format!("{label} cannot work with {setting}: {reason}"),
                "remove one of the two".to_owned(),
            );
        }
        if let Some(port) = port_without_relay(file, group) {
            let message = format!(
                "with {label}, hosts on port `{port}` cannot reach the group's virtual services through a standby"
            );
            r.warn(at, message, "give the group an address on that port".to_owned());
        }
    }
}

/// Returns each conflicting setting, with the reason.
fn conflicts(file: &PolicyFile) -> impl Iterator<Item = (String, &'static str)> {
    const UNREPLICATED: &str = "replies can pass through another node, which needs the session at once";
    let mut permits = file.rules.iter().filter(|rule| rule.enabled && rule.action == Action::Permit);
    let service: Option<&str> = file.groups.iter().flat_map(RedundancyGroup::services).next();
    let interface_nat =
        file.source_translations().find(|(_, nat)| nat.address == SourceNatAddress::Interface);
    [
        service.map(|name| (format!("the monitor for service `{name}`"), "only the active node runs it")),
        permits
            .find(|rule| rule.replicate_sessions == Some(false))
            .map(|rule| (format!("`sync = false` in rule `{}`", rule.name), UNREPLICATED)),
        (file.replication.min_age_s > 0).then(|| ("`replication.min_age_s`".into(), UNREPLICATED)),
        (file.replication.replicated_protocols != ProtocolSet::ALL)
            .then(|| ("`replication.protocols`".into(), UNREPLICATED)),
        interface_nat.map(|(table, nat)| {
            (
                format!("`address = \"interface\"` in {table} `{}`", nat.name),
                "a host's connections would break whenever it changes its node",
            )
        }),
    ]
    .into_iter()
    .flatten()
}

/// A standby learns the active node's MAC address only on the group's own ports.
fn port_without_relay<'f>(file: &'f PolicyFile, group: &RedundancyGroup) -> Option<&'f str> {
    file.virtual_services
        .keys()
        .find(|it| group.virtual_addresses.iter().any(|(_, address)| *address == it.address))?;
    let mut ports = file.groups.iter().flat_map(|it| &it.virtual_addresses).map(|(port, _)| &**port);
    ports.find(|port| group.address_count_on(port) == 0)
}
