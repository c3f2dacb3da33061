//! Tests genuine and forged ICMP errors (J9).

use std::io::ErrorKind;
use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use etherparse::{IpNumber, PacketBuilder};

use tidegate_lab::lab::DEFAULT_POLICY;

use crate::common::raw::{
    NO_PACKET_TIMEOUT, RawEndpoint, RawEndpoints, RawSegment, ipv4_addresses, ipv6_addresses,
    open_raw_endpoints,
};
use crate::common::{TestLab, WAIT_TIMEOUT, parse_ip, shared_lab, wait_until};

const CLIENT_PORT: u16 = 4_000;
const SERVER_PORT: u16 = 5_300;

/// Builds an ICMP or ICMPv6 error frame that quotes the IP packet `quote`.
fn icmp_error_frame(
    host: &RawEndpoint,
    from: IpAddr,
    to: IpAddr,
    icmp_type: u8,
    code: u8,
    quote: &[u8],
) -> Vec<u8> {
    let mut frame = Vec::new();
    let builder = host.packet_builder(from, to);
    if from.is_ipv4() {
        builder.icmpv4_raw(icmp_type, code, [0; 4]).write(&mut frame, quote).unwrap();
    } else {
        builder.icmpv6_raw(icmp_type, code, [0; 4]).write(&mut frame, quote).unwrap();
    }
    frame
}

/// Builds a UDP packet to quote in an ICMP error.
fn quoted_udp(from: (IpAddr, u16), to: (IpAddr, u16)) -> Vec<u8> {
    let mut packet = Vec::new();
    let builder = match (from.0, to.0) {
        (IpAddr::V4(a), IpAddr::V4(b)) => PacketBuilder::ipv4(a.octets(), b.octets(), 63),
        (IpAddr::V6(a), IpAddr::V6(b)) => PacketBuilder::ipv6(a.octets(), b.octets(), 63),
        _ => panic!("two families"),
    };
    builder.udp(from.1, to.1).write(&mut packet, b"query").unwrap();
    packet
}

fn quoted_tcp(from: (IpAddr, u16), to: (IpAddr, u16), seq: u32) -> Vec<u8> {
    let mut packet = quoted_udp(from, to);
    let (protocol, l4) = if from.0.is_ipv4() { (9, 20) } else { (6, 40) };
    packet[protocol] = 6;
    packet[l4 + 4..l4 + 8].copy_from_slice(&seq.to_be_bytes());
    if from.0.is_ipv4() {
        packet[10..12].fill(0);
    }
    packet.extend([0; 12]);
    packet
}

/// Returns the type, code and quoted packet of the next ICMP error, or `None` on timeout.
fn receive_icmp_error(host: &RawEndpoint, timeout: Duration) -> Option<(u8, u8, Vec<u8>)> {
    host.receive_matching(timeout, |packet| {
        let l4 = packet.net.as_ref()?.ip_payload_ref()?;
        let icmp = l4.payload;
        let error_types: &[u8] = match l4.ip_number {
            IpNumber::ICMP => &[3, 4, 11, 12],
            IpNumber::IPV6_ICMP => &[1, 2, 3, 4],
            _ => return None,
        };
        error_types.contains(icmp.first()?).then(|| (icmp[0], icmp[1], icmp[8..].to_vec()))
    })
}

struct IcmpFixture {
    lab: TestLab,
    pair: RawEndpoints,
}

impl IcmpFixture {
    fn new() -> IcmpFixture {
        let lab = shared_lab(DEFAULT_POLICY);
        let pair = open_raw_endpoints(&lab);
        IcmpFixture { lab, pair }
    }

    /// Creates the session by sending a datagram from the client to the server.
    fn open_session(&self, (client, server): (IpAddr, IpAddr)) {
        self.pair.client.send_udp((client, CLIENT_PORT), (server, SERVER_PORT), b"query");
        assert!(self.pair.server.receive_udp(SERVER_PORT, WAIT_TIMEOUT).is_some());
    }

    fn has_session(&self) -> bool {
        !self.lab.sessions(&["--destination-port", &SERVER_PORT.to_string()]).unwrap().is_empty()
    }

    fn closed_session_count(&self) -> u64 {
        let metrics = self.lab.metrics().unwrap();
        metrics.sum("tidegate_sessions_ended_total", &[("cause", "closed")]).unwrap() as u64
    }
}

