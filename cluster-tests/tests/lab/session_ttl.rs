//! Tests which idle timeout a session gets, and how `session show` reports it (F1 to F7). Where the minimum
//! timeout is too long to wait for, these tests check only the reported value, and the engine's own tests
//! check the expiry.

use tidegate_lab::lab::DEFAULT_POLICY;
use tidegate_lab::policies::{append_application, append_rule};
use tidegate_lab::traffic::{TcpEcho, check_echo, connect};

use crate::common::raw::{RawEndpoints, RawSegment, ipv4_addresses, open_raw_endpoints_without_sessions};
use crate::common::{TestLab, WAIT_TIMEOUT, shared_lab, start_lab, wait_until};

fn lab_with_policy_extra(extra_toml: &str) -> TestLab {
    shared_lab(&format!("{DEFAULT_POLICY}\n{extra_toml}"))
}

/// Sends a datagram from the client to the server and waits for it to arrive.
fn send_udp(pair: &RawEndpoints, source: u16, destination: u16) {
    let (client, server) = ipv4_addresses(pair);
    pair.client.send_udp((client, source), (server, destination), b"x");
    assert!(pair.server.receive_udp(destination, WAIT_TIMEOUT).is_some(), "UDP {source} to {destination}");
}

/// Returns the timeout of the session to `port` in seconds (`None` for `never`), and the setting that
/// determined it.
fn timeout_and_source(lab: &TestLab, protocol: &str, port: u16) -> (Option<f64>, String) {
    let found = lab.sessions(&["--protocol", protocol, "--destination-port", &port.to_string()]).unwrap();
    assert_eq!(found.len(), 1, "{found:?}");
    let id = found[0]["id"].as_str().unwrap();
    let shown = lab.json(&["session", "show", id]).unwrap();
    (shown["timeout_s"].as_f64(), shown["timeout_source"].as_str().unwrap().to_owned())
}

fn expected_ttl(seconds: f64, source: &str) -> (Option<f64>, String) {
    (Some(seconds), source.to_owned())
}

/// Establishes a TCP connection to the server's `port`. Returns the echo server and the client's stream.
fn open_tcp_connection(lab: &TestLab, port: u16) -> (TcpEcho, std::net::TcpStream) {
    let echo = TcpEcho::start(&lab.server(), lab.server_v4(port)).unwrap();
    let mut stream = connect(&lab.client(), lab.server_v4(port), WAIT_TIMEOUT).unwrap();
    check_echo(&mut stream, b"hello", WAIT_TIMEOUT).unwrap();
    (echo, stream)
}

/// Runs `policy check` on the default policy followed by `extra_toml`, and returns the exit code and output.
fn check_policy(lab: &TestLab, extra_toml: &str) -> (Option<i32>, String) {
    let file = lab.plan().dir.join("checked.toml");
    std::fs::write(&file, format!("{DEFAULT_POLICY}\n{extra_toml}")).unwrap();
    let output = lab.tidegate(&["policy", "check", file.to_str().unwrap()]).unwrap();
    (output.code, output.stdout)
}

/// Fails if the default applies to UDP or does not apply to TCP, or if an out-of-range value is accepted.
#[lab_test]
fn f1_default_applies_to_tcp_not_udp() {
    let lab = lab_with_policy_extra("[session_ttl]\ndefault = 300\n");
    let pair = open_raw_endpoints_without_sessions(&lab);
    let _open = open_tcp_connection(&lab, 8080);
    send_udp(&pair, 4000, 7000);
    assert_eq!(timeout_and_source(&lab, "tcp", 8080), expected_ttl(300.0, "session_ttl.default"));
    assert_eq!(timeout_and_source(&lab, "udp", 7000), expected_ttl(60.0, "protocol"));
    for (value, is_valid) in
        [("300", true), ("2764800", true), ("\"never\"", true), ("299", false), ("2764801", false)]
    {
        let (code, output) = check_policy(&lab, &format!("[session_ttl]\ndefault = {value}\n"));
        assert_eq!(code == Some(0), is_valid, "{value}: {output}");
    }
}

fn port_entry_toml(id: u16, protocol: u8, ports: Option<(u16, u16)>, timeout: u32) -> String {
    let ports = ports.map_or(String::new(), |(a, b)| format!("start_port = {a}\nend_port = {b}\n"));
    format!("[[session_ttl.port]]\nid = {id}\nprotocol = {protocol}\n{ports}timeout = {timeout}\n")
}

