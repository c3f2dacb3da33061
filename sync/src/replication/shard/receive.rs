//! Receive path of a shard: applies messages from the node's I/O tasks and items from peers.

use super::peer::{DueAnswer, PeerExchange, ResyncIn};
use super::{Item, ResyncWhy, Shard, ShardNews, ShardWire, ToShard};
use crate::format::Format;
use std::sync::Arc;
use tidegate_dataplane::engine::{Applied, Book, Peer};
use tidegate_dataplane::session::owner::{Boot, ClusterView};
use tidegate_dataplane::time::Now;

/// First cluster format in which nodes distinguish between the types of ICMP query.
const ICMP_QUERIES_APART: Format = Format(2);
/// Maximum number of messages processed per run, regardless of their size.
const MESSAGES_PER_RUN: usize = 256;
/// Number of table slots swept per run for each peer.
const SWEEP_SLOTS: u32 = 4096;

impl Shard {
    /// Processes messages until the queue is empty or the run's budget is exhausted.
    pub(super) fn receive(&mut self, book: &mut Book, now: Now, wire: &mut dyn ShardWire) {
        let mut left = self.config.records_per_run;
        for _ in 0..MESSAGES_PER_RUN {
            if left == 0 {
                return;
            }
            let Some(message) = wire.next() else {
                // Resume ageing only now that all updates queued before `Resume` have been applied.
                if std::mem::take(&mut self.resuming) {
                    self.held = false;
                    book.hold_ageing(false);
                }
                return;
            };
            if let ToShard::Items { items, .. } = &message {
                left = left.saturating_sub(items.len());
            }
            self.message(message, book, now, wire);
        }
    }

    fn message(&mut self, message: ToShard, book: &mut Book, now: Now, wire: &mut dyn ShardWire) {
        match message {
            ToShard::Names(names) => self.names = names,
            ToShard::View(view) => self.set_view(view, book, now),
            ToShard::Format(format) => {
                book.set_peers_read_format_1(format > Format::FIRST);
                book.set_peers_know_pings_alone(format < ICMP_QUERIES_APART);
            }
            ToShard::NatPorts(ports) => book.set_allocatable_ports(ports),
            ToShard::Resume => self.resuming = true,
            ToShard::PolicyInForce(at) => self.know_policy(book, at),
            ToShard::Up { peer, it, link, streams, .. } => self.up(peer, it, link, streams, book, now),
            ToShard::Down { peer, link } => {
                let config = self.config;
                if let Some(exchange) = self.linked(peer, link) {
                    exchange.end_link(&config, now);
                    book.link_ended(peer, exchange.it, now);
                }
            }
            ToShard::Resync { peer, number } => self.begin_resync(peer, number, now),
            ToShard::Items { peer, link, stream, number, sent_at, items } => {
                let Some(exchange) = self.linked(peer, link) else {
                    self.stale += 1;
                    return;
                };
                exchange.received.batches += 1;
                let late_ms = exchange.usual_delay.late_ms(sent_at, now);
                for mut item in items {
                    item.grow_older(late_ms);
                    self.item(peer, stream, item, book, now, wire);
                }
                wire.tell(ShardNews::Applied { peer, link, stream, number });
            }
            ToShard::Acked { peer, link, number, at } => self.acked(peer, link, number, at, wire),
            ToShard::Full { peer, link, full } => {
                if let Some(exchange) = self.linked(peer, link) {
                    exchange.peer_is_full = full;
                }
            }
            ToShard::Died { peer, it } => book.peer_died(peer, it, now),
        }
    }

    fn set_view(&mut self, view: Arc<ClusterView>, book: &mut Book, now: Now) {
        if book.view().is_none_or(|old| old.digest() != view.digest()) {
            self.exchanges.iter_mut().flatten().for_each(|exchange| exchange.view_changed());
        }
        book.set_view(view);
        book.take_resync_wishes(|peer| {
            if let Some(exchange) = self.exchange(peer) {
                exchange.want_in(ResyncWhy::OriginDied, now);
            }
        });
    }

    fn up(&mut self, peer: Peer, it: Boot, link: u64, streams: u16, book: &Book, now: Now) {
        let (config, released) = (self.config, self.released);
        let Some(place) = self.exchanges.get_mut(usize::from(peer.0)) else { return };
        let known = place.as_ref().is_some_and(|exchange| exchange.it == it);
        let exchange = place.get_or_insert_with(|| Box::new(PeerExchange::new(peer, it, &config)));
        if !known {
            exchange.begin_boot(it, book.log_head(), now);
        } else if exchange.acked_below < released && !exchange.needs_resync {
            // Tombstones that the peer has not received have already been released.
            exchange.lose(ResyncWhy::Joined, book.log_head(), now);
        }
        exchange.begin_link(link, streams, &config, now);
    }

