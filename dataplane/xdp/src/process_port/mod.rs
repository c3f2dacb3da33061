//! In-process ports: virtual interfaces whose other end is in this process. The tunnel gateway exchanges
//! packets with the workers through such ports (B1).
//!
//! Each worker has a queue with one packet ring per direction. Packets are copied, so packet buffers never
//! leave the workers.

mod ring;

use crate::area::{JUMBO_FRAME_CAPACITY, PortFrame, UmemArea};
use crate::io::{FrameBatch, PacketIo};
use crate::stats::QueueStats;
use crate::worker::WorkerWaker;
use ring::{PacketReader, PacketWriter, packet_ring};
use std::os::fd::RawFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use tidegate_dataplane::addr::Mac;
use tidegate_dataplane::engine::Frame;

/// Ring size per worker and direction: about 400 full-size packets.
const RING_BYTES: usize = 512 << 10;
/// Free bytes that the ring to a worker must have for [`InProcessPort::poll_send_space`] to return true, and
/// for a waiting producer to be woken.
const MIN_FREE_SEND_RING_BYTES: usize = RING_BYTES / 4;
/// Number of receive buffers that a queue keeps: two batches.
const RX_BUFFER_COUNT: usize = 128;
/// Length of an Ethernet header in bytes.
const ETHERNET_HEADER_LEN: usize = 14;

/// The MAC addresses of the two ends of an in-process port.
#[derive(Clone, Copy, Debug)]
pub struct InProcessPortMacs {
    /// The MAC address of the workers' end.
    pub worker_end: Mac,
    /// The MAC address of the other end.
    pub far_end: Mac,
}

/// Callbacks into the other end of an in-process port. Workers call them, so they must not block.
pub trait FarEndWaker: Send + Sync + 'static {
    /// Signals that packets from `worker` are ready to be received.
    fn notify_packets_ready(&self, worker: usize);
    /// Signals that the ring to `worker`, which was too full, has free space again.
    fn notify_space_available(&self, worker: usize);
    /// Returns true if this IP packet must leave half of the ring to other packets.
    fn is_low_priority(&self, _packet: &[u8]) -> bool {
        false
    }
}

/// The rings to and from one worker, as seen from the far end of the port, such as the tunnel gateway.
struct FarEndQueue {
    to_worker: Mutex<PacketWriter>,
    from_worker: Mutex<PacketReader>,
    /// Set while a producer waits for free space in `to_worker`.
    is_far_end_awaiting_space: Arc<AtomicBool>,
}

/// The handle through which the other end of an in-process port exchanges IP packets with the workers.
pub struct InProcessPort {
    queues: Vec<FarEndQueue>,
    worker_wakers: Arc<[WorkerWaker]>,
}

impl InProcessPort {
    /// Creates the port and one queue per worker.
    pub(crate) fn new(
        area: &Arc<UmemArea>,
        wakers: &Arc<[WorkerWaker]>,
        macs: InProcessPortMacs,
        far_end_waker: &Arc<dyn FarEndWaker>,
    ) -> (InProcessPort, Vec<InProcessQueue>) {
        let create_queues = |(worker_index, _)| {
            let ((to_worker, rx_ring), (tx_ring, from_worker)) =
                (packet_ring(RING_BYTES), packet_ring(RING_BYTES));
            let is_far_end_awaiting_space = Arc::<AtomicBool>::default();
            let queue = InProcessQueue {
                worker_index,
                umem_area: area.clone(),
                macs,
                rx_ring,
                tx_ring,
                far_end_waker: far_end_waker.clone(),
                is_far_end_awaiting_space: is_far_end_awaiting_space.clone(),
                free_frames: Vec::with_capacity(RX_BUFFER_COUNT),
                sent_frames: Vec::with_capacity(RX_BUFFER_COUNT),
                must_notify_far_end: false,
                stats: QueueStats::default(),
            };
            (
                FarEndQueue {
                    to_worker: Mutex::new(to_worker),
                    from_worker: Mutex::new(from_worker),
                    is_far_end_awaiting_space,
                },
                queue,
            )
        };
        let (far_end_queues, worker_queues) = wakers.iter().enumerate().map(create_queues).unzip();
        (InProcessPort { queues: far_end_queues, worker_wakers: wakers.clone() }, worker_queues)
    }

    /// Returns the number of workers, each of which has one queue.
    pub fn worker_count(&self) -> usize {
        self.queues.len()
    }

