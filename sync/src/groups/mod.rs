//! Election of the active node of each redundancy group.
//!
//! [`GroupElection`] is a state machine without I/O. It runs alongside the
//! [`Coordinator`](crate::replication::coordinator::ReplicationCoordinator) and uses the same heartbeats. In every
//! heartbeat, each node advertises the winning [`ActiveNodeClaim`] that it knows for each group. Unless an operator
//! forces a takeover, only two nodes may issue a new claim: the active node, to hand the group over, and the
//! best remaining candidate, when there is no reachable active node. A switchover is therefore a single new
//! claim, and conflicts after a partition are resolved in favour of the higher claim number.
//!
//! | Module | Contents |
//! |---|---|
//! | `claim` | Claims and their encoding in heartbeats |
//! | `quorum` | The decision whether this side of a partition may have active nodes |
//! | `probe` | ARP and neighbour discovery probes, for when heartbeats are inconclusive |
//! | `rank` | The order of the candidates by what they can forward |
//! | `sharing` | The standbys that carry a share of the hosts |
//! | `state_machine` | The per-group state machine: takeover, handover and preemption |

mod claim;
mod probe;
mod quorum;
mod rank;
mod sharing;
mod state_machine;

pub(crate) use claim::ADVERT_BYTES;
pub use claim::{ActiveNodeClaim, ClaimReason, GroupAdvert, penalty};
pub use quorum::QuorumDecision;
pub use rank::{CandidateRank, ElectionPlace, ForwardingLoss};
pub use sharing::{SharingFault, SharingState};

use arrayvec::ArrayVec;
use quorum::QuorumBaseline;
use state_machine::GroupStateMachine;
use std::collections::{BTreeMap, BTreeSet};
use tidegate_dataplane::group::{GROUPS_MAX, GroupId, HostSharing};
use tidegate_dataplane::route::PortId;
use tidegate_dataplane::session::owner::NodeIncarnation;
use tidegate_dataplane::time::Now;

use crate::live_peer::LivePeer;

/// Maximum number of queued events. Further events are dropped until the caller drains the queue.
const QUEUED_EVENTS_MAX: usize = 256;

/// This node's election inputs for one group: the policy settings and the local health.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ElectionInputs {
    pub group: GroupId,
    /// This node's priority. A node with priority 0 is not eligible to become active.
    pub priority: u8,
    /// True if a node with a higher priority preempts the active node.
    pub preempt: bool,
    /// Time for which a node must continuously be the better candidate before it preempts, or fit before it shares
    /// hosts, in ms.
    pub preempt_delay_ms: u64,
    /// This node's health penalty. See [`GroupAdvert::health_penalty`].
    pub health_penalty: u8,
    /// The health penalty that this node would have if it were not drained.
    pub penalty_without_drain: u8,
    /// True if the daemon is shutting down. The group then moves to any eligible node, even a less healthy
    /// one.
    pub is_shutting_down: bool,
    /// True if the group has `balance`.
    pub is_balanced: bool,
    /// True if `node accept` hides a readiness issue of this node.
    pub has_accepted_difference: bool,
    /// True if the gateway of a default route does not answer this node.
    pub has_silent_gateway: bool,
}

/// Probe replies and announcements observed on the network segments of a group's virtual addresses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProbeObservations {
    pub group: GroupId,
    /// True if a standby's probe was answered in the last few minutes, so that a missing reply is meaningful.
    pub are_probes_known_to_work: bool,
    /// Last time that an ARP or neighbour discovery message showed another node using one of the addresses.
    pub address_seen_in_use_at: Option<Now>,
    /// Last time that another node sent an unsolicited announcement, which indicates that it has just taken
    /// over.
    pub other_node_announced_at: Option<Now>,
    /// With `balance`, an interface of the group on which the active node does not answer this node's probes.
    pub silent_port: Option<PortId>,
}

impl ProbeObservations {
    /// Returns the value for a group with no observed replies or announcements.
    pub fn empty(group: GroupId) -> ProbeObservations {
        ProbeObservations {
            group,
            are_probes_known_to_work: false,
            address_seen_in_use_at: None,
            other_node_announced_at: None,
            silent_port: None,
        }
    }
}

