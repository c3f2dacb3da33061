//! Multicast routes (J13), from the configuration and from a multicast routing daemon's entries in the
//! kernel.

use super::derive::port_ids_by_ifindex;
use super::kernel::KernelMulticastRoute;
use super::{PortState, parse};
use futures::TryStreamExt;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteMessage, RouteNextHopFlags, RouteType,
};
use rtnetlink::{Handle, RouteMessageBuilder};
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use tidegate_config::MulticastConfig;
use tidegate_dataplane::addr::Addr;
use tidegate_dataplane::packet::is_routable_multicast;
use tidegate_dataplane::route::{MulticastRoute, MulticastRoutes, PortSet};

/// RTNL_FAMILY_IPMR and RTNL_FAMILY_IP6MR, each with the file that exists if the kernel supports the family.
/// Without that support, a dump would return all unicast routes.
const MROUTE_FAMILIES: [(u8, &str); 2] = [(128, "/proc/net/ip_mr_cache"), (129, "/proc/net/ip6_mr_cache")];

/// Reads the kernel's multicast routes.
pub(super) async fn read_routes(dump_handle: &Handle) -> Result<Vec<KernelMulticastRoute>, rtnetlink::Error> {
    let mut kernel_routes = Vec::new();
    for (family, _) in MROUTE_FAMILIES.iter().filter(|(_, file)| Path::new(file).exists()) {
        let mut request = RouteMessageBuilder::<Ipv4Addr>::new().build();
        request.header.address_family = AddressFamily::from(*family);
        let mut routes = dump_handle.route().get(request).execute();
        while let Some(message) = routes.try_next().await? {
            kernel_routes.extend(parse_route(&message));
        }
    }
    Ok(kernel_routes)
}

/// Parses a multicast route. Returns `None` for other messages, for groups that are never routed, and for
/// entries that the multicast routing daemon has not resolved yet.
fn parse_route(message: &RouteMessage) -> Option<KernelMulticastRoute> {
    let v4 = match u8::from(message.header.address_family) {
        128 => true,
        129 => false,
        _ => return None,
    };
    let (mut source, mut group, mut input, mut output_ifindexes) = (None, None, None, Vec::new());
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Source(address) => source = parse_address(address, v4),
            RouteAttribute::Destination(address) => group = parse_address(address, v4),
            RouteAttribute::Iif(index) => input = Some(*index),
            RouteAttribute::MultiPath(hops) => {
                output_ifindexes = hops.iter().map(|hop| hop.interface_index).collect()
            }
            _ => {}
        }
    }
    let unresolved = message.header.flags.bits() & u32::from(RouteNextHopFlags::Unresolved.bits()) != 0;
    let is_route = message.header.kind == RouteType::Multicast && !unresolved;
    let group_address = group.filter(|group| is_route && is_routable_multicast(Addr::from(*group)))?;
    let source = source.filter(|source: &IpAddr| !source.is_unspecified());
    Some(KernelMulticastRoute { source, group_address, input_ifindex: input?, output_ifindexes })
}

/// Converts an address of the multicast routing families, which the parser leaves as raw bytes.
fn parse_address(address: &RouteAddress, v4: bool) -> Option<IpAddr> {
    match address {
        RouteAddress::Other(bytes) if v4 => <[u8; 4]>::try_from(bytes.as_slice()).ok().map(IpAddr::from),
        RouteAddress::Other(bytes) => <[u8; 16]>::try_from(bytes.as_slice()).ok().map(IpAddr::from),
        _ => parse::parse_ip(address),
    }
}

