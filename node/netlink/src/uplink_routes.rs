//! Maintains the kernel's default routes for `[[uplink]]` (`docs/internals/health.md#uplinks`).

use crate::error::MirrorError;
use crate::kernel::{KernelTables, RuleAction};
use crate::kernel_route::{KernelNextHop, RT_TABLE_MAIN, RouteOrigin, UPLINK_PROTOCOL};
use crate::requests::{LOCAL_INPUT_INTERFACE, connect, route_address, to_io_error};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::route::{
    RouteAttribute, RouteMessage, RouteNextHop, RouteNextHopFlags, RouteProtocol, RouteType,
};
use rtnetlink::packet_route::rule::{RuleAction as Action, RuleAttribute, RuleMessage};
use rustix::io::Errno;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::ops::Range;

/// The metric of the route for new flows. It is lower than the defaults of DHCP clients and of IPv6.
const SELECTED_METRIC: u32 = 74;
/// The first metric of the uplinks' individual routes.
const WORKING_METRIC: u32 = 7400;
const FAILED_METRIC: u32 = 7500;
const RECOVERING_METRIC: u32 = 7600;
/// The first of the tables that keep the node's own packets on the uplink of their source address.
const FIRST_SOURCE_TABLE: u32 = 7410;
/// The priority of the rules that give the main table's specific routes precedence over those tables.
const SPECIFIC_ROUTES_PRIORITY: u32 = 32_740;
const SOURCE_TABLE_PRIORITY: u32 = 32_741;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct UplinkHop {
    pub ifindex: u32,
    pub gateway: IpAddr,
}

/// How one uplink should be routed.
#[derive(Clone, Copy, Debug)]
pub struct UplinkRouteSpec {
    pub hop: UplinkHop,
    /// The uplink's position among those of its address family.
    pub index: u32,
    pub weight: u8,
    pub is_selected: bool,
    /// The operator's table in which the uplink should have a route too.
    pub table: Option<u32>,
    pub has_failed: bool,
    /// True during the hold time after a failure.
    pub is_recovering: bool,
    /// The node's own address on the uplink.
    pub source: Option<IpAddr>,
    /// True if the gateway is outside the interface's subnets.
    pub needs_onlink: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct RouteKey {
    is_v6: bool,
    table: u32,
    metric: u32,
}

/// The default routes and the rules that the daemon owns.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct UplinkRoutes {
    /// The next hops of each route, with their weights.
    routes: BTreeMap<RouteKey, Vec<(UplinkHop, u16)>>,
    /// The table and the source address of each rule.
    rules: BTreeSet<(u32, IpAddr)>,
    /// The default routes of other programs, which must be neither replaced nor extended. Each has its gateways.
    foreign_routes: BTreeMap<RouteKey, Vec<IpAddr>>,
}

impl UplinkRoutes {
    pub(super) fn from_kernel(kernel: &KernelTables) -> UplinkRoutes {
        let mut found = UplinkRoutes::default();
        let weighted_hop = |hop: &KernelNextHop| {
            // A next hop can stay dead after its interface has lost an address, until it is installed again.
            let is_stuck = hop.dead && kernel.links_by_ifindex.get(&hop.ifindex)?.oper_up;
            (!is_stuck).then_some((UplinkHop { ifindex: hop.ifindex, gateway: hop.gateway? }, hop.weight))
        };
        for table in kernel.routes.tables.values() {
            let defaults = [IpNet::from(Ipv4Net::default()), Ipv6Net::default().into()];
            let lists = defaults.iter().filter_map(|prefix| table.prefixes.get(prefix));
            for route in lists.flat_map(|position| &table.lists[position as usize].routes) {
                let key = RouteKey {
                    is_v6: route.prefix.addr().is_ipv6(),
                    table: route.table,
                    metric: route.metric,
                };
                if route.origin == RouteOrigin::Uplink {
                    found.routes.insert(key, route.next_hops.iter().filter_map(weighted_hop).collect());
                } else if route.source_prefix.is_none() {
                    let gateways = route.next_hops.iter().filter_map(|hop| hop.gateway);
                    found.foreign_routes.entry(key).or_default().extend(gateways);
                }
            }
        }
        for rule in &kernel.rules {
            if let RuleAction::Lookup(table) = rule.action
                && rule.priority == rule_priority(table)
                && rule.input_interface.as_deref() == Some(LOCAL_INPUT_INTERFACE)
            {
                found.rules.insert((table, rule.from.addr()));
            }
        }
        found
    }

