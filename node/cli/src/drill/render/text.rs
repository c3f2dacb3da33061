//! Helpers shared by all report formats: wording, time formats, sort order and escaping.

use tidegate_api::MemberRole;
pub(super) use tidegate_api::markup::{escape_invisible, escape_xml_special_chars};
pub(super) use tidegate_api::value_text::format_duration_ms;
use tidegate_api::{
    DrillCheck, DrillFlow, DrillReport, DrillSessions, DrillStep, DrillVerdict, LostSessions,
};

/// Maximum number of timeline steps shown.
pub(super) const STEPS_SHOWN_MAX: usize = 500;
/// Maximum number of flows, checks, or reasons why sessions ended, that a report shows.
pub(super) const ROWS_SHOWN_MAX: usize = 100;
/// One day, an upper bound on the duration of any drill.
pub(super) const DAY_MS: f64 = 86_400_000.0;
/// The cause recorded for a session that disappeared although no node reported its end. The rendered report
/// counts only these sessions as lost.
const UNKNOWN_SESSION_END_CAUSE: &str = "unknown";

/// Returns the display name of a step's kind, such as `first packet`.
pub(super) fn step_kind_display_name(kind: &str) -> String {
    match kind {
        "decide" => "takeover".to_owned(),
        "whole" => "health check".to_owned(),
        other => other.replace('_', " "),
    }
}

/// Formats a duration that may be negative: `-2.41 s`.
pub(super) fn format_signed_duration_ms(ms: i64) -> String {
    let sign = if ms < 0 { "-" } else { "" };
    sign.to_owned() + &format_duration_ms(ms.unsigned_abs() as f64)
}

/// Formats a timeline offset in seconds since the first fault: `+0.104`.
pub(super) fn format_timeline_offset(ms: i64) -> String {
    let sign = if ms < 0 { '-' } else { '+' };
    format!("{sign}{}.{:03}", ms.unsigned_abs() / 1000, ms.unsigned_abs() % 1000)
}

/// Returns at most `max` items, and a note about the omitted ones, if any.
pub(super) fn truncate_with_note<'a, T>(
    items: &'a [T],
    max: usize,
    noun_phrase: &str,
) -> (&'a [T], Option<String>) {
    let omitted = items.len().saturating_sub(max);
    let note = (omitted > 0).then(|| format!("{omitted} more {noun_phrase} in the JSON report"));
    (&items[..items.len() - omitted], note)
}

/// Returns the labelled header fields of a report, omitting empty values.
pub(super) fn header_fields(report: &DrillReport) -> Vec<(&'static str, String)> {
    let describe_member = |node: &tidegate_api::DrillNode| {
        let role = if node.role == MemberRole::Witness { " (witness)" } else { "" };
        let version = node.version.as_ref().map(|v| format!(" {v}")).unwrap_or_default();
        format!("{}{role}{version}", node.node)
    };
    let timing = match report.verdict {
        DrillVerdict::Running => {
            format!("{}, running for {}", report.started_at, format_duration_ms(report.took_ms as f64))
        }
        _ => format!("{}, took {}", report.started_at, format_duration_ms(report.took_ms as f64)),
    };
    let fields = [
        ("action", report.description.clone()),
        ("expected", report.expected_result.clone()),
        ("targets", report.target_nodes.join(", ")),
        ("cluster", report.cluster.clone()),
        ("members", report.nodes.iter().map(describe_member).collect::<Vec<_>>().join(", ")),
        ("started", timing),
        ("started by", report.requested_by.clone()),
        ("coordinator", report.coordinator.clone()),
        ("report", report.id.clone()),
    ];
    fields.into_iter().filter(|(_, value)| !value.is_empty()).collect()
}

/// Returns the steps sorted by time. Steps from different nodes may have been recorded out of order.
pub(super) fn steps_in_time_order(report: &DrillReport) -> Vec<&DrillStep> {
    let mut steps: Vec<_> = report.timeline.iter().collect();
    steps.sort_by_key(|step| step.since_first_fault_ms);
    steps
}

/// Returns the checks in display order: failed, then inconclusive, then passed.
pub(super) fn checks_worst_first(report: &DrillReport) -> Vec<&DrillCheck> {
    let mut checks: Vec<_> = report.checks.iter().collect();
    checks.sort_by_key(|check| match check.verdict {
        DrillVerdict::Failed => 0,
        DrillVerdict::Passed => 2,
        _ => 1,
    });
    checks
}

/// Summarises the checks, such as `1 of 5 failed`.
pub(super) fn checks_summary(report: &DrillReport) -> String {
    let count = |verdict| report.checks.iter().filter(|check| check.verdict == verdict).count();
    let total = report.checks.len();
    match (count(DrillVerdict::Failed), count(DrillVerdict::Passed)) {
        _ if total == 0 && report.verdict == DrillVerdict::Running => "not evaluated yet".to_owned(),
        _ if total == 0 => "none were evaluated".to_owned(),
        (0, passed) if passed == total => format!("all {total} passed"),
        (0, passed) => format!("{passed} of {total} passed, none failed"),
        (failed, _) => format!("{failed} of {total} failed"),
    }
}

/// Returns all flows, starting with those that had resets or corruption. Otherwise keeps the report's order,
/// which is longest traffic gap first.
pub(super) fn flows_worst_first(report: &DrillReport) -> Vec<&DrillFlow> {
    let mut flows: Vec<_> = report.flows.iter().collect();
    flows.sort_by_key(|flow| flow.resets == 0 && flow.corrupted_bytes == 0);
    flows
}

/// Summarises the gap percentiles over all flows.
pub(super) fn traffic_gaps_summary(report: &DrillReport) -> String {
    match report.traffic_gaps_ms {
        Some(g) => {
            format!(
                "p50 {}, p99 {}, max {}",
                format_duration_ms(g.p50),
                format_duration_ms(g.p99),
                format_duration_ms(g.max)
            )
        }
        None if report.verdict == DrillVerdict::Running => "not known yet".to_owned(),
        None => "not measured, because the drill ran without `--probe`".to_owned(),
    }
}

/// Summarises how many sessions were lost, were kept or ended.
pub(super) fn sessions_summary(report: &DrillReport) -> String {
    let DrillSessions { sampled_before_drill: before, survived: kept, lost } = &report.sessions;
    match (before, kept) {
        (0, _) if report.verdict == DrillVerdict::Running => return "not known yet".to_owned(),
        (0, _) => return "none were tracked".to_owned(),
        // No final count was taken: if all sessions had ended, `lost` would list the causes.
        (_, 0) if lost.is_empty() => {
            return format!("{before} before the drill; survival unknown (no final count was taken)");
        }
        _ => {}
    }
    let ended: Vec<&LostSessions> =
        lost.iter().filter(|entry| entry.cause != UNKNOWN_SESSION_END_CAUSE).collect();
    let ended_count: u64 = ended.iter().map(|entry| entry.sessions).fold(0, u64::saturating_add);
    let lost_count: u64 = before.saturating_sub(*kept).saturating_sub(ended_count);
    let counts: String = format!("{lost_count} of {before} lost; {kept} kept");
    if ended.is_empty() {
        return counts;
    }
    let describe = |entry: &&LostSessions| {
        let cause: &str = if entry.cause == "aged" { "timed out" } else { &entry.cause };
        format!("{} {cause}", entry.sessions)
    };
    let (causes, omitted_note) = truncate_with_note(&ended, ROWS_SHOWN_MAX, "reasons are");
    let causes: Vec<String> = causes.iter().map(describe).chain(omitted_note).collect();
    format!("{counts}, {ended_count} ended ({})", causes.join(", "))
}
