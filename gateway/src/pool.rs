//! Allocation of client addresses from the pools of an authentication group (B1).

use ipnet::IpNet;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Never-used addresses are preferred until more than this many freed addresses are waiting for reuse.
const FREED_MAX: usize = 65_536;

/// An address allocator. It reuses a freed address as late as possible, because connections of the previous
/// owner may still be open.
#[derive(Clone, Debug)]
pub(crate) struct TakenAddresses<Owner> {
    taken: BTreeMap<IpAddr, Owner>,
    /// The next never-used address of each pool, or `None` if the pool has none left.
    next: BTreeMap<IpNet, Option<u128>>,
    /// Freed addresses, keyed by a sequence number so that the oldest comes first.
    freed: BTreeMap<u64, IpAddr>,
    /// Reverse index of `freed`.
    freed_at: BTreeMap<IpAddr, u64>,
    count: u64,
}

impl<Owner> Default for TakenAddresses<Owner> {
    fn default() -> Self {
        TakenAddresses {
            taken: BTreeMap::new(),
            next: BTreeMap::new(),
            freed: BTreeMap::new(),
            freed_at: BTreeMap::new(),
            count: 0,
        }
    }
}

impl<Owner: PartialEq + Clone> TakenAddresses<Owner> {
    /// Allocates a free address from `pools` that satisfies `may_have`. Returns `None` if there is none.
    pub(crate) fn take(
        &mut self,
        pools: &[IpNet],
        owner: &Owner,
        may_have: impl Fn(&IpAddr) -> bool,
    ) -> Option<IpAddr> {
        let again = |it: &Self| {
            let fits = |ip: &&IpAddr| pools.iter().any(|pool| pool.contains(*ip)) && may_have(ip);
            it.freed.values().find(fits).copied()
        };
        let unused = |it: &mut Self| pools.iter().find_map(|pool| it.unused(*pool, &may_have));
        let found = match self.freed.len() > FREED_MAX {
            // The freed addresses may all belong to other pools.
            true => again(self).or_else(|| unused(self)),
            false => unused(self).or_else(|| again(self)),
        }?;
        self.claim(found, owner).then_some(found)
    }

    /// Returns the pool's next never-used address that satisfies `may_have`, and advances the cursor past it.
    fn unused(&mut self, pool: IpNet, may_have: &impl Fn(&IpAddr) -> bool) -> Option<IpAddr> {
        let (first, last) = hosts(&pool);
        let mut candidate = self.next.get(&pool).copied().unwrap_or(Some(first));
        while let Some(number) = candidate {
            let address = address(&pool, number);
            candidate = (number < last).then(|| number + 1);
            let is_new = !self.taken.contains_key(&address) && !self.freed_at.contains_key(&address);
            if is_new && may_have(&address) {
                self.next.insert(pool, candidate);
                return Some(address);
            }
        }
        // Skipped reserved addresses count as used. No other client can get one until it has been claimed and
        // freed.
        self.next.insert(pool, None);
        None
    }

    /// Allocates a specific address if it is free. Returns true if `owner` now has the address.
    pub(crate) fn claim(&mut self, address: IpAddr, owner: &Owner) -> bool {
        if let Some(place) = self.freed_at.remove(&address) {
            self.freed.remove(&place);
        }
        self.taken.entry(address).or_insert_with(|| owner.clone()) == owner
    }

    /// Releases the address if it belongs to `owner`.
    pub(crate) fn free(&mut self, address: IpAddr, owner: &Owner) {
        if self.taken.get(&address) == Some(owner) {
            self.taken.remove(&address);
            self.count += 1;
            self.freed.insert(self.count, address);
            self.freed_at.insert(address, self.count);
        }
    }

    /// Returns the number of allocated addresses in `pool`, and the pool's size.
    pub(crate) fn use_of(&self, pool: &IpNet) -> (u64, u128) {
        let (first, last) = hosts(pool);
        let taken = self.taken.range(address(pool, first)..=address(pool, last)).count();
        (taken as u64, (last - first).saturating_add(1))
    }
}

