//! Errors of interfaces and workers, with advice on how to fix them.

use crate::area::UmemError;
use std::io;

/// An error from finding, opening or configuring an interface.
#[derive(Debug, thiserror::Error)]
pub enum PortError {
    /// No interface matches the selector.
    #[error(
        "cannot find an interface {selector} in this network namespace; `ip address` lists the \
         interfaces"
    )]
    NotFound {
        /// The configured name, address or prefix.
        selector: String,
    },
    /// More than one interface matches the selector.
    #[error(
        "there is more than one interface {selector} ({names}); set `interface` in the `[[port]]` entry to \
         one of these names"
    )]
    Ambiguous {
        /// The configured address or prefix.
        selector: String,
        /// The names of the matching interfaces, separated by commas.
        names: String,
    },
    /// This kind of interface cannot be used as a `[[port]]`.
    #[error("{name} is {kind}, so it cannot be used in a `[[port]]` entry")]
    Unsuitable {
        name: String,
        /// The kind of interface, as a noun phrase.
        kind: &'static str,
    },
    /// The interface has more receive queues than the XDP program's socket map has entries.
    #[error(
        "interface {name} has {queues} receive queues, but Tidegate supports at most {max}; run \
         `ethtool -L {name} combined {max}`"
    )]
    TooManyQueues {
        name: String,
        queues: u32,
        /// The maximum supported number of queues.
        max: u32,
    },
    /// The addresses do not fit in the XDP program's maps.
    #[error(
        "too many {kind} addresses: the XDP program supports {max} IPv4 and {max} IPv6 addresses, but one \
         of the two families has {count}; remove the excess addresses"
    )]
    TooManyAddresses {
        /// The number of addresses in the larger family.
        count: usize,
        /// Either "local" or "virtual".
        kind: &'static str,
        /// The maximum number of addresses per family.
        max: usize,
    },
    /// The ring sizes are not supported.
    #[error(
        "invalid AF_XDP ring sizes (rx {rx}, tx {tx}, fill {fill}): each must be a power of two from 64 to \
         2048"
    )]
    InvalidRingSizes { rx: u32, tx: u32, fill: u32 },
    /// The interface received packets larger than its MTU that its sockets cannot hold.
    #[error(
        "interface {name} has dropped packets larger than its MTU ({count} so far). Lower the MTU on the \
         sending host with `ip link set dev DEVICE mtu {mtu}`. If that MTU is already {mtu}, disable \
         segmentation offload on the sending host with `ethtool -K DEVICE tso off gso off`"
    )]
    OversizedPackets {
        name: String,
        mtu: u32,
        /// Packets dropped since the XDP program was attached.
        count: u64,
    },
    /// Another application's XDP program is attached to the interface.
    #[error(
        "another application's XDP program ({program:?}, id {id}) is attached to {name}, so Tidegate cannot \
         attach its own. Remove the program with `ip link set dev {name} xdp off`. If the program is \
         attached through a bpf_link, stop the application instead"
    )]
    ForeignProgram {
        name: String,
        /// The program's name, or "?" if it cannot be read.
        program: String,
        /// The kernel's id of the program.
        id: u32,
    },
    /// A release before 0.7.0 has left its program in generic mode, where it stays until a reboot.
    #[error(
        "an old release of Tidegate has left its XDP program on {name} in generic mode. Remove the program with \
         `ip link set dev {name} xdpgeneric off`"
    )]
    LeftoverGenericProgram { name: String },
    /// The XDP program could not be loaded.
    #[error("cannot load the XDP program: {reason}{advice}", advice = capability_advice(*permission_denied))]
    LoadFailed {
        /// The error message from aya, including the verifier's output.
        reason: String,
        /// True if the error was `EPERM` or `EACCES`.
        permission_denied: bool,
    },
    /// The XDP program could not be attached.
    #[error("cannot attach the XDP program to {name}: {source}{advice}", advice = capability_advice(is_permission_error(source)))]
    AttachFailed { name: String, source: io::Error },
    /// The driver refused to remove the program.
    #[error("cannot remove the XDP program from {name}: {source}{advice}", advice = program_detach_failure_advice(name, *mtu, source))]
    DetachFailed { name: String, mtu: u32, source: io::Error },
    /// The packet memory could not be registered with the kernel.
    #[error("cannot set up packet memory for {name}: {source}{advice}", advice = memlock_advice(source))]
    UmemSetupFailed { name: String, source: io::Error },
    /// An AF_XDP socket could not be created or bound.
    #[error("cannot bind an AF_XDP socket to {name} queue {queue}: {source}{advice}", advice = socket_advice(source))]
    BindFailed { name: String, queue: u32, source: io::Error },
    /// Another request to the kernel failed.
    #[error("{context}: {source}")]
    KernelRequestFailed {
        /// A description of the failed operation.
        context: String,
        source: io::Error,
    },
    /// The interface is not open.
    #[error("the interface's AF_XDP sockets were closed unexpectedly")]
    Closed,
    /// The interface is already open.
    #[error(
        "Tidegate already uses interface {name} for a `[[port]]` entry; check that no two entries in \
         node.toml select that interface"
    )]
    AlreadyOpen { name: String },
    /// Native XDP is required, but the driver refuses it or it is unsafe.
    #[error(
        "{name} cannot use native XDP because {reason}. Remove `hook = \"xdp\"` from its `[[port]]` entry to use TC mode"
    )]
    NativeXdpUnavailable { name: String, reason: String },
    /// An interface below a nested VLAN would drop that VLAN's frames.
    #[error(
        "interface {name} and its nested VLAN interface {vlan} cannot both be `[[port]]` entries, because Tidegate \
         drops frames with two VLAN tags. Configure a `[[port]]` for each innermost VLAN interface, and none for {name}"
    )]
    NestedVlan {
        /// The parent interface.
        name: String,
        /// A VLAN interface on that parent.
        vlan: String,
    },
    /// A worker has stopped or does not respond.
    #[error(
        "a worker thread that forwards packets has stopped or is not responding; if this persists, restart \
         the daemon"
    )]
    WorkerStopped,
}

