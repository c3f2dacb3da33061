//! Tests in which two or three members exchange replication batches over loopback.

use crate::support::replication::*;
use crate::support::*;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tidegate_sync::cluster::{NodeId, Role};
use tidegate_sync_net::clock::time_since_system_boot;
use tidegate_sync_net::replicate::MAX_BATCH_BYTES;

fn start_two_nodes(temp_dir: &std::path::Path) -> (TestNode, TestNode) {
    let a = TestNode::create_cluster(temp_dir, "a");
    let b = TestNode::join(temp_dir, "b", &a.create_token(Role::Node));
    wait_until("the members", || b.cluster().subscribe_state().borrow().members.len() == 2);
    (a, b)
}

const BACKPRESSURE_TIMEOUT: Duration = Duration::from_secs(2);

#[test]
fn batches_arrive_in_order_with_backpressure() {
    let temp_dir = tempfile::tempdir().unwrap();
    let (a, b) = start_two_nodes(temp_dir.path());
    let (transport_a, transport_b) = (start_replication(&a, 1, 2), start_replication(&b, 5, 2));
    transport_a.wait_for_link(2);
    transport_b.wait_for_link(1);
    transport_a.with_observations(|s| {
        let link = &s.links[&2];
        assert_eq!(
            (link.incarnation.incarnation, link.stream_count, link.record_senders.len()),
            (5, STREAM_COUNT, usize::from(STREAM_COUNT))
        );
    });
    // Offer 64 MiB while the receiver reads nothing. Without limits on windows and queues, all of it would be
    // in flight.
    transport_b.with_observations(|s| s.stalled_peers.push(1));
    let batches = numbered_batches(4_096, 16 << 10);
    let queued = transport_a.send_batches(2, 0, &batches, BACKPRESSURE_TIMEOUT);
    assert!(queued < 2_000, "{queued} batches were taken though nobody reads");
    assert_eq!(transport_b.received_batch_count(1, 0), 0);
    // The back channel is not blocked.
    transport_a.with_observations(|s| s.links[&2].ack_sender.send(b"ack".to_vec())).unwrap();
    wait_until("the acknowledgement", || {
        transport_b.with_observations(|s| s.acks.get(&1).is_some_and(|b| &b[0][..] == b"ack"))
    });
    transport_b.with_observations(|s| s.stalled_peers.clear());
    assert_eq!(transport_a.send_batches(2, 0, &batches[queued..], TEST_TIMEOUT), batches.len() - queued);
    wait_until("all batches", || transport_b.received_batch_count(1, 0) == batches.len());
    let numbers = transport_b.with_observations(|s| batch_numbers(&s.batches[&(1, 0)]));
    assert!(numbers.iter().copied().eq(0..batches.len() as u64));
    // Batches of different streams are kept separate.
    assert_eq!(transport_a.send_batches(2, 1, &numbered_batches(3, 20), TEST_TIMEOUT), 3);
    wait_until("the other stream", || transport_b.received_batch_count(1, 1) == 3);
    assert_eq!(
        (transport_b.received_batch_count(1, 0), transport_b.received_batch_count(1, 2)),
        (batches.len(), 0)
    );
    let (sent, received) = (transport_a.peer_stats(2), transport_b.peer_stats(1));
    let batch_bytes = batches.iter().chain(&numbered_batches(3, 20)).map(|it| it.len() as u64).sum();
    assert_eq!((sent.bytes_sent, received.bytes_received), (batch_bytes, batch_bytes));
    assert_eq!(transport_b.with_observations(|s| s.acks[&1].len()), 1);
    assert!(sent.rtt_us.is_some() && sent.last_error.is_none());
    // Oversized and empty batches are discarded by the sender, and later batches are unaffected.
    let invalid_batches = [vec![0; MAX_BATCH_BYTES + 1], vec![]];
    assert_eq!(transport_a.send_batches(2, 1, &invalid_batches, TEST_TIMEOUT), 2);
    assert_eq!(transport_a.send_batches(2, 1, &numbered_batches(1, 20), TEST_TIMEOUT), 1);
    wait_until("what was behind it", || transport_b.received_batch_count(1, 1) == 4);
    assert_eq!(
        (transport_a.peer_stats(2).messages_discarded, transport_a.peer_stats(2).links_established),
        (2, 1)
    );
}

