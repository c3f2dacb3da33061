//! Converts `schedulers` to schedules.

use super::super::schedules::{
    DAY_NAMES, OpenTimes, ScheduleWriter, UNKNOWN_TIME_ZONE_REASON, WEEKLY_ENTRIES_MAX, date_at_end_of_day,
    parse_date_time, parse_time_of_day, stop_at_end_of_day, window_on,
};
use super::tree::{ConfigTree, ROOT, StatementId};
use jiff::tz::TimeZone;
use std::collections::BTreeMap;
use tidegate_rules::{SCHEDULES_PER_RULE_MAX, SECONDS_PER_DAY, find_time_zone};

/// Writes the schedules of the scheduler `name`, one for each of its periods, and returns their names. Adds the
/// statements that it converts to `import_statuses`.
pub(super) fn write_scheduler(
    tree: &ConfigTree<'_>,
    root: StatementId,
    name: &str,
    default_zone: Option<&str>,
    writer: &mut ScheduleWriter,
    import_statuses: &mut Vec<(StatementId, String)>,
) -> Result<Vec<String>, String> {
    let unsupported = |cause: &str| format!("scheduler {name} cannot be imported: {cause}");
    let scheduler: StatementId = tree
        .find_active_path(root, &["schedulers", "scheduler", name])
        .ok_or_else(|| unsupported("it is not defined"))?;
    let periods: Vec<OpenTimes> = read_scheduler(tree, scheduler)
        .ok_or_else(|| unsupported("it has unknown, invalid, ambiguous or too many statements"))?;
    let stated: Option<(StatementId, TimeZone)> =
        match Vec::from_iter(tree.statements_at(ROOT, &["system", "time-zone"]))[..] {
            [id] => find_time_zone(tree.word(id)).map(|zone| (id, zone)),
            _ => None,
        };
    let (zone_statement, zone) = stated.unzip();
    let zone: TimeZone = zone.or_else(|| find_time_zone(default_zone?)).ok_or(UNKNOWN_TIME_ZONE_REASON)?;
    let names = periods.iter().map(|times| writer.write(name, &zone, times));
    let names: Vec<String> = names.collect::<Result<_, _>>().map_err(|cause| unsupported(&cause))?;
    import_statuses.extend(zone_statement.into_iter().chain([scheduler]).map(|id| (id, String::new())));
    Ok(names)
}

/// Returns the times of each period of a scheduler, or `None` if their meaning is not certain.
fn read_scheduler(tree: &ConfigTree<'_>, scheduler: StatementId) -> Option<Vec<OpenTimes>> {
    let date = |text: &str| parse_date_time(text, &["%Y-%m-%d.%H:%M", "%Y-%m-%d.%H:%M:%S"]);
    let mut slots_by_day: BTreeMap<&str, Vec<(u32, u32)>> = BTreeMap::new();
    let mut periods: Vec<OpenTimes> = Vec::new();
    for path in leaf_paths(tree, scheduler)? {
        let slot: Option<(u32, u32)> = match path[..] {
            ["description", _] => continue,
            ["start-date", start, "stop-date", end] => {
                let end = date(end).map(|end| date_at_end_of_day(end).unwrap_or(end))?;
                periods.push(OpenTimes { weekly: None, start: Some(date(start)?), end: Some(end) });
                continue;
            }
            [day, ..] if day != "daily" && !DAY_NAMES.contains(&day) => return None,
            [_, "exclude"] => None,
            [_, "all-day"] => Some((0, SECONDS_PER_DAY)),
            [_, "start-time", start, "stop-time", end] => {
                let (start_s, end_s): (u32, u32) = (parse_time_of_day(start)?, parse_time_of_day(end)?);
                Some((start_s, stop_at_end_of_day(start_s, end_s).unwrap_or(end_s)))
            }
            _ => return None,
        };
        slots_by_day.entry(path[0]).or_default().extend(slot);
    }
    // Junos does not document to which day an overnight slot belongs, so all days must be alike.
    let is_daily_only: bool = slots_by_day.keys().eq(&["daily"]);
    if slots_by_day.values().flatten().any(|(start, end)| start == end || start > end && !is_daily_only) {
        return None;
    }
    let windows = DAY_NAMES.iter().enumerate().flat_map(|(day, name)| {
        let slots = slots_by_day.get(name).or(slots_by_day.get("daily")).into_iter().flatten();
        slots.map(move |(start, end)| window_on(day, *start, *end))
    });
    let weekly = (!slots_by_day.is_empty()).then(|| Vec::from_iter(windows));
    periods.resize_with(periods.len().max(1), OpenTimes::default);
    periods.iter_mut().for_each(|period| period.weekly.clone_from(&weekly));
    (periods.len() <= SCHEDULES_PER_RULE_MAX).then_some(periods)
}

/// Returns the words of each statement below `id`. Returns `None` if there are too many, or if one contradicts
/// another, as happens when a later `set` command replaces a value.
fn leaf_paths<'a>(tree: &'a ConfigTree<'_>, id: StatementId) -> Option<Vec<Vec<&'a str>>> {
    let mut paths: Vec<Vec<&str>> = Vec::new();
    for child in tree.statements_at(id, &[]) {
        let word: &str = tree.word(child);
        let is_exclusive: bool =
            matches!(word, "exclude" | "all-day") || matches!(tree.word(id), "stop-time" | "stop-date");
        paths.extend(leaf_paths(tree, child)?.into_iter().map(|rest| [vec![word], rest].concat()));
        if paths.len() > WEEKLY_ENTRIES_MAX || is_exclusive && tree.statements_at(id, &[]).nth(1).is_some() {
            return None;
        }
    }
    paths.resize_with(paths.len().max(1), Vec::new);
    Some(paths)
}
