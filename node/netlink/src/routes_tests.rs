use super::*;
use crate::kernel::{KernelLink, KernelRule};
use crate::route_store::default_prefix_of_same_family;
use std::net::IpAddr;
use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::route::{PortInfo, RouteKey, RouteResolution, RouteSnapshot, SnapshotBuilder};

fn net(text: &str) -> IpNet {
    text.parse().unwrap()
}

fn kernel_route(prefix: &str, kind: RouteKind, links: &[u32]) -> KernelRoute {
    let hop = |link: &u32| KernelNextHop {
        ifindex: *link,
        gateway: None,
        weight: 1,
        dead: false,
        encapsulated: false,
    };
    let next_hops = links.iter().map(hop).collect();
    let (table, prefix, source_prefix, metric) = (RT_TABLE_MAIN, net(prefix), None, 0);
    KernelRoute {
        table,
        prefix,
        source_prefix,
        metric,
        preference: 0,
        is_expired: false,
        kind,
        next_hops,
        nexthop_id: None,
        mtu: None,
        preferred_source: None,
        origin: RouteOrigin::Other,
    }
}

fn route_via(prefix: &str, link: u32) -> KernelRoute {
    kernel_route(prefix, RouteKind::Unicast, &[link])
}

fn kernel_rule(priority: u32, from: &str, action: RuleAction) -> KernelRule {
    let from = net(from);
    KernelRule { priority, from, ..crate::rules::match_all_rule(default_prefix_of_same_family(from), action) }
}

/// Returns a kernel state with the default routing rules and default routes via link 1. Links 1 to 3 are
/// `PortId` 0 to 2, and link 9 is not a configured interface.
fn default_kernel_tables() -> KernelTables {
    let mut kernel = KernelTables::default();
    for default_prefix in ["0.0.0.0/0", "::/0"] {
        let tables = [(0, RT_TABLE_LOCAL), (32_766, RT_TABLE_MAIN), (32_767, 253)];
        kernel.rules.extend(
            tables.map(|(priority, table)| kernel_rule(priority, default_prefix, RuleAction::Lookup(table))),
        );
        kernel.routes.push(route_via(default_prefix, 1));
    }
    for ifindex in [1, 2, 3, 9] {
        let link = KernelLink {
            ifindex,
            name: format!("eth{ifindex}"),
            mac: None,
            mtu: 1500,
            admin_up: true,
            oper_up: true,
            carrier_changes: 0,
            in_vrf: false,
            master: None,
            alternative_names: Vec::new(),
            is_vlan: false,
        };
        kernel.links_by_ifindex.insert(ifindex, link);
    }
    kernel
}

fn convert_and_build_snapshot(kernel: &KernelTables) -> (RoutingTables, RouteSnapshot) {
    let port_by_ifindex = (0..3).map(|port| (u32::from(port) + 1, PortId(port))).collect();
    let converted = convert_routes(kernel, &port_by_ifindex);
    let mut builder = SnapshotBuilder::new(1);
    for id in port_by_ifindex.into_values() {
        let (name, mac) = ("".into(), Default::default());
        let (mtu, up, zone, icmp_source_v4, icmp_source_v6, accepts_partial_checksums) =
            (1500, true, None, None, None, false);
        builder.port(PortInfo {
            id,
            name,
            mac,
            mtu,
            up,
            zone,
            icmp_source_v4,
            icmp_source_v6,
            accepts_partial_checksums,
        });
    }
    builder.set_tables(
        [vec![converted.main_table.clone()], converted.other_tables.clone()].concat(),
        Default::default(),
    );
    builder.set_routing_rules(converted.rules.iter().cloned());
    (converted, builder.build())
}

/// Returns the egress link for a packet that arrived on link 3.
fn egress_link(kernel: &KernelTables, src: &str, dst: &str) -> Result<u8, DropReason> {
    let addr = |text: &str| text.parse::<IpAddr>().unwrap().into();
    let key = RouteKey::between(addr(src), addr(dst), Some(PortId(2)));
    match convert_and_build_snapshot(kernel).1.resolve_route(&key, 0) {
        RouteResolution::Routed { port, .. } => Ok(port.0 + 1),
        RouteResolution::Drop(reason) => Err(reason),
    }
}

