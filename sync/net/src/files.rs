//! File helpers for secrets. Writes are atomic, and a secret is read only if other users have no access to
//! its file. The network thread hands its other tasks to another thread while it writes, because a disk can stall.

use crate::blocking::run_blocking;
use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use tidegate_util::files::{remove_durably, write_durably};

/// An error from reading or writing a state file.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error("cannot {operation} {}: {error}", .path.display())]
    Io {
        /// The operation that failed, such as `read` or `write`.
        operation: &'static str,
        path: PathBuf,
        error: io::Error,
    },
    /// Users other than the owner have access to the file or directory.
    #[error(
        "{} has mode {mode:03o}, which gives other users access: run `chmod {} {}`. If another user may \
         have read the contents, remove this node from the cluster and join it again",
        .path.display(), if *.is_directory { "700" } else { "600" }, .path.display()
    )]
    InsecureMode {
        path: PathBuf,
        mode: u32,
        /// True if `path` is a directory.
        is_directory: bool,
    },
    /// The file is larger than any valid state file.
    #[error("{} is too large for a Tidegate state file (the limit is {limit} bytes)", .path.display())]
    TooLarge {
        path: PathBuf,
        /// The maximum file size, in bytes.
        limit: u64,
    },
}

/// Maximum size of a file that [`read()`] accepts, in bytes.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// Returns [`FileError::InsecureMode`] if the group or other users have any permission on the file.
pub(crate) fn check_owner_only_permissions(path: &Path, metadata: &Metadata) -> Result<(), FileError> {
    let mode = metadata.permissions().mode() & 0o777;
    match mode & 0o077 {
        0 => Ok(()),
        _ => Err(FileError::InsecureMode { path: path.to_owned(), mode, is_directory: metadata.is_dir() }),
    }
}

/// Replaces a file atomically and durably.
pub(crate) fn write_atomic(path: &Path, bytes: &[u8], mode: u32) -> Result<(), FileError> {
    run_blocking(|| write_durably(path, bytes, mode)).map_err(|error| FileError::Io {
        operation: "write",
        path: path.to_owned(),
        error,
    })
}

/// Removes a file and syncs its directory. A missing file is not an error.
pub(crate) fn remove(path: &Path) -> Result<(), FileError> {
    run_blocking(|| remove_durably(path)).map_err(|error| FileError::Io {
        operation: "remove",
        path: path.to_owned(),
        error,
    })
}

/// Reads a file, or returns `None` if it does not exist.
///
/// # Errors
/// Fails on an I/O error, if the file is too large, or if `is_secret` is set and other users have access to
/// the file.
pub(crate) fn read(path: &Path, is_secret: bool) -> Result<Option<Vec<u8>>, FileError> {
    let io_error = |error| FileError::Io { operation: "read", path: path.to_owned(), error };
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file.map_err(io_error)?,
    };
    if is_secret {
        check_owner_only_permissions(path, &file.metadata().map_err(io_error)?)?;
    }
    let mut bytes = Vec::new();
    file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes).map_err(io_error)?;
    match bytes.len() as u64 > MAX_FILE_BYTES {
        true => Err(FileError::TooLarge { path: path.to_owned(), limit: MAX_FILE_BYTES }),
        false => Ok(Some(bytes)),
    }
}
