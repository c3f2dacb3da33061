//! Distributes session events to the `session watch` subscribers whose filters match.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidegate_api::AgeingTurnShow;
use tidegate_api::lock;
use tidegate_dataplane::engine::{SessionEvent, SessionFilter};
use tidegate_workers::NodeWorkers;
use tokio::sync::mpsc;

/// Queue capacity per watcher. Further events are dropped for that watcher and counted.
const QUEUE: usize = 4_096;
/// Maximum delay before a watcher is notified of dropped events if no other event follows.
const LOST_AFTER: Duration = Duration::from_secs(1);
/// Maximum number of concurrent watchers.
pub(crate) const WATCHERS_MAX: usize = 32;

/// An entry in a watcher's queue.
enum WaitingItem {
    Event(SessionEvent),
    Turn(Arc<AgeingTurnShow>),
}

struct Watcher {
    filter: SessionFilter,
    queue: mpsc::Sender<WaitingItem>,
    left_out: Arc<AtomicU64>,
}

/// The registry of session watchers.
pub(crate) struct Watchers {
    workers: NodeWorkers,
    /// Keeps the engines reporting every session even without a watcher, because an IPFIX collector receives
    /// all sessions.
    always_tell: bool,
    watchers: Mutex<Vec<Watcher>>,
    /// Held while event reporting is enabled or disabled in the engines, so that the commands arrive in the
    /// right order.
    arming: tokio::sync::Mutex<()>,
    left_out: AtomicU64,
}

/// The receiving end of one subscription.
pub(crate) struct SessionWatcher {
    queue: mpsc::Receiver<WaitingItem>,
    left_out: Arc<AtomicU64>,
    /// Workers that did not acknowledge the command to report events.
    pub(crate) unanswered_workers: Vec<u16>,
}

/// An item that a watcher receives.
pub(crate) enum WatcherItem {
    Event(SessionEvent),
    /// Aggressive ageing started or stopped.
    Turn(Arc<AgeingTurnShow>),
    /// The number of events dropped since the last such item.
    LeftOut(u64),
}

impl From<WaitingItem> for WatcherItem {
    fn from(item: WaitingItem) -> WatcherItem {
        match item {
            WaitingItem::Event(event) => WatcherItem::Event(event),
            WaitingItem::Turn(turn) => WatcherItem::Turn(turn),
        }
    }
}

impl Watchers {
    pub(crate) fn new(workers: NodeWorkers, always_tell: bool) -> Arc<Watchers> {
        Arc::new(Watchers {
            workers,
            always_tell,
            watchers: Mutex::default(),
            arming: tokio::sync::Mutex::default(),
            left_out: AtomicU64::new(0),
        })
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Vec<Watcher>> {
        lock(&self.watchers)
    }

    /// Adds a watcher, or returns `None` if there are too many. The watcher receives matching events from the
    /// time that this call returns.
    pub(crate) async fn watch(&self, filter: SessionFilter) -> Option<SessionWatcher> {
        let _arming = self.arming.lock().await;
        let (sender, queue) = mpsc::channel(QUEUE);
        let left_out = Arc::new(AtomicU64::new(0));
        {
            let mut watchers = self.lock();
            if watchers.len() >= WATCHERS_MAX {
                return None;
            }
            watchers.push(Watcher { filter, queue: sender, left_out: left_out.clone() });
        }
        let (_, unanswered_workers) = self.workers.all(|engine, _| engine.book.set_watched(true)).await;
        Some(SessionWatcher { queue, left_out, unanswered_workers })
    }

    /// Returns the number of events dropped for watchers since startup.
    pub(crate) fn events_left_out(&self) -> u64 {
        self.left_out.load(Ordering::Relaxed)
    }

    /// Reports to every watcher that `count` events were dropped before they could be filtered.
    pub(super) fn left_out(&self, count: u64) {
        for watcher in self.lock().iter() {
            self.count(watcher, count);
        }
    }

    fn count(&self, watcher: &Watcher, count: u64) {
        watcher.left_out.fetch_add(count, Ordering::Relaxed);
        self.left_out.fetch_add(count, Ordering::Relaxed);
    }

    /// Queues an event for every watcher whose filter matches.
    pub(super) fn pass(&self, event: &SessionEvent) {
        for watcher in self.lock().iter().filter(|w| w.filter.fits_event(event)) {
            self.send(watcher, WaitingItem::Event(*event));
        }
    }

    /// Sends an ageing mode change to every watcher, regardless of filters, because it affects all sessions.
    pub(crate) fn turn(&self, turn: AgeingTurnShow) {
        let turn = Arc::new(turn);
        self.lock().iter().for_each(|watcher| self.send(watcher, WaitingItem::Turn(turn.clone())));
    }

    fn send(&self, watcher: &Watcher, item: WaitingItem) {
        if let Err(mpsc::error::TrySendError::Full(_)) = watcher.queue.try_send(item) {
            self.count(watcher, 1);
        }
    }

    /// Removes disconnected watchers. When the last one is gone, disables event reporting in the engines
    /// unless `always_tell` is set.
    pub(super) fn tidy(self: &Arc<Self>) {
        let mut watchers = self.lock();
        let before = watchers.len();
        watchers.retain(|w| !w.queue.is_closed());
        if before > 0 && watchers.is_empty() && !self.always_tell {
            let hub = self.clone();
            tokio::spawn(async move {
                let _arming = hub.arming.lock().await;
                if hub.lock().is_empty() {
                    hub.workers.all(|engine, _| engine.book.set_watched(false)).await;
                }
            });
        }
    }
}

impl SessionWatcher {
    /// Waits for the next event or drop count. Returns `None` when the node shuts down.
    pub(crate) async fn next(&mut self) -> Option<WatcherItem> {
        loop {
            if let Some(lost) = self.lost() {
                return Some(lost);
            }
            // Time out so that a drop count is reported even if no event follows.
            if let Ok(item) = tokio::time::timeout(LOST_AFTER, self.queue.recv()).await {
                return item.map(WatcherItem::from);
            }
        }
    }

    /// Returns the next item if one is ready.
    pub(crate) fn try_next(&mut self) -> Option<WatcherItem> {
        self.lost().or_else(|| self.queue.try_recv().ok().map(WatcherItem::from))
    }

    fn lost(&self) -> Option<WatcherItem> {
        match self.left_out.swap(0, Ordering::Relaxed) {
            0 => None,
            n => Some(WatcherItem::LeftOut(n)),
        }
    }
}
