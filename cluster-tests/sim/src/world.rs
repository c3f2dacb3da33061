//! The state and event loop of the Raft simulation.

use super::check::{InvariantChecker, Violation};
use super::counts::Counts;
use super::net::{Impairments, SimPaths};
use super::node::RaftSimNode;
use super::time::Scheduler;
use crate::requests::{Clients, monotonic_ms, new_proposal};
use prost::Message as _;
use raft::eraftpb::{Message, MessageType};
use std::collections::{BTreeMap, BTreeSet};
use tidegate_dataplane::splitmix::finalize as mix;
use tidegate_sync::cluster::{
    BootstrapParams, ClusterId, ClusterState, Command, NodeId, Outcome, Proposal, StoreId,
};
use tidegate_sync::format::Format;
use tidegate_sync::raft::{DriveOutput, RaftRole, StepError};
use tidegate_test_support::SeededRng;

/// A scheduled event.
#[derive(Debug)]
pub(super) enum RaftSimEvent {
    /// A Raft tick for one incarnation of a node.
    Tick(NodeId, u64),
    Deliver(NodeId, NodeId, Box<SimPacket>),
    /// An operator issues a random request.
    IssueRequest,
    /// A client retries a request.
    RetryRequest(u64),
    /// A joining node retries its join.
    RetryJoin(u64),
    /// Injects a random fault.
    InjectFault,
    /// Ends the network fault with this number, unless a later one has replaced it.
    HealNetwork(u64),
    /// Restarts a crashed node.
    StartNode(NodeId),
    /// Shuts down a node that was removed from the cluster.
    RetireNode(NodeId),
}

/// A message on the simulated network.
#[derive(Clone, Debug)]
pub(super) enum SimPacket {
    Raft(Vec<u8>),
    Propose { request_number: u64, proposal: Proposal },
    Response { request_number: u64, outcome: Outcome },
}

/// The parameters of one run, derived from its seed.
#[derive(Clone, Copy, Debug)]
pub(super) struct RaftSimPlan {
    /// The initial number of members.
    pub(super) initial_members: usize,
    /// Members are only removed while there are more than `min_members`, and only added while there are fewer than
    /// `max_members`.
    pub(super) min_members: usize,
    pub(super) max_members: usize,
    /// The end of the fault phase, in microseconds.
    pub(super) fault_phase_us: u64,
    /// The maximum interval between faults, in microseconds. `max_request_interval_us` is the same for operator requests.
    pub(super) max_fault_interval_us: u64,
    pub(super) max_request_interval_us: u64,
    pub(super) impairments: Impairments,
    pub(super) compact_after_entries: u64,
    /// The probability, per mille, that a node loses power right after granting a vote.
    pub(super) voter_crash_per_mille: u64,
}

impl RaftSimPlan {
    fn new(rng: &mut SeededRng) -> Self {
        let initial_members = [3, 3, 4, 5][rng.range(0, 4) as usize];
        RaftSimPlan {
            initial_members,
            min_members: rng.range(2, initial_members as u64 + 1) as usize,
            max_members: initial_members + rng.range(0, 2) as usize,
            fault_phase_us: rng.range(12, 25) * 1_000_000,
            max_fault_interval_us: rng.range(300, 2_000) * 1_000,
            max_request_interval_us: rng.range(40, 200) * 1_000,
            impairments: Impairments {
                loss: rng.range(0, 60),
                duplication: rng.range(0, 60),
                max_delay_us: rng.range(1_000, 60_000),
                delay_spikes: rng.range(0, 60),
                corruption: 0,
            },
            compact_after_entries: rng.range(6, 60),
            voter_crash_per_mille: rng.range(100, 700),
        }
    }
}

/// The complete state of one Raft simulation run.
pub(super) struct RaftWorld {
    pub(super) rng: SeededRng,
    pub(super) time: Scheduler<RaftSimEvent>,
    pub(super) nodes: BTreeMap<NodeId, RaftSimNode>,
    pub(super) net: SimPaths<NodeId>,
    pub(super) checker: InvariantChecker,
    pub(super) clients: Clients,
    pub(super) counts: Counts,
    pub(super) plan: RaftSimPlan,
    pub(super) in_fault_phase: bool,
    /// The number of the latest network fault, used to ignore stale `HealNetwork` events.
    pub(super) latest_fault_id: u64,
    /// No other fault is injected before this time, so that a staged contested election can play out.
    pub(super) faults_paused_until: u64,
    /// Set once a disk has returned to an earlier state. Raft's invariants then no longer hold.
    pub(super) reverts: Option<Reverts>,
}

