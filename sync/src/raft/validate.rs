//! Validation of incoming Raft messages. raft-rs trusts its input and panics on some invalid messages, so
//! those are rejected here.

use super::entry::{self, EntryError};
use super::member::RaftMember;
use super::snapshot::{SnapshotError, decode_snapshot};
use super::store::{RaftLogStore, StoreError};
use crate::cluster::NodeId;
use prost::Message as _;
use raft::eraftpb::{Message, MessageType};
use raft::{INVALID_ID, StateRole};

/// Upper bound for indices and terms. It is far above any real value, and the sum of two such values cannot
/// overflow.
const INDEX_AND_TERM_MAX: u64 = 1 << 62;
/// Maximum amount by which elections alone may raise a peer's term or index above the local one. No real peer gets
/// this far ahead.
pub(super) const PEER_LEAD_MAX: u64 = 1 << 32;

/// The reason that an incoming Raft message was rejected.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StepError {
    /// The data is not a Raft message.
    #[error("the message cannot be decoded")]
    Decode,
    /// The sender field is invalid or does not match the peer of the connection.
    #[error("sender mismatch: the message came from node {from}, but names node {named} as its sender")]
    SenderMismatch {
        /// The peer on whose connection the message arrived.
        from: NodeId,
        /// The sender named in the message.
        named: u64,
    },
    #[error("the message is addressed to node {0}, not to this node")]
    WrongRecipient(u64),
    /// The sender has been removed from the cluster.
    #[error("node {0} was removed from the cluster")]
    SenderRemoved(NodeId),
    /// The message type is unknown, or is never sent between members.
    #[error("unexpected message type {0}")]
    UnexpectedType(i32),
    /// The message's fields contradict each other or the local state.
    #[error("invalid message: {0}")]
    InvalidMessage(&'static str),
    /// A firewall node has shown that this member has lost committed entries. See [`RaftMember::loss`].
    #[error("this node has lost committed Raft log entries at or before entry {index}")]
    EntriesLost { index: u64 },
    /// Like `EntriesLost`, but the sender is not known to be a firewall node, and is not trusted to stop a member.
    #[error("the sender claims committed Raft log entries that this node lacks, at or before entry {index}")]
    HistoryDiffers { index: u64 },
    /// The entry at the given index cannot be decoded by this release.
    #[error("cannot read Raft log entry {0}: {1}")]
    UnreadableEntry(u64, EntryError),
    /// The message contains an invalid snapshot.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The snapshot belongs to another cluster, or to another generation of this cluster.
    #[error("the sender belongs to a different cluster, for example after `tidegate cluster recover`")]
    ForeignCluster,
    /// A leadership transfer arrived while this node had unpersisted log data. The message is dropped as if
    /// it had been lost.
    #[error(
        "the sender asked this node to take over as Raft leader, but this node is busy saving changes to \
         disk. No action is needed"
    )]
    Busy,
    /// The member has stopped after an earlier store failure.
    #[error(
        "Raft has stopped on this node after a Raft store failure. See `tidegate cluster status` for the \
         cause and the fix"
    )]
    Stopped(StoreError),
}

impl<S: RaftLogStore> RaftMember<S> {
    /// Validates and processes a message from a peer's
    /// [`DriveOutput::outgoing_messages`](super::DriveOutput::outgoing_messages). `from` is the peer on whose connection the
    /// message arrived.
    ///
    /// # Errors
    /// Fails if the message is invalid or cannot be accepted in the current state. The state is then
    /// unchanged, except after [`StepError::EntriesLost`].
    pub fn step(&mut self, message: &[u8], from: NodeId) -> Result<(), StepError> {
        if let Some(error) = &self.store_error {
            return Err(StepError::Stopped(error.clone()));
        }
        let (bytes, (message, kind)) = (message, decode(self, message, from)?);
        if !self.check_history(&message, bytes)? {
            return Ok(());
        }
        check_contents(self, &message, kind)?;
        self.last_seen_tick_by_peer.insert(from, self.current_tick);
        // The remaining raft-rs errors, such as a response from a removed peer, are harmless.
        let _ = self.raw_node.step(message);
        Ok(())
    }
}

/// Decodes a message, and checks its sender, its recipient and the range of its numbers.
fn decode<S: RaftLogStore>(
    member: &RaftMember<S>,
    bytes: &[u8],
    from: NodeId,
) -> Result<(Message, MessageType), StepError> {
    let message = Message::decode(bytes).map_err(|_| StepError::Decode)?;
    if message.from != from.0 || message.from == INVALID_ID || message.from == member.id().0 {
        return Err(StepError::SenderMismatch { from, named: message.from });
    }
    if message.to != member.id().0 {
        return Err(StepError::WrongRecipient(message.to));
    }
    if member.applied_cluster_state().is_some_and(|s| s.removed_members.contains_key(&from)) {
        return Err(StepError::SenderRemoved(from));
    }
    let kind = MessageType::from_i32(message.msg_type).ok_or(StepError::UnexpectedType(message.msg_type))?;
    check_indices_and_terms(member, &message, kind)?;
    Ok((message, kind))
}

