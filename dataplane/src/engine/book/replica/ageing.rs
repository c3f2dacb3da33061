//! Who ends what when no packet comes (`docs/internals/replication.md#who-decides`).
//!
//! The owner alone ages: exactly on time what only it has seen, and after a question to the others what
//! they have reported packets of. A replica waits the staleness bound longer, then lets go without a tombstone.

use super::side::side_flag;
use super::tombs::is_over_for_good;
use super::{Applied, Book, TRANSIT_MARGIN_MS};
use crate::addr::{Tuple, proto};
use crate::planted::{Fault, is_planted};
use crate::session::EndReason;
use crate::session::owner::Boot;
use crate::session::record::SessionId;
use crate::table::{HotLine, SlotId};
use crate::time::Now;

/// Questions that wait for the shard; the sweep asks the rest at its next pass.
pub(super) const QUESTIONS_MAX: usize = 4096;

/// Ages are whole milliseconds of two clocks: closer than this, two are the same packet.
const CLOCK_MARGIN_MS: u32 = 2;
/// What a session did before it went quiet is not sent more often than this, nor of more than so many sessions in a
/// millisecond.
const QUIET_EVERY_MS: u32 = 5_000;
pub(in crate::engine) const QUIET_PER_MS: u64 = 10;

/// Whether anybody has seen a packet of a session younger than this.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Question {
    /// Which session.
    pub id: SessionId,
    /// Its first direction.
    pub tuple: Tuple,
    /// Milliseconds since the last packet that the owner knows of.
    pub age_ms: u32,
}

/// Packets of a session that others have not heard of.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum News {
    /// For longer than its timeout lets them wait.
    Overdue,
    /// It went quiet after them.
    Quiet,
}

impl Book {
    /// Nothing ages and nothing is asked until released: a node that stood still first applies what waits.
    pub fn hold_ageing(&mut self, hold: bool) {
        self.sessions.expiry.hold(hold);
    }

    /// Whether ageing is held.
    pub fn holds_ageing(&self) -> bool {
        self.sessions.expiry.is_held()
    }

    /// Whether the sweep has something to do about a session besides judging it: to age it, to ask for it, or to
    /// tell of its packets.
    pub(in crate::engine) fn wants_sweep(&self, slot: SlotId, hot: &HotLine, now: Now) -> bool {
        let [own, shared] = self.sessions.expiry.expiry_ms(hot.class);
        let idle_ms = hot.idle_ms(now.ms32());
        if idle_ms > own {
            return idle_ms > shared || self.is_owner_done(slot) || is_planted(Fault::AgedByReplicas);
        }
        self.news(slot, hot, now).is_some()
    }

    /// What others have not heard of a session.
    fn news(&self, slot: SlotId, hot: &HotLine, now: Now) -> Option<News> {
        let r = self.replication.as_ref().filter(|_| hot.flags & super::hot_flag::UNSYNCED == 0)?;
        let refresh_ms = self.sessions.expiry.refresh_ms(hot.class)?;
        let sent_ms = r.sides.sent_ms()[slot.0 as usize];
        let unsent_ms = hot.last_seen_ms.wrapping_sub(sent_ms) as i32;
        if unsent_ms > refresh_ms as i32 {
            return Some(News::Overdue);
        }
        let is_quiet = unsent_ms > 0
            && self.hand.may_send_more()
            && hot.idle_ms(now.ms32()) >= r.quiet_ms
            && now.ms32().wrapping_sub(sent_ms) >= QUIET_EVERY_MS;
        is_quiet.then_some(News::Quiet)
    }

    /// Whether the timeout alone ends a session, or raises the question: this node owns it, and whoever may
    /// have seen younger packets is there to be asked.
    fn is_owner_done(&self, slot: SlotId) -> bool {
        if !self.sessions.hot(slot).in_use() || !self.is_mine(slot) {
            return false;
        }
        let (Some(r), Some(view)) = (&self.replication, &self.view) else { return true };
        if !self.sessions.is_shared(slot) {
            return true;
        }
        let (side, id) = (r.sides.line(slot), self.sessions.cold(slot).id());
        let origin = Boot { node: id.origin, boot: id.boot };
        let origin_there = self.is_own(id) || view.is_alive(origin);
        !side.has(side_flag::ASKED) && side.senders & !r.alive == 0 && origin_there
    }

    /// Whether this very boot of this node made a session.
    pub(super) fn is_own(&self, id: SessionId) -> bool {
        let me = self.view.as_ref().map_or(self.config.node_id, |v| v.me.node);
        id.boot == self.config.boot && id.origin == me
    }

    /// The sweep found a session idle beyond its timeout, or its news untold.
    pub(in crate::engine) fn sweep_one(&mut self, slot: SlotId, now: Now) {
        let hot = *self.sessions.hot(slot);
        let [own, shared] = self.sessions.expiry.expiry_ms(hot.class);
        let idle_ms = hot.idle_ms(now.ms32());
        if idle_ms <= own {
            let is_due = match self.news(slot, &hot, now) {
                Some(News::Overdue) => true,
                Some(News::Quiet) => self.hand.may_send(),
                None => false,
            };
            if is_due && self.log_slot(slot) {
                self.counters.replication.refreshes += 1;
            }
            return;
        }
        if is_planted(Fault::AgedByReplicas) {
            return self.end(slot, EndReason::Aged);
        }
        if !self.is_mine(slot) {
            if idle_ms > shared {
                self.let_go(slot);
            }
            return;
        }
        if !self.sessions.is_shared(slot) {
            // Its slot can wait for the next pass: it matches nothing any more.
            if self.hand.may_end() {
                self.end(slot, EndReason::Aged);
            }
            return;
        }
        let asked = self.replication.as_ref().is_some_and(|r| r.sides.line(slot).has(side_flag::ASKED));
        if asked && idle_ms > shared {
            // Whoever was to ask has not: the bounded moment is over.
            self.end(slot, EndReason::Aged);
        } else if !asked {
            self.ask(slot);
        }
    }

