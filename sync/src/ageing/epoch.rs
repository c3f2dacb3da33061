//! The state machine that switches aggressive ageing on and off (J20, J23). It performs no I/O.
//!
//! Every firewall node runs it on the same occupancy data. With quorum, each switch starts a new epoch
//! through a Raft commit. The live node with the lowest ID proposes the switch, and the next node does so if
//! nothing is committed in time. Without quorum, each node decides locally from its own table and those of
//! the peers that it can reach.

use super::occupancy::{SessionTableOccupancy, TableUsage};
use tidegate_dataplane::time::Now;

/// Delay before proposing to enter or leave aggressive ageing, for each live node with a lower ID.
const PROPOSAL_STAGGER_MS: u64 = 200;
/// How long a node keeps its local decision after it regains quorum, in milliseconds. The cluster may be
/// about to commit the same decision.
const QUORUM_REGAINED_GRACE_MS: u64 = 1_000;
/// If aggressive ageing restarts within this many milliseconds of ending, its dwell time (minimum duration)
/// doubles.
const AGGRESSIVE_QUICK_RESTART_WINDOW_MS: u64 = 60_000;
/// Upper limit for the minimum duration of aggressive ageing, which doubles after each quick restart. A longer
/// configured duration still applies.
const AGGRESSIVE_DWELL_MS_MAX: u64 = 300_000;

/// The policy's settings for aggressive ageing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AgeingWatermarks {
    /// Occupancy in percent above which aggressive ageing starts. 100 or more disables it.
    pub high_percent: u32,
    /// Occupancy in percent below which aggressive ageing ends.
    pub low_percent: u32,
    /// The dwell time: the minimum duration of aggressive ageing, in milliseconds.
    pub aggressive_dwell_ms: u64,
}

impl AgeingWatermarks {
    /// Returns true if ageing is enabled, and the cluster or any table is at or above the low watermark.
    pub fn is_low_reached(&self, tables: &[TableUsage]) -> bool {
        self.high_percent < 100 && highest_occupancy_percent(tables) >= f64::from(self.low_percent)
    }
}

fn highest_occupancy_percent(tables: &[TableUsage]) -> f64 {
    tables
        .iter()
        .map(TableUsage::percent)
        .fold(SessionTableOccupancy::from_tables(tables).percent(), f64::max)
}

/// The ageing mode that the cluster last committed.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct CommittedAgeingMode {
    /// Epoch number, incremented by every switch.
    pub epoch: u64,
    /// True if aggressive ageing is on.
    pub is_aggressive: bool,
}

/// The inputs from which a node decides whether to enter or leave aggressive ageing.
#[derive(Clone, Copy, Debug)]
pub struct AgeingInputs<'a> {
    /// ID of this node.
    pub local_node: u16,
    /// Table usage of all live firewall nodes, including this one, ordered by node ID.
    pub table_usage: &'a [TableUsage],
    /// The committed mode, or `None` if the node is standalone or has no quorum.
    pub committed_mode: Option<CommittedAgeingMode>,
    /// True if the node is in sync and enforces the current policy. Only such a node proposes the end of aggressive
    /// ageing, because a starting node may lack the watermarks or its peers' occupancy.
    pub is_up_to_date: bool,
}

/// The source of the current ageing decision.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum AgeingDecisionSource {
    /// The cluster decided through a Raft commit.
    #[default]
    Cluster,
    /// This node chose the ageing mode from the occupancy of its own table and those of its reachable peers.
    #[strum(serialize = "heard_tables")]
    ReachableTables,
    /// This node chose the ageing mode from the occupancy of its own session table alone.
    OwnTable,
}

/// A switch of the ageing mode, to be proposed to the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AgeingModeSwitch {
    /// Number of the new epoch.
    pub epoch: u64,
    /// True to turn aggressive ageing on.
    pub switches_to_aggressive: bool,
    /// The reason for operators, with the occupancy figures.
    pub switch_reason: String,
}

/// The result of [`AgeingController::evaluate`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AgeingDecision {
    /// True if this node must age its sessions aggressively.
    pub aggressive: bool,
    pub decided_by: AgeingDecisionSource,
    /// The reason for the switch, if this node has just switched by a local decision.
    pub local_switch_reason: Option<String>,
    /// The switch that this node must propose to the cluster, if any.
    pub switch_to_propose: Option<AgeingModeSwitch>,
}

