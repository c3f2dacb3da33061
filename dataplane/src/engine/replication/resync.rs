//! Bookkeeping for mark-and-sweep after a resync, and relaying the last records of a dead peer. A resync
//! marks the sessions that a peer sends. The peer's unmarked sessions are then removed or sent back to it.

use super::counters::ReplicationCounters;
use super::meta::meta_flag;
use super::tombstones::Tombstone;
use super::{EnabledReplication, PEERS_MAX, PeerIndex, Replication};
use crate::addr::Tuple;
use crate::engine::sessions::Sessions;
use crate::session::owner::{ClusterLivenessView, NodeIncarnation};
use crate::session::record::SessionId;
use crate::session::replica::DeletionRecord;
use crate::table::SlotId;
use crate::time::Now;

/// A dead peer's records are relayed if they were received within this time plus twice the failure detection
/// time.
const DEAD_PEER_RELAY_LOOKBACK_MS: u64 = 2_000;

/// The scan for a dead peer's last records is spread over this time, so that it does not delay a takeover.
const DEAD_PEER_SCAN_DURATION_MS: u64 = 500;

/// Number of slots scanned immediately when the relaying of a dead peer's last records starts.
const RELAY_SCAN_INITIAL_SLOT_COUNT: u32 = 1_024;

/// Progress of the scan that relays the last records of dead peers.
pub(super) struct DeadPeerRecordRelayScan {
    dead_peers_mask: u16,
    /// Records received at or after this time are relayed.
    relay_records_received_since: Now,
    /// Next slot to scan. `None` once the table is done, after which the scan continues with the tombstones.
    next_slot: Option<u32>,
    next_tombstone_index: u32,
    /// Scan budget accrued since the last step, in slots multiplied by [`DEAD_PEER_SCAN_DURATION_MS`].
    accrued_scan_budget: u64,
}

/// What mark-and-sweep does with a session that the resynced peer owns.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) enum ResyncAction {
    /// The resync included the session, or this node has logged it since the resync began.
    Keep,
    /// The owner no longer has the session.
    Remove,
    /// The owner may not know what this node knows, so the session is sent to it.
    SendToOwner,
}

impl Replication {
    /// Calls `visit` for every deletion logged at sequence number `since_seq` or later, in up to `scan_max`
    /// tombstones from `cursor`.
    pub(in crate::engine) fn scan_deletions(
        &self,
        cursor: u32,
        scan_max: u32,
        since_seq: u64,
        now: Now,
        visit: &mut dyn FnMut(DeletionRecord),
    ) -> Option<u32> {
        let tombstones = &self.active.as_ref()?.change_log.tombstones;
        let end = cursor.saturating_add(scan_max.max(1)).min(tombstones.len());
        let logged_since =
            |at| tombstones.get(at).filter(|tombstone| tombstone.change_log_seq >= since_seq.max(1));
        (cursor..end).filter_map(logged_since).for_each(|tombstone| visit(tombstone.to_deletion(now)));
        (end < tombstones.len()).then_some(end)
    }

    /// Returns true if the slot holds a session that is eligible for replication.
    pub(in crate::engine) fn is_replicable(&self, sessions: &Sessions, slot: SlotId) -> bool {
        let is_below_min_age =
            |r: &EnabledReplication| r.session_meta.get(slot).has_flag(meta_flag::BELOW_MIN_AGE);
        sessions.hot(slot).in_use()
            && !sessions.is_local_only(slot)
            && self.active.as_deref().is_some_and(|r| !is_below_min_age(r))
    }

    /// Records the log head at the start of a resync from the peer.
    pub(in crate::engine) fn note_resync_start(&mut self, peer: PeerIndex, generation: u32) {
        let Some(r) = &mut self.active else { return };
        let head = r.change_log.head_seq();
        if let Some(resync_start) = r.resync_generation_and_log_head.get_mut(usize::from(peer.0))
            && resync_start.is_none_or(|(old, _)| old < generation)
        {
            *resync_start = Some((generation, head));
        }
    }

    pub(in crate::engine) fn sessions_marked_by(&self, peer: PeerIndex) -> u64 {
        self.active.as_ref().and_then(|r| r.session_meta.peer_state(peer)).map_or(0, |it| it.marked_sessions)
    }

