//! Computes this node's routes to VPN clients and WireGuard peers.

use crate::parts::core::NodeCore;
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::net::IpAddr;
use tidegate_dataplane::addr::Addr;
use tidegate_dataplane::route::{PortId, TunnelEnd};
use tidegate_netlink::{TunnelRoutes, WayToTunnels};
use tidegate_rules::{Policy, TUNNEL_MTU, TUNNEL_ZONE};

/// Returns the tunnel routes. If `holds` is true, this node is active and they end at the local gateway.
/// Otherwise they lead through the redundancy group's virtual address on the inside interface, if this node
/// has that interface.
pub(super) fn routes(core: &NodeCore, policy: &Policy, holds: bool) -> TunnelRoutes {
    let of_clients = policy.gateway().map(|it| (it.group, &it.inside));
    let Some((group, port)) = of_clients.or(policy.wireguard().map(|it| (it.group, &it.inside))) else {
        return TunnelRoutes::default();
    };
    let group = policy.groups().iter().find(|it| it.id == group);
    let inside = |v6: bool| {
        let addresses = group.map_or(&[][..], |group| &group.addresses);
        let fits = addresses.iter().filter(|(behind, ip)| behind == port && ip.is_ipv6() == v6);
        // Prefer an address that is not link-local.
        fits.map(|(_, ip)| ip).max_by_key(|ip| is_global(ip)).map(|ip| Addr::from(*ip))
    };
    let inside = [inside(false), inside(true)];
    let port = core.config.ports.iter().position(|it| *it.name == **port).map(|at| PortId(at as u8));
    let way = match (holds, port) {
        (true, _) => WayToTunnels::Here,
        (false, Some(port)) => WayToTunnels::Through { port, holder: inside, macs: [None; 2] },
        (false, None) => WayToTunnels::None,
    };
    TunnelRoutes {
        prefixes: prefixes(policy),
        zone: policy.zones().iter().find(|zone| *zone.name == *TUNNEL_ZONE).map(|zone| zone.id),
        way,
        inside: port,
        answers_from: inside,
    }
}

pub(super) fn is_global(ip: &IpAddr) -> bool {
    !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local())
}

/// Returns the prefixes to route into tunnels: the pools, and the peer prefixes that no pool covers with the
/// same zone and MTU. This avoids a separate route for each of thousands of phones.
pub(super) fn prefixes(policy: &Policy) -> Vec<(IpNet, TunnelEnd)> {
    let pools = policy.gateway().into_iter().flat_map(|it| &it.auth_groups).flat_map(|group| &group.pool);
    let mut all: Vec<_> = pools.map(|pool| (*pool, TunnelEnd { zone: None, mtu: TUNNEL_MTU })).collect();
    let Some(settings) = policy.wireguard() else { return all };
    let usual = TunnelEnd { zone: None, mtu: settings.mtu };
    let others = policy.zones().iter().filter(|zone| *zone.name != *TUNNEL_ZONE);
    let zones: BTreeMap<&str, _> = others.map(|zone| (&*zone.name, zone.id)).collect();
    let of_peers = settings.peers.iter().flat_map(|peer| {
        let end = TunnelEnd { zone: zones.get(&*peer.zone).copied(), mtu: peer.mtu };
        peer.allowed.iter().map(move |prefix| (*prefix, end))
    });
    let is_in_pool = |prefix: &IpNet| settings.pool.iter().any(|pool| pool.contains(prefix));
    let own: Vec<_> = of_peers.filter(|(prefix, end)| *end != usual || !is_in_pool(prefix)).collect();
    // Omit a pool inside a peer's prefix, because it would win the longest-prefix match.
    let is_of_peer = |pool: &IpNet| own.iter().any(|(prefix, _)| prefix.contains(pool));
    all.extend(settings.pool.iter().filter(|pool| !is_of_peer(pool)).map(|pool| (*pool, usual)));
    all.extend(own);
    all
}
