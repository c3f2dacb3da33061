//! Handles the API for drills (failover tests). One member coordinates each drill and stores its report.
//!
//! The node that receives the operator's request plans the drill and passes it to the coordinating member.
//! The drill continues if the client disconnects.

use crate::commands::error::{ApiError, ApiResult};
use crate::drill_state::RunningDrill;
use crate::drills::catalogue;
use crate::drills::catalogue::{DRILLS, Drill};
use crate::drills::plan;
use crate::drills::plan::PlannedDrill;
use crate::drills::run::probe::ProbeClientHandle;
use crate::drills::run::{member_poll, run_drill};
use crate::member_client::{
    CHEAP_MEMBER_REQUEST_TIMEOUT, MemberRequestError, RemoteMember, request_from_members,
};
use crate::node::Node;
use serde::de::DeserializeOwned;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidegate_api::request::{self, ApiRequest, CallableBy, MemberCaller};
use tidegate_api::timestamp::rfc3339_from_unix_s;
use tidegate_api::{
    DrillInfo, DrillList, DrillPlan, DrillReport, DrillReportQuery, DrillReports, DrillRequest, DrillVerdict,
    EndDrillRequest, Operator,
};
use tidegate_policy::suggest::closest_name;
use tidegate_util::unix_ms;
use tokio::sync::watch as signal;

/// Time that the coordinating member may take to check the cluster and the probe before it starts the drill.
const DRILL_START_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of reports to list if no ID is given.
const MAX_LISTED_REPORTS: usize = 20;

fn find_drill(name: &str) -> Result<&'static Drill, ApiError> {
    catalogue::find(name).ok_or_else(|| {
        let names = DRILLS.iter().map(|drill| drill.name);
        let help = match closest_name(name, names.clone()) {
            Some(name) => format!("did you mean {name}?"),
            None => format!("available drills: {}", names.collect::<Vec<_>>().join(", ")),
        };
        ApiError::usage(format!("unknown drill {name}\n  help: {help}"))
    })
}

/// Lists the available drills, each with the reason why it cannot be planned for this cluster, if there is
/// one.
pub(super) async fn list(node: Arc<Node>) -> ApiResult<DrillList> {
    crate::commands::cluster::require_cluster(&node)?;
    let snapshot = member_poll::cluster_snapshot(&node).await;
    let to_info = |drill: &Drill| DrillInfo {
        name: drill.name.to_owned(),
        description: drill.summary.to_owned(),
        expected_result: drill.expected_result.replace("{node}", "the target node"),
        required_faults: drill.required_drill_allow_entries.iter().map(ToString::to_string).collect(),
        unavailable_reason: plan::plan_drill(drill, &snapshot, &node.name(), None).err(),
    };
    Ok(DrillList { drills: DRILLS.iter().map(to_info).collect() })
}

/// Plans the requested drill. Fails unless the cluster is healthy and the drill can run now.
async fn check_and_plan_drill(node: &Arc<Node>, request: &DrillRequest) -> Result<PlannedDrill, ApiError> {
    let drill = find_drill(&request.name)?;
    crate::commands::cluster::require_cluster(node)?;
    let snapshot = member_poll::wait_for_healthy_snapshot(node).await;
    let refusal = |reason: String| ApiError::refused(format!("cannot run drill {}: {reason}", drill.name));
    let problems = snapshot.health_problems();
    if !problems.is_empty() {
        return Err(refusal(format!(
            "the cluster is not healthy; fix these problems first:\n  {}",
            problems.join("\n  ")
        )));
    }
    plan::plan_drill(drill, &snapshot, &node.name(), request.target_node.as_deref()).map_err(refusal)
}

/// Handles `request::PlanDrill`: returns the plan without running it.
pub(super) async fn handle_plan_request(node: Arc<Node>, request: DrillRequest) -> ApiResult<DrillPlan> {
    Ok(check_and_plan_drill(&node, &request).await?.plan_summary)
}

/// Handles `request::RunDrill`: starts the drill on the coordinating member, which may be this node.
pub(super) async fn run(
    node: Arc<Node>,
    Operator(by): Operator,
    request: DrillRequest,
) -> ApiResult<DrillReport> {
    let plan = check_and_plan_drill(&node, &request).await?;
    let request = DrillRequest { requested_by: Some(format!("{by} on {}", node.name())), ..request };
    if plan.plan_summary.coordinator == node.name() {
        return start_drill(&node, plan, request).await;
    }
    // The coordinating member plans the drill again, and must choose the same target node.
    let target =
        plan.plan_summary.target_nodes.first().filter(|_| plan.plan_summary.target_nodes.len() == 1).cloned();
    let has_single_target = find_drill(&request.name)?.default_targets.is_single_node();
    let request = DrillRequest {
        target_node: target.filter(|_| has_single_target).or(request.target_node.clone()),
        ..request
    };
    send_member_request(
        &node,
        &plan.plan_summary.coordinator,
        request::RunDrill,
        &request,
        DRILL_START_TIMEOUT,
    )
    .await
}

