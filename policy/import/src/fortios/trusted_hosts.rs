//! The hosts that may manage the firewall: trusted hosts of administrators, and hosts of SNMP communities.

use super::addresses::{AddressFamily, parse_subnet};
use super::keys::KeySchema;
use super::tables::{ConfigEntry, Vdom};
use super::{UnsupportedConstruct, system_keys};
use crate::prefixes;
use ipnet::IpNet;

/// The permitted clients of a service in one address family.
#[derive(Debug, Default)]
pub(super) struct AllowedClients {
    pub(super) prefixes: Vec<IpNet>,
    /// Settings that are unknown, or are not valid prefixes. They permit no client.
    pub(super) invalid_settings: Vec<UnsupportedConstruct>,
}

impl AllowedClients {
    /// Returns the clients that both lists permit.
    pub(super) fn intersect(self, other: &AllowedClients) -> AllowedClients {
        let excluded: Vec<IpNet> =
            [prefixes::complement(&self.prefixes), prefixes::complement(&other.prefixes)].concat();
        AllowedClients {
            prefixes: prefixes::complement(&excluded),
            invalid_settings: [self.invalid_settings, other.invalid_settings.clone()].concat(),
        }
    }

    /// Records the unknown settings of an entry, which may restrict its clients. Returns true if there are any.
    fn record_unknown_settings(
        &mut self,
        schema: &KeySchema,
        entry: &ConfigEntry,
        description: &str,
    ) -> bool {
        let count: usize = self.invalid_settings.len();
        self.invalid_settings.extend(schema.find_unsupported(entry, description).into_all());
        self.invalid_settings.len() > count
    }

    fn add_from_setting(&mut self, family: AddressFamily, entry: &ConfigEntry, key: &str) {
        match parse_subnet(entry.values(key)).filter(|net| family.contains(net)) {
            Some(net) => self.prefixes.push(net.trunc()),
            None => {
                let reason: String = format!("`set {key}` is not an {} prefix", family.name());
                self.invalid_settings.push(UnsupportedConstruct::new(entry.line_of(key), reason));
            }
        }
    }
}

/// Returns the hosts from which at least one administrator of the VDOM may log in.
pub(super) fn admin_clients(vdom: Vdom<'_>, family: AddressFamily) -> AllowedClients {
    let key_prefix: &str = if family == AddressFamily::V4 { "trusthost" } else { "ip6-trusthost" };
    let mut clients: AllowedClients = AllowedClients::default();
    if vdom.entries("system admin").next().is_none() {
        clients.prefixes.push(family.any_prefix());
    }
    for admin in vdom.entries("system admin").filter(|admin| manages_vdom(admin, vdom)) {
        if clients.record_unknown_settings(&system_keys::ADMIN_SCHEMA, admin, "an administrator") {
            continue;
        }
        // `show full-configuration` prints unused slots as the prefix of length 0.
        let keys: Vec<&String> = admin
            .settings
            .keys()
            .filter(|key| {
                key.starts_with(key_prefix) && parse_subnet(admin.values(key)) != Some(family.any_prefix())
            })
            .collect();
        if keys.is_empty() {
            clients.prefixes.push(family.any_prefix());
        }
        keys.into_iter().for_each(|key| clients.add_from_setting(family, admin, key));
    }
    clients
}

fn manages_vdom(admin: &ConfigEntry, vdom: Vdom<'_>) -> bool {
    vdom.name.is_empty()
        || admin.value("accprofile") == Some("super_admin")
        || admin.values("vdom").is_empty()
        || admin.values("vdom").iter().any(|name| name == vdom.name)
}

/// Returns the hosts that may send SNMP queries. An SNMPv3 user has no host list, so one that may send
/// queries permits all hosts.
pub(super) fn snmp_clients(vdom: Vdom<'_>, family: AddressFamily) -> AllowedClients {
    let (table, key): (&str, &str) =
        if family == AddressFamily::V4 { ("hosts", "ip") } else { ("hosts6", "ipv6") };
    let is_enabled: fn(&ConfigEntry, &str) -> bool = |entry, key| entry.value(key) != Some("disable");
    let mut clients: AllowedClients = AllowedClients::default();
    if vdom.table("system snmp sysinfo").is_some_and(|agent| !agent.top_level_settings.is_enabled("status")) {
        return clients;
    }
    for user in vdom.enabled_entries("system snmp user").filter(|user| is_enabled(user, "queries")) {
        if !clients.record_unknown_settings(&system_keys::SNMP_SCHEMA, user, "an SNMP user") {
            clients.prefixes.push(family.any_prefix());
        }
    }
    for community in vdom.entries("system snmp community") {
        let has_queries: bool =
            is_enabled(community, "query-v1-status") || is_enabled(community, "query-v2c-status");
        if !is_enabled(community, "status")
            || !has_queries
            || clients.record_unknown_settings(&system_keys::SNMP_SCHEMA, community, "an SNMP community")
        {
            continue;
        }
        for host in community.entries(table).filter(|host| host.value("host-type") != Some("trap")) {
            if clients.record_unknown_settings(&system_keys::SNMP_SCHEMA, host, "an SNMP host") {
                continue;
            }
            match host.value(key) {
                Some(_) => clients.add_from_setting(family, host, key),
                None => clients.prefixes.push(family.any_prefix()),
            }
        }
    }
    clients
}
