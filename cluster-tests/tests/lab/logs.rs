//! Tests syslog flow records for permitted, denied and closed flows, over UDP and TCP. Logging must be
//! rate-limited and must never block forwarding.

use std::collections::BTreeMap;
use std::io::Read;
use std::net::{Shutdown, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use serde_json::Value;
use tidegate_lab::lab::DEFAULT_POLICY;
use tidegate_lab::traffic::{TcpEcho, UdpEcho, connect};

use crate::common::raw::{RawEndpoints, ipv4_addresses, open_raw_endpoints_without_sessions};
use crate::common::{
    HALF_DEFAULT_UDP_TIMEOUT_S, TestLab, WAIT_TIMEOUT, memory_kib, now, parse_ip, sleep, start_lab, wait_for,
    wait_until,
};

/// The syslog server's address, in the node's own namespace.
const SYSLOG_ADDRESS: &str = "127.0.0.1:5514";
/// UDP idle timeout. Tests wait for it to expire, but their flows must not pause for this long.
const UDP_TIMEOUT_S: u32 = 4;

/// Returns the default policy with a short UDP timeout, and with logging on every rule and on the default
/// deny.
fn logging_policy() -> String {
    let rules = DEFAULT_POLICY.replace("action = ", "log = true\naction = ");
    format!("{rules}\n[timeouts]\nudp = {UDP_TIMEOUT_S}\n[log]\ndefault_deny = true\n")
}

fn logging_lab(name: &str, transport: &str, rate_per_s: u32) -> TestLab {
    start_lab(name, |spec| {
        spec.policy = Some(logging_policy());
        spec.extra_node_config = format!(
            "\n[log]\nformat = \"json\"\nrate_per_s = 1000\n[[log.syslog]]\nserver = \"{SYSLOG_ADDRESS}\"\n\
             transport = \"{transport}\"\nfacility = \"local4\"\nrate_per_s = {rate_per_s}\n"
        );
    })
}

/// A parsed syslog message.
#[derive(Debug)]
struct SyslogMessage {
    priority: u16,
    id: String,
    host: String,
    fields: BTreeMap<String, String>,
}

impl SyslogMessage {
    /// Returns false for records of the setup probes, which use port 4999.
    fn is_test_flow(&self) -> bool {
        self.fields.get("source_port").is_none_or(|port| port != "4999")
    }
}

/// Parses `<PRI>1 TIME HOST APP PROCID MSGID [sd-id name="value" ...] MSG` (RFC 5424). Escapes are not
/// handled, because no value in these tests has one.
fn parse_syslog(text: &str) -> SyslogMessage {
    let (header, rest) =
        text.split_once(" [tidegate@32473").unwrap_or_else(|| panic!("no structured data: {text}"));
    let (data, description) =
        rest.split_once("] ").unwrap_or_else(|| panic!("structured data does not end: {text}"));
    assert!(!description.is_empty(), "{text}");
    let parts: Vec<&str> = header.split(' ').collect();
    let [version, time, host, app, pid, id] = parts[..] else { panic!("{header}") };
    let (priority, version) = version.trim_start_matches('<').split_once('>').unwrap();
    assert_eq!((version, app), ("1", "tidegate"), "{text}");
    assert!(time.len() == 24 && time.ends_with('Z') && pid.parse::<u32>().is_ok(), "{text}");
    let fields = data.split("\" ").filter_map(|field| field.trim().split_once("=\""));
    SyslogMessage {
        priority: priority.parse().unwrap(),
        id: id.to_owned(),
        host: host.to_owned(),
        fields: fields.map(|(k, v)| (k.to_owned(), v.trim_end_matches('"').to_owned())).collect(),
    }
}

/// Returns the expected record fields, keyed by MSGID and rule. There are three flows: one that is permitted,
/// answered and expires, one that a rule denies, and one that matches no rule.
fn expected_records() -> BTreeMap<(&'static str, &'static str), BTreeMap<&'static str, &'static str>> {
    let permitted = [
        ("source", "CLIENT"),
        ("source_port", "4000"),
        ("destination", "SERVER"),
        ("destination_port", "5000"),
        ("protocol", "udp"),
        ("from_zone", "outside"),
        ("to_zone", "inside"),
        ("ingress_port", "outside"),
        ("egress_port", "inside"),
    ];
    let created = permitted.into_iter().chain([("packets", "1"), ("bytes", "33"), ("reply_packets", "0")]);
    let closed = permitted.into_iter().chain([
        ("reason", "aged"),
        ("packets", "2"),
        ("bytes", "66"),
        ("reply_packets", "1"),
        ("reply_bytes", "36"),
        ("state", "replied"),
    ]);
    let denied = [
        ("source_port", "4001"),
        ("destination_port", "9"),
        ("application", "discard"),
        ("ingress_port", "outside"),
        ("egress_port", "inside"),
        ("packets", "1"),
    ];
    let unmatched =
        [("source", "SERVER"), ("destination_port", "4002"), ("from_zone", "inside"), ("to_zone", "outside")];
    BTreeMap::from([
        (("SESSION_CREATE", "outside/inside/client-to-server"), created.collect()),
        (("SESSION_CLOSE", "outside/inside/client-to-server"), closed.collect()),
        (("FLOW_DENY", "outside/inside/no-discard"), denied.into()),
        (("FLOW_DENY", "default"), unmatched.into()),
    ])
}

fn send_test_flows(pair: &RawEndpoints) {
    let (client, server) = ipv4_addresses(pair);
    pair.client.send_udp((client, 4000), (server, 5000), b"there");
    assert!(pair.server.receive_udp(5000, WAIT_TIMEOUT).is_some());
    pair.server.send_udp((server, 5000), (client, 4000), b"and back");
    assert!(pair.client.receive_udp(4000, WAIT_TIMEOUT).is_some());
    pair.client.send_udp((client, 4000), (server, 5000), b"again");
    assert!(pair.server.receive_udp(5000, WAIT_TIMEOUT).is_some());
    pair.client.send_udp((client, 4001), (server, 9), b"denied");
    pair.server.send_udp((server, 4001), (client, 4002), b"unasked");
}

/// Asserts that `messages` are the four expected records, in any order.
fn assert_expected(lab: &TestLab, pair: &RawEndpoints, messages: &[SyslogMessage]) {
    let status = lab.status().unwrap();
    let (client, server) = ipv4_addresses(pair);
    let mut expected = expected_records();
    for message in messages {
        let severity = if message.id == "FLOW_DENY" { 5 } else { 6 };
        // Facility local4 is 20.
        assert_eq!(
            (message.priority, &*message.host),
            (20 * 8 + severity, status["node"].as_str().unwrap()),
            "{message:?}"
        );
        let key = (message.id.as_str(), message.fields["policy"].as_str());
        let expected_fields =
            expected.remove(&key).unwrap_or_else(|| panic!("not expected, or twice: {message:?}"));
        for (name, value) in expected_fields {
            let value = value.replace("CLIENT", &client.to_string()).replace("SERVER", &server.to_string());
            assert_eq!(message.fields.get(name), Some(&value), "{name}: {message:?}");
        }
        if message.id == "SESSION_CLOSE" {
            let (start, end) = (&message.fields["start"], &message.fields["end"]);
            assert!(
                start < end
                    && (f64::from(UDP_TIMEOUT_S)..HALF_DEFAULT_UDP_TIMEOUT_S)
                        .contains(&message.fields["duration_s"].parse::<f64>().unwrap()),
                "{message:?}"
            );
        }
    }
    assert!(expected.is_empty(), "missing: {expected:?}");
}

/// Fails if a record is missing or duplicated, or has a missing field or wrong counter, over UDP or on
/// stderr.
#[lab_test]
fn flow_records_reach_udp_syslog_and_stderr() {
    let lab = logging_lab("logudp", "udp", 1000);
    let socket = lab.node().run(|| UdpSocket::bind(SYSLOG_ADDRESS)).unwrap().unwrap();
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let pair = open_raw_endpoints_without_sessions(&lab);
    send_test_flows(&pair);
    let mut buffer = [0; 4096];
    let messages = std::iter::repeat_with(|| {
        let length = socket.recv(&mut buffer).expect("a message comes");
        parse_syslog(std::str::from_utf8(&buffer[..length]).unwrap())
    });
    let messages: Vec<SyslogMessage> = messages.filter(SyslogMessage::is_test_flow).take(4).collect();
    assert_expected(&lab, &pair, &messages);

    // Poll, because each log target is written by its own task.
    let events = || {
        let log = std::fs::read_to_string(&lab.plan().nodes[0].log_path).unwrap();
        log.lines().filter_map(|l| serde_json::from_str(l).ok()).collect::<Vec<Value>>()
    };
    let closed = wait_for("on stderr too", || {
        events().into_iter().find(|e| e["event"] == "session_close" && e["source_port"] == 4000)
    });
    assert_eq!(
        (&closed["reason"], &closed["packets"], &closed["reply_bytes"]),
        (&"aged".into(), &2.into(), &36.into())
    );
    assert_eq!(events().iter().filter(|e| e["event"] == "flow_deny").count(), 2);
    wait_until("they are counted", || record_count(&lab, "sent") >= 4.0);
}

/// Returns the number of records for the UDP server with the given `result` label.
fn record_count(lab: &TestLab, result: &str) -> f64 {
    let labels = [("target", "udp:127.0.0.1:5514"), ("result", result)];
    lab.metrics().unwrap().sum("tidegate_log_records_total", &labels).unwrap()
}

/// Reads one message with octet-counting framing (RFC 6587 section 3.4.1).
fn read_framed_message(stream: &mut TcpStream) -> SyslogMessage {
    let mut length = String::new();
    let mut byte = [0];
    loop {
        stream.read_exact(&mut byte).expect("a message comes");
        if byte[0] == b' ' {
            break;
        }
        length.push(char::from(byte[0]));
    }
    let mut text = vec![0; length.parse().unwrap_or_else(|_| panic!("no count: {length}"))];
    stream.read_exact(&mut text).unwrap();
    parse_syslog(std::str::from_utf8(&text).unwrap())
}

/// Fails if messages have no length prefix, or if the node does not reconnect after a server outage.
#[lab_test]
fn tcp_syslog_reconnects_after_outage() {
    let lab = logging_lab("logtcp", "tcp", 1000);
    let listen = || lab.node().run(|| TcpListener::bind(SYSLOG_ADDRESS)).unwrap().unwrap();
    let accept = |listener: &TcpListener| {
        listener.set_nonblocking(true).unwrap();
        let stream = wait_for("a connection", || listener.accept().ok()).0;
        stream.set_nonblocking(false).unwrap();
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        stream
    };
    let listener = listen();
    let pair = open_raw_endpoints_without_sessions(&lab);
    send_test_flows(&pair);
    let mut stream = accept(&listener);
    let messages =
        std::iter::repeat_with(|| read_framed_message(&mut stream)).filter(SyslogMessage::is_test_flow);
    let messages: Vec<SyslogMessage> = messages.take(4).collect();
    assert_expected(&lab, &pair, &messages);

    // Dropping the sockets is not enough. A process that another test has just forked keeps them open until its
    // `exec`, and the kernel would then acknowledge the record.
    socket2::SockRef::from(&listener).shutdown(Shutdown::Both).unwrap();
    stream.shutdown(Shutdown::Both).unwrap();
    let outages = || lab.member(1).log().unwrap().matches("cannot reach the syslog server").count();
    let earlier_outages = outages();
    let (client, server) = ipv4_addresses(&pair);
    pair.client.send_udp((client, 4003), (server, 9), b"while it is away");
    wait_until("the node notices the outage", || outages() > earlier_outages);
    let status = lab.status().unwrap();
    assert!(status["notes"].to_string().contains("is unreachable"), "{status}");
    let listener = listen();
    let mut stream = accept(&listener);
    let message = std::iter::repeat_with(|| read_framed_message(&mut stream))
        .find(SyslogMessage::is_test_flow)
        .unwrap();
    assert_eq!((message.id.as_str(), message.fields["source_port"].as_str()), ("FLOW_DENY", "4003"));
}

/// Fails if the rate limit is not applied, or if suppressed records are not reported.
#[lab_test]
fn rate_limit_counts_suppressed_records() {
    const FLOWS: u64 = 300;
    let lab = logging_lab("lograte", "udp", 5);
    let socket = lab.node().run(|| UdpSocket::bind(SYSLOG_ADDRESS)).unwrap().unwrap();
    let pair = open_raw_endpoints_without_sessions(&lab);
    let (client, server) = ipv4_addresses(&pair);
    for n in 0..FLOWS as u16 {
        pair.client.send_udp((client, 10_000 + n), (server, 9), b"denied");
    }
    wait_until("all are refused", || lab.drop_count("policy_deny").unwrap() >= FLOWS);
    socket.set_nonblocking(true).unwrap();
    let (mut received, mut suppressed, mut buffer) = (0, 0, [0; 4096]);
    wait_until("every record or its count", || {
        while let Ok(length) = socket.recv(&mut buffer) {
            let message = parse_syslog(std::str::from_utf8(&buffer[..length]).unwrap());
            received += u64::from(message.id == "FLOW_DENY");
            suppressed += message.fields.get("left_out").map_or(0, |n| n.parse::<u64>().unwrap());
        }
        received + suppressed >= FLOWS
    });
    // The setup probes may add a few records.
    assert!(received + suppressed <= FLOWS + 8, "{received} records, {suppressed} left out");
    assert!(suppressed > received, "{received} records, {suppressed} left out");
    wait_until("what was told is counted", || record_count(&lab, "left_out") == suppressed as f64);
}

/// Fails if denials use up the rate that the records of permitted connections need, on syslog or on stderr.
#[lab_test]
fn scan_costs_no_record_of_permitted_connections() {
    const CONNECTIONS: usize = 100;
    let lab = logging_lab("logscan", "tcp", 1000);
    let listener = lab.node().run(|| TcpListener::bind(SYSLOG_ADDRESS)).unwrap().unwrap();
    let _echo = TcpEcho::start(&lab.server(), lab.server_v4(7000)).unwrap();
    let mut syslog = listener.accept().unwrap().0;
    syslog.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| {
            let messages = std::iter::repeat_with(|| read_framed_message(&mut syslog));
            let is_start =
                |it: &SyslogMessage| it.id == "SESSION_CREATE" && it.fields["destination_port"] == "7000";
            messages.filter(is_start).take(CONNECTIONS).count()
        });
        let scanner = lab.server().run(|| UdpSocket::bind("0.0.0.0:0")).unwrap().unwrap();
        let (client, started_at) = (parse_ip(&lab.plan().client.ipv4), now());
        // 10,000 new tuples per second, for two seconds.
        for n in 0..CONNECTIONS as u16 {
            (0..200)
                .for_each(|port| _ = scanner.send_to(b"scan", (client, 10_000 + n * 200 + port)).unwrap());
            connect(&lab.client(), lab.server_v4(7000), WAIT_TIMEOUT).unwrap();
            sleep((Duration::from_millis(20) * u32::from(n + 1)).saturating_sub(now() - started_at));
        }
        assert_eq!(reader.join().unwrap(), CONNECTIONS);
    });
    let left_out = lab.metric_sum("tidegate_log_records_total", &[("result", "left_out")]);
    assert!(left_out > 0, "the scan did not exceed the rate");
    wait_until("stderr has every connection", || {
        let log = std::fs::read_to_string(&lab.plan().nodes[0].log_path).unwrap();
        let is_start =
            |line: &&str| line.contains("session_create") && line.contains("\"destination_port\":7000");
        log.lines().filter(is_start).count() == CONNECTIONS
    });
}

