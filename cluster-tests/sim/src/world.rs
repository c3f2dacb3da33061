//! The state and event loop of the Raft simulation.

use super::check::{BrokenRule, SimChecker};
use super::counts::Counts;
use super::net::{SimWays, SimWeather};
use super::node::RaftSimNode;
use super::rng::{Rng, mix};
use super::time::SimTime;
use crate::requests::{Clients, proposal, steady_ms};
use prost::Message as _;
use raft::eraftpb::{Message, MessageType};
use std::collections::BTreeMap;
use tidegate_sync::cluster::{
    ClusterId, ClusterState, Command, Founding, NodeId, Outcome, Proposal, StoreId,
};
use tidegate_sync::format::Format;
use tidegate_sync::raft::{DriveOutput, RaftRole, StepError};

/// A scheduled event.
#[derive(Debug)]
pub(super) enum RaftSimEvent {
    /// A Raft tick for one incarnation of a node.
    Tick(NodeId, u64),
    Deliver(NodeId, NodeId, Box<SimPacket>),
    /// An operator issues a random request.
    Wish,
    /// A client retries a request.
    Again(u64),
    /// A joining node retries its join.
    Rejoin(u64),
    /// Injects a random fault.
    Fault,
    /// Ends the network fault with this number, unless a later one has replaced it.
    Heal(u64),
    /// Restarts a crashed node.
    Start(NodeId),
    /// Shuts down a node that was removed from the cluster.
    Retire(NodeId),
}

/// A message on the simulated network.
#[derive(Clone, Debug)]
pub(super) enum SimPacket {
    Raft(Vec<u8>),
    Propose { op: u64, proposal: Proposal },
    Answer { op: u64, outcome: Outcome },
}

/// The parameters of one run, derived from its seed.
#[derive(Clone, Copy, Debug)]
pub(super) struct RaftSimPlan {
    /// The initial number of members.
    pub(super) members: usize,
    /// Members are only removed while there are more than `least`, and only added while there are fewer than
    /// `most`.
    pub(super) least: usize,
    pub(super) most: usize,
    /// The end of the fault phase, in microseconds.
    pub(super) until: u64,
    /// The maximum interval between faults, in microseconds. `wish_every` is the same for operator requests.
    pub(super) fault_every: u64,
    pub(super) wish_every: u64,
    pub(super) weather: SimWeather,
    pub(super) compact_after: u64,
    /// The probability, per mille, that a node loses power right after granting a vote.
    pub(super) voters_die: u64,
}

impl RaftSimPlan {
    fn new(rng: &mut Rng) -> Self {
        let members = [3, 3, 4, 5][rng.range(0, 4) as usize];
        RaftSimPlan {
            members,
            least: rng.range(2, members as u64 + 1) as usize,
            most: members + rng.range(0, 2) as usize,
            until: rng.range(12, 25) * 1_000_000,
            fault_every: rng.range(300, 2_000) * 1_000,
            wish_every: rng.range(40, 200) * 1_000,
            weather: SimWeather {
                loss: rng.range(0, 60),
                twice: rng.range(0, 60),
                delay: rng.range(1_000, 60_000),
                late: rng.range(0, 60),
                spoilt: 0,
            },
            compact_after: rng.range(6, 60),
            voters_die: rng.range(100, 700),
        }
    }
}

/// The complete state of one Raft simulation run.
pub(super) struct RaftWorld {
    pub(super) rng: Rng,
    pub(super) time: SimTime<RaftSimEvent>,
    pub(super) nodes: BTreeMap<NodeId, RaftSimNode>,
    pub(super) net: SimWays<NodeId>,
    pub(super) check: SimChecker,
    pub(super) clients: Clients,
    pub(super) counts: Counts,
    pub(super) plan: RaftSimPlan,
    pub(super) troubled: bool,
    /// The number of the latest network fault, used to ignore stale `Heal` events.
    pub(super) troubles: u64,
    /// No other fault is injected before this time, so that a staged contested election can play out.
    pub(super) duel_until: u64,
}

impl RaftWorld {
    /// Creates a cluster that has only its founding member.
    pub(super) fn new(seed: u64) -> Result<Self, BrokenRule> {
        let mut rng = Rng::new(mix(seed));
        let plan = RaftSimPlan::new(&mut rng);
        let store = StoreId(rng.bytes());
        let mut state = ClusterState::founded(Founding {
            cluster: ClusterId(rng.bytes()),
            name: "sim".to_owned(),
            node: "founder".to_owned(),
            addresses: vec![],
            store,
            key_sha256: rng.bytes(),
            not_after_unix_s: 0,
            by: "sim".to_owned(),
            at_unix_ms: 1_700_000_000_000,
            policy: None,
        });
        // Start at the first format, so that every run upgrades the format amid the other events.
        state.format = Format::FIRST;
        let founder = RaftSimNode::new(NodeId(1), store, Some(&state), plan.compact_after, &mut rng)?;
        let mut world = RaftWorld {
            rng,
            time: SimTime::new(),
            nodes: BTreeMap::new(),
            net: SimWays::new(),
            check: SimChecker::default(),
            clients: Clients::default(),
            counts: Counts::default(),
            plan,
            troubled: false,
            troubles: 0,
            duel_until: 0,
        };
        world.insert(founder);
        Ok(world)
    }

