//! Aggregates counters by host, rule or port in bounded memory. Performs no I/O.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use tidegate_api::{HostFigures, Measure};

/// Maximum number of keys. At this limit the lower-ranked half is evicted, because a flood with spoofed
/// sources has millions of keys.
const KEYS_MAX: usize = 100_000;

pub(super) struct Sums<K> {
    most: Measure,
    by_key: BTreeMap<K, HostFigures>,
    /// The total, including evicted keys.
    pub(super) total: HostFigures,
    pub(super) is_approximate: bool,
}

impl<K: Ord> Sums<K> {
    pub(super) fn new(most: Measure) -> Sums<K> {
        Sums { most, by_key: BTreeMap::new(), total: HostFigures::default(), is_approximate: false }
    }

    pub(super) fn add(&mut self, key: K, figures: &HostFigures) {
        self.add_part([(key, *figures)], figures);
    }

    /// Adds the top rows of a partial result, and that result's total.
    pub(super) fn add_part(&mut self, rows: impl IntoIterator<Item = (K, HostFigures)>, total: &HostFigures) {
        self.total.add(total);
        for (key, figures) in rows {
            self.by_key.entry(key).or_default().add(&figures);
            if self.by_key.len() >= KEYS_MAX {
                self.by_key = self.take_first(KEYS_MAX / 2).into_iter().collect();
                self.is_approximate = true;
            }
        }
    }

    /// Returns the top `count` rows, in descending order of the selected measure. Sessions, bytes and refused
    /// attempts break ties.
    pub(super) fn first(mut self, count: usize) -> Vec<(K, HostFigures)> {
        self.take_first(count)
    }

    fn take_first(&mut self, count: usize) -> Vec<(K, HostFigures)> {
        let mut rows: Vec<_> = std::mem::take(&mut self.by_key).into_iter().collect();
        rows.sort_by_key(|(_, it)| Reverse((it.of(self.most), it.sessions, it.bytes, it.refused)));
        rows.truncate(count);
        rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_sources_hides_no_large_one_and_takes_bounded_memory() {
        // Fails if rows are evicted by the wrong measure, or are never evicted.
        let mut sums = Sums::new(Measure::Bytes);
        let session = |bytes| HostFigures { sessions: 1, bytes, ..HostFigures::default() };
        for source in 0..3 * KEYS_MAX {
            sums.add(source, &session(60));
            if source % 1_000 == 0 {
                sums.add(usize::MAX, &session(1_000));
            }
        }
        assert!(sums.is_approximate && sums.by_key.len() < KEYS_MAX);
        assert_eq!(sums.total.sessions, 300_300);
        assert_eq!(sums.first(1), [(usize::MAX, HostFigures { sessions: 300, ..session(300_000) })]);
    }
}
