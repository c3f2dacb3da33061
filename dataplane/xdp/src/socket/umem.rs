//! Registers a worker's packet memory as the UMEM of a new AF_XDP socket.

use super::RingSizes;
use crate::area::{FrameMetadata, RawUmemArea};
use crate::sys;
use afxdp::umem::{Umem, UmemCompletionQueue, UmemFillQueue, UmemNewError};
use std::io;
use std::os::fd::RawFd;
use std::sync::{Arc, Mutex, PoisonError};

/// Serializes socket creation, because a new descriptor is identified by comparing the open descriptors
/// before and after.
static SOCKET_CREATION_LOCK: Mutex<()> = Mutex::new(());

/// A registered UMEM with its rings.
pub(super) struct RegisteredUmem {
    pub(super) umem: Arc<Umem<'static, FrameMetadata>>,
    pub(super) completion_ring: UmemCompletionQueue<'static, FrameMetadata>,
    pub(super) fill_ring: UmemFillQueue<'static, FrameMetadata>,
    /// The descriptor of the socket that the registration created.
    pub(super) socket_fd: RawFd,
}

/// Registers the area as a UMEM, and finds the socket descriptor that the registration created.
pub(super) fn create_umem(area: &Arc<RawUmemArea>, rings: RingSizes) -> io::Result<RegisteredUmem> {
    let _creation_guard = SOCKET_CREATION_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let before = sys::xdp_socket_fds()?;
    let (umem, completion_ring, fill_ring) = Umem::new(Arc::clone(area), rings.tx, rings.fill_ring_size)
        .map_err(|e| match e {
            UmemNewError::Create(e) => normalize_errno_sign(&e),
            UmemNewError::RingNotPowerOfTwo => io::Error::from_raw_os_error(libc::EINVAL),
        })?;
    let after = sys::xdp_socket_fds()?;
    // Sockets are closed without the lock, so `before` may contain descriptors that are gone. Exactly one
    // must be new.
    let mut new = after.difference(&before);
    match (new.next(), new.next()) {
        (Some(fd), None) => {
            sys::set_cloexec(*fd)?;
            Ok(RegisteredUmem { umem, completion_ring, fill_ring, socket_fd: *fd })
        }
        _ => Err(io::Error::other("internal error while creating an AF_XDP socket")),
    }
}

/// Corrects the sign of an error code: libbpf returns `-errno`, and `afxdp` wraps that value unchanged.
pub(super) fn normalize_errno_sign(e: &io::Error) -> io::Error {
    match e.raw_os_error() {
        Some(n) => io::Error::from_raw_os_error(n.abs()),
        None => io::Error::other(e.to_string()),
    }
}
