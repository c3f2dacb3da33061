//! TCP connection tracking.
//!
//! Segments update the tracking state of their direction ([`DirectionState`]). That state is monotonic, and
//! merges with another node's by bitwise OR and by maximum in sequence space
//! (`docs/internals/replication.md`). The connection state is a pure function of both directions' flags, so
//! no coordination is needed when one node sees the SYN and another the SYN-ACK.
//!
//! There are three steps, each with an exhaustive test:
//!
//! 1. [`ConnectionTracker::observe_segment`] applies a segment to the tracking state.
//! 2. [`derive_state`] computes the connection state from the tracking flags.
//! 3. [`timeout_rule_for`] selects the timeout for the connection state.

mod fastpath;
mod learn;
mod observe;
mod peer_state;
mod reset;
mod window;

pub use fastpath::{apply_fastpath_phase, fastpath_phase, fastpath_window_scales, phase};
pub use learn::{UnverifiedSegments, doubles_byte_count, is_explained_by_peer_bytes};
pub use observe::{ConnectionTracker, TrackingResult};
pub use peer_state::{PeerTcpState, merge_peer_state};
pub use reset::rst_seq_and_ack;
pub use window::{RELEARN_WINDOW_BOUNDS_AFTER_MS, are_window_bounds_stale, max_fastpath_seq_lag};

use super::record::DirectionState;
use super::{Direction, State};
use crate::packet::{TcpHeaderFields, tcp_flags};

/// The tracking flags of one direction.
pub mod track_flag {
    /// A SYN was sent in this direction.
    pub const SYN: u8 = 1;
    /// The opposite direction acknowledged the SYN.
    pub const SYN_ACKED: u8 = 2;
    /// A FIN was sent in this direction.
    pub const FIN: u8 = 4;
    /// The opposite direction acknowledged the FIN.
    pub const FIN_ACKED: u8 = 8;
    /// A valid RST was sent in this direction: it had exactly the expected sequence number, or acknowledged
    /// the opposite direction's SYN.
    pub const RST: u8 = 16;
    /// This direction was picked up midstream, because `tcp.syn_check` is off or its SYN-ACK passed through
    /// another node. For protocols other than TCP, the flag means that the direction has been seen.
    pub const PICKED_UP_MIDSTREAM: u8 = 32;
    /// Mask of the flags from which the connection state is derived.
    pub const CONNECTION_STATE_FLAGS_MASK: u8 = 63;
    /// A segment in this direction was fragmented. The first fragment does not reveal where the segment ends.
    pub const FRAGMENTED_SEGMENT_SEEN: u8 = 64;
    /// An unverified FIN that ends at `seq_max` was seen in this direction. It takes effect once the opposite
    /// direction acknowledges it. This flag is never replicated.
    pub const FIN_UNVERIFIED: u8 = 128;
}

/// Returns true if `a <= b` in sequence space (RFC 9293 section 3.4).
#[inline]
pub fn seq_le(a: u32, b: u32) -> bool {
    (b.wrapping_sub(a) as i32) >= 0
}

/// Returns the later of two sequence numbers.
#[inline]
pub fn seq_max(a: u32, b: u32) -> u32 {
    if seq_le(a, b) { b } else { a }
}

/// Returns the later of two sequence numbers, treating 0 as unknown. A replica that has seen no
/// acknowledgement in a direction must not override one that has.
fn seq_max_ignoring_zero(a: u32, b: u32) -> u32 {
    if a == 0 || b == 0 { a | b } else { seq_max(a, b) }
}

/// Sets `SYN_ACKED` on `other` if the segment acknowledges its SYN.
#[inline]
fn mark_syn_if_acknowledged(other: &mut DirectionState, tcp: &TcpHeaderFields) {
    if !other.has_flags(track_flag::SYN_ACKED) && acknowledges_syn_of(other, tcp) {
        other.tcp_tracking_flags |= track_flag::SYN_ACKED;
    }
}

