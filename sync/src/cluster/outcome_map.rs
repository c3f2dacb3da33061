//! A map from request IDs to the outcomes of their proposals. Like [`super::PagedQueue`], it is cheap to clone.

use super::ids::RequestId;
use super::outcome::Outcome;
use serde::ser::SerializeMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Number of partitions of the map. Request IDs are random, so the partitions are about equal in size.
const PARTITION_COUNT: usize = 64;

/// A copy-on-write map: clones share the partitions, and a change copies only one. It serializes exactly like
/// a single `BTreeMap`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct RequestOutcomeMap {
    /// Indexed by the leading bits of the ID, so iterating over the partitions in turn yields the IDs in
    /// order.
    outcomes_by_id_prefix: [Arc<BTreeMap<RequestId, Outcome>>; PARTITION_COUNT],
}

fn map_partition_index(id: &RequestId) -> usize {
    usize::from(id.0[0]) * PARTITION_COUNT / 256
}

impl RequestOutcomeMap {
    pub(super) fn get(&self, id: &RequestId) -> Option<&Outcome> {
        self.outcomes_by_id_prefix[map_partition_index(id)].get(id)
    }

    /// Stores an outcome and returns the previous outcome for `id`, if any.
    pub(super) fn insert(&mut self, id: RequestId, outcome: Outcome) -> Option<Outcome> {
        Arc::make_mut(&mut self.outcomes_by_id_prefix[map_partition_index(&id)]).insert(id, outcome)
    }

    pub(super) fn remove(&mut self, id: &RequestId) {
        Arc::make_mut(&mut self.outcomes_by_id_prefix[map_partition_index(id)]).remove(id);
    }
}

impl Default for RequestOutcomeMap {
    fn default() -> Self {
        RequestOutcomeMap { outcomes_by_id_prefix: std::array::from_fn(|_| Arc::default()) }
    }
}

impl Serialize for RequestOutcomeMap {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer
            .serialize_map(Some(self.outcomes_by_id_prefix.iter().map(|partition| partition.len()).sum()))?;
        let mut all = self.outcomes_by_id_prefix.iter().flat_map(|partition| partition.iter());
        all.try_for_each(|(id, outcome)| map.serialize_entry(id, outcome))?;
        map.end()
    }
}

impl<'de> Deserialize<'de> for RequestOutcomeMap {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut outcomes = RequestOutcomeMap::default();
        for (id, outcome) in BTreeMap::deserialize(deserializer)? {
            outcomes.insert(id, outcome);
        }
        Ok(outcomes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;

    /// Fails if the partitions are not ordered by ID. A member running another release would then compute a
    /// different digest.
    #[test]
    fn serializes_like_plain_btree_map() {
        let (mut outcomes, mut plain) = (RequestOutcomeMap::default(), BTreeMap::new());
        let id = |n: u32| RequestId(u128::from(n).wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes());
        for number in 0..1_000 {
            let outcome = Outcome::ActiveRevision { number, unchanged: false };
            assert_eq!(
                outcomes.insert(id(number % 900), outcome.clone()),
                plain.insert(id(number % 900), outcome)
            );
            outcomes.remove(&id(number / 3));
            plain.remove(&id(number / 3));
        }
        assert!((0..1_000).all(|n| outcomes.get(&id(n)) == plain.get(&id(n))));
        let bytes = codec::encode(&plain);
        assert_eq!(codec::encode(&outcomes), bytes);
        assert_eq!(codec::decode::<RequestOutcomeMap, { 1 << 20 }>(&bytes).unwrap(), outcomes);
    }
}
