//! Tests a node that is paused, or that rejoins under load. Its peers must not wait for it, and it must not
//! report ready before it has their sessions.

use tidegate_lab::lab::{HostRoute, Routing};
use tidegate_lab::sys::Stop;
use tidegate_lab::traffic::{Churn, ChurnReport, churn, paced_churn};

use crate::common::cluster::{is_long, length};
use crate::common::load::{Traffic, checking_policy};
use crate::common::newcomer::{LOST_MAX, comes_back_under, newcomer_policy};
use crate::common::repl::{replicating, wait_in_sync, wait_verified};
use crate::common::{TestLab, memory_kib};

fn plan(lab: &TestLab, connections: u64) -> Churn {
    lab.churn_plan(connections, 16, 8000..8008)
}

/// Fails if peers wait for a paused node or buffer too much for it, or if that node expires live sessions or
/// does not catch up.
#[lab_test]
fn a_node_that_stands_still_holds_up_nobody_and_catches_up() {
    let lab = replicating("frozen", 3, |spec| {
        (spec.routing, spec.policy) = (Routing::Asymmetric, Some(checking_policy()));
        // Closed sessions occupy slots until they expire.
        spec.capacity = 100_000;
    });
    let traffic = Traffic::start(&lab);
    traffic.goes_on("at the start", &[]);
    let count = length(500, 5_000) as u64;
    let run = || -> ChurnReport {
        let report =
            paced_churn(&lab.client(), &lab.server(), &plan(&lab, count), 250, &Stop::default()).unwrap();
        assert_eq!((report.completed, report.resets), (count, 0), "{:?}", report.errors);
        report
    };
    let five = || (0..length(2, 5)).map(|_| run()).collect::<Vec<_>>();
    let before = five();
    let memory_mib = |node| memory_kib(lab.at(node).pid().unwrap(), "VmRSS").unwrap() / 1024;
    let memory = [1, 2].map(memory_mib);
    lab.at(3).freeze().unwrap();
    let during = five();
    for (node, before) in [1, 2].into_iter().zip(memory) {
        let now = memory_mib(node);
        assert!(
            now <= before + 64,
            "node{node} used {before} MiB, and {now} MiB with a peer that stands still"
        );
    }
    if is_long() {
        let seconds = |runs: &[ChurnReport]| runs.iter().map(|run| run.seconds).fold(0.0, f64::max);
        let spread = seconds(&before) - before.iter().map(|run| run.seconds).fold(f64::MAX, f64::min);
        assert!(seconds(&during) <= seconds(&before) + spread.max(0.5), "{before:?} then {during:?}");
    }
    traffic.goes_on("while node3 stands still", &[]);
    lab.at(3).thaw().unwrap();
    wait_in_sync(&lab);
    wait_verified(lab.at(1));
    traffic.goes_on("when node3 is back", &[]);
    lab.route(&HostRoute::through(3)).unwrap();
    traffic.goes_on("through node3 alone", &[3]);
}

/// Fails if a node reports ready before it has all sessions, or keeps sessions that ended during the resync.
#[lab_test]
fn a_newcomer_is_ready_only_when_it_holds_everything_though_much_changes() {
    let lab = replicating("newcomer", 2, |spec| {
        (spec.policy, spec.capacity) = (Some(newcomer_policy()), 100_000);
    });
    // The churn ends with an `Interrupted` error, which is expected.
    let lost = comes_back_under(&lab, |stop| {
        drop(churn(&lab.client(), &lab.server(), &plan(&lab, 1_000_000), stop))
    });
    let unbuffered = lab.unbuffered();
    assert!(lost <= LOST_MAX + unbuffered, "{lost} were lost on the way, {unbuffered} for want of a buffer");
}
