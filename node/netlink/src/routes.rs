//! Converts the kernel's routes and rules to the engines' forwarding tables. These functions are pure.
//!
//! A packet must never take a path that the kernel would not choose. Omitting an unsupported route would let
//! a less specific route carry its packets, so such a route drops them instead and is reported in a note.

use super::kernel::{
    KernelNextHop, KernelRoute, KernelRule, KernelTables, NextHopObject, RouteKind, RuleAction,
};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::borrow::Cow;
use std::collections::BTreeMap;
use tidegate_dataplane::addr::Addr;
use tidegate_dataplane::route::{
    BackupHop, NextHop, PortId, Route, RouteDetails, RoutingAction, RoutingRule, TableId,
};

/// The id of the main table (RT_TABLE_MAIN).
pub(super) const RT_TABLE_MAIN: u32 = 254;
/// The id of the table of local addresses (RT_TABLE_LOCAL).
pub(super) const RT_TABLE_LOCAL: u32 = 255;
/// Number of the table that makes tunnel prefixes unreachable for local packets. Forwarding ignores it.
pub(super) const UNREACHABLE_TABLE: u32 = 7400;
/// Maximum number of unusable routes that get their own message in `RoutingTables::unusable_route_and_rule_notes`. The rest are only
/// counted.
const MAX_UNUSABLE_ROUTES_LISTED: usize = 8;

/// The routing tables and rules, converted for the dataplane.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RoutingTables {
    pub main_table: BTreeMap<IpNet, Route>,
    /// The other tables that rules refer to, starting at [`TableId`] 1.
    pub other_tables: Vec<BTreeMap<IpNet, Route>>,
    /// The preferred source address and the backup next hops of each prefix that has either. A prefix has
    /// several entries only if it has source-specific routes.
    pub details: BTreeMap<(TableId, IpNet), Vec<RouteDetails>>,
    /// The rules that select a table for each packet.
    pub rules: Vec<RoutingRule>,
    /// Messages about routes and rules that the dataplane cannot use.
    pub unusable_route_and_rule_notes: Vec<String>,
}

impl RoutingTables {
    /// Returns the number of routes in all tables.
    pub fn route_count(&self) -> usize {
        self.main_table.len() + self.other_tables.iter().map(BTreeMap::len).sum::<usize>()
    }
}

pub(super) fn convert_routes(
    kernel: &KernelTables,
    port_by_ifindex: &BTreeMap<u32, PortId>,
) -> RoutingTables {
    let mut unusable_route_and_rule_notes = Vec::new();
    let mut tables: BTreeMap<u32, RankedRoutes<'_>> = BTreeMap::new();
    for route in
        kernel.routes.iter().filter(|route| route.table != UNREACHABLE_TABLE && is_forwarding_route(route))
    {
        tables.entry(route.table).or_default().add(route);
    }
    let table_ids: Vec<u32> = std::iter::once(RT_TABLE_MAIN)
        .chain(tables.keys().copied().filter(|id| *id != RT_TABLE_MAIN))
        .collect();
    let mut details: BTreeMap<(TableId, IpNet), Vec<RouteDetails>> = BTreeMap::new();
    for (index, kernel_id) in (0..).zip(&table_ids) {
        for (prefix, routes) in tables.get(kernel_id).into_iter().flat_map(RankedRoutes::lists) {
            if let Some(entry) = route_details(kernel, routes, port_by_ifindex) {
                details.entry((TableId(index), prefix)).or_default().push(entry);
            }
        }
    }
    let mut tables: BTreeMap<u32, BTreeMap<IpNet, Route>> = tables
        .into_iter()
        .map(|(table_id, table)| {
            (
                table_id,
                table.into_forwarding_table(kernel, port_by_ifindex, &mut unusable_route_and_rule_notes),
            )
        })
        .collect();
    if unusable_route_and_rule_notes.len() > MAX_UNUSABLE_ROUTES_LISTED {
        let omitted_count = unusable_route_and_rule_notes.len() - MAX_UNUSABLE_ROUTES_LISTED;
        unusable_route_and_rule_notes.truncate(MAX_UNUSABLE_ROUTES_LISTED);
        unusable_route_and_rule_notes.push(format!(
            "Tidegate cannot use {omitted_count} more of the kernel's routes (not listed here). Packets that match \
             those routes are dropped"
        ));
    }
    let main_table = tables.remove(&RT_TABLE_MAIN).unwrap_or_default();
    let rules = convert_rules(kernel, port_by_ifindex, &table_ids, &mut unusable_route_and_rule_notes);
    RoutingTables {
        main_table,
        other_tables: tables.into_values().collect(),
        details,
        rules,
        unusable_route_and_rule_notes,
    }
}

