//! Tests for the lookups that support several uplinks: the flow hash, source address selection and reply-to.

use super::*;
use crate::addr::{Tuple, proto};

const SERVER: &str = "10.2.0.2";
const PUBLIC_ADDRESS: &str = "198.51.100.1";
const CLIENT: &str = "203.0.113.9";

fn backup_via(port: u8, gateway: &str) -> BackupHop {
    BackupHop { hop: next_hop_via(port, Some(gateway)), preferred_source: None }
}

fn with_backups(backups: &[BackupHop]) -> RouteDetails {
    RouteDetails { backups: backups.to_vec(), ..RouteDetails::default() }
}

fn route_via_gateway(port: u8, gateway: &str) -> Route {
    Route::Via(vec![next_hop_via(port, Some(gateway))])
}

/// Returns the next hop for a reply that must leave by `port`, or `None` if the ordinary route applies.
fn reply_next_hop(snapshot: &RouteSnapshot, key: &RouteKey, public_source: &str, port: u8) -> Option<Addr> {
    match snapshot.resolve_reply_via(key, addr(public_source), PortId(port))? {
        RouteResolution::Routed { port: egress_port, next_hop, .. } => {
            assert_eq!(egress_port, PortId(port));
            Some(next_hop)
        }
        RouteResolution::Drop(reason) => panic!("{reason:?}"),
    }
}

fn reply_to_client(builder: &SnapshotBuilder, port: u8) -> Option<Addr> {
    reply_next_hop(&builder.clone().build(), &key_from_to(SERVER, CLIENT), PUBLIC_ADDRESS, port)
}

#[test]
fn flow_hash_spreads_similar_flows() {
    // Fails if a field is left out of the hash, or does not reach the low bits that select the next hop.
    // Linux uses only even source ports for `connect`.
    let snapshot = ecmp_snapshot([true, true]);
    for (src, dst) in [("10.2.0.0", "203.0.113.0"), ("fd00::", "2001:db8::")] {
        let base = Tuple { src: addr(src), dst: addr(dst), src_port: 0, dst_port: 0, protocol: proto::TCP };
        let variations: [fn(Tuple, u16) -> Tuple; 4] = [
            |base, n| Tuple { src_port: 32_768 + n, ..base },
            |base, n| Tuple { dst_port: n, ..base },
            |base, n| Tuple { src: Addr(base.src.0 + u128::from(n)), ..base },
            |base, n| Tuple { dst: Addr(base.dst.0 + u128::from(n)), ..base },
        ];
        for (index, vary) in variations.into_iter().enumerate() {
            let hashes = (0..1000).map(|n| ecmp::flow_hash(&vary(base, 2 * n), PortHashing::BOTH));
            let on_first = hashes.filter(|hash| port_for_hash(&snapshot, *hash) == PortId(0)).count();
            assert!((400..600).contains(&on_first), "{src}, variation {index}: {on_first}");
        }
    }
}

/// Returns a builder whose first interface has several addresses, and a default route through `192.0.2.254`.
fn multi_address_builder() -> SnapshotBuilder {
    let mut builder = three_port_builder();
    builder.port(PortInfo {
        icmp_source_v4: Some(addr("192.168.100.2")),
        icmp_source_v6: Some(addr("fd99::2")),
        ..port_info(0, true)
    });
    for address in [
        "192.168.100.2/24",
        "192.0.2.7/24",
        "192.0.2.3/24",
        "fd99::2/64",
        "2001:db8:a::2/64",
        "2001:db8:b::2/64",
    ] {
        builder.add_source_address(PortId(0), address.parse().unwrap());
    }
    builder.add_source_address(PortId(1), "198.51.100.2/24".parse().unwrap());
    builder.add_route("0.0.0.0/0".parse().unwrap(), route_via_gateway(0, "192.0.2.254"));
    builder.add_route("::/0".parse().unwrap(), route_via_gateway(0, "fe80::1"));
    builder
}

#[test]
fn source_address_follows_next_hop() {
    // Fails if the interface's first address is always used, or if the kernel's order is lost.
    let snapshot = multi_address_builder().build();
    for (dst, next_hop, expected) in [
        (CLIENT, "192.0.2.254", "192.0.2.7"),
        ("192.168.100.1", "192.168.100.1", "192.168.100.2"),
        // No subnet contains an `onlink` gateway.
        (CLIENT, "100.64.0.1", "192.168.100.2"),
        // With a link-local gateway, the longest common prefix with the destination decides.
        ("2001:db8:b:1::9", "fe80::1", "2001:db8:b::2"),
        ("2001:db8:a:1::9", "fe80::1", "2001:db8:a::2"),
        ("fd77::9", "fe80::1", "fd99::2"),
    ] {
        let source = snapshot.interface_address_towards(&key_to(dst), PortId(0), addr(next_hop));
        assert_eq!(source, Some(addr(expected)), "{dst} via {next_hop}");
    }
    assert_eq!(snapshot.interface_address_towards(&key_to(CLIENT), PortId(2), addr("192.0.2.254")), None);
}

#[test]
fn preferred_source_must_be_on_interface() {
    // Fails if a route's `src` is ignored, or is used although it belongs to another interface.
    for (preferred, expected) in [("192.0.2.3", "192.0.2.3"), ("198.51.100.2", "192.0.2.7")] {
        let mut builder = multi_address_builder();
        let details = RouteDetails { preferred_source: Some(addr(preferred)), ..RouteDetails::default() };
        builder.add_route_details(TableId::MAIN, "0.0.0.0/0".parse().unwrap(), details);
        let source =
            builder.build().interface_address_towards(&key_to(CLIENT), PortId(0), addr("192.0.2.254"));
        assert_eq!(source, Some(addr(expected)));
    }
}

