//! Session ageing: a clock hand sweeps the table about once a second, paced by elapsed time.
//!
//! Packets only update `last_seen`. The sweep applies the same expiry test as lookups do, and collects the
//! expired sessions. It also re-evaluates sessions that have seen no packet since the policy changed, so that
//! denied sessions end within about a second (see `rejudge`).

use crate::engine::book::hand::PASS_MS;
use crate::engine::{BATCH_MAX, Book, Forwarder};
use crate::session::EndReason;
use crate::table::{HotLine, SlotId};
use crate::time::Now;
use arrayvec::ArrayVec;

/// Maximum number of sessions ended or re-evaluated per call. The next call resumes at the same slot.
const COLLECT_MAX: usize = 1024;

impl Forwarder {
    /// Runs periodic maintenance, and advances the sweep in proportion to the time since the last call. Call
    /// this after each batch, and at least every few milliseconds when idle.
    pub fn sweep(&mut self, book: &mut Book, now: Now) {
        book.clock = now;
        let elapsed_ms = now.since(book.hand.last).min(PASS_MS);
        book.hand.last = book.hand.last.max(now);
        book.sessions.expiry.pass_time(now);
        book.tend_express();
        self.fragments.expire(now);
        book.tend_helper(now);
        book.end_displaced();
        book.release_quarantined_ends();
        self.announce_addresses(book, now);
        if book.replication.is_some() {
            book.echo(elapsed_ms, now);
            self.tend_hold(book, now);
            self.tend_park(book, now);
            book.retry_early(now);
            self.heed(book, now);
            book.awaited.sessions = self.waiting().0 > 0;
        }
        self.walk_for_lists(book, elapsed_ms);
        match book.hand.owed(elapsed_ms, book.sessions.slots_used()) {
            0 => {}
            slice => self.sweep_slots(book, slice, now),
        }
    }

    fn sweep_slots(&mut self, book: &mut Book, slice: u32, now: Now) {
        let mut found: ArrayVec<SlotId, COLLECT_MAX> = ArrayVec::new();
        book.sessions.catch_up_all(book.hand.next..book.hand.next.saturating_add(slice));
        let (expiries, stamp, now_ms) = (book.sessions.expiry.expiries_ms(), book.stamp, now.ms32());
        let step = if book.replication.is_some() {
            let due = |slot, hot: &HotLine| hot.judged_by != stamp || book.wants_sweep(slot, hot, now);
            book.sessions.sweep_slice_at(book.hand.next, slice, due, &mut found)
        } else {
            let due = |hot: &HotLine| {
                let [own, _] = expiries.get(usize::from(hot.class.0)).copied().unwrap_or_default();
                (hot.idle_ms(now_ms) > own) | (hot.judged_by != stamp)
            };
            book.sessions.sweep_slice(book.hand.next, slice, due, &mut found)
        };
        let passed = book.hand.next..book.hand.next + step.visited;
        book.hand.next = step.next;
        let mut stale: ArrayVec<SlotId, COLLECT_MAX> = ArrayVec::new();
        for slot in found {
            let hot = *book.sessions.hot(slot);
            if book.replication.is_some() && book.wants_sweep(slot, &hot, now) {
                book.sweep_one(slot, now);
            } else if book.replication.is_none() && book.sessions.is_expired(slot, now) {
                book.end(slot, EndReason::Aged);
            }
            let hot = book.sessions.hot(slot);
            if hot.in_use() && hot.judged_by != stamp {
                stale.push(slot);
            }
        }
        stale.chunks(BATCH_MAX).for_each(|slots| self.judge_again(book, slots));
        book.sessions.count_half_open(passed.clone(), now_ms);
        book.sessions.note_ways(passed, &book.routes, now_ms);
        if step.next == 0 {
            book.counters.sweep_passes += 1;
            book.sessions.expiry.end_pass();
        }
    }
}
