//! Sends and receives raw Ethernet frames in a namespace, bypassing the host's network stack. Tests use it to
//! send packets that no kernel would send, and to see exactly what arrives.

use std::io::{self, IoSlice};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{
    AddressFamily, LinkAddr, MsgFlags, MultiHeaders, SockFlag, SockProtocol, SockType, bind, recv, send,
    sendmmsg, setsockopt, socket, sockopt,
};

use crate::LabError;
use crate::sys::Netns;

/// Maximum size of a received frame. Longer frames are truncated.
const FRAME_MAX: usize = 65_600;

/// An AF_PACKET socket bound to one interface.
#[derive(Debug)]
pub struct RawWire {
    socket: OwnedFd,
    mac: [u8; 6],
}

impl RawWire {
    /// Opens the socket, which queues incoming frames for [`RawWire::receive`] from then on. Fails if the
    /// interface does not exist or the process is not root.
    pub fn open(netns: &Netns, ifname: &str) -> Result<RawWire, LabError> {
        RawWire::open_for(netns, ifname, Some(SockProtocol::EthAll))
    }

    /// Opens a send-only socket. It captures no frames, which lowers the cost per frame.
    pub fn open_to_send(netns: &Netns, ifname: &str) -> Result<RawWire, LabError> {
        RawWire::open_for(netns, ifname, None)
    }

    /// Like [`RawWire::open_to_send`], but in the calling thread's namespace.
    pub fn open_here_to_send(ifname: &str) -> Result<RawWire, LabError> {
        open_here(ifname, None).map_err(|errno| LabError::system(format!("open {ifname}"), errno))
    }

    fn open_for(netns: &Netns, ifname: &str, protocol: Option<SockProtocol>) -> Result<RawWire, LabError> {
        let opened = netns.run(|| open_here(ifname, protocol))?;
        opened.map_err(|errno| LabError::system(format!("open {ifname} in {}", netns.name()), errno))
    }

    /// Returns the interface's MAC address.
    pub fn mac(&self) -> [u8; 6] {
        self.mac
    }

    /// Sends a frame, which must start with the Ethernet header.
    pub fn send(&self, frame: &[u8]) -> io::Result<()> {
        send(self.socket.as_raw_fd(), frame, MsgFlags::empty())?;
        Ok(())
    }

    /// Sends frames in order, with as few system calls as possible.
    pub fn send_all<'a>(&self, frames: impl IntoIterator<Item = &'a [u8]>) -> io::Result<()> {
        let frames: Vec<_> = frames.into_iter().map(|frame| [IoSlice::new(frame)]).collect();
        let mut headers = MultiHeaders::<LinkAddr>::preallocate(frames.len(), None);
        let nowhere_else = vec![None; frames.len()];
        let mut left = frames.as_slice();
        while !left.is_empty() {
            let fd = self.socket.as_raw_fd();
            let sent = sendmmsg(fd, &mut headers, left, &nowhere_else[..left.len()], [], MsgFlags::empty())?;
            left = &left[sent.count()..];
        }
        Ok(())
    }

    /// Sets the receive buffer size, so that the socket can absorb bursts.
    pub fn widen(&self, bytes: usize) -> Result<(), LabError> {
        setsockopt(&self.socket, sockopt::RcvBufForce, &bytes)
            .map_err(|errno| LabError::system("make room for frames", errno))
    }

    /// Reads the next queued frame, in either direction, without blocking. Returns its length, truncated to
    /// fit `buffer`.
    pub fn take(&self, buffer: &mut [u8]) -> io::Result<Option<usize>> {
        match recv(self.socket.as_raw_fd(), buffer, MsgFlags::MSG_DONTWAIT) {
            Ok(length) => Ok(Some(length)),
            Err(Errno::EAGAIN | Errno::EINTR) => Ok(None),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Returns the next incoming frame, or `None` on timeout. Frames sent by this host are skipped.
    #[allow(clippy::disallowed_methods, reason = "real traffic takes real time")]
    pub fn receive(&self, patience: Duration) -> io::Result<Option<Vec<u8>>> {
        let end = Instant::now() + patience;
        let mut buffer = vec![0; FRAME_MAX];
        loop {
            let left = end.saturating_duration_since(Instant::now());
            let wait = PollTimeout::try_from(left).unwrap_or(PollTimeout::MAX);
            if poll(&mut [PollFd::new(self.socket.as_fd(), PollFlags::POLLIN)], wait)? == 0 {
                return Ok(None);
            }
            if let Some(length) = self.try_receive(&mut buffer)? {
                buffer.truncate(length);
                return Ok(Some(buffer));
            }
        }
    }

    /// Reads the next incoming frame without blocking. Returns its length, truncated to fit `buffer`.
    pub fn try_receive(&self, buffer: &mut [u8]) -> io::Result<Option<usize>> {
        loop {
            match recv(self.socket.as_raw_fd(), buffer, MsgFlags::MSG_DONTWAIT) {
                Ok(length) if length >= 14 && buffer[6..12] != self.mac => return Ok(Some(length)),
                Ok(_) | Err(Errno::EINTR) => {}
                Err(Errno::EAGAIN) => return Ok(None),
                Err(errno) => return Err(errno.into()),
            }
        }
    }
}

impl AsFd for RawWire {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

fn open_here(ifname: &str, protocol: Option<SockProtocol>) -> nix::Result<RawWire> {
    let address = packet_address(ifname)?;
    let mac = address.addr().unwrap_or_default();
    let socket = socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, protocol)?;
    // Binding with protocol 0 keeps the protocol that the socket was created with.
    bind(socket.as_raw_fd(), &address)?;
    Ok(RawWire { socket, mac })
}

fn packet_address(ifname: &str) -> nix::Result<LinkAddr> {
    let mut all = nix::ifaddrs::getifaddrs()?;
    let found = all.find_map(|interface| {
        if interface.interface_name == ifname { interface.address?.as_link_addr().copied() } else { None }
    });
    found.ok_or(Errno::ENODEV)
}
