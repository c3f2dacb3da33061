//! Finds the routes that only a peer has.

use crate::issue::ReadinessIssue;
use crate::report::{NodeReadiness, UplinkRoute, ZoneRoute};
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use tidegate_dataplane::time::Now;

/// Size of the largest main table whose specific routes are compared. The limit bounds the size of a report.
pub const MAX_COMPARED_ROUTES: usize = 512;
/// Size from which each part of the history is trimmed.
const HISTORY_ROUTES_MAX: usize = 4 * MAX_COMPARED_ROUTES;
/// A route in a rule's table is forgotten once no node has had it for a week. After a shorter absence, it may have been
/// lost on all nodes, and restored on only one.
const FORGET_AFTER_MS: u64 = 7 * 24 * 3_600_000;

/// A route, and the ID of the rule's table that has it.
pub type RuleRoute = (u32, ZoneRoute);

/// Returns true if the issue is a missing default route, and the node has no other of that address family.
pub(crate) fn is_last_default_route(issue: &ReadinessIssue, node: &NodeReadiness) -> bool {
    matches!(issue, ReadinessIssue::NoRoute { prefix, .. } if prefix.ends_with("/0") && !has_default_route(node, prefix))
}

pub(crate) fn has_default_route(node: &NodeReadiness, prefix: &str) -> bool {
    default_route_zones(node).any(|(own, _)| own == prefix)
}

/// Returns the prefixes of the node's default routes, apart from routes that other nodes are allowed to lack.
pub(crate) fn compared_default_prefixes(node: &NodeReadiness, accepted: &[String]) -> BTreeSet<String> {
    let is_required = |prefix: &str| {
        node.uplinks.iter().filter(|it| it.prefix == prefix).map(UplinkRoute::required_count).max() != Some(0)
    };
    default_route_zones(node)
        .filter(|(prefix, _)| is_required(prefix))
        .map(|(prefix, zone)| ZoneRoute { prefix: prefix.to_owned(), zone: zone.to_owned() })
        .filter(|route| !no_route_issue(route).is_accepted(accepted))
        .map(|route| route.prefix)
        .collect()
}

