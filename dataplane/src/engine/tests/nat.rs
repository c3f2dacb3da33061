//! Tests for source NAT. Despite the zone names, the client is on the private side and the server is on the
//! public side.

use super::*;
use crate::addr::Tuple;
use crate::group::{ActiveGroups, GroupId, VirtualAddress, VirtualAddresses};
use crate::nat::index::ReplyIndex;
use crate::packet::{self, L4, ParseOptions};
use std::collections::BTreeSet;

pub(super) const POOL_ADDRESS: &str = "10.2.0.100";
/// A router between the node and the server, and one between the client and the node.
const SERVER_SIDE_ROUTER: &str = "10.2.0.77";
const CLIENT_SIDE_ROUTER: &str = "10.1.0.77";

pub(super) fn policy_with_nat(tables: &str) -> String {
    format!("{POLICY}\n{tables}")
}

pub(super) fn pool_nat_policy() -> String {
    policy_with_nat(&format!(
        "[[nat_pool]]\nname = \"p\"\naddresses = \"{POOL_ADDRESS}\"\n[[source_nat]]\nname = \"all\"\nfrom = \"outside\"\nto = \"inside\"\naddress = \"p\""
    ))
}

/// Parses an outgoing frame. Panics if any checksum is wrong.
pub(super) fn parse_output(frame: &[u8]) -> packet::Packet {
    packet::parse(frame, ParseOptions::default()).unwrap()
}

pub(super) fn tuple(src: &str, src_port: u16, dst: &str, dst_port: u16, protocol: u8) -> Tuple {
    Tuple { src: ip(src), dst: ip(dst), src_port, dst_port, protocol }
}

/// Builds a TCP segment or UDP datagram for an arbitrary tuple, with 100 bytes of payload unless it is a SYN.
pub(super) fn packet_for_tuple(tuple: &Tuple, flags: u8, (seq, ack): (u32, u32)) -> Vec<u8> {
    let mut l4 = [tuple.src_port.to_be_bytes(), tuple.dst_port.to_be_bytes()].concat();
    let checksum_offset = if tuple.protocol == proto::TCP {
        l4.extend([seq.to_be_bytes(), ack.to_be_bytes()].concat());
        l4.extend([0x50, flags, 0xea, 0x60, 0, 0, 0, 0]);
        16
    } else {
        l4.extend([0, 108, 0, 0]);
        6
    };
    if flags & SYN == 0 {
        l4.extend([0x5a; 100]);
    }
    ipv4(&tuple.src.to_string(), &tuple.dst.to_string(), 64, tuple.protocol, Some(checksum_offset), &l4)
}

pub(super) fn send_udp_query(lab: &mut EngineLab, sport: u16) -> (Verdict, Vec<u8>) {
    lab.process(OUT, packet_for_tuple(&tuple(CLIENT, sport, SERVER, 53, proto::UDP), 0, (0, 0)))
}

// Fails if the server sees the client's address, a reply does not reach the client, or a checksum is wrong.
#[test]
fn source_nat_translates_tcp_both_ways() {
    let mut lab = EngineLab::new(&pool_nat_policy(), 1000);
    let private = tuple(CLIENT, 5000, SERVER, 80, proto::TCP);
    let (verdict, syn) = lab.process(OUT, packet_for_tuple(&private, SYN, (1000, 0)));
    assert_eq!(verdict, Verdict::Transmit(IN));
    let public = parse_output(&syn).tuple;
    assert_eq!((public.src, public.dst, public.dst_port), (ip(POOL_ADDRESS), ip(SERVER), 80));
    assert!(public.src_port >= 1024);
    for (port, sent, flags, seq_ack, expected) in [
        (IN, public.reversed(), SYN | ACK, (5000, 1001), private.reversed()),
        (OUT, private, ACK, (1001, 5001), public),
        (IN, public.reversed(), ACK, (5001, 1101), private.reversed()),
    ] {
        let (verdict, frame) = lab.process(port, packet_for_tuple(&sent, flags, seq_ack));
        assert_eq!(
            (verdict, parse_output(&frame).tuple),
            (Verdict::Transmit(if port == IN { OUT } else { IN }), expected)
        );
    }
    let session = lab.only_session();
    assert_eq!(session.state, State::Established);
    assert_eq!([session.directions[0].tuple, session.directions[1].tuple], [private, public.reversed()]);
    assert_eq!(session.directions.map(|direction| direction.packets), [2, 2]);
}

