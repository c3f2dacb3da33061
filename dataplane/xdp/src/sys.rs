//! Safe wrappers for system calls that the standard library does not provide.

use aya_obj::generated::bpf_insn;
use rustix::event::{EventfdFlags, eventfd};
use rustix::io::Errno;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socket_with};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::collections::BTreeSet;
use std::error::Error;
use std::io;
use std::net::UdpSocket;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::sync::OnceLock;
use std::time::Duration;

const SOL_XDP: libc::c_int = 283;
const XDP_STATISTICS: libc::c_int = 7;
const XDP_MAX_TX_SKB_BUDGET: libc::c_int = 9;

/// An eventfd for waking a worker that sleeps in `poll`.
#[derive(Debug)]
pub(crate) struct EventFd(OwnedFd);

impl EventFd {
    pub(crate) fn new() -> io::Result<EventFd> {
        Ok(EventFd(eventfd(0, EventfdFlags::NONBLOCK | EventfdFlags::CLOEXEC)?))
    }

    pub(crate) fn raw_fd(&self) -> RawFd {
        self.0.as_raw_fd()
    }

    /// Makes the eventfd readable. Errors are ignored, because a full counter is already readable.
    pub(crate) fn wake(&self) {
        let _ = rustix::io::write(&self.0, &1u64.to_ne_bytes());
    }

    /// Resets the eventfd, so that it is no longer readable.
    pub(crate) fn clear(&self) {
        let _ = rustix::io::read(&self.0, &mut [0_u8; 8]);
    }
}

/// Returns the number of bytes written to a TCP connection that the remote host has not acknowledged.
pub fn unacknowledged_bytes(connection: &impl AsFd) -> io::Result<u32> {
    let mut bytes: libc::c_int = 0;
    // SAFETY: the pointer refers to a writable `int`, which is the type that `TIOCOUTQ` writes.
    let ret = unsafe {
        libc::ioctl(connection.as_fd().as_raw_fd(), libc::TIOCOUTQ, std::ptr::from_mut(&mut bytes))
    };
    if ret == 0 { Ok(bytes.unsigned_abs()) } else { Err(io::Error::last_os_error()) }
}

/// Opens a packet socket. It receives nothing until it is bound to a protocol.
pub(crate) fn open_packet_socket() -> io::Result<OwnedFd> {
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
    // SAFETY: the pointer refers to an initialized `sockaddr_ll`, and `length` is its size.
    let ret = unsafe { libc::bind(socket.as_raw_fd(), std::ptr::from_ref(&address).cast(), length) };
    if ret == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Makes a packet socket receive the frames of a protocol that arrive on an interface, and none that leave by it.
pub(crate) fn bind_to_incoming_frames(
    socket: &OwnedFd,
    ifindex: u32,
    protocol: libc::c_int,
) -> io::Result<()> {
    let enabled: libc::c_int = 1;
    // SAFETY: the pointer refers to an initialized `int`, and the length argument is its size.
    let ret = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_PACKET,
            libc::PACKET_IGNORE_OUTGOING,
            std::ptr::from_ref(&enabled).cast(),
            size_of::<libc::c_int>() as libc::socklen_t,
        )
    };
    if ret != 0 {
        return Err(io::Error::last_os_error());
    }
    bind_packet_socket(socket, ifindex, protocol as u16)
}

/// Puts an interface in all-multicast mode until the returned socket is closed, which also happens when the
/// process exits.
pub(crate) fn enable_allmulti(ifindex: u32) -> io::Result<OwnedFd> {
    add_membership(ifindex, libc::PACKET_MR_ALLMULTI, &[])
}

/// Makes an interface receive the frames for `mac` until the returned socket is closed.
pub(crate) fn add_unicast_filter(ifindex: u32, mac: [u8; 6]) -> io::Result<OwnedFd> {
    const PACKET_MR_UNICAST: libc::c_int = 3;
    add_membership(ifindex, PACKET_MR_UNICAST, &mac)
}

