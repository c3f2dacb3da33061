//! Deletions that only say "this node dropped its copy" (`docs/internals/replication.md#claims`): when a peer
//! refuses such a claim, and when its tombstone yields to the peer's record.

use crate::addr::proto;
use crate::engine::ShardState;
use crate::engine::replication::{ApplyOutcome, NETWORK_DELAY_MARGIN_MS, PeerIndex, ReceivedRecord};
use crate::engine::state::borrowers::ReplicaApplier;
use crate::engine::state::ownership::is_open_connection;
use crate::session::replica::{DeletionClaim, DeletionRecord};
use crate::session::{EndReason, tcp};
use crate::table::SlotId;
use crate::time::Now;

impl ReplicaApplier<'_> {
    /// Refuses a deletion whose claim does not hold on this node. Returns `None` if it holds or there is none.
    ///
    /// Only the first refusal is answered with the session. The peer may be unable to take it back yet, and
    /// would then repeat its deletion without end. The background comparison tries again later.
    pub(super) fn refuse_unfounded_claim(
        &mut self,
        peer: PeerIndex,
        slot: SlotId,
        deletion: &DeletionRecord,
    ) -> Option<ApplyOutcome> {
        let is_wanted = |it: &Self| {
            it.evaluator().decision_if_permitted(slot).is_some()
                || it.evaluator().is_kept_despite_denial(slot)
        };
        let is_unfounded: bool = match deletion.claim? {
            DeletionClaim::UnconfirmedExpiry => {
                deletion.idle_ms
                    <= self
                        .sessions
                        .expiry_times()
                        .effective_timeout_ms(self.sessions.hot(slot).timeout_class)
            }
            DeletionClaim::Displacement => !self.ownership().is_single_exchange(slot),
            // Only a later packet refutes this claim, as it refutes any expiry.
            DeletionClaim::IdleDisplacement => false,
            DeletionClaim::UplinkLoss => {
                self.path_follower().update_path_loss(slot, true).is_none()
                    && (deletion.tuple.protocol == proto::TCP
                        || self.replication.was_last_packet_local(self.sessions, slot)
                        || self.replication.knows_newer_packet(
                            self.sessions,
                            slot,
                            Some(peer),
                            deletion.idle_ms,
                            self.clock,
                        ))
            }
            DeletionClaim::PolicyDenial(version) => self.evaluator().supersedes(version) && is_wanted(self),
            // Both policies may be outdated, so even an older one keeps the session until the newest has judged it.
            DeletionClaim::Edge(version) => {
                (version.revision != self.evaluator().policy_revision()
                    || self.evaluator().supersedes(version))
                    && is_wanted(self)
            }
        };
        if !is_unfounded {
            return None;
        }
        if self.replication.has_refused_claim(slot) {
            return Some(ApplyOutcome::Unchanged);
        }
        self.replication.set_claim_refused(slot, true);
        self.counters.replication.expiries_refused += 1;
        self.replication.log_session(self.sessions, &mut self.counters.replication, slot, self.clock);
        Some(ApplyOutcome::Corrected)
    }

    /// Returns true if a peer's record overrides the deletion that this node has stored for the session.
    pub(super) fn overrides_tombstone(
        &self,
        received: &ReceivedRecord<'_>,
        deletion: &DeletionRecord,
    ) -> bool {
        match deletion.claim {
            Some(DeletionClaim::UplinkLoss) => true,
            // If the newer policy denies the session too, the replica forwards nothing and its owner ends it.
            Some(DeletionClaim::PolicyDenial(version) | DeletionClaim::Edge(version)) => {
                self.evaluator().supersedes(version)
            }
            Some(DeletionClaim::Displacement)
                if received.record.forwarded_packets.iter().any(|it| *it > 1) =>
            {
                true
            }
            Some(
                DeletionClaim::UnconfirmedExpiry
                | DeletionClaim::Displacement
                | DeletionClaim::IdleDisplacement,
            )
            | None => deletion.reason == EndReason::Aged && self.overrides_expiry(received, deletion),
        }
    }

    /// Returns true if this node will take the expired session back, but is too short of slots for now.
    pub(super) fn is_postponing_return(&self, deletion: &DeletionRecord) -> bool {
        deletion.claim == Some(DeletionClaim::UnconfirmedExpiry) && !self.sessions.accepts_repairs()
    }

    fn overrides_expiry(&self, received: &ReceivedRecord<'_>, deletion: &DeletionRecord) -> bool {
        let (record, flags) = (received.record, deletion.tcp_tracking_flags);
        let is_from_owner: bool = self.ownership().is_sent_by_owner(received);
        // A peer that has forwarded nothing only repeats this node's record of a displaced UDP session.
        let is_echo: bool = deletion.tuple.protocol == proto::UDP && record.forwarded_packets == [0; 2];
        // Network delay makes a reported packet look newer than it is. Allow for that unless the sending peer
        // or this node owns the session, and this node would not just expire it again.
        let margin_ms: u32 = if (is_from_owner || self.ownership().owns_id(deletion.id) && !is_echo)
            && !self.is_postponing_return(deletion)
        {
            0
        } else {
            NETWORK_DELAY_MARGIN_MS
        };
        if record.idle_ms.saturating_add(margin_ms) < deletion.idle_ms {
            return true;
        }
        if deletion.tuple.protocol == proto::TCP
            && !is_open_connection(tcp::derive_state_ignoring_rst(flags[0], flags[1]))
        {
            // A handshake that was displaced here may have completed on the peer at the same moment.
            return tcp::is_established_since(flags, record.direction_states.map(|it| it.tcp_tracking_flags));
        }
        (is_from_owner || deletion.claim.is_some()) && self.sessions.accepts_repairs()
    }
}

impl ShardState {
    /// Sets the IDs of the nodes whose replication link is up.
    pub fn set_linked_nodes(&mut self, nodes: impl Iterator<Item = u16>) {
        self.replication.set_linked_nodes(nodes);
    }

    /// Sets the last time at which a peer that is now missing this node's deletions received sessions, or
    /// `None` if no peer is missing any.
    pub fn set_absent_peer_last_linked_at(&mut self, at: Option<Now>) {
        // Aggressive ageing that began during the absence may still be limited to this node.
        if at.is_some() || !self.sessions.expiry_times().are_timeouts_reduced() {
            self.replication.set_absent_peer_last_linked_at(at);
        }
    }
}
