//! The `drill list`, `run` and `report` commands. A drill is a failover test that injects a fault.

pub mod render;

use super::output::{print, print_as_json_or_text, print_json, print_table, print_verbatim};
use super::prompt::{confirm, require_yes_or_terminal};
use super::{OutputFormat, output};
use crate::args::drill::{DrillCommand, ReportFormat};
use std::io::IsTerminal;
use std::time::{Duration, Instant};
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandFailure, CommandResult, Exit};
use tidegate_api::markup::escape_line;
use tidegate_api::request;
use tidegate_api::{
    DrillList, DrillPlan, DrillReport, DrillReportQuery, DrillReports, DrillRequest, DrillVerdict,
    EndDrillRequest,
};
use tokio::signal::unix::{SignalKind, signal};

/// Polling interval for a running drill.
const PROGRESS_POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) async fn run(
    client: &ControlClient,
    output: OutputFormat,
    yes: bool,
    command: DrillCommand,
) -> CommandResult {
    match command {
        DrillCommand::List => run_list(client, output).await,
        DrillCommand::Run { name, node, probe } => {
            let request =
                DrillRequest { name, target_node: node, probe_results_url: probe, requested_by: None };
            run_drill(client, output, yes, &request).await
        }
        DrillCommand::Report { id, format } => run_report(client, output, id, format).await,
    }
}

async fn run_list(client: &ControlClient, output: OutputFormat) -> CommandResult {
    let drills: DrillList = client.get(request::Drills).await?;
    print_as_json_or_text(output, &drills, render::format_drill_list).map(|()| Exit::Ok)
}

async fn run_drill(
    client: &ControlClient,
    output: OutputFormat,
    yes: bool,
    request: &DrillRequest,
) -> CommandResult {
    let plan: DrillPlan = client.query(request::PlanDrill, request).await?;
    eprint!("{}", render::format_plan(&plan));
    require_yes_or_terminal(
        yes,
        &format!("`drill run {}` disrupts {}", plan.name, plan.target_nodes.join(", ")),
    )?;
    confirm(yes, "Start the drill?")?;
    let initial_report: DrillReport = client.query(request::RunDrill, request).await?;
    let timeout = Duration::from_secs(plan.duration_s_max + 60);
    let report = poll_until_finished(client, initial_report, timeout, output).await;
    replace_status_line("");
    let report = report?;
    print_as_json_or_text(output, &report, render::report_after_plan)?;
    Ok(exit_code(report.verdict))
}

/// Shows a line that the next call overwrites, if standard error is a terminal.
fn replace_status_line(text: &str) {
    if std::io::stderr().is_terminal() {
        // A longer line could wrap, and only its last part would be erased.
        output::eprint_verbatim(&format!("\r\x1b[K{:.79}", escape_line(text)));
    }
}

fn exit_code(verdict: DrillVerdict) -> Exit {
    match verdict {
        DrillVerdict::Passed => Exit::Ok,
        DrillVerdict::Failed => Exit::Degraded,
        DrillVerdict::Running | DrillVerdict::Inconclusive | DrillVerdict::Stopped => Exit::Error,
    }
}

/// Progress of a request to abort the drill.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AbortRequestState {
    NotRequested,
    Requested,
    /// The drill's coordinator has received the request.
    Acknowledged,
}

