//! Builds the cluster status as seen from this node.

use super::{ClusterMembership, PolicyEnforcement};
use crate::core::display::{member_name, to_hex};
use std::collections::BTreeMap;
use std::time::Duration;
use tidegate_api::MemberRole;
use tidegate_api::MembershipStatus;
use tidegate_api::timestamp::{rfc3339_from_unix_ms, rfc3339_from_unix_s};
use tidegate_api::{ClusterPolicyStatus, ClusterStatus, MemberStatus, PendingPolicy};
use tidegate_health::condition::Condition;
use tidegate_sync::cluster::{ClusterState, ConfirmTimeout, Member, NodeId, Role};
use tidegate_sync::format::Format;
use tidegate_sync_net::clock::time_since_system_boot;
use tidegate_sync_net::cluster::{LocalClusterMember, MemberHealth, MembershipState, NodeReport};
use tidegate_util::unix_ms;

/// A member's number and name, with its report or the reason why there is none.
pub(crate) type MemberReport = (NodeId, String, Result<NodeReport, String>);

/// Timeout for collecting the members' reports.
const MEMBER_REPORTS_TIMEOUT: Duration = Duration::from_secs(1);
/// The status warns if the certificate expires within this time.
const CERTIFICATE_EXPIRY_WARNING_S: i64 = 14 * 24 * 3_600;

/// Collects the members' reports and returns the cluster section of `status`.
pub(crate) async fn cluster_status(
    cluster: &LocalClusterMember,
    membership: &ClusterMembership,
) -> ClusterStatus {
    let reports = cluster.collect_status_reports(MEMBER_REPORTS_TIMEOUT).await;
    cluster_status_from_member_reports(cluster, &membership.policy_enforcement(), reports)
}

/// Like [`cluster_status`], but uses the given reports instead of querying other members.
pub(crate) fn cluster_status_from_member_reports(
    cluster: &LocalClusterMember,
    enforcement: &PolicyEnforcement,
    reports: Vec<MemberReport>,
) -> ClusterStatus {
    let health = cluster.health();
    let state = cluster.subscribe_state().borrow().clone();
    let (membership, membership_note) = membership_status_and_note(&health.membership_state);
    let now_s = (unix_ms() / 1_000) as i64;
    let expiry_s = health.certificate_not_after_unix_s;
    ClusterStatus {
        cluster: health.cluster_name.clone(),
        cluster_id: health.cluster.to_string(),
        recovery_generation: health.recovery_generation,
        node_id: health.node.0,
        node: health.node_name.clone(),
        role: health.role.into_str().into(),
        membership,
        membership_note,
        raft_role: health.raft_role.into_str().to_owned(),
        raft_term: health.term,
        leader_id: health.leader.map(|l| l.0),
        leader: health.leader.map(|l| member_name(&state, l)),
        has_quorum: health.has_quorum,
        change_refusal_reason: cluster_change_refusal_reason(&health, &state),
        commit_index: health.commit_index,
        applied_index: health.applied_index,
        certificate_expires_at: rfc3339_from_unix_s(expiry_s),
        certificate_remaining_s: i64::try_from(expiry_s).unwrap_or(i64::MAX).saturating_sub(now_s),
        certificate_renewal_error: health.renewal_error.clone(),
        policy: policy_status(cluster, enforcement, &state),
        data_format_version: state.format.0,
        members: member_statuses(&health, &state, enforcement, reports),
    }
}

fn membership_status_and_note(state: &MembershipState) -> (MembershipStatus, Option<String>) {
    let status = match state {
        MembershipState::Member => return (MembershipStatus::Member, None),
        MembershipState::Removed { .. } => MembershipStatus::Removed,
        MembershipState::Fenced { .. } => MembershipStatus::Fenced,
        MembershipState::StoreFailed { .. } => MembershipStatus::StoreFailed,
    };
    (status, Some(state.to_string()))
}

