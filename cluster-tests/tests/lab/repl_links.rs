//! Tests a slow, lossy or cut sync link. Connections must still be established, and the session tables must
//! converge afterwards.

use std::time::Duration;

use tidegate_lab::lab::DEFAULT_POLICY;
use tidegate_lab::lab::Routing;
use tidegate_lab::lab::link::LinkChange;
use tidegate_lab::sys::StopFlag;
use tidegate_lab::traffic::{ChurnReport, UdpEcho, run_paced_churn};

use crate::common::background_traffic::{BackgroundTraffic, rst_check_policy};
use crate::common::cluster::short_or_soak;
use crate::common::replication::{start_synced_cluster, wait_in_sync, wait_sessions_verified};
use crate::common::{TestLab, sleep, wait_for};

/// Maximum rate of new connections.
const MAX_CONNECTIONS_PER_S: u32 = 500;

/// Runs `count` connections over the lab's asymmetric routes, and asserts that all complete without a reset.
fn run_connections(lab: &TestLab, count: u64) -> ChurnReport {
    let plan = lab.churn_spec(count, 64, 8000..8008);
    let report =
        run_paced_churn(&lab.client(), &lab.server(), &plan, MAX_CONNECTIONS_PER_S, &StopFlag::default())
            .unwrap();
    assert_eq!((report.completed, report.resets), (count, 0), "{:?}", report.errors);
    report
}

/// Fails if the nodes do not converge after a partition: a cleared session reappears, a new session is
/// missing on the other node, or a live connection is lost.
#[lab_test]
fn sessions_converge_after_partition() {
    let policy = format!("{}\n[timeouts]\nudp = 600\n", rst_check_policy());
    let lab = start_synced_cluster("cut", 2, |spec| spec.policy = Some(policy));
    let address = lab.server_v4(5300);
    let _echo = UdpEcho::start(&lab.server(), address).unwrap();
    let open_flows = |ports: std::ops::Range<u16>| {
        assert_eq!(lab.count_answered_flows(address, ports.clone()), ports.len());
    };
    let session_count = |node: u32, ports: &str| {
        lab.member(node).sessions(&["--protocol", "udp", "--source-port", ports]).unwrap().len()
    };
    // Ignore the exit code, because the peer cannot confirm the clear during a partition.
    let clear = |node: u32, ports: &str| {
        let arguments = ["--yes", "session", "clear", "--protocol", "udp", "--source-port", ports];
        lab.member(node).tidegate(&arguments).unwrap();
    };
    let traffic = BackgroundTraffic::start(&lab);
    let cuts = [[true, true], [true, false], [false, true]];
    for (number, [cut_forward, cut_reverse]) in cuts.into_iter().enumerate() {
        lab.route_via(1).unwrap();
        traffic.assert_traffic_flows("before the cut", &[]);
        let base = 20_000 + 1_000 * number as u16;
        let range = |from: u16, to: u16| format!("{}-{}", base + from, base + to - 1);
        open_flows(base..base + 100);
        // Wait for the replicas, because node 2 can clear only the sessions that it has.
        let replica_filter = ["--local", "--protocol", "udp", "--source-port", &range(0, 100)];
        wait_for("node2 to hold them", || {
            (lab.member(2).sessions(&replica_filter).ok()?.len() == 100).then_some(())
        });
        for (from, to, is_cut) in [(1, 2, cut_forward), (2, 1, cut_reverse)] {
            lab.change_link_one_way(from, to, LinkChange { cut: Some(is_cut), ..LinkChange::NO_CHANGE })
                .unwrap();
        }
        sleep(Duration::from_secs(short_or_soak(2, 10) as u64));
        open_flows(base + 100..base + 150);
        clear(1, &range(0, 20));
        lab.route_via(2).unwrap();
        traffic.assert_traffic_flows(&format!("cut {number}, through node2"), &[]);
        open_flows(base + 200..base + 250);
        clear(2, &range(50, 70));
        sleep(Duration::from_secs(short_or_soak(2, 20) as u64));
        lab.heal_links().unwrap();
        wait_in_sync(&lab);
        wait_sessions_verified(lab.member(1));
        wait_sessions_verified(lab.member(2));
        traffic.assert_traffic_flows(&format!("cut {number}, healed"), &[]);
        for node in [1, 2] {
            let context = format!("cut {number}, at node{node}");
            assert_eq!(
                session_count(node, &range(0, 20)) + session_count(node, &range(50, 70)),
                0,
                "{context}: what was cleared"
            );
            assert_eq!(
                session_count(node, &range(20, 50)) + session_count(node, &range(70, 100)),
                60,
                "{context}: what was not"
            );
            assert_eq!(
                (session_count(node, &range(100, 150)), session_count(node, &range(200, 250))),
                (50, 50),
                "{context}: what is new"
            );
        }
    }
}

