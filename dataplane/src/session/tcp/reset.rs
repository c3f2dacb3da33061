//! Computes the sequence and acknowledgement numbers that an endpoint of a tracked connection accepts in a
//! RST.

use super::{fact, seq_le, seq_max};
use crate::session::record::WingFacts;

/// Returns the sequence and acknowledgement numbers for a RST to the sender of direction `w`, as the other
/// endpoint would send it. Each is `None` if unknown.
///
/// An endpoint accepts a RST only at exactly the next expected sequence number (RFC 5961 section 3.2). While
/// it is opening the connection, the RST must acknowledge its SYN (RFC 9293 section 3.10.7.3).
pub fn reset_for(wings: &[WingFacts; 2], w: usize) -> (Option<u32>, Option<u32>) {
    let (own, other) = (&wings[w], &wings[1 - w]);
    (next(other, own), next(own, other))
}

/// Returns the next sequence number that the direction `wing` will send. If its packets take another path,
/// the acknowledgements of `other` provide the number.
fn next(wing: &WingFacts, other: &WingFacts) -> Option<u32> {
    let acked = other.has_acked(wing).then_some(other.ack_max);
    match (wing.is_silent(), acked) {
        (true, acked) => acked,
        (false, None) => Some(wing.seq_max),
        (false, Some(acked)) => Some(seq_max(wing.seq_max, acked)),
    }
}

/// Returns true if the sequence number of a RST from `own` is not below what `other` has acknowledged. After
/// an acknowledged FIN, one less is also accepted, because some systems send a RST with the FIN's sequence
/// number.
pub(super) fn is_not_behind(own: &WingFacts, other: &WingFacts, seq: u32) -> bool {
    let fin = u32::from(own.has(fact::FIN_ACKED));
    !other.has_acked(own) || seq_le(other.ack_max.wrapping_sub(fin), seq)
}
