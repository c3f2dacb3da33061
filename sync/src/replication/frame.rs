//! Framing of replication streams. Each frame has a header with version, type and body length.

use bincode::error::DecodeError;

/// Replication protocol version. Frames with any other version are rejected.
pub const PROTOCOL_VERSION: u8 = 2;
/// Length of the frame header.
pub const FRAME_HEADER_BYTES: usize = 6;
/// Maximum length of a frame body.
pub const MAX_BODY_BYTES: usize = 64 * 1024;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum FrameKind {
    /// A batch of items, sent on a worker's stream.
    Batch = 1,
    /// One [`super::ReceiverFeedback`] message, sent on the acknowledgement stream.
    Feedback = 2,
}

/// A frame decoding error. The link that carried the frame is closed.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    #[error(
        "received replication protocol version {0}, but expected version {PROTOCOL_VERSION}: run the same release on \
         both nodes"
    )]
    UnsupportedVersion(u8),
    #[error("unknown replication frame type {0}")]
    UnknownKind(u8),
    #[error("a replication frame of {0} bytes exceeds the limit of {MAX_BODY_BYTES} bytes")]
    TooLong(u32),
    #[error("unknown replication record type {0}")]
    UnknownItem(u8),
    #[error("a replication frame ends in the middle of a record")]
    Truncated,
    #[error("invalid replication record: {0}")]
    Decode(#[from] DecodeError),
    #[error("found {0} unexpected bytes after the end of the replication message")]
    TrailingBytes(usize),
}

/// Returns the frame header for a body of `length` bytes.
pub fn encode_header(kind: FrameKind, length: usize) -> [u8; FRAME_HEADER_BYTES] {
    let [a, b, c, d] = (length as u32).to_le_bytes();
    [PROTOCOL_VERSION, kind as u8, a, b, c, d]
}

/// Parses a frame header and returns the frame type and body length. Fails on an unknown version or type, or
/// a length above [`MAX_BODY_BYTES`].
pub fn parse_header(bytes: &[u8; FRAME_HEADER_BYTES]) -> Result<(FrameKind, usize), FrameError> {
    let [version, kind, a, b, c, d] = *bytes;
    if version != PROTOCOL_VERSION {
        return Err(FrameError::UnsupportedVersion(version));
    }
    let kind = match kind {
        1 => FrameKind::Batch,
        2 => FrameKind::Feedback,
        other => return Err(FrameError::UnknownKind(other)),
    };
    let length = u32::from_le_bytes([a, b, c, d]);
    if length as usize > MAX_BODY_BYTES {
        return Err(FrameError::TooLong(length));
    }
    Ok((kind, length as usize))
}

/// Parses a complete frame and returns its type and body. Fails like [`parse_header`], and also if the body
/// length does not match the header.
pub fn parse_frame(frame: &[u8]) -> Result<(FrameKind, &[u8]), FrameError> {
    let (header, body) = frame.split_first_chunk().ok_or(FrameError::Truncated)?;
    let (kind, length) = parse_header(header)?;
    match body.len().checked_sub(length) {
        Some(0) => Ok((kind, body)),
        Some(trailing) => Err(FrameError::TrailingBytes(trailing)),
        None => Err(FrameError::Truncated),
    }
}
