//! Tests for transmitting frames that lie in the area of another worker.

use super::*;

// Fails if the copy differs from the original, or if the original is only freed after the transmission.
#[test]
fn foreign_frame_is_copied_and_freed() {
    let mut rig = WorkerRig::new(2);
    let free_before = [0, 1].map(|worker| rig.workers[worker].free_frames.len());
    let packet: Vec<u8> = [OP_HAND_OVER, 1].into_iter().chain((0..1500_u32).map(|n| n as u8)).collect();
    rig.wires[1][1].set_stalled(true);
    rig.wires[0][0].send(&packet);
    rig.run_until_idle();
    rig.run_pass(0);
    assert_eq!(
        [0, 1].map(|worker| rig.workers[worker].free_frames.len()),
        [free_before[0], free_before[1] - 1]
    );
    assert!(rig.audit().is_consistent());
    rig.wires[1][1].set_stalled(false);
    rig.run_until_idle();
    assert_eq!(rig.wires[1][1].take_sent(), [packet]);
}

// Fails if a worker needs a free frame to send one of its own, or if a foreign frame that cannot be copied is
// leaked or not counted.
#[test]
fn empty_pool_drops_only_foreign_frames() {
    let mut rig = WorkerRig::new(2);
    let pool = std::mem::take(&mut rig.workers[1].free_frames);
    rig.send(0, 0, OP_HAND_OVER, 1);
    rig.send(1, 0, OP_TRANSMIT, 1);
    rig.run_pass(0);
    rig.run_pass(1);
    assert_eq!(rig.wires[1][1].take_sent(), [[OP_TRANSMIT, 1, 1, 2, 3, 4]]);
    assert_eq!(rig.drop_count(1, DropReason::TransmitFull), 1);
    rig.workers[1].free_frames.extend(pool);
    assert!(rig.audit().is_consistent());
}

// The receive queues of worker 1 want all of its 32 frames, and stay idle. Fails if they get them all, because
// the worker could then never transmit a frame of worker 0.
#[test]
fn receive_queues_leave_frames_for_transmission() {
    let mut rig = WorkerRig::with_frames(2, 2 * QUEUE_RING_SIZE as u32);
    assert!(rig.workers[1].take_rx_buffers(1).is_empty(), "a new socket takes the reserve");
    for _ in 0..100 {
        rig.send(0, 0, OP_HAND_OVER, 1);
        rig.run_until_idle();
    }
    assert_eq!(rig.wires[1][1].take_sent().len(), 100);
}

// Worker 1 holds more frames of worker 0 than a return ring takes, and frees them all while worker 0 is stalled. Fails
// if a frame that finds the ring full is lost, stays with worker 1, or is missing from the audit.
#[test]
fn full_return_ring_loses_no_frame() {
    let mut rig = WorkerRig::new(2);
    let free_before = [0, 1].map(|worker| rig.workers[worker].free_frames.len());
    for _ in 0..2 * TEST_HANDOVER_RING_SIZE + 1 {
        let frame = rig.workers[0].free_frames.pop().unwrap();
        rig.workers[1].free_frame(frame);
    }
    rig.run_pass(1);
    assert_eq!(rig.workers[1].free_frames.len(), free_before[1]);
    assert!(rig.audit().is_consistent());
    for worker in [1, 0, 1, 0] {
        rig.run_pass(worker);
    }
    assert_eq!([0, 1].map(|worker| rig.workers[worker].free_frames.len()), free_before);
    assert!(rig.audit().is_consistent());
}

// Fails if the rings of each worker keep growing with the number of workers, or become too small for a burst.
#[test]
fn ring_memory_per_worker_is_bounded() {
    assert_eq!(64 * ring_size(64), 32 * ring_size(32));
    assert!(ring_size(64) >= 4 * BATCH_MAX);
}
