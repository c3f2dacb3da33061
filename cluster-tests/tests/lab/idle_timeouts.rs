//! Tests the idle timeouts of protocols other than TCP (J2).

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use etherparse::IpNumber;
use tidegate_lab::lab::DEFAULT_POLICY;
use tidegate_lab::traffic::UdpEcho;

use crate::common::raw::{QUIET, RawEnd, raw_pair, v4, v6};
use crate::common::{PATIENCE, lives_while_used, now, shared_lab, until};

const CLIENT_PORT: u16 = 4_000;
const SERVER_PORT: u16 = 5_300;

/// Sends an IP packet of a protocol that the lab's stacks do not implement.
fn plain(end: &RawEnd, from: IpAddr, to: IpAddr, protocol: u8, payload: &[u8]) {
    let mut frame = Vec::new();
    end.packet(from, to).write(&mut frame, IpNumber(protocol), payload).unwrap();
    end.wire.send(&frame).unwrap();
}

/// Returns the IP payload of the next packet of `protocol`, or `None` on timeout.
fn plain_arrival(end: &RawEnd, protocol: u8, patience: Duration) -> Option<Vec<u8>> {
    end.arrival(patience, |packet| {
        let payload = packet.net.as_ref()?.ip_payload_ref()?;
        (payload.ip_number == IpNumber(protocol)).then(|| payload.payload.to_vec())
    })
}

/// Computes CRC32c bit by bit (RFC 9260 appendix A).
fn crc32c(bytes: &[u8]) -> u32 {
    let step = |crc: u32| if crc & 1 != 0 { crc >> 1 ^ 0x82f6_3b78 } else { crc >> 1 };
    !bytes.iter().fold(!0, |crc, byte| (0..8).fold(crc ^ u32::from(*byte), |crc, _| step(crc)))
}

/// Builds an SCTP INIT from the client, or an INIT ACK from the server.
fn sctp(from_client: bool) -> Vec<u8> {
    let (source, destination, tag, chunk) =
        if from_client { (CLIENT_PORT, SERVER_PORT, 0u32, 1) } else { (SERVER_PORT, CLIENT_PORT, 7, 2) };
    let mut packet = [source.to_be_bytes(), destination.to_be_bytes()].concat();
    packet.extend(tag.to_be_bytes());
    packet.extend([0; 4]);
    packet.extend([chunk, 0, 0, 20, 1, 2, 3, 4, 0, 1, 0, 0, 0, 10, 0, 10, 9, 8, 7, 6]);
    let crc = crc32c(&packet);
    packet[8..12].copy_from_slice(&crc.to_le_bytes());
    packet
}

const SCTP: u8 = 132;
const GRE: u8 = 47;
const ESP: u8 = 50;
const OSPF: u8 = 89;

/// Returns the request and reply payloads for `protocol`.
fn exchange_of(protocol: u8) -> [Vec<u8>; 2] {
    let plain = |text: &str| text.as_bytes().to_vec();
    match protocol {
        SCTP => [sctp(true), sctp(false)],
        GRE => [[&[0, 0, 8, 0][..], b"there"].concat(), [&[0, 0, 8, 0][..], b"back"].concat()],
        ESP => [plain("\0\0\x11\x11\0\0\0\x01there"), plain("\0\0\x22\x22\0\0\0\x01back")],
        _ => [plain("there and more"), plain("back and more")],
    }
}

/// Returns the default policy with the given `[timeouts]` settings, in seconds.
fn policy(timeouts: &str) -> String {
    format!("[timeouts]\n{timeouts}\n\n{DEFAULT_POLICY}")
}