// Fails if NAT works only for TCP. A ping uses its identifier as the port, and UDP may have no checksum.
#[test]
fn ping_and_udp_replies_are_translated() {
    let mut lab = EngineLab::new(&pool_nat_policy(), 1000);
    let (verdict, request) = lab.process(OUT, echo(CLIENT, SERVER, false, 7));
    let public = parse_output(&request).tuple;
    assert_eq!((verdict, public.src), (Verdict::Transmit(IN), ip(POOL_ADDRESS)));
    assert_eq!(parse_output(&request).l4_info, L4::IcmpQuery { is_reply: false });
    let (verdict, reply) = lab.process(IN, echo(SERVER, POOL_ADDRESS, true, public.src_port));
    assert_eq!(
        (verdict, parse_output(&reply).tuple.dst, parse_output(&reply).tuple.dst_port),
        (Verdict::Transmit(OUT), ip(CLIENT), 7)
    );

    let (_, query) = send_udp_query(&mut lab, 4000);
    let public = parse_output(&query).tuple;
    let mut reply = packet_for_tuple(&public.reversed(), 0, (0, 0));
    reply[14 + 20 + 6..][..2].fill(0);
    let (verdict, reply) = lab.process(IN, reply);
    assert_eq!((verdict, parse_output(&reply).tuple.dst_port), (Verdict::Transmit(OUT), 4000));
    assert_eq!(reply[14 + 20 + 6..][..2], [0, 0]);
}

// Fails if NAT breaks path MTU discovery or traceroute, or if an ICMP error leaks a private address.
#[test]
fn icmp_errors_are_translated_for_receiver() {
    let mut lab = EngineLab::new(&pool_nat_policy(), 1000);
    let private = tuple(CLIENT, 4000, SERVER, 53, proto::UDP);
    let (_, query) = send_udp_query(&mut lab, 4000);
    let public = parse_output(&query).tuple;
    let (verdict, error) = lab.process(IN, icmp_error(SERVER_SIDE_ROUTER, POOL_ADDRESS, 11, 0, &query));
    let (verdict, error) = (verdict, parse_output(&error));
    assert_eq!(
        (verdict, error.tuple.src, error.tuple.dst),
        (Verdict::Transmit(OUT), ip(SERVER_SIDE_ROUTER), ip(CLIENT))
    );
    assert!(matches!(error.l4_info, L4::IcmpError(e) if e.quoted_tuple == private), "{:?}", error.l4_info);

    let (_, reply) = lab.process(IN, packet_for_tuple(&public.reversed(), 0, (0, 0)));
    let (verdict, error) = lab.process(OUT, icmp_error(CLIENT_SIDE_ROUTER, SERVER, 3, 1, &reply));
    let (verdict, error) = (verdict, parse_output(&error));
    assert_eq!(
        (verdict, error.tuple.src, error.tuple.dst),
        (Verdict::Transmit(IN), ip(POOL_ADDRESS), ip(SERVER))
    );
    assert!(
        matches!(error.l4_info, L4::IcmpError(e) if e.quoted_tuple == public.reversed()),
        "{:?}",
        error.l4_info
    );
}

