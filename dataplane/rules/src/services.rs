//! A zone's `services` setting: the services on the node itself that hosts in the zone may reach.

use crate::addr::proto;
use crate::model::PolicyFile;
use crate::objects::{AddressRef, ApplicationTerm, PortRange, ServiceRef};
use ipnet::IpNet;
use std::net::IpAddr;

/// A service that only the nodes themselves provide. Rules cannot refer to it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NodeService {
    pub name: &'static str,
    pub ports: NodeServicePorts,
}

/// The protocols and ports on which a node service listens.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NodeServicePorts {
    /// Fixed protocols and ports, the same on all nodes.
    Fixed(&'static [ApplicationTerm]),
    /// The node's configured cluster ports.
    Cluster,
    /// The node's configured metrics port.
    Metrics,
}

const fn any_port_term(protocol: u8) -> ApplicationTerm {
    ApplicationTerm { protocol, source_ports: PortRange::ALL, destination_ports: PortRange::ALL }
}

const fn udp_port_range_term(first: u16, last: u16) -> ApplicationTerm {
    ApplicationTerm {
        protocol: proto::UDP,
        source_ports: PortRange::ALL,
        destination_ports: PortRange { first, last },
    }
}

/// The services that `services` accepts in addition to applications.
pub const NODE_SERVICES: &[NodeService] = &[
    NodeService { name: "cluster", ports: NodeServicePorts::Cluster },
    NodeService { name: "metrics", ports: NodeServicePorts::Metrics },
    NodeService { name: "ospf", ports: NodeServicePorts::Fixed(&[any_port_term(89)]) },
    NodeService { name: "pim", ports: NodeServicePorts::Fixed(&[any_port_term(103)]) },
    NodeService { name: "vrrp", ports: NodeServicePorts::Fixed(&[any_port_term(112)]) },
    // Single-hop, echo and multihop BFD (RFC 5881 section 4, RFC 5883 section 5).
    NodeService {
        name: "bfd",
        ports: NodeServicePorts::Fixed(&[udp_port_range_term(3784, 3785), udp_port_range_term(4784, 4784)]),
    },
    NodeService { name: "traceroute", ports: NodeServicePorts::Fixed(&[udp_port_range_term(33434, 33534)]) },
    NodeService { name: "dhcp-server", ports: NodeServicePorts::Fixed(&[udp_port_range_term(67, 67)]) },
];

/// An inbound TCP connection to a program on the node itself.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub struct LocalConnection {
    /// The client's zone.
    #[serde(rename = "zone")]
    pub source_zone: String,
    /// The client's address.
    pub source: IpAddr,
    /// The local port.
    #[serde(rename = "port")]
    pub local_port: u16,
    /// True if the connection is to the node's metrics endpoint.
    #[serde(rename = "is_metrics")]
    pub is_to_metrics_endpoint: bool,
    /// True if the client is behind a VPN tunnel.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_from_tunnel: bool,
}

impl PolicyFile {
    /// Returns the protocols and ports of a service, or `None` if it matches all traffic.
    pub fn service_ports(&self, service: ServiceRef) -> Option<AllowedPorts<'_>> {
        Some(match service {
            ServiceRef::Application(application) => AllowedPorts::Fixed(self.application_terms(application)?),
            ServiceRef::NodeService(i) => {
                match NODE_SERVICES.get(usize::from(i)).map(|service| service.ports) {
                    Some(NodeServicePorts::Fixed(terms)) => AllowedPorts::Fixed(terms),
                    Some(NodeServicePorts::Cluster) => AllowedPorts::Cluster,
                    Some(NodeServicePorts::Metrics) => AllowedPorts::Metrics,
                    None => AllowedPorts::Fixed(&[]),
                }
            }
        })
    }

    /// Returns the name of a service as it is written in the policy.
    pub fn service_name(&self, service: ServiceRef) -> &str {
        match service {
            ServiceRef::Application(application) => self.application_name(application),
            ServiceRef::NodeService(i) => {
                NODE_SERVICES.get(usize::from(i)).map_or("?", |service| service.name)
            }
        }
    }

    /// Returns true if WireGuard peers or clients of the tunnel gateway can be in the zone.
    pub fn is_tunnel_zone(&self, zone: &str) -> bool {
        let has_tunnels: bool = self.gateway.is_some() || self.wireguard.is_some();
        (has_tunnels && zone == crate::TUNNEL_ZONE)
            || self.wireguard.iter().flat_map(|settings| &settings.peers).any(|peer| *peer.zone == *zone)
    }

    /// Returns true if the `services` list of the client's zone would permit a new connection like this one.
    /// If the zone has no such list or is not in the policy, returns true unless the client is behind a tunnel.
    pub fn permits_local_connection(&self, connection: &LocalConnection) -> bool {
        let zone = self.zones.iter().find(|zone| *zone.name == *connection.source_zone);
        let Some(services) = zone.and_then(|zone| zone.permitted_host_services.as_ref()) else {
            return !connection.is_from_tunnel;
        };
        let source = IpNet::from(connection.source);
        let matches_source = |address: &AddressRef| {
            self.address_prefixes(address).is_none_or(|all| all.iter().any(|prefix| prefix.contains(&source)))
        };
        services.iter().any(|service| {
            let matches_port = match self.service_ports(service.service_ref) {
                None => true,
                Some(AllowedPorts::Metrics) => connection.is_to_metrics_endpoint,
                Some(AllowedPorts::Cluster) => false,
                Some(AllowedPorts::Fixed(terms)) => terms.iter().any(|term| {
                    term.protocol == proto::TCP && term.destination_ports.contains(connection.local_port)
                }),
            };
            matches_port && service.permitted_sources.iter().any(matches_source)
        })
    }
}

/// The protocols and ports of a `services` entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AllowedPorts<'a> {
    /// Fixed protocols and ports.
    Fixed(&'a [ApplicationTerm]),
    /// The node's configured cluster ports.
    Cluster,
    /// The node's configured metrics port.
    Metrics,
}
