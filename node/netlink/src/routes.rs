//! Converts the kernel's routes and rules to the engines' forwarding tables. These functions are pure.
//!
//! A packet must never take a path that the kernel would not choose. Omitting an unsupported route would let
//! a less specific route carry its packets, so such a route drops them instead and is reported in a note.

use super::kernel::{KernelRule, KernelTables, RuleAction};
use super::kernel_route::{
    KernelNextHop, KernelRoute, NextHopObject, RT_TABLE_LOCAL, RT_TABLE_MAIN, RouteKind, RouteOrigin,
    UNREACHABLE_TABLE,
};
use super::requests::LOCAL_INPUT_INTERFACE;
use super::route_store::{MAX_UNUSABLE_ROUTES_LISTED, RouteList, StoredTable};
use super::rule_conversion::convert_rules;
use ipnet::{IpNet, Ipv6Net};
use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use tidegate_dataplane::addr::Addr;
use tidegate_dataplane::route::{
    BackupHop, NextHop, PortId, Route, RouteDetails, RouteEntry, RouteTable, RoutingAction, RoutingRule,
};

/// The table for tunnel prefixes, and those of the uplinks.
const OWN_TABLES: std::ops::Range<u32> = UNREACHABLE_TABLE..7500;

/// The routing tables and rules, converted for the dataplane.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RoutingTables {
    pub main_table: RouteTable,
    /// The other tables that rules refer to, starting at `TableId` 1.
    pub other_tables: Vec<RouteTable>,
    /// The kernel's ID of each of `other_tables`.
    pub other_table_ids: Vec<u32>,
    /// The kernel's ID of each table that a rule selects for transit traffic, even an empty one, and whether the rule is
    /// for IPv6.
    pub selected_tables: BTreeSet<(u32, bool)>,
    /// The rules that select a table for each packet.
    pub rules: Vec<RoutingRule>,
    /// Messages about routes and rules that the dataplane cannot use.
    pub unusable_route_and_rule_notes: Vec<String>,
}

