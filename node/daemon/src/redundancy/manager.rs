//! Runs the active node election on the heartbeat thread. It publishes the result many times per second, and
//! the engines answer for virtual addresses accordingly.

use super::health::LocalGroupState;
use super::notify::NotifiedRoles;
use super::{ElectionSnapshot, RedundancyState, RouteHandover};
use crate::core::journal::{EventJournal, event};
use arrayvec::ArrayVec;
use std::sync::Arc;
use tidegate_api::EventInfo;
use tidegate_api::{ReadinessIssue, describe_cause};
use tidegate_dataplane::group::{ActiveGroups, AddressOwnershipEvidence, GROUPS_MAX, GroupId, HostSharing};
use tidegate_dataplane::session::owner::NodeIncarnation;
use tidegate_dataplane::time::Now;
use tidegate_sync::groups::{
    ClaimReason, ElectionClusterView, ElectionInputs, GroupElection, GroupEvent, OperatorRequest,
    ProbeObservations, QuorumDecision,
};
use tidegate_sync::replication::coordinator::ReplicationCoordinator;
use tidegate_sync::replication::failure_detector::{FailureDetector, PeerHeartbeatState};
use tidegate_sync::replication::heartbeat::Heartbeat;
use tidegate_workers::NodeWorkers;

/// Time for which an answered ARP or neighbour discovery probe for the virtual addresses proves that probes
/// and replies get through. A standby probes once per minute.
const ANSWERED_ADDRESS_PROBE_LIFETIME_MS: u64 = 300_000;

/// Time for which a probe reply shows that another node is using a group's addresses. A node that receives no
/// heartbeats probes every second.
const FOREIGN_ADDRESS_CLAIM_LIFETIME_MS: u64 = 3_000;

/// The redundancy group state machine of a cluster member.
pub(crate) struct GroupManager {
    redundancy: Arc<RedundancyState>,
    journal: Arc<EventJournal>,
    workers: NodeWorkers,
    local_incarnation: NodeIncarnation,
    election: GroupElection,
    notified_roles: NotifiedRoles,
    /// See [`ElectionClusterView::slow_peers`].
    pub(crate) slow_peers: Vec<u16>,
}

impl GroupManager {
    pub(crate) fn new(
        redundancy: Arc<RedundancyState>,
        journal: Arc<EventJournal>,
        workers: NodeWorkers,
        local_incarnation: NodeIncarnation,
    ) -> GroupManager {
        GroupManager {
            redundancy,
            journal,
            workers,
            local_incarnation,
            election: GroupElection::new(local_incarnation),
            notified_roles: NotifiedRoles::default(),
            slow_peers: Vec::new(),
        }
    }

    /// Advances the election with the current cluster state. If `force_publish` is set, publishes the status even if
    /// no group changed.
    pub(crate) fn evaluate_election(
        &mut self,
        coordinator: &ReplicationCoordinator,
        force_publish: bool,
        now: Now,
    ) {
        let events = coordinator.with_election_view(|view| {
            self.step_election(view, coordinator.failure_detector(), force_publish, now)
        });
        events.into_iter().for_each(|event| self.record_event(&event, coordinator));
    }