/// Fails if a host's port or protocol unreachable error does not reach the sender, or does not end the
/// session.
#[lab_test]
fn j9_port_unreachable_ends_udp_session() {
    let fixture = IcmpFixture::new();
    let mut closed_count = fixture.closed_session_count();
    for (addresses, icmp_type, codes) in
        [(ipv4_addresses(&fixture.pair), 3, &[2u8, 3][..]), (ipv6_addresses(&fixture.pair), 1, &[4])]
    {
        for code in codes {
            fixture.open_session(addresses);
            assert!(fixture.has_session());
            let (client, server) = addresses;
            let quote = quoted_udp((client, CLIENT_PORT), (server, SERVER_PORT));
            let genuine = icmp_error_frame(&fixture.pair.server, server, client, icmp_type, *code, &quote);
            fixture.pair.server.socket.send(&genuine).unwrap();
            let received = receive_icmp_error(&fixture.pair.client, WAIT_TIMEOUT);
            assert_eq!(received, Some((icmp_type, *code, quote)), "it passes as it is");
            wait_until("the session ends", || !fixture.has_session());
            closed_count += 1;
            // Poll, because closely spaced scrapes get the same cached result.
            wait_until("its end is counted", || fixture.closed_session_count() == closed_count);
        }
    }
    // Repeat with real stacks: the sender must get the error, and the session must end.
    for server in [fixture.lab.server_v4(SERVER_PORT), fixture.lab.server_v6(SERVER_PORT)] {
        let wildcard: IpAddr = if server.is_ipv4() { [0; 4].into() } else { [0; 16].into() };
        let socket = fixture.lab.client().run(|| UdpSocket::bind((wildcard, 0))).unwrap().unwrap();
        socket.connect(server).unwrap();
        socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        socket.send(b"anybody?").unwrap();
        let refused = socket.recv(&mut [0; 16]).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused, "{refused}");
        wait_until("the session ends", || !fixture.has_session());
    }
}

/// Fails if a non-fatal ICMP error ends its session or is not forwarded.
#[lab_test]
fn j9_nonfatal_errors_pass_and_keep_session() {
    let fixture = IcmpFixture::new();
    let closed_count = fixture.closed_session_count();
    for (addresses, errors) in [
        (
            ipv4_addresses(&fixture.pair),
            &[(3u8, 0u8), (3, 1), (3, 4), (3, 13), (11, 0), (11, 1), (12, 0)][..],
        ),
        (ipv6_addresses(&fixture.pair), &[(1, 0), (1, 1), (1, 3), (2, 0), (3, 0), (4, 0)]),
    ] {
        let (client, server) = addresses;
        fixture.open_session(addresses);
        let quote = quoted_udp((client, CLIENT_PORT), (server, SERVER_PORT));
        for (icmp_type, code) in errors {
            let frame = icmp_error_frame(&fixture.pair.server, server, client, *icmp_type, *code, &quote);
            fixture.pair.server.socket.send(&frame).unwrap();
            let received = receive_icmp_error(&fixture.pair.client, WAIT_TIMEOUT);
            assert_eq!(received, Some((*icmp_type, *code, quote.clone())));
        }
        // A port unreachable error from an intermediate router is forwarded, but is not authoritative.
        let router = parse_ip(if client.is_ipv4() {
            &fixture.lab.plan().server.ipv4
        } else {
            &fixture.lab.plan().server.ipv6
        });
        let (icmp_type, code) = if client.is_ipv4() { (3, 3) } else { (1, 4) };
        fixture
            .pair
            .server
            .socket
            .send(&icmp_error_frame(&fixture.pair.server, router, client, icmp_type, code, &quote))
            .unwrap();
        assert_eq!(receive_icmp_error(&fixture.pair.client, WAIT_TIMEOUT), Some((icmp_type, code, quote)));
        // An error from the client about a reply.
        fixture.pair.server.send_udp((server, SERVER_PORT), (client, CLIENT_PORT), b"answer");
        assert!(fixture.pair.client.receive_udp(CLIENT_PORT, WAIT_TIMEOUT).is_some());
        let quote = quoted_udp((server, SERVER_PORT), (client, CLIENT_PORT));
        fixture
            .pair
            .client
            .socket
            .send(&icmp_error_frame(&fixture.pair.client, client, server, icmp_type, code, &quote))
            .unwrap();
        assert_eq!(receive_icmp_error(&fixture.pair.server, WAIT_TIMEOUT), Some((icmp_type, code, quote)));
        assert!(fixture.has_session());
        assert_eq!(fixture.closed_session_count(), closed_count);
        fixture.lab.tidegate(&["session", "clear", "--all", "--yes"]).unwrap();
    }
}

