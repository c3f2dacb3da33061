//! This node's active address lists and blocks: the cluster's committed state merged with local state.
//!
//! A standalone node stores everything locally. A cluster member stores only the changes that are waiting for
//! a quorum.
//!
//! A write can hang for as long as the disk does, so it runs on a thread of its own, and never under the state's lock.

use super::list_files::{ListFiles, write_copy_before_join};
use ipnet::IpNet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidegate_api::{ListVersion, format_count};
use tidegate_rules::{AddressListSnapshot, AddressRanges};
use tidegate_sync::cluster::NodeId;
use tidegate_sync::cluster::lists::{AddressLists, ListChange, ListEdit, ListLimitError};
use tidegate_sync::cluster::retired_addresses::RetiredAddresses;
use tidegate_sync::format::Format;
use tidegate_sync_net::blocking::run_blocking;
use tidegate_sync_net::cluster::LocalClusterMember;
use tidegate_util::{lock, unix_ms};
use tokio::sync::watch;
use tokio::task::spawn_blocking;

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
    FormatTooOld(String),
    #[error("{0}")]
    Refused(String),
}

/// The reason why the files may not hold the local state.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SaveError {
    #[error("{0}")]
    Failed(String),
    #[error("the disk of {} is not responding", .0.display())]
    Stalled(PathBuf),
}

#[derive(Default)]
struct AddressListState {
    local_lists: AddressLists,
    /// The cluster's committed state, or `None` on a standalone node. It is newer than this node's Raft state
    /// after [`AddressListStore::adopt_committed_lists`].
    committed_lists: Option<AddressLists>,
    /// The Raft index up to which this node has applied the cluster state.
    applied_index: u64,
    active_lists: AddressLists,
    /// True while other members have changes by operators that this node has missed.
    has_missed_changes: bool,
}

/// Stores the address lists and blocks, and publishes the active addresses.
pub(crate) struct AddressListStore {
    state: Mutex<AddressListState>,
    directory: PathBuf,
    /// Locked until a write ends, so that a stalled disk occupies only one thread.
    files: Arc<tokio::sync::Mutex<ListFiles>>,
    address_snapshot: watch::Sender<Arc<AddressListSnapshot>>,
}

