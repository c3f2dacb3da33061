//! Implements `probe`: runs the probe server or client and prints its reports.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `render` | Formatting reports as text (no I/O) |
//! | `printer` | Writing output without blocking the measurement |

mod printer;
mod render;

use super::OutputFormat;
use super::output::print_json;
use super::signals::ShutdownSignals;
use crate::args::probe::{ProbeClientArgs, ProbeCommand};
use printer::{EventLineDestination, ProbePrinter};
use std::time::Duration;
use tidegate_api::exit::{CommandFailure, CommandResult, Exit};
use tidegate_api::{ProbeReport, ProbeServerStats};
use tidegate_probe::client::{ProbeClient, ProbeConfig};
use tidegate_probe::server::Server;
use tidegate_probe::{FlowWatcher, MAX_DENIED_PORTS, MAX_TOTAL_CHUNKS_PER_S};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};

const DEFAULT_CONNECT_RATE: u16 = 10;
/// Interval at which the client's flows are polled for events.
const FLOW_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Number of polls between redraws of the table.
const POLLS_PER_REDRAW: u32 = 5;
/// Number of polls between progress lines when no table is shown.
const POLLS_PER_PROGRESS_LINE: u32 = 25;
/// Maximum number of lines in the final report. `-o wide` and JSON output include all flows.
const FINAL_REPORT_LINES_MAX: usize = 30;
/// Interval at which the server prints its counters, if they have changed.
const SERVER_REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Runs `probe server` or `probe client`.
pub(super) async fn run(output: OutputFormat, command: ProbeCommand) -> CommandResult {
    match command {
        ProbeCommand::Server { listen, denied } => {
            let server = Server::start(listen, &normalize_denied_ports(denied)?)?;
            run_server(output, &server).await
        }
        ProbeCommand::Client(args) => run_client(output, *args).await,
    }
}

/// Sorts and deduplicates the `--denied` ports. Fails if there are more than `MAX_DENIED_PORTS`.
fn normalize_denied_ports(mut denied: Vec<u16>) -> Result<Vec<u16>, CommandFailure> {
    denied.sort_unstable();
    denied.dedup();
    match denied.len() {
        0..=MAX_DENIED_PORTS => Ok(denied),
        count => Err(CommandFailure::usage_error(format!(
            "`--denied` lists {count} ports, but the limit is {MAX_DENIED_PORTS}"
        ))),
    }
}

async fn run_server(output: OutputFormat, server: &Server) -> CommandResult {
    let mut signals = ShutdownSignals::new()?;
    let mut printer = ProbePrinter::start(output, EventLineDestination::Stdout);
    let mut last_printed = ProbeServerStats::default();
    let mut tick = interval(SERVER_REPORT_INTERVAL);
    loop {
        tokio::select! {
            () = signals.wait() => break,
            _ = tick.tick() => {}
        }
        let report = server.current_stats();
        if report == last_printed {
            continue;
        }
        match output {
            OutputFormat::Json => printer.print_json_line(&report)?,
            _ if last_printed.listen_address.is_empty() => {
                printer.print_line(&render::format_server_start(&report))?
            }
            _ => printer.print_line(&render::format_server_counters(&report))?,
        }
        last_printed = report;
    }
    printer.finish(String::new(), &mut signals).await.map(|()| Exit::Ok)
}

fn build_config(args: ProbeClientArgs) -> Result<ProbeConfig, CommandFailure> {
    let total_rate = (u32::from(args.tcp) + u32::from(args.udp)) * u32::from(args.rate);
    if total_rate == 0 {
        return Err(CommandFailure::usage_error(
            "no flows to run\n  help: set `--tcp` or `--udp` to at least 1",
        ));
    }
    if total_rate > MAX_TOTAL_CHUNKS_PER_S {
        return Err(CommandFailure::usage_error(format!(
            "the total rate is {total_rate} messages per second, but at most {MAX_TOTAL_CHUNKS_PER_S} can be measured \
             accurately\n  help: lower `--rate`, `--tcp` or `--udp`"
        )));
    }
    let connect_rate: u16 = args.connect_rate.unwrap_or(if args.tcp == 0 { 0 } else { DEFAULT_CONNECT_RATE });
    Ok(ProbeConfig {
        new_connection_interval: Duration::from_secs(1).checked_div(connect_rate.into()),
        server: args.server,
        tcp_flows: args.tcp,
        udp_flows: args.udp,
        send_interval: Duration::from_secs(1) / u32::from(args.rate),
        denied_ports: normalize_denied_ports(args.denied)?,
        report_listen_address: args.report.0,
    })
}

