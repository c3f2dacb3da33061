//! An immutable snapshot of the interfaces, the routing tables and the neighbour table.

use super::table::{NextHop, Route, RouteTable};
use super::tunnels::{TunnelInfo, TunnelTable};
use super::{MulticastRoutes, PortId, RouteKey, RoutingAction, RoutingRule, TUNNEL_PORT, TableId, rules};
use crate::addr::{Addr, Mac};
use crate::drops::DropReason;
use crate::names::ZoneId;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The properties of a network interface that the engine needs for forwarding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortInfo {
    /// Index of the interface in a [`RouteSnapshot`].
    pub id: PortId,
    /// Name of the interface in the node's configuration.
    pub name: Arc<str>,
    /// The interface's MAC address: the source of transmitted frames, and the destination that received
    /// frames must have.
    pub mac: Mac,
    /// Largest IP packet that the interface can transmit, in bytes.
    pub mtu: u32,
    /// True if the interface can currently carry traffic.
    pub up: bool,
    pub zone: Option<ZoneId>,
    /// Source address of ICMP errors sent to IPv4 hosts on this interface. If `None`, no errors are sent.
    pub icmp_source_v4: Option<Addr>,
    /// Source address of ICMPv6 errors sent to hosts on this interface. A global address is preferred.
    pub icmp_source_v6: Option<Addr>,
    /// True if frames may carry partial checksums (see [`crate::packet::ParseOptions`]).
    pub accepts_partial_checksums: bool,
}

/// A resolved neighbour: its MAC address and the interface that reaches it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Adjacency {
    /// Egress interface.
    pub port: PortId,
    pub mac: Mac,
    /// If set, overrides the interface's zone for destinations reached through this neighbour.
    pub zone: Option<ZoneId>,
}

/// A handle to a resolved [`Egress`], cached in a session. It is valid for one snapshot generation only.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EgressId(pub u32);

impl EgressId {
    /// Marks an egress that has not been resolved.
    pub const UNRESOLVED: EgressId = EgressId(u32::MAX);
}

const ADJACENCY_INDEX_BITS: u32 = 24;
const ADJACENCIES_MAX: usize = 1 << ADJACENCY_INDEX_BITS;
const DISTINCT_ROUTE_MTUS_MAX: usize = 254;

/// The result of route and neighbour lookup: everything needed to rewrite and transmit a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Egress {
    /// Egress interface.
    pub port: PortId,
    pub dst_mac: Mac,
    pub src_mac: Mac,
    /// Largest IP packet that can be sent, in bytes: the lower of the interface MTU and the route or tunnel
    /// MTU.
    pub mtu: u32,
    /// Destination zone. This is the interface's zone unless the adjacency overrides it.
    pub zone: Option<ZoneId>,
}

/// The result of a route lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RouteResolution {
    /// A route was found. If the next hop's MAC address is not resolved yet, `egress` is `None`.
    Routed {
        /// Egress interface.
        port: PortId,
        /// The gateway, or the destination itself if it is directly connected.
        next_hop: Addr,
        /// The handle to cache in the session, if the next hop is resolved.
        egress: Option<EgressId>,
    },
    /// There is no usable route. The packet must be dropped with this reason.
    Drop(DropReason),
}

/// An immutable snapshot of the interfaces, routes and neighbours. [`SnapshotBuilder`] creates it.
#[derive(Clone, Debug)]
pub struct RouteSnapshot {
    generation: u32,
    ports: Vec<Option<PortInfo>>,
    tables: Vec<RouteTable>,
    rules_v4: Vec<RoutingRule>,
    rules_v6: Vec<RoutingRule>,
    has_rules_matching_ingress_port: bool,
    local_addresses: BTreeSet<Addr>,
    adjacency_index_by_neighbour: BTreeMap<(PortId, Addr), u32>,
    adjacencies: Vec<Adjacency>,
    /// One flag per adjacency, set if packets were sent to it since the last `take_neighbour_used_flag`. Clones
    /// share the flags.
    adjacency_used_flags: Arc<[AtomicBool]>,
    route_mtus: Vec<u32>,
    multicast_routes: MulticastRoutes,
    tunnel_relay_port: Option<PortId>,
    tunnels: TunnelTable,
    /// Maps a tunnel adjacency's index and a zone to the index of a duplicate adjacency that has that zone.
    /// Tunnels in different zones can share a next hop, but an egress handle must determine the zone.
    adjacency_by_index_and_zone: BTreeMap<(u32, ZoneId), u32>,
}

