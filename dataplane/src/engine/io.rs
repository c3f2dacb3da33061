//! The engine's inputs (frames) and outputs (verdicts, generated packets and events).
//!
//! For each batch, a worker calls [`super::Engine::process_batch`], makes the requested frame copies, acts on each
//! verdict, drains the [`PacketOutbox`] and the events, and finally calls [`super::Engine::sweep_expired`] with the same
//! `now`.

use super::{LimitHit, SessionEvent};
use crate::addr::{Addr, Mac, Tuple};
use crate::drops::DropReason;
use crate::fragment::{DatagramId, FragmentPorts};
use crate::names::{AppId, RuleId, ZoneId};
use crate::packet::build::FRAME_LEN_MAX;
use crate::route::PortId;
use crate::time::Now;
use std::ops::Range;

/// Maximum number of frames per call to `process`.
pub const BATCH_MAX: usize = 64;

/// A received Ethernet frame in memory that the engine may rewrite in place. Implemented by the
/// AF_XDP frame and by [`FrameBuffer`].
pub trait Frame {
    /// Returns the ingress interface.
    fn port(&self) -> PortId;
    /// Returns the frame's bytes, starting at the destination MAC address.
    fn data(&self) -> &[u8];
    fn data_mut(&mut self) -> &mut [u8];
    /// Returns the ports that fragment tracking copied from the datagram's first fragment, or `None` for a
    /// newly received frame.
    fn fragment_ports(&self) -> Option<FragmentPorts>;
    /// Sets the fragment annotation, which must stay with the frame across handovers and queueing.
    fn set_fragment_ports(&mut self, fragment_ports: FragmentPorts);
}

/// A frame in ordinary memory rather than AF_XDP memory.
#[derive(Clone, Debug)]
pub struct FrameBuffer<B = Vec<u8>> {
    /// The ingress interface.
    pub port: PortId,
    pub bytes: B,
    /// The annotation from fragment tracking, if any.
    pub fragment_ports: Option<FragmentPorts>,
}

impl<B> FrameBuffer<B> {
    /// Creates a newly received frame, without a fragment annotation.
    pub fn new(port: PortId, bytes: B) -> Self {
        FrameBuffer { port, bytes, fragment_ports: None }
    }
}

impl<B: AsRef<[u8]> + AsMut<[u8]>> Frame for FrameBuffer<B> {
    fn port(&self) -> PortId {
        self.port
    }
    fn data(&self) -> &[u8] {
        self.bytes.as_ref()
    }
    fn data_mut(&mut self) -> &mut [u8] {
        self.bytes.as_mut()
    }
    fn fragment_ports(&self) -> Option<FragmentPorts> {
        self.fragment_ports
    }
    fn set_fragment_ports(&mut self, fragment_ports: FragmentPorts) {
        self.fragment_ports = Some(fragment_ports);
    }
}

/// The action that the worker must take for a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Transmit the frame, which is already rewritten, on this interface.
    Transmit(PortId),
    /// Free the frame. The drop is already counted.
    Drop(DropReason),
    /// Free the frame, which is not a drop. The engine has queued a copy, or put the result (such as
    /// fragments) in the [`PacketOutbox`].
    Consumed,
    /// Pass the frame unmodified to the worker with this index. A fragment first goes to the worker that
    /// tracks its datagram, and then, annotated, to the worker of its flow. A parked NAT reply may be handed
    /// over once more, to the worker that has received its session.
    Handover(u16),
    /// The ports of this fragment are not known yet. Queue it unmodified until
    /// [`super::Forwarder::pop_datagram_outcome`] returns its datagram. The worker's queue is bounded: on
    /// overflow or timeout, drop the frame and call [`super::ShardState::count_drop`].
    AwaitFragment {
        datagram: DatagramId,
        /// The deadline for waiting.
        deadline: Now,
    },
    /// Queue the frame unmodified until the next hop is resolved, then process it again. Nothing has been
    /// counted or created for it. The worker's queue is bounded: on overflow or timeout, drop the frame and
    /// call [`super::ShardState::count_drop`].
    AwaitNeighbour {
        /// The interface of the next hop.
        port: PortId,
        /// The address to resolve.
        next_hop: Addr,
    },
}

