//! Tests for packets that arrive before their session is replicated. They are parked, then forwarded if the
//! session arrives and dropped otherwise (`docs/internals/replication.md#early-packets`).

use super::replica::{EngineCluster, incarnation_of};
use super::*;
use crate::session::owner::ClusterLivenessView;

/// Drains a node's outbox, and returns each frame with its egress interface.
pub(super) fn drain_outbox(lab: &mut EngineLab) -> Vec<(PortId, Vec<u8>)> {
    let frames = lab
        .engine
        .forwarder
        .outbox()
        .packets_to_transmit()
        .map(|(port, bytes)| (port, bytes.to_vec()))
        .collect();
    lab.engine.forwarder.outbox().clear();
    frames
}

fn syn_ack(client_port: u16) -> Vec<u8> {
    tcp(false, client_port, 80, SYN | ACK, 5000, 1001, 0)
}

/// Returns `frame` as it would be forwarded by a node that already has the session created by `first_packet`.
fn expected_output(port: PortId, first_packet: Vec<u8>, frame: Vec<u8>) -> Vec<u8> {
    let mut lab = EngineLab::new(POLICY, 10);
    assert_eq!(lab.verdict(OUT, first_packet), Verdict::Transmit(IN));
    let (verdict, bytes) = lab.process(port, frame);
    assert!(matches!(verdict, Verdict::Transmit(_)), "{verdict:?}");
    bytes
}

fn send_syn(c: &mut EngineCluster, client_port: u16) {
    assert_eq!(c.node(1).verdict(OUT, tcp(true, client_port, 80, SYN, 1000, 0, 0)), Verdict::Transmit(IN));
}

/// Fails if a SYN-ACK that overtakes its session is dropped, or differs from one that was never parked.
#[test]
fn early_syn_ack_is_parked_then_delivered() {
    let mut c = EngineCluster::new(2);
    send_syn(&mut c, 4000);
    assert_eq!(c.node(2).verdict(IN, syn_ack(4000)), Verdict::Consumed);
    assert_eq!(c.node(2).engine.forwarder.parked_and_held_packet_counts(), (1, 0));
    assert!(drain_outbox(c.node(2)).is_empty(), "sent before there was a session");
    c.replicate();
    let expected = expected_output(IN, tcp(true, 4000, 80, SYN, 1000, 0, 0), syn_ack(4000));
    assert_eq!(drain_outbox(c.node(2)), [(OUT, expected)]);
    assert_eq!(c.node(2).only_session().state, State::SynReceived);
    assert_eq!(c.node(1).verdict(OUT, tcp(true, 4000, 80, ACK, 1001, 5001, 0)), Verdict::Transmit(IN));
    let counters = c.node(2).engine.shard_state.counters();
    assert_eq!(
        (counters.queued_packets.parked_awaiting_session, counters.queued_packets.park_delivered),
        (1, 1)
    );
    assert_eq!((counters.drops.total(), counters.forwarded_packets), (0, 1));
    assert_eq!(c.node(2).engine.forwarder.parked_and_held_packet_counts(), (0, 0));
}

/// Control case for the previous test: the same packets with parking disabled, and on a node without peers.
#[test]
fn early_packet_is_dropped_without_parking() {
    let mut parking_disabled =
        EngineCluster::with_policy(2, &format!("{POLICY}[replication]\npark_ms = 0\n"));
    send_syn(&mut parking_disabled, 4000);
    assert_eq!(drop_reason(parking_disabled.node(2).verdict(IN, syn_ack(4000))), DropReason::TcpNoSession);
    parking_disabled.replicate();
    assert!(drain_outbox(parking_disabled.node(2)).is_empty());
    let mut alone = EngineCluster::new(2);
    alone.set_view(2, &[2]);
    assert_eq!(drop_reason(alone.node(2).verdict(IN, syn_ack(4000))), DropReason::TcpNoSession);
}

/// Fails if a packet without a session is forwarded when its timer expires or when another session arrives.
#[test]
fn forged_packets_are_never_delivered() {
    let mut c = EngineCluster::new(2);
    for flags in [ACK, SYN | ACK, FIN | ACK, RST, RST | ACK] {
        assert_eq!(c.node(2).verdict(IN, tcp(false, 4001, 80, flags, 1, 1, 0)), Verdict::Consumed);
        assert_eq!(c.node(2).verdict(OUT, tcp(true, 4001, 80, flags, 1, 1, 0)), Verdict::Consumed);
    }
    send_syn(&mut c, 4000);
    c.replicate();
    assert_eq!(c.node(2).sessions().len(), 1);
    c.node(2).wait_ms(1000);
    assert_eq!(drain_outbox(c.node(2)), []);
    let counters = c.node(2).engine.shard_state.counters();
    assert_eq!((counters.queued_packets.parked_timed_out, counters.queued_packets.park_undelivered), (10, 0));
    assert_eq!((counters.drops.get(DropReason::TcpNoSession), counters.drops.total()), (10, 10));
    assert_eq!(c.node(2).engine.forwarder.parked_and_held_packet_counts(), (0, 0));
}

