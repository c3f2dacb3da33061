//! What can go wrong, and what to do about it.

use crate::area::AreaError;
use std::io;

/// A port could not be found or opened.
#[derive(Debug, thiserror::Error)]
pub enum PortError {
    /// No interface answers the selector.
    #[error(
        "cannot find an interface {selector} in this network namespace; `ip address` lists the \
         interfaces"
    )]
    NotFound {
        /// Name, address or prefix as configured.
        selector: String,
    },
    /// More than one does.
    #[error(
        "there is more than one interface {selector} ({names}); set `interface` in the `[[port]]` entry to \
         one of these names"
    )]
    Ambiguous {
        /// Prefix as configured.
        selector: String,
        /// Their names.
        names: String,
    },
    /// It is a kind of interface that cannot be a port.
    #[error("{name} is {what}, so it cannot be used in a `[[port]]` entry")]
    Unsuitable {
        /// Interface.
        name: String,
        /// Why not.
        what: &'static str,
    },
    /// More receive queues than the XDP program's table of sockets has places.
    #[error(
        "interface {name} has {queues} receive queues, but Tidegate supports at most {most}; run \
         `ethtool -L {name} combined {most}`"
    )]
    Queues {
        /// Interface.
        name: String,
        /// How many it has.
        queues: u32,
        /// How many are possible.
        most: u32,
    },
    /// More addresses than the XDP program has places for.
    #[error(
        "too many {kind} addresses: the XDP program supports {most} IPv4 and {most} IPv6 addresses, but one \
         of the two families has {count}; remove the excess addresses"
    )]
    Addresses {
        /// How many.
        count: usize,
        /// Local, or virtual ones behind a port.
        kind: &'static str,
        /// How many are possible.
        most: usize,
    },
    /// Ring sizes that the kernel does not take.
    #[error(
        "invalid AF_XDP ring sizes (rx {rx}, tx {tx}, fill {fill}): each must be a power of two from 64 to \
         2048"
    )]
    Rings {
        /// Receive ring.
        rx: u32,
        /// Transmit ring.
        tx: u32,
        /// Fill ring.
        fill: u32,
    },
    /// Its MTU does not fit into a frame.
    #[error(
        "{name} has an MTU of {mtu}, but packets larger than {fits} bytes are dropped because they do not \
         fit in a packet buffer. Run `ip link set dev {name} mtu {fits}`{advice}",
        advice = frames_advice(*mtu, *frame_bytes, *fits)
    )]
    MtuTooLarge {
        /// Interface.
        name: String,
        /// Its MTU.
        mtu: u32,
        /// Configured frame size.
        frame_bytes: u32,
        /// Largest MTU that fits.
        fits: u32,
    },
    /// Packets were larger than a frame, though its MTU fits.
    #[error(
        "interface {name} has dropped packets larger than its MTU ({count} so far). Lower the MTU on the \
         sending host with `ip link set dev DEVICE mtu {mtu}`. If that MTU is already {mtu}, disable \
         segmentation offload on the sending host with `ethtool -K DEVICE tso off gso off`"
    )]
    TooLarge {
        /// Interface.
        name: String,
        /// Its MTU.
        mtu: u32,
        /// Packets since its program is there.
        count: u64,
    },
    /// Somebody else's XDP program is there.
    #[error(
        "another application's XDP program ({program:?}, id {id}) is attached to {name}, so Tidegate cannot \
         attach its own. Remove the program with `ip link set dev {name} xdp off`. If the program is \
         attached through a bpf_link, stop the application instead"
    )]
    ForeignProgram {
        /// Interface.
        name: String,
        /// Program's name, or "?" if it cannot be read.
        program: String,
        /// Kernel's number of it.
        id: u32,
    },
    /// The program did not load.
    #[error("cannot load the XDP program: {reason}{advice}", advice = capability_advice(*permission))]
    Load {
        /// aya's words, verifier's included.
        reason: String,
        /// Whether the kernel said "not permitted".
        permission: bool,
    },
    /// The program did not attach.
    #[error("cannot attach the XDP program to {name}: {source}{advice}", advice = capability_advice(is_permission(source)))]
    Attach {
        /// Interface.
        name: String,
        /// Kernel's answer.
        source: io::Error,
    },
    /// The driver refused to remove the program.
    #[error("cannot remove the XDP program from {name}: {source}{advice}", advice = detach_advice(name, *mtu, source))]
    Detach {
        /// The interface.
        name: String,
        /// Its MTU.
        mtu: u32,
        /// The kernel's error.
        source: io::Error,
    },
    /// The packet memory was refused.
    #[error("cannot set up packet memory for {name}: {source}{advice}", advice = memlock_advice(source))]
    Umem {
        /// Interface.
        name: String,
        /// Kernel's answer.
        source: io::Error,
    },
    /// The socket was refused.
    #[error("cannot bind an AF_XDP socket to {name} queue {queue}: {source}{advice}", advice = socket_advice(source))]
    Socket {
        /// Interface.
        name: String,
        /// Queue.
        queue: u32,
        /// Kernel's answer.
        source: io::Error,
    },
    /// A question to the kernel failed.
    #[error("{what}: {source}")]
    Kernel {
        /// What was asked.
        what: String,
        /// Kernel's answer.
        source: io::Error,
    },
    /// The port is not open.
    #[error("the interface's AF_XDP sockets were closed unexpectedly")]
    Closed,
    /// The port is open already.
    #[error(
        "Tidegate already uses interface {name} for a `[[port]]` entry; check that no two entries in \
         node.toml select that interface"
    )]
    AlreadyOpen {
        /// Interface.
        name: String,
    },
    /// Another port's frames would pass for its own.
    #[error(
        "interface {name} and its VLAN interface {vlan} cannot both be `[[port]]` entries. The XDP program \
         cannot see VLAN tags on {name}, so it cannot tell their traffic apart. Configure a `[[port]]` for \
         each VLAN interface, and none for {name} itself"
    )]
    VlansHidden {
        /// Interface.
        name: String,
        /// A VLAN's interface on it.
        vlan: String,
    },
    /// The workers have stopped.
    #[error(
        "a worker thread that forwards packets has stopped or is not responding; if this persists, restart \
         the daemon"
    )]
    Stopped,
}

