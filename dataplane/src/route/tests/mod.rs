//! Tests for route lookups in a routing snapshot.

mod property;

use super::*;
use crate::addr::{Addr, Mac};
use crate::drops::DropReason;
use std::net::IpAddr;

fn addr(s: &str) -> Addr {
    s.parse::<IpAddr>().unwrap().into()
}

/// Returns a lookup key for `dst` with an arbitrary source address.
fn to(dst: &str) -> RouteKey {
    from_to(if dst.contains(':') { "2001:db8::f" } else { "192.0.2.15" }, dst)
}

fn from_to(src: &str, dst: &str) -> RouteKey {
    RouteKey { src: addr(src), dst: addr(dst), input: Some(PortId(0)) }
}

fn port(id: u8, up: bool) -> PortInfo {
    PortInfo {
        id: PortId(id),
        name: "p".into(),
        mac: Mac([2, 0, 0, 0, 0, id]),
        mtu: 1500,
        up,
        zone: None,
        ipv4: None,
        ipv6: None,
        partial_checksums: false,
    }
}

fn via(port: u8, gateway: Option<&str>) -> NextHop {
    NextHop { port: Some(PortId(port)), gateway: gateway.map(addr), weight: 1, mtu: None }
}

fn ecmp(up: [bool; 2]) -> Snapshot {
    let mut b = SnapshotBuilder::new(1);
    b.port(port(0, up[0])).port(port(1, up[1]));
    b.route(
        "0.0.0.0/0".parse().unwrap(),
        Route::Via(vec![via(0, Some("10.0.0.1")), via(1, Some("10.1.0.1"))]),
    );
    b.neighbour(PortId(0), addr("10.0.0.1"), Mac([1; 6]));
    b.neighbour(PortId(1), addr("10.1.0.1"), Mac([3; 6]));
    b.build()
}

fn port_for(s: &Snapshot, hash: u64) -> PortId {
    match s.resolve(&to("8.8.8.8"), hash) {
        Resolution::Way { port, .. } => port,
        Resolution::No(r) => panic!("{r:?}"),
    }
}

#[test]
fn the_longest_prefix_wins_and_refusals_are_told_apart() {
    // Fails if the lookup uses the first or the shortest matching prefix.
    let mut b = SnapshotBuilder::new(1);
    b.port(port(0, true)).port(port(1, true));
    b.route("10.0.0.0/8".parse().unwrap(), Route::Via(vec![via(0, None)]));
    b.route("10.9.0.0/16".parse().unwrap(), Route::Via(vec![via(1, None)]));
    b.route("10.9.9.0/24".parse().unwrap(), Route::Blackhole);
    let s = b.build();
    let way = |d| s.resolve(&to(d), 0);
    assert!(matches!(way("10.1.1.1"), Resolution::Way { port: PortId(0), egress: None, .. }));
    assert!(matches!(way("10.9.1.1"), Resolution::Way { port: PortId(1), .. }));
    assert_eq!(way("10.9.9.1"), Resolution::No(DropReason::RouteRefused));
    assert_eq!(way("11.0.0.1"), Resolution::No(DropReason::NoRoute));
    assert_eq!(way("2001:db8::1"), Resolution::No(DropReason::NoRoute));
}

#[test]
fn ecmp_spreads_flows_keeps_each_to_its_way_and_leaves_a_dead_one() {
    // Fails if `choose` ignores the flow hash or the interface state.
    let both = ecmp([true, true]);
    let ports: Vec<_> = (0..100).map(|h| port_for(&both, h)).collect();
    assert!(ports.contains(&PortId(0)) && ports.contains(&PortId(1)));
    assert_eq!(ports, (0..100).map(|h| port_for(&both, h)).collect::<Vec<_>>());
    let one = ecmp([false, true]);
    assert!((0..100).all(|h| port_for(&one, h) == PortId(1)));
    assert_eq!(ecmp([false, false]).resolve(&to("8.8.8.8"), 0), Resolution::No(DropReason::PortDown));
}

#[test]
fn a_route_mtu_lowers_the_ports() {
    // Fails if `egress` uses only the interface MTU.
    let mut b = SnapshotBuilder::new(1);
    b.port(port(0, true));
    let hop = NextHop { mtu: Some(1400), ..via(0, None) };
    b.route("10.0.0.0/8".parse().unwrap(), Route::Via(vec![hop]));
    b.neighbour(PortId(0), addr("10.0.0.2"), Mac([7; 6]));
    let s = b.build();
    let Resolution::Way { egress: Some(id), .. } = s.resolve(&to("10.0.0.2"), 0) else { panic!() };
    let e = s.egress(id).unwrap();
    assert_eq!((e.mtu, e.dst_mac, e.src_mac), (1400, Mac([7; 6]), Mac([2, 0, 0, 0, 0, 0])));
    assert_eq!(s.egress(EgressId::NONE), None);
}

/// Returns the ID of the egress interface for a packet with a single path, or the drop reason.
fn port_of(s: &Snapshot, key: &RouteKey) -> Result<u8, DropReason> {
    match s.resolve(key, 0) {
        Resolution::Way { port, .. } => Ok(port.0),
        Resolution::No(reason) => Err(reason),
    }
}

fn by(port: u8) -> Route {
    Route::Via(vec![via(port, None)])
}

/// Returns a builder with three interfaces and default routes through the first.
fn three_ports() -> SnapshotBuilder {
    let mut b = SnapshotBuilder::new(1);
    b.port(port(0, true)).port(port(1, true)).port(port(2, true));
    b.route("0.0.0.0/0".parse().unwrap(), by(0)).route("::/0".parse().unwrap(), by(0));
    b
}

