//! Tests for route lookups in a routing snapshot.

mod changes;
mod property;
mod uplinks;

use super::*;
use crate::addr::{Addr, Mac};
use crate::drops::DropReason;
use std::net::IpAddr;

fn addr(text: &str) -> Addr {
    text.parse::<IpAddr>().unwrap().into()
}

/// Returns a lookup key for `dst` with an arbitrary source address.
fn key_to(dst: &str) -> RouteKey {
    key_from_to(if dst.contains(':') { "2001:db8::f" } else { "192.0.2.15" }, dst)
}

fn key_from_to(src: &str, dst: &str) -> RouteKey {
    RouteKey::between(addr(src), addr(dst), Some(PortId(0)))
}

fn port_info(id: u8, up: bool) -> PortInfo {
    PortInfo {
        id: PortId(id),
        name: "p".into(),
        mac: Mac([2, 0, 0, 0, 0, id]),
        mtu: 1500,
        up,
        zone: None,
        icmp_source_v4: None,
        icmp_source_v6: None,
        accepts_partial_checksums: false,
    }
}

fn next_hop_via(port: u8, gateway: Option<&str>) -> NextHop {
    NextHop { port: Some(PortId(port)), gateway: gateway.map(addr), weight: 1, mtu: None }
}

fn ecmp_snapshot(up: [bool; 2]) -> RouteSnapshot {
    let mut builder = SnapshotBuilder::new(1);
    builder.port(port_info(0, up[0])).port(port_info(1, up[1]));
    builder.add_route(
        "0.0.0.0/0".parse().unwrap(),
        Route::Via(vec![next_hop_via(0, Some("10.0.0.1")), next_hop_via(1, Some("10.1.0.1"))]),
    );
    builder.add_neighbour(PortId(0), addr("10.0.0.1"), Mac([1; 6]));
    builder.add_neighbour(PortId(1), addr("10.1.0.1"), Mac([3; 6]));
    builder.build()
}

fn port_for_hash(snapshot: &RouteSnapshot, hash: u64) -> PortId {
    match snapshot.resolve_route(&key_to("8.8.8.8"), hash) {
        RouteResolution::Routed { port, .. } => port,
        RouteResolution::Drop(reason) => panic!("{reason:?}"),
    }
}

#[test]
fn longest_prefix_wins_and_drop_reasons_differ() {
    // Fails if the lookup uses the first or the shortest matching prefix.
    let mut builder = SnapshotBuilder::new(1);
    builder.port(port_info(0, true)).port(port_info(1, true));
    builder.add_route("10.0.0.0/8".parse().unwrap(), Route::Via(vec![next_hop_via(0, None)]));
    builder.add_route("10.9.0.0/16".parse().unwrap(), Route::Via(vec![next_hop_via(1, None)]));
    builder.add_route("10.9.9.0/24".parse().unwrap(), Route::Blackhole);
    let snapshot = builder.build();
    let resolve = |dst| snapshot.resolve_route(&key_to(dst), 0);
    assert!(matches!(resolve("10.1.1.1"), RouteResolution::Routed { port: PortId(0), egress: None, .. }));
    assert!(matches!(resolve("10.9.1.1"), RouteResolution::Routed { port: PortId(1), .. }));
    assert_eq!(resolve("10.9.9.1"), RouteResolution::Drop(DropReason::RouteRefused));
    assert_eq!(resolve("11.0.0.1"), RouteResolution::Drop(DropReason::NoRoute));
    assert_eq!(resolve("2001:db8::1"), RouteResolution::Drop(DropReason::NoRoute));
}

#[test]
fn ecmp_is_stable_and_skips_down_ports() {
    // Fails if `select_next_hop` ignores the flow hash or the interface state.
    let both_up = ecmp_snapshot([true, true]);
    let ports: Vec<_> = (0..100).map(|h| port_for_hash(&both_up, h)).collect();
    assert!(ports.contains(&PortId(0)) && ports.contains(&PortId(1)));
    assert_eq!(ports, (0..100).map(|h| port_for_hash(&both_up, h)).collect::<Vec<_>>());
    let one_up = ecmp_snapshot([false, true]);
    assert!((0..100).all(|h| port_for_hash(&one_up, h) == PortId(1)));
    assert_eq!(
        ecmp_snapshot([false, false]).resolve_route(&key_to("8.8.8.8"), 0),
        RouteResolution::Drop(DropReason::PortDown)
    );
}

