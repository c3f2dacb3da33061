//! An in-memory [`PacketIo`] that replaces an AF_XDP queue in tests. The test holds the other end of the
//! link.
//!
//! The fake uses the real packet memory and behaves like a real queue (a fill list, a bounded transmit ring
//! and deferred completions), so the worker loop runs on it unchanged.

use crate::area::{HEADROOM, PortFrame, WorkerArea, raw_frame_number};
use crate::io::{FrameBatch, PARTS_MAX, PacketIo};
use crate::stats::QueueStats;
use crate::sys::EventFd;
use arrayvec::ArrayVec;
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
    is_multi_buffer: bool,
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
            is_multi_buffer: false,
            fill_ring: Vec::with_capacity(ring_frames),
            tx_ring: VecDeque::with_capacity(ring_frames),
            completed: VecDeque::with_capacity(ring_frames),
            stats: QueueStats::default(),
        }
    }

    /// Like [`FakeQueue::new`], but the queue carries packets that span several frames.
    pub fn new_multi_buffer(area: &Arc<WorkerArea>, wire: FakeWire, ring_frames: usize) -> FakeQueue {
        FakeQueue { is_multi_buffer: true, ..FakeQueue::new(area, wire, ring_frames) }
    }
}

impl PacketIo for FakeQueue {
    fn receive(&mut self, out: &mut FrameBatch) {
        self.wire.rx_event.clear();
        while !out.is_full() {
            let Some(packet) = self.wire.lock_state().to_node.pop_front() else { break };
            let capacity: usize = self.area.frame_bytes() - HEADROOM;
            let count: usize = packet.len().div_ceil(capacity).max(1);
            let parts_max: usize = if self.is_multi_buffer { PARTS_MAX } else { 1 };
            if count > parts_max {
                self.stats.kernel_dropped += 1;
                continue;
            }
            if count > out.remaining_capacity() {
                self.wire.lock_state().to_node.push_front(packet);
                break;
            }
            let Some(first) = self.fill_ring.len().checked_sub(count) else {
                self.stats.fill_ring_empty += 1;
                continue;
            };
            let mut chunks: std::slice::Chunks<'_, u8> = packet.chunks(capacity);
            for mut frame in self.fill_ring.drain(first..) {
                frame.write(chunks.next().unwrap_or_default());
                frame.set_continued(chunks.len() > 0);
                out.push(frame);
            }
            self.stats.rx_packets += 1;
            self.stats.rx_bytes += packet.len() as u64;
        }
        if self.wire.pending_rx_count() > 0 {
            self.wire.rx_event.wake();
        }
    }

    fn transmit(&mut self, mut frame: PortFrame) -> Result<(), PortFrame> {
        if !self.area.contains(&frame) {
            return Err(frame);
        }
        if self.tx_ring.len() + self.completed.len() >= self.frame_limit {
            self.stats.tx_ring_full += 1;
            return Err(frame);
        }
        self.stats.tx_packets += 1;
        self.stats.tx_bytes += frame.data().len() as u64;
        frame.set_continued(false);
        self.tx_ring.push_back(frame);
        Ok(())
    }

    fn transmit_parts(&mut self, parts: &mut ArrayVec<PortFrame, PARTS_MAX>) -> bool {
        let count: usize = parts.len();
        if !self.is_multi_buffer || count == 0 || !parts.iter().all(|part| self.area.contains(part)) {
            return false;
        }
        if self.tx_ring.len() + self.completed.len() + count > self.frame_limit {
            self.stats.tx_ring_full += 1;
            return false;
        }
        self.stats.tx_packets += 1;
        for (index, mut part) in parts.drain(..).enumerate() {
            self.stats.tx_bytes += part.data().len() as u64;
            part.set_continued(index + 1 < count);
            self.tx_ring.push_back(part);
        }
        true
    }

    fn is_multi_buffer(&self) -> bool {
        self.is_multi_buffer
    }

    fn flush(&mut self) {
        let mut wire_state = self.wire.lock_state();
        if wire_state.stalled {
            return;
        }
        let mut packet: Vec<u8> = Vec::new();
        for mut frame in self.tx_ring.drain(..) {
            packet.extend_from_slice(frame.data());
            if !frame.is_continued() {
                wire_state.from_node.push(std::mem::take(&mut packet));
            }
            frame.set_continued(false);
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
