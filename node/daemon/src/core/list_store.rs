//! This node's active address lists and blocks: the cluster's committed state merged with local state.
//!
//! A standalone node stores everything locally. A cluster member stores only the changes that are waiting for
//! a quorum.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use tidegate_rules::{AddressListSnapshot, AddressRanges};
use tidegate_sync::cluster::NodeId;
use tidegate_sync::cluster::lists::{AddressLists, ListChange, ListEdit, ListLimitError};
use tidegate_sync_net::cluster::LocalClusterMember;
use tidegate_util::{lock, unix_ms};
use tokio::sync::watch;

/// File name in the cluster directory.
const FILE_NAME: &str = "lists.json";
/// The node that created the cluster. Its lists become the cluster's, as its policy does.
const FOUNDER_NODE_ID: NodeId = NodeId(1);

/// An error from changing an address list or block.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum ListError {
    #[error(transparent)]
    LimitExceeded(#[from] ListLimitError),
    #[error("{0}")]
    NoQuorum(String),
    #[error("{0}")]
    Refused(String),
}

#[derive(Default)]
struct AddressListState {
    local_lists: AddressLists,
    /// The cluster's committed state, or `None` on a standalone node.
    committed_lists: Option<AddressLists>,
    active_lists: AddressLists,
}

/// Stores the address lists and blocks, and publishes the active addresses.
pub(crate) struct AddressListStore {
    file: PathBuf,
    state: Mutex<AddressListState>,
    address_snapshot: watch::Sender<Arc<AddressListSnapshot>>,
}

impl AddressListStore {
    /// Loads the locally stored lists and blocks.
    ///
    /// # Errors
    /// Fails if the file exists but cannot be read or parsed. Without it, rules would permit traffic that
    /// they should deny.
    pub(crate) fn open(directory: &Path) -> Result<AddressListStore, String> {
        let file = directory.join(FILE_NAME);
        let local = match std::fs::read(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(AddressLists::default()),
            Err(error) => Err(error.to_string()),
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(|error| error.to_string()),
        };
        let local_lists = local.map_err(|why| {
            let help =
                "restore the file from a backup, or delete it. If you delete it, the address lists and \
                 blocked addresses in it are lost";
            format!("cannot read {}: {why}\n  help: {help}", file.display())
        })?;
        let state = Mutex::new(AddressListState { local_lists, ..AddressListState::default() });
        let store = AddressListStore { file, state, address_snapshot: watch::Sender::default() };
        store.reconcile_with_cluster(None);
        Ok(store)
    }

    /// Returns the active lists and blocks.
    pub(crate) fn active_lists(&self) -> AddressLists {
        lock(&self.state).active_lists.clone()
    }

    /// Subscribes to the active addresses, in the form that rules match against.
    pub(crate) fn subscribe_addresses(&self) -> watch::Receiver<Arc<AddressListSnapshot>> {
        self.address_snapshot.subscribe()
    }

    /// Returns true if the block with this number is committed, or if the node is standalone.
    pub(crate) fn is_address_block_committed(&self, number: u64) -> bool {
        lock(&self.state)
            .committed_lists
            .as_ref()
            .is_none_or(|committed| committed.blocked_prefixes.contains_key(&number))
    }

    /// Applies the cluster's committed state, discards the local changes that no longer need to be proposed
    /// (see [`uncommitted_changes`]), and expires blocks.
    pub(crate) fn reconcile_with_cluster(&self, cluster: Option<&LocalClusterMember>) {
        let mut state = lock(&self.state);
        if let Some(cluster) = cluster {
            let committed = cluster.subscribe_state().borrow().address_lists.clone();
            let uncommitted = uncommitted_changes(
                &state.local_lists,
                &committed,
                cluster.local_node_id() == FOUNDER_NODE_ID,
            );
            if uncommitted != state.local_lists {
                if let Err(error) = self.save(&uncommitted) {
                    tracing::warn!("{error}");
                }
                state.local_lists = uncommitted;
            }
            state.committed_lists = Some(committed);
        }
        self.publish_active_lists(&mut state);
    }

