//! Tests for asymmetric routing: node 1 sees the client's packets, and node 2 sees the server's.

use super::replica::{EngineCluster, SentNews};
use super::*;

/// Performs a handshake with the client's packets through node 1 and the server's through node 2. The nodes
/// replicate after every packet.
fn connect(c: &mut EngineCluster, cport: u16, seq: u32) {
    assert_eq!(c.of(1).verdict(OUT, tcp(true, cport, 80, SYN, seq, 0, 0)), Verdict::Transmit(IN));
    c.talk();
    assert_eq!(answer(c, cport, SYN | ACK, 5000, seq + 1), Verdict::Transmit(OUT));
    c.talk();
    assert_eq!(c.of(1).verdict(OUT, tcp(true, cport, 80, ACK, seq + 1, 5001, 0)), Verdict::Transmit(IN));
    c.talk();
}

fn answer(c: &mut EngineCluster, cport: u16, flags: u8, seq: u32, ack: u32) -> Verdict {
    c.of(2).verdict(IN, tcp(false, cport, 80, flags, seq, ack, 0))
}

/// Fails if a node accepts only acknowledgements of FINs that it has seen itself. Each node sees one side's
/// FIN and the acknowledgement of the other side's FIN.
#[test]
fn j6_a_close_is_one_on_both_nodes_whoever_begins_and_however_late_they_hear() {
    let client_first =
        [(true, FIN | ACK, 1001, 5001), (false, FIN | ACK, 5001, 1002), (true, ACK, 1002, 5002)];
    let server_first =
        [(false, FIN | ACK, 5001, 1001), (true, FIN | ACK, 1001, 5002), (false, ACK, 5002, 1002)];
    let [first, second] = [client_first[0], server_first[0]];
    let at_once = [first, second, (true, ACK, 1002, 5002), (false, ACK, 5002, 1002)];
    for segments in [&client_first[..], &server_first, &at_once] {
        for hears_each in [true, false] {
            let mut c = EngineCluster::new(2);
            connect(&mut c, 4000, 1000);
            for (up, flags, seq, ack) in segments {
                let (node, port) = if *up { (1, OUT) } else { (2, IN) };
                let verdict = c.of(node).verdict(port, tcp(*up, 4000, 80, *flags, *seq, *ack, 0));
                assert!(matches!(verdict, Verdict::Transmit(_)));
                if hears_each {
                    c.talk();
                }
            }
            c.talk();
            let states = [1, 2].map(|node| c.of(node).only().state);
            assert_eq!(states, [State::Closed; 2], "{segments:?}, {hears_each}");
        }
    }
}

/// Clears the node's outbox and returns the packets in it that are waiting for their next hop.
fn returned(lab: &mut EngineLab) -> Vec<(Returned, Vec<u8>)> {
    let wait = |(fate, data): (OutboxFate, &[u8])| match fate {
        OutboxFate::Returns(returned) => Some((returned, data.to_vec())),
        OutboxFate::Leaves(_) => None,
    };
    let all = lab.engine.forwarder.outbox().packets().filter_map(wait).collect();
    lab.engine.forwarder.outbox().clear();
    all
}

/// Fails if an ICMP "fragmentation needed" error is checked only against the replicated sequence numbers of
/// the direction that this node does not see. An upload would stall permanently.
#[test]
fn too_big_comes_back_through_the_node_that_sees_only_the_other_wing() {
    let mut c = EngineCluster::new(2);
    connect(&mut c, 4000, 1000);
    let too_big = |seq: u32| icmp_error("10.2.0.9", CLIENT, 3, 4, &tcp(true, 4000, 80, ACK, seq, 5001, 1400));
    for step in 0..40u32 {
        // A router drops the unacknowledged segment and reports it with an ICMP error.
        let at = 1001 + step * 50_000;
        c.of(1).verdict(OUT, tcp(true, 4000, 80, ACK, at, 5001, 1400));
        assert_eq!(c.of(2).verdict(IN, too_big(at)), Verdict::Transmit(OUT), "{step}");
        assert_eq!(answer(&mut c, 4000, ACK, 5001, at + 50_000), Verdict::Transmit(OUT), "{step}");
    }
    for forged in [1_000_000_000, 3_000_000_000, 1001 + 41 * 50_000 + 200_000] {
        assert_eq!(dropped(c.of(2).verdict(IN, too_big(forged))), DropReason::IcmpErrorUnmatched);
    }
}

