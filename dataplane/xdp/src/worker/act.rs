//! Frame handling in a worker: receiving, acting on verdicts, handing frames to other workers, transmitting,
//! and returning frames to their pools.

use super::hold::RETRY_MS;
use super::mesh::{HANDOVER_RING, Passed};
use super::{TransmitPath, Worker};
use crate::area::{Area, PortFrame};
use crate::io::{Batch, PacketIo};
use crate::pipeline::Pipeline;
use arrayvec::ArrayVec;
use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::engine::{
    BATCH_MAX, Frame, FrameCopy, OUTBOX_PACKETS, OutboxFate, Returned, Verdict,
};
use tidegate_dataplane::route::PortId;
use tidegate_dataplane::time::Now;

impl<P: Pipeline, Q: PacketIo> Worker<P, Q> {
    /// Receives and processes one batch, starting at a different queue on each call for fairness. Returns
    /// true if any frame was received.
    pub(super) fn receive(&mut self, now: Now) -> bool {
        let n = self.queues.len();
        if n == 0 {
            return false;
        }
        self.turn = (self.turn + 1) % n;
        let mut batch = std::mem::take(&mut self.batch);
        for i in 0..n {
            self.queues[(self.turn + i) % n].receive(&mut batch);
            if batch.is_full() {
                break;
            }
        }
        let any = !batch.is_empty();
        self.process(&mut batch, now);
        self.batch = batch;
        any
    }

    /// Processes at most one batch of frames that other workers handed over, and transmits the frames that
    /// they passed for sending. The handover rings take turns at being read first. Returns true if there was
    /// any frame.
    pub(super) fn take_passed(&mut self, now: Now) -> bool {
        let n = self.links.handover_in.len();
        if n < 2 {
            return false;
        }
        let mut any = false;
        let mut batch = std::mem::take(&mut self.batch);
        for i in 0..n {
            let from = (self.turn + i) % n;
            // The loop needs a bound: frames passed for transmission do not fill the batch, and the other
            // worker may keep adding them.
            for _ in 0..HANDOVER_RING {
                if batch.is_full() {
                    break;
                }
                match self.links.handover_in[from].pop() {
                    Ok(Passed::Process(frame)) => {
                        self.stats.handover_in += 1;
                        batch.push(frame);
                    }
                    Ok(Passed::Transmit(frame, port)) => {
                        any = true;
                        self.stats.transmit_for_others += 1;
                        self.transmit_here(port, frame);
                    }
                    Err(_) => break,
                }
            }
        }
        any |= !batch.is_empty();
        self.process(&mut batch, now);
        self.batch = batch;
        any
    }

    /// Runs a batch through the engine and acts on the verdicts. Leaves the batch empty.
    pub(super) fn process(&mut self, batch: &mut Batch, now: Now) {
        if batch.is_empty() {
            return;
        }
        self.stats.batches += 1;
        self.pipeline.process(batch, &mut self.verdicts, now);
        self.copy_frames(batch);
        for (i, frame) in batch.drain(..).enumerate() {
            let verdict = self.verdicts.get(i).copied();
            self.act(verdict, frame, now);
        }
        self.send_outbox(now);
    }

    /// Transmits copies of multicast frames that leave on more than one interface (J13). Copies are sent in
    /// batch order, so that packets are not reordered on any interface.
    fn copy_frames(&mut self, batch: &Batch) {
        for at in 0..self.pipeline.outbox().copies().len() {
            let FrameCopy { frame, port, src_mac } = self.pipeline.outbox().copies()[at];
            let Some(original) = batch.get(usize::from(frame)) else { continue };
            let Some(mut copy) = self.pool.pop() else {
                self.pipeline.count_drop(DropReason::MulticastCopyLost);
                continue;
            };
            if copy.write(original.data())
                && let Some(source) = copy.data_mut().get_mut(6..12)
            {
                source.copy_from_slice(&src_mac.0);
                self.transmit(port, copy);
            } else {
                self.drop_frame(copy, DropReason::MulticastCopyLost);
            }
        }
        self.pipeline.outbox().clear_copies();
    }

