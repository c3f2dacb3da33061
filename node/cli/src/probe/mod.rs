//! Implements `probe`: runs the probe server or client and prints its reports.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `draw` | Formatting reports as text (no I/O) |
//! | `printer` | Writing output without blocking the measurement |

mod draw;
mod printer;

use super::OutputFormat;
use super::args_probe::{ProbeClientArgs, ProbeVerb};
use super::output::print_json;
use super::top::terminal::EndSignals;
use printer::{LineOutput, ProbePrinter};
use std::time::Duration;
use tidegate_api::exit::{Exit, VerbFailure, VerbResult};
use tidegate_api::{ProbeReport, ProbeServer};
use tidegate_probe::client::{ProbeClient, ProbePlan};
use tidegate_probe::server::Server;
use tidegate_probe::{BookWatch, DENIED_MAX, TOTAL_PER_S_MAX};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};

/// Interval at which the client's flows are polled for events.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// Number of polls between redraws of the table.
const DRAW_LOOKS: u32 = 5;
/// Number of polls between progress lines when no table is shown.
const TELL_LOOKS: u32 = 25;
/// Maximum number of lines in the final report. `-o wide` and JSON output include all flows.
const FLOWS_SHOWN: usize = 30;
/// Interval at which the server prints its counters, if they have changed.
const SERVER_TELLS_EVERY: Duration = Duration::from_secs(10);

/// Runs `probe server` or `probe client`.
pub(super) async fn probe(output: OutputFormat, verb: ProbeVerb) -> VerbResult {
    match verb {
        ProbeVerb::Server { listen, denied } => {
            let server = Server::start(listen, &ports(denied)?)?;
            serve(output, &server).await
        }
        ProbeVerb::Client(args) => measure(output, *args).await,
    }
}

/// Sorts and deduplicates the `--denied` ports. Fails if there are more than `DENIED_MAX`.
fn ports(mut denied: Vec<u16>) -> Result<Vec<u16>, VerbFailure> {
    denied.sort_unstable();
    denied.dedup();
    match denied.len() {
        0..=DENIED_MAX => Ok(denied),
        count => {
            Err(VerbFailure::usage(format!("`--denied` lists {count} ports, but the limit is {DENIED_MAX}")))
        }
    }
}

async fn serve(output: OutputFormat, server: &Server) -> VerbResult {
    let mut ends = EndSignals::new()?;
    let mut printer = ProbePrinter::start(output, LineOutput::Stdout);
    let mut told = ProbeServer::default();
    let mut tick = interval(SERVER_TELLS_EVERY);
    loop {
        tokio::select! {
            () = ends.wait() => break,
            _ = tick.tick() => {}
        }
        let report = server.report();
        if report == told {
            continue;
        }
        match output {
            OutputFormat::Json => printer.say_json(&report)?,
            _ if told.listen.is_empty() => printer.say(&draw::listening(&report))?,
            _ => printer.say(&draw::served(&report))?,
        }
        told = report;
    }
    printer.end(String::new(), &mut ends).await.map(|()| Exit::Ok)
}

fn plan(args: ProbeClientArgs) -> Result<ProbePlan, VerbFailure> {
    let total = (u32::from(args.tcp) + u32::from(args.udp)) * u32::from(args.rate);
    if total == 0 {
        return Err(VerbFailure::usage("no flows to run\n  help: set `--tcp` or `--udp` to at least 1"));
    }
    if total > TOTAL_PER_S_MAX {
        return Err(VerbFailure::usage(format!(
            "the total rate is {total} messages per second, but at most {TOTAL_PER_S_MAX} can be measured \
             accurately\n  help: lower `--rate`, `--tcp` or `--udp`"
        )));
    }
    Ok(ProbePlan {
        server: args.server,
        tcp: args.tcp,
        udp: args.udp,
        every: Duration::from_secs(1) / u32::from(args.rate),
        denied: ports(args.denied)?,
        report: args.report.0,
    })
}

async fn measure(output: OutputFormat, args: ProbeClientArgs) -> VerbResult {
    let end = args.lasts.map(|lasts| Instant::now() + lasts);
    let mut client = ProbeClient::start(plan(args)?).await?;
    let mut ends = EndSignals::new()?;
    let lines = if output == OutputFormat::Json { LineOutput::Stderr } else { LineOutput::Stdout };
    let mut printer = ProbePrinter::start(output, lines);
    // Ignore a write error in this callback, because the next write outside it will fail too.
    let waiting = |why| drop(printer.say(&format!("waiting for the server: {why}")));
    tokio::select! {
        begun = client.begin(waiting) => {
            begun?;
            printer.say(&draw::begun(client.plan()))?;
            tokio::select! {
                told = tell(&client, &mut printer) => told?,
                () = ends.wait() => {}
                () = until(end) => {}
            }
        }
        () = ends.wait() => {}
        () = until(end) => {}
    }
    let server = client.plan().server.to_string();
    let report = client.end().await;
    let last =
        if output == OutputFormat::Json { String::new() } else { draw::text(&report, output, FLOWS_SHOWN) };
    printer.end(last, &mut ends).await?;
    if output == OutputFormat::Json {
        print_json(&report)?;
    }
    judge(&report, &server)
}

async fn until(end: Option<Instant>) {
    match end {
        Some(end) => sleep_until(end).await,
        None => std::future::pending().await,
    }
}

/// Prints flow events and progress until the output is closed.
async fn tell(client: &ProbeClient, printer: &mut ProbePrinter) -> Result<(), VerbFailure> {
    let (mut watch, mut told_until) = (BookWatch::default(), Duration::ZERO);
    let mut tick = interval(LOOK_EVERY);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for look in 1u32.. {
        tick.tick().await;
        for line in client.look(&mut watch) {
            printer.say(&line)?;
        }
        if printer.has_table() {
            if look % DRAW_LOOKS == 1 {
                printer.show(client.report(Duration::ZERO))?;
            }
        } else if look.is_multiple_of(TELL_LOOKS) {
            let report = client.report(told_until);
            told_until = Duration::from_millis(report.at_ms);
            printer.say(&draw::line(&report))?;
        }
    }
    Ok(())
}

/// Derives the exit status from the final report: code 5 if the probe did not pass, or an error if the server
/// never answered.
fn judge(report: &ProbeReport, server: &str) -> VerbResult {
    if report.flows.is_empty() {
        return Err(VerbFailure::new(
            Exit::Unreachable,
            format!(
                "the probe server at {server} never answered\n  help: start `tidegate probe server` on \
                 that host, and permit its port over TCP and UDP in the policy"
            ),
        ));
    }
    Ok(if draw::is_whole(report) { Exit::Ok } else { Exit::Degraded })
}
