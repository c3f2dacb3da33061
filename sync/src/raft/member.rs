//! [`RaftMember`] and its configuration: startup, ticks, proposals and linearizable reads.

use super::entry;
use super::entry::ReadId;
use super::injected_bugs::BugInjectingStore;
use super::loss::{LossState, SavedLoss};
use super::mirror::LogMirror;
use super::open::RaftOpenError;
use super::store::{RaftLogStore, StoreError};
use crate::cluster::{ClusterState, Command, ConfirmTimer, NodeId, Outcome, Proposal, RequestId};
use crate::format::Format;
use prost::Message as _;
use raft::eraftpb::{ConfChangeV2, Message, MessageType};
use raft::{ProgressState, RawNode, SnapshotStatus, StateRole};
use siphasher::sip::SipHasher13;
use std::collections::BTreeMap;
use std::hash::Hasher;
use std::sync::Arc;

/// Maximum size of the entries in one message. A larger entry is sent in a message of its own.
const MESSAGE_BYTES_MAX: u64 = 1 << 20;
/// Maximum number of unacknowledged append messages per peer. The transport needs capacity for several times
/// this number, because each heartbeat response from the peer releases one more message.
pub const INFLIGHT_MESSAGES_MAX: usize = 16;
/// Maximum total size of uncommitted proposals.
const UNCOMMITTED_BYTES_MAX: u64 = 32 << 20;
/// Number of election timeouts after which an unacknowledged snapshot is considered lost.
const SNAPSHOT_LOST_AFTER_ELECTION_TIMEOUTS: u64 = 10;

/// Thresholds for log compaction. The log is replaced by a snapshot when either threshold is reached.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CompactionThresholds {
    /// Number of entries applied since the last snapshot.
    pub applied_entry_count: u64,
    /// Size of the entries applied since the last snapshot. If the last snapshot is larger, its size is the
    /// threshold instead. This value also limits the in-memory log, except for entries that have not been
    /// applied yet.
    pub applied_entry_bytes: u64,
}

/// Configuration of a [`RaftMember`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RaftConfig {
    pub id: NodeId,
    /// A random value that must be new at each start. It determines the election timeouts, and distinguishes
    /// this run's reads from those of earlier runs.
    pub random_seed: u64,
    /// Minimum election timeout in ticks. The maximum is `2 * election_ticks - 1`.
    pub election_ticks: u32,
    /// Ticks between heartbeats.
    pub heartbeat_ticks: u32,
    pub compaction_thresholds: CompactionThresholds,
    /// The last [`LossState::saved`] of the previous run.
    pub saved_loss: Option<SavedLoss>,
}

impl RaftConfig {
    /// Returns the default configuration: an election timeout of 10 to 19 ticks, a heartbeat every 2 ticks,
    /// and a snapshot every 4,096 entries or 16 MiB.
    pub fn new(id: NodeId, random_seed: u64) -> Self {
        let compaction_thresholds =
            CompactionThresholds { applied_entry_count: 4_096, applied_entry_bytes: 16 << 20 };
        RaftConfig {
            id,
            random_seed,
            election_ticks: 10,
            heartbeat_ticks: 2,
            compaction_thresholds,
            saved_loss: None,
        }
    }
}

/// The output of [`RaftMember::drive`].
#[derive(Default, Debug)]
pub struct DriveOutput {
    /// Messages to send, in this order for each peer. Raft tolerates their loss. Snapshots are included here
    /// and can be large.
    pub outgoing_messages: Vec<(NodeId, Vec<u8>)>,
    /// Outcomes of newly applied proposals from any member, and of local proposals that duplicate an applied
    /// one. Proposals that arrive as part of a snapshot are not included: use [`ClusterState::proposal_outcome`] for
    /// those.
    pub proposal_outcomes: Vec<(RequestId, Outcome)>,
    /// Linearizable reads that can now be served from [`RaftMember::applied_cluster_state`], each with its read index.
    pub ready_reads_with_indices: Vec<(ReadId, u64)>,
    /// True if [`RaftMember::applied_cluster_state`] has changed.
    pub state_changed: bool,
    /// True if the role, leader or term has changed. In-flight reads and proposals may have been lost.
    pub role_changed: bool,
}

