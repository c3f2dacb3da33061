//! Decides when the active node hands a redundancy group to a standby that has a route which the active node
//! is missing.
//!
//! The standby must have every route of the active node, and no readiness issue that the active node does not
//! have. A handover therefore always improves the group's position, and cannot be reversed until a route or a
//! monitor changes. The missing route is also a readiness issue, which keeps preemption from moving the group
//! back.

use super::compare::is_accepted;
use super::routes::{SpecificRouteHistory, missing_default_routes};
use crate::redundancy::RouteHandover;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tidegate_api::{NodeReadiness, ReadinessIssue, new_issues_after_failover, new_issues_after_switchover};
use tidegate_dataplane::group::GroupId;
use tidegate_sync::groups::{ActiveNodeClaim, ClaimReason, GroupAdvert, penalty};

/// Time for which a better standby must exist before the group moves. A routing daemon can reconverge in this
/// time. It exceeds the debounce period of readiness issues, so the standby knows the issue when it takes over.
const ROUTE_FAILOVER_DELAY: Duration = Duration::from_secs(5);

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
pub(super) struct GroupState {
    pub(super) group: GroupId,
    pub(super) claim: ActiveNodeClaim,
    pub(super) is_active_here: bool,
    /// This node's health penalty, apart from a drain.
    pub(super) local_penalty: u8,
    pub(super) local_issues: Vec<ReadinessIssue>,
    /// The advertisements of the reachable peers, by node ID.
    pub(super) adverts: BTreeMap<u16, GroupAdvert>,
}

#[derive(Default, PartialEq, Eq, Debug)]
pub(super) struct RouteFailoverDecision {
    /// True if a peer with a route that this node is missing is about to take over, or has taken over. The
    /// sessions that use the route can continue on that peer, so this node must not end them.
    pub(super) is_pending: bool,
    /// The handovers whose delay has passed.
    pub(super) due_handovers: Vec<RouteHandover>,
}

impl RouteComparison<'_> {
    fn without_accepted(&self, mut issues: Vec<ReadinessIssue>) -> Vec<ReadinessIssue> {
        issues.retain(|issue| !is_accepted(issue, self.accepted));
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
        let is_ready: bool = advert.priority > 0
            && advert.health_penalty < penalty::DRAINED
            && advert.health_penalty <= group.local_penalty.max(penalty::MINOR_ISSUE)
            && new_issues_after_switchover(peer_issues, &group.local_issues).is_empty()
            && self.without_accepted(missing_default_routes(peer, self.local)).is_empty();
        // If the peer reports the same issue relative to a third node, preemption would undo the handover.
        if is_ready { new_issues_after_failover(&self.missing_routes(peer), peer_issues) } else { Vec::new() }
    }
}

/// The state of a group for which this node is active. It starts afresh with each claim.
struct ActiveGroup {
    claim: ActiveNodeClaim,
    /// The routes that have been missing ever since an operator forced the group onto this node.
    tolerated: Vec<ReadinessIssue>,
    /// Time since which a better standby has existed without interruption.
    better_standby_since: Option<Instant>,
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
        now: Instant,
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
                    better_standby_since: None,
                });
            // The local issues outlast a gap in the peers' reports.
            state.tolerated.retain(|issue| missing.contains(issue) || group.local_issues.contains(issue));
            let target: Option<u16> = group
                .adverts
                .iter()
                .filter(|(id, _)| {
                    routes.routes_gained_on(**id, group).iter().any(|issue| !state.tolerated.contains(issue))
                })
                .min_by_key(|(id, advert)| (advert.health_penalty, Reverse(advert.priority), **id))
                .map(|(id, _)| *id);
            state.better_standby_since = target.and(state.better_standby_since.or(Some(now)));
            if let (Some(target), Some(since)) = (target, state.better_standby_since) {
                decision.is_pending = true;
                if now.duration_since(since) >= ROUTE_FAILOVER_DELAY {
                    decision.due_handovers.push(RouteHandover { group: group.group, claim, target });
                }
            }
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
