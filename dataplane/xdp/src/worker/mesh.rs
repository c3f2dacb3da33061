//! Communication between workers: rings for frames, and wakeups for sleeping workers.
//!
//! Each ordered pair of workers has two single-producer rings: one for handovers, and one for returning
//! frames to their owner. If a handover finds no room, the frame is dropped as `handover_full`, because the
//! other worker is overloaded and blocking would only spread the overload. If a return ring is full, the frame
//! waits with the worker that freed it, which tries again in each pass.
//!
//! The rings of many workers are smaller. Each worker then has one backlog for its handovers to all others, which makes
//! up the difference for a burst.

use crate::area::PortFrame;
use crate::sys::EventFd;
use rtrb::{Consumer, Producer, PushError, RingBuffer};
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering, fence};
use tidegate_dataplane::route::PortId;

/// The number of frames that one worker can hand to another at once: eight batches, or half a millisecond of work.
pub(crate) const HANDOVER_BURST: usize = 512;
/// The total capacity of the rings of one kind that lead to a worker. With a fixed size for each ring, memory would grow
/// with the square of the number of workers.
const INBOUND_SLOTS_MAX: usize = 16_384;

/// Returns the capacity of each ring in a mesh of `workers` workers.
pub(crate) fn ring_size(workers: usize) -> usize {
    (INBOUND_SLOTS_MAX / workers).min(HANDOVER_BURST)
}

/// A frame passed from one worker to another.
pub(super) enum HandoverFrame {
    /// The frame's flow belongs to the receiving worker's shard.
    Process(PortFrame),
    /// The frame is already processed, but the sending worker has no transmit queue for its egress interface.
    Transmit(PortFrame, PortId),
}

impl HandoverFrame {
    pub(super) fn frame(&self) -> &PortFrame {
        let (HandoverFrame::Process(frame) | HandoverFrame::Transmit(frame, _)) = self;
        frame
    }

    pub(super) fn into_frame(self) -> PortFrame {
        match self {
            HandoverFrame::Process(frame) | HandoverFrame::Transmit(frame, _) => frame,
        }
    }
}

/// A worker's wakeup handle and the state that other threads can read. It has its own cache lines to avoid
/// false sharing.
#[repr(align(128))]
#[derive(Debug)]
pub(crate) struct WorkerWaker {
    eventfd: EventFd,
    sleeping: AtomicBool,
    is_short_of_frames: AtomicBool,
    loop_passes: LoopPassCounter,
}

/// The worker writes this counter in every pass, so it must not share a cache line with the flags that other
/// workers read for each frame.
#[repr(align(128))]
#[derive(Debug)]
struct LoopPassCounter(AtomicU64);

impl WorkerWaker {
    pub(crate) fn new() -> io::Result<WorkerWaker> {
        Ok(WorkerWaker {
            eventfd: EventFd::new()?,
            sleeping: AtomicBool::new(false),
            is_short_of_frames: AtomicBool::new(false),
            loop_passes: LoopPassCounter(AtomicU64::new(0)),
        })
    }

    /// Wakes the worker if it is sleeping. Call this after writing to the worker's ring or queue. The fence
    /// here pairs with the one in [`WorkerWaker::mark_sleeping`], so either the worker sees the write or the
    /// writer sees that the worker is sleeping.
    #[inline]
    pub(crate) fn wake(&self) {
        fence(Ordering::SeqCst);
        if self.sleeping.load(Ordering::Relaxed) && self.sleeping.swap(false, Ordering::Relaxed) {
            self.eventfd.wake();
        }
    }

    /// Wakes the worker if it is sleeping and has run out of free frames.
    #[inline]
    fn wake_if_short_of_frames(&self) {
        if self.is_short_of_frames.load(Ordering::Relaxed) {
            self.wake();
        }
    }

    /// Marks the worker as sleeping. The worker must check its rings once more before it blocks.
    pub(super) fn mark_sleeping(&self) {
        self.sleeping.store(true, Ordering::Relaxed);
        fence(Ordering::SeqCst);
    }

    /// Marks the worker as awake. `was_signalled` is true if `poll` found the eventfd readable, and only then
    /// is the eventfd cleared. A late wakeup may still be in flight, but it merely ends the next sleep early.
    pub(super) fn mark_awake(&self, was_signalled: bool) {
        self.sleeping.store(false, Ordering::Relaxed);
        if was_signalled {
            self.eventfd.clear();
        }
    }

    pub(super) fn set_short_of_frames(&self, short: bool) {
        if self.is_short_of_frames.load(Ordering::Relaxed) != short {
            self.is_short_of_frames.store(short, Ordering::Relaxed);
        }
    }

    pub(super) fn fd(&self) -> std::os::fd::RawFd {
        self.eventfd.raw_fd()
    }

    pub(super) fn count_loop_pass(&self) {
        // Only the worker writes this counter, so it needs no atomic increment.
        self.loop_passes.0.store(self.loop_passes() + 1, Ordering::Relaxed);
    }

