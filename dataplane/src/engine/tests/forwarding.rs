//! Tests for basic forwarding (J1), routing, and the packets that the engine generates.

use super::*;

#[test]
fn j1_one_session_covers_both_directions() {
    // Fails if the reply direction creates its own session, or if the default action is permit.
    let mut lab = EngineLab::new(POLICY, 1000);
    assert_eq!(drop_reason(lab.verdict(IN, udp(false, 4000, 53, 10))), DropReason::PolicyDefault);
    assert_eq!(lab.verdict(OUT, udp(true, 4000, 53, 10)), Verdict::Transmit(IN));
    assert_eq!(lab.verdict(IN, udp(false, 4000, 53, 30)), Verdict::Transmit(OUT));
    let s = lab.only_session();
    assert_eq!((s.directions[0].packets, s.directions[1].packets), (1, 1));
    assert_eq!((s.directions[0].bytes, s.directions[1].bytes), (38, 58));
    assert_eq!(s.directions[0].tuple.src, ip(CLIENT));
    assert_eq!(s.state, State::Replied);
    assert_eq!(lab.names.rule_name(s.rule), "outside/inside/out");
}

#[test]
fn j1_tuple_from_wrong_zone_is_dropped() {
    // Fails if the ingress zone is not checked, which would let the forged reply pass.
    let mut lab = EngineLab::new(POLICY, 1000);
    lab.verdict(OUT, udp(true, 4000, 53, 10));
    let mut forged = udp(false, 4000, 53, 10);
    forged[..6].copy_from_slice(&port_mac(OUT).0);
    assert_eq!(drop_reason(lab.verdict(OUT, forged)), DropReason::ZoneMismatch);
    assert_eq!(lab.only_session().directions[1].packets, 0);
}

#[test]
fn j1_deny_is_silent_and_reject_sends_rst() {
    // Fails if the actions are confused, or if rule hits are not counted.
    let mut lab = EngineLab::new(POLICY, 1000);
    assert_eq!(drop_reason(lab.verdict(OUT, tcp(true, 4000, 9, SYN, 1, 0, 0))), DropReason::PolicyDeny);
    assert!(lab.engine.forwarder.outbox().is_empty());
    assert_eq!(drop_reason(lab.verdict(OUT, tcp(true, 4000, 23, SYN, 1, 0, 0))), DropReason::PolicyReject);
    let responses: Vec<_> =
        lab.engine.forwarder.outbox().packets_to_transmit().map(|(p, b)| (p, b.to_vec())).collect();
    assert_eq!(responses.len(), 1);
    let (port, reset) = &responses[0];
    assert_eq!((*port, &reset[..6]), (OUT, &CLIENT_MAC.0[..]));
    assert_eq!(reset[14 + 20 + 13], RST | ACK);
    assert_eq!(&reset[14 + 20 + 8..14 + 20 + 12], &2u32.to_be_bytes());
    assert!(lab.sessions().is_empty());
    let hits: Vec<_> = lab
        .engine
        .shard_state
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
    let (v, out) = lab.process(OUT, udp(true, 4000, 53, 10));
    assert_eq!(v, Verdict::Transmit(IN));
    assert_eq!((&out[..6], &out[6..12]), (&SERVER_MAC.0[..], &port_mac(IN).0[..]));
    assert_eq!(out[14 + 8], 63);
    assert_eq!(fold_checksum(sum_words(&out[14..34])), 0, "IPv4 header checksum");
}

#[test]
fn batch_sees_sessions_created_within_it() {
    // Fails if later packets in a batch rely only on the lookup done at the start of the batch.
    let mut lab = EngineLab::new(POLICY, 1000);
    let bytes = [udp(true, 1, 53, 1), udp(false, 1, 53, 1), udp(true, 2, 53, 1), udp(true, 1, 53, 1)];
    let ports = [OUT, IN, OUT, OUT];
    let mut frames: Vec<_> =
        bytes.into_iter().zip(ports).map(|(bytes, port)| FrameBuffer::new(port, bytes)).collect();
    let mut verdicts = ArrayVec::new();
    lab.engine.process_batch(&mut frames, &mut verdicts, lab.now);
    let transmit = Verdict::Transmit;
    assert_eq!(verdicts[..], [transmit(IN), transmit(OUT), transmit(IN), transmit(IN)]);
    assert_eq!(lab.sessions().len(), 2);
}

