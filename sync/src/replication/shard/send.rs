//! Send path: builds batches from the change log and from resyncs.

use super::peer::{PeerExchange, Phase, ResyncOut, Unacked};
use super::usual_delay::USUAL_MS;
use super::{ResyncWhy, Shard, ShardConfig, ShardNews, ShardWire};
use crate::replication::batch_writer::{BatchWriter, FULL_BYTES};
use tidegate_dataplane::engine::{Book, Change, Peer};
use tidegate_dataplane::names::Names;
use tidegate_dataplane::table::SlotId;
use tidegate_dataplane::time::Now;

/// Number of log entries sent, or slots scanned, in one step. The two alternate during a resync.
const SLICE: usize = 64;
/// Number of scanned slots that count as one record against the budget. Scanning an empty slot is cheap.
const SCAN_PRICE: usize = 16;

impl Shard {
    /// Sends the records that are due to each connected peer. Stops for a peer when its ring is full, too
    /// many batches are unacknowledged, or `records_per_run` is reached.
    pub(super) fn send(&mut self, book: &Book, now: Now, wire: &mut dyn ShardWire) {
        for exchange in self.exchanges.iter_mut().flatten() {
            if exchange.link.is_some() {
                exchange.send(book, &self.names, &self.config, now, wire);
            }
        }
    }

    /// Processes a peer's acknowledgement of a batch, and notifies the node if it completes a resync.
    pub(super) fn acked(&mut self, peer: Peer, link: u64, number: u64, at: Now, wire: &mut dyn ShardWire) {
        if let Some(exchange) = self.linked(peer, link)
            && let Some(number) = exchange.acked(number, at)
        {
            wire.tell(ShardNews::ResyncSent { peer, link, number });
        }
    }

    /// Starts a resync that sends `peer` all sessions that this node owns, and other sessions that it has
    /// recently updated. Does nothing if the peer's link is down.
    pub(super) fn begin_resync(&mut self, peer: Peer, number: u64, now: Now) {
        let lately = self.recent_heads.since(now);
        if let Some(exchange) = self.exchange(peer).filter(|exchange| exchange.link.is_some()) {
            exchange.needs_resync = true;
            exchange.completes_resync = None;
            exchange.resync = Some(ResyncOut {
                number,
                view: None,
                observed_since: exchange.unheard_from.min(lately),
                phase: Phase::Begin,
                since: now,
                told: 0,
            });
        }
    }
}

impl PeerExchange {
    fn send(&mut self, book: &Book, names: &Names, config: &ShardConfig, now: Now, wire: &mut dyn ShardWire) {
        // A change after an idle period is sent immediately. Changes that follow closely are batched, and the
        // log is read only when the batch is due, so a session that changes repeatedly is sent once, in its
        // latest state.
        let due = self.pause_ms(book, config, now) == 0;
        if !due
            && self.writer.is_empty()
            && self.blocked_batch.is_none()
            && self.resync.is_none()
            && self.due_answers.is_empty()
        {
            return;
        }
        let mut budget = config.records_per_run;
        loop {
            // Ages in a batch are relative to the time of its first item, so items from before a worker stall
            // need their own batch.
            if self.writer.len() >= config.flush_bytes || now.since(self.first_at) > USUAL_MS {
                self.finish(book, config, now);
            }
            if !self.push(wire) || self.unacked.len() >= config.unacked_max {
                return;
            }
            let (before, was_empty) = (budget, self.writer.is_empty());
            self.send_changes(book, names, config, now, &mut budget);
            self.send_answers();
            self.send_resync(book, names, config, now, &mut budget);
            if was_empty {
                self.first_at = now;
            }
            if budget == before || budget == 0 {
                break;
            }
        }
        self.is_behind = budget == 0 && self.cursor < book.log_head();
        if due || self.writer.len() >= config.flush_bytes {
            self.finish(book, config, now);
            self.push(wire);
        }
    }

    /// Returns true if idle queries can be added to the open batch.
    pub(super) fn may_ask(&self) -> bool {
        self.link.is_some() && self.blocked_batch.is_none() && self.writer.len() < FULL_BYTES / 2
    }

    /// Closes the open batch and stores it in `blocked_batch`. Does nothing if the batch is empty or an
    /// earlier one is still blocked.
    fn finish(&mut self, book: &Book, config: &ShardConfig, now: Now) {
        if self.blocked_batch.is_some() || self.writer.is_empty() {
            return;
        }
        let awaited = self.is_awaited(book, config, now);
        if awaited && book.peers_read_format_1() {
            self.writer.awaited();
            self.awaited_at = now;
        }
        if let Some((number, frame)) = self.writer.finish(self.first_at) {
            let completes_resync = self.completes_resync.take();
            self.finished_at = now;
            self.sent.batches += 1;
            self.sent.bytes += frame.len() as u64;
            let (bytes, since) = (frame.len(), self.first_at);
            let awaited = awaited || !book.peers_read_format_1();
            self.blocked_batch = Some((
                Unacked { number, cursor: self.cursor, bytes, since, completes_resync, awaited },
                frame,
            ));
        }
    }

