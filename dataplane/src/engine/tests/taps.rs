//! Tests for the engine's part in packet captures and drop monitoring.

use super::*;
use crate::addr::Tuple;
use crate::express::ExpressMemory;
use crate::time::Started;
use PacketFate::{Dropped, Forwarded, Left, Written};
use std::time::Duration;

pub(super) const CAPTURE: TapKind = TapKind::Capture { snap: u16::MAX, sessions_max: 2 };

fn room() -> TapTake {
    TapTake::with_room(16, 1 << 16)
}

fn to_port(port: u16) -> SessionFilter {
    SessionFilter {
        destination_port: Some(PortFilter { first: port, last: port }),
        ..SessionFilter::default()
    }
}

impl EngineLab {
    pub(super) fn tap(&mut self, kind: TapKind, filter: SessionFilter) -> TapOwner {
        let owner = TapOwner::default();
        let tap = Tap::new(&owner, kind, Arc::new(filter), Started::now(|| Duration::ZERO), room());
        assert!(self.engine.forwarder.add_tap(tap));
        owner
    }

    fn take(&mut self, owner: &TapOwner) -> TapTake {
        self.engine.forwarder.swap_take(&self.engine.book, owner, room()).unwrap()
    }

    pub(super) fn fates(&mut self, owner: &TapOwner) -> Vec<(PortId, PacketFate)> {
        self.take(owner).packets().map(|(packet, _)| (packet.port, packet.fate)).collect()
    }
}

#[test]
fn a_translated_packet_is_taken_as_it_comes_and_as_it_leaves() {
    // Fails if the ingress packet is copied after it is rewritten, if replies are not matched through their
    // session, or if other flows are captured.
    let mut lab = EngineLab::new(&nat::by_pool(), 100);
    let owner = lab.tap(CAPTURE, to_port(53));
    let query = udp(true, 4000, 53, 10);
    let (_, sent) = lab.pass(OUT, query.clone());
    let outside = nat::left(&sent).tuple;
    let answer = nat::between(&outside.reversed(), 0, (0, 0));
    let (_, delivered) = lab.pass(IN, answer.clone());
    lab.pass(OUT, udp(true, 4000, 54, 10));
    let take = lab.take(&owner);
    let taken: Vec<_> = take.packets().map(|(it, bytes)| (it.port, it.fate, bytes.to_vec())).collect();
    let expected = [
        (OUT, Forwarded(IN), query),
        (IN, Left(OUT), sent),
        (IN, Forwarded(OUT), answer),
        (OUT, Left(IN), delivered),
    ];
    assert_eq!(taken, expected);
    let seen: Vec<Sighting> = take.packets().map(|(it, _)| it.seen).collect();
    assert_eq!((seen[0].translated, seen[2].tuple), (Some(outside), Some(outside.reversed())));
    assert!(seen.iter().all(|it| it.session.is_some() && it.session == seen[0].session));
}

#[test]
fn a_refusal_has_its_rule_and_its_answer() {
    // Fails if a drop does not identify its rule, if the RST is missed or captured twice, or if a drop
    // monitor receives forwarded packets.
    let mut lab = EngineLab::new(POLICY, 100);
    let (capture, drops) = (lab.tap(CAPTURE, to_port(23)), lab.tap(TapKind::Drops, SessionFilter::default()));
    lab.connect(4000, 80);
    lab.pass(OUT, tcp(true, 4001, 23, SYN, 1, 0, 0));
    lab.engine.forwarder.tap_outbox(&lab.engine.book);
    assert_eq!(lab.fates(&capture), [(OUT, Dropped(DropReason::PolicyReject)), (OUT, Written)]);
    let mut broken = tcp(true, 4002, 80, SYN, 1, 0, 0);
    *broken.last_mut().unwrap() ^= 1;
    lab.pass(OUT, broken);
    let take = lab.take(&drops);
    let [(refused, bytes), (wrong, _)] = take.packets().collect::<Vec<_>>()[..] else { panic!("{take:?}") };
    assert_eq!(lab.names.rule_name(refused.seen.rule.unwrap()), "outside/inside/no-telnet");
    assert!(refused.seen.is_first && bytes.is_empty());
    assert_eq!((wrong.fate, wrong.seen.tuple.unwrap().src_port), (Dropped(DropReason::L4Checksum), 4002));
}

#[test]
fn resets_of_the_sweep_belong_to_the_session_that_they_end() {
    // Fails if packets in the outbox are not captured, or if a session ID filter stops matching once the
    // session has ended.
    let mut lab = EngineLab::new(POLICY, 100);
    lab.connect(4000, 80);
    let owner = lab.tap(CAPTURE, SessionFilter { id: Some(lab.only().id), ..SessionFilter::default() });
    lab.pass(OUT, tcp(true, 4000, 80, ACK, 1001, 5001, 0));
    assert_eq!(lab.fates(&owner).len(), 2);
    lab.policy(&POLICY.replace("\"permit\"", "\"reject\""));
    lab.wait_ms(2_000);
    lab.engine.forwarder.tap_outbox(&lab.engine.book);
    let fates = lab.fates(&owner);
    assert!(
        fates.len() == 2 && fates.contains(&(IN, Written)) && fates.contains(&(OUT, Written)),
        "{fates:?}"
    );
}

