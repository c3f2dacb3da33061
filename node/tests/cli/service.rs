//! Tests the daemon as a service: its systemd notifications, and the commands that are refused while it runs.

use super::{TestProcess, ask, text, witness};
use rustix::process::{Pid, Signal, kill_process};
use std::os::unix::net::UnixDatagram;
use std::process::{Command, Stdio};
use std::time::Duration;

/// Reads notifications until one contains `line`.
fn hear(socket: &UnixDatagram, line: &str) {
    let mut bytes = [0; 4096];
    loop {
        let length = socket.recv(&mut bytes).unwrap_or_else(|e| panic!("{line} was not said: {e}"));
        if text(&bytes[..length]).lines().any(|l| l == line) {
            return;
        }
    }
}

// Fails if `systemctl start` would wait forever, or if a command can detach the XDP programs of a running
// daemon.
#[test]
fn systemd_hears_of_start_and_end_and_interfaces_are_kept_meanwhile() {
    let dir = witness("service");
    let socket = UnixDatagram::bind(dir.join("notify")).unwrap();
    // The timeout only guards against hangs.
    socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_tidegate"));
    command.arg("run").arg("--config").arg(dir.join("node.toml")).stderr(Stdio::null());
    let mut running = TestProcess(command.env("NOTIFY_SOCKET", dir.join("notify")).spawn().unwrap());
    hear(&socket, "READY=1");
    let released = ask(&dir, &["port", "release", "tg-none0"]);
    assert_eq!(released.status.code(), Some(4), "{}", text(&released.stderr));
    kill_process(Pid::from_child(&running.0), Signal::TERM).unwrap();
    hear(&socket, "STOPPING=1");
    assert!(running.0.wait().unwrap().success());
    let released = ask(&dir, &["port", "release", "tg-none0"]);
    assert_eq!(released.status.code(), Some(1), "{}", text(&released.stderr));
    std::fs::remove_dir_all(dir).unwrap();
}
