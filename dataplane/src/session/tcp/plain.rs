//! TCP state for the XDP fast path. It supports connections in which an ordinary segment or a FIN can be
//! validated from only the window bounds and the phase of both directions.

use super::{derive, fact};
use crate::session::State;
use crate::session::record::WingFacts;

/// The phase bits of a direction, which are the XDP fast path's form of the tracking flags. Each bit belongs
/// to the direction whose segments change it. No bit is set between the end of the handshake and the first
/// FIN.
pub mod phase {
    /// This direction has not yet acknowledged the opposite direction's SYN.
    pub const OWES_ACK: u8 = 1;
    /// This direction has sent its FIN.
    pub const SENT_FIN: u8 = 2;
    /// This direction has acknowledged the opposite direction's FIN.
    pub const ACKED_FIN: u8 = 4;
}

/// Returns the window scale shift of each direction if the XDP fast path can track the connection.
///
/// Returns `None` if the SYN is unanswered, both sides have closed, the connection was reset, a segment was
/// fragmented, or the tracking state is incomplete. A segment could then change more than the sequence
/// numbers and the phase of its direction.
pub fn plain_shifts(wings: &[WingFacts; 2]) -> Option<[u8; 2]> {
    let [first, reply] = wings;
    let is_settled = |wing: &WingFacts| {
        wing.bits & (fact::FIN_CLAIMED | fact::FRAGMENTED) == 0
            && (!wing.has(fact::SYN) || wing.has(fact::SYN_ACKED))
            && (!wing.has(fact::FIN_ACKED) || wing.has(fact::FIN))
    };
    let is_plain = match derive(first.bits, reply.bits) {
        State::SynReceived => (first.bits, reply.bits) == (fact::SYN | fact::SYN_ACKED, fact::SYN),
        State::Established | State::HalfClosed => {
            is_settled(first) && is_settled(reply) && first.has_acked(reply) && reply.has_acked(first)
        }
        _ => false,
    };
    // A shift is at most 14 (RFC 7323 section 2.3), so it fits in a `u8`.
    is_plain.then(|| [first.shift(reply) as u8, reply.shift(first) as u8])
}

/// Returns the [`phase`] bits of the direction `own`.
pub fn phase_of(own: &WingFacts, other: &WingFacts) -> u8 {
    let bit = |is_so: bool, bit: u8| if is_so { bit } else { 0 };
    bit(other.has(fact::SYN) && !own.has_acked(other), phase::OWES_ACK)
        | bit(own.has(fact::FIN), phase::SENT_FIN)
        | bit(other.has(fact::FIN_ACKED), phase::ACKED_FIN)
}

/// Updates the tracking flags from the `phase` that direction `w` reached in the XDP fast path. `acked` is
/// the direction's latest acknowledgement number. Returns true if any flag changed.
pub fn take_phase(wings: &mut [WingFacts; 2], w: usize, phase: u8, acked: u32) -> bool {
    let before = wings.map(|wing| wing.bits);
    if phase_of(&wings[w], &wings[1 - w]) & !phase & phase::OWES_ACK != 0 {
        wings[w].ack_max = acked;
        wings[1 - w].bits |= fact::SYN_ACKED;
    }
    if phase & phase::SENT_FIN != 0 {
        wings[w].bits |= fact::FIN;
    }
    if phase & phase::ACKED_FIN != 0 {
        wings[1 - w].bits |= fact::FIN_ACKED;
    }
    wings.map(|wing| wing.bits) != before
}
