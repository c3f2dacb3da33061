//! Tests for basic forwarding (J1), routing, and the packets that the engine generates.

use super::*;

#[test]
fn j1_one_session_serves_both_wings_and_unknown_replies_do_not_pass() {
    // Fails if the reply direction creates its own session, or if the default action is permit.
    let mut lab = EngineLab::new(POLICY, 1000);
    assert_eq!(dropped(lab.verdict(IN, udp(false, 4000, 53, 10))), DropReason::PolicyDefault);
    assert_eq!(lab.verdict(OUT, udp(true, 4000, 53, 10)), Verdict::Transmit(IN));
    assert_eq!(lab.verdict(IN, udp(false, 4000, 53, 30)), Verdict::Transmit(OUT));
    let s = lab.only();
    assert_eq!((s.wings[0].packets, s.wings[1].packets), (1, 1));
    assert_eq!((s.wings[0].bytes, s.wings[1].bytes), (38, 58));
    assert_eq!(s.wings[0].tuple.src, ip(CLIENT));
    assert_eq!(s.state, State::Replied);
    assert_eq!(lab.names.rule_name(s.rule), "outside/inside/out");
}

#[test]
fn j1_a_tuple_from_another_zone_is_no_match() {
    // Fails if the ingress zone is not checked, which would let the forged reply pass.
    let mut lab = EngineLab::new(POLICY, 1000);
    lab.verdict(OUT, udp(true, 4000, 53, 10));
    let mut forged = udp(false, 4000, 53, 10);
    forged[..6].copy_from_slice(&port_mac(OUT).0);
    assert_eq!(dropped(lab.verdict(OUT, forged)), DropReason::ZoneMismatch);
    assert_eq!(lab.only().wings[1].packets, 0);
}

#[test]
fn j1_deny_is_silent_and_reject_tells_the_sender() {
    // Fails if the actions are confused, or if rule hits are not counted.
    let mut lab = EngineLab::new(POLICY, 1000);
    assert_eq!(dropped(lab.verdict(OUT, tcp(true, 4000, 9, SYN, 1, 0, 0))), DropReason::PolicyDeny);
    assert!(lab.engine.forwarder.outbox().is_empty());
    assert_eq!(dropped(lab.verdict(OUT, tcp(true, 4000, 23, SYN, 1, 0, 0))), DropReason::PolicyReject);
    let answers: Vec<_> = lab.engine.forwarder.outbox().iter().map(|(p, b)| (p, b.to_vec())).collect();
    assert_eq!(answers.len(), 1);
    let (port, reset) = &answers[0];
    assert_eq!((*port, &reset[..6]), (OUT, &CLIENT_MAC.0[..]));
    assert_eq!(reset[14 + 20 + 13], RST | ACK);
    assert_eq!(&reset[14 + 20 + 8..14 + 20 + 12], &2u32.to_be_bytes());
    assert!(lab.sessions().is_empty());
    let hits: Vec<_> = lab
        .engine
        .book
        .policy()
        .unwrap()
        .rules()
        .iter()
        .map(|r| lab.engine.forwarder.rule_hits(Some(r.id)))
        .collect();
    assert_eq!(hits, [1, 1, 0]);
}

#[test]
fn forwarding_rewrites_macs_ttl_and_checksum() {
    // Fails if the MAC addresses, the TTL or the header checksum are not updated.
    let mut lab = EngineLab::new(POLICY, 1000);
    let (v, out) = lab.pass(OUT, udp(true, 4000, 53, 10));
    assert_eq!(v, Verdict::Transmit(IN));
    assert_eq!((&out[..6], &out[6..12]), (&SERVER_MAC.0[..], &port_mac(IN).0[..]));
    assert_eq!(out[14 + 8], 63);
    assert_eq!(fold(sum16(&out[14..34])), 0, "IPv4 header checksum");
}

#[test]
fn a_batch_sees_the_sessions_that_it_made() {
    // Fails if later packets in a batch rely only on the lookup done at the start of the batch.
    let mut lab = EngineLab::new(POLICY, 1000);
    let bytes = [udp(true, 1, 53, 1), udp(false, 1, 53, 1), udp(true, 2, 53, 1), udp(true, 1, 53, 1)];
    let ports = [OUT, IN, OUT, OUT];
    let mut frames: Vec<_> =
        bytes.into_iter().zip(ports).map(|(bytes, port)| FrameBuffer::new(port, bytes)).collect();
    let mut verdicts = ArrayVec::new();
    lab.engine.process(&mut frames, &mut verdicts, lab.now);
    let t = Verdict::Transmit;
    assert_eq!(verdicts[..], [t(IN), t(OUT), t(IN), t(IN)]);
    assert_eq!(lab.sessions().len(), 2);
}

