//! Tests for the Linux NAT behaviour that phones, games, file servers and VPNs rely on. Despite the zone
//! names, the client is on the private side and the server is on the public side.

use super::nat::{POOL, behind_a_group, between, by_pool, left, nat, tuple, udp_out};
use super::resets::segment;
use super::*;
use crate::addr::Tuple;
use crate::packet::L4;

const NEIGHBOUR: &str = "10.1.0.9";

/// Sends a datagram from `host` and returns its translated tuple.
fn leaves(lab: &mut EngineLab, host: &str, sport: u16, dport: u16) -> Tuple {
    let (verdict, frame) = lab.pass(OUT, between(&tuple(host, sport, SERVER, dport, proto::UDP), 0, (0, 0)));
    assert_eq!(verdict, Verdict::Transmit(IN));
    left(&frame).tuple
}

// Fails if a free source port is not preserved, which breaks calls and NFS mounts, or if a second host gets
// the same port.
#[test]
fn a_host_keeps_its_port_where_that_is_free() {
    let mut lab = EngineLab::new(&by_pool(), 1000);
    for port in [790, 4000, 45_000] {
        assert_eq!(leaves(&mut lab, CLIENT, port, 2049).src_port, port);
        assert_eq!(leaves(&mut lab, NEIGHBOUR, port, 111).src_port, port, "towards another server");
        let other = leaves(&mut lab, NEIGHBOUR, port, 2049).src_port;
        assert!(other != port && (other < 1024) == (port < 1024), "{port} becomes {other}");
    }
    let (_, ping) = lab.pass(OUT, echo(CLIENT, SERVER, false, 7));
    assert_eq!(left(&ping).tuple.src_port, 7);
}

const GAME: &str = "\n[[destination_nat]]\nname = \"game\"\ndestination = \"10.2.0.100\"\nprotocol = [\"udp\", \"tcp\"]\n\
                    destination_port = [27015, 27020]\naddress = \"10.1.0.2\"\n";

// Fails if a forwarded server's outgoing traffic does not use its public port, or if another host takes that
// port.
#[test]
fn a_forwarded_server_speaks_from_its_forwarded_port() {
    let mut lab = EngineLab::new(&(by_pool() + GAME), 1000);
    assert_eq!(leaves(&mut lab, CLIENT, 27_020, 27_010).src_port, 27_020);
    assert_ne!(leaves(&mut lab, NEIGHBOUR, 27_020, 27_011).src_port, 27_020);
    let moved = GAME.replace("[27015, 27020]", "27100").replace("address =", "port = 27015\naddress =");
    lab.policy(&(by_pool() + &moved));
    assert_eq!(leaves(&mut lab, CLIENT, 27_015, 27_012).src_port, 27_100);
}

// Fails if a port unreachable error releases the mapping. That would break hole punching when the peer is not
// listening yet.
#[test]
fn a_port_outlives_the_word_that_nobody_listens() {
    let mut lab = EngineLab::new(&by_pool(), 1000);
    let (_, query) = udp_out(&mut lab, 4000);
    let outside = left(&query).tuple;
    assert_eq!(lab.verdict(IN, icmp_error(SERVER, POOL, 3, 3, &query)), Verdict::Transmit(OUT));
    let (verdict, call) = lab.pass(IN, between(&outside.reversed(), 0, (0, 0)));
    assert_eq!((verdict, left(&call).tuple.dst), (Verdict::Transmit(OUT), ip(CLIENT)));
}

// Fails if a reset connection keeps its port for 30 minutes (J5), or resumes with a public tuple that another
// session now has.
#[test]
fn a_port_is_free_soon_after_a_reset() {
    let mut lab = EngineLab::new(&by_pool(), 1000);
    let own = tuple(CLIENT, 5000, SERVER, 80, proto::TCP);
    let other = Tuple { src: ip(NEIGHBOUR), ..own };
    let outside = Tuple { src: ip(POOL), ..own };
    let connect = |lab: &mut EngineLab, from: &Tuple| {
        let (_, syn) = lab.pass(OUT, between(from, SYN, (1000, 0)));
        left(&syn).tuple
    };
    assert_eq!(connect(&mut lab, &own), outside);
    lab.pass(IN, between(&outside.reversed(), SYN | ACK, (5000, 1001)));
    lab.pass(OUT, between(&own, ACK, (1001, 5001)));
    lab.pass(OUT, between(&own, RST, (1101, 0)));
    assert_eq!(lab.only().state, State::Reset);
    assert_ne!(connect(&mut lab, &other), outside, "the reset may be lost");
    lab.wait_ms(5_000);
    // The connection survives a forged RST.
    assert_eq!(lab.pass(OUT, between(&own, ACK, (1101, 5001))).0, Verdict::Transmit(IN));
    lab.wait_ms(12_000);
    assert_eq!(lab.pass(OUT, between(&own, ACK, (1201, 5001))).0, Verdict::Transmit(IN));
    assert_eq!(lab.verdict(IN, between(&outside.reversed(), ACK, (5001, 1301))), Verdict::Transmit(OUT));
    lab.wait_ms(22_000);
    assert_eq!(lab.only().state, State::Reset);
    assert_eq!(connect(&mut lab, &other), outside);
    assert_eq!(dropped(lab.verdict(OUT, between(&own, ACK, (1301, 5001)))), DropReason::TcpNoSession);
}

