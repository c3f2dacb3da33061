//! Per-session replication metadata, stored outside the session table. Each slot has one cache line of
//! metadata, a 4-byte timestamp read by the sweep, 24 bytes for relearning TCP windows, and one entry for
//! each peer that has ever sent a session.
//!
//! An ordinary packet of an established TCP or UDP session does not touch this memory.

use super::{PEERS_MAX, Peer};
use crate::session::owner::Boot;
use crate::session::record::SessionId;
use crate::session::tcp::Claims;
use crate::table::{SlotId, TableError, ZeroedArray};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// Bits of [`SideLine::flags`].
pub(super) mod side_flag {
    /// The replica has seen no local packet yet. The first one is reported to peers immediately.
    pub(in crate::engine::book::replica) const UNSEEN: u8 = 1;
    /// An idle query for the session is outstanding.
    pub(in crate::engine::book::replica) const ASKED: u8 = 1 << 1;
    /// A peer has reported a packet of the session, so `SideLine::heard_ms` is valid.
    pub(in crate::engine::book::replica) const HEARD: u8 = 1 << 2;
    /// The session superseded another session with the same tuple.
    pub(in crate::engine::book::replica) const SUPERSEDES: u8 = 1 << 3;
    /// The active policy has a shorter timeout than the one that the session retains. The shorter one applies
    /// from the next packet seen by any node (F7).
    pub(in crate::engine::book::replica) const RECLASS: u8 = 1 << 4;
    /// Not replicated yet, because the session is younger than `min_age_s`.
    pub(in crate::engine::book::replica) const YOUNG: u8 = 1 << 5;
}

/// Replication metadata of one session.
#[derive(Clone, Copy, Debug, Default, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C, align(64))]
pub(super) struct SideLine {
    /// Sequence number of the session's newest log entry, or 0 if it was never logged.
    pub newest: u64,
    /// Packets that peers reported forwarding, per direction.
    packets: [u64; 2],
    /// Bytes that peers reported forwarding, per direction.
    bytes: [u64; 2],
    superseded_counter: u64,
    superseded_boot: u32,
    /// Time of the latest packet reported by a peer, on the local clock.
    pub heard_ms: u32,
    superseded_origin: u16,
    /// Bitmask of the peers that have sent this session. Only their `PeerLine` for this slot is valid.
    pub senders: u16,
    /// Index of the peer that reported the packet at `heard_ms`.
    pub heard_from: u8,
    /// Bits of [`side_flag`].
    pub flags: u8,
    /// Time at which this node last reported to peers that it sees a TCP direction again after a gap, in
    /// units of [`SIGHT_UNIT_MS`].
    sight_sent: u16,
}

const _: () = assert!(size_of::<SideLine>() == 64);

/// Resolution of `sight_sent`.
const SIGHT_UNIT_MS: u32 = 128;
/// Minimum interval between reports that this node sees a TCP direction again, in units of `SIGHT_UNIT_MS`.
/// Without it, two nodes that alternately see one direction would send a report for every packet.
const SIGHT_UNITS_MIN: u16 = 8;

impl SideLine {
    /// Rate-limits reports to peers that this node sees a TCP direction again after a gap. Returns true at
    /// most about once per second, and restarts the interval when it does.
    pub(super) fn may_send_sight(&mut self, now_ms32: u32) -> bool {
        let now = (now_ms32 / SIGHT_UNIT_MS) as u16;
        let due = now.wrapping_sub(self.sight_sent) >= SIGHT_UNITS_MIN;
        if due {
            self.sight_sent = now;
        }
        due
    }

    pub(super) fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    pub(super) fn set(&mut self, flag: u8, on: bool) {
        self.flags = if on { self.flags | flag } else { self.flags & !flag };
    }

    /// Returns the ID of the session that this one superseded.
    pub(super) fn supersedes(&self) -> Option<SessionId> {
        self.has(side_flag::SUPERSEDES).then_some(SessionId {
            origin: self.superseded_origin,
            boot: self.superseded_boot,
            counter: self.superseded_counter,
        })
    }

    pub(super) fn set_supersedes(&mut self, id: Option<SessionId>) {
        let SessionId { origin, boot, counter } = id.unwrap_or_default();
        self.set(side_flag::SUPERSEDES, id.is_some());
        (self.superseded_origin, self.superseded_boot, self.superseded_counter) = (origin, boot, counter);
    }
}

/// The latest report from one peer about one session.
#[derive(Clone, Copy, Debug, Default, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub(super) struct PeerLine {
    /// Low 32 bits of the peer's packet counters, per direction. Used to compute the increase in the next
    /// report.
    packets: [u32; 2],
    bytes: [u32; 2],
    bytes_high: [u16; 2],
    /// The mark-and-sweep generation under which the peer last sent the session.
    pub mark: u32,
    /// Time at which the peer's last report was received, on the local clock.
    pub sent_ms: u32,
}

