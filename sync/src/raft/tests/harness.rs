//! Test harness: several Raft members and the messages between them.

use crate::cluster::*;
use crate::format::Format;
use crate::raft::*;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

pub(super) const N1: NodeId = NodeId(1);
pub(super) const N2: NodeId = NodeId(2);
pub(super) const N3: NodeId = NodeId(3);
pub(super) const N4: NodeId = NodeId(4);

pub(super) fn initial_state() -> ClusterState {
    ClusterState::bootstrap(BootstrapParams {
        cluster: ClusterId([7; 16]),
        cluster_name: "edge".to_owned(),
        first_node_name: "n1".to_owned(),
        addresses: vec![],
        store: StoreId([1; 16]),
        key_sha256: [1; 32],
        certificate_not_after_unix_s: 0,
        created_by: "root".to_owned(),
        at_unix_ms: 1_000,
        policy: None,
    })
}

/// The members by ID, the messages in flight, and the results of proposals and reads.
pub(super) struct RaftTestCluster {
    pub(super) nodes: BTreeMap<NodeId, RaftMember<MemoryStore>>,
    pub(super) in_flight: VecDeque<(NodeId, NodeId, Vec<u8>)>,
    /// Members that are isolated from all others.
    pub(super) isolated: BTreeSet<NodeId>,
    /// (member, size): drops messages of at least that many bytes to that member.
    pub(super) drop_large_messages: Option<(NodeId, usize)>,
    pub(super) outcomes: BTreeMap<(NodeId, RequestId), Outcome>,
    pub(super) reads: BTreeMap<(NodeId, ReadId), u64>,
    pub(super) compact_after_entries: u64,
    /// The size of the in-memory log, in bytes, that triggers compaction.
    pub(super) compact_after_bytes: u64,
    pub(super) now_ms: u64,
    pub(super) proposal_count: u64,
    /// Whether leaders propose the commands that `runs_housekeeping` returns.
    pub(super) runs_housekeeping: bool,
    /// Simulates leaders that never raise the cluster format.
    pub(super) simulates_old_leaders: bool,
    /// The newest cluster format that each member has reported.
    pub(super) supported_formats: BTreeMap<NodeId, Format>,
}

impl RaftTestCluster {
    /// Creates a cluster that has only its founding member.
    pub(super) fn new() -> Self {
        RaftTestCluster::from_state(&initial_state())
    }

    /// Creates a single-member cluster with the given initial state.
    pub(super) fn from_state(state: &ClusterState) -> Self {
        let mut cluster = RaftTestCluster {
            nodes: BTreeMap::new(),
            in_flight: VecDeque::new(),
            isolated: BTreeSet::new(),
            drop_large_messages: None,
            outcomes: BTreeMap::new(),
            reads: BTreeMap::new(),
            compact_after_entries: 1_000,
            compact_after_bytes: 1 << 30,
            now_ms: 2_000,
            proposal_count: 0,
            runs_housekeeping: true,
            simulates_old_leaders: false,
            supported_formats: BTreeMap::new(),
        };
        let mut store = MemoryStore::new();
        bootstrap_store(&mut store, state, 1).unwrap();
        cluster.open_member(N1, store);
        cluster
    }

    /// Creates a stable cluster of `members` members, including the founder. Member 3 is a witness.
    pub(super) fn with_members(members: u64) -> Self {
        let mut cluster = RaftTestCluster::new();
        cluster.run_ticks(40);
        for id in 2..=members {
            let role = if id == 3 { Role::Witness } else { Role::Node };
            assert_eq!(cluster.join(NodeId(id), role), Outcome::Admitted { node: NodeId(id) });
        }
        cluster.run_ticks(100);
        cluster
    }

    pub(super) fn config(&self, id: NodeId) -> RaftConfig {
        let compaction_thresholds = CompactionThresholds {
            applied_entry_count: self.compact_after_entries,
            applied_entry_bytes: self.compact_after_bytes,
        };
        RaftConfig { compaction_thresholds, ..RaftConfig::new(id, 5 + self.proposal_count) }
    }

    pub(super) fn open_member(&mut self, id: NodeId, store: MemoryStore) {
        self.nodes.insert(id, RaftMember::open(self.config(id), store).unwrap());
    }