// Fails if a UDP flow keeps its old translation, or stays untranslated, after the NAT rules change. A TCP
// connection ends only if its public address is removed.
#[test]
fn datagrams_follow_the_tables_and_connections_their_address() {
    let keep = "[[source_nat]]\nname = \"all\"";
    let other = "[[nat_pool]]\nname = \"q\"\naddresses = \"10.2.0.101\"\n[[source_nat]]\nname = \"first\"\n\
                 source = \"10.1.0.2\"\naddress = \"q\"\n";
    let (with, without) = (by_pool(), POLICY.to_owned());
    for (before, after, live) in [
        (&with, &with.replace(POOL, "10.2.0.100/31"), 2),
        (&without, &with, 1),
        (&with, &with.replace(keep, &format!("{other}{keep}")), 1),
        (&with, &without, 0),
    ] {
        let mut lab = EngineLab::new(before, 1000);
        udp_out(&mut lab, 4000);
        let syn = between(&tuple(CLIENT, 5000, SERVER, 80, proto::TCP), SYN, (1000, 0));
        let connection = left(&lab.pass(OUT, syn).1).tuple;
        lab.pass(IN, between(&connection.reversed(), SYN | ACK, (5000, 1001)));
        lab.policy(after);
        lab.engine.forwarder.outbox().clear();
        lab.wait_ms(2_000);
        assert_eq!(lab.sessions().len(), live, "{after}");
        let told: Vec<_> =
            lab.engine.forwarder.outbox().iter().map(|(port, frame)| (port, left(frame).tuple)).collect();
        let both = [
            (OUT, tuple(SERVER, 80, CLIENT, 5000, proto::TCP)),
            (IN, tuple(POOL, 5000, SERVER, 80, proto::TCP)),
        ];
        assert_eq!(told, if live == 0 { &both[..] } else { &[] });
    }
}

// Fails if either endpoint gets no RST for a dead connection, or gets it from an address that it does not
// know.
#[test]
fn both_ends_hear_of_a_connection_that_is_gone() {
    let text = by_pool().replacen("name = \"out\"", "name = \"out\"\ntcp_rst = true", 1);
    let mut lab = EngineLab::new(&text, 1000);
    let sent = |lab: &mut EngineLab| -> Vec<_> {
        lab.engine.forwarder.outbox().iter().map(|(port, frame)| (port, left(frame).tuple)).collect()
    };
    let own = tuple(CLIENT, 5000, SERVER, 80, proto::TCP);
    let outside = Tuple { src: ip(POOL), ..own };
    assert_eq!(dropped(lab.verdict(OUT, between(&own, ACK, (1001, 5001)))), DropReason::TcpNoSession);
    assert_eq!(sent(&mut lab), [(OUT, own.reversed()), (IN, outside)]);
    assert_eq!(
        dropped(lab.verdict(IN, between(&outside.reversed(), ACK, (5001, 1001)))),
        DropReason::NatMismatch
    );
    assert_eq!(sent(&mut lab), [(IN, outside)]);
    // A port scan gets no response.
    lab.verdict(IN, between(&outside.reversed(), SYN, (1, 0)));
    assert_eq!(sent(&mut lab), []);
}

// Fails if a single host cannot use ESP through NAT, or if two hosts get each other's packets.
#[test]
fn one_host_at_a_time_has_a_protocol_without_ports() {
    let mut lab = EngineLab::new(&by_pool(), 1000);
    let packet = |from: &str, to: &str| ipv4(from, to, 64, proto::ESP, None, &[0, 0, 0x12, 0x34, 0, 0, 0, 1]);
    let (verdict, sent) = lab.pass(OUT, packet(CLIENT, SERVER));
    assert_eq!((verdict, left(&sent).tuple.src), (Verdict::Transmit(IN), ip(POOL)));
    let (verdict, back) = lab.pass(IN, packet(SERVER, POOL));
    assert_eq!((verdict, left(&back).tuple.dst), (Verdict::Transmit(OUT), ip(CLIENT)));
    assert_eq!(dropped(lab.verdict(OUT, packet(NEIGHBOUR, SERVER))), DropReason::NatNoPorts);
}