// Fails if a non-first fragment keeps the client's address, or if a non-first fragment of the reply matches
// no session.
#[test]
fn all_fragments_get_same_translation() {
    let mut lab = EngineLab::new(&pool_nat_policy(), 1000);
    let split_in_two = |frame: &[u8]| -> [Vec<u8>; 2] {
        let fragment = |payload: &[u8], offset_and_flags: u16| {
            let mut part = frame[..34].to_vec();
            part.extend(payload);
            part[16..18].copy_from_slice(&(20 + payload.len() as u16).to_be_bytes());
            part[20..22].copy_from_slice(&offset_and_flags.to_be_bytes());
            part[24..26].fill(0);
            let sum = fold_checksum(sum_words(&part[14..34]));
            part[24..26].copy_from_slice(&sum.to_be_bytes());
            part
        };
        [fragment(&frame[34..34 + 64], 0x2000), fragment(&frame[34 + 64..], 8)]
    };
    let private = tuple(CLIENT, 4000, SERVER, 53, proto::UDP);
    let [first, later] =
        split_in_two(&packet_for_tuple(&private, 0, (0, 0))).map(|part| lab.process(OUT, part));
    let public = parse_output(&first.1).tuple;
    assert_eq!((first.0, later.0), (Verdict::Transmit(IN), Verdict::Transmit(IN)));
    assert_eq!((public.src, parse_output(&later.1).tuple.src), (ip(POOL_ADDRESS), ip(POOL_ADDRESS)));
    // The checksum of the reassembled datagram must be correct.
    let reassembled: Vec<u8> = first.1[34..].iter().chain(&later.1[34..]).copied().collect();
    let pseudo = sum_words(&first.1[26..34]) + u32::from(proto::UDP) + reassembled.len() as u32;
    assert_eq!(fold_checksum(pseudo + sum_words(&reassembled)), 0);
    let replies =
        split_in_two(&packet_for_tuple(&public.reversed(), 0, (0, 0))).map(|part| lab.process(IN, part));
    assert!(
        replies.iter().all(|(verdict, part)| *verdict == Verdict::Transmit(OUT)
            && parse_output(part).tuple.dst == ip(CLIENT))
    );
}

// Fails if an external host can reach a client at its private address, or at a public address and port
// without a session.
#[test]
fn only_replies_to_public_tuple_pass() {
    let mut lab = EngineLab::new(&pool_nat_policy(), 1000);
    let private = tuple(CLIENT, 4000, SERVER, 53, proto::UDP);
    let (_, query) = send_udp_query(&mut lab, 4000);
    let public = parse_output(&query).tuple;
    assert_eq!(
        drop_reason(lab.verdict(IN, packet_for_tuple(&private.reversed(), 0, (0, 0)))),
        DropReason::NatMismatch
    );
    let stray = Tuple { dst_port: public.src_port ^ 1, ..public.reversed() };
    assert_eq!(drop_reason(lab.verdict(IN, packet_for_tuple(&stray, 0, (0, 0)))), DropReason::NatMismatch);
    lab.wait_ms(70_000);
    assert_eq!(
        drop_reason(lab.verdict(IN, packet_for_tuple(&public.reversed(), 0, (0, 0)))),
        DropReason::NatMismatch
    );
}

// Fails if two flows get the same public tuple, free ports are missed, or a flow is forwarded after the ports
// run out.
#[test]
fn flows_share_address_until_ports_run_out() {
    let mut lab = EngineLab::new(&pool_nat_policy(), 80_000);
    let mut public_ports = BTreeSet::new();
    let mut refused = 0;
    for number in 0..66_000_u32 {
        // Use the same source port for different clients, so that their allocations collide.
        let (client, port) =
            (format!("10.1.{}.{}", number / 250 % 250, 3 + number % 250), 9 + number / 62_500);
        match lab
            .process(OUT, packet_for_tuple(&tuple(&client, port as u16, SERVER, 53, proto::UDP), 0, (0, 0)))
        {
            (Verdict::Drop(reason), _) => {
                assert_eq!(reason, DropReason::NatPortsExhausted);
                refused += 1;
            }
            (_, frame) => assert!(public_ports.insert(parse_output(&frame).tuple.src_port)),
        }
    }
    assert!(
        public_ports.len() > 62_000 && public_ports.len() + refused == 66_000,
        "{} {refused}",
        public_ports.len()
    );
    // Ports are still available for a different destination port.
    let other = tuple(CLIENT, 9, "10.2.0.2", 123, proto::UDP);
    assert_eq!(lab.verdict(OUT, packet_for_tuple(&other, 0, (0, 0))), Verdict::Transmit(IN));
}