/// An error from starting the workers or sending them a command.
#[derive(Debug, thiserror::Error)]
pub enum WorkerError {
    /// The packet memory could not be created.
    #[error(transparent)]
    Umem(#[from] UmemError),
    /// A worker's thread or eventfd could not be created.
    #[error("cannot start worker {worker}: {source}")]
    SpawnFailed { worker: u16, source: io::Error },
    /// The number of pipelines differs from the number of workers.
    #[error(
        "internal error: the daemon cannot start, because it prepared {pipelines} worker threads instead \
         of {workers}. Please report this bug"
    )]
    PipelineCountMismatch { pipelines: usize, workers: u16 },
    /// The number of workers is out of range.
    #[error("cannot start {0} workers: the number of workers must be between 1 and 64")]
    InvalidWorkerCount(u16),
    /// The worker's command queue is full.
    #[error("worker thread {0} is overloaded and did not accept the request")]
    Busy(u16),
    /// The worker has stopped, or did not answer a command in time.
    #[error("worker {0} has stopped")]
    Stopped(u16),
    /// The frame audit found that frames have leaked, which is a bug.
    #[error(
        "internal error: some packet buffers are unaccounted for (only {found} of {total} are left). \
         Restart the daemon to recover the missing buffers",
        found = .0.distinct_frames_found,
        total = .0.allocated_frames
    )]
    FrameLeak(crate::stats::FrameAudit),
}

/// Returns advice for a failure to remove an XDP program. In Linux 6.1, virtio_net applies its MTU limit for
/// XDP also when a program is removed.
fn program_detach_failure_advice(name: &str, mtu: u32, error: &io::Error) -> String {
    if error.kind() == io::ErrorKind::InvalidInput && mtu > 1500 {
        return format!(
            "\nSome drivers cannot remove an XDP program while the MTU is above 1500. Lower the MTU first \
             with `ip link set dev {name} mtu 1500`, then try again"
        );
    }
    capability_advice(is_permission_error(error)).to_owned()
}

fn is_permission_error(e: &io::Error) -> bool {
    matches!(e.raw_os_error(), Some(libc::EPERM | libc::EACCES))
}

fn socket_advice(e: &io::Error) -> &'static str {
    if e.raw_os_error() == Some(libc::EBUSY) {
        "\nThe kernel reports that the queue is in use. If another daemon has an AF_XDP socket on it (see \
         `ss --xdp -p`), stop that daemon"
    } else {
        capability_advice(is_permission_error(e))
    }
}

fn capability_advice(permission_denied: bool) -> &'static str {
    if permission_denied {
        "\nRun as root, or with the capabilities NET_ADMIN, NET_RAW, BPF and SYS_ADMIN \
         (systemd: AmbientCapabilities=CAP_NET_ADMIN CAP_NET_RAW CAP_BPF CAP_SYS_ADMIN)"
    } else {
        ""
    }
}

fn memlock_advice(e: &io::Error) -> &'static str {
    match e.raw_os_error() {
        Some(libc::ENOBUFS | libc::ENOMEM) => {
            "\nThe limit on locked memory is too low: raise it with `ulimit -l unlimited` \
             (LimitMEMLOCK=infinity under systemd), or grant the IPC_LOCK capability"
        }
        Some(libc::EAFNOSUPPORT) => "\nThis kernel does not support AF_XDP (CONFIG_XDP_SOCKETS)",
        _ => capability_advice(is_permission_error(e)),
    }
}
