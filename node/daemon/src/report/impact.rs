//! Predicts the impact of losing a member. Uses only local knowledge, without querying other members.

use std::collections::{BTreeMap, BTreeSet};
use tidegate_api::GroupRole;
use tidegate_api::MemberRole;
use tidegate_api::{
    AddressMove, ClusterStatus, GroupDetails, GroupList, GroupNode, GroupSummary, MemberImpact, MemberStatus,
    MembershipStatus, ReadinessIssue, RedundancyStatus, new_issues_after_failover,
};
use tidegate_dataplane::session::owner::ClusterLivenessView;
use tidegate_health::issue::{describe_issues, without_consequences};
use tidegate_health::report::SilentPort;

/// The sync state and readiness of the nodes.
pub(crate) struct ClusterReadiness {
    /// Ids of the nodes that are in sync.
    pub(crate) in_sync_node_ids: Vec<u64>,
    /// Readiness issues that are not specific to a redundancy group, by node id.
    pub(crate) issues_by_node: BTreeMap<u64, Vec<ReadinessIssue>>,
    /// The pairs of live nodes that cannot replicate, in both orders.
    pub(crate) failed_links: BTreeSet<(u16, u16)>,
    /// True while some node has restored sessions that a peer lacks.
    pub(crate) is_handover_running: bool,
    /// The ports on which a standby gets no answers from the active node, each with the standby's ID.
    pub(crate) silent_ports: Vec<(u16, SilentPort)>,
}

impl ClusterReadiness {
    /// Returns the readiness issues of the failover target `target` that the node `lost_id` does not have.
    fn new_issues_after_failover(&self, target: u64, lost_id: u64) -> Vec<ReadinessIssue> {
        let issues_for = |node| self.issues_by_node.get(&node).map_or(&[][..], Vec::as_slice);
        new_issues_after_failover(issues_for(target), issues_for(lost_id))
    }
}

/// Returns the impact of losing each connected member.
pub(crate) fn member_loss_impacts(
    cluster: &ClusterStatus,
    groups: &GroupList,
    nodes: &ClusterReadiness,
) -> Vec<MemberImpact> {
    let is_connected = |member: &&MemberStatus| member.connected;
    cluster
        .members
        .iter()
        .filter(is_connected)
        .map(|member| member_loss_impact(member, cluster, groups, nodes))
        .collect()
}

fn member_loss_impact(
    lost_member: &MemberStatus,
    cluster: &ClusterStatus,
    groups: &GroupList,
    nodes: &ClusterReadiness,
) -> MemberImpact {
    let others = || cluster.members.iter().filter(|it| it.node_id != lost_member.node_id);
    let votes = cluster.members.iter().filter(|it| it.is_voter).count();
    let is_working = |it: &&MemberStatus| match it.is_this_node {
        true => cluster.membership == MembershipStatus::Member,
        false => it.connected && it.raft_fault.is_none(),
    };
    let votes_left = others().filter(|it| it.is_voter).filter(is_working).count();
    let active_groups =
        groups.groups.iter().filter(|group| group.active_node.as_deref() == Some(&*lost_member.node));
    let targets: Vec<(&GroupDetails, Option<&GroupNode>)> =
        active_groups.map(|group| (group, failover_target(group))).collect();
    let mut problems = Vec::new();
    let in_sync_peers = || others().filter(|it| it.connected && nodes.in_sync_node_ids.contains(&it.node_id));
    if lost_member.role == MemberRole::Node && !others().any(|it| it.role == MemberRole::Node && it.connected)
    {
        problems.push("no other node is available to forward traffic".to_owned());
    } else if lost_member.role == MemberRole::Node && in_sync_peers().next().is_none() {
        problems.push("connections could be lost because no other node is in sync".to_owned());
    } else if lost_member.role == MemberRole::Node && nodes.is_handover_running {
        problems.push(
            "connections could be lost because restored sessions are still being replicated".to_owned(),
        );
    } else if lost_member.role == MemberRole::Node && groups.groups.is_empty() {
        // Without groups, routers send traffic to the surviving nodes, so at least one of them must be ready.
        let issues =
            in_sync_peers().map(|it| (it, nodes.new_issues_after_failover(it.node_id, lost_member.node_id)));
        if let Some((target, issues)) = issues.min_by_key(|(_, issues)| issues.len()) {
            problems.extend(
                describe_unreadiness(&issues)
                    .map(|reason| format!("node {} would take over the traffic but {reason}", target.node)),
            );
        }
    } else {
        problems.extend(group_failover_problems(&targets));
    }
    // This issue moves no group, so an active node can have it too.
    if lost_member.role == MemberRole::Node && targets.is_empty() && !groups.groups.is_empty() {
        problems.extend(others().filter_map(|it| {
            let mut issues = nodes.new_issues_after_failover(it.node_id, lost_member.node_id);
            issues.retain(|issue| matches!(issue, ReadinessIssue::NoRuleRoute { .. }));
            Some(format!("node {} would remain but {}", it.node, describe_unreadiness(&issues)?))
        }));
    }
    for standby in others() {
        let is_between = |(id, it): &&(u16, SilentPort)| {
            [*id, it.active_node].map(u64::from) == [standby.node_id, lost_member.node_id]
        };
        let ports: BTreeSet<&str> =
            nodes.silent_ports.iter().filter(is_between).map(|(_, it)| &*it.port).collect();
        problems.extend(ports.iter().map(|port| {
            format!(
                "node {} might be unable to forward on port {port}, where its probes get no answer",
                standby.node
            )
        }));
    }
    let is_cut_off =
        |it: &&MemberStatus| nodes.failed_links.contains(&(lost_member.node_id as u16, it.node_id as u16));
    problems.extend(others().filter(is_cut_off).map(|it| {
        format!("connections could be lost because its sessions are not being replicated to {}", it.node)
    }));
    let moves = targets.iter().map(|(group, target)| AddressMove {
        group: group.id,
        addresses: group.addresses.iter().map(|it| it.address.clone()).collect(),
        to_node: target.map(|target| target.node.clone()),
    });
    MemberImpact {
        node: lost_member.node.clone(),
        node_id: lost_member.node_id,
        problems,
        keeps_quorum: votes_left * 2 > votes,
        address_moves: moves.collect(),
        sessions: None,
    }
}