/// Fails if loss, duplication, reordering or corruption leaves the nodes with different sessions, or makes
/// one declare the other dead.
#[lab_test]
fn sessions_converge_over_impaired_link() {
    let policy = format!("{DEFAULT_POLICY}\n[timeouts]\nudp = 600\n");
    let lab = start_synced_cluster("bad", 2, |spec| {
        (spec.routing, spec.policy) = (Routing::Asymmetric, Some(policy));
        // The 10,000 flows of a soak run must stay within the client's fair share.
        spec.capacity = 20_000;
    });
    let address = lab.server_v4(5300);
    let _echo = UdpEcho::start(&lab.server(), address).unwrap();
    let impairment = LinkChange {
        loss_pct: Some(30.0),
        duplicate_pct: Some(100.0),
        corrupt_pct: Some(2.0),
        reorder_pct: Some(20.0),
        ..LinkChange::NO_CHANGE
    };
    lab.change_link(1, 2, impairment).unwrap();
    let flows = short_or_soak(1_000, 10_000) as u16;
    let ports = 20_000..20_000 + flows;
    assert_eq!(lab.count_answered_flows(address, ports), usize::from(flows));
    let report = lab.heal_links().unwrap();
    let path = report.path("node1", "node2").unwrap();
    assert!(path.lost > 50 && path.duplicated > 50 && path.corrupted > 1 && path.reordered > 20, "{path:?}");
    wait_in_sync(&lab);
    wait_sessions_verified(lab.member(1));
    let sessions = lab.member(2).sessions(&["--protocol", "udp", "--destination-port", "5300"]).unwrap();
    assert_eq!(sessions.len(), usize::from(flows));
    for session in sessions {
        assert_eq!(session["replicas"].as_array().map(Vec::len), Some(1), "{session}");
    }
}

mod soak {
    use super::*;

    /// Fails if a reply that arrives before its session's replica is dropped instead of parked, which forces a
    /// SYN retransmission.
    #[lab_test]
    #[ignore = "needs an idle machine: run `make soak`"]
    fn answers_that_are_faster_than_replicas_are_parked() {
        // Closed sessions occupy slots until they expire, so the table must be large.
        let lab = start_synced_cluster("delay", 2, |spec| {
            (spec.routing, spec.capacity) = (Routing::Asymmetric, 100_000)
        });
        run_connections(&lab, 50);
        lab.change_link(1, 2, LinkChange { delay_ms: Some(20.0), ..LinkChange::NO_CHANGE }).unwrap();
        // Give the nodes time to measure the new link delay.
        sleep(Duration::from_secs(3));
        let count = short_or_soak(1_000, 10_000) as u64;
        let report = run_connections(&lab, count);
        assert_eq!(report.syn_retransmissions, 0, "with 20 ms each way, of {count}");

        lab.change_link(1, 2, LinkChange { loss_pct: Some(1.0), ..LinkChange::HEAL }).unwrap();
        let report = run_connections(&lab, count);
        // A session's creation record spans at most two frames, and is retransmitted within a few milliseconds.
        assert!(report.syn_retransmissions <= count * 3 / 100, "{} of {count}", report.syn_retransmissions);
    }
}
