//! Captures packets on this node, within rate and memory limits.

use super::super::taps::{NodeTaps, xdp_and_kernel_drops};
use super::packet_comment::to_captured_packet;
use crate::commands::error::ApiError;
use crate::commands::json_lines::{ChunkSender, encode_line};
use crate::node::Node;
use std::time::Duration;
use tidegate_api::{CAPTURE_UNOFFLOADED_SESSIONS_MAX, CaptureLine, CapturedPackets};
use tidegate_dataplane::engine::{Engine, PacketTapKind, SessionFilter, TapBuffer};
use tokio::time::{Instant, MissedTickBehavior, interval};

/// Interval at which the workers' capture buffers (taps) are polled. If a node dies, the packets captured
/// since the last poll are lost.
const TAP_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Interval at which an idle node sends an empty update. The client holds back the other nodes' packets until
/// it arrives.
const IDLE_CAPTURE_UPDATE_INTERVAL: Duration = Duration::from_millis(100);
/// Token bucket rate for a capture on one node. `RATE_LIMIT_BURST_BYTES` is the bucket size, and each packet costs at
/// least [`TapBuffer::MIN_BYTES_CHARGED_PER_PACKET`]. Excess packets are only counted.
const RATE_LIMIT_BYTES_PER_S: f64 = 25e6;
const RATE_LIMIT_BURST_BYTES: f64 = 8e6;
/// Total buffer size for the frames captured between two polls. Each worker's share is clamped to between 1
/// and 4 MiB.
const TOTAL_TAP_BUFFER_BYTES: usize = 16 << 20;
/// Approximate number of frame bytes per output line.
const FRAME_BYTES_PER_RESPONSE_LINE: usize = 32 << 10;
/// Number of session slots that a worker scans per command to remove matching sessions from the XDP fast
/// path.
const SESSION_SLOTS_PER_UNOFFLOAD_COMMAND: u32 = 2_048;

/// A running capture on this node.
pub(super) struct LocalCapture {
    taps: NodeTaps,
    /// Each worker's ID and position in the scan that removes matching sessions from the fast path. Empty
    /// if the scan is complete and an offloaded session cannot start to match the filter later.
    fastpath_removal_cursors_by_worker: Vec<(u16, u32)>,
}

impl LocalCapture {
    /// Starts the capture, and removes matching sessions from the fast path so that their packets can be
    /// captured, up to `CAPTURE_UNOFFLOADED_SESSIONS_MAX` sessions. If the filter checks times or counters, `stream_packets`
    /// removes the sessions continuously instead.
    pub(super) async fn open(
        node: &Node,
        filter: SessionFilter,
        snaplen: Option<u16>,
    ) -> Result<LocalCapture, ApiError> {
        let workers = usize::from(node.core.workers.worker_count().max(1));
        let kind = PacketTapKind::Capture {
            snap_len: snaplen.unwrap_or(u16::MAX),
            sessions_max: CAPTURE_UNOFFLOADED_SESSIONS_MAX / workers,
        };
        let bytes = (TOTAL_TAP_BUFFER_BYTES / workers).clamp(1 << 20, 4 << 20);
        let new_buffer = || TapBuffer::with_capacity(bytes / TapBuffer::MIN_BYTES_CHARGED_PER_PACKET, bytes);
        let needs_rescan = filter.depends_on_times_or_counters();
        let mut capture = LocalCapture {
            taps: NodeTaps::open(node, kind, filter, new_buffer).await?,
            fastpath_removal_cursors_by_worker: Vec::new(),
        };
        capture.fastpath_removal_cursors_by_worker =
            capture.taps.tapped_workers().into_iter().map(|worker| (worker, 0)).collect();
        if !needs_rescan {
            while !capture.fastpath_removal_cursors_by_worker.is_empty() {
                capture.unoffload_next_session_slice(node, false).await;
            }
        }
        Ok(capture)
    }

    pub(super) fn unresponsive_workers(&self) -> Vec<u16> {
        self.taps.unanswered_workers.clone()
    }

