//! The `drill list`, `run` and `report` commands.

pub mod render;

use super::args_drill::{DrillVerb, ReportFormat};
use super::ask::{confirm, gate};
use super::output::{print, print_json, print_table, print_value};
use super::{OutputFormat, output};
use std::time::{Duration, Instant};
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{Exit, VerbFailure, VerbResult};
use tidegate_api::question;
use tidegate_api::{
    DrillEnd, DrillList, DrillPlan, DrillReport, DrillReportQuery, DrillReports, DrillRequest, DrillVerdict,
};
use tokio::signal::unix::{SignalKind, signal};

/// Polling interval for a running drill.
const LOOK: Duration = Duration::from_millis(250);

/// Runs a `drill` subcommand.
pub(super) async fn drill(
    client: &ControlClient,
    output: OutputFormat,
    yes: bool,
    verb: DrillVerb,
) -> VerbResult {
    match verb {
        DrillVerb::List => list(client, output).await,
        DrillVerb::Run { name, node, probe } => {
            let request = DrillRequest { name, node, probe, by: None };
            run(client, output, yes, &request).await
        }
        DrillVerb::Report { id, format } => report(client, output, id, format).await,
    }
}

async fn list(client: &ControlClient, output: OutputFormat) -> VerbResult {
    let all: DrillList = client.get(question::Drills).await?;
    print_value(output, &all, render::list).map(|()| Exit::Ok)
}

async fn run(client: &ControlClient, output: OutputFormat, yes: bool, request: &DrillRequest) -> VerbResult {
    let plan: DrillPlan = client.ask(question::PlanDrill, request).await?;
    eprint!("{}", render::plan(&plan));
    gate(yes, &format!("`drill run {}` disrupts {}", plan.name, plan.hurts.join(", ")))?;
    confirm(yes, "Start the drill?")?;
    let begun: DrillReport = client.ask(question::RunDrill, request).await?;
    let limit = Duration::from_secs(plan.lasts_s_max + 60);
    let report = follow(client, begun, limit).await?;
    print_value(output, &report, render::terminal)?;
    // Repeat the verdict, because the report's first line has usually scrolled off the screen by now.
    if output != OutputFormat::Json {
        eprintln!("\n{}", render::outcome(&report));
    }
    Ok(exit(report.verdict))
}

fn exit(verdict: DrillVerdict) -> Exit {
    match verdict {
        DrillVerdict::Passed => Exit::Ok,
        DrillVerdict::Failed => Exit::Degraded,
        DrillVerdict::Running | DrillVerdict::Inconclusive | DrillVerdict::Stopped => Exit::Error,
    }
}

/// Progress of a request to abort the drill.
#[derive(Clone, Copy, PartialEq, Eq)]
enum EarlyStop {
    No,
    Wanted,
    /// The drill's coordinator has received the request.
    Heard,
}

/// Prints the drill's progress until it ends, and returns the final report. Tolerates failed requests until
/// `limit` has elapsed, because the drill may kill the local daemon. The first Ctrl-C aborts the drill, and
/// the second stops waiting for it.
async fn follow(
    client: &ControlClient,
    begun: DrillReport,
    limit: Duration,
) -> Result<DrillReport, VerbFailure> {
    let query = DrillReportQuery { id: Some(begun.id.clone()), conductor: Some(begun.conductor.clone()) };
    let (began, mut shown) = (Instant::now(), 0);
    let mut stop = EarlyStop::No;
    // Use one signal stream for the entire loop, so that a Ctrl-C during a request is not lost.
    let mut interrupts = signal(SignalKind::interrupt())
        .map_err(|e| VerbFailure::error(format!("cannot wait for Ctrl-C: {e}")))?;
    loop {
        tokio::select! {
            () = tokio::time::sleep(LOOK) => {}
            _ = interrupts.recv() => {
                if stop != EarlyStop::No {
                    return Err(VerbFailure::error(gone(&begun, "stopped waiting for the drill")));
                }
                stop = EarlyStop::Wanted;
                eprintln!("stopping the drill and removing the injected faults");
            }
        }
        if stop == EarlyStop::Wanted {
            let end = DrillEnd { id: begun.id.clone(), conductor: begun.conductor.clone() };
            // A partitioned node cannot forward the request immediately, so retry on the next poll.
            if client.ask(question::EndDrill, &end).await.is_ok() {
                stop = EarlyStop::Heard;
            }
        }
        let found = client.ask(question::DrillReports, &query).await;
        let Some(report) = found.ok().and_then(|mut all| all.reports.pop()) else {
            // The drill's own fault can make the report unavailable for a while.
            if began.elapsed() > limit {
                return Err(VerbFailure::new(
                    Exit::Unreachable,
                    gone(&begun, "cannot get the status of the drill"),
                ));
            }
            continue;
        };
        // The final timeline is re-sorted to include the nodes' events, so do not print it as progress.
        if report.verdict != DrillVerdict::Running {
            return Ok(report);
        }
        for step in report.timeline.iter().skip(shown) {
            eprintln!("{}", render::progress(step).trim_end());
        }
        shown = report.timeline.len();
    }
}

fn gone(begun: &DrillReport, what: &str) -> String {
    format!(
        "{what}; the drill continues in the background and ends automatically\n  help: run `tidegate drill \
         report {}` on {} to see the result",
        begun.id, begun.conductor
    )
}

async fn report(
    client: &ControlClient,
    output: OutputFormat,
    id: Option<String>,
    format: ReportFormat,
) -> VerbResult {
    let is_one = id.is_some();
    let all = client.ask(question::DrillReports, &DrillReportQuery { id, conductor: None }).await?;
    for silent in &all.unanswered_nodes {
        eprintln!("tidegate: cannot get the drill reports from {}: {}", silent.node, silent.why);
    }
    let exit = if all.unanswered_nodes.is_empty() { Exit::Ok } else { Exit::Degraded };
    if format.junit {
        return print(&render::junit(&all.reports)).map(|()| exit);
    }
    if !is_one && format == ReportFormat::default() {
        return several(&all, output).map(|()| exit);
    }
    let Some(report) = all.reports.first() else {
        return Err(VerbFailure::error(
            "there are no drill reports yet\n  help: run a drill with `tidegate drill run NAME`",
        ));
    };
    match (format, output) {
        (ReportFormat { html: true, .. }, _) => print(&render::html(report))?,
        (ReportFormat { markdown: true, .. }, _) => print(&render::markdown(report))?,
        (_, OutputFormat::Json) => print_json(report)?,
        _ => print(&render::terminal(report))?,
    }
    Ok(exit)
}

fn several(all: &DrillReports, output: OutputFormat) -> Result<(), VerbFailure> {
    if output == OutputFormat::Json {
        return print_json(all);
    }
    let row = |report: &DrillReport| {
        let took = output::duration(Some(report.took_ms as f64 / 1e3));
        let verdict = serde_json::to_value(report.verdict).ok();
        let verdict = verdict.and_then(|it| it.as_str().map(str::to_owned)).unwrap_or_default();
        vec![report.id.clone(), verdict, took, report.summary.clone()]
    };
    print_table(&["REPORT", "VERDICT", "TOOK", "SUMMARY"], all.reports.iter().map(row))
}
