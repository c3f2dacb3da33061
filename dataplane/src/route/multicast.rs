//! Multicast routes (J13): the required ingress interface and the egress interfaces of each group.

use super::{PORTS_MAX, PortId};
use crate::addr::Addr;
use std::collections::BTreeMap;

/// A set of network interfaces, stored as a bitmask.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct PortSet(u64);

const _: () = assert!(PORTS_MAX <= 64);

impl PortSet {
    /// Creates a set from a bitmask returned by [`PortSet::bits`].
    #[inline]
    pub fn from_bits(bits: u64) -> PortSet {
        PortSet(bits)
    }

    /// Returns the bitmask, in which bit `n` represents `PortId(n)`.
    #[inline]
    pub fn bits(self) -> u64 {
        self.0
    }

    /// Adds an interface. IDs of 64 and above are ignored.
    pub fn insert(&mut self, port: PortId) {
        self.0 |= 1u64.checked_shl(u32::from(port.0)).unwrap_or(0);
    }

    pub fn contains(self, port: PortId) -> bool {
        self.0.checked_shr(u32::from(port.0)).unwrap_or(0) & 1 != 0
    }

    #[inline]
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Returns the interfaces in ascending order of ID.
    #[inline]
    pub fn iter(self) -> impl Iterator<Item = PortId> {
        let mut rest = self.0;
        std::iter::from_fn(move || {
            let port = (rest != 0).then(|| PortId(rest.trailing_zeros() as u8))?;
            rest &= rest - 1;
            Some(port)
        })
    }
}

impl FromIterator<PortId> for PortSet {
    fn from_iter<T: IntoIterator<Item = PortId>>(ports: T) -> Self {
        let mut set = PortSet::default();
        ports.into_iter().for_each(|port| set.insert(port));
        set
    }
}

/// A multicast route.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MulticastWay {
    /// The required ingress interface. A packet that arrives on another interface took a detour or has
    /// already been forwarded.
    pub input: PortId,
    /// The egress interfaces, subject to the policy.
    pub outputs: PortSet,
}

/// The multicast routing table, keyed by group and source. A source of `None` matches any source.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct MulticastWays(BTreeMap<(Addr, Option<Addr>), MulticastWay>);

impl MulticastWays {
    /// Returns the route for this source and group, or else the group's any-source route.
    #[inline]
    pub fn find(&self, source: Addr, group: Addr) -> Option<&MulticastWay> {
        self.0.get(&(group, Some(source))).or_else(|| self.0.get(&(group, None)))
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the ingress interfaces of all multicast routes.
    pub fn inputs(&self) -> PortSet {
        self.0.values().map(|way| way.input).collect()
    }

    /// Adds a route unless an earlier route shadows it. The first match wins, so an any-source route shadows
    /// all later routes for its group.
    pub fn add(&mut self, source: Option<Addr>, group: Addr, way: MulticastWay) {
        if !self.0.contains_key(&(group, None)) {
            self.0.entry((group, source)).or_insert(way);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn v4(last: u8) -> Addr {
        Addr::from_v4([239, 0, 0, last])
    }

    #[test]
    fn a_set_holds_each_port_once_and_only_ports() {
        let set: PortSet = [PortId(63), PortId(0), PortId(63), PortId(64), PortId(255)].into_iter().collect();
        assert_eq!(set.iter().collect::<Vec<_>>(), [PortId(0), PortId(63)]);
        assert!(set.contains(PortId(63)) && !set.contains(PortId(64)) && !set.is_empty());
    }

    #[test]
    fn the_source_counts_before_any_source_and_the_first_before_later_ones() {
        // Fails if a later route replaces an earlier one, or takes effect despite an earlier any-source
        // route.
        let way = |port| MulticastWay { input: PortId(port), outputs: PortSet::default() };
        let (a, b) = (Addr::from_v4([10, 0, 0, 1]), Addr::from_v4([10, 0, 0, 2]));
        let mut ways = MulticastWays::default();
        ways.add(Some(a), v4(1), way(1));
        ways.add(None, v4(1), way(2));
        ways.add(Some(b), v4(1), way(3));
        ways.add(Some(a), v4(1), way(4));
        ways.add(Some(b), v4(2), way(5));
        let found = |source, group| ways.find(source, v4(group)).map(|way| way.input.0);
        assert_eq!((found(a, 1), found(b, 1)), (Some(1), Some(2)));
        assert_eq!((found(a, 2), found(b, 2), found(a, 3)), (None, Some(5), None));
    }
}
