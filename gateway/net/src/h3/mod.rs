//! The subset of HTTP/3 (RFC 9114) that tunnels need, shared by the client and the server.
//!
//! | Module | Contents |
//! |---|---|
//! | [`capsules`] | Capsules on a request stream |
//! | [`fields`] | Header fields |
//! | [`frames`] | Framing |
//! | [`streams`] | Unidirectional streams and the exchange of settings |

pub(crate) mod capsules;
pub(crate) mod fields;
pub(crate) mod frames;
pub(crate) mod streams;

use quinn::{ConnectionError, ReadError, ReadExactError, VarInt, WriteError};

/// HTTP/3 error codes (RFC 9114 section 8.1, RFC 9297 section 5.2).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Code {
    None = 0x100,
    StreamCreation = 0x103,
    ClosedCriticalStream = 0x104,
    FrameUnexpected = 0x105,
    FrameError = 0x106,
    ExcessiveLoad = 0x107,
    SettingsError = 0x109,
    MissingSettings = 0x10a,
    MessageError = 0x10e,
    QpackDecompression = 0x200,
    /// Tidegate extension: another client has taken over the tunnel.
    Replaced = 0x7469,
}

impl From<Code> for VarInt {
    fn from(code: Code) -> VarInt {
        VarInt::from_u32(code as u32)
    }
}

/// The reason why a connection or stream ended.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum H3Error {
    /// This endpoint closes the connection, because the peer violated the protocol or the connection is no
    /// longer needed.
    #[error("{why}")]
    Ended { code: Code, why: String },
    /// The QUIC connection was lost.
    #[error("{0}")]
    Lost(ConnectionError),
    #[error("the peer aborted the stream")]
    Stopped,
}

impl H3Error {
    pub(crate) fn ended(code: Code, why: impl Into<String>) -> H3Error {
        H3Error::Ended { code, why: why.into() }
    }
}

impl From<ConnectionError> for H3Error {
    fn from(e: ConnectionError) -> H3Error {
        H3Error::Lost(e)
    }
}

impl From<ReadError> for H3Error {
    fn from(e: ReadError) -> H3Error {
        match e {
            ReadError::ConnectionLost(e) => H3Error::Lost(e),
            _ => H3Error::Stopped,
        }
    }
}

impl From<ReadExactError> for H3Error {
    fn from(e: ReadExactError) -> H3Error {
        match e {
            ReadExactError::ReadError(e) => e.into(),
            ReadExactError::FinishedEarly(_) => H3Error::Stopped,
        }
    }
}

impl From<WriteError> for H3Error {
    fn from(e: WriteError) -> H3Error {
        match e {
            WriteError::ConnectionLost(e) => H3Error::Lost(e),
            _ => H3Error::Stopped,
        }
    }
}
