//! `first_sync`: the time from starting a node's daemon until it has all sessions of the other node.
//!
//! Tidegate's daemon is killed and restarted, and timed until `/readyz` succeeds, at which point it must have
//! all sessions. conntrackd is killed and restarted, requests a resync (`-n`), and is timed until its cache
//! has all sessions. Replies of a thousand random sessions must then pass through the node.

use std::time::{Duration, Instant};

use super::super::report::{BenchMethod, BenchRun, BetterWhen};
use super::super::{BenchResult, BenchScale, measure_alternating};
use super::pair::{BenchPair, Implementation};
use super::{
    BASELINE_NAME, REPLICATION_TIMEOUT, check_sampled_replies, implementation_name, start_filled_pairs,
    wait_session_count,
};
use crate::LabError;
use crate::lab::http_get;
use crate::sys::StopFlag;

pub const NAME: &str = "first_sync";
/// The polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

const METHOD: BenchMethod<'_> = BenchMethod {
    name: NAME,
    generator: "none while it lasts: the sessions were set up before",
    sink: "the other node's daemon; replies of 1,000 random sessions sent through it",
    cpu_placement: "all of it on all CPUs, as the kernel runs it",
};

/// Measures both pairs.
pub fn run(scale: &BenchScale, stop: &StopFlag, progress: &mut dyn FnMut(&str)) -> BenchResult {
    let (case, count) = if scale.is_full_run { ("1M sessions", 1_000_000) } else { ("10k sessions", 10_000) };
    progress(&format!("{NAME}: setting up {case}"));
    let mut pairs = start_filled_pairs(count, count + count / 3, scale, stop)?;
    let mut runs = Vec::new();
    for round in 0..scale.rounds {
        let [ours, theirs] = measure_alternating(round, |index| {
            let pair = &mut pairs[index];
            let elapsed = match pair.implementation() {
                Implementation::Tidegate => time_tidegate_resync(pair, count, stop)?,
                Implementation::Conntrackd => time_conntrackd_resync(pair, count, stop)?,
            };
            check_sampled_replies(pair, count, round.into())?;
            Ok(elapsed.as_secs_f64())
        })?;
        progress(&format!("{NAME}: round {}: tidegate {ours:.2}, {BASELINE_NAME} {theirs:.2} s", round + 1));
        runs.push(BenchRun::new(ours, theirs));
    }
    Ok(vec![METHOD.build_row(case, BASELINE_NAME, "s", BetterWhen::Lower, None, runs)])
}

fn time_tidegate_resync(pair: &BenchPair, count: u32, stop: &StopFlag) -> Result<Duration, LabError> {
    let node = pair.lab().member(2);
    node.kill()?;
    let start = Instant::now();
    node.spawn()?;
    let netns = node.netns();
    wait_until(pair, start, stop, || Ok(matches!(http_get(&netns, "/readyz"), Ok((200, _)))))?;
    let elapsed = start.elapsed();
    let sessions = pair.session_counter(2)?.read()?;
    if sessions < count.into() {
        return Err(LabError::CheckFailed(format!("ready with {sessions} of {count} sessions")));
    }
    Ok(elapsed)
}

fn time_conntrackd_resync(pair: &mut BenchPair, count: u32, stop: &StopFlag) -> Result<Duration, LabError> {
    pair.conntrackd()?.kill_node(2);
    let start = Instant::now();
    pair.conntrackd()?.start_node(2, stop)?;
    pair.conntrackd()?.run_command(2, &["-n"])?;
    let mut counter = pair.session_counter(2)?;
    wait_until(pair, start, stop, || Ok(counter.read()? >= count.into()))?;
    drop(counter);
    let elapsed = start.elapsed();
    wait_session_count(pair, 2, count, stop)?;
    Ok(elapsed)
}

fn wait_until(
    pair: &BenchPair,
    start: Instant,
    stop: &StopFlag,
    mut is_done: impl FnMut() -> Result<bool, LabError>,
) -> Result<(), LabError> {
    while !is_done()? {
        if start.elapsed() > REPLICATION_TIMEOUT {
            return Err(LabError::CheckFailed(format!(
                "{}: not in sync after {REPLICATION_TIMEOUT:?}",
                implementation_name(pair.implementation())
            )));
        }
        stop.sleep(POLL_INTERVAL)?;
    }
    Ok(())
}
