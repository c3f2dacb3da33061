//! Parses `[[destination_nat]]` and `[[static_nat]]`, which make internal servers reachable at public
//! addresses.

use crate::fields::{parse_port_range, parse_prefix, parse_protocol, port_or_protocol_list};
use crate::location::quote_for_message;
use crate::parse::keys::{DESTINATION_NAT_KEYS, STATIC_NAT_KEYS};
use crate::parse::nat::{
    KEYWORD_INTERFACE, KEYWORD_KEEP, parse_addresses_or_any, parse_zone_or_any,
    warn_non_virtual_public_addresses,
};
use crate::parse::objects::{IndexByName, open_named_tables};
use crate::parse::rules::PolicyObjects;
use crate::prefix_index::DisjointPrefixMap;
use crate::reader::{TomlSection, start_offset};
use crate::report::DiagnosticCollector;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::net::Ipv4Addr;
use std::sync::Arc;
use tidegate_rules::addr::proto;
use tidegate_rules::{
    AddressRef, DestinationNat, GatewayListenConfig, NAT_POOL_ADDRESSES_MAX, NAT_RULES_PER_KIND_MAX, NatPool,
    NatPrefixMapping, PortRange, PrefixNat, RedundancyGroup, StaticNat, ZoneRef,
};

/// Parses `[[static_nat]]`, which gives hosts their own public addresses. Returns the IPv4 and the IPv6
/// mappings.
pub(crate) fn parse_static_nat(
    root: &TomlSection<'_>,
    objects: &PolicyObjects<'_>,
    pools: &[NatPool],
    redundancy_groups: &[RedundancyGroup],
    r: &mut DiagnosticCollector<'_>,
) -> (Vec<StaticNat>, Vec<PrefixNat>) {
    let mut builder = StaticNatBuilder {
        pools,
        redundancy_groups,
        remaining_v4_address_budget: NAT_POOL_ADDRESSES_MAX,
        v4_mappings: Vec::new(),
        v6_mappings: Vec::new(),
    };
    for (section, name) in open_named_tables(
        root,
        "static_nat",
        STATIC_NAT_KEYS,
        NAT_RULES_PER_KIND_MAX,
        &mut IndexByName::new(),
        r,
    ) {
        section.description(r);
        let zone = objects.parse_zone(&section, "zone", r).map(|(_, zone)| zone);
        let outside = parse_required_prefix(&section, "outside", "the host's public address", r);
        let inside = parse_required_prefix(&section, "inside", "the host's real address", r);
        let (Some(name), Some(zone), Some(outside), Some(inside)) = (name, zone, outside, inside) else {
            continue;
        };
        match (outside, inside) {
            ((outside_text_offset, IpNet::V4(outside)), (inside_text_offset, IpNet::V4(inside))) => {
                let entry: StaticNatEntry<Ipv4Net> =
                    StaticNatEntry { name, zone, outside, outside_text_offset, inside, inside_text_offset };
                builder.add_v4(&section, entry, r);
            }
            ((outside_text_offset, IpNet::V6(outside)), (inside_text_offset, IpNet::V6(inside))) => {
                let entry: StaticNatEntry<Ipv6Net> =
                    StaticNatEntry { name, zone, outside, outside_text_offset, inside, inside_text_offset };
                builder.add_v6(&section, entry, r);
            }
            (_, (inside_offset, inside)) => {
                let message = format!(
                    "{inside} is not in the same address family as `outside` of {}",
                    section.diagnostic_label
                );
                r.error(
                    inside_offset,
                    message,
                    "use two IPv4 or two IPv6 addresses; IPv6 clients reach IPv4 servers through [[nat64]]"
                        .to_string(),
                );
            }
        }
    }
    (builder.v4_mappings, builder.v6_mappings)
}

/// A `[[static_nat]]` table whose prefixes are both of the type `Net`, before the checks for conflicts. The
/// offsets are the byte offsets of the two values, for diagnostics.
struct StaticNatEntry<Net> {
    name: Arc<str>,
    zone: ZoneRef,
    outside: Net,
    outside_text_offset: usize,
    inside: Net,
    inside_text_offset: usize,
}

