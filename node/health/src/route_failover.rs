//! Decides when the active node hands a redundancy group to a standby that has a route which the active node
//! is missing.
//!
//! A node without any default route yields to a standby that has one, unless the standby has more essential
//! failures. For any other route, the standby must be worse in no respect, apart from the rules' tables. A handover
//! therefore always improves the group's position, and cannot be reversed until a route or a monitor changes.

use crate::group::GroupHealth;
use crate::issue::{ReadinessIssue, new_issues_after_failover, new_issues_after_switchover};
use crate::report::NodeReadiness;
use crate::routes::{SpecificRouteHistory, is_last_default_route, missing_default_routes};
use std::collections::BTreeMap;
use tidegate_dataplane::group::GroupId;
use tidegate_dataplane::time::Now;
use tidegate_sync::groups::{
    ActiveNodeClaim, CandidateRank, ClaimReason, ElectionPlace, ForwardingLoss, GroupAdvert, GroupStatus,
    penalty,
};

/// Time for which a standby must have a missing route before the group moves. A routing daemon can reconverge in this
/// time. It exceeds the debounce period of readiness issues, so the standby knows the issue when it takes over.
pub(super) const ROUTE_FAILOVER_DELAY_MS: u64 = 5_000;

/// A request to hand a group to a node that has a route which this node is missing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RouteHandover {
    pub group: GroupId,
    /// The claim under which this node is active. The request lapses when the claim changes.
    pub claim: ActiveNodeClaim,
    pub target: u16,
}

/// The routes of this node and of its peers.
pub(super) struct RouteComparison<'a> {
    pub(super) local: &'a NodeReadiness,
    pub(super) history: &'a SpecificRouteHistory,
    /// The recent reports of the peers that are in sync, by node ID.
    pub(super) peers: BTreeMap<u16, &'a NodeReadiness>,
    /// The names of the differences that an operator has accepted.
    pub(super) accepted: &'a [String],
}

/// The election state of one redundancy group, as seen by this node.
pub struct GroupState {
    group: GroupId,
    claim: ActiveNodeClaim,
    is_active_here: bool,
    /// This node's health penalty, apart from a drain.
    local_penalty: u8,
    local_issues: Vec<ReadinessIssue>,
    ranks: Vec<CandidateRank>,
    adverts: BTreeMap<u16, GroupAdvert>,
}

impl GroupState {
    /// `adverts` are those of the reachable peers, by node ID.
    pub fn new(
        status: &GroupStatus,
        health: &GroupHealth,
        adverts: BTreeMap<u16, GroupAdvert>,
    ) -> GroupState {
        GroupState {
            group: status.group,
            claim: status.active_node_claim,
            is_active_here: status.address_announcement_seq != 0,
            local_penalty: health.inputs.penalty_without_drain,
            local_issues: health.issues.clone(),
            ranks: health.ranks.clone(),
            adverts,
        }
    }

    fn rank(&self, node: u16) -> Option<&CandidateRank> {
        CandidateRank::find(&self.ranks, self.group, node)
    }
}

#[derive(Default, PartialEq, Eq, Debug)]
pub struct RouteFailoverDecision {
    /// True if a peer with a route that this node is missing is about to take over, or has taken over. The
    /// sessions that use the route can continue on that peer, so this node must not end them.
    pub is_pending: bool,
    /// The handovers whose delay has passed.
    pub due_handovers: Vec<RouteHandover>,
}

impl RouteComparison<'_> {
    fn without_accepted(&self, mut issues: Vec<ReadinessIssue>) -> Vec<ReadinessIssue> {
        issues.retain(|issue| !issue.is_accepted(self.accepted));
        issues
    }

    /// Returns an issue for each route that `peer` has and this node is missing.
    fn missing_routes(&self, peer: &NodeReadiness) -> Vec<ReadinessIssue> {
        let mut issues: Vec<ReadinessIssue> = missing_default_routes(self.local, peer);
        issues.extend(self.history.lost_routes(self.local, peer));
        self.without_accepted(issues)
    }

    /// Returns the routes that the group would gain on node `id`, or none if that node is not ready for it.
    fn routes_gained_on(&self, id: u16, group: &GroupState) -> Vec<ReadinessIssue> {
        let (Some(peer), Some(advert)) = (self.peers.get(&id), group.adverts.get(&id)) else {
            return Vec::new();
        };
        let peer_issues: &[ReadinessIssue] =
            peer.issues_by_group.get(&group.group.0).map_or(&[], Vec::as_slice);
        let ranks = group.claim.active_node.and_then(|local| group.rank(local.node)).zip(group.rank(id));
        let would_fail_too: bool =
            ranks.is_some_and(|(local, peer)| local.has_role_fault && peer.has_role_fault);
        if advert.priority == 0 || advert.health_penalty >= penalty::DRAINED || would_fail_too {
            return Vec::new();
        }
        let missing_on_peer: Vec<ReadinessIssue> =
            self.without_accepted(missing_default_routes(peer, self.local));
        let is_no_worse: bool = advert.health_penalty <= group.local_penalty.max(penalty::MINOR_ISSUE)
            && new_issues_after_switchover(peer_issues, &group.local_issues)
                .iter()
                .all(|issue| matches!(issue, ReadinessIssue::NoRuleRoute { .. }))
            && missing_on_peer.is_empty();
        let has_the_essentials: bool =
            !missing_on_peer.iter().any(|issue| is_last_default_route(issue, peer))
                && ranks.is_some_and(|(local, peer)| {
                    ForwardingLoss::new(advert.health_penalty, Some(peer)).essential_failures
                        <= ForwardingLoss::new(group.local_penalty, Some(local)).essential_failures
                });
        // If the peer reports the same issue relative to a third node, preemption would undo the handover.
        let mut gained: Vec<ReadinessIssue> =
            new_issues_after_failover(&self.missing_routes(peer), peer_issues);
        gained.retain(|issue| is_no_worse || has_the_essentials && is_last_default_route(issue, self.local));
        gained
    }
}

