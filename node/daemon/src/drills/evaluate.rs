//! Evaluates a drill's measurements and produces its verdict.

use super::cluster_state::ClusterSnapshot;
use super::flood::{self, FloodResult};
use super::plan::{DrillExpectations, TakeoverExpectation};
use std::collections::BTreeMap;
use tidegate_api::EventKind;
use tidegate_api::format_count;
use tidegate_api::{
    DrillCheck, DrillFlow, DrillReport, DrillSessions, DrillStep, DrillVerdict, EventInfo, GapDistribution,
    ProbeFlow, ProbeNewConnections, ProbeReport,
};
use tidegate_sync::groups::ClaimReason;

/// Time within which the cluster must be healthy again after the last fault.
pub(crate) const RECOVERY_TIMEOUT_S: u64 = 10;
/// If the drill's coordinator or the traffic probe stalls for longer than this, a failed timing check can be
/// inconclusive.
const TOLERATED_MEASUREMENT_STALL_MS: u64 = 250;
/// Maximum number of flows in a report.
const REPORT_FLOWS_MAX: usize = 100;

/// Observations that the coordinator made during a drill.
#[derive(Clone, Debug, Default)]
pub(crate) struct DrillMeasurements {
    pub(crate) snapshot_before: ClusterSnapshot,
    pub(crate) snapshot_after: ClusterSnapshot,
    /// Events that the nodes recorded since the first fault.
    pub(crate) events: Vec<EventInfo>,
    /// The coordinator's longest delay in waking up from a timer.
    pub(crate) longest_coordinator_stall_ms: u64,
    /// Time from the end of the last fault until the cluster was healthy. `None` if it did not recover in
    /// time.
    pub(crate) recovery_ms: Option<u64>,
    /// Whether all nodes have the same sessions, or an error if that could not be verified.
    pub(crate) sessions_match_across_nodes: Option<Result<bool, String>>,
    pub(crate) sessions: DrillSessions,
    /// The probe's reports from before the first fault and from the end of the drill. The second is an error
    /// if the probe did not answer.
    pub(crate) probe_reports_before_and_after: Option<(ProbeReport, Result<ProbeReport, String>)>,
    /// Revision number and SHA-256 of a policy that the cluster acknowledged during the drill.
    pub(crate) applied_policy_revision_and_hash: Option<(u32, String)>,
    /// The result of a flood drill. `None` for other drills, or if aggressive ageing did not start and stop
    /// on all nodes.
    pub(crate) flood_result: Option<FloodResult>,
    /// Error messages of the steps that failed.
    pub(crate) step_errors: Vec<String>,
}

impl DrillMeasurements {
    /// Returns the probe's short connections during the drill, unless it opens none.
    fn new_connections(&self) -> Option<ProbeNewConnections> {
        let (before, after) = self.probe_reports_before_and_after.as_ref()?;
        let (before, after) =
            (before.new_connections.unwrap_or_default(), after.as_ref().ok()?.new_connections?);
        Some(ProbeNewConnections {
            succeeded: after.succeeded.saturating_sub(before.succeeded),
            failed: after.failed.saturating_sub(before.failed),
            ..after
        })
    }
}

