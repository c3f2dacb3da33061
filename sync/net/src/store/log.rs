//! In-memory metadata of the Raft log, and validation of changes against it. Entry payloads are not kept in
//! memory.

use super::record::SnapshotInfo;
use prost::Message;
use raft::StorageError;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use std::collections::VecDeque;
use std::ops::RangeInclusive;
use tidegate_sync::raft::{StoreBatch, StoreError};

/// Metadata that mirrors the contents of the store file.
#[derive(Debug, Default)]
pub(super) struct LogMetadata {
    pub(super) hard_state: HardState,
    pub(super) snapshot: SnapshotInfo,
    pub(super) conf_state: ConfState,
    /// The term of each entry, starting with the first entry after the snapshot.
    pub(super) entry_terms: VecDeque<u64>,
}

/// A change that has been validated against the log.
#[derive(Debug)]
pub(super) struct ValidatedLogChange<'a> {
    pub(super) snapshot: Option<(&'a Snapshot, SnapshotInfo)>,
    /// The indexes of the entries to remove.
    pub(super) indexes_to_remove: Option<RangeInclusive<u64>>,
    pub(super) entries: &'a [Entry],
    pub(super) hard_state: HardState,
    /// Index and term of the last entry after the change.
    pub(super) last_index_and_term: (u64, u64),
    /// True if the change must be synced to disk. False only if the change does no more than advance the
    /// commit index, which is safe to lose in a crash.
    pub(super) needs_fsync: bool,
}

impl LogMetadata {
    pub(super) fn first_index(&self) -> u64 {
        self.snapshot.index + 1
    }

    /// Returns the index and term of the last entry, or of the snapshot if there are no entries.
    pub(super) fn last_index_and_term(&self) -> (u64, u64) {
        let term = self.entry_terms.back().copied().unwrap_or(self.snapshot.term);
        (self.snapshot.index + self.entry_terms.len() as u64, term)
    }

    pub(super) fn term(&self, index: u64) -> Result<u64, StorageError> {
        if index == self.snapshot.index {
            return Ok(self.snapshot.term);
        }
        let offset = index.checked_sub(self.first_index()).ok_or(StorageError::Compacted)?;
        self.entry_terms.get(offset as usize).copied().ok_or(StorageError::Unavailable)
    }

    /// Checks that the log contains the entries `low..high`.
    pub(super) fn check_contains_entries(&self, low: u64, high: u64) -> Result<(), StorageError> {
        match () {
            () if low < self.first_index() => Err(StorageError::Compacted),
            () if high > self.last_index_and_term().0 + 1 || low > high => Err(StorageError::Unavailable),
            () => Ok(()),
        }
    }

