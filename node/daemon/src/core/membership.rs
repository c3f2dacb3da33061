//! This node's cluster membership and policy enforcement state.

use tidegate_sync_net::cluster::LocalClusterMember;
use tokio::sync::watch;

/// A policy revision and the SHA-256 of its text.
pub(crate) type RevisionAndHash = (u32, [u8; 32]);

/// The committed and enforced policies of this member, as tracked by the policy activation task.
#[derive(Clone, PartialEq, Debug, Default)]
pub(crate) struct PolicyEnforcement {
    /// The policy that this member should enforce. `None` means that there is none and all traffic is denied.
    pub committed_revision: Option<RevisionAndHash>,
    /// The policy that all engines have acknowledged.
    pub enforced_revision: Option<RevisionAndHash>,
    /// The reason why the committed policy cannot be activated on this node.
    pub activation_error: Option<String>,
    /// The newest revision that another member reports as active. A member whose store has failed learns of
    /// new revisions only this way.
    pub newest_peer_revision: Option<u32>,
}

impl PolicyEnforcement {
    /// Returns true if there is a committed policy and either this node does not enforce it or a peer
    /// enforces a newer one.
    pub(crate) fn is_policy_outdated(&self) -> bool {
        let enforced = self.enforced_revision.map(|(revision, _)| revision);
        self.committed_revision.is_some()
            && (self.enforced_revision != self.committed_revision || self.newest_peer_revision > enforced)
    }
}

/// This node's cluster handle, if any, and its policy enforcement state.
#[derive(Default)]
pub(crate) struct ClusterMembership {
    cluster: watch::Sender<Option<LocalClusterMember>>,
    policy_enforcement: watch::Sender<PolicyEnforcement>,
}

impl ClusterMembership {
    pub(crate) fn has_lost_changes(&self) -> bool {
        self.cluster().is_some_and(|it| it.has_lost_changes())
    }

    /// Returns the cluster handle, or `None` on a standalone node.
    pub(crate) fn cluster(&self) -> Option<LocalClusterMember> {
        self.cluster.borrow().clone()
    }

    /// Subscribes to changes of the cluster handle.
    pub(crate) fn subscribe_to_cluster_handle(&self) -> watch::Receiver<Option<LocalClusterMember>> {
        self.cluster.subscribe()
    }

    /// Sets or clears the cluster handle.
    pub(crate) fn set_cluster(&self, cluster: Option<LocalClusterMember>) {
        self.cluster.send_replace(cluster);
    }

    /// Returns the current policy enforcement state.
    pub(crate) fn policy_enforcement(&self) -> PolicyEnforcement {
        self.policy_enforcement.borrow().clone()
    }

    /// Subscribes to the policy enforcement state.
    pub(crate) fn subscribe_enforcement(&self) -> watch::Receiver<PolicyEnforcement> {
        self.policy_enforcement.subscribe()
    }

    pub(crate) fn update_policy_enforcement(&self, change: impl FnOnce(&mut PolicyEnforcement)) {
        self.policy_enforcement.send_modify(change);
    }
}
