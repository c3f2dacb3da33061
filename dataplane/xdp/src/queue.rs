//! A queue type that covers both AF_XDP sockets and in-process ports.

use crate::area::PortFrame;
use crate::io::{FrameBatch, PARTS_MAX, PacketIo};
use crate::process_port::InProcessQueue;
use crate::socket::{MultiBufferQueue, XskQueue};
use crate::stats::{QueueStats, SocketRingState};
use arrayvec::ArrayVec;
use std::os::fd::RawFd;

/// A queue on which a worker receives and transmits.
pub enum PortQueue {
    /// An AF_XDP socket on a network interface.
    Socket(XskQueue),
    /// An AF_XDP socket on a network interface whose packets may span several frames.
    MultiBufferSocket(MultiBufferQueue),
    /// A queue of an in-process port.
    InProcess(InProcessQueue),
}

macro_rules! delegate {
    ($queue:expr, $io:ident => $call:expr) => {
        match $queue {
            PortQueue::Socket($io) => $call,
            PortQueue::MultiBufferSocket($io) => $call,
            PortQueue::InProcess($io) => $call,
        }
    };
}

impl PacketIo for PortQueue {
    #[inline]
    fn receive(&mut self, out: &mut FrameBatch) {
        delegate!(self, io => io.receive(out))
    }
    #[inline]
    fn transmit(&mut self, frame: PortFrame) -> Result<(), PortFrame> {
        delegate!(self, io => io.transmit(frame))
    }
    fn transmit_parts(&mut self, parts: &mut ArrayVec<PortFrame, PARTS_MAX>) -> bool {
        delegate!(self, io => io.transmit_parts(parts))
    }
    #[inline]
    fn is_multi_buffer(&self) -> bool {
        delegate!(self, io => io.is_multi_buffer())
    }
    #[inline]
    fn flush(&mut self) {
        delegate!(self, io => io.flush())
    }
    #[inline]
    fn reap_completions(&mut self, out: &mut FrameBatch) {
        delegate!(self, io => io.reap_completions(out))
    }
    #[inline]
    fn refill_rx_buffers(&mut self, pool: &mut Vec<PortFrame>, reserve: usize) {
        delegate!(self, io => io.refill_rx_buffers(pool, reserve))
    }
    fn set_held_frame_limit(&mut self, frames: u32) {
        delegate!(self, io => io.set_held_frame_limit(frames))
    }
    #[inline]
    fn is_low_on_rx_buffers(&self) -> bool {
        delegate!(self, io => io.is_low_on_rx_buffers())
    }
    #[inline]
    fn has_unpollable_work(&self) -> bool {
        delegate!(self, io => io.has_unpollable_work())
    }
    #[inline]
    fn has_pending_input(&self) -> bool {
        delegate!(self, io => io.has_pending_input())
    }
    fn fd(&self) -> Option<RawFd> {
        delegate!(self, io => io.fd())
    }
    fn stats(&mut self) -> QueueStats {
        delegate!(self, io => io.stats())
    }
    fn socket_state(&self) -> Option<SocketRingState> {
        delegate!(self, io => io.socket_state())
    }
    fn for_each_held_frame(&self, report: &mut dyn FnMut(u32)) {
        delegate!(self, io => io.for_each_held_frame(report))
    }
    fn held_frame_count(&self) -> u32 {
        delegate!(self, io => io.held_frame_count())
    }
    fn close(self) -> Vec<PortFrame> {
        delegate!(self, io => io.close())
    }
}