/// Fills in the report's checks, flows, sessions and verdict.
pub(crate) fn evaluate_drill(
    report: &mut DrillReport,
    expectations: &DrillExpectations,
    measurements: &DrillMeasurements,
) {
    let mut checks = Vec::new();
    checks.extend(
        measurements.step_errors.iter().map(|message| {
            new_drill_check("steps", false, "no errors", format_error_as_check_result(message))
        }),
    );
    checks.push(check_recovery(measurements));
    checks.push(check_policy_enforced(measurements));
    checks.extend(check_active_node(expectations, measurements));
    checks.push(check_session_tables(measurements));
    checks.push(check_lost_sessions(measurements));
    checks.extend(check_session_replicas_match(measurements));
    checks.extend(check_ageing(expectations, measurements));
    if let Some((before, after)) = &measurements.probe_reports_before_and_after {
        match after {
            Ok(after) => {
                report.flows = flow_results(before, after);
                report.traffic_gaps_ms = Some(gap_percentiles(&report.flows));
                checks.extend(check_traffic(expectations, before, after, &report.flows));
                checks
                    .extend(measurements.new_connections().map(|it| check_new_connections(expectations, it)));
            }
            Err(message) => {
                let check = new_drill_check(
                    "probe",
                    false,
                    "a report from the probe",
                    format_error_as_check_result(message),
                );
                checks.push(DrillCheck { verdict: DrillVerdict::Inconclusive, ..check });
            }
        }
    }
    let stall_ms = match &measurements.probe_reports_before_and_after {
        Some((_, Ok(probe))) => {
            measurements.longest_coordinator_stall_ms.max(probe.longest_probe_stall_ms as u64)
        }
        _ => measurements.longest_coordinator_stall_ms,
    };
    // A timing failure that a slow machine can explain is inconclusive. A slow machine never excuses lost
    // sessions or corrupted bytes.
    if stall_ms > TOLERATED_MEASUREMENT_STALL_MS {
        let is_excused = |check: &&mut DrillCheck| {
            check.verdict == DrillVerdict::Failed
                && match &*check.name {
                    TRAFFIC_GAP_CHECK_NAME => {
                        stall_explains_traffic_gap(stall_ms, expectations, &report.flows)
                    }
                    NEW_CONNECTIONS_CHECK_NAME => measurements.new_connections().is_some_and(|it| {
                        it.outage_max_ms as u64 <= expectations.new_connection_outage_ms_max + stall_ms
                    }),
                    name => is_timing_check(name),
                }
        };
        for check in checks.iter_mut().filter(is_excused) {
            check.verdict = DrillVerdict::Inconclusive;
            check.found += &format!(
                "; this result is unreliable, because a node or the traffic probe stalled for {stall_ms} \
                 ms. Run the drill again"
            );
        }
    }
    report.sessions = measurements.sessions.clone();
    report.ageing = measurements
        .flood_result
        .as_ref()
        .map(|result| flood::ageing_summary(&measurements.snapshot_before, result));
    report.checks = checks;
    let first_with_verdict = |verdict| report.checks.iter().find(|check| check.verdict == verdict);
    (report.verdict, report.summary) =
        match (first_with_verdict(DrillVerdict::Failed), first_with_verdict(DrillVerdict::Inconclusive)) {
            (Some(check), _) => (DrillVerdict::Failed, describe_check(check)),
            (None, Some(check)) => (DrillVerdict::Inconclusive, describe_check(check)),
            (None, None) => (DrillVerdict::Passed, success_summary(report)),
        };
}

fn describe_check(check: &DrillCheck) -> String {
    format!("{}: expected {}, found {}", check.display_name(), check.expected, check.found)
}

fn success_summary(report: &DrillReport) -> String {
    match &report.traffic_gaps_ms {
        Some(gaps) => format!("all checks passed; the longest traffic gap was {:.0} ms", gaps.max),
        None => "all checks passed".to_owned(),
    }
}

fn is_timing_check(name: &str) -> bool {
    matches!(name, "cluster whole" | "virtual addresses" | "datagrams" | "ageing")
}

/// Name of the check for the longest traffic gap.
const TRAFFIC_GAP_CHECK_NAME: &str = "gaps";
const NEW_CONNECTIONS_CHECK_NAME: &str = "new connections";

/// Returns true if a stall of `stall_ms` can explain why the longest gap exceeds its limit. After an outage,
/// TCP backoff can delay the next retransmission by up to twice the length of the outage.
fn stall_explains_traffic_gap(stall_ms: u64, expectations: &DrillExpectations, flows: &[DrillFlow]) -> bool {
    let longest = flows.first().map_or(0.0, |flow| flow.longest_traffic_gap_ms);
    longest <= (expectations.traffic_gap_ms_max + 3 * stall_ms) as f64
}

fn new_drill_check(
    name: &str,
    has_passed: bool,
    expected: impl Into<String>,
    found: impl Into<String>,
) -> DrillCheck {
    let verdict = if has_passed { DrillVerdict::Passed } else { DrillVerdict::Failed };
    DrillCheck { name: name.to_owned(), verdict, expected: expected.into(), found: join_lines(&found.into()) }
}

/// Describes an error as the result of a check.
fn format_error_as_check_result(message: &str) -> String {
    format!("an error: {message}")
}

