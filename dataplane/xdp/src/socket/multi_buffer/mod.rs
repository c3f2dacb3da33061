//! An AF_XDP socket whose packets may span several frames (`XDP_USE_SG`), for interfaces with a jumbo MTU.
//!
//! `afxdp` can neither bind such a socket nor access the options of a descriptor, so this module maps the rings
//! itself. The socket is always in copy mode.

mod bind;
mod lent;
mod ring;

pub use bind::kernel_supports_multi_buffer;

use super::{DEFAULT_FRAMES_PER_KICK, MIN_REFILL_FRAMES, REBIND_BACKOFF_MS, RingSizes};
use crate::area::{PortFrame, WorkerArea, raw_frame_number};
use crate::error::PortError;
use crate::io::{FrameBatch, PARTS_MAX, PacketIo};
use crate::port::InterfaceInfo;
use crate::stats::{QueueStats, SocketRingState};
use crate::sys::{self, KickResult, XdpStatistics};
use arrayvec::ArrayVec;
use bind::RawSocket;
use lent::LentFrames;
use ring::{Descriptor, XDP_PKT_CONTD};
use rustix::io::Errno;
use std::io;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::sync::Arc;
use std::time::Duration;
use tidegate_dataplane::engine::{BATCH_MAX, Frame};

/// A bound multi-buffer socket with its rings.
pub struct MultiBufferQueue {
    socket: RawSocket,
    area: Arc<WorkerArea>,
    lent: LentFrames,
    ring_sizes: RingSizes,
    /// The number of frames to keep lent to the kernel for receiving.
    rx_buffer_target: u32,
    rx_buffers_lent: u32,
    max_tx_in_flight: u32,
    /// The number of frames that were accepted for transmission and have not completed.
    tx_in_flight: u32,
    tx_completed: u64,
    /// The number of frames that were accepted for transmission since the last flush.
    tx_staged: u32,
    /// True if the kernel may not have sent all frames in the transmit ring.
    needs_kick: bool,
    /// The frames of dropped packets, which `reap_completions` returns to the worker.
    discarded: Vec<PortFrame>,
    stats: QueueStats,
}

impl MultiBufferQueue {
    /// Binds a socket to a queue of an interface that has Tidegate's XDP program, retrying while the queue is
    /// busy. The socket registers `area`. `frames` must be of that area and fit the fill ring, into which they
    /// go. On failure, all frames are returned with the error.
    pub fn open(
        area: &Arc<WorkerArea>,
        device: &InterfaceInfo,
        queue: u32,
        ring_sizes: RingSizes,
        mut frames: Vec<PortFrame>,
    ) -> Result<MultiBufferQueue, (PortError, Vec<PortFrame>)> {
        let socket: RawSocket = match RawSocket::new(area, ring_sizes) {
            Ok(socket) => socket,
            Err(source) => {
                return Err((PortError::UmemSetupFailed { name: device.name.clone(), source }, frames));
            }
        };
        let mut opened: MultiBufferQueue = MultiBufferQueue {
            socket,
            area: Arc::clone(area),
            lent: LentFrames::new(area),
            ring_sizes,
            rx_buffer_target: ring_sizes.fill_ring_size,
            rx_buffers_lent: 0,
            max_tx_in_flight: ring_sizes.tx,
            tx_in_flight: 0,
            tx_completed: 0,
            tx_staged: 0,
            needs_kick: false,
            discarded: Vec::new(),
            stats: QueueStats::default(),
        };
        opened.refill_rx_buffers(&mut frames, 0);
        opened.discarded = frames;
        match opened.bind_with_retries(device.ifindex, queue) {
            Ok(()) => Ok(opened),
            Err(source) => {
                Err((PortError::BindFailed { name: device.name.clone(), queue, source }, opened.close()))
            }
        }
    }

    fn bind_with_retries(&self, ifindex: u32, queue: u32) -> io::Result<()> {
        let mut waits: std::slice::Iter<'_, u64> = REBIND_BACKOFF_MS.iter();
        while let Err(error) = self.socket.bind_to_queue(ifindex, queue) {
            match waits.next() {
                Some(ms) if error == Errno::BUSY => std::thread::sleep(Duration::from_millis(*ms)),
                _ => return Err(error.into()),
            }
        }
        sys::set_tx_budget(self.socket.fd.as_fd(), self.ring_sizes.tx);
        self.socket.add_to_socket_map(ifindex, queue)
    }

