//! Simulates a power failure after every disk operation. Unsynced writes are lost, partly kept or torn.

use super::disk::{DiskOp, TestDisk, redo};
use super::*;

/// The outcome of unsynced writes after a power failure.
#[derive(Clone, Copy, Debug)]
pub(super) enum WriteFate {
    Lost,
    Done,
    /// Each write is kept or lost at random.
    Some,
    /// Each 512-byte sector is kept or lost at random.
    Sectors,
    /// Each write is truncated at a random byte.
    Cut,
}

/// Returns the disk image after a power failure: `synced`, plus the parts of the unsynced `ops` that survive.
pub(super) fn after_crash(
    synced: &[u8],
    ops: &[DiskOp],
    fate: WriteFate,
    random: &mut StoreRandom,
) -> Vec<u8> {
    let mut image = synced.to_vec();
    for op in ops {
        let luck = random.below(2) == 0;
        match (fate, op) {
            (WriteFate::Lost, _) => {}
            (WriteFate::Done, op) => redo(&mut image, op),
            (WriteFate::Some, op) | (_, op @ DiskOp::SetLen(_)) if luck => redo(&mut image, op),
            (WriteFate::Sectors, DiskOp::Write(at, data)) => {
                for (number, sector) in data.chunks(512).enumerate() {
                    if random.below(2) == 0 {
                        redo(&mut image, &DiskOp::Write(at + number as u64 * 512, sector.to_vec()));
                    }
                }
            }
            (WriteFate::Cut, DiskOp::Write(at, data)) => {
                redo(&mut image, &DiskOp::Write(*at, data[..random.below(data.len() + 1)].to_vec()));
            }
            _ => {}
        }
    }
    image
}

/// Returns true if `seen` equals `model`, allowing an older commit index down to `synced_commit`.
pub(super) fn same(seen: &StoreView, model: &StoreView, synced_commit: u64) -> bool {
    let mut model = model.clone();
    let commit = seen.hard.commit;
    if (synced_commit..=model.hard.commit).contains(&commit) {
        model.hard.commit = commit;
    }
    *seen == model
}

/// Simulates a crash after every disk operation. Returns the number of images in which the call in flight was
/// rolled back, and the number in which it was completed.
fn crash_everywhere(fates: &[WriteFate], seed: u64) -> (usize, usize) {
    let disk = TestDisk::default();
    let mut store = RaftStore::create(disk.clone(), ID).unwrap();
    let created = disk.ops().len();
    let mut models = vec![view(&store).unwrap()];
    let mut synced = vec![0];
    for call in life() {
        call.make(&mut store).unwrap();
        disk.ack();
        let mut next = models.last().unwrap().clone();
        call.tell(&mut next);
        let unsynced = matches!(call, Call::Persist { must_sync: false, .. });
        synced.push(if unsynced { *synced.last().unwrap() } else { next.hard.commit });
        models.push(next);
    }
    let ops = disk.ops();
    store.abandon();
    let mut random = StoreRandom(seed);
    let (mut back, mut forward) = (0, 0);
    let (mut image, mut sync) = (Vec::new(), 0);
    for crash in created..=ops.len() {
        if crash == created || matches!(ops[crash - 1], DiskOp::Sync) {
            ops[sync..crash].iter().for_each(|op| redo(&mut image, op));
            sync = crash;
        }
        let acked = ops[..crash].iter().filter(|op| matches!(op, DiskOp::Ack)).count();
        for fate in fates {
            let image = after_crash(&image, &ops[sync..crash], *fate, &mut random);
            let store = RaftStore::open(TestDisk::of(&image))
                .unwrap_or_else(|e| panic!("crash {crash} in call {acked}, {fate:?}, seed {seed}: {e}"));
            let seen = view(&store).unwrap();
            let next = models.get(acked + 1).unwrap_or(&models[acked]);
            if same(&seen, &models[acked], synced[acked]) {
                back += 1;
            } else if same(&seen, next, synced[acked]) {
                forward += 1;
            } else {
                panic!(
                    "crash {crash} in call {acked}, {fate:?}, seed {seed}: {:?}, acknowledged {:?}",
                    seen.hard, models[acked].hard
                );
            }
        }
    }
    (back, forward)
}

#[test]
fn what_was_acknowledged_is_back_after_any_crash() {
    // Fails if `persist` returns before its sync, or if a store that crashed during a write is rejected or
    // inconsistent. Both outcomes of the call in flight must occur, or the simulated disk is not tearing any
    // writes.
    let fates = [WriteFate::Lost, WriteFate::Done, WriteFate::Some, WriteFate::Sectors, WriteFate::Cut];
    for seed in [1, 2, 3] {
        let (back, forward) = crash_everywhere(&fates, seed);
        assert!(back > 500 && forward > 100, "{back} went back, {forward} forward");
    }
}

#[test]
fn a_crash_while_it_is_opened_again_loses_nothing() {
    // Opening the store repairs it, which writes to disk. Fails if an interrupted repair leaves the store
    // unusable.
    let disk = TestDisk::default();
    let mut store = RaftStore::create(disk.clone(), ID).unwrap();
    let mut model = StoreView::default();
    for call in life() {
        call.make(&mut store).unwrap();
        call.tell(&mut model);
    }
    store.abandon();
    let image = disk.image();
    let disk = TestDisk::of(&image);
    RaftStore::open(disk.clone()).unwrap().close().unwrap();
    let ops = disk.ops();
    let mut random = StoreRandom(5);
    for crash in 0..=ops.len() {
        let sync = ops[..crash].iter().rposition(|op| matches!(op, DiskOp::Sync)).map_or(0, |at| at + 1);
        let mut synced = image.clone();
        ops[..sync].iter().for_each(|op| redo(&mut synced, op));
        for fate in [WriteFate::Lost, WriteFate::Done, WriteFate::Some, WriteFate::Sectors, WriteFate::Cut] {
            let image = after_crash(&synced, &ops[sync..crash], fate, &mut random);
            let store = RaftStore::open(TestDisk::of(&image))
                .unwrap_or_else(|e| panic!("crash {crash}, {fate:?}: {e}"));
            assert_eq!(view(&store).unwrap(), model, "crash {crash}, {fate:?}");
        }
    }
}
