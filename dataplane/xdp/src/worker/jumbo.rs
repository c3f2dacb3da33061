//! Jumbo frames: packets that do not fit into one packet buffer.
//!
//! A multi-buffer queue receives and transmits such a packet in parts. In between, the packet lies in one large
//! frame that no socket has registered, so the engine always sees contiguous bytes.

use crate::area::{PortFrame, UmemArea};
use crate::io::{FrameBatch, PARTS_MAX};
use arrayvec::ArrayVec;
use tidegate_dataplane::engine::{BATCH_MAX, Frame};

/// The parts of one packet, in order.
pub(super) type PacketParts = ArrayVec<PortFrame, PARTS_MAX>;

/// A worker's free jumbo frames.
pub(super) struct JumboPool {
    pub(super) free_frames: Vec<PortFrame>,
    /// The bytes that an ordinary frame holds.
    buffer_capacity: usize,
    /// The number of jumbo frames that may wait for a neighbour, and separately for a first fragment. All
    /// workers may hold frames of the same receiving worker, and together they can hold at most half of them.
    pub(super) held_frame_limit: usize,
}

impl JumboPool {
    pub(super) fn new(area: &UmemArea, worker: u16) -> JumboPool {
        let free_frames: Vec<PortFrame> = area.take_jumbo_pool(worker);
        let held_frame_limit: usize = free_frames.len() / 4 / usize::from(area.config().worker_count.max(1));
        JumboPool { free_frames, buffer_capacity: area.frame_capacity(), held_frame_limit }
    }

    /// Returns a frame with a copy of `packet`. The frame comes from `ordinary_pool` if the packet fits into
    /// one buffer. Returns `None` if no frame of the required size is free.
    #[inline]
    pub(super) fn copy_packet(
        &mut self,
        packet: &[u8],
        ordinary_pool: &mut Vec<PortFrame>,
    ) -> Option<PortFrame> {
        let pool: &mut Vec<PortFrame> =
            if packet.len() > self.buffer_capacity { &mut self.free_frames } else { ordinary_pool };
        let mut frame: PortFrame = pool.pop()?;
        if frame.write(packet) {
            return Some(frame);
        }
        pool.push(frame);
        None
    }

    /// Adds a frame to this pool if it is a jumbo frame, and otherwise to `ordinary_pool`.
    #[inline]
    pub(super) fn release(&mut self, frame: PortFrame, ordinary_pool: &mut Vec<PortFrame>) {
        if frame.is_jumbo() { self.free_frames.push(frame) } else { ordinary_pool.push(frame) }
    }

    /// Replaces the parts of each packet in `batch[first..]` with one jumbo frame, and moves the parts to
    /// `ordinary_pool`. Returns the number of packets that were dropped because they could not be joined.
    pub(super) fn join_packets(
        &mut self,
        batch: &mut FrameBatch,
        first: usize,
        ordinary_pool: &mut Vec<PortFrame>,
    ) -> u64 {
        if !batch[first..].iter().any(|frame| frame.is_continued()) {
            return 0;
        }
        let mut received: arrayvec::IntoIter<PortFrame, BATCH_MAX> =
            batch.drain(first..).collect::<FrameBatch>().into_iter();
        let mut dropped: u64 = 0;
        while let Some(frame) = received.next() {
            if !frame.is_continued() {
                batch.push(frame);
                continue;
            }
            match self.join_packet(std::iter::once(frame).chain(&mut received), ordinary_pool) {
                Some(joined) => batch.push(joined),
                None => dropped += 1,
            }
        }
        dropped
    }

    /// Consumes the parts of one packet and returns them as a jumbo frame. Returns `None` if no jumbo frame is
    /// free, the packet is too long, or its last part is missing.
    fn join_packet(
        &mut self,
        parts: impl Iterator<Item = PortFrame>,
        ordinary_pool: &mut Vec<PortFrame>,
    ) -> Option<PortFrame> {
        let mut joined: Option<PortFrame> = self.free_frames.pop();
        let mut len: usize = 0;
        let mut is_complete: bool = false;
        for mut part in parts {
            let end: usize = len + part.data().len();
            if let Some(frame) = joined.as_mut().filter(|frame| end <= frame.capacity()) {
                frame.set_len(end);
                frame.data_mut()[len..].copy_from_slice(part.data());
            }
            len = end;
            is_complete = !part.is_continued();
            part.set_continued(false);
            ordinary_pool.push(part);
            if is_complete {
                break;
            }
        }
        let joined: PortFrame = joined?;
        if is_complete && len <= joined.capacity() {
            return Some(joined);
        }
        self.free_frames.push(joined);
        None
    }
}

/// Copies `packet` into frames from `pool`, and leaves `spare_bytes` unused in the first one. Returns `None`,
/// without taking any frame, if the pool has too few frames or the packet needs too many.
pub(super) fn split_packet(
    packet: &[u8],
    spare_bytes: usize,
    pool: &mut Vec<PortFrame>,
) -> Option<PacketParts> {
    let capacity: usize = pool.last()?.capacity();
    let (head, tail): (&[u8], &[u8]) = packet.split_at(packet.len().min(capacity - spare_bytes));
    let part_count: usize = 1 + tail.len().div_ceil(capacity);
    if part_count > PARTS_MAX {
        return None;
    }
    let first: usize = pool.len().checked_sub(part_count)?;
    let mut parts: PacketParts = pool.drain(first..).collect();
    for (at, (part, chunk)) in
        parts.iter_mut().zip([head].into_iter().chain(tail.chunks(capacity))).enumerate()
    {
        // The write cannot fail, because all frames of the pool have the same capacity.
        part.write(chunk);
        part.set_continued(at + 1 < part_count);
    }
    Some(parts)
}

/// Moves parts that were not transmitted back to `pool`.
pub(super) fn release_parts(parts: PacketParts, pool: &mut Vec<PortFrame>) {
    for mut part in parts {
        part.set_continued(false);
        pool.push(part);
    }
}
