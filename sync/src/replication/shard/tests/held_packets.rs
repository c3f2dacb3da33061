//! Tests for packets that wait for replication. A first packet waits until peers have its session, and an
//! early packet waits until its session arrives.

use super::harness::*;

/// Returns the number of packets in the outboxes of a node's engines.
fn outbox_packets(cluster: &mut TestCluster, node: usize) -> usize {
    cluster.nodes[node]
        .workers
        .iter_mut()
        .map(|w| w.engine.forwarder.outbox().packets_to_transmit().count())
        .sum()
}

/// Fails if a first packet is sent before a peer has its session, or still waits afterwards.
#[test]
fn first_packets_wait_for_peer_acks() {
    for (peers, slow_peer_delay_ms, is_sent_early) in
        [("one", 60, true), ("all", 60, false), ("all", 10, true)]
    {
        let mut cluster = TestCluster::connected(&[NodeConfig { workers: 2, ..NodeConfig::default() }; 3]);
        apply_replication_settings(
            &mut cluster,
            &format!("setup_ack = \"{peers}\"\nsetup_ack_timeout_ms = 900"),
        );
        for (to, ms) in [(1, 10), (2, slow_peer_delay_ms)] {
            cluster.set_delay(0, to, ms);
            cluster.set_delay(to, 0, ms);
        }
        for n in 0..20 {
            assert!(!cluster.send_packet(0, n, true), "{n} did not wait");
        }
        cluster.run_for_ms(15);
        assert_eq!(outbox_packets(&mut cluster, 0), 0, "{peers}: no acknowledgement can be here yet");
        cluster.run_for_ms(45);
        assert_eq!(
            outbox_packets(&mut cluster, 0),
            if is_sent_early { 20 } else { 0 },
            "{peers}, {slow_peer_delay_ms} ms"
        );
        cluster.run_for_ms(140);
        assert_eq!(outbox_packets(&mut cluster, 0), 20, "{peers}, {slow_peer_delay_ms} ms");
        assert!((0..3).all(|node| cluster.flows(node).len() == 20));
        let timeouts: u64 = cluster.nodes[0]
            .workers
            .iter()
            .map(|w| w.engine.shard_state.counters().queued_packets.setup_timeouts)
            .sum();
        assert_eq!(timeouts, 0);
    }
}

/// Fails if batches are marked as awaited although no packet is waiting, or are not marked although one is.
#[test]
fn batches_are_urgent_only_when_needed() {
    let mut cluster = TestCluster::connected(&[NodeConfig::default(); 2]);
    cluster.run_for_ms(1_000);
    let count_urgent_batches = |cluster: &mut TestCluster, flows: std::ops::Range<u16>| {
        let before = cluster.nodes[1].urgent_batches;
        for n in flows {
            cluster.send_packet(0, n, true);
            cluster.run_for_ms(10);
        }
        cluster.nodes[1].urgent_batches - before
    };
    assert!(
        (4..=6).contains(&count_urgent_batches(&mut cluster, 50..100)),
        "ten times a second, to measure the way"
    );
    apply_replication_settings(&mut cluster, "setup_ack = \"one\"");
    assert_eq!(count_urgent_batches(&mut cluster, 100..150), 50);
}

/// Fails if a packet waits when no peer is connected, or keeps waiting for a peer that has disconnected.
#[test]
fn disconnect_releases_held_first_packets() {
    let mut cluster = TestCluster::connected(&[NodeConfig::default(); 2]);
    apply_replication_settings(&mut cluster, "setup_ack = \"all\"\nsetup_ack_timeout_ms = 5000");
    cluster.set_delay(0, 1, 500);
    assert!(!cluster.send_packet(0, 1, true));
    cluster.disconnect(0, 1);
    cluster.run_for_ms(5);
    assert_eq!(outbox_packets(&mut cluster, 0), 1);
    assert!(cluster.send_packet(0, 2, true));
}

/// Fails if an early packet is dropped before its session can arrive, because the path delay increased while
/// the link was idle or under traffic.
#[test]
fn early_packet_hold_time_tracks_path_delay() {
    let mut cluster = TestCluster::connected(&[NodeConfig::default(); 2]);
    // Let both nodes measure a short delay.
    for n in 100..120 {
        assert!(cluster.send_packet(usize::from(n % 2), n, true));
        cluster.run_for_ms(5);
    }
    cluster.run_for_ms(3_000);
    for (from, to) in [(0, 1), (1, 0)] {
        cluster.set_delay(from, to, 40);
    }
    for n in 0..50 {
        assert!(cluster.send_packet(0, n, true));
        assert!(!cluster.send_packet(1, n, false), "the session cannot be here");
        cluster.run_for_ms(10);
    }
    cluster.run_for_ms(300);
    assert_eq!(outbox_packets(&mut cluster, 1), 50);
    let counters = cluster.nodes[1].workers[0].engine.shard_state.counters();
    assert_eq!((counters.queued_packets.park_delivered, counters.drops.total()), (50, 0));
}

