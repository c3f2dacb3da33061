//! Carries session and refused-flow events from the workers to watchers and logs.
//!
//! Each worker writes to a preallocated ring, and a task polls the rings many times per second, so a worker
//! never wakes another thread. A stalled watcher or log server can neither slow a worker nor increase memory
//! use. Events that do not fit are dropped, and their number is reported.

mod connection;
mod ipfix;
mod logs;
mod rate_limit;
mod record;
mod send;
mod syslog;
#[cfg(test)]
mod tests;
mod tunnel;
mod watch;

pub(crate) use logs::FlowLogs;
pub(crate) use record::{WallClockConverter, session_watch_line};
pub(crate) use tunnel::TunnelRecord;
pub(crate) use watch::{FlowLogWatcherItem, SessionWatcher, WATCHERS_MAX, WatcherRegistry};

use crate::policy::PolicyStore;
use rate_limit::RecordPriority;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tidegate_dataplane::engine::EngineEvent;

/// Capacity of each worker's ring. With one poll per [`RING_POLL_INTERVAL`], this allows over 300,000 events per second.
const EVENT_RING_CAPACITY: usize = 8_192;
/// Polling interval for the rings.
const RING_POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The worker's end of an event ring.
pub(crate) struct EventRingSender {
    ring: rtrb::Producer<EngineEvent>,
    dropped_events: Arc<AtomicU64>,
}

impl EventRingSender {
    /// Queues an event. Returns false if the ring is full. An `EventsDropped` event is only added to the drop
    /// count. Never blocks, allocates or wakes another thread.
    pub(crate) fn push(&mut self, event: EngineEvent) -> bool {
        let fits = RecordPriority::of_event(&event).fits_queue(self.ring.slots(), EVENT_RING_CAPACITY);
        let lost = match event {
            EngineEvent::EventsDropped(n) => n,
            event if fits && self.ring.push(event).is_ok() => return true,
            _ => 1,
        };
        self.dropped_events.fetch_add(lost, Ordering::Relaxed);
        // Return true for `EventsDropped`, because the engine has already counted those drops.
        matches!(event, EngineEvent::EventsDropped(_))
    }
}

/// The consumer of all workers' rings.
pub(crate) struct EventReceiver {
    worker_event_rings: Vec<rtrb::Consumer<EngineEvent>>,
    dropped_events: Arc<AtomicU64>,
}

/// Creates one ring per worker.
pub(crate) fn create_event_rings(workers: u16) -> (Vec<EventRingSender>, EventReceiver) {
    let dropped_events = Arc::new(AtomicU64::new(0));
    let (event_senders, worker_event_rings) = (0..workers)
        .map(|_| {
            let (ring, consumer) = rtrb::RingBuffer::new(EVENT_RING_CAPACITY);
            (EventRingSender { ring, dropped_events: dropped_events.clone() }, consumer)
        })
        .unzip();
    (event_senders, EventReceiver { worker_event_rings, dropped_events })
}

impl EventReceiver {
    /// Drains the rings into the watchers and logs. Never returns.
    pub(crate) async fn run_drain_loop(
        mut self,
        watchers: Arc<WatcherRegistry>,
        logs: Arc<FlowLogs>,
        policy: Arc<PolicyStore>,
        clock: WallClockConverter,
    ) {
        let mut tick = tokio::time::interval(RING_POLL_INTERVAL);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tick.tick().await;
            self.drain_rings(&watchers, &logs, &policy, clock);
        }
    }

    /// Drains the rings once, taking no more events than they currently hold.
    pub(crate) fn drain_rings(
        &mut self,
        watchers: &Arc<WatcherRegistry>,
        logs: &FlowLogs,
        policy: &PolicyStore,
        clock: WallClockConverter,
    ) {
        let now = Instant::now();
        let lost = self.dropped_events.swap(0, Ordering::Relaxed);
        if lost > 0 {
            watchers.report_dropped_events(lost);
            logs.count_dropped_events(lost);
        }
        logs.report_dropped_records(now);
        // Watchers read on other threads. Events dropped for a watcher are reported in its next line.
        for ring in &mut self.worker_event_rings {
            for _ in 0..ring.slots() {
                let Ok(event) = ring.pop() else { break };
                if let EngineEvent::Session(session) = &event {
                    watchers.dispatch(session);
                }
                logs.log_event(&event, policy, clock, now);
            }
        }
        watchers.remove_disconnected_watchers();
    }
}
