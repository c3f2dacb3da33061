//! Converts `-m time` of iptables, and `meta day`, `meta hour` and `meta time` of nftables, to conditions.

use super::super::schedules::{
    DAY_NAMES, date_at_end_of_day, parse_date_time, parse_time_of_day, stop_at_end_of_day, window_on,
};
use super::flows::{LAST_SECOND_OF_WEEK, LOCAL_AXES, UTC_AXES};
use super::iptables_options::Extension;
use super::nft_json::{parse_range, str_or_empty};
use super::ranges::RangeSet;
use super::ruleset::MatchCondition;
use jiff::civil::DateTime;
use jiff::tz::Offset;
use serde_json::Value;
use tidegate_policy::times::gap_before_midnight;
use tidegate_rules::SECONDS_PER_DAY;

/// The value that `iptables-save` prints for a rule without `--datestop`.
const NO_DATESTOP_S: u128 = i32::MAX as u128;

/// Returns the condition for `-m time`, or `None` if an option is invalid. Stop times are inclusive. The caller
/// must refuse `--monthdays`.
pub(super) fn parse_iptables_time(time: &Extension<'_>) -> Option<MatchCondition> {
    let is_local: bool = time.has("--kerneltz") || time.has("--localtz");
    let is_valid: bool = time.options.iter().all(|option| match option.name {
        "--kerneltz" | "--localtz" | "--utc" | "--contiguous" => option.values.is_empty() && !option.negated,
        name => option.values.len() == 1 && (!option.negated || name == "--weekdays"),
    });
    if !is_valid || is_local && time.has("--utc") {
        return None;
    }
    let start_s: u32 = time.value("--timestart").map_or(Some(0), parse_time_of_day)?;
    let stop_s: u32 = time.value("--timestop").map_or(Some(SECONDS_PER_DAY - 1), parse_time_of_day)?;
    let end_of_day_s: Option<u32> = stop_at_end_of_day(start_s, stop_s);
    let end_s: u32 = end_of_day_s.unwrap_or(stop_s + 1);
    let slots: Vec<(u32, u32)> = match (start_s < stop_s || end_of_day_s.is_some(), time.has("--contiguous"))
    {
        (true, _) => vec![(start_s, end_s)],
        (false, true) => vec![(start_s.max(end_s), end_s)],
        (false, false) => vec![(0, end_s), (start_s, SECONDS_PER_DAY)],
    };
    let parse_day = |text: &str| {
        let is_named =
            |day: &usize| text.len() > 1 && DAY_NAMES[*day].starts_with(&text.to_ascii_lowercase());
        (0..7).find(|day| is_named(day) || text.parse() == Ok(day + 1))
    };
    let listed: Vec<usize> = time
        .value("--weekdays")
        .unwrap_or("1,2,3,4,5,6,7")
        .split(',')
        .map(parse_day)
        .collect::<Option<_>>()?;
    let is_negated: bool = time.find("--weekdays").is_some_and(|option| option.negated);
    let weekly: RangeSet = seconds_of_week((0..7).filter(|day| listed.contains(day) != is_negated), &slots);
    let first_s: u128 = time.value("--datestart").map_or(Some(0), |text| date_s(parse_date(text)?))?;
    let parse_last_s = |text: &str| {
        let stop: DateTime = parse_date(text)?;
        date_at_end_of_day(stop).map_or(date_s(stop), |midnight| Some(date_s(midnight)? - 1))
    };
    let last_s: u128 = time.value("--datestop").map_or(Some(NO_DATESTOP_S), parse_last_s)?;
    let period = RangeSet::from_range(first_s, if last_s == NO_DATESTOP_S { u128::MAX } else { last_s });
    let [week_axis, date_axis] = if is_local { LOCAL_AXES } else { UTC_AXES };
    Some(MatchCondition::All(vec![
        MatchCondition::Time(week_axis, weekly),
        MatchCondition::Time(date_axis, period),
    ]))
}