#[test]
fn stalled_peer_does_not_block_others() {
    let temp_dir = tempfile::tempdir().unwrap();
    let nodes = start_three_members(temp_dir.path(), Role::Node);
    let transports: Vec<TestTransport> = nodes.iter().map(|n| start_replication(n, 1, 3)).collect();
    for (index, peer) in [(0, 2), (0, 3), (1, 1), (1, 3), (2, 1), (2, 2)] {
        transports[index].wait_for_link(peer);
    }
    transports[1].with_observations(|s| s.stalled_peers.push(1));
    let batches = numbered_batches(2_000, 16 << 10);
    assert!(transports[0].send_batches(2, 0, &batches, Duration::from_millis(500)) < batches.len());
    // Fails if the peers share a queue, a connection or a task.
    assert_eq!(transports[0].send_batches(3, 0, &batches, TEST_TIMEOUT), batches.len());
    wait_until("the other peer's batches", || transports[2].received_batch_count(1, 0) == batches.len());
    assert_eq!(transports[1].received_batch_count(1, 0), 0);
    // The blocked peer is not declared dead, because its heartbeats use a separate channel.
    assert!(transports[0].with_observations(|s| s.dead_peers.is_empty()));
    transports[0].wait_for_view(&[(1, 1), (2, 1), (3, 1)]);
}

#[test]
fn new_incarnation_replaces_killed_peer() {
    let temp_dir = tempfile::tempdir().unwrap();
    let (a, mut b) = start_two_nodes(temp_dir.path());
    let (transport_a, mut transport_b) = (start_replication(&a, 1, 2), start_replication(&b, 5, 2));
    let first_link = transport_a.wait_for_link(2);
    transport_a.wait_for_view(&[(1, 1), (2, 5)]);
    transport_b.wait_for_view(&[(1, 1), (2, 5)]);
    transport_b.transport = None;
    b.kill();
    // The death is detected by missed heartbeats, because a killed process sends no final heartbeat.
    transport_a.wait_for_view(&[(1, 1)]);
    assert_eq!(
        transport_a.with_observations(|s| s
            .dead_peers
            .iter()
            .map(|d| (d.node, d.incarnation))
            .collect::<Vec<_>>()),
        [(2, 5)]
    );
    b.open();
    let transport_b = start_replication(&b, 6, 2);
    transport_b.wait_for_link(1);
    wait_until("the next link", || {
        transport_a.with_observations(|s| s.links.get(&2).is_some_and(|l| l.incarnation.incarnation == 6))
    });
    let second_link = transport_a.wait_for_link(2);
    transport_a.wait_for_view(&[(1, 1), (2, 6)]);
    transport_a.with_observations(|s| {
        let link_events: Vec<_> =
            s.link_events.iter().filter(|e| e.2 == first_link || e.2 == second_link).collect();
        assert_eq!(link_events, [&("up", 2, first_link), &("down", 2, first_link), &("up", 2, second_link)]);
    });
    assert_eq!(transport_a.send_batches(2, 0, &numbered_batches(10, 100), TEST_TIMEOUT), 10);
    wait_until("batches to the new process", || transport_b.received_batch_count(1, 0) == 10);
}

#[test]
fn graceful_stop_sends_final_heartbeat() {
    let temp_dir = tempfile::tempdir().unwrap();
    let (a, b) = start_two_nodes(temp_dir.path());
    let (transport_a, mut transport_b) = (start_replication(&a, 1, 2), start_replication(&b, 5, 2));
    transport_a.wait_for_view(&[(1, 1), (2, 5)]);
    let transport = transport_b.transport.take().unwrap();
    b.block_on(transport.stop());
    transport_a.wait_for_view(&[(1, 1)]);
    // Fails without the final heartbeat that announces the shutdown.
    assert!(transport_a.with_observations(|s| !s.received_heartbeats.last().unwrap().workers_ok));
    wait_until("the end of the link", || transport_a.with_observations(|s| s.links.is_empty()));
    // The exchange can be restarted in the same process.
    let transport_b = start_replication(&b, 6, 2);
    transport_b.wait_for_link(1);
    transport_a.wait_for_view(&[(1, 1), (2, 6)]);
}

