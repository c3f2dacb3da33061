//! An AF_XDP socket on one queue of one interface: a sound wrapper around the `afxdp` crate.
//!
//! Interfaces with a jumbo MTU use [`MultiBufferQueue`] instead.
//!
//! The wrapper works around these problems in `afxdp`:
//!
//! - Buffers do not track their owner. A `FrameLedger` records the frames that the rings hold, and every frame
//!   that a ring returns must be in it (see [`crate::area`]).
//! - Rings must not be accessed after the socket is gone, and the socket's teardown reads the fill and
//!   completion rings. One [`XskQueue`] owns all of them and drops its fields in the correct order.
//! - The file descriptor is private. It is found as the one AF_XDP socket that creation adds to
//!   /proc/self/fd, under a process-wide lock.
//! - Its libbpf can fail to find the interface's XDP program: see `libbpf_links`.
//! - A kick panics if the interface has been deleted. That panic is caught: see `send_staged`.
//! - Error codes are negative, and a kick does not report whether it left frames in the ring (in copy mode it
//!   sends 32 frames). [`PacketIo::flush`] issues its own kicks until the ring is drained.

mod batch_tx;
mod fill;
mod kernel_memory;
mod libbpf_links;
mod mode;
mod multi_buffer;
mod panic_filter;
mod rings;
mod umem;

pub(crate) use kernel_memory::estimate_kernel_memory_bytes;
pub use mode::SocketMode;
pub(crate) use mode::is_interface_in_use;
pub use multi_buffer::{MultiBufferQueue, kernel_supports_multi_buffer};
pub use rings::RingSizes;

use crate::area::{FrameMetadata, PortFrame, RawBuffer, WorkerArea, raw_frame_number};
use crate::batch_tx::BatchTransmitter;
use crate::error::PortError;
use crate::io::{FrameBatch, PacketIo};
use crate::ledger::FrameLedger;
use crate::port::InterfaceInfo;
use crate::stats::{QueueStats, SocketRingState};
use crate::sys::{self, KickResult};
use afxdp::PENDING_LEN;
use afxdp::socket::{Socket, SocketNewError, SocketOptions, SocketRx, SocketTx};
use afxdp::umem::{Umem, UmemCompletionQueue, UmemFillQueue};
use arraydeque::{ArrayDeque, Wrapping};
use fill::lend_to_fill_ring;
use panic_filter::{catch_expected_panic, install_panic_filter};
use std::io;
use std::os::fd::{BorrowedFd, RawFd};
use std::sync::Arc;
use std::time::Duration;
use tidegate_dataplane::engine::{BATCH_MAX, Frame};
use umem::{RegisteredUmem, create_umem, normalize_errno_sign};

/// Frames that the kernel sends per transmit kick (wakeup system call) in copy mode, on kernels where that is
/// not configurable (`TX_BATCH_SIZE`).
const DEFAULT_FRAMES_PER_KICK: usize = 32;
/// The fill ring is refilled only once it is short of this many frames, or of half its target if that is
/// less. This limits accesses to the ring's shared cache lines.
const MIN_REFILL_FRAMES: u32 = 32;
/// Backoff between bind attempts. A queue reports `EBUSY` for a short time after its previous socket is
/// closed.
const REBIND_BACKOFF_MS: [u64; 8] = [2, 5, 10, 25, 50, 100, 250, 500];

type RawBufferDeque = Box<ArrayDeque<[RawBuffer; PENDING_LEN], Wrapping>>;

