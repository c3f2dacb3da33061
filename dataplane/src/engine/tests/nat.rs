//! Tests for source NAT. Despite the zone names, the client is on the private side and the server is on the
//! public side.

use super::*;
use crate::addr::Tuple;
use crate::group::{GroupId, Holding, VirtualAddress, VirtualAddresses};
use crate::nat::ReplyIndex;
use crate::packet::{self, L4, ParseOptions};
use std::collections::BTreeSet;

pub(super) const POOL: &str = "10.2.0.100";
/// A router between the node and the server, and one between the client and the node.
const FAR_ROUTER: &str = "10.2.0.77";
const NEAR_ROUTER: &str = "10.1.0.77";

pub(super) fn nat(tables: &str) -> String {
    format!("{POLICY}\n{tables}")
}

pub(super) fn by_pool() -> String {
    nat(&format!(
        "[[nat_pool]]\nname = \"p\"\naddresses = \"{POOL}\"\n[[source_nat]]\nname = \"all\"\nfrom = \"outside\"\nto = \"inside\"\naddress = \"p\""
    ))
}

/// Parses an outgoing frame. Panics if any checksum is wrong.
pub(super) fn left(frame: &[u8]) -> packet::Packet {
    packet::parse(frame, ParseOptions::default()).unwrap()
}

pub(super) fn tuple(src: &str, src_port: u16, dst: &str, dst_port: u16, protocol: u8) -> Tuple {
    Tuple { src: ip(src), dst: ip(dst), src_port, dst_port, protocol }
}

/// Builds a TCP segment or UDP datagram for an arbitrary tuple, with 100 bytes of payload unless it is a SYN.
pub(super) fn between(t: &Tuple, flags: u8, (seq, ack): (u32, u32)) -> Vec<u8> {
    let mut p = [t.src_port.to_be_bytes(), t.dst_port.to_be_bytes()].concat();
    let csum_at = if t.protocol == proto::TCP {
        p.extend([seq.to_be_bytes(), ack.to_be_bytes()].concat());
        p.extend([0x50, flags, 0xea, 0x60, 0, 0, 0, 0]);
        16
    } else {
        p.extend([0, 108, 0, 0]);
        6
    };
    if flags & SYN == 0 {
        p.extend([0x5a; 100]);
    }
    ipv4(&t.src.to_string(), &t.dst.to_string(), 64, t.protocol, Some(csum_at), &p)
}

pub(super) fn udp_out(lab: &mut EngineLab, sport: u16) -> (Verdict, Vec<u8>) {
    lab.pass(OUT, between(&tuple(CLIENT, sport, SERVER, 53, proto::UDP), 0, (0, 0)))
}

// Fails if the server sees the client's address, a reply does not reach the client, or a checksum is wrong.
#[test]
fn a_server_sees_the_outside_address_and_the_client_the_server() {
    let mut lab = EngineLab::new(&by_pool(), 1000);
    let own = tuple(CLIENT, 5000, SERVER, 80, proto::TCP);
    let (verdict, syn) = lab.pass(OUT, between(&own, SYN, (1000, 0)));
    assert_eq!(verdict, Verdict::Transmit(IN));
    let outside = left(&syn).tuple;
    assert_eq!((outside.src, outside.dst, outside.dst_port), (ip(POOL), ip(SERVER), 80));
    assert!(outside.src_port >= 1024);
    for (port, sent, flags, numbers, arrives) in [
        (IN, outside.reversed(), SYN | ACK, (5000, 1001), own.reversed()),
        (OUT, own, ACK, (1001, 5001), outside),
        (IN, outside.reversed(), ACK, (5001, 1101), own.reversed()),
    ] {
        let (verdict, frame) = lab.pass(port, between(&sent, flags, numbers));
        assert_eq!(
            (verdict, left(&frame).tuple),
            (Verdict::Transmit(if port == IN { OUT } else { IN }), arrives)
        );
    }
    let session = lab.only();
    assert_eq!(session.state, State::Established);
    assert_eq!([session.wings[0].tuple, session.wings[1].tuple], [own, outside.reversed()]);
    assert_eq!(session.wings.map(|wing| wing.packets), [2, 2]);
}