#[test]
fn removed_member_loses_link_and_heartbeats() {
    let temp_dir = tempfile::tempdir().unwrap();
    let nodes = start_three_members(temp_dir.path(), Role::Node);
    let transports: Vec<TestTransport> = nodes.iter().map(|n| start_replication(n, 1, 3)).collect();
    transports[0].wait_for_link(3);
    transports[1].wait_for_link(3);
    transports[0].wait_for_view(&[(1, 1), (2, 1), (3, 1)]);
    nodes[0].block_on(nodes[0].cluster().remove_member(NodeId(3), "test", TEST_TIMEOUT)).unwrap();
    for transport in &transports[..2] {
        wait_until("the end of the link", || transport.with_observations(|s| !s.links.contains_key(&3)));
        transport.wait_for_view(&[(1, 1), (2, 1)]);
        assert!(transport.stats().peers.iter().all(|p| p.node != 3), "still in the table");
    }
    // The other members keep their links.
    assert!(
        transports[0].with_observations(|s| s.links.contains_key(&2))
            && transports[0].peer_stats(2).links_established == 1
    );
}

#[test]
fn rejected_batch_closes_link_and_is_counted() {
    let temp_dir = tempfile::tempdir().unwrap();
    let (a, b) = start_two_nodes(temp_dir.path());
    let (transport_a, transport_b) = (start_replication(&a, 1, 2), start_replication(&b, 5, 2));
    let first_link = transport_a.wait_for_link(2);
    transport_b.wait_for_link(1);
    assert_eq!(transport_a.send_batches(2, 0, &[b"nonsense".to_vec()], TEST_TIMEOUT), 1);
    wait_until("the link's end", || {
        transport_a.with_observations(|s| s.link_events.contains(&("down", 2, first_link)))
    });
    wait_until("the count", || transport_b.peer_stats(1).protocol_violations == 1);
    wait_until("the next link", || {
        transport_a.with_observations(|s| s.links.get(&2).is_some_and(|l| l.link_number > first_link))
    });
    // A closed link does not mean that the peer is dead.
    assert!(
        transport_a.with_observations(|s| s.dead_peers.is_empty())
            && transport_b.with_observations(|s| s.dead_peers.is_empty())
    );
}

/// The simulated time, in seconds, for which one node's machine was suspended.
static SUSPENDED_S: AtomicU64 = AtomicU64::new(0);

#[test]
fn machine_suspend_is_detected_as_pause() {
    // Fails if the heartbeat thread uses a clock that stops during suspend, as timers do.
    fn clock_with_suspend() -> Duration {
        time_since_system_boot() + Duration::from_secs(SUSPENDED_S.load(Relaxed))
    }
    let temp_dir = tempfile::tempdir().unwrap();
    let (a, b) = start_two_nodes(temp_dir.path());
    let (transport_a, transport_b) =
        (start_replication_with_clock(clock_with_suspend, &a, 1, 2), start_replication(&b, 5, 2));
    transport_a.wait_for_view(&[(1, 1), (2, 5)]);
    transport_b.wait_for_view(&[(1, 1), (2, 5)]);
    let before = transport_a.with_observations(|s| s.pause_count);
    SUSPENDED_S.store(3_600, Relaxed);
    wait_until("the pause", || transport_a.with_observations(|s| s.pause_count) > before);
    transport_a.wait_for_view(&[(1, 1), (2, 5)]);
}

#[test]
fn witness_exchanges_only_heartbeats() {
    // Without the witness's heartbeats, a partition between two nodes would look to each like the other's
    // death.
    let temp_dir = tempfile::tempdir().unwrap();
    let nodes = start_three_members(temp_dir.path(), Role::Witness);
    let transports: Vec<TestTransport> = nodes.iter().map(|n| start_replication(n, 1, 2)).collect();
    transports[0].wait_for_link(2);
    transports[1].wait_for_link(1);
    for (index, peer) in [(0, 3), (1, 3), (2, 1), (2, 2)] {
        wait_until("its heartbeats", || {
            transports[index]
                .with_observations(|s| s.received_heartbeats.iter().any(|it| it.sender.node == peer))
        });
    }
    let linked_peers =
        transports.iter().map(|a| a.with_observations(|s| s.links.keys().copied().collect::<Vec<_>>()));
    assert_eq!(linked_peers.collect::<Vec<_>>(), [vec![2], vec![1], vec![]]);
}
