//! Message framing on QUIC streams. Each message starts with a header (version, kind, length), except on a
//! Raft stream, where each message has only a length prefix.
//!
//! Input is untrusted: every length has a limit, and memory is allocated as data arrives, never from an
//! announced length.

use bytes::{Bytes, BytesMut};
use quinn::{ReadError, ReadExactError, RecvStream, SendStream, WriteError};
use strum::VariantArray;

/// The version of the header format. All other versions are negotiated in the hello exchange.
const HEADER_VERSION: u8 = 1;
/// Size of a message header, in bytes.
const HEADER_BYTES: usize = 6;

/// The type of a message or stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug, VariantArray)]
pub(crate) enum MessageKind {
    /// The first message on a connection between members.
    Hello,
    /// The response to `Hello`.
    HelloResponse,
    /// An RPC request to a member.
    Request,
    /// The response to `Request`.
    Response,
    /// Opens a stream of length-prefixed Raft messages.
    Raft,
    /// One large Raft message, such as a snapshot or a large entry.
    Bulk,
    /// A join request.
    Join,
    /// The response to `Join`.
    JoinResponse,
    /// An API request from one daemon to another.
    ApiRequest,
    /// The start of the response to `ApiRequest`. The body is streamed after it.
    ApiResponse,
    /// A request to reissue a certificate that is not valid yet, so that it is valid from now.
    BackdateRequest,
    /// The response to `BackdateRequest`.
    BackdateResponse,
}

impl MessageKind {
    const ALL: [MessageKind; Self::VARIANTS.len()] = *Self::VARIANTS.as_array().unwrap();

    pub(crate) fn wire_number(self) -> u8 {
        // Wire numbers start at 1 and must never be reassigned.
        self as u8 + 1
    }

    fn from_wire_number(number: u8) -> Option<Self> {
        MessageKind::ALL.get(usize::from(number).checked_sub(1)?).copied()
    }

    /// Returns the maximum body size for this kind of message, in bytes.
    pub(crate) fn max_body_bytes(self) -> usize {
        match self {
            MessageKind::Hello => 4 << 10,
            // Includes the member list.
            MessageKind::HelloResponse => 256 << 10,
            // The largest policy, plus overhead.
            MessageKind::Request => (8 << 20) + (64 << 10),
            MessageKind::Response => 64 << 10,
            // A Raft stream's header has no body.
            MessageKind::Raft => 0,
            MessageKind::Bulk => 256 << 20,
            MessageKind::Join => 64 << 10,
            MessageKind::JoinResponse => 512 << 10,
            MessageKind::ApiRequest => 128 << 10,
            MessageKind::ApiResponse => 16,
            MessageKind::BackdateRequest | MessageKind::BackdateResponse => 8 << 10,
        }
    }
}

/// Maximum size of a Raft message on the shared stream, in bytes. A larger message gets its own stream, so
/// that it does not delay Raft heartbeats.
pub(crate) const MAX_SHARED_STREAM_MESSAGE_BYTES: usize = 64 << 10;

