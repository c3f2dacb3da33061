//! Computes this node's routes to VPN clients and WireGuard peers.

use crate::core::NodeCore;
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::net::IpAddr;
use tidegate_dataplane::addr::Addr;
use tidegate_dataplane::route::{PortId, TunnelInfo};
use tidegate_netlink::{TunnelPath, TunnelRoutes};
use tidegate_rules::{Policy, TUNNEL_MTU, TUNNEL_ZONE};

/// Returns the tunnel routes. If `is_active` is true, this node is active and they end at the local gateway.
/// Otherwise they lead through the redundancy group's virtual address on the inside interface, if this node
/// has that interface.
pub(crate) fn tunnel_routes(core: &NodeCore, policy: &Policy, is_active: bool) -> TunnelRoutes {
    let gateway_binding = policy.gateway().map(|it| (it.redundancy_group, &it.inside_interface));
    let Some((group, port)) =
        gateway_binding.or(policy.wireguard().map(|it| (it.redundancy_group, &it.inside_interface)))
    else {
        return TunnelRoutes::default();
    };
    let group = policy.groups().iter().find(|it| it.id == group);
    let inside_address = |v6: bool| {
        let addresses = group.map_or(&[][..], |group| &group.virtual_addresses);
        let candidates = addresses.iter().filter(|(port_name, ip)| port_name == port && ip.is_ipv6() == v6);
        // Prefer an address that is not link-local.
        candidates.map(|(_, ip)| ip).max_by_key(|ip| is_not_link_local(ip)).map(|ip| Addr::from(*ip))
    };
    let inside_addresses = [inside_address(false), inside_address(true)];
    let port = core.config.ports.iter().position(|it| *it.name == **port).map(|at| PortId(at as u8));
    let route = match (is_active, port) {
        (true, _) => TunnelPath::Local,
        (false, Some(port)) => {
            TunnelPath::ViaActiveNode { port, virtual_addresses: inside_addresses, macs: [None; 2] }
        }
        (false, None) => TunnelPath::None,
    };
    TunnelRoutes {
        prefixes: tunnel_prefixes(policy),
        default_zone: policy.zones().iter().find(|zone| *zone.name == *TUNNEL_ZONE).map(|zone| zone.id),
        path: route,
        inter_node_relay_port: port,
        icmp_source_by_family: inside_addresses,
    }
}

pub(super) fn is_not_link_local(ip: &IpAddr) -> bool {
    !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local())
}

/// Returns the prefixes to route into tunnels: the pools, and the peer prefixes that no pool covers with the
/// same zone and MTU. This avoids a separate route for each of thousands of phones.
pub(super) fn tunnel_prefixes(policy: &Policy) -> Vec<(IpNet, TunnelInfo)> {
    let pools = policy.gateway().into_iter().flat_map(|it| &it.auth_groups).flat_map(|group| &group.pool);
    let mut prefixes: Vec<_> =
        pools.map(|pool| (*pool, TunnelInfo { zone: None, mtu: TUNNEL_MTU })).collect();
    let Some(settings) = policy.wireguard() else { return prefixes };
    let default_info = TunnelInfo { zone: None, mtu: settings.mtu };
    let other_zones = policy.zones().iter().filter(|zone| *zone.name != *TUNNEL_ZONE);
    let zones: BTreeMap<&str, _> = other_zones.map(|zone| (&*zone.name, zone.id)).collect();
    let peer_prefixes = settings.peers.iter().flat_map(|peer| {
        let info = TunnelInfo { zone: zones.get(&*peer.zone).copied(), mtu: peer.mtu };
        peer.allowed_ips.iter().map(move |prefix| (*prefix, info))
    });
    let is_in_pool = |prefix: &IpNet| settings.peer_address_pool.iter().any(|pool| pool.contains(prefix));
    let separate_prefixes: Vec<_> =
        peer_prefixes.filter(|(prefix, info)| *info != default_info || !is_in_pool(prefix)).collect();
    // Omit a pool inside a peer's prefix, because it would win the longest-prefix match.
    let is_covered_by_peer = |pool: &IpNet| separate_prefixes.iter().any(|(prefix, _)| prefix.contains(pool));
    prefixes.extend(
        settings
            .peer_address_pool
            .iter()
            .filter(|pool| !is_covered_by_peer(pool))
            .map(|pool| (*pool, default_info)),
    );
    prefixes.extend(separate_prefixes);
    prefixes
}
