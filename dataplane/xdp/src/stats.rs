//! All counters of this crate.

use tidegate_dataplane::route::PortId;

tidegate_dataplane::counters! {
    /// Counters of one interface queue since its socket was opened. [`PortStats`] accumulates them across
    /// reopens.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct QueueStats {
        /// Frames received.
        pub rx_packets: u64,
        /// Bytes received, Ethernet headers included.
        pub rx_bytes: u64,
        /// Frames accepted for transmission, through the transmit ring or XDP batch transmit.
        pub tx_packets: u64,
        /// Bytes accepted for transmission, Ethernet headers included.
        pub tx_bytes: u64,
        /// The part of `tx_packets` that was sent by XDP batch transmit.
        pub batch_tx_packets: u64,
        /// Frames that found the transmit ring full (dropped as `transmit_full`), plus frames that XDP batch
        /// transmit gave up on.
        pub tx_ring_full: u64,
        /// Number of times that the kernel found the fill ring empty (`rx_fill_ring_empty_descs`).
        pub fill_ring_empty: u64,
        /// Frames that the kernel dropped because the receive ring was full (`rx_ring_full`).
        pub rx_ring_full: u64,
        /// Frames that the kernel dropped for another reason, such as having no free packet buffer
        /// (`rx_dropped`), plus packets for which the worker had no free jumbo frame.
        pub kernel_dropped: u64,
        /// Descriptors that the kernel rejected (`rx_invalid_descs + tx_invalid_descs`). A nonzero value
        /// indicates a bug.
        pub invalid_descriptors: u64,
        /// Frames that a ring returned although they were not lent to the kernel. A nonzero value indicates a
        /// bug.
        pub frames_returned_but_not_lent: u64,
        /// Transmit kicks (wakeup system calls) that failed for a reason other than a full queue or an interface
        /// that is down. A deleted interface counts only if it makes the kick in `afxdp` panic.
        pub kick_errors: u64,
    }
}

/// The counters of one interface queue, with the worker that serves the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueReport {
    pub port: PortId,
    /// Index of the receive queue.
    pub rx_queue_index: u32,
    pub worker_index: u16,
    /// Counters of the current socket only, excluding earlier sockets of the same port and worker.
    pub stats: QueueStats,
}

/// The state of one AF_XDP socket's rings, for the health checks of its interface.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SocketRingState {
    /// Frames received so far.
    pub rx_packets: u64,
    /// Buffers that the kernel now holds for receiving.
    pub rx_buffers_held_by_kernel: u32,
    /// True if the socket holds more than 1.5 times its share of receive buffers, and its worker is running
    /// out of buffers.
    pub holds_excess_rx_buffers: bool,
    /// Frames in the transmit ring or in the driver now.
    pub tx_pending: u32,
    /// Frames whose transmission has completed so far.
    pub tx_completed: u64,
    /// Frames that found the transmit ring full, plus failed kicks, so far.
    pub tx_failures: u64,
}

/// The counters and gauges of one worker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WorkerStats {
    pub worker_index: u16,
    /// Number of passes through the worker loop. If it stops increasing, the worker is stuck.
    pub loop_passes: u64,
    /// Microseconds spent in passes that had work. Spinning and sleeping do not count.
    pub busy_us: u64,
    /// Batches given to the engine.
    pub batches_processed: u64,
    /// Number of times that the worker slept in `poll`.
    pub sleeps: u64,
    /// Frames handed over to another worker for processing, including those dropped because the ring was
    /// full.
    pub frames_to_other_workers: u64,
    /// Frames received from another worker.
    pub frames_from_other_workers: u64,
    /// Frames dropped because the handover ring to another worker was full.
    pub handover_ring_full: u64,
    /// Frames sent on behalf of workers that have no transmit queue on the interface.
    pub tx_for_other_workers: u64,
    /// Frames now waiting for neighbour resolution.
    pub frames_awaiting_neighbour: u64,
    /// Frames now waiting for the first fragment of their datagram.
    pub held_fragments: u64,
    /// Frames now in the worker's pool.
    pub frames_free: u64,
    /// Frames that the worker's sockets now hold.
    pub frames_lent_to_sockets: u64,
    /// Packets from the engine's outbox that were dropped because no packet buffer was free or the packet did
    /// not fit into one.
    pub outbox_dropped: u64,
    /// Events dropped because the channel to the control plane was full.
    pub events_dropped: u64,
    /// Number of loop passes that ended with no spare buffer while a queue was short of receive buffers, plus
    /// the frames of other workers that were dropped because no buffer was free to copy them into.
    pub loops_with_empty_buffer_pool: u64,
    /// Control-plane commands executed.
    pub commands_executed: u64,
}

