//! Maps an address or port to the sets of rules whose prefixes contain it.
//!
//! Any two prefixes are either nested or disjoint. The prefixes of a policy therefore divide the address
//! space into at most two intervals per prefix, and each interval has one innermost prefix. A lookup is a
//! single search for the interval, which yields a list of sets. Port ranges are converted to 16-bit prefixes.
//!
//! An interval's list has the sets of all enclosing prefixes. To keep lists short, a prefix that contains
//! many others gets a precomputed union of its own set and those of its enclosing prefixes. Few prefixes need
//! such a union, and every other prefix appears in at most [`INSIDE_MIN`] lists.

use crate::addr::Addr;
use crate::bitmaps::{Builder, SetId};
use crate::objects::PortRange;
use crate::search::{Number, Search};
use ipnet::IpNet;

/// A range that contains at least this many other ranges gets a precomputed union.
const INSIDE_MIN: u32 = 32;

const NONE: u32 = u32::MAX;

/// An inclusive range and the set of rules that match it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Nested<T> {
    pub(crate) first: T,
    pub(crate) last: T,
    pub(crate) set: SetId,
}

/// An immutable index of ranges in which any two are either nested or disjoint.
#[derive(Debug)]
pub(crate) struct Intervals<T: Number> {
    /// The start of each interval. An interval ends where the next one starts.
    starts: T::Search,
    /// The position in `sets` of each interval's list of rule sets. Entry 0 is for values below all
    /// intervals.
    lists: Box<[List]>,
    sets: Box<[SetId]>,
}

/// A slice of `Intervals::sets`.
#[derive(Clone, Copy, Debug)]
struct List {
    at: u32,
    len: u32,
}

/// The state of a range during the build: the index of its enclosing range, the number of ranges it contains,
/// and its set.
#[derive(Clone, Copy)]
struct Stored {
    outer: u32,
    inside: u32,
    set: SetId,
    /// True if `set` also includes the sets of all enclosing ranges.
    united: bool,
}

impl<T: Number> Intervals<T> {
    /// Builds the index. `any` is the set of rules that match every value, and is added to every interval's
    /// list. The ranges must be distinct, and must not overlap unless they are nested.
    pub(crate) fn new(mut ranges: Vec<Nested<T>>, any: Option<SetId>, builder: &mut Builder) -> Self {
        // The outer of two ranges with the same start comes first.
        ranges.sort_unstable_by(|a, b| a.first.cmp(&b.first).then(b.last.cmp(&a.last)));
        let (cuts, mut stored) = cut_line(&ranges);
        for i in (0..stored.len()).rev() {
            let Stored { outer, inside, .. } = stored[i];
            if let Some(outer) = stored.get_mut(outer as usize) {
                outer.inside += inside + 1;
            }
        }
        let mut sets: Vec<SetId> = any.into_iter().collect();
        let bottom = List { at: 0, len: sets.len() as u32 };
        let mut lists: Vec<List> = Vec::with_capacity(stored.len());
        // Outer ranges come before inner ones.
        for i in 0..stored.len() {
            let around = stored.get(stored[i].outer as usize).copied();
            if stored[i].inside >= INSIDE_MIN {
                unite(&mut stored[i], around, builder);
            }
            let at = sets.len() as u32;
            sets.push(stored[i].set);
            let List { at: from, len } = match around {
                Some(_) if !stored[i].united => lists[stored[i].outer as usize],
                _ => bottom,
            };
            sets.extend_from_within(from as usize..(from + len) as usize);
            lists.push(List { at, len: len + 1 });
        }
        let list = |i: u32| lists.get(i as usize).copied().unwrap_or(bottom);
        Intervals {
            lists: std::iter::once(bottom).chain(cuts.iter().map(|c| list(c.1))).collect(),
            starts: T::Search::new(cuts.into_iter().map(|c| c.0).collect()),
            sets: sets.into(),
        }
    }

    /// Returns the index of the interval that contains `value`.
    #[inline]
    pub(crate) fn interval(&self, value: T) -> u32 {
        self.starts.at_or_below(value) as u32
    }

    /// Returns the rule sets of all ranges that enclose an interval, plus the set of rules that match every
    /// value.
    #[inline]
    pub(crate) fn around(&self, interval: u32) -> &[SetId] {
        let List { at, len } = self.lists[interval as usize];
        &self.sets[at as usize..(at + len) as usize]
    }

