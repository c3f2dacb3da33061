use super::file::{BYTES_MAX, Files};
use super::*;
use crate::fake::folder;
use std::fs::OpenOptions;
use std::io::Write;

fn down(node: u16) -> Happening {
    Happening::NodeDown { node }
}

/// Flushes the journal and returns all its events.
fn kept(journal: &Journal) -> OwnEvents {
    journal.finish();
    journal.events(&OwnEventQuery::default())
}

fn peers(events: &[EventShow]) -> Vec<Option<u16>> {
    events.iter().map(|event| event.peer_id).collect()
}

#[test]
fn events_survive_a_restart_and_go_on_in_order() {
    // Fails if a restart discards events or resets their numbering, which would give incremental readers the
    // wrong events.
    let dir = folder("journal-restart");
    let journal = Journal::open(&dir.join("cluster"));
    journal.begin();
    journal.note(down(2));
    journal.note(Happening::Ending { cause: "SIGTERM".into() });
    let first = kept(&journal);
    drop(journal);
    let journal = Journal::open(&dir.join("cluster"));
    assert!(journal.latest_ms() >= first.latest_unix_ms);
    journal.begin();
    let all = kept(&journal);
    assert_eq!(all.events[..3], first.events);
    let causes: Vec<_> = all.events.iter().filter_map(|event| event.cause.as_deref()).collect();
    assert_eq!(causes, ["first start on this machine", "SIGTERM", "the previous run shut down cleanly"]);
    assert!(all.events.is_sorted_by_key(|event| (event.at_unix_ms, event.number)), "{all:?}");
    let new = journal.events(&OwnEventQuery { after: Some(first.newest), ..OwnEventQuery::default() });
    assert_eq!((new.events.len(), new.newest), (1, all.newest));
    let last = journal.events(&OwnEventQuery { last: Some(2), ..OwnEventQuery::default() });
    assert_eq!(last.events, all.events[2..]);
    std::fs::remove_dir_all(dir).unwrap();
}

#[test]
fn a_torn_line_costs_only_itself() {
    // Fails if reading stops at a partially written line, or if the next event is appended to that line.
    let dir = folder("journal-torn");
    let journal = Journal::open(&dir);
    journal.note(down(2));
    journal.finish();
    let mut file = OpenOptions::new().append(true).open(dir.join("events.jsonl")).unwrap();
    file.write_all(b"{\"time\":\"2026-01-").unwrap();
    journal.note(down(3));
    journal.finish();
    let impossible = EventShow { at_unix_ms: u64::MAX, ..EventShow::default() };
    writeln!(file, "{}\n\u{0}", serde_json::to_string(&impossible).unwrap()).unwrap();
    drop(journal);
    let journal = Journal::open(&dir);
    journal.note(down(4));
    assert_eq!(peers(&kept(&journal).events), [Some(2), Some(3), Some(4)]);
    std::fs::remove_dir_all(dir).unwrap();
}

#[test]
fn the_files_stay_small_and_keep_the_newest() {
    // Fails if rotation never replaces the older file, or replaces both files.
    let dir = folder("journal-full");
    let files = Files::in_directory(&dir);
    let event = |number| EventShow { number, text: "x".repeat(20_000), ..EventShow::default() };
    for number in 0..200 {
        files.append(&event(number)).unwrap();
    }
    let sizes: Vec<u64> =
        std::fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().metadata().unwrap().len()).collect();
    assert!(sizes.len() == 2 && sizes.iter().all(|size| *size <= BYTES_MAX), "{sizes:?}");
    let (events, damaged) = files.read().unwrap();
    let numbers: Vec<u64> = events.iter().map(|event| event.number).collect();
    assert_eq!(damaged, 0);
    assert!(numbers.len() > 50 && numbers.iter().copied().eq(200 - numbers.len() as u64..200), "{numbers:?}");
    std::fs::remove_dir_all(dir).unwrap();
}

#[test]
fn without_a_directory_events_are_kept_in_memory() {
    // Fails if a write error disables the journal, which would leave `events` empty on a node with a full
    // disk.
    let dir = folder("journal-nowhere");
    std::fs::write(dir.join("file"), "").unwrap();
    let journal = Journal::open(&dir.join("file"));
    journal.note(down(2));
    journal.note(down(3));
    assert_eq!(peers(&kept(&journal).events), [Some(2), Some(3)]);
    std::fs::remove_dir_all(dir).unwrap();
}

#[test]
fn what_comes_too_fast_is_counted() {
    // Fails if recording an event blocks on the writer, and thus on the disk, or if dropped events are not
    // counted.
    let (to_writer, orders) = sync_channel(1);
    let shared = Arc::new(JournalShared::default());
    let journal = Journal { shared: shared.clone(), to_writer, in_sync: AtomicBool::default() };
    (1..=5).for_each(|node| journal.note(down(node)));
    let dir = folder("journal-fast");
    let writer = JournalWriter::open(&dir, shared.clone());
    drop(journal);
    writer.run(&orders);
    let texts: Vec<String> = shared.kept().iter().map(|event| event.text.clone()).collect();
    assert_eq!(texts, ["{peer} is down", "could not record 4 events"]);
    std::fs::remove_dir_all(dir).unwrap();
}

#[test]
fn short_stops_do_not_drown_the_rest() {
    // Fails if every short pause, or the in-sync event after it, is recorded. A busy machine would fill the
    // files with them.
    let dir = folder("journal-stops");
    let journal = Journal::open(&dir);
    let stop = |ms| journal.note_heard(&Heard::Paused { ms });
    journal.note_heard(&Heard::InSync);
    for _ in 0..5 {
        stop(PAUSE_MS_MIN - 1);
        journal.note_heard(&Heard::InSync);
    }
    stop(PAUSE_MS_MIN);
    journal.note_heard(&Heard::InSync);
    let whats: Vec<String> = kept(&journal).events.into_iter().map(|event| event.what).collect();
    assert_eq!(whats, ["in_sync", "paused", "in_sync"]);
    std::fs::remove_dir_all(dir).unwrap();
}
