//! The thread that stores events in memory and, if possible, on disk.

use super::file::JournalFiles;
use super::retention::keep_newest_events;
use super::{IN_MEMORY_EVENTS_MAX, SharedJournalState, event};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, SyncSender};
use tidegate_api::EventInfo;
use tidegate_api::timestamp::rfc3339_from_unix_ms;
use tidegate_sync_net::identity::IdentityDirectory;
use tidegate_util::unix_ms;

/// A command for the writer thread.
pub(super) enum JournalWriterCommand {
    Store(Box<EventInfo>),
    /// Replies when all earlier commands have been processed.
    Flush(SyncSender<()>),
}

pub(super) struct JournalWriter {
    shared: Arc<SharedJournalState>,
    directory: PathBuf,
    files: JournalFiles,
    next_event_number: u64,
    are_writes_failing: bool,
}

impl JournalWriter {
    /// Loads the events from the journal files.
    pub(super) fn open(directory: &Path, shared: Arc<SharedJournalState>) -> JournalWriter {
        let files = JournalFiles::in_directory(directory);
        // Ignore errors here, because the next read or write reports them.
        drop(IdentityDirectory::create(directory));
        let read_result = files.read_events_counting_corrupt_lines();
        let mut writer = JournalWriter {
            shared,
            directory: directory.to_owned(),
            files,
            next_event_number: 0,
            are_writes_failing: false,
        };
        let (mut events, corrupt_lines) = read_result.unwrap_or_else(|error| {
            writer.log_write_status_change(&Err(error));
            (Vec::new(), 0)
        });
        if corrupt_lines > 0 {
            tracing::warn!(
                "the event journal in {} has corrupt lines ({corrupt_lines} skipped); some past events are missing",
                directory.display()
            );
        }
        let now_ms = unix_ms();
        events.iter().for_each(|event| writer.shared.clock.advance_if_plausible(event.at_unix_ms, now_ms));
        // Start no lower than the current time, so that numbers increase even if the files were lost. Clients
        // request the events after the last number that they saw.
        let newest = events.iter().map(|event| event.sequence_number).max();
        writer.next_event_number = newest.map_or(0, |newest| newest + 1).max(now_ms);
        keep_newest_events(&mut events, IN_MEMORY_EVENTS_MAX);
        *writer.shared.lock_events() = events;
        writer
    }

    /// Processes commands until the journal is dropped.
    pub(super) fn run(mut self, commands: &Receiver<JournalWriterCommand>) {
        while let Ok(command) = commands.recv() {
            match command {
                JournalWriterCommand::Store(event) => self.number_and_store_event(*event),
                // The requester may have timed out.
                JournalWriterCommand::Flush(done) => drop(done.try_send(())),
            }
            let dropped = self.shared.dropped_events.swap(0, Ordering::Relaxed);
            if dropped > 0 {
                let at_unix_ms = self.shared.clock.next_timestamp(unix_ms());
                self.number_and_store_event(EventInfo { at_unix_ms, ..event::events_dropped(dropped) });
            }
        }
    }

    fn number_and_store_event(&mut self, event: EventInfo) {
        let event = EventInfo {
            sequence_number: self.next_event_number,
            time: rfc3339_from_unix_ms(event.at_unix_ms),
            ..event
        };
        self.next_event_number += 1;
        let mut events = self.shared.lock_events();
        if events.len() == IN_MEMORY_EVENTS_MAX {
            // Make room for many events at once, because this moves all the others.
            keep_newest_events(&mut events, IN_MEMORY_EVENTS_MAX - IN_MEMORY_EVENTS_MAX / 32);
        }
        events.push(event.clone());
        drop(events);
        let result = self.files.append(&event);
        self.log_write_status_change(&result);
    }

    /// Logs only the transitions between failing and successful writes.
    fn log_write_status_change(&mut self, result: &io::Result<()>) {
        let directory = self.directory.display();
        match result {
            Err(error) if !self.are_writes_failing => {
                tracing::warn!(
                    "cannot use the event journal in {directory}: {error}; events are kept in memory only \
                     and will be lost on restart"
                );
            }
            Ok(()) if self.are_writes_failing => {
                tracing::info!("events are being written to {directory} again")
            }
            _ => {}
        }
        self.are_writes_failing = result.is_err();
    }
}
