//! The engine's border: frames in, verdicts, extra packets and events out.
//!
//! Order of calls for a worker: [`super::Engine::process`] with a batch, then make its copies, then act on each verdict,
//! then drain [`Outbox`] and the events, then [`super::Engine::sweep`] with the same `now`.

use super::SessionEvent;
use crate::addr::{Addr, Mac, Tuple};
use crate::drops::DropReason;
use crate::fragment::{Datagram, FragmentNote};
use crate::names::{AppId, RuleId, ZoneId};
use crate::route::PortId;
use crate::session::copy::TranslatedEnds;
use crate::time::Now;

/// Most frames in one call of `process`.
pub const BATCH_MAX: usize = 64;

/// A received Ethernet frame in memory that the engine may rewrite in place. Implemented by the
/// AF_XDP frame and by [`FrameBuffer`].
pub trait Frame {
    /// The port that it came in by.
    fn port(&self) -> PortId;
    /// The bytes on the wire, from the destination MAC on.
    fn data(&self) -> &[u8];
    /// The same bytes, writable.
    fn data_mut(&mut self) -> &mut [u8];
    /// What the check of fragments noted on it; `None` on a frame as received.
    fn note(&self) -> Option<FragmentNote>;
    /// Notes it. It stays with the frame over hand-overs and waiting.
    fn set_note(&mut self, note: FragmentNote);
}

/// A frame in ordinary memory.
#[derive(Clone, Debug)]
pub struct FrameBuffer<B = Vec<u8>> {
    /// The port that it came in by.
    pub port: PortId,
    /// The bytes on the wire.
    pub bytes: B,
    /// What the check of fragments noted on it.
    pub note: Option<FragmentNote>,
}

impl<B> FrameBuffer<B> {
    /// A frame as received.
    pub fn new(port: PortId, bytes: B) -> Self {
        FrameBuffer { port, bytes, note: None }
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
    fn note(&self) -> Option<FragmentNote> {
        self.note
    }
    fn set_note(&mut self, note: FragmentNote) {
        self.note = Some(note);
    }
}

/// What happens to a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Send it, as it now is, out of that port.
    Transmit(PortId),
    /// Free it. Already counted.
    Drop(DropReason),
    /// Free it: what becomes of it (its fragments) is in the [`Outbox`]. Not a drop.
    Consumed,
    /// Another worker's shard: hand it over untouched (index of the worker). A fragment goes to the
    /// worker that checks its datagram, and from there, with a note, to the one of its flow: never on.
    Handover(u16),
    /// A fragment whose ports are not known yet: keep it untouched until [`super::Forwarder::next_settled`]
    /// names its datagram. The worker's queue is bounded; what does not fit or waits too long is
    /// dropped through [`super::Book::count_drop`].
    AwaitFragment {
        /// Its datagram.
        datagram: Datagram,
        /// When waiting ends.
        until: Now,
    },
    /// Keep it untouched until the next hop is known, then process it again; nothing was counted
    /// or set up for it. The worker's queue is bounded; what does not fit or waits too long is
    /// dropped through [`super::Book::count_drop`].
    AwaitNeighbour {
        /// Port of the next hop.
        port: PortId,
        /// Address whose MAC is missing.
        next_hop: Addr,
    },
}

/// Something that the control side must hear of. Bounded: when the list is full, the event is
/// left out and counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// The MAC of a next hop is missing: ask the kernel to resolve it.
    NeighbourMissing {
        /// Port of the next hop.
        port: PortId,
        /// Address to resolve.
        next_hop: Addr,
    },
    /// A rule with the log flag denied or rejected a first packet.
    Refused(RefusedFlow),
    /// Something happened to a session that is watched or logged.
    Session(SessionEvent),
    /// So many events about sessions and refused flows were left out before those that follow.
    LeftOut(u64),
    /// Somebody else says that a virtual address is its own.
    HeldElsewhere {
        /// Port that the word came in by.
        port: PortId,
        /// The address.
        address: Addr,
        /// Who says so.
        mac: Mac,
        /// This node answers for it as well.
        is_contested: bool,
    },
    /// A new session was refused for want of room (J14).
    NoRoom {
        /// The refused flow's first direction.
        tuple: Tuple,
        /// Whose room: the table, its reserve, or the source's share.
        reason: crate::drops::DropReason,
    },
}

/// A first packet that a rule with the log flag refused, or the default where that is logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RefusedFlow {
    /// When.
    pub at: Now,
    /// `deny` or `reject`.
    pub action: tidegate_rules::Action,
    /// First direction.
    pub tuple: Tuple,
    /// The same with the server that it leads to, where that is another one.
    pub outside: Option<TranslatedEnds>,
    /// Ingress zone, and the zone that it would have left to.
    pub zones: [ZoneId; 2],
    /// Port that it came in by, and the one that it would have left by, where known.
    pub ports: [Option<PortId>; 2],
    /// The rule, or `None` for the default.
    pub rule: Option<RuleId>,
    /// The application that it matched as.
    pub application: AppId,
    /// IP length of the packet.
    pub bytes: u16,
}

/// Bytes for each packet that the engine writes itself: the largest that it ever sends.
pub const OUTBOX_PACKET_MAX: usize = 1792;
/// Packets that the engine can write during one call of `process`.
pub const OUTBOX_PACKETS: usize = 64;

/// Copies of frames that one call of `process` can ask for: a whole batch to eight further leaves (J13).
pub const COPIES_MAX: usize = 8 * BATCH_MAX;

