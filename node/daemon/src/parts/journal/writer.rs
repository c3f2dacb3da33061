//! The one thread that keeps events: in memory, and on disk as long as that works.

use super::file::Files;
use super::{Happening, JournalShared, KEPT_MAX};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, SyncSender};
use tidegate_api::EventShow;
use tidegate_api::moment::{rfc3339_ms, unix_ms};
use tidegate_sync_net::identity::Directory;

/// What the thread is to do.
pub(super) enum JournalOrder {
    /// Keeps an event.
    Keep(Box<EventShow>),
    /// Says that all before it is done.
    Say(SyncSender<()>),
}

pub(super) struct JournalWriter {
    shared: Arc<JournalShared>,
    directory: PathBuf,
    files: Files,
    next: u64,
    is_failing: bool,
}

impl JournalWriter {
    /// Takes over what the files hold.
    pub(super) fn open(directory: &Path, shared: Arc<JournalShared>) -> JournalWriter {
        let files = Files::in_directory(directory);
        // What is wrong with the directory, reading or writing says.
        drop(Directory::create(directory));
        let found = files.read();
        let mut writer =
            JournalWriter { shared, directory: directory.to_owned(), files, next: 0, is_failing: false };
        let (events, damaged) = found.unwrap_or_else(|error| {
            writer.judge(&Err(error));
            (Vec::new(), 0)
        });
        if damaged > 0 {
            tracing::warn!(
                "the event journal in {} has corrupt lines ({damaged} skipped); some past events are missing",
                directory.display()
            );
        }
        let now_ms = unix_ms();
        events.iter().for_each(|event| writer.shared.clock.hear(event.at_unix_ms, now_ms));
        // Above the numbers of files that were lost: others ask for what comes after the last one that they have seen.
        let newest = events.iter().map(|event| event.number).max();
        writer.next = newest.map_or(0, |newest| newest + 1).max(now_ms);
        let surplus = events.len().saturating_sub(KEPT_MAX);
        writer.shared.kept().extend(events.into_iter().skip(surplus));
        writer
    }

    /// Until nobody can note anything any more.
    pub(super) fn run(mut self, orders: &Receiver<JournalOrder>) {
        while let Ok(order) = orders.recv() {
            match order {
                JournalOrder::Keep(event) => self.keep(*event),
                // Who asked may have gone.
                JournalOrder::Say(done) => drop(done.try_send(())),
            }
            let left_out = self.shared.left_out.swap(0, Ordering::Relaxed);
            if left_out > 0 {
                let at_unix_ms = self.shared.clock.stamp(unix_ms());
                self.keep(EventShow { at_unix_ms, ..Happening::LeftOut { count: left_out }.into() });
            }
        }
    }

    fn keep(&mut self, event: EventShow) {
        let event = EventShow { number: self.next, time: rfc3339_ms(event.at_unix_ms), ..event };
        self.next += 1;
        let mut kept = self.shared.kept();
        if kept.len() == KEPT_MAX {
            kept.pop_front();
        }
        kept.push_back(event.clone());
        drop(kept);
        let written = self.files.append(&event);
        self.judge(&written);
    }

    /// Says that events are not written any more, or again; not each time.
    fn judge(&mut self, written: &io::Result<()>) {
        let directory = self.directory.display();
        match written {
            Err(error) if !self.is_failing => {
                tracing::warn!(
                    "cannot use the event journal in {directory}: {error}; events are kept in memory only \
                     and will be lost on restart"
                );
            }
            Ok(()) if self.is_failing => tracing::info!("events are being written to {directory} again"),
            _ => {}
        }
        self.is_failing = written.is_err();
    }
}
