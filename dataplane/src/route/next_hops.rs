//! Chooses among the next hops that the routing tables offer for a destination.

use super::ecmp::select_by_weight;
use super::table::{BackupHop, NextHop, Route, RouteMatch, RouteScope};
use super::{PortId, PortInfo, RouteKey, RouteResolution, RouteSnapshot, TUNNEL_PORT, rules};
use crate::addr::{Addr, Tuple};
use crate::drops::DropReason;
use crate::names::ZoneId;

/// The next hops of all routes for one prefix.
#[derive(Clone, Copy)]
pub struct OfferedHops<'a> {
    /// The next hops of the route with the lowest metric.
    pub best: &'a [NextHop],
    backups: &'a [BackupHop],
    pub is_default: bool,
}

impl<'a> OfferedHops<'a> {
    /// Returns `None` if the best route does not forward.
    fn of_route(matched: RouteMatch<'a>) -> Option<OfferedHops<'a>> {
        let Route::Via(best) = matched.route else { return None };
        Some(OfferedHops {
            best,
            backups: matched.details.map_or(&[], |details| &details.backups),
            is_default: matched.is_default(),
        })
    }

    /// Returns the next hop if there is no other, of any metric.
    #[inline]
    pub fn only(self) -> Option<&'a NextHop> {
        match (self.best, self.backups) {
            ([hop], []) => Some(hop),
            _ => None,
        }
    }

    pub fn without_backups(self) -> OfferedHops<'a> {
        OfferedHops { backups: &[], ..self }
    }

    /// Returns the next hops of all routes, lowest metric first.
    pub fn all(self) -> impl Iterator<Item = &'a NextHop> + Clone {
        self.best.iter().chain(self.backups.iter().map(|backup| &backup.hop))
    }

    /// Returns a next hop for which `is_eligible` is true: one of the best route, chosen by `flow_hash`, or
    /// otherwise the one with the lowest metric.
    pub fn select(self, flow_hash: u64, is_eligible: impl Fn(&NextHop) -> bool) -> Option<&'a NextHop> {
        select_by_weight(self.best, flow_hash, &is_eligible)
            .or_else(|| self.backups.iter().map(|backup| &backup.hop).find(|hop| is_eligible(hop)))
    }
}

impl RouteSnapshot {
    /// Returns the scope of the best route, if that route leads into `zone`.
    #[inline]
    pub fn scope_in_zone(&self, key: &RouteKey, zone: ZoneId) -> RouteScope {
        self.offered_hops(key)
            .map_or(RouteScope::Unknown, |hops| self.scope_of_hops_in_zone(hops, key.dst, zone))
    }

    /// Like [`RouteSnapshot::scope_in_zone`], for the next hops that a lookup has found for `host`.
    #[inline]
    pub fn scope_of_hops_in_zone(&self, hops: OfferedHops<'_>, host: Addr, zone: ZoneId) -> RouteScope {
        hops.best
            .iter()
            .find(|hop| self.zone_behind(hop, host) == Some(zone))
            .map_or(RouteScope::Unknown, |hop| self.scope_of(hops.is_default, hop, host))
    }

    /// Returns the zone of `host` behind `hop`, or `None` if the hop is unusable or has no zone.
    #[inline]
    pub fn zone_behind(&self, hop: &NextHop, host: Addr) -> Option<ZoneId> {
        self.host_zone(self.usable_port(hop)?, host)
    }

