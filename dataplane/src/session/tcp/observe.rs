//! Validates a TCP segment and applies it to the tracking state of its connection.

use super::learn::{
    UnverifiedSegments, are_seq_and_ack_plausible, is_either_direction_idle, pick_up_midstream,
    try_learn_from_segment, try_pick_up_after_syn,
};
use super::reset::is_rst_seq_not_stale;
use super::window::{
    RELEARN_WINDOW_BOUNDS_AFTER_MS, are_window_bounds_stale, is_in_window, is_seq_in_window,
    is_seq_within_allowed_lag,
};
use super::{
    acknowledges_syn_of, derive_state, is_in_tcp_handshake, mark_fin_if_acknowledged,
    mark_syn_if_acknowledged, seq_le, seq_max, track_flag,
};
use crate::packet::{TcpHeaderFields, tcp_flags};
use crate::session::record::DirectionState;
use crate::session::{Direction, State};

/// The result of tracking a segment. Only `Accepted` and `Learned` change the tracking state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TrackingResult {
    /// The segment is valid and was applied to the tracking state.
    Accepted,
    /// A window bound was not enforced, because this node has not seen one direction recently or at all, or
    /// because the connection may have advanced through another node. The segment may have updated the
    /// tracking state. Only a FIN at exactly the expected sequence number, or one that the other endpoint
    /// acknowledges, counts towards closing the session
    /// (`docs/internals/replication.md#tcp-windows-on-more-than-one-node`).
    Learned,
    /// The segment changes nothing, but is forwarded so that the endpoint can respond. Examples are a SYN on
    /// an established connection, an in-window RST with an inexact sequence number (RFC 5961 sections 3 and
    /// 4), and an ACK instead of a SYN-ACK (RFC 9293 section 3.5.1).
    Ignored,
    /// The segment is outside the window (J7 `tcp.sequence_check`).
    OutOfWindow,
    /// The segment is a RST that is outside the window or does not acknowledge the tracked SYN (J7
    /// `tcp.rst_sequence_check`).
    RstOutOfWindow,
    /// The segment is a SYN that opens a new connection with the same tuple (J6).
    NewConnection,
}

/// The tracking state of a connection, borrowed to process one segment.
#[derive(Debug)]
pub struct ConnectionTracker<'a> {
    /// Tracking state of the original (0) and reply (1) direction.
    pub directions: &'a mut [DirectionState; 2],
    /// The time ([`crate::time::Now::wrapping_ms_u32`]) at which this node last saw each direction, or 0 if it never did
    /// or a peer has seen that direction since.
    pub last_seen_locally_ms: &'a mut [u32; 2],
    /// The unverified segments of a connection that may also pass through other nodes. `None` if the session
    /// is not replicated.
    pub unverified_segments: Option<&'a mut UnverifiedSegments>,
    /// Output: set when this node starts to track a direction's sequence numbers itself again. The caller
    /// must notify the peers.
    pub resumed_local_seq_tracking: bool,
}

