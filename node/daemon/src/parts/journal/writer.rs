//! The thread that stores events in memory and, if possible, on disk.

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

/// A command for the writer thread.
pub(super) enum JournalOrder {
    /// Stores an event.
    Keep(Box<EventShow>),
    /// Replies when all earlier commands have been processed.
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
    /// Loads the events from the journal files.
    pub(super) fn open(directory: &Path, shared: Arc<JournalShared>) -> JournalWriter {
        let files = Files::in_directory(directory);
        // Ignore errors here, because the next read or write reports them.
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
        // Start no lower than the current time, so that numbers increase even if the files were lost. Clients
        // request the events after the last number that they saw.
        let newest = events.iter().map(|event| event.number).max();
        writer.next = newest.map_or(0, |newest| newest + 1).max(now_ms);
        let surplus = events.len().saturating_sub(KEPT_MAX);
        writer.shared.kept().extend(events.into_iter().skip(surplus));
        writer
    }

    /// Processes commands until the journal is dropped.
    pub(super) fn run(mut self, orders: &Receiver<JournalOrder>) {
        while let Ok(order) = orders.recv() {
            match order {
                JournalOrder::Keep(event) => self.keep(*event),
                // The requester may have timed out.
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

    /// Logs only the transitions between failing and successful writes.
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