#[test]
fn a_missing_neighbour_holds_the_frame_untouched_and_sets_up_nothing() {
    // Fails if the session is created before the next hop is resolved, or if resolution is not requested.
    let mut lab = EngineLab::new(POLICY, 1000);
    lab.routes(LabRoutes { neighbours: false, ..LabRoutes::default() });
    let frame = udp(true, 4000, 53, 10);
    let (v, after) = lab.pass(OUT, frame.clone());
    assert_eq!(v, Verdict::AwaitNeighbour { port: IN, next_hop: ip(SERVER) });
    assert_eq!(after, frame);
    assert!(lab.sessions().is_empty());
    let mut events = Vec::new();
    lab.engine.book.take_events(|e| events.push(e));
    assert_eq!(events, [Event::NeighbourMissing { port: IN, next_hop: ip(SERVER) }]);
    // A denied flow does not trigger neighbour resolution.
    assert_eq!(dropped(lab.verdict(OUT, tcp(true, 1, 9, SYN, 1, 0, 0))), DropReason::PolicyDeny);
    lab.engine.book.take_events(|e| panic!("{e:?}"));
    lab.routes(LabRoutes::default());
    assert_eq!(lab.verdict(OUT, frame), Verdict::Transmit(IN));
}

#[test]
fn a_neighbour_that_changes_its_mac_is_followed() {
    // Fails if a cached next hop outlives its routing snapshot.
    let mut lab = EngineLab::new(POLICY, 1000);
    lab.verdict(OUT, udp(true, 4000, 53, 10));
    lab.routes(LabRoutes { server_mac: Mac([9; 6]), ..LabRoutes::default() });
    let (_, out) = lab.pass(OUT, udp(true, 4000, 53, 10));
    assert_eq!(&out[..6], &[9; 6]);
}

#[test]
fn a_neighbour_is_in_use_while_packets_go_to_it() {
    // Fails if an established session's packets do not mark the neighbour as used, or if an idle session
    // does.
    let mut lab = EngineLab::new(POLICY, 1000);
    let used = |lab: &EngineLab| {
        [(IN, SERVER), (OUT, CLIENT)]
            .map(|(port, address)| lab.engine.book.routes.take_use(port, ip(address)))
    };
    assert_eq!(used(&lab), [false; 2]);
    lab.verdict(OUT, udp(true, 4000, 53, 10));
    assert_eq!([used(&lab), used(&lab)], [[true, false], [false; 2]]);
    lab.verdict(IN, udp(false, 4000, 53, 10));
    lab.wait_ms(1_500);
    assert_eq!(used(&lab), [true; 2]);
    lab.wait_ms(3_000);
    used(&lab);
    lab.wait_ms(3_000);
    assert_eq!((used(&lab), lab.sessions().len()), ([false; 2], 1));
}

#[test]
fn a_route_into_another_zone_stops_the_flow() {
    // Fails if the current egress zone is not compared with the zone recorded in the session.
    let mut lab = EngineLab::new(POLICY, 1000);
    lab.verdict(OUT, udp(true, 4000, 53, 10));
    lab.routes(LabRoutes { server_port: OUT, ..LabRoutes::default() });
    assert_eq!(dropped(lab.verdict(OUT, udp(true, 4000, 53, 10))), DropReason::ZoneMismatch);
    lab.routes(LabRoutes::default());
    assert_eq!(lab.verdict(OUT, udp(true, 4000, 53, 10)), Verdict::Transmit(IN));
}

#[test]
fn ttl_and_mtu_are_answered_by_icmp_from_the_ports_own_address() {
    // Fails if the TTL or the egress MTU is not checked.
    let mut lab = EngineLab::new(POLICY, 1000);
    let mut p = udp(true, 4000, 53, 10);
    p = ipv4(CLIENT, SERVER, 1, proto::UDP, Some(6), &p[34..]);
    assert_eq!(dropped(lab.verdict(OUT, p)), DropReason::TtlExpired);
    let error = lab.engine.forwarder.outbox().iter().next().unwrap().1.to_vec();
    assert_eq!((error[23], error[34], error[35]), (proto::ICMP, 11, 0));
    assert_eq!(&error[26..30], &[10, 1, 0, 1]);
    assert!(lab.sessions().is_empty(), "an expired packet sets up nothing");

    lab.routes(LabRoutes { inside_mtu: 1000, ..LabRoutes::default() });
    assert_eq!(dropped(lab.verdict(OUT, udp(true, 4000, 53, 1200))), DropReason::TooBig);
    let error = lab.engine.forwarder.outbox().iter().next().unwrap().1.to_vec();
    assert_eq!((error[34], error[35]), (3, 4));
    assert_eq!(&error[40..42], &1000u16.to_be_bytes());
}

