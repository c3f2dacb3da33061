//! A node's durable Raft log, stored in redb with additional checksums.
//!
//! Acknowledged writes survive a crash, and corrupt data is rejected instead of returned. redb alone
//! guarantees neither: it does not verify records on read, it panics on some corruption, and it treats a
//! corrupt latest transaction as incomplete and rolls back to the previous one. This module therefore adds
//! the following:
//!
//! - Every record has a checksum. When the store is opened, redb verifies its pages, and then every record is
//!   read and verified.
//! - A state record, written in every transaction, describes what the store must contain.
//! - A commit marker outside redb's part of the file records the last completed transaction.
//! - Panics in redb are caught and converted to errors.
//!
//! After an error, the store rejects all writes and must be dropped. It may then be reopened.

mod file;
mod log;
mod open;
mod record;
#[cfg(test)]
mod snapshots;
mod storage;
#[cfg(test)]
mod tests;

pub use file::{FileStorage, StoreOpenError, suggested_fix};

use log::{LogMetadata, ValidatedLogChange};
use prost::Message;
use raft::eraftpb::{Entry, Snapshot, SnapshotMetadata};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};
use record::{SNAPSHOT_CHUNK_BYTES, StoreRecordKind, StoreState};
use redb::{Database, ReadTransaction, ReadableDatabase, TableDefinition};
use std::panic::{AssertUnwindSafe, catch_unwind};
use storage::{CommitMarker, FailStopStorage};
use tidegate_sync::cluster::StoreId;
use tidegate_sync::raft::{RaftLogStore, StoreBatch, StoreError};

type RedbTable = TableDefinition<'static, u64, &'static [u8]>;
const STATE_TABLE: RedbTable = RedbTable::new("state");
const ENTRIES_TABLE: RedbTable = RedbTable::new("entries");
const SNAPSHOT_TABLE: RedbTable = RedbTable::new("snapshot");

/// The durable Raft log. See [`crate::store`] for its guarantees.
#[derive(Debug)]
pub struct RaftStore {
    // Must be dropped first, because redb may still write on drop.
    db: Option<Database>,
    backend: FailStopStorage,
    id: StoreId,
    log_metadata: LogMetadata,
    commit_marker: CommitMarker,
}

impl RaftStore {
    /// Returns the random ID assigned when the store was created.
    pub fn id(&self) -> StoreId {
        self.id
    }

    /// Returns true if nothing has ever been persisted.
    pub fn is_empty(&self) -> bool {
        self.commit_marker.transaction_seq == 0
    }

    /// Closes the store cleanly, so that the next open needs no repair. Persisted data is safe even if this
    /// fails.
    pub fn close(mut self) -> Result<(), StoreError> {
        self.flush()?;
        let Some(db) = self.db.take() else { return Ok(()) };
        catch_redb_panic(&self.backend, || db.close().map_err(|e| redb_error(&self.backend, e)))
    }

    /// Drops the store without any further writes, as a crash would.
    pub fn drop_without_writing(self) {
        self.backend.record_failure(StoreError::Io("the store was abandoned".to_owned()));
    }

    fn check_usable(&self) -> Result<(), StoreError> {
        self.backend.first_error().map_or(Ok(()), Err)
    }

    fn write_change(&mut self, change: ValidatedLogChange<'_>) -> Result<(), StoreError> {
        let mut marker = self.commit_marker;
        if change.needs_fsync {
            marker.transaction_seq += 1;
            let result = catch_redb_panic(&self.backend, || {
                self.commit_transaction(&change, marker.transaction_seq)
                    .map_err(|e| redb_error(&self.backend, e))
            });
            result.map_err(|e| self.backend.record_failure(e))?;
        }
        marker.marker_seq += 1;
        marker.commit_index = change.hard_state.commit;
        let result = self.backend.write_commit_marker(self.id, &marker);
        result.map_err(|e| {
            self.backend.record_failure(storage::classify_io_error("write to the Raft store's file", &e))
        })?;
        self.commit_marker = marker;
        self.log_metadata.apply_change(change);
        Ok(())
    }

    /// Writes the change in one redb transaction, which is synced before this returns.
    fn commit_transaction(&self, change: &ValidatedLogChange<'_>, seq: u64) -> Result<(), redb::Error> {
        let Some(db) = &self.db else { return Err(redb::Error::DatabaseClosed) };
        let transaction = db.begin_write()?;
        {
            let mut entries = transaction.open_table(ENTRIES_TABLE)?;
            if let Some(remove_range) = change.indexes_to_remove.clone() {
                entries.retain_in(remove_range, |_, _| false)?;
            }
            for entry in change.entries {
                let encoded =
                    record::prepend_checksum(StoreRecordKind::Entry, entry.index, &entry.encode_to_vec());
                entries.insert(entry.index, &encoded[..])?;
            }
        }
        if let Some((snapshot, state)) = &change.snapshot {
            let mut chunks = transaction.open_table(SNAPSHOT_TABLE)?;
            for (key, chunk) in (0..).zip(snapshot.data.chunks(SNAPSHOT_CHUNK_BYTES)) {
                chunks
                    .insert(key, &record::prepend_checksum(StoreRecordKind::SnapshotChunk, key, chunk)[..])?;
            }
            chunks.retain_in(state.chunk_count().., |_, _| false)?;
        }
        let state = StoreState {
            store: Some(self.id),
            transaction_seq: seq,
            term: change.hard_state.term,
            voted_for: change.hard_state.vote,
            commit_index: change.hard_state.commit,
            snapshot: change
                .snapshot
                .as_ref()
                .map_or_else(|| self.log_metadata.snapshot.clone(), |s| s.1.clone()),
            last_index_and_term: change.last_index_and_term,
        };
        let encoded =
            record::prepend_checksum(StoreRecordKind::State, 0, &tidegate_sync::codec::encode(&state));
        transaction.open_table(STATE_TABLE)?.insert(0, &encoded[..])?;
        transaction.commit()?;
        Ok(())
    }

