//! Tests that traffic on any node keeps a session alive, and that idle sessions expire on all nodes.

use std::time::Duration;

use tidegate_lab::lab::DEFAULT_POLICY;
use tidegate_lab::policies;
use tidegate_lab::traffic::{TrickleFlowSpec, TrickleFlows, UdpEcho};

use crate::common::cluster::short_or_soak;
use crate::common::replication::{start_synced_cluster, wait_sessions_verified};
use crate::common::{WAIT_TIMEOUT, now, sleep, wait_until};

/// Idle timeouts in seconds. UDP port 7100 + N has the timeout N. Flows send at 80% of the timeout, which
/// leaves a margin for machine stalls.
const TIMEOUTS_S: [u16; 3] = [4, 5, 6];
/// A timeout in seconds, long enough to inspect the sessions on a busy machine.
const LONG_TIMEOUT_S: u16 = 8;

/// Returns the default policy with an application and a rule for each short timeout.
fn timeout_policy() -> String {
    let (head, tail) = DEFAULT_POLICY.split_at(DEFAULT_POLICY.rfind("[[rule]]").unwrap());
    let mut extra_rules = String::new();
    for timeout in TIMEOUTS_S.into_iter().chain([LONG_TIMEOUT_S]) {
        let name = format!("idle-{timeout}");
        policies::append_application(&mut extra_rules, &name, "udp", 7100 + timeout);
        extra_rules += &format!("inactivity_timeout = {timeout}\n");
        policies::append_rule(&mut extra_rules, &name, ["any", "any", &name], "permit");
    }
    format!("{head}{extra_rules}\n{tail}")
}

/// Fails if replicas do not report their traffic to the owner often enough, if a new owner misses that
/// activity, or if a node other than the owner expires a session.
#[lab_test(repeat_after_stall)]
fn slow_flows_via_replica_survive_owner_death() {
    let lab = start_synced_cluster("trickle", 3, |spec| spec.policy = Some(timeout_policy()));
    let flow_spec = |number: u16| {
        let timeout = TIMEOUTS_S[usize::from(number) % 3];
        let interval = Duration::from_millis(u64::from(timeout) * 800);
        let initial_delay = interval.mul_f64(f64::from(number * 37 % 200) / 200.0);
        TrickleFlowSpec { client_port: 30_000 + number, server_port: 7100 + timeout, interval, initial_delay }
    };
    let server = lab.server_v4(0).ip();
    let flows: Vec<_> = (0..200).map(flow_spec).collect();
    // Node 1 creates the sessions. All later traffic passes through node 2.
    let trickle = TrickleFlows::open(&lab.client(), &lab.server(), server, flows).unwrap();
    lab.route_via(2).unwrap();
    let rounds = short_or_soak(4, 10) as u64;
    for round in 0..rounds {
        assert_eq!(trickle.find_dead_flows(WAIT_TIMEOUT), [], "part {round}, their owner lives");
    }
    lab.member(1).kill().unwrap();
    for round in 0..rounds {
        assert_eq!(trickle.find_dead_flows(WAIT_TIMEOUT), [], "part {round}, their owner is dead");
    }
    let filter = ["--protocol", "udp", "--destination-port", "7104-7106"];
    wait_until("both that are left hold all", || {
        [2, 3].iter().all(|node| lab.member(*node).sessions(&filter).unwrap().len() == 200)
    });
}

/// Fails if an idle session expires early, or remains on any node after its timeout plus the staleness bound.
#[lab_test]
fn idle_sessions_expire_everywhere_on_time() {
    let lab = start_synced_cluster("idle", 3, |spec| spec.policy = Some(timeout_policy()));
    let port = 7100 + LONG_TIMEOUT_S;
    let _echo = UdpEcho::start(&lab.server(), lab.server_v4(port)).unwrap();
    let filter = ["--protocol", "udp", "--destination-port", &port.to_string()];
    assert_eq!(lab.count_answered_flows(lab.server_v4(port), 20_000..20_100), 100);
    // Refresh the sessions through a replica.
    lab.route_via(2).unwrap();
    let refresh_start = now();
    assert_eq!(lab.count_answered_flows(lab.server_v4(port), 20_000..20_100), 100);
    let refresh_end = now();
    let timeout = Duration::from_secs(LONG_TIMEOUT_S.into());
    let mut was_seen = [false; 3];
    loop {
        let remaining = [1, 2, 3].map(|node| {
            let count = lab.member(node).sessions(&filter).unwrap().len();
            // A listing reflects some moment before its end, however long it took.
            if refresh_start.elapsed() < timeout {
                assert_eq!(count, 100, "node{node}, before their timeout");
                was_seen[node as usize - 1] = true;
            }
            count
        });
        if remaining == [0; 3] {
            break;
        }
        // Allow an extra quarter of the timeout, plus the failure detection time and a margin for a busy
        // machine.
        assert!(
            refresh_end.elapsed() < timeout * 5 / 4 + Duration::from_secs(10),
            "still there: {remaining:?}"
        );
        sleep(Duration::from_millis(100));
    }
    assert_eq!(was_seen, [true; 3], "the test was too slow to look in time");
    wait_sessions_verified(lab.member(1));
}