/// Fails if one of these protocols creates no session, has its reply dropped, gets the wrong timeout, or does
/// not expire.
#[lab_test]
fn j2_sctp_gre_esp_and_others_time_out() {
    let lab = shared_lab(&policy("sctp = 3\nother = 4"));
    let pair = raw_pair(&lab);
    for (protocol, timeout) in [(SCTP, 3.0), (GRE, 4.0), (ESP, 4.0), (OSPF, 4.0)] {
        let number = protocol.to_string();
        let open = || lab.sessions(&["--protocol", &number]).unwrap();
        for (client, server) in [v4(&pair), v6(&pair)] {
            let [there, back] = exchange_of(protocol);
            plain(&pair.server, server, client, protocol, &back);
            assert_eq!(plain_arrival(&pair.client, protocol, QUIET), None, "nothing new from this side");
            // Retry if the machine stalled for long enough that the session may have expired.
            let sessions = loop {
                let sent = now();
                plain(&pair.client, client, server, protocol, &there);
                assert_eq!(plain_arrival(&pair.server, protocol, PATIENCE), Some(there.clone()));
                plain(&pair.server, server, client, protocol, &back);
                let answered = plain_arrival(&pair.client, protocol, Duration::from_secs(1));
                let sessions = open();
                if sent.elapsed() < Duration::from_secs(2) {
                    assert_eq!(answered, Some(back.clone()));
                    break sessions;
                }
            };
            assert_eq!(sessions.len(), 1, "protocol {protocol}, one session both ways: {sessions:?}");
            assert_eq!(sessions[0]["timeout_s"].as_f64(), Some(timeout), "{}", sessions[0]);
            until("the session times out", || open().is_empty());
            plain(&pair.server, server, client, protocol, &back);
            assert_eq!(plain_arrival(&pair.client, protocol, QUIET), None, "its reply passes no more");
        }
    }
}

/// Fails if an idle session outlives its timeout, if an active session expires, or if UDP gets another
/// protocol's timeout.
#[lab_test]
fn j2_udp_lives_while_it_is_used() {
    let lab = shared_lab(&policy("udp = 3\nother = 600"));
    let server = lab.server_v4(SERVER_PORT);
    let _echo = UdpEcho::start(&lab.server(), server).unwrap();
    let socket = lab.client().run(|| UdpSocket::bind(SocketAddr::from(([0, 0, 0, 0], 0)))).unwrap().unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    lives_while_used(&lab, || {
        socket.send_to(b"ping", server).unwrap();
        socket.recv(&mut [0; 16]).unwrap();
    });
}

/// Fails if an answered ping keeps its session as long as an unanswered one, or if an unsolicited reply
/// passes.
#[lab_test]
fn j2_an_answered_query_goes_soon() {
    let lab = shared_lab(&policy("icmp = 40\nicmp_reply = 6"));
    let pair = raw_pair(&lab);
    for (client, server) in [v4(&pair), v6(&pair)] {
        let (protocol, filter) = if client.is_ipv4() { (1, "icmp") } else { (58, "icmpv6") };
        let echo = |end: &RawEnd, from, to, reply: bool, id: u16| {
            let mut frame = Vec::new();
            let builder = end.packet(from, to);
            match (client.is_ipv4(), reply) {
                (true, false) => builder.icmpv4_echo_request(id, 1).write(&mut frame, b"ping"),
                (true, true) => builder.icmpv4_echo_reply(id, 1).write(&mut frame, b"ping"),
                (false, false) => builder.icmpv6_echo_request(id, 1).write(&mut frame, b"ping"),
                (false, true) => builder.icmpv6_echo_reply(id, 1).write(&mut frame, b"ping"),
            }
            .unwrap();
            end.wire.send(&frame).unwrap();
        };
        let seen = |end: &RawEnd, patience, wanted: [u8; 2], id: u16| {
            end.arrival(patience, |packet| {
                let payload = packet.net.as_ref()?.ip_payload_ref()?;
                let icmp = payload.payload;
                (payload.ip_number == IpNumber(protocol)
                    && wanted.contains(icmp.first()?)
                    && icmp.get(4..6)? == id.to_be_bytes())
                .then_some(())
            })
        };
        echo(&pair.server, server, client, true, 77);
        assert_eq!(seen(&pair.client, QUIET, [0, 129], 77), None, "a reply without its query");
        for id in [77, 78] {
            echo(&pair.client, client, server, false, id);
            assert!(seen(&pair.server, PATIENCE, [8, 128], id).is_some());
        }
        echo(&pair.server, server, client, true, 77);
        assert!(seen(&pair.client, PATIENCE, [0, 129], 77).is_some());
        let timeouts = || -> Vec<f64> {
            let sessions = lab.sessions(&["--protocol", filter]).unwrap();
            sessions.iter().filter_map(|s| s["timeout_s"].as_f64()).collect()
        };
        let mut both = timeouts();
        both.sort_by(f64::total_cmp);
        assert_eq!(both, [6.0, 40.0]);
        until("the answered one goes", || timeouts() == [40.0]);
        lab.tidegate(&["session", "clear", "--all", "--yes"]).unwrap();
    }
}