/// Returns the first and last usable host addresses as integers. Excludes the IPv4 network and broadcast
/// addresses, and the IPv6 Subnet-Router anycast address (RFC 4291 section 2.6.1), unless the pool has only
/// one or two addresses.
fn hosts(pool: &IpNet) -> (u128, u128) {
    match pool {
        IpNet::V4(net) => {
            let (first, last) = (u32::from(net.network()).into(), u32::from(net.broadcast()).into());
            if net.prefix_len() < 31 { (first + 1, last - 1) } else { (first, last) }
        }
        IpNet::V6(net) => {
            let (first, last) = (u128::from(net.network()), u128::from(net.broadcast()));
            if net.prefix_len() < 127 { (first + 1, last) } else { (first, last) }
        }
    }
}

fn address(pool: &IpNet, number: u128) -> IpAddr {
    match pool {
        IpNet::V4(_) => Ipv4Addr::from(number as u32).into(),
        IpNet::V6(_) => Ipv6Addr::from(number).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn churn_in_one_pool_does_not_exhaust_another() {
        let (busy, quiet) = (["10.0.0.0/8".parse().unwrap()], ["192.0.2.0/24".parse().unwrap()]);
        let mut taken = TakenAddresses::default();
        for _ in 0..=FREED_MAX {
            let address = taken.take(&busy, &1u8, |_| true).unwrap();
            taken.free(address, &1);
        }
        assert_eq!(taken.take(&quiet, &2, |_| true), Some(IpAddr::from([192, 0, 2, 1])));
    }

    #[test]
    fn hosts_get_every_address_once_and_the_oldest_free_one_first() {
        // Fails if the network or broadcast address is allocated, an address is allocated twice, or the most
        // recently freed address is reused first.
        let pool: IpNet = "10.99.0.0/29".parse().unwrap();
        let mut taken = TakenAddresses::default();
        let take = |owner: u8, taken: &mut TakenAddresses<u8>| {
            taken.take(&[pool], &owner, |_| true).map(|ip| ip.to_string())
        };
        let all: Vec<String> = (0..6).map_while(|owner| take(owner, &mut taken)).collect();
        assert_eq!((all.len(), &*all[0], &*all[5]), (6, "10.99.0.1", "10.99.0.6"));
        assert_eq!((take(9, &mut taken), taken.use_of(&pool)), (None, (6, 6)));
        taken.free("10.99.0.2".parse().unwrap(), &0);
        assert_eq!(take(9, &mut taken), None, "it is not his to give back");
        taken.free("10.99.0.2".parse().unwrap(), &1);
        taken.free("10.99.0.6".parse().unwrap(), &5);
        assert_eq!(take(7, &mut taken).as_deref(), Some("10.99.0.2"));
        assert_eq!(take(8, &mut taken).as_deref(), Some("10.99.0.6"));
    }

    #[test]
    fn an_address_rests_as_long_as_possible_and_one_that_is_kept_for_good() {
        // Fails if a just-freed address goes to the next client, whose packets would then match the previous
        // client's connections.
        let (pool, mut taken) = (["10.99.0.0/29".parse().unwrap()], TakenAddresses::default());
        let ip = |n: u8| IpAddr::from([10, 99, 0, n]);
        assert_eq!(taken.take(&pool, &1u8, |it| *it != ip(1)), Some(ip(2)), "kept for another user");
        taken.free(ip(2), &1);
        let rest: Vec<_> = (0..5).filter_map(|_| taken.take(&pool, &2, |it| *it != ip(1))).collect();
        assert_eq!(rest, [3, 4, 5, 6, 2].map(ip));
        assert!(taken.take(&pool, &3, |it| *it != ip(1)).is_none() && taken.claim(ip(1), &3));
    }

    #[test]
    fn pools_of_either_family_and_of_single_addresses_work() {
        let taken = |pool: &str| {
            let mut taken = TakenAddresses::default();
            let pool = [pool.parse().unwrap()];
            (taken.take(&pool, &1u8, |_| true), taken.take(&pool, &2u8, |_| true))
        };
        let ip = |text: &str| Some(text.parse().unwrap());
        assert_eq!(taken("fd99::/64"), (ip("fd99::1"), ip("fd99::2")));
        assert_eq!(taken("10.0.0.7/32"), (ip("10.0.0.7"), None));
        assert_eq!(taken("::/0").0, ip("::1"));
    }
}
