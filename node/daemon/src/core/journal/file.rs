//! Stores events on disk as JSON lines in two files. When the newer file is full, it replaces the older one.
//! Events about lists, blocks and schedules have their own two files.
//!
//! The file is reopened for each event. Events are rare, and this leaves no cached state for a full disk or
//! an operator to invalidate. There is no fsync, so events survive a process crash but not necessarily a
//! machine crash.

use super::retention::is_frequent_event;
use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use tidegate_api::EventInfo;
use tidegate_config::JOURNAL_FILE_NAMES;

/// Maximum size of each file.
pub(super) const JOURNAL_FILE_BYTES_MAX: u64 = 1 << 20;
/// A line with an event number or timestamp of at least this value is treated as corrupt.
const IMPLAUSIBLE_NUMBER_OR_TIMESTAMP_MIN: u64 = 1 << 53;

/// Paths of the journal files, in the order of [`JOURNAL_FILE_NAMES`].
pub(super) struct JournalFiles([[PathBuf; 2]; 2]);

impl JournalFiles {
    pub(super) fn in_directory(directory: &Path) -> JournalFiles {
        JournalFiles(JOURNAL_FILE_NAMES.map(|names| names.map(|name| directory.join(name))))
    }

    /// Returns all readable events, oldest first, and the number of corrupt lines.
    pub(super) fn read_events_counting_corrupt_lines(&self) -> io::Result<(Vec<EventInfo>, usize)> {
        let (mut events, mut corrupt_lines) = (Vec::new(), 0);
        for path in self.0.as_flattened() {
            let mut text = Vec::new();
            match File::open(path) {
                Ok(file) => file.take(2 * JOURNAL_FILE_BYTES_MAX).read_to_end(&mut text)?,
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                Err(error) => return Err(error),
            };
            for line in text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()) {
                match serde_json::from_slice::<EventInfo>(line) {
                    Ok(event)
                        if event.sequence_number.max(event.at_unix_ms)
                            < IMPLAUSIBLE_NUMBER_OR_TIMESTAMP_MIN =>
                    {
                        events.push(event)
                    }
                    _ => corrupt_lines += 1,
                }
            }
        }
        events.sort_by_key(|event| event.sequence_number);
        Ok((events, corrupt_lines))
    }

    /// Appends an event, rotating the files if needed.
    pub(super) fn append(&self, event: &EventInfo) -> io::Result<()> {
        let mut line = serde_json::to_vec(event)?;
        line.push(b'\n');
        let [rotated_path, current_path] = &self.0[usize::from(is_frequent_event(event))];
        let (mut file, mut length) = open_for_append(current_path)?;
        if length + line.len() as u64 >= JOURNAL_FILE_BYTES_MAX {
            std::fs::rename(current_path, rotated_path)?;
            (file, length) = open_for_append(current_path)?;
        }
        if length > 0 && !ends_with_newline(&file, length)? {
            // The last line was truncated by SIGKILL or a full disk. Start a new line to keep this event
            // readable.
            line.insert(0, b'\n');
        }
        file.write_all(&line)
    }
}

fn open_for_append(path: &Path) -> io::Result<(File, u64)> {
    let file = OpenOptions::new().read(true).append(true).create(true).mode(0o600).open(path)?;
    let length = file.metadata()?.len();
    Ok((file, length))
}

fn ends_with_newline(file: &File, length: u64) -> io::Result<bool> {
    let mut last = [0];
    file.read_exact_at(&mut last, length - 1)?;
    Ok(last == *b"\n")
}
