//! The contents of the address lists, and the blocked addresses. They change often and independently of the
//! policy.

use super::retired_addresses::RetiredAddresses;
use crate::format::Format;
use ipnet::IpNet;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use tidegate_rules::TEMPORARY_LIST_PREFIX;

/// Maximum number of prefixes in all lists combined.
pub const TOTAL_LIST_PREFIXES_MAX: usize = 1_048_576;
/// The same limit in stored entries before format 9.
const OLDER_TOTAL_PREFIXES_MAX: usize = 262_144;
/// Maximum number of prefixes in one list, which must fit into one Raft log entry.
pub const LIST_PREFIXES_MAX: usize = 400_000;
/// Maximum number of host names in all lists combined.
pub const TOTAL_HOST_NAMES_MAX: usize = 1_024;
/// Maximum number of addresses per host name.
pub const ADDRESSES_PER_HOSTNAME_MAX: usize = 256;
/// Maximum number of blocks, each of which blocks one prefix.
pub const BLOCKED_PREFIXES_MAX: usize = 4_096;
/// Maximum number of tombstones for unblocked prefixes. They prevent a node that was partitioned from
/// restoring a block that has been removed.
const UNBLOCK_TOMBSTONES_MAX: usize = 2 * BLOCKED_PREFIXES_MAX;

/// The addresses of a host name. Each maps to the Unix time in milliseconds at which DNS stopped returning
/// it, or to `None` if it is current.
pub type AddressesOfHostName = BTreeMap<IpAddr, Option<u64>>;

/// The contents of one address list.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ListEntries {
    /// Sorted and deduplicated.
    pub prefixes: Vec<IpNet>,
    /// The resolved addresses, keyed by lower-case host name.
    pub hosts: BTreeMap<String, AddressesOfHostName>,
}

/// A block on all traffic from or to a prefix.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Block {
    pub prefix: IpNet,
    /// Expiry as Unix time in milliseconds. If `None`, the block lasts until it is removed.
    #[serde(rename = "until_unix_ms")]
    pub expires_unix_ms: Option<u64>,
    /// The reason that the operator gave.
    #[serde(rename = "why")]
    pub reason: String,
    /// The operator who created the block.
    #[serde(rename = "by")]
    pub created_by: String,
    /// Creation time as Unix time in milliseconds.
    #[serde(rename = "at_unix_ms")]
    pub created_unix_ms: u64,
}

/// The operation that an edit performs on an address list.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ListEdit {
    /// Adds the given entries.
    Add,
    /// Removes the given entries.
    Remove,
    /// Replaces all entries with the given ones.
    Replace,
}

/// One change to the address lists or the blocked prefixes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ListChange {
    /// Edits the entries of a list.
    Edit {
        /// Name of the list.
        list: String,
        edit: ListEdit,
        prefixes: Vec<IpNet>,
        hosts: Vec<String>,
    },
    /// Replaces the resolved addresses of a host name. Ignored if the list no longer contains the name.
    #[serde(rename = "Resolved")]
    SetResolvedAddresses {
        /// Name of the list.
        list: String,
        host: String,
        addresses: AddressesOfHostName,
    },
    /// Adds a block with the given ID, unless that ID has already been unblocked, and prunes expired blocks.
    /// IDs are random so that any node can create a block, even without quorum.
    Block(u64, Block),
    /// Removes the block with the given ID. This also works if the block itself arrives later.
    Unblock(u64),
    /// Discards these [retired addresses](RetiredAddresses), which no session uses any more.
    ForgetRetiredAddresses(Vec<IpAddr>),
}

/// The Raft log indices of the last changes that operators made. DNS refreshes do not count.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct OperatorChangeIndices {
    /// The last edit of a list, or 0 if there has been none.
    pub last_edit: u64,
    /// The last block or unblock, or 0 if there has been none.
    pub last_block_change: u64,
}

impl OperatorChangeIndices {
    /// Returns the index of the last change of either kind.
    pub fn newest(self) -> u64 {
        self.last_edit.max(self.last_block_change)
    }

    /// Records that `change` was applied at the log index `index`.
    pub(super) fn record(&mut self, change: &ListChange, index: u64) {
        match change {
            ListChange::Edit { .. } => self.last_edit = index,
            ListChange::Block(..) | ListChange::Unblock(_) => self.last_block_change = index,
            ListChange::SetResolvedAddresses { .. } | ListChange::ForgetRetiredAddresses(_) => {}
        }
    }
}