// Fails if NAT works only for TCP. A ping uses its identifier as the port, and UDP may have no checksum.
#[test]
fn ping_and_udp_come_back_too() {
    let mut lab = EngineLab::new(&by_pool(), 1000);
    let (verdict, request) = lab.pass(OUT, echo(CLIENT, SERVER, false, 7));
    let outside = left(&request).tuple;
    assert_eq!((verdict, outside.src), (Verdict::Transmit(IN), ip(POOL)));
    assert_eq!(left(&request).l4_info, L4::IcmpQuery { reply: false });
    let (verdict, reply) = lab.pass(IN, echo(SERVER, POOL, true, outside.src_port));
    assert_eq!(
        (verdict, left(&reply).tuple.dst, left(&reply).tuple.dst_port),
        (Verdict::Transmit(OUT), ip(CLIENT), 7)
    );

    let (_, query) = udp_out(&mut lab, 4000);
    let outside = left(&query).tuple;
    let mut answer = between(&outside.reversed(), 0, (0, 0));
    answer[14 + 20 + 6..][..2].fill(0);
    let (verdict, answer) = lab.pass(IN, answer);
    assert_eq!((verdict, left(&answer).tuple.dst_port), (Verdict::Transmit(OUT), 4000));
    assert_eq!(answer[14 + 20 + 6..][..2], [0, 0]);
}

// Fails if NAT breaks path MTU discovery or traceroute, or if an ICMP error leaks a private address.
#[test]
fn errors_are_about_the_packet_that_their_receiver_sent() {
    let mut lab = EngineLab::new(&by_pool(), 1000);
    let own = tuple(CLIENT, 4000, SERVER, 53, proto::UDP);
    let (_, query) = udp_out(&mut lab, 4000);
    let outside = left(&query).tuple;
    let (verdict, error) = lab.pass(IN, icmp_error(FAR_ROUTER, POOL, 11, 0, &query));
    let (verdict, error) = (verdict, left(&error));
    assert_eq!(
        (verdict, error.tuple.src, error.tuple.dst),
        (Verdict::Transmit(OUT), ip(FAR_ROUTER), ip(CLIENT))
    );
    assert!(matches!(error.l4_info, L4::IcmpError(e) if e.embedded == own), "{:?}", error.l4_info);

    let (_, answer) = lab.pass(IN, between(&outside.reversed(), 0, (0, 0)));
    let (verdict, error) = lab.pass(OUT, icmp_error(NEAR_ROUTER, SERVER, 3, 1, &answer));
    let (verdict, error) = (verdict, left(&error));
    assert_eq!((verdict, error.tuple.src, error.tuple.dst), (Verdict::Transmit(IN), ip(POOL), ip(SERVER)));
    assert!(
        matches!(error.l4_info, L4::IcmpError(e) if e.embedded == outside.reversed()),
        "{:?}",
        error.l4_info
    );
}

// Fails if a non-first fragment keeps the client's address, or if a non-first fragment of the reply matches
// no session.
#[test]
fn all_fragments_of_a_datagram_have_the_same_ends() {
    let mut lab = EngineLab::new(&by_pool(), 1000);
    let cut = |frame: &[u8]| -> [Vec<u8>; 2] {
        let fragment = |payload: &[u8], field: u16| {
            let mut part = frame[..34].to_vec();
            part.extend(payload);
            part[16..18].copy_from_slice(&(20 + payload.len() as u16).to_be_bytes());
            part[20..22].copy_from_slice(&field.to_be_bytes());
            part[24..26].fill(0);
            let sum = fold(sum16(&part[14..34]));
            part[24..26].copy_from_slice(&sum.to_be_bytes());
            part
        };
        [fragment(&frame[34..34 + 64], 0x2000), fragment(&frame[34 + 64..], 8)]
    };
    let own = tuple(CLIENT, 4000, SERVER, 53, proto::UDP);
    let [first, later] = cut(&between(&own, 0, (0, 0))).map(|part| lab.pass(OUT, part));
    let outside = left(&first.1).tuple;
    assert_eq!((first.0, later.0), (Verdict::Transmit(IN), Verdict::Transmit(IN)));
    assert_eq!((outside.src, left(&later.1).tuple.src), (ip(POOL), ip(POOL)));
    // The checksum of the reassembled datagram must be correct.
    let whole: Vec<u8> = first.1[34..].iter().chain(&later.1[34..]).copied().collect();
    let pseudo = sum16(&first.1[26..34]) + u32::from(proto::UDP) + whole.len() as u32;
    assert_eq!(fold(pseudo + sum16(&whole)), 0);
    let back = cut(&between(&outside.reversed(), 0, (0, 0))).map(|part| lab.pass(IN, part));
    assert!(
        back.iter()
            .all(|(verdict, part)| *verdict == Verdict::Transmit(OUT) && left(part).tuple.dst == ip(CLIENT))
    );
}

