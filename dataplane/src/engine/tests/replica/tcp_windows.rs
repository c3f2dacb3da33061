//! Tests for the replication of TCP window state
//! (`docs/internals/replication.md#tcp-windows-on-more-than-one-node`).

use super::*;

/// Sends one segment in each direction through a node, `offset` bytes past the handshake of `connect`. The
/// segments are small enough for any window.
fn exchange_segments(c: &mut EngineCluster, node: u16, offset: u32) -> [Verdict; 2] {
    let lab = c.node(node);
    let client_verdict = lab.verdict(OUT, tcp(true, 4000, 80, ACK, 1001 + offset, 5001 + offset, 10));
    [client_verdict, lab.verdict(IN, tcp(false, 4000, 80, ACK, 5001 + offset, 1011 + offset, 0))]
}

fn all_forwarded(verdicts: [Verdict; 2]) -> bool {
    verdicts.iter().all(|v| matches!(v, Verdict::Transmit(_)))
}

#[test]
fn connection_resumes_after_moving_between_nodes() {
    // Fails if a node does not report that it now sees the connection, or if the notified node still enforces
    // its stale window. Without the notification, the node must wait for its window state to age out.
    for is_notified in [true, false] {
        let mut c = EngineCluster::new(2);
        c.node(1).connect(4000, 80);
        c.replicate();
        assert!(all_forwarded(exchange_segments(&mut c, 1, 0)));
        // Megabytes later, the connection moves to the other node, which has not seen its packets before.
        for step in 0..3 {
            assert!(all_forwarded(exchange_segments(&mut c, 2, 5_000_000 + step * 50_000)));
        }
        if is_notified {
            c.replicate();
        }
        assert_eq!(all_forwarded(exchange_segments(&mut c, 1, 9_000_000)), is_notified);
        c.nodes.iter_mut().for_each(|lab| lab.wait_ms(5_100));
        assert!(all_forwarded(exchange_segments(&mut c, 1, 9_000_000)));
        assert!(all_forwarded(exchange_segments(&mut c, 1, 9_050_000)));
        let forged = c.node(1).verdict(OUT, tcp(true, 4000, 80, ACK, 600_000_000, 14_050_000, 10));
        assert_eq!(drop_reason(forged), DropReason::TcpOutOfWindow, "and is checked again");
    }
}

#[test]
fn forged_segments_via_peer_open_no_window() {
    // Fails if a node that has seen only forged segments reports that it sees the connection.
    let mut c = EngineCluster::new(2);
    c.node(1).connect(4000, 80);
    c.replicate();
    for n in 0..5 {
        assert!(all_forwarded(exchange_segments(&mut c, 1, n)));
        let forged = || tcp(true, 4000, 80, ACK, 600_000_000, 5001, 10);
        assert!(
            matches!(c.node(2).verdict(OUT, forged()), Verdict::Transmit(_)),
            "nobody knows better there"
        );
        c.replicate();
        assert_eq!(drop_reason(c.node(1).verdict(OUT, forged())), DropReason::TcpOutOfWindow);
    }
}

fn forged_segment() -> Vec<u8> {
    tcp(true, 4000, 80, ACK, 600_000_000, 5001, 10)
}

/// Advances the clock on all nodes without running the sweep, which would send deferred reports.
fn advance_clocks(c: &mut EngineCluster, ms: u64) {
    c.nodes.iter_mut().for_each(|lab| lab.now.0 += ms);
}

// Fails if a node defers the report of its second direction. The former node then still claims that direction
// in its next record, and the new node relearns the window and passes forged segments.
#[test]
fn former_nodes_record_opens_no_window_after_reroute() {
    for (former_client_node, former_server_node) in [(1, 1), (1, 2), (2, 1)] {
        let mut c = EngineCluster::new(3);
        c.node(1).connect(4000, 80);
        c.wait_ms(2_000);
        for (client_node, server_node, offset) in [(former_client_node, former_server_node, 0), (3, 3, 10)] {
            c.node(client_node).verdict(OUT, tcp(true, 4000, 80, ACK, 1001 + offset, 5001, 10));
            c.replicate();
            advance_clocks(&mut c, 5);
            c.node(server_node).verdict(IN, tcp(false, 4000, 80, ACK, 5001, 1011 + offset, 0));
            c.replicate();
            advance_clocks(&mut c, 5);
        }
        for former_node in [1, 2] {
            // The former node passes the segment, because it no longer knows the window. Its next record
            // therefore reports a packet that is newer than any on node 3.
            let lab = c.node(former_node);
            lab.verdict(OUT, forged_segment());
            let record = lab
                .engine
                .shard_state
                .replica_reader()
                .session_record(crate::table::SlotId(0), lab.now)
                .unwrap();
            c.apply(former_node, 3, &ReplicationRecord::Session(record));
            let verdict = c.node(3).verdict(OUT, forged_segment());
            assert_eq!(
                verdict,
                Verdict::Drop(DropReason::TcpOutOfWindow),
                "after node {former_node}'s record"
            );
        }
    }
}