/// The error for a change that would exceed a limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum ListLimitError {
    /// A stored entry before format 9 would exceed the total number of prefixes.
    #[error(
        "all lists together hold at most {OLDER_TOTAL_PREFIXES_MAX} prefixes: join neighbouring ones, or empty a list"
    )]
    #[serde(rename = "Prefixes")]
    TooManyPrefixesForFormat,
    /// The change would exceed [`TOTAL_HOST_NAMES_MAX`].
    #[error("all lists together hold at most {TOTAL_HOST_NAMES_MAX} host names: remove some")]
    #[serde(rename = "Hosts")]
    TooManyHostNames,
    /// The change would exceed [`BLOCKED_PREFIXES_MAX`].
    #[error(
        "there are {BLOCKED_PREFIXES_MAX} blocks, which is the most: end some, or put many addresses into an [[address_list]]"
    )]
    #[serde(rename = "Blocks")]
    TooManyBlockedPrefixes,
    /// The change would exceed [`TOTAL_LIST_PREFIXES_MAX`].
    #[error(
        "the address lists can hold {TOTAL_LIST_PREFIXES_MAX} prefixes in total; shorten or empty a list"
    )]
    TooManyPrefixes,
    /// The change would exceed [`LIST_PREFIXES_MAX`].
    #[error("one address list can hold {LIST_PREFIXES_MAX} prefixes; split the entries between two lists")]
    ListTooLarge,
}

/// Returns the maximum number of prefixes in all lists. Members replay a stored entry with the limit of its `format`, so
/// that they all reach the same state.
fn total_prefixes_max(format: Format) -> usize {
    if format < Format(9) { OLDER_TOTAL_PREFIXES_MAX } else { TOTAL_LIST_PREFIXES_MAX }
}

/// Like [`total_prefixes_max`], but including the temporary lists of a restore.
fn prefixes_with_copies_max(format: Format) -> usize {
    total_prefixes_max(format) * if format < Format(10) { 1 } else { 2 }
}

/// All address lists and blocked prefixes. Cheap to clone.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct AddressLists {
    /// The lists by name. Empty lists are omitted.
    pub lists: BTreeMap<String, Arc<ListEntries>>,
    /// The blocks by ID. Some may have expired already.
    #[serde(rename = "blocks")]
    pub blocked_prefixes: Arc<BTreeMap<u64, Block>>,
    /// Tombstones: the IDs of removed blocks, oldest first.
    #[serde(rename = "ended")]
    pub removed_block_ids: Arc<VecDeque<u64>>,
    /// The cluster state serializes this field and the next one separately, since format 7. A standalone node
    /// does not save them, because its sessions do not survive a restart.
    #[serde(skip)]
    pub retired_addresses: RetiredAddresses,
    #[serde(skip)]
    pub change_indices: OperatorChangeIndices,
}

impl Block {
    /// Returns true if the block has not expired at `unix_ms`.
    pub fn is_active_at(&self, unix_ms: u64) -> bool {
        self.expires_unix_ms.is_none_or(|until| unix_ms < until)
    }
}

impl ListEntries {
    /// Returns the number of prefixes plus the number of host names.
    pub fn prefix_and_host_count(&self) -> usize {
        self.prefixes.len() + self.hosts.len()
    }

    /// Returns the list's prefixes and the resolved addresses of its host names.
    pub fn addresses(&self) -> Vec<IpNet> {
        let host_addresses = self.hosts.values().flat_map(BTreeMap::keys).map(|ip| IpNet::from(*ip));
        self.prefixes.iter().copied().chain(host_addresses).collect()
    }

    /// Returns a host name or prefix in the list that matches `address`, for display.
    pub fn matching_entry(&self, address: IpAddr) -> Option<String> {
        let host = self.hosts.iter().find(|(_, addresses)| addresses.contains_key(&address));
        let prefix = || self.prefixes.iter().rfind(|prefix| prefix.contains(&address)).map(IpNet::to_string);
        host.map(|(name, _)| name.clone()).or_else(prefix)
    }