/// Joins the lines of a message, such as an error and its `help:` hint, because a drill report would show
/// line breaks as escape sequences.
pub(crate) fn join_lines(message: &str) -> String {
    message.replace("\n  help:", "; help:").split_whitespace().collect::<Vec<&str>>().join(" ")
}

fn check_recovery(measurements: &DrillMeasurements) -> DrillCheck {
    let expected = format!("a healthy cluster within {RECOVERY_TIMEOUT_S} s");
    match measurements.recovery_ms {
        Some(ms) => new_drill_check(
            "cluster whole",
            ms <= RECOVERY_TIMEOUT_S * 1_000,
            expected,
            format!("a healthy cluster after {:.1} s", ms as f64 / 1e3),
        ),
        None => {
            let mut found: Vec<String> = vec!["no recovery".to_owned()];
            found.extend(measurements.snapshot_after.health_problems());
            new_drill_check("cluster whole", false, expected, found.join("; "))
        }
    }
}

/// Checks that every forwarding node that answered enforces the expected policy revision or a later one. The
/// expected revision is the one that the drill applied, or else the newest that was active before the drill.
fn check_policy_enforced(measurements: &DrillMeasurements) -> DrillCheck {
    let newest_policy = |snapshot: &ClusterSnapshot| {
        let active_policy = |node: &tidegate_api::DrillNodeState| {
            Some((node.status.policy_revision?, node.status.policy_sha256.clone()?))
        };
        snapshot.forwarding_nodes().filter_map(active_policy).max()
    };
    let Some((revision, sha256)) = measurements
        .applied_policy_revision_and_hash
        .clone()
        .or_else(|| newest_policy(&measurements.snapshot_before))
    else {
        return new_drill_check("policy", true, "no policy", "no policy");
    };
    let has_policy = |node: &&tidegate_api::DrillNodeState| {
        // A later revision may have a different text, so its hash is not compared.
        let active_revision = node.status.policy_revision.unwrap_or(0);
        active_revision > revision
            || active_revision == revision && node.status.policy_sha256.as_ref() == Some(&sha256)
    };
    let outdated_nodes: Vec<&str> = measurements
        .snapshot_after
        .forwarding_nodes()
        .filter(|node| !has_policy(node))
        .map(|node| &*node.status.node)
        .collect();
    let expected: String = format!("revision {revision} active on all nodes");
    let found = match outdated_nodes.is_empty() {
        true => expected.clone(),
        false => format!("a different policy on {}", outdated_nodes.join(", ")),
    };
    new_drill_check("policy", outdated_nodes.is_empty(), expected, found)
}

fn check_active_node(
    expectations: &DrillExpectations,
    measurements: &DrillMeasurements,
) -> Option<DrillCheck> {
    let before: &ClusterSnapshot = &measurements.snapshot_before;
    before.active_node()?;
    let takeovers: Vec<&EventInfo> = measurements
        .events
        .iter()
        .filter(|event| event.kind == EventKind::Group && event.event_type == "taken")
        .collect();
    let takeover_by_other = takeovers.iter().find(|event| {
        event.redundancy_group.and_then(|group| before.active_node_of(group)) != Some(&event.node)
    });
    // A preemption that was pending changes which nodes the drill's fault affects.
    let follows_preemption = |event: &&EventInfo| {
        let first = takeovers.iter().find(|it| it.redundancy_group == event.redundancy_group);
        first.is_some_and(|it| it.cause.as_deref() == Some(ClaimReason::Priority.name()))
    };
    let is_only_preemption: bool = takeovers.iter().all(follows_preemption);
    let has_no_active_node =
        measurements.snapshot_after.members.iter().all(|node| node.active_groups.is_empty());
    if has_no_active_node {
        return Some(new_drill_check("virtual addresses", false, "an active node", "no active node"));
    }
    let expected = match expectations.takeover {
        TakeoverExpectation::Optional => return None,
        TakeoverExpectation::Required => "a takeover by another node",
        TakeoverExpectation::Forbidden => "no takeover",
    };
    let found = match takeovers.last() {
        None => "no takeover".to_owned(),
        Some(_) if is_only_preemption => "a group returning to its preferred node".to_owned(),
        Some(last) => {
            let event = takeover_by_other.unwrap_or(last);
            let vacancy_text =
                event.took_ms.map_or(String::new(), |ms| format!(" (no node was active for {ms} ms)"));
            format!("a takeover by {}{vacancy_text}", event.node)
        }
    };
    let has_passed = if expectations.takeover == TakeoverExpectation::Required {
        takeover_by_other.is_some()
    } else {
        is_only_preemption
    };
    Some(new_drill_check("virtual addresses", has_passed, expected, found))
}