    /// Writes the finished batch, if any, to the ring. Returns false if the ring is full and the batch
    /// remains blocked.
    fn push(&mut self, wire: &mut dyn ShardWire) -> bool {
        let (Some(link), Some((batch, frame))) = (self.link, self.blocked_batch.take()) else { return true };
        match wire.send(self.peer, link, frame) {
            Ok(()) => {
                self.unacked_bytes += batch.bytes;
                self.unacked.push_back(batch);
                true
            }
            Err(frame) => {
                self.blocked_batch = Some((batch, frame));
                false
            }
        }
    }

    /// Adds up to `SLICE` log entries to the open batch.
    fn send_changes(
        &mut self,
        book: &Book,
        names: &Names,
        config: &ShardConfig,
        now: Now,
        budget: &mut usize,
    ) {
        for _ in 0..SLICE.min(*budget) {
            if self.writer.len() >= config.flush_bytes {
                return;
            }
            match book.next_change(&mut self.cursor, now) {
                // `next_change` skips a bounded number of stale entries per call. Charge the budget and
                // continue.
                Ok(None) if self.cursor < book.log_head() => {}
                Ok(None) => return,
                Ok(Some(Change::Session(slot))) => {
                    self.sent.changes += u64::from(tell(&mut self.writer, book, names, slot, now));
                }
                Ok(Some(Change::End(end))) => {
                    self.writer.end(&end);
                    self.sent.ends += 1;
                }
                Err(_fell_out) => return self.lose(ResyncWhy::FellOut, book.log_head(), now),
            }
            *budget -= 1;
        }
    }

    /// Adds the answers to the peer's idle queries, once the session updates that those queries caused have
    /// been sent.
    fn send_answers(&mut self) {
        while let Some(answer) = self.due_answers.pop_front_if(|a| a.after <= self.cursor) {
            self.writer.answered(answer.shard, answer.number, answer.count);
        }
    }

    /// Advances the outgoing resync by one step.
    fn send_resync(
        &mut self,
        book: &Book,
        names: &Names,
        config: &ShardConfig,
        now: Now,
        budget: &mut usize,
    ) {
        let Some(resync) = &mut self.resync else { return };
        if self.writer.len() >= config.flush_bytes {
            return;
        }
        let digest = book.view().map_or(0, |view| view.digest());
        match resync.phase {
            Phase::Begin => {
                self.writer.resync_begin(resync.number, digest);
                resync.view = Some(digest);
                resync.phase = Phase::Scan(0);
                *budget = budget.saturating_sub(1);
            }
            Phase::Scan(place) => {
                let mut told = 0;
                let since = resync.observed_since;
                let next = book.scan_to_send(place, SLICE as u32, since, &mut |slot| {
                    told += u64::from(tell(&mut self.writer, book, names, slot, now));
                });
                resync.told += told;
                self.sent.resync += told;
                resync.phase = next.map_or(Phase::Tombstones(0), Phase::Scan);
                *budget = budget.saturating_sub((told as usize).max(SLICE / SCAN_PRICE));
            }
            Phase::Tombstones(place) => {
                let mut told = 0;
                let since = resync.observed_since;
                let next = book.scan_ends(place, SLICE as u32, since, now, &mut |end| {
                    self.writer.end(&end);
                    told += 1;
                });
                self.sent.ends += told;
                resync.phase = next.map_or(Phase::CatchUp(book.log_head()), Phase::Tombstones);
                *budget = budget.saturating_sub((told as usize).max(SLICE / SCAN_PRICE));
            }
            Phase::CatchUp(head) if self.cursor >= head => {
                // If the view has changed, send the inverted digest, which matches no view.
                let view = resync.view.filter(|view| *view == digest).unwrap_or(!digest);
                self.writer.resync_end(resync.number, view);
                self.completes_resync = Some(resync.number);
                self.resync = None;
            }
            Phase::CatchUp(_) => {}
        }
    }

    /// Prevents the resyncs in progress from causing a sweep of stale sessions, because a view change may
    /// have made them omit sessions.
    pub(super) fn view_changed(&mut self) {
        if let Some(resync) = &mut self.resync {
            resync.view = None;
        }
        if let Some(resync) = &mut self.resync_in {
            resync.agreed = false;
        }
    }
}

/// Writes the session in `slot` to the batch, with any timeout that it retains from an earlier policy and its
/// expected data connections (ALG gates). Returns false if there is no session to send.
fn tell(writer: &mut BatchWriter, book: &Book, names: &Names, slot: SlotId, now: Now) -> bool {
    let Some(copy) = book.copy(slot, now) else { return false };
    writer.copy(&copy, names);
    if let Some(kept) = book.kept_timeout(slot) {
        writer.kept_timeout(&kept);
    }
    book.gates(slot, now, &mut |gate| writer.gate(gate));
    true
}
