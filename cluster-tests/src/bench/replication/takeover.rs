//! `takeover`: the time from declaring the other node dead until replies of a thousand random sessions have
//! passed through the surviving node.
//!
//! For Tidegate, a node is killed and timing starts at the timestamp with which the survivor logs the death.
//! For the baseline, timing starts with `conntrackd -c`, which keepalived runs once it has declared the other
//! node dead. Neither result includes the failure detection time.

use std::time::{Duration, Instant, SystemTime};

use super::super::bed::FORWARDER_CPU;
use super::super::new_flows::flush_conntrack;
use super::super::report::{BenchRow, BenchRun, Better, Method, median};
use super::super::{BenchResult, Scale, in_turn};
use super::pair::BenchPair;
use super::probe::random_flows;
use super::{PASS_MAX, PEER, SAMPLED, filled_pairs, wait_held};
use crate::LabError;
use crate::lab::LabMember;
use crate::sys::Stop;

pub const NAME: &str = "takeover";
/// The maximum ratio of Tidegate's takeover time to conntrackd's.
const GATE: f64 = 0.1;
/// The maximum ratio of the takeover time with the most sessions to that with the fewest.
const GATE_NUMBER: f64 = 1.2;
/// The timeout for a node to declare its peer dead.
const DECLARED_MAX: Duration = Duration::from_secs(30);
/// The interval for polling the survivor's log.
const LOOK_EVERY: Duration = Duration::from_micros(200);
const DAY_US: u64 = 86_400_000_000;

const METHOD: Method<'_> = Method {
    name: NAME,
    generator: "AF_PACKET socket of the switch: one reply of each of 1,000 random sessions, what is missing again \
                         after a few milliseconds",
    sink: "XDP program at the switch's socket for the node, which tells the sessions apart",
    cpu_placement: "the probe on the generator's CPU, workers on the other, the rest as the kernel runs it",
};

/// Measures the takeover time for each session count.
pub fn run(scale: &Scale, stop: &Stop, progress: &mut dyn FnMut(&str)) -> BenchResult {
    let cases: &[(&str, u32)] = match scale.gated {
        true => &[("1k", 1_000), ("100k", 100_000), ("1M", 1_000_000)],
        false => &[("1k", 1_000), ("10k", 10_000)],
    };
    let (mut rows, mut ours) = (Vec::new(), Vec::new());
    for (case, count) in cases {
        let runs = one_case(case, *count, scale, stop, progress)?;
        ours.push(runs.iter().map(|run| run.ours).collect::<Vec<_>>());
        rows.push(row(case, PEER, scale.gate(GATE), runs));
    }
    if let ([fewest, .., most], [(few, _), .., (many, _)]) = (ours.as_slice(), cases) {
        let base = median(fewest.iter().copied());
        let runs = most.iter().map(|most| BenchRun::new(*most, base)).collect();
        let gate = scale.gate(GATE_NUMBER);
        rows.push(row(&format!("{many} against {few}"), &format!("{few} sessions"), gate, runs));
    }
    Ok(rows)
}

