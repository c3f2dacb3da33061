//! Packet memory, divided into frames that each have exactly one owner.
//!
//! Each worker has its own [`WorkerArea`], which only that worker's sockets register as their UMEM. The kernel
//! keeps state for every frame that a socket registers, so with one area for all workers, kernel memory would
//! grow with the square of their number. Frames are numbered consecutively across all areas.
//!
//! Each worker also has a pool of jumbo frames, for packets that do not fit one buffer. No socket registers
//! them, and their numbers follow those of all ordinary frames.
//!
//! `afxdp` does not tie a buffer to its area, and its rings consume buffers and keep only their addresses.
//! Only this module and [`crate::socket`] handle its buffers. The rest of the crate moves [`PortFrame`]s,
//! which cannot be created, copied or unwrapped outside the crate.
//!
//! An area is never unmapped, so no frame can outlive its memory. The kernel may write to the area as long
//! as any socket exists, and unmapping it before the process exits would gain nothing.

use crate::ledger::FrameLedger;
use afxdp::buf::Buf;
use afxdp::buf_mmap::BufMmap;
use afxdp::mmap_area::{MmapArea, MmapAreaOptions};
use std::mem::MaybeUninit;
use std::sync::{Arc, Mutex};
use tidegate_dataplane::engine::Frame;
use tidegate_dataplane::fragment::FragmentPorts;
use tidegate_dataplane::route::PortId;

/// Bytes reserved for the driver at the start of each frame (`XDP_PACKET_HEADROOM`).
pub const HEADROOM: usize = 256;

/// The maximum packet length of a jumbo frame, in bytes.
pub const JUMBO_FRAME_CAPACITY: usize = 9472;

/// Per-frame metadata in user space. The `afxdp` rings reset it, so [`WorkerArea::reclaim_buffer`] restores the
/// frame number.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FrameMetadata {
    /// The frame number in native byte order. The alignment of a `u32` would make every frame handle larger.
    number: [u8; 4],
    port: u8,
    is_continued: bool,
    fragment_ports: Option<FragmentPorts>,
}

pub(crate) type RawBuffer = BufMmap<'static, FrameMetadata>;
pub(crate) type RawUmemArea = MmapArea<'static, FrameMetadata>;

/// Returns the frame number of a buffer that came out of a [`PortFrame`].
#[inline]
pub(crate) fn raw_frame_number(buffer: &RawBuffer) -> u32 {
    u32::from_ne_bytes(buffer.get_user().number)
}

/// An exclusively owned packet buffer in a memory area. It is moved, never copied. Dropping a frame leaks
/// its memory, so the crate always returns frames to a pool, and the frame audit checks that.
#[derive(Debug)]
pub struct PortFrame(pub(crate) RawBuffer);

impl PortFrame {
    /// Sets the ingress interface and clears the fragment metadata of the previous packet.
    #[inline]
    pub(crate) fn set_port(&mut self, port: PortId) {
        let metadata: &mut FrameMetadata = self.0.get_user_mut();
        (metadata.port, metadata.fragment_ports) = (port.0, None);
    }

    /// Returns the maximum packet length in bytes.
    pub fn capacity(&self) -> usize {
        usize::from(self.0.get_capacity())
    }

    /// Returns true if the frame is from a jumbo pool. No socket can transmit such a frame.
    #[inline]
    pub(crate) fn is_jumbo(&self) -> bool {
        self.0.get_data().len() == JUMBO_FRAME_CAPACITY
    }

    /// Returns true if the frame is a received part of a packet that continues in the next frame.
    #[inline]
    pub(crate) fn is_continued(&self) -> bool {
        self.0.get_user().is_continued
    }

    #[inline]
    pub(crate) fn set_continued(&mut self, is_continued: bool) {
        self.0.get_user_mut().is_continued = is_continued;
    }

