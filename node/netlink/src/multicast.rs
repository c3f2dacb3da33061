//! Multicast routes (J13), from the configuration and from a multicast routing daemon's entries in the
//! kernel.

use super::derive::by_link;
use super::kernel::KernelMulticast;
use super::{PortState, read};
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
use tidegate_dataplane::packet::is_routed_group;
use tidegate_dataplane::route::{MulticastWay, MulticastWays, PortSet};

/// RTNL_FAMILY_IPMR and RTNL_FAMILY_IP6MR, each with the file that exists if the kernel supports the family.
/// Without that support, a dump would return all unicast routes.
const FAMILIES: [(u8, &str); 2] = [(128, "/proc/net/ip_mr_cache"), (129, "/proc/net/ip6_mr_cache")];

/// Reads the kernel's multicast routes.
pub(super) async fn routes(reader: &Handle) -> Result<Vec<KernelMulticast>, rtnetlink::Error> {
    let mut all = Vec::new();
    for (family, _) in FAMILIES.iter().filter(|(_, file)| Path::new(file).exists()) {
        let mut request = RouteMessageBuilder::<Ipv4Addr>::new().build();
        request.header.address_family = AddressFamily::from(*family);
        let mut routes = reader.route().get(request).execute();
        while let Some(message) = routes.try_next().await? {
            all.extend(route(&message));
        }
    }
    Ok(all)
}

/// Parses a multicast route. Returns `None` for other messages, for groups that are never routed, and for
/// entries that the multicast routing daemon has not resolved yet.
fn route(message: &RouteMessage) -> Option<KernelMulticast> {
    let v4 = match u8::from(message.header.address_family) {
        128 => true,
        129 => false,
        _ => return None,
    };
    let (mut source, mut group, mut input, mut outputs) = (None, None, None, Vec::new());
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Source(address) => source = ip(address, v4),
            RouteAttribute::Destination(address) => group = ip(address, v4),
            RouteAttribute::Iif(index) => input = Some(*index),
            RouteAttribute::MultiPath(hops) => outputs = hops.iter().map(|hop| hop.interface_index).collect(),
            _ => {}
        }
    }
    let unresolved = message.header.flags.bits() & u32::from(RouteNextHopFlags::Unresolved.bits()) != 0;
    let is_route = message.header.kind == RouteType::Multicast && !unresolved;
    let group = group.filter(|group| is_route && is_routed_group(Addr::from(*group)))?;
    let source = source.filter(|source: &IpAddr| !source.is_unspecified());
    Some(KernelMulticast { source, group, input: input?, outputs })
}

/// Converts an address of the multicast routing families, which the parser leaves as raw bytes.
fn ip(address: &RouteAddress, v4: bool) -> Option<IpAddr> {
    match address {
        RouteAddress::Other(bytes) if v4 => <[u8; 4]>::try_from(bytes.as_slice()).ok().map(IpAddr::from),
        RouteAddress::Other(bytes) => <[u8; 16]>::try_from(bytes.as_slice()).ok().map(IpAddr::from),
        _ => read::ip(address),
    }
}

