//! `replication_cpu`: the CPU time, user and system, that a node needs to send or receive one replicated
//! session.
//!
//! Each implementation has a pair that replicates and a pair that does not (Tidegate: two standalone nodes;
//! baseline: no conntrackd). All four pairs receive the same load. The cost per session is the additional CPU
//! time of a node's threads divided by the number of sessions. What each pair uses without traffic in the same
//! round is subtracted first, because it does not grow with the load. `idle_cpu` reports that fixed cost.
//!
//! A node on a saturated CPU postpones work until after the measurement, so the benchmark reports that
//! condition instead of a result. Quick runs skip this check, because they may run on a busy machine.
//!
//! Each node has one worker, and all traffic passes through one node. Asymmetric traffic would need a batch every millisecond.

use std::time::Duration;

use super::super::report::{BenchMethod, BenchRow, BenchRun, BetterWhen, median};
use super::super::{BenchResult, BenchScale};
use super::cpu_slices::{PairUsage, SessionLoad, measure_round};
use super::cpu_stats::{ReplicationCost, node_time_ns, spread_percent};
use super::pair::{BenchPair, Implementation, MAX_UNRELATED_SESSIONS, PairSpec};
use super::{BASELINE_NAME, check_sampled_replies, idle_cpu, implementation_name, wait_session_count};
use crate::LabError;
use crate::sys::StopFlag;

pub const NAME: &str = "replication_cpu";
/// The maximum ratio to conntrackd's cost, for the sender and the receiver.
const MAX_COST_RATIOS: [f64; 2] = [0.10, 1.00];
/// The loads of a full run. At the lower rate, batches hold few sessions, so the per-batch overhead weighs more.
const FULL_LOADS: [SessionLoad; 3] = [
    SessionLoad { session_count: 110_000, packets_per_session: 1, packets_per_s: 20_000, slice_count: 11 },
    SessionLoad { session_count: 198_000, packets_per_session: 1, packets_per_s: 60_000, slice_count: 11 },
    SessionLoad { session_count: 40_000, packets_per_session: 12, packets_per_s: 20_000, slice_count: 1 },
];
const QUICK_LOADS: [SessionLoad; 1] =
    [SessionLoad { session_count: 2_000, packets_per_session: 1, packets_per_s: 2_000, slice_count: 2 }];
/// The row labels for each load.
const CASE_LABELS: [[&str; 2]; 3] = [
    ["sender", "receiver"],
    ["sender at 60k/s", "receiver at 60k/s"],
    ["sender, a packet every 2 s", "receiver, a packet every 2 s"],
];
/// The table capacity in a full run. A table that just fits the load would have unusually few cache misses.
const FULL_CAPACITY: u32 = 500_000;
const QUICK_CAPACITY: u32 = 5_000;
/// The share of a slice above which a node counts as saturated. Idle pairs use some of the remainder.
const MAX_CPU_UTILIZATION: f64 = 0.90;
/// The factor by which sending may take longer than planned.
const MAX_SEND_SLOWDOWN: f64 = 1.3;
/// How long a Tidegate node replicates every millisecond after its peer has forwarded a packet of one of its
/// sessions (`NON_OWNER_TRAFFIC_HOLD_MS`).
const LOW_LATENCY_HOLD_TIME: Duration = Duration::from_secs(10);

const METHOD: BenchMethod<'_> = BenchMethod {
    name: NAME,
    generator: "60-byte UDP frames multiplied by XDP and paced, the same with and without replication; new \
                sessions go to each pair in turn, and active sessions to all pairs at once",
    sink: "XDP program at the server's veth; sessions counted at the other node, replies of 1,000 random ones \
           sent through it",
    cpu_placement: "CPU 0: sending node, generator and sink; CPU 1: receiving node; the run time of the daemon, \
                    ksoftirqd and the generator with replication, less the same without, both less their idle time",
};

