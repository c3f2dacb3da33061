//! Tests for the Linux NAT behaviour that phones, games, file servers and VPNs rely on. Despite the zone
//! names, the client is on the private side and the server is on the public side.

use super::nat::{
    POOL_ADDRESS, add_virtual_pool_address, packet_for_tuple, parse_output, policy_with_nat, pool_nat_policy,
    send_udp_query, tuple,
};
use super::resets::segment;
use super::*;
use crate::addr::Tuple;
use crate::packet::L4;
use crate::packet::build::{self, IcmpErrorKind};

const OTHER_CLIENT: &str = "10.1.0.9";

/// Sends a datagram from `host` and returns its translated tuple.
fn translated_tuple(lab: &mut EngineLab, host: &str, sport: u16, dport: u16) -> Tuple {
    let (verdict, frame) =
        lab.process(OUT, packet_for_tuple(&tuple(host, sport, SERVER, dport, proto::UDP), 0, (0, 0)));
    assert_eq!(verdict, Verdict::Transmit(IN));
    parse_output(&frame).tuple
}

// Fails if a free source port is not preserved, which breaks calls and NFS mounts, or if a second host gets
// the same port.
#[test]
fn free_source_port_is_preserved() {
    let mut lab = EngineLab::new(&pool_nat_policy(), 1000);
    for port in [790, 4000, 45_000] {
        assert_eq!(translated_tuple(&mut lab, CLIENT, port, 2049).src_port, port);
        assert_eq!(
            translated_tuple(&mut lab, OTHER_CLIENT, port, 111).src_port,
            port,
            "towards another server"
        );
        let other = translated_tuple(&mut lab, OTHER_CLIENT, port, 2049).src_port;
        assert!(other != port && (other < 1024) == (port < 1024), "{port} becomes {other}");
    }
    let (_, ping) = lab.process(OUT, echo(CLIENT, SERVER, false, 7));
    assert_eq!(parse_output(&ping).tuple.src_port, 7);
}

const GAME_PORT_FORWARD: &str = "\n[[destination_nat]]\nname = \"game\"\ndestination = \"10.2.0.100\"\nprotocol = [\"udp\", \"tcp\"]\n\
                    destination_port = [27015, 27020]\naddress = \"10.1.0.2\"\n";

// Fails if a forwarded server's outgoing traffic does not use its public port, or if another host takes that
// port.
#[test]
fn forwarded_server_sends_from_its_public_port() {
    let mut lab = EngineLab::new(&(pool_nat_policy() + GAME_PORT_FORWARD), 1000);
    assert_eq!(translated_tuple(&mut lab, CLIENT, 27_020, 27_010).src_port, 27_020);
    assert_ne!(translated_tuple(&mut lab, OTHER_CLIENT, 27_020, 27_011).src_port, 27_020);
    let remapped =
        GAME_PORT_FORWARD.replace("[27015, 27020]", "27100").replace("address =", "port = 27015\naddress =");
    lab.set_policy(&(pool_nat_policy() + &remapped));
    assert_eq!(translated_tuple(&mut lab, CLIENT, 27_015, 27_012).src_port, 27_100);
}

// Fails if a port unreachable error releases the mapping. That would break hole punching when the peer is not
// listening yet.
#[test]
fn mapping_survives_port_unreachable() {
    let mut lab = EngineLab::new(&pool_nat_policy(), 1000);
    let (_, query) = send_udp_query(&mut lab, 4000);
    let public = parse_output(&query).tuple;
    assert_eq!(lab.verdict(IN, icmp_error(SERVER, POOL_ADDRESS, 3, 3, &query)), Verdict::Transmit(OUT));
    lab.wait_ms(5_000);
    let (verdict, inbound) = lab.process(IN, packet_for_tuple(&public.reversed(), 0, (0, 0)));
    assert_eq!((verdict, parse_output(&inbound).tuple.dst), (Verdict::Transmit(OUT), ip(CLIENT)));
}