fn egress_link_to(kernel: &KernelTables, dst: &str) -> Result<u8, DropReason> {
    egress_link(kernel, if dst.contains(':') { "fd99::1" } else { "10.99.0.1" }, dst)
}

const ROUTE_REFUSED: Result<u8, DropReason> = Err(DropReason::RouteRefused);

#[test]
fn lowest_metric_with_live_hop_wins() {
    // Fails if metrics are compared in the wrong order or dead next hops are used.
    let mut kernel = default_kernel_tables();
    kernel.routes.push(KernelRoute { metric: 200, ..route_via("10.1.0.0/16", 2) });
    kernel.routes.push(KernelRoute { metric: 100, ..route_via("10.1.0.0/16", 3) });
    assert_eq!(egress_link_to(&kernel, "10.1.0.1"), Ok(3));
    kernel.dead_links.insert((3, true));
    assert_eq!(egress_link_to(&kernel, "10.1.0.1"), Ok(2));
    kernel.dead_links.insert((2, true));
    assert_eq!(egress_link_to(&kernel, "10.1.0.1"), Ok(1));
    kernel.dead_links.clear();
    kernel.routes.edit(route_via("10.1.0.0/16", 3), |routes, _| routes[0].next_hops[0].dead = true);
    assert_eq!(egress_link_to(&kernel, "10.1.0.1"), Ok(2));
}

#[test]
fn reject_routes_and_unconfigured_interfaces_are_distinguished() {
    // Fails if reject route types are confused, or if a route via an unconfigured interface falls through to
    // a less specific route.
    let mut kernel = default_kernel_tables();
    kernel.routes.push(kernel_route("10.9.0.0/16", RouteKind::Blackhole, &[]));
    kernel.routes.push(kernel_route("10.8.0.0/16", RouteKind::Prohibit, &[]));
    kernel.routes.push(kernel_route("10.7.0.0/16", RouteKind::Throw, &[]));
    kernel.routes.push(route_via("10.6.0.0/16", 9));
    kernel.routes.push(KernelRoute { origin: RouteOrigin::Connected, ..route_via("10.5.0.0/16", 9) });
    let (converted, _) = convert_and_build_snapshot(&kernel);
    assert_eq!(converted.main_table.get(&net("10.9.0.0/16")).cloned().unwrap(), Route::Blackhole);
    assert_eq!(converted.main_table.get(&net("10.8.0.0/16")).cloned().unwrap(), Route::Prohibit);
    assert_eq!(egress_link_to(&kernel, "10.7.0.1"), Err(DropReason::NoRoute));
    assert_eq!(egress_link_to(&kernel, "10.6.0.1"), Err(DropReason::NoRoute));
    assert_eq!(
        converted.unusable_route_and_rule_notes,
        ["route 10.6.0.0/16 uses interface eth9, which is not a configured [[port]]; matching packets are \
             dropped"]
    );
}