#[test]
fn unresolved_neighbour_defers_frame_and_session() {
    // Fails if the session is created before the next hop is resolved, or if resolution is not requested.
    let mut lab = EngineLab::new(POLICY, 1000);
    lab.set_routes(RoutingSetup { has_neighbours: false, ..RoutingSetup::default() });
    let frame = udp(true, 4000, 53, 10);
    let (v, after) = lab.process(OUT, frame.clone());
    assert_eq!(v, Verdict::AwaitNeighbour { port: IN, next_hop: ip(SERVER) });
    assert_eq!(after, frame);
    assert!(lab.sessions().is_empty());
    let mut events = Vec::new();
    lab.engine.shard_state.take_events(|e| events.push(e));
    assert_eq!(events, [EngineEvent::NeighbourMissing { port: IN, next_hop: ip(SERVER) }]);
    // A denied flow does not trigger neighbour resolution.
    assert_eq!(drop_reason(lab.verdict(OUT, tcp(true, 1, 9, SYN, 1, 0, 0))), DropReason::PolicyDeny);
    lab.engine.shard_state.take_events(|e| panic!("{e:?}"));
    lab.set_routes(RoutingSetup::default());
    assert_eq!(lab.verdict(OUT, frame), Verdict::Transmit(IN));
}

#[test]
fn neighbour_mac_change_updates_cached_next_hop() {
    // Fails if a cached next hop outlives its routing snapshot.
    let mut lab = EngineLab::new(POLICY, 1000);
    lab.verdict(OUT, udp(true, 4000, 53, 10));
    lab.set_routes(RoutingSetup { server_mac: Mac([9; 6]), ..RoutingSetup::default() });
    let (_, out) = lab.process(OUT, udp(true, 4000, 53, 10));
    assert_eq!(&out[..6], &[9; 6]);
}

#[test]
fn traffic_marks_neighbour_as_used() {
    // Fails if an established session's packets do not mark the neighbour as used, or if an idle session
    // does.
    let mut lab = EngineLab::new(POLICY, 1000);
    let take_used = |lab: &EngineLab| {
        [(IN, SERVER), (OUT, CLIENT)]
            .map(|(port, address)| lab.engine.shard_state.routes.take_neighbour_used_flag(port, ip(address)))
    };
    assert_eq!(take_used(&lab), [false; 2]);
    lab.verdict(OUT, udp(true, 4000, 53, 10));
    assert_eq!([take_used(&lab), take_used(&lab)], [[true, false], [false; 2]]);
    lab.verdict(IN, udp(false, 4000, 53, 10));
    lab.wait_ms(1_500);
    assert_eq!(take_used(&lab), [true; 2]);
    lab.wait_ms(3_000);
    take_used(&lab);
    lab.wait_ms(3_000);
    assert_eq!((take_used(&lab), lab.sessions().len()), ([false; 2], 1));
}

#[test]
fn route_into_another_zone_stops_flow() {
    // Fails if the current egress zone is not compared with the zone recorded in the session.
    let mut lab = EngineLab::new(POLICY, 1000);
    lab.verdict(OUT, udp(true, 4000, 53, 10));
    lab.set_routes(RoutingSetup { server_port: OUT, ..RoutingSetup::default() });
    assert_eq!(drop_reason(lab.verdict(OUT, udp(true, 4000, 53, 10))), DropReason::ZoneMismatch);
    lab.set_routes(RoutingSetup::default());
    assert_eq!(lab.verdict(OUT, udp(true, 4000, 53, 10)), Verdict::Transmit(IN));
}

