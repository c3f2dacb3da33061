//! Explains traffic to the node itself: whether the zone's `services` list allows it, and whether a program
//! is listening.

use crate::node::Node;
use crate::services::matching::NodePorts;
use crate::services::{node_ports, virtual_services};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use tidegate_config::local_sockets::list_sockets;
use tidegate_dataplane::addr::{Tuple, proto};
use tidegate_netlink::{ForwardingState, OwnPacketPath};
use tidegate_rules::{PolicyFile, ServiceEndpoint, ZoneService};

/// The node-local state that determines what happens to a flow addressed to this node.
#[derive(Default)]
pub(super) struct LocalDeliveryState {
    /// True if a local program is listening for the flow.
    pub(super) has_listener: bool,
    pub(super) ports: NodePorts,
    pub(super) member_addresses: BTreeSet<IpAddr>,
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
        let mut member_addresses: BTreeSet<IpAddr> = BTreeSet::new();
        if let Some(cluster) = node.core.membership.cluster() {
            for (id, member) in &cluster.subscribe_state().borrow().members {
                if *id != cluster.local_node_id() {
                    member_addresses.extend(member.addresses.iter().map(|address| address.ip()));
                }
            }
        }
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
            member_addresses,
            path_to_source: kernel.unreachable_routes.path_to(flow.src.to_ip()),
            path_to_destination: kernel.unreachable_routes.path_to(flow.dst.to_ip()),
            is_services_filter_unenforced: node.zone_services_status.enforcement_error().is_some(),
        }
    }

    /// Evaluates the `services` list of `zone` for the flow.
    pub(super) fn evaluate_zone_services<'a>(
        &self,
        file: &'a PolicyFile,
        zone: &str,
        flow: &Tuple,
    ) -> ServiceVerdict<'a> {
        let Some(services) = zone_services(file, zone).filter(|_| !self.is_services_filter_unenforced) else {
            return ServiceVerdict::Unrestricted;
        };
        let source = flow.src.to_ip();
        let is_to_link_local = matches!(flow.dst.to_ip(), IpAddr::V6(it) if it.is_unicast_link_local());
        let is_dhcp_reply = flow.protocol == proto::UDP
            && matches!(
                (flow.src_port, flow.dst_port, is_to_link_local),
                (67, 68, _) | (547, 546, _) | (_, 546, true)
            );
        if self.ports.is_cluster_traffic(flow) && self.member_addresses.contains(&source) || is_dhcp_reply {
            return ServiceVerdict::AlwaysAllowed;
        }
        self.evaluate_list(file, services, flow)
    }

    /// Evaluates the `services` list of `zone` for a flow from a VPN tunnel, which reaches only listed services.
    pub(super) fn evaluate_tunnel_services<'a>(
        &self,
        file: &'a PolicyFile,
        zone: &str,
        flow: &Tuple,
    ) -> ServiceVerdict<'a> {
        zone_services(file, zone)
            .map_or(ServiceVerdict::NoListForTunnel, |it| self.evaluate_list(file, it, flow))
    }

    fn evaluate_list<'a>(
        &self,
        file: &'a PolicyFile,
        services: &[ZoneService],
        flow: &Tuple,
    ) -> ServiceVerdict<'a> {
        self.ports.find_permitting_service(file, services, flow).map_or(ServiceVerdict::Refused, |service| {
            ServiceVerdict::AllowedBy(file.service_name(service.service_ref))
        })
    }
}

fn zone_services<'a>(file: &'a PolicyFile, zone: &str) -> Option<&'a [ZoneService]> {
    file.zones.iter().find(|it| *it.name == *zone)?.permitted_host_services.as_deref()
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
        let file = tidegate_policy::check(policy, "p").parsed_policy.unwrap();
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
            assert_eq!(local_state.evaluate_zone_services(&file, zone, &flow), expected, "{zone} {flow:?}");
        }
        let ssh = test_flow(proto::TCP, "10.0.0.8", "10.0.0.1:22".parse().unwrap());
        let unenforced =
            LocalDeliveryState { is_services_filter_unenforced: true, ..LocalDeliveryState::default() };
        assert_eq!(
            unenforced.evaluate_zone_services(&file, "lan", &ssh),
            ServiceVerdict::Unrestricted,
            "`nft` is missing"
        );
        // Tunnels fail closed, and have no traffic that is always allowed.
        assert_eq!(unenforced.evaluate_tunnel_services(&file, "lan", &ssh), ServiceVerdict::Refused);
        assert_eq!(local_state.evaluate_tunnel_services(&file, "wan", &ssh), ServiceVerdict::NoListForTunnel);
        let heartbeat = test_flow(proto::UDP, "10.0.0.2", "10.0.0.1:7401".parse().unwrap());
        assert_eq!(local_state.evaluate_tunnel_services(&file, "lan", &heartbeat), ServiceVerdict::Refused);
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
