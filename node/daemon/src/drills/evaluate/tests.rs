//! Tests the verdict and the timeline of a drill.

use super::cluster::UNKNOWN_END_CAUSE;
use super::*;
use crate::drills::cluster_state::tests::healthy_cluster;
use crate::drills::plan::TakeoverExpectation;
use std::collections::BTreeMap;
use tidegate_api::{EventKind, GapDistribution, ProbeFlow};

const TAKEOVER_EXPECTATIONS: DrillExpectations = DrillExpectations {
    takeover: TakeoverExpectation::Required,
    traffic_gap_ms_max: 500,
    new_connection_outage_ms_max: 2_000,
    new_connection_hazard: None,
    requires_zero_loss: false,
    requires_aggressive_ageing: false,
};

fn probe_report(gap_max_ms: f64, resets: u64, denied_seen: u64) -> ProbeReport {
    let flow = ProbeFlow {
        protocol_and_endpoints: "tcp a > b".into(),
        longest_reply_gap_ms: gap_max_ms,
        resets,
        ..ProbeFlow::default()
    };
    ProbeReport {
        flows: vec![flow],
        denied_probes_sent: 10,
        denied_probes_leaked: denied_seen,
        ..ProbeReport::default()
    }
}

fn takeover_event(node: &str) -> EventInfo {
    EventInfo {
        node: node.into(),
        kind: EventKind::Group,
        event_type: "taken".into(),
        took_ms: Some(120),
        redundancy_group: Some(1),
        ..EventInfo::default()
    }
}

fn passing_measurements() -> DrillMeasurements {
    DrillMeasurements {
        snapshot_before: healthy_cluster(),
        snapshot_after: healthy_cluster(),
        events: vec![takeover_event("b")],
        recovery_ms: Some(900),
        sessions_match_across_nodes: Some(Ok(true)),
        probe_reports_before_and_after: Some((probe_report(9_000.0, 3, 0), Ok(probe_report(210.0, 3, 0)))),
        ..DrillMeasurements::default()
    }
}

fn evaluated_report(expectations: &DrillExpectations, measurements: &DrillMeasurements) -> DrillReport {
    let mut report = DrillReport { target_nodes: vec!["a".into()], ..DrillReport::default() };
    evaluate_drill(&mut report, expectations, measurements);
    report
}

#[test]
fn each_violated_expectation_fails_the_drill() {
    // Each case violates one expectation, and exactly the corresponding check must fail.
    let report = evaluated_report(&TAKEOVER_EXPECTATIONS, &passing_measurements());
    assert_eq!(report.verdict, DrillVerdict::Passed, "{}", report.summary);
    assert_eq!(report.traffic_gaps_ms, Some(GapDistribution { p50: 210.0, p99: 210.0, max: 210.0 }));
    type Violation = fn(&mut DrillMeasurements);
    let violations: [(&str, Violation); 14] = [
        ("new connections", |it| {
            let new_connections =
                Some(ProbeNewConnections { succeeded: 50, failed: 9, outage_max_ms: 2_001.0 });
            it.probe_reports_before_and_after.as_mut().unwrap().1 =
                Ok(ProbeReport { new_connections, ..probe_report(0.0, 3, 0) })
        }),
        ("steps", |it| it.step_errors.push("no answer".into())),
        ("cluster whole", |it| it.recovery_ms = Some(10_001)),
        ("cluster whole", |it| it.recovery_ms = None),
        ("policy", |it| it.applied_policy_revision_and_hash = Some((5, "cc".into()))),
        ("policy", |it| it.snapshot_after.members[1].status.policy_sha256 = Some("cc".into())),
        ("virtual addresses", |it| it.events.clear()),
        ("virtual addresses", |it| it.snapshot_after.members[0].active_groups.clear()),
        ("session tables", |it| it.snapshot_after.members[0].table_full_packets = 1),
        ("sessions", |it| {
            it.sessions.lost =
                vec![tidegate_api::LostSessions { cause: UNKNOWN_END_CAUSE.into(), sessions: 1 }]
        }),
        ("copies of sessions", |it| it.sessions_match_across_nodes = Some(Ok(false))),
        ("connections", |it| {
            it.probe_reports_before_and_after.as_mut().unwrap().1 = Ok(probe_report(0.0, 4, 0))
        }),
        ("gaps", |it| it.probe_reports_before_and_after.as_mut().unwrap().1 = Ok(probe_report(501.0, 3, 0))),
        ("denied traffic", |it| {
            it.probe_reports_before_and_after.as_mut().unwrap().1 = Ok(probe_report(0.0, 3, 1))
        }),
    ];
    for (name, violate) in violations {
        let mut measurements = passing_measurements();
        violate(&mut measurements);
        let report = evaluated_report(&TAKEOVER_EXPECTATIONS, &measurements);
        let failed: Vec<&str> = report
            .checks
            .iter()
            .filter(|it| it.verdict == DrillVerdict::Failed)
            .map(|it| &*it.name)
            .collect();
        assert_eq!((report.verdict, failed), (DrillVerdict::Failed, vec![name]));
    }
    let no_takeover = DrillExpectations { takeover: TakeoverExpectation::Forbidden, ..TAKEOVER_EXPECTATIONS };
    assert_eq!(evaluated_report(&no_takeover, &passing_measurements()).verdict, DrillVerdict::Failed);
    let with_ageing = DrillExpectations { requires_aggressive_ageing: true, ..TAKEOVER_EXPECTATIONS };
    assert_eq!(evaluated_report(&with_ageing, &passing_measurements()).verdict, DrillVerdict::Failed);
}