#[test]
fn ttl_and_mtu_violations_send_icmp_errors() {
    // Fails if the TTL or the egress MTU is not checked.
    let mut lab = EngineLab::new(POLICY, 1000);
    let mut p = udp(true, 4000, 53, 10);
    p = ipv4(CLIENT, SERVER, 1, proto::UDP, Some(6), &p[34..]);
    assert_eq!(drop_reason(lab.verdict(OUT, p)), DropReason::TtlExpired);
    let error = lab.engine.forwarder.outbox().packets_to_transmit().next().unwrap().1.to_vec();
    assert_eq!((error[23], error[34], error[35]), (proto::ICMP, 11, 0));
    assert_eq!(&error[26..30], &[10, 1, 0, 1]);
    assert!(lab.sessions().is_empty(), "an expired packet sets up nothing");

    lab.set_routes(RoutingSetup { inside_mtu: 1000, ..RoutingSetup::default() });
    assert_eq!(drop_reason(lab.verdict(OUT, udp(true, 4000, 53, 1200))), DropReason::TooBig);
    let error = lab.engine.forwarder.outbox().packets_to_transmit().next().unwrap().1.to_vec();
    assert_eq!((error[34], error[35]), (3, 4));
    assert_eq!(&error[40..42], &1000u16.to_be_bytes());
}

#[test]
fn oversized_packet_without_df_is_fragmented() {
    // Fails if a fragment exceeds the MTU, or if payload is lost.
    let mut lab = EngineLab::new(POLICY, 1000);
    lab.set_routes(RoutingSetup { inside_mtu: 600, ..RoutingSetup::default() });
    let mut p = udp(true, 4000, 53, 1200);
    p[20] = 0; // Clear DF.
    p[24..26].copy_from_slice(&[0, 0]);
    let checksum = fold_checksum(sum_words(&p[14..34]));
    p[24..26].copy_from_slice(&checksum.to_be_bytes());
    assert_eq!(lab.verdict(OUT, p.clone()), Verdict::Consumed);
    let fragments: Vec<_> =
        lab.engine.forwarder.outbox().packets_to_transmit().map(|(port, b)| (port, b.to_vec())).collect();
    assert!(fragments.len() >= 3 && fragments.iter().all(|(port, b)| *port == IN && b.len() - 14 <= 600));
    let body: Vec<u8> = fragments.iter().flat_map(|(_, b)| b[34..].to_vec()).collect();
    assert_eq!(body, p[34..]);
}

#[test]
fn icmp_errors_are_rate_limited() {
    // Fails if `send_icmp_error` bypasses the rate limiter.
    let mut lab = EngineLab::new(POLICY, 1000);
    let mut sent = 0;
    for i in 0..200 {
        let p = udp(true, 4000 + i, 53, 10);
        lab.verdict(OUT, ipv4(CLIENT, SERVER, 1, proto::UDP, Some(6), &p[34..]));
        sent += lab.engine.forwarder.outbox().packets_to_transmit().count();
    }
    assert_eq!(sent as u64, lab.engine.shard_state.counters().icmp_errors_sent);
    assert!(sent <= 10, "{sent}");
    assert_eq!(lab.engine.shard_state.counters().error_replies_rate_limited, 200 - sent as u64);
}

// Fails if a flood of one kind of reply suppresses another kind, or if a kind has no limit.
#[test]
fn each_kind_of_reply_has_its_own_rate() {
    let mut lab = EngineLab::new(POLICY, 1000);
    lab.set_routes(RoutingSetup { inside_mtu: 1400, ..RoutingSetup::default() });
    let expiring = ipv4(CLIENT, SERVER, 1, proto::UDP, Some(6), &udp(true, 4000, 53, 10)[34..]);
    for frame in [expiring, tcp(true, 4000, 23, SYN, 1000, 0, 0), udp(true, 4000, 53, 1450)] {
        let is_answered = |_: &u32| {
            lab.verdict(OUT, frame.clone());
            lab.engine.forwarder.outbox().packets_to_transmit().count() == 1
        };
        assert_eq!((0..200).filter(is_answered).count(), 10);
    }
}

// Fails if each packet of a denied flow is logged, if another flow or a later repeat is not, or if drops are missed.
#[test]
fn denied_flow_is_logged_once_in_ten_seconds() {
    let mut lab = EngineLab::new(&format!("[log]\ndefault_deny = true\n{POLICY}"), 1000);
    let mut records_after = |wait_ms, port| {
        lab.wait_ms(wait_ms);
        assert_eq!(drop_reason(lab.verdict(IN, udp(false, port, 53, 10))), DropReason::PolicyDefault);
        let mut records = 0;
        lab.engine
            .shard_state
            .take_events(|event| records += u32::from(matches!(event, EngineEvent::Refused(_))));
        records
    };
    let packets = [(0, 4000), (0, 4000), (0, 4001), (9_990, 4000), (10, 4000), (0, 4000)];
    assert_eq!(packets.map(|(wait_ms, port)| records_after(wait_ms, port)), [1, 0, 1, 0, 1, 0]);
}

