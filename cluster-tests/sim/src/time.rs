//! The virtual clock and event queue of a simulation.

use std::collections::BTreeMap;
use tidegate_dataplane::splitmix::finalize as mix;

/// A virtual clock with a queue of future events. Events with the same time run in insertion order.
#[derive(Debug)]
pub(super) struct Scheduler<E> {
    /// Microseconds since the start of the run.
    pub(super) now: u64,
    /// A running hash of the event history. Two runs of the same seed must produce the same value.
    pub(super) trace_hash: u64,
    sequence: u64,
    queue: BTreeMap<(u64, u64), E>,
}

impl<E> Scheduler<E> {
    pub(super) fn new() -> Self {
        Scheduler { now: 0, trace_hash: 0, sequence: 0, queue: BTreeMap::new() }
    }

    pub(super) fn schedule(&mut self, when: u64, event: E) {
        self.sequence += 1;
        self.queue.insert((when.max(self.now), self.sequence), event);
    }

    /// Advances the clock to the next event and returns it. If no event is due by `end`, advances to `end`
    /// and returns `None`.
    pub(super) fn next_event_until(&mut self, end: u64) -> Option<E> {
        let next = self.queue.first_entry().filter(|next| next.key().0 <= end);
        let Some(next) = next else {
            self.now = end;
            return None;
        };
        let ((when, sequence), event) = next.remove_entry();
        self.now = when;
        self.mix_into_trace(when.rotate_left(20) ^ sequence);
        Some(event)
    }

    /// Mixes a value into the trace hash.
    pub(super) fn mix_into_trace(&mut self, value: u64) {
        self.trace_hash = mix(self.trace_hash ^ value);
    }
}