/// This node's current view of the cluster, as input to the group election.
#[derive(Clone, Copy)]
pub struct ElectionClusterView<'a> {
    /// IDs of all members except witnesses. Includes this node if it is such a member.
    pub members: &'a BTreeSet<u16>,
    pub witnesses: &'a BTreeSet<u16>,
    /// The peers that are alive, including witnesses.
    pub live_peers: &'a [LivePeer],
    /// True if `live_peers` is not empty, and this node or a third member has received a heartbeat from every
    /// peer in it within the last half of the detection time.
    pub has_fresh_heartbeats: bool,
    /// Nodes that report that their workers are not running, because they are hung or shutting down.
    pub nodes_with_workers_down: &'a [u16],
    /// Group advertisements from directly reachable peers, by node ID.
    pub adverts: &'a [(u16, &'a [GroupAdvert])],
    /// Probe observations per group. A missing entry means that nothing was observed.
    pub probe_observations: &'a [ProbeObservations],
    /// Pairs of group and node where the node, by its own report, would serve the group worse than this node.
    /// A drain or preemption avoids these nodes unless this node has more failures. Minor issues do not count.
    pub candidates_worse_than_local: &'a [(GroupId, u16)],
    /// The ranks of the nodes, including this one. Empty if the health penalties alone decide.
    pub candidate_ranks: &'a [CandidateRank],
    /// With `balance`, the peers that acknowledge this node's sessions too slowly.
    pub slow_peers: &'a [u16],
    /// True if this node is in sync.
    pub in_sync: bool,
    /// True while restored sessions are travelling between the nodes.
    pub is_restoring: bool,
    /// Time at which this process last detected that it had resumed from a pause.
    pub resumed_from_stall_at: Option<Now>,
    /// Time without heartbeats after which a peer is declared dead, in ms.
    pub failure_detection_ms: u64,
    /// Time to wait for members that are unreachable or not yet in sync before taking over without them, in
    /// ms.
    pub missing_member_timeout_ms: u64,
}

impl ElectionClusterView<'_> {
    fn is_reachable(&self, node: u16) -> bool {
        self.live_peers.iter().any(|peer| peer.id.node == node)
    }

    /// Returns true if no other node or witness is reachable.
    fn is_alone(&self) -> bool {
        self.live_peers.is_empty()
    }

    fn probe_observations_for(&self, group: GroupId) -> ProbeObservations {
        let found = self.probe_observations.iter().find(|segment| segment.group == group);
        found.copied().unwrap_or(ProbeObservations::empty(group))
    }

    fn is_alive(&self, id: NodeIncarnation) -> bool {
        self.live_peers.iter().any(|peer| peer.id == id)
    }

    fn advert(&self, node: u16, group: GroupId) -> Option<&GroupAdvert> {
        let (_, adverts) = self.adverts.iter().find(|(from, _)| *from == node)?;
        adverts.iter().find(|advert| advert.group_id == group)
    }

    /// Returns the peers' advertisements for `group`, each with the sender's node ID.
    fn group_adverts(&self, group: GroupId) -> impl Iterator<Item = (u16, &GroupAdvert)> {
        self.adverts.iter().filter_map(move |(node, _)| Some((*node, self.advert(*node, group)?)))
    }

    /// Returns true for 1.25 detection times after this process resumes from a pause.
    ///
    /// Another node may have taken over during the pause, and its heartbeats may still be queued. The
    /// interval is long enough for unreachable peers to time out.
    fn has_just_resumed_from_stall(&self, now: Now) -> bool {
        self.resumed_from_stall_at
            .is_some_and(|at| now.ms_since(at) <= self.failure_detection_ms + self.failure_detection_ms / 4)
    }
}

/// An operator command for a redundancy group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OperatorRequest {
    /// Hand the group over to the given node. Has an effect only on the active node.
    Switchover(GroupId, u16),
    /// Force this node to take over, regardless of the current active node.
    ForceTakeover(GroupId),
    /// Clear the `manual` flag so that priorities apply again. Has an effect only on the active node.
    ClearManual(GroupId),
}

