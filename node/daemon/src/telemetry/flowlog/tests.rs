//! Tests flow records as a syslog server receives them, and the handling of slow servers and watchers.

use super::ring::RING_CAPACITY_MIN;
use super::syslog::{RecordKind, SyslogEncoder};
use super::*;
use crate::fake;
use std::net::SocketAddr;
use std::time::Duration;
use tidegate_api::FlowRecord;
use tidegate_config::{ExportedSessionScope, IpfixConfig, SyslogConfig, SyslogTls, SyslogTransport};
use tidegate_dataplane::addr::Tuple;
use tidegate_dataplane::engine::{RefusedFlow, SessionEvent, SessionEventKind, SessionFilter};
use tidegate_dataplane::names::{AppId, RuleId, ZoneId};
use tidegate_dataplane::route::PortId;
use tidegate_dataplane::session::record::SessionId;
use tidegate_dataplane::session::{EndReason, State};
use tidegate_dataplane::time::Now;
use tidegate_health::condition::Condition;
use tokio::io::{AsyncRead, AsyncReadExt};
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
        source_mac: None,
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

pub(super) fn denial(is_repeat: bool) -> EngineEvent {
    let session = session_event(1, SessionEventKind::Created);
    EngineEvent::Refused(RefusedFlow {
        refused_at: session.occurred_at,
        action: tidegate_rules::Action::Deny,
        tuple: session.tuple,
        source_mac: None,
        post_dnat_tuple: None,
        zones: session.zones,
        ingress_and_egress_ports: session.ingress_and_egress_ports,
        rule: None,
        application: session.application,
        ip_len: 40,
        is_repeat,
    })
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

pub(super) struct FlowLogFixture {
    pub(super) event_sender: EventRingSender,
    event_receiver: EventReceiver,
    logs: Arc<FlowLogs>,
    watchers: Arc<WatcherRegistry>,
    node: Arc<crate::node::Node>,
    _tasks: tokio::task::JoinSet<()>,
    /// Declared last, so that it is removed after the other fields are dropped.
    _dir: tempfile::TempDir,
}

fn new_fixture(name: &str, servers: Vec<SyslogConfig>) -> FlowLogFixture {
    new_fixture_with(name, servers, Vec::new())
}

pub(super) fn new_fixture_with(
    name: &str,
    syslog: Vec<SyslogConfig>,
    ipfix: Vec<IpfixConfig>,
) -> FlowLogFixture {
    let dir = fake::create_temp_dir(name);
    let (node, mut tasks) = fake::build_node(dir.path(), 1, 100_000, &[]);
    let (mut event_senders, event_receiver) = create_event_rings(1, syslog.len() + ipfix.len() > 0);
    let config = tidegate_config::Config { syslog, ipfix, ..node.core.config.clone() };
    let logs = Arc::new(FlowLogs::start(&config, &node.core.kernel_mirror, node.core.clock, &mut tasks));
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
    pub(super) fn drain_rings(&mut self) {
        self.event_receiver.drain_rings(&self.watchers, &self.logs, &self.node.core.policy);
    }

    pub(super) fn sent_and_dropped(&self) -> (u64, u64) {
        let server = self.logs.stats().remove(1);
        (server.sent_records, server.dropped_records)
    }
}

/// Fails if records beyond the rate are lost, or if the server is not told how many denials were discarded.
#[tokio::test]
async fn udp_syslog_queues_sessions_and_reports_discarded_denials() {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let config = syslog_config(socket.local_addr().unwrap(), SyslogTransport::Udp);
    let mut fixture = new_fixture("sys-udp", vec![SyslogConfig { rate_per_s: 20, ..config }]);
    for n in 0..27 {
        assert!(fixture.event_sender.push(denial(false)));
        assert!(fixture.event_sender.push(EngineEvent::Session(session_event(n, SessionEventKind::Created))));
    }
    fixture.drain_rings();
    let mut buffer = [0; 2048];
    for (count, expected) in
        [(1, "LEFT_OUT [tidegate@32473 left_out=\"7\""), (27, "SESSION_CREATE"), (1, "FLOW_DENY")]
    {
        for _ in 0..count {
            let length = socket.recv(&mut buffer).await.unwrap();
            let message = String::from_utf8_lossy(&buffer[..length]);
            assert!(message.contains(expected), "{message}");
        }
    }
    assert_eq!(fixture.sent_and_dropped().1, 7);
    assert_eq!(fixture.logs.conditions(), []);
}

/// Reads one message with octet-counting framing (RFC 6587).
async fn read_frame(stream: &mut (impl AsyncRead + Unpin)) -> String {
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

/// Hangs if logging blocks on the server, and fails if the backlog is unbounded or its overflow goes unreported.
#[tokio::test]
async fn unreachable_server_has_bounded_backlog() {
    let closed_address = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let mut fixture = new_fixture("sys-gone", vec![syslog_config(closed_address, SyslogTransport::Tcp)]);
    let created = EngineEvent::Session(session_event(1, SessionEventKind::Created));
    for _ in 0..4 {
        assert!((0..50_000).all(|_| fixture.event_sender.push(created)));
        fixture.drain_rings();
    }
    let waiting = 200_000 - fixture.sent_and_dropped().1 as usize;
    assert!(waiting > 70_000 && (waiting + 65_536) * size_of::<EngineEvent>() < 32_000_000, "{waiting}");
    let target = format!("tcp:{closed_address}");
    assert_eq!(fixture.logs.conditions(), [Condition::LogRecordsLost { target }]);
}

/// Fails if a scan can fill the ring, or if what it loses there raises the note.
#[tokio::test]
async fn denials_leave_room_in_the_ring() {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let mut fixture =
        new_fixture("sys-scan", vec![syslog_config(socket.local_addr().unwrap(), SyslogTransport::Udp)]);
    let [closed, created] = [SessionEventKind::Ended(EndReason::Aged), SessionEventKind::Created]
        .map(|kind| EngineEvent::Session(session_event(1, kind)));
    while fixture.event_sender.push(denial(false)) {}
    assert!([denial(true), closed, created].into_iter().all(|event| fixture.event_sender.push(event)));
    fixture.drain_rings();
    assert_eq!(fixture.logs.conditions(), []);
    while fixture.event_sender.push(closed) {}
    assert!(fixture.event_sender.push(created));
    fixture.drain_rings();
    assert!(matches!(fixture.logs.conditions()[..], [Condition::LogRecordsLost { .. }]));
}

/// Ends 50,000 logged sessions in an engine, with one call of `step` per pass of its worker. The ring is not polled
/// until all have ended. The daemon then stops, and a server and a collector with the default rates must get every end.
async fn assert_burst_is_logged(name: &str, step: fn(&mut tidegate_dataplane::engine::Engine, Now, u32)) {
    const SESSIONS: u32 = 50_000;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let server = syslog_config(listener.local_addr().unwrap(), SyslogTransport::Tcp);
    let collector = IpfixConfig {
        collector: socket.local_addr().unwrap(),
        sessions: ExportedSessionScope::All,
        rate_per_s: 20_000,
        template_interval_s: 30,
        observation_domain: 1,
    };
    let mut fixture =
        new_fixture_with(name, vec![SyslogConfig { rate_per_s: 1_000, ..server }], vec![collector]);
    let node = fixture.node.clone();
    std::fs::write(fixture._dir.path().join("policy.toml"), format!("{}log = true\n", fake::PERMIT_POLICY))
        .unwrap();
    node.core.policy.load_and_activate(|_, _| Ok(())).unwrap();
    fake::create_udp_sessions(&node, SESSIONS).await;
    let run_passes = move |engine: &mut tidegate_dataplane::engine::Engine, now| {
        let mut events = Vec::new();
        for pass in 0..500 {
            step(engine, now, pass);
            engine.shard_state.take_events(|event| events.push(event));
        }
        events
    };
    let events = node.core.workers.run_with_timeout(Duration::from_secs(60), 0, run_passes).await.unwrap();
    assert_eq!(events.len(), SESSIONS as usize);
    assert!(events.into_iter().all(|event| fixture.event_sender.push(event)));
    fixture.drain_rings();
    let receive_all = async {
        let mut stream = tokio::io::BufReader::new(listener.accept().await.unwrap().0);
        let mut sessions = std::collections::BTreeSet::new();
        for _ in 0..SESSIONS {
            let message = read_frame(&mut stream).await;
            assert!(message.contains("SESSION_CLOSE") && message.contains("outside/inside/in"), "{message}");
            sessions.insert(message.split('"').nth(1).unwrap().to_owned());
        }
        sessions.len()
    };
    assert_eq!(tokio::join!(receive_all, fixture.logs.flush_before_stop()).0, SESSIONS as usize);
    while fixture.logs.stats()[1..].iter().any(|it| it.sent_records < SESSIONS.into()) {
        assert!(fixture.logs.stats()[1..].iter().all(|it| it.dropped_records + it.failed_records == 0));
        tokio::time::sleep(RING_POLL_INTERVAL).await;
    }
    assert_eq!(fixture.logs.conditions(), []);
}

#[tokio::test]
async fn clearing_a_table_loses_no_record() {
    assert_burst_is_logged("burst-clear", |engine, now, pass| {
        // A worker runs up to four commands in a pass, each for 1,024 slots.
        let (state, filter) = (&mut engine.shard_state, SessionFilter::default());
        if pass * 4_096 < 50_000 {
            engine.forwarder.clear_sessions(state, pass * 4_096, 4_096, &filter, now);
        }
    })
    .await;
}

#[tokio::test]
async fn mass_expiry_loses_no_record() {
    assert_burst_is_logged("burst-age", |engine, now, pass| {
        engine.forwarder.sweep(&mut engine.shard_state, Now(now.0 + 3_600_000 + u64::from(pass) * 100));
    })
    .await;
}

#[tokio::test]
async fn ring_overflow_is_reported_to_logs_and_watchers() {
    // Fails if a full ring blocks, grows or loses the count of dropped events.
    let mut fixture = new_fixture("sys-ring", Vec::new());
    let mut watcher = fixture.watchers.subscribe(SessionFilter::default()).await.unwrap();
    let accepted = (0..RING_CAPACITY_MIN as u64 + 5)
        .filter(|n| {
            fixture.event_sender.push(EngineEvent::Session(session_event(*n, SessionEventKind::Created)))
        })
        .count();
    assert_eq!(accepted, RING_CAPACITY_MIN);
    assert!(fixture.event_sender.push(EngineEvent::EventsDropped(95)));
    fixture.drain_rings();
    let Some(FlowLogWatcherItem::EventsDropped(lost)) = watcher.next().await else {
        panic!("the loss comes first")
    };
    // 100 events were dropped before reaching the ring, and the rest overflowed the watcher's queue.
    assert_eq!(lost, 100 + (RING_CAPACITY_MIN as u64 - 4_096));
    let mut received_count = 0;
    while let Some(FlowLogWatcherItem::Event(_)) = watcher.try_next() {
        received_count += 1;
    }
    assert_eq!(received_count, 4_096);
    // Stderr takes 200 records, and raises no note for the rest.
    assert_eq!(fixture.logs.stats()[0].dropped_records, 100 + RING_CAPACITY_MIN as u64 - 200);
    assert_eq!(fixture.logs.conditions(), []);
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
