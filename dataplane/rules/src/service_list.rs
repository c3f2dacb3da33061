//! A zone's `services` with all names resolved, so that the list can outlive its policy.

use crate::addr::{ICMP_ECHO_PSEUDO_PORT, Tuple, proto};
use crate::model::PolicyFile;
use crate::objects::{ApplicationTerm, PortRange, ZoneService};
use crate::services::AllowedPorts;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::IpAddr;

/// What the hosts of a zone may reach on a node. Nodes store this type, so its serialised form must stay readable.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ServiceList(pub Vec<HostService>);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HostService {
    /// The name in the policy.
    pub name: String,
    pub ports: ServicePorts,
    /// Sorted and disjoint prefixes. `None` permits all sources.
    pub sources: Option<Vec<IpNet>>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ServicePorts {
    Any,
    Cluster,
    Metrics,
    Terms(Vec<ApplicationTerm>),
}

/// The ports of the services `cluster` and `metrics`, which depend on a node's configuration.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NodePorts {
    pub cluster_udp_ports: BTreeSet<u16>,
    pub metrics_port: Option<u16>,
}

impl NodePorts {
    pub fn is_cluster_traffic(&self, flow: &Tuple) -> bool {
        flow.protocol == proto::UDP && self.cluster_udp_ports.contains(&flow.dst_port)
    }

    /// Returns true for the flows that need no entry in a list: cluster traffic from members, and DHCP replies.
    pub fn is_always_permitted(&self, flow: &Tuple, member_addresses: &BTreeSet<IpAddr>) -> bool {
        let is_to_link_local = matches!(flow.dst.to_ip(), IpAddr::V6(it) if it.is_unicast_link_local());
        let is_dhcp_reply = flow.protocol == proto::UDP
            && matches!(
                (flow.src_port, flow.dst_port, is_to_link_local),
                (67, 68, _) | (547, 546, _) | (_, 546, true)
            );
        is_dhcp_reply || self.is_cluster_traffic(flow) && member_addresses.contains(&flow.src.to_ip())
    }
}

impl ServiceList {
    pub fn resolve(file: &PolicyFile, services: &[ZoneService]) -> ServiceList {
        let resolve = |service: &ZoneService| {
            let prefixes: Option<Vec<&[IpNet]>> =
                service.permitted_sources.iter().map(|address| file.address_prefixes(address)).collect();
            HostService {
                name: file.service_name(service.service_ref).to_owned(),
                ports: match file.service_ports(service.service_ref) {
                    None => ServicePorts::Any,
                    Some(AllowedPorts::Cluster) => ServicePorts::Cluster,
                    Some(AllowedPorts::Metrics) => ServicePorts::Metrics,
                    Some(AllowedPorts::Fixed(terms)) => ServicePorts::Terms(terms.to_vec()),
                },
                sources: prefixes.map(|it| IpNet::aggregate(&it.concat())),
            }
        };
        ServiceList(services.iter().map(resolve).collect())
    }

    /// Returns the equivalent of `["any"]`.
    pub fn any() -> ServiceList {
        ServiceList(vec![HostService::for_all_sources("any", ServicePorts::Any)])
    }

    /// Returns the equivalent of `["ssh", "ping", "cluster"]`, which applies to a port that never had a list.
    pub fn for_new_port() -> ServiceList {
        let term = |protocol: u8, port: u16| ApplicationTerm {
            protocol,
            source_ports: PortRange::ALL,
            destination_ports: PortRange { first: port, last: port },
        };
        let ping = [proto::ICMP, proto::ICMPV6].map(|protocol| term(protocol, ICMP_ECHO_PSEUDO_PORT));
        ServiceList(vec![
            HostService::for_all_sources("ssh", ServicePorts::Terms(vec![term(proto::TCP, 22)])),
            HostService::for_all_sources("ping", ServicePorts::Terms(ping.to_vec())),
            HostService::for_all_sources("cluster", ServicePorts::Cluster),
        ])
    }

    pub fn permits_everything(&self) -> bool {
        self.0.iter().any(|service| service.ports == ServicePorts::Any && service.sources.is_none())
    }

    /// Returns the first service that permits a flow to a node with these `ports`.
    pub fn find_permitting(&self, ports: &NodePorts, flow: &Tuple) -> Option<&HostService> {
        self.0
            .iter()
            .find(|service| service.matches_port(ports, flow) && service.matches_source(flow.src.to_ip()))
    }
}

impl HostService {
    fn for_all_sources(name: &str, ports: ServicePorts) -> HostService {
        HostService { name: name.to_owned(), ports, sources: None }
    }

    fn matches_port(&self, ports: &NodePorts, flow: &Tuple) -> bool {
        match &self.ports {
            ServicePorts::Any => true,
            ServicePorts::Cluster => ports.is_cluster_traffic(flow),
            ServicePorts::Metrics => flow.protocol == proto::TCP && ports.metrics_port == Some(flow.dst_port),
            ServicePorts::Terms(terms) => {
                terms.iter().any(|term| term.matches(flow.protocol, flow.src_port, flow.dst_port))
            }
        }
    }

    fn matches_source(&self, source: IpAddr) -> bool {
        self.sources.as_ref().is_none_or(|prefixes| {
            let before = prefixes.partition_point(|prefix| prefix.network() <= source);
            prefixes[..before].last().is_some_and(|prefix| prefix.contains(&source))
        })
    }
}
