//! [`RaftMember`] and its configuration: startup, ticks, proposals and linearizable reads.

use super::entry;
use super::entry::ReadId;
use super::mirror::LogMirror;
use super::open::ReplicaOpenError;
use super::planted::MemberStore;
use super::store::{Store, StoreError};
use crate::cluster::{ClusterState, Command, NodeId, Outcome, Proposal, RequestId, TrialCount};
use crate::format::Format;
use prost::Message as _;
use raft::eraftpb::{ConfChangeV2, Message, MessageType};
use raft::{ProgressState, RawNode, SnapshotStatus, StateRole};
use siphasher::sip::SipHasher13;
use std::collections::BTreeMap;
use std::hash::Hasher;
use std::sync::Arc;

/// Maximum size of the entries in one message. A larger entry is sent in a message of its own.
const MESSAGE_BYTES: u64 = 1 << 20;
/// Maximum number of unacknowledged append messages per peer. The transport needs capacity for several times
/// this number, because each heartbeat response from the peer releases one more message.
pub const INFLIGHT: usize = 16;
/// Maximum total size of uncommitted proposals.
const UNCOMMITTED_BYTES: u64 = 32 << 20;
/// Number of election timeouts after which an unacknowledged snapshot is considered lost.
const SNAPSHOT_TIMEOUTS: u64 = 10;

/// Thresholds for log compaction. The log is replaced by a snapshot when either threshold is reached.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CompactAfter {
    /// Number of entries applied since the last snapshot.
    pub entries: u64,
    /// Size of the entries applied since the last snapshot. If the last snapshot is larger, its size is the
    /// threshold instead. This value also limits the in-memory log, except for entries that have not been
    /// applied yet.
    pub bytes: u64,
}

/// Configuration of a [`RaftMember`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReplicaConfig {
    pub id: NodeId,
    /// A random value that must be new at each start. It determines the election timeouts, and distinguishes
    /// this run's reads from those of earlier runs.
    pub seed: u64,
    /// Minimum election timeout in ticks. The maximum is `2 * election_ticks - 1`.
    pub election_ticks: u32,
    /// Ticks between heartbeats.
    pub heartbeat_ticks: u32,
    pub compact_after: CompactAfter,
}

impl ReplicaConfig {
    /// Returns the default configuration: an election timeout of 10 to 19 ticks, a heartbeat every 2 ticks,
    /// and a snapshot every 4,096 entries or 16 MiB.
    pub fn new(id: NodeId, seed: u64) -> Self {
        let compact_after = CompactAfter { entries: 4_096, bytes: 16 << 20 };
        ReplicaConfig { id, seed, election_ticks: 10, heartbeat_ticks: 2, compact_after }
    }
}

/// The output of [`RaftMember::drive`].
#[derive(Default, Debug)]
pub struct DriveOutput {
    /// Messages to send, in this order for each peer. Raft tolerates their loss. Snapshots are included here
    /// and can be large.
    pub messages: Vec<(NodeId, Vec<u8>)>,
    /// Outcomes of newly applied proposals from any member, and of local proposals that duplicate an applied
    /// one. Proposals that arrive as part of a snapshot are not included: use [`ClusterState::answer`] for
    /// those.
    pub answers: Vec<(RequestId, Outcome)>,
    /// Linearizable reads that can now be served from [`RaftMember::state`], each with its read index.
    pub reads: Vec<(ReadId, u64)>,
    /// True if [`RaftMember::state`] has changed.
    pub state_changed: bool,
    /// True if the role, leader or term has changed. In-flight reads and proposals may have been lost.
    pub role_changed: bool,
}

/// The reason that a proposal or read request was not accepted.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NotProposed {
    /// Only the leader accepts proposals, and a read requires a known leader.
    #[error("this node is not the Raft leader")]
    NotLeader {
        /// The leader, if one is known.
        leader: Option<NodeId>,
    },
    /// A temporary condition: a membership change or leadership transfer is in progress, too much data is
    /// uncommitted, or the leader has not yet committed an entry in its term.
    #[error("the cluster is busy with another change; try again")]
    Busy,
    /// The proposal removes a member, and too few of the remaining voters are reachable to form a quorum.
    #[error(
        "removing this member would leave too few reachable voters for a quorum. First bring the \
         unreachable members back online, or remove the members that are permanently down"
    )]
    LeavesNoQuorum,
    /// The proposal exceeds the maximum size of a log entry.
    #[error("the change is {bytes} bytes long, but a Raft log entry is limited to {limit} bytes")]
    TooLong {
        /// Encoded length of the proposal.
        bytes: usize,
        limit: usize,
    },
    /// The member has stopped after an earlier store failure.
    #[error("Raft has stopped on this node: {0}")]
    Stopped(StoreError),
}