/// The state of the scenario in `revert`.
#[derive(Default)]
pub(super) struct Reverts {
    pub(super) members: BTreeSet<NodeId>,
    /// The index that a member has been shown to lack.
    pub(super) lost_index_by_member: BTreeMap<NodeId, u64>,
    /// The next member that shows a loss fails for a while.
    pub(super) crashes_next_leader: bool,
    pub(super) leaders_crashed: u64,
    /// True if `status` would report `state_differs` or a stopped leader.
    pub(super) is_difference_reported: bool,
}

impl RaftWorld {
    /// Creates a cluster that has only its founding member.
    pub(super) fn new(seed: u64) -> Result<Self, Violation> {
        let mut rng = SeededRng::new(mix(seed));
        let plan = RaftSimPlan::new(&mut rng);
        let store = StoreId(rng.bytes());
        let mut state = ClusterState::bootstrap(BootstrapParams {
            cluster: ClusterId(rng.bytes()),
            cluster_name: "sim".to_owned(),
            first_node_name: "founder".to_owned(),
            addresses: vec![],
            store,
            key_sha256: rng.bytes(),
            certificate_not_after_unix_s: 0,
            created_by: "sim".to_owned(),
            at_unix_ms: 1_700_000_000_000,
            policy: None,
        });
        // Start in the previous format, so that every run upgrades the format amid the other events.
        state.format = Format::PREVIOUS;
        let founder = RaftSimNode::new(NodeId(1), store, Some(&state), plan.compact_after_entries, &mut rng)?;
        let mut world = RaftWorld {
            rng,
            time: Scheduler::new(),
            nodes: BTreeMap::new(),
            net: SimPaths::new(),
            checker: InvariantChecker::default(),
            clients: Clients::default(),
            counts: Counts::default(),
            plan,
            in_fault_phase: false,
            latest_fault_id: 0,
            faults_paused_until: 0,
            reverts: None,
        };
        world.add_node(founder);
        Ok(world)
    }

    pub(super) fn add_node(&mut self, node: RaftSimNode) {
        let (id, incarnation) = (node.id, node.incarnation);
        self.nodes.insert(id, node);
        self.time.schedule(self.time.now + 1, RaftSimEvent::Tick(id, incarnation));
    }

    pub(super) fn running_nodes(&self) -> Vec<NodeId> {
        self.nodes.values().filter(|n| n.raft.is_some()).map(|n| n.id).collect()
    }

    pub(super) fn leader(&self) -> Option<NodeId> {
        let is_leader = |n: &&RaftSimNode| n.raft.as_ref().is_some_and(|r| r.role() == RaftRole::Leader);
        self.nodes.values().find(is_leader).map(|n| n.id)
    }

    pub(super) fn send(&mut self, from: NodeId, to: NodeId, packet: SimPacket) {
        let copies = self.net.delivery_count(from, to, &mut self.rng);
        self.counts.messages_lost += u64::from(copies == 0);
        self.counts.messages_duplicated += u64::from(copies == 2);
        for _ in 0..copies {
            let delay = self.net.random_delay_us(&mut self.rng);
            self.time
                .schedule(self.time.now + delay, RaftSimEvent::Deliver(from, to, Box::new(packet.clone())));
        }
    }

    /// Processes all events up to and including the time `end`.
    pub(super) fn run_until(&mut self, end: u64) -> Result<(), Violation> {
        while let Some(event) = self.time.next_event_until(end) {
            self.handle_event(event)?;
        }
        Ok(())
    }

