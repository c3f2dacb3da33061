//! Formats probe reports as text. Performs no I/O.

use crate::OutputFormat;
use crate::output::{duration, table};
use tidegate_api::{ProbeFlow, ProbeReport, ProbeServer};
use tidegate_probe::client::ProbePlan;

/// The report mentions a stall of the probe client itself if it lasted at least this long.
const PAUSE_MS: f64 = 10.0;

type ProbeColumn = (&'static str, fn(&ProbeFlow) -> String);

/// The columns of the flow table. Only the first `COLUMNS_SHORT` are shown without `-o wide`.
const COLUMNS: [ProbeColumn; 11] = [
    ("FLOW", |f| f.flow.clone()),
    ("STATE", |f| f.state.clone()),
    ("GAP", |f| gap(f.gap_ms)),
    ("MAX-GAP", |f| gap(f.gap_max_ms)),
    ("LOST", |f| f.lost.to_string()),
    ("RESETS", |f| f.resets.to_string()),
    ("CORRUPT", |f| f.corrupted_bytes.to_string()),
    ("SENT", |f| f.sent.to_string()),
    ("DUPLICATE", |f| f.doubled.to_string()),
    ("REORDERED", |f| f.overtaken.to_string()),
    ("LATE", |f| f.late.to_string()),
];
const COLUMNS_SHORT: usize = 8;

/// Formats the server's startup message.
pub(super) fn listening(server: &ProbeServer) -> String {
    let denied: Vec<_> = server.denied.iter().map(|denied| denied.port.to_string()).collect();
    let denied = match denied.is_empty() {
        true => String::new(),
        false => format!("; counting traffic to denied ports {}", denied.join(", ")),
    };
    format!("listening on {} (TCP and UDP){denied}", server.listen)
}

/// Formats the server's traffic counters.
pub(super) fn served(server: &ProbeServer) -> String {
    let more = [("connections refused", server.refused_connections), ("invalid messages", server.ignored)];
    let more = more.iter().filter(|(_, count)| *count > 0).map(|(what, count)| format!(", {count} {what}"));
    let denied =
        server.denied.iter().map(|denied| format!(", {} reached denied port {}", denied.seen, denied.port));
    format!(
        "{} connections, {} chunks and {} datagrams answered{}",
        server.connections,
        server.chunks,
        server.datagrams,
        more.chain(denied).collect::<String>()
    )
}

/// Formats the message that the client prints when it starts its flows.
pub(super) fn begun(plan: &ProbePlan) -> String {
    let report = plan.report.map(|address| format!("; the report is at http://{address}/v1/probe"));
    format!(
        "{} is reachable; starting {} TCP and {} UDP flows{}",
        plan.server,
        plan.tcp,
        plan.udp,
        report.unwrap_or_default()
    )
}

/// Formats a one-line progress summary.
pub(super) fn line(report: &ProbeReport) -> String {
    let running = report.flows.iter().filter(|flow| flow.state == "running").count();
    format!(
        "{running} of {} flows running, longest gap {}, {}{}",
        report.flows.len(),
        gap(report.gaps_ms.max),
        troubles(report),
        denied(report)
    )
}

/// Formats the full report, omitting the least affected flows to fit into `lines` lines. With `-o wide`, all
/// flows are listed.
pub(super) fn text(report: &ProbeReport, output: OutputFormat, lines: usize) -> String {
    let mut head = vec![
        format!(
            "{} after {}: {}{}",
            report.server,
            duration(Some(report.at_ms as f64 / 1000.0)),
            troubles(report),
            denied(report)
        ),
        format!(
            "longest gap per flow: median {}, 99th percentile {}, maximum {}",
            gap(report.gaps_ms.p50),
            gap(report.gaps_ms.p99),
            gap(report.gaps_ms.max)
        ),
    ];
    if report.paused_max_ms >= PAUSE_MS {
        head.push(format!(
            "the probe client itself stalled for up to {}, which may explain some gaps in the test traffic",
            gap(report.paused_max_ms)
        ));
    }
    if !report.denied_unwatched.is_empty() {
        let ports: Vec<_> = report.denied_unwatched.iter().map(u16::to_string).collect();
        head.push(format!(
            "cannot check that the firewall denies port {}. Give `tidegate probe server` the same \
             `--denied` ports, so that it can detect traffic that gets through",
            ports.join(", ")
        ));
    }
    let room = if output == OutputFormat::Wide { usize::MAX } else { lines.saturating_sub(head.len() + 2) };
    let mut flows: Vec<_> = report.flows.iter().collect();
    flows.sort_by(|a, b| trouble(b).total_cmp(&trouble(a)));
    let shown = if output == OutputFormat::Wide { &COLUMNS[..] } else { &COLUMNS[..COLUMNS_SHORT] };
    let header: Vec<_> = shown.iter().map(|(name, _)| *name).collect();
    let rows = flows.iter().take(room).map(|flow| shown.iter().map(|(_, cell)| cell(flow)).collect());
    let mut text = head.join("\n") + "\n" + &table(&header, rows);
    if let Some(more) = flows.len().checked_sub(room).filter(|more| *more > 0) {
        text += &format!("and {more} more flows with shorter gaps\n");
    }
    text
}

/// Returns true if the probe passed: every flow is running and has received replies without loss, resets or
/// corruption, and the server monitored all denied ports and saw no traffic on them.
pub(super) fn is_whole(report: &ProbeReport) -> bool {
    let is_whole = |flow: &ProbeFlow| {
        let troubles = flow.lost + flow.resets + flow.corrupted_bytes;
        flow.state == "running" && flow.received > 0 && troubles == 0
    };
    report.flows.iter().all(is_whole) && report.denied_seen == 0 && report.denied_unwatched.is_empty()
}

/// Returns the flow's sort key, highest first: flows that are not running, then flows by longest gap.
fn trouble(flow: &ProbeFlow) -> f64 {
    if flow.state == "running" { flow.gap_max_ms } else { f64::MAX }
}

fn troubles(report: &ProbeReport) -> String {
    let sum = |count: fn(&ProbeFlow) -> u64| report.flows.iter().map(count).sum::<u64>();
    format!(
        "{} datagrams lost, {} connections broken, {} bytes corrupted",
        sum(|flow| flow.lost),
        sum(|flow| flow.resets),
        sum(|flow| flow.corrupted_bytes)
    )
}

fn denied(report: &ProbeReport) -> String {
    match report.denied_sent {
        0 => String::new(),
        sent => format!(", {} of {sent} probes reached denied ports", report.denied_seen),
    }
}

/// Formats a duration of `ms` milliseconds, in larger units from one second up.
fn gap(ms: f64) -> String {
    if ms < 1_000.0 { format!("{ms:.1} ms") } else { duration(Some(ms / 1_000.0)) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_api::Gaps;

    fn flow(name: &str, state: &str, gap_max_ms: f64) -> ProbeFlow {
        ProbeFlow {
            flow: name.to_owned(),
            state: state.to_owned(),
            received: 1,
            gap_max_ms,
            ..ProbeFlow::default()
        }
    }

    fn report(flows: Vec<ProbeFlow>) -> ProbeReport {
        let gaps_ms = Gaps { p50: 20.0, p99: 30.0, max: 1_500.0 };
        ProbeReport { server: "fw:7600".to_owned(), at_ms: 62_000, gaps_ms, flows, ..ProbeReport::default() }
    }

    /// Fails if the worst flows are omitted, or if the text exceeds its line limit.
    #[test]
    fn the_worst_flows_come_first() {
        let flows = (0..30).map(|number| flow(&format!("f{number}"), "running", f64::from(number)));
        let report = report(flows.chain([flow("standing", "silent", 5.0)]).collect());
        let shown = text(&report, OutputFormat::Table, 10);
        let rows: Vec<_> = shown.lines().skip(3).filter_map(|line| line.split_whitespace().next()).collect();
        assert_eq!(rows, ["standing", "f29", "f28", "f27", "f26", "f25", "and"], "{shown}");
        assert!(shown.lines().count() <= 10 && shown.contains("maximum 1.5s"), "{shown}");
        let wide = text(&report, OutputFormat::Wide, 10);
        assert!(wide.contains("f0 ") && wide.contains("REORDERED"), "{wide}");
    }

    /// Fails if the probe passes despite any one kind of fault.
    #[test]
    fn any_trouble_is_one() {
        let good = flow("f", "running", 1.0);
        assert!(is_whole(&report(vec![good.clone()])));
        for bad in [
            ProbeFlow { lost: 1, ..good.clone() },
            ProbeFlow { resets: 1, ..good.clone() },
            ProbeFlow { corrupted_bytes: 1, ..good.clone() },
            ProbeFlow { received: 0, ..good.clone() },
            ProbeFlow { state: "silent".to_owned(), ..good.clone() },
        ] {
            assert!(!is_whole(&report(vec![good.clone(), bad.clone()])), "{bad:?}");
        }
        assert!(!is_whole(&ProbeReport { denied_seen: 1, ..report(vec![good.clone()]) }));
        assert!(!is_whole(&ProbeReport { denied_unwatched: vec![23], ..report(vec![good]) }));
    }
}