/// Returns true if the route belongs in the forwarding tables.
///
/// Local host addresses are tracked separately, and loopback addresses are never forwarded. As in the kernel,
/// a route whose next hops are all dead is skipped in favour of the next best metric or a shorter prefix.
fn is_forwarding_route(route: &KernelRoute) -> bool {
    let is_host_route = route.prefix.prefix_len() == route.prefix.max_prefix_len();
    match route.kind {
        RouteKind::Local => {
            !(route.prefix.addr().is_loopback() || route.table == RT_TABLE_LOCAL && is_host_route)
        }
        RouteKind::Unicast => route.next_hops.is_empty() || route.next_hops.iter().any(|hop| !hop.dead),
        _ => true,
    }
}

/// The routes of one table for each destination prefix, and for each pair of destination and source prefix.
/// Each list starts with the best route and is never empty.
#[derive(Default)]
struct RankedRoutes<'a> {
    routes_without_source_prefix: BTreeMap<IpNet, Vec<&'a KernelRoute>>,
    source_specific: BTreeMap<IpNet, BTreeMap<Ipv6Net, Vec<&'a KernelRoute>>>,
}

impl<'a> RankedRoutes<'a> {
    /// Inserts the route in order of its metric. On a tie the first wins, because the kernel dumps routes in
    /// lookup order.
    fn add(&mut self, route: &'a KernelRoute) {
        let prefix = route.prefix.trunc();
        let routes: &mut Vec<&'a KernelRoute> = match route.source_prefix {
            None => self.routes_without_source_prefix.entry(prefix).or_default(),
            Some(source) => {
                self.source_specific.entry(prefix).or_default().entry(source.trunc()).or_default()
            }
        };
        let rank: usize = routes.partition_point(|other| other.metric <= route.metric);
        routes.insert(rank, route);
    }

    /// Returns each list of competing routes with its destination prefix.
    fn lists(&self) -> impl Iterator<Item = (IpNet, &[&'a KernelRoute])> {
        self.source_specific
            .iter()
            .flat_map(|(prefix, sources)| sources.values().map(move |routes| (prefix, routes)))
            .chain(&self.routes_without_source_prefix)
            .map(|(prefix, routes)| (*prefix, routes.as_slice()))
    }

    fn into_forwarding_table(
        self,
        kernel: &KernelTables,
        port_by_ifindex: &BTreeMap<u32, PortId>,
        notes: &mut Vec<String>,
    ) -> BTreeMap<IpNet, Route> {
        let mut convert = |route| match convert_route(kernel, route, port_by_ifindex) {
            Ok(converted) => {
                notes.extend(unconfigured_egress_interface_note(kernel, route, &converted));
                converted
            }
            Err(reason) => {
                notes.push(unusable_route_note(route, reason));
                Route::Unsupported
            }
        };
        let mut table: BTreeMap<_, _> = self
            .routes_without_source_prefix
            .into_iter()
            .map(|(prefix, r)| (prefix, convert(r[0])))
            .collect();
        for (prefix, sources) in self.source_specific {
            let mut routes: Vec<_> =
                sources.into_iter().map(|(source, ranked)| (source, convert(ranked[0]))).collect();
            routes.extend(table.remove(&prefix).map(|route| (Ipv6Net::default(), route)));
            routes.sort_by_key(|(source, _)| std::cmp::Reverse(source.prefix_len()));
            table.insert(prefix, Route::BySource(routes));
        }
        table
    }
}

/// Returns the details of competing routes, which are given best first. Returns `None` if there is neither a
/// preferred source address nor a backup next hop.
///
/// Only next hops on a configured port that has carrier are backups. An unusable route that lost gets no
/// note, because it drops no packets.
fn route_details(
    kernel: &KernelTables,
    routes: &[&KernelRoute],
    port_by_ifindex: &BTreeMap<u32, PortId>,
) -> Option<RouteDetails> {
    let (best, others): (&&KernelRoute, &[&KernelRoute]) = routes.split_first()?;
    let mut backups: Vec<BackupHop> = Vec::new();
    for route in others.iter().filter(|route| route.kind == RouteKind::Unicast) {
        let preferred_source: Option<Addr> = route.preferred_source.map(Addr::from);
        let hops: Cow<'_, [KernelNextHop]> = resolve_next_hops(kernel, route).unwrap_or_default();
        backups.extend(
            hops.iter()
                .filter(|hop| !hop.dead)
                .filter(|hop| kernel.links_by_ifindex.get(&hop.ifindex).is_some_and(|link| link.oper_up))
                .map(|hop| convert_next_hop(hop, route.mtu, port_by_ifindex))
                .filter(|hop| hop.port.is_some())
                .map(|hop| BackupHop { hop, preferred_source }),
        );
    }
    (best.preferred_source.is_some() || !backups.is_empty()).then(|| RouteDetails {
        source_prefix: best.source_prefix.map(|source| source.trunc()),
        preferred_source: best.preferred_source.map(Addr::from),
        backups,
    })
}

