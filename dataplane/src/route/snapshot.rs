//! Ports, the forwarding table and the neighbours at one moment.

use super::table::{NextHop, Route, RouteTable};
use super::tunnels::{TunnelEnd, TunnelEnds};
use super::{MulticastWays, PortId, RouteKey, RoutingRule, TUNNEL_PORT, TableId, Then, rules};
use crate::addr::{Addr, Mac};
use crate::drops::DropReason;
use crate::names::ZoneId;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// A port as the engine needs to know it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortInfo {
    /// Its number; snapshots index ports by it.
    pub id: PortId,
    /// Its name in the node's configuration.
    pub name: Arc<str>,
    /// Its own MAC: source of what leaves by it, destination of what may come in by it.
    pub mac: Mac,
    /// Largest IP packet that may leave by it, in bytes.
    pub mtu: u32,
    /// Whether it carries traffic now.
    pub up: bool,
    /// The zone that it belongs to.
    pub zone: Option<ZoneId>,
    /// Source of ICMP errors sent to IPv4 senders behind it; without one none are sent.
    pub ipv4: Option<Addr>,
    /// Source of ICMPv6 errors sent to senders behind it (a global address where there is one).
    pub ipv6: Option<Addr>,
    /// Whether frames may hold partial checksums (see [`crate::packet::ParseOptions`]).
    pub partial_checksums: bool,
}

/// A neighbour's MAC behind a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Adjacency {
    /// Port that leads to it.
    pub port: PortId,
    /// Its MAC.
    pub mac: Mac,
    /// What is behind it counts as of this zone, and not of the port's.
    pub zone: Option<ZoneId>,
}

/// What a session remembers of a resolved way, valid for one snapshot generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EgressId(pub u32);

impl EgressId {
    /// Not resolved.
    pub const NONE: EgressId = EgressId(u32::MAX);
}

const ADJACENCY_BITS: u32 = 24;
const ADJACENCIES_MAX: usize = 1 << ADJACENCY_BITS;
const ROUTE_MTUS_MAX: usize = 254;

/// A way out: everything that rewriting needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Egress {
    /// Port to leave by.
    pub port: PortId,
    /// Destination MAC.
    pub dst_mac: Mac,
    /// Source MAC.
    pub src_mac: Mac,
    /// Largest IP packet, in bytes.
    pub mtu: u32,
    /// Zone that it leads to: mostly that of the port.
    pub zone: Option<ZoneId>,
}

/// Answer to "where does this destination lead?".
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resolution {
    /// The way is known; the neighbour's MAC may still be missing (`egress` is `None`).
    Way {
        /// Port to leave by.
        port: PortId,
        /// The neighbour: the gateway, or the destination itself.
        next_hop: Addr,
        /// Handle to cache, if the neighbour is resolved.
        egress: Option<EgressId>,
    },
    /// There is no way; the reason to drop.
    No(DropReason),
}

/// Ports, routes and neighbours at one moment. Immutable.
#[derive(Clone, Debug)]
pub struct Snapshot {
    generation: u32,
    ports: Vec<Option<PortInfo>>,
    tables: Vec<RouteTable>,
    rules_v4: Vec<RoutingRule>,
    rules_v6: Vec<RoutingRule>,
    by_input: bool,
    local: BTreeSet<Addr>,
    neighbours: BTreeMap<(PortId, Addr), u32>,
    adjacencies: Vec<Adjacency>,
    /// Whether packets went to each of them since somebody asked. Clones share it.
    used: Arc<[AtomicBool]>,
    route_mtus: Vec<u32>,
    multicast: MulticastWays,
    tunnels_by: Option<PortId>,
    tunnels: TunnelEnds,
    /// For each way to the tunnels, its twin that leads into another zone.
    twins: BTreeMap<(u32, ZoneId), u32>,
}

impl Snapshot {
    /// A snapshot without ports: everything is dropped.
    pub fn empty() -> Self {
        SnapshotBuilder::new(0).build()
    }

    /// Changes with every replacement of the snapshot.
    pub fn generation(&self) -> u32 {
        self.generation
    }