    /// Applies changes locally and saves them to disk. On error, nothing changes.
    pub(crate) fn store_local_changes(&self, changes: &[ListChange]) -> Result<(), ListError> {
        let (mut state, now) = (lock(&self.state), unix_ms());
        // Check that the changes also stay within the size limits when combined with the committed entries.
        changes.iter().try_fold(state.active_lists.clone(), |lists, it| lists.with_change(it, now))?;
        let next =
            changes.iter().try_fold(state.local_lists.clone(), |lists, it| lists.with_change(it, now))?;
        if next != state.local_lists {
            self.save(&next)?;
            state.local_lists = next;
            self.publish_active_lists(&mut state);
        }
        Ok(())
    }

    /// Returns the local changes that a member still has to propose.
    pub(crate) fn changes_to_propose(&self) -> Vec<ListChange> {
        let local = lock(&self.state).local_lists.clone();
        let lists = local.lists.iter().map(|(name, entries)| ListChange::Edit {
            list: name.clone(),
            edit: ListEdit::Add,
            prefixes: entries.prefixes.clone(),
            hosts: entries.hosts.keys().cloned().collect(),
        });
        let blocks =
            local.blocked_prefixes.iter().map(|(number, block)| ListChange::Block(*number, block.clone()));
        local.removed_block_ids.iter().copied().map(ListChange::Unblock).chain(blocks).chain(lists).collect()
    }

    fn publish_active_lists(&self, state: &mut AddressListState) {
        let next = merge_lists(
            &state.local_lists,
            state.committed_lists.as_ref().unwrap_or(&AddressLists::default()),
            unix_ms(),
        );
        let (before, addresses) = (&state.active_lists, self.address_snapshot.borrow().clone());
        // Reuse the `Arc` of an unchanged list. This avoids sorting it again, and workers detect changes by
        // pointer identity.
        let lists = next.lists.iter().map(|(name, entries)| {
            let is_same = before.lists.get(name).is_some_and(|it| Arc::ptr_eq(it, entries));
            let same = addresses.lists.get(name).filter(|_| is_same).cloned();
            (
                name.clone(),
                same.unwrap_or_else(|| Arc::new(AddressRanges::from_prefixes(&entries.addresses()))),
            )
        });
        let blocked_addresses = match next.blocked_prefixes == before.blocked_prefixes {
            true => addresses.blocked_addresses.clone(),
            false => Arc::new(AddressRanges::from_prefixes(
                &next.blocked_prefixes.values().map(|it| it.prefix).collect::<Vec<_>>(),
            )),
        };
        let snapshot = AddressListSnapshot { lists: lists.collect(), blocked_addresses };
        for (number, block) in
            next.blocked_prefixes.iter().filter(|(number, _)| !before.blocked_prefixes.contains_key(number))
        {
            let number = format!("{number:016x}");
            tracing::info!(number, by = block.created_by, why = block.reason, "{} is blocked", block.prefix);
        }
        for (number, block) in
            before.blocked_prefixes.iter().filter(|(number, _)| !next.blocked_prefixes.contains_key(number))
        {
            tracing::info!(
                number = format!("{number:016x}"),
                "the `tidegate block` entry for {} has expired or was removed",
                block.prefix
            );
        }
        state.active_lists = next;
        if snapshot != *addresses {
            self.address_snapshot.send_replace(Arc::new(snapshot));
        }
    }

    fn save(&self, lists: &AddressLists) -> Result<(), ListError> {
        let temp_path = self.file.with_extension("new");
        let write = || {
            self.file.parent().map_or(Ok(()), std::fs::create_dir_all)?;
            let mut file = std::fs::File::create(&temp_path)?;
            file.write_all(&serde_json::to_vec(lists)?)?;
            file.sync_all()?;
            std::fs::rename(&temp_path, &self.file)
        };
        write().map_err(|error| ListError::Refused(format!("cannot write {}: {error}", self.file.display())))
    }
}

