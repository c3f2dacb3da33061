//! What address lists hold, and what is blocked. It changes often, and apart from the policy.

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;

/// Most prefixes of all lists together.
pub const PREFIXES_MAX: usize = 262_144;
/// Most host names of all lists together.
pub const HOSTS_MAX: usize = 1_024;
/// Most addresses of a host name.
pub const HOST_ADDRESSES_MAX: usize = 256;
/// Most blocks.
pub const BLOCKS_MAX: usize = 4_096;
/// Ended blocks that are remembered, so that a node that was cut off does not bring one back.
const ENDED_MAX: usize = 2 * BLOCKS_MAX;

/// The addresses of a host name, each with the Unix time in ms since when DNS names it no more.
pub type HostAddresses = BTreeMap<IpAddr, Option<u64>>;

/// What one list holds.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ListEntries {
    /// Sorted, each once.
    pub prefixes: Vec<IpNet>,
    /// By name, in lower case.
    pub hosts: BTreeMap<String, HostAddresses>,
}

/// Nothing may come from a prefix, or go to it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Block {
    /// The addresses.
    pub prefix: IpNet,
    /// Unix time in ms; `None`: until somebody ends it.
    pub until_unix_ms: Option<u64>,
    /// What the operator said.
    pub why: String,
    /// Who that was.
    pub by: String,
    /// When: Unix time in ms.
    pub at_unix_ms: u64,
}

/// What is done with entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ListEdit {
    /// They join those that are there.
    Add,
    /// They leave.
    Remove,
    /// They are all that there is.
    Replace,
}

/// One change.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ListChange {
    /// Of a list's entries.
    Edit {
        /// Its name.
        list: String,
        /// What is done.
        edit: ListEdit,
        /// With these.
        prefixes: Vec<IpNet>,
        /// And with these.
        hosts: Vec<String>,
    },
    /// A host name has these addresses now.
    Resolved {
        /// Its list.
        list: String,
        /// The name.
        host: String,
        /// All of them.
        addresses: HostAddresses,
    },
    /// A block begins, under a number that was drawn at random: any node may make one, also without a quorum.
    Block(u64, Block),
    /// The block of that number ends, also if it is not known yet.
    Unblock(u64),
}

/// A limit would be passed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum ListsFull {
    /// [`PREFIXES_MAX`].
    #[error(
        "all lists together hold at most {PREFIXES_MAX} prefixes: join neighbouring ones, or empty a list"
    )]
    Prefixes,
    /// [`HOSTS_MAX`].
    #[error("all lists together hold at most {HOSTS_MAX} host names: remove some")]
    Hosts,
    /// [`BLOCKS_MAX`].
    #[error(
        "there are {BLOCKS_MAX} blocks, which is the most: end some, or put many addresses into an [[address_list]]"
    )]
    Blocks,
}

/// All lists and blocks. A copy is cheap.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct AddressLists {
    /// By name; an empty one is not here.
    pub lists: BTreeMap<String, Arc<ListEntries>>,
    /// By number. Some may be over by their time.
    pub blocks: Arc<BTreeMap<u64, Block>>,
    /// Numbers of blocks that somebody has ended, the oldest first.
    pub ended: Arc<VecDeque<u64>>,
}

impl Block {
    /// Whether its time is not over.
    pub fn holds_at(&self, unix_ms: u64) -> bool {
        self.until_unix_ms.is_none_or(|until| unix_ms < until)
    }
}

impl ListEntries {
    /// How many there are.
    pub fn count(&self) -> usize {
        self.prefixes.len() + self.hosts.len()
    }

    /// Its prefixes, and the addresses of its names.
    pub fn addresses(&self) -> Vec<IpNet> {
        let of_hosts = self.hosts.values().flat_map(BTreeMap::keys).map(|ip| IpNet::from(*ip));
        self.prefixes.iter().copied().chain(of_hosts).collect()
    }

    /// An entry that holds an address, for people.
    pub fn entry_of(&self, address: IpAddr) -> Option<String> {
        let host = self.hosts.iter().find(|(_, addresses)| addresses.contains_key(&address));
        let prefix = || self.prefixes.iter().rfind(|prefix| prefix.contains(&address)).map(IpNet::to_string);
        host.map(|(name, _)| name.clone()).or_else(prefix)
    }

    fn edit(&mut self, edit: ListEdit, prefixes: &[IpNet], hosts: &[String]) {
        let mut named = prefixes.to_vec();
        named.sort_unstable();
        named.dedup();
        match edit {
            ListEdit::Remove => {
                self.prefixes.retain(|prefix| named.binary_search(prefix).is_err());
                return hosts.iter().for_each(|host| drop(self.hosts.remove(host)));
            }
            ListEdit::Add => {
                self.prefixes.extend(named);
                // It merges the two runs.
                self.prefixes.sort();
                self.prefixes.dedup();
            }
            ListEdit::Replace => {
                self.prefixes = named;
                self.hosts.retain(|host, _| hosts.contains(host));
            }
        }
        hosts.iter().for_each(|host| _ = self.hosts.entry(host.clone()).or_default());
    }
}