pub(super) fn cluster_change_refusal_reason(health: &MemberHealth, state: &ClusterState) -> Option<String> {
    if health.membership_state != MembershipState::Member {
        return Some(health.membership_state.to_string());
    }
    if health.has_quorum {
        return None;
    }
    let voters = state.voters();
    let is_reachable = |id: &&NodeId| {
        **id == health.node || health.peers.iter().any(|p| p.id == **id && p.outbound_connected)
    };
    let unreachable: Vec<_> =
        voters.iter().filter(|id| !is_reachable(id)).map(|id| member_name(state, *id)).collect();
    let (reachable, needed) = (voters.len() - unreachable.len(), voters.len() / 2 + 1);
    let is_stopped = |id: &&NodeId| is_reachable(id) && health.raft_fault_by_peer.contains_key(id);
    let stopped: Vec<String> = voters.iter().filter(is_stopped).map(|id| member_name(state, *id)).collect();
    if reachable >= needed && reachable - stopped.len() < needed {
        return Some(format!(
            "no quorum: this node needs the vote of {}, which takes no part in Raft",
            stopped.join(" or ")
        ));
    }
    if reachable >= needed {
        return Some(describe_missing_leader(health, state));
    }
    let mut message =
        format!("no quorum: this node reaches {reachable} of {} voters, but needs {needed}", voters.len());
    if !unreachable.is_empty() {
        message.push_str(&format!(" (unreachable: {})", unreachable.join(", ")));
    }
    Some(message)
}

/// Explains why there is no leader although enough voters are reachable. A member sends only on connections
/// that it opened itself, so a missing inbound connection is a likely cause.
fn describe_missing_leader(health: &MemberHealth, state: &ClusterState) -> String {
    let without_inbound = health.peers.iter().filter(|p| p.outbound_connected && !p.inbound_connected);
    let without_inbound: Vec<_> =
        without_inbound.filter(|p| state.voters().contains(&p.id)).map(|p| p.name.as_str()).collect();
    let cause = match without_inbound.is_empty() {
        true => "An election may be in progress (about one second). If this persists, run `tidegate cluster \
            status` on all voters to see which cannot reach each other"
            .to_owned(),
        false => format!(
            "This node can connect to {0}, but there is no inbound connection from {0} yet. If this \
             persists, run `tidegate cluster status` on {0}",
            without_inbound.join(" and ")
        ),
    };
    format!("no quorum: this node has no contact with a Raft leader. {cause}")
}

/// Returns the seconds left to confirm the pending revision, by this node's clock.
pub(crate) fn confirm_time_left_s(cluster: &LocalClusterMember, confirm_timeout: &ConfirmTimeout) -> f64 {
    let until = cluster.subscribe_policy().borrow().as_ref().and_then(|p| p.confirm_deadline);
    let full_timeout = Duration::from_millis(confirm_timeout.remaining_ms);
    until
        .map_or(full_timeout, |until| until.saturating_sub(time_since_system_boot()).min(full_timeout))
        .as_secs_f64()
}

fn policy_status(
    cluster: &LocalClusterMember,
    enforcement: &PolicyEnforcement,
    state: &ClusterState,
) -> ClusterPolicyStatus {
    let effective = cluster.subscribe_policy().borrow().clone();
    let pending = state.policy.awaiting_confirmation().filter(|(r, _)| {
        // A node without quorum may already have rolled back the unconfirmed revision on its own.
        effective.as_ref().is_some_and(|e| e.revision == r.number)
    });
    // A witness does not enforce the policy, but it still knows the committed revision.
    let known = || effective.as_ref().map(|e| (e.revision, e.text_sha256));
    let committed = if cluster.role() == Role::Witness { known() } else { enforcement.committed_revision };
    ClusterPolicyStatus {
        agreed_revision: committed.map(|(revision, _)| revision),
        agreed_sha256: committed.map(|(_, sha256)| to_hex(&sha256)),
        enforced_revision: enforcement.enforced_revision.map(|(revision, _)| revision),
        enforced_sha256: enforcement.enforced_revision.map(|(_, sha256)| to_hex(&sha256)),
        pending: pending.map(|(revision, confirm_timeout)| PendingPolicy {
            revision: revision.number,
            confirm_remaining_s: confirm_time_left_s(cluster, &confirm_timeout),
            fallback_revision: state.policy.last_confirmed_revision().map(|r| r.number),
        }),
        locally_rolled_back_revision: effective.as_ref().and_then(|e| e.locally_rolled_back_revision),
        error: enforcement.activation_error.clone(),
    }
}