/// Fails if the ICMP error is checked against stale replicated sequence numbers. After a takeover, no data of
/// the upload reaches the server, so no acknowledgement reveals the current position.
#[test]
fn too_big_comes_back_through_the_node_that_has_just_taken_over() {
    let mut c = EngineCluster::new(2);
    c.of(1).connect(4000, 80);
    c.talk();
    c.view(2, &[2]);
    let data = |seq| tcp(true, 4000, 80, ACK, seq, 5001, 1400);
    let too_big = |seq| icmp_error("10.2.0.9", CLIENT, 3, 4, &data(seq));
    assert_eq!(dropped(c.of(2).verdict(IN, too_big(900_000_000))), DropReason::IcmpErrorUnmatched);
    assert_eq!(c.of(2).verdict(OUT, data(900_000_000)), Verdict::Transmit(IN));
    assert_eq!(c.of(2).verdict(IN, too_big(900_000_000)), Verdict::Transmit(OUT));
    assert_eq!(dropped(c.of(2).verdict(IN, too_big(700_000_000))), DropReason::IcmpErrorUnmatched);
}

/// Fails if a reply that arrives before its session stays parked or is lost when its next hop is unresolved.
/// Once the session arrives, the reply must wait for neighbour resolution like any other packet.
#[test]
fn an_early_answer_waits_for_its_next_hop_like_any_packet() {
    let mut c = EngineCluster::new(2);
    assert_eq!(c.of(1).verdict(OUT, tcp(true, 4000, 80, SYN, 1000, 0, 0)), Verdict::Transmit(IN));
    c.of(2).routes(LabRoutes { neighbours: false, ..LabRoutes::default() });
    let syn_ack = tcp(false, 4000, 80, SYN | ACK, 5000, 1001, 0);
    assert_eq!(c.of(2).verdict(IN, syn_ack.clone()), Verdict::Consumed);
    c.talk();
    let verdict = Verdict::AwaitNeighbour { port: OUT, next_hop: ip(CLIENT) };
    let expected = Returned { came_by: IN, note: None, verdict };
    assert_eq!(returned(c.of(2)), [(expected, syn_ack.clone())]);
    assert_eq!(c.of(2).engine.forwarder.waiting(), (0, 0));
    let mut asked = 0;
    c.of(2)
        .engine
        .book
        .take_events(|event| asked += u32::from(matches!(event, Event::NeighbourMissing { .. })));
    assert_eq!(asked, 1);
    c.of(2).routes(LabRoutes::default());
    assert_eq!(c.of(2).verdict(IN, syn_ack), Verdict::Transmit(OUT));
    assert_eq!(c.of(2).engine.book.counters().drops.total(), 0);
}

