//! A queue type that covers both AF_XDP sockets and in-process ports.

use crate::area::PortFrame;
use crate::io::{Batch, PacketIo};
use crate::process_port::ProcessQueue;
use crate::socket::XskQueue;
use crate::stats::{QueueStats, SocketState};
use std::os::fd::RawFd;

/// A queue on which a worker receives and transmits.
pub enum PortQueue {
    /// An AF_XDP socket on a network interface.
    Device(XskQueue),
    /// A queue of an in-process port.
    Process(ProcessQueue),
}

macro_rules! of_either {
    ($queue:expr, $io:ident => $call:expr) => {
        match $queue {
            PortQueue::Device($io) => $call,
            PortQueue::Process($io) => $call,
        }
    };
}

impl PacketIo for PortQueue {
    #[inline]
    fn receive(&mut self, out: &mut Batch) {
        of_either!(self, io => io.receive(out))
    }
    #[inline]
    fn transmit(&mut self, frame: PortFrame) -> Result<(), PortFrame> {
        of_either!(self, io => io.transmit(frame))
    }
    #[inline]
    fn flush(&mut self) {
        of_either!(self, io => io.flush())
    }
    #[inline]
    fn complete(&mut self, out: &mut Batch) {
        of_either!(self, io => io.complete(out))
    }
    #[inline]
    fn fill(&mut self, pool: &mut Vec<PortFrame>) {
        of_either!(self, io => io.fill(pool))
    }
    fn limit(&mut self, frames: u32) {
        of_either!(self, io => io.limit(frames))
    }
    #[inline]
    fn starved(&self) -> bool {
        of_either!(self, io => io.starved())
    }
    #[inline]
    fn busy(&self) -> bool {
        of_either!(self, io => io.busy())
    }
    #[inline]
    fn has_mail(&self) -> bool {
        of_either!(self, io => io.has_mail())
    }
    fn fd(&self) -> Option<RawFd> {
        of_either!(self, io => io.fd())
    }
    fn stats(&mut self) -> QueueStats {
        of_either!(self, io => io.stats())
    }
    fn socket_state(&self) -> Option<SocketState> {
        of_either!(self, io => io.socket_state())
    }
    fn each_frame(&self, report: &mut dyn FnMut(u32)) {
        of_either!(self, io => io.each_frame(report))
    }
    fn frames(&self) -> u32 {
        of_either!(self, io => io.frames())
    }
    fn close(self) -> Vec<PortFrame> {
        of_either!(self, io => io.close())
    }
}
