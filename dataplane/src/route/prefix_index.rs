//! A map from prefixes to numbers whose clones share their memory.
//!
//! The prefixes are divided among small tries by the leading bytes of their addresses. A change copies only the
//! tries on its own path, so neither its cost nor that of comparing two versions depends on the size of the map.

use crate::addr::Addr;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use prefix_trie::PrefixMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

/// A node with more prefixes than this passes the longer ones to its children.
const NODE_PREFIXES_MAX: usize = 512;
/// Most firewalls have few routes, and scanning up to this many is faster than a search in a trie.
const SCANNED_PREFIXES_MAX: usize = 32;

/// The left-aligned bits of a prefix and their number, without the bytes that lead to its node.
type Key = (u128, u8);

#[derive(Clone, Debug, Default)]
struct Node {
    prefixes: PrefixMap<Key, u32>,
    /// Either empty, or indexed by the first byte of the keys that are at least that long.
    children: Vec<Option<Arc<Node>>>,
}

impl Node {
    /// Returns the index of the child that is responsible for `key`, and the key within that child.
    #[inline]
    fn child_position(&self, (bits, len): Key) -> Option<(usize, Key)> {
        (len >= 8 && !self.children.is_empty()).then(|| ((bits >> 120) as usize, (bits << 8, len - 8)))
    }

    fn longest_match(&self, key: Key) -> Option<(u8, u32)> {
        let in_child = self
            .child_position(key)
            .and_then(|(index, rest)| self.children[index].as_ref()?.longest_match(rest));
        match in_child {
            Some((len, value)) => Some((len + 8, value)),
            None => self.prefixes.get_lpm(&key).map(|((_, len), value)| (len, *value)),
        }
    }

    fn get(&self, key: Key) -> Option<u32> {
        match self.child_position(key) {
            Some((index, rest)) => self.children[index].as_ref()?.get(rest),
            None => self.prefixes.get(&key).copied(),
        }
    }

    fn set(&mut self, key: Key, value: Option<u32>) {
        if let Some((index, rest)) = self.child_position(key) {
            let child: &mut Node = Arc::make_mut(self.children[index].get_or_insert_default());
            child.set(rest, value);
            if child.prefixes.is_empty() && child.children.iter().all(Option::is_none) {
                self.children[index] = None;
            }
            return;
        }
        match value {
            Some(value) => self.prefixes.insert(key, value),
            None => self.prefixes.remove(&key),
        };
        if self.prefixes.len() > NODE_PREFIXES_MAX {
            self.children.resize(256, None);
            std::mem::take(&mut self.prefixes)
                .into_iter()
                .for_each(|(key, value)| self.set(key, Some(value)));
        }
    }

    fn any_unshared(
        &self,
        other: Option<&Node>,
        (path, depth): Key,
        test: &mut dyn FnMut(Key, u32) -> bool,
    ) -> bool {
        if other.is_some_and(|other| std::ptr::eq(self, other)) {
            return false;
        }
        let absolute = |(bits, len): Key| (path | bits.unbounded_shr(depth.into()), depth + len);
        self.prefixes.iter().any(|(key, value)| test(absolute(key), *value))
            || self.children.iter().enumerate().any(|(index, child)| {
                let counterpart: Option<&Node> =
                    other.and_then(|other| other.children.get(index)?.as_deref());
                child.as_ref().is_some_and(|it| {
                    it.any_unshared(counterpart, absolute(((index as u128) << 120, 8)), test)
                })
            })
    }
}

#[derive(Clone, Debug)]
struct ScannedPrefix {
    bits: u128,
    mask: u128,
    len: u8,
    value: u32,
}

/// The prefixes of one address family.
#[derive(Clone, Debug, Default)]
struct Family {
    root: Node,
    /// All prefixes, longest first, or none if there are too many.
    scanned: Vec<ScannedPrefix>,
}

/// The IPv4 and the IPv6 prefixes of a routing table.
#[derive(Clone, Debug, Default)]
pub struct PrefixIndex([Arc<Family>; 2]);

impl PrefixIndex {
    pub fn get(&self, prefix: &IpNet) -> Option<u32> {
        let (family, key) =
            family_and_key(prefix.network().into(), prefix.addr().is_ipv4(), prefix.prefix_len());
        self.0[family].root.get(key)
    }

    /// Stores the value of a prefix. `None` removes the prefix.
    pub fn set(&mut self, prefix: &IpNet, value: Option<u32>) {
        let (family, key) =
            family_and_key(prefix.network().into(), prefix.addr().is_ipv4(), prefix.prefix_len());
        let Family { root, scanned } = Arc::make_mut(&mut self.0[family]);
        root.set(key, value);
        scanned.clear();
        if root.children.is_empty() && root.prefixes.len() <= SCANNED_PREFIXES_MAX {
            scanned.extend(root.prefixes.iter().map(|((bits, len), value)| ScannedPrefix {
                bits,
                mask: !u128::MAX.unbounded_shr(len.into()),
                len,
                value: *value,
            }));
            scanned.sort_by_key(|it| std::cmp::Reverse(it.len));
        }
    }

    /// Returns the length and the value of the longest prefix of `address` that has at most `len_max` bits.
    #[inline(always)]
    pub(super) fn longest_match(&self, address: Addr, len_max: u8) -> Option<(u8, u32)> {
        let (family, key) = family_and_key(address, address.is_v4(), len_max);
        let Family { root, scanned } = &*self.0[family];
        if scanned.is_empty() {
            return root.longest_match(key);
        }
        scanned.iter().find(|it| key.0 & it.mask == it.bits && it.len <= len_max).map(|it| (it.len, it.value))
    }

    /// Returns true if `test` is true for any prefix. Skips the tries that are shared with `other`.
    pub fn any_unshared(
        &self,
        other: Option<&PrefixIndex>,
        mut test: impl FnMut(IpNet, u32) -> bool,
    ) -> bool {
        (0..2).any(|family| {
            self.0[family].root.any_unshared(
                other.map(|it| &it.0[family].root),
                (0, 0),
                &mut |(bits, len), value| {
                    let prefix: IpNet = match family {
                        0 => Ipv4Net::new_assert(Ipv4Addr::from_bits((bits >> 96) as u32), len).into(),
                        _ => Ipv6Net::new_assert(bits.into(), len).into(),
                    };
                    test(prefix, value)
                },
            )
        })
    }
}

#[inline]
fn family_and_key(address: Addr, is_v4: bool, len: u8) -> (usize, Key) {
    if is_v4 { (0, (address.0 << 96, len.min(32))) } else { (1, (address.0, len.min(128))) }
}
