//! The state machine that switches aggressive ageing on and off (J20, J23). It performs no I/O.
//!
//! Every firewall node runs it on the same occupancy data. With quorum, each switch starts a new epoch
//! through a Raft commit. The live node with the lowest ID proposes the switch, and the next node does so if
//! nothing is committed in time. Without quorum, each node decides locally from its own table and those of
//! the peers that it can reach.

use super::occupancy::{Occupancy, TableUse};
use tidegate_dataplane::time::Now;

/// Delay before proposing a switch, in milliseconds, for each live node with a lower ID.
const TURN_MS: u64 = 200;
/// How long a node keeps its local decision after it regains quorum, in milliseconds. The cluster may be
/// about to commit the same decision.
const REJOIN_MS: u64 = 1_000;
/// If aggressive ageing restarts within this many milliseconds of ending, its dwell time (minimum duration)
/// doubles.
const RETURN_MS: u64 = 60_000;
/// Upper limit for the doubled dwell time, in milliseconds. A longer configured dwell time still applies.
const DWELL_MS_MAX: u64 = 300_000;

/// The policy's settings for aggressive ageing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Watermarks {
    /// Occupancy in percent above which aggressive ageing starts. 100 or more disables it.
    pub high: u32,
    /// Occupancy in percent below which aggressive ageing ends.
    pub low: u32,
    /// The dwell time: the minimum duration of aggressive ageing, in milliseconds.
    pub dwell_ms: u64,
}

/// The ageing mode that the cluster last committed.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Agreed {
    /// Epoch number, incremented by every switch.
    pub epoch: u64,
    /// True if aggressive ageing is on.
    pub on: bool,
}

/// The inputs for one node's ageing decision.
#[derive(Clone, Copy, Debug)]
pub struct EpochSight<'a> {
    /// ID of this node.
    pub me: u16,
    /// Table usage of all live firewall nodes, including this one, ordered by node ID.
    pub tables: &'a [TableUse],
    /// The committed mode, or `None` if the node is standalone or has no quorum.
    pub agreed: Option<Agreed>,
}

/// The source of the current ageing decision.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum DecidedBy {
    /// The cluster decided through a Raft commit.
    #[default]
    Cluster,
    /// This node decided from its own table and those of its reachable peers.
    HeardTables,
    /// This node decided from its own table alone.
    OwnTable,
}

impl DecidedBy {
    /// Returns the name used in JSON output.
    pub fn name(self) -> &'static str {
        match self {
            DecidedBy::Cluster => "cluster",
            DecidedBy::HeardTables => "heard_tables",
            DecidedBy::OwnTable => "own_table",
        }
    }
}

/// A switch of the ageing mode, to be proposed to the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EpochChange {
    /// Number of the new epoch.
    pub epoch: u64,
    /// True to turn aggressive ageing on.
    pub on: bool,
    /// The reason for operators, with the occupancy figures.
    pub cause: String,
}

/// The result of [`Epochs::look`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EpochDecision {
    /// True if this node must age its sessions aggressively.
    pub aggressive: bool,
    pub by: DecidedBy,
    /// The reason for the switch, if this node has just switched by a local decision.
    pub cause: Option<String>,
    /// The switch that this node must propose to the cluster, if any.
    pub propose: Option<EpochChange>,
}

/// One node's state machine for aggressive ageing.
#[derive(Clone, Debug, Default)]
pub struct Epochs {
    on: bool,
    /// Start of the current or most recent period of aggressive ageing.
    began: Option<Now>,
    ended: Option<Now>,
    /// Number of consecutive times that aggressive ageing restarted within `RETURN_MS` of ending.
    returns: u32,
    /// `Some` while this node follows its local decision. The inner value is the time at which it regained
    /// quorum, if it has.
    by_itself: Option<Option<Now>>,
    /// The time since which the table occupancy has called for a mode other than the committed one.
    wanted: Option<Now>,
}

