//! Tests that only the dataplane forwards, and that nothing is forwarded without it.

use std::time::Duration;

use tidegate_lab::lab::set_kernel_forwarding;
use tidegate_lab::sys::{Netns, StopFlag, run_in};
use tidegate_lab::traffic::{ChurnSpec, NumberedFlow, TcpEcho, UdpEcho, check_echo, connect, run_churn};

use crate::common::{
    TestLab, WAIT_TIMEOUT, kernel_forwarded_packets, parse_ip, sleep, start_lab, wait_until,
};

/// Fails if the forwarding sysctls alone, with no daemon and no XDP program, let a packet through. The
/// per-interface IPv6 router setting must not enable forwarding.
#[lab_test]
fn kernel_forwards_nothing_without_daemon_or_xdp() {
    let mut lab = start_lab("wall", |_| ());
    let node = lab.node();
    let interval = Duration::from_millis(1);
    let flows =
        [lab.server_v4(4000), lab.server_v6(4000)].map(|address| lab.start_numbered_flow(address, interval));
    for flow in &flows {
        assert!(flow.wait_arrival(WAIT_TIMEOUT).is_some(), "nothing arrives at the start");
    }
    lab.daemon().unwrap().kill().unwrap();
    assert!(lab.member(1).tidegate(&["port", "release", "--keep-rules"]).unwrap().success);
    remove_forward_chain(&node);
    let before = kernel_forwarded_packets(&node);
    let sequences_at_detach: Vec<u64> = flows.iter().map(NumberedFlow::next_sequence).collect();
    for (flow, number) in flows.iter().zip(sequences_at_detach) {
        wait_until("the sender goes on", || flow.next_sequence() > number + 1000);
        assert_eq!(flow.received_since(number), 0);
    }
    assert_eq!(kernel_forwarded_packets(&node), before);
    // Control: the packets do reach the kernel, because they arrive once forwarding is on.
    set_kernel_forwarding(&node, true).unwrap();
    for flow in &flows {
        assert!(flow.wait_arrival(WAIT_TIMEOUT).is_some(), "the test has lost its point");
    }
}

/// Fails if the kernel forwards to or from a firewall interface when only the forward chain is left, or if
/// `port release` frees the wrong interfaces.
#[lab_test]
fn forward_chain_holds_until_release() {
    let mut lab = start_lab("chain", |_| ());
    let node = lab.node();
    let has_chain = || run_in(Some(&node), "nft", &["list chain inet tidegate forward"]).unwrap().success;
    wait_until("the chain is loaded", has_chain);
    remove_forward_chain(&node);
    wait_until("the daemon restores the chain", has_chain);
    lab.daemon().unwrap().kill().unwrap();
    let release = |argument| assert!(lab.member(1).tidegate(&["port", "release", argument]).unwrap().success);
    release("--keep-rules");
    release("outside");
    set_kernel_forwarding(&node, true).unwrap();
    let interval = Duration::from_millis(1);
    let to_client = (parse_ip(&lab.plan().client.ipv4), 4001).into();
    let flows = [
        lab.start_numbered_flow(lab.server_v4(4000), interval),
        lab.start_numbered_flow(lab.server_v6(4000), interval),
        NumberedFlow::start(&lab.server(), &lab.client(), to_client, interval).unwrap(),
    ];
    for flow in &flows {
        wait_until("the sender goes on", || flow.next_sequence() > 500);
        assert_eq!(flow.received_count(), 0);
    }
    release("inside");
    assert!(flows.iter().all(|flow| flow.wait_arrival(WAIT_TIMEOUT).is_some()));
}

/// With `br_netfilter`, bridged frames pass the forward hook. Fails if the chain drops them.
#[lab_test]
fn forward_chain_passes_bridged_frames() {
    let lab = start_lab("bridged", |_| ());
    let node = lab.node();
    wait_until("the chain is loaded", || {
        run_in(Some(&node), "nft", &["list chain inet tidegate forward"]).unwrap().success
    });
    node.ip("link delete inside").unwrap();
    node.ip("link add inside up type bridge nf_call_iptables 1").unwrap();
    for (number, host) in [(1, lab.client()), (2, lab.server())] {
        node.ip(&format!(
            "link add member{number} up master inside type veth peer name bridged netns {}",
            host.name()
        ))
        .unwrap();
        host.ip(&format!("address add 10.77.0.{number}/24 dev bridged")).unwrap();
        host.ip("link set bridged up").unwrap();
    }
    wait_until("the hosts reach each other", || {
        run_in(Some(&lab.client()), "ping", &["-c", "1", "-W", "1", "10.77.0.2"]).unwrap().success
    });
}

/// Fails if a running flow continues in the clear after an IPsec policy appears, or if `status` hides the drops.
#[lab_test]
fn ipsec_policy_stops_cleartext() {
    let lab = start_lab("ipsec", |_| ());
    let flow = lab.start_numbered_flow(lab.server_v4(4000), Duration::from_millis(1));
    assert!(flow.wait_arrival(WAIT_TIMEOUT).is_some());
    lab.node().ip(&format!("xfrm policy add dst {} dir out tmpl proto esp", lab.plan().server.ipv4)).unwrap();
    wait_until("status reports the drops", || {
        let status = lab.tidegate(&["status"]).unwrap();
        status.code == Some(5) && status.stdout.contains("ipsec_required")
    });
    let first = flow.next_sequence();
    wait_until("the drops are counted", || lab.member(1).drop_count("ipsec_required").unwrap() > 0);
    wait_until("the sender goes on", || flow.next_sequence() > first + 200);
    assert_eq!(flow.received_since(first), 0);
    lab.node().ip("xfrm policy flush").unwrap();
    assert!(flow.wait_arrival(WAIT_TIMEOUT).is_some());
    wait_until("the node is healthy", || lab.tidegate(&["status"]).unwrap().success);
}

