//! Tests that only the dataplane forwards, and that nothing is forwarded without it.

use std::time::Duration;

use tidegate_lab::lab::set_kernel_forwarding;
use tidegate_lab::sys::{Stop, run_in};
use tidegate_lab::traffic::{Churn, NumberedFlow, TcpEcho, UdpEcho, churn, connect, exchange};

use crate::common::{PATIENCE, TestLab, ip, kernel_forwarded, lab, pause, until};

/// Fails if the kernel forwards any transit packet, as shown by its forwarding counters, or if the node
/// leaves the forwarding sysctls on.
#[lab_test]
fn the_dataplane_forwards_and_the_kernel_does_not() {
    let lab = lab("plane", |_| ());
    let node = lab.node();
    for ifname in ["all", "default", "outside", "inside"] {
        for family in ["ipv4", "ipv6"] {
            let key = format!("net/{family}/conf/{ifname}/forwarding");
            // For IPv6, the per-interface setting only makes the kernel identify itself as a router.
            let wanted = if family == "ipv6" && ifname.ends_with("side") { "1" } else { "0" };
            until(&key, || node.sysctl(&key).unwrap() == wanted);
        }
    }
    let before = kernel_forwarded(&node);
    let received_before = received(&lab);
    for server in [lab.server_v4(7), lab.server_v6(7)] {
        let _echo = UdpEcho::start(&lab.server(), server).unwrap();
        assert_eq!(lab.answered(server, 20_000..20_200), 200, "{server}");
        let source = if server.is_ipv4() { &lab.plan().client.ipv4 } else { &lab.plan().client.ipv6 };
        let plan =
            Churn { sources: vec![ip(source)], server: server.ip(), ..lab.churn_plan(200, 8, 8000..8002) };
        let report = churn(&lab.client(), &lab.server(), &plan, &Stop::default()).unwrap();
        assert_eq!(report.failed, 0, "{:?}", report.errors);
    }
    assert_eq!(kernel_forwarded(&node), before, "the kernel forwarded something");
    // 400 echoes of two datagrams each, and 400 connections of at least eight segments each.
    until("the ports have seen the traffic", || received(&lab) - received_before >= 400 * 2 + 400 * 8);
}

/// Fails if the XDP program does not outlive the daemon, so that datagrams arrive once kernel forwarding is
/// forced on. Also fails if the program drops ARP or ping for the node itself, or if the leftover program or
/// socket breaks a restart.
#[lab_test]
fn kill_9_forwards_nothing_and_a_restart_forwards_again() {
    let mut lab = lab("kill", |_| ());
    let (client, server, node) = (lab.client(), lab.server(), lab.node());
    let every = Duration::from_millis(1);
    let flows = [lab.numbered(lab.server_v4(4000), every), lab.numbered(lab.server_v6(4000), every)];
    let to_client = (ip(&lab.plan().client.ipv4), 4001).into();
    let back = NumberedFlow::start(&server, &client, to_client, every).unwrap();
    for flow in &flows {
        assert!(flow.wait_arrival(PATIENCE).is_some(), "nothing arrives before the kill");
    }

    lab.daemon().unwrap().kill().unwrap();
    let reaped_at: Vec<u64> = flows.iter().map(NumberedFlow::next).collect();
    let nothing_arrived = |when: &str| {
        for (flow, number) in flows.iter().zip(&reaped_at) {
            let from = flow.next();
            until("the sender goes on", || flow.next() > from + 500);
            assert_eq!(flow.arrived_since(*number), 0, "sent after the process was reaped, arrived {when}");
        }
        assert_eq!(back.arrived(), 0, "from the server, {when}");
    };
    pause(Duration::from_millis(500));
    nothing_arrived("with kernel forwarding off");
    set_kernel_forwarding(&node, true).unwrap();
    pause(Duration::from_millis(500));
    nothing_arrived("with kernel forwarding forced on");
    node_answers(&lab);
    set_kernel_forwarding(&node, false).unwrap();

    lab.restart(&Stop::default()).unwrap();
    for flow in &flows {
        assert!(flow.wait_arrival(PATIENCE).is_some(), "a restart does not forward");
    }
    for address in [lab.server_v4(7000), lab.server_v6(7000)] {
        let _echo = TcpEcho::start(&server, address).unwrap();
        let mut stream = connect(&client, address, PATIENCE).unwrap();
        exchange(&mut stream, b"after the restart", PATIENCE).unwrap();
    }
}

/// Fails if the forwarding sysctls alone, with no daemon and no XDP program, let a packet through. The
/// per-interface IPv6 router setting must not enable forwarding.
#[lab_test]
fn without_daemon_and_programs_the_kernel_forwards_nothing() {
    let mut lab = lab("wall", |_| ());
    let node = lab.node();
    let every = Duration::from_millis(1);
    let flows = [lab.server_v4(4000), lab.server_v6(4000)].map(|address| lab.numbered(address, every));
    for flow in &flows {
        assert!(flow.wait_arrival(PATIENCE).is_some(), "nothing arrives at the start");
    }
    lab.daemon().unwrap().kill().unwrap();
    for port in ["outside", "inside"] {
        node.ip(&format!("link set dev {port} xdp off")).unwrap();
    }
    let before = kernel_forwarded(&node);
    let taken_off: Vec<u64> = flows.iter().map(NumberedFlow::next).collect();
    for (flow, number) in flows.iter().zip(taken_off) {
        until("the sender goes on", || flow.next() > number + 1000);
        assert_eq!(flow.arrived_since(number), 0);
    }
    assert_eq!(kernel_forwarded(&node), before);
    // Control: the packets do reach the kernel, because they arrive once forwarding is on.
    set_kernel_forwarding(&node, true).unwrap();
    for flow in &flows {
        assert!(flow.wait_arrival(PATIENCE).is_some(), "the test has lost its point");
    }
}

/// Flushes both hosts' neighbour caches, and asserts that the node answers ARP, neighbour discovery and ping.
fn node_answers(lab: &TestLab) {
    let gateways = &lab.plan().gateways;
    for (host, gateway) in [(lab.client(), &gateways.outside), (lab.server(), &gateways.inside)] {
        host.ip("neigh flush dev eth0").unwrap();
        for address in [&gateway.ipv4, &gateway.ipv6] {
            let ping = run_in(Some(&host), "ping", &["-c", "2", "-i", "0.2", "-W", "10", address]).unwrap();
            assert!(ping.success, "{} does not reach {address}: {}", host.name(), ping.stdout);
        }
    }
}

fn received(lab: &TestLab) -> u64 {
    let list = lab.json(&["port", "list"]).unwrap();
    list["ports"].as_array().unwrap().iter().map(|port| port["rx_packets"].as_u64().unwrap()).sum()
}
