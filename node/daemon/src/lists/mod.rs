//! Distributes changes to address lists and blocks to all nodes.
//!
//! | Module | Contents |
//! |---|---|
//! | (this file) | Tracks the cluster state, and distributes blocks without waiting for a quorum |
//! | `edits` | Batches changes to list entries into Raft log entries |
//! | `freshness` | Tracks when each list was last replaced |
//! | `hosts` | Refreshes the addresses of host names |
//! | `host_schedule` | Decides which node looks up a host name, and when |
//! | `host_health` | Reports fresh and stale host names |
//! | `dns` | The DNS client |
//! | `server_ranking` | Moves DNS servers that time out to the end |
//! | `retired` | Discards addresses that have aged out of DNS, once no session uses them |
//! | `lag` | Detects that this node has missed an operator's change |
//! | `reverted` | Exchanges the blocks of a node that has lost committed changes |

mod dns;
mod edits;
mod freshness;
mod host_health;
mod host_schedule;
mod hosts;
mod lag;
pub(crate) mod retired;
mod reverted;
mod server_ranking;

pub(crate) use edits::{EditQueue, ListEditor, propose_changes};
pub(crate) use freshness::ListFreshness;
pub(crate) use host_health::HostNameHealth;

use crate::core::NodeCore;
use crate::core::list_store::SaveError;
use crate::core::problems::ProblemRegistry;
use crate::member_client::{other_forwarding_nodes, request_from_members};
use crate::replication::NodeReplicationState;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::request;
use tidegate_health::condition::Condition;
use tidegate_sync::cluster::lists::ListChange;
use tidegate_sync_net::cluster::LocalClusterMember;

/// Interval for checking whether blocks have expired.
const BLOCK_EXPIRY_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout for committing a block, and the interval at which uncommitted changes are proposed again.
pub(crate) const BLOCK_DISTRIBUTION_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval for saving the changes to the blocks that no command has saved.
const SAVE_INTERVAL: Duration = Duration::from_secs(2);
/// A save that takes longer is reported as a stalled disk.
pub(crate) const SAVE_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs the background tasks that keep lists and blocks up to date. They share one Tokio task, so none may block on
/// the disk. Never returns.
pub(crate) async fn run_list_tasks(
    core: Arc<NodeCore>,
    replication: Arc<NodeReplicationState>,
    editor: ListEditor,
    queue: EditQueue,
    host_names: Arc<HostNameHealth>,
) {
    tokio::join!(
        track_committed_lists(&core),
        propose_pending_changes(&core, &replication),
        reverted::exchange_blocks(&core, &replication),
        queue.commit_queued_changes(&core),
        lag::monitor_missed_changes(&core, &replication),
        retired::forget_unused_periodically(&core, &replication, &editor),
        hosts::refresh_hosts_periodically(&core, &replication, &editor, &host_names)
    );
}

/// Saves the blocks that are still unsaved, and reports a failing or stalled disk. Never returns.
pub(crate) async fn save_periodically(core: Arc<NodeCore>, problems: Arc<ProblemRegistry>) {
    loop {
        tokio::time::sleep(SAVE_INTERVAL).await;
        match core.address_lists.save(SAVE_TIMEOUT).await {
            Err(error) => problems.report(Condition::BlocksNotSaved, describe_save_error(&error)),
            Ok(()) => problems.mark_resolved(Condition::BlocksNotSaved),
        }
    }
}

pub(crate) fn describe_save_error(error: &SaveError) -> String {
    format!("changes to the blocks are in effect, but a restart of this node could undo them: {error}")
}

async fn track_committed_lists(core: &NodeCore) {
    loop {
        let cluster = core.membership.cluster();
        let state = cluster.as_ref().map(LocalClusterMember::subscribe_state);
        core.address_lists.reconcile_with_cluster(cluster.as_ref());
        let changed = async { state?.changed().await.ok() };
        tokio::select! {
            Some(()) = changed => {}
            () = tokio::time::sleep(BLOCK_EXPIRY_CHECK_INTERVAL) => {}
        }
    }
}

/// Proposes a member's local changes repeatedly until the cluster has committed them.
async fn propose_pending_changes(core: &NodeCore, replication: &NodeReplicationState) {
    let mut membership = core.membership.subscribe_to_cluster_handle();
    loop {
        if let Some(cluster) = core.membership.cluster() {
            core.address_lists.reconcile_with_cluster(Some(&cluster));
            let pending = core.address_lists.changes_to_propose();
            if !pending.is_empty() {
                distribute_changes(core, replication, &cluster, pending).await;
            }
        }
        let _ = tokio::time::timeout(BLOCK_DISTRIBUTION_TIMEOUT, membership.changed()).await;
    }
}

/// Proposes changes. Also sends the blocks among them directly to the reachable members, in case there is no
/// quorum. Ignores failures, because `tidegate block` shows the uncommitted blocks.
async fn distribute_changes(
    core: &NodeCore,
    replication: &NodeReplicationState,
    cluster: &LocalClusterMember,
    changes: Vec<ListChange>,
) {
    let (members, blocks) = (
        other_forwarding_nodes(core, replication),
        changes.iter().filter(|it| is_block_change(it)).cloned().collect(),
    );
    let direct_delivery =
        request_from_members(core, &members, request::StoreBlocks, &blocks, BLOCK_DISTRIBUTION_TIMEOUT);
    let proposals = async {
        for batch in edits::split_into_batches(&changes) {
            propose_changes(core, cluster, batch.to_vec(), "the cluster", BLOCK_DISTRIBUTION_TIMEOUT)
                .await
                .ok()?;
        }
        Some(())
    };
    let _ = tokio::join!(direct_delivery, proposals);
}

/// Returns true if the change adds or removes a block.
pub(crate) fn is_block_change(change: &ListChange) -> bool {
    matches!(change, ListChange::Block(..) | ListChange::Unblock(_))
}
