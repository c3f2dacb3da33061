//! Tests for packets that arrive before their session is replicated. They are parked, then forwarded if the
//! session arrives and dropped otherwise (`docs/internals/replication.md#early-packets`).

use super::replica::{EngineCluster, boot};
use super::*;
use crate::session::owner::ClusterView;

/// Drains a node's outbox, and returns each frame with its egress interface.
pub(super) fn sent(lab: &mut EngineLab) -> Vec<(PortId, Vec<u8>)> {
    let frames = lab.engine.forwarder.outbox().iter().map(|(port, bytes)| (port, bytes.to_vec())).collect();
    lab.engine.forwarder.outbox().clear();
    frames
}

fn syn_ack(cport: u16) -> Vec<u8> {
    tcp(false, cport, 80, SYN | ACK, 5000, 1001, 0)
}

/// Returns `frame` as it would be forwarded by a node that already has the session created by `open`.
fn forwarded(port: PortId, open: Vec<u8>, frame: Vec<u8>) -> Vec<u8> {
    let mut lab = EngineLab::new(POLICY, 10);
    assert_eq!(lab.verdict(OUT, open), Verdict::Transmit(IN));
    let (verdict, bytes) = lab.pass(port, frame);
    assert!(matches!(verdict, Verdict::Transmit(_)), "{verdict:?}");
    bytes
}

fn open(c: &mut EngineCluster, cport: u16) {
    assert_eq!(c.of(1).verdict(OUT, tcp(true, cport, 80, SYN, 1000, 0, 0)), Verdict::Transmit(IN));
}

/// Fails if a SYN-ACK that overtakes its session is dropped, or differs from one that was never parked.
#[test]
fn a_syn_ack_before_its_session_waits_and_is_delivered() {
    let mut c = EngineCluster::new(2);
    open(&mut c, 4000);
    assert_eq!(c.of(2).verdict(IN, syn_ack(4000)), Verdict::Consumed);
    assert_eq!(c.of(2).engine.forwarder.waiting(), (1, 0));
    assert!(sent(c.of(2)).is_empty(), "sent before there was a session");
    c.talk();
    let expected = forwarded(IN, tcp(true, 4000, 80, SYN, 1000, 0, 0), syn_ack(4000));
    assert_eq!(sent(c.of(2)), [(OUT, expected)]);
    assert_eq!(c.of(2).only().state, State::SynReceived);
    assert_eq!(c.of(1).verdict(OUT, tcp(true, 4000, 80, ACK, 1001, 5001, 0)), Verdict::Transmit(IN));
    let counters = c.of(2).engine.book.counters();
    assert_eq!((counters.waiting.parked, counters.waiting.park_delivered), (1, 1));
    assert_eq!((counters.drops.total(), counters.forwarded_packets), (0, 1));
    assert_eq!(c.of(2).engine.forwarder.waiting(), (0, 0));
}

/// Control case for the previous test: the same packets with parking disabled, and on a node without peers.
#[test]
fn without_parking_it_is_dropped() {
    let mut off = EngineCluster::with(2, &format!("{POLICY}[replication]\npark_ms = 0\n"));
    open(&mut off, 4000);
    assert_eq!(dropped(off.of(2).verdict(IN, syn_ack(4000))), DropReason::TcpNoSession);
    off.talk();
    assert!(sent(off.of(2)).is_empty());
    let mut alone = EngineCluster::new(2);
    alone.view(2, &[2]);
    assert_eq!(dropped(alone.of(2).verdict(IN, syn_ack(4000))), DropReason::TcpNoSession);
}

/// Fails if a packet without a session is forwarded when its timer expires or when another session arrives.
#[test]
fn forged_packets_are_never_delivered() {
    let mut c = EngineCluster::new(2);
    for flags in [ACK, SYN | ACK, FIN | ACK, RST, RST | ACK] {
        assert_eq!(c.of(2).verdict(IN, tcp(false, 4001, 80, flags, 1, 1, 0)), Verdict::Consumed);
        assert_eq!(c.of(2).verdict(OUT, tcp(true, 4001, 80, flags, 1, 1, 0)), Verdict::Consumed);
    }
    open(&mut c, 4000);
    c.talk();
    assert_eq!(c.of(2).sessions().len(), 1);
    c.of(2).wait_ms(1000);
    assert_eq!(sent(c.of(2)), []);
    let counters = c.of(2).engine.book.counters();
    assert_eq!((counters.waiting.park_expired, counters.waiting.park_undelivered), (10, 0));
    assert_eq!((counters.drops.get(DropReason::TcpNoSession), counters.drops.total()), (10, 10));
    assert_eq!(c.of(2).engine.forwarder.waiting(), (0, 0));
}

