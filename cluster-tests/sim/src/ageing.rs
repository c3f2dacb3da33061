//! Simulates how a large cluster responds to floods, and prints the results as a table (`tidegate-lab sim
//! --ageing`).
//!
//! The ageing decision ([`AgeingController`], one per node) and the timeouts are production code. Sessions are only
//! counted, because ten million sessions on each of sixteen nodes would not fit in one machine. The
//! propagation of occupancy figures, the consensus and the sweep are simulated.

use std::collections::VecDeque;
use tidegate_dataplane::time::Now;
use tidegate_rules::timeouts::{TimeoutClass, TimeoutSource};
use tidegate_sync::ageing::epoch::{
    AgeingController, AgeingInputs, AgeingModeSwitch, AgeingWatermarks, CommittedAgeingMode,
};
use tidegate_sync::ageing::occupancy::TableUsage;
use tidegate_test_support::SeededRng;

const NODE_COUNT: u16 = 16;
/// The session slots per node. Each node stores the sessions of all nodes.
const TABLE_CAPACITY: u64 = 10_000_000;
/// The number of sessions that carry traffic throughout the run.
const BUSY_SESSIONS: u64 = 5_500_000;
const WATERMARKS: AgeingWatermarks =
    AgeingWatermarks { high_percent: 80, low_percent: 60, aggressive_dwell_ms: 2_000 };
const EARLY_AGEOUT_S: u32 = 20;
/// The simulation step, which is also the interval at which nodes check their occupancy.
const STEP_MS: u64 = 50;
/// The delay until the sweep removes an expired session.
const SWEEP_DELAY_MS: u64 = 1_000;
/// The simulated duration of a flood and its aftermath.
const RUN_DURATION_MS: u64 = 600_000;
/// The maximum number of sessions that a node's eight workers remove per millisecond.
const MAX_REMOVALS_PER_MS: u64 = 8 * 150;
/// The time after a watermark is crossed within which every node must have entered the new epoch.
const MAX_REACTION_MS: u64 = 1_000;
/// This node keeps restarting. It has quorum at once, but gets its policy and its peers' heartbeats late.
const RESTARTING_NODE: u16 = 2;
const RESTART_INTERVAL_MS: u64 = 17_000;
const STARTUP_DELAY_MAX_MS: u64 = 4_000;
/// The silence after which a reset connection may be freed, if several nodes have forwarded it.
const RESET_IDLE_MS: u64 = 3_000;

struct Flood {
    name: &'static str,
    /// Maps the time in milliseconds to unanswered SYNs per second.
    syn_rate: fn(u64) -> u64,
    /// Connections that end with a RST, spread over all nodes. Their timeout outlasts the run.
    resets_per_s: u64,
    must_start_ageing: bool,
}

const STEADY: Flood = Flood {
    name: "steady",
    syn_rate: |ms| if ms < 120_000 { 500_000 } else { 0 },
    resets_per_s: 0,
    must_start_ageing: true,
};
const FLOODS: [Flood; 5] = [
    STEADY,
    Flood {
        name: "pulses of 10 s",
        syn_rate: |ms| if ms < 240_000 && ms / 10_000 % 2 == 0 { 600_000 } else { 0 },
        ..STEADY
    },
    Flood { name: "rising", syn_rate: |ms| if ms < 180_000 { ms * 4 } else { 0 }, ..STEADY },
    Flood { name: "resets", syn_rate: |_| 0, resets_per_s: 320_000, must_start_ageing: false },
    Flood { name: "SYNs and resets", resets_per_s: 32_000, ..STEADY },
];

/// The measurements for one flood.
#[derive(Clone, Copy, Default, Debug)]
struct FloodOutcome {
    /// The longest delay between crossing the high watermark and all nodes ageing aggressively.
    max_reaction_ms: u64,
    /// The number of times that aggressive ageing started or stopped.
    transitions: u64,
    /// The shortest interval between two such transitions.
    min_dwell_ms: u64,
    /// The peak number of session slots in use.
    peak_slots: u64,
    /// The peak number of sessions removed in one second.
    peak_removals_per_s: u64,
    /// The number of SYNs that were refused because the table was full.
    refused_syns: u64,
    /// True if a node proposed to end aggressive ageing above the low watermark.
    has_ended_early: bool,
}

