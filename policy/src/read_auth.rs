//! Parses `[[auth_group]]` and `[[user]]`, which define the VPN users and the networks that they can reach
//! (B1 to B7).

use crate::credentials;
use crate::fields::prefix;
use crate::place::quote;
use crate::read_objects::{IndexByName, auth_group_of, label, named, or_unnamed};
use crate::read_radius;
use crate::read_rules::PolicyObjects;
use crate::reader::{NAME_BYTES_MAX, Section, TableKeys, at};
use crate::report::Reporter;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use tidegate_rules::{AddressRef, AddressSet};
use tidegate_rules::{AuthGroup, GatewayUser, RadiusServer};

/// Maximum number of auth groups in a policy.
const AUTH_GROUPS_MAX: usize = 256;
/// Maximum number of users in a policy.
const USERS_MAX: usize = 16_384;
/// Maximum number of address pools in one auth group.
const POOLS_MAX: usize = 8;
/// Maximum numbers of DNS servers and search domains in one auth group. These match the limits of resolvers.
const DNS_MAX: usize = 3;
const SEARCH_MAX: usize = 6;
/// Maximum number of prefixes in an auth group's `targets`, after expanding address sets. The VPN client gets
/// a route for each.
const TARGETS_MAX: usize = 1024;
/// Maximum `inactivity` and `dormant_timeout`, in seconds. These set how long a federation (a client's shared
/// login) may be idle before it becomes dormant, and how long it is then kept (B6).
const DORMANT_S_MAX: u32 = 604_800;
/// Maximum time between two full authentications, in minutes (30 days).
const DURATION_MIN_MAX: u32 = 43_200;

const AUTH_GROUP: TableKeys = TableKeys {
    known: &[
        "name",
        "ca",
        "pool",
        "targets",
        "full_tunnel",
        "dpd",
        "inactivity",
        "dormant_timeout",
        "max_duration",
        "reconnect_enable",
        "crl",
        "dns",
        "search",
    ],
    later: &[],
    node: &[],
};
const USER: TableKeys = TableKeys { known: &["name", "password", "group", "address"], later: &[], node: &[] };

/// Reserved prefixes that contain no valid host addresses (RFC 6890). The dataplane rejects the same ranges.
pub(super) const NO_HOSTS: [IpNet; 7] = [
    IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::UNSPECIFIED, 8)),
    IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8)),
    IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(169, 254, 0, 0), 16)),
    IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(224, 0, 0, 0), 3)),
    IpNet::V6(Ipv6Net::new_assert(Ipv6Addr::UNSPECIFIED, 96)),
    IpNet::V6(Ipv6Net::new_assert(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0), 10)),
    IpNet::V6(Ipv6Net::new_assert(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0), 8)),
];

/// Context for parsing auth groups: the objects that they can refer to, and the pools and address sets used
/// so far.
pub(super) struct AuthReader<'a, 'o> {
    pub(super) objects: &'a mut PolicyObjects<'o>,
    pub(super) address_sets: &'a [AddressSet],
    /// The virtual addresses of all redundancy groups.
    pub(super) virtual_addresses: Vec<IpAddr>,
    /// The pools parsed so far, each with its byte offset.
    pub(super) pools: Vec<(usize, IpNet)>,
    /// Indexes of the address sets that any `targets` list refers to.
    pub(super) target_sets: BTreeSet<u32>,
}

/// Parses `[[auth_group]]`, `[[user]]` and `[[radius]]`. Auth groups and RADIUS servers keep their file
/// order, and users are sorted by name.
pub(super) fn members(
    root: &Section<'_>,
    reader: &mut AuthReader<'_, '_>,
    r: &mut Reporter<'_>,
) -> (Vec<AuthGroup>, Vec<GatewayUser>, Vec<RadiusServer>) {
    let mut index = IndexByName::new();
    let sections = named(root, ("auth_group", AUTH_GROUP, AUTH_GROUPS_MAX), &mut index, r);
    let (users, mut inhabited) = users(root, &index, r);
    let radius = read_radius::servers(root, &index, r);
    // A RADIUS response can assign a user to any auth group.
    if root.get("radius").is_some() {
        inhabited.extend(0..sections.len() as u32);
    }
    let mut groups: Vec<AuthGroup> = Vec::with_capacity(sections.len());
    for (i, (section, name)) in sections.into_iter().enumerate() {
        let group = reader.auth_group(&section, or_unnamed(name), r);
        if section.get("ca").is_none() && !inhabited.contains(&(i as u32)) {
            let message = format!("{} has no users: no VPN client can log in to it", section.label);
            let help = "add a [[user]] whose `group` names this auth_group. Or, to let clients log in with \
                        a certificate, set `ca` to the certificate of their CA";
            r.missing(section.at, message, help.to_string());
        }
        if let Some(other) = groups.iter().find(|other| group.ca.is_some() && other.ca == group.ca) {
            let message = format!("{} has the same `ca` as auth_group `{}`", section.label, other.name);
            let help = "give each group of VPN users its own CA. The CA of a client's certificate decides \
                        which group the client belongs to";
            r.error(section.get("ca").map_or(section.at, at), message, help.to_string());
        }
        groups.push(group);
    }
    let users = users.into_iter().map(|(user, places)| {
        check_addresses(&user, &places, &groups, r);
        user
    });
    let users: Vec<_> = users.collect();
    (groups, users, radius)
}

