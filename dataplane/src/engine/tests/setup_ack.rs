//! Tests for `setup_ack`, which holds a flow's first packet until peers acknowledge its session.

use super::park::drain_outbox;
use super::replica::EngineCluster;
use super::session_events::take_session_events;
use super::*;
use crate::session::EndReason;

fn cluster_with_setup_ack(peers: &str, extra_settings: &str) -> EngineCluster {
    let mut c = EngineCluster::with_policy(
        3,
        &format!("{POLICY}[replication]\nsetup_ack = \"{peers}\"\n{extra_settings}\n"),
    );
    // Two peers are connected and have not acknowledged anything yet.
    set_acked_below(&mut c, 1, 1);
    c
}

fn syn(client_port: u16) -> Vec<u8> {
    tcp(true, client_port, 80, SYN, 1000, 0, 0)
}

/// Notifies node 1 that one peer has acknowledged all changes below `by_any_peer`, and every peer all changes
/// below `by_all_peers`.
fn set_acked_below(c: &mut EngineCluster, by_any_peer: u64, by_all_peers: u64) {
    let now = c.node(1).now;
    c.node(1)
        .engine
        .shard_state
        .set_peer_ack_watermarks(AckWatermarks { by_any_peer, ..AckWatermarks::all_at(by_all_peers) });
    c.node(1).engine.release_queued_packets(now);
}

/// Fails if the packet is released before the required peers acknowledge, or differs from a packet that was
/// never held.
#[test]
fn first_packet_waits_for_peer_acks() {
    for (peers, too_few, enough) in [("one", (1, 1), (2, 1)), ("all", (2, 1), (2, 2))] {
        let mut c = cluster_with_setup_ack(peers, "");
        assert_eq!(c.node(1).verdict(OUT, syn(4000)), Verdict::Consumed, "{peers}");
        assert_eq!(c.node(1).engine.shard_state.change_log_head(), 2, "replicated at once");
        set_acked_below(&mut c, too_few.0, too_few.1);
        c.node(1).wait_ms(100);
        assert!(drain_outbox(c.node(1)).is_empty(), "{peers}");
        set_acked_below(&mut c, enough.0, enough.1);
        let expected = EngineLab::new(POLICY, 10).process(OUT, syn(4000)).1;
        assert_eq!(drain_outbox(c.node(1)), [(IN, expected)], "{peers}");
        let session = c.node(1).only_session();
        assert_eq!((session.state, session.directions[0].packets), (State::SynSent, 1));
        assert_eq!(
            c.node(1).verdict(IN, tcp(false, 4000, 80, SYN | ACK, 5000, 1001, 0)),
            Verdict::Transmit(OUT)
        );
        let counters = c.node(1).engine.shard_state.counters();
        assert_eq!(
            (counters.queued_packets.held_for_setup_ack, counters.queued_packets.setup_timeouts),
            (1, 0)
        );
        assert_eq!((counters.sessions_created, counters.drops.total()), (1, 0));
    }
}

/// Fails if a packet is held although no peer is connected, or although the policy does not require it.
#[test]
fn nothing_is_held_without_peers_or_setting() {
    let mut c = cluster_with_setup_ack("all", "");
    set_acked_below(&mut c, u64::MAX, u64::MAX);
    assert_eq!(c.node(1).verdict(OUT, syn(4000)), Verdict::Transmit(IN));
    let mut ack_disabled = cluster_with_setup_ack("none", "");
    assert_eq!(ack_disabled.node(1).verdict(OUT, syn(4000)), Verdict::Transmit(IN));
    let local_only = cluster_with_setup_ack("all", "protocols = [\"udp\"]").node(1).verdict(OUT, syn(4000));
    assert_eq!(local_only, Verdict::Transmit(IN));
    let mut rule_override = POLICY.replace("\"permit\"", "\"permit\"\nsetup_ack = \"none\"");
    rule_override.push_str("[replication]\nsetup_ack = \"all\"\n");
    let mut c = EngineCluster::with_policy(2, &rule_override);
    set_acked_below(&mut c, 1, 1);
    assert_eq!(c.node(1).verdict(OUT, syn(4000)), Verdict::Transmit(IN));
}

/// Fails if packets remain held after the last peer disconnects.
#[test]
fn last_peer_disconnect_releases_packets() {
    let mut c = cluster_with_setup_ack("all", "");
    assert_eq!(c.node(1).verdict(OUT, syn(4000)), Verdict::Consumed);
    set_acked_below(&mut c, u64::MAX, u64::MAX);
    assert_eq!(drain_outbox(c.node(1)).len(), 1);
    assert_eq!(c.node(1).engine.forwarder.parked_and_held_packet_counts(), (0, 0));
}

