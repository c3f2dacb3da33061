//! Builds the journal events for policy activations, with their origin and the time that they took.

use super::Happening;
use super::happening::PolicyTurn;
use crate::parts::view::name_of;
use std::time::Instant;
use tidegate_sync::cluster::{ClusterState, RevisionSource, RevisionState as OfRevision};
use tidegate_sync_net::cluster::EnforcedPolicy;
use tidegate_sync_net::cluster::{Cluster, MembershipState};

/// A policy change that the workers have not all acknowledged yet.
pub(crate) struct Coming {
    turn: PolicyTurn,
    revision: Option<u32>,
    sha256: Option<[u8; 32]>,
    cause: Option<String>,
    since: Instant,
}

impl Coming {
    /// Starts timing the activation of a committed policy. `is_first` means that it is this node's first
    /// policy from this cluster.
    pub(crate) fn new(policy: Option<&EnforcedPolicy>, cluster: &Cluster, is_first: bool) -> Coming {
        let (turn, cause) = match policy {
            Some(policy) => turn(policy, &cluster.state().borrow(), is_first),
            None => {
                let standing = cluster.standing().borrow().clone();
                (PolicyTurn::Withdrawn, (standing != MembershipState::Member).then(|| standing.to_string()))
            }
        };
        Coming {
            turn,
            revision: policy.map(|policy| policy.revision),
            sha256: policy.map(|policy| policy.sha256),
            cause,
            since: Instant::now(),
        }
    }

    /// Returns the event to record once all workers have the policy.
    pub(crate) fn has_come(self) -> Happening {
        let Coming { turn, revision, sha256, cause, since } = self;
        let ms = since.elapsed().as_millis();
        Happening::Policy { turn, revision, sha256, cause, took_ms: Some(ms as u64) }
    }

    /// Returns the event to record if this node cannot enforce the policy.
    pub(crate) fn refused(self, error: &str) -> Happening {
        let Coming { revision, sha256, .. } = self;
        Happening::Policy {
            turn: PolicyTurn::Refused,
            revision,
            sha256,
            cause: Some(error.to_owned()),
            took_ms: None,
        }
    }
}

impl Happening {
    /// Builds the event for a standalone node that has loaded its policy file.
    pub(crate) fn policy_read(revision: u32, file: &str) -> Happening {
        let cause = Some(format!("read from {file}"));
        Happening::Policy {
            turn: PolicyTurn::Own,
            revision: Some(revision),
            sha256: None,
            cause,
            took_ms: None,
        }
    }
}

/// Returns the kind of policy change and its cause.
fn turn(policy: &EnforcedPolicy, state: &ClusterState, is_first: bool) -> (PolicyTurn, Option<String>) {
    // The unconfirmed revision may have expired by this node's clock, or the cluster may have marked it as
    // expired first.
    let newest = state.policy.all().next_back();
    let expired = newest.filter(|r| r.number > policy.revision && r.standing == OfRevision::Expired);
    if let Some(from) = policy.fell_back_from.or(expired.map(|r| r.number)) {
        return (PolicyTurn::FellBack { from }, Some(format!("revision {from} was not confirmed in time")));
    }
    if is_first {
        return (PolicyTurn::Own, Some("loaded when the node started or joined the cluster".to_owned()));
    }
    let revision = state.policy.get(policy.revision);
    let by = revision.map(|revision| format!("{} at {}", revision.by, name_of(state, revision.via)));
    match revision.map(|revision| revision.source) {
        Some(RevisionSource::Rollback(to)) => {
            (PolicyTurn::RolledBack, by.map(|by| format!("rolled back to revision {to} by {by}")))
        }
        _ => (PolicyTurn::Agreed, by),
    }
}
