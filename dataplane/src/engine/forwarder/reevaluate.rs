//! Re-evaluation of live sessions after a policy change, and per-rule hit counters.
//!
//! After a policy change, a session is re-evaluated on its next packet (F7), or by the sweep within about a
//! second.

use crate::addr::Tuple;
use crate::engine::forwarder::revocation::RevocationTrigger;
use crate::engine::{BATCH_MAX, Forwarder, ShardState, hot_flag};
use crate::names::RuleId;
use crate::session::EndReason;
use crate::table::SlotId;
use crate::time::Now;
use arrayvec::ArrayVec;
use tidegate_rules::{Action, FlowPrefixPositions, Policy, PolicyDecision};

/// Counts the first packets that matched each rule.
#[derive(Default)]
pub(in crate::engine) struct RuleHits {
    by_rule: Vec<u64>,
    /// Time of each rule's last hit, in ms.
    last_hit_ms: Vec<u64>,
    default_deny: u64,
    names_generation: u32,
}

impl RuleHits {
    /// Resizes the counters for a new policy. Rule IDs are stable across policies unless IDs were recycled in
    /// between, in which case the counters of new rules are reset.
    pub(in crate::engine) fn resize_for_policy(&mut self, previous: Option<&Policy>, policy: &Policy) {
        let rule_id_count = policy.max_rule_id_plus_one();
        self.by_rule.resize(rule_id_count.max(self.by_rule.len()), 0);
        self.last_hit_ms.resize(self.by_rule.len(), 0);
        if policy.name_registry_generation()
            == std::mem::replace(&mut self.names_generation, policy.name_registry_generation())
        {
            return;
        }
        let is_new = |rule: &RuleId| previous.is_none_or(|previous| !previous.has_rule(*rule));
        for rule in policy.rules().iter().map(|rule| rule.id).filter(is_new) {
            self.by_rule[rule.0 as usize] = 0;
        }
    }

    fn record_hit(&mut self, rule: Option<RuleId>, now: Now) {
        let Some(rule) = rule else {
            self.default_deny += 1;
            return;
        };
        if let (Some(hits), Some(last_hit_ms)) =
            (self.by_rule.get_mut(rule.0 as usize), self.last_hit_ms.get_mut(rule.0 as usize))
        {
            *hits += 1;
            *last_hit_ms = now.0;
        }
    }

    /// Counts a rule hit for a first packet, unless the packet was blocklisted.
    pub(in crate::engine) fn count_decision(&mut self, decision: &PolicyDecision, now: Now) {
        if !decision.is_address_blocked {
            self.record_hit(decision.rule, now);
        }
    }
}

impl Forwarder {
    /// Returns the number of first packets that matched `rule`. `None` selects the default deny.
    pub fn rule_hits(&self, rule: Option<RuleId>) -> u64 {
        match rule {
            Some(rule) => self.rule_hits.by_rule.get(rule.0 as usize).copied().unwrap_or(0),
            None => self.rule_hits.default_deny,
        }
    }

    /// Returns when a first packet last matched `rule`, or `None` if none has.
    pub fn last_rule_hit_at(&self, rule: RuleId) -> Option<Now> {
        (self.rule_hits(Some(rule)) > 0)
            .then(|| self.rule_hits.last_hit_ms.get(rule.0 as usize).copied().map(Now))
            .flatten()
    }

