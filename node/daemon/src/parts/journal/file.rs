//! Stores events on disk as JSON lines in two files. When the newer file is full, it replaces the older one.
//!
//! The file is reopened for each event. Events are rare, and this leaves no cached state for a full disk or
//! an operator to invalidate. There is no fsync, so events survive a process crash but not necessarily a
//! machine crash.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use tidegate_api::EventShow;

/// Maximum size of each file.
pub(super) const BYTES_MAX: u64 = 1 << 20;
/// A line with an event number or timestamp of at least this value is treated as corrupt.
const NUMBER_MAX: u64 = 1 << 53;

/// Paths of the two journal files.
pub(super) struct Files {
    newer: PathBuf,
    older: PathBuf,
}

impl Files {
    pub(super) fn in_directory(directory: &Path) -> Files {
        Files { newer: directory.join("events.jsonl"), older: directory.join("events.1.jsonl") }
    }

    /// Returns all readable events, oldest first, and the number of corrupt lines.
    pub(super) fn read(&self) -> io::Result<(Vec<EventShow>, usize)> {
        let (mut events, mut damaged) = (Vec::new(), 0);
        for path in [&self.older, &self.newer] {
            let mut text = Vec::new();
            match File::open(path) {
                Ok(file) => file.take(2 * BYTES_MAX).read_to_end(&mut text)?,
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                Err(error) => return Err(error),
            };
            for line in text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()) {
                match serde_json::from_slice::<EventShow>(line) {
                    Ok(event) if event.number.max(event.at_unix_ms) < NUMBER_MAX => events.push(event),
                    _ => damaged += 1,
                }
            }
        }
        Ok((events, damaged))
    }

    /// Appends an event, rotating the files if needed.
    pub(super) fn append(&self, event: &EventShow) -> io::Result<()> {
        let mut line = serde_json::to_vec(event)?;
        line.push(b'\n');
        let (mut file, mut length) = self.open()?;
        if length + line.len() as u64 >= BYTES_MAX {
            std::fs::rename(&self.newer, &self.older)?;
            (file, length) = self.open()?;
        }
        if length > 0 && !ends_a_line(&file, length)? {
            // The last line was truncated by SIGKILL or a full disk. Start a new line to keep this event
            // readable.
            line.insert(0, b'\n');
        }
        file.write_all(&line)
    }

    fn open(&self) -> io::Result<(File, u64)> {
        let file = OpenOptions::new().read(true).append(true).create(true).mode(0o600).open(&self.newer)?;
        let length = file.metadata()?.len();
        Ok((file, length))
    }
}

fn ends_a_line(file: &File, length: u64) -> io::Result<bool> {
    let mut last = [0];
    file.read_exact_at(&mut last, length - 1)?;
    Ok(last == *b"\n")
}
