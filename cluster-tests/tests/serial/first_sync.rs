//! Tests the initial resync while thousands of sessions are created and expire every second.

use std::net::Ipv4Addr;
use std::time::Duration;

use tidegate_lab::bench::frames::{BenchFlows, FrameSink, XdpPassProgram, interface_mac};
use tidegate_lab::bench::generator::{Direction, FrameGenerator};
use tidegate_lab::sys::{Netns, StopFlag};

use crate::common::rejoin::{MAX_LOST_DATAGRAMS, rejoin_policy, rejoin_under_load};
use crate::common::replication::start_synced_cluster;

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

/// Fails if a node that receives 20,000 session creations and deletions per second reports ready too early,
/// misses a session, or keeps a deleted one.
#[lab_test]
fn node_rejoins_under_heavy_session_churn() {
    let lab = start_synced_cluster("births", 2, |spec| {
        (spec.policy, spec.capacity) = (Some(rejoin_policy() + SHORT_TIMEOUT_TOML), 200_000);
    });
    let outside = lab.plan().segments.iter().find(|segment| segment.name == "outside").unwrap();
    let _pass = XdpPassProgram::attach(&Netns::new(&outside.netns), "client").unwrap();
    let _sink = FrameSink::attach(&lab.server(), "eth0", &FLOWS).unwrap();
    let gateway_mac = interface_mac(&lab.member(1).netns(), "outside").unwrap();
    let created = || lab.member(1).metrics().unwrap().sum("tidegate_sessions_created_total", &[]).unwrap();
    let before = created();
    let lost = rejoin_under_load(&lab, |stop: &StopFlag| {
        let result = lab.client().run(|| {
            let mut generator =
                FrameGenerator::load(&FLOWS, Direction::Forward, Duration::ZERO, "eth0", gateway_mac)
                    .unwrap();
            generator.send_paced(FLOWS.count, SESSIONS_PER_S, stop)
        });
        // The generator must end because it was stopped.
        assert!(result.unwrap().is_err(), "the flows ran out");
    });
    assert!(lost <= MAX_LOST_DATAGRAMS, "{lost} were lost on the way");
    // Expect at least two seconds' worth of sessions, because a node takes longer than that to rejoin.
    let new_sessions = created() - before;
    assert!(new_sessions > f64::from(2 * SESSIONS_PER_S), "{new_sessions} sessions began");
}