// Fails if the mapping depends on the destination (RFC 4787 section 4.1). That would break calls between
// clients that learn their public port from a third party.
#[test]
fn mapping_is_endpoint_independent() {
    let mut lab = EngineLab::new(&pool_nat_policy(), 1000);
    let ports: BTreeSet<u16> = [53, 3478, 3479]
        .into_iter()
        .map(|port| {
            let (_, frame) =
                lab.process(OUT, packet_for_tuple(&tuple(CLIENT, 4000, SERVER, port, proto::UDP), 0, (0, 0)));
            parse_output(&frame).tuple.src_port
        })
        .collect();
    assert_eq!(ports.len(), 1);
}

// Fails if the order of source NAT entries is ignored, or if an exempt flow is translated.
#[test]
fn first_matching_source_nat_entry_wins() {
    let exemption =
        format!("[[source_nat]]\nname = \"branch\"\ndestination = \"{SERVER}\"\naddress = \"keep\"\n");
    let policy = pool_nat_policy().replace("[[source_nat]]", &format!("{exemption}[[source_nat]]"));
    let mut lab = EngineLab::new(&policy, 1000);
    let (_, query) = send_udp_query(&mut lab, 4000);
    assert_eq!(parse_output(&query).tuple.src, ip(CLIENT));
    assert_eq!(lab.verdict(IN, udp(false, 4000, 53, 10)), Verdict::Transmit(OUT));
}

// Fails if a session keeps a public address that the policy no longer uses. Its replies would be lost.
#[test]
fn session_ends_when_public_address_is_removed() {
    let mut lab = EngineLab::new(&pool_nat_policy(), 1000);
    send_udp_query(&mut lab, 4000);
    lab.set_policy(&pool_nat_policy());
    lab.wait_ms(2_000);
    assert_eq!(lab.sessions().len(), 1, "the address is still given out");
    lab.set_policy(&pool_nat_policy().replace(POOL_ADDRESS, "10.2.0.101"));
    lab.wait_ms(2_000);
    assert_eq!(lab.sessions(), []);
    let (_, query) = send_udp_query(&mut lab, 4000);
    assert_eq!(parse_output(&query).tuple.src, ip("10.2.0.101"));
}

pub(super) fn add_virtual_pool_address(lab: &mut EngineLab, port: PortId) {
    let address = VirtualAddress { group: GroupId(1), port, address: ip(POOL_ADDRESS) };
    let virtual_addresses =
        Arc::new(VirtualAddresses { addresses: vec![address], ..VirtualAddresses::default() });
    lab.engine.forwarder.set_virtual_addresses(&mut lab.engine.shard_state, virtual_addresses);
}

// Fails if flows use a virtual address that is not on their egress interface, or survive when the address
// moves to another interface.
#[test]
fn virtual_address_requires_matching_egress_interface() {
    let policy = policy_with_nat(
        "[[group]]\nid = 1\naddresses = { inside = \"10.2.0.100\" }\n[[source_nat]]\nname = \"all\"\naddress = \"group\"",
    );
    let mut lab = EngineLab::new(&policy, 1000);
    lab.engine.forwarder.set_shared_active_groups(Arc::<ActiveGroups>::default());
    assert_eq!(drop_reason(send_udp_query(&mut lab, 4000).0), DropReason::NatNoAddress);
    add_virtual_pool_address(&mut lab, IN);
    let (verdict, query) = send_udp_query(&mut lab, 4000);
    assert_eq!((verdict, parse_output(&query).tuple.src), (Verdict::Transmit(IN), ip(POOL_ADDRESS)));
    add_virtual_pool_address(&mut lab, OUT);
    assert_eq!(drop_reason(send_udp_query(&mut lab, 4000).0), DropReason::NatNoAddress);
    assert_eq!(lab.sessions(), []);
}

