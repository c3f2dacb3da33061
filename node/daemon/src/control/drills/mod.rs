//! Handles the API for drills (failover tests). One member coordinates each drill and stores its report.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `look` | Collecting the members' state |
//! | `conduct` | Running a drill from start to verdict |
//! | `act` | Executing one step |
//! | `flood` | Steps that wait for aggressive ageing |
//! | `watch` | Tracking sessions and their end reasons |
//! | `probe` | Fetching measurements from `tidegate probe client` |
//!
//! The node that receives the operator's request plans the drill and passes it to the coordinating member.
//! The drill continues if the client disconnects. The drills themselves are defined in `crate::parts::drill`.

mod act;
mod conduct;
mod flood;
mod look;
mod probe;
mod watch;

use super::error::{Answer, ApiError};
use crate::node::Node;
use crate::parts::drill::catalogue::{self, DRILLS, Drill};
use crate::parts::drill::plan::{self, ReadyDrill};
use crate::parts::drill::running::RunningDrill;
use crate::parts::members::{NoMemberAnswer, OtherMember, SOON, ask_each};
pub(super) use look::look;
use probe::AnsweringProbe;
use serde::de::DeserializeOwned;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidegate_api::moment::{rfc3339_s, unix_ms};
use tidegate_api::question::{self, AskedBy, Members, Question};
use tidegate_api::{
    DrillEnd, DrillInfo, DrillList, DrillPlan, DrillReport, DrillReportQuery, DrillReports, DrillRequest,
    DrillVerdict, Operator,
};
use tidegate_policy::suggest::nearest;
use tokio::sync::watch as signal;

/// Time that the coordinating member may take to check the cluster and the probe before it starts the drill.
const BEGIN_MAX: Duration = Duration::from_secs(20);
/// Maximum number of reports to list if no ID is given.
const SHOWN: usize = 20;

fn known(name: &str) -> Result<&'static Drill, ApiError> {
    catalogue::find(name).ok_or_else(|| {
        let names = DRILLS.iter().map(|drill| drill.name);
        let help = match nearest(name, names.clone()) {
            Some(name) => format!("did you mean {name}?"),
            None => format!("available drills: {}", names.collect::<Vec<_>>().join(", ")),
        };
        ApiError::usage(format!("unknown drill {name}\n  help: {help}"))
    })
}

/// Lists the available drills, each with the reason why it cannot be planned for this cluster, if there is
/// one.
pub(super) async fn list(node: Arc<Node>) -> Answer<DrillList> {
    super::cluster::member(&node)?;
    let scene = look::scene(&node).await;
    let one = |drill: &Drill| DrillInfo {
        name: drill.name.to_owned(),
        does: drill.summary.to_owned(),
        expects: drill.expects.replace("{node}", "the target node"),
        needs: drill.needs.iter().map(ToString::to_string).collect(),
        problem: plan::plan(drill, &scene, &node.name(), None).err(),
    };
    Ok(DrillList { drills: DRILLS.iter().map(one).collect() })
}

/// Plans the requested drill. Fails unless the cluster is healthy and the drill can run now.
async fn ready(node: &Arc<Node>, request: &DrillRequest) -> Result<ReadyDrill, ApiError> {
    let drill = known(&request.name)?;
    super::cluster::member(node)?;
    let scene = look::settled_scene(node).await;
    let refused = |why: String| ApiError::gate(format!("cannot run drill {}: {why}", drill.name));
    let problems = scene.problems();
    if !problems.is_empty() {
        return Err(refused(format!(
            "the cluster is not healthy; fix these problems first:\n  {}",
            problems.join("\n  ")
        )));
    }
    plan::plan(drill, &scene, &node.name(), request.node.as_deref()).map_err(refused)
}

/// Handles `question::PlanDrill`: returns the plan without running it.
pub(super) async fn plan(node: Arc<Node>, request: DrillRequest) -> Answer<DrillPlan> {
    Ok(ready(&node, &request).await?.shown)
}

