//! Groups the host names of FQDN addresses into address lists, within the limits for lists.

use super::UnsupportedConstruct;
use super::addresses::{AddressFamily, PrefixSet, ResolvedAddress};
use crate::address_lists::{MAX_ADDRESS_LISTS, MAX_HOST_NAMES};
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// A set of host names, which becomes one address list.
#[derive(Debug)]
pub(super) struct HostList {
    /// The name of the first FortiOS object that contributed host names.
    pub(super) object_name: String,
    pub(super) host_names: BTreeSet<String>,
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

/// The lists that policies use. Policies with the same host names share one list.
#[derive(Debug, Default)]
pub(super) struct HostListTable {
    lists_by_host_names: BTreeMap<BTreeSet<String>, Rc<HostList>>,
    host_name_count: usize,
}

impl HostListTable {
    /// Returns the list with the host names of `addresses`, or `None` if they have no host names. Fails if a
    /// new list would exceed a limit. `line` is the line that refers to the addresses.
    pub(super) fn get_or_add(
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
        if let Some(list) = self.lists_by_host_names.get(&host_names) {
            return Ok(Some(list.clone()));
        }
        if self.lists_by_host_names.len() == MAX_ADDRESS_LISTS
            || self.host_name_count + host_names.len() > MAX_HOST_NAMES
        {
            let reason: String = format!(
                "addresses of type fqdn beyond the limit of {MAX_ADDRESS_LISTS} address lists or \
                 {MAX_HOST_NAMES} host names are not imported"
            );
            return Err(UnsupportedConstruct::new(line, reason));
        }
        self.host_name_count += host_names.len();
        let list: Rc<HostList> = Rc::new(HostList {
            object_name: first.name().to_owned(),
            host_names: host_names.clone(),
            cached_list_name: OnceCell::new(),
        });
        self.lists_by_host_names.insert(host_names, list.clone());
        Ok(Some(list))
    }
}
