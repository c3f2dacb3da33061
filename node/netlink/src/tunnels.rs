//! Routes to VPN clients (B8), through this node's tunnels or through the node that serves them. These routes
//! take precedence over the kernel's, which does not know about the tunnels.

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use tidegate_dataplane::addr::{Addr, Mac};
use tidegate_dataplane::names::ZoneId;
use tidegate_dataplane::route::{
    NextHop, PortId, PortInfo, Route, RoutingRule, SnapshotBuilder, TUNNEL_PORT, TableId, Then, TunnelEnd,
};

/// MAC addresses at the two ends of the virtual tunnel port.
pub const TUNNEL_MACS: [Mac; 2] = [Mac([2, 0x74, 0x67, 0, 0, 1]), Mac([2, 0x74, 0x67, 0, 0, 2])];
/// The placeholder next hop for all VPN clients whose tunnels terminate on this node.
const CLIENTS: IpAddr = IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1));

/// How VPN clients are reached from this node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum WayToTunnels {
    /// No node serves the tunnels, or that node is unreachable.
    #[default]
    None,
    /// The tunnels terminate on this node.
    Here,
    /// The tunnels terminate on the node that answers for the virtual addresses below.
    Through {
        /// The interface on which that node is reached.
        port: PortId,
        /// The IPv4 and IPv6 virtual address on that interface.
        holder: [Option<Addr>; 2],
        /// The MAC address that currently answers for each, if known.
        macs: [Option<Mac>; 2],
    },
}

/// The VPN gateway's state that affects forwarding.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TunnelRoutes {
    /// Prefixes of VPN clients and WireGuard peers, with their tunnel's zone and MTU. The longest match wins.
    pub prefixes: Vec<(IpNet, TunnelEnd)>,
    /// The zone of tunnels that do not set their own.
    pub zone: Option<ZoneId>,
    /// The path to the tunnels.
    pub way: WayToTunnels,
    /// The interface over which nodes pass tunnel traffic to each other.
    pub inside: Option<PortId>,
    /// The IPv4 and IPv6 source addresses of ICMP errors to clients.
    pub answers_from: [Option<Addr>; 2],
}

impl TunnelRoutes {
    /// Fills in the serving node's MAC addresses from `known`, which maps each virtual address to the MAC
    /// address that was seen answering for it.
    pub(super) fn with_holders(mut self, known: &BTreeMap<(PortId, Addr), Mac>) -> TunnelRoutes {
        if let WayToTunnels::Through { port, holder, macs } = &mut self.way {
            *macs = holder.map(|address| known.get(&(*port, address?)).copied());
        }
        self
    }

    /// Returns the actual egress port. This differs from `port` only for the tunnel port, when another node
    /// serves the tunnels.
    pub(super) fn device_port(&self, port: PortId) -> PortId {
        match self.way {
            WayToTunnels::Through { port: by, .. } if port == TUNNEL_PORT => by,
            _ => port,
        }
    }

    /// Adds the tunnel port and its neighbours to the snapshot, and the tunnel routes to `table`. Returns the
    /// rules that select this table. Does nothing if there are no tunnel prefixes.
    pub(super) fn put_into(&self, b: &mut SnapshotBuilder, table: TableId) -> Vec<RoutingRule> {
        let Some(mtu) = self.prefixes.iter().map(|(_, end)| end.mtu).max() else { return Vec::new() };
        b.port(PortInfo {
            id: TUNNEL_PORT,
            name: "tunnel".into(),
            mac: TUNNEL_MACS[0],
            mtu: mtu.into(),
            up: true,
            zone: self.zone,
            ipv4: self.answers_from[0],
            ipv6: self.answers_from[1],
            partial_checksums: false,
        });
        match self.way {
            WayToTunnels::None => {}
            WayToTunnels::Here => {
                b.neighbour(TUNNEL_PORT, Addr::from(CLIENTS), TUNNEL_MACS[1]);
                b.tunnels_by(self.inside);
            }
            WayToTunnels::Through { port, holder, macs } => {
                for (address, mac) in holder.into_iter().zip(macs) {
                    if let (Some(address), Some(mac)) = (address, mac) {
                        b.neighbour_through(TUNNEL_PORT, address, port, mac);
                    }
                }
            }
        }
        for (prefix, end) in &self.prefixes {
            b.route_in(table, *prefix, self.route(prefix)).tunnel(*prefix, *end);
        }
        let rule = |all: IpNet| RoutingRule::all(all, Then::Ask { table, longer_than: None });
        vec![rule(Ipv4Net::default().into()), rule(Ipv6Net::default().into())]
    }

