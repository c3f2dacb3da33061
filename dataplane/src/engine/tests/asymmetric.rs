//! Tests for asymmetric routing: node 1 sees the client's packets, and node 2 sees the server's.

use super::replica::{EngineCluster, ReplicationRecord};
use super::*;

/// Performs a handshake with the client's packets through node 1 and the server's through node 2. The nodes
/// replicate after every packet.
fn connect_asymmetrically(c: &mut EngineCluster, client_port: u16, seq: u32) {
    assert_eq!(c.node(1).verdict(OUT, tcp(true, client_port, 80, SYN, seq, 0, 0)), Verdict::Transmit(IN));
    c.replicate();
    assert_eq!(send_from_server(c, client_port, SYN | ACK, 5000, seq + 1), Verdict::Transmit(OUT));
    c.replicate();
    assert_eq!(
        c.node(1).verdict(OUT, tcp(true, client_port, 80, ACK, seq + 1, 5001, 0)),
        Verdict::Transmit(IN)
    );
    c.replicate();
}

fn send_from_server(c: &mut EngineCluster, client_port: u16, flags: u8, seq: u32, ack: u32) -> Verdict {
    c.node(2).verdict(IN, tcp(false, client_port, 80, flags, seq, ack, 0))
}

/// Fails if a node accepts only acknowledgements of FINs that it has seen itself. Each node sees one side's
/// FIN and the acknowledgement of the other side's FIN.
#[test]
fn j6_asymmetric_close_completes_on_both_nodes() {
    let client_first =
        [(true, FIN | ACK, 1001, 5001), (false, FIN | ACK, 5001, 1002), (true, ACK, 1002, 5002)];
    let server_first =
        [(false, FIN | ACK, 5001, 1001), (true, FIN | ACK, 1001, 5002), (false, ACK, 5002, 1002)];
    let [first, second] = [client_first[0], server_first[0]];
    let simultaneous = [first, second, (true, ACK, 1002, 5002), (false, ACK, 5002, 1002)];
    for segments in [&client_first[..], &server_first, &simultaneous] {
        for replicate_each_packet in [true, false] {
            let mut c = EngineCluster::new(2);
            connect_asymmetrically(&mut c, 4000, 1000);
            for (from_client, flags, seq, ack) in segments {
                let (node, port) = if *from_client { (1, OUT) } else { (2, IN) };
                let verdict = c.node(node).verdict(port, tcp(*from_client, 4000, 80, *flags, *seq, *ack, 0));
                assert!(matches!(verdict, Verdict::Transmit(_)));
                if replicate_each_packet {
                    c.replicate();
                }
            }
            c.replicate();
            let states = [1, 2].map(|node| c.node(node).only_session().state);
            assert_eq!(states, [State::Closed; 2], "{segments:?}, {replicate_each_packet}");
        }
    }
}

/// Clears the node's outbox and returns the packets in it that are waiting for their next hop.
fn drain_returned(lab: &mut EngineLab) -> Vec<(PacketReturnedToWorker, Vec<u8>)> {
    let as_returned = |(disposition, data): (OutboxDisposition, &[u8])| match disposition {
        OutboxDisposition::ReturnToWorker(returned) => Some((returned, data.to_vec())),
        OutboxDisposition::Transmit(_) => None,
    };
    let all = lab.engine.forwarder.outbox().packets_with_disposition().filter_map(as_returned).collect();
    lab.engine.forwarder.outbox().clear();
    all
}

/// Fails if an ICMP "fragmentation needed" error is checked only against the replicated sequence numbers of
/// the direction that this node does not see. An upload would stall permanently.
#[test]
fn too_big_passes_node_seeing_only_replies() {
    let mut c = EngineCluster::new(2);
    connect_asymmetrically(&mut c, 4000, 1000);
    let too_big = |seq: u32| icmp_error("10.2.0.9", CLIENT, 3, 4, &tcp(true, 4000, 80, ACK, seq, 5001, 1400));
    for step in 0..40u32 {
        // A router drops the unacknowledged segment and reports it with an ICMP error.
        let seq = 1001 + step * 50_000;
        c.node(1).verdict(OUT, tcp(true, 4000, 80, ACK, seq, 5001, 1400));
        assert_eq!(c.node(2).verdict(IN, too_big(seq)), Verdict::Transmit(OUT), "{step}");
        assert_eq!(send_from_server(&mut c, 4000, ACK, 5001, seq + 50_000), Verdict::Transmit(OUT), "{step}");
    }
    for forged in [1_000_000_000, 3_000_000_000, 1001 + 41 * 50_000 + 200_000] {
        assert_eq!(drop_reason(c.node(2).verdict(IN, too_big(forged))), DropReason::IcmpErrorUnmatched);
    }
}

