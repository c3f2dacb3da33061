//! Tests how the chaos test, `tidegate-lab chaos`, handles a violation.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tidegate_lab::sys::{Netns, find_binary};

use crate::common::send_sigint;

/// The first round of this seed is short and does not touch any daemon.
const SEED: &str = "13";

/// Fails if an unscheduled daemon exit goes unnoticed, if no diagnostics are saved, or if Ctrl-C leaves a lab
/// behind. The first round starts only after probes have shown that blocks and list entries stop packets that
/// passed before, so the test also fails if the probes cannot tell the difference.
#[lab_test]
fn chaos_reports_unscheduled_daemon_exit() {
    let directory = tempfile::tempdir().unwrap();
    let mut chaos = Command::new(find_binary("tidegate-lab", "TIDEGATE_LAB_BIN").unwrap())
        .args(["chaos", "--seed", SEED])
        .current_dir(directory.path())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stdout = BufReader::new(chaos.stdout.take().unwrap());
    let mut first_line = String::new();
    stdout.read_line(&mut first_line).unwrap();
    assert_eq!(first_line, format!("seed {SEED}\n"));
    // Wait for the round number, which is printed when the first round starts.
    stdout.read_until(b':', &mut Vec::new()).unwrap();
    let node = Netns::new(format!("tg-chaos-{}-node2", chaos.id()));
    for pid in node.pids() {
        // The namespace also contains the round's short-lived commands, which may have exited by now.
        let result = kill(Pid::from_raw(pid), Signal::SIGKILL);
        assert!(matches!(result, Ok(()) | Err(Errno::ESRCH)), "{result:?}");
    }
    let mut lines = stdout.lines().map(Result::unwrap);
    let violation = lines.find(|line| line.starts_with("VIOLATION")).unwrap();
    assert!(violation.contains("turn 1,") && violation.contains("node2"), "{violation}");
    assert!(lines.any(|line| line.contains("--seed 13 --first 1")), "how to have it again");
    let saved_log =
        std::fs::read_to_string(directory.path().join("target/chaos/seed-13-turn-1/node2.log")).unwrap();
    assert!(saved_log.contains("started node=\"node2\""), "{saved_log}");
    let saved_state =
        std::fs::read_to_string(directory.path().join("target/chaos/seed-13-turn-1/node1.txt")).unwrap();
    let blocks = saved_state.split("$ tidegate ").find(|output| output.starts_with("block\n")).unwrap();
    assert!(blocks.contains("10.81.1.20"), "the chaos test has blocked no probe address: {blocks}");
    send_sigint(&chaos);
    // Drain the remaining output, so that the process can finish.
    lines.for_each(drop);
    assert_eq!(chaos.wait().unwrap().code(), Some(130));
    assert!(!node.exists(), "its lab is gone");
}
