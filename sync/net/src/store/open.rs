//! Creates and opens the Raft store. On open, the entire file is read and verified before any of it is used.

use super::log::LogMetadata;
use super::record::{
    self, MAX_STATE_RECORD_BYTES, SNAPSHOT_CHUNK_BYTES, SnapshotInfo, StoreRecordKind, StoreState,
};
use super::storage::{self, CommitMarker, FILE_HEADER_BYTES, FailStopStorage};
use super::{ENTRIES_TABLE, RaftStore, RedbTable, SNAPSHOT_TABLE, STATE_TABLE, catch_redb_panic, redb_error};
use prost::Message;
use raft::eraftpb::{ConfState, Entry, HardState};
use redb::{
    Builder, Database, ReadTransaction, ReadableDatabase, ReadableTable, ReadableTableMetadata,
    StorageBackend, TableHandle,
};
use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use tidegate_sync::cluster::StoreId;
use tidegate_sync::codec;
use tidegate_sync::raft::StoreError;

/// Size of redb's page cache, in bytes. It can be small, because the Raft member reads the log only once.
const PAGE_CACHE_BYTES: usize = 4 << 20;

impl RaftStore {
    /// Creates an empty store. Fails if `storage` is not empty.
    ///
    /// A crash during this call leaves storage that cannot be opened. [`RaftStore::create_file`] avoids that
    /// by renaming the file into place afterwards.
    pub fn create(storage: impl StorageBackend, id: StoreId) -> Result<RaftStore, StoreError> {
        let backend = FailStopStorage::new(storage);
        let io_error = |operation: &'static str| {
            let backend = backend.clone();
            move |e: std::io::Error| backend.record_failure(storage::classify_io_error(operation, &e))
        };
        if backend.len_including_header().map_err(io_error("read the file size"))? != 0 {
            return Err(StoreError::Io("the newly created file unexpectedly contains data".to_owned()));
        }
        backend.write_header(id).map_err(io_error("create the Raft store"))?;
        let db = open_redb(&backend, PAGE_CACHE_BYTES, false)?;
        let store = RaftStore {
            db: Some(db),
            id,
            log_metadata: LogMetadata::default(),
            commit_marker: CommitMarker::default(),
            backend,
        };
        catch_redb_panic(&store.backend, || {
            store.initialize_tables().map_err(|e| redb_error(&store.backend, e))
        })?;
        Ok(store)
    }

    /// Creates the tables and writes the state record of an empty store.
    fn initialize_tables(&self) -> Result<(), redb::Error> {
        let Some(db) = &self.db else { return Err(redb::Error::DatabaseClosed) };
        let transaction = db.begin_write()?;
        transaction.open_table(ENTRIES_TABLE)?;
        transaction.open_table(SNAPSHOT_TABLE)?;
        let state = StoreState { store: Some(self.id), ..StoreState::default() };
        let encoded = record::prepend_checksum(StoreRecordKind::State, 0, &codec::encode(&state));
        transaction.open_table(STATE_TABLE)?.insert(0, &encoded[..])?;
        transaction.commit()?;
        Ok(())
    }

    /// Opens a store and verifies all of its contents. Fails with `Corrupt` if any data differs from what was
    /// written.
    pub fn open(storage: impl StorageBackend) -> Result<RaftStore, StoreError> {
        Self::open_with_cache(storage, PAGE_CACHE_BYTES)
    }

    pub(super) fn open_with_cache(
        storage: impl StorageBackend,
        cache_bytes: usize,
    ) -> Result<RaftStore, StoreError> {
        let backend = FailStopStorage::new(storage);
        let opened = catch_redb_panic(&backend, || open_and_verify_database(&backend, cache_bytes));
        let (db, id, log_metadata, commit_marker) = opened.map_err(|e| backend.record_failure(e))?;
        Ok(RaftStore { db: Some(db), backend, id, log_metadata, commit_marker })
    }
}

fn open_redb(
    backend: &FailStopStorage,
    cache_bytes: usize,
    check_integrity: bool,
) -> Result<Database, StoreError> {
    let mut builder = Builder::new();
    builder.set_cache_size(cache_bytes).set_check_integrity_on_open(check_integrity);
    catch_redb_panic(backend, || {
        builder.create_with_backend(backend.clone()).map_err(|e| redb_error(backend, e))
    })
}

