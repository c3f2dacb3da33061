//! Simulated operators, who issue requests and process the responses.

use super::check::{Violation, newest_revision};
use super::node::RaftSimNode;
use super::world::{RaftSimEvent, RaftWorld, SimPacket};
use crate::requests::{Joiner, RequestKind, SimRequest, new_proposal};
use tidegate_sync::cluster::{
    ClusterState, Command, ConfirmTimeout, NodeId, Outcome, ProposalRefusal, Role, StoreId, TokenId,
};
use tidegate_sync::raft::{RaftProposeError, ReadId};
use tidegate_test_support::SeededRng;

/// The timeout of an operator's request, in microseconds of virtual time.
const REQUEST_TIMEOUT_US: u64 = 4_000_000;
/// The minimum delay between attempts, in microseconds.
const RETRY_DELAY_US: u64 = 350_000;

impl RaftWorld {
    /// Issues a random operator request.
    pub(super) fn issue_random_request(&mut self) -> Result<(), Violation> {
        let Some(node) = self.random_member() else { return Ok(()) };
        let Some(state) = self.nodes.get(&node).and_then(RaftSimNode::state) else { return Ok(()) };
        let kind = match self.rng.range(0, 100) {
            0..40 => RequestKind::Apply { confirm: self.rng.chance_per_mille(500) },
            40..46 => RequestKind::Rollback,
            46..92 => RequestKind::Read,
            92..96 if state.members.len() < self.plan.max_members => return self.start_join(None),
            96..98 if state.members.len() > self.plan.min_members => {
                let members: Vec<_> = state.members.keys().copied().collect();
                RequestKind::Remove(*self.rng.pick(&members).unwrap_or(&node))
            }
            _ => RequestKind::Read,
        };
        self.issue_request(node, kind)
    }

    /// Starts joining a new machine by requesting a token for it. Without a `role`, it gets a random one.
    pub(super) fn start_join(&mut self, role: Option<Role>) -> Result<(), Violation> {
        let Some(node) = self.random_member() else { return Ok(()) };
        let number = self.clients.next_number();
        let role =
            role.unwrap_or_else(|| if self.rng.chance_per_mille(300) { Role::Witness } else { Role::Node });
        let joiner = Joiner {
            token: TokenId(self.rng.bytes()),
            secret_sha256: self.rng.bytes(),
            key_sha256: self.rng.bytes(),
            store: StoreId(self.rng.bytes()),
            role,
            admitted_as: None,
            has_token: false,
        };
        self.clients.joiners.insert(number, joiner);
        self.issue_request(node, RequestKind::CreateToken(number))
    }

    fn build_command(&mut self, kind: RequestKind, node: NodeId) -> Option<Command> {
        let state = self.nodes.get(&node)?.state()?;
        let base = state.policy.active_revision().map_or(0, |r| r.number);
        let random_timeout = |rng: &mut SeededRng| ConfirmTimeout::from_ms(rng.range(50, 1_000));
        Some(match kind {
            RequestKind::Apply { confirm } => {
                let text = format!("policy {:016x}", self.rng.next_u64()).into();
                let confirm_timeout =
                    (confirm || self.rng.chance_per_mille(100)).then(|| random_timeout(&mut self.rng));
                Command::ApplyPolicy { base_revision: base, text, confirm_timeout }
            }
            RequestKind::Confirm(revision) => Command::ConfirmPolicy { revision },
            RequestKind::Rollback => {
                let to = self.rng.range(1, u64::from(newest_revision(state)) + 1) as u32;
                Command::RollbackPolicy { base_revision: base, target_revision: to, confirm_timeout: None }
            }
            RequestKind::CreateToken(joiner) => {
                let j = self.clients.joiners.get(&joiner)?;
                let (token, secret_sha256, role) = (j.token, j.secret_sha256, j.role);
                Command::CreateToken { token, secret_sha256, role, expires_unix_ms: u64::MAX }
            }
            RequestKind::RedeemToken(joiner) => {
                let j = self.clients.joiners.get(&joiner)?;
                Command::RedeemToken {
                    token: j.token,
                    secret_sha256: j.secret_sha256,
                    key_sha256: j.key_sha256,
                    node: state.next_free_node_id,
                    name: format!("j{joiner}"),
                    addresses: vec![],
                    store: j.store,
                }
            }
            RequestKind::Remove(node) => Command::RemoveMember { node },
            RequestKind::Read => return None,
        })
    }

