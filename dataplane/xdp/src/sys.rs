//! System calls that the standard library does not have, each behind a safe function.

use aya_obj::generated::bpf_insn;
use rustix::event::{EventfdFlags, eventfd};
use rustix::io::Errno;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socket_with};
use std::collections::BTreeSet;
use std::io;
use std::net::UdpSocket;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

const SOL_XDP: libc::c_int = 283;
const XDP_STATISTICS: libc::c_int = 7;
const XDP_MAX_TX_SKB_BUDGET: libc::c_int = 9;

/// Wakes a worker that sleeps in poll.
#[derive(Debug)]
pub(crate) struct EventFd(OwnedFd);

impl EventFd {
    pub(crate) fn new() -> io::Result<EventFd> {
        Ok(EventFd(eventfd(0, EventfdFlags::NONBLOCK | EventfdFlags::CLOEXEC)?))
    }

    pub(crate) fn raw(&self) -> RawFd {
        self.0.as_raw_fd()
    }

    /// Makes it readable. A full counter is readable already, so no error matters.
    pub(crate) fn wake(&self) {
        let _ = rustix::io::write(&self.0, &1u64.to_ne_bytes());
    }

    /// Makes it unreadable again.
    pub(crate) fn clear(&self) {
        let _ = rustix::io::read(&self.0, &mut [0_u8; 8]);
    }
}

/// Bytes given to a TCP connection that the machine at its other end has not acknowledged.
pub fn unacknowledged_bytes(connection: &impl AsFd) -> io::Result<u32> {
    let mut bytes: libc::c_int = 0;
    // SAFETY: the pointer is to a writable `int`, which is what this request gives.
    let ret = unsafe {
        libc::ioctl(connection.as_fd().as_raw_fd(), libc::TIOCOUTQ, std::ptr::from_mut(&mut bytes))
    };
    if ret == 0 { Ok(bytes.unsigned_abs()) } else { Err(io::Error::last_os_error()) }
}

/// Opens a packet socket. It receives nothing until it is bound to a protocol.
pub(crate) fn packet_socket() -> io::Result<OwnedFd> {
    Ok(socket_with(AddressFamily::PACKET, SocketType::RAW, SocketFlags::CLOEXEC, None)?)
}

/// Binds a packet socket to an interface, to send there and to receive the frames of one EtherType (0: none).
pub(crate) fn bind_packet_socket(socket: &OwnedFd, ifindex: u32, protocol: u16) -> io::Result<()> {
    let address = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as libc::c_ushort,
        sll_protocol: protocol.to_be(),
        sll_ifindex: ifindex as libc::c_int,
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    };
    let length = size_of::<libc::sockaddr_ll>() as libc::socklen_t;
    // SAFETY: the pointer is to a whole `sockaddr_ll`, and the length says so.
    let ret = unsafe { libc::bind(socket.as_raw_fd(), std::ptr::from_ref(&address).cast(), length) };
    if ret == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Makes a packet socket receive every frame that arrives on an interface, and none that leaves by it.
pub(crate) fn receive_incoming_frames(socket: &OwnedFd, ifindex: u32) -> io::Result<()> {
    let on: libc::c_int = 1;
    // SAFETY: the pointer is to a whole `int`, and the length says so.
    let ret = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_PACKET,
            libc::PACKET_IGNORE_OUTGOING,
            std::ptr::from_ref(&on).cast(),
            size_of::<libc::c_int>() as libc::socklen_t,
        )
    };
    if ret != 0 {
        return Err(io::Error::last_os_error());
    }
    bind_packet_socket(socket, ifindex, libc::ETH_P_ALL as u16)
}

/// Has an interface receive frames to all groups, as long as the socket that it returns lives: with the process that
/// ends too.
pub(crate) fn receive_all_groups(ifindex: u32) -> io::Result<OwnedFd> {
    let socket = packet_socket()?;
    let membership = libc::packet_mreq {
        mr_ifindex: ifindex as libc::c_int,
        mr_type: libc::PACKET_MR_ALLMULTI as libc::c_ushort,
        mr_alen: 0,
        mr_address: [0; 8],
    };
    // SAFETY: the pointer is to a whole `packet_mreq`, and the length says so.
    let ret = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_PACKET,
            libc::PACKET_ADD_MEMBERSHIP,
            std::ptr::from_ref(&membership).cast(),
            size_of::<libc::packet_mreq>() as libc::socklen_t,
        )
    };
    if ret == 0 { Ok(socket) } else { Err(io::Error::last_os_error()) }
}

