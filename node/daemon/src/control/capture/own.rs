//! Captures packets on this node, within rate and memory limits.

use super::super::error::ApiError;
use super::super::lines::{Sender, line};
use super::super::taps::{NodeTaps, unseen_drops};
use super::words::captured;
use crate::node::Node;
use std::time::Duration;
use tidegate_api::{CAPTURE_SESSIONS_MAX, CaptureLine, CapturedPackets};
use tidegate_dataplane::engine::{Engine, SessionFilter, TapKind, TapTake};
use tokio::time::{Instant, MissedTickBehavior, interval};

/// Interval at which the workers' capture buffers (taps) are polled. If a node dies, the packets captured
/// since the last poll are lost.
const EVERY: Duration = Duration::from_millis(10);
/// Interval at which an idle node sends an empty update. The client holds back the other nodes' packets until
/// it arrives.
const IDLE_EVERY: Duration = Duration::from_millis(100);
/// Token bucket rate for a capture on one node. `BURST_BYTES` is the bucket size, and each packet costs at
/// least [`TapTake::PACKET_COST_MIN`]. Excess packets are only counted.
const BYTES_PER_S: f64 = 25e6;
const BURST_BYTES: f64 = 8e6;
/// Total buffer size for the frames captured between two polls. Each worker's share is clamped to between 1
/// and 4 MiB.
const ROOM_BYTES: usize = 16 << 20;
/// Approximate number of frame bytes per output line.
const LINE_BYTES: usize = 32 << 10;
/// Number of session slots that a worker scans per command to remove matching sessions from the XDP fast
/// path.
const LANES_SLICE: u32 = 2_048;

/// A running capture on this node.
pub(super) struct OwnCapture {
    taps: NodeTaps,
    /// Each worker's ID and position in the scan that removes matching sessions from the XDP fast path. Empty
    /// if the scan is complete and an offloaded session cannot start to match the filter later.
    cursors: Vec<(u16, u32)>,
}

impl OwnCapture {
    /// Starts the capture, and removes matching sessions from the XDP fast path so that their packets can be
    /// captured, up to `CAPTURE_SESSIONS_MAX` sessions. If the filter checks times or counters, `tell`
    /// removes the sessions continuously instead.
    pub(super) async fn open(
        node: &Node,
        filter: SessionFilter,
        snap: Option<u16>,
    ) -> Result<OwnCapture, ApiError> {
        let workers = usize::from(node.core.workers.count().max(1));
        let kind =
            TapKind::Capture { snap: snap.unwrap_or(u16::MAX), sessions_max: CAPTURE_SESSIONS_MAX / workers };
        let bytes = (ROOM_BYTES / workers).clamp(1 << 20, 4 << 20);
        let room = || TapTake::with_room(bytes / TapTake::PACKET_COST_MIN, bytes);
        let looks_again = filter.changes_with_time();
        let mut own =
            OwnCapture { taps: NodeTaps::open(node, kind, filter, room).await?, cursors: Vec::new() };
        own.cursors = own.taps.workers().into_iter().map(|worker| (worker, 0)).collect();
        if !looks_again {
            while !own.cursors.is_empty() {
                own.call_from_lanes(node, false).await;
            }
        }
        Ok(own)
    }

    pub(super) fn unanswered_workers(&self) -> Vec<u16> {
        self.taps.unanswered_workers.clone()
    }

    /// Scans one slice of each worker's table, and removes matching sessions from the XDP fast path. If
    /// `again` is true, a finished scan restarts from the beginning.
    async fn call_from_lanes(&mut self, node: &Node, again: bool) {
        for (worker, at) in std::mem::take(&mut self.cursors) {
            let owner = self.taps.owner.clone();
            let slice = move |engine: &mut Engine, now| {
                engine.forwarder.call_from_lanes(&mut engine.book, &owner, (at, LANES_SLICE), now)
            };
            let next = node.core.workers.call(worker, slice).await.ok().flatten();
            self.cursors.extend(next.or(again.then_some(0)).map(|next| (worker, next)));
        }
    }

    /// Streams the captured packets until the client disconnects.
    pub(super) async fn tell(mut self, node: &Node, sender: &Sender) {
        let mut looks = interval(EVERY);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let unseen = || unseen_drops(node).iter().map(|(_, packets)| packets).sum::<u64>();
        let (mut allowance, mut unseen_before) = (BURST_BYTES, unseen());
        let (mut looked, mut counted) = (Instant::now(), Instant::now());
        let mut until_us = 0;
        let first =
            CapturedPackets { node: node.name(), ports: node.names().ports, ..CapturedPackets::default() };
        if sender.send(Ok(line(&CaptureLine::Packets(first)))).await.is_err() {
            return;
        }
        loop {
            looks.tick().await;
            self.call_from_lanes(node, true).await;
            let passed = std::mem::replace(&mut looked, Instant::now()).elapsed();
            allowance = (allowance + BYTES_PER_S * passed.as_secs_f64()).min(BURST_BYTES);
            // Each worker may use the full allowance, because all packets of a session go to one worker. Any
            // excess is deducted from later polls.
            let Some(takes) = self.taps.take(allowance as usize).await else { return };
            allowance -= takes.iter().map(|take| take.cost() as f64).sum::<f64>();
            let mut last = CapturedPackets {
                left_out: takes.iter().map(|take| take.left_out).sum(),
                is_lane_limit_reached: takes.iter().any(|take| take.is_lane_limit_reached),
                ..CapturedPackets::default()
            };
            if counted.elapsed() >= IDLE_EVERY {
                let now = unseen();
                last.dropped_unseen = now.saturating_sub(std::mem::replace(&mut unseen_before, now));
                counted = Instant::now();
            } else if last == CapturedPackets::default() && takes.iter().all(|take| take.cost() == 0) {
                continue;
            }
            let names = node.names();
            let mut bytes = 0;
            for (packet, data) in takes.iter().flat_map(|take| take.packets()) {
                last.packets.push(captured(packet, data, &names));
                bytes += data.len().max(TapTake::PACKET_COST_MIN / 4);
                if bytes >= LINE_BYTES {
                    let packets = std::mem::take(&mut last.packets);
                    let part =
                        CapturedPackets { node: names.node.clone(), until_us, packets, ..Default::default() };
                    if sender.send(Ok(line(&CaptureLine::Packets(part)))).await.is_err() {
                        return;
                    }
                    bytes = 0;
                }
            }
            until_us = takes.iter().map(|take| take.until_us).min().unwrap_or(until_us);
            let last = CapturedPackets { node: names.node, until_us, ..last };
            if sender.send(Ok(line(&CaptureLine::Packets(last)))).await.is_err() {
                return;
            }
        }
    }
}