/// An error from reading or writing a message.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MessageError {
    #[error("unknown message header version {0}")]
    UnknownVersion(u8),
    #[error("unknown message type {0}")]
    UnknownKind(u8),
    #[error("the peer sent the wrong type of message (`{actual:?}` instead of `{expected:?}`)")]
    UnexpectedKind { actual: MessageKind, expected: MessageKind },
    #[error("the message length of {bytes} bytes exceeds the limit of {limit} bytes")]
    TooLong { bytes: usize, limit: usize },
    #[error(
        "the peer announced an invalid number of replication streams ({0}): a firewall node must have 1 to \
         64 streams (one per worker), and a witness must have none"
    )]
    InvalidStreamCount(u16),
    #[error("the peer's own heartbeat addresses are invalid. Check the peer's sync network addresses")]
    InvalidAddresses,
    #[error("the peer's QUIC stream ended in the middle of a message")]
    Truncated,
    #[error("{0}")]
    Read(#[from] ReadError),
    #[error("{0}")]
    Write(#[from] WriteError),
    #[error("{0}")]
    Codec(#[from] tidegate_sync::codec::CodecError),
}

impl MessageError {
    /// Returns true if the peer violated the protocol, or false if the stream or connection merely ended.
    pub(crate) fn is_protocol_violation(&self) -> bool {
        !matches!(self, MessageError::Read(_) | MessageError::Write(_) | MessageError::Truncated)
    }
}

impl From<ReadExactError> for MessageError {
    fn from(error: ReadExactError) -> Self {
        match error {
            ReadExactError::FinishedEarly(_) => MessageError::Truncated,
            ReadExactError::ReadError(error) => MessageError::Read(error),
        }
    }
}

/// Encodes a message as a header followed by `body`. Fails if the body exceeds the limit for `kind`.
pub(crate) fn encode_message(kind: MessageKind, body: &[u8]) -> Result<Vec<u8>, MessageError> {
    if body.len() > kind.max_body_bytes() {
        return Err(MessageError::TooLong { bytes: body.len(), limit: kind.max_body_bytes() });
    }
    let mut bytes = encode_header(kind, body.len()).to_vec();
    bytes.extend_from_slice(body);
    Ok(bytes)
}

/// Encodes only the header, for a body that is written separately.
pub(crate) fn encode_header(kind: MessageKind, length: usize) -> [u8; HEADER_BYTES] {
    let length = u32::try_from(length).unwrap_or(u32::MAX).to_le_bytes();
    [HEADER_VERSION, kind.wire_number(), length[0], length[1], length[2], length[3]]
}

fn parse_header(header: [u8; HEADER_BYTES]) -> Result<(MessageKind, usize), MessageError> {
    let [version, kind, length @ ..] = header;
    if version != HEADER_VERSION {
        return Err(MessageError::UnknownVersion(version));
    }
    let kind = MessageKind::from_wire_number(kind).ok_or(MessageError::UnknownKind(kind))?;
    let (bytes, limit) = (u32::from_le_bytes(length) as usize, kind.max_body_bytes());
    match bytes <= limit {
        true => Ok((kind, bytes)),
        false => Err(MessageError::TooLong { bytes, limit }),
    }
}

/// Reads a header and returns the message kind and body length. Fails if the length exceeds the limit for
/// that kind.
pub(crate) async fn read_header(stream: &mut RecvStream) -> Result<(MessageKind, usize), MessageError> {
    let mut header = [0; HEADER_BYTES];
    stream.read_exact(&mut header).await?;
    parse_header(header)
}

/// Reads a message and returns its body. Fails if the message is not of the `expected` kind.
pub(crate) async fn read_message(
    stream: &mut RecvStream,
    expected: MessageKind,
) -> Result<Bytes, MessageError> {
    let (actual, length) = read_header(stream).await?;
    if actual != expected {
        return Err(MessageError::UnexpectedKind { actual, expected });
    }
    read_body(stream, length).await
}

/// Reads exactly `length` bytes, allocating memory only as the data arrives.
pub(crate) async fn read_body(stream: &mut RecvStream, length: usize) -> Result<Bytes, MessageError> {
    let mut body = BytesMut::new();
    while body.len() < length {
        match stream.read_chunk(length - body.len(), true).await? {
            Some(chunk) => body.extend_from_slice(&chunk.bytes),
            None => return Err(MessageError::Truncated),
        }
    }
    Ok(body.freeze())
}

/// Reads the next message from a Raft stream. Returns `None` if the peer finished the stream at a message
/// boundary.
pub(crate) async fn read_raft_message(stream: &mut RecvStream) -> Result<Option<Bytes>, MessageError> {
    let mut length = [0; 4];
    match stream.read_exact(&mut length).await {
        Ok(()) => {}
        Err(ReadExactError::FinishedEarly(0)) => return Ok(None),
        Err(error) => return Err(error.into()),
    }
    let bytes = u32::from_le_bytes(length) as usize;
    match bytes <= MAX_SHARED_STREAM_MESSAGE_BYTES {
        true => read_body(stream, bytes).await.map(Some),
        false => Err(MessageError::TooLong { bytes, limit: MAX_SHARED_STREAM_MESSAGE_BYTES }),
    }
}

/// Appends a length-prefixed Raft message to `batch`.
pub(crate) fn append_raft_message(batch: &mut Vec<u8>, message: &[u8]) {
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
    stream.write_all(&encode_message(kind, body)?).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_round_trip_and_invalid_ones_fail() {
        // Fails if `parse_header` does not check the version, the kind or the length limit.
        for kind in MessageKind::ALL {
            assert!(matches!(parse_header(encode_header(kind, 0)), Ok((k, 0)) if k == kind), "{kind:?}");
            let oversized = parse_header(encode_header(kind, kind.max_body_bytes() + 1));
            assert!(matches!(oversized, Err(MessageError::TooLong { .. })), "{kind:?}");
        }
        assert!(matches!(parse_header([2, 1, 0, 0, 0, 0]), Err(MessageError::UnknownVersion(2))));
        assert!(matches!(parse_header([1, 0, 0, 0, 0, 0]), Err(MessageError::UnknownKind(0))));
        assert!(matches!(parse_header([1, 99, 0, 0, 0, 0]), Err(MessageError::UnknownKind(99))));
        assert!(matches!(encode_message(MessageKind::Hello, &[0; 5_000]), Err(MessageError::TooLong { .. })));
    }

    #[test]
    fn wire_numbers_stay() {
        let numbers = MessageKind::ALL.map(|kind| format!("{kind:?}={}", kind.wire_number()));
        assert_eq!(
            numbers.join(" "),
            "Hello=1 HelloResponse=2 Request=3 Response=4 Raft=5 Bulk=6 Join=7 JoinResponse=8 ApiRequest=9 \
             ApiResponse=10 BackdateRequest=11 BackdateResponse=12"
        );
    }
}
