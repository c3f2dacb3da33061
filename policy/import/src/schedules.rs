//! Writes the `[[schedule]]` tables of all importers. Each error is the reason why a rule cannot get its schedule.

use super::draft::{DraftPolicy, DraftSchedule, NameAllocator};
use super::report::ImportReport;
use jiff::civil::{DateTime, Time};
use jiff::tz::TimeZone;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use tidegate_policy::times::gap_before_midnight;
use tidegate_rules::{SCHEDULES_MAX, SECONDS_PER_DAY};

pub(crate) const UNKNOWN_TIME_ZONE_REASON: &str =
    "the rule depends on the local time, but the time zone is unknown; specify it with `--time-zone`";
pub(crate) const DAY_NAMES: [&str; 7] =
    ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];
pub(crate) const WEEKLY_ENTRIES_MAX: usize = 256;

/// The local times at which a schedule is open. Ends are exclusive.
#[derive(Debug, Default)]
pub(crate) struct OpenTimes {
    /// Windows in seconds from the start of Monday, or `None` for the whole week.
    pub(crate) weekly: Option<Vec<Range<u32>>>,
    pub(crate) start: Option<DateTime>,
    pub(crate) end: Option<DateTime>,
}

/// Collects schedules, reusing those with the same preferred name and times.
#[derive(Debug, Default)]
pub(crate) struct ScheduleWriter {
    /// Each key holds the preferred name.
    names_by_schedule: BTreeMap<DraftSchedule, String>,
    name_allocator: NameAllocator,
}

impl ScheduleWriter {
    /// Returns the name of the schedule for `times`.
    pub(crate) fn write(&mut self, name: &str, zone: &TimeZone, times: &OpenTimes) -> Result<String, String> {
        let weekly: Option<Vec<String>> = times.weekly.as_deref().map(format_weekly);
        let start = zone.to_ambiguous_timestamp(times.start.unwrap_or(DateTime::ZERO)).later().ok();
        let end = times.end.map(|end| zone.to_ambiguous_timestamp(end).earlier().ok());
        if start.is_none() || end.is_some_and(|end| end <= start) {
            return Err("its dates are out of range, or it ends before it starts".to_owned());
        } else if weekly.as_ref().map_or(times.start.or(times.end).is_none(), Vec::is_empty) {
            return Err("it has no times".to_owned());
        } else if weekly.as_ref().is_some_and(|entries| entries.len() > WEEKLY_ENTRIES_MAX) {
            return Err(format!("it needs more than {WEEKLY_ENTRIES_MAX} weekly entries"));
        }
        let [start, end] = [times.start, times.end].map(|it| Some(it?.strftime("%F %T").to_string()));
        let time_zone: String = zone.iana_name().unwrap_or("UTC").to_owned();
        let schedule = DraftSchedule { name: name.to_owned(), time_zone, weekly, start, end };
        if self.names_by_schedule.len() == SCHEDULES_MAX && !self.names_by_schedule.contains_key(&schedule) {
            return Err(format!("a policy can have only {SCHEDULES_MAX} schedules"));
        }
        let allocate = || self.name_allocator.allocate(name, |_| true);
        Ok(self.names_by_schedule.entry(schedule).or_insert_with(allocate).clone())
    }

    /// Adds the schedules that the draft's rules use, and a remark on their time zones.
    pub(crate) fn finish(self, draft: &mut DraftPolicy, report: &mut ImportReport) {
        let used: BTreeSet<&String> = draft.rule.iter().flat_map(|rule| &rule.timing.schedule).collect();
        let schedules = self.names_by_schedule.into_iter().filter(|(_, name)| used.contains(name));
        draft.schedule = schedules.map(|(schedule, name)| DraftSchedule { name, ..schedule }).collect();
        draft.schedule.sort();
        let zones: BTreeSet<&str> = draft.schedule.iter().map(|it| it.time_zone.as_str()).collect();
        if !zones.is_empty() {
            report.remarks.push(format!("Time zone of the schedules: {}", Vec::from_iter(zones).join(", ")));
        }
    }
}

/// Returns the window on `day`, where 0 is Monday. It reaches into the next day unless `end_s` is after `start_s`.
pub(crate) fn window_on(day: usize, start_s: u32, end_s: u32) -> Range<u32> {
    let midnight_s: u32 = day as u32 * SECONDS_PER_DAY;
    midnight_s + start_s..midnight_s + end_s + if end_s > start_s { 0 } else { SECONDS_PER_DAY }
}

/// Returns 24:00 for a window that stops at 23:59, 23:59:59 or 00:00, because no source format has 24:00.
pub(crate) fn stop_at_end_of_day(start_s: u32, stop_s: u32) -> Option<u32> {
    let is_before_midnight: bool = start_s < stop_s && gap_before_midnight(stop_s).is_some();
    (is_before_midnight || start_s > 0 && stop_s == 0).then_some(SECONDS_PER_DAY)
}

/// Returns the following midnight for a date with the time 23:59 or 23:59:59.
pub(crate) fn date_at_end_of_day(date: DateTime) -> Option<DateTime> {
    gap_before_midnight(date.time().duration_since(Time::midnight()).as_secs() as u32)?;
    date.tomorrow().ok().map(|it| it.start_of_day())
}

/// Parses `HH:MM` or `HH:MM:SS` into seconds.
pub(crate) fn parse_time_of_day(text: &str) -> Option<u32> {
    let time: Time = Time::strptime("%H:%M:%S", text).or_else(|_| Time::strptime("%H:%M", text)).ok()?;
    Some(time.duration_since(Time::midnight()).as_secs() as u32)
}

/// Parses a date and time in one of the `strptime` formats. Refuses years before 1970.
pub(crate) fn parse_date_time(text: &str, formats: &[&str]) -> Option<DateTime> {
    formats.iter().find_map(|format| DateTime::strptime(format, text).ok()).filter(|it| it.year() >= 1970)
}

/// Formats windows as entries such as `mon-fri 08:00-18:00`.
fn format_weekly(windows: &[Range<u32>]) -> Vec<String> {
    let mut days_by_times: BTreeMap<(u32, u32), BTreeSet<usize>> = BTreeMap::new();
    for Range { mut start, end } in windows.iter().cloned() {
        while start < end {
            let (day, start_s) = (start / SECONDS_PER_DAY, start % SECONDS_PER_DAY);
            // An entry may pass midnight only if it is shorter than a day.
            let length_s =
                if end - start < SECONDS_PER_DAY { end - start } else { SECONDS_PER_DAY - start_s };
            let end_s = (start_s + length_s - 1) % SECONDS_PER_DAY + 1;
            days_by_times.entry((start_s, end_s)).or_default().insert(day as usize % 7);
            start += length_s;
        }
    }
    let format_time = |s: u32| match s % 60 {
        0 => format!("{:02}:{:02}", s / 3600, s / 60 % 60),
        seconds => format!("{:02}:{:02}:{seconds:02}", s / 3600, s / 60 % 60),
    };
    let format_run = |run: &[usize]| match *run {
        [first, .., last] => format!("{:.3}-{:.3}", DAY_NAMES[first], DAY_NAMES[last]),
        _ => format!("{:.3}", DAY_NAMES[run[0]]),
    };
    let format_entry = |((start_s, end_s), days): ((u32, u32), BTreeSet<usize>)| {
        let runs: Vec<String> = Vec::from_iter(days).chunk_by(|a, b| a + 1 == *b).map(format_run).collect();
        format!("{} {}-{}", runs.join(","), format_time(start_s), format_time(end_s))
    };
    days_by_times.into_iter().map(format_entry).collect()
}