impl Epochs {
    /// Evaluates the table occupancy and returns the ageing decision. Call this several times per second, and
    /// after every committed switch.
    pub fn look(&mut self, sight: &EpochSight<'_>, marks: &Watermarks, now: Now) -> EpochDecision {
        self.rejoin(sight.agreed, now);
        let alone = sight.tables.iter().all(|table| table.node == sight.me);
        let Some(agreed) = sight.agreed else {
            self.wanted = None;
            let wish = self.wish(self.on, sight.tables, marks, now);
            if wish.is_some() {
                self.turn(!self.on, now);
            }
            let by = if alone { DecidedBy::OwnTable } else { DecidedBy::HeardTables };
            return EpochDecision { aggressive: self.on, by, cause: wish, propose: None };
        };
        if self.by_itself.is_none() {
            self.turn(agreed.on, now);
        }
        let wish = self.wish(agreed.on, sight.tables, marks, now);
        let propose = wish.filter(|_| self.is_due(sight, now));
        let propose = propose.map(|cause| EpochChange { epoch: agreed.epoch + 1, on: !agreed.on, cause });
        EpochDecision { aggressive: self.on, by: DecidedBy::Cluster, cause: None, propose }
    }

    /// Updates `by_itself`. After regaining quorum, the node returns to the committed mode as soon as that
    /// matches its own, or after `REJOIN_MS`.
    fn rejoin(&mut self, agreed: Option<Agreed>, now: Now) {
        self.by_itself = match (agreed, self.by_itself) {
            (None, _) => Some(None),
            (Some(_), None) => None,
            (Some(agreed), Some(_)) if agreed.on == self.on => None,
            (Some(_), Some(None)) => Some(Some(now)),
            (Some(_), Some(Some(since))) if now.since(since) >= REJOIN_MS => None,
            (Some(_), waiting) => waiting,
        };
    }

    /// Returns the reason to switch away from the mode `on`, or `None` if no switch is needed. In the latter
    /// case, also resets the proposal timer.
    fn wish(&mut self, on: bool, tables: &[TableUse], marks: &Watermarks, now: Now) -> Option<String> {
        let wish = match on {
            false => above(tables, marks),
            true => below(tables, marks).filter(|_| marks.high >= 100 || self.has_dwelt(marks, now)),
        };
        if wish.is_none() {
            self.wanted = None;
        }
        wish
    }

    /// Returns true if aggressive ageing has lasted for its dwell time. The dwell time doubles, up to
    /// `DWELL_MS_MAX`, each time that aggressive ageing restarts within `RETURN_MS` of ending.
    fn has_dwelt(&self, marks: &Watermarks, now: Now) -> bool {
        let doubled_ms = marks.dwell_ms.saturating_mul(1 << self.returns.min(u32::BITS));
        let dwell_ms = doubled_ms.min(DWELL_MS_MAX).max(marks.dwell_ms);
        self.began.is_none_or(|began| now.since(began) >= dwell_ms)
    }

    /// Returns true if it is this node's turn to propose. The first call starts the timer, which runs for
    /// `TURN_MS` per live node with a lower ID.
    fn is_due(&mut self, sight: &EpochSight<'_>, now: Now) -> bool {
        let since = *self.wanted.get_or_insert(now);
        let before = sight.tables.iter().filter(|table| table.node < sight.me).count() as u64;
        now.since(since) >= before * TURN_MS
    }

    fn turn(&mut self, on: bool, now: Now) {
        if on == self.on {
            return;
        }
        self.on = on;
        if !on {
            self.ended = Some(now);
            return;
        }
        let returned = self.ended.is_some_and(|ended| now.since(ended) < RETURN_MS);
        self.returns = if returned { self.returns.saturating_add(1) } else { 0 };
        self.began = Some(now);
    }
}