/// Fails if a flow's packets are reordered, or are still parked after the session has arrived. For these UDP
/// flows, the policy permits the original direction and denies the reply direction.
#[test]
fn parked_packets_keep_their_order() {
    let mut c = EngineCluster::new(2);
    assert_eq!(c.node(1).verdict(OUT, udp(true, 4000, 53, 8)), Verdict::Transmit(IN));
    for len in 10..20 {
        assert_eq!(c.node(2).verdict(IN, udp(false, 4000, 53, len)), Verdict::Consumed);
        assert_eq!(c.node(2).verdict(IN, udp(false, 4001, 53, len)), Verdict::Consumed, "another flow");
    }
    c.replicate();
    let lengths: Vec<usize> = drain_outbox(c.node(2)).iter().map(|(_, frame)| frame.len() - 42).collect();
    assert_eq!(lengths, (10..20).collect::<Vec<_>>());
    assert_eq!(c.node(2).verdict(IN, udp(false, 4000, 53, 20)), Verdict::Transmit(OUT));
    c.node(2).wait_ms(1000);
    assert!(drain_outbox(c.node(2)).is_empty());
    assert_eq!(c.node(2).engine.shard_state.counters().drops.get(DropReason::PolicyDefault), 10);
}

/// Fails if a packet is parked although it creates a session itself, or could only ever be the first packet
/// of one.
#[test]
fn opening_packets_are_never_parked() {
    let mut c = EngineCluster::new(2);
    assert_eq!(c.node(2).verdict(OUT, udp(true, 4000, 53, 8)), Verdict::Transmit(IN));
    assert_eq!(c.node(2).verdict(OUT, tcp(true, 4001, 80, SYN, 1, 0, 0)), Verdict::Transmit(IN));
    // The opposite direction is permitted, but this denied SYN cannot belong to an existing session.
    let scan = tcp(false, 80, 4002, SYN, 1, 0, 0);
    assert_eq!(drop_reason(c.node(2).verdict(IN, scan)), DropReason::PolicyDefault);
    // First a flow that is denied in both directions, then one that is permitted but not replicated.
    assert_eq!(
        drop_reason(c.node(2).verdict(OUT, tcp(true, 4003, 9, ACK, 1, 1, 0))),
        DropReason::TcpNoSession
    );
    let mut tcp_only =
        EngineCluster::with_policy(2, &format!("{POLICY}[replication]\nprotocols = [\"tcp\"]\n"));
    assert_eq!(
        drop_reason(tcp_only.node(2).verdict(IN, echo(SERVER, CLIENT, true, 7))),
        DropReason::IcmpReplyUnmatched
    );
    assert_eq!(c.node(2).engine.forwarder.parked_and_held_packet_counts(), (0, 0));
}

/// Fails if the parking timeout does not follow the configuration or the round-trip time, or depends on any
/// clock but `now`.
#[test]
fn park_timeout_uses_config_or_round_trip() {
    let fixed = format!("{POLICY}[replication]\npark_ms = 50\n");
    for (policy, round_trip_us, timeout_ms) in [
        (fixed.as_str(), Some(1_000_000), 50),
        (POLICY, None, 200),
        (POLICY, Some(500), 20),
        (POLICY, Some(40_000), 96),
    ] {
        let mut c = EngineCluster::with_policy(2, policy);
        if let Some(us) = round_trip_us {
            c.node(2).engine.shard_state.set_peer_round_trip_us(us);
        }
        let lab = c.node(2);
        lab.engine.release_queued_packets(lab.now);
        assert_eq!(lab.verdict(IN, syn_ack(4000)), Verdict::Consumed);
        let arrived_ms = lab.now.0;
        lab.engine.sweep_expired(Now(arrived_ms + timeout_ms - 1));
        assert_eq!(lab.engine.forwarder.parked_and_held_packet_counts(), (1, 0), "{timeout_ms}");
        lab.engine.sweep_expired(Now(arrived_ms + timeout_ms));
        assert_eq!(lab.engine.forwarder.parked_and_held_packet_counts(), (0, 0), "{timeout_ms}");
        assert_eq!(lab.engine.shard_state.counters().drops.get(DropReason::TcpNoSession), 1);
    }
}

/// Fails if a RST is sent before the parking timeout expires, or by a node that is not in sync.
#[test]
fn only_synced_node_resets_after_park_timeout() {
    let tcp_rst_policy = POLICY.replace("\"permit\"", "\"permit\"\ntcp_rst = true");
    for in_sync in [true, false] {
        let mut c = EngineCluster::with_policy(2, &tcp_rst_policy);
        let (alive, synced) = (
            [incarnation_of(1), incarnation_of(2)],
            if in_sync { vec![incarnation_of(1), incarnation_of(2)] } else { vec![incarnation_of(1)] },
        );
        c.node(2).engine.shard_state.set_cluster_view(Arc::new(ClusterLivenessView::new(
            incarnation_of(2),
            alive,
            synced,
            100,
        )));
        let lab = c.node(2);
        assert_eq!(lab.verdict(OUT, tcp(true, 4000, 80, ACK, 7, 9, 0)), Verdict::Consumed);
        assert!(drain_outbox(lab).is_empty());
        lab.wait_ms(300);
        // One RST goes to the sender and two to the receiver, because the segment may be a keepalive.
        let resets = if in_sync { 3 } else { 0 };
        assert_eq!(drain_outbox(lab).len(), resets);
        assert_eq!(lab.engine.shard_state.counters().resets_sent, resets as u64);
        assert_eq!(lab.engine.shard_state.counters().drops.get(DropReason::TcpNoSession), 1);
    }
}

