//! Tests for the TCP resets that each endpoint receives when a connection is refused or ended (J1, J7), over
//! IPv4 and IPv6.

use super::park::sent;
use super::replica::EngineCluster;
use super::*;
use crate::addr::Tuple;
use crate::packet::{L4, ParseOptions, parse};

/// The client and server addresses, for IPv4 and IPv6.
const ENDS: [[&str; 2]; 2] = [[CLIENT, SERVER], ["fd01::2", "fd02::2"]];

/// Creates an engine with IPv4 and IPv6 routes.
pub(super) fn lab(policy: &str) -> EngineLab {
    let mut lab = EngineLab::new(policy, 1000);
    routes(&mut lab, true);
    lab
}

fn routes(lab: &mut EngineLab, server_is_known: bool) {
    let mut b = SnapshotBuilder::new(1000 + u32::from(server_is_known));
    for (id, zone, server, mac) in [(OUT, "outside", 0, CLIENT_MAC), (IN, "inside", 1, SERVER_MAC)] {
        b.port(PortInfo {
            id,
            name: zone.into(),
            mac: port_mac(id),
            mtu: 1500,
            up: true,
            zone: lab.names.find_zone(zone),
            ipv4: None,
            ipv6: None,
            partial_checksums: false,
        });
        for (family, length) in ENDS.iter().zip([24, 64]) {
            let hop = NextHop { port: Some(id), gateway: None, weight: 1, mtu: None };
            b.route(format!("{}/{length}", family[server]).parse().unwrap(), Route::Via(vec![hop]));
            if server == 0 || server_is_known {
                b.neighbour(id, ip(family[server]), mac);
            }
        }
    }
    lab.engine.book.set_routes(Arc::new(b.build()));
}

/// Builds a segment between client port 4000 and server port 80. `family` is 0 for IPv4 and 1 for IPv6.
pub(super) fn segment(family: usize, up: bool, flags: u8, seq: u32, ack: u32, len: usize) -> Vec<u8> {
    let old = tcp(up, 4000, 80, flags, seq, ack, len);
    if family == 0 {
        return old;
    }
    let [client, server] = ENDS[1].map(|end| end.parse::<std::net::Ipv6Addr>().unwrap().octets());
    let ends = if up { [client, server] } else { [server, client] }.concat();
    let mut body = old[34..].to_vec();
    body[16..18].fill(0);
    let sum = fold(sum16(&ends) + u32::from(proto::TCP) + body.len() as u32 + sum16(&body));
    body[16..18].copy_from_slice(&sum.to_be_bytes());
    let mut frame = [&old[..12], &[0x86, 0xdd, 0x60, 0, 0, 0]].concat();
    frame.extend((body.len() as u16).to_be_bytes());
    frame.extend([proto::TCP, 64]);
    frame.extend(ends);
    frame.extend(body);
    frame
}

/// A received RST: whether it went to the client, its flags, its sequence number and its acknowledgement
/// number.
type Heard = (bool, u8, u32, u32);

/// Drains the resets from the outbox. Asserts that each is well-formed, is addressed to the right host, and
/// appears to come from the other endpoint.
fn heard(lab: &mut EngineLab, family: usize) -> Vec<Heard> {
    let [client, server] = ENDS[family].map(ip);
    let each = |(port, bytes): (PortId, Vec<u8>)| {
        let p = parse(&bytes, ParseOptions::default()).unwrap();
        let L4::Tcp(t) = p.l4_info else { panic!("{p:?}") };
        let down = port == OUT;
        let to_server =
            Tuple { src: client, dst: server, src_port: 4000, dst_port: 80, protocol: proto::TCP };
        assert_eq!(p.tuple, if down { to_server.reversed() } else { to_server });
        let mac = if down { CLIENT_MAC } else { SERVER_MAC };
        assert_eq!((&bytes[..6], &bytes[6..12]), (&mac.0[..], &port_mac(port).0[..]));
        (down, t.flags, t.seq, t.ack)
    };
    sent(lab).into_iter().map(each).collect()
}

fn port_of(up: bool) -> PortId {
    if up { OUT } else { IN }
}

fn telling() -> String {
    POLICY.replace("\"permit\"", "\"permit\"\ntcp_rst = true")
}

/// Returns the default policy with an extra first rule that applies `action` to port 80.
fn now_refused(action: &str) -> String {
    let rule = "[[rule]]\nname = \"over\"\nfrom = \"outside\"\nto = \"inside\"\nsource = \"any\"\ndestination = \"any\"\n\
                application = \"http\"\naction = ";
    POLICY.replacen("[[rule]]", &format!("{rule}\"{action}\"\n[[rule]]"), 1)
}