/// Fails if an entry does not apply to exactly its port range, if a session outlives the entry's timeout, or
/// if an invalid entry is accepted.
#[lab_test]
fn f2_port_entry_sets_timeout_for_range() {
    let lab = lab_with_policy_extra(
        &(port_entry_toml(7, 17, Some((7000, 7001)), 6) + &port_entry_toml(8, 6, None, 900)),
    );
    let pair = open_raw_endpoints_without_sessions(&lab);
    for (port, expected) in [
        (6999, expected_ttl(60.0, "protocol")),
        (7002, expected_ttl(60.0, "protocol")),
        (7000, expected_ttl(6.0, "session_ttl.port 7")),
        (7001, expected_ttl(6.0, "session_ttl.port 7")),
    ] {
        send_udp(&pair, 4000, port);
        assert_eq!(timeout_and_source(&lab, "udp", port), expected, "{port}");
    }
    let _open = open_tcp_connection(&lab, 8080);
    assert_eq!(timeout_and_source(&lab, "tcp", 8080), expected_ttl(900.0, "session_ttl.port 8"));
    wait_until("the short ones leave", || lab.sessions(&["--protocol", "udp"]).unwrap().len() == 2);
    for invalid_toml in [
        port_entry_toml(1, 6, Some((9, 8)), 300),
        port_entry_toml(1, 1, Some((8, 9)), 300),
        port_entry_toml(1, 6, Some((8, 9)), 0),
        port_entry_toml(1, 6, None, 300) + &port_entry_toml(1, 17, None, 300),
        port_entry_toml(1, 6, None, 300).replace("id = 1", "id = 1\nstart_port = 5"),
    ] {
        let (code, output) = check_policy(&lab, &invalid_toml);
        assert_eq!(code, Some(2), "{invalid_toml}: {output}");
    }
}

/// Fails if an entry is matched against the source port or a reply's destination port.
#[lab_test]
fn f3_entry_matches_original_destination_port() {
    let lab = lab_with_policy_extra(&port_entry_toml(1, 17, Some((7000, 7000)), 500));
    let pair = open_raw_endpoints_without_sessions(&lab);
    send_udp(&pair, 7000, 5000);
    assert_eq!(timeout_and_source(&lab, "udp", 5000), expected_ttl(60.0, "protocol"));
    // The reply's destination is port 7000, which must not change the timeout.
    let (client, server) = ipv4_addresses(&pair);
    pair.server.send_udp((server, 5000), (client, 7000), b"back");
    assert!(pair.client.receive_udp(7000, WAIT_TIMEOUT).is_some());
    assert_eq!(timeout_and_source(&lab, "udp", 5000), expected_ttl(60.0, "protocol"));
    send_udp(&pair, 5000, 7000);
    assert_eq!(timeout_and_source(&lab, "udp", 7000), expected_ttl(500.0, "session_ttl.port 1"));
}

/// Fails if the three precedence rules are applied in the wrong order, or if overlapping entries give no
/// warning.
#[lab_test]
fn f4_overlapping_entries_obey_precedence() {
    let entries = [
        port_entry_toml(1, 0, Some((7000, 7000)), 101),
        port_entry_toml(9, 17, Some((7000, 7010)), 109),
        port_entry_toml(8, 17, Some((7005, 7006)), 108),
        port_entry_toml(6, 17, Some((7006, 7007)), 106),
    ]
    .concat();
    let lab = lab_with_policy_extra(&entries);
    let pair = open_raw_endpoints_without_sessions(&lab);
    for (port, id, reason) in [
        (7000, 9, "an exact protocol before any, though wider and later"),
        (7005, 8, "the narrower range"),
        (7006, 6, "equally narrow: the lower id"),
        (7010, 9, "no other covers it"),
    ] {
        send_udp(&pair, 4000, port);
        assert_eq!(
            timeout_and_source(&lab, "udp", port),
            expected_ttl(f64::from(100 + id), &format!("session_ttl.port {id}")),
            "{reason}"
        );
    }
    let (code, output) = check_policy(&lab, &entries);
    assert_eq!(code, Some(0), "{output}");
    assert!(output.contains("warning") && output.contains("entries 1 and 9 overlap"), "{output}");
}

