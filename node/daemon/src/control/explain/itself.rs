//! Explains traffic to the node itself: whether the zone's `services` list allows it, and whether a program
//! is listening.

use crate::node::Node;
use ipnet::IpNet;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use tidegate_dataplane::addr::{Tuple, proto};
use tidegate_rules::{Place, PolicyFile, Service};

/// The default port for traffic between members.
const CLUSTER_PORT: u16 = 7400;
/// The state code of a listening TCP socket in `/proc/net`.
const LISTENS: &str = "0A";
/// The state code of an unconnected UDP socket, which accepts datagrams from any sender.
const UNCONNECTED: &str = "07";

/// The node-local state that determines what happens to a flow addressed to this node.
#[derive(Default)]
pub(super) struct OwnEnd {
    /// True if a local program is listening for the flow.
    pub(super) is_awaited: bool,
    /// The ports on which the node receives cluster traffic.
    pub(super) cluster: BTreeSet<u16>,
    pub(super) members: BTreeSet<IpAddr>,
    pub(super) metrics: Option<u16>,
    /// True if the kernel is not currently enforcing the `services` lists.
    pub(super) is_open: bool,
}

/// The verdict of a zone's `services` list for a flow.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Entry<'a> {
    /// Allowed, because the zone has no `services` list or the lists are not being enforced.
    Unlimited,
    /// Allowed in every zone: cluster traffic from members, and DHCP replies.
    Always,
    /// Allowed by the named service.
    By(&'a str),
    Refused,
}

impl OwnEnd {
    pub(super) fn of(node: &Node, flow: &Tuple) -> OwnEnd {
        let config = &node.core.config;
        let mut listen: BTreeSet<u16> = config.cluster.listen.iter().map(|address| address.port()).collect();
        let mut members = BTreeSet::new();
        if let Some(cluster) = node.core.membership.cluster() {
            for (id, member) in &cluster.state().borrow().members {
                match *id == cluster.id() {
                    true => listen.extend(member.addresses.iter().map(|address| address.port())),
                    false => members.extend(member.addresses.iter().map(|address| address.ip())),
                }
            }
        }
        if listen.is_empty() {
            listen.insert(CLUSTER_PORT);
        }
        OwnEnd {
            is_awaited: is_awaited(flow),
            // Heartbeats use the next higher port.
            cluster: listen.iter().flat_map(|port| [*port, port.saturating_add(1)]).collect(),
            members,
            metrics: config.metrics_listen.map(|address| address.port()),
            is_open: node.services.trouble().is_some(),
        }
    }

    /// Evaluates the `services` list of `zone` for the flow.
    pub(super) fn entry<'a>(&self, file: &'a PolicyFile, zone: &str, flow: &Tuple) -> Entry<'a> {
        let zone = file.zones.iter().find(|it| *it.name == *zone);
        let Some(services) = zone.and_then(|zone| zone.services.as_ref()).filter(|_| !self.is_open) else {
            return Entry::Unlimited;
        };
        let source = flow.src.to_ip();
        let is_of_cluster = flow.protocol == proto::UDP && self.cluster.contains(&flow.dst_port);
        let is_lease =
            flow.protocol == proto::UDP && matches!((flow.src_port, flow.dst_port), (67, 68) | (547, 546));
        if is_of_cluster && self.members.contains(&source) || is_lease {
            return Entry::Always;
        }
        let source = IpNet::from(source);
        let lets_in = |service: &&Service| {
            let serves = match file.service_place(service.what) {
                None => true,
                Some(Place::Cluster) => is_of_cluster,
                Some(Place::Metrics) => flow.protocol == proto::TCP && self.metrics == Some(flow.dst_port),
                Some(Place::Terms(terms)) => {
                    terms.iter().any(|term| term.matches(flow.protocol, flow.src_port, flow.dst_port))
                }
            };
            let mut prefixes = service.source.iter().map(|address| file.prefixes(address));
            serves && prefixes.any(|all| all.is_none_or(|all| all.iter().any(|it| it.contains(&source))))
        };
        let service = services.iter().find(lets_in);
        service.map_or(Entry::Refused, |service| Entry::By(file.service_name(service.what)))
    }
}

