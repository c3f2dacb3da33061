//! Executes the individual steps of a drill.

use super::flood::FloodProgress;
use super::look;
use super::look::LOOK;
use crate::control::groups;
use crate::node::Node;
use crate::parts::drill::plan::{Act, BACK_S_MAX};
use crate::parts::drill::scene::Scene;
use crate::parts::members::{NoMemberAnswer, SOON};
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::question::{self, AskedBy, Members, Nothing, Question};
use tidegate_api::{FaultRequest, FaultsShow, MoveRequest, NodeFault, Operator, ResetRequest};
use tidegate_sync::cluster::{Command, Outcome};
use tokio::time::{Instant, sleep};

/// Timeout for committing a policy while a node is partitioned from the cluster.
const AGREE_MAX: Duration = Duration::from_secs(8);

/// The changes that a drill's steps have made, recorded so that they can be undone.
pub(super) struct Traces {
    /// The node that was active before the drill moved the virtual addresses.
    pub(super) moved_from: Option<String>,
    /// Groups that were already under manual override, with priorities ignored, before the drill.
    pub(super) by_hand: Vec<u8>,
    /// The revision that was active before the drill changed the policy.
    pub(super) policy_before: Option<u32>,
    /// The number and SHA-256 of the revision that rolled back the drill's policy change.
    pub(super) applied: Option<(u32, String)>,
    /// The time at which the last fault was injected.
    injected_at: Instant,
    pub(super) flood: FloodProgress,
}

impl Traces {
    pub(super) fn new(before: &Scene) -> Traces {
        Traces {
            moved_from: None,
            by_hand: Vec::new(),
            policy_before: None,
            applied: None,
            injected_at: Instant::now(),
            flood: FloodProgress::new(before),
        }
    }
}

/// The identity that is recorded in the history for a drill's actions.
#[derive(Clone)]
pub(super) struct Author {
    /// The drill's ID.
    pub(super) drill: String,
    /// The operator who started the drill.
    pub(super) by: String,
}

/// Executes one step. Returns an optional line for the timeline, or the reason why the step failed.
pub(super) async fn act(
    node: &Arc<Node>,
    act: &Act,
    author: &Author,
    traces: &mut Traces,
) -> Result<Option<String>, String> {
    match act {
        Act::Fault { node: name, fault, lasts_ms } => {
            fault_at(node, name, fault.clone(), *lasts_ms, author).await?;
            traces.injected_at = Instant::now();
            Ok(Some(in_words(fault, *lasts_ms)))
        }
        Act::Pause { ms } => {
            sleep(Duration::from_millis(*ms)).await;
            Ok(None)
        }
        Act::Move { to } => {
            let scene = look::scene(node).await;
            let from = scene.holder().map(|it| it.status.node.clone());
            if traces.moved_from.is_none() {
                traces.moved_from = from;
                traces.by_hand = scene.members.iter().flat_map(|it| it.held_by_hand.clone()).collect();
            }
            move_to(node, to, author).await?;
            Ok(Some(format!("moved the virtual addresses to {to}")))
        }
        Act::Reset => reset(node, traces).await.map(|()| None),
        Act::Back { node: name } => back(node, name, traces.injected_at).await.map(Some),
        Act::Whole => whole(node).await.map(|()| None),
        Act::AgeingStarted => traces.flood.started(node).await.map(|()| None),
        Act::AgedOut { node: name } => traces.flood.aged_out(node, name).await.map(Some),
        Act::AgeingEnded => traces.flood.ended(node).await.map(|()| None),
        Act::End => {
            end_faults(
                node,
                &look::scene(node).await.forwarding().map(|it| it.status.node.clone()).collect::<Vec<_>>(),
            )
            .await;
            Ok(Some("removed all injected faults".to_owned()))
        }
        Act::Policy => policy(node, author, traces).await.map(Some),
    }
}