    /// A port by its number.
    #[inline]
    pub fn port(&self, id: PortId) -> Option<&PortInfo> {
        self.ports.get(usize::from(id.0)).and_then(Option::as_ref)
    }

    /// The port by which other nodes hand over what is for tunnels that end here.
    pub fn tunnels_by(&self) -> Option<PortId> {
        self.tunnels_by
    }

    /// The zone of a host behind a port: that of the port, unless its tunnel has another one.
    #[inline]
    pub fn zone_of(&self, port: &PortInfo, host: Addr) -> Option<ZoneId> {
        if port.id == TUNNEL_PORT { self.tunnels.zone(host).or(port.zone) } else { port.zone }
    }

    /// The same by the number of the port.
    pub fn zone_behind(&self, port: PortId, host: Addr) -> Option<ZoneId> {
        self.zone_of(self.port(port)?, host)
    }

    /// The tunnel that a host is behind.
    pub fn tunnel_to(&self, host: Addr) -> Option<TunnelEnd> {
        self.tunnels.find(host)
    }

    /// All ports.
    pub fn ports(&self) -> impl Iterator<Item = &PortInfo> {
        self.ports.iter().flatten()
    }

    /// Whether an address is the node's own: the kernel answers for it, nothing is forwarded to it.
    pub fn is_local(&self, addr: Addr) -> bool {
        self.local.contains(&addr)
    }

    /// Where a packet leads. `flow_hash` chooses among equal ways, so that a flow keeps to one.
    /// A way through a port that is down is taken only when there is no other.
    pub fn resolve(&self, key: &RouteKey, flow_hash: u64) -> Resolution {
        let hops = match self.route(key) {
            None => return Resolution::No(DropReason::NoRoute),
            Some(Route::Via(hops)) => hops,
            Some(_) => return Resolution::No(DropReason::RouteRefused),
        };
        let Some(hop) = self.choose(hops, flow_hash) else {
            return Resolution::No(DropReason::NoRoute);
        };
        let Some(port) = hop.port else { return Resolution::No(DropReason::NoRoute) };
        if !self.port(port).is_some_and(|p| p.up) {
            return Resolution::No(DropReason::PortDown);
        }
        let next_hop = hop.gateway.unwrap_or(key.dst);
        let egress = self.neighbours.get(&(port, next_hop)).map(|a| match port {
            TUNNEL_PORT => self.tunnel_egress(*a, key.dst),
            _ => self.egress_id(*a, hop.mtu),
        });
        Resolution::Way { port, next_hop, egress }
    }

    /// The way to a host behind a tunnel. Only the node that has the tunnel cuts packets to its size.
    fn tunnel_egress(&self, adjacency: u32, host: Addr) -> EgressId {
        let end = self.tunnels.find(host);
        let twin = end.and_then(|end| self.twins.get(&(adjacency, end.zone?)));
        let is_here = self.adjacencies.get(adjacency as usize).is_some_and(|it| it.port == TUNNEL_PORT);
        self.egress_id(*twin.unwrap_or(&adjacency), end.filter(|_| is_here).map(|end| end.mtu.into()))
    }

    /// Where packets to groups lead.
    #[inline]
    pub fn multicast(&self) -> &MulticastWays {
        &self.multicast
    }

    /// The route that counts for a packet, also to choose the ICMP code by.
    pub fn route(&self, key: &RouteKey) -> Option<&Route> {
        let rules = if key.dst.is_v4() { &self.rules_v4 } else { &self.rules_v6 };
        rules::find(rules, &self.tables, key)
    }

    /// Whether packets of one flow may have another way when they come in by another port.
    #[inline]
    pub fn depends_on_input(&self) -> bool {
        self.by_input
    }

    /// The way that a handle of this generation stands for; `None` for a foreign handle.
    #[inline]
    pub fn egress(&self, id: EgressId) -> Option<Egress> {
        let adjacency = self.adjacencies.get(adjacency(id))?;
        let port = self.port(adjacency.port)?;
        let mtu = match id.0 >> ADJACENCY_BITS {
            0 => port.mtu,
            n => port.mtu.min(*self.route_mtus.get(n as usize - 1)?),
        };
        let zone = adjacency.zone.or(port.zone);
        Some(Egress { port: adjacency.port, dst_mac: adjacency.mac, src_mac: port.mac, mtu, zone })
    }

