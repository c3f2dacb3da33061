//! This node's cluster membership and policy enforcement state.

use tidegate_sync_net::cluster::Cluster;
use tokio::sync::watch;

/// A policy revision and the SHA-256 of its text.
pub(crate) type RevisionKey = (u32, [u8; 32]);

/// The committed and enforced policies of this member, as tracked by the policy activation task.
#[derive(Clone, PartialEq, Debug, Default)]
pub(crate) struct EnforcedView {
    /// The policy that this member should enforce. `None` means that there is none and all traffic is denied.
    pub agreed: Option<RevisionKey>,
    /// The policy that all engines have acknowledged.
    pub enforced: Option<RevisionKey>,
    /// The reason why the committed policy cannot be activated on this node.
    pub error: Option<String>,
    /// The newest revision that another member reports as active. A member whose store has failed learns of
    /// new revisions only this way.
    pub told_revision: Option<u32>,
}

impl EnforcedView {
    /// Returns true if there is a committed policy and either this node does not enforce it or a peer
    /// enforces a newer one.
    pub(crate) fn is_behind(&self) -> bool {
        let enforced = self.enforced.map(|(revision, _)| revision);
        self.agreed.is_some() && (self.enforced != self.agreed || self.told_revision > enforced)
    }
}

/// This node's cluster handle, if any, and its policy enforcement state.
#[derive(Default)]
pub(crate) struct ClusterMembership {
    cluster: watch::Sender<Option<Cluster>>,
    view: watch::Sender<EnforcedView>,
}

impl ClusterMembership {
    /// Returns the cluster handle, or `None` on a standalone node.
    pub(crate) fn cluster(&self) -> Option<Cluster> {
        self.cluster.borrow().clone()
    }

    /// Subscribes to changes of the cluster handle.
    pub(crate) fn watch(&self) -> watch::Receiver<Option<Cluster>> {
        self.cluster.subscribe()
    }

    /// Sets or clears the cluster handle.
    pub(crate) fn take(&self, cluster: Option<Cluster>) {
        self.cluster.send_replace(cluster);
    }

    /// Returns the current policy enforcement state.
    pub(crate) fn view(&self) -> EnforcedView {
        self.view.borrow().clone()
    }

    /// Subscribes to the policy enforcement state.
    pub(crate) fn views(&self) -> watch::Receiver<EnforcedView> {
        self.view.subscribe()
    }

    pub(crate) fn see(&self, change: impl FnOnce(&mut EnforcedView)) {
        self.view.send_modify(change);
    }
}
