//! Resolves the endpoints of WireGuard peers with which the gateway initiates handshakes, and selects the
//! local address for each.

use super::Gateway;
use super::routes::is_not_link_local;
use crate::core::NodeCore;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidegate_api::UplinkState;
use tidegate_dataplane::engine::gateway_yields_address;
use tidegate_dataplane::route::{PortId, RouteKey, RouteResolution, RouteSnapshot};
use tidegate_gateway::wireguard::UdpEndpoints;
use tidegate_rules::{Policy, PublicKey, WireGuardEndpoint};
use tokio::task::JoinSet;

/// Interval for polling the WireGuard device for peers whose endpoint needs resolving.
const PEER_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between DNS lookups of a name while its peer does not answer.
const DNS_LOOKUP_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of concurrent lookups, each of which uses a thread. Further names wait.
const CONCURRENT_LOOKUPS_MAX: usize = 16;
/// Maximum number of addresses of one name that are tried in turn.
const ADDRESSES_PER_HOSTNAME_MAX: usize = 4;

/// Resolution state of a host name.
#[derive(Default)]
struct HostResolutionState {
    last_lookup_at: Option<Instant>,
    is_lookup_pending: bool,
    resolved_addresses: Vec<SocketAddr>,
    has_lookup_failed: bool,
}

/// Supplies the WireGuard device with the addresses of the peers that it wants to contact. Never returns.
pub(super) async fn run_peer_endpoint_resolver(core: &NodeCore, gateway: &Gateway) {
    let wireguard = gateway.tunnels.wireguard();
    let mut names: BTreeMap<(Arc<str>, u16), HostResolutionState> = BTreeMap::new();
    let mut lookups = JoinSet::new();
    let mut original_addresses = BTreeMap::new();
    loop {
        let unresolved = wireguard.with_device(|device, _| device.endpoints_to_resolve()).unwrap_or_default();
        let policy = core.policy.active_policy().map(|it| it.policy.clone());
        if let Some(policy) = &policy {
            avoid_failed_uplinks(core, gateway, policy, &mut original_addresses);
        }
        let mut previous_names = std::mem::take(&mut names);
        let mut resolved: Vec<(PublicKey, Vec<UdpEndpoints>)> = Vec::new();
        for (key, endpoint) in unresolved {
            let addresses = match endpoint {
                WireGuardEndpoint::Address(address) => vec![address],
                WireGuardEndpoint::Name(host, port) => {
                    let id = (host, port);
                    let name = names
                        .entry(id.clone())
                        .or_insert_with(|| previous_names.remove(&id).unwrap_or_default());
                    if name.is_lookup_due() && lookups.len() < CONCURRENT_LOOKUPS_MAX {
                        (name.last_lookup_at, name.is_lookup_pending) = (Some(Instant::now()), true);
                        lookups.spawn(resolve_name(id));
                    }
                    name.resolved_addresses.clone()
                }
            };
            let candidates = addresses
                .into_iter()
                .filter_map(|remote| select_wireguard_udp_endpoints(core, policy.as_ref()?, remote));
            resolved.push((key, candidates.take(ADDRESSES_PER_HOSTNAME_MAX).collect()));
        }
        resolved.retain(|(_, candidates)| !candidates.is_empty());
        wireguard.with_device_mut(|device, now| {
            resolved
                .into_iter()
                .for_each(|(key, candidates)| device.set_resolved_endpoints(&key, candidates, now))
        });
        tokio::select! {
            () = tokio::time::sleep(PEER_POLL_INTERVAL) => {}
            Some(first) = lookups.join_next() => {
                tokio::time::sleep(PEER_POLL_INTERVAL / 50).await;
                for (id, lookup_result) in std::iter::once(first).chain(std::iter::from_fn(|| lookups.try_join_next())).flatten() {
                    names.entry(id.clone()).or_default().store_result(&id.0, lookup_result);
                }
            }
        }
    }
}

/// Moves tunnels away from the addresses of failed uplinks, and back once those work. `original_addresses` has
/// the local address that each moved tunnel has left.
fn avoid_failed_uplinks(
    core: &NodeCore,
    gateway: &Gateway,
    policy: &Policy,
    original_addresses: &mut BTreeMap<PublicKey, SocketAddr>,
) {
    let (uplinks, routes) =
        (core.uplinks.load(), core.kernel_mirror.subscribe_updates().borrow().snapshot.clone());
    let has_failed = |(port, address): &&(Arc<str>, IpAddr)| {
        let Some(index) = core.config.ports.iter().position(|it| *it.name == **port) else { return false };
        let on_port =
            uplinks.iter().filter(|it| *it.port == **port && it.gateway.is_ipv6() == address.is_ipv6());
        // If providers share the interface, the address belongs to those in its subnet.
        let best = on_port.map(|it| {
            (
                routes.shares_subnet(PortId(index as u8), (*address).into(), it.gateway.into()),
                it.in_use || it.state != UplinkState::Down,
            )
        });
        best.max().is_some_and(|(_, is_usable)| !is_usable)
    };
    let addresses = policy.groups().iter().flat_map(|group| &group.virtual_addresses);
    let failed: Vec<_> = addresses.clone().filter(has_failed).map(|(_, address)| *address).collect();
    let moved = std::mem::take(original_addresses);
    if failed.is_empty() && moved.is_empty() {
        return;
    }
    let select = |key, current: UdpEndpoints| {
        let original = moved
            .get(&key)
            .copied()
            .filter(|it| {
                it.is_ipv6() == current.local.is_ipv6()
                    && addresses.clone().any(|(_, address)| *address == it.ip())
            })
            .unwrap_or(current.local);
        if !failed.contains(&original.ip()) {
            return original;
        }
        original_addresses.insert(key, original);
        match failed.contains(&current.local.ip()) {
            true => select_wireguard_udp_endpoints(core, policy, current.remote).unwrap_or(current).local,
            false => current.local,
        }
    };
    gateway.tunnels.wireguard().with_device_mut(|device, now| device.move_local_endpoints(now, select));
}

