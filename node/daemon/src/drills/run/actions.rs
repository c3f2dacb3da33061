//! Executes the individual steps of a drill.

use super::flood::FloodProgress;
use super::member_poll;
use super::member_poll::POLL_INTERVAL;
use crate::commands::redundancy;
use crate::drills::cluster_state::ClusterSnapshot;
use crate::drills::plan::{DrillAction, RESTART_AND_RESYNC_TIMEOUT_S};
use crate::member_client::CHEAP_MEMBER_REQUEST_TIMEOUT;
use crate::node::Node;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::request::{self, ApiRequest, CallableBy, MemberCaller, NoParams};
use tidegate_api::{FaultRequest, FaultStatus, MoveRequest, NodeFault, Operator, ResetRequest};
use tidegate_sync::cluster::{Command, Outcome};
use tokio::time::{Instant, sleep};

/// Timeout for committing a policy while a node is partitioned from the cluster.
const POLICY_COMMIT_TIMEOUT: Duration = Duration::from_secs(8);

/// The changes that a drill's steps have made, recorded so that they can be undone.
pub(super) struct DrillUndoState {
    /// The revision that was active before the drill changed the policy.
    pub(super) revision_before_drill: Option<u32>,
    /// The number and SHA-256 of the revision that rolled back the drill's policy change.
    pub(super) rollback_revision_and_sha256: Option<(u32, String)>,
    /// The time at which the last fault was injected.
    injected_at: Instant,
    pub(super) flood_progress: FloodProgress,
}

impl DrillUndoState {
    pub(super) fn new(before: &ClusterSnapshot) -> DrillUndoState {
        DrillUndoState {
            revision_before_drill: None,
            rollback_revision_and_sha256: None,
            injected_at: Instant::now(),
            flood_progress: FloodProgress::new(before),
        }
    }
}

/// The identity that is recorded in the history for a drill's actions.
#[derive(Clone)]
pub(super) struct DrillAuthor {
    pub(super) drill_id: String,
    /// The operator who started the drill.
    pub(super) operator: String,
}

/// Executes one step. Returns an optional line for the timeline, or the reason why the step failed.
pub(super) async fn execute_action(
    node: &Arc<Node>,
    action: &DrillAction,
    author: &DrillAuthor,
    undo_state: &mut DrillUndoState,
) -> Result<Option<String>, String> {
    match action {
        DrillAction::InjectFault { node: name, fault, duration_ms } => {
            inject_fault(node, name, fault.clone(), *duration_ms, author).await?;
            undo_state.injected_at = Instant::now();
            Ok(Some(describe_injection(fault, *duration_ms)))
        }
        DrillAction::Sleep { ms } => {
            sleep(Duration::from_millis(*ms)).await;
            Ok(None)
        }
        DrillAction::Switchover { groups, to } => {
            for group in groups {
                switch_over(node, *group, to, author).await?;
            }
            Ok(Some(format!("moved the virtual addresses to {to}")))
        }
        DrillAction::WaitForRestart { node: name } => {
            wait_for_restart(node, name, undo_state.injected_at).await.map(Some)
        }
        DrillAction::WaitUntilHealthy => wait_until_cluster_healthy(node).await.map(|()| None),
        DrillAction::WaitForAgeingStart => {
            undo_state.flood_progress.wait_for_aggressive_ageing(node).await.map(|()| None)
        }
        DrillAction::WaitForLowWatermark { node: name } => {
            undo_state.flood_progress.wait_for_low_watermark(node, name).await.map(Some)
        }
        DrillAction::WaitForAgeingEnd => {
            undo_state.flood_progress.wait_for_ageing_end(node).await.map(|()| None)
        }
        DrillAction::EndFaults => {
            end_faults(
                node,
                &member_poll::cluster_snapshot(node)
                    .await
                    .forwarding_nodes()
                    .map(|it| it.status.node.clone())
                    .collect::<Vec<_>>(),
            )
            .await;
            Ok(Some("removed all injected faults".to_owned()))
        }
        DrillAction::ApplyAndRollBackPolicy => {
            commit_and_roll_back_policy(node, author, undo_state).await.map(Some)
        }
    }
}

fn describe_injection(fault: &NodeFault, duration_ms: u64) -> String {
    match duration_ms {
        0 => format!("injected fault `{}`", fault.name()),
        ms => format!("injected fault `{}` for {} s", fault.name(), ms as f64 / 1e3),
    }
}

