//! The input of a path decision.

use super::{PathRule, Permission, SessionRoute};
use crate::addr::Addr;
use crate::names::ZoneId;
use crate::route::{PortId, RouteKey, RouteResolution, RouteScope};
use crate::session::Direction;
use crate::session::uplink::{SessionPath, SessionUplink, UplinkTag};

/// One direction of a session, reduced to what its route depends on.
pub(super) struct Flow<'a> {
    pub(super) direction: Direction,
    pub(super) key: RouteKey,
    pub(super) hash: u64,
    pub(super) egress_zone: ZoneId,
    /// The source address with which packets leave, if NAT changes it.
    pub(super) public_source: Option<Addr>,
    pub(super) path: SessionPath,
    /// True if this node has had a route over the session's uplink.
    pub(super) was_offered: bool,
    pub(super) had_specific_route: bool,
    /// True if any node has seen a reply.
    pub(super) is_answered: bool,
    /// The interface on which this node last received the opposite direction.
    pub(super) opposite_port: Option<PortId>,
    pub(super) is_tcp: bool,
    /// Evaluates the policy for another egress zone.
    pub(super) permission: &'a dyn Fn(ZoneId) -> Permission,
}

impl Flow<'_> {
    pub(super) fn scope(&self) -> RouteScope {
        self.path.scopes[self.direction.opposite()]
    }

    /// Returns the tags of the interface and the gateway that this direction is pinned to.
    pub(super) fn pinned_tags(&self) -> Option<[UplinkTag; 2]> {
        match (self.direction, self.path.uplink) {
            (Direction::Original, SessionUplink::Outbound { interface, gateway }) => {
                Some([interface, gateway])
            }
            _ => None,
        }
    }

    /// Returns the address that source NAT has given the initiator, if this is the initiator's direction.
    pub(super) fn provider_address(&self) -> Option<Addr> {
        self.public_source.filter(|_| self.direction == Direction::Original)
    }

    /// Returns a route that leaves the session as it is.
    pub(super) fn unchanged(&self, resolution: RouteResolution) -> SessionRoute {
        SessionRoute {
            resolution,
            rule: PathRule::Unchanged,
            is_pinned: false,
            is_specific: self.had_specific_route,
            path: self.path,
            new_zone: None,
        }
    }
}
