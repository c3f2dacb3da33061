//! Carries session and refused-flow events from the workers to watchers and logs.
//!
//! Each worker writes to a preallocated ring, and a task polls the rings many times per second, so a worker
//! never wakes another thread. A stalled watcher or log server can neither slow a worker nor exceed a memory
//! limit. Events that do not fit are dropped, and their number is reported.

mod backlog;
mod connection;
mod feed;
mod ipfix;
mod logs;
mod rate_limit;
mod record;
mod ring;
mod send;
mod syslog;
#[cfg(test)]
mod tests;
mod tunnel;
mod watch;

pub(crate) use logs::FlowLogs;
pub(crate) use record::{WallClockConverter, session_watch_line};
pub(crate) use ring::EventRingSender;
pub(crate) use tunnel::TunnelRecord;
pub(crate) use watch::{FlowLogWatcherItem, SessionWatcher, WATCHERS_MAX, WatcherRegistry};

use crate::policy::PolicyStore;
use backlog::DroppedEvents;
use ring::{DropCounters, RING_POLL_INTERVAL};
use std::sync::Arc;
use tidegate_dataplane::engine::EngineEvent;

/// The consumer of all workers' rings.
pub(crate) struct EventReceiver {
    worker_event_rings: Vec<rtrb::Consumer<EngineEvent>>,
    dropped_events: Arc<DropCounters>,
}

/// Creates one ring per worker. `has_backlog` is true if a syslog server or an IPFIX collector is configured.
pub(crate) fn create_event_rings(workers: u16, has_backlog: bool) -> (Vec<EventRingSender>, EventReceiver) {
    let dropped_events: Arc<DropCounters> = Arc::default();
    let (event_senders, worker_event_rings) = ring::create_rings(workers, has_backlog, &dropped_events);
    (event_senders, EventReceiver { worker_event_rings, dropped_events })
}

impl EventReceiver {
    /// Drains the rings into the watchers and logs. Never returns.
    pub(crate) async fn run_drain_loop(
        mut self,
        watchers: Arc<WatcherRegistry>,
        logs: Arc<FlowLogs>,
        policy: Arc<PolicyStore>,
    ) {
        let mut tick = tokio::time::interval(RING_POLL_INTERVAL);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tick.tick().await;
            self.drain_rings(&watchers, &logs, &policy);
        }
    }

    /// Drains the rings once, taking no more events than they currently hold.
    pub(crate) fn drain_rings(
        &mut self,
        watchers: &Arc<WatcherRegistry>,
        logs: &FlowLogs,
        policy: &PolicyStore,
    ) {
        let dropped: DroppedEvents = self.dropped_events.take();
        if dropped.all > 0 {
            watchers.report_dropped_events(dropped.all);
            logs.count_dropped_events(dropped);
        }
        // Watchers read on other threads. Events dropped for a watcher are reported in its next line.
        for ring in &mut self.worker_event_rings {
            let events = (0..ring.slots()).map_while(|_| ring.pop().ok()).inspect(|event| {
                if let EngineEvent::Session(session) = event {
                    watchers.dispatch(session);
                }
            });
            logs.log_events(events, &policy.name_registry());
        }
        watchers.remove_disconnected_watchers();
    }
}
