//! Batches changes to address list entries. At most one batch is committed per 100 ms. Each batch is one Raft
//! log entry, so the workers re-evaluate their sessions once for all of its changes.

use crate::core::NodeCore;
use crate::core::list_store::ListError;
use std::sync::Arc;
use std::time::Duration;
use tidegate_sync::cluster::lists::{AddressLists, ListChange, ListEntries};
use tidegate_sync::cluster::{Command, Outcome};
use tidegate_sync::format::Format;
use tidegate_sync_net::blocking::run_blocking;
use tidegate_sync_net::cluster::{LocalClusterMember, ProposeError};
use tidegate_util::unix_ms;
use tokio::sync::{mpsc, oneshot};

/// Minimum interval between two batches, each of which is one Raft log entry.
const MIN_EDIT_BATCH_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of queued changes. Further changes are refused.
const MAX_QUEUED_CHANGES: usize = 1_024;
/// Approximate size at which a batch is closed. The Raft log entry must still have space for an entire list
/// as its last change.
const BATCH_SOFT_LIMIT_BYTES: usize = 512 << 10;
/// Timeout for an operation that needs quorum.
const QUORUM_OPERATION_TIMEOUT: Duration = Duration::from_secs(10);

/// Number of added and of removed entries that the description of an edit names.
const ENTRIES_DESCRIBED_MAX: usize = 3;

/// The entries of the edited list before and after a change.
#[derive(Clone)]
pub(crate) struct EditedList {
    before: Arc<ListEntries>,
    pub(crate) after: Arc<ListEntries>,
}

impl EditedList {
    /// Describes the added and removed entries, unless there are none.
    pub(crate) fn describe(&self) -> Option<String> {
        let sides = [("added", &self.after, &self.before), ("removed", &self.before, &self.after)];
        let parts = sides.into_iter().filter_map(|(verb, entries, other)| {
            let (count, first) = entries.missing_from(other, ENTRIES_DESCRIBED_MAX);
            let more: &str = if count > first.len() { ", ..." } else { "" };
            (count > 0).then(|| format!("{verb} {count} ({}{more})", first.join(", ")))
        });
        parts.reduce(|added, removed| format!("{added} and {removed}"))
    }
}

type EditResult = Result<EditedList, ListError>;

/// A handle for submitting changes.
#[derive(Clone)]
pub(crate) struct ListEditor(mpsc::Sender<(ListChange, oneshot::Sender<EditResult>)>);

/// The queue of submitted changes.
pub(crate) struct EditQueue(mpsc::Receiver<(ListChange, oneshot::Sender<EditResult>)>);

impl ListEditor {
    pub(crate) fn new() -> (ListEditor, EditQueue) {
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_CHANGES);
        (ListEditor(sender), EditQueue(receiver))
    }

    /// Applies a change on all nodes and waits for the result.
    pub(crate) async fn submit_and_wait(&self, change: ListChange) -> EditResult {
        let (result_sender, result_receiver) = oneshot::channel();
        let queue_full_error = |_| {
            ListError::Refused(format!(
                "cannot queue the change: {MAX_QUEUED_CHANGES} address list changes are already queued; combine \
                 several entries into one change"
            ))
        };
        self.0.try_send((change, result_sender)).map_err(queue_full_error)?;
        result_receiver.await.unwrap_or_else(|_| Err(ListError::Refused("the daemon is stopping".to_owned())))
    }
}

impl EditQueue {
    pub(super) async fn commit_queued_changes(mut self, core: &NodeCore) {
        while let Some(first) = self.0.recv().await {
            let (mut bytes, mut batch) = (estimated_bytes(&first.0), vec![first]);
            while bytes < BATCH_SOFT_LIMIT_BYTES
                && let Ok(next) = self.0.try_recv()
            {
                bytes += estimated_bytes(&next.0);
                batch.push(next);
            }
            let (changes, result_senders): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
            let batch_delay = tokio::time::sleep(MIN_EDIT_BATCH_INTERVAL);
            let results = commit_batch(core, changes)
                .await
                .unwrap_or_else(|error| vec![Err(error); result_senders.len()]);
            // The requester may have disconnected.
            result_senders
                .into_iter()
                .zip(results)
                .for_each(|(result_sender, result)| drop(result_sender.send(result)));
            batch_delay.await;
        }
    }
}