const _: () = assert!(size_of::<PeerLine>() == 28);

/// Returns the increase from `known` to `now`, comparing only the low `bits` bits. Returns 0 if `now` is
/// older, because reports can be reordered.
fn grown(now: u64, known: u64, bits: u32) -> u64 {
    let unused = u64::BITS - bits;
    let difference = now.wrapping_sub(known) << unused;
    if difference as i64 > 0 { difference >> unused } else { 0 }
}

/// Per-shard state for one peer.
#[derive(Default)]
pub(super) struct PeerState {
    /// The incarnation from which the peer last sent a session.
    pub boot: Option<Boot>,
    /// First mark-and-sweep generation of the incarnation in `boot`. A `PeerLine` with a lower generation
    /// came from an earlier incarnation.
    pub first_mark: u32,
    /// The peer's most recently failed incarnation.
    died: Option<Boot>,
    lines: Option<ZeroedArray<PeerLine>>,
}

/// Replication metadata for all slots of a session table.
pub(super) struct Sides {
    lines: ZeroedArray<SideLine>,
    sent_ms: ZeroedArray<u32>,
    claims: ZeroedArray<Claims>,
    peers: [PeerState; PEERS_MAX],
    capacity: u32,
}

impl Sides {
    pub(super) fn try_new(capacity: u32) -> Result<Self, TableError> {
        let len = capacity as usize;
        Ok(Sides {
            lines: ZeroedArray::zeroed(len)?,
            sent_ms: ZeroedArray::zeroed(len)?,
            claims: ZeroedArray::zeroed(len)?,
            peers: Default::default(),
            capacity,
        })
    }

    /// Faults in the per-slot arrays, except the per-peer ones.
    pub(super) fn make_resident(&self) -> Result<(), TableError> {
        self.lines.make_resident()?;
        self.sent_ms.make_resident()?;
        self.claims.make_resident()
    }

    pub(super) fn line(&self, slot: SlotId) -> &SideLine {
        &self.lines.all()[slot.0 as usize]
    }

    pub(super) fn line_mut(&mut self, slot: SlotId) -> &mut SideLine {
        &mut self.lines.all_mut()[slot.0 as usize]
    }

    /// Returns, per slot, the last-seen time most recently sent to or received from peers. Later packets have
    /// not been reported yet.
    #[inline]
    pub(super) fn sent_ms(&self) -> &[u32] {
        self.sent_ms.all()
    }

    pub(super) fn set_sent_ms(&mut self, slot: SlotId, ms32: u32) {
        self.sent_ms.all_mut()[slot.0 as usize] = ms32;
    }

    /// Returns the session's last unverified TCP segment in each direction: one that did not match the known
    /// sequence numbers.
    pub(super) fn claims(&self, slot: SlotId) -> &Claims {
        &self.claims.all()[slot.0 as usize]
    }

    #[inline]
    pub(super) fn claims_mut(&mut self, slot: SlotId) -> &mut Claims {
        &mut self.claims.all_mut()[slot.0 as usize]
    }

    /// Resets the slot's metadata and unconfirmed TCP state.
    pub(super) fn clear(&mut self, slot: SlotId) {
        *self.line_mut(slot) = SideLine::default();
        *self.claims_mut(slot) = Claims::default();
    }

    pub(super) fn peer(&self, peer: Peer) -> Option<&PeerState> {
        self.peers.get(usize::from(peer.0))
    }

    /// Returns the peers that have sent sessions, each with its latest incarnation.
    pub(super) fn boots(&self) -> impl Iterator<Item = (Peer, Boot)> {
        (0u8..).zip(&self.peers).filter_map(|(n, p)| p.boot.map(|boot| (Peer(n), boot)))
    }

    /// Allocates the peer's per-slot array on first use. If the mark-and-sweep generation `mark` is given and
    /// the incarnation `sender` is new, records both. Returns false if the peer index is out of range or the
    /// allocation fails.
    pub(super) fn hear(&mut self, peer: Peer, sender: Boot, mark: Option<u32>) -> bool {
        let Some(state) = self.peers.get_mut(usize::from(peer.0)) else { return false };
        if let Some(mark) = mark
            && state.boot != Some(sender)
        {
            state.boot = Some(sender);
            state.first_mark = mark;
        }
        if state.lines.is_none() {
            state.lines = ZeroedArray::zeroed(self.capacity as usize).ok();
        }
        state.lines.is_some()
    }

