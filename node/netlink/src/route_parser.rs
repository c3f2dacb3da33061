//! Parses route messages. Only the attributes that the mirror uses are decoded, so no other can cost a route.

use super::kernel_route::{KernelNextHop, KernelRoute, RouteKind, RouteOrigin, UPLINK_PROTOCOL};
use super::nexthop::{parse_address, parse_u32};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use rtnetlink::packet_core::{NlaBuffer, NlasIterator, Parseable};
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::route::{
    RouteFlags, RouteHeader, RouteMessage, RouteMessageBuffer, RouteProtocol, RouteType,
};
use std::time::Duration;

const RTMSG_BYTES: usize = 12;
const RTA_DST: u16 = 1;
const RTA_SRC: u16 = 2;
const RTA_OIF: u16 = 4;
const RTA_GATEWAY: u16 = 5;
const RTA_PRIORITY: u16 = 6;
const RTA_PREFSRC: u16 = 7;
const RTA_METRICS: u16 = 8;
const RTA_MULTIPATH: u16 = 9;
const RTA_CACHEINFO: u16 = 12;
pub(super) const RTA_TABLE: u16 = 15;
const RTA_VIA: u16 = 18;
const RTA_PREF: u16 = 20;
const RTA_ENCAP_TYPE: u16 = 21;
const RTA_NH_ID: u16 = 30;
const RTAX_MTU: u16 = 2;
const RTNH_F_DEAD: u8 = 1;
/// The unit of a route's lifetime (`USER_HZ`).
const CLOCK_TICK: Duration = Duration::from_millis(10);

/// Returns a route and its remaining lifetime, if that is limited. Returns `None` for a cached (cloned) or
/// multicast route, and for one that is neither IPv4 nor IPv6.
pub(super) fn parse_route(payload: &[u8]) -> Option<(KernelRoute, Option<Duration>)> {
    let header = RouteHeader::parse(&RouteMessageBuffer::new_checked(&payload).ok()?).ok()?;
    let mut route = KernelRoute {
        table: header.table.into(),
        prefix: match header.address_family {
            _ if header.flags.contains(RouteFlags::Cloned) => return None,
            AddressFamily::Inet => Ipv4Net::default().into(),
            AddressFamily::Inet6 => Ipv6Net::default().into(),
            _ => return None,
        },
        source_prefix: None,
        metric: 0,
        preference: 0,
        is_expired: false,
        kind: route_kind(&header)?,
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
    let (mut ifindex, mut remaining_ticks): (u32, i32) = (0, 0);
    for attribute in attributes(&payload[RTMSG_BYTES..]) {
        let value: &[u8] = attribute.value();
        match attribute.kind() {
            RTA_DST => {
                route.prefix = IpNet::new(parse_address(value)?, header.destination_prefix_length).ok()?
            }
            RTA_SRC => {
                route.source_prefix =
                    Ipv6Net::new(<[u8; 16]>::try_from(value).ok()?.into(), header.source_prefix_length).ok()
            }
            RTA_OIF => ifindex = parse_u32(value)?,
            RTA_PRIORITY => route.metric = parse_u32(value)?,
            RTA_PREFSRC => route.preferred_source = parse_address(value),
            RTA_METRICS => {
                route.mtu =
                    attributes(value).find(|it| it.kind() == RTAX_MTU).and_then(|it| parse_u32(it.value()))
            }
            RTA_MULTIPATH => route.next_hops = parse_multipath(value)?,
            // This is `rta_expires` in `struct rta_cacheinfo`.
            RTA_CACHEINFO => remaining_ticks = parse_u32(value.get(8..12)?)?.cast_signed(),
            RTA_TABLE => route.table = parse_u32(value)?,
            // The preference is a signed number of two bits.
            RTA_PREF => route.preference = (value.first()? << 6).cast_signed() >> 6,
            RTA_NH_ID => route.nexthop_id = parse_u32(value),
            _ => {}
        }
    }
    if route.kind == RouteKind::Unicast && route.next_hops.is_empty() && ifindex != 0 {
        route.next_hops.push(parse_next_hop(ifindex, header.flags.bits() as u8, 1, &payload[RTMSG_BYTES..]));
    }
    route.is_expired = remaining_ticks < 0;
    Some((route, (remaining_ticks != 0).then(|| CLOCK_TICK * remaining_ticks.max(0).cast_unsigned())))
}

/// Decodes a route for the netlink library, without the metrics. The library fails on some, such as `congctl`.
pub(super) fn parse_without_metrics(payload: &[u8]) -> Option<RouteMessage> {
    RouteMessage::parse(&RouteMessageBuffer::new(&remove_attribute(payload, RTA_METRICS)?.0)).ok()
}

/// Returns a route or a rule, whose headers have the same size, without one attribute. Also returns its value.
pub(super) fn remove_attribute(payload: &[u8], kind: u16) -> Option<(Vec<u8>, Option<Vec<u8>>)> {
    let (mut bytes, mut removed) = (payload.get(..RTMSG_BYTES)?.to_vec(), None);
    for attribute in attributes(&payload[RTMSG_BYTES..]) {
        let len: usize = usize::from(attribute.length()).next_multiple_of(4);
        if attribute.kind() == kind {
            removed = Some(attribute.value().to_vec());
        } else {
            bytes.extend(attribute.into_inner().get(..len)?);
        }
    }
    Some((bytes, removed))
}

fn attributes(bytes: &[u8]) -> impl Iterator<Item = NlaBuffer<&[u8]>> {
    NlasIterator::new(bytes).map_while(Result::ok)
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

/// Parses a series of `struct rtnexthop`: the length, the flags, the weight minus one, the ifindex and attributes.
fn parse_multipath(mut rest: &[u8]) -> Option<Vec<KernelNextHop>> {
    let mut hops: Vec<KernelNextHop> = Vec::new();
    while let Some(header) = rest.first_chunk::<8>() {
        let len: usize = u16::from_ne_bytes([header[0], header[1]]).into();
        hops.push(parse_next_hop(
            parse_u32(&header[4..])?,
            header[2],
            u16::from(header[3]) + 1,
            rest.get(header.len()..len)?,
        ));
        rest = rest.get(len.next_multiple_of(4)..).unwrap_or_default();
    }
    Some(hops)
}

fn parse_next_hop(ifindex: u32, flags: u8, weight: u16, attribute_bytes: &[u8]) -> KernelNextHop {
    let mut hop =
        KernelNextHop { ifindex, gateway: None, weight, dead: flags & RTNH_F_DEAD != 0, encapsulated: false };
    for attribute in attributes(attribute_bytes) {
        match attribute.kind() {
            RTA_GATEWAY => hop.gateway = parse_address(attribute.value()),
            // The address follows its family.
            RTA_VIA => hop.gateway = attribute.value().get(2..).and_then(parse_address),
            RTA_ENCAP_TYPE => hop.encapsulated = true,
            _ => {}
        }
    }
    hop
}
