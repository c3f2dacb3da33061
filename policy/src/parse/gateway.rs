//! Parses `[gateway]` (B8), and checks that the policy defines the objects that the gateway needs.

use crate::credentials;
use crate::location::quote_for_message;
use crate::parse::auth::{AuthGroupParser, parse_auth_tables};
use crate::parse::keys::GATEWAY_KEYS;
use crate::parse::rules::PolicyObjects;
use crate::reader::{TomlSection, start_offset};
use crate::report::DiagnosticCollector;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use tidegate_rules::AddressSet;
use tidegate_rules::RedundancyGroup;
use tidegate_rules::{AuthGroup, GatewaySettings, TUNNEL_ZONE};

/// The gateway listens on the HTTPS port by default.
const GATEWAY_PORT_DEFAULT: u16 = 443;

/// Parses `[gateway]` with its auth groups and users. Also returns the indexes of the address sets that the
/// auth groups refer to.
pub(crate) fn parse_gateway(
    root: &TomlSection<'_>,
    objects: &mut PolicyObjects<'_>,
    groups: &[RedundancyGroup],
    address_sets: &[AddressSet],
    r: &mut DiagnosticCollector<'_>,
) -> (Option<GatewaySettings>, BTreeSet<u32>) {
    let addresses = groups.iter().flat_map(|group| &group.virtual_addresses);
    let mut parser = AuthGroupParser {
        objects,
        address_sets,
        virtual_addresses: addresses.map(|(_, address)| *address).collect(),
        pools_with_offsets: Vec::new(),
        tunnel_target_address_set_indexes: BTreeSet::new(),
    };
    let (auth_groups, users, radius) = parse_auth_tables(root, &mut parser, r);
    let target_sets = parser.tunnel_target_address_set_indexes;
    let Some((start, table)) = root.subtable_with_offset("gateway", r) else {
        for key in ["auth_group", "user", "radius"] {
            if let Some(value) = root.get(key).filter(|_| root.get("gateway").is_none()) {
                let message = format!("[[{key}]] is a VPN setting and has no effect: there is no [gateway]");
                r.warn(start_offset(value), message, "add [gateway] to accept VPN clients".to_string());
            }
        }
        return (None, target_sets);
    };
    let section = TomlSection::open(table, start, "[gateway]".into(), GATEWAY_KEYS, r);
    require_tunnel_zone(&section, objects, r);
    if root.get("auth_group").is_none() {
        let help = "add an [[auth_group]], and a [[user]] that belongs to it";
        r.report_missing_if_fully_parsed(
            start,
            "no client can log in to [gateway]: there is no [[auth_group]]",
            help.to_string(),
        );
    }
    let port = section.integer("port", r).map_or(GATEWAY_PORT_DEFAULT, |port| port as u16);
    section.require("certificate", "add certificate = \"\"\"...\"\"\", in PEM format", r);
    let certificate = credentials::parse_certificates(&section, "certificate", r);
    let expiry_unix_s = certificate.as_deref().and_then(credentials::certificate_expiry_unix_s);
    if expiry_unix_s.zip(r.now_unix_s).is_some_and(|(expiry_unix_s, now)| expiry_unix_s < now) {
        let message = "the certificate of [gateway] has expired: clients will reject it";
        r.warn(start, message, "replace `certificate` with a renewed certificate".to_string());
    }
    let Some(group) = resolve_redundancy_group(&section, groups, r) else { return (None, target_sets) };
    let inside = resolve_inside_interface(&section, group, r);
    if let Some(inside) = &inside {
        let family_user = |is_v6: bool| {
            let has_pool_in_family =
                |group: &&AuthGroup| group.pool.iter().any(|pool| pool.addr().is_ipv6() == is_v6);
            auth_groups.iter().find(has_pool_in_family).map(|group| format!("auth_group `{}`", group.name))
        };
        check_inside_virtual_address_families(&section, group, inside, "pool", &family_user, r);
    }
    let settings = inside.zip(certificate).map(|(inside_interface, certificate_chain_pem)| GatewaySettings {
        redundancy_group: group.id,
        port,
        inside_interface,
        certificate_chain_pem,
        auth_groups,
        users,
        radius,
    });
    (settings, target_sets)
}

/// Reports an error if the policy does not define the default zone for tunnels.
pub(crate) fn require_tunnel_zone(
    section: &TomlSection<'_>,
    objects: &PolicyObjects<'_>,
    r: &mut DiagnosticCollector<'_>,
) {
    if !objects.zone_index_by_name.contains_key(TUNNEL_ZONE) {
        let message = format!(
            "{} needs the zone `{TUNNEL_ZONE}`, but the policy does not define it. VPN clients are in \
             this zone by default",
            section.diagnostic_label
        );
        r.report_missing_if_fully_parsed(
            section.header_offset,
            message,
            format!("add [[zone]] name = \"{TUNNEL_ZONE}\", and then add rules for traffic from that zone"),
        );
    }
}

