//! Tests flow records as a syslog server receives them, and the handling of slow servers and watchers.

use super::record::WallClockConverter;
use super::syslog::{RecordKind, SyslogEncoder};
use super::*;
use crate::fake;
use std::net::SocketAddr;
use tidegate_api::FlowRecord;
use tidegate_config::{SyslogConfig, SyslogTls, SyslogTransport};
use tidegate_dataplane::addr::Tuple;
use tidegate_dataplane::engine::{SessionEvent, SessionEventKind, SessionFilter};
use tidegate_dataplane::names::{AppId, RuleId, ZoneId};
use tidegate_dataplane::route::PortId;
use tidegate_dataplane::session::record::SessionId;
use tidegate_dataplane::session::{EndReason, State};
use tidegate_dataplane::time::Now;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, UdpSocket};

fn syslog_config(server: SocketAddr, transport: SyslogTransport) -> SyslogConfig {
    SyslogConfig { server, transport, facility: 16, rate_per_s: 3, enterprise_number: 32_473 }
}

pub(super) fn session_event(creation_time_and_serial: u64, kind: SessionEventKind) -> SessionEvent {
    let address = |last| std::net::IpAddr::from([10, 0, 0, last]).into();
    SessionEvent {
        is_displaced: false,
        kind,
        occurred_at: Now(7_500),
        is_rule_logging_enabled: true,
        id: SessionId { origin_node: 1, incarnation: 0xab, creation_time_and_serial },
        tuple: Tuple { src: address(1), dst: address(2), src_port: 1024, dst_port: 53, protocol: 17 },
        nat_endpoints: None,
        zones: [ZoneId(0), ZoneId(1)],
        ingress_and_egress_ports: [Some(PortId(0)), Some(PortId(1))],
        state: State::Replied,
        rule: RuleId(0),
        application: AppId(0),
        is_alg_child: false,
        policy_revision: 3,
        packets_by_direction: [2, 1],
        bytes_by_direction: [120, 60],
        created_at: Now(5_000),
        last_packet_at: Now(5_400),
        remaining_timeout_ms: Some(0),
    }
}

#[test]
fn record_is_encoded_as_rfc_5424() {
    // Golden test: PRI is facility 16 * 8 + severity 6, values are escaped, and absent fields are omitted.
    let config = syslog_config("192.0.2.9:514".parse().unwrap(), SyslogTransport::Udp);
    let record = FlowRecord {
        time: "2026-01-02T03:04:05.678Z".into(),
        session_id: Some("1-ab-7".into()),
        protocol: "udp".into(),
        end_reason: Some("aged".into()),
        source: "10.0.0.1".into(),
        source_port: Some(1024),
        destination: "10.0.0.2".into(),
        destination_port: Some(53),
        from_zone: "trust".into(),
        to_zone: "un]tr\"u\\st".into(),
        policy_rule: "trust/untrust/dns".into(),
        started_at: Some("2026-01-02T03:03:05.000Z".into()),
        duration_s: Some(60.678),
        packets: 2,
        bytes: 120,
        reply_packets: 1,
        reply_bytes: 60,
        ..FlowRecord::default()
    };
    let encoder = SyslogEncoder::new("edge 1", &config);
    let pid = std::process::id();
    assert_eq!(
        encoder.encode_flow(RecordKind::Close, &record, 0),
        format!(
            "<134>1 2026-01-02T03:04:05.678Z edge1 tidegate {pid} SESSION_CLOSE [tidegate@32473 session=\"1-ab-7\" \
             reason=\"aged\" start=\"2026-01-02T03:03:05.000Z\" end=\"2026-01-02T03:04:05.678Z\" duration_s=\"60.678\" \
             protocol=\"udp\" source=\"10.0.0.1\" source_port=\"1024\" destination=\"10.0.0.2\" destination_port=\"53\" \
             from_zone=\"trust\" to_zone=\"un\\]tr\\\"u\\\\st\" policy=\"trust/untrust/dns\" packets=\"2\" bytes=\"120\" \
             reply_packets=\"1\" reply_bytes=\"60\"] session closed"
        )
    );
    let refused = FlowRecord { session_id: None, packets: 1, ..record };
    let text = encoder.encode_flow(RecordKind::Deny, &refused, 9);
    assert!(text.starts_with("<133>1 ") && text.contains(" FLOW_DENY ["), "{text}");
    assert!(
        text.contains("left_out=\"9\"") && !text.contains("reply_") && !text.contains("session="),
        "{text}"
    );
}

struct FlowLogFixture {
    event_sender: EventRingSender,
    event_receiver: EventReceiver,
    logs: Arc<FlowLogs>,
    watchers: Arc<WatcherRegistry>,
    node: Arc<crate::node::Node>,
    _tasks: tokio::task::JoinSet<()>,
    /// Declared last, so that it is removed after the other fields are dropped.
    _dir: tempfile::TempDir,
}

