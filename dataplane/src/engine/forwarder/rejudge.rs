//! Re-evaluation of live sessions after a policy change, and per-rule hit counters.
//!
//! After a policy change, a session is re-evaluated on its next packet (F7), or by the sweep within about a
//! second.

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

/// Counts the first packets that matched each rule.
#[derive(Default)]
pub(in crate::engine) struct RuleHits {
    by_rule: Vec<u64>,
    /// Time of each rule's last hit, in ms.
    last: Vec<u64>,
    by_default: u64,
    names_turn: u32,
}

impl RuleHits {
    /// Resizes the counters for a new policy. Rule IDs are stable across policies unless IDs were recycled in
    /// between, in which case the counters of new rules are reset.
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
    /// Returns the number of first packets that matched `rule`. `None` selects the default deny.
    pub fn rule_hits(&self, rule: Option<RuleId>) -> u64 {
        match rule {
            Some(rule) => self.hits.by_rule.get(rule.0 as usize).copied().unwrap_or(0),
            None => self.hits.by_default,
        }
    }

    /// Returns when a first packet last matched `rule`, or `None` if none has.
    pub fn last_rule_hit(&self, rule: RuleId) -> Option<Now> {
        (self.rule_hits(Some(rule)) > 0)
            .then(|| self.hits.last.get(rule.0 as usize).copied().map(Now))
            .flatten()
    }

    /// Counts a rule hit for a first packet, unless the packet was blocklisted.
    pub(in crate::engine) fn hit(&mut self, judgement: &Judgement, now: Now) {
        if !judgement.is_blocked {
            self.hits.count(judgement.rule, now);
        }
    }

    /// Re-evaluates a live session on receipt of a packet, and applies the rule and timeout of the active
    /// policy (F7). Returns false if the session is no longer permitted. The session is then revoked, unless
    /// a peer owns it or it is kept while the policy is awaiting confirmation.
    pub(in crate::engine) fn judge_for_packet(&mut self, book: &mut Book, slot: SlotId) -> bool {
        let j = match book.judgement_of(slot) {
            Some(j) if j.action == Action::Permit => j,
            _ if book.waits_for_trial(slot) => {
                // Keep the session from ageing out: both endpoints are alive and will retry.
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
            // The session was local to this node and must now be replicated.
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

    /// Re-evaluates up to [`BATCH_MAX`] live sessions and revokes those that the policy denies, except those
    /// that are kept while the policy is awaiting confirmation. With no policy, ends every session that is
    /// not shared with a peer.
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
                // Mark the session as evaluated. Its rule and timeout are updated on its next packet (F7).
                book.judged_without(*slot);
                book.join_cone(*slot);
                book.follow_sync(*slot, &judgement);
                // Do not extend the timeout of a session that has already idled out.
                if book.sessions.is_shared(*slot) && !book.has_idled_out(*slot) {
                    book.classify_copy(*slot, true);
                }
            } else if book.waits_for_trial(*slot) {
                // Each packet is still evaluated. The sweep revisits the session once the policy is confirmed
                // or rolled back.
                book.judged_without(*slot);
            } else {
                // A session that a peer owns stops forwarding here, but only the owner, which may be at
                // another revision, ends it. Every sweep pass revisits the session, because this node may
                // become the owner.
                self.revoke(book, *slot, judgement.action, Found::BySweep);
            }
        }
    }
}
