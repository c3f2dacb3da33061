//! Every number that this crate counts, in one place.

use tidegate_dataplane::route::PortId;

/// One queue of one port, since its socket was opened; a [`PortStats`] goes on over port flaps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueStats {
    /// Frames received.
    pub rx_packets: u64,
    /// Bytes received, Ethernet headers included.
    pub rx_bytes: u64,
    /// Frames given to the transmit ring.
    pub tx_packets: u64,
    /// Bytes given to the transmit ring, Ethernet headers included.
    pub tx_bytes: u64,
    /// Those of the frames that left by a multiplier.
    pub tx_multiplied: u64,
    /// Frames that found the transmit ring full (dropped as `transmit_full`).
    pub tx_full: u64,
    /// Times that the kernel found nothing in the fill ring (`rx_fill_ring_empty_descs`).
    pub fill_empty: u64,
    /// Frames that the kernel dropped because the receive ring was full (`rx_ring_full`).
    pub rx_ring_full: u64,
    /// Frames that the kernel dropped for any other reason: it had no free packet buffer (`rx_dropped`).
    pub kernel_dropped: u64,
    /// Descriptors that the kernel refused (`rx_invalid_descs + tx_invalid_descs`): always 0, or a bug.
    pub invalid_descriptors: u64,
    /// Frames that a ring named although the kernel did not have them: always 0, or a bug.
    pub ledger_refused: u64,
    /// Kicks that failed for another reason than a full queue or a device that is down or gone.
    pub kick_errors: u64,
}

impl QueueStats {
    /// Adds another queue's numbers.
    pub fn add(&mut self, other: &QueueStats) {
        self.with(other, |mine, theirs| mine.wrapping_add(theirs));
    }

    /// Takes away what is counted elsewhere.
    pub(crate) fn subtract(&mut self, other: &QueueStats) {
        self.with(other, |mine, theirs| mine.saturating_sub(theirs));
    }

    fn with(&mut self, other: &QueueStats, both: impl Fn(u64, u64) -> u64) {
        let QueueStats {
            rx_packets,
            rx_bytes,
            tx_packets,
            tx_bytes,
            tx_multiplied,
            tx_full,
            fill_empty,
            rx_ring_full,
            kernel_dropped,
            invalid_descriptors,
            ledger_refused,
            kick_errors,
        } = self;
        let pairs = [
            (rx_packets, other.rx_packets),
            (rx_bytes, other.rx_bytes),
            (tx_packets, other.tx_packets),
            (tx_bytes, other.tx_bytes),
            (tx_multiplied, other.tx_multiplied),
            (tx_full, other.tx_full),
            (fill_empty, other.fill_empty),
            (rx_ring_full, other.rx_ring_full),
            (kernel_dropped, other.kernel_dropped),
            (invalid_descriptors, other.invalid_descriptors),
            (ledger_refused, other.ledger_refused),
            (kick_errors, other.kick_errors),
        ];
        for (mine, theirs) in pairs {
            *mine = both(*mine, theirs);
        }
    }
}

/// One queue of one port, and the worker that serves it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueReport {
    /// Port.
    pub port: PortId,
    /// Receive queue.
    pub queue: u32,
    /// Worker.
    pub worker: u16,
    /// Its counters, earlier sockets of the same port and worker not included.
    pub stats: QueueStats,
}

/// The state of one AF_XDP socket's rings, for the health checks of its interface.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SocketState {
    /// Frames received so far.
    pub rx_packets: u64,
    /// Buffers that the kernel now holds for receiving.
    pub rx_buffers: u32,
    /// The socket holds far more than its share of buffers, and its worker is running out of them.
    pub has_surplus: bool,
    /// Frames in the transmit ring or in the driver now.
    pub tx_pending: u32,
    /// Frames whose transmission has completed so far.
    pub tx_completed: u64,
    /// Frames that found the transmit ring full, plus failed kicks, so far.
    pub tx_failures: u64,
}

