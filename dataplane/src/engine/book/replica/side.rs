//! What replication knows of a session beside the table's lines: one side line a slot, 4 bytes that the sweep
//! reads, 24 for TCP windows that are learned, and one line for each peer that ever sent any.
//!
//! The packet path of an established session touches none of it.

use super::{PEERS_MAX, Peer};
use crate::session::owner::Boot;
use crate::session::record::SessionId;
use crate::session::tcp::Claims;
use crate::table::{SlotId, TableError, ZeroedArray};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// Bits of [`SideLine::flags`].
pub(super) mod side_flag {
    /// A copy that no packet of this node has touched: the first one is sent at once.
    pub(in crate::engine::book::replica) const UNSEEN: u8 = 1;
    /// A question about it is out.
    pub(in crate::engine::book::replica) const ASKED: u8 = 1 << 1;
    /// Its last packet as others tell it is in `heard_ms`.
    pub(in crate::engine::book::replica) const HEARD: u8 = 1 << 2;
    /// It took the place of another one.
    pub(in crate::engine::book::replica) const SUPERSEDES: u8 = 1 << 3;
    /// The policy changed, and its timeout follows with the next packet that any node sees (F7).
    pub(in crate::engine::book::replica) const RECLASS: u8 = 1 << 4;
    /// Not replicated yet: it is younger than the policy wants sessions to be.
    pub(in crate::engine::book::replica) const YOUNG: u8 = 1 << 5;
}

/// One session's side line.
#[derive(Clone, Copy, Debug, Default, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C, align(64))]
pub(super) struct SideLine {
    /// Number of its newest entry in the log; 0 without one.
    pub newest: u64,
    /// What peers forwarded, of each wing, as far as they have sent that.
    packets: [u64; 2],
    /// The same in bytes.
    bytes: [u64; 2],
    superseded_counter: u64,
    superseded_boot: u32,
    /// When the last packet came that only others know of, in this node's time.
    pub heard_ms: u32,
    superseded_origin: u16,
    /// Peers that sent it: their lines of this slot are valid.
    pub senders: u16,
    /// Who reported the packet at `heard_ms`.
    pub heard_from: u8,
    /// Bits of [`side_flag`].
    pub flags: u8,
    /// When this node last reported at once that it sees a wing again, in units of [`SIGHT_UNIT_MS`].
    sight_sent: u16,
}

const _: () = assert!(size_of::<SideLine>() == 64);

/// Unit of the time between two reports of a sight.
const SIGHT_UNIT_MS: u32 = 128;
/// So many of them lie between two: two nodes that see one wing in turn must not tell each other for every packet.
const SIGHT_UNITS_MIN: u16 = 8;

impl SideLine {
    /// Whether a sight may be sent at once: if so, the next may not be for about a second.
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

    /// The session that it took the place of.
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

/// What one peer has sent of one session.
#[derive(Clone, Copy, Debug, Default, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub(super) struct PeerLine {
    /// Low bits of its counts of each wing: they tell how much they have grown since.
    packets: [u32; 2],
    bytes: [u32; 2],
    bytes_high: [u16; 2],
    /// Resync epoch in which it last sent it.
    pub mark: u32,
    /// When it last sent it, in this node's time.
    pub sent_ms: u32,
}

const _: () = assert!(size_of::<PeerLine>() == 28);

/// How much a count has grown, of which only the low `bits` are known. Reports can overtake each other: then not at all.
fn grown(now: u64, known: u64, bits: u32) -> u64 {
    let unused = u64::BITS - bits;
    let difference = now.wrapping_sub(known) << unused;
    if difference as i64 > 0 { difference >> unused } else { 0 }
}

/// A peer as this shard knows it.
#[derive(Default)]
pub(super) struct PeerState {
    /// The boot that it last spoke as.
    pub boot: Option<Boot>,
    /// First mark of that boot: what bears a lower one was sent by an earlier one.
    pub first_mark: u32,
    /// The boot of it that died last.
    died: Option<Boot>,
    lines: Option<ZeroedArray<PeerLine>>,
}

/// All side lines of a table.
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

    /// Makes them resident, but for what peers send.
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

    /// When each session was last sent, or received: what is younger is news.
    #[inline]
    pub(super) fn sent_ms(&self) -> &[u32] {
        self.sent_ms.all()
    }

    pub(super) fn set_sent_ms(&mut self, slot: SlotId, ms32: u32) {
        self.sent_ms.all_mut()[slot.0 as usize] = ms32;
    }

    /// What segments of the session claim.
    pub(super) fn claims(&self, slot: SlotId) -> &Claims {
        &self.claims.all()[slot.0 as usize]
    }

    /// The same, writable.
    #[inline]
    pub(super) fn claims_mut(&mut self, slot: SlotId) -> &mut Claims {
        &mut self.claims.all_mut()[slot.0 as usize]
    }

    /// Forgets all about a slot.
    pub(super) fn clear(&mut self, slot: SlotId) {
        *self.line_mut(slot) = SideLine::default();
        *self.claims_mut(slot) = Claims::default();
    }

    pub(super) fn peer(&self, peer: Peer) -> Option<&PeerState> {
        self.peers.get(usize::from(peer.0))
    }

    /// The peers that ever sent anything, with their boots.
    pub(super) fn boots(&self) -> impl Iterator<Item = (Peer, Boot)> {
        (0u8..).zip(&self.peers).filter_map(|(n, p)| p.boot.map(|boot| (Peer(n), boot)))
    }

    /// Notes who speaks; `false` when there is no such place, or no memory for what it sends.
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

    /// A peer's boot is dead.
    pub(super) fn died(&mut self, peer: Peer, it: Boot) {
        if let Some(state) = self.peers.get_mut(usize::from(peer.0)) {
            state.died = Some(it);
        }
    }

    /// Who was taken for dead, and is alive after all.
    pub(super) fn revive(&mut self, is_alive: impl Fn(Boot) -> bool) {
        for state in &mut self.peers {
            state.died = state.died.filter(|it| !is_alive(*it));
        }
    }

    /// Whether that boot of a peer is dead: what comes of it now was on its way.
    pub(super) fn is_dead(&self, peer: Peer, it: Boot) -> bool {
        self.peers.get(usize::from(peer.0)).is_some_and(|state| state.died == Some(it))
    }

    /// What a peer has sent of a session in its present boot or an earlier one.
    pub(super) fn sent_line(&self, slot: SlotId, peer: Peer) -> Option<&PeerLine> {
        let received = self.line(slot).senders & peer.bit() != 0;
        let lines = self.peer(peer).and_then(|p| p.lines.as_ref()).filter(|_| received)?;
        lines.all().get(slot.0 as usize)
    }

    /// Takes a peer's counts of a session: they only grow within one boot of it.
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
        // A new boot counts from 0 again.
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

    /// Packets and bytes of each wing that other nodes forwarded, as far as they have sent that.
    pub(super) fn others(&self, slot: SlotId) -> ([u64; 2], [u64; 2]) {
        let SideLine { packets, bytes, .. } = *self.line(slot);
        (packets, bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Red when counts are lost where they wrap around, count twice after a late report, or begin anew with each report.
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