    /// Scans one slice of each worker's table, and removes matching sessions from the fast path. If
    /// `should_restart` is true, a finished scan restarts from the beginning.
    async fn unoffload_next_session_slice(&mut self, node: &Node, should_restart: bool) {
        for (worker, cursor) in std::mem::take(&mut self.fastpath_removal_cursors_by_worker) {
            let owner = self.taps.owner.clone();
            let slice = move |engine: &mut Engine, now| {
                engine.forwarder.unoffload_captured_sessions(
                    &mut engine.shard_state,
                    &owner,
                    cursor,
                    SESSION_SLOTS_PER_UNOFFLOAD_COMMAND,
                    now,
                )
            };
            let next = node.core.workers.run_on_worker(worker, slice).await.ok().flatten();
            self.fastpath_removal_cursors_by_worker
                .extend(next.or(should_restart.then_some(0)).map(|next| (worker, next)));
        }
    }

    /// Streams the captured packets until the client disconnects.
    pub(super) async fn stream_packets(mut self, node: &Node, sender: &ChunkSender) {
        let mut poll_timer = interval(TAP_POLL_INTERVAL);
        poll_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let untapped_total = || xdp_and_kernel_drops(node).iter().map(|(_, packets)| packets).sum::<u64>();
        let (mut allowance, mut untapped_before) = (RATE_LIMIT_BURST_BYTES, untapped_total());
        let (mut polled_at, mut drops_counted_at) = (Instant::now(), Instant::now());
        let mut until_us = 0;
        let first_update = CapturedPackets {
            node: node.name(),
            interface_names: node.name_resolver().port_names,
            ..CapturedPackets::default()
        };
        if sender.send(Ok(encode_line(&CaptureLine::Packets(first_update)))).await.is_err() {
            return;
        }
        loop {
            poll_timer.tick().await;
            self.unoffload_next_session_slice(node, true).await;
            let elapsed = std::mem::replace(&mut polled_at, Instant::now()).elapsed();
            allowance =
                (allowance + RATE_LIMIT_BYTES_PER_S * elapsed.as_secs_f64()).min(RATE_LIMIT_BURST_BYTES);
            // Each worker may use the full allowance, because all packets of a session go to one worker. Any
            // excess is deducted from later polls.
            let Some(buffers) = self.taps.swap_buffers(allowance as usize).await else { return };
            allowance -= buffers.iter().map(|buffer| buffer.rate_limit_cost_bytes() as f64).sum::<f64>();
            let mut update = CapturedPackets {
                omitted_packets: buffers.iter().map(|buffer| buffer.missed_packets).sum(),
                is_fastpath_limit_reached: buffers
                    .iter()
                    .any(|buffer| buffer.is_fastpath_exclusion_limit_reached),
                ..CapturedPackets::default()
            };
            if drops_counted_at.elapsed() >= IDLE_CAPTURE_UPDATE_INTERVAL {
                let untapped_now = untapped_total();
                update.dropped_before_worker =
                    untapped_now.saturating_sub(std::mem::replace(&mut untapped_before, untapped_now));
                drops_counted_at = Instant::now();
            } else if update == CapturedPackets::default()
                && buffers.iter().all(|buffer| buffer.rate_limit_cost_bytes() == 0)
            {
                continue;
            }
            let names = node.name_resolver();
            let mut bytes = 0;
            for (packet, data) in buffers.iter().flat_map(|buffer| buffer.packets()) {
                update.packets.push(to_captured_packet(packet, data, &names));
                bytes += data.len().max(TapBuffer::MIN_BYTES_CHARGED_PER_PACKET / 4);
                if bytes >= FRAME_BYTES_PER_RESPONSE_LINE {
                    let packets = std::mem::take(&mut update.packets);
                    let partial_update = CapturedPackets {
                        node: names.local_node_name.clone(),
                        complete_until_us: until_us,
                        packets,
                        ..Default::default()
                    };
                    if sender.send(Ok(encode_line(&CaptureLine::Packets(partial_update)))).await.is_err() {
                        return;
                    }
                    bytes = 0;
                }
            }
            until_us =
                buffers.iter().map(|buffer| buffer.next_buffer_min_timestamp_us).min().unwrap_or(until_us);
            let update =
                CapturedPackets { node: names.local_node_name, complete_until_us: until_us, ..update };
            if sender.send(Ok(encode_line(&CaptureLine::Packets(update)))).await.is_err() {
                return;
            }
        }
    }
}