/// Resolves a name through the system resolver, so `/etc/hosts` applies.
async fn resolve_name(id: (Arc<str>, u16)) -> ((Arc<str>, u16), std::io::Result<Vec<SocketAddr>>) {
    let found = tokio::net::lookup_host((&*id.0, id.1)).await.map(Iterator::collect);
    (id, found)
}

impl HostResolutionState {
    fn is_lookup_due(&self) -> bool {
        !self.is_lookup_pending
            && self
                .last_lookup_at
                .is_none_or(|last_lookup_at| last_lookup_at.elapsed() >= DNS_LOOKUP_INTERVAL)
    }

    /// Stores the result of a lookup. On failure, keeps the previous addresses.
    fn store_result(&mut self, host: &str, lookup_result: std::io::Result<Vec<SocketAddr>>) {
        let had_failed = std::mem::replace(&mut self.has_lookup_failed, lookup_result.is_err());
        self.is_lookup_pending = false;
        match lookup_result {
            Ok(addresses) => self.resolved_addresses = addresses,
            Err(error) if !had_failed => {
                tracing::warn!(
                    host,
                    %error,
                    "cannot resolve the `endpoint` of a WireGuard peer; retrying, and keeping the last \
                     resolved address if there is one"
                )
            }
            Err(_) => {}
        }
    }
}

/// Pairs `remote` with a local address, which is a global virtual address of the gateway's redundancy group
/// in the same address family. Prefers one on the interface that routes to `remote`, then one in the subnet
/// of the next hop, and then one that is not on the `inside` interface. Returns `None` if the group has no
/// such address.
fn select_wireguard_udp_endpoints(
    core: &NodeCore,
    policy: &Policy,
    remote: SocketAddr,
) -> Option<UdpEndpoints> {
    let settings = policy.wireguard()?;
    let group = policy.groups().iter().find(|group| group.id == settings.redundancy_group)?;
    let routes: Arc<RouteSnapshot> = core.kernel_mirror.subscribe_updates().borrow().snapshot.clone();
    let local_addresses = group
        .virtual_addresses
        .iter()
        .filter(|(_, ip)| ip.is_ipv6() == remote.is_ipv6() && is_not_link_local(ip))
        .filter(|(_, ip)| !gateway_yields_address(policy, (*ip).into()));
    let (_, ip) = local_addresses.min_by_key(|(port_name, ip)| {
        (rank_local_address(&routes, port_name, *ip, remote.ip()), *port_name == settings.inside_interface)
    })?;
    Some(UdpEndpoints { local: SocketAddr::new(*ip, settings.port), remote })
}

/// How well a local address suits the route to a peer, best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum LocalAddressRank {
    NextHopSubnet,
    EgressInterface,
    OtherInterface,
}

fn rank_local_address(
    routes: &RouteSnapshot,
    port_name: &str,
    local: IpAddr,
    remote: IpAddr,
) -> LocalAddressRank {
    let key: RouteKey = RouteKey {
        protocol: tidegate_dataplane::addr::proto::UDP,
        ..RouteKey::between(local.into(), remote.into(), None)
    };
    let RouteResolution::Routed { port, next_hop, .. } = routes.resolve_route(&key, 0) else {
        return LocalAddressRank::OtherInterface;
    };
    if routes.port(port).is_none_or(|info| *info.name != *port_name) {
        return LocalAddressRank::OtherInterface;
    }
    let is_in_next_hop_subnet: bool = routes.shares_subnet(port, key.src, next_hop);
    if is_in_next_hop_subnet { LocalAddressRank::NextHopSubnet } else { LocalAddressRank::EgressInterface }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_dataplane::addr::Mac;
    use tidegate_dataplane::route::{NextHop, PortId, PortInfo, Route, RoutingAction, RoutingRule, TableId};
    use tidegate_netlink::{ForwardingState, build_snapshot};

    /// Fails if a handshake can leave with the address of one provider through the gateway of another
    /// provider on the same interface.
    #[test]
    fn next_hop_subnet_ranks_first() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let id = PortId(0);
        let mut state = ForwardingState::default();
        state
            .source_addresses
            .extend(["192.0.2.2/24", "198.51.100.2/24"].map(|it| (id, it.parse().unwrap())));
        state.port_infos.push(PortInfo {
            id,
            name: "outside".into(),
            mac: Mac([2; 6]),
            mtu: 1500,
            up: true,
            zone: None,
            icmp_source_v4: None,
            icmp_source_v6: None,
            accepts_partial_checksums: false,
        });
        let hop =
            NextHop { port: Some(id), gateway: Some(ip("198.51.100.254").into()), weight: 1, mtu: None };
        state.routes.main_table.insert("0.0.0.0/0".parse().unwrap(), Route::Via(vec![hop]));
        let lookup = RoutingAction::Lookup { table: TableId::MAIN, suppress_prefix_len: None };
        state.routes.rules.push(RoutingRule::match_all("0.0.0.0/0".parse().unwrap(), lookup));
        let routes = build_snapshot(&state, 1);
        let rank = |port: &str, local: &str| rank_local_address(&routes, port, ip(local), ip("203.0.113.7"));
        assert!(rank("outside", "198.51.100.1") < rank("outside", "192.0.2.1"));
        assert!(rank("outside", "192.0.2.1") < rank("dmz", "10.2.0.1"));
    }
}
