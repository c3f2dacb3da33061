//! Tests for the initial sync, resyncs, and the mark-and-sweep removal of stale replicas.

use super::super::*;
use super::harness::*;
use std::collections::BTreeSet;
use tidegate_dataplane::engine::ReplicationConfig;

/// Returns a configuration with rings so small that a burst overflows them.
fn small_rings_config() -> NodeConfig {
    NodeConfig {
        replication: ReplicationConfig {
            change_log_capacity: 64,
            tombstone_capacity: 16,
            send_update_after_idle_ms: 0,
        },
        shard: ShardReplicatorConfig { tombstone_retention_ms: 0, ..ShardReplicatorConfig::default() },
        ..NodeConfig::default()
    }
}

fn resync_count(cluster: &TestCluster, node: usize, peer: usize, reason: ResyncReason) -> u64 {
    cluster.peer_status(node, peer).resync_counts_by_reason[reason as usize]
}

#[test]
fn initial_sync_completes_during_changes() {
    let mut cluster = TestCluster::new(&[NodeConfig::default(); 2]);
    cluster.set_view(0, &[0]);
    cluster.run_for_ms(10);
    (0..1000).for_each(|n| assert!(cluster.send_packet(0, n, true)));
    cluster.set_view(0, &[0, 1]);
    cluster.set_view(1, &[0, 1]);
    cluster.connect(0, 1);
    for n in 0..100 {
        assert!(cluster.send_packet(0, 1000 + n, true) && cluster.send_packet(1, 2000 + n, true));
        cluster.clear_session(0, 5 * n);
        cluster.run_for_ms(1);
    }
    cluster.run_for_ms(200);
    let all: BTreeSet<u16> = (0..1100).filter(|n| !(n % 5 == 0 && *n < 500)).chain(2000..2100).collect();
    assert_eq!((cluster.flows(0), cluster.flows(1)), (all.clone(), all));
    assert_eq!(resync_count(&cluster, 0, 1, ResyncReason::Joined), 1);
    let applied = |n: &&ShardEvent| matches!(n, ShardEvent::ResyncApplied { .. });
    assert_eq!(cluster.nodes[1].events.iter().filter(applied).count(), 1);
    // The resync must finish, and must not be requested again.
    let status = cluster.peer_status(0, 1);
    assert!(
        status.outgoing_resync_progress.is_none() && status.pending_resync_reason.is_none(),
        "{status:?}"
    );
}

/// Fails if a resync adds a whole step of 64 sessions without checking the size of the batch. With large
/// sessions, such a batch would exceed the frame limit, and the peer would close the link.
#[test]
fn resync_stops_filling_a_full_batch() {
    let shard = ShardReplicatorConfig { flush_threshold_bytes: 256, ..ShardReplicatorConfig::default() };
    let mut cluster = TestCluster::new(&[NodeConfig { shard, ..NodeConfig::default() }; 2]);
    cluster.set_view(0, &[0]);
    cluster.run_for_ms(10);
    (0..1000).for_each(|n| assert!(cluster.send_packet(0, n, true)));
    (0..2).for_each(|node| cluster.set_view(node, &[0, 1]));
    cluster.connect(0, 1);
    cluster.run_until("resynced", |cluster| cluster.flows(1).len() == 1000);
    let sent = cluster.peer_status(0, 1).sent;
    assert!(sent.resync_sessions >= 1000 && sent.resync_sessions / sent.batches <= 12, "{sent:?}");
}