/// A bound socket with its rings.
pub struct XskQueue {
    // The first six fields must be dropped in this order. The socket is destroyed with the last of `rx`, `tx`
    // and `_socket`, and its teardown reads the rings of `fill_ring` and `completion_ring`.
    rx: SocketRx<'static, FrameMetadata>,
    tx: SocketTx<'static, FrameMetadata>,
    _socket: Arc<Socket<'static, FrameMetadata>>,
    completion_ring: UmemCompletionQueue<'static, FrameMetadata>,
    fill_ring: UmemFillQueue<'static, FrameMetadata>,
    _umem: Arc<Umem<'static, FrameMetadata>>,
    /// The socket's descriptor, which `_socket` owns.
    fd: RawFd,
    /// The interface index and the queue that the socket is bound to.
    ifindex_and_queue: (u32, u32),
    mode: SocketMode,
    umem_area: Arc<WorkerArea>,
    frames_lent_to_kernel: FrameLedger,
    ring_sizes: RingSizes,
    /// Number of buffers to keep lent to the kernel for receiving (`rx_buffer_target`), and maximum number in
    /// flight for transmission (`max_tx_in_flight`).
    rx_buffer_target: u32,
    max_tx_in_flight: u32,
    rx_buffers_lent_to_kernel: u32,
    tx_in_flight: u32,
    tx_completed: u64,
    frames_per_kick: usize,
    /// True if the kernel may not have sent all frames in the transmit ring, so that another kick is needed.
    needs_kick: bool,
    received_buffers: RawBufferDeque,
    staged_for_tx: RawBufferDeque,
    /// An upper bound on the length of the frames in `staged_for_tx`.
    staged_frame_len_upper_bound: usize,
    batch_transmitter: Option<Box<BatchTransmitter>>,
    /// Frames that XDP batch transmit has copied, and whose buffers `reap_completions` has not yet returned
    /// to the worker.
    unreaped_batch_tx_frames: Vec<PortFrame>,
    scratch_buffers: Vec<RawBuffer>,
    stats: QueueStats,
}

impl XskQueue {
    /// Binds a socket to a queue of an interface that has Tidegate's XDP program, retrying while the queue is
    /// busy. The socket registers `area`, and `frames`, which must be of that area, go into the fill ring. On
    /// failure, all frames are returned with the error.
    pub fn open(
        area: &Arc<WorkerArea>,
        device: &InterfaceInfo,
        queue: u32,
        rings: RingSizes,
        mode: SocketMode,
        frames: Vec<PortFrame>,
    ) -> Result<XskQueue, (PortError, Vec<PortFrame>)> {
        install_panic_filter();
        let mut frames = frames;
        let mut waits = REBIND_BACKOFF_MS.iter();
        loop {
            match Self::try_open(area, device, queue, rings, mode, frames) {
                Ok(socket) => return Ok(socket),
                Err((e, returned_frames)) => {
                    let busy = matches!(&e, PortError::BindFailed { source, .. } if source.raw_os_error() == Some(libc::EBUSY));
                    match waits.next() {
                        Some(ms) if busy => std::thread::sleep(Duration::from_millis(*ms)),
                        _ => return Err((e, returned_frames)),
                    }
                    frames = returned_frames;
                }
            }
        }
    }