/// The reason that a proposal or read request was not accepted.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RaftProposeError {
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
    WouldLoseQuorum,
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
pub(super) struct LastCompaction {
    pub(super) snapshot_log_index: u64,
    /// Length of the snapshot data in bytes.
    pub(super) snapshot_bytes: u64,
    /// Size in bytes of the entries applied since the snapshot.
    pub(super) bytes_applied_since_snapshot: u64,
}

/// The Raft state machine of one cluster member.
///
/// 1. Create the member with [`RaftMember::open`].
/// 2. Call [`RaftMember::tick`] at a fixed interval, and [`RaftMember::step`] for each message from a peer.
///    Submit requests with [`RaftMember::propose`] and [`RaftMember::read_index`].
/// 3. After ticks, call [`RaftMember::next_housekeeping_command`] and propose any command that it returns.
/// 4. After any of these calls, call [`RaftMember::drive`] and send the messages that it returns.
///
/// After a [`StoreError`], the member stops permanently. Drop it and reopen the store.
pub struct RaftMember<S: RaftLogStore> {
    pub(super) raw_node: RawNode<LogMirror>,
    pub(super) store: BugInjectingStore<S>,
    pub(super) config: RaftConfig,
    pub(super) store_error: Option<StoreError>,
    pub(super) loss: LossState,
    pub(super) last_compaction: LastCompaction,
    /// Proposal outcomes and read indices that `drive` has yet to return.
    pub(super) proposal_outcomes: Vec<(RequestId, Outcome)>,
    pub(super) ready_reads_with_indices: Vec<(ReadId, u64)>,
    pub(super) current_tick: u64,
    /// Tick of the last accepted message from each peer.
    pub(super) last_seen_tick_by_peer: BTreeMap<NodeId, u64>,
    /// Peers with a snapshot in flight, and the tick at which each transfer was first noticed.
    snapshot_start_tick_by_peer: BTreeMap<u64, u64>,
    /// Role, leader and term at the end of the last `drive`.
    pub(super) last_role_leader_and_term: (StateRole, u64, u64),
    pub(super) commit_confirm: super::member::CommitConfirmState,
    /// Fingerprint of the new cluster CA during a CA rotation, and the time in ms (the `now_ms` of
    /// `next_housekeeping_command`) from which the old CA's grace period is measured. The time is moved forward to
    /// delay the retry of a proposal.
    pub(super) new_ca_and_grace_start: Option<([u8; 32], u64)>,
    /// Tick at which this member, as a witness, last tried to transfer leadership.
    pub(super) last_leadership_transfer_tick: Option<u64>,
    /// Tick of the oldest store write that has not been synced to disk.
    pub(super) oldest_unsynced_write_tick: Option<u64>,
}

impl<S: RaftLogStore> RaftMember<S> {
    /// Creates a member from the contents of `store`. With an empty store, the member waits for a snapshot
    /// from the leader.
    ///
    /// # Errors
    /// Fails if the configuration is invalid, or if the store is unreadable or contains data that would make
    /// raft-rs panic.
    pub fn open(config: RaftConfig, store: S) -> Result<Self, RaftOpenError> {
        let (raw_node, last_compaction) = load_raw_node(&config, &store)?;
        let last_role_leader_and_term = (raw_node.raft.state, raw_node.raft.leader_id, raw_node.raft.term);
        Ok(RaftMember {
            raw_node,
            store: BugInjectingStore::new(store),
            loss: LossState::restore(config.saved_loss),
            config,
            store_error: None,
            last_compaction,
            proposal_outcomes: Vec::new(),
            ready_reads_with_indices: Vec::new(),
            current_tick: 0,
            new_ca_and_grace_start: None,
            last_leadership_transfer_tick: None,
            last_seen_tick_by_peer: BTreeMap::new(),
            snapshot_start_tick_by_peer: BTreeMap::new(),
            last_role_leader_and_term,
            commit_confirm: CommitConfirmState::default(),
            oldest_unsynced_write_tick: None,
        })
    }

