//! `replication_cpu`: the CPU time, user and system, that a node needs to send or receive one replicated
//! session.
//!
//! Both pairs create the same number of sessions at the same rate over equal windows, once with replication
//! and once without (Tidegate: two standalone nodes; baseline: no conntrackd). Each node has its own CPU. The
//! cost per session is the additional busy time of that CPU divided by the number of sessions.
//!
//! Additional work is not measurable on a CPU that is almost never idle, so the benchmark reports that
//! condition instead of a result. Quick runs skip this check, because they may run on a busy machine.

use std::time::{Duration, Instant};

use super::super::report::{BenchRow, BenchRun, Better, Method};
use super::super::{BenchResult, Scale, in_turn};
use super::cpu::CpuWatch;
use super::pair::{BenchPair, OTHERS, PairSpec, Who};
use super::{PEER, check_sample, name_of, wait_held};
use crate::LabError;
use crate::sys::Stop;

pub const NAME: &str = "replication_cpu";
/// The maximum ratio to conntrackd's cost, for the sender and the receiver.
const GATES: [f64; 2] = [0.10, 0.20];
/// The row labels for each load. At the lower rate, batches hold few sessions, so the per-batch overhead
/// weighs more.
const CASES: [[&str; 2]; 3] = [
    ["sender", "receiver"],
    ["sender at 60k/s", "receiver at 60k/s"],
    ["sender, a packet every 2 s", "receiver, a packet every 2 s"],
];
/// The CPU of each node.
const CPUS: [usize; 2] = [0, 1];
/// The utilization above which a CPU counts as saturated, so that additional work would not be measurable.
const BUSY_MAX: f64 = 0.95;
/// How long the measurement continues after the last frame, to let replication finish.
const TAIL: Duration = Duration::from_secs(2);

const METHOD: Method<'_> = Method {
    name: NAME,
    generator: "frames multiplied by XDP, 60 bytes, each of a flow of its own, paced, the same with and \
                         without replication",
    sink: "XDP program at the server's veth; sessions counted at the other node, replies of 1,000 random ones \
                    sent through it",
    cpu_placement: "CPU 0: the node that tells, generator and sink; CPU 1: the node that is told; all that a CPU did \
                         with replication, less the same without",
};

/// The offered load: `count` sessions at `per_s` packets per second.
#[derive(Debug, Clone, Copy)]
struct SessionLoad {
    count: u32,
    /// Packets per session, sent round-robin. More than one measures the cost of updates for active sessions.
    packets: u32,
    per_s: u32,
    /// If true, a saturated CPU is an error.
    strict: bool,
}

impl SessionLoad {
    /// Returns the total number of packets of all sessions.
    fn all_packets(&self) -> u32 {
        self.count * self.packets
    }
}

/// Measures both pairs, each with and without replication.
pub fn run(scale: &Scale, stop: &Stop, progress: &mut dyn FnMut(&str)) -> BenchResult {
    progress(&format!("{NAME}: making the pairs"));
    let load = |count, packets, per_s| SessionLoad { count, packets, per_s, strict: scale.gated };
    let loads = match scale.gated {
        true => vec![load(200_000, 1, 20_000), load(400_000, 1, 60_000), load(40_000, 12, 20_000)],
        false => vec![load(4_000, 1, 2_000)],
    };
    let room = loads.iter().map(|load| load.count + load.count / 3).max().unwrap_or(0);
    let make = |who, replicating| {
        let pair = BenchPair::make(
            PairSpec { who, replicating, room, long_timeouts: true, worker_cpu: None },
            stop,
        )?;
        Ok::<_, LabError>(pair)
    };
    let mut pairs = [
        [make(Who::Tidegate, true)?, make(Who::Tidegate, false)?],
        [make(Who::Conntrackd, true)?, make(Who::Conntrackd, false)?],
    ];
    let mut rows = Vec::new();
    for (load, cases) in loads.into_iter().zip(CASES) {
        match at_one_rate(&mut pairs, load, cases, scale, stop, progress) {
            Ok(measured) => rows.extend(measured),
            // Some machines are too slow for both pairs at the higher rate. Packet loss is still an error.
            Err(LabError::TooSlow(why)) if !rows.is_empty() => {
                progress(&format!("{NAME} at {}/s is left out: {why}", load.per_s));
            }
            Err(error) => return Err(error),
        }
    }
    Ok(rows)
}