    /// Sets the packet length in bytes, clamped to the capacity.
    #[inline]
    pub(crate) fn set_len(&mut self, len: usize) {
        self.0.set_len(len.min(self.capacity()) as u16);
    }

    /// Copies a packet into the frame. Returns false, with the frame unchanged, if the packet does not fit.
    #[inline]
    pub(crate) fn write(&mut self, packet: &[u8]) -> bool {
        if packet.len() > self.capacity() {
            return false;
        }
        self.0.get_data_mut()[..packet.len()].copy_from_slice(packet);
        self.set_len(packet.len());
        true
    }

    /// Copies the packet and its metadata from `original`. Returns false if the packet does not fit.
    #[inline]
    pub(crate) fn copy_from(&mut self, original: &PortFrame) -> bool {
        let metadata: &mut FrameMetadata = self.0.get_user_mut();
        *metadata = FrameMetadata { number: metadata.number, ..*original.0.get_user() };
        self.write(original.data())
    }
}

impl Frame for PortFrame {
    #[inline]
    fn port(&self) -> PortId {
        PortId(self.0.get_user().port)
    }

    #[inline]
    fn data(&self) -> &[u8] {
        &self.0.get_data()[..usize::from(self.0.get_len())]
    }

    #[inline]
    fn data_mut(&mut self) -> &mut [u8] {
        let len = usize::from(self.0.get_len());
        &mut self.0.get_data_mut()[..len]
    }

    #[inline]
    fn fragment_ports(&self) -> Option<FragmentPorts> {
        self.0.get_user().fragment_ports
    }

    #[inline]
    fn set_fragment_ports(&mut self, ports: FragmentPorts) {
        self.0.get_user_mut().fragment_ports = Some(ports);
    }
}

/// The layout of the packet memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UmemConfig {
    /// Number of workers. Each has its own area and pool of frames.
    pub worker_count: u16,
    pub frames_per_worker: u32,
    /// Frame size including headroom: 2048 (for an MTU up to 1,778) or 4096 (up to 3,826).
    pub frame_bytes: u32,
}

/// The packet memory of all workers.
pub struct UmemArea {
    worker_areas: Vec<Arc<WorkerArea>>,
    /// The jumbo frames of each worker, until the worker takes them.
    jumbo_pools: Mutex<Vec<Vec<PortFrame>>>,
    config: UmemConfig,
}

impl UmemArea {
    /// The size of each jumbo pool. A jumbo frame takes physical memory only once it has been written.
    pub(crate) const JUMBO_FRAMES_PER_WORKER: u32 = 512;

    /// Maps the memory and creates all frames. Returns the area and one pool per worker, in worker order.
    pub fn new(config: UmemConfig) -> Result<(Arc<UmemArea>, Vec<Vec<PortFrame>>), UmemError> {
        if !matches!(config.frame_bytes, 2048 | 4096) {
            return Err(UmemError::InvalidFrameSize(config.frame_bytes));
        }
        let total = config
            .frames_per_worker
            .checked_mul(u32::from(config.worker_count))
            .filter(|n| *n > 0 && *n <= 1 << 22)
            .ok_or(UmemError::InvalidFrameCount)?;
        let mut worker_areas: Vec<Arc<WorkerArea>> = Vec::new();
        let mut pools: Vec<Vec<PortFrame>> = Vec::new();
        let mut jumbo_pools: Vec<Vec<PortFrame>> = Vec::new();
        let bytes: u64 = u64::from(total) * u64::from(config.frame_bytes);
        for worker in 0..u32::from(config.worker_count) {
            let (area, pool): (WorkerArea, Vec<PortFrame>) =
                WorkerArea::new(worker * config.frames_per_worker, config)
                    .ok_or(UmemError::MapFailed { bytes })?;
            worker_areas.push(Arc::new(area));
            pools.push(pool);
            let (_, jumbo_buffers): (Arc<RawUmemArea>, Vec<RawBuffer>) = map_buffers(
                total + worker * Self::JUMBO_FRAMES_PER_WORKER,
                Self::JUMBO_FRAMES_PER_WORKER as usize,
                HEADROOM + JUMBO_FRAME_CAPACITY,
            )
            .ok_or(UmemError::MapFailed { bytes })?;
            jumbo_pools.push(jumbo_buffers.into_iter().map(PortFrame).collect());
        }
        Ok((Arc::new(UmemArea { worker_areas, jumbo_pools: Mutex::new(jumbo_pools), config }), pools))
    }

