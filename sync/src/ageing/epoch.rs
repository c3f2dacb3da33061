//! When sessions age aggressively, and when normally again: a state machine without I/O (J20, J23).
//!
//! Every full node runs it over the same figures. While the cluster can agree, an epoch begins and ends by a commit: the
//! lowest-numbered living full node proposes it, the next one if nothing has come of that after a while. Without a quorum
//! each node goes by the tables that it hears of, and by its own if it hears of none.

use super::occupancy::{Occupancy, TableUse};
use tidegate_dataplane::time::Now;

/// How long each node waits for those before it to propose, in ms.
const TURN_MS: u64 = 200;
/// How long a node that decided by itself goes on by that when it hears a quorum again, in ms: the others may be about to
/// agree on the same.
const REJOIN_MS: u64 = 1_000;
/// When ageing returns so soon after its end, in ms, it stays twice as long.
const RETURN_MS: u64 = 60_000;
/// Longest dwell that comes of this, in ms.
const DWELL_MS_MAX: u64 = 300_000;

/// What the policy says.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Watermarks {
    /// Percent above which an epoch begins; 100: never.
    pub high: u32,
    /// Percent below which it ends.
    pub low: u32,
    /// Shortest time from its beginning to its end, in ms.
    pub dwell_ms: u64,
}

/// What the cluster agreed on last.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Agreed {
    /// The epoch's number.
    pub epoch: u64,
    /// Whether sessions age aggressively.
    pub on: bool,
}

/// What a node sees.
#[derive(Clone, Copy, Debug)]
pub struct EpochSight<'a> {
    /// This node.
    pub me: u16,
    /// The tables of all living full nodes, this one's too, by number.
    pub tables: &'a [TableUse],
    /// What was agreed; `None`: the node is in no cluster, or the cluster can agree on nothing now.
    pub agreed: Option<Agreed>,
}

/// Who decides now.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum DecidedBy {
    /// The cluster, by a commit.
    #[default]
    Cluster,
    /// This node, by the tables that it hears of.
    HeardTables,
    /// This node, by its own table.
    OwnTable,
}

impl DecidedBy {
    /// Its name in JSON.
    pub fn name(self) -> &'static str {
        match self {
            DecidedBy::Cluster => "cluster",
            DecidedBy::HeardTables => "heard_tables",
            DecidedBy::OwnTable => "own_table",
        }
    }
}

/// What is to be agreed on.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EpochChange {
    /// The epoch's number.
    pub epoch: u64,
    /// Whether sessions are to age aggressively.
    pub on: bool,
    /// Why, with figures.
    pub cause: String,
}

/// What follows at one moment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EpochDecision {
    /// Whether this node's sessions age aggressively.
    pub aggressive: bool,
    /// Who decided.
    pub by: DecidedBy,
    /// Why, if this node decided just now by itself.
    pub cause: Option<String>,
    /// What this node is to propose.
    pub propose: Option<EpochChange>,
}

/// One node's part.
#[derive(Clone, Debug, Default)]
pub struct Epochs {
    on: bool,
    /// When the running epoch began, or the last one.
    began: Option<Now>,
    ended: Option<Now>,
    /// How often ageing has returned soon after its end.
    returns: u32,
    /// This node goes by its own decision; `Some(at)`: it hears a quorum again since then.
    by_itself: Option<Option<Now>>,
    /// Since when the agreed state is another one than the tables ask for.
    wanted: Option<Now>,
}

impl Epochs {
    /// Looks at the tables. To be called several times a second, and whenever something was agreed.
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

    /// Whether this node goes by the cluster's word.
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

    /// Why another state than `on` is right, if it is.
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

    /// Whether the epoch has lasted for as long as it must. Each return doubles that.
    fn has_dwelt(&self, marks: &Watermarks, now: Now) -> bool {
        let doubled_ms = marks.dwell_ms.saturating_mul(1 << self.returns.min(u32::BITS));
        let dwell_ms = doubled_ms.min(DWELL_MS_MAX).max(marks.dwell_ms);
        self.began.is_none_or(|began| now.since(began) >= dwell_ms)
    }

    /// Whether it is this node's turn to propose: each waits for those before it.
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

/// Why an epoch should begin.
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

/// Why it should end.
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

    /// Three nodes and what they agree on.
    struct EpochWorld {
        nodes: [Epochs; 3],
        agreed: Agreed,
        now: Now,
        /// When the state changed.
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

        /// One look of every node that is there; the first proposal is agreed on.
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
        // Compare with one mark for both, or take "at" for "above", and the states are others.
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
        // Look at the cluster's occupancy alone, and a small table runs over.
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
        // Have everybody propose at once, or only the first ever.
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
        // Without it a load that swings around the marks switches with each swing.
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
        // Red when an epoch lasts for as long as the policy wanted when it began.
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
        // Wait for the cluster, and a node that is cut off fills up; keep the own word, and it never rejoins.
        let mut it = Epochs::default();
        let all = tables([900; 3]);
        let mut look = |tables, agreed, ms| it.look(&EpochSight { me: 3, tables, agreed }, &MARKS, Now(ms));
        let heard = look(&all, None, 1_000);
        assert_eq!((heard.aggressive, heard.by), (true, DecidedBy::HeardTables));
        assert!(heard.cause.is_some());
        assert_eq!(look(&all[2..], None, 1_050).by, DecidedBy::OwnTable);
        // Back in a cluster that is about to agree on the same: no moment of normal ageing between.
        let agreed = Agreed { epoch: 4, on: false };
        let back = look(&all, Some(agreed), 2_000);
        assert_eq!((back.aggressive, back.by), (true, DecidedBy::Cluster));
        assert!(look(&all, Some(Agreed { epoch: 5, on: true }), 2_400).aggressive);
        assert!(!look(&all, Some(Agreed { epoch: 6, on: false }), 2_450).aggressive);
        // In one that sees no reason it rejoins within a second.
        let low = tables([100; 3]);
        assert!(look(&all, None, 3_000).aggressive);
        assert!(look(&low, Some(Agreed { epoch: 6, on: false }), 3_050).aggressive);
        assert!(!look(&low, Some(Agreed { epoch: 6, on: false }), 4_050).aggressive);
    }

    #[test]
    fn j20_a_policy_that_wants_none_ends_it_at_once() {
        // Dwell, or wait for low tables, and it goes on against the policy.
        let mut it = Epochs::default();
        let all = tables([900; 3]);
        let sight = EpochSight { me: 1, tables: &all, agreed: None };
        assert!(it.look(&sight, &MARKS, Now(1_000)).aggressive);
        let never = Watermarks { high: 100, low: 100, ..MARKS };
        assert!(!it.look(&sight, &never, Now(1_001)).aggressive);
        assert!(!it.look(&sight, &never, Now(9_000)).aggressive);
    }
}
