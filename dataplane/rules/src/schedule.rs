//! The times at which rules are active. Every result is computed from a given time, because clocks jump.

use crate::KeepSessions;
use jiff::Timestamp;
use jiff::civil::{DateTime, Time};
use jiff::tz::TimeZone;
use std::ops::Range;
use std::sync::Arc;

pub const SCHEDULES_MAX: usize = 1024;
pub const SCHEDULES_PER_RULE_MAX: usize = 64;
pub const SECONDS_PER_DAY: u32 = 86_400;
pub(crate) const SECONDS_PER_WEEK: u32 = 7 * SECONDS_PER_DAY;

/// A Unix time in seconds, or `None` while the node does not know the time.
pub type ScheduleTime = Option<i64>;

/// The open parts of a week, in seconds of local time from the start of Monday.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WeeklyWindows(Vec<Range<u32>>);

impl WeeklyWindows {
    pub fn always() -> WeeklyWindows {
        WeeklyWindows::new(std::iter::once(0..SECONDS_PER_WEEK))
    }

    /// Merges windows that start within the week. Each may reach into the next week.
    pub fn new(windows: impl Iterator<Item = Range<u32>>) -> WeeklyWindows {
        let split = |it: Range<u32>| {
            [it.start..it.end.min(SECONDS_PER_WEEK), 0..it.end.saturating_sub(SECONDS_PER_WEEK)]
        };
        let mut merged: Vec<Range<u32>> = windows.flat_map(split).filter(|it| !it.is_empty()).collect();
        merged.sort_by_key(|it| it.start);
        merged.dedup_by(|later, earlier| {
            let touches = later.start <= earlier.end;
            if touches {
                earlier.end = earlier.end.max(later.end);
            }
            touches
        });
        WeeklyWindows(merged)
    }

    /// Returns whether a `second` of the week is in a window, and the number of seconds for which that holds at least.
    pub(crate) fn state_at(&self, second: u32) -> (bool, u32) {
        match self.0.get(self.0.partition_point(|it| it.end <= second)) {
            Some(window) if window.start <= second => (true, window.end - second),
            Some(window) => (false, window.start - second),
            None => (false, SECONDS_PER_WEEK - second),
        }
    }
}

/// A `[[schedule]]`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Schedule {
    pub name: Arc<str>,
    pub time_zone: TimeZone,
    pub weekly: WeeklyWindows,
    /// The Unix times outside which the schedule is closed.
    pub period: Range<i64>,
    /// Byte offset in the policy text.
    pub text_offset: usize,
}

impl Schedule {
    pub fn is_open_at(&self, unix_s: i64) -> bool {
        self.period.contains(&unix_s) && self.weekly.state_at(self.second_of_week(unix_s)).0
    }

    /// Returns a later time up to which the schedule neither opens nor closes, or `None` if it has ended. Members
    /// compare the result to detect different time zone rules, so it must be the same in all releases.
    pub fn next_possible_edge(&self, unix_s: i64) -> Option<i64> {
        if !self.period.contains(&unix_s) {
            return Some(self.period.start).filter(|start| *start > unix_s);
        }
        let window_edge = unix_s + i64::from(self.weekly.state_at(self.second_of_week(unix_s)).1);
        Some(window_edge.min(self.next_offset_change(unix_s)).min(self.period.end))
    }

    /// Returns the local time in seconds from the start of Monday.
    pub(crate) fn second_of_week(&self, unix_s: i64) -> u32 {
        let local: DateTime = self.time_zone.to_datetime(timestamp(unix_s));
        local.weekday().to_monday_zero_offset() as u32 * SECONDS_PER_DAY
            + local.time().duration_since(Time::midnight()).as_secs() as u32
    }

    pub(crate) fn next_offset_change(&self, unix_s: i64) -> i64 {
        self.time_zone.following(timestamp(unix_s)).next().map_or(i64::MAX, |it| it.timestamp().as_second())
    }
}

/// The `schedule`, `expires` and `keep_sessions` of a rule that has one of the first two.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RuleTiming {
    /// Indices of the schedules, of which one must be open. If there are none, only the expiry counts.
    pub schedules: Vec<u32>,
    pub expires_unix_s: Option<i64>,
    pub keep_sessions: KeepSessions,
}

impl RuleTiming {
    pub fn is_active_at(&self, schedules: &[Schedule], unix_s: i64) -> bool {
        self.is_active_with(|index| schedules[index].is_open_at(unix_s), unix_s)
    }

    pub(crate) fn is_active_with(&self, is_open: impl Fn(usize) -> bool, unix_s: i64) -> bool {
        !self.has_expired_at(unix_s)
            && (self.schedules.is_empty() || self.schedules.iter().any(|index| is_open(*index as usize)))
    }

    pub fn has_expired_at(&self, unix_s: i64) -> bool {
        self.expires_unix_s.is_some_and(|expiry| expiry <= unix_s)
    }

    pub fn own_schedules<'a>(&'a self, schedules: &'a [Schedule]) -> impl Iterator<Item = &'a Schedule> {
        self.schedules.iter().map(|index| &schedules[*index as usize])
    }

    /// Formats a time as RFC 3339, in the time zone of the rule's first schedule, or else in UTC.
    pub fn format_time(&self, schedules: &[Schedule], unix_s: i64) -> String {
        let time = timestamp(unix_s);
        match self.own_schedules(schedules).next() {
            Some(schedule) => time.display_with_offset(schedule.time_zone.to_offset(time)).to_string(),
            None => time.to_string(),
        }
    }
}

/// Looks up a name in the bundled time zone database, which is the same on all nodes of a release.
pub fn find_time_zone(name: &str) -> Option<TimeZone> {
    jiff::tz::TimeZoneDatabase::bundled().get(name).ok().filter(|zone| !zone.is_unknown())
}

fn timestamp(unix_s: i64) -> Timestamp {
    Timestamp::from_second(unix_s).unwrap_or(if unix_s < 0 { Timestamp::MIN } else { Timestamp::MAX })
}
