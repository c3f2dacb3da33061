//! Compares the store with a model over random call sequences with many crashes.

use super::crash::{UnsyncedWriteOutcome, image_after_crash, matches_model};
use super::disk::{DiskOp, TestDisk, apply_op};
use super::*;

/// Returns a random call that is valid in the model's current state.
fn random_call(model: &StoreContents, random: &mut SeededRng) -> StoreCall {
    let (snapshot_meta, commit) = (model.snapshot.get_metadata().clone(), model.hard_state.commit);
    let last_index = snapshot_meta.index + model.entries.len() as u64;
    let term_of = |index: u64| match index == snapshot_meta.index {
        true => snapshot_meta.term,
        false => model.entries[(index - snapshot_meta.index - 1) as usize].term,
    };
    let hard_state = model.hard_state.clone();
    let random_between =
        |from: u64, to: u64, random: &mut SeededRng| from + random.below((to - from + 1) as usize) as u64;
    match random.below(10) {
        0 => append_call(
            Vec::new(),
            HardState { term: hard_state.term + 1, vote: random_between(0, 3, random), ..hard_state },
        ),
        1 | 2 if last_index > commit => {
            super::commit_call(HardState { commit: random_between(commit, last_index, random), ..hard_state })
        }
        3 if commit > snapshot_meta.index => {
            let index = random_between(snapshot_meta.index + 1, commit, random);
            StoreCall::Compact(test_snapshot(index, term_of(index), random.below(200_000)))
        }
        4 if random.below(3) == 0 => StoreCall::Persist {
            snapshot: Some(test_snapshot(
                last_index + random_between(1, 30, random),
                hard_state.term.max(1),
                random.below(90_000),
            )),
            entries: Vec::new(),
            hard_state: None,
            must_sync: true,
        },
        _ => {
            let from = random_between(commit.max(snapshot_meta.index) + 1, last_index + 1, random);
            let to = from + random_between(0, 5, random);
            // Entries that replace the tail of the log must have a newer term.
            let hard_state =
                HardState { term: hard_state.term + u64::from(from <= last_index), ..hard_state };
            let bytes = if random.below(20) == 0 { 60_000 } else { random.below(900) };
            append_call(test_entries(from..=to, hard_state.term, bytes), hard_state)
        }
    }
}

struct CrashSimulation {
    image: Vec<u8>,
    model: StoreContents,
    /// The lowest commit index that may be found after a crash.
    synced_commit: u64,
    random: SeededRng,
    crash_count: usize,
    completed_in_flight: usize,
}

impl CrashSimulation {
    /// Opens the store, makes a few random calls, and crashes during or after a call.
    fn run_until_crash(&mut self) {
        let disk = TestDisk::from_image(&self.image);
        let mut store = RaftStore::open(disk.clone()).unwrap();
        let actual = read_contents(&store).unwrap();
        assert!(actual == self.model, "opened: {:?}, known: {:?}", actual.hard_state, self.model.hard_state);
        let mut in_flight = None;
        for _ in 0..1 + self.random.below(12) {
            let call = random_call(&self.model, &mut self.random);
            if self.random.below(6) == 0 {
                let count = self.random.below(6) as u64;
                if self.random.below(2) == 0 {
                    disk.fail_after_syncs(0)
                } else {
                    disk.fail_after_writes(count)
                }
            }
            if call.run(&mut store).is_err() {
                in_flight = Some(call);
                break;
            }
            call.apply_to_model(&mut self.model);
            if !matches!(call, StoreCall::Persist { must_sync: false, .. }) {
                self.synced_commit = self.model.hard_state.commit;
            }
        }
        self.crash_and_verify(&disk, store, in_flight);
    }

    fn crash_and_verify(&mut self, disk: &TestDisk, store: RaftStore, in_flight: Option<StoreCall>) {
        let ops = disk.ops();
        store.drop_without_writing();
        let synced_ops = ops.iter().rposition(|op| matches!(op, DiskOp::Sync)).map_or(0, |at| at + 1);
        ops[..synced_ops].iter().for_each(|op| apply_op(&mut self.image, op));
        let outcomes = [
            UnsyncedWriteOutcome::AllLost,
            UnsyncedWriteOutcome::AllKept,
            UnsyncedWriteOutcome::RandomWritesKept,
            UnsyncedWriteOutcome::RandomSectorsKept,
            UnsyncedWriteOutcome::Truncated,
        ];
        let outcome = outcomes[self.random.below(outcomes.len())];
        self.image = image_after_crash(&self.image, &ops[synced_ops..], outcome, &mut self.random);
        let store =
            RaftStore::open(TestDisk::from_image(&self.image)).unwrap_or_else(|e| panic!("{outcome:?}: {e}"));
        let actual = read_contents(&store).unwrap();
        let mut next = self.model.clone();
        in_flight.iter().for_each(|call| call.apply_to_model(&mut next));
        if !matches_model(&actual, &self.model, self.synced_commit) {
            assert!(
                matches_model(&actual, &next, self.synced_commit),
                "{outcome:?}, {in_flight:?}: {:?}",
                actual.hard_state
            );
            self.completed_in_flight += 1;
        }
        self.crash_count += 1;
        // Opening the store syncs the state that it finds.
        self.synced_commit = self.synced_commit.max(actual.hard_state.commit);
        self.model = actual;
    }
}

#[test]
fn random_calls_and_crashes_lose_nothing() {
    // Fails if any sequence of calls and crashes loses acknowledged data, or leaves a store that cannot be
    // opened.
    let (mut crash_count, mut completed_in_flight) = (0, 0);
    for seed in 1..=60 {
        let disk = TestDisk::default();
        let store = RaftStore::create(disk.clone(), STORE_ID).unwrap();
        let model = read_contents(&store).unwrap();
        store.close().unwrap();
        let random = SeededRng::new(seed * 7_919);
        let mut simulation = CrashSimulation {
            image: disk.image(),
            model,
            synced_commit: 0,
            random,
            crash_count: 0,
            completed_in_flight: 0,
        };
        for _ in 0..12 {
            simulation.run_until_crash();
        }
        crash_count += simulation.crash_count;
        completed_in_flight += simulation.completed_in_flight;
    }
    assert!(
        crash_count == 720 && completed_in_flight > 20,
        "{crash_count} crashes, {completed_in_flight} went forward"
    );
}
