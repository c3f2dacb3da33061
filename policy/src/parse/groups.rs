//! Parses `[[group]]`: the virtual addresses, node priorities and monitors of redundancy groups.

use crate::fields;
use crate::location::quote_for_message;
use crate::parse::keys::{GROUP_KEYS, MONITOR_KEYS};
use crate::reader::{NAME_BYTES_MAX, TomlSection, describe_type, start_offset};
use crate::report::DiagnosticCollector;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use tidegate_rules::addr::Mac;
use tidegate_rules::{ADVERTISED_RESOLVERS_MAX, GROUP_ADDRESSES_MAX, GROUPS_MAX, GroupId};
use tidegate_rules::{HealthMonitor, PRIORITY_DEFAULT, RedundancyGroup};
use toml::de::{DeTable, DeValue};

/// Maximum number of monitors in one redundancy group.
const MONITORS_MAX: usize = 16;
const HOLD_DOWN_S_DEFAULT: u32 = 10;

/// The group IDs and virtual addresses seen so far, each with its byte offset.
#[derive(Default)]
struct SeenIdsAndAddresses {
    services: std::collections::BTreeSet<String>,
    virtual_macs: std::collections::BTreeSet<Mac>,
    text_offsets_by_group_id: BTreeMap<u32, usize>,
    /// The virtual addresses. Link-local ones are also keyed by interface, because the same address can be
    /// used on each link.
    text_offsets_by_virtual_address: BTreeMap<(Option<Arc<str>>, IpAddr), usize>,
}

pub(crate) fn parse_groups(root: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> Vec<RedundancyGroup> {
    let tables = root.array_of_tables("group", "group", r);
    if let Some((at, _)) = tables.get(GROUPS_MAX) {
        r.error(
            *at,
            format!("the policy has more than {GROUPS_MAX} [[group]] tables"),
            "merge some redundancy groups".to_string(),
        );
    }
    let mut seen = SeenIdsAndAddresses::default();
    let parse_one = |(at, table)| parse_group(at, table, &mut seen, r);
    let groups = tables.into_iter().take(GROUPS_MAX).filter_map(parse_one).collect();
    if let Some(at) = seen
        .text_offsets_by_virtual_address
        .values()
        .copied()
        .max()
        .filter(|_| seen.text_offsets_by_virtual_address.len() > GROUP_ADDRESSES_MAX)
    {
        let message = format!(
            "the policy has {} virtual addresses; at most {GROUP_ADDRESSES_MAX} are allowed",
            seen.text_offsets_by_virtual_address.len()
        );
        r.error(at, message, "remove some virtual addresses".to_string());
    }
    groups
}

fn parse_group(
    start: usize,
    table: &DeTable<'_>,
    seen: &mut SeenIdsAndAddresses,
    r: &mut DiagnosticCollector<'_>,
) -> Option<RedundancyGroup> {
    let id = table.get("id").and_then(|id| match id.get_ref() {
        DeValue::Integer(id) => Some(id.as_str()),
        _ => None,
    });
    let label = id.map_or("[[group]]".to_string(), |id| format!("group {}", quote_for_message(id)));
    let section = TomlSection::open(table, start, label, GROUP_KEYS, r);
    let id = parse_group_id(&section, seen, r);
    let virtual_addresses = parse_virtual_addresses(&section, seen, r);
    let group = RedundancyGroup {
        id: GroupId(0),
        priorities_by_node_name: parse_priorities(&section, r),
        preempt: section.boolean("preempt", r).unwrap_or(false),
        hold_s: section.integer("hold_s", r).unwrap_or(HOLD_DOWN_S_DEFAULT),
        monitors: parse_monitors(&section, seen, &virtual_addresses, r),
        sends_router_adverts: section.boolean("advertise", r).unwrap_or(false),
        advertised_resolvers: Vec::new(),
        balanced_ports: super::balance::parse_balanced_ports(&section, r),
        virtual_macs: Vec::new(),
        virtual_addresses,
    };
    let virtual_macs = super::virtual_macs::parse_virtual_macs(&section, &group, &seen.virtual_macs, r);
    seen.virtual_macs.extend(virtual_macs.iter().map(|(_, mac)| *mac));
    if group.sends_router_adverts {
        check_router_advertisement_sources(&section, &group, r);
    }
    let advertised_resolvers = parse_advertised_resolvers(&section, &group, r);
    Some(RedundancyGroup { id: id?, virtual_macs, advertised_resolvers, ..group })
}

fn parse_group_id(
    section: &TomlSection<'_>,
    seen: &mut SeenIdsAndAddresses,
    r: &mut DiagnosticCollector<'_>,
) -> Option<GroupId> {
    let value = section.require("id", "add id = 1", r)?;
    let id = section.integer("id", r)?;
    if let Some(first_offset) = seen.text_offsets_by_group_id.get(&id) {
        let (line, _) = r.line_starts.line_and_column(*first_offset);
        let message = format!("group {id} is already defined on line {line}");
        r.error(start_offset(value), message, "give each group a unique `id`".to_string());
        return None;
    }
    seen.text_offsets_by_group_id.insert(id, start_offset(value));
    u8::try_from(id).ok().map(GroupId)
}

/// Opens a subtable of a group whose keys are interface or node names.
fn open_name_keyed_table<'t>(
    section: &TomlSection<'t>,
    key: &str,
    example: &str,
    r: &mut DiagnosticCollector<'_>,
) -> Option<TomlSection<'t>> {
    let value = section.get(key)?;
    let label = format!("`{key}` of {}", section.diagnostic_label);
    if let DeValue::Table(table) = value.get_ref() {
        return Some(TomlSection::open_without_key_check(table, start_offset(value), label));
    }
    r.error(
        start_offset(value),
        format!("{label} is {}, not a table", describe_type(value)),
        example.to_string(),
    );
    None
}

