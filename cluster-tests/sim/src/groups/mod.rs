//! Simulates redundancy groups in small clusters whose heartbeats are delayed, lost and partitioned. Every
//! millisecond of virtual time, it counts the nodes that answer for the virtual addresses.

mod counts;
#[cfg(test)]
mod splits;
#[cfg(test)]
mod tests;

pub use counts::Counts as GroupCounts;

use crate::rng::Rng;
use crate::{FailedSeed, SeedRun, caught};
use std::collections::{BTreeMap, BTreeSet};
use tidegate_dataplane::group::GroupId;
use tidegate_dataplane::session::owner::Boot;
use tidegate_dataplane::time::Now;
use tidegate_sync::groups::{
    GroupAdvert, GroupNews, GroupSight, Groups, OperatorWish, SegmentSight, Terms, relay,
};
use tidegate_sync::replication::detect::{DetectConfig, Detector};
use tidegate_sync::replication::heartbeat::Heartbeat;

const GROUP: GroupId = GroupId(7);
const WITNESS: u16 = 9;
const BEAT_MS: u64 = 7;
const DETECTION_MS: u64 = 100;
const PATIENCE_MS: u64 = 3_000;
/// For this long after an address probe was answered, probing on the segment is known to work.
const PROVEN_MS: u64 = 300_000;
/// The maximum duration of split brain after a partition: the detection time plus the delay of a heartbeat
/// relayed by the witness.
const BOTH_MS: u64 = DETECTION_MS + 40;

/// The number of faults injected per seed.
const TROUBLES: usize = 6;

struct GroupSimNode {
    me: Boot,
    detector: Detector,
    groups: Groups,
    terms: Terms,
    in_sync: bool,
    woke: Option<Now>,
    last: Now,
    /// True if the process is paused, so it neither sends nor processes heartbeats.
    frozen: bool,
    /// True if the process is not running.
    dead: bool,
    /// The nodes that would serve the group worse than this node.
    worse: Vec<(GroupId, u16)>,
    /// `segment` holds the node's observations on the segment of the virtual addresses. `proven` is the last
    /// time that a probe was answered there. `said` holds the last probe and announcement numbers that the
    /// node has sent.
    segment: SegmentSight,
    proven: Option<Now>,
    said: (u32, u32),
}

/// An ARP or neighbour discovery message on the segment of the virtual addresses.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum SegmentWord {
    WhoHas,
    IsAt,
    Announced,
}

impl GroupSimNode {
    fn new(node: u16, boot: u32, priority: u8) -> GroupSimNode {
        let me = Boot { node, boot };
        let terms = Terms {
            group: GROUP,
            priority,
            preempt: false,
            hold_ms: 500,
            trouble: 0,
            trouble_undrained: 0,
            ends: false,
        };
        let detector = Detector::new(me, DetectConfig::default());
        let (groups, last) = (Groups::new(me), Now(0));
        GroupSimNode {
            me,
            detector,
            groups,
            terms,
            in_sync: true,
            woke: None,
            last,
            frozen: false,
            dead: false,
            worse: Vec::new(),
            segment: SegmentSight::silent(GROUP),
            proven: None,
            said: (0, 0),
        }
    }

    fn detection_ms(&self) -> u64 {
        u64::from(self.detector.pace().detection_ms)
    }

    fn answers(&self, now: Now) -> bool {
        // The engines answer only while this lease is valid.
        let leased = now.since(self.last) < self.detection_ms();
        !self.dead && !self.frozen && leased && self.groups.status().any(|it| it.turn != 0)
    }
}

struct GroupWorld {
    nodes: Vec<GroupSimNode>,
    witnesses: BTreeSet<u16>,
    members: BTreeSet<u16>,
    now: Now,
    dice: Rng,
    /// Heartbeats in flight, ordered by arrival time.
    air: BTreeMap<(u64, u64), (u16, Heartbeat)>,
    sent: u64,
    /// The heartbeat paths that are cut, as `(from, to)`.
    cuts: BTreeSet<(u16, u16)>,
    /// The paths that are cut on the segment of the virtual addresses. `segment_air` holds the messages in
    /// flight there.
    segment_cuts: BTreeSet<(u16, u16)>,
    segment_air: BTreeMap<(u64, u64), (u16, u16, SegmentWord)>,
    loss_percent: u64,
    /// The duration of the current split brain. `both_max_ms` is the longest so far.
    both_ms: u64,
    both_max_ms: u64,
    moves: Vec<GroupNews>,
}

