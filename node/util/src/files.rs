//! Replaces and removes state files. Readers see either the old or the new contents in full.

use crate::pending_writes::track;
use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The mode of a file whose permissions only the umask restricts.
pub const DEFAULT_MODE: u32 = 0o666;

/// Replaces a file so that the new contents survive a power cut. The umask applies to `mode`. An error before the
/// final sync of the directory leaves the old file unchanged.
pub fn write_durably(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    track(|| replace(path, bytes, mode, File::sync_all))?;
    sync_parent(path)
}

/// Like [`write_durably`] with the default mode, but first creates the file's directory if it is missing.
pub fn write_state_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    create_directory_durably(parent(path), 0o700)?;
    write_durably(path, bytes, DEFAULT_MODE)
}

/// Replaces a file that has no meaning after a reboot. If there is an `exact_mode`, the umask does not apply.
pub fn write_without_sync(path: &Path, bytes: &[u8], exact_mode: Option<u32>) -> io::Result<()> {
    replace(path, bytes, exact_mode.unwrap_or(DEFAULT_MODE), |file| {
        exact_mode.map_or(Ok(()), |mode| file.set_permissions(Permissions::from_mode(mode)))
    })
}

/// Removes a file so that it stays removed after a power cut. A missing file is not an error.
pub fn remove_durably(path: &Path) -> io::Result<()> {
    match track(|| fs::remove_file(path)) {
        Ok(()) => sync_parent(path),
        // On a read-only file system, the removal of a missing file fails with another error.
        Err(_) if path.symlink_metadata().is_err_and(|it| it.kind() == io::ErrorKind::NotFound) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Creates a directory unless the path exists. Missing parents get mode 0755.
pub fn create_directory_durably(path: &Path, mode: u32) -> io::Result<()> {
    if path.try_exists()? {
        return Ok(());
    }
    create_directory_durably(parent(path), 0o755)?;
    DirBuilder::new().recursive(true).mode(mode).create(path)?;
    sync_parent(path)
}

/// Writes a temporary file, calls `finish` on it, and renames it to `path`.
fn replace(path: &Path, bytes: &[u8], mode: u32, finish: impl Fn(&File) -> io::Result<()>) -> io::Result<()> {
    let temporary: PathBuf = temporary_path(path);
    let write = || {
        // A temporary file that an earlier attempt has left may have another mode.
        match fs::remove_file(&temporary) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let mut file: File = OpenOptions::new().write(true).create_new(true).mode(mode).open(&temporary)?;
        file.write_all(bytes)?;
        finish(&file)?;
        fs::rename(&temporary, path)
    };
    // The likely cause of an error is a full disk, so free the space.
    write().inspect_err(|_| drop(fs::remove_file(&temporary)))
}

/// Returns the path at which a file is written before it is renamed. The suffix is distinctive, because a file with
/// this name is overwritten, and backups are written among an operator's own files.
pub fn temporary_path(path: &Path) -> PathBuf {
    path.with_added_extension("tidegate-new")
}

/// Syncs the parent directory of `path`, which makes a rename or removal durable.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    track(|| File::open(parent(path))?.sync_all())
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
