//! Writes and looks up the tombstones of deleted sessions, both local ones and those received from peers.

use super::collisions::flags_allow_tuple_reuse;
use super::counters::ReplicationCounters;
use super::meta::meta_flag;
use super::tombstones::Tombstone;
use super::{ApplyOutcome, EnabledReplication, PEERS_MAX, PeerIndex, Replication};
use crate::engine::sessions::Sessions;
use crate::injected_bug::{InjectedBug, is_injected};
use crate::session::EndReason;
use crate::session::record::SessionId;
use crate::session::replica::{DeletionRecord, SessionRecord};
use crate::table::SlotId;
use crate::time::Now;

impl EnabledReplication {
    /// Keeps the ID from an overwritten tombstone if the session has ended for good and was revoked, or may still
    /// exist on an absent peer. The table's capacity bounds the number of sessions that such a peer has.
    fn remember_end(&mut self, overwritten: &Tombstone) {
        let is_needed: bool =
            matches!(overwritten.reason, EndReason::Cleared | EndReason::Denied | EndReason::PathChanged)
                || overwritten.is_awaited_by_absent_peer
                || self
                    .absent_peer_last_linked_at
                    .is_some_and(|at| overwritten.reason_recorded_at_ms <= at.0);
        if is_needed && overwritten.proves_end() {
            self.ended_ids.insert(overwritten.id);
        }
    }
}

impl Replication {
    pub(in crate::engine) fn set_absent_peer_last_linked_at(&mut self, at: Option<Now>) {
        if let Some(r) = &mut self.active {
            r.absent_peer_last_linked_at = at;
        }
    }

    pub(in crate::engine) fn set_linked_nodes(&mut self, nodes: impl Iterator<Item = u16>) {
        self.linked_nodes = Some(nodes.take(PEERS_MAX).collect());
    }

    /// Returns true if the deletions of the peer with this node ID can arrive.
    pub(in crate::engine) fn is_linked_to(&self, node: u16) -> bool {
        self.linked_nodes.as_ref().is_none_or(|nodes| nodes.contains(&node))
    }

    /// Returns true if some peer is unreachable or needs a resync, so that the nodes may have different sessions.
    pub(in crate::engine) fn has_absent_peer(&self) -> bool {
        self.active.as_ref().is_some_and(|r| r.absent_peer_last_linked_at.is_some())
    }

    /// Returns true if a peer that is missing this node's deletions may have the session.
    pub(in crate::engine) fn is_known_to_absent_peer(&self, sessions: &Sessions, slot: SlotId) -> bool {
        let last_linked_at: Option<Now> = self.active.as_ref().and_then(|r| r.absent_peer_last_linked_at);
        last_linked_at.is_some_and(|at| sessions.cold_lines(slot).created_ms as i64 <= at.0 as i64)
    }

    pub(super) fn mark_tombstone_awaited(&mut self, id: SessionId) {
        let Some(r) = &mut self.active else { return };
        for ring in [&mut r.change_log.tombstones, &mut r.received_tombstones] {
            if let Some(tombstone) = ring.find_ring_index(id).and_then(|at| ring.get_mut(at)) {
                tombstone.is_awaited_by_absent_peer = true;
            }
        }
    }

    /// Returns true if the session is known to have ended for good although its tombstone has been overwritten.
    pub(in crate::engine) fn has_ended_without_tombstone(&self, id: SessionId) -> bool {
        self.active.as_ref().is_some_and(|r| r.ended_ids.contains(id))
    }

    /// Returns true if this node has refused a claim against the session, and the owner has not sent it since.
    pub(in crate::engine) fn has_refused_claim(&self, slot: SlotId) -> bool {
        self.active.as_ref().is_some_and(|r| r.session_meta.get(slot).has_flag(meta_flag::CLAIM_REFUSED))
    }

    pub(in crate::engine) fn set_claim_refused(&mut self, slot: SlotId, is_refused: bool) {
        if let Some(r) = &mut self.active {
            r.session_meta.get_mut(slot).set_flag(meta_flag::CLAIM_REFUSED, is_refused);
        }
    }

    /// Answers a record with a final deletion.
    pub(in crate::engine) fn reply_with_deletion(
        &mut self,
        counters: &mut ReplicationCounters,
        record: &SessionRecord,
        now: Now,
    ) -> ApplyOutcome {
        let deletion = DeletionRecord {
            id: record.origin.id,
            tuple: record.origin.tuple,
            reason: EndReason::Closed,
            claim: None,
            idle_ms: record.idle_ms,
            tcp_tracking_flags: record.direction_states.map(|f| f.tcp_tracking_flags),
        };
        self.add_and_log_tombstone(counters, &deletion, now);
        ApplyOutcome::Corrected
    }

