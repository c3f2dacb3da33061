//! Explains traffic to the node itself: whether the zone's `services` list allows it, and whether a program
//! is listening.

use crate::node::Node;
use crate::services::{member_addresses, node_ports, virtual_services};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use tidegate_config::local_sockets::list_sockets;
use tidegate_dataplane::addr::{Tuple, proto};
use tidegate_netlink::{ForwardingState, OwnPacketPath};
use tidegate_rules::{NodePorts, PolicyFile, ServiceEndpoint, ServiceList};

/// The node-local state that determines what happens to a flow addressed to this node.
#[derive(Default)]
pub(super) struct LocalDeliveryState {
    /// True if a local program is listening for the flow.
    pub(super) has_listener: bool,
    pub(super) ports: NodePorts,
    pub(super) member_addresses: BTreeSet<IpAddr>,
    /// The lists of the ports for which the policy has none, by port name.
    pub(super) kept_services: BTreeMap<String, Arc<ServiceList>>,
    /// The path of the node's own packets to the flow's source.
    pub(super) path_to_source: OwnPacketPath,
    /// The path of the node's own packets to the flow's destination.
    pub(super) path_to_destination: OwnPacketPath,
    /// True if the kernel is not currently enforcing the `services` lists.
    pub(super) is_services_filter_unenforced: bool,
}

/// The verdict of a zone's `services` list for a flow.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ServiceVerdict<'a> {
    /// Allowed, because the zone has no `services` list or the lists are not being enforced.
    Unrestricted,
    /// Allowed in every zone: cluster traffic from members, and DHCP replies.
    AlwaysAllowed,
    /// Allowed by the named service.
    AllowedBy(&'a str),
    Refused,
    /// Refused, because the flow comes from a VPN tunnel and its zone has no `services` list.
    NoListForTunnel,
}

impl LocalDeliveryState {
    pub(super) fn new(node: &Node, file: &PolicyFile, flow: &Tuple) -> LocalDeliveryState {
        let kernel: Arc<ForwardingState> =
            node.core.kernel_mirror.subscribe_updates().borrow().forwarding_state.clone();
        let local =
            virtual_services::translations(&node.core, file).remove(&ServiceEndpoint::destination_of(flow));
        LocalDeliveryState {
            has_listener: has_listener(&local.map_or(*flow, |it| Tuple {
                dst: it.ip().into(),
                dst_port: it.port(),
                ..*flow
            })),
            ports: node_ports(&node.core),
            member_addresses: member_addresses(&node.core),
            kept_services: node.zone_services_status.kept_services(&node.core),
            path_to_source: kernel.unreachable_routes.path_to(flow.src.to_ip()),
            path_to_destination: kernel.unreachable_routes.path_to(flow.dst.to_ip()),
            is_services_filter_unenforced: node.zone_services_status.enforcement_error().is_some(),
        }
    }

    /// Evaluates a port's `services` list for the flow.
    pub(super) fn evaluate_zone_services<'a>(
        &self,
        services: Option<&'a ServiceList>,
        flow: &Tuple,
    ) -> ServiceVerdict<'a> {
        match services.filter(|_| !self.is_services_filter_unenforced) {
            None => ServiceVerdict::Unrestricted,
            Some(_) if self.ports.is_always_permitted(flow, &self.member_addresses) => {
                ServiceVerdict::AlwaysAllowed
            }
            Some(services) => self.evaluate_list(services, flow),
        }
    }

    /// Evaluates a zone's `services` list for a flow from a VPN tunnel, which reaches only listed services.
    pub(super) fn evaluate_tunnel_services<'a>(
        &self,
        services: Option<&'a ServiceList>,
        flow: &Tuple,
    ) -> ServiceVerdict<'a> {
        services.map_or(ServiceVerdict::NoListForTunnel, |it| self.evaluate_list(it, flow))
    }

    fn evaluate_list<'a>(&self, services: &'a ServiceList, flow: &Tuple) -> ServiceVerdict<'a> {
        services
            .find_permitting(&self.ports, flow)
            .map_or(ServiceVerdict::Refused, |it| ServiceVerdict::AllowedBy(&it.name))
    }
}

