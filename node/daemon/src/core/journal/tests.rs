use super::file::{JOURNAL_FILE_BYTES_MAX, JournalFiles};
use super::*;
use crate::fake::create_temp_dir;
use std::fs::OpenOptions;
use std::io::Write;

fn node_down_event(node: u16) -> EventInfo {
    event::node_down(node)
}

/// Flushes the journal and returns all its events.
fn flushed_events(journal: &EventJournal) -> LocalEvents {
    journal.flush();
    journal.events(&LocalEventQuery::default())
}

fn peer_ids(events: &[EventInfo]) -> Vec<Option<u16>> {
    events.iter().map(|event| event.peer_id).collect()
}

#[test]
fn events_survive_restart_in_order() {
    // Fails if a restart discards events or resets their numbering, which would give incremental readers the
    // wrong events.
    let dir = create_temp_dir("journal-restart");
    let journal = EventJournal::open(&dir.path().join("cluster"));
    journal.record_daemon_start();
    journal.record(node_down_event(2));
    journal.record(event::stopping("SIGTERM"));
    let first = flushed_events(&journal);
    drop(journal);
    let journal = EventJournal::open(&dir.path().join("cluster"));
    assert!(journal.latest_timestamp_ms() >= first.newest_known_event_unix_ms);
    journal.record_daemon_start();
    let all = flushed_events(&journal);
    assert_eq!(all.events[..3], first.events);
    let causes: Vec<_> = all.events.iter().filter_map(|event| event.cause.as_deref()).collect();
    assert_eq!(causes, ["first start on this machine", "SIGTERM", "the previous run shut down cleanly"]);
    assert!(all.events.is_sorted_by_key(|event| (event.at_unix_ms, event.sequence_number)), "{all:?}");
    let new = journal.events(&LocalEventQuery {
        after_sequence_number: Some(first.newest_sequence_number),
        ..LocalEventQuery::default()
    });
    assert_eq!((new.events.len(), new.newest_sequence_number), (1, all.newest_sequence_number));
    let last = journal.events(&LocalEventQuery { max_newest_events: Some(2), ..LocalEventQuery::default() });
    assert_eq!(last.events, all.events[2..]);
}

#[test]
fn truncated_line_loses_no_other_events() {
    // Fails if reading stops at a partially written line, or if the next event is appended to that line.
    let dir = create_temp_dir("journal-torn");
    let journal = EventJournal::open(dir.path());
    journal.record(node_down_event(2));
    journal.flush();
    let mut file = OpenOptions::new().append(true).open(dir.path().join("events.jsonl")).unwrap();
    file.write_all(b"{\"time\":\"2026-01-").unwrap();
    journal.record(node_down_event(3));
    journal.flush();
    let impossible = EventInfo { at_unix_ms: u64::MAX, ..EventInfo::default() };
    writeln!(file, "{}\n\u{0}", serde_json::to_string(&impossible).unwrap()).unwrap();
    drop(journal);
    let journal = EventJournal::open(dir.path());
    journal.record(node_down_event(4));
    assert_eq!(peer_ids(&flushed_events(&journal).events), [Some(2), Some(3), Some(4)]);
}

#[test]
fn rotation_limits_size_and_keeps_newest() {
    // Fails if rotation never replaces the older file, or replaces both files.
    let dir = create_temp_dir("journal-full");
    let files = JournalFiles::in_directory(dir.path());
    let event =
        |number| EventInfo { sequence_number: number, text: "x".repeat(20_000), ..EventInfo::default() };
    for number in 0..200 {
        files.append(&event(number)).unwrap();
    }
    let sizes: Vec<u64> = std::fs::read_dir(dir.path())
        .unwrap()
        .map(|entry| entry.unwrap().metadata().unwrap().len())
        .collect();
    assert!(sizes.len() == 2 && sizes.iter().all(|size| *size <= JOURNAL_FILE_BYTES_MAX), "{sizes:?}");
    let (events, corrupt_lines) = files.read_events_counting_corrupt_lines().unwrap();
    let numbers: Vec<u64> = events.iter().map(|event| event.sequence_number).collect();
    assert_eq!(corrupt_lines, 0);
    assert!(numbers.len() > 50 && numbers.iter().copied().eq(200 - numbers.len() as u64..200), "{numbers:?}");
}

#[test]
fn unusable_directory_keeps_events_in_memory() {
    // Fails if a write error disables the journal, which would leave `events` empty on a node with a full
    // disk.
    let dir = create_temp_dir("journal-nowhere");
    std::fs::write(dir.path().join("file"), "").unwrap();
    let journal = EventJournal::open(&dir.path().join("file"));
    journal.record(node_down_event(2));
    journal.record(node_down_event(3));
    assert_eq!(peer_ids(&flushed_events(&journal).events), [Some(2), Some(3)]);
}

#[test]
fn queue_overflow_counts_dropped_events() {
    // Fails if recording an event blocks on the writer, and thus on the disk, or if dropped events are not
    // counted.
    let (writer_queue, commands) = sync_channel(1);
    let shared = Arc::new(SharedJournalState::default());
    let journal =
        EventJournal { shared: shared.clone(), writer_queue, is_recorded_as_in_sync: AtomicBool::default() };
    (1..=5).for_each(|node| journal.record(node_down_event(node)));
    let dir = create_temp_dir("journal-fast");
    let writer = JournalWriter::open(dir.path(), shared.clone());
    drop(journal);
    writer.run(&commands);
    let texts: Vec<String> = shared.lock_events().iter().map(|event| event.text.clone()).collect();
    assert_eq!(texts, ["{peer} is down", "could not record 4 events"]);
}

#[test]
fn short_stalls_are_not_recorded() {
    // Fails if every short pause, or the in-sync event after it, is recorded. A busy machine would fill the
    // files with them.
    let dir = create_temp_dir("journal-stops");
    let journal = EventJournal::open(dir.path());
    let stall = |duration_ms| journal.record_coordinator_event(&CoordinatorEvent::Stalled { duration_ms });
    journal.record_coordinator_event(&CoordinatorEvent::InSync);
    for _ in 0..5 {
        stall(MIN_JOURNALED_DAEMON_STALL_MS - 1);
        journal.record_coordinator_event(&CoordinatorEvent::InSync);
    }
    stall(MIN_JOURNALED_DAEMON_STALL_MS);
    journal.record_coordinator_event(&CoordinatorEvent::InSync);
    let event_types: Vec<String> =
        flushed_events(&journal).events.into_iter().map(|event| event.event_type).collect();
    assert_eq!(event_types, ["in_sync", "paused", "in_sync"]);
}

#[test]
fn list_edits_do_not_displace_other_events() {
    let dir = create_temp_dir("journal-feeds");
    let journal = EventJournal::open(dir.path());
    journal.record(node_down_event(2));
    for _ in 0..=IN_MEMORY_EVENTS_MAX {
        journal.record(event::list_edited("x".repeat(200), ""));
        journal.flush();
    }
    for journal in [journal, EventJournal::open(dir.path())] {
        let newest =
            journal.events(&LocalEventQuery { max_newest_events: Some(3), ..LocalEventQuery::default() });
        assert_eq!(peer_ids(&newest.events), [Some(2), None, None]);
    }
}