fn parse_virtual_addresses(
    section: &TomlSection<'_>,
    seen: &mut SeenIdsAndAddresses,
    r: &mut DiagnosticCollector<'_>,
) -> Vec<(Arc<str>, IpAddr)> {
    let example = "write addresses = { inside = \"10.0.2.1\" }, where each key is the name of a [[port]] in \
        the node configuration";
    let mut found = Vec::new();
    section.require("addresses", example, r);
    let Some(ports) = open_name_keyed_table(section, "addresses", example, r) else { return found };
    if ports.keys_with_offsets().next().is_none() {
        r.error(
            ports.header_offset,
            format!("{} has no address", section.diagnostic_label),
            example.to_string(),
        );
    }
    for (offset, port) in ports.keys_with_offsets() {
        if !validate_name(port, offset, "port", r) {
            continue;
        }
        if let Some(value) = ports.get(port)
            && matches!(value.get_ref(), DeValue::Array(items) if items.is_empty())
        {
            let message = format!("interface `{port}` in {} has no address", ports.diagnostic_label);
            r.error(
                start_offset(value),
                message,
                "add a virtual address, or remove this interface from `addresses`".to_string(),
            );
            continue;
        }
        for (offset, text) in ports.strings(port, r).unwrap_or_default() {
            let Some(address) = parse_on_link_address(text, offset, r) else { continue };
            let port: Arc<str> = port.into();
            let link = is_link_local(address).then(|| Arc::clone(&port));
            if let Some(first_offset) = seen.text_offsets_by_virtual_address.get(&(link.clone(), address)) {
                let (line, _) = r.line_starts.line_and_column(*first_offset);
                let message = format!("{address} is already used as a virtual address on line {line}");
                r.error(offset, message, "remove the duplicate".to_string());
                continue;
            }
            seen.text_offsets_by_virtual_address.insert((link, address), offset);
            found.push((port, address));
        }
    }
    found
}

