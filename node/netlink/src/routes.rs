//! Converts the kernel's routes and rules to the engines' forwarding tables. These functions are pure.
//!
//! A packet must never take a path that the kernel would not choose. Omitting an unsupported route would let
//! a less specific route carry its packets, so such a route drops them instead and is reported in a note.

use super::kernel::{Hop, Kernel, KernelRoute, KernelRule, NextHopObject, RouteKind, RuleAction};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::borrow::Cow;
use std::collections::BTreeMap;
use tidegate_dataplane::addr::Addr;
use tidegate_dataplane::route::{NextHop, PortId, Route, RoutingRule, TableId, Then};

/// The id of the main table (RT_TABLE_MAIN).
pub(super) const MAIN: u32 = 254;
/// The id of the table of local addresses (RT_TABLE_LOCAL).
pub(super) const LOCAL: u32 = 255;
/// Number of the table that makes tunnel prefixes unreachable for local packets. Forwarding ignores it.
pub(super) const UNREACHABLE: u32 = 7400;
/// Maximum number of unusable routes that get their own message in `KernelRoutes::notes`. The rest are only
/// counted.
const NAMED: usize = 8;

/// The routing tables and rules, converted for the dataplane.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct KernelRoutes {
    pub main: BTreeMap<IpNet, Route>,
    /// The other tables that rules refer to, starting at [`TableId`] 1.
    pub others: Vec<BTreeMap<IpNet, Route>>,
    /// The rules that select a table for each packet.
    pub rules: Vec<RoutingRule>,
    /// Messages about routes and rules that the dataplane cannot use.
    pub notes: Vec<String>,
}

impl KernelRoutes {
    /// Returns the number of routes in all tables.
    pub fn count(&self) -> usize {
        self.main.len() + self.others.iter().map(BTreeMap::len).sum::<usize>()
    }
}

pub(super) fn routes(kernel: &Kernel, by_link: &BTreeMap<u32, PortId>) -> KernelRoutes {
    let mut notes = Vec::new();
    let mut tables: BTreeMap<u32, KernelTable<'_>> = BTreeMap::new();
    for route in kernel.routes.iter().filter(|route| route.table != UNREACHABLE && counts(route)) {
        tables.entry(route.table).or_default().add(route);
    }
    let mut tables: BTreeMap<u32, BTreeMap<IpNet, Route>> = tables
        .into_iter()
        .map(|(number, table)| (number, table.forwarding(kernel, by_link, &mut notes)))
        .collect();
    if notes.len() > NAMED {
        let more = notes.len() - NAMED;
        notes.truncate(NAMED);
        notes.push(format!(
            "Tidegate cannot use {more} more of the kernel's routes (not listed here). Packets that match \
             those routes are dropped"
        ));
    }
    let main = tables.remove(&MAIN).unwrap_or_default();
    let numbers: Vec<u32> = std::iter::once(MAIN).chain(tables.keys().copied()).collect();
    let rules = rules(kernel, by_link, &numbers, &mut notes);
    KernelRoutes { main, others: tables.into_values().collect(), rules, notes }
}

/// Returns true if the route belongs in the forwarding tables.
///
/// Local host addresses are tracked separately, and loopback addresses are never forwarded. As in the kernel,
/// a route whose next hops are all dead is skipped in favour of the next best metric or a shorter prefix.
fn counts(route: &KernelRoute) -> bool {
    let single = route.prefix.prefix_len() == route.prefix.max_prefix_len();
    match route.kind {
        RouteKind::Local => !(route.prefix.addr().is_loopback() || route.table == LOCAL && single),
        RouteKind::Unicast => route.hops.is_empty() || route.hops.iter().any(|hop| !hop.dead),
        _ => true,
    }
}

/// The best route of one table for each destination prefix, and for each pair of destination and source
/// prefix.
#[derive(Default)]
struct KernelTable<'a> {
    all: BTreeMap<IpNet, &'a KernelRoute>,
    by_source: BTreeMap<IpNet, BTreeMap<Ipv6Net, &'a KernelRoute>>,
}

