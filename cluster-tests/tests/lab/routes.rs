//! Tests that the node routes packets as the kernel would, with lost carrier, reject routes, policy rules and
//! nexthop objects.

use std::time::Duration;

use tidegate_lab::sys::run_in;
use tidegate_lab::traffic::{TcpEcho, connect, exchange};

use crate::common::{PATIENCE, TestLab, eventually, kernel_lab, lab, pause, received, until};

/// Fails if a route without carrier is treated as absent, which leaks internal traffic through the default
/// route. Also fails if the flow does not resume when the carrier returns.
#[lab_test]
fn a_pulled_cable_does_not_send_packets_by_the_default_route() {
    let lab = lab("cable", |spec| spec.second_path = true);
    let (node, server) = (lab.node(), lab.server());
    node.ip("route replace default via 10.81.3.10 dev inside2").unwrap();
    let flow = lab.numbered(lab.server_v4(4000), Duration::from_millis(2));
    assert!(flow.wait_arrival(PATIENCE).is_some(), "nothing arrives at the start");
    let (gateway, dropped) = (&lab.plan().gateways.inside.ipv4, || lab.drops("port_down").unwrap());
    server.ip("link set eth0 down").unwrap();
    let first = eventually("packets are dropped at the pulled port", || {
        Some(dropped()).filter(|packets| *packets > 0)
    });
    let before = received(&server, "eth1");
    until("more of them", || dropped() >= first + 200);
    let elsewhere = received(&server, "eth1") - before;
    assert!(elsewhere < 50, "{elsewhere} packets left by the default route");
    server.ip("link set eth0 up").unwrap();
    server.ip(&format!("route replace default via {gateway} dev eth0")).unwrap();
    assert!(flow.wait_arrival(PATIENCE).is_some(), "the cable is back, the flow is not");
}

/// Returns the ICMP error that ping reports for an address covered by a route of type `kind`, or `None` if
/// there is none.
fn told(lab: &TestLab, kind: &str, v6: bool) -> Option<String> {
    let (prefix, address) = if v6 { ("fd82::/64", "fd82::1") } else { ("10.82.0.0/16", "10.82.0.1") };
    let family = if v6 { "-6" } else { "-4" };
    // This is `None` in a kernel lab, which has no daemon to query.
    let generation = || lab.json(&["status"]).ok()?["routes"]["generation"].as_u64();
    let before = generation();
    lab.node().ip(&format!("{family} route add {kind} {prefix}")).unwrap();
    until("the node hears of the route", || before.is_none() || generation() > before);
    // The workers learn the route slightly later.
    pause(Duration::from_millis(500));
    let said =
        run_in(Some(&lab.client()), "ping", &[family, "-n", "-c", "1", "-W", "2", address]).unwrap().stdout;
    lab.node().ip(&format!("{family} route del {kind} {prefix}")).unwrap();
    said.lines().find(|line| line.starts_with("From")).map(str::to_owned)
}

/// Fails if a reject route falls through to a less specific route, or if its ICMP error differs from the
/// kernel's.
#[lab_test]
fn routes_that_refuse_answer_as_the_kernel_does() {
    let (ours, kernels) = (lab("refuse", |_| ()), kernel_lab("refusek", |_| ()));
    for key in ["net/ipv4/icmp_ratelimit", "net/ipv6/icmp/ratelimit"] {
        kernels.node().set_sysctl(key, "0").unwrap();
    }
    for kind in ["unreachable", "prohibit", "blackhole", "throw"] {
        for v6 in [false, true] {
            let right = told(&kernels, kind, v6);
            assert_eq!(right.is_none(), kind == "blackhole", "the kernel says {right:?} for {kind}");
            assert_eq!(told(&ours, kind, v6), right, "{kind}");
        }
    }
}

/// Fails if one of these kinds of route is not used. Each is the only route to the address.
#[lab_test]
fn nexthop_objects_tables_and_gateways_of_the_other_family_carry_packets() {
    let lab = lab("ways", |_| ());
    let (node, server) = (lab.node(), lab.server());
    server.ip("address add 10.81.9.9/32 dev lo").unwrap();
    let address = "10.81.9.9:7000".parse().unwrap();
    let _echo = TcpEcho::start(&server, address).unwrap();
    node.ip("nexthop add id 7 via 10.81.2.10 dev inside").unwrap();
    node.set_sysctl("net/ipv4/nexthop_compat_mode", "0").unwrap();
    node.ip("route add default via 10.81.2.10 dev inside table 100").unwrap();
    for way in [
        "route add 10.81.9.9/32 nhid 7",
        "route add 10.81.9.9/32 via inet6 fd81:2::10 dev inside",
        "rule add from 10.81.1.0/24 lookup 100",
    ] {
        node.ip(way).unwrap();
        let mut stream = eventually(way, || connect(&lab.client(), address, Duration::from_secs(1)).ok());
        exchange(&mut stream, b"there and back", PATIENCE).unwrap();
        node.ip(&way.replacen(" add ", " del ", 1)).unwrap();
    }
    // An unsupported route must drop its traffic and be reported.
    node.ip("route add 10.81.9.9/32 encap ip id 5 dst 10.81.2.10 dev inside").unwrap();
    until("a note", || {
        let status = lab.json(&["status"]).unwrap();
        let notes = status["routes"]["notes"].as_array().cloned().unwrap_or_default();
        notes.iter().any(|note| note.as_str().unwrap().contains("10.81.9.9/32"))
    });
    node.ip("route add default via 10.81.2.10 dev inside").unwrap();
    let before = lab.drops("route_refused").unwrap();
    assert!(connect(&lab.client(), address, Duration::from_secs(2)).is_err());
    assert!(lab.drops("route_refused").unwrap() > before);
}