fn unusable_route_note(route: &KernelRoute, reason: &str) -> String {
    let from = route.source_prefix.map_or(String::new(), |source| format!(" from {source}"));
    let table =
        if route.table == RT_TABLE_MAIN { String::new() } else { format!(" in table {}", route.table) };
    format!(
        "the dataplane cannot use route {}{from}{table} ({reason}); matching packets are dropped",
        route.prefix
    )
}

/// Returns a note if no next hop of the route is on a configured port, so that its packets are dropped.
/// Returns `None` for connected routes, such as a management subnet, and for routes that give only the id of
/// a nexthop object.
fn unconfigured_egress_interface_note(
    kernel: &KernelTables,
    route: &KernelRoute,
    converted: &Route,
) -> Option<String> {
    let Route::Via(hops) = converted else { return None };
    if route.is_connected_route || hops.iter().any(|hop| hop.port.is_some()) {
        return None;
    }
    let link = kernel.links_by_ifindex.get(&route.next_hops.first()?.ifindex)?;
    Some(format!(
        "route {} uses interface {}, which is not a configured [[port]]; matching packets are dropped",
        route.prefix, link.name
    ))
}

/// Converts a route, or returns the reason that the dataplane cannot use it.
fn convert_route(
    kernel: &KernelTables,
    route: &KernelRoute,
    port_by_ifindex: &BTreeMap<u32, PortId>,
) -> Result<Route, &'static str> {
    match route.kind {
        RouteKind::Blackhole => Ok(Route::Blackhole),
        RouteKind::Unreachable => Ok(Route::Unreachable),
        RouteKind::Prohibit => Ok(Route::Prohibit),
        RouteKind::Throw => Ok(Route::Throw),
        RouteKind::Local => {
            Err("it is a local or broadcast route, and Tidegate supports those only for a single address in \
                `table local`")
        }
        RouteKind::Unsupported(reason) => Err(reason),
        RouteKind::Unicast => {
            let hops: Cow<'_, [KernelNextHop]> =
                resolve_next_hops(kernel, route).ok_or("the nexthop object is unknown")?;
            let live_hops: Vec<_> = hops.iter().filter(|hop| !hop.dead).collect();
            match live_hops.iter().all(|hop| hop.encapsulated) {
                true if live_hops.is_empty() => Err("the route has no next hop"),
                true => Err("encapsulation is not supported"),
                false => Ok(Route::Via(
                    live_hops
                        .into_iter()
                        .map(|live_hop| convert_next_hop(live_hop, route.mtu, port_by_ifindex))
                        .collect(),
                )),
            }
        }
    }
}

/// Returns the route's own next hops or those of its nexthop object, or `None` if that object is unknown.
fn resolve_next_hops<'a>(kernel: &KernelTables, route: &'a KernelRoute) -> Option<Cow<'a, [KernelNextHop]>> {
    match route.nexthop_id.filter(|_| route.next_hops.is_empty()) {
        Some(id) => resolve_nexthop_object(kernel, id).map(Cow::Owned),
        None => Some(Cow::Borrowed(route.next_hops.as_slice())),
    }
}

/// Returns the next hops of a nexthop object. Groups cannot be nested.
fn resolve_nexthop_object(kernel: &KernelTables, id: u32) -> Option<Vec<KernelNextHop>> {
    let single_hop = |id: &u32| match kernel.nexthop_objects.get(id)? {
        NextHopObject::Single(hop) => Some(hop.clone()),
        _ => None,
    };
    match kernel.nexthop_objects.get(&id)? {
        NextHopObject::Group(members) => members
            .iter()
            .map(|(id, weight)| Some(KernelNextHop { weight: *weight, ..single_hop(id)? }))
            .collect(),
        _ => Some(vec![single_hop(&id)?]),
    }
}

fn convert_next_hop(
    hop: &KernelNextHop,
    mtu: Option<u32>,
    port_by_ifindex: &BTreeMap<u32, PortId>,
) -> NextHop {
    NextHop {
        port: port_by_ifindex.get(&hop.ifindex).copied().filter(|_| !hop.encapsulated),
        gateway: hop.gateway.map(Addr::from),
        weight: hop.weight.max(1),
        mtu,
    }
}

