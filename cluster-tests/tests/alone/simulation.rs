//! Simulated clusters, and sessions on them, as `make sim` runs them.

use std::process::Command;

/// The release build, which `make test-lab` has made: a debug build takes ten times as long.
const LAB: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../target/release/tidegate-lab");

fn simulate(of: &[&str], says: &str) {
    let run = Command::new(LAB).arg("sim").args(of).output().expect("run `make build` first");
    let said = String::from_utf8_lossy(&run.stdout);
    let error = String::from_utf8_lossy(&run.stderr);
    assert!(run.status.success() && said.contains(says), "{said}{error}");
}

/// Red when nodes do not come to one epoch in time, or when it does not end after the flood.
#[lab_test]
fn sixteen_nodes_answer_every_flood_in_time() {
    simulate(&["--ageing"], "every flood was answered in time");
}

/// Red with any rule broken in one of them, or with one kind of trouble gone from the generator.
#[lab_test]
fn two_hundred_seeds_find_nothing_and_contain_enough() {
    simulate(&["--seeds", "200"], "nothing was found");
}

/// The same of who answers for virtual addresses.
#[lab_test]
fn two_hundred_seeds_of_groups_find_nothing_and_contain_enough() {
    simulate(&["--seeds", "200", "--groups"], "nothing was found");
}

/// The same of sessions.
#[lab_test]
fn two_hundred_seeds_of_sessions_find_nothing_and_contain_enough() {
    simulate(&["--seeds", "200", "--sessions"], "nothing was found");
}
