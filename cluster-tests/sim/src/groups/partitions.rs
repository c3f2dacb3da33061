//! Checks that exactly one node is active in every partition of up to five nodes, with and without a witness.

use super::*;

/// The longest time for which two nodes, or none, may be active, as the manual promises.
const MAX_SETTLE_MS: u64 = 2_000;
/// The largest cluster that is tested.
const MAX_NODES: u16 = 5;
/// The time after a simultaneous start by which the first node must be active.
const STARTUP_MS: u64 = 500;

/// Returns all distinct partitions, each as a side number per member. The nodes are interchangeable except
/// that the first is active, so only consecutive nodes share a side. The witness, if any, joins any side or
/// is alone.
fn all_partitions(nodes: u16, has_witness: bool) -> Vec<Vec<usize>> {
    let with_one_more = |partition: Vec<usize>, sides: std::ops::RangeInclusive<usize>| {
        sides.map(move |side| [partition.clone(), vec![side]].concat())
    };
    let last_side = |partition: &[usize]| partition.last().copied().unwrap_or_default();
    let node_partitions = (1..nodes).fold(vec![vec![0]], |partitions, _| {
        let extend = |partition: Vec<usize>| {
            with_one_more(partition.clone(), last_side(&partition)..=last_side(&partition) + 1)
        };
        partitions.into_iter().flat_map(extend).collect()
    });
    match has_witness {
        true => node_partitions
            .into_iter()
            .flat_map(|s| with_one_more(s.clone(), 0..=last_side(&s) + 1))
            .collect(),
        false => node_partitions,
    }
}

impl GroupWorld {
    /// Partitions the members so that heartbeats pass only within a side. `sides` has one entry per member,
    /// with the witness last.
    fn partition(&mut self, sides: &[usize]) {
        self.heartbeat_cuts.clear();
        let node_sides: Vec<(u16, usize)> =
            self.nodes.iter().map(|n| n.local.node).zip(sides.iter().copied()).collect();
        for (a, side_a) in &node_sides {
            self.heartbeat_cuts
                .extend(node_sides.iter().filter(|(_, side_b)| side_a != side_b).map(|(b, _)| (*a, *b)));
        }
    }

    /// Advances the simulation by `ms`, and returns the longest period without an active node.
    fn longest_outage_ms(&mut self, ms: u64) -> u64 {
        let (mut outage_ms, mut longest_ms) = (0, 0);
        for _ in 0..ms {
            self.advance(1);
            outage_ms = if self.active_nodes().is_empty() { outage_ms + 1 } else { 0 };
            longest_ms = longest_ms.max(outage_ms);
        }
        longest_ms
    }
}

/// Partitions the sync network into `sides` and then heals it. Returns an error if either phase does not
/// settle on one active node in time.
fn partition_and_heal(sides: &[usize], has_witness: bool, is_balanced: bool) -> Result<(), String> {
    let nodes = sides.len() - usize::from(has_witness);
    let mut world = GroupWorld::new(&vec![100; nodes], has_witness, 40);
    world.set_balanced(is_balanced);
    world.advance(if is_balanced { 3 * STARTUP_MS } else { STARTUP_MS });
    assert_eq!(world.hosts.0.contains(&2), is_balanced);
    if world.active_nodes() != [1] {
        return Err(format!("after a common start {:?} answer", world.active_nodes()));
    }
    for (phase, sides) in [("cut", sides), ("healed", &vec![0; sides.len()])] {
        world.partition(sides);
        let outage_ms = world.longest_outage_ms(MAX_SETTLE_MS + MAX_SETTLE_MS / 2);
        let (active, split_brain_ms) = (world.active_nodes(), world.longest_split_brain_ms);
        if active.len() != 1 || split_brain_ms > MAX_SETTLE_MS || outage_ms > MAX_SETTLE_MS {
            return Err(format!(
                "{phase}: {active:?} answer; two did for {split_brain_ms} ms, none for {outage_ms} ms"
            ));
        }
        if is_balanced {
            world.check_hosts().map_err(|error| format!("{phase}: {error}"))?;
        }
    }
    Ok(())
}

#[test]
fn switchover_inside_partition_has_no_outage() {
    // Fails if the new active node probes first, which leaves the addresses unanswered for a second after
    // each switchover.
    let mut world = GroupWorld::new(&[100; 4], false, 41);
    world.advance(STARTUP_MS);
    world.partition(&[0, 0, 1, 1]);
    world.advance(MAX_SETTLE_MS);
    for (from, to) in [(1, 2), (2, 1), (1, 2)] {
        world.send_request(from, OperatorRequest::Switchover(GROUP, to));
        assert_eq!(world.longest_outage_ms(MAX_SETTLE_MS), 0);
        assert_eq!(world.active_nodes(), [to]);
    }
}

#[test]
fn every_partition_has_one_active_node() {
    // Fails if a side with half of the nodes decides by heartbeats alone. Both sides would have an active
    // node until the partition heals.
    let mut failures = Vec::new();
    for nodes in 2..=MAX_NODES {
        for (has_witness, is_balanced) in [(false, false), (true, false), (false, true), (true, true)] {
            for sides in all_partitions(nodes, has_witness) {
                failures.extend(
                    partition_and_heal(&sides, has_witness, is_balanced)
                        .err()
                        .map(|reason| (sides, has_witness, reason)),
                );
            }
        }
    }
    assert!(failures.is_empty(), "{} splits: {failures:#?}", failures.len());
}
