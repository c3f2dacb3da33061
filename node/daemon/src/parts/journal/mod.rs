//! This node's event journal, which persists across restarts. `tidegate events` merges the journals of all
//! nodes in one order.
//!
//! | Module | Contents |
//! |---|---|
//! | `clock` | Timestamps that never precede a known event |
//! | `file` | Size-limited storage on disk |
//! | `happening` | The kinds of events |
//! | `members` | Membership changes from the cluster's audit log |
//! | `policy` | Policy activation events |
//! | `words` | Event names and message texts |
//! | `writer` | The thread that stores events |
//!
//! Recording an event never waits for the disk, because the heartbeat thread records events too.

mod clock;
mod file;
mod happening;
mod members;
mod policy;
mod words;
mod writer;

pub(crate) use happening::Happening;
pub(crate) use members::follow;
pub(crate) use policy::Coming;
pub(crate) use words::name_nodes;

use clock::EventClock;
use std::collections::VecDeque;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tidegate_api::EventKind;
use tidegate_api::lock;
use tidegate_api::moment::unix_ms;
use tidegate_api::{EventShow, OwnEventQuery, OwnEvents};
use tidegate_sync::replication::coordinator::CoordinatorEvent as Heard;
use writer::{JournalOrder, JournalWriter};

/// Capacity of the writer's queue. Further events are dropped, and their number is recorded in the journal.
const WAITING_MAX: usize = 256;
/// Maximum number of events in memory, about as many as the files hold. The oldest are discarded first.
const KEPT_MAX: usize = 8_192;
/// Stalls of the daemon that are shorter than this go to the log but not to the journal, because a busy
/// machine can have many per minute.
const PAUSE_MS_MIN: u64 = 1_000;
/// Maximum wait at shutdown for the last events to be written.
const FINISH_MAX: Duration = Duration::from_secs(1);

/// The node's event journal, shared by all threads.
pub(crate) struct Journal {
    shared: Arc<JournalShared>,
    to_writer: SyncSender<JournalOrder>,
    /// True if an "in sync" event has been recorded, and no stall or loss of sync since.
    in_sync: AtomicBool,
}

/// State shared with the writer thread.
#[derive(Default)]
struct JournalShared {
    clock: EventClock,
    left_out: AtomicU64,
    kept: Mutex<VecDeque<EventShow>>,
}

impl JournalShared {
    fn kept(&self) -> MutexGuard<'_, VecDeque<EventShow>> {
        lock(&self.kept)
    }
}

impl Journal {
    /// Opens the journal in `directory`, creating the directory if needed. If it is unusable, logs a warning
    /// and keeps events in memory only.
    pub(crate) fn open(directory: &Path) -> Arc<Journal> {
        let (to_writer, orders) = sync_channel(WAITING_MAX);
        let shared = Arc::new(JournalShared::default());
        let writer = JournalWriter::open(directory, shared.clone());
        let thread = std::thread::Builder::new().name("journal".to_owned());
        if let Err(error) = thread.spawn(move || writer.run(&orders)) {
            tracing::warn!(
                "`tidegate events` will show no new events from this node: cannot start a thread: {error}"
            );
        }
        Arc::new(Journal { shared, to_writer, in_sync: AtomicBool::default() })
    }

    /// Records the daemon's start, and how its previous run ended.
    pub(crate) fn begin(&self) {
        let is_about_runs = |event: &&EventShow| {
            event.kind == EventKind::Node && matches!(&*event.what, "started" | "ending")
        };
        let last = self.shared.kept().iter().rev().find(is_about_runs).map(|event| event.what.clone());
        let cause = match last.as_deref() {
            None => "first start on this machine",
            Some("ending") => "the previous run shut down cleanly",
            Some(_) => "the previous run did not shut down cleanly: it was killed, crashed or lost power",
        };
        self.note(Happening::Started { cause: cause.to_owned() });
    }

    /// Records an event with the current time. Never blocks.
    pub(crate) fn note(&self, what: Happening) {
        let event = EventShow { at_unix_ms: self.shared.clock.stamp(unix_ms()), ..what.into() };
        if self.to_writer.try_send(JournalOrder::Keep(Box::new(event))).is_err() {
            self.shared.left_out.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Records an event from the replication coordinator. Ignores short stalls and repeated "in sync" events.
    pub(crate) fn note_heard(&self, heard: &Heard) {
        let is_event = match heard {
            Heard::Paused { ms } => *ms >= PAUSE_MS_MIN,
            Heard::InSync => !self.in_sync.load(Ordering::Relaxed),
            Heard::Alive { .. } | Heard::Down { .. } | Heard::CutOff => true,
        };
        if !is_event {
            return;
        }
        match heard {
            Heard::InSync => self.in_sync.store(true, Ordering::Relaxed),
            Heard::CutOff | Heard::Paused { .. } => self.in_sync.store(false, Ordering::Relaxed),
            Heard::Alive { .. } | Heard::Down { .. } => {}
        }
        self.note(heard.into());
    }

    /// Returns the timestamp of the newest known event, local or remote. Peers receive it so that their later
    /// events sort after it.
    pub(crate) fn latest_ms(&self) -> u64 {
        self.shared.clock.latest_ms()
    }

    /// Advances the clock to the timestamp of a peer's newest known event.
    pub(crate) fn heard_ms(&self, ms: u64) {
        self.shared.clock.hear(ms, unix_ms());
    }

    /// Returns true if the journal has an event with this key, which identifies the same event on all nodes.
    fn has_noted(&self, shared: &str) -> bool {
        self.shared.kept().iter().any(|event| event.shared.as_deref() == Some(shared))
    }

    /// Returns this node's events that match the query, oldest first.
    pub(crate) fn events(&self, asked: &OwnEventQuery) -> OwnEvents {
        let kept = self.shared.kept();
        let is_asked = |event: &&EventShow| {
            asked.since_unix_ms.is_none_or(|since| event.at_unix_ms >= since)
                && asked.after.is_none_or(|after| event.number > after)
        };
        let newest_first = kept.iter().rev().filter(is_asked).take(asked.last.unwrap_or(usize::MAX));
        let mut events: Vec<EventShow> = newest_first.cloned().collect();
        events.reverse();
        let newest = kept.back().map_or(0, |event| event.number);
        OwnEvents { events, newest, latest_unix_ms: self.latest_ms() }
    }

    /// Waits briefly at shutdown until all queued events are stored.
    pub(crate) fn finish(&self) {
        let (done, finished) = sync_channel(1);
        if self.to_writer.try_send(JournalOrder::Say(done)).is_ok() {
            // A hung disk must not block shutdown.
            let _ = finished.recv_timeout(FINISH_MAX);
        }
    }
}

#[cfg(test)]
mod tests;
