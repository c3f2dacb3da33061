//! Tests that compare the Raft store with a model, on disks that corrupt data, fail and fill up.

mod behaviour;
mod corruption;
mod crash;
mod disk;
mod faults;
mod files;
mod raft_member;
mod random_crashes;

use super::RaftStore;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot, SnapshotMetadata};
use raft::{GetEntriesContext, Storage};
use tidegate_sync::cluster::StoreId;
use tidegate_sync::raft::{RaftLogStore, StoreBatch, StoreError};
use tidegate_test_support::SeededRng;

const STORE_ID: StoreId = StoreId([7; 16]);

/// The readable contents of a store. Also serves as the model.
#[derive(Clone, PartialEq, Debug, Default)]
struct StoreContents {
    hard_state: HardState,
    snapshot: Snapshot,
    entries: Vec<Entry>,
}

fn read_contents(store: &RaftStore) -> Result<StoreContents, raft::Error> {
    let state = store.initial_state()?;
    let (first, last) = (store.first_index()?, store.last_index()?);
    let entries = store.entries(first, last + 1, None, GetEntriesContext::empty(false))?;
    let snapshot = store.snapshot(0, 0)?;
    assert_eq!(&state.conf_state, snapshot.get_metadata().get_conf_state());
    assert_eq!(store.term(first - 1)?, snapshot.get_metadata().term);
    for (index, entry) in (first..).zip(&entries) {
        assert_eq!((store.term(index)?, index), (entry.term, entry.index));
    }
    Ok(StoreContents { hard_state: state.hard_state, snapshot, entries })
}

/// A call to the store, with owned arguments.
#[derive(Clone, Debug)]
enum StoreCall {
    Persist {
        snapshot: Option<Snapshot>,
        entries: Vec<Entry>,
        hard_state: Option<HardState>,
        must_sync: bool,
    },
    Compact(Snapshot),
}

impl StoreCall {
    fn run(&self, store: &mut RaftStore) -> Result<(), StoreError> {
        match self {
            StoreCall::Persist { snapshot, entries, hard_state, must_sync } => store.persist(&StoreBatch {
                snapshot: snapshot.as_ref(),
                entries,
                hard_state: hard_state.as_ref(),
                must_sync: *must_sync,
            }),
            StoreCall::Compact(snapshot) => store.compact(snapshot),
        }
    }

    /// Applies the call to the model.
    fn apply_to_model(&self, model: &mut StoreContents) {
        match self {
            StoreCall::Persist { snapshot, entries, hard_state, .. } => {
                if let Some(snapshot) = snapshot {
                    model.entries.clear();
                    model.hard_state.commit = model.hard_state.commit.max(snapshot.get_metadata().index);
                    model.hard_state.term = model.hard_state.term.max(snapshot.get_metadata().term);
                    model.snapshot = snapshot.clone();
                }
                if let Some(first) = entries.first() {
                    model.entries.retain(|e| e.index < first.index);
                    model.entries.extend(entries.iter().cloned());
                }
                if let Some(hard_state) = hard_state {
                    model.hard_state = hard_state.clone();
                }
            }
            StoreCall::Compact(snapshot) => {
                model.entries.retain(|e| e.index > snapshot.get_metadata().index);
                model.snapshot = snapshot.clone();
            }
        }
    }
}

fn test_entry(index: u64, term: u64, data_len: usize) -> Entry {
    Entry { index, term, data: random_bytes(index * 31 + term, data_len), ..Entry::default() }
}

fn test_entries(indexes: std::ops::RangeInclusive<u64>, term: u64, data_len: usize) -> Vec<Entry> {
    indexes.map(|index| test_entry(index, term, data_len)).collect()
}

fn new_hard_state(term: u64, vote: u64, commit: u64) -> HardState {
    HardState { term, vote, commit }
}

fn test_snapshot(index: u64, term: u64, data_len: usize) -> Snapshot {
    let conf_state = ConfState { voters: vec![1, 2, 3], learners: vec![index], ..ConfState::default() };
    let metadata = SnapshotMetadata { conf_state: Some(conf_state), index, term };
    Snapshot { data: random_bytes(index, data_len), metadata: Some(metadata) }
}

/// Returns pseudo-random bytes derived from `seed`.
fn random_bytes(seed: u64, data_len: usize) -> Vec<u8> {
    let mut random = SeededRng::new(seed + 1);
    (0..data_len).map(|_| random.next_u64() as u8).collect()
}

fn append_call(entries: Vec<Entry>, hard_state: HardState) -> StoreCall {
    StoreCall::Persist { snapshot: None, entries, hard_state: Some(hard_state), must_sync: true }
}

/// Returns a call that changes only the commit index, and so does not require a sync.
fn commit_call(hard_state: HardState) -> StoreCall {
    StoreCall::Persist { snapshot: None, entries: Vec::new(), hard_state: Some(hard_state), must_sync: false }
}

/// Returns the calls of a typical store lifetime: founding, appends, a truncation, compactions and a snapshot
/// from a leader.
fn lifecycle_calls() -> Vec<StoreCall> {
    vec![
        StoreCall::Persist {
            snapshot: Some(test_snapshot(1, 1, 2_000)),
            entries: Vec::new(),
            hard_state: Some(new_hard_state(1, 1, 1)),
            must_sync: true,
        },
        append_call(test_entries(2..=9, 1, 40), new_hard_state(1, 1, 1)),
        commit_call(new_hard_state(1, 1, 6)),
        // A new leader's log diverges at index 8.
        append_call(test_entries(8..=40, 3, 100), new_hard_state(3, 2, 6)),
        commit_call(new_hard_state(3, 2, 38)),
        append_call(vec![test_entry(41, 3, 300_000)], new_hard_state(3, 2, 38)),
        append_call(Vec::new(), new_hard_state(4, 3, 41)),
        StoreCall::Compact(test_snapshot(30, 3, 600_000)),
        append_call(test_entries(42..=60, 4, 700), new_hard_state(4, 3, 41)),
        commit_call(new_hard_state(4, 3, 60)),
        StoreCall::Persist {
            snapshot: Some(test_snapshot(100, 5, 70_000)),
            entries: Vec::new(),
            hard_state: Some(new_hard_state(6, 0, 100)),
            must_sync: true,
        },
        append_call(test_entries(101..=160, 6, 300), new_hard_state(6, 1, 100)),
        commit_call(new_hard_state(6, 1, 155)),
        StoreCall::Compact(test_snapshot(120, 6, 90_000)),
        append_call(test_entries(161..=300, 6, 60), new_hard_state(6, 1, 155)),
        append_call(test_entries(290..=295, 7, 60), new_hard_state(7, 1, 155)),
        commit_call(new_hard_state(7, 1, 290)),
    ]
}
