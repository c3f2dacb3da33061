//! Wire format of the four message types (WireGuard paper, section 5.4). Integers are little-endian.

/// Length in bytes of an authentication tag, a MAC or a cookie.
pub(super) const TAG_LEN: usize = 16;
/// Lengths in bytes of the three fixed-size messages.
pub(super) const INITIATION_LEN: usize = 148;
pub(super) const RESPONSE_LEN: usize = 92;
pub(super) const COOKIE_REPLY_LEN: usize = 64;
/// Length in bytes of a data message's header.
pub(super) const DATA_HEADER_LEN: usize = 16;
/// Byte ranges of the Noise message in an initiation and in a response: after the indexes and before the
/// MACs.
pub(super) const INITIATION_NOISE_RANGE: std::ops::Range<usize> = 8..INITIATION_LEN - 2 * TAG_LEN;
pub(super) const RESPONSE_NOISE_RANGE: std::ops::Range<usize> = 12..RESPONSE_LEN - 2 * TAG_LEN;

/// The message type: the first byte of a message, followed by three zero bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum MessageType {
    Initiation = 1,
    Response = 2,
    CookieReply = 3,
    TransportData = 4,
}

impl MessageType {
    /// Returns the datagram's message type, or `None` if the type is unknown or the length is wrong for it.
    #[inline]
    pub(super) fn from_datagram(datagram: &[u8]) -> Option<MessageType> {
        match (u32::from_le_bytes(*datagram.first_chunk()?), datagram.len()) {
            (4, length) if length >= DATA_HEADER_LEN + TAG_LEN => Some(MessageType::TransportData),
            (1, INITIATION_LEN) => Some(MessageType::Initiation),
            (2, RESPONSE_LEN) => Some(MessageType::Response),
            (3, COOKIE_REPLY_LEN) => Some(MessageType::CookieReply),
            _ => None,
        }
    }

    /// Writes the message type, followed by `indexes`, at the start of `message`.
    #[inline]
    pub(super) fn write_header(self, indexes: &[u32], message: &mut [u8]) {
        let fields = std::iter::once(self as u32).chain(indexes.iter().copied());
        message.as_chunks_mut().0.iter_mut().zip(fields).for_each(|(chunk, n)| *chunk = n.to_le_bytes());
    }
}

/// Returns the first (`position` = 0) or second (`position` = 1) index of a message, or 0 if the message is
/// too short. The first index is the sender's in an initiation or response, and the receiver's in other
/// messages.
#[inline]
pub(super) fn read_session_index(message: &[u8], position: usize) -> u32 {
    message
        .get(4 + 4 * position..)
        .and_then(<[u8]>::first_chunk)
        .map_or(0, |bytes| u32::from_le_bytes(*bytes))
}

/// Returns true if the UDP payload has the form of a handshake initiation.
pub fn is_initiation(datagram: &[u8]) -> bool {
    MessageType::from_datagram(datagram) == Some(MessageType::Initiation)
}
