//! Per-engine replication counters.

use super::{ApplyOutcome, PeerRecordRefusal};

/// Replication counters of one engine since startup. A record is a session update or a deletion received from
/// a peer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicationCounters {
    /// Change log entries written: new sessions, state changes, refreshes, corrections for peers, and
    /// deletions.
    pub logged: u64,
    /// The subset of `logged` that consists of refreshes triggered by the sweep.
    pub refreshes: u64,
    /// Records for sessions that this node did not know.
    pub new: u64,
    /// Records that added to the local state.
    pub merged: u64,
    /// Records that contained nothing new.
    pub unchanged: u64,
    /// Records that this node answered with its own, more accurate state.
    pub corrected: u64,
    /// Session records not inserted because the table was full or the NAT reply index could not be allocated.
    pub no_capacity: u64,
    /// Records of unknown sessions that were refused and deferred because they did not come from the node
    /// that created the session. That node is alive and will send the session directly.
    pub refused_not_from_origin: u64,
    /// Records refused because the session ID names this node's current incarnation, which never created that
    /// session.
    pub refused_never_created: u64,
    /// Records refused because they contain implausible values.
    pub refused_implausible: u64,
    /// Records refused because the active policy excludes the session from replication.
    pub refused_by_policy: u64,
    /// Deletions by ageing refused because the peer that sent them does not own the session.
    pub refused_not_owner: u64,
    /// Records refused because they belong to another shard or arrived while replication was off.
    pub refused_misdirected: u64,
    /// Records whose tuple was already used by a different session.
    pub collisions: u64,
    /// Sessions revived because a record overrode a deletion that was not final.
    pub revived: u64,
    /// Deletions refused because this node knew of a more recent packet, or their claim did not hold here.
    pub expiries_refused: u64,
    /// Idle queries, with which the owner of a replicated session checks that it is idle on all nodes.
    pub idle_queries: u64,
    /// Replicas discarded locally because they stayed idle beyond their timeout plus the staleness bound (the
    /// grace period for a late update from the owner).
    pub replicas_discarded: u64,
    /// Sessions removed because their owner no longer has them (mark and sweep).
    pub swept: u64,
    /// Sessions sent back to an owner that did not have them (mark and sweep).
    pub returned: u64,
    /// Sessions and deletions relayed after the node that sent them died.
    pub relayed: u64,
    /// Tombstones overwritten before every connected peer had received them.
    pub tombstones_lost: u64,
}

/// Generates `fields` and `fields_mut` from a single list of fields and their released names.
macro_rules! named_counters {
    ($($field:ident = $name:literal,)*) => {
        const COUNTERS: usize = [$($name),*].len();

        impl ReplicationCounters {
            /// Returns the name and value of every counter.
            pub fn fields(&self) -> [(&'static str, u64); COUNTERS] {
                // Destructure exhaustively, so that omitting a new counter is a compile error.
                let ReplicationCounters { $($field),* } = self;
                [$(($name, *$field)),*]
            }

            fn fields_mut(&mut self) -> [&mut u64; COUNTERS] {
                let ReplicationCounters { $($field),* } = self;
                [$($field),*]
            }
        }
    };
}

named_counters! {
    logged = "logged",
    refreshes = "refreshes",
    new = "new",
    merged = "merged",
    unchanged = "unchanged",
    corrected = "answered",
    no_capacity = "no_room",
    refused_not_from_origin = "refused_birth_of_another",
    refused_never_created = "refused_never_made",
    refused_implausible = "refused_absurd",
    refused_by_policy = "refused_not_synced",
    refused_not_owner = "refused_not_owner",
    refused_misdirected = "refused_misled",
    collisions = "collisions",
    revived = "rebirths",
    expiries_refused = "claims_refused",
    idle_queries = "asked",
    replicas_discarded = "let_go",
    swept = "swept",
    returned = "returned",
    relayed = "echoed",
    tombstones_lost = "tombstones_lost",
}

impl ReplicationCounters {
    /// Adds another engine's counts.
    pub fn add(&mut self, other: &ReplicationCounters) {
        self.fields_mut().into_iter().zip(other.fields()).for_each(|(mine, (_, theirs))| *mine += theirs);
    }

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
