//! Validation of incoming Raft messages. raft-rs trusts its input and panics on some invalid messages, so
//! those are rejected here.

use super::entry::{self, EntryError};
use super::replica::RaftMember;
use super::snapshot::{SnapshotError, state_of};
use super::store::{Store, StoreError};
use crate::cluster::NodeId;
use prost::Message as _;
use raft::eraftpb::{Message, MessageType};
use raft::{INVALID_ID, StateRole};

/// Upper bound for indices and terms. It is far above any real value, and the sum of two such values cannot
/// overflow.
const CEILING: u64 = 1 << 62;
/// Maximum amount by which a peer's term may exceed the local term. Terms count elections, so no real peer
/// gets this far ahead.
const TERMS_AHEAD: u64 = 1 << 32;

/// The reason that an incoming Raft message was rejected.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StepError {
    /// The data is not a Raft message.
    #[error("the message cannot be decoded")]
    Decode,
    /// The sender field is invalid or does not match the peer of the connection.
    #[error("sender mismatch: the message came from node {from}, but names node {named} as its sender")]
    Sender {
        /// The peer on whose connection the message arrived.
        from: NodeId,
        /// The sender named in the message.
        named: u64,
    },
    #[error("the message is addressed to node {0}, not to this node")]
    Addressee(u64),
    /// The sender has been removed from the cluster.
    #[error("node {0} was removed from the cluster")]
    Removed(NodeId),
    /// The message type is unknown, or is never sent between members.
    #[error("unexpected message type {0}")]
    Kind(i32),
    /// The message's fields contradict each other or the local state.
    #[error("invalid message: {0}")]
    Absurd(&'static str),
    /// The leader's commit index shows that this node has lost entries that it had acknowledged.
    #[error(
        "this node's Raft store has lost data: its Raft log ends at entry {last}, but the node had \
         acknowledged entries up to {counted}. Remove this node from the cluster and join it again with an \
         empty cluster directory"
    )]
    Lost {
        /// An index that this node had acknowledged.
        counted: u64,
        /// The last index in the local log.
        last: u64,
    },
    /// The entry at the given index cannot be decoded by this release.
    #[error("cannot read Raft log entry {0}: {1}")]
    NotUnderstood(u64, EntryError),
    /// The message contains an invalid snapshot.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The snapshot belongs to another cluster, or to another generation of this cluster.
    #[error("the sender belongs to a different cluster, for example after `tidegate cluster recover`")]
    Foreign,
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

impl<S: Store> RaftMember<S> {
    /// Validates and processes a message from a peer's
    /// [`DriveOutput::messages`](super::DriveOutput::messages). `from` is the peer on whose connection the
    /// message arrived.
    ///
    /// # Errors
    /// Fails if the message is invalid or cannot be accepted in the current state. The state is then
    /// unchanged.
    pub fn step(&mut self, message: &[u8], from: NodeId) -> Result<(), StepError> {
        if let Some(error) = &self.failed {
            return Err(StepError::Stopped(error.clone()));
        }
        let message = check(self, message, from)?;
        self.heard.insert(from, self.ticks);
        // The remaining raft-rs errors, such as a response from a removed peer, are harmless.
        let _ = self.node.step(message);
        Ok(())
    }
}

/// Decodes a message and verifies that it is safe to pass to raft-rs.
fn check<S: Store>(replica: &RaftMember<S>, bytes: &[u8], from: NodeId) -> Result<Message, StepError> {
    let message = Message::decode(bytes).map_err(|_| StepError::Decode)?;
    if message.from != from.0 || message.from == INVALID_ID || message.from == replica.id().0 {
        return Err(StepError::Sender { from, named: message.from });
    }
    if message.to != replica.id().0 {
        return Err(StepError::Addressee(message.to));
    }
    if replica.state().is_some_and(|s| s.removed.contains_key(&from)) {
        return Err(StepError::Removed(from));
    }
    let kind = MessageType::from_i32(message.msg_type).ok_or(StepError::Kind(message.msg_type))?;
    numbers(replica, &message, kind)?;
    match kind {
        MessageType::MsgAppend => append(&message)?,
        MessageType::MsgHeartbeat => heartbeat(replica, &message)?,
        MessageType::MsgSnapshot => snapshot(replica, &message)?,
        MessageType::MsgAppendResponse => append_response(replica, &message)?,
        MessageType::MsgReadIndex | MessageType::MsgReadIndexResp => read(replica, &message, kind)?,
        // This node would campaign immediately, but raft-rs requires a candidate's log to be persisted.
        MessageType::MsgTimeoutNow if replica.has_unwritten() => return Err(StepError::Busy),
        MessageType::MsgTimeoutNow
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
        | MessageType::MsgTransferLeader => return Err(StepError::Kind(message.msg_type)),
    }
    if !matches!(kind, MessageType::MsgAppend | MessageType::MsgReadIndex | MessageType::MsgReadIndexResp)
        && !message.entries.is_empty()
    {
        return Err(StepError::Absurd("Raft log entries are not allowed in this message type"));
    }
    Ok(message)
}

