//! An AF_XDP socket on one queue of one interface: a sound wrapper around the `afxdp` crate.
//!
//! The wrapper works around these problems in `afxdp`:
//!
//! - Buffers do not track their owner. A [`Ledger`] records the frames that the rings hold, and every frame
//!   that a ring returns must be in it (see [`crate::area`]).
//! - Rings must not be accessed after the socket is gone, and the socket's teardown reads the fill and
//!   completion rings. One [`XskQueue`] owns all of them and drops its fields in the correct order.
//! - The file descriptor is private. It is found as the one AF_XDP socket that creation adds to
//!   /proc/self/fd, under a process-wide lock.
//! - A kick panics if the interface has been deleted. That panic is caught: see `send_staged`.
//! - Error codes are negative, and a kick does not report whether it left frames in the ring (in copy mode it
//!   sends 32 frames). [`PacketIo::flush`] issues its own kicks until the ring is drained.

mod mode;
mod multiplied;
mod quiet;
mod rings;

pub use mode::SocketMode;
pub use rings::RingSizes;

use crate::area::{Area, PortFrame, RawArea, RawBuffer, Tag};
use crate::error::PortError;
use crate::io::{Batch, PacketIo};
use crate::ledger::Ledger;
use crate::multiplier::Multiplier;
use crate::port::CandidatePort;
use crate::stats::{QueueStats, SocketState};
use crate::sys::{self, Kick};
use afxdp::PENDING_LEN;
use afxdp::socket::{Socket, SocketNewError, SocketOptions, SocketRx, SocketTx};
use afxdp::umem::{Umem, UmemCompletionQueue, UmemFillQueue, UmemNewError};
use arraydeque::{ArrayDeque, Wrapping};
use quiet::{expect_panic, install_panic_filter};
use std::io;
use std::os::fd::{BorrowedFd, RawFd};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tidegate_dataplane::engine::{BATCH_MAX, Frame};

/// Frames that the kernel sends per transmit kick (wakeup system call) in copy mode, on kernels where that is
/// not configurable (`TX_BATCH_SIZE`).
const KICK_FRAMES: usize = 32;
/// The fill ring is refilled only once it is short of this many frames, or of half its target if that is
/// less. This limits accesses to the ring's shared cache lines.
const FILL_STEP: u32 = 32;
/// Backoff between bind attempts. A queue reports `EBUSY` for a short time after its previous socket is
/// closed.
const REBIND_WAITS_MS: [u64; 8] = [2, 5, 10, 25, 50, 100, 250, 500];

/// Serializes socket creation, because a new descriptor is identified by comparing the open descriptors
/// before and after.
static CREATION: Mutex<()> = Mutex::new(());

type QueueRings = Box<ArrayDeque<[RawBuffer; PENDING_LEN], Wrapping>>;

/// A bound socket with its rings.
pub struct XskQueue {
    // The first six fields must be dropped in this order. The socket is destroyed with the last of `rx`, `tx`
    // and `_socket`, and its teardown reads the rings of `fill` and `completion`.
    rx: SocketRx<'static, Tag>,
    tx: SocketTx<'static, Tag>,
    _socket: Arc<Socket<'static, Tag>>,
    completion: UmemCompletionQueue<'static, Tag>,
    fill: UmemFillQueue<'static, Tag>,
    _umem: Arc<Umem<'static, Tag>>,
    /// The socket's descriptor, which `_socket` owns.
    fd: RawFd,
    /// The interface index and the queue that the socket is bound to.
    bound_to: (u32, u32),
    mode: SocketMode,
    area: Arc<Area>,
    lent: Ledger,
    rings: RingSizes,
    /// Number of buffers to keep lent to the kernel for receiving (`fill_target`), and maximum number in
    /// flight for transmission (`tx_most`).
    fill_target: u32,
    tx_most: u32,
    fill_lent: u32,
    tx_lent: u32,
    tx_completed: u64,
    kick_frames: usize,
    /// True if the kernel may not have sent all frames in the transmit ring, so that another kick is needed.
    undrained: bool,
    received: QueueRings,
    staged: QueueRings,
    /// An upper bound on the length of the frames in `staged`.
    longest: usize,
    multiplier: Option<Box<Multiplier>>,
    /// Frames that XDP batch transmit has copied, and whose buffers `complete` has not yet returned to the
    /// worker.
    copied: Vec<PortFrame>,
    scratch: Vec<RawBuffer>,
    stats: QueueStats,
}

