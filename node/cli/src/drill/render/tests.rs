//! Checks the content of each report format, and that untrusted names cannot corrupt the output.

use super::text::visible;
use super::*;
use serde_json::Value;
use std::slice::from_ref;
use tidegate_api::{
    DrillCheck, DrillFlow, DrillInfo, DrillList, DrillPlan, DrillReport, DrillSessions, DrillStep,
    DrillVerdict, Gaps, LostSessions,
};

const PASSED: &str = include_str!("samples/kill-active-passed.json");
const FAILED: &str = include_str!("samples/sync-cut-failed.json");
const INCONCLUSIVE: &str = include_str!("samples/freeze-active-inconclusive.json");
/// A report whose names are markup, escape sequences or bidirectional marks, and whose numbers have their
/// maximum values.
const HOSTILE: &str = include_str!("samples/hostile.json");

fn report(json: &str) -> DrillReport {
    serde_json::from_str(json).expect("the sample is a report")
}

/// Returns the first line that contains `text`.
fn line<'a>(page: &'a str, text: &str) -> &'a str {
    page.lines().find(|line| line.contains(text)).unwrap_or_else(|| panic!("no line has {text:?}:\n{page}"))
}

fn count(page: &str, text: &str) -> usize {
    page.matches(text).count()
}

#[test]
fn a_terminal_shows_verdict_first_and_failed_checks_loudly() {
    // Fails if failed checks are not sorted first, or look the same as passed checks.
    let page = terminal(&report(FAILED));
    assert!(page.starts_with("FAILED: drill sync-cut\nsession replicas: expected"), "{page}");
    let checks = page.split_once("Checks: 1 of 5 failed\n").expect("checks come last").1;
    assert!(checks.starts_with("  FAILED   session replicas\n"), "{checks}");
    assert!(line(checks, "differences").trim_start().starts_with("found "), "{checks}");
    assert!(checks.contains("\n  unclear  cluster recovery\n"), "{checks}");
    assert_eq!(count(&page, "FAILED"), 2);
    assert!(line(&page, "30.002").contains("restore       fw-a  removed all injected faults"), "{page}");
    assert!(page.contains("0 of 5210 lost; 5196 kept, 14 ended (11 closed, 3 timed out)"), "{page}");
}

#[test]
fn a_terminal_of_80_columns_is_wide_enough() {
    // Fails if `wrapped` does not break long lines.
    for sample in [PASSED, FAILED, INCONCLUSIVE] {
        for line in terminal(&report(sample)).lines() {
            assert!(line.chars().count() <= 80, "{line}");
        }
    }
}

#[test]
fn only_unexplained_sessions_count_as_lost() {
    let with_ended = |cause: &str| {
        let lost: Vec<LostSessions> = vec![LostSessions { cause: cause.into(), sessions: 1200 }];
        DrillReport { sessions: DrillSessions { before: 1200, kept: 0, lost }, ..report(PASSED) }
    };
    for format in [terminal, markdown, html] {
        let page: String = format(&with_ended("aged"));
        assert!(page.contains("0 of 1200 lost; 0 kept, 1200 ended (1200 timed out)"), "{page}");
        assert!(!page.contains("1200 of 1200 lost"), "{page}");
        let page: String = format(&with_ended("unknown"));
        assert!(page.contains("1200 of 1200 lost; 0 kept") && !page.contains("1200 ended"), "{page}");
    }
}

#[test]
fn list_groups_reasons_below_the_table() {
    let drill = |name: &str, problem: Option<&str>| DrillInfo {
        name: name.into(),
        problem: problem.map(str::to_owned),
        ..DrillInfo::default()
    };
    let refusal: Option<&str> = Some("no witness\n  help: add one");
    let page: String =
        list(&DrillList { drills: vec![drill("one", None), drill("two", refusal), drill("three", refusal)] });
    assert!(line(&page, "one").ends_with(" yes") && line(&page, "two").ends_with(" no"), "{page}");
    assert!(page.ends_with("\n\nCannot run two, three:\n  no witness\n"), "{page}");
}

#[test]
fn plan_fits_in_80_columns() {
    let long: String = "word ".repeat(40);
    let page: String = plan(&DrillPlan { does: long.clone(), warning: Some(long), ..DrillPlan::default() });
    assert_eq!(count(&page, "word"), 80);
    assert!(page.lines().all(|line| line.len() <= 80), "{page}");
}