// Fails if an external host can reach a client at its private address, or at a public address and port
// without a session.
#[test]
fn only_replies_pass_and_only_to_outside_ends() {
    let mut lab = EngineLab::new(&by_pool(), 1000);
    let own = tuple(CLIENT, 4000, SERVER, 53, proto::UDP);
    let (_, query) = udp_out(&mut lab, 4000);
    let outside = left(&query).tuple;
    assert_eq!(dropped(lab.verdict(IN, between(&own.reversed(), 0, (0, 0)))), DropReason::NatMismatch);
    let stray = Tuple { dst_port: outside.src_port ^ 1, ..outside.reversed() };
    assert_eq!(dropped(lab.verdict(IN, between(&stray, 0, (0, 0)))), DropReason::NatMismatch);
    lab.wait_ms(70_000);
    assert_eq!(dropped(lab.verdict(IN, between(&outside.reversed(), 0, (0, 0)))), DropReason::NatMismatch);
}

// Fails if two flows get the same public tuple, free ports are missed, or a flow is forwarded after the ports
// run out.
#[test]
fn flows_share_an_address_until_its_ports_are_used() {
    let mut lab = EngineLab::new(&by_pool(), 80_000);
    let mut seen = BTreeSet::new();
    let mut refused = 0;
    for number in 0..66_000_u32 {
        // Use the same source port for different clients, so that their allocations collide.
        let (client, port) =
            (format!("10.1.{}.{}", number / 250 % 250, 3 + number % 250), 9 + number / 62_500);
        match lab.pass(OUT, between(&tuple(&client, port as u16, SERVER, 53, proto::UDP), 0, (0, 0))) {
            (Verdict::Drop(reason), _) => {
                assert_eq!(reason, DropReason::NatPortsUsed);
                refused += 1;
            }
            (_, frame) => assert!(seen.insert(left(&frame).tuple.src_port)),
        }
    }
    assert!(seen.len() > 62_000 && seen.len() + refused == 66_000, "{} {refused}", seen.len());
    // Ports are still available for a different destination port.
    let other = tuple(CLIENT, 9, "10.2.0.2", 123, proto::UDP);
    assert_eq!(lab.verdict(OUT, between(&other, 0, (0, 0))), Verdict::Transmit(IN));
}

// Fails if the mapping depends on the destination (RFC 4787 section 4.1). That would break calls between
// clients that learn their public port from a third party.
#[test]
fn a_client_has_one_outside_port_towards_two_servers() {
    let mut lab = EngineLab::new(&by_pool(), 1000);
    let ports: BTreeSet<u16> = [53, 3478, 3479]
        .into_iter()
        .map(|port| {
            let (_, frame) =
                lab.pass(OUT, between(&tuple(CLIENT, 4000, SERVER, port, proto::UDP), 0, (0, 0)));
            left(&frame).tuple.src_port
        })
        .collect();
    assert_eq!(ports.len(), 1);
}

// Fails if the order of source NAT entries is ignored, or if an exempt flow is translated.
#[test]
fn the_first_table_that_matches_decides() {
    let keep = format!("[[source_nat]]\nname = \"branch\"\ndestination = \"{SERVER}\"\naddress = \"keep\"\n");
    let text = by_pool().replace("[[source_nat]]", &format!("{keep}[[source_nat]]"));
    let mut lab = EngineLab::new(&text, 1000);
    let (_, query) = udp_out(&mut lab, 4000);
    assert_eq!(left(&query).tuple.src, ip(CLIENT));
    assert_eq!(lab.verdict(IN, udp(false, 4000, 53, 10)), Verdict::Transmit(OUT));
}

// Fails if a session keeps a public address that the policy no longer uses. Its replies would be lost.
#[test]
fn a_session_ends_with_its_outside_address() {
    let mut lab = EngineLab::new(&by_pool(), 1000);
    udp_out(&mut lab, 4000);
    lab.policy(&by_pool());
    lab.wait_ms(2_000);
    assert_eq!(lab.sessions().len(), 1, "the address is still given out");
    lab.policy(&by_pool().replace(POOL, "10.2.0.101"));
    lab.wait_ms(2_000);
    assert_eq!(lab.sessions(), []);
    let (_, query) = udp_out(&mut lab, 4000);
    assert_eq!(left(&query).tuple.src, ip("10.2.0.101"));
}

pub(super) fn behind_a_group(lab: &mut EngineLab, port: PortId) {
    let address = VirtualAddress { group: GroupId(1), port, address: ip(POOL) };
    let all = Arc::new(VirtualAddresses { addresses: vec![address], advertised: Vec::new() });
    lab.engine.forwarder.set_virtual_addresses(&mut lab.engine.book, all);
}

