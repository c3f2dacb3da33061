//! Queue of events for the control plane. The queue is bounded and drops events when full, so the dataplane
//! never blocks on it.

use crate::engine::{Book, Event};

/// Capacity of the event queue. Further events are dropped and counted. The size covers one worker iteration:
/// four commands that end 1,024 sessions each, one sweep call and one packet batch.
pub(in crate::engine) const EVENTS_MAX: usize = 5_504;
/// Queue entries that session and flow events may not use, so that other events still fit.
pub(in crate::engine) const EVENTS_RESERVED: usize = 128;

/// Events that the worker has not collected yet.
pub(in crate::engine) struct EventQueue {
    /// Preallocated for [`EVENTS_MAX`] entries, and never grows beyond that.
    events: Vec<Event>,
    /// Session and flow events dropped since the last call to `take_events`.
    about_sessions_left_out: u64,
}

impl Default for EventQueue {
    fn default() -> Self {
        EventQueue { events: Vec::with_capacity(EVENTS_MAX), about_sessions_left_out: 0 }
    }
}

impl Book {
    /// Drains the queue into `each`. If session or flow events were dropped, first passes an `Event::LeftOut`
    /// with their number.
    pub fn take_events(&mut self, mut each: impl FnMut(Event)) {
        let EventQueue { events, about_sessions_left_out } = &mut self.events;
        if *about_sessions_left_out > 0 {
            each(Event::LeftOut(std::mem::take(about_sessions_left_out)));
        }
        events.drain(..).for_each(&mut each);
    }

    pub(in crate::engine) fn push_event(&mut self, event: Event) {
        self.push_up_to(EVENTS_MAX, event);
    }

    /// Queues a session or flow event. These events can be numerous, so they may not use the reserved
    /// entries.
    pub(in crate::engine) fn push_session_event(&mut self, event: Event) {
        let is_in = self.push_up_to(EVENTS_MAX - EVENTS_RESERVED, event);
        self.events.about_sessions_left_out += u64::from(!is_in);
    }

    fn push_up_to(&mut self, most: usize, event: Event) -> bool {
        let has_room = self.events.events.len() < most;
        if has_room {
            self.events.events.push(event);
        } else {
            self.counters.events_left_out += 1;
        }
        has_room
    }
}
