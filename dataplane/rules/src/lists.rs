//! Address lists and blocked addresses. They change without a new policy revision, so they are checked
//! outside the compiled rule index.

use crate::addr::{Addr, Tuple};
use crate::intervals::{RangesByFamily, merge_ranges, ranges_by_family};
use crate::model::{Action, PolicyFile};
use crate::objects::{AddressListCondition, AddressRef};
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Starts the name of a list's temporary copy during `policy restore`.
pub const TEMPORARY_LIST_PREFIX: &str = "tidegate-restore-";

/// A set of IPv4 and IPv6 addresses.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AddressRanges(RangesByFamily);

impl AddressRanges {
    /// Creates the set of addresses covered by `prefixes`.
    pub fn from_prefixes(prefixes: &[IpNet]) -> AddressRanges {
        AddressRanges(ranges_by_family(prefixes))
    }

    pub fn is_empty(&self) -> bool {
        self.0.iter().all(Vec::is_empty)
    }

    #[inline]
    pub fn contains(&self, address: Addr) -> bool {
        let ranges = &self.0[usize::from(!address.is_v4())];
        let index = ranges.partition_point(|(_, last)| *last < address.0);
        ranges.get(index).is_some_and(|(first, _)| *first <= address.0)
    }

    /// Adds the symmetric difference of `a` and `b` to this set.
    fn add_symmetric_difference(&mut self, a: &AddressRanges, b: &AddressRanges) {
        for (family, ranges) in self.0.iter_mut().enumerate() {
            // Find the boundaries at which exactly one of the two sets starts or ends. A range that ends at
            // the maximum address has no end boundary.
            let edges = |it: &AddressRanges| -> Vec<u128> {
                it.0[family]
                    .iter()
                    .flat_map(|(first, last)| [Some(*first), last.checked_add(1)])
                    .flatten()
                    .collect()
            };
            let mut all = [edges(a), edges(b)].concat();
            // The stable sort merges the two sorted runs.
            all.sort();
            let single: Vec<u128> =
                all.chunk_by(|x, y| x == y).filter(|same| same.len() == 1).map(|it| it[0]).collect();
            ranges
                .extend(single.chunks(2).map(|pair| (pair[0], pair.get(1).map_or(u128::MAX, |end| end - 1))));
            *ranges = merge_ranges(std::mem::take(ranges));
        }
    }
}

/// A snapshot of the contents of all address lists.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AddressListSnapshot {
    /// The contents of each list, by name.
    pub lists: BTreeMap<String, Arc<AddressRanges>>,
    /// The addresses that have aged out of the DNS answers of each list, by list name. They match only for
    /// existing sessions, and only in rules that permit, so that they can never end a session.
    pub retired_addresses: BTreeMap<String, Arc<AddressRanges>>,
    /// Addresses that are denied before any rule is evaluated.
    pub blocked_addresses: Arc<AddressRanges>,
    /// The Raft index that the node had applied when these contents took effect, or 0 on a standalone node. Of
    /// two nodes with different contents, the one with the higher index has the newer ones.
    pub raft_index: u64,
}

impl AddressListSnapshot {
    /// Adds to `changed` every address that was added to or removed from a list, its retired addresses or the
    /// blocked addresses since `before`. The policy decision for these addresses may have changed.
    pub fn collect_changed_addresses(&self, before: &AddressListSnapshot, changed: &mut AddressRanges) {
        let empty: Arc<AddressRanges> = Arc::default();
        let mut compare = |current: &Arc<AddressRanges>, before: &Arc<AddressRanges>| {
            if !Arc::ptr_eq(current, before) {
                changed.add_symmetric_difference(current, before);
            }
        };
        for (current, before) in
            [(&self.lists, &before.lists), (&self.retired_addresses, &before.retired_addresses)]
        {
            for (name, ranges) in current {
                compare(ranges, before.get(name).unwrap_or(&empty));
            }
            for (_, removed) in before.iter().filter(|(name, _)| !current.contains_key(*name)) {
                compare(&empty, removed);
            }
        }
        compare(&self.blocked_addresses, &before.blocked_addresses);
    }
}

/// The contents of a policy's address lists, each in file order.
#[derive(Clone, Debug, Default)]
pub(crate) struct ListContents {
    current: Box<[Arc<AddressRanges>]>,
    /// Empty in the contents against which new flows are evaluated.
    retired: Box<[Arc<AddressRanges>]>,
}

/// The compiled form of a rule's `source` or `destination` that refers to address lists
/// ([`AddressListCondition`]).
#[derive(Debug)]
struct ListCondition {
    list_indices: Box<[u32]>,
    static_ranges: Box<[Arc<AddressRanges>]>,
}

/// The address list conditions of a policy's rules.
#[derive(Debug)]
pub(crate) struct AddressListConditionsByRule {
    list_names: Box<[Arc<str>]>,
    /// The source and destination conditions, by rule index.
    address_conditions_by_rule: BTreeMap<u32, [Option<ListCondition>; 2]>,
}

