//! Derives a node's inputs to the election of one redundancy group from its readiness issues.

use crate::issue::{ReadinessIssue, new_issues_after_failover, new_issues_after_switchover};
use crate::report::{GroupRanking, NodeReadiness, ReadinessComparison, is_spare_uplink};
use crate::role_fault::RoleFaultDetector;
use crate::service::{ServiceHealth, ServiceStanding};
use std::collections::BTreeMap;
use tidegate_dataplane::group::GroupId;
use tidegate_dataplane::time::Now;
use tidegate_rules::{HealthMonitor, RedundancyGroup};
use tidegate_sync::groups::{CandidateRank, ElectionInputs, penalty};

/// The reasons why a node yields its groups to any other node that can take them.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct GroupYieldReasons {
    /// An operator has drained the node.
    pub is_drained: bool,
    /// The daemon is shutting down.
    pub is_shutting_down: bool,
    /// The active policy is not the one that the cluster committed.
    pub is_policy_outdated: bool,
}

/// What a node observes about itself for one group.
pub struct GroupObservations<'a> {
    pub node_id: u16,
    pub node_name: &'a str,
    pub is_active: bool,
    /// False only if the node can serve none of the group's addresses.
    pub can_serve: bool,
    /// Failed monitors, and virtual addresses that are also local addresses.
    pub failures: Vec<ReadinessIssue>,
    /// The names of the interfaces that carry traffic.
    pub working_ports: &'a [&'a str],
    pub services: &'a BTreeMap<String, ServiceHealth>,
    pub yield_reasons: GroupYieldReasons,
}

impl GroupObservations<'_> {
    fn services_with<'g>(&self, group: &'g RedundancyGroup, standing: ServiceStanding) -> Vec<&'g str> {
        group
            .services()
            .filter(|name| self.services.get(*name).is_some_and(|it| it.standing == standing))
            .collect()
    }
}

/// A node's health for one group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GroupHealth {
    pub inputs: ElectionInputs,
    /// The issues that need no comparison with another node: failures, a drain and an outdated policy.
    pub self_detected_issues: Vec<ReadinessIssue>,
    /// All issues, including those found by comparison with other nodes.
    pub issues: Vec<ReadinessIssue>,
    pub ranking: GroupRanking,
    /// The ranks of all nodes.
    pub ranks: Vec<CandidateRank>,
    /// The peers that report a readiness issue that this node does not have.
    pub less_ready_peers: Vec<(GroupId, u16)>,
}

/// The history of one group's failures on this node.
#[derive(Default)]
pub struct GroupHealthTracker {
    last_failure_at: Option<Now>,
    role_faults: RoleFaultDetector,
}

impl GroupHealthTracker {
    pub fn evaluate(
        &mut self,
        group: &RedundancyGroup,
        observed: &GroupObservations<'_>,
        comparison: &ReadinessComparison,
        now: Now,
    ) -> GroupHealth {
        let GroupYieldReasons { is_drained, is_shutting_down, is_policy_outdated } = observed.yield_reasons;
        let hold_ms: u64 = u64::from(group.hold_s) * 1_000;
        let mut differences: Vec<ReadinessIssue> =
            new_issues_after_failover(&comparison.node_wide_issues, &observed.failures);
        differences.retain(|issue| concerns_group(issue, group));
        if !observed.failures.is_empty() {
            self.last_failure_at = Some(now);
        } else if differences.is_empty()
            && (self.last_failure_at.is_some_and(|at| now.ms_since(at) < hold_ms)
                || !observed.services_with(group, ServiceStanding::Excused).is_empty())
        {
            differences.push(ReadinessIssue::MonitorHoldDown);
        }
        let undrained_penalty: u8 = health_penalty(observed, &differences);
        let (health_penalty, yield_issue) = match undrained_penalty {
            penalty::UNABLE_TO_SERVE => (undrained_penalty, None),
            _ if is_drained || is_shutting_down => (penalty::DRAINED, Some(ReadinessIssue::Drained)),
            _ if is_policy_outdated => (penalty::POLICY_OUTDATED, Some(ReadinessIssue::OldPolicy)),
            _ => (undrained_penalty, None),
        };
        let self_detected_issues: Vec<ReadinessIssue> =
            observed.failures.iter().cloned().chain(yield_issue).collect();
        let issues: Vec<ReadinessIssue> = [&self_detected_issues[..], &differences].concat();
        let can_move_group = |issue: &&ReadinessIssue| {
            issue.affects_traffic() || matches!(issue, ReadinessIssue::NoRoute { .. })
        };
        let faults: Vec<ReadinessIssue> = issues.iter().filter(can_move_group).cloned().collect();
        let ranking = GroupRanking {
            health_penalty: undrained_penalty,
            spare_uplinks_down: spare_uplinks_down(group, observed, comparison),
            remembered_failures: observed.services_with(group, ServiceStanding::FailedEarlier).len() as u8,
            has_role_fault: self.role_faults.update(observed.is_active, &faults, now)
                && observed.yield_reasons == GroupYieldReasons::default(),
        };
        let is_less_ready = |report: &NodeReadiness| {
            report
                .issues_by_group
                .get(&group.id.0)
                .is_some_and(|it| !new_issues_after_switchover(it, &issues).is_empty())
                || !is_shutting_down && lacks_virtual_service(report, group.id, comparison)
        };
        let less_ready = comparison.readiness_by_node.iter().filter(|(_, report)| is_less_ready(report));
        GroupHealth {
            inputs: ElectionInputs {
                group: group.id,
                priority: group.priority_of(observed.node_name),
                preempt: group.preempt,
                preempt_delay_ms: hold_ms,
                health_penalty,
                penalty_without_drain: if is_policy_outdated {
                    penalty::POLICY_OUTDATED
                } else {
                    undrained_penalty
                },
                is_shutting_down,
                is_balanced: !group.balanced_ports.is_empty(),
                has_accepted_difference: !comparison.accepted_differences.is_empty(),
                has_silent_gateway: false,
            },
            ranks: rank_nodes(group, observed, ranking, comparison),
            less_ready_peers: less_ready.map(|(node, _)| (group.id, *node)).collect(),
            self_detected_issues,
            issues,
            ranking,
        }
    }
}

