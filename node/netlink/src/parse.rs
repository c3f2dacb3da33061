//! Parses netlink messages into plain values. Incomplete or irrelevant messages yield `None`.

use super::kernel::{KernelBondMember, KernelLink, LinkAddress};
use super::kernel_route::{KernelNextHop, KernelRoute, RouteKind, RouteOrigin, UPLINK_PROTOCOL};
use super::neighbours::Neighbour;
use ipnet::{IpNet, Ipv6Net};
use rtnetlink::packet_core::Nla;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::address::{AddressAttribute, AddressFlags, AddressMessage, AddressScope};
use rtnetlink::packet_route::link::{
    BondPortState, InfoBondPort, InfoKind, InfoPortData, InfoPortKind, LinkAttribute, LinkFlags, LinkInfo,
    LinkLayerType, LinkMessage, MiiStatus,
};
use rtnetlink::packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteMetric, RouteNextHop,
    RouteNextHopFlags, RouteProtocol, RouteType, RouteVia,
};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use tidegate_dataplane::addr::Mac;

pub(super) fn parse_link(message: &LinkMessage) -> KernelLink {
    let mut link = KernelLink {
        ifindex: message.header.index,
        name: String::new(),
        mac: None,
        mtu: 0,
        admin_up: message.header.flags.contains(LinkFlags::Up),
        oper_up: message.header.flags.contains(LinkFlags::Up | LinkFlags::LowerUp),
        is_vlan: false,
        in_vrf: false,
    };
    for attribute in &message.attributes {
        match attribute {
            LinkAttribute::IfName(name) => link.name.clone_from(name),
            LinkAttribute::Mtu(mtu) => link.mtu = *mtu,
            LinkAttribute::Address(bytes) if message.header.link_layer_type == LinkLayerType::Ether => {
                link.mac = <[u8; 6]>::try_from(bytes.as_slice()).ok().map(Mac);
            }
            LinkAttribute::LinkInfo(infos) => {
                link.is_vlan = infos.contains(&LinkInfo::Kind(InfoKind::Vlan));
                link.in_vrf = infos.iter().any(|i| matches!(i, LinkInfo::PortKind(InfoPortKind::Vrf)));
            }
            _ => {}
        }
    }
    link
}

/// Returns `None` unless the link is a member of a bond.
pub(super) fn parse_bond_member(message: &LinkMessage) -> Option<KernelBondMember> {
    let bond_ifindex: u32 = message.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::Controller(ifindex) => Some(*ifindex),
        _ => None,
    })?;
    let infos: &Vec<LinkInfo> = message.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::LinkInfo(infos) => Some(infos),
        _ => None,
    })?;
    let state: &Vec<InfoBondPort> = infos.iter().find_map(|info| match info {
        LinkInfo::PortData(InfoPortData::BondPort(state)) => Some(state),
        _ => None,
    })?;
    Some(KernelBondMember {
        link: parse_link(message),
        bond_ifindex,
        is_active: state.contains(&InfoBondPort::BondPortState(BondPortState::Active)),
        is_mii_up: state.contains(&InfoBondPort::MiiStatus(MiiStatus::Up)),
    })
}

pub(super) fn parse_address(message: &AddressMessage) -> Option<LinkAddress> {
    let mut local = None;
    let mut peer = None;
    let mut flags = AddressFlags::from_bits_retain(u32::from(message.header.flags.bits()));
    for attribute in &message.attributes {
        match attribute {
            AddressAttribute::Local(ip) => local = Some(*ip),
            AddressAttribute::Address(ip) => peer = Some(*ip),
            AddressAttribute::Flags(f) => flags |= *f,
            _ => {}
        }
    }
    // On a point-to-point link, `Address` is the peer's address.
    let ip = local.or(peer)?;
    Some(LinkAddress {
        ifindex: message.header.index,
        address_with_prefix_len: IpNet::new(ip, message.header.prefix_len).ok()?,
        is_usable_as_source: !flags.intersects(AddressFlags::Tentative | AddressFlags::Dadfailed)
            || flags.contains(AddressFlags::Optimistic),
        is_secondary_or_deprecated: flags.intersects(AddressFlags::Secondary | AddressFlags::Deprecated),
        has_global_scope: message.header.scope == AddressScope::Universe,
    })
}

pub(super) fn route_table_id(message: &RouteMessage) -> u32 {
    let table_attribute = message.attributes.iter().find_map(|a| match a {
        RouteAttribute::Table(t) => Some(*t),
        _ => None,
    });
    table_attribute.unwrap_or(u32::from(message.header.table))
}

