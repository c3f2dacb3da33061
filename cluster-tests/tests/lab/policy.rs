//! Tests the permit, deny and reject actions as hosts see them, and the operator's session commands.

use std::io::{ErrorKind, Read};
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use tidegate_lab::lab::DEFAULT_POLICY;
use tidegate_lab::traffic::{TcpEcho, UdpEcho, check_echo, connect, probe_udp_flows};

use crate::common::{WAIT_TIMEOUT, parse_ip, shared_lab, wait_until};

const DENIED_TIMEOUT: Duration = Duration::from_millis(700);

/// Fails if a reload has no effect, accepts an invalid file, breaks sessions that the new policy permits, or
/// keeps a session that it denies.
#[lab_test]
fn reload_applies_immediately_and_rejects_invalid_file() {
    let lab = shared_lab(DEFAULT_POLICY);
    let (permitted_address, denied_address) = (lab.server_v4(7000), lab.server_v4(7001));
    let _echoes =
        [permitted_address, denied_address].map(|address| TcpEcho::start(&lab.server(), address).unwrap());
    let mut permitted_stream = connect(&lab.client(), permitted_address, WAIT_TIMEOUT).unwrap();
    let mut denied_stream = connect(&lab.client(), denied_address, WAIT_TIMEOUT).unwrap();
    for stream in [&mut permitted_stream, &mut denied_stream] {
        check_echo(stream, b"before", WAIT_TIMEOUT).unwrap();
    }
    let file = &lab.plan().nodes[0].policy_path;

    std::fs::write(file, format!("{DEFAULT_POLICY}\n[[rule]]\nnonsense = true\n")).unwrap();
    let refused = lab.tidegate(&["policy", "reload"]).unwrap();
    assert_eq!(refused.code, Some(2), "{}", refused.stderr);
    let output = refused.stdout + &refused.stderr;
    assert!(output.contains("policy.toml") && output.contains("nonsense"), "{output}");
    check_echo(&mut denied_stream, b"still the old policy", WAIT_TIMEOUT).unwrap();

    std::fs::write(file, policy_denying_tcp_port(7001)).unwrap();
    let path = file.to_str().unwrap();
    let diff = lab.tidegate(&["policy", "diff", path]).unwrap();
    assert!(
        diff.stdout.contains("+destination_port = 7001"),
        "what the reload would change: {}",
        diff.stdout
    );
    let reloaded = lab.tidegate(&["policy", "reload"]).unwrap();
    assert_eq!(reloaded.code, Some(0), "{}", reloaded.stderr);
    assert_eq!(lab.json(&["policy", "diff", path]).unwrap()["changed"], false);
    assert_eq!(lab.tidegate(&["policy", "export"]).unwrap().stdout, policy_denying_tcp_port(7001));
    check_echo(&mut permitted_stream, b"permitted by both", WAIT_TIMEOUT).unwrap();
    assert!(
        check_echo(&mut denied_stream, b"denied now", DENIED_TIMEOUT).is_err(),
        "a denied session goes on"
    );
    assert!(connect(&lab.client(), denied_address, DENIED_TIMEOUT).is_err(), "a denied connection is set up");
    assert!(connect(&lab.client(), permitted_address, WAIT_TIMEOUT).is_ok());
}

/// Fails if a connection denied by a policy awaiting confirmation passes before the rollback, or does not
/// resume after it.
#[lab_test]
fn denied_connection_resumes_after_rollback() {
    let lab = shared_lab(DEFAULT_POLICY);
    let address = lab.server_v4(7000);
    let _echo = TcpEcho::start(&lab.server(), address).unwrap();
    let mut stream = connect(&lab.client(), address, WAIT_TIMEOUT).unwrap();
    check_echo(&mut stream, b"before", WAIT_TIMEOUT).unwrap();
    std::fs::write(&lab.plan().nodes[0].policy_path, policy_denying_tcp_port(7000)).unwrap();
    lab.json(&["policy", "reload", "--confirm-within", "6s"]).unwrap();
    assert!(check_echo(&mut stream, b"meanwhile", DENIED_TIMEOUT).is_err(), "a denied session goes on");
    assert!(connect(&lab.client(), address, DENIED_TIMEOUT).is_err(), "a denied connection is set up");
    // The client's TCP has kept retransmitting the data.
    let mut reply = [0; 9];
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream.read_exact(&mut reply).expect("it hangs after the fall-back");
    assert_eq!(&reply, b"meanwhile");
    check_echo(&mut stream, b"after", WAIT_TIMEOUT).unwrap();
}