impl XskQueue {
    /// Binds a socket to a queue of an interface that has Tidegate's XDP program, retrying while the queue is
    /// busy. `frames` go into the fill ring. On failure, all frames are returned with the error.
    pub fn open(
        area: &Arc<Area>,
        device: &CandidatePort,
        queue: u32,
        rings: RingSizes,
        mode: SocketMode,
        frames: Vec<PortFrame>,
    ) -> Result<XskQueue, (PortError, Vec<PortFrame>)> {
        install_panic_filter();
        let mut frames = frames;
        let mut waits = REBIND_WAITS_MS.iter();
        loop {
            match Self::try_open(area, device, queue, rings, mode, frames) {
                Ok(socket) => return Ok(socket),
                Err((e, back)) => {
                    let busy = matches!(&e, PortError::Socket { source, .. } if source.raw_os_error() == Some(libc::EBUSY));
                    match waits.next() {
                        Some(ms) if busy => std::thread::sleep(Duration::from_millis(*ms)),
                        _ => return Err((e, back)),
                    }
                    frames = back;
                }
            }
        }
    }

    fn try_open(
        area: &Arc<Area>,
        device: &CandidatePort,
        queue: u32,
        rings: RingSizes,
        mode: SocketMode,
        mut frames: Vec<PortFrame>,
    ) -> Result<XskQueue, (PortError, Vec<PortFrame>)> {
        let umem_error = |source| PortError::Umem { name: device.name.clone(), source };
        let (umem, completion, mut fill, fd) = match create_umem(area.raw(), rings) {
            Ok(made) => made,
            Err(e) => return Err((umem_error(e), frames)),
        };
        // Fill the ring before binding, because some drivers take their buffers during the bind.
        let mut lent = Ledger::new(area.frames_total());
        let mut scratch = Vec::with_capacity(BATCH_MAX);
        lend(area, &mut fill, &mut lent, &mut frames, &mut scratch, rings.fill);
        let fill_lent = lent.len();
        let is_zero_copy: bool = mode == SocketMode::ZeroCopy;
        let made = Socket::new(
            Arc::clone(&umem),
            &device.name,
            queue as usize,
            rings.rx,
            rings.tx,
            // With neither flag, the kernel would choose zero-copy wherever the driver has it.
            SocketOptions {
                zero_copy_mode: is_zero_copy,
                copy_mode: !is_zero_copy,
                ..SocketOptions::default()
            },
        );
        let (socket, rx, tx) = match made {
            Ok(made) => made,
            Err(e) => {
                let source = match e {
                    SocketNewError::Create(e) => kernel_error(&e),
                    SocketNewError::RingNotPowerOfTwo => io::Error::from_raw_os_error(libc::EINVAL),
                };
                // Closes the descriptor. The failure may have come after a successful bind.
                drop((fill, completion, umem));
                if is_zero_copy && source.kind() != io::ErrorKind::ResourceBusy {
                    mode::wait_for_release(device.ifindex, queue);
                }
                frames.extend(area.recover(lent));
                return Err((PortError::Socket { name: device.name.clone(), queue, source }, frames));
            }
        };
        // SAFETY: `fd` is the descriptor that `create_umem` identified. `socket` owns it until its teardown,
        // which comes after this borrow ends.
        let borrowed = unsafe { BorrowedFd::borrow_raw(fd) };
        let whole_ring = sys::set_tx_budget(borrowed, rings.tx);
        let socket = XskQueue {
            rx,
            tx,
            _socket: socket,
            completion,
            fill,
            _umem: umem,
            fd,
            bound_to: (device.ifindex, queue),
            mode: SocketMode::of(borrowed).unwrap_or(mode),
            area: Arc::clone(area),
            lent,
            rings,
            fill_target: rings.fill,
            tx_most: rings.tx,
            fill_lent,
            tx_lent: 0,
            tx_completed: 0,
            kick_frames: if whole_ring { rings.tx as usize } else { KICK_FRAMES },
            undrained: false,
            received: Box::new(ArrayDeque::new()),
            staged: Box::new(ArrayDeque::new()),
            longest: 0,
            multiplier: None,
            copied: Vec::with_capacity(multiplied::COPIED_MAX),
            scratch,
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
    fn kick(&mut self) {
        match sys::kick_tx(self.borrow_fd()) {
            Kick::More => {}
            Kick::Drained | Kick::Gone => self.undrained = false,
            Kick::Failed => {
                self.undrained = false;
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
    /// operation half done: every frame that left `staged` is in the ring.
    fn send_staged(&mut self) -> usize {
        for buffer in self.staged.iter() {
            self.lent.insert(number(&self.area, buffer));
        }
        let before = self.staged.len();
        let (tx, staged, most) = (&mut self.tx, &mut self.staged, self.kick_frames);
        let panicked = expect_panic(|| {
            // The result is always `Ok`. The length of `staged` shows how many frames were taken.
            let _ = tx.try_send(staged, most);
        });
        if panicked {
            self.stats.kick_errors += 1;
        }
        for buffer in self.staged.iter() {
            self.lent.remove(number(&self.area, buffer));
        }
        before - self.staged.len()
    }
}

impl PacketIo for XskQueue {
    fn receive(&mut self, out: &mut Batch) {
        let room = out.remaining_capacity();
        if room == 0 || !matches!(self.rx.try_recv(&mut self.received, room, Tag::default()), Ok(n) if n > 0)
        {
            return;
        }
        // Draining the deque completely also resets it to its start, which keeps it in the cache.
        for buffer in self.received.drain(..) {
            match self.area.accept(&mut self.lent, buffer) {
                Some(frame) => {
                    self.fill_lent = self.fill_lent.saturating_sub(1);
                    self.stats.rx_packets += 1;
                    self.stats.rx_bytes += frame.data().len() as u64;
                    out.push(frame);
                }
                None => self.stats.ledger_refused += 1,
            }
        }
    }

    fn transmit(&mut self, frame: PortFrame) -> Result<(), PortFrame> {
        if self.tx_lent as usize + self.staged.len() >= self.tx_most as usize {
            self.stats.tx_full += 1;
            // Request another kick. One that failed while the link was down leaves the ring full, and nothing
            // else would retry it.
            self.undrained = true;
            return Err(frame);
        }
        self.stats.tx_packets += 1;
        self.stats.tx_bytes += frame.data().len() as u64;
        self.longest = frame.data().len().max(if self.staged.is_empty() { 0 } else { self.longest });
        // The deque cannot be full, because its capacity is twice the largest ring. If it were, `Wrapping`
        // would evict the oldest frame.
        let pushed_out = self.staged.push_back(frame.0);
        debug_assert!(pushed_out.is_none());
        Ok(())
    }

    fn flush(&mut self) {
        if self.flush_by_multiplier() {
            return;
        }
        if !self.staged.is_empty() {
            while !self.staged.is_empty() {
                let sent = self.send_staged();
                self.tx_lent += sent as u32;
                if sent == 0 {
                    break;
                }
            }
            self.undrained = true;
            if self.staged.is_empty() {
                self.staged.clear();
            }
            return;
        }
        if !self.undrained || self.tx_lent == 0 {
            self.undrained = false;
            return;
        }
        if !self.tx.needs_wakeup() {
            return;
        }
        self.kick();
    }

    fn complete(&mut self, out: &mut Batch) {
        out.extend(self.copied.drain(self.copied.len().saturating_sub(out.remaining_capacity())..));
        let room = out.remaining_capacity().min(self.tx_lent as usize);
        if room == 0 {
            return;
        }
        debug_assert!(self.scratch.is_empty());
        if self.completion.service(&mut self.scratch, room).is_err() {
            return;
        }
        self.tx_completed += self.scratch.len() as u64;
        for buffer in self.scratch.drain(..) {
            match self.area.accept(&mut self.lent, buffer) {
                Some(frame) => {
                    self.tx_lent -= 1;
                    out.push(frame);
                }
                None => self.stats.ledger_refused += 1,
            }
        }
    }

    fn fill(&mut self, pool: &mut Vec<PortFrame>) {
        let lack = self.fill_target.saturating_sub(self.fill_lent);
        if lack < FILL_STEP.min(self.fill_target / 2) {
            return;
        }
        let given = lend(&self.area, &mut self.fill, &mut self.lent, pool, &mut self.scratch, lack);
        self.fill_lent += given;
        if given > 0 && self.fill.needs_wakeup() {
            sys::kick_rx(self.borrow_fd());
        }
    }

    fn limit(&mut self, frames: u32) {
        self.fill_target = self.rings.fill.min(frames);
        // Transmit buffers come back even without incoming traffic, unlike receive buffers, so the transmit
        // limit is never set below a full batch.
        self.tx_most = self.rings.tx.min(frames.max(BATCH_MAX as u32));
    }

    fn starved(&self) -> bool {
        self.fill_lent < self.fill_target / 2
    }

    fn busy(&self) -> bool {
        self.undrained && self.tx_lent > 0 || self.multiplier.as_ref().is_some_and(|it| it.is_sending())
    }

    fn fd(&self) -> Option<RawFd> {
        Some(self.fd)
    }

    fn stats(&mut self) -> QueueStats {
        let kernel = sys::xdp_statistics(self.borrow_fd());
        QueueStats {
            fill_empty: kernel.rx_fill_ring_empty_descs,
            rx_ring_full: kernel.rx_ring_full,
            kernel_dropped: kernel.rx_dropped,
            invalid_descriptors: kernel.rx_invalid_descs + kernel.tx_invalid_descs,
            ..self.stats
        }
    }

    fn socket_state(&self) -> Option<SocketState> {
        Some(SocketState {
            rx_packets: self.stats.rx_packets,
            rx_buffers: self.fill_lent,
            has_surplus: false,
            tx_pending: self.tx_lent,
            tx_completed: self.tx_completed,
            tx_failures: self.stats.tx_full + self.stats.kick_errors,
        })
    }

    fn each_frame(&self, report: &mut dyn FnMut(u32)) {
        self.lent.iter().for_each(&mut *report);
        self.staged.iter().for_each(|b| report(number(&self.area, b)));
        self.copied.iter().for_each(|frame| report(self.area.number(frame)));
    }

    fn frames(&self) -> u32 {
        self.lent.len() + (self.staged.len() + self.copied.len()) as u32
    }

    fn close(mut self) -> Vec<PortFrame> {
        let mut frames: Vec<PortFrame> =
            self.staged.drain(..).map(PortFrame).chain(self.copied.drain(..)).collect();
        let area = Arc::clone(&self.area);
        let lent = std::mem::replace(&mut self.lent, Ledger::new(0));
        let ((ifindex, queue), mode) = (self.bound_to, self.mode);
        // In copy mode, closing waits until the kernel has no packet in flight towards these rings.
        drop(self);
        if mode == SocketMode::ZeroCopy {
            mode::wait_for_release(ifindex, queue);
        }
        frames.extend(area.recover(lent));
        frames
    }
}

/// Returns the frame number of a raw buffer that is not wrapped in a `PortFrame`.
#[inline]
fn number(area: &Area, buffer: &RawBuffer) -> u32 {
    area.buffer_number(buffer)
}

/// Moves up to `most` frames from `pool` into the fill ring and records them in `lent`. Returns the number
/// moved.
fn lend(
    area: &Area,
    fill: &mut UmemFillQueue<'static, Tag>,
    lent: &mut Ledger,
    pool: &mut Vec<PortFrame>,
    scratch: &mut Vec<RawBuffer>,
    most: u32,
) -> u32 {
    let mut given = 0;
    while given < most {
        debug_assert!(scratch.is_empty());
        let step = ((most - given) as usize).min(BATCH_MAX).min(pool.len());
        if step == 0 {
            break;
        }
        for frame in pool.drain(pool.len() - step..) {
            lent.insert(number(area, &frame.0));
            scratch.push(frame.0);
        }
        // All or nothing: the ring takes all `step` frames, or none if it has too little space.
        let taken = fill.fill(scratch, step).unwrap_or(0);
        for buffer in scratch.drain(..) {
            lent.remove(number(area, &buffer));
            pool.push(PortFrame(buffer));
        }
        given += taken as u32;
        if taken == 0 {
            break;
        }
    }
    given
}

type UmemParts =
    (Arc<Umem<'static, Tag>>, UmemCompletionQueue<'static, Tag>, UmemFillQueue<'static, Tag>, RawFd);

/// Registers the area as a UMEM, and finds the socket descriptor that the registration created.
fn create_umem(area: &Arc<RawArea>, rings: RingSizes) -> io::Result<UmemParts> {
    let _one_at_a_time = CREATION.lock().unwrap_or_else(PoisonError::into_inner);
    let before = sys::xdp_sockets()?;
    let (umem, completion, fill) =
        Umem::new(Arc::clone(area), rings.tx, rings.fill).map_err(|e| match e {
            UmemNewError::Create(e) => kernel_error(&e),
            UmemNewError::RingNotPowerOfTwo => io::Error::from_raw_os_error(libc::EINVAL),
        })?;
    let after = sys::xdp_sockets()?;
    // Sockets are closed without the lock, so `before` may contain descriptors that are gone. Exactly one
    // must be new.
    let mut new = after.difference(&before);
    match (new.next(), new.next()) {
        (Some(fd), None) => {
            sys::set_cloexec(*fd)?;
            Ok((umem, completion, fill, *fd))
        }
        _ => Err(io::Error::other("internal error while creating an AF_XDP socket")),
    }
}

/// Corrects the sign of an error code: libbpf returns `-errno`, and `afxdp` wraps that value unchanged.
fn kernel_error(e: &io::Error) -> io::Error {
    match e.raw_os_error() {
        Some(n) => io::Error::from_raw_os_error(n.abs()),
        None => io::Error::other(e.to_string()),
    }
}