impl<'a> KernelTable<'a> {
    /// Keeps the route with the lowest metric. On a tie the first wins, because the kernel dumps routes in
    /// lookup order.
    fn add(&mut self, route: &'a KernelRoute) {
        let prefix = route.prefix.trunc();
        let best = match route.source {
            None => self.all.entry(prefix).or_insert(route),
            Some(source) => self.by_source.entry(prefix).or_default().entry(source.trunc()).or_insert(route),
        };
        if route.metric < best.metric {
            *best = route;
        }
    }

    fn forwarding(
        self,
        kernel: &Kernel,
        by_link: &BTreeMap<u32, PortId>,
        notes: &mut Vec<String>,
    ) -> BTreeMap<IpNet, Route> {
        let mut follow = |route| match forwarding(kernel, route, by_link) {
            Ok(way) => {
                notes.extend(note_no_port(kernel, route, &way));
                way
            }
            Err(why) => {
                notes.push(note(route, why));
                Route::NotFollowed
            }
        };
        let mut table: BTreeMap<_, _> = self.all.into_iter().map(|(prefix, r)| (prefix, follow(r))).collect();
        for (prefix, sources) in self.by_source {
            let mut routes: Vec<_> =
                sources.into_iter().map(|(source, route)| (source, follow(route))).collect();
            routes.extend(table.remove(&prefix).map(|route| (Ipv6Net::default(), route)));
            routes.sort_by_key(|(source, _)| std::cmp::Reverse(source.prefix_len()));
            table.insert(prefix, Route::BySource(routes));
        }
        table
    }
}

fn note(route: &KernelRoute, why: &str) -> String {
    let from = route.source.map_or(String::new(), |source| format!(" from {source}"));
    let table = if route.table == MAIN { String::new() } else { format!(" in table {}", route.table) };
    format!(
        "the dataplane cannot use route {}{from}{table} ({why}); matching packets are dropped",
        route.prefix
    )
}

/// Returns a note if no next hop of the route is on a configured port, so that its packets are dropped.
/// Returns `None` for connected routes, such as a management subnet, and for routes that give only the id of
/// a nexthop object.
fn note_no_port(kernel: &Kernel, route: &KernelRoute, way: &Route) -> Option<String> {
    let Route::Via(hops) = way else { return None };
    if route.connected || hops.iter().any(|hop| hop.port.is_some()) {
        return None;
    }
    let link = kernel.links.get(&route.hops.first()?.link)?;
    Some(format!(
        "route {} uses interface {}, which is not a configured [[port]]; matching packets are dropped",
        route.prefix, link.name
    ))
}

/// Converts a route, or returns the reason that the dataplane cannot use it.
fn forwarding(
    kernel: &Kernel,
    route: &KernelRoute,
    by_link: &BTreeMap<u32, PortId>,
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
        RouteKind::NotFollowed(why) => Err(why),
        RouteKind::Unicast => {
            let hops = match route.next_hop.filter(|_| route.hops.is_empty()) {
                Some(id) => Cow::Owned(ways_of(kernel, id).ok_or("the nexthop object is unknown")?),
                None => Cow::Borrowed(route.hops.as_slice()),
            };
            let ways: Vec<_> = hops.iter().filter(|hop| !hop.dead).collect();
            match ways.iter().all(|hop| hop.encapsulated) {
                true if ways.is_empty() => Err("the route has no next hop"),
                true => Err("encapsulation is not supported"),
                false => Ok(Route::Via(ways.into_iter().map(|way| hop(way, route.mtu, by_link)).collect())),
            }
        }
    }
}

/// Returns the next hops of a nexthop object. Groups cannot be nested.
fn ways_of(kernel: &Kernel, id: u32) -> Option<Vec<Hop>> {
    let way = |id: &u32| match kernel.next_hops.get(id)? {
        NextHopObject::Way(hop) => Some(hop.clone()),
        _ => None,
    };
    match kernel.next_hops.get(&id)? {
        NextHopObject::Group(members) => {
            members.iter().map(|(id, weight)| Some(Hop { weight: *weight, ..way(id)? })).collect()
        }
        _ => Some(vec![way(&id)?]),
    }
}

fn hop(hop: &Hop, mtu: Option<u32>, by_link: &BTreeMap<u32, PortId>) -> NextHop {
    NextHop {
        port: by_link.get(&hop.link).copied().filter(|_| !hop.encapsulated),
        gateway: hop.gateway.map(Addr::from),
        weight: hop.weight.max(1),
        mtu,
    }
}

