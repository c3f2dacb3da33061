//! Frame handling in a worker: receiving, acting on verdicts, handing frames to other workers, transmitting,
//! and returning frames to their pools.

use super::bond::{ActiveMember, BondEgress};
use super::mesh::{HANDOVER_BURST, HandoverFrame};
use super::neighbour_queue::HELD_FRAME_RETRY_INTERVAL_MS;
use super::{TransmitPath, VLAN_TAG_LEN, Worker};
use crate::area::{PortFrame, UmemArea};
use crate::io::{FrameBatch, PacketIo};
use crate::pipeline::PacketPipeline;
use arrayvec::ArrayVec;
use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::engine::{
    BATCH_MAX, Frame, FrameCopyRequest, OUTBOX_CAPACITY, OutboxDisposition, PacketReturnedToWorker, Verdict,
};
use tidegate_dataplane::route::PortId;
use tidegate_dataplane::time::Now;

impl<P: PacketPipeline, Q: PacketIo> Worker<P, Q> {
    /// Receives and processes one batch, starting at a different queue on each call for fairness. Returns
    /// true if any frame was received.
    pub(super) fn receive_and_process_batch(&mut self, now: Now) -> bool {
        let n = self.queues.len();
        if n == 0 {
            return false;
        }
        // Other workers may have returned jumbo frames while this worker slept.
        if self.jumbo_pool.free_frames.len() < BATCH_MAX {
            self.reclaim_frames_freed_elsewhere();
        }
        self.rx_round_robin_index = (self.rx_round_robin_index + 1) % n;
        let mut batch: FrameBatch = FrameBatch::new();
        for i in 0..n {
            self.queues[(self.rx_round_robin_index + i) % n].receive(
                &mut batch,
                &mut self.jumbo_pool,
                &mut self.free_frames,
            );
            if batch.is_full() {
                break;
            }
        }
        let did_work = !batch.is_empty();
        self.process_batch(&mut batch, now);
        did_work
    }

    /// Processes at most one batch of frames that other workers handed over, and transmits the frames that
    /// they passed for sending. The handover rings take turns at being read first. Returns true if there was
    /// any frame.
    pub(super) fn process_handed_over_frames(&mut self, now: Now) -> bool {
        let n = self.inter_worker_rings.inbound_handover_rings.len();
        if n < 2 {
            return false;
        }
        // Empty rings get no turn, because the ring after them would otherwise be first more often.
        let next: usize = self.handover_round_robin_index + 1;
        let Some(first) = (next..n)
            .chain(0..next)
            .find(|&from| !self.inter_worker_rings.inbound_handover_rings[from].is_empty())
        else {
            return false;
        };
        self.handover_round_robin_index = first;
        let mut did_work = false;
        let mut batch: FrameBatch = FrameBatch::new();
        for i in 0..n {
            let from = (self.handover_round_robin_index + i) % n;
            // The loop needs a bound: frames passed for transmission do not fill the batch, and the other
            // worker may keep adding them.
            for _ in 0..HANDOVER_BURST {
                if batch.is_full() {
                    break;
                }
                match self.inter_worker_rings.inbound_handover_rings[from].pop() {
                    Ok(HandoverFrame::Process(frame)) => {
                        self.stats.frames_from_other_workers += 1;
                        batch.push(frame);
                    }
                    Ok(HandoverFrame::Transmit(frame, port)) => {
                        did_work = true;
                        self.stats.tx_for_other_workers += 1;
                        self.transmit_on_own_queue(port, frame);
                    }
                    Err(_) => break,
                }
            }
        }
        did_work |= !batch.is_empty();
        self.process_batch(&mut batch, now);
        did_work
    }

    /// Runs a batch through the engine and acts on the verdicts. Leaves the batch empty.
    pub(super) fn process_batch(&mut self, batch: &mut FrameBatch, now: Now) {
        if batch.is_empty() {
            return;
        }
        self.stats.batches_processed += 1;
        self.pipeline.process(batch, &mut self.verdicts, now);
        self.transmit_multicast_copies(batch);
        for (i, frame) in batch.drain(..).enumerate() {
            let verdict = self.verdicts.get(i).copied();
            self.apply_verdict(verdict, frame, now);
        }
        self.drain_engine_outbox(now);
    }

