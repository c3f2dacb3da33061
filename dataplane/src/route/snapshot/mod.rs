//! An immutable snapshot of the interfaces, the routing tables and the neighbour table.

mod builder;
mod changes;

pub use builder::SnapshotBuilder;
pub use changes::SnapshotChanges;

use super::ecmp::{PortHashing, flow_hash, select_by_weight};
use super::neighbours::{ADJACENCY_INDEX_BITS, EgressId, NeighbourTable};
use super::table::{NextHop, Route, RouteMatch, RouteTable};
use super::tunnels::{TunnelInfo, TunnelTable};
use super::{IpsecPolicies, MulticastRoutes, PortId, RouteKey, RouteScope, RoutingRule, TUNNEL_PORT, rules};
use crate::addr::{Addr, Mac, Tuple};
use crate::drops::DropReason;
use crate::names::ZoneId;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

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
    /// True if the packet goes to the node that terminates the destination's tunnel.
    pub is_relay: bool,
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
        /// The route's MTU or the interface's IPv6 MTU, whichever applies and is lower.
        route_mtu: Option<u32>,
    },
    /// There is no usable route. The packet must be dropped with this reason.
    Drop(DropReason),
}

/// The gateway of an `[[uplink]]`. In an address family without any, it is a next hop of the main table's default
/// routes, and never up.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct UplinkGateway {
    pub(super) port: PortId,
    pub(super) gateway: Option<Addr>,
    pub(super) is_v4: bool,
    pub(super) is_up: bool,
}

/// An immutable snapshot of the interfaces, routes and neighbours. [`SnapshotBuilder`] creates it.
#[derive(Clone, Debug)]
pub struct RouteSnapshot {
    generation: u32,
    /// A hash of the routing rules, the tunnels, the uplinks, the interfaces and their addresses.
    routing_digest: u64,
    ports: Vec<Option<PortInfo>>,
    /// The interfaces whose link has a larger MTU than the node can forward.
    mtu_limited_ports: BTreeSet<PortId>,
    /// The IPv6 MTUs that are lower than those of their links.
    ipv6_mtus: BTreeMap<PortId, u32>,
    /// The addresses of each interface with their prefix lengths, in the kernel's order of preference.
    pub(super) source_addresses_by_port: Vec<Vec<IpNet>>,
    pub(super) tables: Vec<RouteTable>,
    /// The interfaces that have a default route of any metric in any table, each with true for IPv4 or false
    /// for IPv6.
    pub(super) default_route_ports: BTreeSet<(PortId, bool)>,
    /// The next hops of those routes, and of short prefixes that serve as default routes: the interface, true for IPv4,
    /// and the gateway.
    pub(super) default_hops: BTreeSet<(PortId, bool, Option<Addr>)>,
    pub(super) uplinks: Vec<UplinkGateway>,
    /// For IPv4 and IPv6, true if another default route in the main table takes precedence over the uplinks.
    pub(super) are_uplinks_overridden: [bool; 2],
    /// A few gateways for each interface and family, with true for IPv4. Uplinks and default routes come first.
    gateways: BTreeMap<(PortId, bool), Vec<Addr>>,
    ipsec_policies: IpsecPolicies,
    port_hashing: PortHashing,
    /// The ifindexes of the members that carry traffic, in all bonds.
    pub(crate) active_bond_members: Vec<u32>,
    rules_v4: Vec<RoutingRule>,
    rules_v6: Vec<RoutingRule>,
    has_rules_matching_ingress_port: bool,
    local_addresses: BTreeSet<Addr>,
    neighbours: NeighbourTable,
    route_mtus: Vec<u32>,
    multicast_routes: MulticastRoutes,
    tunnel_relay_port: Option<PortId>,
    tunnels: TunnelTable,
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

    pub(crate) fn gateways_on(&self, port: PortId, is_v4: bool) -> &[Addr] {
        self.gateways.get(&(port, is_v4)).map_or(&[], Vec::as_slice)
    }