/// Handles a `request::RunDrill` that another member forwarded to this node.
pub(super) async fn run_for_member(node: Arc<Node>, request: DrillRequest) -> ApiResult<DrillReport> {
    let plan = check_and_plan_drill(&node, &request).await?;
    if plan.plan_summary.coordinator != node.name() {
        let message = format!(
            "the drill did not start, because the nodes disagreed on whether node {} or node {} should \
             run it; try again",
            node.name(),
            plan.plan_summary.coordinator
        );
        return Err(ApiError::conflict(message));
    }
    start_drill(&node, plan, request).await
}

async fn start_drill(
    node: &Arc<Node>,
    plan: PlannedDrill,
    request: DrillRequest,
) -> Result<DrillReport, ApiError> {
    let probe = match &request.probe_results_url {
        Some(url) => Some(ProbeClientHandle::open(url).await.map_err(|reason| {
            ApiError::usage(format!(
                "the drill did not start, because `--probe {url}` failed: {reason}\n  \
                 help: `--probe` reads results from a test traffic generator. Start one with `tidegate \
                 probe client --report ADDRESS:PORT`, using an address that {} can reach",
                node.name()
            ))
        })?),
        None => None,
    };
    if let Some(traffic) = probe.as_ref().and_then(|it| it.stalled_traffic.as_ref()) {
        return Err(ApiError::refused(format!(
            "cannot run drill {}: the probe already gets no replies on {traffic}\n  \
             help: check `tidegate drops`, then restart the probe client, or wait 30 s until it reconnects",
            plan.plan_summary.name
        )));
    }
    let now_ms = unix_ms();
    let timestamp: String =
        rfc3339_from_unix_s(now_ms / 1_000).chars().filter(char::is_ascii_alphanumeric).collect();
    let report = DrillReport {
        id: format!("{}-{timestamp}", plan.plan_summary.name),
        name: plan.plan_summary.name.clone(),
        summary: "the drill is still running".to_owned(),
        cluster: node
            .core
            .membership
            .cluster()
            .map(|cluster| cluster.cluster_id_and_name().1.to_owned())
            .unwrap_or_default(),
        coordinator: node.name(),
        requested_by: request.requested_by.unwrap_or_default(),
        started_at: rfc3339_from_unix_s(now_ms / 1_000),
        description: plan.plan_summary.description.clone(),
        expected_result: plan.plan_summary.expected_result.clone(),
        target_nodes: plan.plan_summary.target_nodes.clone(),
        ..DrillReport::default()
    };
    let running = Arc::new(RunningDrill {
        report: Mutex::new(report.clone()),
        stop_signal: signal::Sender::new(false),
    });
    {
        let mut active_drill = node.drills.lock_running_drill();
        if let Some(other) = active_drill.as_ref().map(|it| it.lock_report().id.clone()) {
            return Err(ApiError::conflict(format!(
                "{} is already running drill {other}\n  help: `tidegate drill report {other}` shows its \
                 progress",
                node.name()
            )));
        }
        *active_drill = Some(running.clone());
    }
    tracing::warn!(id = report.id, by = report.requested_by, hurts = ?report.target_nodes, "drill started");
    let node = node.clone();
    tokio::spawn(async move {
        // Run the drill in a nested task, so that a panic does not block later drills.
        let drill_task = tokio::spawn(run_drill(node.clone(), plan, running.clone(), probe));
        if drill_task.await.is_err() {
            let mut report = running.lock_report();
            (report.verdict, report.summary) = (
                DrillVerdict::Inconclusive,
                "internal error on the member that coordinates the drill; see that member's daemon log"
                    .to_owned(),
            );
        }
        let report = running.lock_report().clone();
        tracing::warn!(id = report.id, verdict = ?report.verdict, "drill finished: {}", report.summary);
        node.drills.report_store.save(report).await;
        *node.drills.lock_running_drill() = None;
    });
    Ok(report)
}

