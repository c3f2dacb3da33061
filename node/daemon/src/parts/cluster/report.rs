//! Builds the cluster status as seen from this node.

use super::{ClusterMembership, EnforcedView};
use crate::parts::view::{hex, name_of};
use std::collections::BTreeMap;
use std::time::Duration;
use tidegate_api::MemberRole;
use tidegate_api::Standing;
use tidegate_api::moment::{rfc3339_ms, rfc3339_s, unix_ms};
use tidegate_api::{ClusterPolicy, ClusterStatus, MemberStatus, PendingPolicy};
use tidegate_sync::cluster::{ClusterState, Lease, Member, NodeId, Role};
use tidegate_sync::format::Format;
use tidegate_sync_net::clock::since_boot;
use tidegate_sync_net::cluster::{Cluster, Health, MembershipState, NodeReport};

/// A member's number and name, with its report or the reason why there is none.
pub(crate) type MemberReport = (NodeId, String, Result<NodeReport, String>);

/// Timeout for collecting the members' reports.
const REPORTS_MAX: Duration = Duration::from_secs(1);
/// The status warns if the certificate expires within this time.
const EXPIRY_WARNING_S: i64 = 14 * 24 * 3_600;

/// Collects the members' reports and returns the cluster section of `status`.
pub(crate) async fn status(cluster: &Cluster, membership: &ClusterMembership) -> ClusterStatus {
    let reports = cluster.reports(REPORTS_MAX).await;
    status_with(cluster, &membership.view(), reports)
}

/// Like [`status`], but uses the given reports instead of querying other members.
pub(crate) fn status_with(
    cluster: &Cluster,
    view: &EnforcedView,
    reports: Vec<MemberReport>,
) -> ClusterStatus {
    let health = cluster.health();
    let state = cluster.state().borrow().clone();
    let (standing, standing_note) = standing(&health.standing);
    let now_s = (unix_ms() / 1_000) as i64;
    let expiry_s = health.certificate_not_after_unix_s;
    ClusterStatus {
        cluster: health.cluster_name.clone(),
        cluster_id: health.cluster.to_string(),
        generation: health.generation,
        node_id: health.node.0,
        node: health.node_name.clone(),
        role: health.role.name().into(),
        standing,
        standing_note,
        raft_role: health.raft.name().to_owned(),
        term: health.term,
        leader_id: health.leader.map(|l| l.0),
        leader: health.leader.map(|l| name_of(&state, l)),
        quorum: health.quorum,
        changes_refused: changes_refused(&health, &state),
        commit_index: health.commit,
        applied_index: health.applied,
        certificate_expires_at: rfc3339_s(expiry_s),
        certificate_remaining_s: i64::try_from(expiry_s).unwrap_or(i64::MAX).saturating_sub(now_s),
        certificate_renewal_error: health.renewal_error.clone(),
        policy: policy(cluster, view, &state),
        format: state.format.0,
        members: members(&health, &state, view, reports),
    }
}

fn standing(standing: &MembershipState) -> (Standing, Option<String>) {
    let word = match standing {
        MembershipState::Member => return (Standing::Member, None),
        MembershipState::Removed { .. } => Standing::Removed,
        MembershipState::Fenced { .. } => Standing::Fenced,
        MembershipState::StoreFailed { .. } => Standing::StoreFailed,
    };
    (word, Some(standing.to_string()))
}

pub(super) fn changes_refused(health: &Health, state: &ClusterState) -> Option<String> {
    if health.standing != MembershipState::Member {
        return Some(health.standing.to_string());
    }
    if health.quorum {
        return None;
    }
    let voters = state.voters();
    let reached =
        |id: &&NodeId| **id == health.node || health.peers.iter().any(|p| p.id == **id && p.connected);
    let lost: Vec<_> = voters.iter().filter(|id| !reached(id)).map(|id| name_of(state, *id)).collect();
    let (found, needed) = (voters.len() - lost.len(), voters.len() / 2 + 1);
    if found >= needed {
        return Some(no_leader(health, state));
    }
    let mut why =
        format!("no quorum: this node reaches {found} of {} voters, but needs {needed}", voters.len());
    if !lost.is_empty() {
        why.push_str(&format!(" (unreachable: {})", lost.join(", ")));
    }
    Some(why)
}

