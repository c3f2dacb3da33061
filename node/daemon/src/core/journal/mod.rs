//! This node's event journal, which persists across restarts. `tidegate events` merges the journals of all
//! nodes in one order.
//!
//! | Module | Contents |
//! |---|---|
//! | `clock` | Timestamps that never precede a known event |
//! | `file` | Size-limited storage on disk |
//! | `event` | The events, with their names and texts |
//! | `members` | Membership changes from the cluster's audit log |
//! | `policy` | Policy activation events |
//! | `retention` | Which events give way to newer ones |
//! | `writer` | The thread that stores events |
//!
//! Recording an event never waits for the disk, because the heartbeat thread records events too.

mod clock;
pub(crate) mod event;
mod file;
mod members;
mod policy;
mod retention;
mod writer;

pub(crate) use event::fill_in_node_names;
pub(crate) use members::run_membership_recorder;
pub(crate) use policy::PendingPolicyEvent;
pub(crate) use retention::keep_newest_events;

use clock::EventClock;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tidegate_api::EventKind;
use tidegate_api::{EventInfo, LocalEventQuery, LocalEvents};
use tidegate_sync::replication::coordinator::CoordinatorEvent;
use tidegate_util::{lock, unix_ms};
use writer::{JournalWriter, JournalWriterCommand};

/// Capacity of the writer's queue. Further events are dropped, and their number is recorded in the journal.
const WRITER_QUEUE_CAPACITY: usize = 256;
/// Maximum number of events in memory.
const IN_MEMORY_EVENTS_MAX: usize = 8_192;
/// Stalls of the daemon that are shorter than this go to the log but not to the journal, because a busy
/// machine can have many per minute.
const MIN_JOURNALED_DAEMON_STALL_MS: u64 = 1_000;
/// Maximum wait at shutdown for the last events to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The node's event journal, shared by all threads.
pub(crate) struct EventJournal {
    shared: Arc<SharedJournalState>,
    writer_queue: SyncSender<JournalWriterCommand>,
    /// True if an "in sync" event has been recorded, and no stall or loss of sync since.
    is_recorded_as_in_sync: AtomicBool,
}

/// State shared with the writer thread.
#[derive(Default)]
struct SharedJournalState {
    clock: EventClock,
    dropped_events: AtomicU64,
    events: Mutex<Vec<EventInfo>>,
}

impl SharedJournalState {
    fn lock_events(&self) -> MutexGuard<'_, Vec<EventInfo>> {
        lock(&self.events)
    }
}

impl EventJournal {
    /// Opens the journal in `directory`, creating the directory if needed. If it is unusable, logs a warning
    /// and keeps events in memory only.
    pub(crate) fn open(directory: &Path) -> Arc<EventJournal> {
        let (writer_queue, commands) = sync_channel(WRITER_QUEUE_CAPACITY);
        let shared = Arc::new(SharedJournalState::default());
        let writer = JournalWriter::open(directory, shared.clone());
        let thread = std::thread::Builder::new().name("journal".to_owned());
        if let Err(error) = thread.spawn(move || writer.run(&commands)) {
            tracing::warn!(
                "`tidegate events` will show no new events from this node: cannot start a thread: {error}"
            );
        }
        Arc::new(EventJournal { shared, writer_queue, is_recorded_as_in_sync: AtomicBool::default() })
    }

    /// Records the daemon's start, and how its previous run ended.
    pub(crate) fn record_daemon_start(&self) {
        let is_start_or_stop = |event: &&EventInfo| {
            event.kind == EventKind::Node && matches!(&*event.event_type, "started" | "ending")
        };
        let last = self
            .shared
            .lock_events()
            .iter()
            .rev()
            .find(is_start_or_stop)
            .map(|event| event.event_type.clone());
        let cause = match last.as_deref() {
            None => "first start on this machine",
            Some("ending") => "the previous run shut down cleanly",
            Some(_) => "the previous run did not shut down cleanly: it was killed, crashed or lost power",
        };
        self.record(event::started(cause));
    }

    /// Records an event with the current time. Never blocks.
    pub(crate) fn record(&self, event: EventInfo) {
        let stamped = EventInfo { at_unix_ms: self.shared.clock.next_timestamp(unix_ms()), ..event };
        if self.writer_queue.try_send(JournalWriterCommand::Store(Box::new(stamped))).is_err() {
            self.shared.dropped_events.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Records an event from the replication coordinator. Ignores short stalls and repeated "in sync" events.
    pub(crate) fn record_coordinator_event(&self, event: &CoordinatorEvent) {
        let should_record = match event {
            CoordinatorEvent::Stalled { duration_ms } => *duration_ms >= MIN_JOURNALED_DAEMON_STALL_MS,
            CoordinatorEvent::InSync => !self.is_recorded_as_in_sync.load(Ordering::Relaxed),
            CoordinatorEvent::PeerUp { .. }
            | CoordinatorEvent::PeerDown { .. }
            | CoordinatorEvent::Partitioned => true,
        };
        if !should_record {
            return;
        }
        match event {
            CoordinatorEvent::InSync => self.is_recorded_as_in_sync.store(true, Ordering::Relaxed),
            CoordinatorEvent::Partitioned | CoordinatorEvent::Stalled { .. } => {
                self.is_recorded_as_in_sync.store(false, Ordering::Relaxed)
            }
            CoordinatorEvent::PeerUp { .. } | CoordinatorEvent::PeerDown { .. } => {}
        }
        self.record(event::from_coordinator(event));
    }

    /// Returns the timestamp of the newest known event, local or remote. Peers receive it so that their later
    /// events sort after it.
    pub(crate) fn latest_timestamp_ms(&self) -> u64 {
        self.shared.clock.latest_timestamp_ms()
    }

    /// Advances the clock to the timestamp of a peer's newest known event.
    pub(crate) fn observe_peer_timestamp(&self, ms: u64) {
        self.shared.clock.advance_if_plausible(ms, unix_ms());
    }

    /// Returns true if the journal has an event with this key, which identifies the same event on all nodes.
    fn has_event(&self, dedup_key: &str) -> bool {
        self.shared.lock_events().iter().any(|event| event.dedup_key.as_deref() == Some(dedup_key))
    }

    /// Returns this node's events that match the query, oldest first.
    pub(crate) fn events(&self, query: &LocalEventQuery) -> LocalEvents {
        let stored = self.shared.lock_events();
        let matches_query = |event: &&EventInfo| {
            query.since_unix_ms.is_none_or(|since| event.at_unix_ms >= since)
                && query.after_sequence_number.is_none_or(|after| event.sequence_number > after)
        };
        let mut matching: Vec<&EventInfo> = stored.iter().filter(matches_query).collect();
        keep_newest_events(&mut matching, query.max_newest_events.unwrap_or(usize::MAX));
        let events: Vec<EventInfo> = matching.into_iter().cloned().collect();
        let newest = stored.last().map_or(0, |event| event.sequence_number);
        LocalEvents {
            events,
            newest_sequence_number: newest,
            newest_known_event_unix_ms: self.latest_timestamp_ms(),
        }
    }

    /// Waits briefly at shutdown until all queued events are stored.
    pub(crate) fn flush(&self) {
        let (done, finished) = sync_channel(1);
        if self.writer_queue.try_send(JournalWriterCommand::Flush(done)).is_ok() {
            // A hung disk must not block shutdown.
            let _ = finished.recv_timeout(FLUSH_TIMEOUT);
        }
    }
}

#[cfg(test)]
mod tests;