async fn inject_fault(
    node: &Arc<Node>,
    name: &str,
    fault: NodeFault,
    duration_ms: u64,
    author: &DrillAuthor,
) -> Result<(), String> {
    let DrillAuthor { drill_id, operator } = author.clone();
    let request =
        FaultRequest { fault, duration_ms, drill: Some(drill_id), requested_by: Some(operator.clone()) };
    if name == node.name() {
        return node.fault_injector.start(&node.core, request, &operator).await.map_err(|e| e.to_string());
    }
    send_fault_request(node, name, request::BeginFault, &request).await
}

async fn send_fault_request<Q>(
    node: &Arc<Node>,
    name: &str,
    endpoint: Q,
    request: &Q::Request,
) -> Result<(), String>
where
    Q: CallableBy<MemberCaller> + ApiRequest<Response = FaultStatus>,
{
    let member = node.other_members().into_iter().find(|member| member.name == name);
    // The member may have just restarted, so query it even if it has not sent heartbeats yet.
    let member = member.ok_or_else(|| format!("{name} is no longer a member of the cluster"))?.assume_alive();
    let response = member.send_request(&node.core, endpoint, request, CHEAP_MEMBER_REQUEST_TIMEOUT).await;
    response.map(drop).map_err(|error| format!("{name}: {}", error.into_message()))
}

/// Removes the injected faults from the named nodes, ignoring errors. If a node does not respond, its fault
/// expires by itself.
pub(super) async fn end_faults(node: &Arc<Node>, names: &[String]) {
    for name in names {
        if *name == node.name() {
            node.fault_injector.end_active_fault(&node.core).await;
        } else {
            let _ = send_fault_request(node, name, request::EndFaults, &NoParams {}).await;
        }
    }
}

async fn switch_over(node: &Arc<Node>, group: u8, to: &str, author: &DrillAuthor) -> Result<(), String> {
    let operator = Operator(format!("drill {}, requested by {}", author.drill_id, author.operator));
    let request =
        MoveRequest { group: Some(group), target_node: Some(to.to_owned()), forced: false, if_needed: true };
    let result = redundancy::move_groups(node.clone(), operator, request).await;
    result.map(drop).map_err(|e| e.to_string())
}

/// Waits until the daemon that was killed at `killed_at` has restarted.
async fn wait_for_restart(node: &Arc<Node>, name: &str, killed_at: Instant) -> Result<String, String> {
    while killed_at.elapsed() < Duration::from_secs(RESTART_AND_RESYNC_TIMEOUT_S) {
        sleep(POLL_INTERVAL).await;
        // The old process may still respond, but its uptime is longer than the time since the fault.
        let is_new_process = |uptime_s: f64| uptime_s < killed_at.elapsed().as_secs_f64();
        if member_poll::member_state(node, name).await.is_some_and(|it| is_new_process(it.status.uptime_s)) {
            return Ok(format!("the daemon on {name} has restarted"));
        }
    }
    Err(format!(
        "the daemon on {name} did not restart within {RESTART_AND_RESYNC_TIMEOUT_S} s; check that a supervisor (systemd or \
         Compose) restarts it"
    ))
}

