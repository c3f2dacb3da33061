//! Creates and opens the Raft store. On open, the entire file is read and verified before any of it is used.

use super::log::StoredLog;
use super::record::{self, PIECE, RecordPlace, STATE_LIMIT, SnapshotState, StoreState};
use super::storage::{self, GuardedStorage, HEADER, Mark};
use super::{ENTRIES, PIECES, RaftStore, RedbTable, STATE, guarded, redb_error};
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
const CACHE: usize = 4 << 20;

impl RaftStore {
    /// Creates an empty store. Fails if `storage` is not empty.
    ///
    /// A crash during this call leaves storage that cannot be opened. [`RaftStore::create_file`] avoids that
    /// by renaming the file into place afterwards.
    pub fn create(storage: impl StorageBackend, id: StoreId) -> Result<RaftStore, StoreError> {
        let below = GuardedStorage::new(storage);
        let io = |what: &'static str| {
            let below = below.clone();
            move |e: std::io::Error| below.fail(storage::classify(what, &e))
        };
        if below.whole_len().map_err(io("read the file size"))? != 0 {
            return Err(StoreError::Io("the newly created file unexpectedly contains data".to_owned()));
        }
        below.found(id).map_err(io("create the Raft store"))?;
        let db = open_redb(&below, CACHE, false)?;
        let store = RaftStore { db: Some(db), id, log: StoredLog::default(), mark: Mark::default(), below };
        guarded(&store.below, || store.first_transaction().map_err(|e| redb_error(&store.below, e)))?;
        Ok(store)
    }

    /// Creates the tables and writes the state record of an empty store.
    fn first_transaction(&self) -> Result<(), redb::Error> {
        let Some(db) = &self.db else { return Err(redb::Error::DatabaseClosed) };
        let transaction = db.begin_write()?;
        transaction.open_table(ENTRIES)?;
        transaction.open_table(PIECES)?;
        let state = StoreState { store: Some(self.id), ..StoreState::default() };
        let sealed = record::seal(RecordPlace::State, 0, &codec::encode(&state));
        transaction.open_table(STATE)?.insert(0, &sealed[..])?;
        transaction.commit()?;
        Ok(())
    }

    /// Opens a store and verifies all of its contents. Fails with `Corrupt` if any data differs from what was
    /// written.
    pub fn open(storage: impl StorageBackend) -> Result<RaftStore, StoreError> {
        Self::open_with_cache(storage, CACHE)
    }

    pub(super) fn open_with_cache(
        storage: impl StorageBackend,
        cache: usize,
    ) -> Result<RaftStore, StoreError> {
        let below = GuardedStorage::new(storage);
        let opened = guarded(&below, || open_checked(&below, cache));
        let (db, id, log, mark) = opened.map_err(|e| below.fail(e))?;
        Ok(RaftStore { db: Some(db), below, id, log, mark })
    }
}

fn open_redb(below: &GuardedStorage, cache: usize, check: bool) -> Result<Database, StoreError> {
    let mut builder = Builder::new();
    builder.set_cache_size(cache).set_check_integrity_on_open(check);
    guarded(below, || builder.create_with_backend(below.clone()).map_err(|e| redb_error(below, e)))
}

fn open_checked(
    below: &GuardedStorage,
    cache: usize,
) -> Result<(Database, StoreId, StoredLog, Mark), StoreError> {
    let (id, mark) = below.read_header()?;
    let len = below.whole_len().map_err(|e| storage::classify("read the file size", &e))?;
    if len <= HEADER {
        // Given no data after the header, redb would silently initialise a new database.
        return Err(StoreError::Corrupt("the file is truncated after its header".to_owned()));
    }
    let db = open_redb(below, cache, true)?;
    // Record a failure before `db` is dropped, so that redb cannot write to the corrupt file.
    let checked = check(below, &db, id, mark).map_err(|e| below.fail(e));
    let (log, seq) = checked?;
    let mark = Mark { count: mark.count, seq, commit: log.hard.commit };
    Ok((db, id, log, mark))
}

fn check(
    below: &GuardedStorage,
    db: &Database,
    id: StoreId,
    mark: Mark,
) -> Result<(StoredLog, u64), StoreError> {
    let transaction = db.begin_read().map_err(|e| redb_error(below, e))?;
    check_tables(below, &transaction)?;
    let state = read_state(below, &transaction)?;
    if state.store != Some(id) {
        return corrupt("the file's header does not match its contents");
    }
    if state.seq < mark.seq {
        return corrupt(format!(
            "data is missing from the end of the file (its last transaction is number {}, but should be at \
             least number {}). Either the latest transaction is corrupt, or the file was replaced with an \
             older copy",
            state.seq, mark.seq
        ));
    }
    let commit = state.commit.max(mark.commit);
    let conf_state = ConfState::decode(&state.snapshot.conf_state[..])
        .map_err(|_| StoreError::Corrupt("the member list in the Raft snapshot cannot be read".to_owned()))?;
    let log = StoredLog {
        hard: HardState { term: state.term, vote: state.vote, commit },
        terms: read_terms(below, &transaction, &state)?,
        snapshot: state.snapshot,
        conf_state,
    };
    if log.last() != state.last || commit > state.last.0 || commit < log.snapshot.index {
        let (index, term) = log.last();
        return corrupt(format!(
            "the Raft log does not match the saved Raft state. The Raft log ends at entry {index} (term \
             {term}). According to the saved state, it ends at entry {} (term {}) and is committed up to \
             entry {commit}",
            state.last.0, state.last.1
        ));
    }
    snapshot_data(below, &transaction, &log.snapshot)?;
    Ok((log, state.seq))
}

