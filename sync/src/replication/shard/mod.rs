//! Per-worker replication: schedules local changes for each peer, and applies the changes that peers send.
//!
//! A [`Shard`] runs next to the engine on its worker thread and does no I/O. It reads messages from
//! [`ShardWire::next`] and writes frames to [`ShardWire::send`]. In each iteration of its loop, the worker:
//!
//! 1. calls [`Shard::watch`], before any session can expire;
//! 2. runs the engine;
//! 3. calls [`Shard::run`], whose work is bounded by [`ShardConfig::records_per_run`].
//!
//! | module | responsibility |
//! |---|---|
//! | `wire` | interface to the rest of the node: incoming messages and outgoing events |
//! | `peer` | per-peer state |
//! | `send` | batches from the change log and resyncs, back-pressure, acknowledgements |
//! | `receive` | applying messages and items, incoming resyncs, sweeping stale sessions |
//! | `ask` | idle queries before a shared session expires |
//! | `delay` | round-trip time estimate |
//! | `usual_delay` | excess transit delay of a received batch, which is added to its ages |
//! | `recent_heads` | log position from which local observations may not have reached all nodes |
//! | `status` | status reporting |

mod ask;
mod delay;
mod peer;
mod receive;
mod recent_heads;
mod send;
mod status;
#[cfg(test)]
mod tests;
mod usual_delay;
mod wire;

pub use super::message::ResyncWhy;
pub use status::{PeerStatus, Received, SentRecords, ShardStatus};
pub use wire::{Item, ShardNews, ShardWire, ToShard};

use ask::Asking;
use peer::PeerExchange;
use recent_heads::RecentLogHeads;
use std::sync::Arc;
use tidegate_dataplane::engine::{Book, PEERS_MAX, Peer};
use tidegate_dataplane::names::Names;
use tidegate_dataplane::session::owner::Boot;
use tidegate_dataplane::time::Now;
use tidegate_rules::{FLUSH_MS, GATHER_MANY_MS, GATHER_MS};

/// Polling interval while work is pending.
const SOON_MS: u64 = 1;

/// Batching, flow control and timeout settings of a [`Shard`].
#[derive(Clone, Copy, Debug)]
pub struct ShardConfig {
    /// Size at which a batch is sent immediately.
    pub flush_bytes: usize,
    /// Interval between batches while latency matters: the peer is forwarding packets of sessions that it
    /// does not own, or this node holds first packets until peers acknowledge their sessions. The first
    /// change after an idle period is sent immediately. Later changes are sent together at the end of the
    /// interval.
    pub flush_ms: u64,
    /// Interval between batches while latency does not matter (see `flush_ms`).
    pub gather_ms: u64,
    /// Replaces `gather_ms` while many changes are pending.
    pub gather_many_ms: u64,
    /// Number of full batches that may accumulate during the interval while latency does not matter (see
    /// `flush_ms`). They are sent together, so that the peer wakes up only once.
    pub gather_batches: usize,
    /// Approximate number of records that one call of [`Shard::run`] receives, and sends to each peer.
    pub records_per_run: usize,
    /// Maximum number of unacknowledged batches per peer. At the limit, sending stops and changes stay in the
    /// log, where a session's newer entry supersedes its older one.
    pub unacked_max: usize,
    /// Timeout for answers to idle queries, before a shared session expires.
    pub answer_ms: u64,
    /// Gap between two loop iterations above which the worker counts as stalled. `None` selects the view's
    /// detection time.
    pub pause_ms: Option<u64>,
    /// How long tombstones are kept for a peer whose link is down. A peer that reconnects within this time
    /// resumes where it left off.
    pub keep_ms: u64,
}

impl Default for ShardConfig {
    fn default() -> Self {
        ShardConfig {
            flush_bytes: 32 * 1024,
            flush_ms: FLUSH_MS.into(),
            gather_ms: GATHER_MS.into(),
            gather_many_ms: GATHER_MANY_MS.into(),
            gather_batches: 4,
            records_per_run: 512,
            unacked_max: 1024,
            answer_ms: 200,
            pause_ms: None,
            keep_ms: 30_000,
        }
    }
}

