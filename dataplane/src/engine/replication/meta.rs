//! Per-session replication metadata, stored outside the session table. Each slot has one cache line of
//! metadata, a 4-byte timestamp read by the sweep, 24 bytes for relearning TCP windows, and one entry for
//! each peer that has ever sent a session.
//!
//! An ordinary packet of an established TCP or UDP session does not touch this memory.

use super::{PEERS_MAX, PeerIndex};
use crate::session::Direction;
use crate::session::owner::NodeIncarnation;
use crate::session::record::SessionId;
use crate::session::replica::TrafficCounts;
use crate::session::tcp::UnverifiedSegments;
use crate::table::{SlotId, TableError, ZeroedArray};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// Bits of [`SessionMeta::flags`].
pub(super) mod meta_flag {
    /// The replica has seen no local packet yet. The first one is reported to peers immediately.
    pub(in crate::engine::replication) const NO_LOCAL_PACKET: u8 = 1;
    /// This node has asked its peers whether the session is idle, and awaits their answers.
    pub(in crate::engine::replication) const IDLE_QUERY_PENDING: u8 = 1 << 1;
    /// A peer has reported a packet of the session, so `SessionMeta::peer_last_seen_ms` is valid.
    pub(in crate::engine::replication) const PEER_REPORTED_PACKET: u8 = 1 << 2;
    /// The session replaced an earlier session with the same tuple.
    pub(in crate::engine::replication) const HAS_SUPERSEDED_ID: u8 = 1 << 3;
    /// The active policy has another timeout, which applies from the next packet seen by any node (F7).
    pub(in crate::engine::replication) const TIMEOUT_PENDING: u8 = 1 << 4;
    /// Not replicated yet, because the session is younger than `min_age_s`.
    pub(in crate::engine::replication) const BELOW_MIN_AGE: u8 = 1 << 5;
    /// A peer dropped its copy on grounds that do not hold on this node, and the owner may lack the session.
    pub(in crate::engine::replication) const CLAIM_REFUSED: u8 = 1 << 6;
    /// Peers lack counts of this node, although they know of a later packet than its last.
    pub(in crate::engine::replication) const HAS_UNSENT_COUNTS: u8 = 1 << 7;
}

/// Replication metadata of one session.
#[derive(Clone, Copy, Debug, Default, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C, align(64))]
pub(super) struct SessionMeta {
    /// Sequence number of the session's newest log entry, or 0 if it was never logged.
    pub newest_change_log_seq: u64,
    /// Packets that peers reported forwarding, per direction.
    packets_forwarded_by_peers: [u64; 2],
    /// Bytes that peers reported forwarding, per direction.
    peer_bytes: [u64; 2],
    superseded_id_counter: u64,
    superseded_id_incarnation: u32,
    /// Time of the latest packet reported by a peer, on the local clock.
    pub peer_last_seen_ms: u32,
    superseded_id_origin_node: u16,
    /// Bitmask of the peers that have sent this session. Only their `PeerSessionReport` for this slot is valid.
    pub reporting_peers_mask: u16,
    /// Index of the peer that reported the packet at `peer_last_seen_ms`, and `ECHO_BIT`.
    last_reporter: u8,
    /// Bits of [`meta_flag`].
    pub flags: u8,
    pub tcp_resume_throttle: TcpResumeThrottle,
}

const _: () = assert!(size_of::<SessionMeta>() == 64);

/// Rate-limits the reports to peers that this node sees a TCP direction again after a gap. Without it, two nodes
/// that alternately see one direction would send a report for every packet.
///
/// Each direction has its own allowance. A connection that moves here needs both reports at once: until the
/// former node has both, each of its records claims a direction and makes this node relearn the window.
///
/// Unverified segments have a third allowance, so that they cannot delay those reports.
///
/// The low three bits mark the allowances that were used in the current interval. The other bits hold the
/// start of that interval, in ticks.
#[derive(Clone, Copy, Debug, Default, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(transparent)]
pub(super) struct TcpResumeThrottle(u16);

