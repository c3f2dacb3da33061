//! `inproc`: the memory that the session table needs, and helpers for benchmarks that run in this process.

mod memory;
pub(super) mod pin;

use std::time::Instant;

use super::report::BenchRun;
pub use memory::{NAME, run};

/// Measures `ours` and the baseline `theirs` alternately, `runs` times each.
pub(super) fn run_alternating(
    runs: u32,
    mut ours: impl FnMut() -> f64,
    mut theirs: impl FnMut() -> f64,
) -> Vec<BenchRun> {
    (0..runs)
        .map(|run| {
            // Swap the order on every run to avoid bias.
            if run % 2 == 0 {
                let ours = ours();
                BenchRun::new(ours, theirs())
            } else {
                let theirs = theirs();
                BenchRun::new(ours(), theirs)
            }
        })
        .collect()
}

/// Runs `work` and returns the elapsed time in seconds.
pub(super) fn time_seconds(work: impl FnOnce()) -> f64 {
    let start = Instant::now();
    work();
    start.elapsed().as_secs_f64()
}