    fn step_election(
        &mut self,
        view: &ElectionClusterView<'_>,
        detector: &FailureDetector,
        force_publish: bool,
        now: Now,
    ) -> Vec<GroupEvent> {
        let local = self.redundancy.local_state();
        let active_groups = &self.redundancy.active_groups;
        active_groups.set_peers_reachable(!view.live_peers.is_empty());
        let segments: ArrayVec<ProbeObservations, GROUPS_MAX> = local
            .election_inputs
            .iter()
            .take(GROUPS_MAX)
            .map(|inputs| local.local_probe_observations(active_groups, inputs, now))
            .collect();
        self.election.evaluate(
            &local.election_inputs,
            &ElectionClusterView {
                probe_observations: &segments,
                candidates_worse_than_local: &local.less_ready_group_peer_pairs,
                candidate_ranks: &local.candidate_ranks,
                slow_peers: &self.slow_peers,
                ..*view
            },
            now,
        );
        for &RouteHandover { group, claim, target } in self.redundancy.route_handovers.borrow().iter() {
            self.election.hand_over_for_missing_route(group, claim, target, view, now);
        }
        active_groups.set_exclusively_active(self.election.quorum_decision() == QuorumDecision::HasQuorum);
        let events = self.election.take_events();
        // Renew the lease that lets the engines answer for virtual addresses before updating the groups, so
        // that an expired lease affects only earlier activations.
        active_groups.renew_lease(Now(now.0 + view.failure_detection_ms));
        let mut has_changed: bool = !events.is_empty();
        for group in self.election.status() {
            has_changed |= active_groups.shared_hosts(group.group).publish(group.hosts);
            active_groups.set_active_peer(group.group, group.active_peer(view));
            if active_groups.request_address_probe(group.group, group.address_probe_seq) {
                self.workers.wake(0);
            }
            match (group.address_announcement_seq, group.active_node_claim) {
                (0, claim) if claim.active_node.is_none() && claim.reason == ClaimReason::UnableToServe => {
                    active_groups.retire(group.group)
                }
                (0, _) => active_groups.deactivate(group.group),
                (activation, _) => active_groups.activate(group.group, activation),
            }
        }
        self.notified_roles.update(
            &self.election,
            self.local_incarnation.node,
            &self.redundancy.group_change_notifier,
            now,
        );
        events
            .iter()
            .filter(|event| !event.is_active)
            .for_each(|event| active_groups.deactivate(event.group));
        if has_changed {
            // Worker 0 sends the announcements.
            self.workers.wake(0);
        }
        if force_publish || has_changed {
            self.publish_snapshot(view, detector, &segments, now);
        }
        events
    }

    fn publish_snapshot(
        &self,
        view: &ElectionClusterView<'_>,
        detector: &FailureDetector,
        segments: &[ProbeObservations],
        now: Now,
    ) {
        let is_silent = |node: &u16| {
            let state = detector.peer_state_and_heartbeat_age(*node, now).map(|(_, state, _)| state);
            matches!(state, Some(PeerHeartbeatState::Silent | PeerHeartbeatState::Hung))
        };
        let snapshot = ElectionSnapshot {
            quorum_decision: self.election.quorum_decision(),
            unreachable_quorum_nodes: self.election.unreachable_last_quorum_nodes(view),
            groups: self.election.status().collect(),
            adverts_by_node: view.adverts.iter().map(|(node, adverts)| (*node, adverts.to_vec())).collect(),
            forwarding_adverts: detector.forwarding_adverts(),
            reachable_nodes: view.live_peers.iter().map(|peer| peer.id).collect(),
            silent_nodes: view.members.iter().copied().filter(is_silent).collect(),
            groups_claimed_by_others: segments
                .iter()
                .filter(|segment| {
                    segment
                        .address_seen_in_use_at
                        .is_some_and(|at| now.ms_since(at) < FOREIGN_ADDRESS_CLAIM_LIFETIME_MS)
                })
                .map(|segment| segment.group)
                .collect(),
        };
        self.redundancy.publish_election(snapshot);
    }

    fn record_event(&self, event: &GroupEvent, coordinator: &ReplicationCoordinator) {
        let GroupEvent {
            group,
            is_active,
            active_node_claim,
            previous_active,
            without_active_node_ms,
            local_change_reason,
        } = *event;
        let node_id = |it: Option<NodeIncarnation>| it.map(|it| it.node);
        let cause = local_change_reason.map_or(active_node_claim.reason.into_str(), |it| it.into_str());
        let reason: &str = describe_cause(cause);
        if is_active {
            tracing::info!(
                group = group.0,
                cause,
                "this node is now active for redundancy group {}. Cause: {reason}",
                group.0
            );
        } else {
            tracing::info!(
                group = group.0,
                cause,
                holder = node_id(active_node_claim.active_node),
                "this node is no longer active for redundancy group {}. Cause: {reason}{}",
                group.0,
                node_id(active_node_claim.active_node)
                    .filter(|id| *id != self.local_incarnation.node)
                    .map(|id| format!(". The node with ID {id} now holds the virtual addresses"))
                    .unwrap_or_default()
            );
        }
        let vacant_ms = Some(without_active_node_ms).filter(|ms| *ms > 0);
        let (group, local_node) = (group.0, self.local_incarnation.node);
        let event = match is_active {
            true => {
                let from = node_id(previous_active)
                    .filter(|node| *node != local_node && local_change_reason.is_none());
                // Count sessions as taken over only if the previous active node died. In a switchover,
                // sessions keep their owner.
                let failed_node = from.filter(|_| active_node_claim.reason == ClaimReason::ActiveNodeDown);
                let sessions = failed_node
                    .and_then(|node| coordinator.last_advertised_session_count(node))
                    .map(u64::from);
                EventInfo {
                    moved_sessions: sessions,
                    ..event::group_activated(group, from, local_node, cause)
                }
            }
            false => event::group_released(group, local_node, node_id(active_node_claim.active_node), cause),
        };
        self.journal.record(EventInfo { took_ms: vacant_ms, ..event });
    }