/// Returns the default policy with one more TCP port denied.
fn policy_denying_tcp_port(port: u16) -> String {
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
    assert_eq!(probe_udp_flows(&lab.client(), udp, [4000, 4001], 3, WAIT_TIMEOUT).unwrap().len(), 2);
    let tcp = lab.server_v4(7000);
    let _tcp = TcpEcho::start(&lab.server(), tcp).unwrap();
    let mut stream = connect(&lab.client(), tcp, WAIT_TIMEOUT).unwrap();
    check_echo(&mut stream, b"hello", WAIT_TIMEOUT).unwrap();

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

    let unconfirmed = lab.tidegate(&["session", "clear", "--id", &id]).unwrap();
    assert_eq!(unconfirmed.code, Some(4), "clear without a terminal and without --yes");
    let dropped = lab.drop_count("tcp_no_session").unwrap();
    let cleared = lab.json(&["--yes", "session", "clear", "--protocol", "tcp"]).unwrap();
    assert_eq!(cleared["cleared"], 1, "{cleared}");
    assert!(
        check_echo(&mut stream, b"into the void", DENIED_TIMEOUT).is_err(),
        "a cleared TCP session goes on"
    );
    wait_until("it is counted", || lab.drop_count("tcp_no_session").unwrap() > dropped);
    lab.json(&["--yes", "session", "clear", "--id", &id]).unwrap();
    assert_eq!(lab.sessions(&["--protocol", "udp"]).unwrap().len(), 1);
    assert_eq!(lab.count_answered_flows(udp, [4000]), 1);
    let recreated = lab.sessions(&["--protocol", "udp", "--source-port", "4000"]).unwrap();
    assert_ne!(recreated[0]["id"], id.as_str(), "an id came back");
}

mod smoke {
    use super::*;

    /// Fails if a denied flow passes, gets a reply, or is not counted.
    #[lab_test]
    fn j1_denied_flows_drop_silently_and_are_counted() {
        let lab = shared_lab(DEFAULT_POLICY);
        let before = ["policy_deny", "policy_default"].map(|reason| lab.drop_count(reason).unwrap());
        for address in [lab.server_v4(9), lab.server_v6(9)] {
            let _tcp = TcpEcho::start(&lab.server(), address).unwrap();
            let _udp = UdpEcho::start(&lab.server(), address).unwrap();
            let error = connect(&lab.client(), address, DENIED_TIMEOUT).expect_err("port 9 is denied");
            assert_eq!(error.kind(), ErrorKind::TimedOut, "deny is silent: {error}");
            assert!(
                probe_udp_flows(&lab.client(), address, 20_000..20_010, 2, DENIED_TIMEOUT)
                    .unwrap()
                    .is_empty()
            );
        }
        let wait_for_drops = |reason, minimum| {
            wait_until(reason, || lab.drop_count(reason).unwrap() >= minimum);
        };
        wait_for_drops("policy_deny", before[0] + 2 * (1 + 20));
        // The server may send replies to the client, but may not open connections.
        let client = SocketAddr::new(parse_ip(&lab.plan().client.ipv4), 7000);
        let _tcp = TcpEcho::start(&lab.client(), client).unwrap();
        let error =
            connect(&lab.server(), client, DENIED_TIMEOUT).expect_err("nothing new from server to client");
        assert_eq!(error.kind(), ErrorKind::TimedOut, "{error}");
        wait_for_drops("policy_default", before[1] + 1);
    }

    /// Fails if reject drops packets silently, like deny, so that the client has to time out.
    #[lab_test]
    fn j1_rejected_flows_get_an_error() {
        let lab = shared_lab(&DEFAULT_POLICY.replace("\"deny\"", "\"reject\""));
        for address in [lab.server_v4(9), lab.server_v6(9)] {
            let error = connect(&lab.client(), address, WAIT_TIMEOUT).expect_err("port 9 is rejected");
            assert_eq!(error.kind(), ErrorKind::ConnectionRefused, "{error}");
            let result = lab.client().run(|| {
                let socket = UdpSocket::bind(if address.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
                socket.connect(address)?;
                socket.set_read_timeout(Some(WAIT_TIMEOUT))?;
                socket.send(b"anybody?")?;
                socket.recv(&mut [0; 16])
            });
            let error = result.unwrap().expect_err("port 9 is rejected");
            let is_timeout = matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut);
            assert!(!is_timeout, "no ICMP error came: {error}");
        }
    }
}
