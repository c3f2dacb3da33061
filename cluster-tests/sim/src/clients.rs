//! Simulated operators, who issue requests and process the responses.

use super::check::{BrokenRule, newest};
use super::node::RaftSimNode;
use super::rng::Rng;
use super::world::{RaftSimEvent, RaftWorld, SimPacket};
use crate::requests::{Goal, Joiner, SimRequest, proposal, wall_ms};
use tidegate_sync::cluster::{
    ClusterState, Command, Lease, NodeId, Outcome, ProposalRefusal, Role, StoreId, TokenId,
};
use tidegate_sync::raft::{NotProposed, ReadId};

/// The timeout of an operator's request, in microseconds of virtual time.
const PATIENCE: u64 = 4_000_000;
/// The minimum delay between attempts, in microseconds.
const AGAIN: u64 = 350_000;

impl RaftWorld {
    /// Issues a random operator request.
    pub(super) fn wish(&mut self) -> Result<(), BrokenRule> {
        let Some(node) = self.any_node() else { return Ok(()) };
        let Some(state) = self.nodes.get(&node).and_then(RaftSimNode::state) else { return Ok(()) };
        let goal = match self.rng.range(0, 100) {
            0..40 => Goal::Apply { confirm: self.rng.per_mille(500) },
            40..46 => Goal::Rollback,
            46..92 => Goal::Read,
            92..96 if state.members.len() < self.plan.most => return self.join(),
            96..98 if state.members.len() > self.plan.least => {
                let members: Vec<_> = state.members.keys().copied().collect();
                Goal::Remove(*self.rng.pick(&members).unwrap_or(&node))
            }
            _ => Goal::Read,
        };
        self.ask(node, goal)
    }

    /// Starts joining a new machine by requesting a token for it.
    pub(super) fn join(&mut self) -> Result<(), BrokenRule> {
        let Some(node) = self.any_node() else { return Ok(()) };
        let number = self.clients.number();
        let role = if self.rng.per_mille(300) { Role::Witness } else { Role::Node };
        let joiner = Joiner {
            token: TokenId(self.rng.bytes()),
            secret_sha256: self.rng.bytes(),
            key_sha256: self.rng.bytes(),
            store: StoreId(self.rng.bytes()),
            role,
            admitted: None,
            begun: false,
        };
        self.clients.joiners.insert(number, joiner);
        self.ask(node, Goal::Token(number))
    }

    fn command(&mut self, goal: Goal, node: NodeId) -> Option<Command> {
        let at = self.nodes.get(&node)?;
        let (state, now_ms) = (at.state()?, wall_ms(at, self.time.now));
        let base = state.policy.in_force().map_or(0, |r| r.number);
        let lease = |rng: &mut Rng| {
            let within_ms = rng.range(50, 1_000);
            // Include the wall-clock deadline, as a member of release 0.1.0 does.
            Lease { within_ms, deadline_unix_ms: now_ms + within_ms }
        };
        Some(match goal {
            Goal::Apply { confirm } => {
                let text = format!("policy {:016x}", self.rng.next()).into();
                let lease = (confirm || self.rng.per_mille(100)).then(|| lease(&mut self.rng));
                Command::ApplyPolicy { base, text, lease }
            }
            Goal::Confirm(revision) => Command::ConfirmPolicy { revision },
            Goal::Rollback => {
                let to = self.rng.range(1, u64::from(newest(state)) + 1) as u32;
                Command::RollbackPolicy { base, to, lease: None }
            }
            Goal::Token(joiner) => {
                let j = self.clients.joiners.get(&joiner)?;
                let (token, secret_sha256, role) = (j.token, j.secret_sha256, j.role);
                Command::CreateToken { token, secret_sha256, role, expires_unix_ms: u64::MAX }
            }
            Goal::Redeem(joiner) => {
                let j = self.clients.joiners.get(&joiner)?;
                Command::Redeem {
                    token: j.token,
                    secret_sha256: j.secret_sha256,
                    key_sha256: j.key_sha256,
                    node: state.next_node,
                    name: format!("j{joiner}"),
                    addresses: vec![],
                    store: j.store,
                }
            }
            Goal::Remove(node) => Command::Remove { node },
            Goal::Read => return None,
        })
    }

    fn ask(&mut self, node: NodeId, goal: Goal) -> Result<(), BrokenRule> {
        let command = self.command(goal, node);
        let Some(at) = self.nodes.get(&node) else { return Ok(()) };
        let proposal = command.map(|command| proposal(&mut self.rng, at, self.time.now, command));
        if proposal.is_none() && goal != Goal::Read {
            return self.later(goal);
        }
        let number = self.clients.number();
        let (floor, deadline) = (self.check.floor(), self.time.now + PATIENCE);
        self.clients.ops.insert(number, SimRequest { node, goal, proposal, floor, deadline });
        self.attempt(number)
    }

    /// Sends or resends a request, or abandons it once its deadline has passed.
    pub(super) fn attempt(&mut self, number: u64) -> Result<(), BrokenRule> {
        let now = self.time.now;
        let Some(op) = self.clients.ops.get(&number) else { return Ok(()) };
        if now >= op.deadline {
            let goal = op.goal;
            self.clients.ops.remove(&number);
            self.counts.unknown += 1;
            return self.gave_up(goal);
        }
        let pause = AGAIN + self.rng.range(0, AGAIN);
        self.time.at(now + pause, RaftSimEvent::Again(number));
        let others = self.running();
        let Some(op) = self.clients.ops.get_mut(&number) else { return Ok(()) };
        if !others.contains(&op.node) {
            // The request's node is down, so retry through another node.
            op.node = *self.rng.pick(&others).unwrap_or(&op.node);
        }
        let (node, proposal) = (op.node, op.proposal.clone());
        let Some(at) = self.nodes.get_mut(&node) else { return Ok(()) };
        let Some(replica) = at.replica.as_mut() else { return Ok(()) };
        match proposal {
            None => {
                let read = self.rng.next();
                if replica.read_index(ReadId(read)).is_ok() {
                    at.reads.insert(read, number);
                }
            }
            Some(proposal) => {
                if let Err(NotProposed::NotLeader { leader: Some(leader) }) = replica.propose(&proposal)
                    && leader != node
                {
                    let packet = SimPacket::Propose { op: number, proposal };
                    self.send(node, leader, packet);
                }
            }
        }
        self.drive(node)
    }

