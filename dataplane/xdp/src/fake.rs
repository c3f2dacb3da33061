//! An in-memory [`PacketIo`] that replaces an AF_XDP queue in tests. The test holds the other end of the
//! link.
//!
//! The fake uses the real packet memory and behaves like a real queue (a fill list, a bounded transmit ring
//! and deferred completions), so the worker loop runs on it unchanged.

use crate::area::{PortFrame, WorkerArea, raw_frame_number};
use crate::io::{FrameBatch, PacketIo};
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
    state: Arc<Mutex<WireState>>,
    rx_event: Arc<EventFd>,
}

impl FakeWire {
    /// Creates an empty link. Fails if its eventfd cannot be created.
    pub fn new() -> std::io::Result<FakeWire> {
        Ok(FakeWire { state: Arc::default(), rx_event: Arc::new(EventFd::new()?) })
    }

    /// Sends a frame to the node.
    pub fn send(&self, frame: &[u8]) {
        self.lock_state().to_node.push_back(frame.to_vec());
        self.rx_event.wake();
    }

    /// Removes and returns the frames that the node has sent.
    pub fn take_sent(&self) -> Vec<Vec<u8>> {
        std::mem::take(&mut self.lock_state().from_node)
    }

    /// Stalls or resumes transmission from the node's transmit ring.
    pub fn set_stalled(&self, stalled: bool) {
        self.lock_state().stalled = stalled;
    }

    /// Returns the number of frames that the node has not received yet.
    pub fn pending_rx_count(&self) -> usize {
        self.lock_state().to_node.len()
    }

    fn lock_state(&self) -> MutexGuard<'_, WireState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One queue of an in-memory interface.
#[derive(Debug)]
pub struct FakeQueue {
    area: Arc<WorkerArea>,
    wire: FakeWire,
    ring_frames: usize,
    frame_limit: usize,
    fill_ring: Vec<PortFrame>,
    tx_ring: VecDeque<PortFrame>,
    completed: VecDeque<PortFrame>,
    stats: QueueStats,
}

impl FakeQueue {
    /// Creates a queue attached to `wire`, with rings of `ring_frames` frames. Like a socket, it accepts
    /// only frames of `area`.
    pub fn new(area: &Arc<WorkerArea>, wire: FakeWire, ring_frames: usize) -> FakeQueue {
        FakeQueue {
            area: Arc::clone(area),
            wire,
            ring_frames,
            frame_limit: ring_frames,
            fill_ring: Vec::with_capacity(ring_frames),
            tx_ring: VecDeque::with_capacity(ring_frames),
            completed: VecDeque::with_capacity(ring_frames),
            stats: QueueStats::default(),
        }
    }
}

impl PacketIo for FakeQueue {
    fn receive(&mut self, out: &mut FrameBatch) {
        self.wire.rx_event.clear();
        while !out.is_full() {
            let Some(packet) = self.wire.lock_state().to_node.pop_front() else { break };
            let Some(mut frame) = self.fill_ring.pop() else {
                self.stats.fill_ring_empty += 1;
                continue;
            };
            if !frame.write(&packet) {
                self.stats.kernel_dropped += 1;
                self.fill_ring.push(frame);
                continue;
            }
            self.stats.rx_packets += 1;
            self.stats.rx_bytes += packet.len() as u64;
            out.push(frame);
        }
        if self.wire.pending_rx_count() > 0 {
            self.wire.rx_event.wake();
        }
    }

    fn transmit(&mut self, frame: PortFrame) -> Result<(), PortFrame> {
        if !self.area.contains(&frame) {
            return Err(frame);
        }
        if self.tx_ring.len() + self.completed.len() >= self.frame_limit {
            self.stats.tx_ring_full += 1;
            return Err(frame);
        }
        self.stats.tx_packets += 1;
        self.stats.tx_bytes += frame.data().len() as u64;
        self.tx_ring.push_back(frame);
        Ok(())
    }

    fn flush(&mut self) {
        let mut wire_state = self.wire.lock_state();
        if wire_state.stalled {
            return;
        }
        for frame in self.tx_ring.drain(..) {
            wire_state.from_node.push(frame.data().to_vec());
            self.completed.push_back(frame);
        }
    }

    fn reap_completions(&mut self, out: &mut FrameBatch) {
        let n = self.completed.len().min(out.remaining_capacity());
        out.extend(self.completed.drain(..n));
    }

    fn refill_rx_buffers(&mut self, pool: &mut Vec<PortFrame>, reserve: usize) {
        let n = self.frame_limit.saturating_sub(self.fill_ring.len()).min(pool.len().saturating_sub(reserve));
        self.fill_ring.extend(self.area.take_own_frames(pool, n));
    }

    fn set_held_frame_limit(&mut self, frames: u32) {
        self.frame_limit = self.ring_frames.min(frames as usize);
    }

    fn is_low_on_rx_buffers(&self) -> bool {
        self.fill_ring.len() < self.frame_limit / 2
    }

    fn has_unpollable_work(&self) -> bool {
        !self.tx_ring.is_empty()
    }

    fn fd(&self) -> Option<RawFd> {
        Some(self.wire.rx_event.raw_fd())
    }

    fn stats(&mut self) -> QueueStats {
        self.stats
    }

    fn for_each_held_frame(&self, report: &mut dyn FnMut(u32)) {
        for frame in self.fill_ring.iter().chain(&self.tx_ring).chain(&self.completed) {
            report(raw_frame_number(&frame.0));
        }
    }

    fn held_frame_count(&self) -> u32 {
        (self.fill_ring.len() + self.tx_ring.len() + self.completed.len()) as u32
    }

    fn close(self) -> Vec<PortFrame> {
        self.fill_ring.into_iter().chain(self.tx_ring).chain(self.completed).collect()
    }
}