// Fails if a reset connection keeps its port for 30 minutes (J5), or resumes with a public tuple that another
// session now has.
#[test]
fn port_is_released_soon_after_reset() {
    let mut lab = EngineLab::new(&pool_nat_policy(), 1000);
    let private = tuple(CLIENT, 5000, SERVER, 80, proto::TCP);
    let other = Tuple { src: ip(OTHER_CLIENT), ..private };
    let public = Tuple { src: ip(POOL_ADDRESS), ..private };
    let connect = |lab: &mut EngineLab, from: &Tuple| {
        let (_, syn) = lab.process(OUT, packet_for_tuple(from, SYN, (1000, 0)));
        parse_output(&syn).tuple
    };
    assert_eq!(connect(&mut lab, &private), public);
    lab.process(IN, packet_for_tuple(&public.reversed(), SYN | ACK, (5000, 1001)));
    lab.process(OUT, packet_for_tuple(&private, ACK, (1001, 5001)));
    lab.process(OUT, packet_for_tuple(&private, RST, (1101, 0)));
    assert_eq!(lab.only_session().state, State::Reset);
    assert_ne!(connect(&mut lab, &other), public, "the reset may be lost");
    lab.wait_ms(5_000);
    // The connection survives a forged RST.
    assert_eq!(lab.process(OUT, packet_for_tuple(&private, ACK, (1101, 5001))).0, Verdict::Transmit(IN));
    lab.wait_ms(12_000);
    assert_eq!(lab.process(OUT, packet_for_tuple(&private, ACK, (1201, 5001))).0, Verdict::Transmit(IN));
    assert_eq!(
        lab.verdict(IN, packet_for_tuple(&public.reversed(), ACK, (5001, 1301))),
        Verdict::Transmit(OUT)
    );
    lab.wait_ms(22_000);
    assert_eq!(lab.only_session().state, State::Reset);
    assert_eq!(connect(&mut lab, &other), public);
    assert_eq!(
        drop_reason(lab.verdict(OUT, packet_for_tuple(&private, ACK, (1301, 5001)))),
        DropReason::TcpNoSession
    );
}

// Fails if a UDP flow keeps its old translation, or stays untranslated, after the NAT rules change. A TCP
// connection ends only if its public address is removed.
#[test]
fn nat_change_ends_udp_and_invalid_tcp_sessions() {
    let catch_all = "[[source_nat]]\nname = \"all\"";
    let other = "[[nat_pool]]\nname = \"q\"\naddresses = \"10.2.0.101\"\n[[source_nat]]\nname = \"first\"\n\
                 source = \"10.1.0.2\"\naddress = \"q\"\n";
    let (with_nat, without_nat) = (pool_nat_policy(), POLICY.to_owned());
    for (before, after, expected_sessions) in [
        (&with_nat, &with_nat.replace(POOL_ADDRESS, "10.2.0.100/31"), 2),
        (&without_nat, &with_nat, 1),
        (&with_nat, &with_nat.replace(catch_all, &format!("{other}{catch_all}")), 1),
        (&with_nat, &without_nat, 0),
    ] {
        let mut lab = EngineLab::new(before, 1000);
        send_udp_query(&mut lab, 4000);
        let syn = packet_for_tuple(&tuple(CLIENT, 5000, SERVER, 80, proto::TCP), SYN, (1000, 0));
        let connection = parse_output(&lab.process(OUT, syn).1).tuple;
        lab.process(IN, packet_for_tuple(&connection.reversed(), SYN | ACK, (5000, 1001)));
        lab.set_policy(after);
        lab.engine.forwarder.outbox().clear();
        lab.wait_ms(2_000);
        assert_eq!(lab.sessions().len(), expected_sessions, "{after}");
        let resets: Vec<_> = lab
            .engine
            .forwarder
            .outbox()
            .packets_to_transmit()
            .map(|(port, frame)| (port, parse_output(frame).tuple))
            .collect();
        let both_resets = [
            (OUT, tuple(SERVER, 80, CLIENT, 5000, proto::TCP)),
            (IN, tuple(POOL_ADDRESS, 5000, SERVER, 80, proto::TCP)),
        ];
        assert_eq!(resets, if expected_sessions == 0 { &both_resets[..] } else { &[] });
    }
}