fn check_session_tables(measurements: &DrillMeasurements) -> DrillCheck {
    let table_full_drops = |node: &tidegate_api::DrillNodeState| {
        // A daemon that was restarted in between counts from 0.
        let before = measurements
            .snapshot_before
            .member(&node.status.node)
            .filter(|previous| previous.status.uptime_s <= node.status.uptime_s);
        node.table_full_packets.saturating_sub(before.map_or(0, |previous| previous.table_full_packets))
    };
    let packets: u64 = measurements.snapshot_after.members.iter().map(table_full_drops).sum();
    let drops =
        |count: u64| format!("{} dropped because a session table was full", format_count(count, "packet"));
    new_drill_check("session tables", packets == 0, drops(0), drops(packets))
}

fn check_lost_sessions(measurements: &DrillMeasurements) -> DrillCheck {
    let unknown: u64 = measurements
        .sessions
        .lost
        .iter()
        .filter(|lost| lost.cause == UNKNOWN_END_CAUSE)
        .map(|lost| lost.sessions)
        .sum();
    let found = format!("{unknown} of {} lost", measurements.sessions.sampled_before_drill);
    new_drill_check("sessions", unknown == 0, "none lost", found)
}

/// Cause given to a session that disappeared for no known reason.
pub(crate) const UNKNOWN_END_CAUSE: &str = "unknown";

/// Compares the session IDs from before and after a drill, and counts the missing sessions by cause. `end_causes`
/// maps session IDs to their reported end causes.
pub(crate) fn compare_sessions(
    before: &[String],
    after: &std::collections::BTreeSet<String>,
    end_causes: &BTreeMap<String, String>,
) -> DrillSessions {
    let mut lost: BTreeMap<&str, u64> = BTreeMap::new();
    for id in before.iter().filter(|id| !after.contains(*id)) {
        *lost.entry(end_causes.get(id).map_or(UNKNOWN_END_CAUSE, |cause| cause)).or_default() += 1;
    }
    let lost_total: u64 = lost.values().sum();
    let lost = lost
        .into_iter()
        .map(|(cause, sessions)| tidegate_api::LostSessions { cause: cause.to_owned(), sessions });
    DrillSessions {
        sampled_before_drill: before.len() as u64,
        survived: before.len() as u64 - lost_total,
        lost: lost.collect(),
    }
}

fn check_session_replicas_match(measurements: &DrillMeasurements) -> Option<DrillCheck> {
    let expected = "the same sessions on all nodes";
    Some(match measurements.sessions_match_across_nodes.as_ref()? {
        Ok(true) => new_drill_check("copies of sessions", true, expected, expected),
        Ok(false) => new_drill_check(
            "copies of sessions",
            false,
            expected,
            "differences; run `tidegate session verify`",
        ),
        Err(message) => DrillCheck {
            verdict: DrillVerdict::Inconclusive,
            ..new_drill_check("copies of sessions", false, expected, format_error_as_check_result(message))
        },
    })
}

fn check_ageing(expectations: &DrillExpectations, measurements: &DrillMeasurements) -> Option<DrillCheck> {
    if !expectations.requires_aggressive_ageing {
        let is_start =
            |event: &&EventInfo| event.kind == EventKind::Ageing && event.event_type == "aggressive";
        let starts: usize = measurements.events.iter().filter(is_start).count();
        let found: String = format!("{} of aggressive ageing", format_count(starts as u64, "run"));
        return (starts > 0).then(|| new_drill_check("ageing", false, "normal ageing throughout", found));
    }
    let found: Result<String, String> = match &measurements.flood_result {
        Some(result) => flood::check_flood_aged_out(&measurements.snapshot_before, result),
        None => Err("aggressive ageing unfinished or never started when the drill ended".to_owned()),
    };
    let expected: &str = "aggressive ageing to run once and bring all session tables below the low \
        watermark";
    Some(new_drill_check("ageing", found.is_ok(), expected, found.unwrap_or_else(|message| message)))
}

