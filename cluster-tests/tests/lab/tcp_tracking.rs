//! Tests rows J4 to J8 with crafted TCP segments. Timeouts are read from `session list`. Each option is
//! toggled by a policy reload, so that both settings are tested together.

use std::time::Duration;

use etherparse::TcpOptionElement::{MaximumSegmentSize, Noop};
use tidegate_lab::lab::DEFAULT_POLICY;
use tidegate_lab::sys::StopFlag;
use tidegate_lab::traffic::{HttpServer, fetch, run_churn, write_random_file};

use crate::common::raw::{RawSegment, ipv4_addresses, ipv6_addresses, open_raw_endpoints};
use crate::common::tcp::SegmentSender::{Client, Server};
use crate::common::tcp::{ADVERTISED_WINDOW, CLIENT_ISN, SERVER_ISN, ScriptedConnection, reload_policy};
use crate::common::{TestLab, WAIT_TIMEOUT, shared_lab, sleep, start_lab};

/// The client's and the server's next sequence numbers after the handshake.
const CLIENT_NXT: u32 = CLIENT_ISN + 1;
const SERVER_NXT: u32 = SERVER_ISN + 1;

/// Fails if the SYN-ACK does not restart the initial timeout, if a completed handshake does not switch to the
/// service's timeout, if a half-open session never expires, or if a refused connection gets the service's
/// timeout.
#[lab_test]
fn j4_handshake_packets_restart_initial_timeout() {
    let lab = shared_lab(DEFAULT_POLICY);
    let pair = open_raw_endpoints(&lab);
    reload_policy(&lab, DEFAULT_POLICY, "[tcp]\ninitial_timeout = 30");
    let connection = ScriptedConnection::new(&lab, &pair, 6000);
    connection.assert_forwarded(Client, "S", CLIENT_ISN, 0, 0);
    let before = connection.expires_at_s();
    sleep(Duration::from_millis(1500));
    connection.assert_forwarded(Server, "SA", SERVER_ISN, CLIENT_NXT, 0);
    assert_eq!(connection.state_and_timeout(), ("syn_received".into(), 30.0));
    assert!(connection.expires_at_s() > before + 1.0, "the SYN-ACK restarts it");
    let before = connection.expires_at_s();
    sleep(Duration::from_millis(1500));
    connection.assert_forwarded(Client, "S", CLIENT_ISN, 0, 0);
    assert!(connection.expires_at_s() > before + 1.0, "so does the SYN again");
    connection.assert_forwarded(Client, "A", CLIENT_NXT, SERVER_NXT, 0);
    assert_eq!(connection.state_and_timeout(), ("established".into(), 1800.0));

    let refused = ScriptedConnection::new(&lab, &pair, 6001);
    refused.assert_forwarded(Client, "S", CLIENT_ISN, 0, 0);
    refused.assert_forwarded(Server, "AR", 0, CLIENT_NXT, 0);
    assert_eq!(refused.state_and_timeout(), ("reset".into(), 30.0));

    reload_policy(&lab, DEFAULT_POLICY, "[tcp]\ninitial_timeout = 4");
    let short = ScriptedConnection::new(&lab, &pair, 6002);
    short.assert_forwarded(Client, "S", CLIENT_ISN, 0, 0);
    assert_eq!(short.state_and_timeout().1, 4.0);
    short.wait_session_removed();
    short.assert_dropped(Server, "SA", SERVER_ISN, CLIENT_NXT, 0, "tcp_no_session");
}

/// Fails if a RST ends the session without `rst_invalidate` or does not end it with that option, or if a RST
/// with an inexact sequence number has any effect.
#[lab_test]
fn j5_rst_invalidate_needs_exact_rst() {
    let lab = shared_lab(DEFAULT_POLICY);
    let pair = open_raw_endpoints(&lab);
    for (port, is_enabled) in [(6000, false), (6010, true)] {
        reload_policy(&lab, DEFAULT_POLICY, &format!("[tcp]\nrst_invalidate = {is_enabled}"));
        for (n, from, exact_seq) in [(0, Client, CLIENT_NXT), (1, Server, SERVER_NXT)] {
            let connection = ScriptedConnection::new(&lab, &pair, port + n);
            connection.connect();
            connection.assert_forwarded(from, "R", exact_seq + 100, 0, 0);
            connection.assert_forwarded(from, "R", exact_seq.wrapping_sub(100), 0, 0);
            assert_eq!(
                connection.state_and_timeout(),
                ("established".into(), 1800.0),
                "an inexact RST closes nothing"
            );
            connection.assert_forwarded(from, "R", exact_seq, 0, 0);
            if is_enabled {
                assert_eq!(connection.session(), None);
                connection.assert_dropped(Client, "A", CLIENT_NXT, SERVER_NXT, 10, "tcp_no_session");
            } else {
                assert_eq!(connection.state_and_timeout(), ("reset".into(), 1800.0), "it keeps its timeout");
            }
        }
    }
}