/// The workers could not be started, or no longer answer.
#[derive(Debug, thiserror::Error)]
pub enum WorkerError {
    /// The memory area.
    #[error(transparent)]
    Area(#[from] AreaError),
    /// A thread or eventfd.
    #[error("cannot start worker {worker}: {source}")]
    Start {
        /// Worker.
        worker: u16,
        /// Kernel's answer.
        source: io::Error,
    },
    /// The number of engines is not the number of workers.
    #[error(
        "internal error: the daemon cannot start, because it prepared {pipelines} worker threads instead \
         of {workers}. Please report this bug"
    )]
    Pipelines {
        /// Engines given.
        pipelines: usize,
        /// Workers configured.
        workers: u16,
    },
    /// Too many.
    #[error("cannot start {0} workers: the number of workers must be between 1 and 64")]
    Workers(u16),
    /// A command found its queue full.
    #[error("worker thread {0} is overloaded and did not accept the request")]
    Busy(u16),
    /// A command found its worker stopped.
    #[error("worker {0} has stopped")]
    Stopped(u16),
    /// Frames were lost: a bug, and the numbers that show it.
    #[error(
        "internal error: some packet buffers are unaccounted for (only {found} of {total} are left). \
         Restart the daemon to recover the missing buffers",
        found = .0.found,
        total = .0.total
    )]
    Audit(crate::stats::FrameAudit),
}

/// What larger frames would do for an MTU.
fn frames_advice(mtu: u32, frame_bytes: u32, fits: u32) -> String {
    // `fits` already allows for the headroom, the Ethernet header and a VLAN tag.
    let most = fits + 4096_u32.saturating_sub(frame_bytes);
    if frame_bytes >= 4096 || mtu > most {
        return String::new();
    }
    format!(", or set `frames.size_bytes = 4096` in node.toml to allow an MTU of up to {most}")
}

/// In Linux 6.1, virtio_net applies its MTU limit for XDP also when a program is removed.
fn detach_advice(name: &str, mtu: u32, error: &io::Error) -> String {
    if error.kind() == io::ErrorKind::InvalidInput && mtu > 1500 {
        return format!(
            "\nSome drivers cannot remove an XDP program while the MTU is above 1500. Lower the MTU first \
             with `ip link set dev {name} mtu 1500`, then try again"
        );
    }
    capability_advice(is_permission(error)).to_owned()
}

fn is_permission(e: &io::Error) -> bool {
    matches!(e.raw_os_error(), Some(libc::EPERM | libc::EACCES))
}

fn socket_advice(e: &io::Error) -> &'static str {
    if e.raw_os_error() == Some(libc::EBUSY) {
        "\nAnother process has an AF_XDP socket on that queue (see `ss --xdp -p`); stop that process"
    } else {
        capability_advice(is_permission(e))
    }
}

fn capability_advice(permission: bool) -> &'static str {
    if permission {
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
        _ => capability_advice(is_permission(e)),
    }
}