    /// Removes and returns the jumbo frames of a worker. Later calls for that worker return no frames.
    pub(crate) fn take_jumbo_pool(&self, worker: u16) -> Vec<PortFrame> {
        self.jumbo_pools
            .lock()
            .unwrap_or_else(std::sync::PoisonError::into_inner)
            .get_mut(usize::from(worker))
            .map(std::mem::take)
            .unwrap_or_default()
    }

    /// Returns the area of each worker, in worker order.
    pub fn worker_areas(&self) -> &[Arc<WorkerArea>] {
        &self.worker_areas
    }

    pub fn config(&self) -> UmemConfig {
        self.config
    }

    /// Returns the number of frames, without the jumbo frames.
    pub fn frames_total(&self) -> u32 {
        self.config.frames_per_worker * u32::from(self.config.worker_count)
    }

    /// Returns the maximum packet length in bytes: the frame size minus the headroom.
    pub fn frame_capacity(&self) -> usize {
        self.config.frame_bytes as usize - HEADROOM
    }

    /// Returns the worker to whose pool the frame belongs.
    #[inline]
    pub(crate) fn owning_worker(&self, frame: &PortFrame) -> u16 {
        let number: u32 = self.frame_number(frame);
        if frame.is_jumbo() {
            return ((number - self.frames_total()) / Self::JUMBO_FRAMES_PER_WORKER) as u16;
        }
        (number / self.config.frames_per_worker) as u16
    }

    /// Returns the range of frame numbers in a worker's pool of ordinary frames.
    pub(crate) fn worker_frame_range(&self, worker: u16) -> std::ops::Range<u32> {
        let first = u32::from(worker) * self.config.frames_per_worker;
        first..first + self.config.frames_per_worker
    }

    /// Returns the frame's number, which is unique across the areas of all workers.
    #[inline]
    pub(crate) fn frame_number(&self, frame: &PortFrame) -> u32 {
        raw_frame_number(&frame.0)
    }
}

/// Maps memory for `count` buffers, and numbers them from `first_number`. Returns `None` if the mapping fails.
fn map_buffers(first_number: u32, count: usize, bytes: usize) -> Option<(Arc<RawUmemArea>, Vec<RawBuffer>)> {
    let (raw_area, mut buffers): (Arc<RawUmemArea>, Vec<RawBuffer>) =
        RawUmemArea::new(count, bytes, MmapAreaOptions::default()).ok()?;
    // Leak a reference so that the area is never unmapped. See the module documentation.
    std::mem::forget(Arc::clone(&raw_area));
    for (number, buffer) in (first_number..).zip(&mut buffers) {
        buffer.get_user_mut().number = number.to_ne_bytes();
    }
    Some((raw_area, buffers))
}

/// The packet memory of one worker. The rings of a socket identify a frame by its offset in this area, so they
/// must never be given a frame of another area.
pub struct WorkerArea {
    raw_area: Arc<RawUmemArea>,
    base_address: usize,
    len_bytes: usize,
    first_frame_number: u32,
    frame_bytes: usize,
    frame_size_log2: u32,
    /// A bitwise copy of each frame's original buffer, used to recreate a frame that the kernel owned when
    /// its socket was closed. Only `recreate_frame` reads a copy as a buffer.
    buffer_handle_templates: Mutex<Box<[MaybeUninit<RawBuffer>]>>,
}