    fn item(
        &mut self,
        peer: Peer,
        stream: u16,
        item: Item,
        book: &mut Book,
        now: Now,
        wire: &mut dyn ShardWire,
    ) {
        if let Item::Answered { number, count } = item {
            return self.asking.answered(peer, number, count);
        }
        let digest = || book.view().map_or(0, |view| view.digest());
        let Some(exchange) = self.exchange(peer) else { return };
        match item {
            Item::Copy(copy) => {
                let mark = exchange.marks.get(usize::from(stream)).copied().unwrap_or(exchange.boot_mark);
                let id = copy.birth.id;
                if id.origin != exchange.it.node
                    && book.view().is_some_and(|view| view.owner(id) != exchange.it)
                {
                    exchange.shares_at = Some(now);
                }
                let applied = book.apply_copy(peer, exchange.it, mark, &copy, now);
                exchange.count(applied, false, now, wire);
            }
            Item::End(end) => {
                let applied = book.apply_end(peer, exchange.it, &end, now);
                exchange.count(applied, true, now, wire);
            }
            Item::Gate(gate) => book.apply_gate(&gate, now),
            Item::KeptTimeout(kept) => book.apply_kept_timeout(&kept),
            Item::ResyncBegin { number, view } => {
                exchange.resync_begins(stream, number, view == digest(), now);
                book.resync_begins(peer, exchange.mark);
            }
            Item::ResyncEnd { number, view } => exchange.resync_ends(stream, number, view == digest(), now),
            Item::Ask { number, questions } => {
                questions.iter().for_each(|question| book.answer(question, now));
                let count = questions.len() as u32;
                exchange.received.questions += u64::from(count);
                exchange.answer(DueAnswer { after: book.log_head(), shard: stream, number, count });
            }
            Item::Answered { .. } => {}
        }
    }

    /// Continues the sweep after each fully received resync, which removes the sessions that no longer exist
    /// on the peer.
    pub(super) fn sweep(&mut self, book: &mut Book, now: Now, wire: &mut dyn ShardWire) {
        for exchange in self.exchanges.iter_mut().flatten() {
            let Some(resync) = &mut exchange.resync_in else { continue };
            let Some(place) = resync.sweep else { continue };
            if !resync.agreed {
                exchange.resync_in = None;
                exchange.want_in(ResyncWhy::ViewsDiffered, now);
                continue;
            }
            let (peer, it, mark) = (exchange.peer, exchange.it, resync.mark);
            let next = book.sweep_unmarked(peer, it, exchange.boot_mark, mark, place, SWEEP_SLOTS, now);
            if next.is_some() {
                resync.sweep = next;
            } else {
                let view = book.view().map_or(0, |view| view.digest());
                exchange.resync_applied(view, now, wire);
            }
        }
    }
}

impl PeerExchange {
    fn count(&mut self, applied: Applied, is_end: bool, now: Now, wire: &mut dyn ShardWire) {
        let counts = &mut self.received;
        match applied {
            Applied::New | Applied::Merged if is_end => counts.ends += 1,
            Applied::New => counts.new += 1,
            Applied::Merged => counts.merged += 1,
            Applied::Unchanged => counts.unchanged += 1,
            Applied::Answered => counts.answered += 1,
            Applied::Refused(why) => {
                counts.refused += 1;
                *self.refused.entry(why.name()).or_default() += 1;
            }
            Applied::NoRoom => {
                counts.no_room += 1;
                self.missed += 1;
                if self.want_in.is_none() {
                    self.want_in(ResyncWhy::RoomReturned, now);
                }
                if let (false, Some(link)) = (self.no_room, self.link) {
                    self.no_room = true;
                    wire.tell(ShardNews::NoRoom { peer: self.peer, link });
                }
            }
        }
    }

    fn resync_begins(&mut self, stream: u16, number: u64, agreed: bool, now: Now) {
        let streams = self.marks.len();
        if self
            .resync_in
            .as_ref()
            .is_some_and(|r| r.number > number || r.sweep.is_some() && r.number == number)
        {
            return;
        }
        if self.resync_in.as_ref().is_none_or(|r| r.number != number) {
            self.mark += 1;
            self.missed = 0;
            self.resync_in = Some(ResyncIn {
                number,
                mark: self.mark,
                began: vec![false; streams],
                ended: vec![false; streams],
                agreed: true,
                since: now,
                sweep: None,
            });
        }
        let (Some(resync), Some(mark)) = (&mut self.resync_in, self.marks.get_mut(usize::from(stream)))
        else {
            return;
        };
        *mark = resync.mark;
        resync.agreed &= agreed;
        resync.began[usize::from(stream)] = true;
    }

    fn resync_ends(&mut self, stream: u16, number: u64, agreed: bool, now: Now) {
        let Some(resync) = self.resync_in.as_mut().filter(|r| r.number == number) else { return };
        let stream = usize::from(stream);
        if resync.began.get(stream) != Some(&true) {
            return;
        }
        resync.agreed &= agreed;
        resync.ended[stream] = true;
        if !resync.ended.iter().all(|ended| *ended) {
            return;
        }
        if resync.agreed {
            resync.sweep = Some(0);
        } else {
            // With different views, sweeping is unsafe and sessions may be missing.
            self.resync_in = None;
            self.want_in(ResyncWhy::ViewsDiffered, now);
        }
    }

    /// Completes an incoming resync after its sweep. Reports `ShardNews::ResyncApplied`, or requests another
    /// resync if sessions were dropped for lack of capacity.
    fn resync_applied(&mut self, view: u64, now: Now, wire: &mut dyn ShardWire) {
        let (Some(resync), peer) = (self.resync_in.take(), self.peer) else { return };
        if self.missed > 0 {
            return self.want_in(ResyncWhy::RoomReturned, now);
        }
        self.want_in = None;
        let Some(link) = self.link else { return };
        if std::mem::take(&mut self.no_room) {
            wire.tell(ShardNews::Room { peer, link });
        }
        wire.tell(ShardNews::ResyncApplied { peer, link, number: resync.number, view });
    }
}