    /// Returns the number of entries that `other` does not have, and the first `examples` of them.
    pub fn missing_from(&self, other: &ListEntries, examples: usize) -> (usize, Vec<String>) {
        let mut others = other.prefixes.iter().peekable();
        let prefixes = self.prefixes.iter().filter(move |prefix| {
            while others.next_if(|it| it < prefix).is_some() {}
            others.peek() != Some(prefix)
        });
        let hosts = self.hosts.keys().filter(|host| !other.hosts.contains_key(*host));
        let count: usize = prefixes.clone().count() + hosts.clone().count();
        (count, prefixes.map(IpNet::to_string).chain(hosts.cloned()).take(examples).collect())
    }

    fn apply_edit(&mut self, edit: ListEdit, prefixes: &[IpNet], hosts: &[String]) {
        let mut sorted_prefixes = prefixes.to_vec();
        sorted_prefixes.sort_unstable();
        sorted_prefixes.dedup();
        match edit {
            ListEdit::Remove => {
                self.prefixes.retain(|prefix| sorted_prefixes.binary_search(prefix).is_err());
                return hosts.iter().for_each(|host| drop(self.hosts.remove(host)));
            }
            ListEdit::Add => {
                self.prefixes.extend(sorted_prefixes);
                // The stable sort detects the two sorted runs and merges them.
                self.prefixes.sort();
                self.prefixes.dedup();
            }
            ListEdit::Replace => {
                self.prefixes = sorted_prefixes;
                self.hosts.retain(|host, _| hosts.contains(host));
            }
        }
        hosts.iter().for_each(|host| _ = self.hosts.entry(host.clone()).or_default());
    }
}

impl AddressLists {
    /// Returns the lists that result from applying `change` at the time `unix_ms`. Unchanged data is shared
    /// with `self`. Fails if the result would exceed a limit of `format`.
    pub fn with_change(
        &self,
        change: &ListChange,
        unix_ms: u64,
        format: Format,
    ) -> Result<AddressLists, ListLimitError> {
        let mut next = self.clone();
        match change {
            ListChange::Edit { list, edit, prefixes, hosts } => {
                if hosts.len() > TOTAL_HOST_NAMES_MAX {
                    return Err(ListLimitError::TooManyHostNames);
                }
                next.change_list(list, |entries| entries.apply_edit(*edit, prefixes, hosts));
                let entries: Option<&Arc<ListEntries>> = next.lists.get(list);
                next.retired_addresses
                    .retain_hosts(list, |host| entries.is_some_and(|it| it.hosts.contains_key(host)));
            }
            ListChange::SetResolvedAddresses { list, host, addresses } => {
                next.set_resolved_addresses(list, host, addresses)
            }
            ListChange::ForgetRetiredAddresses(addresses) => next.retired_addresses.forget(addresses),
            ListChange::Block(id, _) | ListChange::Unblock(id) if self.removed_block_ids.contains(id) => {}
            ListChange::Block(id, block) => {
                let blocks = Arc::make_mut(&mut next.blocked_prefixes);
                blocks.insert(*id, block.clone());
                blocks.retain(|_, block| block.is_active_at(unix_ms));
            }
            ListChange::Unblock(id) => {
                Arc::make_mut(&mut next.blocked_prefixes).remove(id);
                let tombstones = Arc::make_mut(&mut next.removed_block_ids);
                tombstones.push_back(*id);
                tombstones.drain(..tombstones.len().saturating_sub(UNBLOCK_TOMBSTONES_MAX));
            }
        }
        let sum =
            |count: fn(&ListEntries) -> usize| next.lists.values().map(|list| count(list)).sum::<usize>();
        let permanent = next.lists.iter().filter(|(name, _)| !name.starts_with(TEMPORARY_LIST_PREFIX));
        let is_over_total: bool = sum(|list| list.prefixes.len()) > prefixes_with_copies_max(format)
            || permanent.map(|(_, list)| list.prefixes.len()).sum::<usize>() > total_prefixes_max(format);
        match () {
            () if is_over_total && format < Format(9) => Err(ListLimitError::TooManyPrefixesForFormat),
            () if is_over_total => Err(ListLimitError::TooManyPrefixes),
            () if next.lists.values().any(|list| list.prefixes.len() > LIST_PREFIXES_MAX) => {
                Err(ListLimitError::ListTooLarge)
            }
            () if sum(|list| list.hosts.len()) > TOTAL_HOST_NAMES_MAX => {
                Err(ListLimitError::TooManyHostNames)
            }
            () if next.blocked_prefixes.len() > BLOCKED_PREFIXES_MAX => {
                Err(ListLimitError::TooManyBlockedPrefixes)
            }
            () => Ok(next),
        }
    }