/// Prints the drill's progress until it ends, and returns the final report. Tolerates failed requests until
/// `timeout` has elapsed, because the drill may kill the local daemon. The first Ctrl-C aborts the drill, and
/// the second stops waiting for it.
async fn poll_until_finished(
    client: &ControlClient,
    initial_report: DrillReport,
    timeout: Duration,
    output: OutputFormat,
) -> Result<DrillReport, CommandFailure> {
    let query = DrillReportQuery {
        id: Some(initial_report.id.clone()),
        coordinator: Some(initial_report.coordinator.clone()),
    };
    let (started_at, mut printed_steps) = (Instant::now(), 0);
    let mut abort_state = AbortRequestState::NotRequested;
    // Use one signal stream for the entire loop, so that a Ctrl-C during a request is not lost.
    let mut interrupts = signal(SignalKind::interrupt())
        .map_err(|e| CommandFailure::error(format!("cannot wait for Ctrl-C: {e}")))?;
    loop {
        tokio::select! {
            () = tokio::time::sleep(PROGRESS_POLL_INTERVAL) => {}
            _ = interrupts.recv() => {
                if abort_state != AbortRequestState::NotRequested {
                    return Err(CommandFailure::error(drill_continues_in_background_message(&initial_report, "stopped waiting for the drill")));
                }
                abort_state = AbortRequestState::Requested;
                replace_status_line("");
                eprintln!("stopping the drill and removing the injected faults");
            }
        }
        if abort_state == AbortRequestState::Requested {
            let abort_request = EndDrillRequest {
                id: initial_report.id.clone(),
                coordinator: initial_report.coordinator.clone(),
            };
            // A partitioned node cannot forward the request immediately, so retry on the next poll.
            if client.query(request::EndDrill, &abort_request).await.is_ok() {
                abort_state = AbortRequestState::Acknowledged;
            }
        }
        let result = client.query(request::DrillReports, &query).await;
        let Some(report) = result.ok().and_then(|mut response| response.reports.pop()) else {
            // The drill's own fault can make the report unavailable for a while.
            if started_at.elapsed() > timeout {
                return Err(CommandFailure::new(
                    Exit::Unreachable,
                    drill_continues_in_background_message(
                        &initial_report,
                        "cannot get the status of the drill",
                    ),
                ));
            }
            continue;
        };
        if report.verdict != DrillVerdict::Running {
            return Ok(report);
        }
        for step in report.timeline.iter().skip(printed_steps) {
            match output {
                OutputFormat::Json => eprintln!("{}", render::progress_line(step).trim_end()),
                // The report will show the step again, among the nodes' events.
                _ => replace_status_line(&render::progress_line(step)),
            }
        }
        printed_steps = report.timeline.len();
    }
}

fn drill_continues_in_background_message(initial_report: &DrillReport, reason: &str) -> String {
    format!(
        "{reason}; the drill continues in the background and ends automatically\n  help: run `tidegate drill \
         report {}` on {} to see the result",
        initial_report.id, initial_report.coordinator
    )
}

async fn run_report(
    client: &ControlClient,
    output: OutputFormat,
    id: Option<String>,
    format: ReportFormat,
) -> CommandResult {
    let is_single_report = id.is_some();
    let response = client.query(request::DrillReports, &DrillReportQuery { id, coordinator: None }).await?;
    for node in &response.unanswered_nodes {
        eprintln!("tidegate: cannot get the drill reports from {}: {}", node.node, node.reason);
    }
    let exit = if response.unanswered_nodes.is_empty() { Exit::Ok } else { Exit::Degraded };
    if format.junit {
        return print_verbatim(&render::junit_report(&response.reports)).map(|()| exit);
    }
    if !is_single_report && format == ReportFormat::default() {
        return print_report_list(&response, output).map(|()| exit);
    }
    let Some(report) = response.reports.first() else {
        return Err(CommandFailure::error(
            "there are no drill reports yet\n  help: run a drill with `tidegate drill run NAME`",
        ));
    };
    match (format, output) {
        (ReportFormat { html: true, .. }, _) => print_verbatim(&render::html_report(report))?,
        (ReportFormat { markdown: true, .. }, _) => print_verbatim(&render::markdown_report(report))?,
        (_, OutputFormat::Json) => print_json(report)?,
        _ => print(&render::terminal_report(report))?,
    }
    Ok(exit)
}

fn print_report_list(response: &DrillReports, output: OutputFormat) -> Result<(), CommandFailure> {
    if output == OutputFormat::Json {
        return print_json(response);
    }
    let row = |report: &DrillReport| {
        let elapsed = output::format_duration(Some(report.took_ms as f64 / 1e3));
        let verdict = serde_json::to_value(report.verdict).ok();
        let verdict = verdict.and_then(|it| it.as_str().map(str::to_owned)).unwrap_or_default();
        vec![report.id.clone(), verdict, elapsed, report.summary.clone()]
    };
    print_table(&["REPORT", "VERDICT", "TOOK", "SUMMARY"], response.reports.iter().map(row))
}