fn at_one_rate(
    pairs: &mut [[BenchPair; 2]; 2],
    load: SessionLoad,
    cases: [&str; 2],
    scale: &Scale,
    stop: &Stop,
    progress: &mut dyn FnMut(&str),
) -> Result<[BenchRow; 2], LabError> {
    let mut runs = [Vec::new(), Vec::new()];
    for round in 0..scale.rounds {
        let [ours, theirs] = in_turn(round, |which| cost(&mut pairs[which], load, round, stop))?;
        progress(&format!(
            "{NAME} at {}/s: round {}: sender {:.2} and receiver {:.2} us a session; {PEER} {:.2} and {:.2}",
            load.per_s,
            round + 1,
            ours[0],
            ours[1],
            theirs[0],
            theirs[1]
        ));
        for (node, runs) in runs.iter_mut().enumerate() {
            runs.push(BenchRun::new(ours[node], theirs[node]));
        }
    }
    let unit = if load.packets == 1 { "us/session" } else { "us/packet" };
    let gate = |node: usize| Some(GATES[node]).filter(|_| scale.gated && load.packets == 1);
    let row = |node: usize, runs| METHOD.row(cases[node], PEER, unit, Better::Lower, gate(node), runs);
    let [sender, receiver] = runs;
    Ok([row(0, sender), row(1, receiver)])
}

/// Returns each node's additional CPU time with replication, in microseconds per packet. With one packet per
/// session, this is the cost per session.
fn cost(
    pairs: &mut [BenchPair; 2],
    load: SessionLoad,
    round: u32,
    stop: &Stop,
) -> Result<[f64; 2], LabError> {
    let [on, off] = in_turn(round / 2, |which| busy(&mut pairs[which], load, which == 0, round, stop))?;
    let of_session = |node: usize| (on[node] - off[node]) * 1e6 / f64::from(load.all_packets());
    Ok([of_session(0), of_session(1)])
}

/// Flushes the tables, offers the load, and returns the busy time of each node's CPU in seconds. `told` is
/// true if the pair replicates.
fn busy(
    pair: &mut BenchPair,
    load: SessionLoad,
    told: bool,
    round: u32,
    stop: &Stop,
) -> Result<[f64; 2], LabError> {
    pair.empty(stop)?;
    pair.pin_nodes(CPUS)?;
    let before = pair.arrived()?;
    let (start, watches) = (Instant::now(), [CpuWatch::begin(CPUS[0])?, CpuWatch::begin(CPUS[1])?]);
    let [first, last] = pair.offer_each(load.count, load.packets, load.per_s, 1, stop)?;
    // Use the same window with and without replication, however late the generator finishes.
    let planned = Duration::from_secs_f64(f64::from(load.all_packets()) / f64::from(load.per_s)) + TAIL;
    stop.sleep(planned.saturating_sub(start.elapsed()))?;
    let (busy, elapsed) = ([watches[0].busy_s()?, watches[1].busy_s()?], start.elapsed().as_secs_f64());
    if load.strict && busy.iter().any(|busy| *busy > elapsed * BUSY_MAX) {
        let [first, second] = busy.map(|busy| busy * 100.0 / elapsed);
        return Err(LabError::TooSlow(format!(
            "{}: CPUs were busy for {first:.0} and {second:.0} % of the time: what more work costs does not show",
            name_of(pair.who())
        )));
    }
    check(pair, load, before, last - first, told, stop)?;
    if told {
        check_sample(pair, load.count, round.into())?;
    }
    Ok(busy)
}

/// Checks that the run was valid: no frame was lost, the requested rate was reached, and the other node has
/// all sessions (with replication) or none (without).
fn check(
    pair: &BenchPair,
    load: SessionLoad,
    before: u64,
    sending: Duration,
    told: bool,
    stop: &Stop,
) -> Result<(), LabError> {
    let (arrived, who) = (pair.arrived()? - before, name_of(pair.who()));
    let sent = load.all_packets();
    if arrived != u64::from(sent) {
        return Err(LabError::Check(format!("{who}: {arrived} of {sent} frames arrived")));
    }
    let planned = f64::from(sent) / f64::from(load.per_s);
    if sending.as_secs_f64() > planned + TAIL.as_secs_f64() {
        return Err(LabError::TooSlow(format!(
            "{who}: sending took {sending:.1?} instead of {planned:.1} s"
        )));
    }
    if told {
        return wait_held(pair, 2, load.count, stop);
    }
    match pair.held(2)?.now()? {
        held if held <= OTHERS => Ok(()),
        held => {
            Err(LabError::Check(format!("{who}: without replication the other node holds {held} sessions")))
        }
    }
}