    /// Whether a neighbour's MAC is known.
    pub fn has_neighbour(&self, port: PortId, neighbour: Addr) -> bool {
        self.neighbours.contains_key(&(port, neighbour))
    }

    /// Packets go that way.
    #[inline]
    pub fn note_use(&self, id: EgressId) {
        // Written once for many packets: the other workers read the same line.
        if let Some(used) = self.used.get(adjacency(id))
            && !used.load(Ordering::Relaxed)
        {
            used.store(true, Ordering::Relaxed);
        }
    }

    /// Whether packets went to a neighbour since this was asked last.
    pub fn take_use(&self, port: PortId, neighbour: Addr) -> bool {
        let used = self.neighbours.get(&(port, neighbour)).and_then(|i| self.used.get(*i as usize));
        used.is_some_and(|used| used.swap(false, Ordering::Relaxed))
    }

    fn choose<'a>(&self, hops: &'a [NextHop], flow_hash: u64) -> Option<&'a NextHop> {
        if let [only] = hops {
            return Some(only);
        }
        let usable = |h: &&NextHop| h.port.and_then(|p| self.port(p)).is_some_and(|p| p.up);
        let total: u64 = hops.iter().filter(usable).map(|h| u64::from(h.weight.max(1))).sum();
        if total == 0 {
            return hops.first();
        }
        let mut point = flow_hash % total;
        hops.iter().filter(usable).find(|h| {
            let weight = u64::from(h.weight.max(1));
            let hit = point < weight;
            point = point.wrapping_sub(weight);
            hit
        })
    }

    fn egress_id(&self, adjacency: u32, mtu: Option<u32>) -> EgressId {
        let n = mtu.and_then(|m| self.route_mtus.iter().position(|r| *r == m)).map_or(0, |i| i as u32 + 1);
        EgressId(adjacency | n << ADJACENCY_BITS)
    }
}

/// Which neighbour a way leads to.
#[inline]
fn adjacency(id: EgressId) -> usize {
    (id.0 & (ADJACENCIES_MAX as u32 - 1)) as usize
}

/// Collects what a snapshot holds.
#[derive(Clone, Debug)]
pub struct SnapshotBuilder(Snapshot);

impl SnapshotBuilder {
    /// Begins a snapshot of that generation; generations must differ from one snapshot to the next.
    pub fn new(generation: u32) -> Self {
        let main = |any| vec![RoutingRule::all(any, Then::Ask { table: TableId::MAIN, longer_than: None })];
        SnapshotBuilder(Snapshot {
            generation,
            ports: Vec::new(),
            tables: Vec::new(),
            rules_v4: main(Ipv4Net::default().into()),
            rules_v6: main(Ipv6Net::default().into()),
            by_input: false,
            local: BTreeSet::new(),
            neighbours: BTreeMap::new(),
            adjacencies: Vec::new(),
            used: Arc::default(),
            route_mtus: Vec::new(),
            multicast: MulticastWays::default(),
            tunnels_by: None,
            tunnels: TunnelEnds::default(),
            twins: BTreeMap::new(),
        })
    }

    /// Adds a port, or replaces the one of that number.
    pub fn port(&mut self, port: PortInfo) -> &mut Self {
        let i = usize::from(port.id.0);
        if self.0.ports.len() <= i {
            self.0.ports.resize(i + 1, None);
        }
        self.0.ports[i] = Some(port);
        self
    }

    /// Tunnels end here, and other nodes hand over what is for them by this port.
    pub fn tunnels_by(&mut self, port: Option<PortId>) -> &mut Self {
        self.0.tunnels_by = port;
        self
    }

    /// These addresses are behind such a tunnel.
    pub fn tunnel(&mut self, prefix: IpNet, end: TunnelEnd) -> &mut Self {
        self.note_mtu(end.mtu.into());
        self.0.tunnels.insert(prefix, end);
        self
    }

