//! Counters for a member's connections.

use super::health::ConnectionCounters;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The atomic counters behind [`ConnectionCounters`].
#[derive(Default)]
pub(crate) struct AtomicConnectionCounters {
    pub(crate) handshakes_refused: AtomicU64,
    pub(crate) hellos_refused: AtomicU64,
    pub(crate) messages_refused: AtomicU64,
    pub(crate) messages_dropped: AtomicU64,
    pub(crate) joins_refused: AtomicU64,
    pub(crate) proposals_submitted: AtomicU64,
    pub(crate) raft_term_changes: AtomicU64,
}

pub(crate) fn increment(counter: &AtomicU64) {
    counter.fetch_add(1, Relaxed);
}

impl AtomicConnectionCounters {
    pub(crate) fn snapshot(&self) -> ConnectionCounters {
        let get = |counter: &AtomicU64| counter.load(Relaxed);
        ConnectionCounters {
            handshakes_refused: get(&self.handshakes_refused),
            hellos_refused: get(&self.hellos_refused),
            messages_refused: get(&self.messages_refused),
            messages_dropped: get(&self.messages_dropped),
            joins_refused: get(&self.joins_refused),
            proposals_submitted: get(&self.proposals_submitted),
            elections: get(&self.raft_term_changes),
        }
    }
}