impl TcpResumeThrottle {
    const TICK_MS: u32 = 128;
    const INTERVAL_TICKS: u16 = 8;
    pub(super) const INTERVAL_MS: u32 = Self::TICK_MS * Self::INTERVAL_TICKS as u32;
    const ALLOWANCE_BITS: u32 = 3;
    const UNVERIFIED_BIT: u16 = 1 << 2;

    /// Returns true if `direction` has not been reported in the current interval of about a second, and marks
    /// it as reported.
    pub(super) fn try_acquire(&mut self, direction: Direction, now_ms32: u32) -> bool {
        self.try_acquire_bit(1 << direction as u16, now_ms32)
    }

    /// Like `try_acquire`, for an unverified segment in either direction.
    pub(super) fn try_acquire_for_unverified(&mut self, now_ms32: u32) -> bool {
        self.try_acquire_bit(Self::UNVERIFIED_BIT, now_ms32)
    }

    fn try_acquire_bit(&mut self, bit: u16, now_ms32: u32) -> bool {
        let now = (now_ms32 / Self::TICK_MS) as u16;
        let elapsed = now.wrapping_sub(self.0 >> Self::ALLOWANCE_BITS) & (u16::MAX >> Self::ALLOWANCE_BITS);
        if elapsed >= Self::INTERVAL_TICKS {
            self.0 = now << Self::ALLOWANCE_BITS;
        }
        let is_due = self.0 & bit == 0;
        self.0 |= bit;
        is_due
    }
}

impl SessionMeta {
    const ECHO_BIT: u8 = 1 << 7;

    pub(super) fn last_seen_by_peer_index(&self) -> u8 {
        self.last_reporter & !Self::ECHO_BIT
    }

    /// Returns true if the packet at `peer_last_seen_ms` may be this node's own last one, which the network delay has
    /// made look newer.
    pub(super) fn may_report_be_echo(&self) -> bool {
        self.last_reporter & Self::ECHO_BIT != 0
    }

    pub(super) fn set_last_reporter(&mut self, peer: PeerIndex, may_be_echo: bool) {
        self.last_reporter = peer.0 | if may_be_echo { Self::ECHO_BIT } else { 0 };
    }

    pub(super) fn has_flag(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    pub(super) fn set_flag(&mut self, flag: u8, on: bool) {
        self.flags = if on { self.flags | flag } else { self.flags & !flag };
    }

    pub(super) fn peer_counts(&self) -> TrafficCounts {
        let ([p0, p1], [b0, b1]) = (self.packets_forwarded_by_peers, self.peer_bytes);
        [p0, p1, b0, b1]
    }

    pub(super) fn set_peer_counts(&mut self, [p0, p1, b0, b1]: TrafficCounts) {
        (self.packets_forwarded_by_peers, self.peer_bytes) = ([p0, p1], [b0, b1]);
    }

    pub(super) fn superseded_id(&self) -> Option<SessionId> {
        self.has_flag(meta_flag::HAS_SUPERSEDED_ID).then_some(SessionId {
            origin_node: self.superseded_id_origin_node,
            incarnation: self.superseded_id_incarnation,
            creation_time_and_serial: self.superseded_id_counter,
        })
    }

    pub(super) fn set_superseded_id(&mut self, id: Option<SessionId>) {
        let SessionId { origin_node, incarnation, creation_time_and_serial } = id.unwrap_or_default();
        self.set_flag(meta_flag::HAS_SUPERSEDED_ID, id.is_some());
        (self.superseded_id_origin_node, self.superseded_id_incarnation, self.superseded_id_counter) =
            (origin_node, incarnation, creation_time_and_serial);
    }
}

/// The latest report from one peer about one session.
#[derive(Clone, Copy, Debug, Default, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub(super) struct PeerSessionReport {
    /// Low 32 bits of the peer's packet counters, per direction. Used to compute the increase in the next
    /// report.
    packet_count_low_bits: [u32; 2],
    byte_count_low_bits: [u32; 2],
    byte_count_high_bits: [u16; 2],
    /// The mark-and-sweep generation under which the peer last sent the session. The generation increases
    /// with each resync from the peer.
    pub resync_generation: u32,
    /// Time at which the peer's last report was received, on the local clock.
    pub received_at_ms: u32,
}