/// The static NAT entries accepted so far. `remaining_v4_address_budget` is the number of IPv4 addresses that can still be
/// mapped.
struct StaticNatBuilder<'a> {
    pools: &'a [NatPool],
    redundancy_groups: &'a [RedundancyGroup],
    remaining_v4_address_budget: usize,
    v4_mappings: Vec<StaticNat>,
    v6_mappings: Vec<PrefixNat>,
}

impl StaticNatBuilder<'_> {
    fn add_v4(
        &mut self,
        section: &TomlSection<'_>,
        entry: StaticNatEntry<Ipv4Net>,
        r: &mut DiagnosticCollector<'_>,
    ) {
        let StaticNatEntry {
            name,
            zone,
            outside: public_prefix,
            outside_text_offset,
            inside: internal_prefix,
            inside_text_offset,
        } = entry;
        if public_prefix.prefix_len() != internal_prefix.prefix_len() {
            let message = format!("{internal_prefix} and {public_prefix} have different prefix lengths");
            let help = "static NAT maps addresses one to one: use prefixes of the same length";
            return r.error(inside_text_offset, message, help.to_string());
        }
        let count = 1_usize << (32 - public_prefix.prefix_len());
        if count > self.remaining_v4_address_budget {
            let message = format!(
                "the [[static_nat]] entries have more than {NAT_POOL_ADDRESSES_MAX} addresses in total"
            );
            return r.error(
                outside_text_offset,
                message,
                "map fewer addresses: remove entries, or choose a longer prefix".to_string(),
            );
        }
        self.remaining_v4_address_budget -= count;
        let overlaps =
            |pool: &&NatPool| pool.addresses.iter().any(|other| prefixes_overlap(*other, public_prefix));
        if let Some(pool) = self.pools.iter().find(overlaps) {
            let message = format!("{public_prefix} overlaps NAT pool `{}`", pool.name);
            let help = "remove the address from the pool: static NAT and a pool cannot share a public \
                        address";
            return r.error(outside_text_offset, message, help.to_string());
        }
        let conflicts = |other: &&StaticNat| {
            prefixes_overlap(other.public_prefix, public_prefix)
                || prefixes_overlap(other.internal_prefix, internal_prefix)
        };
        if let Some(other) = self.v4_mappings.iter().find(conflicts) {
            let message = format!(
                "{} and static_nat {} have overlapping addresses",
                section.diagnostic_label,
                quote_for_message(&other.name)
            );
            return r.error(
                outside_text_offset,
                message,
                "static NAT maps addresses one to one: use each `inside` and `outside` address only once"
                    .to_string(),
            );
        }
        warn_non_virtual_public_addresses(
            outside_text_offset,
            &section.diagnostic_label,
            &[public_prefix],
            self.redundancy_groups,
            r,
        );
        self.v4_mappings.push(StaticNat {
            name,
            zone,
            public_prefix,
            internal_prefix,
            text_offset: section.header_offset,
        });
    }

    /// Adds an IPv6 prefix mapping. An inside prefix may be mapped once per zone, so that hosts can have a
    /// prefix from each provider.
    fn add_v6(
        &mut self,
        section: &TomlSection<'_>,
        entry: StaticNatEntry<Ipv6Net>,
        r: &mut DiagnosticCollector<'_>,
    ) {
        let StaticNatEntry { name, zone, outside, inside, inside_text_offset, .. } = entry;
        let Some(prefix_map) = NatPrefixMapping::new(inside, outside) else {
            let message = format!(
                "{inside} cannot be mapped to {outside}: the prefix lengths differ, or are longer than \
                 /64"
            );
            let help = "use two prefixes of the same length, /64 or shorter (RFC 6296)";
            return r.error(inside_text_offset, message, help.to_string());
        };
        let prefixes_overlap = |a: Ipv6Net, b: Ipv6Net| a.contains(&b) || b.contains(&a);
        let conflicts = |other: &&PrefixNat| {
            let is_same_zone = other.zone == zone || other.zone == ZoneRef::Any || zone == ZoneRef::Any;
            prefixes_overlap(other.prefix_map.public_prefix(), outside)
                || prefixes_overlap(other.prefix_map.public_prefix(), inside)
                || prefixes_overlap(other.prefix_map.private_prefix(), outside)
                || is_same_zone && prefixes_overlap(other.prefix_map.private_prefix(), inside)
        };
        if prefixes_overlap(inside, outside) {
            let message = format!("`inside` {inside} overlaps `outside` {outside}");
            return r.error(
                inside_text_offset,
                message,
                "use a separate prefix for the inside hosts, such as fd00:1::/48".to_string(),
            );
        }
        if let Some(other) = self.v6_mappings.iter().find(conflicts) {
            let message = format!(
                "{} and static_nat {} have overlapping prefixes",
                section.diagnostic_label,
                quote_for_message(&other.name)
            );
            return r.error(
                inside_text_offset,
                message,
                "use prefixes that do not overlap; an `inside` prefix can be mapped only once per zone"
                    .to_string(),
            );
        }
        self.v6_mappings.push(PrefixNat { name, zone, prefix_map });
    }
}

