//! The envelope of all that streams carry.

use bincode::error::DecodeError;

/// Version of everything here; another one is not understood.
pub const VERSION: u8 = 2;
/// Bytes of an envelope.
pub const ENVELOPE_BYTES: usize = 6;
/// Longest body of a frame.
pub const BODY_BYTES_MAX: usize = 64 * 1024;

/// What a frame holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum FrameKind {
    /// A batch of items, on a worker's stream.
    Batch = 1,
    /// One [`Back`], on the stream of acknowledgements.
    Back = 2,
}

/// Why a frame cannot be read. Its link is closed.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    /// Another version of the protocol.
    #[error(
        "received replication protocol version {0}, but expected version {VERSION}: run the same release on \
         both nodes"
    )]
    Version(u8),
    /// No such kind of frame.
    #[error("unknown replication frame type {0}")]
    Kind(u8),
    /// Longer than anything that is sent.
    #[error("a replication frame of {0} bytes exceeds the limit of {BODY_BYTES_MAX} bytes")]
    Length(u32),
    /// An item of unknown kind.
    #[error("unknown replication record type {0}")]
    Item(u8),
    /// The bytes end in the middle of an item.
    #[error("a replication frame ends in the middle of a record")]
    Short,
    /// The bytes are none of such a value.
    #[error("invalid replication record: {0}")]
    Decode(#[from] DecodeError),
    /// Bytes were left after the value.
    #[error("found {0} unexpected bytes after the end of the replication message")]
    Left(usize),
}

/// The envelope of a body of that many bytes.
pub fn envelope(kind: FrameKind, length: usize) -> [u8; ENVELOPE_BYTES] {
    let [a, b, c, d] = (length as u32).to_le_bytes();
    [VERSION, kind as u8, a, b, c, d]
}

/// Kind of a frame and length of its body.
///
/// # Errors
/// Another version, kind, or length than what is sent.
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

/// A whole frame: its kind and its body.
///
/// # Errors
/// As [`read_envelope`], and when the body has another length than the envelope says.
pub fn open(frame: &[u8]) -> Result<(FrameKind, &[u8]), FrameError> {
    let (head, body) = frame.split_first_chunk().ok_or(FrameError::Short)?;
    let (kind, length) = read_envelope(head)?;
    match body.len().checked_sub(length) {
        Some(0) => Ok((kind, body)),
        Some(left) => Err(FrameError::Left(left)),
        None => Err(FrameError::Short),
    }
}