impl WorkerArea {
    /// Maps the memory and creates the frames of one worker. Returns `None` if the mapping fails.
    fn new(first_frame_number: u32, config: UmemConfig) -> Option<(WorkerArea, Vec<PortFrame>)> {
        let (frames, frame_bytes): (usize, usize) =
            (config.frames_per_worker as usize, config.frame_bytes as usize);
        let (raw_area, buffers): (Arc<RawUmemArea>, Vec<RawBuffer>) =
            map_buffers(first_frame_number, frames, frame_bytes)?;
        let buffer_templates: Box<[MaybeUninit<RawBuffer>]> = buffers
            .iter()
            .map(|b| {
                let mut copy: MaybeUninit<RawBuffer> = MaybeUninit::uninit();
                // SAFETY: `b` is a valid, initialized buffer, and `copy` has the same size and alignment. The
                // copy stays a `MaybeUninit`, so no second `&mut` to the frame exists. Only `recreate_frame`
                // turns it into a buffer, under the condition stated there. A buffer has no destructor that
                // frees anything.
                unsafe { std::ptr::copy_nonoverlapping(b, MaybeUninit::as_mut_ptr(&mut copy), 1) };
                copy
            })
            .collect();
        let area: WorkerArea = WorkerArea {
            base_address: raw_area.get_ptr() as usize,
            raw_area,
            len_bytes: frames * frame_bytes,
            first_frame_number,
            frame_bytes,
            frame_size_log2: frame_bytes.trailing_zeros(),
            buffer_handle_templates: Mutex::new(buffer_templates),
        };
        Some((area, buffers.into_iter().map(PortFrame).collect()))
    }

    /// Returns the memory that the worker's sockets register as their UMEM.
    pub(crate) fn raw_area(&self) -> &Arc<RawUmemArea> {
        &self.raw_area
    }

    /// Returns the number of frames that each socket of the worker registers.
    pub(crate) fn frame_count(&self) -> u32 {
        self.raw_area.get_buf_num() as u32
    }

    /// Returns the size of each frame, including the headroom.
    pub(crate) fn frame_bytes(&self) -> usize {
        self.frame_bytes
    }

    /// Returns the address by which the rings of a socket identify the packet in a frame of this area.
    #[inline]
    pub(crate) fn ring_address(&self, frame: &PortFrame) -> u64 {
        self.packet_offset_in_area(&frame.0) as u64
    }

    /// Returns an empty ledger that can hold all frames of this area.
    pub(crate) fn new_ledger(&self) -> FrameLedger {
        FrameLedger::new(self.first_frame_number..self.first_frame_number + self.frame_count())
    }

    /// Returns true if the frame lies in this area.
    #[inline]
    pub(crate) fn contains(&self, frame: &PortFrame) -> bool {
        self.packet_offset_in_area(&frame.0) < self.len_bytes
    }

    /// Removes the last `count` frames from `pool` as the iterator advances. Frames of other areas among them
    /// stay in the pool.
    #[inline]
    pub(crate) fn take_own_frames(
        &self,
        pool: &mut Vec<PortFrame>,
        count: usize,
    ) -> impl Iterator<Item = PortFrame> {
        let first: usize = pool.len().saturating_sub(count);
        pool.extract_if(first.., move |frame| self.contains(frame))
    }

    /// Returns the offset of the packet, which is at least `len_bytes` for a buffer of another area.
    #[inline]
    fn packet_offset_in_area(&self, buffer: &RawBuffer) -> usize {
        (buffer.get_data().as_ptr() as usize).wrapping_sub(self.base_address)
    }

