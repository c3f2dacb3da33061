//! Renders drill reports as JUnit XML for CI systems, valid under both the Ant and the Jenkins schema. Each
//! drill is one test case.

use super::terminal::terminal;
use super::text::{self, visible};
use tidegate_api::{DrillReport, DrillVerdict};

/// Renders all reports, in order, as one test suite. The full text reports go in `system-out`.
pub fn junit(reports: &[DrillReport]) -> String {
    let count = |wanted: fn(DrillVerdict) -> bool| reports.iter().filter(|r| wanted(r.verdict)).count();
    let failed = count(|verdict| verdict == DrillVerdict::Failed);
    let skipped = count(|verdict| !matches!(verdict, DrillVerdict::Failed | DrillVerdict::Passed));
    let took_ms = reports.iter().map(|report| u128::from(report.took_ms)).sum();
    let began = reports.iter().filter_map(|report| date_time(&report.started_at)).min();
    let host = reports.iter().map(|report| report.conductor.as_str()).find(|name| !name.trim().is_empty());
    let cases: String = reports.iter().map(|report| case(report, is_repeated(report, reports))).collect();
    let output: String = reports.iter().map(|report| terminal(report) + "\n").collect();
    format!(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<testsuites>\n\
         <testsuite id=\"0\" package=\"tidegate\" name=\"drills\" hostname=\"{}\" timestamp=\"{}\" \
         time=\"{}\" tests=\"{}\" failures=\"{failed}\" errors=\"0\" skipped=\"{skipped}\">\n\
         <properties></properties>\n{cases}<system-out>{}</system-out>\n<system-err></system-err>\n\
         </testsuite>\n</testsuites>\n",
        escaped(host.unwrap_or("localhost")),
        // The schema requires a timestamp even if no report has one.
        began.as_deref().unwrap_or("1970-01-01T00:00:00"),
        seconds(took_ms),
        reports.len(),
        lines(&output),
    )
}

fn case(report: &DrillReport, repeated: bool) -> String {
    let id = if repeated { format!(" ({})", report.id) } else { String::new() };
    let result = match report.verdict {
        DrillVerdict::Passed => String::new(),
        DrillVerdict::Failed => {
            let summary = escaped(&report.summary);
            format!("<failure type=\"drill\" message=\"{summary}\">{}</failure>", lines(&checks(report)))
        }
        other => {
            let why = format!("{}: {}", text::verdict(other), report.summary);
            format!("<skipped message=\"{}\"/>", escaped(why.trim_end_matches(": ")))
        }
    };
    format!(
        "<testcase classname=\"drill.{}\" name=\"{}{}\" time=\"{}\">{result}</testcase>\n",
        escaped(&report.cluster),
        escaped(&report.name),
        escaped(&id),
        seconds(report.took_ms.into()),
    )
}

/// Returns true if another report has the same drill name and cluster. CI systems show only one of several
/// test cases with the same name.
fn is_repeated(report: &DrillReport, reports: &[DrillReport]) -> bool {
    reports.iter().filter(|r| r.name == report.name && r.cluster == report.cluster).count() > 1
}

/// Formats one line for each check, with failed checks first.
fn checks(report: &DrillReport) -> String {
    let line = |check: &&tidegate_api::DrillCheck| {
        let [name, expected, found] = [check.label(), &check.expected, &check.found].map(visible);
        format!("{}: {name}: expected {expected}, found {found}\n", text::verdict(check.verdict))
    };
    text::checks(report).iter().take(text::ROWS_MAX).map(line).collect()
}

/// Escapes text as a single line for an XML attribute.
fn escaped(text: &str) -> String {
    text::markup(&visible(text))
}

/// Escapes multi-line text for XML. Names in the text must already have passed through [`visible`].
fn lines(text: &str) -> String {
    text::markup(text)
}

/// Converts a timestamp to the schema's format: RFC 3339 without fractional seconds or time zone.
fn date_time(rfc3339: &str) -> Option<String> {
    let time = humantime::parse_rfc3339(rfc3339).ok()?;
    Some(humantime::format_rfc3339_seconds(time).to_string().trim_end_matches('Z').to_owned())
}

fn seconds(ms: u128) -> String {
    format!("{}.{:03}", ms / 1000, ms % 1000)
}
