//! Validates the TCP endpoints and the checks on which the `generated_connections` benchmark depends.

use std::time::Duration;

use tidegate_lab::bench::connections::{ConnectionEndpoints, ConnectionLoad, SessionSummary, TrafficOutcome};
use tidegate_lab::sys::{StopFlag, run_in};

use crate::common::{TestLab, start_lab};

const CONNECTIONS: u32 = 500;
/// The port that the lab's default policy denies.
const DISCARD_PORT: u16 = 9;

fn start_routed_lab(name: &str) -> TestLab {
    let lab = start_lab(name, |_| ());
    lab.node().ip(&format!("route add 10.82.0.0/15 via {} dev outside", lab.plan().client.ipv4)).unwrap();
    // Resolve the neighbours first, because the endpoints do not retransmit.
    let ping = run_in(Some(&lab.client()), "ping", &["-c", "3", "-i", "0.1", &lab.plan().server.ipv4]);
    assert!(ping.unwrap().success);
    lab
}

fn open_connections(endpoints: &mut ConnectionEndpoints) -> TrafficOutcome {
    let load =
        ConnectionLoad { duration: Duration::from_secs(10), max_connections: CONNECTIONS, per_s: None };
    endpoints.run_trial(load, &StopFlag::default(), |traffic| Ok(*traffic)).unwrap()
}

/// Fails if Tidegate rejects a generated segment or does not see the connections close. The second trial fails
/// if the endpoints keep the state of the first.
#[lab_test]
fn generated_connections_complete_and_close() {
    let lab = start_routed_lab("generated");
    let mut endpoints = ConnectionEndpoints::attach(&lab, 80).unwrap();
    for _ in 0..2 {
        let before = SessionSummary::read(&lab.member(1)).unwrap();
        let traffic = open_connections(&mut endpoints);
        assert_eq!((traffic.opened, traffic.find_loss()), (u64::from(CONNECTIONS), None));
        let tracked = before.wait_until_closed(&lab.member(1), &StopFlag::default()).unwrap();
        assert_eq!(tracked.find_mismatch(traffic.opened), None);
        lab.json(&["--yes", "session", "clear", "--all"]).unwrap();
    }
}

/// Fails if either check would accept a firewall that forwards nothing.
#[lab_test]
fn denied_connections_fail_both_checks() {
    let lab = start_routed_lab("gendenied");
    let mut endpoints = ConnectionEndpoints::attach(&lab, DISCARD_PORT).unwrap();
    let before = SessionSummary::read(&lab.member(1)).unwrap();
    let traffic = open_connections(&mut endpoints);
    assert!(traffic.find_loss().unwrap().contains("arrived: 0 SYN,"));
    let tracked = before.wait_until_closed(&lab.member(1), &StopFlag::default()).unwrap();
    assert!(tracked.find_mismatch(traffic.opened).is_some());
}