/// One worker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WorkerStats {
    /// Its number.
    pub worker: u16,
    /// Passes through its loop: a worker whose number stands still is stuck.
    pub heartbeat: u64,
    /// Batches given to the engine.
    pub batches: u64,
    /// Times that it slept in poll.
    pub sleeps: u64,
    /// Frames handed to another worker.
    pub handover_out: u64,
    /// Frames taken from another worker.
    pub handover_in: u64,
    /// Frames dropped because the ring to the other worker was full.
    pub handover_full: u64,
    /// Frames that another worker asked it to send from a queue that only it has.
    pub transmit_for_others: u64,
    /// Frames waiting for a neighbour.
    pub held: u64,
    /// Frames waiting for the first fragment of their datagram.
    pub held_fragments: u64,
    /// Frames in its pool.
    pub frames_free: u64,
    /// Frames that its sockets have.
    pub frames_lent: u64,
    /// Packets of the engine's own that found no free frame or no place in a transmit ring.
    pub outbox_dropped: u64,
    /// Events that did not fit into the channel to the control side.
    pub events_left_out: u64,
    /// Times that its pool was empty while a fill ring wanted frames.
    pub pool_empty: u64,
    /// Commands carried out.
    pub commands: u64,
}

/// One port, summed over its queues and over every socket that it has had.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortStats {
    /// Sum over queues and time.
    pub total: QueueStats,
    /// What the XDP programs on it counted.
    pub program: ProgramStats,
    /// Times that it was opened.
    pub opened: u64,
    /// Times that its XDP program was put back after somebody had taken it off.
    pub program_put_back: u64,
    /// Packets of the express lane that it did not take.
    pub express_lost: u64,
}

/// What the XDP program counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProgramStats {
    /// Passed to the kernel: destination is an address of this node.
    pub pass_local: u64,
    /// Passed to the kernel: ARP.
    pub pass_arp: u64,
    /// Passed to the kernel: link-local scope, neighbour discovery among it.
    pub pass_link_local: u64,
    /// Passed to the kernel: LLDP, LACP, spanning tree, IS-IS.
    pub pass_link_control: u64,
    /// Larger than a packet buffer, and left to the kernel to be cut.
    pub pass_to_cut: u64,
    /// Dropped: transit, and no socket bound.
    pub drop_no_socket: u64,
    /// Dropped: larger than a packet buffer, and not to be cut.
    pub drop_too_large: u64,
    /// Dropped: received by another device than the one that the sockets are bound to.
    pub drop_other_device: u64,
}

impl ProgramStats {
    /// Returns the number of frames that the program passed to the kernel.
    pub(crate) fn passed(&self) -> u64 {
        self.pass_local + self.pass_arp + self.pass_link_local + self.pass_link_control + self.pass_to_cut
    }

    /// Adds what another program counted.
    pub(crate) fn add(&mut self, other: &ProgramStats) {
        self.with(other, u64::saturating_add);
    }

    /// Takes away what stands elsewhere.
    pub(crate) fn subtract(&mut self, other: &ProgramStats) {
        self.with(other, u64::saturating_sub);
    }

    fn with(&mut self, other: &ProgramStats, both: impl Fn(u64, u64) -> u64) {
        let ProgramStats {
            pass_local,
            pass_arp,
            pass_link_local,
            pass_link_control,
            pass_to_cut,
            drop_no_socket,
            drop_too_large,
            drop_other_device,
        } = self;
        let pairs = [
            (pass_local, other.pass_local),
            (pass_arp, other.pass_arp),
            (pass_link_local, other.pass_link_local),
            (pass_link_control, other.pass_link_control),
            (pass_to_cut, other.pass_to_cut),
            (drop_no_socket, other.drop_no_socket),
            (drop_too_large, other.drop_too_large),
            (drop_other_device, other.drop_other_device),
        ];
        for (mine, theirs) in pairs {
            *mine = both(*mine, theirs);
        }
    }
}

/// Where all frames are, counted while every worker stood still.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FrameAudit {
    /// Frames that were made.
    pub total: u32,
    /// Different frames that were found.
    pub found: u32,
    /// Frames that were found a second time: always 0, or memory is shared that must not be.
    pub duplicates: u32,
    /// Of those found: in pools.
    pub free: u32,
    /// Of those found: lent to the kernel or staged.
    pub lent: u32,
    /// Of those found: in rings between workers.
    pub in_rings: u32,
    /// Of those found: waiting for a neighbour or a first fragment.
    pub held: u32,
}

impl FrameAudit {
    /// Whether every frame was found once.
    pub fn is_whole(&self) -> bool {
        self.found == self.total && self.duplicates == 0
    }
}
