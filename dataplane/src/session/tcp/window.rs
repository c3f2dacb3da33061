//! The window bounds of a tracked connection, and the conditions for enforcing them. See RFC 9293 section
//! 3.4, RFC 7323, and G. van Rooij, "Real stateful TCP packet filtering in IPFilter".

use super::{seq_le, seq_max, track_flag};
use crate::packet::{TcpHeaderFields, tcp_flags};
use crate::session::Direction;
use crate::session::record::DirectionState;

/// If only one direction is seen for this many milliseconds, the bounds that depend on the opposite direction
/// are relearned (`docs/internals/replication.md#tcp-windows-on-more-than-one-node`).
pub const RELEARN_WINDOW_BOUNDS_AFTER_MS: i32 = 5_000;

/// Minimum window, in bytes, for computing the bound on old segments. A receiver can advertise about this
/// much without window scaling.
const MIN_WINDOW_BYTES: u32 = 66_000;
/// Maximum distance over which sequence numbers are compared: a quarter of the sequence space.
const MAX_SEQ_LAG: u32 = 1 << 30;
/// Maximum number of bytes that the fragments after the first can add to a segment.
const NON_FIRST_FRAGMENTS_BYTES_MAX: u32 = 65_535;
/// Maximum window scale shift (RFC 7323 section 2.3).
const MAX_WINDOW_SCALE: u32 = 14;

impl DirectionState {
    /// Returns the window scale shift for non-SYN segments in this direction. Scaling applies only if both
    /// SYNs carried the option (RFC 7323 section 2.2). If this direction's SYN was not seen, returns the
    /// maximum so that no valid segment is dropped.
    #[inline]
    pub(super) fn window_scale(&self, other: &DirectionState) -> u32 {
        if !self.has_flags(track_flag::SYN) {
            MAX_WINDOW_SCALE
        } else if other.has_flags(track_flag::SYN) && other.window_scale_plus_1 == 0 {
            0
        } else {
            u32::from(self.window_scale_plus_1.saturating_sub(1))
        }
    }

    /// Returns true if this direction has acknowledged anything, so that `ack_max` is valid.
    #[inline]
    pub(super) fn has_sent_any_ack(&self, other: &DirectionState) -> bool {
        self.has_flags(track_flag::PICKED_UP_MIDSTREAM) || other.has_flags(track_flag::SYN_ACKED)
    }

    /// Updates `ack_max` from a valid segment.
    #[inline]
    pub(super) fn update_ack(&mut self, other: &DirectionState, ack: u32) {
        self.ack_max = if self.has_sent_any_ack(other) { seq_max(self.ack_max, ack) } else { ack };
    }

    /// Updates the acknowledgement number, the window and the right window edge from a valid non-SYN segment.
    #[inline]
    pub(super) fn update_ack_and_window(&mut self, other: &DirectionState, tcp: &TcpHeaderFields) {
        let window = u32::from(tcp.window) << self.window_scale(other);
        // A zero window still allows a one-byte probe.
        let edge = tcp.ack.wrapping_add(window.max(1));
        let edge_is_known = self.has_sent_any_ack(other)
            || (self.has_flags(track_flag::SYN) && other.has_flags(track_flag::SYN));
        self.window_right_edge = if edge_is_known { seq_max(self.window_right_edge, edge) } else { edge };
        self.window_max = self.window_max.max(window).max(1);
        self.update_ack(other, tcp.ack);
    }
}

/// Returns how far a sequence or acknowledgement number may lag behind the highest one sent. This is twice
/// the window, because a full window of data may have overtaken the segment.
#[inline]
pub(super) fn allowed_seq_lag(window: u32) -> u32 {
    window.max(MIN_WINDOW_BYTES).saturating_mul(2).min(MAX_SEQ_LAG)
}

