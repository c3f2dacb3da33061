//! Tests the permit, deny and reject actions as hosts see them, and the operator's session commands.

use std::io::{ErrorKind, Read};
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use tidegate_lab::lab::DEFAULT_POLICY;
use tidegate_lab::traffic::{TcpEcho, UdpEcho, connect, exchange, udp_flows};

use crate::common::{PATIENCE, ip, lives_while_used, shared_lab, until};

const SHORT: Duration = Duration::from_millis(700);

/// Fails if a denied flow passes, gets a reply, or is not counted.
#[lab_test]
fn j1_denied_flows_fail_in_silence_and_are_counted() {
    let lab = shared_lab(DEFAULT_POLICY);
    let before = ["policy_deny", "policy_default"].map(|reason| lab.drops(reason).unwrap());
    for address in [lab.server_v4(9), lab.server_v6(9)] {
        let _tcp = TcpEcho::start(&lab.server(), address).unwrap();
        let _udp = UdpEcho::start(&lab.server(), address).unwrap();
        let error = connect(&lab.client(), address, SHORT).expect_err("port 9 is denied");
        assert_eq!(error.kind(), ErrorKind::TimedOut, "deny is silent: {error}");
        assert!(udp_flows(&lab.client(), address, 20_000..20_010, 2, SHORT).unwrap().is_empty());
    }
    let counted = |reason, least| {
        until(reason, || lab.drops(reason).unwrap() >= least);
    };
    counted("policy_deny", before[0] + 2 * (1 + 20));
    // The server may send replies to the client, but may not open connections.
    let client = SocketAddr::new(ip(&lab.plan().client.ipv4), 7000);
    let _tcp = TcpEcho::start(&lab.client(), client).unwrap();
    let error = connect(&lab.server(), client, SHORT).expect_err("nothing new from server to client");
    assert_eq!(error.kind(), ErrorKind::TimedOut, "{error}");
    counted("policy_default", before[1] + 1);
}

/// Fails if reject drops packets silently, like deny, so that the client has to time out.
#[lab_test]
fn j1_rejected_flows_are_told() {
    let lab = shared_lab(&DEFAULT_POLICY.replace("\"deny\"", "\"reject\""));
    for address in [lab.server_v4(9), lab.server_v6(9)] {
        let error = connect(&lab.client(), address, PATIENCE).expect_err("port 9 is rejected");
        assert_eq!(error.kind(), ErrorKind::ConnectionRefused, "{error}");
        let told = lab.client().run(|| {
            let socket = UdpSocket::bind(if address.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
            socket.connect(address)?;
            socket.set_read_timeout(Some(PATIENCE))?;
            socket.send(b"anybody?")?;
            socket.recv(&mut [0; 16])
        });
        let error = told.unwrap().expect_err("port 9 is rejected");
        let timeout = matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut);
        assert!(!timeout, "no ICMP error came: {error}");
    }
}

/// Fails if a reload has no effect, accepts an invalid file, breaks sessions that the new policy permits, or
/// keeps a session that it denies.
#[lab_test]
fn a_reload_takes_effect_at_once_and_a_broken_file_changes_nothing() {
    let lab = shared_lab(DEFAULT_POLICY);
    let (stays, goes) = (lab.server_v4(7000), lab.server_v4(7001));
    let _echoes = [stays, goes].map(|address| TcpEcho::start(&lab.server(), address).unwrap());
    let mut staying = connect(&lab.client(), stays, PATIENCE).unwrap();
    let mut going = connect(&lab.client(), goes, PATIENCE).unwrap();
    for stream in [&mut staying, &mut going] {
        exchange(stream, b"before", PATIENCE).unwrap();
    }
    let file = &lab.plan().nodes[0].policy;

    std::fs::write(file, format!("{DEFAULT_POLICY}\n[[rule]]\nnonsense = true\n")).unwrap();
    let refused = lab.tidegate(&["policy", "reload"]).unwrap();
    assert_eq!(refused.code, Some(2), "{}", refused.stderr);
    let said = refused.stdout + &refused.stderr;
    assert!(said.contains("policy.toml") && said.contains("nonsense"), "{said}");
    exchange(&mut going, b"still the old policy", PATIENCE).unwrap();

    std::fs::write(file, deny_tcp_port(7001)).unwrap();
    let path = file.to_str().unwrap();
    let diff = lab.tidegate(&["policy", "diff", path]).unwrap();
    assert!(
        diff.stdout.contains("+destination_port = 7001"),
        "what the reload would change: {}",
        diff.stdout
    );
    let taken = lab.tidegate(&["policy", "reload"]).unwrap();
    assert_eq!(taken.code, Some(0), "{}", taken.stderr);
    assert_eq!(lab.json(&["policy", "diff", path]).unwrap()["changed"], false);
    assert_eq!(lab.tidegate(&["policy", "export"]).unwrap().stdout, deny_tcp_port(7001));
    exchange(&mut staying, b"permitted by both", PATIENCE).unwrap();
    assert!(exchange(&mut going, b"denied now", SHORT).is_err(), "a denied session goes on");
    assert!(connect(&lab.client(), goes, SHORT).is_err(), "a denied connection is set up");
    assert!(connect(&lab.client(), stays, PATIENCE).is_ok());
}

