//! Tests that traffic on any node keeps a session alive, and that idle sessions expire on all nodes.

use std::time::Duration;

use tidegate_lab::lab::DEFAULT_POLICY;
use tidegate_lab::policies;
use tidegate_lab::traffic::{Trickle, TrickleFlow, UdpEcho};

use crate::common::cluster::length;
use crate::common::repl::{replicating, wait_verified};
use crate::common::{PATIENCE, now, pause, until};

/// Idle timeouts in seconds. UDP port 7100 + N has the timeout N. Flows send at 80% of the timeout, which
/// leaves a margin for machine stalls.
const TIMEOUTS: [u16; 3] = [4, 5, 6];
/// A timeout in seconds, long enough to inspect the sessions on a busy machine.
const LONG: u16 = 8;

/// Returns the default policy with an application and a rule for each short timeout.
fn policy() -> String {
    let (head, tail) = DEFAULT_POLICY.split_at(DEFAULT_POLICY.rfind("[[rule]]").unwrap());
    let mut own = String::new();
    for timeout in TIMEOUTS.into_iter().chain([LONG]) {
        let name = format!("idle-{timeout}");
        policies::application(&mut own, &name, "udp", 7100 + timeout);
        own += &format!("inactivity_timeout = {timeout}\n");
        policies::rule(&mut own, &name, ["any", "any", &name], "permit");
    }
    format!("{head}{own}\n{tail}")
}

/// Fails if replicas do not report their traffic to the owner often enough, if a new owner misses that
/// activity, or if a node other than the owner expires a session.
#[lab_test]
fn flows_that_trickle_through_replicas_live_though_their_owner_dies() {
    let lab = replicating("trickle", 3, |spec| spec.policy = Some(policy()));
    let flow = |number: u16| {
        let timeout = TIMEOUTS[usize::from(number) % 3];
        let every = Duration::from_millis(u64::from(timeout) * 800);
        let phase = every.mul_f64(f64::from(number * 37 % 200) / 200.0);
        TrickleFlow { client_port: 30_000 + number, server_port: 7100 + timeout, every, phase }
    };
    let server = lab.server_v4(0).ip();
    let flows: Vec<_> = (0..200).map(flow).collect();
    // Node 1 creates the sessions. All later traffic passes through node 2.
    let trickle = Trickle::open(&lab.client(), &lab.server(), server, flows).unwrap();
    lab.route_via(2).unwrap();
    let half = length(4, 10) as u64;
    for part in 0..half {
        assert_eq!(trickle.dead(PATIENCE), [], "part {part}, their owner lives");
    }
    lab.at(1).kill().unwrap();
    for part in 0..half {
        assert_eq!(trickle.dead(PATIENCE), [], "part {part}, their owner is dead");
    }
    let filter = ["--protocol", "udp", "--destination-port", "7104-7106"];
    until("both that are left hold all", || {
        [2, 3].iter().all(|node| lab.at(*node).sessions(&filter).unwrap().len() == 200)
    });
}

/// Fails if an idle session expires early, or remains on any node after its timeout plus the staleness bound.
#[lab_test]
fn idle_sessions_go_everywhere_and_not_before_their_time() {
    let lab = replicating("idle", 3, |spec| spec.policy = Some(policy()));
    let port = 7100 + LONG;
    let _echo = UdpEcho::start(&lab.server(), lab.server_v4(port)).unwrap();
    let filter = ["--protocol", "udp", "--destination-port", &port.to_string()];
    assert_eq!(lab.answered(lab.server_v4(port), 20_000..20_100), 100);
    // Refresh the sessions through a replica.
    lab.route_via(2).unwrap();
    let first = now();
    assert_eq!(lab.answered(lab.server_v4(port), 20_000..20_100), 100);
    let last = now();
    let timeout = Duration::from_secs(LONG.into());
    let mut gone_before = None;
    loop {
        let asked = now();
        let left: Vec<_> = [1, 2, 3].map(|node| lab.at(node).sessions(&filter).unwrap().len()).into();
        // A listing reflects some moment after its request, so check only fast listings that finish before
        // the timeout.
        if asked.elapsed() < Duration::from_secs(1) && first.elapsed() < timeout {
            assert_eq!(left, [100; 3], "before their timeout");
            gone_before = Some(asked);
        }
        if left == [0; 3] {
            break;
        }
        // Allow an extra quarter of the timeout, plus the failure detection time and a margin for a busy
        // machine.
        assert!(last.elapsed() < timeout * 5 / 4 + Duration::from_secs(10), "still there: {left:?}");
        pause(Duration::from_millis(100));
    }
    assert!(gone_before.is_some(), "the test was too slow to look in time");
    wait_verified(lab.at(1));
}