/// Returns the reason to start aggressive ageing if the cluster's occupancy or any single table is above the
/// high watermark. Always returns `None` if that watermark is 100 or more, which disables aggressive ageing.
fn above(tables: &[TableUse], marks: &Watermarks) -> Option<String> {
    let (all, high) = (Occupancy::of(tables), f64::from(marks.high));
    if marks.high >= 100 {
        return None;
    }
    if all.percent() > high {
        let (sessions, capacity) = (all.sessions, all.capacity);
        let percent = all.percent();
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
fn below(tables: &[TableUse], marks: &Watermarks) -> Option<String> {
    if marks.high >= 100 {
        return Some("the policy no longer enables aggressive ageing".to_owned());
    }
    let fullest = tables.iter().map(TableUse::percent).fold(Occupancy::of(tables).percent(), f64::max);
    let low = marks.low;
    (fullest < f64::from(low)).then(|| {
        format!("the fullest session table is {fullest:.1} % full, below the low watermark of {low} %")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const MARKS: Watermarks = Watermarks { high: 80, low: 60, dwell_ms: 2_000 };

    fn tables(used: [u64; 3]) -> [TableUse; 3] {
        let table = |i: usize| TableUse {
            node: i as u16 + 1,
            owned: if i == 0 { used[0] } else { 0 },
            used: used[i],
            capacity: 1_000,
        };
        [table(0), table(1), table(2)]
    }

    /// A simulated cluster of three nodes and its committed ageing mode.
    struct EpochWorld {
        nodes: [Epochs; 3],
        agreed: Agreed,
        now: Now,
        /// Times of the mode switches, in milliseconds.
        turns: Vec<u64>,
    }

    impl EpochWorld {
        fn new() -> EpochWorld {
            EpochWorld {
                nodes: Default::default(),
                agreed: Agreed::default(),
                now: Now(1_000_000),
                turns: vec![],
            }
        }

        /// Advances time by 50 ms, polls each node in `there`, and commits the first proposal.
        fn look(&mut self, used: u64, there: &[u16]) -> Vec<EpochDecision> {
            self.now.0 += 50;
            let all = tables([used; 3]);
            let tables: Vec<_> = all.iter().filter(|t| there.contains(&t.node)).copied().collect();
            let mut decisions = Vec::new();
            for me in there {
                let sight = EpochSight { me: *me, tables: &tables, agreed: Some(self.agreed) };
                decisions.push(self.nodes[usize::from(*me) - 1].look(&sight, &MARKS, self.now));
            }
            if let Some(change) = decisions.iter().find_map(|d| d.propose.clone()) {
                assert_eq!(change.epoch, self.agreed.epoch + 1);
                self.agreed = Agreed { epoch: change.epoch, on: change.on };
                self.turns.push(self.now.0);
            }
            decisions
        }
    }

    #[test]
    fn j23_an_epoch_begins_above_high_and_ends_below_low() {
        // Fails if one watermark is used for both switches, or if a switch happens at a watermark instead of
        // beyond it.
        let mut world = EpochWorld::new();
        for (used, on) in [(800, false), (801, true), (700, true), (600, true), (599, false), (700, false)] {
            for _ in 0..100 {
                world.look(used, &[1, 2, 3]);
            }
            let all = world.look(used, &[1, 2, 3]);
            assert!(all.iter().all(|d| d.aggressive == on && d.by == DecidedBy::Cluster), "{used}: {all:?}");
        }
        assert_eq!(world.agreed.epoch, 2);
    }

    #[test]
    fn any_table_begins_an_epoch_and_all_must_be_low_to_end_it() {
        // Fails if only the cluster's occupancy is checked, which would let a small table overflow.
        let full = [
            TableUse { node: 1, owned: 10, used: 90, capacity: 100 },
            TableUse { node: 2, owned: 10, used: 90, capacity: 10_000 },
        ];
        assert!(Occupancy::of(&full).percent() < 60.0);
        assert!(above(&full, &MARKS).unwrap().contains("node 1 is 90.0 % full"));
        assert_eq!(below(&full, &MARKS), None);
    }

    #[test]
    fn the_next_node_proposes_when_the_first_does_not() {
        // Fails if all nodes propose at once, or if only the first node ever proposes.
        let mut world = EpochWorld::new();
        let first: Vec<_> = world.look(900, &[1, 2, 3]).iter().map(|d| d.propose.is_some()).collect();
        assert_eq!(first, [true, false, false]);
        let mut nodes = world.nodes.clone();
        let all = tables([900; 3]);
        let mut look = |me: u16, ms: u64| {
            let sight = EpochSight { me, tables: &all, agreed: Some(Agreed::default()) };
            nodes[usize::from(me) - 1].look(&sight, &MARKS, Now(world.now.0 + ms)).propose.is_some()
        };
        assert_eq!([look(2, 199), look(2, 200), look(3, 399), look(3, 400)], [false, true, false, true]);
    }

    #[test]
    fn dwell_delays_the_end_and_doubles_when_ageing_returns() {
        // Without the dwell time, a load that oscillates across the watermarks would switch the mode on every
        // swing.
        let mut world = EpochWorld::new();
        for i in 0..2_400 {
            let used = if i % 20 < 10 { 850 } else { 550 };
            world.look(used, &[1, 2, 3]);
        }
        let lasted: Vec<u64> = world.turns.chunks_exact(2).map(|t| t[1] - t[0]).collect();
        assert!(lasted.iter().zip([2_000, 4_000, 8_000, 16_000, 32_000]).all(|(ms, least)| *ms >= least));
        assert!((8..=11).contains(&world.turns.len()), "{:?}", world.turns);
    }

    #[test]
    fn a_lower_dwell_counts_at_once() {
        // Fails if the dwell time is fixed when aggressive ageing starts, instead of following the current
        // policy.
        let mut it = Epochs::default();
        let (full, empty) = (tables([900; 3]), tables([100; 3]));
        let mut look = |tables, marks, ms| {
            it.look(&EpochSight { me: 1, tables, agreed: None }, &marks, Now(ms)).aggressive
        };
        for began in [1_000, 21_000, 41_000] {
            assert!(look(&full, MARKS, began));
            assert!(look(&empty, MARKS, began + 1_999));
            assert!(!look(&empty, MARKS, began + 19_000));
        }
        assert!(look(&full, MARKS, 61_000) && look(&empty, MARKS, 62_000));
        assert!(!look(&empty, Watermarks { dwell_ms: 0, ..MARKS }, 62_001));
    }

    #[test]
    fn without_a_quorum_the_tables_that_are_heard_decide_and_the_epoch_is_rejoined() {
        // Fails if a partitioned node waits for the cluster while its table fills up, or keeps its local
        // decision after it regains quorum.
        let mut it = Epochs::default();
        let all = tables([900; 3]);
        let mut look = |tables, agreed, ms| it.look(&EpochSight { me: 3, tables, agreed }, &MARKS, Now(ms));
        let heard = look(&all, None, 1_000);
        assert_eq!((heard.aggressive, heard.by), (true, DecidedBy::HeardTables));
        assert!(heard.cause.is_some());
        assert_eq!(look(&all[2..], None, 1_050).by, DecidedBy::OwnTable);
        // The node rejoins a cluster that is about to commit the same decision. It must not switch to normal
        // ageing in between.
        let agreed = Agreed { epoch: 4, on: false };
        let back = look(&all, Some(agreed), 2_000);
        assert_eq!((back.aggressive, back.by), (true, DecidedBy::Cluster));
        assert!(look(&all, Some(Agreed { epoch: 5, on: true }), 2_400).aggressive);
        assert!(!look(&all, Some(Agreed { epoch: 6, on: false }), 2_450).aggressive);
        // If the cluster has no reason to switch, the node adopts the committed mode within a second.
        let low = tables([100; 3]);
        assert!(look(&all, None, 3_000).aggressive);
        assert!(look(&low, Some(Agreed { epoch: 6, on: false }), 3_050).aggressive);
        assert!(!look(&low, Some(Agreed { epoch: 6, on: false }), 4_050).aggressive);
    }

    #[test]
    fn j20_a_policy_that_wants_none_ends_it_at_once() {
        // Fails if aggressive ageing waits for the dwell time or the low watermark after the policy has
        // disabled it.
        let mut it = Epochs::default();
        let all = tables([900; 3]);
        let sight = EpochSight { me: 1, tables: &all, agreed: None };
        assert!(it.look(&sight, &MARKS, Now(1_000)).aggressive);
        let never = Watermarks { high: 100, low: 100, ..MARKS };
        assert!(!it.look(&sight, &never, Now(1_001)).aggressive);
        assert!(!it.look(&sight, &never, Now(9_000)).aggressive);
    }
}