// Fails if either endpoint gets no RST for a dead connection, or gets it from an address that it does not
// know.
#[test]
fn dead_connection_resets_use_translated_tuples() {
    let text = pool_nat_policy().replacen("name = \"out\"", "name = \"out\"\ntcp_rst = true", 1);
    let mut lab = EngineLab::new(&text, 1000);
    let outbox_tuples = |lab: &mut EngineLab| -> Vec<_> {
        lab.engine
            .forwarder
            .outbox()
            .packets_to_transmit()
            .map(|(port, frame)| (port, parse_output(frame).tuple))
            .collect()
    };
    let private = tuple(CLIENT, 5000, SERVER, 80, proto::TCP);
    let public = Tuple { src: ip(POOL_ADDRESS), ..private };
    assert_eq!(
        drop_reason(lab.verdict(OUT, packet_for_tuple(&private, ACK, (1001, 5001)))),
        DropReason::TcpNoSession
    );
    assert_eq!(outbox_tuples(&mut lab), [(OUT, private.reversed()), (IN, public)]);
    assert_eq!(
        drop_reason(lab.verdict(IN, packet_for_tuple(&public.reversed(), ACK, (5001, 1001)))),
        DropReason::NatMismatch
    );
    assert_eq!(outbox_tuples(&mut lab), [(IN, public)]);
    // A port scan gets no response.
    lab.verdict(IN, packet_for_tuple(&public.reversed(), SYN, (1, 0)));
    assert_eq!(outbox_tuples(&mut lab), []);
}

// Fails if a single host cannot use ESP through NAT, or if two hosts get each other's packets.
#[test]
fn portless_protocol_serves_one_host() {
    let mut lab = EngineLab::new(&pool_nat_policy(), 1000);
    let packet = |from: &str, to: &str| ipv4(from, to, 64, proto::ESP, None, &[0, 0, 0x12, 0x34, 0, 0, 0, 1]);
    let (verdict, sent) = lab.process(OUT, packet(CLIENT, SERVER));
    assert_eq!((verdict, parse_output(&sent).tuple.src), (Verdict::Transmit(IN), ip(POOL_ADDRESS)));
    let (verdict, reply) = lab.process(IN, packet(SERVER, POOL_ADDRESS));
    assert_eq!((verdict, parse_output(&reply).tuple.dst), (Verdict::Transmit(OUT), ip(CLIENT)));
    assert_eq!(drop_reason(lab.verdict(OUT, packet(OTHER_CLIENT, SERVER))), DropReason::NatNoPorts);
}

// Fails if a host gets no ICMP error when all ports are in use (RFC 5508, REQ-8).
#[test]
fn port_exhaustion_sends_icmp_error() {
    let mut lab = EngineLab::new(&(pool_nat_policy() + FAIR_SHARE_OFF), 80_000);
    lab.engine.shard_state.set_snat_port_blocks([5].into_iter().collect());
    let first_dropped_port = (1..).find(|sport| send_udp_query(&mut lab, *sport).0 != Verdict::Transmit(IN));
    assert!(first_dropped_port.is_some_and(|sport| sport > 200));
    let errors: Vec<_> = lab
        .engine
        .forwarder
        .outbox()
        .packets_to_transmit()
        .map(|(port, frame)| (port, parse_output(frame).l4_info))
        .collect();
    assert!(
        matches!(errors[..], [(OUT, L4::IcmpError(e))] if (e.icmp_type, e.code) == (3, 13)),
        "{errors:?}"
    );
}

// Fails if a host on the outside segment can reach a published server at its real address.
#[test]
fn rule_can_require_translated_flow() {
    let web = "\n[[destination_nat]]\nname = \"web\"\ndestination = \"192.0.2.1\"\naddress = \"10.2.0.2\"\n";
    let mut lab = EngineLab::new(
        &(POLICY.replacen("name = \"out\"", "name = \"out\"\ntranslated = true", 1) + web),
        1000,
    );
    let syn = |to| packet_for_tuple(&tuple(CLIENT, 5000, to, 443, proto::TCP), SYN, (1000, 0));
    assert_eq!(drop_reason(lab.verdict(OUT, syn(SERVER))), DropReason::PolicyDefault);
    assert_eq!(lab.verdict(OUT, syn("192.0.2.1")), Verdict::Transmit(IN));
    // Re-evaluation under a new revision also treats the session as translated.
    let text = lab.engine.shard_state.policy().unwrap().source_text().to_string();
    lab.set_policy(&text);
    lab.wait_ms(2_000);
    assert_eq!(lab.sessions().len(), 1);
}