/// Returns the condition that `meta day`, `meta hour` or `meta time` is one of `values`, or `None` for other
/// fields and invalid values.
pub(super) fn parse_nft_time<'j>(
    left: &Value,
    values: impl Iterator<Item = &'j Value>,
) -> Option<MatchCondition> {
    let key: &str = left["meta"]["key"].as_str().filter(|key| ["day", "hour", "time"].contains(key))?;
    let mut seconds: Vec<(u128, u128)> = Vec::new();
    for value in values {
        let parse = |parse_text: fn(&str) -> Option<u128>| parse_range(value, &|it| parse_text(it.as_str()?));
        let matching: RangeSet = match key {
            "day" => {
                // The week of nftables starts on Sunday.
                let (first, last) = parse(|text| {
                    (0..7).find(|day| text.eq_ignore_ascii_case(DAY_NAMES[(*day as usize + 6) % 7]))
                })
                .filter(|(first, last)| first <= last)?;
                seconds_of_week((first..=last).map(|day| (day as usize + 6) % 7), &[(0, SECONDS_PER_DAY)])
            }
            "hour" => {
                let (first, last) = parse(|text| parse_nft_hour(text).map(u128::from))?;
                seconds_of_week(0..7, nft_slot(first as u32, last as u32).as_slice())
            }
            // The kernel compares nanoseconds, so the last second is excluded.
            _ => parse(parse_nft_date_s)
                .and_then(|(first, end)| Some(RangeSet::from_range(first, end.checked_sub(1)?)))?,
        };
        seconds.extend(matching.iter());
    }
    Some(MatchCondition::Time(LOCAL_AXES[usize::from(key == "time")], seconds.into_iter().collect()))
}

/// Parses a value of `meta hour`. West of UTC, nft 1.0.6 lists an evening hour as a negative number of seconds modulo
/// 2^32, so that 22:00 becomes `1193044:28:16`.
fn parse_nft_hour(text: &str) -> Option<u32> {
    parse_time_of_day(text).or_else(|| {
        let (hours, rest) = text.split_once(':')?;
        let hours_s: u32 = hours.parse::<u32>().ok()?.checked_mul(3600)?;
        let wrapped_s: u32 = hours_s.checked_add(parse_time_of_day(&format!("00:{rest}"))?)?;
        wrapped_s.overflowing_add(SECONDS_PER_DAY).1.then(|| wrapped_s.wrapping_add(SECONDS_PER_DAY))
    })
}

/// Returns the slot for an inclusive range of `meta hour`, or `None` if it is empty. The end of a day can also be the
/// first value, because nft lists `00:00-23:59` as `!= 23:59-00:00` in most zones.
fn nft_slot(first_s: u32, last_s: u32) -> Option<(u32, u32)> {
    match (gap_before_midnight(first_s).filter(|_| first_s != last_s), stop_at_end_of_day(first_s, last_s)) {
        (Some(_), Some(_)) if last_s == 0 => None,
        (Some(_), None) => Some((0, last_s + 1)),
        (_, end_s) => Some((first_s, end_s.unwrap_or(last_s + 1))),
    }
}

/// Converts a comparison of `meta time` with `<`, `<=`, `>` or `>=`. Such a comparison of `meta hour` has no
/// equivalent, because it ends at midnight UTC.
pub(super) fn parse_nft_date_comparison(
    left: &Value,
    operator: &str,
    right: &Value,
) -> Option<MatchCondition> {
    let from_s: u128 = parse_nft_date_s(str_or_empty(right)).filter(|_| left["meta"]["key"] == "time")?;
    let later = MatchCondition::Time(LOCAL_AXES[1], RangeSet::from_range(from_s, u128::MAX));
    matches!(operator, "<" | "<=" | ">" | ">=").then(|| later.negated_if(operator.starts_with('<')))
}

/// Returns the seconds that the `slots`, each with an exclusive end, cover if they start on each of the `days`.
fn seconds_of_week(days: impl Iterator<Item = usize>, slots: &[(u32, u32)]) -> RangeSet {
    let windows = days.flat_map(|day| slots.iter().map(move |(start, end)| window_on(day, *start, *end)));
    let ranges = windows.flat_map(|window| {
        let (first, last) = (u128::from(window.start), u128::from(window.end - 1));
        let in_next_week = last.checked_sub(LAST_SECOND_OF_WEEK + 1).map(|last| (0, last));
        in_next_week.into_iter().chain([(first, last.min(LAST_SECOND_OF_WEEK))])
    });
    ranges.collect()
}

fn parse_nft_date_s(text: &str) -> Option<u128> {
    let date: DateTime = parse_date(text)?;
    date_s(date_at_end_of_day(date).unwrap_or(date))
}

fn parse_date(text: &str) -> Option<DateTime> {
    parse_date_time(text, &["%Y-%m-%dT%H:%M:%S", "%Y-%m-%dT%H:%M", "%Y-%m-%d %H:%M:%S", "%Y-%m-%d"])
}

/// Returns the value of a date axis.
fn date_s(date: DateTime) -> Option<u128> {
    Offset::UTC.to_timestamp(date).ok()?.as_second().try_into().ok()
}
