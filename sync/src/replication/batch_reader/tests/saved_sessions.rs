//! Tests for the file of saved sessions.

use super::*;
use crate::replication::saved_sessions::{SavedSessions, SavedSessionsError, SessionFileWriter};

fn file_with(count: usize) -> (Vec<u8>, SessionRecord, NameRegistry) {
    let (mut names, mut writer) = (sample_names(), SessionFileWriter::new(7, 1_000));
    let session = SessionRecord { path: uplinks::OUTBOUND, ..sample_session(&mut names, 2) };
    (0..count).for_each(|_| writer.add(&session, &names));
    (writer.finish(), session, names)
}

#[test]
fn downtime_counts_as_idle_time() {
    let ((bytes, session, mut names), mut restored) = (file_with(3_000), Vec::new());
    let mut saved = SavedSessions::open(bytes, 4_000).unwrap();
    let mut names = PeerNameTable { names: &mut names, learned_name_count: &mut 0 };
    while let Some(batch) = saved.next_batch(&mut names, Now(2_000)).unwrap() {
        restored.extend(batch);
    }
    assert_eq!(
        restored,
        vec![
            SessionRecord { idle_ms: session.idle_ms + 5_000, age_ms: session.age_ms + 5_000, ..session };
            3_000
        ]
    );
}

/// Fails if the header's format changes, or if the file gets an item that this format lacks.
#[test]
fn file_has_no_dormant_marks() {
    let (bytes, session, names) = file_with(1);
    let mut writer = SessionFileWriter::new(7, 1_000);
    writer.add(&SessionRecord { is_dormant: true, ..session }, &names);
    assert_eq!(writer.finish(), bytes);
    assert!(bytes.starts_with(b"TGSESSNS\x08\x00"));
}

#[test]
fn damaged_file_and_earlier_clock_are_refused() {
    let (bytes, ..) = file_with(1);
    for at in 0..bytes.len() {
        let mut changed = bytes.clone();
        changed[at] ^= 1;
        for damaged in [changed, bytes[..at].to_vec()] {
            assert!(matches!(SavedSessions::open(damaged, 1_000), Err(SavedSessionsError::Damaged)), "{at}");
        }
    }
    assert!(matches!(SavedSessions::open(bytes, 999), Err(SavedSessionsError::ClockSetBack)));
}
