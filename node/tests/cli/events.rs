//! Black-box tests of `tidegate events`, with a real daemon that is killed and a fake daemon whose peer is
//! unresponsive.

use super::top::FakeDaemon;
use super::{ask, start, text, tidegate, witness};
use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

/// The response of a node whose peer is unresponsive.
pub(super) const EVENTS: &str = r#"{"events":[{"time":"2026-01-31T03:00:00.000Z","at_unix_ms":1769828400000,
"node":"fw-1","node_id":1,"number":7,"kind":"group","what":"taken","text":"took group 1 from fw-2",
"cause":"its holder is down","took_ms":142,"sessions":100,"group":1,"noted_by":["fw-1"]}],
"unanswered_nodes":[{"node":"fw-2","node_id":2,"why":"it is down"}]}"#;

fn signal(process: &Child, signal: Signal) {
    kill_process(Pid::from_child(process), signal).unwrap();
}

#[test]
fn events_are_there_after_a_restart_and_say_how_the_last_run_ended() {
    // Fails if events are not persisted, or if the shutdown is not recorded.
    let dir = witness("events-restart");
    for end in [Signal::KILL, Signal::TERM] {
        let mut running = start(&dir);
        signal(&running.0, end);
        running.0.wait().unwrap();
    }
    let _running = start(&dir);
    let output = ask(&dir, &["events", "--since", "1h", "-o", "json"]);
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    let list: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let events = list["events"].as_array().unwrap();
    let told: Vec<_> = events.iter().map(|event| event["cause"].as_str().unwrap()).collect();
    let expected = ["first start", "not shut down cleanly", "SIGTERM", "run shut down cleanly"];
    assert!(
        told.len() == expected.len() && told.iter().zip(expected).all(|(told, part)| told.contains(part)),
        "{told:?}"
    );
    std::fs::remove_dir_all(dir).unwrap();
}

#[test]
fn whoever_follows_is_told_until_ctrl_c() {
    // Hangs if the output is buffered, and fails if Ctrl-C is treated as an error.
    let dir = witness("events-follow");
    let _running = start(&dir);
    let mut command = Command::new(env!("CARGO_BIN_EXE_tidegate"));
    command.arg("--control").arg(dir.join("control.sock")).args(["events", "--follow"]);
    let mut following = super::TestProcess(command.stdout(Stdio::piped()).spawn().unwrap());
    let mut line = String::new();
    BufReader::new(following.0.stdout.take().unwrap()).read_line(&mut line).unwrap();
    assert!(line.contains("wit  started: first start on this machine"), "{line}");
    signal(&following.0, Signal::INT);
    assert_eq!(following.0.wait().unwrap().code(), Some(0));
    std::fs::remove_dir_all(dir).unwrap();
}

#[test]
fn a_member_that_did_not_answer_is_named_and_the_exit_code_is_5() {
    // Fails if the exit code is 0, which would let a script mistake a partial list for a complete one.
    let daemon = FakeDaemon::start("events-silent");
    let output = tidegate(&["--control", daemon.socket.to_str().unwrap(), "events"]);
    let (shown, said) = (text(&output.stdout), text(&output.stderr));
    assert_eq!(output.status.code(), Some(5), "{shown}{said}");
    assert!(shown.contains("took group 1 from fw-2") && shown.contains("142 ms"), "{shown}");
    assert!(said.contains("fw-2") && said.contains("it is down"), "{said}");
    std::fs::remove_dir_all(daemon.socket.parent().unwrap()).unwrap();
}
