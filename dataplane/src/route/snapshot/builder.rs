//! Assembles a [`RouteSnapshot`].

use super::{PortInfo, RouteSnapshot, UplinkGateway};
use crate::addr::{Addr, Mac};
use crate::route::neighbours::{Adjacency, NeighbourTable};
use crate::route::table::{DEFAULT_PREFIX_LEN_MAX, Route, RouteDetails, RouteTable};
use crate::route::tunnels::{TunnelInfo, TunnelTable};
use crate::route::{
    IpsecPolicies, MulticastRoutes, PortHashing, PortId, RoutingAction, RoutingRule, TUNNEL_PORT, TableId,
};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};

const DISTINCT_ROUTE_MTUS_MAX: usize = 254;

/// Builds a [`RouteSnapshot`].
#[derive(Clone, Debug)]
pub struct SnapshotBuilder(RouteSnapshot);

impl SnapshotBuilder {
    /// Creates an empty builder. Successive snapshots must have different values of `generation`.
    pub fn new(generation: u32) -> Self {
        let main_table_rules = |default_prefix| {
            vec![RoutingRule::match_all(
                default_prefix,
                RoutingAction::Lookup { table: TableId::MAIN, suppress_prefix_len: None },
            )]
        };
        SnapshotBuilder(RouteSnapshot {
            generation,
            routing_digest: 0,
            ports: Vec::new(),
            mtu_limited_ports: BTreeSet::new(),
            ipv6_mtus: BTreeMap::new(),
            source_addresses_by_port: Vec::new(),
            tables: Vec::new(),
            default_route_ports: BTreeSet::new(),
            default_hops: BTreeSet::new(),
            uplinks: Vec::new(),
            are_uplinks_overridden: [false; 2],
            gateways: Default::default(),
            ipsec_policies: IpsecPolicies::default(),
            port_hashing: PortHashing::default(),
            active_bond_members: Vec::new(),
            rules_v4: main_table_rules(Ipv4Net::default().into()),
            rules_v6: main_table_rules(Ipv6Net::default().into()),
            has_rules_matching_ingress_port: false,
            local_addresses: BTreeSet::new(),
            neighbours: NeighbourTable::default(),
            route_mtus: Vec::new(),
            multicast_routes: MulticastRoutes::default(),
            tunnel_relay_port: None,
            tunnels: TunnelTable::default(),
        })
    }

    /// Adds an interface, replacing any with the same ID.
    pub fn port(&mut self, port: PortInfo) -> &mut Self {
        self.add_to_routing_digest((port.id, port.up, port.zone, port.icmp_source_v4));
        let index: usize = port.id.0.into();
        *element_or_default(&mut self.0.ports, index) = Some(port);
        self
    }

    /// Lowers the MTU of an interface that was already added to `forwarding_mtu`, the largest packet that the
    /// node can forward there. The engine then clamps the TCP MSS on that interface, and answers truncated
    /// packets with the path MTU.
    pub fn limit_port_mtu(&mut self, port: PortId, forwarding_mtu: u32) -> &mut Self {
        if let Some(Some(info)) = self.0.ports.get_mut(usize::from(port.0)) {
            info.mtu = info.mtu.min(forwarding_mtu);
            self.0.mtu_limited_ports.insert(port);
        }
        self
    }

    /// Lowers the MTU of an interface for IPv6 only. The value counts as one of the distinct MTUs of routes.
    pub fn set_ipv6_mtu(&mut self, port: PortId, mtu: u32) -> &mut Self {
        self.register_route_mtu(mtu);
        self.0.ipv6_mtus.insert(port, mtu);
        self
    }

    /// Sets the interface on which other nodes forward packets to the tunnels that terminate on this node.
    pub fn tunnel_relay_port(&mut self, port: Option<PortId>) -> &mut Self {
        self.0.tunnel_relay_port = port;
        self
    }

    /// Records that `prefix` is reached through a tunnel with the given zone and MTU.
    pub fn add_tunnel(&mut self, prefix: IpNet, tunnel: TunnelInfo) -> &mut Self {
        self.register_route_mtu(tunnel.mtu.into());
        self.add_to_routing_digest((prefix, tunnel.zone, tunnel.mtu));
        self.0.tunnels.insert(prefix, tunnel);
        self
    }

