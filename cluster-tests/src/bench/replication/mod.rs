//! Replication benchmarks. Two Tidegate nodes are compared with two nodes that run nf_conntrack and
//! conntrackd (FTFW). Each pair has its own lab of the same design, and the pairs are measured in turn on one
//! machine.
//!
//! Every result is validated: all frames must arrive, the other node must have all sessions, and replies of
//! randomly chosen sessions must pass through it.

mod conntrackd;
pub mod cost;
mod cpu;
pub mod failover;
pub mod first_sync;
pub mod forwarding;
mod keepalived;
mod pair;
mod probe;
pub mod setups;
pub mod takeover;

use std::time::{Duration, Instant};

use super::Scale;
use crate::LabError;
use crate::sys::Stop;
use pair::{BenchPair, OTHERS, PairSpec, Who};

/// The number of flows whose replies are sent through the other node.
const SAMPLED: u32 = 1000;
/// The session setup rate when that rate is not being measured. Both pairs can sustain it.
const GENTLE_PER_S: u32 = 25_000;
/// The same rate for quick runs, which may use unoptimized builds.
const GENTLE_QUICK_PER_S: u32 = 3_000;
/// The timeout for the other node to receive all sessions.
const HELD_MAX: Duration = Duration::from_secs(60);
/// Replication counts as stalled after this long without progress.
const STALLED: Duration = Duration::from_secs(5);
/// The interval for polling a node's session count.
const ASK_EVERY: Duration = Duration::from_millis(10);
/// The timeout for all sampled replies to pass.
const PASS_MAX: Duration = Duration::from_secs(120);
/// The name of the baseline in reports.
const PEER: &str = "conntrackd";

/// The outcome of sending one frame per flow.
#[derive(Debug, Clone, Copy)]
struct Setup {
    sent: u64,
    /// The number of frames that reached the server.
    arrived: u64,
    /// The number of sessions that the other node gained.
    held: u64,
    /// The time from the first frame until all frames and sessions had arrived, or until the wait was
    /// abandoned.
    elapsed: Duration,
}

impl Setup {
    /// Returns true if every frame arrived and the other node has every session.
    fn is_lossless(&self) -> bool {
        self.arrived == self.sent && self.held >= self.sent && self.held <= self.sent + OTHERS
    }

    fn in_words(&self) -> String {
        format!("{} flows sent, {} arrived, {} held by the other node", self.sent, self.arrived, self.held)
    }
}

/// Sends one frame for each of `count` flows through node 1. Waits until all frames have arrived and node 2
/// has all sessions, or until progress stalls.
fn set_up(pair: &BenchPair, count: u32, per_s: u32, stop: &Stop) -> Result<Setup, LabError> {
    let (arrived_before, held_before) = (pair.arrived()?, pair.held(2)?.now()?);
    let [start, mut grown] = pair.offer(count, per_s, 1, stop)?;
    // Open the control connection only now. One left idle during the sending would have been closed.
    let mut held = pair.held(2)?;
    let mut setup = Setup { sent: count.into(), arrived: 0, held: 0, elapsed: Duration::ZERO };
    loop {
        let before = (setup.arrived, setup.held);
        setup.arrived = pair.arrived()? - arrived_before;
        setup.held = held.now()?.saturating_sub(held_before);
        setup.elapsed = start.elapsed();
        if (setup.arrived, setup.held) != before {
            grown = Instant::now();
        }
        let hopeless = grown.elapsed() > STALLED || start.elapsed() > HELD_MAX + Duration::from_secs(120);
        if setup.is_lossless() || hopeless {
            return Ok(setup);
        }
        stop.sleep(ASK_EVERY)?;
    }
}

/// Creates `count` sessions at a low rate, and fails if any is lost.
fn fill(pair: &BenchPair, count: u32, scale: &Scale, stop: &Stop) -> Result<(), LabError> {
    let per_s = if scale.gated { GENTLE_PER_S } else { GENTLE_QUICK_PER_S };
    let setup = set_up(pair, count, per_s, stop)?;
    if setup.is_lossless() {
        return Ok(());
    }
    Err(LabError::Check(format!("{}: {}, though slowly sent", name_of(pair.who()), setup.in_words())))
}

/// Creates a Tidegate pair and a conntrackd pair, each with `count` sessions in tables of capacity `room`.
fn filled_pairs(
    count: u32,
    room: u32,
    worker_cpu: Option<u32>,
    scale: &Scale,
    stop: &Stop,
) -> Result<[BenchPair; 2], LabError> {
    let make = |who| {
        let spec = PairSpec { who, replicating: true, room, long_timeouts: true, worker_cpu };
        let pair = BenchPair::make(spec, stop)?;
        fill(&pair, count, scale, stop)?;
        Ok::<_, LabError>(pair)
    };
    Ok([make(Who::Tidegate)?, make(Who::Conntrackd)?])
}

/// Waits until a node has at least `count` sessions.
fn wait_held(pair: &BenchPair, number: u32, count: u32, stop: &Stop) -> Result<(), LabError> {
    let (mut held, deadline) = (pair.held(number)?, Instant::now() + HELD_MAX);
    loop {
        let now = held.now()?;
        if now >= count.into() {
            return Ok(());
        }
        if Instant::now() >= deadline {
            return Err(LabError::Check(format!("node {number} holds {now} of {count} sessions")));
        }
        stop.sleep(ASK_EVERY)?;
    }
}

/// Checks that replies of a random sample of the `count` flows pass through node 2. With conntrackd, first
/// commits the external cache to the kernel.
fn check_sample(pair: &mut BenchPair, count: u32, seed: u64) -> Result<(), LabError> {
    if pair.who() == Who::Conntrackd {
        pair.conntrackd()?.ask(2, &["-c"])?;
    }
    let flows = probe::random_flows(SAMPLED, count, seed);
    pair.probe(2, count, &flows)?.until_all_pass(PASS_MAX).map(drop)
}

fn name_of(who: Who) -> &'static str {
    match who {
        Who::Tidegate => "tidegate",
        Who::Conntrackd => PEER,
    }
}