    pub(super) fn insert(&mut self, node: RaftSimNode) {
        let (id, run) = (node.id, node.run);
        self.nodes.insert(id, node);
        self.time.at(self.time.now + 1, RaftSimEvent::Tick(id, run));
    }

    pub(super) fn running(&self) -> Vec<NodeId> {
        self.nodes.values().filter(|n| n.replica.is_some()).map(|n| n.id).collect()
    }

    pub(super) fn leader(&self) -> Option<NodeId> {
        let leads = |n: &&RaftSimNode| n.replica.as_ref().is_some_and(|r| r.role() == RaftRole::Leader);
        self.nodes.values().find(leads).map(|n| n.id)
    }

    pub(super) fn send(&mut self, from: NodeId, to: NodeId, packet: SimPacket) {
        let copies = self.net.copies(from, to, &mut self.rng);
        self.counts.messages_lost += u64::from(copies == 0);
        self.counts.messages_twice += u64::from(copies == 2);
        for _ in 0..copies {
            let delay = self.net.delay(&mut self.rng);
            self.time.at(self.time.now + delay, RaftSimEvent::Deliver(from, to, Box::new(packet.clone())));
        }
    }

    /// Processes all events up to and including the time `end`.
    pub(super) fn run_until(&mut self, end: u64) -> Result<(), BrokenRule> {
        while let Some(event) = self.time.next_until(end) {
            self.happen(event)?;
        }
        Ok(())
    }

    fn happen(&mut self, event: RaftSimEvent) -> Result<(), BrokenRule> {
        match event {
            RaftSimEvent::Tick(id, run) => self.tick(id, run),
            RaftSimEvent::Deliver(from, to, packet) => self.deliver(from, to, *packet),
            RaftSimEvent::Wish if self.troubled => {
                let pause = self.rng.range(1_000, self.plan.wish_every);
                self.time.at(self.time.now + pause, RaftSimEvent::Wish);
                self.wish()
            }
            RaftSimEvent::Fault if self.troubled => {
                let pause = self.rng.range(1_000, self.plan.fault_every);
                self.time.at(self.time.now.max(self.duel_until) + pause, RaftSimEvent::Fault);
                if self.time.now < self.duel_until { Ok(()) } else { self.fault() }
            }
            RaftSimEvent::Wish | RaftSimEvent::Fault => Ok(()),
            RaftSimEvent::Again(op) => self.attempt(op),
            RaftSimEvent::Rejoin(joiner) => self.gave_up(crate::requests::Goal::Redeem(joiner)),
            RaftSimEvent::Heal(trouble) => {
                self.heal(trouble);
                Ok(())
            }
            RaftSimEvent::Start(id) => self.start(id),
            RaftSimEvent::Retire(id) => {
                self.nodes.remove(&id);
                Ok(())
            }
        }
    }

    fn tick(&mut self, id: NodeId, run: u64) -> Result<(), BrokenRule> {
        let Some(node) = self.nodes.get_mut(&id).filter(|n| n.run == run) else { return Ok(()) };
        let steady = steady_ms(node, self.time.now);
        let (when, event) = (self.time.now + node.tick, RaftSimEvent::Tick(id, run));
        let Some(replica) = node.replica.as_mut() else { return Ok(()) };
        replica.tick();
        if let Some(command) = replica.tidy(steady, |_| Some(Format::NEWEST)) {
            if let Command::ExpirePolicy { revision } = command {
                self.counts.leases_expired += 1;
                self.check.expires(revision, self.time.now)?;
            }
            let proposal = proposal(&mut self.rng, node, self.time.now, command);
            // If the member is busy, a later tick produces the command again.
            let _ = node.replica.as_mut().map(|r| r.propose(&proposal));
        }
        self.time.at(when, event);
        self.drive(id)
    }

