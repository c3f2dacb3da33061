//! Implements `session list`, which prints sessions as they arrive from the daemon.

use super::OutputFormat;
use super::output::{format_duration, format_endpoint, layout, or_dash, stdout_failure};
use super::session::{format_replicas, warn_if_host_bits_set, warn_unanswered_workers_and_nodes};
use std::io::{self, BufWriter, Write};
use std::net::IpAddr;
use tidegate_api::client::{ControlClient, StreamedLines, failure_from_json_error};
use tidegate_api::exit::{CommandFailure, CommandResult};
use tidegate_api::markup::escape_line;
use tidegate_api::request;
use tidegate_api::session_row::{self, SessionRow};
use tidegate_api::{
    DirectionDetails, MulticastLeaf, RawSessionListLine, SessionDetails, SessionListEnd, SessionListLine,
    SessionQuery, SessionRowLine,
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
    // A daemon of release 0.10 has no rows. Any other error recurs in the second request.
    if !matches!(output, OutputFormat::Json | OutputFormat::Wide)
        && let Ok(lines) = client.open_stream(request::SessionRows, &query).await
    {
        return print_listing(lines, output).await;
    }
    print_listing(client.open_stream(request::Sessions, &query).await?, output).await
}

async fn print_listing<T>(mut lines: StreamedLines<T>, output: OutputFormat) -> CommandResult {
    let mut printer = SessionPrinter::new(output);
    printer.write_header().map_err(stdout_failure)?;
    let mut end: Option<SessionListEnd> = None;
    while let Some(line) = lines.next_line().await? {
        let list_end = if output != OutputFormat::Json {
            match SessionRowLine::parse(&line).map_err(failure_from_json_error)? {
                SessionRowLine::Row(row) => printer.add_row(&row).map(|()| None),
                SessionRowLine::Session(session) => printer.add_session(&session).map(|()| None),
                SessionRowLine::End(e) => Ok(Some(e)),
            }
        } else if let Some(json) = SessionListLine::session_json(&line) {
            printer.write_json(json).map(|()| None)
        } else {
            match RawSessionListLine::parse(&line).map_err(failure_from_json_error)? {
                RawSessionListLine::Session(json) => printer.write_json(json.get().as_bytes()).map(|()| None),
                RawSessionListLine::End(e) => Ok(Some(e)),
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
    /// The buffer in which each line of the table is aligned.
    line: String,
    column_sizing_rows: Vec<String>,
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
            line: String::new(),
            column_sizing_rows: Vec::new(),
            column_widths: None,
            terminal_width_if_too_narrow: None,
        }
    }

    fn write_header(&mut self) -> io::Result<()> {
        match self.output_format {
            OutputFormat::Json => self.out.write_all(b"["),
            _ => self.add_row(&table_header(self.output_format).join("\t")),
        }
    }

    fn write_json(&mut self, session: &[u8]) -> io::Result<()> {
        self.printed_count += 1;
        self.out.write_all(if self.printed_count == 1 { b"\n" } else { b",\n" })?;
        self.out.write_all(session)
    }

    fn add_session(&mut self, session: &SessionDetails) -> io::Result<()> {
        let output = self.output_format;
        let leaves = session.multicast_leaves.iter().flatten().map(|leaf| multicast_leaf_row(leaf, output));
        let mut rows = std::iter::once(format_session_row(session, output))
            .chain(nat64_row(session, output))
            .chain(leaves);
        rows.try_for_each(|row| self.add_row(&row))
    }

    fn add_row(&mut self, row: &str) -> io::Result<()> {
        if self.column_widths.is_some() {
            return self.write_row(row);
        }
        self.column_sizing_rows.push(row.to_owned());
        if self.column_sizing_rows.len() > COLUMN_SIZING_ROWS {
            self.size_columns_and_flush_rows()
        } else {
            Ok(())
        }
    }

    fn size_columns_and_flush_rows(&mut self) -> io::Result<()> {
        let sample_rows = std::mem::take(&mut self.column_sizing_rows);
        let mut column_widths = vec![0; table_header(self.output_format).len()];
        for row in &sample_rows {
            for (width, cell) in column_widths.iter_mut().zip(session_row::cells(row)) {
                *width = cell.chars().count().max(*width);
            }
        }
        self.terminal_width_if_too_narrow = layout::terminal_width()
            .filter(|&max| max < layout::total_width(&column_widths) && sample_rows.len() > 1);
        self.column_widths = Some(column_widths);
        // Labelled rows need no header line.
        sample_rows
            .iter()
            .skip(usize::from(self.terminal_width_if_too_narrow.is_some()))
            .try_for_each(|row| self.write_row(row))
    }

    fn write_row(&mut self, row: &str) -> io::Result<()> {
        if let Some(max_width) = self.terminal_width_if_too_narrow {
            let cells: Vec<String> = session_row::cells(row).map(String::from).collect();
            self.line =
                layout::format_row_as_labelled_values(table_header(self.output_format), &cells, max_width);
        } else {
            session_row::write_aligned(
                &mut self.line,
                row,
                self.column_widths.as_deref().unwrap_or_default(),
            );
        }
        self.out.write_all(self.line.as_bytes())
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
        _ => &session_row::HEADINGS,
    }
}

fn format_session_row(session: &SessionDetails, output: OutputFormat) -> String {
    let (values, mut row) = (SessionRow::from(session), String::new());
    if output != OutputFormat::Wide {
        values.write(&mut row);
        return row;
    }
    values.write_common_cells(&mut row);
    let wide_cells = [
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
    ];
    wide_cells.iter().for_each(|cell| session_row::push_cell(&mut row, cell));
    row
}

/// Formats a row from a function that returns the cell under a heading.
fn row_by_heading(output: OutputFormat, cell: impl Fn(&str) -> String) -> String {
    let cells = table_header(output).iter().map(|heading| escape_line(&cell(heading)).into_owned());
    cells.collect::<Vec<String>>().join("\t")
}

/// Formats the row for the IPv4 side of the NAT64 session that is listed above it. Returns `None` for any other session.
fn nat64_row(session: &SessionDetails, output: OutputFormat) -> Option<String> {
    let reply = &session.reply;
    let cell = |heading: &str| match heading {
        "ID" => "  as IPv4".to_owned(),
        "SOURCE" => format_endpoint(&reply.destination, reply.destination_port),
        "DESTINATION" => format_endpoint(&reply.source, reply.source_port),
        _ => String::new(),
    };
    let is_ipv4 = |direction: &DirectionDetails| direction.source.parse::<IpAddr>().map(|it| it.is_ipv4());
    (is_ipv4(&session.forward) == Ok(false) && is_ipv4(reply) == Ok(true))
        .then(|| row_by_heading(output, cell))
}

/// Formats the row for one leaf (outgoing interface) of the multicast session that is listed above it. Only
/// the columns that are specific to the leaf are filled in.
fn multicast_leaf_row(leaf: &MulticastLeaf, output: OutputFormat) -> String {
    let cell = |heading: &str| match heading {
        "ID" => format!("  leaf {}", leaf.egress_port),
        "TO" => leaf.zone.clone(),
        "POLICY" => leaf.policy_rule.clone(),
        "APPLICATION" => or_dash(leaf.application.as_deref()),
        "TIMEOUT" | "REMAINING" => leaf.timeout_s.to_string(),
        _ => String::new(),
    };
    row_by_heading(output, cell)
}