/// A frame of the batch that leaves by one more port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameCopy {
    /// Its place in the batch.
    pub frame: u8,
    /// The port.
    pub port: PortId,
    /// Source MAC of the copy; all else is as in the frame once the batch was decided.
    pub src_mac: Mac,
}

/// A received packet that the engine had held back, and cannot send now: its next hop is not known, or another worker has its
/// session. It is dealt with like any other of that verdict.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Returned {
    /// The port that it came in by.
    pub came_by: PortId,
    /// What the check of fragments noted on it.
    pub note: Option<FragmentNote>,
    /// [`Verdict::AwaitNeighbour`] or [`Verdict::Handover`].
    pub verdict: Verdict,
}

/// What becomes of a packet in the [`Outbox`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OutboxFate {
    /// It leaves, as it is, by that port.
    Leaves(PortId),
    /// It is not done with.
    Returns(Returned),
}

/// Packets that the engine writes itself (ICMP errors, RSTs, fragments), and those that it had kept: allocated once,
/// emptied by the worker after each batch. When it is full, the packet is left out and counted.
pub struct Outbox {
    buffers: Box<[[u8; OUTBOX_PACKET_MAX]]>,
    meta: arrayvec::ArrayVec<(OutboxFate, u16), OUTBOX_PACKETS>,
    copies: Vec<FrameCopy>,
    /// A bit for each packet that taps have heard of.
    tapped: u64,
    /// Packets left out because the box was full.
    pub left_out: u64,
}

impl Default for Outbox {
    fn default() -> Self {
        Outbox {
            buffers: vec![[0; OUTBOX_PACKET_MAX]; OUTBOX_PACKETS].into_boxed_slice(),
            meta: arrayvec::ArrayVec::new(),
            copies: Vec::with_capacity(COPIES_MAX),
            tapped: 0,
            left_out: 0,
        }
    }
}

impl Outbox {
    /// Lets `write` fill the next buffer; it returns the frame's length, or `None` for no frame.
    /// Returns whether a frame was queued.
    pub fn push(&mut self, port: PortId, write: impl FnOnce(&mut [u8]) -> Option<usize>) -> bool {
        self.put(OutboxFate::Leaves(port), write)
    }

    /// Gives a received packet back to the worker, untouched. Returns whether there was room.
    pub fn give_back(&mut self, returned: Returned, data: &[u8]) -> bool {
        self.put(OutboxFate::Returns(returned), |out| {
            out.get_mut(..data.len())?.copy_from_slice(data);
            Some(data.len())
        })
    }

    fn put(&mut self, fate: OutboxFate, write: impl FnOnce(&mut [u8]) -> Option<usize>) -> bool {
        let i = self.meta.len();
        if i == OUTBOX_PACKETS {
            self.left_out += 1;
            return false;
        }
        match write(&mut self.buffers[i]) {
            Some(len) => {
                self.meta.push((fate, len as u16));
                true
            }
            None => false,
        }
    }

    /// Asks for a copy of a frame of this batch; `false` when there is no room for more.
    pub fn copy(&mut self, copy: FrameCopy) -> bool {
        let fits = self.copies.len() < COPIES_MAX;
        if fits {
            self.copies.push(copy);
        }
        fits
    }

    /// The copies that are asked for, in order. To be made before the frames of the batch go anywhere.
    pub fn copies(&self) -> &[FrameCopy] {
        &self.copies
    }

    /// They are made.
    pub fn clear_copies(&mut self) {
        self.copies.clear();
    }

    /// How many more packets fit.
    pub fn room(&self) -> usize {
        OUTBOX_PACKETS - self.meta.len()
    }

    /// The packets that leave, with the port that each leaves by.
    pub fn iter(&self) -> impl Iterator<Item = (PortId, &[u8])> {
        self.packets().filter_map(|(fate, data)| match fate {
            OutboxFate::Leaves(port) => Some((port, data)),
            OutboxFate::Returns(_) => None,
        })
    }

    /// All packets, with what becomes of each.
    pub fn packets(&self) -> impl Iterator<Item = (OutboxFate, &[u8])> {
        self.meta.iter().zip(&self.buffers).map(|((fate, len), b)| (*fate, &b[..usize::from(*len)]))
    }

    /// Forgets them, and copies that nobody has made.
    pub fn clear(&mut self) {
        self.copies.clear();
        self.meta.clear();
        self.tapped = 0;
    }

    /// How many packets wait.
    pub fn len(&self) -> usize {
        self.meta.len()
    }

    /// Taps have heard of the packet at that place.
    pub(super) fn mark_tapped(&mut self, place: usize) {
        const { assert!(OUTBOX_PACKETS <= u64::BITS as usize) };
        self.tapped |= 1u64.checked_shl(place as u32).unwrap_or(0);
    }

    /// The packets from that place on that leave, and that taps have not heard of until now.
    pub(super) fn take_untapped(&mut self, from: usize) -> impl Iterator<Item = (PortId, &[u8])> {
        let tapped = self.tapped;
        (from..self.len()).for_each(|place| self.mark_tapped(place));
        self.packets().enumerate().skip(from).filter_map(move |(place, (fate, data))| match fate {
            OutboxFate::Leaves(port) if tapped >> place & 1 == 0 => Some((port, data)),
            _ => None,
        })
    }

    /// Whether nothing waits.
    pub fn is_empty(&self) -> bool {
        self.meta.is_empty()
    }
}