// Fails if the resolver's own queries are redirected to itself, or if a port forward ignores its `source`.
#[test]
fn port_forward_matches_on_source() {
    let dns = "\n[[destination_nat]]\nname = \"itself\"\nsource = \"10.1.0.9\"\ndestination = \"any\"\nprotocol = \"udp\"\n\
               destination_port = 53\naddress = \"keep\"\n[[destination_nat]]\nname = \"dns\"\ndestination = \"any\"\n\
               protocol = \"udp\"\ndestination_port = 53\naddress = \"10.2.0.2\"\n";
    let mut lab = EngineLab::new(&format!("{POLICY}{dns}"), 1000);
    for (host, server) in [(CLIENT, SERVER), (OTHER_CLIENT, "10.2.0.53")] {
        let query = packet_for_tuple(&tuple(host, 4000, "10.2.0.53", 53, proto::UDP), 0, (0, 0));
        let (verdict, sent) = lab.process(OUT, query);
        let destination =
            if verdict == Verdict::Transmit(IN) { parse_output(&sent).tuple.dst } else { ip("10.2.0.53") };
        assert_eq!(destination, ip(server), "{host}: {verdict:?}");
    }
}

// Fails if players cannot reach each other at the public ports that they learned from a third party (RFC
// 4787, REQ-8 and REQ-9).
#[test]
fn full_cone_accepts_any_remote_host() {
    let rule = "\n[[rule]]\nname = \"calls\"\nfrom = \"any\"\nto = \"outside\"\nsource = \"any\"\ndestination = \"any\"\n\
                application = \"any\"\naction = \"permit\"\ntranslated = true\n";
    let plain = pool_nat_policy() + rule;
    let cone = plain.replace("name = \"p\"", "name = \"p\"\nfull_cone = true");
    for (text, is_full_cone) in [(&plain, false), (&cone, true)] {
        let mut lab = EngineLab::new(text, 1000);
        let [one, other] = [(CLIENT, 6001), (OTHER_CLIENT, 6001)]
            .map(|(host, port)| translated_tuple(&mut lab, host, port, 3478));
        assert_ne!(one.src_port, other.src_port);
        let third_party = tuple("10.2.0.9", 7000, POOL_ADDRESS, one.src_port, proto::UDP);
        let (verdict, inbound) = lab.process(IN, packet_for_tuple(&third_party, 0, (0, 0)));
        if !is_full_cone {
            assert_eq!(drop_reason(verdict), DropReason::NatMismatch);
            continue;
        }
        assert_eq!((verdict, parse_output(&inbound).tuple.dst), (Verdict::Transmit(OUT), ip(CLIENT)));
        // No other host may use the port, regardless of the destination.
        assert_ne!(translated_tuple(&mut lab, "10.1.0.3", 6001, 9).src_port, 6001);
        // With hairpinning, internal hosts see each other's public address and port.
        let hairpin =
            Tuple { src: ip(CLIENT), src_port: 6001, dst: ip(POOL_ADDRESS), dst_port: other.src_port, ..one };
        let (verdict, inbound) = lab.process(OUT, packet_for_tuple(&hairpin, 0, (0, 0)));
        let expected = Tuple { src: ip(POOL_ADDRESS), dst: ip(OTHER_CLIENT), dst_port: 6001, ..one };
        if verdict == Verdict::Transmit(OUT) {
            assert_eq!(parse_output(&inbound).tuple, expected);
        } else {
            // The neighbour's MAC address must be resolved first.
            assert!(matches!(verdict, Verdict::AwaitNeighbour { port: OUT, .. }), "{verdict:?}");
        }
        lab.set_policy(text);
        lab.wait_ms(2_000);
        assert!(lab.sessions().len() >= 4, "a policy that says the same ends nothing");
        lab.wait_ms(70_000);
        assert_eq!(
            drop_reason(lab.verdict(IN, packet_for_tuple(&third_party, 0, (0, 0)))),
            DropReason::NatMismatch
        );
    }
}

// Fails if a host is given a port that a program on the node uses. The program would get the host's replies.
#[test]
fn local_program_ports_are_not_allocated() {
    let mut lab =
        EngineLab::new(&policy_with_nat("[[source_nat]]\nname = \"all\"\naddress = \"interface\""), 1000);
    let reply_index = Arc::new(crate::nat::index::ReplyIndex::new(1, 1000));
    reply_index.allocate_memory();
    lab.engine.shard_state.set_shared_reply_index(reply_index.clone());
    reply_index.set_local_udp_ports([4500]);
    assert_eq!(translated_tuple(&mut lab, CLIENT, 500, 500).src_port, 500);
    assert_ne!(translated_tuple(&mut lab, CLIENT, 4500, 4500).src_port, 4500);
    // The same applies to a host to which all other traffic is forwarded.
    let forward_all =
        format!("[[destination_nat]]\nname = \"rest\"\ndestination = \"interface\"\naddress = \"{CLIENT}\"");
    lab.set_policy(&policy_with_nat(&format!(
        "[[source_nat]]\nname = \"all\"\naddress = \"interface\"\n{forward_all}"
    )));
    assert_ne!(translated_tuple(&mut lab, CLIENT, 4500, 4501).src_port, 4500);
}

