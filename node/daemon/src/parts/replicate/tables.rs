//! Session table occupancy as reported by the peers.

use super::Replication;
use tidegate_sync::ageing::occupancy::TableUse;

impl Replication {
    /// Returns the session table usage of every live peer with which this node exchanges heartbeats directly.
    pub(crate) fn peer_tables(&self) -> Vec<TableUse> {
        let status = self.status.load_full();
        let peers = status.iter().flat_map(|s| &s.peers).filter(|p| p.alive);
        peers
            .filter_map(|p| {
                let facts = p.facts?;
                Some(TableUse {
                    node: p.node,
                    owned: facts.owned.into(),
                    used: facts.used.into(),
                    capacity: facts.capacity.into(),
                })
            })
            .collect()
    }
}
