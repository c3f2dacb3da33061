//! Renders a drill report as a self-contained HTML page. The page loads no resources and runs no scripts: its
//! Content Security Policy allows only its inline style sheet.

use super::text::{self, ROWS_SHOWN_MAX, STEPS_SHOWN_MAX, truncate_with_note};
use super::timeline_chart::render_charts;
use data_encoding::BASE64;
use sha2::{Digest, Sha256};
use tidegate_api::markup::escape_for_html;
use tidegate_api::{DrillFlow, DrillReport};

const STYLE_SHEET: &str = include_str!("report.css");
/// Number of flows shown initially. The rest are in a collapsed section.
const UNCOLLAPSED_FLOWS_MAX: usize = 10;

/// Renders the full report as a page that can be saved, sent and printed.
pub fn html_report(report: &DrillReport) -> String {
    let verdict = report.verdict.into_str();
    let name = escape_for_html(&report.name);
    let charts = render_charts(report);
    let charts = if charts.is_empty() { charts } else { format!("<h2>Timing</h2>\n{charts}") };
    format!(
        "<!DOCTYPE html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n\
         <meta http-equiv=\"Content-Security-Policy\" content=\"default-src 'none'; style-src 'sha256-{}'; \
         base-uri 'none'; form-action 'none'\">\n\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n\
         <title>{name}: {verdict}</title>\n<style>{STYLE_SHEET}</style>\n</head>\n<body>\n\
         <header><span class=\"verdict {verdict}\">{verdict}</span>\n<h1>Drill \
         {name}</h1>\n<p>{}</p></header>\n\
         {}{charts}{}{}{}{}</body>\n</html>\n",
        BASE64.encode(&Sha256::digest(STYLE_SHEET)),
        escape_for_html(&report.summary),
        checks_section(report),
        traffic_gaps_section(report),
        sessions_section(report),
        timeline_section(report),
        about_drill_section(report),
    )
}

fn checks_section(report: &DrillReport) -> String {
    let checks = text::checks_worst_first(report);
    let (checks, omitted_note) = truncate_with_note(&checks, ROWS_SHOWN_MAX, "checks are");
    let rows = checks.iter().map(|check| {
        let verdict = check.verdict.into_str();
        vec![
            TableCell(verdict, verdict.to_owned()),
            TableCell("name", escape_for_html(check.display_name())),
            TableCell("fact", escape_for_html(&check.expected)),
            TableCell("fact", escape_for_html(&check.found)),
        ]
    });
    let table = render_table(&["", "check", "expected", "found"], rows);
    format!("<h2>Checks: {}</h2>\n{table}{}", text::checks_summary(report), render_note(omitted_note))
}

fn traffic_gaps_section(report: &DrillReport) -> String {
    let flows = text::flows_worst_first(report);
    let (flows, omitted_note) = truncate_with_note(&flows, ROWS_SHOWN_MAX, "flows are");
    let (first, rest) = flows.split_at(UNCOLLAPSED_FLOWS_MAX.min(flows.len()));
    let rest = match rest.len() {
        0 => String::new(),
        n => format!("<details><summary>{n} more flows</summary>\n{}</details>\n", flow_table(rest)),
    };
    let percentiles = escape_for_html(&text::traffic_gaps_summary(report));
    format!(
        "<h2>Longest traffic gap per flow</h2>\n<p>{percentiles}</p>\n{}{rest}{}",
        flow_table(first),
        render_note(omitted_note)
    )
}

fn flow_table(flows: &[&DrillFlow]) -> String {
    let count_cell = |n: u64| TableCell(if n == 0 { "number zero" } else { "number" }, n.to_string());
    let rows = flows.iter().map(|flow| {
        vec![
            TableCell("name", escape_for_html(&flow.flow)),
            TableCell("number", text::format_duration_ms(flow.longest_traffic_gap_ms)),
            count_cell(flow.lost_datagrams),
            count_cell(flow.resets),
            count_cell(flow.corrupted_bytes),
        ]
    });
    render_table(&["flow", "gap", "lost", "resets", "corrupted bytes"], rows)
}

fn sessions_section(report: &DrillReport) -> String {
    let sentence = escape_for_html(&text::sessions_summary(report));
    format!("<h2>Sessions</h2>\n<p>{sentence}</p>\n")
}

fn timeline_section(report: &DrillReport) -> String {
    let steps = text::steps_in_time_order(report);
    let (steps, omitted_note) = truncate_with_note(&steps, STEPS_SHOWN_MAX, "steps are");
    let rows = steps.iter().map(|step| {
        vec![
            TableCell("number", text::format_timeline_offset(step.since_first_fault_ms)),
            TableCell("short", escape_for_html(&text::step_kind_display_name(&step.kind))),
            TableCell("short", escape_for_html(step.node.as_deref().unwrap_or_default())),
            TableCell("", escape_for_html(&step.text)),
        ]
    });
    let table = render_table(&["seconds", "event", "node", "details"], rows);
    let caption = if steps.is_empty() { "No events." } else { "Times are in seconds since the first fault." };
    format!("<h2>Timeline</h2>\n<p class=\"muted\">{caption}</p>\n{table}{}", render_note(omitted_note))
}

fn about_drill_section(report: &DrillReport) -> String {
    let format_field =
        |(name, value): (&str, String)| format!("<dt>{name}</dt><dd>{}</dd>\n", escape_for_html(&value));
    let fields: String = text::header_fields(report).into_iter().map(format_field).collect();
    format!("<h2>About this drill</h2>\n<dl>\n{fields}</dl>\n")
}

/// A table cell: its CSS class and its already escaped content.
struct TableCell(&'static str, String);

/// Renders a table, or nothing if there are no rows. On a narrow screen, each row becomes a block, and `fact`
/// and `number` cells show their own column label.
fn render_table(header: &[&str], rows: impl Iterator<Item = Vec<TableCell>>) -> String {
    let cell = |(name, TableCell(class, content)): (&&str, TableCell)| {
        format!("<td class=\"{class}\" data-label=\"{name}\">{content}</td>")
    };
    let row = |cells| format!("<tr>{}</tr>\n", header.iter().zip(cells).map(cell).collect::<String>());
    let rows: String = rows.map(row).collect();
    if rows.is_empty() {
        return String::new();
    }
    let header: String = header.iter().map(|name| format!("<th scope=\"col\">{name}</th>")).collect();
    format!("<table>\n<thead><tr>{header}</tr></thead>\n<tbody>\n{rows}</tbody>\n</table>\n")
}

fn render_note(note: Option<String>) -> String {
    note.map(|note| format!("<p class=\"muted\">{note}</p>\n")).unwrap_or_default()
}
