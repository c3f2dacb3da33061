//! Routes to VPN clients (B8), through this node's tunnels or through the node that serves them. These routes
//! take precedence over the kernel's, which does not know about the tunnels.

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use tidegate_dataplane::addr::{Addr, Mac};
use tidegate_dataplane::names::ZoneId;
use tidegate_dataplane::route::{
    NextHop, PortId, PortInfo, Route, RoutingAction, RoutingRule, SnapshotBuilder, TUNNEL_PORT, TableId,
    TunnelInfo,
};

/// MAC addresses at the two ends of the virtual tunnel port.
pub const TUNNEL_PORT_MACS: [Mac; 2] = [Mac([2, 0x74, 0x67, 0, 0, 1]), Mac([2, 0x74, 0x67, 0, 0, 2])];
/// The placeholder next hop for all VPN clients whose tunnels terminate on this node.
const PLACEHOLDER_CLIENT_NEXT_HOP: IpAddr = IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1));

/// How VPN clients are reached from this node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum TunnelPath {
    /// No node serves the tunnels, or that node is unreachable.
    #[default]
    None,
    /// The tunnels terminate on this node.
    Local,
    /// The tunnels terminate on another node, which is the active node for `virtual_addresses`.
    ViaActiveNode {
        /// The interface on which that node is reached.
        port: PortId,
        /// The IPv4 and IPv6 virtual address on that interface.
        virtual_addresses: [Option<Addr>; 2],
        /// The MAC address that currently answers for each, if known.
        macs: [Option<Mac>; 2],
    },
}

/// The VPN gateway's state that affects forwarding.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TunnelRoutes {
    /// Prefixes of VPN clients and WireGuard peers, with their tunnel's zone and MTU. The longest match wins.
    pub prefixes: Vec<(IpNet, TunnelInfo)>,
    /// The zone of tunnels that do not set their own.
    pub default_zone: Option<ZoneId>,
    pub path: TunnelPath,
    /// The interface over which nodes pass tunnel traffic to each other.
    pub inter_node_relay_port: Option<PortId>,
    /// The IPv4 and IPv6 source addresses of ICMP errors to clients.
    pub icmp_source_by_family: [Option<Addr>; 2],
}

impl TunnelRoutes {
    /// Fills in the serving node's MAC addresses from `known_macs`, which maps each virtual address to the
    /// MAC address that was seen answering for it.
    pub(super) fn with_virtual_address_macs(
        mut self,
        known_macs: &BTreeMap<(PortId, Addr), Mac>,
    ) -> TunnelRoutes {
        if let TunnelPath::ViaActiveNode { port, virtual_addresses, macs } = &mut self.path {
            *macs = virtual_addresses.map(|address| known_macs.get(&(*port, address?)).copied());
        }
        self
    }

    /// Returns the actual egress port. This differs from `port` only for the tunnel port, when another node
    /// serves the tunnels.
    pub(super) fn effective_egress_port(&self, port: PortId) -> PortId {
        match self.path {
            TunnelPath::ViaActiveNode { port: relay_port, .. } if port == TUNNEL_PORT => relay_port,
            _ => port,
        }
    }

