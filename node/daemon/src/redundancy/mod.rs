//! Redundancy groups on this node. A group is a set of virtual addresses for which one elected node, the
//! active node, answers. This module supplies the election's inputs and acts on its results.
//!
//! | Module | Contents |
//! |---|---|
//! | `health` | Evaluates each group's monitors against the interfaces, neighbours and routes |
//! | `router_adverts` | Determines the contents of the router advertisements |
//! | `reconcile` | Keeps those inputs current, and sends the virtual addresses to the engines and interfaces |
//! | `virtual_macs` | Lets the interfaces receive the virtual MAC addresses |
//! | `standalone` | Activates groups on a standalone node |
//! | `manager` | Runs the election on the heartbeat thread |
//! | `notify` | Runs a command when this node becomes active or standby |
//! | `address_conflicts` | Detects address conflicts on the active virtual addresses |
//! | `drain` | The drain state, which persists across restarts |
//! | `accepted_differences` | Differences between nodes, such as an MTU, that an operator has accepted |
//! | `preferred_node` | The status note for a group that is not on its preferred node |
//! | `report` | Status output |
//!
//! The election logic is in `tidegate_sync::groups`. A standalone node has no peers, so it activates every
//! group that it can.

pub(crate) mod accepted_differences;
mod address_conflicts;
mod drain;
mod health;
mod manager;
mod notify;
mod preferred_node;
mod reconcile;
pub(crate) mod report;
mod router_adverts;
mod standalone;
mod virtual_macs;

pub(crate) use health::watched_gateways;
pub(crate) use manager::GroupManager;
pub(crate) use reconcile::{FORWARDING_TIME_AFTER_HANDOVER, run_groups};

use address_conflicts::ConflictTracker;
use drain::DrainState;
use health::LocalGroupState;
use notify::GroupChangeNotifier;
use std::collections::BTreeMap;
use std::sync::Arc;
use tidegate_config::Config;
use tidegate_dataplane::group::{ActiveGroups, GroupId, VirtualAddresses};
use tidegate_dataplane::session::owner::NodeIncarnation;
use tidegate_dataplane::time::Now;
use tidegate_health::group::GroupHealth;
use tidegate_health::report::ReadinessComparison;
use tidegate_health::route_failover::RouteHandover;
use tidegate_sync::forwarding_advert::ForwardingAdvert;
use tidegate_sync::groups::{ElectionInputs, GroupAdvert, GroupStatus, QuorumDecision, SharingState};
use tokio::sync::watch;
use virtual_macs::VirtualMacState;

/// Time after which heartbeats omit a forwarding advertisement that has not been renewed. The ready file of a
/// stalled daemon expires at the same time, and peers must not leave the traffic to it.
const FORWARDING_ADVERT_LIFETIME_MS: u64 = 3_000;

/// A recent snapshot of the election results.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ElectionSnapshot {
    /// Whether this node may be active for groups.
    pub(crate) quorum_decision: QuorumDecision,
    /// Nodes of the last quorum that are now unreachable.
    pub(crate) unreachable_quorum_nodes: Vec<u16>,
    pub(crate) groups: Vec<GroupStatus>,
    /// The group advertisements of the other nodes, by node number.
    pub(crate) adverts_by_node: Vec<(u16, Vec<GroupAdvert>)>,
    /// The forwarding advertisements of the reachable nodes, by node number.
    pub(crate) forwarding_adverts: BTreeMap<u16, ForwardingAdvert>,
    /// Nodes that are reachable, directly or through other members.
    pub(crate) reachable_nodes: Vec<NodeIncarnation>,
    /// Nodes whose heartbeats have stopped, unlike those that have yet to send their first.
    silent_nodes: Vec<u16>,
    /// Groups whose addresses another node has recently claimed on the network.
    groups_claimed_by_others: Vec<GroupId>,
}

impl ElectionSnapshot {
    pub(crate) fn group(&self, id: GroupId) -> Option<&GroupStatus> {
        self.groups.iter().find(|group| group.group == id)
    }