impl AddressListStore {
    /// Loads the locally stored lists and blocks.
    ///
    /// # Errors
    /// Fails if the file exists but cannot be read or parsed. Without it, rules would permit traffic that
    /// they should deny.
    pub(crate) fn open(directory: &Path) -> Result<AddressListStore, String> {
        let (files, local_lists) = ListFiles::open(directory)?;
        let store = AddressListStore {
            state: Mutex::new(AddressListState { local_lists, ..AddressListState::default() }),
            directory: directory.to_owned(),
            files: Arc::new(files.into()),
            address_snapshot: watch::Sender::default(),
        };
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

    /// Returns the version of the active lists and blocks, for comparison with other members.
    pub(crate) fn version(&self) -> ListVersion {
        version_of(&lock(&self.state).active_lists)
    }

    /// Returns true while other members have changes by operators that this node has missed.
    pub(crate) fn has_missed_changes(&self) -> bool {
        lock(&self.state).has_missed_changes
    }

    pub(crate) fn set_missed_changes(&self, has_missed_changes: bool) {
        lock(&self.state).has_missed_changes = has_missed_changes;
    }

    /// Applies the cluster's committed state, discards the local changes that no longer need to be proposed
    /// (see [`uncommitted_changes`]), and expires blocks.
    pub(crate) fn reconcile_with_cluster(&self, cluster: Option<&LocalClusterMember>) {
        let mut state = lock(&self.state);
        if let Some(cluster) = cluster {
            let cluster_state = cluster.subscribe_state().borrow().clone();
            state.applied_index = cluster_state.applied_index;
            let committed: AddressLists = cluster_state.address_lists.clone();
            set_committed_lists(&mut state, committed, cluster.local_node_id() == FOUNDER_NODE_ID);
        }
        self.publish_active_lists(&mut state);
    }

    /// Activates committed lists that another member has provided. They stay active, in memory only, until this
    /// node's Raft state has caught up with them.
    pub(crate) fn adopt_committed_lists(&self, committed: AddressLists) {
        let mut state = lock(&self.state);
        set_committed_lists(&mut state, committed, true);
        self.publish_active_lists(&mut state);
    }

    /// Saves changes to the lists of a standalone node, and then applies them. On error, nothing changes.
    pub(crate) async fn store_list_changes(&self, changes: &[ListChange]) -> Result<(), ListError> {
        let mut files = self.files.clone().lock_owned().await;
        let (before, next) = run_blocking(|| {
            let state = lock(&self.state);
            local_lists_after(&state, changes).map(|next| (state.local_lists.clone(), next))
        })?;
        if next == before {
            return Ok(());
        }
        // Keep the files locked until the state has the changes, or another save would undo them.
        let saved = spawn_blocking(move || files.save(&next).map(|()| (files, next))).await;
        let (_files, next) = saved.unwrap_or_else(|e| Err(e.to_string())).map_err(ListError::Refused)?;
        run_blocking(|| {
            let mut state = lock(&self.state);
            // The blocks may have changed in the meantime.
            state.local_lists =
                if state.local_lists == before { next } else { local_lists_after(&state, changes)? };
            self.publish_active_lists(&mut state);
            Ok(())
        })
    }

    /// Adds and removes blocks on this node. The changes take effect at once, and [`AddressListStore::save`] saves them.
    pub(crate) fn store_block_changes(&self, changes: &[ListChange]) -> Result<(), ListError> {
        let mut state = lock(&self.state);
        let mut next: AddressLists = local_lists_after(&state, changes)?;
        if let Some(committed) = &state.committed_lists {
            // A member whose Raft store has failed keeps sending blocks that the cluster has since removed.
            next = uncommitted_changes(&next, committed, true);
        }
        state.local_lists = next;
        self.publish_active_lists(&mut state);
        Ok(())
    }

    /// Saves the local state if it has changed. After `timeout`, a write that has begun continues in the background.
    pub(crate) async fn save(&self, timeout: Duration) -> Result<(), SaveError> {
        let written = async {
            let mut files = self.files.clone().lock_owned().await;
            let lists: AddressLists = lock(&self.state).local_lists.clone();
            spawn_blocking(move || files.catch_up(&lists)).await.unwrap_or_else(|e| Err(e.to_string()))
        };
        match tokio::time::timeout(timeout, written).await {
            Ok(result) => result.map_err(SaveError::Failed),
            Err(_) => Err(SaveError::Stalled(self.directory.clone())),
        }
    }

    /// Describes a standalone node's lists that have entries, and its permanent blocks. Returns `None` if it has
    /// neither. Blocks that expire do not count, because fail2ban adds them on any new machine.
    pub(crate) fn describe_lasting_entries(&self) -> Option<String> {
        let active: AddressLists = self.active_lists();
        let mut parts: Vec<String> = active.lists.keys().map(|name| format!("list {name}")).collect();
        let blocks: usize =
            active.blocked_prefixes.values().filter(|it| it.expires_unix_ms.is_none()).count();
        parts.extend((blocks > 0).then(|| format_count(blocks as u64, "permanent block")));
        (!parts.is_empty()).then(|| parts.join(", "))
    }

    /// Saves a copy of a standalone node's lists and blocks, and returns its path, unless there are none.
    pub(crate) fn save_copy_before_join(&self) -> Result<Option<PathBuf>, String> {
        let active: AddressLists = self.active_lists();
        if active.lists.is_empty() && active.blocked_prefixes.is_empty() {
            return Ok(None);
        }
        run_blocking(|| write_copy_before_join(&self.directory, &active)).map(Some)
    }

    /// Discards the blocks of a node that is joining a cluster, so that they do not become the cluster's.
    /// Returns their prefixes. The next reconciliation discards the node's lists, and activates the result.
    pub(crate) fn discard_standalone_blocks(&self) -> Vec<IpNet> {
        let mut state = lock(&self.state);
        let blocked: Vec<IpNet> = state.active_lists.blocked_prefixes.values().map(|it| it.prefix).collect();
        let lists = state.local_lists.lists.clone();
        state.local_lists = AddressLists { lists, ..AddressLists::default() };
        blocked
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
        let retired_addresses = next.retired_addresses.by_list.iter().map(|(name, hosts)| {
            let is_same: bool =
                before.retired_addresses.by_list.get(name).is_some_and(|it| Arc::ptr_eq(it, hosts));
            let new_ranges = || {
                let prefixes: Vec<IpNet> = hosts.values().flatten().map(|ip| IpNet::from(*ip)).collect();
                Arc::new(AddressRanges::from_prefixes(&prefixes))
            };
            let same = addresses.retired_addresses.get(name).filter(|_| is_same).cloned();
            (name.clone(), same.unwrap_or_else(new_ranges))
        });
        let snapshot = AddressListSnapshot {
            lists: lists.collect(),
            retired_addresses: retired_addresses.collect(),
            blocked_addresses,
            raft_index: addresses.raft_index,
        };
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
            // Adopted lists are newer than the applied state.
            let last_change: u64 = state.committed_lists.as_ref().map_or(0, |it| it.change_indices.newest());
            let raft_index: u64 = state.applied_index.max(last_change);
            self.address_snapshot.send_replace(Arc::new(AddressListSnapshot { raft_index, ..snapshot }));
        }
    }
}

