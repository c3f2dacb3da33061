//! To paste into a ticket: GitHub's Markdown, which most trackers read.

use super::text::{self, ROWS_MAX, STEPS_MAX, shown, visible};
use tidegate_api::{DrillReport, DrillVerdict};

/// Flows with a row of their own.
const FLOWS: usize = 10;

/// The whole report. What a reader of the ticket needs first comes first: verdict and checks.
pub fn markdown(report: &DrillReport) -> String {
    let verdict = text::verdict(report.verdict).to_uppercase();
    let mut out = format!("## Drill {}: {verdict}\n", inline(&report.name));
    if !report.summary.is_empty() {
        // Bold first: a summary that begins like a list or heading is none.
        out.push_str(&format!("\n**Summary:** {}\n", inline(&report.summary)));
    }
    checks(&mut out, report);
    timeline(&mut out, report);
    gaps(&mut out, report);
    out.push_str(&format!("\n**Sessions:** {}\n", inline(&text::sessions(report))));
    out.push_str("\n### About this drill\n");
    let facts = text::facts(report).into_iter().map(|(name, value)| vec![name.to_owned(), cell(&value)]);
    table(&mut out, &["field", "value"], facts, None);
    out
}

fn checks(out: &mut String, report: &DrillReport) {
    out.push_str(&format!("\n### Checks: {}\n", text::checks_summary(report)));
    let checks = text::checks(report);
    let (checks, more) = shown(&checks, ROWS_MAX, "checks are");
    let rows = checks.iter().map(|check| {
        let verdict = match check.verdict {
            DrillVerdict::Failed => "**FAILED**",
            other => text::verdict(other),
        };
        vec![verdict.to_owned(), cell(check.label()), cell(&check.expected), cell(&check.found)]
    });
    table(out, &["verdict", "check", "expected", "found"], rows, more);
}

fn timeline(out: &mut String, report: &DrillReport) {
    let steps = text::steps(report);
    let (steps, more) = shown(&steps, STEPS_MAX, "steps are");
    out.push_str("\n### Timeline\n");
    if steps.is_empty() {
        return out.push_str("\nNo events.\n");
    }
    let rows = steps.iter().map(|step| {
        let node = step.node.as_deref().unwrap_or_default();
        vec![text::at(step.at_ms), cell(&text::step_name(&step.what)), cell(node), cell(&step.text)]
    });
    table(out, &["seconds since the first fault", "event", "node", "details"], rows, more);
}

fn gaps(out: &mut String, report: &DrillReport) {
    out.push_str(&format!("\n### Longest traffic gap per flow\n\n{}\n", inline(&text::gaps(report))));
    let flows = text::flows(report);
    let rest = flows.len().saturating_sub(FLOWS);
    let more = (rest > 0).then(|| format!("and {rest} more flows"));
    let rows = flows.iter().take(FLOWS).map(|flow| {
        let counts = [flow.lost, flow.resets, flow.corrupted_bytes].map(|count| count.to_string());
        [vec![code(&flow.flow).replace('|', "\\|"), text::span(flow.gap_max_ms)], counts.to_vec()].concat()
    });
    table(out, &["flow", "gap", "lost", "resets", "corrupted bytes"], rows, more);
}

/// Rows of cells that are Markdown already. Without rows there is no table.
fn table(out: &mut String, head: &[&str], rows: impl Iterator<Item = Vec<String>>, more: Option<String>) {
    let rows: String = rows.map(|row| format!("| {} |\n", row.join(" | "))).collect();
    if !rows.is_empty() {
        out.push_str(&format!("\n| {} |\n|{}\n{rows}", head.join(" | "), "---|".repeat(head.len())));
    }
    if let Some(more) = more {
        out.push_str(&format!("\n({more})\n"));
    }
}

/// Inside of a table a pipe ends the cell, even in code. [`inline`] leaves pipes in code only.
fn cell(text: &str) -> String {
    inline(text).replace('|', "\\|")
}

/// A sentence. Words with signs that may mean something (markup, links, mentions, numbers of issues) become code.
fn inline(text: &str) -> String {
    let word = |word: &str| {
        let core = word.trim_end_matches([',', ';', ':', '.', ')']);
        if core.is_empty() || is_plain(core) { word.to_owned() } else { code(core) + &word[core.len()..] }
    };
    visible(text).split(' ').map(word).collect::<Vec<_>>().join(" ")
}

fn is_plain(word: &str) -> bool {
    let harmless = |c: char| c.is_alphanumeric() || "-+.,;()'\"/%=?".contains(c);
    // Some trackers make a link of `example.com`.
    let dotted = word.split('.').skip(1).any(|part| part.starts_with(char::is_alphabetic));
    word.chars().all(harmless) && !dotted
}

/// A code span: its fence is longer than any run of backticks inside.
fn code(text: &str) -> String {
    let text = visible(text);
    let longest = text.split(|c| c != '`').map(str::len).max().unwrap_or(0);
    let fence = "`".repeat(longest + 1);
    match text.trim() {
        "" => "-".to_owned(),
        inner if inner.starts_with('`') || inner.ends_with('`') => format!("{fence} {inner} {fence}"),
        inner => format!("{fence}{inner}{fence}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_that_could_mean_something_become_code() {
        // Let one more sign pass in `is_plain`, and a ticket links, mentions or formats it.
        let texts = [
            ("fw-b took 104 ms (at most 1 s), and/or 50 %.", "fw-b took 104 ms (at most 1 s), and/or 50 %."),
            ("see evil.example, @all: #12", "see `evil.example`, `@all`: `#12`"),
            ("*a* _b_ [c](d) <e> &lt; ~f~ $g$", "`*a*` `_b_` `[c](d`) `<e>` `&lt`; `~f~` `$g$`"),
            ("a\nb `x` ``y`", "`a\\nb` `` `x` `` ``` ``y` ```"),
        ];
        for (text, expected) in texts {
            assert_eq!(inline(text), expected);
        }
        assert_eq!(cell("a|b"), "`a\\|b`");
        assert_eq!(code(" "), "-");
    }
}
