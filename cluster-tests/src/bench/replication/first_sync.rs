//! `first_sync`: the time from starting a node's daemon until it has all sessions of the other node.
//!
//! Tidegate's daemon is killed and restarted, and timed until `/readyz` succeeds, at which point it must have
//! all sessions. conntrackd is killed and restarted, requests a resync (`-n`), and is timed until its cache
//! has all sessions. Replies of a thousand random sessions must then pass through the node.

use std::time::{Duration, Instant};

use super::super::report::{BenchRun, Better, Method};
use super::super::{BenchResult, Scale, in_turn};
use super::pair::{BenchPair, Who};
use super::{HELD_MAX, PEER, check_sample, filled_pairs, name_of, wait_held};
use crate::LabError;
use crate::lab::http_get;
use crate::sys::Stop;

pub const NAME: &str = "first_sync";
/// The polling interval.
const LOOK_EVERY: Duration = Duration::from_millis(10);

const METHOD: Method<'_> = Method {
    name: NAME,
    generator: "none while it lasts: the sessions were set up before",
    sink: "the other node's daemon; replies of 1,000 random sessions sent through it",
    cpu_placement: "all of it on all CPUs, as the kernel runs it",
};

/// Measures both pairs.
pub fn run(scale: &Scale, stop: &Stop, progress: &mut dyn FnMut(&str)) -> BenchResult {
    let (case, count) = if scale.gated { ("1M sessions", 1_000_000) } else { ("10k sessions", 10_000) };
    progress(&format!("{NAME}: setting up {case}"));
    let mut pairs = filled_pairs(count, count + count / 3, None, scale, stop)?;
    let mut runs = Vec::new();
    for round in 0..scale.rounds {
        let [ours, theirs] = in_turn(round, |which| {
            let pair = &mut pairs[which];
            let took = match pair.who() {
                Who::Tidegate => ours(pair, count, stop)?,
                Who::Conntrackd => theirs(pair, count, stop)?,
            };
            check_sample(pair, count, round.into())?;
            Ok(took.as_secs_f64())
        })?;
        progress(&format!("{NAME}: round {}: tidegate {ours:.2}, {PEER} {theirs:.2} s", round + 1));
        runs.push(BenchRun::new(ours, theirs));
    }
    Ok(vec![METHOD.row(case, PEER, "s", Better::Lower, None, runs)])
}

fn ours(pair: &BenchPair, count: u32, stop: &Stop) -> Result<Duration, LabError> {
    let node = pair.lab().at(2);
    node.kill()?;
    let start = Instant::now();
    node.spawn()?;
    let netns = node.netns();
    until(pair, start, stop, || Ok(matches!(http_get(&netns, "/readyz"), Ok((200, _)))))?;
    let took = start.elapsed();
    let held = pair.held(2)?.now()?;
    if held < count.into() {
        return Err(LabError::Check(format!("ready with {held} of {count} sessions")));
    }
    Ok(took)
}

fn theirs(pair: &mut BenchPair, count: u32, stop: &Stop) -> Result<Duration, LabError> {
    pair.conntrackd()?.kill_one(2);
    let start = Instant::now();
    pair.conntrackd()?.start_one(2, stop)?;
    pair.conntrackd()?.ask(2, &["-n"])?;
    let mut held = pair.held(2)?;
    until(pair, start, stop, || Ok(held.now()? >= count.into()))?;
    drop(held);
    let took = start.elapsed();
    wait_held(pair, 2, count, stop)?;
    Ok(took)
}

fn until(
    pair: &BenchPair,
    start: Instant,
    stop: &Stop,
    mut done: impl FnMut() -> Result<bool, LabError>,
) -> Result<(), LabError> {
    while !done()? {
        if start.elapsed() > HELD_MAX {
            return Err(LabError::Check(format!("{}: not in sync after {HELD_MAX:?}", name_of(pair.who()))));
        }
        stop.sleep(LOOK_EVERY)?;
    }
    Ok(())
}