/// Converts the rules that can match packets received on a port. `tables` lists the kernel ids of the main
/// table and of the other non-empty tables, in [`TableId`] order.
fn convert_rules(
    kernel: &KernelTables,
    port_by_ifindex: &BTreeMap<u32, PortId>,
    tables: &[u32],
    notes: &mut Vec<String>,
) -> Vec<RoutingRule> {
    let mut rules = vrf_drop_rules(kernel, port_by_ifindex, notes);
    let mut unknown_selectors: Vec<(&str, bool)> = Vec::new();
    for rule in &kernel.rules {
        let Some(action) = convert_rule_action(rule, tables) else { continue };
        let port_by_name = |name: &String| {
            let link = kernel.links_by_ifindex.values().find(|link| link.name == *name)?;
            port_by_ifindex.get(&link.ifindex).copied()
        };
        let input = rule.input_interface.as_ref().map(port_by_name);
        let any_prefix = default_prefix_of_same_family(rule.from);
        if rule.never_matches || input == Some(None) {
            rules.extend(rule.inverted.then(|| RoutingRule::match_all(any_prefix, action)));
            continue;
        }
        if rule.action == RuleAction::Unsupported {
            notes.push(format!(
                "routing rule {} (see `ip rule`) has an action that the dataplane does not support; \
                 matching packets are dropped",
                rule.priority
            ));
        }
        let unsupported_selector_id = (!rule.unsupported_selectors.is_empty()).then(|| {
            notes.push(format!(
                "routing rule {} (see `ip rule`) matches on {}, which the dataplane cannot evaluate; \
                 packets whose route depends on this rule are dropped",
                rule.priority, rule.unsupported_selectors
            ));
            let selector = (rule.unsupported_selectors.as_str(), rule.inverted);
            let existing_index = unknown_selectors.iter().position(|other| *other == selector);
            let selector_index = existing_index.unwrap_or_else(|| {
                unknown_selectors.push(selector);
                unknown_selectors.len() - 1
            });
            u8::try_from(selector_index).unwrap_or(u8::MAX)
        });
        let (from, to, ingress_port) = (rule.from, rule.to, input.flatten());
        rules.push(RoutingRule {
            from,
            to,
            ingress_port,
            inverted: rule.inverted,
            unsupported_selector_id,
            action,
        });
    }
    rules
}

fn default_prefix_of_same_family(prefix: IpNet) -> IpNet {
    match prefix {
        IpNet::V4(_) => Ipv4Net::default().into(),
        IpNet::V6(_) => Ipv6Net::default().into(),
    }
}

/// Converts a rule's action, or returns `None` if the rule has no effect: it is a `nop`, or its table is not
/// in `tables`.
fn convert_rule_action(rule: &KernelRule, tables: &[u32]) -> Option<RoutingAction> {
    match rule.action {
        RuleAction::Nop => None,
        RuleAction::Blackhole => Some(RoutingAction::Reject(Route::Blackhole)),
        RuleAction::Unreachable => Some(RoutingAction::NoRoute),
        RuleAction::Prohibit => Some(RoutingAction::Reject(Route::Prohibit)),
        RuleAction::Unsupported => Some(RoutingAction::Reject(Route::Unsupported)),
        RuleAction::Lookup(table_id) => {
            let table = tables.iter().position(|other| *other == table_id)?;
            Some(RoutingAction::Lookup {
                table: TableId(u16::try_from(table).ok()?),
                suppress_prefix_len: rule.suppress_prefix_len,
            })
        }
    }
}

/// Returns rules that drop packets received on a port in a VRF, because the dataplane does not support VRF
/// tables.
fn vrf_drop_rules(
    kernel: &KernelTables,
    port_by_ifindex: &BTreeMap<u32, PortId>,
    notes: &mut Vec<String>,
) -> Vec<RoutingRule> {
    if !kernel.rules.iter().any(|rule| rule.is_l3mdev) {
        return Vec::new();
    }
    let port_links =
        port_by_ifindex.iter().filter_map(|(index, port)| Some((kernel.links_by_ifindex.get(index)?, port)));
    let mut rules = Vec::new();
    for (link, port) in port_links.filter(|(link, _)| link.in_vrf) {
        notes.push(format!(
            "interface {} belongs to a VRF, which the dataplane does not support; packets received on this \
             interface are dropped",
            link.name
        ));
        rules.extend([Ipv4Net::default().into(), Ipv6Net::default().into()].map(|any_prefix| RoutingRule {
            ingress_port: Some(*port),
            ..RoutingRule::match_all(any_prefix, RoutingAction::Reject(Route::Unsupported))
        }));
    }
    rules
}

#[cfg(test)]
#[path = "routes_tests.rs"]
mod tests;
