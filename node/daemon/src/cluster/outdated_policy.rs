//! Moves traffic away from a member that knows of a newer policy but does not enforce it.
//!
//! The member hands its redundancy groups to healthier members. Once it is active for no group, it refuses
//! new flows while another member enforces the committed policy. If no member does, it keeps forwarding with
//! its current policy. A partitioned member knows of no newer policy, so it does not count as behind.

use super::PolicyEnforcement;
use crate::core::NodeCore;
use crate::core::membership::RevisionAndHash;
use crate::redundancy::RedundancyState;
use std::time::Duration;
use tidegate_sync_net::cluster::{LocalClusterMember, NodeReport};
use tokio::sync::watch;

/// Time that the workers have to activate a policy before the node counts as behind.
const POLICY_ACTIVATION_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval at which other members are asked which policy they enforce.
const PEER_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for the other members' answers.
const MEMBER_REPORTS_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before the workers are told again to accept new flows, if one of them did not respond.
const RESUME_NEW_FLOWS_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Monitors whether this node enforces an outdated policy, and moves traffic away from it while it does.
/// Never returns.
pub(super) async fn monitor_policy_lag(core: &NodeCore, redundancy: &RedundancyState) {
    monitor_policy_lag_with_timeout(core, redundancy, POLICY_ACTIVATION_TIMEOUT).await;
}

/// Like [`monitor_policy_lag`], but gives the workers `activation_timeout` to activate a policy.
pub(super) async fn monitor_policy_lag_with_timeout(
    core: &NodeCore,
    redundancy: &RedundancyState,
    activation_timeout: Duration,
) {
    let mut enforcement_updates = core.membership.subscribe_enforcement();
    let mut is_resume_pending: bool = false;
    loop {
        tokio::select! {
            () = wait_until_outdated(&mut enforcement_updates, activation_timeout) => {}
            () = resume_new_flows_with_retries(core), if is_resume_pending => {}
        }
        tracing::error!(
            "this node is still enforcing an outdated policy. It hands its traffic over to an up-to-date \
             node if possible. Otherwise it keeps forwarding with the outdated policy"
        );
        redundancy.set_policy_outdated(true);
        loop {
            set_refuse_new_flows(core, can_peer_take_new_flows(core, redundancy).await).await;
            if tokio::time::timeout(
                PEER_POLL_INTERVAL,
                enforcement_updates.wait_for(|enforcement| !enforcement.is_policy_outdated()),
            )
            .await
            .is_ok()
            {
                break;
            }
        }
        is_resume_pending = !set_refuse_new_flows(core, false).await;
        redundancy.set_policy_outdated(false);
        tracing::info!("this node has caught up with the cluster, and now enforces the latest policy");
    }
}

/// Waits until this node has been behind for `activation_timeout`.
async fn wait_until_outdated(
    enforcement_updates: &mut watch::Receiver<PolicyEnforcement>,
    activation_timeout: Duration,
) {
    loop {
        if enforcement_updates.wait_for(PolicyEnforcement::is_policy_outdated).await.is_err() {
            return std::future::pending().await;
        }
        let in_time: bool = tokio::time::timeout(
            activation_timeout,
            enforcement_updates.wait_for(|enforcement| !enforcement.is_policy_outdated()),
        )
        .await
        .is_ok();
        if !in_time {
            return;
        }
    }
}

/// Tells the workers to accept new flows until all of them have responded. Never returns.
async fn resume_new_flows_with_retries(core: &NodeCore) {
    while !set_refuse_new_flows(core, false).await {
        tokio::time::sleep(RESUME_NEW_FLOWS_RETRY_DELAY).await;
    }
    std::future::pending().await
}

/// Returns true if this node carries no redundancy group's hosts and another member enforces the committed
/// policy or a newer one.
async fn can_peer_take_new_flows(core: &NodeCore, redundancy: &RedundancyState) -> bool {
    let Some(cluster) = core.membership.cluster() else { return false };
    !redundancy.carries_hosts()
        && is_policy_enforced_by_peer(&cluster, &core.membership.policy_enforcement()).await
}

async fn is_policy_enforced_by_peer(cluster: &LocalClusterMember, enforcement: &PolicyEnforcement) -> bool {
    let reports = cluster.collect_status_reports(MEMBER_REPORTS_TIMEOUT).await;
    let mut others = reports.iter().filter(|(id, ..)| *id != cluster.local_node_id());
    let is_up_to_date = |report: &NodeReport| {
        let revision = |key: Option<RevisionAndHash>| key.map(|(revision, _)| revision);
        report.enforced_policy == enforcement.committed_revision
            || revision(report.enforced_policy) > revision(enforcement.committed_revision)
    };
    others.any(|(.., report)| report.as_ref().is_ok_and(is_up_to_date))
}

/// Sets whether the workers refuse new flows. Returns true if all workers responded. A stalled worker misses
/// the update if its command queue is full.
async fn set_refuse_new_flows(core: &NodeCore, refuse: bool) -> bool {
    core.workers.run_on_all(move |engine, _| engine.forwarder.set_policy_behind(refuse)).await.1.is_empty()
}
