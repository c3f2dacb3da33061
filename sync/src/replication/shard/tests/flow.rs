//! Tests for replicating session creations, updates and deletions, for slow peers, and for acknowledgements.

use super::super::*;
use super::harness::*;
use tidegate_dataplane::session::State;

#[test]
fn creations_updates_and_deletions_reach_all_nodes() {
    let with_workers = |workers| NodeConfig { workers, ..NodeConfig::default() };
    // The nodes have different worker counts and hash keys, so each receiver must redistribute the records to
    // its shards.
    let mut cluster = TestCluster::connected(&[with_workers(2), with_workers(3), with_workers(1)]);
    for n in 0..300 {
        assert!(cluster.send_packet(usize::from(n % 3), n, true));
    }
    cluster.run_for_ms(20);
    let all: std::collections::BTreeSet<u16> = (0..300).collect();
    // Without redistribution by tuple, two thirds of the records would be rejected as belonging to another
    // shard.
    assert!((0..3).all(|node| cluster.flows(node) == all));
    // The reply arrives at another node, and every node receives the state update.
    assert!((0..300).all(|n| cluster.send_packet(usize::from((n + 1) % 3), n, false)));
    cluster.run_for_ms(20);
    for node in 0..3 {
        let sessions = cluster.sessions(node);
        assert!(sessions.iter().all(|s| s.state == State::Replied), "at {node}");
        // Compare by name, because every node assigns different zone IDs.
        let names = &cluster.nodes[node].names;
        assert!(sessions.iter().all(|s| names.zone_name(s.directions[0].zone) == "outside"));
        assert!(sessions.iter().all(|s| names.rule_name(s.rule) == "outside/inside/out"));
        assert!(sessions.iter().all(|s| names.application_name(s.application) == "game"));
    }
    // Each session is cleared on its owner.
    (0..150).for_each(|n| cluster.clear_session(usize::from(n % 3), n));
    cluster.run_for_ms(20);
    assert!((0..3).all(|node| cluster.flows(node) == (150..300).collect()));
    let rejected: u64 = cluster.nodes.iter().flat_map(|n| n.rejected).sum();
    assert_eq!((rejected, cluster.nodes.iter().map(|n| n.closed_links).sum::<u64>()), (0, 0));
}

#[test]
fn slow_peer_gets_latest_state_without_blocking_others() {
    // Use small batches, so that two of them hold far fewer than all sessions.
    let shard =
        ShardReplicatorConfig { flush_threshold_bytes: 16 * 1024, ..ShardReplicatorConfig::default() };
    let mut cluster = TestCluster::connected(&[NodeConfig { shard, ..NodeConfig::default() }; 3]);
    cluster.set_rings_full(0, 1, true);
    // Change each session twice, with a pause in between.
    (0..600).for_each(|n| assert!(cluster.send_packet(0, n, true)));
    cluster.run_for_ms(20);
    (0..600).for_each(|n| assert!(cluster.send_packet(0, n, false)));
    cluster.run_for_ms(20);
    let (slow, fast) = (cluster.peer_status(0, 1), cluster.peer_status(0, 2));
    assert_eq!(cluster.flows(2).len(), 600, "the other peer waits for nobody");
    assert!(fast.sent.changed_sessions >= 1200 && fast.unsent_change_log_entries == 0, "{fast:?}");
    // The pending data is limited to one batch, however long the backlog in the log is.
    assert!(slow.pending_bytes <= 64 * 1024 && slow.unsent_change_log_entries > 100, "{slow:?}");
    cluster.set_rings_full(0, 1, false);
    cluster.run_for_ms(20);
    let slow = cluster.peer_status(0, 1);
    assert!(cluster.sessions(1).iter().filter(|s| s.state == State::Replied).count() == 600);
    // If stale log entries were not skipped, the count would be 1200.
    assert!(slow.sent.changed_sessions < 1000 && slow.unsent_change_log_entries == 0, "{slow:?}");
}

/// Returns a pair whose first node's clock is at a multiple of all batch intervals.
fn idle_pair_at_a_tick() -> TestCluster {
    let mut cluster = TestCluster::connected(&[NodeConfig::default(); 2]);
    let interval_ms = ShardReplicatorConfig::default().busy_batch_interval_ms;
    cluster.run_for_ms(3 * interval_ms - cluster.nodes[0].now(cluster.now_ms).0 % interval_ms);
    cluster
}

// Fails if each worker times its batches from its own previous batch.
#[test]
fn batches_leave_at_multiples_of_the_interval() {
    let interval_ms = ShardReplicatorConfig::default().batch_interval_ms;
    for offset_ms in 1..interval_ms - 1 {
        let mut cluster = idle_pair_at_a_tick();
        cluster.run_for_ms(offset_ms);
        for n in 1..3 {
            assert!(cluster.send_packet(0, n, true));
            cluster.run_workers();
        }
        cluster.run_for_ms(interval_ms - offset_ms - 1);
        assert_eq!(cluster.peer_status(0, 1).sent.changed_sessions, 1);
        cluster.run_for_ms(1);
        assert_eq!(cluster.peer_status(0, 1).sent.changed_sessions, 2);
    }
}