/// Fails if a close option is ignored in the timeout after the first FIN, the second FIN or the last ACK, or
/// if late segments extend the timeout.
#[lab_test]
fn j6_close_options_set_timeouts() {
    let lab = shared_lab(DEFAULT_POLICY);
    let pair = open_raw_endpoints(&lab);
    let service_timeout_s = 1800.0;
    for (port, options, after_fin, after_second, after_last) in [
        (6000, "time_wait = 100", service_timeout_s, 100.0, Some(2.0)),
        (6001, "time_wait = \"ageout\"", service_timeout_s, service_timeout_s, Some(service_timeout_s)),
        (6002, "time_wait = 100\nhalf_close_time_wait = true", 100.0, 100.0, Some(2.0)),
        (6003, "fin_invalidate = true", service_timeout_s, 150.0, None),
    ] {
        reload_policy(&lab, DEFAULT_POLICY, &format!("[tcp]\n{options}"));
        let connection = ScriptedConnection::new(&lab, &pair, port);
        connection.connect();
        connection.assert_forwarded(Client, "AF", CLIENT_NXT, SERVER_NXT, 0);
        assert_eq!(connection.state_and_timeout(), ("half_closed".into(), after_fin), "{options}");
        connection.assert_forwarded(Server, "A", SERVER_NXT, CLIENT_NXT + 1, 100);
        connection.assert_forwarded(Server, "AF", SERVER_NXT + 100, CLIENT_NXT + 1, 0);
        assert_eq!(connection.state_and_timeout(), ("time_wait".into(), after_second), "{options}");
        let before = connection.expires_at_s();
        sleep(Duration::from_millis(1100));
        connection.assert_forwarded(Server, "AF", SERVER_NXT + 100, CLIENT_NXT + 1, 0);
        connection.assert_forwarded(Server, "A", SERVER_NXT, CLIENT_NXT + 1, 100);
        assert!(
            connection.expires_at_s() < before + 0.5,
            "{options}: a FIN again, or late data, lengthened it"
        );
        connection.assert_forwarded(Client, "A", CLIENT_NXT + 1, SERVER_NXT + 101, 0);
        match after_last {
            Some(2.0) => connection.wait_session_removed(),
            Some(timeout) => {
                assert_eq!(connection.state_and_timeout(), ("closed".into(), timeout), "{options}")
            }
            None => assert_eq!(connection.session(), None, "{options}"),
        }
    }
}

/// Fails if a SYN on a closed session reuses that session, or if a SYN on an established session creates a
/// new one.
#[lab_test]
fn j6_syn_replaces_closed_session() {
    let lab = shared_lab(DEFAULT_POLICY);
    let pair = open_raw_endpoints(&lab);
    let connection = ScriptedConnection::new(&lab, &pair, 6000);
    connection.connect();
    let id = |connection: &ScriptedConnection<'_>| connection.session().unwrap()["id"].clone();
    let old_id = id(&connection);
    connection.assert_forwarded(Client, "S", 70_000_000, 0, 0);
    assert_eq!(
        (id(&connection), connection.state_and_timeout()),
        (old_id.clone(), ("established".into(), 1800.0))
    );
    connection.assert_forwarded(Client, "AF", CLIENT_NXT, SERVER_NXT, 0);
    connection.assert_forwarded(Server, "AF", SERVER_NXT, CLIENT_NXT + 1, 0);
    connection.assert_forwarded(Client, "S", 70_000_000, 0, 0);
    assert_ne!(id(&connection), old_id);
    assert_eq!(connection.state_and_timeout().0, "syn_sent");
    connection.assert_forwarded(Server, "SA", 9_000, 70_000_001, 0);
    connection.assert_forwarded(Client, "A", 70_000_001, 9_001, 0);
    assert_eq!(connection.state_and_timeout().0, "established");
}

