//! Parses `[[auth_group]]` and `[[user]]`, which define the VPN users and the networks that they can reach
//! (B1 to B7).

use crate::credentials;
use crate::fields::parse_prefix;
use crate::location::quote_for_message;
use crate::parse::keys::{AUTH_GROUP_KEYS, USER_KEYS};
use crate::parse::objects::{
    IndexByName, name_or_placeholder, open_named_tables, resolve_auth_group, table_label,
};
use crate::parse::radius;
use crate::parse::rules::PolicyObjects;
use crate::reader::{NAME_BYTES_MAX, TomlSection, start_offset};
use crate::report::DiagnosticCollector;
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
const POOLS_PER_AUTH_GROUP_MAX: usize = 8;
/// Maximum numbers of DNS servers and search domains in one auth group. These match the limits of resolvers.
const DNS_SERVERS_MAX: usize = 3;
const SEARCH_DOMAINS_MAX: usize = 6;
/// Maximum number of prefixes in an auth group's `targets`, after expanding address sets. The VPN client gets
/// a route for each.
const TUNNEL_TARGET_PREFIXES_MAX: usize = 1024;

/// Reserved prefixes that contain no valid host addresses (RFC 6890). The dataplane rejects the same ranges.
pub(crate) const RESERVED_NON_HOST_PREFIXES: [IpNet; 7] = [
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
pub(crate) struct AuthGroupParser<'a, 'o> {
    pub(crate) objects: &'a mut PolicyObjects<'o>,
    pub(crate) address_sets: &'a [AddressSet],
    /// The virtual addresses of all redundancy groups.
    pub(crate) virtual_addresses: Vec<IpAddr>,
    /// The pools parsed so far, each with its byte offset.
    pub(crate) pools_with_offsets: Vec<(usize, IpNet)>,
    /// Indexes of the address sets that any `targets` list refers to.
    pub(crate) tunnel_target_address_set_indexes: BTreeSet<u32>,
}

/// Parses `[[auth_group]]`, `[[user]]` and `[[radius]]`. Auth groups and RADIUS servers keep their file
/// order, and users are sorted by name.
pub(crate) fn parse_auth_tables(
    root: &TomlSection<'_>,
    parser: &mut AuthGroupParser<'_, '_>,
    r: &mut DiagnosticCollector<'_>,
) -> (Vec<AuthGroup>, Vec<GatewayUser>, Vec<RadiusServer>) {
    let mut index = IndexByName::new();
    let sections = open_named_tables(root, "auth_group", AUTH_GROUP_KEYS, AUTH_GROUPS_MAX, &mut index, r);
    let (users, mut groups_with_users) = parse_users(root, &index, r);
    let radius = radius::parse_radius_servers(root, &index, r);
    // A RADIUS response can assign a user to any auth group.
    if root.get("radius").is_some() {
        groups_with_users.extend(0..sections.len() as u32);
    }
    let mut groups: Vec<AuthGroup> = Vec::with_capacity(sections.len());
    for (i, (section, name)) in sections.into_iter().enumerate() {
        let group = parser.parse_auth_group(&section, name_or_placeholder(name), r);
        if section.get("ca").is_none() && !groups_with_users.contains(&(i as u32)) {
            let message =
                format!("{} has no users: no VPN client can log in to it", section.diagnostic_label);
            let help = "add a [[user]] whose `group` names this auth_group. Or, to let clients log in with \
                        a certificate, set `ca` to the certificate of their CA";
            r.report_missing_if_fully_parsed(section.header_offset, message, help.to_string());
        }
        if let Some(other) = groups
            .iter()
            .find(|other| group.client_ca_pem.is_some() && other.client_ca_pem == group.client_ca_pem)
        {
            let message =
                format!("{} has the same `ca` as auth_group `{}`", section.diagnostic_label, other.name);
            let help = "give each group of VPN users its own CA. The CA of a client's certificate decides \
                        which group the client belongs to";
            r.error(section.get("ca").map_or(section.header_offset, start_offset), message, help.to_string());
        }
        groups.push(group);
    }
    let users = users.into_iter().map(|(user, fixed_addresses)| {
        check_fixed_addresses(&user, &fixed_addresses, &groups, r);
        user
    });
    let users: Vec<_> = users.collect();
    (groups, users, radius)
}

/// Checks that a user's fixed addresses lie within the pools of the user's auth group.
fn check_fixed_addresses(
    user: &GatewayUser,
    fixed_addresses: &[(usize, IpAddr)],
    groups: &[AuthGroup],
    r: &mut DiagnosticCollector<'_>,
) {
    let Some(group) = groups.get(usize::from(user.auth_group_index)) else { return };
    for (at, address) in fixed_addresses {
        if !group.pool.iter().any(|pool| pool.contains(address)) {
            let message =
                format!("the VPN user's address {address} is not in any pool of auth_group `{}`", group.name);
            r.error(*at, message, "give the user an address from that group's `pool`".to_string());
        }
    }
}

/// Parses the `dns` key, which lists the DNS servers for VPN clients.
pub(crate) fn parse_dns_servers(section: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> Vec<IpAddr> {
    let texts = section.strings("dns", r).unwrap_or_default();
    report_excess_entries(section, "dns", texts.get(DNS_SERVERS_MAX), DNS_SERVERS_MAX, r);
    texts.into_iter().take(DNS_SERVERS_MAX).filter_map(|(at, text)| parse_address(text, at, r)).collect()
}

fn parse_address(text: &str, at: usize, r: &mut DiagnosticCollector<'_>) -> Option<IpAddr> {
    let address = text.parse().ok();
    if address.is_none() {
        r.error(
            at,
            format!("{} is not an IP address", quote_for_message(text)),
            "write an address such as \"10.0.2.53\"".to_string(),
        );
    }
    address
}

fn parse_search_domains(section: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> Vec<Arc<str>> {
    let texts = section.strings("search", r).unwrap_or_default();
    report_excess_entries(section, "search", texts.get(SEARCH_DOMAINS_MAX), SEARCH_DOMAINS_MAX, r);
    if let Some(value) = section.get("search").filter(|_| section.get("dns").is_none()) {
        let message = format!(
            "the DNS search list (`search`) in {} has no effect without `dns`",
            section.diagnostic_label
        );
        r.warn(
            start_offset(value),
            message,
            "add dns = [\"...\"], the DNS servers that these VPN clients should use".to_string(),
        );
    }
    let mut names = Vec::new();
    for (at, text) in texts.into_iter().take(SEARCH_DOMAINS_MAX) {
        if is_domain(text) {
            names.push(text.into());
        } else {
            let help = "write a domain such as \"corp.example\", without a trailing dot";
            r.error(at, format!("{} is not a valid domain name", quote_for_message(text)), help.to_string());
        }
    }
    names
}

pub(crate) fn is_domain(text: &str) -> bool {
    let is_label = |label: &str| {
        let is_label_byte = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_');
        (1..=63).contains(&label.len()) && label.bytes().all(is_label_byte) && !label.starts_with('-')
    };
    text.len() <= 253 && text.split('.').all(is_label)
}

pub(crate) fn report_excess_entries(
    section: &TomlSection<'_>,
    key: &str,
    first_excess: Option<&(usize, &str)>,
    max: usize,
    r: &mut DiagnosticCollector<'_>,
) {
    if let Some((at, _)) = first_excess {
        r.error(
            *at,
            format!("`{key}` in {} has more than {max} entries", section.diagnostic_label),
            "remove some entries".to_string(),
        );
    }
}

impl AuthGroupParser<'_, '_> {
    fn parse_auth_group(
        &mut self,
        section: &TomlSection<'_>,
        name: Arc<str>,
        r: &mut DiagnosticCollector<'_>,
    ) -> AuthGroup {
        let full_tunnel = section.boolean("full_tunnel", r).unwrap_or(false);
        if section.get("targets").is_none() && !full_tunnel {
            let message =
                format!("the VPN clients in {} cannot reach any destination", section.diagnostic_label);
            let help = "list the networks that they may reach, such as targets = [\"192.0.2.0/24\"]. Or \
                        set full_tunnel = true to allow every destination that the rules permit";
            r.report_missing_if_fully_parsed(section.header_offset, message, help.to_string());
        }
        if let Some(crl) = section.get("crl").filter(|_| section.get("ca").is_none()) {
            let message = format!("`crl` in {} has no effect without `ca`", section.diagnostic_label);
            r.error(
                start_offset(crl),
                message,
                "set `ca` to the certificate of the CA that issued the revocation list, or remove `crl`"
                    .to_string(),
            );
        }
        let mut number = |key, default| section.integer(key, r).unwrap_or(default);
        let dpd_s = number("dpd", 60);
        let inactivity_timeout_s = number("inactivity", 300);
        let dormant_timeout_s = number("dormant_timeout", 3600);
        let max_duration_minutes = number("max_duration", 720);
        let client_ca_pem = credentials::parse_certificates(section, "ca", r);
        let (revoked, issuers) = crate::revocation::parse_crl(section, client_ca_pem.as_deref(), r);
        AuthGroup {
            name,
            client_ca_pem,
            pool: self.parse_pools(section, r),
            app_tunnel_destinations: self.parse_tunnel_targets(section, r),
            full_tunnel,
            dpd_s,
            inactivity_timeout_s,
            dormant_timeout_s,
            max_duration_minutes,
            reconnect_enable: section.boolean("reconnect_enable", r).unwrap_or(true),
            revoked_certificates: revoked.into(),
            issuers,
            dns_servers: parse_dns_servers(section, r),
            search_domains: parse_search_domains(section, r),
        }
    }

    fn parse_pools(&mut self, section: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> Vec<IpNet> {
        section.require("pool", "add pool = [\"100.64.0.0/16\"], the addresses to assign to clients", r);
        let texts = section.strings("pool", r).unwrap_or_default();
        if let Some((at, _)) = texts.get(POOLS_PER_AUTH_GROUP_MAX) {
            let message =
                format!("{} has more than {POOLS_PER_AUTH_GROUP_MAX} pools", section.diagnostic_label);
            r.error(*at, message, "use fewer, larger pools".to_string());
        }
        let mut pools = Vec::new();
        for (at, text) in texts.into_iter().take(POOLS_PER_AUTH_GROUP_MAX) {
            let Some(pool) = parse_prefix(text, at, r) else { continue };
            match self.pool_prefix_error_and_help(pool, r) {
                Some((message, help)) => r.error(at, message, help),
                None => {
                    self.pools_with_offsets.push((at, pool));
                    pools.push(pool);
                }
            }
        }
        pools
    }

    /// Returns an error message and a help text if the prefix cannot be used as a pool.
    fn pool_prefix_error_and_help(
        &self,
        pool: IpNet,
        r: &DiagnosticCollector<'_>,
    ) -> Option<(String, String)> {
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
        if let Some(other) = RESERVED_NON_HOST_PREFIXES.iter().find(|other| prefixes_overlap(pool, **other)) {
            let help = "use a unicast prefix, such as 100.64.0.0/16 or fd00:0:0:1::/64";
            return Some((format!("{pool} overlaps the reserved address range {other}"), help.into()));
        }
        if let Some(address) = self.virtual_addresses.iter().find(|address| pool.contains(*address)) {
            let help = "use a pool that does not contain any virtual address of a [[group]]";
            return Some((format!("{pool} contains the virtual address {address}"), help.into()));
        }
        let (at, other) = self.pools_with_offsets.iter().find(|(_, other)| prefixes_overlap(pool, *other))?;
        let message =
            format!("{pool} overlaps the pool {other} on line {}", r.line_starts.line_and_column(*at).0);
        Some((message, "each client needs a unique address: use pools that do not overlap".into()))
    }

    /// Parses `targets`, the networks that the group's VPN clients can reach through per-app tunnels, and
    /// expands address sets to their prefixes.
    fn parse_tunnel_targets(
        &mut self,
        section: &TomlSection<'_>,
        r: &mut DiagnosticCollector<'_>,
    ) -> Vec<IpNet> {
        let Some(value) = section.get("targets") else { return Vec::new() };
        let mut targets = BTreeSet::new();
        for address in self.objects.parse_addresses(section, "targets", r).unwrap_or_default() {
            match address {
                AddressRef::Any => {
                    targets.extend([IpNet::V4(Ipv4Net::default()), IpNet::V6(Ipv6Net::default())])
                }
                AddressRef::Prefix(prefix) => drop(targets.insert(prefix)),
                AddressRef::Set(i) => {
                    self.tunnel_target_address_set_indexes.insert(i);
                    let set = self.address_sets.get(i as usize);
                    targets.extend(set.into_iter().flat_map(|set| set.prefixes.iter().copied()));
                }
            }
        }
        if targets.len() > TUNNEL_TARGET_PREFIXES_MAX {
            let message = format!(
                "{} gives its VPN clients access to too many networks: it has {} prefixes in `targets`; at \
                 most {TUNNEL_TARGET_PREFIXES_MAX} are allowed",
                section.diagnostic_label,
                targets.len()
            );
            r.error(
                start_offset(value),
                message,
                "use fewer, larger prefixes, and restrict access with rules".to_string(),
            );
        }
        targets.into_iter().collect()
    }
}

pub(crate) fn prefixes_overlap(a: IpNet, b: IpNet) -> bool {
    a.contains(&b) || b.contains(&a)
}

/// A user and the user's fixed addresses, each with its byte offset.
type UserWithAddresses = (GatewayUser, Vec<(usize, IpAddr)>);

/// Parses `[[user]]`. Returns the users sorted by name, and the indexes of the auth groups that have at least
/// one user.
fn parse_users(
    root: &TomlSection<'_>,
    groups: &IndexByName,
    r: &mut DiagnosticCollector<'_>,
) -> (Vec<UserWithAddresses>, BTreeSet<u32>) {
    let tables = root.array_of_tables("user", "user", r);
    if let Some((at, _)) = tables.get(USERS_MAX) {
        let help = "authenticate the remaining users with client certificates: set `ca` in an [[auth_group]]";
        r.error(*at, format!("the policy has more than {USERS_MAX} [[user]] tables"), help.to_string());
    }
    let (mut name_offsets, mut groups_with_users) = (BTreeMap::new(), BTreeSet::new());
    let (mut users, mut redacted_offsets, mut assigned) = (Vec::new(), Vec::new(), BTreeMap::new());
    for (start, table) in tables.into_iter().take(USERS_MAX) {
        let section = TomlSection::open(table, start, table_label("user", table), USER_KEYS, r);
        let name = parse_user_name(&section, &mut name_offsets, r);
        let password = credentials::parse_password_hash(&section, &mut redacted_offsets, r);
        let group = resolve_auth_group(&section, groups, r);
        groups_with_users.extend(group);
        let fixed_addresses = parse_fixed_addresses(&section, &mut assigned, r);
        if let (Some(name), Some(password_hash), Some(group)) = (name, password, group) {
            let address_in_family =
                |is_v6: bool| fixed_addresses.iter().map(|(_, ip)| *ip).find(|ip| ip.is_ipv6() == is_v6);
            let addresses = [address_in_family(false), address_in_family(true)];
            users.push((
                GatewayUser {
                    name,
                    password_hash,
                    auth_group_index: group as u16,
                    fixed_addresses: addresses,
                },
                fixed_addresses,
            ));
        }
    }
    credentials::warn_redacted_hashes(&redacted_offsets, r);
    users.sort_by(|(a, _), (b, _)| a.name.cmp(&b.name));
    (users, groups_with_users)
}

/// Parses a user's fixed addresses, at most one per address family. `assigned` tracks the addresses assigned so
/// far.
fn parse_fixed_addresses(
    section: &TomlSection<'_>,
    assigned: &mut BTreeMap<IpAddr, usize>,
    r: &mut DiagnosticCollector<'_>,
) -> Vec<(usize, IpAddr)> {
    let mut fixed_addresses: Vec<(usize, IpAddr)> = Vec::new();
    for (at, text) in section.strings("address", r).unwrap_or_default() {
        let Some(ip) = parse_address(text, at, r) else { continue };
        if fixed_addresses.iter().any(|(_, other)| other.is_ipv6() == ip.is_ipv6()) {
            let message =
                format!("{} has two addresses of the same address family", section.diagnostic_label);
            r.error(at, message, "use at most one IPv4 and one IPv6 address".to_string());
        } else if let Some(first_offset) = assigned.insert(ip, at) {
            let (line, _) = r.line_starts.line_and_column(first_offset);
            let message = format!("{ip} is already assigned to another user on line {line}");
            r.error(at, message, "give each user a different address".to_string());
        }
        fixed_addresses.push((at, ip));
    }
    fixed_addresses
}

/// Parses a login name, which may be an email address. A colon is not allowed, because it ends the name in
/// HTTP Basic authentication (RFC 7617 section 2).
fn parse_user_name<'t>(
    section: &TomlSection<'t>,
    name_offsets: &mut BTreeMap<&'t str, usize>,
    r: &mut DiagnosticCollector<'_>,
) -> Option<Arc<str>> {
    section.require("name", "add name = \"...\", the user's login name", r)?;
    let (at, name) = section.string_with_offset("name", r)?;
    let without_quotes = name.replace(['"', '\'', '\\'], "");
    let is_printable = without_quotes.escape_debug().eq(without_quotes.chars());
    let is_valid = (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.trim() == name
        && !name.contains(':')
        && is_printable;
    if !is_valid {
        let help = format!(
            "use 1 to {NAME_BYTES_MAX} bytes of printable text, such as an email address; the name must \
             not contain `:`, or start or end with a space"
        );
        r.error(at, format!("{} is not a valid user name", quote_for_message(name)), help);
        return None;
    }
    if let Some(first_offset) = name_offsets.get(name) {
        let (line, _) = r.line_starts.line_and_column(*first_offset);
        let message = format!("user {} is already defined on line {line}", quote_for_message(name));
        r.error(at, message, "remove or rename one of the two users".to_string());
        return None;
    }
    name_offsets.insert(name, at);
    Some(name.into())
}
