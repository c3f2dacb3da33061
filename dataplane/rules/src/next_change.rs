//! Finds the time at which a timed rule next becomes active or inactive.

use crate::schedule::{RuleTiming, SECONDS_PER_WEEK, Schedule};
use std::collections::BTreeMap;

/// Bounds the search, because schedules in different time zones can complement each other for ever.
const SEARCH_STEPS_MAX: usize = 1024;
/// Bounds the adjoining windows that one step of the search passes.
const WINDOWS_PER_STEP_MAX: usize = 256;

/// The next changes of a policy's rules after one time. Rules with the same schedules share a search.
#[derive(Debug)]
pub struct NextChanges<'a> {
    schedules: &'a [Schedule],
    unix_s: i64,
    /// Whether one of the schedules with these indices is open, and when that changes.
    known: BTreeMap<&'a [u32], (bool, Option<i64>)>,
}

impl<'a> NextChanges<'a> {
    pub fn new(schedules: &'a [Schedule], unix_s: i64) -> NextChanges<'a> {
        NextChanges { schedules, unix_s, known: BTreeMap::new() }
    }

    /// Returns whether the rule is active, and the next time at which that changes, if there is one.
    pub fn state_of(&mut self, timing: &'a RuleTiming) -> (bool, Option<i64>) {
        if timing.has_expired_at(self.unix_s) {
            return (false, None);
        }
        let search = || search(&Vec::from_iter(timing.own_schedules(self.schedules)), self.unix_s);
        let (is_open, change) = *self.known.entry(&timing.schedules).or_insert_with(search);
        let change: Option<i64> = change.filter(|it| !timing.has_expired_at(*it));
        (is_open, change.or(timing.expires_unix_s.filter(|_| is_open)))
    }
}

impl RuleTiming {
    /// Returns the next time at which the rule becomes active or inactive. For many rules, use [`NextChanges`].
    pub fn next_change(&self, schedules: &[Schedule], unix_s: i64) -> Option<i64> {
        NextChanges::new(schedules, unix_s).state_of(self).1
    }
}

/// Returns whether a rule with these schedules is active, apart from its expiry, and when that changes.
fn search(schedules: &[&Schedule], unix_s: i64) -> (bool, Option<i64>) {
    let find_open = |time: i64| schedules.iter().copied().find(|it| it.is_open_at(time));
    let first_open: Option<&Schedule> = find_open(unix_s);
    let step = |&(time, open): &(i64, Option<&Schedule>)| {
        let next: i64 = match open {
            Some(open) => open_until(schedules, open, time)?,
            None => schedules.iter().filter_map(|it| it.next_possible_edge(time)).min()?,
        };
        Some((next, find_open(next)))
    };
    let change = std::iter::successors(Some((unix_s, first_open)), step)
        .take(SEARCH_STEPS_MAX)
        .find(|(_, open)| open.is_some() != first_open.is_some());
    (first_open.is_some() || schedules.is_empty(), change.map(|(time, _)| time))
}

/// Returns a later time up to which `open` and the other schedules in its time zone leave no gap, or `None` if they
/// never leave one.
fn open_until(schedules: &[&Schedule], open: &Schedule, unix_s: i64) -> Option<i64> {
    let running =
        || schedules.iter().filter(|it| it.period.contains(&unix_s) && it.time_zone == open.time_zone);
    let first_end: i64 = running().map(|it| it.period.end).min()?;
    let first_second: u32 = open.second_of_week(unix_s);
    let mut open_s: u32 = 0;
    for _ in 0..WINDOWS_PER_STEP_MAX {
        let states = running().map(|it| it.weekly.state_at((first_second + open_s) % SECONDS_PER_WEEK));
        let Some((true, length_s)) = states.max() else { break };
        open_s += length_s;
        // Windows that fill the week are open at every offset from UTC.
        if open_s >= SECONDS_PER_WEEK {
            return Some(first_end).filter(|end| *end < i64::MAX);
        }
    }
    Some((unix_s + i64::from(open_s)).min(open.next_offset_change(unix_s)).min(first_end))
}
