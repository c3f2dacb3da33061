//! Runs a drill from the initial cluster snapshot to the verdict.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `actions` | Executing and undoing the steps |
//! | `flood` | Steps that wait for aggressive ageing |
//! | `member_poll` | Collecting the members' state |
//! | `session_tracker` | Tracking sessions and their end reasons |
//! | `probe` | Fetching measurements from `tidegate probe client` |

mod actions;
mod flood;
pub(crate) mod member_poll;
pub(crate) mod probe;
mod session_tracker;

use crate::commands::events;
use crate::commands::sessions::verify;
use crate::drill_state::RunningDrill;
use crate::drills::cluster_state::ClusterSnapshot;
use crate::drills::evaluate;
use crate::drills::evaluate::{DrillMeasurements, RECOVERY_TIMEOUT_S};
use crate::drills::plan::{DrillAction, DrillExpectations, PlannedDrill};
use crate::node::Node;
use actions::{DrillAuthor, DrillUndoState};
use member_poll::POLL_INTERVAL;
use probe::ProbeClientHandle;
use session_tracker::SessionTracker;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tidegate_api::{DATAGRAM_LOSS_TIMEOUT_S, DrillNode, DrillStep, DrillVerdict, EventKind, LocalEventQuery};
use tidegate_util::unix_ms;
use tokio::time::{Instant, sleep};

/// Time after which the traffic probe has counted all lost datagrams: its loss timeout, [`DATAGRAM_LOSS_TIMEOUT_S`],
/// plus a margin.
const PROBE_LOSS_DETECTION_TIME: Duration = Duration::from_millis(DATAGRAM_LOSS_TIMEOUT_S * 1_000 + 500);

/// Interval at which the member that coordinates the drill measures its own scheduling delay.
const SCHEDULING_DELAY_CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// Time to wait for the cluster to recover after the last step. The report lists any remaining problems.
const RECOVERY_WAIT_TIMEOUT: Duration = Duration::from_secs(3 * RECOVERY_TIMEOUT_S);
/// Maximum number of entries in a report's timeline.
const MAX_TIMELINE_STEPS: usize = 500;

