//! Hooks that inject bugs into Raft for testing, collected here to keep the other modules readable. In
//! production builds, the hooks compile to nothing.

use super::store::{RaftLogStore, StoreBatch, StoreError};
use raft::eraftpb::{Entry, HardState, Snapshot};
use tidegate_dataplane::injected_bug::{InjectedBug, is_injected};

/// Injects [`InjectedBug::VoteForgotten`] if enabled: clears the vote that was loaded from the store.
pub(super) fn inject_forgotten_vote(hard_state: &mut HardState) {
    if is_injected(InjectedBug::VoteForgotten) {
        hard_state.vote = 0;
    }
}

/// Wraps a member's store to inject [`InjectedBug::AckBeforeFsync`]. If that bug is enabled, each batch is
/// reported as written but is delayed until the next write.
pub(super) struct BugInjectingStore<S> {
    pub(super) inner: S,
    delayed_batch: Option<DelayedBatch>,
}

struct DelayedBatch {
    snapshot: Option<Snapshot>,
    entries: Vec<Entry>,
    hard_state: Option<HardState>,
    must_sync: bool,
}

impl<S: RaftLogStore> BugInjectingStore<S> {
    pub(super) fn new(store: S) -> Self {
        BugInjectingStore { inner: store, delayed_batch: None }
    }

    /// Calls [`RaftLogStore::persist`]. If the bug is enabled, writes the previous batch instead and holds this
    /// one back.
    pub(super) fn persist(&mut self, batch: &StoreBatch<'_>) -> Result<(), StoreError> {
        if !is_injected(InjectedBug::AckBeforeFsync) {
            return self.inner.persist(batch);
        }
        self.write_delayed_batch()?;
        self.delayed_batch = Some(DelayedBatch {
            snapshot: batch.snapshot.cloned(),
            entries: batch.entries.to_vec(),
            hard_state: batch.hard_state.cloned(),
            must_sync: batch.must_sync,
        });
        Ok(())
    }

    /// Writes any batch that is held back, then calls [`RaftLogStore::compact`].
    pub(super) fn compact(&mut self, snapshot: &Snapshot) -> Result<(), StoreError> {
        self.write_delayed_batch()?;
        self.inner.compact(snapshot)
    }

    /// Writes any batch that is held back, then calls [`RaftLogStore::flush`].
    pub(super) fn flush(&mut self) -> Result<(), StoreError> {
        self.write_delayed_batch()?;
        self.inner.flush()
    }

    fn write_delayed_batch(&mut self) -> Result<(), StoreError> {
        let Some(DelayedBatch { snapshot, entries, hard_state, must_sync }) = self.delayed_batch.take()
        else {
            return Ok(());
        };
        let (snapshot, hard_state) = (snapshot.as_ref(), hard_state.as_ref());
        self.inner.persist(&StoreBatch { snapshot, entries: &entries, hard_state, must_sync })
    }
}
