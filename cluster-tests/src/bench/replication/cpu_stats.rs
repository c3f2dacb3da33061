//! Derives the cost of replication from the slices of two pairs, of which only one replicates.

use std::collections::BTreeMap;

use super::super::report::median;
use super::cpu_slices::{PairUsage, Slice};

/// Threads that add or save less than this many microseconds per packet are left out of the description.
const MIN_DESCRIBED_COST_US: f64 = 0.005;

/// The CPU time that replication adds on one node in one round, in microseconds per packet.
#[derive(Debug)]
pub(super) struct ReplicationCost {
    /// The result: the trimmed mean of the differences between corresponding slices, without idle time.
    pub(super) cost_us: f64,
    /// The mean over all slices, by thread name.
    by_thread_us: BTreeMap<String, f64>,
    /// The node's whole cost without replication, which has been subtracted.
    standalone_us: f64,
}

impl ReplicationCost {
    /// Compares the node with index `node` in both pairs. The pairs must have the same, nonzero number of
    /// slices.
    pub(super) fn new(
        replicating: &PairUsage,
        standalone: &PairUsage,
        node: usize,
        packets_per_slice: u32,
    ) -> ReplicationCost {
        let us_per_ns: f64 = 1e-3 / f64::from(packets_per_slice);
        let slice_count: f64 = replicating.slices.len() as f64;
        let mut by_thread_us: BTreeMap<String, f64> = BTreeMap::new();
        for (usage, sign) in [(replicating, 1.0), (standalone, -1.0)] {
            for (name, time_ns) in usage.slices.iter().flat_map(|slice| &slice.nodes[node]) {
                *by_thread_us.entry(name.clone()).or_default() +=
                    sign * *time_ns as f64 * us_per_ns / slice_count;
            }
            let idle_ns: f64 = usage.slices.iter().map(|slice| idle_time_ns(usage, slice, node)).sum();
            *by_thread_us.entry("idle".to_owned()).or_default() -= sign * idle_ns * us_per_ns / slice_count;
        }
        let load_time_ns =
            |usage: &PairUsage, slice: &Slice| node_time_ns(slice, node) - idle_time_ns(usage, slice, node);
        let differences_ns: Vec<f64> = (replicating.slices.iter().zip(&standalone.slices))
            .map(|(with, without)| load_time_ns(replicating, with) - load_time_ns(standalone, without))
            .collect();
        let standalone_ns: f64 = standalone.slices.iter().map(|slice| node_time_ns(slice, node)).sum();
        ReplicationCost {
            cost_us: trimmed_mean(differences_ns) * us_per_ns,
            by_thread_us,
            standalone_us: standalone_ns * us_per_ns / slice_count,
        }
    }

    /// Returns the cost and each thread's share of it, largest first, for the progress output.
    pub(super) fn describe(&self) -> String {
        let mut threads: Vec<(&String, &f64)> =
            self.by_thread_us.iter().filter(|(_, cost_us)| cost_us.abs() >= MIN_DESCRIBED_COST_US).collect();
        threads.sort_by(|first, second| second.1.total_cmp(first.1));
        let shares: Vec<String> =
            threads.iter().map(|(name, cost_us)| format!("{name} {cost_us:.2}")).collect();
        format!(
            "{:.2} us on top of {:.2} (mean {:.2}: {})",
            self.cost_us,
            self.standalone_us,
            self.by_thread_us.values().sum::<f64>(),
            shares.join(", ")
        )
    }
}

/// Returns the CPU time of all threads of the node with index `node`.
pub(super) fn node_time_ns(slice: &Slice, node: usize) -> f64 {
    slice.nodes[node].values().sum::<u64>() as f64
}

/// Returns the CPU time that the node with index `node` would have used during the slice without any traffic.
fn idle_time_ns(usage: &PairUsage, slice: &Slice, node: usize) -> f64 {
    usage.idle_cpu_shares[node] * slice.duration.as_nanos() as f64
}

/// Returns the mean of the values without the lowest and the highest quarter.
fn trimmed_mean(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    let kept: &[f64] = &values[values.len() / 4..values.len() - values.len() / 4];
    kept.iter().sum::<f64>() / kept.len() as f64
}

/// Returns the range of the values as a percentage of their median.
pub(super) fn spread_percent(values: &[f64]) -> f64 {
    let highest: f64 = values.iter().copied().fold(f64::NEG_INFINITY, f64::max);
    let lowest: f64 = values.iter().copied().fold(f64::INFINITY, f64::min);
    100.0 * (highest - lowest) / median(values.iter().copied()).abs()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Returns slices in which the first node's daemon and the generator use the given milliseconds.
    fn usage(slices_ms: &[(u64, u64)]) -> PairUsage {
        let slice = |&(daemon, generator): &(u64, u64)| Slice {
            nodes: [
                [("daemon".to_owned(), daemon * 1_000_000), ("generator".to_owned(), generator * 1_000_000)]
                    .into(),
                BTreeMap::new(),
            ],
            send_duration: Duration::ZERO,
            duration: Duration::from_secs(2),
        };
        PairUsage { slices: slices_ms.iter().map(slice).collect(), ..PairUsage::default() }
    }

    /// The machine slows down from slice to slice, and one slice of each pair is disturbed.
    #[test]
    fn cost_ignores_drift_and_outliers() {
        let replicating = usage(&[(3, 11), (93, 21), (3, 31), (3, 41), (3, 51)]);
        let standalone = usage(&[(0, 10), (0, 20), (0, 30), (0, 70), (0, 50)]);
        assert!((ReplicationCost::new(&replicating, &standalone, 0, 1000).cost_us - 4.0).abs() < 1e-9);
        assert_eq!(ReplicationCost::new(&replicating, &standalone, 1, 1000).cost_us, 0.0);
    }

    /// Fails if the cost of cluster membership is charged to the packets.
    #[test]
    fn idle_time_is_subtracted_from_both_pairs() {
        let replicating = PairUsage { idle_cpu_shares: [0.001, 0.0], ..usage(&[(3, 15)]) };
        let standalone = PairUsage { idle_cpu_shares: [0.000_25, 0.0], ..usage(&[(1, 10)]) };
        assert_eq!(
            ReplicationCost::new(&replicating, &standalone, 0, 1000).describe(),
            "5.50 us on top of 11.00 (mean 5.50: generator 5.00, daemon 2.00, idle -1.50)"
        );
    }

    #[test]
    fn spread_is_relative_to_the_median() {
        assert_eq!(spread_percent(&[4.0, 9.0, 3.0]), 150.0);
        assert_eq!(spread_percent(&[-4.0, 1.0, -5.0]), 150.0);
    }
}
