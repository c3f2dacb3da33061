//! Renders drill plans and reports as plain text for an 80-column terminal.

use super::text::{self, ROWS_SHOWN_MAX, STEPS_SHOWN_MAX, escape_invisible, truncate_with_note};
use crate::output::format_table;
use std::collections::BTreeMap;
use tidegate_api::{
    DrillCheck, DrillFlow, DrillInfo, DrillList, DrillPlan, DrillReport, DrillStep, DrillVerdict,
};

/// Width in columns to which text is wrapped. A very long word can exceed it. Progress lines and the table of
/// `drill list` are not wrapped to this width.
const WRAP_WIDTH: usize = 80;
/// Minimum number of columns for the text after a label. With fewer, the text starts on a new line.
const WIDTH_AFTER_LABEL_MIN: usize = 24;
/// Indentation of text that starts on a new line.
const HANGING_INDENT: usize = 11;
/// Maximum number of flows in the table.
const FLOWS_SHOWN_MAX: usize = 5;

/// Formats `drill list`. The reasons why drills cannot run follow the table, to keep its rows short.
pub fn format_drill_list(list: &DrillList) -> String {
    let row = |drill: &DrillInfo| {
        let can_run: &str = if drill.unavailable_reason.is_none() { "yes" } else { "no" };
        vec![drill.name.clone(), drill.description.clone(), can_run.to_owned()]
    };
    let mut out: String = format_table(&["DRILL", "WHAT IT DOES", "CAN RUN"], list.drills.iter().map(row));
    let mut names_by_reason: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for drill in &list.drills {
        if let Some(reason) = drill.unavailable_reason.as_deref().and_then(|problem| problem.lines().next()) {
            names_by_reason.entry(reason).or_default().push(&drill.name);
        }
    }
    for (reason, names) in names_by_reason {
        out.push('\n');
        append_wrapped(&mut out, "", &format!("Cannot run {}:", names.join(", ")));
        append_wrapped(&mut out, "  ", reason);
    }
    out
}

/// Formats the plan that the operator confirms before a drill starts.
pub fn format_plan(plan: &DrillPlan) -> String {
    let mut out: String = String::new();
    append_field(&mut out, "drill", &plan.name);
    append_field(&mut out, "action", &plan.description);
    append_field(&mut out, "expected", &plan.expected_result);
    append_field(&mut out, "coordinator", &plan.coordinator);
    append_field(&mut out, "duration", &format!("at most {} s", plan.duration_s_max));
    if let Some(warning) = &plan.warning {
        append_wrapped(&mut out, "warning: ", warning);
    }
    out
}

/// Appends a labelled value, aligned with the other values.
fn append_field(out: &mut String, label: &str, value: &str) {
    append_wrapped(out, &format!("{label:<11}  "), value);
}

/// Appends the verdict, such as `PASSED: drill kill-active`, and its reason.
fn append_verdict(out: &mut String, report: &DrillReport) {
    let verdict = report.verdict.into_str().to_uppercase();
    out.push_str(&format!("{verdict}: drill {}\n", escape_invisible(&report.name)));
    if !report.summary.is_empty() {
        append_wrapped(out, "", &report.summary);
    }
}

/// Formats the full report. The checks come last, so that they are next to the shell prompt.
pub fn terminal_report(report: &DrillReport) -> String {
    let mut out: String = String::new();
    append_verdict(&mut out, report);
    out.push('\n');
    for (name, value) in text::header_fields(report) {
        append_field(&mut out, name, &value);
    }
    append_results(&mut out, report);
    out
}

/// Formats the report of a drill whose plan the operator has just seen. The verdict comes last.
pub fn report_after_plan(report: &DrillReport) -> String {
    let mut out: String = String::new();
    append_field(&mut out, "report", &report.id);
    append_results(&mut out, report);
    out.push('\n');
    append_verdict(&mut out, report);
    out
}

fn append_results(out: &mut String, report: &DrillReport) {
    append_timeline(out, report);
    append_traffic_gaps(out, report);
    out.push('\n');
    append_wrapped(out, "Sessions: ", &text::sessions_summary(report));
    out.push_str(&format!("\nChecks: {}\n", text::checks_summary(report)));
    let checks = text::checks_worst_first(report);
    let (checks, omitted_note) = truncate_with_note(&checks, ROWS_SHOWN_MAX, "checks are");
    checks.iter().for_each(|c| append_check(out, c));
    append_note(out, omitted_note);
}

/// Formats one step as a live progress line.
pub fn progress_line(step: &DrillStep) -> String {
    format_step_leading_columns(step, 0) + &escape_invisible(&step.text)
}