/// Bookkeeping for the newest snapshot in the store, used to decide when to compact.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Compacted {
    pub(super) index: u64,
    /// Length of the snapshot data in bytes.
    pub(super) length: u64,
    /// Size in bytes of the entries applied since the snapshot.
    pub(super) since: u64,
}

/// The Raft state machine of one cluster member.
///
/// 1. Create the member with [`RaftMember::open`].
/// 2. Call [`RaftMember::tick`] at a fixed interval, and [`RaftMember::step`] for each message from a peer.
///    Submit requests with [`RaftMember::propose`] and [`RaftMember::read_index`].
/// 3. After ticks, call [`RaftMember::tidy`] and propose any command that it returns.
/// 4. After any of these calls, call [`RaftMember::drive`] and send the messages that it returns.
///
/// After a [`StoreError`], the member stops permanently. Drop it and reopen the store.
pub struct RaftMember<S: Store> {
    pub(super) node: RawNode<LogMirror>,
    pub(super) store: MemberStore<S>,
    pub(super) config: ReplicaConfig,
    pub(super) failed: Option<StoreError>,
    pub(super) compacted: Compacted,
    /// Proposal outcomes (`answers`) and read indices (`reads`) that `drive` has yet to return.
    pub(super) answers: Vec<(RequestId, Outcome)>,
    pub(super) reads: Vec<(ReadId, u64)>,
    pub(super) ticks: u64,
    /// Tick of the last accepted message from each peer.
    pub(super) heard: BTreeMap<NodeId, u64>,
    /// Peers with a snapshot in flight, and the tick at which each transfer was first noticed.
    snapshots: BTreeMap<u64, u64>,
    /// Role, leader and term at the end of the last `drive`.
    pub(super) seen: (StateRole, u64, u64),
    pub(super) trial: super::replica::Trial,
    /// Fingerprint of the new cluster CA during a CA rotation, and the time in ms (the `now_ms` of `tidy`)
    /// from which the old CA's grace period is measured. The time is moved forward to delay the retry of a
    /// proposal.
    pub(super) ca_changed: Option<([u8; 32], u64)>,
    /// Tick at which this member, as a witness, last tried to transfer leadership.
    pub(super) handed_over: Option<u64>,
    /// Tick of the oldest store write that has not been synced to disk.
    pub(super) unsynced: Option<u64>,
}

impl<S: Store> RaftMember<S> {
    /// Creates a member from the contents of `store`. With an empty store, the member waits for a snapshot
    /// from the leader.
    ///
    /// # Errors
    /// Fails if the configuration is invalid, or if the store is unreadable or contains data that would make
    /// raft-rs panic.
    pub fn open(config: ReplicaConfig, store: S) -> Result<Self, ReplicaOpenError> {
        let mirror = LogMirror::load(&store, config.id)?;
        let compacted = Compacted { index: mirror.base(), length: mirror.snapshot_length, since: 0 };
        let raft = raft::Config {
            id: config.id.0,
            election_tick: config.election_ticks as usize,
            heartbeat_tick: config.heartbeat_ticks as usize,
            applied: mirror.base(),
            max_size_per_msg: MESSAGE_BYTES,
            max_inflight_msgs: INFLIGHT,
            check_quorum: true,
            pre_vote: true,
            max_uncommitted_size: UNCOMMITTED_BYTES,
            ..raft::Config::default()
        };
        raft.validate().map_err(|e| ReplicaOpenError::Config(e.to_string()))?;
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let node = RawNode::new(&raft, mirror, &logger)
            .map_err(|e| ReplicaOpenError::Inconsistent(e.to_string()))?;
        let seen = (node.raft.state, node.raft.leader_id, node.raft.term);
        Ok(RaftMember {
            node,
            store: MemberStore::new(store),
            config,
            failed: None,
            compacted,
            answers: Vec::new(),
            reads: Vec::new(),
            ticks: 0,
            ca_changed: None,
            handed_over: None,
            heard: BTreeMap::new(),
            snapshots: BTreeMap::new(),
            seen,
            trial: Trial::default(),
            unsynced: None,
        })
    }

    pub fn id(&self) -> NodeId {
        self.config.id
    }

