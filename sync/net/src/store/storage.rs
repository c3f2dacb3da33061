//! The storage layer beneath redb, which adds the store's file header and records the first storage error.

use super::record;
use redb::StorageBackend;
use std::io::{Error, ErrorKind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tidegate_sync::cluster::StoreId;
use tidegate_sync::raft::StoreError;

/// Size of the store's file header, in bytes. redb's data starts after it.
pub(super) const HEADER: u64 = 4_096;
const MAGIC: &[u8; 16] = b"tidegate raft 1\n";
/// File offsets of the two commit markers. They are in separate sectors, so that a torn write damages at most
/// one.
const MARKS: [u64; 2] = [512, 1_024];
const MARK: usize = 28;

/// A commit marker, which records the store's last transaction and Raft commit index. It is written after
/// each change without a sync of its own, so after a crash its values are lower bounds.
///
/// Without the marker, the store could not notice when redb treats a corrupt latest transaction as one
/// interrupted by a crash, and rolls back to the previous one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Mark {
    /// The marker's sequence number. The marker with the higher number is newer.
    pub(super) count: u64,
    /// The sequence number of the latest synced transaction.
    pub(super) seq: u64,
    /// The Raft commit index.
    pub(super) commit: u64,
}

/// A storage backend shared by redb and the store. After the first error, it rejects all operations except
/// `close`, so that nothing is written after a failure, even when redb is dropped.
#[derive(Clone, Debug)]
pub(super) struct GuardedStorage(Arc<GuardedState>);

#[derive(Debug)]
struct GuardedState {
    storage: Box<dyn StorageBackend>,
    closed: AtomicBool,
    fault: Mutex<Option<StoreError>>,
}

impl GuardedStorage {
    pub(super) fn new(storage: impl StorageBackend) -> Self {
        let storage: Box<dyn StorageBackend> = Box::new(storage);
        GuardedStorage(Arc::new(GuardedState {
            storage,
            closed: AtomicBool::new(false),
            fault: Mutex::new(None),
        }))
    }

    /// Returns the first error, if one has occurred.
    pub(super) fn fault(&self) -> Option<StoreError> {
        self.fault_slot().clone()
    }

    /// Records `error` unless an earlier error exists, and returns the first error. All further I/O is
    /// rejected.
    pub(super) fn fail(&self, error: StoreError) -> StoreError {
        self.fault_slot().get_or_insert(error).clone()
    }

    fn fault_slot(&self) -> MutexGuard<'_, Option<StoreError>> {
        self.0.fault.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs one storage operation and records its error, if any. `what` describes the operation in the error
    /// message.
    fn at<T>(&self, what: &str, f: impl FnOnce(&dyn StorageBackend) -> Result<T, Error>) -> Result<T, Error> {
        if let Some(fault) = self.fault() {
            return Err(Error::other(fault));
        }
        if self.0.closed.load(Ordering::Acquire) {
            return Err(Error::new(ErrorKind::NotConnected, "the store is closed"));
        }
        f(&*self.0.storage).inspect_err(|error| {
            self.fail(classify(what, error));
        })
    }

    /// Returns the size of the storage, including the file header.
    pub(super) fn whole_len(&self) -> Result<u64, Error> {
        self.at("read the file size", |s| s.len())
    }

    /// Writes the file header of a new store.
    pub(super) fn found(&self, id: StoreId) -> Result<(), Error> {
        let mut header = [0; HEADER as usize];
        header[..16].copy_from_slice(MAGIC);
        header[16..32].copy_from_slice(&id.0);
        let sum = crc32c::crc32c(&header[..32]);
        header[32..36].copy_from_slice(&sum.to_le_bytes());
        self.at("allocate space for the Raft store", |s| s.set_len(HEADER))?;
        self.at("write the Raft store's header", |s| s.write(0, &header))
    }

