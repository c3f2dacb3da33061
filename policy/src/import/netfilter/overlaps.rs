//! Finds, among many sets of flows, the few that may overlap another one.

use super::flows::{Axis, Flows, TooLarge, Work};
use std::collections::BTreeMap;

/// The axes that tell the rules of long chains apart.
const SEARCHED: [Axis; 3] = [Axis::Source, Axis::Destination, Axis::Service];

/// For each axis: the lowest value of each set, with its index, sorted and grouped by how far its values reach. Sets of
/// one group that overlap a range all begin shortly before it, or in it.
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

    /// In order, the indexes of all sets that overlap these flows, and of some more.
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