    /// Adds a route to the main table, or replaces the one of that prefix. More than 254 distinct route MTUs:
    /// the later ones count as unset.
    pub fn route(&mut self, prefix: IpNet, route: Route) -> &mut Self {
        self.route_in(TableId::MAIN, prefix, route)
    }

    /// The same in any table.
    pub fn route_in(&mut self, table: TableId, prefix: IpNet, route: Route) -> &mut Self {
        self.note_mtus(&route);
        let table = usize::from(table.0);
        if self.0.tables.len() <= table {
            self.0.tables.resize_with(table + 1, RouteTable::default);
        }
        self.0.tables[table].insert(prefix, route);
        self
    }

    fn note_mtus(&mut self, route: &Route) {
        let hops = match route {
            Route::Via(hops) => hops,
            Route::BySource(routes) => return routes.iter().for_each(|(_, route)| self.note_mtus(route)),
            _ => return,
        };
        hops.iter().filter_map(|h| h.mtu).for_each(|mtu| self.note_mtu(mtu));
    }

    fn note_mtu(&mut self, mtu: u32) {
        if !self.0.route_mtus.contains(&mtu) && self.0.route_mtus.len() < ROUTE_MTUS_MAX {
            self.0.route_mtus.push(mtu);
        }
    }

    /// Replaces the rules, the first to count first. Without this call all packets go by the main table.
    pub fn rules(&mut self, rules: impl IntoIterator<Item = RoutingRule>) -> &mut Self {
        let (v4, v6) = rules.into_iter().partition(|rule| matches!(rule.to, IpNet::V4(_)));
        (self.0.rules_v4, self.0.rules_v6) = (v4, v6);
        let mut all = self.0.rules_v4.iter().chain(&self.0.rules_v6);
        self.0.by_input = all.any(|rule| rule.input.is_some());
        self
    }

    /// Adds a resolved neighbour, or replaces it. Beyond 2^24 - 1 they are left out (unresolved).
    pub fn neighbour(&mut self, port: PortId, addr: Addr, mac: Mac) -> &mut Self {
        self.adjacency((port, addr), Adjacency { port, mac, zone: None })
    }

    /// The same for a neighbour of a port without a device that is reached by another one; it keeps its own port's zone.
    pub fn neighbour_through(&mut self, port: PortId, addr: Addr, by: PortId, mac: Mac) -> &mut Self {
        let zone = self.0.port(port).and_then(|port| port.zone);
        self.adjacency((port, addr), Adjacency { port: by, mac, zone })
    }

    fn adjacency(&mut self, neighbour: (PortId, Addr), adjacency: Adjacency) -> &mut Self {
        let s = &mut self.0;
        match s.neighbours.get(&neighbour) {
            Some(i) => s.adjacencies[*i as usize] = adjacency,
            None if s.adjacencies.len() < ADJACENCIES_MAX - 1 => {
                s.neighbours.insert(neighbour, s.adjacencies.len() as u32);
                s.adjacencies.push(adjacency);
            }
            None => {}
        }
        self
    }

    /// Adds one of the node's own addresses.
    pub fn local(&mut self, addr: Addr) -> &mut Self {
        self.0.local.insert(addr);
        self
    }

    /// Replaces the ways of groups.
    pub fn multicast(&mut self, ways: MulticastWays) -> &mut Self {
        self.0.multicast = ways;
        self
    }

    /// The snapshot.
    pub fn build(mut self) -> Snapshot {
        let Snapshot { neighbours, adjacencies, tunnels, twins, .. } = &mut self.0;
        for (_, way) in neighbours.iter().filter(|((port, _), _)| *port == TUNNEL_PORT) {
            for zone in tunnels.zones.iter().take((ADJACENCIES_MAX - 1).saturating_sub(adjacencies.len())) {
                twins.insert((*way, *zone), adjacencies.len() as u32);
                adjacencies.push(Adjacency { zone: Some(*zone), ..adjacencies[*way as usize] });
            }
        }
        let used = self.0.adjacencies.iter().map(|_| AtomicBool::default()).collect();
        Snapshot { used, ..self.0 }
    }
}