impl RouteSnapshot {
    /// Returns a snapshot without interfaces, with which every packet is dropped.
    pub fn empty() -> Self {
        SnapshotBuilder::new(0).build()
    }

    /// Returns the generation number, which changes each time the snapshot is replaced.
    pub fn generation(&self) -> u32 {
        self.generation
    }

    /// Returns the interface with the given ID.
    #[inline]
    pub fn port(&self, id: PortId) -> Option<&PortInfo> {
        self.ports.get(usize::from(id.0)).and_then(Option::as_ref)
    }

    /// Returns the interface on which other nodes forward packets to the tunnels that terminate on this node.
    pub fn tunnel_relay_port(&self) -> Option<PortId> {
        self.tunnel_relay_port
    }

    /// Returns the zone of `host` on the given interface. If the host's tunnel has a zone, that overrides the
    /// interface's zone.
    #[inline]
    pub fn host_zone(&self, port: &PortInfo, host: Addr) -> Option<ZoneId> {
        if port.id == TUNNEL_PORT { self.tunnels.zone(host).or(port.zone) } else { port.zone }
    }

    /// Like [`Snapshot::host_zone`], but takes an interface ID.
    pub fn host_zone_by_port_id(&self, port: PortId, host: Addr) -> Option<ZoneId> {
        self.host_zone(self.port(port)?, host)
    }

    /// Returns the tunnel through which `host` is reached.
    pub fn tunnel_to(&self, host: Addr) -> Option<TunnelInfo> {
        self.tunnels.find(host)
    }

    pub fn ports(&self) -> impl Iterator<Item = &PortInfo> {
        self.ports.iter().flatten()
    }

    /// Returns true if `addr` is one of the node's own addresses. The kernel handles traffic to these
    /// addresses, unless NAT also uses the address and translates the packet.
    pub fn is_local_address(&self, addr: Addr) -> bool {
        self.local_addresses.contains(&addr)
    }

    /// Looks up the route and the next hop for a packet.
    ///
    /// `flow_hash` selects among ECMP next hops, so that a flow stays on one path. Next hops whose interface
    /// is down are skipped. If no usable next hop remains, the result is a drop.
    pub fn resolve_route(&self, key: &RouteKey, flow_hash: u64) -> RouteResolution {
        let hops = match self.route(key) {
            None => return RouteResolution::Drop(DropReason::NoRoute),
            Some(Route::Via(hops)) => hops,
            Some(_) => return RouteResolution::Drop(DropReason::RouteRefused),
        };
        let Some(hop) = self.select_next_hop(hops, flow_hash) else {
            return RouteResolution::Drop(DropReason::NoRoute);
        };
        let Some(port) = hop.port else { return RouteResolution::Drop(DropReason::NoRoute) };
        if !self.port(port).is_some_and(|p| p.up) {
            return RouteResolution::Drop(DropReason::PortDown);
        }
        let next_hop = hop.gateway.unwrap_or(key.dst);
        let egress =
            self.adjacency_index_by_neighbour.get(&(port, next_hop)).map(|adjacency_idx| match port {
                TUNNEL_PORT => self.tunnel_egress(*adjacency_idx, key.dst),
                _ => self.egress_id(*adjacency_idx, hop.mtu),
            });
        RouteResolution::Routed { port, next_hop, egress }
    }

    /// Returns the egress handle for a host behind a tunnel. The tunnel MTU applies only on the node that
    /// terminates the tunnel.
    fn tunnel_egress(&self, adjacency: u32, host: Addr) -> EgressId {
        let tunnel = self.tunnels.find(host);
        let zone_adjacency =
            tunnel.and_then(|tunnel| self.adjacency_by_index_and_zone.get(&(adjacency, tunnel.zone?)));
        let terminates_here =
            self.adjacencies.get(adjacency as usize).is_some_and(|it| it.port == TUNNEL_PORT);
        self.egress_id(
            *zone_adjacency.unwrap_or(&adjacency),
            tunnel.filter(|_| terminates_here).map(|tunnel| tunnel.mtu.into()),
        )
    }

    #[inline]
    pub fn multicast_routes(&self) -> &MulticastRoutes {
        &self.multicast_routes
    }

    /// Returns the route that the routing rules select for a packet. The route also determines the code of an
    /// ICMP error.
    pub fn route(&self, key: &RouteKey) -> Option<&Route> {
        let rules = if key.dst.is_v4() { &self.rules_v4 } else { &self.rules_v6 };
        rules::find_route(rules, &self.tables, key)
    }