    /// Marks the peer's incarnation `it` as dead.
    pub(super) fn died(&mut self, peer: Peer, it: Boot) {
        if let Some(state) = self.peers.get_mut(usize::from(peer.0)) {
            state.died = Some(it);
        }
    }

    /// Clears the dead mark of incarnations that turn out to be alive.
    pub(super) fn revive(&mut self, is_alive: impl Fn(Boot) -> bool) {
        for state in &mut self.peers {
            state.died = state.died.filter(|it| !is_alive(*it));
        }
    }

    /// Returns true if the peer's incarnation `it` is marked dead. Any record still arriving from it was
    /// already in flight.
    pub(super) fn is_dead(&self, peer: Peer, it: Boot) -> bool {
        self.peers.get(usize::from(peer.0)).is_some_and(|state| state.died == Some(it))
    }

    /// Returns the peer's latest report about the session, from any of its incarnations.
    pub(super) fn sent_line(&self, slot: SlotId, peer: Peer) -> Option<&PeerLine> {
        let received = self.line(slot).senders & peer.bit() != 0;
        let lines = self.peer(peer).and_then(|p| p.lines.as_ref()).filter(|_| received)?;
        lines.all().get(slot.0 as usize)
    }

    /// Adds the increase in a peer's packet and byte counters to the session's totals, and records the time
    /// and mark-and-sweep generation (`mark`) of the report. The counters are monotonic within one
    /// incarnation of the peer.
    pub(super) fn count(
        &mut self,
        slot: SlotId,
        peer: Peer,
        mark: u32,
        (packets, bytes): ([u64; 2], [u64; 2]),
        now_ms32: u32,
    ) {
        let side = &mut self.lines.all_mut()[slot.0 as usize];
        let Some(state) = self.peers.get_mut(usize::from(peer.0)) else { return };
        let first_mark = state.first_mark;
        let Some(lines) = &mut state.lines else { return };
        let line = &mut lines.all_mut()[slot.0 as usize];
        let is_first = side.senders & peer.bit() == 0;
        side.senders |= peer.bit();
        // A new incarnation restarts its counters at 0.
        let counts_anew = is_first || line.mark < first_mark;
        for w in 0..2 {
            let known_bytes = u64::from(line.bytes_high[w]) << 32 | u64::from(line.bytes[w]);
            let [more_packets, more_bytes] = match counts_anew {
                true => [packets[w], bytes[w]],
                false => [grown(packets[w], line.packets[w].into(), 32), grown(bytes[w], known_bytes, 48)],
            };
            side.packets[w] = side.packets[w].saturating_add(more_packets);
            side.bytes[w] = side.bytes[w].saturating_add(more_bytes);
            if counts_anew || more_packets > 0 {
                line.packets[w] = packets[w] as u32;
            }
            if counts_anew || more_bytes > 0 {
                (line.bytes[w], line.bytes_high[w]) = (bytes[w] as u32, (bytes[w] >> 32) as u16);
            }
        }
        line.mark = if is_first { mark } else { line.mark.max(mark) };
        line.sent_ms = now_ms32;
    }

    /// Returns the packets and bytes that other nodes reported forwarding, per direction.
    pub(super) fn others(&self, slot: SlotId) -> ([u64; 2], [u64; 2]) {
        let SideLine { packets, bytes, .. } = *self.line(slot);
        (packets, bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Fails if counts are lost on wraparound, counted twice after a reordered report, or restarted by each
    // report.
    #[test]
    fn a_peers_counts_add_up_over_its_boots() {
        let (mut sides, slot, peer) = (Sides::try_new(4).unwrap(), SlotId(1), Peer(0));
        let boot = |boot| Boot { node: 1, boot };
        let wing = |count: u64| [count, 0];
        sides.hear(peer, boot(1), Some(10));
        let many = (1 << 32) - 5;
        for (packets, bytes) in [(many, (1 << 48) - 7), (many + 10, (1 << 48) + 3), (many + 9, 1 << 48)] {
            sides.count(slot, peer, 10, (wing(packets), wing(bytes)), 7);
        }
        assert_eq!(sides.others(slot), (wing(many + 10), wing((1 << 48) + 3)));
        sides.hear(peer, boot(2), Some(20));
        sides.count(slot, peer, 20, (wing(3), wing(4)), 8);
        sides.count(slot, Peer(1), 1, (wing(100), wing(200)), 8);
        assert_eq!(
            sides.others(slot),
            (wing(many + 13), wing((1 << 48) + 7)),
            "nobody has heard the other one"
        );
        sides.hear(Peer(1), boot(1), Some(1));
        sides.count(slot, Peer(1), 1, (wing(100), wing(200)), 8);
        assert_eq!(sides.others(slot).0, wing(many + 113));
    }
}
