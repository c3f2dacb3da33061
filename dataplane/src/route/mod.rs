//! The snapshot that the engine forwards by: ports, routes and neighbours, mirrored from the kernel.
//!
//! Built by the node from netlink, immutable, shared by all engines, replaced as a whole. Its
//! generation changes with each replacement, so that whatever a session has cached (its egress) is
//! checked by one comparison.

mod multicast;
mod rules;
mod snapshot;
mod table;
#[cfg(test)]
mod tests;
mod tunnels;

pub use multicast::{MulticastWay, MulticastWays, PortSet};
pub use rules::{RouteKey, RoutingRule, Then};
pub use snapshot::{Adjacency, Egress, EgressId, PortInfo, Resolution, Snapshot, SnapshotBuilder};
pub use table::{NextHop, Route};
pub use tunnels::TunnelEnd;

/// Number of a port in a node, as its configuration lists them. Stable while the process runs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct PortId(pub u8);

/// Most ports that a node may have.
pub const PORTS_MAX: usize = 64;
/// Packets come out of tunnels by this port, and go into them (B1). It has no device.
pub const TUNNEL_PORT: PortId = PortId(PORTS_MAX as u8);
/// The tunnel gateway's own packets come and go by this one: those of QUIC.
pub const GATEWAY_PORT: PortId = PortId(PORTS_MAX as u8 + 1);
/// The same for those of WireGuard, so that a flood of one kind takes no room from the other.
pub const WIREGUARD_PORT: PortId = PortId(PORTS_MAX as u8 + 2);
/// How many numbers ports have: `0..PORT_NUMBERS`.
pub const PORT_NUMBERS: usize = PORTS_MAX + 3;

/// Number of a route table in a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct TableId(pub u16);

impl TableId {
    /// The table that all packets go by where there are no rules.
    pub const MAIN: TableId = TableId(0);
}
