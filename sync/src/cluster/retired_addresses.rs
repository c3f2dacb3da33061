//! Addresses that have aged out of DNS. They admit no new flows, but established sessions keep matching them.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;

/// Maximum number of retired addresses in all lists combined. Beyond it, the host name that has the most
/// retired addresses loses its newest ones, because the older ones have proved to be in use.
pub const RETIRED_ADDRESSES_MAX: usize = 65_536;

/// The retired addresses of one list by host name, oldest first.
pub type RetiredAddressesByHost = BTreeMap<String, VecDeque<IpAddr>>;

/// The retired addresses of all lists. Cheap to clone.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RetiredAddresses {
    /// Contains no empty lists or host names.
    pub by_list: BTreeMap<String, Arc<RetiredAddressesByHost>>,
}

impl RetiredAddresses {
    /// Returns the retired addresses of all lists.
    pub fn all(&self) -> BTreeSet<IpAddr> {
        self.by_list.values().flat_map(|hosts| hosts.values()).flatten().copied().collect()
    }

    pub(super) fn retire(&mut self, list: &str, host: &str, addresses: &[IpAddr]) {
        if addresses.is_empty() {
            return;
        }
        let hosts: &mut RetiredAddressesByHost =
            Arc::make_mut(self.by_list.entry(list.to_owned()).or_default());
        let retired: &mut VecDeque<IpAddr> = hosts.entry(host.to_owned()).or_default();
        for address in addresses {
            if !retired.contains(address) {
                retired.push_back(*address);
            }
        }
        self.enforce_limit();
    }

    /// Discards the retired addresses of the host names in `list` for which `keep` returns false.
    pub(super) fn retain_hosts(&mut self, list: &str, keep: impl Fn(&str) -> bool) {
        if let Some(hosts) = self.by_list.get_mut(list).filter(|hosts| !hosts.keys().all(|host| keep(host))) {
            Arc::make_mut(hosts).retain(|host, _| keep(host));
            self.by_list.retain(|_, hosts| !hosts.is_empty());
        }
    }

    pub(super) fn forget(&mut self, addresses: &[IpAddr]) {
        let forgotten: BTreeSet<&IpAddr> = addresses.iter().collect();
        self.by_list.retain(|_, hosts| {
            Arc::make_mut(hosts).retain(|_, retired| {
                retired.retain(|address| !forgotten.contains(address));
                !retired.is_empty()
            });
            !hosts.is_empty()
        });
    }

    fn enforce_limit(&mut self) {
        let total: usize = self.by_list.values().flat_map(|hosts| hosts.values()).map(VecDeque::len).sum();
        let mut excess: usize = total.saturating_sub(RETIRED_ADDRESSES_MAX);
        while excess > 0
            && let Some(longest) = self
                .by_list
                .values_mut()
                .flat_map(|hosts| Arc::make_mut(hosts).values_mut())
                .max_by_key(|retired| retired.len())
        {
            // The longest queue has more than one address, because there are far fewer host names.
            longest.pop_back();
            excess -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if retired addresses grow without limit, or if a busy name displaces those of another name.
    #[test]
    fn busiest_name_pays_for_the_limit() {
        let address = |n: u32| IpAddr::from(n.to_be_bytes());
        let busy = (0..RETIRED_ADDRESSES_MAX as u32).map(address).collect();
        let by_list = [("x".to_owned(), Arc::new([("busy.example".to_owned(), busy)].into()))].into();
        let mut retired = RetiredAddresses { by_list };
        retired.retire("y", "quiet.example", &[address(u32::MAX)]);
        let all = retired.all();
        assert_eq!(all.len(), RETIRED_ADDRESSES_MAX);
        assert!(all.contains(&address(u32::MAX)) && all.contains(&address(0)));
    }
}