// Fails if a host gets no ICMP error when all ports are in use (RFC 5508, REQ-8).
#[test]
fn who_gets_no_port_is_told() {
    let mut lab = EngineLab::new(&by_pool(), 80_000);
    lab.engine.book.set_allocatable_ports([5].into_iter().collect());
    let drop = (1..).find(|sport| udp_out(&mut lab, *sport).0 != Verdict::Transmit(IN));
    assert!(drop.is_some_and(|sport| sport > 200));
    let told: Vec<_> =
        lab.engine.forwarder.outbox().iter().map(|(port, frame)| (port, left(frame).l4_info)).collect();
    assert!(matches!(told[..], [(OUT, L4::IcmpError(e))] if (e.kind, e.code) == (3, 13)), "{told:?}");
}

// Fails if a host on the outside segment can reach a published server at its real address.
#[test]
fn a_rule_may_be_for_translated_flows_only() {
    let web = "\n[[destination_nat]]\nname = \"web\"\ndestination = \"192.0.2.1\"\naddress = \"10.2.0.2\"\n";
    let mut lab = EngineLab::new(
        &(POLICY.replacen("name = \"out\"", "name = \"out\"\ntranslated = true", 1) + web),
        1000,
    );
    let syn = |to| between(&tuple(CLIENT, 5000, to, 443, proto::TCP), SYN, (1000, 0));
    assert_eq!(dropped(lab.verdict(OUT, syn(SERVER))), DropReason::PolicyDefault);
    assert_eq!(lab.verdict(OUT, syn("192.0.2.1")), Verdict::Transmit(IN));
    // Re-evaluation under a new revision also treats the session as translated.
    let text = lab.engine.book.policy().unwrap().source_text().to_string();
    lab.policy(&text);
    lab.wait_ms(2_000);
    assert_eq!(lab.sessions().len(), 1);
}

// Fails if the resolver's own queries are redirected to itself, or if a port forward ignores its `source`.
#[test]
fn forwards_are_for_the_sources_that_they_name() {
    let dns = "\n[[destination_nat]]\nname = \"itself\"\nsource = \"10.1.0.9\"\ndestination = \"any\"\nprotocol = \"udp\"\n\
               destination_port = 53\naddress = \"keep\"\n[[destination_nat]]\nname = \"dns\"\ndestination = \"any\"\n\
               protocol = \"udp\"\ndestination_port = 53\naddress = \"10.2.0.2\"\n";
    let mut lab = EngineLab::new(&format!("{POLICY}{dns}"), 1000);
    for (host, server) in [(CLIENT, SERVER), (NEIGHBOUR, "10.2.0.53")] {
        let query = between(&tuple(host, 4000, "10.2.0.53", 53, proto::UDP), 0, (0, 0));
        let (verdict, sent) = lab.pass(OUT, query);
        let seen = if verdict == Verdict::Transmit(IN) { left(&sent).tuple.dst } else { ip("10.2.0.53") };
        assert_eq!(seen, ip(server), "{host}: {verdict:?}");
    }
}

// Fails if players cannot reach each other at the public ports that they learned from a third party (RFC
// 4787, REQ-8 and REQ-9).
#[test]
fn everybody_reaches_a_host_by_its_port_of_a_full_cone() {
    let rule = "\n[[rule]]\nname = \"calls\"\nfrom = \"any\"\nto = \"outside\"\nsource = \"any\"\ndestination = \"any\"\n\
                application = \"any\"\naction = \"permit\"\ntranslated = true\n";
    let plain = by_pool() + rule;
    let cone = plain.replace("name = \"p\"", "name = \"p\"\nfull_cone = true");
    for (text, is_cone) in [(&plain, false), (&cone, true)] {
        let mut lab = EngineLab::new(text, 1000);
        let [one, other] =
            [(CLIENT, 6001), (NEIGHBOUR, 6001)].map(|(host, port)| leaves(&mut lab, host, port, 3478));
        assert_ne!(one.src_port, other.src_port);
        let stranger = tuple("10.2.0.9", 7000, POOL, one.src_port, proto::UDP);
        let (verdict, call) = lab.pass(IN, between(&stranger, 0, (0, 0)));
        if !is_cone {
            assert_eq!(dropped(verdict), DropReason::NatMismatch);
            continue;
        }
        assert_eq!((verdict, left(&call).tuple.dst), (Verdict::Transmit(OUT), ip(CLIENT)));
        // No other host may use the port, regardless of the destination.
        assert_ne!(leaves(&mut lab, "10.1.0.3", 6001, 9).src_port, 6001);
        // With hairpinning, internal hosts see each other's public address and port.
        let called =
            Tuple { src: ip(CLIENT), src_port: 6001, dst: ip(POOL), dst_port: other.src_port, ..one };
        let (verdict, call) = lab.pass(OUT, between(&called, 0, (0, 0)));
        let seen = Tuple { src: ip(POOL), dst: ip(NEIGHBOUR), dst_port: 6001, ..one };
        if verdict == Verdict::Transmit(OUT) {
            assert_eq!(left(&call).tuple, seen);
        } else {
            // The neighbour's MAC address must be resolved first.
            assert!(matches!(verdict, Verdict::AwaitNeighbour { port: OUT, .. }), "{verdict:?}");
        }
        lab.policy(text);
        lab.wait_ms(2_000);
        assert!(lab.sessions().len() >= 4, "a policy that says the same ends nothing");
        lab.wait_ms(70_000);
        assert_eq!(dropped(lab.verdict(IN, between(&stranger, 0, (0, 0)))), DropReason::NatMismatch);
    }
}