/// Resolves the `group` key to the redundancy group whose active node runs the gateway.
pub(crate) fn resolve_redundancy_group<'g>(
    section: &TomlSection<'_>,
    groups: &'g [RedundancyGroup],
    r: &mut DiagnosticCollector<'_>,
) -> Option<&'g RedundancyGroup> {
    let value = section.require("group", "add group = 1, the `id` of a [[group]]", r)?;
    let id = section.integer("group", r)?;
    let found = groups.iter().find(|group| u32::from(group.id.0) == id);
    if found.is_none() {
        let known: Vec<_> = groups.iter().map(|group| group.id.0.to_string()).collect();
        let help = match known.is_empty() {
            true => format!(
                "add a [[group]] with id = {id}: VPN clients connect to the virtual addresses of that \
                 redundancy group"
            ),
            false => format!("defined groups: {}", known.join(", ")),
        };
        let message = format!(
            "`group` in {} is invalid: there is no [[group]] with the id {id}",
            section.diagnostic_label
        );
        r.report_missing_if_fully_parsed(start_offset(value), message, help);
    }
    found
}

/// Returns the inside interface, whose virtual addresses are the next hops for the client pools (B8). The
/// `inside` key is optional if the group has only one interface.
pub(crate) fn resolve_inside_interface(
    section: &TomlSection<'_>,
    group: &RedundancyGroup,
    r: &mut DiagnosticCollector<'_>,
) -> Option<Arc<str>> {
    let ports: BTreeSet<&Arc<str>> = group.virtual_addresses.iter().map(|(port, _)| port).collect();
    let names = || ports.iter().map(|port| format!("\"{port}\"")).collect::<Vec<_>>().join(", ");
    if section.get("inside").is_none() {
        if ports.len() > 1 {
            let message = format!(
                "{} needs the key `inside`, which names the interface that faces your internal network",
                section.diagnostic_label
            );
            let help = format!(
                "redundancy group {} has several interfaces. Set `inside` to the internal one; choose \
                 from: {}",
                group.id.0,
                names()
            );
            r.report_missing_if_fully_parsed(section.header_offset, message, help);
            return None;
        }
        return ports.first().map(|port| Arc::clone(port));
    }
    let (at, name) = section.string_with_offset("inside", r)?;
    let found = ports.iter().find(|port| ****port == *name).map(|port| Arc::clone(port));
    if found.is_none() {
        let message = format!(
            "redundancy group {} has no virtual address on interface {}",
            group.id.0,
            quote_for_message(name)
        );
        r.report_missing_if_fully_parsed(
            at,
            message,
            format!("the group has virtual addresses on these interfaces: {}", names()),
        );
    }
    found
}

/// Checks that the inside interface has a virtual address in each address family that the VPN uses. Other
/// nodes route each pool to such an address (B8). Link-local addresses do not count, because they are
/// ambiguous without an interface.
///
/// `family_user(is_v6)` names a policy object that uses the family, if there is one. `entry_kind` is the kind of entry,
/// for the help text.
pub(crate) fn check_inside_virtual_address_families(
    section: &TomlSection<'_>,
    group: &RedundancyGroup,
    inside: &Arc<str>,
    entry_kind: &str,
    family_user: &dyn Fn(bool) -> Option<String>,
    r: &mut DiagnosticCollector<'_>,
) {
    let has_virtual_address = |is_v6: bool| {
        group.virtual_addresses.iter().any(|(port, address)| {
            let is_link_local = matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local());
            port == inside && address.is_ipv6() == is_v6 && !is_link_local
        })
    };
    for (is_v6, family) in [(false, "IPv4"), (true, "IPv6")] {
        let Some(user_label) = family_user(is_v6).filter(|_| !has_virtual_address(is_v6)) else { continue };
        let message = format!(
            "{user_label} uses {family} in the VPN. This requires an {family} virtual address on the inside \
             interface `{inside}`, but redundancy group {} has none there",
            group.id.0
        );
        let help = format!(
            "add an {family} address (not link-local) for interface `{inside}` to `addresses` of group \
             {}, or remove the {family} {entry_kind}",
            group.id.0
        );
        r.report_missing_if_fully_parsed(
            section.get("inside").map_or(section.header_offset, start_offset),
            message,
            help,
        );
    }
}