/// Waits until the cluster is healthy, for at most `RESTART_AND_RESYNC_TIMEOUT_S` seconds.
pub(super) async fn wait_until_cluster_healthy(node: &Arc<Node>) -> Result<(), String> {
    let started_at = Instant::now();
    loop {
        let problems = member_poll::cluster_snapshot(node).await.health_problems();
        if problems.is_empty() {
            return Ok(());
        }
        if started_at.elapsed() > Duration::from_secs(RESTART_AND_RESYNC_TIMEOUT_S) {
            return Err(format!(
                "the cluster did not recover within {RESTART_AND_RESYNC_TIMEOUT_S} s: {}",
                problems.join("; ")
            ));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Tests a policy change: commits the active policy with an added comment, then rolls back to the previous
/// revision.
async fn commit_and_roll_back_policy(
    node: &Arc<Node>,
    author: &DrillAuthor,
    undo_state: &mut DrillUndoState,
) -> Result<String, String> {
    let cluster = node
        .core
        .membership
        .cluster()
        .ok_or_else(|| format!("node {} left the cluster while it was running the drill", node.name()))?;
    let state = cluster.linearizable_read(POLICY_COMMIT_TIMEOUT).await.map_err(|e| e.to_string())?;
    if let Some((pending, _)) = state.policy.awaiting_confirmation() {
        return Err(format!(
            "the policy cannot be tested while revision {} is awaiting confirmation. Confirm that \
             revision or wait for its rollback, then run the drill again",
            pending.number
        ));
    }
    let active = state.policy.active_revision().ok_or("the cluster has no active policy")?;
    let (base, text) = (
        active.number,
        active
            .text
            .clone()
            .ok_or("internal error: the drill cannot read the active policy, and did not change it")?,
    );
    let marked_text = format!("{}{}", text.trim_end(), policy_marker_comment(author));
    let started_at = Instant::now();
    let apply = Command::ApplyPolicy { base_revision: base, text: marked_text.into(), confirm_timeout: None };
    // Record this before proposing, so that the change is rolled back even if the drill is stopped in the
    // meantime.
    undo_state.revision_before_drill = Some(base);
    let revision = committed_revision(cluster.propose(apply, &author.operator, POLICY_COMMIT_TIMEOUT).await)?;
    let took_ms = started_at.elapsed().as_millis();
    roll_back_policy(node, author, undo_state).await?;
    Ok(format!("committed test policy revision {revision} in {took_ms} ms, then rolled it back"))
}

/// Returns the comment that the drill appends to the policy.
fn policy_marker_comment(author: &DrillAuthor) -> String {
    format!("\n# Drill {}\n", author.drill_id)
}

fn committed_revision(outcome: Result<Outcome, impl std::fmt::Display>) -> Result<u32, String> {
    match outcome {
        Ok(Outcome::ActiveRevision { number, .. }) => Ok(number),
        Ok(other) => Err(format!("unexpected response from the cluster: {other:?}")),
        Err(e) => Err(e.to_string()),
    }
}

/// Restores the policy from before the drill, unless an operator has replaced the drill's revision in the meantime.
pub(super) async fn roll_back_policy(
    node: &Arc<Node>,
    author: &DrillAuthor,
    undo_state: &mut DrillUndoState,
) -> Result<(), String> {
    let Some(to) = undo_state.revision_before_drill else { return Ok(()) };
    let cluster = node
        .core
        .membership
        .cluster()
        .ok_or_else(|| format!("node {} left the cluster while it was running the drill", node.name()))?;
    let state = cluster.linearizable_read(POLICY_COMMIT_TIMEOUT).await.map_err(|e| e.to_string())?;
    let base = state.policy.active_revision().map_or(0, |revision| revision.number);
    let text: Option<&str> = state.policy.active_revision().and_then(|revision| revision.text.as_deref());
    if base == to || !text.is_some_and(|text| text.ends_with(&policy_marker_comment(author))) {
        undo_state.revision_before_drill = None;
        return Ok(());
    }
    let sha256 = state.policy.get(to).map(|revision| crate::core::display::to_hex(&revision.sha256));
    let rollback =
        Command::RollbackPolicy { base_revision: base, target_revision: to, confirm_timeout: None };
    let revision =
        committed_revision(cluster.propose(rollback, &author.operator, POLICY_COMMIT_TIMEOUT).await)?;
    undo_state.revision_before_drill = None;
    undo_state.rollback_revision_and_sha256 = sha256.map(|sha256| (revision, sha256));
    Ok(())
}

/// Returns each group to the node where it was before the drill, and clears the manual overrides that the drill
/// set. Returns a line for the timeline for each move, and an error for each failure.
pub(super) async fn restore_groups(
    node: &Arc<Node>,
    author: &DrillAuthor,
    before: &ClusterSnapshot,
) -> Vec<Result<String, String>> {
    let after: ClusterSnapshot = member_poll::cluster_snapshot(node).await;
    let Some(active_policy) = node.core.policy.active_policy() else { return Vec::new() };
    let mut results: Vec<Result<String, String>> = Vec::new();
    for group in active_policy.policy.groups() {
        let id: u8 = group.id.0;
        let (Some(original), Some(current)) = (before.active_node_of(id), after.active_node_of(id)) else {
            continue;
        };
        let was_manual: bool = before.is_manually_moved(id);
        let was_due_to_move: bool =
            group.preempt && !was_manual && group.priority_of(current) > group.priority_of(original);
        let must_return: bool = current != original && !was_due_to_move;
        if must_return {
            results.push(match switch_over(node, id, original, author).await {
                Ok(()) => Ok(format!("returned group {id} to {original}")),
                Err(reason) => Err(format!("group {id} could not return to {original}: {reason}")),
            });
        }
        if !was_manual
            && (must_return || after.is_manually_moved(id))
            && let Err(error) =
                redundancy::clear_manual_override(node.clone(), ResetRequest { group: id }).await
        {
            results.push(Err(error.to_string()));
        }
    }
    results
}
