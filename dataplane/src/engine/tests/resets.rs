//! Tests for the TCP resets that each endpoint receives when a connection is refused or ended (J1, J7), over
//! IPv4 and IPv6.

mod ended_sessions;

use super::park::drain_outbox;
use super::replica::EngineCluster;
use super::*;
use crate::addr::Tuple;
use crate::packet::{L4, ParseOptions, parse};

/// The client and server addresses, for IPv4 and IPv6.
const HOST_ADDRESSES: [[&str; 2]; 2] = [[CLIENT, SERVER], ["fd01::2", "fd02::2"]];

/// Creates an engine with IPv4 and IPv6 routes.
pub(super) fn dual_stack_lab(policy: &str) -> EngineLab {
    let mut lab = EngineLab::new(policy, 1000);
    set_dual_stack_routes(&mut lab, true);
    lab
}

fn set_dual_stack_routes(lab: &mut EngineLab, is_server_resolved: bool) {
    let mut builder = SnapshotBuilder::new(1000 + u32::from(is_server_resolved));
    for (id, zone, host_index, mac) in [(OUT, "outside", 0, CLIENT_MAC), (IN, "inside", 1, SERVER_MAC)] {
        builder.port(PortInfo {
            id,
            name: zone.into(),
            mac: port_mac(id),
            mtu: 1500,
            up: true,
            zone: lab.names.find_zone(zone),
            icmp_source_v4: None,
            icmp_source_v6: None,
            accepts_partial_checksums: false,
        });
        for (hosts, prefix_len) in HOST_ADDRESSES.iter().zip([24, 64]) {
            let hop = NextHop { port: Some(id), gateway: None, weight: 1, mtu: None };
            builder.add_route(
                format!("{}/{prefix_len}", hosts[host_index]).parse().unwrap(),
                Route::Via(vec![hop]),
            );
            if host_index == 0 || is_server_resolved {
                builder.add_neighbour(id, ip(hosts[host_index]), mac);
            }
        }
    }
    lab.engine.shard_state.set_routes(Arc::new(builder.build()));
}

/// Builds a segment between client port 4000 and server port 80. `family` is 0 for IPv4 and 1 for IPv6.
pub(super) fn segment(
    family: usize,
    from_client: bool,
    flags: u8,
    seq: u32,
    ack: u32,
    len: usize,
) -> Vec<u8> {
    let ipv4_frame = tcp(from_client, 4000, 80, flags, seq, ack, len);
    if family == 0 {
        return ipv4_frame;
    }
    let [client, server] =
        HOST_ADDRESSES[1].map(|address| address.parse::<std::net::Ipv6Addr>().unwrap().octets());
    let addresses = if from_client { [client, server] } else { [server, client] }.concat();
    let mut body = ipv4_frame[34..].to_vec();
    body[16..18].fill(0);
    let sum =
        fold_checksum(sum_words(&addresses) + u32::from(proto::TCP) + body.len() as u32 + sum_words(&body));
    body[16..18].copy_from_slice(&sum.to_be_bytes());
    let mut frame = [&ipv4_frame[..12], &[0x86, 0xdd, 0x60, 0, 0, 0]].concat();
    frame.extend((body.len() as u16).to_be_bytes());
    frame.extend([proto::TCP, 64]);
    frame.extend(addresses);
    frame.extend(body);
    frame
}

/// A received RST: whether it went to the client, its flags, its sequence number and its acknowledgement
/// number.
type ReceivedReset = (bool, u8, u32, u32);

