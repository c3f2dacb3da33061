//! Evaluates a `services` list for a single flow, as the rules of the nftables tables do.

use ipnet::IpNet;
use std::collections::BTreeSet;
use tidegate_dataplane::addr::{Tuple, proto};
use tidegate_rules::{AllowedPorts, PolicyFile, ZoneService};

/// The ports of the services `cluster` and `metrics`, which depend on the node's configuration.
#[derive(Default)]
pub(crate) struct NodePorts {
    pub(crate) cluster_udp_ports: BTreeSet<u16>,
    pub(crate) metrics_port: Option<u16>,
}

impl NodePorts {
    pub(crate) fn is_cluster_traffic(&self, flow: &Tuple) -> bool {
        flow.protocol == proto::UDP && self.cluster_udp_ports.contains(&flow.dst_port)
    }

    /// Returns the first of `services` that permits a flow to the node.
    pub(crate) fn find_permitting_service<'a>(
        &self,
        file: &PolicyFile,
        services: &'a [ZoneService],
        flow: &Tuple,
    ) -> Option<&'a ZoneService> {
        let source: IpNet = IpNet::from(flow.src.to_ip());
        services.iter().find(|service| {
            let matches_port: bool = match file.service_ports(service.service_ref) {
                None => true,
                Some(AllowedPorts::Cluster) => self.is_cluster_traffic(flow),
                Some(AllowedPorts::Metrics) => {
                    flow.protocol == proto::TCP && self.metrics_port == Some(flow.dst_port)
                }
                Some(AllowedPorts::Fixed(terms)) => {
                    terms.iter().any(|term| term.matches(flow.protocol, flow.src_port, flow.dst_port))
                }
            };
            let mut prefixes = service.permitted_sources.iter().map(|address| file.address_prefixes(address));
            matches_port
                && prefixes.any(|all| all.is_none_or(|all| all.iter().any(|it| it.contains(&source))))
        })
    }
}