    /// Transmits copies of multicast frames that leave on more than one interface (J13). Copies are sent in
    /// batch order, so that packets are not reordered on any interface.
    fn transmit_multicast_copies(&mut self, batch: &FrameBatch) {
        for at in 0..self.pipeline.generated_packet_queue().extra_egress_copy_requests().len() {
            let FrameCopyRequest { frame_index, port, src_mac } =
                self.pipeline.generated_packet_queue().extra_egress_copy_requests()[at];
            let Some(original) = batch.get(usize::from(frame_index)) else { continue };
            let Some(mut copy) = self.jumbo_pool.copy_packet(original.data(), &mut self.free_frames) else {
                self.pipeline.count_drop(DropReason::MulticastCopyLost);
                continue;
            };
            if let Some(source) = copy.data_mut().get_mut(6..12) {
                source.copy_from_slice(&src_mac.0);
                self.transmit(port, copy);
            } else {
                self.drop_frame(copy, DropReason::MulticastCopyLost);
            }
        }
        self.pipeline.generated_packet_queue().clear_frame_copy_requests();
    }

    fn apply_verdict(&mut self, verdict: Option<Verdict>, frame: PortFrame, queued_at: Now) {
        match verdict {
            Some(Verdict::Transmit(port)) => self.transmit(port, frame),
            Some(Verdict::Handover(worker)) => self.hand_over_to_worker(worker, frame),
            Some(Verdict::AwaitNeighbour { port, next_hop }) => {
                if frame.is_jumbo()
                    && self.neighbour_queue.frames().filter(|held| held.is_jumbo()).count()
                        >= self.jumbo_pool.held_frame_limit
                {
                    self.drop_frame(frame, DropReason::NeighbourQueueFull);
                } else if let Some(frame) = self.neighbour_queue.push(frame, (port, next_hop), queued_at) {
                    self.drop_frame(frame, DropReason::NeighbourQueueFull);
                }
            }
            Some(Verdict::AwaitFragment { datagram, deadline }) => {
                self.hold_fragment(frame, datagram, deadline)
            }
            Some(Verdict::Drop(_) | Verdict::Consumed) | None => self.free_frame(frame),
        }
    }

    /// Transmits a frame on an interface, through another worker if this one has no queue for the interface.
    fn transmit(&mut self, port: PortId, frame: PortFrame) {
        match self.transmit_path_by_port.get(usize::from(port.0)) {
            Some(TransmitPath::Queue(_)) => self.transmit_on_own_queue(port, frame),
            Some(TransmitPath::Via(worker)) => {
                let worker = *worker;
                self.send_to_worker(worker, HandoverFrame::Transmit(frame, port));
            }
            Some(TransmitPath::None) | None => match self.choose_bond_member(port, &frame) {
                Some((ActiveMember { tx_queue_index: Some(queue), .. }, vlan)) => {
                    self.transmit_on_queue(queue, vlan, frame)
                }
                Some((ActiveMember { path: TransmitPath::Via(worker), .. }, _)) => {
                    self.send_to_worker(worker, HandoverFrame::Transmit(frame, port))
                }
                _ => self.drop_frame(frame, DropReason::PortDown),
            },
        }
    }

    /// Returns the bond member on which a frame leaves, and the interface's VLAN. Returns `None` if the
    /// interface is not on a bond in native mode, or if no member is active.
    fn choose_bond_member(&self, port: PortId, frame: &PortFrame) -> Option<(ActiveMember, u16)> {
        let bond: &BondEgress = self.bond_egress_by_port.get(usize::from(port.0))?.as_ref()?;
        Some((bond.choose_member(frame.data())?, bond.vlan))
    }

    /// Transmits a frame on one of this worker's queues, or drops it. A frame is never passed to a further
    /// worker from here.
    fn transmit_on_own_queue(&mut self, port: PortId, frame: PortFrame) {
        let at = usize::from(port.0);
        let (queue, vlan): (usize, u16) =
            match (self.transmit_path_by_port.get(at), self.device_and_vlan_by_port.get(at)) {
                (Some(TransmitPath::Queue(_)), Some(Some(segment))) => {
                    (usize::from(self.tx_queue_index_by_port[at]), segment.vlan)
                }
                _ => match self.choose_bond_member(port, &frame) {
                    Some((ActiveMember { tx_queue_index: Some(queue), .. }, vlan)) => (queue, vlan),
                    _ => return self.drop_frame(frame, DropReason::PortDown),
                },
            };
        self.transmit_on_queue(queue, vlan, frame);
    }

