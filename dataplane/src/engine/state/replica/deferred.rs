//! Retries deferred records when their session arrives or their tuple becomes free, and carries the state of
//! a session that lost a collision over to the winner.

use crate::engine::replication::{
    ApplyOutcome, DeferredRecord, PeerIndex, RECORDS_PER_TUPLE_MAX, build_received_record,
};
use crate::engine::state::borrowers::ReplicaApplier;
use crate::session::owner::NodeIncarnation;
use crate::session::record::DirectionState;
use crate::session::replica::{DeletionRecord, SessionOrigin, SessionRecord};
use crate::session::uplink::SessionPath;
use crate::table::SlotId;
use crate::time::Now;

/// Maximum number of tuples retried per call.
const DEFERRED_TUPLES_PER_CALL_MAX: usize = 64;

impl ReplicaApplier<'_> {
    /// Saves the state of a session that lost its tuple, so that it can be merged into the winner when the
    /// winner arrives.
    pub(super) fn save_collision_loser(&mut self, slot: SlotId, peer: PeerIndex, sender: NodeIncarnation) {
        let (key, now) = (self.sessions.hot(slot).key(), self.clock);
        let Some(record) = self.replica_reader().session_record(slot, now) else { return };
        let record = SessionRecord { forwarded_packets: [0; 2], forwarded_bytes: [0; 2], ..record };
        self.replication.defer_collision_loser(key, peer, sender, record, now);
    }

    /// Handles a deletion by ageing for a collision winner that never reached this node. If this node has
    /// since seen packets of the losing duplicate, those packets belong to the winner, so the winner is
    /// reconstructed and inserted. Returns true if it was inserted.
    pub(super) fn reconstruct_collision_winner(
        &mut self,
        peer: PeerIndex,
        sender: NodeIncarnation,
        deletion: &DeletionRecord,
    ) -> bool {
        let ((key, _), now) = (deletion.tuple.key_and_forward_flag(), self.clock);
        let Some(loser) = self.replication.find_active_collision_loser(&key, deletion, now) else {
            return false;
        };
        if loser.origin.nat_endpoints.is_some() {
            // Only the node that translated the winner knows its NAT mapping.
            return false;
        }
        if self.sessions.find(&key, self.sessions.hash(&key)).is_some() {
            return false;
        }
        let [from, to] = loser.origin.ingress_zones;
        let ingress_zones = if loser.origin.tuple == deletion.tuple { [from, to] } else { [to, from] };
        let origin = SessionOrigin {
            id: deletion.id,
            tuple: deletion.tuple,
            ingress_zones,
            superseded_session: None,
            ..loser.origin
        };
        let direction_states = [DirectionState::default(); 2];
        // Insertion merges the loser's saved state into the winner and replicates the result.
        let winner = SessionRecord {
            origin,
            direction_states,
            idle_ms: deletion.idle_ms,
            path: SessionPath::UNKNOWN,
            ..loser
        };
        self.insert_replica(&build_received_record(self.sessions, peer, sender, 0, &winner))
            == ApplyOutcome::New
    }

    /// Applies the deferred records that belong to a newly inserted session.
    pub(super) fn apply_deferred_for_session(&mut self, slot: SlotId) {
        let (key, id, now) = (self.sessions.hot(slot).key(), self.sessions.cold_lines(slot).id(), self.clock);

        for index in 0..RECORDS_PER_TUPLE_MAX {
            let still_exists = self.sessions.hot(slot).in_use() && self.sessions.cold_lines(slot).id() == id;
            if !still_exists || !self.replication.has_deferred_records() {
                return;
            }
            match self.replication.take_deferred_for_session(&key, index, id, now) {
                Some(entry) if entry.lost_collision => {
                    self.merge_deferred_collision_loser(slot, &entry.record)
                }
                Some(entry) => {
                    // A replica that lost its tuple was deferred in the owner's name, with this node's own
                    // observations. The owner may never have received those.
                    let is_in_owners_name: bool =
                        self.cluster_view.as_ref().is_some_and(|view| view.owner(id) == entry.sender);
                    if self.apply_deferred_record(&entry) == ApplyOutcome::Merged && is_in_owners_name {
                        self.replicate_for_owner_confirmation(&entry.record);
                    }
                }
                None => (),
            }
        }
    }

    /// Retries the deferred records for up to `DEFERRED_TUPLES_PER_CALL_MAX` tuples that have become free or whose
    /// sessions can now be replaced.
    pub(in crate::engine) fn retry_deferred_records(&mut self, now: Now) {
        for _ in 0..DEFERRED_TUPLES_PER_CALL_MAX {
            let Some(key) = self.replication.pop_retry_key() else { return };
            for index in 0..RECORDS_PER_TUPLE_MAX {
                let Some(entry) = self.replication.take_deferred_for_retry(&key, index, now) else {
                    continue;
                };
                if self.apply_deferred_record(&entry) == ApplyOutcome::New {
                    self.note_new_replica(key, self.sessions.hash(&key));
                    self.replicate_for_owner_confirmation(&entry.record);
                }
            }
        }
    }

    /// Applies a deferred record. Relays it if it changed the local state and the peer that sent it has died
    /// in the meantime, because the record may have reached no other node.
    fn apply_deferred_record(&mut self, entry: &DeferredRecord) -> ApplyOutcome {
        let DeferredRecord { peer, sender, generation, record, .. } = entry;
        let outcome = self.merge_or_insert_record(&build_received_record(
            self.sessions,
            *peer,
            *sender,
            *generation,
            record,
        ));
        self.relay_if_sender_dead(*peer, *sender, outcome, record.origin.id, &record.origin.tuple);
        outcome
    }

    /// Replicates a replica that a deferred record has inserted or changed. Its owner learns the change, or
    /// answers with a deletion if the session has ended.
    fn replicate_for_owner_confirmation(&mut self, record: &SessionRecord) {
        if let Some(slot) = self.sessions.find_by_id(record.origin.id, &record.origin.tuple)
            && !self.ownership().is_local_owner(slot)
        {
            self.replication.log_session(self.sessions, &mut self.counters.replication, slot, self.clock);
        }
    }
}
