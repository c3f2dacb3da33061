//! Raft consensus for one member, using `raft-rs` to replicate a [`ClusterState`].
//!
//! [`RaftMember`] is a state machine without I/O of its own. The caller supplies ticks and messages from
//! peers, then calls [`RaftMember::drive`] and sends the resulting messages. All durable data goes through a
//! [`RaftLogStore`]. No message that depends on a write is emitted before that write has been synced.
//!
//! [`ClusterState`]: crate::cluster::ClusterState

mod drive;
mod entry;
mod housekeeping;
mod injected_bugs;
mod loss;
mod lost_changes;
mod member;
mod memory;
mod mirror;
mod open;
mod order;
mod snapshot;
mod status;
mod store;
mod validate;

pub use entry::ReadId;
pub use entry::{EntryError, apply_log_tail_as_committed};
pub use loss::{LossState, LostEntry, PeerHistory, SavedLoss};
pub use member::{
    CompactionThresholds, DriveOutput, INFLIGHT_MESSAGES_MAX, RaftConfig, RaftMember, RaftProposeError,
};
pub use memory::MemoryStore;
pub use open::RaftOpenError;
pub use order::{MessageOrderingConstraint, ordering_constraint};
pub use snapshot::{SnapshotError, bootstrap_store, decode_snapshot, initial_snapshot};
pub use status::{PeerProgress, RaftRole, RaftStatus};
pub use store::{RaftLogStore, StoreBatch, StoreError};
pub use validate::StepError;

#[cfg(test)]
mod tests;