    /// Writes and logs a tombstone for a deletion that this node decided or is relaying.
    pub(in crate::engine) fn add_and_log_tombstone(
        &mut self,
        counters: &mut ReplicationCounters,
        deletion: &DeletionRecord,
        now: Now,
    ) {
        let Some(r) = &mut self.active else { return };
        r.received_tombstones.remove(deletion.id);
        let at = match r.change_log.tombstones.find_ring_index(deletion.id) {
            Some(at) => {
                r.change_log.tombstones.merge_deletion(at, deletion, now);
                at
            }
            None => {
                let (at, overwritten) = r.change_log.tombstones.push(Tombstone::new(deletion, None, now));
                if let Some(overwritten) = overwritten {
                    counters.tombstones_lost +=
                        u64::from(r.change_log.note_overwritten_tombstone(overwritten.change_log_seq));
                    r.remember_end(&overwritten);
                }
                at
            }
        };
        r.change_log.push_tombstone(at);
        counters.logged += 1;
    }

    /// Writes or updates a tombstone without replicating it. `from` is the peer that reported the deletion,
    /// if any.
    pub(in crate::engine) fn add_tombstone(
        &mut self,
        deletion: &DeletionRecord,
        from: Option<PeerIndex>,
        now: Now,
    ) {
        let Some(r) = &mut self.active else { return };
        if let Some(at) = r.change_log.tombstones.find_ring_index(deletion.id) {
            return r.change_log.tombstones.merge_deletion(at, deletion, now);
        }
        match r.received_tombstones.find_ring_index(deletion.id) {
            Some(at) => r.received_tombstones.merge_deletion(at, deletion, now),
            None => {
                let tombstone = Tombstone::new(deletion, from.map(|p| p.0), now);
                if let (_, Some(overwritten)) = r.received_tombstones.push(tombstone) {
                    r.remember_end(&overwritten);
                }
            }
        }
    }

    fn find_tombstone(&self, id: SessionId) -> Option<&Tombstone> {
        let r = self.active.as_ref().filter(|_| !is_injected(InjectedBug::TombstonesIgnored))?;
        let local =
            r.change_log.tombstones.find_ring_index(id).and_then(|at| r.change_log.tombstones.get(at));
        local.or_else(|| {
            r.received_tombstones.find_ring_index(id).and_then(|at| r.received_tombstones.get(at))
        })
    }

    /// Returns the deletion that the session's tombstone stores, if there is one.
    pub(in crate::engine) fn stored_deletion(&self, id: SessionId, now: Now) -> Option<DeletionRecord> {
        self.find_tombstone(id).map(|tombstone| tombstone.to_deletion(now))
    }

    pub(in crate::engine) fn remove_tombstone(&mut self, id: SessionId) {
        if let Some(r) = &mut self.active {
            r.change_log.tombstones.remove(id);
            r.received_tombstones.remove(id);
        }
    }

    /// Returns true if the ended session `id` really is finished. A TCP session that was superseded (replaced
    /// by another on its tuple), or has no tombstone, is finished only if it was closing or had no reply.
    /// Merges the record's TCP flags into the tombstone, so that all nodes with the same information reach
    /// the same result.
    pub(in crate::engine) fn merge_flags_and_check_finished(
        &mut self,
        id: SessionId,
        record: &SessionRecord,
    ) -> bool {
        if let Some(r) = &mut self.active {
            r.change_log
                .tombstones
                .merge_track_flags(id, record.direction_states.map(|f| f.tcp_tracking_flags));
            r.received_tombstones
                .merge_track_flags(id, record.direction_states.map(|f| f.tcp_tracking_flags));
        }
        let reported_flags = record.direction_states.map(|f| f.tcp_tracking_flags);
        match self.find_tombstone(id) {
            Some(tombstone) if tombstone.reason != EndReason::Superseded => true,
            Some(tombstone) => flags_allow_tuple_reuse(
                record.origin.tuple.protocol,
                [
                    tombstone.tcp_tracking_flags[0] | reported_flags[0],
                    tombstone.tcp_tracking_flags[1] | reported_flags[1],
                ],
            ),
            None => flags_allow_tuple_reuse(record.origin.tuple.protocol, reported_flags),
        }
    }

    /// Logs the deletion of a session again, from its tombstone. Returns `None` if there is no tombstone that
    /// this node may send.
    pub(in crate::engine) fn resend_deletion(
        &mut self,
        counters: &mut ReplicationCounters,
        id: SessionId,
        now: Now,
    ) -> Option<ApplyOutcome> {
        let r = self.active.as_mut()?;
        let deletion = match r.change_log.tombstones.find_ring_index(id) {
            Some(at) => r.change_log.tombstones.get(at)?.to_deletion(now),
            // A deletion by ageing that came from a peer can still be refuted by a newer packet, so this node
            // must not relay it.
            None => r
                .received_tombstones
                .get(r.received_tombstones.find_ring_index(id)?)
                .filter(|tombstone| tombstone.reason.overrides_newer_activity())?
                .to_deletion(now),
        };
        self.add_and_log_tombstone(counters, &deletion, now);
        Some(ApplyOutcome::Corrected)
    }

    pub(in crate::engine) fn has_tombstone(&self, id: SessionId) -> bool {
        self.find_tombstone(id).is_some()
    }
}