#[test]
fn unsupported_routes_drop_and_are_reported() {
    // Fails if an unsupported route is skipped, so that its packets take the default route.
    let mut kernel = default_kernel_tables();
    kernel.routes.push(route_via("10.1.0.0/16", 2));
    kernel.routes.edit(route_via("10.1.0.0/16", 2), |routes, _| routes[0].next_hops[0].encapsulated = true);
    kernel
        .routes
        .push(KernelRoute { table: RT_TABLE_LOCAL, ..kernel_route("10.2.0.0/16", RouteKind::Local, &[]) });
    kernel.routes.push(kernel_route("10.3.0.0/16", RouteKind::Unsupported("because"), &[]));
    kernel
        .routes
        .push(KernelRoute { nexthop_id: Some(7), ..kernel_route("10.4.0.0/16", RouteKind::Unicast, &[]) });
    for dst in ["10.1.0.1", "10.2.0.1", "10.3.0.1", "10.4.0.1"] {
        assert_eq!(egress_link_to(&kernel, dst), ROUTE_REFUSED, "{dst}");
    }
    let notes = convert_and_build_snapshot(&kernel).0.unusable_route_and_rule_notes;
    assert_eq!(notes.len(), 4, "{notes:?}");
    assert!(notes.contains(
        &"the dataplane cannot use route 10.3.0.0/16 (because); matching packets are dropped".to_owned()
    ));
    let more =
        (0..20).map(|n| kernel_route(&format!("10.50.{n}.0/24"), RouteKind::Unsupported("because"), &[]));
    kernel.routes.extend(more);
    let notes = convert_and_build_snapshot(&kernel).0.unusable_route_and_rule_notes;
    assert_eq!(notes.len(), MAX_UNUSABLE_ROUTES_LISTED + 1);
    assert!(
        notes[MAX_UNUSABLE_ROUTES_LISTED]
            .starts_with("Tidegate cannot use 16 more of the kernel's routes (not listed here)."),
        "{notes:?}"
    );
    // If one next hop of a multipath route uses encapsulation, the others remain usable.
    let mut multipath = kernel_route("10.1.0.0/16", RouteKind::Unicast, &[2, 3]);
    multipath.next_hops[0].encapsulated = true;
    kernel.routes.edit(multipath, |routes, route| *routes = vec![route]);
    assert_eq!(egress_link_to(&kernel, "10.1.0.1"), Ok(3));
}

#[test]
fn nexthop_objects_resolve_to_weighted_hops() {
    // Fails if the nexthop ID is not resolved, or a group's weights are lost.
    let mut kernel = default_kernel_tables();
    let hop_on =
        |ifindex| KernelNextHop { ifindex, gateway: None, weight: 1, dead: false, encapsulated: false };
    kernel.routes.nexthop_objects.insert(7, NextHopObject::Single(hop_on(2)));
    kernel.routes.nexthop_objects.insert(8, NextHopObject::Single(hop_on(3)));
    kernel.routes.nexthop_objects.insert(9, NextHopObject::Group(vec![(7, 1), (8, 5)]));
    kernel
        .routes
        .push(KernelRoute { nexthop_id: Some(7), ..kernel_route("10.1.0.0/16", RouteKind::Unicast, &[]) });
    kernel
        .routes
        .push(KernelRoute { nexthop_id: Some(9), ..kernel_route("10.2.0.0/16", RouteKind::Unicast, &[]) });
    assert_eq!(egress_link_to(&kernel, "10.1.0.1"), Ok(2));
    let Route::Via(hops) =
        &convert_and_build_snapshot(&kernel).0.main_table.get(&net("10.2.0.0/16")).cloned().unwrap()
    else {
        panic!()
    };
    let ports_and_weights: Vec<_> = hops.iter().map(|hop| (hop.port, hop.weight)).collect();
    assert_eq!(ports_and_weights, [(Some(PortId(1)), 1), (Some(PortId(2)), 5)]);
}

#[test]
fn source_specific_route_matches_only_its_sources() {
    // Fails if the source prefix is ignored, so that the route applies to all sources or to none.
    let mut kernel = default_kernel_tables();
    kernel.routes.push(KernelRoute { source_prefix: "fd01::/64".parse().ok(), ..route_via("::/0", 2) });
    kernel.routes.push(KernelRoute { source_prefix: "fd01::/64".parse().ok(), ..route_via("fd07::/64", 3) });
    assert_eq!(egress_link(&kernel, "fd01::5", "fd08::1"), Ok(2));
    assert_eq!(egress_link(&kernel, "fd01::5", "fd07::1"), Ok(3));
    assert_eq!(egress_link(&kernel, "fd02::5", "fd07::1"), Ok(1));
}

