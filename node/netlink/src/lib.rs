//! Mirrors the kernel's links, addresses, routes and neighbours as snapshots for the dataplane.
//!
//! Routes are configured and neighbours are resolved only in the kernel, and the engines forward using a
//! mirror of that state. Create a [`KernelMirror`], spawn its `run` task, and subscribe through
//! [`MirrorHandle::updates`]. The mirror publishes a new [`tidegate_dataplane::route::Snapshot`] after each
//! change that affects forwarding. Pass the same subscription to a [`Resolver`], which asks the kernel to
//! resolve missing next hops and to confirm those in use.
//!
//! Packets take the route that the kernel would choose, across all rules and tables. Packets that depend on
//! an unsupported feature, such as a VRF or an encapsulating route, are dropped, and the mirror reports the
//! cause.
#![forbid(unsafe_code)]
// This crate is part of the I/O layer, so it may read the clock.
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
