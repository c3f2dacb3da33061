//! Parses the times in schedules. Each error is the advice for the operator.

use crate::location::quote_for_message;
use jiff::Timestamp;
use jiff::civil::{Date, Time};
use jiff::tz::{AmbiguousOffset, TimeZone};
use std::ops::Range;
use tidegate_rules::SECONDS_PER_DAY;

const DAY_NAMES: [&str; 7] = ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];

/// Parses an entry such as `mon-fri 08:00-18:00` into one window for each day, in seconds from the start of Monday.
pub(crate) fn parse_weekly_entry(text: &str) -> Result<Vec<Range<u32>>, String> {
    reject_typographic_dash(text)?;
    let (days, times) = text.split_at(text.find(|it: char| it.is_ascii_digit()).unwrap_or(text.len()));
    let Some((start, end)) = times.split_once('-').filter(|_| !days.trim().is_empty()) else {
        return Err(
            "write days and times, as in \"mon-fri 08:00-18:00\" or \"mon-sun 00:00-24:00\"".to_owned()
        );
    };
    if times.contains(',') {
        return Err(
            "write one entry for each window, as in [\"mon 08:00-12:00\", \"mon 13:00-18:00\"]".to_owned()
        );
    }
    let (start, end) = (parse_time_of_day(start)?, parse_time_of_day(end)?);
    if start == SECONDS_PER_DAY {
        return Err("a window cannot start at 24:00; write 00:00 and the next day".to_owned());
    } else if start == end {
        return Err("the window ends when it starts; write 00:00-24:00 for a whole day".to_owned());
    }
    let end = if end < start { end + SECONDS_PER_DAY } else { end };
    let mut is_selected = [false; 7];
    for part in days.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let (first, last) = (parse_day(first)?, parse_day(last)?);
        (first..=if last < first { last + 7 } else { last }).for_each(|day| is_selected[day % 7] = true);
    }
    let midnights = (0..).zip(is_selected).filter(|(_, it)| *it).map(|(day, _)| day * SECONDS_PER_DAY);
    Ok(midnights.map(|midnight| midnight + start..midnight + end).collect())
}

/// Returns the length of the gap if the time of day in `seconds` is 23:59 or 23:59:59. Products without 24:00 have only
/// these times for the end of a day.
pub fn gap_before_midnight(seconds: u32) -> Option<&'static str> {
    match SECONDS_PER_DAY - seconds % SECONDS_PER_DAY {
        60 => Some("minute"),
        1 => Some("second"),
        _ => None,
    }
}

/// Word processors turn a hyphen into a dash that looks almost the same.
fn reject_typographic_dash(text: &str) -> Result<(), String> {
    let is_dash = |it: &char| matches!(it, '\u{2010}'..='\u{2015}' | '\u{2212}' | '\u{fe63}' | '\u{ff0d}');
    text.chars().find(is_dash).map_or(Ok(()), |dash| {
        Err(format!("replace the typographic dash \"{dash}\" (U+{:04X}) with a plain \"-\"", u32::from(dash)))
    })
}

fn parse_day(text: &str) -> Result<usize, String> {
    let text = text.trim();
    let is_named = |name: &&str| text.eq_ignore_ascii_case(name) || text.eq_ignore_ascii_case(&name[..3]);
    DAY_NAMES.iter().position(is_named).ok_or_else(|| {
        format!(
            "{} is not a day; write mon, tue, wed, thu, fri, sat or sun, as in \"mon-fri\" or \"mon,wed\"",
            quote_for_message(text)
        )
    })
}

/// Parses `HH:MM` or `HH:MM:SS`, up to `24:00`, into seconds.
fn parse_time_of_day(text: &str) -> Result<u32, String> {
    let text = text.trim();
    let time = Time::strptime("%H:%M:%S", text).or_else(|_| Time::strptime("%H:%M", text));
    match time {
        Ok(time) => Ok(time.duration_since(Time::midnight()).as_secs() as u32),
        Err(_) if matches!(text, "24:00" | "24:00:00") => Ok(SECONDS_PER_DAY),
        Err(_) => Err(format!(
            "{} is not a time of day; write a time from 00:00 to 24:00, such as 18:30",
            quote_for_message(text)
        )),
    }
}

/// Parses a local time such as `2027-03-01 00:00` into a Unix time. A repeated time means its first occurrence, and a
/// skipped one means the moment at which the clocks go forward.
pub(crate) fn parse_local_time(text: &str, zone: &TimeZone) -> Result<i64, String> {
    reject_typographic_dash(text)?;
    let help =
        || "write a date and a time in the schedule's `time_zone`, as in \"2027-03-01 00:00\"".to_owned();
    let (date, time) = text.trim().split_once([' ', 'T']).ok_or_else(help)?;
    let date: Date = date.parse().map_err(|_| help())?;
    let time = jiff::SignedDuration::from_secs(parse_time_of_day(time).map_err(|_| help())?.into());
    let local = zone.to_ambiguous_timestamp(date.at(0, 0, 0, 0).checked_add(time).map_err(|_| help())?);
    let earliest: Timestamp = local.earlier().map_err(|_| help())?;
    let change =
        zone.following(earliest).next().filter(|_| matches!(local.offset(), AmbiguousOffset::Gap { .. }));
    Ok(change.map_or(earliest, |it| it.timestamp()).as_second())
}

/// Parses a time such as `2027-03-15T18:00:00+01:00` into a Unix time.
pub fn parse_time_with_offset(text: &str) -> Result<i64, String> {
    reject_typographic_dash(text)?;
    text.trim().parse().map(Timestamp::as_second).map_err(|_| {
        "write a date, a time and the offset from UTC, as in \"2027-03-15T18:00:00+01:00\"".to_owned()
    })
}
