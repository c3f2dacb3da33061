//! Derives the forwarding state from the kernel's tables. These functions are pure.

use super::kernel::{Kernel, KernelLink, LinkAddress, RouteKind};
use super::routes::{KernelRoutes, LOCAL, routes};
use super::tunnels::TunnelRoutes;
use super::unreachable::UnreachableRoutes;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use tidegate_config::{PartialChecksumsConfig, PortConfig, Select};
use tidegate_dataplane::addr::{Addr, Mac};
use tidegate_dataplane::names::ZoneId;
use tidegate_dataplane::route::{MulticastWays, PortId, PortInfo, Snapshot, SnapshotBuilder, TableId};

/// A configured port with its zone resolved to an id.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PortBinding {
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
    pub problem: Option<String>,
    /// True if frames may carry partial checksums, with `auto` resolved.
    pub partial_checksums: bool,
    /// The interface's addresses.
    pub addresses: Vec<IpNet>,
}

/// All state that forwarding depends on. A new snapshot is built only when this changes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Derived {
    /// The configured ports, in configuration order.
    pub ports: Vec<PortState>,
    /// The snapshot entry of each port that has an interface.
    pub infos: Vec<PortInfo>,
    /// Routing tables and rules.
    pub routes: KernelRoutes,
    /// The node's own addresses, including broadcast and anycast addresses but not loopback addresses.
    pub local: BTreeSet<Addr>,
    /// MAC addresses of the neighbours on each port.
    pub neighbours: BTreeMap<(PortId, Addr), Mac>,
    /// Multicast routes. The mirror fills this in, because it has the configured routes.
    pub multicast: MulticastWays,
    /// Routes to VPN clients. The mirror fills this in from its inputs.
    pub tunnels: TunnelRoutes,
    /// Ports that the dataplane has found not to forward; the mirror fills this in. They stay up in the snapshot, because a
    /// node that has no standby should still forward what it can.
    pub not_forwarding: BTreeSet<PortId>,
    /// The directly connected networks of all interfaces, including those that are not ports.
    pub connected: Vec<IpNet>,
    /// The installed kernel routes and rules that make tunnel prefixes unreachable for locally generated
    /// packets.
    pub unreachable: UnreachableRoutes,
}

/// Returns the port ids by ifindex.
pub(super) fn by_link(ports: &[PortState]) -> BTreeMap<u32, PortId> {
    ports.iter().filter_map(|port| Some((port.link.as_ref()?.index, port.id))).collect()
}

/// Derives the forwarding state. `open` reports whether the dataplane has opened a port on the given ifindex.
/// A port that is not open counts as down, whatever its link state.
pub fn derive(kernel: &Kernel, bindings: &[PortBinding], open: &dyn Fn(PortId, u32) -> bool) -> Derived {
    let ports = select_all(kernel, bindings, open);
    let by_link = by_link(&ports);
    let infos = ports
        .iter()
        .zip(bindings)
        .filter_map(|(state, binding)| {
            let link = state.link.as_ref()?;
            Some(info(kernel, state, link, binding, link.up && open(state.id, link.index)))
        })
        .collect();
    let neighbours = kernel
        .neighbours
        .iter()
        .filter_map(|((link, ip), n)| Some(((*by_link.get(link)?, Addr::from(*ip)), n.mac)))
        .collect();
    let (routes, local) = (routes(kernel, &by_link), local(kernel));
    let (multicast, tunnels) = (MulticastWays::default(), TunnelRoutes::default());
    Derived {
        ports,
        infos,
        routes,
        local,
        neighbours,
        multicast,
        tunnels,
        not_forwarding: BTreeSet::new(),
        connected: kernel.addresses.iter().map(|address| address.net.trunc()).collect(),
        unreachable: UnreachableRoutes::installed(kernel),
    }
}

/// Builds the snapshot that the engines forward with.
pub fn snapshot(derived: &Derived, generation: u32) -> Snapshot {
    let mut b = SnapshotBuilder::new(generation);
    for info in &derived.infos {
        b.port(info.clone());
    }
    for (id, table) in (0..).zip(std::iter::once(&derived.routes.main).chain(&derived.routes.others)) {
        for (prefix, route) in table {
            b.route_in(TableId(id), *prefix, route.clone());
        }
    }
    let own = TableId(1 + derived.routes.others.len() as u16);
    let first = derived.tunnels.put_into(&mut b, own);
    b.rules(first.into_iter().chain(derived.routes.rules.iter().cloned()));
    for addr in &derived.local {
        b.local(*addr);
    }
    for ((port, addr), mac) in &derived.neighbours {
        b.neighbour(*port, *addr, *mac);
    }
    b.multicast(derived.multicast.clone());
    b.build()
}