/// Fails if the reply to a new connection is matched to the old session with the same ports, which the other
/// node has already replaced. Every second connection would be delayed by one second.
#[test]
fn a_port_that_is_used_again_is_answered_at_once() {
    for end in [RST, RST | ACK, FIN | ACK] {
        let mut c = EngineCluster::new(2);
        for n in 0..6u32 {
            let seq = 1000 + n * 700_000_000;
            assert_eq!(
                c.of(1).verdict(OUT, tcp(true, 4000, 80, SYN, seq, 0, 0)),
                Verdict::Transmit(IN),
                "{n}"
            );
            // The SYN-ACK arrives before the new session is replicated.
            let syn_ack = tcp(false, 4000, 80, SYN | ACK, 90_000 * n, seq + 1, 0);
            assert_eq!(c.of(2).verdict(IN, syn_ack), Verdict::Consumed, "{n}");
            c.talk();
            assert_eq!(super::park::sent(c.of(2)).len(), 1, "{n}");
            let at = 90_000 * n + 1;
            assert_eq!(c.of(1).verdict(OUT, tcp(true, 4000, 80, ACK, seq + 1, at, 0)), Verdict::Transmit(IN));
            c.talk();
            assert_eq!(answer(&mut c, 4000, ACK, at, seq + 1), Verdict::Transmit(OUT), "{n}");
            assert_eq!(c.of(1).verdict(OUT, tcp(true, 4000, 80, end, seq + 1, at, 0)), Verdict::Transmit(IN));
            if end & FIN != 0 {
                assert_eq!(answer(&mut c, 4000, FIN | ACK, at, seq + 2), Verdict::Transmit(OUT), "{n}");
                let last = tcp(true, 4000, 80, ACK, seq + 2, at + 1, 0);
                assert_eq!(c.of(1).verdict(OUT, last), Verdict::Transmit(IN), "{n}");
            }
            c.talk();
        }
        assert_eq!(c.counts(), [1, 1]);
    }
}

/// Fails if an echo reply is dropped because the request passed through the other node.
#[test]
fn a_ping_is_answered_through_the_other_node() {
    let mut c = EngineCluster::new(2);
    let mut delivered = 0;
    // Try pauses of any length: the node that sees the replies expires the session a few seconds after each
    // reply.
    for pause_ms in [1_000, 1_000, 3_000, 10_000, 10_000, 30_000, 30_000, 70_000, 0] {
        assert_eq!(c.of(1).verdict(OUT, echo(CLIENT, SERVER, false, 7)), Verdict::Transmit(IN));
        let reply = c.of(2).verdict(IN, echo(SERVER, CLIENT, true, 7));
        c.talk();
        let late = super::park::sent(c.of(2)).len();
        assert_eq!(late, usize::from(reply == Verdict::Consumed), "before a pause of {pause_ms} ms");
        delivered += late + usize::from(reply == Verdict::Transmit(OUT));
        c.wait_ms(pause_ms);
    }
    assert_eq!(delivered, 9);
    let forged = c.of(2).verdict(IN, echo(SERVER, CLIENT, true, 8));
    assert_eq!(forged, Verdict::Consumed, "it waits, and is dropped");
    c.wait_ms(300);
    assert_eq!(c.of(2).engine.book.counters().drops.get(DropReason::IcmpReplyUnmatched), 1);
    c.wait_ms(80_000);
    assert_eq!(c.counts(), [0, 0]);
}

const SHORT: &str = "[timeouts]\nudp = 8\ntcp = 8\n";

/// F7. Fails if the packet that picks up a shortened timeout does not restart the timer because it waits for
/// its next hop or is too big. The session would expire before the packet, or a smaller one, is sent again.
#[test]
fn f7_a_shortened_timeout_counts_from_the_next_packet_whatever_becomes_of_that() {
    let data = |len| tcp(true, 4000, 7000, ACK, 1001, 5001, len);
    for (hindered, verdict) in [
        (LabRoutes { neighbours: false, ..LabRoutes::default() }, None),
        (LabRoutes { inside_mtu: 1000, ..LabRoutes::default() }, Some(DropReason::TooBig)),
    ] {
        let mut lab = EngineLab::new(POLICY, 100);
        lab.connect(4000, 7000);
        lab.wait_ms(10_000);
        lab.policy(&format!("{POLICY}{SHORT}"));
        lab.wait_ms(5_000);
        lab.routes(hindered);
        match (lab.verdict(OUT, data(1200)), verdict) {
            (Verdict::AwaitNeighbour { .. }, None) => (),
            (Verdict::Drop(reason), Some(wanted)) => assert_eq!(reason, wanted),
            (other, _) => panic!("{other:?}"),
        }
        lab.wait_ms(2_000);
        lab.routes(LabRoutes::default());
        assert_eq!(lab.verdict(OUT, data(100)), Verdict::Transmit(IN));
        lab.wait_ms(10_000);
        assert!(lab.sessions().is_empty(), "the new timeout holds");
    }
}