    fn try_open(
        area: &Arc<WorkerArea>,
        device: &InterfaceInfo,
        queue: u32,
        ring_sizes: RingSizes,
        mode: SocketMode,
        mut frames: Vec<PortFrame>,
    ) -> Result<XskQueue, (PortError, Vec<PortFrame>)> {
        let umem_error = |source| PortError::UmemSetupFailed { name: device.name.clone(), source };
        let RegisteredUmem { umem, completion_ring, mut fill_ring, socket_fd } =
            match create_umem(area.raw_area(), ring_sizes) {
                Ok(created) => created,
                Err(e) => return Err((umem_error(e), frames)),
            };
        // Fill the ring before binding, because some drivers take their buffers during the bind.
        let mut frames_lent_to_kernel = area.new_ledger();
        let mut scratch_buffers = Vec::with_capacity(BATCH_MAX);
        lend_to_fill_ring(
            area,
            &mut fill_ring,
            &mut frames_lent_to_kernel,
            &mut frames,
            &mut scratch_buffers,
            ring_sizes.fill_ring_size,
        );
        let rx_buffers_lent_to_kernel = frames_lent_to_kernel.len();
        let is_zero_copy: bool = mode == SocketMode::ZeroCopy;
        let created = Socket::new(
            Arc::clone(&umem),
            &device.name,
            queue as usize,
            ring_sizes.rx,
            ring_sizes.tx,
            // With neither flag, the kernel would choose zero-copy wherever the driver has it.
            SocketOptions {
                zero_copy_mode: is_zero_copy,
                copy_mode: !is_zero_copy,
                ..SocketOptions::default()
            },
        );
        let (socket, rx, tx) = match created {
            Ok(created) => created,
            Err(e) => {
                let source = match e {
                    SocketNewError::Create(e) => normalize_errno_sign(&e),
                    SocketNewError::RingNotPowerOfTwo => io::Error::from_raw_os_error(libc::EINVAL),
                };
                // Closes the descriptor. The failure may have come after a successful bind.
                drop((fill_ring, completion_ring, umem));
                if is_zero_copy && source.kind() != io::ErrorKind::ResourceBusy {
                    mode::wait_for_zero_copy_release(device.ifindex, queue);
                }
                frames.extend(area.recover_lent_frames(frames_lent_to_kernel));
                return Err((PortError::BindFailed { name: device.name.clone(), queue, source }, frames));
            }
        };
        // SAFETY: `socket_fd` is the descriptor that `create_umem` identified. `socket` owns it until its teardown,
        // which comes after this borrow ends.
        let borrowed = unsafe { BorrowedFd::borrow_raw(socket_fd) };
        let has_tx_budget = sys::set_tx_budget(borrowed, ring_sizes.tx);
        let socket = XskQueue {
            rx,
            tx,
            _socket: socket,
            completion_ring,
            fill_ring,
            _umem: umem,
            fd: socket_fd,
            ifindex_and_queue: (device.ifindex, queue),
            mode: SocketMode::from_socket(borrowed).unwrap_or(mode),
            umem_area: Arc::clone(area),
            frames_lent_to_kernel,
            ring_sizes,
            rx_buffer_target: ring_sizes.fill_ring_size,
            max_tx_in_flight: ring_sizes.tx,
            rx_buffers_lent_to_kernel,
            tx_in_flight: 0,
            tx_completed: 0,
            frames_per_kick: if has_tx_budget { ring_sizes.tx as usize } else { DEFAULT_FRAMES_PER_KICK },
            needs_kick: false,
            received_buffers: Box::new(ArrayDeque::new()),
            staged_for_tx: Box::new(ArrayDeque::new()),
            staged_frame_len_upper_bound: 0,
            batch_transmitter: None,
            unreaped_batch_tx_frames: Vec::with_capacity(batch_tx::MAX_UNREAPED_BATCH_FRAMES),
            scratch_buffers,
            stats: QueueStats::default(),
        };
        Ok(socket)
    }

    /// Returns the mode that the kernel reports for the socket.
    pub fn mode(&self) -> SocketMode {
        self.mode
    }

    fn borrow_fd(&self) -> BorrowedFd<'_> {
        // SAFETY: `_socket` owns this descriptor and closes it only in its teardown, which cannot happen
        // while `self` is borrowed.
        unsafe { BorrowedFd::borrow_raw(self.fd) }
    }

    /// Asks the kernel to send the frames in the transmit ring.
    fn kick_tx(&mut self) {
        match sys::kick_tx(self.borrow_fd()) {
            KickResult::FramesRemain => {}
            KickResult::Drained | KickResult::InterfaceDown => self.needs_kick = false,
            KickResult::Failed => {
                self.needs_kick = false;
                self.stats.kick_errors += 1;
            }
        }
    }

    /// Moves staged frames into the transmit ring and returns how many were moved. `afxdp` kicks once per
    /// call.
    ///
    /// That kick panics on an unexpected error: the interface was deleted (ENXIO), or has fewer transmit
    /// queues than at bind time. A firewall must survive a deleted interface, so the panic is caught.
    /// Continuing is safe because the panic occurs after the ring has been written and published, with no
    /// operation half done: every frame that left `staged_for_tx` is in the ring.
    fn send_staged(&mut self) -> usize {
        for buffer in self.staged_for_tx.iter() {
            self.frames_lent_to_kernel.insert(raw_frame_number(buffer));
        }
        let before = self.staged_for_tx.len();
        let (tx, staged, max_frames) = (&mut self.tx, &mut self.staged_for_tx, self.frames_per_kick);
        let panicked = catch_expected_panic(|| {
            // The result is always `Ok`. The length of `staged` shows how many frames were taken.
            let _ = tx.try_send(staged, max_frames);
        });
        if panicked {
            self.stats.kick_errors += 1;
        }
        for buffer in self.staged_for_tx.iter() {
            self.frames_lent_to_kernel.remove(raw_frame_number(buffer));
        }
        before - self.staged_for_tx.len()
    }
}

