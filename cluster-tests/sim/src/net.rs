//! The virtual network, which delays, drops, duplicates and partitions messages.

use std::collections::BTreeSet;
use tidegate_sync::cluster::NodeId;
use tidegate_test_support::SeededRng;

/// The impairments of the network.
#[derive(Clone, Copy, Debug)]
pub(super) struct Impairments {
    /// Rates per thousand messages: `loss` drops a message, `duplication` duplicates it, `delay_spikes` multiplies its
    /// delay by ten, and `corruption` corrupts it.
    pub(super) loss: u64,
    pub(super) duplication: u64,
    pub(super) delay_spikes: u64,
    pub(super) corruption: u64,
    /// The maximum normal delay, in microseconds.
    pub(super) max_delay_us: u64,
}

impl Impairments {
    /// A healthy network, as within one rack.
    pub(super) const HEALTHY: Impairments =
        Impairments { loss: 0, duplication: 0, delay_spikes: 0, corruption: 0, max_delay_us: 2_000 };
}

/// The directed paths between nodes.
#[derive(Debug)]
pub(super) struct SimPaths<N> {
    pub(super) impairments: Impairments,
    pub(super) cut_paths: BTreeSet<(N, N)>,
}

impl<N: Copy + Ord> SimPaths<N> {
    pub(super) fn new() -> Self {
        SimPaths { impairments: Impairments::HEALTHY, cut_paths: BTreeSet::new() }
    }

    pub(super) fn is_cut(&self, from: N, to: N) -> bool {
        self.cut_paths.contains(&(from, to))
    }

    /// Returns how many times a message is delivered: 0, 1 or 2.
    pub(super) fn delivery_count(&self, from: N, to: N, rng: &mut SeededRng) -> u64 {
        match self.is_cut(from, to) || rng.chance_per_mille(self.impairments.loss) {
            true => 0,
            false => 1 + u64::from(rng.chance_per_mille(self.impairments.duplication)),
        }
    }

    /// Returns a random message delay, in microseconds.
    pub(super) fn random_delay_us(&self, rng: &mut SeededRng) -> u64 {
        let is_spike = rng.chance_per_mille(self.impairments.delay_spikes);
        rng.range(100, self.impairments.max_delay_us) * if is_spike { 10 } else { 1 }
    }

    pub(super) fn heal(&mut self) {
        self.cut_paths.clear();
    }
}

/// Partition patterns. Each one replaces the previous partition.
impl SimPaths<NodeId> {
    /// Partitions the nodes randomly into two sides.
    pub(super) fn partition_randomly(&mut self, nodes: &[NodeId], rng: &mut SeededRng) {
        self.heal();
        let (left, right): (Vec<NodeId>, Vec<NodeId>) = nodes.iter().partition(|_| rng.chance_per_mille(500));
        for a in left {
            self.cut_paths.extend(right.iter().flat_map(|b| [(a, *b), (*b, a)]));
        }
    }

    /// Blocks all traffic to `node` if `block_inbound` is set, and otherwise all traffic from it.
    pub(super) fn cut_one_way(&mut self, node: NodeId, nodes: &[NodeId], block_inbound: bool) {
        self.heal();
        let others = nodes.iter().copied().filter(|id| *id != node);
        self.cut_paths.extend(others.map(|other| if block_inbound { (other, node) } else { (node, other) }));
    }

    /// Blocks all traffic to and from `node`.
    pub(super) fn isolate(&mut self, node: NodeId, nodes: &[NodeId]) {
        self.heal();
        for other in nodes.iter().copied().filter(|id| *id != node) {
            self.cut_paths.extend([(node, other), (other, node)]);
        }
    }

    /// Partitions the other nodes evenly into two sides, both of which still reach `bridge`.
    pub(super) fn partition_with_bridge(&mut self, bridge: NodeId, nodes: &[NodeId]) {
        self.heal();
        let others: Vec<_> = nodes.iter().copied().filter(|id| *id != bridge).collect();
        let sides = |n: usize| others.iter().copied().skip(n).step_by(2);
        for a in sides(0) {
            self.cut_paths.extend(sides(1).flat_map(|b| [(a, b), (b, a)]));
        }
    }
}
