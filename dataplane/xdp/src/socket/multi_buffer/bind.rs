//! Creates and binds a multi-buffer AF_XDP socket, and adds it to the XDP program's socket map.

use super::ring::{Descriptor, Ring};
use crate::area::WorkerArea;
use crate::netlink;
use crate::socket::RingSizes;
use aya::maps::{Map, MapData, MapInfo, XskMap};
use aya::programs::ProgramInfo;
use rustix::io::Errno;
use rustix::net::xdp::{
    SocketAddrXdp, SocketAddrXdpFlags, XDP_PGOFF_RX_RING, XDP_PGOFF_TX_RING, XDP_UMEM_PGOFF_COMPLETION_RING,
    XDP_UMEM_PGOFF_FILL_RING, XdpMmapOffsets, XdpUmemReg, XdpUmemRegFlags,
};
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with, sockopt};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::LazyLock;

const SOCKET_MAP_NAME: &str = "xsks_map";
/// The default send buffer would allow only about ten jumbo frames in the NIC's transmit queue.
const SEND_BUFFER_BYTES: usize = 1 << 20;

/// Returns true if the kernel has multi-buffer AF_XDP sockets (Linux 6.6 and later). The kernel is asked once.
pub fn kernel_supports_multi_buffer() -> bool {
    // The kernel rejects unknown flags with EINVAL before it looks up the interface, and no interface has
    // index 0.
    static IS_SUPPORTED: LazyLock<bool> = LazyLock::new(|| {
        create_socket().is_ok_and(|probe| {
            bind(&probe, &SocketAddrXdp::new(SocketAddrXdpFlags::XDP_USE_SG, 0, 0)) == Err(Errno::NODEV)
        })
    });
    *IS_SUPPORTED
}

fn create_socket() -> Result<OwnedFd, Errno> {
    socket_with(AddressFamily::XDP, SocketType::RAW, SocketFlags::CLOEXEC, None)
}

/// An AF_XDP socket with its rings. Dropping it closes the socket, which removes it from the socket map.
pub(super) struct RawSocket {
    pub(super) rx: Ring<Descriptor>,
    pub(super) tx: Ring<Descriptor>,
    pub(super) fill: Ring<u64>,
    pub(super) completion: Ring<u64>,
    pub(super) fd: OwnedFd,
}

impl RawSocket {
    /// Creates an unbound socket that has `area` as its UMEM.
    pub(super) fn new(area: &WorkerArea, sizes: RingSizes) -> io::Result<RawSocket> {
        let fd: OwnedFd = create_socket()?;
        let umem: XdpUmemReg = XdpUmemReg {
            addr: area.raw_area().get_ptr() as u64,
            len: u64::from(area.frame_count()) * area.frame_bytes() as u64,
            chunk_size: area.frame_bytes() as u32,
            headroom: 0,
            flags: XdpUmemRegFlags::empty(),
            tx_metadata_len: 0,
        };
        sockopt::set_xdp_umem_reg(&fd, umem)?;
        sockopt::set_xdp_umem_fill_ring_size(&fd, sizes.fill_ring_size)?;
        sockopt::set_xdp_umem_completion_ring_size(&fd, sizes.tx)?;
        sockopt::set_xdp_rx_ring_size(&fd, sizes.rx)?;
        sockopt::set_xdp_tx_ring_size(&fd, sizes.tx)?;
        // The socket also works with the default size, only more slowly.
        let _ = sockopt::set_socket_send_buffer_size_force(&fd, SEND_BUFFER_BYTES);
        let offsets: XdpMmapOffsets = sockopt::xdp_mmap_offsets(&fd)?;
        Ok(RawSocket {
            rx: Ring::map(fd.as_fd(), XDP_PGOFF_RX_RING, offsets.rx, sizes.rx)?,
            tx: Ring::map(fd.as_fd(), XDP_PGOFF_TX_RING, offsets.tx, sizes.tx)?,
            fill: Ring::map(fd.as_fd(), XDP_UMEM_PGOFF_FILL_RING, offsets.fr, sizes.fill_ring_size)?,
            completion: Ring::map(fd.as_fd(), XDP_UMEM_PGOFF_COMPLETION_RING, offsets.cr, sizes.tx)?,
            fd,
        })
    }

    /// Binds the socket to a queue in copy mode. A failed attempt can be repeated.
    pub(super) fn bind_to_queue(&self, ifindex: u32, queue: u32) -> Result<(), Errno> {
        let flags: SocketAddrXdpFlags = SocketAddrXdpFlags::XDP_USE_SG
            | SocketAddrXdpFlags::XDP_COPY
            | SocketAddrXdpFlags::XDP_USE_NEED_WAKEUP;
        bind(&self.fd, &SocketAddrXdp::new(flags, ifindex, queue))
    }

    /// Makes the XDP program of the interface redirect the frames of `queue` to this socket.
    pub(super) fn add_to_socket_map(&self, ifindex: u32, queue: u32) -> io::Result<()> {
        let no_map = || io::Error::other("the interface does not have Tidegate's XDP program");
        let program_id: u32 = netlink::get_link(ifindex)?.and_then(|link| link.xdp).ok_or_else(no_map)?.id;
        let program: ProgramInfo = aya::programs::loaded_programs()
            .filter_map(Result::ok)
            .find(|program| program.id() == program_id)
            .ok_or_else(no_map)?;
        let map_ids: Vec<u32> = program.map_ids().map_err(io::Error::other)?.unwrap_or_default();
        let map_id: u32 = map_ids
            .into_iter()
            .find(|id| MapInfo::from_id(*id).is_ok_and(|map| map.name_as_str() == Some(SOCKET_MAP_NAME)))
            .ok_or_else(no_map)?;
        let map: Map = Map::XskMap(MapData::from_id(map_id).map_err(io::Error::other)?);
        let mut sockets: XskMap<MapData> = XskMap::try_from(map).map_err(io::Error::other)?;
        sockets.set(queue, self.fd.as_fd(), 0).map_err(io::Error::other)
    }
}
