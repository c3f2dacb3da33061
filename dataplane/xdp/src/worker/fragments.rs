//! Holds IP fragments that arrive before the first fragment of their datagram.

use super::Worker;
use crate::area::{AreaConfig, PortFrame};
use crate::io::{Batch, PacketIo};
use crate::pipeline::Pipeline;
use std::collections::VecDeque;
use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::engine::Frame;
use tidegate_dataplane::fragment::{Datagram, Settled, WAITING_MAX};
use tidegate_dataplane::time::Now;

/// Maximum number of fragments that one worker holds.
const HELD_MAX: usize = 256;

struct HeldFragment {
    frame: PortFrame,
    datagram: Datagram,
    until: Now,
}

/// A bounded queue of fragments that are waiting for their first fragment. It is allocated once.
pub(super) struct FragmentHold {
    waiting: VecDeque<HeldFragment>,
    places: usize,
}

impl FragmentHold {
    /// Creates a queue whose capacity is an eighth of one worker's frames, divided by the number of workers,
    /// because all workers may hold frames of the same receiving worker. The capacity is at most `HELD_MAX`,
    /// and at least the number of fragments that one datagram may have waiting.
    pub(super) fn new(area: AreaConfig) -> FragmentHold {
        let share = area.frames_per_worker as usize / 8 / usize::from(area.workers.max(1));
        let places = share.clamp(usize::from(WAITING_MAX), HELD_MAX);
        FragmentHold { waiting: VecDeque::with_capacity(places + 1), places }
    }

    /// Adds a frame. If the queue overflows, evicts and returns the oldest frame, so that fragments whose
    /// first fragment never arrives cannot block the queue.
    pub(super) fn push(&mut self, frame: PortFrame, datagram: Datagram, until: Now) -> Option<PortFrame> {
        self.waiting.push_back(HeldFragment { frame, datagram, until });
        if self.waiting.len() > self.places { self.waiting.pop_front().map(|held| held.frame) } else { None }
    }

    /// Moves the frames that match `wanted` to `out` in arrival order, until `out` is full.
    fn take(&mut self, out: &mut Batch, wanted: impl Fn(&HeldFragment) -> bool) {
        for _ in 0..self.waiting.len() {
            let Some(held) = self.waiting.pop_front() else { return };
            if !out.is_full() && wanted(&held) {
                out.push(held.frame);
            } else {
                self.waiting.push_back(held);
            }
        }
    }

    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn frames(&self) -> impl Iterator<Item = &PortFrame> {
        self.waiting.iter().map(|held| &held.frame)
    }
}

impl<P: Pipeline, Q: PacketIo> Worker<P, Q> {
    pub(super) fn hold_fragment(&mut self, frame: PortFrame, datagram: Datagram, until: Now) {
        if let Some(oldest) = self.fragments.push(frame, datagram, until) {
            self.drop_frame(oldest, DropReason::FragmentQueueFull);
        }
    }

    /// Processes held fragments whose first fragment has arrived, and drops those whose datagram was rejected
    /// or abandoned.
    pub(super) fn settle_fragments(&mut self, now: Now) {
        while let Some(Settled { datagram, outcome }) = self.pipeline.next_settled() {
            loop {
                let mut batch = std::mem::take(&mut self.batch);
                self.fragments.take(&mut batch, |held| held.datagram == datagram);
                let all = !batch.is_full();
                match outcome {
                    Ok(note) => {
                        batch.iter_mut().for_each(|frame| frame.set_note(note));
                        self.process(&mut batch, now);
                    }
                    Err(reason) => batch.drain(..).for_each(|frame| self.drop_frame(frame, reason)),
                }
                self.batch = batch;
                if all {
                    break;
                }
            }
        }
    }

    /// Drops held fragments that have timed out, at most one batch per call.
    pub(super) fn give_fragments_up(&mut self, now: Now) {
        let mut batch = std::mem::take(&mut self.batch);
        self.fragments.take(&mut batch, |held| held.until <= now);
        batch.drain(..).for_each(|frame| self.drop_frame(frame, DropReason::FragmentTimeout));
        self.batch = batch;
    }
}
