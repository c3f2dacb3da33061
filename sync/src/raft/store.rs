//! The interface to a member's durable Raft storage.

use raft::Storage;
use raft::eraftpb::{Entry, HardState, Snapshot};

/// The durable Raft log of one member. Each write is an atomic transaction that returns only after it has
/// been synced (but see [`StoreBatch::must_sync`]).
///
/// Only `RaftMember::open` uses the read methods of [`raft::Storage`]. Afterwards, the member keeps the log
/// tail in memory and never reads the store. Implementations must meet these requirements:
///
/// - `entries` returns all entries from `first_index` to `last_index`.
/// - `snapshot` returns the snapshot last passed to `persist` or `compact`, or an empty snapshot if there was
///   none.
/// - `initial_state` returns the hard state. Its configuration is ignored in favour of the snapshot's.
/// - A [`StoreError`] is wrapped in [`raft::StorageError::Other`].
pub trait RaftLogStore: Storage {
    /// Writes a batch.
    ///
    /// # Errors
    /// After an error, it is unknown how much of the batch is durable. The member stops.
    fn persist(&mut self, batch: &StoreBatch<'_>) -> Result<(), StoreError>;

    /// Replaces the snapshot and deletes all entries up to its index. Keeps later entries.
    ///
    /// # Errors
    /// As for `persist`.
    fn compact(&mut self, snapshot: &Snapshot) -> Result<(), StoreError>;

    /// Syncs batches that were written without [`StoreBatch::must_sync`]. The member calls this one election
    /// timeout after such a batch, unless a synced write happened in between.
    ///
    /// # Errors
    /// As for `persist`.
    fn flush(&mut self) -> Result<(), StoreError> {
        Ok(())
    }
}

/// Data to persist atomically, applied in this order: snapshot, entries, hard state.
#[derive(Clone, Copy, Default, Debug)]
pub struct StoreBatch<'a> {
    /// Replaces the snapshot and clears the entire log, including entries above the snapshot's index.
    pub snapshot: Option<&'a Snapshot>,
    /// Replaces the log from the index of the first entry onwards. Never leaves a gap after the existing log.
    pub entries: &'a [Entry],
    /// Replaces the hard state: term, vote, commit index.
    pub hard_state: Option<&'a HardState>,
    /// True if the batch must be synced before `persist` returns. If false, only the commit index changed,
    /// and losing it is safe.
    pub must_sync: bool,
}

/// A Raft store failure. The variant determines the fix suggested to the operator, and the string says where
/// the failure occurred.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StoreError {
    /// Reading, writing or syncing failed.
    #[error("a disk error occurred in the cluster database (Raft store): {0}")]
    Io(String),
    /// The disk is full.
    #[error("the disk with the cluster database (Raft store) is full: {0}")]
    Full(String),
    /// The stored data is corrupt.
    #[error("the cluster database (Raft store) is damaged: {0}")]
    Corrupt(String),
}
