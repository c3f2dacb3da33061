//! `takeover`: the time from declaring the other node dead until replies of a thousand random sessions have
//! passed through the surviving node.
//!
//! For Tidegate, a node is killed and timing starts at the timestamp with which the survivor logs the death.
//! For the baseline, timing starts with `conntrackd -c`, which keepalived runs once it has declared the other
//! node dead. Neither result includes the failure detection time.
//!
//! The time still grows slightly with the table, because the replies incur cache misses.

use std::time::{Duration, Instant, SystemTime};

use super::super::netfilter::flush_conntrack;
use super::super::report::{BenchMethod, BenchRow, BenchRun, BetterWhen, median};
use super::super::testbed::FORWARDER_CPU;
use super::super::{BenchResult, BenchScale, measure_alternating};
use super::pair::BenchPair;
use super::probe::random_flows;
use super::{BASELINE_NAME, PROBE_TIMEOUT, PROBED_FLOW_COUNT, start_filled_pairs, wait_session_count};
use crate::LabError;
use crate::lab::LabMember;
use crate::sys::StopFlag;

pub const NAME: &str = "takeover";
/// The maximum ratio of Tidegate's takeover time to conntrackd's.
const MAX_TIME_RATIO: f64 = 0.1;
/// The maximum ratio of the takeover time with the most sessions to that with the fewest.
const MAX_SCALING_RATIO: f64 = 1.2;
/// The timeout for a node to declare its peer dead.
const FAILURE_DETECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval for polling the survivor's log.
const LOG_POLL_INTERVAL: Duration = Duration::from_micros(200);
const MICROS_PER_DAY: u64 = 86_400_000_000;

const METHOD: BenchMethod<'_> = BenchMethod {
    name: NAME,
    generator: "AF_PACKET socket of the switch: one reply of each of 1,000 random sessions, what is missing again \
                         after a few milliseconds",
    sink: "XDP program at the switch's socket for the node, which tells the sessions apart",
    cpu_placement: "the probe on the generator's CPU, workers on the other, the rest as the kernel runs it",
};

/// Measures the takeover time for each session count.
pub fn run(scale: &BenchScale, stop: &StopFlag, progress: &mut dyn FnMut(&str)) -> BenchResult {
    let cases: &[(&str, u32)] = match scale.is_full_run {
        true => &[("1k", 1_000), ("100k", 100_000), ("1M", 1_000_000)],
        false => &[("1k", 1_000), ("10k", 10_000)],
    };
    let (mut rows, mut tidegate_times) = (Vec::new(), Vec::new());
    for (case, count) in cases {
        let runs = measure_case(case, *count, scale, stop, progress)?;
        tidegate_times.push(runs.iter().map(|run| run.ours).collect::<Vec<_>>());
        rows.push(report_row(case, BASELINE_NAME, scale.threshold(MAX_TIME_RATIO), runs));
    }
    if let ([smallest_times, .., largest_times], [(smallest_case, _), .., (largest_case, _)]) =
        (tidegate_times.as_slice(), cases)
    {
        let base = median(smallest_times.iter().copied());
        let runs = largest_times.iter().map(|time| BenchRun::new(*time, base)).collect();
        let threshold = scale.threshold(MAX_SCALING_RATIO);
        rows.push(report_row(
            &format!("{largest_case} against {smallest_case}"),
            &format!("{smallest_case} sessions"),
            threshold,
            runs,
        ));
    }
    Ok(rows)
}

fn measure_case(
    case: &str,
    count: u32,
    scale: &BenchScale,
    stop: &StopFlag,
    progress: &mut dyn FnMut(&str),
) -> Result<Vec<BenchRun>, LabError> {
    progress(&format!("{NAME} {case}: setting up the sessions"));
    let capacity = (count + count / 3).max(10_000);
    let mut pairs = start_filled_pairs(count, capacity, Some(FORWARDER_CPU as u32), scale, stop)?;
    let mut runs = Vec::new();
    for round in 0..scale.rounds {
        let [ours, theirs] = measure_alternating(round, |index| match index {
            0 => time_tidegate_takeover(&pairs[0], count, round, stop),
            _ => time_conntrackd_takeover(&mut pairs[1], count, round),
        })?;
        let run = BenchRun::new(ours.as_secs_f64() * 1e3, theirs.as_secs_f64() * 1e3);
        progress(&format!(
            "{NAME} {case}: round {}: tidegate {:.1}, {BASELINE_NAME} {:.1} ms",
            round + 1,
            run.ours,
            run.theirs
        ));
        runs.push(run);
    }
    Ok(runs)
}

