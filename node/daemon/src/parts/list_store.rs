//! This node's active address lists and blocks: the cluster's committed state merged with local state.
//!
//! A standalone node stores everything locally. A cluster member stores only the changes that are waiting for
//! a quorum.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use tidegate_api::lock;
use tidegate_api::moment::unix_ms;
use tidegate_rules::{AddressRanges, ListedAddresses};
use tidegate_sync::cluster::NodeId;
use tidegate_sync::cluster::lists::{AddressLists, ListChange, ListEdit, ListsFull};
use tidegate_sync_net::cluster::Cluster;
use tokio::sync::watch;

/// File name in the cluster directory.
const FILE: &str = "lists.json";
/// The node that created the cluster. Its lists become the cluster's, as its policy does.
const FOUNDER: NodeId = NodeId(1);

/// An error from changing an address list or block.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum ListError {
    #[error(transparent)]
    Full(#[from] ListsFull),
    #[error("{0}")]
    NoQuorum(String),
    #[error("{0}")]
    Refused(String),
}

#[derive(Default)]
struct Known {
    own: AddressLists,
    /// The cluster's committed state, or `None` on a standalone node.
    agreed: Option<AddressLists>,
    in_force: AddressLists,
}

/// Stores the address lists and blocks, and publishes the active addresses.
pub(crate) struct ListStore {
    file: PathBuf,
    known: Mutex<Known>,
    addresses: watch::Sender<Arc<ListedAddresses>>,
}

impl ListStore {
    /// Loads the locally stored lists and blocks.
    ///
    /// # Errors
    /// Fails if the file exists but cannot be read or parsed. Without it, rules would permit traffic that
    /// they should deny.
    pub(crate) fn open(directory: &Path) -> Result<ListStore, String> {
        let file = directory.join(FILE);
        let own = match std::fs::read(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(AddressLists::default()),
            Err(error) => Err(error.to_string()),
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(|error| error.to_string()),
        };
        let own = own.map_err(|why| {
            let help =
                "restore the file from a backup, or delete it. If you delete it, the address lists and \
                 blocked addresses in it are lost";
            format!("cannot read {}: {why}\n  help: {help}", file.display())
        })?;
        let known = Mutex::new(Known { own, ..Known::default() });
        let store = ListStore { file, known, addresses: watch::Sender::default() };
        store.follow(None);
        Ok(store)
    }

    /// Returns the active lists and blocks.
    pub(crate) fn in_force(&self) -> AddressLists {
        lock(&self.known).in_force.clone()
    }

    /// Subscribes to the active addresses, in the form that rules match against.
    pub(crate) fn addresses(&self) -> watch::Receiver<Arc<ListedAddresses>> {
        self.addresses.subscribe()
    }

    /// Returns true if the block with this number is committed, or if the node is standalone.
    pub(crate) fn is_agreed(&self, number: u64) -> bool {
        lock(&self.known).agreed.as_ref().is_none_or(|agreed| agreed.blocks.contains_key(&number))
    }

    /// Applies the cluster's committed state, discards the local changes that no longer need to be proposed
    /// (see `not_agreed`), and expires blocks.
    pub(crate) fn follow(&self, cluster: Option<&Cluster>) {
        let mut known = lock(&self.known);
        if let Some(cluster) = cluster {
            let agreed = cluster.state().borrow().lists.clone();
            let rest = not_agreed(&known.own, &agreed, cluster.id() == FOUNDER);
            if rest != known.own {
                if let Err(error) = self.write(&rest) {
                    tracing::warn!("{error}");
                }
                known.own = rest;
            }
            known.agreed = Some(agreed);
        }
        self.put_in_force(&mut known);
    }

    /// Applies changes locally and saves them to disk. On error, nothing changes.
    pub(crate) fn keep(&self, changes: &[ListChange]) -> Result<(), ListError> {
        let (mut known, now) = (lock(&self.known), unix_ms());
        // Check that the changes also stay within the size limits when combined with the committed entries.
        changes.iter().try_fold(known.in_force.clone(), |lists, it| lists.after(it, now))?;
        let next = changes.iter().try_fold(known.own.clone(), |lists, it| lists.after(it, now))?;
        if next != known.own {
            self.write(&next)?;
            known.own = next;
            self.put_in_force(&mut known);
        }
        Ok(())
    }

    /// Returns the local changes that a member still has to propose.
    pub(crate) fn pending(&self) -> Vec<ListChange> {
        let own = lock(&self.known).own.clone();
        let lists = own.lists.iter().map(|(name, entries)| ListChange::Edit {
            list: name.clone(),
            edit: ListEdit::Add,
            prefixes: entries.prefixes.clone(),
            hosts: entries.hosts.keys().cloned().collect(),
        });
        let blocks = own.blocks.iter().map(|(number, block)| ListChange::Block(*number, block.clone()));
        own.ended.iter().copied().map(ListChange::Unblock).chain(blocks).chain(lists).collect()
    }

