//! Stands in for the elections of the groups and for ECMP routers, which select the node for each packet.

use super::ScheduleRun;
use tidegate_dataplane::group::GroupId;
use tidegate_dataplane::splitmix::finalize as mix;
use tidegate_test_support::SeededRng;

/// The interval at which the routes react to faults.
const UPDATE_INTERVAL_MS: i64 = 400;

pub(super) struct Routes {
    /// The active node of each group.
    active: [Option<usize>; 2],
    /// The nodes that the ECMP routers use.
    ecmp_nodes: Vec<usize>,
    is_ecmp_symmetric: bool,
    /// True if a node without a quorum gives way to one that has it.
    prefers_quorum: bool,
}

impl Routes {
    pub(super) fn random(rng: &mut SeededRng) -> Self {
        Routes {
            active: [None; 2],
            ecmp_nodes: Vec::new(),
            is_ecmp_symmetric: rng.chance_per_mille(500),
            prefers_quorum: rng.chance_per_mille(500),
        }
    }

    pub(super) fn is_active(&self, node: usize) -> bool {
        self.active.contains(&Some(node))
    }

    pub(super) fn carries_traffic(&self, node: usize) -> bool {
        self.is_active(node) || self.ecmp_nodes.contains(&node)
    }

    /// Returns the node that receives the packets from one end of a connection.
    pub(super) fn select_node(&self, connection: usize, end: usize) -> Option<usize> {
        let hash: u64 = mix(2 * connection as u64 + if self.is_ecmp_symmetric { 0 } else { end as u64 });
        let by_ecmp = || self.ecmp_nodes.get(hash as usize % self.ecmp_nodes.len().max(1)).copied();
        self.active[end].or(self.active[0]).or_else(by_ecmp)
    }
}

impl ScheduleRun<'_> {
    pub(super) fn update_routes(&mut self) {
        if self.now % UPDATE_INTERVAL_MS != 0 {
            return;
        }
        let best: Vec<usize> = self.best_nodes();
        if self.site.groups == 0 && self.routes.ecmp_nodes != best {
            self.world.log(None, || format!("the routers use the nodes with the indexes {best:?}"));
            self.routes.ecmp_nodes.clone_from(&best);
        }
        for group in 0..self.site.groups {
            if self.routes.active[group].is_none_or(|it| !best.contains(&it)) {
                self.activate(group, best.get(group).or(best.first()).copied());
            }
        }
        for node in 0..self.site.nodes {
            self.daemons[node].active_groups.set_exclusively_active(self.site.has_quorum(node));
        }
    }

    /// Moves a group to a random one of the best nodes.
    pub(super) fn switch_over(&mut self) {
        let (group, best) = (self.random_index(2), self.best_nodes());
        if group < self.site.groups {
            let node: Option<usize> = self.world.rng.pick(&best).copied();
            self.activate(group, node);
        }
    }

    /// Takes all traffic from a node that has stopped.
    pub(super) fn withdraw(&mut self, node: usize) {
        self.routes.active = self.routes.active.map(|it| it.filter(|it| *it != node));
    }

    fn best_nodes(&self) -> Vec<usize> {
        let rank = |it: usize| {
            (self.site.has_both_cables(it), self.routes.prefers_quorum && self.site.has_quorum(it))
        };
        let is_ready =
            |it: &usize| self.world.is_ready(*it) && self.daemons[*it].enforced_revision().is_some();
        let ready = (0..self.site.nodes).filter(is_ready);
        let best = ready.clone().map(rank).max();
        ready.filter(|it| Some(rank(*it)) == best).collect()
    }

    fn activate(&mut self, group: usize, node: Option<usize>) {
        let id = GroupId(group as u8 + 1);
        if let Some(previous) = std::mem::replace(&mut self.routes.active[group], node) {
            self.daemons[previous].active_groups.deactivate(id);
        }
        if let Some(node) = node {
            self.daemons[node].active_groups.activate(id, self.now as u32);
            self.world.log(None, || format!("node {} is active for group {}", node + 1, id.0));
        }
    }
}