fn remove_forward_chain(node: &Netns) {
    assert!(run_in(Some(node), "nft", &["flush ruleset"]).unwrap().success);
}

/// Flushes both hosts' neighbour caches, and asserts that the node answers ARP, neighbour discovery and ping.
fn assert_node_answers_pings(lab: &TestLab) {
    let gateways = &lab.plan().gateways;
    for (host, gateway) in [(lab.client(), &gateways.outside), (lab.server(), &gateways.inside)] {
        host.ip("neigh flush dev eth0").unwrap();
        for address in [&gateway.ipv4, &gateway.ipv6] {
            let ping = run_in(Some(&host), "ping", &["-c", "2", "-i", "0.2", "-W", "10", address]).unwrap();
            assert!(ping.success, "{} does not reach {address}: {}", host.name(), ping.stdout);
        }
    }
}

fn total_rx_packets(lab: &TestLab) -> u64 {
    let list = lab.get("/v1/ports").unwrap();
    list["ports"].as_array().unwrap().iter().map(|port| port["rx_packets"].as_u64().unwrap()).sum()
}

mod both_hooks {
    use super::*;

    /// Fails if the kernel forwards any transit packet, as shown by its forwarding counters, or if the node
    /// leaves the forwarding sysctls on.
    #[lab_test]
    fn dataplane_forwards_and_kernel_does_not() {
        let lab = start_lab("plane", |_| ());
        let node = lab.node();
        for ifname in ["all", "default", "outside", "inside"] {
            for family in ["ipv4", "ipv6"] {
                let key = format!("net/{family}/conf/{ifname}/forwarding");
                // For IPv6, the per-interface setting only makes the kernel identify itself as a router.
                let expected = if family == "ipv6" && ifname.ends_with("side") { "1" } else { "0" };
                wait_until(&key, || node.sysctl(&key).unwrap() == expected);
            }
        }
        let before = kernel_forwarded_packets(&node);
        let received_before = total_rx_packets(&lab);
        for server in [lab.server_v4(7), lab.server_v6(7)] {
            let _echo = UdpEcho::start(&lab.server(), server).unwrap();
            assert_eq!(lab.count_answered_flows(server, 20_000..20_200), 200, "{server}");
            let source = if server.is_ipv4() { &lab.plan().client.ipv4 } else { &lab.plan().client.ipv6 };
            let plan = ChurnSpec {
                sources: vec![parse_ip(source)],
                server: server.ip(),
                ..lab.churn_spec(200, 8, 8000..8002)
            };
            let report = run_churn(&lab.client(), &lab.server(), &plan, &StopFlag::default()).unwrap();
            assert_eq!(report.failed, 0, "{:?}", report.errors);
        }
        assert_eq!(kernel_forwarded_packets(&node), before, "the kernel forwarded something");
        // 400 echoes of two datagrams each, and 400 connections of at least eight segments each.
        wait_until("the ports have seen the traffic", || {
            total_rx_packets(&lab) - received_before >= 400 * 2 + 400 * 8
        });
    }
}

mod smoke {
    use super::*;

    mod both_hooks {
        use super::*;

        /// Fails if the XDP program does not outlive the daemon, so that datagrams arrive once kernel forwarding is
        /// forced on. Also fails if the program drops ARP or ping for the node itself, or if the leftover program or
        /// socket breaks a restart.
        #[lab_test]
        fn killed_daemon_fails_closed_until_restart() {
            let mut lab = start_lab("kill", |_| ());
            let (client, server, node) = (lab.client(), lab.server(), lab.node());
            let interval = Duration::from_millis(1);
            let flows = [
                lab.start_numbered_flow(lab.server_v4(4000), interval),
                lab.start_numbered_flow(lab.server_v6(4000), interval),
            ];
            let to_client = (parse_ip(&lab.plan().client.ipv4), 4001).into();
            let reverse_flow = NumberedFlow::start(&server, &client, to_client, interval).unwrap();
            for flow in &flows {
                assert!(flow.wait_arrival(WAIT_TIMEOUT).is_some(), "nothing arrives before the kill");
            }

            lab.daemon().unwrap().kill().unwrap();
            let sequences_at_kill: Vec<u64> = flows.iter().map(NumberedFlow::next_sequence).collect();
            let assert_nothing_arrived = |context: &str| {
                for (flow, number) in flows.iter().zip(&sequences_at_kill) {
                    let first_sequence = flow.next_sequence();
                    wait_until("the sender goes on", || flow.next_sequence() > first_sequence + 500);
                    assert_eq!(
                        flow.received_since(*number),
                        0,
                        "sent after the process was reaped, arrived {context}"
                    );
                }
                assert_eq!(reverse_flow.received_count(), 0, "from the server, {context}");
            };
            sleep(Duration::from_millis(500));
            assert_nothing_arrived("with kernel forwarding off");
            remove_forward_chain(&node);
            set_kernel_forwarding(&node, true).unwrap();
            sleep(Duration::from_millis(500));
            assert_nothing_arrived("with kernel forwarding forced on");
            assert_node_answers_pings(&lab);
            set_kernel_forwarding(&node, false).unwrap();

            lab.restart_daemon(&StopFlag::default()).unwrap();
            for flow in &flows {
                assert!(flow.wait_arrival(WAIT_TIMEOUT).is_some(), "a restart does not forward");
            }
            for address in [lab.server_v4(7000), lab.server_v6(7000)] {
                let _echo = TcpEcho::start(&server, address).unwrap();
                let mut stream = connect(&client, address, WAIT_TIMEOUT).unwrap();
                check_echo(&mut stream, b"after the restart", WAIT_TIMEOUT).unwrap();
            }
        }
    }
}
