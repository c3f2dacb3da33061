//! Rows 2 to 6 of the path table: the sessions whose next hop is not in the best route.

use super::flow::Flow;
use super::{PathRule, PathSelector, Permission, SessionRoute, port_tag};
use crate::addr::Addr;
use crate::drops::DropReason;
use crate::names::ZoneId;
use crate::route::{NextHop, OfferedHops, RouteScope};
use crate::session::Direction;
use tidegate_rules::{KeepSessions, Uplink};

impl PathSelector<'_> {
    /// `best` is a usable next hop in the best of the routes `hops`, and has `scope`.
    #[cold]
    pub(super) fn route_after_change(
        &self,
        flow: &Flow<'_>,
        hops: OfferedHops<'_>,
        best: &NextHop,
        scope: RouteScope,
    ) -> SessionRoute {
        let source: Option<Addr> = flow.provider_address();
        let zone: Option<ZoneId> = self.routes.zone_behind(best, flow.key.dst);
        let permission: Permission = zone.map_or(Permission::Denied, flow.permission);
        let may_follow: bool = self.may_change_zones
            && scope <= flow.scope()
            && self.is_source_valid_on_hop(&flow.key, source, best);
        let can_move: bool = self.fits(flow, best) || may_follow && permission == Permission::SameTranslation;
        let can_restart: bool = permission != Permission::Denied
            && (source.is_some() || may_follow && flow.scope() == RouteScope::Default);
        if let Some(own) = self.hop_between_uplinks(flow, hops, best) {
            let is_best_down: bool =
                self.declared(best).is_some() && !self.routes.is_uplink_up(best, flow.key.dst);
            let rule: PathRule = match self.routes.is_uplink_up(own, flow.key.dst) {
                true if self.keeps_session(flow, own, best) => PathRule::Stays,
                true => PathRule::NotKept,
                false if can_restart && !is_best_down => PathRule::StaysWhileWorking,
                false => PathRule::StaysWithoutAlternative,
            };
            let has_started_here: bool =
                flow.path.is_on_first_uplink() && self.hop_tags(own) == flow.pinned_tags();
            let follows_reply: bool = self.reply_port == best.port && best.port != own.port;
            if !can_move || rule == PathRule::Stays && has_started_here && !follows_reply {
                return SessionRoute { rule, ..self.route_via(flow, own, flow.scope()) };
            }
        } else if !can_move
            && source.is_some()
            && scope == RouteScope::Specific
            && let Some(own) = self.pinned_hop(flow, hops)
            && !self.routes.is_uplink(own, flow.key.dst)
        {
            // The route keeps the session's link as a backup, as with two links to a partner's network.
            return self.route_via(flow, own, flow.scope());
        }
        let route: SessionRoute = match can_move || may_follow {
            true => self.route_via(flow, best, scope),
            false => flow.unchanged(self.routes.resolve_hop(best, flow.key.dst)),
        };
        match source {
            _ if can_move => SessionRoute { rule: PathRule::Moves, ..route },
            // Waiting for a route is pointless, so the packet starts a new session.
            Some(source) if self.is_address_gone(source) && !self.has_lost_interface(flow, best) => route,
            Some(_) => route.dropped(DropReason::UplinkLost, can_restart),
            None => route.dropped(DropReason::ZoneMismatch, can_restart),
        }
    }

    /// Returns the session's own uplink, if it still has a route to the destination and `best` is another uplink.
    fn hop_between_uplinks<'h>(
        &'h self,
        flow: &Flow<'_>,
        hops: OfferedHops<'h>,
        best: &NextHop,
    ) -> Option<&'h NextHop> {
        if flow.direction == Direction::Reply {
            return None;
        }
        if !self.routes.is_uplink(best, flow.key.dst) {
            // Row 3 would move such a session, if all peers could accept that.
            return self
                .pinned_hop(flow, hops)
                .filter(|_| !self.may_change_zones && flow.public_source.is_none());
        }
        let source: Addr = flow.public_source.unwrap_or(flow.key.src);
        self.routes
            .find_in_covering_routes(&flow.key, source, |hops| self.pinned_hop(flow, hops))
            .or_else(|| {
                self.routes.find_in_covering_routes(&flow.key, source, |hops| self.hop_in_zone(flow, hops))
            })
            .filter(|hop| hop.port.is_some_and(|port| self.routes.has_default_route(port, flow.key.dst)))
    }

    /// Applies `keep_sessions`. It concerns only a failback, so a lossy primary line keeps all its sessions.
    fn keeps_session(&self, flow: &Flow<'_>, own: &NextHop, best: &NextHop) -> bool {
        let (Some(own), Some(best)) = (self.declared(own), self.declared(best)) else { return true };
        own.priority <= best.priority
            || own.keep_sessions == KeepSessions::All
            || own.keep_sessions == KeepSessions::Tcp && flow.is_tcp
    }

    fn declared(&self, hop: &NextHop) -> Option<&Uplink> {
        let port = self.routes.usable_port(hop)?;
        self.uplinks.iter().find(|it| hop.gateway == Some(it.gateway.into()) && it.port == port.name)
    }

    fn has_lost_interface(&self, flow: &Flow<'_>, best: &NextHop) -> bool {
        let best_interface = self.routes.usable_port(best).map(port_tag);
        flow.was_offered && flow.pinned_tags().is_some_and(|[interface, _]| best_interface != Some(interface))
    }
}