/// Runs all floods and prints the results. Returns true if aggressive ageing started in time for each flood
/// that needs it and for no other, respected the dwell time, and stopped afterwards.
pub fn run() -> bool {
    println!(
        "{NODE_COUNT} nodes, {TABLE_CAPACITY} slots each, {BUSY_SESSIONS} busy sessions, watermarks {} and {} %, dwell {} s",
        WATERMARKS.high_percent,
        WATERMARKS.low_percent,
        WATERMARKS.aggressive_dwell_ms / 1_000
    );
    println!(
        "{:<16}{:>12}{:>8}{:>14}{:>10}{:>16}{:>12}",
        "flood", "decided in", "turns", "shortest", "peak", "ended a second", "refused"
    );
    let mut passed = true;
    for flood in &FLOODS {
        let (outcome, ageing_stopped) = simulate(flood);
        println!(
            "{:<16}{:>9} ms{:>8}{:>12.1} s{:>8.1} %{:>16}{:>12}",
            flood.name,
            outcome.max_reaction_ms,
            outcome.transitions,
            outcome.min_dwell_ms.min(RUN_DURATION_MS) as f64 / 1e3,
            outcome.peak_slots as f64 * 100.0 / TABLE_CAPACITY as f64,
            outcome.peak_removals_per_s,
            outcome.refused_syns
        );
        passed &= ageing_stopped
            && !outcome.has_ended_early
            && (outcome.transitions > 0) == flood.must_start_ageing
            && outcome.max_reaction_ms <= MAX_REACTION_MS
            && outcome.min_dwell_ms >= WATERMARKS.aggressive_dwell_ms;
    }
    println!(
        "{}",
        if passed { "every flood was answered in time" } else { "a flood was not answered in time" }
    );
    passed
}

/// Sessions of one kind, as `(time in ms, count)` pairs, oldest first.
#[derive(Default)]
struct CountedSessions {
    live: VecDeque<(u64, u64)>,
    /// Sessions that have expired but are still in the table.
    expired: VecDeque<(u64, u64)>,
    count: u64,
}

impl CountedSessions {
    fn add(&mut self, now: u64, count: u64) {
        self.live.push_back((now, count));
        self.count += count;
    }

    /// Expires sessions older than `timeout_ms` and frees those that the sweep has reached. Returns the
    /// number of slots freed.
    fn expire_and_sweep(&mut self, now: u64, timeout_ms: u64) -> u64 {
        while let Some((at, n)) = self.live.pop_front_if(|(at, _)| now - *at > timeout_ms) {
            self.expired.push_back((now.max(at), n));
        }
        let mut budget = MAX_REMOVALS_PER_MS * STEP_MS;
        while let Some((at, n)) =
            self.expired.pop_front_if(|(at, _)| budget > 0 && now - *at >= SWEEP_DELAY_MS)
        {
            let freed = n.min(budget);
            budget -= freed;
            if freed < n {
                self.expired.push_front((at, n - freed));
            }
        }
        let freed = MAX_REMOVALS_PER_MS * STEP_MS - budget;
        self.count -= freed;
        freed
    }
}