/// Merges the multicast routes. Configured routes precede the kernel's, and within each part source-specific
/// routes come first. Skips kernel routes whose incoming interface is not a configured port.
pub(super) fn merge_routes(
    configured: &[MulticastConfig],
    kernel: &[KernelMulticastRoute],
    ports: &[PortState],
) -> MulticastRoutes {
    let port_by_ifindex = port_ids_by_ifindex(ports);
    let from_kernel = kernel.iter().filter_map(|route| {
        let ingress_port = *port_by_ifindex.get(&route.input_ifindex)?;
        let egress_ports: PortSet =
            route.output_ifindexes.iter().filter_map(|link| port_by_ifindex.get(link)).copied().collect();
        // Leave routes without an outgoing port to the kernel, such as a tunnel to a rendezvous point.
        (!egress_ports.is_empty()).then_some((
            route.source,
            route.group_address,
            MulticastRoute { ingress_port, egress_ports },
        ))
    });
    let configured: Vec<_> =
        configured.iter().map(|entry| (entry.source, entry.group_address, entry.route)).collect();
    let mut routes = MulticastRoutes::default();
    for mut part in [configured, from_kernel.collect()] {
        part.sort_by_key(|(source, ..)| source.is_none());
        for (source, group, route) in part {
            routes.add(source.map(Addr::from), Addr::from(group), route);
        }
    }
    routes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::KernelLink;
    use crate::nexthop::tests::encode_attribute;
    use rtnetlink::packet_core::{NetlinkMessage, NetlinkPayload};
    use rtnetlink::packet_route::RouteNetlinkMessage;
    use tidegate_dataplane::route::PortId;

    /// Builds RTM_NEWROUTE for a multicast route, as the kernel's `ipmr_fill_mroute` does.
    fn encode_route_message(family: u8, source: &[u8], group: &[u8], flags: u32, links: [u32; 3]) -> Vec<u8> {
        let bits = (source.len() * 8) as u8;
        // Table default, protocol mrouted, scope universe, type multicast.
        let mut body = vec![family, bits, bits, 0, 253, 17, 0, 5];
        body.extend(flags.to_ne_bytes());
        body.extend(encode_attribute(15, &253u32.to_ne_bytes()));
        body.extend(encode_attribute(2, source));
        body.extend(encode_attribute(1, group));
        body.extend(encode_attribute(3, &links[0].to_ne_bytes()));
        let hop = |link: u32| [&8u16.to_ne_bytes()[..], &[0, 1], &link.to_ne_bytes()].concat();
        body.extend(encode_attribute(9, &[hop(links[1]), hop(links[2])].concat()));
        body.extend(encode_attribute(17, &[0; 24]));
        let mut packet = (16 + body.len() as u32).to_ne_bytes().to_vec();
        packet.extend([24u16.to_ne_bytes(), 2u16.to_ne_bytes()].concat());
        packet.extend([0; 8]);
        packet.extend(body);
        packet
    }

    fn parse_message(bytes: &[u8]) -> Option<KernelMulticastRoute> {
        match NetlinkMessage::<RouteNetlinkMessage>::deserialize(bytes).unwrap().payload {
            NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewRoute(message)) => parse_route(&message),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn kernel_multicast_routes_are_parsed() {
        // Fails if either family's addresses are left unparsed, or if an unresolved route is used.
        let v4 =
            parse_message(&encode_route_message(128, &[10, 0, 0, 9], &[239, 1, 1, 1], 0, [1, 2, 3])).unwrap();
        let group = "239.1.1.1".parse().unwrap();
        assert_eq!((v4.source, v4.group_address), ("10.0.0.9".parse().ok(), group));
        assert_eq!((v4.input_ifindex, v4.output_ifindexes), (1, vec![2, 3]));
        assert_eq!(
            parse_message(&encode_route_message(128, &[0; 4], &[239, 1, 1, 1], 0, [1, 2, 3])).unwrap().source,
            None
        );
        let group: std::net::Ipv6Addr = "ff05::7".parse().unwrap();
        let v6 = parse_message(&encode_route_message(129, &[0; 16], &group.octets(), 0, [1, 2, 3])).unwrap();
        assert_eq!((v6.source, v6.group_address), (None, group.into()));
        assert_eq!(
            parse_message(&encode_route_message(128, &[10, 0, 0, 9], &[239, 1, 1, 1], 32, [1, 2, 3])),
            None
        );
        assert_eq!(parse_message(&encode_route_message(128, &[10, 0, 0, 9], &[0; 4], 0, [1, 2, 3])), None);
    }

    #[test]
    fn configured_routes_take_precedence_over_kernel_routes() {
        // Fails if kernel routes take precedence, a wildcard entry shadows a source-specific one, or an
        // unrelated interface counts as a port.
        let port = |n: u8| PortState {
            id: PortId(n),
            link: Some(KernelLink {
                ifindex: u32::from(n) + 10,
                name: format!("eth{n}"),
                mac: None,
                mtu: 1500,
                admin_up: true,
                oper_up: true,
                carrier_changes: 0,
                is_vlan: false,
                in_vrf: false,
                master: None,
                alternative_names: Vec::new(),
            }),
            no_link_reason: None,
            allows_partial_checksums: false,
            addresses: Vec::new(),
        };
        let ports: Vec<PortState> = (0..3).map(port).collect();
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let kernel_route = |source: Option<&str>, group, outputs: &[u32]| KernelMulticastRoute {
            source: source.map(ip),
            group_address: ip(group),
            input_ifindex: 12,
            output_ifindexes: outputs.to_vec(),
        };
        let configured_route = |source: Option<&str>, group, input| MulticastConfig {
            source: source.map(ip),
            group_address: ip(group),
            route: MulticastRoute {
                ingress_port: PortId(input),
                egress_ports: [PortId(1)].into_iter().collect(),
            },
        };
        let configured = [
            configured_route(None, "239.0.0.1", 0),
            configured_route(Some("10.0.0.9"), "239.0.0.1", 1),
            configured_route(Some("10.0.0.9"), "239.0.0.2", 0),
        ];
        let kernel = [
            kernel_route(Some("10.0.0.7"), "239.0.0.1", &[10]),
            kernel_route(None, "239.0.0.2", &[10, 99]),
            kernel_route(None, "239.0.0.3", &[99]),
        ];
        let routes = merge_routes(&configured, &kernel, &ports);
        let input = |source, group| {
            routes.find(ip(source).into(), ip(group).into()).map(|route| route.ingress_port.0)
        };
        assert_eq!(input("10.0.0.9", "239.0.0.1"), Some(1));
        assert_eq!(input("10.0.0.7", "239.0.0.1"), Some(0));
        assert_eq!((input("10.0.0.9", "239.0.0.2"), input("10.0.0.7", "239.0.0.2")), (Some(0), Some(2)));
        assert_eq!(input("10.0.0.9", "239.0.0.3"), None);
        let outputs = routes.find(ip("10.0.0.7").into(), ip("239.0.0.2").into()).unwrap().egress_ports;
        assert_eq!(outputs.iter().collect::<Vec<_>>(), [PortId(0)]);
    }
}