#[test]
fn what_cannot_be_followed_is_dropped_and_not_left_to_a_wider_route() {
    // Fails if an unsupported route is treated as absent.
    let mut b = three_ports();
    b.route("10.7.0.0/16".parse().unwrap(), Route::NotFollowed);
    let s = b.build();
    assert_eq!(port_of(&s, &to("10.7.0.1")), Err(DropReason::RouteRefused));
    assert_eq!(port_of(&s, &to("10.8.0.1")), Ok(0));
}

#[test]
fn a_route_for_some_sources_leaves_the_others_to_a_shorter_prefix() {
    // Fails if the source address is ignored, or if the lookup stops at the longest destination prefix.
    let mut b = three_ports();
    let sources = vec![("fd01:1::/32".parse().unwrap(), by(2)), ("fd01::/16".parse().unwrap(), by(1))];
    b.route("fd09::/64".parse().unwrap(), Route::BySource(sources));
    let s = b.build();
    assert_eq!(port_of(&s, &from_to("fd01:1::5", "fd09::1")), Ok(2));
    assert_eq!(port_of(&s, &from_to("fd01:2::5", "fd09::1")), Ok(1));
    assert_eq!(port_of(&s, &from_to("fd02::5", "fd09::1")), Ok(0));
}

fn ask(table: u16) -> Then {
    Then::Ask { table: TableId(table), longer_than: None }
}

/// Returns a routing rule that matches all IPv4 packets.
fn all(then: Then) -> RoutingRule {
    RoutingRule::all("0.0.0.0/0".parse().unwrap(), then)
}

#[test]
fn rules_choose_tables_by_source_destination_and_port() {
    // Fails if a selector is ignored, or if `throw` falls back to a shorter prefix in the same table.
    let mut b = three_ports();
    b.route_in(TableId(1), "0.0.0.0/0".parse().unwrap(), by(1));
    b.route_in(TableId(1), "10.3.0.0/16".parse().unwrap(), Route::Throw);
    b.route_in(TableId(2), "0.0.0.0/0".parse().unwrap(), by(2));
    let net = |text: &str| text.parse().unwrap();
    b.rules([
        RoutingRule { from: net("10.1.0.0/16"), ..all(ask(1)) },
        RoutingRule { to: net("10.2.0.0/16"), ..all(ask(2)) },
        RoutingRule { input: Some(PortId(2)), ..all(Then::Refuse(Route::Prohibit)) },
        RoutingRule { from: net("10.0.0.0/8"), not: true, ..all(Then::NoRoute) },
        all(ask(0)),
    ]);
    let s = b.build();
    assert_eq!(port_of(&s, &from_to("10.1.0.1", "10.2.0.1")), Ok(1));
    assert_eq!(port_of(&s, &from_to("10.1.0.1", "10.3.0.1")), Ok(0), "thrown on to the main table");
    assert_eq!(port_of(&s, &from_to("10.4.0.1", "10.2.0.1")), Ok(2));
    assert_eq!(port_of(&s, &from_to("10.4.0.1", "10.5.0.1")), Ok(0));
    assert_eq!(port_of(&s, &from_to("192.0.2.1", "10.5.0.1")), Err(DropReason::NoRoute));
    let by_last = RouteKey { input: Some(PortId(2)), ..from_to("10.4.0.1", "10.5.0.1") };
    assert_eq!(port_of(&s, &by_last), Err(DropReason::RouteRefused));
    assert!(s.depends_on_input());
    assert!(!three_ports().build().depends_on_input());
}

#[test]
fn a_rule_about_marks_stops_only_what_it_would_lead_elsewhere() {
    // Fails if a rule that matches on a firewall mark is skipped or blocks all packets, or if two rules with
    // the same mark are treated as independent.
    let mut b = three_ports();
    b.route_in(TableId(1), "10.7.0.0/16".parse().unwrap(), by(1));
    let marked = |kind, then| RoutingRule { unknown: Some(kind), ..all(then) };
    b.rules([marked(0, ask(1)), all(ask(0))]);
    let s = b.clone().build();
    assert_eq!(port_of(&s, &to("10.7.0.1")), Err(DropReason::RouteRefused));
    assert_eq!(port_of(&s, &to("10.8.0.1")), Ok(0));
    // Marked packets match the first rule and never reach the second.
    b.rules([marked(0, ask(0)), marked(0, Then::NoRoute), all(ask(0))]);
    assert_eq!(port_of(&b.clone().build(), &to("10.8.0.1")), Ok(0));
    b.rules([marked(0, ask(0)), marked(1, Then::NoRoute), all(ask(0))]);
    assert_eq!(port_of(&b.build(), &to("10.8.0.1")), Err(DropReason::RouteRefused));
}

#[test]
fn a_rule_may_leave_out_short_prefixes() {
    // Fails if `suppress_prefixlength 0` is ignored, in which case a VPN's default route would never be used.
    let mut b = three_ports();
    b.route("10.7.0.0/16".parse().unwrap(), by(1));
    b.route_in(TableId(1), "0.0.0.0/0".parse().unwrap(), by(2));
    b.rules([all(Then::Ask { table: TableId::MAIN, longer_than: Some(0) }), all(ask(1))]);
    let s = b.build();
    assert_eq!((port_of(&s, &to("10.7.0.1")), port_of(&s, &to("10.8.0.1"))), (Ok(1), Ok(2)));
}
