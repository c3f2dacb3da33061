//! Writes probe output to stdout or stderr on a separate thread, so that a stalled reader or terminal cannot
//! cause false gaps in the measurement.

use super::draw;
use crate::OutputFormat;
use crate::output::write_failure;
use crate::top::terminal::EndSignals;
use ratatui::crossterm::terminal::size;
use serde::Serialize;
use std::io::{self, IsTerminal, Write};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::thread::JoinHandle;
use std::time::SystemTime;
use tidegate_api::ProbeReport;
use tidegate_api::exit::VerbFailure;

/// Capacity of the output queue. Further messages are dropped. The next message reports how many, unless it
/// is a table or JSON.
const WAITING_MAX: usize = 256;
/// Terminal rows that are reserved for event lines above the table.
const LINES_LEFT: u16 = 4;

enum Say {
    Line(String),
    /// A report that replaces the table on the screen.
    Table(Box<ProbeReport>),
    /// The final text, which replaces the last table.
    Last(String),
}

/// Prints event lines and, on a terminal, a live table below them.
pub(super) struct ProbePrinter {
    sender: SyncSender<Say>,
    thread: JoinHandle<Result<(), VerbFailure>>,
    has_table: bool,
    left_out: u64,
}

/// The stream to which event lines are written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum LineOutput {
    Stdout,
    /// Used when stdout is reserved for the JSON report.
    Stderr,
}

impl ProbePrinter {
    pub(super) fn start(output: OutputFormat, lines: LineOutput) -> ProbePrinter {
        let is_dumb = std::env::var("TERM").is_ok_and(|term| term == "dumb");
        let has_table = lines == LineOutput::Stdout && io::stdout().is_terminal() && !is_dumb;
        let (sender, receiver) = sync_channel(WAITING_MAX);
        let thread = std::thread::spawn(move || match lines {
            LineOutput::Stdout => write_all(&receiver, output, io::stdout()),
            LineOutput::Stderr => write_all(&receiver, output, io::stderr()),
        });
        ProbePrinter { sender, thread, has_table, left_out: 0 }
    }

    /// Returns true if the output is a terminal that can show the live table.
    pub(super) fn has_table(&self) -> bool {
        self.has_table
    }

    /// Queues a line, prefixed with the current time.
    pub(super) fn say(&mut self, text: &str) -> Result<(), VerbFailure> {
        let time = humantime::format_rfc3339_millis(SystemTime::now());
        let more = match self.left_out {
            0 => String::new(),
            count => format!(" ({count} earlier lines omitted)"),
        };
        self.send(Say::Line(format!("{time}  {text}{more}\n")))
    }

    /// Queues `value` as one line of JSON.
    pub(super) fn say_json(&mut self, value: &impl Serialize) -> Result<(), VerbFailure> {
        let text = serde_json::to_string(value).map_err(|e| VerbFailure::error(e.to_string()))?;
        self.send(Say::Line(text + "\n"))
    }

    /// Queues a redraw of the table.
    pub(super) fn show(&mut self, report: ProbeReport) -> Result<(), VerbFailure> {
        self.send(Say::Table(Box::new(report)))
    }

    /// Writes the final text and waits until all output is written or a termination signal arrives. Exits the
    /// process if the output is still blocked one second after the signal.
    pub(super) async fn end(self, last: String, ends: &mut EndSignals) -> Result<(), VerbFailure> {
        let joining = tokio::task::spawn_blocking(move || {
            // If the output is closed, the thread's result carries the error.
            let _ = self.sender.send(Say::Last(last));
            drop(self.sender);
            self.thread.join()
        });
        match ends.unless(joining).await {
            Some(Ok(written)) => written,
            Some(Err(panic)) => std::panic::resume_unwind(panic),
            None => Ok(()),
        }
    }

    fn send(&mut self, say: Say) -> Result<(), VerbFailure> {
        match self.sender.try_send(say) {
            Ok(()) => self.left_out = 0,
            Err(TrySendError::Full(_)) => self.left_out += 1,
            // The writer thread has exited after a write error. Assume that the reader closed the pipe, as
            // `head` does.
            Err(TrySendError::Disconnected(_)) => {
                return Err(write_failure(io::ErrorKind::BrokenPipe.into()));
            }
        }
        Ok(())
    }
}

/// The table that is currently on the screen below the event lines.
#[derive(Default)]
struct ProbeTable {
    text: String,
}

impl ProbeTable {
    /// Returns the escape sequence that moves the cursor to the table's first line and clears the screen from
    /// there.
    fn erased(&self) -> String {
        match self.text.lines().count() {
            0 => String::new(),
            lines => format!("\x1b[{lines}A\x1b[J"),
        }
    }
}

fn write_all(receiver: &Receiver<Say>, output: OutputFormat, mut out: impl Write) -> Result<(), VerbFailure> {
    let mut table = ProbeTable::default();
    for say in receiver {
        let erased = table.erased();
        let above = match say {
            Say::Line(line) => line,
            Say::Table(report) => {
                table.text = fitting(&report, output);
                String::new()
            }
            Say::Last(text) => {
                table.text = String::new();
                text
            }
        };
        let text = format!("{erased}{above}{}", table.text);
        out.write_all(text.as_bytes()).and_then(|()| out.flush()).map_err(write_failure)?;
    }
    Ok(())
}

/// Formats the report, cropped to the terminal size. A wrapped line could not be erased correctly.
fn fitting(report: &ProbeReport, output: OutputFormat) -> String {
    // Serial consoles do not report their size.
    let (width, height) = size().ok().filter(|(width, height)| *width > 0 && *height > 0).unwrap_or((80, 24));
    let lines = usize::from(height.saturating_sub(LINES_LEFT).max(1));
    let text = draw::text(report, output, lines);
    text.lines()
        .take(lines)
        .map(|line| line.chars().take(width.into()).chain(['\n']).collect::<String>())
        .collect()
}