/// Handles `question::RunDrill`: starts the drill on the coordinating member, which may be this node.
pub(super) async fn run(
    node: Arc<Node>,
    Operator(by): Operator,
    request: DrillRequest,
) -> Answer<DrillReport> {
    let plan = ready(&node, &request).await?;
    let request = DrillRequest { by: Some(format!("{by} on {}", node.name())), ..request };
    if plan.shown.conductor == node.name() {
        return begin(&node, plan, request).await;
    }
    // The coordinating member plans the drill again, and must choose the same target node.
    let hurt = plan.shown.hurts.first().filter(|_| plan.shown.hurts.len() == 1).cloned();
    let is_choice = known(&request.name)?.hurts.is_one();
    let request = DrillRequest { node: hurt.filter(|_| is_choice).or(request.node.clone()), ..request };
    ask(&node, &plan.shown.conductor, question::RunDrill, &request, BEGIN_MAX).await
}

/// Handles a `question::RunDrill` that another member forwarded to this node.
pub(super) async fn run_for_member(node: Arc<Node>, request: DrillRequest) -> Answer<DrillReport> {
    let plan = ready(&node, &request).await?;
    if plan.shown.conductor != node.name() {
        let message = format!(
            "the drill did not start, because the nodes disagreed on whether node {} or node {} should \
             run it; try again",
            node.name(),
            plan.shown.conductor
        );
        return Err(ApiError::conflict(message));
    }
    begin(&node, plan, request).await
}

async fn begin(node: &Arc<Node>, plan: ReadyDrill, request: DrillRequest) -> Result<DrillReport, ApiError> {
    let probe = match &request.probe {
        Some(url) => Some(AnsweringProbe::open(url).await.map_err(|why| {
            ApiError::usage(format!(
                "the drill did not start, because `--probe {url}` failed: {why}\n  \
                 help: `--probe` reads results from a test traffic generator. Start one with `tidegate \
                 probe client --report ADDRESS:PORT`, using an address that {} can reach",
                node.name()
            ))
        })?),
        None => None,
    };
    let now_ms = unix_ms();
    let stamp: String = rfc3339_s(now_ms / 1_000).chars().filter(char::is_ascii_alphanumeric).collect();
    let report = DrillReport {
        id: format!("{}-{stamp}", plan.shown.name),
        name: plan.shown.name.clone(),
        summary: "the drill is still running".to_owned(),
        cluster: node
            .core
            .membership
            .cluster()
            .map(|cluster| cluster.cluster().1.to_owned())
            .unwrap_or_default(),
        conductor: node.name(),
        by: request.by.unwrap_or_default(),
        started_at: rfc3339_s(now_ms / 1_000),
        does: plan.shown.does.clone(),
        expects: plan.shown.expects.clone(),
        hurts: plan.shown.hurts.clone(),
        ..DrillReport::default()
    };
    let running =
        Arc::new(RunningDrill { report: Mutex::new(report.clone()), stop: signal::Sender::new(false) });
    {
        let mut now = node.drills.running();
        if let Some(other) = now.as_ref().map(|it| it.report().id.clone()) {
            return Err(ApiError::conflict(format!(
                "{} is already running drill {other}\n  help: `tidegate drill report {other}` shows its \
                 progress",
                node.name()
            )));
        }
        *now = Some(running.clone());
    }
    tracing::warn!(id = report.id, by = report.by, hurts = ?report.hurts, "drill started");
    let node = node.clone();
    tokio::spawn(async move {
        // Run the drill in a nested task, so that a panic does not block later drills.
        let conducted = tokio::spawn(conduct::conduct(node.clone(), plan, running.clone(), probe));
        if conducted.await.is_err() {
            let mut report = running.report();
            (report.verdict, report.summary) = (
                DrillVerdict::Inconclusive,
                "internal error on the member that coordinates the drill; see that member's daemon log"
                    .to_owned(),
            );
        }
        let report = running.report().clone();
        tracing::warn!(id = report.id, verdict = ?report.verdict, "drill finished: {}", report.summary);
        node.drills.keeper.keep(report).await;
        *node.drills.running() = None;
    });
    Ok(report)
}