#[test]
fn rules_apply_unless_selector_is_unsupported() {
    // Fails if a rule's table is not read, a rule for locally generated packets is applied, or a TOS
    // selector is ignored.
    let mut kernel = default_kernel_tables();
    kernel.routes.push(KernelRoute { table: 100, ..route_via("0.0.0.0/0", 2) });
    let any_prefix = "0.0.0.0/0";
    let local = KernelRule { never_matches: true, ..kernel_rule(10, any_prefix, RuleAction::Blackhole) };
    let not_port = KernelRule {
        input_interface: Some("eth9".into()),
        ..kernel_rule(11, any_prefix, RuleAction::Blackhole)
    };
    let by_port = KernelRule {
        input_interface: Some("eth3".into()),
        ..kernel_rule(12, "10.3.0.0/16", RuleAction::Prohibit)
    };
    let table = kernel_rule(13, "10.1.0.0/16", RuleAction::Lookup(100));
    let empty = kernel_rule(14, any_prefix, RuleAction::Lookup(101));
    kernel.rules.splice(1..1, [local, not_port, by_port, table, empty]);
    assert_eq!(egress_link(&kernel, "10.1.0.5", "10.7.0.1"), Ok(2));
    assert_eq!(egress_link(&kernel, "10.2.0.5", "10.7.0.1"), Ok(1));
    assert_eq!(egress_link(&kernel, "10.3.0.5", "10.7.0.1"), ROUTE_REFUSED);
    assert_eq!(convert_and_build_snapshot(&kernel).0.unusable_route_and_rule_notes, [""; 0]);
    let by_tos = KernelRule {
        unsupported_selectors: "tos 0x10".into(),
        ..kernel_rule(15, any_prefix, RuleAction::Lookup(100))
    };
    kernel.rules.insert(1, by_tos);
    assert_eq!(egress_link(&kernel, "10.2.0.5", "10.7.0.1"), ROUTE_REFUSED);
    let notes = convert_and_build_snapshot(&kernel).0.unusable_route_and_rule_notes;
    assert!(notes[0].contains("matches on tos 0x10"), "{notes:?}");
}