/// Fails if a flood exceeds the queue limits or a packet goes uncounted. A flood from one source must not
/// evict other sources' packets, and a flood from many must not lock out later packets.
#[test]
fn floods_are_bounded_and_spare_other_flows() {
    let mut c = EngineCluster::new(2);
    let client = |n: u32| format!("10.1.{}.{}", n / 250 + 1, n % 250 + 1);
    let forged = |from: &str, sport: u32| {
        let mut segment = Vec::new();
        segment.extend((sport as u16).to_be_bytes());
        segment.extend(80u16.to_be_bytes());
        segment.extend([0, 0, 0, 1, 0, 0, 0, 1, 0x50, ACK, 0xff, 0xff, 0, 0, 0, 0]);
        ipv4(from, SERVER, 64, proto::TCP, Some(16), &segment)
    };
    send_syn(&mut c, 4000);
    assert_eq!(c.node(2).verdict(IN, syn_ack(4000)), Verdict::Consumed);
    for n in 0..20_000 {
        let verdict = c.node(2).verdict(OUT, forged("10.1.0.77", n + 1));
        let parked = matches!(verdict, Verdict::Consumed | Verdict::Drop(DropReason::TcpNoSession));
        assert!(parked, "{verdict:?}");
    }
    let parked_from_one_source = c.node(2).engine.forwarder.parked_and_held_packet_counts().0;
    assert!((1000..=1025).contains(&parked_from_one_source), "{parked_from_one_source}");
    c.replicate();
    assert_eq!(drain_outbox(c.node(2)).len(), 1, "the oldest went with a flood of one source");
    for n in 0..50_000 {
        // A few of these sources share a quota with the previous flood source, which has exhausted it.
        c.node(2).verdict(OUT, forged(&client(n), n + 1));
    }
    assert_eq!(c.node(2).engine.forwarder.parked_and_held_packet_counts().0, 4096);
    send_syn(&mut c, 4001);
    assert_eq!(c.node(2).verdict(IN, syn_ack(4001)), Verdict::Consumed);
    c.replicate();
    assert_eq!(drain_outbox(c.node(2)).len(), 1, "no place while others flood");
    c.node(2).wait_ms(2000);
    assert!(drain_outbox(c.node(2)).is_empty());
    let counters = c.node(2).engine.shard_state.counters();
    assert_eq!(counters.drops.get(DropReason::TcpNoSession), 70_000);
    let queued = counters.queued_packets;
    assert_eq!(
        queued.parked_awaiting_session,
        queued.park_delivered + queued.parked_timed_out + queued.park_evicted
    );
    assert_eq!(
        (queued.park_delivered, queued.park_refused + queued.parked_timed_out + queued.park_evicted),
        (2, 70_000)
    );
}

/// Fails if released packets are lost when the outbox is full.
#[test]
fn full_outbox_delays_released_packets() {
    let mut c = EngineCluster::new(2);
    for port in 0..150 {
        send_syn(&mut c, 4000 + port);
        assert_eq!(c.node(2).verdict(IN, syn_ack(4000 + port)), Verdict::Consumed);
    }
    c.replicate();
    let mut frames = drain_outbox(c.node(2));
    assert_eq!(frames.len(), OUTBOX_PACKET_SLOTS);
    for _ in 0..4 {
        let now = c.node(2).now;
        c.node(2).engine.sweep_expired(now);
        frames.extend(drain_outbox(c.node(2)));
    }
    assert_eq!(frames.len(), 150);
    assert_eq!(
        (
            c.node(2).engine.forwarder.parked_and_held_packet_counts(),
            c.node(2).engine.shard_state.counters().drops.total()
        ),
        ((0, 0), 0)
    );
}

/// Fails if an ICMP error that overtakes its session is dropped, or if one without a session passes.
#[test]
fn early_icmp_error_is_parked() {
    let mut c = EngineCluster::new(2);
    let about = udp(true, 4000, 53, 8);
    assert_eq!(c.node(1).verdict(OUT, about.clone()), Verdict::Transmit(IN));
    assert_eq!(c.node(2).verdict(IN, icmp_error("10.2.0.9", CLIENT, 3, 4, &about)), Verdict::Consumed);
    assert_eq!(
        c.node(2).verdict(IN, icmp_error("10.2.0.9", CLIENT, 3, 4, &udp(true, 4001, 53, 8))),
        Verdict::Consumed
    );
    c.replicate();
    assert_eq!(drain_outbox(c.node(2)).len(), 1);
    c.node(2).wait_ms(300);
    assert!(drain_outbox(c.node(2)).is_empty());
    assert_eq!(c.node(2).engine.shard_state.counters().drops.get(DropReason::IcmpErrorUnmatched), 1);
}
