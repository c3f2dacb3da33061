//! Evaluates live sessions against the policy.

use crate::addr::{Tuple, proto};
use crate::engine::Book;
use crate::engine::book::leaves::is_template;
use crate::engine::hot_flag;
use crate::names::ZoneId;
use crate::table::SlotId;
use tidegate_rules::{Action, Judgement, Policy};

/// The inputs for evaluating a live session against the rules.
#[derive(Clone, Copy, Debug)]
pub(in crate::engine) struct JudgedFlow {
    pub(in crate::engine) zones: [ZoneId; 2],
    pub(in crate::engine) tuple: Tuple,
    /// True if the flow was addressed to a public address and translated by destination NAT.
    pub(in crate::engine) is_dnat: bool,
}

impl JudgedFlow {
    pub(in crate::engine) fn judged_by(&self, policy: &Policy) -> Judgement {
        policy.evaluate_dnat(self.zones[0], self.zones[1], &self.tuple, self.is_dnat)
    }
}

impl Book {
    /// Returns the zones and the original-direction tuple on which the policy evaluates the session. An FTP
    /// data connection is evaluated as its control session.
    #[inline]
    pub(in crate::engine) fn judged_flow(&self, slot: SlotId) -> JudgedFlow {
        let (zones, tuple) = (self.sessions.hot(slot).zone, self.real_tuple(slot));
        match self.parent_of(slot) {
            None => JudgedFlow {
                zones,
                tuple,
                is_dnat: self.was_dnat(zones[0], &self.sessions.first_tuple(slot), &tuple),
            },
            Some(parent) => {
                let (zones, control) = (parent.zones(zones), self.control_of(slot, &parent));
                let tuple = self.real_flow(zones[0], control);
                JudgedFlow { zones, tuple, is_dnat: tuple != control }
            }
        }
    }

    /// Returns true if the flow was addressed to a public address. With IPv6 prefix translation the tuples do
    /// not show this, so a destination that has a translated prefix in zone `from` is assumed to have been
    /// reached through that prefix.
    fn was_dnat(&self, from: ZoneId, first: &Tuple, real: &Tuple) -> bool {
        let has_prefix =
            || self.nat().is_some_and(|nat| nat.has_prefixes() && nat.outward(from, first.dst).is_some());
        first != real || !first.dst.is_v4() && has_prefix()
    }

    #[inline]
    pub(in crate::engine) fn needs_judging(&self, slot: SlotId) -> bool {
        let hot = self.sessions.hot(slot);
        hot.judged_by != self.stamp || hot.flags & hot_flag::REJUDGE != 0
    }

    /// Evaluates the session against the active policy, using its recorded zones and original direction.
    /// Returns `None` unless the policy permits the session.
    pub(in crate::engine) fn judge_live(&self, slot: SlotId) -> Option<Judgement> {
        self.judgement_of(slot).filter(|j| j.action == Action::Permit)
    }

    /// Returns the active policy's decision for the session, whatever the action. A permit becomes a reject
    /// if the session's NAT mapping is no longer valid. Returns `None` if no policy is loaded.
    pub(in crate::engine) fn judgement_of(&self, slot: SlotId) -> Option<Judgement> {
        Some(self.unless_address_is_lost(slot, self.judged_flow(slot).judged_by(self.policy.as_ref()?)))
    }

    /// Returns true if a session that the active policy no longer permits must be kept, because the policy is
    /// awaiting confirmation and may be rolled back. Multicast templates are never kept. Neither is a non-TCP
    /// session that has lost only its NAT address, because its next packet creates a new session.
    pub(in crate::engine) fn waits_for_trial(&self, slot: SlotId) -> bool {
        let Some(policy) = self.policy.as_ref().filter(|_| self.is_on_trial) else { return false };
        let hot = self.sessions.hot(slot);
        let is_denied = || self.judged_flow(slot).judged_by(policy).action != Action::Permit;
        !is_template(hot) && (hot.protocol == proto::TCP || is_denied())
    }

    /// Records the matching rule, the application and the active policy revision in the session.
    pub(in crate::engine) fn note_judgement(&mut self, slot: SlotId, judgement: &Judgement) {
        let revision = self.revision();
        let cold = self.sessions.cold_mut(slot);
        cold.rule = judgement.rule.unwrap_or_default();
        cold.application = judgement.application;
        cold.revision = revision;
    }

    /// Returns true if the session was created before this node joined the cluster and is due for
    /// re-evaluation. Its revision number may then refer to a standalone policy, not to a cluster revision.
    pub(in crate::engine) fn has_foreign_revision(&self, slot: SlotId) -> bool {
        let created_ms = self.sessions.cold(slot).created_ms as i64;
        created_ms < self.member_since.0 as i64 && self.needs_judging(slot)
    }

    /// Restarts the idle timer if the session has already exceeded its new, shorter timeout. The new timeout
    /// counts from the packet that triggered re-evaluation, even if that packet must wait for neighbour
    /// resolution or exceeds the MTU (F7).
    pub(in crate::engine) fn restart_shortened(&mut self, slot: SlotId) {
        if self.has_idled_out(slot) {
            self.sessions.hot_mut(slot).last_seen_ms = self.clock.ms32();
        }
    }

    /// Returns true if the session has exceeded its idle timeout, without the grace period that replicated
    /// sessions get.
    pub(in crate::engine) fn has_idled_out(&self, slot: SlotId) -> bool {
        let hot = self.sessions.hot(slot);
        hot.idle_ms(self.clock.ms32()) > self.sessions.expiry.expiry_ms(hot.class)[0]
    }

    /// Records that the session was re-evaluated against the policy without a packet. Sets `REJUDGE`, so that
    /// the next packet is still evaluated. Also counts the session against its source's limit.
    pub(in crate::engine) fn judged_without(&mut self, slot: SlotId) {
        let stamp = self.stamp;
        let hot = self.sessions.hot_mut(slot);
        hot.judged_by = stamp;
        hot.flags |= hot_flag::REJUDGE;
        self.sessions.count_source(slot);
    }
}