/// One node's state machine for aggressive ageing.
#[derive(Clone, Debug, Default)]
pub struct AgeingController {
    is_aggressive: bool,
    /// Start of the current or most recent period of aggressive ageing.
    aggressive_started_at: Option<Now>,
    aggressive_ageing_ended_at: Option<Now>,
    /// Number of consecutive times that aggressive ageing restarted within `AGGRESSIVE_QUICK_RESTART_WINDOW_MS` of ending.
    consecutive_quick_restarts: u32,
    /// `Some` while this node follows its local decision. The inner value is the time at which it regained
    /// quorum, if it has.
    local_decision_override: Option<Option<Now>>,
    /// The time since which the table occupancy has called for a mode other than the committed one.
    mode_switch_needed_since: Option<Now>,
}

impl AgeingController {
    /// Evaluates the table occupancy and returns the ageing decision. Call this several times per second, and
    /// after every committed switch.
    pub fn evaluate(
        &mut self,
        inputs: &AgeingInputs<'_>,
        watermarks: &AgeingWatermarks,
        now: Now,
    ) -> AgeingDecision {
        self.update_local_decision_override(inputs.committed_mode, now);
        let is_alone = inputs.table_usage.iter().all(|table| table.node == inputs.local_node);
        let Some(committed) = inputs.committed_mode else {
            self.mode_switch_needed_since = None;
            let reason = self.evaluate_mode_switch(self.is_aggressive, inputs.table_usage, watermarks, now);
            if reason.is_some() {
                self.set_aggressive(!self.is_aggressive, now);
            }
            let decided_by =
                if is_alone { AgeingDecisionSource::OwnTable } else { AgeingDecisionSource::ReachableTables };
            return AgeingDecision {
                aggressive: self.is_aggressive,
                decided_by,
                local_switch_reason: reason,
                switch_to_propose: None,
            };
        };
        if self.local_decision_override.is_none() {
            self.set_aggressive(committed.is_aggressive, now);
        }
        let reason = self.evaluate_mode_switch(committed.is_aggressive, inputs.table_usage, watermarks, now);
        let proposal = reason.filter(|_| {
            (inputs.is_up_to_date || !committed.is_aggressive) && self.poll_proposal_timer(inputs, now)
        });
        let switch_to_propose = proposal.map(|switch_reason| AgeingModeSwitch {
            epoch: committed.epoch + 1,
            switches_to_aggressive: !committed.is_aggressive,
            switch_reason,
        });
        AgeingDecision {
            aggressive: self.is_aggressive,
            decided_by: AgeingDecisionSource::Cluster,
            local_switch_reason: None,
            switch_to_propose,
        }
    }

    /// Updates `local_decision_override`. After regaining quorum, the node returns to the committed mode as soon as
    /// that matches its own, or after `QUORUM_REGAINED_GRACE_MS`.
    fn update_local_decision_override(&mut self, committed: Option<CommittedAgeingMode>, now: Now) {
        self.local_decision_override = match (committed, self.local_decision_override) {
            (None, _) => Some(None),
            (Some(_), None) => None,
            (Some(committed), Some(_)) if committed.is_aggressive == self.is_aggressive => None,
            (Some(_), Some(None)) => Some(Some(now)),
            (Some(_), Some(Some(since))) if now.ms_since(since) >= QUORUM_REGAINED_GRACE_MS => None,
            (Some(_), waiting) => waiting,
        };
    }

    /// Returns the reason to switch away from the mode `aggressive`, or `None` if no switch is needed. In the
    /// latter case, also resets the proposal timer.
    fn evaluate_mode_switch(
        &mut self,
        aggressive: bool,
        tables: &[TableUsage],
        watermarks: &AgeingWatermarks,
        now: Now,
    ) -> Option<String> {
        let reason = match aggressive {
            false => reason_to_start_aggressive(tables, watermarks),
            true => reason_to_end_aggressive(tables, watermarks).filter(|_| {
                watermarks.high_percent >= 100 || self.has_aggressive_dwell_elapsed(watermarks, now)
            }),
        };
        if reason.is_none() {
            self.mode_switch_needed_since = None;
        }
        reason
    }