    fn put_in_force(&self, known: &mut Known) {
        let next = together(&known.own, known.agreed.as_ref().unwrap_or(&AddressLists::default()), unix_ms());
        let (before, addresses) = (&known.in_force, self.addresses.borrow().clone());
        // Reuse the `Arc` of an unchanged list. This avoids sorting it again, and workers detect changes by
        // pointer identity.
        let lists = next.lists.iter().map(|(name, entries)| {
            let is_same = before.lists.get(name).is_some_and(|it| Arc::ptr_eq(it, entries));
            let same = addresses.lists.get(name).filter(|_| is_same).cloned();
            (name.clone(), same.unwrap_or_else(|| Arc::new(AddressRanges::of(&entries.addresses()))))
        });
        let blocked = match next.blocks == before.blocks {
            true => addresses.blocked.clone(),
            false => {
                Arc::new(AddressRanges::of(&next.blocks.values().map(|it| it.prefix).collect::<Vec<_>>()))
            }
        };
        let listed = ListedAddresses { lists: lists.collect(), blocked };
        for (number, block) in next.blocks.iter().filter(|(number, _)| !before.blocks.contains_key(number)) {
            let number = format!("{number:016x}");
            tracing::info!(number, by = block.by, why = block.why, "{} is blocked", block.prefix);
        }
        for (number, block) in before.blocks.iter().filter(|(number, _)| !next.blocks.contains_key(number)) {
            tracing::info!(
                number = format!("{number:016x}"),
                "the `tidegate block` entry for {} has expired or was removed",
                block.prefix
            );
        }
        known.in_force = next;
        if listed != *addresses {
            self.addresses.send_replace(Arc::new(listed));
        }
    }

    fn write(&self, lists: &AddressLists) -> Result<(), ListError> {
        let new = self.file.with_extension("new");
        let write = || {
            self.file.parent().map_or(Ok(()), std::fs::create_dir_all)?;
            let mut file = std::fs::File::create(&new)?;
            file.write_all(&serde_json::to_vec(lists)?)?;
            file.sync_all()?;
            std::fs::rename(&new, &self.file)
        };
        write().map_err(|error| ListError::Refused(format!("cannot write {}: {error}", self.file.display())))
    }
}

/// Returns the part of a member's local state that it still has to propose: uncommitted unblocks, and
/// uncommitted blocks that have not expired or been removed. Only the cluster's founder keeps its uncommitted
/// address lists.
fn not_agreed(own: &AddressLists, agreed: &AddressLists, is_founder: bool) -> AddressLists {
    let (mut rest, now) = (own.clone(), unix_ms());
    rest.lists.retain(|name, _| is_founder && !agreed.lists.contains_key(name));
    let is_open = |number: &u64| !agreed.ended.contains(number);
    Arc::make_mut(&mut rest.blocks)
        .retain(|number, it| it.holds_at(now) && !agreed.blocks.contains_key(number) && is_open(number));
    Arc::make_mut(&mut rest.ended).retain(is_open);
    rest
}

/// Merges the local and committed state, without expired or removed blocks.
fn together(own: &AddressLists, agreed: &AddressLists, unix_ms: u64) -> AddressLists {
    let blocks = agreed.blocks.iter().filter(|(number, _)| !own.ended.contains(number));
    let blocks = blocks.chain(own.blocks.iter()).filter(|(_, block)| block.holds_at(unix_ms));
    AddressLists {
        lists: own.lists.clone().into_iter().chain(agreed.lists.clone()).collect(),
        blocks: Arc::new(blocks.map(|(number, block)| (*number, block.clone())).collect()),
        ended: agreed.ended.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_sync::cluster::lists::Block;

    fn block(number: u64, until_unix_ms: Option<u64>) -> ListChange {
        let (prefix, (why, by)) = (format!("192.0.2.{number}/32").parse().unwrap(), Default::default());
        ListChange::Block(number, Block { prefix, until_unix_ms, why, by, at_unix_ms: 0 })
    }

    fn lists(changes: &[ListChange]) -> AddressLists {
        changes.iter().try_fold(AddressLists::default(), |all, it| all.after(it, 0)).unwrap()
    }

    /// Fails if a restart loses a block, or if a corrupt file is treated as empty.
    #[test]
    fn what_a_node_keeps_is_in_force_after_its_restart() {
        let directory = crate::fake::folder("lists").join("new");
        ListStore::open(&directory).unwrap().keep(&[block(1, None)]).unwrap();
        let addresses = ListStore::open(&directory).unwrap().addresses().borrow().clone();
        assert!(addresses.blocked.holds(std::net::IpAddr::from([192, 0, 2, 1]).into()));
        std::fs::write(directory.join(FILE), "{").unwrap();
        assert!(ListStore::open(&directory).is_err_and(|why| why.contains("help:")));
    }

    /// Fails if blocking or unblocking waits for a quorum, if a block outlives its expiry, or if a node keeps
    /// proposing a committed change.
    #[test]
    fn what_waits_for_a_quorum_counts_beside_what_is_agreed() {
        let agreed = lists(&[block(1, None), block(2, None), block(3, Some(5)), ListChange::Unblock(6)]);
        let own = lists(&[ListChange::Unblock(2), block(4, None), block(1, None), block(6, None)]);
        let rest = not_agreed(&own, &agreed, false);
        assert_eq!(rest, lists(&[ListChange::Unblock(2), block(4, None)]));
        let in_force = |unix_ms| together(&rest, &agreed, unix_ms).blocks.keys().copied().collect::<Vec<_>>();
        assert_eq!((in_force(4), in_force(5)), (vec![1, 3, 4], vec![1, 4]));
    }
}
