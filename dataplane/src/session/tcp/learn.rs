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

use super::window::{RELEARN_WINDOW_BOUNDS_AFTER_MS, allowed_seq_lag, seq_distance};
use super::{
    acknowledges_syn_of, is_ack_number_for_syn_of, mark_fin_if_acknowledged, mark_syn_if_acknowledged,
    seq_le, seq_max, track_flag,
};
use crate::packet::{TcpHeaderFields, tcp_flags};
use crate::session::Direction;
use crate::session::record::DirectionState;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// The last unverified segment of each direction: a segment that did not match the known sequence numbers. It
/// is accepted once a segment in the opposite direction corroborates it. This state is never replicated.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct UnverifiedSegments {
    /// End of the segment (sequence number plus length).
    end_seq: [u32; 2],
    /// Acknowledgement number.
    ack: [u32; 2],
    /// Unscaled window, at least 1. The value 0 means that no segment is recorded.
    unscaled_window: [u16; 2],
    /// TCP header flags.
    tcp_flags_by_direction: [u16; 2],
}

impl UnverifiedSegments {
    fn record(&mut self, direction: Direction, tcp: &TcpHeaderFields) {
        let end: u32 = tcp.seq.wrapping_add(tcp.sequence_space_len());
        // A FIN stays recorded while its sender acknowledges or retransmits.
        if !self.has_fin(direction) || self.end_seq[direction].wrapping_sub(end) > allowed_seq_lag(0) {
            self.end_seq[direction] = end;
            self.tcp_flags_by_direction[direction] = tcp.flags.into();
        }
        self.ack[direction] = tcp.ack;
        self.unscaled_window[direction] = tcp.window.max(1);
    }

    pub fn has_any_fin(&self) -> bool {
        Direction::BOTH.into_iter().any(|direction| self.has_fin(direction))
    }

    fn has_fin(&self, direction: Direction) -> bool {
        self.tcp_flags_by_direction[direction] & u16::from(tcp_flags::FIN) != 0
    }

    /// Accepts each FIN whose exact end the opposite direction has acknowledged, where either the FIN or the
    /// acknowledgement is an unverified segment. The other half usually comes from a peer, whose `reported` state
    /// counts even where this node keeps its own numbers. Also accepts an unverified FIN that has turned out to be
    /// at exactly the expected sequence number.
    pub fn confirm_fins(&self, directions: &mut [DirectionState; 2], reported: Option<&[DirectionState; 2]>) {
        for direction in Direction::BOTH {
            let opposite: Direction = direction.opposite();
            let ack: u32 = reported
                .map(|it| it[opposite].ack_max)
                .filter(|ack| *ack == self.end_seq[direction])
                .unwrap_or(directions[opposite].ack_max);
            let own: &mut DirectionState = &mut directions[direction];
            if self.has_fin(direction)
                && !own.has_flags(track_flag::FIN)
                && self.end_seq[direction] == own.seq_max.wrapping_add(1)
            {
                own.record_segment_end(self.end_seq[direction], true, true);
            }
            // The verified half gives the FIN's end, and the unverified half must match it.
            let (fin_end, is_matched): (u32, bool) = match own.has_flags(track_flag::FIN) {
                true => {
                    (own.seq_max, self.segment_end(opposite).is_some() && self.ack[opposite] == own.seq_max)
                }
                false => (ack, self.has_fin(direction) && ack != 0 && self.end_seq[direction] == ack),
            };
            if is_matched {
                own.seq_max = fin_end;
                own.tcp_tracking_flags &= !track_flag::FIN_UNVERIFIED;
                own.tcp_tracking_flags |= track_flag::FIN | track_flag::FIN_ACKED;
            }
        }
    }

    /// Records a RST whose sequence number cannot be verified yet. It corroborates no other segment.
    pub(super) fn record_rst(&mut self, direction: Direction, tcp: &TcpHeaderFields) {
        if !self.has_fin(direction) {
            (self.end_seq[direction], self.unscaled_window[direction]) = (tcp.seq, 0);
            self.tcp_flags_by_direction[direction] = tcp_flags::RST.into();
        }
    }