/// Call this after a segment of the initiator if the replies are known to bypass the firewall. The responder is taken to
/// open and close its direction together with the initiator.
pub fn assume_unseen_responder([original, reply]: &mut [DirectionState; 2]) {
    if reply.has_no_tracked_segment() {
        (reply.seq_max, reply.ack_max, reply.window_right_edge) =
            (original.ack_max, original.seq_max, original.seq_max);
    }
    if !reply.has_flags(track_flag::SYN) {
        reply.tcp_tracking_flags |=
            original.tcp_tracking_flags & (track_flag::PICKED_UP_MIDSTREAM | track_flag::FIN);
    }
}

/// Call this when the initiator has sent an ACK. If the replies bypass the firewall, the connection then continues as
/// if it had been picked up midstream, and no longer counts as an unfinished handshake.
pub fn end_one_sided_handshake([original, reply]: &mut [DirectionState; 2]) {
    if reply.has_no_tracked_segment() {
        original.tcp_tracking_flags |= track_flag::PICKED_UP_MIDSTREAM;
    }
}

/// Sets `FIN_ACKED` on `other` if the segment acknowledges its FIN. No data follows a FIN, so an
/// acknowledgement of exactly its end also confirms an unverified FIN.
#[inline]
fn mark_fin_if_acknowledged(other: &mut DirectionState, tcp: &TcpHeaderFields) {
    let fin_flags = other.tcp_tracking_flags & (track_flag::FIN | track_flag::FIN_UNVERIFIED);
    if fin_flags == 0 {
        return;
    }
    let fin_end = other.seq_max;
    // Injected bug that the fuzz target must find: acknowledging the byte before the FIN counts as
    // acknowledging the FIN.
    #[cfg(all(feature = "injected-transition", fuzzing))]
    let fin_end = fin_end.wrapping_sub(1);
    if tcp.ack == fin_end || (fin_flags & track_flag::FIN != 0 && seq_le(fin_end, tcp.ack)) {
        other.tcp_tracking_flags =
            other.tcp_tracking_flags & !track_flag::FIN_UNVERIFIED | track_flag::FIN | track_flag::FIN_ACKED;
    }
}

/// Returns true if the segment acknowledges the SYN of `other`, with or without data that the SYN carried
/// (RFC 7413).
fn acknowledges_syn_of(other: &DirectionState, tcp: &TcpHeaderFields) -> bool {
    tcp.flags & tcp_flags::ACK != 0 && is_ack_number_for_syn_of(other, tcp.ack)
}

/// Returns true if `ack` covers the SYN of `sender`, and nothing beyond what `sender` is known to have sent.
fn is_ack_number_for_syn_of(sender: &DirectionState, ack: u32) -> bool {
    sender.has_flags(track_flag::SYN)
        && seq_le(sender.isn.wrapping_add(1), ack)
        && seq_le(ack, sender.seq_max)
}

/// Maximum number of data bytes that a SYN can carry and its SYN-ACK can acknowledge (RFC 7413).
const MAX_SYN_DATA_BYTES: u32 = 65_535;

/// Returns true if the segment in `direction` is a SYN-ACK for a different SYN than the one that opened this
/// connection. Such a segment belongs to an unknown connection with the same ports.
pub fn is_syn_ack_for_other_syn(
    directions: &[DirectionState; 2],
    direction: Direction,
    tcp: &TcpHeaderFields,
) -> bool {
    let other = &directions[direction.opposite()];
    tcp.flags & (tcp_flags::SYN | tcp_flags::ACK | tcp_flags::RST) == tcp_flags::SYN | tcp_flags::ACK
        && other.has_flags(track_flag::SYN)
        && tcp.ack.wrapping_sub(other.isn).wrapping_sub(1) > MAX_SYN_DATA_BYTES
}