/// Returns true if `/proc/net` lists a socket that would accept the flow.
fn is_awaited(flow: &Tuple) -> bool {
    let (kind, state) = match flow.protocol {
        proto::TCP => ("tcp", LISTENS),
        proto::UDP => ("udp", UNCONNECTED),
        _ => return false,
    };
    let port = flow.dst_port;
    let waits = |file: String, addresses: [String; 2]| {
        let ends = addresses.map(|address| format!("{address}:{port:04X}"));
        let text = std::fs::read_to_string(file).unwrap_or_default();
        text.lines().any(|line| {
            let mut words = line.split_whitespace().skip(1);
            let (local, _, its) = (words.next(), words.next(), words.next());
            its == Some(state) && ends.iter().any(|end| local == Some(end.as_str()))
        })
    };
    let v6 = |address: Ipv6Addr| {
        let addresses = [address, Ipv6Addr::UNSPECIFIED].map(|ip| as_written(&ip.octets()));
        waits(format!("/proc/net/{kind}6"), addresses)
    };
    match flow.dst.to_ip() {
        IpAddr::V4(address) => {
            let addresses = [address, Ipv4Addr::UNSPECIFIED].map(|ip| as_written(&ip.octets()));
            waits(format!("/proc/net/{kind}"), addresses) || v6(address.to_ipv6_mapped())
        }
        IpAddr::V6(address) => v6(address),
    }
}

/// Formats an address as in `/proc/net`: hexadecimal 32-bit words in host byte order.
fn as_written(octets: &[u8]) -> String {
    let (words, _) = octets.as_chunks();
    words.iter().map(|word| format!("{:08X}", u32::from_ne_bytes(*word))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{SocketAddr, TcpListener, UdpSocket};

    fn flow(protocol: u8, source: &str, to: SocketAddr) -> Tuple {
        let src = source.parse::<IpAddr>().unwrap().into();
        Tuple { src, dst: to.ip().into(), src_port: 50_000, dst_port: to.port(), protocol }
    }

    /// Fails if a host that `services` refuses gets the same verdict as a permitted one.
    #[test]
    fn a_flow_to_the_node_gets_in_as_its_zone_says() {
        let policy = "[[zone]]\nname = \"lan\"\nservices = [\"metrics\", { service = \"ssh\", source = [\"10.0.0.7\"] }]\n\
                      [[zone]]\nname = \"wan\"\n[[rule]]\nname = \"r\"\nfrom = \"lan\"\nto = \"wan\"\nsource = [\"any\"]\n\
                      destination = [\"any\"]\napplication = [\"any\"]\naction = \"permit\"\n";
        let file = tidegate_policy::check(policy, "p").file.unwrap();
        let end = OwnEnd {
            cluster: [7400, 7401].into(),
            members: ["10.0.0.2".parse().unwrap()].into(),
            metrics: Some(9477),
            ..OwnEnd::default()
        };
        for (zone, protocol, source, port, expected) in [
            ("lan", proto::TCP, "10.0.0.7", 22, Entry::By("ssh")),
            ("lan", proto::TCP, "10.0.0.8", 22, Entry::Refused),
            ("lan", proto::UDP, "10.0.0.7", 22, Entry::Refused),
            ("lan", proto::TCP, "10.0.0.8", 9477, Entry::By("metrics")),
            ("lan", proto::UDP, "10.0.0.2", 7401, Entry::Always),
            ("lan", proto::UDP, "10.0.0.8", 7401, Entry::Refused),
            ("wan", proto::TCP, "10.0.0.8", 22, Entry::Unlimited),
        ] {
            let flow = flow(protocol, source, SocketAddr::new("10.0.0.1".parse().unwrap(), port));
            assert_eq!(end.entry(&file, zone, &flow), expected, "{zone} {flow:?}");
        }
        let ssh = flow(proto::TCP, "10.0.0.8", "10.0.0.1:22".parse().unwrap());
        let open = OwnEnd { is_open: true, ..OwnEnd::default() };
        assert_eq!(open.entry(&file, "lan", &ssh), Entry::Unlimited, "`nft` is missing");
    }

    /// Fails if a wildcard or dual-stack listener is missed, or if a closed socket is found.
    #[test]
    fn a_program_that_waits_is_found() {
        for at in ["127.0.0.1:0", "0.0.0.0:0", "[::]:0"] {
            let (tcp, udp) = (TcpListener::bind(at).unwrap(), UdpSocket::bind(at).unwrap());
            let [tcp_at, udp_at] = [tcp.local_addr(), udp.local_addr()]
                .map(|at| SocketAddr::new("127.0.0.1".parse().unwrap(), at.unwrap().port()));
            let awaited = || {
                [(proto::TCP, tcp_at), (proto::UDP, udp_at)]
                    .map(|(protocol, at)| is_awaited(&flow(protocol, "127.0.0.1", at)))
            };
            assert_eq!(awaited(), [true; 2], "{at}");
            drop((tcp, udp));
            assert_eq!(awaited(), [false; 2], "{at}");
        }
    }
}
