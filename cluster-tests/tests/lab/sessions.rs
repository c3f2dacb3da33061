//! Tests session creation and application matching (J1, J3), clearing by each filter (J10), and list, show,
//! summary and watch (J11).

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};

use serde_json::Value;
use tidegate_lab::lab::DEFAULT_POLICY;
use tidegate_lab::traffic::{TcpEcho, UdpEcho, check_echo, connect};

use crate::common::raw::{NO_PACKET_TIMEOUT, ipv4_addresses, open_raw_endpoints_without_sessions};
use crate::common::{
    HALF_DEFAULT_UDP_TIMEOUT_S, TestLab, WAIT_TIMEOUT, send_sigint, shared_lab, start_lab, wait_for,
};

/// A custom application for UDP port 7777, and a rule that permits it and the predefined `dns` by name.
const APPLICATIONS_TOML: &str = r#"
[[application]]
name = "telemetry"
protocol = "udp"
destination_port = 7777
inactivity_timeout = 42

[[rule]]
name = "named"
from = "outside"
to = "inside"
source = "any"
destination = "any"
application = ["telemetry", "dns"]
action = "permit"
"#;

/// Returns the default policy with `APPLICATIONS_TOML` inserted before the final permit rule.
fn policy_with_applications() -> String {
    let (head, tail) = DEFAULT_POLICY.rsplit_once("[[rule]]").unwrap();
    format!("{head}{APPLICATIONS_TOML}\n[[rule]]{tail}")
}

/// Runs `session list`, because the tests in this file cover its flags.
fn list_with_cli(lab: &TestLab, flags: &[&str]) -> Vec<Value> {
    serde_json::from_value(lab.json(&[&["session", "list"], flags].concat()).unwrap()).unwrap()
}

fn single_session(lab: &TestLab, filters: &[&str]) -> Value {
    let mut found = list_with_cli(lab, filters);
    assert_eq!(found.len(), 1, "{filters:?}: {found:?}");
    found.remove(0)
}

/// Fails if each direction gets its own session, if a later packet creates another session, or if a new flow
/// from the server's side is treated as a reply.
#[lab_test]
fn j1_one_session_covers_both_directions() {
    let lab = shared_lab(DEFAULT_POLICY);
    let pair = open_raw_endpoints_without_sessions(&lab);
    let (client, server) = ipv4_addresses(&pair);
    for n in 0..3 {
        pair.client.send_udp((client, 4000), (server, 5000), b"there");
        assert!(pair.server.receive_udp(5000, WAIT_TIMEOUT).is_some(), "packet {n} of the first direction");
        pair.server.send_udp((server, 5000), (client, 4000), b"and back");
        assert!(pair.client.receive_udp(4000, WAIT_TIMEOUT).is_some(), "packet {n} of the reply");
    }
    let session = single_session(&lab, &[]);
    assert_eq!((&session["forward"]["packets"], &session["reply"]["packets"]), (&3.into(), &3.into()));
    assert_eq!((&session["forward"]["bytes"], &session["reply"]["bytes"]), (&99.into(), &108.into()));
    assert_eq!(
        (&session["state"], &session["policy"]),
        (&"replied".into(), &"outside/inside/client-to-server".into())
    );
    // A different port is a different flow, and the policy permits no new flows from inside.
    pair.server.send_udp((server, 5001), (client, 4000), b"unasked");
    assert_eq!(pair.client.receive_udp(4000, NO_PACKET_TIMEOUT), None);
    assert_eq!(lab.sessions(&[]).unwrap().len(), 1);
}

/// Fails if an application matches the wrong port or protocol, if its timeout is not applied, or if a
/// predefined application is unknown.
#[lab_test]
fn j3_application_sets_label_and_timeout() {
    let lab = shared_lab(&policy_with_applications());
    let pair = open_raw_endpoints_without_sessions(&lab);
    let (client, server) = ipv4_addresses(&pair);
    for (port, application, timeout, source, rule) in [
        (7777, Some("telemetry"), 42.0, "application", "outside/inside/named"),
        (53, Some("dns"), 60.0, "protocol", "outside/inside/named"),
        // Under a rule for `any`, predefined applications label a session by port, but custom applications do
        // not.
        (123, Some("ntp"), 60.0, "protocol", "outside/inside/client-to-server"),
        (7778, None, 60.0, "protocol", "outside/inside/client-to-server"),
    ] {
        pair.client.send_udp((client, 4000), (server, port), b"x");
        assert!(pair.server.receive_udp(port, WAIT_TIMEOUT).is_some());
        let session = single_session(&lab, &["--destination-port", &port.to_string()]);
        assert_eq!(session["application"].as_str(), application, "{session}");
        assert_eq!(session["timeout_s"].as_f64(), Some(timeout), "{session}");
        assert_eq!((&session["timeout_source"], &session["policy"]), (&source.into(), &rule.into()));
    }
}

