//! The preallocated rings through which the workers pass their events to the control plane.

use super::backlog::DroppedEvents;
use super::rate_limit::RecordPriority;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tidegate_dataplane::engine::{EngineEvent, SessionEventKind};

/// Smallest capacity of a worker's ring. With one poll per [`RING_POLL_INTERVAL`], this allows over 300,000 events per
/// second.
pub(super) const RING_CAPACITY_MIN: usize = 8_192;
/// Capacity of all rings together if a server or collector is configured. A worker ends sessions faster than its ring
/// is polled, so the rings must hold a whole burst.
const BURST_CAPACITY: usize = 65_536;
/// The most memory that [`BURST_CAPACITY`] adds.
pub(super) const EXTRA_RING_BYTES_MAX: usize =
    (BURST_CAPACITY - RING_CAPACITY_MIN) * size_of::<EngineEvent>();
/// Polling interval for the rings.
pub(super) const RING_POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The counts of [`DroppedEvents`] for all workers.
#[derive(Default)]
pub(super) struct DropCounters {
    all: AtomicU64,
    sessions: AtomicU64,
    logged_sessions: AtomicU64,
}

impl DropCounters {
    fn count(&self, event: &EngineEvent) {
        let (all, sessions, logged_sessions): (u64, u64, u64) = match event {
            // Only sessions that end together can fill the engine's list.
            EngineEvent::EventsDropped(count) => (*count, *count, *count),
            EngineEvent::Session(it) if !matches!(it.kind, SessionEventKind::StateChanged { .. }) => {
                (1, 1, it.is_rule_logging_enabled.into())
            }
            _ => (1, 0, 0),
        };
        self.all.fetch_add(all, Ordering::Relaxed);
        if sessions > 0 {
            self.sessions.fetch_add(sessions, Ordering::Relaxed);
            self.logged_sessions.fetch_add(logged_sessions, Ordering::Relaxed);
        }
    }

    pub(super) fn take(&self) -> DroppedEvents {
        let [logged_sessions, sessions, all] =
            [&self.logged_sessions, &self.sessions, &self.all].map(|count| count.swap(0, Ordering::Relaxed));
        DroppedEvents { all, sessions, logged_sessions }
    }
}

/// The worker's end of an event ring.
pub(crate) struct EventRingSender {
    ring: rtrb::Producer<EngineEvent>,
    capacity: usize,
    dropped_events: Arc<DropCounters>,
}

impl EventRingSender {
    /// Queues an event. Returns false if the ring is full. An `EventsDropped` event is only added to the drop
    /// count. Never blocks, allocates or wakes another thread.
    pub(crate) fn push(&mut self, event: EngineEvent) -> bool {
        let is_drop_count: bool = matches!(event, EngineEvent::EventsDropped(_));
        if !is_drop_count
            && RecordPriority::of_event(&event).fits_queue(self.ring.slots(), self.capacity)
            && self.ring.push(event).is_ok()
        {
            return true;
        }
        self.dropped_events.count(&event);
        // Return true for `EventsDropped`, because the engine has already counted those drops.
        is_drop_count
    }
}

/// Creates one ring per worker. `has_backlog` is true if a syslog server or an IPFIX collector is configured.
pub(super) fn create_rings(
    workers: u16,
    has_backlog: bool,
    dropped_events: &Arc<DropCounters>,
) -> (Vec<EventRingSender>, Vec<rtrb::Consumer<EngineEvent>>) {
    let create_ring = |_| {
        let share: usize = if has_backlog { BURST_CAPACITY / usize::from(workers) } else { 0 };
        let capacity: usize = share.max(RING_CAPACITY_MIN);
        let (ring, consumer) = rtrb::RingBuffer::new(capacity);
        (EventRingSender { ring, capacity, dropped_events: dropped_events.clone() }, consumer)
    };
    (0..workers).map(create_ring).unzip()
}
