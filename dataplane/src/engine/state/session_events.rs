//! Session lifecycle events, for operators who watch sessions and for rule logging.
//!
//! While a watcher is attached ([`ShardState::set_has_session_watcher`]), this node produces a [`SessionEvent`] when it
//! creates a session, changes its state or ends it. Creation and deletion also produce one if the session's
//! rule has `log = true`. Otherwise the packet path only tests a flag. Replicas that are inserted, updated or
//! deleted at a peer's request normally produce no event.

use crate::addr::{Mac, Tuple};
use crate::engine::state::borrowers::Reporter;
use crate::engine::state::events::{EVENT_QUEUE_CAPACITY, RESERVED_NON_SESSION_EVENTS};
use crate::engine::{EngineEvent, ShardState};
use crate::names::{AppId, RuleId, ZoneId};
use crate::route::{PortId, TUNNEL_PORT};
use crate::session::record::{SessionId, cold_flag};
use crate::session::replica::NatEndpoints;
use crate::session::{Direction, EndReason, State};
use crate::table::SlotId;
use crate::time::Now;

/// A packet's timestamp that is up to this far ahead of the shard's clock counts as the present, and not as a
/// time before the 32-bit clock wrapped.
const TIMESTAMP_LEAD_MS_MAX: u32 = 60_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SessionEventKind {
    Created,
    StateChanged {
        /// The previous state.
        from: State,
    },
    Ended(EndReason),
}

/// A session lifecycle event, with a snapshot of the session at that time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SessionEvent {
    pub kind: SessionEventKind,
    pub occurred_at: Now,
    /// True if the session has ended to make room for another (`aging.displace_idle`).
    pub is_displaced: bool,
    /// True if the session's rule has `log = true`.
    pub is_rule_logging_enabled: bool,
    pub id: SessionId,
    /// Tuple of the original direction.
    pub tuple: Tuple,
    /// The sender of the first packet, if it is known. Only a creation has it.
    pub source_mac: Option<Mac>,
    /// Addresses and ports after NAT, if the session is translated.
    pub nat_endpoints: Option<NatEndpoints>,
    /// Ingress zone, per direction.
    pub zones: [ZoneId; 2],
    /// Ingress and egress interface of the original direction, if known.
    pub ingress_and_egress_ports: [Option<PortId>; 2],
    /// The derived state. For an ended session, its last state.
    pub state: State,
    /// The rule that permits the session.
    pub rule: RuleId,
    /// The application that the session matched.
    pub application: AppId,
    /// True if an ALG opened the session (J12).
    pub is_alg_child: bool,
    /// The policy revision that supplied the rule and the timeout.
    pub policy_revision: u32,
    /// Packets forwarded per direction, including those that peers have reported.
    pub packets_by_direction: [u64; 2],
    /// Bytes forwarded (IP length) per direction, including those that peers have reported.
    pub bytes_by_direction: [u64; 2],
    pub created_at: Now,
    /// The time of the latest packet that this node has seen or a peer has reported.
    pub last_packet_at: Now,
    /// Milliseconds until the configured idle timeout elapses, or `None` if the timeout is `never` or
    /// unknown.
    pub remaining_timeout_ms: Option<u64>,
}

