//! The benchmarks, their baselines and their shared report.

pub mod balance;
pub mod bulk_tcp;
pub mod closed_loop;
pub mod connect_rate;
pub mod connections;
mod cpu;
pub mod etcd;
pub mod flood;
mod forwarder_lab;
pub mod frames;
pub mod generator;
pub mod inproc;
pub mod instructions;
pub mod nat64;
mod nat64_lab;
mod netfilter;
pub mod new_flows;
mod nptv6_lab;
mod ovs;
pub mod policy_apply;
pub mod policy_commit;
pub mod readme_table;
mod receive_thread;
pub mod redirect;
pub mod replication;
pub mod report;
pub mod rtt;
pub mod rule_match;
pub mod testbed;
pub mod tunnels;

use std::path::Path;
use std::time::Duration;

use crate::LabError;
use crate::sys::{StopFlag, require_release_builds, require_root};
use replication::{cpu_cost, failover, first_sync, setup_rate};
use report::{BenchReport, BenchRow, REPORT_PATH};

/// The report rows of a benchmark, or an error if its setup or a sanity check failed.
pub type BenchResult = Result<Vec<BenchRow>, LabError>;

/// The entry point of a benchmark. The callback receives progress messages.
type BenchFn = fn(&BenchScale, &StopFlag, &mut dyn FnMut(&str)) -> BenchResult;

/// All benchmarks in execution order, with their names.
pub const BENCHMARKS: [(&str, BenchFn); 19] = [
    (closed_loop::NAME, closed_loop::run),
    (new_flows::NAME, new_flows::run),
    (nat64::NAME, nat64::run),
    (bulk_tcp::NAME, bulk_tcp::run),
    (connect_rate::NAME, connect_rate::run),
    (connections::NAME, connections::run),
    (rtt::NAME, rtt::run),
    (inproc::NAME, |scale, _, progress| Ok(inproc::run(scale, progress))),
    (rule_match::NAME, |scale, _, progress| Ok(rule_match::run(scale, progress))),
    (policy_commit::NAME, policy_commit::run),
    (policy_apply::NAME, policy_apply::run),
    (setup_rate::NAME, setup_rate::run),
    (replication::connections::NAME, replication::connections::run),
    (cpu_cost::NAME, cpu_cost::run),
    (first_sync::NAME, first_sync::run),
    (failover::NAME, failover::run),
    (balance::NAME, balance::run),
    (tunnels::wireguard::NAME, tunnels::wireguard::run),
    (tunnels::wireguard_failover::NAME, tunnels::wireguard_failover::run),
];

/// Returns the names that `--only` accepts: those of the benchmarks, and two that select several.
pub fn selections() -> impl Iterator<Item = &'static str> {
    BENCHMARKS.into_iter().map(|(name, _)| name).chain([tunnels::NAME, readme_table::SELECTION])
}

/// The size and duration of the benchmarks.
#[derive(Debug, Clone, Copy)]
pub struct BenchScale {
    /// The number of alternating runs.
    pub rounds: u32,
    /// The length of each run of a forwarding benchmark.
    pub window: Duration,
    /// The number of round trips per run.
    pub round_trips: usize,
    /// The number of TCP connections per run.
    pub connections: u64,
    /// True if results are checked against their pass thresholds. A quick run is only a smoke test.
    pub is_full_run: bool,
    /// True if slow cases that the README does not show may be skipped.
    pub is_readme_only: bool,
}

impl BenchScale {
    /// Returns the scale of a full run, or of a smoke test if `quick` is set.
    pub fn new(quick: bool) -> BenchScale {
        match quick {
            false => BenchScale {
                rounds: 5,
                window: Duration::from_secs(3),
                round_trips: 20_000,
                connections: 20_000,
                is_full_run: true,
                is_readme_only: false,
            },
            true => BenchScale {
                rounds: 1,
                window: Duration::from_secs(1),
                round_trips: 2_000,
                connections: 2_000,
                is_full_run: false,
                is_readme_only: false,
            },
        }
    }

    /// Returns the scale with more and shorter rounds, which a change in the machine's speed distorts less.
    fn in_short_rounds(&self) -> BenchScale {
        match self.is_full_run {
            true => BenchScale { rounds: 11, window: Duration::from_secs(1), connections: 8_000, ..*self },
            false => *self,
        }
    }

    /// Returns the pass threshold for a ratio, or `None` in a quick run.
    fn threshold(&self, ratio: f64) -> Option<f64> {
        self.is_full_run.then_some(ratio)
    }
}

/// Runs all benchmarks, or those named by `only`, then updates the report and prints its table. A missed
/// threshold is reported, but is not an error.
pub fn run(quick: bool, only: &[String], stop: &StopFlag) -> Result<(), LabError> {
    require_release_builds()?;
    require_root()?;
    let scale = BenchScale { is_readme_only: only == [readme_table::SELECTION], ..BenchScale::new(quick) };
    let mut log = |text: &str| eprintln!("bench: {text}");
    // A quick run must not overwrite the full report.
    let path = Path::new(REPORT_PATH).with_file_name(if quick { "quick.json" } else { "report.json" });
    let bad_report = |error: report::ReportError| LabError::CheckFailed(error.to_string());
    let mut failed: Vec<String> = Vec::new();
    let selects = |selection: &str, name: &str| {
        selection == name || tunnels::is_part_of(selection, name) || readme_table::is_part_of(selection, name)
    };
    for (name, run) in
        BENCHMARKS.iter().filter(|(name, _)| only.is_empty() || only.iter().any(|only| selects(only, name)))
    {
        match run(&scale, stop, &mut log) {
            // Save after each benchmark, so that a later failure loses no results.
            Ok(rows) => drop(BenchReport::update(&path, rows).map_err(bad_report)?),
            Err(LabError::Interrupted) => return Err(LabError::Interrupted),
            Err(error) => {
                log(&format!("{name} failed: {error}"));
                failed.push(format!("{name}: {error}"));
            }
        }
    }
    let report = BenchReport::load(&path).map_err(bad_report)?;
    println!("{}", report.to_markdown());
    print!("{}", readme_table::render(&report));
    log(&format!("written to {}", path.display()));
    for row in report.rows_missing_threshold() {
        log(&format!("target missed: {} {} against {}: {:.2}", row.name, row.case, row.baseline, row.ratio));
    }
    match failed.is_empty() {
        true => Ok(()),
        false => Err(LabError::CheckFailed(failed.join("\n"))),
    }
}

/// Measures several subjects by index. The order rotates with the round.
fn measure_rotating<T: Default, const N: usize>(
    round: u32,
    mut measure: impl FnMut(usize) -> Result<T, LabError>,
) -> Result<[T; N], LabError> {
    let mut results: [T; N] = std::array::from_fn(|_| T::default());
    for index in (0..N).map(|offset| (round as usize + offset) % N) {
        results[index] = measure(index)?;
    }
    Ok(results)
}

/// Measures Tidegate (index 0) and the baseline (index 1). The order alternates with the round.
fn measure_alternating<T>(
    round: u32,
    mut measure: impl FnMut(usize) -> Result<T, LabError>,
) -> Result<[T; 2], LabError> {
    if round.is_multiple_of(2) {
        let ours = measure(0)?;
        Ok([ours, measure(1)?])
    } else {
        let theirs = measure(1)?;
        Ok([measure(0)?, theirs])
    }
}
