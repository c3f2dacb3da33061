//! Route lookup for forwarded packets.

use crate::drops::DropReason;
use crate::engine::Verdict;
use crate::route::{Egress, EgressId, RouteResolution, RouteSnapshot};

/// The reason why a packet cannot be forwarded now.
pub(in crate::engine) enum EgressError {
    /// The next hop's MAC address is not resolved yet.
    AwaitNeighbour(Verdict),
    /// There is no usable route.
    Drop(DropReason),
}

/// Returns the egress of a resolved route and marks its next hop as in use.
#[inline]
pub(in crate::engine) fn egress_for_route(
    routes: &RouteSnapshot,
    route: RouteResolution,
) -> Result<(EgressId, Egress), EgressError> {
    match route {
        RouteResolution::Routed { egress: Some(id), .. } => {
            routes.mark_neighbour_used(id);
            routes
                .resolve_egress(id)
                .map(|egress| (id, egress))
                .ok_or(EgressError::Drop(DropReason::PortDown))
        }
        RouteResolution::Routed { port, next_hop, egress: None, .. } => {
            Err(EgressError::AwaitNeighbour(Verdict::AwaitNeighbour { port, next_hop }))
        }
        RouteResolution::Drop(reason) => Err(EgressError::Drop(reason)),
    }
}
