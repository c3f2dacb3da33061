//! Tests for port forwarding, static NAT and hairpin NAT. The client is on the public side (`OUT`), and the
//! server is on the private side (`IN`).

use super::ftp::{PASSIVE, session, syn};
use super::nat::{between, left, tuple};
use super::*;
use crate::addr::Tuple;
use crate::group::{GroupId, Holding, VirtualAddress, VirtualAddresses};
use crate::packet::L4;

/// The public address, and the source address for hairpinned flows from the server's network.
const PUBLIC: &str = "192.0.2.1";
const INSIDE: &str = "10.2.0.100";
/// A public address dedicated to one host by static NAT.
const OWN: &str = "192.0.2.20";

const WEB: &str = r#"
[[destination_nat]]
name = "web"
destination = "192.0.2.1"
protocol = "tcp"
destination_port = "8443-8444"
address = "10.2.0.2"
port = 443
"#;
const MAIL: &str = r#"
[[static_nat]]
name = "mail"
zone = "outside"
outside = "192.0.2.20"
inside = "10.2.0.2"
"#;

fn policy(tables: &str) -> String {
    let back = "[[rule]]\nname = \"back\"\nfrom = \"inside\"\nto = \"any\"\nsource = \"any\"\ndestination = \"any\"\napplication = \"any\"\naction = \"permit\"";
    let group = format!(
        "[[group]]\nid = 1\naddresses = {{ outside = [\"{PUBLIC}\", \"{OWN}\"], inside = \"{INSIDE}\" }}"
    );
    format!("{POLICY}\n{back}\n{group}\n{tables}")
}

fn lab(tables: &str) -> EngineLab {
    let mut lab = EngineLab::new(&policy(tables), 1000);
    lab.engine.forwarder.share_holding(Arc::<Holding>::default());
    let addresses = [(OUT, PUBLIC), (OUT, OWN), (IN, INSIDE)].map(|(port, address)| VirtualAddress {
        group: GroupId(1),
        port,
        address: ip(address),
    });
    let all = Arc::new(VirtualAddresses { addresses: addresses.to_vec(), advertised: Vec::new() });
    lab.engine.forwarder.set_virtual_addresses(&mut lab.engine.book, all);
    lab
}

fn other(port: PortId) -> PortId {
    if port == IN { OUT } else { IN }
}

/// Sends a TCP segment or UDP datagram, and returns the verdict and the outgoing tuple.
fn arrives(
    lab: &mut EngineLab,
    port: PortId,
    sent: &Tuple,
    flags: u8,
    numbers: (u32, u32),
) -> (Verdict, Tuple) {
    let (verdict, frame) = lab.pass(port, between(sent, flags, numbers));
    (verdict, left(&frame).tuple)
}

// Fails if the server is unreachable, the client sees the server's real address, or a port without a forward
// is reachable.
#[test]
fn clients_reach_a_server_by_the_outside_address() {
    let mut lab = lab(WEB);
    let named = tuple(CLIENT, 5000, PUBLIC, 8444, proto::TCP);
    let real = tuple(CLIENT, 5000, SERVER, 444, proto::TCP);
    for (port, sent, flags, numbers, left) in [
        (OUT, named, SYN, (1000, 0), real),
        (IN, real.reversed(), SYN | ACK, (5000, 1001), named.reversed()),
        (OUT, named, ACK, (1001, 5001), real),
        (IN, real.reversed(), ACK, (5001, 1101), named.reversed()),
    ] {
        let arrived = arrives(&mut lab, port, &sent, flags, numbers);
        assert_eq!(arrived, (Verdict::Transmit(other(port)), left));
    }
    let session = lab.only();
    assert_eq!(session.state, State::Established);
    assert_eq!([session.wings[0].tuple, session.wings[1].tuple], [named, real.reversed()]);
    assert_eq!([session.wings[0].egress, session.wings[1].egress], [Some(IN), Some(OUT)]);
    let unknown = tuple(CLIENT, 5000, PUBLIC, 8445, proto::TCP);
    assert_eq!(dropped(lab.verdict(OUT, between(&unknown, SYN, (1, 0)))), DropReason::NatMismatch);
}

