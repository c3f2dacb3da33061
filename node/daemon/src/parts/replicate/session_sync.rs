//! The part of replication that runs in each worker: the shard and its channels.

use super::coordinate::ToCoordinator;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering, fence};
use std::sync::mpsc::Sender;
use tidegate_dataplane::engine::{Book, PEERS_MAX, Peer};
use tidegate_dataplane::time::Now;
use tidegate_sync::replication::{Back, Shard, ShardConfig, ShardNews, ShardStatus, ShardWire, ToShard};
use tidegate_sync_net::replicate::FrameSender;
use tidegate_workers::NodeWorkers;
use tidegate_workers::engine_with_sync::EngineExchange;
use tidegate_xdp::pipeline::Exchanged;
use tokio::sync::mpsc;

/// Capacity of a worker's queue of batch parts. When it is full, the streams that feed it are no longer read.
const ITEMS: usize = 64;
/// Maximum delay of an acknowledgement that the peer is not waiting for. Acknowledgements are cumulative.
const ACK_MS: u64 = 100;
/// Retry delay for an acknowledgement that found the back channel full.
const SOON_MS: u64 = 1;

/// An infrequent control message for a worker.
pub(super) enum WorkerNotice {
    /// A link came up. `sender` carries this worker's batches, and `back` its acknowledgements.
    Link { peer: Peer, link: u64, sender: FrameSender, back: FrameSender, applied: Arc<StreamProgress> },
    /// A message for the shard.
    Node(ToShard),
}

/// The sending side of one worker's channels, used by the I/O tasks.
pub(super) struct ShardInbox {
    worker: u16,
    workers: NodeWorkers,
    control: mpsc::UnboundedSender<WorkerNotice>,
    items: mpsc::Sender<ToShard>,
    /// True while the worker is waiting for sessions or urgent acknowledgements from peers, so that each
    /// message must wake it.
    waits: Arc<AtomicBool>,
}

impl ShardInbox {
    /// Sends a control message and wakes the worker. Never blocks.
    pub(super) fn control(&self, control: WorkerNotice) {
        // Sending fails only if the worker is gone, in which case the process exits.
        let _ = self.control.send(control);
        self.workers.wake(self.worker);
    }

    /// Queues the worker's part of a peer's batch, or an acknowledgement, waiting while the queue is full.
    ///
    /// Wakes the worker only if the worker is waiting for messages from peers, the peer is waiting for the
    /// acknowledgement (`awaited`), or the queue is at least half full. Otherwise the worker's next loop
    /// iteration comes soon enough, and a packet always sees the records that arrived before it.
    pub(super) async fn items(&self, items: ToShard, awaited: bool) {
        let _ = self.items.send(items).await;
        // Pairs with the fence before a worker sleeps: either the worker sees this message, or this thread
        // sees `waits`.
        fence(Ordering::SeqCst);
        if awaited || self.waits.load(Ordering::SeqCst) || self.items.capacity() <= ITEMS / 2 {
            self.workers.wake(self.worker);
        }
    }
}

/// Tracks each worker's progress on each incoming stream of a link.
pub(super) struct StreamProgress {
    workers: usize,
    /// The last batch of stream `s` that worker `w` has applied, at index `s * workers + w`.
    numbers: Box<[AtomicU64]>,
    /// The last acknowledged batch, per stream.
    acked: Box<[AtomicU64]>,
    /// The last batch whose acknowledgement the peer is waiting for, per stream.
    awaited: Box<[AtomicU64]>,
}

impl StreamProgress {
    pub(super) fn new(streams: u16, workers: u16) -> Arc<StreamProgress> {
        let zeros = |n: usize| (0..n).map(|_| AtomicU64::new(0)).collect();
        let (streams, workers) = (usize::from(streams), usize::from(workers));
        let (acked, awaited) = (zeros(streams), zeros(streams));
        Arc::new(StreamProgress { workers, numbers: zeros(streams * workers), acked, awaited })
    }

