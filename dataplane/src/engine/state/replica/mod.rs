//! Replication operations that span components: applying the records of peers, ageing replicated sessions,
//! and building records (`docs/internals/replication.md`). The bookkeeping is in `engine::replication`.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `sending` | Building session records, and deciding which sessions are replicated |
//! | `apply`, `collisions`, `deletions` | Applying received sessions, tuple collisions and deletions |
//! | `admission` | Deciding whether a peer may introduce an unknown session |
//! | `claims` | Deletions that a peer may refuse, and tombstones that yield |
//! | `comparison` | The sessions that the background comparison covers, and their repair |
//! | `deferred` | Retrying records that could not be applied when they arrived |
//! | `retained_timeouts` | Timeouts that sessions retain from an earlier policy |
//! | `supplements` | The data that follows the records of some sessions |
//! | `ageing` | Expiry of replicated sessions, and the idle query that precedes it |
//! | `restore` | The sessions that a node keeps across a restart |
//! | `resync` | Table scans for resync, and the loss of a peer |

mod admission;
mod ageing;
mod apply;
mod claims;
mod collisions;
mod comparison;
mod deferred;
mod deletions;
mod restore;
mod resync;
mod retained_timeouts;
mod sending;
mod supplements;

use crate::engine::ShardState;
use crate::engine::replication::{ReplicationConfig, ReplicationMemory};
use crate::engine::state::borrowers::ReplicaReader;
use crate::session::owner::ClusterLivenessView;
use std::sync::Arc;

impl ShardState {
    /// Enables replication, so that changes are logged from now on. Later calls have no effect. Existing
    /// sessions are sent by the next resync. `memory` must have been allocated for this table's capacity.
    pub(in crate::engine) fn enable_replication(
        &mut self,
        config: ReplicationConfig,
        memory: ReplicationMemory,
    ) {
        if self.replication.is_enabled() {
            return;
        }
        self.replication.enable(&self.sessions, config, memory);
        self.update_failure_detection_time();
        self.reload_min_replication_age();
    }

    pub fn is_replicating(&self) -> bool {
        self.replication.is_enabled()
    }

    /// Installs a new view of which nodes are alive. Ownership is computed from the view, so a takeover
    /// modifies no session.
    pub fn set_cluster_view(&mut self, view: Arc<ClusterLivenessView>) {
        self.nat.update_nat_for_view(self.cluster_view.as_deref(), &view, self.clock);
        self.replication.update_peers_for_view(&view);
        if self.cluster_view.iter().flat_map(|old| old.alive_nodes()).any(|node| !view.is_alive(*node)) {
            self.replication.peer_lost_at = Some(self.clock);
        }
        if self
            .cluster_view
            .as_ref()
            .is_none_or(|old| old.newest_policy_revision != view.newest_policy_revision)
        {
            self.activation.newest_revision_changed_at = self.clock;
        }
        self.cluster_view = Some(view);
        self.update_failure_detection_time();
    }

    /// Passes the cluster's failure detection time to the session expiry logic. Replicas outlive their
    /// timeout until the owner's failure would have been detected.
    fn update_failure_detection_time(&mut self) {
        let detection_ms = self.cluster_view.as_ref().map_or(0, |view| view.failure_detection_ms);
        self.sessions
            .expiry_mut()
            .set_failure_detection_ms(self.replication.is_enabled().then_some(detection_ms));
    }

    /// Returns the current view of which nodes are alive.
    pub fn cluster_view(&self) -> Option<&Arc<ClusterLivenessView>> {
        self.cluster_view.as_ref()
    }
}

impl ReplicaReader<'_> {
    /// Returns the number of live tombstones for (local, received) deletions.
    pub fn local_and_received_tombstone_counts(&self) -> (u32, u32) {
        self.replication.local_and_received_tombstone_counts()
    }
}