    /// Returns true if aggressive ageing has lasted for its dwell time. The dwell time doubles, up to
    /// `AGGRESSIVE_DWELL_MS_MAX`, each time that aggressive ageing restarts within `AGGRESSIVE_QUICK_RESTART_WINDOW_MS` of ending.
    fn has_aggressive_dwell_elapsed(&self, watermarks: &AgeingWatermarks, now: Now) -> bool {
        let doubled_ms = watermarks
            .aggressive_dwell_ms
            .saturating_mul(1 << self.consecutive_quick_restarts.min(u32::BITS));
        let dwell_ms = doubled_ms.min(AGGRESSIVE_DWELL_MS_MAX).max(watermarks.aggressive_dwell_ms);
        self.aggressive_started_at.is_none_or(|started_at| now.ms_since(started_at) >= dwell_ms)
    }

    /// Returns true if it is this node's turn to propose. The first call starts the timer, which runs for
    /// `PROPOSAL_STAGGER_MS` per live node with a lower ID.
    fn poll_proposal_timer(&mut self, inputs: &AgeingInputs<'_>, now: Now) -> bool {
        let since = *self.mode_switch_needed_since.get_or_insert(now);
        let lower_id_nodes =
            inputs.table_usage.iter().filter(|table| table.node < inputs.local_node).count() as u64;
        now.ms_since(since) >= lower_id_nodes * PROPOSAL_STAGGER_MS
    }

    fn set_aggressive(&mut self, aggressive: bool, now: Now) {
        if aggressive == self.is_aggressive {
            return;
        }
        self.is_aggressive = aggressive;
        if !aggressive {
            self.aggressive_ageing_ended_at = Some(now);
            return;
        }
        let is_quick_restart = self
            .aggressive_ageing_ended_at
            .is_some_and(|ended_at| now.ms_since(ended_at) < AGGRESSIVE_QUICK_RESTART_WINDOW_MS);
        self.consecutive_quick_restarts =
            if is_quick_restart { self.consecutive_quick_restarts.saturating_add(1) } else { 0 };
        self.aggressive_started_at = Some(now);
    }
}

/// Returns the reason to start aggressive ageing if the cluster's occupancy or any single table is above the
/// high watermark. Always returns `None` if that watermark is 100 or more, which disables aggressive ageing.
fn reason_to_start_aggressive(tables: &[TableUsage], watermarks: &AgeingWatermarks) -> Option<String> {
    let (cluster, high) = (SessionTableOccupancy::from_tables(tables), f64::from(watermarks.high_percent));
    if watermarks.high_percent >= 100 {
        return None;
    }
    if cluster.percent() > high {
        let (sessions, capacity) = (cluster.sessions, cluster.capacity);
        let percent = cluster.percent();
        return Some(format!(
            "the cluster's {sessions} sessions fill {percent:.1} % of its smallest session table ({capacity} \
             slots), above the high watermark of {high} %"
        ));
    }
    let fullest = tables.iter().max_by(|a, b| a.percent().total_cmp(&b.percent()))?;
    let (node, percent) = (fullest.node, fullest.percent());
    (percent > high).then(|| {
        format!(
            "the session table of node {node} is {percent:.1} % full, above the high watermark of {high} %"
        )
    })
}

