//! Implements `session list`, which prints sessions as they arrive from the daemon.

use super::OutputFormat;
use super::output::{
    escape_cells, format_bytes, format_duration, format_endpoint, layout, or_dash, stdout_failure,
};
use super::session::{format_replicas, warn_if_host_bits_set, warn_unanswered_workers_and_nodes};
use std::io::{self, BufWriter, Write};
use tidegate_api::client::{ControlClient, failure_from_json_error};
use tidegate_api::exit::{CommandFailure, CommandResult};
use tidegate_api::request;
use tidegate_api::{
    MulticastLeaf, RawSessionListLine, SessionDetails, SessionListEnd, SessionListLine, SessionQuery,
};

/// Number of rows that are buffered to determine the column widths of a streamed table. Later rows may be
/// wider.
const COLUMN_SIZING_ROWS: usize = 200;

/// Nice increment for `session list` (see nice(2)).
const LIST_NICE_INCREMENT: i32 = 10;

/// Runs `session list`. The list is streamed, so neither the daemon nor the CLI buffers more than one batch.
pub(super) async fn run(client: &ControlClient, output: OutputFormat, query: SessionQuery) -> CommandResult {
    // Lower this process's priority, because listing a million sessions takes about a second of CPU time that
    // packet processing may need. A failure is harmless.
    let _ = rustix::process::nice(LIST_NICE_INCREMENT);
    warn_if_host_bits_set(&query);
    let mut lines = client.open_stream(request::Sessions, &query).await?;
    let mut printer = SessionPrinter::new(output);
    printer.write_header().map_err(stdout_failure)?;
    let mut end: Option<SessionListEnd> = None;
    while let Some(line) = lines.next_line().await? {
        let list_end = if output == OutputFormat::Json {
            match RawSessionListLine::parse(&line).map_err(failure_from_json_error)? {
                RawSessionListLine::Session(json) => printer.write_json(json.get()).map(|()| None),
                RawSessionListLine::End(e) => Ok(Some(e)),
            }
        } else {
            match SessionListLine::parse(&line).map_err(failure_from_json_error)? {
                SessionListLine::Session(session) => printer.add_session(&session).map(|()| None),
                SessionListLine::End(e) => Ok(Some(e)),
            }
        };
        end = list_end.map_err(stdout_failure)?;
    }
    printer.finish().map_err(stdout_failure)?;
    match end {
        Some(end) => {
            if let Some(matched) = end.matching_sessions.filter(|m| *m > end.listed_sessions) {
                eprintln!(
                    "tidegate: showing the first {} of {matched} sessions; raise `--limit` to see more",
                    end.listed_sessions
                );
            }
            Ok(warn_unanswered_workers_and_nodes(&end.unanswered_workers, &end.unanswered_nodes))
        }
        None => Err(CommandFailure::error("the session list ended unexpectedly; see the daemon's log")),
    }
}

/// Prints sessions as they arrive, either as table rows or as a JSON array with one session per line.
struct SessionPrinter {
    out: BufWriter<io::Stdout>,
    output_format: OutputFormat,
    printed_count: u64,
    column_sizing_rows: Vec<Vec<String>>,
    column_widths: Option<Vec<usize>>,
    /// The terminal's width, if the table is too wide for it and rows are printed as `HEADING: value` pairs.
    terminal_width_if_too_narrow: Option<usize>,
}

impl SessionPrinter {
    fn new(output_format: OutputFormat) -> Self {
        let out = BufWriter::with_capacity(64 * 1024, io::stdout());
        SessionPrinter {
            out,
            output_format,
            printed_count: 0,
            column_sizing_rows: Vec::new(),
            column_widths: None,
            terminal_width_if_too_narrow: None,
        }
    }

    fn write_header(&mut self) -> io::Result<()> {
        match self.output_format {
            OutputFormat::Json => self.out.write_all(b"["),
            _ => {
                self.column_sizing_rows
                    .push(table_header(self.output_format).iter().map(|h| (*h).to_owned()).collect());
                Ok(())
            }
        }
    }

    fn write_json(&mut self, session: &str) -> io::Result<()> {
        self.printed_count += 1;
        self.out.write_all(if self.printed_count == 1 { b"\n" } else { b",\n" })?;
        self.out.write_all(session.as_bytes())
    }

    fn add_session(&mut self, session: &SessionDetails) -> io::Result<()> {
        let output = self.output_format;
        let leaves = session.multicast_leaves.iter().flatten().map(|leaf| multicast_leaf_row(leaf, output));
        let mut rows =
            std::iter::once(session_row(session, output)).chain(nat64_row(session, output)).chain(leaves);
        rows.try_for_each(|row| self.add_row(row))
    }

    fn add_row(&mut self, mut row: Vec<String>) -> io::Result<()> {
        escape_cells(&mut row);
        if self.column_widths.is_some() {
            return self.write_row(&row);
        }
        self.column_sizing_rows.push(row);
        if self.column_sizing_rows.len() > COLUMN_SIZING_ROWS {
            self.size_columns_and_flush_rows()
        } else {
            Ok(())
        }
    }

