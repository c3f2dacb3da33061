//! Sets of integers, used for addresses, ports, protocols and interfaces.

use std::rc::Rc;

/// A set of integers, stored as sorted inclusive ranges that are neither overlapping nor adjacent. Clones
/// share their storage, so many rules can refer to one large set. Operations that combine a large and a small
/// set use binary search on the large one.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(super) struct Ranges(Rc<Vec<(u128, u128)>>);

impl FromIterator<(u128, u128)> for Ranges {
    fn from_iter<I: IntoIterator<Item = (u128, u128)>>(ranges: I) -> Self {
        let mut ranges: Vec<_> = ranges.into_iter().filter(|(first, last)| first <= last).collect();
        ranges.sort_unstable();
        ranges.dedup_by(|next, kept| {
            let joins = next.0 <= kept.1.saturating_add(1);
            if joins {
                kept.1 = kept.1.max(next.1);
            }
            joins
        });
        Ranges(Rc::new(ranges))
    }
}

impl Ranges {
    pub(super) fn span(first: u128, last: u128) -> Self {
        [(first, last)].into_iter().collect()
    }

    pub(super) fn of(numbers: impl IntoIterator<Item = u128>) -> Self {
        numbers.into_iter().map(|n| (n, n)).collect()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u128, u128)> + '_ {
        self.0.iter().copied()
    }

    /// Iterates over the individual numbers. Use this only for small sets.
    pub(super) fn numbers(&self) -> impl Iterator<Item = u128> + '_ {
        self.iter().flat_map(|(first, last)| first..=last)
    }

    /// Returns the number of ranges.
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the number of ranges, or 0 if the storage is shared with another set.
    pub(super) fn unshared(&self) -> usize {
        if Rc::strong_count(&self.0) == 1 { self.len() } else { 0 }
    }

    /// Returns the lowest and highest number, or `(0, 0)` for an empty set.
    pub(super) fn bounds(&self) -> (u128, u128) {
        (self.0.first().map_or(0, |range| range.0), self.0.last().map_or(0, |range| range.1))
    }

    pub(super) fn contains(&self, number: u128) -> bool {
        self.from(number).first().is_some_and(|range| range.0 <= number)
    }

    pub(super) fn overlaps(&self, other: &Ranges) -> bool {
        let (few, many) = if self.len() <= other.len() { (self, other) } else { (other, self) };
        few.iter().any(|(first, last)| many.from(first).first().is_some_and(|range| range.0 <= last))
    }

    pub(super) fn covers(&self, other: &Ranges) -> bool {
        let holds = |(first, last)| self.from(first).first().is_some_and(|r| r.0 <= first && last <= r.1);
        let (Some(lowest), Some(highest)) = (other.0.first(), other.0.last()) else { return true };
        Rc::ptr_eq(&self.0, &other.0) || holds((lowest.0, highest.1)) || other.iter().all(holds)
    }

    pub(super) fn and(&self, other: &Ranges) -> Ranges {
        if self.covers(other) {
            return other.clone();
        }
        if other.covers(self) {
            return self.clone();
        }
        let (few, many) = if self.len() <= other.len() { (self, other) } else { (other, self) };
        let common = few.iter().flat_map(|(first, last)| {
            let touched = many.from(first).iter().take_while(move |range| range.0 <= last);
            touched.map(move |range| (range.0.max(first), range.1.min(last)))
        });
        Ranges(Rc::new(common.collect()))
    }

    pub(super) fn or(&self, other: &Ranges) -> Ranges {
        self.iter().chain(other.iter()).collect()
    }

    pub(super) fn without(&self, other: &Ranges) -> Ranges {
        let mut gaps = Vec::with_capacity(other.len() + 1);
        let mut next = Some(0);
        for (first, last) in other.iter() {
            gaps.extend(next.filter(|next| *next < first).map(|next| (next, first - 1)));
            next = last.checked_add(1);
        }
        gaps.extend(next.map(|next| (next, u128::MAX)));
        self.and(&Ranges(Rc::new(gaps)))
    }

    /// Returns the ranges that end at or after `number`.
    fn from(&self, number: u128) -> &[(u128, u128)] {
        &self.0[self.0.partition_point(|range| range.1 < number)..]
    }
}