#[test]
fn log_overrun_resync_removes_stale_replicas() {
    let mut cluster = TestCluster::connected(&[small_rings_config(), small_rings_config()]);
    (0..300).for_each(|n| assert!(cluster.send_packet(1, 1000 + n, true)));
    for n in 0..300 {
        assert!(cluster.send_packet(0, n, true));
        cluster.run_for_ms(1);
    }
    cluster.run_for_ms(300);
    assert_eq!(cluster.flows(1).len(), 600);
    cluster.set_rings_full(0, 1, true);
    (0..200).for_each(|n| cluster.clear_session(0, n));
    (300..400).for_each(|n| assert!(cluster.send_packet(0, n, true)));
    cluster.run_for_ms(50);
    cluster.set_rings_full(0, 1, false);
    let remaining: BTreeSet<u16> = (200..400).chain(1000..1300).collect();
    // Without the sweep, 200 stale replicas would remain.
    cluster.run_until("swept", |cluster| cluster.flows(1) == remaining);
    assert_eq!(cluster.flows(0), remaining);
    assert!(resync_count(&cluster, 0, 1, ResyncReason::LogOverrun) >= 1);
}

#[test]
fn missed_deletions_are_swept_and_new_sessions_kept() {
    assert_only_stale_replicas_swept(small_rings_config());
}

/// The log still has every entry, but some entries refer to tombstones that have been evicted.
#[test]
fn evicted_tombstones_leave_no_stale_replicas() {
    let replication = ReplicationConfig {
        change_log_capacity: 65_536,
        tombstone_capacity: 16,
        send_update_after_idle_ms: 0,
    };
    assert_only_stale_replicas_swept(NodeConfig { replication, ..small_rings_config() });
}

fn assert_only_stale_replicas_swept(config: NodeConfig) {
    let mut cluster = TestCluster::connected(&[config, config]);
    for n in 0..300 {
        assert!(cluster.send_packet(0, n, true) && cluster.send_packet(1, 1000 + n, true));
        cluster.run_for_ms(1);
    }
    cluster.run_for_ms(300);
    cluster.disconnect(0, 1);
    for n in 0..150 {
        cluster.clear_session(0, n);
        cluster.run_for_ms(1);
    }
    // At the same time, create sessions on the node that has the stale replicas.
    (0..50).for_each(|n| assert!(cluster.send_packet(1, 2000 + n, true)));
    cluster.run_for_ms(100);
    cluster.set_delay(0, 1, 20);
    cluster.set_delay(1, 0, 20);
    cluster.connect(0, 1);
    // Create sessions during the resync. They are replicated both before and after the sender's cursor passes
    // their slots.
    for n in 0..100 {
        assert!(cluster.send_packet(0, 3000 + n, true) && cluster.send_packet(1, 4000 + n, true));
        cluster.run_for_ms(1);
    }
    let remaining: BTreeSet<u16> =
        (150..300).chain(1000..1300).chain(2000..2050).chain(3000..3100).chain(4000..4100).collect();
    cluster.run_until("no ghosts", |cluster| cluster.flows(1) == remaining && cluster.flows(0) == remaining);
    cluster.run_for_ms(2000);
    assert_eq!((cluster.flows(0), cluster.flows(1)), (remaining.clone(), remaining));
}

#[test]
fn nothing_is_removed_while_views_differ() {
    let mut cluster = TestCluster::connected(&[small_rings_config(), small_rings_config()]);
    for n in 0..200 {
        assert!(cluster.send_packet(0, n, true));
        cluster.run_for_ms(1);
    }
    cluster.run_for_ms(200);
    cluster.disconnect(0, 1);
    (0..100).for_each(|n| cluster.clear_session(0, n));
    cluster.run_for_ms(50);
    // The receiver considers the sender not in sync.
    cluster.set_view(1, &[1]);
    cluster.connect(0, 1);
    cluster.run_for_ms(3000);
    // Without the view comparison, the stale replicas would be removed based on a view that the nodes do not
    // share. Only the deletions that still have tombstones were replicated, and those apply in every view.
    assert_eq!(cluster.flows(1), (0..84).chain(100..200).collect());
    assert!(resync_count(&cluster, 1, 0, ResyncReason::InSyncViewsDiffered) >= 2, "asked for again");
    assert!(cluster.nodes[1].view_mismatch_count() < 20, "with growing pauses");
    cluster.set_view(1, &[0, 1]);
    cluster.run_until("swept", |cluster| cluster.flows(1) == (100..200).collect());
    cluster.run_for_ms(20_000);
    assert_eq!(cluster.peer_status(1, 0).pending_resync_reason, None);
}