fn open_and_verify_database(
    backend: &FailStopStorage,
    cache_bytes: usize,
) -> Result<(Database, StoreId, LogMetadata, CommitMarker), StoreError> {
    let (id, marker) = backend.read_header()?;
    let len =
        backend.len_including_header().map_err(|e| storage::classify_io_error("read the file size", &e))?;
    if len <= FILE_HEADER_BYTES {
        // Given no data after the header, redb would silently initialise a new database.
        return Err(StoreError::Corrupt("the file is truncated after its header".to_owned()));
    }
    let db = open_redb(backend, cache_bytes, true)?;
    // Record a failure before `db` is dropped, so that redb cannot write to the corrupt file.
    let checked = load_and_verify_log(backend, &db, id, marker).map_err(|e| backend.record_failure(e));
    let (log, transaction_seq) = checked?;
    let marker =
        CommitMarker { marker_seq: marker.marker_seq, transaction_seq, commit_index: log.hard_state.commit };
    Ok((db, id, log, marker))
}

fn load_and_verify_log(
    backend: &FailStopStorage,
    db: &Database,
    id: StoreId,
    marker: CommitMarker,
) -> Result<(LogMetadata, u64), StoreError> {
    let transaction = db.begin_read().map_err(|e| redb_error(backend, e))?;
    check_tables(backend, &transaction)?;
    let state = read_state(backend, &transaction)?;
    if state.store != Some(id) {
        return corruption_error("the file's header does not match its contents");
    }
    if state.transaction_seq < marker.transaction_seq {
        return corruption_error(format!(
            "data is missing from the end of the file (its last transaction is number {}, but should be at \
             least number {}). Either the latest transaction is corrupt, or the file was replaced with an \
             older copy",
            state.transaction_seq, marker.transaction_seq
        ));
    }
    let commit = state.commit_index.max(marker.commit_index);
    let conf_state = ConfState::decode(&state.snapshot.conf_state[..])
        .map_err(|_| StoreError::Corrupt("the member list in the Raft snapshot cannot be read".to_owned()))?;
    let log = LogMetadata {
        hard_state: HardState { term: state.term, vote: state.voted_for, commit },
        entry_terms: read_entry_terms(backend, &transaction, &state)?,
        snapshot: state.snapshot,
        conf_state,
    };
    if log.last_index_and_term() != state.last_index_and_term
        || commit > state.last_index_and_term.0
        || commit < log.snapshot.index
    {
        let (index, term) = log.last_index_and_term();
        return corruption_error(format!(
            "the Raft log does not match the saved Raft state. The Raft log ends at entry {index} (term \
             {term}). According to the saved state, it ends at entry {} (term {}) and is committed up to \
             entry {commit}",
            state.last_index_and_term.0, state.last_index_and_term.1
        ));
    }
    read_snapshot_data(backend, &transaction, &log.snapshot)?;
    Ok((log, state.transaction_seq))
}

fn check_tables(backend: &FailStopStorage, transaction: &ReadTransaction) -> Result<(), StoreError> {
    let tables = transaction.list_tables().map_err(|e| redb_error(backend, e))?;
    let actual: BTreeSet<String> = tables.map(|t| t.name().to_owned()).collect();
    let expected = [STATE_TABLE, ENTRIES_TABLE, SNAPSHOT_TABLE].map(|t| t.name().to_owned());
    if actual == BTreeSet::from(expected) {
        Ok(())
    } else {
        corruption_error("the file's database tables are not those of a Raft store")
    }
}

fn read_state(backend: &FailStopStorage, transaction: &ReadTransaction) -> Result<StoreState, StoreError> {
    let mut saved_state = None;
    for_each_record(backend, transaction, STATE_TABLE, 1, |key, encoded| {
        let bytes = record::verify_checksum(StoreRecordKind::State, key, encoded)?;
        let state = codec::decode::<StoreState, MAX_STATE_RECORD_BYTES>(bytes);
        saved_state =
            Some(state.map_err(|_| StoreError::Corrupt("the saved Raft state cannot be read".to_owned()))?);
        Ok(())
    })?;
    saved_state.ok_or_else(|| StoreError::Corrupt("the saved Raft state is missing".to_owned()))
}

