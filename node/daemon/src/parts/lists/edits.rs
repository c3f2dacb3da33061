//! Batches changes to address list entries. At most one batch is committed per 100 ms. Each batch is one Raft
//! log entry, so the workers re-evaluate their sessions once for all of its changes.

use crate::parts::beside::beside;
use crate::parts::core::NodeCore;
use crate::parts::list_store::ListError;
use std::time::Duration;
use tidegate_api::moment::unix_ms;
use tidegate_sync::cluster::lists::{AddressLists, ListChange};
use tidegate_sync::cluster::{Command, Outcome};
use tidegate_sync_net::cluster::{Cluster, ProposeError};
use tokio::sync::{mpsc, oneshot};

/// Minimum interval between two batches, each of which is one Raft log entry.
const GATHER: Duration = Duration::from_millis(100);
/// Maximum number of queued changes. Further changes are refused.
const WAITING_MAX: usize = 1_024;
/// Approximate size at which a batch is closed. The Raft log entry must still have space for an entire list
/// as its last change.
const BATCH_BYTES: usize = 1 << 20;
/// Timeout for an operation that needs quorum.
const AGREE_MAX: Duration = Duration::from_secs(10);

/// The number of list entries after a change, and whether anything changed.
type Edited = Result<(usize, bool), ListError>;

/// A handle for submitting changes.
#[derive(Clone)]
pub(crate) struct ListEditor(mpsc::Sender<(ListChange, oneshot::Sender<Edited>)>);

/// The queue of submitted changes.
pub(crate) struct EditQueue(mpsc::Receiver<(ListChange, oneshot::Sender<Edited>)>);

impl ListEditor {
    pub(crate) fn new() -> (ListEditor, EditQueue) {
        let (sender, receiver) = mpsc::channel(WAITING_MAX);
        (ListEditor(sender), EditQueue(receiver))
    }

    /// Applies a change on all nodes and waits for the result.
    pub(crate) async fn change(&self, change: ListChange) -> Edited {
        let (answer, answered) = oneshot::channel();
        let busy = |_| {
            ListError::Refused(format!(
                "cannot queue the change: {WAITING_MAX} address list changes are already queued; combine \
                 several entries into one change"
            ))
        };
        self.0.try_send((change, answer)).map_err(busy)?;
        answered.await.unwrap_or_else(|_| Err(ListError::Refused("the daemon is stopping".to_owned())))
    }
}

impl EditQueue {
    pub(super) async fn run(mut self, core: &NodeCore) {
        while let Some(first) = self.0.recv().await {
            let (mut bytes, mut batch) = (bytes_of(&first.0), vec![first]);
            while bytes < BATCH_BYTES
                && let Ok(next) = self.0.try_recv()
            {
                bytes += bytes_of(&next.0);
                batch.push(next);
            }
            let (changes, answers): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
            let pause = tokio::time::sleep(GATHER);
            let results = make(core, changes).await.unwrap_or_else(|why| vec![Err(why); answers.len()]);
            // The requester may have disconnected.
            answers.into_iter().zip(results).for_each(|(answer, result)| drop(answer.send(result)));
            pause.await;
        }
    }
}

fn bytes_of(change: &ListChange) -> usize {
    match change {
        ListChange::Edit { prefixes, hosts, .. } => 128 + 18 * prefixes.len() + 256 * hosts.len(),
        ListChange::Resolved { addresses, .. } => 512 + 32 * addresses.len(),
        ListChange::Block(..) | ListChange::Unblock(_) => 512,
    }
}

fn entries_of(lists: &AddressLists, change: &ListChange) -> usize {
    let ListChange::Edit { list, .. } = change else { return 0 };
    lists.lists.get(list).map_or(0, |entries| entries.count())
}

/// Validates each change against the current lists, and commits the valid ones as one batch. A change that
/// exceeds a size limit fails on its own, and a change with no effect is left out.
async fn make(core: &NodeCore, mut changes: Vec<ListChange>) -> Result<Vec<Edited>, ListError> {
    let cluster = core.membership.cluster();
    let mut lists = match &cluster {
        Some(cluster) => {
            let read = cluster.read(AGREE_MAX).await;
            read.map_err(|why| ListError::NoQuorum(format!("{why}; nothing was changed")))?.lists.clone()
        }
        None => core.lists.in_force(),
    };
    let mut results = Vec::new();
    beside(|| {
        changes.retain(|change| {
            let result = lists
                .after(change, unix_ms())
                .map(|next| (entries_of(&next, change), std::mem::replace(&mut lists, next) != lists));
            let is_change = matches!(result, Ok((_, true)));
            results.push(result.map_err(ListError::from));
            is_change
        });
    });
    match &cluster {
        _ if changes.is_empty() => {}
        Some(cluster) => propose(core, cluster, changes, "the cluster", AGREE_MAX).await?,
        None => beside(|| core.lists.keep(&changes))?,
    }
    Ok(results)
}

/// Commits changes through Raft and activates them on this node.
pub(super) async fn propose(
    core: &NodeCore,
    cluster: &Cluster,
    changes: Vec<ListChange>,
    by: &str,
    within: Duration,
) -> Result<(), ListError> {
    match cluster.propose(Command::ChangeLists { changes }, by, within).await {
        Ok(Outcome::Refused(why)) => Err(ListError::Refused(why.to_string())),
        Ok(_) => {
            core.lists.follow(Some(cluster));
            Ok(())
        }
        Err(why @ (ProposeError::NoQuorum(_) | ProposeError::OutcomeUnknown { .. })) => {
            Err(ListError::NoQuorum(why.to_string()))
        }
        Err(why) => Err(ListError::Refused(why.to_string())),
    }
}
