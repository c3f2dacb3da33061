//! Shares the backlog between the task that fills it and the senders, each of which takes records at its own pace.

use super::backlog::{Backlog, NextRecord, QueuedRecord};
use super::record::WallClockConverter;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tidegate_dataplane::time::Now;
use tidegate_util::lock;
use tokio::sync::Notify;

/// Time after which a sender that has used up its rate asks again.
const PACING_INTERVAL: Duration = Duration::from_millis(10);

pub(super) struct SharedBacklog {
    backlog: Mutex<Backlog>,
    /// One for each destination.
    wakers: Vec<Notify>,
    pub(super) clock: WallClockConverter,
}

impl SharedBacklog {
    pub(super) fn new(backlog: Backlog, clock: WallClockConverter) -> Arc<SharedBacklog> {
        let wakers: Vec<Notify> = backlog.queues().iter().map(|_| Notify::new()).collect();
        Arc::new(SharedBacklog { backlog: Mutex::new(backlog), wakers, clock })
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Backlog> {
        lock(&self.backlog)
    }

    pub(super) fn now(&self) -> Now {
        self.clock.engine_clock.now()
    }

    /// Wakes the senders that have something to send.
    pub(super) fn wake_senders(&self) {
        for (queue, waker) in self.lock().queues().iter().zip(&self.wakers) {
            if queue.has_work() {
                waker.notify_one();
            }
        }
    }
}

/// One destination's end of the backlog.
pub(super) struct Feed {
    pub(super) backlog: Arc<SharedBacklog>,
    pub(super) destination: usize,
}

impl Feed {
    /// Waits for the next record, and returns it with the number of discarded records that must still be reported. A
    /// syslog server may get only that number. Cancelling the wait loses nothing.
    pub(super) async fn next(&self) -> (Option<QueuedRecord>, u64) {
        loop {
            match self.try_next() {
                NextRecord::Record(record, left_out) => return (Some(record), left_out),
                NextRecord::LeftOut(count) => return (None, count),
                NextRecord::Paced => tokio::time::sleep(PACING_INTERVAL).await,
                NextRecord::Idle => self.backlog.wakers[self.destination].notified().await,
            }
        }
    }

    pub(super) fn try_next(&self) -> NextRecord<QueuedRecord> {
        self.backlog.lock().pop(self.destination, self.backlog.now())
    }
}