    pub(super) fn drive(&mut self, id: NodeId) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let out = node.drive().unwrap();
        self.in_flight.extend(out.outgoing_messages.into_iter().map(|(to, message)| (id, to, message)));
        self.outcomes
            .extend(out.proposal_outcomes.into_iter().map(|(request, outcome)| ((id, request), outcome)));
        self.reads.extend(out.ready_reads_with_indices.into_iter().map(|(read, index)| ((id, read), index)));
    }

    pub(super) fn deliver(&mut self) {
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.drive(id);
        }
        while let Some((from, to, message)) = self.in_flight.pop_front() {
            let is_too_large =
                self.drop_large_messages.is_some_and(|(node, bytes)| node == to && message.len() >= bytes);
            if is_too_large || self.isolated.contains(&from) || self.isolated.contains(&to) {
                continue;
            }
            if let Some(node) = self.nodes.get_mut(&to) {
                let _ = node.step(&message, from);
                self.drive(to);
            }
        }
    }

    pub(super) fn run_ticks(&mut self, ticks: u32) {
        for _ in 0..ticks {
            for id in self.nodes.keys().copied().collect::<Vec<_>>() {
                let now_ms = self.now_ms;
                let Some(node) = self.nodes.get_mut(&id) else { continue };
                node.tick();
                if self.runs_housekeeping
                    && let Some(command) =
                        node.next_housekeeping_command(now_ms, |id| self.supported_formats.get(&id).copied())
                    && !(self.simulates_old_leaders && matches!(command, Command::RaiseFormat { .. }))
                {
                    self.propose(id, command);
                }
            }
            self.deliver();
            self.now_ms += 50;
        }
    }

    pub(super) fn proposal(&mut self, via: NodeId, command: Command) -> Proposal {
        self.proposal_count += 1;
        let mut id = [0; 16];
        id[..8].copy_from_slice(&self.proposal_count.to_le_bytes());
        Proposal {
            id: RequestId(id),
            requested_by: "root".to_owned(),
            via_node: via,
            at_unix_ms: self.now_ms,
            command,
        }
    }

    pub(super) fn propose(&mut self, to: NodeId, command: Command) -> RequestId {
        let proposal = self.proposal(to, command);
        self.nodes.get_mut(&to).unwrap().propose(&proposal).unwrap();
        proposal.id
    }

    /// Proposes a command on the leader, delivers all messages and returns the outcome.
    pub(super) fn commit(&mut self, command: Command) -> Outcome {
        let leader = self.leader();
        let id = self.propose(leader, command);
        self.deliver();
        self.outcomes[&(leader, id)].clone()
    }

    pub(super) fn apply_policy(&mut self, base: u32, text: &str) -> Outcome {
        self.commit(Command::ApplyPolicy { base_revision: base, text: text.into(), confirm_timeout: None })
    }

    pub(super) fn create_token(&mut self, id: NodeId, role: Role) {
        let (token, secret_sha256) = (TokenId([id.0 as u8; 8]), [9; 32]);
        let done =
            self.commit(Command::CreateToken { token, secret_sha256, role, expires_unix_ms: u64::MAX });
        assert_eq!(done, Outcome::Done);
    }

    pub(super) fn redeem_command(&self, id: NodeId) -> Command {
        Command::RedeemToken {
            token: TokenId([id.0 as u8; 8]),
            secret_sha256: [9; 32],
            key_sha256: [id.0 as u8; 32],
            node: id,
            name: format!("n{id}"),
            addresses: vec![],
            store: StoreId([id.0 as u8; 16]),
        }
    }

    pub(super) fn join(&mut self, id: NodeId, role: Role) -> Outcome {
        self.create_token(id, role);
        self.open_member(id, MemoryStore::new());
        let redeem = self.redeem_command(id);
        let outcome = self.commit(redeem);
        self.run_ticks(10);
        outcome
    }

    pub(super) fn leaders(&self) -> Vec<NodeId> {
        let is_leader = |n: &&RaftMember<MemoryStore>| n.role() == RaftRole::Leader;
        self.nodes
            .values()
            .filter(|n| !self.isolated.contains(&n.id()))
            .filter(is_leader)
            .map(RaftMember::id)
            .collect()
    }

    pub(super) fn leader(&self) -> NodeId {
        assert_eq!(self.leaders().len(), 1, "one leads");
        self.leaders()[0]
    }

    pub(super) fn crash_and_restart(&mut self, id: NodeId) {
        let store = self.nodes.remove(&id).unwrap().into_store().crash();
        self.proposal_count += 1;
        self.open_member(id, store);
    }

    pub(super) fn state(&self, id: NodeId) -> &ClusterState {
        self.nodes[&id].applied_cluster_state().unwrap()
    }

    /// Asserts that all reachable members have the same state.
    pub(super) fn assert_converged(&self) {
        let leader = self.state(self.leader());
        for node in self.nodes.values().filter(|n| !self.isolated.contains(&n.id())) {
            let state = node.applied_cluster_state().unwrap();
            assert_eq!(state.applied_index, leader.applied_index, "node {}", node.id());
            assert_eq!(state.digest(), leader.digest(), "node {}", node.id());
            let status = node.status();
            let voters: Vec<_> = state.voters().into_iter().collect();
            assert!(status.is_joint_consensus || status.voters == voters, "{status:?}");
        }
    }
}
