//! Guesses the uplink through which a flow arrives, if the operator names no interface.

use tidegate_dataplane::addr::{Addr, Tuple};
use tidegate_dataplane::names::ZoneId;
use tidegate_dataplane::route::{PortId, PortInfo, RouteKey, RouteResolution, RouteSnapshot};
use tidegate_rules::{NatRules, Policy};

/// Returns the interface on which a flow most likely arrives. `port_back` has the best route to the source.
///
/// A client on the Internet reaches a provider's public address through that provider, whichever uplink has the
/// best route.
pub(super) fn assume_ingress(
    routes: &RouteSnapshot,
    policy: &Policy,
    tuple: &Tuple,
    port_back: PortId,
) -> PortId {
    let has_route_via = |destination: Addr, port: PortId| {
        let key: RouteKey = RouteKey::new(&Tuple { dst: destination, ..tuple.reversed() }, None);
        routes.resolve_reply_via(&key, tuple.dst, port).is_some()
    };
    let unspecified: Addr = if tuple.src.is_v4() { Addr::from_v4([0; 4]) } else { Addr::from_v6([0; 16]) };
    let is_behind_default_route: bool = has_route_via(unspecified, port_back);
    if !is_behind_default_route {
        return port_back;
    }
    let candidates = routes
        .ports()
        .filter(|port| has_route_via(tuple.src, port.id) && is_destination_on(routes, policy, tuple, port));
    candidates.map(|port| port.id).min_by_key(|port| *port != port_back).unwrap_or(port_back)
}

/// Returns true if the flow's destination is in a subnet of `port`, is one of its virtual addresses, or is a
/// static NAT address of its zone.
fn is_destination_on(routes: &RouteSnapshot, policy: &Policy, tuple: &Tuple, port: &PortInfo) -> bool {
    let key: RouteKey = RouteKey::between(tuple.src, tuple.dst, None);
    let is_on_link: bool = matches!(routes.resolve_route(&key, 0), RouteResolution::Routed { port: id, next_hop, .. } if id == port.id && next_hop == tuple.dst);
    let is_virtual: bool = policy
        .groups()
        .iter()
        .flat_map(|group| &group.virtual_addresses)
        .any(|(name, address)| *name == port.name && Addr::from(*address) == tuple.dst);
    let is_static: bool =
        policy.nat_rules().zip(port.zone).is_some_and(|(nat, zone)| is_static_address_of(nat, zone, tuple));
    is_on_link || is_virtual || is_static
}

/// Returns true if a `[[static_nat]]` entry of `zone` has the flow's destination as a public address.
fn is_static_address_of(nat: &NatRules, zone: ZoneId, tuple: &Tuple) -> bool {
    let public_address: Option<Addr> = if tuple.dst.is_v4() {
        nat.translate_destination(zone, tuple, false)
            .and_then(|real| nat.static_public_address(zone, real.tuple.dst))
    } else {
        nat.prefix_nat_to_private(tuple.dst).and_then(|real| nat.prefix_nat_to_public(zone, real))
    };
    public_address == Some(tuple.dst)
}
