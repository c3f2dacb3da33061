//! Applies a TCP segment to its session. [`crate::session::tcp`] decides whether the segment fits the connection. This
//! module enforces the policy's checks, and updates the fast path, the timers and the peers.

use super::TrackResult;
use crate::drops::DropReason;
use crate::engine::state::borrowers::Tracker;
use crate::packet::{TcpHeaderFields, tcp_flags};
use crate::session::record::{ColdLines, local_flag};
use crate::session::tcp::{ConnectionTracker, TrackingResult, UnverifiedSegments, track_flag};
use crate::session::{Direction, State, tcp};
use crate::table::SlotId;
use crate::time::Now;
use tidegate_rules::TcpPolicy;

/// What a segment has done to the connection's tracking state.
struct Observation {
    result: TrackingResult,
    /// The [`track_flag`]s of both directions, before and after the segment.
    flags_before: [u8; 2],
    flags: [u8; 2],
    has_seq_advanced: bool,
    has_resumed_tracking: bool,
    /// The segment moved a window that this node cannot check, and the node has not claimed either direction.
    is_unverified: bool,
}

impl Tracker<'_> {
    pub(super) fn track_tcp(
        &mut self,
        slot: SlotId,
        direction: Direction,
        segment: &TcpHeaderFields,
        fragmented: bool,
        now: Now,
    ) -> TrackResult {
        let Some(checks) = self.policy.as_ref().map(|p| *p.tcp()) else {
            return TrackResult::Refused(DropReason::NoPolicy);
        };
        let is_checked = !self
            .sessions
            .cold_lines(slot)
            .has_local_flag(local_flag::TCP_UNCHECKED | local_flag::SERVER_IS_PEER);
        let is_local_only = self.sessions.is_local_only(slot);
        let unverified = if is_local_only { None } else { self.replication.unverified_segments_mut(slot) };
        let cold = self.sessions.cold_mut_keep_offloaded(slot);
        if is_checked
            && checks.strict_syn_check
            && is_data_during_handshake(cold, unverified.as_deref(), direction, segment, now)
        {
            return TrackResult::Refused(DropReason::TcpEarlyData);
        }
        let observation = observe_segment(cold, unverified, direction, segment, fragmented, is_checked, now);
        self.update_offloaded_connection(slot, direction, &observation);
        match observation.result {
            TrackingResult::NewConnection => return TrackResult::NewConnection,
            TrackingResult::OutOfWindow | TrackingResult::RstOutOfWindow
                if self.has_advanced_through_peer(slot, direction, segment, now) =>
            {
                return self.track_returning_tcp(slot, direction, segment, fragmented, now);
            }
            TrackingResult::OutOfWindow if checks.sequence_check && is_checked => {
                return TrackResult::Refused(DropReason::TcpOutOfWindow);
            }
            TrackingResult::RstOutOfWindow if checks.rst_sequence_check && is_checked => {
                return TrackResult::Refused(DropReason::TcpRstOutOfWindow);
            }
            TrackingResult::Accepted => {}
            TrackingResult::Learned => self.counters.tcp_window_bounds_relearned += 1,
            TrackingResult::OutOfWindow | TrackingResult::RstOutOfWindow | TrackingResult::Ignored => {
                self.counters.tcp_ignored_segments += 1
            }
        }
        self.update_state_and_timers(slot, direction, segment, &observation, &checks, now);
        self.replicate_segment(slot, direction, segment, &observation, now);
        TrackResult::Accepted
    }

    /// Removes the session from the fast path after a segment that does not fit the window, because the other direction
    /// may have moved too. Also removes it if the sequence number of a SYN or FIN may have changed, because the XDP
    /// program matches their acknowledgements exactly, or if the program's sequence number lags too far behind.
    #[inline]
    fn update_offloaded_connection(&mut self, slot: SlotId, direction: Direction, observation: &Observation) {
        if !self.sessions.fastpath_shard().is_offloaded(slot) {
            return;
        }
        let Observation { result, flags_before, has_seq_advanced, .. } = *observation;
        let syn_or_fin_moved = tcp::is_in_tcp_handshake(flags_before[0], flags_before[1])
            || has_seq_advanced && flags_before[direction] & track_flag::FIN != 0;
        if result != TrackingResult::Accepted
            || syn_or_fin_moved
            || self.sessions.fastpath_shard().is_one_sided_tcp(slot)
            || has_seq_advanced && self.sessions.is_fastpath_tcp_seq_stale(slot, direction)
        {
            self.sessions.unoffload(slot);
        } else if has_seq_advanced {
            self.sessions.fastpath_shard().pass_fins_to_engine(slot);
        }
    }

    /// Returns true if the bytes that peers have forwarded explain why the segment is outside this node's window.
    fn has_advanced_through_peer(
        &self,
        slot: SlotId,
        direction: Direction,
        segment: &TcpHeaderFields,
        now: Now,
    ) -> bool {
        self.replication.may_have_advanced_through_peer(self.sessions, slot, now)
            && tcp::is_explained_by_peer_bytes(
                &self.sessions.cold_lines(slot).tracking_by_direction,
                direction,
                segment,
                self.replication.peer_packets_and_bytes(slot).1,
            )
    }

    /// Starts to relearn the window of a connection that has been on other nodes, and tracks the segment again.
    #[cold]
    fn track_returning_tcp(
        &mut self,
        slot: SlotId,
        direction: Direction,
        segment: &TcpHeaderFields,
        fragmented: bool,
        now: Now,
    ) -> TrackResult {
        self.sessions.cold_mut(slot).tcp_last_seen_locally_ms = [0; 2];
        self.track_tcp(slot, direction, segment, fragmented, now)
    }

    /// Updates the session's state, idle timer and timeout class for a segment that is forwarded.
    #[inline]
    fn update_state_and_timers(
        &mut self,
        slot: SlotId,
        direction: Direction,
        segment: &TcpHeaderFields,
        observation: &Observation,
        checks: &TcpPolicy,
        now: Now,
    ) {
        let Observation { result, flags_before, flags, .. } = *observation;
        // With the sequence check disabled, an out-of-window segment also counts as activity (J2).
        let is_activity = !matches!(result, TrackingResult::Ignored | TrackingResult::RstOutOfWindow)
            || tcp::is_handshake_segment(
                &self.sessions.cold_lines(slot).tracking_by_direction,
                direction,
                segment,
            );
        let state = tcp::derive_state_ignoring_rst(flags[0], flags[1]);
        let was_reset = (flags[0] | flags[1]) & track_flag::RST != 0;
        if was_reset && is_activity && state < State::TimeWait {
            self.track_segment_since_reset(slot, segment, now);
        }
        let mut has_state_changed = false;
        if flags != flags_before {
            self.sessions.hot_mut(slot).connection_state = tcp::derive_state(flags[0], flags[1]) as u8;
            self.settings().update_limit_counts(slot);
            has_state_changed = state != tcp::derive_state_ignoring_rst(flags_before[0], flags_before[1]);
            self.nat.schedule_nat_release(self.sessions, self.cluster_view.as_deref(), slot, self.clock);
        }
        let has_sender_closed = flags[direction] & track_flag::FIN != 0;
        if has_state_changed
            || is_activity
                && tcp::packet_restarts_idle_timer(state, has_sender_closed, checks.half_close_time_wait)
        {
            self.sessions.restart_idle_timer(slot, now.wrapping_ms_u32());
        }
        if has_state_changed || flags != flags_before && was_reset {
            self.settings().update_timeout_class(slot);
        }
    }

    /// Records whether a connection continues despite a RST. Any node may displace it if it does not, so peers
    /// must learn of its activity.
    #[cold]
    fn track_segment_since_reset(&mut self, slot: SlotId, segment: &TcpHeaderFields, now: Now) {
        let is_active: bool = segment.flags & tcp_flags::RST == 0;
        self.sessions.cold_mut(slot).set_local_flag(local_flag::ACTIVE_AFTER_RESET, is_active);
        if is_active && self.replication.is_enabled() {
            self.replication.log_once_per_second(self.sessions, &mut self.counters.replication, slot, now);
        }
    }

    /// Logs what the peers need to know about a segment. An ordinary data segment logs nothing.
    #[inline]
    fn replicate_segment(
        &mut self,
        slot: SlotId,
        direction: Direction,
        segment: &TcpHeaderFields,
        observation: &Observation,
        now: Now,
    ) {
        let counters = &mut self.counters.replication;
        let is_valid_syn =
            segment.flags & tcp_flags::SYN != 0 && observation.result == TrackingResult::Accepted;
        if observation.flags != observation.flags_before || is_valid_syn {
            self.replication.log_urgent_change(self.sessions, counters, slot, self.clock);
        }
        if observation.has_resumed_tracking {
            self.replication.log_resumed_tcp_tracking(self.sessions, counters, slot, direction, self.clock);
        }
        if observation.is_unverified {
            let has_doubled = tcp::doubles_byte_count(
                self.sessions.cold_lines(slot).bytes_by_direction[direction],
                segment,
            );
            self.replication.log_unverified_tcp_segment(self.sessions, counters, slot, has_doubled, now);
        }
    }

    /// Tracks a non-first TCP fragment. It changes no TCP state, and restarts the idle timer only if data
    /// would do so in the current state.
    pub(super) fn track_tcp_fragment(&mut self, slot: SlotId, direction: Direction, now: Now) {
        let flags = self.sessions.cold_lines(slot).tracking_by_direction.map(|f| f.tcp_tracking_flags);
        let half_close = self.policy.as_ref().is_some_and(|p| p.tcp().half_close_time_wait);
        let hot = self.sessions.hot_mut(slot);
        let base = tcp::derive_state_ignoring_rst(flags[0], flags[1]);
        if tcp::packet_restarts_idle_timer(base, flags[direction] & track_flag::FIN != 0, half_close) {
            hot.last_seen_ms = now.wrapping_ms_u32();
        }
    }
}