/// Fails if a later packet overtakes the first, or if the flow keeps queueing after the first packet is
/// released.
#[test]
fn later_packets_queue_behind_the_first() {
    let mut c = cluster_with_setup_ack("one", "");
    for len in 10..30 {
        assert_eq!(c.node(1).verdict(OUT, udp(true, 4000, 53, len)), Verdict::Consumed);
        assert_eq!(c.node(1).verdict(OUT, udp(true, 4001, 53, len)), Verdict::Consumed);
    }
    assert_eq!(c.node(1).engine.forwarder.parked_and_held_packet_counts(), (0, 40));
    set_acked_below(&mut c, 2, 1);
    let lengths =
        |frames: Vec<(PortId, Vec<u8>)>| frames.iter().map(|(_, f)| f.len() - 42).collect::<Vec<_>>();
    assert_eq!(lengths(drain_outbox(c.node(1))), (10..30).collect::<Vec<_>>(), "one flow is acknowledged");
    assert_eq!(c.node(1).verdict(OUT, udp(true, 4000, 53, 30)), Verdict::Transmit(IN));
    assert_eq!(c.node(1).verdict(OUT, udp(true, 4001, 53, 30)), Verdict::Consumed);
    set_acked_below(&mut c, 3, 1);
    assert_eq!(lengths(drain_outbox(c.node(1))), (10..31).collect::<Vec<_>>());
    let packets: Vec<u64> = c.node(1).sessions().iter().map(|s| s.directions[0].packets).collect();
    assert_eq!(packets, [21, 21]);
    // The queue of each flow is bounded.
    let verdicts: Vec<Verdict> = (0..40).map(|_| c.node(1).verdict(OUT, udp(true, 4002, 53, 9))).collect();
    assert_eq!(verdicts.iter().filter(|v| **v == Verdict::Consumed).count(), 32);
    assert_eq!(drop_reason(verdicts[39]), DropReason::SetupQueueFull);
}

/// Fails if the timeout is inexact, or if `setup_ack_on_timeout` is not honoured.
#[test]
fn ack_timeout_releases_or_drops_as_configured() {
    for should_drop in [false, true] {
        let on_timeout = if should_drop { "drop" } else { "release" };
        let settings = format!("setup_ack_timeout_ms = 120\nsetup_ack_on_timeout = \"{on_timeout}\"");
        let mut c = cluster_with_setup_ack("all", &settings);
        assert_eq!(c.node(1).verdict(OUT, syn(4000)), Verdict::Consumed);
        assert_eq!(c.node(1).verdict(OUT, syn(4000)), Verdict::Consumed, "repeated");
        // Only one of the two peers receives and acknowledges the session.
        let records = c.read_records(1, 2);
        c.apply(1, 2, &records[0]);
        set_acked_below(&mut c, 2, 1);
        let arrived_ms = c.node(1).now.0;
        c.node(1).engine.sweep_expired(Now(arrived_ms + 119));
        assert_eq!(c.node(1).engine.forwarder.parked_and_held_packet_counts(), (0, 2));
        c.node(1).now = Now(arrived_ms + 120);
        c.node(1).engine.sweep_expired(Now(arrived_ms + 120));
        assert_eq!(c.node(1).engine.forwarder.parked_and_held_packet_counts(), (0, 0));
        assert_eq!(c.node(1).engine.shard_state.counters().queued_packets.setup_timeouts, 1);
        assert_eq!(drain_outbox(c.node(1)).len(), if should_drop { 0 } else { 2 });
        c.replicate();
        assert_eq!(c.session_counts(), if should_drop { [0, 0, 0] } else { [1, 1, 1] }, "half made");
        let counters = c.node(1).engine.shard_state.counters();
        assert_eq!(counters.drops.get(DropReason::SetupUnacknowledged), if should_drop { 2 } else { 0 });
        assert_eq!(
            counters.sessions_ended_by_reason[EndReason::UnacknowledgedByPeer as usize],
            u64::from(should_drop)
        );
        // The client retries. If the session was dropped, this creates a new one.
        set_acked_below(&mut c, 9, 9);
        assert_eq!(c.node(1).verdict(OUT, syn(4000)), Verdict::Transmit(IN));
    }
}

/// Fails if a slow peer causes the deletion of a session that is in use on another node.
#[test]
fn timeout_keeps_session_used_on_peer() {
    let mut c = cluster_with_setup_ack("all", "setup_ack_timeout_ms = 120\nsetup_ack_on_timeout = \"drop\"");
    assert_eq!(c.node(1).verdict(OUT, syn(4000)), Verdict::Consumed);
    c.replicate();
    // The SYN is retransmitted through node 2, and answered there.
    assert_eq!(c.node(2).verdict(OUT, syn(4000)), Verdict::Transmit(IN));
    assert_eq!(c.node(2).verdict(IN, tcp(false, 4000, 80, SYN | ACK, 5000, 1001, 0)), Verdict::Transmit(OUT));
    c.replicate();
    c.node(1).wait_ms(200);
    assert_eq!(drain_outbox(c.node(1)).len(), 1);
    assert_eq!(c.session_counts(), [1, 1, 1]);
}

