//! Tests for `setup_ack`, which holds a flow's first packet until peers acknowledge its session.

use super::park::sent;
use super::replica::EngineCluster;
use super::*;
use crate::session::EndReason;

fn waiting_for(peers: &str, more: &str) -> EngineCluster {
    let mut c = EngineCluster::with(3, &format!("{POLICY}[replication]\nsetup_ack = \"{peers}\"\n{more}\n"));
    // Two peers are connected and have not acknowledged anything yet.
    acknowledged(&mut c, 1, 1);
    c
}

fn syn(cport: u16) -> Vec<u8> {
    tcp(true, cport, 80, SYN, 1000, 0, 0)
}

/// Notifies node 1 that one peer has acknowledged all changes below `by_one`, and every peer all changes
/// below `by_all`.
fn acknowledged(c: &mut EngineCluster, by_one: u64, by_all: u64) {
    let now = c.of(1).now;
    c.of(1).engine.book.acknowledged(by_one, by_all);
    c.of(1).engine.go_on(now);
}

/// Fails if the packet is released before the required peers acknowledge, or differs from a packet that was
/// never held.
#[test]
fn a_first_packet_waits_for_its_peers() {
    for (peers, too_few, enough) in [("one", (1, 1), (2, 1)), ("all", (2, 1), (2, 2))] {
        let mut c = waiting_for(peers, "");
        assert_eq!(c.of(1).verdict(OUT, syn(4000)), Verdict::Consumed, "{peers}");
        assert_eq!(c.of(1).engine.book.log_head(), 2, "told at once");
        acknowledged(&mut c, too_few.0, too_few.1);
        c.of(1).wait_ms(100);
        assert!(sent(c.of(1)).is_empty(), "{peers}");
        acknowledged(&mut c, enough.0, enough.1);
        let expected = EngineLab::new(POLICY, 10).pass(OUT, syn(4000)).1;
        assert_eq!(sent(c.of(1)), [(IN, expected)], "{peers}");
        let session = c.of(1).only();
        assert_eq!((session.state, session.wings[0].packets), (State::SynSent, 1));
        assert_eq!(
            c.of(1).verdict(IN, tcp(false, 4000, 80, SYN | ACK, 5000, 1001, 0)),
            Verdict::Transmit(OUT)
        );
        let counters = c.of(1).engine.book.counters();
        assert_eq!((counters.waiting.setup_held, counters.waiting.setup_timeouts), (1, 0));
        assert_eq!((counters.created, counters.drops.total()), (1, 0));
    }
}

/// Fails if a packet is held although no peer is connected, or although the policy does not require it.
#[test]
fn nothing_waits_without_peers_or_without_a_rule() {
    let mut c = waiting_for("all", "");
    acknowledged(&mut c, u64::MAX, u64::MAX);
    assert_eq!(c.of(1).verdict(OUT, syn(4000)), Verdict::Transmit(IN));
    let mut none = waiting_for("none", "");
    assert_eq!(none.of(1).verdict(OUT, syn(4000)), Verdict::Transmit(IN));
    let kept_here = waiting_for("all", "protocols = [\"udp\"]").of(1).verdict(OUT, syn(4000));
    assert_eq!(kept_here, Verdict::Transmit(IN));
    let mut by_rule = POLICY.replace("\"permit\"", "\"permit\"\nsetup_ack = \"none\"");
    by_rule.push_str("[replication]\nsetup_ack = \"all\"\n");
    let mut c = EngineCluster::with(2, &by_rule);
    acknowledged(&mut c, 1, 1);
    assert_eq!(c.of(1).verdict(OUT, syn(4000)), Verdict::Transmit(IN));
}

/// Fails if packets remain held after the last peer disconnects.
#[test]
fn the_last_peer_that_goes_lets_all_go() {
    let mut c = waiting_for("all", "");
    assert_eq!(c.of(1).verdict(OUT, syn(4000)), Verdict::Consumed);
    acknowledged(&mut c, u64::MAX, u64::MAX);
    assert_eq!(sent(c.of(1)).len(), 1);
    assert_eq!(c.of(1).engine.forwarder.waiting(), (0, 0));
}

