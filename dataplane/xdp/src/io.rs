//! [`PacketIo`], the worker's abstraction of one interface queue. It is implemented by AF_XDP sockets
//! ([`crate::socket`]) and by an in-memory fake ([`crate::fake`]).

use crate::area::PortFrame;
use crate::stats::{QueueStats, SocketRingState};
use arrayvec::ArrayVec;
use std::os::fd::RawFd;
use tidegate_dataplane::engine::BATCH_MAX;

pub type FrameBatch = ArrayVec<PortFrame, BATCH_MAX>;

/// The maximum number of frames over which a multi-buffer queue spreads one packet.
pub const PARTS_MAX: usize = 8;

/// Receive, transmit and buffer management for one queue of one interface. A single worker owns each queue.
///
/// Every frame that the queue holds (lent to the kernel or staged for transmission) is eventually returned by
/// [`PacketIo::receive`], [`PacketIo::reap_completions`] or [`PacketIo::close`].
pub trait PacketIo: Send + Sized + 'static {
    /// Appends received frames to `out` until it is full or none is left. Never blocks.
    ///
    /// A multi-buffer queue appends all parts of a packet or none, and marks each but the last as continued.
    fn receive(&mut self, out: &mut FrameBatch);

    /// Stages a frame for [`PacketIo::flush`]. Returns the frame as the error if the transmit ring is full,
    /// or if the queue is a socket and the frame lies in another worker's area.
    fn transmit(&mut self, frame: PortFrame) -> Result<(), PortFrame>;

    /// Stages the frames in `parts` as one packet, and removes them. Returns false, with `parts` unchanged, if
    /// the queue is not multi-buffer, or for the reasons that [`PacketIo::transmit`] fails.
    fn transmit_parts(&mut self, _parts: &mut ArrayVec<PortFrame, PARTS_MAX>) -> bool {
        false
    }

    /// Returns true if the queue receives and transmits packets that span several frames.
    fn is_multi_buffer(&self) -> bool {
        false
    }

    /// Transmits the staged frames, and any frames that the kernel left in the transmit ring after an earlier
    /// flush.
    fn flush(&mut self);

    /// Appends frames whose transmission has completed to `out`, up to its capacity.
    fn reap_completions(&mut self, out: &mut FrameBatch);

    /// Tops up the fill ring with frames from `pool`, but leaves `reserve` frames there.
    fn refill_rx_buffers(&mut self, pool: &mut Vec<PortFrame>, reserve: usize);

    /// Limits the number of frames that the queue may hold for receiving, and separately for transmitting.
    /// The ring sizes may impose a lower limit.
    fn set_held_frame_limit(&mut self, frames: u32);

    /// Returns true if the kernel is running short of receive buffers.
    fn is_low_on_rx_buffers(&self) -> bool;

    /// Returns true if work is in progress that `poll` does not report, so the worker must check again soon.
    fn has_unpollable_work(&self) -> bool;

    /// Returns true if input is waiting that `poll` does not report. The worker checks this just before it
    /// sleeps, and the producer must wake the worker after queueing input.
    fn has_pending_input(&self) -> bool {
        false
    }

    /// Returns the descriptor to poll for input, if there is one.
    fn fd(&self) -> Option<RawFd>;

    /// Returns the counters since the queue was opened.
    fn stats(&mut self) -> QueueStats;

    /// Returns the state of the rings, if the queue is an AF_XDP socket.
    fn socket_state(&self) -> Option<SocketRingState> {
        None
    }

    /// Calls `report` with the number of each frame that the queue holds.
    fn for_each_held_frame(&self, report: &mut dyn FnMut(u32));

    /// Returns the number of frames that the queue holds.
    fn held_frame_count(&self) -> u32;

    /// Closes the queue and returns all frames that it held. May block.
    fn close(self) -> Vec<PortFrame>;
}
