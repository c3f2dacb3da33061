//! Redundancy groups on a standalone node. The node activates every group that it can, unless another node
//! answers for the addresses. That can happen if a node is about to join a cluster and its own policy has the
//! same addresses.

use super::manager::probe_observations;
use super::notify::NotifiedRoles;
use super::{ElectionSnapshot, RedundancyState};
use crate::core::NodeCore;
use crate::core::journal::event;
use std::collections::BTreeSet;
use std::sync::Arc;
use tidegate_dataplane::session::owner::NodeIncarnation;
use tidegate_dataplane::time::Now;
use tidegate_sync::groups::{
    ElectionClusterView, ElectionInputs, GroupElection, GroupEvent, ProbeObservations, QuorumDecision,
    penalty,
};

/// Failure detection time, and time to wait for missing members. The election needs both, although a
/// standalone node has no peers.
const STANDALONE_ELECTION_TIMEOUT_MS: u64 = 100;

/// Runs the election while the node is standalone. Releases all groups when dropped.
pub(super) struct StandaloneElection {
    redundancy: Arc<RedundancyState>,
    local_id: NodeIncarnation,
    election: GroupElection,
    notified_roles: NotifiedRoles,
    /// True if this node could serve a group but is not active for it.
    is_waiting_to_activate: bool,
}

impl StandaloneElection {
    pub(super) fn new(core: &NodeCore, redundancy: &Arc<RedundancyState>) -> StandaloneElection {
        let local_id = NodeIncarnation { node: core.id(), incarnation: 0 };
        StandaloneElection {
            redundancy: redundancy.clone(),
            local_id,
            election: GroupElection::new(local_id),
            notified_roles: NotifiedRoles::default(),
            is_waiting_to_activate: true,
        }
    }

    pub(super) fn evaluate(&mut self, core: &NodeCore) {
        let (local, now) = (self.redundancy.local_state(), core.clock.now());
        let active_groups = &self.redundancy.active_groups;
        // There is no healthier node, so ignore every penalty except `UNABLE_TO_SERVE`.
        let inputs: Vec<ElectionInputs> = local
            .election_inputs
            .iter()
            .map(|inputs| ElectionInputs {
                health_penalty: if inputs.health_penalty == penalty::UNABLE_TO_SERVE {
                    penalty::UNABLE_TO_SERVE
                } else {
                    0
                },
                ..*inputs
            })
            .collect();
        let segments: Vec<ProbeObservations> =
            inputs.iter().map(|inputs| probe_observations(active_groups, inputs.group, now)).collect();
        let (members, witnesses) = (BTreeSet::from([self.local_id.node]), BTreeSet::new());
        let view = ElectionClusterView {
            members: &members,
            witnesses: &witnesses,
            live_peers: &[],
            has_fresh_heartbeats: false,
            nodes_with_workers_down: &[],
            adverts: &[],
            probe_observations: &segments,
            candidates_worse_than_local: &[],
            candidate_ranks: &[],
            slow_peers: &[],
            in_sync: true,
            is_restoring: false,
            resumed_from_stall_at: None,
            failure_detection_ms: STANDALONE_ELECTION_TIMEOUT_MS,
            missing_member_timeout_ms: STANDALONE_ELECTION_TIMEOUT_MS,
        };
        self.election.evaluate(&inputs, &view, now);
        active_groups.set_exclusively_active(true);
        // The engines' lease on the virtual addresses never expires, because no other node can take over
        // during a stall.
        active_groups.renew_lease(Now(u64::MAX));
        self.is_waiting_to_activate = false;
        for group in self.election.status() {
            active_groups.set_active_peer(group.group, None);
            let can_serve =
                inputs.iter().any(|it| it.group == group.group && it.priority > 0 && it.health_penalty == 0);
            match group.address_announcement_seq {
                0 if can_serve => {
                    self.is_waiting_to_activate = true;
                    active_groups.deactivate(group.group);
                }
                0 => active_groups.retire(group.group),
                activation => active_groups.activate(group.group, activation),
            }
            if active_groups.request_address_probe(group.group, group.address_probe_seq) {
                core.workers.wake(0);
            }
        }
        for event in self.election.take_events() {
            if !event.is_active && inputs.iter().all(|inputs| inputs.group != event.group) {
                active_groups.deactivate(event.group);
            }
            self.record_event(core, &event);
            core.workers.wake(0);
        }
        self.notified_roles.update(
            &self.election,
            self.local_id.node,
            &self.redundancy.group_change_notifier,
            now,
        );
        let groups = self.election.status().collect();
        self.redundancy.publish_election(ElectionSnapshot {
            quorum_decision: QuorumDecision::HasQuorum,
            groups,
            ..ElectionSnapshot::default()
        });
    }

    /// Returns true if this node could serve a group but is not active for it, because it is still probing
    /// for the virtual addresses or another node answers for them.
    pub(super) fn is_waiting_to_activate(&self) -> bool {
        self.is_waiting_to_activate
    }

    fn record_event(&self, core: &NodeCore, event: &GroupEvent) {
        let (group, cause) = (event.group.0, event.active_node_claim.reason.into_str());
        core.journal.record(match event.is_active {
            true => event::group_activated(group, None, self.local_id.node, cause),
            false => event::group_released(group, self.local_id.node, None, cause),
        });
    }
}

impl Drop for StandaloneElection {
    fn drop(&mut self) {
        let active_groups = &self.redundancy.active_groups;
        self.election.status().for_each(|group| active_groups.deactivate(group.group));
        active_groups.set_exclusively_active(false);
        active_groups.renew_lease(Now(0));
        self.redundancy.publish_election(ElectionSnapshot::default());
    }
}