/// Converts the rules that can match packets received on a port. `tables` lists the kernel ids of the main
/// table and of the other non-empty tables, in [`TableId`] order.
fn rules(
    kernel: &Kernel,
    by_link: &BTreeMap<u32, PortId>,
    tables: &[u32],
    notes: &mut Vec<String>,
) -> Vec<RoutingRule> {
    let mut rules = vrf_rules(kernel, by_link, notes);
    let mut unknown: Vec<(&str, bool)> = Vec::new();
    for rule in &kernel.rules {
        let Some(then) = then(rule, tables) else { continue };
        let port = |name: &String| {
            let link = kernel.links.values().find(|link| link.name == *name)?;
            by_link.get(&link.index).copied()
        };
        let input = rule.input.as_ref().map(port);
        let any = any(rule.from);
        if rule.never || input == Some(None) {
            rules.extend(rule.not.then(|| RoutingRule::all(any, then)));
            continue;
        }
        if rule.action == RuleAction::NotFollowed {
            notes.push(format!(
                "routing rule {} (see `ip rule`) has an action that the dataplane does not support; \
                 matching packets are dropped",
                rule.priority
            ));
        }
        let kind = (!rule.unknown.is_empty()).then(|| {
            notes.push(format!(
                "routing rule {} (see `ip rule`) matches on {}, which the dataplane cannot evaluate; \
                 packets whose route depends on this rule are dropped",
                rule.priority, rule.unknown
            ));
            let kind = (rule.unknown.as_str(), rule.not);
            let known = unknown.iter().position(|other| *other == kind);
            let number = known.unwrap_or_else(|| {
                unknown.push(kind);
                unknown.len() - 1
            });
            u8::try_from(number).unwrap_or(u8::MAX)
        });
        let (from, to, input) = (rule.from, rule.to, input.flatten());
        rules.push(RoutingRule { from, to, input, not: rule.not, unknown: kind, then });
    }
    rules
}

fn any(of_family: IpNet) -> IpNet {
    match of_family {
        IpNet::V4(_) => Ipv4Net::default().into(),
        IpNet::V6(_) => Ipv6Net::default().into(),
    }
}

/// Converts a rule's action, or returns `None` if the rule has no effect: it is a `nop`, or its table is not
/// in `tables`.
fn then(rule: &KernelRule, tables: &[u32]) -> Option<Then> {
    match rule.action {
        RuleAction::Nothing => None,
        RuleAction::Blackhole => Some(Then::Refuse(Route::Blackhole)),
        RuleAction::Unreachable => Some(Then::NoRoute),
        RuleAction::Prohibit => Some(Then::Refuse(Route::Prohibit)),
        RuleAction::NotFollowed => Some(Then::Refuse(Route::NotFollowed)),
        RuleAction::Ask(number) => {
            let table = tables.iter().position(|other| *other == number)?;
            Some(Then::Ask { table: TableId(u16::try_from(table).ok()?), longer_than: rule.longer_than })
        }
    }
}

/// Returns rules that drop packets received on a port in a VRF, because the dataplane does not support VRF
/// tables.
fn vrf_rules(kernel: &Kernel, by_link: &BTreeMap<u32, PortId>, notes: &mut Vec<String>) -> Vec<RoutingRule> {
    if !kernel.rules.iter().any(|rule| rule.vrf) {
        return Vec::new();
    }
    let inside = by_link.iter().filter_map(|(index, port)| Some((kernel.links.get(index)?, port)));
    let mut rules = Vec::new();
    for (link, port) in inside.filter(|(link, _)| link.in_vrf) {
        notes.push(format!(
            "interface {} belongs to a VRF, which the dataplane does not support; packets received on this \
             interface are dropped",
            link.name
        ));
        rules.extend([Ipv4Net::default().into(), Ipv6Net::default().into()].map(|any| RoutingRule {
            input: Some(*port),
            ..RoutingRule::all(any, Then::Refuse(Route::NotFollowed))
        }));
    }
    rules
}

#[cfg(test)]
#[path = "routes_tests.rs"]
mod tests;
