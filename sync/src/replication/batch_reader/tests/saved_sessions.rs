//! Tests for the file of a standalone node's sessions.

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
    let ((bytes, session, names), mut restored) = (file_with(3_000), Vec::new());
    SavedSessions::open(bytes, 6_000).unwrap().for_each(names, |record| restored.push(*record)).unwrap();
    assert_eq!(
        restored,
        vec![
            SessionRecord { idle_ms: session.idle_ms + 5_000, age_ms: session.age_ms + 5_000, ..session };
            3_000
        ]
    );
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
