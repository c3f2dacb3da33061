//! Replication's part of a worker: which change goes to which peer when, and what becomes of theirs.
//!
//! A [`Shard`] lives beside the engine on its worker. It is pure: messages come from [`ShardWire::next`], frames go to
//! [`ShardWire::send`]. In each pass of the worker, in this order: [`Shard::watch`] before anything ages, the engine's
//! own work, then [`Shard::run`], which is bounded by [`ShardConfig::records_per_run`].
//!
//! | file | holds |
//! |---|---|
//! | `wire` | the border: messages of the node, news for it |
//! | `peer` | what is kept of one peer |
//! | `send` | log and resync become batches; back-pressure; acknowledgements |
//! | `receive` | messages and items are applied; resyncs come in, and what vanished is swept |
//! | `ask` | questions before a shared session ages |
//! | `delay` | how long it takes until a peer has what it is told |
//! | `usual_delay` | how much longer than usual something was on its way here: ages grow by that |
//! | `recent_heads` | from where on in the log what was observed may not have come to all |
//! | `status` | what is shown |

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

/// How soon a worker looks again while something is under way.
const SOON_MS: u64 = 1;

/// What a shard is made with.
#[derive(Clone, Copy, Debug)]
pub struct ShardConfig {
    /// Bytes at which a batch is sent at once.
    pub flush_bytes: usize,
    /// Time from one batch to the next while somebody waits for them: a peer forwards packets of sessions that are not
    /// its own, or packets here wait until peers hold their session. What comes after silence is sent at once, what
    /// follows within this time leaves together at its end.
    pub flush_ms: u64,
    /// The same while nobody waits.
    pub gather_ms: u64,
    /// The same while many changes wait.
    pub gather_many_ms: u64,
    /// Full batches that may gather within that time while nobody waits: they leave together, and wake the peer once.
    pub gather_batches: usize,
    /// Records that one call of [`Shard::run`] takes in, about, and sends to each peer.
    pub records_per_run: usize,
    /// Batches to a peer that may wait for acknowledgement: beyond, nothing more is sent, and changes wait in the
    /// log, where a later one takes the place of an earlier one.
    pub unacked_max: usize,
    /// How long the answers of peers are waited for before a shared session ages.
    pub answer_ms: u64,
    /// Time between two passes that counts as a pause of this worker; `None` is the view's detection time.
    pub pause_ms: Option<u64>,
    /// How long tombstones are kept for a peer whose link broke: when it is back sooner, it goes on where it was.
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

/// One worker's end of replication.
#[derive(Debug)]
pub struct Shard {
    config: ShardConfig,
    names: Arc<Names>,
    /// Every peer that was ever connected, by place.
    exchanges: [Option<Box<PeerExchange>>; PEERS_MAX],
    asking: Asking,
    recent_heads: RecentLogHeads,
    /// When [`Shard::watch`] was last called.
    last: Option<Now>,
    held: bool,
    /// Ageing may go on when everything that waits is applied.
    resuming: bool,
    /// When this worker went on after it had stood still, until it is known whether its policy is in force.
    doubts_policy: Option<Now>,
    pauses: u64,
    stale: u64,
    /// Tombstones below this log number are let go.
    released: u64,
    by_one: u64,
    by_all: u64,
    /// What the engine was last told of [`delay::Delay`], of the slowest peer.
    delay_us: Option<u64>,
}

impl Shard {
    /// A shard that knows nobody.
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

    /// To be called first in each pass of the worker: after a pause longer than the detection time nothing may
    /// age until what was queued meanwhile is applied ([`ToShard::Resume`]), and nothing is forwarded before it is known
    /// which policy is in force ([`ToShard::PolicyInForce`]).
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
        // An answer to an earlier doubt says nothing of this one.
        if self.doubts_policy.is_some_and(|since| since <= at) {
            self.doubts_policy = None;
            book.doubt_policy(false);
        }
    }

    /// Takes in what peers told, and tells them what changed. To be called last in each pass of the worker; an
    /// engine that does not replicate is left alone.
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

    /// Within how many milliseconds the worker is to come again, also when nothing happens: something waits that no
    /// message brings on, as items for a batch, a frame that found its ring full, a resync, a sweep, an asking.
    /// `None`: nothing does.
    pub fn again_ms(&self, book: &Book, now: Now) -> Option<u64> {
        let exchanges =
            self.exchanges.iter().flatten().filter_map(|exchange| exchange.again_ms(book, &self.config, now));
        exchanges.chain((self.asking.waiting() > 0).then_some(SOON_MS)).min()
    }

    /// Whether there is more to tell that nothing holds up: [`Shard::run`] is bounded.
    pub fn has_more(&self, book: &Book, now: Now) -> bool {
        self.exchanges.iter().flatten().any(|exchange| exchange.has_more(book, &self.config, now))
    }

    /// Whether somebody waits for acknowledgements: packets of the book, the end of a resync, batches that may not
    /// leave before. Where nobody does, they can be taken in with whatever else there is to do.
    pub fn waits_for_acks(&self, book: &Book) -> bool {
        let mut linked = self.exchanges.iter().flatten().filter(|exchange| exchange.link.is_some());
        book.holds_packets() || linked.any(|exchange| exchange.waits_for_acks(&self.config))
    }

    /// Log number below which at least one other node in sync has everything: the maximum while there is none.
    pub fn acked_by_one(&self) -> u64 {
        self.by_one
    }

    /// Log number below which every other node in sync has everything: the maximum while there is none. One that
    /// is not connected, or has no room, holds it back.
    pub fn acked_by_all(&self) -> u64 {
        self.by_all
    }

    /// What there is to show.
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

    /// That peer, if this is its present link.
    fn linked(&mut self, peer: Peer, link: u64) -> Option<&mut PeerExchange> {
        self.exchange(peer).filter(|exchange| exchange.link == Some(link))
    }

    /// Says which resyncs are missing, when it is time to.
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

    /// Lets go of the tombstones that nobody needs, and notes what others certainly have.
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
        // First packets wait for peers that are connected: for others, which a third node may hear, they would only wait.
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
