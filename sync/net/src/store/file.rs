//! The file backend of the Raft store.

use super::RaftStore;
use super::storage::classify_io_error;
use crate::files;
use redb::StorageBackend;
use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use tidegate_sync::cluster::StoreId;
use tidegate_sync::raft::StoreError;
use tidegate_util::files::{sync_parent, temporary_path};
use tidegate_util::pending_writes::track;

const MIN_FREE_BYTES_TO_REOPEN: u64 = 1 << 20;
/// The usual block size, and so the size of the smallest hole.
const REWRITE_CHUNK_BYTES: usize = 4_096;

/// An error from creating, opening or locking a store file.
#[derive(Debug, thiserror::Error)]
pub enum StoreOpenError {
    /// An I/O error occurred on the file.
    #[error("{}: {error}", .path.display())]
    File { path: PathBuf, error: io::Error },
    /// Other users have access to the file.
    #[error(transparent)]
    InsecureMode(#[from] files::FileError),
    /// Another process has locked the file.
    #[error("{}: the Raft store is locked, because another process has this store open. \
             Stop the daemon that uses this directory", .0.display())]
    Locked(PathBuf),
    /// The store's contents could not be read or written, or are corrupt.
    #[error("{}: {error}. To fix this, {}", .path.display(), suggested_fix(.error))]
    Store { path: PathBuf, error: StoreError },
}

/// Returns instructions for the operator on how to fix a store error.
pub fn suggested_fix(error: &StoreError) -> &'static str {
    match error {
        StoreError::Full(_) => "free up disk space, then restart the daemon",
        StoreError::Io(_) => "check the disk, then restart the daemon",
        StoreError::Corrupt(_) => {
            "remove this node (run `tidegate cluster remove` on another node), move its cluster directory \
             (`cluster.directory` in node.toml) aside, copy any `services*` files into a new one, and join again \
             with a new token"
        }
    }
}

impl RaftStore {
    /// Creates an empty store file with mode 0600. The file is initialised under a temporary name and then
    /// renamed to `path`. Fails if `path` already exists.
    pub fn create_file(path: &Path, id: StoreId) -> Result<RaftStore, StoreOpenError> {
        let io_error = |error| StoreOpenError::File { path: path.to_owned(), error };
        if path.try_exists().map_err(io_error)? {
            return Err(io_error(io::Error::from(io::ErrorKind::AlreadyExists)));
        }
        let temporary_path = temporary_path(path);
        // Remove any temporary file left by an interrupted attempt.
        match std::fs::remove_file(&temporary_path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(io_error(error)),
            _ => {}
        }
        let mut options = OpenOptions::new();
        let file = options
            .read(true)
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&temporary_path)
            .map_err(io_error)?;
        try_lock_exclusive(&file, &temporary_path)?;
        let storage = FileStorage { file };
        let store = RaftStore::create(storage, id)
            .map_err(|error| StoreOpenError::Store { path: path.to_owned(), error })?;
        std::fs::rename(&temporary_path, path).and_then(|()| sync_parent(path)).map_err(io_error)?;
        Ok(store)
    }

    /// Locks and opens an existing store file.
    pub fn open_file(path: &Path) -> Result<RaftStore, StoreOpenError> {
        let file = Self::lock_file(path)?;
        RaftStore::open(FileStorage { file })
            .map_err(|error| StoreOpenError::Store { path: path.to_owned(), error })
    }

    /// Reopens a store after its disk was full. `file` comes from [`RaftStore::lock_file`], and keeps the lock.
    ///
    /// After a failed sync, the page cache can hold data that the disk does not, and that no later sync writes.
    /// The whole file is therefore written and synced again before any of it is used.
    pub fn reopen_after_full_disk(file: &File) -> Result<RaftStore, StoreError> {
        let io_error = |error: io::Error| classify_io_error("rewrite the Raft store", &error);
        let disk = rustix::fs::fstatvfs(file).map_err(|error| io_error(error.into()))?;
        if disk.f_bavail.saturating_mul(disk.f_frsize) < MIN_FREE_BYTES_TO_REOPEN {
            return Err(io_error(io::ErrorKind::StorageFull.into()));
        }
        let storage = FileStorage { file: file.try_clone().map_err(io_error)? };
        rewrite_in_place(&storage).map_err(io_error)?;
        RaftStore::open(storage)
    }

    /// Locks a store file without reading it. No daemon can use the store while the returned file is open.
    pub fn lock_file(path: &Path) -> Result<File, StoreOpenError> {
        let io_error = |error| StoreOpenError::File { path: path.to_owned(), error };
        let file = OpenOptions::new().read(true).write(true).open(path).map_err(io_error)?;
        files::check_owner_only_permissions(path, &file.metadata().map_err(io_error)?)?;
        try_lock_exclusive(&file, path)?;
        Ok(file)
    }
}

fn rewrite_in_place(storage: &FileStorage) -> io::Result<()> {
    let (length, mut buffer) = (storage.len()?, vec![0; REWRITE_CHUNK_BYTES]);
    for offset in (0..length).step_by(REWRITE_CHUNK_BYTES) {
        let chunk: &mut [u8] = &mut buffer[..REWRITE_CHUNK_BYTES.min((length - offset) as usize)];
        storage.read(offset, chunk)?;
        // Writing the holes would use up the space that has just been freed.
        let is_hole = || match rustix::fs::seek(&storage.file, rustix::fs::SeekFrom::Data(offset)) {
            Ok(data) => data >= offset + chunk.len() as u64,
            Err(error) => error == rustix::io::Errno::NXIO,
        };
        if chunk.iter().any(|byte| *byte != 0) || !is_hole() {
            storage.write(offset, chunk)?;
        }
    }
    storage.sync_data()
}

fn try_lock_exclusive(file: &File, path: &Path) -> Result<(), StoreOpenError> {
    file.try_lock().map_err(|error| match error {
        TryLockError::WouldBlock => StoreOpenError::Locked(path.to_owned()),
        TryLockError::Error(error) => StoreOpenError::File { path: path.to_owned(), error },
    })
}

/// A redb storage backend on a locked file.
#[derive(Debug)]
pub struct FileStorage {
    file: File,
}

impl StorageBackend for FileStorage {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(out, offset)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        track(|| self.file.set_len(len))
    }

    fn sync_data(&self) -> io::Result<()> {
        track(|| self.file.sync_data())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        track(|| self.file.write_all_at(data, offset))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn rewrite_keeps_the_holes() {
        let storage = FileStorage { file: tempfile::tempfile().unwrap() };
        storage.set_len(8 << 20).unwrap();
        storage.write(3 << 20, b"data").unwrap();
        storage.sync_data().unwrap();
        let blocks = storage.file.metadata().unwrap().blocks();
        rewrite_in_place(&storage).unwrap();
        assert_eq!(storage.file.metadata().unwrap().blocks(), blocks);
    }
}