    /// Returns the locally applied cluster state, or `None` before the first snapshot has arrived.
    pub fn state(&self) -> Option<&Arc<ClusterState>> {
        self.node.store().state.as_ref()
    }

    /// Returns the store. Only this member may write to it.
    pub fn store(&self) -> &S {
        &self.store.inner
    }

    pub fn into_store(self) -> S {
        self.store.inner
    }

    /// Advances the logical clock by one tick.
    pub fn tick(&mut self) {
        self.ticks += 1;
        let raft = &mut self.node.raft;
        // raft-rs assumes that a node has persisted its log before it becomes a candidate.
        if self.failed.is_some() || (raft.state != StateRole::Leader && self.has_unwritten()) {
            return;
        }
        let timeout = self.election_timeout();
        self.node.raft.set_randomized_election_timeout(timeout);
        self.node.tick();
        self.give_up_snapshots();
        self.leave_joint();
    }

    /// Derives the election timeout in ticks from the seed and the term. This keeps elections deterministic,
    /// because raft-rs would use the thread-local RNG. raft-rs reads the timeout only in `tick`.
    fn election_timeout(&self) -> usize {
        let ticks = u64::from(self.config.election_ticks);
        let mut hasher = SipHasher13::new_with_keys(self.config.seed, self.config.id.0);
        hasher.write_u64(self.node.raft.term);
        (ticks + hasher.finish() % ticks) as usize
    }

    pub(super) fn has_unwritten(&self) -> bool {
        let log = &self.node.raft.raft_log;
        !log.unstable_entries().is_empty() || log.unstable_snapshot().is_some()
    }

    pub(super) fn joint(&self) -> bool {
        !self.node.raft.prs().conf().to_conf_state().voters_outgoing.is_empty()
    }

    /// Proposes to leave the joint configuration if this node became leader during a membership change.
    /// raft-rs does this itself in most cases, but not all.
    fn leave_joint(&mut self) {
        let raft = &self.node.raft;
        if raft.state == StateRole::Leader && self.joint() && !raft.has_pending_conf() {
            // The proposal is dropped during a leadership transfer. The next tick retries it.
            let _ = self.node.propose_conf_change(Vec::new(), ConfChangeV2::default());
        }
    }

    /// Reports timed-out snapshot transfers to raft-rs as failed. Otherwise, a lost snapshot would stall
    /// replication to that peer forever.
    fn give_up_snapshots(&mut self) {
        let raft = &self.node.raft;
        let leads = raft.state == StateRole::Leader;
        let under_way = |id: u64| raft.prs().get(id).is_some_and(|p| p.state == ProgressState::Snapshot);
        self.snapshots.retain(|id, _| leads && under_way(*id));
        if !leads {
            return;
        }
        let patience = SNAPSHOT_TIMEOUTS * u64::from(self.config.election_ticks);
        let mut lost = Vec::new();
        for (id, _) in raft.prs().iter().filter(|(id, _)| under_way(**id)) {
            let since = *self.snapshots.entry(*id).or_insert(self.ticks);
            if self.ticks - since >= patience {
                lost.push(*id);
            }
        }
        lost.sort_unstable();
        for id in lost {
            self.snapshots.remove(&id);
            self.node.report_snapshot(id, SnapshotStatus::Failure);
        }
    }

    /// Appends a proposal to the log. If the proposal was already applied, the next `drive` returns its
    /// recorded outcome instead.
    ///
    /// Success does not guarantee that the proposal is applied: a deposed leader can lose uncommitted
    /// entries. A leader does not remove itself. It transfers leadership and returns [`NotProposed::Busy`],
    /// so that the caller can retry with the new leader.
    ///
    /// # Errors
    /// On any error, the proposal was not appended.
    pub fn propose(&mut self, proposal: &Proposal) -> Result<(), NotProposed> {
        if let Some(error) = &self.failed {
            return Err(NotProposed::Stopped(error.clone()));
        }
        if let Some(known) = self.state().and_then(|s| s.answer(&proposal.id)) {
            let known = known.clone();
            self.answers.push((proposal.id, known));
            return Ok(());
        }
        let raft = &self.node.raft;
        if raft.state != StateRole::Leader {
            return Err(NotProposed::NotLeader { leader: self.leader() });
        }
        if proposal.command == (Command::Remove { node: self.config.id })
            && let Some(to) = self.successor()
        {
            // The leader must be a member that stays, because only the leader is sure to learn that the
            // removal was committed. A follower that never learned it would need the removed node's vote.
            self.transfer_leader(to);
            return Err(NotProposed::Busy);
        }
        if let Command::Remove { node } = proposal.command
            && !self.has_quorum_without(node)
        {
            return Err(NotProposed::LeavesNoQuorum);
        }
        let agreed = self.state().map_or(Format::FIRST, |s| s.format);
        let data = entry::write(proposal, agreed);
        if data.len() > entry::LONGEST {
            return Err(NotProposed::TooLong { bytes: data.len(), limit: entry::LONGEST });
        }
        let proposed = match entry::is_membership(&proposal.command) {
            false => self.node.propose(Vec::new(), data),
            // raft-rs would replace the proposal with an empty entry, and the requester would get no
            // response.
            true if raft.has_pending_conf() || self.joint() => return Err(NotProposed::Busy),
            true => self.node.propose_conf_change(data, entry::change_marker()),
        };
        proposed.map_err(|_| NotProposed::Busy)
    }

