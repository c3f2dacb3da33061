//! Tests for a worker under load: its busy time, its lease renewals and the fairness of handovers.

use super::*;

// Fails if spinning or sleeping counts as busy time, or if a pass with work does not.
#[test]
fn only_working_passes_count_as_busy() {
    let mut rig = WorkerRig::new(1);
    for (start_us, did_work) in [(100, true), (130, true), (150, false), (9_000, true), (9_007, false)] {
        rig.workers[0].account_busy_time(start_us, did_work);
    }
    assert_eq!(rig.workers[0].collect_stats().0.busy_us, 30 + 20 + 7);
}

#[test]
fn lease_advances_in_steps() {
    let lease = AtomicU64::new(0);
    let first_ns = FASTPATH_LEASE_NS;
    let next_ns = first_ns + FASTPATH_LEASE_STEP_NS;
    for (until_ns, expected_ns) in [(first_ns, first_ns), (next_ns - 1, first_ns), (next_ns, next_ns)] {
        renew_fastpath_lease(&lease, until_ns);
        assert_eq!(lease.load(Relaxed), expected_ns);
    }
}

// Workers 1, 2 and 5 overload worker 0. Fails if a ring that follows an empty ring gets that ring's turn too.
#[test]
fn overloading_workers_get_equal_shares() {
    const SENDERS: [usize; 3] = [1, 2, 5];
    const BACKLOG: usize = 4 * BATCH_MAX;
    let mut rig = WorkerRig::with_frames(6, 2 * BACKLOG as u32);
    for sender in SENDERS {
        let (mut producer, consumer) = rtrb::RingBuffer::new(BACKLOG);
        for _ in 0..BACKLOG {
            let mut frame = rig.workers[sender].free_frames.pop().unwrap();
            assert!(frame.write(&[OP_DROP, 0]));
            assert!(producer.push(HandoverFrame::Process(frame)).is_ok());
        }
        rig.workers[0].inter_worker_rings.inbound_handover_rings[sender] = consumer;
    }
    for _ in 0..2 * SENDERS.len() {
        rig.run_pass(0);
    }
    let rings = &rig.workers[0].inter_worker_rings.inbound_handover_rings;
    assert_eq!(SENDERS.map(|sender| rings[sender].slots()), [BACKLOG - 2 * BATCH_MAX; 3]);
}