/// The sessions for the tests below: five UDP flows from the client, including one to port 53 and one over
/// IPv6, and one TCP connection.
struct TestFlows {
    _udp: Vec<UdpEcho>,
    _tcp: TcpEcho,
    stream: std::net::TcpStream,
}

const UDP_PORTS: [(u16, u16); 4] = [(4000, 7), (4001, 7), (4002, 53), (4003, 7777)];

fn start_flows(lab: &TestLab) -> TestFlows {
    let mut udp = Vec::new();
    for port in [7, 53, 7777] {
        udp.push(UdpEcho::start(&lab.server(), lab.server_v4(port)).unwrap());
    }
    udp.push(UdpEcho::start(&lab.server(), lab.server_v6(7)).unwrap());
    let tcp = TcpEcho::start(&lab.server(), lab.server_v4(8080)).unwrap();
    let mut flows = TestFlows { _udp: udp, _tcp: tcp, stream: connect_tcp(lab) };
    recreate_sessions(lab, &mut flows);
    flows
}

fn connect_tcp(lab: &TestLab) -> std::net::TcpStream {
    // The echo server may not be listening yet.
    wait_for("a connection", || connect(&lab.client(), lab.server_v4(8080), WAIT_TIMEOUT).ok())
}

/// Recreates any missing sessions.
fn recreate_sessions(lab: &TestLab, flows: &mut TestFlows) {
    for (source, destination) in UDP_PORTS {
        assert_eq!(lab.count_answered_flows(lab.server_v4(destination), [source]), 1);
    }
    assert_eq!(lab.count_answered_flows(lab.server_v6(7), [4010]), 1);
    if lab.sessions(&["--protocol", "tcp"]).unwrap().is_empty() {
        flows.stream = connect_tcp(lab);
    }
    check_echo(&mut flows.stream, b"still there?", WAIT_TIMEOUT).unwrap();
}

/// Returns the source port of each matching UDP session, and `tcp` for the TCP session.
fn session_labels(lab: &TestLab, filters: &[&str]) -> BTreeSet<String> {
    let label = |s: &Value| match s["protocol"].as_str() {
        Some("udp") => s["forward"]["source_port"].to_string(),
        other => other.unwrap_or_default().to_owned(),
    };
    list_with_cli(lab, filters).iter().map(label).collect()
}

