//! Simulates how a large cluster responds to SYN floods, and prints the results as a table (`tidegate-lab sim
//! --ageing`).
//!
//! The ageing decision ([`Epochs`], one per node) and the timeouts are production code. Sessions are only
//! counted, because ten million sessions on each of sixteen nodes would not fit in one machine. The
//! propagation of occupancy figures, the consensus and the sweep are simulated.

use super::rng::Rng;
use std::collections::VecDeque;
use tidegate_dataplane::time::Now;
use tidegate_rules::timeouts::{TimeoutClass, TimeoutSource};
use tidegate_sync::ageing::epoch::{Agreed, EpochChange, EpochSight, Epochs, Watermarks};
use tidegate_sync::ageing::occupancy::TableUse;

const NODES: u16 = 16;
/// The session slots per node. Each node stores the sessions of all nodes.
const CAPACITY: u64 = 10_000_000;
/// The number of sessions that carry traffic throughout the run.
const BUSY: u64 = 5_500_000;
const MARKS: Watermarks = Watermarks { high: 80, low: 60, dwell_ms: 2_000 };
const EARLY_AGEOUT_S: u32 = 20;
/// The simulation step, which is also the interval at which nodes check their occupancy.
const STEP_MS: u64 = 50;
/// The delay until the sweep removes an expired session.
const SWEEP_MS: u64 = 1_000;
/// The simulated duration of a flood and its aftermath.
const LASTS_MS: u64 = 600_000;
/// The maximum number of sessions that a node's eight workers remove per millisecond.
const ENDS_PER_MS: u64 = 8 * 150;
/// The time after a watermark is crossed within which every node must have entered the new epoch.
const DELAY_MS_MAX: u64 = 1_000;

/// A flood of unanswered SYNs. `rate` maps the time in milliseconds to SYNs per second.
struct SynFlood {
    name: &'static str,
    rate: fn(u64) -> u64,
}

const FLOODS: [SynFlood; 3] = [
    SynFlood { name: "steady", rate: |ms| if ms < 120_000 { 500_000 } else { 0 } },
    SynFlood {
        name: "pulses of 10 s",
        rate: |ms| if ms < 240_000 && ms / 10_000 % 2 == 0 { 600_000 } else { 0 },
    },
    SynFlood { name: "rising", rate: |ms| if ms < 180_000 { ms * 4 } else { 0 } },
];

/// The measurements for one flood.
#[derive(Clone, Copy, Default, Debug)]
struct FloodOutcome {
    /// The longest delay between crossing the high watermark and all nodes ageing aggressively.
    delay_ms: u64,
    /// The number of times that aggressive ageing started or stopped.
    turns: u64,
    /// The shortest interval between two such transitions.
    shortest_ms: u64,
    /// The peak number of session slots in use.
    peak: u64,
    /// The peak number of sessions removed in one second.
    ended_a_second: u64,
    /// The number of SYNs that were refused because the table was full.
    refused: u64,
}

/// Runs all floods and prints the results. Returns true if aggressive ageing started in time for each flood,
/// respected the dwell time, and stopped afterwards.
pub fn run() -> bool {
    println!(
        "{NODES} nodes, {CAPACITY} slots each, {BUSY} busy sessions, watermarks {} and {} %, dwell {} s",
        MARKS.high,
        MARKS.low,
        MARKS.dwell_ms / 1_000
    );
    println!(
        "{:<16}{:>12}{:>8}{:>14}{:>10}{:>16}{:>12}",
        "flood", "decided in", "turns", "shortest", "peak", "ended a second", "refused"
    );
    let mut well = true;
    for flood in &FLOODS {
        let (it, ended) = simulate(flood);
        println!(
            "{:<16}{:>9} ms{:>8}{:>12.1} s{:>8.1} %{:>16}{:>12}",
            flood.name,
            it.delay_ms,
            it.turns,
            it.shortest_ms as f64 / 1e3,
            it.peak as f64 * 100.0 / CAPACITY as f64,
            it.ended_a_second,
            it.refused
        );
        well &= ended && it.turns >= 2 && it.delay_ms <= DELAY_MS_MAX && it.shortest_ms >= MARKS.dwell_ms;
    }
    println!(
        "{}",
        if well { "every flood was answered in time" } else { "a flood was not answered in time" }
    );
    well
}

/// Half-open sessions, as `(time in ms, count)` pairs, oldest first.
#[derive(Default)]
struct HalfOpenByAge {
    live: VecDeque<(u64, u64)>,
    /// Sessions that have expired but are still in the table.
    over: VecDeque<(u64, u64)>,
    count: u64,
}