    /// Starts the scan that relays the peer's recent records, and runs its first step.
    pub(in crate::engine) fn start_dead_peer_relay(
        &mut self,
        sessions: &Sessions,
        cluster_view: Option<&ClusterLivenessView>,
        counters: &mut ReplicationCounters,
        peer: PeerIndex,
        now: Now,
    ) {
        let window_ms =
            DEAD_PEER_RELAY_LOOKBACK_MS + 2 * cluster_view.map_or(0, |v| u64::from(v.failure_detection_ms));
        let Some(r) = &mut self.active else { return };
        let before = r
            .dead_peer_relay_scan
            .take()
            .map_or((0, now), |e| (e.dead_peers_mask, e.relay_records_received_since));
        let relay_records_received_since = Now(before.1.0.min(now.0.saturating_sub(window_ms)));
        r.dead_peer_relay_scan = Some(DeadPeerRecordRelayScan {
            dead_peers_mask: before.0 | peer.peer_mask_bit(),
            relay_records_received_since,
            next_slot: Some(0),
            next_tombstone_index: 0,
            accrued_scan_budget: 0,
        });
        self.advance_dead_peer_relay_scan(sessions, counters, RELAY_SCAN_INITIAL_SLOT_COUNT, now);
    }

    /// Relays a session update or deletion that was still in flight when the peer that sent it died.
    #[cold]
    pub(in crate::engine) fn relay_record(
        &mut self,
        sessions: &Sessions,
        counters: &mut ReplicationCounters,
        id: SessionId,
        tuple: &Tuple,
        now: Now,
    ) {
        let received_deletion = |r: &EnabledReplication| {
            let at = r.received_tombstones.find_ring_index(id)?;
            r.received_tombstones.get(at).map(|tombstone| tombstone.to_deletion(now))
        };
        let was_relayed =
            match (sessions.find_by_id(id, tuple), self.active.as_deref().and_then(received_deletion)) {
                (Some(slot), _) => self.log_session(sessions, counters, slot, now),
                (None, Some(deletion)) => {
                    self.add_and_log_tombstone(counters, &deletion, now);
                    true
                }
                (None, None) => false,
            };
        counters.relayed += u64::from(was_relayed);
    }

    /// Advances the relaying of dead peers' last records, in proportion to `elapsed_ms`.
    pub(in crate::engine) fn advance_relay_scan(
        &mut self,
        sessions: &Sessions,
        counters: &mut ReplicationCounters,
        elapsed_ms: u64,
        now: Now,
    ) {
        let slots = u64::from(sessions.slot_high_water_mark().max(RELAY_SCAN_INITIAL_SLOT_COUNT));
        let Some(scan) = self.active.as_mut().and_then(|r| r.dead_peer_relay_scan.as_mut()) else { return };
        scan.accrued_scan_budget += elapsed_ms * slots;
        let slots_due = scan.accrued_scan_budget / DEAD_PEER_SCAN_DURATION_MS;
        scan.accrued_scan_budget %= DEAD_PEER_SCAN_DURATION_MS;
        if slots_due > 0 {
            self.advance_dead_peer_relay_scan(
                sessions,
                counters,
                u32::try_from(slots_due).unwrap_or(u32::MAX),
                now,
            );
        }
    }

    fn advance_dead_peer_relay_scan(
        &mut self,
        sessions: &Sessions,
        counters: &mut ReplicationCounters,
        slots: u32,
        now: Now,
    ) {
        let Some(mut scan) = self.active.as_mut().and_then(|r| r.dead_peer_relay_scan.take()) else { return };
        if let Some(cursor) = scan.next_slot {
            let (end, next) = sessions.scan_end_and_next_cursor(cursor, slots);
            for slot in (cursor..end).map(SlotId) {
                if self.recently_sent_by_dead_peer(sessions, slot, &scan, now)
                    && self.log_session(sessions, counters, slot, now)
                {
                    counters.relayed += 1;
                }
            }
            scan.next_slot = next;
        }
        if scan.next_slot.is_none() {
            let end = scan
                .next_tombstone_index
                .saturating_add(slots)
                .min(self.active.as_ref().map_or(0, |r| r.received_tombstones.len()));
            for at in scan.next_tombstone_index..end {
                let tombstone = self.active.as_ref().and_then(|r| r.received_tombstones.get(at));
                let is_from_dead_peer = |tombstone: &&Tombstone| {
                    tombstone.reason_recorded_at_ms >= scan.relay_records_received_since.0
                        && tombstone
                            .sender_peer_index
                            .is_some_and(|from| scan.dead_peers_mask & PeerIndex(from).peer_mask_bit() != 0)
                };
                if let Some(deletion) =
                    tombstone.filter(is_from_dead_peer).map(|tombstone| tombstone.to_deletion(now))
                {
                    self.add_and_log_tombstone(counters, &deletion, now);
                    counters.relayed += 1;
                }
            }
            scan.next_tombstone_index = end;
        }
        if let Some(r) = &mut self.active
            && (scan.next_slot.is_some() || scan.next_tombstone_index < r.received_tombstones.len())
        {
            r.dead_peer_relay_scan = Some(scan);
        }
    }