const _: () = assert!(size_of::<PeerSessionReport>() == 28);

impl PeerSessionReport {
    /// The largest counts that a report stores without wrapping.
    pub(super) const COUNTS_MAX: TrafficCounts = [(1 << 32) - 1, (1 << 32) - 1, (1 << 48) - 1, (1 << 48) - 1];

    fn bytes(&self, direction: Direction) -> u64 {
        u64::from(self.byte_count_high_bits[direction]) << 32 | u64::from(self.byte_count_low_bits[direction])
    }

    pub(super) fn counts(&self) -> TrafficCounts {
        let [p0, p1] = self.packet_count_low_bits.map(u64::from);
        [p0, p1, self.bytes(Direction::Original), self.bytes(Direction::Reply)]
    }
}

/// Returns the increase from `previous` to `current`, comparing only the low `bits` bits. Returns 0 if
/// `current` is older, because reports can be reordered.
fn counter_increase(current: u64, previous: u64, bits: u32) -> u64 {
    let unused_bits = u64::BITS - bits;
    let difference = current.wrapping_sub(previous) << unused_bits;
    if difference as i64 > 0 { difference >> unused_bits } else { 0 }
}

/// Per-shard state for one peer.
#[derive(Default)]
pub(super) struct PeerShardState {
    /// The incarnation (one run of the peer, between restarts) that last sent a session.
    pub incarnation: Option<NodeIncarnation>,
    /// First mark-and-sweep generation of `incarnation`. A `PeerSessionReport` with a lower generation came from an
    /// earlier incarnation.
    pub first_resync_generation: u32,
    /// Number of reports that gave a session a new mark-and-sweep generation.
    pub marked_sessions: u64,
    /// The peer's most recently failed incarnation.
    last_failed_incarnation: Option<NodeIncarnation>,
    session_reports_by_slot: Option<ZeroedArray<PeerSessionReport>>,
}

/// Replication metadata for all slots of a session table.
pub(super) struct SessionMetaTable {
    entries: ZeroedArray<SessionMeta>,
    synced_last_seen_ms: ZeroedArray<u32>,
    unverified_segments: ZeroedArray<UnverifiedSegments>,
    state_by_peer: [PeerShardState; PEERS_MAX],
    capacity: u32,
}

impl SessionMetaTable {
    pub(super) fn try_new(capacity: u32) -> Result<Self, TableError> {
        let len = capacity as usize;
        Ok(SessionMetaTable {
            entries: ZeroedArray::zeroed(len)?,
            synced_last_seen_ms: ZeroedArray::zeroed(len)?,
            unverified_segments: ZeroedArray::zeroed(len)?,
            state_by_peer: Default::default(),
            capacity,
        })
    }

    /// Faults in the per-slot arrays, except the per-peer ones.
    pub(super) fn prefault(&self) -> Result<(), TableError> {
        self.entries.make_resident()?;
        self.synced_last_seen_ms.make_resident()?;
        self.unverified_segments.make_resident()
    }

    pub(super) fn get(&self, slot: SlotId) -> &SessionMeta {
        &self.entries.as_slice()[slot.0 as usize]
    }

    pub(super) fn get_mut(&mut self, slot: SlotId) -> &mut SessionMeta {
        &mut self.entries.as_mut_slice()[slot.0 as usize]
    }

    /// Returns, per slot, the last-seen time most recently sent to or received from peers. Later packets have
    /// not been reported yet.
    #[inline]
    pub(super) fn synced_last_seen_ms(&self) -> &[u32] {
        self.synced_last_seen_ms.as_slice()
    }

    pub(super) fn set_synced_last_seen_ms(&mut self, slot: SlotId, ms32: u32) {
        self.synced_last_seen_ms.as_mut_slice()[slot.0 as usize] = ms32;
    }

    /// Returns the session's last unverified TCP segment in each direction: one that did not match the known
    /// sequence numbers.
    pub(super) fn unverified_segments(&self, slot: SlotId) -> &UnverifiedSegments {
        &self.unverified_segments.as_slice()[slot.0 as usize]
    }

