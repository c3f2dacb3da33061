//! Builds the status output for redundancy groups.

use super::health::LocalGroupState;
use super::preferred_node::preferred_node_note;
use super::{ElectionSnapshot, ReadinessComparison, RedundancyState};
use crate::core::NodeCore;
use tidegate_api::GroupRole;
use tidegate_api::{self as api, ReadinessIssue};
use tidegate_dataplane::group::GroupId;
use tidegate_dataplane::session::owner::ClusterLivenessView;
use tidegate_rules::RedundancyGroup;
use tidegate_sync::groups::{QuorumDecision, penalty};

/// Returns this node's data for `group list`. `view` lists the live nodes, and is `None` on a standalone
/// node.
pub(crate) fn group_list(
    core: &NodeCore,
    redundancy: &RedundancyState,
    view: Option<&ClusterLivenessView>,
) -> api::GroupList {
    let (local, election, comparison) = (
        redundancy.local_state(),
        redundancy.election_snapshot.borrow().clone(),
        redundancy.readiness_comparison(),
    );
    let policy = core.policy.active_policy();
    let groups = policy.as_ref().map_or(&[][..], |active| active.policy.groups());
    let names = core.node_names();
    let name = |id: u16| names.get(&id).cloned().unwrap_or_else(|| id.to_string());
    let groups = groups.iter().map(|group| {
        let status = election.group(group.id);
        let claim = status.map(|status| status.active_node_claim).unwrap_or_default();
        let active_node = election.active_node(group.id, core.id());
        api::GroupDetails {
            id: group.id.0,
            addresses: group_addresses(group),
            active_node: active_node.map(name),
            active_node_generation: claim.sequence_number,
            takeover_cause: active_node.map(|_| claim.reason.name().to_owned()),
            has_manual_override: claim.is_manual_switchover,
            split_brain_possible: election.quorum_decision == QuorumDecision::PossibleSplitBrain
                || election.is_active_without_quorum(),
            nodes: report_group_nodes(core, group, &local, &comparison, &election, view),
        }
    });
    api::GroupList { groups: groups.collect() }
}

fn group_addresses(group: &RedundancyGroup) -> Vec<api::GroupAddress> {
    let address = |(port, address): &(std::sync::Arc<str>, std::net::IpAddr)| api::GroupAddress {
        interface: port.to_string(),
        address: address.to_string(),
    };
    group.virtual_addresses.iter().map(address).collect()
}

fn report_group_nodes(
    core: &NodeCore,
    group: &RedundancyGroup,
    local: &LocalGroupState,
    comparison: &ReadinessComparison,
    election: &ElectionSnapshot,
    view: Option<&ClusterLivenessView>,
) -> Vec<api::GroupNode> {
    let active_node = election.active_node(group.id, core.id());
    let in_sync = |id: u16| view.is_none_or(|view| view.in_sync_nodes().iter().any(|b| b.node == id));
    let to_group_node = |(id, name): (u16, String)| {
        let (penalty, issues) = match id == core.id() {
            true => {
                let inputs = local.election_inputs.iter().find(|inputs| inputs.group == group.id);
                (
                    inputs.map(|inputs| inputs.health_penalty),
                    local.all_readiness_issues_by_group.get(&group.id).cloned().unwrap_or_default(),
                )
            }
            false => {
                let penalty = election.advert(id, group.id).map(|advert| advert.health_penalty);
                let reported = comparison
                    .readiness_by_node
                    .get(&id)
                    .and_then(|reported| reported.issues_by_group.get(&group.id.0));
                (
                    penalty,
                    peer_readiness_issues(penalty.unwrap_or_default(), reported.map_or(&[], Vec::as_slice)),
                )
            }
        };
        let priority = group.priority_of(&name);
        let role = match penalty {
            None => GroupRole::Unreachable,
            Some(_) if active_node == Some(id) => GroupRole::Active,
            Some(penalty) if priority == 0 || penalty >= penalty::DRAINED => GroupRole::Unfit,
            Some(_) => GroupRole::Standby,
        };
        let in_sync = penalty.is_some() && in_sync(id);
        let problems = issues.iter().map(ToString::to_string).collect();
        api::GroupNode { node: name, priority, role, in_sync, problems, readiness_issues: issues }
    };
    core.forwarding_nodes().into_iter().map(to_group_node).collect()
}