    /// Starts Raft again from a store that has been rewritten.
    pub(super) fn reload_from_store(&mut self) -> Result<(), StoreError> {
        (self.raw_node, self.last_compaction) =
            load_raw_node(&self.config, &self.store.inner).map_err(|error| match error {
                RaftOpenError::Store(error) => error,
                error => StoreError::Corrupt(error.to_string()),
            })?;
        Ok(())
    }

    pub fn id(&self) -> NodeId {
        self.config.id
    }

    /// Returns the locally applied cluster state, or `None` before the first snapshot has arrived.
    pub fn applied_cluster_state(&self) -> Option<&Arc<ClusterState>> {
        self.raw_node.store().cluster_state.as_ref()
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
        self.current_tick += 1;
        let raft = &mut self.raw_node.raft;
        // raft-rs assumes that a node has persisted its log before it becomes a candidate.
        if self.store_error.is_some() || (raft.state != StateRole::Leader && self.has_unpersisted_log()) {
            return;
        }
        if self.loss.saved().is_some() {
            return self.tick_with_lost_changes();
        }
        let timeout = self.election_timeout_ticks();
        self.raw_node.raft.set_randomized_election_timeout(timeout);
        self.raw_node.tick();
        self.expire_snapshot_transfers();
        self.leave_joint_consensus();
    }

    /// Derives the election timeout in ticks from the seed and the term. This keeps elections deterministic,
    /// because raft-rs would use the thread-local RNG. raft-rs reads the timeout only in `tick`.
    fn election_timeout_ticks(&self) -> usize {
        let ticks = u64::from(self.config.election_ticks);
        let mut hasher = SipHasher13::new_with_keys(self.config.random_seed, self.config.id.0);
        hasher.write_u64(self.raw_node.raft.term);
        (ticks + hasher.finish() % ticks) as usize
    }

    pub(super) fn has_unpersisted_log(&self) -> bool {
        let log = &self.raw_node.raft.raft_log;
        !log.unstable_entries().is_empty() || log.unstable_snapshot().is_some()
    }

    pub(super) fn is_joint_consensus(&self) -> bool {
        !self.raw_node.raft.prs().conf().to_conf_state().voters_outgoing.is_empty()
    }

    /// Proposes to leave the joint configuration if this node became leader during a membership change.
    /// raft-rs does this itself in most cases, but not all.
    fn leave_joint_consensus(&mut self) {
        let raft = &self.raw_node.raft;
        if raft.state == StateRole::Leader && self.is_joint_consensus() && !raft.has_pending_conf() {
            // The proposal is dropped during a leadership transfer. The next tick retries it.
            let _ = self.raw_node.propose_conf_change(Vec::new(), ConfChangeV2::default());
        }
    }

    /// Reports timed-out snapshot transfers to raft-rs as failed. Otherwise, a lost snapshot would stall
    /// replication to that peer forever.
    fn expire_snapshot_transfers(&mut self) {
        let raft = &self.raw_node.raft;
        let is_leader = raft.state == StateRole::Leader;
        let is_sending_snapshot =
            |id: u64| raft.prs().get(id).is_some_and(|p| p.state == ProgressState::Snapshot);
        self.snapshot_start_tick_by_peer.retain(|id, _| is_leader && is_sending_snapshot(*id));
        if !is_leader {
            return;
        }
        let timeout_ticks = SNAPSHOT_LOST_AFTER_ELECTION_TIMEOUTS * u64::from(self.config.election_ticks);
        let mut lost = Vec::new();
        for (id, _) in raft.prs().iter().filter(|(id, _)| is_sending_snapshot(**id)) {
            let since = *self.snapshot_start_tick_by_peer.entry(*id).or_insert(self.current_tick);
            if self.current_tick - since >= timeout_ticks {
                lost.push(*id);
            }
        }
        lost.sort_unstable();
        for id in lost {
            self.snapshot_start_tick_by_peer.remove(&id);
            self.raw_node.report_snapshot(id, SnapshotStatus::Failure);
        }
    }

