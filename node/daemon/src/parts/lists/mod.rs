//! Distributes changes to address lists and blocks to all nodes.
//!
//! | Module | Contents |
//! |---|---|
//! | (this file) | Tracks the cluster state, and distributes blocks without waiting for a quorum |
//! | `edits` | Batches changes to list entries into Raft log entries |
//! | `hosts` | Refreshes the addresses of host names |
//! | `dns` | The DNS client |

mod dns;
mod edits;
mod hosts;

pub(crate) use edits::ListEditor;

use crate::parts::core::NodeCore;
use crate::parts::list_store::ListError;
use crate::parts::members::{ask_each, others};
use crate::parts::replicate::Replication;
use edits::{EditQueue, propose};
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::{UnansweredNode, question};
use tidegate_sync::cluster::lists::ListChange;
use tidegate_sync_net::cluster::Cluster;

/// Interval for checking whether blocks have expired.
const LOOK: Duration = Duration::from_millis(250);
/// Maximum wait for members and quorum before the operator gets a block's status. Also the interval at which
/// uncommitted changes are proposed again.
const SPREAD_MAX: Duration = Duration::from_secs(2);

/// Runs the background tasks that keep lists and blocks up to date. Never returns.
pub(crate) async fn follow(
    core: Arc<NodeCore>,
    replication: Arc<Replication>,
    editor: ListEditor,
    queue: EditQueue,
) {
    tokio::join!(
        follow_cluster(&core),
        hand_in(&core, &replication),
        queue.run(&core),
        hosts::follow(&core, &replication, &editor)
    );
}

async fn follow_cluster(core: &NodeCore) {
    loop {
        let cluster = core.membership.cluster();
        let state = cluster.as_ref().map(Cluster::state);
        core.lists.follow(cluster.as_ref());
        let changed = async { state?.changed().await.ok() };
        tokio::select! {
            Some(()) = changed => {}
            () = tokio::time::sleep(LOOK) => {}
        }
    }
}

/// Proposes a member's local changes repeatedly until the cluster has committed them.
async fn hand_in(core: &NodeCore, replication: &Replication) {
    let mut membership = core.membership.watch();
    loop {
        if let Some(cluster) = core.membership.cluster() {
            core.lists.follow(Some(&cluster));
            let pending = core.lists.pending();
            if !pending.is_empty() {
                // Ignore failures, because `tidegate block` shows the uncommitted blocks.
                let _ = spread(core, replication, &cluster, pending, "the cluster").await;
            }
        }
        let _ = tokio::time::timeout(SPREAD_MAX, membership.changed()).await;
    }
}

/// Proposes changes. Also sends the blocks among them directly to the reachable members, in case there is no
/// quorum.
///
/// # Errors
/// Returns the reason why the changes were not committed, and the members that did not receive the blocks
/// directly either.
pub(crate) async fn spread(
    core: &NodeCore,
    replication: &Replication,
    cluster: &Cluster,
    changes: Vec<ListChange>,
    by: &str,
) -> Result<(), (ListError, Vec<UnansweredNode>)> {
    let (members, blocks) =
        (others(core, replication), changes.iter().filter(|it| is_of_block(it)).cloned().collect());
    let told = ask_each(core, &members, question::KeepBlocks, &blocks, SPREAD_MAX);
    let (told, agreed) = tokio::join!(told, propose(core, cluster, changes, by, SPREAD_MAX));
    agreed.map_err(|why| (why, told.silent))
}

/// Returns true if the change adds or removes a block.
pub(crate) fn is_of_block(change: &ListChange) -> bool {
    matches!(change, ListChange::Block(..) | ListChange::Unblock(_))
}
