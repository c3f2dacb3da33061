//! Sends and receives raw Ethernet frames in a namespace, bypassing the host's network stack. Tests use it to
//! send packets that no kernel would send, and to see exactly what arrives.

use std::io::{self, IoSlice};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{
    AddressFamily, LinkAddr, MsgFlags, MultiHeaders, SockFlag, SockProtocol, SockType, bind, recv, recvfrom,
    send, sendmmsg, socket,
};

use crate::LabError;
use crate::sys::Netns;

/// Maximum size of a received frame. Longer frames are truncated.
const MAX_FRAME_BYTES: usize = 65_600;

/// An AF_PACKET socket bound to one interface.
#[derive(Debug)]
pub struct PacketSocket {
    socket: OwnedFd,
    mac: [u8; 6],
}

impl PacketSocket {
    /// Opens the socket, which queues incoming frames for [`PacketSocket::receive`] from then on. Fails if the
    /// interface does not exist or the process is not root.
    pub fn open(netns: &Netns, ifname: &str) -> Result<PacketSocket, LabError> {
        PacketSocket::open_with_protocol(netns, ifname, Some(SockProtocol::EthAll))
    }

    /// Opens a send-only socket. It captures no frames, which lowers the cost per frame.
    pub fn open_sender(netns: &Netns, ifname: &str) -> Result<PacketSocket, LabError> {
        PacketSocket::open_with_protocol(netns, ifname, None)
    }

    /// Like [`PacketSocket::open_sender`], but in the calling thread's namespace.
    pub fn open_sender_in_current_netns(ifname: &str) -> Result<PacketSocket, LabError> {
        open_in_current_netns(ifname, None).map_err(|errno| LabError::system(format!("open {ifname}"), errno))
    }

    fn open_with_protocol(
        netns: &Netns,
        ifname: &str,
        protocol: Option<SockProtocol>,
    ) -> Result<PacketSocket, LabError> {
        let opened = netns.run(|| open_in_current_netns(ifname, protocol))?;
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
        let no_addresses = vec![None; frames.len()];
        let mut remaining = frames.as_slice();
        while !remaining.is_empty() {
            let fd = self.socket.as_raw_fd();
            let sent = sendmmsg(
                fd,
                &mut headers,
                remaining,
                &no_addresses[..remaining.len()],
                [],
                MsgFlags::empty(),
            )?;
            remaining = &remaining[sent.count()..];
        }
        Ok(())
    }

    /// Reads the next queued frame, in either direction, without blocking. Returns its length, truncated to
    /// fit `buffer`.
    pub fn try_receive_any_direction(&self, buffer: &mut [u8]) -> io::Result<Option<usize>> {
        match recv(self.socket.as_raw_fd(), buffer, MsgFlags::MSG_DONTWAIT) {
            Ok(length) => Ok(Some(length)),
            Err(Errno::EAGAIN | Errno::EINTR) => Ok(None),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Like [`PacketSocket::try_receive`], but for a switch port, whose outgoing frames have foreign source addresses.
    pub fn try_receive_ingress(&self, buffer: &mut [u8]) -> io::Result<Option<usize>> {
        let mut ready = [PollFd::new(self.socket.as_fd(), PollFlags::POLLIN)];
        while poll(&mut ready, PollTimeout::ZERO)? > 0 {
            let (length, from) = recvfrom::<LinkAddr>(self.socket.as_raw_fd(), buffer)?;
            if from.is_some_and(|it| it.pkttype() != nix::libc::PACKET_OUTGOING) {
                return Ok(Some(length));
            }
        }
        Ok(None)
    }

    /// Returns the next incoming frame, or `None` on timeout. Frames sent by this host are skipped.
    #[allow(clippy::disallowed_methods, reason = "real traffic takes real time")]
    pub fn receive(&self, timeout: Duration) -> io::Result<Option<Vec<u8>>> {
        let deadline = Instant::now() + timeout;
        let mut buffer = vec![0; MAX_FRAME_BYTES];
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let wait = PollTimeout::try_from(remaining).unwrap_or(PollTimeout::MAX);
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

impl AsFd for PacketSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

fn open_in_current_netns(ifname: &str, protocol: Option<SockProtocol>) -> nix::Result<PacketSocket> {
    let address = packet_address(ifname)?;
    let mac = address.addr().unwrap_or_default();
    let socket = socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, protocol)?;
    super::enlarge_receive_buffer(&socket)?;
    // Binding with protocol 0 keeps the protocol that the socket was created with.
    bind(socket.as_raw_fd(), &address)?;
    Ok(PacketSocket { socket, mac })
}

fn packet_address(ifname: &str) -> nix::Result<LinkAddr> {
    let mut all = nix::ifaddrs::getifaddrs()?;
    let found = all.find_map(|interface| {
        if interface.interface_name == ifname { interface.address?.as_link_addr().copied() } else { None }
    });
    found.ok_or(Errno::ENODEV)
}
