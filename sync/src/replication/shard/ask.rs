//! Idle queries. Before the owner expires a session that other nodes have also seen, it asks its peers about
//! more recent packets and waits a bounded time for their answers
//! (`docs/internals/replication.md#who-decides`).

use super::Shard;
use crate::replication::message::QUESTIONS_MAX;
use std::collections::VecDeque;
use tidegate_dataplane::engine::{Book, Peer, Question};
use tidegate_dataplane::table::SlotId;
use tidegate_dataplane::time::Now;

/// Maximum number of outstanding query rounds. Further idle sessions keep forwarding, and expire later when a
/// round is available.
const ASKINGS_MAX: usize = 64;

/// A set of idle queries that is sent to every peer.
#[derive(Debug)]
struct QuestionRound {
    number: u64,
    until: Now,
    sessions: Vec<(SlotId, Question)>,
    /// Number of outstanding answers for each peer.
    missing: Vec<(Peer, u32)>,
    /// Connected peers that have not been queried yet, because their outgoing batches are backed up.
    unasked: Vec<Peer>,
    /// A live peer has no link and cannot answer, so the round runs until its deadline.
    unheard: bool,
}

/// The outstanding rounds of idle queries.
#[derive(Debug, Default)]
pub(super) struct Asking {
    asked: VecDeque<QuestionRound>,
    number: u64,
}

impl Asking {
    /// Returns the number of sessions that are waiting for answers.
    pub(super) fn waiting(&self) -> u64 {
        self.asked.iter().map(|asked| asked.sessions.len() as u64).sum()
    }

    /// Records that `peer` has answered `count` queries of round `number`.
    pub(super) fn answered(&mut self, peer: Peer, number: u64, count: u32) {
        let Some(asked) = self.asked.iter_mut().find(|asked| asked.number == number) else { return };
        if let Some((_, missing)) = asked.missing.iter_mut().find(|(of, _)| *of == peer) {
            *missing = missing.saturating_sub(count);
        }
    }
}

impl Shard {
    /// Completes the rounds that are fully answered or have timed out, which expires the sessions that are
    /// still idle. Then starts a round for the idle sessions that the engine's ageing sweep has found. Does
    /// nothing while ageing is suspended after a stall.
    pub(super) fn ask(&mut self, book: &mut Book, now: Now) {
        if self.held {
            return;
        }
        self.ask_the_rest(now);
        self.asking.asked.retain(|asked| {
            let all_asked = !asked.unheard && asked.unasked.is_empty();
            let answered = all_asked && asked.missing.iter().all(|(_, missing)| *missing == 0);
            if !answered && now < asked.until {
                return true;
            }
            asked.sessions.iter().for_each(|(slot, question)| book.settle(*slot, question.id, now));
            false
        });
        if self.asking.asked.len() >= ASKINGS_MAX {
            return;
        }
        let mut sessions = Vec::new();
        book.take_questions(QUESTIONS_MAX, &mut sessions);
        if sessions.is_empty() {
            return;
        }
        self.asking.number += 1;
        let (number, count) = (self.asking.number, sessions.len() as u32);
        let alive = book.view().map_or(0, |view| view.alive().iter().filter(|b| **b != view.me).count());
        let linked = self.exchanges.iter().flatten().filter(|exchange| exchange.link.is_some());
        let unasked: Vec<Peer> = linked.map(|exchange| exchange.peer).collect();
        let unheard = unasked.len() < alive;
        let until = Now(now.0 + self.config.answer_ms);
        let missing = unasked.iter().map(|peer| (*peer, count)).collect();
        self.asking.asked.push_back(QuestionRound { number, until, sessions, missing, unasked, unheard });
        self.ask_the_rest(now);
    }

    /// Sends the queries that back-pressure has delayed so far. Sending to a peer restarts the round's
    /// deadline.
    fn ask_the_rest(&mut self, now: Now) {
        for asked in &mut self.asking.asked {
            let exchange = |peer: &Peer| {
                self.exchanges.get(usize::from(peer.0)).and_then(|exchange| exchange.as_deref())
            };
            if !asked
                .unasked
                .iter()
                .filter_map(exchange)
                .any(|exchange| exchange.link.is_none() || exchange.may_ask())
            {
                continue;
            }
            let questions: Vec<Question> = asked.sessions.iter().map(|(_, question)| *question).collect();
            let (number, until) = (asked.number, &mut asked.until);
            asked.unasked.retain(|peer| {
                let exchange =
                    self.exchanges.get_mut(usize::from(peer.0)).and_then(|exchange| exchange.as_deref_mut());
                let Some(exchange) = exchange.filter(|exchange| exchange.link.is_some()) else {
                    return false;
                };
                if !exchange.may_ask() {
                    return true;
                }
                if exchange.writer.is_empty() {
                    exchange.first_at = now;
                }
                exchange.writer.ask(number, &questions);
                exchange.sent.questions += questions.len() as u64;
                *until = Now(now.0 + self.config.answer_ms);
                false
            });
        }
    }
}