/// Returns the reason to end aggressive ageing if the policy disables it, or if the cluster's occupancy and
/// all tables are below the low watermark.
fn reason_to_end_aggressive(tables: &[TableUsage], watermarks: &AgeingWatermarks) -> Option<String> {
    if watermarks.high_percent >= 100 {
        return Some("the policy no longer enables aggressive ageing".to_owned());
    }
    let (fullest, low) = (highest_occupancy_percent(tables), watermarks.low_percent);
    (!watermarks.is_low_reached(tables)).then(|| {
        format!("the fullest session table is {fullest:.1} % full, below the low watermark of {low} %")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const WATERMARKS: AgeingWatermarks =
        AgeingWatermarks { high_percent: 80, low_percent: 60, aggressive_dwell_ms: 2_000 };

    fn tables(used: [u64; 3]) -> [TableUsage; 3] {
        let table = |i: usize| TableUsage {
            node: i as u16 + 1,
            owned_sessions: if i == 0 { used[0] } else { 0 },
            used_slots: used[i],
            capacity: 1_000,
        };
        [table(0), table(1), table(2)]
    }

    /// A simulated cluster of three nodes and its committed ageing mode.
    struct AgeingCluster {
        nodes: [AgeingController; 3],
        committed_mode: CommittedAgeingMode,
        now: Now,
        /// Times of the mode switches, in milliseconds.
        switch_times_ms: Vec<u64>,
    }

    impl AgeingCluster {
        fn new() -> AgeingCluster {
            AgeingCluster {
                nodes: Default::default(),
                committed_mode: CommittedAgeingMode::default(),
                now: Now(1_000_000),
                switch_times_ms: vec![],
            }
        }

        /// Advances time by 50 ms, polls each node in `live_nodes`, and commits the first proposal.
        fn step(&mut self, used: u64, live_nodes: &[u16]) -> Vec<AgeingDecision> {
            self.now.0 += 50;
            let all = tables([used; 3]);
            let tables: Vec<_> = all.iter().filter(|t| live_nodes.contains(&t.node)).copied().collect();
            let mut decisions = Vec::new();
            for local_node in live_nodes {
                let inputs = AgeingInputs {
                    is_up_to_date: true,
                    local_node: *local_node,
                    table_usage: &tables,
                    committed_mode: Some(self.committed_mode),
                };
                decisions.push(self.nodes[usize::from(*local_node) - 1].evaluate(
                    &inputs,
                    &WATERMARKS,
                    self.now,
                ));
            }
            if let Some(change) = decisions.iter().find_map(|d| d.switch_to_propose.clone()) {
                assert_eq!(change.epoch, self.committed_mode.epoch + 1);
                self.committed_mode =
                    CommittedAgeingMode { epoch: change.epoch, is_aggressive: change.switches_to_aggressive };
                self.switch_times_ms.push(self.now.0);
            }
            decisions
        }
    }

    #[test]
    fn j23_ageing_starts_above_high_ends_below_low() {
        // Fails if one watermark is used for both switches, or if a switch happens at a watermark instead of
        // beyond it.
        let mut cluster = AgeingCluster::new();
        for (used, aggressive) in
            [(800, false), (801, true), (700, true), (600, true), (599, false), (700, false)]
        {
            for _ in 0..100 {
                cluster.step(used, &[1, 2, 3]);
            }
            let all = cluster.step(used, &[1, 2, 3]);
            assert!(
                all.iter()
                    .all(|d| d.aggressive == aggressive && d.decided_by == AgeingDecisionSource::Cluster),
                "{used}: {all:?}"
            );
        }
        assert_eq!(cluster.committed_mode.epoch, 2);
    }

    #[test]
    fn one_full_table_keeps_ageing_aggressive() {
        // Fails if only the cluster's occupancy is checked, which would let a small table overflow.
        let full = [
            TableUsage { node: 1, owned_sessions: 10, used_slots: 90, capacity: 100 },
            TableUsage { node: 2, owned_sessions: 10, used_slots: 90, capacity: 10_000 },
        ];
        assert!(SessionTableOccupancy::from_tables(&full).percent() < 60.0);
        assert!(reason_to_start_aggressive(&full, &WATERMARKS).unwrap().contains("node 1 is 90.0 % full"));
        assert_eq!(reason_to_end_aggressive(&full, &WATERMARKS), None);
    }

    #[test]
    fn next_node_proposes_if_first_does_not() {
        // Fails if all nodes propose at once, or if only the first node ever proposes.
        let mut cluster = AgeingCluster::new();
        let first: Vec<_> =
            cluster.step(900, &[1, 2, 3]).iter().map(|d| d.switch_to_propose.is_some()).collect();
        assert_eq!(first, [true, false, false]);
        let mut nodes = cluster.nodes.clone();
        let all = tables([900; 3]);
        let mut evaluate = |local_node: u16, ms: u64| {
            let inputs = AgeingInputs {
                is_up_to_date: true,
                local_node,
                table_usage: &all,
                committed_mode: Some(CommittedAgeingMode::default()),
            };
            nodes[usize::from(local_node) - 1]
                .evaluate(&inputs, &WATERMARKS, Now(cluster.now.0 + ms))
                .switch_to_propose
                .is_some()
        };
        assert_eq!(
            [evaluate(2, 199), evaluate(2, 200), evaluate(3, 399), evaluate(3, 400)],
            [false, true, false, true]
        );
    }

    #[test]
    fn dwell_time_doubles_on_quick_restart() {
        // Without the dwell time, a load that oscillates across the watermarks would switch the mode on every
        // swing.
        let mut cluster = AgeingCluster::new();
        for i in 0..2_400 {
            let used = if i % 20 < 10 { 850 } else { 550 };
            cluster.step(used, &[1, 2, 3]);
        }
        let durations_ms: Vec<u64> =
            cluster.switch_times_ms.as_chunks().0.iter().map(|[start, end]| end - start).collect();
        assert!(
            durations_ms.iter().zip([2_000, 4_000, 8_000, 16_000, 32_000]).all(|(ms, min_ms)| *ms >= min_ms)
        );
        assert!((8..=11).contains(&cluster.switch_times_ms.len()), "{:?}", cluster.switch_times_ms);
    }

    #[test]
    fn reduced_dwell_time_applies_immediately() {
        // Fails if the dwell time is fixed when aggressive ageing starts, instead of following the current
        // policy.
        let mut controller = AgeingController::default();
        let (full, empty) = (tables([900; 3]), tables([100; 3]));
        let mut evaluate = |table_usage, watermarks, ms| {
            controller
                .evaluate(
                    &AgeingInputs { is_up_to_date: true, local_node: 1, table_usage, committed_mode: None },
                    &watermarks,
                    Now(ms),
                )
                .aggressive
        };
        for started_at in [1_000, 21_000, 41_000] {
            assert!(evaluate(&full, WATERMARKS, started_at));
            assert!(evaluate(&empty, WATERMARKS, started_at + 1_999));
            assert!(!evaluate(&empty, WATERMARKS, started_at + 19_000));
        }
        assert!(evaluate(&full, WATERMARKS, 61_000) && evaluate(&empty, WATERMARKS, 62_000));
        assert!(!evaluate(&empty, AgeingWatermarks { aggressive_dwell_ms: 0, ..WATERMARKS }, 62_001));
    }

    #[test]
    fn node_decides_locally_until_quorum_returns() {
        // Fails if a partitioned node waits for the cluster while its table fills up, or keeps its local
        // decision after it regains quorum.
        let mut controller = AgeingController::default();
        let all = tables([900; 3]);
        let mut evaluate = |table_usage, committed_mode, ms| {
            controller.evaluate(
                &AgeingInputs { is_up_to_date: true, local_node: 3, table_usage, committed_mode },
                &WATERMARKS,
                Now(ms),
            )
        };
        let partitioned = evaluate(&all, None, 1_000);
        assert_eq!(
            (partitioned.aggressive, partitioned.decided_by),
            (true, AgeingDecisionSource::ReachableTables)
        );
        assert!(partitioned.local_switch_reason.is_some());
        assert_eq!(evaluate(&all[2..], None, 1_050).decided_by, AgeingDecisionSource::OwnTable);
        // The node rejoins a cluster that is about to commit the same decision. It must not switch to normal
        // ageing in between.
        let committed = CommittedAgeingMode { epoch: 4, is_aggressive: false };
        let rejoined = evaluate(&all, Some(committed), 2_000);
        assert_eq!((rejoined.aggressive, rejoined.decided_by), (true, AgeingDecisionSource::Cluster));
        assert!(
            evaluate(&all, Some(CommittedAgeingMode { epoch: 5, is_aggressive: true }), 2_400).aggressive
        );
        assert!(
            !evaluate(&all, Some(CommittedAgeingMode { epoch: 6, is_aggressive: false }), 2_450).aggressive
        );
        // If the cluster has no reason to switch, the node adopts the committed mode within a second.
        let low = tables([100; 3]);
        assert!(evaluate(&all, None, 3_000).aggressive);
        assert!(
            evaluate(&low, Some(CommittedAgeingMode { epoch: 6, is_aggressive: false }), 3_050).aggressive
        );
        assert!(
            !evaluate(&low, Some(CommittedAgeingMode { epoch: 6, is_aggressive: false }), 4_050).aggressive
        );
    }

    #[test]
    fn j20_disabling_aggressive_ageing_ends_it_immediately() {
        // Fails if aggressive ageing waits for the dwell time or the low watermark after the policy has
        // disabled it.
        let mut controller = AgeingController::default();
        let all = tables([900; 3]);
        let inputs =
            AgeingInputs { is_up_to_date: true, local_node: 1, table_usage: &all, committed_mode: None };
        assert!(controller.evaluate(&inputs, &WATERMARKS, Now(1_000)).aggressive);
        let disabled = AgeingWatermarks { high_percent: 100, low_percent: 100, ..WATERMARKS };
        assert!(!controller.evaluate(&inputs, &disabled, Now(1_001)).aggressive);
        assert!(!controller.evaluate(&inputs, &disabled, Now(9_000)).aggressive);
    }
}