    /// Takes ownership of a buffer returned by a ring, and removes it from `lent`. Returns `None` and
    /// discards the buffer if the kernel was never given that frame, because the frame then has another
    /// owner.
    #[inline]
    pub(crate) fn reclaim_buffer(&self, lent: &mut FrameLedger, mut buffer: RawBuffer) -> Option<PortFrame> {
        let offset = self.packet_offset_in_area(&buffer);
        let number: u32 = self.first_frame_number.wrapping_add((offset >> self.frame_size_log2) as u32);
        if !lent.remove(number) {
            return None;
        }
        let packet_offset = offset & (self.frame_bytes - 1);
        if packet_offset == HEADROOM {
            buffer.get_user_mut().number = number.to_ne_bytes();
            return Some(PortFrame(buffer));
        }
        Some(self.realign_packet(number, buffer, packet_offset))
    }

    /// Moves a packet to offset `HEADROOM` of its frame. A driver may use another offset to leave space for
    /// metadata, but the `afxdp` rings transmit only from the standard offset.
    #[cold]
    fn realign_packet(&self, number: u32, buffer: RawBuffer, packet_offset: usize) -> PortFrame {
        let available = self.frame_bytes.saturating_sub(packet_offset);
        let len = usize::from(buffer.get_len()).min(available).min(self.frame_bytes - HEADROOM);
        let port = buffer.get_user().port;
        drop(buffer);
        let start = (number - self.first_frame_number) as usize * self.frame_bytes;
        let base = self.raw_area.get_ptr().cast::<u8>();
        // SAFETY: the frame was lent to the kernel and is now exclusively ours (`reclaim_buffer` removed it
        // from the ledger). Both ranges lie within the frame (`packet_offset + len <= frame_bytes`,
        // `HEADROOM + len <= frame_bytes`), and `copy` allows them to overlap. `start` is within the mapping
        // because the ledger holds only frames of this area.
        unsafe { std::ptr::copy(base.add(start + packet_offset), base.add(start + HEADROOM), len) };
        let mut frame = self.recreate_frame(number);
        frame.set_len(len);
        frame.set_port(PortId(port));
        frame
    }

    /// Recreates the frames that the kernel owned when a socket was closed.
    ///
    /// The caller must have closed the socket, so that the kernel no longer accesses the frames. The ledger
    /// guarantees that they have no other owner.
    pub(crate) fn recover_lent_frames(&self, lent: FrameLedger) -> Vec<PortFrame> {
        lent.iter().map(|number| self.recreate_frame(number)).collect()
    }

    fn recreate_frame(&self, number: u32) -> PortFrame {
        let buffer_templates =
            self.buffer_handle_templates.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        let index: usize = (number - self.first_frame_number) as usize;
        // SAFETY: `new` initialized every buffer template, and no other buffer for this frame exists. Both
        // callers found the frame in a ledger. A frame is added to a ledger when a kernel ring consumes its
        // only buffer, and removed when it returns. The entry cannot be used twice:
        // `recover_lent_frames` consumes the ledger, and `reclaim_buffer` removed the entry.
        let buffer = unsafe { buffer_templates[index].assume_init_read() };
        PortFrame(buffer)
    }
}

impl std::fmt::Debug for UmemArea {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Area").field("config", &self.config).finish_non_exhaustive()
    }
}

impl std::fmt::Debug for WorkerArea {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WorkerArea")
            .field("first_frame_number", &self.first_frame_number)
            .finish_non_exhaustive()
    }
}

/// An error from creating the packet memory.
#[derive(Debug, thiserror::Error)]
pub enum UmemError {
    /// The kernel does not support this frame size.
    #[error("invalid packet buffer size of {0} bytes: the size must be 2048 or 4096")]
    InvalidFrameSize(u32),
    /// The total number of frames is zero or too large.
    #[error(
        "the total number of packet buffers must be between 1 and 4194304; the total is \
         `frames.per_worker` multiplied by the number of workers"
    )]
    InvalidFrameCount,
    /// The memory could not be mapped.
    #[error(
        "cannot allocate {bytes} bytes of packet memory; lower `frames.per_worker` in node.toml, or use \
        fewer workers"
    )]
    MapFailed { bytes: u64 },
}

#[cfg(test)]
mod tests;