/// A UDP socket for IPv6 that listens nowhere: to join groups with. The standard library only makes bound ones.
pub(crate) fn unbound_udp6() -> io::Result<UdpSocket> {
    let socket = socket_with(AddressFamily::INET6, SocketType::DGRAM, SocketFlags::CLOEXEC, None)?;
    Ok(UdpSocket::from(socket))
}

/// Sleeps until one of `fds` is ready or the time is over. A signal ends it early, which is no error.
pub(crate) fn poll(fds: &mut [libc::pollfd], timeout_ms: i32) -> usize {
    // SAFETY: pointer and length describe one valid, writable slice of pollfd.
    let ready = unsafe { libc::poll(fds.as_mut_ptr(), fds.len() as libc::nfds_t, timeout_ms) };
    usize::try_from(ready).unwrap_or(0)
}

/// What a kick of the transmit side found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kick {
    /// The kernel took everything that was in the ring.
    Drained,
    /// Something is left: kick again.
    More,
    /// The device is down or gone; the port will be closed.
    Gone,
    /// Anything else.
    Failed,
}

/// Makes the kernel send what is in a transmit ring.
pub(crate) fn kick_tx(fd: BorrowedFd<'_>) -> Kick {
    match send(fd, &[], SendFlags::DONTWAIT) {
        Ok(_) => Kick::Drained,
        Err(Errno::AGAIN | Errno::BUSY | Errno::NOBUFS | Errno::INTR) => Kick::More,
        Err(Errno::NETDOWN | Errno::NXIO | Errno::NODEV) => Kick::Gone,
        Err(_) => Kick::Failed,
    }
}

/// Makes the driver look into the fill ring.
pub(crate) fn kick_rx(fd: BorrowedFd<'_>) {
    let _ = recv(fd, &mut [0_u8; 0], RecvFlags::DONTWAIT);
}

/// `struct xdp_statistics` of <linux/if_xdp.h>.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct XdpStatistics {
    pub(crate) rx_dropped: u64,
    pub(crate) rx_invalid_descs: u64,
    pub(crate) tx_invalid_descs: u64,
    pub(crate) rx_ring_full: u64,
    pub(crate) rx_fill_ring_empty_descs: u64,
    pub(crate) tx_ring_empty_descs: u64,
}

/// The kernel's counters of a socket; zeros where it has none.
pub(crate) fn xdp_statistics(fd: BorrowedFd<'_>) -> XdpStatistics {
    let mut stats = XdpStatistics::default();
    let mut len = size_of::<XdpStatistics>() as libc::socklen_t;
    // SAFETY: `stats` is `len` writable bytes of plain integers; the kernel writes no more than `len`,
    // and any bytes are valid integers.
    unsafe {
        libc::getsockopt(
            fd.as_raw_fd(),
            SOL_XDP,
            XDP_STATISTICS,
            std::ptr::from_mut(&mut stats).cast(),
            &mut len,
        )
    };
    stats
}

/// Lets one kick send up to `frames` (32 otherwise); whether the kernel knows how. If not, the
/// caller kicks as long as something is left.
pub(crate) fn set_tx_budget(fd: BorrowedFd<'_>, frames: u32) -> bool {
    // SAFETY: the pointer is to four readable bytes and the length says so.
    let ret = unsafe {
        libc::setsockopt(
            fd.as_raw_fd(),
            SOL_XDP,
            XDP_MAX_TX_SKB_BUDGET,
            std::ptr::from_ref(&frames).cast(),
            size_of::<u32>() as libc::socklen_t,
        )
    };
    ret == 0
}