    fn issue_request(&mut self, node: NodeId, kind: RequestKind) -> Result<(), Violation> {
        let command = self.build_command(kind, node);
        let Some(sim_node) = self.nodes.get(&node) else { return Ok(()) };
        let proposal = command.map(|command| new_proposal(&mut self.rng, sim_node, self.time.now, command));
        if proposal.is_none() && kind != RequestKind::Read {
            return self.schedule_join_retry(kind);
        }
        let number = self.clients.next_number();
        let (min_revision, deadline) =
            (self.checker.min_visible_revision(), self.time.now + REQUEST_TIMEOUT_US);
        self.clients.pending.insert(number, SimRequest { node, kind, proposal, min_revision, deadline });
        self.send_request(number)
    }

    /// Sends or resends a request, or abandons it once its deadline has passed.
    pub(super) fn send_request(&mut self, number: u64) -> Result<(), Violation> {
        let now = self.time.now;
        let Some(request) = self.clients.pending.get(&number) else { return Ok(()) };
        if now >= request.deadline {
            let kind = request.kind;
            self.clients.pending.remove(&number);
            self.counts.unknown_outcomes += 1;
            return self.handle_failed_request(kind);
        }
        let delay = RETRY_DELAY_US + self.rng.range(0, RETRY_DELAY_US);
        self.time.schedule(now + delay, RaftSimEvent::RetryRequest(number));
        let running = self.running_nodes();
        let Some(request) = self.clients.pending.get_mut(&number) else { return Ok(()) };
        if !running.contains(&request.node) {
            // The request's node is down, so retry through another node.
            request.node = *self.rng.pick(&running).unwrap_or(&request.node);
        }
        let (node, proposal) = (request.node, request.proposal.clone());
        let Some(sim_node) = self.nodes.get_mut(&node) else { return Ok(()) };
        let Some(replica) = sim_node.raft.as_mut() else { return Ok(()) };
        match proposal {
            None => {
                let read_id = self.rng.next_u64();
                if replica.read_index(ReadId(read_id)).is_ok() {
                    sim_node.pending_reads.insert(read_id, number);
                }
            }
            Some(proposal) => {
                if let Err(RaftProposeError::NotLeader { leader: Some(leader) }) = replica.propose(&proposal)
                    && leader != node
                {
                    let packet = SimPacket::Propose { request_number: number, proposal };
                    self.send(node, leader, packet);
                }
            }
        }
        self.drive_raft(node)
    }

    /// Completes a read on `node` and checks that the result is not stale.
    pub(super) fn complete_read(&mut self, number: u64, node: NodeId) -> Result<(), Violation> {
        let Some(request) = self.clients.pending.remove(&number) else { return Ok(()) };
        let Some(state) = self.nodes.get(&node).and_then(RaftSimNode::state) else { return Ok(()) };
        self.counts.reads += 1;
        self.checker.check_read(request.min_revision, state)
    }

