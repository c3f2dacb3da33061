//! Wire format of the four message types (WireGuard paper, section 5.4). Integers are little-endian.

/// Length in bytes of an authentication tag, a MAC or a cookie.
pub(super) const TAG: usize = 16;
/// Lengths in bytes of the three fixed-size messages.
pub(super) const INITIATION: usize = 148;
pub(super) const RESPONSE: usize = 92;
pub(super) const COOKIE_REPLY: usize = 64;
/// Length in bytes of a data message's header.
pub(super) const DATA_HEAD: usize = 16;
/// Byte ranges of the Noise message in an initiation and in a response: after the indexes and before the
/// MACs.
pub(super) const INITIATION_NOISE: std::ops::Range<usize> = 8..INITIATION - 2 * TAG;
pub(super) const RESPONSE_NOISE: std::ops::Range<usize> = 12..RESPONSE - 2 * TAG;

/// The message type: the first byte of a message, followed by three zero bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    Initiation = 1,
    Response = 2,
    CookieReply = 3,
    Data = 4,
}

impl Kind {
    /// Returns the datagram's message type, or `None` if the type is unknown or the length is wrong for it.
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

    /// Writes the message type, followed by `indexes`, at the start of `message`.
    #[inline]
    pub(super) fn write(self, indexes: &[u32], message: &mut [u8]) {
        let numbers = std::iter::once(self as u32).chain(indexes.iter().copied());
        message.chunks_exact_mut(4).zip(numbers).for_each(|(room, n)| room.copy_from_slice(&n.to_le_bytes()));
    }
}

/// Returns the first (`which` = 0) or second (`which` = 1) index of a message, or 0 if the message is too
/// short. The first index is the sender's in an initiation or response, and the receiver's in other messages.
#[inline]
pub(super) fn index(message: &[u8], which: usize) -> u32 {
    message.get(4 + 4 * which..).and_then(<[u8]>::first_chunk).map_or(0, |bytes| u32::from_le_bytes(*bytes))
}
