//! Tests for the Raft store on a healthy disk.

use super::disk::TestDisk;
use super::*;
use raft::StorageError;

#[test]
fn what_was_persisted_is_there_after_each_call_and_after_opening_again() {
    // Fails if a call omits part of its data or keeps an entry that should be truncated, or if the reopened
    // file differs from the in-memory view.
    let disk = TestDisk::default();
    let mut store = RaftStore::create(disk.clone(), ID).unwrap();
    assert!(store.is_empty());
    assert_eq!(view(&store).unwrap(), StoreView { snapshot: empty_snapshot(), ..StoreView::default() });
    let mut model = StoreView::default();
    for (number, call) in life().iter().enumerate() {
        call.make(&mut store).unwrap();
        call.tell(&mut model);
        assert_eq!(view(&store).unwrap(), model, "after call {number}");
        assert!(!store.is_empty());
        // Alternate between a process crash and a clean shutdown.
        match number % 2 {
            0 => store.abandon(),
            _ => store.close().unwrap(),
        }
        store = RaftStore::open(disk.clone()).unwrap();
        assert_eq!(view(&store).unwrap(), model, "opened again after call {number}");
        assert_eq!(store.id(), ID);
    }
}

fn empty_snapshot() -> Snapshot {
    let metadata = SnapshotMetadata { conf_state: Some(ConfState::default()), ..Default::default() };
    Snapshot { metadata: Some(metadata), ..Snapshot::default() }
}

fn filled() -> RaftStore {
    let mut store = RaftStore::create(TestDisk::default(), ID).unwrap();
    life()[..8].iter().for_each(|call| call.make(&mut store).unwrap());
    store
}

#[test]
fn reads_outside_the_log_say_on_which_side() {
    // The log holds entries 31..=41 after a snapshot at 30. Fails if a compacted entry is reported as
    // unavailable, or vice versa.
    let store = filled();
    let read = |low, high, max| store.entries(low, high, max, GetEntriesContext::empty(false));
    assert_eq!((store.first_index().unwrap(), store.last_index().unwrap()), (31, 41));
    assert_eq!(store.term(29), Err(StorageError::Compacted.into()));
    assert_eq!(store.term(42), Err(StorageError::Unavailable.into()));
    assert_eq!(read(30, 32, None), Err(StorageError::Compacted.into()));
    assert_eq!(read(31, 43, None), Err(StorageError::Unavailable.into()));
    assert_eq!(read(31, 31, None), Ok(vec![]));
    assert_eq!(read(31, 40, None).unwrap(), entries(31..=39, 3, 100));
    // A read returns at least one entry, and otherwise respects the byte limit.
    assert_eq!(read(31, 40, Some(0)).unwrap().len(), 1);
    assert_eq!(read(31, 40, Some(250)).unwrap().len(), 2);
    assert_eq!(read(41, 42, Some(10)).unwrap().len(), 1);
    assert_eq!(store.snapshot(31, 2), Err(StorageError::SnapshotTemporarilyUnavailable.into()));
}

#[test]
fn a_compaction_to_what_is_compacted_already_changes_nothing() {
    let mut store = filled();
    let before = view(&store).unwrap();
    store.compact(&snapshot(30, 3, 10)).unwrap();
    store.compact(&snapshot(12, 3, 10)).unwrap();
    assert_eq!(view(&store).unwrap(), before);
}

#[test]
fn what_cannot_be_is_refused_and_changes_nothing() {
    // Each call would lose committed data, or leave a log on which raft-rs panics. Each case fails without
    // the corresponding check.
    let gap = append(entries(43..=44, 4, 10), hard(4, 3, 41));
    let back = append(vec![entry(42, 3, 10), entry(43, 2, 10)], hard(4, 3, 41));
    let agreed = append(vec![entry(41, 4, 10)], hard(4, 3, 41));
    let compacted = append(vec![entry(30, 3, 10)], hard(4, 3, 41));
    let ahead = append(vec![entry(42, 5, 10)], hard(4, 3, 41));
    let term = append(Vec::new(), hard(3, 3, 41));
    let commit_back = commit(hard(4, 3, 40));
    let commit_beyond = commit(hard(4, 3, 42));
    let old = Call::Persist {
        snapshot: Some(snapshot(40, 3, 10)),
        entries: Vec::new(),
        hard: Some(hard(4, 3, 41)),
        must_sync: true,
    };
    let other_term = Call::Compact(snapshot(41, 4, 10));
    for call in [gap, back, agreed, compacted, ahead, term, commit_back, commit_beyond, old, other_term] {
        let disk = TestDisk::default();
        let mut store = RaftStore::create(disk.clone(), ID).unwrap();
        life()[..7].iter().for_each(|call| call.make(&mut store).unwrap());
        Call::Compact(snapshot(30, 3, 600_000)).make(&mut store).unwrap();
        let before = view(&store).unwrap();
        let error = call.make(&mut store).unwrap_err();
        assert!(
            matches!(&error, StoreError::Corrupt(text) if text.contains("inconsistent write")),
            "{error}"
        );
        // After the error, every further call fails too.
        assert_eq!(append(Vec::new(), hard(9, 1, 41)).make(&mut store), Err(error));
        drop(store);
        assert_eq!(view(&RaftStore::open(disk).unwrap()).unwrap(), before);
    }
}

#[test]
fn an_entry_sent_again_may_overwrite_itself() {
    // A follower receives committed entries again after its response is lost. Fails if that is treated as a
    // modification.
    let mut store = filled();
    let before = view(&store).unwrap();
    append(vec![entry(41, 3, 300_000)], hard(4, 3, 41)).make(&mut store).unwrap();
    assert_eq!(view(&store).unwrap(), before);
}

#[test]
fn closing_closes_the_storage() {
    let disk = TestDisk::default();
    RaftStore::create(disk.clone(), ID).unwrap().close().unwrap();
    assert!(disk.closed());
}
