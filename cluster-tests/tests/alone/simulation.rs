//! Runs the cluster and session simulations, as `make sim` does.

use std::process::Command;

/// The release binary built by `make test-lab`. A debug build takes ten times as long.
const LAB: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../target/release/tidegate-lab");

fn simulate(of: &[&str], says: &str) {
    let run = Command::new(LAB).arg("sim").args(of).output().expect("run `make build` first");
    let said = String::from_utf8_lossy(&run.stdout);
    let error = String::from_utf8_lossy(&run.stderr);
    assert!(run.status.success() && said.contains(says), "{said}{error}");
}

/// Fails if the nodes do not agree on an ageing epoch in time, or if aggressive ageing outlasts the flood.
#[lab_test]
fn sixteen_nodes_answer_every_flood_in_time() {
    simulate(&["--ageing"], "every flood was answered in time");
}

/// Fails if any seed violates an invariant, or if the generator no longer produces some kind of fault.
#[lab_test]
fn two_hundred_seeds_find_nothing_and_contain_enough() {
    simulate(&["--seeds", "200"], "nothing was found");
}

/// Checks the invariants and fault coverage of the redundancy group simulation.
#[lab_test]
fn two_hundred_seeds_of_groups_find_nothing_and_contain_enough() {
    simulate(&["--seeds", "200", "--groups"], "nothing was found");
}

/// Checks the invariants and fault coverage of the session simulation.
#[lab_test]
fn two_hundred_seeds_of_sessions_find_nothing_and_contain_enough() {
    simulate(&["--seeds", "200", "--sessions"], "nothing was found");
}
