//! Plain data types for the kernel's network tables, as cached by the mirror.

use ipnet::{IpNet, Ipv6Net};
use std::collections::BTreeMap;
use std::net::IpAddr;
use tidegate_dataplane::addr::Mac;
use tidegate_dataplane::route::{IpsecPolicy, PortHashing};

/// A snapshot of the links, addresses, routes and neighbours of one network namespace.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct KernelTables {
    /// Links by ifindex.
    pub links_by_ifindex: BTreeMap<u32, KernelLink>,
    /// The members of all bonds, by the member's ifindex.
    pub bond_members: BTreeMap<u32, KernelBondMember>,
    pub addresses: Vec<LinkAddress>,
    /// Routes from the local and main tables, from Tidegate's table of unreachable tunnel prefixes, and from
    /// every table that a rule refers to.
    pub routes: Vec<KernelRoute>,
    /// Nexthop objects by id. Empty unless some route refers to one without listing its own next hops.
    pub nexthop_objects: BTreeMap<u32, NextHopObject>,
    /// Routing rules in order, IPv4 first.
    pub rules: Vec<KernelRule>,
    /// Multicast routes installed by a multicast routing daemon.
    pub multicast_routes: Vec<KernelMulticastRoute>,
    /// Neighbours with a usable MAC address, by ifindex and IP address.
    pub neighbours: BTreeMap<(u32, IpAddr), Neighbour>,
    /// The IPsec policies that can apply to transit traffic, oldest first.
    pub ipsec_policies: Vec<KernelIpsecPolicy>,
    pub port_hashing: PortHashing,
}

/// An IPsec policy whose interface, if it names one, has not been mapped to a port yet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KernelIpsecPolicy {
    pub policy: IpsecPolicy,
    pub egress_ifindex: Option<u32>,
}

/// A network interface.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KernelLink {
    /// The ifindex, which changes when the interface is recreated.
    pub ifindex: u32,
    pub name: String,
    /// `None` unless this is an Ethernet interface.
    pub mac: Option<Mac>,
    pub mtu: u32,
    /// True if the interface is administratively up.
    pub admin_up: bool,
    /// True if the interface is administratively up and has carrier.
    pub oper_up: bool,
    pub is_vlan: bool,
    pub in_vrf: bool,
}

/// The state of a bond member. A change to this state does not have to change the bond's own link.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KernelBondMember {
    pub link: KernelLink,
    pub bond_ifindex: u32,
    /// True if the bonding driver considers the member active, and not a backup.
    pub is_active: bool,
    /// True if the bonding driver's link monitor considers the member up.
    pub is_mii_up: bool,
}

/// An IP address on an interface.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LinkAddress {
    pub ifindex: u32,
    /// The address and its prefix length.
    pub address_with_prefix_len: IpNet,
    /// True if the address can be a source: it is optimistic, or is neither tentative nor a detected
    /// duplicate.
    pub is_usable_as_source: bool,
    /// True if the address is secondary or deprecated, so that others are preferred.
    pub is_secondary_or_deprecated: bool,
    /// False if the address has a narrower scope, such as `link` or `host`.
    pub has_global_scope: bool,
}

/// The route's type.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RouteKind {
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

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KernelRoute {
    /// The routing table id.
    pub table: u32,
    /// The destination prefix.
    pub prefix: IpNet,
    /// The source prefix of a source-specific route.
    pub source_prefix: Option<Ipv6Net>,
    /// Among routes for the same prefix, the lowest metric wins.
    pub metric: u32,
    pub kind: RouteKind,
    /// Next hops. Empty for a route that does not forward, or that gives only the id of a nexthop object.
    pub next_hops: Vec<KernelNextHop>,
    /// The id of the route's nexthop object, used if `next_hops` is empty.
    pub nexthop_id: Option<u32>,
    pub mtu: Option<u32>,
    /// The preferred source address (`src` in `ip route`).
    pub preferred_source: Option<IpAddr>,
    /// True if the kernel created the route for an interface address.
    pub is_connected_route: bool,
}

/// A multicast route.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KernelMulticastRoute {
    /// `None` matches any source.
    pub source: Option<IpAddr>,
    pub group_address: IpAddr,
    /// The ifindex of the incoming interface.
    pub input_ifindex: u32,
    /// The ifindexes of the outgoing interfaces.
    pub output_ifindexes: Vec<u32>,
}

/// One next hop of a route.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KernelNextHop {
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
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NextHopObject {
    /// A single next hop.
    Single(KernelNextHop),
    /// A group of nexthop objects: the id and ECMP weight of each member.
    Group(Vec<(u32, u16)>),
    /// An object that the dataplane does not support.
    Unsupported,
}

/// A policy routing rule (`ip rule`).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KernelRule {
    pub priority: u32,
    /// The source prefix, which also determines the address family.
    pub from: IpNet,
    /// The destination prefix.
    pub to: IpNet,
    /// The name of the incoming interface to match.
    pub input_interface: Option<String>,
    /// True if the match is inverted.
    pub inverted: bool,
    /// True if the selector never matches a forwarded packet.
    pub never_matches: bool,
    /// True for the l3mdev rule, which directs packets on a VRF's interfaces to the VRF's table.
    pub is_l3mdev: bool,
    /// Selectors that the dataplane cannot evaluate, in `ip rule` syntax. Empty if there are none.
    pub unsupported_selectors: String,
    /// Ignores routes with a prefix of at most this length (`suppress_prefixlength`).
    pub suppress_prefix_len: Option<u8>,
    pub action: RuleAction,
}

/// The action of a routing rule.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RuleAction {
    /// Looks up the table with this id.
    Lookup(u32),
    /// Continues with the next rule.
    Nop,
    /// Drops silently.
    Blackhole,
    /// Drops with ICMP network unreachable.
    Unreachable,
    /// Drops with ICMP administratively prohibited.
    Prohibit,
    /// An action that the dataplane does not support.
    Unsupported,
}

/// A neighbour entry with a usable MAC address.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Neighbour {
    pub mac: Mac,
    /// True if the entry is stale. The resolver must ask the kernel to confirm it when it is used.
    pub stale: bool,
}