/// Keeps a descriptor from child processes: a socket that lives on in one would not be closed when
/// it is closed here, and its queue would stay taken.
pub(crate) fn set_cloexec(fd: RawFd) -> io::Result<()> {
    // SAFETY: no pointer is passed; a number that names no file is answered with an error.
    let ret = unsafe { libc::fcntl(fd, libc::F_SETFD, libc::FD_CLOEXEC) };
    if ret == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Runs an XDP program on a frame (`BPF_PROG_TEST_RUN`) and returns its answer; the frame is what the program made of it.
pub(crate) fn run_xdp(program: BorrowedFd<'_>, frame: &mut Vec<u8>) -> io::Result<u32> {
    /// The `test` member of `union bpf_attr`.
    #[repr(C)]
    #[derive(Default)]
    struct TestRun {
        program: u32,
        answer: u32,
        size_in: u32,
        size_out: u32,
        data_in: u64,
        data_out: u64,
        repeat: u32,
        duration: u32,
        context_size_in: u32,
        context_size_out: u32,
        context_in: u64,
        context_out: u64,
        flags: u32,
        cpu: u32,
        batch_size: u32,
        padding: u32,
    }
    const BPF_PROG_TEST_RUN: libc::c_long = 10;
    // A program may put a VLAN tag in.
    let mut out = vec![0; frame.len() + 64];
    let mut run = TestRun {
        program: program.as_raw_fd() as u32,
        size_in: u32::try_from(frame.len()).map_err(io::Error::other)?,
        size_out: u32::try_from(out.len()).map_err(io::Error::other)?,
        data_in: frame.as_ptr() as u64,
        data_out: out.as_mut_ptr() as u64,
        ..TestRun::default()
    };
    // SAFETY: `run` is laid out as the kernel reads it, with zeros beyond what is used; the kernel reads `size_in` bytes at
    // `data_in`, which is `frame`, and writes into `run` and up to `size_out` bytes at `data_out`, which is `out`.
    let ret = unsafe {
        libc::syscall(libc::SYS_bpf, BPF_PROG_TEST_RUN, std::ptr::from_mut(&mut run), size_of::<TestRun>())
    };
    if ret != 0 {
        return Err(io::Error::last_os_error());
    }
    out.truncate(run.size_out as usize);
    *frame = out;
    Ok(run.answer)
}

/// The descriptors of this process that are AF_XDP sockets.
pub(crate) fn xdp_sockets() -> io::Result<BTreeSet<RawFd>> {
    let mut found = BTreeSet::new();
    for entry in std::fs::read_dir("/proc/self/fd")? {
        let Some(fd) = entry?.file_name().to_str().and_then(|n| n.parse::<RawFd>().ok()) else { continue };
        let mut domain: libc::c_int = 0;
        let mut len = size_of::<libc::c_int>() as libc::socklen_t;
        // SAFETY: `domain` is `len` writable bytes. The number may name any file or none by now: the
        // kernel answers an error then.
        let ret = unsafe {
            libc::getsockopt(
                fd,
                libc::SOL_SOCKET,
                libc::SO_DOMAIN,
                std::ptr::from_mut(&mut domain).cast(),
                &mut len,
            )
        };
        if ret == 0 && domain == libc::AF_XDP {
            found.insert(fd);
        }
    }
    Ok(found)
}

/// Raises the limit on locked memory as far as this process may. Failing is no error yet: newer
/// kernels charge packet memory elsewhere, and CAP_IPC_LOCK lifts the limit.
pub(crate) fn raise_memlock() {
    let unlimited = libc::rlimit { rlim_cur: libc::RLIM_INFINITY, rlim_max: libc::RLIM_INFINITY };
    let mut limit = unlimited;
    // SAFETY: both calls get a pointer to a valid rlimit that lives on this stack.
    unsafe {
        if libc::setrlimit(libc::RLIMIT_MEMLOCK, &unlimited) == 0 {
            return;
        }
        if libc::getrlimit(libc::RLIMIT_MEMLOCK, &mut limit) == 0 {
            limit.rlim_cur = limit.rlim_max;
            libc::setrlimit(libc::RLIMIT_MEMLOCK, &limit);
        }
    }
}

/// How many processors work.
pub(crate) fn processors() -> u32 {
    // SAFETY: no pointer is passed.
    let count = unsafe { libc::sysconf(libc::_SC_NPROCESSORS_ONLN) };
    u32::try_from(count).unwrap_or(1)
}

/// `CLOCK_MONOTONIC`, by which XDP programs tell the time.
pub(crate) fn monotonic_ns() -> u64 {
    let mut now = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the pointer is to a writable timespec. This clock is always there.
    unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC, &mut now) };
    now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64
}