impl GroupWorld {
    fn new(priorities: &[u8], witness: bool, seed: u64) -> GroupWorld {
        let mut nodes: Vec<GroupSimNode> = priorities
            .iter()
            .zip(1..)
            .map(|(priority, node)| GroupSimNode::new(node, 1, *priority))
            .collect();
        let members = nodes.iter().map(|n| n.me.node).collect();
        let witnesses: BTreeSet<u16> = witness.then_some(WITNESS).into_iter().collect();
        nodes.extend(witness.then(|| GroupSimNode::new(WITNESS, 1, 0)));
        GroupWorld {
            nodes,
            witnesses,
            members,
            now: Now(0),
            dice: Rng::new(seed),
            air: BTreeMap::new(),
            sent: 0,
            cuts: BTreeSet::new(),
            segment_cuts: BTreeSet::new(),
            segment_air: BTreeMap::new(),
            loss_percent: 0,
            both_ms: 0,
            both_max_ms: 0,
            moves: Vec::new(),
        }
    }

    /// Returns the node or witness with the given ID.
    fn node(&mut self, node: u16) -> &mut GroupSimNode {
        let at = self.place(node);
        &mut self.nodes[at]
    }

    fn place(&self, node: u16) -> usize {
        self.nodes.iter().position(|n| n.me.node == node).unwrap_or_default()
    }

    /// Restarts the node as a new incarnation.
    fn restart(&mut self, node: u16) {
        let it = self.node(node);
        *it = GroupSimNode::new(node, it.me.boot + 1, it.terms.priority);
    }

    fn cut(&mut self, a: u16, b: u16) {
        self.cuts.extend([(a, b), (b, a)]);
    }

    fn isolate(&mut self, node: u16) {
        for other in self.nodes.iter().map(|n| n.me.node).collect::<Vec<_>>() {
            self.cut(node, other);
        }
    }

    fn answering(&self) -> Vec<u16> {
        self.nodes.iter().filter(|n| n.answers(self.now)).map(|n| n.me.node).collect()
    }

    fn look(&mut self, at: usize, wish: Option<OperatorWish>) {
        let now = self.now;
        let GroupWorld { nodes, witnesses, members, moves, .. } = self;
        let node = &mut nodes[at];
        let gap_ms = now.since(node.last);
        if gap_ms >= node.detection_ms() {
            node.detector.forgive(now);
            node.woke = Some(now);
        }
        node.last = now;
        node.detector.tick(now);
        if witnesses.contains(&node.me.node) {
            return;
        }
        let adverts: Vec<(u16, &[GroupAdvert])> = node.detector.groups().collect();
        let resigned: Vec<u16> = node.detector.resigned().collect();
        let sight = GroupSight {
            members,
            witnesses,
            reach: &node.detector.alive(now),
            is_fresh: node.detector.is_fresh(now),
            resigned: &resigned,
            adverts: &adverts,
            segments: &[SegmentSight {
                is_proven: node.proven.is_some_and(|at| now.since(at) < PROVEN_MS),
                ..node.segment
            }],
            worse: &node.worse,
            in_sync: node.in_sync,
            woke: node.woke,
            detection_ms: node.detection_ms(),
            patience_ms: PATIENCE_MS,
        };
        if let Some(wish) = wish {
            node.groups.wish(wish, &sight, now);
        }
        node.groups.look(&[node.terms], &sight, now);
        moves.extend(node.groups.take_news().into_iter().filter(|news| news.holds));
        let (from, said) = (node.me.node, node.said);
        let (question, turn) = node.groups.status().next().map_or((0, 0), |it| (it.question, it.turn));
        node.said = (question, turn);
        if question != said.0 {
            self.say_on_segment(from, None, SegmentWord::WhoHas);
        }
        if turn != 0 && turn != said.1 {
            self.say_on_segment(from, None, SegmentWord::Announced);
        }
    }