    /// Transmits a frame on `self.queues[queue]`, or drops it.
    #[inline]
    fn transmit_on_queue(&mut self, queue: usize, vlan: u16, frame: PortFrame) {
        // A socket can only send ordinary frames of its worker's area. An in-process port has no descriptor,
        // and copies every packet itself.
        let is_foreign: bool = !self.owns_frame(&frame) && self.queues[queue].packet_io.fd().is_some();
        if is_foreign || (vlan != 0 && frame.data().len() + VLAN_TAG_LEN > frame.capacity()) {
            self.transmit_copy_on_queue(queue, vlan, frame);
        } else if let Err(frame) = self.queues[queue].transmit(frame, vlan) {
            self.drop_frame(frame, DropReason::TransmitFull);
        }
    }

    /// Transmits a packet from one or more free frames of this worker, and frees the original. Counts a drop if
    /// too few frames are free or the queue refuses them.
    fn transmit_copy_on_queue(&mut self, queue: usize, vlan: u16, original: PortFrame) {
        if !original.is_jumbo() && original.data().len() + VLAN_TAG_LEN <= original.capacity() {
            if let Some(copy) = self.move_to_own_frame(original)
                && let Err(copy) = self.queues[queue].transmit(copy, vlan)
            {
                self.drop_frame(copy, DropReason::TransmitFull);
            }
        } else if self.queues[queue].transmit_copy(original.data(), vlan, &mut self.free_frames) {
            self.free_frame(original);
        } else {
            self.drop_frame(original, DropReason::TransmitFull);
        }
    }

    /// Copies another worker's frame into a free frame of this worker, and frees the original. Returns `None`
    /// and counts a drop if no frame is free.
    fn move_to_own_frame(&mut self, original: PortFrame) -> Option<PortFrame> {
        if let Some(mut copy) = self.free_frames.pop() {
            if copy.copy_from(&original) {
                self.free_frame(original);
                return Some(copy);
            }
            self.free_frames.push(copy);
        }
        self.stats.loops_with_empty_buffer_pool += 1;
        self.drop_frame(original, DropReason::TransmitFull);
        None
    }

    /// Returns true if the frame is an ordinary frame of this worker's area.
    #[inline]
    fn owns_frame(&self, frame: &PortFrame) -> bool {
        self.owned_frame_numbers.contains(&self.umem_area.frame_number(frame))
    }

    fn hand_over_to_worker(&mut self, worker: u16, frame: PortFrame) {
        self.stats.frames_to_other_workers += 1;
        self.send_to_worker(worker, HandoverFrame::Process(frame));
    }

    fn send_to_worker(&mut self, worker: u16, handover: HandoverFrame) {
        let is_other_worker = worker != self.worker_index;
        match if is_other_worker {
            self.inter_worker_rings.hand_over(worker, handover)
        } else {
            Err(handover)
        } {
            Ok(()) => self.workers_to_wake_mask |= 1 << worker,
            Err(handover) => {
                self.stats.handover_ring_full += 1;
                self.drop_frame(handover.into_frame(), DropReason::HandoverFull);
            }
        }
    }

    pub(super) fn wake_pending_workers(&mut self) {
        while self.workers_to_wake_mask != 0 {
            let worker = self.workers_to_wake_mask.trailing_zeros() as usize;
            self.workers_to_wake_mask &= self.workers_to_wake_mask - 1;
            self.inter_worker_rings.wakers[worker].wake();
        }
    }

    pub(super) fn drop_frame(&mut self, frame: PortFrame, reason: DropReason) {
        self.pipeline.on_frame_dropped(&frame, reason);
        self.free_frame(frame);
    }

    /// Returns a frame to the pool of the worker that owns it.
    pub(crate) fn free_frame(&mut self, frame: PortFrame) {
        if self.owns_frame(&frame) {
            self.free_frames.push(frame);
            return;
        }
        let owner = usize::from(self.umem_area.owning_worker(&frame));
        if owner == usize::from(self.worker_index) {
            return self.jumbo_pool.release(frame, &mut self.free_frames);
        }
        self.inter_worker_rings.return_frame(owner, frame);
    }

    /// Frees the frames whose transmission has completed. Returns true if there were any.
    pub(super) fn reclaim_sent_frames(&mut self) -> bool {
        let mut did_work = false;
        let mut batch: FrameBatch = FrameBatch::new();
        for i in 0..self.queues.len() {
            self.queues[i].packet_io.reap_completions(&mut batch);
            did_work |= !batch.is_empty();
            for frame in batch.drain(..) {
                self.free_frame(frame);
            }
        }
        did_work
    }

    /// Moves this worker's frames that other workers have freed back into its pool.
    pub(super) fn reclaim_frames_freed_elsewhere(&mut self) {
        self.reclaim_frames_freed_elsewhere_with(|_, _| {});
    }

