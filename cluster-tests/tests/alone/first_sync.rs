//! A first sync while sessions begin and age by the thousand each second.

use std::net::Ipv4Addr;
use std::time::Duration;

use tidegate_lab::bench::frames::{BenchFlows, FrameSink, Pass, mac_of};
use tidegate_lab::bench::generator::{Direction, Generator};
use tidegate_lab::sys::{Netns, Stop};

use crate::common::newcomer::{LOST_MAX, comes_back_under, newcomer_policy};
use crate::common::repl::replicating;

/// Sessions that begin each second; as many age, for none has more than one packet.
const PER_S: u32 = 20_000;
/// What is set up does not age before its timeout; this is the shortest.
const POLICY: &str = "
[[session_ttl.port]]
id = 1
protocol = \"udp\"
start_port = 5000
end_port = 5000
timeout = 1
";
/// More than begin during the test. The client's own address is the first.
const FLOWS: BenchFlows = BenchFlows {
    count: 2_000_000,
    client_base: Ipv4Addr::new(10, 81, 1, 10),
    server: Ipv4Addr::new(10, 81, 2, 10),
    server_port: 5000,
};

/// Red when a node that is told of twenty thousand births and ends a second says that it is ready too early, lacks a
/// session, or keeps one that has ended.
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
        // It ends because it was told to.
        assert!(offered.unwrap().is_err(), "the flows ran out");
    });
    assert!(lost <= LOST_MAX, "{lost} were lost on the way");
    // Those of two seconds at least: a node that comes back takes longer.
    let begun = created() - before;
    assert!(begun > f64::from(2 * PER_S), "{begun} sessions began");
}
