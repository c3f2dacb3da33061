//! The hosts that may manage the firewall: trusted hosts of administrators, and hosts of SNMP communities.

use super::super::junos::prefixes;
use super::Doubt;
use super::addresses::{Family, subnet};
use super::tables::{Entry, Vdom};
use ipnet::IpNet;

/// The permitted clients of a service in one address family.
#[derive(Debug, Default)]
pub(super) struct Clients {
    pub(super) nets: Vec<IpNet>,
    /// Settings that are not valid prefixes. They permit no client.
    pub(super) invalid: Vec<Doubt>,
}

impl Clients {
    /// Returns the clients that both lists permit.
    pub(super) fn intersect(self, other: &Clients) -> Clients {
        let excluded: Vec<IpNet> = [prefixes::others(&self.nets), prefixes::others(&other.nets)].concat();
        Clients { nets: prefixes::others(&excluded), invalid: [self.invalid, other.invalid.clone()].concat() }
    }

    fn add(&mut self, family: Family, entry: &Entry, key: &str) {
        match subnet(entry.list(key)).filter(|net| family.has(net)) {
            Some(net) => self.nets.push(net.trunc()),
            None => {
                let reason: String = format!("`set {key}` is not an {} prefix", family.name());
                self.invalid.push(Doubt::new(entry.line_of(key), reason));
            }
        }
    }
}

/// Returns the hosts from which at least one administrator of the VDOM may log in.
pub(super) fn of_admins(vdom: Vdom<'_>, family: Family) -> Clients {
    let prefix: &str = if family == Family::V4 { "trusthost" } else { "ip6-trusthost" };
    let mut clients: Clients = Clients::default();
    if vdom.entries("system admin").next().is_none() {
        clients.nets.push(family.all());
    }
    for admin in vdom.entries("system admin").filter(|admin| manages(admin, vdom)) {
        // `show full-configuration` prints unused slots as the prefix of length 0.
        let keys: Vec<&String> = admin
            .settings
            .keys()
            .filter(|key| key.starts_with(prefix) && subnet(admin.list(key)) != Some(family.all()))
            .collect();
        if keys.is_empty() {
            clients.nets.push(family.all());
        }
        keys.into_iter().for_each(|key| clients.add(family, admin, key));
    }
    clients
}

fn manages(admin: &Entry, vdom: Vdom<'_>) -> bool {
    vdom.name.is_empty()
        || admin.word("accprofile") == Some("super_admin")
        || admin.list("vdom").is_empty()
        || admin.list("vdom").iter().any(|name| name == vdom.name)
}

/// Returns the hosts that may send SNMP queries. An SNMPv3 user has no host list, so one that may send
/// queries permits all hosts.
pub(super) fn of_snmp(vdom: Vdom<'_>, family: Family) -> Clients {
    let (table, key): (&str, &str) = if family == Family::V4 { ("hosts", "ip") } else { ("hosts6", "ipv6") };
    let is_enabled: fn(&Entry, &str) -> bool = |entry, key| entry.word(key) != Some("disable");
    let mut clients: Clients = Clients::default();
    if vdom.table("system snmp sysinfo").is_some_and(|agent| !agent.own.is_on("status")) {
        return clients;
    }
    if vdom.entries("system snmp user").any(|user| is_enabled(user, "status") && is_enabled(user, "queries"))
    {
        clients.nets.push(family.all());
    }
    for community in vdom.entries("system snmp community") {
        let has_queries: bool =
            is_enabled(community, "query-v1-status") || is_enabled(community, "query-v2c-status");
        if !is_enabled(community, "status") || !has_queries {
            continue;
        }
        for host in community.entries(table).filter(|host| host.word("host-type") != Some("trap")) {
            match host.word(key) {
                Some(_) => clients.add(family, host, key),
                None => clients.nets.push(family.all()),
            }
        }
    }
    clients
}