    /// Returns true if any next hop of the route from `destination` back to `source` is in `zone`, whether or
    /// not its interface is up.
    pub fn is_reverse_path_in_zone(&self, source: Addr, destination: Addr, zone: ZoneId) -> bool {
        let reply_key: RouteKey = RouteKey { src: destination, dst: source, ingress_port: None };
        let Some(Route::Via(hops)) = self.route(&reply_key) else { return false };
        !self.is_local_address(source)
            && hops
                .iter()
                .filter_map(|hop| hop.port)
                .any(|port| self.host_zone_by_port_id(port, source) == Some(zone))
    }

    /// Returns true if a routing rule matches on the ingress interface, so that packets of one flow may take
    /// different routes.
    #[inline]
    pub fn routing_depends_on_ingress(&self) -> bool {
        self.has_rules_matching_ingress_port
    }

    /// Resolves a handle of this snapshot generation. Returns `None` if the handle does not exist in this
    /// snapshot.
    #[inline]
    pub fn resolve_egress(&self, id: EgressId) -> Option<Egress> {
        let adjacency = self.adjacencies.get(adjacency_index(id))?;
        let port = self.port(adjacency.port)?;
        let mtu = match id.0 >> ADJACENCY_INDEX_BITS {
            0 => port.mtu,
            mtu_index => port.mtu.min(*self.route_mtus.get(mtu_index as usize - 1)?),
        };
        let zone = adjacency.zone.or(port.zone);
        Some(Egress { port: adjacency.port, dst_mac: adjacency.mac, src_mac: port.mac, mtu, zone })
    }

    /// Returns true if the neighbour's MAC address is resolved.
    pub fn has_neighbour(&self, port: PortId, neighbour: Addr) -> bool {
        self.adjacency_index_by_neighbour.contains_key(&(port, neighbour))
    }

    /// Marks the neighbour of this egress as in use.
    #[inline]
    pub fn mark_neighbour_used(&self, id: EgressId) {
        // Write only if the flag is clear, because the other workers read the same cache line.
        if let Some(used) = self.adjacency_used_flags.get(adjacency_index(id))
            && !used.load(Ordering::Relaxed)
        {
            used.store(true, Ordering::Relaxed);
        }
    }

    /// Returns true if packets were sent to the neighbour since the previous call, and clears the flag.
    pub fn take_neighbour_used_flag(&self, port: PortId, neighbour: Addr) -> bool {
        let used = self
            .adjacency_index_by_neighbour
            .get(&(port, neighbour))
            .and_then(|i| self.adjacency_used_flags.get(*i as usize));
        used.is_some_and(|used| used.swap(false, Ordering::Relaxed))
    }

    fn select_next_hop<'a>(&self, hops: &'a [NextHop], flow_hash: u64) -> Option<&'a NextHop> {
        if let [only] = hops {
            return Some(only);
        }
        let usable = |hop: &&NextHop| hop.port.and_then(|p| self.port(p)).is_some_and(|p| p.up);
        let total: u64 = hops.iter().filter(usable).map(|hop| u64::from(hop.weight.max(1))).sum();
        if total == 0 {
            return hops.first();
        }
        let mut point = flow_hash % total;
        hops.iter().filter(usable).find(|hop| {
            let weight = u64::from(hop.weight.max(1));
            let hit = point < weight;
            point = point.wrapping_sub(weight);
            hit
        })
    }

    fn egress_id(&self, adjacency: u32, mtu: Option<u32>) -> EgressId {
        let mtu_index =
            mtu.and_then(|m| self.route_mtus.iter().position(|r| *r == m)).map_or(0, |i| i as u32 + 1);
        EgressId(adjacency | mtu_index << ADJACENCY_INDEX_BITS)
    }
}

