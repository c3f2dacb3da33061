//! Decides when the batches of an incoming stream, whose parts go to several workers, can be acknowledged.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use tidegate_dataplane::time::Now;

/// Maximum delay of an acknowledgement that the peer is not waiting for. Acknowledgements are cumulative.
const DELAYED_ACK_MS: u64 = 100;

/// The batch numbers that the stream's reader and the workers share. With `SeqCst`, at least one of two workers that
/// finish together sees the other's number.
#[derive(Default)]
pub(super) struct StreamProgress {
    workers: Box<[WorkerProgress]>,
    last_received: AtomicU64,
    /// The last batch whose acknowledgement the peer is waiting for.
    last_urgent: AtomicU64,
    last_acked: AtomicU64,
    last_acked_at_ms: AtomicU64,
}

#[derive(Default)]
struct WorkerProgress {
    /// The last batch that had a part for this worker.
    last_assigned: AtomicU64,
    /// The worker has applied its parts of all batches up to this one.
    last_applied: AtomicU64,
}

impl WorkerProgress {
    /// Returns `last_applied`, or `None` if the worker has applied all its parts.
    fn position_if_behind(&self) -> Option<u64> {
        let assigned = self.last_assigned.load(SeqCst);
        Some(self.last_applied.load(SeqCst)).filter(|applied| *applied < assigned)
    }
}

impl StreamProgress {
    pub(super) fn new(workers: u16) -> StreamProgress {
        StreamProgress {
            workers: (0..workers).map(|_| WorkerProgress::default()).collect(),
            ..Default::default()
        }
    }

    /// Records a batch, and which workers get a part of it. Call this before any of them gets its part.
    pub(super) fn record_batch(&self, number: u64, is_urgent: bool, has_part: impl Fn(usize) -> bool) {
        let previous = self.last_received.load(SeqCst);
        for (_, worker) in self.workers.iter().enumerate().filter(|(index, _)| has_part(*index)) {
            if worker.position_if_behind().is_none() {
                worker.last_applied.fetch_max(previous, SeqCst);
            }
            worker.last_assigned.store(number, SeqCst);
        }
        self.last_received.store(number, SeqCst);
        if is_urgent {
            self.last_urgent.store(number, SeqCst);
        }
    }

    pub(super) fn record_part_applied(&self, worker: usize, number: u64) {
        self.workers[worker].last_applied.fetch_max(number, SeqCst);
    }

    /// Returns true if the worker has a part that it has not applied yet.
    pub(super) fn waits_for(&self, worker: usize) -> bool {
        self.workers[worker].position_if_behind().is_some()
    }

    pub(super) fn is_ack_due(&self, now: Now) -> bool {
        self.last_urgent.load(SeqCst) > self.last_acked.load(SeqCst)
            || now.ms_since(Now(self.last_acked_at_ms.load(SeqCst))) >= DELAYED_ACK_MS
    }

    /// Returns the last batch up to which all parts are applied, or `None` if it is already acknowledged.
    pub(super) fn next_batch_to_ack(&self) -> Option<u64> {
        // Read this first, so that the parts of all batches up to it are seen below.
        let received = self.last_received.load(SeqCst);
        let number =
            self.workers.iter().filter_map(WorkerProgress::position_if_behind).fold(received, u64::min);
        (number > self.last_acked.load(SeqCst)).then_some(number)
    }

    pub(super) fn record_ack(&self, number: u64, now: Now) {
        self.last_acked.fetch_max(number, SeqCst);
        self.last_acked_at_ms.store(now.0, SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ack_waits_for_all_earlier_parts_and_for_no_other_worker() {
        let progress = StreamProgress::new(4);
        progress.record_batch(1, false, |worker| worker < 2);
        progress.record_batch(2, false, |worker| worker == 0);
        progress.record_batch(3, false, |worker| worker == 2);
        progress.record_part_applied(0, 1);
        progress.record_part_applied(0, 2);
        assert_eq!(progress.next_batch_to_ack(), None);
        assert_eq!([0, 1, 2, 3].map(|worker| progress.waits_for(worker)), [false, true, true, false]);
        progress.record_part_applied(1, 1);
        assert_eq!(progress.next_batch_to_ack(), Some(2));
        progress.record_ack(2, Now(0));
        assert_eq!(progress.next_batch_to_ack(), None);
        progress.record_part_applied(2, 3);
        assert_eq!(progress.next_batch_to_ack(), Some(3));
    }

    #[test]
    fn only_an_urgent_batch_is_acknowledged_at_once() {
        let progress = StreamProgress::new(1);
        progress.record_ack(1, Now(500));
        progress.record_batch(2, false, |_| true);
        assert_eq!([599, 600].map(|ms| progress.is_ack_due(Now(ms))), [false, true]);
        progress.record_batch(3, true, |_| true);
        assert!(progress.is_ack_due(Now(501)));
        progress.record_ack(3, Now(501));
        assert!(!progress.is_ack_due(Now(501)));
    }
}