#[test]
fn missing_route_sends_icmp_unreachable() {
    // Fails if a packet without a route is dropped silently.
    let mut lab = EngineLab::new(POLICY, 1000);
    let p = udp(true, 4000, 53, 10);
    let unroutable = ipv4(CLIENT, "203.0.113.1", 64, proto::UDP, Some(6), &p[34..]);
    assert_eq!(drop_reason(lab.verdict(OUT, unroutable)), DropReason::NoRoute);
    let error = lab.engine.forwarder.outbox().packets_to_transmit().next().unwrap().1.to_vec();
    assert_eq!((error[34], error[35]), (3, 0));
}

#[test]
fn wrong_mac_or_checksum_is_dropped() {
    // Fails if the destination MAC address or the checksum is not verified.
    let mut lab = EngineLab::new(POLICY, 1000);
    let mut wrong_mac = udp(true, 4000, 53, 10);
    wrong_mac[5] ^= 1;
    assert_eq!(drop_reason(lab.verdict(OUT, wrong_mac)), DropReason::NotForUs);
    let mut corrupted = udp(true, 4000, 53, 10);
    let last = corrupted.len() - 1;
    corrupted[last] ^= 1;
    assert_eq!(drop_reason(lab.verdict(OUT, corrupted)), DropReason::L4Checksum);
    assert!(lab.sessions().is_empty());
    assert_eq!(lab.engine.shard_state.counters().drops.total(), 2);
}

#[test]
fn both_directions_and_icmp_errors_share_shard() {
    // Fails if the shard depends on the direction, or if an ICMP error is steered by its outer tuple.
    let routes = Arc::new(RouteSnapshot::empty());
    let mut labs: Vec<EngineLab> = (0..4).map(|_| EngineLab::new(POLICY, 1000)).collect();
    for (i, lab) in labs.iter_mut().enumerate() {
        let config =
            EngineConfig { shard_index: i as u16, shard_count: 4, ..*lab.engine.shard_state.config() };
        let policy = lab.engine.shard_state.policy().unwrap().clone();
        lab.engine = Engine::new(config, routes.clone()).unwrap();
        lab.engine.set_policy(policy);
        lab.set_routes(RoutingSetup::default());
    }
    let mut flows_per_shard = [0; 4];
    for sport in 1..200 {
        let request = udp(true, sport, 53, 10);
        let error = icmp_error(SERVER, CLIENT, 3, 3, &request);
        let target_shard = |v: Verdict, this_shard: usize| {
            if let Verdict::Handover(o) = v { usize::from(o) } else { this_shard }
        };
        let shard = target_shard(labs[0].verdict(OUT, request.clone()), 0);
        flows_per_shard[shard] += 1;
        for (i, lab) in labs.iter_mut().enumerate() {
            assert_eq!(target_shard(lab.verdict(OUT, request.clone()), i), shard);
            assert_eq!(target_shard(lab.verdict(IN, udp(false, sport, 53, 10)), i), shard);
            assert_eq!(target_shard(lab.verdict(IN, error.clone()), i), shard);
        }
    }
    assert!(flows_per_shard.iter().all(|n| *n > 20), "{flows_per_shard:?}");
}

/// Fails if a client gets an unreachable error while the interfaces are still coming up, because it would not
/// retry.
#[test]
fn no_icmp_error_while_interfaces_come_up() {
    for (link_up, expected_errors) in [([false, false], 0), ([true, false], 1)] {
        let mut lab = EngineLab::new(POLICY, 1000);
        lab.set_routes(RoutingSetup { link_up, ..RoutingSetup::default() });
        assert_eq!(drop_reason(lab.verdict(OUT, tcp(true, 4000, 80, SYN, 1000, 0, 0))), DropReason::PortDown);
        assert_eq!(
            lab.engine.forwarder.outbox().packets_to_transmit().count(),
            expected_errors,
            "{link_up:?}"
        );
    }
}
