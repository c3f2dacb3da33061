//! Tests the daemon as a service: its systemd notifications, the commands that are refused while it runs, and
//! the check of its configuration.

use super::{MINIMAL_POLICY, TestProcess, create_witness_dir, run_against_daemon, run_tidegate, utf8_lossy};
use rustix::process::{Pid, Signal, kill_process};
use std::os::unix::net::UnixDatagram;
use std::process::{Command, Stdio};
use std::time::Duration;

/// Reads notifications until one contains `line`.
fn wait_for_notification(socket: &UnixDatagram, line: &str) {
    let mut bytes = [0; 4096];
    loop {
        let length = socket.recv(&mut bytes).unwrap_or_else(|e| panic!("{line} was not said: {e}"));
        if utf8_lossy(&bytes[..length]).lines().any(|l| l == line) {
            return;
        }
    }
}

// Fails if `systemctl start` would wait forever, or if a command can detach the XDP programs of a running
// daemon.
#[test]
fn running_daemon_notifies_systemd_and_refuses_port_release() {
    let dir = create_witness_dir();
    let socket = UnixDatagram::bind(dir.path().join("notify")).unwrap();
    // The timeout only guards against hangs.
    socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let mut command = Command::new(crate::tidegate_binary());
    command.arg("run").arg("--config").arg(dir.path().join("node.toml")).stderr(Stdio::null());
    let mut daemon = TestProcess(command.env("NOTIFY_SOCKET", dir.path().join("notify")).spawn().unwrap());
    wait_for_notification(&socket, "READY=1");
    let released = run_against_daemon(dir.path(), &["port", "release", "tg-none0"]);
    assert_eq!(released.status.code(), Some(4), "{}", utf8_lossy(&released.stderr));
    kill_process(Pid::from_child(&daemon.0), Signal::TERM).unwrap();
    wait_for_notification(&socket, "STOPPING=1");
    assert!(daemon.0.wait().unwrap().success());
    let released = run_against_daemon(dir.path(), &["port", "release", "tg-none0"]);
    assert_eq!(released.status.code(), Some(1), "{}", utf8_lossy(&released.stderr));
}

// Fails if `node check` accepts a configuration with which the daemon would not start, or changes anything.
#[test]
fn node_check_reports_what_startup_would_refuse() {
    let dir = tempfile::tempdir().unwrap();
    let (file, state) = (dir.path().join("node.toml"), dir.path().join("state"));
    let valid = format!(
        "policy = \"policy.toml\"\n[cluster]\ndirectory = \"{}\"\n\
         [[port]]\nname = \"a\"\nzone = \"a\"\ninterface = \"tg-none0\"\n",
        state.display()
    );
    for (extra, policy, error) in [
        ("", MINIMAL_POLICY, None),
        ("[metrics]\nlistn = \"127.0.0.1:9477\"\n", MINIMAL_POLICY, Some("listn")),
        ("[control]\nread_group = \"tg-no-group\"\n", MINIMAL_POLICY, Some("no such group")),
        ("", "[[zone]\n", Some("policy.toml:1")),
    ] {
        std::fs::write(&file, format!("{valid}{extra}")).unwrap();
        std::fs::write(dir.path().join("policy.toml"), policy).unwrap();
        for format in [&[][..], &["-o", "json"]] {
            let checked =
                run_tidegate(&[format, &["node", "check", "--config", file.to_str().unwrap()]].concat());
            let report = utf8_lossy(&checked.stdout);
            assert_eq!(checked.status.code(), Some(if error.is_some() { 2 } else { 0 }), "{report}");
            assert!(report.contains(error.unwrap_or("ok")), "{report}");
            if !format.is_empty() {
                let json: serde_json::Value = serde_json::from_str(&report).unwrap();
                assert_eq!(json["ok"], error.is_none(), "{report}");
            }
        }
    }
    assert!(!state.exists());
}