/// Fails if a session with the timeout `never` expires, is shown with a number or survives a clear. Also
/// fails if such sessions exceed their share of the table, or if those over the cap are not counted.
#[lab_test]
fn f6_never_expiring_sessions_persist_and_are_capped() {
    let never_toml = "[[session_ttl.port]]\nid = 1\nprotocol = 17\nstart_port = 7000\nend_port = 7000\ntimeout = \"never\"\n";
    let policy = format!("{DEFAULT_POLICY}\n[timeouts]\nudp = 1\n{never_toml}");
    let lab = start_lab("f6", |spec| {
        spec.capacity = 1000;
        spec.policy = Some(policy);
    });
    let pair = open_raw_endpoints_without_sessions(&lab);
    send_udp(&pair, 4000, 7000);
    send_udp(&pair, 4000, 7001);
    assert_eq!(timeout_and_source(&lab, "udp", 7000), (None, "session_ttl.port 1".to_owned()));
    let id = lab.sessions(&["--destination-port", "7000"]).unwrap()[0]["id"].as_str().unwrap().to_owned();
    let text = lab.tidegate(&["session", "show", &id]).unwrap().stdout;
    assert!(text.contains("never, set by session_ttl.port 1"), "{text}");
    assert!(text.lines().any(|l| l.starts_with("remaining:") && l.ends_with("never")), "{text}");
    let count = |key: &str| lab.get("/v1/sessions/summary").unwrap()[key].as_u64().unwrap();
    // Wait for the slot too. An expired session counts as in use until the sweep collects it.
    wait_until("the other one leaves", || count("in_use") == 1);

    // A tenth of the 1,000 slots may have the timeout `never`.
    for source in 4001..4120 {
        send_udp(&pair, source, 7000);
    }
    assert_eq!((count("never"), count("never_capped"), count("in_use")), (100, 20, 120));
    let metrics = lab.metrics().unwrap();
    assert_eq!(metrics.sum("tidegate_sessions_never_capped_total", &[]), Some(20.0));
    let capped = lab.sessions(&["--source-port", "4119"]).unwrap();
    let shown = (capped[0]["timeout_s"].as_f64(), capped[0]["timeout_source"].as_str());
    assert_eq!(shown, (Some(2_764_800.0), Some("session_ttl.port 1")));
    // `never` satisfies any minimum remaining time, but a clear still ends the session.
    assert_eq!(lab.sessions(&["--min-remaining", "40d"]).unwrap().len(), 100);
    lab.json(&["--yes", "session", "clear", "--source-port", "4000-4049"]).unwrap();
    assert_eq!((count("never"), count("in_use")), (50, 70));
    let (code, output) = check_policy(&lab, never_toml);
    assert!(code == Some(0) && output.contains("warning") && output.contains("never"), "{output}");
}

/// Fails if a session with the timeout `never` survives a RST under `rst_invalidate`.
#[lab_test]
fn f6_rst_ends_never_expiring_session() {
    let lab = lab_with_policy_extra("[tcp]\nrst_invalidate = true\n[session_ttl]\ndefault = \"never\"\n");
    let pair = open_raw_endpoints_without_sessions(&lab);
    let (client, server) = ipv4_addresses(&pair);
    let (client_endpoint, server_endpoint) = ((client, 4000), (server, 7000));
    let segment = |flags, seq, ack| RawSegment { flags, seq, ack, window: 1000, ..RawSegment::default() };
    pair.client.send_tcp(client_endpoint, server_endpoint, &segment("S", 100, 0));
    assert!(pair.server.receive_tcp(7000, WAIT_TIMEOUT).is_some());
    pair.server.send_tcp(server_endpoint, client_endpoint, &segment("SA", 500, 101));
    assert!(pair.client.receive_tcp(4000, WAIT_TIMEOUT).is_some());
    pair.client.send_tcp(client_endpoint, server_endpoint, &segment("A", 101, 501));
    assert!(pair.server.receive_tcp(7000, WAIT_TIMEOUT).is_some());
    assert_eq!(timeout_and_source(&lab, "tcp", 7000), (None, "session_ttl.default".to_owned()));
    pair.client.send_tcp(client_endpoint, server_endpoint, &segment("R", 101, 0));
    assert!(pair.server.receive_tcp(7000, WAIT_TIMEOUT).is_some());
    wait_until("the session ends", || lab.sessions(&[]).unwrap().is_empty());
}

