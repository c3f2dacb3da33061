//! The digest of the state, for whoever asks what a member says of itself.
//!
//! It is over every text and list of the state, and the thread that is asked also carries Raft's messages and session
//! records. So it is computed on another one, and once for each state.

use std::sync::{Arc, Weak};
use tidegate_sync::cluster::ClusterState;
use tokio::sync::Mutex;

/// The last digest, and the state that it is of.
#[derive(Default)]
pub(crate) struct LastDigest(Mutex<(Weak<ClusterState>, [u8; 32])>);

impl LastDigest {
    /// [`ClusterState::digest`]. One is computed at a time.
    pub(crate) async fn of(&self, state: &Arc<ClusterState>) -> [u8; 32] {
        self.by(state, ClusterState::digest).await
    }

    async fn by(&self, state: &Arc<ClusterState>, compute: fn(&ClusterState) -> [u8; 32]) -> [u8; 32] {
        let mut last = self.0.lock().await;
        let this = Arc::downgrade(state);
        if !last.0.ptr_eq(&this) {
            let held = state.clone();
            let computed = tokio::task::spawn_blocking(move || compute(&held)).await;
            // A runtime that ends gives no thread.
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

    /// Red when the thread that is asked computes it, when it is computed twice for one state, or is kept for the next.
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