impl PacketIo for XskQueue {
    fn receive(&mut self, out: &mut FrameBatch) {
        let capacity = out.remaining_capacity();
        if capacity == 0
            || !matches!(self.rx.try_recv(&mut self.received_buffers, capacity, FrameMetadata::default()), Ok(n) if n > 0)
        {
            return;
        }
        // Draining the deque completely also resets it to its start, which keeps it in the cache.
        for buffer in self.received_buffers.drain(..) {
            match self.umem_area.reclaim_buffer(&mut self.frames_lent_to_kernel, buffer) {
                Some(frame) => {
                    self.rx_buffers_lent_to_kernel = self.rx_buffers_lent_to_kernel.saturating_sub(1);
                    self.stats.rx_packets += 1;
                    self.stats.rx_bytes += frame.data().len() as u64;
                    out.push(frame);
                }
                None => self.stats.frames_returned_but_not_lent += 1,
            }
        }
    }

    fn transmit(&mut self, frame: PortFrame) -> Result<(), PortFrame> {
        // The kernel would send whichever frame has the same offset in this socket's area.
        if !self.umem_area.contains(&frame) {
            return Err(frame);
        }
        if self.tx_in_flight as usize + self.staged_for_tx.len() >= self.max_tx_in_flight as usize {
            self.stats.tx_ring_full += 1;
            // Request another kick. One that failed while the link was down leaves the ring full, and nothing
            // else would retry it.
            self.needs_kick = true;
            return Err(frame);
        }
        self.stats.tx_packets += 1;
        self.stats.tx_bytes += frame.data().len() as u64;
        self.staged_frame_len_upper_bound = frame.data().len().max(if self.staged_for_tx.is_empty() {
            0
        } else {
            self.staged_frame_len_upper_bound
        });
        // The deque cannot be full, because its capacity is twice the largest ring. If it were, `Wrapping`
        // would evict the oldest frame.
        let evicted = self.staged_for_tx.push_back(frame.0);
        debug_assert!(evicted.is_none());
        Ok(())
    }

    fn flush(&mut self) {
        if self.flush_via_batch_tx() {
            return;
        }
        if !self.staged_for_tx.is_empty() {
            while !self.staged_for_tx.is_empty() {
                let sent = self.send_staged();
                self.tx_in_flight += sent as u32;
                if sent == 0 {
                    break;
                }
            }
            self.needs_kick = true;
            if self.staged_for_tx.is_empty() {
                self.staged_for_tx.clear();
            }
            return;
        }
        if !self.needs_kick || self.tx_in_flight == 0 {
            self.needs_kick = false;
            return;
        }
        if !self.tx.needs_wakeup() {
            return;
        }
        self.kick_tx();
    }

    fn reap_completions(&mut self, out: &mut FrameBatch) {
        out.extend(
            self.unreaped_batch_tx_frames
                .drain(self.unreaped_batch_tx_frames.len().saturating_sub(out.remaining_capacity())..),
        );
        let capacity = out.remaining_capacity().min(self.tx_in_flight as usize);
        if capacity == 0 {
            return;
        }
        debug_assert!(self.scratch_buffers.is_empty());
        if self.completion_ring.service(&mut self.scratch_buffers, capacity).is_err() {
            return;
        }
        self.tx_completed += self.scratch_buffers.len() as u64;
        for buffer in self.scratch_buffers.drain(..) {
            match self.umem_area.reclaim_buffer(&mut self.frames_lent_to_kernel, buffer) {
                Some(frame) => {
                    self.tx_in_flight -= 1;
                    out.push(frame);
                }
                None => self.stats.frames_returned_but_not_lent += 1,
            }
        }
    }

