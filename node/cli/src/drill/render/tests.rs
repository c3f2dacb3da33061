//! Checks the content of each report format, and that untrusted names cannot corrupt the output.

use super::text::escape_invisible;
use super::*;
use serde_json::Value;
use std::slice::from_ref;
use tidegate_api::{
    DrillCheck, DrillFlow, DrillInfo, DrillList, DrillPlan, DrillReport, DrillSessions, DrillStep,
    DrillVerdict, GapDistribution, LostSessions,
};

const PASSED_REPORT_JSON: &str = include_str!("samples/kill-active-passed.json");
const FAILED_REPORT_JSON: &str = include_str!("samples/sync-cut-failed.json");
const INCONCLUSIVE_REPORT_JSON: &str = include_str!("samples/freeze-active-inconclusive.json");
/// A report whose names are markup, escape sequences or bidirectional marks, and whose numbers have their
/// maximum values.
const HOSTILE_REPORT_JSON: &str = include_str!("samples/hostile.json");

fn parse_report(json: &str) -> DrillReport {
    serde_json::from_str(json).expect("the sample is a report")
}

/// Returns the first line that contains `text`.
fn line_containing<'a>(page: &'a str, text: &str) -> &'a str {
    page.lines().find(|line| line.contains(text)).unwrap_or_else(|| panic!("no line has {text:?}:\n{page}"))
}

fn count_matches(page: &str, text: &str) -> usize {
    page.matches(text).count()
}

#[test]
fn terminal_shows_verdict_and_failed_checks_first() {
    // Fails if failed checks are not sorted first, or look the same as passed checks.
    let page = terminal_report(&parse_report(FAILED_REPORT_JSON));
    assert!(page.starts_with("FAILED: drill sync-cut\nsession replicas: expected"), "{page}");
    let checks = page.split_once("Checks: 1 of 5 failed\n").expect("checks come last").1;
    assert!(checks.starts_with("  FAILED   session replicas\n"), "{checks}");
    assert!(line_containing(checks, "differences").trim_start().starts_with("found "), "{checks}");
    assert!(checks.contains("\n  unclear  cluster recovery\n"), "{checks}");
    assert_eq!(count_matches(&page, "FAILED"), 2);
    assert!(
        line_containing(&page, "30.002").contains("restore       fw-a  removed all injected faults"),
        "{page}"
    );
    assert!(page.contains("0 of 5210 lost; 5196 kept, 14 ended (11 closed, 3 timed out)"), "{page}");
}

#[test]
fn terminal_report_fits_80_columns() {
    // Fails if `append_wrapped` does not break long lines.
    for sample in [PASSED_REPORT_JSON, FAILED_REPORT_JSON, INCONCLUSIVE_REPORT_JSON] {
        for line in terminal_report(&parse_report(sample)).lines() {
            assert!(line.chars().count() <= 80, "{line}");
        }
    }
}

#[test]
fn live_report_omits_the_plan_and_ends_with_the_verdict() {
    let report = DrillReport { description: "the plan".into(), ..parse_report(PASSED_REPORT_JSON) };
    let page = report_after_plan(&report);
    assert_eq!(
        ["the plan", "Timeline", "PASSED", &report.id].map(|it| page.matches(it).count()),
        [0, 1, 1, 1]
    );
    assert!(page.rsplit("\n\n").next().unwrap().starts_with("PASSED: drill kill-active"), "{page}");
}

#[test]
fn only_unexplained_sessions_count_as_lost() {
    let report_with_end_cause = |cause: &str| {
        let lost: Vec<LostSessions> = vec![LostSessions { cause: cause.into(), sessions: 1200 }];
        DrillReport {
            sessions: DrillSessions { sampled_before_drill: 1200, survived: 0, lost },
            ..parse_report(PASSED_REPORT_JSON)
        }
    };
    for format in [terminal_report, markdown_report, html_report] {
        let page: String = format(&report_with_end_cause("aged"));
        assert!(page.contains("0 of 1200 lost; 0 kept, 1200 ended (1200 timed out)"), "{page}");
        assert!(!page.contains("1200 of 1200 lost"), "{page}");
        let page: String = format(&report_with_end_cause("unknown"));
        assert!(page.contains("1200 of 1200 lost; 0 kept") && !page.contains("1200 ended"), "{page}");
    }
}

#[test]
fn list_groups_reasons_below_the_table() {
    let drill = |name: &str, problem: Option<&str>| DrillInfo {
        name: name.into(),
        unavailable_reason: problem.map(str::to_owned),
        ..DrillInfo::default()
    };
    let refusal: Option<&str> = Some("no witness\n  help: add one");
    let page: String = format_drill_list(&DrillList {
        drills: vec![drill("one", None), drill("two", refusal), drill("three", refusal)],
    });
    assert!(
        line_containing(&page, "one").ends_with(" yes") && line_containing(&page, "two").ends_with(" no"),
        "{page}"
    );
    assert!(page.ends_with("\n\nCannot run two, three:\n  no witness\n"), "{page}");
}

