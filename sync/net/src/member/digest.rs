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
pub(crate) struct StateDigestCache(Mutex<(Weak<ClusterState>, [u8; 32])>);

impl StateDigestCache {
    /// Returns [`ClusterState::digest`] for `state`, from the cache if possible. Concurrent calls are
    /// serialised.
    pub(crate) async fn get(&self, state: &Arc<ClusterState>) -> [u8; 32] {
        self.get_or_compute(state, ClusterState::digest).await
    }

    async fn get_or_compute(
        &self,
        state: &Arc<ClusterState>,
        compute: fn(&ClusterState) -> [u8; 32],
    ) -> [u8; 32] {
        let mut last = self.0.lock().await;
        let state_ref = Arc::downgrade(state);
        if !last.0.ptr_eq(&state_ref) {
            let task_state = state.clone();
            let computed = tokio::task::spawn_blocking(move || compute(&task_state)).await;
            // A runtime that is shutting down cannot spawn a blocking task, so compute the digest here in
            // that case.
            *last = (state_ref, computed.unwrap_or_else(|_| compute(state)));
        }
        last.1
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;
    use tidegate_sync::cluster::{BootstrapParams, ClusterId, StoreId};

    thread_local!(static IS_CALLING_THREAD: Cell<bool> = const { Cell::new(false) });

    /// Fails if the digest is computed on the calling thread, computed twice for one state, or reused for a
    /// different state.
    #[tokio::test]
    async fn digest_is_computed_off_thread_once_per_state() {
        let mut state = Arc::new(ClusterState::bootstrap(BootstrapParams {
            cluster: ClusterId([7; 16]),
            cluster_name: "edge".to_owned(),
            first_node_name: "a".to_owned(),
            addresses: Vec::new(),
            store: StoreId([1; 16]),
            key_sha256: [1; 32],
            certificate_not_after_unix_s: 0,
            created_by: "root".to_owned(),
            at_unix_ms: 1_000,
            policy: None,
        }));
        IS_CALLING_THREAD.set(true);
        let cache = StateDigestCache::default();
        assert_eq!(
            cache.get_or_compute(&state, |_| [1 + u8::from(IS_CALLING_THREAD.get()); 32]).await,
            [1; 32]
        );
        assert_eq!(cache.get_or_compute(&state, |_| [3; 32]).await, [1; 32]);
        Arc::make_mut(&mut state).skip_entry(1);
        assert_eq!(cache.get(&state).await, state.digest());
    }
}