/// The counters of one port, summed over all queues and all sockets that it has ever had.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortStats {
    /// The sum of the counters of all current and closed queues.
    pub queue_totals: QueueStats,
    /// The sum of the counters of the port's XDP programs.
    pub xdp_program: ProgramStats,
    /// Number of times that the port was opened.
    pub times_opened: u64,
    /// Number of times that the XDP program was reattached after it had been removed externally.
    pub program_reattaches: u64,
    /// Packets that the XDP fast path redirected to this interface and that the interface dropped.
    pub fastpath_tx_drops: u64,
    /// True if the port's frames carry a VLAN tag, which the byte counters include.
    pub is_tagged: bool,
}

tidegate_dataplane::counters! {
    /// The XDP program's frame counters.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct ProgramStats {
        /// Passed to the kernel: destination is an address of this node.
        pub pass_local: u64,
        /// Passed to the kernel: ARP.
        pub pass_arp: u64,
        /// Passed to the kernel: link-local scope, including neighbour discovery.
        pub pass_link_local: u64,
        /// Passed to the kernel: LLDP, LACP, spanning tree, IS-IS.
        pub pass_link_control: u64,
        /// GSO packets that the internal pair segmented.
        pub pass_to_segmenter: u64,
        /// Dropped: transit traffic on a queue with no bound socket.
        pub drop_no_socket: u64,
        /// Dropped: larger than a packet buffer, and could not be segmented.
        pub drop_too_large: u64,
        /// Dropped: received on an interface other than the one to which the sockets are bound, such as a bond
        /// member.
        pub drop_wrong_ingress_device: u64,
        /// Dropped: transit traffic on an inactive bond member. This is normal, because switches flood frames to it.
        pub drop_inactive_member: u64,
        /// Dropped: a promiscuous bridge's copy of a frame for another host.
        pub drop_other_host: u64,
        /// Dropped: a queue of the internal pair was full.
        pub drop_pair_full: u64,
    }
}

impl ProgramStats {
    /// Returns the number of frames that the program passed to the kernel.
    pub(crate) fn total_passed(&self) -> u64 {
        self.pass_local + self.pass_arp + self.pass_link_local + self.pass_link_control
    }
}

/// The result of a frame audit: the locations of all frames, counted while every worker was paused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FrameAudit {
    /// Frames allocated.
    pub allocated_frames: u32,
    /// Distinct frames found. Without duplicates, this is the sum of the last four fields.
    pub distinct_frames_found: u32,
    /// Frames found more than once. A nonzero value means that a packet buffer has two owners.
    pub duplicate_frames_found: u32,
    /// Frames in the workers' pools.
    pub free_in_pools: u32,
    /// Frames that queues hold: lent to the kernel, staged for transmission, or kept by an in-process port.
    pub held_by_queues: u32,
    /// Frames on their way from one worker to another.
    pub in_handover_rings: u32,
    /// Frames waiting for neighbour resolution or a first fragment.
    pub awaiting_neighbour_or_fragment: u32,
}

impl FrameAudit {
    /// Returns true if every frame was found exactly once.
    pub fn is_consistent(&self) -> bool {
        self.distinct_frames_found == self.allocated_frames && self.duplicate_frames_found == 0
    }
}