    fn handle_event(&mut self, event: RaftSimEvent) -> Result<(), Violation> {
        match event {
            RaftSimEvent::Tick(id, incarnation) => self.tick(id, incarnation),
            RaftSimEvent::Deliver(from, to, packet) => self.deliver(from, to, *packet),
            RaftSimEvent::IssueRequest if self.in_fault_phase => {
                let delay = self.rng.range(1_000, self.plan.max_request_interval_us);
                self.time.schedule(self.time.now + delay, RaftSimEvent::IssueRequest);
                self.issue_random_request()
            }
            RaftSimEvent::InjectFault if self.in_fault_phase => {
                let delay = self.rng.range(1_000, self.plan.max_fault_interval_us);
                self.time
                    .schedule(self.time.now.max(self.faults_paused_until) + delay, RaftSimEvent::InjectFault);
                if self.time.now < self.faults_paused_until { Ok(()) } else { self.inject_random_fault() }
            }
            RaftSimEvent::IssueRequest | RaftSimEvent::InjectFault => Ok(()),
            RaftSimEvent::RetryRequest(request_number) => self.send_request(request_number),
            RaftSimEvent::RetryJoin(joiner) => {
                self.handle_failed_request(crate::requests::RequestKind::RedeemToken(joiner))
            }
            RaftSimEvent::HealNetwork(fault_id) => {
                self.heal_network(fault_id);
                Ok(())
            }
            RaftSimEvent::StartNode(id) => self.start_node(id),
            RaftSimEvent::RetireNode(id) => {
                self.nodes.remove(&id);
                Ok(())
            }
        }
    }

    fn tick(&mut self, id: NodeId, incarnation: u64) -> Result<(), Violation> {
        let Some(node) = self.nodes.get_mut(&id).filter(|n| n.incarnation == incarnation) else {
            return Ok(());
        };
        let now_ms = monotonic_ms(node, self.time.now);
        let (when, event) = (self.time.now + node.tick_interval_us, RaftSimEvent::Tick(id, incarnation));
        let Some(raft) = node.raft.as_mut() else { return Ok(()) };
        raft.tick();
        if let Some(command) = raft.next_housekeeping_command(now_ms, |_| Some(Format::NEWEST)) {
            if let Command::ExpirePolicy { revision } = command {
                self.counts.revisions_expired += 1;
                self.checker.check_expiry(revision, self.time.now)?;
            }
            let proposal = new_proposal(&mut self.rng, node, self.time.now, command);
            // If the member is busy, a later tick produces the command again.
            let _ = node.raft.as_mut().map(|r| r.propose(&proposal));
        }
        self.time.schedule(when, event);
        self.drive_raft(id)
    }

    fn deliver(&mut self, from: NodeId, to: NodeId, packet: SimPacket) -> Result<(), Violation> {
        let Some(node) = self.nodes.get_mut(&to) else { return Ok(()) };
        let Some(raft) = node.raft.as_mut() else { return Ok(()) };
        match packet {
            SimPacket::Raft(message) => {
                node.received_snapshot = is_snapshot(&message);
                let result: Result<(), StepError> = raft.step(&message, from);
                if self.reverts.is_some() {
                    self.record_step_after_revert(from, to, result)?;
                    return self.drive_raft(to);
                }
                match result {
                    Ok(()) | Err(StepError::SenderRemoved(_) | StepError::Busy) => {}
                    Err(
                        e @ (StepError::EntriesLost { .. }
                        | StepError::HistoryDiffers { .. }
                        | StepError::Snapshot(_)),
                    ) => {
                        return Err(format!("node {to} on a message of node {from}: {e}"));
                    }
                    Err(_) => self.counts.messages_rejected += 1,
                }
                self.drive_raft(to)
            }
            SimPacket::Propose { request_number, proposal } => {
                // The response is sent when the proposal is applied. The client retries a rejected proposal.
                if raft.propose(&proposal).is_ok() {
                    node.forwarded_proposals.insert(proposal.id, (from, request_number));
                }
                self.drive_raft(to)
            }
            SimPacket::Response { request_number, outcome } => {
                match self.clients.pending.get(&request_number) {
                    Some(request) if request.node == to => self.handle_response(request_number, &outcome),
                    _ => Ok(()),
                }
            }
        }
    }

