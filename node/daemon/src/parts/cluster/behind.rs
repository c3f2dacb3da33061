//! A member that knows of a newer policy and does not enforce it lets others forward.
//!
//! It gives its redundancy groups to members that have less trouble, and refuses new flows while another member enforces
//! what was agreed. If none does, it goes on by the policy that it has. A member that is cut off knows of no newer policy,
//! so it is not behind.

use super::EnforcedView;
use crate::parts::core::NodeCore;
use crate::parts::groups::Redundancy;
use crate::parts::membership::RevisionKey;
use std::time::Duration;
use tidegate_sync_net::cluster::{Cluster, NodeReport};

/// How long workers may take for a policy.
const ENFORCE_MAX: Duration = Duration::from_secs(10);
/// How often others are asked what they enforce.
const ASK_EVERY: Duration = Duration::from_secs(2);
/// How long they may take to answer.
const REPORTS_MAX: Duration = Duration::from_secs(1);

/// Never ends.
pub(super) async fn follow(core: &NodeCore, redundancy: &Redundancy) {
    follow_after(core, redundancy, ENFORCE_MAX).await;
}

/// The same, with the time that workers may take.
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

/// Whether another member enforces what this one does not, and this one holds no group that they cannot take.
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

/// Workers that hang do not hear of it, and forward nothing.
async fn refuse_new_flows(core: &NodeCore, refuse: bool) {
    core.workers.all(move |engine, _| engine.forwarder.set_behind(refuse)).await;
}