/// Parses `[[destination_nat]]` (port forwarding).
pub(crate) fn parse_destination_nat(
    root: &TomlSection<'_>,
    objects: &mut PolicyObjects<'_>,
    groups: &[RedundancyGroup],
    gateway: Option<GatewayListenConfig>,
    r: &mut DiagnosticCollector<'_>,
) -> Vec<DestinationNat> {
    let sections = open_named_tables(
        root,
        "destination_nat",
        DESTINATION_NAT_KEYS,
        NAT_RULES_PER_KIND_MAX,
        &mut IndexByName::new(),
        r,
    );
    let mut found: Vec<(DestinationNat, DisjointPrefixMap<()>)> = Vec::new();
    for (section, name) in sections {
        section.description(r);
        let from = parse_zone_or_any(&section, "from", objects, r);
        let source = parse_addresses_or_any(&section, "source", objects, r);
        let (destination_addresses, matches_interface_addresses) = parse_destinations(&section, r);
        let (protocols, destination_ports, translated_port) = parse_protocols_and_port_mapping(&section, r);
        let address = parse_server_address(&section, r);
        let (Some(name), Some(from), Some(source_addresses), Some(address)) = (name, from, source, address)
        else {
            continue;
        };
        if address.is_none() && translated_port.is_some() {
            let message = format!(
                "{} cannot have `port`, because `address = \"keep\"` turns off NAT for both the address and the port",
                section.diagnostic_label
            );
            r.error(
                section.header_offset,
                message,
                "remove `port`, or set `address` to the server's address".to_string(),
            );
        }
        let nat = DestinationNat {
            name,
            from,
            source_addresses,
            destination_addresses,
            matches_interface_addresses,
            protocols,
            destination_ports,
            address,
            translated_port,
            text_offset: section.header_offset,
        };
        // Only host addresses need ARP replies. A shorter prefix redirects traffic that is already routed
        // through the firewall, and tunnels do not use ARP.
        let is_from_tunnel = section.get("from").and_then(|it| it.get_ref().as_str()) == Some("tunnel");
        let hosts: Vec<_> = nat
            .destination_addresses
            .iter()
            .copied()
            .filter(|prefix| prefix.prefix_len() == 32 && !is_from_tunnel)
            .collect();
        if nat.address.is_some() {
            warn_non_virtual_public_addresses(
                section.header_offset,
                &section.diagnostic_label,
                &hosts,
                groups,
                r,
            );
            check_gateway_port_conflict(&section, &nat, groups, gateway, r);
        }
        if let Some((earlier, _)) = found
            .iter()
            .find(|(earlier, destination_prefixes)| shadows_later_entry(earlier, destination_prefixes, &nat))
        {
            let message = format!(
                "{} never matches: destination_nat {} comes earlier and already matches the same traffic",
                section.diagnostic_label,
                quote_for_message(&earlier.name)
            );
            r.warn(
                section.header_offset,
                message,
                "move this entry above the earlier one, or remove this entry".to_string(),
            );
        }
        let destination_prefixes =
            DisjointPrefixMap::from_prefixes(nat.destination_addresses.iter().copied());
        found.push((nat, destination_prefixes));
    }
    found.into_iter().map(|(nat, _)| nat).collect()
}

