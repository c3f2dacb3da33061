//! Renders a drill report as GitHub-flavoured Markdown, which most issue trackers accept.

use super::text::{self, ROWS_MAX, STEPS_MAX, shown, visible};
use tidegate_api::{DrillReport, DrillVerdict};

/// Maximum number of flows in the table.
const FLOWS: usize = 10;

/// Renders the full report, starting with the verdict and the checks, which readers need first.
pub fn markdown(report: &DrillReport) -> String {
    let verdict = text::verdict(report.verdict).to_uppercase();
    let mut out = format!("## Drill {}: {verdict}\n", inline(&report.name));
    if !report.summary.is_empty() {
        // The bold label keeps the summary from being parsed as a list or heading.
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

/// Appends a table, unless there are no rows. The cells must already be Markdown.
fn table(out: &mut String, head: &[&str], rows: impl Iterator<Item = Vec<String>>, more: Option<String>) {
    let rows: String = rows.map(|row| format!("| {} |\n", row.join(" | "))).collect();
    if !rows.is_empty() {
        out.push_str(&format!("\n| {} |\n|{}\n{rows}", head.join(" | "), "---|".repeat(head.len())));
    }
    if let Some(more) = more {
        out.push_str(&format!("\n({more})\n"));
    }
}

/// Escapes text for a table cell. A pipe ends the cell even inside a code span, which is the only place where
/// [`inline`] leaves pipes.
fn cell(text: &str) -> String {
    inline(text).replace('|', "\\|")
}

/// Escapes running text. A word that could be interpreted as markup, a link, a mention or an issue number is
/// put in a code span.
fn inline(text: &str) -> String {
    let word = |word: &str| {
        let core = word.trim_end_matches([',', ';', ':', '.', ')']);
        if core.is_empty() || is_plain(core) { word.to_owned() } else { code(core) + &word[core.len()..] }
    };
    visible(text).split(' ').map(word).collect::<Vec<_>>().join(" ")
}

fn is_plain(word: &str) -> bool {
    let harmless = |c: char| c.is_alphanumeric() || "-+.,;()'\"/%=?".contains(c);
    // Some trackers turn `example.com` into a link.
    let dotted = word.split('.').skip(1).any(|part| part.starts_with(char::is_alphabetic));
    word.chars().all(harmless) && !dotted
}

/// Wraps text in a code span whose delimiter is longer than any run of backticks in the text.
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
        // Fails if `is_plain` accepts a character that a tracker would treat as a link, a mention or
        // formatting.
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
