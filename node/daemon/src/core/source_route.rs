//! Describes where a source address belongs, for packets that fail the reverse-path check.

use ipnet::IpNet;
use tidegate_dataplane::addr::{Addr, Tuple};
use tidegate_dataplane::names::NameRegistry;
use tidegate_dataplane::route::{NextHop, PortId, RouteKey, RouteResolution, RouteSnapshot, TUNNEL_PORT};
use tidegate_rules::Policy;

/// `received` is the flow as it arrived on `ingress`, and `real` has the server's address after translation.
pub(crate) fn describe_source_route(
    routes: &RouteSnapshot,
    names: &NameRegistry,
    policy: Option<&Policy>,
    [received, real]: [&Tuple; 2],
    ingress: PortId,
) -> String {
    let source: Addr = received.src;
    let mut virtual_addresses = policy.iter().flat_map(|it| it.groups()).flat_map(|it| &it.virtual_addresses);
    if routes.is_local_address(source) {
        return format!("{source} is this node's own address");
    }
    if virtual_addresses.any(|(_, address)| Addr::from(*address) == source) {
        return format!("{source} is a virtual address of the firewall");
    }
    let server_port = match routes.resolve_route(&RouteKey::new(real, Some(ingress)), routes.flow_hash(real))
    {
        RouteResolution::Routed { port, .. } => Some(port),
        RouteResolution::Drop(_) => None,
    };
    let key = RouteKey::of_reply(received, real, server_port);
    let prefix = routes.route_prefix_len(&key).and_then(|len| IpNet::new(source.to_ip(), len).ok());
    let Some((hops, prefix)) = routes.offered_hops(&key).ok().zip(prefix) else {
        return format!("{source} has no usable route");
    };
    let describe_hop = |hop: &NextHop| {
        let gateway: String = hop
            .gateway
            .filter(|_| hop.port != Some(TUNNEL_PORT))
            .map(|it| format!("via {it} "))
            .unwrap_or_default();
        let Some(port) = hop.port.and_then(|id| routes.port(id)) else {
            return format!("{gateway}on an interface that is not a port");
        };
        let zone: &str = routes.host_zone(port, source).map_or("unknown", |zone| names.zone_name(zone));
        format!("{gateway}on interface {} in zone {zone}", port.name)
    };
    let hops: Vec<String> = hops.best.iter().map(describe_hop).collect();
    format!("{source} has the route {} {}", prefix.trunc(), hops.join(" and "))
}