/// Fails if a flow's packets are reordered, or are still parked after the session has arrived. For these UDP
/// flows, the policy permits the original direction and denies the reply direction.
#[test]
fn packets_go_on_in_their_order() {
    let mut c = EngineCluster::new(2);
    assert_eq!(c.of(1).verdict(OUT, udp(true, 4000, 53, 8)), Verdict::Transmit(IN));
    for len in 10..20 {
        assert_eq!(c.of(2).verdict(IN, udp(false, 4000, 53, len)), Verdict::Consumed);
        assert_eq!(c.of(2).verdict(IN, udp(false, 4001, 53, len)), Verdict::Consumed, "another flow");
    }
    c.talk();
    let lengths: Vec<usize> = sent(c.of(2)).iter().map(|(_, frame)| frame.len() - 42).collect();
    assert_eq!(lengths, (10..20).collect::<Vec<_>>());
    assert_eq!(c.of(2).verdict(IN, udp(false, 4000, 53, 20)), Verdict::Transmit(OUT));
    c.of(2).wait_ms(1000);
    assert!(sent(c.of(2)).is_empty());
    assert_eq!(c.of(2).engine.book.counters().drops.get(DropReason::PolicyDefault), 10);
}

/// Fails if a packet is parked although it creates a session itself, or could only ever be the first packet
/// of one.
#[test]
fn what_can_open_a_session_never_waits() {
    let mut c = EngineCluster::new(2);
    assert_eq!(c.of(2).verdict(OUT, udp(true, 4000, 53, 8)), Verdict::Transmit(IN));
    assert_eq!(c.of(2).verdict(OUT, tcp(true, 4001, 80, SYN, 1, 0, 0)), Verdict::Transmit(IN));
    // The opposite direction is permitted, but this denied SYN cannot belong to an existing session.
    let scan = tcp(false, 80, 4002, SYN, 1, 0, 0);
    assert_eq!(dropped(c.of(2).verdict(IN, scan)), DropReason::PolicyDefault);
    // First a flow that is denied in both directions, then one that is permitted but not replicated.
    assert_eq!(dropped(c.of(2).verdict(OUT, tcp(true, 4003, 9, ACK, 1, 1, 0))), DropReason::TcpNoSession);
    let mut kept = EngineCluster::with(2, &format!("{POLICY}[replication]\nprotocols = [\"tcp\"]\n"));
    assert_eq!(
        dropped(kept.of(2).verdict(IN, echo(SERVER, CLIENT, true, 7))),
        DropReason::IcmpReplyUnmatched
    );
    assert_eq!(c.of(2).engine.forwarder.waiting(), (0, 0));
}

/// Fails if the parking timeout does not follow the configuration or the round-trip time, or depends on any
/// clock but `now`.
#[test]
fn the_time_is_as_configured_or_by_the_round_trip() {
    let fixed = format!("{POLICY}[replication]\npark_ms = 50\n");
    for (policy, round_trip_us, ms) in [
        (fixed.as_str(), Some(1_000_000), 50),
        (POLICY, None, 200),
        (POLICY, Some(500), 20),
        (POLICY, Some(40_000), 96),
    ] {
        let mut c = EngineCluster::with(2, policy);
        if let Some(us) = round_trip_us {
            c.of(2).engine.book.set_peer_round_trip_us(us);
        }
        let lab = c.of(2);
        lab.engine.go_on(lab.now);
        assert_eq!(lab.verdict(IN, syn_ack(4000)), Verdict::Consumed);
        let came = lab.now.0;
        lab.engine.sweep(Now(came + ms - 1));
        assert_eq!(lab.engine.forwarder.waiting(), (1, 0), "{ms}");
        lab.engine.sweep(Now(came + ms));
        assert_eq!(lab.engine.forwarder.waiting(), (0, 0), "{ms}");
        assert_eq!(lab.engine.book.counters().drops.get(DropReason::TcpNoSession), 1);
    }
}

/// Fails if a RST is sent before the parking timeout expires, or by a node that is not in sync.
#[test]
fn answers_come_after_parking_and_from_a_node_in_sync() {
    let telling = POLICY.replace("\"permit\"", "\"permit\"\ntcp_rst = true");
    for in_sync in [true, false] {
        let mut c = EngineCluster::with(2, &telling);
        let (alive, synced) =
            ([boot(1), boot(2)], if in_sync { vec![boot(1), boot(2)] } else { vec![boot(1)] });
        c.of(2).engine.book.set_view(Arc::new(ClusterView::new(boot(2), alive, synced, 100)));
        let lab = c.of(2);
        assert_eq!(lab.verdict(OUT, tcp(true, 4000, 80, ACK, 7, 9, 0)), Verdict::Consumed);
        assert!(sent(lab).is_empty());
        lab.wait_ms(300);
        // One RST goes to the sender and two to the receiver, because the segment may be a keepalive.
        let resets = if in_sync { 3 } else { 0 };
        assert_eq!(sent(lab).len(), resets);
        assert_eq!(lab.engine.book.counters().resets_sent, resets as u64);
        assert_eq!(lab.engine.book.counters().drops.get(DropReason::TcpNoSession), 1);
    }
}

