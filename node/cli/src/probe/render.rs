//! Formats probe reports as text. Performs no I/O.

use crate::OutputFormat;
use crate::output::{format_duration, format_table};
use tidegate_api::value_text::format_duration_ms;
use tidegate_api::{ProbeFlow, ProbeReport, ProbeServerStats};
use tidegate_probe::client::ProbeConfig;

/// The report mentions a stall of the probe client itself if it lasted at least this long.
const CLIENT_STALL_SHOWN_MIN_MS: f64 = 10.0;

type ProbeColumn = (&'static str, fn(&ProbeFlow) -> String);

/// The columns of the flow table. Only the first `NON_WIDE_COLUMN_COUNT` are shown without `-o wide`.
const FLOW_COLUMNS: [ProbeColumn; 11] = [
    ("FLOW", |f| f.protocol_and_endpoints.clone()),
    ("STATE", |f| f.state.clone()),
    ("GAP", |f| format_duration_ms(f.since_last_reply_ms)),
    ("MAX-GAP", |f| format_duration_ms(f.longest_reply_gap_ms)),
    ("LOST", |f| f.lost.to_string()),
    ("RESETS", |f| f.resets.to_string()),
    ("CORRUPT", |f| f.corrupted_bytes.to_string()),
    ("SENT", |f| f.sent.to_string()),
    ("DUPLICATE", |f| f.duplicated.to_string()),
    ("REORDERED", |f| f.reordered.to_string()),
    ("LATE", |f| f.late_replies.to_string()),
];
const NON_WIDE_COLUMN_COUNT: usize = 8;

pub(super) fn format_server_start(server: &ProbeServerStats) -> String {
    let denied: Vec<_> = server.denied_ports.iter().map(|denied| denied.port.to_string()).collect();
    let denied = match denied.is_empty() {
        true => String::new(),
        false => format!("; counting traffic to denied ports {}", denied.join(", ")),
    };
    format!("listening on {} (TCP and UDP){denied}", server.listen_address)
}

pub(super) fn format_server_counters(server: &ProbeServerStats) -> String {
    let error_counts =
        [("connections refused", server.refused_connections), ("invalid messages", server.ignored_messages)];
    let error_counts = error_counts
        .iter()
        .filter(|(_, count)| *count > 0)
        .map(|(label, count)| format!(", {count} {label}"));
    let denied = server
        .denied_ports
        .iter()
        .map(|denied| format!(", {} reached denied port {}", denied.datagrams_and_connections, denied.port));
    format!(
        "{} connections, {} chunks and {} datagrams answered{}",
        server.open_connections,
        server.echoed_tcp_chunks,
        server.echoed_udp_datagrams,
        error_counts.chain(denied).collect::<String>()
    )
}

/// Formats the message that the client prints when it starts its flows.
pub(super) fn format_client_start(config: &ProbeConfig) -> String {
    let report =
        config.report_listen_address.map(|address| format!("; the report is at http://{address}/v1/probe"));
    format!(
        "{} is reachable; starting {} TCP and {} UDP flows{}",
        config.server,
        config.tcp_flows,
        config.udp_flows,
        report.unwrap_or_default()
    )
}

/// Formats a one-line progress summary.
pub(super) fn format_progress(report: &ProbeReport) -> String {
    let running = report.flows.iter().filter(|flow| flow.state == "running").count();
    let failed_connections: String = match report.new_connections.map_or(0, |it| it.failed) {
        0 => String::new(),
        count => format!(", {count} new connections failed"),
    };
    format!(
        "{running} of {} flows running, longest gap {}, {}{}{failed_connections}",
        report.flows.len(),
        format_duration_ms(report.longest_traffic_gaps_ms.max),
        format_lost_broken_corrupted_counts(report),
        format_denied_port_counts(report)
    )
}

/// Formats the full report, omitting the least affected flows to fit into `lines_max` lines. With `-o wide`, all
/// flows are listed.
pub(super) fn format_report(report: &ProbeReport, output: OutputFormat, lines_max: usize) -> String {
    let mut summary_lines = vec![
        format!(
            "{} after {}: {}{}",
            report.server,
            format_duration(Some(report.elapsed_ms as f64 / 1000.0)),
            format_lost_broken_corrupted_counts(report),
            format_denied_port_counts(report)
        ),
        format!(
            "longest gap per flow: median {}, 99th percentile {}, maximum {}",
            format_duration_ms(report.longest_traffic_gaps_ms.p50),
            format_duration_ms(report.longest_traffic_gaps_ms.p99),
            format_duration_ms(report.longest_traffic_gaps_ms.max)
        ),
    ];
    summary_lines.extend(report.new_connections.map(|it| {
        format!(
            "new connections: {} of {} failed, longest outage {}",
            it.failed,
            it.failed + it.succeeded,
            format_duration_ms(it.outage_max_ms)
        )
    }));
    if report.longest_probe_stall_ms >= CLIENT_STALL_SHOWN_MIN_MS {
        summary_lines.push(format!(
            "the probe client itself stalled for up to {}, which may explain some gaps in the test traffic",
            format_duration_ms(report.longest_probe_stall_ms)
        ));
    }
    if !report.unmonitored_denied_ports.is_empty() {
        let ports: Vec<_> = report.unmonitored_denied_ports.iter().map(u16::to_string).collect();
        summary_lines.push(format!(
            "cannot check that the firewall denies port {}. Give `tidegate probe server` the same \
             `--denied` ports, so that it can detect traffic that gets through",
            ports.join(", ")
        ));
    }
    let rows_max = if output == OutputFormat::Wide {
        usize::MAX
    } else {
        lines_max.saturating_sub(summary_lines.len() + 2)
    };
    let mut flows: Vec<_> = report.flows.iter().collect();
    flows.sort_by(|a, b| severity_sort_key(b).total_cmp(&severity_sort_key(a)));
    let columns =
        if output == OutputFormat::Wide { &FLOW_COLUMNS[..] } else { &FLOW_COLUMNS[..NON_WIDE_COLUMN_COUNT] };
    let header: Vec<_> = columns.iter().map(|(name, _)| *name).collect();
    let rows = flows.iter().take(rows_max).map(|flow| columns.iter().map(|(_, cell)| cell(flow)).collect());
    let mut text = summary_lines.join("\n") + "\n" + &format_table(&header, rows);
    if let Some(omitted) = flows.len().checked_sub(rows_max).filter(|omitted| *omitted > 0) {
        text += &format!("and {omitted} more flows with shorter gaps\n");
    }
    text
}

/// Returns true if the probe passed: every flow is running and has received replies without loss, resets or
/// corruption, and the server monitored all denied ports and saw no traffic on them.
pub(super) fn has_passed(report: &ProbeReport) -> bool {
    let flow_passed = |flow: &ProbeFlow| {
        let fault_count = flow.lost + flow.resets + flow.corrupted_bytes;
        flow.state == "running" && flow.received > 0 && fault_count == 0
    };
    report.flows.iter().all(flow_passed)
        && report.denied_probes_leaked == 0
        && report.unmonitored_denied_ports.is_empty()
}

/// Returns the flow's sort key, highest first: flows that are not running, then flows by longest gap.
fn severity_sort_key(flow: &ProbeFlow) -> f64 {
    if flow.state == "running" { flow.longest_reply_gap_ms } else { f64::MAX }
}

fn format_lost_broken_corrupted_counts(report: &ProbeReport) -> String {
    let sum = |count: fn(&ProbeFlow) -> u64| report.flows.iter().map(count).sum::<u64>();
    format!(
        "{} datagrams lost, {} connections broken, {} bytes corrupted",
        sum(|flow| flow.lost),
        sum(|flow| flow.resets),
        sum(|flow| flow.corrupted_bytes)
    )
}

fn format_denied_port_counts(report: &ProbeReport) -> String {
    match report.denied_probes_sent {
        0 => String::new(),
        sent => format!(", {} of {sent} probes reached denied ports", report.denied_probes_leaked),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_api::GapDistribution;

    fn sample_flow(name: &str, state: &str, gap_max_ms: f64) -> ProbeFlow {
        ProbeFlow {
            protocol_and_endpoints: name.to_owned(),
            state: state.to_owned(),
            received: 1,
            longest_reply_gap_ms: gap_max_ms,
            ..ProbeFlow::default()
        }
    }

    fn sample_report(flows: Vec<ProbeFlow>) -> ProbeReport {
        let gaps_ms = GapDistribution { p50: 20.0, p99: 30.0, max: 1_500.0 };
        ProbeReport {
            server: "fw:7600".to_owned(),
            elapsed_ms: 62_000,
            longest_traffic_gaps_ms: gaps_ms,
            flows,
            ..ProbeReport::default()
        }
    }

    /// Fails if the worst flows are omitted, or if the text exceeds its line limit.
    #[test]
    fn worst_flows_come_first() {
        let flows = (0..30).map(|number| sample_flow(&format!("f{number}"), "running", f64::from(number)));
        let report = sample_report(flows.chain([sample_flow("standing", "silent", 5.0)]).collect());
        let text = format_report(&report, OutputFormat::Table, 10);
        let rows: Vec<_> = text.lines().skip(3).filter_map(|line| line.split_whitespace().next()).collect();
        assert_eq!(rows, ["standing", "f29", "f28", "f27", "f26", "f25", "and"], "{text}");
        assert!(text.lines().count() <= 10 && text.contains("maximum 1.50 s"), "{text}");
        let wide = format_report(&report, OutputFormat::Wide, 10);
        assert!(wide.contains("f0 ") && wide.contains("REORDERED"), "{wide}");
    }

    /// Fails if the probe passes despite any one kind of fault.
    #[test]
    fn any_single_fault_fails_probe() {
        let good = sample_flow("f", "running", 1.0);
        assert!(has_passed(&sample_report(vec![good.clone()])));
        for bad in [
            ProbeFlow { lost: 1, ..good.clone() },
            ProbeFlow { resets: 1, ..good.clone() },
            ProbeFlow { corrupted_bytes: 1, ..good.clone() },
            ProbeFlow { received: 0, ..good.clone() },
            ProbeFlow { state: "silent".to_owned(), ..good.clone() },
        ] {
            assert!(!has_passed(&sample_report(vec![good.clone(), bad.clone()])), "{bad:?}");
        }
        assert!(!has_passed(&ProbeReport { denied_probes_leaked: 1, ..sample_report(vec![good.clone()]) }));
        assert!(!has_passed(&ProbeReport {
            unmonitored_denied_ports: vec![23],
            ..sample_report(vec![good])
        }));
    }
}