fn add_membership(ifindex: u32, kind: libc::c_int, address: &[u8]) -> io::Result<OwnedFd> {
    let socket = open_packet_socket()?;
    let mut membership = libc::packet_mreq {
        mr_ifindex: ifindex as libc::c_int,
        mr_type: kind as libc::c_ushort,
        mr_alen: address.len() as libc::c_ushort,
        mr_address: [0; 8],
    };
    membership.mr_address[..address.len()].copy_from_slice(address);
    // SAFETY: the pointer refers to an initialized `packet_mreq`, and the length argument is its size.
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

/// Opens an unbound IPv6 UDP socket, for joining multicast groups. The standard library creates only bound
/// sockets.
pub(crate) fn open_unbound_udp6_socket() -> io::Result<UdpSocket> {
    let socket = socket_with(AddressFamily::INET6, SocketType::DGRAM, SocketFlags::CLOEXEC, None)?;
    Ok(UdpSocket::from(socket))
}

/// Sleeps until one of `fds` is ready, the timeout expires or a signal arrives.
pub(crate) fn poll(fds: &mut [libc::pollfd], timeout: Duration) {
    let timeout = libc::timespec { tv_sec: timeout.as_secs() as _, tv_nsec: timeout.subsec_nanos().into() };
    // SAFETY: the pointer and length describe a valid, writable slice of `pollfd`, and the signal mask may be null.
    unsafe { libc::ppoll(fds.as_mut_ptr(), fds.len() as libc::nfds_t, &timeout, std::ptr::null()) };
}

/// The result of a transmit kick: the system call that asks the kernel to send the frames in a transmit ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KickResult {
    /// The kernel took all frames in the ring.
    Drained,
    /// Frames remain in the ring, so the caller must kick again.
    FramesRemain,
    /// The interface is down or was deleted.
    InterfaceDown,
    /// Any other error.
    Failed,
}

/// Asks the kernel to send the frames in a socket's transmit ring.
pub(crate) fn kick_tx(fd: BorrowedFd<'_>) -> KickResult {
    match send(fd, &[], SendFlags::DONTWAIT) {
        Ok(_) => KickResult::Drained,
        Err(Errno::AGAIN | Errno::BUSY | Errno::NOBUFS | Errno::INTR) => KickResult::FramesRemain,
        Err(Errno::NETDOWN | Errno::NXIO | Errno::NODEV) => KickResult::InterfaceDown,
        Err(_) => KickResult::Failed,
    }
}

/// Wakes the driver to take new buffers from the fill ring.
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

