//! Renders a drill report as GitHub-flavoured Markdown, which most issue trackers accept.

use super::text::{self, ROWS_SHOWN_MAX, STEPS_SHOWN_MAX, escape_invisible, truncate_with_note};
use tidegate_api::{DrillReport, DrillVerdict};

/// Maximum number of flows in the table.
const FLOWS_SHOWN_MAX: usize = 10;

/// Renders the full report, starting with the verdict and the checks, which readers need first.
pub fn markdown_report(report: &DrillReport) -> String {
    let verdict = report.verdict.into_str().to_uppercase();
    let mut out = format!("## Drill {}: {verdict}\n", escape_inline(&report.name));
    if !report.summary.is_empty() {
        // The bold label keeps the summary from being parsed as a list or heading.
        out.push_str(&format!("\n**Summary:** {}\n", escape_inline(&report.summary)));
    }
    append_checks(&mut out, report);
    append_timeline(&mut out, report);
    append_traffic_gaps(&mut out, report);
    out.push_str(&format!("\n**Sessions:** {}\n", escape_inline(&text::sessions_summary(report))));
    out.push_str("\n### About this drill\n");
    let fields = text::header_fields(report)
        .into_iter()
        .map(|(name, value)| vec![name.to_owned(), escape_cell(&value)]);
    append_table(&mut out, &["field", "value"], fields, None);
    out
}

fn append_checks(out: &mut String, report: &DrillReport) {
    out.push_str(&format!("\n### Checks: {}\n", text::checks_summary(report)));
    let checks = text::checks_worst_first(report);
    let (checks, omitted_note) = truncate_with_note(&checks, ROWS_SHOWN_MAX, "checks are");
    let rows = checks.iter().map(|check| {
        let verdict = match check.verdict {
            DrillVerdict::Failed => "**FAILED**",
            other => other.into_str(),
        };
        vec![
            verdict.to_owned(),
            escape_cell(check.display_name()),
            escape_cell(&check.expected),
            escape_cell(&check.found),
        ]
    });
    append_table(out, &["verdict", "check", "expected", "found"], rows, omitted_note);
}

fn append_timeline(out: &mut String, report: &DrillReport) {
    let steps = text::steps_in_time_order(report);
    let (steps, omitted_note) = truncate_with_note(&steps, STEPS_SHOWN_MAX, "steps are");
    out.push_str("\n### Timeline\n");
    if steps.is_empty() {
        return out.push_str("\nNo events.\n");
    }
    let rows = steps.iter().map(|step| {
        let node = step.node.as_deref().unwrap_or_default();
        vec![
            text::format_timeline_offset(step.since_first_fault_ms),
            escape_cell(&text::step_kind_display_name(&step.kind)),
            escape_cell(node),
            escape_cell(&step.text),
        ]
    });
    append_table(out, &["seconds since the first fault", "event", "node", "details"], rows, omitted_note);
}

fn append_traffic_gaps(out: &mut String, report: &DrillReport) {
    out.push_str(&format!(
        "\n### Longest traffic gap per flow\n\n{}\n",
        escape_inline(&text::traffic_gaps_summary(report))
    ));
    let flows = text::flows_worst_first(report);
    let omitted = flows.len().saturating_sub(FLOWS_SHOWN_MAX);
    let omitted_note = (omitted > 0).then(|| format!("and {omitted} more flows"));
    let rows = flows.iter().take(FLOWS_SHOWN_MAX).map(|flow| {
        let counts = [flow.lost_datagrams, flow.resets, flow.corrupted_bytes].map(|count| count.to_string());
        [
            vec![
                code_span(&flow.flow).replace('|', "\\|"),
                text::format_duration_ms(flow.longest_traffic_gap_ms),
            ],
            counts.to_vec(),
        ]
        .concat()
    });
    append_table(out, &["flow", "gap", "lost", "resets", "corrupted bytes"], rows, omitted_note);
}

/// Appends a table, unless there are no rows. The cells must already be Markdown.
fn append_table(
    out: &mut String,
    header: &[&str],
    rows: impl Iterator<Item = Vec<String>>,
    omitted_note: Option<String>,
) {
    let rows: String = rows.map(|row| format!("| {} |\n", row.join(" | "))).collect();
    if !rows.is_empty() {
        out.push_str(&format!("\n| {} |\n|{}\n{rows}", header.join(" | "), "---|".repeat(header.len())));
    }
    if let Some(omitted_note) = omitted_note {
        out.push_str(&format!("\n({omitted_note})\n"));
    }
}

/// Escapes text for a table cell. A pipe ends the cell even inside a code span, which is the only place where
/// [`escape_inline`] leaves pipes.
fn escape_cell(text: &str) -> String {
    escape_inline(text).replace('|', "\\|")
}

/// Escapes running text. A word that could be interpreted as markup, a link, a mention or an issue number is
/// put in a code span.
fn escape_inline(text: &str) -> String {
    let word = |word: &str| {
        let core = word.trim_end_matches([',', ';', ':', '.', ')']);
        if core.is_empty() || is_markdown_safe_word(core) {
            word.to_owned()
        } else {
            code_span(core) + &word[core.len()..]
        }
    };
    escape_invisible(text).split(' ').map(word).collect::<Vec<_>>().join(" ")
}

fn is_markdown_safe_word(word: &str) -> bool {
    let is_safe_char = |c: char| c.is_alphanumeric() || "-+.,;()'\"/%=?".contains(c);
    // Some trackers turn `example.com` into a link.
    let looks_like_domain = word.split('.').skip(1).any(|part| part.starts_with(char::is_alphabetic));
    word.chars().all(is_safe_char) && !looks_like_domain
}

/// Wraps text in a code span whose delimiter is longer than any run of backticks in the text.
fn code_span(text: &str) -> String {
    let text = escape_invisible(text);
    let longest_backtick_run = text.split(|c| c != '`').map(str::len).max().unwrap_or(0);
    let fence = "`".repeat(longest_backtick_run + 1);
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
    fn markup_like_words_become_code_spans() {
        // Fails if `is_markdown_safe_word` accepts a character that a tracker would treat as a link, a mention or
        // formatting.
        let texts = [
            ("fw-b took 104 ms (at most 1 s), and/or 50 %.", "fw-b took 104 ms (at most 1 s), and/or 50 %."),
            ("see evil.example, @all: #12", "see `evil.example`, `@all`: `#12`"),
            ("*a* _b_ [c](d) <e> &lt; ~f~ $g$", "`*a*` `_b_` `[c](d`) `<e>` `&lt`; `~f~` `$g$`"),
            ("a\nb `x` ``y`", "`a\\nb` `` `x` `` ``` ``y` ```"),
        ];
        for (text, expected) in texts {
            assert_eq!(escape_inline(text), expected);
        }
        assert_eq!(escape_cell("a|b"), "`a\\|b`");
        assert_eq!(code_span(" "), "-");
    }
}