/// Restarts node 2 and resyncs all of node 1's sessions to it, including their retained timeouts.
fn restart(c: &mut EngineCluster, policy: &str) {
    let (now, generation) = (c.of(2).now, EngineCluster::with(2, policy));
    let fresh = generation.nodes.into_iter().nth(1);
    c.nodes[1] = fresh.unwrap();
    c.of(2).now = now;
    c.mark += 1;
    let mut slots = Vec::new();
    c.of(1).engine.book.scan_owned(0, 1000, &mut |slot| slots.push(slot));
    for slot in slots {
        let (copy, kept) =
            (c.of(1).engine.book.copy(slot, now).unwrap(), c.of(1).engine.book.kept_timeout(slot));
        c.apply(1, 2, &SentNews::Copy(copy));
        kept.iter().for_each(|kept| c.of(2).engine.book.apply_kept_timeout(kept));
    }
}

/// F7. Fails if a node that started after the timeout was shortened expires a session that the owner retains,
/// or keeps the old timeout after the next packet.
#[test]
fn f7_a_node_that_syncs_anew_keeps_the_owners_timeout_until_the_next_packet() {
    for owner_dies in [false, true] {
        let mut c = EngineCluster::new(2);
        c.nodes.iter_mut().for_each(|lab| lab.engine.book.set_peers_read_format_1(true));
        c.of(1).connect(4000, 7000);
        c.talk();
        c.wait_ms(11_000);
        let short = format!("{POLICY}{SHORT}");
        c.of(1).policy(&short);
        restart(&mut c, &short);
        assert_eq!(c.of(2).only().remaining_ms, c.of(1).only().remaining_ms);
        if owner_dies {
            c.view(2, &[2]);
            c.of(2).wait_ms(60_000);
        } else {
            c.wait_ms(60_000);
            assert_eq!(c.counts(), [1, 1]);
        }
        let data = tcp(true, 4000, 7000, ACK, 1001, 5001, 10);
        assert_eq!(c.of(2).verdict(OUT, data), Verdict::Transmit(IN), "owner dies: {owner_dies}");
        assert_eq!(c.of(2).only().remaining_ms, Some(8_000));
        c.of(2).wait_ms(20_000);
        assert_eq!(c.of(2).sessions().len(), 0);
    }
}

/// Fails if idle sessions are not replicated after the policy enables replication, whichever node receives
/// the policy first. Also fails if `session verify` reports agreement before they are replicated.
#[test]
fn replication_that_is_switched_on_reaches_idle_sessions() {
    for order in [[1, 2], [2, 1]] {
        let mut c = EngineCluster::with(2, &POLICY.replace("\"permit\"", "\"permit\"\nsync = false"));
        c.of(1).connect(4000, 7000);
        c.wait_ms(2_000);
        assert_eq!(c.counts(), [1, 0]);
        c.of(order[0]).policy(POLICY);
        if order[0] == 1 {
            assert_ne!(c.fields()[0], c.fields()[1], "one node has it, and others are to");
        }
        c.wait_ms(2_000);
        c.of(order[1]).policy(POLICY);
        c.wait_ms(2_000);
        assert_eq!(c.counts(), [1, 1], "{order:?}");
        assert_eq!(c.fields()[0], c.fields()[1]);
        c.of(1).now = c.of(2).now;
        let data = tcp(true, 4000, 7000, ACK, 1001, 5001, 10);
        assert_eq!(c.of(2).verdict(OUT, data), Verdict::Transmit(IN));
    }
}