/// Measures one Tidegate takeover. The nodes alternate: the killed node restarts, resyncs and is the survivor
/// of the next round.
fn time_tidegate_takeover(
    pair: &BenchPair,
    count: u32,
    round: u32,
    stop: &StopFlag,
) -> Result<Duration, LabError> {
    let (victim, survivor) = if round.is_multiple_of(2) { (1, 2) } else { (2, 1) };
    let (victim, survivor) = (pair.lab().member(victim), pair.lab().member(survivor));
    let flows = random_flows(PROBED_FLOW_COUNT, count, round.into());
    let probe = pair.open_probe(survivor.number(), count, &flows)?;
    let log_offset = survivor.log()?.len();
    victim.kill()?;
    let declared_us = wait_declared_down(&survivor, log_offset, victim.number(), stop)?;
    let passed_at = probe.wait_until_all_pass(PROBE_TIMEOUT)?;
    let elapsed = Duration::from_micros((MICROS_PER_DAY + time_of_day_us()? - declared_us) % MICROS_PER_DAY);
    let elapsed = elapsed.saturating_sub(passed_at.elapsed());
    victim.start(stop)?;
    wait_session_count(pair, victim.number(), count, stop)?;
    Ok(elapsed)
}

/// Waits until the survivor logs that node `number` is down, ignoring the first `log_offset` bytes of its log.
/// Returns the logged time in microseconds since midnight.
fn wait_declared_down(
    survivor: &LabMember<'_>,
    log_offset: usize,
    number: u32,
    stop: &StopFlag,
) -> Result<u64, LabError> {
    let deadline = Instant::now() + FAILURE_DETECTION_TIMEOUT;
    while Instant::now() < deadline {
        let log = survivor.log()?;
        if let Some(time_us) = parse_declared_down_time(log.get(log_offset..).unwrap_or_default(), number) {
            return Ok(time_us);
        }
        stop.sleep(LOG_POLL_INTERVAL)?;
    }
    Err(LabError::CheckFailed(format!(
        "node {number} is not declared down after {FAILURE_DETECTION_TIMEOUT:?}"
    )))
}

/// Finds a line such as `2026-11-22T12:46:05.870234Z  WARN ...: node 1 (boot 7) is down` and returns its time
/// in microseconds since midnight.
fn parse_declared_down_time(log: &str, number: u32) -> Option<u64> {
    let (node, down) = (format!(" node {number} (boot "), ") is down");
    // The last line may still be incomplete.
    let complete_lines = &log[..=log.rfind('\n')?];
    let line = complete_lines.lines().find(|line| line.contains(&node) && line.contains(down))?;
    let time = line.split_once('T')?.1.split_once('Z')?.0;
    let mut fields = time.split([':', '.']).map(|field| field.parse::<u64>().ok());
    let mut next = || fields.next().flatten();
    let (hours, minutes, seconds, micros) = (next()?, next()?, next()?, next()?);
    Some(((hours * 60 + minutes) * 60 + seconds) * 1_000_000 + micros)
}

fn time_of_day_us() -> Result<u64, LabError> {
    let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    let since_epoch = since_epoch.map_err(|error| LabError::CheckFailed(format!("the clock: {error}")))?;
    Ok((since_epoch.as_micros() % u128::from(MICROS_PER_DAY)) as u64)
}

/// Measures one conntrackd takeover: flushes the survivor's conntrack table, then commits its external cache.
fn time_conntrackd_takeover(pair: &mut BenchPair, count: u32, round: u32) -> Result<Duration, LabError> {
    pair.lab().member(2).netns().run(flush_conntrack)??;
    let flows = random_flows(PROBED_FLOW_COUNT, count, round.into());
    let probe = pair.open_probe(2, count, &flows)?;
    let start = Instant::now();
    let mut commit = pair.conntrackd()?.spawn_commit(2)?;
    let passed_at = probe.wait_until_all_pass(PROBE_TIMEOUT);
    let exit_status = commit.wait().map_err(|source| LabError::system("wait for conntrackd -c", source))?;
    let passed_at = passed_at
        .map_err(|error| LabError::CheckFailed(format!("conntrackd -c ({exit_status}): {error}")))?;
    Ok(passed_at - start)
}

fn report_row(case: &str, baseline: &str, threshold: Option<f64>, runs: Vec<BenchRun>) -> BenchRow {
    METHOD.build_row(case, baseline, "ms", BetterWhen::Lower, threshold, runs)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if another node's death, an incomplete line or a different event is mistaken for the
    /// declaration.
    #[test]
    fn parses_node_down_time_from_log() {
        let log = "2026-11-22T12:46:05.000001Z  INFO tidegate::daemon: node 1 (boot 7) is alive\n\
                   2026-11-22T12:46:05.000002Z  WARN tidegate::daemon: node 2 (boot 7) is down\n\
                   2026-11-22T01:02:03.870234Z  WARN tidegate::daemon: node 1 (boot 7) is down\n";
        let time_us = ((60 + 2) * 60 + 3) * 1_000_000 + 870_234;
        assert_eq!(parse_declared_down_time(log, 1), Some(time_us));
        assert_eq!(parse_declared_down_time(log.trim_end(), 1), None);
        assert_eq!(parse_declared_down_time(log, 3), None);
    }
}
