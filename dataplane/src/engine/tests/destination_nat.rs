//! Tests for port forwarding, static NAT and hairpin NAT. The client is on the public side (`OUT`), and the
//! server is on the private side (`IN`).

use super::ftp::{PASV_REPLY, session_by_port, syn};
use super::nat::{packet_for_tuple, parse_output, tuple};
use super::*;
use crate::addr::Tuple;
use crate::group::{ActiveGroups, GroupId, VirtualAddress, VirtualAddresses};
use crate::packet::L4;

/// The public address, and the source address for hairpinned flows from the server's network.
const PUBLIC_ADDRESS: &str = "192.0.2.1";
const HAIRPIN_SOURCE: &str = "10.2.0.100";
/// A public address dedicated to one host by static NAT.
const STATIC_PUBLIC: &str = "192.0.2.20";

const WEB_PORT_FORWARD: &str = r#"
[[destination_nat]]
name = "web"
destination = "192.0.2.1"
protocol = "tcp"
destination_port = "8443-8444"
address = "10.2.0.2"
port = 443
"#;
const MAIL_STATIC_NAT: &str = r#"
[[static_nat]]
name = "mail"
zone = "outside"
outside = "192.0.2.20"
inside = "10.2.0.2"
"#;

fn policy_with_nat(tables: &str) -> String {
    let inside_rule = "[[rule]]\nname = \"back\"\nfrom = \"inside\"\nto = \"any\"\nsource = \"any\"\ndestination = \"any\"\napplication = \"any\"\naction = \"permit\"";
    let group = format!(
        "[[group]]\nid = 1\naddresses = {{ outside = [\"{PUBLIC_ADDRESS}\", \"{STATIC_PUBLIC}\"], inside = \"{HAIRPIN_SOURCE}\" }}"
    );
    format!("{POLICY}\n{inside_rule}\n{group}\n{tables}")
}

fn lab_with_nat(tables: &str) -> EngineLab {
    let mut lab = EngineLab::new(&policy_with_nat(tables), 1000);
    lab.engine.forwarder.set_shared_active_groups(Arc::<ActiveGroups>::default());
    let addresses = [(OUT, PUBLIC_ADDRESS), (OUT, STATIC_PUBLIC), (IN, HAIRPIN_SOURCE)]
        .map(|(port, address)| VirtualAddress { group: GroupId(1), port, address: ip(address) });
    let virtual_addresses =
        Arc::new(VirtualAddresses { addresses: addresses.to_vec(), ..VirtualAddresses::default() });
    lab.engine.forwarder.set_virtual_addresses(&mut lab.engine.shard_state, virtual_addresses);
    lab
}

fn opposite_port(port: PortId) -> PortId {
    if port == IN { OUT } else { IN }
}

/// Sends a TCP segment or UDP datagram, and returns the verdict and the outgoing tuple.
fn send_packet(
    lab: &mut EngineLab,
    port: PortId,
    sent: &Tuple,
    flags: u8,
    seq_ack: (u32, u32),
) -> (Verdict, Tuple) {
    let (verdict, frame) = lab.process(port, packet_for_tuple(sent, flags, seq_ack));
    (verdict, parse_output(&frame).tuple)
}

// Fails if the server is unreachable, the client sees the server's real address, or a port without a forward
// is reachable.
#[test]
fn port_forward_reaches_server() {
    let mut lab = lab_with_nat(WEB_PORT_FORWARD);
    let public = tuple(CLIENT, 5000, PUBLIC_ADDRESS, 8444, proto::TCP);
    let real = tuple(CLIENT, 5000, SERVER, 444, proto::TCP);
    for (port, sent, flags, seq_ack, expected) in [
        (OUT, public, SYN, (1000, 0), real),
        (IN, real.reversed(), SYN | ACK, (5000, 1001), public.reversed()),
        (OUT, public, ACK, (1001, 5001), real),
        (IN, real.reversed(), ACK, (5001, 1101), public.reversed()),
    ] {
        let output = send_packet(&mut lab, port, &sent, flags, seq_ack);
        assert_eq!(output, (Verdict::Transmit(opposite_port(port)), expected));
    }
    let session = lab.only_session();
    assert_eq!(session.state, State::Established);
    assert_eq!([session.directions[0].tuple, session.directions[1].tuple], [public, real.reversed()]);
    assert_eq!([session.directions[0].egress, session.directions[1].egress], [Some(IN), Some(OUT)]);
    let unknown = tuple(CLIENT, 5000, PUBLIC_ADDRESS, 8445, proto::TCP);
    assert_eq!(
        drop_reason(lab.verdict(OUT, packet_for_tuple(&unknown, SYN, (1, 0)))),
        DropReason::NatMismatch
    );
}