    /// Adds the tunnel port and its neighbours to the snapshot, and the tunnel routes to `table`. Returns the
    /// rules that select this table. Does nothing if there are no tunnel prefixes.
    pub(super) fn add_to_snapshot(&self, builder: &mut SnapshotBuilder, table: TableId) -> Vec<RoutingRule> {
        let Some(mtu) = self.prefixes.iter().map(|(_, tunnel)| tunnel.mtu).max() else { return Vec::new() };
        builder.port(PortInfo {
            id: TUNNEL_PORT,
            name: "tunnel".into(),
            mac: TUNNEL_PORT_MACS[0],
            mtu: mtu.into(),
            up: true,
            zone: self.default_zone,
            icmp_source_v4: self.icmp_source_by_family[0],
            icmp_source_v6: self.icmp_source_by_family[1],
            accepts_partial_checksums: false,
        });
        match self.path {
            TunnelPath::None => {}
            TunnelPath::Local => {
                builder.add_neighbour(
                    TUNNEL_PORT,
                    Addr::from(PLACEHOLDER_CLIENT_NEXT_HOP),
                    TUNNEL_PORT_MACS[1],
                );
                builder.tunnel_relay_port(self.inter_node_relay_port);
            }
            TunnelPath::ViaActiveNode { port, virtual_addresses, macs } => {
                for (address, mac) in virtual_addresses.into_iter().zip(macs) {
                    if let (Some(address), Some(mac)) = (address, mac) {
                        builder.neighbour_via_physical_port(TUNNEL_PORT, address, port, mac);
                    }
                }
            }
        }
        for (prefix, tunnel) in &self.prefixes {
            builder
                .route_in_table(table, *prefix, self.route_for_prefix(prefix))
                .add_tunnel(*prefix, *tunnel);
        }
        let rule = |default_prefix: IpNet| {
            RoutingRule::match_all(default_prefix, RoutingAction::Lookup { table, suppress_prefix_len: None })
        };
        vec![rule(Ipv4Net::default().into()), rule(Ipv6Net::default().into())]
    }