impl ConnectionTracker<'_> {
    /// Validates a segment in direction `direction` (0 original, 1 reply) and updates the tracking state.
    ///
    /// `fragmented` is true for the first fragment of a longer segment. Such a segment is validated as usual,
    /// but its SYN, FIN and RST flags have no effect, because its checksum is not verified and its length is
    /// unknown.
    #[inline]
    pub fn observe_segment(
        &mut self,
        direction: Direction,
        tcp: &TcpHeaderFields,
        now_ms32: u32,
        fragmented: bool,
    ) -> TrackingResult {
        if !fragmented {
            return self.observe_unfragmented(direction, tcp, now_ms32);
        }
        if tcp.flags & (tcp_flags::SYN | tcp_flags::RST) != 0 {
            let (mut directions, mut seen_ms) = (*self.directions, *self.last_seen_locally_ms);
            let mut unverified = self.unverified_segments.as_deref().copied();
            let mut scratch = ConnectionTracker {
                directions: &mut directions,
                last_seen_locally_ms: &mut seen_ms,
                unverified_segments: unverified.as_mut(),
                resumed_local_seq_tracking: false,
            };
            return match scratch.observe_unfragmented(direction, tcp, now_ms32) {
                out_of_window @ (TrackingResult::OutOfWindow | TrackingResult::RstOutOfWindow) => {
                    out_of_window
                }
                _ => TrackingResult::Ignored,
            };
        }
        let without_fin = TcpHeaderFields { flags: tcp.flags & !tcp_flags::FIN, ..*tcp };
        let result = self.observe_unfragmented(direction, &without_fin, now_ms32);
        if matches!(result, TrackingResult::Accepted | TrackingResult::Learned) {
            self.directions[direction].tcp_tracking_flags |= track_flag::FRAGMENTED_SEGMENT_SEEN;
        }
        result
    }

    #[inline]
    fn observe_unfragmented(
        &mut self,
        direction: Direction,
        tcp: &TcpHeaderFields,
        now_ms32: u32,
    ) -> TrackingResult {
        // In `last_seen_locally_ms`, 0 is reserved for "never".
        let now = now_ms32.max(1);
        let stale = are_window_bounds_stale(self.last_seen_locally_ms, direction);
        let was_unseen = self.directions[direction].has_no_tracked_segment();
        let result = if tcp.flags & (tcp_flags::RST | tcp_flags::SYN) == 0 {
            self.observe_data_or_ack(direction, tcp, now, stale)
        } else if tcp.flags & tcp_flags::RST != 0 {
            let bounds_uncertain = stale
                || (self.unverified_segments.is_some()
                    && is_either_direction_idle(self.last_seen_locally_ms, now));
            let (own, other) = own_and_other_direction(self.directions, direction);
            let result: TrackingResult = observe_rst(own, other, tcp, stale, bounds_uncertain);
            if result == TrackingResult::Ignored
                && bounds_uncertain
                && tcp.seq != other.ack_max
                && let Some(unverified) = &mut self.unverified_segments
            {
                unverified.record_rst(direction, tcp);
            }
            result
        } else {
            let state =
                derive_state(self.directions[0].tcp_tracking_flags, self.directions[1].tcp_tracking_flags);
            let past_handshake = !is_in_tcp_handshake(
                self.directions[0].tcp_tracking_flags,
                self.directions[1].tcp_tracking_flags,
            );
            let (own, other) = own_and_other_direction(self.directions, direction);
            observe_syn(state, past_handshake, own, other, direction, tcp)
        };
        if result == TrackingResult::Learned && was_unseen && self.last_seen_locally_ms[direction] == 0 {
            self.last_seen_locally_ms[direction] = now;
        }
        if result == TrackingResult::Accepted && !self.directions[direction].has_no_tracked_segment() {
            let idle = || {
                now.wrapping_sub(self.last_seen_locally_ms[direction]) as i32 > RELEARN_WINDOW_BOUNDS_AFTER_MS
            };
            if !stale && self.unverified_segments.is_none() && idle() {
                // This direction was idle, the session is not replicated, and the segment was within bounds
                // that are not stale. Mark the opposite direction as seen too, so that the pause does not
                // make them stale.
                self.last_seen_locally_ms[direction.opposite()] = now;
            }
            self.last_seen_locally_ms[direction] = now;
        }
        result
    }

    /// Handles a segment with neither SYN nor RST set.
    #[inline]
    fn observe_data_or_ack(
        &mut self,
        direction: Direction,
        tcp: &TcpHeaderFields,
        now: u32,
        stale: bool,
    ) -> TrackingResult {
        let (own, other) = own_and_other_direction(self.directions, direction);
        if own.has_no_tracked_segment() {
            if tcp.flags & tcp_flags::ACK == 0 {
                return TrackingResult::Ignored;
            }
            if !other.has_flags(track_flag::SYN) {
                pick_up_midstream(own, other, tcp);
                return TrackingResult::Learned;
            }
            // A non-SYN segment in response to a SYN proves nothing, unless the SYN-ACK may have passed
            // through another node.
            let is_picked_up: bool = self
                .unverified_segments
                .as_deref_mut()
                .is_some_and(|unverified| try_pick_up_after_syn(unverified, direction, own, other, tcp));
            return if is_picked_up { TrackingResult::Learned } else { TrackingResult::Ignored };
        }
        if stale {
            if self.unverified_segments.is_some() {
                return self.relearn_replicated_seq_numbers(direction, tcp, now);
            }
            if is_seq_within_allowed_lag(own, other, tcp) {
                apply_unchecked_segment(own, other, tcp);
                self.last_seen_locally_ms[direction] = now;
            }
            return TrackingResult::Learned;
        }
        if !is_in_window(own, other, tcp) {
            return self.observe_out_of_window(direction, tcp, now);
        }
        apply_in_window_segment(own, other, tcp);
        TrackingResult::Accepted
    }

    /// Handles a segment without SYN or RST that is outside the known window bounds.
    #[cold]
    fn observe_out_of_window(
        &mut self,
        direction: Direction,
        tcp: &TcpHeaderFields,
        now: u32,
    ) -> TrackingResult {
        let (own, other) = own_and_other_direction(self.directions, direction);
        if self.unverified_segments.is_none() {
            // Record that this direction is still active. If the opposite direction remains absent, the
            // bounds become stale and are relearned.
            if is_seq_within_allowed_lag(own, other, tcp) {
                self.last_seen_locally_ms[direction] = now;
            }
            return TrackingResult::OutOfWindow;
        }
        // The opposite direction may have sent data and window updates through other nodes.
        if is_either_direction_idle(self.last_seen_locally_ms, now)
            || are_seq_and_ack_plausible(own, other, tcp)
        {
            return self.relearn_replicated_seq_numbers(direction, tcp, now);
        }
        TrackingResult::OutOfWindow
    }

    /// Handles a segment without SYN or RST when the connection may have advanced through other nodes, so
    /// that its current sequence numbers are unknown.
    #[cold]
    fn relearn_replicated_seq_numbers(
        &mut self,
        direction: Direction,
        tcp: &TcpHeaderFields,
        now: u32,
    ) -> TrackingResult {
        let (own, other) = own_and_other_direction(self.directions, direction);
        if let Some(unverified) = self.unverified_segments.as_deref_mut()
            && try_learn_from_segment(unverified, direction, own, other, tcp)
        {
            unverified.confirm_fins(self.directions, None);
            self.resumed_local_seq_tracking |= self.last_seen_locally_ms[direction] == 0;
            self.last_seen_locally_ms[direction] = now;
        }
        TrackingResult::Learned
    }
}

