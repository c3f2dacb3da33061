//! Moves traffic away from a member that knows of a newer policy but does not enforce it.
//!
//! The member hands its redundancy groups to healthier members. Once it is active for no group, it refuses
//! new flows while another member enforces the committed policy. If no member does, it keeps forwarding with
//! its current policy. A partitioned member knows of no newer policy, so it does not count as behind.

use super::EnforcedView;
use crate::parts::core::NodeCore;
use crate::parts::groups::Redundancy;
use crate::parts::membership::RevisionKey;
use std::time::Duration;
use tidegate_sync_net::cluster::{Cluster, NodeReport};

/// Time that the workers have to activate a policy before the node counts as behind.
const ENFORCE_MAX: Duration = Duration::from_secs(10);
/// Interval at which other members are asked which policy they enforce.
const ASK_EVERY: Duration = Duration::from_secs(2);
/// Timeout for the other members' answers.
const REPORTS_MAX: Duration = Duration::from_secs(1);

/// Monitors whether this node enforces an outdated policy, and moves traffic away from it while it does.
/// Never returns.
pub(super) async fn follow(core: &NodeCore, redundancy: &Redundancy) {
    follow_after(core, redundancy, ENFORCE_MAX).await;
}

/// Like `follow`, but gives the workers `patience` to activate a policy.
pub(super) async fn follow_after(core: &NodeCore, redundancy: &Redundancy, patience: Duration) {
    let mut views = core.membership.views();
    loop {
        if views.wait_for(EnforcedView::is_behind).await.is_err() {
            return std::future::pending().await;
        }
        let in_time = tokio::time::timeout(patience, views.wait_for(|view| !view.is_behind())).await.is_ok();
        if in_time {
            continue;
        }
        tracing::error!(
            "this node is still enforcing an outdated policy. It hands its traffic over to an up-to-date \
             node if possible. Otherwise it keeps forwarding with the outdated policy"
        );
        redundancy.set_behind(true);
        loop {
            refuse_new_flows(core, others_forward(core, redundancy).await).await;
            if tokio::time::timeout(ASK_EVERY, views.wait_for(|view| !view.is_behind())).await.is_ok() {
                break;
            }
        }
        refuse_new_flows(core, false).await;
        redundancy.set_behind(false);
        tracing::info!("this node has caught up with the cluster, and now enforces the latest policy");
    }
}

/// Returns true if this node is active for no redundancy group and another member enforces the committed
/// policy or a newer one.
async fn others_forward(core: &NodeCore, redundancy: &Redundancy) -> bool {
    let Some(cluster) = core.membership.cluster() else { return false };
    !redundancy.holds_any() && is_enforced_elsewhere(&cluster, &core.membership.view()).await
}

async fn is_enforced_elsewhere(cluster: &Cluster, view: &EnforcedView) -> bool {
    let reports = cluster.reports(REPORTS_MAX).await;
    let mut others = reports.iter().filter(|(id, ..)| *id != cluster.id());
    let is_newer = |report: &NodeReport| {
        let revision = |key: Option<RevisionKey>| key.map(|(revision, _)| revision);
        report.enforced == view.agreed || revision(report.enforced) > revision(view.agreed)
    };
    others.any(|(.., report)| report.as_ref().is_ok_and(is_newer))
}

/// Sets whether the workers refuse new flows. A hung worker may miss the update, which this function does not
/// retry.
async fn refuse_new_flows(core: &NodeCore, refuse: bool) {
    core.workers.all(move |engine, _| engine.forwarder.set_behind(refuse)).await;
}