/// Fails if the ICMP error is checked against stale replicated sequence numbers. After a takeover, no data of
/// the upload reaches the server, so no acknowledgement reveals the current position.
#[test]
fn too_big_passes_after_takeover() {
    let mut c = EngineCluster::new(2);
    c.node(1).connect(4000, 80);
    c.replicate();
    c.set_view(2, &[2]);
    let data = |seq| tcp(true, 4000, 80, ACK, seq, 5001, 1400);
    let too_big = |seq| icmp_error("10.2.0.9", CLIENT, 3, 4, &data(seq));
    assert_eq!(drop_reason(c.node(2).verdict(IN, too_big(900_000_000))), DropReason::IcmpErrorUnmatched);
    assert_eq!(c.node(2).verdict(OUT, data(900_000_000)), Verdict::Transmit(IN));
    assert_eq!(c.node(2).verdict(IN, too_big(900_000_000)), Verdict::Transmit(OUT));
    assert_eq!(drop_reason(c.node(2).verdict(IN, too_big(700_000_000))), DropReason::IcmpErrorUnmatched);
}

/// Fails if a reply that arrives before its session stays parked or is lost when its next hop is unresolved.
/// Once the session arrives, the reply must wait for neighbour resolution like any other packet.
#[test]
fn parked_reply_waits_for_neighbour() {
    let mut c = EngineCluster::new(2);
    assert_eq!(c.node(1).verdict(OUT, tcp(true, 4000, 80, SYN, 1000, 0, 0)), Verdict::Transmit(IN));
    c.node(2).set_routes(RoutingSetup { has_neighbours: false, ..RoutingSetup::default() });
    let syn_ack = tcp(false, 4000, 80, SYN | ACK, 5000, 1001, 0);
    assert_eq!(c.node(2).verdict(IN, syn_ack.clone()), Verdict::Consumed);
    c.replicate();
    let verdict = Verdict::AwaitNeighbour { port: OUT, next_hop: ip(CLIENT) };
    let expected = PacketReturnedToWorker { ingress: IN, fragment_ports: None, verdict };
    assert_eq!(drain_returned(c.node(2)), [(expected, syn_ack.clone())]);
    assert_eq!(c.node(2).engine.forwarder.parked_and_held_packet_counts(), (0, 0));
    let mut neighbour_requests = 0;
    c.node(2).engine.shard_state.take_events(|event| {
        neighbour_requests += u32::from(matches!(event, EngineEvent::NeighbourMissing { .. }))
    });
    assert_eq!(neighbour_requests, 1);
    c.node(2).set_routes(RoutingSetup::default());
    assert_eq!(c.node(2).verdict(IN, syn_ack), Verdict::Transmit(OUT));
    assert_eq!(c.node(2).engine.shard_state.counters().drops.total(), 0);
}

