//! Converts `dns-name` addresses to address lists.

use super::super::draft::{DraftAddressList, DraftPolicy, ListContents, NameAllocator};
use super::tree::{ConfigTree, StatementId};
use crate::address_lists::{MAX_ADDRESS_LISTS, MAX_HOST_NAMES, parse_host_name};
use std::collections::{BTreeMap, BTreeSet};
use tidegate_policy::looks_like_address;

/// The address lists written so far: one for each address or address set that a policy names.
pub(super) struct HostNameLists {
    is_enabled: bool,
    list_names_by_object: BTreeMap<StatementId, String>,
    host_name_count: usize,
}

impl HostNameLists {
    pub(super) fn new(is_enabled: bool) -> Self {
        HostNameLists { is_enabled, list_names_by_object: BTreeMap::new(), host_name_count: 0 }
    }

    /// Returns the name of the list for an object's host names, and writes the list on first use. Fails with
    /// the reason if lists are disabled or a limit is reached.
    pub(super) fn get_or_write(
        &mut self,
        tree: &ConfigTree<'_>,
        object: StatementId,
        host_names: &BTreeSet<String>,
        allocator: &mut NameAllocator,
        draft: &mut DraftPolicy,
    ) -> Result<String, String> {
        if let Some(name) = self.list_names_by_object.get(&object) {
            return Ok(name.clone());
        }
        let object_name: &str = tree.word(object);
        if !self.is_enabled {
            let problem: &str = "which is not imported; `--address-lists` converts it to an address list";
            return Err(describe(object_name, problem));
        }
        if draft.address_list.len() >= MAX_ADDRESS_LISTS
            || self.host_name_count + host_names.len() > MAX_HOST_NAMES
        {
            let problem: String = format!(
                "which exceeds the limit of {MAX_ADDRESS_LISTS} address lists or {MAX_HOST_NAMES} host names"
            );
            return Err(describe(object_name, &problem));
        }
        self.host_name_count += host_names.len();
        let name: String = allocator.allocate(object_name, |name| !looks_like_address(name));
        let contents: ListContents = ListContents::HostNames(host_names.iter().cloned().collect());
        draft.address_list.push(DraftAddressList { name: name.clone(), contents });
        self.list_names_by_object.insert(object, name.clone());
        Ok(name)
    }
}

/// Returns the reason why the host names of an address or address set cannot be used.
pub(super) fn describe(object_name: &str, problem: &str) -> String {
    format!("address {object_name} contains a host name (`dns-name`), {problem}")
}

/// Returns the host names of a `dns-name` statement, or the reason why a list cannot hold them. A list resolves
/// both address families, so `ipv4-only` is supported only if the device does not forward IPv6.
pub(super) fn read(
    tree: &ConfigTree<'_>,
    statement: StatementId,
    ipv4_only: bool,
) -> Result<BTreeSet<String>, String> {
    let mut host_names: BTreeSet<String> = BTreeSet::new();
    for value in tree.statements_at(statement, &[]) {
        let mut options = tree.statements_at(value, &[]).map(|option| tree.word(option));
        if let Some(option) = options.find(|option| !(ipv4_only && *option == "ipv4-only")) {
            return Err(format!("is a host name with `{option}`, which an address list does not support"));
        }
        host_names.insert(parse_host_name(tree.word(value)).ok_or("is not a fully qualified host name")?);
    }
    if host_names.is_empty() { Err("has no value".to_owned()) } else { Ok(host_names) }
}