// Fails if a port forward on the node's interface address does not reach the server.
#[test]
fn the_address_of_an_interface_leads_to_a_server() {
    let mut lab = lab(&WEB.replace("\"192.0.2.1\"", "\"interface\""));
    let named = tuple(CLIENT, 5000, "10.1.0.1", 8443, proto::TCP);
    let real = tuple(CLIENT, 5000, SERVER, 443, proto::TCP);
    assert_eq!(arrives(&mut lab, OUT, &named, SYN, (1000, 0)), (Verdict::Transmit(IN), real));
    let back = arrives(&mut lab, IN, &real.reversed(), SYN | ACK, (5000, 1001));
    assert_eq!(back, (Verdict::Transmit(OUT), named.reversed()));
}

// Fails if rules match the public address, or if the reset does not come from the address that the client
// connected to.
#[test]
fn rules_see_the_real_server_and_clients_do_not() {
    let tables = WEB.replace("port = 443", "port = 22").replace("8443-8444", "8443-8445");
    let mut lab = lab(&tables);
    // Port 8444 maps to telnet, which a rule rejects.
    let named = tuple(CLIENT, 5000, PUBLIC, 8444, proto::TCP);
    assert_eq!(dropped(lab.verdict(OUT, between(&named, SYN, (1, 0)))), DropReason::PolicyReject);
    let answers: Vec<_> =
        lab.engine.forwarder.outbox().iter().map(|(port, frame)| (port, left(frame).tuple)).collect();
    assert_eq!(answers, [(OUT, named.reversed())]);
}

// Fails if an ICMP error about a forwarded flow is dropped, or reveals an internal address to the client.
#[test]
fn errors_name_the_ends_that_their_receiver_knows() {
    let mut lab = lab(&WEB.replace("tcp", "udp"));
    let (named, real) =
        (tuple(CLIENT, 4000, PUBLIC, 8443, proto::UDP), tuple(CLIENT, 4000, SERVER, 443, proto::UDP));
    let (verdict, query) = lab.pass(OUT, between(&named, 0, (0, 0)));
    assert_eq!((verdict, left(&query).tuple), (Verdict::Transmit(IN), real));
    let (_, answer) = lab.pass(IN, between(&real.reversed(), 0, (0, 0)));
    for (port, from, to, about, seen_from, seen_to, quoted) in [
        // An internal router reports an error about the client's packet.
        (IN, "10.2.0.77", CLIENT, &query, PUBLIC, CLIENT, named),
        // An external router reports an error about the server's packet.
        (OUT, "10.1.0.77", PUBLIC, &answer, "10.1.0.77", SERVER, real.reversed()),
    ] {
        let (verdict, error) = lab.pass(port, icmp_error(from, to, 11, 0, about));
        let error = left(&error);
        assert_eq!(
            (verdict, error.tuple.src, error.tuple.dst),
            (Verdict::Transmit(other(port)), ip(seen_from), ip(seen_to))
        );
        assert!(matches!(error.l4_info, L4::IcmpError(e) if e.embedded == quoted), "{:?}", error.l4_info);
    }
    // A port unreachable error from the server itself ends the session.
    let (verdict, error) = lab.pass(IN, icmp_error(SERVER, CLIENT, 3, 3, &query));
    assert_eq!((verdict, left(&error).tuple.src), (Verdict::Transmit(OUT), ip(PUBLIC)));
    assert_eq!(lab.sessions(), []);
}

// Fails without hairpin NAT: a host on the server's network would get replies directly from the server's real
// address.
#[test]
fn a_host_beside_the_server_reaches_it_by_the_outside_address() {
    let mut lab = lab(WEB);
    let named = tuple(SERVER, 5000, PUBLIC, 8443, proto::TCP);
    let (verdict, real) = arrives(&mut lab, IN, &named, SYN, (1000, 0));
    assert_eq!(
        (verdict, real.src, real.dst, real.dst_port),
        (Verdict::Transmit(IN), ip(INSIDE), ip(SERVER), 443)
    );
    let back = arrives(&mut lab, IN, &real.reversed(), SYN | ACK, (5000, 1001));
    assert_eq!(back, (Verdict::Transmit(IN), named.reversed()));
}

