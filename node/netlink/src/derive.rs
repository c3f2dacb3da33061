//! Derives the forwarding state from the kernel's tables. These functions are pure.

use super::kernel::{KernelBondMember, KernelLink, KernelTables, LinkAddress};
use super::kernel_route::{RT_TABLE_LOCAL, RouteKind};
use super::routes::{RoutingTables, convert_routes};
use super::tunnels::TunnelRoutes;
use super::unreachable::UnreachableRoutes;
use super::uplink_routes::UplinkRoutes;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use tidegate_config::{InterfaceSelector, PartialChecksumsConfig, PortConfig};
use tidegate_dataplane::addr::Addr;
use tidegate_dataplane::names::ZoneId;
use tidegate_dataplane::route::{
    BlockingRule, IpsecPolicies, IpsecPolicy, MulticastRoutes, NeighbourTable, PortHashing, PortId, PortInfo,
    RouteSnapshot, SnapshotBuilder, TableId,
};

/// A configured port with its zone resolved to an id.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PortZoneBinding {
    /// The port's index in the configuration.
    pub id: PortId,
    pub config: PortConfig,
    /// `None` while no policy defines the zone.
    pub zone: Option<ZoneId>,
}

/// A configured port, matched against the kernel's current interfaces.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PortState {
    pub id: PortId,
    /// The selected interface, or `None` unless exactly one is available.
    pub link: Option<KernelLink>,
    /// The reason that `link` is `None`.
    pub no_link_reason: Option<String>,
    /// True if frames may carry partial checksums, with `auto` resolved.
    pub allows_partial_checksums: bool,
    /// The interface's addresses.
    pub addresses: Vec<IpNet>,
}

/// All state that forwarding depends on. A new snapshot is built only when this changes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ForwardingState {
    /// The configured ports, in configuration order.
    pub ports: Vec<PortState>,
    /// The snapshot entry of each port that has an interface.
    pub port_infos: Vec<PortInfo>,
    /// Routing tables and rules.
    pub routes: RoutingTables,
    /// The rules that make a default route unusable. The mirror fills this in from the snapshot.
    pub blocking_rules: Vec<BlockingRule>,
    pub ipsec_policies: IpsecPolicies,
    pub port_hashing: PortHashing,
    /// The node's own addresses, including broadcast and anycast addresses but not loopback addresses.
    pub local_addresses: BTreeSet<Addr>,
    /// The candidate source addresses of each port for NAT and ICMP errors, most preferred first.
    pub source_addresses: Vec<(PortId, IpNet)>,
    /// MAC addresses of the neighbours on each port. The mirror fills this in.
    pub neighbour_macs: NeighbourTable,
    /// Those of them that the kernel never probes. The mirror fills this in.
    pub static_neighbours: NeighbourTable,
    /// Multicast routes. The mirror fills this in, because it has the configured routes.
    pub multicast_routes: MulticastRoutes,
    /// Routes to VPN clients. The mirror fills this in from its inputs.
    pub tunnel_routes: TunnelRoutes,
    /// Ports that the dataplane has found not to forward. The mirror fills this in. These ports stay up in
    /// the snapshot, because a node that has no standby should still forward what it can.
    pub ports_not_forwarding: BTreeSet<PortId>,
    /// The largest packet that each port can forward, if that is less than its interface's MTU. The mirror
    /// fills this in from its inputs.
    pub forwarding_mtus: BTreeMap<PortId, u32>,
    /// The IPv6 MTU of each port on which it is lower than the interface's MTU.
    pub ipv6_mtus: BTreeMap<PortId, u32>,
    /// The members of all bonds, by the member's ifindex. A change prompts a check of the ports.
    pub bond_members: BTreeMap<u32, KernelBondMember>,
    /// The directly connected networks of all interfaces, including those that are not ports.
    pub connected_networks: Vec<IpNet>,
    /// The installed kernel routes and rules that make tunnel prefixes unreachable for locally generated
    /// packets.
    pub unreachable_routes: UnreachableRoutes,
    /// The installed routes and rules for `[[uplink]]`.
    pub uplink_routes: UplinkRoutes,
}

impl ForwardingState {
    /// Returns one of the node's addresses on `port`, preferably in the subnet of `host`.
    pub fn own_address_near(&self, port: PortId, host: IpAddr) -> Option<IpNet> {
        let subnets = self.source_addresses.iter().filter(|(id, _)| *id == port).map(|(_, subnet)| *subnet);
        subnets.filter(|it| it.addr().is_ipv6() == host.is_ipv6()).min_by_key(|it| !it.contains(&host))
    }

