//! Hooks that inject bugs into Raft for testing, collected here to keep the other modules readable. In
//! production builds, the hooks compile to nothing.

use super::store::{Store, StoreBatch, StoreError};
use raft::eraftpb::{Entry, HardState, Snapshot};
use tidegate_dataplane::planted::{Fault, is_planted};

/// Injects [`Fault::VoteForgotten`] if enabled: clears the vote that was loaded from the store.
pub(super) fn forget_vote(hard_state: &mut HardState) {
    if is_planted(Fault::VoteForgotten) {
        hard_state.vote = 0;
    }
}

/// Wraps a member's store to inject [`Fault::AckBeforeFsync`]. If that fault is enabled, each batch is
/// reported as written but is delayed until the next write.
pub(super) struct MemberStore<S> {
    pub(super) inner: S,
    held_back: Option<HeldBatch>,
}

struct HeldBatch {
    snapshot: Option<Snapshot>,
    entries: Vec<Entry>,
    hard_state: Option<HardState>,
    must_sync: bool,
}

impl<S: Store> MemberStore<S> {
    pub(super) fn new(store: S) -> Self {
        MemberStore { inner: store, held_back: None }
    }

    /// Calls [`Store::persist`]. If the fault is enabled, writes the previous batch instead and holds this
    /// one back.
    pub(super) fn persist(&mut self, batch: &StoreBatch<'_>) -> Result<(), StoreError> {
        if !is_planted(Fault::AckBeforeFsync) {
            return self.inner.persist(batch);
        }
        self.write_held()?;
        self.held_back = Some(HeldBatch {
            snapshot: batch.snapshot.cloned(),
            entries: batch.entries.to_vec(),
            hard_state: batch.hard_state.cloned(),
            must_sync: batch.must_sync,
        });
        Ok(())
    }

    /// Writes any batch that is held back, then calls [`Store::compact`].
    pub(super) fn compact(&mut self, snapshot: &Snapshot) -> Result<(), StoreError> {
        self.write_held()?;
        self.inner.compact(snapshot)
    }

    /// Writes any batch that is held back, then calls [`Store::flush`].
    pub(super) fn flush(&mut self) -> Result<(), StoreError> {
        self.write_held()?;
        self.inner.flush()
    }

    fn write_held(&mut self) -> Result<(), StoreError> {
        let Some(HeldBatch { snapshot, entries, hard_state, must_sync }) = self.held_back.take() else {
            return Ok(());
        };
        let (snapshot, hard_state) = (snapshot.as_ref(), hard_state.as_ref());
        self.inner.persist(&StoreBatch { snapshot, entries: &entries, hard_state, must_sync })
    }
}
