//! Merges the captured packets of all nodes in time order. Performs no I/O and reads no clock.
//!
//! Packets from one node are ordered by that node's own clock, so a clock offset correction cannot reorder a
//! worker's packets. A packet is buffered until every node has reported that it has no earlier packet or has
//! been silent for `SILENCE_MAX`, or until the buffer is full.

use std::collections::BTreeMap;
use std::time::Duration;
use tidegate_api::{CapturedPacket, CapturedPackets, NodeClock};

/// The merge waits at most this long for a silent node. The node may be dead, which its connection would
/// reveal only much later.
const SILENCE_MAX: Duration = Duration::from_secs(1);
/// Maximum number of buffered packets. Beyond this, packets are released without waiting for slower nodes.
const HELD_MAX: usize = 50_000;

/// The next packet in merged order.
#[derive(Debug)]
pub(super) struct MergedPacket {
    pub(super) node: String,
    /// Timestamp on the clock of the node that the CLI is connected to.
    pub(super) at_us: i64,
    pub(super) packet: CapturedPacket,
}

#[derive(Default)]
struct NodeQueue {
    /// Buffered packets, keyed by timestamp and then by arrival order.
    held: BTreeMap<(u64, u64), CapturedPacket>,
    offset_us: i64,
    /// The node will send no packet earlier than this time on its own clock; `None` if it has not reported
    /// yet.
    until_us: Option<u64>,
    heard: Duration,
    /// The offset-corrected timestamp of the node's last released packet. Later packets never get an earlier
    /// one.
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
    /// Starts waiting for packets from `node`. A returning node may have a different clock, so the caller
    /// must first drain its buffered packets.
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

    /// Returns the next packet once no earlier one can arrive, or if the buffer is full. Does not wait for
    /// nodes that have been silent for `SILENCE_MAX`.
    pub(super) fn next_due(&mut self, now: Duration) -> Option<MergedPacket> {
        let awaited = self.nodes.values().filter(|queue| now.saturating_sub(queue.heard) < SILENCE_MAX);
        let known = awaited.map(|queue| queue.until_us.map_or(i64::MIN, |until| queue.time_of(until))).min();
        let is_full = self.nodes.values().map(|queue| queue.held.len()).sum::<usize>() > HELD_MAX;
        self.next_until(known.filter(|_| !is_full).unwrap_or(i64::MAX))
    }

    /// Returns the next buffered packet without waiting for earlier ones.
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
        // Fails if packets are written in arrival order, are ordered by uncorrected timestamps, or stay
        // buffered after a node goes silent.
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
        // Fails if a clock correction makes timestamps go backwards, or if packets within a batch are
        // reordered.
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