/// Explains why there is no leader although enough voters are reachable. A member sends only on connections
/// that it opened itself, so a missing inbound connection is a likely cause.
fn no_leader(health: &Health, state: &ClusterState) -> String {
    let silent = health.peers.iter().filter(|p| p.connected && !p.connected_from);
    let silent: Vec<_> = silent.filter(|p| state.voters().contains(&p.id)).map(|p| p.name.as_str()).collect();
    let cause = match silent.is_empty() {
        true => "An election may be in progress (about one second). If this persists, run `tidegate cluster \
            status` on all voters to see which cannot reach each other"
            .to_owned(),
        false => format!(
            "This node can connect to {0}, but there is no inbound connection from {0} yet. If this \
             persists, run `tidegate cluster status` on {0}",
            silent.join(" and ")
        ),
    };
    format!("no quorum: this node has no contact with a Raft leader. {cause}")
}

/// Returns the seconds left to confirm the pending revision, by this node's clock.
pub(crate) fn trial_left_s(cluster: &Cluster, lease: &Lease) -> f64 {
    let until = cluster.policy().borrow().as_ref().and_then(|p| p.confirm_until);
    let agreed = Duration::from_millis(lease.within_ms);
    until.map_or(agreed, |until| until.saturating_sub(since_boot()).min(agreed)).as_secs_f64()
}

fn policy(cluster: &Cluster, view: &EnforcedView, state: &ClusterState) -> ClusterPolicy {
    let effective = cluster.policy().borrow().clone();
    let pending = state.policy.pending().filter(|(r, _)| {
        // A node without quorum may already have rolled back the unconfirmed revision on its own.
        effective.as_ref().is_some_and(|e| e.revision == r.number)
    });
    // A witness does not enforce the policy, but it still knows the committed revision.
    let known = || effective.as_ref().map(|e| (e.revision, e.sha256));
    let agreed = if cluster.role() == Role::Witness { known() } else { view.agreed };
    ClusterPolicy {
        agreed_revision: agreed.map(|(revision, _)| revision),
        agreed_sha256: agreed.map(|(_, sha256)| hex(&sha256)),
        enforced_revision: view.enforced.map(|(revision, _)| revision),
        enforced_sha256: view.enforced.map(|(_, sha256)| hex(&sha256)),
        pending: pending.map(|(revision, lease)| PendingPolicy {
            revision: revision.number,
            remaining_s: trial_left_s(cluster, &lease),
            fallback_revision: state.policy.fallback().map(|r| r.number),
        }),
        fell_back_from: effective.as_ref().and_then(|e| e.fell_back_from),
        error: view.error.clone(),
    }
}

/// Returns the status of all members as seen from this node.
pub(crate) fn members(
    health: &Health,
    state: &ClusterState,
    view: &EnforcedView,
    reports: Vec<MemberReport>,
) -> Vec<MemberStatus> {
    let mut said: BTreeMap<NodeId, Result<NodeReport, String>> =
        reports.into_iter().map(|(id, _, report)| (id, report)).collect();
    state.members.iter().map(|(id, m)| member(*id, m, health, view, said.remove(id))).collect()
}

fn member(
    id: NodeId,
    m: &Member,
    health: &Health,
    view: &EnforcedView,
    report: Option<Result<NodeReport, String>>,
) -> MemberStatus {
    let this_node = id == health.node;
    let peer = health.peers.iter().find(|p| p.id == id);
    let connected = this_node || peer.is_some_and(|p| p.connected);
    let (report, silence) = match report {
        Some(Ok(report)) => (Some(report), None),
        Some(Err(why)) => (None, Some(why)),
        None => (None, None),
    };
    let enforced = match this_node {
        true => view.enforced,
        false => report.as_ref().and_then(|r| r.enforced),
    };
    let expiry_s = match (&report, this_node) {
        (_, true) => health.certificate_not_after_unix_s,
        (Some(report), _) => report.certificate_not_after_unix_s,
        (None, _) => m.not_after_unix_s,
    };
    let last_error = peer.and_then(|p| p.last_error.clone());
    let problem = match connected {
        true if this_node => None,
        true => silence,
        false => last_error.or_else(|| Some("no connection established yet".to_owned())),
    };
    MemberStatus {
        node_id: id.0,
        node: m.name.clone(),
        role: m.role.name().into(),
        votes: m.voter,
        leads: health.leader == Some(id),
        this_node,
        connected,
        problem,
        addresses: m.addresses.iter().map(ToString::to_string).collect(),
        address: peer.filter(|_| connected).and_then(|p| p.address).map(|a| a.to_string()),
        rtt_ms: peer.filter(|_| connected).and_then(|p| p.rtt_ms),
        version: match this_node {
            true => Some(env!("CARGO_PKG_VERSION").to_owned()),
            false => report.map(|r| r.build).or_else(|| peer.and_then(|p| p.build.clone())),
        },
        format: match this_node {
            true => Some(Format::NEWEST.0),
            false => peer.and_then(|p| p.format).map(|format| format.0),
        },
        enforced_revision: enforced.map(|(revision, _)| revision),
        enforced_sha256: enforced.map(|(_, sha256)| hex(&sha256)),
        certificate_expires_at: (expiry_s > 0).then(|| rfc3339_s(expiry_s)),
        joined_at: rfc3339_ms(m.joined_unix_ms),
    }
}