// Fails if replies are mixed up when a client connects from one port to both the real and the public address.
#[test]
fn two_flows_never_leave_with_the_same_ends() {
    let mut lab = lab(WEB);
    let (direct, named) =
        (tuple(CLIENT, 5000, SERVER, 443, proto::TCP), tuple(CLIENT, 5000, PUBLIC, 8443, proto::TCP));
    for order in [[direct, named], [named, direct]] {
        let left = order.map(|sent| arrives(&mut lab, OUT, &sent, SYN, (1000, 0)));
        assert_eq!(left[0], (Verdict::Transmit(IN), direct));
        assert_eq!(
            (left[1].0, left[1].1.src, left[1].1.dst),
            (Verdict::Transmit(IN), ip(INSIDE), ip(SERVER))
        );
        for ((_, real), sent) in left.into_iter().zip(order) {
            let back = arrives(&mut lab, IN, &real.reversed(), SYN | ACK, (5000, 1001));
            assert_eq!(back, (Verdict::Transmit(OUT), sent.reversed()));
        }
        lab.wait_ms(30_000);
        assert_eq!(lab.sessions(), []);
    }
}

// Fails if a client that reconnects from the same port is treated as a tuple conflict.
#[test]
fn a_new_connection_keeps_the_ends_of_the_closed_one() {
    let mut lab = lab(WEB);
    let (named, real) =
        (tuple(CLIENT, 5000, PUBLIC, 8443, proto::TCP), tuple(CLIENT, 5000, SERVER, 443, proto::TCP));
    for (port, sent, flags, numbers) in [
        (OUT, named, SYN, (1000, 0)),
        (IN, real.reversed(), SYN | ACK, (5000, 1001)),
        (OUT, named, FIN | ACK, (1001, 5001)),
        (IN, real.reversed(), FIN | ACK, (5001, 1102)),
    ] {
        assert_eq!(lab.verdict(port, between(&sent, flags, numbers)), Verdict::Transmit(other(port)));
    }
    let again = arrives(&mut lab, OUT, &named, SYN, (900_000, 0));
    assert_eq!(again, (Verdict::Transmit(IN), real));
    assert_eq!(lab.only().state, State::SynSent);
}

// Fails if static NAT translates ports, works in only one direction, or handles only protocols with ports.
#[test]
fn a_host_has_an_outside_address_for_itself() {
    let mut lab = lab(MAIL);
    for protocol in [proto::TCP, proto::UDP, proto::GRE] {
        let (sport, dport) = if protocol == proto::GRE { (0, 0) } else { (4000, 25) };
        let flags = if protocol == proto::TCP { SYN } else { 0 };
        let named = tuple(CLIENT, sport, OWN, dport, protocol);
        let real = tuple(CLIENT, sport, SERVER, dport, protocol);
        let frame = |t: &Tuple| match protocol {
            proto::GRE => {
                ipv4(&t.src.to_string(), &t.dst.to_string(), 64, protocol, None, &[0, 0, 8, 0, 7, 7])
            }
            _ => between(t, flags, (1000, 0)),
        };
        let (verdict, sent) = lab.pass(OUT, frame(&named));
        assert_eq!((verdict, left(&sent).tuple), (Verdict::Transmit(IN), real), "{protocol}");
        if protocol != proto::TCP {
            let (verdict, sent) = lab.pass(IN, frame(&real.reversed()));
            assert_eq!(
                (verdict, left(&sent).tuple),
                (Verdict::Transmit(OUT), named.reversed()),
                "{protocol}"
            );
        }
        // A flow initiated by the host.
        let own = Tuple { src_port: sport / 2, ..real.reversed() };
        let (verdict, sent) = lab.pass(IN, frame(&own));
        let seen = Tuple { src: ip(OWN), ..own };
        assert_eq!((verdict, left(&sent).tuple), (Verdict::Transmit(OUT), seen), "{protocol}");
    }
    let (verdict, ping) = lab.pass(OUT, echo(CLIENT, OWN, false, 7));
    assert_eq!((verdict, left(&ping).tuple.dst), (Verdict::Transmit(IN), ip(SERVER)));
    let (verdict, pong) = lab.pass(IN, echo(SERVER, CLIENT, true, 7));
    assert_eq!((verdict, left(&pong).tuple.src), (Verdict::Transmit(OUT), ip(OWN)));
}

