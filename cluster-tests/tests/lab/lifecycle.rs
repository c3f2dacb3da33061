//! Tests daemon startup and shutdown as a supervisor sees them.

use std::process::Command;
use std::time::Duration;

use tidegate_lab::sys::{StopFlag, find_binary, run_in};
use tidegate_lab::traffic::{TcpEcho, check_echo, connect};

use crate::common::{WAIT_TIMEOUT, sleep, start_lab};

/// Fails if the daemon ignores SIGTERM, exits with a nonzero code, or leaves a stale control socket.
#[lab_test]
fn sigterm_stops_daemon_cleanly() {
    let mut lab = start_lab("sigterm", |_| ());
    let address = lab.server_v4(7000);
    let _echo = TcpEcho::start(&lab.server(), address).unwrap();
    for _ in 0..2 {
        assert!(connect(&lab.client(), address, WAIT_TIMEOUT).is_ok());
        assert_eq!(lab.daemon().unwrap().terminate().unwrap(), Some(0), "exit code after SIGTERM");
        assert!(!lab.plan().nodes[0].control_socket.exists(), "the control socket is left behind");
        let status = lab.tidegate(&["status"]).unwrap();
        assert_eq!(status.code, Some(3), "nobody answers: {}", status.stderr);
        assert!(
            connect(&lab.client(), address, Duration::from_millis(700)).is_err(),
            "forwarded without a daemon"
        );
        lab.restart_daemon(&StopFlag::default()).unwrap();
    }
    assert!(connect(&lab.client(), address, WAIT_TIMEOUT).is_ok());
}

/// Fails if a clean restart loses a connection, or if a start after a crash loads the saved sessions again.
#[lab_test]
fn clean_restart_keeps_sessions_once() {
    let lab = start_lab("saved", |_| ());
    let _echo = TcpEcho::start(&lab.server(), lab.server_v4(7000)).unwrap();
    let mut stream = connect(&lab.client(), lab.server_v4(7000), WAIT_TIMEOUT).unwrap();
    for _ in 0..2 {
        check_echo(&mut stream, b"before", WAIT_TIMEOUT).unwrap();
        lab.member(1).terminate().unwrap();
        lab.member(1).start(&StopFlag::default()).unwrap();
        check_echo(&mut stream, b"after", WAIT_TIMEOUT).unwrap();
    }
    lab.member(1).kill().unwrap();
    lab.member(1).start(&StopFlag::default()).unwrap();
    assert!(connect(&lab.client(), lab.server_v4(7000), WAIT_TIMEOUT).is_ok());
    assert!(check_echo(&mut stream, b"after a crash", Duration::from_secs(1)).is_err());
}

/// Fails if, during startup, an open interface returns unreachable errors for traffic to an interface that is
/// not open yet.
#[lab_test]
fn connections_opened_during_restart_succeed() {
    const CONNECTIONS: u32 = 400;
    let lab = start_lab("restart", |_| ());
    let address = lab.server_v4(7000);
    let _echo = TcpEcho::start(&lab.server(), address).unwrap();
    let client = lab.client();
    std::thread::scope(|scope| {
        let restart = scope.spawn(|| {
            lab.member(1).terminate().unwrap();
            lab.member(1).start(&StopFlag::default()).unwrap();
        });
        let mut clients = Vec::new();
        while clients.len() < CONNECTIONS as usize || !restart.is_finished() {
            clients.push(scope.spawn(|| connect(&client, address, WAIT_TIMEOUT).map(drop)));
            sleep(Duration::from_millis(5));
        }
        let failed: Vec<_> = clients.into_iter().filter_map(|client| client.join().unwrap().err()).collect();
        assert!(failed.is_empty(), "{failed:?}");
    });
}

/// Fails if an invalid configuration is accepted, or is rejected without the location of the error.
#[lab_test]
fn bad_config_exits_2_with_error_location() {
    let tidegate = find_binary("tidegate", "TIDEGATE_BIN").unwrap();
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("node.toml");
    std::fs::write(&config, "policy = \"policy.toml\"\n\n[tabel]\ncapacity = 5000\n").unwrap();
    let output = Command::new(&tidegate).args(["run", "--config"]).arg(&config).output().unwrap();
    let missing = Command::new(&tidegate).args(["run", "--config", "/nowhere/node.toml"]).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{stderr}");
    assert!(stderr.contains("node.toml:3") && stderr.contains("tabel"), "{stderr}");
    assert_eq!(missing.status.code(), Some(2));
}

/// Fails if a daemon reports a bare EPERM instead of naming the missing capability.
#[lab_test]
fn missing_capability_is_named_in_error() {
    let mut lab = start_lab("caps", |_| ());
    lab.daemon().unwrap().terminate().unwrap();
    let tidegate = find_binary("tidegate", "TIDEGATE_BIN").unwrap().display().to_string();
    let config = lab.plan().nodes[0].config_path.display().to_string();
    let arguments = ["--bounding-set", "-net_admin", &tidegate, "run", "--config", &config];
    let output = run_in(Some(&lab.node()), "setpriv", &arguments).unwrap();
    assert!(!output.success);
    assert!(output.stderr.contains("CAP_NET_ADMIN"), "{}", output.stderr);
}
