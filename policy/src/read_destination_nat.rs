//! Parses `[[destination_nat]]` and `[[static_nat]]`, which make internal servers reachable at public
//! addresses.

use crate::fields::{each, port_range, prefix, protocol};
use crate::nets::DisjointNets;
use crate::place::quote;
use crate::read_nat::{INTERFACE, KEEP, addresses, check_answered, zone};
use crate::read_objects::{IndexByName, named};
use crate::read_rules::PolicyObjects;
use crate::reader::{Section, TableKeys, at};
use crate::report::Reporter;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::net::Ipv4Addr;
use std::sync::Arc;
use tidegate_rules::addr::proto;
use tidegate_rules::{
    AddressRef, DestinationNat, GatewayPlace, Group, NAT_ADDRESSES_MAX, NAT_TABLES_MAX, NatPool, PortRange,
    PrefixMap, PrefixNat, StaticNat, ZoneRef,
};

const DESTINATION_NAT: TableKeys = TableKeys::new(&[
    "name",
    "description",
    "from",
    "source",
    "destination",
    "protocol",
    "destination_port",
    "address",
    "port",
]);
const STATIC_NAT: TableKeys = TableKeys::new(&["name", "description", "zone", "outside", "inside"]);
/// Maximum number of entries in the `destination_port` or `protocol` list of one table.
const PORTS_MAX: usize = 64;

/// Parses `[[static_nat]]`, which gives hosts their own public addresses. Returns the IPv4 and the IPv6
/// mappings.
pub(super) fn static_nat(
    root: &Section<'_>,
    objects: &PolicyObjects<'_>,
    (pools, groups): (&[NatPool], &[Group]),
    r: &mut Reporter<'_>,
) -> (Vec<StaticNat>, Vec<PrefixNat>) {
    root.came_with(3, "static_nat", r);
    let mut statics = Statics { pools, groups, left: NAT_ADDRESSES_MAX, v4: Vec::new(), v6: Vec::new() };
    for (section, name) in named(root, ("static_nat", STATIC_NAT, NAT_TABLES_MAX), &mut IndexByName::new(), r)
    {
        section.description(r);
        let zone = objects.zone(&section, "zone", r).map(|(_, zone)| zone);
        let outside = required(&section, "outside", "the host's public address", r);
        let inside = required(&section, "inside", "the host's real address", r);
        let (Some(name), Some(zone), Some(outside), Some(inside)) = (name, zone, outside, inside) else {
            continue;
        };
        match (outside, inside) {
            ((place, IpNet::V4(outside)), (own_place, IpNet::V4(inside))) => {
                statics.add(&section, (name, zone), (place, outside), (own_place, inside), r);
            }
            ((_, IpNet::V6(outside)), (own_place, IpNet::V6(inside))) => {
                section.came_with(6, "outside", r);
                statics.add_prefix(&section, (name, zone), outside, (own_place, inside), r);
            }
            (_, (own_place, inside)) => {
                let message =
                    format!("{inside} is not in the same address family as `outside` of {}", section.label);
                r.error(
                    own_place,
                    message,
                    "use two IPv4 or two IPv6 addresses: NAT between IPv4 and IPv6 is not supported"
                        .to_string(),
                );
            }
        }
    }
    (statics.v4, statics.v6)
}

/// The static NAT entries parsed so far. `left` is the number of IPv4 addresses that can still be mapped.
struct Statics<'a> {
    pools: &'a [NatPool],
    groups: &'a [Group],
    left: usize,
    v4: Vec<StaticNat>,
    v6: Vec<PrefixNat>,
}