    /// Runs a node's pending Raft work and handles the output. Crashes the node if a simulated power failure
    /// is due.
    pub(super) fn drive_raft(&mut self, id: NodeId) -> Result<(), Violation> {
        let Some(node) = self.nodes.get_mut(&id) else { return Ok(()) };
        let Some(raft) = node.raft.as_mut() else { return Ok(()) };
        let mut early_messages = Vec::new();
        let out = raft.drive_with_early_send(&mut |to, message| early_messages.push((to, message)));
        for (to, message) in early_messages {
            self.send(id, to, SimPacket::Raft(message));
        }
        let Some(node) = self.nodes.get_mut(&id) else { return Ok(()) };
        match out {
            Err(_) if node.has_power_failed() => {
                self.counts.crashes_while_writing += 1;
                self.crash(id);
                Ok(())
            }
            Err(e) => Err(format!("node {id}: {e}")),
            Ok(out) if node.crash_before_send && !out.outgoing_messages.is_empty() => {
                self.counts.crashes_before_sending += 1;
                self.crash(id);
                Ok(())
            }
            Ok(out) => self.handle_drive_output(id, out),
        }
    }

    fn handle_drive_output(&mut self, id: NodeId, out: DriveOutput) -> Result<(), Violation> {
        let mut voted = false;
        for (to, message) in out.outgoing_messages {
            self.check_vote_after_revert(id, to, &message)?;
            voted |= message.len() < 64 && grants_vote(&message);
            self.send(id, to, SimPacket::Raft(message));
        }
        if (out.role_changed || out.state_changed) && self.reverts.is_none() {
            self.check_node(id)?;
        }
        let Some(node) = self.nodes.get_mut(&id) else { return Ok(()) };
        let mut responses = Vec::new();
        for (request, outcome) in &out.proposal_outcomes {
            if let Some((requester, request_number)) = node.forwarded_proposals.remove(request) {
                responses.push((requester, SimPacket::Response { request_number, outcome: outcome.clone() }));
            }
        }
        let reads: Vec<_> = out
            .ready_reads_with_indices
            .iter()
            .filter_map(|(read, _)| node.pending_reads.remove(&read.0))
            .collect();
        for (requester, packet) in responses {
            self.send(id, requester, packet);
        }
        for read in reads {
            self.complete_read(read, id)?;
        }
        for (request, outcome) in out.proposal_outcomes {
            if let Some(request_number) = self.clients.find_pending(id, &request) {
                self.handle_response(request_number, &outcome)?;
            }
        }
        if voted && self.in_fault_phase && self.rng.chance_per_mille(self.plan.voter_crash_per_mille) {
            self.counts.crashes_after_voting += 1;
            self.crash_for(id, 1_000, 30_000);
        }
        Ok(())
    }

    /// Checks the invariants for one node, and updates the coverage counters and the trace hash.
    fn check_node(&mut self, id: NodeId) -> Result<(), Violation> {
        let Some(node) = self.nodes.get_mut(&id) else { return Ok(()) };
        let Some(raft) = &node.raft else { return Ok(()) };
        let status = raft.status();
        self.time.mix_into_trace(status.applied_index ^ (status.term << 32));
        if status.snapshot_index > node.last_snapshot_index {
            let was_received = std::mem::take(&mut node.received_snapshot);
            match was_received {
                true => self.counts.snapshots_installed += 1,
                false => self.counts.compactions += 1,
            }
        }
        self.counts.joint_changes +=
            u64::from(status.is_joint_consensus && !node.was_joint && status.role == RaftRole::Leader);
        (node.last_snapshot_index, node.was_joint) = (status.snapshot_index, status.is_joint_consensus);
        let is_leader = status.role == RaftRole::Leader;
        self.checker.record_unconfirmed(raft.applied_cluster_state().map(|s| &**s), self.time.now);
        self.checker.check_node(
            &status,
            raft.applied_cluster_state().map(|s| &**s),
            is_leader,
            &mut self.counts,
        )
    }
}

/// Returns true if the message is a Raft snapshot. Reads only the first field, the message type, to avoid
/// decoding a large message.
fn is_snapshot(message: &[u8]) -> bool {
    message.starts_with(&[8, MessageType::MsgSnapshot as u8])
}

/// Returns true if the message grants a vote to its recipient.
pub(super) fn grants_vote(message: &[u8]) -> bool {
    Message::decode(message)
        .is_ok_and(|m| m.msg_type == MessageType::MsgRequestVoteResponse as i32 && !m.reject)
}
