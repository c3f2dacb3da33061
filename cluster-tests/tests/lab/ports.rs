//! Tests that the node adapts to changes on an open interface, and that `status` and `drops` report lost
//! traffic.

use std::time::Duration;

use tidegate_lab::sys::{Netns, StopFlag, run_in};
use tidegate_lab::traffic::{NumberedFlow, UdpEcho};

use crate::common::{TestLab, WAIT_TIMEOUT, parse_ip, start_lab, wait_for, wait_until};

fn run_checked(netns: &Netns, command: &str) -> String {
    let mut arguments = command.split_whitespace();
    let program = arguments.next().unwrap();
    let output = run_in(Some(netns), program, &arguments.collect::<Vec<_>>()).unwrap();
    assert_eq!(output.code, Some(0), "{command}: {}", output.stderr);
    output.stdout
}

/// Returns the reasons for which `status` reports the node as degraded.
fn degraded_reasons(lab: &TestLab) -> Vec<String> {
    let status = lab.status().unwrap();
    status["degraded"].as_array().unwrap().iter().map(|reason| reason.as_str().unwrap().to_owned()).collect()
}

fn outside_queue_count(lab: &TestLab) -> u64 {
    lab.get("/v1/ports").unwrap()["ports"][0]["queues"].as_u64().unwrap()
}

/// Restarts the daemon with a single receive queue on the outside interface.
fn restart_with_one_queue(lab: &mut TestLab) {
    lab.daemon().unwrap().terminate().unwrap();
    run_checked(&lab.node(), "ip link set dev outside xdp off");
    run_checked(&lab.node(), "ethtool -L outside rx 1");
    lab.restart_daemon(&StopFlag::default()).unwrap();
}

/// Fails if flows on a queue that was added at run time are lost.
#[lab_test]
fn queues_added_at_runtime_are_served() {
    let mut lab = start_lab("queues", |spec| (spec.queues, spec.workers, spec.uses_tc) = (2, Some(1), false));
    let (node, client) = (lab.node(), lab.client());
    run_checked(&client, "ethtool -L eth0 tx 1");
    restart_with_one_queue(&mut lab);
    let _echo = UdpEcho::start(&lab.server(), lab.server_v4(7)).unwrap();
    let assert_all_answered = |queues: u64, ports: std::ops::Range<u16>| {
        wait_until("the port has them", || outside_queue_count(&lab) == queues);
        assert_eq!(lab.count_answered_flows(lab.server_v4(7), ports), 100, "with {queues} queues");
        assert_eq!(degraded_reasons(&lab), Vec::<String>::new());
    };
    assert_all_answered(1, 20_000..20_100);
    run_checked(&node, "ethtool -L outside rx 2");
    run_checked(&client, "ethtool -L eth0 tx 2");
    assert_all_answered(2, 21_000..21_100);
}

/// A link with this many names does not fit into a page. Fails if the daemon or libbpf misses the links after it in a dump.
#[lab_test]
fn ports_open_beside_a_link_with_many_names() {
    let mut lab = start_lab("altnames", |_| {});
    for number in 0..70 {
        run_checked(&lab.node(), &format!("ip link property add dev lo altname {number:0120}"));
    }
    lab.daemon().unwrap().terminate().unwrap();
    lab.restart_daemon(&StopFlag::default()).unwrap();
    let _echo = UdpEcho::start(&lab.server(), lab.server_v4(7)).unwrap();
    assert_eq!(lab.count_answered_flows(lab.server_v4(7), 20_000..20_010), 10);
    assert_eq!(degraded_reasons(&lab), Vec::<String>::new());
}

/// Fails if a detached XDP program is not reattached, or if the event is not counted.
#[lab_test]
fn detached_xdp_program_is_reattached() {
    let lab = start_lab("off", |spec| spec.uses_tc = false);
    let flow =
        NumberedFlow::start(&lab.client(), &lab.server(), lab.server_v4(4000), Duration::from_millis(2));
    let flow = flow.unwrap();
    assert!(flow.wait_arrival(WAIT_TIMEOUT).is_some(), "nothing arrives at the start");
    run_checked(&lab.node(), "ip link set dev outside xdp off");
    wait_for("it is put back and counted", || {
        let labels = [("port", "outside"), ("cause", "program_put_back")];
        lab.metrics().unwrap().sum("tidegate_port_kernel_events_total", &labels).filter(|times| *times == 1.0)
    });
    assert!(run_checked(&lab.node(), "ip -d link show dev outside").contains("name tidegate_xdp"));
    let next = flow.next_sequence();
    wait_until("the flow goes on", || flow.received_since(next) > 100);
}

/// Fails if the kernel does not identify itself as a router, which makes hosts delete their learned default
/// route through it.
#[lab_test]
fn node_identifies_as_ipv6_router() {
    let lab = start_lab("router", |_| ());
    let (server, gateway) = (lab.server(), parse_ip(&lab.plan().gateways.inside.ipv6).to_string());
    wait_until("the neighbour is a router", || {
        run_checked(&server, "ip -6 neigh flush dev eth0");
        run_in(Some(&server), "ping", &["-c", "1", "-W", "1", &gateway]).unwrap();
        let neighbours = run_checked(&server, "ip -6 neigh show dev eth0");
        neighbours.lines().any(|line| line.starts_with(&gateway) && line.contains(" router "))
    });
}

mod jumbo {
    use super::*;

    /// Fails if the node does not follow an MTU that grows beyond one packet buffer and shrinks again.
    #[lab_test]
    fn mtu_changes_are_followed() {
        let lab = start_lab("mtu", |_| ());
        for mtu in [3000, 1500] {
            for (netns, interface) in [
                (lab.client(), "eth0"),
                (lab.server(), "eth0"),
                (lab.node(), "outside"),
                (lab.node(), "inside"),
            ] {
                netns.ip(&format!("link set {interface} mtu {mtu}")).unwrap();
            }
            let size = (mtu - 28).to_string();
            wait_until(&format!("a packet of {mtu} bytes passes"), || {
                // The client may have learned a path MTU while only one interface had changed.
                lab.client().ip("route flush cache").unwrap();
                let arguments = ["-c", "1", "-W", "1", "-M", "do", "-s", &size, &lab.plan().server.ipv4];
                run_in(Some(&lab.client()), "ping", &arguments).unwrap().success
            });
            wait_until("the node is healthy", || degraded_reasons(&lab).is_empty());
        }
    }
}