    fn refill_rx_buffers(&mut self, pool: &mut Vec<PortFrame>, reserve: usize) {
        let shortfall = self.rx_buffer_target.saturating_sub(self.rx_buffers_lent_to_kernel);
        if shortfall < MIN_REFILL_FRAMES.min(self.rx_buffer_target / 2) {
            return;
        }
        let available: u32 = pool.len().saturating_sub(reserve) as u32;
        let given = lend_to_fill_ring(
            &self.umem_area,
            &mut self.fill_ring,
            &mut self.frames_lent_to_kernel,
            pool,
            &mut self.scratch_buffers,
            shortfall.min(available),
        );
        self.rx_buffers_lent_to_kernel += given;
        if given > 0 && self.fill_ring.needs_wakeup() {
            sys::kick_rx(self.borrow_fd());
        }
    }

    fn set_held_frame_limit(&mut self, frames: u32) {
        self.rx_buffer_target = self.ring_sizes.fill_ring_size.min(frames);
        // Transmit buffers come back even without incoming traffic, unlike receive buffers, so the transmit
        // limit is never set below a full batch.
        self.max_tx_in_flight = self.ring_sizes.tx.min(frames.max(BATCH_MAX as u32));
    }

    fn is_low_on_rx_buffers(&self) -> bool {
        self.rx_buffers_lent_to_kernel < self.rx_buffer_target / 2
    }

    fn has_unpollable_work(&self) -> bool {
        self.needs_kick && self.tx_in_flight > 0
            || self.batch_transmitter.as_ref().is_some_and(|it| it.has_unsent_frames())
    }

    fn fd(&self) -> Option<RawFd> {
        Some(self.fd)
    }

    fn stats(&mut self) -> QueueStats {
        let kernel = sys::xdp_statistics(self.borrow_fd());
        QueueStats {
            fill_ring_empty: kernel.rx_fill_ring_empty_descs,
            rx_ring_full: kernel.rx_ring_full,
            kernel_dropped: kernel.rx_dropped,
            invalid_descriptors: kernel.rx_invalid_descs + kernel.tx_invalid_descs,
            ..self.stats
        }
    }

    fn socket_state(&self) -> Option<SocketRingState> {
        Some(SocketRingState {
            rx_packets: self.stats.rx_packets,
            rx_buffers_held_by_kernel: self.rx_buffers_lent_to_kernel,
            holds_excess_rx_buffers: false,
            tx_pending: self.tx_in_flight,
            tx_completed: self.tx_completed,
            tx_failures: self.stats.tx_ring_full + self.stats.kick_errors,
        })
    }

    fn for_each_held_frame(&self, report: &mut dyn FnMut(u32)) {
        self.frames_lent_to_kernel.iter().for_each(&mut *report);
        self.staged_for_tx.iter().for_each(|b| report(raw_frame_number(b)));
        self.unreaped_batch_tx_frames.iter().for_each(|frame| report(raw_frame_number(&frame.0)));
    }

    fn held_frame_count(&self) -> u32 {
        self.frames_lent_to_kernel.len()
            + (self.staged_for_tx.len() + self.unreaped_batch_tx_frames.len()) as u32
    }

    fn close(mut self) -> Vec<PortFrame> {
        let mut frames: Vec<PortFrame> = self
            .staged_for_tx
            .drain(..)
            .map(PortFrame)
            .chain(self.unreaped_batch_tx_frames.drain(..))
            .collect();
        let area = Arc::clone(&self.umem_area);
        let lent = std::mem::replace(&mut self.frames_lent_to_kernel, FrameLedger::new(0..0));
        let ((ifindex, queue), mode) = (self.ifindex_and_queue, self.mode);
        // In copy mode, closing waits until the kernel has no packet in flight towards these rings.
        drop(self);
        if mode == SocketMode::ZeroCopy {
            mode::wait_for_zero_copy_release(ifindex, queue);
        }
        frames.extend(area.recover_lent_frames(lent));
        frames
    }
}