async fn run_client(output: OutputFormat, args: ProbeClientArgs) -> CommandResult {
    let deadline: Option<Instant> = deadline_after(Instant::now(), args.duration);
    let mut client = ProbeClient::start(build_config(args)?).await?;
    let mut signals = ShutdownSignals::new()?;
    let line_output = if output == OutputFormat::Json {
        EventLineDestination::Stderr
    } else {
        EventLineDestination::Stdout
    };
    let mut printer = ProbePrinter::start(output, line_output);
    // Ignore a write error in this callback, because the next write outside it will fail too.
    let on_waiting = |reason| drop(printer.print_line(&format!("waiting for the server: {reason}")));
    tokio::select! {
        started = client.start_flows(on_waiting) => {
            started?;
            printer.print_line(&render::format_client_start(client.config()))?;
            tokio::select! {
                result = print_progress(&client, &mut printer) => result?,
                () = signals.wait() => {}
                () = wait_for_deadline(deadline) => {}
            }
        }
        () = signals.wait() => {}
        () = wait_for_deadline(deadline) => {}
    }
    let server = client.config().server.to_string();
    let report = client.finish().await;
    let final_text = if output == OutputFormat::Json {
        String::new()
    } else {
        render::format_report(&report, output, FINAL_REPORT_LINES_MAX)
    };
    printer.finish(final_text, &mut signals).await?;
    if output == OutputFormat::Json {
        print_json(&report)?;
    }
    exit_status_from_report(&report, &server)
}

/// Returns the time at which the client stops, or `None` if there is no duration or it overflows `Instant`.
fn deadline_after(now: Instant, duration: Option<Duration>) -> Option<Instant> {
    now.checked_add(duration?)
}

async fn wait_for_deadline(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

/// Prints flow events and progress until the output is closed.
async fn print_progress(client: &ProbeClient, printer: &mut ProbePrinter) -> Result<(), CommandFailure> {
    let (mut watcher, mut reported_until) = (FlowWatcher::default(), Duration::ZERO);
    let mut tick = interval(FLOW_POLL_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for poll_count in 1u32.. {
        tick.tick().await;
        for line in client.poll_events(&mut watcher) {
            printer.print_line(&line)?;
        }
        if printer.shows_live_table() {
            if poll_count % POLLS_PER_REDRAW == 1 {
                printer.redraw_table(client.report(Duration::ZERO))?;
            }
        } else if poll_count.is_multiple_of(POLLS_PER_PROGRESS_LINE) {
            let report = client.report(reported_until);
            reported_until = Duration::from_millis(report.elapsed_ms);
            printer.print_line(&render::format_progress(&report))?;
        }
    }
    Ok(())
}

/// Derives the exit status from the final report: code 5 if the probe did not pass, or an error if the server
/// never answered.
fn exit_status_from_report(report: &ProbeReport, server: &str) -> CommandResult {
    if report.flows.is_empty() {
        return Err(CommandFailure::new(
            Exit::Unreachable,
            format!(
                "the probe server at {server} never answered\n  help: start `tidegate probe server` on \
                 that host, and permit its port over TCP and UDP in the policy"
            ),
        ));
    }
    Ok(if render::has_passed(report) { Exit::Ok } else { Exit::Degraded })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if a huge `--for` value causes a panic.
    #[test]
    fn overflowing_duration_means_no_deadline() {
        let (now, minute) = (Instant::now(), Duration::from_secs(60));
        assert_eq!(deadline_after(now, Some(Duration::from_secs(u64::MAX))), None);
        assert_eq!(deadline_after(now, Some(minute)), Some(now + minute));
        assert_eq!(deadline_after(now, None), None);
    }
}