fn set_committed_lists(state: &mut AddressListState, committed: AddressLists, keeps_lists: bool) {
    let is_newer = |known: &AddressLists| known.change_indices.newest() > committed.change_indices.newest();
    let committed: AddressLists = state.committed_lists.take().filter(is_newer).unwrap_or(committed);
    state.local_lists = uncommitted_changes(&state.local_lists, &committed, keeps_lists);
    state.committed_lists = Some(committed);
}

/// Returns the version of `lists`, without the blocks that have expired.
pub(crate) fn version_of(lists: &AddressLists) -> ListVersion {
    let now: u64 = unix_ms();
    let active_blocks = lists.blocked_prefixes.iter().filter(|(_, block)| block.is_active_at(now));
    ListVersion {
        change_indices: lists.change_indices,
        block_digest: active_blocks.fold(0, |digest, (id, _)| digest ^ id),
    }
}

/// Returns the local state with `changes` applied. Fails if it would exceed a limit, alone or together with the
/// committed entries.
fn local_lists_after(
    state: &AddressListState,
    changes: &[ListChange],
) -> Result<AddressLists, ListLimitError> {
    let now: u64 = unix_ms();
    let apply = |lists: &AddressLists| {
        changes.iter().try_fold(lists.clone(), |all, it| all.with_change(it, now, Format::NEWEST))
    };
    apply(&state.active_lists)?;
    apply(&state.local_lists)
}