    /// Returns the rule sets of all ranges that contain `value`, plus the set of rules that match every
    /// value.
    #[inline]
    pub(crate) fn holding(&self, value: T) -> &[SetId] {
        self.around(self.interval(value))
    }
}

/// Merges the sets of all enclosing ranges into the set of `range`, unless the memory for unions is
/// exhausted.
fn unite(range: &mut Stored, around: Option<Stored>, builder: &mut Builder) {
    match around {
        None => range.united = true,
        // The enclosing range contains more ranges, so it already has its union unless memory ran out.
        Some(outer) if outer.united => {
            if let Some(set) = builder.union(range.set, outer.set) {
                (range.set, range.united) = (set, true);
            }
        }
        Some(_) => {}
    }
}

/// Splits the value space into intervals. Returns the start and innermost range (or `NONE`) of each interval,
/// and the build state of each range.
fn cut_line<T: Number>(ranges: &[Nested<T>]) -> (Vec<(T, u32)>, Vec<Stored>) {
    let mut cuts: Vec<(T, u32)> = Vec::with_capacity(ranges.len() * 2);
    let mut stored = Vec::with_capacity(ranges.len());
    let mut open: Vec<u32> = Vec::new();
    let top = |open: &[u32]| open.last().copied().unwrap_or(NONE);
    let close = |open: &mut Vec<u32>, cuts: &mut Vec<(T, u32)>, before: Option<T>| {
        while let Some(last) = open.last().map(|i| ranges[*i as usize].last) {
            if before.is_some_and(|b| last >= b) {
                break;
            }
            open.pop();
            if let Some(next) = last.next() {
                cut(cuts, next, top(open));
            }
        }
    };
    for (i, range) in ranges.iter().enumerate() {
        close(&mut open, &mut cuts, Some(range.first));
        stored.push(Stored { outer: top(&open), inside: 0, set: range.set, united: false });
        open.push(i as u32);
        cut(&mut cuts, range.first, i as u32);
    }
    close(&mut open, &mut cuts, None);
    (cuts, stored)
}

/// Starts an interval at `at`, replacing any interval that already starts there.
fn cut<T: PartialEq>(cuts: &mut Vec<(T, u32)>, at: T, innermost: u32) {
    match cuts.last_mut() {
        Some(last) if last.0 == at => last.1 = innermost,
        _ => cuts.push((at, innermost)),
    }
}

/// Disjoint, inclusive address ranges in ascending order.
type Ranges = Vec<(u128, u128)>;

/// Address ranges for IPv4 and for IPv6, in that order.
pub type PrefixesByFamily = [Ranges; 2];

/// Returns the first and last address of a prefix as [`Addr`] values.
pub(crate) fn prefix_bounds(prefix: &IpNet) -> (u128, u128) {
    (Addr::from(prefix.network()).0, Addr::from(prefix.broadcast()).0)
}

/// Converts prefixes to sorted, disjoint ranges for each family, merging adjacent ranges.
pub fn families(prefixes: &[IpNet]) -> PrefixesByFamily {
    let mut families = PrefixesByFamily::default();
    for prefix in prefixes {
        families[usize::from(!prefix.addr().is_ipv4())].push(prefix_bounds(prefix));
    }
    families.map(joined)
}

/// Sorts ranges and merges those that overlap or are adjacent.
pub(crate) fn joined(mut ranges: Ranges) -> Ranges {
    ranges.sort_unstable();
    let mut joined = Ranges::with_capacity(ranges.len());
    for range in ranges {
        match joined.last_mut() {
            Some(last) if range.0 <= last.1.saturating_add(1) => last.1 = last.1.max(range.1),
            _ => joined.push(range),
        }
    }
    joined
}