/// Returns the kernel's counters for an AF_XDP socket. Counters that the kernel does not provide are zero.
pub(crate) fn xdp_statistics(fd: BorrowedFd<'_>) -> XdpStatistics {
    let mut stats = XdpStatistics::default();
    let mut len = size_of::<XdpStatistics>() as libc::socklen_t;
    // SAFETY: `stats` is `len` writable bytes, and the kernel writes at most `len` bytes. The fields are
    // integers, so any bit pattern is valid.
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

/// Lets one kick send up to `frames` frames instead of 32. Returns false if the kernel does not support this,
/// in which case the caller must kick until the ring is drained.
pub(crate) fn set_tx_budget(fd: BorrowedFd<'_>, frames: u32) -> bool {
    // SAFETY: the pointer refers to a readable `u32`, and the length argument is its size.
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

/// Sets close-on-exec on a descriptor. A socket inherited by a child process would stay open after it is
/// closed here, and would keep its queue busy.
pub(crate) fn set_cloexec(fd: RawFd) -> io::Result<()> {
    // SAFETY: the call takes no pointers, and an invalid descriptor only causes an error.
    let ret = unsafe { libc::fcntl(fd, libc::F_SETFD, libc::FD_CLOEXEC) };
    if ret == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Runs a program on a frame (`BPF_PROG_TEST_RUN`) and returns its action. `frame` is replaced with the program's
/// output. `first_buffer_len` is for XDP programs, and requires Linux 6.18.
pub(crate) fn test_run(
    program: BorrowedFd<'_>,
    frame: &mut Vec<u8>,
    first_buffer_len: Option<u32>,
    flags: u32,
) -> io::Result<u32> {
    /// The `test` member of `union bpf_attr`.
    #[repr(C)]
    #[derive(Default)]
    struct TestRunAttr {
        prog_fd: u32,
        retval: u32,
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
    // Leave space for the program to insert a VLAN tag and a longer IP header.
    let mut out = vec![0; frame.len() + 64];
    // A `struct xdp_md` with only `data_end` set.
    let context: Option<[u32; 6]> = first_buffer_len.map(|length| [0, length, 0, 0, 0, 0]);
    let mut run = TestRunAttr {
        context_in: context.as_ref().map_or(0, |it| it.as_ptr() as u64),
        context_size_in: context.as_ref().map_or(0, size_of_val) as u32,
        prog_fd: program.as_raw_fd() as u32,
        size_in: u32::try_from(frame.len()).map_err(io::Error::other)?,
        size_out: u32::try_from(out.len()).map_err(io::Error::other)?,
        data_in: frame.as_ptr() as u64,
        data_out: out.as_mut_ptr() as u64,
        flags,
        ..TestRunAttr::default()
    };
    // SAFETY: `run` has the layout that the kernel expects, and its unused fields are zero. The kernel reads
    // `size_in` bytes at `data_in`, which is `frame`, and all of `context`. It writes to `run`, and up to
    // `size_out` bytes at `data_out`, which is `out`.
    let ret = unsafe {
        libc::syscall(
            libc::SYS_bpf,
            BPF_PROG_TEST_RUN,
            std::ptr::from_mut(&mut run),
            size_of::<TestRunAttr>(),
        )
    };
    if ret != 0 {
        return Err(io::Error::last_os_error());
    }
    out.truncate(run.size_out as usize);
    *frame = out;
    Ok(run.retval)
}

/// Returns this process's AF_XDP socket descriptors.
pub(crate) fn xdp_socket_fds() -> io::Result<BTreeSet<RawFd>> {
    let mut found = BTreeSet::new();
    for entry in std::fs::read_dir("/proc/self/fd")? {
        let Some(fd) = entry?.file_name().to_str().and_then(|n| n.parse::<RawFd>().ok()) else { continue };
        let mut domain: libc::c_int = 0;
        let mut len = size_of::<libc::c_int>() as libc::socklen_t;
        // SAFETY: `domain` is `len` writable bytes. `fd` may have been closed or reused by now, which at
        // worst causes an error.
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

/// Raises the limits that AF_XDP sockets exhaust, as far as the process may: locked memory, and open files, of
/// which each queue needs several. If a limit stays too low, opening a socket fails later.
pub(crate) fn raise_resource_limits() {
    const OPEN_FILES: u64 = 65_536;
    let raise_soft_limit = |resource: Resource, wanted: u64| {
        let limit: Rlimit = getrlimit(resource);
        let allowed: u64 = limit.maximum.map_or(wanted, |maximum| maximum.min(wanted));
        let _ = setrlimit(resource, Rlimit { current: limit.current.map(|it| it.max(allowed)), ..limit });
    };
    if setrlimit(Resource::Memlock, Rlimit { current: None, maximum: None }).is_err() {
        raise_soft_limit(Resource::Memlock, u64::MAX);
    }
    raise_soft_limit(Resource::Nofile, OPEN_FILES);
}

/// Makes the allocator map large buffers separately, so that freeing one returns it to the kernel.
///
/// By default, glibc raises its threshold for this after the first large buffer is freed. Later ones, which
/// every resynchronisation needs, then leave more and more of the heap resident.
pub fn map_large_allocations_separately() {
    #[cfg(target_env = "gnu")]
    {
        /// The threshold that glibc starts with. Setting it explicitly stops the adjustment.
        const THRESHOLD_BYTES: libc::c_int = 128 << 10;
        // SAFETY: the call takes no pointers, and affects only where later allocations are placed.
        unsafe { libc::mallopt(libc::M_MMAP_THRESHOLD, THRESHOLD_BYTES) };
    }
}

/// Returns the number of online CPUs.
pub(crate) fn online_cpu_count() -> u32 {
    // SAFETY: the call takes no pointers.
    let count = unsafe { libc::sysconf(libc::_SC_NPROCESSORS_ONLN) };
    u32::try_from(count).unwrap_or(1)
}

/// Returns `CLOCK_MONOTONIC`, the clock that XDP programs use, in nanoseconds.
pub(crate) fn monotonic_ns() -> u64 {
    let mut now = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the pointer refers to a writable `timespec`. This clock always exists.
    unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC, &mut now) };
    now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64
}

/// Pins the calling thread to one CPU.
pub(crate) fn pin_to_cpu(cpu: usize) -> io::Result<()> {
    if cpu >= libc::CPU_SETSIZE as usize {
        return Err(io::Error::from_raw_os_error(libc::EINVAL));
    }
    // SAFETY: an all-zero `cpu_set_t` is the empty set, `cpu` is below `CPU_SETSIZE`, and the call reads
    // exactly `size_of_val(&set)` bytes. Thread id 0 means the caller.
    let ret = unsafe {
        let mut set: libc::cpu_set_t = std::mem::zeroed();
        libc::CPU_SET(cpu, &mut set);
        libc::sched_setaffinity(0, size_of_val(&set), &set)
    };
    if ret == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Moves the calling thread to `SCHED_IDLE`, so that any other runnable task preempts it immediately.
pub(crate) fn set_sched_idle() -> io::Result<()> {
    let parameters = libc::sched_param { sched_priority: 0 };
    // SAFETY: the pointer refers to an initialized `sched_param`. Thread id 0 means the caller.
    let ret = unsafe { libc::sched_setscheduler(0, libc::SCHED_IDLE, &parameters) };
    if ret == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Returns true if the kernel accepts XDP programs for multi-buffer frames (Linux 5.18). Probes only once.
pub(crate) fn kernel_supports_xdp_frags() -> bool {
    static IS_SUPPORTED: OnceLock<bool> = OnceLock::new();
    *IS_SUPPORTED.get_or_init(|| {
        // An unknown flag causes `EINVAL`. Other errors, such as missing permissions, say nothing about it.
        !load_program(
            "tidegate_probe",
            &program_returning(0),
            ProgramKind::Xdp { ifindex: None, has_frags: true },
        )
        .is_err_and(|error| error.kind() == io::ErrorKind::InvalidInput)
    })
}

/// Returns an instruction whose registers and offset are 0.
pub(crate) fn bpf_instruction(code: u8, imm: i32) -> bpf_insn {
    // SAFETY: `bpf_insn` consists of integers, so all-zero bytes are a valid value.
    bpf_insn { code, imm, ..unsafe { std::mem::zeroed() } }
}

/// Returns the shortest valid program.
pub(crate) fn program_returning(value: i32) -> [bpf_insn; 2] {
    const BPF_MOV64_IMM: u8 = 0xb7;
    const BPF_EXIT: u8 = 0x95;
    [bpf_instruction(BPF_MOV64_IMM, value), bpf_instruction(BPF_EXIT, 0)]
}

/// Returns the number of instructions in a loaded program, after the kernel's rewrites.
pub(crate) fn translated_len(program: BorrowedFd<'_>) -> io::Result<usize> {
    const BPF_OBJ_GET_INFO_BY_FD: libc::c_long = 15;
    /// The fields of `union bpf_attr` for that command.
    #[repr(C)]
    struct InfoAttr {
        fd: RawFd,
        info_len: u32,
        info: u64,
    }
    // The start of `struct bpf_prog_info`, which ends with `xlated_prog_len`.
    let mut info: [u32; 6] = [0; 6];
    let mut attr = InfoAttr {
        fd: program.as_raw_fd(),
        info_len: size_of_val(&info) as u32,
        info: info.as_mut_ptr() as u64,
    };
    // SAFETY: `attr` has the layout that the kernel expects. The kernel writes `attr.info_len`, and at most that
    // many bytes to `info`, whose fields include no pointer.
    let ret =
        unsafe { libc::syscall(libc::SYS_bpf, BPF_OBJ_GET_INFO_BY_FD, &raw mut attr, size_of::<InfoAttr>()) };
    if ret == 0 { Ok(info[5] as usize / size_of::<bpf_insn>()) } else { Err(io::Error::last_os_error()) }
}

/// Attaches a program before all others at a tcx hook (Linux 6.6). It stays there when the process exits.
pub(crate) fn attach_tcx_first(ifindex: u32, is_egress: bool, program: BorrowedFd<'_>) -> io::Result<()> {
    const BPF_PROG_ATTACH: libc::c_long = 8;
    const BPF_F_BEFORE: u32 = 1 << 3;
    change_tcx(BPF_PROG_ATTACH, ifindex, is_egress, program, BPF_F_BEFORE)
}

pub(crate) fn detach_tcx(ifindex: u32, is_egress: bool, program: BorrowedFd<'_>) -> io::Result<()> {
    const BPF_PROG_DETACH: libc::c_long = 9;
    change_tcx(BPF_PROG_DETACH, ifindex, is_egress, program, 0)
}

fn change_tcx(
    command: libc::c_long,
    ifindex: u32,
    is_egress: bool,
    program: BorrowedFd<'_>,
    flags: u32,
) -> io::Result<()> {
    const BPF_TCX_INGRESS: u32 = 46;
    const BPF_TCX_EGRESS: u32 = 47;
    let hook: u32 = if is_egress { BPF_TCX_EGRESS } else { BPF_TCX_INGRESS };
    let attr: [u32; 4] = [ifindex, program.as_raw_fd() as u32, hook, flags];
    // SAFETY: `attr` is the start of `union bpf_attr` for both commands, which only read it, and has no pointers.
    let ret = unsafe { libc::syscall(libc::SYS_bpf, command, attr.as_ptr(), size_of_val(&attr)) };
    if ret == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// The hook for which a program is loaded.
#[derive(Clone, Copy)]
pub(crate) enum ProgramKind {
    /// With `ifindex`, the program is bound to that interface. With `has_frags`, it accepts multi-buffer frames.
    Xdp {
        ifindex: Option<u32>,
        has_frags: bool,
    },
    Tc,
}

/// Calls `load` again while it fails with `EAGAIN`, up to 100 times. The verifier gives up with that error when
/// any signal arrives, such as the `SIGCHLD` of a command that another thread has run.
pub(crate) fn load_despite_signals<T, E: Error + 'static>(
    mut load: impl FnMut() -> Result<T, E>,
) -> Result<T, E> {
    let is_interruption = |error: &E| {
        std::iter::successors(Some::<&(dyn Error + 'static)>(error), |error| (*error).source())
            .filter_map(|error| error.downcast_ref::<io::Error>())
            .any(|error| error.raw_os_error() == Some(libc::EAGAIN))
    };
    let mut result = load();
    for _ in 0..100 {
        if !result.as_ref().is_err_and(is_interruption) {
            break;
        }
        result = load();
    }
    result
}

/// Loads a program (`BPF_PROG_LOAD`) with the licence "GPL".
pub(crate) fn load_program(name: &str, instructions: &[bpf_insn], kind: ProgramKind) -> io::Result<OwnedFd> {
    /// The fields of `union bpf_attr` for `BPF_PROG_LOAD`, up to the last one used.
    #[repr(C)]
    #[derive(Default)]
    struct ProgLoadAttr {
        prog_type: u32,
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
        expected_attach_type: u32,
    }
    const BPF_PROG_LOAD: libc::c_long = 5;
    const BPF_PROG_TYPE_SCHED_CLS: u32 = 3;
    const BPF_PROG_TYPE_XDP: u32 = 6;
    const BPF_F_XDP_HAS_FRAGS: u32 = 1 << 5;
    const BPF_F_XDP_DEV_BOUND_ONLY: u32 = 1 << 6;
    let (prog_type, ifindex, has_frags) = match kind {
        ProgramKind::Xdp { ifindex, has_frags } => (BPF_PROG_TYPE_XDP, ifindex, has_frags),
        ProgramKind::Tc => (BPF_PROG_TYPE_SCHED_CLS, None, false),
    };
    let frags_flag: u32 = if has_frags { BPF_F_XDP_HAS_FRAGS } else { 0 };
    let bound_flag: u32 = if ifindex.is_some() { BPF_F_XDP_DEV_BOUND_ONLY } else { 0 };
    let mut attr = ProgLoadAttr {
        prog_type,
        instruction_count: u32::try_from(instructions.len()).map_err(io::Error::other)?,
        instructions: instructions.as_ptr() as u64,
        license: c"GPL".as_ptr() as u64,
        flags: frags_flag | bound_flag,
        ifindex: ifindex.unwrap_or_default(),
        ..ProgLoadAttr::default()
    };
    attr.name.iter_mut().zip(name.bytes().take(15)).for_each(|(to, from)| *to = from);
    let try_load = |attr: &mut ProgLoadAttr| {
        // SAFETY: `attr` has the layout that the kernel expects. The kernel reads `instruction_count`
        // eight-byte instructions at `instructions` and the C string at `license`, and writes up to
        // `log_size` bytes at `log`. All these buffers outlive the call.
        let fd = unsafe {
            libc::syscall(libc::SYS_bpf, BPF_PROG_LOAD, std::ptr::from_mut(attr), size_of::<ProgLoadAttr>())
        };
        if fd < 0 { Err(io::Error::last_os_error()) } else { Ok(fd) }
    };
    let fd = match load_despite_signals(|| try_load(&mut attr)) {
        Ok(fd) => fd,
        Err(error) => {
            // Load again with the verifier log, whose last lines explain the rejection. Logging is too slow
            // for the first attempt.
            let mut log = vec![0u8; 1 << 20];
            (attr.log_level, attr.log_size, attr.log) = (1, log.len() as u32, log.as_mut_ptr() as u64);
            // This call is expected to fail in the same way.
            let _ = try_load(&mut attr);
            let text = String::from_utf8_lossy(log.split(|byte| *byte == 0).next().unwrap_or_default());
            let last: Vec<&str> = text.lines().rev().take(3).collect();
            return Err(io::Error::new(error.kind(), format!("{error}: {}", last.join(" < "))));
        }
    };
    // SAFETY: the system call has just created this descriptor, so it has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(fd as RawFd) })
}

#[cfg(test)]
mod tests {
    use super::*;

    // Fails if a wakeup is lost, or a cleared eventfd is still readable.
    #[test]
    fn eventfd_is_readable_until_cleared() {
        let e = EventFd::new().unwrap();
        let mut fds = [libc::pollfd { fd: e.raw_fd(), events: libc::POLLIN, revents: 0 }];
        poll(&mut fds, Duration::ZERO);
        assert_eq!(fds[0].revents, 0);
        e.wake();
        e.wake();
        poll(&mut fds, Duration::from_secs(1));
        assert_eq!(fds[0].revents, libc::POLLIN);
        e.clear();
        poll(&mut fds, Duration::ZERO);
        assert_eq!(fds[0].revents, 0);
    }

    // Fails if only the first large buffer is returned to the kernel.
    #[test]
    fn freed_large_buffers_do_not_stay_resident() {
        use std::os::unix::fs::FileExt;
        // SAFETY: the call takes no pointers.
        let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as u64;
        let pagemap = std::fs::File::open("/proc/self/pagemap").unwrap();
        let stays_resident = || {
            let buffer = std::hint::black_box(vec![1_u8; 30 << 20]);
            let last_page = (buffer.as_ptr_range().end as u64 - 1) / page_bytes;
            drop(buffer);
            let mut entry = [0; 8];
            pagemap.read_exact_at(&mut entry, last_page * 8).unwrap();
            u64::from_ne_bytes(entry) >> 63 == 1
        };

        map_large_allocations_separately();

        // Another test may reuse a freed address at once, so the majority decides.
        let resident = (0..9).filter(|_| stays_resident()).count();
        assert!(resident < 5, "{resident} of 9 freed buffers stayed resident");
    }

    // Fails if another kind of socket is mistaken for an AF_XDP socket, which would cause kicks on the wrong
    // descriptor.
    #[test]
    fn udp_socket_is_not_af_xdp() {
        let udp = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        assert!(!xdp_socket_fds().unwrap().contains(&udp.as_raw_fd()));
    }
}