#[test]
fn backup_route_has_its_own_preferred_source() {
    // Fails if the `src` of the best route is used for the next hop of a backup route.
    let mut builder = multi_address_builder();
    let backup = BackupHop { preferred_source: Some(addr("192.0.2.3")), ..backup_via(0, "192.0.2.253") };
    let details = RouteDetails { preferred_source: Some(addr("192.168.100.2")), ..with_backups(&[backup]) };
    builder.add_route_details(TableId::MAIN, "0.0.0.0/0".parse().unwrap(), details);
    let source = builder.build().interface_address_towards(&key_to(CLIENT), PortId(0), addr("192.0.2.253"));
    assert_eq!(source, Some(addr("192.0.2.3")));
}

#[test]
fn reply_uses_lowest_metric_on_interface() {
    // Fails if backup routes are ignored, are searched in the wrong order, or are used for ordinary lookups.
    let mut builder = multi_address_builder();
    let backups =
        [backup_via(0, "192.0.2.253"), backup_via(1, "198.51.100.9"), backup_via(1, "198.51.100.8")];
    builder.add_route_details(TableId::MAIN, "0.0.0.0/0".parse().unwrap(), with_backups(&backups));
    assert_eq!(reply_to_client(&builder, 0), Some(addr("192.0.2.254")));
    assert_eq!(reply_to_client(&builder, 1), Some(addr("198.51.100.9")));
    assert_eq!(reply_to_client(&builder, 2), None);
    assert_eq!(egress_port(&builder.build(), &key_to(CLIENT)), Ok(0));
}

#[test]
fn reply_falls_back_to_shorter_prefix() {
    // Fails if a more specific route through one provider hides the default route of the other.
    let mut builder = multi_address_builder();
    builder.add_route("203.0.113.0/24".parse().unwrap(), route_via_gateway(1, "198.51.100.9"));
    assert_eq!(reply_to_client(&builder, 0), Some(addr("192.0.2.254")));
    assert_eq!(reply_to_client(&builder, 1), Some(addr("198.51.100.9")));
}

#[test]
fn reply_does_not_bypass_blackhole() {
    // Fails if the fallback to a shorter prefix forwards replies to a blackholed client.
    let mut builder = multi_address_builder();
    builder.add_route("203.0.113.9/32".parse().unwrap(), Route::Blackhole);
    let key = key_from_to(SERVER, CLIENT);
    let resolution = builder.build().resolve_reply_via(&key, addr(PUBLIC_ADDRESS), PortId(0));
    assert!(!matches!(resolution, Some(RouteResolution::Routed { .. })), "{resolution:?}");
}

#[test]
fn reply_rules_match_real_or_public_source() {
    // Fails if a provider's routing table is found through only one of the server's two addresses.
    for (from, expected) in
        [(SERVER, Some("198.51.100.9")), (PUBLIC_ADDRESS, Some("198.51.100.9")), ("10.9.9.9", None)]
    {
        let mut builder = multi_address_builder();
        builder.route_in_table(
            TableId(1),
            "0.0.0.0/0".parse().unwrap(),
            route_via_gateway(1, "198.51.100.9"),
        );
        builder.set_routing_rules([
            RoutingRule { from: format!("{from}/32").parse().unwrap(), ..match_all_rule(lookup_table(1)) },
            match_all_rule(lookup_table(0)),
        ]);
        assert_eq!(reply_to_client(&builder, 1), expected.map(addr), "from {from}");
    }
}

#[test]
fn backups_belong_to_their_source_prefix() {
    // Fails if the backups of one source-specific route are missed, or are offered to other sources.
    let mut builder = three_port_builder();
    let (default, first, second) =
        ("::/0".parse().unwrap(), "fd01::/16".parse().unwrap(), "fd02::/16".parse().unwrap());
    let sources = vec![(first, route_via_gateway(0, "fe80::1")), (second, route_via_gateway(0, "fe80::1"))];
    builder.add_route(default, Route::BySource(sources));
    let details = RouteDetails { source_prefix: Some(first), ..with_backups(&[backup_via(1, "fe80::2")]) };
    builder.add_route_details(TableId::MAIN, default, details);
    let snapshot = builder.build();
    let next_hop = |src| reply_next_hop(&snapshot, &key_from_to(src, "2001:db8::9"), src, 1);
    assert_eq!((next_hop("fd01::5"), next_hop("fd02::5")), (Some(addr("fe80::2")), None));
}

#[test]
fn reverse_path_accepts_backup_route() {
    let (mut builder, zone) = (three_port_builder(), crate::names::ZoneId(7));
    builder.port(PortInfo { zone: Some(zone), ..port_info(1, true) });
    let accepts = |builder: &SnapshotBuilder| {
        builder.clone().build().is_reverse_path_in_zone(
            &crate::addr::Tuple { src: addr(CLIENT), dst: addr(SERVER), ..Default::default() },
            addr(SERVER),
            zone,
        )
    };
    assert!(!accepts(&builder));
    builder.add_route_details(
        TableId::MAIN,
        "0.0.0.0/0".parse().unwrap(),
        with_backups(&[backup_via(1, "198.51.100.254")]),
    );
    assert!(accepts(&builder));
}