/// Fails if an existing session keeps its old timeout after its next packet, or if a new session gets the old
/// timeout.
#[lab_test]
fn f7_changed_timeout_applies_on_next_packet() {
    let lab = lab_with_policy_extra("[timeouts]\nudp = 500\n");
    let pair = open_raw_endpoints_without_sessions(&lab);
    send_udp(&pair, 4000, 7000);
    send_udp(&pair, 4000, 7001);
    assert_eq!(timeout_and_source(&lab, "udp", 7000), expected_ttl(500.0, "protocol"));
    let id = |lab: &TestLab| lab.sessions(&["--destination-port", "7000"]).unwrap()[0]["id"].clone();
    let before = id(&lab);
    std::fs::write(&lab.plan().nodes[0].policy_path, format!("{DEFAULT_POLICY}\n[timeouts]\nudp = 40\n"))
        .unwrap();
    lab.json(&["policy", "reload"]).unwrap();
    send_udp(&pair, 4000, 7002);
    assert_eq!(timeout_and_source(&lab, "udp", 7002), expected_ttl(40.0, "protocol"), "a new session");
    send_udp(&pair, 4000, 7000);
    assert_eq!(
        timeout_and_source(&lab, "udp", 7000),
        expected_ttl(40.0, "protocol"),
        "a live one after its next packet"
    );
    assert_eq!(id(&lab), before, "it is the same session");
    assert_eq!(
        timeout_and_source(&lab, "udp", 7001),
        expected_ttl(500.0, "protocol"),
        "a live one that is silent"
    );
}

mod smoke {
    use super::*;

    /// Each precedence level of F5 is tested with a flow that all lower levels also match. Fails if two levels
    /// are swapped, or if `session show` names the wrong one.
    #[lab_test]
    fn f5_most_specific_setting_wins() {
        let (head, tail) = DEFAULT_POLICY.rsplit_once("[[rule]]").unwrap();
        let mut rules = String::new();
        for (name, port, timeout) in
            [("own-timeout", 7001, "inactivity_timeout = 401\n"), ("plain", 7002, "")]
        {
            append_application(&mut rules, name, "udp", port);
            rules += timeout;
            append_rule(&mut rules, name, ["any", "any", name], "permit");
            rules += "session_ttl = 402\n\n";
        }
        let ttls = port_entry_toml(3, 0, Some((7001, 7003)), 403) + "[session_ttl]\ndefault = 404\n";
        // Put the TOML table before its array entries.
        let (entries, default) = ttls.split_once("[session_ttl]").unwrap();
        let policy = format!("{head}{rules}[[rule]]{tail}\n[session_ttl]{default}{entries}");
        let lab = shared_lab(&policy);
        let pair = open_raw_endpoints_without_sessions(&lab);
        for port in 7001..=7004 {
            send_udp(&pair, 4000, port);
        }
        assert_eq!(timeout_and_source(&lab, "udp", 7001), expected_ttl(401.0, "application"));
        assert_eq!(timeout_and_source(&lab, "udp", 7002), expected_ttl(402.0, "rule"));
        assert_eq!(timeout_and_source(&lab, "udp", 7003), expected_ttl(403.0, "session_ttl.port 3"));
        assert_eq!(timeout_and_source(&lab, "udp", 7004), expected_ttl(60.0, "protocol"));
        let _open =
            [open_tcp_connection(&lab, 80), open_tcp_connection(&lab, 8080), open_tcp_connection(&lab, 7003)];
        assert_eq!(timeout_and_source(&lab, "tcp", 80), expected_ttl(404.0, "session_ttl.default"));
        assert_eq!(timeout_and_source(&lab, "tcp", 7003), expected_ttl(403.0, "session_ttl.port 3"));
        // Without the default, a predefined application's timeout applies, and then the protocol's.
        std::fs::write(&lab.plan().nodes[0].policy_path, policy.replace("default = 404\n", "")).unwrap();
        lab.json(&["policy", "reload"]).unwrap();
        lab.json(&["--yes", "session", "clear", "--protocol", "tcp"]).unwrap();
        drop(_open);
        let _open = [open_tcp_connection(&lab, 80), open_tcp_connection(&lab, 8080)];
        assert_eq!(timeout_and_source(&lab, "tcp", 80), expected_ttl(300.0, "predefined application"));
        assert_eq!(timeout_and_source(&lab, "tcp", 8080), expected_ttl(1800.0, "protocol"));
    }
}
