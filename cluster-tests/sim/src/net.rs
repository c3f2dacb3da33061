//! The virtual network, which delays, drops, duplicates and partitions messages.

use super::rng::Rng;
use std::collections::BTreeSet;
use tidegate_sync::cluster::NodeId;

/// The impairments of the network.
#[derive(Clone, Copy, Debug)]
pub(super) struct SimWeather {
    /// Rates per thousand messages: `loss` drops a message, `twice` duplicates it, `late` multiplies its
    /// delay by ten, and `spoilt` corrupts it.
    pub(super) loss: u64,
    pub(super) twice: u64,
    pub(super) late: u64,
    pub(super) spoilt: u64,
    /// The maximum normal delay, in microseconds.
    pub(super) delay: u64,
}

impl SimWeather {
    /// A healthy network, as within one rack.
    pub(super) const FAIR: SimWeather = SimWeather { loss: 0, twice: 0, late: 0, spoilt: 0, delay: 2_000 };
}

/// The directed paths between nodes.
#[derive(Debug)]
pub(super) struct SimWays<N> {
    pub(super) weather: SimWeather,
    pub(super) cut: BTreeSet<(N, N)>,
}

impl<N: Copy + Ord> SimWays<N> {
    pub(super) fn new() -> Self {
        SimWays { weather: SimWeather::FAIR, cut: BTreeSet::new() }
    }

    pub(super) fn is_cut(&self, from: N, to: N) -> bool {
        self.cut.contains(&(from, to))
    }

    /// Returns how many times a message is delivered: 0, 1 or 2.
    pub(super) fn copies(&self, from: N, to: N, rng: &mut Rng) -> u64 {
        match self.is_cut(from, to) || rng.per_mille(self.weather.loss) {
            true => 0,
            false => 1 + u64::from(rng.per_mille(self.weather.twice)),
        }
    }

    /// Returns a random message delay, in microseconds.
    pub(super) fn delay(&self, rng: &mut Rng) -> u64 {
        let late = rng.per_mille(self.weather.late);
        rng.range(100, self.weather.delay) * if late { 10 } else { 1 }
    }

    pub(super) fn heal(&mut self) {
        self.cut.clear();
    }
}

/// Partition patterns. Each one replaces the previous partition.
impl SimWays<NodeId> {
    /// Partitions the nodes randomly into two sides.
    pub(super) fn split(&mut self, nodes: &[NodeId], rng: &mut Rng) {
        self.heal();
        let (left, right): (Vec<NodeId>, Vec<NodeId>) = nodes.iter().partition(|_| rng.per_mille(500));
        for a in left {
            self.cut.extend(right.iter().flat_map(|b| [(a, *b), (*b, a)]));
        }
    }

    /// Blocks all traffic to `node` if `deaf` is set, and otherwise all traffic from it.
    pub(super) fn one_way(&mut self, node: NodeId, nodes: &[NodeId], deaf: bool) {
        self.heal();
        let others = nodes.iter().copied().filter(|id| *id != node);
        self.cut.extend(others.map(|other| if deaf { (other, node) } else { (node, other) }));
    }

    /// Blocks all traffic to and from `node`.
    pub(super) fn isolate(&mut self, node: NodeId, nodes: &[NodeId]) {
        self.heal();
        for other in nodes.iter().copied().filter(|id| *id != node) {
            self.cut.extend([(node, other), (other, node)]);
        }
    }

    /// Partitions the other nodes evenly into two sides, both of which still reach `over`.
    pub(super) fn bridge(&mut self, over: NodeId, nodes: &[NodeId]) {
        self.heal();
        let others: Vec<_> = nodes.iter().copied().filter(|id| *id != over).collect();
        let sides = |n: usize| others.iter().copied().skip(n).step_by(2);
        for a in sides(0) {
            self.cut.extend(sides(1).flat_map(|b| [(a, b), (b, a)]));
        }
    }
}