    /// Returns true if `prefix` is that of a default route which a whole network cannot use, because of a routing
    /// rule or a blocking IPsec default.
    pub fn is_blocked_default_route(&self, prefix: &IpNet) -> bool {
        let blocks =
            |rule: &BlockingRule| rule.affects_whole_network && rule.is_v6 == prefix.addr().is_ipv6();
        prefix.prefix_len() == 0
            && (self.blocking_rules.iter().any(blocks) || self.ipsec_policies.blocks_everything())
    }
}

pub(super) fn port_ids_by_ifindex(ports: &[PortState]) -> BTreeMap<u32, PortId> {
    ports.iter().filter_map(|port| Some((port.link.as_ref()?.ifindex, port.id))).collect()
}

/// Derives the forwarding state. `is_open` reports whether the dataplane has opened a port on the given
/// ifindex. A port that is not open counts as down, whatever its link state.
pub(super) fn derive_forwarding_state(
    kernel: &KernelTables,
    bindings: &[PortZoneBinding],
    is_open: &dyn Fn(PortId, u32) -> bool,
) -> ForwardingState {
    let ports = select_interfaces(kernel, bindings, is_open);
    let port_by_ifindex = port_ids_by_ifindex(&ports);
    let port_infos = ports
        .iter()
        .zip(bindings)
        .filter_map(|(state, binding)| {
            let link = state.link.as_ref()?;
            Some(build_port_info(
                kernel,
                state,
                link,
                binding,
                link.oper_up && is_open(state.id, link.ifindex),
            ))
        })
        .collect();

    let (routes, local_addresses) =
        (convert_routes(kernel, &port_by_ifindex), collect_local_addresses(kernel));
    let (multicast_routes, tunnel_routes) = (MulticastRoutes::default(), TunnelRoutes::default());
    ForwardingState {
        ports,
        port_infos,
        routes,
        blocking_rules: Vec::new(),
        ipsec_policies: convert_ipsec_policies(kernel, &port_by_ifindex),
        port_hashing: kernel.port_hashing,
        local_addresses,
        source_addresses: collect_source_addresses(kernel, &port_by_ifindex),
        neighbour_macs: NeighbourTable::default(),
        static_neighbours: NeighbourTable::default(),
        multicast_routes,
        tunnel_routes,
        ports_not_forwarding: BTreeSet::new(),
        forwarding_mtus: BTreeMap::new(),
        ipv6_mtus: port_by_ifindex
            .iter()
            .filter_map(|(ifindex, port)| Some((*port, *kernel.ipv6_mtus.get(ifindex)?)))
            .collect(),
        bond_members: kernel.bond_members.clone(),
        connected_networks: kernel
            .addresses
            .iter()
            .map(|address| address.address_with_prefix_len.trunc())
            .collect(),
        unreachable_routes: UnreachableRoutes::from_kernel(kernel),
        uplink_routes: UplinkRoutes::from_kernel(kernel),
    }
}

/// Builds the snapshot that the engines forward with.
pub fn build_snapshot(state: &ForwardingState, generation: u32) -> RouteSnapshot {
    let mut builder = SnapshotBuilder::new(generation);
    for info in &state.port_infos {
        builder.port(info.clone());
    }
    for (port, mtu) in &state.forwarding_mtus {
        builder.limit_port_mtu(*port, *mtu);
    }
    for (port, mtu) in &state.ipv6_mtus {
        builder.set_ipv6_mtu(*port, *mtu);
    }
    let tables = std::iter::once(&state.routes.main_table).chain(&state.routes.other_tables);
    builder.set_tables(tables.cloned().collect(), state.neighbour_macs.clone());
    let tunnel_table = TableId(1 + state.routes.other_tables.len() as u16);
    let tunnel_rules = state.tunnel_routes.add_to_snapshot(&mut builder, tunnel_table);
    builder.set_routing_rules(tunnel_rules.into_iter().chain(state.routes.rules.iter().cloned()));
    for addr in &state.local_addresses {
        builder.local_address(*addr);
    }
    for (port, address) in &state.source_addresses {
        builder.add_source_address(*port, *address);
    }
    let port_by_ifindex: BTreeMap<u32, PortId> = port_ids_by_ifindex(&state.ports);
    for hop in state.uplink_routes.hops() {
        if let Some(port) = port_by_ifindex.get(&hop.ifindex) {
            builder.declare_uplink(*port, hop.gateway.into(), !state.uplink_routes.has_failed(hop));
        }
    }
    let is_overridden = |is_v6: bool| state.uplink_routes.overriding_metric(is_v6).is_some();
    builder.set_uplinks_overridden([false, true].map(is_overridden));

    let active_members = state.bond_members.values().filter(|it| it.is_active && it.is_mii_up);
    builder.set_active_bond_members(active_members.map(|it| it.link.ifindex).collect());
    builder.set_multicast_routes(state.multicast_routes.clone());
    builder.set_ipsec_policies(state.ipsec_policies.clone()).set_port_hashing(state.port_hashing);
    builder.build()
}