/// Checks that a user's fixed addresses lie within the pools of the user's auth group.
fn check_addresses(
    user: &GatewayUser,
    places: &[(usize, IpAddr)],
    groups: &[AuthGroup],
    r: &mut Reporter<'_>,
) {
    let Some(group) = groups.get(usize::from(user.group)) else { return };
    for (at, address) in places {
        if !group.pool.iter().any(|pool| pool.contains(address)) {
            let message =
                format!("the VPN user's address {address} is not in any pool of auth_group `{}`", group.name);
            r.error(*at, message, "give the user an address from that group's `pool`".to_string());
        }
    }
}

/// Parses the `dns` key, which lists the DNS servers for VPN clients.
pub(super) fn dns(section: &Section<'_>, r: &mut Reporter<'_>) -> Vec<IpAddr> {
    let texts = section.strings("dns", r).unwrap_or_default();
    too_many(section, "dns", texts.get(DNS_MAX), DNS_MAX, r);
    texts.into_iter().take(DNS_MAX).filter_map(|(at, text)| address(text, at, r)).collect()
}

fn address(text: &str, at: usize, r: &mut Reporter<'_>) -> Option<IpAddr> {
    let address = text.parse().ok();
    if address.is_none() {
        r.error(
            at,
            format!("{} is not an IP address", quote(text)),
            "write an address such as \"10.0.2.53\"".to_string(),
        );
    }
    address
}

fn search(section: &Section<'_>, r: &mut Reporter<'_>) -> Vec<Arc<str>> {
    let texts = section.strings("search", r).unwrap_or_default();
    too_many(section, "search", texts.get(SEARCH_MAX), SEARCH_MAX, r);
    if let Some(value) = section.get("search").filter(|_| section.get("dns").is_none()) {
        let message =
            format!("the DNS search list (`search`) in {} has no effect without `dns`", section.label);
        r.warn(
            at(value),
            message,
            "add dns = [\"...\"], the DNS servers that these VPN clients should use".to_string(),
        );
    }
    let mut names = Vec::new();
    for (at, text) in texts.into_iter().take(SEARCH_MAX) {
        if is_domain(text) {
            names.push(text.into());
        } else {
            let help = "write a domain such as \"corp.example\", without a trailing dot";
            r.error(at, format!("{} is not a valid domain name", quote(text)), help.to_string());
        }
    }
    names
}

pub(super) fn is_domain(text: &str) -> bool {
    let is_label = |label: &str| {
        let is_fine = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_');
        (1..=63).contains(&label.len()) && label.bytes().all(is_fine) && !label.starts_with('-')
    };
    text.len() <= 253 && text.split('.').all(is_label)
}

pub(super) fn too_many(
    section: &Section<'_>,
    key: &str,
    one: Option<&(usize, &str)>,
    most: usize,
    r: &mut Reporter<'_>,
) {
    if let Some((at, _)) = one {
        r.error(
            *at,
            format!("`{key}` in {} has more than {most} entries", section.label),
            "remove some entries".to_string(),
        );
    }
}

