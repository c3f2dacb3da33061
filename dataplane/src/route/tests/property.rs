//! Property test that compares lookups in random routing tables and rules with a simple reference
//! implementation.

use super::{port_info, route_via};
use crate::drops::DropReason;
use crate::route::{
    PortId, Route, RouteKey, RouteResolution, RoutingAction, RoutingRule, SnapshotBuilder, TableId,
};
use ipnet::{IpNet, Ipv6Net};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use std::collections::BTreeMap;
use std::net::Ipv6Addr;

const UNKNOWN_SELECTOR_COUNT: u8 = 3;

/// Generates addresses that differ in only three bits, so that they often match the prefixes.
fn arb_address() -> impl Strategy<Value = Ipv6Addr> {
    (0..8u16).prop_map(|bits| Ipv6Addr::new(bits << 13, 0, 0, 0, 0, 0, 0, 1))
}

fn arb_prefix() -> impl Strategy<Value = Ipv6Net> {
    (arb_address(), 0..4u8).prop_map(|(ip, length)| Ipv6Net::new(ip, length).unwrap().trunc())
}

fn arb_route() -> impl Strategy<Value = Route> {
    prop_oneof![
        4 => (0..3u8).prop_map(route_via),
        1 => Just(Route::Prohibit),
        1 => Just(Route::Throw),
    ]
}

/// A reference routing table, keyed by (destination, source) prefix.
type ReferenceTable = BTreeMap<(Ipv6Net, Ipv6Net), Route>;

fn arb_table() -> impl Strategy<Value = ReferenceTable> {
    let source = prop_oneof![2 => Just(Ipv6Net::default()), 1 => arb_prefix()];
    prop::collection::btree_map((arb_prefix(), source), arb_route(), 0..8)
}

fn arb_action() -> impl Strategy<Value = RoutingAction> {
    let suppress_prefix_len = prop_oneof![3 => Just(None), 1 => (0..3u8).prop_map(Some)];
    prop_oneof![
        6 => (0..3u16, suppress_prefix_len).prop_map(|(t, suppress_prefix_len)| RoutingAction::Lookup { table: TableId(t), suppress_prefix_len }),
        1 => Just(RoutingAction::Reject(Route::Blackhole)),
        1 => Just(RoutingAction::NoRoute),
    ]
}

fn arb_rule() -> impl Strategy<Value = RoutingRule> {
    let input = prop_oneof![3 => Just(None), 1 => (0..2u8).prop_map(|p| Some(PortId(p)))];
    let unknown = prop_oneof![2 => Just(None), 1 => (0..UNKNOWN_SELECTOR_COUNT).prop_map(Some)];
    (arb_prefix(), arb_prefix(), input, prop::bool::weighted(0.2), unknown, arb_action()).prop_map(
        |(from, to, ingress_port, inverted, unknown, action)| {
            // The code that builds rules gives a negated selector its own number, so `unknown` is never
            // combined with `inverted`.
            let unsupported_selector_id = unknown.filter(|_| !inverted);
            RoutingRule {
                from: from.into(),
                to: to.into(),
                ingress_port,
                inverted,
                unsupported_selector_id,
                ..RoutingRule::match_all(from.into(), action)
            }
        },
    )
}

/// Returns the route that the kernel would choose. `matching_selectors` is a bitmask of the unsupported selectors
/// (`unknown`) that match the packet.
fn reference_lookup(
    tables: &[ReferenceTable],
    rules: &[RoutingRule],
    key: &RouteKey,
    matching_selectors: u8,
) -> Option<Route> {
    let (src, dst) = (key.src.to_ip(), key.dst.to_ip());
    for rule in rules {
        let input = rule.ingress_port.is_none_or(|port| Some(port) == key.ingress_port);
        let unknown =
            rule.unsupported_selector_id.is_none_or(|selector| matching_selectors & 1 << selector != 0);
        if (rule.from.contains(&src) && rule.to.contains(&dst) && input && unknown) == rule.inverted {
            continue;
        }
        let (table, suppress_prefix_len) = match &rule.action {
            RoutingAction::Lookup { table, suppress_prefix_len } => (table, suppress_prefix_len),
            RoutingAction::Reject(route) => return Some(route.clone()),
            RoutingAction::NoRoute => return None,
        };
        let contains = |net: &Ipv6Net, ip| IpNet::from(*net).contains(ip);
        let matching_routes = tables[usize::from(table.0)]
            .iter()
            .filter(|((to, from), _)| contains(to, &dst) && contains(from, &src));
        match matching_routes.max_by_key(|((to, from), _)| (to.prefix_len(), from.prefix_len())) {
            None | Some((_, Route::Throw)) => {}
            Some(((to, _), Route::Via(_)))
                if suppress_prefix_len.is_some_and(|limit| to.prefix_len() <= limit) => {}
            Some((_, route)) => return Some(route.clone()),
        }
    }
    None
}

fn add_table(builder: &mut SnapshotBuilder, id: u16, table: &ReferenceTable) {
    let mut by_prefix: BTreeMap<Ipv6Net, Vec<(Ipv6Net, Route)>> = BTreeMap::new();
    for ((to, from), route) in table {
        by_prefix.entry(*to).or_default().push((*from, route.clone()));
    }
    for (to, mut sources) in by_prefix {
        sources.sort_by_key(|(from, _)| std::cmp::Reverse(from.prefix_len()));
        builder.route_in_table(TableId(id), to.into(), Route::BySource(sources));
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 400, failure_persistence: None, rng_seed: RngSeed::Fixed(21), ..ProptestConfig::default()
    })]

    /// Fails if a packet leaves through an interface that the kernel would not choose for every possible
    /// mark, or if a packet is dropped although its route does not depend on the mark.
    #[test]
    fn lookup_matches_kernel_reference_model(
        tables in prop::collection::vec(arb_table(), 3),
        rules in prop::collection::vec(arb_rule(), 0..6),
        packets in prop::collection::vec((arb_address(), arb_address(), 0..3u8), 20),
    ) {
        let mut builder = SnapshotBuilder::new(1);
        builder.port(port_info(0, true)).port(port_info(1, true)).port(port_info(2, true));
        (0..).zip(&tables).for_each(|(id, table)| add_table(&mut builder, id, table));
        builder.set_routing_rules(rules.iter().cloned());
        let snapshot = builder.build();
        for (src, dst, input) in packets {
            let key = RouteKey::between(ip(src), ip(dst), Some(PortId(input)));
            let outcomes: Vec<_> = (0..1 << UNKNOWN_SELECTOR_COUNT).map(|matching_selectors| reference_lookup(&tables, &rules, &key, matching_selectors)).collect();
            let found = snapshot.route(&key);
            if found == Some(&Route::Unsupported) {
                prop_assert!(outcomes.iter().any(|other| *other != outcomes[0]), "{key:?} has one way: {:?}", outcomes[0]);
                prop_assert_eq!(snapshot.resolve_route(&key, 0), RouteResolution::Drop(DropReason::RouteRefused));
            } else {
                prop_assert!(outcomes.iter().all(|outcome| outcome.as_ref() == found), "{key:?}: {found:?}, not {outcomes:?}");
            }
        }
    }
}

fn ip(ip: Ipv6Addr) -> crate::addr::Addr {
    std::net::IpAddr::from(ip).into()
}
