//! The row `idle pair` of `replication_cpu`: the CPU time that a node uses without any traffic or session.

use std::time::{Duration, Instant};

use super::super::cpu::ThreadSnapshot;
use super::super::report::{BenchMethod, BenchRow, BenchRun, BetterWhen};
use super::super::{BenchScale, measure_alternating};
use super::ha_pair::{BASELINE_NAME, HaPair};
use crate::LabError;
use crate::sys::StopFlag;

/// The time for the first announcements and the first sync.
const SETTLE_TIME: Duration = Duration::from_secs(3);

pub(super) fn measure(name: &'static str, scale: &BenchScale, stop: &StopFlag) -> Result<BenchRow, LabError> {
    let pairs = HaPair::start_both(stop)?;
    pairs.iter().try_for_each(|pair| pair.wait_active_node(stop).map(drop))?;
    stop.sleep(SETTLE_TIME)?;
    let mut runs = Vec::new();
    for round in 0..scale.rounds {
        let [ours, theirs] =
            measure_alternating(round, |index| percent_per_node(&pairs[index], scale.window, stop))?;
        runs.push(BenchRun::new(ours, theirs));
    }
    let method = BenchMethod {
        name,
        generator: "none; the pairs have virtual addresses, and the timers of `ha_failover`",
        sink: "none",
        cpu_placement: "as the kernel runs it; the run time of all daemons, as the mean of both nodes",
    };
    Ok(method.build_row("idle pair", BASELINE_NAME, "% of a CPU", BetterWhen::Lower, None, runs))
}

fn percent_per_node(pair: &HaPair, window: Duration, stop: &StopFlag) -> Result<f64, LabError> {
    let pids = pair.daemon_pids()?;
    let (before, start) = (ThreadSnapshot::read(&pids)?, Instant::now());
    stop.sleep(window)?;
    let cpu_ns: u64 = ThreadSnapshot::read(&pids)?.since(&before).values().sum();
    Ok(100.0 * cpu_ns as f64 / start.elapsed().as_nanos() as f64 / 2.0)
}