    /// Returns the next hops of the longest prefix that matches the packet, or the reason to drop it.
    pub fn offered_hops(&self, key: &RouteKey) -> Result<OfferedHops<'_>, DropReason> {
        OfferedHops::of_route(self.match_route(key).ok_or(DropReason::NoRoute)?)
            .ok_or(DropReason::RouteRefused)
    }

    /// Returns true if `hops` belong to the default route that the daemon maintains in the main table.
    pub fn follows_uplink_health(&self, key: &RouteKey, hops: OfferedHops<'_>) -> bool {
        let main = self.tables.first().and_then(|main| main.longest_prefix_match(key.src, key.dst));
        main.and_then(OfferedHops::of_route)
            .is_some_and(|it| it.is_default && std::ptr::eq(it.best, hops.best))
            && !self.are_uplinks_overridden[usize::from(!key.dst.is_v4())]
    }

    /// Routes a reply out of the interface `port`, on which its connection arrived. `key` has the server's
    /// real address, and `public_source` is the address that the client used. Returns `None` if the ordinary
    /// route applies.
    pub fn resolve_reply_via(
        &self,
        key: &RouteKey,
        public_source: Addr,
        port: PortId,
    ) -> Option<RouteResolution> {
        let hop: &NextHop = self.reply_hop(key, public_source, |candidate| candidate.id == port)?;
        Some(self.resolve_hop(hop, key.dst))
    }

    /// Returns a next hop to `key.dst` on an interface for which `is_arrival_port` is true. Routes of any
    /// metric and prefix length count, in every table that the rules select for the public or the real source.
    /// If the ordinary route leads into a tunnel or a connected inside network, only its own prefix counts.
    /// Returns `None` if there is no such next hop, or if the ordinary route refuses the packet.
    pub fn reply_hop(
        &self,
        key: &RouteKey,
        public_source: Addr,
        is_arrival_port: impl Fn(&PortInfo) -> bool,
    ) -> Option<&NextHop> {
        if let Some(matched) = self.match_route(key) {
            let ordinary: OfferedHops<'_> = OfferedHops::of_route(matched)?;
            if self.leads_inside(matched, key.dst) {
                return ordinary.all().find(|hop| self.usable_port(hop).is_some_and(&is_arrival_port));
            }
        }
        self.hop_on_arrival_port(key, public_source, is_arrival_port)
    }

    /// Returns the next hop through the provider of `public_source`. This is like [`RouteSnapshot::reply_hop`], but
    /// it only chooses between uplinks, and so never overrides the route through an inside router.
    pub fn provider_hop(
        &self,
        key: &RouteKey,
        public_source: Addr,
        is_provider_port: impl Fn(&PortInfo) -> bool,
    ) -> Option<&NextHop> {
        if let Some(matched) = self.match_route(key)
            && !OfferedHops::of_route(matched)?
                .best
                .iter()
                .all(|hop| self.leads_outside(matched, hop, key.dst))
        {
            return None;
        }
        self.hop_on_arrival_port(key, public_source, is_provider_port)
    }

    /// Returns true if replies to a flow can lead into `zone`. Any next hop of the route back counts, whatever its
    /// metric, and whether or not its interface is up. If the client addressed the server as another address,
    /// `addressed`, the route through that provider counts too.
    pub fn is_reverse_path_in_zone(&self, flow: &Tuple, addressed: Addr, zone: ZoneId) -> bool {
        let (client, server, key) = (flow.src, flow.dst, RouteKey::new(&flow.reversed(), None));
        let is_in_zone = |port: PortId| self.host_zone_by_port_id(port, client) == Some(zone);
        !self.is_local_address(client)
            && (self
                .offered_hops(&key)
                .is_ok_and(|hops| hops.all().filter_map(|hop| hop.port).any(is_in_zone))
                || addressed != server
                    && self.provider_hop(&key, addressed, |port| is_in_zone(port.id)).is_some())
    }

    /// Returns true if a flow that is translated on arrival at `port` must be refused: reply-to would answer
    /// through that interface, but the client's address belongs to a tunnel or a connected inside network in
    /// another zone. The arguments are those of [`RouteSnapshot::resolve_reply_via`].
    pub fn is_reply_via_forbidden(&self, key: &RouteKey, public_source: Addr, port: PortId) -> bool {
        let inside_route = self.match_route(key).filter(|matched| self.leads_inside(*matched, key.dst));
        let Some(ordinary) = inside_route.and_then(OfferedHops::of_route) else { return false };
        let zone_of = |port: PortId| self.host_zone_by_port_id(port, key.dst);
        ordinary.all().all(|hop| hop.port.and_then(zone_of) != zone_of(port))
            && self.hop_on_arrival_port(key, public_source, |candidate| candidate.id == port).is_some()
    }

    /// Returns true if the route to `dst` is a tunnel route, or a connected network on an interface without a
    /// default route.
    fn leads_inside(&self, matched: RouteMatch<'_>, dst: Addr) -> bool {
        let Route::Via(hops) = matched.route else { return false };
        hops.iter().any(|hop| {
            hop.port == Some(TUNNEL_PORT) || hop.gateway.is_none() && !self.leads_outside(matched, hop, dst)
        })
    }

    /// Returns true if the interface of `hop`, which belongs to the route `matched`, has a default route.
    fn leads_outside(&self, matched: RouteMatch<'_>, hop: &NextHop, dst: Addr) -> bool {
        hop.port.map_or(matched.prefix_len == 0, |port| self.has_default_route(port, dst))
    }

    /// Returns true if any table has a default route through `port`, in the address family of `dst`.
    pub fn has_default_route(&self, port: PortId, dst: Addr) -> bool {
        port != TUNNEL_PORT && self.default_route_ports.contains(&(port, dst.is_v4()))
    }

    fn hop_on_arrival_port(
        &self,
        key: &RouteKey,
        public_source: Addr,
        is_arrival_port: impl Fn(&PortInfo) -> bool,
    ) -> Option<&NextHop> {
        let hash: u64 = self.flow_hash(&Tuple { src: key.dst, dst: public_source, ..Tuple::default() });
        let is_on_port = |hop: &NextHop| self.usable_port(hop).is_some_and(&is_arrival_port);
        // Two providers can share one interface. The public address then identifies the gateway.
        let is_in_public_subnet = |hop: &NextHop| {
            let (Some(port), Some(gateway)) = (hop.port, hop.gateway) else { return false };
            is_on_port(hop) && self.shares_subnet(port, public_source, gateway)
        };
        self.find_in_covering_routes(key, public_source, |hops| {
            hops.select(hash, is_in_public_subnet).or_else(|| hops.select(hash, is_on_port))
        })
    }

    /// Returns the first next hop that `select` finds in the routes to `key.dst`, longest prefix first. Searches every
    /// table that the rules select for the public or the real source.
    pub fn find_in_covering_routes<'a>(
        &'a self,
        key: &RouteKey,
        public_source: Addr,
        select: impl Fn(OfferedHops<'a>) -> Option<&'a NextHop>,
    ) -> Option<&'a NextHop> {
        [public_source, key.src].into_iter().find_map(|src| {
            let key: RouteKey = RouteKey { src, ..*key };
            rules::selected_tables(self.rules_for(&key), &self.tables, key).find_map(|table| {
                table.covering_routes(src, key.dst).map_while(OfferedHops::of_route).find_map(&select)
            })
        })
    }
}
