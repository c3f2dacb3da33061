//! Copy mode and zero-copy mode of an AF_XDP socket.

use memmap2::MmapMut;
use rustix::io::Errno;
use rustix::net::xdp::{SocketAddrXdp, SocketAddrXdpFlags, XdpOptionsFlags, XdpUmemReg, XdpUmemRegFlags};
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with, sockopt};
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

/// The longest wait for a driver to let go of a closed zero-copy socket.
const ZERO_COPY_RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
const ZERO_COPY_RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(5);
const PROBE_UMEM_BYTES: u32 = 4096;

/// The way in which frames move between the NIC and the packet buffers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SocketMode {
    /// The driver uses its own buffers, and the kernel copies each frame (`XDP_COPY`).
    #[default]
    Copy,
    /// The NIC reads and writes the packet buffers directly (`XDP_ZEROCOPY`).
    ZeroCopy,
}

impl SocketMode {
    /// Asks the kernel for the mode of a bound socket.
    pub(super) fn from_socket(socket: BorrowedFd<'_>) -> io::Result<SocketMode> {
        let is_zero_copy: bool =
            sockopt::xdp_options(socket)?.contains(XdpOptionsFlags::XDP_OPTIONS_ZEROCOPY);
        Ok(if is_zero_copy { SocketMode::ZeroCopy } else { SocketMode::Copy })
    }
}

/// Blocks until the driver has released the buffers of a zero-copy socket that was just closed. After
/// `ZERO_COPY_RELEASE_TIMEOUT`, logs an error and returns anyway.
///
/// The kernel detaches the buffers from the NIC some time after `close` has returned. Until then the NIC may
/// still write received frames into them, so they must not be reused. The queue refuses other sockets for
/// exactly that long.
pub(super) fn wait_for_zero_copy_release(ifindex: u32, queue: u32) {
    let started: Instant = Instant::now();
    while probe_queue_busy(ifindex, queue).unwrap_or(true) {
        if started.elapsed() >= ZERO_COPY_RELEASE_TIMEOUT {
            return tracing::error!(
                ifindex,
                queue,
                "Tidegate cannot receive packets on queue {queue} of interface number {ifindex} (see `ip \
                 link`). The NIC driver has not released that queue after its previous use"
            );
        }
        std::thread::sleep(ZERO_COPY_RELEASE_POLL_INTERVAL);
    }
}

/// Returns true if a running process has a socket on the interface. Waits for one that was just closed.
pub(crate) fn is_interface_in_use(ifindex: u32) -> bool {
    super::REBIND_BACKOFF_MS.into_iter().chain([0]).all(|wait_ms| {
        let is_busy: bool = probe_queue_busy(ifindex, 0).unwrap_or(false);
        if is_busy {
            std::thread::sleep(Duration::from_millis(wait_ms));
        }
        is_busy
    })
}

/// Returns true if a socket cannot be bound to the queue because another one has it.
fn probe_queue_busy(ifindex: u32, queue: u32) -> io::Result<bool> {
    // The probe has no receive ring and sends nothing, so the kernel never touches this memory.
    let memory: MmapMut = MmapMut::map_anon(PROBE_UMEM_BYTES as usize)?;
    let probe: OwnedFd = socket_with(AddressFamily::XDP, SocketType::RAW, SocketFlags::CLOEXEC, None)?;
    let umem: XdpUmemReg = XdpUmemReg {
        addr: memory.as_ptr() as u64,
        len: PROBE_UMEM_BYTES.into(),
        chunk_size: PROBE_UMEM_BYTES,
        headroom: 0,
        flags: XdpUmemRegFlags::empty(),
        tx_metadata_len: 0,
    };
    sockopt::set_xdp_umem_reg(&probe, umem)?;
    sockopt::set_xdp_umem_fill_ring_size(&probe, 1)?;
    sockopt::set_xdp_umem_completion_ring_size(&probe, 1)?;
    sockopt::set_xdp_tx_ring_size(&probe, 1)?;
    Ok(bind(&probe, &SocketAddrXdp::new(SocketAddrXdpFlags::XDP_COPY, ifindex, queue)) == Err(Errno::BUSY))
}