impl Statics<'_> {
    fn add(
        &mut self,
        section: &Section<'_>,
        (name, zone): (Arc<str>, ZoneRef),
        (place, outside): (usize, Ipv4Net),
        (own_place, inside): (usize, Ipv4Net),
        r: &mut Reporter<'_>,
    ) {
        if outside.prefix_len() != inside.prefix_len() {
            let message = format!("{inside} and {outside} have different prefix lengths");
            let help = "static NAT maps addresses one to one: use prefixes of the same length";
            return r.error(own_place, message, help.to_string());
        }
        let count = 1_usize << (32 - outside.prefix_len());
        if count > self.left {
            let message =
                format!("the [[static_nat]] entries have more than {NAT_ADDRESSES_MAX} addresses in total");
            return r.error(
                place,
                message,
                "map fewer addresses: remove entries, or choose a longer prefix".to_string(),
            );
        }
        self.left -= count;
        let overlaps = |pool: &&NatPool| pool.addresses.iter().any(|other| overlap(*other, outside));
        if let Some(pool) = self.pools.iter().find(overlaps) {
            let message = format!("{outside} overlaps NAT pool `{}`", pool.name);
            let help = "remove the address from the pool: static NAT and a pool cannot share a public \
                        address";
            return r.error(place, message, help.to_string());
        }
        let is_taken = |other: &&StaticNat| overlap(other.outside, outside) || overlap(other.inside, inside);
        if let Some(other) = self.v4.iter().find(is_taken) {
            let message =
                format!("{} and static_nat {} have overlapping addresses", section.label, quote(&other.name));
            return r.error(
                place,
                message,
                "static NAT maps addresses one to one: use each `inside` and `outside` address only once"
                    .to_string(),
            );
        }
        check_answered((place, &section.label), &[outside], self.groups, r);
        self.v4.push(StaticNat { name, zone, outside, inside, at: section.at });
    }

    /// Adds an IPv6 prefix mapping. An inside prefix may be mapped once per zone, so that hosts can have a
    /// prefix from each provider.
    fn add_prefix(
        &mut self,
        section: &Section<'_>,
        (name, zone): (Arc<str>, ZoneRef),
        outside: Ipv6Net,
        (own_place, inside): (usize, Ipv6Net),
        r: &mut Reporter<'_>,
    ) {
        let Some(map) = PrefixMap::new(inside, outside) else {
            let message = format!(
                "{inside} cannot be mapped to {outside}: the prefix lengths differ, or are longer than \
                 /64"
            );
            let help = "use two prefixes of the same length, /64 or shorter (RFC 6296)";
            return r.error(own_place, message, help.to_string());
        };
        let overlap = |a: Ipv6Net, b: Ipv6Net| a.contains(&b) || b.contains(&a);
        let is_taken = |other: &&PrefixNat| {
            let is_same_zone = other.zone == zone || other.zone == ZoneRef::Any || zone == ZoneRef::Any;
            overlap(other.map.outside(), outside)
                || overlap(other.map.outside(), inside)
                || overlap(other.map.inside(), outside)
                || is_same_zone && overlap(other.map.inside(), inside)
        };
        if overlap(inside, outside) {
            let message = format!("`inside` {inside} overlaps `outside` {outside}");
            return r.error(
                own_place,
                message,
                "use a separate prefix for the inside hosts, such as fd00:1::/48".to_string(),
            );
        }
        if let Some(other) = self.v6.iter().find(is_taken) {
            let message =
                format!("{} and static_nat {} have overlapping prefixes", section.label, quote(&other.name));
            return r.error(
                own_place,
                message,
                "use prefixes that do not overlap; an `inside` prefix can be mapped only once per zone"
                    .to_string(),
            );
        }
        self.v6.push(PrefixNat { name, zone, map });
    }
}

/// Parses `[[destination_nat]]` (port forwarding).
pub(super) fn destination_nat(
    root: &Section<'_>,
    objects: &mut PolicyObjects<'_>,
    (groups, gateway): (&[Group], Option<GatewayPlace>),
    r: &mut Reporter<'_>,
) -> Vec<DestinationNat> {
    root.came_with(3, "destination_nat", r);
    let sections =
        named(root, ("destination_nat", DESTINATION_NAT, NAT_TABLES_MAX), &mut IndexByName::new(), r);
    let mut found: Vec<(DestinationNat, DisjointNets<()>)> = Vec::new();
    for (section, name) in sections {
        section.description(r);
        section.came_with(6, "source", r);
        let from = zone(&section, "from", objects, r);
        let source = addresses(&section, "source", objects, r);
        let (destination, of_interfaces) = destinations(&section, r);
        let (protocols, ports, port) = ports(&section, r);
        let address = server(&section, r);
        let (Some(name), Some(from), Some(source), Some(address)) = (name, from, source, address) else {
            continue;
        };
        if address.is_none() && port.is_some() {
            let message = format!(
                "{} cannot have `port`, because `address = \"keep\"` turns off NAT for both the address and the port",
                section.label
            );
            r.error(
                section.at,
                message,
                "remove `port`, or set `address` to the server's address".to_string(),
            );
        }
        let nat = DestinationNat {
            name,
            from,
            source,
            destination,
            of_interfaces,
            protocols,
            ports,
            address,
            port,
            at: section.at,
        };
        // Only host addresses need ARP replies. A shorter prefix redirects traffic that is already routed
        // through the firewall.
        let hosts: Vec<_> =
            nat.destination.iter().copied().filter(|prefix| prefix.prefix_len() == 32).collect();
        if nat.address.is_some() {
            check_answered((section.at, &section.label), &hosts, groups, r);
            check_gateway(&section, &nat, (groups, gateway), r);
        }
        if let Some((earlier, _)) = found.iter().find(|(earlier, named)| covers(earlier, named, &nat)) {
            let message = format!(
                "{} never matches: destination_nat {} comes earlier and already matches the same traffic",
                section.label,
                quote(&earlier.name)
            );
            r.warn(
                section.at,
                message,
                "move this entry above the earlier one, or remove this entry".to_string(),
            );
        }
        let named = DisjointNets::of(nat.destination.iter().copied());
        found.push((nat, named));
    }
    found.into_iter().map(|(nat, _)| nat).collect()
}

