//! Renders drill plans and reports as plain text for an 80-column terminal.

use super::text::{self, ROWS_MAX, STEPS_MAX, shown, visible};
use crate::output::table;
use std::collections::BTreeMap;
use tidegate_api::{
    DrillCheck, DrillFlow, DrillInfo, DrillList, DrillPlan, DrillReport, DrillStep, DrillVerdict,
};

/// Width in columns to which text is wrapped. A very long word can exceed it. Progress lines and the table of
/// `drill list` are not wrapped to this width.
const WIDTH: usize = 80;
/// Minimum number of columns for the text after a label. With fewer, the text starts on a new line.
const TEXT_WIDTH_MIN: usize = 24;
/// Indentation of text that starts on a new line.
const INDENT: usize = 11;
/// Maximum number of flows in the table.
const FLOWS: usize = 5;

/// Formats `drill list`. The reasons why drills cannot run follow the table, to keep its rows short.
pub fn list(all: &DrillList) -> String {
    let row = |drill: &DrillInfo| {
        let can_run: &str = if drill.problem.is_none() { "yes" } else { "no" };
        vec![drill.name.clone(), drill.does.clone(), can_run.to_owned()]
    };
    let mut out: String = table(&["DRILL", "WHAT IT DOES", "CAN RUN"], all.drills.iter().map(row));
    let mut names_by_reason: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for drill in &all.drills {
        if let Some(reason) = drill.problem.as_deref().and_then(|problem| problem.lines().next()) {
            names_by_reason.entry(reason).or_default().push(&drill.name);
        }
    }
    for (reason, names) in names_by_reason {
        out.push('\n');
        wrapped(&mut out, "", &format!("Cannot run {}:", names.join(", ")));
        wrapped(&mut out, "  ", reason);
    }
    out
}

/// Formats the plan that the operator confirms before a drill starts.
pub fn plan(plan: &DrillPlan) -> String {
    let mut out: String = String::new();
    fact(&mut out, "drill", &plan.name);
    fact(&mut out, "action", &plan.does);
    fact(&mut out, "expected", &plan.expects);
    fact(&mut out, "coordinator", &plan.conductor);
    fact(&mut out, "duration", &format!("at most {} s", plan.lasts_s_max));
    if let Some(warning) = &plan.warning {
        wrapped(&mut out, "warning: ", warning);
    }
    out
}

/// Appends a labelled value, aligned with the other values.
fn fact(out: &mut String, label: &str, value: &str) {
    wrapped(out, &format!("{label:<11}  "), value);
}

/// Returns the verdict line, such as `PASSED: drill kill-active`.
pub fn outcome(report: &DrillReport) -> String {
    format!("{}: drill {}", text::verdict(report.verdict).to_uppercase(), visible(&report.name))
}

/// Formats the full report. The checks come last, so that they are next to the shell prompt.
pub fn terminal(report: &DrillReport) -> String {
    let mut out: String = outcome(report) + "\n";
    if !report.summary.is_empty() {
        wrapped(&mut out, "", &report.summary);
    }
    out.push('\n');
    for (name, value) in text::facts(report) {
        fact(&mut out, name, &value);
    }
    timeline(&mut out, report);
    gaps(&mut out, report);
    out.push('\n');
    wrapped(&mut out, "Sessions: ", &text::sessions(report));
    out.push_str(&format!("\nChecks: {}\n", text::checks_summary(report)));
    let checks = text::checks(report);
    let (checks, more) = shown(&checks, ROWS_MAX, "checks are");
    checks.iter().for_each(|c| check(&mut out, c));
    note(&mut out, more);
    out
}

/// Formats one step as a live progress line.
pub fn progress(step: &DrillStep) -> String {
    lead(step, 0) + &visible(&step.text)
}

fn timeline(out: &mut String, report: &DrillReport) {
    let steps = text::steps(report);
    if steps.is_empty() {
        return out.push_str("\nTimeline: no events\n");
    }
    out.push_str("\nTimeline, in seconds since the first fault\n");
    let (steps, more) = shown(&steps, STEPS_MAX, "steps are");
    let name = |step: &&DrillStep| step.node.as_ref().map_or(0, |node| visible(node).chars().count());
    let width = steps.iter().map(name).max().unwrap_or(0).min(16);
    steps.iter().for_each(|step| wrapped(out, &lead(step, width), &step.text));
    note(out, more);
}

/// Formats the time, event and node columns of a step. The node name is padded to `width`.
fn lead(step: &DrillStep, width: usize) -> String {
    let node = visible(step.node.as_deref().unwrap_or_default());
    let gap = if width == 0 && node.is_empty() { "" } else { "  " };
    format!("{:>9}  {:<12}  {node:<width$}{gap}", text::at(step.at_ms), visible(&text::step_name(&step.what)))
}

fn gaps(out: &mut String, report: &DrillReport) {
    out.push('\n');
    let of = match report.flows.len() {
        0 => String::new(),
        flows => format!(" per flow ({flows} measured)"),
    };
    wrapped(out, &format!("Longest traffic gap{of}: "), &text::gaps(report));
    let flows = text::flows(report);
    if flows.is_empty() {
        return;
    }
    out.push_str("     GAP  LOST  RESETS  BAD BYTES  FLOW\n");
    for DrillFlow { flow, gap_max_ms, lost, resets, corrupted_bytes } in flows.iter().take(FLOWS) {
        let gap = text::span(*gap_max_ms);
        wrapped(out, &format!("{gap:>8}  {lost:>4}  {resets:>6}  {corrupted_bytes:>9}  "), flow);
    }
    if flows.len() > FLOWS {
        out.push_str(&format!("          and {} more flows\n", flows.len() - FLOWS));
    }
}

/// Appends one check. A passed check is a single sentence; any other lists the expected and found values on
/// separate lines.
fn check(out: &mut String, check: &DrillCheck) {
    let DrillCheck { verdict, expected, found, .. } = check;
    let name: &str = check.label();
    match verdict {
        DrillVerdict::Passed if found == expected => {
            wrapped(out, "  ok       ", &format!("{name}: {found}, as expected"))
        }
        DrillVerdict::Passed => {
            wrapped(out, "  ok       ", &format!("{name}: {found} (expected: {expected})"))
        }
        other => {
            let mark = if *other == DrillVerdict::Failed { "  FAILED   " } else { "  unclear  " };
            wrapped(out, mark, name);
            wrapped(out, "             expected  ", expected);
            wrapped(out, "             found     ", found);
        }
    }
}

fn note(out: &mut String, note: Option<String>) {
    if let Some(note) = note {
        out.push_str(&format!("  ({note})\n"));
    }
}

/// Appends `lead` and the word-wrapped `text`. Continuation lines are aligned with the start of the text.
fn wrapped(out: &mut String, lead: &str, text: &str) {
    let mut indent = lead.chars().count();
    out.push_str(lead);
    if indent + TEXT_WIDTH_MIN > WIDTH {
        indent = INDENT;
        out.truncate(out.trim_end().len());
        out.push_str(&format!("\n{:indent$}", ""));
    }
    let room = WIDTH - indent;
    let mut column = 0;
    for word in visible(text).split(' ') {
        let width = word.chars().count();
        if column > 0 && column + 1 + width > room {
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
