//! Routes the packets of live sessions, so that each session keeps its uplink
//! (`docs/internals/sessions.md#uplinks`).
//!
//! The packet path, the XDP fast path, generated resets and the session views all use [`SessionRouter`], so
//! they agree on a session's next hop.

use crate::addr::{Addr, Tuple};
use crate::drops::DropReason;
use crate::engine::nat::NatState;
use crate::engine::sessions::Sessions;
use crate::group::VirtualAddresses;
use crate::names::ZoneId;
use crate::route::{
    NextHop, OfferedHops, PacketTuples, PortId, PortInfo, RouteKey, RouteResolution, RouteSnapshot,
    TUNNEL_PORT, select_by_weight,
};
use crate::session::Direction;
use crate::session::uplink::{SessionUplink, UplinkEntry, UplinkTag};
use crate::table::SlotId;

/// The result for a translated session whose packets would now leave by an uplink that they cannot use.
pub(in crate::engine) const UPLINK_LOST: RouteResolution = RouteResolution::Drop(DropReason::UplinkLost);

/// The route of one direction of a session.
#[derive(Clone, Copy)]
pub(in crate::engine) struct SessionRoute {
    pub(in crate::engine) resolution: RouteResolution,
    pub(in crate::engine) pin: PinStatus,
}

/// How a [`SessionRoute`] relates to the uplink that the session is pinned to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::engine) enum PinStatus {
    /// The route does not use the pin.
    Unused,
    /// The route uses the pinned uplink.
    Followed,
    /// The pinned next hop is gone. The node that forwards a packet over the route must store this new pin.
    Moved(SessionUplink),
}

impl SessionRoute {
    fn unpinned(resolution: RouteResolution) -> SessionRoute {
        SessionRoute { resolution, pin: PinStatus::Unused }
    }
}

/// The shard state on which a session's route depends, apart from the session itself.
#[derive(Clone, Copy)]
pub(in crate::engine) struct SessionRouter<'a> {
    pub(in crate::engine) routes: &'a RouteSnapshot,
    pub(in crate::engine) nat: &'a NatState,
    pub(in crate::engine) virtual_addresses: &'a VirtualAddresses,
}

/// One direction of a session, reduced to what its route depends on.
struct Flow {
    key: RouteKey,
    hash: u64,
    egress_zone: ZoneId,
    /// The source address with which packets leave, if NAT changes it.
    public_source: Option<Addr>,
    entry: UplinkEntry,
}

