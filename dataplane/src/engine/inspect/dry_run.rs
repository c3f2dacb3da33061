//! Dry run of a candidate policy against the live sessions.

use crate::addr::Addr;
use crate::engine::state::borrowers::Inspector;
use crate::engine::state::dummy_sessions::is_dummy;
use crate::engine::state::multicast::is_multicast_session;
use crate::engine::state::settings::timeout_class_in_state;
use crate::names::{RuleId, TimeoutClassId};
use crate::table::{HotLine, SlotId};
use crate::time::Now;
use std::collections::BTreeMap;
use std::ops::Range;
use tidegate_rules::{Action, NatRules, Policy, PolicyDecision};

/// Result of a policy dry run: counts of the live sessions and of those that the candidate policy would end.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicyDryRunResult {
    /// Sessions that the active policy permits, including replicas of other nodes' sessions.
    pub permitted_sessions: u64,
    /// Breakdown of `permitted_sessions` by the rule that permitted each session.
    pub permitted_sessions_by_rule: BTreeMap<RuleId, u64>,
    /// Sessions that the candidate policy would end, by the rule that permitted them.
    pub sessions_to_end_by_rule: BTreeMap<RuleId, u64>,
    /// Those of the sessions to end that the candidate permits, but that have been idle for longer than it allows.
    pub expiring_sessions: u64,
}

impl PolicyDryRunResult {
    /// Adds the counts from another part of the session table.
    pub fn add(&mut self, part: PolicyDryRunResult) {
        self.permitted_sessions += part.permitted_sessions;
        self.expiring_sessions += part.expiring_sessions;
        for (sum, part) in [
            (&mut self.permitted_sessions_by_rule, part.permitted_sessions_by_rule),
            (&mut self.sessions_to_end_by_rule, part.sessions_to_end_by_rule),
        ] {
            part.into_iter().for_each(|(rule, count)| *sum.entry(rule).or_default() += count);
        }
    }
}

impl Inspector<'_> {
    /// Evaluates the sessions in up to `scan_max` slots from `cursor` against `candidate`, and adds the
    /// results to `result`. The candidate must have been compiled with this process's name-to-ID mapping.
    /// `contents_hash` is that of the text that would be activated, which has the secrets that a file may omit.
    /// Returns the next cursor, or `None` at the end of the table.
    pub fn dry_run_policy(
        &self,
        cursor: u32,
        scan_max: u32,
        candidate: &Policy,
        contents_hash: u64,
        now: Now,
        result: &mut PolicyDryRunResult,
    ) -> Option<u32> {
        let (end, next) = self.sessions.scan_end_and_next_cursor(cursor, scan_max);
        let restored_period: Option<Range<Now>> = self.activation.period_restored_by(contents_hash);
        let nat: Option<&NatRules> = candidate.nat_rules().map(|nat| &**nat);
        for slot in (cursor..end).map(SlotId) {
            let hot = self.sessions.hot(slot);
            if !hot.in_use()
                || is_multicast_session(hot)
                || self.sessions.is_expired(slot, now)
                || (self.evaluator().needs_reevaluation(slot)
                    && self.evaluator().decision_if_permitted(slot).is_none())
            {
                continue;
            }
            let rule = self.sessions.cold_lines(slot).rule;
            result.permitted_sessions += 1;
            *result.permitted_sessions_by_rule.entry(rule).or_default() += 1;
            let decision: PolicyDecision =
                self.evaluator().policy_input_with_nat(slot, hot.ingress_zones, nat).evaluate(candidate);
            let is_denied: bool = decision.action != Action::Permit
                || self.evaluator().would_invalidate_nat(slot, candidate)
                || self.would_move_into_denied_zone(slot, candidate);
            let expires: bool = !is_denied
                && self.would_expire(slot, candidate, decision.timeout_class, restored_period.as_ref(), now);
            result.expiring_sessions += u64::from(expires);
            if is_denied || expires {
                *result.sessions_to_end_by_rule.entry(rule).or_default() += 1;
            }
        }
        next
    }

    /// Returns false if a policy with these contents cannot make any session expire at once. This needs no scan.
    pub fn may_expire_sessions(&self, contents_hash: u64) -> bool {
        self.activation.period_restored_by(contents_hash).is_some()
            || self.sessions.has_lengthened_timeouts()
            || self.sessions.expiry_times().are_timeouts_reduced()
    }

    /// Returns true if `candidate`, which assigns the class `wanted`, leaves the session a timeout that has already
    /// elapsed.
    fn would_expire(
        &self,
        slot: SlotId,
        candidate: &Policy,
        wanted: TimeoutClassId,
        restored_period: Option<&Range<Now>>,
        now: Now,
    ) -> bool {
        let hot = self.sessions.hot(slot);
        let current_ms: u32 = self.sessions.expiry_times().effective_timeout_ms(hot.timeout_class);
        if is_dummy(hot) || hot.idle_ms(now.wrapping_ms_u32()) > current_ms {
            return false;
        }
        let timeouts_ms =
            |class: TimeoutClassId| self.sessions.expiry_times().timeouts_ms_under(candidate, class);
        let class: TimeoutClassId = self
            .ownership()
            .class_after_rollback(slot, wanted, restored_period, |class| timeouts_ms(class)[0], now)
            .map_or(hot.timeout_class, |service| {
                timeout_class_in_state(self.sessions, slot, candidate, service)
            });
        let has_elapsed = |hot: &HotLine| hot.idle_ms(now.wrapping_ms_u32()) > timeouts_ms(class)[1];
        has_elapsed(hot) && has_elapsed(&self.sessions.snapshot_including_fastpath(slot).0)
    }

    /// Returns true if `candidate` puts a WireGuard peer into a zone in which its session cannot continue.
    fn would_move_into_denied_zone(&self, slot: SlotId, candidate: &Policy) -> bool {
        let Some(wireguard) = candidate.wireguard() else { return false };
        let new_zone = |host: Addr| {
            self.routes.tunnel_to(host)?;
            let prefixes =
                wireguard.peers.iter().flat_map(|peer| peer.allowed_ips.iter().map(move |net| (net, peer)));
            let (_, peer) = prefixes
                .filter(|(net, _)| net.contains(&host.to_ip()))
                .max_by_key(|(net, _)| net.prefix_len())?;
            candidate.zones().iter().find(|zone| zone.name == peer.zone).map(|zone| zone.id)
        };
        let real = self.nat.policy_tuple(self.sessions, slot);
        let [from, to] = self.sessions.hot(slot).ingress_zones;
        let [new_from, new_to] = [new_zone(real.src).unwrap_or(from), new_zone(real.dst).unwrap_or(to)];
        // The two hosts move one after the other, in either order.
        [[new_from, to], [from, new_to], [new_from, new_to]]
            .into_iter()
            .any(|zones| zones != [from, to] && !self.evaluator().permits_zones(candidate, slot, zones))
    }
}