// Fails if a port forward on the node's interface address does not reach the server.
#[test]
fn port_forward_on_interface_address() {
    let mut lab = lab_with_nat(&WEB_PORT_FORWARD.replace("\"192.0.2.1\"", "\"interface\""));
    let public = tuple(CLIENT, 5000, "10.1.0.1", 8443, proto::TCP);
    let real = tuple(CLIENT, 5000, SERVER, 443, proto::TCP);
    assert_eq!(send_packet(&mut lab, OUT, &public, SYN, (1000, 0)), (Verdict::Transmit(IN), real));
    let reply = send_packet(&mut lab, IN, &real.reversed(), SYN | ACK, (5000, 1001));
    assert_eq!(reply, (Verdict::Transmit(OUT), public.reversed()));
}

// Fails if rules match the public address, or if the reset does not come from the address that the client
// connected to.
#[test]
fn rules_match_server_address_after_dnat() {
    let tables = WEB_PORT_FORWARD.replace("port = 443", "port = 22").replace("8443-8444", "8443-8445");
    let mut lab = lab_with_nat(&tables);
    // Port 8444 maps to telnet, which a rule rejects.
    let public = tuple(CLIENT, 5000, PUBLIC_ADDRESS, 8444, proto::TCP);
    assert_eq!(
        drop_reason(lab.verdict(OUT, packet_for_tuple(&public, SYN, (1, 0)))),
        DropReason::PolicyReject
    );
    let responses: Vec<_> = lab
        .engine
        .forwarder
        .outbox()
        .packets_to_transmit()
        .map(|(port, frame)| (port, parse_output(frame).tuple))
        .collect();
    assert_eq!(responses, [(OUT, public.reversed())]);
}

// Fails if an ICMP error about a forwarded flow is dropped, or reveals an internal address to the client.
#[test]
fn icmp_errors_are_translated_for_receiver() {
    let mut lab = lab_with_nat(&WEB_PORT_FORWARD.replace("tcp", "udp"));
    let (public, real) =
        (tuple(CLIENT, 4000, PUBLIC_ADDRESS, 8443, proto::UDP), tuple(CLIENT, 4000, SERVER, 443, proto::UDP));
    let (verdict, query) = lab.process(OUT, packet_for_tuple(&public, 0, (0, 0)));
    assert_eq!((verdict, parse_output(&query).tuple), (Verdict::Transmit(IN), real));
    let (_, reply) = lab.process(IN, packet_for_tuple(&real.reversed(), 0, (0, 0)));
    for (port, from, to, offending, expected_src, expected_dst, quoted) in [
        // An internal router reports an error about the client's packet.
        (IN, "10.2.0.77", CLIENT, &query, PUBLIC_ADDRESS, CLIENT, public),
        // An external router reports an error about the server's packet.
        (OUT, "10.1.0.77", PUBLIC_ADDRESS, &reply, "10.1.0.77", SERVER, real.reversed()),
    ] {
        let (verdict, error) = lab.process(port, icmp_error(from, to, 11, 0, offending));
        let error = parse_output(&error);
        assert_eq!(
            (verdict, error.tuple.src, error.tuple.dst),
            (Verdict::Transmit(opposite_port(port)), ip(expected_src), ip(expected_dst))
        );
        assert!(matches!(error.l4_info, L4::IcmpError(e) if e.quoted_tuple == quoted), "{:?}", error.l4_info);
    }
    // A port unreachable error from the server itself ends the session.
    let (verdict, error) = lab.process(IN, icmp_error(SERVER, CLIENT, 3, 3, &query));
    assert_eq!((verdict, parse_output(&error).tuple.src), (Verdict::Transmit(OUT), ip(PUBLIC_ADDRESS)));
    lab.wait_ms(5_000);
    assert_eq!(lab.sessions(), []);
}

