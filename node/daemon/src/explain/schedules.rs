//! Describes how schedules and expiry times affect a flow.

use tidegate_rules::{Flow, KeepSessions, Policy, PolicyFile, Rule, ScheduleTime};

const SHOWN_RULES_MAX: usize = 10;

/// Describes each rule that would have decided the flow if it were active.
pub(super) fn describe_skipped_rules(
    policy: &Policy,
    file: &PolicyFile,
    time: ScheduleTime,
    flow: Flow<'_>,
    decisive_rule: Option<usize>,
) -> Vec<String> {
    // The decisive rule of an existing session may itself be inactive.
    let is_skipped = |index: &usize| decisive_rule.is_none_or(|decisive| *index < decisive);
    let indices = policy.skipped_rules(flow).into_iter().map(|index| index as usize).filter(is_skipped);
    let describe = |rule: &Rule| {
        let (from, to) = (file.zone_name(rule.from), file.zone_name(rule.to));
        format!("skipped {from}/{to}/{}, line {}{}", rule.name, rule.line, describe_timing(file, rule, time))
    };
    indices.take(SHOWN_RULES_MAX).map(|index| describe(&file.rules[index])).collect()
}

/// Says whether a timed rule is active, and until when. The text is meant to be appended to the rule's description.
pub(super) fn describe_timing(file: &PolicyFile, rule: &Rule, time: ScheduleTime) -> String {
    let Some(timing) = &rule.timing else { return String::new() };
    let Some(now) = time else { return "; it depends on the time, which this node does not know".to_owned() };
    let format_time = |unix_s: i64| timing.format_time(&file.schedules, unix_s);
    let is_active: bool = timing.is_active_at(&file.schedules, now);
    let state: String = match (timing.next_change(&file.schedules, now), timing.expires_unix_s) {
        (_, Some(expiry)) if timing.has_expired_at(now) => format!("expired at {}", format_time(expiry)),
        (Some(change), _) if is_active => format!("active until {}", format_time(change)),
        (Some(change), _) => format!("inactive until {}", format_time(change)),
        (None, _) if is_active => "active".to_owned(),
        (None, _) => "no longer active".to_owned(),
    };
    let names: Vec<&str> = timing.own_schedules(&file.schedules).map(|it| &*it.name).collect();
    let schedules: String =
        if names.is_empty() { String::new() } else { format!(" (schedule {})", names.join(", ")) };
    let kept: &str = match timing.keep_sessions {
        KeepSessions::All if !is_active => ", but its sessions continue",
        KeepSessions::Tcp if !is_active => ", but its TCP connections continue",
        _ => "",
    };
    format!("; {state}{schedules}{kept}")
}
