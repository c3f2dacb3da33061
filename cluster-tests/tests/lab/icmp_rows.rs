//! Tests genuine and forged ICMP errors (J9).

use std::io::ErrorKind;
use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use etherparse::{IpNumber, PacketBuilder};

use tidegate_lab::lab::DEFAULT_POLICY;

use crate::common::raw::{OPENING, QUIET, RawEnd, RawPair, RawSegment, raw_pair, v4, v6};
use crate::common::{PATIENCE, TestLab, ip, shared_lab, until};

const CLIENT_PORT: u16 = 4_000;
const SERVER_PORT: u16 = 5_300;

/// Builds an ICMP or ICMPv6 error frame that quotes the IP packet `about`.
fn error(end: &RawEnd, from: IpAddr, to: IpAddr, kind: u8, code: u8, about: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    let builder = end.packet(from, to);
    if from.is_ipv4() {
        builder.icmpv4_raw(kind, code, [0; 4]).write(&mut frame, about).unwrap();
    } else {
        builder.icmpv6_raw(kind, code, [0; 4]).write(&mut frame, about).unwrap();
    }
    frame
}

/// Builds a UDP packet to quote in an ICMP error.
fn quoted(from: (IpAddr, u16), to: (IpAddr, u16)) -> Vec<u8> {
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
    let mut packet = quoted(from, to);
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
fn error_arrival(end: &RawEnd, patience: Duration) -> Option<(u8, u8, Vec<u8>)> {
    end.arrival(patience, |packet| {
        let l4 = packet.net.as_ref()?.ip_payload_ref()?;
        let icmp = l4.payload;
        let kinds: &[u8] = match l4.ip_number {
            IpNumber::ICMP => &[3, 4, 11, 12],
            IpNumber::IPV6_ICMP => &[1, 2, 3, 4],
            _ => return None,
        };
        // Ignore late errors about the probes sent during setup.
        let is_ours = kinds.contains(icmp.first()?) && !icmp.ends_with(OPENING);
        is_ours.then(|| (icmp[0], icmp[1], icmp[8..].to_vec()))
    })
}

struct IcmpRig {
    lab: TestLab,
    pair: RawPair,
}

impl IcmpRig {
    fn new() -> IcmpRig {
        let lab = shared_lab(DEFAULT_POLICY);
        let pair = raw_pair(&lab);
        IcmpRig { lab, pair }
    }

    /// Creates the session by sending a datagram from the client to the server.
    fn open(&self, (client, server): (IpAddr, IpAddr)) {
        self.pair.client.udp((client, CLIENT_PORT), (server, SERVER_PORT), b"query");
        assert!(self.pair.server.udp_arrival(SERVER_PORT, PATIENCE).is_some());
    }

    fn is_open(&self) -> bool {
        !self.lab.sessions(&["--destination-port", &SERVER_PORT.to_string()]).unwrap().is_empty()
    }

    fn ended_closed(&self) -> u64 {
        let metrics = self.lab.metrics().unwrap();
        metrics.sum("tidegate_sessions_ended_total", &[("cause", "closed")]).unwrap() as u64
    }
}

/// Fails if a host's port or protocol unreachable error does not reach the sender, or does not end the
/// session.
#[lab_test]
fn j9_an_unreachable_port_ends_its_udp_session() {
    let b = IcmpRig::new();
    let mut ended = b.ended_closed();
    for (ends, kind, codes) in [(v4(&b.pair), 3, &[2u8, 3][..]), (v6(&b.pair), 1, &[4])] {
        for code in codes {
            b.open(ends);
            assert!(b.is_open());
            let (client, server) = ends;
            let about = quoted((client, CLIENT_PORT), (server, SERVER_PORT));
            let genuine = error(&b.pair.server, server, client, kind, *code, &about);
            b.pair.server.wire.send(&genuine).unwrap();
            let seen = error_arrival(&b.pair.client, PATIENCE);
            assert_eq!(seen, Some((kind, *code, about)), "it passes as it is");
            until("the session ends", || !b.is_open());
            ended += 1;
            // Poll, because closely spaced scrapes get the same cached result.
            until("its end is counted", || b.ended_closed() == ended);
        }
    }
    // Repeat with real stacks: the sender must get the error, and the session must end.
    for server in [b.lab.server_v4(SERVER_PORT), b.lab.server_v6(SERVER_PORT)] {
        let any: IpAddr = if server.is_ipv4() { [0; 4].into() } else { [0; 16].into() };
        let socket = b.lab.client().run(|| UdpSocket::bind((any, 0))).unwrap().unwrap();
        socket.connect(server).unwrap();
        socket.set_read_timeout(Some(PATIENCE)).unwrap();
        socket.send(b"anybody?").unwrap();
        let refused = socket.recv(&mut [0; 16]).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused, "{refused}");
        until("the session ends", || !b.is_open());
    }
}

