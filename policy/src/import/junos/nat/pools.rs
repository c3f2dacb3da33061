//! The pools that source rules use. Here an address belongs to one pool, and `full_cone` to a pool, not to a rule.

use super::super::super::draft::{Draft, DraftNatPool, NameBook};
use super::Unsaid;
use super::values::{overlap, short, size};
use ipnet::IpNet;
use tidegate_rules::{NAT_ADDRESSES_MAX, NAT_TABLES_MAX};

/// What a pool may not be called: `address` in a table has a meaning of its own for it.
const RESERVED: [&str; 3] = ["keep", "group", "interface"];

/// A pool as a rule asks for it.
#[derive(Clone, Debug)]
pub(super) struct Pool {
    pub(super) name: String,
    /// IPv4, in order and without overlaps.
    pub(super) nets: Vec<IpNet>,
    pub(super) full_cone: bool,
}

/// All pools, each with its name here once it is written.
#[derive(Debug, Default)]
pub(super) struct Pools {
    all: Vec<(Pool, Option<String>)>,
    names: NameBook,
    addresses: usize,
}

impl Pools {
    /// The number of the pool with these addresses. It is a full cone only if all rules ask for that.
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

    /// The number of the pool that has an address.
    pub(super) fn holding(&self, address: IpNet) -> Option<usize> {
        self.all.iter().position(|(pool, _)| overlap(&pool.nets, &[address]))
    }

    /// Flows that did not ask for a full cone use a pool too.
    pub(super) fn share(&mut self, number: usize) {
        self.all[number].0.full_cone = false;
    }

    pub(super) fn get(&self, number: usize) -> &Pool {
        &self.all[number].0
    }

    /// The name of a pool here; it is written when it is first used.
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