/// An event reporting that this node became, or ceased to be, active for a group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct GroupEvent {
    pub group: GroupId,
    /// True if this node is now active.
    pub is_active: bool,
    /// The claim at the time of the event.
    pub active_node_claim: ActiveNodeClaim,
    /// The previous active node, if known.
    pub previous_active: Option<NodeIncarnation>,
    /// Time that the group had been without a reachable active node before the takeover, as seen by this
    /// node, in ms.
    pub without_active_node_ms: u64,
    /// The local reason for the event, if the claim did not change.
    pub local_change_reason: Option<LocalChangeReason>,
}

/// The reason that a node starts or stops answering for a group while the claim is unchanged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum LocalChangeReason {
    /// The process was paused.
    Paused,
    /// Too few peers are reachable, or none, and the probes do not allow this node to stay active.
    #[strum(serialize = "unheard")]
    Isolated,
    /// The node is answering again after a pause or a loss of connectivity.
    Resumed,
}

/// The current state of a redundancy group on this node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct GroupStatus {
    pub group: GroupId,
    /// The current claim, which names the active node.
    pub active_node_claim: ActiveNodeClaim,
    /// Nonzero while this node answers for the addresses. The caller announces them once for each new value.
    pub address_announcement_seq: u32,
    /// Probe counter. The caller probes for the addresses whenever this value increases.
    pub address_probe_seq: u32,
    pub sharing: SharingState,
    pub sharing_fault: Option<SharingFault>,
    pub hosts: HostSharing,
    /// True while this standby shares hosts, and until they have been recalled.
    pub relays_services: bool,
}

impl GroupStatus {
    /// Returns true if hosts send their traffic to this node, because it is active or shares them.
    pub fn carries_hosts(&self) -> bool {
        self.address_announcement_seq != 0 || self.sharing == SharingState::Sharing
    }

    /// Returns the ID of the active node, if that is a live peer.
    pub fn active_peer(&self, view: &ElectionClusterView<'_>) -> Option<u16> {
        self.active_node_claim.active_node.filter(|id| view.is_alive(*id)).map(|id| id.node)
    }
}

/// The election state of all redundancy groups on one node.
///
/// Call [`GroupElection::evaluate`] to advance the election. Then apply [`GroupElection::status`] to the
/// dataplane, drain the events with [`GroupElection::take_events`], and put the result of
/// [`GroupElection::adverts`] into outgoing heartbeats.
#[derive(Debug)]
pub struct GroupElection {
    local_id: NodeIncarnation,
    quorum_baseline: QuorumBaseline,
    quorum_decision: QuorumDecision,
    groups: BTreeMap<GroupId, GroupStateMachine>,
    last_address_announcement_seq: u32,
    events: Vec<GroupEvent>,
    /// The last seen incarnation of every node that has ever been reachable, by node ID.
    last_incarnation_by_node: BTreeMap<u16, u32>,
}

impl GroupElection {
    /// Creates an instance with no groups and no known claims.
    pub fn new(local_id: NodeIncarnation) -> GroupElection {
        let (quorum_baseline, quorum_decision) = (QuorumBaseline::default(), QuorumDecision::NoQuorum);
        GroupElection {
            local_id,
            quorum_baseline,
            quorum_decision,
            groups: BTreeMap::new(),
            last_address_announcement_seq: 0,
            events: Vec::new(),
            last_incarnation_by_node: BTreeMap::new(),
        }
    }

    /// Re-evaluates quorum and all groups, and removes groups that are no longer in `inputs`. Call this after
    /// each received heartbeat, and several times per heartbeat interval.
    pub fn evaluate(&mut self, inputs: &[ElectionInputs], view: &ElectionClusterView<'_>, now: Now) {
        self.quorum_decision = self.quorum_baseline.evaluate(self.local_id.node, view, now);
        let removed: Vec<GroupId> =
            self.groups.keys().filter(|id| inputs.iter().all(|t| t.group != **id)).copied().collect();
        for id in removed {
            if let Some(group) = self.groups.remove(&id).filter(|group| group.address_announcement_seq != 0) {
                self.push_event(id, &group, false, None);
            }
        }
        let needs_announce = self.record_new_peer_incarnations(view);
        let has_seen_all = view
            .members
            .iter()
            .all(|node| *node == self.local_id.node || self.last_incarnation_by_node.contains_key(node));
        for inputs in inputs {
            let mut group = self.groups.remove(&inputs.group).unwrap_or_default();
            group.needs_address_announcement |= needs_announce;
            group.run_election_step(self.local_id, inputs, self.quorum_decision, has_seen_all, view, now);
            self.update_active_state(inputs.group, &mut group, view, now);
            group.sharing.evaluate(
                self.local_id,
                group.winning_claim.active_node,
                inputs,
                self.quorum_decision,
                view,
                now,
            );
            self.groups.insert(inputs.group, group);
        }
    }