    fn say_on_segment(&mut self, from: u16, to: Option<u16>, advert: SegmentWord) {
        let all: Vec<u16> = self.members.iter().copied().filter(|node| *node != from).collect();
        for node in all.into_iter().filter(|node| to.is_none_or(|to| to == *node)) {
            if !self.segment_cuts.contains(&(from, node)) {
                self.sent += 1;
                let delay = self.dice.range(0, 2);
                self.segment_air.insert((self.now.0 + 1 + delay, self.sent), (from, node, advert));
            }
        }
    }

    fn hear_on_segment(&mut self) {
        while let Some(first) = self.segment_air.first_entry().filter(|e| e.key().0 <= self.now.0) {
            let (from, to, advert) = first.remove();
            let now = self.now;
            let node = self.node(to);
            if node.dead || node.frozen {
                continue;
            }
            match advert {
                SegmentWord::WhoHas if node.answers(now) => {
                    node.proven = Some(now);
                    self.say_on_segment(to, Some(from), SegmentWord::IsAt);
                }
                SegmentWord::WhoHas => {}
                SegmentWord::IsAt => (node.segment.claimed, node.proven) = (Some(now), Some(now)),
                SegmentWord::Announced => {
                    (node.segment.claimed, node.segment.announced) = (Some(now), Some(now));
                }
            }
        }
    }

    fn wish(&mut self, node: u16, wish: OperatorWish) {
        self.look(self.place(node), Some(wish));
    }

    fn beat(&mut self, at: usize) {
        let node = &self.nodes[at];
        let mut beat = Heartbeat { in_sync: node.in_sync, workers_ok: true, ..Heartbeat::of(node.me) };
        beat.heard = node.detector.hearing(self.now);
        beat.pace = Some(node.detector.config().pace());
        beat.groups = match self.witnesses.contains(&node.me.node) {
            true => relay(node.detector.groups().flat_map(|(_, adverts)| adverts)),
            false => node.groups.say(&[node.terms]),
        };
        let from = node.me.node;
        for to in self.nodes.iter().map(|n| n.me.node).filter(|to| *to != from).collect::<Vec<_>>() {
            let (delay, lost) = (self.dice.range(0, 4), self.dice.range(0, 100) < self.loss_percent);
            if !lost && !self.cuts.contains(&(from, to)) {
                self.sent += 1;
                self.air.insert((self.now.0 + 1 + delay, self.sent), (to, beat.clone()));
            }
        }
    }

    fn pass(&mut self, ms: u64) {
        for _ in 0..ms {
            self.now.0 += 1;
            self.hear_on_segment();
            while let Some(first) = self.air.first_entry().filter(|e| e.key().0 <= self.now.0) {
                let (to, beat) = first.remove();
                let (now, at) = (self.now, self.place(to));
                let node = &mut self.nodes[at];
                // A real socket would buffer heartbeats for a paused process. Dropping them is the harder
                // case.
                if !node.dead && !node.frozen {
                    node.detector.heard(&beat, now);
                    self.look(at, None);
                }
            }
            for at in 0..self.nodes.len() {
                let node = &self.nodes[at];
                let its_turn = (self.now.0 + 3 * at as u64).is_multiple_of(BEAT_MS);
                if its_turn && !node.dead && !node.frozen {
                    self.look(at, None);
                }
                let node = &self.nodes[at];
                let beat_ms = u64::from(node.detector.pace().interval_ms) / 3 + 1;
                if (self.now.0 + 3 * at as u64).is_multiple_of(beat_ms) && !node.dead && !node.frozen {
                    self.beat(at);
                }
            }
            self.both_ms = if self.answering().len() > 1 { self.both_ms + 1 } else { 0 };
            self.both_max_ms = self.both_max_ms.max(self.both_ms);
        }
    }

    /// Runs a simultaneous start of all nodes, and checks that the preferred node 1 becomes active.
    fn start(&mut self) -> Result<(), String> {
        self.pass(2 * PATIENCE_MS);
        self.moves.clear();
        self.both_max_ms = 0;
        let answering = self.answering();
        if answering == [1] { Ok(()) } else { Err(format!("after a common start {answering:?} answer")) }
    }