/// Returns the part of a member's local state that it still has to propose: uncommitted unblocks, and
/// uncommitted blocks that have not expired or been removed. Only the cluster's founder keeps its uncommitted
/// address lists.
fn uncommitted_changes(local: &AddressLists, committed: &AddressLists, is_founder: bool) -> AddressLists {
    let (mut uncommitted, now) = (local.clone(), unix_ms());
    uncommitted.lists.retain(|name, _| is_founder && !committed.lists.contains_key(name));
    let is_not_unblocked = |number: &u64| !committed.removed_block_ids.contains(number);
    Arc::make_mut(&mut uncommitted.blocked_prefixes).retain(|number, it| {
        it.is_active_at(now) && !committed.blocked_prefixes.contains_key(number) && is_not_unblocked(number)
    });
    Arc::make_mut(&mut uncommitted.removed_block_ids).retain(is_not_unblocked);
    uncommitted
}

/// Merges the local and committed state, without expired or removed blocks.
fn merge_lists(local: &AddressLists, committed: &AddressLists, unix_ms: u64) -> AddressLists {
    let blocks =
        committed.blocked_prefixes.iter().filter(|(number, _)| !local.removed_block_ids.contains(number));
    let blocks = blocks.chain(local.blocked_prefixes.iter()).filter(|(_, block)| block.is_active_at(unix_ms));
    AddressLists {
        lists: local.lists.clone().into_iter().chain(committed.lists.clone()).collect(),
        blocked_prefixes: Arc::new(blocks.map(|(number, block)| (*number, block.clone())).collect()),
        removed_block_ids: committed.removed_block_ids.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_sync::cluster::lists::Block;

    fn block_change(number: u64, until_unix_ms: Option<u64>) -> ListChange {
        let (prefix, (why, by)) = (format!("192.0.2.{number}/32").parse().unwrap(), Default::default());
        ListChange::Block(
            number,
            Block { prefix, expires_unix_ms: until_unix_ms, reason: why, created_by: by, created_unix_ms: 0 },
        )
    }

    fn lists_from_changes(changes: &[ListChange]) -> AddressLists {
        changes.iter().try_fold(AddressLists::default(), |all, it| all.with_change(it, 0)).unwrap()
    }

    /// Fails if a restart loses a block, or if a corrupt file is treated as empty.
    #[test]
    fn local_blocks_survive_restart() {
        let temp_dir = crate::fake::create_temp_dir("lists");
        let directory = temp_dir.path().join("new");
        AddressListStore::open(&directory).unwrap().store_local_changes(&[block_change(1, None)]).unwrap();
        let addresses = AddressListStore::open(&directory).unwrap().subscribe_addresses().borrow().clone();
        assert!(addresses.blocked_addresses.contains(std::net::IpAddr::from([192, 0, 2, 1]).into()));
        std::fs::write(directory.join(FILE_NAME), "{").unwrap();
        assert!(AddressListStore::open(&directory).is_err_and(|why| why.contains("help:")));
    }

    /// Fails if blocking or unblocking waits for a quorum, if a block outlives its expiry, or if a node keeps
    /// proposing a committed change.
    #[test]
    fn uncommitted_changes_merge_with_committed_state() {
        let committed = lists_from_changes(&[
            block_change(1, None),
            block_change(2, None),
            block_change(3, Some(5)),
            ListChange::Unblock(6),
        ]);
        let local = lists_from_changes(&[
            ListChange::Unblock(2),
            block_change(4, None),
            block_change(1, None),
            block_change(6, None),
        ]);
        let uncommitted = uncommitted_changes(&local, &committed, false);
        assert_eq!(uncommitted, lists_from_changes(&[ListChange::Unblock(2), block_change(4, None)]));
        let active_blocks = |unix_ms| {
            merge_lists(&uncommitted, &committed, unix_ms)
                .blocked_prefixes
                .keys()
                .copied()
                .collect::<Vec<_>>()
        };
        assert_eq!((active_blocks(4), active_blocks(5)), (vec![1, 3, 4], vec![1, 4]));
    }
}