#[test]
fn a_step_is_one_line_whatever_its_text() {
    let step = DrillStep { at_ms: 104, what: "first_packet".into(), node: None, text: "a\nb".into() };
    assert_eq!(progress(&step), "   +0.104  first packet  a\\nb");
    let step =
        DrillStep { at_ms: -1010, what: "ready".into(), node: Some("fw-a".into()), text: "in sync".into() };
    assert_eq!(progress(&step), "   -1.010  ready         fw-a  in sync");
}

#[test]
fn the_worst_flows_are_shown_first() {
    // A broken flow ranks above a flow with a longer gap.
    let mut drill = report(PASSED);
    drill.flows.last_mut().unwrap().resets = 1;
    let broken = drill.flows.last().unwrap().flow.clone();
    for page in [terminal(&drill), markdown(&drill)] {
        let first = page.lines().find(|line| line.contains("172.28.0.10") && line.contains(" ms")).unwrap();
        assert!(first.contains(&broken), "{page}");
    }
}

#[test]
fn missing_parts_are_named() {
    // A running drill must not look like a finished drill that measured nothing.
    let over = DrillReport { verdict: DrillVerdict::Stopped, ..report(INCONCLUSIVE) };
    let running = DrillReport { verdict: DrillVerdict::Running, checks: vec![], ..over.clone() };
    for format in [terminal, markdown, html] {
        assert!(format(&over).contains("the drill ran without"), "{}", format(&over));
        assert!(format(&over).contains("none were tracked"));
        assert!(!format(&running).contains("the drill ran without"), "{}", format(&running));
        assert!(format(&running).contains("not evaluated yet"));
    }
    // Sessions were counted before the drill, but the node that would recount them did not return.
    let mut lost = report(PASSED);
    lost.sessions.kept = 0;
    assert!(terminal(&lost).contains("1240 before the drill; survival unknown"));
    // A report with only a verdict must not contain empty tables or an empty chart.
    let empty = DrillReport { verdict: DrillVerdict::Stopped, ..DrillReport::default() };
    assert_eq!(count(&html(&empty), "<table>") + count(&html(&empty), "<svg"), 0);
    assert!(junit(from_ref(&empty)).contains("<skipped message=\"stopped\"/>"));
    for format in [terminal, markdown, html] {
        assert!(format(&empty).to_lowercase().contains("no events"), "{}", format(&empty));
    }
}

#[test]
fn junit_counts_what_failed_and_what_tells_nothing() {
    let stopped = DrillReport { verdict: DrillVerdict::Stopped, id: "2".into(), ..report(PASSED) };
    let page = junit(&[report(PASSED), report(FAILED), report(INCONCLUSIVE), stopped]);
    let suite = line(&page, "<testsuite ");
    for fact in [
        "tests=\"4\"",
        "failures=\"1\"",
        "skipped=\"2\"",
        "time=\"113.250\"",
        "timestamp=\"2026-03-21T10:15:30\"",
    ] {
        assert!(suite.contains(fact), "{fact}: {suite}");
    }
    let failure = line(&page, "<failure ");
    assert!(failure.contains("name=\"sync-cut\" time=\"64.410\""), "{failure}");
    assert!(failure.ends_with("found differences; run `tidegate session verify`"), "{failure}");
    assert!(line(&page, "name=\"freeze-active\"").contains("<skipped message=\"inconclusive: cluster"));
    // A CI system would merge two test cases with the same name.
    assert!(page.contains("name=\"kill-active (7f3a91c2)\"") && page.contains("name=\"kill-active (2)\""));
}

#[test]
fn a_short_takeover_in_a_long_drill_has_a_picture_of_its_own() {
    // On a 60 s axis, 104 ms would be a single dot, so the takeover needs a second chart with its own axis.
    let page = html(&report(FAILED));
    assert_eq!(count(&page, "<svg"), 2);
    let (near, whole) = page.split_once("</svg>").unwrap();
    assert!(near.contains(">100 ms</text>") && whole.contains(">60 s</text>"), "{page}");
    // In a drill of 0.2 s, the same takeover needs no second chart.
    let mut short = report(FAILED);
    short.timeline.retain(|step| step.at_ms < 200);
    assert_eq!(count(&html(&short), "<svg"), 1);
}