/// Applies a segment to the tracking state. `is_checked` is false if the session may see only one direction.
#[inline]
fn observe_segment(
    cold: &mut ColdLines,
    unverified_segments: Option<&mut UnverifiedSegments>,
    direction: Direction,
    segment: &TcpHeaderFields,
    fragmented: bool,
    is_checked: bool,
    now: Now,
) -> Observation {
    let flags_before = cold.tracking_by_direction.map(|f| f.tcp_tracking_flags);
    let previous_seq_max = cold.tracking_by_direction[direction].seq_max;
    let mut connection = ConnectionTracker {
        directions: &mut cold.tracking_by_direction,
        last_seen_locally_ms: &mut cold.tcp_last_seen_locally_ms,
        unverified_segments,
        resumed_local_seq_tracking: false,
    };
    let result = connection.observe_segment(direction, segment, now.wrapping_ms_u32(), fragmented);
    let has_resumed_tracking = connection.resumed_local_seq_tracking;
    if !is_checked && result == TrackingResult::Learned {
        tcp::end_one_sided_handshake(&mut cold.tracking_by_direction);
        if cold.has_local_flag(local_flag::SERVER_IS_PEER) {
            tcp::assume_unseen_responder(&mut cold.tracking_by_direction);
        }
    }
    Observation {
        result,
        flags_before,
        flags: cold.tracking_by_direction.map(|f| f.tcp_tracking_flags),
        has_seq_advanced: cold.tracking_by_direction[direction].seq_max != previous_seq_max,
        has_resumed_tracking,
        // A node that claims a direction has reported that. Repeating the claim for a segment that may be forged
        // would make the connection's current node relearn its window.
        is_unverified: result == TrackingResult::Learned && cold.tcp_last_seen_locally_ms == [0; 2],
    }
}

/// Returns true if the handshake is in progress and the segment carries payload without completing it (J7
/// `strict_syn_check`). A SYN that starts a new connection is exempt.
fn is_data_during_handshake(
    cold: &ColdLines,
    unverified: Option<&UnverifiedSegments>,
    direction: Direction,
    segment: &TcpHeaderFields,
    now: Now,
) -> bool {
    if segment.payload_len == 0
        || !tcp::is_in_tcp_handshake(
            cold.tracking_by_direction[0].tcp_tracking_flags,
            cold.tracking_by_direction[1].tcp_tracking_flags,
        )
    {
        return false;
    }
    let (mut directions, mut seen_ms, mut unverified) =
        (cold.tracking_by_direction, cold.tcp_last_seen_locally_ms, unverified.copied());
    let mut connection = ConnectionTracker {
        directions: &mut directions,
        last_seen_locally_ms: &mut seen_ms,
        unverified_segments: unverified.as_mut(),
        resumed_local_seq_tracking: false,
    };
    connection.observe_segment(direction, segment, now.wrapping_ms_u32(), false)
        != TrackingResult::NewConnection
        && tcp::is_in_tcp_handshake(directions[0].tcp_tracking_flags, directions[1].tcp_tracking_flags)
}
