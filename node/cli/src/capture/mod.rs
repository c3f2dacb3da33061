//! `session capture`: writes the packets of all nodes to one pcapng file.
//!
//! | Module | Purpose |
//! |---|---|
//! | `merge` | Orders the packets of all nodes by time, without I/O |
//! | `file` | Writes the pcapng blocks |
//! | `report` | Summarises the captured and missing frames of each node |

mod file;
mod merge;
mod report;

use super::output::{format_duration, print_json, stdout_failure};
use super::session::warn_if_host_bits_set;
use super::signals::ShutdownSignals;
use super::stream::{format_node_lost, format_node_reconnected, warn_unanswered_at_stream_start};
use super::{CaptureArgs, OutputFormat};
use file::CaptureFile;
use merge::PacketMerger;
use std::fs::OpenOptions;
use std::io::{self, BufWriter, IsTerminal, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;
use tidegate_api::client::{ControlClient, StreamedLines, failure_from_json_error};
use tidegate_api::exit::{CommandFailure, CommandResult, Exit};
use tidegate_api::{CaptureLine, CaptureRequest, SessionQuery, WatchParticipants, request};
use tokio::time::{Instant, sleep_until};

/// Time to keep reading after Ctrl-C, SIGTERM or SIGHUP, because the last packets are still in flight.
const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_millis(200);
const MEGABYTE: u64 = 1_000_000;

pub(super) async fn run(
    client: &ControlClient,
    output: OutputFormat,
    yes: bool,
    args: CaptureArgs,
) -> CommandResult {
    let CaptureArgs { session, write, duration, max_size, snaplen, local, filter } = args;
    let to_stdout = write == Path::new("-");
    if to_stdout && (io::stdout().is_terminal() || output == OutputFormat::Json) {
        return Err(CommandFailure::usage_error(
            "`-w -` writes packets to stdout, so it cannot be used with `-o json` or when stdout is a \
             terminal\n  help: specify a file, or add `| tshark -r -`",
        ));
    }
    let query = SessionQuery { id: session.or(filter.id.clone()), local_table_only: local, ..filter };
    warn_if_host_bits_set(&query);
    let file_comment =
        format!("tidegate session capture, filter {}", serde_json::to_string(&query).unwrap_or_default());
    let request = CaptureRequest { query, duration_ms: duration.as_millis() as u64, snap_bytes: snaplen };
    // Start the capture before creating the file, so that an invalid filter neither leaves a file behind nor
    // replaces one.
    let lines = client.open_stream(request::Capture, &request).await?;
    let name = if to_stdout { "stdout".to_owned() } else { write.display().to_string() };
    let write_error = |e: io::Error| match to_stdout {
        true => stdout_failure(e),
        false => CommandFailure::error(format!("cannot write {name}: {e}")),
    };
    let out: Box<dyn Write> =
        if to_stdout { Box::new(io::stdout()) } else { Box::new(create_output_file(&write, yes)?) };
    let file = CaptureFile::new(BufWriter::new(out), file_comment, snaplen).map_err(write_error)?;
    let mut capture = RunningCapture {
        file,
        merger: PacketMerger::default(),
        started_at: Instant::now(),
        duration,
        file_bytes_max: max_size * MEGABYTE,
    };
    let stop_reason = capture.read_stream(lines, ShutdownSignals::new()?).await.map_err(write_error)?;
    if !matches!(stop_reason, StopReason::SizeLimit) {
        capture.write_packets(PacketMerger::pop_without_waiting).map_err(write_error)?;
    }
    let mut report = capture.file.finish().map_err(write_error)?;
    (report.file, report.end_reason) = (name, stop_reason.name());
    match output {
        OutputFormat::Json => print_json(&report)?,
        _ => eprint!("{}", report.describe()),
    }
    match stop_reason {
        StopReason::DaemonError(error) => Err(error),
        _ => Ok(report.exit_code()),
    }
}

/// Creates a new file with mode 0600. An existing file is never reused, because someone else may have chosen
/// its mode or link target. With `may_replace`, an existing regular file is removed first.
fn create_output_file(path: &Path, may_replace: bool) -> Result<std::fs::File, CommandFailure> {
    let name = path.display();
    if path.symlink_metadata().is_ok_and(|it| !it.is_file()) {
        return Err(CommandFailure::usage_error(format!(
            "{name} exists and is not a regular file\n  help: specify a new file, or use `-w -` to write \
             to stdout"
        )));
    }
    if may_replace {
        // If the removal fails, the `open` below reports the error.
        let _ = std::fs::remove_file(path);
    }
    OpenOptions::new().write(true).create_new(true).mode(0o600).open(path).map_err(|e| match e.kind() {
        io::ErrorKind::AlreadyExists if !may_replace => CommandFailure::new(
            Exit::Refused,
            format!(
                "{name} already exists\n  help: specify another file, or add `--yes` to overwrite this one"
            ),
        ),
        _ => CommandFailure::error(format!("cannot create {name}: {e}")),
    })
}

/// The reason why a capture ended.
enum StopReason {
    TimeLimit,
    SizeLimit,
    Interrupted,
    DaemonError(CommandFailure),
}

impl StopReason {
    fn name(&self) -> &'static str {
        match self {
            StopReason::TimeLimit => "time",
            StopReason::SizeLimit => "size",
            StopReason::Interrupted => "interrupted",
            StopReason::DaemonError(_) => "daemon",
        }
    }
}

