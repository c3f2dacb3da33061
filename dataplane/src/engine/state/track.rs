//! Connection tracking: updates a session's flags, state, timeout class and counters for each packet.

use crate::addr::proto;
use crate::drops::DropReason;
use crate::engine::packet_context::PacketContext;
use crate::engine::state::owners::Tracker;
use crate::packet::{Fragment, L4, TcpHeaderFields, tcp_flags};
use crate::session::record::{ColdLines, cold_flag, local_flag};
use crate::session::tcp::{ConnectionTracker, TrackingResult, UnverifiedSegments, track_flag};
use crate::session::{Direction, State, tcp};
use crate::table::SlotId;
use crate::time::Now;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) enum TrackResult {
    /// The packet was accepted. If it reset or closed the connection, `Ending::end_if_closed` may end
    /// the session.
    Accepted,
    /// The packet was accepted, and the FTP ALG must inspect it (J12).
    NeedsAlg,
    /// A SYN starts a new connection with the same tuple. The packet was not counted (J6).
    NewConnection,
    /// A check rejected the packet (J7). It was not counted, and the session's state and idle timer are
    /// unchanged.
    Refused(DropReason),
}

impl Tracker<'_> {
    /// Updates the session for a packet in `direction`.
    #[inline]
    pub(in crate::engine) fn track_packet(
        &mut self,
        slot: SlotId,
        direction: Direction,
        ctx: &PacketContext,
        now: Now,
    ) -> TrackResult {
        match &ctx.packet.l4_info {
            L4::LaterFragment if ctx.tuple.protocol == proto::TCP => {
                self.track_tcp_fragment(slot, direction, now)
            }
            L4::LaterFragment => self.sessions.restart_idle_timer(slot, now.wrapping_ms_u32()),
            L4::Tcp(segment) => {
                let fragmented = ctx.packet.fragmentation != Fragment::Unfragmented;
                let result = self.track_tcp(slot, direction, segment, fragmented, now);
                if result != TrackResult::Accepted {
                    return result;
                }
            }
            L4::IcmpQuery { .. } => self.track_icmp_query(slot, direction, now),
            _ => self.track_other_protocol(slot, direction, now),
        }
        let cold = self.sessions.cold_mut_keep_offloaded(slot);
        cold.packets_by_direction[direction] += 1;
        cold.bytes_by_direction[direction] += u64::from(ctx.packet.ip_len());
        cold.ingress_ports_plus_1[direction] = ctx.ingress_port.0 + 1;
        if cold.flags & cold_flag::ALG_CONTROL != 0 {
            return TrackResult::NeedsAlg;
        }
        if cold.packets_by_direction[direction] <= 2
            && ctx.tuple.protocol == proto::UDP
            && self.replication.peers_support_supplements
        {
            self.replicate_second_packet(slot, direction);
        }
        TrackResult::Accepted
    }

    fn track_tcp(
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
        let is_local_only = self.sessions.is_local_only(slot);
        let unverified_segments =
            if is_local_only { None } else { self.replication.unverified_segments_mut(slot) };
        let cold = self.sessions.cold_mut_keep_offloaded(slot);
        let (before, previous_seq_max) = (
            cold.tracking_by_direction.map(|f| f.tcp_tracking_flags),
            cold.tracking_by_direction[direction].seq_max,
        );
        let is_checked: bool = !cold.has_local_flag(local_flag::TCP_UNCHECKED | local_flag::SERVER_IS_PEER);
        if is_checked
            && checks.strict_syn_check
            && is_data_during_handshake(cold, unverified_segments.as_deref(), direction, segment, now)
        {
            return TrackResult::Refused(DropReason::TcpEarlyData);
        }
        let (directions, last_seen_locally_ms) =
            (&mut cold.tracking_by_direction, &mut cold.tcp_last_seen_locally_ms);
        let mut connection = ConnectionTracker {
            directions,
            last_seen_locally_ms,
            unverified_segments,
            resumed_local_seq_tracking: false,
        };
        let observation = connection.observe_segment(direction, segment, now.wrapping_ms_u32(), fragmented);
        let resumed_tracking = connection.resumed_local_seq_tracking;
        if !is_checked && observation == TrackingResult::Learned {
            tcp::end_one_sided_handshake(&mut cold.tracking_by_direction);
            if cold.has_local_flag(local_flag::SERVER_IS_PEER) {
                tcp::assume_unseen_responder(&mut cold.tracking_by_direction);
            }
        }
        let flags = cold.tracking_by_direction.map(|f| f.tcp_tracking_flags);
        let seq_advanced = cold.tracking_by_direction[direction].seq_max != previous_seq_max;
        // A node that claims a direction has reported that. Repeating the claim for a segment that may be forged
        // would make the connection's current node relearn its window.
        let is_unverified: bool =
            observation == TrackingResult::Learned && cold.tcp_last_seen_locally_ms == [0; 2];
        if self.sessions.fastpath_shard().is_offloaded(slot) {
            // Remove the session from the fast path after a segment that does not fit the window, because the
            // other direction may have moved too. Also remove it if the sequence number of a SYN or FIN may
            // have changed, because the XDP program matches their acknowledgements exactly, or if the
            // program's sequence number lags too far behind.
            let syn_or_fin_moved = tcp::is_in_tcp_handshake(before[0], before[1])
                || seq_advanced && before[direction] & track_flag::FIN != 0;
            if observation != TrackingResult::Accepted
                || syn_or_fin_moved
                || self.sessions.fastpath_shard().is_one_sided_tcp(slot)
                || seq_advanced && self.sessions.is_fastpath_tcp_seq_stale(slot, direction)
            {
                self.sessions.unoffload(slot);
            } else if seq_advanced {
                self.sessions.fastpath_shard().pass_fins_to_engine(slot);
            }
        }
        let restarts_timer = match observation {
            TrackingResult::NewConnection => return TrackResult::NewConnection,
            TrackingResult::OutOfWindow | TrackingResult::RstOutOfWindow
                if self.replication.may_have_advanced_through_peer(self.sessions, slot, now)
                    && tcp::is_explained_by_peer_bytes(
                        &self.sessions.cold_lines(slot).tracking_by_direction,
                        direction,
                        segment,
                        self.replication.peer_packets_and_bytes(slot).1,
                    ) =>
            {
                return self.track_returning_tcp(slot, direction, segment, fragmented, now);
            }
            TrackingResult::OutOfWindow if checks.sequence_check && is_checked => {
                return TrackResult::Refused(DropReason::TcpOutOfWindow);
            }
            TrackingResult::RstOutOfWindow if checks.rst_sequence_check && is_checked => {
                return TrackResult::Refused(DropReason::TcpRstOutOfWindow);
            }
            TrackingResult::Accepted => true,
            TrackingResult::Learned => {
                self.counters.tcp_window_bounds_relearned += 1;
                true
            }
            // With the sequence check disabled, an out-of-window segment also restarts the idle timer (J2).
            TrackingResult::OutOfWindow => {
                self.counters.tcp_ignored_segments += 1;
                true
            }
            TrackingResult::Ignored | TrackingResult::RstOutOfWindow => {
                self.counters.tcp_ignored_segments += 1;
                tcp::is_handshake_segment(
                    &self.sessions.cold_lines(slot).tracking_by_direction,
                    direction,
                    segment,
                )
            }
        };
        let base = tcp::derive_state_ignoring_rst(flags[0], flags[1]);
        if (flags[0] | flags[1]) & track_flag::RST != 0 && restarts_timer && base < State::TimeWait {
            self.track_segment_since_reset(slot, segment, now);
        }
        let sender_closed = flags[direction] & track_flag::FIN != 0;
        let mut state_changed = false;
        if flags != before {
            self.sessions.hot_mut(slot).connection_state = tcp::derive_state(flags[0], flags[1]) as u8;
            self.settings().update_limit_counts(slot);
            state_changed = base != tcp::derive_state_ignoring_rst(before[0], before[1]);
            self.nat.schedule_nat_release(self.sessions, self.cluster_view.as_deref(), slot, self.clock);
        }
        let needs_replication = flags != before
            || (segment.flags & tcp_flags::SYN != 0 && observation == TrackingResult::Accepted);
        if state_changed
            || (restarts_timer
                && tcp::packet_restarts_idle_timer(base, sender_closed, checks.half_close_time_wait))
        {
            self.sessions.restart_idle_timer(slot, now.wrapping_ms_u32());
        }
        if state_changed || flags != before && (flags[0] | flags[1]) & track_flag::RST != 0 {
            self.settings().update_timeout_class(slot);
        }
        if needs_replication {
            self.replication.log_urgent_change(
                self.sessions,
                &mut self.counters.replication,
                slot,
                self.clock,
            );
        }
        if resumed_tracking {
            self.replication.log_resumed_tcp_tracking(
                self.sessions,
                &mut self.counters.replication,
                slot,
                direction,
                self.clock,
            );
        }
        if is_unverified {
            self.replication.log_unverified_tcp_segment(
                self.sessions,
                &mut self.counters.replication,
                slot,
                tcp::doubles_byte_count(
                    self.sessions.cold_lines(slot).bytes_by_direction[direction],
                    segment,
                ),
                now,
            );
        }
        TrackResult::Accepted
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

    /// Tracks a non-first TCP fragment. It changes no TCP state, and restarts the idle timer only if data
    /// would do so in the current state.
    fn track_tcp_fragment(&mut self, slot: SlotId, direction: Direction, now: Now) {
        let flags = self.sessions.cold_lines(slot).tracking_by_direction.map(|f| f.tcp_tracking_flags);
        let half_close = self.policy.as_ref().is_some_and(|p| p.tcp().half_close_time_wait);
        let hot = self.sessions.hot_mut(slot);
        let base = tcp::derive_state_ignoring_rst(flags[0], flags[1]);
        if tcp::packet_restarts_idle_timer(base, flags[direction] & track_flag::FIN != 0, half_close) {
            hot.last_seen_ms = now.wrapping_ms_u32();
        }
    }

    /// Tracks an ICMP query or reply. After a reply, the session times out after `timeouts.icmp_reply`. The
    /// next query with the same identifier restores the full timeout (J2).
    fn track_icmp_query(&mut self, slot: SlotId, direction: Direction, now: Now) {
        if direction == Direction::Original && self.sessions.is_shared_with_peer(slot) {
            // The replies may pass through another node, which expires the session soon after each reply.
            self.replication.log_once_per_second(self.sessions, &mut self.counters.replication, slot, now);
        }
        let hot = self.sessions.hot_mut(slot);
        hot.last_seen_ms = now.wrapping_ms_u32();
        let state = if direction == Direction::Reply { State::Replied } else { State::OneWay };
        if hot.connection_state != state as u8 {
            self.sessions.set_flow_state(slot, state);
            self.settings().update_timeout_class(slot);
            if direction == Direction::Reply {
                self.record_reply_seen(slot);
            }
        }
    }

    #[inline]
    fn track_other_protocol(&mut self, slot: SlotId, direction: Direction, now: Now) {
        self.sessions.restart_idle_timer(slot, now.wrapping_ms_u32());
        if direction == Direction::Reply && self.sessions.hot(slot).connection_state != State::Replied as u8 {
            self.sessions.set_flow_state(slot, State::Replied);
            self.record_reply_seen(slot);
        }
    }

    /// Records and replicates that the reply direction has been seen, which is the only state flag that a
    /// non-TCP session gains.
    #[cold]
    fn record_reply_seen(&mut self, slot: SlotId) {
        let flags =
            &mut self.sessions.cold_mut(slot).tracking_by_direction[Direction::Reply].tcp_tracking_flags;
        if *flags & track_flag::PICKED_UP_MIDSTREAM == 0 {
            *flags |= track_flag::PICKED_UP_MIDSTREAM;
            self.replication.log_urgent_change(
                self.sessions,
                &mut self.counters.replication,
                slot,
                self.clock,
            );
        }
    }

    /// Replicates the packet with which a UDP flow becomes more than a single exchange. Call this after counting it.
    #[cold]
    pub(super) fn replicate_second_packet(&mut self, slot: SlotId, direction: Direction) {
        let packets: [u64; 2] = self.ownership().packets_on_all_nodes(slot, self.sessions.cold_lines(slot));
        if packets[direction] == 2 && packets[direction.opposite()] < 2 {
            self.replication.log_session(self.sessions, &mut self.counters.replication, slot, self.clock);
        }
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