// Fails if late replies are counted as ordinary traffic to a virtual address.
#[test]
fn late_reply_is_counted_as_nat_mismatch() {
    let text = policy_with_nat(
        "[[group]]\nid = 1\naddresses = { inside = \"10.2.0.100\" }\n[[source_nat]]\nname = \"all\"\naddress = \"group\"",
    );
    let mut lab = EngineLab::new(&text, 1000);
    add_virtual_pool_address(&mut lab, IN);
    let late = packet_for_tuple(&tuple(SERVER, 53, POOL_ADDRESS, 20_000, proto::UDP), 0, (0, 0));
    assert_eq!(drop_reason(lab.verdict(IN, late)), DropReason::NatMismatch);
}

// Fails if hosts are unreachable at their public IPv6 prefix, or if prefix translation breaks a checksum.
#[test]
fn ipv6_prefix_is_translated_both_ways() {
    let table = "\n[[static_nat]]\nname = \"office\"\nzone = \"inside\"\noutside = \"2001:db8::/64\"\ninside = \"fd01::/64\"\n";
    let mut lab = super::resets::dual_stack_lab(
        &(POLICY.replacen("name = \"out\"", "name = \"out\"\ntcp_rst = true", 1) + table),
    );
    let tuple_of = |frame: &[u8]| parse_output(frame).tuple;
    let (verdict, syn) = lab.process(OUT, segment(1, true, SYN, 1000, 0, 0));
    let translated = tuple_of(&syn);
    assert_eq!((verdict, translated.dst), (Verdict::Transmit(IN), ip("fd02::2")));
    assert!(translated.src.to_string().starts_with("2001:db8::"), "{translated:?}");
    let reply_segment = |flags, seq_ack: (u32, u32), len| {
        let mut frame = segment(1, false, flags, seq_ack.0, seq_ack.1, len);
        // The translation is checksum-neutral, so the checksum stays valid.
        frame[14 + 24..14 + 40].copy_from_slice(&translated.src.0.to_be_bytes());
        frame
    };
    let (verdict, reply) = lab.process(IN, reply_segment(SYN | ACK, (5000, 1001), 0));
    assert_eq!((verdict, tuple_of(&reply).dst), (Verdict::Transmit(OUT), ip("fd01::2")));
    assert_eq!(lab.only_session().state, State::SynReceived);
    // An error quotes the public address, even if the router that sends it is outside the prefix.
    for router in ["fd01::9", "2001:db8:9::1"] {
        let (mut error, kind) = (vec![0; 1500], IcmpErrorKind::FragmentationNeeded { mtu: 1300 });
        let (packet, own_mac) = (parse_output(&reply), port_mac(OUT));
        let len = build::icmp_error(&mut error, &reply, &packet, kind, CLIENT_MAC, own_mac, ip(router));
        error.truncate(len.unwrap());
        let (verdict, error) = lab.process(OUT, error);
        let L4::IcmpError(error) = parse_output(&error).l4_info else { panic!("no error from {router}") };
        assert_eq!((verdict, error.quoted_tuple), (Verdict::Transmit(IN), translated.reversed()), "{router}");
    }
    // After the session expires, each endpoint gets a RST with the addresses that it knows.
    lab.wait_ms(30_000);
    lab.process(IN, reply_segment(ACK, (5001, 1001), 10));
    let resets: Vec<_> = lab
        .engine
        .forwarder
        .outbox()
        .packets_to_transmit()
        .map(|(port, frame)| (port, tuple_of(frame)))
        .collect();
    assert_eq!(
        resets,
        [(IN, translated), (OUT, translated.reversed())]
            .map(|(port, t)| (port, if port == OUT { Tuple { dst: ip("fd01::2"), ..t } } else { t }))
    );
}