/// Calls `emit` for each prefix in the minimal set of 16-bit prefixes that covers a port range. There are at
/// most 30.
pub(crate) fn port_prefixes(range: PortRange, mut emit: impl FnMut(PortRange)) {
    let (mut at, end) = (u32::from(range.first), u32::from(range.last) + 1);
    while at < end {
        let aligned = if at == 0 { 1 << 16 } else { 1 << at.trailing_zeros() };
        let mut size = aligned;
        while at + size > end {
            size /= 2;
        }
        emit(PortRange { first: at as u16, last: (at + size - 1) as u16 });
        at += size;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Builds ranges that each have a one-rule set, and returns them with their rule numbers.
    fn ranges(list: &[(u8, u8)], builder: &mut Builder) -> Vec<(Nested<u16>, u32)> {
        let mut v: Vec<_> = list
            .iter()
            .map(|(bits, len)| {
                let size = 1u16 << (8 - len % 9);
                let first = u16::from(*bits) / size * size;
                (first, first + size - 1)
            })
            .collect();
        v.sort_unstable();
        v.dedup();
        let nested = |(i, (first, last))| {
            let set = builder.add(vec![i as u32]).unwrap();
            (Nested { first, last, set }, i as u32)
        };
        v.into_iter().enumerate().map(nested).collect()
    }

    fn rules(sets: &[SetId], bitmaps: &crate::bitmaps::Bitmaps) -> Vec<u32> {
        let bits = |word: u64| (0..64).filter(move |bit| word >> bit & 1 == 1);
        (0..64).flat_map(|w| bits(bitmaps.word(sets, 0, w)).map(move |bit| w * 64 + bit)).collect()
    }

    proptest! {
        /// Fails if the sweep does not return to the enclosing prefix, if it loses a boundary, or if a union
        /// omits an enclosing range. With 200 ranges in 256 values, many ranges get unions.
        #[test]
        fn holding_finds_exactly_the_ranges_around_a_value(
            list in proptest::collection::vec((any::<u8>(), any::<u8>()), 0..200),
            with_any: bool,
        ) {
            let mut builder = Builder::new(1000);
            let ranges = ranges(&list, &mut builder);
            let everywhere = with_any.then(|| builder.add(vec![999]).unwrap());
            let index = Intervals::new(ranges.iter().map(|r| r.0).collect(), everywhere, &mut builder);
            let bitmaps = builder.finish();
            for value in 0..=256u16 {
                let found = rules(index.holding(value), &bitmaps);
                let holds = |r: &Nested<u16>| r.first <= value && value <= r.last;
                let mut expected: Vec<_> = ranges.iter().filter(|(r, _)| holds(r)).map(|r| r.1).collect();
                expected.extend(with_any.then_some(999));
                prop_assert_eq!(found, expected);
            }
        }

        /// Fails if a prefix is misaligned or missing, or if a port is covered twice.
        #[test]
        fn port_prefixes_are_aligned_and_cover_the_range_once(a: u16, b: u16) {
            let range = PortRange { first: a.min(b), last: a.max(b) };
            let mut at = u32::from(range.first);
            let mut pieces = 0;
            port_prefixes(range, |p| {
                assert_eq!(u32::from(p.first), at);
                assert!(p.width().is_power_of_two() && u32::from(p.first).is_multiple_of(p.width()));
                at = u32::from(p.last) + 1;
                pieces += 1;
            });
            prop_assert_eq!(at, u32::from(range.last) + 1);
            prop_assert!(pieces <= 30);
        }
    }

    #[test]
    fn the_ends_of_the_number_line_are_found() {
        let all = Nested { first: 0, last: u128::MAX, set: 7 };
        let top = Nested { first: u128::MAX, last: u128::MAX, set: 9 };
        let index = Intervals::new(vec![top, all], None, &mut Builder::new(1));
        assert_eq!(index.holding(0), [7]);
        assert_eq!(index.holding(u128::MAX), [9, 7]);
    }

    /// Fails if a long list is built where a single union would do.
    #[test]
    fn lists_stay_short_inside_wide_ranges() {
        let mut builder = Builder::new(1000);
        let mut set = |rule| builder.add(vec![rule]).unwrap();
        let mut ranges: Vec<_> =
            (0..16).map(|n| Nested { first: 0u32, last: u32::MAX >> n, set: set(n) }).collect();
        ranges.extend((0..200).map(|n| Nested { first: n, last: n, set: set(100 + n) }));
        let index = Intervals::new(ranges, None, &mut builder);
        let list = index.holding(5);
        assert_eq!(list.len(), 2);
        assert_eq!(rules(list, &builder.finish()), [(0..16).collect(), vec![105]].concat());
    }
}
