//! Tests the initial resync while thousands of sessions are created and expire every second.

use std::net::Ipv4Addr;
use std::time::Duration;

use tidegate_lab::bench::frames::{BenchFlows, FrameSink, Pass, mac_of};
use tidegate_lab::bench::generator::{Direction, Generator};
use tidegate_lab::sys::{Netns, Stop};

use crate::common::newcomer::{LOST_MAX, comes_back_under, newcomer_policy};
use crate::common::repl::replicating;

/// Sessions created per second. The same number expire, because each session has only one packet.
const PER_S: u32 = 20_000;
/// Sets the shortest possible timeout, because an established session does not expire before its timeout.
const POLICY: &str = "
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

/// Fails if a node that receives 20,000 session creations and deletions per second reports ready too early,
/// misses a session, or keeps a deleted one.
#[lab_test]
fn a_node_comes_back_while_sessions_begin_and_age_by_the_thousand() {
    let lab = replicating("births", 2, |spec| {
        (spec.policy, spec.capacity) = (Some(newcomer_policy() + POLICY), 200_000);
    });
    let outside = lab.plan().segments.iter().find(|segment| segment.name == "outside").unwrap();
    let _pass = Pass::attach(&Netns::new(&outside.netns), "client").unwrap();
    let _sink = FrameSink::attach(&lab.server(), "eth0", &FLOWS).unwrap();
    let gateway = mac_of(&lab.at(1).netns(), "outside").unwrap();
    let created = || lab.at(1).metrics().unwrap().sum("tidegate_sessions_created_total", &[]).unwrap();
    let before = created();
    let lost = comes_back_under(&lab, |stop: &Stop| {
        let offered = lab.client().run(|| {
            let mut generator =
                Generator::load(&FLOWS, Direction::Forward, Duration::ZERO, "eth0", gateway).unwrap();
            generator.offer(FLOWS.count, PER_S, stop)
        });
        // The generator must end because it was stopped.
        assert!(offered.unwrap().is_err(), "the flows ran out");
    });
    assert!(lost <= LOST_MAX, "{lost} were lost on the way");
    // Expect at least two seconds' worth of sessions, because a node takes longer than that to rejoin.
    let begun = created() - before;
    assert!(begun > f64::from(2 * PER_S), "{begun} sessions began");
}