/// A route that a group would gain on a standby.
struct RouteGain {
    standby: u16,
    route: ReadinessIssue,
    since: Now,
}

/// Returns true if the issues concern the same route. An issue without an interface concerns all routes into its zone.
fn is_same_route(a: &ReadinessIssue, b: &ReadinessIssue) -> bool {
    let (
        ReadinessIssue::NoRoute { prefix, zone, port },
        ReadinessIssue::NoRoute { prefix: other_prefix, zone: other_zone, port: other_port },
    ) = (a, b)
    else {
        return false;
    };
    prefix == other_prefix
        && zone == other_zone
        && (port.is_none() || other_port.is_none() || port == other_port)
}

/// The state of a group for which this node is active. It starts afresh with each claim.
struct ActiveGroup {
    claim: ActiveNodeClaim,
    /// The routes that have been missing ever since an operator forced the group onto this node.
    tolerated: Vec<ReadinessIssue>,
    gains: Vec<RouteGain>,
}

/// Tracks how long each active group has had a standby with better routes.
#[derive(Default)]
pub(super) struct RouteFailover {
    active_groups: BTreeMap<GroupId, ActiveGroup>,
}

impl RouteFailover {
    /// Advances the timers and returns the current decision.
    pub(super) fn evaluate(
        &mut self,
        routes: &RouteComparison<'_>,
        groups: &[GroupState],
        now: Now,
    ) -> RouteFailoverDecision {
        let missing: Vec<ReadinessIssue> =
            routes.peers.values().flat_map(|peer| routes.missing_routes(peer)).collect();
        let mut before: BTreeMap<GroupId, ActiveGroup> = std::mem::take(&mut self.active_groups);
        let mut decision: RouteFailoverDecision = RouteFailoverDecision::default();
        for group in groups.iter().filter(|group| group.is_active_here) {
            let claim: ActiveNodeClaim = group.claim;
            let mut state: ActiveGroup =
                before.remove(&group.group).filter(|it| it.claim == claim).unwrap_or_else(|| ActiveGroup {
                    claim,
                    tolerated: if claim.reason == ClaimReason::Forced { missing.clone() } else { Vec::new() },
                    gains: Vec::new(),
                });
            // The local issues outlast a gap in the peers' reports.
            state.tolerated.retain(|issue| missing.contains(issue) || group.local_issues.contains(issue));
            let earlier_gains: Vec<RouteGain> = std::mem::take(&mut state.gains);
            for &standby in group.adverts.keys() {
                for route in routes
                    .routes_gained_on(standby, group)
                    .into_iter()
                    .filter(|it| !state.tolerated.contains(it))
                {
                    let earlier = earlier_gains
                        .iter()
                        .find(|it| it.standby == standby && is_same_route(&it.route, &route));
                    state.gains.push(RouteGain { standby, since: earlier.map_or(now, |it| it.since), route });
                }
            }
            decision.is_pending |= !state.gains.is_empty();
            let is_due = |id: u16| {
                state
                    .gains
                    .iter()
                    .any(|it| it.standby == id && now.ms_since(it.since) >= ROUTE_FAILOVER_DELAY_MS)
            };
            let target = group
                .adverts
                .iter()
                .filter(|(id, _)| is_due(**id))
                .min_by_key(|(id, advert)| ElectionPlace::of_peer(**id, advert, group.rank(**id)));
            decision.due_handovers.extend(target.map(|(&target, _)| RouteHandover {
                group: group.group,
                claim,
                target,
            }));
            self.active_groups.insert(group.group, state);
        }
        if self.active_groups.is_empty() {
            decision.is_pending = groups
                .iter()
                .filter_map(|group| routes.peers.get(&group.claim.active_node?.node))
                .any(|active_peer| !routes.missing_routes(active_peer).is_empty());
        }
        decision
    }
}

#[cfg(test)]
#[path = "route_failover_tests.rs"]
mod tests;