    /// Completes a read on `node` and checks that the result is not stale.
    pub(super) fn answer_read(&mut self, number: u64, node: NodeId) -> Result<(), BrokenRule> {
        let Some(op) = self.clients.ops.remove(&number) else { return Ok(()) };
        let Some(state) = self.nodes.get(&node).and_then(RaftSimNode::state) else { return Ok(()) };
        self.counts.reads += 1;
        self.check.read(op.floor, state)
    }

    /// Records the outcome of a request and issues any follow-up request.
    pub(super) fn answer(&mut self, number: u64, outcome: &Outcome) -> Result<(), BrokenRule> {
        let Some(op) = self.clients.ops.remove(&number) else { return Ok(()) };
        let Some(proposal) = op.proposal else { return Ok(()) };
        match (op.goal, outcome) {
            (_, Outcome::Refused(refusal)) => {
                self.counts.refusals += 1;
                if let (Goal::Redeem(joiner), ProposalRefusal::TokenUsed { .. }) = (op.goal, refusal) {
                    // The joiner was admitted without learning of it, and has since been removed.
                    self.clients.joiners.remove(&joiner);
                    return Ok(());
                }
                return self.gave_up(op.goal);
            }
            (_, Outcome::Revision { unchanged: true, .. }) => {}
            (Goal::Apply { confirm }, Outcome::Revision { number, .. }) => {
                self.counts.policies += 1;
                self.check.revision(proposal.id, op.floor, *number)?;
                if confirm && self.rng.per_mille(700) {
                    return self.ask(op.node, Goal::Confirm(*number));
                }
            }
            (Goal::Rollback, Outcome::Revision { number, .. }) => {
                self.counts.rollbacks += 1;
                self.check.revision(proposal.id, op.floor, *number)?;
            }
            (Goal::Confirm(number), _) => {
                self.counts.confirmations += 1;
                self.check.confirmed(number);
            }
            (Goal::Token(joiner), _) => {
                if let Some(joiner) = self.clients.joiners.get_mut(&joiner) {
                    joiner.begun = true;
                }
                return self.ask(op.node, Goal::Redeem(joiner));
            }
            (Goal::Redeem(joiner), Outcome::Admitted { node }) => return self.admit(joiner, *node),
            (Goal::Remove(node), _) => {
                self.counts.removals += 1;
                self.check.removed(node);
                let when = self.time.now + self.rng.range(0, 2_000_000);
                self.time.at(when, RaftSimEvent::Retire(node));
            }
            (goal, outcome) => return Err(format!("{goal:?} was answered with {outcome:?}")),
        }
        Ok(())
    }

    fn admit(&mut self, number: u64, node: NodeId) -> Result<(), BrokenRule> {
        let Some(joiner) = self.clients.joiners.get_mut(&number) else { return Ok(()) };
        self.check.admitted(node, joiner.key_sha256)?;
        if joiner.admitted.replace(node).is_some() {
            return Ok(());
        }
        self.counts.joins += 1;
        let new = RaftSimNode::new(node, joiner.store, None, self.plan.compact_after, &mut self.rng)?;
        self.insert(new);
        Ok(())
    }

    /// Handles a failed or abandoned request. Only joins are retried: the joiner may already be a member
    /// without knowing it, and the cluster would wait for it.
    pub(super) fn gave_up(&mut self, goal: Goal) -> Result<(), BrokenRule> {
        let Goal::Redeem(joiner) = goal else { return Ok(()) };
        match self.any_node() {
            Some(node) => self.ask(node, Goal::Redeem(joiner)),
            None => self.later(goal),
        }
    }

    /// Schedules a retry of a join when no node is available. Other requests are dropped.
    fn later(&mut self, goal: Goal) -> Result<(), BrokenRule> {
        if let Goal::Redeem(joiner) = goal {
            self.time.at(self.time.now + AGAIN, RaftSimEvent::Rejoin(joiner));
        }
        Ok(())
    }

    /// Returns true if a joiner has a token and is still waiting to be admitted.
    pub(super) fn joining(&self) -> bool {
        self.clients.joiners.values().any(|j| j.begun && j.admitted.is_none())
    }

    /// Picks a random running node that, according to its own state, is a member.
    pub(super) fn any_node(&mut self) -> Option<NodeId> {
        let member = |id: &NodeId, state: &ClusterState| state.members.contains_key(id);
        let able = self.nodes.values().filter(|n| n.state().is_some_and(|s| member(&n.id, s)));
        let able: Vec<_> = able.map(|n| n.id).collect();
        self.rng.pick(&able).copied()
    }

    /// Applies one more policy, to show at the end of a run that the cluster can still commit.
    pub(super) fn last_wish(&mut self) -> Result<(), BrokenRule> {
        match self.any_node() {
            Some(node) => self.ask(node, Goal::Apply { confirm: false }),
            None => Ok(()),
        }
    }
}