    /// Validates a batch against the log and returns the change to write. An inconsistent batch fails with
    /// `Corrupt`.
    pub(super) fn validate_batch<'a>(
        &self,
        batch: &StoreBatch<'a>,
    ) -> Result<ValidatedLogChange<'a>, StoreError> {
        let mut change = ValidatedLogChange {
            snapshot: None,
            indexes_to_remove: None,
            entries: batch.entries,
            hard_state: batch.hard_state.cloned().unwrap_or_else(|| self.hard_state.clone()),
            last_index_and_term: self.last_index_and_term(),
            needs_fsync: batch.must_sync || !batch.entries.is_empty(),
        };
        if let Some(snapshot) = batch.snapshot {
            let state = snapshot_info(snapshot);
            if state.index <= self.snapshot.index || state.index < self.hard_state.commit {
                return Err(inconsistent_write_error(format!(
                    "a snapshot at index {} would move the Raft log backwards",
                    state.index
                )));
            }
            change.hard_state.commit = change.hard_state.commit.max(state.index);
            change.hard_state.term = change.hard_state.term.max(state.term);
            change.last_index_and_term = (state.index, state.term);
            change.indexes_to_remove =
                (!self.entry_terms.is_empty()).then(|| self.first_index()..=self.last_index_and_term().0);
            change.needs_fsync = true;
            change.snapshot = Some((snapshot, state));
        }
        if let Some(first_entry) = batch.entries.first() {
            self.validate_append(first_entry.index, &mut change)?;
        }
        for entry in batch.entries {
            let (index, term) = change.last_index_and_term;
            if entry.index != index + 1 || entry.term < term || entry.term > change.hard_state.term {
                return Err(inconsistent_write_error(format!(
                    "Raft log entry {} of term {} cannot follow entry {index} of term {term}",
                    entry.index, entry.term
                )));
            }
            if entry.index <= self.hard_state.commit && self.term(entry.index).ok() != Some(entry.term) {
                return Err(inconsistent_write_error(format!(
                    "Raft log entry {} is committed and cannot change",
                    entry.index
                )));
            }
            change.last_index_and_term = (entry.index, entry.term);
        }
        let (hard_state, previous) = (&change.hard_state, &self.hard_state);
        if hard_state.term < previous.term
            || hard_state.commit < previous.commit
            || hard_state.commit > change.last_index_and_term.0
        {
            let (term, commit, last_index) =
                (hard_state.term, hard_state.commit, change.last_index_and_term.0);
            return Err(inconsistent_write_error(format!(
                "new data contradicts the saved data (details for a bug report: term {} to {term}, commit \
                 index {} to {commit}, last entry {last_index})",
                previous.term, previous.commit
            )));
        }
        change.needs_fsync |= hard_state.term != previous.term || hard_state.vote != previous.vote;
        Ok(change)
    }

    /// Checks that entries can be written starting at `index`, and records in `change` which existing entries
    /// must be truncated.
    fn validate_append(&self, index: u64, change: &mut ValidatedLogChange<'_>) -> Result<(), StoreError> {
        let (last_index, _) = change.last_index_and_term;
        if index == last_index + 1 {
            return Ok(());
        }
        if change.snapshot.is_some() || index < self.first_index() || index > last_index + 1 {
            return Err(inconsistent_write_error(format!(
                "entries starting at index {index} cannot be appended to a Raft log that ends at index {last_index}"
            )));
        }
        change.indexes_to_remove = Some(index..=last_index);
        change.last_index_and_term =
            (index - 1, self.term(index - 1).map_err(|e| inconsistent_write_error(e.to_string()))?);
        Ok(())
    }

    /// Validates a snapshot that will replace the start of the log. Returns `None` if the stored snapshot is
    /// at least as recent.
    pub(super) fn validate_compaction<'a>(
        &self,
        snapshot: &'a Snapshot,
    ) -> Result<Option<ValidatedLogChange<'a>>, StoreError> {
        let state = snapshot_info(snapshot);
        if state.index <= self.snapshot.index {
            return Ok(None);
        }
        if state.index > self.hard_state.commit || self.term(state.index).ok() != Some(state.term) {
            let (index, commit) = (state.index, self.hard_state.commit);
            return Err(inconsistent_write_error(format!(
                "a snapshot at index {index} does not match the Raft log, which is committed up to index {commit}"
            )));
        }
        Ok(Some(ValidatedLogChange {
            indexes_to_remove: Some(self.first_index()..=state.index),
            snapshot: Some((snapshot, state)),
            entries: &[],
            hard_state: self.hard_state.clone(),
            last_index_and_term: self.last_index_and_term(),
            needs_fsync: true,
        }))
    }

    /// Applies a change to the in-memory metadata.
    pub(super) fn apply_change(&mut self, change: ValidatedLogChange<'_>) {
        if let Some(remove_range) = change.indexes_to_remove {
            // The range is a prefix of the log, a suffix or the entire log.
            let (from, to) =
                (remove_range.start() - self.first_index(), remove_range.end() + 1 - self.first_index());
            self.entry_terms.drain(from as usize..to as usize);
        }
        if let Some((snapshot, state)) = change.snapshot {
            self.snapshot = state;
            self.conf_state = snapshot.get_metadata().get_conf_state().clone();
        }
        self.entry_terms.extend(change.entries.iter().map(|e| e.term));
        self.hard_state = change.hard_state;
    }
}

fn snapshot_info(snapshot: &Snapshot) -> SnapshotInfo {
    let meta = snapshot.get_metadata();
    SnapshotInfo {
        index: meta.index,
        term: meta.term,
        conf_state: meta.get_conf_state().encode_to_vec(),
        size_bytes: snapshot.data.len() as u64,
    }
}

fn inconsistent_write_error(text: String) -> StoreError {
    StoreError::Corrupt(format!("inconsistent write: {text}"))
}