/// Verifies that a message is safe to pass to raft-rs.
fn check_contents<S: RaftLogStore>(
    member: &RaftMember<S>,
    message: &Message,
    kind: MessageType,
) -> Result<(), StepError> {
    match kind {
        MessageType::MsgAppend => check_append(message)?,
        MessageType::MsgSnapshot => check_snapshot(member, message)?,
        MessageType::MsgAppendResponse => check_append_response(member, message)?,
        MessageType::MsgReadIndex | MessageType::MsgReadIndexResp => check_read_index(member, message, kind)?,
        // This node would campaign immediately, but raft-rs requires a candidate's log to be persisted.
        MessageType::MsgTimeoutNow if member.has_unpersisted_log() => return Err(StepError::Busy),
        MessageType::MsgTimeoutNow
        | MessageType::MsgHeartbeat
        | MessageType::MsgHeartbeatResponse
        | MessageType::MsgRequestVote
        | MessageType::MsgRequestVoteResponse
        | MessageType::MsgRequestPreVote
        | MessageType::MsgRequestPreVoteResponse => {}
        MessageType::MsgHup
        | MessageType::MsgBeat
        | MessageType::MsgPropose
        | MessageType::MsgUnreachable
        | MessageType::MsgSnapStatus
        | MessageType::MsgCheckQuorum
        | MessageType::MsgTransferLeader => return Err(StepError::UnexpectedType(message.msg_type)),
    }
    if !matches!(kind, MessageType::MsgAppend | MessageType::MsgReadIndex | MessageType::MsgReadIndexResp)
        && !message.entries.is_empty()
    {
        return Err(StepError::InvalidMessage("Raft log entries are not allowed in this message type"));
    }
    Ok(())
}

fn check_indices_and_terms<S: RaftLogStore>(
    member: &RaftMember<S>,
    m: &Message,
    kind: MessageType,
) -> Result<(), StepError> {
    let all = [m.index, m.commit, m.log_term, m.commit_term, m.reject_hint, m.term];
    if all.iter().any(|n| *n > INDEX_AND_TERM_MAX)
        || m.term > member.raw_node.raft.term.saturating_add(PEER_LEAD_MAX)
    {
        return Err(StepError::InvalidMessage("a Raft log index or term is out of range"));
    }
    // raft-rs treats a message with term 0 as a local message.
    match (kind, m.term) {
        (MessageType::MsgReadIndex, 0) => Ok(()),
        (MessageType::MsgReadIndex, _) | (_, 0) => {
            Err(StepError::InvalidMessage("the Raft term is not valid for this message type"))
        }
        _ if m.request_snapshot != 0 => Err(StepError::InvalidMessage("snapshot requests are not supported")),
        _ => Ok(()),
    }
}

/// Checks that the entries of an append message are consecutive and decodable. The preceding entry must have
/// a nonzero index and term, because every cluster's log starts with a snapshot.
fn check_append(m: &Message) -> Result<(), StepError> {
    if m.index == 0 || m.log_term == 0 || m.log_term > m.term {
        return Err(StepError::InvalidMessage(
            "the index or term of the preceding Raft log entry is not valid",
        ));
    }
    let (mut index, mut term) = (m.index, m.log_term);
    for e in &m.entries {
        if e.index != index + 1 || e.term < term || e.term > m.term {
            return Err(StepError::InvalidMessage("the Raft log entries are out of order"));
        }
        entry::decode(e).map_err(|error| StepError::UnreadableEntry(e.index, error))?;
        (index, term) = (e.index, e.term);
    }
    Ok(())
}

fn check_snapshot<S: RaftLogStore>(member: &RaftMember<S>, m: &Message) -> Result<(), StepError> {
    let snapshot = m.snapshot.as_ref().ok_or(StepError::InvalidMessage("the snapshot is missing"))?;
    let meta = snapshot.get_metadata();
    if meta.term > m.term || meta.index > INDEX_AND_TERM_MAX {
        return Err(StepError::InvalidMessage("the Raft snapshot's term or index is too high"));
    }
    let remote_state = decode_snapshot(snapshot)?;
    let local_state = member.applied_cluster_state();
    let matches_remote = |local_state: &_| is_same_cluster(local_state, &remote_state);
    if local_state.is_some_and(|local_state| !matches_remote(local_state)) {
        return Err(StepError::ForeignCluster);
    }
    Ok(())
}

fn is_same_cluster(
    local_state: &crate::cluster::ClusterState,
    remote_state: &crate::cluster::ClusterState,
) -> bool {
    local_state.cluster == remote_state.cluster && local_state.generation == remote_state.generation
}

/// Rejects an append response that refers to an index beyond the end of the leader's log.
fn check_append_response<S: RaftLogStore>(member: &RaftMember<S>, m: &Message) -> Result<(), StepError> {
    let raft = &member.raw_node.raft;
    let last = raft.raft_log.last_index();
    let is_leader_of_term = raft.state == StateRole::Leader && m.term == raft.term;
    match is_leader_of_term && ((!m.reject && m.index > last) || m.reject_hint > last) {
        true => {
            Err(StepError::InvalidMessage("the response refers to an index beyond the end of the Raft log"))
        }
        false => Ok(()),
    }
}

/// Checks the context of a ReadIndex message. A request must name its sender. A response must name this node
/// and its current random seed, which excludes responses to requests made before a restart.
fn check_read_index<S: RaftLogStore>(
    member: &RaftMember<S>,
    m: &Message,
    kind: MessageType,
) -> Result<(), StepError> {
    let [entry] = m.entries.as_slice() else {
        return Err(StepError::InvalidMessage("the message is incomplete or has extra data"));
    };
    let Some((node, run_seed, _)) = entry::decode_read_context(&entry.data) else {
        return Err(StepError::InvalidMessage("the message has a malformed request ID"));
    };
    let is_valid = match kind {
        MessageType::MsgReadIndex => node.0 == m.from,
        _ => node == member.id() && run_seed == member.config.random_seed,
    };
    if is_valid {
        Ok(())
    } else {
        Err(StepError::InvalidMessage(
            "the message is out of date or names the wrong node. No action is needed if this daemon has \
             just restarted",
        ))
    }
}
