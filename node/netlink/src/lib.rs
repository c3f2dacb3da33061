//! The kernel beside us: its links, addresses, routes and neighbours, mirrored as snapshots.
//!
//! The kernel stays the one place where routes and neighbours are configured and resolved; the
//! engines forward by a copy. [`KernelMirror`] reads the tables, follows every change, and hands out a new
//! [`tidegate_dataplane::route::Snapshot`] whenever something changes that forwarding depends on;
//! [`Resolver`] asks the kernel to resolve next hops whose MAC is missing, and keeps used ones fresh.
//!
//! Packets go where the kernel would send them, by all of its rules and tables. What cannot be followed (a VRF, a route
//! that encapsulates) is refused for its packets, and the mirror names it.
#![forbid(unsafe_code)]
// This is the shell that reads the clock.
#![allow(clippy::disallowed_methods)]

mod derive;
mod follow;
mod kernel;
mod mirror;
mod multicast;
mod nexthop;
mod packet_filter;
mod quicken;
mod read;
mod resolver;
mod routes;
mod rules;
mod tunnels;
mod unreachable;

pub use derive::{Derived, PortBinding, PortState, derive, snapshot};
pub use kernel::{
    Hop, Kernel, KernelLink, KernelMulticast, KernelRoute, KernelRule, LinkAddress, Neighbour, NextHopObject,
    RouteKind, RuleAction,
};
pub use mirror::{KernelMirror, MirrorHandle, MirrorStatus, Update};
pub use packet_filter::FilterChanges;
pub use quicken::quicken;
pub use resolver::{Resolver, ResolverStats};
pub use routes::KernelRoutes;
pub use tunnels::{TUNNEL_MACS, TunnelRoutes, WayToTunnels};
pub use unreachable::UnreachableRoutes;