#[test]
fn plan_fits_in_80_columns() {
    let long: String = "word ".repeat(40);
    let page: String =
        format_plan(&DrillPlan { description: long.clone(), warning: Some(long), ..DrillPlan::default() });
    assert_eq!(count_matches(&page, "word"), 80);
    assert!(page.lines().all(|line| line.len() <= 80), "{page}");
}

#[test]
fn progress_step_is_always_one_line() {
    let step =
        DrillStep { since_first_fault_ms: 104, kind: "first_packet".into(), node: None, text: "a\nb".into() };
    assert_eq!(progress_line(&step), "   +0.104  first packet  a\\nb");
    let step = DrillStep {
        since_first_fault_ms: -1010,
        kind: "ready".into(),
        node: Some("fw-a".into()),
        text: "in sync".into(),
    };
    assert_eq!(progress_line(&step), "   -1.010  ready         fw-a  in sync");
}

#[test]
fn worst_flows_are_shown_first() {
    // A broken flow ranks above a flow with a longer gap.
    let mut drill = parse_report(PASSED_REPORT_JSON);
    drill.flows.last_mut().unwrap().resets = 1;
    let broken = drill.flows.last().unwrap().flow.clone();
    for page in [terminal_report(&drill), markdown_report(&drill)] {
        let first = page.lines().find(|line| line.contains("172.28.0.10") && line.contains(" ms")).unwrap();
        assert!(first.contains(&broken), "{page}");
    }
}

#[test]
fn missing_report_sections_are_explained() {
    // A running drill must not look like a finished drill that measured nothing.
    let stopped = DrillReport { verdict: DrillVerdict::Stopped, ..parse_report(INCONCLUSIVE_REPORT_JSON) };
    let running = DrillReport { verdict: DrillVerdict::Running, checks: vec![], ..stopped.clone() };
    for format in [terminal_report, markdown_report, html_report] {
        assert!(format(&stopped).contains("the drill ran without"), "{}", format(&stopped));
        assert!(format(&stopped).contains("none were tracked"));
        assert!(!format(&running).contains("the drill ran without"), "{}", format(&running));
        assert!(format(&running).contains("not evaluated yet"));
    }
    // Sessions were counted before the drill, but the node that would recount them did not return.
    let mut lost = parse_report(PASSED_REPORT_JSON);
    lost.sessions.survived = 0;
    assert!(terminal_report(&lost).contains("1240 before the drill; survival unknown"));
    // A report with only a verdict must not contain empty tables or an empty chart.
    let empty = DrillReport { verdict: DrillVerdict::Stopped, ..DrillReport::default() };
    assert_eq!(
        count_matches(&html_report(&empty), "<table>") + count_matches(&html_report(&empty), "<svg"),
        0
    );
    assert!(junit_report(from_ref(&empty)).contains("<skipped message=\"stopped\"/>"));
    for format in [terminal_report, markdown_report, html_report] {
        assert!(format(&empty).to_lowercase().contains("no events"), "{}", format(&empty));
    }
}

#[test]
fn junit_counts_failed_and_skipped_drills() {
    let stopped =
        DrillReport { verdict: DrillVerdict::Stopped, id: "2".into(), ..parse_report(PASSED_REPORT_JSON) };
    let page = junit_report(&[
        parse_report(PASSED_REPORT_JSON),
        parse_report(FAILED_REPORT_JSON),
        parse_report(INCONCLUSIVE_REPORT_JSON),
        stopped,
    ]);
    let suite = line_containing(&page, "<testsuite ");
    for attribute in [
        "tests=\"4\"",
        "failures=\"1\"",
        "skipped=\"2\"",
        "time=\"113.250\"",
        "timestamp=\"2026-03-21T10:15:30\"",
    ] {
        assert!(suite.contains(attribute), "{attribute}: {suite}");
    }
    let failure = line_containing(&page, "<failure ");
    assert!(failure.contains("name=\"sync-cut\" time=\"64.410\""), "{failure}");
    assert!(failure.ends_with("found differences; run `tidegate session verify`"), "{failure}");
    assert!(
        line_containing(&page, "name=\"freeze-active\"").contains("<skipped message=\"inconclusive: cluster")
    );
    // A CI system would merge two test cases with the same name.
    assert!(page.contains("name=\"kill-active (7f3a91c2)\"") && page.contains("name=\"kill-active (2)\""));
}

#[test]
fn short_takeover_gets_close_up_chart() {
    // On a 60 s axis, 104 ms would be a single dot, so the takeover needs a second chart with its own axis.
    let page = html_report(&parse_report(FAILED_REPORT_JSON));
    assert_eq!(count_matches(&page, "<svg"), 2);
    let (close_up_chart, full_chart) = page.split_once("</svg>").unwrap();
    assert!(close_up_chart.contains(">100 ms</text>") && full_chart.contains(">60 s</text>"), "{page}");
    // In a drill of 0.2 s, the same takeover needs no second chart.
    let mut short = parse_report(FAILED_REPORT_JSON);
    short.timeline.retain(|step| step.since_first_fault_ms < 200);
    assert_eq!(count_matches(&html_report(&short), "<svg"), 1);
}