#[test]
fn a_packet_that_waits_for_its_next_hop_is_taken_once() {
    // Fails if every forwarding attempt is captured, which would look like retransmissions in the capture
    // file.
    let mut lab = EngineLab::new(POLICY, 100);
    lab.routes(LabRoutes { neighbours: false, ..LabRoutes::default() });
    let owner = lab.tap(CAPTURE, SessionFilter::default());
    assert!(matches!(lab.verdict(OUT, udp(true, 4000, 53, 10)), Verdict::AwaitNeighbour { .. }));
    lab.routes(LabRoutes::default());
    lab.pass(OUT, udp(true, 4000, 53, 10));
    assert_eq!(lab.fates(&owner), [(OUT, Forwarded(IN)), (IN, Left(OUT))]);
}

#[test]
fn a_packet_that_waits_for_its_session_is_taken_once() {
    // Fails if the packet is captured while it waits, is never captured, or is captured again from the
    // outbox.
    let mut cluster = replica::EngineCluster::new(2);
    cluster.of(1).pass(OUT, tcp(true, 4000, 80, SYN, 1000, 0, 0));
    let owner = cluster.of(2).tap(CAPTURE, to_port(80));
    assert_eq!(cluster.of(2).verdict(IN, tcp(false, 4000, 80, SYN | ACK, 5000, 1001, 0)), Verdict::Consumed);
    cluster.talk();
    let lab = cluster.of(2);
    lab.engine.forwarder.tap_outbox(&lab.engine.book);
    let taken: Vec<_> = lab.take(&owner).packets().map(|(it, _)| (it.fate, it.seen.has_waited)).collect();
    assert_eq!(taken, [(Forwarded(OUT), true), (Left(IN), true)]);
}

#[test]
fn only_so_many_sessions_leave_the_lane_and_only_for_a_while() {
    // Fails if a captured session stays on or returns to the XDP fast path, if `sessions_max` is exceeded, or
    // if the tap outlives its owner.
    let mut lab = EngineLab::new(POLICY, 100);
    let lanes = ExpressMemory::of_test(100);
    lab.engine.book.open_express(lanes);
    lab.engine.book.set_express_ports([OUT, IN].into_iter().collect());
    let talk = |lab: &mut EngineLab, (from, to): (u16, u16)| {
        lab.pass(OUT, udp(true, from, to, 10));
        lab.pass(IN, udp(false, from, to, 10));
    };
    let has_lane = |(src_port, dst_port): (u16, u16)| {
        let tuple = Tuple { src: ip(CLIENT), dst: ip(SERVER), src_port, dst_port, protocol: proto::UDP };
        lanes.forward(&tuple, 100, None)
    };
    let flows @ [old, other, new, third] = [(4000, 53), (4000, 54), (4001, 53), (4002, 53)];
    talk(&mut lab, old);
    talk(&mut lab, other);
    let owner = lab.tap(CAPTURE, to_port(53));
    assert_eq!(lab.engine.forwarder.call_from_lanes(&mut lab.engine.book, &owner, (0, 100), lab.now), None);
    assert!(!has_lane(old) && has_lane(other));
    talk(&mut lab, old);
    talk(&mut lab, new);
    assert!(!lab.take(&owner).is_lane_limit_reached);
    talk(&mut lab, third);
    assert_eq!(flows.map(has_lane), [false, true, false, true]);
    assert!(lab.take(&owner).is_lane_limit_reached);
    drop(owner);
    talk(&mut lab, old);
    assert!(has_lane(old) && lab.engine.forwarder.taps.is_none());
}

#[test]
fn what_finds_no_room_is_counted() {
    // Fails if a capture buffer grows, or if its byte budget is exceeded.
    let mut lab = EngineLab::new(POLICY, 100);
    let owner = lab.tap(TapKind::Capture { snap: 20, sessions_max: 0 }, SessionFilter::default());
    let flood = |lab: &mut EngineLab| (0..10).for_each(|_| drop(lab.pass(OUT, udp(true, 4000, 53, 100))));
    flood(&mut lab);
    let scarce = room().emptied(3 * TapTake::PACKET_COST_MIN);
    let take = lab.engine.forwarder.swap_take(&lab.engine.book, &owner, scarce).unwrap();
    assert!(take.packets().all(|(it, bytes)| (it.length, bytes.len()) == (142, 20)));
    assert_eq!((take.packets().count(), take.left_out), (16, 4));
    flood(&mut lab);
    let take = lab.take(&owner);
    assert_eq!((take.packets().count(), take.left_out), (3, 17));
}

#[test]
fn a_glance_agrees_with_the_parser_and_takes_any_bytes() {
    // Fails if `glance` reads past the end of a truncated frame.
    for frame in [udp(true, 1, 2, 0), tcp(false, 1, 2, SYN, 0, 0, 0), echo(SERVER, CLIENT, true, 7)] {
        assert_eq!(crate::packet::glance(&frame), Some(nat::left(&frame).tuple));
        for kind in [[0x08, 0x00], [0x86, 0xdd]] {
            let frame = [&frame[..12], &kind, &frame[14..]].concat();
            (0..frame.len()).for_each(|length| _ = crate::packet::glance(&frame[..length]));
        }
    }
}
