//! Applies session deletions received from peers.

use crate::addr::proto;
use crate::engine::ShardState;
use crate::engine::replication::{
    ApplyOutcome, NETWORK_DELAY_MARGIN_MS, PeerIndex, PeerRecordRefusal, is_permanently_replaceable,
    is_session_replaceable, replicated_directions,
};
use crate::engine::state::borrowers::ReplicaApplier;
use crate::engine::state::edges::EdgeAction;
use crate::injected_bug::{InjectedBug, is_injected};
use crate::session::owner::NodeIncarnation;
use crate::session::record::DirectionState;
use crate::session::replica::{DeletionClaim, DeletionRecord};
use crate::session::{EndReason, tcp};
use crate::table::SlotId;
use crate::time::Now;

impl ReplicaApplier<'_> {
    fn validate_and_apply_deletion(
        &mut self,
        peer: PeerIndex,
        sender: NodeIncarnation,
        deletion: &DeletionRecord,
        now: Now,
    ) -> ApplyOutcome {
        if let Err(refusal) = self.replication.validate_and_register_sender(
            self.cluster_view.as_deref(),
            peer,
            sender,
            None,
            self.sessions.hash(&deletion.tuple.key_and_forward_flag().0),
        ) {
            return ApplyOutcome::Refused(refusal);
        }
        let Some(slot) = self.sessions.find_by_id(deletion.id, &deletion.tuple) else {
            let has_tombstone = self.replication.has_tombstone(deletion.id);
            if !has_tombstone
                && deletion.reason == EndReason::Aged
                && self.reconstruct_collision_winner(peer, sender, deletion)
            {
                return ApplyOutcome::Corrected;
            }
            self.replication.add_tombstone(deletion, Some(peer), self.clock);
            return if has_tombstone { ApplyOutcome::Unchanged } else { ApplyOutcome::New };
        };
        self.sessions.merge_if_offloaded(slot);
        if self.sessions.original_tuple(slot) != deletion.tuple {
            return ApplyOutcome::Refused(PeerRecordRefusal::Implausible("birth"));
        }
        if self.sessions.is_local_only(slot) && !self.sessions.is_shared_with_peer(slot) {
            return ApplyOutcome::Refused(PeerRecordRefusal::ExcludedByPolicy);
        }
        match deletion.reason {
            EndReason::Aged => self.apply_ageout_deletion(peer, sender, slot, deletion, now),
            EndReason::Superseded
                if !is_session_replaceable(self.sessions, slot, deletion.tcp_tracking_flags) =>
            {
                self.refuse_superseded_deletion(slot, deletion)
            }
            EndReason::Superseded => {
                self.save_collision_loser(slot, peer, sender);
                self.accept_deletion_of_superseded_session(peer, slot, deletion)
            }
            _ => self
                .refuse_unfounded_claim(peer, slot, deletion)
                .unwrap_or_else(|| self.accept_deletion(peer, slot, deletion)),
        }
    }

    /// Merges the deletion's TCP flags into the session. The flags are valid even if the deletion is refused.
    fn merge_deletion_flags(&mut self, slot: SlotId, deletion: &DeletionRecord) {
        let directions = deletion
            .tcp_tracking_flags
            .map(|tcp_tracking_flags| DirectionState { tcp_tracking_flags, ..DirectionState::default() });
        self.merge_directions_and_replicate(slot, &directions, [false; 2]);
    }

    /// Refuses a `Superseded` deletion because the local and received TCP flags together show that the
    /// session is still live, and replicates the session to correct the peer. If another session does use the
    /// tuple, the collision is resolved when its record arrives.
    fn refuse_superseded_deletion(&mut self, slot: SlotId, deletion: &DeletionRecord) -> ApplyOutcome {
        self.merge_deletion_flags(slot, deletion);
        self.replication.log_session(self.sessions, &mut self.counters.replication, slot, self.clock);
        ApplyOutcome::Corrected
    }

    /// Accepts a `Superseded` deletion because the combined flags show that the session is finished.
    ///
    /// Relays the deletion if either node could not have concluded that alone, because the peer from which
    /// that node got the session may not know it either. Also relays it if this node has replicated the
    /// session: a node's records arrive in order, and its last record must be the deletion.
    fn accept_deletion_of_superseded_session(
        &mut self,
        peer: PeerIndex,
        slot: SlotId,
        deletion: &DeletionRecord,
    ) -> ApplyOutcome {
        let local_flags = replicated_directions(self.sessions, slot).map(|f| f.tcp_tracking_flags);
        let merged = DeletionRecord {
            tcp_tracking_flags: [
                deletion.tcp_tracking_flags[0] | local_flags[0],
                deletion.tcp_tracking_flags[1] | local_flags[1],
            ],
            ..*deletion
        };
        let was_sent = self.replication.may_have_sent(self.sessions, slot);
        let proves_finished = |bits| is_permanently_replaceable(deletion.tuple.protocol, bits);
        if was_sent
            || !proves_finished(local_flags)
            || merged.tcp_tracking_flags != deletion.tcp_tracking_flags
                && !proves_finished(deletion.tcp_tracking_flags)
        {
            self.replication.add_and_log_tombstone(&mut self.counters.replication, &merged, self.clock);
        }
        self.accept_deletion(peer, slot, &merged)
    }

    fn apply_ageout_deletion(
        &mut self,
        peer: PeerIndex,
        sender: NodeIncarnation,
        slot: SlotId,
        deletion: &DeletionRecord,
        now: Now,
    ) -> ApplyOutcome {
        // If the connection closed on another node, merging the flags gives it the timeout of a closed
        // connection here too.
        if !is_injected(InjectedBug::PeerCloseIgnored) {
            self.merge_deletion_flags(slot, deletion);
        }
        if let Some(outcome) = self.refuse_unfounded_claim(peer, slot, deletion) {
            return outcome;
        }
        // The owner may have displaced a handshake just before it would have learned that it had completed.
        let local_flags: [u8; 2] = replicated_directions(self.sessions, slot).map(|it| it.tcp_tracking_flags);
        let has_completed: bool = deletion.tuple.protocol == proto::TCP
            && tcp::is_established_since(deletion.tcp_tracking_flags, local_flags)
            && !self.sessions.is_past_timeout(slot, self.clock);
        // The nodes never agree exactly on a long idle time. A refusal must be clear enough to override every tombstone.
        let margin_ms = if deletion.claim == Some(DeletionClaim::IdleDisplacement) {
            2 * NETWORK_DELAY_MARGIN_MS
        } else {
            0
        };
        let idle_ms = deletion.idle_ms.saturating_sub(margin_ms);
        if (has_completed
            || self.replication.knows_newer_packet(self.sessions, slot, Some(peer), idle_ms, now))
            && !is_injected(InjectedBug::StaleExpiryAccepted)
        {
            self.counters.replication.expiries_refused += 1;
            self.replication.log_session(self.sessions, &mut self.counters.replication, slot, self.clock);
            return ApplyOutcome::Corrected;
        }
        let owner = self.cluster_view.as_ref().map(|v| v.owner(deletion.id));
        let me = self.cluster_view.as_ref().map(|v| v.local_node);
        let class = self.sessions.hot(slot).timeout_class;
        // Any node may displace an orphan.
        let is_expired_for_both = (owner == me
            || self.ownership().is_orphan(slot, self.sessions.hot(slot), now))
            && deletion.idle_ms > self.sessions.expiry_times().effective_timeout_ms(class);
        if owner != Some(sender)
            && !is_expired_for_both
            && !matches!(deletion.claim, Some(DeletionClaim::Displacement | DeletionClaim::IdleDisplacement))
        {
            return ApplyOutcome::Refused(PeerRecordRefusal::NotOwner);
        }
        self.accept_deletion(peer, slot, deletion)
    }

    fn accept_deletion(&mut self, peer: PeerIndex, slot: SlotId, deletion: &DeletionRecord) -> ApplyOutcome {
        if matches!(deletion.claim, Some(DeletionClaim::Edge(_)))
            && !is_injected(InjectedBug::EdgeResetsNotRepeated)
            && !self.repeat_edge_resets(slot)
        {
            // The sweep ends the session once its resets can be sent.
            self.replication.set_claim_refused(slot, true);
            return ApplyOutcome::Unchanged;
        }
        // The sender may be unable to reach the hosts. A node that displaces sessions is forwarding, so it can.
        if self.reset_queue.is_node_active
            && matches!(deletion.reason, EndReason::Aged | EndReason::Cleared)
            && deletion.claim != Some(DeletionClaim::IdleDisplacement)
        {
            self.ending().queue_resets(slot, deletion.reason, false);
        }
        self.replication.add_tombstone(deletion, Some(peer), self.clock);
        self.ending().remove_local(slot);
        ApplyOutcome::Merged
    }

    /// Queues this node's own resets for a connection that an edge has ended on a peer. That peer may be unable to reach
    /// a host, or lack the latest sequence numbers. Returns false if the resets must wait.
    fn repeat_edge_resets(&mut self, slot: SlotId) -> bool {
        // The edge may reach this node a moment later, so the policy can still permit the session.
        let is_permitted_by_timed_policy: bool = self.policy.as_ref().is_some_and(|it| it.has_timed_rules())
            && self.evaluator().decision_if_permitted(slot).is_some();
        if !is_permitted_by_timed_policy && !self.evaluator().is_denied_by_time(slot) {
            return true;
        }
        match self.ending().edge_action(slot) {
            EdgeAction::End => self.ending().queue_edge_resets(slot),
            EdgeAction::Pause => false,
            EdgeAction::LeaveToPeers => true,
        }
    }
}

impl ShardState {
    /// Applies a deletion from incarnation `sender` of `peer`, and counts the result. This node refuses an
    /// expiry if it knows of a more recent packet or, normally, if the peer does not own the session. It refuses
    /// a `Superseded` deletion if the session is still live, and any deletion whose claim does not hold here.
    /// All other deletions are valid regardless of the cluster view.
    pub fn apply_deletion(
        &mut self,
        peer: PeerIndex,
        sender: NodeIncarnation,
        deletion: &DeletionRecord,
        now: Now,
    ) -> ApplyOutcome {
        self.clock = now;
        let outcome = self.replica_applier().validate_and_apply_deletion(peer, sender, deletion, now);
        self.counters.replication.count_outcome(outcome);
        self.replica_applier().relay_if_sender_dead(peer, sender, outcome, deletion.id, &deletion.tuple);
        // The deferred record of a session that won a collision may be waiting for this tuple, and parked
        // packets may be waiting for that session.
        self.replica_applier().retry_deferred_records(now);
        outcome
    }
}