/// Maps the interfaces of the policies to ports, and omits the policies for other interfaces.
fn convert_ipsec_policies(kernel: &KernelTables, port_by_ifindex: &BTreeMap<u32, PortId>) -> IpsecPolicies {
    let policies = kernel.ipsec_policies.iter().filter_map(|entry| {
        let egress_port: Option<PortId> = match entry.egress_ifindex {
            Some(ifindex) => Some(*port_by_ifindex.get(&ifindex)?),
            None => None,
        };
        Some(IpsecPolicy { egress_port, ..entry.policy })
    });
    IpsecPolicies::new(policies.collect(), kernel.ipsec_blocked_by_default.clone())
}

fn select_interfaces(
    kernel: &KernelTables,
    bindings: &[PortZoneBinding],
    is_open: &dyn Fn(PortId, u32) -> bool,
) -> Vec<PortState> {
    let mut used_ifindexes: BTreeMap<u32, String> = BTreeMap::new();
    bindings
        .iter()
        .map(|binding| {
            let mut found =
                select_interface(kernel, &binding.config.selector, &|link| is_open(binding.id, link));
            if let Ok(link) = &found
                && let Some(other) = used_ifindexes.get(&link.ifindex)
            {
                found = Err(format!("{} is already used by port \"{other}\"", link.name));
            }
            if let Ok(link) = &found
                && !tidegate_config::is_valid_nft_interface_name(&link.name)
            {
                found = Err(format!(
                    "nftables cannot match the interface name {:?}; rename the interface",
                    link.name
                ));
            }
            if let Ok(link) = &found {
                used_ifindexes.insert(link.ifindex, binding.config.name.clone());
            }
            let (link, no_link_reason) = match found {
                // The master takes the kernel's packets, so neighbours no longer resolve on this interface.
                Ok(link) => (
                    Some(KernelLink { oper_up: link.oper_up && link.master.is_none(), ..link.clone() }),
                    None,
                ),
                Err(problem) => (None, Some(problem)),
            };
            // Frames with a partial checksum are recognised by its value, so `auto` does not depend on the
            // interface type.
            let allows_partial_checksums = binding.config.partial_checksums != PartialChecksumsConfig::Off;
            let index = link.as_ref().map(|l| l.ifindex);
            let addresses = kernel
                .addresses
                .iter()
                .filter(|a| Some(a.ifindex) == index)
                .map(|a| a.address_with_prefix_len)
                .collect();
            PortState { id: binding.id, link, no_link_reason, allows_partial_checksums, addresses }
        })
        .collect()
}

/// Returns the single Ethernet interface that the selector matches, or an error message. An interface that is
/// already open as this port stays selected while it matches, even if others start to match.
fn select_interface<'a>(
    kernel: &'a KernelTables,
    selector: &InterfaceSelector,
    is_open: &dyn Fn(u32) -> bool,
) -> Result<&'a KernelLink, String> {
    let with_address = |predicate: &dyn Fn(&LinkAddress) -> bool| -> BTreeSet<u32> {
        kernel.addresses.iter().filter(|a| predicate(a)).map(|a| a.ifindex).collect()
    };
    let indexes: BTreeSet<u32> = match selector {
        InterfaceSelector::Interface(name) => {
            kernel.links_by_ifindex.values().filter(|l| l.name == *name).map(|l| l.ifindex).collect()
        }
        InterfaceSelector::Address(address) => {
            with_address(&|a| a.address_with_prefix_len.addr() == *address)
        }
        InterfaceSelector::Prefix(prefix) => {
            with_address(&|a| prefix.contains(&a.address_with_prefix_len.addr()))
        }
    };
    let candidates: Vec<&KernelLink> =
        indexes.iter().filter_map(|i| kernel.links_by_ifindex.get(i)).collect();
    if let Some(link) = candidates.iter().find(|link| is_open(link.ifindex)) {
        return Ok(link);
    }
    // Loopback and tunnel interfaces cannot be ports. If nothing else matches, keep the first for the error
    // message.
    let ethernet: Vec<&KernelLink> = candidates.iter().copied().filter(|link| link.mac.is_some()).collect();
    let links = if ethernet.is_empty() { candidates.get(..1).unwrap_or_default() } else { &ethernet };
    match links {
        [] => Err(match selector {
            InterfaceSelector::Interface(name) => format!("interface {name} does not exist"),
            InterfaceSelector::Address(address) => format!(
                "no interface on this node has the address {address}; check `address` in the [[port]] table"
            ),
            InterfaceSelector::Prefix(prefix) => format!(
                "no interface on this node has an address in {prefix}; check `prefix` in the [[port]] table"
            ),
        }),
        [link] if link.mac.is_none() => Err(format!("{} is not an Ethernet interface", link.name)),
        [link] => Ok(link),
        many => {
            let names: Vec<&str> = many.iter().map(|l| l.name.as_str()).collect();
            Err(format!("{selector} matches more than one interface: {}", names.join(", ")))
        }
    }
}