    /// Returns the group's active node as seen from node `local_node`. An elected peer counts only if it is reachable
    /// or has been seen answering for the addresses, and has not restarted since its election.
    pub(crate) fn active_node(&self, id: GroupId, local_node: u16) -> Option<u16> {
        let group = self.group(id)?;
        if group.address_announcement_seq != 0 {
            return Some(local_node);
        }
        let elected = group.active_node_claim.active_node.filter(|it| it.node != local_node)?;
        let is_active = match self.reachable_nodes.iter().find(|it| it.node == elected.node) {
            Some(running) => *running == elected,
            None => self.groups_claimed_by_others.contains(&id),
        };
        is_active.then_some(elected.node)
    }

    pub(crate) fn is_reachable(&self, node: u16) -> bool {
        self.reachable_nodes.iter().any(|it| it.node == node)
    }

    /// Returns true if a switchover to `target` can be decided. That is so once the nodes agree on the group's active
    /// node, and this node has either heard or lost both that node and the target.
    pub(crate) fn can_decide_switchover(&self, id: GroupId, local_node: u16, target: u16) -> bool {
        let is_silent = |node: u16| self.silent_nodes.contains(&node);
        let is_known = |node: u16| node == local_node || self.advert(node, id).is_some() || is_silent(node);
        let mut adverts = self.adverts_by_node.iter().filter_map(|(node, _)| self.advert(*node, id));
        let is_agreed = self
            .group(id)
            .is_some_and(|group| adverts.all(|advert| advert.winning_claim == group.active_node_claim));
        is_silent(target)
            || is_agreed && is_known(target) && self.active_node(id, local_node).is_some_and(is_known)
    }

    /// Returns true if any node answers for the group's addresses, even an unknown one.
    pub(crate) fn has_active_node(&self, id: GroupId, local_node: u16) -> bool {
        self.active_node(id, local_node).is_some() || self.groups_claimed_by_others.contains(&id)
    }

    /// Returns true if an unreachable node answers for a group for which this node is not active. That node
    /// then has sessions too. Always returns false while this node has quorum and can reach a peer.
    pub(crate) fn has_group_on_unreachable_node(&self) -> bool {
        let is_served_elsewhere = |group: &GroupId| {
            let has_reachable_active = |group: &GroupStatus| {
                group.active_node_claim.active_node.is_some_and(|it| self.is_reachable(it.node))
            };
            self.group(*group)
                .is_none_or(|group| group.address_announcement_seq == 0 && !has_reachable_active(group))
        };
        let is_isolated =
            self.reachable_nodes.is_empty() || self.quorum_decision != QuorumDecision::HasQuorum;
        is_isolated && self.groups_claimed_by_others.iter().any(is_served_elsewhere)
    }

    /// Returns true if this node is active for a group although it has no quorum.
    pub(crate) fn is_active_without_quorum(&self) -> bool {
        self.quorum_decision == QuorumDecision::NoQuorum
            && self.groups.iter().any(|group| group.address_announcement_seq != 0)
    }

    pub(crate) fn is_sharing_standby(&self) -> bool {
        self.groups.iter().any(|it| it.sharing == SharingState::Sharing)
    }

    /// Returns a node's advertisement for a group.
    pub(crate) fn advert(&self, node: u16, id: GroupId) -> Option<&GroupAdvert> {
        let (_, adverts) = self.adverts_by_node.iter().find(|(from, _)| *from == node)?;
        adverts.iter().find(|advert| advert.group_id == id)
    }
}

