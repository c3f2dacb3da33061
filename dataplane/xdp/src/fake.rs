//! An in-memory [`PacketIo`] that replaces an AF_XDP queue in tests. The test holds the other end of the
//! link.
//!
//! The fake uses the real packet memory and behaves like a real queue (a fill list, a bounded transmit ring
//! and deferred completions), so the worker loop runs on it unchanged.

use crate::area::Area;
use crate::area::PortFrame;
use crate::io::{Batch, PacketIo};
use crate::stats::QueueStats;
use crate::sys::EventFd;
use std::collections::VecDeque;
use std::os::fd::RawFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tidegate_dataplane::engine::Frame;

#[derive(Debug, Default)]
struct WireState {
    to_node: VecDeque<Vec<u8>>,
    from_node: Vec<Vec<u8>>,
    stalled: bool,
}

/// The test's end of the link to a [`FakeQueue`]. Clones refer to the same link.
#[derive(Clone, Debug)]
pub struct FakeWire {
    cable: Arc<Mutex<WireState>>,
    arrival: Arc<EventFd>,
}

impl FakeWire {
    /// Creates an empty link. Fails if its eventfd cannot be created.
    pub fn new() -> std::io::Result<FakeWire> {
        Ok(FakeWire { cable: Arc::default(), arrival: Arc::new(EventFd::new()?) })
    }

    /// Sends a frame to the node.
    pub fn send(&self, frame: &[u8]) {
        self.cable().to_node.push_back(frame.to_vec());
        self.arrival.wake();
    }

    /// Removes and returns the frames that the node has sent.
    pub fn take(&self) -> Vec<Vec<u8>> {
        std::mem::take(&mut self.cable().from_node)
    }

    /// Stalls or resumes transmission from the node's transmit ring.
    pub fn stall(&self, stalled: bool) {
        self.cable().stalled = stalled;
    }

    /// Returns the number of frames that the node has not received yet.
    pub fn waiting(&self) -> usize {
        self.cable().to_node.len()
    }

    fn cable(&self) -> MutexGuard<'_, WireState> {
        self.cable.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One queue of an in-memory interface.
#[derive(Debug)]
pub struct FakeQueue {
    area: Arc<Area>,
    wire: FakeWire,
    ring_frames: usize,
    limit: usize,
    fill: Vec<PortFrame>,
    transmit: VecDeque<PortFrame>,
    completed: VecDeque<PortFrame>,
    stats: QueueStats,
}

impl FakeQueue {
    /// Creates a queue attached to `wire`, with rings of `ring_frames` frames.
    pub fn new(area: &Arc<Area>, wire: FakeWire, ring_frames: usize) -> FakeQueue {
        FakeQueue {
            area: Arc::clone(area),
            wire,
            ring_frames,
            limit: ring_frames,
            fill: Vec::with_capacity(ring_frames),
            transmit: VecDeque::with_capacity(ring_frames),
            completed: VecDeque::with_capacity(ring_frames),
            stats: QueueStats::default(),
        }
    }
}

impl PacketIo for FakeQueue {
    fn receive(&mut self, out: &mut Batch) {
        self.wire.arrival.clear();
        while !out.is_full() {
            let Some(packet) = self.wire.cable().to_node.pop_front() else { break };
            let Some(mut frame) = self.fill.pop() else {
                self.stats.fill_empty += 1;
                continue;
            };
            if !frame.write(&packet) {
                self.stats.kernel_dropped += 1;
                self.fill.push(frame);
                continue;
            }
            self.stats.rx_packets += 1;
            self.stats.rx_bytes += packet.len() as u64;
            out.push(frame);
        }
        if self.wire.waiting() > 0 {
            self.wire.arrival.wake();
        }
    }

    fn transmit(&mut self, frame: PortFrame) -> Result<(), PortFrame> {
        if self.transmit.len() + self.completed.len() >= self.limit {
            self.stats.tx_full += 1;
            return Err(frame);
        }
        self.stats.tx_packets += 1;
        self.stats.tx_bytes += frame.data().len() as u64;
        self.transmit.push_back(frame);
        Ok(())
    }

    fn flush(&mut self) {
        let mut cable = self.wire.cable();
        if cable.stalled {
            return;
        }
        for frame in self.transmit.drain(..) {
            cable.from_node.push(frame.data().to_vec());
            self.completed.push_back(frame);
        }
    }

    fn complete(&mut self, out: &mut Batch) {
        let n = self.completed.len().min(out.remaining_capacity());
        out.extend(self.completed.drain(..n));
    }

    fn fill(&mut self, pool: &mut Vec<PortFrame>) {
        let n = self.limit.saturating_sub(self.fill.len()).min(pool.len());
        self.fill.extend(pool.drain(pool.len() - n..));
    }

    fn limit(&mut self, frames: u32) {
        self.limit = self.ring_frames.min(frames as usize);
    }

    fn starved(&self) -> bool {
        self.fill.len() < self.limit / 2
    }

    fn busy(&self) -> bool {
        !self.transmit.is_empty()
    }

    fn fd(&self) -> Option<RawFd> {
        Some(self.wire.arrival.raw())
    }

    fn stats(&mut self) -> QueueStats {
        self.stats
    }

    fn each_frame(&self, report: &mut dyn FnMut(u32)) {
        for frame in self.fill.iter().chain(&self.transmit).chain(&self.completed) {
            report(self.area.number(frame));
        }
    }

    fn frames(&self) -> u32 {
        (self.fill.len() + self.transmit.len() + self.completed.len()) as u32
    }

    fn close(self) -> Vec<PortFrame> {
        self.fill.into_iter().chain(self.transmit).chain(self.completed).collect()
    }
}
