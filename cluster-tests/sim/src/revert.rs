//! Returns the disk of one member of a pair, with or without a witness, to an earlier state.
//!
//! The member must stop or get the lost changes back. The others must keep those changes, and must not stop.

use super::check::Violation;
use super::counts::Counts;
use super::node::RaftSimNode;
use super::requests::new_proposal;
use super::world::RaftWorld;
use tidegate_sync::cluster::{Command, NodeId, RequestId, Role};

/// Time for a join, an election or a repair, in microseconds.
const SETTLE_US: u64 = 3_000_000;

pub(super) fn simulate(seed: u64, counts: &mut Counts) -> Result<(), Violation> {
    let mut world = RaftWorld::new(seed)?;
    world.run_until(SETTLE_US)?;
    world.join(Role::Node)?;
    let (has_witness, witness_joins_late) =
        (world.rng.chance_per_mille(500), world.rng.chance_per_mille(300));
    if has_witness && !witness_joins_late {
        world.join(Role::Witness)?;
    }
    let members = world.running_nodes();
    let victim = world.rng.pick(&members).copied().filter(|_| seed.is_multiple_of(2)).unwrap_or(NodeId(1));
    let snapshot = world.nodes[&victim].disk.snapshot();
    if has_witness && witness_joins_late {
        world.join(Role::Witness)?;
    }
    // The restarts decide whether the reverted member's next term is new, or one that it has used.
    for _ in 0..world.rng.range(0, 3) {
        world.crash(victim);
        world.run_until(world.time.now + SETTLE_US)?;
        world.run_until_converged()?;
    }
    let committed = world.propose_some(world.leader().ok_or("nobody leads")?, 6)?;
    world.run_until_converged()?;
    let applied_index = |world: &RaftWorld| world.nodes[&victim].state().map(|it| it.applied_index);
    let index_before = applied_index(&world);

    let members = world.running_nodes();
    world.crash(victim);
    world.nodes.entry(victim).and_modify(|node| node.disk = snapshot);
    world.reverted = Some(victim);
    if world.rng.chance_per_mille(600) {
        world.net.isolate(victim, &members);
        world.run_until(world.time.now + SETTLE_US)?;
        world.propose_some(victim, 40)?;
        counts.reverted_logs_overtaking += u64::from(applied_index(&world) > index_before);
        world.net.heal();
    }
    world.run_until(world.time.now + 4 * SETTLE_US)?;

    for id in members {
        match world.nodes.get(&id).and_then(RaftSimNode::state) {
            None if id == victim => counts.reverted_members_stopped += 1,
            Some(state) if committed.iter().all(|it| state.proposal_outcome(it).is_some()) => {
                counts.reverted_members_repaired += u64::from(id == victim);
                world.checker.check_digest(id, state, counts)?;
            }
            _ => {
                let nodes = world.describe_nodes();
                return Err(format!(
                    "node {id} lacks a committed change after node {victim} was reverted; {nodes}"
                ));
            }
        }
    }
    match has_witness && world.leader().is_none() {
        true => Err(format!("nobody leads after node {victim} was reverted")),
        false => Ok(()),
    }
}

impl RaftWorld {
    fn join(&mut self, role: Role) -> Result<(), Violation> {
        self.start_join(Some(role))?;
        self.run_until(self.time.now + SETTLE_US)
    }

    /// Proposes from one to `count_max` changes on a member, and returns those that it has accepted.
    fn propose_some(&mut self, id: NodeId, count_max: u64) -> Result<Vec<RequestId>, Violation> {
        let mut accepted = Vec::new();
        for _ in 0..=self.rng.range(0, count_max) {
            let node = self.nodes.get_mut(&id).ok_or("the member is gone")?;
            let command = Command::ChangeLists { changes: Vec::new() };
            let proposal = new_proposal(&mut self.rng, node, self.time.now, command);
            accepted
                .extend(node.raft.as_mut().and_then(|it| it.propose(&proposal).ok()).map(|()| proposal.id));
            self.drive_raft(id)?;
        }
        Ok(accepted)
    }
}
