//! Holds IP fragments that arrive before the first fragment of their datagram.

use super::Worker;
use crate::area::{PortFrame, UmemConfig};
use crate::io::{FrameBatch, PacketIo};
use crate::pipeline::PacketPipeline;
use std::collections::VecDeque;
use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::engine::Frame;
use tidegate_dataplane::fragment::{DatagramId, DatagramOutcome, MAX_HELD_FRAGMENTS_PER_DATAGRAM};
use tidegate_dataplane::time::Now;

/// Maximum number of fragments that one worker holds.
const MAX_HELD_FRAGMENTS: usize = 256;

struct HeldFragment {
    frame: PortFrame,
    datagram_id: DatagramId,
    hold_deadline: Now,
}

/// A bounded queue of fragments that are waiting for their first fragment. It is allocated once.
pub(super) struct FragmentQueue {
    held_fragments: VecDeque<HeldFragment>,
    capacity: usize,
}

impl FragmentQueue {
    /// Creates a queue whose capacity is an eighth of one worker's frames, divided by the number of workers,
    /// because all workers may hold frames of the same receiving worker. The capacity is at most
    /// `MAX_HELD_FRAGMENTS`, and at least the number of fragments that one datagram may have waiting.
    pub(super) fn new(area: UmemConfig) -> FragmentQueue {
        let share = area.frames_per_worker as usize / 8 / usize::from(area.worker_count.max(1));
        let capacity = share.clamp(usize::from(MAX_HELD_FRAGMENTS_PER_DATAGRAM), MAX_HELD_FRAGMENTS);
        FragmentQueue { held_fragments: VecDeque::with_capacity(capacity + 1), capacity }
    }

    /// Adds a frame. If the queue overflows, evicts and returns the oldest frame, so that fragments whose
    /// first fragment never arrives cannot block the queue.
    pub(super) fn push(
        &mut self,
        frame: PortFrame,
        datagram_id: DatagramId,
        hold_deadline: Now,
    ) -> Option<PortFrame> {
        self.held_fragments.push_back(HeldFragment { frame, datagram_id, hold_deadline });
        if self.held_fragments.len() > self.capacity {
            self.held_fragments.pop_front().map(|held| held.frame)
        } else {
            None
        }
    }

    /// Evicts and returns the oldest jumbo frame if the queue holds more than `limit` of them.
    fn evict_jumbo_frame_above(&mut self, limit: usize) -> Option<PortFrame> {
        if self.frames().filter(|frame| frame.is_jumbo()).count() <= limit {
            return None;
        }
        let oldest: usize = self.frames().position(|frame| frame.is_jumbo())?;
        self.held_fragments.remove(oldest).map(|held| held.frame)
    }

    /// Moves the frames that match `predicate` to `out` in arrival order, until `out` is full.
    fn take_matching(&mut self, out: &mut FrameBatch, predicate: impl Fn(&HeldFragment) -> bool) {
        for _ in 0..self.held_fragments.len() {
            let Some(held) = self.held_fragments.pop_front() else { return };
            if !out.is_full() && predicate(&held) {
                out.push(held.frame);
            } else {
                self.held_fragments.push_back(held);
            }
        }
    }

    pub(super) fn len(&self) -> usize {
        self.held_fragments.len()
    }

    pub(super) fn frames(&self) -> impl Iterator<Item = &PortFrame> {
        self.held_fragments.iter().map(|held| &held.frame)
    }
}

impl<P: PacketPipeline, Q: PacketIo> Worker<P, Q> {
    pub(super) fn hold_fragment(&mut self, frame: PortFrame, datagram: DatagramId, deadline: Now) {
        let is_jumbo: bool = frame.is_jumbo();
        if let Some(oldest) = self.fragment_queue.push(frame, datagram, deadline) {
            self.drop_frame(oldest, DropReason::FragmentQueueFull);
        }
        if is_jumbo
            && let Some(oldest) =
                self.fragment_queue.evict_jumbo_frame_above(self.jumbo_pool.held_frame_limit)
        {
            self.drop_frame(oldest, DropReason::FragmentQueueFull);
        }
    }

    /// Processes held fragments whose first fragment has arrived, and drops those whose datagram was rejected
    /// or abandoned.
    pub(super) fn release_or_drop_held_fragments(&mut self, now: Now) {
        while let Some(DatagramOutcome { datagram_id, ports_or_drop_reason }) =
            self.pipeline.pop_datagram_outcome()
        {
            loop {
                let mut batch: FrameBatch = FrameBatch::new();
                self.fragment_queue.take_matching(&mut batch, |held| held.datagram_id == datagram_id);
                let is_last_batch = !batch.is_full();
                match ports_or_drop_reason {
                    Ok(ports) => {
                        batch.iter_mut().for_each(|frame| frame.set_fragment_ports(ports));
                        self.process_batch(&mut batch, now);
                    }
                    Err(reason) => batch.drain(..).for_each(|frame| self.drop_frame(frame, reason)),
                }
                if is_last_batch {
                    break;
                }
            }
        }
    }

    /// Drops held fragments that have timed out, at most one batch per call.
    pub(super) fn drop_expired_fragments(&mut self, now: Now) {
        let mut batch: FrameBatch = FrameBatch::new();
        self.fragment_queue.take_matching(&mut batch, |held| held.hold_deadline <= now);
        batch.drain(..).for_each(|frame| self.drop_frame(frame, DropReason::FragmentTimeout));
    }
}
