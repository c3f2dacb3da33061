//! Tests how the chaos test, `tidegate-lab luck`, handles a violation.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tidegate_lab::sys::{Netns, find_binary};

use crate::common::interrupt;

/// The first round of this seed is short and does not touch any daemon.
const SEED: &str = "13";

/// Fails if an unscheduled daemon exit goes unnoticed, if no diagnostics are saved, or if Ctrl-C leaves a lab
/// behind.
#[lab_test]
fn luck_tells_of_a_death_that_it_did_not_cause() {
    let folder = std::env::temp_dir().join(format!("tidegate-luck-{}", std::process::id()));
    std::fs::create_dir_all(&folder).unwrap();
    let mut luck = Command::new(find_binary("tidegate-lab", "TIDEGATE_LAB_BIN").unwrap())
        .args(["luck", "--seed", SEED])
        .current_dir(&folder)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut said = BufReader::new(luck.stdout.take().unwrap());
    let mut first = String::new();
    said.read_line(&mut first).unwrap();
    assert_eq!(first, format!("seed {SEED}\n"));
    // Wait for the round number, which is printed when the first round starts.
    said.read_until(b':', &mut Vec::new()).unwrap();
    let node = Netns::new(format!("tg-luck-{}-node2", luck.id()));
    for pid in node.processes() {
        kill(Pid::from_raw(pid), Signal::SIGKILL).unwrap();
    }
    let mut lines = said.lines().map(Result::unwrap);
    let violation = lines.find(|line| line.starts_with("VIOLATION")).unwrap();
    assert!(violation.contains("turn 1,") && violation.contains("node2"), "{violation}");
    assert!(lines.any(|line| line.contains("--seed 13 --first 1")), "how to have it again");
    let kept = std::fs::read_to_string(folder.join("target/luck/seed-13-turn-1/node2.log")).unwrap();
    assert!(kept.contains("started node=\"node2\""), "{kept}");
    interrupt(&luck);
    // Drain the remaining output, so that the process can finish.
    lines.for_each(drop);
    assert_eq!(luck.wait().unwrap().code(), Some(130));
    assert!(!node.exists(), "its lab is gone");
    std::fs::remove_dir_all(&folder).unwrap();
}
