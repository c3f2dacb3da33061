//! Connection tracking: updates a session's flags, state, timeout class and counters for each packet.

use crate::addr::proto;
use crate::drops::DropReason;
use crate::engine::packet_context::Work;
use crate::engine::{Book, hot_flag};
use crate::names::ClassId;
use crate::packet::{Fragment, L4, Tcp, tcp_flags};
use crate::session::record::{Cold, mark};
use crate::session::tcp::{self, Claims, Connection, Observation, TimeoutRule, fact};
use crate::session::{EndReason, State};
use crate::table::SlotId;
use crate::time::Now;
use tidegate_rules::{NEVER_SHARE_PERCENT, TimeWait};

/// The result of tracking a packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) enum Track {
    /// The packet was accepted. If it reset or closed the connection, [`Book::end_if_over`] may end the
    /// session.
    Continues,
    /// The packet was accepted, and the FTP ALG must inspect it (J12).
    Read,
    /// A SYN starts a new connection with the same tuple. The packet was not counted (J6).
    NewConnection,
    /// A check rejected the packet (J7). It was not counted, and the session's state and idle timer are
    /// unchanged.
    Refused(DropReason),
}

impl Book {
    /// Updates the session for a packet in direction `wing`.
    #[inline]
    pub(in crate::engine) fn track(&mut self, slot: SlotId, wing: usize, w: &Work, now: Now) -> Track {
        match &w.packet.l4_info {
            L4::LaterFragment if w.tuple.protocol == proto::TCP => self.track_tcp_fragment(slot, wing, now),
            L4::LaterFragment => self.sessions.see(slot, now.ms32()),
            L4::Tcp(t) => {
                let fragmented = w.packet.fragment != Fragment::Whole;
                let track = self.track_tcp(slot, wing, t, fragmented, now);
                if track != Track::Continues {
                    return track;
                }
            }
            L4::IcmpQuery { .. } => self.track_icmp_query(slot, wing, now),
            _ => self.track_other(slot, wing, now),
        }
        let cold = self.sessions.counted_mut(slot);
        cold.packets[wing] += 1;
        cold.bytes[wing] += u64::from(w.packet.ip_len());
        cold.ingress[wing] = w.port.0 + 1;
        if cold.marks & mark::CONTROL == 0 { Track::Continues } else { Track::Read }
    }

    fn track_tcp(&mut self, slot: SlotId, wing: usize, t: &Tcp, fragmented: bool, now: Now) -> Track {
        let Some(checks) = self.policy.as_ref().map(|p| *p.tcp()) else {
            return Track::Refused(DropReason::NoPolicy);
        };
        let unsynced = self.sessions.is_unsynced(slot);
        let claims = self.replication.as_mut().filter(|_| !unsynced).map(|r| r.claims_mut(slot));
        let cold = self.sessions.counted_mut(slot);
        let (before, sent) = (cold.wings.map(|f| f.bits), cold.wings[wing].seq_max);
        if checks.strict_syn_check && is_early(cold, claims.as_deref(), wing, t, now) {
            return Track::Refused(DropReason::TcpEarlyData);
        }
        let (wings, seen_ms) = (&mut cold.wings, &mut cold.tcp_seen_ms);
        let mut connection = Connection { wings, seen_ms, claims, sighted: false };
        let observation = connection.observe(wing, t, now.ms32(), fragmented);
        let sighted = connection.sighted;
        let bits = cold.wings.map(|f| f.bits);
        let is_further = cold.wings[wing].seq_max != sent;
        if self.sessions.express.holds(slot) {
            // Remove the session from the fast path after a segment that does not fit the window, because the
            // other direction may have moved too. Also remove it if the sequence number of a SYN or FIN may
            // have changed, because the XDP program matches their acknowledgements exactly, or if the
            // program's sequence number lags too far behind.
            let moves_end =
                tcp::in_handshake(before[0], before[1]) || is_further && before[wing] & fact::FIN != 0;
            if observation != Observation::Taken
                || moves_end
                || is_further && self.sessions.is_fast_path_behind(slot, wing)
            {
                self.sessions.leave_lane(slot);
            } else if is_further {
                self.sessions.express.refuse_fins(slot);
            }
        }
        let restarts = match observation {
            Observation::NewConnection => return Track::NewConnection,
            Observation::OutOfWindow if checks.sequence_check => {
                return Track::Refused(DropReason::TcpOutOfWindow);
            }
            Observation::RstOutOfWindow if checks.rst_sequence_check => {
                return Track::Refused(DropReason::TcpRstOutOfWindow);
            }
            Observation::Taken => true,
            Observation::Learned => {
                self.counters.tcp_relearned += 1;
                true
            }
            // With the sequence check disabled, an out-of-window segment also restarts the idle timer (J2).
            Observation::OutOfWindow => {
                self.counters.tcp_ignored += 1;
                true
            }
            Observation::Ignored | Observation::RstOutOfWindow => {
                self.counters.tcp_ignored += 1;
                tcp::is_of_handshake(&self.sessions.cold(slot).wings, wing, t)
            }
        };
        let base = tcp::derive_base(bits[0], bits[1]);
        let sender_closed = bits[wing] & fact::FIN != 0;
        let mut moved = false;
        if bits != before {
            self.sessions.hot_mut(slot).state = tcp::derive(bits[0], bits[1]) as u8;
            moved = base != tcp::derive_base(before[0], before[1]);
            self.note_if_over(slot);
        }
        let grown = bits != before || (t.flags & tcp_flags::SYN != 0 && observation == Observation::Taken);
        if moved || (restarts && tcp::restarts_timer(base, sender_closed, checks.half_close_time_wait)) {
            self.sessions.see(slot, now.ms32());
        }
        if moved {
            self.set_class(slot);
        }
        if grown {
            self.log_change(slot);
        }
        if sighted {
            self.send_sight(slot);
        }
        Track::Continues
    }