    /// Appends a proposal to the log. If the proposal was already applied, the next `drive` returns its
    /// recorded outcome instead.
    ///
    /// Success does not guarantee that the proposal is applied: a deposed leader can lose uncommitted
    /// entries. A leader does not remove itself. It transfers leadership and returns
    /// [`RaftProposeError::Busy`], so that the caller can retry with the new leader.
    ///
    /// # Errors
    /// On any error, the proposal was not appended.
    pub fn propose(&mut self, proposal: &Proposal) -> Result<(), RaftProposeError> {
        if let Some(error) = &self.store_error {
            return Err(RaftProposeError::Stopped(error.clone()));
        }
        if let Some(known) = self.applied_cluster_state().and_then(|s| s.proposal_outcome(&proposal.id)) {
            let known = known.clone();
            self.proposal_outcomes.push((proposal.id, known));
            return Ok(());
        }
        let raft = &self.raw_node.raft;
        if raft.state != StateRole::Leader {
            return Err(RaftProposeError::NotLeader { leader: self.leader() });
        }
        if proposal.command == (Command::RemoveMember { node: self.config.id })
            && let Some(to) = self.leadership_successor()
        {
            // The leader must be a member that stays, because only the leader is sure to learn that the
            // removal was committed. A follower that never learned it would need the removed node's vote.
            self.transfer_leader(to);
            return Err(RaftProposeError::Busy);
        }
        if let Command::RemoveMember { node } = proposal.command
            && !self.has_quorum_without(node)
        {
            return Err(RaftProposeError::WouldLoseQuorum);
        }
        let cluster_format = self.applied_cluster_state().map_or(Format::FIRST, |s| s.format);
        let data = entry::encode_proposal(proposal, cluster_format);
        if data.len() > entry::PROPOSAL_BYTES_MAX {
            return Err(RaftProposeError::TooLong { bytes: data.len(), limit: entry::PROPOSAL_BYTES_MAX });
        }
        let proposed = match entry::is_membership_change(&proposal.command) {
            false => self.raw_node.propose(Vec::new(), data),
            // raft-rs would replace the proposal with an empty entry, and the requester would get no
            // response.
            true if raft.has_pending_conf() || self.is_joint_consensus() => {
                return Err(RaftProposeError::Busy);
            }
            true => self.raw_node.propose_conf_change(data, entry::placeholder_conf_change()),
        };
        proposed.map_err(|_| RaftProposeError::Busy)
    }

    /// Returns true if a majority of the voters other than `removed` have been reachable within the last two
    /// election timeouts. This member always counts as reachable.
    fn has_quorum_without(&self, removed: NodeId) -> bool {
        let voters = self.applied_cluster_state().map(|state| state.voters()).unwrap_or_default();
        let remaining: Vec<NodeId> = voters.into_iter().filter(|id| *id != removed).collect();
        let since = self.current_tick.saturating_sub(2 * u64::from(self.config.election_ticks));
        let is_reachable = |id: &&NodeId| {
            **id == self.id() || self.last_seen_tick_by_peer.get(id).is_some_and(|at| *at >= since)
        };
        // Let the removal of the last voter through. `ClusterState` rejects it with a specific error.
        remaining.is_empty() || 2 * remaining.iter().filter(is_reachable).count() > remaining.len()
    }