impl SessionRouter<'_> {
    /// Routes the packets that a session receives in `direction` on the interface `ingress_port`.
    pub(in crate::engine) fn route(
        &self,
        sessions: &Sessions,
        slot: SlotId,
        direction: Direction,
        ingress_port: Option<PortId>,
    ) -> SessionRoute {
        let real: Tuple = self.nat.tuple_with_real_addresses(sessions, slot);
        let flow: Flow = Flow {
            key: route_key(&real, direction, ingress_port),
            hash: self.routes.flow_hash(&real),
            egress_zone: sessions.hot(slot).ingress_zones[direction.opposite()],
            public_source: self.nat.public_source(sessions, slot, direction),
            entry: sessions.uplink_entry(slot),
        };
        let route: SessionRoute = match (direction, flow.entry.uplink()) {
            (Direction::Original, _) => self.route_original(&flow),
            (Direction::Reply, SessionUplink::Inbound { interface, .. }) => {
                self.route_reply_to(&flow, interface)
            }
            (Direction::Reply, _) => SessionRoute::unpinned(self.route_within_zone(&flow)),
        };
        if let Some(ipsec) = self.routes.ipsec_policies()
            && let RouteResolution::Routed { port, .. } = route.resolution
            && ipsec.forbids_cleartext(&self.packet_tuples(sessions, slot, direction), port)
        {
            return SessionRoute::unpinned(RouteResolution::Drop(DropReason::IpsecRequired));
        }
        route
    }

    /// Returns the tuples of the packets that a session receives in `direction`.
    fn packet_tuples(&self, sessions: &Sessions, slot: SlotId, direction: Direction) -> PacketTuples {
        let real: Tuple = self.nat.tuple_with_real_addresses(sessions, slot);
        PacketTuples {
            received: self.nat.sent_tuple(sessions, slot, direction.opposite()).reversed(),
            real: if direction == Direction::Original { real } else { real.reversed() },
            sent: self.nat.sent_tuple(sessions, slot, direction),
        }
    }

    /// Routes one direction of a session as if a packet arrived where the previous one did.
    pub(in crate::engine) fn current_route(
        &self,
        sessions: &Sessions,
        slot: SlotId,
        direction: Direction,
    ) -> SessionRoute {
        self.route(sessions, slot, direction, sessions.ingress_ports(slot)[direction])
    }

    /// Returns true if the session is translated, and one of its directions would now leave by an uplink on
    /// which its public address is not valid.
    pub(in crate::engine) fn is_uplink_lost(&self, sessions: &Sessions, slot: SlotId) -> bool {
        let is_routable = |direction: Direction| {
            !self.routes.routing_depends_on_ingress() || sessions.ingress_ports(slot)[direction].is_some()
        };
        Direction::BOTH.into_iter().any(|direction| {
            is_routable(direction)
                && self.nat.public_source(sessions, slot, direction).is_some()
                && self.current_route(sessions, slot, direction).resolution == UPLINK_LOST
        })
    }

    /// Routes the first packet of an FTP data connection over the uplink of its control connection, because
    /// the other host expects both from one address. Returns `None` if that uplink has no route.
    pub(in crate::engine) fn route_like_parent(
        &self,
        key: &RouteKey,
        parent_uplink: SessionUplink,
        public_source: Addr,
    ) -> Option<RouteResolution> {
        let hop: &NextHop = match parent_uplink {
            SessionUplink::Unpinned => return None,
            SessionUplink::Outbound { interface, gateway, .. } => {
                self.routes
                    .offered_hops(key)
                    .ok()?
                    .all()
                    .find(|hop| self.hop_tags(hop) == Some([interface, gateway]))?
            }
            SessionUplink::Inbound { interface, .. } => {
                self.routes.reply_hop(key, public_source, |port| port_tag(port) == interface)?
            }
        };
        Some(self.routes.resolve_hop(hop, key.dst))
    }

    /// Routes a packet of the VPN gateway through the provider of its source address.
    pub(in crate::engine) fn route_gateway_packet(&self, key: &RouteKey) -> RouteResolution {
        let ordinary: RouteResolution = self.routes.resolve_route(key, 0);
        if matches!(ordinary, RouteResolution::Routed { port, next_hop, .. } if self.routes.shares_subnet(port, key.src, next_hop))
        {
            return ordinary;
        }
        let hop = self.routes.provider_hop(key, key.src, |port| self.is_address_on_port(port.id, key.src));
        hop.map_or(ordinary, |hop| self.routes.resolve_hop(hop, key.dst))
    }

    fn route_original(&self, flow: &Flow) -> SessionRoute {
        let hops: OfferedHops<'_> = match self.routes.offered_hops(&flow.key) {
            Ok(hops) => hops,
            Err(reason) => return SessionRoute::unpinned(RouteResolution::Drop(reason)),
        };
        let (pinned_tags, moves): (Option<[UplinkTag; 2]>, u8) = match flow.entry.uplink() {
            SessionUplink::Outbound { interface, gateway, moves } => (Some([interface, gateway]), moves),
            _ => (None, 0),
        };
        let is_pinned = |hop: &&NextHop| {
            pinned_tags.is_some() && self.hop_tags(hop) == pinned_tags && self.leads_into_zone(flow, hop)
        };
        if let Some(hop) = hops.all().find(is_pinned) {
            return SessionRoute {
                resolution: self.routes.resolve_hop(hop, flow.key.dst),
                pin: PinStatus::Followed,
            };
        }
        let ordinary = || self.routes.resolve_best_hop(hops.best, flow.key.dst, flow.hash);
        let Some(ordinary_port) = hops.best.iter().find_map(|hop| self.routes.usable_port(hop)) else {
            return SessionRoute::unpinned(ordinary());
        };
        let fits = |hop: &NextHop| self.leads_into_zone(flow, hop) && self.is_source_valid_on_hop(flow, hop);
        // Prefer the same interface, where the gateway was replaced. Then prefer the same gateway, because
        // nodes may have different names for an interface.
        let similar: Option<&NextHop> = pinned_tags.and_then(|pinned| {
            [0, 1].into_iter().find_map(|tag: usize| {
                let has_tag = |hop: &NextHop| self.hop_tags(hop).is_some_and(|tags| tags[tag] == pinned[tag]);
                hops.select(flow.hash, |hop| has_tag(hop) && fits(hop))
            })
        });
        let at_same_provider = || {
            let [interface, _] = pinned_tags?;
            self.routes
                .provider_hop(&flow.key, flow.public_source?, |port| port_tag(port) == interface)
                .filter(|hop| fits(hop))
        };
        let Some(hop) = similar.or_else(|| hops.select(flow.hash, fits)).or_else(at_same_provider) else {
            let is_lost: bool = flow.public_source.is_some_and(|source| {
                // If the address has disappeared and the uplink has not, waiting for a route is pointless.
                let is_other_interface: bool =
                    pinned_tags.is_some_and(|[interface, _]| port_tag(ordinary_port) != interface);
                !self.is_address_gone(source) || flow.entry.was_offered() && is_other_interface
            });
            return SessionRoute::unpinned(if is_lost { UPLINK_LOST } else { ordinary() });
        };
        let pin: PinStatus = match pinned_tags.and(self.hop_tags(hop)) {
            tags @ Some(_) if tags == pinned_tags => PinStatus::Followed,
            Some([interface, gateway]) => PinStatus::Moved(SessionUplink::Outbound {
                interface,
                gateway,
                moves: moves.saturating_add(1),
            }),
            None => PinStatus::Unused,
        };
        SessionRoute { resolution: self.routes.resolve_hop(hop, flow.key.dst), pin }
    }

    /// Routes a reply of a session that was translated on arrival at the interface with the tag `interface`.
    fn route_reply_to(&self, flow: &Flow, interface: UplinkTag) -> SessionRoute {
        let source: Addr = flow.public_source.unwrap_or(flow.key.src);
        let is_arrival_port =
            |port: &PortInfo| port.zone == Some(flow.egress_zone) && port_tag(port) == interface;
        if let Some(hop) = self.routes.reply_hop(&flow.key, source, is_arrival_port) {
            return SessionRoute {
                resolution: self.routes.resolve_hop(hop, flow.key.dst),
                pin: PinStatus::Followed,
            };
        }
        let ordinary: RouteResolution = self.route_within_zone(flow);
        let RouteResolution::Routed { port, .. } = ordinary else { return SessionRoute::unpinned(ordinary) };
        let is_source_on_arrival_port = || {
            self.routes.ports().any(|port| is_arrival_port(port) && self.is_address_on_port(port.id, source))
        };
        let is_lost: bool = flow.entry.was_offered()
            && (self.routes.host_zone_by_port_id(port, flow.key.dst) != Some(flow.egress_zone)
                || self.nat.is_tied_to_interface(source) && is_source_on_arrival_port());
        SessionRoute::unpinned(if is_lost { UPLINK_LOST } else { ordinary })
    }

    /// Follows the best route, and prefers those of its next hops that lead into the session's zone.
    fn route_within_zone(&self, flow: &Flow) -> RouteResolution {
        let best: &[NextHop] = match self.routes.offered_hops(&flow.key) {
            Ok(hops) => hops.best,
            Err(reason) => return RouteResolution::Drop(reason),
        };
        match select_by_weight(best, flow.hash, |hop| self.leads_into_zone(flow, hop)) {
            Some(hop) => self.routes.resolve_hop(hop, flow.key.dst),
            None => self.routes.resolve_best_hop(best, flow.key.dst, flow.hash),
        }
    }

    /// Returns the tags of the interface and the gateway, or `None` if no session can be pinned to `hop` now.
    fn hop_tags(&self, hop: &NextHop) -> Option<[UplinkTag; 2]> {
        let port: &PortInfo = self.routes.usable_port(hop).filter(|port| port.id != TUNNEL_PORT)?;
        Some([port_tag(port), UplinkTag::of_address(hop.gateway?)])
    }

    fn leads_into_zone(&self, flow: &Flow, hop: &NextHop) -> bool {
        self.routes.usable_port(hop).and_then(|port| self.routes.host_zone(port, flow.key.dst))
            == Some(flow.egress_zone)
    }

    /// Returns true if the flow may leave through `hop` with its public source address. An interface or
    /// virtual address must be on the hop's interface. It must also be in the gateway's subnet, if NAT has an
    /// address in that subnet.
    fn is_source_valid_on_hop(&self, flow: &Flow, hop: &NextHop) -> bool {
        let Some(source) = flow.public_source.filter(|source| self.nat.is_tied_to_interface(*source)) else {
            return true;
        };
        let Some(port) = hop.port.filter(|port| self.is_address_on_port(*port, source)) else { return false };
        let Some(gateway) = hop.gateway else { return true };
        let is_in_gateway_subnet = |address: Addr| self.routes.shares_subnet(port, address, gateway);
        if is_in_gateway_subnet(source) {
            return true;
        }
        match self.routes.has_interface_address(port, source) {
            true => self.routes.interface_address_towards(&flow.key, port, gateway) == Some(source),
            false => !self
                .virtual_addresses_on(port)
                .any(|other| self.nat.is_tied_to_interface(other) && is_in_gateway_subnet(other)),
        }
    }

    /// Returns true if `address` was an interface or virtual address, and no interface has it now.
    fn is_address_gone(&self, address: Addr) -> bool {
        self.nat.is_tied_to_interface(address)
            && !self.routes.ports().any(|port| self.is_address_on_port(port.id, address))
    }

    fn is_address_on_port(&self, port: PortId, address: Addr) -> bool {
        self.routes.has_interface_address(port, address)
            || self.virtual_addresses_on(port).any(|other| other == address)
    }

    fn virtual_addresses_on(&self, port: PortId) -> impl Iterator<Item = Addr> {
        self.virtual_addresses
            .addresses
            .iter()
            .filter(move |entry| entry.port == port)
            .map(|entry| entry.address)
    }
}

/// Returns the route lookup key for one direction of a session whose hosts have the addresses in `real`.
#[inline]
pub(in crate::engine) fn route_key(
    real: &Tuple,
    direction: Direction,
    ingress_port: Option<PortId>,
) -> RouteKey {
    let Tuple { src, dst, .. } = if direction == Direction::Original { *real } else { real.reversed() };
    RouteKey { src, dst, ingress_port }
}

/// Returns the tag of an interface. The tunnel interface is no uplink, so it has none.
#[inline]
pub(in crate::engine) fn port_tag(port: &PortInfo) -> UplinkTag {
    if port.id == TUNNEL_PORT { UplinkTag::NONE } else { UplinkTag::of_name(&port.name) }
}