fn in_words(fault: &NodeFault, lasts_ms: u64) -> String {
    match lasts_ms {
        0 => format!("injected fault `{}`", fault.name()),
        ms => format!("injected fault `{}` for {} s", fault.name(), ms as f64 / 1e3),
    }
}

async fn fault_at(
    node: &Arc<Node>,
    name: &str,
    fault: NodeFault,
    lasts_ms: u64,
    author: &Author,
) -> Result<(), String> {
    let Author { drill, by } = author.clone();
    let request = FaultRequest { fault, lasts_ms, drill: Some(drill), by: Some(by.clone()) };
    if name == node.name() {
        return node.faults.begin(&node.core, request, &by).await.map_err(|e| e.to_string());
    }
    ask(node, name, question::BeginFault, &request).await
}

async fn ask<Q>(node: &Arc<Node>, name: &str, question: Q, request: &Q::Request) -> Result<(), String>
where
    Q: AskedBy<Members> + Question<Answer = FaultsShow>,
{
    let member = node.all_others().into_iter().find(|member| member.name == name);
    // The member may have just restarted, so query it even if it has not sent heartbeats yet.
    let member = member.ok_or_else(|| format!("{name} is no longer a member of the cluster"))?.patiently();
    member.ask(&node.core, question, request, SOON).await.map(drop).map_err(|e| match e {
        NoMemberAnswer::Silent(why) => format!("{name}: {why}"),
        NoMemberAnswer::NotFound => {
            format!("{name} does not support fault injection; it may be running an older release")
        }
    })
}

/// Removes the injected faults from the named nodes, ignoring errors. If a node does not respond, its fault
/// expires by itself.
pub(super) async fn end_faults(node: &Arc<Node>, names: &[String]) {
    for name in names {
        if *name == node.name() {
            node.faults.end(&node.core).await;
        } else {
            let _ = ask(node, name, question::EndFaults, &Nothing {}).await;
        }
    }
}

async fn move_to(node: &Arc<Node>, to: &str, author: &Author) -> Result<(), String> {
    let asker = Operator(format!("drill {}, requested by {}", author.drill, author.by));
    let request = MoveRequest { group: None, to: Some(to.to_owned()), forced: false };
    let moved = groups::shift(node.clone(), asker, request).await;
    moved.map(drop).map_err(|e| e.to_string())
}

/// Clears the manual override of the groups that the drill moved, except for groups that already had one
/// before the drill.
async fn reset(node: &Arc<Node>, traces: &mut Traces) -> Result<(), String> {
    let held = look::scene(node).await.members.into_iter().flat_map(|it| it.held_by_hand);
    for group in held.filter(|group| !traces.by_hand.contains(group)) {
        let done = groups::reset(node.clone(), ResetRequest { group }).await;
        done.map(drop).map_err(|e| e.to_string())?;
    }
    traces.moved_from = None;
    Ok(())
}

/// Waits until the daemon that was killed at `died` has restarted.
async fn back(node: &Arc<Node>, name: &str, died: Instant) -> Result<String, String> {
    while died.elapsed() < Duration::from_secs(BACK_S_MAX) {
        sleep(LOOK).await;
        // The old process may still respond, but its uptime is longer than the time since the fault.
        let is_new = |uptime_s: f64| uptime_s < died.elapsed().as_secs_f64();
        if look::member_state(node, name).await.is_some_and(|it| is_new(it.status.uptime_s)) {
            return Ok(format!("the daemon on {name} has restarted"));
        }
    }
    Err(format!(
        "the daemon on {name} did not restart within {BACK_S_MAX} s; check that a supervisor (systemd or \
         Compose) restarts it"
    ))
}

/// Waits until the cluster is healthy, for at most `BACK_S_MAX` seconds.
pub(super) async fn whole(node: &Arc<Node>) -> Result<(), String> {
    let began = Instant::now();
    loop {
        let problems = look::scene(node).await.problems();
        if problems.is_empty() {
            return Ok(());
        }
        if began.elapsed() > Duration::from_secs(BACK_S_MAX) {
            return Err(format!(
                "the cluster did not recover within {BACK_S_MAX} s: {}",
                problems.join("; ")
            ));
        }
        sleep(LOOK).await;
    }
}

