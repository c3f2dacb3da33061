//! The packet processor that a worker drives: the engine, or a test double.

use crate::area::PortFrame;
use arrayvec::ArrayVec;
use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::engine::{BATCH_MAX, EngineEvent, PacketOutbox, Verdict};
use tidegate_dataplane::fragment::DatagramOutcome;
use tidegate_dataplane::route::PortSet;
use tidegate_dataplane::time::Now;

/// The result of [`PacketPipeline::poll_replication`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReplicationPollResult {
    /// True if there was any work to do.
    pub did_work: bool,
    /// Maximum delay before the next call of `poll_replication`, or `u32::MAX` if no call is needed until
    /// input arrives.
    pub next_poll_delay_ms: u32,
}

impl ReplicationPollResult {
    /// No work was done and no timer is pending.
    pub const IDLE: ReplicationPollResult =
        ReplicationPollResult { did_work: false, next_poll_delay_ms: u32::MAX };
}

/// Turns batches of packets into verdicts. See [`tidegate_dataplane::engine::Engine`] for the meaning of each
/// call.
pub trait PacketPipeline: Send + 'static {
    /// The statistics that the pipeline publishes. See [`crate::published`].
    type Stats: Default + Send + Sync + 'static;

    /// Processes a batch and produces one verdict per frame, in order.
    fn process(&mut self, frames: &mut [PortFrame], verdicts: &mut ArrayVec<Verdict, BATCH_MAX>, now: Now);
    /// Runs periodic work such as session ageing. Called before each pass receives packets, and so at least
    /// once per idle sleep of the worker.
    fn begin_worker_pass(&mut self, now: Now);
    /// Called before a command reads or modifies the pipeline.
    fn before_worker_command(&mut self, now: Now) {
        let _ = now;
    }
    /// Returns the queue of packets that the pipeline generated itself.
    fn generated_packet_queue(&mut self) -> &mut PacketOutbox;
    /// Passes each pending event for the control plane to `on_event`.
    fn take_events(&mut self, on_event: &mut dyn FnMut(EngineEvent));
    /// Returns the next datagram whose held fragments can now be released or must be dropped.
    fn pop_datagram_outcome(&mut self) -> Option<DatagramOutcome>;
    /// Counts a frame that the worker dropped.
    fn count_drop(&mut self, reason: DropReason);
    /// Counts a drop like `count_drop`, for callers that still have the frame.
    fn on_frame_dropped(&mut self, frame: &PortFrame, reason: DropReason) {
        let _ = frame;
        self.count_drop(reason);
    }
    /// Called just before the packets in the outbox are transmitted.
    fn before_outbox_transmit(&mut self) {}
    /// Reports a frame whose next hop could not be resolved in time. The worker frees the frame.
    fn on_neighbour_resolution_failed(&mut self, frame: &PortFrame, now: Now);
    /// Returns the current statistics. Called several times per second.
    fn stats(&self) -> Self::Stats;
    /// Replaces the set of interfaces between which the XDP fast path may forward.
    fn set_fastpath_ports(&mut self, ports: PortSet) {
        let _ = ports;
    }
    /// Does a bounded amount of replication work. Called once in each pass of the worker loop, after received
    /// packets are processed and before the outbox is sent.
    fn poll_replication(&mut self, now: Now) -> ReplicationPollResult {
        let _ = now;
        ReplicationPollResult::IDLE
    }
    /// Returns true if input from other nodes has arrived since the last exchange. The worker checks this
    /// just before it sleeps, and the producer must wake the worker after queueing input
    /// ([`crate::workers::Workers::wake`]).
    fn has_pending_input(&self) -> bool {
        false
    }
}
