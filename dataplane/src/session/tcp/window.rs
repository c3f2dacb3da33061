//! The window bounds of a tracked connection, and the conditions for enforcing them. See RFC 9293 section
//! 3.4, RFC 7323, and G. van Rooij, "Real stateful TCP packet filtering in IPFilter".

use super::{fact, seq_le, seq_max};
use crate::packet::{Tcp, tcp_flags};
use crate::session::record::WingFacts;

/// If only one direction is seen for this many milliseconds, the bounds that depend on the opposite direction
/// are relearned (`docs/internals/replication.md#tcp-windows-on-more-than-one-node`).
pub const LEARN_AFTER_MS: i32 = 5_000;

/// Minimum window, in bytes, for computing the bound on old segments. A receiver can advertise about this
/// much without window scaling.
const WINDOW_MIN: u32 = 66_000;
/// Maximum distance over which sequence numbers are compared: a quarter of the sequence space.
const REACH_MAX: u32 = 1 << 30;
/// Maximum number of bytes that the fragments after the first can add to a segment.
const FRAGMENTS_MAX: u32 = 65_535;
/// Maximum window scale shift (RFC 7323 section 2.3).
const SHIFT_MAX: u32 = 14;

impl WingFacts {
    /// Returns the window scale shift for non-SYN segments in this direction. Scaling applies only if both
    /// SYNs carried the option (RFC 7323 section 2.2). If this direction's SYN was not seen, returns the
    /// maximum so that no valid segment is dropped.
    #[inline]
    pub(super) fn shift(&self, other: &WingFacts) -> u32 {
        if !self.has(fact::SYN) {
            SHIFT_MAX
        } else if other.has(fact::SYN) && other.scale_plus_1 == 0 {
            0
        } else {
            u32::from(self.scale_plus_1.saturating_sub(1))
        }
    }

    /// Returns true if this direction has acknowledged anything, so that `ack_max` is valid.
    #[inline]
    pub(super) fn has_acked(&self, other: &WingFacts) -> bool {
        self.has(fact::MID) || other.has(fact::SYN_ACKED)
    }

    /// Updates `ack_max` from a valid segment.
    #[inline]
    pub(super) fn acknowledge(&mut self, other: &WingFacts, ack: u32) {
        self.ack_max = if self.has_acked(other) { seq_max(self.ack_max, ack) } else { ack };
    }

    /// Updates the acknowledgement number, the window and the right window edge from a valid non-SYN segment.
    #[inline]
    pub(super) fn grant(&mut self, other: &WingFacts, t: &Tcp) {
        let window = u32::from(t.window) << self.shift(other);
        // A zero window still allows a one-byte probe.
        let edge = t.ack.wrapping_add(window.max(1));
        let known = self.has_acked(other) || (self.has(fact::SYN) && other.has(fact::SYN));
        self.edge_max = if known { seq_max(self.edge_max, edge) } else { edge };
        self.window_max = self.window_max.max(window).max(1);
        self.acknowledge(other, t.ack);
    }
}

/// Returns how far a sequence or acknowledgement number may lag behind the highest one sent. This is twice
/// the window, because a full window of data may have overtaken the segment.
#[inline]
pub(super) fn reach(window: u32) -> u32 {
    window.max(WINDOW_MIN).saturating_mul(2).min(REACH_MAX)
}

/// Returns how many bytes the XDP program's copy of a TCP endpoint's sequence number may lag behind the
/// engine's. `receiver` is the tracking state of the other endpoint. The program accepts old numbers within
/// half of [`reach`], so within this lag it accepts none that the engine would drop.
#[inline]
pub fn max_fast_path_lag(receiver: &WingFacts) -> u32 {
    reach(receiver.window_max) / 2
}

/// Returns true if `number` is more than `reach` behind `newest`.
#[inline]
fn is_behind(number: u32, newest: u32, reach: u32) -> bool {
    // `reach` is at most a quarter of the sequence space, so it fits in an `i32`.
    newest.wrapping_sub(number) as i32 > reach as i32
}

/// Returns true if `own` may send the sequence numbers from `seq` to `end`: the segment starts at or before
/// the right window edge of `other`, and is no older than [`reach`] allows.
#[inline]
pub(super) fn sequence_fits(own: &WingFacts, other: &WingFacts, seq: u32, end: u32) -> bool {
    seq_le(seq, other.edge_max) && !is_behind(end, own.seq_max, reach(other.window_max))
}

/// Returns true if a segment from `own` is within the window. Its sequence numbers must fit, and it must
/// acknowledge neither unsent data nor data older than [`reach`] allows (RFC 5961 section 5).
#[inline]
pub(super) fn is_inside(own: &WingFacts, other: &WingFacts, t: &Tcp) -> bool {
    let end = t.seq.wrapping_add(t.segment_len());
    if !sequence_fits(own, other, t.seq, end) {
        return false;
    }
    if t.flags & tcp_flags::ACK == 0 {
        return true;
    }
    let unseen = if other.has(fact::FRAGMENTED) { FRAGMENTS_MAX } else { 0 };
    let sent = other.seq_max.wrapping_add(unseen);
    // Accept a repeat of an earlier acknowledgement, even if it covers data that this node did not see.
    let sent = if own.has_acked(other) { seq_max(sent, own.ack_max) } else { sent };
    seq_le(t.ack, sent) && !is_behind(t.ack, other.seq_max, reach(own.window_max))
}

/// Returns true if the segment's sequence number is within [`reach`] of the last one in its direction. This
/// is the only bound that does not depend on the opposite direction's sequence numbers. Always true until the
/// opposite direction is seen, because no window is known before then.
#[inline]
pub(super) fn is_near(own: &WingFacts, other: &WingFacts, t: &Tcp) -> bool {
    other.is_silent() || away(t.seq, own.seq_max) <= reach(other.window_max)
}

/// Returns the absolute distance between two numbers in sequence space.
#[inline]
pub(super) fn away(a: u32, b: u32) -> u32 {
    (a.wrapping_sub(b) as i32).unsigned_abs()
}

/// Returns true if the bounds of direction `w` must be learned or relearned: this node has never seen one of
/// the directions, or has seen only `w` for more than `LEARN_AFTER_MS`.
///
/// `seen_ms` holds the time at which each direction was last seen, or 0 for never. The bounds do not become
/// stale while both directions are idle, because they cannot have moved.
#[inline]
pub(super) fn is_stale(seen_ms: &[u32; 2], w: usize) -> bool {
    let alone = seen_ms[w].wrapping_sub(seen_ms[1 - w]) as i32;
    seen_ms[0] == 0 || seen_ms[1] == 0 || alone > LEARN_AFTER_MS
}