/// A notification for the control plane. The event queue is bounded: when it is full, new events are
/// discarded and counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EngineEvent {
    /// The MAC address of a next hop is unknown, and the kernel must be asked to resolve it.
    NeighbourMissing {
        /// The interface of the next hop.
        port: PortId,
        next_hop: Addr,
    },
    /// A first packet was denied or rejected by a rule, or by the default action, with logging enabled.
    Refused(RefusedFlow),
    /// An event on a session whose rule enables logging, or on any session while a client is watching
    /// sessions.
    Session(SessionEvent),
    /// The number of session and refused-flow events that were discarded at this point in the stream.
    EventsDropped(u64),
    /// Another host claims a virtual address.
    AddressConflict {
        /// The interface on which the claim arrived.
        port: PortId,
        address: Addr,
        /// The claimant's MAC address.
        mac: Mac,
        /// True if this node is also active for the address.
        is_contested: bool,
    },
    /// A host has answered an uplink probe that was sent from a virtual address.
    ProbeReply {
        sender: Addr,
        /// The ICMP message, without the mark at its end.
        message: [u8; 16],
    },
    /// A new flow reached a limit (J14). Each shard sends at most one event per kind of limit and millisecond.
    LimitReached {
        hit: LimitHit,
        /// The number of flows that reached a limit of this kind since the previous event, including this one.
        flows: u32,
    },
}

/// A log record for a first packet that a rule or the default action refused with logging enabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RefusedFlow {
    pub refused_at: Now,
    /// `deny` or `reject`.
    pub action: tidegate_rules::Action,
    /// The tuple of the refused packet, before destination NAT.
    pub tuple: Tuple,
    /// The sender of the packet, if it is known.
    pub source_mac: Option<crate::addr::Mac>,
    /// The tuple after NAT64 and destination NAT, if it differs.
    pub post_dnat_tuple: Option<Tuple>,
    /// The ingress zone and the intended egress zone.
    pub zones: [ZoneId; 2],
    /// The ingress interface and the intended egress interface, if known.
    pub ingress_and_egress_ports: [Option<PortId>; 2],
    /// The rule, or `None` for the default.
    pub rule: Option<RuleId>,
    /// The matched application.
    pub application: AppId,
    /// IP length of the packet.
    pub ip_len: u16,
    /// True if the flow was logged before, and has continued since.
    pub is_repeat: bool,
}

/// Length of the largest frame in the outbox, in bytes. Only a jumbo frame that the engine translates or
/// releases from a queue is longer than [`FRAME_LEN_MAX`].
pub const OUTBOX_BUFFER_BYTES: usize = 9472;
/// Number of packets from which the outbox accepts only fragments and the packets of NAT64.
pub const OUTBOX_PACKET_SLOTS: usize = 64;
/// Capacity of the outbox, including fragments. A packet of 9,216 bytes has seven fragments at an MTU of
/// 1,500, so a full batch of such packets fits.
pub const OUTBOX_CAPACITY: usize = OUTBOX_PACKET_SLOTS + 7 * BATCH_MAX;
/// Size of the memory that holds the outbox's frames. It is touched only as needed.
const OUTBOX_MEMORY_BYTES: usize =
    OUTBOX_PACKET_SLOTS * OUTBOX_BUFFER_BYTES + (OUTBOX_CAPACITY - OUTBOX_PACKET_SLOTS) * FRAME_LEN_MAX;

/// Maximum number of frame copies per call to `process`: enough to multicast a full batch to eight additional
/// interfaces (J13).
pub const FRAME_COPIES_MAX: usize = 8 * BATCH_MAX;