/// Parses `destination`, the addresses that clients connect to. The flag is true if the node's interface
/// addresses are included.
fn parse_destinations(section: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> (Vec<Ipv4Net>, bool) {
    section.require("destination", "add destination = \"192.0.2.1\", the address that clients connect to", r);
    let texts = section.strings("destination", r).unwrap_or_default();
    let (interface_keywords, texts): (Vec<_>, Vec<_>) =
        texts.into_iter().partition(|(_, text)| *text == KEYWORD_INTERFACE);
    let prefixes = texts.into_iter().filter_map(|(offset, text)| match text {
        "any" => Some(Ipv4Net::default()),
        text => require_v4(parse_prefix(text, offset, r)?, offset, r),
    });
    (prefixes.collect(), !interface_keywords.is_empty())
}

/// Parses the server address. Returns `Some(None)` for `"keep"`, which leaves the destination unchanged, and
/// `None` on error.
fn parse_server_address(
    section: &TomlSection<'_>,
    r: &mut DiagnosticCollector<'_>,
) -> Option<Option<Ipv4Addr>> {
    let keyword = section.get("address").and_then(|value| value.get_ref().as_str());
    if keyword == Some(KEYWORD_KEEP) {
        return Some(None);
    }
    let (offset, server) = parse_required_prefix(section, "address", "the address of the server", r)?;
    let server = require_v4(server, offset, r)?;
    if server.prefix_len() != 32 {
        let message = format!("`address` in {} is {server}, not a single address", section.diagnostic_label);
        r.error(
            offset,
            message,
            "write the address of one server, or use [[static_nat]] to map a prefix one to one".to_string(),
        );
        return None;
    }
    Some(Some(server.addr()))
}

/// Returns the protocols, the public port ranges, and the first server port to translate to. An empty list
/// matches every protocol or port.
fn parse_protocols_and_port_mapping(
    section: &TomlSection<'_>,
    r: &mut DiagnosticCollector<'_>,
) -> (Vec<u8>, Vec<PortRange>, Option<u16>) {
    let mut list = |key| port_or_protocol_list(section, key, r);
    let (protocols, port_values) = (list("protocol"), list("destination_port"));
    let protocols: Vec<u8> =
        protocols.iter().filter_map(|value| parse_protocol(value, 1, &section.diagnostic_label, r)).collect();
    let ports: Vec<PortRange> = port_values
        .iter()
        .filter_map(|value| parse_port_range(value, "destination_port", &section.diagnostic_label, r))
        .collect();
    let has_ports = |protocol: &u8| matches!(*protocol, proto::TCP | proto::UDP);
    if let Some(value) =
        port_values.first().filter(|_| protocols.is_empty() || !protocols.iter().all(has_ports))
    {
        let message = format!(
            "`destination_port` in {} requires `protocol` to be TCP or UDP",
            section.diagnostic_label
        );
        r.error(start_offset(value), message, "add protocol = \"tcp\" or \"udp\"".to_string());
    }
    let port = section.integer("port", r).and_then(|port| u16::try_from(port).ok());
    let Some(value) = section.get("port") else { return (protocols, ports, None) };
    match (port_values.is_empty(), ports.as_slice(), port) {
        (true, ..) => {
            let message = format!("{} has `port`, but no `destination_port`", section.diagnostic_label);
            r.error(
                start_offset(value),
                message,
                "add destination_port = 8443 (for example) as the public port. `port` is the server's port"
                    .to_string(),
            );
        }
        (_, [ports], Some(port)) if port.checked_add(ports.last - ports.first).is_none() => {
            let count = u32::from(ports.last - ports.first) + 1;
            let message = format!(
                "{} maps {count} ports to a range that starts at port {port}, so the range would end \
                 above port 65535",
                section.diagnostic_label
            );
            r.error(
                start_offset(value),
                message,
                "choose a lower `port`, or remove `port` to leave the destination ports unchanged"
                    .to_string(),
            );
        }
        (_, [_, _, ..], _) => {
            let message = format!(
                "{} translates several `destination_port` entries to one new port (`port`). Only one entry \
                 is allowed when `port` is set",
                section.diagnostic_label
            );
            r.error(
                start_offset(value),
                message,
                "write a separate [[destination_nat]] for each port or port range".to_string(),
            );
        }
        _ => {}
    }
    (protocols, ports, port)
}

/// Warns if the entry matches a UDP port on which the VPN gateway listens, at a virtual address of the
/// gateway's redundancy group. Only /32 destinations are checked.
fn check_gateway_port_conflict(
    section: &TomlSection<'_>,
    nat: &DestinationNat,
    groups: &[RedundancyGroup],
    gateway: Option<GatewayListenConfig>,
    r: &mut DiagnosticCollector<'_>,
) {
    let Some(gateway) = gateway else { return };
    let is_gateway_address = |address: Ipv4Addr| {
        let virtual_addresses = groups
            .iter()
            .filter(|group| group.id == gateway.group)
            .flat_map(|group| &group.virtual_addresses);
        virtual_addresses.into_iter().any(|(_, virtual_address)| *virtual_address == address)
    };
    let matches_port = |port: &u16| {
        nat.destination_ports.is_empty() || nat.destination_ports.iter().any(|ports| ports.contains(*port))
    };
    let matches_gateway_address = nat
        .destination_addresses
        .iter()
        .any(|prefix| prefix.prefix_len() == 32 && is_gateway_address(prefix.addr()));
    if !matches_gateway_address || !(nat.protocols.is_empty() || nat.protocols.contains(&proto::UDP)) {
        return;
    }
    for port in gateway.udp_ports().filter(matches_port) {
        let message = format!(
            "{} does not forward UDP port {port} to the server, because the VPN gateway listens on that \
             port",
            section.diagnostic_label
        );
        r.warn(
            section.header_offset,
            message,
            "if the server needs this UDP port, change `port` in [gateway] or [wireguard], whichever uses \
             it. All other traffic that matches this entry is still forwarded"
                .to_string(),
        );
    }
}

/// Returns true if `earlier` matches every flow that `later` matches. `destination_prefixes` holds the destination prefixes
/// of `earlier`. The test is conservative: for example, the source lists must be equal unless that of
/// `earlier` contains `any`.
fn shadows_later_entry(
    earlier: &DestinationNat,
    destination_prefixes: &DisjointPrefixMap<()>,
    later: &DestinationNat,
) -> bool {
    let has_ports = |needed: &PortRange| {
        earlier.destination_ports.iter().any(|ports| ports.first <= needed.first && needed.last <= ports.last)
    };
    let has_all_ports =
        || !later.destination_ports.is_empty() && later.destination_ports.iter().all(has_ports);
    let has_protocol = |needed: &u8| earlier.protocols.contains(needed);
    let has_all_protocols = || !later.protocols.is_empty() && later.protocols.iter().all(has_protocol);
    (earlier.destination_ports.is_empty() || has_all_ports())
        && (earlier.protocols.is_empty() || has_all_protocols())
        && (earlier.from == ZoneRef::Any || earlier.from == later.from)
        && (earlier.source_addresses.contains(&AddressRef::Any)
            || earlier.source_addresses == later.source_addresses)
        && (earlier.matches_interface_addresses || !later.matches_interface_addresses)
        && later.destination_addresses.iter().all(|prefix| destination_prefixes.covers(*prefix))
}

/// Parses a required address or prefix, and returns it with its byte offset.
fn parse_required_prefix(
    section: &TomlSection<'_>,
    key: &str,
    description: &str,
    r: &mut DiagnosticCollector<'_>,
) -> Option<(usize, IpNet)> {
    section.require(key, &format!("add {key} = \"...\", {description}"), r)?;
    let (offset, text) = section.string_with_offset(key, r)?;
    parse_prefix(text, offset, r).map(|prefix| (offset, prefix))
}

fn require_v4(prefix: IpNet, offset: usize, r: &mut DiagnosticCollector<'_>) -> Option<Ipv4Net> {
    match prefix {
        IpNet::V4(prefix) => Some(prefix),
        IpNet::V6(prefix) => {
            let message = format!("{prefix} is not IPv4: [[destination_nat]] supports only IPv4");
            let help = "for an IPv6 server, assign a public address to the server or map one with \
                        [[static_nat]]; then permit the traffic in a rule";
            r.error(offset, message, help.to_string());
            None
        }
    }
}

fn prefixes_overlap(a: Ipv4Net, b: Ipv4Net) -> bool {
    a.contains(&b) || b.contains(&a)
}