    pub fn has_family(&self, is_v6: bool) -> bool {
        self.routes.keys().any(|key| key.is_v6 == is_v6)
    }

    /// Returns true if the next hop has the route of a failed or recovering uplink. This preserves the state across a
    /// restart.
    pub fn is_demoted(&self, hop: UplinkHop) -> bool {
        self.has_metric_in(hop, FAILED_METRIC..u32::MAX)
    }

    pub(super) fn has_failed(&self, hop: UplinkHop) -> bool {
        self.has_metric_in(hop, FAILED_METRIC..RECOVERING_METRIC)
    }

    fn has_metric_in(&self, hop: UplinkHop, metrics: Range<u32>) -> bool {
        self.routes.iter().any(|(key, hops)| metrics.contains(&key.metric) && *hops == [(hop, 1)])
    }

    /// Returns the next hop of each uplink that has a route.
    pub(super) fn hops(&self) -> BTreeSet<UplinkHop> {
        self.routes.values().flatten().map(|(hop, _)| *hop).collect()
    }

    /// Returns the metric of another program's default route that takes precedence over the uplinks.
    pub fn overriding_metric(&self, is_v6: bool) -> Option<u32> {
        let key = |metric| RouteKey { is_v6, table: RT_TABLE_MAIN, metric };
        self.foreign_routes.range(key(0)..=key(SELECTED_METRIC)).next().map(|(key, _)| key.metric)
    }

    /// Returns the metric of another program's default route that keeps the traffic of `table` from falling back: it
    /// takes precedence over the uplink's route, or leads to the same `gateway`.
    pub fn overriding_metric_in(&self, table: u32, gateway: IpAddr) -> Option<u32> {
        let key = |metric| RouteKey { is_v6: gateway.is_ipv6(), table, metric };
        self.foreign_routes
            .range(key(0)..=key(u32::MAX))
            .find(|(key, gateways)| key.metric <= SELECTED_METRIC || gateways.contains(&gateway))
            .map(|(key, _)| key.metric)
    }

    /// Returns the routes and rules that the kernel should have instead of these.
    fn plan(&self, uplinks: &[UplinkRouteSpec]) -> UplinkRoutes {
        let mut planned =
            UplinkRoutes { foreign_routes: self.foreign_routes.clone(), ..UplinkRoutes::default() };
        for is_v6 in [false, true] {
            let family: Vec<_> = uplinks.iter().filter(|it| it.hop.gateway.is_ipv6() == is_v6).collect();
            let key = |table, metric| RouteKey { is_v6, table, metric };
            let selected = family.iter().filter(|it| it.is_selected).map(|it| (it.hop, it.weight.into()));
            planned.add_route(key(RT_TABLE_MAIN, SELECTED_METRIC), selected.collect());
            for uplink in &family {
                let metric = uplink.index
                    + match (uplink.has_failed, uplink.is_recovering) {
                        (true, _) => FAILED_METRIC,
                        (_, true) => RECOVERING_METRIC,
                        _ => WORKING_METRIC,
                    };
                planned.add_route(key(RT_TABLE_MAIN, metric), vec![(uplink.hop, 1)]);
                if let Some(table) = uplink.table {
                    planned.add_route(key(table, SELECTED_METRIC), vec![(uplink.hop, 1)]);
                }
                let has_own_source =
                    family.len() > 1 && family.iter().filter(|it| it.source == uplink.source).count() == 1;
                if let Some(source) = uplink.source.filter(|_| has_own_source) {
                    let table = FIRST_SOURCE_TABLE + uplink.index;
                    planned.add_route(key(table, SELECTED_METRIC), vec![(uplink.hop, 1)]);
                    planned.rules.extend([(RT_TABLE_MAIN, source), (table, source)]);
                }
            }
        }
        planned
    }

    /// Adds a route at the first free metric.
    fn add_route(&mut self, mut key: RouteKey, mut hops: Vec<(UplinkHop, u16)>) {
        match &mut hops[..] {
            [] => return,
            // The kernel reports no weight for a single next hop.
            [(_, weight)] => *weight = 1,
            _ => {}
        }
        while self.foreign_routes.contains_key(&key) || self.routes.contains_key(&key) {
            key.metric += 1;
        }
        self.routes.insert(key, hops);
    }