    /// Tracks a non-first TCP fragment. It changes no TCP state, and restarts the idle timer only if data
    /// would do so in the current state.
    fn track_tcp_fragment(&mut self, slot: SlotId, wing: usize, now: Now) {
        let bits = self.sessions.cold(slot).wings.map(|f| f.bits);
        let half_close = self.policy.as_ref().is_some_and(|p| p.tcp().half_close_time_wait);
        let hot = self.sessions.hot_mut(slot);
        let base = tcp::derive_base(bits[0], bits[1]);
        if tcp::restarts_timer(base, bits[wing] & fact::FIN != 0, half_close) {
            hot.last_seen_ms = now.ms32();
        }
    }

    /// Tracks an ICMP query or reply. After a reply, the session times out after `timeouts.icmp_reply`. The
    /// next query with the same identifier restores the full timeout (J2).
    fn track_icmp_query(&mut self, slot: SlotId, wing: usize, now: Now) {
        if wing == 0 && self.sessions.is_shared(slot) {
            self.send_query(slot, now);
        }
        let hot = self.sessions.hot_mut(slot);
        hot.last_seen_ms = now.ms32();
        let state = if wing == 1 { State::Replied } else { State::OneWay };
        if hot.state != state as u8 {
            hot.state = state as u8;
            self.set_class(slot);
            if wing == 1 {
                self.note_reply(slot);
            }
        }
    }

    #[inline]
    fn track_other(&mut self, slot: SlotId, wing: usize, now: Now) {
        self.sessions.see(slot, now.ms32());
        if wing == 1 && self.sessions.hot(slot).state != State::Replied as u8 {
            self.sessions.hot_mut(slot).state = State::Replied as u8;
            self.note_reply(slot);
        }
    }

    /// Records and replicates that the reply direction has been seen, which is the only state flag that a
    /// non-TCP session gains.
    #[cold]
    fn note_reply(&mut self, slot: SlotId) {
        let bits = &mut self.sessions.cold_mut(slot).wings[1].bits;
        if *bits & fact::MID == 0 {
            *bits |= fact::MID;
            self.log_change(slot);
        }
    }