/// The replication state of one worker.
///
/// In each iteration of the worker loop, call [`Shard::watch`] first, then run the engine, then call
/// [`Shard::run`]. Before sleeping, consult [`Shard::has_more`] and [`Shard::again_ms`].
#[derive(Debug)]
pub struct Shard {
    config: ShardConfig,
    names: Arc<Names>,
    /// State of every peer that has ever connected, by peer index.
    exchanges: [Option<Box<PeerExchange>>; PEERS_MAX],
    asking: Asking,
    recent_heads: RecentLogHeads,
    /// When [`Shard::watch`] was last called.
    last: Option<Now>,
    held: bool,
    /// [`ToShard::Resume`] has arrived, and ageing resumes once all queued messages have been applied.
    resuming: bool,
    /// When this worker's last stall ended. `Some` until its policy has been confirmed as current.
    doubts_policy: Option<Now>,
    pauses: u64,
    stale: u64,
    /// Tombstones below this change log sequence number have been released, because no peer needs them.
    released: u64,
    by_one: u64,
    by_all: u64,
    /// The round-trip time ([`delay::Delay`]) of the slowest peer, as last passed to the engine.
    delay_us: Option<u64>,
}

impl Shard {
    pub fn new(config: ShardConfig) -> Shard {
        Shard {
            config,
            names: Arc::default(),
            exchanges: Default::default(),
            asking: Asking::default(),
            recent_heads: RecentLogHeads::default(),
            last: None,
            held: false,
            resuming: false,
            doubts_policy: None,
            pauses: 0,
            stale: 0,
            released: 0,
            by_one: u64::MAX,
            by_all: u64::MAX,
            delay_us: None,
        }
    }

    /// Detects a worker stall, if the view contains a live peer. Must be called first in each iteration of
    /// the worker loop.
    ///
    /// After a stall longer than the detection time, ageing is suspended until the queued updates have been
    /// applied ([`ToShard::Resume`]), and forwarding is suspended until the policy is confirmed as current
    /// ([`ToShard::PolicyInForce`]).
    pub fn watch(&mut self, book: &mut Book, now: Now, wire: &mut dyn ShardWire) {
        let gap = self.last.map_or(0, |last| now.since(last));
        self.last = Some(now);
        let Some(view) = book.view().filter(|view| view.alive().len() > 1) else { return };
        if gap > self.config.pause_ms.unwrap_or(u64::from(view.detection_ms).max(1)) {
            self.pauses += 1;
            (self.held, self.resuming) = (true, false);
            book.hold_ageing(true);
            self.doubts_policy = Some(now);
            book.doubt_policy(true);
            wire.tell(ShardNews::Paused { ms: gap });
        }
    }

    fn know_policy(&mut self, book: &mut Book, at: Now) {
        // Ignore a confirmation that predates the latest stall.
        if self.doubts_policy.is_some_and(|since| since <= at) {
            self.doubts_policy = None;
            book.doubt_policy(false);
        }
    }

    /// Applies updates from peers and sends local changes to them. Must be called last in each iteration of
    /// the worker loop. Does nothing if the engine is not replicating.
    pub fn run(&mut self, book: &mut Book, now: Now, wire: &mut dyn ShardWire) {
        if !book.is_replicating() {
            return;
        }
        self.recent_heads.note(now, book.log_head());
        self.receive(book, now, wire);
        self.sweep(book, now, wire);
        self.ask(book, now);
        self.send(book, now, wire);
        self.say_wants(book, now, wire);
        self.note_acked(book, now);
    }

    /// Returns the time after which the worker must run again even without a wake-up, or `None` if no work is
    /// pending. Pending work includes unsent items, a frame blocked by a full ring, a resync, a sweep and
    /// idle queries.
    pub fn again_ms(&self, book: &Book, now: Now) -> Option<u64> {
        let exchanges =
            self.exchanges.iter().flatten().filter_map(|exchange| exchange.again_ms(book, &self.config, now));
        exchanges.chain((self.asking.waiting() > 0).then_some(SOON_MS)).min()
    }

    /// Returns true if more records can be sent immediately, because [`Shard::run`] does only a bounded
    /// amount of work.
    pub fn has_more(&self, book: &Book, now: Now) -> bool {
        self.exchanges.iter().flatten().any(|exchange| exchange.has_more(book, &self.config, now))
    }

    /// Returns true if acknowledgements are urgent, because held packets, the completion of a resync or
    /// further batches depend on them. Otherwise they can wait until the worker wakes up for another reason.
    pub fn waits_for_acks(&self, book: &Book) -> bool {
        let mut linked = self.exchanges.iter().flatten().filter(|exchange| exchange.link.is_some());
        book.holds_packets() || linked.any(|exchange| exchange.waits_for_acks(&self.config))
    }

