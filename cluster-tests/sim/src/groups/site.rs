//! Simulates a site with two uplinks whose nodes lose carrier, routes and replication links. Checks that the group
//! and the ECMP routes settle on nodes that can forward everything, and then stay there.

use super::node_health::{Faults, NodeHealth, PORTS, ROUTES, SERVICE};
use super::{GROUP, GroupCounts, GroupWorld};
use tidegate_health::service::ServiceStanding;
use tidegate_rules::RedundancyGroup;
use tidegate_sync::groups::{CandidateRank, ElectionPlace, ForwardingLoss, GroupAdvert};
use tidegate_sync::replication::failure_detector::DetectorConfig;

/// Interval of the daemon's health checks. Nodes exchange reports at every fourth.
const CHECK_INTERVAL_MS: u64 = 250;
/// Allows for two route failovers and a preemption.
const SETTLE_MS: u64 = 20_000;
/// Exceeds the delays of a route failover and of a preemption.
const OBSERVATION_MS: u64 = 8_000;
const ROUNDS_PER_SEED: usize = 4;

struct Site {
    world: GroupWorld,
    /// The node with ID `n` has index `n - 1`.
    nodes: Vec<NodeHealth>,
    group: RedundancyGroup,
}

/// Runs one seed, and returns the number of messages sent.
pub(super) fn simulate(seed: u64, counts: &mut GroupCounts) -> Result<u64, String> {
    let mut site: Site = Site::new(seed)?;
    site.advance(10_000);
    for _ in 0..ROUNDS_PER_SEED {
        for _ in 0..site.world.rng.range(1, 4) {
            site.inject_fault(counts);
            let pause_ms: u64 = site.world.rng.range(0, 6_000);
            site.advance(pause_ms);
        }
        site.advance(SETTLE_MS);
        site.check_placement(counts)?;
        site.check_decisions_agree()?;
        site.check_nothing_moves()?;
        site.repair_links();
    }
    site.nodes.iter_mut().for_each(|node| node.faults = Faults::default());
    match site.world.rng.range(0, 3) {
        0 => {
            counts.route_churns += 1;
            site.check_route_churn()?;
        }
        1 => {
            counts.role_faults += 1;
            site.nodes.iter_mut().for_each(|node| node.faults.monitor_fails_while_active = true);
            site.advance(SETTLE_MS);
            site.check_nothing_moves()?;
        }
        _ => site.check_remembered_failure()?,
    }
    site.check_shared_fault(counts)?;
    Ok(site.world.messages_sent)
}

impl Site {
    fn new(seed: u64) -> Result<Site, String> {
        let node_count: usize = 2 + (seed % 2) as usize;
        let mut world = GroupWorld::new(&vec![100; node_count], true, seed);
        for node in &mut world.nodes {
            node.detector.configure(DetectorConfig { interval_ms: 200, max_missed_heartbeats: 3 });
        }
        let policy: String = format!(
            "[[group]]\nid = {}\npriority = {{ node1 = 200 }}\npreempt = {}\nhold_s = 2\n\
             monitors = [{{ service = \"{SERVICE}\" }}]\n\
             addresses = {{ inside = \"10.1.0.1\", wan1 = \"192.0.2.1\", wan2 = \"203.0.113.1\" }}\n",
            GROUP.0,
            world.rng.range(0, 2) == 0
        );
        let group: RedundancyGroup = tidegate_policy::check(&policy, "site")
            .parsed_policy
            .and_then(|mut it| it.groups.pop())
            .ok_or("invalid policy")?;
        let nodes: Vec<NodeHealth> = (0..node_count).map(|_| NodeHealth::default()).collect();
        Ok(Site { world, nodes, group })
    }