fn check_tables(below: &GuardedStorage, transaction: &ReadTransaction) -> Result<(), StoreError> {
    let tables = transaction.list_tables().map_err(|e| redb_error(below, e))?;
    let found: BTreeSet<String> = tables.map(|t| t.name().to_owned()).collect();
    let wanted = [STATE, ENTRIES, PIECES].map(|t| t.name().to_owned());
    if found == BTreeSet::from(wanted) {
        Ok(())
    } else {
        corrupt("the file's database tables are not those of a Raft store")
    }
}

fn read_state(below: &GuardedStorage, transaction: &ReadTransaction) -> Result<StoreState, StoreError> {
    let mut found = None;
    each(below, transaction, STATE, 1, |key, sealed| {
        let bytes = record::unseal(RecordPlace::State, key, sealed)?;
        let state = codec::decode::<StoreState, STATE_LIMIT>(bytes);
        found =
            Some(state.map_err(|_| StoreError::Corrupt("the saved Raft state cannot be read".to_owned()))?);
        Ok(())
    })?;
    found.ok_or_else(|| StoreError::Corrupt("the saved Raft state is missing".to_owned()))
}

fn read_terms(
    below: &GuardedStorage,
    transaction: &ReadTransaction,
    state: &StoreState,
) -> Result<VecDeque<u64>, StoreError> {
    let Some(count) = state.last.0.checked_sub(state.snapshot.index) else {
        return corrupt("the Raft log ends at an earlier entry than the Raft snapshot");
    };
    let mut terms = VecDeque::new();
    let (mut index, mut term) = (state.snapshot.index, state.snapshot.term);
    each(below, transaction, ENTRIES, count, |key, sealed| {
        let entry = entry(key, sealed)?;
        if key != index + 1 || entry.term < term || entry.term > state.term {
            return corrupt(format!("Raft log entry {key} does not follow entry {index}"));
        }
        (index, term) = (entry.index, entry.term);
        terms.push_back(term);
        Ok(())
    })?;
    Ok(terms)
}

/// Reads the entries in `indexes`, stopping before the first one for which `more` returns false.
pub(super) fn entries(
    below: &GuardedStorage,
    transaction: &ReadTransaction,
    indexes: Range<u64>,
    mut more: impl FnMut(&Entry) -> bool,
) -> Result<Vec<Entry>, StoreError> {
    let table = transaction.open_table(ENTRIES).map_err(|e| redb_error(below, e))?;
    let mut entries = Vec::new();
    for index in indexes {
        let Some(sealed) = table.get(index).map_err(|e| redb_error(below, e))? else {
            return corrupt(format!("Raft log entry {index} is missing"));
        };
        let entry = entry(index, sealed.value())?;
        if !more(&entry) {
            break;
        }
        entries.push(entry);
    }
    Ok(entries)
}

fn entry(key: u64, sealed: &[u8]) -> Result<Entry, StoreError> {
    let bytes = record::unseal(RecordPlace::Entry, key, sealed)?;
    let entry = Entry::decode(bytes);
    match entry.map_err(|_| StoreError::Corrupt(format!("Raft log entry {key} cannot be read")))? {
        entry if entry.index == key => Ok(entry),
        entry => corrupt(format!("Raft log entry {key} contains the wrong index {}", entry.index)),
    }
}

/// Reads, verifies and concatenates the chunks of the snapshot.
pub(super) fn snapshot_data(
    below: &GuardedStorage,
    transaction: &ReadTransaction,
    snapshot: &SnapshotState,
) -> Result<Vec<u8>, StoreError> {
    let (mut data, mut next) = (Vec::new(), 0);
    each(below, transaction, PIECES, snapshot.pieces(), |key, sealed| {
        let piece = record::unseal(RecordPlace::Piece, key, sealed)?;
        let left = snapshot.bytes.saturating_sub(key.saturating_mul(PIECE as u64));
        if key != next || piece.len() as u64 != left.min(PIECE as u64) {
            return corrupt(format!("Raft snapshot chunk {key} is out of order or has the wrong size"));
        }
        next += 1;
        data.extend_from_slice(piece);
        Ok(())
    })?;
    Ok(data)
}

/// Calls `f` for each record of `table`. Fails unless the table has exactly `count` records.
fn each(
    below: &GuardedStorage,
    transaction: &ReadTransaction,
    table: RedbTable,
    count: u64,
    mut f: impl FnMut(u64, &[u8]) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    let name = table.name().to_owned();
    let table = transaction.open_table(table).map_err(|e| redb_error(below, e))?;
    let told = table.len().map_err(|e| redb_error(below, e))?;
    let mut seen = 0;
    for item in table.iter().map_err(|e| redb_error(below, e))? {
        let (key, sealed) = item.map_err(|e| redb_error(below, e))?;
        seen += 1;
        // Stop at the first excess record. This also ends the iteration if corruption has created a cycle.
        if seen > count {
            break;
        }
        f(key.value(), sealed.value())?;
    }
    if seen == count && told == count {
        return Ok(());
    }
    corrupt(format!("the number of records in the database table `{name}` is wrong"))
}

fn corrupt<T>(text: impl Into<String>) -> Result<T, StoreError> {
    Err(StoreError::Corrupt(text.into()))
}