/// Measures both implementations, each with and without replication.
pub fn run(scale: &BenchScale, stop: &StopFlag, progress: &mut dyn FnMut(&str)) -> BenchResult {
    progress(&format!("{NAME}: measuring idle pairs"));
    let idle_row: BenchRow = idle_cpu::measure(NAME, scale, stop)?;
    progress(&format!("{NAME}: starting the pairs"));
    let loads: &[SessionLoad] = if scale.is_full_run { &FULL_LOADS } else { &QUICK_LOADS };
    let capacity: u32 = if scale.is_full_run { FULL_CAPACITY } else { QUICK_CAPACITY };
    let mut pairs: [BenchPair; 4] = [
        start_pair(Implementation::Tidegate, true, capacity, stop)?,
        start_pair(Implementation::Tidegate, false, capacity, stop)?,
        start_pair(Implementation::Conntrackd, true, capacity, stop)?,
        start_pair(Implementation::Conntrackd, false, capacity, stop)?,
    ];
    // Tidegate's daemons run through all rounds, so only the first round would pay for their page faults.
    let most_sessions: u32 = loads.iter().map(|load| load.session_count).max().unwrap_or(0);
    for pair in &pairs[..2] {
        pair.send_first_frames(most_sessions, 2 * loads[0].packets_per_s, 1, stop)?;
    }
    let mut rows: Vec<BenchRow> = Vec::new();
    for (load, cases) in loads.iter().zip(CASE_LABELS) {
        match measure_load(&mut pairs, *load, cases, scale, stop, progress) {
            Ok(measured) => rows.extend(measured),
            // Some machines are too slow for both pairs at the higher rate. Packet loss is still an error.
            Err(LabError::MachineTooSlow(reason)) if !rows.is_empty() => {
                progress(&format!("{NAME}: \"{}\" and \"{}\" are left out: {reason}", cases[0], cases[1]));
            }
            Err(error) => return Err(error),
        }
    }
    rows.push(idle_row);
    Ok(rows)
}

fn start_pair(
    implementation: Implementation,
    replicating: bool,
    capacity: u32,
    stop: &StopFlag,
) -> Result<BenchPair, LabError> {
    BenchPair::start(PairSpec { implementation, replicating, capacity }, stop)
}

/// Returns the rows of the sender and the receiver. `pairs` holds Tidegate with and without replication,
/// followed by the baseline with and without replication.
fn measure_load(
    pairs: &mut [BenchPair; 4],
    load: SessionLoad,
    cases: [&str; 2],
    scale: &BenchScale,
    stop: &StopFlag,
    progress: &mut dyn FnMut(&str),
) -> BenchResult {
    let mut runs: [Vec<BenchRun>; 2] = Default::default();
    for round in 0..scale.rounds {
        let usages: Vec<PairUsage> = run_valid_round(pairs, load, round, scale, stop)?;
        for (node, (node_runs, case)) in runs.iter_mut().zip(cases).enumerate() {
            let [ours, theirs]: [ReplicationCost; 2] = [0, 2].map(|pair| {
                ReplicationCost::new(&usages[pair], &usages[pair + 1], node, load.packets_per_slice())
            });
            for (name, cost) in [("tidegate", &ours), (BASELINE_NAME, &theirs)] {
                progress(&format!("{NAME}: {case}: round {}: {name} {}", round + 1, cost.describe()));
            }
            node_runs.push(BenchRun::new(ours.cost_us, theirs.cost_us));
        }
    }
    // Replies through node 2 make Tidegate send smaller batches for a while, so they must not precede a round.
    for pair in pairs.iter_mut().step_by(2) {
        check_sampled_replies(pair, load.session_count, 0)?;
    }
    if scale.is_full_run {
        stop.sleep(LOW_LATENCY_HOLD_TIME)?;
    }
    let unit: &str = if load.has_active_sessions() { "us/packet" } else { "us/session" };
    let mut rows: Vec<BenchRow> = Vec::new();
    for ((node_runs, case), max_ratio) in runs.into_iter().zip(cases).zip(MAX_COST_RATIOS) {
        let threshold: Option<f64> = scale.threshold(max_ratio).filter(|_| !load.has_active_sessions());
        let row: BenchRow =
            METHOD.build_row(case, BASELINE_NAME, unit, BetterWhen::Lower, threshold, node_runs);
        progress(&describe_row(&row));
        rows.push(row);
    }
    Ok(rows)
}

