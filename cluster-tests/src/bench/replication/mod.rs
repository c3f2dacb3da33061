//! Replication benchmarks. Two Tidegate nodes are compared with two nodes that run nf_conntrack and
//! conntrackd (FTFW). Each pair has its own lab of the same design, and the pairs are measured in turn on one
//! machine.
//!
//! Every result is validated: all frames must arrive, the other node must have all sessions, and replies of
//! randomly chosen sessions must pass through it.

pub mod connections;
mod conntrackd;
pub mod cpu_cost;
mod cpu_slices;
mod cpu_stats;
pub mod failover;
pub mod first_sync;
mod ha_pair;
mod idle_cpu;
mod keepalived;
mod pair;
mod probe;
pub mod setup_rate;

use std::time::{Duration, Instant};

use super::BenchScale;
use crate::LabError;
use crate::sys::StopFlag;
use pair::{BenchPair, Implementation, MAX_UNRELATED_SESSIONS, PairSpec};

/// The number of flows whose replies are sent through the other node.
const PROBED_FLOW_COUNT: u32 = 1000;
/// The session setup rate when that rate is not being measured. Both pairs can sustain it.
const FILL_SESSIONS_PER_S: u32 = 25_000;
/// The same rate for quick runs, which may use unoptimized builds.
const QUICK_FILL_SESSIONS_PER_S: u32 = 3_000;
/// The timeout for the other node to receive all sessions.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(60);
/// Replication counts as stalled after this long without progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval for polling a node's session count.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The timeout for all sampled replies to pass.
const PROBE_TIMEOUT: Duration = Duration::from_secs(120);
/// The name of the baseline in reports.
const BASELINE_NAME: &str = "conntrackd";

/// The outcome of sending one frame per flow.
#[derive(Debug, Clone, Copy)]
struct SetupOutcome {
    sent: u64,
    /// The number of frames that reached the server.
    forwarded: u64,
    /// The number of sessions that the other node gained.
    replicated: u64,
    /// The time from the first frame until all frames and sessions had arrived, or until the wait was
    /// abandoned.
    elapsed: Duration,
}

impl SetupOutcome {
    /// Returns true if every frame arrived and the other node has every session.
    fn is_lossless(&self) -> bool {
        self.forwarded == self.sent
            && self.replicated >= self.sent
            && self.replicated <= self.sent + MAX_UNRELATED_SESSIONS
    }

    fn describe(&self) -> String {
        format!(
            "{} flows sent, {} arrived, {} held by the other node",
            self.sent, self.forwarded, self.replicated
        )
    }
}

/// Sends one frame for each of `count` flows through node 1. Waits until all frames have arrived and node 2
/// has all sessions, or until progress stalls.
fn create_sessions(
    pair: &BenchPair,
    count: u32,
    per_s: u32,
    stop: &StopFlag,
) -> Result<SetupOutcome, LabError> {
    let (forwarded_before, replicated_before) = (pair.frames_received()?, pair.session_counter(2)?.read()?);
    let [start, mut last_progress] = pair.send_first_frames(count, per_s, 1, stop)?;
    // Open the control connection only now. One left idle during the sending would have been closed.
    let mut counter = pair.session_counter(2)?;
    let mut outcome =
        SetupOutcome { sent: count.into(), forwarded: 0, replicated: 0, elapsed: Duration::ZERO };
    loop {
        let before = (outcome.forwarded, outcome.replicated);
        outcome.forwarded = pair.frames_received()? - forwarded_before;
        outcome.replicated = counter.read()?.saturating_sub(replicated_before);
        outcome.elapsed = start.elapsed();
        if (outcome.forwarded, outcome.replicated) != before {
            last_progress = Instant::now();
        }
        let timed_out = last_progress.elapsed() > STALL_TIMEOUT
            || start.elapsed() > REPLICATION_TIMEOUT + Duration::from_secs(120);
        if outcome.is_lossless() || timed_out {
            return Ok(outcome);
        }
        stop.sleep(POLL_INTERVAL)?;
    }
}

/// Creates `count` sessions at a low rate, and fails if any is lost.
fn fill_tables(pair: &BenchPair, count: u32, scale: &BenchScale, stop: &StopFlag) -> Result<(), LabError> {
    let per_s = if scale.is_full_run { FILL_SESSIONS_PER_S } else { QUICK_FILL_SESSIONS_PER_S };
    let outcome = create_sessions(pair, count, per_s, stop)?;
    if outcome.is_lossless() {
        return Ok(());
    }
    Err(LabError::CheckFailed(format!(
        "{}: {}, though slowly sent",
        implementation_name(pair.implementation()),
        outcome.describe()
    )))
}

/// Creates a Tidegate pair and a conntrackd pair, each with `count` sessions in tables of capacity `capacity`.
fn start_filled_pairs(
    count: u32,
    capacity: u32,
    scale: &BenchScale,
    stop: &StopFlag,
) -> Result<[BenchPair; 2], LabError> {
    let start_pair = |implementation| {
        let spec = PairSpec { implementation, replicating: true, capacity };
        let pair = BenchPair::start(spec, stop)?;
        fill_tables(&pair, count, scale, stop)?;
        Ok::<_, LabError>(pair)
    };
    Ok([start_pair(Implementation::Tidegate)?, start_pair(Implementation::Conntrackd)?])
}

/// Waits until a node has at least `count` sessions.
fn wait_session_count(pair: &BenchPair, number: u32, count: u32, stop: &StopFlag) -> Result<(), LabError> {
    let (mut counter, deadline) = (pair.session_counter(number)?, Instant::now() + REPLICATION_TIMEOUT);
    loop {
        let current = counter.read()?;
        if current >= count.into() {
            return Ok(());
        }
        if Instant::now() >= deadline {
            return Err(LabError::CheckFailed(format!("node {number} holds {current} of {count} sessions")));
        }
        stop.sleep(POLL_INTERVAL)?;
    }
}

/// Checks that replies of a random sample of the `count` flows pass through node 2. With conntrackd, first
/// commits the external cache to the kernel.
fn check_sampled_replies(pair: &mut BenchPair, count: u32, seed: u64) -> Result<(), LabError> {
    if pair.implementation() == Implementation::Conntrackd {
        pair.conntrackd()?.run_command(2, &["-c"])?;
    }
    let flows = probe::random_flows(PROBED_FLOW_COUNT, count, seed);
    pair.open_probe(2, count, &flows)?.wait_until_all_pass(PROBE_TIMEOUT)
}

fn implementation_name(implementation: Implementation) -> &'static str {
    match implementation {
        Implementation::Tidegate => "tidegate",
        Implementation::Conntrackd => BASELINE_NAME,
    }
}