    /// Records that the peer is waiting for this batch's acknowledgement. Call this before any worker gets
    /// its part.
    pub(super) fn awaits(&self, stream: u16, number: u64) {
        if let Some(awaited) = self.awaited.get(usize::from(stream)) {
            awaited.store(number, Ordering::SeqCst);
        }
    }

    fn is_awaited(&self, stream: u16) -> bool {
        let load = |numbers: &[AtomicU64]| numbers.get(usize::from(stream)).map(|n| n.load(Ordering::SeqCst));
        load(&self.awaited) > load(&self.acked)
    }

    fn note(&self, stream: u16, worker: u16, number: u64) {
        let at = usize::from(stream) * self.workers + usize::from(worker);
        if let Some(last) = self.numbers.get(at) {
            // With `SeqCst`, at least one of two workers that finish together sees the other's number.
            last.fetch_max(number, Ordering::SeqCst);
        }
    }

    /// Returns the last batch that all workers have applied, or `None` if it is already acknowledged.
    fn due(&self, stream: u16) -> Option<u64> {
        let from = usize::from(stream) * self.workers;
        let all = self.numbers.get(from..from + self.workers)?;
        let number = all.iter().map(|n| n.load(Ordering::SeqCst)).min()?;
        (number > self.acked.get(usize::from(stream))?.load(Ordering::SeqCst)).then_some(number)
    }

    fn acknowledged(&self, stream: u16, number: u64) {
        if let Some(acked) = self.acked.get(usize::from(stream)) {
            acked.fetch_max(number, Ordering::SeqCst);
        }
    }
}

/// A worker's state for one link.
struct Linked {
    link: u64,
    sender: FrameSender,
    back: FrameSender,
    applied: Arc<StreamProgress>,
    /// Bitmask of the peer's streams from which a batch was applied since the last acknowledgement.
    touched: u64,
    /// The last time at which no acknowledgement was pending.
    acked_at: Now,
}

/// The worker's side of the channels to the replication links and the coordinator.
pub(super) struct WorkerChannels {
    worker: u16,
    control: mpsc::UnboundedReceiver<WorkerNotice>,
    items: mpsc::Receiver<ToShard>,
    links: [Option<Linked>; PEERS_MAX],
    to_coordinator: Sender<ToCoordinator>,
    /// True if an acknowledgement found the back channel full and must be retried.
    owes: bool,
    waits: Arc<AtomicBool>,
}

impl WorkerChannels {
    fn linked(&mut self, peer: Peer, link: u64) -> Option<&mut Linked> {
        self.links.get_mut(usize::from(peer.0))?.as_mut().filter(|l| l.link == link)
    }

    /// Acknowledges the batches that all workers have applied: at once if the peer is waiting, and otherwise
    /// after `ACK_MS`. If the back channel is full, the next call retries.
    fn acknowledge(&mut self, now: Now) {
        self.owes = false;
        for linked in self.links.iter_mut().flatten() {
            let is_due = now.since(linked.acked_at) >= ACK_MS;
            for stream in 0..u64::BITS as u16 {
                if linked.touched >> stream & 1 == 0 || !is_due && !linked.applied.is_awaited(stream) {
                    continue;
                }
                if let Some(number) = linked.applied.due(stream) {
                    if linked.back.send(Back::Ack { stream, number }.frame()).is_err() {
                        self.owes = true;
                        continue;
                    }
                    linked.applied.acknowledged(stream, number);
                }
                linked.touched &= !(1 << stream);
            }
            if linked.touched == 0 {
                linked.acked_at = now;
            }
        }
    }
}

impl ShardWire for WorkerChannels {
    fn next(&mut self) -> Option<ToShard> {
        // Drain control messages first, so that a link is known before its records.
        while let Ok(control) = self.control.try_recv() {
            match control {
                WorkerNotice::Link { peer, link, sender, back, applied } => {
                    if let Some(place) = self.links.get_mut(usize::from(peer.0)) {
                        *place = Some(Linked { link, sender, back, applied, touched: 0, acked_at: Now(0) });
                    }
                }
                WorkerNotice::Node(message) => {
                    if let ToShard::Down { peer, link } = &message
                        && self.linked(*peer, *link).is_some()
                    {
                        self.links[usize::from(peer.0)] = None;
                    }
                    return Some(message);
                }
            }
        }
        self.items.try_recv().ok()
    }

