//! Changes of address lists and blocks, on their way to all nodes.
//!
//! | file | holds |
//! |---|---|
//! | here | follows the cluster; blocks, which do not wait for a quorum |
//! | `edits` | changes of entries, many in one entry of the log |
//! | `hosts` | keeps the addresses of host names fresh |
//! | `dns` | asks for them |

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

/// How often blocks are held against the clock.
const LOOK: Duration = Duration::from_millis(250);
/// How long a block waits for members and for the quorum before its operator hears how it stands; and the pause until the next try.
const SPREAD_MAX: Duration = Duration::from_secs(2);

/// Keeps lists and blocks as they are to be. Never ends.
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

/// Proposes what a member has kept for itself, until the cluster has it.
async fn hand_in(core: &NodeCore, replication: &Replication) {
    let mut membership = core.membership.watch();
    loop {
        if let Some(cluster) = core.membership.cluster() {
            core.lists.follow(Some(&cluster));
            let pending = core.lists.pending();
            if !pending.is_empty() {
                // `tidegate block` shows what is not agreed.
                let _ = spread(core, replication, &cluster, pending, "the cluster").await;
            }
        }
        let _ = tokio::time::timeout(SPREAD_MAX, membership.changed()).await;
    }
}

/// Proposes changes, and tells the members that it reaches of the blocks among them, in case there is no quorum.
///
/// # Errors
/// Why they are not agreed on, and who has not heard of them either.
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

/// Whether it begins or ends a block.
pub(crate) fn is_of_block(change: &ListChange) -> bool {
    matches!(change, ListChange::Block(..) | ListChange::Unblock(_))
}
