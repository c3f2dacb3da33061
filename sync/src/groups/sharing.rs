//! Decides whether a standby carries a share of a group's hosts, and when the active node recalls them
//! (`docs/internals/virtual-addresses.md#sharing-hosts`).

use super::{ElectionClusterView, ElectionInputs, QuorumDecision};
use strum::VariantArray;
use tidegate_dataplane::group::{GroupId, HostSharing, SharingNodes};
use tidegate_dataplane::route::PortId;
use tidegate_dataplane::session::owner::NodeIncarnation;
use tidegate_dataplane::time::Now;

/// Covers all rounds of the announcements.
const RECALL_MS: u64 = 4_000;

/// Whether a node shares a group's hosts, or why it does not.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, VariantArray)]
pub enum SharingState {
    /// The group balances no port, or the node is its active node.
    #[default]
    Off,
    Sharing,
    Waiting,
    NotReady,
    NotInSync,
    NoContact,
    PriorityZero,
    AcceptedDifference,
}

impl SharingState {
    /// All variants, indexed by their wire value in heartbeats.
    pub const ALL: [SharingState; Self::VARIANTS.len()] = *Self::VARIANTS.as_array().unwrap();

    /// Returns the code and the description of what keeps a standby from sharing.
    pub fn obstacle(self) -> Option<(&'static str, &'static str)> {
        Some(match self {
            Self::Off | Self::Sharing => return None,
            Self::Waiting => ("waiting", "it has been ready for less than `hold_s`"),
            Self::NotReady => {
                ("not_ready", "it is drained, is not ready, or cannot reach a gateway or a network")
            }
            Self::NotInSync => ("not_in_sync", "the session tables are not in sync, or replication is slow"),
            Self::NoContact => ("no_contact", "it has lost direct contact with another node"),
            Self::PriorityZero => ("priority_zero", "its priority is 0"),
            Self::AcceptedDifference => ("accepted_difference", "it has an accepted difference"),
        })
    }
}

/// A reason not to share for which heartbeats have no value of their own.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SharingFault {
    SilentPort(PortId),
    SlowReplication,
}

impl SharingFault {
    /// Only a peer that carries hosts can receive the replies to this node's hosts.
    fn find(group: GroupId, view: &ElectionClusterView<'_>) -> Option<SharingFault> {
        let is_slow: bool = view.adverts.iter().any(|(node, adverts)| {
            view.slow_peers.contains(node)
                && adverts.iter().any(|advert| {
                    advert.sharing == SharingState::Sharing
                        || advert.winning_claim.active_node.is_some_and(|it| it.node == *node)
                })
        });
        let silent_port: Option<PortId> = view.probe_observations_for(group).silent_port;
        silent_port.map(Self::SilentPort).or(is_slow.then_some(Self::SlowReplication))
    }

    /// Returns the state that heartbeats report for this fault.
    fn state(self) -> SharingState {
        match self {
            Self::SilentPort(_) => SharingState::NotReady,
            Self::SlowReplication => SharingState::NotInSync,
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SharingMachine {
    pub(super) state: SharingState,
    /// Set only if nothing else keeps this node from sharing.
    pub(super) fault: Option<SharingFault>,
    pub(super) hosts: HostSharing,
    /// The active node beside which this node has been fit to share, and since when.
    fit_since: Option<(NodeIncarnation, Now)>,
    repeat_recall_at: Option<Now>,
    /// The time until which hosts may still send to this standby, or `None` once that has passed.
    pub(super) relays_until: Option<Now>,
}

impl SharingMachine {
    pub(super) fn evaluate(
        &mut self,
        local_id: NodeIncarnation,
        active_node: Option<NodeIncarnation>,
        inputs: &ElectionInputs,
        quorum: QuorumDecision,
        view: &ElectionClusterView<'_>,
        now: Now,
    ) {
        // After this time, two nodes have either seen each other's state or lost contact.
        let agreement_ms: u64 = 2 * view.failure_detection_ms;
        let obstacle: Option<SharingState> = match active_node {
            active if !inputs.is_balanced || active == Some(local_id) => Some(SharingState::Off),
            _ if inputs.priority == 0 => Some(SharingState::PriorityZero),
            _ if inputs.health_penalty > 0 || inputs.has_silent_gateway => Some(SharingState::NotReady),
            _ if inputs.has_accepted_difference => Some(SharingState::AcceptedDifference),
            Some(active) if quorum == QuorumDecision::HasQuorum && !view.has_just_resumed_from_stall(now) => {
                replication_obstacle(active, view)
            }
            _ => Some(SharingState::NoContact),
        };
        self.fault = if obstacle.is_none() { SharingFault::find(inputs.group, view) } else { None };
        let obstacle: Option<SharingState> = obstacle.or(self.fault.map(SharingFault::state));
        self.fit_since = active_node
            .filter(|_| obstacle.is_none())
            .map(|active| self.fit_since.filter(|(known, _)| *known == active).unwrap_or((active, now)));
        let shared_ms: Option<u64> =
            self.fit_since.and_then(|(_, since)| now.ms_since(since).checked_sub(inputs.preempt_delay_ms));
        self.state = obstacle.unwrap_or(shared_ms.map_or(SharingState::Waiting, |_| SharingState::Sharing));
        self.hosts.invites_as = shared_ms.filter(|ms| *ms >= agreement_ms).map(|_| local_id.node);
        self.relays_until = shared_ms
            .map(|_| Now(now.0 + agreement_ms + RECALL_MS))
            .or(self.relays_until)
            .filter(|until| now < *until && active_node != Some(local_id));

        let sharing_peers =
            view.group_adverts(inputs.group).filter(|(_, it)| it.sharing == SharingState::Sharing);
        let mut standbys =
            sharing_peers.map(|(node, _)| node).chain(shared_ms.map(|_| local_id.node)).peekable();
        let active: Option<u16> = standbys.peek().and(active_node).map(|it| it.node);
        let nodes: SharingNodes = standbys.chain(active).collect();
        let has_lost_node: bool = self.hosts.nodes.iter().any(|old| nodes.iter().all(|it| it != old));
        // The lost node may go on inviting hosts until it notices the loss too.
        if has_lost_node || self.repeat_recall_at.is_some_and(|at| now >= at) {
            self.hosts.recall_number = self.hosts.recall_number.wrapping_add(1);
            self.repeat_recall_at = has_lost_node.then_some(Now(now.0 + agreement_ms));
        }
        self.hosts.nodes = nodes;
    }
}

/// Replies can pass through any node, so each needs this node's new sessions at once.
fn replication_obstacle(active: NodeIncarnation, view: &ElectionClusterView<'_>) -> Option<SharingState> {
    let mut nodes = view.live_peers.iter().filter(|peer| view.members.contains(&peer.id.node));
    let are_all_direct: bool = nodes.clone().all(|peer| peer.is_directly_reachable);
    match nodes.find(|peer| peer.id == active) {
        Some(peer) if are_all_direct => (!peer.in_sync || !view.in_sync).then_some(SharingState::NotInSync),
        _ => Some(SharingState::NoContact),
    }
}