#[test]
fn first_change_is_immediate_and_rest_batched() {
    let mut cluster = idle_pair_at_a_tick();
    let batches = |cluster: &TestCluster| cluster.peer_status(0, 1).sent.batches;
    let before = batches(&cluster);
    assert!(cluster.send_packet(0, 1, true));
    cluster.run_workers();
    // Fails if the first record waits for others to join its batch.
    assert_eq!(batches(&cluster), before + 1);
    for n in 2..5 {
        assert!(cluster.send_packet(0, n, true));
        cluster.run_workers();
    }
    // Fails if each record is sent separately, or as early as it would be for a peer that is waiting for it.
    cluster.run_for_ms(ShardReplicatorConfig::default().batch_interval_ms - 1);
    assert_eq!(batches(&cluster), before + 1);
    cluster.run_for_ms(1);
    assert_eq!(batches(&cluster), before + 2);
}

#[test]
fn non_urgent_full_batches_are_coalesced() {
    let mut cluster = idle_pair_at_a_tick();
    let sent_changes = |cluster: &TestCluster| cluster.peer_status(0, 1).sent.changed_sessions;
    assert!(cluster.send_packet(0, 0, true));
    cluster.run_workers();
    (1..1_000).for_each(|n| assert!(cluster.send_packet(0, n, true)));
    cluster.run_for_ms(1);
    // Fails if each batch is sent as soon as it is full.
    assert_eq!(sent_changes(&cluster), 1);
    (1_000..1_500).for_each(|n| assert!(cluster.send_packet(0, n, true)));
    cluster.run_for_ms(5);
    // Fails if an unlimited number of batches accumulates until the timer expires.
    assert_eq!(sent_changes(&cluster), 1_500);
}

#[test]
fn forwarding_peer_gets_updates_within_one_millisecond() {
    let mut cluster = TestCluster::connected(&[NodeConfig::default(); 2]);
    let batches = |cluster: &TestCluster| cluster.peer_status(0, 1).sent.batches;
    assert!(cluster.send_packet(0, 1, true));
    cluster.run_for_ms(20);
    // The reply returns through the other node, so further replies are likely to do the same.
    assert!(cluster.send_packet(1, 1, false));
    cluster.run_for_ms(20);
    let before = batches(&cluster);
    for n in 2..5 {
        assert!(cluster.send_packet(0, n, true));
        cluster.run_workers();
    }
    assert_eq!(batches(&cluster), before + 1);
    cluster.run_for_ms(1);
    // Fails if the remaining records wait to be batched with later ones.
    assert_eq!(batches(&cluster), before + 2);
}

#[test]
fn worker_reruns_only_with_pending_records() {
    let mut cluster = TestCluster::connected(&[NodeConfig::default(); 2]);
    cluster.run_for_ms(20);
    let has_more = |cluster: &TestCluster| {
        let worker = &cluster.nodes[0].workers[0];
        worker
            .replicator
            .has_records_to_send(&worker.engine.shard_state, cluster.nodes[0].now(cluster.now_ms))
    };
    let wants_acks = |cluster: &TestCluster| {
        let worker = &cluster.nodes[0].workers[0];
        worker.replicator.needs_acks_urgently(&worker.engine.shard_state)
    };
    // Fails if an idle worker spins, or is woken for every acknowledgement.
    assert!(!has_more(&cluster) && !wants_acks(&cluster));
    let records_per_run = ShardReplicatorConfig::default().records_per_exchange as u16;
    (0..records_per_run + 50).for_each(|n| assert!(cluster.send_packet(0, n, true)));
    cluster.run_workers();
    // Fails if records left over from one pass wait for the next packet.
    assert!(has_more(&cluster));
    cluster.run_for_ms(1);
    assert!(!has_more(&cluster));
    cluster.set_rings_full(0, 1, true);
    (0..50).for_each(|n| cluster.clear_session(0, n));
    cluster.run_for_ms(2);
    assert!(!has_more(&cluster), "a full ring is not tried again at once");
    cluster.set_rings_full(0, 1, false);
    cluster.run_for_ms(20);
    cluster.disconnect(0, 1);
    cluster.run_for_ms(1);
    cluster.connect(0, 1);
    cluster.reboot(1);
    cluster.connect(0, 1);
    cluster.run_for_ms(1);
    // Fails if the completion of a resync has to wait for the worker's next wakeup.
    assert!(wants_acks(&cluster));
    cluster.run_until("caught up", |cluster| !wants_acks(cluster));
}

