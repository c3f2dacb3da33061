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

pub use file::{FileStorage, StoreOpenError, remedy};

use log::{CheckedChange, StoredLog};
use prost::Message;
use raft::eraftpb::{Entry, Snapshot, SnapshotMetadata};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};
use record::{PIECE, RecordPlace, StoreState};
use redb::{Database, ReadTransaction, ReadableDatabase, TableDefinition};
use std::panic::{AssertUnwindSafe, catch_unwind};
use storage::{GuardedStorage, Mark};
use tidegate_sync::cluster::StoreId;
use tidegate_sync::raft::{Store, StoreBatch, StoreError};

type RedbTable = TableDefinition<'static, u64, &'static [u8]>;
const STATE: RedbTable = RedbTable::new("state");
const ENTRIES: RedbTable = RedbTable::new("entries");
const PIECES: RedbTable = RedbTable::new("snapshot");

/// The durable Raft log. See [`crate::store`] for its guarantees.
#[derive(Debug)]
pub struct RaftStore {
    // Must be dropped first, because redb may still write on drop.
    db: Option<Database>,
    below: GuardedStorage,
    id: StoreId,
    log: StoredLog,
    mark: Mark,
}

impl RaftStore {
    /// Returns the random ID assigned when the store was created.
    pub fn id(&self) -> StoreId {
        self.id
    }

    /// Returns true if nothing has ever been persisted.
    pub fn is_empty(&self) -> bool {
        self.mark.seq == 0
    }

    /// Closes the store cleanly, so that the next open needs no repair. Persisted data is safe even if this
    /// fails.
    pub fn close(mut self) -> Result<(), StoreError> {
        self.flush()?;
        let Some(db) = self.db.take() else { return Ok(()) };
        guarded(&self.below, || db.close().map_err(|e| redb_error(&self.below, e)))
    }

    /// Drops the store without any further writes, as a crash would.
    pub fn abandon(self) {
        self.below.fail(StoreError::Io("the store was abandoned".to_owned()));
    }

    fn usable(&self) -> Result<(), StoreError> {
        self.below.fault().map_or(Ok(()), Err)
    }

    fn carry_out(&mut self, change: CheckedChange<'_>) -> Result<(), StoreError> {
        let mut mark = self.mark;
        if change.durable {
            mark.seq += 1;
            let written = guarded(&self.below, || {
                self.transact(&change, mark.seq).map_err(|e| redb_error(&self.below, e))
            });
            written.map_err(|e| self.below.fail(e))?;
        }
        mark.count += 1;
        mark.commit = change.hard.commit;
        let written = self.below.write_mark(self.id, &mark);
        written.map_err(|e| self.below.fail(storage::classify("write to the Raft store's file", &e)))?;
        self.mark = mark;
        self.log.take(change);
        Ok(())
    }

    /// Writes the change in one redb transaction, which is synced before this returns.
    fn transact(&self, change: &CheckedChange<'_>, seq: u64) -> Result<(), redb::Error> {
        let Some(db) = &self.db else { return Err(redb::Error::DatabaseClosed) };
        let transaction = db.begin_write()?;
        {
            let mut entries = transaction.open_table(ENTRIES)?;
            if let Some(remove) = change.remove.clone() {
                entries.retain_in(remove, |_, _| false)?;
            }
            for entry in change.entries {
                let sealed = record::seal(RecordPlace::Entry, entry.index, &entry.encode_to_vec());
                entries.insert(entry.index, &sealed[..])?;
            }
        }
        if let Some((snapshot, state)) = &change.snapshot {
            let mut pieces = transaction.open_table(PIECES)?;
            for (key, piece) in (0..).zip(snapshot.data.chunks(PIECE)) {
                pieces.insert(key, &record::seal(RecordPlace::Piece, key, piece)[..])?;
            }
            pieces.retain_in(state.pieces().., |_, _| false)?;
        }
        let state = StoreState {
            store: Some(self.id),
            seq,
            term: change.hard.term,
            vote: change.hard.vote,
            commit: change.hard.commit,
            snapshot: change.snapshot.as_ref().map_or_else(|| self.log.snapshot.clone(), |s| s.1.clone()),
            last: change.last,
        };
        let sealed = record::seal(RecordPlace::State, 0, &tidegate_sync::codec::encode(&state));
        transaction.open_table(STATE)?.insert(0, &sealed[..])?;
        transaction.commit()?;
        Ok(())
    }