/// Fails if a non-fatal ICMP error ends its session or is not forwarded.
#[lab_test]
fn j9_other_errors_pass_and_end_nothing() {
    let b = IcmpRig::new();
    let ended = b.ended_closed();
    for (ends, errors) in [
        (v4(&b.pair), &[(3u8, 0u8), (3, 1), (3, 4), (3, 13), (11, 0), (11, 1), (12, 0)][..]),
        (v6(&b.pair), &[(1, 0), (1, 1), (1, 3), (2, 0), (3, 0), (4, 0)]),
    ] {
        let (client, server) = ends;
        b.open(ends);
        let about = quoted((client, CLIENT_PORT), (server, SERVER_PORT));
        for (kind, code) in errors {
            let passing = error(&b.pair.server, server, client, *kind, *code, &about);
            b.pair.server.wire.send(&passing).unwrap();
            let seen = error_arrival(&b.pair.client, PATIENCE);
            assert_eq!(seen, Some((*kind, *code, about.clone())));
        }
        // A port unreachable error from an intermediate router is forwarded, but is not authoritative.
        let router = ip(if client.is_ipv4() { &b.lab.plan().server.ipv4 } else { &b.lab.plan().server.ipv6 });
        let (kind, code) = if client.is_ipv4() { (3, 3) } else { (1, 4) };
        b.pair.server.wire.send(&error(&b.pair.server, router, client, kind, code, &about)).unwrap();
        assert_eq!(error_arrival(&b.pair.client, PATIENCE), Some((kind, code, about)));
        // An error from the client about a reply.
        b.pair.server.udp((server, SERVER_PORT), (client, CLIENT_PORT), b"answer");
        assert!(b.pair.client.udp_arrival(CLIENT_PORT, PATIENCE).is_some());
        let about = quoted((server, SERVER_PORT), (client, CLIENT_PORT));
        b.pair.client.wire.send(&error(&b.pair.client, client, server, kind, code, &about)).unwrap();
        assert_eq!(error_arrival(&b.pair.server, PATIENCE), Some((kind, code, about)));
        assert!(b.is_open());
        assert_eq!(b.ended_closed(), ended);
        b.lab.tidegate(&["session", "clear", "--all", "--yes"]).unwrap();
    }
}

/// Fails if an error that cannot have come from the session's path is forwarded, is not counted, or affects
/// the session.
#[lab_test]
fn j9_forged_errors_change_nothing() {
    let b = IcmpRig::new();
    let ended = b.ended_closed();
    for ends in [v4(&b.pair), v6(&b.pair)] {
        let (client, server) = ends;
        let (kind, code) = if client.is_ipv4() { (3, 3) } else { (1, 4) };
        b.open(ends);
        let about = quoted((client, CLIENT_PORT), (server, SERVER_PORT));
        let (from_server, from_client) = (&b.pair.server, &b.pair.client);
        let forged = |to, about: &[u8]| error(from_server, server, to, kind, code, about);
        let another =
            |client_port, server_port| forged(client, &quoted((client, client_port), (server, server_port)));
        let bystander =
            ip(if client.is_ipv4() { &b.lab.plan().client.ipv4 } else { &b.lab.plan().client.ipv6 });
        let reply = quoted((server, SERVER_PORT), (client, CLIENT_PORT));
        let tcp = quoted_tcp((client, CLIENT_PORT), (server, SERVER_PORT), 1);
        let forged = [
            ("from the asking side", from_client, error(from_client, server, client, kind, code, &about)),
            ("to another host", from_server, forged(bystander, &about)),
            ("another port", from_server, another(4_001, SERVER_PORT)),
            ("another server port", from_server, another(CLIENT_PORT, 5_301)),
            ("about the reply", from_server, forged(client, &reply)),
            ("another protocol", from_server, forged(client, &tcp)),
        ];
        for (what, end, frame) in forged {
            let before = b.lab.drops("icmp_error_unmatched").unwrap();
            end.wire.send(&frame).unwrap();
            until(what, || b.lab.drops("icmp_error_unmatched").unwrap() > before);
        }
        assert_eq!(error_arrival(&b.pair.client, QUIET), None);
        assert!(b.is_open());
        // The session must still forward.
        b.pair.server.udp((server, SERVER_PORT), (client, CLIENT_PORT), b"answer");
        assert!(b.pair.client.udp_arrival(CLIENT_PORT, PATIENCE).is_some());
        b.lab.tidegate(&["session", "clear", "--all", "--yes"]).unwrap();
    }
    assert_eq!(b.ended_closed(), ended);
}

/// Fails if an ICMP error ends a TCP session, or is forwarded although it quotes a sequence number that was
/// never sent.
#[lab_test]
fn j9_no_error_ends_a_tcp_session() {
    let b = IcmpRig::new();
    for ends in [v4(&b.pair), v6(&b.pair)] {
        let (client, server) = ((ends.0, CLIENT_PORT), (ends.1, SERVER_PORT));
        let segment =
            |flags, seq, ack| RawSegment { flags, seq, ack, window: 8_000, ..RawSegment::default() };
        b.pair.client.tcp(client, server, &segment("S", 1_000, 0));
        b.pair.server.tcp_arrival(SERVER_PORT, PATIENCE).unwrap();
        b.pair.server.tcp(server, client, &segment("SA", 9_000, 1_001));
        b.pair.client.tcp_arrival(CLIENT_PORT, PATIENCE).unwrap();
        b.pair.client.tcp(client, server, &segment("A", 1_001, 9_001));
        b.pair.server.tcp_arrival(SERVER_PORT, PATIENCE).unwrap();
        let (kind, code) = if client.0.is_ipv4() { (3, 3) } else { (1, 4) };
        let about = quoted_tcp(client, server, 1_001);
        b.pair.server.wire.send(&error(&b.pair.server, server.0, client.0, kind, code, &about)).unwrap();
        assert_eq!(error_arrival(&b.pair.client, PATIENCE), Some((kind, code, about)));
        let before = b.lab.drops("icmp_error_unmatched").unwrap();
        let about = quoted_tcp(client, server, 800_000_000);
        b.pair.server.wire.send(&error(&b.pair.server, server.0, client.0, kind, code, &about)).unwrap();
        until("a sequence number that was never sent", || {
            b.lab.drops("icmp_error_unmatched").unwrap() > before
        });
        assert_eq!(error_arrival(&b.pair.client, QUIET), None);
        let sessions = b.lab.sessions(&["--protocol", "tcp"]).unwrap();
        assert_eq!(sessions[0]["state"], "established", "{sessions:?}");
        b.lab.tidegate(&["session", "clear", "--all", "--yes"]).unwrap();
    }
}
