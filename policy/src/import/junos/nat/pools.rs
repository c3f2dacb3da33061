//! Tracks the pools of source NAT rules. In Tidegate, an address belongs to only one pool, and `full_cone` is
//! a property of the pool instead of the rule.

use super::super::super::draft::{Draft, DraftNatPool, NameBook};
use super::Unsaid;
use super::values::{overlap, short, size};
use ipnet::IpNet;
use tidegate_rules::{NAT_ADDRESSES_MAX, NAT_TABLES_MAX};

/// Keywords of a NAT table's `address` field, which cannot be used as pool names.
const RESERVED: [&str; 3] = ["keep", "group", "interface"];

/// A source NAT pool, as requested by one rule.
#[derive(Clone, Debug)]
pub(super) struct Pool {
    pub(super) name: String,
    /// Sorted, disjoint IPv4 prefixes.
    pub(super) nets: Vec<IpNet>,
    pub(super) full_cone: bool,
}

/// All pools, each with its name in the policy file once it has been written.
#[derive(Debug, Default)]
pub(super) struct Pools {
    all: Vec<(Pool, Option<String>)>,
    names: NameBook,
    addresses: usize,
}

impl Pools {
    /// Registers a pool and returns its index, reusing a pool with the same addresses. A shared pool is
    /// full-cone only if all its rules request that. Fails on a partial overlap or if a limit is exceeded.
    pub(super) fn claim(&mut self, wanted: &Pool) -> Result<usize, Unsaid> {
        if let Some(at) = self.all.iter().position(|(pool, _)| overlap(&pool.nets, &wanted.nets)) {
            let (pool, _) = &mut self.all[at];
            if pool.nets != wanted.nets {
                return Err(format!(
                    "the rule's public addresses partly overlap with pool {}, and Tidegate \
                    pools cannot overlap",
                    pool.name
                ));
            }
            pool.full_cone &= wanted.full_cone;
            return Ok(at);
        }
        let addresses = wanted.nets.iter().fold(self.addresses, |sum, net| sum.saturating_add(size(*net)));
        if addresses > NAT_ADDRESSES_MAX || self.all.len() >= NAT_TABLES_MAX {
            return Err(format!(
                "a Tidegate policy can have at most {NAT_TABLES_MAX} NAT pools, with {NAT_ADDRESSES_MAX} \
                 addresses in total"
            ));
        }
        self.addresses = addresses;
        self.all.push((wanted.clone(), None));
        Ok(self.all.len() - 1)
    }

    /// Returns the index of the pool that overlaps `address`.
    pub(super) fn holding(&self, address: IpNet) -> Option<usize> {
        self.all.iter().position(|(pool, _)| overlap(&pool.nets, &[address]))
    }

    /// Disables full-cone NAT for a pool, because it is also used by flows that did not request it.
    pub(super) fn share(&mut self, number: usize) {
        self.all[number].0.full_cone = false;
    }

    pub(super) fn get(&self, number: usize) -> &Pool {
        &self.all[number].0
    }

    /// Returns the pool's name in the policy file, and writes the pool on first use.
    pub(super) fn write(&mut self, number: usize, draft: &mut Draft) -> String {
        let (pool, written) = &mut self.all[number];
        let write = || {
            let name = self.names.name(&pool.name, |name| !RESERVED.contains(&name));
            let addresses = pool.nets.iter().copied().map(short).collect();
            draft.nat_pool.push(DraftNatPool { name: name.clone(), addresses, full_cone: pool.full_cone });
            name
        };
        written.get_or_insert_with(write).clone()
    }
}