fn describe_unreadiness(issues: &[ReadinessIssue]) -> Option<String> {
    (!issues.is_empty()).then(|| format!("is not ready: {}", describe_issues(&without_consequences(issues))))
}

/// Returns one sentence for all groups that have the same target and the same problem.
fn group_failover_problems(targets: &[(&GroupDetails, Option<&GroupNode>)]) -> Vec<String> {
    let mut groups_by_problem: BTreeMap<Option<(&str, String)>, Vec<String>> = BTreeMap::new();
    for (group, target) in targets {
        let problem: Option<(&str, String)> = match target {
            None => None,
            Some(target) if !target.in_sync => Some((&target.node, "is not in sync".to_owned())),
            Some(target) => match describe_unreadiness(&new_issues_after_group_failover(group, target)) {
                Some(reason) => Some((&target.node, reason)),
                None => continue,
            },
        };
        groups_by_problem.entry(problem).or_default().push(group.id.to_string());
    }
    let sentences = groups_by_problem.into_iter().map(|(problem, ids)| {
        let groups: String =
            format!("{} {}", if ids.len() == 1 { "group" } else { "groups" }, ids.join(", "));
        match problem {
            None => format!("no other node could take over {groups}"),
            Some((node, reason)) => format!("node {node} would take over {groups} but {reason}"),
        }
    });
    sentences.collect()
}

/// Returns the active node and the failover target of each group.
pub(crate) fn group_summaries(groups: &GroupList) -> Vec<GroupSummary> {
    let summary = |group: &GroupDetails| GroupSummary {
        id: group.id,
        active_node: group.active_node.clone(),
        standby_node: failover_target(group).map(|target| target.node.clone()),
        sharing: group.nodes.iter().filter(|it| it.sharing).map(|it| it.node.clone()).collect(),
    };
    groups.groups.iter().map(summary).collect()
}

/// Returns the standby that would take over the group if its active node failed.
fn failover_target(group: &GroupDetails) -> Option<&GroupNode> {
    let standbys = group.nodes.iter().filter(|it| it.role == GroupRole::Standby);
    standbys.min_by_key(|it| (!it.in_sync, it.election_place))
}

/// Returns the readiness issues of the failover target that the active node does not have. Ignores a health
/// monitor that failed recently but has recovered.
fn new_issues_after_group_failover(group: &GroupDetails, target: &GroupNode) -> Vec<ReadinessIssue> {
    let active_node = group.nodes.iter().find(|it| Some(&it.node) == group.active_node.as_ref());
    let mut issues = new_issues_after_failover(
        &target.readiness_issues,
        active_node.map_or(&[], |it| &it.readiness_issues),
    );
    issues.retain(|issue| *issue != ReadinessIssue::MonitorHoldDown);
    issues
}