#[test]
fn a_packet_that_may_be_fragmented_leaves_in_pieces_that_fit() {
    // Fails if a fragment exceeds the MTU, or if payload is lost.
    let mut lab = EngineLab::new(POLICY, 1000);
    lab.routes(LabRoutes { inside_mtu: 600, ..LabRoutes::default() });
    let mut p = udp(true, 4000, 53, 1200);
    p[20] = 0; // Clear DF.
    p[24..26].copy_from_slice(&[0, 0]);
    let c = fold(sum16(&p[14..34]));
    p[24..26].copy_from_slice(&c.to_be_bytes());
    assert_eq!(lab.verdict(OUT, p.clone()), Verdict::Consumed);
    let pieces: Vec<_> = lab.engine.forwarder.outbox().iter().map(|(port, b)| (port, b.to_vec())).collect();
    assert!(pieces.len() >= 3 && pieces.iter().all(|(port, b)| *port == IN && b.len() - 14 <= 600));
    let body: Vec<u8> = pieces.iter().flat_map(|(_, b)| b[34..].to_vec()).collect();
    assert_eq!(body, p[34..]);
}

#[test]
fn icmp_errors_are_rate_limited() {
    // Fails if `send_icmp` bypasses the rate limiter.
    let mut lab = EngineLab::new(POLICY, 1000);
    let mut sent = 0;
    for i in 0..200 {
        let p = udp(true, 4000 + i, 53, 10);
        lab.verdict(OUT, ipv4(CLIENT, SERVER, 1, proto::UDP, Some(6), &p[34..]));
        sent += lab.engine.forwarder.outbox().iter().count();
    }
    assert_eq!(sent as u64, lab.engine.book.counters().icmp_errors_sent);
    assert!(sent <= 10, "{sent}");
    assert_eq!(lab.engine.book.counters().icmp_errors_limited, 200 - sent as u64);
}

#[test]
fn unreachable_destinations_are_told() {
    // Fails if a packet without a route is dropped silently.
    let mut lab = EngineLab::new(POLICY, 1000);
    let p = udp(true, 4000, 53, 10);
    let stray = ipv4(CLIENT, "203.0.113.1", 64, proto::UDP, Some(6), &p[34..]);
    assert_eq!(dropped(lab.verdict(OUT, stray)), DropReason::NoRoute);
    let error = lab.engine.forwarder.outbox().iter().next().unwrap().1.to_vec();
    assert_eq!((error[34], error[35]), (3, 0));
}

#[test]
fn frames_for_other_stations_and_broken_ones_change_nothing() {
    // Fails if the destination MAC address or the checksum is not verified.
    let mut lab = EngineLab::new(POLICY, 1000);
    let mut other = udp(true, 4000, 53, 10);
    other[5] ^= 1;
    assert_eq!(dropped(lab.verdict(OUT, other)), DropReason::NotForUs);
    let mut broken = udp(true, 4000, 53, 10);
    let last = broken.len() - 1;
    broken[last] ^= 1;
    assert_eq!(dropped(lab.verdict(OUT, broken)), DropReason::L4Checksum);
    assert!(lab.sessions().is_empty());
    assert_eq!(lab.engine.book.counters().drops.total(), 2);
}

#[test]
fn every_flow_has_one_shard_both_directions_and_its_icmp_errors() {
    // Fails if the shard depends on the direction, or if an ICMP error is steered by its outer tuple.
    let routes = Arc::new(Snapshot::empty());
    let mut labs: Vec<EngineLab> = (0..4).map(|_| EngineLab::new(POLICY, 1000)).collect();
    for (i, lab) in labs.iter_mut().enumerate() {
        let config = EngineConfig { shard: i as u16, shards: 4, ..*lab.engine.book.config() };
        let policy = lab.engine.book.policy().unwrap().clone();
        lab.engine = Engine::new(config, routes.clone()).unwrap();
        lab.engine.set_policy(policy);
        lab.routes(LabRoutes::default());
    }
    let mut seen = [0; 4];
    for sport in 1..200 {
        let up = udp(true, sport, 53, 10);
        let error = icmp_error(SERVER, CLIENT, 3, 3, &up);
        let owner = |v: Verdict, me: usize| if let Verdict::Handover(o) = v { usize::from(o) } else { me };
        let shard = owner(labs[0].verdict(OUT, up.clone()), 0);
        seen[shard] += 1;
        for (i, lab) in labs.iter_mut().enumerate() {
            assert_eq!(owner(lab.verdict(OUT, up.clone()), i), shard);
            assert_eq!(owner(lab.verdict(IN, udp(false, sport, 53, 10)), i), shard);
            assert_eq!(owner(lab.verdict(IN, error.clone()), i), shard);
        }
    }
    assert!(seen.iter().all(|n| *n > 20), "{seen:?}");
}

/// Fails if a client gets an unreachable error while the interfaces are still coming up, because it would not
/// retry.
#[test]
fn nobody_is_told_of_a_way_that_is_missing_only_until_ports_are_open() {
    for (open, told) in [([false, false], 0), ([true, false], 1)] {
        let mut lab = EngineLab::new(POLICY, 1000);
        lab.routes(LabRoutes { open, ..LabRoutes::default() });
        assert_eq!(dropped(lab.verdict(OUT, tcp(true, 4000, 80, SYN, 1000, 0, 0))), DropReason::PortDown);
        assert_eq!(lab.engine.forwarder.outbox().iter().count(), told, "{open:?}");
    }
}
