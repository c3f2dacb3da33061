//! What a store holds when its member starts, and why it cannot.

use super::snapshot::SnapshotError;
use super::store::{Store, StoreError};
use crate::format::NewerFormat;
use raft::GetEntriesContext;

/// Why a store is not opened.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaOpenError {
    /// The store cannot be read.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A later release wrote it.
    #[error("cannot read the Raft store: {0}")]
    Newer(NewerFormat),
    /// What it holds cannot have been written by a replica.
    #[error(
        "the Raft store is inconsistent: {0}. Remove this node from the cluster and join it again with an \
         empty cluster directory"
    )]
    Inconsistent(String),
    /// The configuration makes no sense.
    #[error("invalid Raft configuration: {0}")]
    Config(String),
}

/// Everything of a store, as the replica needs it.
pub(super) fn read_all<S: Store>(
    store: &S,
) -> Result<(raft::RaftState, raft::eraftpb::Snapshot, Vec<raft::eraftpb::Entry>), ReplicaOpenError> {
    // A store says what is wrong with it inside raft-rs' error.
    let read = |e: raft::Error| match &e {
        raft::Error::Store(raft::StorageError::Other(inner)) => match inner.downcast_ref::<StoreError>() {
            Some(ours) => ReplicaOpenError::Store(ours.clone()),
            None => ReplicaOpenError::Store(StoreError::Io(e.to_string())),
        },
        _ => ReplicaOpenError::Store(StoreError::Io(e.to_string())),
    };
    let (first, last) = (store.first_index().map_err(read)?, store.last_index().map_err(read)?);
    let entries = match first <= last {
        true => store.entries(first, last + 1, None, GetEntriesContext::empty(false)).map_err(read)?,
        false => Vec::new(),
    };
    if entries.len() as u64 != (last + 1).saturating_sub(first) {
        return Err(ReplicaOpenError::Inconsistent(format!(
            "some Raft log entries between {first} and {last} are missing"
        )));
    }
    let snapshot = store.snapshot(0, 0).map_err(read)?;
    if snapshot.get_metadata().index + 1 != first {
        let index = snapshot.get_metadata().index;
        return Err(ReplicaOpenError::Inconsistent(format!(
            "the Raft log starts at entry {first}, which does not directly follow the snapshot's last entry {index}"
        )));
    }
    Ok((store.initial_state().map_err(read)?, snapshot, entries))
}

pub(super) fn unusable(error: &SnapshotError) -> ReplicaOpenError {
    match error {
        SnapshotError::Newer(newer) => ReplicaOpenError::Newer(*newer),
        other => ReplicaOpenError::Inconsistent(other.to_string()),
    }
}