/// Sends a request to the member called `name`.
async fn send_member_request<Q>(
    node: &Arc<Node>,
    name: &str,
    endpoint: Q,
    request: &Q::Request,
    timeout: Duration,
) -> Result<Q::Response, ApiError>
where
    Q: CallableBy<MemberCaller> + ApiRequest<Response: DeserializeOwned>,
{
    let member = node.other_members().into_iter().find(|member| member.name == name);
    let member = member.ok_or_else(|| {
        ApiError::not_found(format!(
            "cannot send the drill command to node {name}: node {} does not list {name} as a cluster \
             member; see `tidegate cluster members`",
            node.name()
        ))
    })?;
    member.send_request(&node.core, endpoint, request, timeout).await.map_err(|e| match e {
        MemberRequestError::NotFound => ApiError::not_found(format!("drill not found on {}", member.name)),
        MemberRequestError::Refused(reason) => ApiError::refused(reason),
        MemberRequestError::Failed(reason) => {
            ApiError::unreachable(format!("the request to {} failed: {reason}", member.name))
        }
    })
}

/// Returns this node's most recent reports, including that of a running drill, or only the report with the
/// given ID.
async fn local_reports(node: &Node, id: Option<&str>) -> Vec<DrillReport> {
    let running = node.drills.lock_running_drill().clone();
    let running = running.map(|it| it.lock_report().clone()).filter(|it| id.is_none_or(|id| it.id == id));
    let mut reports: Vec<DrillReport> = running.into_iter().collect();
    for stored in node.drills.report_store.load_reports(id, MAX_LISTED_REPORTS).await {
        if reports.iter().all(|it| it.id != stored.id) {
            reports.push(stored);
        }
    }
    reports
}

/// Handles `request::DrillReports` from another member.
pub(super) async fn handle_member_reports_request(
    node: Arc<Node>,
    query: DrillReportQuery,
) -> ApiResult<DrillReports> {
    Ok(DrillReports {
        reports: local_reports(&node, query.id.as_deref()).await,
        unanswered_nodes: Vec::new(),
    })
}

/// Handles `request::DrillReports`: collects the reports of all members, or of the member that the query
/// names, and returns the newest `MAX_LISTED_REPORTS` reports.
pub(super) async fn list_reports(node: Arc<Node>, query: DrillReportQuery) -> ApiResult<DrillReports> {
    let is_selected = |name: &str| query.coordinator.as_ref().is_none_or(|coordinator| coordinator == name);
    let mut reports = Vec::new();
    if is_selected(&node.name()) {
        reports = local_reports(&node, query.id.as_deref()).await;
    }
    let others: Vec<RemoteMember> =
        node.other_members().into_iter().filter(|it| is_selected(&it.name)).collect();
    let responses = request_from_members(
        &node.core,
        &others,
        request::DrillReports,
        &query,
        CHEAP_MEMBER_REQUEST_TIMEOUT,
    )
    .await;
    reports.extend(responses.responses.into_iter().flat_map(|(_, response)| response.reports));
    let unanswered_nodes = responses.unanswered_nodes;
    if let (Some(id), true, true) = (&query.id, reports.is_empty(), unanswered_nodes.is_empty()) {
        return Err(ApiError::not_found(format!(
            "drill report {id} not found\n  help: `tidegate drill report` lists the recent reports"
        )));
    }
    reports.sort_by(|a, b| b.started_at.cmp(&a.started_at));
    reports.truncate(MAX_LISTED_REPORTS);
    Ok(DrillReports { reports, unanswered_nodes })
}

/// Tells a drill that this node coordinates to stop, and returns its current report without waiting.
pub(super) async fn stop_locally_coordinated_drill(
    node: Arc<Node>,
    request: EndDrillRequest,
) -> ApiResult<DrillReport> {
    let running = node.drills.lock_running_drill().clone().filter(|it| it.lock_report().id == request.id);
    let running = running
        .ok_or_else(|| ApiError::not_found(format!("{} is not running drill {}", node.name(), request.id)))?;
    running.stop_signal.send_replace(true);
    let report = running.lock_report().clone();
    Ok(report)
}

/// Tells a drill to stop, through the member that coordinates it. The drill then removes its faults, waits
/// for the cluster to recover, and finishes. If the request to another member fails, removes this node's own
/// faults.
pub(super) async fn stop(node: Arc<Node>, request: EndDrillRequest) -> ApiResult<DrillReport> {
    if request.coordinator == node.name() {
        return stop_locally_coordinated_drill(node, request).await;
    }
    let result = send_member_request(
        &node,
        &request.coordinator,
        request::EndDrill,
        &request,
        CHEAP_MEMBER_REQUEST_TIMEOUT,
    )
    .await;
    if result.is_err() {
        // The drill may have partitioned this node from the coordinating member. Removing the local fault
        // restores the connection.
        node.fault_injector.end_active_fault(&node.core).await;
    }
    result
}
