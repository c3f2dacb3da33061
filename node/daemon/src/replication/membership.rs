//! Derives the participants in replication and heartbeats from the cluster membership.

use tidegate_sync::cluster::Role;
use tidegate_sync_net::cluster::{LocalClusterMember, MembershipState};

/// Returns the ids of the nodes and of the witnesses.
pub(super) fn node_and_witness_ids(cluster: &LocalClusterMember) -> (Vec<u16>, Vec<u16>) {
    let state = cluster.subscribe_state().borrow().clone();
    let ids_with_role = |role: Role| {
        let matching = state.members.iter().filter(move |(_, m)| m.role == role);
        matching.filter_map(|(id, _)| u16::try_from(id.0).ok()).collect()
    };
    (ids_with_role(Role::Node), ids_with_role(Role::Witness))
}

/// Returns true if a member in this state takes part in heartbeats and replication.
pub(super) fn participates_in_replication(state: &MembershipState) -> bool {
    matches!(state, MembershipState::Member | MembershipState::StoreFailed { .. })
}
