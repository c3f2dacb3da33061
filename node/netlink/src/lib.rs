//! Mirrors the kernel's links, addresses, routes and neighbours as snapshots for the dataplane.
//!
//! Routes are configured and neighbours are resolved only in the kernel, and the engines forward using a
//! mirror of that state. Create a [`KernelMirror`], spawn its `run` task, and subscribe through
//! [`MirrorHandle::subscribe_updates`]. The mirror publishes a new [`tidegate_dataplane::route::RouteSnapshot`] after each
//! change that affects forwarding. Pass the same subscription to a [`NeighbourResolver`], which asks the
//! kernel to resolve missing next hops and to confirm those in use.
//!
//! Packets take the route that the kernel would choose, across all rules and tables. Packets that depend on
//! an unsupported feature, such as a VRF or an encapsulating route, are dropped, and the mirror reports the
//! cause.
#![forbid(unsafe_code)]
// This crate is part of the I/O layer, so it may read the clock.
#![allow(clippy::disallowed_methods)]

mod connections;
pub mod conntrack;
mod derive;
mod dump_gaps;
mod error;
mod interfaces;
mod kernel;
mod kernel_route;
mod mirror;
mod multicast;
mod neighbour_timers;
mod neighbours;
mod nexthop;
mod nftables;
mod parse;
mod requests;
mod resolver;
mod route_changes;
mod route_dump;
mod route_parser;
mod route_socket;
mod route_store;
mod route_tracker;
mod routes;
mod rule_conversion;
mod rule_text;
mod rules;
mod sysctl;
mod tunnels;
mod unreachable;
mod uplink_routes;
mod xfrm;

pub use derive::{ForwardingState, PortState, PortZoneBinding, build_snapshot};
pub use interfaces::{read_autoconfigured_interfaces, read_interfaces};
pub use kernel::{KernelBondMember, KernelLink, MasterLink};
pub use mirror::{KernelMirror, MirrorHandle, MirrorStatus, MirrorUpdate};
pub use neighbour_timers::shorten_neighbour_timers;
pub use nftables::NftablesMonitor;
pub use resolver::{NeighbourResolver, ResolverStats};
pub use route_dump::read_main_routes;
pub use routes::RoutingTables;
pub use sysctl::loosen_reverse_path_filter;
pub use tunnels::{TUNNEL_PORT_MACS, TunnelPath, TunnelRoutes};
pub use unreachable::{OwnPacketPath, TunnelDevice, UnreachableRoutes};
pub use uplink_routes::{UplinkHop, UplinkRouteSpec, UplinkRoutes};
