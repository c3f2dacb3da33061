//! Summarises this node's routing tables for its peers.

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::collections::{BTreeMap, BTreeSet};
use tidegate_api::{NodeReadiness, PortReadiness, UplinkRoute, UplinkState, UplinkStatus, ZoneRoute};
use tidegate_config::PortConfig;
use tidegate_dataplane::addr::Addr;
use tidegate_dataplane::route::{NextHop, Route, RouteTable};
use tidegate_health::report::RuleTable;
use tidegate_health::routes::MAX_COMPARED_ROUTES;
use tidegate_netlink::ForwardingState;

/// Returns a report that contains only the routes and the names and zones of the interfaces. The
/// default route of an uplink that is down counts as missing, and so does a blocked one.
pub(super) fn route_report(
    forwarding: &ForwardingState,
    ports: &[PortConfig],
    uplinks: &[UplinkStatus],
) -> NodeReadiness {
    let state_of = |port: &str, gateway: Option<Addr>| {
        let uplink = uplinks.iter().find(|it| it.port == port && gateway == Some(it.gateway.into()));
        uplink.map_or(UplinkState::Up, |it| it.state.clone())
    };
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
        if forwarding.is_blocked_default_route(&prefix) {
            continue;
        }
        if let Some(Route::Via(hops)) = forwarding.routes.main_table.get(&prefix) {
            let is_up = |hop: &&NextHop| {
                usable_port(hop).is_some_and(|it| state_of(&it.name, hop.gateway) == UplinkState::Up)
            };
            default_routes.extend(hops.iter().filter(is_up).filter_map(|hop| zone_route(&prefix, hop)));
        }
        for hop in forwarding.routes.offered_next_hops(prefix) {
            if let Some(port) =
                usable_port(&hop).filter(|it| state_of(&it.name, hop.gateway) != UplinkState::Down)
            {
                gateways.entry((prefix, port.name.as_str())).or_default().insert(hop.gateway);
            }
        }
    }
    let omits_specific_routes: bool = forwarding.routes.main_table.len() > MAX_COMPARED_ROUTES;
    let mut specific_routes: BTreeSet<ZoneRoute> = BTreeSet::new();
    if !omits_specific_routes {
        for prefix in forwarding.routes.main_table.prefixes().iter().filter(|prefix| prefix.prefix_len() > 0)
        {
            let hops: Vec<NextHop> = forwarding.routes.offered_next_hops(*prefix);
            specific_routes.extend(
                hops.iter().filter(|hop| hop.gateway.is_some()).filter_map(|hop| zone_route(prefix, hop)),
            );
        }
    }
    let mut routes_left: usize = MAX_COMPARED_ROUTES;
    let has_table = |uplink: &UplinkStatus, id: u32| uplink.table.is_some_and(|it| it.id == id);
    let mut summarise = |id: u32, table: &RouteTable| -> RuleTable {
        routes_left = routes_left.checked_sub(table.len())?;
        let mut routes: BTreeSet<ZoneRoute> = BTreeSet::new();
        for prefix in table.prefixes().iter() {
            if let Some(Route::Via(hops)) = table.get(prefix)
                && !uplinks.iter().any(|it| has_table(it, id) && default_prefix(it) == *prefix)
            {
                routes.extend(hops.iter().filter_map(|hop| zone_route(prefix, hop)));
            }
        }
        Some(routes)
    };
    let selected_table = |uplink: &UplinkStatus| {
        let (id, port) = (uplink.table?.id, ports.iter().find(|it| it.name == uplink.port)?);
        let route = ZoneRoute { prefix: default_prefix(uplink).to_string(), zone: port.zone.clone() };
        forwarding.routes.selected_tables.contains(&(id, uplink.gateway.is_ipv6())).then_some((id, route))
    };
    NodeReadiness {
        rule_tables: forwarding
            .routes
            .transit_tables()
            .map(|(id, table)| (id, summarise(id, table)))
            .collect(),
        selected_uplink_tables: uplinks.iter().filter_map(selected_table).collect(),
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
                unprobed_count: gateways
                    .iter()
                    .filter(|it| state_of(port, **it) == UplinkState::Unknown)
                    .count(),
            })
            .collect(),
        specific_routes: specific_routes.into_iter().collect(),
        omits_specific_routes,
        ..NodeReadiness::default()
    }
}

fn default_prefix(uplink: &UplinkStatus) -> IpNet {
    if uplink.gateway.is_ipv6() { Ipv6Net::default().into() } else { Ipv4Net::default().into() }
}

#[cfg(test)]
#[path = "routes_tests.rs"]
mod tests;