/// Returns the ids of the nodes that are in sync.
pub(crate) fn in_sync_node_ids(view: Option<&ClusterLivenessView>) -> Vec<u64> {
    view.map_or(Vec::new(), |view| {
        view.in_sync_nodes().iter().map(|incarnation| incarnation.node.into()).collect()
    })
}

/// Reports whether forwarding survives the loss of any one of `members`. A loss of quorum does not count as a
/// problem.
pub(crate) fn redundancy_status(members: &[MemberImpact]) -> RedundancyStatus {
    let problems: Vec<String> = members
        .iter()
        .flat_map(|it| it.problems.iter().map(|problem| format!("if {} failed, {problem}", it.node)))
        .collect();
    RedundancyStatus { is_redundant: problems.is_empty(), problems }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_api::MembershipStatus;
    use tidegate_api::{ClusterPolicyStatus, GroupAddress, PortDownCause};

    fn member_status(node_id: u64, node: &str, role: &str, connected: bool) -> MemberStatus {
        MemberStatus {
            node_id,
            node: node.to_owned(),
            role: role.into(),
            is_voter: true,
            is_leader: false,
            is_this_node: false,
            connected,
            disconnected_reason: None,
            raft_fault: None,
            advertised_addresses: Vec::new(),
            connected_address: None,
            rtt_ms: None,
            version: None,
            max_data_format_version: None,
            enforced_revision: None,
            enforced_sha256: None,
            certificate_expires_at: None,
            joined_at: String::new(),
        }
    }

    fn cluster_status(members: Vec<MemberStatus>) -> ClusterStatus {
        ClusterStatus {
            cluster: String::new(),
            cluster_id: String::new(),
            recovery_generation: 1,
            node_id: 1,
            node: "a".to_owned(),
            role: MemberRole::Node,
            membership: MembershipStatus::Member,
            membership_note: None,
            raft_role: "leader".to_owned(),
            raft_term: 1,
            leader_id: None,
            leader: None,
            has_quorum: true,
            change_refusal_reason: None,
            commit_index: 0,
            applied_index: 0,
            certificate_expires_at: String::new(),
            certificate_remaining_s: 0,
            certificate_renewal_error: None,
            policy: ClusterPolicyStatus::default(),
            data_format_version: 0,
            members,
        }
    }

    fn group_list(standby_role: &str, in_sync: bool) -> GroupList {
        let node = |node: &str, role: &str, in_sync| GroupNode {
            node: node.to_owned(),
            priority: 100,
            role: role.into(),
            in_sync,
            ..GroupNode::default()
        };
        let address = GroupAddress { interface: "inside".to_owned(), address: "10.0.2.1".to_owned() };
        let group = GroupDetails {
            id: 1,
            addresses: vec![address],
            active_node: Some("a".to_owned()),
            nodes: vec![node("a", "holder", true), node("b", standby_role, in_sync)],
            ..GroupDetails::default()
        };
        GroupList { groups: vec![group] }
    }

    fn cluster_readiness(in_sync: &[u64]) -> ClusterReadiness {
        ClusterReadiness {
            silent_ports: Vec::new(),
            in_sync_node_ids: in_sync.to_vec(),
            is_handover_running: false,
            issues_by_node: BTreeMap::new(),
            failed_links: BTreeSet::new(),
        }
    }

    #[test]
    fn pair_with_witness_reports_redundancy_problems() {
        // Fails if a vote is counted twice, or if an ineligible node counts as a failover target.
        let healthy_members = || {
            vec![
                member_status(1, "a", "node", true),
                member_status(2, "b", "node", true),
                member_status(3, "w", "witness", true),
            ]
        };
        let impacts = member_loss_impacts(
            &cluster_status(healthy_members()),
            &group_list("standby", true),
            &cluster_readiness(&[1, 2]),
        );
        assert!(
            redundancy_status(&impacts).is_redundant && impacts.iter().all(|it| it.keeps_quorum),
            "{impacts:?}"
        );
        assert_eq!(impacts[0].address_moves[0].to_node.as_deref(), Some("b"));
        assert!(impacts[1].address_moves.is_empty());

        let drained = redundancy_status(&member_loss_impacts(
            &cluster_status(healthy_members()),
            &group_list("unfit", true),
            &cluster_readiness(&[1, 2]),
        ));
        assert_eq!(drained.problems, ["if a failed, no other node could take over group 1"]);
        let target_unsynced = redundancy_status(&member_loss_impacts(
            &cluster_status(healthy_members()),
            &group_list("standby", false),
            &cluster_readiness(&[1, 2]),
        ));
        assert_eq!(
            target_unsynced.problems,
            ["if a failed, node b would take over group 1 but is not in sync"]
        );

        let none_in_sync = redundancy_status(&member_loss_impacts(
            &cluster_status(healthy_members()),
            &GroupList::default(),
            &cluster_readiness(&[1]),
        ));
        assert_eq!(
            none_in_sync.problems,
            ["if a failed, connections could be lost because no other node is in sync"]
        );

        let mut without_witness = healthy_members();
        without_witness[2].connected = false;
        let impacts = member_loss_impacts(
            &cluster_status(without_witness),
            &group_list("standby", true),
            &cluster_readiness(&[1, 2]),
        );
        assert!(
            redundancy_status(&impacts).is_redundant && impacts.iter().all(|it| !it.keeps_quorum),
            "{impacts:?}"
        );
        let mut alone = healthy_members();
        alone[1].connected = false;
        let alone = redundancy_status(&member_loss_impacts(
            &cluster_status(alone),
            &group_list("unheard", false),
            &cluster_readiness(&[1]),
        ));
        assert_eq!(alone.problems, ["if a failed, no other node is available to forward traffic"]);
    }

    #[test]
    fn summary_names_active_node_and_standby() {
        let summary = |standby: Option<&str>| GroupSummary {
            sharing: Vec::new(),
            id: 1,
            active_node: Some("a".to_owned()),
            standby_node: standby.map(str::to_owned),
        };
        assert_eq!(group_summaries(&group_list("standby", true)), [summary(Some("b"))]);
        assert_eq!(group_summaries(&group_list("unfit", true)), [summary(None)]);
        assert_eq!(group_summaries(&group_list("unheard", false)), [summary(None)]);
    }

    #[test]
    fn only_new_target_issues_break_redundancy() {
        // Checking only liveness and sync state would move all traffic to a node with an unplugged cable.
        let pair =
            cluster_status(vec![member_status(1, "a", "node", true), member_status(2, "b", "node", true)]);
        let no_carrier =
            |port: &str| ReadinessIssue::NoCarrier { port: port.to_owned(), cause: PortDownCause::NoCarrier };
        let mut groups_with_issues = group_list("standby", true);
        groups_with_issues.groups[0].nodes[1].readiness_issues =
            vec![no_carrier("inside"), no_carrier("guest")];
        let problems_for = |groups: &GroupList| {
            redundancy_status(&member_loss_impacts(&pair, groups, &cluster_readiness(&[1, 2]))).problems
        };
        assert_eq!(
            problems_for(&groups_with_issues),
            [
                "if a failed, node b would take over group 1 but is not ready: port inside has no carrier; port \
                 guest has no carrier"
            ]
        );
        // One cable gives one line, whatever the number of groups and lost routes.
        let mut one_cable = group_list("standby", true);
        let no_route =
            ReadinessIssue::NoRoute { prefix: "::/0".into(), zone: "z".into(), port: Some("wan".into()) };
        one_cable.groups[0].nodes[1].readiness_issues = vec![no_carrier("wan"), no_route];
        one_cable.groups.push(GroupDetails { id: 2, ..one_cable.groups[0].clone() });
        assert_eq!(
            problems_for(&one_cable),
            ["if a failed, node b would take over groups 1, 2 but is not ready: port wan has no carrier"]
        );
        // Issues that both nodes share, and monitors that have recovered from a failure, do not count.
        groups_with_issues.groups[0].nodes[0].readiness_issues =
            vec![no_carrier("inside"), no_carrier("guest")];
        assert_eq!(problems_for(&groups_with_issues), [""; 0]);
        groups_with_issues.groups[0].nodes[0].readiness_issues.clear();
        groups_with_issues.groups[0].nodes[1].readiness_issues = vec![ReadinessIssue::MonitorHoldDown];
        assert_eq!(problems_for(&groups_with_issues), [""; 0]);
        // The same applies without redundancy groups.
        let mut without_groups = cluster_readiness(&[1, 2]);
        without_groups.issues_by_node.insert(2, vec![no_carrier("inside")]);
        let problems =
            redundancy_status(&member_loss_impacts(&pair, &GroupList::default(), &without_groups)).problems;
        assert_eq!(
            problems,
            ["if a failed, node b would take over the traffic but is not ready: port inside has no carrier"]
        );
    }
}
