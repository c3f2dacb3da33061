//! Evaluates a drill's measurements and produces its verdict.

mod cluster;
#[cfg(test)]
mod tests;
mod timeline;
mod traffic;

pub(crate) use cluster::compare_sessions;
pub(crate) use timeline::{timeline_steps, traffic_resumed_step};

use crate::drills::cluster_state::ClusterSnapshot;
use crate::drills::flood;
use crate::drills::flood::FloodResult;
use crate::drills::plan::DrillExpectations;
use cluster::{
    check_active_node, check_ageing, check_lost_sessions, check_policy_enforced, check_recovery,
    check_session_replicas_match, check_session_tables,
};
use tidegate_api::{
    DrillCheck, DrillFlow, DrillReport, DrillSessions, DrillVerdict, EventInfo, ProbeNewConnections,
    ProbeReport,
};
use traffic::{check_new_connections, check_traffic, flow_results, gap_percentiles};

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

/// Truncates the report's flow list to `REPORT_FLOWS_MAX` entries.
pub(crate) fn truncate_flows(report: &mut DrillReport) {
    report.flows.truncate(REPORT_FLOWS_MAX);
}