    fn advance(&mut self, ms: u64) {
        for _ in 0..ms / CHECK_INTERVAL_MS {
            self.world.advance(CHECK_INTERVAL_MS);
            let now = self.world.now;
            for (id, index) in (1..).zip(0..self.nodes.len()) {
                if (now.0 / CHECK_INTERVAL_MS + u64::from(id)).is_multiple_of(4) {
                    let is_reachable =
                        |peer: u16| peer != id && !self.world.heartbeat_cuts.contains(&(id, peer));
                    let peers = (1..).zip(&self.nodes).filter(|(peer, _)| is_reachable(*peer));
                    let reports = peers.map(|(peer, it)| (peer, it.report())).collect();
                    self.nodes[index].compare(reports, now);
                }
                self.nodes[index].update_election_inputs(&mut self.world.nodes[index], &self.group, now);
                self.nodes[index].update_ready_file(&mut self.world.nodes[index], &self.world.members, now);
            }
        }
    }

    fn inject_fault(&mut self, counts: &mut GroupCounts) {
        let (rng, node_count) = (&mut self.world.rng, self.nodes.len() as u64);
        let index: u64 = rng.range(0, node_count);
        let peer = 1 + ((index + rng.range(1, node_count)) % node_count) as u16;
        let faults: &mut Faults = &mut self.nodes[index as usize].faults;
        match rng.range(0, 12) {
            0..=2 => {
                counts.carrier_losses += 1;
                faults.unplugged.insert(PORTS[rng.range(0, 3) as usize]);
            }
            kind @ 3..=5 => {
                counts.route_losses += 1;
                faults.lost_routes =
                    ROUTES.into_iter().filter(|_| kind == 3 || rng.range(0, 2) == 0).collect();
            }
            6 => faults.is_drained = true,
            7 => {
                counts.replication_failures += 1;
                faults.stalled_links.insert(peer);
            }
            8 => {
                counts.replication_failures += 1;
                self.world.cut_path(index as u16 + 1, peer);
            }
            _ => *faults = Faults::default(),
        }
    }

    fn repair_links(&mut self) {
        self.world.heartbeat_cuts.clear();
        self.nodes.iter_mut().for_each(|node| node.faults.stalled_links.clear());
    }

    fn faults(&self, node: u16) -> &Faults {
        &self.nodes[usize::from(node) - 1].faults
    }

    fn announcing_nodes(&self) -> Vec<u16> {
        (1..).zip(&self.nodes).filter(|(_, node)| node.announces_routes).map(|(id, _)| id).collect()
    }

    fn require(&self, holds: bool, violation: &str) -> Result<(), String> {
        holds.then_some(()).ok_or_else(|| {
            let faults: Vec<&Faults> = self.nodes.iter().map(|node| &node.faults).collect();
            format!(
                "{violation} at {} ms: {:?} active, {:?} announcing, {:?} cut, {faults:?}",
                self.world.now.0,
                self.world.active_nodes(),
                self.announcing_nodes(),
                self.world.heartbeat_cuts
            )
        })
    }

    fn check_placement(&self, counts: &mut GroupCounts) -> Result<(), String> {
        let (active, announcing) = (self.world.active_nodes(), self.announcing_nodes());
        self.require(active.len() == 1, "the group does not have exactly one active node")?;
        self.require(!announcing.is_empty(), "all nodes have withdrawn")?;
        let replicates = |a: u16, b: u16| {
            !self.world.heartbeat_cuts.contains(&(a, b)) && !self.faults(a).stalled_links.contains(&b)
        };
        self.require(
            announcing.iter().all(|a| announcing.iter().all(|b| replicates(*a, *b))),
            "nodes that cannot replicate share the traffic",
        )?;
        let can_forward = |node: &u16| self.faults(*node).can_forward_everything();
        let members = || self.world.members.iter();
        if !members().any(|node| can_forward(node) && !self.faults(*node).is_drained) {
            return Ok(());
        }
        counts.contested_settlements += u64::from(!members().all(can_forward));
        self.require(announcing.iter().all(can_forward), "routers use a node that cannot forward")?;
        // A node that the active node cannot reach is not eligible for a handover.
        self.require(
            active.iter().all(can_forward) || !self.world.heartbeat_cuts.is_empty(),
            "the group is on a node that cannot forward",
        )
    }