/// Returns a row's medians, each with the spread of its rounds.
fn describe_row(row: &BenchRow) -> String {
    format!(
        "{NAME}: {}: tidegate {:.2} {} (spread {:.0} %), {BASELINE_NAME} {:.2} ({:.0} %), ratio {:.2} ({:.0} %)",
        row.case,
        row.ours,
        row.unit,
        spread_of(row, |run| run.ours),
        row.theirs,
        spread_of(row, |run| run.theirs),
        row.ratio,
        spread_of(row, |run| run.ratio)
    )
}

fn spread_of(row: &BenchRow, value: fn(&BenchRun) -> f64) -> f64 {
    spread_percent(&row.runs.iter().map(value).collect::<Vec<f64>>())
}

/// Flushes the tables, measures one round, and checks that it was valid.
fn run_valid_round(
    pairs: &mut [BenchPair; 4],
    load: SessionLoad,
    round: u32,
    scale: &BenchScale,
    stop: &StopFlag,
) -> Result<Vec<PairUsage>, LabError> {
    let mut received_before: Vec<u64> = Vec::new();
    for pair in pairs.iter_mut() {
        pair.flush_sessions(stop)?;
        received_before.push(pair.frames_received()?);
    }
    let usages: Vec<PairUsage> = measure_round(pairs, load, round, stop)?;
    for (index, (pair, usage)) in pairs.iter_mut().zip(&usages).enumerate() {
        if scale.is_full_run {
            check_not_saturated(pair.implementation(), usage, load)?;
        }
        check_frames_arrived(pair, load, received_before[index])?;
        if index.is_multiple_of(2) {
            wait_session_count(pair, 2, load.session_count, stop)?;
        } else {
            check_nothing_replicated(pair)?;
        }
    }
    Ok(usages)
}

/// Checks that, in the median slice, both nodes had CPU time to spare and the generator reached its rate.
fn check_not_saturated(
    implementation: Implementation,
    usage: &PairUsage,
    load: SessionLoad,
) -> Result<(), LabError> {
    let name: &str = implementation_name(implementation);
    for node in 0..2 {
        let utilization: f64 = median(
            usage.slices.iter().map(|slice| node_time_ns(slice, node) / slice.duration.as_nanos() as f64),
        );
        if utilization > MAX_CPU_UTILIZATION {
            return Err(LabError::MachineTooSlow(format!(
                "{name}: node {} used {:.0} % of its CPU",
                node + 1,
                utilization * 100.0
            )));
        }
    }
    let planned_s: f64 = f64::from(load.packets_per_slice()) / f64::from(load.packets_per_s);
    let actual_s: f64 = median(usage.slices.iter().map(|slice| slice.send_duration.as_secs_f64()));
    if actual_s > planned_s * MAX_SEND_SLOWDOWN {
        return Err(LabError::MachineTooSlow(format!(
            "{name}: sending took {actual_s:.2} s instead of {planned_s:.2} s"
        )));
    }
    Ok(())
}

fn check_frames_arrived(pair: &BenchPair, load: SessionLoad, received_before: u64) -> Result<(), LabError> {
    let (received, sent): (u64, u64) =
        (pair.frames_received()? - received_before, load.total_packets().into());
    if received == sent {
        return Ok(());
    }
    let name: &str = implementation_name(pair.implementation());
    Err(LabError::CheckFailed(format!("{name}: {received} of {sent} frames arrived")))
}

fn check_nothing_replicated(pair: &BenchPair) -> Result<(), LabError> {
    match pair.session_counter(2)?.read()? {
        sessions if sessions <= MAX_UNRELATED_SESSIONS => Ok(()),
        sessions => Err(LabError::CheckFailed(format!(
            "{}: without replication the other node holds {sessions} sessions",
            implementation_name(pair.implementation())
        ))),
    }
}
