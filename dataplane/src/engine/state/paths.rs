//! Applies the path decisions to sessions: stores and replicates moves, and records when a path is lost.

use crate::engine::hot_flag;
use crate::engine::path::stall::StallTimer;
use crate::engine::path::{PathRule, SessionRoute};
use crate::engine::state::borrowers::PathFollower;
use crate::injected_bug::{InjectedBug, is_injected};
use crate::names::ZoneId;
use crate::route::{EgressId, PortId, RouteScope};
use crate::session::Direction;
use crate::session::record::{cold_flag, local_flag};
use crate::session::replica::SessionRecord;
use crate::session::uplink::{SessionPath, SessionUplink, UplinkEntry};
use crate::table::SlotId;

/// How long a session's uplink must be absent before the session is ended. A routing daemon that reconverges
/// within this time ends nothing.
pub const UPLINK_LOSS_GRACE_MS: u64 = 3_000;

impl PathFollower<'_> {
    /// Makes later changes of the routes to the session's hosts count as related.
    #[inline]
    pub(in crate::engine) fn watch_routes_of(&mut self, slot: SlotId) {
        let real = self.nat.policy_tuple(self.sessions, slot);
        self.routing.usage.add_host(real.src);
        self.routing.usage.add_host(real.dst);
    }

    /// Routes a packet of a session, and moves the session if the route requires that.
    pub(in crate::engine) fn route_session_packet(
        &mut self,
        slot: SlotId,
        direction: Direction,
        ingress_port: PortId,
    ) -> SessionRoute {
        self.watch_routes_of(slot);
        let route: SessionRoute = self.router().session_route(slot, direction, Some(ingress_port));
        self.update_stall_watch(slot, direction, route.rule);
        if matches!(route.rule, PathRule::Ends | PathRule::Waits) {
            return route;
        }
        if route.new_zone.is_some() || route.path != self.sessions.uplink_entry(slot).path() {
            self.move_session(slot, route.path, direction.opposite(), route.new_zone);
        }
        if route.is_pinned {
            self.sessions.uplink_entry_mut(slot).set_had_specific_route(route.is_specific);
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
                self.sessions,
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
        self.settings().uncount_session(slot);
        self.nat.set_zones_and_recount(self.sessions, slot, zones);
        self.settings().update_limit_counts(slot);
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
            && self.router().current_route(slot, Direction::Reply).is_pinned
        {
            self.sessions.uplink_entry_mut(slot).mark_offered();
        }
        // Only an untranslated session that another uplink could translate needs the lookup.
        if path.scopes[Direction::Reply] == RouteScope::Default
            && self
                .nat
                .nat_rules()
                .is_some_and(|nat| nat.has_prefix_nat() || self.sessions.hot(slot).low_addr.is_v4())
            && self.nat.public_source(self.sessions, slot, Direction::Original).is_none()
        {
            let is_specific: bool = self.router().current_route(slot, Direction::Original).is_specific;
            self.sessions.uplink_entry_mut(slot).set_had_specific_route(is_specific);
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
            self.settings().apply_policy_to_replica(slot);
        }
        true
    }

    /// Returns true if a stall still ends the session, and otherwise stops the watch. Its first reply may have come since.
    pub(in crate::engine) fn confirm_stall(&mut self, slot: SlotId) -> bool {
        let rule: PathRule = self.router().current_route(slot, Direction::Original).rule;
        self.update_stall_watch(slot, Direction::Original, rule);
        rule == PathRule::StaysWhileWorking
    }

    /// Starts or stops the watch for a stall, after `rule` has applied to a packet in `direction`.
    fn update_stall_watch(&mut self, slot: SlotId, direction: Direction, mut rule: PathRule) {
        let is_watched: bool = self.sessions.cold_lines(slot).has_local_flag(local_flag::WATCHED_FOR_STALL);
        if is_watched && direction == Direction::Reply {
            rule = self.router().current_route(slot, Direction::Original).rule;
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
                || self.nat.public_source(self.sessions, slot, direction).is_some();
            if !is_routable || !may_end {
                continue;
            }
            self.watch_routes_of(slot);
            if matches!(self.router().current_route(slot, direction).rule, PathRule::Ends | PathRule::NotKept)
            {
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