    /// Adds a route to the main table, replacing any for the same prefix. A snapshot supports 254 distinct
    /// MTUs for routes and tunnels combined; routes with further values are treated as having no MTU.
    pub fn add_route(&mut self, prefix: IpNet, route: Route) -> &mut Self {
        self.route_in_table(TableId::MAIN, prefix, route)
    }

    /// Like [`SnapshotBuilder::add_route`], but adds the route to `table`.
    pub fn route_in_table(&mut self, table: TableId, prefix: IpNet, route: Route) -> &mut Self {
        self.table_mut(table).insert(prefix, route);
        self
    }

    /// Adds the preferred source address and the backup next hops of a prefix in `table`.
    pub fn add_route_details(&mut self, table: TableId, prefix: IpNet, details: RouteDetails) -> &mut Self {
        self.table_mut(table).insert_details(prefix, details);
        self
    }

    /// Adds an address, with its prefix length, that the interface `port` may use as a source. Call this in
    /// the kernel's order of preference.
    pub fn add_source_address(&mut self, port: PortId, address: IpNet) -> &mut Self {
        self.add_to_routing_digest((port, address));
        element_or_default(&mut self.0.source_addresses_by_port, port.0.into()).push(address);
        self
    }

    /// Adds the gateway of an `[[uplink]]`.
    pub fn declare_uplink(&mut self, port: PortId, gateway: Addr, is_up: bool) -> &mut Self {
        let uplink = UplinkGateway { port, gateway: Some(gateway), is_v4: gateway.is_v4(), is_up };
        self.add_to_routing_digest(uplink);
        self.0.uplinks.push(uplink);
        self.register_gateway(Some(port), Some(gateway));
        self
    }

    /// Records, for IPv4 and IPv6, whether another default route in the main table takes precedence over the uplinks.
    pub fn set_uplinks_overridden(&mut self, by_family: [bool; 2]) -> &mut Self {
        self.add_to_routing_digest(by_family);
        self.0.are_uplinks_overridden = by_family;
        self
    }

    fn add_undeclared_uplinks(&mut self) {
        let RouteSnapshot { tables, uplinks, .. } = &mut self.0;
        for (default, is_v4) in default_prefixes() {
            if uplinks.iter().all(|it| it.is_v4 != is_v4)
                && let Some(entry) = tables.first().and_then(|main| main.entry(&default))
            {
                entry.for_each_hop(|hop| {
                    uplinks.extend(hop.port.map(|port| UplinkGateway {
                        port,
                        gateway: hop.gateway,
                        is_v4,
                        is_up: false,
                    }))
                });
            }
        }
    }

    fn table_mut(&mut self, table: TableId) -> &mut RouteTable {
        element_or_default(&mut self.0.tables, table.0.into())
    }

    fn add_to_routing_digest(&mut self, item: impl Hash) {
        let hash: u64 = BuildHasherDefault::<DefaultHasher>::default().hash_one(item);
        self.0.routing_digest = self.0.routing_digest.wrapping_add(hash);
    }

    /// Replaces all routing tables, which are given in [`TableId`] order, and all neighbours.
    pub fn set_tables(&mut self, tables: Vec<RouteTable>, neighbours: NeighbourTable) -> &mut Self {
        (self.0.tables, self.0.neighbours) = (tables, neighbours);
        self
    }

    fn register_hops(&mut self, tables: &[RouteTable]) {
        for (default, is_v4) in default_prefixes() {
            for entry in tables.iter().filter_map(|table| table.entry(&default)) {
                entry.for_each_hop(|hop| {
                    self.0.default_route_ports.extend(hop.port.map(|port| (port, is_v4)));
                    self.register_gateway(hop.port, hop.gateway);
                });
            }
            for prefix in (0..=DEFAULT_PREFIX_LEN_MAX).flat_map(|len| default.subnets(len)).flatten() {
                for entry in tables.iter().filter_map(|table| table.entry(&prefix)) {
                    entry.for_each_hop(|hop| {
                        let port = hop.port.filter(|port| *port != TUNNEL_PORT);
                        self.0.default_hops.extend(port.map(|port| (port, is_v4, hop.gateway)));
                    });
                }
            }
        }
        for entry in tables.iter().flat_map(RouteTable::entries) {
            entry.for_each_hop(|hop| {
                hop.mtu.into_iter().for_each(|mtu| self.register_route_mtu(mtu));
                self.register_gateway(hop.port, hop.gateway);
            });
        }
    }

