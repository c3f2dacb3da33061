//! Framing of replication streams. Each frame has a header with version, type and body length.

use bincode::error::DecodeError;

/// Replication protocol version. Frames with any other version are rejected.
pub const VERSION: u8 = 2;
/// Length of the frame header.
pub const ENVELOPE_BYTES: usize = 6;
/// Maximum length of a frame body.
pub const BODY_BYTES_MAX: usize = 64 * 1024;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum FrameKind {
    /// A batch of items, sent on a worker's stream.
    Batch = 1,
    /// One [`Back`] message, sent on the acknowledgement stream.
    Back = 2,
}

/// A frame decoding error. The link that carried the frame is closed.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    #[error(
        "received replication protocol version {0}, but expected version {VERSION}: run the same release on \
         both nodes"
    )]
    Version(u8),
    #[error("unknown replication frame type {0}")]
    Kind(u8),
    #[error("a replication frame of {0} bytes exceeds the limit of {BODY_BYTES_MAX} bytes")]
    Length(u32),
    #[error("unknown replication record type {0}")]
    Item(u8),
    #[error("a replication frame ends in the middle of a record")]
    Short,
    #[error("invalid replication record: {0}")]
    Decode(#[from] DecodeError),
    #[error("found {0} unexpected bytes after the end of the replication message")]
    Left(usize),
}

/// Returns the frame header for a body of `length` bytes.
pub fn envelope(kind: FrameKind, length: usize) -> [u8; ENVELOPE_BYTES] {
    let [a, b, c, d] = (length as u32).to_le_bytes();
    [VERSION, kind as u8, a, b, c, d]
}

/// Parses a frame header and returns the frame type and body length. Fails on an unknown version or type, or
/// a length above [`BODY_BYTES_MAX`].
pub fn read_envelope(bytes: &[u8; ENVELOPE_BYTES]) -> Result<(FrameKind, usize), FrameError> {
    let [version, kind, a, b, c, d] = *bytes;
    if version != VERSION {
        return Err(FrameError::Version(version));
    }
    let kind = match kind {
        1 => FrameKind::Batch,
        2 => FrameKind::Back,
        other => return Err(FrameError::Kind(other)),
    };
    let length = u32::from_le_bytes([a, b, c, d]);
    if length as usize > BODY_BYTES_MAX {
        return Err(FrameError::Length(length));
    }
    Ok((kind, length as usize))
}

/// Parses a complete frame and returns its type and body. Fails like [`read_envelope`], and also if the body
/// length does not match the header.
pub fn open(frame: &[u8]) -> Result<(FrameKind, &[u8]), FrameError> {
    let (head, body) = frame.split_first_chunk().ok_or(FrameError::Short)?;
    let (kind, length) = read_envelope(head)?;
    match body.len().checked_sub(length) {
        Some(0) => Ok((kind, body)),
        Some(left) => Err(FrameError::Left(left)),
        None => Err(FrameError::Short),
    }
}
