//! Runs the cluster and session simulations, as `make sim` does.

use std::process::Command;

use tidegate_lab::sys::find_binary;

fn assert_simulation_passes(arguments: &[&str], expected_text: &str) {
    let lab_binary = find_binary("tidegate-lab", "TIDEGATE_LAB_BIN").unwrap();
    let output = Command::new(lab_binary).arg("sim").args(arguments).output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && stdout.contains(expected_text), "{stdout}{stderr}");
}

/// These seeds reach rare orders of events: a NAT port that is reused at the first possible moment (226) or during a
/// partition (365), a close of which each side of a partition sees one half (1025), and a record for a session that
/// expired just before its owner's table filled (283).
#[lab_test]
fn session_simulation_passes_rare_seeds() {
    for seed in [226, 283, 365, 1025] {
        assert_eq!(tidegate_sim::sessions::run(seed).err().map(|failure| failure.violation), None);
    }
}

mod smoke {
    use super::*;

    /// Fails if the nodes do not agree on an ageing epoch in time, or if aggressive ageing outlasts the flood.
    #[lab_test]
    fn ageing_simulation_handles_every_flood_in_time() {
        assert_simulation_passes(&["--ageing"], "every flood was answered in time");
    }

    /// The short run for `make test`. Fails if one of these seeds violates an invariant.
    #[lab_test]
    fn first_seeds_pass_every_simulation() {
        for simulation in [&[][..], &["--groups"], &["--sessions"]] {
            assert_simulation_passes(&[&["--seeds", "20"], simulation].concat(), "nothing was found");
        }
    }
}

mod slow {
    use super::*;

    /// Fails if any seed violates an invariant, or if the generator no longer produces some kind of fault.
    #[lab_test]
    fn consensus_simulation_passes_200_seeds() {
        assert_simulation_passes(&["--seeds", "200"], "nothing was found");
    }

    /// Checks the invariants and fault coverage of the redundancy group simulation.
    #[lab_test]
    fn group_simulation_passes_200_seeds() {
        assert_simulation_passes(&["--seeds", "200", "--groups"], "nothing was found");
    }

    /// Checks the invariants and fault coverage of the session simulation.
    #[lab_test]
    fn session_simulation_passes_200_seeds() {
        assert_simulation_passes(&["--seeds", "200", "--sessions"], "nothing was found");
    }
}
