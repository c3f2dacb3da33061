//! The path of each direction of a live session.

use super::flow::Flow;
use super::{PathRule, PathSelector, Permission, SessionRoute, port_tag};
use crate::addr::{Addr, Tuple, proto};
use crate::drops::DropReason;
use crate::engine::packet_context::PacketContext;
use crate::engine::sessions::Sessions;
use crate::names::ZoneId;
use crate::route::{
    NextHop, OfferedHops, PacketTuples, PortId, PortInfo, RouteKey, RouteResolution, RouteScope, TUNNEL_PORT,
};
use crate::session::Direction;
use crate::session::uplink::{SessionPath, SessionUplink, UplinkTag};
use crate::table::SlotId;

impl PathSelector<'_> {
    /// Routes the packets that a session receives in `direction` on the interface `ingress_port`.
    #[inline]
    pub(in crate::engine) fn route(
        &self,
        sessions: &Sessions,
        slot: SlotId,
        direction: Direction,
        ingress_port: Option<PortId>,
        permission: &dyn Fn(ZoneId) -> Permission,
    ) -> SessionRoute {
        let without_shortcut =
            || self.route_without_shortcut(sessions, slot, direction, ingress_port, permission);
        if direction == Direction::Reply
            && let Some(route) = self.route_reply_by_only_hop(sessions, slot, ingress_port)
        {
            debug_assert_eq!(route, without_shortcut());
            return route;
        }
        without_shortcut()
    }

    /// Routes the replies of an ordinary session, whose client has a single next hop that leads into the session's zone.
    /// No uplink can be preferred then. Returns `None` for any other session.
    #[inline]
    pub(in crate::engine) fn route_reply_by_only_hop(
        &self,
        sessions: &Sessions,
        slot: SlotId,
        ingress_port: Option<PortId>,
    ) -> Option<SessionRoute> {
        let mut path: SessionPath = sessions.uplink_entry(slot).path();
        if matches!(path.uplink, SessionUplink::Inbound { .. }) || self.routes.ipsec_policies().is_some() {
            return None;
        }
        let key: RouteKey = self.nat.route_key(sessions, slot, Direction::Reply, ingress_port);
        let hops: OfferedHops<'_> = self.routes.offered_hops(&key).ok()?;
        let hop: &NextHop = hops.only()?;
        let scope: &mut RouteScope = &mut path.scopes[Direction::Original];
        if !self.keeps_zone_and_tunnel(
            hop,
            key.dst,
            sessions.hot(slot).ingress_zones[Direction::Original],
            *scope,
        ) {
            return None;
        }
        *scope = self.routes.scope_of(hops.is_default, hop, key.dst);
        Some(SessionRoute {
            resolution: self.routes.resolve_hop(hop, key.dst),
            rule: PathRule::Unchanged,
            is_pinned: false,
            is_specific: !hops.is_default,
            path,
            new_zone: None,
        })
    }

    /// Like [`PathSelector::route`], but considers every row of the path table.
    pub(in crate::engine) fn route_without_shortcut(
        &self,
        sessions: &Sessions,
        slot: SlotId,
        direction: Direction,
        ingress_port: Option<PortId>,
        permission: &dyn Fn(ZoneId) -> Permission,
    ) -> SessionRoute {
        let real: Tuple = self.nat.policy_tuple(sessions, slot);
        let flow = Flow {
            direction,
            key: self.nat.route_key(sessions, slot, direction, ingress_port),
            hash: self.routes.flow_hash(&real),
            egress_zone: sessions.hot(slot).ingress_zones[direction.opposite()],
            public_source: self.nat.public_source(sessions, slot, direction),
            path: sessions.uplink_entry(slot).path(),
            was_offered: sessions.uplink_entry(slot).was_offered(),
            had_specific_route: sessions.uplink_entry(slot).had_specific_route(),
            is_answered: sessions.cold_lines(slot).tracking_by_direction[Direction::Reply].tcp_tracking_flags
                != 0,
            opposite_port: sessions.ingress_ports(slot)[direction.opposite()],
            is_tcp: real.protocol == proto::TCP,
            permission,
        };
        let route: SessionRoute = self.route_flow(&flow);
        if let Some(ipsec) = self.routes.ipsec_policies()
            && let RouteResolution::Routed { port, .. } = route.resolution
            && ipsec.forbids_cleartext(&self.packet_tuples(sessions, slot, direction), port)
        {
            return flow.unchanged(RouteResolution::Drop(DropReason::IpsecRequired));
        }
        route
    }

    /// Returns the tuples of the packets that a session receives in `direction`.
    fn packet_tuples(&self, sessions: &Sessions, slot: SlotId, direction: Direction) -> PacketTuples {
        let real: Tuple = self.nat.policy_tuple(sessions, slot);
        PacketTuples {
            received: self.nat.sent_tuple(sessions, slot, direction.opposite()).reversed(),
            real: if direction == Direction::Original { real } else { real.reversed() },
            sent: self.nat.sent_tuple(sessions, slot, direction),
        }
    }

    /// Returns the new path of an inbound session whose client has addressed another public IPv6 prefix. The
    /// request must come from the session's zone or from a provider.
    pub(in crate::engine) fn path_for_other_prefix(
        &self,
        sessions: &Sessions,
        slot: SlotId,
        ctx: &PacketContext,
        addressed: Addr,
    ) -> Option<SessionPath> {
        let path: SessionPath = sessions.uplink_entry(slot).path();
        let SessionUplink::Inbound { public_prefix, .. } = path.uplink else { return None };
        let key: RouteKey = ctx.reply_route_key(sessions.ingress_ports(slot)[Direction::Reply]);
        let is_from_provider = || {
            let is_scope_kept = |hops: OfferedHops<'_>| {
                path.scopes[0] == RouteScope::Unknown
                    || hops
                        .best
                        .iter()
                        .all(|hop| self.routes.scope_of(hops.is_default, hop, key.dst) <= path.scopes[0])
            };
            self.routes.offered_hops(&key).is_ok_and(is_scope_kept)
                && self.routes.provider_hop(&key, addressed, |port| port.id == ctx.ingress_port).is_some()
        };
        (self.nat.public_prefix_tag(addressed)? != public_prefix
            && (ctx.zone == sessions.hot(slot).ingress_zones[0] || is_from_provider()))
        .then(|| SessionPath { uplink: self.arrival_uplink(ctx, addressed), ..path })
    }

    pub(super) fn route_flow(&self, flow: &Flow<'_>) -> SessionRoute {
        match (flow.direction, flow.path.uplink) {
            (Direction::Reply, SessionUplink::Inbound { interface, .. }) if interface != UplinkTag::NONE => {
                self.route_to_arrival_port(flow, interface)
            }
            _ => self.route_by_table(flow),
        }
    }

    fn route_by_table(&self, flow: &Flow<'_>) -> SessionRoute {
        let hops: OfferedHops<'_> = match self.routes.offered_hops(&flow.key) {
            Ok(hops) => hops,
            Err(reason) => return flow.unchanged(RouteResolution::Drop(reason)),
        };
        let wanted: Option<&NextHop> = self.wanted_shared_uplink(flow, hops);
        let in_zone: Option<&NextHop> =
            self.hop_in_zone(flow, hops.without_backups()).filter(|hop| wanted.is_none_or(|it| it == *hop));
        let Some(best) = in_zone.or(wanted).or_else(|| self.routes.best_hop(hops.best, flow.hash)) else {
            return flow.unchanged(RouteResolution::Drop(DropReason::NoRoute));
        };
        if self.routes.usable_port(best).is_none() {
            // An interface that is not a port may be a tunnel, which the session must not bypass.
            let uses_port: bool = hops.best.iter().any(|hop| hop.port.is_some());
            return match self.pinned_hop(flow, hops).filter(|_| uses_port) {
                Some(hop) => self.route_via(flow, hop, flow.scope()),
                None => flow.unchanged(self.routes.resolve_hop(best, flow.key.dst)),
            };
        }
        let scope: RouteScope = self.routes.scope_of(hops.is_default, best, flow.key.dst);
        if let Some(own) = self.uplink_for_replies(flow, hops, best) {
            return SessionRoute { rule: PathRule::Stays, ..self.route_via(flow, own, scope) };
        }
        if in_zone.is_some() && flow.pinned_tags().is_none_or(|tags| self.hop_tags(best) == Some(tags)) {
            return SessionRoute { is_specific: !hops.is_default, ..self.route_via(flow, best, scope) };
        }
        self.route_after_change(flow, hops, best, scope)
    }

    /// Routes a reply of a session that was translated on arrival at the interface with the tag `interface`.
    fn route_to_arrival_port(&self, flow: &Flow<'_>, interface: UplinkTag) -> SessionRoute {
        let source: Addr = flow.public_source.unwrap_or(flow.key.src);
        let is_arrival_port =
            |port: &PortInfo| port.zone == Some(flow.egress_zone) && port_tag(port) == interface;
        if let Some(hop) = self.routes.reply_hop(&flow.key, source, is_arrival_port) {
            return SessionRoute {
                rule: PathRule::ArrivalInterface,
                is_pinned: true,
                ..flow.unchanged(self.routes.resolve_hop(hop, flow.key.dst))
            };
        }
        let route: SessionRoute = self.route_by_table(flow);
        let is_source_on_arrival_port = || {
            self.routes.ports().any(|port| is_arrival_port(port) && self.is_address_on_port(port.id, source))
        };
        let is_lost: bool = match route.resolution {
            // Only a request from the new zone shows that the public address is reachable there.
            _ if route.new_zone.is_some() => true,
            RouteResolution::Drop(reason) => flow.was_offered && reason == DropReason::ZoneMismatch,
            _ => flow.was_offered && self.nat.is_tied_to_interface(source) && is_source_on_arrival_port(),
        };
        // No reset could reach a TCP client, so its connection waits.
        if is_lost { route.dropped(DropReason::UplinkLost, !flow.is_tcp) } else { route }
    }

    /// Returns the route through `hop`, and the path and zone that the session has there.
    pub(super) fn route_via(&self, flow: &Flow<'_>, hop: &NextHop, scope: RouteScope) -> SessionRoute {
        let mut route: SessionRoute = flow.unchanged(self.routes.resolve_hop(hop, flow.key.dst));
        route.path.scopes[flow.direction.opposite()] = scope;
        route.new_zone = self.routes.zone_behind(hop, flow.key.dst).filter(|zone| *zone != flow.egress_zone);
        match (flow.direction, &mut route.path.uplink, route.new_zone) {
            (Direction::Original, uplink @ SessionUplink::Outbound { .. }, _)
            | (Direction::Original, uplink @ SessionUplink::Unpinned, Some(_)) => {
                if let Some([interface, gateway]) = self.hop_tags(hop) {
                    *uplink = SessionUplink::Outbound { interface, gateway };
                    route.is_pinned = true;
                } else if route.new_zone.is_some() {
                    *uplink = SessionUplink::Unpinned;
                }
            }
            (Direction::Reply, SessionUplink::Inbound { interface, .. }, Some(_)) => {
                *interface = self.routes.usable_port(hop).map_or(UplinkTag::NONE, port_tag);
            }
            _ => {}
        }
        route
    }

    pub(super) fn pinned_hop<'h>(&self, flow: &Flow<'_>, hops: OfferedHops<'h>) -> Option<&'h NextHop> {
        let pinned: [UplinkTag; 2] = flow.pinned_tags()?;
        hops.all().find(|hop| self.hop_tags(hop) == Some(pinned) && self.stays_in_zone(flow, hop))
    }

    /// Returns the one of `hops` that changes the session's path the least.
    pub(super) fn hop_in_zone<'h>(&self, flow: &Flow<'_>, hops: OfferedHops<'h>) -> Option<&'h NextHop> {
        // Prefer the same interface, where the gateway was replaced. Then prefer the same gateway, because
        // nodes may have different names for an interface.
        let with_same_tag = |index: usize| {
            let pinned: UplinkTag = flow.pinned_tags()?[index];
            hops.select(flow.hash, |hop| {
                self.hop_tags(hop).is_some_and(|tags| tags[index] == pinned) && self.fits(flow, hop)
            })
        };
        self.pinned_hop(flow, hops)
            .or_else(|| [0, 1].into_iter().find_map(with_same_tag))
            .or_else(|| hops.select(flow.hash, |hop| self.fits(flow, hop)))
    }

    pub(super) fn fits(&self, flow: &Flow<'_>, hop: &NextHop) -> bool {
        self.stays_in_zone(flow, hop) && self.is_source_valid_on_hop(&flow.key, flow.provider_address(), hop)
    }

    fn stays_in_zone(&self, flow: &Flow<'_>, hop: &NextHop) -> bool {
        self.keeps_zone_and_tunnel(hop, flow.key.dst, flow.egress_zone, flow.scope())
    }

    /// Returns true if `hop` leads to `host` in `zone`, and does not take a session with `scope` out of a tunnel.
    #[inline]
    fn keeps_zone_and_tunnel(&self, hop: &NextHop, host: Addr, zone: ZoneId, scope: RouteScope) -> bool {
        self.routes.zone_behind(hop, host) == Some(zone)
            && (scope != RouteScope::Tunnel || hop.port == Some(TUNNEL_PORT))
    }
}
