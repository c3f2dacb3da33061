//! The forwarding snapshot: interfaces, routes and neighbours, mirrored from the kernel.
//!
//! The node builds the snapshot from netlink. It is immutable and shared by all engines, and an update
//! replaces it. Successive snapshots share the routes and neighbours that have not changed.

mod blocking_rules;
mod ecmp;
mod inside_sources;
mod ipsec;
mod key;
mod multicast;
mod neighbours;
mod next_hops;
mod prefix_index;
mod rules;
mod snapshot;
mod source_address;
mod table;
#[cfg(test)]
mod tests;
mod tunnels;
mod uplinks;
mod usage;

pub use blocking_rules::BlockingRule;
pub use ecmp::{PortHashing, select_by_weight};
pub use inside_sources::KnownProviders;
pub use ipsec::{IpsecDirection, IpsecPolicies, IpsecPolicy, MaskedPort, PacketTuples};
pub use key::{PortSelector, RouteKey, TransportSelector};
pub use multicast::{MulticastRoute, MulticastRoutes, PortSet};
pub use neighbours::{EgressId, NeighbourTable};
pub use next_hops::OfferedHops;
pub use prefix_index::PrefixIndex;
pub use rules::{RoutingAction, RoutingRule};
pub use snapshot::{Egress, PortInfo, RouteResolution, RouteSnapshot, SnapshotBuilder, SnapshotChanges};
pub use table::{BackupHop, NextHop, Route, RouteDetails, RouteEntry, RouteScope, RouteTable};
pub use tunnels::TunnelInfo;
pub use usage::RouteUsage;

/// The index of a network interface in the node's configuration. Stable for the lifetime of the process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct PortId(pub u8);

/// Maximum number of configured interfaces per node.
pub const PORTS_MAX: usize = 64;
/// The pseudo interface through which packets enter and leave VPN tunnels (B1). It has no network device.
pub const TUNNEL_PORT: PortId = PortId(PORTS_MAX as u8);
/// The pseudo interface for the tunnel gateway's outer QUIC packets.
pub const QUIC_GATEWAY_PORT: PortId = PortId(PORTS_MAX as u8 + 1);
/// The pseudo interface for outer WireGuard packets. It is separate from [`QUIC_GATEWAY_PORT`], so that a flood of
/// one kind does not use up the capacity for the other.
pub const WIREGUARD_PORT: PortId = PortId(PORTS_MAX as u8 + 2);
/// Number of interface IDs, including the pseudo interfaces. IDs are in `0..PORT_ID_COUNT`.
pub const PORT_ID_COUNT: usize = PORTS_MAX + 3;

/// The index of a routing table in a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct TableId(pub u16);

impl TableId {
    /// The table that is used for all packets if there are no routing rules.
    pub const MAIN: TableId = TableId(0);
}
