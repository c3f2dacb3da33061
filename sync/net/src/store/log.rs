//! In-memory metadata of the Raft log, and validation of changes against it. Entry payloads are not kept in
//! memory.

use super::record::SnapshotState;
use prost::Message;
use raft::StorageError;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use std::collections::VecDeque;
use std::ops::RangeInclusive;
use tidegate_sync::raft::{StoreBatch, StoreError};

/// Metadata that mirrors the contents of the store file.
#[derive(Debug, Default)]
pub(super) struct StoredLog {
    pub(super) hard: HardState,
    pub(super) snapshot: SnapshotState,
    pub(super) conf_state: ConfState,
    /// The term of each entry, starting with the first entry after the snapshot.
    pub(super) terms: VecDeque<u64>,
}

/// A change that has been validated against the log.
#[derive(Debug)]
pub(super) struct CheckedChange<'a> {
    pub(super) snapshot: Option<(&'a Snapshot, SnapshotState)>,
    /// The indexes of the entries to remove.
    pub(super) remove: Option<RangeInclusive<u64>>,
    pub(super) entries: &'a [Entry],
    pub(super) hard: HardState,
    /// Index and term of the last entry after the change.
    pub(super) last: (u64, u64),
    /// True if the change must be synced to disk. False only if the change does no more than advance the
    /// commit index, which is safe to lose in a crash.
    pub(super) durable: bool,
}

impl StoredLog {
    pub(super) fn first(&self) -> u64 {
        self.snapshot.index + 1
    }

    /// Returns the index and term of the last entry, or of the snapshot if there are no entries.
    pub(super) fn last(&self) -> (u64, u64) {
        let term = self.terms.back().copied().unwrap_or(self.snapshot.term);
        (self.snapshot.index + self.terms.len() as u64, term)
    }

    pub(super) fn term(&self, index: u64) -> Result<u64, StorageError> {
        if index == self.snapshot.index {
            return Ok(self.snapshot.term);
        }
        let at = index.checked_sub(self.first()).ok_or(StorageError::Compacted)?;
        self.terms.get(at as usize).copied().ok_or(StorageError::Unavailable)
    }

    /// Checks that the log contains the entries `low..high`.
    pub(super) fn holds(&self, low: u64, high: u64) -> Result<(), StorageError> {
        match () {
            () if low < self.first() => Err(StorageError::Compacted),
            () if high > self.last().0 + 1 || low > high => Err(StorageError::Unavailable),
            () => Ok(()),
        }
    }

    /// Validates a batch against the log and returns the change to write. An inconsistent batch fails with
    /// `Corrupt`.
    pub(super) fn plan<'a>(&self, batch: &StoreBatch<'a>) -> Result<CheckedChange<'a>, StoreError> {
        let mut change = CheckedChange {
            snapshot: None,
            remove: None,
            entries: batch.entries,
            hard: batch.hard_state.cloned().unwrap_or_else(|| self.hard.clone()),
            last: self.last(),
            durable: batch.must_sync || !batch.entries.is_empty(),
        };
        if let Some(snapshot) = batch.snapshot {
            let state = snapshot_state(snapshot);
            if state.index <= self.snapshot.index || state.index < self.hard.commit {
                return Err(nonsense(format!(
                    "a snapshot at index {} would move the Raft log backwards",
                    state.index
                )));
            }
            change.hard.commit = change.hard.commit.max(state.index);
            change.hard.term = change.hard.term.max(state.term);
            change.last = (state.index, state.term);
            change.remove = (!self.terms.is_empty()).then(|| self.first()..=self.last().0);
            change.durable = true;
            change.snapshot = Some((snapshot, state));
        }
        if let Some(first) = batch.entries.first() {
            self.follows(first.index, &mut change)?;
        }
        for entry in batch.entries {
            let (index, term) = change.last;
            if entry.index != index + 1 || entry.term < term || entry.term > change.hard.term {
                return Err(nonsense(format!(
                    "Raft log entry {} of term {} cannot follow entry {index} of term {term}",
                    entry.index, entry.term
                )));
            }
            if entry.index <= self.hard.commit && self.term(entry.index).ok() != Some(entry.term) {
                return Err(nonsense(format!(
                    "Raft log entry {} is committed and cannot change",
                    entry.index
                )));
            }
            change.last = (entry.index, entry.term);
        }
        let (hard, was) = (&change.hard, &self.hard);
        if hard.term < was.term || hard.commit < was.commit || hard.commit > change.last.0 {
            let (term, commit, last) = (hard.term, hard.commit, change.last.0);
            return Err(nonsense(format!(
                "new data contradicts the saved data (details for a bug report: term {} to {term}, commit \
                 index {} to {commit}, last entry {last})",
                was.term, was.commit
            )));
        }
        change.durable |= hard.term != was.term || hard.vote != was.vote;
        Ok(change)
    }

    /// Checks that entries can be written starting at `index`, and records in `change` which existing entries
    /// must be truncated.
    fn follows(&self, index: u64, change: &mut CheckedChange<'_>) -> Result<(), StoreError> {
        let (last, _) = change.last;
        if index == last + 1 {
            return Ok(());
        }
        if change.snapshot.is_some() || index < self.first() || index > last + 1 {
            return Err(nonsense(format!(
                "entries starting at index {index} cannot be appended to a Raft log that ends at index {last}"
            )));
        }
        change.remove = Some(index..=last);
        change.last = (index - 1, self.term(index - 1).map_err(|e| nonsense(e.to_string()))?);
        Ok(())
    }

    /// Validates a snapshot that will replace the start of the log. Returns `None` if the stored snapshot is
    /// at least as recent.
    pub(super) fn plan_compaction<'a>(
        &self,
        snapshot: &'a Snapshot,
    ) -> Result<Option<CheckedChange<'a>>, StoreError> {
        let state = snapshot_state(snapshot);
        if state.index <= self.snapshot.index {
            return Ok(None);
        }
        if state.index > self.hard.commit || self.term(state.index).ok() != Some(state.term) {
            let (index, commit) = (state.index, self.hard.commit);
            return Err(nonsense(format!(
                "a snapshot at index {index} does not match the Raft log, which is committed up to index {commit}"
            )));
        }
        Ok(Some(CheckedChange {
            remove: Some(self.first()..=state.index),
            snapshot: Some((snapshot, state)),
            entries: &[],
            hard: self.hard.clone(),
            last: self.last(),
            durable: true,
        }))
    }

    /// Applies a change to the in-memory metadata.
    pub(super) fn take(&mut self, change: CheckedChange<'_>) {
        if let Some(remove) = change.remove {
            // The range is a prefix of the log, a suffix or the entire log.
            let (from, to) = (remove.start() - self.first(), remove.end() + 1 - self.first());
            self.terms.drain(from as usize..to as usize);
        }
        if let Some((snapshot, state)) = change.snapshot {
            self.snapshot = state;
            self.conf_state = snapshot.get_metadata().get_conf_state().clone();
        }
        self.terms.extend(change.entries.iter().map(|e| e.term));
        self.hard = change.hard;
    }
}

fn snapshot_state(snapshot: &Snapshot) -> SnapshotState {
    let meta = snapshot.get_metadata();
    SnapshotState {
        index: meta.index,
        term: meta.term,
        conf_state: meta.get_conf_state().encode_to_vec(),
        bytes: snapshot.data.len() as u64,
    }
}

fn nonsense(text: String) -> StoreError {
    StoreError::Corrupt(format!("inconsistent write: {text}"))
}