    /// Injects one random fault, lets it last for a while, and then repairs it.
    fn trouble(&mut self, counts: &mut GroupCounts) -> Result<(), String> {
        let full = self.members.len() as u64;
        let who = 1 + self.dice.range(0, full) as u16;
        let mut interval = None;
        match self.dice.range(0, 10) {
            0 => {
                counts.nodes_cut_off += 1;
                self.isolate(who);
            }
            1 => {
                counts.one_way_cuts += 1;
                let [a, b] = [(); 2].map(|()| self.dice.range(0, self.nodes.len() as u64) as usize);
                self.cuts.insert((self.nodes[a].me.node, self.nodes[b].me.node));
            }
            2 => {
                counts.freezes += 1;
                self.node(who).frozen = true;
            }
            3 => {
                counts.restarts += 1;
                self.restart(who);
            }
            4 => {
                counts.losses += 1;
                self.loss_percent = self.dice.range(0, 30);
            }
            5 => {
                counts.segment_failures += 1;
                self.members.clone().into_iter().for_each(|node| self.isolate(node));
                let before = self.answering();
                for _ in 0..self.dice.range(1, 20) {
                    self.pass(500);
                    let answering = self.answering();
                    if answering != before {
                        return Err(format!(
                            "nobody hears anybody, and {answering:?} answer instead of {before:?}"
                        ));
                    }
                }
            }
            6 => {
                counts.returns_behind_a_slow_port += 1;
                self.restart(who);
                self.isolate(who);
            }
            7 => {
                counts.holders_that_die_unheard += 1;
                self.members.clone().into_iter().for_each(|node| self.isolate(node));
                self.pass(1_000);
                let holder = self.answering().first().copied().unwrap_or(who);
                self.node(holder).dead = true;
                self.pass(3_000);
                self.restart(holder);
                self.isolate(holder);
            }
            8 => {
                counts.moves_by_hand += 1;
                let holder = self.answering().first().copied().unwrap_or(who);
                self.wish(holder, OperatorWish::Move(GROUP, who));
            }
            _ => {
                counts.interval_changes += 1;
                let misses = 5;
                interval = Some(DetectConfig {
                    interval_ms: [20, 7, 100, 500][self.dice.range(0, 4) as usize],
                    misses,
                });
            }
        }
        if let Some(interval) = interval {
            let mut all: Vec<usize> = (0..self.nodes.len()).collect();
            while !all.is_empty() {
                let next = all.swap_remove(self.dice.range(0, all.len() as u64) as usize);
                self.nodes[next].detector.configure(interval);
                let ms = self.dice.range(0, 1_000);
                self.pass(ms);
            }
        }
        let ms = self.dice.range(0, 1_500);
        self.pass(ms);
        self.cuts.clear();
        self.loss_percent = 0;
        self.nodes.iter_mut().for_each(|n| n.frozen = false);
        Ok(())
    }

    /// Returns the longest detection time that any node currently uses.
    fn slowest_ms(&self) -> u64 {
        self.nodes.iter().map(GroupSimNode::detection_ms).max().unwrap_or(DETECTION_MS)
    }
}

/// Runs one seed. Checks that no partition, loss, pause or crash causes a lasting split brain, and that
/// exactly one node is active after each repair.
///
/// # Errors
/// Returns the violated invariant, or the message of a panic in production code.
pub fn run(seed: u64) -> Result<SeedRun<GroupCounts>, FailedSeed> {
    caught(|| simulate(seed)).map_err(|finding| FailedSeed { seed, finding })
}

fn simulate(seed: u64) -> Result<SeedRun<GroupCounts>, String> {
    let three = seed.is_multiple_of(2);
    let priorities: &[u8] = if three { &[100, 100, 100] } else { &[200, 100] };
    let (mut world, mut counts) = (GroupWorld::new(priorities, !three, seed), GroupCounts::default());
    world.start()?;
    for _ in 0..TROUBLES {
        let slowest_ms = world.slowest_ms();
        world.trouble(&mut counts)?;
        world.pass(2_000 + 20 * world.slowest_ms());
        let answering = world.answering();
        if answering.len() != 1 {
            return Err(format!("{answering:?} answer at {} ms, when all is well", world.now.0));
        }
        let both_ms = BOTH_MS * slowest_ms.max(world.slowest_ms()) / DETECTION_MS;
        if world.both_max_ms > both_ms {
            return Err(format!("two answer for {} ms before {} ms", world.both_max_ms, world.now.0));
        }
        world.both_max_ms = 0;
    }
    counts.moves = world.moves.len() as u64;
    counts.virtual_seconds = world.now.0 / 1_000;
    Ok(SeedRun { counts, trace: world.sent })
}