/// Returns each flow's results for the drill, sorted by longest gap, descending.
fn flow_results(before: &ProbeReport, after: &ProbeReport) -> Vec<DrillFlow> {
    let previous_flows: BTreeMap<&str, &ProbeFlow> =
        before.flows.iter().map(|flow| (&*flow.protocol_and_endpoints, flow)).collect();
    let empty_flow = ProbeFlow::default();
    let mut flows: Vec<DrillFlow> = after
        .flows
        .iter()
        .map(|flow| {
            let previous = previous_flows.get(&*flow.protocol_and_endpoints).copied().unwrap_or(&empty_flow);
            DrillFlow {
                flow: flow.protocol_and_endpoints.clone(),
                longest_traffic_gap_ms: flow.longest_reply_gap_ms.max(flow.since_last_reply_ms),
                lost_datagrams: flow.lost.saturating_sub(previous.lost),
                resets: flow.resets.saturating_sub(previous.resets),
                corrupted_bytes: flow.corrupted_bytes.saturating_sub(previous.corrupted_bytes),
            }
        })
        .collect();
    flows.sort_by(|a, b| {
        b.longest_traffic_gap_ms.total_cmp(&a.longest_traffic_gap_ms).then(a.flow.cmp(&b.flow))
    });
    flows
}

/// Returns the gap percentiles. `flows` must be sorted by longest gap, descending.
fn gap_percentiles(flows: &[DrillFlow]) -> GapDistribution {
    let percentile = |percent: usize| {
        // The percentile is the smallest gap that `percent` percent of the flows do not exceed.
        let longer = flows.len() * (100 - percent) / 100;
        flows.get(longer).map_or(0.0, |flow| flow.longest_traffic_gap_ms)
    };
    GapDistribution { p50: percentile(50), p99: percentile(99), max: percentile(100) }
}

fn check_traffic(
    expectations: &DrillExpectations,
    before: &ProbeReport,
    after: &ProbeReport,
    flows: &[DrillFlow],
) -> Vec<DrillCheck> {
    if flows.is_empty() {
        return vec![new_drill_check("probe", false, "at least one probe flow", "no flows")];
    }
    let sum = |counter: fn(&DrillFlow) -> u64| flows.iter().map(counter).sum::<u64>();
    let (resets, corrupted, lost) =
        (sum(|it| it.resets), sum(|it| it.corrupted_bytes), sum(|it| it.lost_datagrams));
    let gap = flows.first().map_or(0.0, |flow| flow.longest_traffic_gap_ms);
    let limit = expectations.traffic_gap_ms_max;
    let denied = after.denied_probes_leaked.saturating_sub(before.denied_probes_leaked);
    let mut checks = vec![
        new_drill_check("connections", resets == 0, "none broken", format!("{resets} broken")),
        new_drill_check(
            "bytes",
            corrupted == 0,
            "0 corrupted bytes",
            format_count(corrupted, "corrupted byte"),
        ),
        new_drill_check(
            TRAFFIC_GAP_CHECK_NAME,
            gap <= limit as f64,
            format!("at most {limit} ms"),
            format!("{gap:.0} ms"),
        ),
    ];
    if expectations.requires_zero_loss {
        checks.push(new_drill_check("datagrams", lost == 0, "none lost", format!("{lost} lost")));
    }
    if after.denied_probes_sent > 0 {
        let found = format!("{} reaching the server", format_count(denied, "denied attempt"));
        checks.push(new_drill_check(
            "denied traffic",
            denied == 0,
            "0 denied attempts reaching the server",
            found,
        ));
    }
    checks
}

fn check_new_connections(expectations: &DrillExpectations, measured: ProbeNewConnections) -> DrillCheck {
    let ProbeNewConnections { succeeded, failed, outage_max_ms } = measured;
    let limit_ms: u64 = expectations.new_connection_outage_ms_max;
    let has_passed: bool = outage_max_ms <= limit_ms as f64;
    let mut found: String = format!("{outage_max_ms:.0} ms ({failed} of {} failed)", succeeded + failed);
    if !has_passed && let Some(hazard) = expectations.new_connection_hazard {
        found += &format!("; {hazard}");
    }
    new_drill_check(
        NEW_CONNECTIONS_CHECK_NAME,
        has_passed,
        format!("an outage of at most {limit_ms} ms"),
        found,
    )
}