    /// Changes the kernel's routes from these to those for `uplinks`, and adds before it deletes. Returns the
    /// errors, each with its next hop if it concerns only one.
    pub async fn update_to(&self, uplinks: &[UplinkRouteSpec]) -> Vec<(Option<UplinkHop>, io::Error)> {
        let planned = self.plan(uplinks);
        if planned == *self {
            return Vec::new();
        }
        let (handle, _connection) = match connect() {
            Ok(it) => it,
            Err(error) => return vec![(None, error)],
        };
        let mut results = Vec::new();
        for (key, hops) in planned.routes.iter().filter(|(key, hops)| self.routes.get(key) != Some(hops)) {
            let mut message = route_message(*key);
            let next_hops = hops.iter().map(|(hop, weight)| next_hop(*hop, *weight, uplinks));
            message.attributes.push(RouteAttribute::MultiPath(next_hops.collect()));
            let request = handle.route().add(message);
            let request = if self.routes.contains_key(key) { request.replace() } else { request };
            results.push(((hops.len() == 1).then_some(hops[0].0), request.execute().await));
        }
        for rule in planned.rules.difference(&self.rules) {
            let mut request = handle.rule().add();
            *request.message_mut() = rule_message(*rule);
            results.push((None, request.execute().await));
        }
        for rule in self.rules.iter().rev().filter(|rule| !planned.rules.contains(rule)) {
            results.push((None, handle.rule().del(rule_message(*rule)).execute().await));
        }
        for key in self.routes.keys().filter(|key| !planned.routes.contains_key(key)) {
            results.push((None, handle.route().del(route_message(*key)).execute().await));
        }
        // The mirror may not show an earlier change yet.
        let is_already_done = |error: &io::Error| {
            matches!(Errno::from_io_error(error), Some(Errno::EXIST | Errno::SRCH | Errno::NOENT))
        };
        let errors = results
            .into_iter()
            .filter_map(|(hop, it)| Some((hop, to_io_error(MirrorError::Read(it.err()?)))));
        errors.filter(|(_, error)| !is_already_done(error)).collect()
    }
}

fn address_family(is_v6: bool) -> AddressFamily {
    if is_v6 { AddressFamily::Inet6 } else { AddressFamily::Inet }
}

fn route_message(key: RouteKey) -> RouteMessage {
    let mut message = RouteMessage::default();
    message.header.address_family = address_family(key.is_v6);
    message.header.kind = RouteType::Unicast;
    message.header.protocol = RouteProtocol::Other(UPLINK_PROTOCOL);
    message.attributes = vec![RouteAttribute::Table(key.table), RouteAttribute::Priority(key.metric)];
    message
}

fn next_hop(hop: UplinkHop, weight: u16, uplinks: &[UplinkRouteSpec]) -> RouteNextHop {
    let mut next_hop = RouteNextHop::default();
    next_hop.interface_index = hop.ifindex;
    next_hop.hops = (weight - 1) as u8;
    next_hop.flags.set(RouteNextHopFlags::Onlink, uplinks.iter().any(|it| it.hop == hop && it.needs_onlink));
    next_hop.attributes.push(RouteAttribute::Gateway(route_address(hop.gateway)));
    next_hop
}

fn rule_priority(table: u32) -> u32 {
    if table == RT_TABLE_MAIN { SPECIFIC_ROUTES_PRIORITY } else { SOURCE_TABLE_PRIORITY }
}

fn rule_message((table, source): (u32, IpAddr)) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = address_family(source.is_ipv6());
    message.header.src_len = IpNet::from(source).prefix_len();
    message.header.action = Action::ToTable;
    message.attributes = vec![
        RuleAttribute::Priority(rule_priority(table)),
        RuleAttribute::Source(source),
        RuleAttribute::Iifname(LOCAL_INPUT_INTERFACE.to_owned()),
        RuleAttribute::Table(table),
        RuleAttribute::Protocol(RouteProtocol::Other(UPLINK_PROTOCOL)),
    ];
    message.attributes.extend((table == RT_TABLE_MAIN).then_some(RuleAttribute::SuppressPrefixLen(0)));
    message
}