fn simulate(flood: &Flood) -> (FloodOutcome, bool) {
    let handshake = TimeoutClass {
        timeout_ms: Some(20_000),
        source: TimeoutSource::TcpInitial,
        early_ageout_cutoff: None,
    };
    let aggressive_timeout_ms = handshake.aggressive_timeout_ms(EARLY_AGEOUT_S).unwrap_or(20_000);
    let mut rng = SeededRng::new(1);
    let mut nodes = vec![AgeingController::default(); usize::from(NODE_COUNT)];
    let (mut half_open, mut outcome) =
        (CountedSessions::default(), FloodOutcome { min_dwell_ms: u64::MAX, ..FloodOutcome::default() });
    // The committed ageing state, and each node's possibly stale view of it.
    let (mut committed, mut node_views) =
        (CommittedAgeingMode::default(), vec![CommittedAgeingMode::default(); usize::from(NODE_COUNT)]);
    let mut pending_change: Option<(u64, AgeingModeSwitch)> = None;
    let (mut crossed_at, mut last_transition, mut recent_removals) = (None, None, VecDeque::new());
    let mut reset_by_node: [CountedSessions; NODE_COUNT as usize] = Default::default();
    let mut startup_delays_ms: [u64; 2] = [0; 2];
    for now in (0..RUN_DURATION_MS).step_by(STEP_MS as usize) {
        let new_syns = (flood.syn_rate)(now) * STEP_MS / 1_000;
        let reset_count: u64 = reset_by_node.iter().map(|it| it.count).sum();
        let free_slots = TABLE_CAPACITY.saturating_sub(BUSY_SESSIONS + reset_count + half_open.count);
        outcome.refused_syns += new_syns.saturating_sub(free_slots);
        half_open.add(now, new_syns.min(free_slots));
        let used_slots: u64 = BUSY_SESSIONS + reset_count + half_open.count;
        // Real peers see figures up to 70 ms old. At these rates the error is at most one percent, so it is ignored.
        let tables: Vec<TableUsage> = (1..)
            .zip(&reset_by_node)
            .map(|(node, reset)| TableUsage {
                node,
                owned_sessions: BUSY_SESSIONS / u64::from(NODE_COUNT)
                    + reset.count
                    + if node == 1 { half_open.count } else { 0 },
                used_slots,
                capacity: TABLE_CAPACITY,
            })
            .collect();
        let mut removals: u64 = 0;
        // The SYNs arrive at the first node, which therefore ages their sessions.
        let aggressive: Vec<bool> = (1..=NODE_COUNT)
            .map(|local_node| {
                let view = &mut node_views[usize::from(local_node) - 1];
                if rng.chance_per_mille(800) {
                    *view = committed;
                }
                let uptime_ms: u64 =
                    if local_node == RESTARTING_NODE { now % RESTART_INTERVAL_MS } else { u64::MAX };
                let controller = &mut nodes[usize::from(local_node) - 1];
                if uptime_ms == 0 {
                    *controller = AgeingController::default();
                    startup_delays_ms = [(); 2].map(|()| rng.range(0, STARTUP_DELAY_MAX_MS));
                }
                let [has_policy, has_heartbeats] = startup_delays_ms.map(|delay_ms| uptime_ms >= delay_ms);
                let empty_table =
                    [TableUsage { owned_sessions: 0, used_slots: 0, ..tables[usize::from(local_node) - 1] }];
                let inputs = AgeingInputs {
                    local_node,
                    table_usage: if has_heartbeats { &tables } else { &empty_table },
                    committed_mode: Some(*view),
                    is_up_to_date: has_policy && has_heartbeats,
                };
                let watermarks = if has_policy {
                    WATERMARKS
                } else {
                    AgeingWatermarks { high_percent: 100, ..WATERMARKS }
                };
                let reset: &mut CountedSessions = &mut reset_by_node[usize::from(local_node) - 1];
                reset
                    .add(now, (flood.resets_per_s * STEP_MS / 1_000).min(free_slots) / u64::from(NODE_COUNT));
                if watermarks.is_low_reached(inputs.table_usage) {
                    removals += reset.expire_and_sweep(now, RESET_IDLE_MS);
                }
                let decision = controller.evaluate(&inputs, &watermarks, Now(now));
                outcome.has_ended_early |= tables[0].percent() >= f64::from(WATERMARKS.low_percent)
                    && decision.switch_to_propose.as_ref().is_some_and(|it| !it.switches_to_aggressive);
                if let Some(change) = decision.switch_to_propose.filter(|c| c.epoch == committed.epoch + 1) {
                    pending_change.get_or_insert((now + rng.range(5, 60), change));
                }
                decision.aggressive
            })
            .collect();
        if let Some((_, change)) = pending_change.take_if(|(at, _)| *at <= now) {
            committed =
                CommittedAgeingMode { epoch: change.epoch, is_aggressive: change.switches_to_aggressive };
            outcome.transitions += 1;
            let before = last_transition.replace(now);
            outcome.min_dwell_ms = outcome.min_dwell_ms.min(before.map_or(u64::MAX, |before| now - before));
        }
        let is_above = used_slots * 100 > TABLE_CAPACITY * u64::from(WATERMARKS.high_percent);
        if is_above && !aggressive.iter().all(|on| *on) {
            outcome.max_reaction_ms = outcome.max_reaction_ms.max(now - *crossed_at.get_or_insert(now));
        } else {
            crossed_at = None;
        }
        recent_removals.push_back(
            removals
                + half_open.expire_and_sweep(now, if aggressive[0] { aggressive_timeout_ms } else { 20_000 }),
        );
        if recent_removals.len() as u64 > 1_000 / STEP_MS {
            recent_removals.pop_front();
        }
        outcome.peak_removals_per_s = outcome.peak_removals_per_s.max(recent_removals.iter().sum());
        outcome.peak_slots = outcome.peak_slots.max(used_slots);
    }
    (outcome, !committed.is_aggressive)
}