    /// Runs `f` in a read transaction. A read error fails the store, just as a write error does.
    fn with_read_transaction<T>(
        &self,
        f: impl FnOnce(&ReadTransaction) -> Result<T, StoreError>,
    ) -> raft::Result<T> {
        let result = self.check_usable().and_then(|()| {
            catch_redb_panic(&self.backend, || {
                let Some(db) = &self.db else {
                    return Err(redb_error(&self.backend, redb::Error::DatabaseClosed));
                };
                f(&db.begin_read().map_err(|e| redb_error(&self.backend, e))?)
            })
        });
        result.map_err(|e| StorageError::Other(Box::new(self.backend.record_failure(e))).into())
    }
}

impl RaftLogStore for RaftStore {
    fn persist(&mut self, batch: &StoreBatch<'_>) -> Result<(), StoreError> {
        self.check_usable()?;
        let change = self.log_metadata.validate_batch(batch).map_err(|e| self.backend.record_failure(e))?;
        self.write_change(change)
    }

    fn compact(&mut self, snapshot: &Snapshot) -> Result<(), StoreError> {
        self.check_usable()?;
        match self.log_metadata.validate_compaction(snapshot).map_err(|e| self.backend.record_failure(e))? {
            Some(change) => self.write_change(change),
            None => Ok(()),
        }
    }

    fn flush(&mut self) -> Result<(), StoreError> {
        self.check_usable()?;
        self.backend
            .sync()
            .map_err(|e| self.backend.record_failure(storage::classify_io_error("sync the Raft store", &e)))
    }
}

impl Storage for RaftStore {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.log_metadata.hard_state.clone(), self.log_metadata.conf_state.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        self.log_metadata.check_contains_entries(low, high)?;
        let (mut total_bytes, max_bytes) = (0, max_size.into());
        self.with_read_transaction(|transaction| {
            open::read_entries(&self.backend, transaction, low..high, |entry| {
                let is_first = total_bytes == 0;
                total_bytes += entry.encoded_len() as u64;
                is_first || max_bytes.is_none_or(|max_bytes| total_bytes <= max_bytes)
            })
        })
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        Ok(self.log_metadata.term(index)?)
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.log_metadata.first_index())
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.log_metadata.last_index_and_term().0)
    }

    /// Returns the latest snapshot, or an empty one if none has been stored. Fails with
    /// `SnapshotTemporarilyUnavailable` if the snapshot's index is below `request_index`.
    fn snapshot(&self, request_index: u64, _to: u64) -> raft::Result<Snapshot> {
        let state = &self.log_metadata.snapshot;
        if state.index < request_index {
            return Err(StorageError::SnapshotTemporarilyUnavailable.into());
        }
        let data = self.with_read_transaction(|transaction| {
            open::read_snapshot_data(&self.backend, transaction, state)
        })?;
        let conf_state = Some(self.log_metadata.conf_state.clone());
        let metadata = SnapshotMetadata { conf_state, index: state.index, term: state.term };
        Ok(Snapshot { data, metadata: Some(metadata) })
    }
}

/// Runs `operation`, and converts a panic in redb to a `Corrupt` error.
///
/// redb panics on corruption that no checksum catches first, such as a page that was damaged after the store
/// was opened. That must not stop the firewall. After a panic, the database is only dropped and never used
/// again.
fn catch_redb_panic<T>(
    backend: &FailStopStorage,
    operation: impl FnOnce() -> Result<T, StoreError>,
) -> Result<T, StoreError> {
    catch_unwind(AssertUnwindSafe(operation)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no reason given");
        Err(backend.record_failure(StoreError::Corrupt(format!("the redb database panicked: {text}"))))
    })
}

/// Converts a redb error to a [`StoreError`]. If the storage backend has already failed, returns that
/// original error instead.
fn redb_error(backend: &FailStopStorage, error: impl Into<redb::Error>) -> StoreError {
    if let Some(fault) = backend.first_error() {
        return fault;
    }
    match error.into() {
        redb::Error::Io(error) => storage::classify_io_error("use the Raft store", &error),
        redb::Error::Corrupted(text) => StoreError::Corrupt(text),
        other => StoreError::Corrupt(other.to_string()),
    }
}