/// Sends a request to the member called `name`.
async fn ask<Q>(
    node: &Arc<Node>,
    name: &str,
    question: Q,
    request: &Q::Request,
    within: Duration,
) -> Result<Q::Answer, ApiError>
where
    Q: AskedBy<Members> + Question<Answer: DeserializeOwned>,
{
    let member = node.all_others().into_iter().find(|member| member.name == name);
    let member = member.ok_or_else(|| {
        ApiError::not_found(format!(
            "cannot send the drill command to node {name}: node {} does not list {name} as a cluster \
             member; see `tidegate cluster members`",
            node.name()
        ))
    })?;
    member.ask(&node.core, question, request, within).await.map_err(|e| match e {
        NoMemberAnswer::NotFound => ApiError::not_found(format!("drill not found on {}", member.name)),
        NoMemberAnswer::Silent(why) => {
            ApiError::unreachable(format!("the request to {} failed: {why}", member.name))
        }
    })
}

/// Returns this node's most recent reports, including that of a running drill, or only the report with the
/// given ID.
async fn own(node: &Node, id: Option<&str>) -> Vec<DrillReport> {
    let running = node.drills.running().clone();
    let running = running.map(|it| it.report().clone()).filter(|it| id.is_none_or(|id| it.id == id));
    let mut reports: Vec<DrillReport> = running.into_iter().collect();
    for kept in node.drills.keeper.reports(id, SHOWN).await {
        if reports.iter().all(|it| it.id != kept.id) {
            reports.push(kept);
        }
    }
    reports
}

/// Handles `question::DrillReports` from another member.
pub(super) async fn own_report(node: Arc<Node>, query: DrillReportQuery) -> Answer<DrillReports> {
    Ok(DrillReports { reports: own(&node, query.id.as_deref()).await, unanswered_nodes: Vec::new() })
}

/// Handles `question::DrillReports`: collects the reports of all members, or of the member that the query
/// names, and returns the newest `SHOWN` reports.
pub(super) async fn report(node: Arc<Node>, query: DrillReportQuery) -> Answer<DrillReports> {
    let is_meant = |name: &str| query.conductor.as_ref().is_none_or(|wanted| wanted == name);
    let mut reports = Vec::new();
    if is_meant(&node.name()) {
        reports = own(&node, query.id.as_deref()).await;
    }
    let others: Vec<OtherMember> = node.all_others().into_iter().filter(|it| is_meant(&it.name)).collect();
    let answers = ask_each(&node.core, &others, question::DrillReports, &query, SOON).await;
    reports.extend(answers.given.into_iter().flat_map(|(_, theirs)| theirs.reports));
    let unanswered_nodes = answers.silent;
    if let (Some(id), true, true) = (&query.id, reports.is_empty(), unanswered_nodes.is_empty()) {
        return Err(ApiError::not_found(format!(
            "drill report {id} not found\n  help: `tidegate drill report` lists the recent reports"
        )));
    }
    reports.sort_by(|a, b| b.started_at.cmp(&a.started_at));
    reports.truncate(SHOWN);
    Ok(DrillReports { reports, unanswered_nodes })
}

/// Tells a drill that this node coordinates to stop, and returns its current report without waiting.
pub(super) async fn end_own(node: Arc<Node>, end: DrillEnd) -> Answer<DrillReport> {
    let running = node.drills.running().clone().filter(|it| it.report().id == end.id);
    let running = running
        .ok_or_else(|| ApiError::not_found(format!("{} is not running drill {}", node.name(), end.id)))?;
    running.stop.send_replace(true);
    let report = running.report().clone();
    Ok(report)
}

/// Tells a drill to stop, through the member that coordinates it. The drill then removes its faults, waits
/// for the cluster to recover, and finishes. If the request to another member fails, removes this node's own
/// faults.
pub(super) async fn end(node: Arc<Node>, end: DrillEnd) -> Answer<DrillReport> {
    if end.conductor == node.name() {
        return end_own(node, end).await;
    }
    let ended = ask(&node, &end.conductor, question::EndDrill, &end, SOON).await;
    if ended.is_err() {
        // The drill may have partitioned this node from the coordinating member. Removing the local fault
        // restores the connection.
        node.faults.end(&node.core).await;
    }
    ended
}
