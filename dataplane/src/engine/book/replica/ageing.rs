//! Ageing of replicated sessions (`docs/internals/replication.md#who-decides`).
//!
//! Only the owner ages a session out. If no peer has reported the session, the owner ends it exactly at its
//! timeout. Otherwise the owner first sends its peers an idle query. A node that stores a replica waits for
//! the timeout plus the staleness bound, and then discards the replica, normally without a tombstone.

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

/// Maximum number of idle queries waiting to be sent. The sweep queues the rest in its next pass.
pub(super) const QUESTIONS_MAX: usize = 4096;

/// Idle times are measured in integer milliseconds on two different clocks. Two idle times within this margin
/// are taken to refer to the same packet.
const CLOCK_MARGIN_MS: u32 = 2;
/// Minimum interval between updates for a session that has gone idle. `QUIET_PER_MS` limits the number of
/// such updates per millisecond across all sessions.
const QUIET_EVERY_MS: u32 = 5_000;
pub(in crate::engine) const QUIET_PER_MS: u64 = 10;

/// An idle query: the session owner asks whether any peer has seen a packet more recent than `age_ms`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Question {
    pub id: SessionId,
    /// Tuple of the original direction.
    pub tuple: Tuple,
    /// Time since the last packet that the owner knows of.
    pub age_ms: u32,
}

/// The reason why a session's unreplicated activity is due to be sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum News {
    /// The session's last packet is more than one refresh interval newer than the last packet reported to
    /// peers.
    Overdue,
    /// The session has gone idle, and its last packets have not been reported to peers.
    Quiet,
}

impl Book {
    /// Suspends or resumes ageing and idle queries. A node that was paused must apply its backlog of peer
    /// records before it ages any session.
    pub fn hold_ageing(&mut self, hold: bool) {
        self.sessions.expiry.hold(hold);
    }

    /// Returns true while ageing is suspended.
    pub fn holds_ageing(&self) -> bool {
        self.sessions.expiry.is_held()
    }

    /// Returns true if the sweep must age the session out, query peers about it, or replicate its recent
    /// activity. Policy re-evaluation is checked separately.
    pub(in crate::engine) fn wants_sweep(&self, slot: SlotId, hot: &HotLine, now: Now) -> bool {
        let [own, shared] = self.sessions.expiry.expiry_ms(hot.class);
        let idle_ms = hot.idle_ms(now.ms32());
        if idle_ms > own {
            return idle_ms > shared || self.is_owner_done(slot) || is_planted(Fault::AgedByReplicas);
        }
        self.news(slot, hot, now).is_some()
    }

    /// Returns the reason to send an update for the session now, or `None` if no update is due.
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

    /// Returns true if this node may end the session or send an idle query as soon as the timeout elapses,
    /// without waiting for the staleness bound. This node must own the session. If the session is shared, no
    /// query may be pending, and every node that may have seen newer packets must be alive.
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

    /// Returns true if the current incarnation of this node created the session.
    pub(super) fn is_own(&self, id: SessionId) -> bool {
        let me = self.view.as_ref().map_or(self.config.node_id, |v| v.me.node);
        id.boot == self.config.boot && id.origin == me
    }

    /// Handles a session that the sweep found expired or due for an update. Depending on ownership, this
    /// sends the update, ends the session, queues an idle query or discards the replica.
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
            // The expired session no longer matches packets, so freeing its slot can wait for the next pass.
            if self.hand.may_end() {
                self.end(slot, EndReason::Aged);
            }
            return;
        }
        let asked = self.replication.as_ref().is_some_and(|r| r.sides.line(slot).has(side_flag::ASKED));
        if asked && idle_ms > shared {
            // The idle query was not settled within the staleness bound (the time for which replicas outlive
            // their timeout), so stop waiting.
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

    /// Removes a session that a lookup found expired. The owner ends the session, and any other node discards
    /// its replica.
    pub(in crate::engine) fn expire(&mut self, slot: SlotId) {
        if self.replication.is_some() && !self.is_mine(slot) {
            self.let_go(slot);
        } else {
            self.end(slot, EndReason::Aged);
        }
    }

    /// Discards an expired replica. Only the owner may end a session, so normally nothing is sent. The
    /// exception is a closing TCP session for which this node has logged changes: this node may be the only
    /// one that saw the close, and removal invalidates the log entries. In that case, logs an `Aged` deletion
    /// whose TCP flags show the owner that the connection closed.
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

    /// Takes up to `max` queued idle queries and appends to `out` those whose session is still past its
    /// timeout. The caller must send each query to every peer and then call `settle`.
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

    /// Answers a peer's idle query through the change log. Logs the session if this node knows of a more
    /// recent packet, or logs the deletion if this node has a tombstone that it may send. Otherwise logs
    /// nothing.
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

    /// Logs the deletion of a session again, from its tombstone. Returns `None` if there is no tombstone that
    /// this node may send.
    pub(super) fn answer_end(&mut self, id: SessionId) -> Option<Applied> {
        let now = self.clock;
        let r = self.replication.as_mut()?;
        let note = match r.log.tombs.find(id) {
            Some(at) => r.log.tombs.get(at)?.note(now),
            // A deletion by ageing that came from a peer can still be refuted by a newer packet, so this node
            // must not relay it.
            None => r.foreign.get(r.foreign.find(id)?).filter(|tomb| tomb.reason.is_final())?.note(now),
        };
        self.bury_and_log(&note);
        Some(Applied::Answered)
    }

    /// Completes an idle query after all peers have answered or the wait has timed out. Ends the session if
    /// it is still expired and this node still owns it.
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

    /// Returns true if this node knows of a packet more recent than one that is `age_ms` old. A packet known
    /// only from a peer's report counts only if that peer is not `sender` and the packet is newer by more
    /// than `TRANSIT_MARGIN_MS`.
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