    /// Selects the session's timeout class from its state, its service and the policy (J2, J4, J6).
    pub(in crate::engine) fn set_class(&mut self, slot: SlotId) {
        let service = self.sessions.cold(slot).service_class;
        let hot = self.sessions.hot(slot);
        let state = State::from_u8(hot.state);
        let class = match &self.policy {
            Some(p) if hot.protocol == proto::TCP => {
                let bits = self.sessions.cold(slot).wings.map(|f| f.bits);
                tcp_class(p.tcp(), tcp::derive_base(bits[0], bits[1]), service)
            }
            Some(p) if is_icmp(hot.protocol) && state == State::Replied => p.icmp_reply_class_for(service),
            _ => service,
        };
        let class = self.policy.as_ref().map_or(class, |p| p.class_like(class, service));
        self.sessions.hot_mut(slot).class = class;
    }

    /// Returns the timeout class that the TCP session would have in `base`, a state derived without regard to
    /// RSTs.
    pub(super) fn tcp_class_in(&self, slot: SlotId, base: State) -> ClassId {
        let service = self.sessions.cold(slot).service_class;
        self.policy.as_ref().map_or(service, |p| p.class_like(tcp_class(p.tcp(), base, service), service))
    }

    /// Ends a session after a valid RST (J5) or a completed close (J6), if the policy requires that. Call
    /// this after forwarding the packet.
    pub(in crate::engine) fn end_if_over(&mut self, slot: SlotId) {
        let hot = self.sessions.hot(slot);
        let Some(policy) = &self.policy else { return };
        let reason = match State::from_u8(hot.state) {
            State::Reset if policy.tcp().rst_invalidate => EndReason::Reset,
            State::Closed if policy.tcp().fin_invalidate => EndReason::Closed,
            _ => return,
        };
        self.end(slot, reason);
    }

    /// Sets the timeout class of the session's service. If the class is `never` and the cap on such sessions
    /// has been reached, uses the fallback class instead (F6).
    pub(in crate::engine) fn set_service_class(&mut self, slot: SlotId, wanted: ClassId) {
        let is_never = self.sessions.expiry.timeout_ms(wanted) == u32::MAX;
        let counted = self.sessions.hot(slot).flags & hot_flag::NEVER != 0;
        let room = self.counters.never_sessions
            < u64::from(self.config.capacity) * u64::from(NEVER_SHARE_PERCENT) / 100;
        let granted = is_never && (counted || room);
        if granted != counted {
            self.sessions.hot_mut(slot).flags ^= hot_flag::NEVER;
            self.counters.never_sessions =
                if granted { self.counters.never_sessions + 1 } else { self.counters.never_sessions - 1 };
        }
        let class = match &self.policy {
            Some(p) if is_never && !granted => {
                self.counters.never_capped += 1;
                p.never_fallback(wanted).unwrap_or(wanted)
            }
            _ => wanted,
        };
        self.sessions.cold_mut(slot).service_class = class;
    }
}

fn is_icmp(protocol: u8) -> bool {
    matches!(protocol, proto::ICMP | proto::ICMPV6)
}

/// Returns true if the handshake is in progress and the segment carries payload without completing it (J7
/// `strict_syn_check`). A SYN that starts a new connection is exempt.
fn is_early(cold: &Cold, claims: Option<&Claims>, wing: usize, t: &Tcp, now: Now) -> bool {
    if t.payload_len == 0 || !tcp::in_handshake(cold.wings[0].bits, cold.wings[1].bits) {
        return false;
    }
    let (mut wings, mut seen_ms, mut claims) = (cold.wings, cold.tcp_seen_ms, claims.copied());
    let mut connection =
        Connection { wings: &mut wings, seen_ms: &mut seen_ms, claims: claims.as_mut(), sighted: false };
    connection.observe(wing, t, now.ms32(), false) != Observation::NewConnection
        && tcp::in_handshake(wings[0].bits, wings[1].bits)
}

fn tcp_class(p: &tidegate_rules::TcpPolicy, state: State, service: ClassId) -> ClassId {
    let ageout = matches!(p.time_wait, TimeWait::Ageout);
    match (tcp::rule_for(state, ageout, p.half_close_time_wait), &p.time_wait) {
        (TimeoutRule::Initial, _) => p.initial,
        (TimeoutRule::TimeWait, TimeWait::Class(class)) => *class,
        (TimeoutRule::LastAck, _) => p.last_ack,
        (TimeoutRule::Service | TimeoutRule::TimeWait, _) => service,
    }
}