/// Fails if a later packet overtakes the first, or if the flow keeps queueing after the first packet is
/// released.
#[test]
fn later_packets_queue_behind_the_first() {
    let mut c = waiting_for("one", "");
    for len in 10..30 {
        assert_eq!(c.of(1).verdict(OUT, udp(true, 4000, 53, len)), Verdict::Consumed);
        assert_eq!(c.of(1).verdict(OUT, udp(true, 4001, 53, len)), Verdict::Consumed);
    }
    assert_eq!(c.of(1).engine.forwarder.waiting(), (0, 40));
    acknowledged(&mut c, 2, 1);
    let lengths =
        |frames: Vec<(PortId, Vec<u8>)>| frames.iter().map(|(_, f)| f.len() - 42).collect::<Vec<_>>();
    assert_eq!(lengths(sent(c.of(1))), (10..30).collect::<Vec<_>>(), "one flow is acknowledged");
    assert_eq!(c.of(1).verdict(OUT, udp(true, 4000, 53, 30)), Verdict::Transmit(IN));
    assert_eq!(c.of(1).verdict(OUT, udp(true, 4001, 53, 30)), Verdict::Consumed);
    acknowledged(&mut c, 3, 1);
    assert_eq!(lengths(sent(c.of(1))), (10..31).collect::<Vec<_>>());
    let packets: Vec<u64> = c.of(1).sessions().iter().map(|s| s.wings[0].packets).collect();
    assert_eq!(packets, [21, 21]);
    // The queue of each flow is bounded.
    let verdicts: Vec<Verdict> = (0..40).map(|_| c.of(1).verdict(OUT, udp(true, 4002, 53, 9))).collect();
    assert_eq!(verdicts.iter().filter(|v| **v == Verdict::Consumed).count(), 32);
    assert_eq!(dropped(verdicts[39]), DropReason::SetupQueueFull);
}

/// Fails if the timeout is inexact, or if `setup_ack_on_timeout` is not honoured.
#[test]
fn when_the_time_is_over_policy_chooses() {
    for drops in [false, true] {
        let choice = if drops { "drop" } else { "release" };
        let settings = format!("setup_ack_timeout_ms = 120\nsetup_ack_on_timeout = \"{choice}\"");
        let mut c = waiting_for("all", &settings);
        assert_eq!(c.of(1).verdict(OUT, syn(4000)), Verdict::Consumed);
        assert_eq!(c.of(1).verdict(OUT, syn(4000)), Verdict::Consumed, "repeated");
        // Only one of the two peers receives and acknowledges the session.
        let told = c.read(1, 2);
        c.apply(1, 2, &told[0]);
        acknowledged(&mut c, 2, 1);
        let came = c.of(1).now.0;
        c.of(1).engine.sweep(Now(came + 119));
        assert_eq!(c.of(1).engine.forwarder.waiting(), (0, 2));
        c.of(1).now = Now(came + 120);
        c.of(1).engine.sweep(Now(came + 120));
        assert_eq!(c.of(1).engine.forwarder.waiting(), (0, 0));
        assert_eq!(c.of(1).engine.book.counters().waiting.setup_timeouts, 1);
        assert_eq!(sent(c.of(1)).len(), if drops { 0 } else { 2 });
        c.talk();
        assert_eq!(c.counts(), if drops { [0, 0, 0] } else { [1, 1, 1] }, "half made");
        let counters = c.of(1).engine.book.counters();
        assert_eq!(counters.drops.get(DropReason::SetupUnacknowledged), if drops { 2 } else { 0 });
        assert_eq!(counters.ended[EndReason::Unacknowledged as usize], u64::from(drops));
        // The client retries. If the session was dropped, this creates a new one.
        acknowledged(&mut c, 9, 9);
        assert_eq!(c.of(1).verdict(OUT, syn(4000)), Verdict::Transmit(IN));
    }
}

