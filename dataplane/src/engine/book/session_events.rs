//! Session lifecycle events, for operators who watch sessions and for rule logging.
//!
//! While a watcher is attached ([`Book::set_watched`]), this node produces a [`SessionEvent`] when it creates
//! a session, changes its state or ends it. Creation and deletion also produce one if the session's rule has
//! `log = true`. Otherwise the packet path only tests a flag. Replicas that are inserted, updated or deleted
//! at a peer's request normally produce no event.

use crate::addr::Tuple;
use crate::engine::book::filter::{Detail, Outline};
use crate::engine::{Book, Event, SessionFilter, hot_flag};
use crate::names::{AppId, RuleId, ZoneId};
use crate::route::{EgressId, PortId};
use crate::session::copy::TranslatedEnds;
use crate::session::record::{SessionId, mark};
use crate::session::{EndReason, State};
use crate::table::SlotId;
use crate::time::Now;

/// The kind of a session event.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Happened {
    Created,
    /// The session changed state.
    Changed {
        /// The previous state.
        from: State,
    },
    Ended(EndReason),
}

/// A session lifecycle event, with a snapshot of the session at that time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SessionEvent {
    pub what: Happened,
    pub at: Now,
    /// True if the session's rule has `log = true`.
    pub logged: bool,
    pub id: SessionId,
    /// Tuple of the original direction.
    pub tuple: Tuple,
    /// Addresses and ports after NAT, if the session is translated.
    pub outside: Option<TranslatedEnds>,
    /// Ingress zone, per direction.
    pub zones: [ZoneId; 2],
    /// Ingress and egress interface of the original direction, if known.
    pub ports: [Option<PortId>; 2],
    /// The derived state. For an ended session, its last state.
    pub state: State,
    /// The rule that permits the session.
    pub rule: RuleId,
    /// The application that the session matched.
    pub application: AppId,
    /// True if an ALG opened the session (J12).
    pub is_child: bool,
    /// The policy revision that supplied the rule and the timeout.
    pub revision: u32,
    /// Packets forwarded per direction, including those that peers have reported.
    pub packets: [u64; 2],
    /// Bytes forwarded (IP length) per direction, including those that peers have reported.
    pub bytes: [u64; 2],
    pub created: Now,
    /// Milliseconds until the configured idle timeout elapses, or `None` if the timeout is `never` or
    /// unknown.
    pub remaining_ms: Option<u64>,
}

impl SessionFilter {
    /// Returns true if the event's session matches the filter, before or after NAT.
    pub fn fits_event(&self, e: &SessionEvent) -> bool {
        let detail = Detail {
            id: e.id,
            rule: e.rule,
            application: e.application,
            is_child: e.is_child,
            ports: [e.ports[0], e.ports[1], None, None],
            duration_ms: e.at.since(e.created),
            remaining_ms: e.remaining_ms,
            packets: e.packets[0].saturating_add(e.packets[1]),
            bytes: e.bytes[0].saturating_add(e.bytes[1]),
        };
        let fits = |tuple| self.fits_outline(&Outline { tuple, zones: e.zones, state: e.state });
        (fits(e.tuple) || e.outside.is_some_and(|ends| fits(ends.tuple(e.tuple.protocol))))
            && self.fits_detail(&detail)
    }
}

impl Book {
    /// Enables or disables events for all sessions, in addition to those whose rule logs them.
    pub fn set_watched(&mut self, watched: bool) {
        self.watched = watched;
    }

    /// Returns true if events are generated for all sessions.
    pub fn is_watched(&self) -> bool {
        self.watched
    }

    /// Emits the creation event if the session is watched or logged. Call this after counting the first
    /// packet.
    #[inline]
    pub(in crate::engine) fn report_created(&mut self, slot: SlotId) {
        if self.watched || self.is_logged(slot) {
            self.report(slot, Happened::Created);
        }
    }

    /// Emits a state change event if a watcher is attached and the session's state differs from `before`.
    #[inline]
    pub(in crate::engine) fn report_change(&mut self, slot: SlotId, before: u8) {
        if self.watched && self.sessions.hot(slot).state != before {
            self.report(slot, Happened::Changed { from: State::from_u8(before) });
        }
    }

    /// Emits the end event if the session is watched or logged, unless it is a drill's dummy session. Call
    /// this before removing the session.
    #[inline]
    pub(in crate::engine) fn report_end(&mut self, slot: SlotId, reason: EndReason) {
        // The mass expiry of dummy sessions would push the events of real ones out of the queue.
        if (self.watched || self.is_logged(slot)) && !super::fill::is_dummy(self.sessions.hot(slot)) {
            self.report(slot, Happened::Ended(reason));
        }
    }

    /// Records whether the rule that permits the session has logging enabled.
    pub(in crate::engine) fn set_logged(&mut self, slot: SlotId, logged: bool) {
        let hot = self.sessions.hot_mut(slot);
        hot.flags = if logged { hot.flags | hot_flag::LOG } else { hot.flags & !hot_flag::LOG };
    }

    fn is_logged(&self, slot: SlotId) -> bool {
        self.sessions.hot(slot).flags & hot_flag::LOG != 0
    }

    fn report(&mut self, slot: SlotId, what: Happened) {
        let (hot, cold, now) = (self.sessions.hot(slot), self.sessions.cold(slot), self.clock);
        let [_, came_back] = self.sessions.seen_ports(slot);
        // Use only the cached egress. An event never triggers a route lookup.
        let egress = match hot.egress_generation == self.routes.generation() {
            true => self.routes.egress(EgressId(hot.egress[0])).map(|e| e.port),
            false => None,
        };
        let (packets, bytes) = self.others(slot);
        let event = SessionEvent {
            what,
            at: now,
            logged: self.is_logged(slot),
            id: cold.id(),
            tuple: self.sessions.first_tuple(slot),
            outside: self.outside_ends(slot).as_ref().and_then(TranslatedEnds::of),
            zones: hot.zone,
            ports: [self.sessions.seen_ports(slot)[0], egress.or(came_back)],
            state: State::from_u8(hot.state),
            rule: cold.rule,
            application: cold.application,
            is_child: cold.marks & mark::CHILD != 0,
            revision: cold.revision,
            packets: [0, 1].map(|w| cold.packets[w].saturating_add(packets[w])),
            bytes: [0, 1].map(|w| cold.bytes[w].saturating_add(bytes[w])),
            created: Now(now.0.saturating_sub(cold.age_ms(now))),
            remaining_ms: self.remaining_ms(slot, now),
        };
        self.push_session_event(Event::Session(event));
    }
}