/// Merges the multicast routes. Configured routes precede the kernel's, and within each part source-specific
/// routes come first. Skips kernel routes whose incoming interface is not a configured port.
pub(super) fn ways(
    configured: &[MulticastConfig],
    kernel: &[KernelMulticast],
    ports: &[PortState],
) -> MulticastWays {
    let by_link = by_link(ports);
    let from_kernel = kernel.iter().filter_map(|route| {
        let input = *by_link.get(&route.input)?;
        let outputs: PortSet = route.outputs.iter().filter_map(|link| by_link.get(link)).copied().collect();
        // Leave routes without an outgoing port to the kernel, such as a tunnel to a rendezvous point.
        (!outputs.is_empty()).then_some((route.source, route.group, MulticastWay { input, outputs }))
    });
    let configured: Vec<_> = configured.iter().map(|entry| (entry.source, entry.group, entry.way)).collect();
    let mut ways = MulticastWays::default();
    for mut part in [configured, from_kernel.collect()] {
        part.sort_by_key(|(source, ..)| source.is_none());
        for (source, group, way) in part {
            ways.add(source.map(Addr::from), Addr::from(group), way);
        }
    }
    ways
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::KernelLink;
    use crate::nexthop::tests::attribute;
    use rtnetlink::packet_core::{NetlinkMessage, NetlinkPayload};
    use rtnetlink::packet_route::RouteNetlinkMessage;
    use tidegate_dataplane::route::PortId;

    /// Builds RTM_NEWROUTE for a multicast route, as the kernel's `ipmr_fill_mroute` does.
    fn message(family: u8, source: &[u8], group: &[u8], flags: u32, links: [u32; 3]) -> Vec<u8> {
        let bits = (source.len() * 8) as u8;
        // Table default, protocol mrouted, scope universe, type multicast.
        let mut body = vec![family, bits, bits, 0, 253, 17, 0, 5];
        body.extend(flags.to_ne_bytes());
        body.extend(attribute(15, &253u32.to_ne_bytes()));
        body.extend(attribute(2, source));
        body.extend(attribute(1, group));
        body.extend(attribute(3, &links[0].to_ne_bytes()));
        let hop = |link: u32| [&8u16.to_ne_bytes()[..], &[0, 1], &link.to_ne_bytes()].concat();
        body.extend(attribute(9, &[hop(links[1]), hop(links[2])].concat()));
        body.extend(attribute(17, &[0; 24]));
        let mut all = (16 + body.len() as u32).to_ne_bytes().to_vec();
        all.extend([24u16.to_ne_bytes(), 2u16.to_ne_bytes()].concat());
        all.extend([0; 8]);
        all.extend(body);
        all
    }

    fn read(bytes: &[u8]) -> Option<KernelMulticast> {
        match NetlinkMessage::<RouteNetlinkMessage>::deserialize(bytes).unwrap().payload {
            NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewRoute(message)) => route(&message),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn the_kernels_routes_are_read_from_its_messages() {
        // Fails if either family's addresses are left unparsed, or if an unresolved route is used.
        let v4 = read(&message(128, &[10, 0, 0, 9], &[239, 1, 1, 1], 0, [1, 2, 3])).unwrap();
        let group = "239.1.1.1".parse().unwrap();
        assert_eq!((v4.source, v4.group), ("10.0.0.9".parse().ok(), group));
        assert_eq!((v4.input, v4.outputs), (1, vec![2, 3]));
        assert_eq!(read(&message(128, &[0; 4], &[239, 1, 1, 1], 0, [1, 2, 3])).unwrap().source, None);
        let group: std::net::Ipv6Addr = "ff05::7".parse().unwrap();
        let v6 = read(&message(129, &[0; 16], &group.octets(), 0, [1, 2, 3])).unwrap();
        assert_eq!((v6.source, v6.group), (None, group.into()));
        assert_eq!(read(&message(128, &[10, 0, 0, 9], &[239, 1, 1, 1], 32, [1, 2, 3])), None);
        assert_eq!(read(&message(128, &[10, 0, 0, 9], &[0; 4], 0, [1, 2, 3])), None);
    }

    #[test]
    fn configured_ways_count_before_the_kernels_and_lead_to_ports_only() {
        // Fails if kernel routes take precedence, a wildcard entry shadows a source-specific one, or an
        // unrelated interface counts as a port.
        let port = |n: u8| PortState {
            id: PortId(n),
            link: Some(KernelLink {
                index: u32::from(n) + 10,
                name: format!("eth{n}"),
                mac: None,
                mtu: 1500,
                admin_up: true,
                up: true,
                is_vlan: false,
                in_vrf: false,
            }),
            problem: None,
            partial_checksums: false,
            addresses: Vec::new(),
        };
        let ports: Vec<PortState> = (0..3).map(port).collect();
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let kernel = |source: Option<&str>, group, outputs: &[u32]| KernelMulticast {
            source: source.map(ip),
            group: ip(group),
            input: 12,
            outputs: outputs.to_vec(),
        };
        let entry = |source: Option<&str>, group, input| MulticastConfig {
            source: source.map(ip),
            group: ip(group),
            way: MulticastWay { input: PortId(input), outputs: [PortId(1)].into_iter().collect() },
        };
        let configured = [
            entry(None, "239.0.0.1", 0),
            entry(Some("10.0.0.9"), "239.0.0.1", 1),
            entry(Some("10.0.0.9"), "239.0.0.2", 0),
        ];
        let kernel = [
            kernel(Some("10.0.0.7"), "239.0.0.1", &[10]),
            kernel(None, "239.0.0.2", &[10, 99]),
            kernel(None, "239.0.0.3", &[99]),
        ];
        let ways = ways(&configured, &kernel, &ports);
        let input = |source, group| ways.find(ip(source).into(), ip(group).into()).map(|way| way.input.0);
        assert_eq!(input("10.0.0.9", "239.0.0.1"), Some(1));
        assert_eq!(input("10.0.0.7", "239.0.0.1"), Some(0));
        assert_eq!((input("10.0.0.9", "239.0.0.2"), input("10.0.0.7", "239.0.0.2")), (Some(0), Some(2)));
        assert_eq!(input("10.0.0.9", "239.0.0.3"), None);
        let outputs = ways.find(ip("10.0.0.7").into(), ip("239.0.0.2").into()).unwrap().outputs;
        assert_eq!(outputs.iter().collect::<Vec<_>>(), [PortId(0)]);
    }
}
