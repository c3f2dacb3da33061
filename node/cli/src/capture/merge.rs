//! The packets of all nodes in one order. No I/O and no clock.
//!
//! Within a node its own clock decides, so no correction of it can change the order of a worker's packets. A packet is held back
//! until every other node has said that it has no earlier one, or has been silent for too long.

use std::collections::BTreeMap;
use std::time::Duration;
use tidegate_api::{CapturedPacket, CapturedPackets, NodeClock};

/// For so long the others wait for a node that says nothing. It may be dead, which its connection tells much later.
const SILENCE_MAX: Duration = Duration::from_secs(1);
/// Packets that are held back; more go on in the order that is known.
const HELD_MAX: usize = 50_000;

/// A packet whose turn it is.
#[derive(Debug)]
pub(super) struct MergedPacket {
    pub(super) node: String,
    /// By the clock of the node that was asked.
    pub(super) at_us: i64,
    pub(super) packet: CapturedPacket,
}

#[derive(Default)]
struct NodeQueue {
    /// By time, then in the order in which they came.
    held: BTreeMap<(u64, u64), CapturedPacket>,
    offset_us: i64,
    /// Nothing earlier is to come, by its clock; `None`: nothing is known.
    until_us: Option<u64>,
    heard: Duration,
    /// The time that its last packet was given.
    last_us: i64,
}

impl NodeQueue {
    fn time_of(&self, at_us: u64) -> i64 {
        self.offset_us.saturating_add_unsigned(at_us).max(self.last_us)
    }
}

#[derive(Default)]
pub(super) struct Merger {
    nodes: BTreeMap<String, NodeQueue>,
    came: u64,
}

impl Merger {
    /// A node takes part from now on, perhaps with another clock than before: what it held must have been taken.
    pub(super) fn expect(&mut self, node: &str, now: Duration) {
        let queue = self.nodes.entry(node.to_owned()).or_default();
        (queue.until_us, queue.heard) = (None, now);
    }

    pub(super) fn set_clock(&mut self, clock: &NodeClock) {
        self.nodes.entry(clock.node.clone()).or_default().offset_us = clock.offset_us;
    }

    pub(super) fn add(&mut self, part: CapturedPackets, now: Duration) {
        let queue = self.nodes.entry(part.node).or_default();
        (queue.until_us, queue.heard) = (Some(part.until_us), now);
        for packet in part.packets {
            self.came += 1;
            queue.held.insert((packet.at_us, self.came), packet);
        }
    }

    /// The next packet, if no earlier one can come any more.
    pub(super) fn next_due(&mut self, now: Duration) -> Option<MergedPacket> {
        let awaited = self.nodes.values().filter(|queue| now.saturating_sub(queue.heard) < SILENCE_MAX);
        let known = awaited.map(|queue| queue.until_us.map_or(i64::MIN, |until| queue.time_of(until))).min();
        let is_full = self.nodes.values().map(|queue| queue.held.len()).sum::<usize>() > HELD_MAX;
        self.next_until(known.filter(|_| !is_full).unwrap_or(i64::MAX))
    }

    /// The next packet, whatever may come.
    pub(super) fn next_held(&mut self) -> Option<MergedPacket> {
        self.next_until(i64::MAX)
    }

    fn next_until(&mut self, until_us: i64) -> Option<MergedPacket> {
        let heads = self.nodes.iter_mut().filter_map(|(node, queue)| {
            Some((queue.time_of(queue.held.first_key_value()?.0.0), node, queue))
        });
        let (at_us, node, queue) =
            heads.min_by_key(|(at_us, ..)| *at_us).filter(|(at_us, ..)| *at_us <= until_us)?;
        queue.last_us = at_us;
        Some(MergedPacket { node: node.clone(), at_us, packet: queue.held.pop_first()?.1 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BEGIN: Duration = Duration::ZERO;

    fn part(node: &str, times: &[u64], until_us: u64) -> CapturedPackets {
        let packets = times.iter().map(|at_us| CapturedPacket { at_us: *at_us, ..CapturedPacket::default() });
        CapturedPackets {
            node: node.to_owned(),
            until_us,
            packets: packets.collect(),
            ..CapturedPackets::default()
        }
    }

    fn clock(node: &str, offset_us: i64) -> NodeClock {
        NodeClock { node: node.to_owned(), offset_us, error_us: 0, zero_unix_us: 0 }
    }

    fn due(merger: &mut Merger, now: Duration) -> Vec<(u64, i64)> {
        std::iter::from_fn(|| merger.next_due(now)).map(|it| (it.packet.at_us, it.at_us)).collect()
    }

    #[test]
    fn packets_wait_for_a_slower_node_but_not_for_a_dead_one() {
        // Red when packets are written as they come, by uncorrected times, or never after a node has fallen silent.
        let mut merger = Merger::default();
        ["a", "b"].into_iter().for_each(|node| merger.expect(node, BEGIN));
        merger.set_clock(&clock("b", -9_000));
        merger.add(part("a", &[10, 30, 50], 60), BEGIN);
        assert_eq!(due(&mut merger, BEGIN), []);
        merger.add(part("b", &[9_020], 9_040), BEGIN);
        assert_eq!(due(&mut merger, BEGIN), [(10, 10), (9_020, 20), (30, 30)]);
        merger.add(part("a", &[], 70), SILENCE_MAX);
        assert_eq!(due(&mut merger, SILENCE_MAX), [(50, 50)]);
    }

    #[test]
    fn a_corrected_clock_changes_no_order_within_a_node() {
        // Red when time goes back with the correction, or packets of one batch change places.
        let mut merger = Merger::default();
        merger.add(part("a", &[100], 100), BEGIN);
        assert_eq!(due(&mut merger, BEGIN), [(100, 100)]);
        merger.set_clock(&clock("a", -50));
        let mut batch = part("a", &[110, 110, 200], 200);
        batch.packets[1].leaves = true;
        merger.add(batch, BEGIN);
        let all: Vec<_> =
            std::iter::from_fn(|| merger.next_due(BEGIN)).map(|it| (it.at_us, it.packet.leaves)).collect();
        assert_eq!(all, [(100, false), (100, true), (150, false)]);
    }
}