/// Merges a peer's tracking state for both directions into `directions`. Also sets `SYN_ACKED` if one node
/// saw a SYN and the other saw its acknowledgement, which neither could establish alone.
pub fn merge_directions(directions: &mut [DirectionState; 2], remote: &[DirectionState; 2]) {
    directions[0].merge(&remote[0]);
    directions[1].merge(&remote[1]);
    for direction in Direction::BOTH {
        let (own, ack, window) = (
            directions[direction],
            directions[direction.opposite()].ack_max,
            directions[direction.opposite()].window_max,
        );
        // Allow one window beyond `seq_max`: data that followed the SYN through another node may be
        // acknowledged here before that node's update arrives.
        let acked = own.has_flags(track_flag::SYN)
            && ack != 0
            && seq_le(own.isn.wrapping_add(1), ack)
            && seq_le(ack, own.seq_max.wrapping_add(window));
        if acked {
            directions[direction].tcp_tracking_flags |= track_flag::SYN_ACKED;
        }
    }
}

impl DirectionState {
    /// Returns true if all flags in `flags` are set.
    #[inline]
    pub fn has_flags(&self, flags: u8) -> bool {
        self.tcp_tracking_flags & flags == flags
    }

    /// Returns true if no segment has been tracked in this direction yet.
    #[inline]
    pub fn has_no_tracked_segment(&self) -> bool {
        self.tcp_tracking_flags & (track_flag::SYN | track_flag::PICKED_UP_MIDSTREAM) == 0
    }

    /// Sets `seq_max` to `end`. If `is_fin`, records a FIN there: as valid if `expected`, otherwise as
    /// unverified.
    #[inline]
    fn record_segment_end(&mut self, end: u32, is_fin: bool, expected: bool) {
        if self.seq_max != end {
            // Nothing follows a real FIN, so an unverified FIN at the old position was not genuine.
            self.tcp_tracking_flags &= !track_flag::FIN_UNVERIFIED;
        }
        self.seq_max = end;
        if is_fin && !self.has_flags(track_flag::FIN) {
            self.tcp_tracking_flags |= if expected { track_flag::FIN } else { track_flag::FIN_UNVERIFIED };
        }
    }

    /// Merges another replica's state for the same direction, by bitwise OR and by maximum in sequence space.
    /// The merge is commutative, associative and idempotent as long as all known numbers lie within half the
    /// sequence space.
    pub fn merge(&mut self, other: &DirectionState) {
        self.tcp_tracking_flags |= other.tcp_tracking_flags;
        self.seq_max = seq_max_ignoring_zero(self.seq_max, other.seq_max);
        self.ack_max = seq_max_ignoring_zero(self.ack_max, other.ack_max);
        self.window_right_edge = seq_max_ignoring_zero(self.window_right_edge, other.window_right_edge);
        self.window_max = self.window_max.max(other.window_max);
        self.isn = self.isn.max(other.isn);
        self.mss = self.mss.max(other.mss);
        self.window_scale_plus_1 = self.window_scale_plus_1.max(other.window_scale_plus_1);
    }
}

/// Derives the connection state from the tracking flags of the original and reply directions. Every
/// combination of flags is valid input.
///
/// The long timeout of an established connection requires evidence from both directions. A FIN before the
/// handshake completes does not end the initial timeout (J4).
#[inline]
pub fn derive_state(original: u8, reply: u8) -> State {
    let both = original & reply;
    let is_open =
        |flags: u8| flags & track_flag::SYN_ACKED != 0 || flags & track_flag::PICKED_UP_MIDSTREAM != 0;
    if (original | reply) & track_flag::RST != 0 {
        State::Reset
    } else if both & track_flag::FIN_ACKED != 0 && both & track_flag::FIN != 0 {
        State::Closed
    } else if both & track_flag::FIN != 0 {
        State::TimeWait
    } else if !(is_open(original) && is_open(reply)) {
        if both & track_flag::SYN != 0 { State::SynReceived } else { State::SynSent }
    } else if (original | reply) & track_flag::FIN != 0 {
        State::HalfClosed
    } else {
        State::Established
    }
}

