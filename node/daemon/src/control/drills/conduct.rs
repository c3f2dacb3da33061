//! Runs a drill from the initial cluster snapshot to the verdict.

use super::act::{self, Author, Traces};
use super::look;
use super::look::LOOK;
use super::probe::AnsweringProbe;
use super::watch::WatchedSessions;
use crate::control::{events, verify};
use crate::node::Node;
use crate::parts::drill::judge::{self, Measured, WHOLE_S_MAX};
use crate::parts::drill::plan::{Act, Promise, ReadyDrill};
use crate::parts::drill::running::RunningDrill;
use crate::parts::drill::scene::Scene;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tidegate_api::moment::unix_ms;
use tidegate_api::{DATAGRAM_LOST_S, DrillNode, DrillStep, DrillVerdict, OwnEventQuery};
use tokio::time::{Instant, sleep};

/// Time after which the traffic probe has counted all lost datagrams: its loss timeout, [`DATAGRAM_LOST_S`],
/// plus a margin.
const LOSSES_KNOWN: Duration = Duration::from_millis(DATAGRAM_LOST_S * 1_000 + 500);

/// Interval at which the member that coordinates the drill measures its own scheduling delay.
const TICK: Duration = Duration::from_millis(20);
/// Time to wait for the cluster to recover after the last step. The report lists any remaining problems.
const PATIENCE: Duration = Duration::from_secs(3 * WHOLE_S_MAX);
/// Maximum number of entries in a report's timeline.
const STEPS_MAX: usize = 500;

/// Runs the drill. When this function returns, `running` contains the final report.
pub(super) async fn conduct(
    node: Arc<Node>,
    plan: ReadyDrill,
    running: Arc<RunningDrill>,
    probe: Option<AnsweringProbe>,
) {
    let began = Instant::now();
    let author = {
        let report = running.report();
        Author { drill: report.id.clone(), by: report.by.clone() }
    };
    let before = look::scene(&node).await;
    running.report().nodes = before.members.iter().map(|it| member(&it.status)).collect();
    let sessions = WatchedSessions::open(&node).await;
    let late = Arc::new(AtomicU64::new(0));
    let lateness = tokio::spawn(watch_lateness(late.clone()));
    let clock = DrillClock { began, first: Instant::now(), first_unix_ms: unix_ms() };
    // The traffic probe has its own clock, so record the start time on that clock too.
    let probe_began_ms = probe.as_ref().map_or(0, AnsweringProbe::now_ms);
    note(
        &running,
        &clock,
        "ready",
        None,
        format!("the cluster is healthy; tracking {} sessions", sessions.before.len()),
    );
    let (mut traces, mut failed_steps) = (Traces::new(&before), Vec::new());
    let mut stop = running.stop.subscribe();
    let acts = run(&node, &plan, &running, &clock, &author, &mut traces);
    let is_stopped = tokio::select! {
        failed = acts => {
            failed_steps.extend(failed);
            false
        }
        _ = stop.wait_for(|stop| *stop) => true,
    };
    restore(&node, &running, &clock, &author, &mut traces).await;
    let whole_ms = wait_whole(&node).await;
    let after = look::scene(&node).await;
    let what = if whole_ms.is_some() { "the cluster is healthy" } else { "the cluster has not recovered" };
    note(&running, &clock, "whole", None, what.to_owned());
    let same_sessions = compare(&node, &before).await;
    let asked = OwnEventQuery { since_unix_ms: Some(clock.first_unix_ms), ..OwnEventQuery::default() };
    let events = events::gather(&node, &asked).await.events;
    let now = sessions.now(&node).await.into_iter().collect();
    let probe = match probe {
        Some(probe) => {
            // Wait until the probe has counted all datagrams lost so far.
            tokio::time::sleep(LOSSES_KNOWN).await;
            let now = probe.since(probe_began_ms).await;
            Some((probe.first, now))
        }
        None => None,
    };
    lateness.abort();
    let end_reasons = sessions.end_reasons(&now).await;
    let measured = Measured {
        sessions: judge::compare(&sessions.before, &now, &end_reasons),
        before,
        after,
        events,
        late_ms: late.load(Ordering::Relaxed),
        whole_ms,
        same_sessions,
        probe,
        applied: traces.applied,
        flood: traces.flood.result,
        failed_steps,
    };
    conclude(&running, &plan.promise, &clock, probe_began_ms, &measured, is_stopped);
}