// Fails without hairpin NAT: a host on the server's network would get replies directly from the server's real
// address.
#[test]
fn hairpin_flow_gets_source_nat() {
    let mut lab = lab_with_nat(WEB_PORT_FORWARD);
    let public = tuple(SERVER, 5000, PUBLIC_ADDRESS, 8443, proto::TCP);
    let (verdict, real) = send_packet(&mut lab, IN, &public, SYN, (1000, 0));
    assert_eq!(
        (verdict, real.src, real.dst, real.dst_port),
        (Verdict::Transmit(IN), ip(HAIRPIN_SOURCE), ip(SERVER), 443)
    );
    let reply = send_packet(&mut lab, IN, &real.reversed(), SYN | ACK, (5000, 1001));
    assert_eq!(reply, (Verdict::Transmit(IN), public.reversed()));
}

// Fails if replies are mixed up when a client connects from one port to both the real and the public address.
#[test]
fn direct_and_forwarded_flows_get_distinct_tuples() {
    let mut lab = lab_with_nat(WEB_PORT_FORWARD);
    let (direct, public) =
        (tuple(CLIENT, 5000, SERVER, 443, proto::TCP), tuple(CLIENT, 5000, PUBLIC_ADDRESS, 8443, proto::TCP));
    for order in [[direct, public], [public, direct]] {
        let outputs = order.map(|sent| send_packet(&mut lab, OUT, &sent, SYN, (1000, 0)));
        assert_eq!(outputs[0], (Verdict::Transmit(IN), direct));
        assert_eq!(
            (outputs[1].0, outputs[1].1.src, outputs[1].1.dst),
            (Verdict::Transmit(IN), ip(CLIENT), ip(SERVER))
        );
        for ((_, real), sent) in outputs.into_iter().zip(order) {
            let reply = send_packet(&mut lab, IN, &real.reversed(), SYN | ACK, (5000, 1001));
            assert_eq!(reply, (Verdict::Transmit(OUT), sent.reversed()));
        }
        lab.wait_ms(30_000);
        assert_eq!(lab.sessions(), []);
    }
}

// Fails if a direct connection keeps a changed port after the engine has stopped translating its replies.
#[test]
fn changed_port_ends_with_port_forward() {
    for remaining_nat in ["", &WEB_PORT_FORWARD.replace(SERVER, "10.2.0.9")] {
        let mut lab = lab_with_nat(WEB_PORT_FORWARD);
        for (address, port) in [(PUBLIC_ADDRESS, 8443), (SERVER, 443)] {
            send_packet(&mut lab, OUT, &tuple(CLIENT, 5000, address, port, proto::TCP), SYN, (1000, 0));
        }
        assert_eq!(lab.sessions().len(), 2);
        lab.set_policy(&policy_with_nat(remaining_nat));
        lab.wait_ms(2_000);
        assert_eq!(lab.sessions(), []);
    }
}

// Fails if a client that reconnects from the same port is treated as a tuple conflict.
#[test]
fn reconnect_reuses_tuple_of_closed_session() {
    let mut lab = lab_with_nat(WEB_PORT_FORWARD);
    let (public, real) =
        (tuple(CLIENT, 5000, PUBLIC_ADDRESS, 8443, proto::TCP), tuple(CLIENT, 5000, SERVER, 443, proto::TCP));
    for (port, sent, flags, seq_ack) in [
        (OUT, public, SYN, (1000, 0)),
        (IN, real.reversed(), SYN | ACK, (5000, 1001)),
        (OUT, public, FIN | ACK, (1001, 5001)),
        (IN, real.reversed(), FIN | ACK, (5001, 1102)),
    ] {
        assert_eq!(
            lab.verdict(port, packet_for_tuple(&sent, flags, seq_ack)),
            Verdict::Transmit(opposite_port(port))
        );
    }
    let reconnect = send_packet(&mut lab, OUT, &public, SYN, (900_000, 0));
    assert_eq!(reconnect, (Verdict::Transmit(IN), real));
    assert_eq!(lab.only_session().state, State::SynSent);
}