    /// Runs `f` in a read transaction. A read error fails the store, just as a write error does.
    fn read<T>(&self, f: impl FnOnce(&ReadTransaction) -> Result<T, StoreError>) -> raft::Result<T> {
        let read = self.usable().and_then(|()| {
            guarded(&self.below, || {
                let Some(db) = &self.db else {
                    return Err(redb_error(&self.below, redb::Error::DatabaseClosed));
                };
                f(&db.begin_read().map_err(|e| redb_error(&self.below, e))?)
            })
        });
        read.map_err(|e| StorageError::Other(Box::new(self.below.fail(e))).into())
    }
}

impl Store for RaftStore {
    fn persist(&mut self, batch: &StoreBatch<'_>) -> Result<(), StoreError> {
        self.usable()?;
        let change = self.log.plan(batch).map_err(|e| self.below.fail(e))?;
        self.carry_out(change)
    }

    fn compact(&mut self, snapshot: &Snapshot) -> Result<(), StoreError> {
        self.usable()?;
        match self.log.plan_compaction(snapshot).map_err(|e| self.below.fail(e))? {
            Some(change) => self.carry_out(change),
            None => Ok(()),
        }
    }

    fn flush(&mut self) -> Result<(), StoreError> {
        self.usable()?;
        self.below.sync().map_err(|e| self.below.fail(storage::classify("sync the Raft store", &e)))
    }
}

impl Storage for RaftStore {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.log.hard.clone(), self.log.conf_state.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        self.log.holds(low, high)?;
        let (mut bytes, max) = (0, max_size.into());
        self.read(|transaction| {
            open::entries(&self.below, transaction, low..high, |entry| {
                let first = bytes == 0;
                bytes += entry.encoded_len() as u64;
                first || max.is_none_or(|max| bytes <= max)
            })
        })
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        Ok(self.log.term(index)?)
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.log.first())
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.log.last().0)
    }

    /// Returns the latest snapshot, or an empty one if none has been stored. Fails with
    /// `SnapshotTemporarilyUnavailable` if the snapshot's index is below `request_index`.
    fn snapshot(&self, request_index: u64, _to: u64) -> raft::Result<Snapshot> {
        let state = &self.log.snapshot;
        if state.index < request_index {
            return Err(StorageError::SnapshotTemporarilyUnavailable.into());
        }
        let data = self.read(|transaction| open::snapshot_data(&self.below, transaction, state))?;
        let conf_state = Some(self.log.conf_state.clone());
        let metadata = SnapshotMetadata { conf_state, index: state.index, term: state.term };
        Ok(Snapshot { data, metadata: Some(metadata) })
    }
}

/// Runs `call`, and converts a panic in redb to a `Corrupt` error.
///
/// redb panics on corruption that no checksum catches first, such as a page that was damaged after the store
/// was opened. That must not stop the firewall. After a panic, the database is only dropped and never used
/// again.
fn guarded<T>(below: &GuardedStorage, call: impl FnOnce() -> Result<T, StoreError>) -> Result<T, StoreError> {
    catch_unwind(AssertUnwindSafe(call)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no reason given");
        Err(below.fail(StoreError::Corrupt(format!("the redb database panicked: {text}"))))
    })
}

/// Converts a redb error to a [`StoreError`]. If the storage backend has already failed, returns that
/// original error instead.
fn redb_error(below: &GuardedStorage, error: impl Into<redb::Error>) -> StoreError {
    if let Some(fault) = below.fault() {
        return fault;
    }
    match error.into() {
        redb::Error::Io(error) => storage::classify("use the Raft store", &error),
        redb::Error::Corrupted(text) => StoreError::Corrupt(text),
        other => StoreError::Corrupt(other.to_string()),
    }
}
