//! Returns the disks of one member of a pair or of both nodes, with or without a witness, to an earlier state.
//!
//! No member may drop a change that is committed on its disk. The members must agree again, unless a sole voter has lost
//! a proposal that its peer still has. That voter must stop.

use super::check::Violation;
use super::counts::Counts;
use super::disk::SimDisk;
use super::requests::new_proposal;
use super::world::{RaftWorld, Reverts, grants_vote};
use prost::Message as _;
use raft::eraftpb::{Message, MessageType};
use std::collections::BTreeSet;
use tidegate_sync::cluster::{Command, NodeId, RequestId, Role};
use tidegate_sync::raft::{PeerHistory, StepError};

/// Time for a join, an election or a repair, in microseconds.
const SETTLE_US: u64 = 3_000_000;
const FIRST_NODE: NodeId = NodeId(1);
const SECOND_NODE: NodeId = NodeId(2);
const WITNESS: NodeId = NodeId(3);

pub(super) fn simulate(seed: u64, counts: &mut Counts) -> Result<(), Violation> {
    let mut world = RaftWorld::new(seed)?;
    world.run_until(SETTLE_US)?;
    world.join(Role::Node)?;
    let [has_witness, witness_joins_late, loses_proposals, reverts_both] =
        [500, 300, 700, 300].map(|per_mille| world.rng.chance_per_mille(per_mille));
    if has_witness && !witness_joins_late {
        world.join(Role::Witness)?;
    }
    let members = world.running_nodes();
    let victim = world.rng.pick(&members).copied().filter(|_| seed.is_multiple_of(2)).unwrap_or(FIRST_NODE);
    let other_node = if victim == FIRST_NODE { SECOND_NODE } else { FIRST_NODE };
    let reverts_both: bool = reverts_both && victim != WITNESS;
    let [snapshot, other_snapshot] = [victim, other_node].map(|id| world.nodes[&id].disk.snapshot());
    if has_witness && witness_joins_late {
        world.join(Role::Witness)?;
    }
    let members = world.running_nodes();
    // The restarts decide whether the reverted member's next term is new, or one that it has used.
    for _ in 0..world.rng.range(0, 3) {
        world.crash(victim);
        world.run_until(world.time.now + SETTLE_US)?;
        world.run_until_converged()?;
    }
    // If the witness misses the changes, the reverted member's vote could elect a leader without them.
    let leader: NodeId = world.leader().ok_or("nobody leads")?;
    let witness_lags: bool = has_witness
        && ![victim, leader].contains(&WITNESS)
        && victim != leader
        && world.rng.chance_per_mille(500);
    if witness_lags {
        world.net.isolate(WITNESS, &members);
    }
    let committed = if loses_proposals { world.propose_some(leader, 6)? } else { Vec::new() };
    world.run_until(world.time.now + SETTLE_US)?;
    let applied_index = |world: &RaftWorld| world.nodes[&victim].state().map(|it| it.applied_index);
    let index_before = applied_index(&world);

    world.revert(victim, snapshot);
    let mut own_changes: Vec<RequestId> = Vec::new();
    if witness_lags {
        world.reverts.iter_mut().for_each(|it| it.crashes_next_leader = true);
        world.run_until(world.time.now + SETTLE_US)?;
    } else if world.rng.chance_per_mille(600) {
        world.net.isolate(victim, &members);
        world.run_until(world.time.now + SETTLE_US)?;
        own_changes = world.propose_some(victim, 40)?;
        counts.reverted_logs_overtaking += u64::from(applied_index(&world) > index_before);
    }
    world.net.heal();
    world.run_until(world.time.now + 5 * SETTLE_US)?;
    // A restart must not change what a member knows.
    world.crash(victim);
    world.run_until(world.time.now + 2 * SETTLE_US)?;

    let was_sole_voter = |id: NodeId| id == FIRST_NODE && (!has_witness || witness_joins_late);
    let must_stop = |id: NodeId| was_sole_voter(id) && (loses_proposals || has_witness);
    let may_differ: bool = witness_lags && world.reverts.as_ref().is_some_and(|it| it.is_difference_reported);
    world.check_kept(victim, &own_changes)?;
    world.check_kept(other_node, &committed)?;
    if must_stop(victim) {
        let expected = if own_changes.is_empty() { PeerHistory::Ahead } else { PeerHistory::Diverged };
        world.check_stopped(victim, other_node, expected)?;
        counts.reverted_members_stopped += 1;
    } else if !may_differ {
        world.check_agreement()?;
        members.iter().try_for_each(|id| world.check_kept(*id, &committed))?;
        counts.reverted_voters_continued += u64::from(was_sole_voter(victim) && !own_changes.is_empty());
        counts.reverted_members_repaired += u64::from(!was_sole_voter(victim));
    }
    counts.leaders_lost_before_repair += world.reverts.as_ref().map_or(0, |it| it.leaders_crashed);
    if !reverts_both || may_differ {
        return Ok(());
    }

    world.revert(other_node, other_snapshot);
    world.run_until(world.time.now + 4 * SETTLE_US)?;
    world.check_kept(victim, &own_changes)?;
    if must_stop(other_node) {
        world.check_kept(victim, &committed)?;
        world.check_stopped(other_node, victim, PeerHistory::Ahead)
    } else if has_witness && was_sole_voter(victim) {
        // Both nodes have forgotten the witness, which alone has the changes.
        world.check_kept(WITNESS, if witness_lags { &[] } else { &committed })
    } else {
        counts.stopped_voters_resumed += u64::from(must_stop(victim));
        world.check_agreement()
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

    fn revert(&mut self, id: NodeId, snapshot: SimDisk) {
        self.crash(id);
        self.nodes.entry(id).and_modify(|node| (node.disk, node.saved_loss) = (snapshot, None));
        let reverts: &mut Reverts = self.reverts.get_or_insert_default();
        reverts.members.insert(id);
        reverts.crashes_next_leader = false;
        // The changes that another member has lost may now be gone everywhere.
        reverts.lost_index_by_member.clear();
    }

    fn check_agreement(&mut self) -> Result<(), Violation> {
        self.run_until_converged()?;
        let digests: BTreeSet<_> =
            self.nodes.values().map(|node| node.state().map(|it| it.digest())).collect();
        let has_loss: bool =
            self.nodes.values().flat_map(|node| &node.raft).any(|it| it.loss().saved().is_some());
        match digests.len() == 1 && !has_loss {
            true => Ok(()),
            false => Err(format!(
                "the members differ after a revert, or one assumes a loss; {}",
                self.describe_nodes()
            )),
        }
    }

    fn check_kept(&self, id: NodeId, changes: &[RequestId]) -> Result<(), Violation> {
        let state = self.nodes.get(&id).and_then(|node| node.state());
        match state.is_some_and(|state| changes.iter().all(|it| state.proposal_outcome(it).is_some())) {
            true => Ok(()),
            false => {
                Err(format!("node {id} lacks a committed change after a revert; {}", self.describe_nodes()))
            }
        }
    }

    fn check_stopped(&self, id: NodeId, peer: NodeId, expected: PeerHistory) -> Result<(), Violation> {
        let history = self.nodes[&id].raft.as_ref().and_then(|it| it.loss().peers_if_stopped()?.get(&peer));
        match history == Some(&expected) {
            true => Ok(()),
            false => Err(format!(
                "reverted node {id} finds {history:?}, not {expected:?}; {}",
                self.describe_nodes()
            )),
        }
    }

    pub(super) fn record_step_after_revert(
        &mut self,
        from: NodeId,
        to: NodeId,
        result: Result<(), StepError>,
    ) -> Result<(), Violation> {
        let is_stopped: bool =
            self.nodes[&to].raft.as_ref().is_some_and(|it| it.loss().peers_if_stopped().is_some());
        let Some(reverts) = &mut self.reverts else { return Ok(()) };
        reverts.is_difference_reported |=
            is_stopped || matches!(result, Err(StepError::HistoryDiffers { .. }));
        let Err(StepError::EntriesLost { index }) = result else { return Ok(()) };
        // A witness that has missed changes can be elected with the vote of a member that does not know its loss yet.
        if from == WITNESS || !reverts.members.contains(&to) && to != WITNESS {
            return Err(format!("node {from} has made node {to} assume a loss; {}", self.describe_nodes()));
        }
        reverts.lost_index_by_member.insert(to, index);
        if std::mem::take(&mut reverts.crashes_next_leader) {
            reverts.leaders_crashed += 1;
            self.crash_for(from, 2 * SETTLE_US, 3 * SETTLE_US);
            self.crash(to);
            self.net.heal();
        }
        Ok(())
    }

    /// Fails if a member that has been shown its loss campaigns, or votes for a log that ends before the lost entry.
    pub(super) fn check_vote_after_revert(
        &self,
        from: NodeId,
        to: NodeId,
        message: &[u8],
    ) -> Result<(), Violation> {
        let Some(lost_index) = self.reverts.as_ref().and_then(|it| it.lost_index_by_member.get(&from)) else {
            return Ok(());
        };
        let is_campaign: bool = Message::decode(message).is_ok_and(|it| {
            matches!(it.msg_type(), MessageType::MsgRequestVote | MessageType::MsgRequestPreVote)
        });
        let candidate: Option<NodeId> = is_campaign.then_some(from).or(grants_vote(message).then_some(to));
        match candidate.and_then(|id| self.nodes[&id].raft.as_ref()).map(|it| it.status().last_index) {
            Some(index) if index < *lost_index => Err(format!(
                "node {from} has lost entry {lost_index}, and supports a log that ends at {index}"
            )),
            _ => Ok(()),
        }
    }
}
