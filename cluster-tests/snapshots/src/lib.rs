//! Snapshots of the released interface, to which only additions are allowed.
//!
//! A test collects the current interface in a [`Snapshot`] and calls [`Snapshot::check`]. The recorded interface is in
//! `released/NAME.txt`, one subject per line: `subject: word word ...`. The files contain no prose and no Rust names.
#![forbid(unsafe_code)]

pub mod manual;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::path::{Path, PathBuf};

/// The words that the interface has for each subject.
pub type Entries = BTreeMap<String, BTreeSet<String>>;

/// One part of the interface as it is now.
#[derive(Debug)]
pub struct Snapshot {
    name: &'static str,
    entries: Entries,
}

impl Snapshot {
    /// Returns an empty snapshot that will be compared with `released/NAME.txt`.
    pub fn new(name: &'static str) -> Snapshot {
        Snapshot { name, entries: Entries::new() }
    }

    /// Adds a word, which must not contain spaces, to a subject.
    pub fn add(&mut self, subject: impl Display, word: impl Display) {
        self.entries.entry(subject.to_string()).or_default().insert(word.to_string());
    }

    /// Adds the encoding of a sample value, in hexadecimal.
    pub fn add_bytes(&mut self, subject: impl Display, bytes: &[u8]) {
        self.add(subject, bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>());
    }

    /// Compares the snapshot with its file. If `TIDEGATE_RECORD` is set, additions are written to the file.
    ///
    /// # Panics
    /// Panics if a recorded word is gone, or if an addition has not been recorded.
    pub fn check(self) {
        let is_recording: bool = std::env::var_os("TIDEGATE_RECORD").is_some();
        let released: Entries =
            if is_recording && !path(self.name).exists() { Entries::new() } else { read(self.name) };
        let removed: String = render(&difference(&released, &self.entries));
        assert!(removed.is_empty(), "the released interface ({}) has lost or changed:\n{removed}", self.name);
        let added: String = render(&difference(&self.entries, &released));
        if is_recording {
            std::fs::write(path(self.name), render(&self.entries)).expect("the snapshot is writable");
        } else {
            assert!(
                added.is_empty(),
                "run `make snapshots` to record these additions ({}):\n{added}",
                self.name
            );
        }
    }
}

/// Returns the recorded entries of a snapshot.
///
/// # Panics
/// Panics if the file is missing or malformed.
pub fn read(name: &str) -> Entries {
    let text: String =
        std::fs::read_to_string(path(name)).unwrap_or_else(|error| panic!("snapshot {name}: {error}"));
    let entry = |line: &str| {
        let (subject, words): (&str, &str) =
            line.split_once(": ").unwrap_or_else(|| panic!("snapshot {name}: {line}"));
        (subject.to_owned(), words.split(' ').map(str::to_owned).collect())
    };
    text.lines().map(entry).collect()
}

fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("released/{name}.txt"))
}

/// Returns the words of `all` that `others` does not have for the same subject.
fn difference(all: &Entries, others: &Entries) -> Entries {
    let only_here = |(subject, words): (&String, &BTreeSet<String>)| {
        (subject.clone(), others.get(subject).map_or_else(|| words.clone(), |theirs| words - theirs))
    };
    all.iter().map(only_here).filter(|(_, words)| !words.is_empty()).collect()
}

fn render(entries: &Entries) -> String {
    let line = |(subject, words): (&String, &BTreeSet<String>)| {
        format!("{subject}: {}\n", words.iter().map(String::as_str).collect::<Vec<&str>>().join(" "))
    };
    entries.iter().map(line).collect()
}
