//! Tests of TC mode: the choice of the hook, the operator's own tc configuration, and failing closed.

mod attachment;
mod guests;
mod hidden_tags;

use std::time::Duration;

use serde_json::Value;
use tidegate_lab::lab::Routing;
use tidegate_lab::sys::{Netns, StopFlag, run_in};
use tidegate_lab::traffic::{NumberedFlow, TcpEcho, check_echo, connect};

use crate::common::{TestLab, WAIT_TIMEOUT, start_lab, wait_until};

fn shell(netns: &Netns, command: &str) -> String {
    let output = run_in(Some(netns), "sh", &["-ec", command]).unwrap();
    assert!(output.success, "{command}: {}", output.stderr);
    output.stdout
}

/// Returns one line for each TC program on the outside interface.
fn tc_programs(lab: &TestLab) -> String {
    let script = include_str!("../../namespaces/tc-programs.sh");
    run_in(Some(&lab.node()), "sh", &["-c", script, "sh", "outside"]).unwrap().stdout
}

fn tc_lab(test: &str) -> TestLab {
    start_lab(test, |spec| (spec.uses_tc, spec.no_fastpath_reason) = (true, None))
}

fn outside_port(lab: &TestLab) -> Value {
    lab.get("/v1/ports").unwrap()["ports"][0].take()
}

fn outside_events(lab: &TestLab, cause: &str) -> u64 {
    lab.metric_sum("tidegate_port_kernel_events_total", &[("port", "outside"), ("cause", cause)])
}

fn start_flow(lab: &TestLab) -> NumberedFlow {
    let flow = lab.start_numbered_flow(lab.server_v4(4000), Duration::from_millis(2));
    assert_flows(&flow);
    flow
}

fn assert_flows(flow: &NumberedFlow) {
    let next = flow.next_sequence();
    wait_until("the flow goes on", || flow.received_since(next) > 20);
}

/// Echoes 12 MB in GSO packets over IPv4 and IPv6, and checks that the fast path has forwarded most segments.
fn assert_bulk_tcp_is_offloaded(lab: &TestLab) {
    let data: Vec<u8> = (0..60_000).map(|n| (n % 251) as u8).collect();
    for address in [lab.server_v4(7000), lab.server_v6(7000)] {
        let _echo = TcpEcho::start(&lab.server(), address).unwrap();
        let mut stream = connect(&lab.client(), address, WAIT_TIMEOUT).unwrap();
        (0..100).for_each(|_| check_echo(&mut stream, &data, WAIT_TIMEOUT).unwrap());
    }
    wait_until("the segments are counted", || lab.metric_sum("tidegate_express_packets_total", &[]) > 10_000);
}

/// Kills the daemon, and starts it with a hook for the outside port.
fn restart_with_hook(lab: &mut TestLab, hook: &str) {
    lab.daemon().unwrap().kill().unwrap();
    let file = lab.plan().nodes[0].dir.join("node.toml").display().to_string();
    let delete_hook = "/^interface = .outside/,/^$/{/^hook/d}";
    shell(
        &lab.node(),
        &format!("sed -i -e '{delete_hook}' -e '/^interface = .outside/a hook = \"{hook}\"' {file}"),
    );
    lab.restart_daemon(&StopFlag::default()).unwrap();
}

/// The inside port stays native, so the fast path must work between the two hooks.
#[lab_test]
fn key_forces_either_hook() {
    let mut lab = start_lab("tckey", |spec| (spec.uses_tc, spec.no_fastpath_reason) = (false, None));
    let programs = |lab: &TestLab| {
        let text = shell(&lab.node(), "ip -d link show outside; ip -br link");
        [text.contains("tidegate_xdp"), !tc_programs(lab).is_empty(), text.contains("tgcut")]
    };
    restart_with_hook(&mut lab, "tc");
    assert_eq!(programs(&lab), [false, true, true]);
    assert_bulk_tcp_is_offloaded(&lab);

    shell(&lab.client(), "ethtool -K eth0 gro off");
    restart_with_hook(&mut lab, "xdp");
    assert_eq!(programs(&lab), [true, false, false]);

    lab.member(1).freeze().unwrap();
    shell(&lab.node(), "ip link set outside xdp off");
    shell(&lab.client(), "ip link set eth0 mtu 9000");
    lab.member(1).thaw().unwrap();
    wait_until("the port closes and says why", || {
        let port = outside_port(&lab);
        port["state"] != "up" && port["problem"].to_string().contains("veth peer is too large")
    });
    shell(&lab.client(), "ip link set eth0 mtu 1500");
    start_flow(&lab);
    assert_eq!(programs(&lab), [true, false, false]);
}

