//! Builds the journal events for policy activations, with their origin and the time that they took.

use super::event::{PolicyChangeKind, policy_changed};
use crate::core::display::member_name;
use std::time::Instant;
use tidegate_api::EventInfo;
use tidegate_sync::cluster::{ClusterState, RevisionSource, RevisionState};
use tidegate_sync_net::cluster::EnforcedPolicy;
use tidegate_sync_net::cluster::{LocalClusterMember, MembershipState};

/// A policy change that the workers have not all acknowledged yet.
pub(crate) struct PendingPolicyEvent {
    kind: PolicyChangeKind,
    revision: Option<u32>,
    sha256: Option<[u8; 32]>,
    cause: Option<String>,
    started_at: Instant,
}

impl PendingPolicyEvent {
    /// Starts timing the activation of a committed policy. `is_first` means that it is this node's first
    /// policy from this cluster.
    pub(crate) fn new(
        policy: Option<&EnforcedPolicy>,
        cluster: &LocalClusterMember,
        is_first: bool,
    ) -> PendingPolicyEvent {
        let (kind, cause) = match policy {
            Some(policy) => classify_change(policy, &cluster.subscribe_state().borrow(), is_first),
            None => {
                let membership = cluster.subscribe_membership_state().borrow().clone();
                (
                    PolicyChangeKind::Withdrawn,
                    (membership != MembershipState::Member).then(|| membership.to_string()),
                )
            }
        };
        PendingPolicyEvent {
            kind,
            revision: policy.map(|policy| policy.revision),
            sha256: policy.map(|policy| policy.text_sha256),
            cause,
            started_at: Instant::now(),
        }
    }

    /// Returns the event to record once all workers have the policy.
    pub(crate) fn into_activated_event(self) -> EventInfo {
        let event = policy_changed(self.kind, self.revision, self.sha256, &self.cause.unwrap_or_default());
        EventInfo { took_ms: Some(self.started_at.elapsed().as_millis() as u64), ..event }
    }

    /// Returns the event to record if this node cannot enforce the policy.
    pub(crate) fn into_refused_event(self, error: &str) -> EventInfo {
        policy_changed(PolicyChangeKind::Refused, self.revision, self.sha256, error)
    }
}

/// Returns the kind of policy change and its cause.
fn classify_change(
    policy: &EnforcedPolicy,
    state: &ClusterState,
    is_first: bool,
) -> (PolicyChangeKind, Option<String>) {
    // The unconfirmed revision may have expired by this node's clock, or the cluster may have marked it as
    // expired first.
    let newest = state.policy.iter().next_back();
    let expired = newest.filter(|r| r.number > policy.revision && r.state == RevisionState::Expired);
    if let Some(unconfirmed_revision) = policy.locally_rolled_back_revision.or(expired.map(|r| r.number)) {
        return (
            PolicyChangeKind::ConfirmTimedOut { unconfirmed_revision },
            Some(format!("revision {unconfirmed_revision} was not confirmed in time")),
        );
    }
    if is_first {
        return (
            PolicyChangeKind::Local,
            Some("loaded when the node started or joined the cluster".to_owned()),
        );
    }
    let revision = state.policy.get(policy.revision);
    let author = revision
        .map(|revision| format!("{} at {}", revision.requested_by, member_name(state, revision.via_node)));
    match revision.map(|revision| revision.source) {
        Some(RevisionSource::Rollback(to)) => (
            PolicyChangeKind::RolledBack,
            author.map(|author| format!("rolled back to revision {to} by {author}")),
        ),
        _ => (PolicyChangeKind::Committed, author),
    }
}
