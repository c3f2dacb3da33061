//! Black-box tests of `tidegate events`, with a real daemon that is killed and a fake daemon whose peer is
//! unresponsive.

use super::top::FakeDaemon;
use super::{create_witness_dir, run_against_daemon, run_tidegate, start_daemon, utf8_lossy};
use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

/// The response of a node whose peer is unresponsive.
pub(super) const EVENTS_RESPONSE: &str = r#"{"events":[{"time":"2026-01-31T03:00:00.000Z","at_unix_ms":1769828400000,
"node":"fw-1","node_id":1,"number":7,"kind":"group","what":"taken","text":"took group 1 from fw-2",
"cause":"its holder is down","took_ms":142,"sessions":100,"group":1,"noted_by":["fw-1"]}],
"unanswered_nodes":[{"node":"fw-2","node_id":2,"why":"it is down"}]}"#;

fn send_signal(process: &Child, signal: Signal) {
    kill_process(Pid::from_child(process), signal).unwrap();
}

#[test]
fn events_survive_restart_and_record_shutdown() {
    // Fails if events are not persisted, or if the shutdown is not recorded.
    let dir = create_witness_dir();
    for stop_signal in [Signal::KILL, Signal::TERM] {
        let mut daemon = start_daemon(dir.path());
        send_signal(&daemon.0, stop_signal);
        daemon.0.wait().unwrap();
    }
    let _daemon = start_daemon(dir.path());
    let output = run_against_daemon(dir.path(), &["events", "--since", "1h", "-o", "json"]);
    assert_eq!(output.status.code(), Some(0), "{}", utf8_lossy(&output.stderr));
    let list: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let events = list["events"].as_array().unwrap();
    let causes: Vec<_> = events.iter().map(|event| event["cause"].as_str().unwrap()).collect();
    let expected = ["first start", "not shut down cleanly", "SIGTERM", "run shut down cleanly"];
    assert!(
        causes.len() == expected.len()
            && causes.iter().zip(expected).all(|(causes, part)| causes.contains(part)),
        "{causes:?}"
    );
}

#[test]
fn follow_streams_events_until_ctrl_c() {
    // Hangs if the output is buffered, and fails if Ctrl-C is treated as an error.
    let dir = create_witness_dir();
    let _daemon = start_daemon(dir.path());
    let mut command = Command::new(crate::tidegate_binary());
    command.arg("--control").arg(dir.path().join("control.sock")).args(["events", "--follow"]);
    let mut follower = super::TestProcess(command.stdout(Stdio::piped()).spawn().unwrap());
    let mut line = String::new();
    BufReader::new(follower.0.stdout.take().unwrap()).read_line(&mut line).unwrap();
    assert!(line.contains("wit  started: first start on this machine"), "{line}");
    send_signal(&follower.0, Signal::INT);
    assert_eq!(follower.0.wait().unwrap().code(), Some(0));
}

#[test]
fn unresponsive_member_is_named_with_exit_5() {
    // Fails if the exit code is 0, which would let a script mistake a partial list for a complete one.
    let daemon = FakeDaemon::start("events-silent");
    let output = run_tidegate(&["--control", daemon.socket.to_str().unwrap(), "events"]);
    let (stdout, stderr) = (utf8_lossy(&output.stdout), utf8_lossy(&output.stderr));
    assert_eq!(output.status.code(), Some(5), "{stdout}{stderr}");
    assert!(stdout.contains("took group 1 from fw-2") && stdout.contains("142 ms"), "{stdout}");
    assert!(stderr.contains("fw-2") && stderr.contains("it is down"), "{stderr}");
}