/// Drains the resets from the outbox. Asserts that each is well-formed, is addressed to the right host, and
/// appears to come from the other endpoint.
fn drain_resets(lab: &mut EngineLab, family: usize) -> Vec<ReceivedReset> {
    let [client, server] = HOST_ADDRESSES[family].map(ip);
    let parse_reset = |(port, bytes): (PortId, Vec<u8>)| {
        let p = parse(&bytes, ParseOptions::default()).unwrap();
        let L4::Tcp(t) = p.l4_info else { panic!("{p:?}") };
        let to_client = port == OUT;
        let to_server =
            Tuple { src: client, dst: server, src_port: 4000, dst_port: 80, protocol: proto::TCP };
        assert_eq!(p.tuple, if to_client { to_server.reversed() } else { to_server });
        let mac = if to_client { CLIENT_MAC } else { SERVER_MAC };
        assert_eq!((&bytes[..6], &bytes[6..12]), (&mac.0[..], &port_mac(port).0[..]));
        (to_client, t.flags, t.seq, t.ack)
    };
    drain_outbox(lab).into_iter().map(parse_reset).collect()
}

fn ingress_port(from_client: bool) -> PortId {
    if from_client { OUT } else { IN }
}

fn tcp_rst_policy() -> String {
    POLICY.replace("\"permit\"", "\"permit\"\ntcp_rst = true")
}

/// Returns the default policy with an extra first rule that applies `action` to port 80.
fn policy_refusing_http(action: &str) -> String {
    let rule = "[[rule]]\nname = \"over\"\nfrom = \"outside\"\nto = \"inside\"\nsource = \"any\"\ndestination = \"any\"\n\
                application = \"http\"\naction = ";
    POLICY.replacen("[[rule]]", &format!("{rule}\"{action}\"\n[[rule]]"), 1)
}

#[test]
fn j7_sessionless_segment_resets_both_endpoints() {
    // Fails if only the initiator's segments trigger a reset, or if the other endpoint gets none.
    for family in [0, 1] {
        for from_client in [true, false] {
            let mut lab = dual_stack_lab(&tcp_rst_policy());
            let mut send_segment = |flags, len| {
                lab.wait_ms(1_000);
                let verdict = lab
                    .verdict(ingress_port(from_client), segment(family, from_client, flags, 700, 900, len));
                assert_eq!(drop_reason(verdict), DropReason::TcpNoSession);
                drain_resets(&mut lab, family)
            };
            let sender = (from_client, RST, 900, 0);
            let receiver = |seq| (!from_client, RST | ACK, seq, 900);
            assert_eq!(send_segment(ACK, 10), [sender, receiver(700)]);
            assert_eq!(send_segment(FIN | ACK, 0), [sender, receiver(700)]);
            // The segment may be a keepalive, which repeats the last sequence number.
            assert_eq!(send_segment(ACK, 0), [sender, receiver(700), receiver(701)]);
            assert_eq!(send_segment(ACK, 1), [sender, receiver(700), receiver(701)]);
            // The receiver needs no reset: it retransmits its SYN, which creates a session.
            assert_eq!(send_segment(SYN | ACK, 0), [sender]);
            assert_eq!(send_segment(RST | ACK, 0), []);
        }
    }
}

#[test]
fn sessionless_reset_uses_rules_of_both_directions() {
    let rule = |from: &str, to: &str, action: &str| match action {
        "" => String::new(),
        action => format!(
            "[[rule]]\nname = \"{from}\"\nfrom = \"{from}\"\nto = \"{to}\"\nsource = \"any\"\ndestination = \"any\"\n\
             application = \"any\"\naction = {action}\n"
        ),
    };
    let (permit, permit_with_rst, reject) = ("\"permit\"", "\"permit\"\ntcp_rst = true", "\"reject\"");
    for (forward_action, reverse_action, expects_resets) in [
        ("", "", false),
        (permit, "", false),
        (permit, permit, false),
        // The usual setup, with the reverse direction rejected. The permit rule has no `tcp_rst`, so no reset
        // is sent.
        (permit, reject, false),
        (permit_with_rst, "", true),
        ("", permit_with_rst, true),
        (permit, permit_with_rst, true),
        (reject, "", true),
        ("", reject, true),
        (reject, permit, true),
    ] {
        let zones = "[[zone]]\nname = \"outside\"\n[[zone]]\nname = \"inside\"\n";
        let policy =
            [zones, &rule("outside", "inside", forward_action), &rule("inside", "outside", reverse_action)]
                .concat();
        let mut lab = dual_stack_lab(&policy);
        let verdict = lab.verdict(OUT, segment(0, true, ACK, 700, 900, 10));
        assert_eq!(drop_reason(verdict), DropReason::TcpNoSession);
        assert_eq!(
            drain_resets(&mut lab, 0).len(),
            if expects_resets { 2 } else { 0 },
            "{forward_action} / {reverse_action}"
        );
    }
}