/// Fails if a flood exceeds the queue limits or a packet goes uncounted. A flood from one source must not
/// evict other sources' packets, and a flood from many must not lock out later packets.
#[test]
fn floods_are_bounded_and_disturb_nobody() {
    let mut c = EngineCluster::new(2);
    let client = |n: u32| format!("10.1.{}.{}", n / 250 + 1, n % 250 + 1);
    let forged = |from: &str, sport: u32| {
        let mut p = Vec::new();
        p.extend((sport as u16).to_be_bytes());
        p.extend(80u16.to_be_bytes());
        p.extend([0, 0, 0, 1, 0, 0, 0, 1, 0x50, ACK, 0xff, 0xff, 0, 0, 0, 0]);
        ipv4(from, SERVER, 64, proto::TCP, Some(16), &p)
    };
    open(&mut c, 4000);
    assert_eq!(c.of(2).verdict(IN, syn_ack(4000)), Verdict::Consumed);
    for n in 0..20_000 {
        let verdict = c.of(2).verdict(OUT, forged("10.1.0.77", n + 1));
        let parked = matches!(verdict, Verdict::Consumed | Verdict::Drop(DropReason::TcpNoSession));
        assert!(parked, "{verdict:?}");
    }
    let of_one = c.of(2).engine.forwarder.waiting().0;
    assert!((1000..=1025).contains(&of_one), "{of_one}");
    c.talk();
    assert_eq!(sent(c.of(2)).len(), 1, "the oldest went with a flood of one source");
    for n in 0..50_000 {
        // A few of these sources share a quota with the previous flood source, which has exhausted it.
        c.of(2).verdict(OUT, forged(&client(n), n + 1));
    }
    assert_eq!(c.of(2).engine.forwarder.waiting().0, 4096);
    open(&mut c, 4001);
    assert_eq!(c.of(2).verdict(IN, syn_ack(4001)), Verdict::Consumed);
    c.talk();
    assert_eq!(sent(c.of(2)).len(), 1, "no place while others flood");
    c.of(2).wait_ms(2000);
    assert!(sent(c.of(2)).is_empty());
    let counters = c.of(2).engine.book.counters();
    assert_eq!(counters.drops.get(DropReason::TcpNoSession), 70_000);
    let w = counters.waiting;
    assert_eq!(w.parked, w.park_delivered + w.park_expired + w.park_evicted);
    assert_eq!((w.park_delivered, w.park_refused + w.park_expired + w.park_evicted), (2, 70_000));
}

/// Fails if released packets are lost when the outbox is full.
#[test]
fn what_the_outbox_has_no_room_for_goes_a_little_later() {
    let mut c = EngineCluster::new(2);
    for port in 0..150 {
        open(&mut c, 4000 + port);
        assert_eq!(c.of(2).verdict(IN, syn_ack(4000 + port)), Verdict::Consumed);
    }
    c.talk();
    let mut frames = sent(c.of(2));
    assert_eq!(frames.len(), OUTBOX_PACKETS);
    for _ in 0..4 {
        let now = c.of(2).now;
        c.of(2).engine.sweep(now);
        frames.extend(sent(c.of(2)));
    }
    assert_eq!(frames.len(), 150);
    assert_eq!(
        (c.of(2).engine.forwarder.waiting(), c.of(2).engine.book.counters().drops.total()),
        ((0, 0), 0)
    );
}

/// Fails if an ICMP error that overtakes its session is dropped, or if one without a session passes.
#[test]
fn an_icmp_error_waits_like_its_flow() {
    let mut c = EngineCluster::new(2);
    let about = udp(true, 4000, 53, 8);
    assert_eq!(c.of(1).verdict(OUT, about.clone()), Verdict::Transmit(IN));
    assert_eq!(c.of(2).verdict(IN, icmp_error("10.2.0.9", CLIENT, 3, 4, &about)), Verdict::Consumed);
    assert_eq!(
        c.of(2).verdict(IN, icmp_error("10.2.0.9", CLIENT, 3, 4, &udp(true, 4001, 53, 8))),
        Verdict::Consumed
    );
    c.talk();
    assert_eq!(sent(c.of(2)).len(), 1);
    c.of(2).wait_ms(300);
    assert!(sent(c.of(2)).is_empty());
    assert_eq!(c.of(2).engine.book.counters().drops.get(DropReason::IcmpErrorUnmatched), 1);
}
