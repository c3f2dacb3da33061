//! The records that wait for syslog servers and IPFIX collectors, and the order in which they are sent or discarded.
//!
//! Records wait unformatted. One that several destinations want is stored once, so that all of them can share one
//! memory limit. This module reads no clock.

mod queue;
mod record;
#[cfg(test)]
mod tests;

pub(super) use queue::{NextRecord, Subscription};
pub(super) use record::{QueuedRecord, RecordContent};

use super::rate_limit::RecordPriority;
use arc_swap::ArcSwap;
use queue::DestinationQueue;
use std::sync::Arc;
use tidegate_dataplane::names::NameRegistry;
use tidegate_dataplane::time::Now;

/// Numbers of events that were dropped before they reached the backlog.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct DroppedEvents {
    /// Events of every kind, including denials.
    pub(super) all: u64,
    /// Starts and ends of sessions.
    pub(super) sessions: u64,
    /// Starts and ends of the sessions whose rule has `log = true`.
    pub(super) logged_sessions: u64,
}

/// The queues of all destinations, which are identified by their index.
pub(super) struct Backlog {
    queues: Vec<DestinationQueue>,
    used_bytes: usize,
    limit_bytes: usize,
    /// The latest registry in which no ID has been reused. New records share it.
    names: Arc<ArcSwap<NameRegistry>>,
}

impl Backlog {
    /// Creates a queue for each subscription and its rate per second. An empty queue takes no memory.
    pub(super) fn new(destinations: &[(Subscription, u32)], limit_bytes: usize) -> Backlog {
        let queue = |(subscription, rate_per_s): &(Subscription, u32)| {
            DestinationQueue::new(*subscription, *rate_per_s, limit_bytes / QueuedRecord::BYTES_MIN)
        };
        Backlog {
            queues: destinations.iter().map(queue).collect(),
            used_bytes: 0,
            limit_bytes,
            names: Arc::default(),
        }
    }

    /// Sets the names for the following events. Waiting records keep the old registry if their IDs may be reused.
    pub(super) fn set_names(&mut self, names: Arc<NameRegistry>) {
        if self.names.load().id_reuse_generation() == names.id_reuse_generation() {
            self.names.store(names);
        } else {
            self.names = Arc::new(ArcSwap::new(names));
        }
    }

    /// Queues a record for each destination that wants it. Discards records if the memory limit is then exceeded.
    pub(super) fn push(&mut self, content: &RecordContent, now: Now) {
        let priority: RecordPriority = match content {
            RecordContent::Event(event) => RecordPriority::of_event(event),
            RecordContent::Tunnel(_) => RecordPriority::Normal,
        };
        let mut record: Option<Arc<QueuedRecord>> = None;
        for queue in self.queues.iter_mut().filter(|queue| queue.subscription.includes(content)) {
            let create =
                || QueuedRecord { content: content.clone(), queued_at: now, names: self.names.clone() };
            queue.push(priority, now, || record.get_or_insert_with(|| Arc::new(create())).clone());
        }
        self.used_bytes += record.map_or(0, |record| record.bytes(self.queues.len()));
        while self.used_bytes > self.limit_bytes {
            // A dead server must not take the room of a healthy one.
            let queues = self.queues.iter_mut().filter(|queue| queue.len() > 0);
            let worst = queues.max_by_key(|queue| (queue.is_stalled(now), queue.len()));
            let Some(record) = worst.and_then(|queue| queue.discard_least_important(now)) else { break };
            self.release(&record);
        }
    }

    /// Takes the next record that the destination's rate allows.
    pub(super) fn pop(&mut self, destination: usize, now: Now) -> NextRecord<QueuedRecord> {
        while let Some(record) = self.queues[destination].discard_stale_denial(now) {
            self.release(&record);
        }
        self.queues[destination].pop(now).map(|record| {
            self.release(&record);
            Arc::unwrap_or_clone(record)
        })
    }

    /// Frees the memory of a record that has left a queue, unless it still waits in another.
    fn release(&mut self, record: &Arc<QueuedRecord>) {
        if Arc::strong_count(record) == 1 {
            self.used_bytes -= record.bytes(self.queues.len());
        }
    }

    pub(super) fn count_dropped_events(&mut self, dropped: DroppedEvents, now: Now) {
        for queue in &mut self.queues {
            let sessions: u64 = match queue.subscription {
                Subscription::AllFlows => dropped.sessions,
                Subscription::Syslog | Subscription::LoggedFlows => dropped.logged_sessions,
            };
            queue.count_discarded(dropped.all, sessions > 0, now);
        }
    }

    pub(super) fn queues(&self) -> &[DestinationQueue] {
        &self.queues
    }

    /// Raises every lower rate to `rate_per_s`.
    pub(super) fn raise_rates(&mut self, rate_per_s: u32) {
        self.queues.iter_mut().for_each(|queue| queue.raise_rate(rate_per_s));
    }
}