/// Parses `destination`, the addresses that clients connect to. The flag is true if the node's interface
/// addresses are included.
fn destinations(section: &Section<'_>, r: &mut Reporter<'_>) -> (Vec<Ipv4Net>, bool) {
    section.require("destination", "add destination = \"192.0.2.1\", the address that clients connect to", r);
    let texts = section.strings("destination", r).unwrap_or_default();
    let (own, texts): (Vec<_>, Vec<_>) = texts.into_iter().partition(|(_, text)| *text == INTERFACE);
    let named = texts.into_iter().filter_map(|(place, text)| match text {
        "any" => Some(Ipv4Net::default()),
        text => only_v4(prefix(text, place, r)?, place, r),
    });
    (named.collect(), !own.is_empty())
}

/// Parses the server address. Returns `Some(None)` for `"keep"`, which leaves the destination unchanged, and
/// `None` on error.
fn server(section: &Section<'_>, r: &mut Reporter<'_>) -> Option<Option<Ipv4Addr>> {
    let said = section.get("address").and_then(|value| value.get_ref().as_str());
    if said == Some(KEEP) {
        section.came_with(6, "address", r);
        return Some(None);
    }
    let (place, server) = required(section, "address", "the address of the server", r)?;
    let server = only_v4(server, place, r)?;
    if server.prefix_len() != 32 {
        let message = format!("`address` in {} is {server}, not a single address", section.label);
        r.error(
            place,
            message,
            "write the address of one server, or use [[static_nat]] to map a prefix one to one".to_string(),
        );
        return None;
    }
    Some(Some(server.addr()))
}