fn append_timeline(out: &mut String, report: &DrillReport) {
    let steps = text::steps_in_time_order(report);
    if steps.is_empty() {
        return out.push_str("\nTimeline: no events\n");
    }
    out.push_str("\nTimeline, in seconds since the first fault\n");
    let (steps, omitted_note) = truncate_with_note(&steps, STEPS_SHOWN_MAX, "steps are");
    let node_name_width =
        |step: &&DrillStep| step.node.as_ref().map_or(0, |node| escape_invisible(node).chars().count());
    let width = steps.iter().map(node_name_width).max().unwrap_or(0).min(16);
    steps.iter().for_each(|step| append_wrapped(out, &format_step_leading_columns(step, width), &step.text));
    append_note(out, omitted_note);
}

/// Formats the time, event and node columns of a step. The node name is padded to `width`.
fn format_step_leading_columns(step: &DrillStep, width: usize) -> String {
    let node = escape_invisible(step.node.as_deref().unwrap_or_default());
    let gap = if width == 0 && node.is_empty() { "" } else { "  " };
    format!(
        "{:>9}  {:<12}  {node:<width$}{gap}",
        text::format_timeline_offset(step.since_first_fault_ms),
        escape_invisible(&text::step_kind_display_name(&step.kind))
    )
}

fn append_traffic_gaps(out: &mut String, report: &DrillReport) {
    out.push('\n');
    let per_flow_note = match report.flows.len() {
        0 => String::new(),
        flows => format!(" per flow ({flows} measured)"),
    };
    append_wrapped(
        out,
        &format!("Longest traffic gap{per_flow_note}: "),
        &text::traffic_gaps_summary(report),
    );
    let flows = text::flows_worst_first(report);
    if flows.is_empty() {
        return;
    }
    out.push_str("     GAP  LOST  RESETS  BAD BYTES  FLOW\n");
    for DrillFlow {
        flow,
        longest_traffic_gap_ms: gap_max_ms,
        lost_datagrams: lost,
        resets,
        corrupted_bytes,
    } in flows.iter().take(FLOWS_SHOWN_MAX)
    {
        let gap = text::format_duration_ms(*gap_max_ms);
        append_wrapped(out, &format!("{gap:>8}  {lost:>4}  {resets:>6}  {corrupted_bytes:>9}  "), flow);
    }
    if flows.len() > FLOWS_SHOWN_MAX {
        out.push_str(&format!("          and {} more flows\n", flows.len() - FLOWS_SHOWN_MAX));
    }
}

/// Appends one check. A passed check is a single sentence; any other lists the expected and found values on
/// separate lines.
fn append_check(out: &mut String, check: &DrillCheck) {
    let DrillCheck { verdict, expected, found, .. } = check;
    let name: &str = check.display_name();
    match verdict {
        DrillVerdict::Passed if found == expected => {
            append_wrapped(out, "  ok       ", &format!("{name}: {found}, as expected"))
        }
        DrillVerdict::Passed => {
            append_wrapped(out, "  ok       ", &format!("{name}: {found} (expected: {expected})"))
        }
        other => {
            let mark = if *other == DrillVerdict::Failed { "  FAILED   " } else { "  unclear  " };
            append_wrapped(out, mark, name);
            append_wrapped(out, "             expected  ", expected);
            append_wrapped(out, "             found     ", found);
        }
    }
}

fn append_note(out: &mut String, note: Option<String>) {
    if let Some(note) = note {
        out.push_str(&format!("  ({note})\n"));
    }
}

/// Appends `prefix` and the word-wrapped `text`. Continuation lines are aligned with the start of the text.
fn append_wrapped(out: &mut String, prefix: &str, text: &str) {
    let mut indent = prefix.chars().count();
    out.push_str(prefix);
    if indent + WIDTH_AFTER_LABEL_MIN > WRAP_WIDTH {
        indent = HANGING_INDENT;
        out.truncate(out.trim_end().len());
        out.push_str(&format!("\n{:indent$}", ""));
    }
    let available_width = WRAP_WIDTH - indent;
    let mut column = 0;
    for word in escape_invisible(text).split(' ') {
        let width = word.chars().count();
        if column > 0 && column + 1 + width > available_width {
            out.push_str(&format!("\n{:indent$}", ""));
            column = 0;
        } else if column > 0 {
            out.push(' ');
            column += 1;
        }
        out.push_str(word);
        column += width;
    }
    out.truncate(out.trim_end().len());
    out.push('\n');
}
