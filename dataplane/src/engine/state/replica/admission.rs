//! Decides whether to accept an unknown session from the peer that sent it
//! (`docs/internals/replication.md#who-decides` and `docs/internals/replication.md#ends`).

use crate::addr::proto;
use crate::engine::ShardState;
use crate::engine::replication::{
    ApplyOutcome, NETWORK_DELAY_MARGIN_MS, PeerRecordRefusal, ReceivedRecord, TombstoneFlags,
};
use crate::session::owner::NodeIncarnation;
use crate::session::tcp;

impl ShardState {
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
        let is_created_here = self.is_created_here(id);
        if is_created_here
            && id.serial_number() / u64::from(self.config.shard_count) >= self.session_ids_allocated
        {
            return Err(ApplyOutcome::Refused(PeerRecordRefusal::NeverCreated));
        }
        let owner = self.cluster_view.as_ref().map(|v| v.owner(id));
        let mut is_still_live = false;
        let tombstone = self.replication.tombstone_idle_and_flags(id, self.clock);
        let tombstone_flags: TombstoneFlags = tombstone.map(|(_, flags)| flags);
        if let Some((aged_idle_ms, flags_at_deletion)) = tombstone {
            is_still_live = !self.replication.merge_flags_and_check_finished(id, record);
            // Network delay makes a reported packet look newer than it is. Allow for that unless the sending
            // peer or this node owns the session.
            let me = self.cluster_view.as_ref().map(|v| v.local_node);
            let margin_ms = if owner == me || owner == Some(sender) { 0 } else { NETWORK_DELAY_MARGIN_MS };
            // A handshake that was displaced here may have completed on the peer at the same moment.
            let has_completed: bool = record.origin.tuple.protocol == proto::TCP
                && tcp::is_established_since(
                    flags_at_deletion,
                    record.direction_states.map(|it| it.tcp_tracking_flags),
                );
            if aged_idle_ms
                .is_some_and(|idle_ms| has_completed || record.idle_ms.saturating_add(margin_ms) < idle_ms)
            {
                self.replication.remove_tombstone(id);
                self.counters.replication.revived += 1;
                return Ok(tombstone_flags);
            }
            if !is_still_live {
                // Only the node that aged the session out may send that deletion. Any node may send a
                // deletion for another reason, which is final.
                let may_send_deletion = aged_idle_ms.is_none() || self.replication.has_local_tombstone(id);
                return match may_send_deletion
                    .then(|| self.replication.resend_deletion(&mut self.counters.replication, id, self.clock))
                {
                    Some(None) => Ok(tombstone_flags),
                    Some(Some(outcome)) => Err(outcome),
                    None => Err(ApplyOutcome::Unchanged),
                };
            }
        }
        if is_created_here
            && !is_still_live
            && owner.is_none_or(|o| o == origin)
            && !self.replication.is_ageout_only_explanation(id)
        {
            // A session that this node created and owns, but no longer has, has ended, even if its tombstone
            // has been overwritten.
            return Err(self.replication.reply_with_deletion(
                &mut self.counters.replication,
                record,
                self.clock,
            ));
        }
        if self.replication.is_revoked_without_tombstone(id) {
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
}