    /// Appends the packet whose descriptors are at `parts` in the receive ring to `out`, which must have space
    /// for it. Drops the packet if it has more than `PARTS_MAX` parts, or if a descriptor is invalid.
    fn receive_packet(&mut self, parts: std::ops::Range<u32>, out: &mut FrameBatch) {
        let first: usize = out.len();
        let mut is_valid: bool = parts.len() <= PARTS_MAX;
        let mut bytes: u64 = 0;
        for index in parts {
            let descriptor: Descriptor = self.socket.rx.peek(index);
            let Some(mut frame) = self.lent.reclaim(descriptor.address) else {
                self.stats.frames_returned_but_not_lent += 1;
                is_valid = false;
                continue;
            };
            self.rx_buffers_lent = self.rx_buffers_lent.saturating_sub(1);
            // In copy mode, the kernel writes every part directly after the headroom.
            is_valid &= descriptor.address == self.area.ring_address(&frame);
            if is_valid {
                frame.set_len(descriptor.len as usize);
                frame.set_continued(descriptor.options & XDP_PKT_CONTD != 0);
                bytes += u64::from(descriptor.len);
                out.push(frame);
            } else {
                self.discarded.push(frame);
            }
        }
        if is_valid {
            self.stats.rx_packets += 1;
            self.stats.rx_bytes += bytes;
        } else {
            self.stats.kernel_dropped += 1;
            self.discarded.extend(out.drain(first..));
        }
    }

    /// Counts a packet as transmitted and returns true, if the transmit ring can take all of its parts.
    fn admit_for_transmit(&mut self, parts: &[PortFrame]) -> bool {
        // The kernel never completes an empty frame, and would send the wrong memory for another area's frame.
        if parts.is_empty() || parts.iter().any(|part| part.data().is_empty() || !self.area.contains(part)) {
            return false;
        }
        let count: u32 = parts.len() as u32;
        // A full ring needs a kick too, because one that failed while the link was down is not repeated.
        self.needs_kick = true;
        if self.tx_in_flight + count > self.max_tx_in_flight || self.socket.tx.free_count() < count {
            self.stats.tx_ring_full += 1;
            return false;
        }
        self.stats.tx_packets += 1;
        true
    }

    fn stage_part(&mut self, part: PortFrame, options: u32) {
        let len: u32 = part.data().len() as u32;
        self.socket.tx.push(Descriptor { address: self.lent.lend(part), len, options });
        self.stats.tx_bytes += u64::from(len);
        self.tx_in_flight += 1;
        self.tx_staged += 1;
    }
}

impl PacketIo for MultiBufferQueue {
    fn receive(&mut self, out: &mut FrameBatch) {
        let ready: u32 = self.socket.rx.ready_count();
        let mut taken: u32 = 0;
        while let Some(last) =
            (taken..ready).find(|index| self.socket.rx.peek(*index).options & XDP_PKT_CONTD == 0)
        {
            if ((last + 1 - taken) as usize).min(PARTS_MAX) > out.remaining_capacity() {
                break;
            }
            self.receive_packet(taken..last + 1, out);
            taken = last + 1;
        }
        self.socket.rx.release(taken);
    }

    fn transmit(&mut self, frame: PortFrame) -> Result<(), PortFrame> {
        if !self.admit_for_transmit(std::slice::from_ref(&frame)) {
            return Err(frame);
        }
        self.stage_part(frame, 0);
        Ok(())
    }

    fn transmit_parts(&mut self, parts: &mut ArrayVec<PortFrame, PARTS_MAX>) -> bool {
        if !self.admit_for_transmit(parts) {
            return false;
        }
        let count: usize = parts.len();
        for (index, part) in parts.drain(..).enumerate() {
            self.stage_part(part, if index + 1 < count { XDP_PKT_CONTD } else { 0 });
        }
        true
    }

    fn is_multi_buffer(&self) -> bool {
        true
    }