/// Fails if `session clear` ignores or misinterprets a filter, or prints the wrong count.
#[lab_test]
fn j10_each_filter_clears_only_matching_sessions() {
    let lab = shared_lab(&policy_with_applications());
    let mut flows = start_flows(&lab);
    let all_labels = session_labels(&lab, &[]);
    assert_eq!(all_labels.len(), 6, "{all_labels:?}");
    let id =
        |lab: &TestLab| single_session(lab, &["--source-port", "4001"])["id"].as_str().unwrap().to_owned();
    let client = lab.plan().client.ipv4.clone();
    let server_v6 = format!("{}/128", lab.plan().server.ipv6);
    let cases: [(&[&str], &[&str]); 14] = [
        (&["--application", "telemetry"], &["4003"]),
        (&["--destination-port", "53"], &["4002"]),
        (&["--source-port", "4000-4001"], &["4000", "4001"]),
        (&["--protocol", "tcp"], &["tcp"]),
        (&["--family", "ipv6"], &["4010"]),
        (&["--destination-prefix", &server_v6], &["4010"]),
        (&["--source-prefix", &client, "--protocol", "udp"], &["4000", "4001", "4002", "4003"]),
        (&["--policy", "named"], &["4002", "4003"]),
        (&["--state", "established"], &["tcp"]),
        (&["--zone", "inside", "--destination-port", "53"], &["4002"]),
        (&["--interface", "inside", "--source-port", "4000"], &["4000"]),
        (&["--interface", "outside", "--protocol", "tcp"], &["tcp"]),
        (&["--node", "1", "--owner", "1", "--source-port", "4002"], &["4002"]),
        (&["--min-packets", "1000000"], &[]),
    ];
    for (filters, expected) in cases {
        let mut arguments = vec!["--yes", "session", "clear"];
        arguments.extend(filters);
        let reply = lab.json(&arguments).unwrap();
        assert_eq!(reply["cleared"].as_u64(), Some(expected.len() as u64), "{filters:?}: {reply}");
        assert_eq!(reply["nodes"][0]["cleared"], reply["cleared"], "{reply}");
        let remaining = session_labels(&lab, &[]);
        let cleared: BTreeSet<&str> = all_labels.difference(&remaining).map(String::as_str).collect();
        assert_eq!(cleared, expected.iter().copied().collect(), "{filters:?}");
        recreate_sessions(&lab, &mut flows);
    }
    let session_id = id(&lab);
    assert_eq!(lab.json(&["--yes", "session", "clear", "--id", &session_id]).unwrap()["cleared"], 1);
    assert_ne!(session_labels(&lab, &[]), all_labels);
    recreate_sessions(&lab, &mut flows);
    let text = lab.tidegate(&["--yes", "session", "clear", "--all"]).unwrap().stdout;
    assert!(text.contains(": 6 sessions cleared\n6 sessions cleared"), "{text}");
    assert!(session_labels(&lab, &[]).is_empty());
}

/// Fails if `session clear` runs without confirmation, treats an unknown filter value as matching everything,
/// or silently accepts a filter that it cannot apply.
#[lab_test]
fn j10_clear_rejects_unconfirmed_or_invalid_requests() {
    let lab = shared_lab(DEFAULT_POLICY);
    let _flows = start_flows(&lab);
    let refusals: [(&[&str], i32, &str); 7] = [
        (&["session", "clear", "--all"], 4, "--yes"),
        (&["--yes", "session", "clear"], 2, "--all"),
        (&["--yes", "session", "clear", "--state", "stablished"], 2, "did you mean established?"),
        (&["--yes", "session", "clear", "--zone", "insde"], 2, "did you mean inside?"),
        (&["--yes", "session", "clear", "--application", "sssh"], 2, "did you mean ssh?"),
        (&["--yes", "session", "clear", "--tunnel", "--interface", "inside"], 2, "--tunnel"),
        (&["--yes", "session", "clear", "--node", "nowhere"], 2, "no such node"),
    ];
    for (arguments, code, expected_text) in refusals {
        let refused = lab.tidegate(arguments).unwrap();
        assert_eq!(refused.code, Some(code), "{arguments:?}: {}", refused.stderr);
        assert!(refused.stderr.contains(expected_text), "{arguments:?}: {}", refused.stderr);
    }
    assert_eq!(session_labels(&lab, &[]).len(), 6, "something was cleared");
}

/// Fails if there is no warning when the operator's own SSH connection is cleared, or if there is one when it
/// is not.
#[lab_test]
fn j10_clear_warns_about_own_ssh_connection() {
    let lab = shared_lab(DEFAULT_POLICY);
    let flows = start_flows(&lab);
    let (client, server) = (flows.stream.local_addr().unwrap(), flows.stream.peer_addr().unwrap());
    let ssh = format!("{} {} {} {}", client.ip(), client.port(), server.ip(), server.port());
    let clear = |filters: &[&str]| {
        let mut arguments = vec!["--yes", "session", "clear"];
        arguments.extend(filters);
        let output = lab.member(1).command(&arguments).unwrap().env("SSH_CONNECTION", &ssh).output().unwrap();
        assert!(output.status.success());
        String::from_utf8(output.stderr).unwrap()
    };
    assert_eq!(clear(&["--protocol", "udp"]), "");
    let stderr = clear(&["--protocol", "tcp"]);
    assert!(stderr.contains("your own SSH connection") && stderr.contains(&client.to_string()), "{stderr}");
}

