//! Carries session and refused-flow events from the workers to watchers and logs.
//!
//! Each worker writes to a preallocated ring, and a task polls the rings many times per second, so a worker
//! never wakes another thread. A stalled watcher or log server can neither slow a worker nor increase memory
//! use. Events that do not fit are dropped, and their number is reported.

mod bound;
mod connection;
mod ipfix;
mod logs;
mod record;
mod send;
mod syslog;
#[cfg(test)]
mod tests;
mod tunnel;
mod watch;

pub(crate) use bound::RateBound;
pub(crate) use logs::Logs;
pub(crate) use record::{WallClock, watch_line};
pub(crate) use tunnel::TunnelRecord;
pub(crate) use watch::{SessionWatcher, WATCHERS_MAX, WatcherItem, Watchers};

use crate::parts::policy::PolicyStore;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tidegate_dataplane::engine::Event;

/// Capacity of each worker's ring. With one poll per [`PAUSE`], this allows over 300,000 events per second.
const RING: usize = 8_192;
/// Polling interval for the rings.
const PAUSE: Duration = Duration::from_millis(25);

/// The worker's end of an event ring.
pub(crate) struct EventSender {
    ring: rtrb::Producer<Event>,
    left_out: Arc<AtomicU64>,
}

impl EventSender {
    /// Queues an event. Returns false if the ring is full. A `LeftOut` event is only added to the drop count.
    /// Never blocks, allocates or wakes another thread.
    pub(crate) fn push(&mut self, event: Event) -> bool {
        let lost = match event {
            Event::LeftOut(n) => n,
            event if self.ring.push(event).is_ok() => return true,
            _ => 1,
        };
        self.left_out.fetch_add(lost, Ordering::Relaxed);
        // Return true for `LeftOut`, because the engine has already counted those drops.
        matches!(event, Event::LeftOut(_))
    }
}

/// The consumer of all workers' rings.
pub(crate) struct EventReceiver {
    rings: Vec<rtrb::Consumer<Event>>,
    left_out: Arc<AtomicU64>,
}

/// Creates one ring per worker.
pub(crate) fn rings(workers: u16) -> (Vec<EventSender>, EventReceiver) {
    let left_out = Arc::new(AtomicU64::new(0));
    let (event_senders, rings) = (0..workers)
        .map(|_| {
            let (ring, consumer) = rtrb::RingBuffer::new(RING);
            (EventSender { ring, left_out: left_out.clone() }, consumer)
        })
        .unzip();
    (event_senders, EventReceiver { rings, left_out })
}

impl EventReceiver {
    /// Drains the rings into the watchers and logs. Never returns.
    pub(crate) async fn run(
        mut self,
        hub: Arc<Watchers>,
        logs: Arc<Logs>,
        policy: Arc<PolicyStore>,
        clock: WallClock,
    ) {
        let mut tick = tokio::time::interval(PAUSE);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tick.tick().await;
            self.pass(&hub, &logs, &policy, clock);
        }
    }

    /// Drains the rings once, taking no more events than they currently hold.
    pub(crate) fn pass(&mut self, hub: &Arc<Watchers>, logs: &Logs, policy: &PolicyStore, clock: WallClock) {
        let now = Instant::now();
        let lost = self.left_out.swap(0, Ordering::Relaxed);
        if lost > 0 {
            hub.left_out(lost);
            logs.left_out(lost);
        }
        logs.owed(now);
        // Watchers read on other threads. Events dropped for a watcher are reported in its next line.
        for ring in &mut self.rings {
            for _ in 0..ring.slots() {
                let Ok(event) = ring.pop() else { break };
                if let Event::Session(session) = &event {
                    hub.pass(session);
                }
                logs.pass(&event, policy, clock, now);
            }
        }
        hub.tidy();
    }
}
