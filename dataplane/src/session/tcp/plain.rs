//! Connections of which a plain segment, or a FIN, is judged by the bounds and the phases of both wings alone.

use super::{derive, fact};
use crate::session::State;
use crate::session::record::WingFacts;

/// Bits of a wing's phase: its facts as the express lane has them, each with the wing whose segment changes it. None is set
/// between the handshake and the first FIN.
pub mod phase {
    /// It has yet to acknowledge the other wing's SYN.
    pub const OWES_ACK: u8 = 1;
    /// It has sent its FIN.
    pub const SENT_FIN: u8 = 2;
    /// It has acknowledged the other wing's FIN.
    pub const ACKED_FIN: u8 = 4;
}

/// By how many bits the windows are scaled that each wing grants. `None`: the SYN is not answered, both wings have closed,
/// or something is not known, so that a segment may change more than position and phase of its wing.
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
    // RFC 7323 section 2.3: at most 14.
    is_plain.then(|| [first.shift(reply) as u8, reply.shift(first) as u8])
}

/// The phase of a wing.
pub fn phase_of(own: &WingFacts, other: &WingFacts) -> u8 {
    let bit = |is_so: bool, bit: u8| if is_so { bit } else { 0 };
    bit(other.has(fact::SYN) && !own.has_acked(other), phase::OWES_ACK)
        | bit(own.has(fact::FIN), phase::SENT_FIN)
        | bit(other.has(fact::FIN_ACKED), phase::ACKED_FIN)
}

/// Takes the facts of a phase that segments of wing `w` have led to, the last of which acknowledged `acked`. Returns whether one
/// of them is new.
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