    fn size_columns_and_flush_rows(&mut self) -> io::Result<()> {
        let sample_rows = std::mem::take(&mut self.column_sizing_rows);
        let columns = sample_rows.first().map_or(0, Vec::len);
        let width = |c: usize| sample_rows.iter().map(|r| r[c].chars().count()).max().unwrap_or(0);
        let column_widths: Vec<usize> = (0..columns).map(width).collect();
        self.terminal_width_if_too_narrow = layout::terminal_width()
            .filter(|&max| max < layout::total_width(&column_widths) && sample_rows.len() > 1);
        self.column_widths = Some(column_widths);
        // Labelled rows need no header line.
        sample_rows
            .iter()
            .skip(usize::from(self.terminal_width_if_too_narrow.is_some()))
            .try_for_each(|row| self.write_row(row))
    }

    fn write_row(&mut self, row: &[String]) -> io::Result<()> {
        let column_widths = self.column_widths.as_deref().unwrap_or_default();
        if let Some(max_width) = self.terminal_width_if_too_narrow {
            return self.out.write_all(
                layout::format_row_as_labelled_values(table_header(self.output_format), row, max_width)
                    .as_bytes(),
            );
        }
        let cells: Vec<String> = row
            .iter()
            .zip(column_widths)
            .map(|(cell, width)| format!("{cell:width$}", width = *width))
            .collect();
        writeln!(self.out, "{}", cells.join("  ").trim_end())
    }

    fn finish(&mut self) -> io::Result<()> {
        if self.output_format == OutputFormat::Json {
            self.out.write_all(if self.printed_count == 0 { b"]\n" } else { b"\n]\n" })?;
        } else if self.column_widths.is_none() {
            self.size_columns_and_flush_rows()?;
        }
        self.out.flush()
    }
}

fn table_header(output: OutputFormat) -> &'static [&'static str] {
    match output {
        OutputFormat::Wide => &[
            "ID",
            "PROTO",
            "STATE",
            "SOURCE",
            "DESTINATION",
            "FROM",
            "TO",
            "POLICY",
            "APPLICATION",
            "TIMEOUT",
            "REMAINING",
            "SET BY",
            "PACKETS",
            "BYTES",
            "REPLY PACKETS",
            "REPLY BYTES",
            "AGE",
            "OWNER",
            "REPLICAS",
            "ORIGIN",
            "WORKER",
        ],
        _ => &[
            "ID",
            "PROTO",
            "STATE",
            "SOURCE",
            "DESTINATION",
            "POLICY",
            "REMAINING",
            "PACKETS",
            "BYTES",
            "OWNER",
        ],
    }
}

fn session_row(session: &SessionDetails, output: OutputFormat) -> Vec<String> {
    let common_cells = [
        session.id.clone(),
        session.protocol.clone(),
        session.state.clone(),
        format_endpoint(&session.forward.source, session.forward.source_port),
        format_endpoint(&session.forward.destination, session.forward.destination_port),
    ];
    let rest = match output {
        OutputFormat::Wide => vec![
            session.from_zone.clone(),
            session.to_zone.clone(),
            session.policy_rule.clone(),
            or_dash(session.application.as_deref()),
            format_duration(session.timeout_s),
            format_duration(session.remaining_s),
            session.timeout_source.clone(),
            session.forward.packets.to_string(),
            session.forward.bytes.to_string(),
            session.reply.packets.to_string(),
            session.reply.bytes.to_string(),
            format_duration(Some(session.age_s)),
            session.owner_node.clone(),
            format_replicas(session),
            session.origin_node.clone(),
            session.worker.to_string(),
        ],
        _ => vec![
            session.policy_rule.clone(),
            format_duration(session.remaining_s),
            (session.forward.packets + session.reply.packets).to_string(),
            format_bytes(session.forward.bytes + session.reply.bytes),
            session.owner_node.clone(),
        ],
    };
    common_cells.into_iter().chain(rest).collect()
}

/// Formats the row for the IPv4 side of the NAT64 session that is listed above it. Returns `None` for any other session.
fn nat64_row(session: &SessionDetails, output: OutputFormat) -> Option<Vec<String>> {
    let reply = &session.reply;
    let cell = |heading: &&str| match *heading {
        "ID" => "  as IPv4".to_owned(),
        "SOURCE" => format_endpoint(&reply.destination, reply.destination_port),
        "DESTINATION" => format_endpoint(&reply.source, reply.source_port),
        _ => String::new(),
    };
    let is_nat64: bool = session.forward.source.contains(':') && !reply.source.contains(':');
    is_nat64.then(|| table_header(output).iter().map(cell).collect())
}

/// Formats the row for one leaf (outgoing interface) of the multicast session that is listed above it. Only
/// the columns that are specific to the leaf are filled in.
fn multicast_leaf_row(leaf: &MulticastLeaf, output: OutputFormat) -> Vec<String> {
    let cell = |heading: &&str| match *heading {
        "ID" => format!("  leaf {}", leaf.egress_port),
        "TO" => leaf.zone.clone(),
        "POLICY" => leaf.policy_rule.clone(),
        "APPLICATION" => or_dash(leaf.application.as_deref()),
        "TIMEOUT" | "REMAINING" => leaf.timeout_s.to_string(),
        _ => String::new(),
    };
    table_header(output).iter().map(cell).collect()
}