    pub(super) fn reclaim_frames_freed_elsewhere_with(
        &mut self,
        mut on_frame: impl FnMut(&UmemArea, &PortFrame),
    ) {
        for ring in &mut self.inter_worker_rings.freed_frame_consumers {
            let n = ring.slots();
            if n == 0 {
                continue;
            }
            if let Ok(chunk) = ring.read_chunk(n) {
                for frame in chunk {
                    on_frame(&self.umem_area, &frame);
                    self.jumbo_pool.release(frame, &mut self.free_frames);
                }
            }
        }
    }

    pub(super) fn refill_rx_buffers(&mut self) {
        let reserve: usize = self.tx_reserve();
        let mut is_starved = false;
        for queue in &mut self.queues {
            queue.packet_io.refill_rx_buffers(&mut self.free_frames, reserve);
            is_starved |= queue.packet_io.is_low_on_rx_buffers();
        }
        let is_starved = is_starved && self.free_frames.len() <= reserve;
        self.stats.loops_with_empty_buffer_pool += u64::from(is_starved);
        self.inter_worker_rings.wakers[usize::from(self.worker_index)].set_short_of_frames(is_starved);
    }

    /// Reprocesses the frames that are waiting for neighbour resolution, and drops held frames and fragments
    /// that have timed out. Does nothing before `retry_held_frames_at`.
    pub(super) fn retry_held_frames(&mut self, now: Now) {
        if self.neighbour_queue.len() + self.fragment_queue.len() == 0 || now < self.retry_held_frames_at {
            return;
        }
        self.retry_held_frames_at = Now(now.0 + HELD_FRAME_RETRY_INTERVAL_MS);
        self.drop_expired_fragments(now);
        while let Some(frame) = self.neighbour_queue.pop_expired(now) {
            self.pipeline.on_neighbour_resolution_failed(&frame, now);
            self.free_frame(frame);
            self.drain_engine_outbox(now);
        }
        // Frames that must wait longer return to the end of the queue, so one full round keeps their order.
        let (mut batch, held): (FrameBatch, usize) = (FrameBatch::new(), self.neighbour_queue.len());
        for retried in (0..held).step_by(BATCH_MAX) {
            let queued_at = self.neighbour_queue.take_batch((held - retried).min(BATCH_MAX), &mut batch);
            self.pipeline.process(&mut batch, &mut self.verdicts, now);
            for (i, frame) in batch.drain(..).enumerate() {
                let verdict = self.verdicts.get(i).copied();
                self.apply_verdict(verdict, frame, queued_at[i]);
            }
            self.drain_engine_outbox(now);
        }
    }

    /// Drains the engine's outbox: transmits the packets that the engine generated, and applies the verdicts
    /// of those that it released from its queues.
    pub(super) fn drain_engine_outbox(&mut self, now: Now) {
        if self.pipeline.generated_packet_queue().is_empty() {
            return;
        }
        self.pipeline.before_outbox_transmit();
        let outbox = self.pipeline.generated_packet_queue();
        let mut written: ArrayVec<(OutboxDisposition, PortFrame), OUTBOX_CAPACITY> = ArrayVec::new();
        for (disposition, packet) in outbox.packets_with_disposition() {
            match self.jumbo_pool.copy_packet(packet, &mut self.free_frames) {
                Some(frame) => written.push((disposition, frame)),
                None => self.stats.outbox_dropped += 1,
            }
        }
        outbox.clear();
        for (disposition, frame) in written.drain(..) {
            match disposition {
                OutboxDisposition::Transmit(port) => self.transmit(port, frame),
                OutboxDisposition::ReturnToWorker(returned) => {
                    self.dispatch_packet_returned_by_engine(returned, frame, now)
                }
            }
        }
    }

    fn dispatch_packet_returned_by_engine(
        &mut self,
        returned: PacketReturnedToWorker,
        mut frame: PortFrame,
        now: Now,
    ) {
        frame.set_port(returned.ingress);
        if let Some(ports) = returned.fragment_ports {
            frame.set_fragment_ports(ports);
        }
        self.apply_verdict(Some(returned.verdict), frame, now);
    }

    pub(super) fn send_events_to_control_plane(&mut self) {
        let (sink, events_dropped) = (&mut self.event_sink, &mut self.stats.events_dropped);
        self.pipeline.take_events(&mut |event| {
            if !sink(event) {
                *events_dropped += 1;
            }
        });
    }
}
