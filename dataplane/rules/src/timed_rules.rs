//! Which of a policy's *timed rules*, those with `schedule` or `expires`, take part in a search. That changes without a
//! new revision, so it is checked outside the compiled rule index.

use crate::addr::proto;
use crate::names::RuleId;
use crate::schedule::{RuleTiming, Schedule, ScheduleTime};
use crate::{Action, KeepSessions, PolicyFile, RuleInfo};

/// The timed rules that may match a flow. A `RuleId` is the rule that a session records, and `None` stands for any rule.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TimedRules {
    /// The rules that are active.
    Active,
    /// Those, and the session's rule if its `keep_sessions` applies.
    OrKeeping(Option<RuleId>),
    /// The permit rules that are active, and the session's rule. What these permit, only the time can deny.
    MostLenient(Option<RuleId>),
}

#[derive(Debug)]
struct TimedRule {
    /// The rule's index in the policy file.
    index: u32,
    id: RuleId,
    action: Action,
    timing: RuleTiming,
}

/// The enabled timed rules of a policy, in file order.
#[derive(Debug)]
pub(crate) struct Timetable {
    schedules: Box<[Schedule]>,
    rules: Box<[TimedRule]>,
}

/// Whether each rule of a [`Timetable`] is active.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct RuleStates {
    is_active: Box<[bool]>,
    pub(crate) is_time_known: bool,
}

impl Timetable {
    pub(crate) fn new(file: &PolicyFile, infos: &[RuleInfo]) -> Timetable {
        let rules = (0..).zip(&file.rules).zip(infos).filter_map(|((index, rule), info)| {
            let timing = rule.timing.clone().filter(|_| rule.enabled)?;
            Some(TimedRule { index, id: info.id, action: rule.action, timing })
        });
        Timetable { schedules: file.schedules.as_slice().into(), rules: rules.collect() }
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.rules.is_empty()
    }

    /// While the time is unknown, permits are off and denials are on.
    pub(crate) fn states_at(&self, time: ScheduleTime) -> RuleStates {
        let is_active: Box<[bool]> = match time {
            Some(now) => {
                let is_open: Vec<bool> = self.schedules.iter().map(|it| it.is_open_at(now)).collect();
                self.rules.iter().map(|it| it.timing.is_active_with(|index| is_open[index], now)).collect()
            }
            None => self.rules.iter().map(|it| it.action != Action::Permit).collect(),
        };
        RuleStates { is_active, is_time_known: time.is_some() || self.is_empty() }
    }

    /// Returns true if the rule at `index` of the policy file may match. Any rule that is not timed may.
    pub(crate) fn admits(
        &self,
        index: u32,
        states: &RuleStates,
        selection: TimedRules,
        protocol: u8,
    ) -> bool {
        let Ok(position) = self.rules.binary_search_by_key(&index, |it| it.index) else { return true };
        let (rule, is_active) = (&self.rules[position], states.is_active[position]);
        let is_recorded = |recorded: Option<RuleId>| recorded.is_none_or(|id| id == rule.id);
        match selection {
            TimedRules::Active => is_active,
            TimedRules::OrKeeping(recorded) => {
                let keeps = match rule.timing.keep_sessions {
                    KeepSessions::All => true,
                    KeepSessions::Tcp => protocol == proto::TCP,
                    KeepSessions::None => false,
                };
                is_active || keeps && is_recorded(recorded)
            }
            TimedRules::MostLenient(recorded) => {
                rule.action == Action::Permit && (is_active || is_recorded(recorded))
            }
        }
    }

    /// Returns the file index and the new state of each rule whose state differs.
    pub(crate) fn differences(&self, before: &RuleStates, after: &RuleStates) -> Vec<(u32, bool)> {
        let states = before.is_active.iter().zip(&after.is_active);
        let changed = self.rules.iter().zip(states).filter(|(_, (before, after))| before != after);
        changed.map(|(rule, (_, after))| (rule.index, *after)).collect()
    }
}