    /// Returns true if a majority of the voters other than `gone` have been reachable within the last two
    /// election timeouts. This member always counts as reachable.
    fn has_quorum_without(&self, gone: NodeId) -> bool {
        let voters = self.state().map(|state| state.voters()).unwrap_or_default();
        let left: Vec<NodeId> = voters.into_iter().filter(|id| *id != gone).collect();
        let since = self.ticks.saturating_sub(2 * u64::from(self.config.election_ticks));
        let answers = |id: &&NodeId| **id == self.id() || self.heard.get(id).is_some_and(|at| *at >= since);
        // Let the removal of the last voter through. `ClusterState` rejects it with a specific error.
        left.is_empty() || 2 * left.iter().filter(answers).count() > left.len()
    }

    /// Requests a linearizable read. The read appears in [`DriveOutput::reads`] when it can be served. If the
    /// leader changes or a message is lost, it never appears and the caller must retry.
    ///
    /// # Errors
    /// Fails if no leader is known, or if this node is the leader but has not yet committed an entry in its
    /// term.
    pub fn read_index(&mut self, id: ReadId) -> Result<(), NotProposed> {
        if let Some(error) = &self.failed {
            return Err(NotProposed::Stopped(error.clone()));
        }
        let raft = &self.node.raft;
        if self.leader().is_none() || self.state().is_none() {
            return Err(NotProposed::NotLeader { leader: None });
        }
        if raft.state == StateRole::Leader && !raft.commit_to_current_term() {
            return Err(NotProposed::Busy);
        }
        self.node.read_index(entry::read_context(self.config.id, self.config.seed, id));
        Ok(())
    }

    /// Starts a leadership transfer to the voter `to`, if this member is the leader. The transfer can fail
    /// silently, so check the role afterwards.
    pub fn transfer_leader(&mut self, to: NodeId) {
        if self.failed.is_none() && self.node.raft.state == StateRole::Leader {
            self.node.transfer_leader(to.0);
        }
    }

    /// Reports that a message from [`DriveOutput::messages`] could not be sent. If it was a snapshot of any
    /// size, it is retried after the peer's next response. Without this call, a snapshot is considered lost
    /// only after ten election timeouts.
    pub fn report_lost(&mut self, peer: NodeId, message: &[u8]) {
        self.report_unreachable(peer);
        if Message::decode(message).is_ok_and(|m| m.msg_type == MessageType::MsgSnapshot as i32) {
            self.report_snapshot_lost(peer);
        }
    }

    /// Reports that all in-flight messages to `peer` were lost because its connection broke.
    pub fn report_all_lost(&mut self, peer: NodeId) {
        self.report_unreachable(peer);
        self.report_snapshot_lost(peer);
    }

    /// Makes the leader throttle replication to `peer` until the peer responds again.
    fn report_unreachable(&mut self, peer: NodeId) {
        if self.failed.is_none() {
            self.node.report_unreachable(peer.0);
        }
    }

    fn report_snapshot_lost(&mut self, peer: NodeId) {
        if self.failed.is_none() {
            self.node.report_snapshot(peer.0, SnapshotStatus::Failure);
        }
    }
}

/// This member's commit-confirm countdown for an unconfirmed policy revision, and the retry state of the
/// related proposals.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Trial {
    pub(super) count: TrialCount,
    /// Tick at which the expiry of the unconfirmed revision (`ExpirePolicy`) was last proposed.
    /// `left_proposed` is the same for the record of its remaining time (`CountTrial`).
    pub(super) end_proposed: Option<u64>,
    pub(super) left_proposed: Option<u64>,
}
