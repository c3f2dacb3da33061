//! Tests that the node adapts to changes on an open interface, and that `status` and `drops` report lost
//! traffic.

use std::time::Duration;

use tidegate_lab::sys::{Netns, Stop, run_in};
use tidegate_lab::traffic::{NumberedFlow, UdpEcho};

use crate::common::{PATIENCE, TestLab, eventually, ip, lab, until};

fn run(netns: &Netns, command: &str) -> String {
    let mut words = command.split_whitespace();
    let program = words.next().unwrap();
    let output = run_in(Some(netns), program, &words.collect::<Vec<_>>()).unwrap();
    assert_eq!(output.code, Some(0), "{command}: {}", output.stderr);
    output.stdout
}

/// Returns the reasons for which `status` reports the node as degraded.
fn degraded(lab: &TestLab) -> Vec<String> {
    let status = lab.json(&["status"]).unwrap();
    status["degraded"].as_array().unwrap().iter().map(|why| why.as_str().unwrap().to_owned()).collect()
}

fn queues_of_outside(lab: &TestLab) -> u64 {
    lab.json(&["port", "list"]).unwrap()["ports"][0]["queues"].as_u64().unwrap()
}

/// Restarts the daemon with a single receive queue on the outside interface.
fn restart_with_one_queue(lab: &mut TestLab) {
    lab.daemon().unwrap().terminate().unwrap();
    run(&lab.node(), "ip link set dev outside xdp off");
    run(&lab.node(), "ethtool -L outside rx 1");
    lab.restart(&Stop::default()).unwrap();
}

/// Fails if flows on a queue that was added at run time are lost.
#[lab_test]
fn queues_that_come_while_the_node_runs_are_served() {
    let mut lab = lab("queues", |spec| (spec.queues, spec.workers) = (2, Some(1)));
    let (node, client) = (lab.node(), lab.client());
    run(&client, "ethtool -L eth0 tx 1");
    restart_with_one_queue(&mut lab);
    let _echo = UdpEcho::start(&lab.server(), lab.server_v4(7)).unwrap();
    let all_answer = |queues: u64, ports: std::ops::Range<u16>| {
        until("the port has them", || queues_of_outside(&lab) == queues);
        assert_eq!(lab.answered(lab.server_v4(7), ports), 100, "with {queues} queues");
        assert_eq!(degraded(&lab), Vec::<String>::new());
    };
    all_answer(1, 20_000..20_100);
    run(&node, "ethtool -L outside rx 2");
    run(&client, "ethtool -L eth0 tx 2");
    all_answer(2, 21_000..21_100);
}

/// Fails if an interface that drops oversized packets is reported as healthy, if no fix is suggested, or if
/// the drops are not counted.
#[lab_test]
fn an_mtu_above_the_packet_buffers_is_told_until_it_is_gone() {
    let lab = lab("mtu", |_| ());
    lab.node().ip("link set outside mtu 3000").unwrap();
    lab.client().ip("link set eth0 mtu 3000").unwrap();
    let server = &lab.plan().server.ipv4;
    until("large packets are counted", || {
        let large = ["-c", "1", "-W", "1", "-M", "do", "-s", "2500", server];
        run_in(Some(&lab.client()), "ping", &large).unwrap();
        lab.drops("port_too_large").unwrap() > 0
    });
    until("status names the cure", || {
        degraded(&lab).iter().any(|why| why.contains("`frames.size_bytes = 4096`"))
    });
    assert_eq!(lab.tidegate(&["status"]).unwrap().code, Some(5));
    lab.node().ip("link set outside mtu 1500").unwrap();
    lab.client().ip("link set eth0 mtu 1500").unwrap();
    until("nothing is wrong any more", || degraded(&lab).is_empty());
}

/// Fails if a detached XDP program is not reattached, or if the event is not counted.
#[lab_test]
fn a_program_that_somebody_takes_off_is_back_within_moments() {
    let lab = lab("off", |_| ());
    let flow =
        NumberedFlow::start(&lab.client(), &lab.server(), lab.server_v4(4000), Duration::from_millis(2));
    let flow = flow.unwrap();
    assert!(flow.wait_arrival(PATIENCE).is_some(), "nothing arrives at the start");
    run(&lab.node(), "ip link set dev outside xdp off");
    eventually("it is put back and counted", || {
        let labels = [("port", "outside"), ("cause", "program_put_back")];
        lab.metrics().unwrap().sum("tidegate_port_kernel_events_total", &labels).filter(|times| *times == 1.0)
    });
    assert!(run(&lab.node(), "ip -d link show dev outside").contains("name tidegate_xdp"));
    let next = flow.next();
    until("the flow goes on", || flow.arrived_since(next) > 100);
}

/// Fails if the kernel does not identify itself as a router, which makes hosts delete their learned default
/// route through it.
#[lab_test]
fn ipv6_hosts_see_a_router_in_the_node() {
    let lab = lab("router", |_| ());
    let (server, gateway) = (lab.server(), ip(&lab.plan().gateways.inside.ipv6).to_string());
    until("the neighbour is a router", || {
        run(&server, "ip -6 neigh flush dev eth0");
        run_in(Some(&server), "ping", &["-c", "1", "-W", "1", &gateway]).unwrap();
        let neighbours = run(&server, "ip -6 neigh show dev eth0");
        neighbours.lines().any(|line| line.starts_with(&gateway) && line.contains(" router "))
    });
}