/// Returns true if a virtual service of the group answers on this node, but not on the peer.
fn lacks_virtual_service(peer: &NodeReadiness, group: GroupId, comparison: &ReadinessComparison) -> bool {
    let [there, here] = [&peer.unanswered_services, &comparison.unanswered_services]
        .map(|services| services.get(&group.0).map_or(&[][..], Vec::as_slice));
    !new_issues_after_failover(there, here).is_empty()
}

/// Returns the penalty apart from a drain and an outdated policy. A failed interface is a failure only if the group
/// monitors it.
fn health_penalty(observed: &GroupObservations<'_>, differences: &[ReadinessIssue]) -> u8 {
    let severe_differences =
        differences.iter().filter(|it| it.affects_traffic() && it.failed_port().is_none());
    match observed.failures.len() + severe_differences.count() {
        _ if !observed.can_serve => penalty::UNABLE_TO_SERVE,
        0 if differences.is_empty() => 0,
        count => {
            (count + usize::from(penalty::MINOR_ISSUE)).min(usize::from(penalty::POLICY_OUTDATED) - 1) as u8
        }
    }
}

/// An interface's zone, MTU and silence concern only the groups with an address on that interface.
fn concerns_group(issue: &ReadinessIssue, group: &RedundancyGroup) -> bool {
    match issue {
        ReadinessIssue::ZoneMismatch { port, .. }
        | ReadinessIssue::SmallerMtu { port, .. }
        | ReadinessIssue::NoPacketsReceived { port } => {
            group.virtual_addresses.iter().any(|(name, _)| **name == **port)
        }
        _ => true,
    }
}

/// An uplink that the policy monitors explicitly is never spare.
fn spare_uplinks_down(
    group: &RedundancyGroup,
    observed: &GroupObservations<'_>,
    comparison: &ReadinessComparison,
) -> u8 {
    let is_spare = |port: &&str| {
        is_spare_uplink(port, &comparison.uplink_ports, |name| observed.working_ports.contains(&name))
            && !group.monitors.contains(&HealthMonitor::Port((*port).into()))
    };
    observed.failures.iter().filter_map(ReadinessIssue::failed_port).filter(is_spare).count() as u8
}

/// A remembered failure counts fully only if the same service is failing here, so it prevents no other move.
fn rank_nodes(
    group: &RedundancyGroup,
    observed: &GroupObservations<'_>,
    local: GroupRanking,
    comparison: &ReadinessComparison,
) -> Vec<CandidateRank> {
    let failing_here: Vec<&str> = observed.services_with(group, ServiceStanding::Failing);
    let rank = |node: u16, ranking: GroupRanking, shared_failures: usize| {
        let only_remembered: u8 = ranking.remembered_failures.saturating_sub(shared_failures as u8);
        CandidateRank {
            group: group.id,
            node,
            health_penalty: ranking.health_penalty,
            minor_failures: ranking.spare_uplinks_down.saturating_add(only_remembered),
            missing_default_routes: comparison
                .missing_default_routes_by_node
                .get(&node)
                .copied()
                .unwrap_or(0),
            has_role_fault: ranking.has_role_fault,
        }
    };
    let peers = comparison.readiness_by_node.iter().map(|(node, report)| {
        let ranking: Option<&GroupRanking> = report
            .ranking
            .groups
            .get(&group.id.0)
            .filter(|_| comparison.nodes_with_recent_report.contains(node));
        let standings = failing_here.iter().filter_map(|name| report.ranking.services.get(*name));
        let shared_failures: usize = standings.filter(|it| **it == ServiceStanding::FailedEarlier).count();
        rank(*node, ranking.copied().unwrap_or_default(), shared_failures)
    });
    peers.chain([rank(observed.node_id, local, 0)]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_without_virtual_service_is_less_ready_unless_this_node_lacks_it_too_or_stops() {
        let group = RedundancyGroup {
            id: GroupId(1),
            virtual_addresses: Vec::new(),
            priorities_by_node_name: Vec::new(),
            preempt: true,
            hold_s: 10,
            monitors: Vec::new(),
            sends_router_adverts: false,
            advertised_resolvers: Vec::new(),
            balanced_ports: Vec::new(),
            virtual_macs: Vec::new(),
        };
        let issue = ReadinessIssue::NoVirtualService { service: "dns".into(), endpoint: String::new() };
        let unanswered = BTreeMap::from([(1, vec![issue])]);
        let peer = NodeReadiness { unanswered_services: unanswered.clone(), ..Default::default() };
        for (here, is_shutting_down, count) in
            [(BTreeMap::new(), false, 1), (unanswered, false, 0), (BTreeMap::new(), true, 0)]
        {
            let comparison = ReadinessComparison {
                unanswered_services: here,
                readiness_by_node: [(2, peer.clone())].into(),
                ..Default::default()
            };
            let observed = GroupObservations {
                node_id: 1,
                node_name: "node1",
                is_active: true,
                can_serve: true,
                failures: Vec::new(),
                working_ports: &[],
                services: &BTreeMap::new(),
                yield_reasons: GroupYieldReasons { is_shutting_down, ..Default::default() },
            };
            let health = GroupHealthTracker::default().evaluate(&group, &observed, &comparison, Now(0));
            assert_eq!(health.less_ready_peers.len(), count);
        }
    }
}