/// Fails if a slow peer causes the deletion of a session that is in use on another node.
#[test]
fn what_lives_elsewhere_is_not_dropped() {
    let mut c = waiting_for("all", "setup_ack_timeout_ms = 120\nsetup_ack_on_timeout = \"drop\"");
    assert_eq!(c.of(1).verdict(OUT, syn(4000)), Verdict::Consumed);
    c.talk();
    // The SYN is retransmitted through node 2, and answered there.
    assert_eq!(c.of(2).verdict(OUT, syn(4000)), Verdict::Transmit(IN));
    assert_eq!(c.of(2).verdict(IN, tcp(false, 4000, 80, SYN | ACK, 5000, 1001, 0)), Verdict::Transmit(OUT));
    c.talk();
    c.of(1).wait_ms(200);
    assert_eq!(sent(c.of(1)).len(), 1);
    assert_eq!(c.counts(), [1, 1, 1]);
}

/// Fails if a held packet creates a new session after its original session was cleared.
#[test]
fn what_was_cleared_meanwhile_is_dropped() {
    let mut c = waiting_for("one", "");
    assert_eq!(c.of(1).verdict(OUT, syn(4000)), Verdict::Consumed);
    let now = c.of(1).now;
    assert_eq!(c.of(1).engine.book.clear(0, 100, &SessionFilter::default(), now).1, 1);
    acknowledged(&mut c, 9, 9);
    assert!(sent(c.of(1)).is_empty() && c.of(1).sessions().is_empty());
    assert_eq!(c.of(1).engine.book.counters().drops.get(DropReason::SetupUnacknowledged), 1);
}

/// Fails if a full queue drops flows under `release`, or forwards them under `drop`.
#[test]
fn a_full_store_does_what_a_timeout_does() {
    for (choice, forwarded) in [("release", true), ("drop", false)] {
        let settings = format!("setup_ack_timeout_ms = 5000\nsetup_ack_on_timeout = \"{choice}\"");
        let mut c = waiting_for("one", &settings);
        // All packets have the same source, which may use a quarter of the queue.
        for n in 0..1024 {
            assert_eq!(c.of(1).verdict(OUT, syn(1 + n % 512)), Verdict::Consumed);
        }
        let now = c.of(1).now;
        c.of(1).engine.book.clear(0, 1, &SessionFilter::default(), now);
        let expected =
            if forwarded { Verdict::Transmit(IN) } else { Verdict::Drop(DropReason::SetupUnacknowledged) };
        assert_eq!(c.of(1).verdict(OUT, syn(5000)), expected);
        assert_eq!(c.of(1).engine.book.counters().waiting.setup_not_held, 1);
    }
}

/// Fails if held packets are lost or reordered because the outbox is full.
#[test]
fn more_than_the_outbox_holds_goes_in_turn() {
    let mut c = waiting_for("one", "");
    for cport in 0..100 {
        for len in [10, 11] {
            assert_eq!(c.of(1).verdict(OUT, udp(true, 4000 + cport, 53, len)), Verdict::Consumed);
        }
    }
    acknowledged(&mut c, 1000, 1);
    let mut frames = sent(c.of(1));
    assert_eq!(frames.len(), OUTBOX_PACKETS);
    for _ in 0..5 {
        let now = c.of(1).now;
        c.of(1).engine.sweep(now);
        frames.extend(sent(c.of(1)));
    }
    let order: Vec<(u16, usize)> =
        frames.iter().map(|(_, f)| (u16::from_be_bytes([f[34], f[35]]), f.len() - 42)).collect();
    let expected: Vec<_> = (0..100).flat_map(|n| [(4000 + n, 10), (4000 + n, 11)]).collect();
    assert_eq!(order, expected);
    assert_eq!(c.of(1).engine.book.counters().drops.total(), 0);
}

/// Fails if `min_age_s` delays the replication of a session whose first packet is held.
#[test]
fn a_minimum_age_does_not_delay_what_is_waited_for() {
    let mut c = waiting_for("one", "min_age_s = 10");
    assert_eq!(c.of(1).verdict(OUT, syn(4000)), Verdict::Consumed);
    c.talk();
    assert_eq!(c.counts(), [1, 1, 1]);
    acknowledged(&mut c, 2, 2);
    assert_eq!(sent(c.of(1)).len(), 1);
}