    /// Returns true if one of the dead peers in `scan` recently sent this session.
    fn recently_sent_by_dead_peer(
        &self,
        sessions: &Sessions,
        slot: SlotId,
        scan: &DeadPeerRecordRelayScan,
        now: Now,
    ) -> bool {
        let Some(r) = &self.active else { return false };
        let senders = r.session_meta.get(slot).reporting_peers_mask & scan.dead_peers_mask;
        let window_ms = now.ms_since(scan.relay_records_received_since);
        let sent_recently = |peer: PeerIndex| {
            let report =
                r.session_meta.peer_report(slot, peer).filter(|_| senders & peer.peer_mask_bit() != 0);
            report.is_some_and(|report| {
                u64::from(now.wrapping_ms_u32().wrapping_sub(report.received_at_ms)) <= window_ms
            })
        };
        senders != 0
            && self.is_replicable(sessions, slot)
            && (0..PEERS_MAX as u8).map(PeerIndex).any(sent_recently)
    }

    /// Calls `visit` for every peer with which a resync is needed, and clears the list.
    pub(in crate::engine) fn take_resync_requests(&mut self, mut visit: impl FnMut(PeerIndex)) {
        let Some(r) = &mut self.active else { return };
        let requests = std::mem::take(&mut r.peers_needing_resync);
        (0..PEERS_MAX as u8)
            .map(PeerIndex)
            .filter(|p| requests & p.peer_mask_bit() != 0)
            .for_each(&mut visit);
    }

    /// Returns true if this node logged the session at sequence number `since_seq` or later.
    pub(in crate::engine) fn was_in_change_log_since(&self, slot: SlotId, since_seq: u64) -> bool {
        self.active
            .as_ref()
            .is_some_and(|r| r.session_meta.get(slot).newest_change_log_seq >= since_seq.max(1))
    }

    /// Decides what mark-and-sweep does with a session that `peer` owns. `ShardState::sweep_sessions_missing_from_resync`
    /// describes the rules and the generations.
    pub(in crate::engine) fn resync_action(
        &self,
        sessions: &Sessions,
        slot: SlotId,
        peer: PeerIndex,
        first_generation: u32,
        resync_generation: u32,
    ) -> ResyncAction {
        let Some(r) = &self.active else { return ResyncAction::Keep };
        let resync_start = r.resync_generation_and_log_head.get(usize::from(peer.0)).copied().flatten();
        let sent_since = resync_start.is_some_and(|(generation, head)| {
            generation >= resync_generation && r.session_meta.get(slot).newest_change_log_seq >= head
        });
        let generation = r
            .session_meta
            .peer_report(slot, peer)
            .map(|report| report.resync_generation)
            .filter(|generation| *generation >= first_generation);
        if sent_since || generation.is_some_and(|generation| generation >= resync_generation) {
            return ResyncAction::Keep;
        }
        // Remove the session only if the owner itself reported the latest packet. The owner then knew
        // everything that this node knows. A node that has forwarded the session cannot be sure of that,
        // because the owner's report may be an echo of its own packet.
        let meta = r.session_meta.get(slot);
        let is_peer_reported = meta.has_flag(meta_flag::PEER_REPORTED_PACKET)
            && meta.peer_last_seen_ms == sessions.hot(slot).last_seen_ms;
        if generation.is_some()
            && is_peer_reported
            && meta.last_seen_by_peer_index() == peer.0
            && meta.has_flag(meta_flag::NO_LOCAL_PACKET)
            && !meta.has_flag(meta_flag::CLAIM_REFUSED)
        {
            ResyncAction::Remove
        } else {
            ResyncAction::SendToOwner
        }
    }

    pub(in crate::engine) fn mark_peer_dead(&mut self, peer: PeerIndex, incarnation: NodeIncarnation) {
        if let Some(r) = &mut self.active {
            r.session_meta.mark_dead(peer, incarnation);
        }
    }

    /// Returns true if this incarnation of the peer is marked dead.
    pub(in crate::engine) fn is_peer_dead(&self, peer: PeerIndex, incarnation: NodeIncarnation) -> bool {
        self.active.as_ref().is_some_and(|r| r.session_meta.is_peer_incarnation_dead(peer, incarnation))
    }
}