    /// Returns the interface's forwarding MTU if it is lower than the MTU of the link, so that hosts there may
    /// send packets that the node cannot receive in full.
    pub fn mtu_limit(&self, id: PortId) -> Option<u32> {
        self.port(id).filter(|_| self.mtu_limited_ports.contains(&id)).map(|port| port.mtu)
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

    /// Like [`RouteSnapshot::host_zone`], but takes an interface ID.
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

    /// Returns the hash that selects a flow's next hop. It has no secret key, so that every node makes the same
    /// choice. `tuple` is the flow's first packet after destination NAT.
    #[inline]
    pub fn flow_hash(&self, tuple: &Tuple) -> u64 {
        flow_hash(tuple, self.port_hashing)
    }

    /// Looks up the route and the next hop for a packet.
    ///
    /// `flow_hash` selects among ECMP next hops, so that a flow stays on one path. Next hops whose interface
    /// is down are skipped. If no usable next hop remains, the result is a drop.
    pub fn resolve_route(&self, key: &RouteKey, flow_hash: u64) -> RouteResolution {
        self.resolve_route_with_scope(key, flow_hash).0
    }

    /// Like [`RouteSnapshot::resolve_route`], but also returns the scope of the route.
    #[inline(always)]
    pub fn resolve_route_with_scope(&self, key: &RouteKey, flow_hash: u64) -> (RouteResolution, RouteScope) {
        let dropped = |reason: DropReason| (RouteResolution::Drop(reason), RouteScope::Unknown);
        let Some(matched) = self.match_route(key) else { return dropped(DropReason::NoRoute) };
        let Route::Via(hops) = matched.route else { return dropped(DropReason::RouteRefused) };
        let Some(hop) = self.best_hop(hops, flow_hash) else { return dropped(DropReason::NoRoute) };
        (self.resolve_hop(hop, key.dst), self.scope_of(matched.is_default(), hop, key.dst))
    }

    /// Returns the interface of `hop` if the dataplane controls it and it is up.
    #[inline]
    pub fn usable_port(&self, hop: &NextHop) -> Option<&PortInfo> {
        self.port(hop.port?).filter(|port| port.up)
    }

    /// Selects one of the next hops of a route. It is unusable only if all are.
    #[inline]
    pub fn best_hop<'h>(&self, hops: &'h [NextHop], flow_hash: u64) -> Option<&'h NextHop> {
        select_by_weight(hops, flow_hash, |hop| self.usable_port(hop).is_some()).or(hops.first())
    }

    /// Looks up the neighbour to which `hop` sends packets for `dst`.
    #[inline]
    pub fn resolve_hop(&self, hop: &NextHop, dst: Addr) -> RouteResolution {
        let Some(port) = hop.port else { return RouteResolution::Drop(DropReason::NoRoute) };
        if !self.port(port).is_some_and(|p| p.up) {
            return RouteResolution::Drop(DropReason::PortDown);
        }
        let next_hop = hop.gateway.unwrap_or(dst);
        let route_mtu: Option<u32> = hop.mtu.into_iter().chain(self.ipv6_mtu_towards(port, dst)).min();
        let egress = match port {
            TUNNEL_PORT => self.tunnel_egress(next_hop, dst),
            _ => self
                .neighbours
                .index_of(&((port, next_hop), None))
                .map(|index| self.egress_id(index, route_mtu)),
        };
        RouteResolution::Routed { port, next_hop, egress, route_mtu }
    }

    /// Returns the interface's IPv6 MTU if `dst` is an IPv6 address, and that MTU is lower than the link's.
    #[inline]
    pub fn ipv6_mtu_towards(&self, port: PortId, dst: Addr) -> Option<u32> {
        if dst.is_v4() { None } else { self.ipv6_mtus.get(&port).copied() }
    }

    /// Returns the largest packet that fits a route and its interface, even if the next hop is unresolved.
    pub fn mtu_of(&self, route: RouteResolution) -> Option<u32> {
        let RouteResolution::Routed { port, route_mtu, .. } = route else { return None };
        Some(self.port(port)?.mtu.min(route_mtu.unwrap_or(u32::MAX)))
    }

    /// Returns the egress handle for a host behind a tunnel. The tunnel MTU applies only on the node that
    /// terminates the tunnel.
    fn tunnel_egress(&self, next_hop: Addr, host: Addr) -> Option<EgressId> {
        let tunnel = self.tunnels.find(host);
        let index: u32 =
            self.neighbours.index_of(&((TUNNEL_PORT, next_hop), tunnel.and_then(|it| it.zone)))?;
        let terminates_here: bool = self.neighbours.adjacency(index)?.port == TUNNEL_PORT;
        Some(self.egress_id(index, tunnel.filter(|_| terminates_here).map(|tunnel| tunnel.mtu.into())))
    }

    /// Returns the kernel's IPsec policies, or `None` if they forbid no cleartext traffic.
    #[inline]
    pub fn ipsec_policies(&self) -> Option<&IpsecPolicies> {
        (self.ipsec_policies.protecting_count() > 0).then_some(&self.ipsec_policies)
    }

    #[inline]
    pub fn multicast_routes(&self) -> &MulticastRoutes {
        &self.multicast_routes
    }

    /// Returns the route that the routing rules select for a packet. The route also determines the code of an
    /// ICMP error.
    pub fn route(&self, key: &RouteKey) -> Option<&Route> {
        self.match_route(key).map(|matched| matched.route)
    }

    #[inline(always)]
    pub(super) fn match_route(&self, key: &RouteKey) -> Option<RouteMatch<'_>> {
        rules::find_route(self.rules_for(key), &self.tables, key)
    }

    #[inline]
    pub(super) fn rules_for(&self, key: &RouteKey) -> &[RoutingRule] {
        if key.dst.is_v4() { &self.rules_v4 } else { &self.rules_v6 }
    }

    /// Returns true if a routing rule matches on the ingress interface, so that packets of one flow may take
    /// different routes.
    #[inline]
    pub fn routing_depends_on_ingress(&self) -> bool {
        self.has_rules_matching_ingress_port
    }

    /// Resolves a handle. Returns `None` if the handle does not exist in this snapshot.
    #[inline]
    pub fn resolve_egress(&self, id: EgressId) -> Option<Egress> {
        let adjacency = self.neighbours.adjacency(id.adjacency_index())?;
        let port = self.port(adjacency.port)?;
        let mtu = match id.0 >> ADJACENCY_INDEX_BITS {
            0 => port.mtu,
            mtu_index => port.mtu.min(*self.route_mtus.get(mtu_index as usize - 1)?),
        };
        let zone = adjacency.zone.or(port.zone);
        Some(Egress {
            port: adjacency.port,
            dst_mac: adjacency.mac,
            src_mac: port.mac,
            mtu,
            zone,
            is_relay: adjacency.is_relay,
        })
    }

    /// Returns the neighbour's MAC address, if it is resolved.
    pub fn neighbour_mac(&self, port: PortId, neighbour: Addr) -> Option<Mac> {
        self.neighbours.get(&(port, neighbour)).copied()
    }

    /// Returns the first neighbour from `cursor` on, and the cursor that follows it. A walk starts at 0.
    pub(crate) fn next_neighbour(&self, cursor: usize) -> Option<(PortId, Mac, usize)> {
        self.neighbours.next_from(cursor)
    }

    /// Marks the neighbour of this egress as in use.
    #[inline]
    pub fn mark_neighbour_used(&self, id: EgressId) {
        // Write only if the flag is clear, because the other workers read the same cache line.
        if let Some(used) = self.neighbours.entry(id.adjacency_index()).map(|entry| &entry.is_used)
            && !used.load(Ordering::Relaxed)
        {
            used.store(true, Ordering::Relaxed);
        }
    }

    /// Returns true if packets were sent to the neighbour since the previous call, and clears the flag.
    pub fn take_neighbour_used_flag(&self, port: PortId, neighbour: Addr) -> bool {
        let entry = self
            .neighbours
            .index_of(&((port, neighbour), None))
            .and_then(|index| self.neighbours.entry(index));
        entry.is_some_and(|entry| entry.is_used.swap(false, Ordering::Relaxed))
    }

    fn egress_id(&self, adjacency: u32, mtu: Option<u32>) -> EgressId {
        let mtu_index =
            mtu.and_then(|m| self.route_mtus.iter().position(|r| *r == m)).map_or(0, |i| i as u32 + 1);
        EgressId(adjacency | mtu_index << ADJACENCY_INDEX_BITS)
    }
}
