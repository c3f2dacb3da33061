//! `[[group]]`: redundancy groups, whose virtual addresses are active on one node at a time.

use crate::addr::Mac;
use ipnet::IpNet;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

/// Maximum number of redundancy groups in a policy.
pub const GROUPS_MAX: usize = 32;
/// Maximum number of virtual addresses in a policy.
pub const GROUP_ADDRESSES_MAX: usize = 256;

/// Maximum number of a group's addresses on an interface that it balances.
pub const BALANCED_ADDRESSES_MAX: usize = 16;

/// Maximum number of resolvers that a group advertises on one interface.
pub const ADVERTISED_RESOLVERS_MAX: usize = 3;

/// The number of a redundancy group in the policy, from 1 to 255.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct GroupId(pub u8);

/// Priority of a node that is not listed in a group's `priority`.
pub const PRIORITY_DEFAULT: u8 = 100;

/// A redundancy group (`[[group]]`).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RedundancyGroup {
    pub id: GroupId,
    /// The virtual addresses, each with the name of its interface.
    pub virtual_addresses: Vec<(Arc<str>, IpAddr)>,
    /// Priorities by node name. A node with priority 0 never becomes active. Unlisted nodes have
    /// [`PRIORITY_DEFAULT`].
    pub priorities_by_node_name: Vec<(Arc<str>, u8)>,
    /// If true, a node with higher priority takes the group back.
    pub preempt: bool,
    /// Hold-down time in seconds. A node must be the better candidate continuously for this long before it
    /// preempts, and a failed monitor counts against its node for this long.
    pub hold_s: u32,
    /// Health checks that the active node should pass. The interfaces of `addresses` are always included.
    pub monitors: Vec<HealthMonitor>,
    /// If true, router advertisements announce the group's link-local addresses as gateways.
    pub sends_router_adverts: bool,
    /// The DNS resolvers that the router advertisements name, each with the name of its interface.
    pub advertised_resolvers: Vec<(Arc<str>, Ipv6Addr)>,
    /// The interfaces whose hosts are spread over the nodes.
    pub balanced_ports: Vec<Arc<str>>,
    /// The MAC addresses that fail over with the group, each with the name of its interface.
    pub virtual_macs: Vec<(Arc<str>, Mac)>,
}

/// A health check of a redundancy group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum HealthMonitor {
    /// The named interface has carrier.
    Port(Arc<str>),
    /// The neighbour with this IP address is reachable.
    Neighbour(IpAddr),
    /// A route to exactly this prefix exists, and its egress interface has carrier.
    Route(IpNet),
    /// The service in the namespace with this name works, or could start.
    Service(Arc<str>),
}

impl RedundancyGroup {
    /// Returns the names of the services that run on the group's active node.
    pub fn services(&self) -> impl Iterator<Item = &str> {
        self.monitors
            .iter()
            .filter_map(|it| if let HealthMonitor::Service(name) = it { Some(&**name) } else { None })
    }

    pub fn address_count_on(&self, port: &str) -> usize {
        self.virtual_addresses.iter().filter(|(name, _)| **name == *port).count()
    }

    pub fn virtual_mac_on(&self, port: &str) -> Option<Mac> {
        self.virtual_macs.iter().find(|(name, _)| **name == *port).map(|(_, mac)| *mac)
    }

    /// Returns the priority of the named node.
    pub fn priority_of(&self, node: &str) -> u8 {
        self.priorities_by_node_name
            .iter()
            .find(|(name, _)| **name == *node)
            .map_or(PRIORITY_DEFAULT, |(_, p)| *p)
    }
}