/// Binds the calling thread to one CPU.
pub(crate) fn pin_to_cpu(cpu: usize) -> io::Result<()> {
    if cpu >= libc::CPU_SETSIZE as usize {
        return Err(io::Error::from_raw_os_error(libc::EINVAL));
    }
    // SAFETY: an all-zero cpu_set_t is the empty set, `cpu` is below its size, and the call reads
    // exactly `size_of_val(&set)` bytes of it; thread 0 is the caller.
    let ret = unsafe {
        let mut set: libc::cpu_set_t = std::mem::zeroed();
        libc::CPU_SET(cpu, &mut set);
        libc::sched_setaffinity(0, size_of_val(&set), &set)
    };
    if ret == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// From now on everything else that wants to run displaces the calling thread at once.
pub(crate) fn yield_to_all() -> io::Result<()> {
    let parameters = libc::sched_param { sched_priority: 0 };
    // SAFETY: the pointer is to a whole `sched_param`; thread 0 is the caller.
    let ret = unsafe { libc::sched_setscheduler(0, libc::SCHED_IDLE, &parameters) };
    if ret == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Loads an XDP program (`BPF_PROG_LOAD`), for one device if one is given. Its license is the kernel's.
pub(crate) fn load_xdp(name: &str, instructions: &[bpf_insn], ifindex: Option<u32>) -> io::Result<OwnedFd> {
    /// The members of `union bpf_attr` for this command, as far as they are used.
    #[repr(C)]
    #[derive(Default)]
    struct ProgLoadAttr {
        kind: u32,
        instruction_count: u32,
        instructions: u64,
        license: u64,
        log_level: u32,
        log_size: u32,
        log: u64,
        kernel_version: u32,
        flags: u32,
        name: [u8; 16],
        ifindex: u32,
        expected_attach: u32,
    }
    const BPF_PROG_LOAD: libc::c_long = 5;
    const BPF_PROG_TYPE_XDP: u32 = 6;
    const BPF_F_XDP_DEV_BOUND_ONLY: u32 = 1 << 6;
    let mut load = ProgLoadAttr {
        kind: BPF_PROG_TYPE_XDP,
        instruction_count: u32::try_from(instructions.len()).map_err(io::Error::other)?,
        instructions: instructions.as_ptr() as u64,
        license: c"GPL".as_ptr() as u64,
        flags: if ifindex.is_some() { BPF_F_XDP_DEV_BOUND_ONLY } else { 0 },
        ifindex: ifindex.unwrap_or_default(),
        ..ProgLoadAttr::default()
    };
    load.name.iter_mut().zip(name.bytes().take(15)).for_each(|(to, from)| *to = from);
    let call = |load: &mut ProgLoadAttr| {
        // SAFETY: `load` is laid out as the kernel reads it. It reads `instruction_count` instructions of eight bytes at
        // `instructions` and the text at `license`, and writes up to `log_size` bytes at `log`; all outlive the call.
        let fd = unsafe {
            libc::syscall(libc::SYS_bpf, BPF_PROG_LOAD, std::ptr::from_mut(load), size_of::<ProgLoadAttr>())
        };
        if fd < 0 { Err(io::Error::last_os_error()) } else { Ok(fd) }
    };
    let fd = match call(&mut load) {
        Ok(fd) => fd,
        Err(error) => {
            // Once more, for the verifier's words: the last say what it did not like. It takes long to write them.
            let mut log = vec![0u8; 1 << 20];
            (load.log_level, load.log_size, load.log) = (1, log.len() as u32, log.as_mut_ptr() as u64);
            // It is refused again.
            let _ = call(&mut load);
            let text = String::from_utf8_lossy(log.split(|byte| *byte == 0).next().unwrap_or_default());
            let last: Vec<&str> = text.lines().rev().take(3).collect();
            return Err(io::Error::new(error.kind(), format!("{error}: {}", last.join(" < "))));
        }
    };
    // SAFETY: the call just made this descriptor and nobody else knows it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd as RawFd) })
}

#[cfg(test)]
mod tests {
    use super::*;

    // Red when a wake is lost, or a cleared eventfd still ends the sleep.
    #[test]
    fn an_eventfd_wakes_once() {
        let e = EventFd::new().unwrap();
        let mut fds = [libc::pollfd { fd: e.raw(), events: libc::POLLIN, revents: 0 }];
        assert_eq!(poll(&mut fds, 0), 0);
        e.wake();
        e.wake();
        assert_eq!(poll(&mut fds, 1000), 1);
        e.clear();
        assert_eq!(poll(&mut fds, 0), 0);
    }

    // Red when something that is no AF_XDP socket counts as one: its descriptor would be kicked.
    #[test]
    fn other_sockets_are_not_ours() {
        let udp = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        assert!(!xdp_sockets().unwrap().contains(&udp.as_raw_fd()));
    }
}
