//! Detects that this member has lost committed changes, as after the return to a snapshot of its virtual machine, and
//! decides what follows (`docs/internals/consensus.md#lost-changes`).
//!
//! Raft assumes that this never happens. A reverted leader reuses indices and even terms for other entries, so members
//! also name the last proposal that they have applied, whose ID is random.

use super::loss::{LossState, LostEntry, PeerHistory, SavedLoss};
use super::member::RaftMember;
use super::snapshot::bootstrap_store;
use super::store::{RaftLogStore, StoreError};
use super::validate::{PEER_LEAD_MAX, StepError};
use crate::cluster::{ClusterState, NodeId, RequestId};
use prost::Message as _;
use raft::eraftpb::{Message, MessageType};
use raft::{INVALID_ID, StateRole};
use std::collections::BTreeMap;

/// Every member has left this term, so it answers such a heartbeat with its position, and does not follow the sender.
const QUERY_TERM: u64 = 1;

/// The end of the sender's applied log. These fields follow those of a Raft message.
#[derive(prost::Message)]
struct AppliedPosition {
    #[prost(uint64, tag = "100")]
    index: u64,
    #[prost(uint64, tag = "101")]
    term: u64,
    /// Empty before the cluster's first proposal.
    #[prost(bytes = "vec", tag = "102")]
    last_request_id: Vec<u8>,
    /// True if the sender has not applied the last proposal of the recipient's heartbeats.
    #[prost(bool, tag = "103")]
    lacks_recipients_request: bool,
    /// The entries after `index` may be committed too.
    #[prost(uint64, tag = "104")]
    last_log_index: u64,
}

impl AppliedPosition {
    fn last_request_id(&self) -> Option<RequestId> {
        self.last_request_id.as_slice().try_into().ok().map(RequestId)
    }
}

fn is_response_to_leader(message: &Message) -> bool {
    matches!(message.msg_type(), MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse)
}

impl<S: RaftLogStore> RaftMember<S> {
    pub fn loss(&self) -> &LossState {
        &self.loss
    }

    /// Encodes an outgoing message. Appends, heartbeats and their responses get this member's applied position.
    pub(super) fn encode_message(&self, message: &Message) -> Vec<u8> {
        let (raft, mut bytes) = (&self.raw_node.raft, message.encode_to_vec());
        let is_replication = is_response_to_leader(message)
            || matches!(message.msg_type(), MessageType::MsgAppend | MessageType::MsgHeartbeat);
        // The leader of an earlier term need not have what this member has applied since.
        let is_current: bool = message.term == raft.term || message.term == QUERY_TERM;
        if let Some(state) = self.applied_cluster_state().filter(|_| is_replication && is_current) {
            let recipients_request: Option<&RequestId> =
                self.loss.last_request_by_peer.get(&NodeId(message.to));
            let position = AppliedPosition {
                index: state.applied_index,
                last_log_index: raft.raft_log.last_index(),
                term: raft.raft_log.term(state.applied_index).unwrap_or(0),
                last_request_id: state.last_request_id().map(|id| id.0.to_vec()).unwrap_or_default(),
                lacks_recipients_request: recipients_request
                    .is_some_and(|id| state.proposal_outcome(id).is_none()),
            };
            bytes.extend(position.encode_to_vec());
        }
        bytes
    }

    /// Compares the sender's history with this member's. Returns false if Raft must not see the message. `bytes` is the
    /// encoded `message`.
    pub(super) fn check_history(&mut self, message: &Message, bytes: &[u8]) -> Result<bool, StepError> {
        let (from, position) = (NodeId(message.from), AppliedPosition::decode(bytes).unwrap_or_default());
        if message.msg_type() == MessageType::MsgHeartbeat && self.is_member(from) {
            self.loss.last_request_by_peer.extend(position.last_request_id().map(|id| (from, id)));
        }
        let is_stopped: bool = self.loss.saved == Some(SavedLoss::Stopped);
        if self.loss.saved.is_some() {
            self.resume_if_nothing_is_lost(message, &position);
        }
        if is_stopped {
            return Ok(false);
        }
        let Some(index) = self.lost_index_shown_by(message, &position) else {
            return Ok(self.may_take_part(message));
        };
        if self.is_sole_voter() && self.has_last_request(&position) {
            // The peer may have committed a proposal that it has not applied yet. Its next message will tell.
            if message.commit <= position.index {
                self.overtake(position.index, message.term).map_err(StepError::Stopped)?;
            }
            return Ok(false);
        }
        if self.applied_cluster_state().is_some_and(|state| !state.firewall_nodes().contains(&from)) {
            return Err(StepError::HistoryDiffers { index });
        }
        // Such a member may have committed other entries in place of the lost ones, and Raft cannot replace those.
        let must_stop: bool = self.is_sole_voter() || self.raw_node.raft.state == StateRole::Leader;
        let entry =
            LostEntry { index: index.max(position.index), term: position.term, shown_in_term: message.term };
        self.loss.saved = Some(if must_stop { SavedLoss::Stopped } else { SavedLoss::AwaitsRepair(entry) });
        self.loss.peers = [(from, PeerHistory::Ahead)].into();
        let raft = &mut self.raw_node.raft;
        // A new term ends the leader's, and voids the votes that this member may have forgotten.
        let term: u64 = if must_stop { raft.term } else { message.term + 1 };
        raft.become_follower(term, INVALID_ID);
        raft.msgs.clear();
        Err(StepError::EntriesLost { index })
    }

