use super::*;
use crate::kernel::KernelLink;
use std::net::IpAddr;
use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::route::{PortInfo, Resolution, RouteKey, Snapshot, SnapshotBuilder};

fn net(text: &str) -> IpNet {
    text.parse().unwrap()
}

fn route(prefix: &str, kind: RouteKind, links: &[u32]) -> KernelRoute {
    let hop = |link: &u32| Hop { link: *link, gateway: None, weight: 1, dead: false, encapsulated: false };
    let hops = links.iter().map(hop).collect();
    let (table, prefix, source, metric) = (MAIN, net(prefix), None, 0);
    KernelRoute { table, prefix, source, metric, kind, hops, next_hop: None, mtu: None, connected: false }
}

fn via(prefix: &str, link: u32) -> KernelRoute {
    route(prefix, RouteKind::Unicast, &[link])
}

fn rule(priority: u32, from: &str, action: RuleAction) -> KernelRule {
    let from = net(from);
    KernelRule {
        priority,
        from,
        to: any(from),
        input: None,
        not: false,
        never: false,
        vrf: false,
        unknown: String::new(),
        longer_than: None,
        action,
    }
}

/// Returns a kernel state with the default routing rules and default routes via link 1. Links 1 to 3 are
/// `PortId` 0 to 2, and link 9 is not a configured interface.
fn kernel() -> Kernel {
    let mut kernel = Kernel::default();
    for any in ["0.0.0.0/0", "::/0"] {
        let tables = [(0, LOCAL), (32_766, MAIN), (32_767, 253)];
        kernel.rules.extend(tables.map(|(priority, table)| rule(priority, any, RuleAction::Ask(table))));
        kernel.routes.push(via(any, 1));
    }
    for index in [1, 2, 3, 9] {
        let link = KernelLink {
            index,
            name: format!("eth{index}"),
            mac: None,
            mtu: 1500,
            admin_up: true,
            up: true,
            in_vrf: false,
            is_vlan: false,
        };
        kernel.links.insert(index, link);
    }
    kernel
}

fn derived(kernel: &Kernel) -> (KernelRoutes, Snapshot) {
    let by_link = (0..3).map(|port| (u32::from(port) + 1, PortId(port))).collect();
    let found = routes(kernel, &by_link);
    let mut b = SnapshotBuilder::new(1);
    for id in by_link.into_values() {
        let (name, mac) = ("".into(), Default::default());
        let (mtu, up, zone, ipv4, ipv6, partial_checksums) = (1500, true, None, None, None, false);
        b.port(PortInfo { id, name, mac, mtu, up, zone, ipv4, ipv6, partial_checksums });
    }
    for (id, table) in (0..).zip(std::iter::once(&found.main).chain(&found.others)) {
        for (prefix, route) in table {
            b.route_in(TableId(id), *prefix, route.clone());
        }
    }
    b.rules(found.rules.iter().cloned());
    (found, b.build())
}

/// Returns the egress link for a packet that arrived on link 3.
fn way(kernel: &Kernel, src: &str, dst: &str) -> Result<u8, DropReason> {
    let addr = |text: &str| text.parse::<IpAddr>().unwrap().into();
    let key = RouteKey { src: addr(src), dst: addr(dst), input: Some(PortId(2)) };
    match derived(kernel).1.resolve(&key, 0) {
        Resolution::Way { port, .. } => Ok(port.0 + 1),
        Resolution::No(reason) => Err(reason),
    }
}

fn to(kernel: &Kernel, dst: &str) -> Result<u8, DropReason> {
    way(kernel, if dst.contains(':') { "fd99::1" } else { "10.99.0.1" }, dst)
}

const REFUSED: Result<u8, DropReason> = Err(DropReason::RouteRefused);