#[test]
fn takeovers_are_evaluated_for_each_group() {
    // Fails if a preemption fails a drill, or if the busiest node of an active/active pair cannot take over.
    use TakeoverExpectation::{Forbidden, Required};
    let mut measurements = passing_measurements();
    measurements.snapshot_before.members[1].active_groups = vec![3];
    for (takeover, group, cause, verdict) in [
        (Required, 3, "holder_down", DrillVerdict::Passed),
        (Required, 1, "resumed", DrillVerdict::Failed),
        (Forbidden, 3, "priority", DrillVerdict::Passed),
        (Forbidden, 3, "monitors", DrillVerdict::Failed),
    ] {
        measurements.events = vec![EventInfo {
            redundancy_group: Some(group),
            cause: Some(cause.into()),
            ..takeover_event("a")
        }];
        let expectations = DrillExpectations { takeover, ..TAKEOVER_EXPECTATIONS };
        assert_eq!(evaluated_report(&expectations, &measurements).verdict, verdict, "{cause}");
    }
}

#[test]
fn failed_step_is_reported_on_one_line() {
    let refusal: &str = "b is not ready\n  help: set\n    allow = []";
    let report = evaluated_report(
        &TAKEOVER_EXPECTATIONS,
        &DrillMeasurements { step_errors: vec![refusal.into()], ..passing_measurements() },
    );
    assert_eq!(report.checks[0].name, "steps");
    assert_eq!(
        report.summary,
        "drill steps: expected no errors, found an error: b is not ready; help: set allow = []"
    );
}

#[test]
fn stall_excuses_only_timing_failures() {
    let mut measurements = DrillMeasurements { longest_coordinator_stall_ms: 400, ..passing_measurements() };
    measurements.probe_reports_before_and_after.as_mut().unwrap().1 = Ok(probe_report(1_700.0, 3, 0));
    assert_eq!(evaluated_report(&TAKEOVER_EXPECTATIONS, &measurements).verdict, DrillVerdict::Inconclusive);
    measurements.probe_reports_before_and_after.as_mut().unwrap().1 = Ok(probe_report(1_701.0, 3, 0));
    assert_eq!(evaluated_report(&TAKEOVER_EXPECTATIONS, &measurements).verdict, DrillVerdict::Failed);
    measurements.probe_reports_before_and_after.as_mut().unwrap().1 = Ok(probe_report(5_000.0, 4, 0));
    assert_eq!(evaluated_report(&TAKEOVER_EXPECTATIONS, &measurements).verdict, DrillVerdict::Failed);
}

#[test]
fn missing_sessions_are_counted_by_cause() {
    let ids = |all: &[&str]| all.iter().map(|id| (*id).to_owned()).collect::<Vec<_>>();
    let end_causes = BTreeMap::from([("2".to_owned(), "closed".to_owned())]);
    let found =
        compare_sessions(&ids(&["1", "2", "3"]), &ids(&["1", "9"]).into_iter().collect(), &end_causes);
    let lost = |cause: &str| tidegate_api::LostSessions { cause: cause.to_owned(), sessions: 1 };
    assert_eq!(
        found,
        DrillSessions {
            sampled_before_drill: 3,
            survived: 1,
            lost: vec![lost("closed"), lost(UNKNOWN_END_CAUSE)]
        }
    );
}

#[test]
fn first_packet_step_follows_longest_gap() {
    let flow = |gap_max_ms, gap_max_end_ms| ProbeFlow {
        longest_reply_gap_ms: gap_max_ms,
        longest_gap_ended_at_ms: gap_max_end_ms,
        ..ProbeFlow::default()
    };
    let flows = vec![flow(300.0, 5_400), flow(420.0, 5_500)];
    let probe = ProbeReport { send_interval_ms: 20.0, flows, ..ProbeReport::default() };
    assert_eq!(traffic_resumed_step(&probe, 5_000, false).unwrap().since_first_fault_ms, 500);
    let quiet = ProbeReport { flows: vec![flow(45.0, 5_400)], ..probe };
    assert_eq!(traffic_resumed_step(&quiet, 5_000, true), None);
    let brief = ProbeReport { flows: vec![flow(78.0, 5_400)], ..quiet };
    assert_eq!(traffic_resumed_step(&brief, 5_000, false), None);
    assert!(traffic_resumed_step(&brief, 5_000, true).is_some());
}

#[test]
fn timeline_marks_first_detection_and_takeover() {
    let down = EventInfo {
        kind: EventKind::Node,
        event_type: "down".into(),
        peer: Some("a".into()),
        ..takeover_event("b")
    };
    let events = [
        EventInfo { at_unix_ms: 1_100, ..down.clone() },
        EventInfo { at_unix_ms: 1_130, ..takeover_event("b") },
        EventInfo { at_unix_ms: 1_140, ..down },
        EventInfo { kind: EventKind::Drill, ..takeover_event("a") },
    ];
    let steps = timeline_steps(&events, 1_000, &["a".to_owned()]);
    let seen: Vec<(i64, &str)> = steps.iter().map(|step| (step.since_first_fault_ms, &*step.kind)).collect();
    assert_eq!(seen, [(100, "detect"), (130, "decide"), (140, "note")]);
}
