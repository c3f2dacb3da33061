//! Merges the captured packets of all nodes in time order. Performs no I/O and reads no clock.
//!
//! Packets from one node are ordered by that node's own clock, so a clock offset correction cannot reorder a
//! worker's packets. A packet is buffered until every node has reported that it has no earlier packet or has
//! been silent for `SILENT_NODE_TIMEOUT`, or until the buffer is full.

use std::collections::BTreeMap;
use std::time::Duration;
use tidegate_api::{CapturedPacket, CapturedPackets, NodeClock};

/// The merge waits at most this long for a silent node. The node may be dead, which its connection would
/// reveal only much later.
const SILENT_NODE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of buffered packets. Beyond this, packets are released without waiting for slower nodes.
const BUFFERED_PACKETS_MAX: usize = 50_000;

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
    packets_by_time: BTreeMap<(u64, u64), CapturedPacket>,
    clock_offset_us: i64,
    /// The node will send no packet earlier than this time on its own clock; `None` if it has not reported
    /// yet.
    no_packets_before_us: Option<u64>,
    last_seen: Duration,
    /// The offset-corrected timestamp of the node's last released packet. Later packets never get an earlier
    /// one.
    last_popped_timestamp_us: i64,
}

impl NodeQueue {
    fn offset_corrected_time_us(&self, at_us: u64) -> i64 {
        self.clock_offset_us.saturating_add_unsigned(at_us).max(self.last_popped_timestamp_us)
    }
}

#[derive(Default)]
pub(super) struct PacketMerger {
    queues_by_node: BTreeMap<String, NodeQueue>,
    received_packet_count: u64,
}

impl PacketMerger {
    /// Starts waiting for packets from `node`. A returning node may have a different clock, so the caller
    /// must first drain its buffered packets.
    pub(super) fn start_waiting_for_node(&mut self, node: &str, now: Duration) {
        let queue = self.queues_by_node.entry(node.to_owned()).or_default();
        (queue.no_packets_before_us, queue.last_seen) = (None, now);
    }

    pub(super) fn set_clock_offset(&mut self, clock: &NodeClock) {
        self.queues_by_node.entry(clock.node.clone()).or_default().clock_offset_us = clock.offset_us;
    }

    pub(super) fn add_batch(&mut self, batch: CapturedPackets, now: Duration) {
        let queue = self.queues_by_node.entry(batch.node).or_default();
        (queue.no_packets_before_us, queue.last_seen) = (Some(batch.complete_until_us), now);
        for packet in batch.packets {
            self.received_packet_count += 1;
            queue.packets_by_time.insert((packet.node_timestamp_us, self.received_packet_count), packet);
        }
    }

    /// Returns the next packet once no earlier one can arrive, or if the buffer is full. Does not wait for
    /// nodes that have been silent for `SILENT_NODE_TIMEOUT`.
    pub(super) fn pop_next_in_order(&mut self, now: Duration) -> Option<MergedPacket> {
        let awaited = self
            .queues_by_node
            .values()
            .filter(|queue| now.saturating_sub(queue.last_seen) < SILENT_NODE_TIMEOUT);
        let complete_until_us = awaited
            .map(|queue| {
                queue.no_packets_before_us.map_or(i64::MIN, |until| queue.offset_corrected_time_us(until))
            })
            .min();
        let is_full = self.queues_by_node.values().map(|queue| queue.packets_by_time.len()).sum::<usize>()
            > BUFFERED_PACKETS_MAX;
        self.pop_until(complete_until_us.filter(|_| !is_full).unwrap_or(i64::MAX))
    }

    /// Returns the next buffered packet without waiting for earlier ones.
    pub(super) fn pop_without_waiting(&mut self) -> Option<MergedPacket> {
        self.pop_until(i64::MAX)
    }

    fn pop_until(&mut self, until_us: i64) -> Option<MergedPacket> {
        let heads = self.queues_by_node.iter_mut().filter_map(|(node, queue)| {
            Some((queue.offset_corrected_time_us(queue.packets_by_time.first_key_value()?.0.0), node, queue))
        });
        let (at_us, node, queue) =
            heads.min_by_key(|(at_us, ..)| *at_us).filter(|(at_us, ..)| *at_us <= until_us)?;
        queue.last_popped_timestamp_us = at_us;
        Some(MergedPacket { node: node.clone(), at_us, packet: queue.packets_by_time.pop_first()?.1 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START_TIME: Duration = Duration::ZERO;

    fn packet_batch(node: &str, times: &[u64], until_us: u64) -> CapturedPackets {
        let packets = times
            .iter()
            .map(|at_us| CapturedPacket { node_timestamp_us: *at_us, ..CapturedPacket::default() });
        CapturedPackets {
            node: node.to_owned(),
            complete_until_us: until_us,
            packets: packets.collect(),
            ..CapturedPackets::default()
        }
    }

    fn node_clock(node: &str, clock_offset_us: i64) -> NodeClock {
        NodeClock {
            node: node.to_owned(),
            offset_us: clock_offset_us,
            max_offset_error_us: 0,
            reference_zero_unix_us: 0,
        }
    }

    fn drain_due(merger: &mut PacketMerger, now: Duration) -> Vec<(u64, i64)> {
        std::iter::from_fn(|| merger.pop_next_in_order(now))
            .map(|it| (it.packet.node_timestamp_us, it.at_us))
            .collect()
    }

    #[test]
    fn merge_waits_for_slow_but_not_dead_nodes() {
        // Fails if packets are written in arrival order, are ordered by uncorrected timestamps, or stay
        // buffered after a node goes silent.
        let mut merger = PacketMerger::default();
        ["a", "b"].into_iter().for_each(|node| merger.start_waiting_for_node(node, START_TIME));
        merger.set_clock_offset(&node_clock("b", -9_000));
        merger.add_batch(packet_batch("a", &[10, 30, 50], 60), START_TIME);
        assert_eq!(drain_due(&mut merger, START_TIME), []);
        merger.add_batch(packet_batch("b", &[9_020], 9_040), START_TIME);
        assert_eq!(drain_due(&mut merger, START_TIME), [(10, 10), (9_020, 20), (30, 30)]);
        merger.add_batch(packet_batch("a", &[], 70), SILENT_NODE_TIMEOUT);
        assert_eq!(drain_due(&mut merger, SILENT_NODE_TIMEOUT), [(50, 50)]);
    }

    #[test]
    fn clock_correction_preserves_order_within_node() {
        // Fails if a clock correction makes timestamps go backwards, or if packets within a batch are
        // reordered.
        let mut merger = PacketMerger::default();
        merger.add_batch(packet_batch("a", &[100], 100), START_TIME);
        assert_eq!(drain_due(&mut merger, START_TIME), [(100, 100)]);
        merger.set_clock_offset(&node_clock("a", -50));
        let mut batch = packet_batch("a", &[110, 110, 200], 200);
        batch.packets[1].is_egress = true;
        merger.add_batch(batch, START_TIME);
        let merged: Vec<_> = std::iter::from_fn(|| merger.pop_next_in_order(START_TIME))
            .map(|it| (it.at_us, it.packet.is_egress))
            .collect();
        assert_eq!(merged, [(100, false), (100, true), (150, false)]);
    }
}
