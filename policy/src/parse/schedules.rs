//! Parses `[[schedule]]`, and the keys that limit a rule in time.

use crate::location::quote_for_message;
use crate::parse::keys::SCHEDULE_KEYS;
use crate::parse::objects::{IndexByName, name_or_placeholder, open_named_tables};
use crate::parse::uplinks::KEEP_SESSIONS;
use crate::reader::{TomlSection, start_offset};
use crate::report::DiagnosticCollector;
use crate::suggest::closest_name_with_budget;
use crate::time_zones::{advice_for_unknown_zone, describe_misleading_zone};
use crate::times::{gap_before_midnight, parse_local_time, parse_time_with_offset, parse_weekly_entry};
use jiff::tz::TimeZone;
use std::ops::Range;
use tidegate_rules::{
    Action, KeepSessions, RuleTiming, SCHEDULES_MAX, SCHEDULES_PER_RULE_MAX, Schedule, WeeklyWindows,
    find_time_zone,
};

const WEEKLY_ENTRIES_MAX: usize = 256;

pub(crate) fn parse_schedules(
    root: &TomlSection<'_>,
    index: &mut IndexByName,
    r: &mut DiagnosticCollector<'_>,
) -> Vec<Schedule> {
    let mut schedules: Vec<Schedule> = Vec::new();
    for (section, name) in open_named_tables(root, "schedule", SCHEDULE_KEYS, SCHEDULES_MAX, index, r) {
        section.description(r);
        let is_absent = |key: &&str| section.get(key).is_none() && !section.is_misspelt_or_misplaced(key, r);
        if ["weekly", "start", "end"].iter().all(is_absent) {
            r.report_missing_if_fully_parsed(
                section.header_offset,
                format!("{} has no times", section.diagnostic_label),
                "add weekly = [\"mon-fri 08:00-18:00\"], or `start` and `end`".to_owned(),
            );
        }
        let time_zone = parse_time_zone(&section, r).unwrap_or(TimeZone::UTC);
        schedules.push(Schedule {
            name: name_or_placeholder(name),
            weekly: parse_weekly(&section, r).unwrap_or_else(WeeklyWindows::always),
            period: parse_period(&section, &time_zone, r),
            time_zone,
            text_offset: section.header_offset,
        });
    }
    schedules
}