/// Derives the base state, which ignores RSTs and selects the timeout, because a RST does not change the
/// timeout (J5). A refused connection keeps the initial timeout (J4), and the timeout of a closing session is
/// not extended (J6).
#[inline]
pub fn derive_state_ignoring_rst(original: u8, reply: u8) -> State {
    derive_state(original & !track_flag::RST, reply & !track_flag::RST)
}

/// Returns true if the tracking flags show a FIN in both directions. Unlike a RST, this cannot be forged
/// from one side.
pub fn have_both_sent_fin(flags: [u8; 2]) -> bool {
    flags[0] & flags[1] & track_flag::FIN != 0
}

/// Returns true if the connection began with a SYN and has not completed its handshake (J7
/// `strict_syn_check`).
#[inline]
pub fn is_in_tcp_handshake(original: u8, reply: u8) -> bool {
    let base = derive_state_ignoring_rst(original, reply);
    matches!(base, State::SynSent | State::SynReceived)
        && (original | reply) & track_flag::PICKED_UP_MIDSTREAM == 0
}

/// Returns true if the tracking flags in `before` show an unfinished handshake, and those in `after` an
/// established connection that is still open in at least one direction.
pub fn is_established_since(before: [u8; 2], after: [u8; 2]) -> bool {
    is_in_tcp_handshake(before[0], before[1])
        && matches!(
            derive_state(before[0] | after[0], before[1] | after[1]),
            State::Established | State::HalfClosed
        )
}

/// Returns true if a segment that changes no tracking state still belongs to the handshake, and therefore
/// restarts the initial timeout (J4).
///
/// This is the case if the connection began with a SYN and this node has not seen the handshake complete, or
/// if an endpoint retransmits its SYN because it received no answer. The first transmission may have passed
/// through another node. A RST never counts.
pub fn is_handshake_segment(
    directions: &[DirectionState; 2],
    direction: Direction,
    tcp: &TcpHeaderFields,
) -> bool {
    let (own, other) = (&directions[direction], &directions[direction.opposite()]);
    let same_syn =
        if own.has_flags(track_flag::SYN) { own.isn == tcp.seq } else { acknowledges_syn_of(other, tcp) };
    let is_retransmitted_syn = tcp.flags & tcp_flags::SYN != 0 && same_syn;
    tcp.flags & tcp_flags::RST == 0
        && (is_retransmitted_syn
            || is_in_tcp_handshake(directions[0].tcp_tracking_flags, directions[1].tcp_tracking_flags))
}

/// The timeout that applies to a connection state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TcpTimeoutKind {
    /// `tcp.initial_timeout` (J4).
    Initial,
    /// The timeout of the service (J3, F5).
    Service,
    /// `tcp.time_wait` (J6).
    TimeWait,
    /// Two seconds (J6).
    LastAck,
}

/// Selects the timeout for a base state (J4, J6; see [`derive_state_ignoring_rst`]). `ageout` is true for
/// `tcp.time_wait = "ageout"`, and `half_close` is the value of `tcp.half_close_time_wait`.
#[inline]
pub fn timeout_rule_for(state: State, ageout: bool, half_close: bool) -> TcpTimeoutKind {
    match state {
        State::SynSent | State::SynReceived => TcpTimeoutKind::Initial,
        State::HalfClosed if half_close && !ageout => TcpTimeoutKind::TimeWait,
        State::TimeWait if !ageout => TcpTimeoutKind::TimeWait,
        State::Closed if !ageout => TcpTimeoutKind::LastAck,
        _ => TcpTimeoutKind::Service,
    }
}

/// Returns true if a packet that leaves the session in the base state `state` restarts the idle timer.
///
/// Late data and retransmitted FINs never prolong a closing session (J6). In a half-closed connection with
/// `half_close_time_wait`, only the side that has not sent a FIN (`sender_closed` is false) restarts the
/// timer.
#[inline]
pub fn packet_restarts_idle_timer(state: State, sender_closed: bool, half_close: bool) -> bool {
    match state {
        State::TimeWait | State::Closed => false,
        State::HalfClosed if half_close => !sender_closed,
        _ => true,
    }
}

#[cfg(test)]
mod tests;
