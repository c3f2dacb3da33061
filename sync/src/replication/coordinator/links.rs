//! Tracks replication links as they go up and down, including links from nodes that are not yet known to be
//! members.

use super::{MemberReplicationState, ReplicationCoordinator};
use tidegate_dataplane::session::owner::{NODES_MAX, NodeIncarnation};
use tidegate_dataplane::time::Now;

impl ReplicationCoordinator {
    /// Records that `link` to the peer incarnation `peer` is up. Resets the per-link resync state and
    /// re-evaluates the cluster view.
    pub fn on_link_up(&mut self, peer: NodeIncarnation, link: u64, now: Now) {
        self.advance_clock(now);
        if !self.member_state_by_peer.contains_key(&peer.node) && self.linked_non_members.len() < NODES_MAX {
            self.linked_non_members.entry(peer.node).or_default();
        }
        let Some(member) = self.member_state_mut(peer.node) else { return };
        member.incarnation_and_link_number = Some((peer.incarnation, link));
        (
            member.partially_applied_resync,
            member.latest_outgoing_resync,
            member.resync_pending_since,
            member.is_table_full,
        ) = (None, None, member.is_owed_restored_sessions.then_some(now), false);
        if member.resync_completed_by_incarnation != Some(peer.incarnation) {
            (member.resync_completed_by_incarnation, member.last_resync_request) = (None, None);
            member.local_shards_without_capacity.clear();
        }
        if self.member_state_by_peer.contains_key(&peer.node) {
            self.failure_detector.set_incarnation(peer);
        }
        self.reevaluate_cluster_view(now);
    }

    /// Records that `link` to `node` is down, unless a newer link has replaced it. Re-evaluates the cluster
    /// view.
    pub fn on_link_down(&mut self, node: u16, link: u64, now: Now) {
        self.advance_clock(now);
        let uses_link = |member: &MemberReplicationState| {
            member.incarnation_and_link_number.is_some_and(|(_, current_link)| current_link == link)
        };
        self.linked_non_members.retain(|peer_node, member| *peer_node != node || !uses_link(member));
        let has_stalled = self.is_recovering_from_stall();
        if let Some(member) = self.member_state_by_peer.get_mut(&node).filter(|member| uses_link(member)) {
            (member.incarnation_and_link_number, member.partially_applied_resync) = (None, None);
            member.resynced_sessions_by_shard.clear();
            member.has_lost_link_in_stall = has_stalled;
        }
        self.reevaluate_cluster_view(now);
    }

    /// Returns the state of a member, or of a connected node that is not yet known to be a member.
    pub(super) fn member_state_mut(&mut self, node: u16) -> Option<&mut MemberReplicationState> {
        match self.member_state_by_peer.get_mut(&node) {
            Some(member) => Some(member),
            None => self.linked_non_members.get_mut(&node),
        }
    }
}
