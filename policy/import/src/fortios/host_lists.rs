//! Groups FQDN addresses, threat feeds and Internet services into address lists, within the limits for lists.

use super::UnsupportedConstruct;
use super::addresses::{AddressFamily, PrefixSet, ResolvedAddress};
use crate::address_lists::{MAX_ADDRESS_LISTS, MAX_HOST_NAMES};
use crate::draft::ListContents;
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// A threat feed, or a set of host names or Internet services, which becomes one address list.
#[derive(Debug)]
pub(super) struct HostList {
    /// The name of the first FortiOS object in the list.
    pub(super) object_name: String,
    pub(super) contents: ListContents,
    /// The name of the list in the policy file, cached on first use.
    pub(super) cached_list_name: OnceCell<String>,
}

/// The host names in a policy's source or destination. A FortiOS address matches one address family, whereas
/// an address list contains the addresses of both.
#[derive(Debug)]
pub(super) struct HostListMatch {
    pub(super) family: AddressFamily,
    pub(super) list: Rc<HostList>,
}

/// The source or the destination of a rule.
#[derive(Debug)]
pub(super) enum RuleAddresses {
    Prefixes(Vec<Rc<PrefixSet>>),
    List(Rc<HostList>),
}

impl RuleAddresses {
    /// Returns prefixes that contain all matching IPv4 addresses, for NAT rules, which cannot use lists.
    pub(super) fn prefixes_for_nat(&self) -> Vec<Rc<PrefixSet>> {
        match self {
            RuleAddresses::Prefixes(sets) => sets.clone(),
            RuleAddresses::List(_) => vec![PrefixSet::new("", vec![AddressFamily::V4.any_prefix()])],
        }
    }
}

/// The lists that policies use. Policies with the same contents share one list.
#[derive(Debug, Default)]
pub(super) struct HostListTable {
    lists_by_contents: BTreeMap<ListContents, Rc<HostList>>,
    host_name_count: usize,
}

impl HostListTable {
    /// Returns the lists for the host names and threat feeds of `addresses`, or an error for each new list that
    /// would exceed a limit. `line` is the line that refers to the addresses.
    pub(super) fn get_or_add(
        &mut self,
        addresses: &[Rc<ResolvedAddress>],
        line: u32,
    ) -> Vec<Result<Rc<HostList>, UnsupportedConstruct>> {
        let host_names = self.get_or_add_host_names(addresses, line).transpose();
        let feeds: BTreeSet<&String> = addresses.iter().flat_map(|address| &address.feeds).collect();
        let feeds = feeds.into_iter().map(|feed| {
            self.get_or_add_contents(feed, ListContents::ThreatFeed(feed.clone())).ok_or_else(|| {
                let reason: String = format!(
                    "threat feeds beyond the limit of {MAX_ADDRESS_LISTS} address lists are not imported"
                );
                UnsupportedConstruct::new(line, reason)
            })
        });
        host_names.into_iter().chain(feeds).collect()
    }

    fn get_or_add_host_names(
        &mut self,
        addresses: &[Rc<ResolvedAddress>],
        line: u32,
    ) -> Result<Option<Rc<HostList>>, UnsupportedConstruct> {
        let Some(first) = addresses.iter().find(|address| !address.host_names.is_empty()) else {
            return Ok(None);
        };
        let mut host_names: BTreeSet<String> = BTreeSet::new();
        for host_name in addresses.iter().flat_map(|address| &address.host_names) {
            host_names.insert(host_name.clone());
            if host_names.len() > MAX_HOST_NAMES {
                break;
            }
        }
        let list =
            self.get_or_add_contents(first.name(), ListContents::HostNames(Vec::from_iter(host_names)));
        list.map(Some).ok_or_else(|| {
            let reason: String = format!(
                "addresses of type fqdn beyond the limit of {MAX_ADDRESS_LISTS} address lists or \
                 {MAX_HOST_NAMES} host names are not imported"
            );
            UnsupportedConstruct::new(line, reason)
        })
    }

    /// Returns the list with these contents, or `None` if a new list would exceed a limit.
    pub(super) fn get_or_add_contents(&mut self, name: &str, contents: ListContents) -> Option<Rc<HostList>> {
        if let Some(list) = self.lists_by_contents.get(&contents) {
            return Some(list.clone());
        }
        let added = if let ListContents::HostNames(names) = &contents { names.len() } else { 0 };
        if self.lists_by_contents.len() == MAX_ADDRESS_LISTS || self.host_name_count + added > MAX_HOST_NAMES
        {
            return None;
        }
        self.host_name_count += added;
        let list = Rc::new(HostList {
            object_name: name.to_owned(),
            contents: contents.clone(),
            cached_list_name: OnceCell::new(),
        });
        self.lists_by_contents.insert(contents, list.clone());
        Some(list)
    }
}