fn read_entry_terms(
    backend: &FailStopStorage,
    transaction: &ReadTransaction,
    state: &StoreState,
) -> Result<VecDeque<u64>, StoreError> {
    let Some(count) = state.last_index_and_term.0.checked_sub(state.snapshot.index) else {
        return corruption_error("the Raft log ends at an earlier entry than the Raft snapshot");
    };
    let mut terms = VecDeque::new();
    let (mut index, mut term) = (state.snapshot.index, state.snapshot.term);
    for_each_record(backend, transaction, ENTRIES_TABLE, count, |key, encoded| {
        let entry = decode_entry(key, encoded)?;
        if key != index + 1 || entry.term < term || entry.term > state.term {
            return corruption_error(format!("Raft log entry {key} does not follow entry {index}"));
        }
        (index, term) = (entry.index, entry.term);
        terms.push_back(term);
        Ok(())
    })?;
    Ok(terms)
}

/// Reads the entries in `indexes`, stopping before the first one for which `should_include` returns false.
pub(super) fn read_entries(
    backend: &FailStopStorage,
    transaction: &ReadTransaction,
    indexes: Range<u64>,
    mut should_include: impl FnMut(&Entry) -> bool,
) -> Result<Vec<Entry>, StoreError> {
    let table = transaction.open_table(ENTRIES_TABLE).map_err(|e| redb_error(backend, e))?;
    let mut entries = Vec::new();
    for index in indexes {
        let Some(encoded) = table.get(index).map_err(|e| redb_error(backend, e))? else {
            return corruption_error(format!("Raft log entry {index} is missing"));
        };
        let entry = decode_entry(index, encoded.value())?;
        if !should_include(&entry) {
            break;
        }
        entries.push(entry);
    }
    Ok(entries)
}

fn decode_entry(key: u64, encoded: &[u8]) -> Result<Entry, StoreError> {
    let bytes = record::verify_checksum(StoreRecordKind::Entry, key, encoded)?;
    let entry = Entry::decode(bytes);
    match entry.map_err(|_| StoreError::Corrupt(format!("Raft log entry {key} cannot be read")))? {
        entry if entry.index == key => Ok(entry),
        entry => corruption_error(format!("Raft log entry {key} contains the wrong index {}", entry.index)),
    }
}

/// Reads, verifies and concatenates the chunks of the snapshot.
pub(super) fn read_snapshot_data(
    backend: &FailStopStorage,
    transaction: &ReadTransaction,
    snapshot: &SnapshotInfo,
) -> Result<Vec<u8>, StoreError> {
    let (mut data, mut expected_key) = (Vec::new(), 0);
    for_each_record(backend, transaction, SNAPSHOT_TABLE, snapshot.chunk_count(), |key, encoded| {
        let chunk = record::verify_checksum(StoreRecordKind::SnapshotChunk, key, encoded)?;
        let remaining = snapshot.size_bytes.saturating_sub(key.saturating_mul(SNAPSHOT_CHUNK_BYTES as u64));
        if key != expected_key || chunk.len() as u64 != remaining.min(SNAPSHOT_CHUNK_BYTES as u64) {
            return corruption_error(format!(
                "Raft snapshot chunk {key} is out of order or has the wrong size"
            ));
        }
        expected_key += 1;
        data.extend_from_slice(chunk);
        Ok(())
    })?;
    Ok(data)
}

/// Calls `f` for each record of `table`. Fails unless the table has exactly `expected_count` records.
fn for_each_record(
    backend: &FailStopStorage,
    transaction: &ReadTransaction,
    table: RedbTable,
    expected_count: u64,
    mut f: impl FnMut(u64, &[u8]) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    let name = table.name().to_owned();
    let table = transaction.open_table(table).map_err(|e| redb_error(backend, e))?;
    let reported_len = table.len().map_err(|e| redb_error(backend, e))?;
    let mut visited = 0;
    for item in table.iter().map_err(|e| redb_error(backend, e))? {
        let (key, encoded) = item.map_err(|e| redb_error(backend, e))?;
        visited += 1;
        // Stop at the first excess record. This also ends the iteration if corruption has created a cycle.
        if visited > expected_count {
            break;
        }
        f(key.value(), encoded.value())?;
    }
    if visited == expected_count && reported_len == expected_count {
        return Ok(());
    }
    corruption_error(format!("the number of records in the database table `{name}` is wrong"))
}

fn corruption_error<T>(text: impl Into<String>) -> Result<T, StoreError> {
    Err(StoreError::Corrupt(text.into()))
}
