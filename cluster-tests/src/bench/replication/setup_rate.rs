//! `replicated_setups`: the rate of new UDP sessions that one node creates and forwards and the other node
//! receives.
//!
//! A trial starts with empty tables and sends one frame per flow at a fixed rate for one window. It is valid
//! if every frame arrives, the other node has every session, and replies of a thousand random sessions pass
//! through that node. Its result is the number of flows divided by the time until the last session was
//! replicated.
//!
//! The rate is doubled until a trial is invalid or falls behind the offered rate, and then bisected a few
//! times. The result of a run is that of its best trial.

use std::time::Duration;

use super::super::report::{BenchMethod, BenchRun, BetterWhen};
use super::super::{BenchResult, BenchScale, measure_alternating};
use super::pair::{BenchPair, Implementation, PairSpec};
use super::{BASELINE_NAME, check_sampled_replies, create_sessions, implementation_name};
use crate::LabError;
use crate::sys::StopFlag;

pub const NAME: &str = "replicated_setups";
/// The minimum ratio of Tidegate's rate to conntrackd's.
const MIN_RATE_RATIO: f64 = 2.0;
/// The maximum number of sessions per trial. conntrackd is configured for two million.
const MAX_SESSIONS_PER_TRIAL: u32 = 1_000_000;
/// The number of bisection steps between the last good rate and the first bad one.
const BISECTION_STEPS: u32 = 3;
/// A trial has fallen behind if it exceeds its planned duration by more than this factor.
const MAX_SLOWDOWN_FACTOR: f64 = 1.1;

const METHOD: BenchMethod<'_> = BenchMethod {
    name: NAME,
    generator: "frames multiplied by XDP, 60 bytes, each of a flow of its own, a burst for what is due each millisecond or more",
    sink: "XDP program at the server's veth; sessions counted at the other node, replies of 1,000 random ones \
                    sent through it",
    cpu_placement: "CPU 0: generator; nodes on all CPUs, as the kernel runs them",
};

/// The limits of the search for the maximum rate.
#[derive(Debug, Clone, Copy)]
struct SearchBounds {
    initial_per_s: u32,
    max_doublings: u32,
    window: Duration,
}

/// Measures both pairs.
pub fn run(scale: &BenchScale, stop: &StopFlag, progress: &mut dyn FnMut(&str)) -> BenchResult {
    progress(&format!("{NAME}: making the pairs"));
    let capacity = MAX_SESSIONS_PER_TRIAL + MAX_SESSIONS_PER_TRIAL / 3;
    let spec = |implementation| PairSpec { implementation, replicating: true, capacity };
    let mut pairs = [
        BenchPair::start(spec(Implementation::Tidegate), stop)?,
        BenchPair::start(spec(Implementation::Conntrackd), stop)?,
    ];
    let bounds = match scale.is_full_run {
        true => SearchBounds { initial_per_s: 30_000, max_doublings: 5, window: Duration::from_secs(2) },
        false => SearchBounds { initial_per_s: 2_000, max_doublings: 1, window: Duration::from_secs(1) },
    };
    let mut runs = Vec::new();
    for round in 0..scale.rounds {
        let [ours, theirs] = measure_alternating(round, |index| {
            let mut log = |text: String| progress(&format!("{NAME}: round {}: {text}", round + 1));
            search_max_rate(&mut pairs[index], &bounds, round.into(), stop, &mut log)
        })?;
        progress(&format!(
            "{NAME}: round {}: tidegate {:.1}, {BASELINE_NAME} {:.1} k/s",
            round + 1,
            ours / 1e3,
            theirs / 1e3
        ));
        runs.push(BenchRun::new(ours / 1e3, theirs / 1e3));
    }
    Ok(vec![METHOD.build_row(
        "UDP, 2 nodes",
        BASELINE_NAME,
        "k sessions/s",
        BetterWhen::Higher,
        scale.threshold(MIN_RATE_RATIO),
        runs,
    )])
}

/// Searches for the maximum rate and returns the best result, in sessions per second.
fn search_max_rate(
    pair: &mut BenchPair,
    bounds: &SearchBounds,
    seed: u64,
    stop: &StopFlag,
    log: &mut impl FnMut(String),
) -> Result<f64, LabError> {
    let (mut best, mut low, mut high) = (0.0f64, 0, None);
    let mut per_s = bounds.initial_per_s;
    let mut steps_left = (bounds.max_doublings, BISECTION_STEPS);
    loop {
        let achieved_per_s = run_trial(pair, per_s, bounds.window, seed, stop, log)?;
        best = best.max(achieved_per_s.unwrap_or(0.0));
        match achieved_per_s {
            Some(achieved_per_s) if achieved_per_s * MAX_SLOWDOWN_FACTOR >= f64::from(per_s) => low = per_s,
            _ => high = Some(per_s),
        }
        per_s = match high {
            None if steps_left.0 > 0 => {
                steps_left.0 -= 1;
                per_s * 2
            }
            Some(high) if steps_left.1 > 0 => {
                steps_left.1 -= 1;
                low.midpoint(high)
            }
            _ => break,
        };
    }
    if best > 0.0 {
        return Ok(best);
    }
    Err(LabError::CheckFailed(format!(
        "{}: no rate was without loss",
        implementation_name(pair.implementation())
    )))
}

/// Flushes the tables and offers one rate. Returns the replicated sessions per second, or `None` if a frame
/// or session was lost.
fn run_trial(
    pair: &mut BenchPair,
    per_s: u32,
    window: Duration,
    seed: u64,
    stop: &StopFlag,
    log: &mut impl FnMut(String),
) -> Result<Option<f64>, LabError> {
    pair.flush_sessions(stop)?;
    let count = ((f64::from(per_s) * window.as_secs_f64()) as u32).min(MAX_SESSIONS_PER_TRIAL);
    let outcome = create_sessions(pair, count, per_s, stop)?;
    let achieved_per_s = f64::from(count) / outcome.elapsed.as_secs_f64();
    let implementation = implementation_name(pair.implementation());
    if !outcome.is_lossless() {
        log(format!("{implementation}, {per_s} offered a second: {}", outcome.describe()));
        return Ok(None);
    }
    check_sampled_replies(pair, count, seed)?;
    log(format!(
        "{implementation}, {per_s} offered a second: {achieved_per_s:.0} a second until all were held"
    ));
    Ok(Some(achieved_per_s))
}
