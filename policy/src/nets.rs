//! Indexes of IPv4 prefixes that answer overlap and containment queries without a linear scan.

use ipnet::Ipv4Net;
use std::collections::BTreeMap;

/// Counts the prefixes and addresses examined, for tests that compare the cost of small and large policies.
#[cfg(test)]
pub(super) mod looks {
    use std::cell::Cell;

    thread_local!(static LOOKS: Cell<usize> = const { Cell::new(0) });

    pub(super) fn count(more: usize) {
        LOOKS.set(LOOKS.get() + more);
    }

    /// Returns this thread's count and resets it.
    pub(crate) fn take() -> usize {
        LOOKS.take()
    }
}

/// A map from non-overlapping prefixes to values.
#[derive(Debug)]
pub(super) struct DisjointNets<T>(BTreeMap<u32, (Ipv4Net, T)>);

impl<T> Default for DisjointNets<T> {
    fn default() -> Self {
        DisjointNets(BTreeMap::new())
    }
}

impl<T> DisjointNets<T> {
    /// Returns an entry that overlaps `net`, if there is one.
    pub(super) fn overlapping(&self, net: Ipv4Net) -> Option<&(Ipv4Net, T)> {
        #[cfg(test)]
        looks::count(1);
        // If two prefixes overlap, one contains the other. It is therefore enough to check the last entry
        // that starts within or before `net`.
        let (_, last) = self.0.range(..=u32::from(net.broadcast())).next_back()?;
        (last.0.contains(&net) || net.contains(&last.0)).then_some(last)
    }

    /// Inserts a prefix, which must not overlap any existing entry.
    pub(super) fn insert(&mut self, net: Ipv4Net, value: T) {
        debug_assert!(self.overlapping(net).is_none());
        self.0.insert(u32::from(net.network()), (net.trunc(), value));
    }
}

impl DisjointNets<()> {
    /// Builds a set that covers the same addresses as `nets`, which may overlap.
    pub(super) fn of(nets: impl IntoIterator<Item = Ipv4Net>) -> Self {
        let mut nets: Vec<Ipv4Net> = nets.into_iter().map(|net| net.trunc()).collect();
        nets.sort_unstable_by_key(Ipv4Net::prefix_len);
        let mut all = DisjointNets::default();
        for net in nets {
            if all.overlapping(net).is_none() {
                all.insert(net, ());
            }
        }
        all
    }

    /// Returns true if a single prefix in the set contains all of `net`.
    pub(super) fn hold(&self, net: Ipv4Net) -> bool {
        self.overlapping(net).is_some_and(|(other, ())| other.contains(&net))
    }
}

/// A map from possibly nested prefixes to values. Among duplicate prefixes, the first one wins.
#[derive(Debug)]
pub(super) struct NestedNets<T> {
    nets: BTreeMap<Ipv4Net, (usize, T)>,
    /// Bitmask of the prefix lengths that occur in `nets`.
    lengths: u64,
}

impl<T> NestedNets<T> {
    pub(super) fn of(nets: impl IntoIterator<Item = (Ipv4Net, T)>) -> Self {
        let mut all = NestedNets { nets: BTreeMap::new(), lengths: 0 };
        for (place, (net, value)) in nets.into_iter().enumerate() {
            all.lengths |= 1 << net.prefix_len();
            all.nets.entry(net.trunc()).or_insert((place, value));
        }
        all
    }

    /// Returns the value of the first prefix, in insertion order, that contains `net`.
    pub(super) fn holder(&self, net: Ipv4Net) -> Option<&T> {
        #[cfg(test)]
        looks::count(1);
        let lengths = (0..=net.prefix_len()).filter(|length| self.lengths >> length & 1 != 0);
        let wider = lengths.filter_map(|length| Ipv4Net::new(net.addr(), length).ok());
        let holders = wider.filter_map(|wide| self.nets.get(&wide.trunc()));
        holders.min_by_key(|(place, _)| *place).map(|(_, value)| value)
    }
}

/// Returns the index range of the addresses in `sorted` that lie within `net`.
pub(super) fn held(sorted: &[u32], net: Ipv4Net) -> std::ops::Range<usize> {
    let (first, last) = (u32::from(net.network()), u32::from(net.broadcast()));
    let held = sorted.partition_point(|address| *address < first)
        ..sorted.partition_point(|address| *address <= last);
    #[cfg(test)]
    looks::count(1 + held.len());
    held
}

#[cfg(test)]
mod tests {
    use super::*;

    fn net(text: &str) -> Ipv4Net {
        text.parse().unwrap()
    }

    /// Generates deterministic prefixes, many of which overlap.
    fn some_nets(count: u32) -> Vec<Ipv4Net> {
        let mut state = 7_u32;
        let mut draw = || {
            state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            state >> 8
        };
        (0..count).map(|_| Ipv4Net::new((draw() << 20).into(), 6 + (draw() % 9) as u8).unwrap()).collect()
    }

    /// Fails if an index gives a different answer than a linear scan.
    #[test]
    fn the_answers_are_those_of_a_look_at_each() {
        let overlap = |a: &Ipv4Net, b: &Ipv4Net| a.contains(b) || b.contains(a);
        let (all, asked) = (some_nets(60), some_nets(400));
        let mut disjoint = DisjointNets::default();
        let mut kept: Vec<Ipv4Net> = Vec::new();
        for net in &all {
            let is_taken = kept.iter().any(|other| overlap(other, net));
            assert_eq!(disjoint.overlapping(*net).is_some(), is_taken, "{net} in {kept:?}");
            if !is_taken {
                disjoint.insert(*net, ());
                kept.push(*net);
            }
        }
        let (whole, nested) =
            (DisjointNets::of(all.clone()), NestedNets::of(all.iter().copied().zip(0_usize..)));
        for one in &asked {
            assert_eq!(whole.hold(*one), all.iter().any(|other| other.contains(one)), "{one}");
            let first = all.iter().position(|other| other.contains(one));
            assert_eq!(nested.holder(*one).copied(), first, "{one}");
        }
    }

    #[test]
    fn addresses_in_a_prefix_are_found_in_a_sorted_list() {
        let sorted = ["10.0.0.1", "10.0.1.0", "10.0.1.255", "10.0.2.0"]
            .map(|a| u32::from(a.parse::<std::net::Ipv4Addr>().unwrap()));
        assert_eq!(held(&sorted, net("10.0.1.0/24")), 1..3);
        assert_eq!(held(&sorted, net("0.0.0.0/0")), 0..4);
        assert_eq!(held(&sorted, net("10.9.0.0/16")), 4..4);
    }
}