    pub(crate) fn release_groups(&self) {
        for group in self.election.status() {
            self.redundancy.active_groups.deactivate(group.group);
            self.redundancy.active_groups.shared_hosts(group.group).publish(HostSharing::default());
        }
        self.redundancy.publish_election(ElectionSnapshot::default());
    }

    pub(crate) fn handle_operator_request(
        &mut self,
        request: OperatorRequest,
        view: &ElectionClusterView<'_>,
        now: Now,
    ) {
        self.election.execute_operator_request(request, view, now);
    }

    /// Adds this node's group advertisements and latest event time to an outgoing heartbeat.
    pub(crate) fn fill_heartbeat(&self, heartbeat: &mut Heartbeat) {
        heartbeat.group_adverts = self.election.adverts(&self.redundancy.local_state().election_inputs);
        heartbeat.latest_journal_event_unix_ms = self.journal.latest_timestamp_ms();
    }

    /// Advances the journal clock from a peer's heartbeat, so that later local events sort after the peer's.
    pub(crate) fn on_heartbeat(&self, heartbeat: &Heartbeat) {
        self.journal.observe_peer_timestamp(heartbeat.latest_journal_event_unix_ms);
    }
}

impl LocalGroupState {
    /// Like [`probe_observations`], but clears `are_probes_known_to_work` while one of the group's interfaces has
    /// received no packet since link-up, so that probing continues. Also finds the `silent_port`.
    fn local_probe_observations(
        &self,
        active_groups: &ActiveGroups,
        &ElectionInputs { group, is_balanced, .. }: &ElectionInputs,
        now: Now,
    ) -> ProbeObservations {
        let addresses = self.virtual_addresses.addresses.iter();
        let mut probed_ports = addresses.filter(|it| is_balanced && it.group == group).map(|it| it.port);
        let has_quiet_port =
            self.issues(group).iter().any(|issue| matches!(issue, ReadinessIssue::NoPacketsReceived { .. }));
        let observations = probe_observations(active_groups, group, now);
        // A peer's announcement from a virtual MAC address looks like this node's own, so its reply counts instead.
        let has_virtual_mac: bool = self.virtual_addresses.virtual_macs.iter().any(|it| it.group == group);
        ProbeObservations {
            other_node_announced_at: match has_virtual_mac {
                true => observations.address_seen_in_use_at,
                false => observations.other_node_announced_at,
            },
            are_probes_known_to_work: observations.are_probes_known_to_work && !has_quiet_port,
            silent_port: probed_ports
                .find(|port| active_groups.shared_hosts(group).is_port_silent(*port, now)),
            ..observations
        }
    }
}

/// Returns the probe replies and announcements seen on a group's network segments.
pub(super) fn probe_observations(
    active_groups: &ActiveGroups,
    group: GroupId,
    now: Now,
) -> ProbeObservations {
    let AddressOwnershipEvidence {
        claimed_by_other_node_at: address_seen_in_use_at,
        announced_by_other_node_at: other_node_announced_at,
        probe_answered_at,
    } = active_groups.network_segment_observations(group);
    let are_probes_known_to_work =
        probe_answered_at.is_some_and(|at| now.ms_since(at) < ANSWERED_ADDRESS_PROBE_LIFETIME_MS);
    ProbeObservations {
        group,
        are_probes_known_to_work,
        address_seen_in_use_at,
        other_node_announced_at,
        silent_port: None,
    }
}

/// Releases all groups when the node leaves the cluster or the daemon stops.
impl Drop for GroupManager {
    fn drop(&mut self) {
        self.release_groups();
    }
}
