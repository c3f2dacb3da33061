//! What becomes of sessions, told to whoever watches, and to the log where a rule asks for it.
//!
//! A session's birth, each change of its state and its end make one [`SessionEvent`] while somebody
//! watches ([`Book::set_watched`]); its birth and end also when its rule has `log = true`. Otherwise
//! nothing is done: the packet path asks one bit.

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

/// What happened to a session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Happened {
    /// It was set up.
    Created,
    /// Its state is another one.
    Changed {
        /// The state before.
        from: State,
    },
    /// It is gone.
    Ended(EndReason),
}

/// One event in a session's life, with what is known of the session at that moment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SessionEvent {
    /// What happened.
    pub what: Happened,
    /// When.
    pub at: Now,
    /// Whether the session's rule wants it logged.
    pub logged: bool,
    /// Identity.
    pub id: SessionId,
    /// First direction.
    pub tuple: Tuple,
    /// What it leaves with, where it is translated.
    pub outside: Option<TranslatedEnds>,
    /// Ingress zone of each wing.
    pub zones: [ZoneId; 2],
    /// Port that the first direction comes in by, and the one that it leaves by, where known.
    pub ports: [Option<PortId>; 2],
    /// Derived state; of an ended session the last one.
    pub state: State,
    /// Rule that permits it.
    pub rule: RuleId,
    /// Application that it matched as.
    pub application: AppId,
    /// Whether a helper opened it (J12).
    pub is_child: bool,
    /// Policy revision that rule and timeout come from.
    pub revision: u32,
    /// Packets forwarded, of each wing.
    pub packets: [u64; 2],
    /// Bytes forwarded (IP length), of each wing.
    pub bytes: [u64; 2],
    /// When it was set up.
    pub created: Now,
    /// Milliseconds until it ages out; `None` for `never`.
    pub remaining_ms: Option<u64>,
}

impl SessionFilter {
    /// Whether an event is about a session that the filter means.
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
    /// Starts or stops telling of every session, not only of those that are logged.
    pub fn set_watched(&mut self, watched: bool) {
        self.watched = watched;
    }

    /// Whether it tells of every session.
    pub fn is_watched(&self) -> bool {
        self.watched
    }

    /// A session was set up and its first packet counted.
    #[inline]
    pub(in crate::engine) fn report_created(&mut self, slot: SlotId) {
        if self.watched || self.is_logged(slot) {
            self.report(slot, Happened::Created);
        }
    }

    /// A packet was taken into a session whose state was `before`.
    #[inline]
    pub(in crate::engine) fn report_change(&mut self, slot: SlotId, before: u8) {
        if self.watched && self.sessions.hot(slot).state != before {
            self.report(slot, Happened::Changed { from: State::from_u8(before) });
        }
    }

    /// A session is about to leave the table.
    #[inline]
    pub(in crate::engine) fn report_end(&mut self, slot: SlotId, reason: EndReason) {
        // The mass expiry of dummy sessions would push the events of real ones out of the queue.
        if (self.watched || self.is_logged(slot)) && !super::fill::is_dummy(self.sessions.hot(slot)) {
            self.report(slot, Happened::Ended(reason));
        }
    }

    /// Notes whether the rule that lets a session in wants its end logged.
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
        // Only what is at hand: no route is looked up to tell of a session.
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