    #[inline]
    pub(super) fn unverified_segments_mut(&mut self, slot: SlotId) -> &mut UnverifiedSegments {
        &mut self.unverified_segments.as_mut_slice()[slot.0 as usize]
    }

    /// Resets the slot's metadata and unverified TCP segments.
    pub(super) fn clear(&mut self, slot: SlotId) {
        *self.get_mut(slot) = SessionMeta::default();
        *self.unverified_segments_mut(slot) = UnverifiedSegments::default();
    }

    pub(super) fn peer_state(&self, peer: PeerIndex) -> Option<&PeerShardState> {
        self.state_by_peer.get(usize::from(peer.0))
    }

    /// Returns the peers that have sent sessions, each with its latest incarnation.
    pub(super) fn peer_incarnations(&self) -> impl Iterator<Item = (PeerIndex, NodeIncarnation)> {
        (0u8..)
            .zip(&self.state_by_peer)
            .filter_map(|(n, p)| p.incarnation.map(|incarnation| (PeerIndex(n), incarnation)))
    }

    /// Allocates the peer's per-slot array on first use. If a mark-and-sweep `generation` is given and the
    /// incarnation `sender` is new, records both. Returns false if the peer index is out of range or the
    /// allocation fails.
    pub(super) fn register_peer(
        &mut self,
        peer: PeerIndex,
        sender: NodeIncarnation,
        generation: Option<u32>,
    ) -> bool {
        let Some(state) = self.state_by_peer.get_mut(usize::from(peer.0)) else { return false };
        if let Some(generation) = generation
            && state.incarnation != Some(sender)
        {
            state.incarnation = Some(sender);
            state.first_resync_generation = generation;
        }
        if state.session_reports_by_slot.is_none() {
            state.session_reports_by_slot = ZeroedArray::zeroed(self.capacity as usize).ok();
        }
        state.session_reports_by_slot.is_some()
    }

    /// Marks this incarnation of the peer as dead.
    pub(super) fn mark_dead(&mut self, peer: PeerIndex, incarnation: NodeIncarnation) {
        if let Some(state) = self.state_by_peer.get_mut(usize::from(peer.0)) {
            state.last_failed_incarnation = Some(incarnation);
        }
    }

    /// Clears the dead mark of incarnations that turn out to be alive.
    pub(super) fn clear_dead_marks_if_alive(&mut self, is_alive: impl Fn(NodeIncarnation) -> bool) {
        for state in &mut self.state_by_peer {
            state.last_failed_incarnation =
                state.last_failed_incarnation.filter(|incarnation| !is_alive(*incarnation));
        }
    }

    /// Returns true if this incarnation of the peer is marked dead. Any record still arriving from it was
    /// already in flight.
    pub(super) fn is_peer_incarnation_dead(&self, peer: PeerIndex, incarnation: NodeIncarnation) -> bool {
        self.state_by_peer
            .get(usize::from(peer.0))
            .is_some_and(|state| state.last_failed_incarnation == Some(incarnation))
    }

    /// Returns the peer's latest report about the session, from any of its incarnations.
    pub(super) fn peer_report(&self, slot: SlotId, peer: PeerIndex) -> Option<&PeerSessionReport> {
        let has_sent = self.get(slot).reporting_peers_mask & peer.peer_mask_bit() != 0;
        let reports =
            self.peer_state(peer).and_then(|p| p.session_reports_by_slot.as_ref()).filter(|_| has_sent)?;
        reports.as_slice().get(slot.0 as usize)
    }

    /// Returns the latest report of each peer that has forwarded packets of the session.
    pub(super) fn reports_of_forwarders(
        &self,
        slot: SlotId,
    ) -> impl Iterator<Item = (&PeerShardState, &PeerSessionReport)> {
        (0u8..)
            .zip(&self.state_by_peer)
            .filter_map(move |(index, peer)| Some((peer, self.peer_report(slot, PeerIndex(index))?)))
            .filter(|(_, report)| report.packet_count_low_bits != [0; 2])
    }