/// Fails if an error that cannot have come from the session's path is forwarded, is not counted, or affects
/// the session.
#[lab_test]
fn j9_forged_errors_are_dropped() {
    let fixture = IcmpFixture::new();
    let closed_count = fixture.closed_session_count();
    for addresses in [ipv4_addresses(&fixture.pair), ipv6_addresses(&fixture.pair)] {
        let (client, server) = addresses;
        let (icmp_type, code) = if client.is_ipv4() { (3, 3) } else { (1, 4) };
        fixture.open_session(addresses);
        let quote = quoted_udp((client, CLIENT_PORT), (server, SERVER_PORT));
        let (from_server, from_client) = (&fixture.pair.server, &fixture.pair.client);
        let forge = |to, quote: &[u8]| icmp_error_frame(from_server, server, to, icmp_type, code, quote);
        let forge_for_ports = |client_port, server_port| {
            forge(client, &quoted_udp((client, client_port), (server, server_port)))
        };
        let bystander = parse_ip(if client.is_ipv4() {
            &fixture.lab.plan().client.ipv4
        } else {
            &fixture.lab.plan().client.ipv6
        });
        let reply = quoted_udp((server, SERVER_PORT), (client, CLIENT_PORT));
        let tcp = quoted_tcp((client, CLIENT_PORT), (server, SERVER_PORT), 1);
        let cases = [
            (
                "from the asking side",
                from_client,
                icmp_error_frame(from_client, server, client, icmp_type, code, &quote),
            ),
            ("to another host", from_server, forge(bystander, &quote)),
            ("another port", from_server, forge_for_ports(4_001, SERVER_PORT)),
            ("another server port", from_server, forge_for_ports(CLIENT_PORT, 5_301)),
            ("about the reply", from_server, forge(client, &reply)),
            ("another protocol", from_server, forge(client, &tcp)),
        ];
        for (description, host, frame) in cases {
            let before = fixture.lab.drop_count("icmp_error_unmatched").unwrap();
            host.socket.send(&frame).unwrap();
            wait_until(description, || fixture.lab.drop_count("icmp_error_unmatched").unwrap() > before);
        }
        assert_eq!(receive_icmp_error(&fixture.pair.client, NO_PACKET_TIMEOUT), None);
        assert!(fixture.has_session());
        // The session must still forward.
        fixture.pair.server.send_udp((server, SERVER_PORT), (client, CLIENT_PORT), b"answer");
        assert!(fixture.pair.client.receive_udp(CLIENT_PORT, WAIT_TIMEOUT).is_some());
        fixture.lab.tidegate(&["session", "clear", "--all", "--yes"]).unwrap();
    }
    assert_eq!(fixture.closed_session_count(), closed_count);
}

/// Fails if an ICMP error ends a TCP session, or is forwarded although it quotes a sequence number that was
/// never sent.
#[lab_test]
fn j9_icmp_errors_never_end_tcp_sessions() {
    let fixture = IcmpFixture::new();
    for addresses in [ipv4_addresses(&fixture.pair), ipv6_addresses(&fixture.pair)] {
        let (client, server) = ((addresses.0, CLIENT_PORT), (addresses.1, SERVER_PORT));
        let segment =
            |flags, seq, ack| RawSegment { flags, seq, ack, window: 8_000, ..RawSegment::default() };
        fixture.pair.client.send_tcp(client, server, &segment("S", 1_000, 0));
        fixture.pair.server.receive_tcp(SERVER_PORT, WAIT_TIMEOUT).unwrap();
        fixture.pair.server.send_tcp(server, client, &segment("SA", 9_000, 1_001));
        fixture.pair.client.receive_tcp(CLIENT_PORT, WAIT_TIMEOUT).unwrap();
        fixture.pair.client.send_tcp(client, server, &segment("A", 1_001, 9_001));
        fixture.pair.server.receive_tcp(SERVER_PORT, WAIT_TIMEOUT).unwrap();
        let (icmp_type, code) = if client.0.is_ipv4() { (3, 3) } else { (1, 4) };
        let quote = quoted_tcp(client, server, 1_001);
        fixture
            .pair
            .server
            .socket
            .send(&icmp_error_frame(&fixture.pair.server, server.0, client.0, icmp_type, code, &quote))
            .unwrap();
        assert_eq!(receive_icmp_error(&fixture.pair.client, WAIT_TIMEOUT), Some((icmp_type, code, quote)));
        let before = fixture.lab.drop_count("icmp_error_unmatched").unwrap();
        let quote = quoted_tcp(client, server, 800_000_000);
        fixture
            .pair
            .server
            .socket
            .send(&icmp_error_frame(&fixture.pair.server, server.0, client.0, icmp_type, code, &quote))
            .unwrap();
        wait_until("a sequence number that was never sent", || {
            fixture.lab.drop_count("icmp_error_unmatched").unwrap() > before
        });
        assert_eq!(receive_icmp_error(&fixture.pair.client, NO_PACKET_TIMEOUT), None);
        let sessions = fixture.lab.sessions(&["--protocol", "tcp"]).unwrap();
        assert_eq!(sessions[0]["state"], "established", "{sessions:?}");
        fixture.lab.tidegate(&["session", "clear", "--all", "--yes"]).unwrap();
    }
}
