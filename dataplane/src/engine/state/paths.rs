//! Applies the path decisions to sessions: checks a change of zone against the policy, stores and replicates
//! moves, and records when a path is lost.

use crate::addr::{Addr, proto};
use crate::engine::packet_context::PacketContext;
use crate::engine::path::stall::StallTimer;
use crate::engine::path::{PathRule, PathSelector, Permission, SessionRoute};
use crate::engine::{ShardState, hot_flag};
use crate::injected_bug::{InjectedBug, is_injected};
use crate::names::ZoneId;
use crate::route::{Egress, EgressId, PortId, RouteResolution, RouteScope, TUNNEL_PORT};
use crate::session::Direction;
use crate::session::record::{cold_flag, local_flag};
use crate::session::replica::SessionRecord;
use crate::session::uplink::{SessionPath, SessionUplink, UplinkEntry};
use crate::table::SlotId;
use tidegate_rules::Policy;

/// How long a session's uplink must be absent before the session is ended. A routing daemon that reconverges
/// within this time ends nothing.
pub const UPLINK_LOSS_GRACE_MS: u64 = 3_000;

/// What the zone and the public address at which a packet arrives mean for its session.
pub(in crate::engine) enum Arrival {
    Expected,
    /// The session continues with this path, and the packet's zone becomes that of its sender.
    Moves(SessionPath),
    /// The sender is now routed into the packet's zone, where the session is not permitted.
    PathLost,
    WrongZone,
}

impl ShardState {
    /// Sets whether all nodes accept the records of a session that has changed its zone.
    pub fn set_peers_support_zone_changes(&mut self, is_supported: bool) {
        self.routing.peers_support_zone_changes = is_supported;
    }

    #[inline]
    pub(in crate::engine) fn may_change_zones(&self) -> bool {
        self.routing.peers_support_zone_changes || !self.replication.is_enabled()
    }

    #[inline]
    pub(in crate::engine) fn paths(&self) -> PathSelector<'_> {
        PathSelector {
            routes: &self.routes,
            nat: &self.nat,
            virtual_addresses: &self.routing.virtual_addresses,
            uplinks: self.policy.as_deref().map_or(&[], Policy::uplinks),
            reply_port: None,
            may_change_zones: self.may_change_zones(),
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
        self.paths().route(&self.sessions, slot, direction, ingress_port, &permission)
    }

