//! Tells the next hops that lead to providers from all others.

use super::snapshot::UplinkGateway;
use super::{NextHop, PortId, RouteScope, RouteSnapshot, TUNNEL_PORT};
use crate::addr::Addr;

impl RouteSnapshot {
    #[inline]
    fn uplink(&self, hop: &NextHop, dst: Addr) -> Option<&UplinkGateway> {
        self.uplinks
            .iter()
            .find(|it| (Some(it.port), it.gateway, it.is_v4) == (hop.port, hop.gateway, dst.is_v4()))
    }

    /// Returns true if `hop` is an uplink in the address family of `dst`.
    #[inline]
    pub fn is_uplink(&self, hop: &NextHop, dst: Addr) -> bool {
        self.uplink(hop, dst).is_some()
    }

    pub fn has_uplink_on(&self, port: PortId) -> bool {
        self.uplinks.iter().any(|it| it.port == port)
    }

    /// Returns the scope of a route that leads to `dst` through `hop`.
    #[inline]
    pub fn scope_of(&self, is_default_route: bool, hop: &NextHop, dst: Addr) -> RouteScope {
        match hop.port {
            Some(TUNNEL_PORT) => RouteScope::Tunnel,
            _ if is_default_route || hop.gateway.is_some() && self.is_uplink(hop, dst) => RouteScope::Default,
            _ => RouteScope::Specific,
        }
    }

    /// Returns true if `hop` is a declared uplink that has not failed its probes.
    pub fn is_uplink_up(&self, hop: &NextHop, dst: Addr) -> bool {
        self.uplink(hop, dst).is_some_and(|it| it.is_up)
    }
}