/// A request to transmit a frame of the batch on an additional interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameCopyRequest {
    /// The frame's index in the batch.
    pub frame_index: u8,
    /// The egress interface.
    pub port: PortId,
    /// Source MAC address of the copy. All other bytes equal those of the frame after processing.
    pub src_mac: Mac,
}

/// A received packet that the engine had queued and now returns to the worker, because its next hop is
/// unresolved or another worker has its session. The worker treats it like any other frame with that verdict.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PacketReturnedToWorker {
    /// The ingress interface.
    pub ingress: PortId,
    /// The annotation from fragment tracking, if any.
    pub fragment_ports: Option<FragmentPorts>,
    /// [`Verdict::AwaitNeighbour`] or [`Verdict::Handover`].
    pub verdict: Verdict,
}

/// The action that the worker must take for a packet in the [`PacketOutbox`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OutboxDisposition {
    /// Transmit the packet unchanged on this interface.
    Transmit(PortId),
    /// The packet needs further handling, according to its verdict.
    ReturnToWorker(PacketReturnedToWorker),
}

/// Packets that the engine generates (ICMP errors, RSTs, fragments, NAT64) or releases from its queues. The outbox
/// is allocated once, and the worker drains it after each batch. When it is full, further packets are
/// discarded and counted.
pub struct PacketOutbox {
    /// The frames, back to back in the first `used_bytes` bytes.
    memory: Box<[u8]>,
    used_bytes: usize,
    entries: Vec<OutboxEntry>,
    extra_egress_copy_requests: Vec<FrameCopyRequest>,
    /// Bitmask by packet index: set if the packet has been reported to the taps (captures and drop monitors).
    reported_to_taps_mask: [u64; OUTBOX_CAPACITY.div_ceil(64)],
    /// Number of packets discarded because the outbox was full.
    pub overflow_drops: u64,
}

/// The action for one packet in the outbox, and the position of its frame.
struct OutboxEntry {
    disposition: OutboxDisposition,
    bytes: Range<usize>,
}

impl Default for PacketOutbox {
    fn default() -> Self {
        PacketOutbox {
            memory: vec![0; OUTBOX_MEMORY_BYTES].into_boxed_slice(),
            used_bytes: 0,
            entries: Vec::with_capacity(OUTBOX_CAPACITY),
            extra_egress_copy_requests: Vec::with_capacity(FRAME_COPIES_MAX),
            reported_to_taps_mask: Default::default(),
            overflow_drops: 0,
        }
    }
}

impl PacketOutbox {
    /// Calls `write` to fill the next buffer. `write` returns the frame length, or `None` to queue nothing.
    /// Returns true if a frame was queued.
    pub fn push(&mut self, port: PortId, write: impl FnOnce(&mut [u8]) -> Option<usize>) -> bool {
        self.push_with_disposition(OutboxDisposition::Transmit(port), write)
    }

    /// Queues a received packet for return to the worker, unmodified. Returns false if it does not fit.
    pub fn queue_return_to_worker(&mut self, returned: PacketReturnedToWorker, data: &[u8]) -> bool {
        self.push_with_disposition(OutboxDisposition::ReturnToWorker(returned), |out| {
            out.get_mut(..data.len())?.copy_from_slice(data);
            Some(data.len())
        })
    }

    fn push_with_disposition(
        &mut self,
        disposition: OutboxDisposition,
        write: impl FnOnce(&mut [u8]) -> Option<usize>,
    ) -> bool {
        self.append(disposition, OUTBOX_PACKET_SLOTS, write)
    }

    /// Like [`PacketOutbox::push`], for a fragment or a translation of a received packet, which may use the whole
    /// capacity of the outbox.
    pub(super) fn push_forwarded(
        &mut self,
        port: PortId,
        write: impl FnOnce(&mut [u8]) -> Option<usize>,
    ) -> bool {
        self.append(OutboxDisposition::Transmit(port), OUTBOX_CAPACITY, write)
    }

