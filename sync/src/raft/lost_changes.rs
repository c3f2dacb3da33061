//! Detects that this member has lost committed changes, as after the return to a snapshot of its virtual machine.
//!
//! Raft assumes that this never happens. A reverted leader reuses indices and even terms for other entries, so members
//! also name the last proposal that they have applied, whose ID is random.

use super::member::RaftMember;
use super::store::RaftLogStore;
use crate::cluster::{ClusterState, RequestId};
use prost::Message as _;
use raft::StateRole;
use raft::eraftpb::{Message, MessageType};

/// The end of the sender's applied log. These fields follow those of a Raft message, and older releases skip them.
#[derive(prost::Message)]
struct AppliedPosition {
    #[prost(uint64, tag = "100")]
    index: u64,
    #[prost(uint64, tag = "101")]
    term: u64,
    /// Empty before the cluster's first proposal.
    #[prost(bytes = "vec", tag = "102")]
    last_request_id: Vec<u8>,
}

fn is_response_to_leader(message: &Message) -> bool {
    matches!(message.msg_type(), MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse)
}

impl<S: RaftLogStore> RaftMember<S> {
    /// Encodes an outgoing message. Appends, heartbeats and their responses get this member's applied position.
    pub(super) fn encode_message(&self, message: &Message) -> Vec<u8> {
        let (raft, mut bytes) = (&self.raw_node.raft, message.encode_to_vec());
        let is_replication = is_response_to_leader(message)
            || matches!(message.msg_type(), MessageType::MsgAppend | MessageType::MsgHeartbeat);
        // The leader of an earlier term need not have what this member has applied since.
        if let Some(state) =
            self.applied_cluster_state().filter(|_| is_replication && message.term == raft.term)
        {
            let position = AppliedPosition {
                index: state.applied_index,
                term: raft.raft_log.term(state.applied_index).unwrap_or(0),
                last_request_id: state.last_request_id().map(|id| id.0.to_vec()).unwrap_or_default(),
            };
            bytes.extend(position.encode_to_vec());
        }
        bytes
    }

    /// Returns an index up to which this member must have the sender's log, but does not. `bytes` is the encoded `message`.
    pub(super) fn lost_index_shown_by(&self, message: &Message, bytes: &[u8]) -> Option<u64> {
        let raft = &self.raw_node.raft;
        let must_have_all_commits = self.is_sole_voter()
            || raft.state == StateRole::Leader && message.term == raft.term && is_response_to_leader(message);
        // The commit index in a heartbeat is limited to what the recipient has acknowledged.
        let was_acknowledged = message.msg_type() == MessageType::MsgHeartbeat && message.term >= raft.term;
        if (must_have_all_commits || was_acknowledged) && message.commit > raft.raft_log.last_index() {
            return Some(message.commit);
        }
        let position = must_have_all_commits.then(|| AppliedPosition::decode(bytes))?.ok()?;
        self.lacks(&position).then_some(position.index)
    }

    /// Returns true if nothing can be committed without this member.
    fn is_sole_voter(&self) -> bool {
        let raft = &self.raw_node.raft;
        raft.raft_log.applied == raft.raft_log.committed && raft.promotable() && raft.prs().is_singleton()
    }

    /// Returns false if the position is in this member's history, or is too old to tell.
    fn lacks(&self, position: &AppliedPosition) -> bool {
        let log = &self.raw_node.raft.raft_log;
        // The term of a compacted entry is 0.
        let own_term = log.term(position.index).unwrap_or(0);
        let lacks_request = || {
            let id = RequestId(position.last_request_id.as_slice().try_into().ok()?);
            let state = self.applied_cluster_state()?;
            let later_entries = state.applied_index.checked_sub(position.index)?;
            (later_entries < ClusterState::RETAINED_PROPOSAL_OUTCOMES_MAX as u64)
                .then(|| state.proposal_outcome(&id).is_none())
        };
        position.index > log.last_index()
            || own_term != 0 && position.term != 0 && own_term != position.term
            || lacks_request() == Some(true)
    }
}
