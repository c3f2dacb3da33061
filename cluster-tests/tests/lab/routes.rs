//! Tests that the node routes packets as the kernel would, with lost carrier, reject routes, policy rules and
//! nexthop objects.

use std::time::Duration;

use tidegate_lab::sys::run_in;
use tidegate_lab::traffic::{TcpEcho, check_echo, connect};

use crate::common::{
    TestLab, WAIT_TIMEOUT, rx_packets, sleep, start_kernel_lab, start_lab, wait_for, wait_until,
};

/// Fails if a route without carrier is treated as absent, which leaks internal traffic through the default
/// route. Also fails if the flow does not resume when the carrier returns.
#[lab_test]
fn carrier_loss_does_not_leak_via_default_route() {
    let lab = start_lab("cable", |spec| spec.second_path = true);
    let (node, server) = (lab.node(), lab.server());
    node.ip("route replace default via 10.81.3.10 dev inside2").unwrap();
    let flow = lab.start_numbered_flow(lab.server_v4(4000), Duration::from_millis(2));
    assert!(flow.wait_arrival(WAIT_TIMEOUT).is_some(), "nothing arrives at the start");
    let (gateway, dropped) = (&lab.plan().gateways.inside.ipv4, || lab.drop_count("port_down").unwrap());
    server.ip("link set eth0 down").unwrap();
    let first =
        wait_for("packets are dropped at the pulled port", || Some(dropped()).filter(|packets| *packets > 0));
    let before = rx_packets(&server, "eth1");
    wait_until("more of them", || dropped() >= first + 200);
    let leaked = rx_packets(&server, "eth1") - before;
    assert!(leaked < 50, "{leaked} packets left by the default route");
    server.ip("link set eth0 up").unwrap();
    server.ip(&format!("route replace default via {gateway} dev eth0")).unwrap();
    assert!(flow.wait_arrival(WAIT_TIMEOUT).is_some(), "the cable is back, the flow is not");
}

/// Returns the ICMP error that ping reports for an address covered by a route of type `route_type`, or `None` if
/// there is none.
fn icmp_error_for_route(lab: &TestLab, route_type: &str, is_v6: bool) -> Option<String> {
    let (prefix, address) = if is_v6 { ("fd82::/64", "fd82::1") } else { ("10.82.0.0/16", "10.82.0.1") };
    let family = if is_v6 { "-6" } else { "-4" };
    // This is `None` in a kernel lab, which has no daemon to query.
    let generation = || lab.status().ok()?["routes"]["generation"].as_u64();
    let before = generation();
    lab.node().ip(&format!("{family} route add {route_type} {prefix}")).unwrap();
    wait_until("the node hears of the route", || before.is_none() || generation() > before);
    // The workers learn the route slightly later.
    sleep(Duration::from_millis(500));
    let output =
        run_in(Some(&lab.client()), "ping", &[family, "-n", "-c", "1", "-W", "2", address]).unwrap().stdout;
    lab.node().ip(&format!("{family} route del {route_type} {prefix}")).unwrap();
    output.lines().find(|line| line.starts_with("From")).map(str::to_owned)
}

/// Fails if a reject route falls through to a less specific route, or if its ICMP error differs from the
/// kernel's.
#[lab_test]
fn reject_routes_match_kernel_icmp_errors() {
    let (tidegate, kernel) = (start_lab("refuse", |_| ()), start_kernel_lab("refusek", |_| ()));
    for key in ["net/ipv4/icmp_ratelimit", "net/ipv6/icmp/ratelimit"] {
        kernel.node().set_sysctl(key, "0").unwrap();
    }
    for route_type in ["unreachable", "prohibit", "blackhole", "throw"] {
        for is_v6 in [false, true] {
            let expected = icmp_error_for_route(&kernel, route_type, is_v6);
            assert_eq!(
                expected.is_none(),
                route_type == "blackhole",
                "the kernel says {expected:?} for {route_type}"
            );
            assert_eq!(icmp_error_for_route(&tidegate, route_type, is_v6), expected, "{route_type}");
        }
    }
}

/// Fails if one of these kinds of route is not used. Each is the only route to the address.
#[lab_test]
fn nexthop_objects_rules_and_ipv6_gateways_forward() {
    let lab = start_lab("ways", |_| ());
    let (node, server) = (lab.node(), lab.server());
    server.ip("address add 10.81.9.9/32 dev lo").unwrap();
    let address = "10.81.9.9:7000".parse().unwrap();
    let _echo = TcpEcho::start(&server, address).unwrap();
    node.ip("nexthop add id 7 via 10.81.2.10 dev inside").unwrap();
    node.set_sysctl("net/ipv4/nexthop_compat_mode", "0").unwrap();
    node.ip("route add default via 10.81.2.10 dev inside table 100").unwrap();
    for route_command in [
        "route add 10.81.9.9/32 nhid 7",
        "route add 10.81.9.9/32 via inet6 fd81:2::10 dev inside",
        "rule add from 10.81.1.0/24 lookup 100",
    ] {
        node.ip(route_command).unwrap();
        let mut stream =
            wait_for(route_command, || connect(&lab.client(), address, Duration::from_secs(1)).ok());
        check_echo(&mut stream, b"there and back", WAIT_TIMEOUT).unwrap();
        node.ip(&route_command.replacen(" add ", " del ", 1)).unwrap();
    }
    // An unsupported route must drop its traffic and be reported.
    node.ip("route add 10.81.9.9/32 encap ip id 5 dst 10.81.2.10 dev inside").unwrap();
    wait_until("a note", || {
        let status = lab.status().unwrap();
        let notes = status["routes"]["notes"].as_array().cloned().unwrap_or_default();
        notes.iter().any(|note| note.as_str().unwrap().contains("10.81.9.9/32"))
    });
    node.ip("route add default via 10.81.2.10 dev inside").unwrap();
    let before = lab.drop_count("route_refused").unwrap();
    assert!(connect(&lab.client(), address, Duration::from_secs(2)).is_err());
    assert!(lab.drop_count("route_refused").unwrap() > before);
}