// Fails if static NAT translates ports, works in only one direction, or handles only protocols with ports.
#[test]
fn static_nat_translates_both_directions() {
    let mut lab = lab_with_nat(MAIL_STATIC_NAT);
    for protocol in [proto::TCP, proto::UDP, proto::GRE] {
        let (sport, dport) = if protocol == proto::GRE { (0, 0) } else { (4000, 25) };
        let flags = if protocol == proto::TCP { SYN } else { 0 };
        let public = tuple(CLIENT, sport, STATIC_PUBLIC, dport, protocol);
        let real = tuple(CLIENT, sport, SERVER, dport, protocol);
        let frame = |t: &Tuple| match protocol {
            proto::GRE => {
                ipv4(&t.src.to_string(), &t.dst.to_string(), 64, protocol, None, &[0, 0, 8, 0, 7, 7])
            }
            _ => packet_for_tuple(t, flags, (1000, 0)),
        };
        let (verdict, sent) = lab.process(OUT, frame(&public));
        assert_eq!((verdict, parse_output(&sent).tuple), (Verdict::Transmit(IN), real), "{protocol}");
        if protocol != proto::TCP {
            let (verdict, sent) = lab.process(IN, frame(&real.reversed()));
            assert_eq!(
                (verdict, parse_output(&sent).tuple),
                (Verdict::Transmit(OUT), public.reversed()),
                "{protocol}"
            );
        }
        // A flow initiated by the host.
        let outbound = Tuple { src_port: sport / 2, ..real.reversed() };
        let (verdict, sent) = lab.process(IN, frame(&outbound));
        let expected = Tuple { src: ip(STATIC_PUBLIC), ..outbound };
        assert_eq!((verdict, parse_output(&sent).tuple), (Verdict::Transmit(OUT), expected), "{protocol}");
    }
    let (verdict, ping) = lab.process(OUT, echo(CLIENT, STATIC_PUBLIC, false, 7));
    assert_eq!((verdict, parse_output(&ping).tuple.dst), (Verdict::Transmit(IN), ip(SERVER)));
    let (verdict, pong) = lab.process(IN, echo(SERVER, CLIENT, true, 7));
    assert_eq!((verdict, parse_output(&pong).tuple.src), (Verdict::Transmit(OUT), ip(STATIC_PUBLIC)));
}

// Fails if a session survives a change of its port forward's target, or ends on a change that does not affect
// it.
#[test]
fn session_ends_when_forward_target_changes() {
    let mut lab = lab_with_nat(WEB_PORT_FORWARD);
    let public = tuple(CLIENT, 5000, PUBLIC_ADDRESS, 8443, proto::TCP);
    let direct = tuple(CLIENT, 5001, SERVER, 443, proto::TCP);
    [public, direct].iter().for_each(|sent| drop(lab.process(OUT, packet_for_tuple(sent, SYN, (1000, 0)))));
    lab.set_policy(&policy_with_nat(WEB_PORT_FORWARD).replace("name = \"web\"", "name = \"shop\""));
    lab.wait_ms(2_000);
    assert_eq!(lab.sessions().len(), 2);
    lab.set_policy(&policy_with_nat(WEB_PORT_FORWARD).replace("port = 443", "port = 444"));
    lab.wait_ms(2_000);
    assert_eq!(lab.only_session().directions[0].tuple, direct);
    lab.set_policy(POLICY);
    let reply = send_packet(&mut lab, IN, &direct.reversed(), SYN | ACK, (5000, 1001));
    assert_eq!(reply, (Verdict::Transmit(OUT), direct.reversed()));
}