#[test]
fn new_owner_receives_missing_sessions() {
    let mut cluster = TestCluster::new(&[NodeConfig::default(); 3]);
    (0..3).for_each(|node| cluster.set_view(node, &[0, 1, 2]));
    // The third node creates sessions that reach only the second node, and then dies.
    cluster.connect(1, 2);
    cluster.run_for_ms(100);
    (0..200).for_each(|n| assert!(cluster.send_packet(2, n, true)));
    cluster.run_for_ms(100);
    assert_eq!((cluster.flows(0).len(), cluster.flows(1).len()), (0, 200));
    cluster.disconnect(1, 2);
    cluster.nodes[2].stopped = true;
    cluster.set_view(0, &[0, 1]);
    cluster.set_view(1, &[0, 1]);
    // Wait long enough that the sessions are no longer echoed to other peers.
    cluster.run_for_ms(5000);
    cluster.connect(0, 1);
    // The first node now owns about half of the sessions but has none of them. They would never arrive if
    // only owners sent sessions.
    cluster.run_until("has all", |cluster| cluster.flows(0).len() == 200);
    assert_eq!(cluster.flows(1).len(), 200);
}

#[test]
fn restarted_peer_gets_full_resync() {
    let mut cluster = TestCluster::connected(&[NodeConfig::default(); 2]);
    (0..100).for_each(|n| assert!(cluster.send_packet(0, n, true)));
    (100..150).for_each(|n| assert!(cluster.send_packet(1, n, true)));
    cluster.run_for_ms(50);
    cluster.disconnect(0, 1);
    let old_incarnation = cluster.nodes[1].incarnation;
    cluster.reboot(1);
    cluster.set_view(0, &[0]);
    cluster.nodes[0]
        .send_to_all_shards(|| ShardMessage::PeerDied { peer: PeerIndex(1), incarnation: old_incarnation });
    cluster.run_for_ms(200);
    cluster.set_view(0, &[0, 1]);
    cluster.set_view(1, &[0, 1]);
    cluster.connect(0, 1);
    // The sessions created by the old incarnation survive under a new owner.
    cluster.run_until("all back", |cluster| cluster.flows(1) == (0..150).collect());
    (0..150).for_each(|n| cluster.clear_session(0, n));
    (0..150).for_each(|n| cluster.clear_session(1, n));
    cluster.run_until("all cleared", |cluster| cluster.flows(0).is_empty() && cluster.flows(1).is_empty());
    assert_eq!(resync_count(&cluster, 0, 1, ResyncReason::Joined), 2);
}

/// A peer begins another resync right after the end of a long one. Fails if that cancels the sweep.
#[test]
fn next_resync_does_not_cancel_sweep() {
    let mut cluster = TestCluster::connected(&[NodeConfig::default(); 2]);
    let link = cluster.peer_status(1, 0).link_number.unwrap();
    let view_digest =
        cluster.nodes[1].workers[0].engine.shard_state.cluster_view().unwrap().owner_candidates_digest();
    let sent_at = cluster.nodes[0].now(cluster.now_ms);
    cluster.nodes[1].send_to_all_shards(|| {
        let items = vec![
            ReceivedBatchItem::ResyncBegin { number: 100, view_digest },
            ReceivedBatchItem::ResyncEnd { number: 100, view_digest },
            ReceivedBatchItem::ResyncBegin { number: 101, view_digest },
        ];
        ShardMessage::Items { peer: PeerIndex(0), link, stream: 0, number: 0, sent_at, items }
    });
    cluster.run_for_ms(10);
    assert!(
        cluster.nodes[1].events.iter().any(|it| matches!(it, ShardEvent::ResyncApplied { number: 100, .. }))
    );
}
