//! Plain data types for the kernel's unicast routes.

use ipnet::{IpNet, Ipv6Net};
use std::net::IpAddr;

/// The id of the main table (RT_TABLE_MAIN).
pub(super) const RT_TABLE_MAIN: u32 = 254;
/// The id of the table of local addresses (RT_TABLE_LOCAL).
pub(super) const RT_TABLE_LOCAL: u32 = 255;
/// Number of the table that makes tunnel prefixes unreachable for local packets. Forwarding ignores it.
pub(super) const UNREACHABLE_TABLE: u32 = 7400;

/// The protocol number of the routes for `[[uplink]]`.
pub(super) const UPLINK_PROTOCOL: u8 = 74;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum RouteOrigin {
    /// The kernel created the route for an interface address.
    Connected,
    /// The daemon created the route for an `[[uplink]]`.
    Uplink,
    Other,
}

/// The route's type.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum RouteKind {
    /// Forwards to next hops.
    Unicast,
    /// Delivers locally: a local, broadcast or anycast address.
    Local,
    /// Drops silently.
    Blackhole,
    /// Drops with ICMP host unreachable.
    Unreachable,
    /// Drops with ICMP administratively prohibited.
    Prohibit,
    /// Ends the lookup in this table and continues with the next rule.
    Throw,
    /// A route that the dataplane does not support, with the reason.
    Unsupported(&'static str),
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct KernelRoute {
    /// The routing table id.
    pub table: u32,
    /// The destination prefix.
    pub prefix: IpNet,
    /// The source prefix of a source-specific route.
    pub source_prefix: Option<Ipv6Net>,
    /// Among routes for the same prefix, the lowest metric wins.
    pub metric: u32,
    /// The IPv6 router preference, from -1 to 1 (RFC 4191). Among equal metrics, the highest wins.
    pub preference: i8,
    /// True if the lifetime has ended. The kernel keeps such a route until its next garbage collection.
    pub is_expired: bool,
    pub kind: RouteKind,
    /// Next hops. Empty for a route that does not forward, or that gives only the id of a nexthop object.
    pub next_hops: Vec<KernelNextHop>,
    /// The id of the route's nexthop object, used if `next_hops` is empty.
    pub nexthop_id: Option<u32>,
    pub mtu: Option<u32>,
    /// The preferred source address (`src` in `ip route`).
    pub preferred_source: Option<IpAddr>,
    pub origin: RouteOrigin,
}

/// One next hop of a route.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct KernelNextHop {
    /// The ifindex of the outgoing interface.
    pub ifindex: u32,
    pub gateway: Option<IpAddr>,
    /// The ECMP weight, at least 1.
    pub weight: u16,
    /// True if the kernel does not use this hop. Loss of carrier sets this only with
    /// `ignore_routes_with_linkdown`.
    pub dead: bool,
    /// True if the hop encapsulates (tunnel, MPLS), which the dataplane does not support.
    pub encapsulated: bool,
}

/// A nexthop object.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum NextHopObject {
    /// A single next hop.
    Single(KernelNextHop),
    /// A group of nexthop objects: the id and ECMP weight of each member.
    Group(Vec<(u32, u16)>),
    /// An object that the dataplane does not support.
    Unsupported,
}
