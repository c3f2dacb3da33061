//! Relearns the sequence numbers of a connection that this node has not seen continuously
//! (`docs/internals/replication.md#tcp-windows-on-more-than-one-node`).
//!
//! Replicated state may be out of date, and any single segment may be forged. During relearning, a segment
//! therefore updates the state of its direction in only three cases:
//!
//! - Both its sequence number and its acknowledgement number are close to the known values.
//! - The opposite direction, which an off-path attacker cannot see, corroborates it: each direction
//!   acknowledges what the other sends.
//! - It is a FIN at exactly the expected sequence number.
//!
//! Any other segment is forwarded without updating the sequence numbers, and the endpoint validates it.

use super::window::{LEARN_AFTER_MS, away, reach};
use super::{acknowledge_fin, acknowledge_syn, acknowledges_syn_of, fact, seq_le, seq_max};
use crate::packet::{Tcp, tcp_flags};
use crate::session::record::WingFacts;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// The last unverified segment of each direction: a segment that did not match the known sequence numbers. It
/// is accepted once a segment in the opposite direction corroborates it. This state is never replicated.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct Claims {
    /// End of the segment (sequence number plus length).
    end: [u32; 2],
    /// Acknowledgement number.
    ack: [u32; 2],
    /// Unscaled window, at least 1. The value 0 means that no segment is recorded.
    window: [u16; 2],
    /// TCP header flags.
    flags: [u16; 2],
}

impl Claims {
    fn note(&mut self, w: usize, t: &Tcp) {
        self.end[w] = t.seq.wrapping_add(t.segment_len());
        self.ack[w] = t.ack;
        self.window[w] = t.window.max(1);
        self.flags[w] = t.flags.into();
    }

    /// Returns the end sequence number of the unverified segment in direction `w`, if there is one.
    pub fn end_of(&self, w: usize) -> Option<u32> {
        (self.window[w] != 0).then_some(self.end[w])
    }

    /// Returns true if a segment in direction `w` corroborates the unverified segment of the opposite
    /// direction: each acknowledges what the other sends, within the tolerance that the windows allow.
    fn are_of(&self, w: usize, own: &WingFacts, other: &WingFacts, t: &Tcp) -> bool {
        let window = self.window[1 - w];
        let granted = other.window_max.max(u32::from(window) << other.shift(own));
        window != 0
            && away(t.seq, self.ack[1 - w]) <= reach(granted)
            && away(t.ack, self.end[1 - w]) <= reach(window_with(own, other, t))
    }

    /// Resets the sequence numbers of both directions from this segment and the unverified segment that it
    /// corroborates, then clears both unverified segments. Each direction's `seq_max` becomes the end of its
    /// segment, or the opposite direction's acknowledgement number if that is higher.
    fn settle(&mut self, w: usize, own: &mut WingFacts, other: &mut WingFacts, t: &Tcp) {
        let (end, ack, window) = (self.end[1 - w], self.ack[1 - w], self.window[1 - w]);
        own.sent_up_to(seq_max(t.seq.wrapping_add(t.segment_len()), ack), false, false);
        (own.ack_max, own.edge_max) = (t.ack, t.ack);
        let is_fin = self.flags[1 - w] & u16::from(tcp_flags::FIN) != 0 && seq_le(t.ack, end);
        other.sent_up_to(seq_max(end, t.ack), is_fin, false);
        let window = u32::from(window) << other.shift(own);
        other.window_max = other.window_max.max(window).max(1);
        (other.ack_max, other.edge_max) = (ack, ack.wrapping_add(window.max(1)));
        *self = Claims::default();
    }
}

/// Returns the largest scaled window advertised by `own`, including the window in this segment.
fn window_with(own: &WingFacts, other: &WingFacts, t: &Tcp) -> u32 {
    own.window_max.max(u32::from(t.window) << own.shift(other))
}

/// Returns true if this node has not seen one of the directions for `LEARN_AFTER_MS`, so the connection may
/// have advanced through another node.
#[inline]
pub(super) fn is_idle(seen_ms: &[u32; 2], now: u32) -> bool {
    seen_ms.iter().any(|seen| now.wrapping_sub(*seen) > LEARN_AFTER_MS as u32)
}

/// Returns true if both the sequence number and the acknowledgement number of a segment are close to the
/// known values. Each may match either the last value of its own direction or the value that the opposite
/// direction expects.
pub(super) fn goes_on(own: &WingFacts, other: &WingFacts, t: &Tcp) -> bool {
    let sends = |known| away(t.seq, known) <= reach(other.window_max);
    let acks = |known| away(t.ack, known) <= reach(own.window_max);
    let (own_acks, other_acks) = (own.has_acked(other), !other.is_silent() && other.has_acked(own));
    let nothing_known = other.is_silent() && !own_acks;
    (sends(own.seq_max) || (other_acks && sends(other.ack_max)))
        && (nothing_known || (!other.is_silent() && acks(other.seq_max)) || (own_acks && acks(own.ack_max)))
}

/// Returns true if this segment, the first seen in its direction, shows that the opposite SYN was answered
/// through another node.
///
/// The segment, which is not a SYN, must acknowledge that SYN. An endpoint does this when its connection is
/// established (RFC 9293 section 3.10.7) or its client has a valid Fast Open cookie (RFC 7413). If the
/// opposite direction has acknowledged anything, the sequence number must also be close to that
/// acknowledgement.
pub(super) fn is_answered(own: &WingFacts, other: &WingFacts, t: &Tcp) -> bool {
    own.is_silent()
        && acknowledges_syn_of(other, t)
        && (other.ack_max == 0 || away(t.seq, other.ack_max) <= reach(other.window_max))
}

/// Updates the tracking state from a segment whose sequence and acknowledgement numbers are both plausible.
fn believe(own: &mut WingFacts, other: &mut WingFacts, t: &Tcp) {
    let (end, is_fin) = (t.seq.wrapping_add(t.segment_len()), t.flags & tcp_flags::FIN != 0);
    if away(t.seq, own.seq_max) > reach(other.window_max) {
        own.sent_up_to(end, is_fin, t.seq == other.ack_max);
    } else if seq_le(own.seq_max, end) {
        own.sent_up_to(end, is_fin, false);
    }
    if own.has_acked(other) && away(t.ack, own.ack_max) > reach(own.window_max) {
        (own.ack_max, own.edge_max) = (t.ack, t.ack);
    }
    own.grant(other, t);
    acknowledge_syn(other, t);
    if t.ack == other.seq_max {
        acknowledge_fin(other, t);
    }
}

/// Evaluates a segment in direction `w` while the window bounds are not enforced. Returns true if the segment
/// was plausible and its sequence numbers were adopted. An implausible segment with ACK set is recorded in
/// `claims`.
pub(super) fn weigh(
    claims: &mut Claims,
    w: usize,
    own: &mut WingFacts,
    other: &mut WingFacts,
    t: &Tcp,
) -> bool {
    if t.flags & tcp_flags::ACK == 0 {
        return false;
    }
    if t.flags & tcp_flags::FIN != 0 && t.seq == own.seq_max {
        // A FIN at exactly the expected sequence number is always accepted.
        own.bits |= fact::FIN;
        own.seq_max = t.seq.wrapping_add(t.segment_len());
    }
    if goes_on(own, other, t) {
        believe(own, other, t);
        return true;
    }
    if claims.are_of(w, own, other, t) {
        claims.settle(w, own, other, t);
        believe(own, other, t);
        return true;
    }
    claims.note(w, t);
    false
}
