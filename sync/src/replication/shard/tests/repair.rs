//! Tests for the background comparison and the repairs that follow from it.

use super::super::*;
use super::harness::*;
use crate::replication::batch_writer::BatchWriter;
use crate::replication::comparison_message::{ComparisonMessage, RoundStep};
use tidegate_dataplane::engine::TablePressure;

/// Creates nodes with these numbers of workers, and 300 sessions that the first node owns.
fn cluster_with_sessions(workers: &[u16]) -> TestCluster {
    let configs: Vec<_> =
        workers.iter().map(|&workers| NodeConfig { workers, ..NodeConfig::default() }).collect();
    let mut c = TestCluster::connected(&configs);
    (0..300).for_each(|flow| assert!(c.send_packet(0, flow, true)));
    c.run_for_ms(3_000);
    c
}

fn forget(c: &mut TestCluster, node: usize, per_worker: usize) -> u64 {
    c.nodes[node]
        .workers
        .iter_mut()
        .map(|it| it.engine.shard_state.forget_sessions(5000, per_worker) as u64)
        .sum()
}

fn peers(c: &TestCluster, node: usize) -> impl Iterator<Item = PeerReplicationStatus> {
    c.nodes[node].workers.iter().flat_map(|it| it.replicator.status(&it.engine.shard_state).peers)
}

fn repaired(c: &TestCluster, node: usize) -> u64 {
    peers(c, node).map(|peer| peer.repaired_sessions).sum()
}

fn has_agreed_since(c: &TestCluster, node: usize, ms: u64) -> bool {
    peers(c, node).all(|peer| peer.tables_agreed_at >= Some(c.nodes[node].now(ms)))
}

fn set_aggressive(c: &mut TestCluster, node: usize, aggressive_ageing: bool) {
    for worker in &mut c.nodes[node].workers {
        worker
            .engine
            .shard_state
            .set_table_pressure(TablePressure { aggressive_ageing, ..TablePressure::default() });
    }
}

// Fails if the digests depend on the number of workers, or if an owner takes a loss for a deletion.
#[test]
fn lost_sessions_return_on_owner_and_replica() {
    for (workers, loser) in [([1, 1], 1), ([3, 2], 0), ([2, 3], 1)] {
        let mut c = cluster_with_sessions(&workers);
        let (lost, lost_at) = (forget(&mut c, loser, 20), c.now_ms);
        c.run_for_ms(12_000);
        for node in [0, 1] {
            assert_eq!((c.flows(node).len(), repaired(&c, node)), (300, lost));
            assert!(!has_agreed_since(&c, node, lost_at));
        }
        c.run_until("agreement", |c| has_agreed_since(c, 0, lost_at) && has_agreed_since(c, 1, lost_at));
    }
}

// The owner sees no packets and sends nothing. Fails if the node keeps refusing the forwarder's refreshes.
#[test]
fn replica_discarded_during_link_failure_returns() {
    let mut c = cluster_with_sessions(&[1, 1, 1]);
    let keep_busy = |c: &mut TestCluster, seconds| {
        for _ in 0..seconds {
            assert!(c.send_packet(1, 7, true));
            c.run_for_ms(1_000);
        }
    };
    c.disconnect(1, 2);
    // The owner's repairs would otherwise restore the replica during the failure.
    set_aggressive(&mut c, 2, true);
    keep_busy(&mut c, 80);
    assert!(c.flows(2).is_empty());
    set_aggressive(&mut c, 2, false);
    c.connect(1, 2);
    keep_busy(&mut c, 16);
    assert_eq!(c.flows(2), [7].into());
}

// Fails if an update that is only in flight counts as a difference.
#[test]
fn churn_causes_no_repairs() {
    let mut c = cluster_with_sessions(&[2, 3, 1]);
    c.set_delay(0, 1, 150);
    c.set_delay(2, 0, 60);
    let start = c.now_ms;
    for flow in 300..2_800u16 {
        c.send_packet(usize::from(flow % 3), flow, true);
        c.send_packet(usize::from(flow % 2), flow - 250, false);
        c.clear_session(usize::from(flow % 3), flow - 300);
        c.run_for_ms(10);
    }
    for node in 0..3 {
        assert_eq!(repaired(&c, node), 0);
        assert!(has_agreed_since(&c, node, start + 10_000));
    }
}

#[test]
fn aggressively_ageing_table_is_not_refilled() {
    let mut c = cluster_with_sessions(&[1, 1]);
    let lost_at = c.now_ms;
    forget(&mut c, 1, 100);
    set_aggressive(&mut c, 1, true);
    c.run_for_ms(15_000);
    assert_eq!((c.flows(1).len(), repaired(&c, 0)), (200, 0));
    assert!(!has_agreed_since(&c, 0, lost_at) && !has_agreed_since(&c, 1, lost_at));
    set_aggressive(&mut c, 1, false);
    c.run_for_ms(15_000);
    assert_eq!(c.flows(1).len(), 300);
}

// Fails if the new node gets the counters of the former member, or is not resynced.
#[test]
fn new_node_reuses_peer_index() {
    let mut c = cluster_with_sessions(&[1, 1]);
    forget(&mut c, 1, 5);
    c.run_until("the repair", |c| repaired(c, 0) == 5);
    c.disconnect(0, 1);
    c.nodes[1].incarnation.node = 9;
    c.reboot(1);
    [0, 1].into_iter().for_each(|node| c.set_view(node, &[0, 1]));
    c.connect(0, 1);
    c.run_for_ms(500);
    assert_eq!((c.flows(1).len(), repaired(&c, 0)), (300, 0));
}

// Fails if sizes that a peer chooses are used unchecked.
#[test]
fn impossible_steps_are_ignored() {
    let mut c = cluster_with_sessions(&[1, 1]);
    c.nodes[0].stopped = true;
    c.connect(0, 1);
    let (mut writer, start) = (BatchWriter::new(0), c.now_ms);
    for step in [
        RoundStep::Start { bucket_bits: 200 },
        RoundStep::Start { bucket_bits: 6 },
        RoundStep::Digests { first_bucket: u32::MAX, digests: vec![1; 500] },
        RoundStep::List { differing_buckets: vec![] },
        RoundStep::List { differing_buckets: vec![0; 3] },
    ] {
        writer.add_comparison(ComparisonMessage::Round(5, step));
    }
    c.inject_frame(0, 1, writer.finish(Now(start)).unwrap().1);
    c.run_for_ms(3_000);
    assert_eq!((c.flows(1).len(), c.nodes[1].closed_links), (300, 0));
    assert!(!has_agreed_since(&c, 1, start));
}
