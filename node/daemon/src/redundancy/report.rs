//! Builds the status output for redundancy groups.

use super::address_conflicts::AddressConflict;
use super::health::LocalGroupState;
use super::preferred_node::preferred_node_note;
use super::{ElectionSnapshot, ReadinessComparison, RedundancyState};
use crate::core::NodeCore;
use std::collections::BTreeMap;
use tidegate_api::GroupRole;
use tidegate_api::{self as api, ReadinessIssue};
use tidegate_dataplane::route::PortId;
use tidegate_dataplane::session::owner::ClusterLivenessView;
use tidegate_health::condition::Condition;
use tidegate_health::service::ServiceStanding;
use tidegate_rules::RedundancyGroup;
use tidegate_sync::groups::{
    CandidateRank, ElectionPlace, ForwardingLoss, QuorumDecision, SharingFault, SharingState, penalty,
};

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
            takeover_cause: active_node.map(|_| claim.reason.into_str().to_owned()),
            has_manual_override: claim.is_manual_switchover,
            split_brain_possible: election.quorum_decision == QuorumDecision::PossibleSplitBrain
                || election.is_active_without_quorum(),
            balance: group.balanced_ports.iter().map(ToString::to_string).collect(),
            virtual_mac: group
                .virtual_macs
                .iter()
                .map(|(port, mac)| (port.to_string(), mac.to_string()))
                .collect(),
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
        let (penalty, mut issues) = match id == core.id() {
            true => {
                let inputs = local.election_inputs.iter().find(|inputs| inputs.group == group.id);
                (inputs.map(|inputs| inputs.health_penalty), local.issues(group.id).to_vec())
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
        let services = match id == core.id() {
            true => Some(&comparison.unanswered_services),
            false => {
                penalty.and(comparison.readiness_by_node.get(&id)).map(|report| &report.unanswered_services)
            }
        };
        issues.extend(services.and_then(|by_group| by_group.get(&group.id.0)).into_iter().flatten().cloned());
        let priority = group.priority_of(&name);
        let role = match penalty {
            None => GroupRole::Unreachable,
            Some(_) if active_node == Some(id) => GroupRole::Active,
            Some(penalty) if priority == 0 || penalty >= penalty::DRAINED => GroupRole::Unfit,
            Some(_) => GroupRole::Standby,
        };
        let in_sync = penalty.is_some() && in_sync(id);
        let problems = issues.iter().map(ToString::to_string).collect();
        let rank: Option<&CandidateRank> = CandidateRank::find(&local.candidate_ranks, group.id, id);
        let sharing: SharingState = match election.advert(id, group.id) {
            _ if group.balanced_ports.is_empty() || active_node == Some(id) => SharingState::Off,
            _ if id == core.id() => election.group(group.id).map(|it| it.sharing).unwrap_or_default(),
            advert => advert.map_or(SharingState::NoContact, |it| it.sharing),
        };
        let sharing_fault: Option<String> = match id == core.id() {
            true => sharing_faults(core, election).remove(&group.id.0),
            // A report is older than the heartbeats.
            false
                if penalty == Some(0)
                    && matches!(sharing, SharingState::NotReady | SharingState::NotInSync) =>
            {
                comparison
                    .readiness_by_node
                    .get(&id)
                    .and_then(|it| it.sharing_faults.get(&group.id.0).cloned())
            }
            false => None,
        };
        api::GroupNode {
            sharing: sharing == SharingState::Sharing,
            not_sharing_reason: sharing.obstacle().map(|(_, text)| sharing_fault.unwrap_or(text.to_owned())),
            node: name,
            election_place: penalty
                .map(|it| ElectionPlace::new(ForwardingLoss::new(it, rank), it, priority, id)),
            priority,
            role,
            in_sync,
            problems,
            readiness_issues: issues,
        }
    };
    core.forwarding_nodes().into_iter().map(to_group_node).collect()
}

/// Describes this node's [`SharingFault`]s, by group ID.
pub(crate) fn sharing_faults(core: &NodeCore, election: &ElectionSnapshot) -> BTreeMap<u8, String> {
    let describe = |fault: SharingFault| match fault {
        SharingFault::SilentPort(port) => format!(
            "the active node does not answer its probes on interface {}; check both nodes' switch ports and VLANs",
            port_name(core, port)
        ),
        SharingFault::SlowReplication => {
            "replication is too slow; check the sync network, or raise `replication.park_ms`".to_owned()
        }
    };
    election.groups.iter().filter_map(|it| Some((it.group.0, describe(it.sharing_fault?)))).collect()
}