    fn act(&mut self, verdict: Option<Verdict>, frame: PortFrame, since: Now) {
        match verdict {
            Some(Verdict::Transmit(port)) => self.transmit(port, frame),
            Some(Verdict::Handover(worker)) => self.hand_over(worker, frame),
            Some(Verdict::AwaitNeighbour { port, next_hop }) => {
                if let Err(frame) = self.hold.push(frame, (port, next_hop), since) {
                    self.drop_frame(frame, DropReason::NeighbourQueueFull);
                }
            }
            Some(Verdict::AwaitFragment { datagram, until }) => self.hold_fragment(frame, datagram, until),
            Some(Verdict::Drop(_) | Verdict::Consumed) | None => self.free(frame),
        }
    }

    /// Transmits a frame on an interface, through another worker if this one has no queue for the interface.
    fn transmit(&mut self, port: PortId, frame: PortFrame) {
        match self.egress.get(usize::from(port.0)) {
            Some(TransmitPath::Queue(_)) => self.transmit_here(port, frame),
            Some(TransmitPath::Via(worker)) => {
                let worker = *worker;
                self.pass_on(worker, Passed::Transmit(frame, port));
            }
            Some(TransmitPath::None) | None => self.drop_frame(frame, DropReason::PortDown),
        }
    }

    /// Transmits a frame on one of this worker's queues, or drops it. A frame is never passed to a further
    /// worker from here.
    fn transmit_here(&mut self, port: PortId, frame: PortFrame) {
        let at = usize::from(port.0);
        let (Some(TransmitPath::Queue(_)), Some(Some(segment))) =
            (self.egress.get(at), self.segments.get(at))
        else {
            return self.drop_frame(frame, DropReason::PortDown);
        };
        if let Err(frame) = self.queues[usize::from(self.place[at])].transmit(frame, segment.vlan) {
            self.drop_frame(frame, DropReason::TransmitFull);
        }
    }

    fn hand_over(&mut self, worker: u16, frame: PortFrame) {
        self.stats.handover_out += 1;
        self.pass_on(worker, Passed::Process(frame));
    }

    fn pass_on(&mut self, worker: u16, passed: Passed) {
        let other = worker != self.index;
        let ring = self.links.handover_out.get_mut(usize::from(worker)).filter(|_| other);
        let refused = match ring {
            Some(ring) => ring.push(passed).err().map(|rtrb::PushError::Full(p)| p),
            None => Some(passed),
        };
        match refused {
            None => self.touched |= 1 << worker,
            Some(passed) => {
                self.stats.handover_full += 1;
                self.drop_frame(passed.frame(), DropReason::HandoverFull);
            }
        }
    }

    pub(super) fn wake_touched(&mut self) {
        while self.touched != 0 {
            let worker = self.touched.trailing_zeros() as usize;
            self.touched &= self.touched - 1;
            self.links.bells[worker].ring();
        }
    }

    pub(super) fn drop_frame(&mut self, frame: PortFrame, reason: DropReason) {
        self.pipeline.dropped(&frame, reason);
        self.free(frame);
    }

    /// Returns a frame to the pool of the worker that owns it.
    pub(crate) fn free(&mut self, frame: PortFrame) {
        if self.own.contains(&self.area.number(&frame)) {
            self.pool.push(frame);
            return;
        }
        let home = usize::from(self.area.home(&frame));
        match self.links.return_out[home].push(frame) {
            Ok(()) => self.links.bells[home].ring_if_short(),
            // Unreachable: the return ring has a slot for every frame of the owner. The frame is not leaked
            // by keeping it in this worker's pool, because it returns to its owner the next time it is freed.
            Err(rtrb::PushError::Full(frame)) => {
                debug_assert!(false, "return ring full");
                self.pool.push(frame);
            }
        }
    }