/// Fails if either setting of `syn_check` is ignored, or if RSTs are not sent exactly when `tcp_rst` is set.
#[lab_test]
fn j7_syn_check_drops_or_resets_midstream_segments() {
    let lab = shared_lab(DEFAULT_POLICY);
    let pair = open_raw_endpoints(&lab);
    let silent = ScriptedConnection::new(&lab, &pair, 6000);
    for flags in ["A", "SA", "AF", "R"] {
        silent.assert_dropped(Client, flags, 5, 7, 0, "tcp_no_session");
    }
    assert_eq!(silent.receive_from(Server, Duration::ZERO), None, "nobody answers");

    let with_tcp_rst = DEFAULT_POLICY.replace("\"permit\"", "\"permit\"\ntcp_rst = true");
    reload_policy(&lab, &with_tcp_rst, "");
    let resetting = ScriptedConnection::new(&lab, &pair, 6001);
    let resets = resetting.send_and_receive_replies("A", 5, 7_777, 10).map(|rst| rst.expect("a RST"));
    assert!(resets.iter().all(|rst| rst.checksums_valid));
    let resets = resets.each_ref().map(|rst| (rst.flags.as_str(), rst.seq, rst.ack));
    assert_eq!(resets, [("R", 7_777, 0), ("AR", 5, 7_777)]);
    resetting.assert_dropped(Client, "R", 5, 0, 0, "tcp_no_session");
    assert_eq!(resetting.receive_from(Server, Duration::from_millis(300)), None, "a RST is not answered");

    reload_policy(&lab, DEFAULT_POLICY, "[tcp]\nsyn_check = false");
    let picked_up = ScriptedConnection::new(&lab, &pair, 6002);
    picked_up.assert_forwarded(Client, "A", 5, 7, 10);
    picked_up.assert_forwarded(Server, "A", 7, 15, 10);
    assert_eq!(picked_up.state_and_timeout(), ("established".into(), 1800.0));
}

/// Fails if either setting of `strict_syn_check` is ignored, or if the ACK that completes the handshake may
/// not carry data.
#[lab_test]
fn j7_strict_syn_check_refuses_early_payload() {
    let lab = shared_lab(DEFAULT_POLICY);
    let pair = open_raw_endpoints(&lab);
    let lenient = ScriptedConnection::new(&lab, &pair, 6000);
    lenient.assert_forwarded(Client, "S", CLIENT_ISN, 0, 20);
    lenient.assert_forwarded(Server, "SA", SERVER_ISN, CLIENT_ISN + 21, 20);
    reload_policy(&lab, DEFAULT_POLICY, "[tcp]\nstrict_syn_check = true");
    let strict = ScriptedConnection::new(&lab, &pair, 6001);
    strict.assert_dropped(Client, "S", CLIENT_ISN, 0, 20, "tcp_early_data");
    assert_eq!(strict.session(), None);
    strict.assert_forwarded(Client, "S", CLIENT_ISN, 0, 0);
    strict.assert_dropped(Server, "SA", SERVER_ISN, CLIENT_NXT, 20, "tcp_early_data");
    strict.assert_forwarded(Server, "SA", SERVER_ISN, CLIENT_NXT, 0);
    strict.assert_forwarded(Client, "A", CLIENT_NXT, SERVER_NXT, 20);
    assert_eq!(strict.state_and_timeout().0, "established");
    strict.assert_forwarded(Server, "A", SERVER_NXT, CLIENT_NXT + 20, 20);
}

/// Fails if either setting of `rst_sequence_check` is ignored, or if an inexact RST closes the session.
#[lab_test]
fn j7_rst_sequence_check_drops_out_of_window() {
    let lab = shared_lab(DEFAULT_POLICY);
    let pair = open_raw_endpoints(&lab);
    let beyond_window = CLIENT_NXT + u32::from(ADVERTISED_WINDOW) + 1;
    for (port, is_enabled) in [(6000, false), (6001, true)] {
        reload_policy(
            &lab,
            DEFAULT_POLICY,
            &format!("[tcp]\nrst_invalidate = true\nrst_sequence_check = {is_enabled}"),
        );
        let connection = ScriptedConnection::new(&lab, &pair, port);
        connection.connect();
        if is_enabled {
            connection.assert_dropped(Client, "R", beyond_window, 0, 0, "tcp_rst_out_of_window");
        } else {
            connection.assert_forwarded(Client, "R", beyond_window, 0, 0);
        }
        connection.assert_forwarded(Client, "R", CLIENT_NXT + 1, 0, 0);
        assert_eq!(connection.state_and_timeout(), ("established".into(), 1800.0));
        connection.assert_forwarded(Client, "R", CLIENT_NXT, 0, 0);
        assert_eq!(connection.session(), None);
    }
}