    pub(crate) fn loop_passes(&self) -> u64 {
        self.loop_passes.0.load(Ordering::Relaxed)
    }
}

/// One worker's producers and consumers for all rings, indexed by the other worker's number. The entry at the
/// worker's own index is unused.
pub(crate) struct WorkerRings {
    pub(super) wakers: Arc<[WorkerWaker]>,
    pub(super) handover_out: Vec<Producer<HandoverFrame>>,
    pub(super) inbound_handover_rings: Vec<Consumer<HandoverFrame>>,
    /// Handovers that wait for room in their ring, oldest first, each with its receiver.
    handover_backlog: VecDeque<(u16, HandoverFrame)>,
    handover_backlog_max: usize,
    /// Bitmask of the receivers in `handover_backlog`. A later frame must not overtake theirs.
    backlogged_workers_mask: u64,
    freed_frames_out: Vec<Producer<PortFrame>>,
    pub(super) freed_frame_consumers: Vec<Consumer<PortFrame>>,
    /// Other workers' frames that found their return ring full, each with its owner. A worker that does not empty its
    /// return rings hands nothing over either, so these are at most the frames that were handed over or held here.
    unreturned_frames: Vec<(usize, PortFrame)>,
}

impl WorkerRings {
    /// Creates the full mesh of rings between `wakers.len()` workers. Returns one `WorkerRings` per worker.
    pub(crate) fn full_mesh(wakers: &Arc<[WorkerWaker]>, ring_size: usize, burst: usize) -> Vec<WorkerRings> {
        let n = wakers.len();
        let mut rings: Vec<WorkerRings> = (0..n)
            .map(|_| WorkerRings {
                wakers: Arc::clone(wakers),
                handover_out: Vec::new(),
                inbound_handover_rings: Vec::new(),
                handover_backlog: VecDeque::with_capacity(burst - ring_size),
                handover_backlog_max: burst - ring_size,
                backlogged_workers_mask: 0,
                freed_frames_out: Vec::new(),
                freed_frame_consumers: Vec::new(),
                unreturned_frames: Vec::with_capacity((n - 1) * ring_size),
            })
            .collect();
        for from in 0..n {
            for to in 0..n {
                let size = if from == to { 1 } else { ring_size };
                let (p, c) = RingBuffer::new(size);
                rings[from].handover_out.push(p);
                rings[to].inbound_handover_rings.push(c);
                let (p, c) = RingBuffer::new(size);
                rings[from].freed_frames_out.push(p);
                rings[to].freed_frame_consumers.push(c);
            }
        }
        rings
    }

    /// Passes a frame to another worker. Fails if there is no such worker, or no room.
    #[inline]
    pub(super) fn hand_over(
        &mut self,
        worker: u16,
        mut handover: HandoverFrame,
    ) -> Result<(), HandoverFrame> {
        let Some(ring) = self.handover_out.get_mut(usize::from(worker)) else { return Err(handover) };
        if self.backlogged_workers_mask & 1 << worker == 0 {
            match ring.push(handover) {
                Ok(()) => return Ok(()),
                Err(PushError::Full(refused)) => handover = refused,
            }
        }
        if self.handover_backlog.len() == self.handover_backlog_max {
            return Err(handover);
        }
        self.handover_backlog.push_back((worker, handover));
        self.backlogged_workers_mask |= 1 << worker;
        Ok(())
    }

    /// Sends another worker's frame back to it, or keeps the frame for [`WorkerRings::retry_waiting_frames`].
    #[inline]
    pub(super) fn return_frame(&mut self, owner: usize, frame: PortFrame) {
        match self.freed_frames_out[owner].push(frame) {
            Ok(()) => self.wakers[owner].wake_if_short_of_frames(),
            Err(PushError::Full(frame)) => self.unreturned_frames.push((owner, frame)),
        }
    }

    /// Returns the frames that wait for room in a ring.
    pub(super) fn waiting_frames(&self) -> impl Iterator<Item = &PortFrame> {
        let handovers = self.handover_backlog.iter().map(|(_, handover)| handover.frame());
        handovers.chain(self.unreturned_frames.iter().map(|(_, frame)| frame))
    }

    /// Tries once more to pass on each frame that found its ring full. Returns a bitmask of the workers to wake.
    pub(super) fn retry_waiting_frames(&mut self) -> u64 {
        let receivers = std::mem::take(&mut self.backlogged_workers_mask);
        for _ in 0..self.handover_backlog.len() {
            let result = self.handover_backlog.pop_front().map(|(worker, it)| self.hand_over(worker, it));
            debug_assert!(matches!(result, Some(Ok(()))), "the frame's own place in the backlog is free");
        }
        // `return_frame` appends a frame that must wait longer, so going backwards visits each frame once.
        for index in (0..self.unreturned_frames.len()).rev() {
            let (owner, frame) = self.unreturned_frames.swap_remove(index);
            self.return_frame(owner, frame);
        }
        receivers
    }
}
