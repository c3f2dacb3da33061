//! A zone's `services` setting: the services on the node itself that hosts in the zone may reach.

use crate::addr::{Addr, ICMP_ECHO_PORT, proto};
use crate::model::PolicyFile;
use crate::objects::{AddressRef, PortRange, Service, ServiceRef, Term, Zone};
use ipnet::IpNet;
use std::net::IpAddr;

/// A service that only the nodes themselves provide. Rules cannot refer to it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NodeService {
    pub name: &'static str,
    pub at: ServicePlace,
}

/// The protocols and ports on which a node service listens.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ServicePlace {
    /// Fixed protocols and ports, the same on all nodes.
    Terms(&'static [Term]),
    /// The node's configured cluster ports.
    Cluster,
    /// The node's configured metrics port.
    Metrics,
}

const fn whole(protocol: u8) -> Term {
    Term { protocol, source: PortRange::ALL, destination: PortRange::ALL }
}

const fn udp(first: u16, last: u16) -> Term {
    Term { protocol: proto::UDP, source: PortRange::ALL, destination: PortRange { first, last } }
}

/// The services that `services` accepts in addition to applications.
pub const NODE_SERVICES: &[NodeService] = &[
    NodeService { name: "cluster", at: ServicePlace::Cluster },
    NodeService { name: "metrics", at: ServicePlace::Metrics },
    NodeService { name: "ospf", at: ServicePlace::Terms(&[whole(89)]) },
    NodeService { name: "pim", at: ServicePlace::Terms(&[whole(103)]) },
    NodeService { name: "vrrp", at: ServicePlace::Terms(&[whole(112)]) },
    // Single-hop, echo and multihop BFD (RFC 5881 section 4, RFC 5883 section 5).
    NodeService { name: "bfd", at: ServicePlace::Terms(&[udp(3784, 3785), udp(4784, 4784)]) },
    NodeService { name: "traceroute", at: ServicePlace::Terms(&[udp(33434, 33534)]) },
];

/// An inbound TCP connection to a program on the node itself.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub struct OwnConnection {
    /// The client's zone.
    pub zone: String,
    /// The client's address.
    pub source: IpAddr,
    /// The local port.
    pub port: u16,
    /// True if the connection is to the node's metrics endpoint.
    pub is_metrics: bool,
}

impl PolicyFile {
    /// Returns the protocols and ports of a service, or `None` if it matches all traffic.
    pub fn service_place(&self, service: ServiceRef) -> Option<Place<'_>> {
        Some(match service {
            ServiceRef::Application(application) => Place::Terms(self.terms(application)?),
            ServiceRef::OfNode(i) => match NODE_SERVICES.get(usize::from(i)).map(|service| service.at) {
                Some(ServicePlace::Terms(terms)) => Place::Terms(terms),
                Some(ServicePlace::Cluster) => Place::Cluster,
                Some(ServicePlace::Metrics) => Place::Metrics,
                None => Place::Terms(&[]),
            },
        })
    }

    /// Returns the name of a service as it is written in the policy.
    pub fn service_name(&self, service: ServiceRef) -> &str {
        match service {
            ServiceRef::Application(application) => self.application_name(application),
            ServiceRef::OfNode(i) => NODE_SERVICES.get(usize::from(i)).map_or("?", |service| service.name),
        }
    }

    /// Returns true if the `services` list of the client's zone would permit a new connection like this one.
    /// Also returns true if the zone has no such list or is not in the policy.
    pub fn lets_in(&self, connection: &OwnConnection) -> bool {
        let zone = self.zones.iter().find(|zone| *zone.name == *connection.zone);
        let Some(services) = zone.and_then(|zone| zone.services.as_ref()) else { return true };
        let source = IpNet::from(connection.source);
        let is_from = |address: &AddressRef| {
            self.prefixes(address).is_none_or(|all| all.iter().any(|prefix| prefix.contains(&source)))
        };
        services.iter().any(|service| {
            let serves = match self.service_place(service.what) {
                None => true,
                Some(Place::Metrics) => connection.is_metrics,
                Some(Place::Cluster) => false,
                Some(Place::Terms(terms)) => terms
                    .iter()
                    .any(|term| term.protocol == proto::TCP && term.destination.contains(connection.port)),
            };
            serves && service.source.iter().any(is_from)
        })
    }
}

/// The protocols and ports of a `services` entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Place<'a> {
    /// Fixed protocols and ports.
    Terms(&'a [Term]),
    /// The node's configured cluster ports.
    Cluster,
    /// The node's configured metrics port.
    Metrics,
}

/// The sources in a zone that may ping virtual addresses. Pings to the node's own addresses are left to the
/// kernel.
///
/// The families are stored separately, because an IPv6 prefix may cover the v4-mapped addresses.
#[derive(Debug)]
pub(crate) struct Pingers {
    v4: AddressRanges,
    v6: AddressRanges,
}

/// Sorted, disjoint and inclusive address ranges.
type AddressRanges = Box<[(Addr, Addr)]>;

impl Pingers {
    /// Returns the permitted sources of a zone, or `None` if the zone has no `services` list and permits all.
    pub(crate) fn of(file: &PolicyFile, zone: &Zone) -> Option<Pingers> {
        let services = zone.services.as_ref()?;
        let [v4, v6] = [proto::ICMP, proto::ICMPV6].map(|protocol| pingers(file, services, protocol));
        Some(Pingers { v4, v6 })
    }

    pub(crate) fn hold(&self, source: Addr) -> bool {
        let ranges = if source.is_v4() { &self.v4 } else { &self.v6 };
        let before = ranges.partition_point(|(first, _)| *first <= source);
        before > 0 && source <= ranges[before - 1].1
    }
}

fn pingers(file: &PolicyFile, services: &[Service], protocol: u8) -> AddressRanges {
    let is_ping = |term: &Term| term.matches(protocol, 0, ICMP_ECHO_PORT);
    let pings = services.iter().filter(|service| match file.service_place(service.what) {
        None => true,
        Some(Place::Terms(terms)) => terms.iter().any(is_ping),
        Some(Place::Cluster | Place::Metrics) => false,
    });
    let mut ranges = Vec::new();
    for address in pings.flat_map(|service| &service.source) {
        let Some(prefixes) = file.prefixes(address) else { return [(Addr(0), Addr(u128::MAX))].into() };
        let of_family = prefixes.iter().filter(|prefix| prefix.addr().is_ipv4() == (protocol == proto::ICMP));
        ranges.extend(of_family.map(|prefix| (Addr::from(prefix.network()), Addr::from(prefix.broadcast()))));
    }
    ranges.sort_unstable();
    let mut apart: Vec<(Addr, Addr)> = Vec::with_capacity(ranges.len());
    for (first, last) in ranges {
        match apart.last_mut() {
            Some(before) if first <= before.1 => before.1 = before.1.max(last),
            _ => apart.push((first, last)),
        }
    }
    apart.into()
}
