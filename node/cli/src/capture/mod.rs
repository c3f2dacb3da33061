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

use super::follow::{found, lost, note_silent};
use super::output::{duration, print_json, write_failure};
use super::session::note_host_bits;
use super::top::terminal::EndSignals;
use super::{CaptureArgs, OutputFormat};
use file::CaptureFile;
use merge::Merger;
use std::fs::OpenOptions;
use std::io::{self, BufWriter, IsTerminal, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;
use tidegate_api::client::{ControlClient, StreamedLines};
use tidegate_api::exit::{Exit, VerbFailure, VerbResult};
use tidegate_api::{CaptureLine, CaptureRequest, SessionQuery, Watched, question};
use tokio::time::{Instant, sleep_until};

/// Time to keep reading after Ctrl-C, SIGTERM or SIGHUP, because the last packets are still in flight.
const LAST_MOMENT: Duration = Duration::from_millis(200);
const MEGABYTE: u64 = 1_000_000;

pub(super) async fn capture(
    client: &ControlClient,
    output: OutputFormat,
    yes: bool,
    args: CaptureArgs,
) -> VerbResult {
    let CaptureArgs { session, write, lasts, max_size, snaplen, local, filter } = args;
    let to_stdout = write == Path::new("-");
    if to_stdout && (io::stdout().is_terminal() || output == OutputFormat::Json) {
        return Err(VerbFailure::usage(
            "`-w -` writes packets to stdout, so it cannot be used with `-o json` or when stdout is a \
             terminal\n  help: specify a file, or add `| tshark -r -`",
        ));
    }
    let query = SessionQuery { id: session.or(filter.id.clone()), local, ..filter };
    note_host_bits(&query);
    let about =
        format!("tidegate session capture, filter {}", serde_json::to_string(&query).unwrap_or_default());
    let request = CaptureRequest { query, lasts_ms: lasts.as_millis() as u64, snap_bytes: snaplen };
    // Start the capture before creating the file, so that an invalid filter neither leaves a file behind nor
    // replaces one.
    let lines = client.follow(question::Capture, &request).await?;
    let name = if to_stdout { "stdout".to_owned() } else { write.display().to_string() };
    let cannot_write = |e: io::Error| match to_stdout {
        true => write_failure(e),
        false => VerbFailure::error(format!("cannot write {name}: {e}")),
    };
    let out: Box<dyn Write> = if to_stdout { Box::new(io::stdout()) } else { Box::new(create(&write, yes)?) };
    let file = CaptureFile::begin(BufWriter::new(out), about, snaplen).map_err(cannot_write)?;
    let mut running = Running {
        file,
        merger: Merger::default(),
        began: Instant::now(),
        lasts,
        size_max: max_size * MEGABYTE,
    };
    let ended = running.read(lines, EndSignals::new()?).await.map_err(cannot_write)?;
    if !matches!(ended, Ended::Size) {
        running.write(Merger::next_held).map_err(cannot_write)?;
    }
    let mut report = running.file.end().map_err(cannot_write)?;
    (report.file, report.ended_by) = (name, ended.name());
    match output {
        OutputFormat::Json => print_json(&report)?,
        _ => eprint!("{}", report.in_words()),
    }
    match ended {
        Ended::Daemon(why) => Err(why),
        _ => Ok(report.exit()),
    }
}

/// Creates a new file with mode 0600. An existing file is never reused, because someone else may have chosen
/// its mode or link target. With `may_replace`, an existing regular file is removed first.
fn create(path: &Path, may_replace: bool) -> Result<std::fs::File, VerbFailure> {
    let name = path.display();
    if path.symlink_metadata().is_ok_and(|it| !it.is_file()) {
        return Err(VerbFailure::usage(format!(
            "{name} exists and is not a regular file\n  help: specify a new file, or use `-w -` to write \
             to stdout"
        )));
    }
    if may_replace {
        // If the removal fails, the `open` below reports the error.
        let _ = std::fs::remove_file(path);
    }
    OpenOptions::new().write(true).create_new(true).mode(0o600).open(path).map_err(|e| match e.kind() {
        io::ErrorKind::AlreadyExists if !may_replace => VerbFailure::new(
            Exit::Refused,
            format!(
                "{name} already exists\n  help: specify another file, or add `--yes` to overwrite this one"
            ),
        ),
        _ => VerbFailure::error(format!("cannot create {name}: {e}")),
    })
}

/// The reason why a capture ended.
enum Ended {
    Time,
    Size,
    Interrupted,
    Daemon(VerbFailure),
}

impl Ended {
    fn name(&self) -> &'static str {
        match self {
            Ended::Time => "time",
            Ended::Size => "size",
            Ended::Interrupted => "interrupted",
            Ended::Daemon(_) => "daemon",
        }
    }
}

