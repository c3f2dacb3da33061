//! Summarises this node's main routing table for its peers.

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::collections::{BTreeMap, BTreeSet};
use tidegate_api::{NodeReadiness, PortReadiness, UplinkRoute, ZoneRoute};
use tidegate_config::PortConfig;
use tidegate_dataplane::addr::Addr;
use tidegate_dataplane::route::{NextHop, Route, RouteDetails};
use tidegate_health::routes::MAX_COMPARED_ROUTES;
use tidegate_netlink::ForwardingState;

/// Returns a report that contains only the routes and the names and zones of the interfaces.
pub(super) fn route_report(forwarding: &ForwardingState, ports: &[PortConfig]) -> NodeReadiness {
    let usable_port = |hop: &NextHop| {
        let is_up: bool = forwarding.port_infos.iter().any(|info| Some(info.id) == hop.port && info.up);
        ports.get(usize::from(hop.port?.0)).filter(|_| is_up)
    };
    let zone_route = |prefix: &IpNet, hop: &NextHop| {
        Some(ZoneRoute { prefix: prefix.to_string(), zone: usable_port(hop)?.zone.clone() })
    };
    let mut default_routes: BTreeSet<ZoneRoute> = BTreeSet::new();
    let mut gateways: BTreeMap<(IpNet, &str), BTreeSet<Option<Addr>>> = BTreeMap::new();
    for prefix in [IpNet::from(Ipv4Net::default()), IpNet::from(Ipv6Net::default())] {
        if let Some(Route::Via(hops)) = forwarding.routes.main_table.get(&prefix) {
            default_routes.extend(hops.iter().filter_map(|hop| zone_route(&prefix, hop)));
        }
        for hop in offered_next_hops(forwarding, prefix) {
            if let Some(port) = usable_port(&hop) {
                gateways.entry((prefix, port.name.as_str())).or_default().insert(hop.gateway);
            }
        }
    }
    let omits_specific_routes: bool = forwarding.routes.main_table.len() > MAX_COMPARED_ROUTES;
    let mut specific_routes: BTreeSet<ZoneRoute> = BTreeSet::new();
    if !omits_specific_routes {
        for prefix in forwarding.routes.main_table.prefixes().iter().filter(|prefix| prefix.prefix_len() > 0)
        {
            let hops: Vec<NextHop> = offered_next_hops(forwarding, *prefix);
            specific_routes.extend(
                hops.iter().filter(|hop| hop.gateway.is_some()).filter_map(|hop| zone_route(prefix, hop)),
            );
        }
    }
    NodeReadiness {
        ports: ports
            .iter()
            .map(|port| PortReadiness {
                port: port.name.clone(),
                zone: port.zone.clone(),
                ..PortReadiness::default()
            })
            .collect(),
        default_routes: default_routes.into_iter().collect(),
        uplinks: gateways
            .into_iter()
            .map(|((prefix, port), gateways)| UplinkRoute {
                prefix: prefix.to_string(),
                port: port.to_owned(),
                gateway_count: gateways.len(),
            })
            .collect(),
        specific_routes: specific_routes.into_iter().collect(),
        omits_specific_routes,
        ..NodeReadiness::default()
    }
}

/// Returns the next hops of the main table's routes for exactly this prefix, at any metric. A best route that
/// rejects packets hides the routes behind it.
fn offered_next_hops(forwarding: &ForwardingState, prefix: IpNet) -> Vec<NextHop> {
    let best_routes: Vec<(Ipv6Net, &Route)> = match forwarding.routes.main_table.get(&prefix) {
        Some(Route::BySource(routes)) => routes.iter().map(|(source, route)| (*source, route)).collect(),
        Some(route) => vec![(Ipv6Net::default(), route)],
        None => Vec::new(),
    };
    let details: &[RouteDetails] = forwarding.routes.main_table.details(&prefix);
    let mut hops: Vec<NextHop> = Vec::new();
    for (source, route) in best_routes {
        let Route::Via(best_hops) = route else { continue };
        hops.extend(best_hops);
        for entry in details.iter().filter(|entry| entry.source_prefix.unwrap_or_default() == source) {
            hops.extend(entry.backups.iter().map(|backup| backup.hop));
        }
    }
    hops
}

#[cfg(test)]
#[path = "routes_tests.rs"]
mod tests;