    /// Requests a linearizable read. The read appears in [`DriveOutput::ready_reads_with_indices`] when it can be served. If the
    /// leader changes or a message is lost, it never appears and the caller must retry.
    ///
    /// # Errors
    /// Fails if no leader is known, or if this node is the leader but has not yet committed an entry in its
    /// term.
    pub fn read_index(&mut self, id: ReadId) -> Result<(), RaftProposeError> {
        if let Some(error) = &self.store_error {
            return Err(RaftProposeError::Stopped(error.clone()));
        }
        let raft = &self.raw_node.raft;
        if self.leader().is_none() || self.applied_cluster_state().is_none() {
            return Err(RaftProposeError::NotLeader { leader: None });
        }
        if raft.state == StateRole::Leader && !raft.commit_to_current_term() {
            return Err(RaftProposeError::Busy);
        }
        self.raw_node.read_index(entry::encode_read_context(self.config.id, self.config.random_seed, id));
        Ok(())
    }

    /// Starts a leadership transfer to the voter `to`, if this member is the leader. The transfer can fail
    /// silently, so check the role afterwards.
    pub fn transfer_leader(&mut self, to: NodeId) {
        if self.store_error.is_none() && self.raw_node.raft.state == StateRole::Leader {
            self.raw_node.transfer_leader(to.0);
        }
    }

    /// Reports that a message from [`DriveOutput::outgoing_messages`] could not be sent. If it was a snapshot of any
    /// size, it is retried after the peer's next response. Without this call, a snapshot is considered lost
    /// only after ten election timeouts.
    pub fn report_message_lost(&mut self, peer: NodeId, message: &[u8]) {
        self.report_unreachable(peer);
        if Message::decode(message).is_ok_and(|m| m.msg_type == MessageType::MsgSnapshot as i32) {
            self.report_snapshot_lost(peer);
        }
    }

    /// Reports that all in-flight messages to `peer` were lost because its connection broke.
    pub fn report_all_messages_lost(&mut self, peer: NodeId) {
        self.report_unreachable(peer);
        self.report_snapshot_lost(peer);
    }

    /// Makes the leader throttle replication to `peer` until the peer responds again.
    fn report_unreachable(&mut self, peer: NodeId) {
        if self.store_error.is_none() {
            self.raw_node.report_unreachable(peer.0);
        }
    }

    fn report_snapshot_lost(&mut self, peer: NodeId) {
        if self.store_error.is_none() {
            self.raw_node.report_snapshot(peer.0, SnapshotStatus::Failure);
        }
    }
}

fn load_raw_node<S: RaftLogStore>(
    config: &RaftConfig,
    store: &S,
) -> Result<(RawNode<LogMirror>, LastCompaction), RaftOpenError> {
    let mirror = LogMirror::load(store, config.id)?;
    let last_compaction = LastCompaction {
        snapshot_log_index: mirror.preceding_entry_index(),
        snapshot_bytes: mirror.snapshot_bytes,
        bytes_applied_since_snapshot: 0,
    };
    let raft_config = raft::Config {
        id: config.id.0,
        election_tick: config.election_ticks as usize,
        heartbeat_tick: config.heartbeat_ticks as usize,
        applied: mirror.preceding_entry_index(),
        max_size_per_msg: MESSAGE_BYTES_MAX,
        max_inflight_msgs: INFLIGHT_MESSAGES_MAX,
        check_quorum: true,
        pre_vote: true,
        max_uncommitted_size: UNCOMMITTED_BYTES_MAX,
        ..raft::Config::default()
    };
    raft_config.validate().map_err(|e| RaftOpenError::Config(e.to_string()))?;
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    let raw_node = RawNode::new(&raft_config, mirror, &logger)
        .map_err(|e| RaftOpenError::Inconsistent(e.to_string()))?;
    Ok((raw_node, last_compaction))
}

/// This member's commit-confirm countdown for an unconfirmed policy revision, and the retry state of the
/// related proposals.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CommitConfirmState {
    pub(super) timer: ConfirmTimer,
    /// Tick at which the expiry of the unconfirmed revision (`ExpirePolicy`) was last proposed.
    /// `time_left_last_proposal_tick` is the same for the record of its remaining time (`RecordConfirmTimeLeft`).
    pub(super) expiry_last_proposal_tick: Option<u64>,
    pub(super) time_left_last_proposal_tick: Option<u64>,
}
