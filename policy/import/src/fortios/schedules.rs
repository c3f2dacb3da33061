//! Converts the schedules and expiry dates of policies.

use super::super::draft::DraftTiming;
use super::super::schedules::{
    DAY_NAMES, OpenTimes, ScheduleWriter, UNKNOWN_TIME_ZONE_REASON, date_at_end_of_day, parse_date_time,
    parse_time_of_day, stop_at_end_of_day, window_on,
};
use super::tables::{ConfigEntry, Vdom};
use super::{UnsupportedConstruct, keys};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use std::collections::BTreeSet;
use tidegate_rules::{SCHEDULES_PER_RULE_MAX, find_time_zone};

/// Returns the time zone that the file names, and its line. Older releases give only a number, whose meaning
/// depends on the release.
pub(super) fn stated_time_zone(vdom: Vdom<'_>) -> Option<(TimeZone, u32)> {
    let global: &ConfigEntry = &vdom.table("system global")?.top_level_settings;
    let name: &str = global.value("timezone").filter(|_| global.value("dst") != Some("disable"))?;
    Some((find_time_zone(name)?, global.line_of("timezone")))
}

/// Returns the times at which a policy is active, and writes its schedules.
pub(super) fn read_timing(
    vdom: Vdom<'_>,
    policy: &ConfigEntry,
    is_permit: bool,
    zone: Option<&TimeZone>,
    writer: &mut ScheduleWriter,
) -> Result<DraftTiming, UnsupportedConstruct> {
    let unsupported = |key: &str, reason: &str| UnsupportedConstruct::new(policy.line_of(key), reason);
    let require_zone = |key: &str| zone.ok_or_else(|| unsupported(key, UNKNOWN_TIME_ZONE_REASON));
    let mut timing = DraftTiming::default();
    let name: &str = policy.value("schedule").unwrap_or("always");
    let invalid =
        |cause: &str| unsupported("schedule", &format!("schedule {name} cannot be imported: {cause}"));
    let members: Vec<&str> = match vdom.entry("firewall schedule group", name) {
        Some(group) => {
            keys::SCHEDULE_GROUP_SCHEMA
                .require_all_handled(group, "a schedule group")
                .map_err(|it| invalid(&it))?;
            group.values("member").iter().map(String::as_str).collect()
        }
        None => vec![name],
    };
    if !(1..=SCHEDULES_PER_RULE_MAX).contains(&members.len()) {
        return Err(invalid(&format!("a group must have 1 to {SCHEDULES_PER_RULE_MAX} members")));
    }
    if !members.iter().any(|member| is_always(vdom, member)) {
        for member in members {
            let times = read_schedule(vdom, member).map_err(|cause| invalid(&cause))?;
            let written = writer.write(member, require_zone("schedule")?, &times);
            timing.schedule.push(written.map_err(|cause| invalid(&cause))?);
        }
    }
    if policy.is_enabled("policy-expiry") {
        let zone: &TimeZone = require_zone("policy-expiry")?;
        let expiry = parse_date_time(&policy.values("policy-expiry-date").join(" "), &["%Y-%m-%d %H:%M:%S"])
            .map(|local| zone.to_ambiguous_timestamp(local))
            .and_then(|local| if is_permit { local.earlier() } else { local.later() }.ok());
        let expiry: Timestamp = expiry
            .ok_or_else(|| unsupported("policy-expiry", "`policy-expiry-date` is missing or invalid"))?;
        timing.expires = Some(expiry.display_with_offset(zone.to_offset(expiry)).to_string());
    }
    let keeps_sessions: bool = policy.value("schedule-timeout").is_none_or(|it| it == "disable");
    timing.keep_sessions = (is_permit && timing.is_timed() && keeps_sessions).then_some("all");
    Ok(timing)
}

fn is_always(vdom: Vdom<'_>, name: &str) -> bool {
    vdom.entry("firewall schedule recurring", name).map_or(name == "always", |schedule| {
        let [start, end] = ["start", "end"].map(|key| schedule.value(key).unwrap_or("00:00"));
        let days: BTreeSet<&String> = schedule.values("day").iter().collect();
        start == end
            && (days.len() == 7 || days.is_empty() && name == "always")
            && keys::SCHEDULE_SCHEMA.require_all_handled(schedule, "a schedule").is_ok()
    })
}

/// Reads a recurring or one-time schedule.
fn read_schedule(vdom: Vdom<'_>, name: &str) -> Result<OpenTimes, String> {
    let times = if let Some(entry) = vdom.entry("firewall schedule recurring", name) {
        keys::SCHEDULE_SCHEMA.require_all_handled(entry, "a schedule")?;
        read_recurring_times(entry)
    } else {
        let entry =
            vdom.entry("firewall schedule onetime", name).ok_or_else(|| format!("{name} is not defined"))?;
        keys::ONETIME_SCHEDULE_SCHEMA.require_all_handled(entry, "a schedule")?;
        read_onetime_times(entry)
    };
    times.ok_or_else(|| format!("{name} has missing or invalid times"))
}

fn read_recurring_times(entry: &ConfigEntry) -> Option<OpenTimes> {
    let time = |key: &str| parse_time_of_day(entry.value(key).unwrap_or("00:00"));
    let (start_s, end_s) = (time("start")?, time("end")?);
    let end_s = stop_at_end_of_day(start_s, end_s).unwrap_or(end_s);
    let window = |day: &String| Some(window_on(DAY_NAMES.iter().position(|it| it == day)?, start_s, end_s));
    let weekly = Some(entry.values("day").iter().map(window).collect::<Option<_>>()?);
    Some(OpenTimes { weekly, start: None, end: None })
}

fn read_onetime_times(entry: &ConfigEntry) -> Option<OpenTimes> {
    let date = |key: &str| parse_date_time(&entry.values(key).join(" "), &["%H:%M %Y/%m/%d"]);
    let end = date("end").map(|end| date_at_end_of_day(end).unwrap_or(end))?;
    Some(OpenTimes { weekly: None, start: Some(date("start")?), end: Some(end) })
}