    /// Accepts each recorded RST that a peer's report has shown to be at exactly the expected sequence number.
    /// Do not call this for every segment, which would give a forged RST many chances to match.
    pub fn confirm_rsts(&self, directions: &mut [DirectionState; 2]) {
        for direction in Direction::BOTH {
            let (seq, expected) = (
                self.end_seq[direction],
                [directions[direction].seq_max, directions[direction.opposite()].ack_max],
            );
            if self.tcp_flags_by_direction[direction] == u16::from(tcp_flags::RST)
                && seq != 0
                && expected.contains(&seq)
            {
                directions[direction].tcp_tracking_flags |= track_flag::RST;
            }
        }
    }

    /// Returns the end sequence number of the unverified segment in direction `direction`, if there is one.
    pub fn segment_end(&self, direction: Direction) -> Option<u32> {
        (self.unscaled_window[direction] != 0).then_some(self.end_seq[direction])
    }

    /// Returns true if a segment in direction `direction` corroborates the unverified segment of the opposite
    /// direction: each acknowledges what the other sends, within the tolerance that the windows allow.
    fn is_corroborated_by(
        &self,
        direction: Direction,
        own: &DirectionState,
        other: &DirectionState,
        tcp: &TcpHeaderFields,
    ) -> bool {
        let window = self.unscaled_window[direction.opposite()];
        let other_window = other.window_max.max(u32::from(window) << other.window_scale(own));
        window != 0
            && seq_distance(tcp.seq, self.ack[direction.opposite()]) <= allowed_seq_lag(other_window)
            && seq_distance(tcp.ack, self.end_seq[direction.opposite()])
                <= allowed_seq_lag(max_window_including_segment(own, other, tcp))
    }

    /// Resets the sequence numbers of both directions from this segment and the unverified segment that it
    /// corroborates, then clears both unverified segments. Each direction's `seq_max` becomes the end of its
    /// segment, or the opposite direction's acknowledgement number if that is higher. A direction that was not
    /// tracked yet is picked up midstream.
    fn adopt_corroborated_seq_numbers(
        &mut self,
        direction: Direction,
        own: &mut DirectionState,
        other: &mut DirectionState,
        tcp: &TcpHeaderFields,
    ) {
        let (end, ack, window) = (
            self.end_seq[direction.opposite()],
            self.ack[direction.opposite()],
            self.unscaled_window[direction.opposite()],
        );
        own.record_segment_end(seq_max(tcp.seq.wrapping_add(tcp.sequence_space_len()), ack), false, false);
        (own.ack_max, own.window_right_edge) = (tcp.ack, tcp.ack);
        let is_fin = self.has_fin(direction.opposite()) && seq_le(tcp.ack, end);
        other.record_segment_end(seq_max(end, tcp.ack), is_fin, false);
        let window = u32::from(window) << other.window_scale(own);
        other.window_max = other.window_max.max(window).max(1);
        (other.ack_max, other.window_right_edge) = (ack, ack.wrapping_add(window.max(1)));
        for state in [own, other].into_iter().filter(|state| state.has_no_tracked_segment()) {
            state.tcp_tracking_flags |= track_flag::PICKED_UP_MIDSTREAM;
        }
        *self = UnverifiedSegments::default();
    }
}

/// Returns the largest scaled window advertised by `own`, including the window in this segment.
fn max_window_including_segment(own: &DirectionState, other: &DirectionState, tcp: &TcpHeaderFields) -> u32 {
    own.window_max.max(u32::from(tcp.window) << own.window_scale(other))
}

/// Returns true if this node has not seen one of the directions for `RELEARN_WINDOW_BOUNDS_AFTER_MS`, so the connection may
/// have advanced through another node.
#[inline]
pub(super) fn is_either_direction_idle(seen_ms: &[u32; 2], now: u32) -> bool {
    seen_ms.iter().any(|seen| now.wrapping_sub(*seen) > RELEARN_WINDOW_BOUNDS_AFTER_MS as u32)
}

