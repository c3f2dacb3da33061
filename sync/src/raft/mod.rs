//! Raft consensus for one member, using `raft-rs` to replicate a [`ClusterState`].
//!
//! [`RaftMember`] is a state machine without I/O of its own. The caller supplies ticks and messages from
//! peers, then calls [`RaftMember::drive`] and sends the resulting messages. All durable data goes through a
//! [`Store`]. No message that depends on a write is emitted before that write has been synced.
//!
//! [`ClusterState`]: crate::cluster::ClusterState

mod drive;
mod entry;
mod guard;
mod memory;
mod mirror;
mod open;
mod order;
mod planted;
mod replica;
mod snapshot;
mod status;
mod store;
mod tidy;

pub use entry::ReadId;
pub use entry::{EntryError, apply_tail};
pub use guard::StepError;
pub use memory::MemoryStore;
pub use open::ReplicaOpenError;
pub use order::{Follows, follows};
pub use replica::{CompactAfter, DriveOutput, INFLIGHT, NotProposed, RaftMember, ReplicaConfig};
pub use snapshot::{SnapshotError, first_snapshot, found, state_of};
pub use status::{PeerProgress, RaftRole, RaftStatus};
pub use store::{Store, StoreBatch, StoreError};

#[cfg(test)]
mod tests;
