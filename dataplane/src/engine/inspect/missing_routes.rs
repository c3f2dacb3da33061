//! Finds the routes that this node would be missing if it had to take over the sessions of other nodes.

use crate::addr::Addr;
use crate::drops::DropReason;
use crate::engine::path::SessionRoute;
use crate::engine::state::borrowers::Inspector;
use crate::names::ZoneId;
use crate::route::{RouteKey, RouteResolution, RouteScope};
use crate::session::Direction;
use crate::table::SlotId;
use crate::time::Now;

/// A zone into which this node cannot route some sessions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MissingRoute {
    pub zone: ZoneId,
    /// Number of affected sessions that other nodes own.
    pub affected_sessions: u64,
    /// An example of an unreachable host in the zone.
    pub example_host: Addr,
}

impl Inspector<'_> {
    /// Checks the routes for the sessions in up to `scan_max` slots from `cursor`. Returns the zones with
    /// missing routes and the next cursor, which is `None` at the end of the table. Checks nothing if routing
    /// depends on the ingress interface.
    pub fn scan_missing_routes(
        &self,
        cursor: u32,
        scan_max: u32,
        now: Now,
    ) -> (Vec<MissingRoute>, Option<u32>) {
        let mut missing: Vec<MissingRoute> = Vec::new();
        if self.routes.routing_depends_on_ingress() {
            return (missing, None);
        }
        let (end, next) = self.sessions.scan_end_and_next_cursor(cursor, scan_max);
        for slot in (cursor..end).map(SlotId) {
            let hot = self.sessions.hot(slot);
            if !hot.in_use() || self.sessions.is_expired(slot, now) {
                continue;
            }
            for direction in Direction::BOTH {
                let key: RouteKey = self.nat.route_key(self.sessions, slot, direction, None);
                let zone: ZoneId = hot.ingress_zones[direction.opposite()];
                if !key.dst.is_multicast() && self.is_route_missing(slot, direction, zone, &key) {
                    let affected_sessions = u64::from(!self.ownership().is_local_owner(slot));
                    match missing.iter_mut().find(|entry| entry.zone == zone) {
                        Some(entry) => entry.affected_sessions += affected_sessions,
                        None => missing.push(MissingRoute { zone, affected_sessions, example_host: key.dst }),
                    }
                }
            }
        }
        (missing, next)
    }

    /// Returns true if the session's route for `key` is missing, does not lead into `zone`, or does not lead
    /// to the session's uplink. Ignores an interface that is down, which is a separate fault, and a zone without
    /// interfaces, which may be a tunnel zone.
    fn is_route_missing(&self, slot: SlotId, direction: Direction, zone: ZoneId, key: &RouteKey) -> bool {
        if !self.routes.ports().any(|port| port.zone == Some(zone)) {
            return false;
        }
        // The node that created the session had no route either, as for a stray packet.
        let scope: RouteScope = self.sessions.uplink_entry(slot).path().scopes[direction.opposite()];
        if scope == RouteScope::Unknown {
            return false;
        }
        if scope == RouteScope::Default && self.is_misrouted_attempt(slot, direction, key) {
            return false;
        }
        let route: SessionRoute = self.router().current_route(slot, direction);
        match route.resolution {
            // A better route has replaced the session's own.
            RouteResolution::Drop(DropReason::ZoneMismatch) if route.new_zone.is_some() => {
                let is_in_zone = |port| self.routes.host_zone_by_port_id(port, key.dst) == Some(zone);
                !self
                    .routes
                    .offered_hops(key)
                    .is_ok_and(|hops| hops.all().filter_map(|hop| hop.port).any(is_in_zone))
            }
            RouteResolution::Routed { port, egress, .. } => {
                let port_zone = self.routes.host_zone_by_port_id(port, key.dst);
                let egress_zone = egress
                    .and_then(|id| self.routes.resolve_egress(id))
                    .map_or(port_zone, |egress| egress.zone);
                egress_zone != route.new_zone.or(Some(zone))
            }
            RouteResolution::Drop(reason) => reason != DropReason::PortDown,
        }
    }

    /// Returns true if a session on a default route has had no reply, and this node has a usable specific route for it.
    /// The node that created the session then lacks a route, and this one does not.
    fn is_misrouted_attempt(&self, slot: SlotId, direction: Direction, key: &RouteKey) -> bool {
        direction == Direction::Original
            && self.sessions.cold_lines(slot).tracking_by_direction[Direction::Reply].tcp_tracking_flags == 0
            && self.routes.offered_hops(key).is_ok_and(|hops| {
                !hops.is_default && hops.best.iter().any(|hop| self.routes.usable_port(hop).is_some())
            })
    }
}
