//! Checks that exactly one node is active in every partition of up to five nodes, with and without a witness.

use super::*;

/// The longest time for which two nodes, or none, may be active, as the manual promises.
const SETTLED_MS: u64 = 2_000;
/// The largest cluster that is tested.
const NODES: u16 = 5;
/// The time after a simultaneous start by which the first node must be active.
const STARTED_MS: u64 = 500;

/// Returns all distinct partitions, each as a side number per member. The nodes are interchangeable except
/// that the first is active, so only consecutive nodes share a side. The witness, if any, joins any side or
/// is alone.
fn splits(nodes: u16, has_witness: bool) -> Vec<Vec<usize>> {
    let with_one_more = |split: Vec<usize>, sides: std::ops::RangeInclusive<usize>| {
        sides.map(move |side| [split.clone(), vec![side]].concat())
    };
    let last = |split: &[usize]| split.last().copied().unwrap_or_default();
    let of_nodes = (1..nodes).fold(vec![vec![0]], |splits, _| {
        let longer = |split: Vec<usize>| with_one_more(split.clone(), last(&split)..=last(&split) + 1);
        splits.into_iter().flat_map(longer).collect()
    });
    match has_witness {
        true => of_nodes.into_iter().flat_map(|s| with_one_more(s.clone(), 0..=last(&s) + 1)).collect(),
        false => of_nodes,
    }
}

impl GroupWorld {
    /// Partitions the members so that heartbeats pass only within a side. `sides` has one entry per member,
    /// with the witness last.
    fn split(&mut self, sides: &[usize]) {
        self.cuts.clear();
        let of: Vec<(u16, usize)> = self.nodes.iter().map(|n| n.me.node).zip(sides.iter().copied()).collect();
        for (a, of_a) in &of {
            self.cuts.extend(of.iter().filter(|(_, of_b)| of_a != of_b).map(|(b, _)| (*a, *b)));
        }
    }

    /// Advances the simulation by `ms`, and returns the longest period without an active node.
    fn longest_silence(&mut self, ms: u64) -> u64 {
        let (mut silent_ms, mut longest_ms) = (0, 0);
        for _ in 0..ms {
            self.pass(1);
            silent_ms = if self.answering().is_empty() { silent_ms + 1 } else { 0 };
            longest_ms = longest_ms.max(silent_ms);
        }
        longest_ms
    }
}

/// Partitions the sync network into `sides` and then heals it. Returns an error if either phase does not
/// settle on one active node in time.
fn walk(sides: &[usize], has_witness: bool) -> Result<(), String> {
    let nodes = sides.len() - usize::from(has_witness);
    let mut world = GroupWorld::new(&vec![100; nodes], has_witness, 40);
    world.pass(STARTED_MS);
    if world.answering() != [1] {
        return Err(format!("after a common start {:?} answer", world.answering()));
    }
    for (what, sides) in [("cut", sides), ("healed", &vec![0; sides.len()])] {
        world.split(sides);
        let silent_ms = world.longest_silence(SETTLED_MS + SETTLED_MS / 2);
        let (answering, both_ms) = (world.answering(), world.both_max_ms);
        if answering.len() != 1 || both_ms > SETTLED_MS || silent_ms > SETTLED_MS {
            return Err(format!(
                "{what}: {answering:?} answer; two did for {both_ms} ms, none for {silent_ms} ms"
            ));
        }
    }
    Ok(())
}

#[test]
fn within_a_half_it_moves_without_a_gap() {
    // Fails if the new active node probes first, which leaves the addresses unanswered for a second after
    // each switchover.
    let mut world = GroupWorld::new(&[100; 4], false, 41);
    world.pass(STARTED_MS);
    world.split(&[0, 0, 1, 1]);
    world.pass(SETTLED_MS);
    for (from, to) in [(1, 2), (2, 1), (1, 2)] {
        world.wish(from, OperatorWish::Move(GROUP, to));
        assert_eq!(world.longest_silence(SETTLED_MS), 0);
        assert_eq!(world.answering(), [to]);
    }
}

#[test]
fn one_node_answers_however_the_members_network_falls_apart() {
    // Fails if a side with half of the nodes decides by heartbeats alone. Both sides would have an active
    // node until the partition heals.
    let mut wrong = Vec::new();
    for nodes in 2..=NODES {
        for has_witness in [false, true] {
            for sides in splits(nodes, has_witness) {
                wrong.extend(walk(&sides, has_witness).err().map(|why| (sides, has_witness, why)));
            }
        }
    }
    assert!(wrong.is_empty(), "{} splits: {wrong:#?}", wrong.len());
}