fn parse_time_zone(section: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> Option<TimeZone> {
    section.require("time_zone", "add a zone such as time_zone = \"Europe/Berlin\", or \"UTC\"", r)?;
    let (at, text) = section.string_with_offset("time_zone", r)?;
    let zone = find_time_zone(text);
    let name = quote_for_message(text);
    if zone.is_none() {
        r.error(at, format!("{name} is not a time zone"), advice_for_unknown_zone(text));
    } else if let Some((problem, help)) = describe_misleading_zone(text) {
        r.warn(at, format!("the time zone {name} {problem}"), help);
    }
    zone
}

fn parse_weekly(section: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> Option<WeeklyWindows> {
    let entries = section.strings("weekly", r)?;
    if let Some((at, _)) = entries.get(WEEKLY_ENTRIES_MAX) {
        let message =
            format!("`weekly` in {} has more than {WEEKLY_ENTRIES_MAX} entries", section.diagnostic_label);
        r.error(*at, message, "combine the days that have the same times, as in \"mon-fri\"".to_owned());
    }
    let mut windows: Vec<Range<u32>> = Vec::new();
    for (at, text) in entries.into_iter().take(WEEKLY_ENTRIES_MAX) {
        match parse_weekly_entry(text) {
            Ok(more) => {
                if let Some(gap) = more.first().and_then(|window| gap_before_midnight(window.end)) {
                    let message = format!("{} ends one {gap} before midnight", quote_for_message(text));
                    let help =
                        "write 24:00 for the end of the day, because even a short gap can end connections";
                    r.warn(at, message, help.to_owned());
                }
                windows.extend(more);
            }
            Err(help) => r.error(at, format!("{} is not a weekly window", quote_for_message(text)), help),
        }
    }
    Some(WeeklyWindows::new(windows.into_iter()))
}

fn parse_period(section: &TomlSection<'_>, zone: &TimeZone, r: &mut DiagnosticCollector<'_>) -> Range<i64> {
    let [start, end] =
        ["start", "end"].map(|key| parse_time(section, key, |it| parse_local_time(it, zone), r));
    let period: Range<i64> = start.unwrap_or(i64::MIN)..end.unwrap_or(i64::MAX);
    if let Some(value) = section.get("end").filter(|_| period.is_empty()) {
        let message = format!("`end` in {} is not after its `start`", section.diagnostic_label);
        r.error(start_offset(value), message, "correct one of the two times".to_owned());
    }
    period
}

fn parse_time(
    section: &TomlSection<'_>,
    key: &str,
    parse: impl FnOnce(&str) -> Result<i64, String>,
    r: &mut DiagnosticCollector<'_>,
) -> Option<i64> {
    let (at, text) = section.string_with_offset(key, r)?;
    let report = |help: String| {
        let value = quote_for_message(text);
        r.error(at, format!("`{key}` in {} has the invalid time {value}", section.diagnostic_label), help)
    };
    parse(text).map_err(report).ok()
}

/// Parses a rule's `schedule`, `expires` and `keep_sessions`. Returns `None` if the rule is always active.
pub(crate) fn parse_rule_timing(
    section: &TomlSection<'_>,
    action: Option<Action>,
    index: &IndexByName,
    r: &mut DiagnosticCollector<'_>,
) -> Option<RuleTiming> {
    let is_timed = ["schedule", "expires"]
        .iter()
        .any(|key| section.get(key).is_some() || section.is_misspelt_or_misplaced(key, r));
    let keep_sessions =
        section.read_keyword("keep_sessions", &KEEP_SESSIONS, r).unwrap_or(KeepSessions::None);
    let requirement: Option<&str> = match action {
        Some(Action::Deny | Action::Reject) => Some("action = \"permit\""),
        _ => (!is_timed).then_some("`schedule` or `expires`"),
    };
    if let Some((value, requirement)) = section.get("keep_sessions").zip(requirement)
        && keep_sessions != KeepSessions::None
    {
        let message =
            format!("`keep_sessions` in {} is only valid with {requirement}", section.diagnostic_label);
        r.error(start_offset(value), message, "remove `keep_sessions`".to_owned());
    }
    is_timed.then(|| RuleTiming {
        schedules: resolve_schedules(section, index, r),
        expires_unix_s: parse_time(section, "expires", parse_time_with_offset, r),
        keep_sessions,
    })
}

fn resolve_schedules(
    section: &TomlSection<'_>,
    index: &IndexByName,
    r: &mut DiagnosticCollector<'_>,
) -> Vec<u32> {
    let names = section.strings("schedule", r).unwrap_or_default();
    if let Some((at, _)) = names.get(SCHEDULES_PER_RULE_MAX) {
        let message =
            format!("{} has more than {SCHEDULES_PER_RULE_MAX} schedules", section.diagnostic_label);
        r.error(*at, message, "list several windows in the `weekly` of one schedule".to_owned());
    }
    let resolve = |(at, name): (usize, &str)| {
        if !index.contains_key(name) {
            let known = index.keys().map(|it| &**it);
            let help = match closest_name_with_budget(name, known, &mut r.suggestion_comparisons_left) {
                Some(guess) => format!("did you mean \"{guess}\"?"),
                None => "declare it as [[schedule]]".to_owned(),
            };
            r.report_missing_if_fully_parsed(
                at,
                format!("there is no schedule {}", quote_for_message(name)),
                help,
            );
        }
        index.get(name).copied()
    };
    names.into_iter().take(SCHEDULES_PER_RULE_MAX).filter_map(resolve).collect()
}