#[test]
fn chart_labels_never_overlap() {
    // With 400 events within 4 ms, each kind of event gets one row, and each row gets one label.
    let mut drill = parse_report(PASSED_REPORT_JSON);
    let event = |n: i64| DrillStep {
        since_first_fault_ms: 100 + n % 4,
        ..drill.timeline[3 + n as usize % 4].clone()
    };
    drill.timeline = (0..400).map(event).collect();
    let page = html_report(&drill);
    let mut labels: Vec<_> =
        page.match_indices("<text x=\"-112\"").map(|(at, _)| &page[at..at + 24]).collect();
    assert_eq!(labels.len(), 4, "detect, decide, first packet, gaps: {labels:?}");
    labels.dedup();
    assert_eq!(labels.len(), 4, "{labels:?}");
}

#[test]
fn items_beyond_limits_are_counted_not_shown() {
    let mut drill = parse_report(PASSED_REPORT_JSON);
    drill.timeline = (0..620)
        .map(|n| DrillStep { since_first_fault_ms: n, kind: "note".into(), ..DrillStep::default() })
        .collect();
    drill.flows = vec![DrillFlow::default(); 130];
    drill.checks = vec![DrillCheck::default(); 107];
    let page = html_report(&drill);
    assert_eq!(count_matches(&page, "<tr>"), 500 + 100 + 100 + 4, "rows, and the heads of four tables");
    for page in [page, terminal_report(&drill), markdown_report(&drill)] {
        assert!(page.contains("120 more steps are in the JSON report"), "{page}");
        assert!(page.contains("7 more checks are in the JSON report"), "{page}");
    }
    drill.summary = "~".repeat(5000);
    assert_eq!(count_matches(&terminal_report(&drill), "~"), 2000);
}

/// Replaces each string with `x`, unless it consists only of lowercase letters and underscores.
fn replace_hostile_strings(value: &mut Value) {
    match value {
        Value::String(text) if !text.chars().all(|c| c.is_ascii_lowercase() || c == '_') => {
            *text = "x".into()
        }
        Value::Array(values) => values.iter_mut().for_each(replace_hostile_strings),
        Value::Object(values) => values.values_mut().for_each(replace_hostile_strings),
        _ => {}
    }
}

#[test]
fn names_are_escaped_in_every_format() {
    let hostile = parse_report(HOSTILE_REPORT_JSON);
    let mut value = serde_json::from_str(HOSTILE_REPORT_JSON).unwrap();
    replace_hostile_strings(&mut value);
    let harmless: DrillReport = serde_json::from_value(value).unwrap();

    // Names must not add angle brackets or quotes to the page. Fails if `escape_xml_special_chars` leaves one of these
    // characters unescaped.
    let markup_chars = |page: String| page.chars().filter(|c| "<>\"'".contains(*c)).collect::<String>();
    assert_eq!(markup_chars(html_report(&hostile)), markup_chars(html_report(&harmless)));
    assert_eq!(
        markup_chars(junit_report(from_ref(&hostile))),
        markup_chars(junit_report(from_ref(&harmless)))
    );

    // The output must not contain invisible characters, terminal control codes or characters that XML
    // forbids.
    let steps: String = hostile.timeline.iter().map(progress_line).collect();
    for page in [
        terminal_report(&hostile),
        markdown_report(&hostile),
        html_report(&hostile),
        junit_report(from_ref(&hostile)),
        steps,
    ] {
        let is_invisible = |c: &char| *c != '\n' && escape_invisible(&c.to_string()) != c.to_string();
        assert_eq!(page.chars().find(is_invisible), None, "{page}");
        assert!(page.contains("\\u{202e}"), "made visible, not removed: {page}");
    }

    // Each table row must have as many cells as the header.
    let cell_counts = |page: String| {
        let rows = page.lines().filter(|line| line.starts_with('|'));
        rows.map(|row| row.replace("\\|", "").matches('|').count()).collect::<Vec<_>>()
    };
    assert_eq!(cell_counts(markdown_report(&hostile)), cell_counts(markdown_report(&harmless)));
}

#[test]
fn durations_use_most_readable_unit() {
    let spans = [0.0, 3.24, 104.4, 2915.0, 52_000.0, 62_000.0, 1e300].map(super::text::format_duration_ms);
    assert_eq!(spans, ["0 ms", "3.2 ms", "104 ms", "2.92 s", "52.0 s", "1m02s", "213503982334601d07h"]);
    let drill = DrillReport {
        traffic_gaps_ms: Some(GapDistribution { p50: 88.0, p99: 104.0, max: 1200.0 }),
        ..parse_report(PASSED_REPORT_JSON)
    };
    assert!(terminal_report(&drill).contains("p50 88 ms, p99 104 ms, max 1.20 s"));
}