#[test]
fn packets_from_vrf_interface_are_dropped() {
    // Fails if packets from a VRF interface are looked up in the main table.
    let mut kernel = default_kernel_tables();
    kernel.rules.insert(
        1,
        KernelRule {
            is_l3mdev: true,
            never_matches: true,
            ..kernel_rule(1000, "0.0.0.0/0", RuleAction::Lookup(0))
        },
    );
    assert_eq!(egress_link_to(&kernel, "10.7.0.1"), Ok(1));
    kernel.links_by_ifindex.get_mut(&3).unwrap().in_vrf = true;
    assert_eq!(
        (egress_link_to(&kernel, "10.7.0.1"), egress_link_to(&kernel, "fd07::1")),
        (ROUTE_REFUSED, ROUTE_REFUSED)
    );
    assert_eq!(convert_and_build_snapshot(&kernel).0.unusable_route_and_rule_notes.len(), 1);
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// Returns the egress links of the backup next hops for a prefix of the main table.
fn backup_links(kernel: &KernelTables, prefix: &str) -> Vec<u8> {
    let (converted, _) = convert_and_build_snapshot(kernel);
    let entries = converted.main_table.details(&net(prefix)).iter();
    entries.flat_map(|entry| &entry.backups).map(|backup| backup.hop.port.unwrap().0 + 1).collect()
}

#[test]
fn backups_are_ordered_by_metric() {
    // Fails if the best route is listed as a backup, if a tie does not keep the kernel's order, or if a
    // multipath route or a nexthop object contributes no next hops.
    let mut kernel = default_kernel_tables();
    assert!(convert_and_build_snapshot(&kernel).0.main_table.details(&net("0.0.0.0/0")).is_empty());
    kernel
        .routes
        .nexthop_objects
        .insert(7, NextHopObject::Single(route_via("0.0.0.0/0", 2).next_hops[0].clone()));
    kernel.routes.extend([
        KernelRoute { metric: 200, ..kernel_route("0.0.0.0/0", RouteKind::Unicast, &[3, 1]) },
        KernelRoute { metric: 100, ..route_via("0.0.0.0/0", 3) },
        KernelRoute {
            metric: 100,
            nexthop_id: Some(7),
            ..kernel_route("0.0.0.0/0", RouteKind::Unicast, &[])
        },
    ]);
    assert_eq!(backup_links(&kernel, "0.0.0.0/0"), [3, 2, 3, 1]);
    assert_eq!(egress_link_to(&kernel, "10.7.0.1"), Ok(1));
}

#[test]
fn unusable_next_hops_are_not_backups() {
    // Fails if a next hop that cannot carry packets is offered, or if a route that lost causes a note.
    let mut kernel = default_kernel_tables();
    let mut multipath = kernel_route("0.0.0.0/0", RouteKind::Unicast, &[1, 1, 9, 3, 2]);
    multipath.next_hops[0].dead = true;
    multipath.next_hops[1].encapsulated = true;
    kernel.links_by_ifindex.get_mut(&3).unwrap().oper_up = false;
    kernel.routes.extend([
        KernelRoute { metric: 10, ..kernel_route("0.0.0.0/0", RouteKind::Unsupported("because"), &[1]) },
        KernelRoute { metric: 20, nexthop_id: Some(7), ..kernel_route("0.0.0.0/0", RouteKind::Unicast, &[]) },
        KernelRoute { metric: 30, ..multipath },
    ]);
    assert_eq!(backup_links(&kernel, "0.0.0.0/0"), [2]);
    assert_eq!(convert_and_build_snapshot(&kernel).0.unusable_route_and_rule_notes, [""; 0]);
}

#[test]
fn backup_keeps_own_source_and_mtu() {
    // Fails if a backup inherits the preferred source address or the MTU of the best route.
    let mut kernel = default_kernel_tables();
    kernel
        .routes
        .edit(route_via("0.0.0.0/0", 1), |routes, _| routes[0].preferred_source = Some(ip("10.1.0.1")));
    kernel.routes.push(KernelRoute {
        metric: 100,
        mtu: Some(1400),
        preferred_source: Some(ip("10.2.0.1")),
        ..route_via("0.0.0.0/0", 2)
    });
    let hop = NextHop { port: Some(PortId(1)), gateway: None, weight: 1, mtu: Some(1400) };
    let expected = RouteDetails {
        source_prefix: None,
        preferred_source: Some(ip("10.1.0.1").into()),
        backups: vec![BackupHop { hop, preferred_source: Some(ip("10.2.0.1").into()) }],
    };
    assert_eq!(convert_and_build_snapshot(&kernel).0.main_table.details(&net("0.0.0.0/0")), [expected]);
}

#[test]
fn details_stay_with_table_and_source_prefix() {
    // Fails if routes of different tables or source prefixes become backups of each other, or if a table
    // with a lower kernel id takes the place of the main table.
    let mut kernel = default_kernel_tables();
    let source_prefix: Option<Ipv6Net> = "fd01::/64".parse().ok();
    kernel.routes.extend([
        KernelRoute { table: 100, source_prefix, ..route_via("::/0", 1) },
        KernelRoute { table: 100, source_prefix, metric: 10, ..route_via("::/0", 2) },
        KernelRoute { table: 100, metric: 20, ..route_via("::/0", 1) },
        KernelRoute { table: 100, metric: 30, ..route_via("::/0", 3) },
    ]);
    kernel.rules.push(kernel_rule(9, "::/0", RuleAction::Lookup(100)));
    let converted = convert_and_build_snapshot(&kernel).0;
    assert!(converted.main_table.details(&net("::/0")).is_empty());
    let entries: Vec<(Option<Ipv6Net>, Vec<Option<PortId>>)> = converted.other_tables[0]
        .details(&net("::/0"))
        .iter()
        .map(|entry| (entry.source_prefix, entry.backups.iter().map(|backup| backup.hop.port).collect()))
        .collect();
    assert_eq!(entries, [(source_prefix, vec![Some(PortId(1))]), (None, vec![Some(PortId(2))])]);
}