/// Returns how many bytes the XDP program's copy of a TCP endpoint's sequence number may lag behind the
/// engine's. `receiver` is the tracking state of the other endpoint. The program accepts old numbers within
/// half of `allowed_seq_lag`, so within this lag it accepts none that the engine would drop.
#[inline]
pub fn max_fastpath_seq_lag(receiver: &DirectionState) -> u32 {
    allowed_seq_lag(receiver.window_max) / 2
}

/// Returns true if `number` is more than `max_lag` behind `newest`.
#[inline]
fn exceeds_max_seq_lag(number: u32, newest: u32, max_lag: u32) -> bool {
    // `max_lag` is at most a quarter of the sequence space, so it fits in an `i32`.
    newest.wrapping_sub(number) as i32 > max_lag as i32
}

/// Returns true if `own` may send the sequence numbers from `seq` to `end`: the segment starts at or before
/// the right window edge of `other`, and is no older than [`allowed_seq_lag`] allows.
#[inline]
pub(super) fn is_seq_in_window(own: &DirectionState, other: &DirectionState, seq: u32, end: u32) -> bool {
    seq_le(seq, other.window_right_edge)
        && !exceeds_max_seq_lag(end, own.seq_max, allowed_seq_lag(other.window_max))
}

/// Returns true if a segment from `own` is within the window. Its sequence numbers must fit, and it must
/// acknowledge neither unsent data nor data older than [`allowed_seq_lag`] allows (RFC 5961 section 5).
#[inline]
pub(super) fn is_in_window(own: &DirectionState, other: &DirectionState, tcp: &TcpHeaderFields) -> bool {
    let end = tcp.seq.wrapping_add(tcp.sequence_space_len());
    if !is_seq_in_window(own, other, tcp.seq, end) {
        return false;
    }
    if tcp.flags & tcp_flags::ACK == 0 {
        return true;
    }
    let fragment_allowance =
        if other.has_flags(track_flag::FRAGMENTED_SEGMENT_SEEN) { NON_FIRST_FRAGMENTS_BYTES_MAX } else { 0 };
    let sent = other.seq_max.wrapping_add(fragment_allowance);
    // Accept a repeat of an earlier acknowledgement, even if it covers data that this node did not see.
    let sent = if own.has_sent_any_ack(other) { seq_max(sent, own.ack_max) } else { sent };
    seq_le(tcp.ack, sent) && !exceeds_max_seq_lag(tcp.ack, other.seq_max, allowed_seq_lag(own.window_max))
}

/// Returns true if the segment's sequence number is within [`allowed_seq_lag`] of the last one in its direction.
/// This is the only bound that does not depend on the opposite direction's sequence numbers. Always true
/// until the opposite direction is seen, because no window is known before then.
#[inline]
pub(super) fn is_seq_within_allowed_lag(
    own: &DirectionState,
    other: &DirectionState,
    tcp: &TcpHeaderFields,
) -> bool {
    other.has_no_tracked_segment() || seq_distance(tcp.seq, own.seq_max) <= allowed_seq_lag(other.window_max)
}

/// Returns the absolute distance between two numbers in sequence space.
#[inline]
pub(super) fn seq_distance(a: u32, b: u32) -> u32 {
    (a.wrapping_sub(b) as i32).unsigned_abs()
}

/// Returns true if the bounds of `direction` must be learned or relearned: this node has never seen one of
/// the directions, or has seen only `direction` for more than `RELEARN_WINDOW_BOUNDS_AFTER_MS`.
///
/// `seen_ms` holds the time at which each direction was last seen, or 0 for never. The bounds do not become
/// stale while both directions are idle, because they cannot have moved.
#[inline]
pub fn are_window_bounds_stale(seen_ms: &[u32; 2], direction: Direction) -> bool {
    let one_sided_ms = seen_ms[direction].wrapping_sub(seen_ms[direction.opposite()]) as i32;
    seen_ms[0] == 0 || seen_ms[1] == 0 || one_sided_ms > RELEARN_WINDOW_BOUNDS_AFTER_MS
}