// Fails if flows use a virtual address that is not on their egress interface, or survive when the address
// moves to another interface.
#[test]
fn a_groups_address_is_shared_behind_its_own_port_only() {
    let text = nat(
        "[[group]]\nid = 1\naddresses = { inside = \"10.2.0.100\" }\n[[source_nat]]\nname = \"all\"\naddress = \"group\"",
    );
    let mut lab = EngineLab::new(&text, 1000);
    lab.engine.forwarder.share_holding(Arc::<Holding>::default());
    assert_eq!(dropped(udp_out(&mut lab, 4000).0), DropReason::NatNoAddress);
    behind_a_group(&mut lab, IN);
    let (verdict, query) = udp_out(&mut lab, 4000);
    assert_eq!((verdict, left(&query).tuple.src), (Verdict::Transmit(IN), ip(POOL)));
    behind_a_group(&mut lab, OUT);
    assert_eq!(dropped(udp_out(&mut lab, 4000).0), DropReason::NatNoAddress);
    assert_eq!(lab.sessions(), []);
}

// Fails if hosts cannot share the node's interface address, or are given ports that the node's own programs
// use.
#[test]
fn hosts_share_the_address_of_the_interface() {
    let own = "10.2.0.1";
    let mut lab = EngineLab::new(&nat("[[source_nat]]\nname = \"all\"\naddress = \"interface\""), 1000);
    for sport in 4000..4100 {
        let (verdict, query) = udp_out(&mut lab, sport);
        let outside = left(&query).tuple;
        assert_eq!((verdict, outside.src), (Verdict::Transmit(IN), ip(own)));
        assert!(!(32_768..61_000).contains(&outside.src_port), "the kernel gives that out");
        let (verdict, answer) = lab.pass(IN, between(&outside.reversed(), 0, (0, 0)));
        assert_eq!((verdict, left(&answer).tuple.dst_port), (Verdict::Transmit(OUT), sport));
    }
    let (_, request) = lab.pass(OUT, echo(CLIENT, SERVER, false, 7));
    assert!(left(&request).tuple.src_port >= 0xff00);
    // A packet that matches no session is dropped.
    let stray = tuple(SERVER, 53, own, 5000, proto::UDP);
    assert_eq!(dropped(lab.verdict(IN, between(&stray, 0, (0, 0)))), DropReason::NatMismatch);
}

// Fails if a reply received by another worker is not handed to the worker with the session, or is handed over
// endlessly.
#[test]
fn replies_find_the_worker_that_has_their_session() {
    let lab = EngineLab::new(&by_pool(), 1000);
    let replies = Arc::new(ReplyIndex::new(2, 1000));
    let policy = lab.engine.book.policy().cloned().unwrap();
    let mut engines: Vec<Engine> = [0, 1]
        .into_iter()
        .map(|shard| {
            let config = EngineConfig { shard, shards: 2, ..*lab.engine.book.config() };
            let mut engine = Engine::new(config, lab.engine.book.routes.clone()).unwrap();
            engine.book.share_reply_index(replies.clone());
            engine.set_policy(policy.clone());
            engine
        })
        .collect();
    let mut pass = |shard: u16, port, frame: Vec<u8>| {
        let (mut frames, mut verdicts) = ([FrameBuffer::new(port, frame)], ArrayVec::new());
        engines[usize::from(shard)].process(&mut frames, &mut verdicts, lab.now);
        let [frame] = frames;
        (verdicts[0], frame.bytes)
    };
    let mut homes = BTreeSet::new();
    for sport in 4000..4020 {
        let query = between(&tuple(CLIENT, sport, SERVER, 53, proto::UDP), 0, (0, 0));
        let home = match pass(0, OUT, query.clone()).0 {
            Verdict::Handover(shard) => shard,
            _ => 0,
        };
        let (verdict, sent) = pass(home, OUT, query);
        assert_eq!(verdict, Verdict::Transmit(IN));
        let answer = between(&left(&sent).tuple.reversed(), 0, (0, 0));
        assert_eq!(pass(1 - home, IN, answer.clone()).0, Verdict::Handover(home));
        let (verdict, answer) = pass(home, IN, answer);
        assert_eq!((verdict, left(&answer).tuple.dst_port), (Verdict::Transmit(OUT), sport));
        homes.insert(home);
    }
    assert_eq!(homes.len(), 2);
}
