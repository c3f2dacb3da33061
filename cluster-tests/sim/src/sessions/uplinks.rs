//! The topology of runs with two uplinks: which hosts are behind the uplinks, and which addresses belong to
//! each uplink.

use super::frame::{CLIENT_SIDE, FlowTuple, SECOND_UPLINK, SERVER_SIDE};
use tidegate_dataplane::route::PortId;
use tidegate_test_support::SeededRng;

/// The source NAT address of each uplink. Only `UplinkLayout::ZonePerUplink` uses the second address.
pub(super) const SOURCE_NAT_ADDRESSES: [[u8; 4]; 2] = [[10, 3, 0, 1], [10, 3, 1, 1]];
/// The /24 network of the servers' destination NAT addresses on each uplink. Only
/// `UplinkLayout::PortForwards` uses the second network.
pub(super) const DESTINATION_NAT_NETWORKS: [[u8; 3]; 2] = [[10, 2, 9], [10, 2, 8]];

/// The position of the two uplinks, and the NAT that applies to them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum UplinkLayout {
    /// Both uplinks lead to the servers and are in one zone, so a session can move to the other uplink.
    SharedZone,
    /// Both uplinks lead to the servers. Each has its own zone and source NAT address, so no session can move.
    ZonePerUplink,
    /// Both uplinks lead to the clients, and each has its own destination NAT addresses for the servers.
    PortForwards,
}

/// The uplinks of a run. An uplink is identified by its index, 0 or 1.
#[derive(Clone, Copy, Debug)]
pub(super) struct UplinkPlan {
    pub(super) layout: UplinkLayout,
    /// True if the second uplink has a route with a higher metric, and false if the uplinks share the load.
    pub(super) is_second_backup: bool,
}

impl UplinkPlan {
    /// Returns a random plan that suits the run's NAT settings, or `None` for a run with a single uplink.
    pub(super) fn random(uses_nat: bool, has_virtual_nat_address: bool, rng: &mut SeededRng) -> Option<Self> {
        use UplinkLayout::{PortForwards, SharedZone, ZonePerUplink};
        let (per_mille, layouts): (u64, &[UplinkLayout]) = match (uses_nat, has_virtual_nat_address) {
            (false, _) => (120, &[SharedZone]),
            (true, false) => (400, &[SharedZone, ZonePerUplink, ZonePerUplink, PortForwards]),
            // A virtual address belongs to one interface, so its sessions cannot move.
            (true, true) => (500, &[ZonePerUplink, PortForwards]),
        };
        let plan: UplinkPlan =
            UplinkPlan { layout: *rng.pick(layouts)?, is_second_backup: rng.chance_per_mille(400) };
        rng.chance_per_mille(per_mille).then_some(plan)
    }

    /// Returns true if the clients are behind the uplinks, and false if the servers are.
    pub(super) fn faces_clients(self) -> bool {
        self.layout == UplinkLayout::PortForwards
    }

    /// Returns the interface of each uplink.
    pub(super) fn ports(self) -> [PortId; 2] {
        [if self.faces_clients() { CLIENT_SIDE } else { SERVER_SIDE }, SECOND_UPLINK]
    }

    /// Returns the uplink that owns a public address in `tuple`, or `None` if the tuple could use either
    /// uplink.
    pub(super) fn uplink_owning(self, tuple: &FlowTuple) -> Option<usize> {
        match self.layout {
            UplinkLayout::SharedZone => None,
            UplinkLayout::ZonePerUplink => {
                SOURCE_NAT_ADDRESSES.iter().position(|address| *address == tuple.client.0)
            }
            UplinkLayout::PortForwards => {
                DESTINATION_NAT_NETWORKS.iter().position(|network| tuple.server.0.starts_with(network))
            }
        }
    }
}

/// Returns the interface on which a host's packet arrives. Flows that could use either uplink alternate between
/// the two.
pub(super) fn ingress_port(
    uplinks: Option<UplinkPlan>,
    flow_index: usize,
    tuple: &FlowTuple,
    from_client: bool,
) -> PortId {
    match uplinks.filter(|uplinks| uplinks.faces_clients() == from_client) {
        Some(uplinks) => uplinks.ports()[uplinks.uplink_owning(tuple).unwrap_or(flow_index % 2)],
        None if from_client => CLIENT_SIDE,
        None => SERVER_SIDE,
    }
}

/// The absence of an uplink's route. At most one route is absent at a time.
#[derive(Clone, Copy, Debug)]
pub(super) struct RouteOutage {
    pub(super) uplink: usize,
    /// The index of a node that keeps the route.
    pub(super) spared_node: Option<usize>,
}