/// Returns the status of all members as seen from this node.
pub(crate) fn member_statuses(
    health: &MemberHealth,
    state: &ClusterState,
    enforcement: &PolicyEnforcement,
    reports: Vec<MemberReport>,
) -> Vec<MemberStatus> {
    let mut reports_by_id: BTreeMap<NodeId, Result<NodeReport, String>> =
        reports.into_iter().map(|(id, _, report)| (id, report)).collect();
    state
        .members
        .iter()
        .map(|(id, m)| member_status(*id, m, health, enforcement, reports_by_id.remove(id)))
        .collect()
}

fn member_status(
    id: NodeId,
    m: &Member,
    health: &MemberHealth,
    enforcement: &PolicyEnforcement,
    report: Option<Result<NodeReport, String>>,
) -> MemberStatus {
    let this_node = id == health.node;
    let peer = health.peers.iter().find(|p| p.id == id);
    let connected = this_node || peer.is_some_and(|p| p.outbound_connected);
    let (report, report_error) = match report {
        Some(Ok(report)) => (Some(report), None),
        Some(Err(error)) => (None, Some(error)),
        None => (None, None),
    };
    let enforced = match this_node {
        true => enforcement.enforced_revision,
        false => report.as_ref().and_then(|r| r.enforced_policy),
    };
    let expiry_s = match (&report, this_node) {
        (_, true) => health.certificate_not_after_unix_s,
        (Some(report), _) => report.certificate_not_after_unix_s,
        (None, _) => m.certificate_not_after_unix_s,
    };
    let last_error = peer.and_then(|p| p.last_error.clone());
    let problem = match connected {
        true if this_node => None,
        true => report_error,
        false => last_error.or_else(|| Some("no connection established yet".to_owned())),
    };
    MemberStatus {
        node_id: id.0,
        node: m.name.clone(),
        role: m.role.into_str().into(),
        is_voter: m.voter,
        is_leader: health.leader == Some(id),
        is_this_node: this_node,
        connected,
        disconnected_reason: problem,
        raft_fault: health.raft_fault_by_peer.get(&id).filter(|_| connected).cloned(),
        advertised_addresses: m.addresses.iter().map(ToString::to_string).collect(),
        connected_address: peer.filter(|_| connected).and_then(|p| p.address).map(|a| a.to_string()),
        rtt_ms: peer.filter(|_| connected).and_then(|p| p.rtt_ms),
        version: match this_node {
            true => Some(env!("CARGO_PKG_VERSION").to_owned()),
            false => report.map(|r| r.build).or_else(|| peer.and_then(|p| p.software_build.clone())),
        },
        max_data_format_version: match this_node {
            true => Some(Format::NEWEST.0),
            false => peer.and_then(|p| p.newest_supported_format).map(|format| format.0),
        },
        enforced_revision: enforced.map(|(revision, _)| revision),
        enforced_sha256: enforced.map(|(_, sha256)| to_hex(&sha256)),
        certificate_expires_at: (expiry_s > 0).then(|| rfc3339_from_unix_s(expiry_s)),
        joined_at: rfc3339_from_unix_ms(m.joined_unix_ms),
    }
}