/// Fails if a bound is ignored or inverted, if a sorted list is out of order or exceeds its limit, or if
/// `show` or `summary` omits a field that J11 requires.
#[lab_test]
fn j11_list_show_and_summary_report_sessions() {
    let lab = shared_lab(DEFAULT_POLICY);
    let mut flows = start_flows(&lab);
    for _ in 0..20 {
        check_echo(&mut flows.stream, &[7; 1000], WAIT_TIMEOUT).unwrap();
    }
    assert_eq!(session_labels(&lab, &["--min-bytes", "20kB"]), ["tcp".to_owned()].into());
    assert_eq!(session_labels(&lab, &["--max-bytes", "20kB"]).len(), 5);
    assert_eq!(session_labels(&lab, &["--min-packets", "20"]), ["tcp".to_owned()].into());
    assert_eq!(session_labels(&lab, &["--min-remaining", "5m"]), ["tcp".to_owned()].into());
    assert_eq!(session_labels(&lab, &["--max-remaining", "60"]).len(), 5);
    assert_eq!(session_labels(&lab, &["--min-duration", "1h"]).len(), 0);
    assert_eq!(session_labels(&lab, &["--max-duration", "1h"]).len(), 6);
    assert_eq!(session_labels(&lab, &["--state", "replied"]).len(), 5);

    let sorted = list_with_cli(&lab, &["--protocol", "udp", "--sort", "source-port:desc", "--limit", "3"]);
    let ports: Vec<_> = sorted.iter().map(|s| s["forward"]["source_port"].as_u64().unwrap()).collect();
    assert_eq!(ports, [4010, 4003, 4002]);
    let first = lab.tidegate(&["session", "list", "--sort", "bytes:desc", "--limit", "1"]).unwrap();
    assert!(first.stdout.contains(":8080") && first.stderr.contains("the first 1 of 6"), "{first:?}");
    assert_eq!(lab.tidegate(&["session", "list", "--sort", "bites"]).unwrap().code, Some(2));

    let id = single_session(&lab, &["--protocol", "tcp"])["id"].as_str().unwrap().to_owned();
    let shown = lab.json(&["session", "show", &id]).unwrap();
    assert_eq!((&shown["state"], &shown["timeout_s"]), (&"established".into(), &1800.0.into()));
    assert_eq!(shown["timeout_source"], "protocol");
    assert!(shown["remaining_s"].as_f64().unwrap() <= 1800.0);
    let node = &lab.json(&["status"]).unwrap()["node"];
    assert_eq!((&shown["owner"], &shown["replicas"]), (node, &Value::Array(Vec::new())));
    for (direction, ingress, egress) in [("forward", "outside", "inside"), ("reply", "inside", "outside")] {
        let direction = &shown[direction];
        assert_eq!(
            (&direction["ingress_port"], &direction["egress_port"]),
            (&ingress.into(), &egress.into()),
            "{shown}"
        );
        assert!(
            direction["packets"].as_u64().unwrap() > 20 && direction["bytes"].as_u64().unwrap() > 20_000,
            "{shown}"
        );
        for field in ["sequence_max", "acknowledgement_max", "window_scale", "mss_bytes"] {
            assert!(direction["tcp"][field].is_u64(), "{field}: {shown}");
        }
    }
    let text = lab.tidegate(&["session", "show", &id]).unwrap().stdout;
    for part in ["30m00s, set by protocol", "owner:", "replicas:", "forward TCP:", "started:"] {
        assert!(text.contains(part), "{part}: {text}");
    }

    let summary = lab.json(&["session", "summary"]).unwrap();
    for (key, expected) in [
        ("unicast", 6),
        ("multicast", 0),
        ("failed", 0),
        ("in_drop", 0),
        ("in_use", 6),
        ("valid", 6),
        ("pending", 0),
        ("invalidated", 0),
        ("maximum", 262_144),
    ] {
        assert_eq!(summary[key].as_u64(), Some(expected), "{key}: {summary}");
        assert_eq!(summary["nodes"][0][key].as_u64(), Some(expected), "{key} of the node: {summary}");
    }
    assert_eq!(lab.json(&["session", "summary", "--protocol", "udp"]).unwrap()["matching"], 5);
    let settings = lab.tidegate(&["policy", "show", "--effective"]).unwrap().stdout;
    assert!(settings.contains("timeouts.tcp") && settings.contains("default"), "{settings}");
}