/// This node's redundancy group state, shared by the async tasks, the heartbeat thread and the engines.
pub(crate) struct RedundancyState {
    /// The groups for which this node is active, and the time until which the engines may answer for them.
    /// The engines read both.
    active_groups: Arc<ActiveGroups>,
    /// This node's priority and health for each group.
    local_state: watch::Sender<Arc<LocalGroupState>>,
    readiness_comparison: watch::Sender<Arc<ReadinessComparison>>,
    election_snapshot: watch::Sender<Arc<ElectionSnapshot>>,
    route_handovers: watch::Sender<Vec<RouteHandover>>,
    forwarding_advert: watch::Sender<(Option<ForwardingAdvert>, Now)>,
    /// The groups whose virtual services this node relays to the active node.
    pub(crate) relayed_groups: watch::Sender<Vec<GroupId>>,
    drain_state: DrainState,
    address_conflicts: ConflictTracker,
    virtual_macs: VirtualMacState,
    group_change_notifier: GroupChangeNotifier,
}

impl RedundancyState {
    /// Creates the state with no active groups.
    pub(crate) fn new(config: &Config) -> Arc<RedundancyState> {
        Arc::new(RedundancyState {
            active_groups: Arc::default(),
            local_state: watch::Sender::default(),
            readiness_comparison: watch::Sender::default(),
            election_snapshot: watch::Sender::default(),
            route_handovers: watch::Sender::default(),
            forwarding_advert: watch::Sender::default(),
            relayed_groups: watch::Sender::default(),
            drain_state: DrainState::load(&config.cluster.state_directory),
            address_conflicts: ConflictTracker::default(),
            virtual_macs: VirtualMacState::default(),
            group_change_notifier: GroupChangeNotifier::new(config),
        })
    }

    /// Returns the shared state that tells the engines which groups are active.
    pub(crate) fn active_groups(&self) -> Arc<ActiveGroups> {
        self.active_groups.clone()
    }

    /// Subscribes to the election results.
    pub(crate) fn watch_election(&self) -> watch::Receiver<Arc<ElectionSnapshot>> {
        self.election_snapshot.subscribe()
    }

    fn local_state(&self) -> Arc<LocalGroupState> {
        self.local_state.borrow().clone()
    }

    /// Returns the virtual addresses on the interfaces that this node has.
    pub(crate) fn virtual_addresses(&self) -> Arc<VirtualAddresses> {
        self.local_state.borrow().virtual_addresses.clone()
    }

    /// Returns the latest readiness comparison with the peers.
    pub(crate) fn readiness_comparison(&self) -> Arc<ReadinessComparison> {
        self.readiness_comparison.borrow().clone()
    }

    /// Publishes a new readiness comparison if it differs from the last one.
    pub(crate) fn publish_readiness_comparison(&self, comparison: ReadinessComparison) {
        self.readiness_comparison.send_if_modified(|before| {
            let changed = **before != comparison;
            if changed {
                *before = Arc::new(comparison);
            }
            changed
        });
    }

    /// Replaces the handovers that the election is to carry out because of missing routes.
    pub(crate) fn publish_route_handovers(&self, handovers: Vec<RouteHandover>) {
        self.route_handovers.send_replace(handovers);
    }

    pub(crate) fn publish_forwarding_advert(&self, advert: Option<ForwardingAdvert>, now: Now) {
        self.forwarding_advert.send_replace((advert, now));
    }

    pub(crate) fn forwarding_advert(&self, now: Now) -> Option<ForwardingAdvert> {
        let (advert, published_at) = *self.forwarding_advert.borrow();
        advert.filter(|_| now.ms_since(published_at) < FORWARDING_ADVERT_LIFETIME_MS)
    }

    pub(crate) fn group_health(&self) -> BTreeMap<GroupId, GroupHealth> {
        self.local_state.borrow().groups.clone()
    }

    /// Returns this node's priority and health for a group.
    pub(crate) fn election_inputs(&self, id: GroupId) -> Option<ElectionInputs> {
        self.local_state.borrow().election_inputs.iter().find(|inputs| inputs.group == id).copied()
    }

    /// Drains or undrains this node. Call [`Self::save_drain_state`] afterwards.
    pub(crate) fn set_drained(&self, is_drained: bool, is_without_peer: bool) {
        self.drain_state.set_drained(is_drained, is_without_peer);
    }

    pub(crate) fn save_drain_state(&self) -> std::io::Result<()> {
        self.drain_state.save()
    }