/// Converts the nodes' events to timeline steps, with times relative to `start_unix_ms`.
pub(crate) fn timeline_steps(
    events: &[EventInfo],
    start_unix_ms: u64,
    target_nodes: &[String],
) -> Vec<DrillStep> {
    let (mut detected, mut decided) = (false, false);
    let mut step_kind = |event: &EventInfo| match (&event.kind, &*event.event_type) {
        (EventKind::Node, "down")
            if !detected && event.peer.as_ref().is_some_and(|peer| target_nodes.contains(peer)) =>
        {
            detected = true;
            "detect"
        }
        (EventKind::Group, "taken") if !decided => {
            decided = true;
            "decide"
        }
        _ => "note",
    };
    let is_timeline_event = |event: &&EventInfo| event.kind != EventKind::Drill;
    let step = |event: &EventInfo| DrillStep {
        since_first_fault_ms: event.at_unix_ms as i64 - start_unix_ms as i64,
        kind: step_kind(event).to_owned(),
        node: Some(event.node.clone()),
        text: match event.cause_text() {
            Some(cause) => format!("{} ({cause})", event.text),
            None => event.text.clone(),
        },
    };
    events.iter().filter(is_timeline_event).map(step).collect()
}

/// Returns the timeline step at which the flow with the longest gap resumed. `start_ms` is the time of the
/// first fault on the probe's clock. Returns `None` if that gap is at most three probe intervals long, or
/// ended before the first fault. Without a failover, a gap as short as a tolerated stall is only jitter.
pub(crate) fn traffic_resumed_step(
    probe: &ProbeReport,
    start_ms: u64,
    has_failover: bool,
) -> Option<DrillStep> {
    let flow = probe.flows.iter().max_by(|a, b| a.longest_reply_gap_ms.total_cmp(&b.longest_reply_gap_ms))?;
    let is_gap = flow.longest_reply_gap_ms > 3.0 * probe.send_interval_ms
        && flow.longest_gap_ended_at_ms > start_ms
        && (has_failover || flow.longest_reply_gap_ms > TOLERATED_MEASUREMENT_STALL_MS as f64);
    is_gap.then(|| DrillStep {
        since_first_fault_ms: flow.longest_gap_ended_at_ms as i64 - start_ms as i64,
        kind: "first_packet".to_owned(),
        node: None,
        text: format!(
            "packets are passing again on all test connections; the longest gap was {:.0} ms",
            flow.longest_reply_gap_ms
        ),
    })
}

/// Truncates the report's flow list to `REPORT_FLOWS_MAX` entries.
pub(crate) fn truncate_flows(report: &mut DrillReport) {
    report.flows.truncate(REPORT_FLOWS_MAX);
}

#[cfg(test)]
mod tests {
    use super::super::cluster_state::tests::healthy_cluster;
    use super::*;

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
            probe_reports_before_and_after: Some((
                probe_report(9_000.0, 3, 0),
                Ok(probe_report(210.0, 3, 0)),
            )),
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
            ("gaps", |it| {
                it.probe_reports_before_and_after.as_mut().unwrap().1 = Ok(probe_report(501.0, 3, 0))
            }),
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
        let no_takeover =
            DrillExpectations { takeover: TakeoverExpectation::Forbidden, ..TAKEOVER_EXPECTATIONS };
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
        let mut measurements =
            DrillMeasurements { longest_coordinator_stall_ms: 400, ..passing_measurements() };
        measurements.probe_reports_before_and_after.as_mut().unwrap().1 = Ok(probe_report(1_700.0, 3, 0));
        assert_eq!(
            evaluated_report(&TAKEOVER_EXPECTATIONS, &measurements).verdict,
            DrillVerdict::Inconclusive
        );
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
        let seen: Vec<(i64, &str)> =
            steps.iter().map(|step| (step.since_first_fault_ms, &*step.kind)).collect();
        assert_eq!(seen, [(100, "detect"), (130, "decide"), (140, "note")]);
    }
}