/// At its rate, the server would need minutes. Fails if records beyond the rate are discarded, or lost at a clean stop.
#[lab_test]
fn backlog_is_sent_before_a_stop() {
    const FLOWS: u16 = 1_000;
    let lab = logging_lab("logstop", "tcp", 5);
    let listener = lab.node().run(|| TcpListener::bind(SYSLOG_ADDRESS)).unwrap().unwrap();
    let server = lab.server_v4(7);
    let _echo = UdpEcho::start(&lab.server(), server).unwrap();
    let mut syslog = listener.accept().unwrap().0;
    syslog.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    assert_eq!(lab.count_answered_flows(server, 10_000..10_000 + FLOWS), usize::from(FLOWS));
    let reader = std::thread::spawn(move || {
        let messages = std::iter::repeat_with(|| read_framed_message(&mut syslog));
        let is_start = |it: &SyslogMessage| it.id == "SESSION_CREATE" && it.fields["destination_port"] == "7";
        messages.filter(is_start).take(FLOWS.into()).count()
    });
    assert_eq!(lab.member(1).terminate().unwrap(), Some(0));
    assert_eq!(reader.join().unwrap(), usize::from(FLOWS));
}

/// Fails if an unreachable log server delays flows, or if its waiting records are lost or take much memory.
#[lab_test]
fn unreachable_syslog_server_only_delays_records() {
    const FLOWS: u16 = 5_000;
    let lab = logging_lab("logdead", "tcp", 100_000);
    let server = lab.server_v4(7);
    let _echo = UdpEcho::start(&lab.server(), server).unwrap();
    let open_flows =
        |first_port: u16, count: u16| lab.count_answered_flows(server, first_port..first_port + count);
    assert_eq!(open_flows(10_000, 2_000), 2_000);
    let pid = lab.member(1).pid().unwrap();
    let before_kib = memory_kib(pid, "RssAnon").unwrap();
    assert_eq!(open_flows(20_000, FLOWS), usize::from(FLOWS));
    let grown_kib = memory_kib(pid, "RssAnon").unwrap().saturating_sub(before_kib);
    // Each record may take 512 bytes in the ring and the backlog. The first flows add only their ends.
    assert!(grown_kib < u64::from(2 * FLOWS + 2_000) / 2, "the daemon grew by {grown_kib} KiB");
    let count = |result| {
        let labels = [("target", "tcp:127.0.0.1:5514"), ("result", result)];
        lab.metrics().unwrap().sum("tidegate_log_records_total", &labels).unwrap()
    };
    assert_eq!(count("left_out"), 0.0);
    assert_eq!(count("sent"), 0.0);
}