impl HalfOpenByAge {
    /// Expires sessions older than `allowed_ms` and frees those that the sweep has reached. Returns the
    /// number of slots freed.
    fn pass(&mut self, now: u64, allowed_ms: u64) -> u64 {
        while let Some((at, n)) = self.live.pop_front_if(|(at, _)| now - *at > allowed_ms) {
            self.over.push_back((now.max(at), n));
        }
        let mut left = ENDS_PER_MS * STEP_MS;
        while let Some((at, n)) = self.over.pop_front_if(|(at, _)| left > 0 && now - *at >= SWEEP_MS) {
            let freed = n.min(left);
            left -= freed;
            if freed < n {
                self.over.push_front((at, n - freed));
            }
        }
        let freed = ENDS_PER_MS * STEP_MS - left;
        self.count -= freed;
        freed
    }
}

fn simulate(flood: &SynFlood) -> (FloodOutcome, bool) {
    let handshake = TimeoutClass { timeout_ms: Some(20_000), source: TimeoutSource::TcpInitial, early: None };
    let short_ms = handshake.aggressive_ms(EARLY_AGEOUT_S).unwrap_or(20_000);
    let mut rng = Rng::new(1);
    let mut nodes = vec![Epochs::default(); usize::from(NODES)];
    let (mut half_open, mut outcome) =
        (HalfOpenByAge::default(), FloodOutcome { shortest_ms: u64::MAX, ..FloodOutcome::default() });
    // The committed ageing state, and each node's possibly stale view of it.
    let (mut agreed, mut heard) = (Agreed::default(), vec![Agreed::default(); usize::from(NODES)]);
    let mut underway: Option<(u64, EpochChange)> = None;
    let (mut crossed, mut last_turn, mut ended) = (None, None, VecDeque::new());
    for now in (0..LASTS_MS).step_by(STEP_MS as usize) {
        let new = (flood.rate)(now) * STEP_MS / 1_000;
        let room = CAPACITY - BUSY - half_open.count;
        outcome.refused += new.saturating_sub(room);
        half_open.live.push_back((now, new.min(room)));
        half_open.count += new.min(room);
        // The flood arrives at the first node, which therefore ages its sessions.
        let aggressive: Vec<bool> = (1..=NODES)
            .map(|me| {
                // Real peers see figures up to 70 ms old. At these rates the error is at most one percent, so
                // it is ignored.
                let tables: Vec<_> = (1..=NODES).map(|node| table(node, half_open.count)).collect();
                let seen = &mut heard[usize::from(me) - 1];
                if rng.per_mille(800) {
                    *seen = agreed;
                }
                let sight = EpochSight { me, tables: &tables, agreed: Some(*seen) };
                let decision = nodes[usize::from(me) - 1].look(&sight, &MARKS, Now(now));
                if let Some(change) = decision.propose.filter(|c| c.epoch == agreed.epoch + 1) {
                    underway.get_or_insert((now + rng.range(5, 60), change));
                }
                decision.aggressive
            })
            .collect();
        if let Some((_, change)) = underway.take_if(|(at, _)| *at <= now) {
            agreed = Agreed { epoch: change.epoch, on: change.on };
            outcome.turns += 1;
            let before = last_turn.replace(now);
            outcome.shortest_ms = outcome.shortest_ms.min(before.map_or(u64::MAX, |before| now - before));
        }
        let is_above = (BUSY + half_open.count) * 100 > CAPACITY * u64::from(MARKS.high);
        if is_above && !aggressive.iter().all(|on| *on) {
            outcome.delay_ms = outcome.delay_ms.max(now - *crossed.get_or_insert(now));
        } else {
            crossed = None;
        }
        ended.push_back(half_open.pass(now, if aggressive[0] { short_ms } else { 20_000 }));
        if ended.len() as u64 > 1_000 / STEP_MS {
            ended.pop_front();
        }
        outcome.ended_a_second = outcome.ended_a_second.max(ended.iter().sum());
        outcome.peak = outcome.peak.max(BUSY + half_open.count);
    }
    (outcome, !agreed.on)
}

fn table(node: u16, half_open: u64) -> TableUse {
    let own = BUSY / u64::from(NODES) + if node == 1 { half_open } else { 0 };
    TableUse { node, owned: own, used: BUSY + half_open, capacity: CAPACITY }
}