impl RoutingTables {
    /// Returns the next hops of the main table's routes for exactly this prefix, at any metric. A best route that
    /// rejects packets hides the routes behind it.
    pub fn offered_next_hops(&self, prefix: IpNet) -> Vec<NextHop> {
        let best_routes: Vec<(Ipv6Net, &Route)> = match self.main_table.get(&prefix) {
            Some(Route::BySource(routes)) => routes.iter().map(|(source, route)| (*source, route)).collect(),
            Some(route) => vec![(Ipv6Net::default(), route)],
            None => Vec::new(),
        };
        let details: &[RouteDetails] = self.main_table.details(&prefix);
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

    /// Returns the other tables that a rule selects for transit traffic, each with its kernel ID. Omits Tidegate's own.
    pub fn transit_tables(&self) -> impl Iterator<Item = (u32, &RouteTable)> {
        let is_selected = |id: u16| {
            self.rules
                .iter()
                .any(|rule| matches!(rule.action, RoutingAction::Lookup { table, .. } if table.0 == id))
        };
        let tables = self.other_table_ids.iter().copied().zip(&self.other_tables).zip(1..);
        tables
            .filter(move |((kernel_id, _), id)| is_selected(*id) && !OWN_TABLES.contains(kernel_id))
            .map(|(it, _)| it)
    }

    /// Returns the number of routes in all tables.
    pub fn route_count(&self) -> usize {
        self.main_table.len() + self.other_tables.iter().map(RouteTable::len).sum::<usize>()
    }
}

/// The notes about unusable routes.
#[derive(Default)]
struct RouteNotes {
    listed: Vec<String>,
    total: usize,
}

/// The cost depends on the number of distinct lists of routes, and not on the number of prefixes.
pub(super) fn convert_routes(
    kernel: &KernelTables,
    port_by_ifindex: &BTreeMap<u32, PortId>,
) -> RoutingTables {
    let (mut converted, mut notes) = (RoutingTables::default(), RouteNotes::default());
    let mut table_ids: Vec<u32> = vec![RT_TABLE_MAIN];
    for (id, stored) in &kernel.routes.tables {
        if *id == RT_TABLE_MAIN {
            converted.main_table = convert_table(kernel, stored, port_by_ifindex, &mut notes);
        } else if *id != UNREACHABLE_TABLE
            && kernel.rules.iter().any(|rule| rule.action == RuleAction::Lookup(*id))
        {
            let table: RouteTable = convert_table(kernel, stored, port_by_ifindex, &mut notes);
            if !table.is_empty() {
                table_ids.push(*id);
                converted.other_tables.push(table);
            }
        }
    }
    if let omitted_count @ 1.. = notes.total - notes.listed.len() {
        notes.listed.push(format!(
            "Tidegate cannot use {omitted_count} more of the kernel's routes (not listed here). Packets that match \
             those routes are dropped"
        ));
    }
    converted.rules = convert_rules(kernel, port_by_ifindex, &table_ids, &mut notes.listed);
    let is_for_transit = |rule: &&KernelRule| {
        rule.inverted || !rule.never_matches && rule.input_interface.as_deref() != Some(LOCAL_INPUT_INTERFACE)
    };
    let selected_tables = kernel.rules.iter().filter(is_for_transit).filter_map(|rule| match rule.action {
        RuleAction::Lookup(table) => Some((table, rule.from.addr().is_ipv6())),
        _ => None,
    });
    RoutingTables {
        selected_tables: selected_tables.collect(),
        unusable_route_and_rule_notes: notes.listed,
        other_table_ids: table_ids.split_off(1),
        ..converted
    }
}

fn convert_table(
    kernel: &KernelTables,
    stored: &StoredTable,
    port_by_ifindex: &BTreeMap<u32, PortId>,
    notes: &mut RouteNotes,
) -> RouteTable {
    let mut len: usize = 0;
    let convert = |list: &RouteList| {
        let entry: RouteEntry = convert_list(kernel, list, port_by_ifindex, notes);
        len += if entry == RouteEntry::SKIPPED { 0 } else { list.prefix_count };
        (list.prefix_count > 0).then_some(entry)
    };
    let entries: Vec<Option<RouteEntry>> = stored.lists.iter().map(convert).collect();
    RouteTable::new(stored.prefixes.clone(), entries, len)
}

/// Returns true if the route belongs in the forwarding tables.
///
/// Local host addresses are tracked separately, and loopback addresses are never forwarded. As in the kernel,
/// a route that has expired or whose next hops are all dead is skipped
/// in favour of the next best metric or a shorter prefix.
fn is_forwarding_route(kernel: &KernelTables, route: &KernelRoute) -> bool {
    let is_host_route = route.prefix.prefix_len() == route.prefix.max_prefix_len();
    match route.kind {
        _ if route.is_expired => false,
        RouteKind::Local => {
            !(route.prefix.addr().is_loopback() || route.table == RT_TABLE_LOCAL && is_host_route)
        }
        RouteKind::Unicast => resolve_next_hops(kernel, route)
            .is_none_or(|hops| hops.is_empty() || hops.iter().any(|hop| is_live(kernel, route, hop))),
        _ => true,
    }
}

fn is_live(kernel: &KernelTables, route: &KernelRoute, hop: &KernelNextHop) -> bool {
    !hop.dead && !kernel.dead_links.contains(&(hop.ifindex, route.prefix.addr().is_ipv4()))
}

fn convert_list(
    kernel: &KernelTables,
    list: &RouteList,
    port_by_ifindex: &BTreeMap<u32, PortId>,
    notes: &mut RouteNotes,
) -> RouteEntry {
    let source_of = |route: &KernelRoute| route.source_prefix.unwrap_or_default().trunc();
    let mut routes: Vec<&KernelRoute> =
        list.routes.iter().filter(|route| is_forwarding_route(kernel, route)).collect();
    routes.sort_by_key(|route| {
        (Reverse(source_of(route).prefix_len()), source_of(route), route.metric, Reverse(route.preference))
    });
    let (mut by_source, mut details): (Vec<(Ipv6Net, Route)>, Vec<RouteDetails>) = (Vec::new(), Vec::new());
    for ranked in routes.chunk_by(|a, b| source_of(a) == source_of(b)) {
        let converted: Result<Route, &str> = convert_route(kernel, ranked[0], port_by_ifindex);
        let note = |prefix: &IpNet| match &converted {
            Ok(route) => unconfigured_egress_interface_note(kernel, prefix, ranked[0], route),
            Err(reason) => Some(unusable_route_note(prefix, ranked[0], reason)),
        };
        if note(&ranked[0].prefix).is_some() {
            notes.total += list.prefix_count;
            notes.listed.extend(
                list.examples.iter().filter_map(note).take(MAX_UNUSABLE_ROUTES_LISTED - notes.listed.len()),
            );
        }
        by_source.push((source_of(ranked[0]), converted.unwrap_or(Route::Unsupported)));
        details.extend(route_details(kernel, ranked, port_by_ifindex));
    }
    let is_ordinary: bool = matches!(by_source[..], [(source, _)] if source.prefix_len() == 0);
    RouteEntry {
        route: if is_ordinary { by_source.remove(0).1 } else { Route::BySource(by_source) },
        details,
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
                .filter(|hop| is_live(kernel, route, hop))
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

fn describe_route(prefix: &IpNet, route: &KernelRoute) -> String {
    let from = route.source_prefix.map_or(String::new(), |source| format!(" from {source}"));
    let table =
        if route.table == RT_TABLE_MAIN { String::new() } else { format!(" in table {}", route.table) };
    format!("{prefix}{from}{table}")
}

fn unusable_route_note(prefix: &IpNet, route: &KernelRoute, reason: &str) -> String {
    format!(
        "the dataplane cannot use route {} ({reason}); matching packets are dropped",
        describe_route(prefix, route)
    )
}

/// Returns a note if no next hop of the route is on a configured port, so that its packets are dropped.
/// Returns `None` for connected routes, such as a management subnet, and for routes that give only the id of
/// a nexthop object.
fn unconfigured_egress_interface_note(
    kernel: &KernelTables,
    prefix: &IpNet,
    route: &KernelRoute,
    converted: &Route,
) -> Option<String> {
    let Route::Via(hops) = converted else { return None };
    if route.origin == RouteOrigin::Connected || hops.iter().any(|hop| hop.port.is_some()) {
        return None;
    }
    let link = kernel.links_by_ifindex.get(&route.next_hops.first()?.ifindex)?;
    Some(format!(
        "route {} uses interface {}, which is not a configured [[port]]; matching packets are dropped",
        describe_route(prefix, route),
        link.name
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
            let live_hops: Vec<_> = hops.iter().filter(|hop| is_live(kernel, route, hop)).collect();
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
    let single_hop = |id: &u32| match kernel.routes.nexthop_objects.get(id)? {
        NextHopObject::Single(hop) => Some(hop.clone()),
        _ => None,
    };
    match kernel.routes.nexthop_objects.get(&id)? {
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

#[cfg(test)]
#[path = "routes_tests.rs"]
mod tests;