// Fails if hosts cannot share the node's interface address, or are given ports that the node's own programs
// use.
#[test]
fn hosts_share_interface_address() {
    let interface_address = "10.2.0.1";
    let mut lab =
        EngineLab::new(&policy_with_nat("[[source_nat]]\nname = \"all\"\naddress = \"interface\""), 1000);
    for sport in 4000..4100 {
        let (verdict, query) = send_udp_query(&mut lab, sport);
        let public = parse_output(&query).tuple;
        assert_eq!((verdict, public.src), (Verdict::Transmit(IN), ip(interface_address)));
        assert!(!(32_768..61_000).contains(&public.src_port), "the kernel gives that out");
        let (verdict, reply) = lab.process(IN, packet_for_tuple(&public.reversed(), 0, (0, 0)));
        assert_eq!((verdict, parse_output(&reply).tuple.dst_port), (Verdict::Transmit(OUT), sport));
    }
    let (_, request) = lab.process(OUT, echo(CLIENT, SERVER, false, 7));
    assert!(parse_output(&request).tuple.src_port >= crate::nat::pings::FIRST_NAT_ICMP_ID);
    // A packet that matches no session is dropped.
    let stray = tuple(SERVER, 53, interface_address, 5000, proto::UDP);
    assert_eq!(drop_reason(lab.verdict(IN, packet_for_tuple(&stray, 0, (0, 0)))), DropReason::NatMismatch);
}

// Fails if a reply received by another worker is not handed to the worker with the session, or is handed over
// endlessly.
#[test]
fn replies_are_handed_to_session_worker() {
    let lab = EngineLab::new(&pool_nat_policy(), 1000);
    let reply_index = Arc::new(ReplyIndex::new(2, 1000));
    let policy = lab.engine.shard_state.policy().cloned().unwrap();
    let mut engines: Vec<Engine> = [0, 1]
        .into_iter()
        .map(|shard_index| {
            let config = EngineConfig { shard_index, shard_count: 2, ..*lab.engine.shard_state.config() };
            let mut engine = Engine::new(config, lab.engine.shard_state.routes.clone()).unwrap();
            engine.shard_state.set_shared_reply_index(reply_index.clone());
            engine.set_policy(policy.clone());
            engine
        })
        .collect();
    let mut process_on_shard = |shard: u16, port, frame: Vec<u8>| {
        let (mut frames, mut verdicts) = ([FrameBuffer::new(port, frame)], ArrayVec::new());
        engines[usize::from(shard)].process_batch(&mut frames, &mut verdicts, lab.now);
        let [frame] = frames;
        (verdicts[0], frame.bytes)
    };
    let mut session_shards = BTreeSet::new();
    for sport in 4000..4020 {
        let query = packet_for_tuple(&tuple(CLIENT, sport, SERVER, 53, proto::UDP), 0, (0, 0));
        let session_shard = match process_on_shard(0, OUT, query.clone()).0 {
            Verdict::Handover(shard) => shard,
            _ => 0,
        };
        let (verdict, sent) = process_on_shard(session_shard, OUT, query);
        assert_eq!(verdict, Verdict::Transmit(IN));
        let reply = packet_for_tuple(&parse_output(&sent).tuple.reversed(), 0, (0, 0));
        assert_eq!(
            process_on_shard(1 - session_shard, IN, reply.clone()).0,
            Verdict::Handover(session_shard)
        );
        let (verdict, reply) = process_on_shard(session_shard, IN, reply);
        assert_eq!((verdict, parse_output(&reply).tuple.dst_port), (Verdict::Transmit(OUT), sport));
        session_shards.insert(session_shard);
    }
    assert_eq!(session_shards.len(), 2);
}
