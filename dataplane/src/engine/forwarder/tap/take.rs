//! What a tap has taken since the last swap.

use crate::addr::Tuple;
use crate::drops::DropReason;
use crate::names::{RuleId, ZoneId};
use crate::route::PortId;
use crate::session::record::SessionId;

/// What is known of a packet that a tap means.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Sighting {
    /// Its ends as it came; `None`: it is not IP.
    pub tuple: Option<Tuple>,
    /// The ends that it left with, where they are others.
    pub translated: Option<Tuple>,
    /// The zone that it came from, and the one that it was for, where known.
    pub zones: [Option<ZoneId>; 2],
    /// Its session.
    pub session: Option<SessionId>,
    /// The rule that refused it, or else the one of its session.
    pub rule: Option<RuleId>,
    /// Whether it could have begun a session.
    pub is_first: bool,
    /// Whether it has waited for another node.
    pub has_waited: bool,
}

/// What a packet did at a port.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PacketFate {
    /// It came, and goes on by that port.
    Forwarded(PortId),
    /// It came, and ends here without being dropped: it was answered, or cut into fragments.
    Taken,
    /// It came, and is dropped.
    Dropped(DropReason),
    /// It leaves, and came by that port.
    Left(PortId),
    /// It leaves, and the engine wrote it: a reset, an ICMP error, a fragment, an answer for a virtual address.
    Written,
}

/// A packet at a port.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TappedPacket {
    /// When its batch began, in microseconds of the engines' clock.
    pub at_us: u64,
    /// Where.
    pub port: PortId,
    /// What it did there.
    pub fate: PacketFate,
    /// What is known of it.
    pub seen: Sighting,
    /// Bytes of the frame.
    pub length: u16,
    /// Those of them that were copied.
    pub copied: u16,
}

/// Packets in the order of the engine's decisions. Its memory is allocated when it is made, and never grows.
#[derive(Debug, Default)]
pub struct TapTake {
    packets: Vec<TappedPacket>,
    bytes: Vec<u8>,
    /// How much it may still take, in bytes.
    allowance: usize,
    /// Packets that found no room.
    pub left_out: u64,
    /// Whether a session that is meant goes by the express lane, because no more are kept out of it.
    pub is_lane_limit_reached: bool,
    /// What the next take has is not earlier than this, in microseconds of the engines' clock.
    pub until_us: u64,
}

impl TapTake {
    /// Against an allowance a packet counts with at least so many bytes: to pass it on costs about as much.
    pub const PACKET_COST_MIN: usize = 1_000;

    /// Room for so many packets, with so many bytes together.
    pub fn with_room(packets: usize, bytes: usize) -> TapTake {
        let (packets, bytes) = (Vec::with_capacity(packets), Vec::with_capacity(bytes));
        TapTake { packets, bytes, allowance: usize::MAX, ..TapTake::default() }
    }

    /// The same memory, empty. It takes packets until they cost `allowance`.
    #[must_use]
    pub fn emptied(mut self, allowance: usize) -> TapTake {
        self.packets.clear();
        self.bytes.clear();
        TapTake { packets: self.packets, bytes: self.bytes, allowance, ..TapTake::default() }
    }

    /// What its packets count against an allowance.
    pub fn cost(&self) -> usize {
        self.packets.iter().map(|packet| cost(packet.copied.into())).sum()
    }

    /// Each packet with the bytes that were copied of it.
    pub fn packets(&self) -> impl Iterator<Item = (&TappedPacket, &[u8])> {
        self.packets.iter().scan(&self.bytes[..], |rest, packet| {
            let (bytes, others) = rest.split_at_checked(packet.copied.into())?;
            *rest = others;
            Some((packet, bytes))
        })
    }

    /// Adds a packet with at most `snap` bytes of it, or counts it. Returns the copy.
    pub(super) fn push(
        &mut self,
        (at_us, port, fate): (u64, PortId, PacketFate),
        seen: &Sighting,
        frame: &[u8],
        snap: u16,
    ) -> &mut [u8] {
        let length = u16::try_from(frame.len()).unwrap_or(u16::MAX);
        let copied = length.min(snap);
        let (bytes, start) = (&frame[..copied.into()], self.bytes.len());
        let has_room =
            self.packets.len() < self.packets.capacity() && bytes.len() <= self.bytes.capacity() - start;
        match self.allowance.checked_sub(cost(bytes.len())).filter(|_| has_room) {
            Some(allowance) => {
                self.allowance = allowance;
                self.bytes.extend_from_slice(bytes);
                self.packets.push(TappedPacket { at_us, port, fate, seen: *seen, length, copied });
            }
            None => self.left_out += 1,
        }
        &mut self.bytes[start..]
    }
}

fn cost(copied: usize) -> usize {
    copied.max(TapTake::PACKET_COST_MIN)
}
