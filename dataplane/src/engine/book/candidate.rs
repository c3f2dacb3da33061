//! Dry run of a candidate policy against the live sessions.

use crate::engine::Book;
use crate::engine::book::leaves::is_template;
use crate::names::RuleId;
use crate::table::SlotId;
use crate::time::Now;
use std::collections::BTreeMap;
use tidegate_rules::{Action, Policy};

/// Result of a policy dry run: counts of the live sessions and of those that the candidate policy would end.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicyTrial {
    /// Sessions that the active policy permits, including replicas of other nodes' sessions.
    pub sessions: u64,
    /// Breakdown of `sessions` by the rule that permitted each session.
    pub by_rule: BTreeMap<RuleId, u64>,
    /// Sessions that the candidate policy would end, by the rule that permitted them.
    pub ends: BTreeMap<RuleId, u64>,
}

impl PolicyTrial {
    /// Adds the counts from another part of the session table.
    pub fn add(&mut self, part: PolicyTrial) {
        self.sessions += part.sessions;
        for (sum, part) in [(&mut self.by_rule, part.by_rule), (&mut self.ends, part.ends)] {
            part.into_iter().for_each(|(rule, count)| *sum.entry(rule).or_default() += count);
        }
    }
}

impl Book {
    /// Evaluates the sessions in up to `scan_max` slots from `cursor` against `candidate`, and adds the
    /// results to `found`. The candidate must have been compiled with this process's name-to-ID mapping.
    /// Returns the next cursor, or `None` at the end of the table.
    pub fn try_policy(
        &self,
        cursor: u32,
        scan_max: u32,
        candidate: &Policy,
        now: Now,
        found: &mut PolicyTrial,
    ) -> Option<u32> {
        let (end, next) = self.sessions.slice(cursor, scan_max);
        for slot in (cursor..end).map(SlotId) {
            let hot = self.sessions.hot(slot);
            if !hot.in_use()
                || is_template(hot)
                || self.sessions.is_expired(slot, now)
                || (self.needs_judging(slot) && self.judge_live(slot).is_none())
            {
                continue;
            }
            let rule = self.sessions.cold(slot).rule;
            found.sessions += 1;
            *found.by_rule.entry(rule).or_default() += 1;
            if self.judged_flow(slot).judged_by(candidate).action != Action::Permit
                || self.would_lose_address(slot, candidate)
            {
                *found.ends.entry(rule).or_default() += 1;
            }
        }
        next
    }
}