/// Fails if a connection denied by a policy awaiting confirmation passes before the rollback, or does not
/// resume after it.
#[lab_test]
fn what_a_trial_denies_goes_on_after_it() {
    let lab = shared_lab(DEFAULT_POLICY);
    let address = lab.server_v4(7000);
    let _echo = TcpEcho::start(&lab.server(), address).unwrap();
    let mut stream = connect(&lab.client(), address, PATIENCE).unwrap();
    exchange(&mut stream, b"before", PATIENCE).unwrap();
    std::fs::write(&lab.plan().nodes[0].policy, deny_tcp_port(7000)).unwrap();
    lab.json(&["policy", "reload", "--confirm-within", "6s"]).unwrap();
    assert!(exchange(&mut stream, b"meanwhile", SHORT).is_err(), "a denied session goes on");
    assert!(connect(&lab.client(), address, SHORT).is_err(), "a denied connection is set up");
    // The client's TCP has kept retransmitting the data.
    let mut answer = [0; 9];
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream.read_exact(&mut answer).expect("it hangs after the fall-back");
    assert_eq!(&answer, b"meanwhile");
    exchange(&mut stream, b"after", PATIENCE).unwrap();
}

/// Returns the default policy with one more TCP port denied.
fn deny_tcp_port(port: u16) -> String {
    let term = "[[application.term]]\n";
    let denied = format!("{term}protocol = \"tcp\"\ndestination_port = {port}\n\n{term}");
    DEFAULT_POLICY.replacen(term, &denied, 1)
}

/// Fails if a filter is ignored, if a session does not show the counters of both directions, or if a cleared
/// session keeps forwarding.
#[lab_test]
fn j10_j11_sessions_are_listed_shown_and_cleared() {
    let lab = shared_lab(DEFAULT_POLICY);
    let udp = lab.server_v6(5300);
    let _echo = UdpEcho::start(&lab.server(), udp).unwrap();
    assert_eq!(udp_flows(&lab.client(), udp, [4000, 4001], 3, PATIENCE).unwrap().len(), 2);
    let tcp = lab.server_v4(7000);
    let _tcp = TcpEcho::start(&lab.server(), tcp).unwrap();
    let mut stream = connect(&lab.client(), tcp, PATIENCE).unwrap();
    exchange(&mut stream, b"hello", PATIENCE).unwrap();

    assert_eq!(lab.sessions(&[]).unwrap().len(), 3);
    assert_eq!(lab.sessions(&["--protocol", "udp"]).unwrap().len(), 2);
    assert_eq!(lab.sessions(&["--destination-port", "7000"]).unwrap().len(), 1);
    assert_eq!(lab.sessions(&["--source-prefix", "10.81.1.0/24"]).unwrap().len(), 1);
    assert_eq!(lab.sessions(&["--protocol", "tcp", "--source-port", "4000"]).unwrap().len(), 0);
    let found = lab.sessions(&["--protocol", "udp", "--source-port", "4000"]).unwrap();
    let id = found[0]["id"].as_str().unwrap().to_owned();
    let shown = lab.json(&["session", "show", &id]).unwrap();
    assert_eq!(shown["forward"]["source"], lab.plan().client.ipv6.as_str());
    assert_eq!(shown["forward"]["destination_port"], 5300);
    assert_eq!(shown["forward"]["packets"], shown["reply"]["packets"]);
    assert_eq!(shown["policy"], "outside/inside/client-to-server");

    let unasked = lab.tidegate(&["session", "clear", "--id", &id]).unwrap();
    assert_eq!(unasked.code, Some(4), "clear without a terminal and without --yes");
    let dropped = lab.drops("tcp_no_session").unwrap();
    let cleared = lab.json(&["--yes", "session", "clear", "--protocol", "tcp"]).unwrap();
    assert_eq!(cleared["cleared"], 1, "{cleared}");
    assert!(exchange(&mut stream, b"into the void", SHORT).is_err(), "a cleared TCP session goes on");
    until("it is counted", || lab.drops("tcp_no_session").unwrap() > dropped);
    lab.json(&["--yes", "session", "clear", "--id", &id]).unwrap();
    assert_eq!(lab.sessions(&["--protocol", "udp"]).unwrap().len(), 1);
    assert_eq!(lab.answered(udp, [4000]), 1);
    let again = lab.sessions(&["--protocol", "udp", "--source-port", "4000"]).unwrap();
    assert_ne!(again[0]["id"], id.as_str(), "an id came back");
}

/// Fails if an idle session never expires, or if its packets do not restart the timeout.
#[lab_test]
fn j2_a_session_leaves_at_its_timeout_and_not_while_in_use() {
    let lab = shared_lab(&format!("{DEFAULT_POLICY}\n[timeouts]\nudp = 3\n"));
    let server = lab.server_v4(7);
    let _echo = UdpEcho::start(&lab.server(), server).unwrap();
    let sent = lives_while_used(&lab, || assert_eq!(lab.answered(server, [4000]), 1));
    assert!(sent.elapsed() > Duration::from_millis(2900), "it left before its timeout");
}
