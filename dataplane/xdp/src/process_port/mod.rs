//! In-process ports: virtual interfaces whose other end is in this process. The tunnel gateway exchanges
//! packets with the workers through such ports (B1).
//!
//! Each worker has a queue with one packet ring per direction. Packets are copied, so packet buffers never
//! leave the workers.

mod ring;

use crate::area::{Area, PortFrame};
use crate::io::{Batch, PacketIo};
use crate::stats::QueueStats;
use crate::worker::Bell;
use ring::{PacketReader, PacketWriter, ring};
use std::os::fd::RawFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use tidegate_dataplane::addr::Mac;
use tidegate_dataplane::engine::Frame;

/// Ring size per worker and direction: about 400 full-size packets.
const RING_BYTES: usize = 512 << 10;
/// Free bytes that the ring to a worker must have for [`ProcessPort::has_room`] to return true, and for a
/// waiting producer to be woken.
const ROOM: usize = RING_BYTES / 4;
/// Number of receive buffers that a queue keeps: two batches.
const FRAMES_KEPT: usize = 128;
/// Length of an Ethernet header in bytes.
const ETHERNET: usize = 14;

/// The MAC addresses of the two ends of an in-process port.
#[derive(Clone, Copy, Debug)]
pub struct ProcessMacs {
    /// The MAC address of the workers' end.
    pub port: Mac,
    /// The MAC address of the other end.
    pub far_end: Mac,
}

/// Callbacks that wake the other end of an in-process port. Workers call them, so they must not block.
pub trait FarEnd: Send + Sync + 'static {
    /// Signals that packets from `worker` are ready to be received.
    fn has_packets(&self, worker: usize);
    /// Signals that the ring to `worker`, which was too full, has free space again.
    fn has_room(&self, worker: usize);
}

/// The rings to and from one worker, as seen from the far end of the port, such as the tunnel gateway.
struct FarQueue {
    to_port: Mutex<PacketWriter>,
    from_port: Mutex<PacketReader>,
    /// Set while a producer waits for free space in `to_port`.
    is_awaited: Arc<AtomicBool>,
}

/// The handle through which the other end of an in-process port exchanges IP packets with the workers.
pub struct ProcessPort {
    queues: Vec<FarQueue>,
    bells: Arc<[Bell]>,
}

impl ProcessPort {
    /// Creates the port and one queue per worker.
    pub(crate) fn new(
        area: &Arc<Area>,
        bells: &Arc<[Bell]>,
        macs: ProcessMacs,
        far_end: &Arc<dyn FarEnd>,
    ) -> (ProcessPort, Vec<ProcessQueue>) {
        let make = |(worker, _)| {
            let ((to_port, arrivals), (departures, from_port)) = (ring(RING_BYTES), ring(RING_BYTES));
            let is_awaited = Arc::<AtomicBool>::default();
            let queue = ProcessQueue {
                worker,
                area: area.clone(),
                macs,
                arrivals,
                departures,
                far_end: far_end.clone(),
                is_awaited: is_awaited.clone(),
                free: Vec::with_capacity(FRAMES_KEPT),
                sent: Vec::with_capacity(FRAMES_KEPT),
                has_sent: false,
                stats: QueueStats::default(),
            };
            (FarQueue { to_port: Mutex::new(to_port), from_port: Mutex::new(from_port), is_awaited }, queue)
        };
        let (far, near) = bells.iter().enumerate().map(make).unzip();
        (ProcessPort { queues: far, bells: bells.clone() }, near)
    }

    /// Returns the number of workers, each of which has one queue.
    pub fn workers(&self) -> usize {
        self.queues.len()
    }

    /// Queues an IP packet, the concatenation of `parts`, for a worker. Returns false if the ring is full.
    /// Call [`ProcessPort::wake`] after the last packet of a batch.
    pub fn send(&self, worker: usize, parts: [&[u8]; 2]) -> bool {
        let Some(queue) = self.queues.get(worker) else { return false };
        queue.to_port.lock().unwrap_or_else(PoisonError::into_inner).push(parts)
    }

    /// Returns true if at least a quarter of the ring to `worker` is free. Otherwise, [`FarEnd::has_room`] is
    /// called once that much is free.
    pub fn has_room(&self, worker: usize) -> bool {
        let Some(queue) = self.queues.get(worker) else { return true };
        let to_port = queue.to_port.lock().unwrap_or_else(PoisonError::into_inner);
        if to_port.room() >= ROOM {
            return true;
        }
        queue.is_awaited.store(true, Ordering::SeqCst);
        // Check again: the worker may have drained the ring before it could see the flag.
        to_port.room() >= ROOM
    }

    /// Wakes a worker, if it is asleep, to process queued packets.
    pub fn wake(&self, worker: usize) {
        if let Some(bell) = self.bells.get(worker) {
            bell.ring();
        }
    }