    /// Returns the log sequence number below which at least one in-sync peer has all changes, or `u64::MAX`
    /// if no peer is in sync.
    pub fn acked_by_one(&self) -> u64 {
        self.by_one
    }

    /// Returns the log sequence number below which every in-sync peer has all changes, or `u64::MAX` if no
    /// peer is in sync. The result is 0 while such a peer is disconnected or has a full table.
    pub fn acked_by_all(&self) -> u64 {
        self.by_all
    }

    pub fn status(&self, book: &Book) -> ShardStatus {
        let log_head = book.log_head();
        ShardStatus {
            peers: self.exchanges.iter().flatten().map(|exchange| exchange.status(log_head)).collect(),
            log_head,
            held: self.held,
            pauses: self.pauses,
            asking: self.asking.waiting(),
            stale: self.stale,
        }
    }

    fn exchange(&mut self, peer: Peer) -> Option<&mut PeerExchange> {
        self.exchanges.get_mut(usize::from(peer.0))?.as_deref_mut()
    }

    /// Returns the peer's state if `link` is its current link.
    fn linked(&mut self, peer: Peer, link: u64) -> Option<&mut PeerExchange> {
        self.exchange(peer).filter(|exchange| exchange.link == Some(link))
    }

    /// Emits the resync requests that are due, unless a resync in that direction is already running. A
    /// request caused by a full session table waits until enough slots are free.
    fn say_wants(&mut self, book: &Book, now: Now, wire: &mut dyn ShardWire) {
        for exchange in self.exchanges.iter_mut().flatten() {
            let Some(link) = exchange.link else { continue };
            let peer = exchange.peer;
            let mut say = |want: &mut peer::Want| {
                if want.is_due(now) {
                    wire.tell(ShardNews::WantsResync { peer, link, why: want.why, since: want.since });
                }
            };
            if let Some(want) = exchange.want_out.as_mut().filter(|_| exchange.resync.is_none()) {
                say(want);
            }
            if let Some(want) = exchange.want_in.as_mut().filter(|_| exchange.resync_in.is_none()) {
                let (used, capacity) = book.occupancy();
                let room = u64::from(capacity.saturating_sub(used));
                if want.why != ResyncWhy::RoomReturned
                    || room >= exchange.missed.min(u64::from(capacity / 16)).max(1)
                {
                    say(want);
                }
            }
        }
    }

    /// Updates the engine's round-trip time and acknowledged log positions, and releases the tombstones that
    /// no peer needs.
    fn note_acked(&mut self, book: &mut Book, now: Now) {
        let linked = self.exchanges.iter_mut().flatten().filter(|l| l.link.is_some());
        let slowest_us = linked.map(|l| l.measure(now)).max();
        if let Some(us) = slowest_us.filter(|us| self.delay_us != Some(*us)) {
            self.delay_us = Some(us);
            book.set_peer_round_trip_us(us);
        }
        let keep_ms = self.config.keep_ms;
        let exchanges = || self.exchanges.iter().flatten();
        let needed =
            exchanges().filter(|l| l.link.is_some() || now.since(l.down_at) < keep_ms).map(|l| l.acked_below);
        let below = needed.min().unwrap_or(book.log_head());
        let Some(view) = book.view() else { return };
        let others = || view.in_sync().iter().filter(|boot| **boot != view.me);
        let linked = |boot: &Boot| exchanges().find(|l| l.it == *boot && l.link.is_some());
        let sure = |l: &PeerExchange| if l.peer_is_full { 0 } else { l.complete_below };
        let everywhere = others().map(|boot| linked(boot).map_or(0, |l| sure(l)));
        let (one, all) = everywhere.fold((None, u64::MAX), |(one, all): (Option<u64>, u64), sure| {
            (Some(one.map_or(sure, |one| one.max(sure))), all.min(sure))
        });
        (self.by_one, self.by_all) = (one.unwrap_or(u64::MAX), all);
        // First packets that are held until peers acknowledge their sessions wait only for connected peers. A
        // peer that is reachable only from a third node cannot acknowledge, and would only delay them.
        let connected = || others().filter_map(linked).map(|l| sure(l));
        let by_one = connected().max().unwrap_or(u64::MAX);
        let by_all = connected().min().unwrap_or(u64::MAX);
        book.acknowledged(by_one, by_all);
        if below > self.released {
            self.released = below;
            book.release_tombstones(below);
        }
    }
}
