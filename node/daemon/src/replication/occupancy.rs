//! Session table occupancy as reported by the peers.

use super::NodeReplicationState;
use std::sync::Arc;
use tidegate_sync::ageing::occupancy::TableUsage;
use tidegate_sync::replication::coordinator::{CoordinatorPeerStatus, CoordinatorStatus};

impl NodeReplicationState {
    /// Returns the session table usage of every live peer with which this node exchanges heartbeats directly.
    pub(crate) fn peer_table_usages(&self) -> Vec<TableUsage> {
        self.table_usages_of_peers(|peer| peer.alive)
    }

    /// Like `peer_table_usages`, but only for the peers that are in sync and can store this node's sessions.
    pub(crate) fn in_sync_peer_table_usages(&self) -> Vec<TableUsage> {
        self.table_usages_of_peers(|peer| peer.alive && peer.in_sync)
    }

    fn table_usages_of_peers(&self, is_included: fn(&CoordinatorPeerStatus) -> bool) -> Vec<TableUsage> {
        let status: Option<Arc<CoordinatorStatus>> = self.coordinator_status.load_full();
        let peers = status.iter().flat_map(|s| &s.peers).filter(|p| is_included(p));
        peers
            .filter_map(|p| {
                let advertised = p.advertised_state?;
                Some(TableUsage {
                    node: p.node,
                    owned_sessions: advertised.owned_sessions.into(),
                    used_slots: advertised.used_slots.into(),
                    capacity: advertised.session_capacity.into(),
                })
            })
            .collect()
    }
}