/// Fails if a held packet creates a new session after its original session was cleared.
#[test]
fn held_packet_of_cleared_session_is_dropped() {
    let mut c = cluster_with_setup_ack("one", "");
    assert_eq!(c.node(1).verdict(OUT, syn(4000)), Verdict::Consumed);
    let now = c.node(1).now;
    assert_eq!(
        c.node(1).engine.shard_state.clear_sessions_without_resets(0, 100, &SessionFilter::default(), now).1,
        1
    );
    set_acked_below(&mut c, 9, 9);
    assert!(drain_outbox(c.node(1)).is_empty() && c.node(1).sessions().is_empty());
    assert_eq!(c.node(1).engine.shard_state.counters().drops.get(DropReason::SetupUnacknowledged), 1);
}

/// Fails if a full queue drops flows under `release`, or forwards them under `drop`.
#[test]
fn full_queue_applies_timeout_action() {
    for (on_timeout, forwarded) in [("release", true), ("drop", false)] {
        let settings = format!("setup_ack_timeout_ms = 5000\nsetup_ack_on_timeout = \"{on_timeout}\"");
        let mut c = cluster_with_setup_ack("one", &settings);
        // All packets have the same source, which may use a quarter of the queue.
        for n in 0..1024 {
            assert_eq!(c.node(1).verdict(OUT, syn(1 + n % 512)), Verdict::Consumed);
        }
        let now = c.node(1).now;
        c.node(1).engine.shard_state.clear_sessions_without_resets(0, 1, &SessionFilter::default(), now);
        let expected =
            if forwarded { Verdict::Transmit(IN) } else { Verdict::Drop(DropReason::SetupUnacknowledged) };
        assert_eq!(c.node(1).verdict(OUT, syn(5000)), expected);
        assert_eq!(c.node(1).engine.shard_state.counters().queued_packets.setup_not_held, 1);
    }
}

/// Fails if held packets are lost or reordered because the outbox is full.
#[test]
fn full_outbox_delays_release_in_order() {
    let mut c = cluster_with_setup_ack("one", "");
    for client_port in 0..100 {
        for len in [10, 11] {
            assert_eq!(c.node(1).verdict(OUT, udp(true, 4000 + client_port, 53, len)), Verdict::Consumed);
        }
    }
    set_acked_below(&mut c, 1000, 1);
    let mut frames = drain_outbox(c.node(1));
    assert_eq!(frames.len(), OUTBOX_PACKET_SLOTS);
    for _ in 0..5 {
        let now = c.node(1).now;
        c.node(1).engine.sweep_expired(now);
        frames.extend(drain_outbox(c.node(1)));
    }
    let order: Vec<(u16, usize)> =
        frames.iter().map(|(_, f)| (u16::from_be_bytes([f[34], f[35]]), f.len() - 42)).collect();
    let expected: Vec<_> = (0..100).flat_map(|n| [(4000 + n, 10), (4000 + n, 11)]).collect();
    assert_eq!(order, expected);
    assert_eq!(c.node(1).engine.shard_state.counters().drops.total(), 0);
}

/// Fails if `min_age_s` delays the replication of a session whose first packet is held.
#[test]
fn held_session_ignores_min_age() {
    let mut c = cluster_with_setup_ack("one", "min_age_s = 10");
    assert_eq!(c.node(1).verdict(OUT, syn(4000)), Verdict::Consumed);
    c.replicate();
    assert_eq!(c.session_counts(), [1, 1, 1]);
    set_acked_below(&mut c, 2, 2);
    assert_eq!(drain_outbox(c.node(1)).len(), 1);
}

/// Fails if a held flow has no start record, if that record lacks a field, or if the packet counts twice.
#[test]
fn held_flow_is_reported_like_any_other() {
    let [held, not_held] = ["all", "none"].map(|peers| {
        let mut c = cluster_with_setup_ack(peers, "");
        c.node(1).engine.shard_state.set_has_session_watcher(true);
        assert_eq!(c.node(1).verdict(OUT, syn(4000)) == Verdict::Consumed, peers == "all");
        set_acked_below(&mut c, 2, 2);
        let now = c.node(1).now;
        c.node(1).engine.shard_state.clear_sessions_without_resets(
            0,
            u32::MAX,
            &SessionFilter::default(),
            now,
        );
        take_session_events(c.node(1))
    });
    assert_eq!(held.len(), 2);
    assert_eq!(held, not_held);
}
