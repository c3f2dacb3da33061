//! What a worker needs of one queue of one port: [`PacketIo`], with AF_XDP behind it
//! ([`crate::socket`]) or a fake in memory ([`crate::fake`]).

use crate::area::PortFrame;
use crate::stats::{QueueStats, SocketState};
use arrayvec::ArrayVec;
use std::os::fd::RawFd;
use tidegate_dataplane::engine::BATCH_MAX;

/// Frames of one batch.
pub type Batch = ArrayVec<PortFrame, BATCH_MAX>;

/// Receive, transmit and memory side of one queue of one port. Owned by one worker.
///
/// Frames that are inside (lent to the kernel, staged for transmission) stay accounted for: they
/// come out through [`PacketIo::receive`], [`PacketIo::complete`] or [`PacketIo::close`].
pub trait PacketIo: Send + Sized + 'static {
    /// Takes received frames until `out` is full or none is left. Never blocks.
    fn receive(&mut self, out: &mut Batch);

    /// Stages a frame for [`PacketIo::flush`]. Given back when the transmit ring is full.
    fn transmit(&mut self, frame: PortFrame) -> Result<(), PortFrame>;

    /// Sends what is staged, and what an earlier kick left in the ring.
    fn flush(&mut self);

    /// Takes frames that were sent, at most one batch.
    fn complete(&mut self, out: &mut Batch);

    /// Lends frames from the pool for receiving, as many as the fill ring lacks.
    fn fill(&mut self, pool: &mut Vec<PortFrame>);

    /// Says how many frames it may keep for receiving, and how many for sending; its rings may hold fewer.
    fn limit(&mut self, frames: u32);

    /// Whether the kernel has too few frames to receive into.
    fn starved(&self) -> bool;

    /// Whether something is under way that no poll reports: the worker comes back soon.
    fn busy(&self) -> bool;

    /// Whether something has come that no poll reports: looked at right before the worker sleeps. Who puts it there rings
    /// the worker's bell.
    fn has_mail(&self) -> bool {
        false
    }

    /// What to poll for reading, if it has one.
    fn fd(&self) -> Option<RawFd>;

    /// Counters since it was opened.
    fn stats(&mut self) -> QueueStats;

    /// Returns the state of the rings, if the queue is an AF_XDP socket.
    fn socket_state(&self) -> Option<SocketState> {
        None
    }

    /// Reports the number of every frame inside.
    fn each_frame(&self, report: &mut dyn FnMut(u32));

    /// Frames inside.
    fn frames(&self) -> u32;

    /// Ends it, and hands back every frame that was inside. May block.
    fn close(self) -> Vec<PortFrame>;
}