    /// Frees the frames whose transmission has completed. Returns true if there were any.
    pub(super) fn take_sent(&mut self) -> bool {
        let mut any = false;
        let mut batch = std::mem::take(&mut self.batch);
        for i in 0..self.queues.len() {
            self.queues[i].io.complete(&mut batch);
            any |= !batch.is_empty();
            for frame in batch.drain(..) {
                self.free(frame);
            }
        }
        self.batch = batch;
        any
    }

    /// Moves this worker's frames that other workers have freed back into its pool.
    pub(super) fn take_returned(&mut self) {
        self.take_returned_into(|_, _| {});
    }

    pub(super) fn take_returned_into(&mut self, mut each: impl FnMut(&Area, &PortFrame)) {
        for ring in &mut self.links.return_in {
            let n = ring.slots();
            if n == 0 {
                continue;
            }
            if let Ok(chunk) = ring.read_chunk(n) {
                for frame in chunk {
                    each(&self.area, &frame);
                    self.pool.push(frame);
                }
            }
        }
    }

    pub(super) fn refill(&mut self) {
        let mut short = false;
        for queue in &mut self.queues {
            queue.io.fill(&mut self.pool);
            short |= queue.io.starved();
        }
        let short = short && self.pool.is_empty();
        self.stats.pool_empty += u64::from(short);
        self.links.bells[usize::from(self.index)].set_short_of_frames(short);
    }

    /// Reprocesses the frames that are waiting for neighbour resolution, and drops held frames and fragments
    /// that have timed out. Does nothing before `retry_at`.
    pub(super) fn try_held_again(&mut self, now: Now) {
        if self.hold.len() + self.fragments.len() == 0 || now < self.retry_at {
            return;
        }
        self.retry_at = Now(now.0 + RETRY_MS);
        self.give_fragments_up(now);
        let mut batch = std::mem::take(&mut self.batch);
        self.hold.take_expired(now, &mut batch);
        for frame in batch.drain(..) {
            self.pipeline.neighbour_failed(&frame, now);
            self.free(frame);
        }
        let mut since: ArrayVec<Now, BATCH_MAX> = ArrayVec::new();
        self.hold.take(&mut batch, &mut since);
        if !batch.is_empty() {
            self.pipeline.process(&mut batch, &mut self.verdicts, now);
        }
        for (i, frame) in batch.drain(..).enumerate() {
            let verdict = self.verdicts.get(i).copied();
            self.act(verdict, frame, since[i]);
        }
        self.batch = batch;
    }

    /// Drains the engine's outbox: transmits the packets that the engine generated, and applies the verdicts
    /// of those that it released from its queues.
    pub(super) fn send_outbox(&mut self, now: Now) {
        if self.pipeline.outbox().is_empty() {
            return;
        }
        self.pipeline.outbox_leaves();
        let outbox = self.pipeline.outbox();
        let mut written: ArrayVec<(OutboxFate, PortFrame), OUTBOX_PACKETS> = ArrayVec::new();
        for (fate, packet) in outbox.packets() {
            let Some(mut frame) = self.pool.pop() else {
                self.stats.outbox_dropped += 1;
                continue;
            };
            if frame.write(packet) {
                written.push((fate, frame));
            } else {
                self.pool.push(frame);
                self.stats.outbox_dropped += 1;
            }
        }
        outbox.clear();
        for (fate, frame) in written {
            match fate {
                OutboxFate::Leaves(port) => self.transmit(port, frame),
                OutboxFate::Returns(returned) => self.take_back(returned, frame, now),
            }
        }
    }

    fn take_back(&mut self, returned: Returned, mut frame: PortFrame, now: Now) {
        frame.set_port(returned.came_by);
        if let Some(note) = returned.note {
            frame.set_note(note);
        }
        self.act(Some(returned.verdict), frame, now);
    }

    pub(super) fn forward_events(&mut self) {
        let (sink, left_out) = (&mut self.sink, &mut self.stats.events_left_out);
        self.pipeline.take_events(&mut |event| {
            if !sink(event) {
                *left_out += 1;
            }
        });
    }
}