/// Returns a message for each cluster problem that degrades this node's status.
pub(crate) fn degraded(s: &ClusterStatus) -> Vec<String> {
    let mut why = Vec::new();
    match &s.standing_note {
        Some(note) => why.push(note.clone()),
        None => why.extend(s.changes_refused.iter().map(|reason| {
            format!(
                "{reason}. Forwarding continues with the last agreed policy, but policy and membership \
                 changes are refused"
            )
        })),
    }
    let lost = s.members.iter().filter(|m| !m.connected);
    why.extend(lost.map(|m| {
        format!("{} {} is not connected: {}", m.role, m.node, m.problem.as_deref().unwrap_or("unknown"))
    }));
    why.extend(not_enforced(s));
    why.extend(behind(s));
    if s.certificate_remaining_s < EXPIRY_WARNING_S {
        let has_expired = s.certificate_remaining_s < 0;
        why.push(format!(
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
        ));
    } else if let Some(error) = &s.certificate_renewal_error {
        why.push(format!("this node's certificate could not be renewed: {error}"));
    }
    why
}

/// Returns a message for each other member that reports enforcing a policy other than the committed one.
fn behind(s: &ClusterStatus) -> impl Iterator<Item = String> {
    let agreed = s.policy.agreed_revision.zip(s.policy.agreed_sha256.as_ref());
    let others = s.members.iter().filter(|member| !member.this_node);
    others.filter_map(move |member| {
        let (enforced, (agreed, sha256)) = (member.enforced_revision?, agreed?);
        let is_behind = (enforced, member.enforced_sha256.as_ref()) != (agreed, Some(sha256));
        is_behind.then(|| match enforced > agreed {
            true => format!(
                "this node is at policy revision {agreed}, but node {} already enforces the newer revision \
                 {enforced}",
                member.node
            ),
            false if enforced == agreed => {
                format!(
                    "node {} enforces a policy that differs from the cluster's revision {agreed}",
                    member.node
                )
            }
            false => format!(
                "node {} is behind: it enforces policy revision {enforced}, but the cluster's current \
                 revision is {agreed}",
                member.node
            ),
        })
    })
}

/// Returns the reason why this node does not enforce the committed policy. Returns `None` if it does, or if
/// it is a witness.
pub(crate) fn not_enforced(s: &ClusterStatus) -> Option<String> {
    let p = &s.policy;
    if s.role == MemberRole::Witness {
        return None;
    }
    match (p.agreed_revision, &p.error) {
        (_, Some(error)) => Some(error.clone()),
        (None, _) if s.standing == Standing::Member => Some(
            "the cluster has no policy yet, so all traffic is denied; run `tidegate policy apply FILE`"
                .to_owned(),
        ),
        (None, _) => Some(
            "this node has no policy and denies all traffic, because it is no longer a working cluster \
             member; `tidegate cluster status` shows why"
                .to_owned(),
        ),
        (Some(agreed), _)
            if p.enforced_revision != p.agreed_revision || p.enforced_sha256 != p.agreed_sha256 =>
        {
            Some(format!("policy revision {agreed} is not active on all workers yet"))
        }
        _ => None,
    }
}
