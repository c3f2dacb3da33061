//! Classifies outgoing Raft messages by whether the transport may reorder them.

use prost::Message as _;
use raft::eraftpb::{Message, MessageType};

/// The ordering constraint of a message, relative to earlier messages to the same peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Follows {
    /// Entries or a snapshot, which must arrive after earlier ones. A peer rejects entries that arrive out of
    /// order, and the leader has to retransmit them.
    Log,
    /// An empty append that only updates the commit index. It is also rejected if it arrives out of order,
    /// but may be dropped, because the next message repeats the commit index.
    Commit,
    /// Heartbeats, votes and responses. They have no ordering constraint and should be sent as soon as
    /// possible.
    Nothing,
}

/// Returns the ordering constraint of a message from [`DriveOutput::messages`](super::DriveOutput::messages).
pub fn follows(message: &[u8]) -> Follows {
    let Ok(message) = Message::decode(message) else { return Follows::Nothing };
    match MessageType::from_i32(message.msg_type) {
        Some(MessageType::MsgSnapshot) => Follows::Log,
        Some(MessageType::MsgAppend) if message.entries.is_empty() => Follows::Commit,
        Some(MessageType::MsgAppend) => Follows::Log,
        _ => Follows::Nothing,
    }
}