/// Returns a peer's readiness issues. Combines the health penalty from its heartbeats, which is more recent,
/// with its last report, which has more detail.
fn peer_readiness_issues(penalty: u8, reported: &[ReadinessIssue]) -> Vec<ReadinessIssue> {
    let severe_count = reported.iter().filter(|issue| issue.affects_traffic()).count();
    match penalty {
        0 => Vec::new(),
        _ if severe_count > 0 => reported.to_vec(),
        penalty::MINOR_ISSUE if !reported.is_empty() => reported.to_vec(),
        penalty::MINOR_ISSUE => vec![ReadinessIssue::MonitorHoldDown],
        penalty::POLICY_OUTDATED => vec![ReadinessIssue::OldPolicy],
        penalty::DRAINED => vec![ReadinessIssue::Drained],
        penalty::UNABLE_TO_SERVE => vec![ReadinessIssue::CannotServeVirtualAddresses],
        other => vec![ReadinessIssue::MonitorsFailing { count: other - 1 }],
    }
}

/// Returns a warning if this node has only one cluster address, so that a single switch failure could isolate
/// it. Returns `None` if there are no other members or no redundancy groups.
pub(crate) fn single_cluster_address_warning(
    core: &NodeCore,
    redundancy: &RedundancyState,
) -> Option<String> {
    let cluster = core.membership.cluster()?;
    let state = cluster.subscribe_state().borrow().clone();
    let address_count = state.members.get(&cluster.local_node_id())?.addresses.len();
    (address_count == 1 && state.members.len() > 1 && !redundancy.local_state().election_inputs.is_empty()).then(|| {
        "other members reach this node at only one address, so a single switch failure could partition the \
         cluster; add the address of a forwarding interface to `cluster.listen`"
            .to_owned()
    })
}

/// Returns a note for each group that is not active on its preferred node.
pub(crate) fn preferred_node_notes(redundancy: &RedundancyState, list: &api::GroupList) -> Vec<String> {
    let note = |group: &api::GroupDetails| {
        preferred_node_note(group, redundancy.election_inputs(GroupId(group.id))?.preempt)
    };
    list.groups.iter().filter_map(note).collect()
}

/// Returns a message for each redundancy group problem that degrades this node's status.
pub(crate) fn health_problems(core: &NodeCore, redundancy: &RedundancyState) -> Vec<String> {
    let (local, election) = (redundancy.local_state(), redundancy.election_snapshot.borrow().clone());
    if local.election_inputs.is_empty() {
        return Vec::new();
    }
    let names = core.node_names();
    let mut problems = Vec::new();
    let missing: Vec<String> = election
        .unreachable_quorum_nodes
        .iter()
        .map(|id| names.get(id).cloned().unwrap_or_else(|| id.to_string()))
        .collect();
    match election.quorum_decision {
        QuorumDecision::PossibleSplitBrain => problems.push(format!(
            "possible split brain: no heartbeats from {}, and no witness to break the tie; the virtual \
             addresses may be active on both sides",
            missing.join(", ")
        )),
        QuorumDecision::NoQuorum if election.is_active_without_quorum() => problems.push(format!(
            "this node receives no heartbeats from {} and cannot reach a majority of the members. This \
             node keeps its virtual addresses unless it detects another node using them",
            missing.join(", ")
        )),
        QuorumDecision::NoQuorum if !missing.is_empty() => problems.push(format!(
            "this node serves no virtual addresses: it receives no heartbeats from {} and cannot reach a \
             majority of the members",
            missing.join(", ")
        )),
        _ => {}
    }
    let has_active_node = |id: &GroupId| election.has_active_node(*id, core.id());
    for inputs in local.election_inputs.iter().filter(|inputs| !has_active_node(&inputs.group)) {
        problems.push(format!("redundancy group {} has no active node", inputs.group.0));
    }
    for (group, issues) in &local.self_detected_issues {
        problems.extend(
            issues.iter().map(|issue| format!("this node is not ready to serve group {}: {issue}", group.0)),
        );
    }
    for conflict in redundancy.address_conflicts.reported_conflicts() {
        let port = core.config.ports.get(usize::from(conflict.port.0)).map_or("?", |port| &port.name);
        problems.push(format!(
            "address conflict on interface {port}: virtual address {} is also used by {}; either a second \
             node is active, or a host is configured with the same address",
            conflict.address, conflict.mac
        ));
    }
    problems
}
