//! Message framing on QUIC streams. Each message starts with a header (version, kind, length), except on a
//! Raft stream, where each message has only a length prefix.
//!
//! Input is untrusted: every length has a limit, and memory is allocated as data arrives, never from an
//! announced length.

use bytes::{Bytes, BytesMut};
use quinn::{ReadError, ReadExactError, RecvStream, SendStream, WriteError};

/// The version of the header format. All other versions are negotiated in the hello exchange.
const ENVELOPE: u8 = 1;
/// Size of a message header, in bytes.
const HEADER: usize = 6;

/// The type of a message or stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum MessageKind {
    /// The first message on a connection between members.
    Hello,
    /// The response to `Hello`.
    HelloAnswer,
    /// An RPC request to a member.
    Request,
    /// The response to `Request`.
    Answer,
    /// Opens a stream of length-prefixed Raft messages.
    Raft,
    /// One large Raft message, such as a snapshot or a large entry.
    Bulk,
    /// A join request.
    Join,
    /// The response to `Join`.
    JoinAnswer,
    /// An API request from one daemon to another.
    Ask,
    /// The start of the response to `Ask`. The body is streamed after it.
    Reply,
    /// A request to reissue a certificate that is not valid yet, so that it is valid from now.
    Antedate,
    /// The response to `Antedate`.
    Antedated,
}

impl MessageKind {
    const ALL: [MessageKind; 12] = [
        MessageKind::Hello,
        MessageKind::HelloAnswer,
        MessageKind::Request,
        MessageKind::Answer,
        MessageKind::Raft,
        MessageKind::Bulk,
        MessageKind::Join,
        MessageKind::JoinAnswer,
        MessageKind::Ask,
        MessageKind::Reply,
        MessageKind::Antedate,
        MessageKind::Antedated,
    ];

    pub(crate) fn number(self) -> u8 {
        // Wire numbers start at 1 and must never be reassigned.
        MessageKind::ALL.iter().position(|kind| *kind == self).map_or(0, |at| at as u8 + 1)
    }

    fn of(number: u8) -> Option<Self> {
        MessageKind::ALL.get(usize::from(number).checked_sub(1)?).copied()
    }

    /// Returns the maximum body size for this kind of message, in bytes.
    pub(crate) fn limit(self) -> usize {
        match self {
            MessageKind::Hello => 4 << 10,
            // Includes the member list.
            MessageKind::HelloAnswer => 256 << 10,
            // The largest policy, plus overhead.
            MessageKind::Request => (8 << 20) + (64 << 10),
            MessageKind::Answer => 64 << 10,
            // A Raft stream's header has no body.
            MessageKind::Raft => 0,
            MessageKind::Bulk => 256 << 20,
            MessageKind::Join => 64 << 10,
            MessageKind::JoinAnswer => 512 << 10,
            MessageKind::Ask => 128 << 10,
            MessageKind::Reply => 16,
            MessageKind::Antedate | MessageKind::Antedated => 8 << 10,
        }
    }
}

/// Maximum size of a Raft message on the shared stream, in bytes. A larger message gets its own stream, so
/// that it does not delay Raft heartbeats.
pub(crate) const RAFT_LONGEST: usize = 64 << 10;

