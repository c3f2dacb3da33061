//! Property test that compares lookups in random routing tables and rules with a simple reference
//! implementation.

use super::{by, port};
use crate::drops::DropReason;
use crate::route::{PortId, Resolution, Route, RouteKey, RoutingRule, SnapshotBuilder, TableId, Then};
use ipnet::{IpNet, Ipv6Net};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use std::collections::BTreeMap;
use std::net::Ipv6Addr;

const KINDS: u8 = 3;

/// Generates addresses that differ in only three bits, so that they often match the prefixes.
fn address() -> impl Strategy<Value = Ipv6Addr> {
    (0..8u16).prop_map(|bits| Ipv6Addr::new(bits << 13, 0, 0, 0, 0, 0, 0, 1))
}

fn prefix() -> impl Strategy<Value = Ipv6Net> {
    (address(), 0..4u8).prop_map(|(ip, length)| Ipv6Net::new(ip, length).unwrap().trunc())
}

fn route() -> impl Strategy<Value = Route> {
    prop_oneof![
        4 => (0..3u8).prop_map(by),
        1 => Just(Route::Prohibit),
        1 => Just(Route::Throw),
    ]
}

/// A reference routing table, keyed by (destination, source) prefix.
type Plain = BTreeMap<(Ipv6Net, Ipv6Net), Route>;

fn table() -> impl Strategy<Value = Plain> {
    let source = prop_oneof![2 => Just(Ipv6Net::default()), 1 => prefix()];
    prop::collection::btree_map((prefix(), source), route(), 0..8)
}

fn then() -> impl Strategy<Value = Then> {
    let longer_than = prop_oneof![3 => Just(None), 1 => (0..3u8).prop_map(Some)];
    prop_oneof![
        6 => (0..3u16, longer_than).prop_map(|(t, longer_than)| Then::Ask { table: TableId(t), longer_than }),
        1 => Just(Then::Refuse(Route::Blackhole)),
        1 => Just(Then::NoRoute),
    ]
}

fn rule() -> impl Strategy<Value = RoutingRule> {
    let input = prop_oneof![3 => Just(None), 1 => (0..2u8).prop_map(|p| Some(PortId(p)))];
    let unknown = prop_oneof![2 => Just(None), 1 => (0..KINDS).prop_map(Some)];
    (prefix(), prefix(), input, prop::bool::weighted(0.2), unknown, then()).prop_map(
        |(from, to, input, not, unknown, then)| {
            // The code that builds rules gives a negated selector its own number, so `unknown` is never
            // combined with `not`.
            let unknown = unknown.filter(|_| !not);
            RoutingRule { from: from.into(), to: to.into(), input, not, unknown, then }
        },
    )
}

/// Returns the route that the kernel would choose. `holds` is a bitmask of the unsupported selectors
/// (`unknown`) that match the packet.
fn plain(tables: &[Plain], rules: &[RoutingRule], key: &RouteKey, holds: u8) -> Option<Route> {
    let (src, dst) = (key.src.to_ip(), key.dst.to_ip());
    for rule in rules {
        let input = rule.input.is_none_or(|port| Some(port) == key.input);
        let unknown = rule.unknown.is_none_or(|kind| holds & 1 << kind != 0);
        if (rule.from.contains(&src) && rule.to.contains(&dst) && input && unknown) == rule.not {
            continue;
        }
        let (table, longer_than) = match &rule.then {
            Then::Ask { table, longer_than } => (table, longer_than),
            Then::Refuse(route) => return Some(route.clone()),
            Then::NoRoute => return None,
        };
        let has = |net: &Ipv6Net, ip| IpNet::from(*net).contains(ip);
        let fits =
            tables[usize::from(table.0)].iter().filter(|((to, from), _)| has(to, &dst) && has(from, &src));
        match fits.max_by_key(|((to, from), _)| (to.prefix_len(), from.prefix_len())) {
            None | Some((_, Route::Throw)) => {}
            Some(((to, _), Route::Via(_))) if longer_than.is_some_and(|most| to.prefix_len() <= most) => {}
            Some((_, route)) => return Some(route.clone()),
        }
    }
    None
}

fn add(b: &mut SnapshotBuilder, id: u16, table: &Plain) {
    let mut by_prefix: BTreeMap<Ipv6Net, Vec<(Ipv6Net, Route)>> = BTreeMap::new();
    for ((to, from), route) in table {
        by_prefix.entry(*to).or_default().push((*from, route.clone()));
    }
    for (to, mut sources) in by_prefix {
        sources.sort_by_key(|(from, _)| std::cmp::Reverse(from.prefix_len()));
        b.route_in(TableId(id), to.into(), Route::BySource(sources));
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 400, failure_persistence: None, rng_seed: RngSeed::Fixed(21), ..ProptestConfig::default()
    })]

    /// Fails if a packet leaves through an interface that the kernel would not choose for every possible
    /// mark, or if a packet is dropped although its route does not depend on the mark.
    #[test]
    fn no_packet_goes_where_the_kernel_would_not_send_it(
        tables in prop::collection::vec(table(), 3),
        rules in prop::collection::vec(rule(), 0..6),
        packets in prop::collection::vec((address(), address(), 0..3u8), 20),
    ) {
        let mut b = SnapshotBuilder::new(1);
        b.port(port(0, true)).port(port(1, true)).port(port(2, true));
        (0..).zip(&tables).for_each(|(id, table)| add(&mut b, id, table));
        b.rules(rules.iter().cloned());
        let snapshot = b.build();
        for (src, dst, input) in packets {
            let key = RouteKey { src: ip(src), dst: ip(dst), input: Some(PortId(input)) };
            let all: Vec<_> = (0..1 << KINDS).map(|holds| plain(&tables, &rules, &key, holds)).collect();
            let found = snapshot.route(&key);
            if found == Some(&Route::NotFollowed) {
                prop_assert!(all.iter().any(|other| *other != all[0]), "{key:?} has one way: {:?}", all[0]);
                prop_assert_eq!(snapshot.resolve(&key, 0), Resolution::No(DropReason::RouteRefused));
            } else {
                prop_assert!(all.iter().all(|way| way.as_ref() == found), "{key:?}: {found:?}, not {all:?}");
            }
        }
    }
}

fn ip(ip: Ipv6Addr) -> crate::addr::Addr {
    std::net::IpAddr::from(ip).into()
}