impl Reporter<'_> {
    /// Emits a state change event if a watcher is attached and the session's state differs from
    /// `previous_state`.
    #[inline]
    pub(in crate::engine) fn report_state_change(&mut self, slot: SlotId, previous_state: u8) {
        if self.events.has_session_watcher && self.sessions.hot(slot).connection_state != previous_state {
            self.emit_session_event(
                slot,
                SessionEventKind::StateChanged { from: State::from_u8(previous_state) },
                false,
                None,
            );
        }
    }

    /// Emits the end event if the session is watched or logged, unless it is a drill's dummy session. Call
    /// this before removing the session.
    #[inline]
    pub(super) fn report_session_end(&mut self, slot: SlotId, reason: EndReason, is_displaced: bool) {
        // The mass expiry of dummy sessions would push the events of real ones out of the queue.
        if (self.events.has_session_watcher || self.sessions.is_rule_logging_enabled(slot))
            && !super::dummy_sessions::is_dummy(self.sessions.hot(slot))
        {
            self.emit_session_event(slot, SessionEventKind::Ended(reason), is_displaced, None);
        }
    }

    /// Returns the time since the session's latest packet. This can be less than the idle time, because the
    /// segments of a closing TCP connection do not restart the idle timer.
    fn ms_since_last_packet(&self, slot: SlotId) -> u64 {
        let ms_since = |seen_ms: u32| {
            let elapsed_ms: u32 = self.clock.wrapping_ms_u32().wrapping_sub(seen_ms);
            if elapsed_ms > u32::MAX - TIMESTAMP_LEAD_MS_MAX { 0 } else { u64::from(elapsed_ms) }
        };
        let segments_seen_ms: [u32; 2] = self.sessions.cold_lines(slot).tcp_last_seen_locally_ms;
        let idle_ms: u64 = ms_since(self.sessions.hot(slot).last_seen_ms);
        segments_seen_ms.into_iter().filter(|seen_ms| *seen_ms != 0).map(ms_since).fold(idle_ms, u64::min)
    }

    fn emit_session_event(
        &mut self,
        slot: SlotId,
        kind: SessionEventKind,
        is_displaced: bool,
        source_mac: Option<Mac>,
    ) {
        let (hot, cold, now) = (self.sessions.hot(slot), self.sessions.cold_lines(slot), self.clock);
        let [_, reply_ingress] = self.sessions.ingress_ports(slot);
        // Use only the cached egress. An event never triggers a route lookup.
        let egress = self.router().cached_egress(slot, Direction::Original).map(|egress| egress.port);
        let (packets, bytes) = self.replication.peer_packets_and_bytes(slot);
        let event = SessionEvent {
            kind,
            occurred_at: now,
            is_displaced,
            is_rule_logging_enabled: self.sessions.is_rule_logging_enabled(slot),
            id: cold.id(),
            tuple: self.sessions.original_tuple(slot),
            source_mac,
            nat_endpoints: self
                .nat
                .nat_tuple(self.sessions, slot)
                .as_ref()
                .and_then(NatEndpoints::from_tuple),
            zones: hot.ingress_zones,
            ingress_and_egress_ports: [
                self.sessions.ingress_ports(slot)[Direction::Original],
                egress.or(reply_ingress),
            ],
            state: State::from_u8(hot.connection_state),
            rule: cold.rule,
            application: cold.application,
            is_alg_child: cold.flags & cold_flag::ALG_CHILD != 0,
            policy_revision: cold.policy_revision,
            packets_by_direction: Direction::BOTH
                .map(|dir| cold.packets_by_direction[dir].saturating_add(packets[dir])),
            bytes_by_direction: Direction::BOTH
                .map(|dir| cold.bytes_by_direction[dir].saturating_add(bytes[dir])),
            created_at: Now(now.0.saturating_sub(cold.age_ms(now))),
            last_packet_at: Now(now.0.saturating_sub(self.ms_since_last_packet(slot).min(cold.age_ms(now)))),
            remaining_timeout_ms: self.evaluator().remaining_timeout_ms(slot, now),
        };
        self.push_session_event(EngineEvent::Session(event));
    }

    pub(in crate::engine) fn push_event(&mut self, event: EngineEvent) {
        self.events.push(self.counters, event);
    }

    /// Queues a session or flow event. These events can be numerous, so they may not use the reserved
    /// entries.
    pub(in crate::engine) fn push_session_event(&mut self, event: EngineEvent) {
        let limit: usize = EVENT_QUEUE_CAPACITY - RESERVED_NON_SESSION_EVENTS;
        let was_queued = self.events.push_within(limit, self.counters, event);
        self.events.dropped_session_events += u64::from(!was_queued);
    }
}

impl ShardState {
    /// Emits the creation event if the session is watched or logged. Call this after counting the first
    /// packet, and before rewriting it. `first_frame` is `None` if that packet is no longer at hand.
    #[inline]
    pub(in crate::engine) fn report_session_created(
        &mut self,
        slot: SlotId,
        first_frame: Option<(PortId, &[u8])>,
    ) {
        if self.events.has_session_watcher || self.sessions.is_rule_logging_enabled(slot) {
            let source_mac = first_frame.and_then(|(port, frame)| self.sender_mac(port, frame));
            self.reporter().emit_session_event(slot, SessionEventKind::Created, false, source_mac);
        }
    }

    /// Returns the frame's source address, unless the frame came from a tunnel or was relayed by another node.
    pub(in crate::engine) fn sender_mac(&self, port: PortId, frame: &[u8]) -> Option<Mac> {
        let mac: Mac = Mac(frame.get(6..12)?.try_into().ok()?);
        let mut peer_addresses = self.peer_access.ports_by_address.keys();
        let is_sender: bool = port != TUNNEL_PORT
            && mac != Mac::default()
            && !peer_addresses.any(|address| self.routes.neighbour_mac(port, *address) == Some(mac));
        is_sender.then_some(mac)
    }

    /// Enables or disables events for all sessions, in addition to those whose rule logs them.
    pub fn set_has_session_watcher(&mut self, watched: bool) {
        self.events.has_session_watcher = watched;
    }

    /// Returns true if events are generated for all sessions.
    pub fn has_session_watcher(&self) -> bool {
        self.events.has_session_watcher
    }
}
