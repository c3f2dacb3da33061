//! What policy says of live sessions, and how often its rules decided about new ones.
//!
//! A session is judged again at its first packet after a change of policy (F7), or by the sweep within about a second.

use crate::addr::Tuple;
use crate::engine::book::judge::JudgedFlow;
use crate::engine::forwarder::resets::Found;
use crate::engine::{BATCH_MAX, Book, Forwarder, hot_flag};
use crate::names::RuleId;
use crate::session::EndReason;
use crate::table::SlotId;
use crate::time::Now;
use arrayvec::ArrayVec;
use tidegate_rules::{Action, Judgement, Policy, PrefixPlace};

/// First packets that each rule decided about.
#[derive(Default)]
pub(in crate::engine) struct RuleHits {
    by_rule: Vec<u64>,
    /// When each of them did so last, in ms.
    last: Vec<u64>,
    by_default: u64,
    names_turn: u32,
}

impl RuleHits {
    /// Makes room for the rules of a policy. Their numbers stay theirs from one policy to the next, unless numbers were given out
    /// again in between.
    pub(in crate::engine) fn follow(&mut self, before: Option<&Policy>, policy: &Policy) {
        let rules = policy.rule_ids_end();
        self.by_rule.resize(rules.max(self.by_rule.len()), 0);
        self.last.resize(self.by_rule.len(), 0);
        if policy.names_turn() == std::mem::replace(&mut self.names_turn, policy.names_turn()) {
            return;
        }
        let is_new = |rule: &RuleId| before.is_none_or(|before| !before.has_rule(*rule));
        for rule in policy.rules().iter().map(|rule| rule.id).filter(is_new) {
            self.by_rule[rule.0 as usize] = 0;
        }
    }

    fn count(&mut self, rule: Option<RuleId>, now: Now) {
        let Some(rule) = rule else {
            self.by_default += 1;
            return;
        };
        if let (Some(hits), Some(last)) =
            (self.by_rule.get_mut(rule.0 as usize), self.last.get_mut(rule.0 as usize))
        {
            *hits += 1;
            *last = now.0;
        }
    }
}

impl Forwarder {
    /// First packets that a rule decided about; `None` is the default deny.
    pub fn rule_hits(&self, rule: Option<RuleId>) -> u64 {
        match rule {
            Some(rule) => self.hits.by_rule.get(rule.0 as usize).copied().unwrap_or(0),
            None => self.hits.by_default,
        }
    }

    /// When a rule decided about a first packet last; `None`: it has not yet.
    pub fn last_rule_hit(&self, rule: RuleId) -> Option<Now> {
        (self.rule_hits(Some(rule)) > 0)
            .then(|| self.hits.last.get(rule.0 as usize).copied().map(Now))
            .flatten()
    }

    /// Counts a rule's decision about a first packet.
    pub(in crate::engine) fn hit(&mut self, judgement: &Judgement, now: Now) {
        if !judgement.is_blocked {
            self.hits.count(judgement.rule, now);
        }
    }

    /// Judges a live session for a packet of it: rule and timeout of the policy in force apply from
    /// here on (F7). Returns whether it is still permitted; if not, it has ended, or waits for the end of a trial.
    pub(in crate::engine) fn judge_for_packet(&mut self, book: &mut Book, slot: SlotId) -> bool {
        let j = match book.judgement_of(slot) {
            Some(j) if j.action == Action::Permit => j,
            _ if book.waits_for_trial(slot) => {
                // Both ends are there, and try again.
                book.sessions.see(slot, book.clock.ms32());
                return false;
            }
            refused => {
                self.revoke(book, slot, refused.map_or(Action::Deny, |j| j.action), Found::ByPacket);
                return false;
            }
        };
        book.note_judgement(slot, &j);
        let stamp = book.stamp;
        let hot = book.sessions.hot_mut(slot);
        hot.judged_by = stamp;
        hot.flags &= !hot_flag::REJUDGE;
        book.set_logged(slot, j.log);
        if book.set_synced(slot, j.sync) {
            // What was this node's alone is for others from now on.
            book.log_change(slot);
        }
        book.set_control(slot, j.ftp);
        book.set_service_class(slot, j.class);
        book.set_class(slot);
        book.restart_shortened(slot);
        book.sessions.count_source(slot);
        book.join_cone(slot);
        book.note_seen(slot);
        true
    }

    /// Ends those of at most [`BATCH_MAX`] live sessions that the policy denies; all when there is none.
    pub(in crate::engine) fn judge_again(&mut self, book: &mut Book, slots: &[SlotId]) {
        let Some(policy) = book.policy.clone() else {
            let (shared, own): (ArrayVec<SlotId, BATCH_MAX>, ArrayVec<SlotId, BATCH_MAX>) =
                slots.iter().copied().partition(|slot| book.sessions.is_shared(*slot));
            own.into_iter().for_each(|slot| book.end(slot, EndReason::Denied));
            shared.into_iter().for_each(|slot| book.judged_without(slot));
            return;
        };
        let flows: ArrayVec<_, BATCH_MAX> = slots.iter().map(|slot| book.judged_flow(*slot)).collect();
        let tuples: ArrayVec<Tuple, BATCH_MAX> = flows.iter().map(|flow| flow.tuple).collect();
        let mut places = [PrefixPlace::default(); BATCH_MAX];
        policy.place(&tuples, &mut places[..tuples.len()]);
        for ((slot, JudgedFlow { zones: [from, to], tuple, is_dnat }), place) in
            slots.iter().zip(flows).zip(places)
        {
            let judgement = policy.evaluate_at(from, to, (&tuple, is_dnat), place);
            let judgement = book.unless_address_is_lost(*slot, judgement);
            if judgement.action == Action::Permit {
                // Judged; rule and timeout follow with its next packet (F7).
                book.judged_without(*slot);
                book.join_cone(*slot);
                book.follow_sync(*slot, &judgement);
                // One that is over gets no other timeout.
                if book.sessions.is_shared(*slot) && !book.has_idled_out(*slot) {
                    book.classify_copy(*slot, true);
                }
            } else if book.waits_for_trial(*slot) {
                // Its packets are judged; the sweep looks at it again once the trial is over.
                book.judged_without(*slot);
            } else {
                // Another's forwards nothing here; its owner, perhaps at another revision, ends it. It is looked at again
                // with each pass, for this node may come to be its owner.
                self.revoke(book, *slot, judgement.action, Found::BySweep);
            }
        }
    }
}