    /// Appends a frame, unless the outbox already holds `packets_max` packets.
    fn append(
        &mut self,
        disposition: OutboxDisposition,
        packets_max: usize,
        write: impl FnOnce(&mut [u8]) -> Option<usize>,
    ) -> bool {
        if self.entries.len() >= packets_max {
            self.overflow_drops += 1;
            return false;
        }
        let start: usize = self.used_bytes;
        let len_max: usize = OUTBOX_BUFFER_BYTES.min(self.memory.len() - start);
        let Some(len) = write(&mut self.memory[start..start + len_max]) else { return false };
        self.used_bytes += len.min(len_max);
        self.entries.push(OutboxEntry { disposition, bytes: start..self.used_bytes });
        true
    }

    /// Requests a copy of a frame in this batch. Returns false if `FRAME_COPIES_MAX` is reached.
    pub fn request_frame_copy(&mut self, copy: FrameCopyRequest) -> bool {
        let fits = self.extra_egress_copy_requests.len() < FRAME_COPIES_MAX;
        if fits {
            self.extra_egress_copy_requests.push(copy);
        }
        fits
    }

    /// Returns the requested copies in order. The worker must make them before it disposes of the batch's
    /// frames.
    pub fn extra_egress_copy_requests(&self) -> &[FrameCopyRequest] {
        &self.extra_egress_copy_requests
    }

    /// Clears the copy requests. Call this after making the copies.
    pub fn clear_frame_copy_requests(&mut self) {
        self.extra_egress_copy_requests.clear();
    }

    /// Returns how many more packets [`PacketOutbox::push`] accepts.
    pub fn free_packet_slots(&self) -> usize {
        OUTBOX_PACKET_SLOTS.saturating_sub(self.entries.len())
    }

    /// Returns how many more packets `push_forwarded` accepts.
    pub(super) fn free_forwarding_slots(&self) -> usize {
        OUTBOX_CAPACITY - self.entries.len()
    }

    /// Returns the packets to transmit, each with its egress interface.
    pub fn packets_to_transmit(&self) -> impl Iterator<Item = (PortId, &[u8])> {
        self.packets_with_disposition().filter_map(|(disposition, data)| match disposition {
            OutboxDisposition::Transmit(port) => Some((port, data)),
            OutboxDisposition::ReturnToWorker(_) => None,
        })
    }

    /// Returns all packets, including those returned to the worker, each with its action.
    pub fn packets_with_disposition(&self) -> impl Iterator<Item = (OutboxDisposition, &[u8])> {
        self.entries.iter().map(|entry| (entry.disposition, &self.memory[entry.bytes.clone()]))
    }

    /// Discards all packets and pending copy requests.
    pub fn clear(&mut self) {
        self.extra_egress_copy_requests.clear();
        self.entries.clear();
        self.used_bytes = 0;
        self.reported_to_taps_mask.fill(0);
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Marks the packet at `index` as reported to the taps.
    pub(super) fn mark_reported_to_taps(&mut self, index: usize) {
        if let Some(word) = self.reported_to_taps_mask.get_mut(index / 64) {
            *word |= 1 << (index % 64);
        }
    }

    /// Returns the outgoing packets from index `from` onwards that have not been reported to the taps, and
    /// marks them as reported.
    pub(super) fn take_packets_for_taps(&mut self, from: usize) -> impl Iterator<Item = (PortId, &[u8])> {
        let tapped_mask = self.reported_to_taps_mask;
        (from..self.len()).for_each(|index| self.mark_reported_to_taps(index));
        self.packets_with_disposition().enumerate().skip(from).filter_map(
            move |(index, (disposition, data))| match disposition {
                OutboxDisposition::Transmit(port) if tapped_mask[index / 64] >> (index % 64) & 1 == 0 => {
                    Some((port, data))
                }
                _ => None,
            },
        )
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }
}
