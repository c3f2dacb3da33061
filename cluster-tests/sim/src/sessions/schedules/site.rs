//! The layout of a site, and the state of its members' power, cluster network and cables.

use std::collections::BTreeSet;
use tidegate_test_support::SeededRng;

pub(super) const NODES_MAX: usize = 3;
/// Indexes of the two ends of a connection, and of a node's cables to them.
pub(super) const CLIENT: usize = 0;
pub(super) const SERVER: usize = 1;

#[derive(Debug)]
pub(super) struct Site {
    pub(super) nodes: usize,
    /// The member after the nodes, if there is one, is a witness.
    pub(super) members: usize,
    /// Without a group, ECMP routers select the nodes. With two, each side has its own.
    pub(super) groups: usize,
    pub(super) uses_nat: bool,
    pub(super) is_running: [bool; NODES_MAX],
    pub(super) cut_paths: BTreeSet<(usize, usize)>,
    /// By node and side. A node does not notice the loss, as if a switch had failed.
    pub(super) has_cable: [[bool; 2]; NODES_MAX],
}

impl Site {
    pub(super) fn random(rng: &mut SeededRng) -> Self {
        let (nodes, members) = match rng.range(0, 10) {
            0 => (2, 2),
            1..3 => (3, 3),
            _ => (2, 3),
        };
        Site {
            nodes,
            members,
            groups: rng.range(0, 3) as usize,
            uses_nat: rng.chance_per_mille(400),
            is_running: [false; NODES_MAX],
            cut_paths: BTreeSet::new(),
            has_cable: [[true; 2]; NODES_MAX],
        }
    }

    pub(super) fn witness(&self) -> Option<usize> {
        (self.members > self.nodes).then_some(self.nodes)
    }

    pub(super) fn reaches(&self, from: usize, to: usize) -> bool {
        self.is_running[from] && self.is_running[to] && !self.cut_paths.contains(&(from, to))
    }

    pub(super) fn has_quorum(&self, member: usize) -> bool {
        2 * (0..self.members).filter(|it| self.reaches(member, *it)).count() > self.members
    }

    pub(super) fn has_both_cables(&self, node: usize) -> bool {
        self.has_cable[node] == [true; 2]
    }
}