    fn route(&self, prefix: &IpNet) -> Route {
        let next_hop = match self.way {
            WayToTunnels::None => None,
            WayToTunnels::Here => Some(Addr::from(CLIENTS)),
            WayToTunnels::Through { holder: [v4, v6], .. } => {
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
    use crate::derive::{Derived, snapshot};
    use std::sync::Arc;
    use tidegate_dataplane::route::{Egress, Resolution, RouteKey, Snapshot};

    const INSIDE: PortId = PortId(1);
    const TUNNELS: ZoneId = ZoneId(7);
    const BRANCH: ZoneId = ZoneId(8);

    fn addr(text: &str) -> Addr {
        text.parse::<IpAddr>().unwrap().into()
    }

    fn derived(way: WayToTunnels) -> Derived {
        let inside = PortInfo {
            id: INSIDE,
            name: Arc::from("inside"),
            mac: Mac([2; 6]),
            mtu: 1500,
            up: true,
            zone: Some(ZoneId(1)),
            ipv4: None,
            ipv6: None,
            partial_checksums: false,
        };
        let tunnels = TunnelRoutes {
            prefixes: vec![
                ("10.99.0.0/24".parse().unwrap(), TunnelEnd { zone: None, mtu: 1280 }),
                ("10.99.0.8/32".parse().unwrap(), TunnelEnd { zone: Some(BRANCH), mtu: 1420 }),
            ],
            zone: Some(TUNNELS),
            way,
            inside: Some(INSIDE),
            answers_from: [None; 2],
        };
        let mut derived = Derived { infos: vec![inside], tunnels, ..Derived::default() };
        // A conflicting kernel route for the clients' prefix.
        let hop = NextHop { port: Some(INSIDE), gateway: Some(addr("10.0.2.9")), weight: 1, mtu: None };
        derived.routes.main.insert("10.99.0.0/24".parse().unwrap(), Route::Via(vec![hop]));
        derived.neighbours.insert((INSIDE, addr("10.0.2.9")), Mac([3; 6]));
        derived
    }

    fn way(snapshot: &Snapshot) -> Option<Egress> {
        way_to(snapshot, "10.99.0.7")
    }

    fn way_to(snapshot: &Snapshot, host: &str) -> Option<Egress> {
        let key = RouteKey { src: addr("10.0.2.5"), dst: addr(host), input: Some(INSIDE) };
        match snapshot.resolve(&key, 0) {
            Resolution::Way { egress: Some(id), .. } => snapshot.egress(id),
            _ => None,
        }
    }

    #[test]
    fn clients_are_reached_here_through_their_node_or_not_at_all() {
        // Fails if the kernel's route wins, or if the path through another node has a different zone.
        // Sessions from a tunnel on that node would then not match here.
        let here = way(&snapshot(&derived(WayToTunnels::Here), 1)).unwrap();
        assert_eq!((here.port, here.dst_mac, here.zone), (TUNNEL_PORT, TUNNEL_MACS[1], Some(TUNNELS)));
        assert_eq!(snapshot(&derived(WayToTunnels::Here), 1).tunnels_by(), Some(INSIDE));
        let holder = [Some(addr("10.0.2.1")), None];
        let mut through = derived(WayToTunnels::Through { port: INSIDE, holder, macs: [None; 2] });
        assert_eq!(way(&snapshot(&through, 1)), None, "nobody has said where it is");
        let known = BTreeMap::from([((INSIDE, addr("10.0.2.1")), Mac([9; 6]))]);
        through.tunnels = through.tunnels.with_holders(&known);
        let there = way(&snapshot(&through, 1)).unwrap();
        assert_eq!((there.port, there.dst_mac, there.zone), (INSIDE, Mac([9; 6]), Some(TUNNELS)));
        assert_eq!(way(&snapshot(&derived(WayToTunnels::None), 1)), None);
    }

    #[test]
    fn a_peer_has_its_own_zone_on_all_nodes_and_its_own_mtu() {
        // Fails if a WireGuard peer's own zone or MTU is ignored, or if the node that relays its packets puts
        // it in a different zone.
        let here = snapshot(&derived(WayToTunnels::Here), 1);
        let of = |snapshot: &Snapshot, host| way_to(snapshot, host).map(|way| (way.zone, way.mtu));
        assert_eq!(of(&here, "10.99.0.7"), Some((Some(TUNNELS), 1280)));
        assert_eq!(of(&here, "10.99.0.8"), Some((Some(BRANCH), 1420)));
        assert_eq!(here.zone_behind(TUNNEL_PORT, addr("10.99.0.8")), Some(BRANCH));
        assert_eq!(here.zone_behind(INSIDE, addr("10.99.0.8")), Some(ZoneId(1)), "only out of its tunnel");
        let (holder, macs) = ([Some(addr("10.0.2.1")), None], [Some(Mac([9; 6])), None]);
        let there = snapshot(&derived(WayToTunnels::Through { port: INSIDE, holder, macs }), 1);
        assert_eq!(of(&there, "10.99.0.8"), Some((Some(BRANCH), 1500)));
    }
}
