//! Routes the packets of live sessions, and checks where they arrive.

use crate::addr::{Addr, proto};
use crate::engine::ageing::RoutedReset;
use crate::engine::packet_context::PacketContext;
use crate::engine::path::{PathRule, PathSelector, Permission, SessionRoute};
use crate::engine::state::borrowers::Router;
use crate::names::ZoneId;
use crate::packet::build::TcpReset;
use crate::route::{Egress, EgressId, PortId, RouteResolution, TUNNEL_PORT};
use crate::session::Direction;
use crate::session::tcp::rst_seq_and_ack;
use crate::session::uplink::SessionPath;
use crate::table::SlotId;
use tidegate_rules::Policy;

/// What the zone and the public address at which a packet arrives mean for its session.
pub(in crate::engine) enum Arrival {
    Expected,
    /// The session continues with this path, and the packet's zone becomes that of its sender.
    Moves(SessionPath),
    /// The sender is now routed into the packet's zone, where the session is not permitted.
    PathLost,
    WrongZone,
}

impl<'a> Router<'a> {
    #[inline]
    pub(in crate::engine) fn paths(&self) -> PathSelector<'a> {
        PathSelector {
            routes: self.routes,
            nat: self.nat,
            virtual_addresses: &self.routing.virtual_addresses,
            uplinks: self.policy.as_deref().map_or(&[], Policy::uplinks),
            reply_port: None,
        }
    }

    /// Routes the packets that a session receives in `direction` on the interface `ingress_port`.
    pub(in crate::engine) fn session_route(
        &self,
        slot: SlotId,
        direction: Direction,
        ingress_port: Option<PortId>,
    ) -> SessionRoute {
        let permission = |zone: ZoneId| self.evaluator().permission(slot, direction.opposite(), zone);
        self.paths().route(self.sessions, slot, direction, ingress_port, &permission)
    }

    /// Routes one direction of a session as if a packet arrived where the previous one did.
    pub(in crate::engine) fn current_route(&self, slot: SlotId, direction: Direction) -> SessionRoute {
        self.session_route(slot, direction, self.sessions.ingress_ports(slot)[direction])
    }

    /// Returns the resets for the client and the server of a connection that is not in the fast path. Each is routed
    /// and translated like a packet from the opposite endpoint.
    pub(in crate::engine) fn resets(&self, slot: SlotId) -> [RoutedReset; 2] {
        Direction::BOTH.map(|endpoint| {
            let route: SessionRoute = self.current_route(slot, endpoint.opposite());
            let (seq, ack) = rst_seq_and_ack(&self.sessions.cold_lines(slot).tracking_by_direction, endpoint);
            RoutedReset {
                segment: TcpReset {
                    tuple: self.nat.sent_tuple(self.sessions, slot, endpoint.opposite()),
                    seq,
                    ack,
                },
                route: route.resolution,
                zone: route.new_zone.unwrap_or(self.sessions.hot(slot).ingress_zones[endpoint]),
            }
        })
    }

    /// Checks where a packet of a session has arrived. `addressed` is its destination before any translation.
    pub(in crate::engine) fn check_arrival(
        &self,
        slot: SlotId,
        direction: Direction,
        ctx: &PacketContext,
        addressed: Addr,
    ) -> Arrival {
        let is_in_zone: bool = self.sessions.hot(slot).ingress_zones[direction] == ctx.zone;
        if !is_in_zone && self.is_relayed_to_local_tunnel(slot, direction, ctx) {
            return Arrival::Expected;
        }
        let permission = |zone: ZoneId| self.evaluator().permission(slot, direction, zone);
        if ctx.is_prefix_translated
            && direction == Direction::Original
            && ctx.tuple.protocol != proto::TCP
            && let Some(path) = self.paths().path_for_other_prefix(self.sessions, slot, ctx, addressed)
            && permission(ctx.zone) == Permission::SameTranslation
        {
            return Arrival::Moves(path);
        }
        if is_in_zone && !self.is_reply_on_other_port(slot, direction, ctx) {
            return Arrival::Expected;
        }
        let (paths, back) =
            (PathSelector { reply_port: Some(ctx.ingress_port), ..self.paths() }, direction.opposite());
        let route_back: SessionRoute =
            paths.route(self.sessions, slot, back, self.sessions.ingress_ports(slot)[back], &permission);
        match route_back.new_zone {
            None if is_in_zone && route_back.rule == PathRule::Moves => Arrival::Moves(route_back.path),
            _ if is_in_zone => Arrival::Expected,
            zone if zone != Some(ctx.zone) => Arrival::WrongZone,
            _ if permission(ctx.zone) == Permission::SameTranslation => Arrival::Moves(route_back.path),
            _ => Arrival::PathLost,
        }
    }

    /// Returns true if the packet is a reply, and the previous one arrived on another interface.
    #[inline]
    pub(in crate::engine) fn is_reply_on_other_port(
        &self,
        slot: SlotId,
        direction: Direction,
        ctx: &PacketContext,
    ) -> bool {
        direction == Direction::Reply
            && self.sessions.ingress_ports(slot)[direction].is_some_and(|port| port != ctx.ingress_port)
    }

    /// Returns true if another node handed this packet over for a tunnel that terminates here. That node has
    /// already checked the source zone. Here the packet arrives on the interface between the nodes.
    pub(in crate::engine) fn is_relayed_to_local_tunnel(
        &self,
        slot: SlotId,
        direction: Direction,
        ctx: &PacketContext,
    ) -> bool {
        self.routes.tunnel_relay_port() == Some(ctx.ingress_port)
            && matches!(
                self.current_route(slot, direction).resolution,
                RouteResolution::Routed { port: TUNNEL_PORT, .. }
            )
    }

    /// Returns the egress that the latest packet in `direction` took, unless the routes may have changed it.
    #[inline]
    pub(in crate::engine) fn cached_egress(&self, slot: SlotId, direction: Direction) -> Option<Egress> {
        let hot = self.sessions.hot(slot);
        (hot.egress_route_generation == self.routing.egress_generation)
            .then(|| self.routes.resolve_egress(EgressId(hot.egress_ids[direction])))?
    }
}