    fn route_for_prefix(&self, prefix: &IpNet) -> Route {
        let next_hop = match self.path {
            TunnelPath::None => None,
            TunnelPath::Local => Some(Addr::from(PLACEHOLDER_CLIENT_NEXT_HOP)),
            TunnelPath::ViaActiveNode { virtual_addresses: [v4, v6], .. } => {
                if prefix.addr().is_ipv4() {
                    v4
                } else {
                    v6
                }
            }
        };
        // Without a next hop, drop silently, so that hosts get no ICMP error while the gateway fails over.
        next_hop.map_or(Route::Blackhole, |gateway| {
            Route::Via(vec![NextHop {
                port: Some(TUNNEL_PORT),
                gateway: Some(gateway),
                weight: 1,
                mtu: None,
            }])
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::derive::{ForwardingState, build_snapshot};
    use std::sync::Arc;
    use tidegate_dataplane::route::{Egress, RouteKey, RouteResolution, RouteSnapshot};

    const INSIDE_PORT: PortId = PortId(1);
    const TUNNELS_ZONE: ZoneId = ZoneId(7);
    const BRANCH_ZONE: ZoneId = ZoneId(8);

    fn addr(text: &str) -> Addr {
        text.parse::<IpAddr>().unwrap().into()
    }

    fn forwarding_state(path: TunnelPath) -> ForwardingState {
        let inside_port = PortInfo {
            id: INSIDE_PORT,
            name: Arc::from("inside"),
            mac: Mac([2; 6]),
            mtu: 1500,
            up: true,
            zone: Some(ZoneId(1)),
            icmp_source_v4: None,
            icmp_source_v6: None,
            accepts_partial_checksums: false,
        };
        let tunnel_routes = TunnelRoutes {
            prefixes: vec![
                ("10.99.0.0/24".parse().unwrap(), TunnelInfo { zone: None, mtu: 1280 }),
                ("10.99.0.8/32".parse().unwrap(), TunnelInfo { zone: Some(BRANCH_ZONE), mtu: 1420 }),
            ],
            default_zone: Some(TUNNELS_ZONE),
            path,
            inter_node_relay_port: Some(INSIDE_PORT),
            icmp_source_by_family: [None; 2],
        };
        let mut state =
            ForwardingState { port_infos: vec![inside_port], tunnel_routes, ..ForwardingState::default() };
        // A conflicting kernel route for the clients' prefix.
        let hop = NextHop { port: Some(INSIDE_PORT), gateway: Some(addr("10.0.2.9")), weight: 1, mtu: None };
        state.routes.main_table.insert("10.99.0.0/24".parse().unwrap(), Route::Via(vec![hop]));
        state.neighbour_macs.set((INSIDE_PORT, addr("10.0.2.9")), Some(Mac([3; 6])));
        state
    }

    fn client_egress(snapshot: &RouteSnapshot) -> Option<Egress> {
        egress_to(snapshot, "10.99.0.7")
    }

    fn egress_to(snapshot: &RouteSnapshot, host: &str) -> Option<Egress> {
        let key = RouteKey::between(addr("10.0.2.5"), addr(host), Some(INSIDE_PORT));
        match snapshot.resolve_route(&key, 0) {
            RouteResolution::Routed { egress: Some(id), .. } => snapshot.resolve_egress(id),
            _ => None,
        }
    }

    #[test]
    fn client_egress_depends_on_tunnel_path() {
        // Fails if the kernel's route wins, or if the path through another node has a different zone.
        // Sessions from a tunnel on that node would then not match here.
        let local = client_egress(&build_snapshot(&forwarding_state(TunnelPath::Local), 1)).unwrap();
        assert_eq!(
            (local.port, local.dst_mac, local.zone),
            (TUNNEL_PORT, TUNNEL_PORT_MACS[1], Some(TUNNELS_ZONE))
        );
        assert_eq!(
            build_snapshot(&forwarding_state(TunnelPath::Local), 1).tunnel_relay_port(),
            Some(INSIDE_PORT)
        );
        let virtual_addresses = [Some(addr("10.0.2.1")), None];
        let mut relayed_state = forwarding_state(TunnelPath::ViaActiveNode {
            port: INSIDE_PORT,
            virtual_addresses,
            macs: [None; 2],
        });
        assert_eq!(client_egress(&build_snapshot(&relayed_state, 1)), None, "nobody has said where it is");
        let known_macs = BTreeMap::from([((INSIDE_PORT, addr("10.0.2.1")), Mac([9; 6]))]);
        relayed_state.tunnel_routes = relayed_state.tunnel_routes.with_virtual_address_macs(&known_macs);
        let relayed = client_egress(&build_snapshot(&relayed_state, 1)).unwrap();
        assert_eq!(
            (relayed.port, relayed.dst_mac, relayed.zone),
            (INSIDE_PORT, Mac([9; 6]), Some(TUNNELS_ZONE))
        );
        assert_eq!(client_egress(&build_snapshot(&forwarding_state(TunnelPath::None), 1)), None);
    }

    #[test]
    fn peer_keeps_own_zone_and_mtu() {
        // Fails if a WireGuard peer's own zone or MTU is ignored, or if the node that relays its packets puts
        // it in a different zone.
        let local = build_snapshot(&forwarding_state(TunnelPath::Local), 1);
        let zone_and_mtu = |snapshot: &RouteSnapshot, host| {
            egress_to(snapshot, host).map(|egress| (egress.zone, egress.mtu))
        };
        assert_eq!(zone_and_mtu(&local, "10.99.0.7"), Some((Some(TUNNELS_ZONE), 1280)));
        assert_eq!(zone_and_mtu(&local, "10.99.0.8"), Some((Some(BRANCH_ZONE), 1420)));
        assert_eq!(local.host_zone_by_port_id(TUNNEL_PORT, addr("10.99.0.8")), Some(BRANCH_ZONE));
        assert_eq!(
            local.host_zone_by_port_id(INSIDE_PORT, addr("10.99.0.8")),
            Some(ZoneId(1)),
            "only out of its tunnel"
        );
        let (virtual_addresses, macs) = ([Some(addr("10.0.2.1")), None], [Some(Mac([9; 6])), None]);
        let relayed = build_snapshot(
            &forwarding_state(TunnelPath::ViaActiveNode { port: INSIDE_PORT, virtual_addresses, macs }),
            1,
        );
        assert_eq!(zone_and_mtu(&relayed, "10.99.0.8"), Some((Some(BRANCH_ZONE), 1500)));
    }
}