#[test]
fn labels_of_the_picture_never_meet() {
    // With 400 events within 4 ms, each kind of event gets one row, and each row gets one label.
    let mut drill = report(PASSED);
    let event = |n: i64| DrillStep { at_ms: 100 + n % 4, ..drill.timeline[3 + n as usize % 4].clone() };
    drill.timeline = (0..400).map(event).collect();
    let page = html(&drill);
    let mut labels: Vec<_> =
        page.match_indices("<text x=\"-112\"").map(|(at, _)| &page[at..at + 24]).collect();
    assert_eq!(labels.len(), 4, "detect, decide, first packet, gaps: {labels:?}");
    labels.dedup();
    assert_eq!(labels.len(), 4, "{labels:?}");
}

#[test]
fn more_than_the_limits_is_counted_not_shown() {
    let mut drill = report(PASSED);
    drill.timeline =
        (0..620).map(|n| DrillStep { at_ms: n, what: "note".into(), ..DrillStep::default() }).collect();
    drill.flows = vec![DrillFlow::default(); 130];
    drill.checks = vec![DrillCheck::default(); 107];
    let page = html(&drill);
    assert_eq!(count(&page, "<tr>"), 500 + 100 + 100 + 4, "rows, and the heads of four tables");
    for page in [page, terminal(&drill), markdown(&drill)] {
        assert!(page.contains("120 more steps are in the JSON report"), "{page}");
        assert!(page.contains("7 more checks are in the JSON report"), "{page}");
    }
    drill.summary = "~".repeat(5000);
    assert_eq!(count(&terminal(&drill), "~"), 2000);
}

/// Replaces each string with `x`, unless it consists only of lowercase letters and underscores.
fn harmless(value: &mut Value) {
    match value {
        Value::String(text) if !text.chars().all(|c| c.is_ascii_lowercase() || c == '_') => {
            *text = "x".into()
        }
        Value::Array(values) => values.iter_mut().for_each(harmless),
        Value::Object(values) => values.values_mut().for_each(harmless),
        _ => {}
    }
}

#[test]
fn names_stay_text_in_every_format() {
    let hostile = report(HOSTILE);
    let mut value = serde_json::from_str(HOSTILE).unwrap();
    harmless(&mut value);
    let harmless: DrillReport = serde_json::from_value(value).unwrap();

    // Names must not add angle brackets or quotes to the page. Fails if `markup` leaves one of these
    // characters unescaped.
    let signs = |page: String| page.chars().filter(|c| "<>\"'".contains(*c)).collect::<String>();
    assert_eq!(signs(html(&hostile)), signs(html(&harmless)));
    assert_eq!(signs(junit(from_ref(&hostile))), signs(junit(from_ref(&harmless))));

    // The output must not contain invisible characters, terminal control codes or characters that XML
    // forbids.
    let steps: String = hostile.timeline.iter().map(progress).collect();
    for page in [terminal(&hostile), markdown(&hostile), html(&hostile), junit(from_ref(&hostile)), steps] {
        let hidden = |c: &char| *c != '\n' && visible(&c.to_string()) != c.to_string();
        assert_eq!(page.chars().find(hidden), None, "{page}");
        assert!(page.contains("\\u{202e}"), "made visible, not removed: {page}");
    }

    // Each table row must have as many cells as the header.
    let cells = |page: String| {
        let rows = page.lines().filter(|line| line.starts_with('|'));
        rows.map(|row| row.replace("\\|", "").matches('|').count()).collect::<Vec<_>>()
    };
    assert_eq!(cells(markdown(&hostile)), cells(markdown(&harmless)));
}

#[test]
fn times_have_the_unit_that_reads_best() {
    let spans = [0.0, 3.24, 104.4, 2915.0, 62_000.0, 1e300].map(super::text::span);
    assert_eq!(spans, ["0 ms", "3.2 ms", "104 ms", "2.92 s", "62.0 s", "over a day"]);
    let drill = DrillReport { gaps_ms: Some(Gaps { p50: 88.0, p99: 104.0, max: 1200.0 }), ..report(PASSED) };
    assert!(terminal(&drill).contains("p50 88 ms, p99 104 ms, max 1.20 s"));
}