impl AddressLists {
    /// The same after a change at that time. What does not change is shared.
    ///
    /// # Errors
    /// There is no room.
    pub fn after(&self, change: &ListChange, unix_ms: u64) -> Result<AddressLists, ListsFull> {
        let mut next = self.clone();
        match change {
            ListChange::Edit { list, edit, prefixes, hosts } => {
                if hosts.len() > HOSTS_MAX {
                    return Err(ListsFull::Hosts);
                }
                next.change_list(list, |entries| entries.edit(*edit, prefixes, hosts));
            }
            ListChange::Resolved { list, host, addresses } => next.change_list(list, |entries| {
                if let Some(known) = entries.hosts.get_mut(host) {
                    *known =
                        addresses.iter().take(HOST_ADDRESSES_MAX).map(|(ip, gone)| (*ip, *gone)).collect();
                }
            }),
            ListChange::Block(number, _) | ListChange::Unblock(number) if self.ended.contains(number) => {}
            ListChange::Block(number, block) => {
                let blocks = Arc::make_mut(&mut next.blocks);
                blocks.insert(*number, block.clone());
                blocks.retain(|_, block| block.holds_at(unix_ms));
            }
            ListChange::Unblock(number) => {
                Arc::make_mut(&mut next.blocks).remove(number);
                let ended = Arc::make_mut(&mut next.ended);
                ended.push_back(*number);
                ended.drain(..ended.len().saturating_sub(ENDED_MAX));
            }
        }
        let sum =
            |count: fn(&ListEntries) -> usize| next.lists.values().map(|list| count(list)).sum::<usize>();
        match () {
            () if sum(|list| list.prefixes.len()) > PREFIXES_MAX => Err(ListsFull::Prefixes),
            () if sum(|list| list.hosts.len()) > HOSTS_MAX => Err(ListsFull::Hosts),
            () if next.blocks.len() > BLOCKS_MAX => Err(ListsFull::Blocks),
            () => Ok(next),
        }
    }

    fn change_list(&mut self, name: &str, change: impl FnOnce(&mut ListEntries)) {
        let before = self.lists.get(name).cloned().unwrap_or_default();
        let mut entries = ListEntries::clone(&before);
        change(&mut entries);
        if entries.count() == 0 {
            self.lists.remove(name);
        } else if entries != *before {
            self.lists.insert(name.to_owned(), Arc::new(entries));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn edit(edit: ListEdit, prefixes: &[&str], hosts: &[&str]) -> ListChange {
        let prefixes = prefixes.iter().map(|it| it.parse().unwrap()).collect();
        ListChange::Edit {
            list: "x".into(),
            edit,
            prefixes,
            hosts: hosts.iter().map(|it| (*it).into()).collect(),
        }
    }

    fn after(lists: &AddressLists, change: &ListChange) -> AddressLists {
        lists.after(change, 0).unwrap()
    }

    /// Red when the same content counts as a change, or a name loses its addresses because its list is written anew.
    #[test]
    fn entries_come_and_go_and_names_keep_their_addresses() {
        let both = edit(ListEdit::Replace, &["10.0.2.0/24", "10.0.1.0/24", "10.0.2.0/24"], &["a.example"]);
        let addresses = HostAddresses::from([([192, 0, 2, 1].into(), None)]);
        let resolved = ListChange::Resolved { list: "x".into(), host: "a.example".into(), addresses };
        let lists = after(&after(&AddressLists::default(), &both), &resolved);
        assert_eq!((lists.lists["x"].count(), lists.lists["x"].addresses().len()), (3, 3));
        assert_eq!(lists.lists["x"].entry_of([192, 0, 2, 1].into()).as_deref(), Some("a.example"));
        for same in
            [both, edit(ListEdit::Add, &["10.0.1.0/24"], &[]), edit(ListEdit::Remove, &["10.0.1.0/25"], &[])]
        {
            assert!(Arc::ptr_eq(&after(&lists, &same).lists["x"], &lists.lists["x"]), "{same:?}");
        }
        let empty = after(&lists, &edit(ListEdit::Remove, &["10.0.1.0/24", "10.0.2.0/24"], &["a.example"]));
        assert_eq!(after(&empty, &resolved), AddressLists::default(), "a late answer brings nothing back");
    }

    /// Red when a node that was cut off brings back a block that was ended, or `unblock` ends one that it did not know.
    #[test]
    fn a_block_ends_by_its_number_in_any_order() {
        let block = |number, until_unix_ms| {
            let (why, by) = Default::default();
            ListChange::Block(
                number,
                Block { prefix: "10.0.0.1/32".parse().unwrap(), until_unix_ms, why, by, at_unix_ms: 0 },
            )
        };
        let numbers = |changes: &[ListChange], unix_ms| {
            let all = changes.iter().try_fold(AddressLists::default(), |all, it| all.after(it, unix_ms));
            all.map(|all| all.blocks.keys().copied().collect::<Vec<_>>())
        };
        assert_eq!(
            numbers(&[block(1, None), block(2, None), ListChange::Unblock(1), block(1, None)], 0),
            Ok(vec![2])
        );
        assert_eq!(numbers(&[ListChange::Unblock(1), block(1, None)], 0), Ok(vec![]));
        assert_eq!(numbers(&[block(1, Some(5)), block(2, Some(6))], 5), Ok(vec![2]));
    }

    /// Red when lists grow without a bound.
    #[test]
    fn a_change_beyond_the_limits_is_refused() {
        let prefixes = (0..=PREFIXES_MAX as u32).map(|n| IpAddr::from(n.to_be_bytes()).into()).collect();
        let many = ListChange::Edit { list: "x".into(), edit: ListEdit::Add, prefixes, hosts: Vec::new() };
        assert_eq!(AddressLists::default().after(&many, 0), Err(ListsFull::Prefixes));
    }
}
