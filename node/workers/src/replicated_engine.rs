//! The pipeline that a worker runs: an engine and its replication shard.

use super::metrics::EngineMetrics;
use arrayvec::ArrayVec;
use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::engine::{BATCH_MAX, Engine, EngineEvent, PacketOutbox, ShardState, Verdict};
use tidegate_dataplane::fragment::DatagramOutcome;
use tidegate_dataplane::route::PortSet;
use tidegate_dataplane::time::Now;
use tidegate_sync::replication::ShardStatus;
use tidegate_xdp::area::PortFrame;
use tidegate_xdp::pipeline::{PacketPipeline, ReplicationPollResult};

/// Replicates one engine's sessions. It runs on the engine's worker thread.
pub trait EngineReplicator: Send + 'static {
    /// Detects whether the worker was stalled. Called first in each iteration of the worker loop, before any
    /// session can expire.
    fn detect_stall(&mut self, state: &mut ShardState, now: Now);
    /// Applies the session records received from peers and sends pending session changes, doing a bounded
    /// amount of work.
    fn exchange_session_updates(&mut self, state: &mut ShardState, now: Now) -> ReplicationPollResult;
    /// Returns true if incoming replication records or control messages are waiting to be processed.
    fn has_pending_input(&self) -> bool;
    /// Returns the replication status.
    fn status(&self, state: &ShardState) -> ShardStatus;
}

/// An engine and its optional replication.
pub struct ReplicatedEngine {
    pub engine: Engine,
    /// `None` until the node first becomes a cluster member.
    pub replicator: Option<Box<dyn EngineReplicator>>,
}

impl From<Engine> for ReplicatedEngine {
    fn from(engine: Engine) -> Self {
        ReplicatedEngine { engine, replicator: None }
    }
}

impl PacketPipeline for ReplicatedEngine {
    type Stats = EngineMetrics;

    fn process(&mut self, frames: &mut [PortFrame], verdicts: &mut ArrayVec<Verdict, BATCH_MAX>, now: Now) {
        self.engine.process_batch(frames, verdicts, now);
    }

    fn begin_worker_pass(&mut self, now: Now) {
        if let Some(replicator) = &mut self.replicator {
            replicator.detect_stall(&mut self.engine.shard_state, now);
            // Apply replicated sessions before processing packets that may belong to them.
            if replicator.has_pending_input() {
                replicator.exchange_session_updates(&mut self.engine.shard_state, now);
                self.engine.release_queued_packets(now);
            }
        }
        self.engine.sweep_expired(now);
    }

    fn before_worker_command(&mut self, now: Now) {
        self.engine.shard_state.poll_fastpath_tcp_changes(now);
    }

    fn generated_packet_queue(&mut self) -> &mut PacketOutbox {
        self.engine.forwarder.outbox()
    }

    fn take_events(&mut self, on_event: &mut dyn FnMut(EngineEvent)) {
        self.engine.shard_state.take_events(on_event);
    }

    fn pop_datagram_outcome(&mut self) -> Option<DatagramOutcome> {
        self.engine.forwarder.pop_datagram_outcome()
    }

    fn count_drop(&mut self, reason: DropReason) {
        self.engine.shard_state.count_drop(reason);
    }

    fn on_frame_dropped(&mut self, frame: &PortFrame, reason: DropReason) {
        self.count_drop(reason);
        self.engine.forwarder.report_drop_to_taps(&self.engine.shard_state, frame, reason);
    }

    fn before_outbox_transmit(&mut self) {
        self.engine.forwarder.report_outbox_to_taps(&self.engine.shard_state);
    }

    fn on_neighbour_resolution_failed(&mut self, frame: &PortFrame, now: Now) {
        self.engine.forwarder.handle_neighbour_failure(&mut self.engine.shard_state, frame, now);
    }

    fn set_fastpath_ports(&mut self, ports: PortSet) {
        self.engine.shard_state.set_fastpath_ports(ports);
    }

    fn stats(&self) -> EngineMetrics {
        let engine = &self.engine;
        EngineMetrics {
            counters: engine.shard_state.counters().clone(),
            table_summary: engine.shard_state.inspector().table_summary(),
            fragment_cache_len_and_capacity: (
                engine.forwarder.fragment_cache().datagram_count(),
                engine.forwarder.fragment_cache().capacity(),
            ),
            fragment_counters: *engine.forwarder.fragment_cache().counters(),
            bandwidth_usage: engine.shard_state.inspector().bandwidth_usage(),
            packets_awaiting_session_and_ack: engine.forwarder.parked_and_held_packet_counts(),
            fastpath_sessions_and_traffic: (
                engine.shard_state.offloaded_sessions(),
                engine.shard_state.fastpath_traffic().collect(),
            ),
            is_policy_stale: engine.shard_state.is_policy_stale(),
            replication_status: self
                .replicator
                .as_ref()
                .map(|replicator| replicator.status(&engine.shard_state)),
        }
    }

    fn poll_replication(&mut self, now: Now) -> ReplicationPollResult {
        let mut result: ReplicationPollResult = match &mut self.replicator {
            Some(replicator) => {
                let progress = replicator.exchange_session_updates(&mut self.engine.shard_state, now);
                self.engine.release_queued_packets(now);
                let next_poll_ms = self.engine.shard_state.alg_poll_delay_ms().unwrap_or(u32::MAX);
                ReplicationPollResult {
                    next_poll_delay_ms: progress.next_poll_delay_ms.min(next_poll_ms),
                    ..progress
                }
            }
            None => ReplicationPollResult::IDLE,
        };
        if self.engine.shard_state.has_queued_resets() {
            // Each pass of the worker sends one outbox of them.
            result.next_poll_delay_ms = result.next_poll_delay_ms.min(2);
        }
        result
    }

    fn has_pending_input(&self) -> bool {
        self.replicator.as_ref().is_some_and(|r| r.has_pending_input())
    }
}