    fn register_gateway(&mut self, port: Option<PortId>, gateway: Option<Addr>) {
        /// Each gateway adds a frame to every announcement of a virtual address.
        const GATEWAYS_MAX: usize = 8;
        let Some((port, gateway)) = port.zip(gateway) else { return };
        let known = self.0.gateways.entry((port, gateway.is_v4())).or_default();
        if known.len() < GATEWAYS_MAX && !known.contains(&gateway) {
            known.push(gateway);
        }
    }

    fn register_route_mtu(&mut self, mtu: u32) {
        if !self.0.route_mtus.contains(&mtu) && self.0.route_mtus.len() < DISTINCT_ROUTE_MTUS_MAX {
            self.0.route_mtus.push(mtu);
        }
    }

    /// Replaces the routing rules, which are evaluated in the given order. By default, all packets use the
    /// main table.
    pub fn set_routing_rules(&mut self, rules: impl IntoIterator<Item = RoutingRule>) -> &mut Self {
        let (v4, v6): (Vec<RoutingRule>, Vec<RoutingRule>) =
            rules.into_iter().partition(|rule| matches!(rule.to, IpNet::V4(_)));
        self.add_to_routing_digest((&v4, &v6));
        (self.0.rules_v4, self.0.rules_v6) = (v4, v6);
        let mut all = self.0.rules_v4.iter().chain(&self.0.rules_v6);
        self.0.has_rules_matching_ingress_port = all.any(|rule| rule.ingress_port.is_some());
        self
    }

    /// Adds or replaces a resolved neighbour.
    pub fn add_neighbour(&mut self, port: PortId, addr: Addr, mac: Mac) -> &mut Self {
        self.0.neighbours.set((port, addr), Some(mac));
        self
    }

    /// Adds a neighbour of the virtual interface `port` that is physically reached through the interface
    /// `physical_port`. The neighbour keeps the zone of `port`.
    pub fn neighbour_via_physical_port(
        &mut self,
        port: PortId,
        addr: Addr,
        physical_port: PortId,
        mac: Mac,
    ) -> &mut Self {
        let zone = self.0.port(port).and_then(|port| port.zone);
        let adjacency = Adjacency { port: physical_port, mac, zone, is_relay: true };
        self.0.neighbours.set_adjacency(((port, addr), None), Some(adjacency));
        self
    }

    /// Adds one of the node's own addresses.
    pub fn local_address(&mut self, addr: Addr) -> &mut Self {
        self.0.local_addresses.insert(addr);
        self
    }

    pub fn set_active_bond_members(&mut self, ifindexes: Vec<u32>) -> &mut Self {
        self.0.active_bond_members = ifindexes;
        self
    }

    pub fn set_port_hashing(&mut self, port_hashing: PortHashing) -> &mut Self {
        self.0.port_hashing = port_hashing;
        self
    }

    /// Replaces the multicast routes.
    pub fn set_multicast_routes(&mut self, routes: MulticastRoutes) -> &mut Self {
        self.0.multicast_routes = routes;
        self
    }

    /// Replaces the kernel's IPsec policies.
    pub fn set_ipsec_policies(&mut self, policies: IpsecPolicies) -> &mut Self {
        self.0.ipsec_policies = policies;
        self
    }

    /// Finishes the snapshot, adding a duplicate of each tunnel adjacency for every tunnel zone.
    pub fn build(mut self) -> RouteSnapshot {
        self.register_hops(&self.0.tables.clone());
        self.add_undeclared_uplinks();
        for (neighbour, adjacency) in self.0.neighbours.tunnel_adjacencies() {
            for zone in self.0.tunnels.zones.iter().copied().map(Some) {
                self.0.neighbours.set_adjacency((neighbour, zone), Some(Adjacency { zone, ..adjacency }));
            }
        }
        self.0
    }
}

/// Returns the prefix of each family's default route, with true for IPv4.
fn default_prefixes() -> [(IpNet, bool); 2] {
    [(Ipv4Net::default().into(), true), (Ipv6Net::default().into(), false)]
}

/// Returns the element at `index`, after extending `elements` with default values if it is too short.
fn element_or_default<T: Default>(elements: &mut Vec<T>, index: usize) -> &mut T {
    elements.resize_with(elements.len().max(index + 1), T::default);
    &mut elements[index]
}