/// Completes the report's timeline and sets the verdict.
fn conclude(
    running: &RunningDrill,
    promise: &Promise,
    clock: &DrillClock,
    probe_began_ms: u64,
    measured: &Measured,
    is_stopped: bool,
) {
    let mut report = running.report();
    let noted = judge::steps(&measured.events, clock.first_unix_ms, &report.hurts);
    report.timeline.extend(noted);
    if let Some((_, Ok(probe))) = &measured.probe {
        report.timeline.extend(judge::first_packet(probe, probe_began_ms));
    }
    report.timeline.sort_by_key(|step| step.at_ms);
    report.timeline.truncate(STEPS_MAX);
    judge::judge(&mut report, promise, measured);
    judge::bound(&mut report);
    if is_stopped {
        (report.verdict, report.summary) =
            (DrillVerdict::Stopped, "the drill was stopped before it finished".to_owned());
    }
    report.took_ms = clock.began.elapsed().as_millis() as u64;
}

fn member(status: &tidegate_api::Status) -> DrillNode {
    DrillNode { node: status.node.clone(), role: status.role.clone(), version: Some(status.version.clone()) }
}

/// The reference times of a report. `began` is the start of the drill, and the timeline is relative to
/// `first`, just before the first step.
struct DrillClock {
    began: Instant,
    first: Instant,
    first_unix_ms: u64,
}

fn note(running: &RunningDrill, clock: &DrillClock, what: &str, node: Option<String>, text: String) {
    let mut report = running.report();
    report.took_ms = clock.began.elapsed().as_millis() as u64;
    let at_ms = clock.first.elapsed().as_millis() as i64;
    report.timeline.push(DrillStep { at_ms, what: what.to_owned(), node, text: judge::one_line(&text) });
}

/// Executes the steps in order. Stops at the first failure and returns its reason.
async fn run(
    node: &Arc<Node>,
    plan: &ReadyDrill,
    running: &RunningDrill,
    clock: &DrillClock,
    author: &Author,
    traces: &mut Traces,
) -> Option<String> {
    for act in &plan.acts {
        let (what, at) = match act {
            Act::Fault { node, .. } => ("inject", Some(node.clone())),
            Act::Move { .. } => ("inject", None),
            Act::End | Act::Back { .. } => ("restore", None),
            _ => ("note", None),
        };
        // An injection is timestamped when it starts, and any other step when it completes.
        let asked = clock.first.elapsed().as_millis() as i64;
        match act::act(node, act, author, traces).await {
            Ok(None) => {}
            Ok(Some(text)) => {
                note(running, clock, what, at, text);
                if what == "inject"
                    && let Some(step) = running.report().timeline.last_mut()
                {
                    step.at_ms = asked;
                }
            }
            Err(why) => {
                note(running, clock, "note", at, format!("the drill ends early: {why}"));
                return Some(why);
            }
        }
    }
    None
}

/// Undoes everything that the drill did: injected faults, switchovers and the policy change.
async fn restore(
    node: &Arc<Node>,
    running: &RunningDrill,
    clock: &DrillClock,
    author: &Author,
    traces: &mut Traces,
) {
    let hurt = running.report().hurts.clone();
    act::end_faults(node, &hurt).await;
    let moved = act::move_back(node, author, traces).await;
    let rolled = act::roll_back(node, author, traces).await;
    let moved = moved.map_err(|why| {
        format!(
            "the drill could not undo its switchover. Check `tidegate group list` to see which node is \
             active. Cause: {why}"
        )
    });
    let rolled = rolled.map_err(|why| {
        format!(
            "the drill could not undo its policy change, which only adds a comment (see `tidegate policy \
             history`). Cause: {why}"
        )
    });
    for text in [moved, rolled].into_iter().filter_map(Result::err) {
        note(running, clock, "restore", None, text);
    }
}

/// Waits for the cluster to become healthy. Returns the time taken in milliseconds, or `None` on timeout.
async fn wait_whole(node: &Arc<Node>) -> Option<u64> {
    let began = Instant::now();
    loop {
        let looked = began.elapsed();
        if look::scene(node).await.problems().is_empty() {
            return Some(looked.as_millis() as u64);
        }
        if looked > PATIENCE {
            return None;
        }
        sleep(LOOK).await;
    }
}

/// Checks whether all nodes have the same sessions. Returns `None` on a witness, which has no sessions to
/// compare, or if there are fewer than two nodes.
async fn compare(node: &Arc<Node>, before: &Scene) -> Option<Result<bool, String>> {
    if node.is_witness() || before.forwarding().count() < 2 {
        return None;
    }
    Some(match verify::verify(node.clone()).await {
        Ok(found) if found.unanswered_nodes.is_empty() => Ok(found.agree),
        Ok(found) => {
            let silent: Vec<String> =
                found.unanswered_nodes.iter().map(|it| format!("{}: {}", it.node, it.why)).collect();
            Err(silent.join("; "))
        }
        Err(e) => Err(e.to_string()),
    })
}

/// Records this task's maximum scheduling delay in milliseconds. If it is large, the timings measured for
/// other nodes are unreliable too.
async fn watch_lateness(most: Arc<AtomicU64>) {
    loop {
        let due = Instant::now() + TICK;
        sleep(TICK).await;
        most.fetch_max(due.elapsed().as_millis() as u64, Ordering::Relaxed);
    }
}