#[test]
fn the_lowest_metric_wins_and_dead_ways_do_not_count() {
    // Fails if metrics are compared in the wrong order or dead next hops are used.
    let mut k = kernel();
    k.routes.push(KernelRoute { metric: 200, ..via("10.1.0.0/16", 2) });
    k.routes.push(KernelRoute { metric: 100, ..via("10.1.0.0/16", 3) });
    assert_eq!(to(&k, "10.1.0.1"), Ok(3));
    k.routes.last_mut().unwrap().hops[0].dead = true;
    assert_eq!(to(&k, "10.1.0.1"), Ok(2));
}

#[test]
fn refusals_and_foreign_interfaces_are_kept_apart() {
    // Fails if reject route types are confused, or if a route via an unconfigured interface falls through to
    // a less specific route.
    let mut k = kernel();
    k.routes.push(route("10.9.0.0/16", RouteKind::Blackhole, &[]));
    k.routes.push(route("10.8.0.0/16", RouteKind::Prohibit, &[]));
    k.routes.push(route("10.7.0.0/16", RouteKind::Throw, &[]));
    k.routes.push(via("10.6.0.0/16", 9));
    k.routes.push(KernelRoute { connected: true, ..via("10.5.0.0/16", 9) });
    let (found, _) = derived(&k);
    assert_eq!(found.main[&net("10.9.0.0/16")], Route::Blackhole);
    assert_eq!(found.main[&net("10.8.0.0/16")], Route::Prohibit);
    assert_eq!(to(&k, "10.7.0.1"), Err(DropReason::NoRoute));
    assert_eq!(to(&k, "10.6.0.1"), Err(DropReason::NoRoute));
    assert_eq!(
        found.notes,
        ["route 10.6.0.0/16 uses interface eth9, which is not a configured [[port]]; matching packets are \
             dropped"]
    );
}

#[test]
fn what_cannot_be_followed_is_refused_and_named() {
    // Fails if an unsupported route is skipped, so that its packets take the default route.
    let mut k = kernel();
    k.routes.push(via("10.1.0.0/16", 2));
    k.routes.last_mut().unwrap().hops[0].encapsulated = true;
    k.routes.push(KernelRoute { table: LOCAL, ..route("10.2.0.0/16", RouteKind::Local, &[]) });
    k.routes.push(route("10.3.0.0/16", RouteKind::NotFollowed("because"), &[]));
    k.routes.push(KernelRoute { next_hop: Some(7), ..route("10.4.0.0/16", RouteKind::Unicast, &[]) });
    for dst in ["10.1.0.1", "10.2.0.1", "10.3.0.1", "10.4.0.1"] {
        assert_eq!(to(&k, dst), REFUSED, "{dst}");
    }
    let notes = derived(&k).0.notes;
    assert_eq!(notes.len(), 4, "{notes:?}");
    assert!(notes.contains(
        &"the dataplane cannot use route 10.3.0.0/16 (because); matching packets are dropped".to_owned()
    ));
    let more = (0..20).map(|n| route(&format!("10.50.{n}.0/24"), RouteKind::NotFollowed("because"), &[]));
    k.routes.extend(more);
    let notes = derived(&k).0.notes;
    assert_eq!(notes.len(), NAMED + 1);
    assert!(
        notes[NAMED].starts_with("Tidegate cannot use 16 more of the kernel's routes (not listed here)."),
        "{notes:?}"
    );
    // If one next hop of a multipath route uses encapsulation, the others remain usable.
    let mut two = route("10.1.0.0/16", RouteKind::Unicast, &[2, 3]);
    two.hops[0].encapsulated = true;
    k.routes = vec![two];
    assert_eq!(to(&k, "10.1.0.1"), Ok(3));
}