/// Fails if the reply to a new connection is matched to the old session with the same ports, which the other
/// node has already replaced. Every second connection would be delayed by one second.
#[test]
fn reply_on_reused_port_matches_new_session() {
    for close_flags in [RST, RST | ACK, FIN | ACK] {
        let mut c = EngineCluster::new(2);
        for n in 0..6u32 {
            let seq = 1000 + n * 700_000_000;
            assert_eq!(
                c.node(1).verdict(OUT, tcp(true, 4000, 80, SYN, seq, 0, 0)),
                Verdict::Transmit(IN),
                "{n}"
            );
            // The SYN-ACK arrives before the new session is replicated.
            let syn_ack = tcp(false, 4000, 80, SYN | ACK, 90_000 * n, seq + 1, 0);
            assert_eq!(c.node(2).verdict(IN, syn_ack), Verdict::Consumed, "{n}");
            c.replicate();
            assert_eq!(super::park::drain_outbox(c.node(2)).len(), 1, "{n}");
            let server_seq = 90_000 * n + 1;
            assert_eq!(
                c.node(1).verdict(OUT, tcp(true, 4000, 80, ACK, seq + 1, server_seq, 0)),
                Verdict::Transmit(IN)
            );
            c.replicate();
            assert_eq!(
                send_from_server(&mut c, 4000, ACK, server_seq, seq + 1),
                Verdict::Transmit(OUT),
                "{n}"
            );
            assert_eq!(
                c.node(1).verdict(OUT, tcp(true, 4000, 80, close_flags, seq + 1, server_seq, 0)),
                Verdict::Transmit(IN)
            );
            if close_flags & FIN != 0 {
                assert_eq!(
                    send_from_server(&mut c, 4000, FIN | ACK, server_seq, seq + 2),
                    Verdict::Transmit(OUT),
                    "{n}"
                );
                let last = tcp(true, 4000, 80, ACK, seq + 2, server_seq + 1, 0);
                assert_eq!(c.node(1).verdict(OUT, last), Verdict::Transmit(IN), "{n}");
            }
            c.replicate();
        }
        assert_eq!(c.session_counts(), [1, 1]);
    }
}

/// Fails if an echo reply is dropped because the request passed through the other node.
#[test]
fn echo_reply_passes_through_other_node() {
    let mut c = EngineCluster::new(2);
    let mut delivered = 0;
    // Try pauses of any length: the node that sees the replies expires the session a few seconds after each
    // reply.
    for pause_ms in [1_000, 1_000, 3_000, 10_000, 10_000, 30_000, 30_000, 70_000, 0] {
        assert_eq!(c.node(1).verdict(OUT, echo(CLIENT, SERVER, false, 7)), Verdict::Transmit(IN));
        let reply = c.node(2).verdict(IN, echo(SERVER, CLIENT, true, 7));
        c.replicate();
        let released = super::park::drain_outbox(c.node(2)).len();
        assert_eq!(released, usize::from(reply == Verdict::Consumed), "before a pause of {pause_ms} ms");
        delivered += released + usize::from(reply == Verdict::Transmit(OUT));
        c.wait_ms(pause_ms);
    }
    assert_eq!(delivered, 9);
    let forged = c.node(2).verdict(IN, echo(SERVER, CLIENT, true, 8));
    assert_eq!(forged, Verdict::Consumed, "it waits, and is dropped");
    c.wait_ms(300);
    assert_eq!(c.node(2).engine.shard_state.counters().drops.get(DropReason::IcmpReplyUnmatched), 1);
    c.wait_ms(80_000);
    assert_eq!(c.session_counts(), [0, 0]);
}

const SHORT_TIMEOUTS: &str = "[timeouts]\nudp = 8\ntcp = 8\n";

/// F7. Fails if the packet that picks up a shortened timeout does not restart the timer because it waits for
/// its next hop or is too big. The session would expire before the packet, or a smaller one, is sent again.
#[test]
fn f7_unforwarded_packet_restarts_shortened_timeout() {
    let data = |len| tcp(true, 4000, 7000, ACK, 1001, 5001, len);
    for (blocking_routes, expected_drop) in [
        (RoutingSetup { has_neighbours: false, ..RoutingSetup::default() }, None),
        (RoutingSetup { inside_mtu: 1000, ..RoutingSetup::default() }, Some(DropReason::TooBig)),
    ] {
        let mut lab = EngineLab::new(POLICY, 100);
        lab.connect(4000, 7000);
        lab.wait_ms(10_000);
        lab.set_policy(&format!("{POLICY}{SHORT_TIMEOUTS}"));
        lab.wait_ms(5_000);
        lab.set_routes(blocking_routes);
        match (lab.verdict(OUT, data(1200)), expected_drop) {
            (Verdict::AwaitNeighbour { .. }, None) => (),
            (Verdict::Drop(reason), Some(expected)) => assert_eq!(reason, expected),
            (other, _) => panic!("{other:?}"),
        }
        lab.wait_ms(2_000);
        lab.set_routes(RoutingSetup::default());
        assert_eq!(lab.verdict(OUT, data(100)), Verdict::Transmit(IN));
        lab.wait_ms(10_000);
        assert!(lab.sessions().is_empty(), "the new timeout holds");
    }
}