fn one_case(
    case: &str,
    count: u32,
    scale: &Scale,
    stop: &Stop,
    progress: &mut dyn FnMut(&str),
) -> Result<Vec<BenchRun>, LabError> {
    progress(&format!("{NAME} {case}: setting up the sessions"));
    let room = (count + count / 3).max(10_000);
    let mut pairs = filled_pairs(count, room, Some(FORWARDER_CPU as u32), scale, stop)?;
    let mut runs = Vec::new();
    for round in 0..scale.rounds {
        let [ours, theirs] = in_turn(round, |which| match which {
            0 => ours(&pairs[0], count, round, stop),
            _ => theirs(&mut pairs[1], count, round),
        })?;
        let run = BenchRun::new(ours.as_secs_f64() * 1e3, theirs.as_secs_f64() * 1e3);
        progress(&format!(
            "{NAME} {case}: round {}: tidegate {:.1}, {PEER} {:.1} ms",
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
fn ours(pair: &BenchPair, count: u32, round: u32, stop: &Stop) -> Result<Duration, LabError> {
    let (dying, survivor) = if round.is_multiple_of(2) { (1, 2) } else { (2, 1) };
    let (dying, survivor) = (pair.lab().at(dying), pair.lab().at(survivor));
    let flows = random_flows(SAMPLED, count, round.into());
    let probe = pair.probe(survivor.number(), count, &flows)?;
    let logged = survivor.log()?.len();
    dying.kill()?;
    let declared_us = wait_declared_down(&survivor, logged, dying.number(), stop)?;
    let passed = probe.until_all_pass(PASS_MAX)?;
    let took = Duration::from_micros((DAY_US + time_of_day_us()? - declared_us) % DAY_US);
    let took = took.saturating_sub(passed.elapsed());
    dying.start(stop)?;
    wait_held(pair, dying.number(), count, stop)?;
    Ok(took)
}

/// Waits until the survivor logs that node `number` is down, ignoring the first `logged` bytes of its log.
/// Returns the logged time in microseconds since midnight.
fn wait_declared_down(
    survivor: &LabMember<'_>,
    logged: usize,
    number: u32,
    stop: &Stop,
) -> Result<u64, LabError> {
    let deadline = Instant::now() + DECLARED_MAX;
    while Instant::now() < deadline {
        let log = survivor.log()?;
        if let Some(time_us) = declared_down(log.get(logged..).unwrap_or_default(), number) {
            return Ok(time_us);
        }
        stop.sleep(LOOK_EVERY)?;
    }
    Err(LabError::Check(format!("node {number} is not declared down after {DECLARED_MAX:?}")))
}

/// Finds a line such as `2026-11-22T12:46:05.870234Z  WARN ...: node 1 (boot 7) is down` and returns its time
/// in microseconds since midnight.
fn declared_down(log: &str, number: u32) -> Option<u64> {
    let (node, down) = (format!(" node {number} (boot "), ") is down");
    // The last line may still be incomplete.
    let whole = &log[..=log.rfind('\n')?];
    let line = whole.lines().find(|line| line.contains(&node) && line.contains(down))?;
    let time = line.split_once('T')?.1.split_once('Z')?.0;
    let mut fields = time.split([':', '.']).map(|field| field.parse::<u64>().ok());
    let mut next = || fields.next().flatten();
    let (hours, minutes, seconds, micros) = (next()?, next()?, next()?, next()?);
    Some(((hours * 60 + minutes) * 60 + seconds) * 1_000_000 + micros)
}

fn time_of_day_us() -> Result<u64, LabError> {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    let since = since.map_err(|error| LabError::Check(format!("the clock: {error}")))?;
    Ok((since.as_micros() % u128::from(DAY_US)) as u64)
}

/// Measures one conntrackd takeover: flushes the survivor's conntrack table, then commits its external cache.
fn theirs(pair: &mut BenchPair, count: u32, round: u32) -> Result<Duration, LabError> {
    pair.lab().at(2).netns().run(flush_conntrack)??;
    let flows = random_flows(SAMPLED, count, round.into());
    let probe = pair.probe(2, count, &flows)?;
    let start = Instant::now();
    let mut commit = pair.conntrackd()?.begin_commit(2)?;
    let passed = probe.until_all_pass(PASS_MAX);
    let ended = commit.wait().map_err(|source| LabError::system("wait for conntrackd -c", source))?;
    let passed = passed.map_err(|error| LabError::Check(format!("conntrackd -c ({ended}): {error}")))?;
    Ok(passed - start)
}

fn row(case: &str, peer: &str, gate: Option<f64>, runs: Vec<BenchRun>) -> BenchRow {
    METHOD.row(case, peer, "ms", Better::Lower, gate, runs)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if another node's death, an incomplete line or a different event is mistaken for the
    /// declaration.
    #[test]
    fn the_log_says_when_a_node_was_declared_down() {
        let log = "2026-11-22T12:46:05.000001Z  INFO tidegate::daemon: node 1 (boot 7) is alive\n\
                   2026-11-22T12:46:05.000002Z  WARN tidegate::daemon: node 2 (boot 7) is down\n\
                   2026-11-22T01:02:03.870234Z  WARN tidegate::daemon: node 1 (boot 7) is down\n";
        let time_us = ((60 + 2) * 60 + 3) * 1_000_000 + 870_234;
        assert_eq!(declared_down(log, 1), Some(time_us));
        assert_eq!(declared_down(log.trim_end(), 1), None);
        assert_eq!(declared_down(log, 3), None);
    }
}