    /// Routes one direction of a session as if a packet arrived where the previous one did.
    pub(in crate::engine) fn current_route(&self, slot: SlotId, direction: Direction) -> SessionRoute {
        self.session_route(slot, direction, self.sessions.ingress_ports(slot)[direction])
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
            && let Some(path) = self.paths().path_for_other_prefix(&self.sessions, slot, ctx, addressed)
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
            paths.route(&self.sessions, slot, back, self.sessions.ingress_ports(slot)[back], &permission);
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

    /// Makes later changes of the routes to the session's hosts count as related.
    #[inline]
    pub(in crate::engine) fn watch_routes_of(&mut self, slot: SlotId) {
        let real = self.nat.tuple_with_real_addresses(&self.sessions, slot);
        self.routing.usage.add_host(real.src);
        self.routing.usage.add_host(real.dst);
    }

    /// Returns the egress that the latest packet in `direction` took, unless the routes may have changed it.
    #[inline]
    pub(in crate::engine) fn cached_egress(&self, slot: SlotId, direction: Direction) -> Option<Egress> {
        let hot = self.sessions.hot(slot);
        (hot.egress_route_generation == self.routing.egress_generation)
            .then(|| self.routes.resolve_egress(EgressId(hot.egress_ids[direction])))?
    }

    /// Routes a packet of a session, and moves the session if the route requires that.
    pub(in crate::engine) fn route_session_packet(
        &mut self,
        slot: SlotId,
        direction: Direction,
        ingress_port: PortId,
    ) -> SessionRoute {
        self.watch_routes_of(slot);
        let route: SessionRoute = self.session_route(slot, direction, Some(ingress_port));
        self.update_stall_watch(slot, direction, route.rule);
        if matches!(route.rule, PathRule::Ends | PathRule::Waits) {
            return route;
        }
        if route.new_zone.is_some() || route.path != self.sessions.uplink_entry(slot).path() {
            self.move_session(slot, route.path, direction.opposite(), route.new_zone);
        }
        if route.is_pinned {
            self.sessions.uplink_entry_mut(slot).mark_offered();
        }
        if route.rule == PathRule::NotKept || self.sessions.uplink_entry(slot).is_marked_lost() {
            self.update_path_loss(slot, true);
        }
        route
    }

    /// Stores and replicates a new path, and the new zone of the host that sends in `side`. After a change of
    /// zone, the session needs re-evaluation.
    #[cold]
    pub(in crate::engine) fn move_session(
        &mut self,
        slot: SlotId,
        path: SessionPath,
        side: Direction,
        zone: Option<ZoneId>,
    ) {
        let old: SessionPath = self.sessions.uplink_entry(slot).path();
        if zone.is_none() && path.uplink == old.uplink && old.scopes[side] == RouteScope::Unknown {
            return self.replace_path(slot, path);
        }
        let mut zones: [ZoneId; 2] = self.sessions.hot(slot).ingress_zones;
        zones[side] = zone.unwrap_or(zones[side]);
        self.set_zones(slot, zones);
        let path: SessionPath = old.moved_to(path);
        self.replace_path(slot, path);
        // Two nodes with different routes that both forward the session would move it back and forth. The count
        // of moves saturates, and that ends the exchange. Only the client changes the uplink of an inbound session.
        if path.moves > old.moves
            || matches!(path.uplink, SessionUplink::Inbound { .. }) && path.uplink != old.uplink
        {
            self.replication.log_urgent_change(
                &self.sessions,
                &mut self.counters.replication,
                slot,
                self.clock,
            );
        }
    }

    fn set_zones(&mut self, slot: SlotId, zones: [ZoneId; 2]) {
        if self.sessions.hot(slot).ingress_zones == zones {
            return;
        }
        // The counts are kept by zone. Re-evaluation assigns the named limit again.
        self.uncount_session(slot);
        self.nat.set_zones_and_recount(&mut self.sessions, slot, zones);
        self.update_limit_counts(slot);
        self.sessions.hot_mut(slot).flags |= hot_flag::NEEDS_REEVALUATION;
    }

    fn replace_path(&mut self, slot: SlotId, path: SessionPath) {
        let old: UplinkEntry = self.sessions.uplink_entry(slot);
        self.sessions.hot_mut(slot).egress_ids = [EgressId::UNRESOLVED.0; 2];
        self.clear_path_loss(slot);
        self.store_path(slot, path, old.was_offered() && old.uplink() == path.uplink);
    }

    /// Stores the session's path. `was_offered` is true if this node has had a route over its uplink.
    #[inline]
    pub(in crate::engine) fn store_path(&mut self, slot: SlotId, path: SessionPath, was_offered: bool) {
        *self.sessions.uplink_entry_mut(slot) = UplinkEntry::new(path, was_offered);
        if matches!(path.uplink, SessionUplink::Inbound { .. })
            && self.current_route(slot, Direction::Reply).is_pinned
        {
            self.sessions.uplink_entry_mut(slot).mark_offered();
        }
    }

    /// Merges the path and the zones from a peer's record. Returns true if the session has changed.
    #[inline]
    pub(super) fn merge_path(
        &mut self,
        slot: SlotId,
        record: &SessionRecord,
        has_later_packet: bool,
    ) -> bool {
        let own = (self.sessions.uplink_entry(slot).path(), self.sessions.hot(slot).ingress_zones);
        let reported = (record.path, record.origin.ingress_zones);
        if own == reported || is_injected(InjectedBug::UplinkNotReplicated) {
            return false;
        }
        let ((mut path, zones), (other_path, other_zones)) =
            if own.0.yields_to(record.path, has_later_packet) { (reported, own) } else { (own, reported) };
        for side in Direction::BOTH {
            if path.scopes[side] == RouteScope::Unknown && zones[side] == other_zones[side] {
                path.scopes[side] = other_path.scopes[side];
            }
        }
        if (path, zones) == own {
            return false;
        }
        self.set_zones(slot, zones);
        self.replace_path(slot, path);
        if zones != own.1 {
            let cold = self.sessions.cold_mut(slot);
            cold.rule = record.origin.rule;
            cold.application = record.origin.application;
            cold.policy_revision = record.origin.policy_revision;
            self.apply_policy_to_replica(slot, false);
        }
        true
    }

    /// Starts or stops the watch for a stall, after `rule` has applied to a packet in `direction`.
    fn update_stall_watch(&mut self, slot: SlotId, direction: Direction, mut rule: PathRule) {
        let is_watched: bool = self.sessions.cold_lines(slot).has_local_flag(local_flag::WATCHED_FOR_STALL);
        if is_watched && direction == Direction::Reply {
            rule = self.current_route(slot, Direction::Original).rule;
        }
        if is_watched != (rule == PathRule::StaysWhileWorking) {
            self.sessions.cold_mut(slot).set_local_flag(local_flag::WATCHED_FOR_STALL, !is_watched);
            self.routing.stall_timers.as_mut_slice()[slot.0 as usize] = StallTimer::default();
        }
    }

    /// Checks whether the session has lost its path, and records or clears the time of the loss. Returns the
    /// time since the loss. A direction without a public address counts only with `includes_untranslated`.
    pub(in crate::engine) fn update_path_loss(
        &mut self,
        slot: SlotId,
        includes_untranslated: bool,
    ) -> Option<u64> {
        for direction in Direction::BOTH {
            let is_routable: bool = !self.routes.routing_depends_on_ingress()
                || self.sessions.ingress_ports(slot)[direction].is_some();
            // A rollback of the policy may permit the new zone, or restore the old one.
            let may_end: bool = includes_untranslated && !self.activation.is_unconfirmed
                || self.nat.public_source(&self.sessions, slot, direction).is_some();
            if !is_routable || !may_end {
                continue;
            }
            self.watch_routes_of(slot);
            if matches!(self.current_route(slot, direction).rule, PathRule::Ends | PathRule::NotKept) {
                // The path was lost in the latest routing change, or in an earlier one.
                let ago_ms: u64 = self.routing.change.age_ms(self.clock).min(UPLINK_LOSS_GRACE_MS);
                return Some(self.sessions.uplink_entry_mut(slot).mark_lost(self.clock.0, ago_ms));
            }
        }
        self.clear_path_loss(slot);
        None
    }

    fn clear_path_loss(&mut self, slot: SlotId) {
        if self.sessions.uplink_entry(slot).is_marked_lost() {
            self.sessions.uplink_entry_mut(slot).clear_lost();
            self.sessions.cold_mut(slot).flags &= !cold_flag::REJECT_AWAITING_NEIGHBOUR;
        }
    }
}