    /// All nodes and the witness must put the candidates in one order, and routers must use the best ones.
    fn check_decisions_agree(&self) -> Result<(), String> {
        // Without a direct link, reports are outdated.
        if !self.world.heartbeat_cuts.is_empty() {
            return Ok(());
        }
        let node = |id: u16| &self.world.nodes[usize::from(id) - 1];
        let advert = |id: u16| GroupAdvert {
            group_id: GROUP,
            winning_claim: Default::default(),
            priority: node(id).inputs.priority,
            health_penalty: node(id).inputs.penalty_without_drain,
            sharing: Default::default(),
        };
        let mut order: Vec<u16> = self.world.members.iter().copied().collect();
        order.sort_by_key(|id| ElectionPlace::from_heartbeat(*id, &advert(*id), node(*id).forwarding_advert));
        for observer in &order {
            let rank = |id: u16| CandidateRank::find(&node(*observer).ranks, GROUP, id);
            self.require(
                order.is_sorted_by_key(|id| ElectionPlace::of_peer(*id, &advert(*id), rank(*id))),
                "a node and the witness rank the candidates differently",
            )?;
            let loss = |id: u16| ForwardingLoss::new(advert(id).health_penalty, rank(id));
            self.require(
                self.announcing_nodes().into_iter().all(|id| loss(id) == loss(order[0])),
                "routers use a node that the election ranks lower",
            )?;
        }
        Ok(())
    }

    fn check_shared_fault(&mut self, counts: &mut GroupCounts) -> Result<(), String> {
        (0..6).for_each(|_| self.inject_fault(counts));
        self.repair_links();
        let shared: Faults = self.nodes[0].faults.clone();
        self.nodes.iter_mut().for_each(|node| node.faults = shared.clone());
        self.advance(OBSERVATION_MS);
        self.require(self.announcing_nodes().len() == self.nodes.len(), "a shared fault withdraws a node")
    }

    /// The standbys remember a failed service. That must prevent a move for the same failure, but for no other.
    fn check_remembered_failure(&mut self) -> Result<(), String> {
        self.advance(SETTLE_MS);
        let before: Vec<u16> = self.world.active_nodes();
        let active: usize = before.first().map_or(0, |id| usize::from(*id) - 1);
        self.nodes.iter_mut().for_each(|node| node.faults.service = Some(ServiceStanding::FailedEarlier));
        self.nodes[active].faults.service = None;
        self.advance(2_000);
        self.nodes[active].faults.service = Some(ServiceStanding::Failing);
        self.check_nothing_moves()?;
        self.nodes[active].faults = Faults { unplugged: ["inside"].into(), ..Faults::default() };
        self.advance(2_000);
        self.require(self.world.active_nodes() != before, "a remembered failure outweighs a current fault")
    }

    fn check_nothing_moves(&mut self) -> Result<(), String> {
        let before: (usize, Vec<u16>) = (self.world.takeovers.len(), self.announcing_nodes());
        for _ in 0..OBSERVATION_MS / CHECK_INTERVAL_MS {
            self.advance(CHECK_INTERVAL_MS);
            self.require(
                (self.world.takeovers.len(), self.announcing_nodes()) == before,
                "traffic keeps moving",
            )?;
        }
        Ok(())
    }

    /// The active node is missing one route at any time, but none for longer than a second.
    fn check_route_churn(&mut self) -> Result<(), String> {
        self.advance(SETTLE_MS);
        let before: (usize, Vec<u16>) = (self.world.takeovers.len(), self.announcing_nodes());
        let active: usize = self.world.active_nodes().first().map_or(0, |id| usize::from(*id) - 1);
        for route in ROUTES.repeat(3) {
            self.nodes[active].faults.lost_routes = [route].into();
            self.advance(1_000);
            self.require(
                (self.world.takeovers.len(), self.announcing_nodes()) == before,
                "route churn moves traffic",
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In these seeds, a peer loses interfaces or routes after its link has been cut.
    #[test]
    fn outdated_report_does_not_outrank_a_better_node() {
        for seed in [686, 937, 1481] {
            assert_eq!(simulate(seed, &mut GroupCounts::default()).err(), None, "seed {seed}");
        }
    }
}