/// Fails if a first packet waits for a peer that only a third node can reach.
#[test]
fn first_packets_ignore_indirectly_reachable_peer() {
    let mut cluster = TestCluster::connected(&[NodeConfig::default(); 3]);
    apply_replication_settings(
        &mut cluster,
        "setup_ack = \"all\"\nsetup_ack_timeout_ms = 150\nsetup_ack_on_timeout = \"drop\"",
    );
    // The third node still vouches for the peer, so the view does not change.
    cluster.disconnect(0, 1);
    cluster.run_for_ms(60_000);
    for n in 0..100 {
        cluster.send_packet(0, 10_000 + n, true);
        cluster.run_for_ms(5);
    }
    cluster.run_for_ms(1_000);
    let created = (10_000..10_100).filter(|n| cluster.session_id(0, *n).is_some()).count();
    let timeouts = cluster.nodes[0].workers[0].engine.shard_state.counters().queued_packets.setup_timeouts;
    assert_eq!((created, timeouts), (100, 0));
}

/// Creates three nodes whose policy would let a reply open a session.
fn cluster_permitting_replies(setup_ack: &str) -> TestCluster {
    let mut cluster = TestCluster::connected(&[NodeConfig::default(); 3]);
    let rule = "[[rule]]\nname = 'back'\nfrom = 'inside'\nto = 'outside'\nsource = 'any'\n\
                destination = 'any'\napplication = 'any'\naction = 'permit'";
    apply_replication_settings(&mut cluster, &format!("setup_ack = '{setup_ack}'\n{rule}"));
    cluster.run_for_ms(10);
    cluster
}

/// Starts flow `n` on node 0, and returns for how long its first packet is held.
fn hold_time_ms(cluster: &mut TestCluster, n: u16) -> u64 {
    let before = outbox_packets(cluster, 0);
    assert!(!cluster.send_packet(0, n, true), "flow {n} did not wait");
    let released_after = (1..1_000).find(|_| {
        cluster.run_for_ms(1);
        outbox_packets(cluster, 0) > before
    });
    released_after.unwrap()
}

/// Fails if every flow waits for a silent peer, if `setup_ack` skips that peer, or if the peer stays skipped once
/// it answers.
#[test]
fn automatic_wait_skips_silent_peer() {
    for (setup_ack, skips) in [("none", true), ("all", false)] {
        let mut cluster = cluster_permitting_replies(setup_ack);
        cluster.set_delay(0, 2, 1_000);
        assert!(hold_time_ms(&mut cluster, 1) >= 150);
        assert_eq!(hold_time_ms(&mut cluster, 2) < 60, skips, "{setup_ack}");
        cluster.set_delay(0, 2, 60);
        cluster.run_for_ms(2_000);
        assert!((60..150).contains(&hold_time_ms(&mut cluster, 3)));
    }
}

/// Fails if a flow waits for a distant drained peer, or if `setup_ack` skips that peer.
#[test]
fn automatic_wait_skips_drained_peer() {
    for (setup_ack, skips) in [("none", true), ("all", false)] {
        let mut cluster = cluster_permitting_replies(setup_ack);
        cluster.set_delay(0, 2, 60);
        assert!(hold_time_ms(&mut cluster, 1) >= 60);
        let drained = cluster.nodes[2].incarnation.node;
        cluster.nodes[0].workers[0].engine.shard_state.set_drained_peers([drained].into());
        assert_eq!(hold_time_ms(&mut cluster, 2) < 60, skips, "{setup_ack}");
    }
}

/// Fails if flows wait until their timeout although the peer has acknowledged them, or if one full table ends the
/// wait for the other peer.
#[test]
fn automatic_wait_outlasts_resync_and_full_table() {
    let mut cluster = cluster_permitting_replies("none");
    let mut peers = cluster.nodes[0].workers[0].replicator.peers.iter_mut().flatten();
    peers.next().unwrap().needs_resync = true;
    peers.next().unwrap().is_peer_table_full = true;
    cluster.run_for_ms(10);
    assert!(hold_time_ms(&mut cluster, 1) < 60);
}