fn port_name(core: &NodeCore, id: PortId) -> String {
    core.config.ports.get(usize::from(id.0)).map_or("?", |port| &port.name).to_owned()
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

/// Returns the conditions of the redundancy groups, and the notes about redundancy.
pub(crate) fn conditions(
    core: &NodeCore,
    redundancy: &RedundancyState,
    list: &api::GroupList,
) -> Vec<Condition> {
    let (local, election) = (redundancy.local_state(), redundancy.election_snapshot.borrow().clone());
    let mut conditions: Vec<Condition> = Vec::new();
    if !local.groups.is_empty() {
        conditions.extend(describe_partition(core, &election).map(Condition::Partitioned));
    }
    if (!local.groups.is_empty() || core.config.ready_file.is_some()) && has_single_cluster_address(core) {
        conditions.push(Condition::SingleClusterAddress);
    }
    for (&id, health) in &local.groups {
        let group: u8 = id.0;
        let in_use: Vec<AddressConflict> = redundancy.address_conflicts.addresses_in_use(id);
        if in_use.is_empty() && !election.has_active_node(id, core.id()) {
            conditions.push(Condition::NoActiveNode { group });
        }
        if election.active_node(id, core.id()).is_none() {
            conditions.extend(in_use.into_iter().map(|it| Condition::AddressInUse {
                port: port_name(core, it.port),
                address: it.address,
                mac: it.mac,
            }));
        }
        conditions.extend(
            health.self_detected_issues.iter().cloned().map(|issue| Condition::GroupIssue { group, issue }),
        );
        conditions.extend(redundancy.group_change_notifier.failure(id).map(|reason| {
            Condition::NotifyFailed(format!("the notify command for group {group} fails: {reason}"))
        }));
        conditions.extend(health.ranking.has_role_fault.then_some(Condition::FaultFollowsRole { group }));
        let details: Option<&api::GroupDetails> = list.groups.iter().find(|it| it.id == group);
        conditions.extend(
            details
                .and_then(|it| preferred_node_note(it, health.inputs.preempt))
                .map(Condition::NotOnPreferredNode),
        );
        conditions.extend(details.iter().flat_map(|it| &it.nodes).filter_map(|it| {
            let reason: &String = it.not_sharing_reason.as_ref()?;
            Some(Condition::NotSharing(format!(
                "node {} carries no hosts of group {group}: {reason}",
                it.node
            )))
        }));
    }
    conditions.extend(redundancy.virtual_macs.problems.borrow().iter().map(|(port, reason)| {
        Condition::VirtualMacUnused { port: port_name(core, *port), reason: reason.clone() }
    }));
    let excused = core
        .followers
        .standings(core.clock.now())
        .into_iter()
        .filter(|(_, it)| *it == ServiceStanding::Excused);
    conditions.extend(excused.map(|(service, _)| Condition::ProviderWasSilent { service }));
    for AddressConflict { port, address, mac, .. } in redundancy.address_conflicts.reported_conflicts() {
        conditions.push(Condition::AddressConflict { port: port_name(core, port), address, mac });
    }
    conditions.extend(
        redundancy
            .readiness_comparison()
            .accepted_differences
            .iter()
            .cloned()
            .map(Condition::AcceptedDifference),
    );
    conditions
}

/// Returns true if there are other members, and they reach this node at only one address.
fn has_single_cluster_address(core: &NodeCore) -> bool {
    let Some(cluster) = core.membership.cluster() else { return false };
    let state = cluster.subscribe_state().borrow().clone();
    state.members.len() > 1
        && state.members.get(&cluster.local_node_id()).is_some_and(|it| it.addresses.len() == 1)
}

fn describe_partition(core: &NodeCore, election: &ElectionSnapshot) -> Option<String> {
    let names = core.node_names();
    let name = |id: &u16| names.get(id).cloned().unwrap_or_else(|| id.to_string());
    let missing: String =
        election.unreachable_quorum_nodes.iter().map(name).collect::<Vec<String>>().join(", ");
    match election.quorum_decision {
        QuorumDecision::PossibleSplitBrain => Some(format!(
            "possible split brain: no heartbeats from {missing}, and no witness to break the tie; the virtual \
             addresses may be active on both sides"
        )),
        QuorumDecision::NoQuorum if election.is_active_without_quorum() => Some(format!(
            "this node receives no heartbeats from {missing} and cannot reach a majority of the members. This \
             node keeps its virtual addresses unless it detects another node using them"
        )),
        QuorumDecision::NoQuorum if !missing.is_empty() => Some(format!(
            "this node serves no virtual addresses: it receives no heartbeats from {missing} and cannot reach a \
             majority of the members"
        )),
        _ => None,
    }
}