/// Returns the protocols, the public port ranges, and the first server port to translate to. An empty list
/// matches every protocol or port.
fn ports(section: &Section<'_>, r: &mut Reporter<'_>) -> (Vec<u8>, Vec<PortRange>, Option<u16>) {
    let mut list = |key: &str| {
        let Some(value) = section.get(key) else { return &[][..] };
        let all = each(value);
        if value.get_ref().as_array().is_some() {
            section.came_with(6, key, r);
        }
        if all.is_empty() || all.len() > PORTS_MAX {
            let message = format!(
                "`{key}` in {} has {} entries, but must have 1 to {PORTS_MAX}",
                section.label,
                all.len()
            );
            r.error(
                at(value),
                message,
                "omit the key to match everything, or merge adjacent ports into ranges".to_string(),
            );
            return &[];
        }
        all
    };
    let (protocols, named) = (list("protocol"), list("destination_port"));
    let protocols: Vec<u8> =
        protocols.iter().filter_map(|value| protocol(value, 1, &section.label, r)).collect();
    let ports: Vec<PortRange> =
        named.iter().filter_map(|value| port_range(value, "destination_port", &section.label, r)).collect();
    let has_ports = |protocol: &u8| matches!(*protocol, proto::TCP | proto::UDP);
    if let Some(value) = named.first().filter(|_| protocols.is_empty() || !protocols.iter().all(has_ports)) {
        let message = format!("`destination_port` in {} requires `protocol` to be TCP or UDP", section.label);
        r.error(at(value), message, "add protocol = \"tcp\" or \"udp\"".to_string());
    }
    let port = section.integer("port", 1..=65_535, r).and_then(|port| u16::try_from(port).ok());
    let Some(value) = section.get("port") else { return (protocols, ports, None) };
    match (named.is_empty(), ports.as_slice(), port) {
        (true, ..) => {
            let message = format!("{} has `port`, but no `destination_port`", section.label);
            r.error(
                at(value),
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
                section.label
            );
            r.error(
                at(value),
                message,
                "choose a lower `port`, or remove `port` to leave the destination ports unchanged"
                    .to_string(),
            );
        }
        (_, [_, _, ..], _) => {
            let message = format!(
                "{} translates several `destination_port` entries to one new port (`port`). Only one entry \
                 is allowed when `port` is set",
                section.label
            );
            r.error(
                at(value),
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
fn check_gateway(
    section: &Section<'_>,
    nat: &DestinationNat,
    (groups, gateway): (&[Group], Option<GatewayPlace>),
    r: &mut Reporter<'_>,
) {
    let Some(gateway) = gateway else { return };
    let is_its_address = |address: Ipv4Addr| {
        let own = groups.iter().filter(|group| group.id == gateway.group).flat_map(|group| &group.addresses);
        own.into_iter().any(|(_, its)| *its == address)
    };
    let is_named = |port: &u16| nat.ports.is_empty() || nat.ports.iter().any(|ports| ports.contains(*port));
    let names_it =
        nat.destination.iter().any(|prefix| prefix.prefix_len() == 32 && is_its_address(prefix.addr()));
    if !names_it || !(nat.protocols.is_empty() || nat.protocols.contains(&proto::UDP)) {
        return;
    }
    for port in gateway.ports().filter(is_named) {
        let message = format!(
            "{} does not forward UDP port {port} to the server, because the VPN gateway listens on that \
             port",
            section.label
        );
        r.warn(
            section.at,
            message,
            "if the server needs this UDP port, change `port` in [gateway] or [wireguard], whichever uses \
             it. All other traffic that matches this entry is still forwarded"
                .to_string(),
        );
    }
}

/// Returns true if `earlier` matches every flow that `later` matches. `named` holds the destination prefixes
/// of `earlier`. The test is conservative: for example, the source lists must be equal unless that of
/// `earlier` contains `any`.
fn covers(earlier: &DestinationNat, named: &DisjointNets<()>, later: &DestinationNat) -> bool {
    let has_ports = |wanted: &PortRange| {
        earlier.ports.iter().any(|ports| ports.first <= wanted.first && wanted.last <= ports.last)
    };
    let has_all_ports = || !later.ports.is_empty() && later.ports.iter().all(has_ports);
    let has_protocol = |wanted: &u8| earlier.protocols.contains(wanted);
    let has_all_protocols = || !later.protocols.is_empty() && later.protocols.iter().all(has_protocol);
    (earlier.ports.is_empty() || has_all_ports())
        && (earlier.protocols.is_empty() || has_all_protocols())
        && (earlier.from == ZoneRef::Any || earlier.from == later.from)
        && (earlier.source.contains(&AddressRef::Any) || earlier.source == later.source)
        && (earlier.of_interfaces || !later.of_interfaces)
        && later.destination.iter().all(|prefix| named.hold(*prefix))
}

/// Parses a required address or prefix, and returns it with its byte offset.
fn required(section: &Section<'_>, key: &str, what: &str, r: &mut Reporter<'_>) -> Option<(usize, IpNet)> {
    section.require(key, &format!("add {key} = \"...\", {what}"), r)?;
    let (place, text) = section.string(key, r)?;
    prefix(text, place, r).map(|prefix| (place, prefix))
}

fn only_v4(prefix: IpNet, place: usize, r: &mut Reporter<'_>) -> Option<Ipv4Net> {
    match prefix {
        IpNet::V4(prefix) => Some(prefix),
        IpNet::V6(prefix) => {
            let message = format!("{prefix} is not IPv4: [[destination_nat]] supports only IPv4");
            let help = "for an IPv6 server, assign a public address to the server or map one with \
                        [[static_nat]]; then permit the traffic in a rule";
            r.error(place, message, help.to_string());
            None
        }
    }
}

fn overlap(a: Ipv4Net, b: Ipv4Net) -> bool {
    a.contains(&b) || b.contains(&a)
}
