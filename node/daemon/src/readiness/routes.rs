//! Summarises this node's main routing table for its peers, and finds the routes that only a peer has.

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::collections::{BTreeMap, BTreeSet};
use tidegate_api::{NodeReadiness, PortReadiness, ReadinessIssue, UplinkRoute, ZoneRoute};
use tidegate_config::PortConfig;
use tidegate_dataplane::addr::Addr;
use tidegate_dataplane::route::{NextHop, Route, RouteDetails, TableId};
use tidegate_netlink::ForwardingState;

/// Size of the largest main table whose specific routes are compared. The limit bounds the size of a report.
const MAX_COMPARED_ROUTES: usize = 512;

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
        for prefix in forwarding.routes.main_table.keys().filter(|prefix| prefix.prefix_len() > 0) {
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
    let details: &[RouteDetails] =
        forwarding.routes.details.get(&(TableId::MAIN, prefix)).map_or(&[], Vec::as_slice);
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

/// Returns an issue for each default route that `other` has and `node` does not.
///
/// The nodes are compared by zone, and by interface where both have an interface of the same name. Gateways
/// are only counted, because each node may have its own gateway address on a provider's network.
pub(super) fn missing_default_routes(node: &NodeReadiness, other: &NodeReadiness) -> Vec<ReadinessIssue> {
    let has_route_via_zone =
        |prefix: &str, zone: &str| default_route_zones(node).any(|it| it == (prefix, zone));
    let mut issues: Vec<ReadinessIssue> = other
        .default_routes
        .iter()
        .filter(|route| !has_route_via_zone(&route.prefix, &route.zone))
        .map(no_route_issue)
        .collect();
    // Release 0.4.0 reports only its best routes, so its uplinks are unknown.
    let are_uplinks_known: bool = !node.uplinks.is_empty() || node.default_routes.is_empty();
    for uplink in other.uplinks.iter().filter(|_| are_uplinks_known) {
        let Some(zone) = zone_of(node, &uplink.port) else { continue };
        let is_matched: bool = node.uplinks.iter().any(|own| {
            own.prefix == uplink.prefix
                && own.port == uplink.port
                && own.gateway_count >= uplink.gateway_count
        });
        // An interface that is in another zone on the other node is a readiness issue of its own.
        if !is_matched && zone_of(other, &uplink.port) == Some(zone) {
            issues.push(ReadinessIssue::NoRoute {
                prefix: uplink.prefix.clone(),
                zone: zone.to_owned(),
                port: has_route_via_zone(&uplink.prefix, zone).then(|| uplink.port.clone()),
            });
        }
    }
    issues.sort();
    issues.dedup();
    issues
}

fn no_route_issue(route: &ZoneRoute) -> ReadinessIssue {
    ReadinessIssue::NoRoute { prefix: route.prefix.clone(), zone: route.zone.clone(), port: None }
}

fn zone_of<'a>(node: &'a NodeReadiness, port: &str) -> Option<&'a str> {
    node.ports.iter().find(|it| it.port == port).map(|it| it.zone.as_str())
}

/// Returns the prefix and zone of each default route, at any metric.
fn default_route_zones(node: &NodeReadiness) -> impl Iterator<Item = (&str, &str)> {
    node.uplinks
        .iter()
        .filter_map(move |uplink| Some((uplink.prefix.as_str(), zone_of(node, &uplink.port)?)))
        .chain(node.default_routes.iter().map(|route| (route.prefix.as_str(), route.zone.as_str())))
}

/// Returns true if the node's longest prefix that contains the route's prefix leads into the route's zone.
fn is_covered(node: &NodeReadiness, route: &ZoneRoute) -> bool {
    let Ok(wanted) = route.prefix.parse::<IpNet>() else { return false };
    node.specific_routes
        .iter()
        .map(|own| (own.prefix.as_str(), own.zone.as_str()))
        .chain(default_route_zones(node))
        .filter_map(|(prefix, zone)| {
            let prefix: IpNet = prefix.parse().ok()?;
            prefix.contains(&wanted).then_some((prefix.prefix_len(), zone == route.zone))
        })
        .max()
        .is_some_and(|(_, is_same_zone)| is_same_zone)
}

/// The specific routes that this node has had. Nodes often differ in such routes by design, so only a route
/// that this node has lost counts as missing.
#[derive(Default)]
pub(super) struct SpecificRouteHistory {
    seen: BTreeSet<ZoneRoute>,
}

impl SpecificRouteHistory {
    /// Records this node's current routes. Forgets the earlier routes if the history has grown too large.
    pub(super) fn record(&mut self, local: &NodeReadiness) {
        if local.omits_specific_routes || self.seen.len() > 4 * MAX_COMPARED_ROUTES {
            self.seen.clear();
        }
        self.seen.extend(local.specific_routes.iter().cloned());
    }

    /// Returns an issue for each specific route that this node has lost and `peer` still has.
    pub(super) fn lost_routes(&self, local: &NodeReadiness, peer: &NodeReadiness) -> Vec<ReadinessIssue> {
        peer.specific_routes
            .iter()
            .filter(|route| self.seen.contains(*route))
            .filter(|route| !local.specific_routes.contains(route) && !is_covered(local, route))
            .map(no_route_issue)
            .collect()
    }
}

#[cfg(test)]
#[path = "routes_tests.rs"]
pub(super) mod tests;
