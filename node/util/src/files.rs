//! Replaces and removes state files. Readers see either the old or the new contents in full.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Replaces a file so that the new contents survive a power cut. The umask applies to `mode`. An error before the
/// final sync of the directory leaves the old file unchanged.
pub fn write_durably(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    replace(path, bytes, mode, File::sync_all)?;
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

/// Returns the path (`path` with `.new` appended) at which a file is written before it is renamed.
pub fn temporary_path(path: &Path) -> PathBuf {
    path.with_added_extension("new")
}

/// Syncs the parent directory of `path`, which makes a rename or removal durable.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(parent)?.sync_all()
}