/// Extracts the adjacency index from an egress handle.
#[inline]
fn adjacency_index(id: EgressId) -> usize {
    (id.0 & (ADJACENCIES_MAX as u32 - 1)) as usize
}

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
            ports: Vec::new(),
            tables: Vec::new(),
            rules_v4: main_table_rules(Ipv4Net::default().into()),
            rules_v6: main_table_rules(Ipv6Net::default().into()),
            has_rules_matching_ingress_port: false,
            local_addresses: BTreeSet::new(),
            adjacency_index_by_neighbour: BTreeMap::new(),
            adjacencies: Vec::new(),
            adjacency_used_flags: Arc::default(),
            route_mtus: Vec::new(),
            multicast_routes: MulticastRoutes::default(),
            tunnel_relay_port: None,
            tunnels: TunnelTable::default(),
            adjacency_by_index_and_zone: BTreeMap::new(),
        })
    }

    /// Adds an interface, replacing any with the same ID.
    pub fn port(&mut self, port: PortInfo) -> &mut Self {
        let i = usize::from(port.id.0);
        if self.0.ports.len() <= i {
            self.0.ports.resize(i + 1, None);
        }
        self.0.ports[i] = Some(port);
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
        self.register_route_mtus(&route);
        let table = usize::from(table.0);
        if self.0.tables.len() <= table {
            self.0.tables.resize_with(table + 1, RouteTable::default);
        }
        self.0.tables[table].insert(prefix, route);
        self
    }

    fn register_route_mtus(&mut self, route: &Route) {
        let hops = match route {
            Route::Via(hops) => hops,
            Route::BySource(routes) => {
                return routes.iter().for_each(|(_, route)| self.register_route_mtus(route));
            }
            _ => return,
        };
        hops.iter().filter_map(|hop| hop.mtu).for_each(|mtu| self.register_route_mtu(mtu));
    }

    fn register_route_mtu(&mut self, mtu: u32) {
        if !self.0.route_mtus.contains(&mtu) && self.0.route_mtus.len() < DISTINCT_ROUTE_MTUS_MAX {
            self.0.route_mtus.push(mtu);
        }
    }

    /// Replaces the routing rules, which are evaluated in the given order. By default, all packets use the
    /// main table.
    pub fn set_routing_rules(&mut self, rules: impl IntoIterator<Item = RoutingRule>) -> &mut Self {
        let (v4, v6) = rules.into_iter().partition(|rule| matches!(rule.to, IpNet::V4(_)));
        (self.0.rules_v4, self.0.rules_v6) = (v4, v6);
        let mut all = self.0.rules_v4.iter().chain(&self.0.rules_v6);
        self.0.has_rules_matching_ingress_port = all.any(|rule| rule.ingress_port.is_some());
        self
    }

    /// Adds or replaces a resolved neighbour. Neighbours beyond the limit of 2^24 - 1 are ignored and remain
    /// unresolved.
    pub fn add_neighbour(&mut self, port: PortId, addr: Addr, mac: Mac) -> &mut Self {
        self.insert_adjacency((port, addr), Adjacency { port, mac, zone: None })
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
        self.insert_adjacency((port, addr), Adjacency { port: physical_port, mac, zone })
    }

    fn insert_adjacency(&mut self, neighbour: (PortId, Addr), adjacency: Adjacency) -> &mut Self {
        let snapshot = &mut self.0;
        match snapshot.adjacency_index_by_neighbour.get(&neighbour) {
            Some(i) => snapshot.adjacencies[*i as usize] = adjacency,
            None if snapshot.adjacencies.len() < ADJACENCIES_MAX - 1 => {
                snapshot.adjacency_index_by_neighbour.insert(neighbour, snapshot.adjacencies.len() as u32);
                snapshot.adjacencies.push(adjacency);
            }
            None => {}
        }
        self
    }

    /// Adds one of the node's own addresses.
    pub fn local_address(&mut self, addr: Addr) -> &mut Self {
        self.0.local_addresses.insert(addr);
        self
    }

    /// Replaces the multicast routes.
    pub fn set_multicast_routes(&mut self, routes: MulticastRoutes) -> &mut Self {
        self.0.multicast_routes = routes;
        self
    }

    /// Finishes the snapshot, adding a duplicate of each tunnel adjacency for every tunnel zone.
    pub fn build(mut self) -> RouteSnapshot {
        let RouteSnapshot {
            adjacency_index_by_neighbour,
            adjacencies,
            tunnels,
            adjacency_by_index_and_zone,
            ..
        } = &mut self.0;
        for (_, adjacency_idx) in
            adjacency_index_by_neighbour.iter().filter(|((port, _), _)| *port == TUNNEL_PORT)
        {
            for zone in tunnels.zones.iter().take((ADJACENCIES_MAX - 1).saturating_sub(adjacencies.len())) {
                adjacency_by_index_and_zone.insert((*adjacency_idx, *zone), adjacencies.len() as u32);
                adjacencies.push(Adjacency { zone: Some(*zone), ..adjacencies[*adjacency_idx as usize] });
            }
        }
        let adjacency_used_flags = self.0.adjacencies.iter().map(|_| AtomicBool::default()).collect();
        RouteSnapshot { adjacency_used_flags, ..self.0 }
    }
}
