//! `session watch`: hands events to each watcher that means them, as far as it keeps up.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidegate_api::AgeingTurnShow;
use tidegate_api::lock;
use tidegate_dataplane::engine::{SessionEvent, SessionFilter};
use tidegate_workers::NodeWorkers;
use tokio::sync::mpsc;

/// Events that wait for one watcher; then they are left out for it, and counted.
const QUEUE: usize = 4_096;
/// How soon a watcher hears that something was left out when nothing follows.
const LOST_AFTER: Duration = Duration::from_secs(1);
/// Most watchers at a time.
pub(crate) const WATCHERS_MAX: usize = 32;

/// What waits for a watcher.
enum WaitingItem {
    Event(SessionEvent),
    Turn(Arc<AgeingTurnShow>),
}

struct Watcher {
    filter: SessionFilter,
    queue: mpsc::Sender<WaitingItem>,
    left_out: Arc<AtomicU64>,
}

/// All watchers.
pub(crate) struct Watchers {
    workers: NodeWorkers,
    /// Engines tell of every session without a watcher too: they are exported.
    always_tell: bool,
    watchers: Mutex<Vec<Watcher>>,
    /// Held while the engines are told to start or stop telling, so that the last word is the right one.
    arming: tokio::sync::Mutex<()>,
    left_out: AtomicU64,
}

/// One watcher's end.
pub(crate) struct SessionWatcher {
    queue: mpsc::Receiver<WaitingItem>,
    left_out: Arc<AtomicU64>,
    /// Workers that were not told to tell.
    pub(crate) unanswered_workers: Vec<u16>,
}

/// What a watcher hears.
pub(crate) enum WatcherItem {
    /// Something happened.
    Event(SessionEvent),
    /// Sessions age aggressively, or normally again.
    Turn(Arc<AgeingTurnShow>),
    /// So many were left out since the last one.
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

    /// A new watcher, or `None` when there are too many. From its return on every event is item.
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

    /// Events left out for watchers since start.
    pub(crate) fn events_left_out(&self) -> u64 {
        self.left_out.load(Ordering::Relaxed)
    }

    /// So many events were lost before they could be filtered.
    pub(super) fn left_out(&self, count: u64) {
        for watcher in self.lock().iter() {
            self.count(watcher, count);
        }
    }

    fn count(&self, watcher: &Watcher, count: u64) {
        watcher.left_out.fetch_add(count, Ordering::Relaxed);
        self.left_out.fetch_add(count, Ordering::Relaxed);
    }

    /// Hands an event to every watcher that means it.
    pub(super) fn pass(&self, event: &SessionEvent) {
        for watcher in self.lock().iter().filter(|w| w.filter.fits_event(event)) {
            self.send(watcher, WaitingItem::Event(*event));
        }
    }

    /// Tells every watcher that sessions age otherwise now: it is about all of them.
    pub(crate) fn turn(&self, turn: AgeingTurnShow) {
        let turn = Arc::new(turn);
        self.lock().iter().for_each(|watcher| self.send(watcher, WaitingItem::Turn(turn.clone())));
    }

    fn send(&self, watcher: &Watcher, item: WaitingItem) {
        if let Err(mpsc::error::TrySendError::Full(_)) = watcher.queue.try_send(item) {
            self.count(watcher, 1);
        }
    }

    /// Forgets watchers that went away; with the last one the engines stop telling.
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
    /// The next event, or how many were left out before it. `None` when the node ends.
    pub(crate) async fn next(&mut self) -> Option<WatcherItem> {
        loop {
            if let Some(lost) = self.lost() {
                return Some(lost);
            }
            // A count that comes while nothing else does is told too, a moment later.
            if let Ok(item) = tokio::time::timeout(LOST_AFTER, self.queue.recv()).await {
                return item.map(WatcherItem::from);
            }
        }
    }

    /// The next event, if one waits.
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