// Fails if FTP data connections to a forwarded server are blocked, or if the client is given an unreachable
// address.
#[test]
fn ftp_data_uses_nat_of_control_connection() {
    let mut lab = lab_with_nat(WEB_PORT_FORWARD);
    // Permit only the control connection.
    let tables = WEB_PORT_FORWARD.replace("\"8443-8444\"", "2121").replace("443", "21");
    let ftp_application =
        "\n[[application]]\nname = \"files\"\nprotocol = \"tcp\"\ndestination_port = 21\nalg = \"ftp\"\n";
    let control_only = policy_with_nat(&tables)
        .replace("application = [\"any\"]", "application = [\"files\"]")
        + ftp_application;
    lab.set_policy(&control_only.replace("to = \"any\"", "to = \"inside\""));
    let public = tuple(CLIENT, 4000, PUBLIC_ADDRESS, 2121, proto::TCP);
    let real = tuple(CLIENT, 4000, SERVER, 21, proto::TCP);
    for (port, sent, flags, seq_ack) in
        [(OUT, public, SYN, (1000, 0)), (IN, real.reversed(), SYN | ACK, (5000, 1001))]
    {
        assert_eq!(
            lab.verdict(port, packet_for_tuple(&sent, flags, seq_ack)),
            Verdict::Transmit(opposite_port(port))
        );
    }
    let send_line = |lab: &mut EngineLab, port, flow: &Tuple, (seq, ack): (u32, u32), text: &str| {
        let mut segment = [flow.src_port.to_be_bytes(), flow.dst_port.to_be_bytes()].concat();
        segment.extend([seq.to_be_bytes(), ack.to_be_bytes()].concat());
        segment.extend([0x50, ACK, 0xea, 0x60, 0, 0, 0, 0]);
        segment.extend(text.bytes());
        let sent = ipv4(&flow.src.to_string(), &flow.dst.to_string(), 64, proto::TCP, Some(16), &segment);
        let (verdict, frame) = lab.process(port, sent);
        assert_eq!(verdict, Verdict::Transmit(opposite_port(port)));
        // Parsing verifies the checksum.
        parse_output(&frame);
        String::from_utf8(frame[54..].to_vec()).unwrap()
    };
    send_line(&mut lab, OUT, &public, (1001, 5001), "PASV\r\n");
    // The second iteration is a retransmission.
    for _ in 0..2 {
        let rewritten = send_line(&mut lab, IN, &real.reversed(), (5001, 1007), PASV_REPLY);
        assert_eq!(rewritten, "227 Entering Passive Mode (192,0,2,1,195,80)\r\n");
    }
    let (verdict, data) = lab.process(OUT, syn(CLIENT, 6000, PUBLIC_ADDRESS, 50_000));
    let expected = tuple(CLIENT, 6000, SERVER, 50_000, proto::TCP);
    assert_eq!((verdict, parse_output(&data).tuple), (Verdict::Transmit(IN), expected));
    let control = session_by_port(&lab, 2121).map(|control| control.id);
    assert_eq!(session_by_port(&lab, 50_000).unwrap().ftp_control_session, control);
    send_line(&mut lab, OUT, &public, (1007, 5047), "PORT 10,1,0,2,195,81\r\n");
    let (verdict, data) = lab.process(IN, syn(SERVER, 20, CLIENT, 50_001));
    let expected = tuple(PUBLIC_ADDRESS, 20, CLIENT, 50_001, proto::TCP);
    assert_eq!((verdict, parse_output(&data).tuple), (Verdict::Transmit(OUT), expected));
    lab.wait_ms(5_000);
    assert_eq!(session_by_port(&lab, 50_001).unwrap().ftp_control_session, control);
}

// Fails if an ICMP error about a published server's reply is addressed to the public address.
#[test]
fn too_big_error_reaches_real_server() {
    let mut lab = lab_with_nat(MAIL_STATIC_NAT);
    lab.set_routes(RoutingSetup { inside_mtu: 9000, ..RoutingSetup::default() });
    let public = tuple(CLIENT, 5000, STATIC_PUBLIC, 53, proto::UDP);
    assert_eq!(send_packet(&mut lab, OUT, &public, 0, (0, 0)).0, Verdict::Transmit(IN));
    assert_eq!(drop_reason(lab.verdict(IN, udp(false, 5000, 53, 8000))), DropReason::TooBig);
    let (port, error) = lab.engine.forwarder.outbox().packets_to_transmit().next().unwrap();
    assert_eq!((port, parse_output(error).tuple.dst), (IN, ip(SERVER)));
}

#[test]
fn local_addresses_are_shared_only_in_zones_that_nat_uses() {
    let masquerade = "[[source_nat]]\nname = \"out\"\nto = \"outside\"\naddress = \"interface\"\n";
    for (tables, expected) in [
        (WEB_PORT_FORWARD.to_owned(), [false, false]),
        (masquerade.to_owned(), [true, false]),
        (format!("{masquerade}{WEB_PORT_FORWARD}from = \"outside\""), [true, false]),
        (format!("{masquerade}{WEB_PORT_FORWARD}"), [true, true]),
        (format!("{masquerade}{MAIL_STATIC_NAT}"), [true, true]),
    ] {
        let lab = lab_with_nat(&tables);
        let nat = lab.engine.shard_state.nat.nat_rules().unwrap();
        let zones = ["outside", "inside"].map(|name| lab.names.find_zone(name));
        assert_eq!(zones.map(|zone| nat.shares_local_addresses_in(zone)), expected, "{tables}");
    }
}