    /// Returns true if an operator has confirmed a drain while no peer was reachable, and none has returned.
    pub(crate) fn is_drained_without_peer(&self) -> bool {
        self.drain_state.is_drained_without_peer()
    }

    pub(crate) fn record_return_of_peer(&self) {
        self.drain_state.record_return_of_peer();
    }

    /// Returns true if an operator has drained this node.
    pub(crate) fn is_drained(&self) -> bool {
        self.drain_state.watch_yield_reasons().borrow().is_drained
    }

    /// Sets whether the active policy differs from the committed one. If so, members that enforce the
    /// committed policy should take over the groups.
    pub(crate) fn set_policy_outdated(&self, is_policy_outdated: bool) {
        self.drain_state.set_policy_outdated(is_policy_outdated);
    }

    #[cfg(test)]
    pub(crate) fn is_policy_outdated(&self) -> bool {
        self.drain_state.watch_yield_reasons().borrow().is_policy_outdated
    }

    fn publish_election(&self, snapshot: ElectionSnapshot) {
        let relayed: Vec<GroupId> =
            snapshot.groups.iter().filter(|it| it.relays_services).map(|it| it.group).collect();
        self.relayed_groups.send_if_modified(|before| std::mem::replace(before, relayed) != *before);
        self.election_snapshot.send_if_modified(|before| {
            let changed = **before != snapshot;
            if changed {
                *before = Arc::new(snapshot);
            }
            changed
        });
    }

    /// Returns true if this node is active for a group, or shares its hosts.
    pub(crate) fn carries_hosts(&self) -> bool {
        self.election_snapshot.borrow().groups.iter().any(GroupStatus::carries_hosts)
    }

    /// Returns true if this node is active for any group.
    pub(crate) fn is_active_for_any_group(&self) -> bool {
        self.election_snapshot.borrow().groups.iter().any(|group| group.address_announcement_seq != 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_sync::groups::ActiveNodeClaim;

    /// Fails if node 1 decides a switchover before the election, during a tie, before it has heard the target, or
    /// while the claim is from before a restart. Also fails if it delays an ordinary switchover, or the refusal
    /// of a dead target.
    #[test]
    fn switchover_waits_only_for_undecided_election() {
        let group = GroupId(1);
        let vacant = ActiveNodeClaim::default();
        let ids = [(1, 1), (2, 2), (2, 1)].map(|(node, incarnation)| NodeIncarnation { node, incarnation });
        let [first, second, before_restart] = ids.map(|id| vacant.next(Some(id), Default::default()));
        for (local, advertised, silent_nodes, target, expected) in [
            (first, Some(first), vec![], 2, true),
            (second, Some(second), vec![], 1, true),
            (vacant, Some(vacant), vec![], 2, false),
            (before_restart, Some(before_restart), vec![], 1, false),
            (first, Some(second), vec![], 1, false),
            (first, None, vec![], 2, false),
            (first, None, vec![], 1, true),
            (first, None, vec![2], 2, true),
            (second, None, vec![2], 2, true),
        ] {
            let sharing = SharingState::Off;
            let advert = |winning_claim| GroupAdvert {
                group_id: group,
                winning_claim,
                priority: 100,
                health_penalty: 0,
                sharing,
            };
            let election = ElectionSnapshot {
                groups: vec![GroupStatus {
                    group,
                    active_node_claim: local,
                    address_announcement_seq: (local == first).into(),
                    address_probe_seq: 0,
                    sharing,
                    sharing_fault: None,
                    hosts: Default::default(),
                    relays_services: false,
                }],
                adverts_by_node: advertised.iter().map(|claim| (2, vec![advert(*claim)])).collect(),
                reachable_nodes: advertised.iter().map(|_| ids[1]).collect(),
                silent_nodes,
                ..ElectionSnapshot::default()
            };
            assert_eq!(election.can_decide_switchover(group, 1, target), expected, "{target}: {election:?}");
        }
    }
}
