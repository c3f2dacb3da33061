//! Simulates a power failure after every disk operation. Unsynced writes are lost, partly kept or torn.

use super::disk::{DiskOp, TestDisk, apply_op};
use super::*;

/// The outcome of unsynced writes after a power failure.
#[derive(Clone, Copy, Debug)]
pub(super) enum UnsyncedWriteOutcome {
    AllLost,
    AllKept,
    /// Each write is kept or lost at random.
    RandomWritesKept,
    /// Each 512-byte sector is kept or lost at random.
    RandomSectorsKept,
    /// Each write is truncated at a random byte.
    Truncated,
}

/// Returns the disk image after a power failure: `synced_image`, plus the parts of the unsynced `ops` that
/// survive.
pub(super) fn image_after_crash(
    synced_image: &[u8],
    ops: &[DiskOp],
    outcome: UnsyncedWriteOutcome,
    random: &mut SeededRng,
) -> Vec<u8> {
    let mut image = synced_image.to_vec();
    for op in ops {
        let survives = random.below(2) == 0;
        match (outcome, op) {
            (UnsyncedWriteOutcome::AllLost, _) => {}
            (UnsyncedWriteOutcome::AllKept, op) => apply_op(&mut image, op),
            (UnsyncedWriteOutcome::RandomWritesKept, op) | (_, op @ DiskOp::SetLen(_)) if survives => {
                apply_op(&mut image, op)
            }
            (UnsyncedWriteOutcome::RandomSectorsKept, DiskOp::Write(at, data)) => {
                for (number, sector) in data.chunks(512).enumerate() {
                    if random.below(2) == 0 {
                        apply_op(&mut image, &DiskOp::Write(at + number as u64 * 512, sector.to_vec()));
                    }
                }
            }
            (UnsyncedWriteOutcome::Truncated, DiskOp::Write(at, data)) => {
                apply_op(&mut image, &DiskOp::Write(*at, data[..random.below(data.len() + 1)].to_vec()));
            }
            _ => {}
        }
    }
    image
}

/// Returns true if `actual` equals `model`, allowing an older commit index down to `synced_commit`.
pub(super) fn matches_model(actual: &StoreContents, model: &StoreContents, synced_commit: u64) -> bool {
    let mut model = model.clone();
    let commit = actual.hard_state.commit;
    if (synced_commit..=model.hard_state.commit).contains(&commit) {
        model.hard_state.commit = commit;
    }
    *actual == model
}

/// Simulates a crash after every disk operation. Returns the number of images in which the call in flight was
/// rolled back, and the number in which it was completed.
fn crash_after_every_op(outcomes: &[UnsyncedWriteOutcome], seed: u64) -> (usize, usize) {
    let disk = TestDisk::default();
    let mut store = RaftStore::create(disk.clone(), STORE_ID).unwrap();
    let creation_ops = disk.ops().len();
    let mut models = vec![read_contents(&store).unwrap()];
    let mut synced_commits = vec![0];
    for call in lifecycle_calls() {
        call.run(&mut store).unwrap();
        disk.record_ack();
        let mut next = models.last().unwrap().clone();
        call.apply_to_model(&mut next);
        let is_unsynced = matches!(call, StoreCall::Persist { must_sync: false, .. });
        synced_commits.push(if is_unsynced {
            *synced_commits.last().unwrap()
        } else {
            next.hard_state.commit
        });
        models.push(next);
    }
    let ops = disk.ops();
    store.drop_without_writing();
    let mut random = SeededRng::new(seed);
    let (mut rolled_back, mut completed) = (0, 0);
    let (mut image, mut synced_ops) = (Vec::new(), 0);
    for crash_point in creation_ops..=ops.len() {
        if crash_point == creation_ops || matches!(ops[crash_point - 1], DiskOp::Sync) {
            ops[synced_ops..crash_point].iter().for_each(|op| apply_op(&mut image, op));
            synced_ops = crash_point;
        }
        let acked = ops[..crash_point].iter().filter(|op| matches!(op, DiskOp::Ack)).count();
        for outcome in outcomes {
            let image = image_after_crash(&image, &ops[synced_ops..crash_point], *outcome, &mut random);
            let store = RaftStore::open(TestDisk::from_image(&image)).unwrap_or_else(|e| {
                panic!("crash {crash_point} in call {acked}, {outcome:?}, seed {seed}: {e}")
            });
            let actual = read_contents(&store).unwrap();
            let next = models.get(acked + 1).unwrap_or(&models[acked]);
            if matches_model(&actual, &models[acked], synced_commits[acked]) {
                rolled_back += 1;
            } else if matches_model(&actual, next, synced_commits[acked]) {
                completed += 1;
            } else {
                panic!(
                    "crash {crash_point} in call {acked}, {outcome:?}, seed {seed}: {:?}, acknowledged {:?}",
                    actual.hard_state, models[acked].hard_state
                );
            }
        }
    }
    (rolled_back, completed)
}

#[test]
fn acknowledged_writes_survive_any_crash() {
    // Fails if `persist` returns before its sync, or if a store that crashed during a write is rejected or
    // inconsistent. Both outcomes of the call in flight must occur, or the simulated disk is not tearing any
    // writes.
    let outcomes = [
        UnsyncedWriteOutcome::AllLost,
        UnsyncedWriteOutcome::AllKept,
        UnsyncedWriteOutcome::RandomWritesKept,
        UnsyncedWriteOutcome::RandomSectorsKept,
        UnsyncedWriteOutcome::Truncated,
    ];
    for seed in [1, 2, 3] {
        let (rolled_back, completed) = crash_after_every_op(&outcomes, seed);
        assert!(rolled_back > 500 && completed > 100, "{rolled_back} went back, {completed} forward");
    }
}

#[test]
fn crash_during_repair_loses_nothing() {
    // Opening the store repairs it, which writes to disk. Fails if an interrupted repair leaves the store
    // unusable.
    let disk = TestDisk::default();
    let mut store = RaftStore::create(disk.clone(), STORE_ID).unwrap();
    let mut model = StoreContents::default();
    for call in lifecycle_calls() {
        call.run(&mut store).unwrap();
        call.apply_to_model(&mut model);
    }
    store.drop_without_writing();
    let image = disk.image();
    let disk = TestDisk::from_image(&image);
    RaftStore::open(disk.clone()).unwrap().close().unwrap();
    let ops = disk.ops();
    let mut random = SeededRng::new(5);
    for crash_point in 0..=ops.len() {
        let synced_ops =
            ops[..crash_point].iter().rposition(|op| matches!(op, DiskOp::Sync)).map_or(0, |at| at + 1);
        let mut synced_image = image.clone();
        ops[..synced_ops].iter().for_each(|op| apply_op(&mut synced_image, op));
        for outcome in [
            UnsyncedWriteOutcome::AllLost,
            UnsyncedWriteOutcome::AllKept,
            UnsyncedWriteOutcome::RandomWritesKept,
            UnsyncedWriteOutcome::RandomSectorsKept,
            UnsyncedWriteOutcome::Truncated,
        ] {
            let image = image_after_crash(&synced_image, &ops[synced_ops..crash_point], outcome, &mut random);
            let store = RaftStore::open(TestDisk::from_image(&image))
                .unwrap_or_else(|e| panic!("crash {crash_point}, {outcome:?}: {e}"));
            assert_eq!(read_contents(&store).unwrap(), model, "crash {crash_point}, {outcome:?}");
        }
    }
}
