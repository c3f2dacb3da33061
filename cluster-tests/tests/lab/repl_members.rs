//! Tests a node that is paused, or that rejoins under load. Its peers must not wait for it, and it must not
//! report ready before it has their sessions.

use tidegate_lab::lab::{HostRoute, Routing};
use tidegate_lab::sys::StopFlag;
use tidegate_lab::traffic::{ChurnReport, ChurnSpec, run_churn, run_paced_churn};

use crate::common::background_traffic::{BackgroundTraffic, rst_check_policy};
use crate::common::cluster::{is_soak_run, short_or_soak};
use crate::common::rejoin::{MAX_LOST_DATAGRAMS, rejoin_policy, rejoin_under_load};
use crate::common::replication::{start_synced_cluster, wait_in_sync, wait_sessions_verified};
use crate::common::{TestLab, memory_kib};

fn churn_spec(lab: &TestLab, connections: u64) -> ChurnSpec {
    lab.churn_spec(connections, 16, 8000..8008)
}

/// Fails if peers wait for a paused node or buffer too much for it, or if that node expires live sessions or
/// does not catch up.
#[lab_test]
fn paused_node_blocks_nobody_and_catches_up() {
    let lab = start_synced_cluster("frozen", 3, |spec| {
        (spec.routing, spec.policy) = (Routing::Asymmetric, Some(rst_check_policy()));
        // Closed sessions occupy slots until they expire.
        spec.capacity = 100_000;
    });
    let traffic = BackgroundTraffic::start(&lab);
    traffic.assert_traffic_flows("at the start", &[]);
    let count = short_or_soak(500, 5_000) as u64;
    let run = || -> ChurnReport {
        let report = run_paced_churn(
            &lab.client(),
            &lab.server(),
            &churn_spec(&lab, count),
            250,
            &StopFlag::default(),
        )
        .unwrap();
        assert_eq!((report.completed, report.resets), (count, 0), "{:?}", report.errors);
        report
    };
    let run_series = || (0..short_or_soak(2, 5)).map(|_| run()).collect::<Vec<_>>();
    let before = run_series();
    let memory_mib = |node| memory_kib(lab.member(node).pid().unwrap(), "RssAnon").unwrap() / 1024;
    let memory = [1, 2].map(memory_mib);
    lab.member(3).freeze().unwrap();
    let during = run_series();
    for (node, before) in [1, 2].into_iter().zip(memory) {
        let now = memory_mib(node);
        assert!(
            now <= before + 64,
            "node{node} used {before} MiB, and {now} MiB with a peer that stands still"
        );
    }
    if is_soak_run() {
        let max_seconds = |runs: &[ChurnReport]| runs.iter().map(|run| run.seconds).fold(0.0, f64::max);
        let spread = max_seconds(&before) - before.iter().map(|run| run.seconds).fold(f64::MAX, f64::min);
        assert!(max_seconds(&during) <= max_seconds(&before) + spread.max(0.5), "{before:?} then {during:?}");
    }
    traffic.assert_traffic_flows("while node3 stands still", &[]);
    lab.member(3).thaw().unwrap();
    wait_in_sync(&lab);
    wait_sessions_verified(lab.member(1));
    traffic.assert_traffic_flows("when node3 is back", &[]);
    lab.set_route(&HostRoute::through(3)).unwrap();
    traffic.assert_traffic_flows("through node3 alone", &[3]);
}

/// Fails if a node reports ready before it has all sessions, or keeps sessions that ended during the resync.
#[lab_test]
fn rejoining_node_is_ready_only_after_resync() {
    let lab = start_synced_cluster("newcomer", 2, |spec| {
        (spec.policy, spec.capacity) = (Some(rejoin_policy()), 100_000);
    });
    // The churn ends with an `Interrupted` error, which is expected.
    let lost = rejoin_under_load(&lab, |stop| {
        drop(run_churn(&lab.client(), &lab.server(), &churn_spec(&lab, 1_000_000), stop))
    });
    let unbuffered = lab.no_buffer_drops();
    assert!(
        lost <= MAX_LOST_DATAGRAMS + unbuffered,
        "{lost} were lost on the way, {unbuffered} for want of a buffer"
    );
}