fn numbers<S: Store>(replica: &RaftMember<S>, m: &Message, kind: MessageType) -> Result<(), StepError> {
    let all = [m.index, m.commit, m.log_term, m.commit_term, m.reject_hint, m.term];
    if all.iter().any(|n| *n > CEILING) || m.term > replica.node.raft.term.saturating_add(TERMS_AHEAD) {
        return Err(StepError::Absurd("a Raft log index or term is out of range"));
    }
    // raft-rs treats a message with term 0 as a local message.
    match (kind, m.term) {
        (MessageType::MsgReadIndex, 0) => Ok(()),
        (MessageType::MsgReadIndex, _) | (_, 0) => {
            Err(StepError::Absurd("the Raft term is not valid for this message type"))
        }
        _ if m.request_snapshot != 0 => Err(StepError::Absurd("snapshot requests are not supported")),
        _ => Ok(()),
    }
}

/// Checks that the entries of an append message are consecutive and decodable. The preceding entry must have
/// a nonzero index and term, because every cluster's log starts with a snapshot.
fn append(m: &Message) -> Result<(), StepError> {
    if m.index == 0 || m.log_term == 0 || m.log_term > m.term {
        return Err(StepError::Absurd("the index or term of the preceding Raft log entry is not valid"));
    }
    let (mut index, mut term) = (m.index, m.log_term);
    for e in &m.entries {
        if e.index != index + 1 || e.term < term || e.term > m.term {
            return Err(StepError::Absurd("the Raft log entries are out of order"));
        }
        entry::read(e).map_err(|why| StepError::NotUnderstood(e.index, why))?;
        (index, term) = (e.index, e.term);
    }
    Ok(())
}

fn heartbeat<S: Store>(replica: &RaftMember<S>, m: &Message) -> Result<(), StepError> {
    let raft = &replica.node.raft;
    let last = raft.raft_log.last_index();
    match m.term >= raft.term && m.commit > last {
        true => Err(StepError::Lost { counted: m.commit, last }),
        false => Ok(()),
    }
}

fn snapshot<S: Store>(replica: &RaftMember<S>, m: &Message) -> Result<(), StepError> {
    let snapshot = m.snapshot.as_ref().ok_or(StepError::Absurd("the snapshot is missing"))?;
    let meta = snapshot.get_metadata();
    if meta.term > m.term || meta.index > CEILING {
        return Err(StepError::Absurd("the Raft snapshot's term or index is too high"));
    }
    let theirs = state_of(snapshot)?;
    let ours = replica.state();
    let same = |ours: &_| same_cluster(ours, &theirs);
    if ours.is_some_and(|ours| !same(ours)) {
        return Err(StepError::Foreign);
    }
    Ok(())
}

fn same_cluster(ours: &crate::cluster::ClusterState, theirs: &crate::cluster::ClusterState) -> bool {
    ours.cluster == theirs.cluster && ours.generation == theirs.generation
}

/// Rejects an append response that refers to an index beyond the end of the leader's log.
fn append_response<S: Store>(replica: &RaftMember<S>, m: &Message) -> Result<(), StepError> {
    let raft = &replica.node.raft;
    let last = raft.raft_log.last_index();
    let ours = raft.state == StateRole::Leader && m.term == raft.term;
    match ours && ((!m.reject && m.index > last) || m.commit > last || m.reject_hint > last) {
        true => Err(StepError::Absurd("the response refers to an index beyond the end of the Raft log")),
        false => Ok(()),
    }
}

/// Checks the context of a ReadIndex message. A request must name its sender. A response must name this node
/// and its current random seed, which excludes responses to requests made before a restart.
fn read<S: Store>(replica: &RaftMember<S>, m: &Message, kind: MessageType) -> Result<(), StepError> {
    let [entry] = m.entries.as_slice() else {
        return Err(StepError::Absurd("the message is incomplete or has extra data"));
    };
    let Some((node, run, _)) = entry::parse_context(&entry.data) else {
        return Err(StepError::Absurd("the message has a malformed request ID"));
    };
    let right = match kind {
        MessageType::MsgReadIndex => node.0 == m.from,
        _ => node == replica.id() && run == replica.config.seed,
    };
    if right {
        Ok(())
    } else {
        Err(StepError::Absurd(
            "the message is out of date or names the wrong node. No action is needed if this daemon has \
             just restarted",
        ))
    }
}