#[test]
fn j7_both_ends_hear_that_there_is_no_session_whoever_speaks() {
    // Fails if only the initiator's segments trigger a reset, or if the other endpoint gets none.
    for family in [0, 1] {
        for up in [true, false] {
            let mut lab = lab(&telling());
            let mut speak = |flags, len| {
                lab.wait_ms(1_000);
                let verdict = lab.verdict(port_of(up), segment(family, up, flags, 700, 900, len));
                assert_eq!(dropped(verdict), DropReason::TcpNoSession);
                heard(&mut lab, family)
            };
            let sender = (up, RST, 900, 0);
            let receiver = |seq| (!up, RST | ACK, seq, 900);
            assert_eq!(speak(ACK, 10), [sender, receiver(700)]);
            assert_eq!(speak(FIN | ACK, 0), [sender, receiver(700)]);
            // The segment may be a keepalive, which repeats the last sequence number.
            assert_eq!(speak(ACK, 0), [sender, receiver(700), receiver(701)]);
            assert_eq!(speak(ACK, 1), [sender, receiver(700), receiver(701)]);
            // The receiver needs no reset: it retransmits its SYN, which creates a session.
            assert_eq!(speak(SYN | ACK, 0), [sender]);
            assert_eq!(speak(RST | ACK, 0), []);
        }
    }
}

#[test]
fn what_is_said_of_a_connection_without_session_follows_the_rules_of_both_directions() {
    let rule = |from: &str, to: &str, action: &str| match action {
        "" => String::new(),
        action => format!(
            "[[rule]]\nname = \"{from}\"\nfrom = \"{from}\"\nto = \"{to}\"\nsource = \"any\"\ndestination = \"any\"\n\
             application = \"any\"\naction = {action}\n"
        ),
    };
    let (permit, tell, reject) = ("\"permit\"", "\"permit\"\ntcp_rst = true", "\"reject\"");
    for (own, back, is_told) in [
        ("", "", false),
        (permit, "", false),
        (permit, permit, false),
        // The usual setup, with the reverse direction rejected. The permit rule has no `tcp_rst`, so no reset
        // is sent.
        (permit, reject, false),
        (tell, "", true),
        ("", tell, true),
        (permit, tell, true),
        (reject, "", true),
        ("", reject, true),
        (reject, permit, true),
    ] {
        let zones = "[[zone]]\nname = \"outside\"\n[[zone]]\nname = \"inside\"\n";
        let text = [zones, &rule("outside", "inside", own), &rule("inside", "outside", back)].concat();
        let mut lab = lab(&text);
        let verdict = lab.verdict(OUT, segment(0, true, ACK, 700, 900, 10));
        assert_eq!(dropped(verdict), DropReason::TcpNoSession);
        assert_eq!(heard(&mut lab, 0).len(), if is_told { 2 } else { 0 }, "{own} / {back}");
    }
}

#[test]
fn the_other_end_hears_of_it_also_when_its_neighbour_must_be_found_first() {
    // Fails if the packet is dropped immediately. After a long idle period, the neighbour is no longer
    // cached.
    let mut lab = lab(&telling());
    routes(&mut lab, false);
    let frame = segment(1, true, ACK, 700, 900, 10);
    let next_hop = ip(ENDS[1][1]);
    assert_eq!(lab.verdict(OUT, frame.clone()), Verdict::AwaitNeighbour { port: IN, next_hop });
    assert_eq!(heard(&mut lab, 1), [(true, RST, 900, 0)]);
    let mut asked = Vec::new();
    lab.engine.book.take_events(|event| asked.push(event));
    assert_eq!(asked, [Event::NeighbourMissing { port: IN, next_hop }]);
    routes(&mut lab, true);
    assert_eq!(dropped(lab.verdict(OUT, frame)), DropReason::TcpNoSession);
    assert_eq!(heard(&mut lab, 1), [(true, RST, 900, 0), (false, RST | ACK, 700, 900)]);
}

/// Opens a connection on which the client has sent 10 bytes and the server 20.
fn connect(lab: &mut EngineLab, family: usize) {
    for (up, flags, seq, ack, len) in [
        (true, SYN, 1000, 0, 0),
        (false, SYN | ACK, 5000, 1001, 0),
        (true, ACK, 1001, 5001, 10),
        (false, ACK, 5001, 1011, 20),
    ] {
        let verdict = lab.verdict(port_of(up), segment(family, up, flags, seq, ack, len));
        assert_eq!(verdict, Verdict::Transmit(port_of(!up)));
    }
}

/// The resets for [`connect`]'s connection, with the sequence numbers that each endpoint expects next.
const BOTH: [Heard; 2] = [(true, RST | ACK, 5021, 1011), (false, RST | ACK, 1011, 5021)];