#[inline]
fn own_and_other_direction(
    directions: &mut [DirectionState; 2],
    direction: Direction,
) -> (&mut DirectionState, &mut DirectionState) {
    let [original, reply] = directions;
    if direction == Direction::Original { (original, reply) } else { (reply, original) }
}

/// Applies a segment that is close to the last one in its direction while the bounds are not enforced. The
/// segment advances its own direction, but is no evidence for the sequence numbers of the opposite direction.
fn apply_unchecked_segment(own: &mut DirectionState, other: &mut DirectionState, tcp: &TcpHeaderFields) {
    let end = tcp.seq.wrapping_add(tcp.sequence_space_len());
    if seq_le(own.seq_max, end) {
        let is_fin = tcp.seq == own.seq_max && tcp.flags & tcp_flags::FIN != 0;
        own.record_segment_end(end, is_fin, true);
    }
    if tcp.flags & tcp_flags::ACK != 0 {
        own.update_ack_and_window(other, tcp);
        mark_syn_if_acknowledged(other, tcp);
    }
}

/// Applies an in-window segment to the tracking state.
#[inline]
fn apply_in_window_segment(own: &mut DirectionState, other: &mut DirectionState, tcp: &TcpHeaderFields) {
    let end = tcp.seq.wrapping_add(tcp.sequence_space_len());
    // No data follows a FIN, so a FIN that ends before `seq_max` is forged and is ignored.
    if seq_le(own.seq_max, end) {
        own.record_segment_end(end, tcp.flags & tcp_flags::FIN != 0, true);
    }
    if tcp.flags & tcp_flags::ACK != 0 {
        own.update_ack_and_window(other, tcp);
        mark_syn_if_acknowledged(other, tcp);
        mark_fin_if_acknowledged(other, tcp);
    }
}

/// Handles a RST. It is accepted only at exactly the expected sequence number or, in response to a SYN, if it
/// acknowledges that SYN (RFC 9293 section 3.10.7.3, RFC 5961 section 3.2).
///
/// `stale` is true if this node has not seen one direction for too long. `bounds_uncertain` is true in that
/// case, and also if the connection may have advanced through another node.
fn observe_rst(
    own: &mut DirectionState,
    other: &DirectionState,
    tcp: &TcpHeaderFields,
    stale: bool,
    bounds_uncertain: bool,
) -> TrackingResult {
    if own.has_no_tracked_segment() && other.has_flags(track_flag::SYN) {
        if !acknowledges_syn_of(other, tcp) {
            return TrackingResult::RstOutOfWindow;
        }
        own.tcp_tracking_flags |= track_flag::RST;
        return TrackingResult::Accepted;
    }
    let matches_sent = !own.has_no_tracked_segment() && tcp.seq == own.seq_max;
    // While the bounds are being relearned, the opposite direction's acknowledgement number may be out of
    // date and cannot validate the RST.
    let matches_acked =
        (own.has_no_tracked_segment() || !stale) && other.has_sent_any_ack(own) && tcp.seq == other.ack_max;
    if matches_sent || matches_acked {
        own.tcp_tracking_flags |= track_flag::RST;
        TrackingResult::Accepted
    } else if bounds_uncertain
        || (is_seq_in_window(own, other, tcp.seq, tcp.seq) && is_rst_seq_not_stale(own, other, tcp.seq))
    {
        TrackingResult::Ignored
    } else {
        TrackingResult::RstOutOfWindow
    }
}