#[test]
fn nexthop_objects_say_where_their_routes_lead() {
    // Fails if the nexthop ID is not resolved, or a group's weights are lost.
    let mut k = kernel();
    let way = |link| Hop { link, gateway: None, weight: 1, dead: false, encapsulated: false };
    k.next_hops.insert(7, NextHopObject::Way(way(2)));
    k.next_hops.insert(8, NextHopObject::Way(way(3)));
    k.next_hops.insert(9, NextHopObject::Group(vec![(7, 1), (8, 5)]));
    k.routes.push(KernelRoute { next_hop: Some(7), ..route("10.1.0.0/16", RouteKind::Unicast, &[]) });
    k.routes.push(KernelRoute { next_hop: Some(9), ..route("10.2.0.0/16", RouteKind::Unicast, &[]) });
    assert_eq!(to(&k, "10.1.0.1"), Ok(2));
    let Route::Via(hops) = &derived(&k).0.main[&net("10.2.0.0/16")] else { panic!() };
    let ways: Vec<_> = hops.iter().map(|hop| (hop.port, hop.weight)).collect();
    assert_eq!(ways, [(Some(PortId(1)), 1), (Some(PortId(2)), 5)]);
}

#[test]
fn a_route_for_some_sources_counts_for_them_alone() {
    // Fails if the source prefix is ignored, so that the route applies to all sources or to none.
    let mut k = kernel();
    k.routes.push(KernelRoute { source: "fd01::/64".parse().ok(), ..via("::/0", 2) });
    k.routes.push(KernelRoute { source: "fd01::/64".parse().ok(), ..via("fd07::/64", 3) });
    assert_eq!(way(&k, "fd01::5", "fd08::1"), Ok(2));
    assert_eq!(way(&k, "fd01::5", "fd07::1"), Ok(3));
    assert_eq!(way(&k, "fd02::5", "fd07::1"), Ok(1));
}

#[test]
fn rules_are_followed_as_far_as_they_look_at_what_is_known() {
    // Fails if a rule's table is not read, a rule for locally generated packets is applied, or an fwmark
    // selector is ignored.
    let mut k = kernel();
    k.routes.push(KernelRoute { table: 100, ..via("0.0.0.0/0", 2) });
    let all = "0.0.0.0/0";
    let local = KernelRule { never: true, ..rule(10, all, RuleAction::Blackhole) };
    let not_port = KernelRule { input: Some("eth9".into()), ..rule(11, all, RuleAction::Blackhole) };
    let by_port = KernelRule { input: Some("eth3".into()), ..rule(12, "10.3.0.0/16", RuleAction::Prohibit) };
    let table = rule(13, "10.1.0.0/16", RuleAction::Ask(100));
    let empty = rule(14, all, RuleAction::Ask(101));
    k.rules.splice(1..1, [local, not_port, by_port, table, empty]);
    assert_eq!(way(&k, "10.1.0.5", "10.7.0.1"), Ok(2));
    assert_eq!(way(&k, "10.2.0.5", "10.7.0.1"), Ok(1));
    assert_eq!(way(&k, "10.3.0.5", "10.7.0.1"), REFUSED);
    assert_eq!(derived(&k).0.notes, [""; 0]);
    let marked = KernelRule { unknown: "fwmark 0x1".into(), ..rule(15, all, RuleAction::Ask(100)) };
    k.rules.insert(1, marked);
    assert_eq!(way(&k, "10.2.0.5", "10.7.0.1"), REFUSED);
    let notes = derived(&k).0.notes;
    assert!(notes[0].starts_with("routing rule 15 (see `ip rule`) matches on fwmark 0x1"), "{notes:?}");
}

#[test]
fn what_comes_in_by_a_vrf_is_refused() {
    // Fails if packets from a VRF interface are looked up in the main table.
    let mut k = kernel();
    k.rules.insert(1, KernelRule { vrf: true, never: true, ..rule(1000, "0.0.0.0/0", RuleAction::Ask(0)) });
    assert_eq!(to(&k, "10.7.0.1"), Ok(1));
    k.links.get_mut(&3).unwrap().in_vrf = true;
    assert_eq!((to(&k, "10.7.0.1"), to(&k, "fd07::1")), (REFUSED, REFUSED));
    assert_eq!(derived(&k).0.notes.len(), 1);
}
