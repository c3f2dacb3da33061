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
        let may_follow: bool = scope <= flow.scope() && self.is_source_valid_on_hop(&flow.key, source, best);
        let can_move: bool = self.fits(flow, best) || may_follow && permission == Permission::SameTranslation;
        let has_lost_private_line: bool =
            flow.had_specific_route && hops.is_default && flow.key.dst.is_private();
        let can_restart: bool = permission != Permission::Denied
            && (source.is_some()
                || may_follow && flow.scope() == RouteScope::Default && !has_lost_private_line);
        if let Some(own) = self.hop_between_uplinks(flow, best) {
            let is_best_down: bool = self.declared(best).is_some()
                && !self.routes.is_uplink_up(best, flow.key.dst)
                && (hops.is_default || flow.is_answered);
            // The priorities say nothing about a route that the operator's own rule or route has chosen.
            let has_priorities: bool = self.routes.follows_uplink_health(&flow.key, hops);
            // The session's uplink would be the best route if it were not lossy or recovering.
            let is_own_avoided: bool = has_priorities && self.priority(own) < self.priority(best);
            let is_failback: bool =
                !is_best_down && (!has_priorities || self.priority(own) > self.priority(best));
            let rule: PathRule = match self.routes.is_uplink_up(own, flow.key.dst) {
                true if is_failback && !self.keeps_session(flow, own, best) => PathRule::NotKept,
                true if flow.is_answered || is_own_avoided => PathRule::Stays,
                _ if can_restart && !is_best_down => PathRule::StaysWhileWorking,
                _ => PathRule::StaysWithoutAlternative,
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
            _ if can_move => SessionRoute { rule: PathRule::Moves, is_specific: !hops.is_default, ..route },
            // Waiting for a route is pointless, so the packet starts a new session.
            Some(source) if self.is_address_gone(source) && !self.has_lost_interface(flow, best) => route,
            Some(_) => route.dropped(DropReason::UplinkLost, can_restart),
            None => route.dropped(DropReason::ZoneMismatch, can_restart),
        }
    }

    /// Returns the session's own uplink, if it still has a route to the destination and `best` is another uplink.
    fn hop_between_uplinks(&self, flow: &Flow<'_>, best: &NextHop) -> Option<&NextHop> {
        if flow.direction == Direction::Reply || !self.routes.is_uplink(best, flow.key.dst) {
            return None;
        }
        let source: Addr = flow.public_source.unwrap_or(flow.key.src);
        self.routes
            .find_in_covering_routes(&flow.key, source, |hops| self.pinned_hop(flow, hops))
            .or_else(|| {
                self.routes.find_in_covering_routes(&flow.key, source, |hops| self.hop_in_zone(flow, hops))
            })
            .filter(|hop| hop.port.is_some_and(|port| self.routes.has_default_route(port, flow.key.dst)))
    }

    /// With load sharing, returns the uplink of a session that has no reason to stay on its own: the one of a new flow,
    /// or the one in another zone from which its client has just sent.
    #[inline]
    pub(super) fn wanted_shared_uplink<'h>(
        &self,
        flow: &Flow<'_>,
        hops: OfferedHops<'h>,
    ) -> Option<&'h NextHop> {
        let hop: &NextHop = match flow.direction {
            _ if hops.best.len() < 2 => return None,
            Direction::Original if flow.is_answered && flow.path.is_on_first_uplink() => return None,
            Direction::Original => flow.pinned_tags().and(self.routes.best_hop(hops.best, flow.hash))?,
            Direction::Reply => {
                hops.best.iter().find(|hop| hop.port == self.reply_port && !self.fits(flow, hop))?
            }
        };
        self.routes.is_uplink_up(hop, flow.key.dst).then_some(hop)
    }

    /// Row 2 for the replies of an untranslated server: returns the client's uplink, if it is up but not in the best
    /// default route. A node that has not seen the client assumes the preferred uplink of the session's zone.
    #[inline]
    pub(super) fn uplink_for_replies<'h>(
        &self,
        flow: &Flow<'_>,
        hops: OfferedHops<'h>,
        best: &NextHop,
    ) -> Option<&'h NextHop> {
        if flow.direction == Direction::Original
            || flow.public_source.is_some()
            || self.reply_port == best.port
            || !self.routes.is_uplink_up(best, flow.key.dst)
        {
            return None;
        }
        let own: &NextHop = hops
            .all()
            .filter(|hop| self.routes.is_uplink_up(hop, flow.key.dst) && self.fits(flow, hop))
            .filter(|hop| flow.opposite_port.is_none_or(|port| hop.port == Some(port)))
            .min_by_key(|hop| self.priority(hop))?;
        // Within one zone, requests on a backup line do not show that the replies have ever used it.
        let has_started_here: bool =
            flow.path.moves == 0 && flow.scope() == RouteScope::Default && !self.fits(flow, best);
        (!hops.best.contains(own)
            && self.routes.follows_uplink_health(&flow.key, hops)
            && (self.priority(own) <= self.priority(best)
                || has_started_here && self.keeps_session(flow, own, best)))
        .then_some(own)
    }

    fn priority(&self, hop: &NextHop) -> Option<u8> {
        self.declared(hop).map(|uplink| uplink.priority)
    }

    /// Applies `keep_sessions` to a failback from `own` to `best`.
    fn keeps_session(&self, flow: &Flow<'_>, own: &NextHop, best: &NextHop) -> bool {
        let (Some(own), Some(_)) = (self.declared(own), self.declared(best)) else { return true };
        own.keep_sessions == KeepSessions::All || own.keep_sessions == KeepSessions::Tcp && flow.is_tcp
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
