//! Renders drill reports as JUnit XML for CI systems, valid under both the Ant and the Jenkins schema. Each
//! drill is one test case.

use super::terminal::terminal_report;
use super::text::{self, escape_invisible};
use tidegate_api::{DrillReport, DrillVerdict};

/// Renders all reports, in order, as one test suite. The full text reports go in `system-out`.
pub fn junit_report(reports: &[DrillReport]) -> String {
    let count = |predicate: fn(DrillVerdict) -> bool| reports.iter().filter(|r| predicate(r.verdict)).count();
    let failed = count(|verdict| verdict == DrillVerdict::Failed);
    let skipped = count(|verdict| !matches!(verdict, DrillVerdict::Failed | DrillVerdict::Passed));
    let took_ms = reports.iter().map(|report| u128::from(report.took_ms)).sum();
    let started_at = reports.iter().filter_map(|report| junit_timestamp(&report.started_at)).min();
    let host = reports.iter().map(|report| report.coordinator.as_str()).find(|name| !name.trim().is_empty());
    let cases: String = reports
        .iter()
        .map(|report| render_test_case(report, has_duplicate_drill_name(report, reports)))
        .collect();
    let output: String = reports.iter().map(|report| terminal_report(report) + "\n").collect();
    format!(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<testsuites>\n\
         <testsuite id=\"0\" package=\"tidegate\" name=\"drills\" hostname=\"{}\" timestamp=\"{}\" \
         time=\"{}\" tests=\"{}\" failures=\"{failed}\" errors=\"0\" skipped=\"{skipped}\">\n\
         <properties></properties>\n{cases}<system-out>{}</system-out>\n<system-err></system-err>\n\
         </testsuite>\n</testsuites>\n",
        escape_attribute(host.unwrap_or("localhost")),
        // The schema requires a timestamp even if no report has one.
        started_at.as_deref().unwrap_or("1970-01-01T00:00:00"),
        format_seconds(took_ms),
        reports.len(),
        escape_multiline(&output),
    )
}

fn render_test_case(report: &DrillReport, needs_id: bool) -> String {
    let id = if needs_id { format!(" ({})", report.id) } else { String::new() };
    let result = match report.verdict {
        DrillVerdict::Passed => String::new(),
        DrillVerdict::Failed => {
            let summary = escape_attribute(&report.summary);
            format!(
                "<failure type=\"drill\" message=\"{summary}\">{}</failure>",
                escape_multiline(&format_checks(report))
            )
        }
        other => {
            let reason = format!("{}: {}", other.into_str(), report.summary);
            format!("<skipped message=\"{}\"/>", escape_attribute(reason.trim_end_matches(": ")))
        }
    };
    format!(
        "<testcase classname=\"drill.{}\" name=\"{}{}\" time=\"{}\">{result}</testcase>\n",
        escape_attribute(&report.cluster),
        escape_attribute(&report.name),
        escape_attribute(&id),
        format_seconds(report.took_ms.into()),
    )
}

/// Returns true if another report has the same drill name and cluster. CI systems show only one of several
/// test cases with the same name.
fn has_duplicate_drill_name(report: &DrillReport, reports: &[DrillReport]) -> bool {
    reports.iter().filter(|r| r.name == report.name && r.cluster == report.cluster).count() > 1
}

/// Formats one line for each check, with failed checks first.
fn format_checks(report: &DrillReport) -> String {
    let line = |check: &&tidegate_api::DrillCheck| {
        let [name, expected, found] =
            [check.display_name(), &check.expected, &check.found].map(escape_invisible);
        format!("{}: {name}: expected {expected}, found {found}\n", check.verdict.into_str())
    };
    text::checks_worst_first(report).iter().take(text::ROWS_SHOWN_MAX).map(line).collect()
}

/// Escapes text as a single line for an XML attribute.
fn escape_attribute(text: &str) -> String {
    text::escape_xml_special_chars(&escape_invisible(text))
}

/// Escapes multi-line text for XML. Names in the text must already have passed through [`escape_invisible`].
fn escape_multiline(text: &str) -> String {
    text::escape_xml_special_chars(text)
}

/// Converts a timestamp to the schema's format: RFC 3339 without fractional seconds or time zone.
fn junit_timestamp(rfc3339: &str) -> Option<String> {
    let time = humantime::parse_rfc3339(rfc3339).ok()?;
    Some(humantime::format_rfc3339_seconds(time).to_string().trim_end_matches('Z').to_owned())
}

fn format_seconds(ms: u128) -> String {
    format!("{}.{:03}", ms / 1000, ms % 1000)
}