    fn ask(&mut self, slot: SlotId) {
        let id = self.sessions.cold(slot).id();
        let Some(r) = &mut self.replication else { return };
        if r.questions.len() < QUESTIONS_MAX {
            r.questions.push((slot, id));
            r.sides.line_mut(slot).set(side_flag::ASKED, true);
            self.counters.replication.asked += 1;
        }
    }

    /// A packet found its session expired.
    pub(in crate::engine) fn expire(&mut self, slot: SlotId) {
        if self.replication.is_some() && !self.is_mine(slot) {
            self.let_go(slot);
        } else {
            self.end(slot, EndReason::Aged);
        }
    }

    /// Forgets a replica: only its owner can end it, so nothing is sent. But that it was closed perhaps nobody else knows, and
    /// what was logged of it goes with it: then its end is claimed, and the owner learns why.
    fn let_go(&mut self, slot: SlotId) {
        self.counters.replication.let_go += 1;
        let was_seen = self.replication.as_ref().is_some_and(|r| r.sides.line(slot).newest != 0);
        let note = self.end_note(slot, EndReason::Aged);
        if was_seen && note.tuple.protocol == proto::TCP && is_over_for_good(proto::TCP, note.bits) {
            self.bury_and_log(&note);
        } else {
            self.remember_unended(slot);
        }
        self.free(slot);
    }

    /// Takes at most `max` questions that the sweep has: each is to be asked of every peer, and settled.
    pub fn take_questions(&mut self, max: usize, out: &mut Vec<(SlotId, Question)>) {
        let Some(mut r) = self.replication.take() else { return };
        let n = r.questions.len().min(max);
        for (slot, id) in r.questions.drain(..n) {
            self.sessions.catch_up(slot);
            let hot = self.sessions.hot(slot);
            if !hot.in_use() || self.sessions.cold(slot).id() != id {
                continue;
            }
            let age_ms = hot.idle_ms(self.clock.ms32());
            if age_ms <= self.sessions.expiry.allowed_ms(hot.class) {
                r.sides.line_mut(slot).set(side_flag::ASKED, false);
                continue;
            }
            out.push((slot, Question { id, tuple: self.sessions.first_tuple(slot), age_ms }));
        }
        self.replication = Some(r);
    }

    /// A peer asks: the own copy is logged if it is younger, or the end if it is over.
    pub fn answer(&mut self, question: &Question, now: Now) {
        self.clock = now;
        let found = self.sessions.find_id(question.id, &question.tuple);
        found.into_iter().for_each(|slot| self.sessions.catch_up(slot));
        match found {
            Some(slot) if self.is_younger(slot, None, question.age_ms, now) => {
                self.log_slot(slot);
            }
            Some(_) => (),
            None => {
                self.answer_end(question.id);
            }
        }
    }

    /// Logs the end of a session of which a tombstone is here.
    pub(super) fn answer_end(&mut self, id: SessionId) -> Option<Applied> {
        let now = self.clock;
        let r = self.replication.as_mut()?;
        let note = match r.log.tombs.find(id) {
            Some(at) => r.log.tombs.get(at)?.note(now),
            // Another's claim is not this node's to tell.
            None => r.foreign.get(r.foreign.find(id)?).filter(|tomb| tomb.reason.is_final())?.note(now),
        };
        self.bury_and_log(&note);
        Some(Applied::Answered)
    }

    /// Everybody has answered a question, or has had time to: ends the session if it is still idle.
    pub fn settle(&mut self, slot: SlotId, id: SessionId, now: Now) {
        self.clock = now;
        let holds = self.sessions.hot_lines().get(slot.0 as usize).is_some_and(|hot| hot.in_use());
        if !holds || self.sessions.cold(slot).id() != id {
            return;
        }
        if let Some(r) = &mut self.replication {
            r.sides.line_mut(slot).set(side_flag::ASKED, false);
        }
        self.sessions.catch_up(slot);
        let hot = self.sessions.hot(slot);
        let [own, _] = self.sessions.expiry.expiry_ms(hot.class);
        if hot.idle_ms(now.ms32()) > own && self.is_mine(slot) {
            self.end(slot, EndReason::Aged);
        }
    }

    /// Whether a packet of the session came here after the one that is `age_ms` old. What only others sent
    /// counts when it was not `sender` and when it is clearly younger.
    pub(super) fn is_younger(
        &self,
        slot: SlotId,
        sender: Option<super::Peer>,
        age_ms: u32,
        now: Now,
    ) -> bool {
        let Some(r) = &self.replication else { return false };
        let (hot, side) = (self.sessions.hot(slot), r.sides.line(slot));
        let idle_ms = hot.idle_ms(now.ms32());
        let heard = side.has(side_flag::HEARD) && side.heard_ms == hot.last_seen_ms;
        if !heard {
            return idle_ms.saturating_add(CLOCK_MARGIN_MS) < age_ms;
        }
        sender.is_none_or(|p| p.0 != side.heard_from) && idle_ms.saturating_add(TRANSIT_MARGIN_MS) < age_ms
    }
}
