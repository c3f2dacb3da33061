//! What happened to this node, kept over restarts: `events` shows that of all nodes in one order.
//!
//! | file | holds |
//! |---|---|
//! | `clock` | when an event was: never before one that this node knew of |
//! | `file` | the events on disk, in bounded space |
//! | `happening` | what can happen |
//! | `members` | changes of the membership, from what the cluster agreed on |
//! | `policy` | policies as they come in force |
//! | `words` | what happened, in words |
//! | `writer` | the one thread that keeps events |
//!
//! Noting something costs its caller no wait, whatever the disk does: the thread of the heartbeats notes too.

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

/// Events that wait for the writer. What does not fit is counted, and the journal says so.
const WAITING_MAX: usize = 256;
/// Events in memory, about as many as the files hold. The oldest goes.
const KEPT_MAX: usize = 8_192;
/// Shorter stops of the process are no events: on a busy machine there are many in a minute. The log has them.
const PAUSE_MS_MIN: u64 = 1_000;
/// How long the last events may take to the disk as the node ends.
const FINISH_MAX: Duration = Duration::from_secs(1);

/// What a node knows of its past. Shared by all threads.
pub(crate) struct Journal {
    shared: Arc<JournalShared>,
    to_writer: SyncSender<JournalOrder>,
    /// Whether the last that was noted about it is that this node is in sync.
    in_sync: AtomicBool,
}

/// What the writer has too.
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
    /// Goes on with the events in that directory, which is made if there is none. If it cannot be used, the node runs
    /// all the same: events are kept in memory, and the log says so.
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

    /// Notes that the daemon runs, and how its last run ended.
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

    /// Notes that something happened now. Never waits.
    pub(crate) fn note(&self, what: Happening) {
        let event = EventShow { at_unix_ms: self.shared.clock.stamp(unix_ms()), ..what.into() };
        if self.to_writer.try_send(JournalOrder::Keep(Box::new(event))).is_err() {
            self.shared.left_out.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Notes what heartbeats have told, if it is an event.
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

    /// The time of the newest event that this node knows of, its own or another's: for the other nodes, so that what
    /// they note from now on comes after it.
    pub(crate) fn latest_ms(&self) -> u64 {
        self.shared.clock.latest_ms()
    }

    /// Another node knows of an event at that time.
    pub(crate) fn heard_ms(&self, ms: u64) {
        self.shared.clock.hear(ms, unix_ms());
    }

    /// Whether this node has noted what all nodes call so.
    fn has_noted(&self, shared: &str) -> bool {
        self.shared.kept().iter().any(|event| event.shared.as_deref() == Some(shared))
    }

    /// This node's events, as far as they are asked for.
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

    /// Waits, for a moment, until all that was noted is kept: the node ends.
    pub(crate) fn finish(&self) {
        let (done, finished) = sync_channel(1);
        if self.to_writer.try_send(JournalOrder::Say(done)).is_ok() {
            // A disk that hangs must not keep the node from ending.
            let _ = finished.recv_timeout(FINISH_MAX);
        }
    }
}

#[cfg(test)]
mod tests;