/// Handles a SYN or SYN-ACK. `past_handshake` is true if no handshake is in progress.
fn observe_syn(
    state: State,
    past_handshake: bool,
    own: &mut DirectionState,
    other: &mut DirectionState,
    direction: Direction,
    tcp: &TcpHeaderFields,
) -> TrackingResult {
    let has_ack = tcp.flags & tcp_flags::ACK != 0;
    let is_retransmission = own.has_flags(track_flag::SYN) && own.isn == tcp.seq;
    if !has_ack {
        let unanswered = state == State::SynSent
            && direction == Direction::Original
            && !own.has_no_tracked_segment()
            && !is_retransmission;
        let stray = own.has_no_tracked_segment()
            && !other.has_flags(track_flag::SYN)
            && !other.has_no_tracked_segment();
        if state.is_closing() || unanswered || stray {
            return TrackingResult::NewConnection;
        }
    }
    if past_handshake {
        return TrackingResult::Ignored;
    }
    if has_ack && own.has_no_tracked_segment() && other.has_no_tracked_segment() {
        // A SYN-ACK for a SYN that this node did not see (`tcp.syn_check` off).
        pick_up_midstream(own, other, tcp);
        return TrackingResult::Learned;
    }
    if has_ack && !acknowledges_syn_of(other, tcp) {
        return if own.has_no_tracked_segment() {
            TrackingResult::OutOfWindow
        } else {
            TrackingResult::Ignored
        };
    }
    if is_retransmission {
        own.seq_max = seq_max(own.seq_max, tcp.seq.wrapping_add(tcp.sequence_space_len()));
        if has_ack {
            own.update_ack(other, tcp.ack);
            other.tcp_tracking_flags |= track_flag::SYN_ACKED;
        }
        return TrackingResult::Accepted;
    }
    // A server that keeps no state for its first SYN-ACK may send another with a different ISN, such as a SYN
    // cookie from the next minute. The client uses whichever arrives. Once the client has acknowledged one,
    // the ISN is final.
    let isn_is_final = !own.has_no_tracked_segment() && (!has_ack || own.has_flags(track_flag::SYN_ACKED));
    if isn_is_final {
        return TrackingResult::Ignored;
    }
    apply_syn(own, other, tcp, has_ack);
    TrackingResult::Accepted
}

fn apply_syn(own: &mut DirectionState, other: &mut DirectionState, tcp: &TcpHeaderFields, has_ack: bool) {
    // A SYN's window is never scaled (RFC 7323 section 2.2).
    let window = u32::from(tcp.window).max(1);
    own.tcp_tracking_flags |= track_flag::SYN;
    own.isn = tcp.seq;
    own.seq_max = tcp.seq.wrapping_add(tcp.sequence_space_len());
    own.mss = tcp.mss.unwrap_or(0);
    own.window_scale_plus_1 = tcp.window_scale.map_or(0, |s| s + 1);
    own.window_max = window;
    if has_ack {
        other.tcp_tracking_flags |= track_flag::SYN_ACKED;
        own.ack_max = tcp.ack;
        own.window_right_edge = tcp.ack.wrapping_add(window);
    } else if other.has_flags(track_flag::SYN) {
        // Simultaneous open.
        own.window_right_edge = other.isn.wrapping_add(1).wrapping_add(window);
    }
    if other.has_flags(track_flag::SYN) && !own.has_flags(track_flag::SYN_ACKED) {
        // The opposite direction advertised its window before this ISN was known, so compute its right edge
        // now.
        other.window_right_edge = tcp.seq.wrapping_add(1).wrapping_add(other.window_max);
    }
}