// Fails if the reports are not rate-limited, or if a valid segment is dropped while its node is not yet notified.
#[test]
fn per_packet_routing_sends_few_records() {
    const SECONDS: u32 = 5;
    let mut c = EngineCluster::new(2);
    c.node(1).connect(4000, 80);
    c.replicate();
    let logged = |c: &mut EngineCluster| c.node(2).engine.shard_state.counters().replication.logged;
    let logged_before = logged(&mut c);
    for step in 0..SECONDS * 100 {
        assert!(all_forwarded(exchange_segments(&mut c, 1 + step as u16 % 2, step * 10)), "step {step}");
        c.wait_ms(10);
    }
    // Each second allows one report per direction, and one from the sweep.
    let records = logged(&mut c) - logged_before;
    assert!((1..=3 * u64::from(SECONDS + 1)).contains(&records), "{records} records");
}

// Each direction moves to another node, too far ahead to be verified there. Fails if the first node enforces its old
// window on the connection's return, also when the rate limit has suppressed the peers' reports.
#[test]
fn connection_returns_from_nodes_that_verified_nothing() {
    for (has_fastpath, away_ms) in [(false, 200), (false, 1_500), (true, 200), (true, 1_500)] {
        let mut c = EngineCluster::new(3);
        for lab in c.nodes.iter_mut().filter(|_| has_fastpath) {
            lab.engine.shard_state.attach_fastpath(crate::fastpath::FastPathMemory::for_test(1000));
            lab.engine.shard_state.set_fastpath_ports([OUT, IN].into_iter().collect());
        }
        c.node(1).connect(4000, 80);
        c.wait_ms(10);
        let mut seq: u32 = 5001;
        let mut download = |c: &mut EngineCluster, ack_node: u16, data_node: u16| {
            for step in 0..away_ms {
                let data = c.node(data_node).verdict(IN, tcp(false, 4000, 80, ACK, seq, 1001, 1400));
                seq += 1400;
                let ack = c.node(ack_node).verdict(OUT, tcp(true, 4000, 80, ACK, 1001, seq, 0));
                assert!(all_forwarded([data, ack]), "{away_ms} ms, step {step}, at {seq}");
                c.wait_ms(if step % 10 == 9 { 10 } else { 0 });
            }
        };
        download(&mut c, 1, 1);
        for _ in 0..4 {
            download(&mut c, 2, 3);
            download(&mut c, 1, 1);
            assert_eq!(drop_reason(c.node(1).verdict(OUT, forged_segment())), DropReason::TcpOutOfWindow);
        }
    }
}

// Fails if unverified segments cause unlimited records, move any node's numbers, or suspend the window check of a
// connection that stays on its node, even while it pauses.
#[test]
fn unverified_segments_are_reported_without_effect() {
    let mut c = EngineCluster::new(2);
    c.node(1).connect(4000, 80);
    c.replicate();
    for step in 0..500 {
        assert!(all_forwarded(exchange_segments(&mut c, 1, 0)));
        if step < 300 {
            c.node(2).verdict(OUT, forged_segment());
        }
        c.wait_ms(if step == 100 { 300 } else { 10 });
        assert_eq!(
            drop_reason(c.node(1).verdict(OUT, forged_segment())),
            DropReason::TcpOutOfWindow,
            "{step}"
        );
    }
    let records = c.node(2).engine.shard_state.counters().replication.logged;
    assert!((3..=6).contains(&records), "{records} records");
    for lab in &c.nodes {
        let cold = lab.engine.shard_state.sessions.cold_lines(crate::table::SlotId(0));
        assert!(cold.tracking_by_direction[0].seq_max <= 1011);
    }
}

// Fails if a peer's large byte count suspends the window check while the connection runs here, or long afterwards.
#[test]
fn peer_traffic_counts_only_during_local_silence() {
    let mut c = EngineCluster::new(2);
    c.node(1).connect(4000, 80);
    c.replicate();
    let forged = || tcp(true, 4000, 80, ACK, 500_000, 5001, 1400);
    (0..1_000).for_each(|_| _ = c.node(2).verdict(OUT, forged()));
    assert!(c.node(2).engine.shard_state.counters().replication.logged < 10);
    for pause_ms in [100; 20].into_iter().chain([1_000]) {
        assert!(all_forwarded(exchange_segments(&mut c, 1, 0)));
        c.wait_ms(pause_ms);
        assert_eq!(drop_reason(c.node(1).verdict(OUT, forged())), DropReason::TcpOutOfWindow);
    }
}

// Fails if a forged segment makes a node repeat its claim to a direction, which suspends its peers' window checks.
#[test]
fn forged_segment_renews_no_claim() {
    let mut c = EngineCluster::new(2);
    c.node(1).connect(4000, 80);
    c.replicate();
    c.node(2).verdict(OUT, tcp(true, 4000, 80, ACK, 1001, 5001, 10));
    c.wait_ms(10);
    let logged = c.node(2).engine.shard_state.counters().replication.logged;
    c.node(2).verdict(OUT, forged_segment());
    assert_eq!(c.node(2).engine.shard_state.counters().replication.logged, logged);
}
