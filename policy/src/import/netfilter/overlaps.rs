//! An index that quickly finds the flow sets that may overlap a given set.

use super::flows::{Axis, Flows, TooLarge, Work};
use std::collections::BTreeMap;

/// The indexed axes, which are those that usually differ between the rules of a long chain.
const SEARCHED: [Axis; 3] = [Axis::Source, Axis::Destination, Axis::Service];

/// For each axis, stores the lowest value and index of every set, sorted and grouped by an upper bound on the
/// set's width. A set can overlap a range only if it starts inside the range or at most that width before it.
pub(super) struct Overlaps([BTreeMap<u128, Vec<(u128, usize)>>; 3]);

impl Overlaps {
    pub(super) fn new<'f>(sets: impl Iterator<Item = &'f Flows> + Clone) -> Self {
        Overlaps(SEARCHED.map(|axis| {
            let mut groups: BTreeMap<u128, Vec<_>> = BTreeMap::new();
            for (i, flows) in sets.clone().enumerate() {
                let (lowest, highest) = flows[axis].bounds();
                let reach = u128::MAX.checked_shr((highest - lowest).leading_zeros()).unwrap_or(0);
                groups.entry(reach).or_default().push((lowest, i));
            }
            groups.values_mut().for_each(|group| group.sort_unstable());
            groups
        }))
    }

    /// Returns the sorted indices of all sets that overlap `flows`. The result may include false positives.
    pub(super) fn near(&self, flows: &Flows, work: &Work) -> Result<Vec<usize>, TooLarge> {
        let on_axis = SEARCHED.iter().zip(&self.0).map(|(axis, groups)| {
            let (lowest, highest) = flows[*axis].bounds();
            let near = groups.iter().map(|(reach, group)| {
                let first = group.partition_point(|(begin, _)| *begin < lowest.saturating_sub(*reach));
                &group[first..group.partition_point(|(begin, _)| *begin <= highest)]
            });
            near.collect::<Vec<_>>()
        });
        let fewest = on_axis.min_by_key(|groups| groups.iter().map(|group| group.len()).sum::<usize>());
        let mut indexes: Vec<_> = fewest.into_iter().flatten().flatten().map(|(_, i)| *i).collect();
        work.spend(indexes.len())?;
        indexes.sort_unstable();
        Ok(indexes)
    }
}