    /// Records the incarnations of the reachable nodes, and returns true if any is new. Such a node may have
    /// been active in isolation, so the addresses must be announced again.
    fn record_new_peer_incarnations(&mut self, view: &ElectionClusterView<'_>) -> bool {
        let others = view.live_peers.iter().map(|peer| peer.id).filter(|id| view.members.contains(&id.node));
        others
            .filter(|id| {
                self.last_incarnation_by_node.insert(id.node, id.incarnation) != Some(id.incarnation)
            })
            .count()
            > 0
    }

    /// Starts or stops answering for the group according to its claim, and queues an event for the change.
    /// Also triggers any pending re-announcement.
    fn update_active_state(
        &mut self,
        id: GroupId,
        group: &mut GroupStateMachine,
        view: &ElectionClusterView<'_>,
        now: Now,
    ) {
        let is_active = group.is_assigned_to(self.local_id)
            && group.may_be_active
            && !view.has_just_resumed_from_stall(now);
        let needs_announce = std::mem::take(&mut group.needs_address_announcement);
        let has_changed = is_active != (group.address_announcement_seq != 0);
        if !(has_changed || is_active && needs_announce) {
            return;
        }
        self.last_address_announcement_seq += 1;
        group.address_announcement_seq = if is_active { self.last_address_announcement_seq } else { 0 };
        if has_changed {
            let is_same_claim = group.last_own_claim == Some(group.winning_claim);
            let local_reason = match (is_same_claim, is_active) {
                (false, _) => None,
                (true, true) => Some(LocalChangeReason::Resumed),
                (true, false) if view.has_just_resumed_from_stall(now) => Some(LocalChangeReason::Paused),
                (true, false) => Some(LocalChangeReason::Isolated),
            };
            group.last_own_claim =
                Some(group.winning_claim).filter(|claim| claim.active_node == Some(self.local_id));
            self.push_event(id, group, is_active, local_reason);
        }
    }

    fn push_event(
        &mut self,
        id: GroupId,
        group: &GroupStateMachine,
        is_active: bool,
        local_change_reason: Option<LocalChangeReason>,
    ) {
        if self.events.len() < QUEUED_EVENTS_MAX {
            let GroupStateMachine { winning_claim, previous_active, last_vacancy_duration_ms, .. } = *group;
            self.events.push(GroupEvent {
                group: id,
                is_active,
                active_node_claim: winning_claim,
                previous_active,
                without_active_node_ms: last_vacancy_duration_ms,
                local_change_reason,
            });
        }
    }

    /// Executes an operator command. Ignores the command if it does not apply to this node.
    pub fn execute_operator_request(
        &mut self,
        request: OperatorRequest,
        view: &ElectionClusterView<'_>,
        now: Now,
    ) {
        let (OperatorRequest::Switchover(id, _)
        | OperatorRequest::ForceTakeover(id)
        | OperatorRequest::ClearManual(id)) = request;
        let local_id = self.local_id;
        let Some(group) = self.groups.get_mut(&id) else { return };
        match request {
            OperatorRequest::Switchover(_, to) if group.is_assigned_to(local_id) => {
                group.start_handover(to, ClaimReason::Operator, view, now)
            }
            OperatorRequest::ClearManual(_) if group.winning_claim.active_node == Some(local_id) => {
                group.adopt_claim(group.winning_claim.next(Some(local_id), ClaimReason::ManualCleared), now);
                // The role does not change, so this claim must not count as the cause of the next event.
                group.last_own_claim = group.last_own_claim.and(Some(group.winning_claim));
            }
            OperatorRequest::ForceTakeover(_) => {
                let claim = ActiveNodeClaim {
                    is_manual_switchover: true,
                    ..group.winning_claim.next(Some(local_id), ClaimReason::Forced)
                };
                group.adopt_claim(claim, now);
                self.quorum_baseline.shrink_to_reachable(local_id.node, view);
            }
            OperatorRequest::Switchover(..) | OperatorRequest::ClearManual(_) => {}
        }
    }