fn build_port_info(
    kernel: &KernelTables,
    state: &PortState,
    link: &KernelLink,
    binding: &PortZoneBinding,
    up: bool,
) -> PortInfo {
    PortInfo {
        id: state.id,
        name: Arc::from(binding.config.name.as_str()),
        mac: link.mac.unwrap_or_default(),
        mtu: link.mtu,
        up,
        zone: binding.zone,
        icmp_source_v4: icmp_source_address(kernel, link.ifindex, false),
        icmp_source_v6: icmp_source_address(kernel, link.ifindex, true),
        accepts_partial_checksums: state.allows_partial_checksums,
    }
}

/// Returns the ports' usable addresses of global scope in the kernel's order, except that secondary and
/// deprecated addresses come last. Addresses of a narrower scope are left out, because a link-local gateway
/// would otherwise select a source address that is not valid beyond the link.
fn collect_source_addresses(
    kernel: &KernelTables,
    port_by_ifindex: &BTreeMap<u32, PortId>,
) -> Vec<(PortId, IpNet)> {
    let mut addresses: Vec<&LinkAddress> =
        kernel.addresses.iter().filter(|a| a.is_usable_as_source && a.has_global_scope).collect();
    addresses.sort_by_key(|a| a.is_secondary_or_deprecated);
    addresses
        .into_iter()
        .filter_map(|a| Some((*port_by_ifindex.get(&a.ifindex)?, a.address_with_prefix_len)))
        .collect()
}

/// Selects the source address to use on an interface if neither the route nor the next hop determines one.
/// Prefers the interface's own global address, then (like the kernel) one of the first other interface that
/// has one, and last its own link-local address. On each interface, prefers primary to secondary addresses.
fn icmp_source_address(kernel: &KernelTables, ifindex: u32, v6: bool) -> Option<Addr> {
    let is_on_interface = |a: &LinkAddress| a.ifindex == ifindex;
    let is_global = |a: &LinkAddress| a.has_global_scope && !is_link_local(a.address_with_prefix_len.addr());
    kernel
        .addresses
        .iter()
        .filter(|a| {
            a.is_usable_as_source
                && a.address_with_prefix_len.addr().is_ipv6() == v6
                && !a.address_with_prefix_len.addr().is_loopback()
        })
        .filter(|a| is_on_interface(a) || is_global(a))
        .min_by_key(|a| (!is_global(a), !is_on_interface(a), a.ifindex, a.is_secondary_or_deprecated))
        .map(|a| Addr::from(a.address_with_prefix_len.addr()))
}

fn is_link_local(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(v4) => v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    }
}

fn collect_local_addresses(kernel: &KernelTables) -> BTreeSet<Addr> {
    let is_host_prefix = |net: &IpNet| net.prefix_len() == net.max_prefix_len();
    let interface_addresses = kernel.addresses.iter().map(|a| a.address_with_prefix_len.addr());
    let local_table_addresses = kernel
        .routes
        .distinct()
        .filter(|r| r.table == RT_TABLE_LOCAL && r.kind == RouteKind::Local && is_host_prefix(&r.prefix))
        .map(|r| r.prefix.addr());
    interface_addresses
        .chain(local_table_addresses)
        .filter(|ip| !ip.is_loopback() && *ip != IpAddr::V6(Ipv6Addr::UNSPECIFIED))
        .map(Addr::from)
        .collect()
}

#[cfg(test)]
#[path = "derive_tests.rs"]
mod tests;