fn new_fixture(name: &str, servers: Vec<SyslogConfig>) -> FlowLogFixture {
    let dir = fake::create_temp_dir(name);
    let (node, mut tasks) = fake::build_node(dir.path(), 1, 1_000, &[]);
    let config = tidegate_config::Config { syslog: servers, ..node.core.config.clone() };
    let (mut event_senders, event_receiver) = create_event_rings(1);
    let logs = Arc::new(FlowLogs::start(&config, &node.core.kernel_mirror, &mut tasks));
    let watchers = WatcherRegistry::new(node.core.workers.clone(), false);
    FlowLogFixture {
        event_sender: event_senders.remove(0),
        event_receiver,
        logs,
        watchers,
        node,
        _dir: dir,
        _tasks: tasks,
    }
}

impl FlowLogFixture {
    fn drain_rings(&mut self) {
        self.event_receiver.drain_rings(
            &self.watchers,
            &self.logs,
            &self.node.core.policy,
            WallClockConverter { engine_clock: self.node.core.clock },
        );
    }

    fn sent_and_dropped(&self) -> (u64, u64) {
        let server = self.logs.stats().remove(1);
        (server.sent_records, server.dropped_records)
    }
}

#[tokio::test]
async fn udp_syslog_rate_limits_and_reports_drops() {
    // Fails if the rate limit lets all ten records through, or if the last message does not report the number
    // of dropped records.
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let mut fixture =
        new_fixture("sys-udp", vec![syslog_config(socket.local_addr().unwrap(), SyslogTransport::Udp)]);
    for n in 0..10 {
        assert!(fixture.event_sender.push(EngineEvent::Session(session_event(n, SessionEventKind::Created))));
    }
    fixture.drain_rings();
    let mut buffer = [0; 2048];
    let mut messages = Vec::new();
    for _ in 0..3 {
        let n = socket.recv(&mut buffer).await.unwrap();
        messages.push(String::from_utf8_lossy(&buffer[..n]).into_owned());
    }
    assert!(messages.iter().all(|m| m.contains("SESSION_CREATE")), "{messages:?}");
    let last = loop {
        fixture.drain_rings();
        match tokio::time::timeout(Duration::from_millis(100), socket.recv(&mut buffer)).await {
            Ok(n) => break String::from_utf8_lossy(&buffer[..n.unwrap()]).into_owned(),
            Err(_) => continue,
        }
    };
    assert!(last.contains("LEFT_OUT") && last.contains("left_out=\"7\""), "{last}");
    assert_eq!(fixture.sent_and_dropped(), (4, 7));
}

/// Reads one message with octet-counting framing (RFC 6587).
async fn read_frame(stream: &mut tokio::net::TcpStream) -> String {
    let mut length = String::new();
    loop {
        match stream.read_u8().await.unwrap() {
            b' ' => break,
            digit => length.push(char::from(digit)),
        }
    }
    let mut message = vec![0; length.parse().unwrap()];
    stream.read_exact(&mut message).await.unwrap();
    String::from_utf8(message).unwrap()
}

#[tokio::test]
async fn tcp_syslog_frames_messages_and_reconnects() {
    // Fails or hangs if messages have no length prefix, or if the sender does not reconnect.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut fixture =
        new_fixture("sys-tcp", vec![syslog_config(listener.local_addr().unwrap(), SyslogTransport::Tcp)]);
    fixture.event_sender.push(EngineEvent::Session(session_event(1, SessionEventKind::Created)));
    fixture.drain_rings();
    let (mut stream, _) = listener.accept().await.unwrap();
    let message = read_frame(&mut stream).await;
    assert!(message.contains("session=\"1-ab-1\"") && message.ends_with("session created"), "{message}");
    drop(stream);
    fixture
        .event_sender
        .push(EngineEvent::Session(session_event(1, SessionEventKind::Ended(EndReason::Aged))));
    fixture.drain_rings();
    let (mut stream, _) = listener.accept().await.unwrap();
    let message = read_frame(&mut stream).await;
    assert!(message.contains("SESSION_CLOSE") && message.contains("duration_s=\"2.500\""), "{message}");
}

#[tokio::test]
async fn tls_syslog_verifies_server_certificate() {
    // Fails or hangs if the server certificate is not verified, or if a queued record is lost when a server
    // is rejected.
    let [wrong, right] =
        [(); 2].map(|()| rcgen::generate_simple_self_signed(["logs.example".to_owned()]).unwrap());
    let ca = tempfile::NamedTempFile::new().unwrap().into_temp_path();
    std::fs::write(&ca, right.cert.pem()).unwrap();
    let server_name = "logs.example".try_into().unwrap();
    let tls = SyslogTls { server_name, ca: Some(ca.to_path_buf()), certificate_and_key: None };
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let mut fixture = new_fixture(
        "sys-tls",
        vec![syslog_config(listener.local_addr().unwrap(), SyslogTransport::Tls(tls))],
    );
    fixture.event_sender.push(EngineEvent::Session(session_event(1, SessionEventKind::Created)));
    fixture.drain_rings();
    let serve_once = move |certificate: rcgen::CertifiedKey<rcgen::KeyPair>| {
        let key = certificate.signing_key.serialize_der().try_into().unwrap();
        let config = rustls::ServerConfig::builder().with_no_client_auth();
        let config = config.with_single_cert(vec![certificate.cert.der().clone()], key).unwrap();
        let tls = rustls::ServerConnection::new(Arc::new(config)).unwrap();
        let mut buffer = [0; 1_024];
        let mut stream = rustls::StreamOwned::new(tls, listener.accept().unwrap().0);
        let length = std::io::Read::read(&mut stream, &mut buffer).ok()?;
        Some(String::from_utf8_lossy(&buffer[..length]).into_owned())
    };
    let [refused, received] =
        tokio::task::spawn_blocking(move || [wrong, right].map(serve_once)).await.unwrap();
    assert_eq!(refused, None);
    let (length, message) = received.as_deref().and_then(|it| it.split_once(' ')).unwrap();
    assert!(length == message.len().to_string() && message.ends_with("session created"), "{received:?}");
}