impl AddressListConditionsByRule {
    pub(crate) fn new(file: &PolicyFile) -> AddressListConditionsByRule {
        // Share the ranges of each address set, because a large set may appear in many rules.
        let mut ranges_cache: BTreeMap<AddressRef, Arc<AddressRanges>> = BTreeMap::new();
        let mut compile = |side: &AddressListCondition| {
            let ranges = |address: &AddressRef| {
                let new = || {
                    Arc::new(AddressRanges::from_prefixes(file.address_prefixes(address).unwrap_or_default()))
                };
                ranges_cache.entry(*address).or_insert_with(new).clone()
            };
            ListCondition {
                list_indices: side.list_indices.as_slice().into(),
                static_ranges: side.non_list_addresses.iter().map(ranges).collect(),
            }
        };
        let listed = (0..).zip(&file.rules).filter(|(_, rule)| rule.uses_address_lists());
        AddressListConditionsByRule {
            list_names: file.address_lists.iter().map(|list| list.name.clone()).collect(),
            address_conditions_by_rule: listed
                .map(|(i, rule)| (i, rule.list_conditions.each_ref().map(|it| it.as_ref().map(&mut compile))))
                .collect(),
        }
    }

    /// Returns the contents of the policy's lists for new flows. A list missing from `addresses` is empty.
    pub(crate) fn resolve_lists(&self, addresses: &AddressListSnapshot) -> ListContents {
        ListContents { current: self.in_file_order(&addresses.lists), retired: Box::default() }
    }

    /// Returns the contents of the policy's lists for existing sessions, or `None` if no list has retired
    /// addresses.
    pub(crate) fn resolve_lists_with_retired(&self, addresses: &AddressListSnapshot) -> Option<ListContents> {
        (!addresses.retired_addresses.is_empty()).then(|| ListContents {
            current: self.in_file_order(&addresses.lists),
            retired: self.in_file_order(&addresses.retired_addresses),
        })
    }

    fn in_file_order(&self, by_name: &BTreeMap<String, Arc<AddressRanges>>) -> Box<[Arc<AddressRanges>]> {
        self.list_names.iter().map(|name| by_name.get(&**name).cloned().unwrap_or_default()).collect()
    }

    /// Returns true if the flow satisfies the rule's list conditions on source and destination, or if the
    /// rule has none. `action` is the rule's action, and `addressed` is [`crate::Flow::addressed`].
    pub(crate) fn matches(
        &self,
        rule: u32,
        action: Action,
        tuple: &Tuple,
        addressed: &Addr,
        lists: &ListContents,
    ) -> bool {
        let has_retired: bool = !lists.retired.is_empty() && action == Action::Permit;
        let side_matches = |side: &Option<ListCondition>, address: Addr| {
            side.as_ref().is_none_or(|side| {
                let is_listed_in = |contents: &[Arc<AddressRanges>]| {
                    let mut listed = side.list_indices.iter().filter_map(|i| contents.get(*i as usize));
                    listed.any(|ranges| ranges.contains(address))
                };
                is_listed_in(&lists.current)
                    || side.static_ranges.iter().any(|ranges| ranges.contains(address))
                    || has_retired && is_listed_in(&lists.retired)
            })
        };
        self.address_conditions_by_rule.get(&rule).is_none_or(|[source, destination]| {
            side_matches(source, tuple.src)
                && (side_matches(destination, tuple.dst)
                    || tuple.is_nat64() && action != Action::Permit && side_matches(destination, *addressed))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

    /// Returns one of the last 256 addresses of a family.
    fn address(is_v4: bool, low: u8) -> IpAddr {
        match is_v4 {
            true => Ipv4Addr::new(255, 255, 255, low).into(),
            false => Ipv6Addr::from(u128::MAX << 8 | u128::from(low)).into(),
        }
    }

    fn prefixes() -> impl Strategy<Value = Vec<IpNet>> {
        let one = (any::<bool>(), any::<u8>(), 0..8u8).prop_map(|(is_v4, low, bits)| {
            IpNet::new(address(is_v4, low), if is_v4 { 32 } else { 128 } - bits).unwrap().trunc()
        });
        prop::collection::vec(one, 0..8)
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

        /// Fails if a changed address is missed, even one that changed only briefly, so that a session keeps
        /// a stale verdict. Also fails if an unchanged address would be re-evaluated.
        #[test]
        fn changes_are_added_or_removed_addresses(a in prefixes(), b in prefixes(), c in prefixes()) {
            let listed = |all: &[IpNet]| {
                let list = (!all.is_empty()).then(|| ("x".to_owned(), Arc::new(AddressRanges::from_prefixes(all))));
                AddressListSnapshot { lists: list.into_iter().collect(), ..AddressListSnapshot::default() }
            };
            let mut changed = AddressRanges::default();
            listed(&b).collect_changed_addresses(&listed(&a), &mut changed);
            listed(&c).collect_changed_addresses(&listed(&b), &mut changed);
            for ip in (0..=255).flat_map(|low| [true, false].map(|is_v4| address(is_v4, low))) {
                let [a, b, c] = [&a, &b, &c].map(|all| all.iter().any(|prefix| prefix.contains(&ip)));
                prop_assert_eq!(changed.contains(ip.into()), a != b || b != c, "{}", ip);
            }
        }
    }
}