/// The flow is offloaded, so the sockets notice nothing.
#[lab_test]
fn stuck_qdisc_raises_the_alarm() {
    let lab = tc_lab("tcstall");
    let _flow = start_flow(&lab);
    wait_until("the flow is offloaded", || lab.metric_sum("tidegate_express_packets_total", &[]) > 0);
    let has_alarm =
        || lab.status().unwrap()["degraded"].to_string().contains("inside is not forwarding: transmit queue");
    shell(&lab.node(), "tc qdisc add dev inside root tbf rate 8bit burst 1600 limit 3000");
    wait_until("the alarm is raised", has_alarm);
    shell(&lab.node(), "tc qdisc del dev inside root");
    wait_until("the alarm ends", || !has_alarm());
}

/// Pings never take the fast path, so they share the worker's socket with the first packets of a new flow.
#[lab_test]
fn congested_class_does_not_block_other_classes() {
    let lab = tc_lab("tcclass");
    shell(
        &lab.node(),
        "tc qdisc add dev inside root handle 1: htb
         tc class add dev inside parent 1: classid 1:1 htb rate 1kbit
         tc filter add dev inside parent 1: protocol ip u32 match ip protocol 1 0xff flowid 1:1",
    );
    shell(&lab.client(), &format!("ping -q -c 300 -i 0.002 -W 0.1 -s 1400 {}", lab.plan().server.ipv4));
    let _echo = TcpEcho::start(&lab.server(), lab.server_v4(7000)).unwrap();
    connect(&lab.client(), lab.server_v4(7000), WAIT_TIMEOUT).unwrap();
}

#[lab_test]
fn egress_qdisc_sees_transit() {
    let lab = tc_lab("tcshape");
    shell(&lab.node(), "tc qdisc add dev inside root pfifo");
    assert_bulk_tcp_is_offloaded(&lab);
    let qdiscs: Value =
        serde_json::from_str(&shell(&lab.node(), "tc -s -j qdisc show dev inside root")).unwrap();
    assert!(qdiscs[0]["bytes"].as_u64().unwrap() > 12_000_000, "{qdiscs}");
}

#[lab_test]
fn internal_pair_sends_nothing_of_its_own() {
    let lab = tc_lab("tcmute");
    let index = outside_port(&lab)["ifindex"].take();
    assert!(!shell(&lab.node(), "ip -o address").contains(" tg"));
    shell(&lab.node(), &format!("ping -c 1 -W 0.2 -I tgrcv{index} {} || true", lab.plan().client.ipv4));
    let link: Value =
        serde_json::from_str(&shell(&lab.node(), &format!("ip -j link show tgrcv{index}"))).unwrap();
    let neighbours = shell(&lab.client(), "ip neighbour");
    assert!(
        !neighbours.contains(link[0]["address"].as_str().unwrap()),
        "the ARP request has left: {neighbours}"
    );
}

/// The inside port is native, so its fast path needs GRO on the pair.
#[lab_test]
fn pair_settings_are_repaired_in_place() {
    let mut lab = start_lab("tcoffload", |spec| (spec.uses_tc, spec.no_fastpath_reason) = (false, None));
    restart_with_hook(&mut lab, "tc");
    let outer = format!("tgcut{}", outside_port(&lab)["ifindex"]);
    let settings = || {
        let features = "^(tx-checksumming|generic-receive-offload|tx-vlan)";
        shell(
            &lab.node(),
            &format!("cd /sys/class/net/{outer}; cat ifindex mtu; ethtool -k {outer} | grep -E '{features}'"),
        )
    };
    let before = settings();
    shell(&lab.node(), &format!("ethtool -K {outer} gro off txvlan on tx on; ip link set {outer} mtu 1300"));
    wait_until("the same pair has its settings again", || settings() == before);
    assert_bulk_tcp_is_offloaded(&lab);
}

/// A node is in sync well before it has opened its ports in TC mode. Without groups, only its report reveals that.
#[lab_test]
fn restarted_peer_is_redundant_only_with_open_ports() {
    let lab =
        start_lab("tcredund", |spec| (spec.uses_tc, spec.nodes, spec.routing) = (true, 2, Routing::Ecmp));
    let is_redundant = || lab.member(2).tidegate(&["status", "--require", "redundant"]).unwrap().success;
    wait_until("the pair is redundant", is_redundant);
    lab.member(1).kill().unwrap();
    wait_until("node2 notices the failure", || !is_redundant());
    std::thread::scope(|scope| {
        scope.spawn(|| lab.member(1).start(&StopFlag::default()).unwrap());
        wait_until("the pair is redundant again", is_redundant);
        let ports = lab.member(1).get("/v1/ports").unwrap();
        assert!(ports["ports"].as_array().unwrap().iter().all(|port| port["state"] == "up"), "{ports:#}");
    });
}

mod smoke {
    use super::*;

    #[lab_test]
    fn default_veth_forwards_gso_packets_whole() {
        let lab = tc_lab("tcgso");
        assert_bulk_tcp_is_offloaded(&lab);
        assert!(outside_events(&lab, "pass_to_cut") < 100, "most GSO packets were segmented");
        let status = lab.tidegate(&["status"]).unwrap();
        assert!(status.success && status.stdout.contains("TC mode: outside, inside"), "{}", status.stdout);
        assert_eq!(outside_port(&lab)["note"], Value::Null);
    }
}