/// Restarts node 2 and resyncs all of node 1's sessions to it, including their retained timeouts.
fn restart_and_resync(c: &mut EngineCluster, policy: &str) {
    let (now, fresh_cluster) = (c.node(2).now, EngineCluster::with_policy(2, policy));
    let fresh = fresh_cluster.nodes.into_iter().nth(1);
    c.nodes[1] = fresh.unwrap();
    c.node(2).now = now;
    c.generation += 1;
    let mut slots = Vec::new();
    c.node(1).engine.shard_state.replica_reader().scan_owned_sessions(0, 1000, &mut |slot| slots.push(slot));
    for slot in slots {
        let (record, retained) = (
            c.node(1).engine.shard_state.replica_reader().session_record(slot, now).unwrap(),
            c.node(1).engine.shard_state.replica_reader().retained_idle_timeout(slot),
        );
        c.apply(1, 2, &ReplicationRecord::Session(record));
        retained.iter().for_each(|retained| c.node(2).engine.shard_state.apply_retained_timeout(retained));
    }
}

/// F7. Fails if a node that started after the timeout was shortened expires a session that the owner retains,
/// or keeps the old timeout after the next packet.
#[test]
fn f7_resync_preserves_retained_timeout() {
    for owner_dies in [false, true] {
        let mut c = EngineCluster::new(2);
        c.node(1).connect(4000, 7000);
        c.replicate();
        c.wait_ms(11_000);
        let short_policy = format!("{POLICY}{SHORT_TIMEOUTS}");
        c.node(1).set_policy(&short_policy);
        restart_and_resync(&mut c, &short_policy);
        assert_eq!(c.node(2).only_session().remaining_ms, c.node(1).only_session().remaining_ms);
        if owner_dies {
            c.set_view(2, &[2]);
            c.node(2).wait_ms(60_000);
        } else {
            c.wait_ms(60_000);
            assert_eq!(c.session_counts(), [1, 1]);
        }
        let data = tcp(true, 4000, 7000, ACK, 1001, 5001, 10);
        assert_eq!(c.node(2).verdict(OUT, data), Verdict::Transmit(IN), "owner dies: {owner_dies}");
        assert_eq!(c.node(2).only_session().remaining_ms, Some(8_000));
        c.node(2).wait_ms(20_000);
        assert_eq!(c.node(2).sessions().len(), 0);
    }
}

/// Fails if idle sessions are not replicated after the policy enables replication, whichever node receives
/// the policy first. Also fails if `session verify` reports agreement before they are replicated.
#[test]
fn enabling_replication_covers_idle_sessions() {
    for order in [[1, 2], [2, 1]] {
        let mut c = EngineCluster::with_policy(2, &POLICY.replace("\"permit\"", "\"permit\"\nsync = false"));
        c.node(1).connect(4000, 7000);
        c.wait_ms(2_000);
        assert_eq!(c.session_counts(), [1, 0]);
        c.node(order[0]).set_policy(POLICY);
        if order[0] == 1 {
            assert_ne!(c.verified_fields()[0], c.verified_fields()[1], "one node has it, and others are to");
        }
        c.wait_ms(2_000);
        c.node(order[1]).set_policy(POLICY);
        c.wait_ms(2_000);
        assert_eq!(c.session_counts(), [1, 1], "{order:?}");
        assert_eq!(c.verified_fields()[0], c.verified_fields()[1]);
        c.node(1).now = c.node(2).now;
        let data = tcp(true, 4000, 7000, ACK, 1001, 5001, 10);
        assert_eq!(c.node(2).verdict(OUT, data), Verdict::Transmit(IN));
    }
}