    /// Hands a group to node `target`, which has a route that this node is missing. Does nothing unless this
    /// node is still active under `claim` and the target is in sync.
    pub fn hand_over_for_missing_route(
        &mut self,
        id: GroupId,
        claim: ActiveNodeClaim,
        target: u16,
        view: &ElectionClusterView<'_>,
        now: Now,
    ) {
        let Some(group) = self.groups.get_mut(&id) else { return };
        if group.winning_claim == claim
            && claim.active_node == Some(self.local_id)
            && group.address_announcement_seq != 0
            && view.live_peers.iter().any(|peer| peer.id.node == target && peer.in_sync)
        {
            // A missing route has no reason of its own, and counts as a failed monitor.
            group.start_handover(target, ClaimReason::MonitorsFailed, view, now);
        }
    }

    /// Returns the advertisements for this node's heartbeats.
    pub fn adverts(&self, inputs: &[ElectionInputs]) -> ArrayVec<GroupAdvert, GROUPS_MAX> {
        let advert = |inputs: &ElectionInputs| {
            let (winning_claim, sharing) = self
                .groups
                .get(&inputs.group)
                .map(|it| (it.winning_claim, it.sharing.state))
                .unwrap_or_default();
            GroupAdvert {
                group_id: inputs.group,
                winning_claim,
                priority: inputs.priority,
                health_penalty: inputs.health_penalty,
                sharing,
            }
        };
        inputs.iter().take(GROUPS_MAX).map(advert).collect()
    }

    /// Removes and returns all queued events, oldest first.
    pub fn take_events(&mut self) -> Vec<GroupEvent> {
        std::mem::take(&mut self.events)
    }

    /// Returns the latest quorum decision: whether this node may be active for groups.
    pub fn quorum_decision(&self) -> QuorumDecision {
        self.quorum_decision
    }

    /// Returns the nodes of the last quorum that are now unreachable.
    pub fn unreachable_last_quorum_nodes(&self, view: &ElectionClusterView<'_>) -> Vec<u16> {
        self.quorum_baseline.unreachable_nodes(self.local_id.node, view)
    }

    /// Returns the status of every group.
    pub fn status(&self) -> impl Iterator<Item = GroupStatus> {
        let status = |(group, state): (&GroupId, &GroupStateMachine)| GroupStatus {
            group: *group,
            active_node_claim: state.winning_claim,
            address_announcement_seq: state.address_announcement_seq,
            address_probe_seq: state.probe_state.probe_seq,
            sharing: state.sharing.state,
            sharing_fault: state.sharing.fault,
            hosts: state.sharing.hosts,
            relays_services: state.sharing.relays_until.is_some(),
        };
        self.groups.iter().map(status)
    }
}

/// Returns the advertisements for a witness's heartbeats: the winning claim in `adverts` for each group. A
/// witness only relays claims and never issues any.
pub fn witness_adverts<'a>(
    adverts: impl Iterator<Item = &'a GroupAdvert>,
) -> ArrayVec<GroupAdvert, GROUPS_MAX> {
    let mut winners = ArrayVec::<GroupAdvert, GROUPS_MAX>::new();
    for advert in adverts {
        let advert = GroupAdvert {
            priority: 0,
            health_penalty: penalty::UNABLE_TO_SERVE,
            sharing: SharingState::Off,
            ..*advert
        };
        match winners.iter_mut().find(|known| known.group_id == advert.group_id) {
            Some(known) if advert.winning_claim.takes_precedence_over(&known.winning_claim) => {
                *known = advert
            }
            Some(_) => {}
            None => drop(winners.try_push(advert)),
        }
    }
    winners
}