fn select_all(
    kernel: &Kernel,
    bindings: &[PortBinding],
    open: &dyn Fn(PortId, u32) -> bool,
) -> Vec<PortState> {
    let mut taken: BTreeMap<u32, String> = BTreeMap::new();
    bindings
        .iter()
        .map(|binding| {
            let mut found = select(kernel, &binding.config.select, &|link| open(binding.id, link));
            if let Ok(link) = &found
                && let Some(other) = taken.get(&link.index)
            {
                found = Err(format!("{} is already used by port \"{other}\"", link.name));
            }
            if let Ok(link) = &found {
                taken.insert(link.index, binding.config.name.clone());
            }
            let (link, problem) = match found {
                Ok(link) => (Some(link.clone()), None),
                Err(problem) => (None, Some(problem)),
            };
            // Frames with a partial checksum are recognised by its value, so `auto` does not depend on the
            // interface type.
            let partial_checksums = binding.config.partial_checksums != PartialChecksumsConfig::Off;
            let index = link.as_ref().map(|l| l.index);
            let addresses =
                kernel.addresses.iter().filter(|a| Some(a.link) == index).map(|a| a.net).collect();
            PortState { id: binding.id, link, problem, partial_checksums, addresses }
        })
        .collect()
}

/// Returns the single Ethernet interface that the selector matches, or an error message. An interface that is
/// already open as this port stays selected while it matches, even if others start to match.
fn select<'a>(
    kernel: &'a Kernel,
    select: &Select,
    open: &dyn Fn(u32) -> bool,
) -> Result<&'a KernelLink, String> {
    let with_address = |hit: &dyn Fn(&LinkAddress) -> bool| -> BTreeSet<u32> {
        kernel.addresses.iter().filter(|a| hit(a)).map(|a| a.link).collect()
    };
    let indexes: BTreeSet<u32> = match select {
        Select::Interface(name) => {
            kernel.links.values().filter(|l| l.name == *name).map(|l| l.index).collect()
        }
        Select::Address(address) => with_address(&|a| a.net.addr() == *address),
        Select::Prefix(prefix) => with_address(&|a| prefix.contains(&a.net.addr())),
    };
    let all: Vec<&KernelLink> = indexes.iter().filter_map(|i| kernel.links.get(i)).collect();
    if let Some(link) = all.iter().find(|link| open(link.index)) {
        return Ok(link);
    }
    // Loopback and tunnel interfaces cannot be ports. If nothing else matches, keep the first for the error
    // message.
    let ethernet: Vec<&KernelLink> = all.iter().copied().filter(|link| link.mac.is_some()).collect();
    let links = if ethernet.is_empty() { all.get(..1).unwrap_or_default() } else { &ethernet };
    match links {
        [] => Err(match select {
            Select::Interface(name) => format!("interface {name} does not exist"),
            Select::Address(address) => format!(
                "no interface on this node has the address {address}; check `address` in the [[port]] table"
            ),
            Select::Prefix(prefix) => format!(
                "no interface on this node has an address in {prefix}; check `prefix` in the [[port]] table"
            ),
        }),
        [link] if link.mac.is_none() => Err(format!("{} is not an Ethernet interface", link.name)),
        [link] => Ok(link),
        many => {
            let names: Vec<&str> = many.iter().map(|l| l.name.as_str()).collect();
            Err(format!("{select} matches more than one interface: {}", names.join(", ")))
        }
    }
}

fn info(kernel: &Kernel, state: &PortState, link: &KernelLink, binding: &PortBinding, up: bool) -> PortInfo {
    PortInfo {
        id: state.id,
        name: Arc::from(binding.config.name.as_str()),
        mac: link.mac.unwrap_or_default(),
        mtu: link.mtu,
        up,
        zone: binding.zone,
        ipv4: source(kernel, link.index, false),
        ipv6: source(kernel, link.index, true),
        partial_checksums: state.partial_checksums,
    }
}

/// Selects the source address for ICMP errors on an interface. Prefers the interface's own global address,
/// then (like the kernel) one of the first other interface that has one, and last its own link-local address.
/// On each interface, prefers primary to secondary addresses.
fn source(kernel: &Kernel, port: u32, v6: bool) -> Option<Addr> {
    let own = |a: &LinkAddress| a.link == port;
    kernel
        .addresses
        .iter()
        .filter(|a| a.usable && a.net.addr().is_ipv6() == v6 && !a.net.addr().is_loopback())
        .filter(|a| own(a) || !link_local(a.net.addr()))
        .min_by_key(|a| (link_local(a.net.addr()), !own(a), a.link, a.secondary))
        .map(|a| Addr::from(a.net.addr()))
}

fn link_local(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(v4) => v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    }
}

fn local(kernel: &Kernel) -> BTreeSet<Addr> {
    let host = |net: &IpNet| net.prefix_len() == net.max_prefix_len();
    let own = kernel.addresses.iter().map(|a| a.net.addr());
    let table = kernel
        .routes
        .iter()
        .filter(|r| r.table == LOCAL && r.kind == RouteKind::Local && host(&r.prefix))
        .map(|r| r.prefix.addr());
    own.chain(table)
        .filter(|ip| !ip.is_loopback() && *ip != IpAddr::V6(Ipv6Addr::UNSPECIFIED))
        .map(Addr::from)
        .collect()
}

#[cfg(test)]
#[path = "derive_tests.rs"]
mod tests;