#[test]
fn route_mtu_lowers_egress_mtu() {
    // Fails if `egress` uses only the interface MTU.
    let mut builder = SnapshotBuilder::new(1);
    builder.port(port_info(0, true));
    let hop = NextHop { mtu: Some(1400), ..next_hop_via(0, None) };
    builder.add_route("10.0.0.0/8".parse().unwrap(), Route::Via(vec![hop]));
    builder.add_neighbour(PortId(0), addr("10.0.0.2"), Mac([7; 6]));
    let snapshot = builder.build();
    let RouteResolution::Routed { egress: Some(id), .. } = snapshot.resolve_route(&key_to("10.0.0.2"), 0)
    else {
        panic!()
    };
    let egress = snapshot.resolve_egress(id).unwrap();
    assert_eq!((egress.mtu, egress.dst_mac, egress.src_mac), (1400, Mac([7; 6]), Mac([2, 0, 0, 0, 0, 0])));
    assert_eq!(snapshot.resolve_egress(EgressId::UNRESOLVED), None);
}

/// Returns the ID of the egress interface for a packet with a single path, or the drop reason.
fn egress_port(snapshot: &RouteSnapshot, key: &RouteKey) -> Result<u8, DropReason> {
    match snapshot.resolve_route(key, 0) {
        RouteResolution::Routed { port, .. } => Ok(port.0),
        RouteResolution::Drop(reason) => Err(reason),
    }
}

fn route_via(port: u8) -> Route {
    Route::Via(vec![next_hop_via(port, None)])
}

/// Returns a builder with three interfaces and default routes through the first.
fn three_port_builder() -> SnapshotBuilder {
    let mut builder = SnapshotBuilder::new(1);
    builder.port(port_info(0, true)).port(port_info(1, true)).port(port_info(2, true));
    builder
        .add_route("0.0.0.0/0".parse().unwrap(), route_via(0))
        .add_route("::/0".parse().unwrap(), route_via(0));
    builder
}

#[test]
fn unsupported_route_drops_without_fallback() {
    // Fails if an unsupported route is treated as absent.
    let mut builder = three_port_builder();
    builder.add_route("10.7.0.0/16".parse().unwrap(), Route::Unsupported);
    let snapshot = builder.build();
    assert_eq!(egress_port(&snapshot, &key_to("10.7.0.1")), Err(DropReason::RouteRefused));
    assert_eq!(egress_port(&snapshot, &key_to("10.8.0.1")), Ok(0));
}

#[test]
fn unmatched_source_falls_back_to_shorter_prefix() {
    // Fails if the source address is ignored, or if the lookup stops at the longest destination prefix.
    let mut builder = three_port_builder();
    let sources =
        vec![("fd01:1::/32".parse().unwrap(), route_via(2)), ("fd01::/16".parse().unwrap(), route_via(1))];
    builder.add_route("fd09::/64".parse().unwrap(), Route::BySource(sources));
    let snapshot = builder.build();
    assert_eq!(egress_port(&snapshot, &key_from_to("fd01:1::5", "fd09::1")), Ok(2));
    assert_eq!(egress_port(&snapshot, &key_from_to("fd01:2::5", "fd09::1")), Ok(1));
    assert_eq!(egress_port(&snapshot, &key_from_to("fd02::5", "fd09::1")), Ok(0));
}

fn lookup_table(table: u16) -> RoutingAction {
    RoutingAction::Lookup { table: TableId(table), suppress_prefix_len: None }
}

/// Returns a routing rule that matches all IPv4 packets.
fn match_all_rule(action: RoutingAction) -> RoutingRule {
    RoutingRule::match_all("0.0.0.0/0".parse().unwrap(), action)
}