    /// Queues an IP packet, the concatenation of `parts`, for a worker. Returns false if the ring is full.
    /// Call [`InProcessPort::wake_worker`] after the last packet of a batch.
    pub fn send(&self, worker: usize, parts: [&[u8]; 2]) -> bool {
        let Some(queue) = self.queues.get(worker) else { return false };
        queue.to_worker.lock().unwrap_or_else(PoisonError::into_inner).push(parts)
    }

    /// Returns true if at least a quarter of the ring to `worker` is free. Otherwise,
    /// [`FarEndWaker::notify_space_available`] is called once that much is free.
    pub fn poll_send_space(&self, worker: usize) -> bool {
        let Some(queue) = self.queues.get(worker) else { return true };
        let to_worker = queue.to_worker.lock().unwrap_or_else(PoisonError::into_inner);
        if to_worker.free_bytes() >= MIN_FREE_SEND_RING_BYTES {
            return true;
        }
        queue.is_far_end_awaiting_space.store(true, Ordering::SeqCst);
        // Check again: the worker may have drained the ring before it could see the flag.
        to_worker.free_bytes() >= MIN_FREE_SEND_RING_BYTES
    }

    /// Wakes a worker, if it is asleep, to process queued packets.
    pub fn wake_worker(&self, worker: usize) {
        if let Some(waker) = self.worker_wakers.get(worker) {
            waker.wake();
        }
    }

    /// Copies the next IP packet from a worker into `out` and returns its length, or `None` if there is no
    /// packet. A packet that does not fit is discarded and reported with length 0.
    pub fn receive(&self, worker: usize, out: &mut [u8]) -> Option<usize> {
        let queue = self.queues.get(worker)?;
        queue.from_worker.lock().unwrap_or_else(PoisonError::into_inner).pop(out)
    }
}

/// A worker's queue on an in-process port.
pub struct InProcessQueue {
    worker_index: usize,
    umem_area: Arc<UmemArea>,
    macs: InProcessPortMacs,
    rx_ring: PacketReader,
    tx_ring: PacketWriter,
    far_end_waker: Arc<dyn FarEndWaker>,
    is_far_end_awaiting_space: Arc<AtomicBool>,
    /// Empty receive buffers.
    free_frames: Vec<PortFrame>,
    /// Transmitted frames that have been copied to the ring, and whose buffers `reap_completions` has not yet
    /// returned to the worker.
    sent_frames: Vec<PortFrame>,
    must_notify_far_end: bool,
    stats: QueueStats,
}

impl InProcessQueue {
    /// Copies the next packet into `data` behind an Ethernet header. Returns the frame length, or `None` if
    /// the ring is empty. A packet that does not fit is discarded, and yields a frame with only the header.
    fn read_packet(&mut self, data: &mut [u8]) -> Option<usize> {
        let length = self.rx_ring.pop(data.get_mut(ETHERNET_HEADER_LEN..)?)?;
        let (header, packet) = data.split_first_chunk_mut::<ETHERNET_HEADER_LEN>()?;
        header[..6].copy_from_slice(&self.macs.worker_end.0);
        header[6..12].copy_from_slice(&self.macs.far_end.0);
        let is_v6 = packet.first().is_some_and(|first| first >> 4 == 6);
        header[12..].copy_from_slice(if is_v6 { &[0x86, 0xdd] } else { &[0x08, 0x00] });
        Some(ETHERNET_HEADER_LEN + length)
    }

    /// Appends the next packet to `out` as one frame, and returns its length. Returns `None` if the ring is
    /// empty or no receive buffer is free.
    fn receive_whole(&mut self, out: &mut FrameBatch) -> Option<usize> {
        let mut frame: PortFrame = self.free_frames.pop()?;
        frame.set_len(frame.capacity());
        let Some(length) = self.read_packet(frame.data_mut()) else {
            self.free_frames.push(frame);
            return None;
        };
        frame.set_len(length);
        frame.set_continued(false);
        out.push(frame);
        Some(length)
    }