    /// Copies the next IP packet from a worker into `out` and returns its length, or `None` if there is no
    /// packet. A packet that does not fit is discarded and reported with length 0.
    pub fn receive(&self, worker: usize, out: &mut [u8]) -> Option<usize> {
        let queue = self.queues.get(worker)?;
        queue.from_port.lock().unwrap_or_else(PoisonError::into_inner).pop(out)
    }
}

/// A worker's queue on an in-process port.
pub struct ProcessQueue {
    worker: usize,
    area: Arc<Area>,
    macs: ProcessMacs,
    arrivals: PacketReader,
    departures: PacketWriter,
    far_end: Arc<dyn FarEnd>,
    is_awaited: Arc<AtomicBool>,
    /// Empty receive buffers.
    free: Vec<PortFrame>,
    /// Transmitted frames that have been copied to the ring, and whose buffers `complete` has not yet
    /// returned to the worker.
    sent: Vec<PortFrame>,
    has_sent: bool,
    stats: QueueStats,
}

impl ProcessQueue {
    /// Copies the next packet into `frame` behind an Ethernet header. Returns the frame length, or `None` if
    /// the ring is empty. A packet that does not fit is discarded, and yields a frame with only the header.
    fn take(&mut self, frame: &mut PortFrame) -> Option<usize> {
        frame.set_len(frame.capacity());
        let data = frame.data_mut();
        let length = self.arrivals.pop(data.get_mut(ETHERNET..)?)?;
        let (header, packet) = data.split_first_chunk_mut::<ETHERNET>()?;
        header[..6].copy_from_slice(&self.macs.port.0);
        header[6..12].copy_from_slice(&self.macs.far_end.0);
        let is_v6 = packet.first().is_some_and(|first| first >> 4 == 6);
        header[12..].copy_from_slice(if is_v6 { &[0x86, 0xdd] } else { &[0x08, 0x00] });
        Some(ETHERNET + length)
    }
}

impl PacketIo for ProcessQueue {
    fn receive(&mut self, out: &mut Batch) {
        let before = out.len();
        while !out.is_full() && !self.arrivals.is_empty() {
            let Some(mut frame) = self.free.pop() else {
                self.stats.fill_empty += 1;
                break;
            };
            let Some(length) = self.take(&mut frame) else {
                self.free.push(frame);
                break;
            };
            frame.set_len(length);
            self.stats.rx_packets += 1;
            self.stats.rx_bytes += length as u64;
            out.push(frame);
        }
        let has_room = self.arrivals.len() <= RING_BYTES - ROOM;
        if out.len() > before && has_room && self.is_awaited.load(Ordering::SeqCst) {
            self.is_awaited.store(false, Ordering::SeqCst);
            self.far_end.has_room(self.worker);
        }
    }

    fn transmit(&mut self, frame: PortFrame) -> Result<(), PortFrame> {
        let packet = frame.data().get(ETHERNET..).unwrap_or_default();
        if !self.departures.push([packet, &[]]) {
            self.stats.tx_full += 1;
            return Err(frame);
        }
        self.has_sent = true;
        self.stats.tx_packets += 1;
        self.stats.tx_bytes += frame.data().len() as u64;
        self.sent.push(frame);
        Ok(())
    }

    fn flush(&mut self) {
        if std::mem::take(&mut self.has_sent) {
            self.far_end.has_packets(self.worker);
        }
    }

    fn complete(&mut self, out: &mut Batch) {
        let n = self.sent.len().min(out.remaining_capacity());
        out.extend(self.sent.drain(self.sent.len() - n..));
    }

    fn fill(&mut self, pool: &mut Vec<PortFrame>) {
        let n = FRAMES_KEPT.saturating_sub(self.free.len()).min(pool.len());
        self.free.extend(pool.drain(pool.len() - n..));
    }

    fn limit(&mut self, _: u32) {}

    fn starved(&self) -> bool {
        self.free.is_empty()
    }

    fn busy(&self) -> bool {
        !self.sent.is_empty()
    }

    fn has_mail(&self) -> bool {
        !self.arrivals.is_empty()
    }

    fn fd(&self) -> Option<RawFd> {
        None
    }

    fn stats(&mut self) -> QueueStats {
        self.stats
    }

    fn each_frame(&self, report: &mut dyn FnMut(u32)) {
        for frame in self.free.iter().chain(&self.sent) {
            report(self.area.number(frame));
        }
    }

    fn frames(&self) -> u32 {
        (self.free.len() + self.sent.len()) as u32
    }

    fn close(self) -> Vec<PortFrame> {
        self.free.into_iter().chain(self.sent).collect()
    }
}

#[cfg(test)]
mod tests;