/// Returns true if both the sequence number and the acknowledgement number of a segment are close to the
/// known values. Each may match either the last value of its own direction or the value that the opposite
/// direction expects.
pub(super) fn are_seq_and_ack_plausible(
    own: &DirectionState,
    other: &DirectionState,
    tcp: &TcpHeaderFields,
) -> bool {
    let seq_is_near = |known| seq_distance(tcp.seq, known) <= allowed_seq_lag(other.window_max);
    let ack_is_near = |known| seq_distance(tcp.ack, known) <= allowed_seq_lag(own.window_max);
    // No flag records a client's acknowledgements if the SYN-ACK was never tracked.
    let has_acked = |sender: &DirectionState, receiver: &DirectionState| {
        sender.has_sent_any_ack(receiver)
            || sender.ack_max != 0 && receiver.has_flags(track_flag::PICKED_UP_MIDSTREAM)
    };
    let (own_has_acked, other_has_acked) =
        (has_acked(own, other), !other.has_no_tracked_segment() && has_acked(other, own));
    let nothing_known = other.has_no_tracked_segment() && !own_has_acked;
    (seq_is_near(own.seq_max) || (other_has_acked && seq_is_near(other.ack_max)))
        && (nothing_known
            || (!other.has_no_tracked_segment() && ack_is_near(other.seq_max))
            || (own_has_acked && ack_is_near(own.ack_max)))
}

/// Returns true if the segment is no further from the known numbers than the bytes that peers reported forwarding in
/// each direction can explain.
pub fn is_explained_by_peer_bytes(
    directions: &[DirectionState; 2],
    direction: Direction,
    tcp: &TcpHeaderFields,
    peer_bytes: [u64; 2],
) -> bool {
    // A peer reports whenever its count doubles, and its latest report may be in flight.
    let is_within_reach = |number: u32, sender: Direction| {
        let lag: u32 = allowed_seq_lag(directions[sender.opposite()].window_max);
        u64::from(seq_distance(number, directions[sender].seq_max).saturating_sub(lag))
            <= peer_bytes[sender].saturating_mul(4)
    };
    is_within_reach(tcp.seq, direction)
        && (tcp.flags & tcp_flags::ACK == 0 || is_within_reach(tcp.ack, direction.opposite()))
}

/// Returns true if the segment may take a direction's count of `bytes` past a power of two that is large enough to
/// matter to `is_explained_by_peer_bytes`.
pub fn doubles_byte_count(bytes: u64, tcp: &TcpHeaderFields) -> bool {
    const HEADER_BYTES_MAX: u64 = 120;
    let after: u64 = bytes + u64::from(tcp.sequence_space_len()) + HEADER_BYTES_MAX;
    after > u64::from(u16::MAX) && after.leading_zeros() < bytes.leading_zeros()
}

/// Returns true if this segment, the first seen in its direction, shows that the opposite SYN was answered
/// through another node.
///
/// The segment, which is not a SYN, must acknowledge that SYN. An endpoint does this when its connection is
/// established (RFC 9293 section 3.10.7) or its client has a valid Fast Open cookie (RFC 7413). If the
/// opposite direction has acknowledged anything, the sequence number must also be close to that
/// acknowledgement.
fn is_syn_answered_via_peer(other: &DirectionState, tcp: &TcpHeaderFields) -> bool {
    acknowledges_syn_of(other, tcp)
        && (other.ack_max == 0 || seq_distance(tcp.seq, other.ack_max) <= allowed_seq_lag(other.window_max))
}

/// Starts to track a direction midstream, because `tcp.syn_check` is off or its SYN-ACK passed through
/// another node.
pub(super) fn pick_up_midstream(own: &mut DirectionState, other: &DirectionState, tcp: &TcpHeaderFields) {
    // The opposite direction's acknowledgement number is the only reference for validating a FIN.
    let exact = !other.has_no_tracked_segment() && tcp.seq == other.ack_max;
    let is_fin = exact && tcp.flags & tcp_flags::FIN != 0;
    own.record_segment_end(tcp.seq.wrapping_add(tcp.sequence_space_len()), is_fin, true);
    own.update_ack_and_window(other, tcp);
    own.tcp_tracking_flags |= track_flag::PICKED_UP_MIDSTREAM;
}