    /// Takes the place of Raft's tick while changes are lost, so that this member does not campaign.
    pub(super) fn tick_with_lost_changes(&mut self) {
        let is_query_due: bool = self.current_tick.is_multiple_of(self.config.election_ticks.into());
        let recipients: Vec<NodeId> = if is_query_due { self.other_firewall_nodes() } else { Vec::new() };
        let raft = &mut self.raw_node.raft;
        raft.election_elapsed += 1;
        let (from, msg_type) = (raft.id, MessageType::MsgHeartbeat.into());
        let query = |to: NodeId| Message { from, to: to.0, term: QUERY_TERM, msg_type, ..Message::default() };
        raft.msgs.extend(recipients.into_iter().map(query));
        let committed_term: u64 = raft.raft_log.term(raft.raft_log.committed).unwrap_or(0);
        self.loss
            .saved
            .take_if(|it| matches!(it, SavedLoss::AwaitsRepair(lost) if committed_term > lost.shown_in_term));
    }

    fn may_take_part(&self, message: &Message) -> bool {
        let Some(SavedLoss::AwaitsRepair(lost)) = self.loss.saved else { return true };
        match message.msg_type() {
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
                message.index >= lost.index && message.log_term >= lost.term
            }
            kind => kind != MessageType::MsgTimeoutNow,
        }
    }

    fn resume_if_nothing_is_lost(&mut self, message: &Message, position: &AppliedPosition) {
        let nodes: Vec<NodeId> = self.other_firewall_nodes();
        let is_contained: bool = self.has_last_request(position)
            && message.commit.max(position.last_log_index) <= position.index
            && (self.is_sole_voter() || !self.lacks(position));
        let peers: &mut BTreeMap<NodeId, PeerHistory> = &mut self.loss.peers;
        if position.index == 0 || !nodes.contains(&NodeId(message.from)) {
            return;
        }
        let history: PeerHistory = match (is_contained, position.lacks_recipients_request) {
            (true, _) => PeerHistory::Contained,
            (false, true) => PeerHistory::Diverged,
            (false, false) => PeerHistory::Ahead,
        };
        peers.insert(NodeId(message.from), history);
        if nodes.iter().all(|id| peers.get(id) == Some(&PeerHistory::Contained)) {
            self.loss = LossState::default();
        }
    }

    /// Continues this sole voter's log beyond a peer's position, after the loss of only the empty entries of elections.
    /// The earlier entries are dropped, so the peer gets a snapshot in place of its own.
    fn overtake(&mut self, peers_index: u64, peers_term: u64) -> Result<(), StoreError> {
        let Some(mut state) = self.applied_cluster_state().map(|it| ClusterState::clone(it)) else {
            return Ok(());
        };
        let raft = &self.raw_node.raft;
        // After a restart, the end of the log may hold committed entries that have not been applied again yet.
        if raft.raft_log.last_index() > state.applied_index && !raft.commit_to_current_term() {
            return Ok(());
        }
        state.skip_entry(raft.raft_log.last_index().max(peers_index));
        let term: u64 = raft.term.max(peers_term) + 1;
        bootstrap_store(&mut self.store.inner, &state, term)
            .and_then(|()| self.reload_from_store())
            .inspect_err(|error| self.store_error = Some(error.clone()))
    }

    /// Returns an index up to which this member must have the sender's log, but does not.
    fn lost_index_shown_by(&self, message: &Message, position: &AppliedPosition) -> Option<u64> {
        let raft = &self.raw_node.raft;
        let must_have_all_commits = self.is_sole_voter()
            || raft.state == StateRole::Leader && message.term == raft.term && is_response_to_leader(message);
        // The commit index in a heartbeat is limited to what the recipient has acknowledged.
        let was_acknowledged = message.msg_type() == MessageType::MsgHeartbeat && message.term >= raft.term;
        if (must_have_all_commits || was_acknowledged) && message.commit > raft.raft_log.last_index() {
            return Some(message.commit);
        }
        (must_have_all_commits && self.lacks(position)).then_some(position.index)
    }

    fn is_member(&self, id: NodeId) -> bool {
        self.applied_cluster_state().is_some_and(|state| state.members.contains_key(&id))
    }

    fn other_firewall_nodes(&self) -> Vec<NodeId> {
        let nodes = self.applied_cluster_state().into_iter().flat_map(|state| state.firewall_nodes());
        nodes.filter(|id| *id != self.id()).collect()
    }

    /// Returns true if nothing can be committed without this member.
    fn is_sole_voter(&self) -> bool {
        let raft = &self.raw_node.raft;
        raft.raft_log.applied == raft.raft_log.committed && raft.promotable() && raft.prs().is_singleton()
    }

    /// Returns true if this member has applied the position's last proposal, and so all earlier ones.
    fn has_last_request(&self, position: &AppliedPosition) -> bool {
        self.applied_cluster_state().zip(position.last_request_id()).is_some_and(|(state, id)| {
            position.index <= state.applied_index + PEER_LEAD_MAX && state.proposal_outcome(&id).is_some()
        })
    }

    /// Returns false if the position is in this member's history, or is too old to tell.
    fn lacks(&self, position: &AppliedPosition) -> bool {
        let log = &self.raw_node.raft.raft_log;
        // The term of a compacted entry is 0.
        let own_term = log.term(position.index).unwrap_or(0);
        let lacks_request = || {
            let (id, state) = (position.last_request_id()?, self.applied_cluster_state()?);
            let later_entries = state.applied_index.checked_sub(position.index)?;
            (later_entries < ClusterState::RETAINED_PROPOSAL_OUTCOMES_MAX as u64)
                .then(|| state.proposal_outcome(&id).is_none())
        };
        position.index > log.last_index()
            || own_term != 0 && position.term != 0 && own_term != position.term
            || lacks_request() == Some(true)
    }
}
