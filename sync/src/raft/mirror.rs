//! The in-memory log tail and cluster state, which serve as the storage that raft-rs reads.
//!
//! raft-rs panics on some read errors, so the durable store is never read after it has been opened. The tail
//! stays small: compaction bounds its number of entries, and its size in bytes is bounded regardless of what
//! the store retains. Evicted entries appear compacted to raft-rs, and a peer that needs them receives a
//! snapshot.

use super::entry::{self, EntryError};
use super::open::{ReplicaOpenError, read_all, unusable};
use super::planted;
use super::snapshot::{snapshot, state_of};
use super::store::{Store, StoreBatch};
use crate::cluster::{ClusterState, NodeId};
use prost::Message as _;
use raft::eraftpb::{ConfState, Entry, Snapshot};
use raft::{Error, GetEntriesContext, RaftState, StorageError};
use std::collections::VecDeque;
use std::sync::Arc;

/// The in-memory tail of the Raft log, and the applied state.
pub(super) struct LogMirror {
    /// Index and term of the entry that precedes `entries`.
    base: (u64, u64),
    entries: VecDeque<Entry>,
    /// Total encoded length of `entries`.
    bytes: u64,
    /// The hard state and configuration loaded from the store. raft-rs reads them once, at startup.
    initial: RaftState,
    /// Length in bytes of the snapshot that was loaded at startup.
    pub(super) snapshot_length: u64,
    /// The applied cluster state, or `None` before the first snapshot.
    pub(super) state: Option<Arc<ClusterState>>,
    /// The Raft configuration that corresponds to `state`, or `None` while entries are being applied.
    pub(super) membership: Option<ConfState>,
}

impl LogMirror {
    /// Reads and validates the entire contents of a store.
    pub(super) fn load<S: Store>(store: &S, id: NodeId) -> Result<Self, ReplicaOpenError> {
        if id.0 == 0 {
            return Err(ReplicaOpenError::Config("the node ID must not be 0".to_owned()));
        }
        let (RaftState { mut hard_state, .. }, snapshot, entries) = read_all(store)?;
        let wrong = |what: String| Err(ReplicaOpenError::Inconsistent(what));
        planted::forget_vote(&mut hard_state);
        let (base, state) = match snapshot.get_metadata().index {
            0 if !entries.is_empty() => {
                return wrong("the Raft log has entries but no initial snapshot".to_owned());
            }
            0 => ((0, 0), None),
            index => {
                let state = state_of(&snapshot).map_err(|e| unusable(&e))?;
                ((index, snapshot.get_metadata().term), Some(Arc::new(state)))
            }
        };
        let mut last = base;
        for entry in &entries {
            if entry.index != last.0 + 1 || entry.term < last.1 {
                return wrong(format!(
                    "Raft log entry {} has an index or term that cannot follow entry {}",
                    entry.index, last.0
                ));
            }
            match entry::read(entry) {
                Err(EntryError::Newer(newer)) => return Err(ReplicaOpenError::Newer(newer)),
                Err(why) => {
                    return wrong(format!(
                        "cannot read Raft log entry {} (after entry {}): {why}",
                        entry.index, last.0
                    ));
                }
                Ok(_) => {}
            }
            last = (entry.index, entry.term);
        }
        // The commit index is written without a sync, so it may lag behind the snapshot. It must never be
        // beyond the end of the log.
        hard_state.commit = hard_state.commit.max(base.0);
        if hard_state.commit > last.0 {
            return wrong(format!(
                "Raft log entries are missing: entry {} was committed, but the Raft log ends at entry {}",
                hard_state.commit, last.0
            ));
        }
        if hard_state.term < last.1 {
            return wrong(format!(
                "the last Raft log entry has term {}, which is higher than the stored current term {}",
                last.1, hard_state.term
            ));
        }
        let conf_state = snapshot.get_metadata().get_conf_state().clone();
        Ok(LogMirror {
            base,
            bytes: length(&entries),
            entries: entries.into(),
            membership: Some(conf_state.clone()),
            initial: RaftState { hard_state, conf_state },
            snapshot_length: snapshot.data.len() as u64,
            state,
        })
    }

    /// Returns the index of the entry that precedes the first retained entry.
    pub(super) fn base(&self) -> u64 {
        self.base.0
    }

    /// Mirrors a batch that the store has just persisted.
    pub(super) fn take(&mut self, batch: &StoreBatch<'_>) {
        if let Some(snapshot) = batch.snapshot {
            let meta = snapshot.get_metadata();
            self.base = (meta.index, meta.term);
            self.entries.clear();
            self.bytes = 0;
        }
        if let Some(first) = batch.entries.first() {
            let gone = self.entries.drain((first.index - self.base.0 - 1) as usize..);
            self.bytes -= gone.map(|e| e.encoded_len() as u64).sum::<u64>();
            self.bytes += length(batch.entries);
            self.entries.extend(batch.entries.iter().cloned());
        }
    }

    /// Evicts entries up to and including `index`. A peer that needs them receives a snapshot instead.
    pub(super) fn forget(&mut self, index: u64) {
        while self.base.0 < index && self.forget_first() {}
    }

    /// Evicts the oldest entries until at most `bytes` bytes remain. Never evicts an entry that has not been
    /// applied.
    pub(super) fn shorten(&mut self, bytes: u64, applied: u64) {
        while self.bytes > bytes && self.base.0 < applied && self.forget_first() {}
    }

    fn forget_first(&mut self) -> bool {
        let Some(first) = self.entries.pop_front() else { return false };
        self.base = (first.index, first.term);
        self.bytes -= first.encoded_len() as u64;
        true
    }

    /// Returns the term of a retained entry or of the base entry, and `None` for any other index.
    pub(super) fn term_of(&self, index: u64) -> Option<u64> {
        match index.checked_sub(self.base.0)? {
            0 => Some(self.base.1),
            n => self.entries.get(n as usize - 1).map(|e| e.term),
        }
    }

    /// Builds a snapshot of the applied state. Returns `None` if there is no state yet, or while entries are
    /// being applied.
    pub(super) fn snapshot_now(&self) -> Option<Snapshot> {
        let (state, membership) = (self.state.as_ref()?, self.membership.as_ref()?);
        Some(snapshot(state, membership, self.term_of(state.applied)?))
    }
}

fn length(entries: &[Entry]) -> u64 {
    entries.iter().map(|e| e.encoded_len() as u64).sum()
}

impl raft::Storage for LogMirror {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(self.initial.clone())
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        let from = low.checked_sub(self.base.0 + 1).ok_or(Error::Store(StorageError::Compacted))? as usize;
        let to = high.saturating_sub(self.base.0 + 1) as usize;
        if to > self.entries.len() || from > to {
            return Err(Error::Store(StorageError::Unavailable));
        }
        let (limit, mut bytes) = (max_size.into().unwrap_or(u64::MAX), 0);
        let fits = |(n, entry): &(usize, &Entry)| {
            bytes += entry.encoded_len() as u64;
            *n == 0 || bytes <= limit
        };
        Ok(self.entries.range(from..to).enumerate().take_while(fits).map(|(_, e)| e.clone()).collect())
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        let error = if index < self.base.0 { StorageError::Compacted } else { StorageError::Unavailable };
        self.term_of(index).ok_or(Error::Store(error))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.base.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.base.0 + self.entries.len() as u64)
    }

    fn snapshot(&self, request_index: u64, _: u64) -> raft::Result<Snapshot> {
        let snapshot = self.snapshot_now().filter(|s| s.get_metadata().index >= request_index);
        snapshot.ok_or(Error::Store(StorageError::SnapshotTemporarilyUnavailable))
    }
}