    /// Re-evaluates a live session on receipt of a packet, and applies the rule and timeout of the active
    /// policy (F7). Returns false if the session is no longer permitted. The session is then revoked, unless
    /// a peer owns it or the denial may not last.
    pub(in crate::engine) fn reevaluate_on_packet(&mut self, state: &mut ShardState, slot: SlotId) -> bool {
        let decision = match state.evaluator().policy_decision(slot) {
            Some(decision) if decision.action == Action::Permit => decision,
            _ if state.replica_reader().awaits_interface_address(slot) => return false,
            _ if state.evaluator().is_kept_despite_denial(slot) => {
                // Keep the session from ageing out: both endpoints are alive and will retry.
                state.sessions.restart_idle_timer(slot, state.clock.wrapping_ms_u32());
                return false;
            }
            denial => {
                self.resetter(state).revoke_session(
                    slot,
                    denial.map_or(Action::Deny, |decision| decision.action),
                    RevocationTrigger::Packet,
                );
                return false;
            }
        };
        state.record_policy_decision(slot, &decision);
        let stamp = state.activation.stamp;
        let hot = state.sessions.hot_mut(slot);
        hot.policy_stamp = stamp;
        hot.flags &= !hot_flag::NEEDS_REEVALUATION;
        state.sessions.set_rule_logging_enabled(slot, decision.should_log);
        let was_dormant = state.sessions.wake(slot);
        if state.settings().set_replicated(slot, decision.is_replicated) || was_dormant {
            // The peers lack the session, or do not count it towards their limits yet.
            state.replication.log_urgent_change(
                &state.sessions,
                &mut state.counters.replication,
                slot,
                state.clock,
            );
        }
        state.alg.set_ftp_control(
            &mut state.sessions,
            &state.nat,
            &state.routes,
            &mut state.counters.alg,
            slot,
            decision.is_ftp_control,
        );
        state.settings().set_service_timeout_class(slot, decision.timeout_class);
        state.settings().update_timeout_class(slot);
        state.restart_timer_if_expired(slot);
        state.settings().assign_limit(slot, decision.limit);
        state.nat.register_full_cone(&mut state.sessions, slot);
        state.replication.log_first_local_packet(
            &state.sessions,
            &mut state.counters.replication,
            slot,
            state.clock,
        );
        true
    }

    /// Re-evaluates up to [`BATCH_MAX`] live sessions and revokes those that the policy denies, except those
    /// whose denial may not last. With no policy, ends every session that is
    /// not shared with a peer.
    pub(in crate::engine) fn reevaluate_sessions(&mut self, state: &mut ShardState, slots: &[SlotId]) {
        let Some(policy) = state.policy.clone() else {
            let (shared, unshared): (ArrayVec<SlotId, BATCH_MAX>, ArrayVec<SlotId, BATCH_MAX>) =
                slots.iter().copied().partition(|slot| state.sessions.is_shared_with_peer(*slot));
            unshared.into_iter().for_each(|slot| state.ending().end_session(slot, EndReason::Denied));
            shared.into_iter().for_each(|slot| state.settings().mark_evaluated_without_packet(slot));
            return;
        };
        let (policy, now): (&Policy, Now) = (policy.for_existing_sessions(), state.clock);
        let flows: ArrayVec<_, BATCH_MAX> =
            slots.iter().map(|slot| state.evaluator().policy_input(*slot)).collect();
        let tuples: ArrayVec<Tuple, BATCH_MAX> = flows.iter().map(|flow| flow.tuple).collect();
        let mut positions = [FlowPrefixPositions::default(); BATCH_MAX];
        policy.lookup_prefix_positions(&tuples, &mut positions[..tuples.len()]);
        for ((slot, input), position) in slots.iter().zip(flows).zip(positions) {
            let decision = policy.search(input.flow(), position, input.timed_rules());
            let decision = state.evaluator().reject_if_nat_invalid(*slot, decision);
            if decision.action == Action::Permit {
                state.settings().mark_evaluated_without_packet(*slot);
                state.settings().assign_limit(*slot, decision.limit);
                state.nat.register_full_cone(&mut state.sessions, *slot);
                state.apply_replication_setting(*slot, &decision);
                state.settings().apply_policy_without_packet(*slot, &decision, now);
            } else if state.evaluator().is_kept_despite_denial(*slot) {
                // Each packet is still evaluated. The sweep revisits the session once the policy is confirmed
                // or rolled back. If the time denies the session, its old stamp must still tell whether an edge did.
                if !state.evaluator().is_denied_by_time(*slot) {
                    state.settings().mark_evaluated_without_packet(*slot);
                }
            } else {
                // A session that a peer owns stops forwarding here, but only the owner, which may be at
                // another revision, ends it. Every sweep pass revisits the session, because this node may
                // become the owner.
                self.resetter(state).revoke_session(*slot, decision.action, RevocationTrigger::Sweep);
            }
        }
    }
}