struct Running<W: Write> {
    file: CaptureFile<W>,
    merger: Merger,
    began: Instant,
    lasts: Duration,
    size_max: u64,
}

impl<W: Write> Running<W> {
    async fn read(
        &mut self,
        mut lines: StreamedLines<CaptureLine>,
        mut signals: EndSignals,
    ) -> io::Result<Ended> {
        let mut last_moment = None;
        loop {
            let next = tokio::select! {
                next = lines.next() => next,
                () = signals.wait(), if last_moment.is_none() => {
                    last_moment = Some(Instant::now() + LAST_MOMENT);
                    continue;
                }
                () = sleep_until(last_moment.unwrap_or(self.began)), if last_moment.is_some() => {
                    return Ok(Ended::Interrupted);
                }
            };
            let ended = || {
                VerbFailure::new(
                    Exit::Unreachable,
                    "the daemon stopped; the file contains the packets captured so far",
                )
            };
            let read = next.and_then(|line| {
                CaptureLine::read(&line.ok_or_else(ended)?)
                    .map_err(|e| VerbFailure::error(format!("cannot parse the daemon's response: {e}")))
            });
            let has_room = match read {
                Ok(CaptureLine::End) => return Ok(Ended::Time),
                Ok(line) => self.take(line)?,
                Err(why) => return Ok(Ended::Daemon(why)),
            };
            if !has_room {
                return Ok(Ended::Size);
            }
        }
    }

    /// Processes one line from the daemon, and writes the packets that are due. Returns false if the file is
    /// full.
    fn take(&mut self, line: CaptureLine) -> io::Result<bool> {
        let now = self.began.elapsed();
        match line {
            CaptureLine::Watching(watched) => self.begin(watched),
            CaptureLine::Lost(who) => {
                eprintln!("{}", lost(&who));
                self.file.report.node(&who.node).unheard = Some(who.why);
            }
            CaptureLine::Found { node } => {
                eprintln!("{}", found(&node));
                if !self.write(Merger::next_held)? {
                    return Ok(false);
                }
                self.merger.expect(&node, now);
            }
            CaptureLine::Clock(clock) => {
                self.merger.set_clock(&clock);
                self.file.zero_unix_us.get_or_insert(clock.zero_unix_us);
                let known = &mut self.file.report.node(&clock.node).clock_error_us;
                *known = clock.error_us.max(*known);
            }
            CaptureLine::Packets(part) => {
                part.ports.iter().try_for_each(|port| self.file.interface(&part.node, port).map(drop))?;
                self.file.report.node(&part.node).count(&part);
                self.merger.add(part, now);
            }
            CaptureLine::End => {}
        }
        self.write(|merger| merger.next_due(now))
    }

    fn begin(&mut self, Watched { node, nodes, unanswered_workers, unanswered_nodes }: Watched) {
        nodes.iter().for_each(|node| self.merger.expect(node, self.began.elapsed()));
        note_silent(&unanswered_workers, &unanswered_nodes);
        if !unanswered_workers.is_empty() {
            self.file.report.node(&node).unheard =
                Some(format!("workers {unanswered_workers:?} did not answer"));
        }
        for silent in unanswered_nodes {
            self.file.report.node(&silent.node).unheard = Some(silent.why);
        }
        let (on, lasts) = (
            if nodes.is_empty() {
                "no node has responded yet, so nothing is being captured. Waiting for the nodes".to_owned()
            } else {
                format!("capturing on {}", nodes.join(", "))
            },
            self.lasts.as_secs_f64(),
        );
        eprintln!("{on} for {}; press Ctrl-C to stop early", duration(Some(lasts)));
    }

    /// Writes all packets that `next` yields. Returns false if the file is full.
    fn write(&mut self, next: impl Fn(&mut Merger) -> Option<merge::MergedPacket>) -> io::Result<bool> {
        while let Some(packet) = next(&mut self.merger) {
            if !self.file.frame(packet, self.size_max)? {
                return Ok(false);
            }
        }
        self.file.flush()?;
        Ok(true)
    }
}