#[test]
fn j1_both_ends_of_a_live_connection_hear_that_a_new_policy_rejects_it() {
    // Fails if a rejected session ends without resets, whether a packet or the sweep detects it. Also fails
    // if `deny` sends resets.
    for family in [0, 1] {
        for by_packet in [true, false] {
            for (action, want) in [("reject", &BOTH[..]), ("deny", &[])] {
                let mut lab = lab(POLICY);
                connect(&mut lab, family);
                lab.policy(&now_refused(action));
                assert!(heard(&mut lab, family).is_empty());
                if by_packet {
                    let verdict = lab.verdict(IN, segment(family, false, ACK, 5021, 1011, 5));
                    assert_eq!(dropped(verdict), DropReason::PolicyRevoked);
                } else {
                    lab.wait_ms(1_100);
                }
                assert_eq!(heard(&mut lab, family), want, "{action}, by a packet: {by_packet}");
                assert!(lab.sessions().is_empty());
                // An endpoint that missed the reset gets another one when it sends a segment, based on that
                // segment's numbers.
                lab.wait_ms(1_000);
                lab.verdict(IN, segment(family, false, ACK, 5021, 1011, 5));
                let again = [(false, RST, 1011, 0), (true, RST | ACK, 5021, 1011)];
                assert_eq!(heard(&mut lab, family), if want.is_empty() { &[][..] } else { &again });
            }
        }
    }
}

#[test]
fn a_rejected_session_waits_until_the_neighbour_of_its_end_is_found() {
    // Fails if the session ends immediately. A node that forwards only one direction may never have resolved
    // the other endpoint.
    for by_packet in [true, false] {
        let mut lab = lab(POLICY);
        connect(&mut lab, 0);
        routes(&mut lab, false);
        lab.policy(&now_refused("reject"));
        if by_packet {
            let verdict = lab.verdict(OUT, segment(0, true, ACK, 1011, 5021, 5));
            assert_eq!(dropped(verdict), DropReason::PolicyRevoked);
        }
        lab.wait_ms(1_000);
        assert_eq!((heard(&mut lab, 0).len(), lab.sessions().len()), (0, 1));
        routes(&mut lab, true);
        lab.wait_ms(1_100);
        assert_eq!(heard(&mut lab, 0), BOTH);
        assert!(lab.sessions().is_empty());
    }
    // The session still ends if the neighbour is never resolved.
    let mut lab = lab(POLICY);
    connect(&mut lab, 0);
    routes(&mut lab, false);
    lab.policy(&now_refused("reject"));
    lab.wait_ms(2_200);
    assert_eq!(heard(&mut lab, 0), BOTH[..1]);
    assert!(lab.sessions().is_empty());
}

#[test]
fn a_connection_that_is_half_open_or_closing_is_rejected_with_what_is_known() {
    let mut half_open = lab(POLICY);
    half_open.verdict(OUT, segment(0, true, SYN, 1000, 0, 0));
    half_open.policy(&now_refused("reject"));
    half_open.wait_ms(1_100);
    // The client accepts its RST as the response to its SYN. A server whose SYN-ACK took another path accepts
    // its RST as the client's response.
    assert_eq!(heard(&mut half_open, 0), [(true, RST | ACK, 0, 1001), (false, RST, 1001, 0)]);

    let mut closed = lab(POLICY);
    connect(&mut closed, 0);
    closed.verdict(IN, segment(0, false, RST, 5021, 0, 0));
    closed.policy(&now_refused("reject"));
    closed.wait_ms(1_100);
    assert!(closed.sessions().is_empty() && heard(&mut closed, 0).is_empty(), "both know already");
}

#[test]
fn resets_for_a_rejected_crowd_stay_under_the_limit() {
    let mut lab = lab(POLICY);
    for port in 4000..4500 {
        lab.connect(port, 80);
    }
    lab.policy(&now_refused("reject"));
    lab.wait_ms(1_100);
    assert!(lab.sessions().is_empty());
    let counters = lab.engine.book.counters();
    assert!((2..=130).contains(&counters.resets_sent), "{}", counters.resets_sent);
    assert_eq!(
        counters.resets_sent + counters.icmp_errors_limited + lab.engine.forwarder.outbox().left_out,
        1_000
    );
}

#[test]
fn in_a_cluster_the_owner_alone_speaks() {
    // Fails if every node that has the session sends resets.
    let mut c = EngineCluster::new(2);
    connect(c.of(1), 0);
    c.talk();
    for node in [1, 2] {
        c.of(node).policy(&now_refused("reject"));
    }
    let verdict = c.of(2).verdict(IN, segment(0, false, ACK, 5021, 1011, 5));
    assert_eq!(dropped(verdict), DropReason::PolicyRevoked);
    c.of(2).wait_ms(1_100);
    assert_eq!(heard(c.of(2), 0), []);
    c.of(1).wait_ms(1_100);
    assert_eq!(heard(c.of(1), 0), BOTH);
    c.talk();
    assert_eq!(c.counts(), [0, 0]);
}
