//! Plain data types for the kernel's network tables, as cached by the mirror.

use super::neighbours::KernelNeighbours;
use super::route_store::KernelRoutes;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use tidegate_dataplane::addr::Mac;
use tidegate_dataplane::route::{IpsecDirection, IpsecPolicy, PortHashing, TransportSelector};

/// A snapshot of the links, addresses, routes and neighbours of one network namespace.
#[derive(Clone, Debug, Default)]
pub(super) struct KernelTables {
    /// Links by ifindex.
    pub links_by_ifindex: BTreeMap<u32, KernelLink>,
    /// The members of all bonds, by the member's ifindex.
    pub bond_members: BTreeMap<u32, KernelBondMember>,
    pub addresses: Vec<LinkAddress>,
    pub routes: KernelRoutes,
    /// The links whose next hops the kernel skips, each with true for IPv4 or false for IPv6. This takes effect
    /// before a dump shows the routes that the kernel has silently changed.
    pub dead_links: BTreeSet<(u32, bool)>,
    /// The IPv6 MTUs that are lower than those of their links, by ifindex.
    pub ipv6_mtus: BTreeMap<u32, u32>,
    /// Routing rules in order, IPv4 first.
    pub rules: Vec<KernelRule>,
    /// Multicast routes installed by a multicast routing daemon.
    pub multicast_routes: Vec<KernelMulticastRoute>,
    pub neighbours: KernelNeighbours,
    /// The IPsec policies that can apply to transit traffic, oldest first.
    pub ipsec_policies: Vec<KernelIpsecPolicy>,
    pub ipsec_blocked_by_default: Vec<IpsecDirection>,
    pub port_hashing: PortHashing,
}

/// An IPsec policy whose interface, if it names one, has not been mapped to a port yet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct KernelIpsecPolicy {
    pub policy: IpsecPolicy,
    /// The kernel assigns ascending indexes, and an update keeps the index.
    pub index: u32,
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
    /// The number of times that the carrier has come or gone.
    pub carrier_changes: u32,
    pub is_vlan: bool,
    pub in_vrf: bool,
    /// The bridge or bond that receives this interface's packets.
    pub master: Option<MasterLink>,
    pub alternative_names: Vec<String>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MasterLink {
    pub ifindex: u32,
    pub name: String,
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
pub(super) struct LinkAddress {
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

/// A multicast route.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct KernelMulticastRoute {
    /// `None` matches any source.
    pub source: Option<IpAddr>,
    pub group_address: IpAddr,
    /// The ifindex of the incoming interface.
    pub input_ifindex: u32,
    /// The ifindexes of the outgoing interfaces.
    pub output_ifindexes: Vec<u32>,
}

/// A policy routing rule (`ip rule`).
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct KernelRule {
    pub priority: u32,
    /// The source prefix, which also determines the address family.
    pub from: IpNet,
    /// The destination prefix.
    pub to: IpNet,
    /// The name of the incoming interface to match.
    pub input_interface: Option<String>,
    /// True if the kernel has bound that name to no interface. A later alternative name does not bind it.
    pub is_detached: bool,
    pub transport: Option<TransportSelector>,
    /// The value and the mask of `fwmark`.
    pub mark: Option<(u32, u32)>,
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
    /// The rule as `ip rule` prints it.
    pub text: Arc<str>,
}

/// The action of a routing rule.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RuleAction {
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