/// Tests a policy change: commits the active policy with an added comment, then rolls back to the previous
/// revision.
async fn policy(node: &Arc<Node>, author: &Author, traces: &mut Traces) -> Result<String, String> {
    let cluster = node
        .core
        .membership
        .cluster()
        .ok_or_else(|| format!("node {} left the cluster while it was running the drill", node.name()))?;
    let state = cluster.read(AGREE_MAX).await.map_err(|e| e.to_string())?;
    if let Some((pending, _)) = state.policy.pending() {
        return Err(format!(
            "the policy cannot be tested while revision {} is awaiting confirmation. Confirm that \
             revision or wait for its rollback, then run the drill again",
            pending.number
        ));
    }
    let in_force = state.policy.in_force().ok_or("the cluster has no active policy")?;
    let (base, text) = (
        in_force.number,
        in_force
            .text
            .clone()
            .ok_or("internal error: the drill cannot read the active policy, and did not change it")?,
    );
    let marked = format!("{}{}", text.trim_end(), policy_marker(author));
    let began = Instant::now();
    let apply = Command::ApplyPolicy { base, text: marked.into(), lease: None };
    // Record this before proposing, so that the change is rolled back even if the drill is stopped in the
    // meantime.
    traces.policy_before = Some(base);
    let revision = agreed(cluster.propose(apply, &author.by, AGREE_MAX).await)?;
    let took_ms = began.elapsed().as_millis();
    roll_back(node, author, traces).await?;
    Ok(format!("committed test policy revision {revision} in {took_ms} ms, then rolled it back"))
}

/// Returns the comment that the drill appends to the policy.
fn policy_marker(author: &Author) -> String {
    format!("\n# Drill {}\n", author.drill)
}

fn agreed(outcome: Result<Outcome, impl std::fmt::Display>) -> Result<u32, String> {
    match outcome {
        Ok(Outcome::Revision { number, .. }) => Ok(number),
        Ok(other) => Err(format!("unexpected response from the cluster: {other:?}")),
        Err(e) => Err(e.to_string()),
    }
}

/// Restores the policy from before the drill, unless an operator has replaced the drill's revision in the meantime.
pub(super) async fn roll_back(node: &Arc<Node>, author: &Author, traces: &mut Traces) -> Result<(), String> {
    let Some(to) = traces.policy_before else { return Ok(()) };
    let cluster = node
        .core
        .membership
        .cluster()
        .ok_or_else(|| format!("node {} left the cluster while it was running the drill", node.name()))?;
    let state = cluster.read(AGREE_MAX).await.map_err(|e| e.to_string())?;
    let base = state.policy.in_force().map_or(0, |revision| revision.number);
    let text: Option<&str> = state.policy.in_force().and_then(|revision| revision.text.as_deref());
    if base == to || !text.is_some_and(|text| text.ends_with(&policy_marker(author))) {
        traces.policy_before = None;
        return Ok(());
    }
    let sha256 = state.policy.get(to).map(|revision| crate::parts::view::hex(&revision.sha256));
    let rollback = Command::RollbackPolicy { base, to, lease: None };
    let revision = agreed(cluster.propose(rollback, &author.by, AGREE_MAX).await)?;
    traces.policy_before = None;
    traces.applied = sha256.map(|sha256| (revision, sha256));
    Ok(())
}

/// Undoes the drill's switchover, if there was one. Moves the virtual addresses back to the previously active
/// node if that node responds and is not active for any group. Then clears the manual overrides that the
/// drill set.
pub(super) async fn move_back(node: &Arc<Node>, author: &Author, traces: &mut Traces) -> Result<(), String> {
    let Some(from) = traces.moved_from.clone() else { return Ok(()) };
    if look::member_state(node, &from).await.is_some_and(|it| it.holds.is_empty()) {
        move_to(node, &from, author).await?;
    }
    reset(node, traces).await
}
