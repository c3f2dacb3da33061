//! Per-engine replication counters.

use super::{ApplyOutcome, PeerRecordRefusal};

crate::counters! {
    /// Replication counters of one engine since startup. A record is a session update or a deletion received from
    /// a peer.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct ReplicationCounters {
        /// Change log entries written: new sessions, state changes, refreshes, corrections for peers, and
        /// deletions.
        pub logged: u64 as "logged",
        /// The subset of `logged` that consists of refreshes triggered by the sweep.
        pub refreshes: u64 as "refreshes",
        /// Records for sessions that this node did not know.
        pub new: u64 as "new",
        /// Records that added to the local state.
        pub merged: u64 as "merged",
        /// Records that contained nothing new.
        pub unchanged: u64 as "unchanged",
        /// Records that this node answered with its own, more accurate state.
        pub corrected: u64 as "answered",
        /// Session records not inserted because the table was full or the NAT reply index could not be allocated.
        pub no_capacity: u64 as "no_room",
        /// Records of unknown sessions that were refused and deferred because they did not come from the node
        /// that created the session. That node is alive and will send the session directly.
        pub refused_not_from_origin: u64 as "refused_birth_of_another",
        /// Records refused because the session ID names this node's current incarnation, which never created that
        /// session.
        pub refused_never_created: u64 as "refused_never_made",
        /// Records refused because they contain implausible values.
        pub refused_implausible: u64 as "refused_absurd",
        /// Records refused because the active policy excludes the session from replication.
        pub refused_by_policy: u64 as "refused_not_synced",
        /// Deletions by ageing refused because the peer that sent them does not own the session.
        pub refused_not_owner: u64 as "refused_not_owner",
        /// Records refused because they belong to another shard or arrived while replication was off.
        pub refused_misdirected: u64 as "refused_misled",
        /// Records whose tuple was already used by a different session.
        pub collisions: u64 as "collisions",
        /// Sessions revived because a record overrode a deletion that was not final.
        pub revived: u64 as "rebirths",
        /// Deletions refused because this node knew of a more recent packet, or their claim did not hold here.
        pub expiries_refused: u64 as "claims_refused",
        /// Idle queries, with which the owner of a replicated session checks that it is idle on all nodes.
        pub idle_queries: u64 as "asked",
        /// Replicas discarded locally because they stayed idle beyond their timeout plus the staleness bound (the
        /// grace period for a late update from the owner).
        pub replicas_discarded: u64 as "let_go",
        /// Sessions removed because their owner no longer has them (mark and sweep).
        pub swept: u64 as "swept",
        /// Sessions sent back to an owner that did not have them (mark and sweep).
        pub returned: u64 as "returned",
        /// Sessions and deletions relayed after the node that sent them died.
        pub relayed: u64 as "echoed",
        /// Tombstones overwritten before every connected peer had received them.
        pub tombstones_lost: u64 as "tombstones_lost",
    }
}

impl ReplicationCounters {
    pub(in crate::engine) fn count_outcome(&mut self, outcome: ApplyOutcome) {
        let counter = match outcome {
            ApplyOutcome::New => &mut self.new,
            ApplyOutcome::Merged => &mut self.merged,
            ApplyOutcome::Unchanged => &mut self.unchanged,
            ApplyOutcome::Corrected => &mut self.corrected,
            ApplyOutcome::NoCapacity => &mut self.no_capacity,
            ApplyOutcome::Refused(PeerRecordRefusal::NotFromOrigin) => &mut self.refused_not_from_origin,
            ApplyOutcome::Refused(PeerRecordRefusal::NeverCreated) => &mut self.refused_never_created,
            ApplyOutcome::Refused(PeerRecordRefusal::Implausible(_)) => &mut self.refused_implausible,
            ApplyOutcome::Refused(PeerRecordRefusal::ExcludedByPolicy) => &mut self.refused_by_policy,
            ApplyOutcome::Refused(PeerRecordRefusal::NotOwner) => &mut self.refused_not_owner,
            ApplyOutcome::Refused(PeerRecordRefusal::WrongShard | PeerRecordRefusal::NotReplicating) => {
                &mut self.refused_misdirected
            }
        };
        *counter += 1;
    }
}