impl AuthReader<'_, '_> {
    fn auth_group(&mut self, section: &Section<'_>, name: Arc<str>, r: &mut Reporter<'_>) -> AuthGroup {
        let full_tunnel = section.boolean("full_tunnel", r).unwrap_or(false);
        if section.get("targets").is_none() && !full_tunnel {
            let message = format!("the VPN clients in {} cannot reach any destination", section.label);
            let help = "list the networks that they may reach, such as targets = [\"192.0.2.0/24\"]. Or \
                        set full_tunnel = true to allow every destination that the rules permit";
            r.missing(section.at, message, help.to_string());
        }
        for key in ["crl", "dns", "search"] {
            section.came_with(5, key, r);
        }
        if let Some(crl) = section.get("crl").filter(|_| section.get("ca").is_none()) {
            let message = format!("`crl` in {} has no effect without `ca`", section.label);
            r.error(
                at(crl),
                message,
                "set `ca` to the certificate of the CA that issued the revocation list, or remove `crl`"
                    .to_string(),
            );
        }
        let mut number = |key, range, default| section.integer(key, range, r).unwrap_or(default);
        let dpd_s = number("dpd", 10..=3600, 60);
        let inactivity_s = number("inactivity", 0..=DORMANT_S_MAX, 300);
        let dormant_timeout_s = number("dormant_timeout", 60..=DORMANT_S_MAX, 3600);
        let max_duration_min = number("max_duration", 0..=DURATION_MIN_MAX, 720);
        let ca = credentials::certificates(section, "ca", r);
        let (revoked, issuers) = crate::revocation::read(section, ca.as_deref(), r);
        AuthGroup {
            name,
            ca,
            pool: self.pool(section, r),
            targets: self.targets(section, r),
            full_tunnel,
            dpd_s,
            inactivity_s,
            dormant_timeout_s,
            max_duration_min,
            reconnect_enable: section.boolean("reconnect_enable", r).unwrap_or(true),
            revoked: revoked.into(),
            issuers,
            dns: dns(section, r),
            search: search(section, r),
        }
    }

    fn pool(&mut self, section: &Section<'_>, r: &mut Reporter<'_>) -> Vec<IpNet> {
        section.require("pool", "add pool = [\"100.64.0.0/16\"], the addresses to assign to clients", r);
        let texts = section.strings("pool", r).unwrap_or_default();
        if let Some((at, _)) = texts.get(POOLS_MAX) {
            let message = format!("{} has more than {POOLS_MAX} pools", section.label);
            r.error(*at, message, "use fewer, larger pools".to_string());
        }
        let mut pools = Vec::new();
        for (at, text) in texts.into_iter().take(POOLS_MAX) {
            let Some(pool) = prefix(text, at, r) else { continue };
            match self.refused(pool, r) {
                Some((message, help)) => r.error(at, message, help),
                None => {
                    self.pools.push((at, pool));
                    pools.push(pool);
                }
            }
        }
        pools
    }

    /// Returns an error message and a help text if the prefix cannot be used as a pool.
    fn refused(&self, pool: IpNet, r: &Reporter<'_>) -> Option<(String, String)> {
        let (family, lengths) = match pool {
            IpNet::V4(_) => ("IPv4", 8..=30),
            IpNet::V6(_) => ("IPv6", 48..=120),
        };
        if !lengths.contains(&pool.prefix_len()) {
            let (min, max) = lengths.into_inner();
            let help = format!("an {family} pool must have a prefix length from /{min} to /{max}");
            return Some((
                format!("prefix {pool} is too small or too large for a pool of VPN client addresses"),
                help,
            ));
        }
        if let Some(other) = NO_HOSTS.iter().find(|other| overlap(pool, **other)) {
            let help = "use a unicast prefix, such as 100.64.0.0/16 or fd00:0:0:1::/64";
            return Some((format!("{pool} overlaps the reserved address range {other}"), help.into()));
        }
        if let Some(address) = self.virtual_addresses.iter().find(|address| pool.contains(*address)) {
            let help = "use a pool that does not contain any virtual address of a [[group]]";
            return Some((format!("{pool} contains the virtual address {address}"), help.into()));
        }
        let (at, other) = self.pools.iter().find(|(_, other)| overlap(pool, *other))?;
        let message = format!("{pool} overlaps the pool {other} on line {}", r.lines.position(*at).0);
        Some((message, "each client needs a unique address: use pools that do not overlap".into()))
    }

    /// Parses `targets`, the networks that the group's VPN clients can reach through per-app tunnels, and
    /// expands address sets to their prefixes.
    fn targets(&mut self, section: &Section<'_>, r: &mut Reporter<'_>) -> Vec<IpNet> {
        let Some(value) = section.get("targets") else { return Vec::new() };
        let mut targets = BTreeSet::new();
        for address in self.objects.addresses(section, "targets", r).unwrap_or_default() {
            match address {
                AddressRef::Any => {
                    targets.extend([IpNet::V4(Ipv4Net::default()), IpNet::V6(Ipv6Net::default())])
                }
                AddressRef::Prefix(prefix) => drop(targets.insert(prefix)),
                AddressRef::Set(i) => {
                    self.target_sets.insert(i);
                    let set = self.address_sets.get(i as usize);
                    targets.extend(set.into_iter().flat_map(|set| set.prefixes.iter().copied()));
                }
            }
        }
        if targets.len() > TARGETS_MAX {
            let message = format!(
                "{} gives its VPN clients access to too many networks: it has {} prefixes in `targets`; at \
                 most {TARGETS_MAX} are allowed",
                section.label,
                targets.len()
            );
            r.error(
                at(value),
                message,
                "use fewer, larger prefixes, and restrict access with rules".to_string(),
            );
        }
        targets.into_iter().collect()
    }
}