/// Fails if the policy accepts a check that depends on a disabled one, or if the error does not give the
/// line.
#[lab_test]
fn j7_policy_check_rejects_missing_prerequisite() {
    let lab = shared_lab(DEFAULT_POLICY);
    let file = lab.plan().nodes[0].policy_path.with_file_name("wrong.toml");
    for (invalid_toml, line) in [
        ("[tcp]\nsyn_check = false\nstrict_syn_check = true", 3),
        ("[tcp]\nsequence_check = false\nrst_sequence_check = true", 3),
        ("[mss]\ngre_in = 1400", 2),
    ] {
        std::fs::write(&file, format!("{invalid_toml}\n")).unwrap();
        let checked = lab.tidegate(&["policy", "check", &file.display().to_string()]).unwrap();
        assert_eq!(checked.code, Some(2), "{invalid_toml}");
        let output = checked.stdout + &checked.stderr;
        assert!(output.contains(&format!("wrong.toml:{line}:")), "{output}");
    }
}

/// Fails if the MSS of a SYN or SYN-ACK is not clamped or is raised, or if the checksum is wrong afterwards.
/// Covers the option at even and odd offsets.
#[lab_test]
fn j8_mss_is_clamped() {
    let lab = shared_lab(DEFAULT_POLICY);
    let pair = open_raw_endpoints(&lab);
    for (limit, port) in [(None, 6000), (Some(1200), 6100)] {
        let extra = limit.map_or(String::new(), |bytes| format!("[mss]\nall_tcp = {bytes}"));
        reload_policy(&lab, DEFAULT_POLICY, &extra);
        let cases = [(1460, false), (1460, true), (1200, true), (536, true), (65_535, false)];
        for (n, (client, server)) in [ipv4_addresses(&pair), ipv6_addresses(&pair)].into_iter().enumerate() {
            for (m, (offered, is_odd_offset)) in cases.into_iter().enumerate() {
                pair.drain();
                let options = [Noop, MaximumSegmentSize(offered)];
                let options = if is_odd_offset { &options[..] } else { &options[1..] };
                let client_port = port + (n * 10 + m) as u16;
                let syn = RawSegment { flags: "S", seq: 7, window: 1000, options, ..RawSegment::default() };
                pair.client.send_tcp((client, client_port), (server, 80), &syn);
                let received = pair.server.receive_tcp(80, WAIT_TIMEOUT).expect("the SYN");
                let expected = limit.map_or(offered, |limit: u16| limit.min(offered));
                assert_eq!(
                    (received.mss, received.checksums_valid),
                    (Some(expected), true),
                    "{limit:?} {offered} {is_odd_offset}"
                );
                let syn_ack = RawSegment { flags: "SA", seq: 9, ack: 8, ..syn.clone() };
                pair.server.send_tcp((server, 80), (client, client_port), &syn_ack);
                let received = pair.client.receive_tcp(client_port, WAIT_TIMEOUT).expect("the SYN-ACK");
                assert_eq!(
                    (received.mss, received.checksums_valid),
                    (Some(expected), true),
                    "{limit:?} {offered} {is_odd_offset}"
                );
            }
        }
    }
}

const DOWNLOAD_BYTES: u64 = 60_000_000;

/// Fails if the window checks are stricter than real stacks need. Ignoring window scaling would stall a
/// transfer, and allowing no late segments would drop retransmissions.
#[lab_test]
fn j7_lossy_connections_pass_window_checks() {
    let reason =
        "the fast path can overtake queued segments by two windows, and the engine must then drop them";
    let lab = start_lab("j7real", |spec| spec.no_fastpath_reason = Some(reason));
    check_lossy_connections(&lab);
    assert_eq!(lab.drop_count("tcp_out_of_window").unwrap(), 0);
}

/// Fails if the engine and the fast path disagree about a window, so that a lossy transfer stalls or loses more than
/// one segment in a hundred. A slow worker loses a few, because the fast path overtakes them.
#[lab_test]
fn j7_lossy_connections_complete_on_fast_path() {
    let lab = start_lab("j7fast", |_| ());
    check_lossy_connections(&lab);
    let (drops, segments) = (lab.drop_count("tcp_out_of_window").unwrap(), 2 * DOWNLOAD_BYTES / 1_500);
    println!("{drops} of at least {segments} segments were out of their window");
    assert!(drops <= segments / 100);
}

