//! Tests the initial resync under heavy session churn, and of a large table over a slow link.

use std::net::Ipv4Addr;
use std::time::Duration;

use tidegate_lab::bench::frames::{BenchFlows, FrameSink, XdpPassProgram, interface_mac};
use tidegate_lab::bench::generator::FrameGenerator;
use tidegate_lab::sys::{Netns, StopFlag, run_in};

use crate::common::rejoin::{MAX_LOST_DATAGRAMS, rejoin_policy, rejoin_under_load};
use crate::common::replication::start_synced_cluster;
use crate::common::{TestLab, wait_until};

/// Sessions created per second. The same number expire, because each session has only one packet.
const SESSIONS_PER_S: u32 = 20_000;
/// Sets the shortest possible timeout, because an established session does not expire before its timeout.
const SHORT_TIMEOUT_TOML: &str = "
[[session_ttl.port]]
id = 1
protocol = \"udp\"
start_port = 5000
end_port = 5000
timeout = 1
";
/// More flows than the test uses. The first flow uses the client's own address.
const FLOWS: BenchFlows = BenchFlows {
    count: 2_000_000,
    client_base: Ipv4Addr::new(10, 81, 1, 10),
    server: Ipv4Addr::new(10, 81, 2, 10),
    server_port: 5000,
};

fn attach_generator_path(lab: &TestLab) -> (XdpPassProgram, FrameSink) {
    let outside = lab.plan().segments.iter().find(|segment| segment.name == "outside").unwrap();
    let pass = XdpPassProgram::attach(&Netns::new(&outside.netns), "client").unwrap();
    (pass, FrameSink::attach(&lab.server(), "eth0", &FLOWS).unwrap())
}

/// Sends one frame of each flow through node 1. Returns false if `stop` ended it early.
fn send_flows(lab: &TestLab, flows: &BenchFlows, flows_per_s: u32, stop: &StopFlag) -> bool {
    let gateway_mac = interface_mac(&lab.member(1).netns(), "outside").unwrap();
    let result = lab.client().run(|| {
        let mut generator = FrameGenerator::load(flows, "eth0", gateway_mac).unwrap();
        generator.send_paced(flows.count, flows_per_s, stop)
    });
    result.unwrap().is_ok()
}

/// Fails if a node that receives 20,000 session creations and deletions per second reports ready too early,
/// misses a session, or keeps a deleted one.
#[lab_test(repeat_after_stall)]
fn node_rejoins_under_heavy_session_churn() {
    let lab = start_synced_cluster("births", 2, |spec| {
        (spec.policy, spec.capacity) = (Some(rejoin_policy() + SHORT_TIMEOUT_TOML), 200_000);
    });
    let _programs = attach_generator_path(&lab);
    let created = || lab.member(1).metrics().unwrap().sum("tidegate_sessions_created_total", &[]).unwrap();
    let before = created();
    let lost = rejoin_under_load(&lab, |stop: &StopFlag| {
        assert!(!send_flows(&lab, &FLOWS, SESSIONS_PER_S, stop), "the flows ran out");
    });
    assert!(lost <= MAX_LOST_DATAGRAMS, "{lost} were lost on the way");
    // Expect at least two seconds' worth of sessions, because a node takes longer than that to rejoin.
    let new_sessions = created() - before;
    assert!(new_sessions > f64::from(2 * SESSIONS_PER_S), "{new_sessions} sessions began");
}

/// One transfer takes about 5 s. Fails if the peer starts it again, or if `status` hides the progress.
#[lab_test(repeat_after_stall)]
fn large_table_crosses_slow_link_once() {
    let lab = start_synced_cluster("slowsync", 2, |spec| {
        (spec.policy, spec.capacity) = (Some(rejoin_policy()), 200_000);
    });
    let _programs = attach_generator_path(&lab);
    let flows = BenchFlows { count: 100_000, ..FLOWS };
    let sessions = || lab.member(1).metrics().unwrap().sum("tidegate_table_in_use_sessions", &[]).unwrap();
    wait_until("node1 has all sessions", || {
        send_flows(&lab, &flows, SESSIONS_PER_S, &StopFlag::default()) && sessions() >= flows.count.into()
    });
    // Heartbeats bypass the limit.
    for command in [
        "qdisc add dev sync root handle 1: htb default 1",
        "class add dev sync parent 1: classid 1:1 htb rate 20mbit",
        "qdisc add dev sync parent 1:1 pfifo limit 50",
        "filter add dev sync parent 1: protocol ip u32 match ip dport 7401 0xffff flowid 1:0",
    ] {
        let output =
            run_in(Some(&lab.member(1).netns()), "tc", &command.split(' ').collect::<Vec<_>>()).unwrap();
        assert!(output.success, "{command}: {}", output.stderr);
    }
    let resynced =
        || lab.member(1).status().unwrap()["sync"]["peers"][0]["records_sent"]["resync"].as_f64().unwrap();
    let before = resynced();
    let mut progress = Vec::new();
    let lost = rejoin_under_load(&lab, |stop| {
        while stop.sleep(Duration::from_millis(300)).is_ok() {
            let status = lab.member(2).tidegate(&["status"]).unwrap().stdout;
            let received = status.split_once("(received ").and_then(|(_, rest)| rest.split_once(' '));
            progress.extend(received.map(|(count, _)| count.parse::<u32>().unwrap()));
        }
    });
    assert!(lost <= MAX_LOST_DATAGRAMS, "{lost} were lost on the way");
    let copies = (resynced() - before) / sessions();
    assert!((0.9..1.1).contains(&copies), "the table was sent {copies} times");
    assert!(progress.first() < progress.last(), "{progress:?}");
}