/// Runs the drill. When this function returns, `running` contains the final report.
pub(crate) async fn run_drill(
    node: Arc<Node>,
    plan: PlannedDrill,
    running: Arc<RunningDrill>,
    probe: Option<ProbeClientHandle>,
) {
    let started_at = Instant::now();
    let author = {
        let report = running.lock_report();
        DrillAuthor { drill_id: report.id.clone(), operator: report.requested_by.clone() }
    };
    let snapshot_before = member_poll::cluster_snapshot(&node).await;
    running.lock_report().nodes =
        snapshot_before.members.iter().map(|it| to_drill_node(&it.status)).collect();
    let sessions = SessionTracker::start(&node).await;
    let longest_stall_ms = Arc::new(AtomicU64::new(0));
    let stall_monitor = tokio::spawn(monitor_scheduling_delay(longest_stall_ms.clone()));
    let clock = DrillClock { started_at, timeline_start: Instant::now(), timeline_start_unix_ms: unix_ms() };
    // The traffic probe has its own clock, so record the start time on that clock too.
    let probe_start_ms = probe.as_ref().map_or(0, ProbeClientHandle::estimated_probe_clock_ms);
    add_timeline_step(
        &running,
        &clock,
        "ready",
        None,
        format!("the cluster is healthy; tracking {} sessions", sessions.initial_session_ids.len()),
    );
    let (mut undo_state, mut step_errors) = (DrillUndoState::new(&snapshot_before), Vec::new());
    let mut stop = running.stop_signal.subscribe();
    let actions = run_actions(&node, &plan, &running, &clock, &author, &mut undo_state);
    let is_stopped = tokio::select! {
        failed = actions => {
            step_errors.extend(failed);
            false
        }
        _ = stop.wait_for(|stop| *stop) => true,
    };
    undo_changes(&node, &running, &clock, &author, &mut undo_state).await;
    let recovery_ms = measure_recovery_time(&node).await;
    let snapshot_after = member_poll::cluster_snapshot(&node).await;
    let health_text =
        if recovery_ms.is_some() { "the cluster is healthy" } else { "the cluster has not recovered" };
    add_timeline_step(&running, &clock, "whole", None, health_text.to_owned());
    let sessions_match_across_nodes = verify_sessions_match_across_nodes(&node, &snapshot_before).await;
    let event_query =
        LocalEventQuery { since_unix_ms: Some(clock.timeline_start_unix_ms), ..LocalEventQuery::default() };
    let shown_per_node = plan.expectations.requires_aggressive_ageing.then_some(EventKind::Ageing);
    let events = events::collect_events_keeping_apart(&node, &event_query, shown_per_node).await.events;
    // Only an active/active cluster loses capacity if a failover stands. The events are complete by now, so these
    // moves do not count as takeovers.
    let restores_groups: bool = snapshot_before.active_node_count() > 1
        || plan.actions.iter().any(|action| matches!(action, DrillAction::Switchover { .. }));
    let restorations = match restores_groups {
        true => actions::restore_groups(&node, &author, &snapshot_before).await,
        false => Vec::new(),
    };
    for result in restorations {
        step_errors.extend(result.clone().err().filter(|_| recovery_ms.is_some()));
        let (Ok(text) | Err(text)) = result;
        add_timeline_step(&running, &clock, "restore", None, text);
    }
    let current_ids = sessions.list_current_session_ids(&node).await.into_iter().collect();
    let listed_at = Instant::now();
    let probe_reports_before_and_after = match probe {
        Some(probe) => {
            // Wait until the probe has counted all datagrams lost so far.
            tokio::time::sleep(PROBE_LOSS_DETECTION_TIME).await;
            let final_report = probe.report_since(probe_start_ms).await;
            Some((probe.first_report, final_report))
        }
        None => None,
    };
    stall_monitor.abort();
    let end_reasons = sessions.wait_for_end_reasons(&current_ids, listed_at).await;
    let measurements = DrillMeasurements {
        sessions: evaluate::compare_sessions(&sessions.initial_session_ids, &current_ids, &end_reasons),
        snapshot_before,
        snapshot_after,
        events,
        longest_coordinator_stall_ms: longest_stall_ms.load(Ordering::Relaxed),
        recovery_ms,
        sessions_match_across_nodes,
        probe_reports_before_and_after,
        applied_policy_revision_and_hash: undo_state.rollback_revision_and_sha256,
        flood_result: undo_state.flood_progress.result,
        step_errors,
    };
    finish_report(&running, &plan.expectations, &clock, probe_start_ms, &measurements, is_stopped);
}

/// Completes the report's timeline and sets the verdict.
fn finish_report(
    running: &RunningDrill,
    expectations: &DrillExpectations,
    clock: &DrillClock,
    probe_start_ms: u64,
    measurements: &DrillMeasurements,
    is_stopped: bool,
) {
    let mut report = running.lock_report();
    let event_steps =
        evaluate::timeline_steps(&measurements.events, clock.timeline_start_unix_ms, &report.target_nodes);
    report.timeline.extend(event_steps);
    if let Some((_, Ok(probe))) = &measurements.probe_reports_before_and_after {
        let has_failover = report.timeline.iter().any(|step| matches!(&*step.kind, "detect" | "decide"));
        report.timeline.extend(evaluate::traffic_resumed_step(probe, probe_start_ms, has_failover));
    }
    report.timeline.sort_by_key(|step| step.since_first_fault_ms);
    report.timeline.truncate(MAX_TIMELINE_STEPS);
    evaluate::evaluate_drill(&mut report, expectations, measurements);
    evaluate::truncate_flows(&mut report);
    if is_stopped {
        (report.verdict, report.summary) =
            (DrillVerdict::Stopped, "the drill was stopped before it finished".to_owned());
    }
    report.took_ms = clock.started_at.elapsed().as_millis() as u64;
}

fn to_drill_node(status: &tidegate_api::Status) -> DrillNode {
    DrillNode { node: status.node.clone(), role: status.role.clone(), version: Some(status.version.clone()) }
}

/// The reference times of a report. `started_at` is the start of the drill, and the timeline is relative to
/// `timeline_start`, just before the first step.
struct DrillClock {
    started_at: Instant,
    timeline_start: Instant,
    timeline_start_unix_ms: u64,
}