#[tokio::test]
async fn unreachable_server_has_bounded_queue() {
    // Hangs if logging blocks on the server, and fails if the queue is unbounded.
    let closed_address = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let config = SyslogConfig { rate_per_s: 100_000, ..syslog_config(closed_address, SyslogTransport::Tcp) };
    let mut fixture = new_fixture("sys-gone", vec![config]);
    for n in 0..5_000 {
        assert!(fixture.event_sender.push(EngineEvent::Session(session_event(n, SessionEventKind::Created))));
    }
    fixture.drain_rings();
    assert_eq!(fixture.sent_and_dropped(), (0, 5_000 - 1_536));
}

#[tokio::test]
async fn denials_leave_room_in_the_queues() {
    // Fails if denials can fill the ring or the queue of a slow server.
    let closed_address = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let config = SyslogConfig { rate_per_s: 100_000, ..syslog_config(closed_address, SyslogTransport::Tcp) };
    let mut fixture = new_fixture("sys-scan", vec![config]);
    let session = session_event(1, SessionEventKind::Created);
    let denial = EngineEvent::Refused(tidegate_dataplane::engine::RefusedFlow {
        refused_at: session.occurred_at,
        action: tidegate_rules::Action::Deny,
        tuple: session.tuple,
        post_dnat_tuple: None,
        zones: session.zones,
        ingress_and_egress_ports: session.ingress_and_egress_ports,
        rule: None,
        application: session.application,
        ip_len: 40,
    });
    for _ in 0..2 {
        (0..10_000).for_each(|_| _ = fixture.event_sender.push(denial));
        assert!(fixture.event_sender.push(EngineEvent::Session(session)));
        fixture.drain_rings();
    }
    let dropped_before = fixture.sent_and_dropped().1;
    assert!((0..300).all(|_| fixture.event_sender.push(EngineEvent::Session(session))));
    fixture.drain_rings();
    assert_eq!(fixture.sent_and_dropped().1, dropped_before);
}

#[tokio::test]
async fn ring_overflow_is_reported_to_logs_and_watchers() {
    // Fails if a full ring blocks, grows or loses the count of dropped events.
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let mut fixture =
        new_fixture("sys-ring", vec![syslog_config(socket.local_addr().unwrap(), SyslogTransport::Udp)]);
    let mut watcher = fixture.watchers.subscribe(SessionFilter::default()).await.unwrap();
    let accepted = (0..EVENT_RING_CAPACITY as u64 + 5)
        .filter(|n| {
            fixture.event_sender.push(EngineEvent::Session(session_event(*n, SessionEventKind::Created)))
        })
        .count();
    assert_eq!(accepted, EVENT_RING_CAPACITY);
    assert!(fixture.event_sender.push(EngineEvent::EventsDropped(95)));
    fixture.drain_rings();
    let Some(FlowLogWatcherItem::EventsDropped(lost)) = watcher.next().await else {
        panic!("the loss comes first")
    };
    // 100 events were dropped before reaching the ring, and the rest overflowed the watcher's queue.
    assert_eq!(lost, 100 + (EVENT_RING_CAPACITY as u64 - 4_096));
    let mut received_count = 0;
    while let Some(FlowLogWatcherItem::Event(_)) = watcher.try_next() {
        received_count += 1;
    }
    assert_eq!(received_count, 4_096);
    // The rate limit allows three records. The loss report takes the place of a denial.
    assert_eq!(fixture.sent_and_dropped().1, 100 + EVENT_RING_CAPACITY as u64 - 3);
}

#[tokio::test]
async fn watcher_receives_only_matching_events() {
    // Fails if events are delivered without applying the watcher's filter.
    let mut fixture = new_fixture("watch-filter", Vec::new());
    let filter = SessionFilter {
        id: Some(SessionId { origin_node: 1, incarnation: 0xab, creation_time_and_serial: 2 }),
        ..Default::default()
    };
    let mut watcher = fixture.watchers.subscribe(filter).await.unwrap();
    for n in 1..=2 {
        fixture.event_sender.push(EngineEvent::Session(session_event(n, SessionEventKind::Created)));
    }
    fixture.drain_rings();
    let Some(FlowLogWatcherItem::Event(received)) = watcher.try_next() else { panic!("nothing heard") };
    assert_eq!(received.id.creation_time_and_serial, 2);
    assert!(watcher.try_next().is_none());
}