/// Returns the conditions of the membership, the other members and the certificate.
pub(crate) fn conditions(s: &ClusterStatus) -> Vec<Condition> {
    let mut conditions = Vec::new();
    match &s.membership_note {
        Some(note) => conditions.push(Condition::OutOfRaft(note.clone())),
        None => conditions.extend(s.change_refusal_reason.iter().map(|reason| {
            format!(
                "{reason}. Forwarding continues with the last agreed policy, but policy and membership \
                 changes are refused"
            )
        }).map(Condition::NoQuorum)),
    }
    let unreachable = s.members.iter().filter(|m| !m.connected);
    conditions.extend(
        unreachable
            .map(|m| {
                format!(
                    "{} {} is not connected: {}",
                    m.role,
                    m.node,
                    m.disconnected_reason.as_deref().unwrap_or("unknown")
                )
            })
            .map(Condition::MemberDisconnected),
    );
    conditions.extend(s.members.iter().filter_map(|member| {
        let (role, name, reason) = (&member.role, &member.node, member.raft_fault.as_ref()?);
        Some(Condition::MemberOutOfRaft(format!(
            "{role} {name} takes no part in Raft, because {reason}. `tidegate status` on that member shows the fix"
        )))
    }));
    conditions.extend(describe_policy_mismatches(s).map(Condition::PolicyDiffers));
    if s.certificate_remaining_s < CERTIFICATE_EXPIRY_WARNING_S {
        let has_expired = s.certificate_remaining_s < 0;
        conditions.push(Condition::Certificate(format!(
            "this node's certificate {} at {}{}; {}",
            if has_expired { "expired" } else { "expires" },
            s.certificate_expires_at,
            s.certificate_renewal_error.as_ref().map_or(String::new(), |e| format!(" (renewal failed: {e})")),
            match (has_expired, s.role == MemberRole::Witness) {
                (false, _) => "run `tidegate cluster rotate` to renew it",
                (true, false) =>
                    "stop the daemon, run `tidegate cluster reissue`, and start the daemon again",
                (true, true) =>
                    "a witness cannot reissue its own certificate. On a forwarding node, remove this \
                     witness with `tidegate cluster remove`, then join the witness to the cluster again",
            },
        )));
    } else if let Some(error) = &s.certificate_renewal_error {
        conditions
            .push(Condition::Certificate(format!("this node's certificate could not be renewed: {error}")));
    }
    conditions
}

/// Returns a message for each other member that reports enforcing a policy other than the committed one.
fn describe_policy_mismatches(s: &ClusterStatus) -> impl Iterator<Item = String> {
    let committed = s.policy.agreed_revision.zip(s.policy.agreed_sha256.as_ref());
    let others = s.members.iter().filter(|member| !member.is_this_node);
    others.filter_map(move |member| {
        let (enforced, (committed, sha256)) = (member.enforced_revision?, committed?);
        let differs = (enforced, member.enforced_sha256.as_ref()) != (committed, Some(sha256));
        differs.then(|| match enforced > committed {
            true => format!(
                "this node is at policy revision {committed}, but node {} already enforces the newer revision \
                 {enforced}",
                member.node
            ),
            false if enforced == committed => {
                format!(
                    "node {} enforces a policy that differs from the cluster's revision {committed}",
                    member.node
                )
            }
            false => format!(
                "node {} is behind: it enforces policy revision {enforced}, but the cluster's current \
                 revision is {committed}",
                member.node
            ),
        })
    })
}

/// Returns the reason why this node does not enforce the committed policy. Returns `None` if it does, or if
/// it is a witness.
pub(crate) fn policy_not_enforced_reason(s: &ClusterStatus) -> Option<String> {
    let p = &s.policy;
    if s.role == MemberRole::Witness {
        return None;
    }
    match (p.agreed_revision, &p.error) {
        (_, Some(error)) => Some(error.clone()),
        (None, _) if s.membership == MembershipStatus::Member => Some(
            "the cluster has no policy yet, so all traffic is denied; run `tidegate policy apply FILE`"
                .to_owned(),
        ),
        (None, _) => Some(
            "this node has no policy and denies all traffic, because it is no longer a working cluster \
             member; `tidegate cluster status` shows why"
                .to_owned(),
        ),
        (Some(committed), _)
            if p.enforced_revision != p.agreed_revision || p.enforced_sha256 != p.agreed_sha256 =>
        {
            Some(format!("policy revision {committed} is not active on all workers yet"))
        }
        _ => None,
    }
}
