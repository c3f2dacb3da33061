//! Queue of events for the control plane. The queue is bounded and drops events when full, so the dataplane
//! never blocks on it.

use crate::engine::state::counters::EngineCounters;
use crate::engine::{EngineEvent, ShardState};

/// Capacity of the event queue. Further events are dropped and counted. The size covers one worker iteration:
/// four commands that end 1,024 sessions each, one sweep call and one packet batch.
pub(in crate::engine) const EVENT_QUEUE_CAPACITY: usize = 5_504;
/// Queue entries that session and flow events may not use, so that other events still fit.
pub(in crate::engine) const RESERVED_NON_SESSION_EVENTS: usize = 128;

/// Events that the worker has not collected yet.
pub(in crate::engine) struct EventQueue {
    /// Preallocated for [`EVENT_QUEUE_CAPACITY`] entries, and never grows beyond that.
    events: Vec<EngineEvent>,
    /// Session and flow events dropped since the last call to `take_events`.
    pub(super) dropped_session_events: u64,
    /// True while an operator is watching sessions, so that events are reported regardless of the rules'
    /// `log` setting.
    pub(in crate::engine) has_session_watcher: bool,
}

impl Default for EventQueue {
    fn default() -> Self {
        EventQueue {
            events: Vec::with_capacity(EVENT_QUEUE_CAPACITY),
            dropped_session_events: 0,
            has_session_watcher: false,
        }
    }
}

impl EventQueue {
    pub(in crate::engine) fn push(&mut self, counters: &mut EngineCounters, event: EngineEvent) {
        self.push_within(EVENT_QUEUE_CAPACITY, counters, event);
    }

    /// Queues the event and returns true, unless the queue already has `limit` events.
    pub(super) fn push_within(
        &mut self,
        limit: usize,
        counters: &mut EngineCounters,
        event: EngineEvent,
    ) -> bool {
        let has_capacity: bool = self.events.len() < limit;
        if has_capacity {
            self.events.push(event);
        } else {
            counters.events_dropped += 1;
        }
        has_capacity
    }
}

impl ShardState {
    /// Drains the queue into `on_event`. If session or flow events were dropped, first passes an
    /// `Event::EventsDropped` with their number.
    pub fn take_events(&mut self, mut on_event: impl FnMut(EngineEvent)) {
        let EventQueue { events, dropped_session_events, .. } = &mut self.events;
        if *dropped_session_events > 0 {
            on_event(EngineEvent::EventsDropped(std::mem::take(dropped_session_events)));
        }
        events.drain(..).for_each(&mut on_event);
    }
}