#[test]
fn rules_select_tables_by_address_and_port() {
    // Fails if a selector is ignored, or if `throw` falls back to a shorter prefix in the same table.
    let mut builder = three_port_builder();
    builder.route_in_table(TableId(1), "0.0.0.0/0".parse().unwrap(), route_via(1));
    builder.route_in_table(TableId(1), "10.3.0.0/16".parse().unwrap(), Route::Throw);
    builder.route_in_table(TableId(2), "0.0.0.0/0".parse().unwrap(), route_via(2));
    let net = |text: &str| text.parse().unwrap();
    builder.set_routing_rules([
        RoutingRule { from: net("10.1.0.0/16"), ..match_all_rule(lookup_table(1)) },
        RoutingRule { to: net("10.2.0.0/16"), ..match_all_rule(lookup_table(2)) },
        RoutingRule {
            ingress_port: Some(PortId(2)),
            ..match_all_rule(RoutingAction::Reject(Route::Prohibit))
        },
        RoutingRule { from: net("10.0.0.0/8"), inverted: true, ..match_all_rule(RoutingAction::NoRoute) },
        match_all_rule(lookup_table(0)),
    ]);
    let snapshot = builder.build();
    assert_eq!(egress_port(&snapshot, &key_from_to("10.1.0.1", "10.2.0.1")), Ok(1));
    assert_eq!(
        egress_port(&snapshot, &key_from_to("10.1.0.1", "10.3.0.1")),
        Ok(0),
        "thrown on to the main table"
    );
    assert_eq!(egress_port(&snapshot, &key_from_to("10.4.0.1", "10.2.0.1")), Ok(2));
    assert_eq!(egress_port(&snapshot, &key_from_to("10.4.0.1", "10.5.0.1")), Ok(0));
    assert_eq!(egress_port(&snapshot, &key_from_to("192.0.2.1", "10.5.0.1")), Err(DropReason::NoRoute));
    let from_last_port = RouteKey { ingress_port: Some(PortId(2)), ..key_from_to("10.4.0.1", "10.5.0.1") };
    assert_eq!(egress_port(&snapshot, &from_last_port), Err(DropReason::RouteRefused));
    assert!(snapshot.routing_depends_on_ingress());
    assert!(!three_port_builder().build().routing_depends_on_ingress());
}

#[test]
fn unknown_selector_drops_only_ambiguous_packets() {
    // Fails if a rule that matches on a TOS is skipped or blocks all packets, or if two rules with
    // the same TOS are treated as independent.
    let mut builder = three_port_builder();
    builder.route_in_table(TableId(1), "10.7.0.0/16".parse().unwrap(), route_via(1));
    let marked =
        |selector, action| RoutingRule { unsupported_selector_id: Some(selector), ..match_all_rule(action) };
    builder.set_routing_rules([marked(0, lookup_table(1)), match_all_rule(lookup_table(0))]);
    let snapshot = builder.clone().build();
    assert_eq!(egress_port(&snapshot, &key_to("10.7.0.1")), Err(DropReason::RouteRefused));
    assert_eq!(egress_port(&snapshot, &key_to("10.8.0.1")), Ok(0));
    // Marked packets match the first rule and never reach the second.
    builder.set_routing_rules([
        marked(0, lookup_table(0)),
        marked(0, RoutingAction::NoRoute),
        match_all_rule(lookup_table(0)),
    ]);
    assert_eq!(egress_port(&builder.clone().build(), &key_to("10.8.0.1")), Ok(0));
    builder.set_routing_rules([
        marked(0, lookup_table(0)),
        marked(1, RoutingAction::NoRoute),
        match_all_rule(lookup_table(0)),
    ]);
    assert_eq!(egress_port(&builder.build(), &key_to("10.8.0.1")), Err(DropReason::RouteRefused));
}

#[test]
fn rule_suppresses_short_prefixes() {
    // Fails if `suppress_prefixlength 0` is ignored, in which case a VPN's default route would never be used.
    let mut builder = three_port_builder();
    builder.add_route("10.7.0.0/16".parse().unwrap(), route_via(1));
    builder.route_in_table(TableId(1), "0.0.0.0/0".parse().unwrap(), route_via(2));
    builder.set_routing_rules([
        match_all_rule(RoutingAction::Lookup { table: TableId::MAIN, suppress_prefix_len: Some(0) }),
        match_all_rule(lookup_table(1)),
    ]);
    let snapshot = builder.build();
    assert_eq!(
        (egress_port(&snapshot, &key_to("10.7.0.1")), egress_port(&snapshot, &key_to("10.8.0.1"))),
        (Ok(1), Ok(2))
    );
}
