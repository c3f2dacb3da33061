//! Tests the idle timeouts of protocols other than TCP (J2).

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use etherparse::IpNumber;
use tidegate_lab::lab::DEFAULT_POLICY;
use tidegate_lab::traffic::UdpEcho;

use crate::common::raw::{
    NO_PACKET_TIMEOUT, RawEndpoint, ipv4_addresses, ipv6_addresses, open_raw_endpoints,
};
use crate::common::{HALF_DEFAULT_UDP_TIMEOUT_S, WAIT_TIMEOUT, now, shared_lab, sleep, wait_until};

const CLIENT_PORT: u16 = 4_000;
const SERVER_PORT: u16 = 5_300;

/// Sends an IP packet of a protocol that the lab's stacks do not implement.
fn send_ip_packet(host: &RawEndpoint, from: IpAddr, to: IpAddr, protocol: u8, payload: &[u8]) {
    let mut frame = Vec::new();
    host.packet_builder(from, to).write(&mut frame, IpNumber(protocol), payload).unwrap();
    host.socket.send(&frame).unwrap();
}

/// Returns the IP payload of the next packet of `protocol`, or `None` on timeout.
fn receive_ip_payload(host: &RawEndpoint, protocol: u8, timeout: Duration) -> Option<Vec<u8>> {
    host.receive_matching(timeout, |packet| {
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
fn sctp_init_packet(from_client: bool) -> Vec<u8> {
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
fn request_and_reply(protocol: u8) -> [Vec<u8>; 2] {
    let to_bytes = |text: &str| text.as_bytes().to_vec();
    match protocol {
        SCTP => [sctp_init_packet(true), sctp_init_packet(false)],
        GRE => [[&[0, 0, 8, 0][..], b"there"].concat(), [&[0, 0, 8, 0][..], b"back"].concat()],
        ESP => [to_bytes("\0\0\x11\x11\0\0\0\x01there"), to_bytes("\0\0\x22\x22\0\0\0\x01back")],
        _ => [to_bytes("there and more"), to_bytes("back and more")],
    }
}

/// Returns the default policy with the given `[timeouts]` settings, in seconds.
fn policy_with_timeouts(timeouts: &str) -> String {
    format!("[timeouts]\n{timeouts}\n\n{DEFAULT_POLICY}")
}

/// Fails if one of these protocols creates no session, has its reply dropped, gets the wrong timeout, or does
/// not expire.
#[lab_test]
fn j2_sctp_gre_esp_and_others_time_out() {
    let lab = shared_lab(&policy_with_timeouts("sctp = 3\nother = 4"));
    let pair = open_raw_endpoints(&lab);
    let timeouts = [(SCTP, 3.0), (GRE, 4.0), (ESP, 4.0), (OSPF, 4.0)];
    let list_sessions = |protocol: u8| lab.sessions(&["--protocol", &protocol.to_string()]).unwrap();
    for (client, server) in [ipv4_addresses(&pair), ipv6_addresses(&pair)] {
        let assert_reply_is_dropped = |protocol| {
            send_ip_packet(&pair.server, server, client, protocol, &request_and_reply(protocol)[1]);
            let received = receive_ip_payload(&pair.client, protocol, NO_PACKET_TIMEOUT);
            assert_eq!(received, None, "protocol {protocol}: a reply passed without a session");
        };
        for (protocol, timeout) in timeouts {
            let [request, reply] = request_and_reply(protocol);
            assert_reply_is_dropped(protocol);
            // Retry if the machine stalled for long enough that the session may have expired.
            let sessions = loop {
                let sent_at = now();
                send_ip_packet(&pair.client, client, server, protocol, &request);
                assert_eq!(receive_ip_payload(&pair.server, protocol, WAIT_TIMEOUT), Some(request.clone()));
                send_ip_packet(&pair.server, server, client, protocol, &reply);
                let received = receive_ip_payload(&pair.client, protocol, Duration::from_secs(1));
                let sessions = list_sessions(protocol);
                if sent_at.elapsed() < Duration::from_secs(2) {
                    assert_eq!(received, Some(reply.clone()));
                    break sessions;
                }
            };
            assert_eq!(sessions.len(), 1, "protocol {protocol}, one session both ways: {sessions:?}");
            assert_eq!(sessions[0]["timeout_s"].as_f64(), Some(timeout), "{}", sessions[0]);
        }
        for (protocol, _) in timeouts {
            wait_until("the session times out", || list_sessions(protocol).is_empty());
            assert_reply_is_dropped(protocol);
        }
    }
}

/// Fails if an idle session outlives its timeout, if an active session expires, or if UDP gets another
/// protocol's timeout.
#[lab_test]
fn j2_udp_session_expires_only_when_idle() {
    let lab = shared_lab(&policy_with_timeouts("udp = 3\nother = 600"));
    let server = lab.server_v4(SERVER_PORT);
    let _echo = UdpEcho::start(&lab.server(), server).unwrap();
    let socket = lab.client().run(|| UdpSocket::bind(SocketAddr::from(([0, 0, 0, 0], 0)))).unwrap().unwrap();
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let session = || lab.sessions(&["--protocol", "udp"]).unwrap().pop();
    let (mut first_id, mut start, mut last_sent) = (None, now(), now());
    while start.elapsed() < Duration::from_secs(4) {
        let previous_sent = std::mem::replace(&mut last_sent, now());
        socket.send_to(b"ping", server).unwrap();
        socket.recv(&mut [0; 16]).unwrap();
        if previous_sent.elapsed() > Duration::from_millis(2500) {
            // The machine stalled, so the session may legitimately have expired. Start again.
            (first_id, start) = (None, last_sent);
        }
        let current = session();
        if last_sent.elapsed() < Duration::from_millis(2500) {
            let current = current.expect("the session expired while in use");
            assert_eq!(current["timeout_s"], 3.0);
            assert_eq!(
                *first_id.get_or_insert(current["id"].clone()),
                current["id"],
                "the session was replaced"
            );
        }
        sleep(Duration::from_millis(500));
    }
    wait_until("the session times out", || session().is_none());
    let idle_s = last_sent.elapsed().as_secs_f64();
    assert!((2.9..HALF_DEFAULT_UDP_TIMEOUT_S).contains(&idle_s), "the session expired after {idle_s} s");
}

/// Fails if an answered ping keeps its session as long as an unanswered one, or if an unsolicited reply
/// passes.
#[lab_test]
fn j2_answered_ping_gets_short_timeout() {
    let lab = shared_lab(&policy_with_timeouts("icmp = 40\nicmp_reply = 6"));
    let pair = open_raw_endpoints(&lab);
    for (client, server) in [ipv4_addresses(&pair), ipv6_addresses(&pair)] {
        let (protocol, filter) = if client.is_ipv4() { (1, "icmp") } else { (58, "icmpv6") };
        let send_echo = |host: &RawEndpoint, from, to, is_reply: bool, id: u16| {
            let mut frame = Vec::new();
            let builder = host.packet_builder(from, to);
            match (client.is_ipv4(), is_reply) {
                (true, false) => builder.icmpv4_echo_request(id, 1).write(&mut frame, b"ping"),
                (true, true) => builder.icmpv4_echo_reply(id, 1).write(&mut frame, b"ping"),
                (false, false) => builder.icmpv6_echo_request(id, 1).write(&mut frame, b"ping"),
                (false, true) => builder.icmpv6_echo_reply(id, 1).write(&mut frame, b"ping"),
            }
            .unwrap();
            host.socket.send(&frame).unwrap();
        };
        let receive_echo = |host: &RawEndpoint, timeout, icmp_types: [u8; 2], id: u16| {
            host.receive_matching(timeout, |packet| {
                let payload = packet.net.as_ref()?.ip_payload_ref()?;
                let icmp = payload.payload;
                (payload.ip_number == IpNumber(protocol)
                    && icmp_types.contains(icmp.first()?)
                    && icmp.get(4..6)? == id.to_be_bytes())
                .then_some(())
            })
        };
        send_echo(&pair.server, server, client, true, 77);
        assert_eq!(
            receive_echo(&pair.client, NO_PACKET_TIMEOUT, [0, 129], 77),
            None,
            "a reply without its query"
        );
        for id in [77, 78] {
            send_echo(&pair.client, client, server, false, id);
            assert!(receive_echo(&pair.server, WAIT_TIMEOUT, [8, 128], id).is_some());
        }
        send_echo(&pair.server, server, client, true, 77);
        assert!(receive_echo(&pair.client, WAIT_TIMEOUT, [0, 129], 77).is_some());
        let timeouts = || -> Vec<f64> {
            let sessions = lab.sessions(&["--protocol", filter]).unwrap();
            sessions.iter().filter_map(|s| s["timeout_s"].as_f64()).collect()
        };
        let mut sorted_timeouts = timeouts();
        sorted_timeouts.sort_by(f64::total_cmp);
        assert_eq!(sorted_timeouts, [6.0, 40.0]);
        wait_until("the answered one goes", || timeouts() == [40.0]);
        lab.tidegate(&["session", "clear", "--all", "--yes"]).unwrap();
    }
}