    /// Verifies the file header, and returns the store ID and the newest valid commit marker. If neither
    /// marker is valid, returns an all-zero marker.
    pub(super) fn read_header(&self) -> Result<(StoreId, Mark), StoreError> {
        let mut header = [0; HEADER as usize];
        let read = self.at("read the Raft store's header", |s| s.read(0, &mut header));
        read.map_err(|e| self.fail(classify("read the Raft store's header", &e)))?;
        let sum = crc32c::crc32c(&header[..32]).to_le_bytes();
        if header[..16] != *MAGIC || header[32..36] != sum {
            let text = "the file is not a Tidegate Raft store, or its header is damaged";
            return Err(self.fail(StoreError::Corrupt(text.to_owned())));
        }
        let mut id = StoreId([0; 16]);
        id.0.copy_from_slice(&header[16..32]);
        let marks = MARKS.iter().filter_map(|at| {
            let at = *at as usize;
            unseal_mark(id, header[at..].first_chunk()?)
        });
        Ok((id, marks.max_by_key(|m| m.count).unwrap_or_default()))
    }

    /// Writes a commit marker, alternating between the two offsets.
    pub(super) fn write_mark(&self, id: StoreId, mark: &Mark) -> Result<(), Error> {
        let at = MARKS[(mark.count % 2) as usize];
        self.at("write to the file", |s| s.write(at, &seal_mark(id, mark)))
    }

    /// Flushes all previous writes to disk.
    pub(super) fn sync(&self) -> Result<(), Error> {
        self.at("sync the Raft store", |s| s.sync_data())
    }
}

fn seal_mark(id: StoreId, mark: &Mark) -> [u8; MARK] {
    let mut bytes = [0; MARK];
    bytes[..8].copy_from_slice(&mark.count.to_le_bytes());
    bytes[8..16].copy_from_slice(&mark.seq.to_le_bytes());
    bytes[16..24].copy_from_slice(&mark.commit.to_le_bytes());
    let sum = record::checksum(record::RecordPlace::Mark, 0, &[&id.0, &bytes[..24]]);
    bytes[24..].copy_from_slice(&sum);
    bytes
}

fn unseal_mark(id: StoreId, bytes: &[u8; MARK]) -> Option<Mark> {
    let word = |at: usize| bytes[at..].first_chunk().map(|b| u64::from_le_bytes(*b));
    let mark = Mark { count: word(0)?, seq: word(8)?, commit: word(16)? };
    (seal_mark(id, &mark) == *bytes).then_some(mark)
}

/// Classifies an I/O error as a full disk, corruption or another I/O failure, each of which needs a different
/// fix.
pub(super) fn classify(what: &str, error: &Error) -> StoreError {
    let text = format!("cannot {what}: {error}");
    match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge => StoreError::Full(text),
        ErrorKind::UnexpectedEof => StoreError::Corrupt(format!("{text} (the file is too short)")),
        ErrorKind::InvalidData => StoreError::Corrupt(text),
        _ => StoreError::Io(text),
    }
}

/// Presents the storage to redb without the file header. No locking is needed, because the file is already
/// locked.
impl StorageBackend for GuardedStorage {
    fn len(&self) -> Result<u64, Error> {
        let whole = self.whole_len()?;
        whole.checked_sub(HEADER).ok_or_else(|| Error::from(ErrorKind::UnexpectedEof))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), Error> {
        self.at("read the Raft store", |s| s.read(beyond(offset)?, out))
    }

    fn set_len(&self, len: u64) -> Result<(), Error> {
        self.at("resize the Raft store", |s| s.set_len(beyond(len)?))
    }

    fn sync_data(&self) -> Result<(), Error> {
        self.sync()
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), Error> {
        self.at("write the Raft store", |s| s.write(beyond(offset)?, data))
    }

    fn close(&self) -> Result<(), Error> {
        if self.0.closed.swap(true, Ordering::AcqRel) { Ok(()) } else { self.0.storage.close() }
    }
}

fn beyond(offset: u64) -> Result<u64, Error> {
    offset.checked_add(HEADER).ok_or_else(|| Error::from(ErrorKind::UnexpectedEof))
}