fn estimated_bytes(change: &ListChange) -> usize {
    match change {
        ListChange::Edit { prefixes, hosts, .. } => 128 + 18 * prefixes.len() + 256 * hosts.len(),
        ListChange::SetResolvedAddresses { addresses, .. } => 512 + 32 * addresses.len(),
        ListChange::ForgetRetiredAddresses(addresses) => 128 + 32 * addresses.len(),
        ListChange::Block(..) | ListChange::Unblock(_) => 512,
    }
}

/// Splits changes into batches that each fit into one Raft log entry.
pub(super) fn split_into_batches(changes: &[ListChange]) -> impl Iterator<Item = &[ListChange]> {
    let mut bytes: usize = 0;
    changes.split_inclusive(move |change| {
        bytes += estimated_bytes(change);
        let is_full: bool = bytes >= BATCH_SOFT_LIMIT_BYTES;
        bytes = if is_full { 0 } else { bytes };
        is_full
    })
}

fn edited_entries(lists: &AddressLists, change: &ListChange) -> Arc<ListEntries> {
    let ListChange::Edit { list, .. } = change else { return Arc::default() };
    lists.lists.get(list).cloned().unwrap_or_default()
}

/// Validates each change against the current lists, and commits the valid ones as one batch. A change that
/// exceeds a size limit fails on its own, and a change with no effect is left out.
async fn commit_batch(core: &NodeCore, mut changes: Vec<ListChange>) -> Result<Vec<EditResult>, ListError> {
    let cluster = core.membership.cluster();
    let mut lists: AddressLists = match &cluster {
        Some(cluster) => {
            let read = cluster.linearizable_read(QUORUM_OPERATION_TIMEOUT).await;
            let state = read.map_err(|error| ListError::NoQuorum(format!("{error}; nothing was changed")))?;
            state.address_lists.clone()
        }
        None => core.address_lists.active_lists(),
    };
    let mut results = Vec::new();
    run_blocking(|| {
        changes.retain(|change| {
            let mut is_change: bool = false;
            let result = lists.with_change(change, unix_ms(), Format::NEWEST).map(|next| {
                let [before, after] = [&lists, &next].map(|it| edited_entries(it, change));
                is_change = std::mem::replace(&mut lists, next) != lists;
                EditedList { before, after }
            });
            results.push(result.map_err(ListError::from));
            is_change
        });
    });
    match &cluster {
        _ if changes.is_empty() => {}
        Some(cluster) => {
            propose_changes(core, cluster, changes, "the cluster", QUORUM_OPERATION_TIMEOUT).await?;
            // The leader's answer can overtake its log entry, and the confirmations refer to this node's state.
            cluster.linearizable_read(QUORUM_OPERATION_TIMEOUT).await.map_err(|error| {
                ListError::NoQuorum(format!(
                    "{error}; the change is committed, but this node may not have it yet"
                ))
            })?;
        }
        None => core.address_lists.store_list_changes(&changes).await?,
    }
    Ok(results)
}

/// Commits changes through Raft and activates them on this node.
pub(crate) async fn propose_changes(
    core: &NodeCore,
    cluster: &LocalClusterMember,
    changes: Vec<ListChange>,
    requested_by: &str,
    timeout: Duration,
) -> Result<(), ListError> {
    match cluster.propose(Command::ChangeLists { changes }, requested_by, timeout).await {
        Ok(Outcome::Refused(error)) => Err(ListError::Refused(error.to_string())),
        Ok(_) => {
            core.address_lists.reconcile_with_cluster(Some(cluster));
            Ok(())
        }
        Err(error @ (ProposeError::NoQuorum(_) | ProposeError::OutcomeUnknown { .. })) => {
            Err(ListError::NoQuorum(error.to_string()))
        }
        Err(error @ ProposeError::FormatTooOld(_)) => Err(ListError::FormatTooOld(error.to_string())),
        Err(error) => Err(ListError::Refused(error.to_string())),
    }
}
