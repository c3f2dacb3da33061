//! Per-engine replication counters.

use super::{Applied, Refusal};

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
    pub answered: u64,
    /// Session records not inserted because the table was full or the NAT reply index could not be allocated.
    pub no_room: u64,
    /// Records of unknown sessions that were refused and deferred because they did not come from the node
    /// that created the session. That node is alive and will send the session directly.
    pub refused_birth_of_another: u64,
    /// Records refused because the session ID names this node's current incarnation, which never created that
    /// session.
    pub refused_never_made: u64,
    /// Records refused because they contain implausible values.
    pub refused_absurd: u64,
    /// Records refused because the active policy excludes the session from replication.
    pub refused_not_synced: u64,
    /// Deletions by ageing refused because the peer that sent them does not own the session.
    pub refused_not_owner: u64,
    /// Records refused because they belong to another shard or arrived while replication was off.
    pub refused_misled: u64,
    /// Records whose tuple was already used by a different session.
    pub collisions: u64,
    /// Sessions revived because a record with a more recent packet overrode a deletion by ageing.
    pub rebirths: u64,
    /// Deletions by ageing refused because this node knew of a more recent packet.
    pub claims_refused: u64,
    /// Idle queries raised to check whether a shared session is idle on all nodes.
    pub asked: u64,
    /// Replicas discarded locally because they stayed idle beyond their timeout plus the staleness bound.
    pub let_go: u64,
    /// Sessions removed because their owner no longer has them (mark and sweep).
    pub swept: u64,
    /// Sessions sent back to an owner that did not have them (mark and sweep).
    pub returned: u64,
    /// Sessions and deletions relayed after the node that sent them died.
    pub echoed: u64,
    /// Tombstones overwritten before every connected peer had received them.
    pub tombstones_lost: u64,
}

/// Generates `fields` and `fields_mut` from a single list of counter names.
macro_rules! named {
    ($($name:ident),* $(,)?) => {
        const COUNTERS: usize = [$(stringify!($name)),*].len();

        impl ReplicationCounters {
            /// Returns the name and value of every counter.
            pub fn fields(&self) -> [(&'static str, u64); COUNTERS] {
                // Destructure exhaustively, so that omitting a new counter is a compile error.
                let ReplicationCounters { $($name),* } = self;
                [$((stringify!($name), *$name)),*]
            }

            fn fields_mut(&mut self) -> [&mut u64; COUNTERS] {
                let ReplicationCounters { $($name),* } = self;
                [$($name),*]
            }
        }
    };
}

named!(
    logged,
    refreshes,
    new,
    merged,
    unchanged,
    answered,
    no_room,
    refused_birth_of_another,
    refused_never_made,
    refused_absurd,
    refused_not_synced,
    refused_not_owner,
    refused_misled,
    collisions,
    rebirths,
    claims_refused,
    asked,
    let_go,
    swept,
    returned,
    echoed,
    tombstones_lost,
);

impl ReplicationCounters {
    /// Adds another engine's counts.
    pub fn add(&mut self, other: &ReplicationCounters) {
        self.fields_mut().into_iter().zip(other.fields()).for_each(|(mine, (_, theirs))| *mine += theirs);
    }

    pub(super) fn count(&mut self, applied: Applied) {
        let counter = match applied {
            Applied::New => &mut self.new,
            Applied::Merged => &mut self.merged,
            Applied::Unchanged => &mut self.unchanged,
            Applied::Answered => &mut self.answered,
            Applied::NoRoom => &mut self.no_room,
            Applied::Refused(Refusal::BirthOfAnother) => &mut self.refused_birth_of_another,
            Applied::Refused(Refusal::NeverMade) => &mut self.refused_never_made,
            Applied::Refused(Refusal::Absurd(_)) => &mut self.refused_absurd,
            Applied::Refused(Refusal::NotSynced) => &mut self.refused_not_synced,
            Applied::Refused(Refusal::NotOwner) => &mut self.refused_not_owner,
            Applied::Refused(Refusal::WrongShard | Refusal::NotReplicating) => &mut self.refused_misled,
        };
        *counter += 1;
    }
}
