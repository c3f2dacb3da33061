//! Decides whether to accept an unknown session from the peer that sent it
//! (`docs/internals/replication.md#who-decides` and `docs/internals/replication.md#ends`).

use crate::engine::replication::{ApplyOutcome, PeerRecordRefusal, ReceivedRecord, TombstoneFlags};
use crate::engine::state::borrowers::ReplicaApplier;
use crate::session::owner::NodeIncarnation;
use crate::session::replica::DeletionRecord;
use crate::session::tcp;

impl ReplicaApplier<'_> {
    /// Checks whether an unknown session may be inserted. Returns `Ok` with the state flags from its
    /// tombstone, if it had one. Otherwise rejects, ignores or answers the record, and returns that outcome
    /// as `Err`.
    pub(super) fn admit_unknown_session(
        &mut self,
        received: &ReceivedRecord<'_>,
    ) -> Result<TombstoneFlags, ApplyOutcome> {
        let ReceivedRecord { peer, sender, record, .. } = *received;
        let id = record.origin.id;
        let origin = NodeIncarnation { node: id.origin_node, incarnation: id.incarnation };
        let is_created_here = self.ownership().is_created_here(id);
        if is_created_here
            && id.serial_number() / u64::from(self.config.shard_count) >= self.session_ids_allocated
        {
            return Err(ApplyOutcome::Refused(PeerRecordRefusal::NeverCreated));
        }
        let owner = self.cluster_view.as_ref().map(|v| v.owner(id));
        let tombstone: Option<DeletionRecord> = self.replication.stored_deletion(id, self.clock);
        let tombstone_flags: TombstoneFlags = tombstone.map(|deletion| deletion.tcp_tracking_flags);
        if let Some(deletion) = tombstone {
            if self.overrides_tombstone(received, &deletion) {
                self.replication.remove_tombstone(id);
                self.counters.replication.revived += 1;
                return Ok(tombstone_flags);
            }
            if self.replication.merge_flags_and_check_finished(id, record) {
                return Err(self.answer_from_tombstone(received));
            }
        } else if self.replication.has_ended_without_tombstone(id) {
            return Err(self.replication.reply_with_deletion(
                &mut self.counters.replication,
                record,
                self.clock,
            ));
        }
        let sent_by_origin = is_created_here || sender == origin || owner != Some(origin);
        if sent_by_origin || self.replication.is_collision_winner(record) {
            // The session may have been superseded by mistake, and a peer that may introduce it has found
            // that it is still alive.
            self.replication.remove_tombstone(id);
            return Ok(tombstone_flags);
        }
        self.replication.note_refused_origin(peer, origin);
        self.replication.defer_record(received, self.clock);
        Err(ApplyOutcome::Refused(PeerRecordRefusal::NotFromOrigin))
    }

    /// Answers a record with the session's stored deletion. Another node's expiry is relayed only if this node now
    /// owns the session, or if it shows a close that the sender of the record has missed.
    fn answer_from_tombstone(&mut self, received: &ReceivedRecord<'_>) -> ApplyOutcome {
        let id = received.record.origin.id;
        let Some(deletion) = self.replication.stored_deletion(id, self.clock) else {
            return ApplyOutcome::Unchanged;
        };
        let has_missed_close: bool = tcp::have_both_sent_fin(deletion.tcp_tracking_flags)
            && !tcp::have_both_sent_fin(received.record.direction_states.map(|it| it.tcp_tracking_flags));
        if !has_missed_close && self.is_postponing_return(&deletion) {
            return ApplyOutcome::Unchanged;
        }
        if has_missed_close || self.ownership().owns_id(id) {
            self.replication.add_and_log_tombstone(&mut self.counters.replication, &deletion, self.clock);
            return ApplyOutcome::Corrected;
        }
        self.replication
            .resend_deletion(&mut self.counters.replication, id, self.clock)
            .unwrap_or(ApplyOutcome::Unchanged)
    }
}