#[test]
fn quick_reconnect_resumes_without_resync() {
    let mut cluster = TestCluster::connected(&[NodeConfig::default(); 2]);
    let before = cluster.peer_status(0, 1).resync_counts_by_reason;
    cluster.set_delay(0, 1, 50);
    for round in 0..5 {
        (0..50).for_each(|n| assert!(cluster.send_packet(0, 50 * round + n, true)));
        (0..10).for_each(|n| cluster.clear_session(0, 50 * round + n));
        cluster.run_for_ms(10);
        // Records in flight are lost with the link.
        cluster.disconnect(0, 1);
        (20..30).for_each(|n| cluster.clear_session(0, 50 * round + n));
        cluster.run_for_ms(300);
        cluster.connect(0, 1);
        cluster.run_for_ms(5);
    }
    cluster.run_for_ms(300);
    let remaining: std::collections::BTreeSet<u16> =
        (0..250).filter(|n| !matches!(n % 50, 0..10 | 20..30)).collect();
    // If the cursor is not rewound, the records in flight are lost. If it is reset, a resync is needed.
    assert_eq!((cluster.flows(0), cluster.flows(1)), (remaining.clone(), remaining));
    assert_eq!(cluster.peer_status(0, 1).resync_counts_by_reason, before);
}

#[test]
fn acked_positions_track_in_sync_peers() {
    let mut cluster = TestCluster::connected(&[NodeConfig::default(); 3]);
    let acked = |cluster: &TestCluster| {
        let worker = &cluster.nodes[0].workers[0];
        (
            worker.replicator.any_peer_acked_below_seq(),
            worker.replicator.all_peers_acked_below_seq(),
            worker.engine.shard_state.change_log_head(),
        )
    };
    cluster.set_delay(0, 1, 30);
    cluster.set_delay(0, 2, 60);
    assert!(cluster.send_packet(0, 1, true));
    let (.., head) = acked(&cluster);
    cluster.run_for_ms(40);
    let (one, all, _) = acked(&cluster);
    // If `all_peers_acked_below_seq` used the maximum instead of the minimum, it would reach the head too early.
    assert!(one >= head && all < head, "{one} {all} {head}");
    cluster.run_for_ms(40);
    assert!(acked(&cluster).1 >= head);
    // An in-sync node that is disconnected acknowledges nothing. A node outside the view is not counted.
    cluster.disconnect(0, 2);
    assert!(cluster.send_packet(0, 2, true));
    cluster.run_for_ms(200);
    let (one, all, head) = acked(&cluster);
    assert!(one >= head && all < head, "{one} {all} {head}");
    cluster.set_view(0, &[0, 1]);
    cluster.run_for_ms(10);
    assert!(acked(&cluster).1 >= head);
    cluster.set_view(0, &[0]);
    cluster.run_for_ms(10);
    assert_eq!(acked(&cluster).0, u64::MAX, "alone, nobody is waited for");
}

#[test]
fn full_peer_resyncs_when_capacity_returns() {
    let small = NodeConfig { capacity: 256, ..NodeConfig::default() };
    let mut cluster = TestCluster::connected(&[NodeConfig::default(), small]);
    (0..400).for_each(|n| assert!(cluster.send_packet(0, n, true)));
    cluster.run_for_ms(1000);
    let full = cluster.peer_status(1, 0);
    assert!(full.is_table_full && full.received.dropped_table_full > 0, "{full:?}");
    assert!(cluster.flows(1).len() < 400);
    let peer = PeerIndex(0);
    let count_events = |cluster: &TestCluster, predicate: fn(&ShardEvent) -> bool| {
        cluster.nodes[1].events.iter().filter(|n| predicate(n)).count()
    };
    assert_eq!(count_events(&cluster, |n| matches!(n, ShardEvent::TableFull { .. })), 1);
    let head = cluster.nodes[0].workers[0].engine.shard_state.change_log_head();
    // Acknowledgements do not count while the peer has no capacity for the sessions.
    assert!(cluster.nodes[0].workers[0].replicator.all_peers_acked_below_seq() < head);
    (0..300).for_each(|n| cluster.clear_session(0, n));
    // Without the resync request, the remaining sessions would never arrive.
    cluster.run_until("repaired", |cluster| cluster.flows(1) == (300..400).collect());
    cluster.run_until("said so", |cluster| {
        count_events(cluster, |n| matches!(n, ShardEvent::CapacityRestored { .. })) == 1
    });
    let status =
        cluster.nodes[1].workers[0].replicator.status(&cluster.nodes[1].workers[0].engine.shard_state);
    assert!(status.peers.iter().any(|p| p.peer == peer && !p.is_table_full));
    cluster.run_for_ms(50);
    assert!(cluster.nodes[0].workers[0].replicator.all_peers_acked_below_seq() >= head);
}