pub(super) fn overlap(a: IpNet, b: IpNet) -> bool {
    a.contains(&b) || b.contains(&a)
}

/// A user and the user's fixed addresses, each with its byte offset.
type PlacedUser = (GatewayUser, Vec<(usize, IpAddr)>);

/// Parses `[[user]]`. Returns the users sorted by name, and the indexes of the auth groups that have at least
/// one user.
fn users(root: &Section<'_>, groups: &IndexByName, r: &mut Reporter<'_>) -> (Vec<PlacedUser>, BTreeSet<u32>) {
    let tables = root.tables("user", "user", r);
    if let Some((at, _)) = tables.get(USERS_MAX) {
        let help = "authenticate the remaining users with client certificates: set `ca` in an [[auth_group]]";
        r.error(*at, format!("the policy has more than {USERS_MAX} [[user]] tables"), help.to_string());
    }
    let (mut places, mut inhabited) = (BTreeMap::new(), BTreeSet::new());
    let (mut users, mut hidden_at, mut taken) = (Vec::new(), Vec::new(), BTreeMap::new());
    for (start, table) in tables.into_iter().take(USERS_MAX) {
        let section = Section::open(table, start, label("user", table), USER, r);
        let name = user_name(&section, &mut places, r);
        let password = credentials::password(&section, &mut hidden_at, r);
        let group = auth_group_of(&section, groups, r);
        inhabited.extend(group);
        let own = own_addresses(&section, &mut taken, r);
        if let (Some(name), Some(password), Some(group)) = (name, password, group) {
            let of = |v6: bool| own.iter().map(|(_, ip)| *ip).find(|ip| ip.is_ipv6() == v6);
            let addresses = [of(false), of(true)];
            users.push((GatewayUser { name, password, group: group as u16, addresses }, own));
        }
    }
    credentials::warn_of_hidden(&hidden_at, r);
    users.sort_by(|(a, _), (b, _)| a.name.cmp(&b.name));
    (users, inhabited)
}

/// Parses a user's fixed addresses, at most one per address family. `taken` tracks the addresses assigned so
/// far.
fn own_addresses(
    section: &Section<'_>,
    taken: &mut BTreeMap<IpAddr, usize>,
    r: &mut Reporter<'_>,
) -> Vec<(usize, IpAddr)> {
    section.came_with(5, "address", r);
    let mut own: Vec<(usize, IpAddr)> = Vec::new();
    for (at, text) in section.strings("address", r).unwrap_or_default() {
        let Some(ip) = address(text, at, r) else { continue };
        if own.iter().any(|(_, other)| other.is_ipv6() == ip.is_ipv6()) {
            let message = format!("{} has two addresses of the same address family", section.label);
            r.error(at, message, "use at most one IPv4 and one IPv6 address".to_string());
        } else if let Some(first) = taken.insert(ip, at) {
            let (line, _) = r.lines.position(first);
            let message = format!("{ip} is already assigned to another user on line {line}");
            r.error(at, message, "give each user a different address".to_string());
        }
        own.push((at, ip));
    }
    own
}

/// Parses a login name, which may be an email address. A colon is not allowed, because it ends the name in
/// HTTP Basic authentication (RFC 7617 section 2).
fn user_name<'t>(
    section: &Section<'t>,
    places: &mut BTreeMap<&'t str, usize>,
    r: &mut Reporter<'_>,
) -> Option<Arc<str>> {
    section.require("name", "add name = \"...\", the user's login name", r)?;
    let (at, name) = section.string("name", r)?;
    let without_marks = name.replace(['"', '\'', '\\'], "");
    let is_printable = without_marks.escape_debug().eq(without_marks.chars());
    let is_name = (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.trim() == name
        && !name.contains(':')
        && is_printable;
    if !is_name {
        let help = format!(
            "use 1 to {NAME_BYTES_MAX} bytes of printable text, such as an email address; the name must \
             not contain `:`, or start or end with a space"
        );
        r.error(at, format!("{} is not a valid user name", quote(name)), help);
        return None;
    }
    if let Some(first) = places.get(name) {
        let (line, _) = r.lines.position(*first);
        let message = format!("user {} is already defined on line {line}", quote(name));
        r.error(at, message, "remove or rename one of the two users".to_string());
        return None;
    }
    places.insert(name, at);
    Some(name.into())
}