/// Returns the part of a member's local state that it still has to propose: uncommitted unblocks, and
/// uncommitted blocks that have not expired or been removed. Uncommitted address lists are kept only if
/// `keeps_lists` is true, as it is on the cluster's founder.
fn uncommitted_changes(local: &AddressLists, committed: &AddressLists, keeps_lists: bool) -> AddressLists {
    let (mut uncommitted, now) = (local.clone(), unix_ms());
    uncommitted.lists.retain(|name, _| keeps_lists && !committed.lists.contains_key(name));
    uncommitted.retired_addresses.by_list.retain(|name, _| uncommitted.lists.contains_key(name));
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
    let mut retired_addresses: RetiredAddresses = local.retired_addresses.clone();
    retired_addresses.by_list.extend(committed.retired_addresses.by_list.clone());
    AddressLists {
        retired_addresses,
        change_indices: committed.change_indices,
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
        changes
            .iter()
            .try_fold(AddressLists::default(), |all, it| all.with_change(it, 0, Format::NEWEST))
            .unwrap()
    }

    /// Fails if a restart loses a block, or if a corrupt file is treated as empty.
    #[tokio::test]
    async fn local_blocks_survive_restart() {
        let temp_dir = crate::fake::create_temp_dir("lists");
        let directory = temp_dir.path().join("new");
        let store = AddressListStore::open(&directory).unwrap();
        store.store_block_changes(&[block_change(1, None)]).unwrap();
        store.save(Duration::MAX).await.unwrap();
        let addresses = AddressListStore::open(&directory).unwrap().subscribe_addresses().borrow().clone();
        assert!(addresses.blocked_addresses.contains(std::net::IpAddr::from([192, 0, 2, 1]).into()));
        std::fs::write(directory.join("lists.json"), "{").unwrap();
        assert!(AddressListStore::open(&directory).is_err_and(|why| why.contains("help:")));
    }

    /// Fails if a ban by fail2ban stops an unattended join, or if a permanent block does not.
    #[test]
    fn only_permanent_blocks_stop_a_join() {
        let directory = crate::fake::create_temp_dir("lists");
        let store = AddressListStore::open(directory.path()).unwrap();
        store.store_block_changes(&[block_change(1, Some(unix_ms() + 600_000))]).unwrap();
        assert_eq!(store.describe_lasting_entries(), None);
        store.store_block_changes(&[block_change(2, None)]).unwrap();
        assert_eq!(store.describe_lasting_entries().as_deref(), Some("1 permanent block"));
    }

    fn active_block_ids(store: &AddressListStore) -> Vec<u64> {
        store.active_lists().blocked_prefixes.keys().copied().collect()
    }

    /// Fails if a block needs a writable disk, if the failure is hidden, or if the block is not saved later.
    #[tokio::test]
    async fn unsaved_block_is_enforced_and_saved_later() {
        let directory = crate::fake::create_temp_dir("lists");
        let store = AddressListStore::open(directory.path()).unwrap();
        let obstacle = tidegate_util::files::temporary_path(&directory.path().join("lists.json"));
        std::fs::create_dir(&obstacle).unwrap();
        store.store_block_changes(&[block_change(1, None)]).unwrap();
        assert_eq!(active_block_ids(&store), [1]);
        assert!(
            store.save(Duration::MAX).await.is_err_and(|error| error.to_string().contains("cannot write"))
        );
        std::fs::remove_dir(obstacle).unwrap();
        assert_eq!(store.save(Duration::MAX).await, Ok(()));
        assert_eq!(active_block_ids(&AddressListStore::open(directory.path()).unwrap()), [1]);
    }

    /// Fails if a list edit takes effect although it was not saved, or if it undoes a block that overtakes it.
    #[tokio::test]
    async fn list_edit_is_saved_before_it_takes_effect() {
        let directory = crate::fake::create_temp_dir("lists");
        let store = AddressListStore::open(directory.path()).unwrap();
        let (prefixes, hosts) = (vec!["198.51.100.0/24".parse().unwrap()], Vec::new());
        let edit = [ListChange::Edit { list: "bad".to_owned(), edit: ListEdit::Add, prefixes, hosts }];
        let obstacle = tidegate_util::files::temporary_path(&directory.path().join("lists.json"));
        std::fs::create_dir(&obstacle).unwrap();
        assert!(store.store_list_changes(&edit).await.is_err() && store.active_lists().lists.is_empty());
        assert_eq!(store.save(Duration::MAX).await, Ok(()), "nothing is unsaved");
        std::fs::remove_dir(obstacle).unwrap();
        let block = async { store.store_block_changes(&[block_change(1, None)]) };
        let (edited, blocked) = tokio::join!(store.store_list_changes(&edit), block);
        assert!(edited.is_ok() && blocked.is_ok() && store.save(Duration::MAX).await.is_ok());
        let reopened = AddressListStore::open(directory.path()).unwrap();
        assert_eq!((active_block_ids(&reopened), reopened.active_lists().lists.len()), (vec![1], 1));
    }

    /// Fails if older committed lists replace newer ones, or if a peer can restore a removed block.
    #[test]
    fn stale_state_does_not_restore_a_block() {
        let directory = crate::fake::create_temp_dir("lists");
        let store = AddressListStore::open(directory.path()).unwrap();
        let mut newer = lists_from_changes(&[ListChange::Unblock(1), block_change(2, None)]);
        newer.change_indices.last_block_change = 9;
        store.adopt_committed_lists(newer);
        store.adopt_committed_lists(lists_from_changes(&[block_change(1, None)]));
        store.store_block_changes(&[block_change(1, None)]).unwrap();
        assert_eq!(active_block_ids(&store), [2]);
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