    /// Records the outcome of a request and issues any follow-up request.
    pub(super) fn handle_response(&mut self, number: u64, outcome: &Outcome) -> Result<(), Violation> {
        let Some(request) = self.clients.pending.remove(&number) else { return Ok(()) };
        let Some(proposal) = request.proposal else { return Ok(()) };
        match (request.kind, outcome) {
            (_, Outcome::Refused(refusal)) => {
                self.counts.refusals += 1;
                if let (RequestKind::RedeemToken(joiner), ProposalRefusal::TokenUsed { .. }) =
                    (request.kind, refusal)
                {
                    // The joiner was admitted without learning of it, and has since been removed.
                    self.clients.joiners.remove(&joiner);
                    return Ok(());
                }
                return self.handle_failed_request(request.kind);
            }
            (_, Outcome::ActiveRevision { unchanged: true, .. }) => {}
            (RequestKind::Apply { confirm }, Outcome::ActiveRevision { number, .. }) => {
                self.counts.policies_applied += 1;
                self.checker.record_revision(proposal.id, request.min_revision, *number)?;
                if confirm && self.rng.chance_per_mille(700) {
                    return self.issue_request(request.node, RequestKind::Confirm(*number));
                }
            }
            (RequestKind::Rollback, Outcome::ActiveRevision { number, .. }) => {
                self.counts.rollbacks += 1;
                self.checker.record_revision(proposal.id, request.min_revision, *number)?;
            }
            (RequestKind::Confirm(number), _) => {
                self.counts.confirmations += 1;
                self.checker.record_confirmation(number);
            }
            (RequestKind::CreateToken(joiner), _) => {
                if let Some(joiner) = self.clients.joiners.get_mut(&joiner) {
                    joiner.has_token = true;
                }
                return self.issue_request(request.node, RequestKind::RedeemToken(joiner));
            }
            (RequestKind::RedeemToken(joiner), Outcome::Admitted { node }) => {
                return self.add_admitted_node(joiner, *node);
            }
            (RequestKind::Remove(node), _) => {
                self.counts.removals += 1;
                self.checker.record_removal(node);
                let when = self.time.now + self.rng.range(0, 2_000_000);
                self.time.schedule(when, RaftSimEvent::RetireNode(node));
            }
            (kind, outcome) => return Err(format!("{kind:?} was answered with {outcome:?}")),
        }
        Ok(())
    }

    fn add_admitted_node(&mut self, number: u64, node: NodeId) -> Result<(), Violation> {
        let Some(joiner) = self.clients.joiners.get_mut(&number) else { return Ok(()) };
        self.checker.record_admission(node, joiner.key_sha256)?;
        if joiner.admitted_as.replace(node).is_some() {
            return Ok(());
        }
        self.counts.joins += 1;
        let new_node =
            RaftSimNode::new(node, joiner.store, None, self.plan.compact_after_entries, &mut self.rng)?;
        self.add_node(new_node);
        Ok(())
    }

    /// Handles a failed or abandoned request. Only joins are retried: the joiner may already be a member
    /// without knowing it, and the cluster would wait for it.
    pub(super) fn handle_failed_request(&mut self, kind: RequestKind) -> Result<(), Violation> {
        let RequestKind::RedeemToken(joiner) = kind else { return Ok(()) };
        match self.random_member() {
            Some(node) => self.issue_request(node, RequestKind::RedeemToken(joiner)),
            None => self.schedule_join_retry(kind),
        }
    }

    /// Schedules a retry of a join when no node is available. Other requests are dropped.
    fn schedule_join_retry(&mut self, kind: RequestKind) -> Result<(), Violation> {
        if let RequestKind::RedeemToken(joiner) = kind {
            self.time.schedule(self.time.now + RETRY_DELAY_US, RaftSimEvent::RetryJoin(joiner));
        }
        Ok(())
    }

    /// Returns true if a joiner has a token and is still waiting to be admitted.
    pub(super) fn has_pending_join(&self) -> bool {
        self.clients.joiners.values().any(|j| j.has_token && j.admitted_as.is_none())
    }

    /// Picks a random running node that, according to its own state, is a member.
    pub(super) fn random_member(&mut self) -> Option<NodeId> {
        let is_member = |id: &NodeId, state: &ClusterState| state.members.contains_key(id);
        let candidates = self.nodes.values().filter(|n| n.state().is_some_and(|s| is_member(&n.id, s)));
        let candidates: Vec<_> = candidates.map(|n| n.id).collect();
        self.rng.pick(&candidates).copied()
    }

    /// Applies one more policy, to show at the end of a run that the cluster can still commit.
    pub(super) fn apply_final_policy(&mut self) -> Result<(), Violation> {
        match self.random_member() {
            Some(node) => self.issue_request(node, RequestKind::Apply { confirm: false }),
            None => Ok(()),
        }
    }
}
