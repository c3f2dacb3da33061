//! Derives the participants in replication and heartbeats from the cluster membership.

use tidegate_sync::cluster::Role;
use tidegate_sync_net::cluster::{Cluster, MembershipState};
use tidegate_sync_net::replicate::WITNESSES_BEAT;

/// Returns the ids of the nodes and of the witnesses. The witness list is empty if the cluster format
/// predates witness heartbeats.
pub(super) fn members(cluster: &Cluster) -> (Vec<u16>, Vec<u16>) {
    let state = cluster.state().borrow().clone();
    let of = |role: Role| {
        let some = state.members.iter().filter(move |(_, m)| m.role == role);
        some.filter_map(|(id, _)| u16::try_from(id.0).ok()).collect()
    };
    let witnesses = if state.format >= WITNESSES_BEAT { of(Role::Witness) } else { Vec::new() };
    (of(Role::Node), witnesses)
}

/// Returns true if a member in this state takes part in heartbeats and replication.
pub(super) fn taking_part(standing: &MembershipState) -> bool {
    matches!(standing, MembershipState::Member | MembershipState::StoreFailed { .. })
}