/// A running `session watch -o json`.
pub(crate) struct WatchProcess {
    child: Child,
    lines: std::io::Lines<BufReader<std::process::ChildStdout>>,
}

impl WatchProcess {
    pub(crate) fn start(lab: &TestLab, filters: &[&str]) -> WatchProcess {
        let mut arguments = vec!["-o", "json", "session", "watch"];
        arguments.extend(filters);
        let mut child = lab.member(1).command(&arguments).unwrap().stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut watch = WatchProcess { child, lines };
        assert_eq!(watch.next_event()["event"], "watching");
        watch
    }

    pub(crate) fn next_event(&mut self) -> Value {
        let line = self.lines.next().expect("the watch ended").unwrap();
        serde_json::from_str(&line).unwrap()
    }

    /// Sends SIGINT and returns the exit code.
    pub(crate) fn interrupt(mut self) -> Option<i32> {
        send_sigint(&self.child);
        self.child.wait().unwrap().code()
    }
}

/// Fails if a session's creation, state change or end is not reported, if the end reason is wrong, if the
/// filter lets other sessions through, or if Ctrl-C gives an error.
#[lab_test]
fn j11_watch_reports_matching_session_events() {
    let lab = shared_lab(DEFAULT_POLICY);
    let mut watch = WatchProcess::start(&lab, &["--protocol", "tcp"]);
    let mut flows = start_flows(&lab);
    check_echo(&mut flows.stream, b"hello", WAIT_TIMEOUT).unwrap();
    let created = watch.next_event();
    assert_eq!((&created["event"], &created["state"]), (&"created".into(), &"syn_sent".into()));
    assert_eq!((&created["destination_port"], &created["ingress_port"]), (&8080.into(), &"outside".into()));
    let changes: Vec<Value> = (0..2).map(|_| watch.next_event()).collect();
    let states: Vec<_> =
        changes.iter().map(|c| (c["previous_state"].as_str(), c["state"].as_str())).collect();
    assert_eq!(
        states,
        [(Some("syn_sent"), Some("syn_received")), (Some("syn_received"), Some("established"))]
    );
    lab.json(&["--yes", "session", "clear", "--all"]).unwrap();
    let ended = watch.next_event();
    assert_eq!(
        (&ended["event"], &ended["reason"], &ended["id"]),
        (&"ended".into(), &"cleared".into(), &created["id"])
    );
    assert!(ended["packets"].as_u64() >= Some(3) && ended["reply_packets"].as_u64() >= Some(2), "{ended}");
    assert_eq!(watch.interrupt(), Some(0));
}

/// Fails if an idle timeout is not reported with the reason `aged`.
#[lab_test]
fn j11_watch_reports_end_reason() {
    let policy = format!("{DEFAULT_POLICY}\n[timeouts]\nudp = 1\n");
    let lab = shared_lab(&policy);
    let pair = open_raw_endpoints_without_sessions(&lab);
    let (client, server) = ipv4_addresses(&pair);
    let mut watch = WatchProcess::start(&lab, &["--destination-port", "5000"]);
    pair.client.send_udp((client, 4000), (server, 5001), b"not meant");
    pair.client.send_udp((client, 4000), (server, 5000), b"meant");
    assert_eq!(watch.next_event()["event"], "created");
    let ended = watch.next_event();
    assert_eq!((&ended["event"], &ended["reason"]), (&"ended".into(), &"aged".into()));
    assert!((1.0..HALF_DEFAULT_UDP_TIMEOUT_S).contains(&ended["duration_s"].as_f64().unwrap()), "{ended}");
    assert_eq!(watch.interrupt(), Some(0));
}

/// Fails if a watch delays the daemon's shutdown, or does not exit with the daemon.
#[lab_test]
fn watch_does_not_delay_daemon_shutdown() {
    let mut lab = start_lab("j11end", |_| ());
    let mut watch = WatchProcess::start(&lab, &[]);
    assert_eq!(lab.daemon().unwrap().terminate().unwrap(), Some(0), "the daemon had to be killed");
    assert_eq!(watch.child.wait().unwrap().code(), Some(3));
}