    fn send(&mut self, peer: Peer, link: u64, frame: Vec<u8>) -> Result<(), Vec<u8>> {
        match self.linked(peer, link) {
            Some(linked) => linked.sender.send(frame),
            // The link is closed, and the shard is about to be notified.
            None => Ok(()),
        }
    }

    fn tell(&mut self, news: ShardNews) {
        match news {
            ShardNews::Applied { peer, link, stream, number } => {
                let worker = self.worker;
                if let Some(linked) = self.linked(peer, link) {
                    linked.applied.note(stream, worker, number);
                    linked.touched |= 1u64.checked_shl(stream.into()).unwrap_or(0);
                }
            }
            news => {
                let _ = self.to_coordinator.send(ToCoordinator::News(self.worker, news));
            }
        }
    }
}

/// A worker's replication shard and its channels.
pub(super) struct SessionSync {
    shard: Shard,
    channels: WorkerChannels,
}

/// Creates a worker's replication state and the inbox that feeds it.
pub(super) fn session_sync(
    worker: u16,
    workers: &NodeWorkers,
    to_coordinator: Sender<ToCoordinator>,
) -> (SessionSync, ShardInbox) {
    let (control, control_end) = mpsc::unbounded_channel();
    let (items, items_end) = mpsc::channel(ITEMS);
    let waits = Arc::new(AtomicBool::new(true));
    let channels = WorkerChannels {
        worker,
        control: control_end,
        items: items_end,
        links: Default::default(),
        to_coordinator,
        owes: false,
        waits: waits.clone(),
    };
    let sync = SessionSync { shard: Shard::new(ShardConfig::default()), channels };
    (sync, ShardInbox { worker, workers: workers.clone(), control, items, waits })
}

impl EngineExchange for SessionSync {
    fn watch(&mut self, book: &mut Book, now: Now) {
        self.shard.watch(book, now, &mut self.channels);
    }

    fn run(&mut self, book: &mut Book, now: Now) -> Exchanged {
        self.shard.run(book, now, &mut self.channels);
        self.channels.acknowledge(now);
        let waits = self.shard.waits_for_acks(book) || book.awaits_sessions();
        if self.channels.waits.load(Ordering::Relaxed) != waits {
            // Messages queued before this store are seen by `has_mail` before the worker sleeps.
            self.channels.waits.store(waits, Ordering::SeqCst);
        }
        let is_soon = self.channels.owes || book.looks_for_replies();
        let again_ms = if is_soon { Some(SOON_MS) } else { self.shard.again_ms(book, now) };
        let again_ms = again_ms.map_or(u32::MAX, |ms| u32::try_from(ms).unwrap_or(u32::MAX));
        Exchanged { worked: self.shard.has_more(book, now), again_ms }
    }

    fn has_mail(&self) -> bool {
        !self.channels.control.is_empty() || !self.channels.items.is_empty()
    }

    fn status(&self, book: &Book) -> ShardStatus {
        self.shard.status(book)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_is_acknowledged_when_the_last_worker_has_applied_it() {
        // Fails if the first worker acknowledges a batch that other workers have not applied yet.
        let applied = StreamProgress::new(2, 3);
        applied.note(1, 0, 5);
        applied.note(1, 2, 4);
        assert_eq!((applied.due(0), applied.due(1)), (None, None));
        applied.note(1, 1, 7);
        assert_eq!(applied.due(1), Some(4));
        applied.acknowledged(1, 4);
        assert_eq!(applied.due(1), None);
        applied.note(1, 2, 9);
        assert_eq!((applied.due(0), applied.due(1)), (None, Some(5)));
        assert!(!applied.is_awaited(1));
        applied.awaits(1, 9);
        assert!(applied.is_awaited(1) && !applied.is_awaited(0));
        applied.acknowledged(1, 9);
        assert!(!applied.is_awaited(1));
        // A nonexistent stream is ignored.
        applied.note(2, 0, 1);
        assert_eq!(applied.due(2), None);
    }
}