/// An error from reading or writing a message.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MessageError {
    #[error("unknown message header version {0}")]
    Version(u8),
    #[error("unknown message type {0}")]
    Kind(u8),
    #[error("the peer sent the wrong type of message (`{got:?}` instead of `{wanted:?}`)")]
    Unexpected { got: MessageKind, wanted: MessageKind },
    #[error("the message length of {bytes} bytes exceeds the limit of {limit} bytes")]
    TooLong { bytes: usize, limit: usize },
    #[error(
        "the peer announced an invalid number of replication streams ({0}): a firewall node must have 1 to \
         64 streams (one per worker), and a witness must have none"
    )]
    Streams(u16),
    #[error("the peer's own heartbeat addresses are invalid. Check the peer's sync network addresses")]
    Addresses,
    #[error("the peer's QUIC stream ended in the middle of a message")]
    Short,
    #[error("{0}")]
    Read(#[from] ReadError),
    #[error("{0}")]
    Write(#[from] WriteError),
    #[error("{0}")]
    Codec(#[from] tidegate_sync::codec::CodecError),
}

impl MessageError {
    /// Returns true if the peer violated the protocol, or false if the stream or connection merely ended.
    pub(crate) fn is_violation(&self) -> bool {
        !matches!(self, MessageError::Read(_) | MessageError::Write(_) | MessageError::Short)
    }
}

impl From<ReadExactError> for MessageError {
    fn from(error: ReadExactError) -> Self {
        match error {
            ReadExactError::FinishedEarly(_) => MessageError::Short,
            ReadExactError::ReadError(error) => MessageError::Read(error),
        }
    }
}

/// Encodes a message as a header followed by `body`. Fails if the body exceeds the limit for `kind`.
pub(crate) fn envelope(kind: MessageKind, body: &[u8]) -> Result<Vec<u8>, MessageError> {
    if body.len() > kind.limit() {
        return Err(MessageError::TooLong { bytes: body.len(), limit: kind.limit() });
    }
    let mut bytes = header(kind, body.len()).to_vec();
    bytes.extend_from_slice(body);
    Ok(bytes)
}

/// Encodes only the header, for a body that is written separately.
pub(crate) fn header(kind: MessageKind, length: usize) -> [u8; HEADER] {
    let length = u32::try_from(length).unwrap_or(u32::MAX).to_le_bytes();
    [ENVELOPE, kind.number(), length[0], length[1], length[2], length[3]]
}

fn parse_header(header: [u8; HEADER]) -> Result<(MessageKind, usize), MessageError> {
    let [version, kind, length @ ..] = header;
    if version != ENVELOPE {
        return Err(MessageError::Version(version));
    }
    let kind = MessageKind::of(kind).ok_or(MessageError::Kind(kind))?;
    let (bytes, limit) = (u32::from_le_bytes(length) as usize, kind.limit());
    match bytes <= limit {
        true => Ok((kind, bytes)),
        false => Err(MessageError::TooLong { bytes, limit }),
    }
}

/// Reads a header and returns the message kind and body length. Fails if the length exceeds the limit for
/// that kind.
pub(crate) async fn read_header(stream: &mut RecvStream) -> Result<(MessageKind, usize), MessageError> {
    let mut header = [0; HEADER];
    stream.read_exact(&mut header).await?;
    parse_header(header)
}

/// Reads a message and returns its body. Fails if the message is not of the `wanted` kind.
pub(crate) async fn read_message(
    stream: &mut RecvStream,
    wanted: MessageKind,
) -> Result<Bytes, MessageError> {
    let (got, length) = read_header(stream).await?;
    if got != wanted {
        return Err(MessageError::Unexpected { got, wanted });
    }
    read_body(stream, length).await
}

/// Reads exactly `length` bytes, allocating memory only as the data arrives.
pub(crate) async fn read_body(stream: &mut RecvStream, length: usize) -> Result<Bytes, MessageError> {
    let mut body = BytesMut::new();
    while body.len() < length {
        match stream.read_chunk(length - body.len(), true).await? {
            Some(chunk) => body.extend_from_slice(&chunk.bytes),
            None => return Err(MessageError::Short),
        }
    }
    Ok(body.freeze())
}

/// Reads the next message from a Raft stream. Returns `None` if the peer finished the stream at a message
/// boundary.
pub(crate) async fn read_raft(stream: &mut RecvStream) -> Result<Option<Bytes>, MessageError> {
    let mut length = [0; 4];
    match stream.read_exact(&mut length).await {
        Ok(()) => {}
        Err(ReadExactError::FinishedEarly(0)) => return Ok(None),
        Err(error) => return Err(error.into()),
    }
    let bytes = u32::from_le_bytes(length) as usize;
    match bytes <= RAFT_LONGEST {
        true => read_body(stream, bytes).await.map(Some),
        false => Err(MessageError::TooLong { bytes, limit: RAFT_LONGEST }),
    }
}

/// Appends a length-prefixed Raft message to `batch`.
pub(crate) fn put_raft(batch: &mut Vec<u8>, message: &[u8]) {
    let length = u32::try_from(message.len()).unwrap_or(u32::MAX);
    batch.extend_from_slice(&length.to_le_bytes());
    batch.extend_from_slice(message);
}

/// Writes a message with its header.
pub(crate) async fn write_message(
    stream: &mut SendStream,
    kind: MessageKind,
    body: &[u8],
) -> Result<(), MessageError> {
    stream.write_all(&envelope(kind, body)?).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn envelopes_are_read_as_written_and_others_refused() {
        // Fails if `parse_header` does not check the version, the kind or the length limit.
        for kind in MessageKind::ALL {
            assert!(matches!(parse_header(header(kind, 0)), Ok((k, 0)) if k == kind), "{kind:?}");
            let above = parse_header(header(kind, kind.limit() + 1));
            assert!(matches!(above, Err(MessageError::TooLong { .. })), "{kind:?}");
        }
        assert!(matches!(parse_header([2, 1, 0, 0, 0, 0]), Err(MessageError::Version(2))));
        assert!(matches!(parse_header([1, 0, 0, 0, 0, 0]), Err(MessageError::Kind(0))));
        assert!(matches!(parse_header([1, 99, 0, 0, 0, 0]), Err(MessageError::Kind(99))));
        assert!(matches!(envelope(MessageKind::Hello, &[0; 5_000]), Err(MessageError::TooLong { .. })));
    }
}