    /// Adds the increase in a peer's packet and byte counters to the session's totals, and records the time
    /// and mark-and-sweep `generation` of the report. The counters are monotonic within one incarnation of
    /// the peer.
    pub(super) fn record_peer_traffic_report(
        &mut self,
        slot: SlotId,
        peer: PeerIndex,
        generation: u32,
        packets: [u64; 2],
        bytes: [u64; 2],
        now_ms32: u32,
    ) {
        let meta = &mut self.entries.as_mut_slice()[slot.0 as usize];
        let Some(state) = self.state_by_peer.get_mut(usize::from(peer.0)) else { return };
        let first_generation = state.first_resync_generation;
        let Some(reports) = &mut state.session_reports_by_slot else { return };
        let report = &mut reports.as_mut_slice()[slot.0 as usize];
        let is_first = meta.reporting_peers_mask & peer.peer_mask_bit() == 0;
        meta.reporting_peers_mask |= peer.peer_mask_bit();
        // A new incarnation restarts its counters at 0.
        let counters_restarted = is_first || report.resync_generation < first_generation;
        for dir in Direction::BOTH {
            let [added_packets, added_bytes] = match counters_restarted {
                true => [packets[dir], bytes[dir]],
                false => [
                    counter_increase(packets[dir], report.packet_count_low_bits[dir].into(), 32),
                    counter_increase(bytes[dir], report.bytes(dir), 48),
                ],
            };
            meta.packets_forwarded_by_peers[dir] =
                meta.packets_forwarded_by_peers[dir].saturating_add(added_packets);
            meta.peer_bytes[dir] = meta.peer_bytes[dir].saturating_add(added_bytes);
            if counters_restarted || added_packets > 0 {
                report.packet_count_low_bits[dir] = packets[dir] as u32;
            }
            if counters_restarted || added_bytes > 0 {
                (report.byte_count_low_bits[dir], report.byte_count_high_bits[dir]) =
                    (bytes[dir] as u32, (bytes[dir] >> 32) as u16);
            }
        }
        if is_first || generation > report.resync_generation {
            report.resync_generation = generation;
            state.marked_sessions += 1;
        }
        report.received_at_ms = now_ms32;
    }

    /// Returns the packets and bytes that other nodes reported forwarding, per direction.
    pub(super) fn peer_packets_and_bytes(&self, slot: SlotId) -> ([u64; 2], [u64; 2]) {
        let SessionMeta { packets_forwarded_by_peers, peer_bytes, .. } = *self.get(slot);
        (packets_forwarded_by_peers, peer_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Fails if counts are lost on wraparound, counted twice after a reordered report, or restarted by each
    // report.
    #[test]
    fn peer_counts_accumulate_across_incarnations() {
        let (mut table, slot, peer) = (SessionMetaTable::try_new(4).unwrap(), SlotId(1), PeerIndex(0));
        let incarnation = |incarnation| NodeIncarnation { node: 1, incarnation };
        let original_only = |count: u64| [count, 0];
        table.register_peer(peer, incarnation(1), Some(10));
        let near_wrap = (1 << 32) - 5;
        for (packets, bytes) in
            [(near_wrap, (1 << 48) - 7), (near_wrap + 10, (1 << 48) + 3), (near_wrap + 9, 1 << 48)]
        {
            table.record_peer_traffic_report(slot, peer, 10, original_only(packets), original_only(bytes), 7);
        }
        assert_eq!(
            table.peer_packets_and_bytes(slot),
            (original_only(near_wrap + 10), original_only((1 << 48) + 3))
        );
        table.register_peer(peer, incarnation(2), Some(20));
        table.record_peer_traffic_report(slot, peer, 20, original_only(3), original_only(4), 8);
        table.record_peer_traffic_report(slot, PeerIndex(1), 1, original_only(100), original_only(200), 8);
        assert_eq!(
            table.peer_packets_and_bytes(slot),
            (original_only(near_wrap + 13), original_only((1 << 48) + 7)),
            "nobody has heard the other one"
        );
        table.register_peer(PeerIndex(1), incarnation(1), Some(1));
        table.record_peer_traffic_report(slot, PeerIndex(1), 1, original_only(100), original_only(200), 8);
        assert_eq!(table.peer_packets_and_bytes(slot).0, original_only(near_wrap + 113));
    }
}
