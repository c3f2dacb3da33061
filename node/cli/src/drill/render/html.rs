//! Renders a drill report as a self-contained HTML page. The page loads no resources and runs no scripts: its
//! Content Security Policy allows only its inline style sheet.

use super::picture::picture;
use super::text::{self, ROWS_MAX, STEPS_MAX, shown};
use data_encoding::BASE64;
use sha2::{Digest, Sha256};
use tidegate_api::markup::escaped;
use tidegate_api::{DrillFlow, DrillReport};

const STYLE: &str = include_str!("report.css");
/// Number of flows shown initially. The rest are in a collapsed section.
const FLOWS: usize = 10;

/// Renders the full report as a page that can be saved, sent and printed.
pub fn html(report: &DrillReport) -> String {
    let verdict = text::verdict(report.verdict);
    let name = escaped(&report.name);
    let picture = picture(report);
    let picture = if picture.is_empty() { picture } else { format!("<h2>Timing</h2>\n{picture}") };
    format!(
        "<!DOCTYPE html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n\
         <meta http-equiv=\"Content-Security-Policy\" content=\"default-src 'none'; style-src 'sha256-{}'; \
         base-uri 'none'; form-action 'none'\">\n\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n\
         <title>{name}: {verdict}</title>\n<style>{STYLE}</style>\n</head>\n<body>\n\
         <header><span class=\"verdict {verdict}\">{verdict}</span>\n<h1>Drill \
         {name}</h1>\n<p>{}</p></header>\n\
         {}{picture}{}{}{}{}</body>\n</html>\n",
        BASE64.encode(&Sha256::digest(STYLE)),
        escaped(&report.summary),
        checks(report),
        gaps(report),
        sessions(report),
        timeline(report),
        about(report),
    )
}

fn checks(report: &DrillReport) -> String {
    let checks = text::checks(report);
    let (checks, more) = shown(&checks, ROWS_MAX, "checks are");
    let rows = checks.iter().map(|check| {
        let verdict = text::verdict(check.verdict);
        vec![
            Cell(verdict, verdict.to_owned()),
            Cell("name", escaped(check.label())),
            Cell("fact", escaped(&check.expected)),
            Cell("fact", escaped(&check.found)),
        ]
    });
    let table = table(&["", "check", "expected", "found"], rows);
    format!("<h2>Checks: {}</h2>\n{table}{}", text::checks_summary(report), note(more))
}

fn gaps(report: &DrillReport) -> String {
    let flows = text::flows(report);
    let (flows, more) = shown(&flows, ROWS_MAX, "flows are");
    let (first, rest) = flows.split_at(FLOWS.min(flows.len()));
    let rest = match rest.len() {
        0 => String::new(),
        n => format!("<details><summary>{n} more flows</summary>\n{}</details>\n", flow_table(rest)),
    };
    let figures = escaped(&text::gaps(report));
    format!(
        "<h2>Longest traffic gap per flow</h2>\n<p>{figures}</p>\n{}{rest}{}",
        flow_table(first),
        note(more)
    )
}

fn flow_table(flows: &[&DrillFlow]) -> String {
    let count = |n: u64| Cell(if n == 0 { "number zero" } else { "number" }, n.to_string());
    let rows = flows.iter().map(|flow| {
        vec![
            Cell("name", escaped(&flow.flow)),
            Cell("number", text::span(flow.gap_max_ms)),
            count(flow.lost),
            count(flow.resets),
            count(flow.corrupted_bytes),
        ]
    });
    table(&["flow", "gap", "lost", "resets", "corrupted bytes"], rows)
}

fn sessions(report: &DrillReport) -> String {
    let sentence = escaped(&text::sessions(report));
    format!("<h2>Sessions</h2>\n<p>{sentence}</p>\n")
}

fn timeline(report: &DrillReport) -> String {
    let steps = text::steps(report);
    let (steps, more) = shown(&steps, STEPS_MAX, "steps are");
    let rows = steps.iter().map(|step| {
        vec![
            Cell("number", text::at(step.at_ms)),
            Cell("short", escaped(&text::step_name(&step.what))),
            Cell("short", escaped(step.node.as_deref().unwrap_or_default())),
            Cell("", escaped(&step.text)),
        ]
    });
    let table = table(&["seconds", "event", "node", "details"], rows);
    let since = if steps.is_empty() { "No events." } else { "Times are in seconds since the first fault." };
    format!("<h2>Timeline</h2>\n<p class=\"muted\">{since}</p>\n{table}{}", note(more))
}

fn about(report: &DrillReport) -> String {
    let fact = |(name, value): (&str, String)| format!("<dt>{name}</dt><dd>{}</dd>\n", escaped(&value));
    let facts: String = text::facts(report).into_iter().map(fact).collect();
    format!("<h2>About this drill</h2>\n<dl>\n{facts}</dl>\n")
}

/// A table cell: its CSS class and its already escaped content.
struct Cell(&'static str, String);

/// Renders a table, or nothing if there are no rows. On a narrow screen, each row becomes a block, and `fact`
/// and `number` cells show their own column label.
fn table(head: &[&str], rows: impl Iterator<Item = Vec<Cell>>) -> String {
    let cell = |(name, Cell(class, content)): (&&str, Cell)| {
        format!("<td class=\"{class}\" data-label=\"{name}\">{content}</td>")
    };
    let row = |cells| format!("<tr>{}</tr>\n", head.iter().zip(cells).map(cell).collect::<String>());
    let rows: String = rows.map(row).collect();
    if rows.is_empty() {
        return String::new();
    }
    let head: String = head.iter().map(|name| format!("<th scope=\"col\">{name}</th>")).collect();
    format!("<table>\n<thead><tr>{head}</tr></thead>\n<tbody>\n{rows}</tbody>\n</table>\n")
}

fn note(note: Option<String>) -> String {
    note.map(|note| format!("<p class=\"muted\">{note}</p>\n")).unwrap_or_default()
}
