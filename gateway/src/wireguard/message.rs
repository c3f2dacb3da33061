//! The four messages (section 5.4). Numbers in them are little-endian.

/// Bytes of an authentication tag, a MAC and a cookie.
pub(super) const TAG: usize = 16;
/// Bytes of an initiation, of a response and of a cookie reply.
pub(super) const INITIATION: usize = 148;
pub(super) const RESPONSE: usize = 92;
pub(super) const COOKIE_REPLY: usize = 64;
/// Bytes before the payload of a data message.
pub(super) const DATA_HEAD: usize = 16;
/// Where Noise's part stands in an initiation, and in a response: behind the indexes, before the MACs.
pub(super) const INITIATION_NOISE: std::ops::Range<usize> = 8..INITIATION - 2 * TAG;
pub(super) const RESPONSE_NOISE: std::ops::Range<usize> = 12..RESPONSE - 2 * TAG;

/// The first byte of a message; three zeros follow.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    Initiation = 1,
    Response = 2,
    CookieReply = 3,
    Data = 4,
}

impl Kind {
    /// Of a datagram that is as long as its kind asks.
    #[inline]
    pub(super) fn of(datagram: &[u8]) -> Option<Kind> {
        match (u32::from_le_bytes(*datagram.first_chunk()?), datagram.len()) {
            (4, length) if length >= DATA_HEAD + TAG => Some(Kind::Data),
            (1, INITIATION) => Some(Kind::Initiation),
            (2, RESPONSE) => Some(Kind::Response),
            (3, COOKIE_REPLY) => Some(Kind::CookieReply),
            _ => None,
        }
    }

    /// Writes it, and the indexes that follow.
    #[inline]
    pub(super) fn write(self, indexes: &[u32], message: &mut [u8]) {
        let numbers = std::iter::once(self as u32).chain(indexes.iter().copied());
        message.chunks_exact_mut(4).zip(numbers).for_each(|(room, n)| room.copy_from_slice(&n.to_le_bytes()));
    }
}

/// The first index of a message, or with `1` the second. A handshake names its sender's first, the others their receiver's.
#[inline]
pub(super) fn index(message: &[u8], which: usize) -> u32 {
    message.get(4 + 4 * which..).and_then(<[u8]>::first_chunk).map_or(0, |bytes| u32::from_le_bytes(*bytes))
}
