//! `forward_replicating`: the forwarding rate for established flows with and without replication.
//!
//! A two-node cluster is compared with two standalone nodes. The benchmark first finds the maximum rate of a
//! standalone node, and then offers that rate, evenly paced, to node 1 of each pair in turn. The window is
//! long enough for the replicating node to refresh every session on its peer.

use std::time::{Duration, Instant};

use super::super::bed::FORWARDER_CPU;
use super::super::report::{BenchRun, Better, Method};
use super::super::{BenchResult, Scale, in_turn};
use super::pair::{BenchPair, PairSpec, Who};
use super::{GENTLE_PER_S, GENTLE_QUICK_PER_S, fill};
use crate::LabError;
use crate::sys::Stop;

pub const NAME: &str = "forward_replicating";
/// The minimum ratio of the forwarding rate with and without replication.
const GATE: f64 = 0.9;
/// The warm-up time before each measurement.
const WARM_UP: Duration = Duration::from_millis(500);
/// Long enough to include a refresh of every session. With the policy's 60 s UDP timeout, sessions are
/// refreshed every 15 s.
const WINDOW: Duration = Duration::from_secs(16);
const WINDOW_QUICK: Duration = Duration::from_secs(2);

const METHOD: Method<'_> = Method {
    name: NAME,
    generator: "frames multiplied by XDP, 60 bytes, evenly paced at what the node forwards at most without \
                         replication",
    sink: "XDP program at the server's veth: counts and drops",
    cpu_placement: "CPU 0: generator and receiving end of the port; CPU 1: both nodes' workers and sink; the nodes' \
                         other threads where the kernel runs them",
};

/// Measures with and without, in turn.
pub fn run(scale: &Scale, stop: &Stop, progress: &mut dyn FnMut(&str)) -> BenchResult {
    let (case, count) = if scale.gated { ("100k", 100_000) } else { ("10k", 10_000) };
    progress(&format!("{NAME} {case}: setting up the flows"));
    let make = |replicating| {
        let spec = PairSpec {
            who: Who::Tidegate,
            replicating,
            room: count + count / 3,
            long_timeouts: false,
            worker_cpu: Some(FORWARDER_CPU as u32),
        };
        BenchPair::make(spec, stop)
    };
    let pairs = [make(true)?, make(false)?];
    fill(&pairs[0], count, scale, stop)?;
    let gentle = if scale.gated { GENTLE_PER_S } else { GENTLE_QUICK_PER_S };
    pairs[1].offer(count, gentle, 1, stop)?;
    let maximum =
        pairs[1].while_sending(count, Duration::ZERO, 1, || measure(&pairs[1], scale.window, stop))?;
    if maximum < 1.0 {
        return Err(LabError::Check("a node alone forwarded nothing".into()));
    }
    let gap = Duration::from_secs_f64(1.0 / maximum);
    let window = if scale.gated { WINDOW } else { WINDOW_QUICK };
    let mut runs = Vec::new();
    for round in 0..scale.rounds {
        let [on, off] = in_turn(round, |which| {
            let pair = &pairs[which];
            pair.while_sending(count, gap, 1, || measure(pair, window, stop))
        })?;
        progress(&format!(
            "{NAME} {case}: round {}: {:.0} kpps, {:.0} without replication",
            round + 1,
            on / 1e3,
            off / 1e3
        ));
        runs.push(BenchRun::new(on / 1e3, off / 1e3));
    }
    check_replicated(&pairs, count)?;
    Ok(vec![METHOD.row(case, "replication off", "kpps", Better::Higher, scale.gate(GATE), runs)])
}

/// Returns the frames per second that reach the server during `window`, after a warm-up.
fn measure(pair: &BenchPair, window: Duration, stop: &Stop) -> Result<f64, LabError> {
    stop.sleep(WARM_UP)?;
    let (start, before) = (Instant::now(), pair.arrived()?);
    stop.sleep(window)?;
    Ok((pair.arrived()? - before) as f64 / start.elapsed().as_secs_f64())
}

/// Checks that node 2 of the replicating pair still has every session, and that node 2 of the other pair does
/// not.
fn check_replicated(pairs: &[BenchPair; 2], count: u32) -> Result<(), LabError> {
    let (on, off) = (pairs[0].held(2)?.now()?, pairs[1].held(2)?.now()?);
    if on >= count.into() && off < count.into() {
        return Ok(());
    }
    Err(LabError::Check(format!("of {count} flows the other node holds {on}, and {off} without replication")))
}