#[test]
fn receiver_reset_waits_for_neighbour() {
    // Fails if the packet is dropped immediately. After a long idle period, the neighbour is no longer
    // cached.
    let mut lab = dual_stack_lab(&tcp_rst_policy());
    set_dual_stack_routes(&mut lab, false);
    let frame = segment(1, true, ACK, 700, 900, 10);
    let next_hop = ip(HOST_ADDRESSES[1][1]);
    assert_eq!(lab.verdict(OUT, frame.clone()), Verdict::AwaitNeighbour { port: IN, next_hop });
    assert_eq!(drain_resets(&mut lab, 1), [(true, RST, 900, 0)]);
    let mut events = Vec::new();
    lab.engine.shard_state.take_events(|event| events.push(event));
    assert_eq!(events, [EngineEvent::NeighbourMissing { port: IN, next_hop }]);
    set_dual_stack_routes(&mut lab, true);
    assert_eq!(drop_reason(lab.verdict(OUT, frame)), DropReason::TcpNoSession);
    assert_eq!(drain_resets(&mut lab, 1), [(true, RST, 900, 0), (false, RST | ACK, 700, 900)]);
}

/// Opens a connection on which the client has sent 10 bytes and the server 20.
fn connect(lab: &mut EngineLab, family: usize) {
    for (from_client, flags, seq, ack, len) in [
        (true, SYN, 1000, 0, 0),
        (false, SYN | ACK, 5000, 1001, 0),
        (true, ACK, 1001, 5001, 10),
        (false, ACK, 5001, 1011, 20),
    ] {
        let verdict =
            lab.verdict(ingress_port(from_client), segment(family, from_client, flags, seq, ack, len));
        assert_eq!(verdict, Verdict::Transmit(ingress_port(!from_client)));
    }
}

/// The resets for [`connect`]'s connection, with the sequence numbers that each endpoint expects next.
const EXPECTED_RESETS: [ReceivedReset; 2] = [(true, RST | ACK, 5021, 1011), (false, RST | ACK, 1011, 5021)];

#[test]
fn j1_new_reject_rule_resets_both_endpoints() {
    // Fails if a rejected session ends without resets, whether a packet or the sweep detects it. Also fails
    // if `deny` sends resets.
    for family in [0, 1] {
        for by_packet in [true, false] {
            for (action, expected) in [("reject", &EXPECTED_RESETS[..]), ("deny", &[])] {
                let mut lab = dual_stack_lab(POLICY);
                connect(&mut lab, family);
                lab.set_policy(&policy_refusing_http(action));
                assert!(drain_resets(&mut lab, family).is_empty());
                if by_packet {
                    let verdict = lab.verdict(IN, segment(family, false, ACK, 5021, 1011, 5));
                    assert_eq!(drop_reason(verdict), DropReason::PolicyRevoked);
                } else {
                    lab.wait_ms(1_100);
                }
                assert_eq!(drain_resets(&mut lab, family), expected, "{action}, by a packet: {by_packet}");
                assert!(lab.sessions().is_empty());
                // An endpoint that missed the reset gets another one when it sends a segment, based on that
                // segment's numbers.
                lab.wait_ms(1_000);
                lab.verdict(IN, segment(family, false, ACK, 5021, 1011, 5));
                let repeated_resets = [(false, RST, 1011, 0), (true, RST | ACK, 5021, 1011)];
                assert_eq!(
                    drain_resets(&mut lab, family),
                    if expected.is_empty() { &[][..] } else { &repeated_resets }
                );
            }
        }
    }
}

