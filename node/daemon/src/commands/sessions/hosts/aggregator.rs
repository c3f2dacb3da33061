//! Aggregates counters by host, rule or port in bounded memory. Performs no I/O.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use tidegate_api::{HostCounters, SortMeasure};

/// Maximum number of keys. At this limit the lower-ranked half is evicted, because a flood with spoofed
/// sources has millions of keys.
const AGGREGATION_KEYS_MAX: usize = 100_000;

pub(super) struct TopHostsAggregator<K> {
    sort_by: SortMeasure,
    counters_by_key: BTreeMap<K, HostCounters>,
    /// The total, including evicted keys.
    pub(super) total_counters: HostCounters,
    pub(super) is_approximate: bool,
}

impl<K: Ord> TopHostsAggregator<K> {
    pub(super) fn new(sort_by: SortMeasure) -> TopHostsAggregator<K> {
        TopHostsAggregator {
            sort_by,
            counters_by_key: BTreeMap::new(),
            total_counters: HostCounters::default(),
            is_approximate: false,
        }
    }

    pub(super) fn add(&mut self, key: K, counters: &HostCounters) {
        self.add_partial_result([(key, *counters)], counters);
    }

    /// Adds the top rows of a partial result, and that result's total.
    pub(super) fn add_partial_result(
        &mut self,
        rows: impl IntoIterator<Item = (K, HostCounters)>,
        total: &HostCounters,
    ) {
        self.total_counters.add(total);
        for (key, counters) in rows {
            self.counters_by_key.entry(key).or_default().add(&counters);
            if self.counters_by_key.len() >= AGGREGATION_KEYS_MAX {
                self.counters_by_key = self.take_top_rows(AGGREGATION_KEYS_MAX / 2).into_iter().collect();
                self.is_approximate = true;
            }
        }
    }

    /// Returns the top `count` rows, in descending order of the selected measure. Sessions, bytes and refused
    /// attempts break ties.
    pub(super) fn into_top_rows(mut self, count: usize) -> Vec<(K, HostCounters)> {
        self.take_top_rows(count)
    }

    fn take_top_rows(&mut self, count: usize) -> Vec<(K, HostCounters)> {
        let mut rows: Vec<_> = std::mem::take(&mut self.counters_by_key).into_iter().collect();
        rows.sort_by_key(|(_, it)| {
            Reverse((it.count_for_measure(self.sort_by), it.sessions, it.bytes, it.refused_attempts))
        });
        rows.truncate(count);
        rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_flood_keeps_top_talker_in_bounded_memory() {
        // Fails if rows are evicted by the wrong measure, or are never evicted.
        let mut aggregator = TopHostsAggregator::new(SortMeasure::Bytes);
        let session = |bytes| HostCounters { sessions: 1, bytes, ..HostCounters::default() };
        for source in 0..3 * AGGREGATION_KEYS_MAX {
            aggregator.add(source, &session(60));
            if source % 1_000 == 0 {
                aggregator.add(usize::MAX, &session(1_000));
            }
        }
        assert!(aggregator.is_approximate && aggregator.counters_by_key.len() < AGGREGATION_KEYS_MAX);
        assert_eq!(aggregator.total_counters.sessions, 300_300);
        assert_eq!(
            aggregator.into_top_rows(1),
            [(usize::MAX, HostCounters { sessions: 300, ..session(300_000) })]
        );
    }
}