// Fails if a session survives a change of its port forward's target, or ends on a change that does not affect
// it.
#[test]
fn a_session_ends_once_its_address_leads_elsewhere() {
    let mut lab = lab(WEB);
    let named = tuple(CLIENT, 5000, PUBLIC, 8443, proto::TCP);
    let direct = tuple(CLIENT, 5001, SERVER, 443, proto::TCP);
    [named, direct].iter().for_each(|sent| drop(lab.pass(OUT, between(sent, SYN, (1000, 0)))));
    lab.policy(&policy(WEB).replace("name = \"web\"", "name = \"shop\""));
    lab.wait_ms(2_000);
    assert_eq!(lab.sessions().len(), 2);
    lab.policy(&policy(WEB).replace("port = 443", "port = 444"));
    lab.wait_ms(2_000);
    assert_eq!(lab.only().wings[0].tuple, direct);
    lab.policy(POLICY);
    let back = arrives(&mut lab, IN, &direct.reversed(), SYN | ACK, (5000, 1001));
    assert_eq!(back, (Verdict::Transmit(OUT), direct.reversed()));
}

// Fails if FTP data connections to a forwarded server are blocked, or if the client is given an unreachable
// address.
#[test]
fn ftp_data_goes_the_way_of_its_control_connection() {
    let mut lab = lab(WEB);
    // Permit only the control connection.
    let tables = WEB.replace("\"8443-8444\"", "2121").replace("443", "21");
    let files =
        "\n[[application]]\nname = \"files\"\nprotocol = \"tcp\"\ndestination_port = 21\nalg = \"ftp\"\n";
    let only = policy(&tables).replace("application = [\"any\"]", "application = [\"files\"]") + files;
    lab.policy(&only.replace("to = \"any\"", "to = \"inside\""));
    let named = tuple(CLIENT, 4000, PUBLIC, 2121, proto::TCP);
    let real = tuple(CLIENT, 4000, SERVER, 21, proto::TCP);
    for (port, sent, flags, numbers) in
        [(OUT, named, SYN, (1000, 0)), (IN, real.reversed(), SYN | ACK, (5000, 1001))]
    {
        assert_eq!(lab.verdict(port, between(&sent, flags, numbers)), Verdict::Transmit(other(port)));
    }
    let say = |lab: &mut EngineLab, port, ends: &Tuple, (seq, ack): (u32, u32), text: &str| {
        let mut segment = [ends.src_port.to_be_bytes(), ends.dst_port.to_be_bytes()].concat();
        segment.extend([seq.to_be_bytes(), ack.to_be_bytes()].concat());
        segment.extend([0x50, ACK, 0xea, 0x60, 0, 0, 0, 0]);
        segment.extend(text.bytes());
        let sent = ipv4(&ends.src.to_string(), &ends.dst.to_string(), 64, proto::TCP, Some(16), &segment);
        let (verdict, frame) = lab.pass(port, sent);
        assert_eq!(verdict, Verdict::Transmit(other(port)));
        // Parsing verifies the checksum.
        left(&frame);
        String::from_utf8(frame[54..].to_vec()).unwrap()
    };
    say(&mut lab, OUT, &named, (1001, 5001), "PASV\r\n");
    // The second iteration is a retransmission.
    for _ in 0..2 {
        let said = say(&mut lab, IN, &real.reversed(), (5001, 1007), PASSIVE);
        assert_eq!(said, "227 Entering Passive Mode (192,0,2,1,195,80)\r\n");
    }
    let (verdict, data) = lab.pass(OUT, syn(CLIENT, 6000, PUBLIC, 50_000));
    let expected = tuple(CLIENT, 6000, SERVER, 50_000, proto::TCP);
    assert_eq!((verdict, left(&data).tuple), (Verdict::Transmit(IN), expected));
    let control = session(&lab, 2121).map(|control| control.id);
    assert_eq!(session(&lab, 50_000).unwrap().parent, control);
    say(&mut lab, OUT, &named, (1007, 5047), "PORT 10,1,0,2,195,81\r\n");
    let (verdict, data) = lab.pass(IN, syn(SERVER, 20, CLIENT, 50_001));
    let expected = tuple(PUBLIC, 20, CLIENT, 50_001, proto::TCP);
    assert_eq!((verdict, left(&data).tuple), (Verdict::Transmit(OUT), expected));
    lab.wait_ms(5_000);
    assert_eq!(session(&lab, 50_001).unwrap().parent, control);
}