#[test]
fn rejected_session_waits_for_neighbour() {
    // Fails if the session ends immediately. A node that forwards only one direction may never have resolved
    // the other endpoint.
    for by_packet in [true, false] {
        let mut lab = dual_stack_lab(POLICY);
        connect(&mut lab, 0);
        set_dual_stack_routes(&mut lab, false);
        lab.set_policy(&policy_refusing_http("reject"));
        if by_packet {
            let verdict = lab.verdict(OUT, segment(0, true, ACK, 1011, 5021, 5));
            assert_eq!(drop_reason(verdict), DropReason::PolicyRevoked);
        }
        lab.wait_ms(1_000);
        assert_eq!((drain_resets(&mut lab, 0).len(), lab.sessions().len()), (0, 1));
        set_dual_stack_routes(&mut lab, true);
        lab.wait_ms(1_100);
        assert_eq!(drain_resets(&mut lab, 0), EXPECTED_RESETS);
        assert!(lab.sessions().is_empty());
    }
    // The session still ends if the neighbour is never resolved.
    let mut lab = dual_stack_lab(POLICY);
    connect(&mut lab, 0);
    set_dual_stack_routes(&mut lab, false);
    lab.set_policy(&policy_refusing_http("reject"));
    lab.wait_ms(2_200);
    assert_eq!(drain_resets(&mut lab, 0), EXPECTED_RESETS[..1]);
    assert!(lab.sessions().is_empty());
}

#[test]
fn reject_handles_half_open_and_closed_sessions() {
    let mut half_open = dual_stack_lab(POLICY);
    half_open.verdict(OUT, segment(0, true, SYN, 1000, 0, 0));
    half_open.set_policy(&policy_refusing_http("reject"));
    half_open.wait_ms(1_100);
    // The client accepts its RST as the response to its SYN. A server whose SYN-ACK took another path accepts
    // its RST as the client's response.
    assert_eq!(drain_resets(&mut half_open, 0), [(true, RST | ACK, 0, 1001), (false, RST, 1001, 0)]);

    let mut closed = dual_stack_lab(POLICY);
    connect(&mut closed, 0);
    closed.verdict(IN, segment(0, false, RST, 5021, 0, 0));
    closed.set_policy(&policy_refusing_http("reject"));
    closed.wait_ms(1_100);
    assert!(closed.sessions().is_empty() && drain_resets(&mut closed, 0).is_empty(), "both know already");
}

#[test]
fn mass_reject_resets_are_rate_limited() {
    let mut lab = dual_stack_lab(POLICY);
    for port in 4000..4500 {
        lab.connect(port, 80);
    }
    lab.set_policy(&policy_refusing_http("reject"));
    lab.wait_ms(1_100);
    assert!(lab.sessions().is_empty());
    let counters = lab.engine.shard_state.counters();
    assert!((2..=130).contains(&counters.resets_sent), "{}", counters.resets_sent);
    assert_eq!(
        counters.resets_sent
            + counters.error_replies_rate_limited
            + lab.engine.forwarder.outbox().overflow_drops,
        1_000
    );
}

#[test]
fn only_session_owner_sends_resets() {
    // Fails if every node that has the session sends resets.
    let mut c = EngineCluster::new(2);
    connect(c.node(1), 0);
    c.replicate();
    for node in [1, 2] {
        c.node(node).set_policy(&policy_refusing_http("reject"));
    }
    let verdict = c.node(2).verdict(IN, segment(0, false, ACK, 5021, 1011, 5));
    assert_eq!(drop_reason(verdict), DropReason::PolicyRevoked);
    c.node(2).wait_ms(1_100);
    assert_eq!(drain_resets(c.node(2), 0), []);
    c.node(1).wait_ms(1_100);
    assert_eq!(drain_resets(c.node(1), 0), EXPECTED_RESETS);
    c.replicate();
    assert_eq!(c.session_counts(), [0, 0]);
}