/// Evaluates an ACK segment in an untracked direction of a connection whose SYN-ACK this node has not seen.
/// Returns true if the direction is now tracked. Otherwise, records the segment in `unverified`.
///
/// If the node that forwarded the handshake crashed after replicating only the SYN, the segment may acknowledge
/// data that this node knows nothing about. The two directions must then corroborate each other.
pub(super) fn try_pick_up_after_syn(
    unverified: &mut UnverifiedSegments,
    direction: Direction,
    own: &mut DirectionState,
    other: &mut DirectionState,
    tcp: &TcpHeaderFields,
) -> bool {
    if is_syn_answered_via_peer(other, tcp) {
        pick_up_midstream(own, other, tcp);
    } else if unverified.is_corroborated_by(direction, own, other, tcp) {
        unverified.adopt_corroborated_seq_numbers(direction, own, other, tcp);
    } else {
        unverified.record(direction, tcp);
        return false;
    }
    apply_plausible_segment(own, other, tcp);
    true
}

/// Updates the tracking state from a segment whose sequence and acknowledgement numbers are both plausible.
fn apply_plausible_segment(own: &mut DirectionState, other: &mut DirectionState, tcp: &TcpHeaderFields) {
    let (end, is_fin) = (tcp.seq.wrapping_add(tcp.sequence_space_len()), tcp.flags & tcp_flags::FIN != 0);
    if seq_distance(tcp.seq, own.seq_max) > allowed_seq_lag(other.window_max) {
        own.record_segment_end(end, is_fin, tcp.seq == other.ack_max);
    } else if seq_le(own.seq_max, end) {
        own.record_segment_end(end, is_fin, false);
    }
    if own.has_sent_any_ack(other) && seq_distance(tcp.ack, own.ack_max) > allowed_seq_lag(own.window_max) {
        (own.ack_max, own.window_right_edge) = (tcp.ack, tcp.ack);
    }
    own.update_ack_and_window(other, tcp);
    mark_syn_if_acknowledged(other, tcp);
    // An earlier acknowledgement may have covered data that only this segment shows to have been sent.
    if other.ack_max != 0 && is_ack_number_for_syn_of(own, other.ack_max) {
        own.tcp_tracking_flags |= track_flag::SYN_ACKED;
    }
    if tcp.ack == other.seq_max {
        mark_fin_if_acknowledged(other, tcp);
    }
}

/// Evaluates a segment in `direction` while the window bounds are not enforced. Returns true if the segment
/// was plausible and its sequence numbers were adopted. An implausible segment with ACK set is recorded in
/// `unverified`.
pub(super) fn try_learn_from_segment(
    unverified: &mut UnverifiedSegments,
    direction: Direction,
    own: &mut DirectionState,
    other: &mut DirectionState,
    tcp: &TcpHeaderFields,
) -> bool {
    if tcp.flags & tcp_flags::ACK == 0 {
        return false;
    }
    if tcp.flags & tcp_flags::FIN != 0 && tcp.seq == own.seq_max {
        // A FIN at exactly the expected sequence number is always accepted. So is its acknowledgement
        // number, which may be the only evidence of how far the opposite direction has advanced.
        if !are_seq_and_ack_plausible(own, other, tcp) {
            (own.ack_max, own.window_right_edge) = (tcp.ack, tcp.ack);
        }
        own.tcp_tracking_flags |= track_flag::FIN;
        own.seq_max = tcp.seq.wrapping_add(tcp.sequence_space_len());
    }
    let is_plausible: bool = are_seq_and_ack_plausible(own, other, tcp);
    // An untracked direction needs the corroboration even if this segment is plausible by itself.
    let needs_corroboration: bool = !is_plausible || other.has_no_tracked_segment();
    if needs_corroboration && unverified.is_corroborated_by(direction, own, other, tcp) {
        unverified.adopt_corroborated_seq_numbers(direction, own, other, tcp);
    } else if !is_plausible {
        unverified.record(direction, tcp);
        return false;
    }
    apply_plausible_segment(own, other, tcp);
    true
}