/// Parses the priorities by node name. The names are not checked against the cluster membership, which is
/// unknown here.
fn parse_priorities(section: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> Vec<(Arc<str>, u8)> {
    let example =
        format!("write priority = {{ edge-1 = 200 }}; unlisted nodes have priority {PRIORITY_DEFAULT}");
    let Some(nodes) = open_name_keyed_table(section, "priority", &example, r) else { return Vec::new() };
    let mut found = Vec::new();
    for (offset, node) in nodes.keys_with_offsets() {
        if validate_name(node, offset, "node", r)
            && let Some(priority) = nodes.integer_within(node, 0..=255, r).and_then(|p| u8::try_from(p).ok())
        {
            found.push((node.into(), priority));
        }
    }
    found
}

fn parse_monitors(
    section: &TomlSection<'_>,
    seen: &mut SeenIdsAndAddresses,
    virtual_addresses: &[(Arc<str>, IpAddr)],
    r: &mut DiagnosticCollector<'_>,
) -> Vec<HealthMonitor> {
    let tables = section.array_of_tables("monitors", "group.monitors", r);
    if let Some((at, _)) = tables.get(MONITORS_MAX) {
        let message = format!("more than {MONITORS_MAX} monitors in {}", section.diagnostic_label);
        r.error(*at, message, "keep only the monitors whose failure should cause a failover".to_string());
    }
    let label = format!("`monitors` of {}", section.diagnostic_label);
    let mut found = Vec::new();
    for (start, table) in tables.into_iter().take(MONITORS_MAX) {
        let section = TomlSection::open(table, start, label.clone(), MONITOR_KEYS, r);
        if table.len() != 1 {
            let message = format!(
                "an entry of {label} must have exactly one of the keys `port`, `neighbour`, `route` and \
                 `service`"
            );
            r.error(start, message, "write { port = \"uplink\" }".to_string());
            continue;
        }
        if let Some((offset, port)) = section.get("port").and_then(|_| section.string_with_offset("port", r))
        {
            found.extend(validate_name(port, offset, "port", r).then(|| HealthMonitor::Port(port.into())));
        }
        if let Some((offset, text)) =
            section.get("neighbour").and_then(|_| section.string_with_offset("neighbour", r))
        {
            found.extend(
                parse_monitored_neighbour_address(text, offset, virtual_addresses, r)
                    .map(HealthMonitor::Neighbour),
            );
        }
        if let Some((offset, text)) =
            section.get("route").and_then(|_| section.string_with_offset("route", r))
        {
            found.extend(fields::parse_prefix(text, offset, r).map(HealthMonitor::Route));
        }
        if let Some((offset, name)) = section.string_with_offset("service", r) {
            if !seen.services.insert(name.to_owned()) {
                let message = format!("service {} is monitored twice", quote_for_message(name));
                r.error(
                    offset,
                    message,
                    "keep the monitor only in the group that the service follows".to_owned(),
                );
            }
            found.extend(
                validate_name(name, offset, "service", r).then(|| HealthMonitor::Service(name.into())),
            );
        }
    }
    found
}

/// Parses the address of a neighbour monitor. The address must identify the interface to probe, so it cannot
/// be link-local.
fn parse_monitored_neighbour_address(
    text: &str,
    offset: usize,
    virtual_addresses: &[(Arc<str>, IpAddr)],
    r: &mut DiagnosticCollector<'_>,
) -> Option<IpAddr> {
    let address = parse_on_link_address(text, offset, r)?;
    let help = "set `neighbour` to a fixed address of the device to monitor; do not use a link-local address";
    if is_link_local(address) {
        let message = format!(
            "cannot monitor neighbour {address}: a link-local address does not identify the interface to use"
        );
        r.error(offset, message, help.to_string());
        return None;
    }
    if virtual_addresses.iter().any(|(_, virtual_address)| *virtual_address == address) {
        let message =
            format!("{address} is a virtual address of this group: the active node would monitor itself");
        r.error(offset, message, help.to_string());
        return None;
    }
    Some(address)
}

/// Checks that a group with `advertise` has a link-local virtual address. Hosts use the source of a router
/// advertisement as their gateway, so the source must move with the group. It must also be link-local (RFC 4861
/// section 4.2).
fn check_router_advertisement_sources(
    section: &TomlSection<'_>,
    group: &RedundancyGroup,
    r: &mut DiagnosticCollector<'_>,
) {
    let offset = section.get("advertise").map_or(section.header_offset, start_offset);
    if !group.virtual_addresses.iter().any(|(_, address)| address.is_ipv6()) {
        let message = format!(
            "`advertise` in {} has no effect: the group has no IPv6 address",
            section.diagnostic_label
        );
        r.warn(offset, message, "remove `advertise`, or add IPv6 addresses".to_string());
    } else if !group.virtual_addresses.iter().any(|(_, address)| is_link_local(*address)) {
        let message = format!(
            "`advertise` in {} needs a link-local virtual address: IPv6 router advertisements must be sent from \
             such an address",
            section.diagnostic_label
        );
        let help =
            "add \"fe80::1\" to the group's `addresses` for each LAN, but not for a provider's network";
        r.error(offset, message, help.to_owned());
    }
}

/// Parses `advertise_dns`, which can name only the ports on which `group` sends router advertisements.
fn parse_advertised_resolvers(
    section: &TomlSection<'_>,
    group: &RedundancyGroup,
    r: &mut DiagnosticCollector<'_>,
) -> Vec<(Arc<str>, Ipv6Addr)> {
    let example: &str = "write advertise_dns = { inside = \"2001:db8:1::1\" }";
    let Some(ports) = open_name_keyed_table(section, "advertise_dns", example, r) else { return Vec::new() };
    let mut found: Vec<(Arc<str>, Ipv6Addr)> = Vec::new();
    for (offset, port) in ports.keys_with_offsets() {
        let (label, shown) = (&ports.diagnostic_label, quote_for_message(port));
        if !group.sends_router_adverts || !has_link_local_address(group, port) {
            let message =
                format!("{label} names port {shown}, where the group sends no router advertisements");
            let help =
                "set `advertise = true`, and give the group a link-local address such as \"fe80::1\" there";
            r.error(offset, message, help.to_owned());
        }
        let texts: Vec<(usize, &str)> = ports.strings(port, r).unwrap_or_default();
        if let Some((at, _)) = texts.get(ADVERTISED_RESOLVERS_MAX) {
            let message =
                format!("{label} has more than {ADVERTISED_RESOLVERS_MAX} addresses for port {shown}");
            r.error(*at, message, "remove some of them".to_owned());
        }
        for (at, text) in texts {
            match parse_host_address(text, at, r) {
                Some(IpAddr::V6(address)) => found.push((port.into(), address)),
                Some(IpAddr::V4(address)) => r.error(
                    at,
                    format!(
                        "{address} is an IPv4 address, but router advertisements name only IPv6 resolvers"
                    ),
                    "write the resolver's IPv6 address".to_owned(),
                ),
                None => {}
            }
        }
    }
    found
}

fn parse_on_link_address(text: &str, offset: usize, r: &mut DiagnosticCollector<'_>) -> Option<IpAddr> {
    parse_host_address(text, offset, r)
        .filter(|it| fields::refuse_inside_nat64_prefix((*it).into(), offset, r).is_some())
}

fn has_link_local_address(group: &RedundancyGroup, port: &str) -> bool {
    group.virtual_addresses.iter().any(|(name, address)| **name == *port && is_link_local(*address))
}

/// Returns true if `name` has the syntax of an interface or node name. Otherwise reports an error. Does not
/// check that the interface or node exists.
fn validate_name(name: &str, offset: usize, object_kind: &str, r: &mut DiagnosticCollector<'_>) -> bool {
    name_error(name, object_kind).map(|(message, help)| r.error(offset, message, help)).is_none()
}

/// Returns a message and a remedy unless `name` has the syntax of an interface or node name.
pub(super) fn name_error(name: &str, object_kind: &str) -> Option<(String, String)> {
    let is_name_byte = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_');
    let is_valid = (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_name_byte);
    (!is_valid).then(|| {
        let help = format!(
            "use the `name` of the {object_kind} from the node configuration: 1 to {NAME_BYTES_MAX} letters, \
             digits, - or _"
        );
        (format!("{} is not a valid {object_kind} name", quote_for_message(name)), help)
    })
}

/// Parses a unicast host address. Reports an error for anything else, and for loopback, reserved, IPv4-mapped
/// and IPv4 link-local addresses.
fn parse_host_address(text: &str, offset: usize, r: &mut DiagnosticCollector<'_>) -> Option<IpAddr> {
    let Ok(address) = text.parse::<IpAddr>() else {
        let (message, help) = match text.parse::<ipnet::IpNet>() {
            Ok(prefix) => {
                (format!("{prefix} is a prefix, not an address"), format!("write {}", prefix.addr()))
            }
            Err(_) => {
                let help = "write an address such as 192.0.2.1 or 2001:db8::1".to_string();
                (format!("{} is not an address", quote_for_message(text)), help)
            }
        };
        r.error(offset, message, help);
        return None;
    };
    let address_kind = match address {
        IpAddr::V6(v6) if v6.to_ipv4_mapped().is_some() => {
            let v4 = v6.to_ipv4_mapped().map(|v4| format!("write the IPv4 address: {v4}"));
            r.error(offset, format!("{address} is an IPv4 address written as IPv6"), v4);
            return None;
        }
        _ if address.is_unspecified() => "the unspecified address",
        _ if address.is_loopback() => "a loopback address",
        _ if address.is_multicast() => "a multicast address",
        // The dataplane also rejects these addresses (RFC 6890).
        IpAddr::V4(v4) if v4.is_link_local() => "a link-local IPv4 address",
        IpAddr::V4(v4) if matches!(v4.octets(), [0 | 240.., ..]) => "a reserved address",
        IpAddr::V6(v6) if v6.octets()[..12] == [0; 12] => "a reserved address",
        _ => return Some(address),
    };
    r.error(
        offset,
        format!("{address} is {address_kind} and cannot be used here"),
        "use a unicast host address".to_string(),
    );
    None
}

fn is_link_local(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local())
}