    fn flush(&mut self) {
        if !self.needs_kick {
            return;
        }
        self.socket.tx.submit();
        let staged: usize = std::mem::take(&mut self.tx_staged) as usize;
        for _ in 0..=staged / DEFAULT_FRAMES_PER_KICK {
            match sys::kick_tx(self.socket.fd.as_fd()) {
                KickResult::FramesRemain => continue,
                KickResult::Drained | KickResult::InterfaceDown => {}
                KickResult::Failed => self.stats.kick_errors += 1,
            }
            self.needs_kick = false;
            return;
        }
    }

    fn reap_completions(&mut self, out: &mut FrameBatch) {
        let first: usize = out.len();
        out.extend(self.discarded.drain(self.discarded.len().saturating_sub(out.remaining_capacity())..));
        let count: u32 = self.socket.completion.ready_count().min(out.remaining_capacity() as u32);
        for index in 0..count {
            match self.lent.reclaim(self.socket.completion.peek(index)) {
                Some(frame) => {
                    self.tx_in_flight = self.tx_in_flight.saturating_sub(1);
                    out.push(frame);
                }
                None => self.stats.frames_returned_but_not_lent += 1,
            }
        }
        self.socket.completion.release(count);
        self.tx_completed += u64::from(count);
        out[first..].iter_mut().for_each(|frame| frame.set_continued(false));
    }

    fn refill_rx_buffers(&mut self, pool: &mut Vec<PortFrame>, reserve: usize) {
        let shortfall: u32 = self.rx_buffer_target.saturating_sub(self.rx_buffers_lent);
        if shortfall < MIN_REFILL_FRAMES.min(self.rx_buffer_target / 2) {
            return;
        }
        let wanted: usize = shortfall.min(self.socket.fill.free_count()) as usize;
        let count: usize = wanted.min(pool.len().saturating_sub(reserve));
        for frame in self.area.take_own_frames(pool, count) {
            self.socket.fill.push(self.lent.lend(frame));
            self.rx_buffers_lent += 1;
        }
        // In copy mode, the kernel reads the fill ring for each packet and needs no wakeup.
        self.socket.fill.submit();
    }

    fn set_held_frame_limit(&mut self, frames: u32) {
        self.rx_buffer_target = self.ring_sizes.fill_ring_size.min(frames);
        self.max_tx_in_flight = self.ring_sizes.tx.min(frames.max(BATCH_MAX as u32));
    }

    fn is_low_on_rx_buffers(&self) -> bool {
        self.rx_buffers_lent < self.rx_buffer_target / 2
    }

    fn has_unpollable_work(&self) -> bool {
        self.needs_kick && self.tx_in_flight > 0
    }

    fn fd(&self) -> Option<RawFd> {
        Some(self.socket.fd.as_raw_fd())
    }

    fn stats(&mut self) -> QueueStats {
        let kernel: XdpStatistics = sys::xdp_statistics(self.socket.fd.as_fd());
        QueueStats {
            fill_ring_empty: kernel.rx_fill_ring_empty_descs,
            rx_ring_full: kernel.rx_ring_full,
            kernel_dropped: self.stats.kernel_dropped + kernel.rx_dropped,
            invalid_descriptors: kernel.rx_invalid_descs + kernel.tx_invalid_descs,
            ..self.stats
        }
    }

    fn socket_state(&self) -> Option<SocketRingState> {
        Some(SocketRingState {
            rx_packets: self.stats.rx_packets,
            rx_buffers_held_by_kernel: self.rx_buffers_lent,
            holds_excess_rx_buffers: false,
            tx_pending: self.tx_in_flight,
            tx_completed: self.tx_completed,
            tx_failures: self.stats.tx_ring_full + self.stats.kick_errors,
        })
    }

    fn for_each_held_frame(&self, report: &mut dyn FnMut(u32)) {
        self.lent.frame_numbers().for_each(&mut *report);
        self.discarded.iter().for_each(|frame| report(raw_frame_number(&frame.0)));
    }

    fn held_frame_count(&self) -> u32 {
        self.rx_buffers_lent + self.tx_in_flight + self.discarded.len() as u32
    }

    fn close(self) -> Vec<PortFrame> {
        // Closing waits until the kernel has no packet in flight towards these rings.
        drop(self.socket);
        let mut frames: Vec<PortFrame> = self.lent.into_frames();
        frames.extend(self.discarded);
        frames.iter_mut().for_each(|frame| frame.set_continued(false));
        frames
    }
}
