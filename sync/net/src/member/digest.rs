//! Caches the digest of the cluster state for node reports.
//!
//! The digest covers every text and list in the state, and the thread that serves the request also carries
//! Raft messages and session records. The digest is therefore computed on a blocking thread, and only once
//! per state.

use std::sync::{Arc, Weak};
use tidegate_sync::cluster::ClusterState;
use tokio::sync::Mutex;

/// The most recent digest and the state from which it was computed.
#[derive(Default)]
pub(crate) struct LastDigest(Mutex<(Weak<ClusterState>, [u8; 32])>);

impl LastDigest {
    /// Returns [`ClusterState::digest`] for `state`, from the cache if possible. Concurrent calls are
    /// serialised.
    pub(crate) async fn of(&self, state: &Arc<ClusterState>) -> [u8; 32] {
        self.by(state, ClusterState::digest).await
    }

    async fn by(&self, state: &Arc<ClusterState>, compute: fn(&ClusterState) -> [u8; 32]) -> [u8; 32] {
        let mut last = self.0.lock().await;
        let this = Arc::downgrade(state);
        if !last.0.ptr_eq(&this) {
            let held = state.clone();
            let computed = tokio::task::spawn_blocking(move || compute(&held)).await;
            // A runtime that is shutting down cannot spawn a blocking task, so compute the digest here in
            // that case.
            *last = (this, computed.unwrap_or_else(|_| compute(state)));
        }
        last.1
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;
    use tidegate_sync::cluster::{ClusterId, Founding, StoreId};

    thread_local!(static IS_ASKED: Cell<bool> = const { Cell::new(false) });

    /// Fails if the digest is computed on the calling thread, computed twice for one state, or reused for a
    /// different state.
    #[tokio::test]
    async fn a_digest_is_computed_elsewhere_and_once_for_each_state() {
        let mut state = Arc::new(ClusterState::founded(Founding {
            cluster: ClusterId([7; 16]),
            name: "edge".to_owned(),
            node: "a".to_owned(),
            addresses: Vec::new(),
            store: StoreId([1; 16]),
            key_sha256: [1; 32],
            not_after_unix_s: 0,
            by: "root".to_owned(),
            at_unix_ms: 1_000,
            policy: None,
        }));
        IS_ASKED.set(true);
        let last = LastDigest::default();
        assert_eq!(last.by(&state, |_| [1 + u8::from(IS_ASKED.get()); 32]).await, [1; 32]);
        assert_eq!(last.by(&state, |_| [3; 32]).await, [1; 32]);
        Arc::make_mut(&mut state).pass(1);
        assert_eq!(last.of(&state).await, state.digest());
    }
}