    /// Replaces the addresses of a host name, and retires those that it no longer has.
    fn set_resolved_addresses(&mut self, list: &str, host: &str, addresses: &AddressesOfHostName) {
        let Some(known) = self.lists.get(list).and_then(|entries| entries.hosts.get(host)) else { return };
        let current: AddressesOfHostName =
            addresses.iter().take(ADDRESSES_PER_HOSTNAME_MAX).map(|(ip, since)| (*ip, *since)).collect();
        let dropped: Vec<IpAddr> = known.keys().copied().filter(|ip| !current.contains_key(ip)).collect();
        self.retired_addresses.retire(list, host, &dropped);
        self.change_list(list, |entries| drop(entries.hosts.insert(host.to_owned(), current)));
    }

    fn change_list(&mut self, name: &str, change: impl FnOnce(&mut ListEntries)) {
        let before = self.lists.get(name).cloned().unwrap_or_default();
        let mut entries = ListEntries::clone(&before);
        change(&mut entries);
        if entries.prefix_and_host_count() == 0 {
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

    fn apply_change(lists: &AddressLists, change: &ListChange) -> AddressLists {
        lists.with_change(change, 0, Format::NEWEST).unwrap()
    }

    #[test]
    fn only_temporary_lists_exceed_the_total_from_format_10() {
        let prefixes = vec![IpNet::default(); TOTAL_LIST_PREFIXES_MAX / 4];
        let quarter = Arc::new(ListEntries { prefixes, hosts: BTreeMap::new() });
        for (lists, copies, format, fits) in
            [(4, 4, 10, true), (4, 5, 10, false), (5, 0, 10, false), (3, 1, 9, true), (4, 1, 9, false)]
        {
            let names = (0..lists)
                .map(|n| format!("a{n}"))
                .chain((0..copies).map(|n| format!("tidegate-restore-{n}")));
            let state = AddressLists {
                lists: names.map(|name| (name, quarter.clone())).collect(),
                ..Default::default()
            };
            assert_eq!(
                state.with_change(&ListChange::Unblock(1), 0, Format(format)).is_ok(),
                fits,
                "{lists} {copies}"
            );
        }
    }

    /// Fails if an edit that leaves the contents equal counts as a change, or if replacing a list discards
    /// the resolved addresses of its host names.
    #[test]
    fn edits_keep_resolved_host_addresses() {
        let both = edit(ListEdit::Replace, &["10.0.2.0/24", "10.0.1.0/24", "10.0.2.0/24"], &["a.example"]);
        let addresses = AddressesOfHostName::from([([192, 0, 2, 1].into(), None)]);
        let resolved =
            ListChange::SetResolvedAddresses { list: "x".into(), host: "a.example".into(), addresses };
        let lists = apply_change(&apply_change(&AddressLists::default(), &both), &resolved);
        assert_eq!((lists.lists["x"].prefix_and_host_count(), lists.lists["x"].addresses().len()), (3, 3));
        assert_eq!(lists.lists["x"].matching_entry([192, 0, 2, 1].into()).as_deref(), Some("a.example"));
        for same in
            [both, edit(ListEdit::Add, &["10.0.1.0/24"], &[]), edit(ListEdit::Remove, &["10.0.1.0/25"], &[])]
        {
            assert!(Arc::ptr_eq(&apply_change(&lists, &same).lists["x"], &lists.lists["x"]), "{same:?}");
        }
        let empty =
            apply_change(&lists, &edit(ListEdit::Remove, &["10.0.1.0/24", "10.0.2.0/24"], &["a.example"]));
        assert_eq!(
            apply_change(&empty, &resolved),
            AddressLists::default(),
            "a late answer brings nothing back"
        );
    }

    /// Fails if a node that was partitioned can restore a removed block, or if `Unblock` removes a block
    /// other than the one with the given ID.
    #[test]
    fn unblock_by_id_works_in_any_order() {
        let block = |id, until_unix_ms| {
            let (why, by) = Default::default();
            ListChange::Block(
                id,
                Block {
                    prefix: "10.0.0.1/32".parse().unwrap(),
                    expires_unix_ms: until_unix_ms,
                    reason: why,
                    created_by: by,
                    created_unix_ms: 0,
                },
            )
        };
        let block_ids = |changes: &[ListChange], unix_ms| {
            let all = changes
                .iter()
                .try_fold(AddressLists::default(), |all, it| all.with_change(it, unix_ms, Format::NEWEST));
            all.map(|all| all.blocked_prefixes.keys().copied().collect::<Vec<_>>())
        };
        assert_eq!(
            block_ids(&[block(1, None), block(2, None), ListChange::Unblock(1), block(1, None)], 0),
            Ok(vec![2])
        );
        assert_eq!(block_ids(&[ListChange::Unblock(1), block(1, None)], 0), Ok(vec![]));
        assert_eq!(block_ids(&[block(1, Some(5)), block(2, Some(6))], 5), Ok(vec![2]));
    }

    /// Fails if an address that DNS dropped is forgotten at once, or if it outlives its host name.
    #[test]
    fn dropped_addresses_are_retired_with_their_name() {
        let [a, b] = [1, 2].map(|n| IpAddr::from([192, 0, 2, n]));
        let resolved = |ip| ListChange::SetResolvedAddresses {
            list: "x".into(),
            host: "a.example".into(),
            addresses: [(ip, None)].into(),
        };
        let changes = [edit(ListEdit::Add, &[], &["a.example", "b.example"]), resolved(a), resolved(b)];
        let lists = changes.iter().fold(AddressLists::default(), |lists, it| apply_change(&lists, it));
        assert_eq!(lists.lists["x"].addresses(), [IpNet::from(b)]);
        let retired_after = |change| apply_change(&lists, &change).retired_addresses.all();
        assert_eq!(retired_after(edit(ListEdit::Remove, &[], &["b.example"])), [a].into());
        assert_eq!(retired_after(ListChange::ForgetRetiredAddresses(vec![b])), [a].into());
        for change in [
            edit(ListEdit::Remove, &[], &["a.example"]),
            edit(ListEdit::Replace, &[], &[]),
            ListChange::ForgetRetiredAddresses(vec![a]),
        ] {
            assert!(retired_after(change).is_empty());
        }
    }

    /// Fails if the lists can grow without limit, or if a stored entry is replayed with other limits than it was committed with.
    #[test]
    fn limits_follow_the_format() {
        let fill = |sizes: &[u32], format| {
            let add = |lists: AddressLists, (list, size): (usize, &u32)| {
                let prefixes = (0..*size).map(|n| IpAddr::from(n.to_be_bytes()).into()).collect();
                let change = ListChange::Edit {
                    list: list.to_string(),
                    edit: ListEdit::Add,
                    prefixes,
                    hosts: Vec::new(),
                };
                lists.with_change(&change, 0, Format(format))
            };
            sizes.iter().enumerate().try_fold(AddressLists::default(), add).err()
        };
        assert_eq!(fill(&[262_144], 8), None);
        assert_eq!(fill(&[262_144, 1], 8), Some(ListLimitError::TooManyPrefixesForFormat));
        assert_eq!(fill(&[400_001], 8), Some(ListLimitError::TooManyPrefixesForFormat));
        assert_eq!(fill(&[400_001], 9), Some(ListLimitError::ListTooLarge));
        assert_eq!(fill(&[400_000, 400_000, 248_576], 9), None);
        assert_eq!(fill(&[400_000, 400_000, 248_577], 9), Some(ListLimitError::TooManyPrefixes));
    }

    #[test]
    fn difference_counts_prefixes_and_names() {
        let [old, new] = [
            edit(ListEdit::Add, &["10.0.1.0/24", "10.0.3.0/24"], &["a.example"]),
            edit(ListEdit::Add, &["10.0.2.0/24", "10.0.3.0/24", "10.0.4.0/24"], &["a.example", "b.example"]),
        ]
        .map(|change| apply_change(&AddressLists::default(), &change).lists["x"].clone());
        assert_eq!(new.missing_from(&old, 2), (3, vec!["10.0.2.0/24".into(), "10.0.4.0/24".into()]));
        assert_eq!(old.missing_from(&new, 2), (1, vec!["10.0.1.0/24".into()]));
    }
}