/// Runs short connections, a download and a refused connection between hosts that lose 3 % of their packets.
fn check_lossy_connections(lab: &TestLab) {
    reload_policy(lab, DEFAULT_POLICY, "[tcp]\nrst_sequence_check = true");
    let file = tempfile::NamedTempFile::new().unwrap().into_temp_path();
    let expected_hash = write_random_file(&file, DOWNLOAD_BYTES, 9).unwrap();
    for host in [lab.client(), lab.server()] {
        for (hook, percent) in [("input", 2), ("output", 1)] {
            host.run(|| {
                // A closed socket answers an overtaken ACK with a bare RST at the old sequence number, which J7
                // requires the firewall to drop.
                let chain = format!(
                    "type filter hook {hook} priority 0; tcp flags == rst drop; \
                     numgen random mod 100 < {percent} drop;"
                );
                let rules = format!("table inet loss_{hook} {{ chain {hook} {{ {chain} }}; }}");
                let status = std::process::Command::new("nft").arg(rules).status().unwrap();
                assert!(status.success());
            })
            .unwrap();
        }
    }
    let plan = lab.churn_spec(500, 16, 8000..8004);
    let report = run_churn(&lab.client(), &lab.server(), &plan, &StopFlag::default()).unwrap();
    assert!(report.completed > 0 && report.retransmissions > 0, "{report:?}");
    for address in [lab.server_v4(8080), lab.server_v6(8080)] {
        let server = HttpServer::start(&lab.server(), address, &file).unwrap();
        let download = fetch(&lab.client(), address, &StopFlag::default(), |_| ());
        drop(server);
        assert_eq!(download.unwrap(), (DOWNLOAD_BYTES, expected_hash.clone()));
        let closed_port = std::net::SocketAddr::new(address.ip(), 8081);
        let refused = lab.client().run(|| std::net::TcpStream::connect_timeout(&closed_port, WAIT_TIMEOUT));
        assert_eq!(refused.unwrap().unwrap_err().kind(), std::io::ErrorKind::ConnectionRefused);
    }
    assert_eq!(lab.drop_count("tcp_rst_out_of_window").unwrap(), 0);
}

mod smoke {
    use super::*;

    /// Fails if either setting of `sequence_check` is ignored, if an out-of-window segment changes the session's
    /// state, or if legitimate keepalives, window probes or late data are dropped.
    #[lab_test]
    fn j7_sequence_check_drops_out_of_window_segments() {
        let lab = shared_lab(DEFAULT_POLICY);
        let pair = open_raw_endpoints(&lab);
        let (window, far_back) = (u32::from(ADVERTISED_WINDOW), 1_000_000);
        let out_of_window = [
            ("A", CLIENT_NXT + window + 1, SERVER_NXT, 10),
            ("A", CLIENT_NXT.wrapping_sub(far_back), SERVER_NXT, 10),
            ("A", CLIENT_NXT, SERVER_NXT + 1, 10),
            ("A", CLIENT_NXT, SERVER_NXT.wrapping_sub(far_back), 10),
            ("AF", CLIENT_NXT + window + 1, SERVER_NXT, 0),
            ("SA", 77, SERVER_NXT + 5, 0),
        ];
        let checked = ScriptedConnection::new(&lab, &pair, 6000);
        checked.connect();
        for (flags, seq, ack, len) in out_of_window {
            if flags == "SA" {
                checked.assert_forwarded(Client, flags, seq, ack, len);
            } else {
                checked.assert_dropped(Client, flags, seq, ack, len, "tcp_out_of_window");
            }
            assert_eq!(checked.state_and_timeout(), ("established".into(), 1800.0));
        }
        for (flags, seq, ack, len) in [
            ("A", CLIENT_NXT - 1, SERVER_NXT, 0),
            ("A", CLIENT_NXT - 1, SERVER_NXT, 1),
            ("A", CLIENT_NXT + 500, SERVER_NXT, 10),
            ("A", CLIENT_NXT, SERVER_NXT, 500),
            ("AU", CLIENT_NXT + 510, SERVER_NXT, 1),
        ] {
            checked.assert_forwarded(Client, flags, seq, ack, len);
        }
        checked.assert_forwarded(Server, "A", SERVER_NXT, CLIENT_NXT + 511, 10);

        reload_policy(&lab, DEFAULT_POLICY, "[tcp]\nsequence_check = false");
        let unchecked = ScriptedConnection::new(&lab, &pair, 6001);
        unchecked.connect();
        for (flags, seq, ack, len) in out_of_window {
            unchecked.assert_forwarded(Client, flags, seq, ack, len);
            assert_eq!(unchecked.state_and_timeout(), ("established".into(), 1800.0), "{flags} {seq} {ack}");
        }
    }
}