/// Returns an issue for each default route that `other` has and `node` does not.
///
/// The nodes are compared by zone, and by interface where both have an interface of the same name. Gateways
/// are only counted, because each node may have its own gateway address on a provider's network.
pub fn missing_default_routes(node: &NodeReadiness, other: &NodeReadiness) -> Vec<ReadinessIssue> {
    let has_route_via_zone =
        |prefix: &str, zone: &str| default_route_zones(node).any(|it| it == (prefix, zone));
    let mut issues: Vec<ReadinessIssue> = other
        .default_routes
        .iter()
        .filter(|route| !has_route_via_zone(&route.prefix, &route.zone))
        .map(no_route_issue)
        .collect();
    for uplink in other.uplinks.iter().filter(|it| it.required_count() > 0) {
        let Some(zone) = zone_of(node, &uplink.port) else { continue };
        let is_matched: bool = node.uplinks.iter().any(|own| {
            own.prefix == uplink.prefix
                && own.port == uplink.port
                && own.gateway_count >= uplink.required_count()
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

fn rule_routes(node: &NodeReadiness) -> impl Iterator<Item = RuleRoute> {
    node.rule_tables
        .iter()
        .flat_map(|(table, routes)| routes.iter().flatten().map(|route| (*table, route.clone())))
}

fn prefix_and_zone(route: &ZoneRoute) -> (&str, &str) {
    (&route.prefix, &route.zone)
}

/// Returns true if the longest prefix of `table` that contains the route's prefix leads into the route's zone.
fn is_covered<'a>(table: impl Iterator<Item = (&'a str, &'a str)>, route: &ZoneRoute) -> bool {
    let Ok(wanted) = route.prefix.parse::<IpNet>() else { return false };
    table
        .filter_map(|(prefix, zone)| {
            let prefix: IpNet = prefix.parse().ok()?;
            prefix.contains(&wanted).then_some((prefix.prefix_len(), zone == route.zone))
        })
        .max()
        .is_some_and(|(_, is_same_zone)| is_same_zone)
}

/// The specific routes, and the routes in the rules' tables, that this node has had. Nodes often differ in such routes by
/// design, so only a route that this node has lost counts as missing.
#[derive(Default)]
pub struct SpecificRouteHistory {
    seen: BTreeSet<ZoneRoute>,
    /// Each route has the time since which no node has had it.
    seen_in_rule_tables: BTreeMap<RuleRoute, Option<Now>>,
}

impl SpecificRouteHistory {
    /// Returns the part of the history that outlasts the daemon, because a reboot can lose a rule.
    pub fn rule_routes(&self) -> Vec<RuleRoute> {
        self.seen_in_rule_tables.keys().cloned().collect()
    }

    pub fn restore(&mut self, routes: Vec<RuleRoute>) {
        self.seen_in_rule_tables.extend(routes.into_iter().map(|route| (route, None)));
    }

    /// Forgets the routes in the rules' tables that none of `all_nodes` has. A port that is down only hides its routes.
    pub(crate) fn forget_removed<'a>(
        &mut self,
        all_nodes: impl Iterator<Item = &'a NodeReadiness> + Clone,
        now: Now,
    ) {
        self.seen_in_rule_tables.retain(|(table, route), missing_since| {
            let mut tables = all_nodes.clone().filter_map(|node| node.rule_tables.get(table));
            let mut ports = all_nodes.clone().flat_map(|node| &node.ports);
            let exists: bool = tables.any(|routes| routes.as_ref().is_none_or(|it| it.contains(route)))
                || ports.any(|port| port.zone == route.zone && !port.carries_traffic);
            *missing_since = (!exists).then(|| missing_since.unwrap_or(now));
            missing_since.is_none_or(|since| now.ms_since(since) < FORGET_AFTER_MS)
        });
    }

    /// Records this node's current routes. Forgets the earlier routes if the history has grown too large.
    pub fn record(&mut self, local: &NodeReadiness) {
        if local.omits_specific_routes || self.seen.len() > HISTORY_ROUTES_MAX {
            self.seen.clear();
        }
        self.seen.extend(local.specific_routes.iter().cloned());
        if self.seen_in_rule_tables.len() > HISTORY_ROUTES_MAX {
            self.seen_in_rule_tables.retain(|_, missing_since| missing_since.is_none());
        }
        if self.seen_in_rule_tables.len() > HISTORY_ROUTES_MAX {
            self.seen_in_rule_tables.clear();
        }
        self.seen_in_rule_tables.extend(rule_routes(local).map(|route| (route, None)));
    }

    /// Like `lost_routes`, for the rules' tables. There is one issue for each table and zone. The policy
    /// declares an uplink's table, so its rule is missing even on a node that never had it.
    pub fn lost_rule_routes(&self, local: &NodeReadiness, peer: &NodeReadiness) -> BTreeSet<ReadinessIssue> {
        let is_missing = |(table, route): &RuleRoute| {
            local.rule_tables.get(table).is_none_or(|own| {
                own.as_ref().is_some_and(|own| {
                    !own.contains(route) && !is_covered(own.iter().map(prefix_and_zone), route)
                })
            })
        };
        rule_routes(peer)
            .filter(|it| self.seen_in_rule_tables.contains_key(it) && is_missing(it))
            .chain(peer.selected_uplink_tables.difference(&local.selected_uplink_tables).cloned())
            .map(|(table, route)| ReadinessIssue::NoRuleRoute { table, zone: route.zone })
            .collect()
    }

    /// Returns an issue for each specific route that this node has lost and `peer` still has.
    pub fn lost_routes(&self, local: &NodeReadiness, peer: &NodeReadiness) -> Vec<ReadinessIssue> {
        let table = || local.specific_routes.iter().map(prefix_and_zone).chain(default_route_zones(local));
        peer.specific_routes
            .iter()
            .filter(|route| self.seen.contains(*route))
            .filter(|route| !local.specific_routes.contains(route) && !is_covered(table(), route))
            .map(no_route_issue)
            .collect()
    }
}