    /// Appends the next packet to `out` in `part_count` parts, and returns its length. That many receive
    /// buffers must be free, and `out` must have space for them.
    #[inline(never)]
    fn receive_in_parts(&mut self, out: &mut FrameBatch, part_count: usize) -> Option<usize> {
        let mut data: [u8; JUMBO_FRAME_CAPACITY] = [0; JUMBO_FRAME_CAPACITY];
        let length: usize = self.read_packet(&mut data)?;
        for (at, chunk) in data[..length].chunks(self.umem_area.frame_capacity()).enumerate() {
            let mut part: PortFrame = self.free_frames.pop()?;
            part.write(chunk);
            part.set_continued(at + 1 < part_count);
            out.push(part);
        }
        Some(length)
    }
}

impl PacketIo for InProcessQueue {
    fn receive(&mut self, out: &mut FrameBatch) {
        let before = out.len();
        while let Some(packet_len) = self.rx_ring.peek_len() {
            let frame_len: usize = ETHERNET_HEADER_LEN + packet_len;
            let capacity: usize = self.umem_area.frame_capacity();
            let is_jumbo: bool = frame_len > capacity && frame_len <= JUMBO_FRAME_CAPACITY;
            let part_count: usize = if is_jumbo { frame_len.div_ceil(capacity) } else { 1 };
            if out.remaining_capacity() < part_count {
                break;
            }
            if self.free_frames.len() < part_count {
                self.stats.fill_ring_empty += 1;
                break;
            }
            let received: Option<usize> =
                if is_jumbo { self.receive_in_parts(out, part_count) } else { self.receive_whole(out) };
            let Some(length) = received else { break };
            self.stats.rx_packets += 1;
            self.stats.rx_bytes += length as u64;
        }
        let has_space = self.rx_ring.queued_bytes() <= RING_BYTES - MIN_FREE_SEND_RING_BYTES;
        if out.len() > before && has_space && self.is_far_end_awaiting_space.load(Ordering::SeqCst) {
            self.is_far_end_awaiting_space.store(false, Ordering::SeqCst);
            self.far_end_waker.notify_space_available(self.worker_index);
        }
    }

    fn transmit(&mut self, frame: PortFrame) -> Result<(), PortFrame> {
        let packet = frame.data().get(ETHERNET_HEADER_LEN..).unwrap_or_default();
        let is_shed: bool =
            self.tx_ring.free_bytes() < RING_BYTES / 2 && self.far_end_waker.is_low_priority(packet);
        if is_shed || !self.tx_ring.push([packet, &[]]) {
            self.stats.tx_ring_full += 1;
            return Err(frame);
        }
        self.must_notify_far_end = true;
        self.stats.tx_packets += 1;
        self.stats.tx_bytes += frame.data().len() as u64;
        self.sent_frames.push(frame);
        Ok(())
    }

    /// Large packets are received in parts. `transmit` takes them whole, in a jumbo frame.
    fn is_multi_buffer(&self) -> bool {
        true
    }

    fn flush(&mut self) {
        if std::mem::take(&mut self.must_notify_far_end) {
            self.far_end_waker.notify_packets_ready(self.worker_index);
        }
    }

    fn reap_completions(&mut self, out: &mut FrameBatch) {
        let n = self.sent_frames.len().min(out.remaining_capacity());
        out.extend(self.sent_frames.drain(self.sent_frames.len() - n..));
    }

    fn refill_rx_buffers(&mut self, pool: &mut Vec<PortFrame>, reserve: usize) {
        let n =
            RX_BUFFER_COUNT.saturating_sub(self.free_frames.len()).min(pool.len().saturating_sub(reserve));
        self.free_frames.extend(pool.drain(pool.len() - n..));
    }

    fn set_held_frame_limit(&mut self, _: u32) {}

    fn is_low_on_rx_buffers(&self) -> bool {
        self.free_frames.is_empty()
    }

    fn has_unpollable_work(&self) -> bool {
        !self.sent_frames.is_empty()
    }

    fn has_pending_input(&self) -> bool {
        !self.rx_ring.is_empty()
    }

    fn fd(&self) -> Option<RawFd> {
        None
    }

    fn stats(&mut self) -> QueueStats {
        self.stats
    }

    fn for_each_held_frame(&self, report: &mut dyn FnMut(u32)) {
        for frame in self.free_frames.iter().chain(&self.sent_frames) {
            report(self.umem_area.frame_number(frame));
        }
    }

    fn held_frame_count(&self) -> u32 {
        (self.free_frames.len() + self.sent_frames.len()) as u32
    }

    fn close(self) -> Vec<PortFrame> {
        self.free_frames.into_iter().chain(self.sent_frames).collect()
    }
}

#[cfg(test)]
mod tests;