struct RunningCapture<W: Write> {
    file: CaptureFile<W>,
    merger: PacketMerger,
    started_at: Instant,
    duration: Duration,
    file_bytes_max: u64,
}

impl<W: Write> RunningCapture<W> {
    async fn read_stream(
        &mut self,
        mut lines: StreamedLines<CaptureLine>,
        mut signals: ShutdownSignals,
    ) -> io::Result<StopReason> {
        let mut grace_deadline = None;
        loop {
            let next = tokio::select! {
                next = lines.next_line() => next,
                () = signals.wait(), if grace_deadline.is_none() => {
                    grace_deadline = Some(Instant::now() + SHUTDOWN_GRACE_PERIOD);
                    continue;
                }
                () = sleep_until(grace_deadline.unwrap_or(self.started_at)), if grace_deadline.is_some() => {
                    return Ok(StopReason::Interrupted);
                }
            };
            let daemon_stopped_error = || {
                CommandFailure::new(
                    Exit::Unreachable,
                    "the daemon stopped; the file contains the packets captured so far",
                )
            };
            let parsed = next.and_then(|line| {
                CaptureLine::parse(&line.ok_or_else(daemon_stopped_error)?).map_err(failure_from_json_error)
            });
            let is_within_size_limit = match parsed {
                Ok(CaptureLine::End) => return Ok(StopReason::TimeLimit),
                Ok(line) => self.process_capture_line(line)?,
                Err(error) => return Ok(StopReason::DaemonError(error)),
            };
            if !is_within_size_limit {
                return Ok(StopReason::SizeLimit);
            }
        }
    }

    /// Processes one line from the daemon, and writes the packets that are due. Returns false if the file is
    /// full.
    fn process_capture_line(&mut self, line: CaptureLine) -> io::Result<bool> {
        let now = self.started_at.elapsed();
        match line {
            CaptureLine::Watching(participants) => self.register_and_report_capturing_nodes(participants),
            CaptureLine::NodeLost(lost_node) => {
                eprintln!("{}", format_node_lost(&lost_node));
                self.file.report.node_mut(&lost_node.node).unreachable_reason = Some(lost_node.reason);
            }
            CaptureLine::NodeReconnected { node } => {
                eprintln!("{}", format_node_reconnected(&node));
                if !self.write_packets(PacketMerger::pop_without_waiting)? {
                    return Ok(false);
                }
                self.merger.start_waiting_for_node(&node, now);
            }
            CaptureLine::Clock(clock) => {
                self.merger.set_clock_offset(&clock);
                self.file.clock_epoch_unix_us.get_or_insert(clock.reference_zero_unix_us);
                let clock_error_us = &mut self.file.report.node_mut(&clock.node).clock_error_us;
                *clock_error_us = clock.max_offset_error_us.max(*clock_error_us);
            }
            CaptureLine::Packets(batch) => {
                batch
                    .interface_names
                    .iter()
                    .try_for_each(|port| self.file.get_or_add_interface_id(&batch.node, port).map(drop))?;
                self.file.report.node_mut(&batch.node).add_batch_counts(&batch);
                self.merger.add_batch(batch, now);
            }
            CaptureLine::End => {}
        }
        self.write_packets(|merger| merger.pop_next_in_order(now))
    }

    fn register_and_report_capturing_nodes(
        &mut self,
        WatchParticipants { queried_node: node, watched_nodes: nodes, unanswered_workers, unanswered_nodes }: WatchParticipants,
    ) {
        nodes.iter().for_each(|node| self.merger.start_waiting_for_node(node, self.started_at.elapsed()));
        warn_unanswered_at_stream_start(&unanswered_workers, &unanswered_nodes);
        if !unanswered_workers.is_empty() {
            self.file.report.node_mut(&node).unreachable_reason =
                Some(format!("workers {unanswered_workers:?} did not answer"));
        }
        for unanswered in unanswered_nodes {
            self.file.report.node_mut(&unanswered.node).unreachable_reason = Some(unanswered.reason);
        }
        let (status_text, duration) = (
            if nodes.is_empty() {
                "no node has responded yet, so nothing is being captured. Waiting for the nodes".to_owned()
            } else {
                format!("capturing on {}", nodes.join(", "))
            },
            self.duration.as_secs_f64(),
        );
        eprintln!("{status_text} for {}; press Ctrl-C to stop early", format_duration(Some(duration)));
    }

    /// Writes all packets that `next_packet` yields. Returns false if the file is full.
    fn write_packets(
        &mut self,
        next_packet: impl Fn(&mut PacketMerger) -> Option<merge::MergedPacket>,
    ) -> io::Result<bool> {
        while let Some(packet) = next_packet(&mut self.merger) {
            if !self.file.write_frame_if_fits(packet, self.file_bytes_max)? {
                return Ok(false);
            }
        }
        self.file.flush()?;
        Ok(true)
    }
}