/// Returns true if `/proc/net` lists a socket that would accept the flow.
fn has_listener(flow: &Tuple) -> bool {
    [proto::TCP, proto::UDP].contains(&flow.protocol)
        && list_sockets(flow.protocol)
            .iter()
            .any(|it| it.listens_at((flow.dst.to_ip(), flow.dst_port).into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{SocketAddr, TcpListener, UdpSocket};

    fn test_flow(protocol: u8, source: &str, to: SocketAddr) -> Tuple {
        let src = source.parse::<IpAddr>().unwrap().into();
        Tuple { src, dst: to.ip().into(), src_port: 50_000, dst_port: to.port(), protocol }
    }

    /// Fails if a host that `services` refuses gets the same verdict as a permitted one.
    #[test]
    fn zone_services_decide_access_to_node() {
        let policy = "[[zone]]\nname = \"lan\"\nservices = [\"metrics\", { service = \"ssh\", source = [\"10.0.0.7\"] }]\n\
                      [[zone]]\nname = \"wan\"\n[[rule]]\nname = \"r\"\nfrom = \"lan\"\nto = \"wan\"\nsource = [\"any\"]\n\
                      destination = [\"any\"]\napplication = [\"any\"]\naction = \"permit\"\n";
        let file = tidegate_policy::check_committed_policy(policy, "p").parsed_policy.unwrap();
        let lan = ServiceList::resolve(&file, file.zones[0].permitted_host_services.as_ref().unwrap());
        let list = |zone| (zone == "lan").then_some(&lan);
        let local_state = LocalDeliveryState {
            ports: NodePorts { cluster_udp_ports: [7400, 7401].into(), metrics_port: Some(9477) },
            member_addresses: ["10.0.0.2".parse().unwrap()].into(),
            ..LocalDeliveryState::default()
        };
        for (zone, protocol, source, port, expected) in [
            ("lan", proto::TCP, "10.0.0.7", 22, ServiceVerdict::AllowedBy("ssh")),
            ("lan", proto::TCP, "10.0.0.8", 22, ServiceVerdict::Refused),
            ("lan", proto::UDP, "10.0.0.7", 22, ServiceVerdict::Refused),
            ("lan", proto::TCP, "10.0.0.8", 9477, ServiceVerdict::AllowedBy("metrics")),
            ("lan", proto::UDP, "10.0.0.2", 7401, ServiceVerdict::AlwaysAllowed),
            ("lan", proto::UDP, "10.0.0.8", 7401, ServiceVerdict::Refused),
            ("wan", proto::TCP, "10.0.0.8", 22, ServiceVerdict::Unrestricted),
        ] {
            let flow = test_flow(protocol, source, SocketAddr::new("10.0.0.1".parse().unwrap(), port));
            assert_eq!(local_state.evaluate_zone_services(list(zone), &flow), expected, "{zone} {flow:?}");
        }
        let ssh = test_flow(proto::TCP, "10.0.0.8", "10.0.0.1:22".parse().unwrap());
        let unenforced =
            LocalDeliveryState { is_services_filter_unenforced: true, ..LocalDeliveryState::default() };
        assert_eq!(
            unenforced.evaluate_zone_services(list("lan"), &ssh),
            ServiceVerdict::Unrestricted,
            "`nft` is missing"
        );
        // Tunnels fail closed, and have no traffic that is always allowed.
        assert_eq!(unenforced.evaluate_tunnel_services(list("lan"), &ssh), ServiceVerdict::Refused);
        assert_eq!(local_state.evaluate_tunnel_services(list("wan"), &ssh), ServiceVerdict::NoListForTunnel);
        let heartbeat = test_flow(proto::UDP, "10.0.0.2", "10.0.0.1:7401".parse().unwrap());
        assert_eq!(local_state.evaluate_tunnel_services(list("lan"), &heartbeat), ServiceVerdict::Refused);
    }

    /// Fails if a wildcard or dual-stack listener is missed, or if a closed socket is found.
    #[test]
    fn listening_sockets_are_detected() {
        for bind_address in ["127.0.0.1:0", "0.0.0.0:0", "[::]:0"] {
            let (tcp, udp) =
                (TcpListener::bind(bind_address).unwrap(), UdpSocket::bind(bind_address).unwrap());
            let [tcp_address, udp_address] = [tcp.local_addr(), udp.local_addr()]
                .map(|address| SocketAddr::new("127.0.0.1".parse().unwrap(), address.unwrap().port()));
            let listeners_found = || {
                [(proto::TCP, tcp_address), (proto::UDP, udp_address)]
                    .map(|(protocol, address)| has_listener(&test_flow(protocol, "127.0.0.1", address)))
            };
            assert_eq!(listeners_found(), [true; 2], "{bind_address}");
            drop((tcp, udp));
            assert_eq!(listeners_found(), [false; 2], "{bind_address}");
        }
    }
}
