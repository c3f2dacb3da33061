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

use super::super::report::{BenchRun, Better, Method};
use super::super::{BenchResult, Scale, in_turn};
use super::pair::{BenchPair, PairSpec, Who};
use super::{PEER, check_sample, name_of, set_up};
use crate::LabError;
use crate::sys::Stop;

pub const NAME: &str = "replicated_setups";
/// The minimum ratio of Tidegate's rate to conntrackd's.
const GATE: f64 = 2.0;
/// The maximum number of sessions per trial. conntrackd is configured for two million.
const SESSIONS_MAX: u32 = 1_000_000;
/// The number of bisection steps between the last good rate and the first bad one.
const HALVINGS: u32 = 3;
/// A trial has fallen behind if it exceeds its planned duration by more than this factor.
const BEHIND: f64 = 1.1;

const METHOD: Method<'_> = Method {
    name: NAME,
    generator: "frames multiplied by XDP, 60 bytes, each of a flow of its own, a burst for what is due each millisecond or more",
    sink: "XDP program at the server's veth; sessions counted at the other node, replies of 1,000 random ones \
                    sent through it",
    cpu_placement: "CPU 0: generator; nodes on all CPUs, as the kernel runs them",
};

/// The limits of the search for the maximum rate.
#[derive(Debug, Clone, Copy)]
struct SearchBounds {
    first_per_s: u32,
    doublings: u32,
    window: Duration,
}

/// Measures both pairs.
pub fn run(scale: &Scale, stop: &Stop, progress: &mut dyn FnMut(&str)) -> BenchResult {
    progress(&format!("{NAME}: making the pairs"));
    let room = SESSIONS_MAX + SESSIONS_MAX / 3;
    let spec = |who| PairSpec { who, replicating: true, room, long_timeouts: true, worker_cpu: None };
    let mut pairs =
        [BenchPair::make(spec(Who::Tidegate), stop)?, BenchPair::make(spec(Who::Conntrackd), stop)?];
    let bounds = match scale.gated {
        true => SearchBounds { first_per_s: 30_000, doublings: 5, window: Duration::from_secs(2) },
        false => SearchBounds { first_per_s: 2_000, doublings: 1, window: Duration::from_secs(1) },
    };
    let mut runs = Vec::new();
    for round in 0..scale.rounds {
        let [ours, theirs] = in_turn(round, |which| {
            let mut say = |text: String| progress(&format!("{NAME}: round {}: {text}", round + 1));
            search(&mut pairs[which], &bounds, round.into(), stop, &mut say)
        })?;
        progress(&format!(
            "{NAME}: round {}: tidegate {:.1}, {PEER} {:.1} k/s",
            round + 1,
            ours / 1e3,
            theirs / 1e3
        ));
        runs.push(BenchRun::new(ours / 1e3, theirs / 1e3));
    }
    Ok(vec![METHOD.row("UDP, 2 nodes", PEER, "k sessions/s", Better::Higher, scale.gate(GATE), runs)])
}

/// Searches for the maximum rate and returns the best result, in sessions per second.
fn search(
    pair: &mut BenchPair,
    bounds: &SearchBounds,
    seed: u64,
    stop: &Stop,
    say: &mut impl FnMut(String),
) -> Result<f64, LabError> {
    let (mut best, mut low, mut high) = (0.0f64, 0, None);
    let mut per_s = bounds.first_per_s;
    let mut left = (bounds.doublings, HALVINGS);
    loop {
        let figure = trial(pair, per_s, bounds.window, seed, stop, say)?;
        best = best.max(figure.unwrap_or(0.0));
        match figure {
            Some(figure) if figure * BEHIND >= f64::from(per_s) => low = per_s,
            _ => high = Some(per_s),
        }
        per_s = match high {
            None if left.0 > 0 => {
                left.0 -= 1;
                per_s * 2
            }
            Some(high) if left.1 > 0 => {
                left.1 -= 1;
                low.midpoint(high)
            }
            _ => break,
        };
    }
    if best > 0.0 {
        return Ok(best);
    }
    Err(LabError::Check(format!("{}: no rate was without loss", name_of(pair.who()))))
}

/// Flushes the tables and offers one rate. Returns the replicated sessions per second, or `None` if a frame
/// or session was lost.
fn trial(
    pair: &mut BenchPair,
    per_s: u32,
    window: Duration,
    seed: u64,
    stop: &Stop,
    say: &mut impl FnMut(String),
) -> Result<Option<f64>, LabError> {
    pair.empty(stop)?;
    let count = ((f64::from(per_s) * window.as_secs_f64()) as u32).min(SESSIONS_MAX);
    let setup = set_up(pair, count, per_s, stop)?;
    let figure = f64::from(count) / setup.elapsed.as_secs_f64();
    let who = name_of(pair.who());
    if !setup.is_lossless() {
        say(format!("{who}, {per_s} offered a second: {}", setup.in_words()));
        return Ok(None);
    }
    check_sample(pair, count, seed)?;
    say(format!("{who}, {per_s} offered a second: {figure:.0} a second until all were held"));
    Ok(Some(figure))
}