    fn deliver(&mut self, from: NodeId, to: NodeId, packet: SimPacket) -> Result<(), BrokenRule> {
        let Some(node) = self.nodes.get_mut(&to) else { return Ok(()) };
        let Some(replica) = node.replica.as_mut() else { return Ok(()) };
        match packet {
            SimPacket::Raft(message) => {
                node.offered_snapshot = is_snapshot(&message);
                match replica.step(&message, from) {
                    Ok(()) | Err(StepError::Removed(_) | StepError::Busy) => {}
                    Err(e @ (StepError::Lost { .. } | StepError::Snapshot(_))) => {
                        return Err(format!("node {to} on a message of node {from}: {e}"));
                    }
                    Err(_) => self.counts.messages_refused += 1,
                }
                self.drive(to)
            }
            SimPacket::Propose { op, proposal } => {
                // The response is sent when the proposal is applied. The client retries a rejected proposal.
                if replica.propose(&proposal).is_ok() {
                    node.askers.insert(proposal.id, (from, op));
                }
                self.drive(to)
            }
            SimPacket::Answer { op, outcome } => match self.clients.ops.get(&op) {
                Some(asked) if asked.node == to => self.answer(op, &outcome),
                _ => Ok(()),
            },
        }
    }

    /// Runs a node's pending Raft work and handles the output. Crashes the node if a simulated power failure
    /// is due.
    pub(super) fn drive(&mut self, id: NodeId) -> Result<(), BrokenRule> {
        let Some(node) = self.nodes.get_mut(&id) else { return Ok(()) };
        let Some(replica) = node.replica.as_mut() else { return Ok(()) };
        let mut early = Vec::new();
        let out = replica.drive_early(&mut |to, message| early.push((to, message)));
        for (to, message) in early {
            self.send(id, to, SimPacket::Raft(message));
        }
        let Some(node) = self.nodes.get_mut(&id) else { return Ok(()) };
        match out {
            Err(_) if node.power_failed() => {
                self.counts.crashes_while_writing += 1;
                self.crash(id);
                Ok(())
            }
            Err(e) => Err(format!("node {id}: {e}")),
            Ok(out) if node.doomed && !out.messages.is_empty() => {
                self.counts.crashes_before_sending += 1;
                self.crash(id);
                Ok(())
            }
            Ok(out) => self.driven(id, out),
        }
    }

    fn driven(&mut self, id: NodeId, out: DriveOutput) -> Result<(), BrokenRule> {
        let mut voted = false;
        for (to, message) in out.messages {
            voted |= message.len() < 64 && gives_vote(&message);
            self.send(id, to, SimPacket::Raft(message));
        }
        if out.role_changed || out.state_changed {
            self.inspect(id)?;
        }
        let Some(node) = self.nodes.get_mut(&id) else { return Ok(()) };
        let mut answers = Vec::new();
        for (request, outcome) in &out.answers {
            if let Some((asker, op)) = node.askers.remove(request) {
                answers.push((asker, SimPacket::Answer { op, outcome: outcome.clone() }));
            }
        }
        let reads: Vec<_> = out.reads.iter().filter_map(|(read, _)| node.reads.remove(&read.0)).collect();
        for (asker, packet) in answers {
            self.send(id, asker, packet);
        }
        for read in reads {
            self.answer_read(read, id)?;
        }
        for (request, outcome) in out.answers {
            if let Some(op) = self.clients.waiting(id, &request) {
                self.answer(op, &outcome)?;
            }
        }
        if voted && self.troubled && self.rng.per_mille(self.plan.voters_die) {
            self.counts.crashes_of_voters += 1;
            self.crash_for(id, 1_000, 30_000);
        }
        Ok(())
    }

    /// Checks the invariants for one node, and updates the coverage counters and the trace hash.
    fn inspect(&mut self, id: NodeId) -> Result<(), BrokenRule> {
        let Some(node) = self.nodes.get_mut(&id) else { return Ok(()) };
        let Some(replica) = &node.replica else { return Ok(()) };
        let status = replica.status();
        self.time.follow(status.applied ^ (status.term << 32));
        if status.snapshot > node.snapshot_seen {
            let came = std::mem::take(&mut node.offered_snapshot);
            match came {
                true => self.counts.snapshots_installed += 1,
                false => self.counts.compactions += 1,
            }
        }
        self.counts.joint_changes +=
            u64::from(status.joint && !node.joint_seen && status.role == RaftRole::Leader);
        (node.snapshot_seen, node.joint_seen) = (status.snapshot, status.joint);
        let leads = status.role == RaftRole::Leader;
        self.check.trial(replica.state().map(|s| &**s), self.time.now);
        self.check.node(&status, replica.state().map(|s| &**s), leads, &mut self.counts)
    }
}

/// Returns true if the message is a Raft snapshot. Reads only the first field, the message type, to avoid
/// decoding a large message.
fn is_snapshot(message: &[u8]) -> bool {
    message.starts_with(&[8, MessageType::MsgSnapshot as u8])
}

/// Returns true if the message grants a vote to its recipient.
fn gives_vote(message: &[u8]) -> bool {
    Message::decode(message)
        .is_ok_and(|m| m.msg_type == MessageType::MsgRequestVoteResponse as i32 && !m.reject)
}