// Fails if a host is given a port that a program on the node uses. The program would get the host's replies.
#[test]
fn programs_of_the_node_keep_their_ports() {
    let mut lab = EngineLab::new(&nat("[[source_nat]]\nname = \"all\"\naddress = \"interface\""), 1000);
    let replies = Arc::new(crate::nat::ReplyIndex::new(1, 1000));
    replies.open();
    lab.engine.book.share_reply_index(replies.clone());
    replies.set_ports_of_programs([4500]);
    assert_eq!(leaves(&mut lab, CLIENT, 500, 500).src_port, 500);
    assert_ne!(leaves(&mut lab, CLIENT, 4500, 4500).src_port, 4500);
    // The same applies to a host to which all other traffic is forwarded.
    let everything =
        format!("[[destination_nat]]\nname = \"rest\"\ndestination = \"interface\"\naddress = \"{CLIENT}\"");
    lab.policy(&nat(&format!("[[source_nat]]\nname = \"all\"\naddress = \"interface\"\n{everything}")));
    assert_ne!(leaves(&mut lab, CLIENT, 4500, 4501).src_port, 4500);
}

// Fails if late replies are counted as ordinary traffic to a virtual address.
#[test]
fn what_comes_late_to_a_groups_address_has_its_own_reason() {
    let text = nat(
        "[[group]]\nid = 1\naddresses = { inside = \"10.2.0.100\" }\n[[source_nat]]\nname = \"all\"\naddress = \"group\"",
    );
    let mut lab = EngineLab::new(&text, 1000);
    behind_a_group(&mut lab, IN);
    let late = between(&tuple(SERVER, 53, POOL, 20_000, proto::UDP), 0, (0, 0));
    assert_eq!(dropped(lab.verdict(IN, late)), DropReason::NatMismatch);
}

// Fails if hosts are unreachable at their public IPv6 prefix, or if prefix translation breaks a checksum.
#[test]
fn hosts_have_another_prefix_outside() {
    let table = "\n[[static_nat]]\nname = \"office\"\nzone = \"inside\"\noutside = \"2001:db8::/64\"\ninside = \"fd01::/64\"\n";
    let mut lab =
        super::resets::lab(&(POLICY.replacen("name = \"out\"", "name = \"out\"\ntcp_rst = true", 1) + table));
    let ends = |frame: &[u8]| left(frame).tuple;
    let (verdict, syn) = lab.pass(OUT, segment(1, true, SYN, 1000, 0, 0));
    let seen = ends(&syn);
    assert_eq!((verdict, seen.dst), (Verdict::Transmit(IN), ip("fd02::2")));
    assert!(seen.src.to_string().starts_with("2001:db8::"), "{seen:?}");
    let back = |flags, numbers: (u32, u32), len| {
        let mut frame = segment(1, false, flags, numbers.0, numbers.1, len);
        // The translation is checksum-neutral, so the checksum stays valid.
        frame[14 + 24..14 + 40].copy_from_slice(&seen.src.0.to_be_bytes());
        frame
    };
    let (verdict, answer) = lab.pass(IN, back(SYN | ACK, (5000, 1001), 0));
    assert_eq!((verdict, ends(&answer).dst), (Verdict::Transmit(OUT), ip("fd01::2")));
    assert_eq!(lab.only().state, State::SynReceived);
    // After the session expires, each endpoint gets a RST with the addresses that it knows.
    lab.wait_ms(30_000);
    lab.pass(IN, back(ACK, (5001, 1001), 10));
    let told: Vec<_> =
        lab.engine.forwarder.outbox().iter().map(|(port, frame)| (port, ends(frame))).collect();
    assert_eq!(
        told,
        [(IN, seen), (OUT, seen.reversed())]
            .map(|(port, t)| (port, if port == OUT { Tuple { dst: ip("fd01::2"), ..t } } else { t }))
    );
}