fn add_timeline_step(
    running: &RunningDrill,
    clock: &DrillClock,
    step_kind: &str,
    node: Option<String>,
    text: String,
) {
    let mut report = running.lock_report();
    report.took_ms = clock.started_at.elapsed().as_millis() as u64;
    let at_ms = clock.timeline_start.elapsed().as_millis() as i64;
    report.timeline.push(DrillStep {
        since_first_fault_ms: at_ms,
        kind: step_kind.to_owned(),
        node,
        text: evaluate::join_lines(&text),
    });
}

/// Executes the steps in order. Stops at the first failure and returns its reason.
async fn run_actions(
    node: &Arc<Node>,
    plan: &PlannedDrill,
    running: &RunningDrill,
    clock: &DrillClock,
    author: &DrillAuthor,
    undo_state: &mut DrillUndoState,
) -> Option<String> {
    for action in &plan.actions {
        let (step_kind, target) = match action {
            DrillAction::InjectFault { node, .. } => ("inject", Some(node.clone())),
            DrillAction::Switchover { .. } => ("inject", None),
            DrillAction::EndFaults | DrillAction::WaitForRestart { .. } => ("restore", None),
            _ => ("note", None),
        };
        // An injection is timestamped when it starts, and any other step when it completes.
        let step_start_ms = clock.timeline_start.elapsed().as_millis() as i64;
        match actions::execute_action(node, action, author, undo_state).await {
            Ok(None) => {}
            Ok(Some(text)) => {
                add_timeline_step(running, clock, step_kind, target, text);
                if step_kind == "inject"
                    && let Some(step) = running.lock_report().timeline.last_mut()
                {
                    step.since_first_fault_ms = step_start_ms;
                }
            }
            Err(reason) => {
                add_timeline_step(running, clock, "note", target, format!("the drill ends early: {reason}"));
                return Some(reason);
            }
        }
    }
    None
}

/// Undoes the drill's injected faults and its policy change.
async fn undo_changes(
    node: &Arc<Node>,
    running: &RunningDrill,
    clock: &DrillClock,
    author: &DrillAuthor,
    undo_state: &mut DrillUndoState,
) {
    let targets = running.lock_report().target_nodes.clone();
    actions::end_faults(node, &targets).await;
    if let Err(reason) = actions::roll_back_policy(node, author, undo_state).await {
        let text: String = format!(
            "the drill could not undo its policy change, which only adds a comment (see `tidegate policy \
             history`). Cause: {reason}"
        );
        add_timeline_step(running, clock, "restore", None, text);
    }
}

/// Waits for the cluster to become healthy. Returns the time taken in milliseconds, or `None` on timeout.
async fn measure_recovery_time(node: &Arc<Node>) -> Option<u64> {
    let started_at = Instant::now();
    loop {
        let elapsed = started_at.elapsed();
        if member_poll::cluster_snapshot(node).await.health_problems().is_empty() {
            return Some(elapsed.as_millis() as u64);
        }
        if elapsed > RECOVERY_WAIT_TIMEOUT {
            return None;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Checks whether all nodes have the same sessions. Returns `None` on a witness, which has no sessions to
/// compare, or if there are fewer than two nodes.
async fn verify_sessions_match_across_nodes(
    node: &Arc<Node>,
    before: &ClusterSnapshot,
) -> Option<Result<bool, String>> {
    if node.is_witness() || before.forwarding_nodes().count() < 2 {
        return None;
    }
    Some(match verify::verify(node.clone()).await {
        Ok(verification) if verification.unanswered_nodes.is_empty() => Ok(verification.all_nodes_agree),
        Ok(verification) => {
            let unanswered: Vec<String> = verification
                .unanswered_nodes
                .iter()
                .map(|it| format!("{}: {}", it.node, it.reason))
                .collect();
            Err(unanswered.join("; "))
        }
        Err(e) => Err(e.to_string()),
    })
}

/// Records this task's maximum scheduling delay in milliseconds. If it is large, the timings measured for
/// other nodes are unreliable too.
async fn monitor_scheduling_delay(max_delay_ms: Arc<AtomicU64>) {
    loop {
        let due = Instant::now() + SCHEDULING_DELAY_CHECK_INTERVAL;
        sleep(SCHEDULING_DELAY_CHECK_INTERVAL).await;
        max_delay_ms.fetch_max(due.elapsed().as_millis() as u64, Ordering::Relaxed);
    }
}
