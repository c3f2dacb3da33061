//! Finds the source addresses that belong to an inside network of another zone.

use super::{NextHop, OfferedHops, PortId, RouteKey, RouteSnapshot};
use crate::addr::Addr;
use crate::names::ZoneId;
use std::collections::BTreeSet;

/// Maximum number of remembered gateways. Further ones count only while their default route exists.
const KNOWN_GATEWAYS_MAX: usize = 1_024;

/// The gateways that have had a default route since the engine started. A provider's remaining routes do not become
/// inside networks when its default route is withdrawn.
#[derive(Clone, Debug, Default)]
pub struct KnownProviders(BTreeSet<(PortId, Addr)>);

impl KnownProviders {
    pub fn learn(&mut self, routes: &RouteSnapshot) {
        let gateways = routes.default_hops.iter().filter_map(|(port, _, gateway)| Some((*port, (*gateway)?)));
        let capacity: usize = KNOWN_GATEWAYS_MAX - self.0.len();
        self.0.extend(gateways.take(capacity));
    }
}

impl RouteSnapshot {
    /// Returns true if `hops`, the route to `host`, is a specific route whose next hops, of any metric, all lead into other
    /// zones than `zone`, through tunnels or interfaces that are no uplinks. If `replies_return`, replies can take the
    /// flow's ingress interface instead, so a line that is down proves nothing: its clients may be falling back.
    #[inline]
    pub fn is_inside_other_zone(
        &self,
        hops: OfferedHops<'_>,
        host: Addr,
        zone: ZoneId,
        providers: &KnownProviders,
        replies_return: bool,
    ) -> bool {
        let is_foreign = |hop: &NextHop| {
            hop.port.is_some_and(|port| {
                self.host_zone_by_port_id(port, host).is_some_and(|it| it != zone)
                    && (!replies_return || self.usable_port(hop).is_some())
                    && !self.leads_to_provider(port, hop.gateway, host, providers)
            })
        };
        !hops.is_default && !hops.best.is_empty() && hops.all().all(is_foreign)
    }

    /// Returns the length of the prefix that the routing tables select for a packet.
    pub fn route_prefix_len(&self, key: &RouteKey) -> Option<u8> {
        self.match_route(key).map(|matched| matched.prefix_len)
    }

    fn leads_to_provider(
        &self,
        port: PortId,
        gateway: Option<Addr>,
        host: Addr,
        providers: &KnownProviders,
    ) -> bool {
        let of_port = (port, host.is_v4(), None)..=(port, host.is_v4(), Some(Addr(u128::MAX)));
        self.default_hops.range(of_port).next().is_some()
            || self.uplinks.iter().any(|it| (it.port, it.is_v4) == (port, host.is_v4()))
            || providers.0.contains(&(port, gateway.unwrap_or(host)))
    }
}