/// Parses a route. Returns `None` if it is a cached (cloned) or multicast route, or is neither IPv4 nor IPv6.
pub(super) fn parse_route(message: &RouteMessage) -> Option<KernelRoute> {
    let (header, table) = (&message.header, route_table_id(message));
    if header.flags.contains(RouteFlags::Cloned) {
        return None;
    }
    let mut route = KernelRoute {
        table,
        prefix: default_prefix(header)?,
        source_prefix: None,
        metric: 0,
        kind: route_kind(header)?,
        next_hops: Vec::new(),
        nexthop_id: None,
        mtu: None,
        preferred_source: None,
        origin: match header.protocol {
            RouteProtocol::Kernel => RouteOrigin::Connected,
            RouteProtocol::Other(UPLINK_PROTOCOL) => RouteOrigin::Uplink,
            _ => RouteOrigin::Other,
        },
    };
    let mut single_hop = RouteNextHop::default();
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Destination(a) => {
                route.prefix = IpNet::new(parse_ip(a)?, header.destination_prefix_length).ok()?;
            }
            RouteAttribute::Source(RouteAddress::Inet6(source)) => {
                route.source_prefix = Ipv6Net::new(*source, header.source_prefix_length).ok();
            }
            RouteAttribute::PrefSource(source) => route.preferred_source = parse_ip(source),
            RouteAttribute::Priority(p) => route.metric = *p,
            RouteAttribute::Oif(index) => single_hop.interface_index = *index,
            RouteAttribute::MultiPath(hops) => route.next_hops = hops.iter().map(parse_next_hop).collect(),
            RouteAttribute::Metrics(metrics) => {
                route.mtu = metrics.iter().find_map(|m| match m {
                    RouteMetric::Mtu(mtu) => Some(*mtu),
                    _ => None,
                });
            }
            RouteAttribute::Gateway(_) | RouteAttribute::Via(_) | RouteAttribute::EncapType(_) => {
                single_hop.attributes.push(attribute.clone());
            }
            RouteAttribute::Other(other) if other.kind() == RTA_NH_ID => route.nexthop_id = parse_u32(other),
            _ => {}
        }
    }
    if route.kind == RouteKind::Unicast && route.next_hops.is_empty() && single_hop.interface_index != 0 {
        single_hop.flags = RouteNextHopFlags::from_bits_retain(header.flags.bits() as u8);
        route.next_hops.push(parse_next_hop(&single_hop));
    }
    Some(route)
}

/// The route attribute that holds the id of a nexthop object.
const RTA_NH_ID: u16 = 30;

fn parse_u32(attribute: &impl Nla) -> Option<u32> {
    let mut bytes = [0; 4];
    (attribute.value_len() == bytes.len()).then(|| attribute.emit_value(&mut bytes))?;
    Some(u32::from_ne_bytes(bytes))
}

/// Returns the route's type, or `None` if it does not affect unicast forwarding.
fn route_kind(header: &RouteHeader) -> Option<RouteKind> {
    if header.tos != 0 {
        return Some(RouteKind::Unsupported("the route matches on TOS"));
    }
    Some(match header.kind {
        RouteType::Unicast => RouteKind::Unicast,
        RouteType::Local | RouteType::Broadcast | RouteType::Anycast => RouteKind::Local,
        RouteType::BlackHole => RouteKind::Blackhole,
        RouteType::Unreachable => RouteKind::Unreachable,
        RouteType::Prohibit => RouteKind::Prohibit,
        RouteType::Throw => RouteKind::Throw,
        RouteType::Multicast => return None,
        _ => RouteKind::Unsupported("the route type is unknown"),
    })
}

/// Returns the family's default prefix, which a route without a destination attribute implies.
fn default_prefix(header: &RouteHeader) -> Option<IpNet> {
    let ip: IpAddr = match header.address_family {
        AddressFamily::Inet => Ipv4Addr::UNSPECIFIED.into(),
        AddressFamily::Inet6 => Ipv6Addr::UNSPECIFIED.into(),
        _ => return None,
    };
    IpNet::new(ip, header.destination_prefix_length).ok()
}

fn parse_next_hop(message: &RouteNextHop) -> KernelNextHop {
    let gateway = message.attributes.iter().find_map(|a| match a {
        RouteAttribute::Gateway(gateway) => parse_ip(gateway),
        RouteAttribute::Via(RouteVia::Inet(v4)) => Some(IpAddr::V4(*v4)),
        RouteAttribute::Via(RouteVia::Inet6(v6)) => Some(IpAddr::V6(*v6)),
        _ => None,
    });
    KernelNextHop {
        ifindex: message.interface_index,
        gateway,
        weight: u16::from(message.hops) + 1,
        // The kernel marks a hop without carrier as dead only with `ignore_routes_with_linkdown`.
        dead: message.flags.contains(RouteNextHopFlags::Dead),
        encapsulated: message.attributes.iter().any(|a| matches!(a, RouteAttribute::EncapType(_))),
    }
}

pub(super) fn parse_ip(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(v4) => Some(IpAddr::V4(*v4)),
        RouteAddress::Inet6(v6) => Some(IpAddr::V6(*v6)),
        _ => None,
    }
}

/// Parses a neighbour into its key and, if its MAC address is usable, its entry. Returns `None` for anything
/// but a unicast IP neighbour.
pub(super) fn parse_neighbour(message: &NeighbourMessage) -> Option<((u32, IpAddr), Option<Neighbour>)> {
    if message.header.flags.contains(NeighbourFlags::Proxy) {
        return None;
    }
    let mut address = None;
    let mut mac = None;
    for attribute in &message.attributes {
        match attribute {
            NeighbourAttribute::Destination(NeighbourAddress::Inet(v4)) => address = Some(IpAddr::V4(*v4)),
            NeighbourAttribute::Destination(NeighbourAddress::Inet6(v6)) => address = Some(IpAddr::V6(*v6)),
            NeighbourAttribute::LinkLocalAddress(bytes) => {
                mac = <[u8; 6]>::try_from(bytes.as_slice()).ok().map(Mac);
            }
            _ => {}
        }
    }
    let address = address.filter(|ip| !ip.is_multicast())?;
    let usable = matches!(
        message.header.state,
        NeighbourState::Reachable
            | NeighbourState::Stale
            | NeighbourState::Delay
            | NeighbourState::Probe
            | NeighbourState::Permanent
            | NeighbourState::Noarp
    );
    let stale = message.header.state == NeighbourState::Stale;
    let neighbour =
        mac.filter(|m| usable && *m != Mac::default() && m.0[0] & 1 == 0).map(|mac| Neighbour { mac, stale });
    Some(((message.header.ifindex, address), neighbour))
}
